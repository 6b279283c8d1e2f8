//! The interface of object storage, and its implementation with the `object_store` library.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::{ObjectStore, ObjectStoreExt};

use crate::transport::Transport;
use crate::{Outage, StoreError};

/// The size and modification time of a listed object.
#[derive(Clone, Copy, Debug)]
pub struct ObjectInfo {
    /// The size in bytes.
    pub size: u64,
    /// The modification time in milliseconds, according to the storage's clock.
    pub modified_ms: i64,
}

/// An object store. Writes are atomic, durable and visible to later listings.
#[async_trait::async_trait]
pub trait Store: Send + Sync {
    /// Returns since when the attempts of all requests have failed, if the latest one has.
    fn outage(&self) -> Option<Outage> {
        None
    }

    /// Lists all objects below `directory`, which may be empty.
    async fn list(&self, directory: &str) -> Result<BTreeMap<String, ObjectInfo>, StoreError>;

    /// Reads an object. Returns `None` if it does not exist.
    async fn get(&self, key: &str) -> Result<Option<Bytes>, StoreError>;

    /// Reads the non-empty `range` of an object, or less if the object ends before. Returns `None`
    /// if it does not exist.
    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Bytes>, StoreError> {
        Ok(self
            .get(key)
            .await?
            .map(|bytes| slice_within(&bytes, range)))
    }

    /// Writes an object.
    async fn put(&self, key: &str, bytes: Bytes) -> Result<(), StoreError>;

    /// Deletes an object. Also succeeds if it does not exist.
    async fn delete(&self, key: &str) -> Result<(), StoreError>;
}

pub(crate) fn slice_within(bytes: &Bytes, range: Range<u64>) -> Bytes {
    let clamp = |offset: u64| offset.min(bytes.len() as u64) as usize;
    bytes.slice(clamp(range.start)..clamp(range.end))
}

/// A store of the library, and its connections unless it is a directory.
pub(crate) struct LibraryStore(
    pub(crate) Box<dyn ObjectStore>,
    pub(crate) Option<Arc<Transport>>,
);

fn none_if_not_found<T>(result: object_store::Result<T>) -> Result<Option<T>, StoreError> {
    match result {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// Parses a key as a path. Unlike `Path::from`, this does not escape the key, so a listed key
/// refers to the same object.
pub(crate) fn parse_object_key_as_path(key: &str) -> Result<object_store::path::Path, String> {
    object_store::path::Path::parse(key).map_err(|error| error.to_string())
}

#[async_trait::async_trait]
impl Store for LibraryStore {
    fn outage(&self) -> Option<Outage> {
        self.1.as_ref()?.retrier.outage()
    }

    async fn list(&self, directory: &str) -> Result<BTreeMap<String, ObjectInfo>, StoreError> {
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
        Ok(objects.try_collect().await?)
    }

    async fn get(&self, key: &str) -> Result<Option<Bytes>, StoreError> {
        let Some(object) = none_if_not_found(self.0.get(&parse_object_key_as_path(key)?).await)?
        else {
            return Ok(None);
        };
        none_if_not_found(object.bytes().await)
    }

    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Bytes>, StoreError> {
        let path = parse_object_key_as_path(key)?;
        let result = none_if_not_found(self.0.get_range(&path, range.clone()).await);
        // The library has no distinct error for a range that begins after the end of the object.
        if (result.as_ref()).is_err_and(|error| error.message.to_lowercase().contains("range"))
            && (self.0.head(&path).await).is_ok_and(|meta| meta.size <= range.start)
        {
            return Ok(Some(Bytes::new()));
        }
        result
    }

    async fn put(&self, key: &str, bytes: Bytes) -> Result<(), StoreError> {
        self.0
            .put(&parse_object_key_as_path(key)?, bytes.into())
            .await?;
        Ok(())
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        none_if_not_found(self.0.delete(&parse_object_key_as_path(key)?).await).map(drop)
    }
}
