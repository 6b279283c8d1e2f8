//! The records through which the nodes of a cluster share work.

use super::BoxFuture;
use crate::Failure;

/// A component's part of the coordination store, a small replicated key-value table. Reads use this
/// node's replica, which may lag behind even this node's own writes.
pub trait KeyValueStore: Send + Sync {
    /// Returns the value of `key`.
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Failure>;

    /// Returns the entries whose key starts with `prefix`, sorted by key.
    fn list_prefix(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Failure>;

    /// Changes the value of `key` from `expected` to `new_value`, where `None` means absent.
    /// Returns `false` if the latest value is neither of them. After an error the change may still
    /// be committed, and it is safe to repeat it.
    fn compare_and_set(
        &self,
        key: String,
        expected: Option<Vec<u8>>,
        new_value: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<bool, Failure>>;
}
