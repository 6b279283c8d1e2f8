//! The contents of the Kubernetes Secrets and ConfigMaps that have been loaded so far.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The kind of Kubernetes object that a reference points to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SecretKind {
    /// A Kubernetes Secret.
    Secret,
    /// A Kubernetes ConfigMap.
    ConfigMap,
}

/// Identifies a secret or config map by kind, namespace and name.
pub type SecretRef = (SecretKind, String, String);

/// The contents of secrets and config maps by reference and key, or the error if one could not be
/// read.
#[derive(Debug, Default)]
pub struct Secrets {
    loaded: BTreeMap<SecretRef, Result<BTreeMap<String, String>, String>>,
    missing: RefCell<BTreeSet<SecretRef>>,
}

impl Secrets {
    /// Stores the contents of a secret or config map, or the error from reading it.
    pub fn insert(
        &mut self,
        reference: SecretRef,
        contents: Result<BTreeMap<String, String>, String>,
    ) {
        self.loaded.insert(reference, contents);
    }

    /// Returns and clears the Secrets and ConfigMaps that a conversion looked up but that are not
    /// loaded yet.
    pub fn take_missing_secret_refs(&mut self) -> BTreeSet<SecretRef> {
        std::mem::take(self.missing.get_mut())
    }

    /// Returns the value of `key` in the referenced Secret or ConfigMap, or `None` if it has no
    /// such key. If that object is not loaded yet, records it as missing and returns an empty
    /// string.
    pub(crate) fn get(&self, reference: SecretRef, key: &str) -> Result<Option<String>, String> {
        match self.loaded.get(&reference) {
            Some(Ok(texts)) => Ok(texts.get(key).cloned()),
            Some(Err(reason)) => Err(reason.clone()),
            None => {
                self.missing.borrow_mut().insert(reference);
                Ok(Some(String::new()))
            }
        }
    }
}
