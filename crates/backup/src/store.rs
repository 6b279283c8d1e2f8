//! What a repository needs from its storage, and the implementation for a directory.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::local::LocalFileSystem;
use object_store::{ObjectStore, ObjectStoreExt};

/// An entry of a listing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ObjectInfo {
    pub(crate) size: u64,
    /// By the storage's clock.
    pub(crate) modified_ms: i64,
}

/// Objects by key. A write is atomic and durable, and later listings show it.
#[async_trait::async_trait]
pub(crate) trait Store: Send + Sync {
    /// All objects below a directory.
    async fn list(&self, directory: &str) -> Result<BTreeMap<String, ObjectInfo>, String>;

    /// `None` if the object does not exist.
    async fn get(&self, key: &str) -> Result<Option<Bytes>, String>;

    async fn put(&self, key: &str, bytes: Bytes) -> Result<(), String>;

    /// Also succeeds if the object does not exist.
    async fn delete(&self, key: &str) -> Result<(), String>;
}

pub(crate) struct DirectoryStore(LocalFileSystem);

impl DirectoryStore {
    pub(crate) fn open(dir: &std::path::Path) -> Result<Self, String> {
        let files = LocalFileSystem::new_with_prefix(dir).map_err(|error| error.to_string())?;
        Ok(Self(files.with_fsync(true)))
    }
}

fn if_found<T>(result: object_store::Result<T>) -> Result<Option<T>, String> {
    match result {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        result => result.map(Some).map_err(|error| error.to_string()),
    }
}

/// Unlike a conversion, this does not escape the key, so a listed object is found again.
fn path(key: &str) -> Result<object_store::path::Path, String> {
    object_store::path::Path::parse(key).map_err(|error| error.to_string())
}

#[async_trait::async_trait]
impl Store for DirectoryStore {
    async fn list(&self, directory: &str) -> Result<BTreeMap<String, ObjectInfo>, String> {
        let objects = self.0.list(Some(&path(directory)?)).map_ok(|object| {
            let info = ObjectInfo { size: object.size, modified_ms: object.last_modified.timestamp_millis() };
            (object.location.to_string(), info)
        });
        objects.try_collect().await.map_err(|error| error.to_string())
    }

    async fn get(&self, key: &str) -> Result<Option<Bytes>, String> {
        let Some(object) = if_found(self.0.get(&path(key)?).await)? else { return Ok(None) };
        if_found(object.bytes().await)
    }

    async fn put(&self, key: &str, bytes: Bytes) -> Result<(), String> {
        self.0.put(&path(key)?, bytes.into()).await.map(drop).map_err(|error| error.to_string())
    }

    async fn delete(&self, key: &str) -> Result<(), String> {
        if_found(self.0.delete(&path(key)?).await).map(drop)
    }
}
