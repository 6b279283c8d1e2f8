//! The objects and Secrets that a node knows, and their copy on its disk.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::events::ObjectRef;
use crate::{ConversionSettings, ConvertedObject, Object, SecretKind, SecretRef, Secrets};

/// The data of a Secret or ConfigMap, or the reason why there is none.
pub(super) type SecretData = Result<BTreeMap<String, String>, String>;

/// What the API server last reported.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct KnownObjects {
    /// Whether the API server has at some time answered for all kinds, namespaces and Secrets.
    pub(super) is_complete: bool,
    /// The `spec` of each object, in the order in which they are added to the configuration.
    pub(super) objects: Vec<(ObjectRef, Value)>,
    /// The Secrets and ConfigMaps that the objects refer to.
    pub(super) secrets: Vec<(SecretRef, SecretData)>,
    /// The fields of `Alertmanager` objects that would give the objects another meaning.
    pub(super) ignored_fields: Vec<String>,
    /// The name and the conversion of the global `AlertmanagerConfig` when it was last valid.
    pub(super) last_global_config: Option<((String, String), String)>,
    /// Whether the API server has not answered for everything since the file was loaded.
    #[serde(skip)]
    pub(super) is_from_disk: bool,
}

pub(super) fn digest(text: &str) -> u64 {
    model::Labels::empty().with_label("text", text).hash128() as u64
}

impl ObjectRef {
    pub(super) fn with_spec(&self, spec: &Value) -> Object {
        Object {
            kind: self.kind,
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            spec: spec.clone(),
        }
    }
}

impl KnownObjects {
    /// Reads what [`KnownObjects::save`] has written. Without a valid file, nothing is known.
    pub(super) fn load(file: &Path) -> Self {
        let read = || -> io::Result<Self> {
            Ok(Self {
                is_from_disk: true,
                ..serde_json::from_slice(&std::fs::read(file)?)?
            })
        };
        match read() {
            Ok(known) => known,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::default(),
            Err(error) => {
                // The text of a JSON error can quote a Secret.
                tracing::error!(file = %file.display(), error = %error.kind(), "failed to read the saved Prometheus Operator objects");
                Self::default()
            }
        }
    }

    /// Makes `file` a copy of this state, and deletes it if nothing is known.
    pub(super) fn save(&self, file: &Path) -> io::Result<()> {
        if *self == Self::default() {
            return match std::fs::remove_file(file) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                outcome => outcome,
            };
        }
        let bytes = serde_json::to_vec(self)?;
        if std::fs::read(file).is_ok_and(|saved| saved == bytes) {
            return Ok(());
        }
        durable_file::replace(file, &bytes)
    }

    /// Returns a digest of the objects and Secrets. It omits errors, whose text differs by node.
    pub(super) fn digest(&self) -> u64 {
        let secrets =
            (self.secrets.iter()).map(|(reference, data)| (reference, data.as_ref().ok()));
        let mut objects = Vec::from_iter(&self.objects);
        objects.sort_by_key(|(reference, _)| reference);
        digest(&json!([objects, Vec::from_iter(secrets)]).to_string())
    }

    pub(super) fn secret(&self, wanted: &SecretRef) -> Option<&SecretData> {
        let found = self
            .secrets
            .iter()
            .find(|(reference, _)| reference == wanted);
        found.map(|(_, data)| data)
    }

    /// Converts each object. One that refers to a Secret that has not been read is an error.
    pub(super) fn convert(
        &self,
        settings: &ConversionSettings,
    ) -> impl Iterator<Item = (&ObjectRef, Object, Result<ConvertedObject, String>)> {
        let mut secrets = Secrets::default();
        for (reference, data) in &self.secrets {
            secrets.insert(reference.clone(), data.clone());
        }
        self.objects.iter().map(move |(reference, spec)| {
            let object = reference.with_spec(spec);
            let converted = object.convert_to_prometheus_or_alertmanager_config(&secrets, settings);
            let converted = match secrets.take_missing_secret_refs().pop_first() {
                Some((_, namespace, name)) => {
                    Err(format!("{namespace}/{name} has not been read yet"))
                }
                None => converted,
            };
            (reference, object, converted)
        })
    }

    /// Redacts Secret values from `reason`. An error can quote them, and more users can read events
    /// than Secrets.
    pub(super) fn redact_secrets(&self, namespace: &str, reason: String) -> String {
        let secrets = self
            .secrets
            .iter()
            .filter(|((store, secret_namespace, _), _)| {
                *store == SecretKind::Secret && secret_namespace == namespace
            });
        // Redact only secret values of at least six bytes, because shorter ones would match parts
        // of words.
        let values = secrets
            .flat_map(|(_, data)| data.iter().flat_map(BTreeMap::values))
            .map(|value| value.trim())
            .filter(|value| value.len() >= 6);
        values.fold(reason, |reason, value| {
            reason.replace(value, http_client::REDACTED).replace(
                format!("{value:?}").trim_matches('"'),
                http_client::REDACTED,
            )
        })
    }
}
