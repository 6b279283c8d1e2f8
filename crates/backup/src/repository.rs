//! The objects of a destination, with errors that name it.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt as _;
use std::sync::Arc;

use bytes::Bytes;
use config::backup::Destination;
use futures::TryStreamExt as _;
use model::Failure;
use object_store::local::LocalFileSystem;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _};

use crate::manifest::{BACKUPS, Manifest, VERSION, backup_name, manifest_key};

/// Holds the backups of one cluster.
#[derive(Clone, Debug)]
pub struct Repository {
    store: Arc<dyn ObjectStore>,
    pub(crate) name: String,
}

impl Repository {
    /// Opens a destination, after creating its directory if it is one.
    pub fn create(destination: &Destination) -> Result<Self, Failure> {
        if let Destination::Directory(dir) = destination {
            let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
            created.map_err(|error| Failure::internal(format!("failed to create {destination}: {error}")))?;
        }
        Self::open(destination)
    }

    /// Opens a destination that exists. Sends no request.
    pub fn open(destination: &Destination) -> Result<Self, Failure> {
        let store = match destination {
            Destination::Directory(dir) => {
                LocalFileSystem::new_with_prefix(dir).map(|store| Arc::new(store.with_fsync(true)) as _)
            }
            Destination::S3(config) => crate::s3::open(config),
        };
        let store =
            store.map_err(|error| Failure::internal(format!("failed to open {destination}: {error}")))?;
        Ok(Self { store, name: destination.to_string() })
    }

    /// The names of the complete backups, oldest first.
    pub async fn backups(&self) -> Result<Vec<String>, Failure> {
        Ok(self.list(BACKUPS).await?.keys().filter_map(|key| backup_name(key)).map(str::to_owned).collect())
    }

    pub(crate) fn failed(&self, action: &str, key: &str, error: &dyn std::fmt::Display) -> Failure {
        Failure::internal(format!("failed to {action} {key} in {}: {error}", self.name))
    }

    pub(crate) async fn list(&self, prefix: &str) -> Result<BTreeMap<String, ObjectMeta>, Failure> {
        let objects =
            self.store.list(Some(&prefix.into())).map_ok(|object| (object.location.to_string(), object));
        objects.try_collect().await.map_err(|error| self.failed("list", prefix, &error))
    }

    pub(crate) async fn get(&self, key: &str) -> Result<Bytes, Failure> {
        let read = async { self.store.get(&key.into()).await?.bytes().await };
        read.await.map_err(|error| self.failed("read", key, &error))
    }

    pub(crate) async fn put(&self, key: &str, bytes: Vec<u8>) -> Result<(), Failure> {
        self.store
            .put(&key.into(), bytes.into())
            .await
            .map(drop)
            .map_err(|error| self.failed("write", key, &error))
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<(), Failure> {
        match self.store.delete(&key.into()).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed("delete", key, &error)),
        }
    }

    pub(crate) async fn manifest(&self, name: &str) -> Result<Manifest, Failure> {
        let key = manifest_key(name);
        let invalid = |error| self.failed("decode", &key, &error);
        let json: serde_json::Value = serde_json::from_slice(&self.get(&key).await?).map_err(invalid)?;
        if json["version"] != VERSION {
            return Err(self.failed(
                "decode",
                &key,
                &format!("it has version {}, and this binary reads {VERSION}", json["version"]),
            ));
        }
        serde_json::from_value(json).map_err(invalid)
    }
}
