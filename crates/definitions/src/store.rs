//! What this crate needs from a cluster.

use std::collections::BTreeSet;

use model::Failure;
use model::seam::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::Key;

/// A key of the coordination store and its value, where `None` means absent.
pub type Write = (Vec<u8>, Option<Vec<u8>>);

/// A change of the coordination store.
#[derive(Clone, Debug, Default)]
pub struct Transaction {
    /// The values that keys must have.
    pub conditions: Vec<Write>,
    /// The values that keys get.
    pub writes: Vec<Write>,
}

/// A definition and its new content, or `None` to delete it.
pub type LocalChange = (Key, Option<Vec<u8>>);

/// How a cluster would store some definitions.
#[derive(Debug, Default)]
pub struct Plan {
    /// Makes the accepted changes. Its conditions fail if one of the definitions changes after the
    /// planning began.
    pub transaction: Transaction,
    /// For each change, the reason why it is rejected, if it is.
    pub rejections: Vec<Option<String>>,
}

/// What routes the alerts of a tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Routes {
    /// Nothing does.
    None,
    /// The operator's configuration, or an external Alertmanager.
    Operator,
    /// The tenant's own configuration.
    Own,
}

/// The coordination store of a cluster, and the definitions in it that its components use. Reads
/// use the node's replica.
pub trait Store: Send + Sync {
    /// Returns the value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Failure>;

    /// Returns the values of the keys that begin with `prefix`.
    fn list(&self, prefix: &[u8]) -> Result<Vec<Vec<u8>>, Failure>;

    /// Waits until reads see every change of `key` that has been committed.
    fn catch_up<'a>(&'a self, key: &'a [u8]) -> BoxFuture<'a, Result<(), Failure>>;

    /// Commits a transaction. Returns false if a condition fails, which may be because the same
    /// transaction was committed and its response was lost.
    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<bool, Failure>>;

    /// Returns the content that is in force under `key`, whether it is local or shared.
    fn read_local(&self, key: &Key) -> Result<Option<Vec<u8>>, Failure>;

    /// Validates `changes` with this cluster's limits. This call blocks.
    fn plan_local(&self, changes: &[LocalChange]) -> Result<Plan, Failure>;

    /// Returns what routes the alerts of `tenant` in this cluster.
    fn routes(&self, tenant: &str) -> Result<Routes, Failure>;

    /// Returns the `allowed_receiver_networks` of `tenant`.
    fn receiver_networks(&self, tenant: &str) -> BTreeSet<String>;
}
