//! The storage interface of a repository, and its implementation for a local directory.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::local::LocalFileSystem;
use object_store::{ObjectStore, ObjectStoreExt};

/// The size and modification time of a listed object.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ObjectInfo {
    pub(crate) size: u64,
    /// The modification time in milliseconds, according to the storage's clock.
    pub(crate) modified_ms: i64,
}

/// An object store. Writes are atomic, durable and visible to later listings.
#[async_trait::async_trait]
pub(crate) trait Store: Send + Sync {
    /// Lists all objects below `directory`.
    async fn list(&self, directory: &str) -> Result<BTreeMap<String, ObjectInfo>, String>;

    /// Reads an object. Returns `None` if it does not exist.
    async fn get(&self, key: &str) -> Result<Option<Bytes>, String>;

    async fn put(&self, key: &str, bytes: Bytes) -> Result<(), String>;

    /// Deletes an object. Also succeeds if it does not exist.
    async fn delete(&self, key: &str) -> Result<(), String>;
}

pub(crate) struct DirectoryStore(LocalFileSystem);

impl DirectoryStore {
    pub(crate) fn open(dir: &std::path::Path) -> Result<Self, String> {
        let files = LocalFileSystem::new_with_prefix(dir).map_err(|error| error.to_string())?;
        Ok(Self(files.with_fsync(true)))
    }
}

fn none_if_not_found<T>(result: object_store::Result<T>) -> Result<Option<T>, String> {
    match result {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        result => result.map(Some).map_err(|error| error.to_string()),
    }
}

/// Parses a key as a path. Unlike `Path::from`, this does not escape the key, so a listed key
/// refers to the same object.
fn parse_object_key_as_path(key: &str) -> Result<object_store::path::Path, String> {
    object_store::path::Path::parse(key).map_err(|error| error.to_string())
}

#[async_trait::async_trait]
impl Store for DirectoryStore {
    async fn list(&self, directory: &str) -> Result<BTreeMap<String, ObjectInfo>, String> {
        let objects = self
            .0
            .list(Some(&parse_object_key_as_path(directory)?))
            .map_ok(|object| {
                let info = ObjectInfo {
                    size: object.size,
                    modified_ms: object.last_modified.timestamp_millis(),
                };
                (object.location.to_string(), info)
            });
        objects
            .try_collect()
            .await
            .map_err(|error| error.to_string())
    }

    async fn get(&self, key: &str) -> Result<Option<Bytes>, String> {
        let Some(object) = none_if_not_found(self.0.get(&parse_object_key_as_path(key)?).await)?
        else {
            return Ok(None);
        };
        none_if_not_found(object.bytes().await)
    }

    async fn put(&self, key: &str, bytes: Bytes) -> Result<(), String> {
        self.0
            .put(&parse_object_key_as_path(key)?, bytes.into())
            .await
            .map(drop)
            .map_err(|error| error.to_string())
    }

    async fn delete(&self, key: &str) -> Result<(), String> {
        none_if_not_found(self.0.delete(&parse_object_key_as_path(key)?).await).map(drop)
    }
}
