//! Replaces a replica's state with a snapshot fetched from a peer.
//!
//! The log is purged up to the snapshot's position first, then the state is replaced. A crash in
//! between is repaired before the group runs again (`shard::catch_up`).

use std::sync::Arc;

use model::ReplicaId;
use storage::log::{GroupId, LogId, Wal};
use storage::{IncomingState, StorageError, Store, Subject};

use super::encoding::AppliedMark;
use crate::ReplicationError;
use crate::raft::log_store::to_wal_log_id;

/// A snapshot that was fetched from a peer and is ready to be installed.
pub(crate) struct FetchedSnapshot {
    pub(crate) store: Arc<Store>,
    pub(crate) log: Arc<Wal>,
    pub(crate) subject: Subject,
    pub(crate) replica: ReplicaId,
    pub(crate) incoming: IncomingState,
}

impl std::fmt::Debug for FetchedSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Fetched({:?} for replica {})",
            self.subject, self.replica
        )
    }
}

/// Returns the last applied log id and the membership of a fetched Raft snapshot.
pub(crate) fn snapshot_applied_state(
    incoming: &IncomingState,
) -> Result<Option<AppliedMark>, StorageError> {
    let Some((index, bytes)) = incoming.snapshot_index_and_raft_state() else {
        return Ok(None);
    };
    let mark = AppliedMark::decode(bytes);
    mark.map(Some).ok_or_else(|| {
        StorageError::corrupt("the mark of fetched state", format!("of log index {index}"))
    })
}

impl FetchedSnapshot {
    /// Replaces the replica's Raft log and stored data with the snapshot, and blocks until that is
    /// durable. Can be retried after a failure for lack of disk space.
    pub(crate) fn install_snapshot(&self) -> Result<(), ReplicationError> {
        let group = GroupId(self.replica.0);
        if let Some(log_id) = snapshot_log_id(&self.incoming)? {
            purge_log_for_snapshot(&self.log, group, log_id)?;
        }
        self.store
            .install_snapshot(self.subject, self.replica, &self.incoming)?;
        self.incoming.remove_staging_dir()?;
        Ok(())
    }
}

/// Returns the id of the last log entry that a fetched snapshot includes.
pub(crate) fn snapshot_log_id(incoming: &IncomingState) -> Result<Option<LogId>, StorageError> {
    Ok(snapshot_applied_state(incoming)?
        .and_then(|mark| mark.last)
        .map(|last| to_wal_log_id(&last)))
}

/// Purges a group's log up to `snapshot_id`, the position of the snapshot that replaces its state.
/// Blocks.
pub(crate) fn purge_log_for_snapshot(
    log: &Wal,
    group: GroupId,
    snapshot_id: LogId,
) -> Result<(), ReplicationError> {
    if log
        .log_id_at(group, snapshot_id.index)
        .is_some_and(|local_id| local_id != snapshot_id)
    {
        // The local log diverges from the cluster's, so the entries from this index on were never
        // committed.
        log.truncate_blocking(group, snapshot_id.index)?;
    }
    log.purge_blocking(group, snapshot_id)?;
    Ok(())
}
