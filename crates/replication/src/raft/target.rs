//! The state machine to which committed Raft entries are applied: a shard, or the key-value table
//! of the cluster's metadata group.

use std::sync::Arc;

use model::LogIndex;
use storage::{Shard, StorageError, Store, Subject};

use super::encoding::AppliedMark;
use crate::raft::command;
use crate::raft::types::Applied;

/// The state machine that a group's committed entries are applied to.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    /// The local replica of a shard.
    Shard(Arc<Shard>),
    /// The key-value table of the meta group.
    Meta(Arc<Store>),
}

impl Target {
    pub(crate) fn apply_log_entry(
        &self,
        index: u64,
        entry: &[u8],
        mark: &[u8],
    ) -> Result<Applied, StorageError> {
        match self {
            Self::Shard(shard) => shard
                .apply_entry(LogIndex(index), entry, mark)
                .map(Applied::Reports),
            Self::Meta(store) => {
                command::apply_meta_group_command(store.meta_table(), LogIndex(index), entry, mark)
                    .map(Applied::Meta)
            }
        }
    }

    /// Records a Raft log entry as applied without changing the state machine's data.
    pub(crate) fn advance_past_log_entry(
        &self,
        index: u64,
        mark: &[u8],
    ) -> Result<(), StorageError> {
        match self {
            Self::Shard(shard) => {
                shard.advance_applied_raft_state(LogIndex(index), mark);
                Ok(())
            }
            Self::Meta(store) => store.meta_table().apply_writes(LogIndex(index), &[], mark),
        }
    }

    /// Returns the last applied log id and membership that are durable and so survive a crash.
    pub(crate) fn durable_applied_state(&self) -> Result<AppliedMark, StorageError> {
        let (index, bytes) = match self {
            Self::Shard(shard) => shard.durable_raft_state(),
            Self::Meta(store) => store.meta_table().durable_index_and_raft_state(),
        };
        decode_last_applied_raft_state(index, &bytes)
    }

    /// Returns the log id and membership as of the last applied entry, which may not be durable
    /// yet.
    pub(crate) fn last_applied_state(&self) -> Result<AppliedMark, StorageError> {
        let (index, bytes) = match self {
            Self::Shard(shard) => shard.applied_raft_state(),
            Self::Meta(store) => store.meta_table().applied_index_and_raft_state(),
        };
        decode_last_applied_raft_state(index, &bytes)
    }

    /// Returns the identifier of this state machine in snapshot transfers.
    pub(crate) fn raft_group_id_for_snapshot_transfer(&self) -> Subject {
        match self {
            Self::Shard(shard) => Subject::Shard(shard.id()),
            Self::Meta(_) => Subject::Meta,
        }
    }
}

fn decode_last_applied_raft_state(
    index: LogIndex,
    bytes: &[u8],
) -> Result<AppliedMark, StorageError> {
    AppliedMark::decode(bytes).ok_or_else(|| {
        StorageError::corrupt(
            "replication's mark",
            format!("failed to decode at log index {index}"),
        )
    })
}
