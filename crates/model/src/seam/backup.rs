//! Exporting a cluster: used by `backup` and `api`, implemented by `replication` and by the CLI's
//! HTTP client.

use super::BoxFuture;
use crate::Failure;

/// The cluster identity and the Raft groups that a backup covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupPlan {
    /// The id that distinguishes the cluster from others of the same name.
    pub cluster_id: String,
    /// The Raft groups: 0 is the meta group, n + 1 is shard n.
    pub groups: Vec<u64>,
}

/// A stream of the pieces of a snapshot transfer, in the encoding that the storage format
/// specifies.
pub trait PieceStream: Send {
    /// Returns the next block of bytes of the Raft group's snapshot, or `None` after the last one.
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, Failure>>;
}

/// A cluster that can be backed up. Calls that fail with [`crate::Code::Unavailable`] may succeed
/// on a retry.
pub trait BackupSource: Send + Sync {
    /// Returns the cluster's identity and Raft groups.
    fn fetch_cluster_identity_and_raft_groups(&self) -> BoxFuture<'_, Result<BackupPlan, Failure>>;

    /// Streams a snapshot of a Raft group, including every write acknowledged before the call.
    /// Pieces whose hashes are in `known` are already in the backup, and are only referenced, not
    /// transferred.
    fn export_raft_group_snapshot(
        &self,
        group: u64,
        known: Vec<u128>,
    ) -> BoxFuture<'_, Result<Box<dyn PieceStream>, Failure>>;

    /// Records that a backup outside the cluster's schedule is complete.
    fn record_manual_backup(&self) -> BoxFuture<'_, Result<(), Failure>>;
}
