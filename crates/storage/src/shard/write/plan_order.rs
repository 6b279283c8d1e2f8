//! Classifies a sample against the newest sample of its series: in order, duplicate, or out of
//! order.
//!
//! | a sample that is older than the newest one, and | result |
//! |---|---|
//! | is stored with the same value | a success, so that a request can be retried |
//! | is outside the out-of-order time window | rejected |
//! | is a staleness marker whose series has continued | a success, but not stored |
//! | is anything else | an out-of-order sample; its batch waits for a flush if there are too many of them |

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use model::seam::{RejectReason, ShardBatch, ShardSeries, WriteOrigin};
use model::text::first_chars;
use model::{Failure, Histogram, STALE_NAN_BITS, TenantId};

use super::lookup::SampleLookup;
use super::planner::{PlanContext, Planner, Resolved, VALID_TIMESTAMPS};
use crate::entry::SlotId;
use crate::head::source::{NEVER, StoredSample};
use crate::head::{Head, is_far_future};
use crate::out_of_order::{Anomaly, OutOfOrderWindow};

/// The delay after which a client should retry a batch that must wait for a flush or for an
/// uncommitted log entry.
pub(in crate::shard) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of characters of a series' labels shown in a warning's example.
const MAX_EXAMPLE_LABEL_CHARS: usize = 300;

/// The newest sample timestamp of each series in the Raft log entries that the leader has built, by
/// scrape target and series index. The head may not have these timestamps yet, because the leader
/// builds entries without waiting for earlier ones to be applied.
#[derive(Debug, Default)]
pub(in crate::shard) struct PlannedTimes(hashbrown::HashMap<u32, Vec<i64>>);

impl PlannedTimes {
    pub(super) fn remove_timestamps_of_scrape_source(&mut self, source: u32) {
        self.0.remove(&source);
    }

    fn newest_timestamp(&self, (source, slot): SlotId) -> i64 {
        self.0
            .get(&source)
            .and_then(|slots| slots.get(slot as usize))
            .copied()
            .unwrap_or(NEVER)
    }

    pub(in crate::shard) fn set_newest_timestamp(
        &mut self,
        (source, slot): SlotId,
        timestamp: i64,
    ) {
        let slots = self.0.entry(source).or_default();
        let slot = slot as usize;
        if slots.len() <= slot {
            slots.resize(slot + 1, NEVER);
        }
        slots[slot] = timestamp;
    }
}

/// The value of a sample that the leader is about to add to a log entry.
#[derive(Clone, Copy)]
pub(in crate::shard) enum SampleValue<'a> {
    /// A float sample value, as its IEEE 754 bits.
    Float(u64),
    Histogram(&'a Histogram),
}

impl SampleValue<'_> {
    fn equals_stored_sample(self, stored: &StoredSample) -> bool {
        match self {
            Self::Float(bits) => stored.equals_float(bits),
            Self::Histogram(histogram) => stored.equals_histogram(histogram),
        }
    }

    pub(super) fn is_staleness_marker(self) -> bool {
        match self {
            Self::Float(bits) => bits == STALE_NAN_BITS,
            Self::Histogram(histogram) => histogram.is_stale(),
        }
    }
}

/// The newest timestamps of one series, used to decide whether a batch's samples for it are in
/// order.
#[derive(Clone, Copy)]
pub(in crate::shard) struct SeriesOrder {
    /// The index of the series in the write batch.
    position: usize,
    /// The location of the series in the head; `None` if no applied Raft log entry has created the
    /// series yet.
    pub(super) slot_id: Option<SlotId>,
    /// The timestamp of the series' newest sample in the Raft log entries that are already applied.
    pub(super) newest_applied: i64,
    /// The series' newest timestamp, including Raft log entries that are not applied yet.
    /// Timestamps that a wrong clock put far in the future are ignored, because the series may
    /// still continue at earlier times.
    pub(in crate::shard) newest: i64,
    /// Enables the deliberately seeded bug `RetryAppendsTwice`, in which a resent sample is not
    /// recognised as already stored.
    #[cfg(feature = "seeded_bugs")]
    ignores_stored: bool,
}

