//! Exporting a cluster: used by `backup` and `api`, implemented by `replication` and by the CLI's HTTP client.

use super::BoxFuture;
use crate::Failure;

/// The cluster identity and the Raft groups that a backup covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupPlan {
    /// Distinguishes the cluster from others of the same name.
    pub cluster_id: String,
    /// The Raft groups: 0 is the meta group, n + 1 is shard n.
    pub groups: Vec<u64>,
}

/// The pieces of a snapshot transfer, as the storage format specifies them.
pub trait PieceStream: Send {
    /// Returns the next piece, or `None` after the last one.
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, Failure>>;
}

/// A cluster that can be backed up. A retry may fix [`crate::Code::Unavailable`].
pub trait BackupSource: Send + Sync {
    /// Returns the cluster's identity and Raft groups.
    fn backup_plan(&self) -> BoxFuture<'_, Result<BackupPlan, Failure>>;

    /// Streams the state of a group, including everything acknowledged before the call. Objects
    /// listed in `known` are only referenced, not transferred.
    fn export_group(
        &self,
        group: u64,
        known: Vec<u128>,
    ) -> BoxFuture<'_, Result<Box<dyn PieceStream>, Failure>>;

    /// Records that a backup outside the cluster's schedule is complete.
    fn record_manual_backup(&self) -> BoxFuture<'_, Result<(), Failure>>;
}
