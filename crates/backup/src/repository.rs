//! Access to the objects of a backup destination, with errors that include the destination's name.

use std::collections::BTreeMap;
use std::sync::Arc;

use bucket::{Destination, ObjectInfo, Store};
use bytes::Bytes;
use model::Failure;

use crate::catalog::Catalog;
use crate::manifest::{
    Manifest, ManifestError, VERSION, backup_manifest_key, is_generated_backup_name,
};

/// A destination that holds the backups of one cluster.
#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) name: String,
}

/// The result of reading a manifest.
pub(crate) enum StoredManifest {
    Intact(Manifest),
    Corrupt {
        reason: String,
        cluster_id: Option<String>,
    },
    /// The object has the key of a manifest, but was not written by a backup.
    Foreign,
    Missing,
}

impl Repository {
    /// Opens a destination for writing backups. A local directory is created if necessary.
    pub fn open_or_create(destination: &Destination) -> Result<Self, Failure> {
        if let Some(reason) = destination.unfit_directory_reason() {
            return Err(Failure::invalid(reason));
        }
        destination.create_directory().map_err(Failure::internal)?;
        Self::open(destination)
    }

    /// Opens an existing destination, without sending any request.
    pub fn open(destination: &Destination) -> Result<Self, Failure> {
        let store = destination.open().map_err(Failure::internal)?;
        Ok(Self {
            store,
            name: destination.to_string(),
        })
    }

    /// Lists the names of the complete backups, oldest first.
    pub async fn list_backups(&self) -> Result<Vec<String>, Failure> {
        let catalog = Catalog::read_backup_catalog(self).await?;
        catalog.log_corrupt_manifests();
        Ok(catalog
            .backups
            .into_iter()
            .map(|entry| entry.name)
            .collect())
    }

    pub(crate) fn operation_error(
        &self,
        action: &str,
        key: &str,
        error: &dyn std::fmt::Display,
    ) -> Failure {
        Failure::internal(format!(
            "failed to {action} {key} in {}: {error}",
            self.name
        ))
    }

    pub(crate) async fn list_objects(
        &self,
        directory: &str,
    ) -> Result<BTreeMap<String, ObjectInfo>, Failure> {
        self.store
            .list(directory)
            .await
            .map_err(|error| self.operation_error("list", directory, &error))
    }

    pub(crate) async fn get_object(&self, key: &str) -> Result<Option<Bytes>, Failure> {
        self.store
            .get(key)
            .await
            .map_err(|error| self.operation_error("read", key, &error))
    }

    /// Reads a part of a backup for a restore. Returns `None` if the bucket says that it is missing or
    /// archived. Any other error says nothing about the object, so it is no reason to skip it.
    pub(crate) async fn get_content(&self, key: &str) -> Result<Option<Bytes>, Failure> {
        self.store.get(key).await.or_else(|error| {
            let failure = self.operation_error("read", key, &error);
            if error.archive_code().is_none() {
                return Err(failure);
            }
            tracing::warn!(error = %failure, "an object is archived");
            Ok(None)
        })
    }

    /// Writes an object that may exist already, after an interrupted backup or a lost response. A
    /// bucket that forbids overwriting then rejects the write.
    pub(crate) async fn put_content(&self, key: &str, bytes: Vec<u8>) -> Result<(), Failure> {
        let bytes = Bytes::from(bytes);
        let Err(error) = self.store.put(key, bytes.clone()).await else {
            return Ok(());
        };
        if self.store.outage().is_none() && self.store.get(key).await == Ok(Some(bytes)) {
            return Ok(());
        }
        Err(self.operation_error("write", key, &error))
    }

    pub(crate) async fn put_object(&self, key: &str, bytes: Vec<u8>) -> Result<(), Failure> {
        self.store
            .put(key, bytes.into())
            .await
            .map_err(|error| self.operation_error("write", key, &error))
    }

    pub(crate) async fn delete_object(&self, key: &str) -> Result<(), Failure> {
        self.store
            .delete(key)
            .await
            .map_err(|error| self.operation_error("delete", key, &error))
    }

    /// Reads the manifest of backup `name`. Fails if it has a newer format version: this binary
    /// then cannot tell which stored objects the backup needs, so it must not prune any.
    pub(crate) async fn read_manifest(&self, name: &str) -> Result<StoredManifest, Failure> {
        let key = backup_manifest_key(name);
        let bytes = match self.store.get(&key).await {
            Ok(Some(bytes)) => bytes,
            Ok(None) => return Ok(StoredManifest::Missing),
            Err(error) => {
                let failure = || self.operation_error("read", &key, &error);
                let code = error.archive_code().ok_or_else(failure)?;
                return Ok(StoredManifest::Corrupt {
                    reason: format!("it is archived ({code})"),
                    cluster_id: None,
                });
            }
        };
        let text = String::from_utf8_lossy(&bytes);

        match Manifest::decode(&text) {
            Ok(manifest) => Ok(StoredManifest::Intact(manifest)),
            Err(_) if !is_generated_backup_name(name) && !text.contains("\"cluster_id\"") => {
                Ok(StoredManifest::Foreign)
            }
            Err(ManifestError::Version(version)) => Err(self.operation_error(
                "decode",
                &key,
                &format!("it has version {version}, and this binary reads up to {VERSION}"),
            )),
            Err(ManifestError::Corrupt(reason)) => Ok(StoredManifest::Corrupt {
                reason,
                cluster_id: extract_cluster_id_from_corrupt_manifest(&text),
            }),
        }
    }
}

/// Extracts the cluster id from a corrupt manifest, if that field looks intact.
fn extract_cluster_id_from_corrupt_manifest(manifest: &str) -> Option<String> {
    let id = manifest.split_once("\"cluster_id\"")?.1.split('"').nth(1)?;
    id.bytes()
        .all(|byte| byte.is_ascii_hexdigit())
        .then(|| id.to_owned())
}

/// Orders objects for deletion. A locked bucket releases the oldest first.
pub(crate) fn keys_oldest_first(objects: BTreeMap<String, ObjectInfo>) -> Vec<String> {
    let mut objects = Vec::from_iter(objects);
    objects.sort_by_key(|(_, object)| object.modified_ms);
    objects.into_iter().map(|(key, _)| key).collect()
}
