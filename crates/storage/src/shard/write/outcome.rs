//! The outcome of a log entry, and the context for applying one.

use std::collections::BTreeSet;

use model::seam::{Counts, RejectReason, ShardReport};

use crate::codec::DecodeError;
use crate::entry::{EntryHead, SlotId};
use crate::head::rows::RowWork;

/// Why an entry cannot be applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyError {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("{0}")]
    Misfit(String),
}

/// What became of a batch.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct BatchOutcome {
    /// Stored, or there already with the same value.
    pub(crate) written: Counts,
    /// What apply itself rejected: slot, timestamp, reason.
    pub(crate) rejected: Vec<(SlotId, i64, RejectReason)>,
    /// Whether the whole batch was refused because of its epoch.
    pub(crate) fenced: bool,
}

impl BatchOutcome {
    /// The report where this replica did not plan the entry: without refs and positions.
    pub(crate) fn report(&self) -> ShardReport {
        let mut report = ShardReport { written: self.written, ..ShardReport::default() };
        if self.fenced {
            report.rejected.insert(RejectReason::Fenced, 1);
        }
        for (_, _, reason) in &self.rejected {
            *report.rejected.entry(*reason).or_default() += 1;
        }
        report
    }
}

/// What became of an entry.
#[derive(Debug)]
pub(crate) struct ApplyOutcome {
    pub(crate) head: EntryHead,
    pub(crate) batches: Vec<BatchOutcome>,
    /// Whether it was a write, which the planner waits for.
    pub(crate) is_write: bool,
    /// Staleness markers written.
    pub(crate) markers: u64,
    pub(crate) late: u64,
    /// Days of its rows.
    pub(crate) days: BTreeSet<i64>,
}

/// Scratch memory.
#[derive(Debug, Default)]
pub(crate) struct ApplyWork {
    /// For a deletion without refs: the series that it stands for on this replica.
    pub(crate) expired_refs: Vec<u64>,
    pub(in crate::shard) rows: RowWork,
    pub(in crate::shard) slots: Vec<u32>,
    pub(in crate::shard) bases: Vec<u64>,
    pub(in crate::shard) values: Vec<u64>,
    pub(in crate::shard) starts: Vec<i64>,
    pub(in crate::shard) previous: (Vec<u32>, Vec<u64>),
}
