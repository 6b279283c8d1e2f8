//! The target of committed entries: a shard, or the table of the meta group.

use std::sync::Arc;

use model::LogIndex;
use storage::{Shard, StorageError, Store, Subject};

use super::encoding::AppliedMark;
use crate::raft::command;
use crate::raft::types::Applied;

/// What entries are applied to.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    /// A shard.
    Shard(Arc<Shard>),
    /// The meta group's table.
    Meta(Arc<Store>),
}

impl Target {
    pub(crate) fn apply(&self, index: u64, entry: &[u8], mark: &[u8]) -> Result<Applied, StorageError> {
        match self {
            Self::Shard(shard) => shard.apply(LogIndex(index), entry, mark).map(Applied::Reports),
            Self::Meta(store) => {
                command::apply(store.meta(), LogIndex(index), entry, mark).map(Applied::Meta)
            }
        }
    }

    /// Moves the mark past an entry that is no business of the state machine.
    pub(crate) fn skip(&self, index: u64, mark: &[u8]) -> Result<(), StorageError> {
        match self {
            Self::Shard(shard) => {
                shard.set_mark(LogIndex(index), mark);
                Ok(())
            }
            Self::Meta(store) => store.meta().apply(LogIndex(index), &[], mark),
        }
    }

    /// The mark that survives a crash.
    pub(crate) fn durable(&self) -> Result<AppliedMark, StorageError> {
        let (index, bytes) = match self {
            Self::Shard(shard) => shard.durable(),
            Self::Meta(store) => store.meta().durable(),
        };
        decode(index, &bytes)
    }

    /// The mark of what is applied.
    pub(crate) fn applied(&self) -> Result<AppliedMark, StorageError> {
        let (index, bytes) = match self {
            Self::Shard(shard) => shard.applied(),
            Self::Meta(store) => store.meta().mark(),
        };
        decode(index, &bytes)
    }

    /// What it is, for transfers.
    pub(crate) fn subject(&self) -> Subject {
        match self {
            Self::Shard(shard) => Subject::Shard(shard.id()),
            Self::Meta(_) => Subject::Meta,
        }
    }
}

fn decode(index: LogIndex, bytes: &[u8]) -> Result<AppliedMark, StorageError> {
    AppliedMark::decode(bytes).ok_or_else(|| {
        StorageError::corrupt("replication's mark", format!("failed to decode at log index {index}"))
    })
}
