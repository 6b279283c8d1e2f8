//! The target of committed entries: a shard, or the table of the meta group.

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
    pub(crate) fn apply_entry(&self, index: u64, entry: &[u8], mark: &[u8]) -> Result<Applied, StorageError> {
        match self {
            Self::Shard(shard) => shard.apply_entry(LogIndex(index), entry, mark).map(Applied::Reports),
            Self::Meta(store) => {
                command::apply_command(store.meta_table(), LogIndex(index), entry, mark).map(Applied::Meta)
            }
        }
    }

    /// Advances the applied mark past a log entry that does not change the state machine.
    pub(crate) fn skip_entry(&self, index: u64, mark: &[u8]) -> Result<(), StorageError> {
        match self {
            Self::Shard(shard) => {
                shard.advance_applied_mark(LogIndex(index), mark);
                Ok(())
            }
            Self::Meta(store) => store.meta_table().apply_writes(LogIndex(index), &[], mark),
        }
    }

    /// Returns the last applied mark (log id and membership) that is durable and so survives a
    /// crash.
    pub(crate) fn durable_mark(&self) -> Result<AppliedMark, StorageError> {
        let (index, bytes) = match self {
            Self::Shard(shard) => shard.durable_mark(),
            Self::Meta(store) => store.meta_table().durable_mark(),
        };
        decode_mark(index, &bytes)
    }

    /// Returns the applied mark (log id and membership) after the last applied entry, which may not
    /// be durable yet.
    pub(crate) fn applied_mark(&self) -> Result<AppliedMark, StorageError> {
        let (index, bytes) = match self {
            Self::Shard(shard) => shard.applied_mark(),
            Self::Meta(store) => store.meta_table().applied_mark(),
        };
        decode_mark(index, &bytes)
    }

    /// Returns the identifier of this state machine in snapshot transfers.
    pub(crate) fn transfer_subject(&self) -> Subject {
        match self {
            Self::Shard(shard) => Subject::Shard(shard.id()),
            Self::Meta(_) => Subject::Meta,
        }
    }
}

fn decode_mark(index: LogIndex, bytes: &[u8]) -> Result<AppliedMark, StorageError> {
    AppliedMark::decode(bytes).ok_or_else(|| {
        StorageError::corrupt("replication's mark", format!("failed to decode at log index {index}"))
    })
}
