//! Access to the objects of a backup destination, with errors that include the destination's name.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use model::Failure;

use crate::catalog::Catalog;
use crate::destination::Destination;
use crate::manifest::{
    Manifest, ManifestError, VERSION, backup_manifest_key, is_generated_backup_name,
};
use crate::s3::S3Store;
use crate::store::{DirectoryStore, ObjectInfo, Store};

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
        if let Destination::Directory(dir) = destination {
            if let Some(data_dir) = enclosing_data_dir(dir) {
                return Err(Failure::invalid(format!(
                    "{destination} is inside the data directory {}, and would be lost with it",
                    data_dir.display()
                )));
            }
            let created = std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(dir);
            created.map_err(|error| {
                Failure::internal(format!("failed to create {destination}: {error}"))
            })?;
        }
        Self::open(destination)
    }

    /// Opens an existing destination, without sending any request.
    pub fn open(destination: &Destination) -> Result<Self, Failure> {
        let failed = |error| Failure::internal(format!("failed to open {destination}: {error}"));
        let store: Arc<dyn Store> = match destination {
            Destination::Directory(dir) => Arc::new(DirectoryStore::open(dir).map_err(failed)?),
            Destination::S3(config) => Arc::new(S3Store::open(config).map_err(failed)?),
        };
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
        let Some(bytes) = self.get_object(&key).await? else {
            return Ok(StoredManifest::Missing);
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
                &format!("it has version {version}, and this binary reads {VERSION}"),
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

/// Returns the node data directory that contains `dir`, if any. `dir` need not exist yet.
fn enclosing_data_dir(dir: &Path) -> Option<PathBuf> {
    let existing = std::path::absolute(dir)
        .ok()?
        .ancestors()
        .find_map(|path| path.canonicalize().ok())?;
    let is_data_dir = |path: &&Path| {
        std::fs::read(path.join("NODE")).is_ok_and(|text| text.starts_with(b"isobar-data"))
    };
    existing.ancestors().find(is_data_dir).map(Path::to_owned)
}
