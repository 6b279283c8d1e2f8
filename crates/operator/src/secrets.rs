//! The known contents of secrets and config maps.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// What keeps texts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Store {
    /// A secret.
    Secret,
    /// A config map.
    ConfigMap,
}

/// Which secret or config map: kind, namespace, name.
pub type SecretRef = (Store, String, String);

/// Texts by place and key; an error where one cannot be read.
#[derive(Debug, Default)]
pub struct Secrets {
    known: BTreeMap<SecretRef, Result<BTreeMap<String, String>, String>>,
    wanted: RefCell<BTreeSet<SecretRef>>,
}

impl Secrets {
    /// Keeps what was read at a place, or why it could not be read.
    pub fn insert(&mut self, place: SecretRef, read: Result<BTreeMap<String, String>, String>) {
        self.known.insert(place, read);
    }

    /// Places that were asked for and are not known yet; they are then forgotten.
    pub fn take_wanted(&mut self) -> BTreeSet<SecretRef> {
        std::mem::take(self.wanted.get_mut())
    }

    /// The text `key` at a place. Empty when the place is not known yet, `None` when it has no such text.
    pub(crate) fn get(&self, place: SecretRef, key: &str) -> Result<Option<String>, String> {
        match self.known.get(&place) {
            Some(Ok(texts)) => Ok(texts.get(key).cloned()),
            Some(Err(reason)) => Err(reason.clone()),
            None => {
                self.wanted.borrow_mut().insert(place);
                Ok(Some(String::new()))
            }
        }
    }
}
