//! The result and error types and the reusable buffers for applying a Raft log entry to a shard.

use std::collections::BTreeSet;

use model::seam::{Counts, RejectReason, ShardReport};

use crate::codec::DecodeError;
use crate::entry::{EntryHeader, SlotId};
use crate::head::rows::RowScratch;
use crate::shard::changes::EntryChanges;

/// The reason that a Raft log entry cannot be applied to the shard.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyError {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("{0}")]
    Inconsistent(String),
}

/// The result of applying one write batch of a Raft log entry to the shard.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct BatchOutcome {
    /// The numbers of samples, histograms and exemplars that were stored, or were already stored
    /// with the same value.
    pub(crate) written: Counts,
    /// The series, timestamp and reason of each sample or exemplar rejected while the log entry was
    /// applied.
    pub(crate) rejected: Vec<(SlotId, i64, RejectReason)>,
    /// Whether the whole batch was rejected because it was planned in an outdated epoch (version of
    /// the shard's key range).
    pub(crate) is_fenced: bool,
}

impl BatchOutcome {
    /// Returns what the batch adds to the state hash. Replicas must agree on it across releases, so
    /// each exemplar that is not in order counts as rejected for that reason.
    pub(super) fn numbers_to_hash(&self) -> impl Iterator<Item = u64> {
        let rejections = (self.rejected.iter()).flat_map(|&((source, slot), timestamp, reason)| {
            let reason = match reason {
                RejectReason::ExemplarWithoutSeries => RejectReason::OutOfOrderExemplar,
                other => other,
            };
            [source.into(), slot.into(), timestamp as u64, reason as u64]
        });
        let written = self.written;
        let counts = [written.samples, written.histograms, written.exemplars];
        counts.into_iter().chain(rejections)
    }

    /// The leader has accepted the out-of-order exemplars in the log, and the head has stored them.
    pub(super) fn count_late_exemplars_as_written(&mut self) {
        let before = self.rejected.len();
        (self.rejected).retain(|(.., reason)| *reason != RejectReason::OutOfOrderExemplar);
        self.written.exemplars += (before - self.rejected.len()) as u64;
    }

    /// Returns the write report for a log entry that this replica did not plan. It has only counts,
    /// and no series refs or positions of rejected samples.
    pub(crate) fn to_write_report(&self) -> ShardReport {
        let mut report = ShardReport {
            written: self.written,
            ..ShardReport::default()
        };
        if self.is_fenced {
            report.rejected.insert(RejectReason::Fenced, 1);
        }
        for (_, _, reason) in &self.rejected {
            *report.rejected.entry(*reason).or_default() += 1;
        }
        report
    }
}

/// The result of applying one Raft log entry to the shard.
#[derive(Debug)]
pub(crate) struct ApplyOutcome {
    pub(crate) header: EntryHeader,
    pub(crate) batches: Vec<BatchOutcome>,
    /// Whether the log entry was a write, whose outcome the leader's write planner is waiting for.
    pub(crate) is_write: bool,
    /// The number of staleness markers written.
    pub(crate) staleness_markers: u64,
    pub(crate) out_of_order_samples: u64,
    /// The UTC days that the log entry's samples belong to.
    pub(crate) days: BTreeSet<i64>,
}

/// Scratch buffers that are reused from one applied Raft log entry to the next.
#[derive(Debug, Default)]
pub(crate) struct ApplyScratch {
    /// The refs of the series affected by a log entry that deletes expired samples. Each replica
    /// determines them itself, because the entry does not list them.
    pub(crate) expired_refs: Vec<u64>,
    pub(in crate::shard) changes: EntryChanges,
    pub(in crate::shard) rows: RowScratch,
    pub(in crate::shard) slots: Vec<u32>,
    pub(in crate::shard) bases: Vec<u64>,
    pub(in crate::shard) values: Vec<u64>,
    pub(in crate::shard) starts: Vec<i64>,
    pub(in crate::shard) previous: (Vec<u32>, Vec<u64>),
}