impl SeriesOrder {
    /// Returns whether the series' newest sample is in a Raft log entry that is not applied yet.
    pub(in crate::shard) fn is_newest_sample_unapplied(&self) -> bool {
        self.newest > self.newest_applied
    }

    /// Returns the series' sample at `timestamp` in the applied state, if there is one.
    fn stored_sample(&self, timestamp: i64, lookup: &mut SampleLookup<'_>) -> Option<StoredSample> {
        #[cfg(feature = "seeded_bugs")]
        if self.ignores_stored {
            return None;
        }
        lookup.find_sample(
            self.slot_id.filter(|_| timestamp <= self.newest_applied)?,
            timestamp,
        )
    }

    /// Returns whether the series has a sample within `lookback` after `timestamp`, which is older
    /// than its newest sample. If all later samples are in Raft log entries that are not applied
    /// yet, their times are unknown and the result is true.
    fn has_sample_after(
        &self,
        timestamp: i64,
        lookback: i64,
        lookup: &mut SampleLookup<'_>,
    ) -> bool {
        let until = timestamp.saturating_add(lookback);
        self.newest <= until
            || timestamp >= self.newest_applied
            || self
                .slot_id
                .is_some_and(|slot_id| lookup.has_in_order_sample(slot_id, timestamp + 1..=until))
    }

    /// Whether the series has a sample within `lookback` before `timestamp`.
    fn has_sample_before(
        &self,
        timestamp: i64,
        lookback: i64,
        lookup: &mut SampleLookup<'_>,
    ) -> bool {
        let range = timestamp.saturating_sub(lookback)..=timestamp - 1;
        self.slot_id
            .is_some_and(|slot_id| lookup.has_in_order_sample(slot_id, range))
    }

    /// Returns whether the series is one of the gauges that every scrape writes about itself, such
    /// as `up`. If two targets with the same labels both write such a gauge, no rate is distorted.
    /// These series are recognised by name only, because remote write batches and the pieces of a
    /// large scrape are not marked as scrapes.
    fn is_scrape_report_series(&self, head: &Head) -> bool {
        self.slot_id.is_some_and(|(source, slot)| {
            let labels = head.series_labels(head.sources[source].slots[slot as usize].series);
            model::SCRAPE_REPORT_NAMES.contains(&labels.metric_name())
        })
    }
}

/// The range of timestamps that a write batch may contain, and the out-of-order anomalies found
/// among its samples.
pub(in crate::shard) struct BatchOrder {
    pub(in crate::shard) accepted_times: RangeInclusive<i64>,
    pub(in crate::shard) window: OutOfOrderWindow,
    /// Whether the batch is expected to insert samples between already stored ones. That is so for
    /// delta samples, which sum correctly in any order, and for writers that only fill gaps: the
    /// standby of an HA pair, rules that correct their past output, and a scraper that stores its
    /// buffer after the target has moved.
    may_interleave: bool,
    is_rule_output: bool,
    /// Whether a rule has computed the batch for a past period, with the ends of its series.
    is_rule_backfill: bool,
    /// The newest timestamp among the batch's in-order samples.
    newest: i64,
    /// For each kind of out-of-order anomaly in the write batch: the number of affected samples,
    /// and the series index and timestamp of the first one.
    anomalies: BTreeMap<Anomaly, (u64, usize, i64)>,
}

impl BatchOrder {
    pub(in crate::shard) fn new(
        context: &PlanContext<'_>,
        batch: &ShardBatch,
        tenant: &TenantId,
    ) -> Self {
        let oldest = batch
            .min_timestamp
            .max(context.head.floor)
            .max(*VALID_TIMESTAMPS.start());
        let accepted_times = oldest..=batch.max_timestamp.min(*VALID_TIMESTAMPS.end());
        let window = if batch.ignores_window {
            OutOfOrderWindow::UNLIMITED
        } else {
            context
                .out_of_order
                .out_of_order_window_for_tenant(tenant, context.now_ms)
        };
        let may_interleave = batch.is_delta
            || context.is_filling_ha_gaps
            || matches!(batch.origin, WriteOrigin::Rule | WriteOrigin::Scrape);
        let is_rule_output = batch.origin == WriteOrigin::Rule;
        Self {
            accepted_times,
            window,
            may_interleave,
            is_rule_output,
            is_rule_backfill: is_rule_output && batch.ignores_window,
            newest: NEVER,
            anomalies: BTreeMap::new(),
        }
    }

