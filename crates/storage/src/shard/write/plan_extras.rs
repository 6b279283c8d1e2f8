//! Prepares the parts of a write batch other than float samples for its Raft log entry: start
//! timestamps, histograms and exemplars.

use std::collections::BTreeSet;
use std::sync::Arc;

use hashbrown::HashMap;
use model::seam::{RejectReason, ShardBatch};
use model::{Exemplar, Histogram};

use super::planner::{PendingBatch, PlanContext, Planner};
use crate::entry::{HistogramRecord, RowStarts, SlotId, WriteBuilder};
use crate::head::exemplars::ExemplarDecision;
use crate::head::source::Source;

/// The start timestamps and histograms of a batch, buffered until its rows are built.
#[derive(Debug, Default)]
pub(in crate::shard) struct ExtrasBuffer {
    /// The start timestamps of the batch's floats. The first one for a series and timestamp wins.
    starts: HashMap<(u32, u32, i64), i64>,
    /// The batch's histograms, each with whether it may be encoded against its series' newest
    /// histogram in the head, which requires that no earlier pending write changes that histogram.
    histograms: Vec<(HistogramRecord, bool)>,
    /// The series that have floats in the batch. Filled only if the batch also has histograms.
    float_slots: BTreeSet<SlotId>,
    row_starts: Vec<i64>,
    inherited: Vec<i64>,
}

impl ExtrasBuffer {
    pub(in crate::shard) fn add_start_timestamp(
        &mut self,
        (source, slot): SlotId,
        timestamp: i64,
        start: i64,
    ) {
        self.starts
            .entry((source, slot, timestamp))
            .or_insert(start);
    }

    pub(in crate::shard) fn has_start_timestamps(&self) -> bool {
        !self.starts.is_empty()
    }

    pub(in crate::shard) fn add_histogram(
        &mut self,
        slot: SlotId,
        timestamp: i64,
        histogram: &Arc<Histogram>,
        start: i64,
        is_applied_state_current: bool,
    ) {
        let histogram = Arc::clone(histogram);
        self.histograms.push((
            HistogramRecord {
                slot,
                timestamp,
                start,
                histogram,
            },
            is_applied_state_current,
        ));
    }

    /// Records which series have float samples in the write batch. Those are applied before the
    /// batch's histograms, so these series' histograms cannot be encoded relative to their current
    /// state in the head.
    pub(in crate::shard) fn record_series_with_float_samples(
        &mut self,
        slots: impl Iterator<Item = SlotId>,
    ) {
        self.float_slots.clear();
        if !self.histograms.is_empty() {
            self.float_slots.extend(slots);
        }
    }

    /// Adds to the Raft log entry the start timestamps of its last row (the samples of one target
    /// at one timestamp). If the row is delta-encoded against the target's current state in the
    /// head, `applied` is that state.
    pub(in crate::shard) fn add_start_timestamps_to_log_entry(
        &mut self,
        builder: &mut WriteBuilder,
        (source, timestamp): (u32, i64),
        slots: &[u32],
        applied: Option<&Source>,
    ) {
        let Self {
            starts,
            row_starts,
            inherited,
            ..
        } = self;
        row_starts.clear();
        row_starts.extend(
            slots
                .iter()
                .map(|s| starts.get(&(source, *s, timestamp)).copied().unwrap_or(0)),
        );
        let extras = applied.and_then(|source| source.extras.as_deref());
        let inherited = extras.map(|extras| {
            inherited.clear();
            inherited.extend(
                slots
                    .iter()
                    .map(|slot| extras.newest_start_timestamp(*slot)),
            );
            &inherited[..]
        });
        let row = builder.rows.row_count() - 1;
        if let Some(encoded) = RowStarts::from_start_timestamps(row, row_starts, inherited) {
            builder.rows.add_start_timestamps_to_checksum(row_starts);
            builder.records.push_start_timestamps(encoded);
        }
    }
}

impl PlanContext<'_> {
    /// Adds the write batch's histograms to the Raft log entry, after its float samples, and clears
    /// the buffered histograms and start timestamps.
    pub(in crate::shard) fn add_histograms_to_log_entry(&mut self) {
        let mut histograms = std::mem::take(&mut self.extras.histograms);
        histograms.sort_by_key(|(record, _)| (record.timestamp, record.slot));
        for (record, is_applied_state_current) in &histograms {
            let (source, slot) = record.slot;
            let applied = self
                .head
                .sources
                .get(source)
                .filter(|_| {
                    *is_applied_state_current && !self.extras.float_slots.contains(&record.slot)
                })
                .and_then(|state| state.extras.as_deref()?.newest_histogram(slot));
            self.builder
                .records
                .push_histogram(record, applied.map(|h| &**h));
            self.sources.insert(source);
        }
        histograms.clear();
        self.extras.histograms = histograms;
        self.extras.starts.clear();
    }
}

impl Planner {
    /// Adds to the log entry those exemplars of the batch that the head does not have yet. Counts
    /// the already stored ones in `repeated`. As in Prometheus, an exemplar may be older than the
    /// newest of its series by less than the out-of-order time window.
    pub(in crate::shard) fn add_new_exemplars_to_log_entry(
        &self,
        context: &mut PlanContext<'_>,
        batch: &ShardBatch,
        (oldest, newest, window_ms): (i64, i64, Option<i64>),
        tenant: Option<u32>,
        pending: &mut PendingBatch,
        repeated: &mut u64,
    ) {
        let stored = &context.head.exemplars;
        let mut newest_in_batch: HashMap<SlotId, &Exemplar> = HashMap::new();
        for (series, exemplar) in &batch.exemplars {
            let position = *series as usize;
            let timestamp = exemplar.timestamp;
            let slot_id = pending.slots.get(position).copied().flatten();
            let Some(slot_id) = slot_id
                .or_else(|| self.slot_of_series_created_in_log_entry(context, batch, position))
            else {
                pending.add_rejection(position, timestamp, RejectReason::ExemplarWithoutSeries);
                continue;
            };

            if !(oldest..=newest).contains(&timestamp) {
                let reason = if timestamp < oldest {
                    RejectReason::TooOld
                } else {
                    RejectReason::TooFarAhead
                };
                pending.add_rejection(position, timestamp, reason);
                continue;
            }

            let reference = pending.report.refs.get(position).copied().flatten();
            let decision = match tenant.zip(reference) {
                Some((tenant, series)) if stored.is_visible(tenant, series.0, exemplar) => {
                    ExemplarDecision::Duplicate
                }
                Some((tenant, series)) => stored.classify_exemplar(tenant, series.0, exemplar),
                None => ExemplarDecision::New,
            };
            let decision = match (decision, newest_in_batch.get(&slot_id)) {
                (ExemplarDecision::Duplicate, _) | (_, None) => decision,
                (_, Some(earlier)) => ExemplarDecision::after(earlier, exemplar),
            };

            match decision {
                ExemplarDecision::Duplicate => *repeated += 1,
                ExemplarDecision::New => {
                    newest_in_batch.insert(slot_id, exemplar);
                    context.builder.records.push_exemplar(slot_id, exemplar);
                }
                ExemplarDecision::OutOfOrder { newest }
                    if window_ms.is_some_and(|ms| timestamp <= newest.saturating_sub(ms)) =>
                {
                    pending.add_rejection(position, timestamp, RejectReason::OutOfOrderExemplar);
                }
                ExemplarDecision::OutOfOrder { .. } => {
                    context.builder.records.push_exemplar(slot_id, exemplar);
                }
            }
        }
    }
}
