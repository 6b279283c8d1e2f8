//! Replaces a replica's state with a snapshot fetched from a peer.
//!
//! The log is purged up to the snapshot's position first, then the state is replaced. A crash in between is repaired before
//! the group runs again (`shard::catch_up`).

use std::sync::Arc;

use model::ReplicaId;
use storage::log::{GroupId, LogId, Wal};
use storage::{IncomingState, StorageError, Store, Subject};

use super::encoding::AppliedMark;
use crate::ReplicationError;
use crate::raft::log_store::place;

/// State that was fetched and waits to be installed.
pub(crate) struct FetchedSnapshot {
    pub(crate) store: Arc<Store>,
    pub(crate) log: Arc<Wal>,
    pub(crate) subject: Subject,
    pub(crate) replica: ReplicaId,
    pub(crate) incoming: IncomingState,
}

impl std::fmt::Debug for FetchedSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Fetched({:?} for replica {})", self.subject, self.replica)
    }
}

/// What fetched state stands at.
pub(crate) fn mark_of(incoming: &IncomingState) -> Result<Option<AppliedMark>, StorageError> {
    let Some((index, bytes)) = incoming.mark() else { return Ok(None) };
    let mark = AppliedMark::decode(bytes);
    mark.map(Some)
        .ok_or_else(|| StorageError::corrupt("the mark of fetched state", format!("of log index {index}")))
}

impl FetchedSnapshot {
    /// Replaces log and state; durable when it returns. Blocks. After a failure for lack of space it can be done again.
    pub(crate) fn install(&self) -> Result<(), ReplicationError> {
        let group = GroupId(self.replica.0);
        if let Some(at) = place_of(&self.incoming)? {
            give_up_below(&self.log, group, at)?;
        }
        self.store.install(self.subject, self.replica, &self.incoming)?;
        self.incoming.remove()?;
        Ok(())
    }
}

/// Where in the log fetched state stands.
pub(crate) fn place_of(incoming: &IncomingState) -> Result<Option<LogId>, StorageError> {
    Ok(mark_of(incoming)?.and_then(|mark| mark.last).map(|last| place(&last)))
}

/// Gives up a group's log up to `at`, where state stands that is to replace what the log made. Blocks.
pub(crate) fn give_up_below(log: &Wal, group: GroupId, at: LogId) -> Result<(), ReplicationError> {
    if log.id_at(group, at.index).is_some_and(|known| known != at) {
        // Entries from there on were never committed: the cluster went another way.
        log.truncate_wait(group, at.index)?;
    }
    log.purge_wait(group, at)?;
    Ok(())
}