    /// Rejects a timestamp that is too old or too far in the future for this batch.
    #[inline]
    pub(in crate::shard) fn check_timestamp_bounds(
        &self,
        timestamp: i64,
    ) -> Result<(), RejectReason> {
        if timestamp < *self.accepted_times.start() {
            return Err(RejectReason::TooOld);
        }
        if timestamp > *self.accepted_times.end() {
            return Err(RejectReason::TooFarAhead);
        }
        Ok(())
    }

    /// Returns true if a sample must be added to the Raft log entry, false if it is acknowledged
    /// without being stored (as an exact duplicate is), or the reason for rejecting it.
    #[inline]
    pub(in crate::shard) fn admit_sample(
        &mut self,
        context: &mut PlanContext<'_>,
        series: &mut SeriesOrder,
        timestamp: i64,
        value: SampleValue<'_>,
        lookup: &mut SampleLookup<'_>,
    ) -> Result<bool, RejectReason> {
        self.check_timestamp_bounds(timestamp)?;
        if let Some(stored) = series.stored_sample(timestamp, lookup) {
            return if value.equals_stored_sample(&stored) {
                Ok(false)
            } else {
                Err(RejectReason::DuplicateTimestamp)
            };
        }
        // If another sample at this timestamp is in a log entry that is not applied yet, the
        // conflict is resolved when the entry is applied.
        if timestamp >= series.newest {
            series.newest = timestamp;
            self.newest = self.newest.max(timestamp);
            return Ok(true);
        }
        self.admit_out_of_order_sample(
            context,
            series,
            timestamp,
            value.is_staleness_marker(),
            lookup,
        )
    }

    fn admit_out_of_order_sample(
        &mut self,
        context: &mut PlanContext<'_>,
        series: &SeriesOrder,
        timestamp: i64,
        is_marker: bool,
        lookup: &mut SampleLookup<'_>,
    ) -> Result<bool, RejectReason> {
        let lookback = context.out_of_order.lookback_ms;
        // To correct its output, a stream aggregation deletes the newest samples of a series and
        // writes them again. The series then has no samples after this timestamp, although its
        // recorded newest timestamp is later.
        let is_replaced = self.is_rule_output
            && series.slot_id.is_some_and(|(source, slot)| {
                context.head.sources[source]
                    .slots_with_newest_deleted
                    .contains(&slot)
            });
        let continues = !is_replaced && series.has_sample_after(timestamp, lookback, lookup);

        let mut record = |anomaly| {
            self.anomalies
                .entry(anomaly)
                .or_insert((0, series.position, timestamp))
                .0 += 1
        };
        let is_between =
            continues && !is_marker && series.has_sample_before(timestamp, lookback, lookup);
        if is_between && !self.may_interleave && !series.is_scrape_report_series(context.head) {
            record(Anomaly::Interleaved);
        }

        if !self.window.accepts_sample(timestamp, series.newest) {
            return Err(RejectReason::OutOfOrder);
        }
        // Drop an out-of-order staleness marker only if its series has a sample shortly after it.
        // Otherwise keep it: it marks the end of the series in a past period that is being
        // backfilled.
        if continues && is_marker && !self.is_rule_backfill {
            if self.is_rule_output {
                // Rules expect this, as in Prometheus. A backfill is resent with its exemption.
                return Err(RejectReason::OutOfOrder);
            }
            record(Anomaly::OutOfOrderMarker);
            return Ok(false);
        }
        context.out_of_order_capacity = context.out_of_order_capacity.saturating_sub(1);
        Ok(true)
    }

    /// Advances the tenant's out-of-order time window, and records the batch's sample ordering
    /// anomalies as warnings.
    pub(in crate::shard) fn advance_out_of_order_window_and_report_anomalies(
        self,
        context: &PlanContext<'_>,
        batch: &ShardBatch,
        tenant: &TenantId,
    ) {
        if self.window.length_ms.is_some() {
            context
                .out_of_order
                .advance_out_of_order_window(tenant, self.newest, context.now_ms);
        }
        for (anomaly, (samples, position, timestamp)) in self.anomalies {
            let labels = match &batch.series[position] {
                ShardSeries::New { labels, .. } => Some(labels.clone()),
                ShardSeries::Known(reference) => context
                    .head
                    .series
                    .find_active_by_ref(reference.0)
                    .map(|sid| context.head.series_labels(sid)),
            };
            let labels = labels.unwrap_or_default();
            let others = labels
                .iter()
                .filter(|(name, _)| *name != model::METRIC_NAME);
            let others: Vec<String> = others
                .map(|(name, value)| format!("{name}={value:?}"))
                .collect();
            let series = format!("{}{{{}}}", labels.metric_name(), others.join(", "));
            let example = format!(
                "sample at {timestamp} of {}",
                first_chars(&series, MAX_EXAMPLE_LABEL_CHARS)
            );
            context.out_of_order.record_out_of_order_anomaly(
                tenant,
                anomaly,
                samples,
                &example,
                context.now_ms,
            );
        }
    }
}

impl Planner {
    /// Returns the newest timestamps of the series at `position` in a write batch, which decide
    /// whether its samples are in order. `slot_id` locates the series in the head.
    #[inline]
    pub(in crate::shard) fn sample_ordering_state_for_series(
        &self,
        context: &PlanContext<'_>,
        position: usize,
        slot_id: Option<SlotId>,
        is_applied: bool,
    ) -> SeriesOrder {
        let planned = slot_id.map_or(NEVER, |slot_id| {
            self.planned_times.newest_timestamp(slot_id)
        });
        let slot_id = slot_id.filter(|_| is_applied);
        let newest_applied = slot_id.map_or(NEVER, |(source, slot)| {
            context.head.sources[source].slots[slot as usize].last_timestamp
        });
        let credible = |timestamp| {
            if is_far_future(timestamp, context.now_ms) {
                NEVER
            } else {
                timestamp
            }
        };
        SeriesOrder {
            position,
            slot_id,
            newest_applied,
            newest: credible(newest_applied).max(credible(planned)),
            #[cfg(feature = "seeded_bugs")]
            ignores_stored: self.ignores_stored,
        }
    }

    /// Fails with a retryable error, before any sample of the batch is added to a Raft log entry,
    /// if one of them has to wait: for a flush that makes room for more out-of-order samples, or
    /// for an unapplied log entry that may hold the same sample from an earlier attempt.
    pub(in crate::shard) fn reject_batch_as_retryable_if_it_must_wait(
        &self,
        context: &PlanContext<'_>,
        batch: &ShardBatch,
        resolved: &[Resolved],
        order: &BatchOrder,
        lookup: &mut SampleLookup<'_>,
    ) -> Result<(), Failure> {
        if context.out_of_order_capacity > 0 && order.window.length_ms.is_none() {
            return Ok(());
        }

        let mut from = (0, 0);
        for (position, (resolved, end)) in resolved.iter().zip(&batch.ends).enumerate() {
            let until = (end.0 as usize, end.1 as usize);
            let floats = batch.samples.get(from.0..until.0).unwrap_or_default();
            let histograms = batch.histograms.get(from.1..until.1).unwrap_or_default();
            from = until;

            let series = match *resolved {
                Resolved::Known { slot_id, .. } => {
                    self.sample_ordering_state_for_series(context, position, Some(slot_id), true)
                }
                Resolved::Pending { slot_id, .. } => {
                    self.sample_ordering_state_for_series(context, position, Some(slot_id), false)
                }
                Resolved::Unknown => continue,
            };

            let timestamps = floats
                .iter()
                .map(|sample| sample.timestamp)
                .chain(histograms.iter().map(|h| h.0));
            for timestamp in
                timestamps.filter(|t| *t < series.newest && order.accepted_times.contains(t))
            {
                let reason = match order.window.accepts_sample(timestamp, series.newest) {
                    false if timestamp > series.newest_applied => {
                        "newer samples of a series are being committed"
                    }
                    true if context.out_of_order_capacity == 0
                        && series.stored_sample(timestamp, lookup).is_none() =>
                    {
                        "too many out-of-order samples are waiting for a flush"
                    }
                    _ => continue,
                };
                return Err(Failure::unavailable(reason, RETRY_DELAY));
            }
        }
        Ok(())
    }
}
