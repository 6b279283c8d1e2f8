//! Turns a batch of OTLP delta points into cumulative totals, which are written like any other
//! samples. The stored samples are the only state, so a new leader continues the totals.
//!
//! Each delta gets one sample, with a [`Receipt`] that identifies the delta, at the first free
//! millisecond at or after its timestamp. A retry finds the receipt while searching for that
//! millisecond.
//!
//! | the free millisecond | result |
//! |---|---|
//! | is after the series' newest sample | that sample plus the delta is stored. A new total is preceded by a zero |
//! | is before it | the sample repeats the total of that time, because stored samples cannot change. The delta is added 1 ms after the newest sample |
//! | is more than a second away | rejected |

use std::collections::BTreeMap;
use std::sync::Arc;

use model::histogram::ResetHint;
use model::seam::{
    DeltaOrigin, RejectReason, RunningTotal, ShardBatch, ShardSeries, ShardWriteError,
};
use model::{Failure, Histogram, Sample};

use super::delta_receipt::Receipt;
use super::lookup::SampleLookup;
use super::plan_order::{BatchOrder, RETRY_DELAY};
use super::planner::{PendingBatch, PlanContext, Planner, Resolved};
use crate::entry::SlotId;
use crate::head::DAY_MS;
use crate::head::source::{NEVER, StoredSample};
use crate::histogram_sum;

/// How far back to search for the total that precedes an out-of-order delta, in ms. Series are
/// evicted, and their totals restart, after a much shorter gap.
const MAX_GAP_MS: i64 = 2 * DAY_MS;
/// How far a delta's sample may be shifted past the delta's timestamp to find an unused
/// millisecond, in ms.
const MAX_SHIFT_MS: i64 = 1000;
/// How long before a series' first OTLP delta the zero sample that starts its cumulative total may
/// be placed. An earlier zero would be outside the usual ranges of `increase`, and might fall among
/// the samples of a previous total.
const MAX_ZERO_AGE_MS: i64 = 60_000;

#[derive(Clone)]
struct Delta {
    timestamp: i64,
    origin: DeltaOrigin,
    value: StoredSample,
}

impl Delta {
    fn new(timestamp: i64, start: Option<&i64>, value: StoredSample) -> Self {
        Self {
            timestamp,
            origin: DeltaOrigin::from_start_timestamp(start.copied().unwrap_or(0), timestamp),
            value,
        }
    }

    fn start_timestamp(&self) -> Option<i64> {
        (self.origin.age_ms > 0).then(|| self.timestamp - i64::from(self.origin.age_ms))
    }

    fn deduplication_receipt(&self) -> Receipt {
        Receipt::from_otlp_delta_sample(self.timestamp, self.origin, &self.value)
    }
}

/// The state of one series while its OTLP deltas are added to its cumulative total.
struct DeltaSeries {
    /// The index of the series in the write batch.
    position: usize,
    /// The series' slot in the shard's in-memory head, if it has stored samples.
    slot_id: Option<SlotId>,
    stored_until: i64,
    /// The timestamp of the series' newest sample, whether stored or added by this write batch.
    newest: i64,
    /// The cumulative total at the series' newest sample, or `None` if the next delta starts a new
    /// total.
    total: Option<StoredSample>,
    /// The receipts (identifiers for detecting retries) of the OTLP deltas added so far from this
    /// batch, keyed by the timestamps of their samples.
    added: BTreeMap<i64, Receipt>,
    /// The values of this batch's out-of-order OTLP deltas, which are not yet added to the
    /// cumulative total. Each already has a placeholder sample, by which a retry of it is
    /// recognized.
    out_of_order: Vec<StoredSample>,
}

/// Converts a batch of OTLP delta points into a batch of cumulative totals.
struct Accumulator<'a, 'b> {
    order: BatchOrder,
    lookup: &'a mut SampleLookup<'b>,
    cumulative: ShardBatch,
    totals: Vec<RunningTotal>,
    rejected: Vec<(usize, i64, RejectReason)>,
}

impl Planner {
    /// Converts a batch of OTLP deltas into cumulative totals, and plans those with
    /// [`Planner::add_batch_to_planned_entry`].
    pub(in crate::shard) fn plan_otlp_delta_write(
        &mut self,
        context: &mut PlanContext<'_>,
        batch: &ShardBatch,
        lookup: &mut SampleLookup<'_>,
    ) -> Result<(PendingBatch, bool), ShardWriteError> {
        let Some(tenant) = &batch.tenant else {
            return Ok((PendingBatch::default(), false));
        };
        let resolved = self.look_up_batch_series(
            context.head,
            batch,
            tenant,
            context.head.find_tenant(tenant.as_str()),
        )?;

        let mut cumulative = batch.clone();
        cumulative.ends.clear();
        (cumulative.samples, cumulative.starts) = Default::default();
        (cumulative.histograms, cumulative.histogram_starts) = Default::default();
        let order = BatchOrder::new(context, batch, tenant);

        let mut series_states = Vec::with_capacity(resolved.len());
        for (position, resolved) in resolved.iter().enumerate() {
            // Fail with a retryable error while an earlier write to the series is uncommitted,
            // because its cumulative total must not build on a log entry that may never be
            // committed.
            let in_flight = || {
                Failure::unavailable(
                    "earlier deltas of a series are being committed",
                    RETRY_DELAY,
                )
            };
            let slot_and_newest = match *resolved {
                Resolved::Unknown => (None, NEVER),
                Resolved::Pending { .. } => return Err(ShardWriteError::Failed(in_flight())),
                Resolved::Known { slot_id, .. } => {
                    let series = self.sample_ordering_state_for_series(
                        context,
                        position,
                        Some(slot_id),
                        true,
                    );
                    if series.is_newest_sample_unapplied() {
                        return Err(ShardWriteError::Failed(in_flight()));
                    }
                    ((series.newest != NEVER).then_some(slot_id), series.newest)
                }
            };
            series_states.push(slot_and_newest);
        }

        let mut accumulator = Accumulator {
            order,
            lookup,
            cumulative,
            totals: Vec::new(),
            rejected: Vec::new(),
        };
        for (position, (deltas, (slot_id, newest))) in group_otlp_deltas_by_series(batch, &resolved)
            .iter()
            .zip(series_states)
            .enumerate()
        {
            accumulator.accumulate_series_deltas(position, slot_id, newest, deltas);
        }
        let Accumulator {
            cumulative,
            totals,
            rejected,
            ..
        } = accumulator;

        let (mut pending, is_in_entry) =
            self.add_batch_to_planned_entry(context, &cumulative, lookup)?;
        pending.report.totals = totals;
        for (position, timestamp, reason) in rejected {
            pending.add_rejection(position, timestamp, reason);
        }
        Ok((pending, is_in_entry))
    }
}

/// Returns the deltas of each series in time order. If the batch lists a series several times, all
/// its deltas are at its first position.
fn group_otlp_deltas_by_series(batch: &ShardBatch, resolved: &[Resolved]) -> Vec<Vec<Delta>> {
    let mut by_series = vec![Vec::new(); resolved.len()];
    let mut first_positions = BTreeMap::new();
    let mut from = (0, 0);
    for (position, ((series, resolved), end)) in batch
        .series
        .iter()
        .zip(resolved)
        .zip(&batch.ends)
        .enumerate()
    {
        let identity = match (resolved, series) {
            (Resolved::Known { reference, .. } | Resolved::Pending { reference, .. }, _) => {
                (*reference, None)
            }
            (Resolved::Unknown, ShardSeries::New { labels, .. }) => (0, Some(labels)),
            (Resolved::Unknown, ShardSeries::Known(reference)) => (reference.0, None),
        };
        let deltas: &mut Vec<Delta> =
            &mut by_series[*first_positions.entry(identity).or_insert(position)];

        let until = (end.0 as usize, end.1 as usize);
        for (number, sample) in
            (from.0..).zip(batch.samples.get(from.0..until.0).unwrap_or_default())
        {
            let value = StoredSample::Float(sample.value.to_bits());
            deltas.push(Delta::new(
                sample.timestamp,
                batch.starts.get(number),
                value,
            ));
        }
        for (number, (timestamp, histogram)) in
            (from.1..).zip(batch.histograms.get(from.1..until.1).unwrap_or_default())
        {
            let value = StoredSample::Histogram(Arc::clone(histogram));
            deltas.push(Delta::new(
                *timestamp,
                batch.histogram_starts.get(number),
                value,
            ));
        }
        from = until;
    }

    by_series
        .iter_mut()
        .for_each(|deltas| deltas.sort_by_key(|delta| delta.timestamp));
    by_series
}

impl Accumulator<'_, '_> {
    /// Adds the OTLP deltas of the batch's series at `position` to its cumulative total.
    /// `stored_until` is the timestamp of its newest stored sample.
    fn accumulate_series_deltas(
        &mut self,
        position: usize,
        slot_id: Option<SlotId>,
        stored_until: i64,
        deltas: &[Delta],
    ) {
        let mut series = DeltaSeries {
            position,
            slot_id,
            stored_until,
            newest: stored_until,
            total: slot_id
                .and_then(|slot_id| self.stored_cumulative_total_at(slot_id, stored_until)),
            added: BTreeMap::new(),
            out_of_order: Vec::new(),
        };

        for delta in deltas {
            if let Err(reason) = self.add_delta_unless_duplicate(&mut series, delta) {
                self.rejected.push((position, delta.timestamp, reason));
            }
        }

        if let Some((first, others)) = series.out_of_order.split_first() {
            let total = add_delta_to_cumulative_total(series.total.as_ref(), first);
            let total = others.iter().fold(total, |total, delta| {
                add_delta_to_cumulative_total(Some(&total), delta)
            });
            self.push_and_report_cumulative_sample(
                position,
                series.newest + 1,
                &total,
                Receipt::Empty,
            );
        }

        let batch = &mut self.cumulative;
        batch
            .ends
            .push((batch.samples.len() as u32, batch.histograms.len() as u32));
    }

    /// Adds an OTLP delta point to the series' cumulative total, unless it is a retry of one that
    /// was already added.
    fn add_delta_unless_duplicate(
        &mut self,
        series: &mut DeltaSeries,
        delta: &Delta,
    ) -> Result<(), RejectReason> {
        self.order.check_timestamp_bounds(delta.timestamp)?;
        let Some(timestamp) = self.find_free_timestamp(series, delta)? else {
            return Ok(());
        };
        if timestamp > series.newest {
            self.append_cumulative_sample(series, timestamp, delta);
        } else if self.order.window.accepts_sample(timestamp, series.newest) {
            let before = series
                .slot_id
                .and_then(|slot_id| self.cumulative_total_before(slot_id, timestamp));
            let unchanged = before.unwrap_or_else(|| zero_float_or_histogram_like(&delta.value));
            self.push_sample(timestamp, &unchanged, delta.deduplication_receipt());
            series.out_of_order.push(delta.value.clone());
        } else {
            return Err(RejectReason::OutOfOrder);
        }
        series
            .added
            .insert(timestamp, delta.deduplication_receipt());
        Ok(())
    }

    /// Returns the first millisecond, at or after the timestamp of the OTLP `delta`, at which the
    /// series has no sample yet. Returns `None` if a sample for this delta was already written.
    fn find_free_timestamp(
        &mut self,
        series: &DeltaSeries,
        delta: &Delta,
    ) -> Result<Option<i64>, RejectReason> {
        let delta_receipt = delta.deduplication_receipt();
        for timestamp in delta.timestamp..delta.timestamp + MAX_SHIFT_MS {
            if let Some(added) = series.added.get(&timestamp) {
                if added.identifies_same_delta(delta_receipt) {
                    return Ok(None);
                }
                continue;
            }

            let slot_id = series.slot_id.filter(|_| timestamp <= series.stored_until);
            let stored = slot_id.and_then(|slot_id| {
                Some((
                    slot_id,
                    self.lookup
                        .find_sample_with_start_timestamp(slot_id, timestamp)?,
                ))
            });
            let Some((slot_id, (value, start))) = stored else {
                return Ok(Some(timestamp));
            };
            let is_retry = match Receipt::decode_from_start_timestamp(start) {
                Some(receipt) => receipt.identifies_same_delta(delta_receipt),
                None => {
                    timestamp == delta.timestamp
                        && self.is_total_without_receipt_of(slot_id, &value, delta)
                }
            };
            if !is_retry {
                continue;
            }

            // This OTLP delta is a retry: the shard skips its sample, but counts it as written. The
            // cumulative total is listed in the write report again, because the first attempt may
            // have failed before the total was forwarded.
            if self
                .lookup
                .has_in_order_sample(slot_id, timestamp..=timestamp)
            {
                self.push_and_report_cumulative_sample(
                    series.position,
                    timestamp,
                    &value,
                    delta_receipt,
                );
            } else {
                self.push_sample(timestamp, &value, delta_receipt);
            }
            return Ok(None);
        }
        Err(RejectReason::DuplicateTimestamp)
    }

    /// Returns whether `value`, a sample at the timestamp of `delta` without a receipt, was stored
    /// for `delta`.
    fn is_total_without_receipt_of(
        &mut self,
        slot_id: SlotId,
        value: &StoredSample,
        delta: &Delta,
    ) -> bool {
        let before = self.cumulative_total_before(slot_id, delta.timestamp);
        let includes_delta = is_same_value(
            value,
            &add_delta_to_cumulative_total(before.as_ref(), &delta.value),
        );
        // Such a sample does not include an out-of-order delta, so any out-of-order one matches.
        includes_delta
            || !self
                .lookup
                .has_in_order_sample(slot_id, delta.timestamp..=delta.timestamp)
    }

    /// Adds an in-order `delta` to the series' cumulative total, and writes the result as a new
    /// sample at `timestamp`.
    fn append_cumulative_sample(
        &mut self,
        series: &mut DeltaSeries,
        timestamp: i64,
        delta: &Delta,
    ) {
        if series.total.is_none() {
            // Without an initial zero, `increase` and aggregations would treat the first delta as
            // the counter's starting value.
            let earliest = (timestamp - MAX_ZERO_AGE_MS)
                .max(*self.order.accepted_times.start())
                .max(series.newest + 1);
            let zero_at = delta
                .start_timestamp()
                .map_or(earliest, |start| start.max(earliest));
            if zero_at < timestamp {
                self.push_and_report_cumulative_sample(
                    series.position,
                    zero_at,
                    &zero_float_or_histogram_like(&delta.value),
                    Receipt::Empty,
                );
            }
        }
        let total = add_delta_to_cumulative_total(series.total.as_ref(), &delta.value);
        self.push_and_report_cumulative_sample(
            series.position,
            timestamp,
            &total,
            delta.deduplication_receipt(),
        );
        (series.total, series.newest) = (Some(total), timestamp);
    }

    /// Returns the series' last in-order cumulative total before `timestamp`.
    fn cumulative_total_before(&mut self, slot_id: SlotId, timestamp: i64) -> Option<StoredSample> {
        let before = self
            .lookup
            .newest_in_order_timestamp(slot_id, timestamp - MAX_GAP_MS..=timestamp - 1)?;
        self.stored_cumulative_total_at(slot_id, before)
    }

    /// Returns the stored cumulative total at `timestamp`, or `None` if there is none or it is not
    /// finite, as with a staleness marker.
    fn stored_cumulative_total_at(
        &mut self,
        slot_id: SlotId,
        timestamp: i64,
    ) -> Option<StoredSample> {
        match self.lookup.find_sample(slot_id, timestamp)? {
            StoredSample::Float(bits) if f64::from_bits(bits).is_finite() => {
                Some(StoredSample::Float(bits))
            }
            StoredSample::Histogram(histogram) if histogram.sum.is_finite() => {
                let histogram = Histogram {
                    reset_hint: ResetHint::Unknown,
                    ..(*histogram).clone()
                };
                Some(StoredSample::Histogram(Arc::new(histogram)))
            }
            _ => None,
        }
    }

    fn push_sample(&mut self, timestamp: i64, value: &StoredSample, receipt: Receipt) {
        let batch = &mut self.cumulative;
        // Raise the batch's maximum allowed timestamp: the OTLP delta has already passed the bounds
        // check, but its sample may have been shifted to a later, unused millisecond.
        batch.max_timestamp = batch.max_timestamp.max(timestamp);
        match value {
            StoredSample::Float(bits) => {
                batch.samples.push(Sample {
                    timestamp,
                    value: f64::from_bits(*bits),
                });
                batch.starts.push(receipt.encode_as_start_timestamp());
            }
            StoredSample::Histogram(histogram) => {
                batch.histograms.push((timestamp, Arc::clone(histogram)));
                batch
                    .histogram_starts
                    .push(receipt.encode_as_start_timestamp());
            }
        }
    }

    /// Adds a cumulative total to the batch as a sample, with the `receipt` that identifies its
    /// OTLP delta, and lists it in the write report without the receipt.
    fn push_and_report_cumulative_sample(
        &mut self,
        position: usize,
        timestamp: i64,
        total: &StoredSample,
        receipt: Receipt,
    ) {
        self.push_sample(timestamp, total, receipt);
        let (value, histogram) = match total {
            StoredSample::Float(bits) => (f64::from_bits(*bits), None),
            StoredSample::Histogram(histogram) => (0.0, Some(Arc::clone(histogram))),
        };
        let sample = Sample { timestamp, value };
        self.totals.push(RunningTotal {
            series: position as u32,
            sample,
            histogram,
            start: 0,
        });
    }
}

/// Returns the total after adding `delta`. The total restarts if the delta has another type or
/// other bucket bounds.
fn add_delta_to_cumulative_total(
    total: Option<&StoredSample>,
    delta: &StoredSample,
) -> StoredSample {
    let continued = match (total, delta) {
        (Some(StoredSample::Float(a)), StoredSample::Float(b)) => Some(StoredSample::Float(
            (f64::from_bits(*a) + f64::from_bits(*b)).to_bits(),
        )),
        (Some(StoredSample::Histogram(a)), StoredSample::Histogram(b)) => {
            histogram_sum::add_delta_histogram(a, b)
                .map(|sum| StoredSample::Histogram(Arc::new(sum)))
        }
        _ => None,
    };
    continued.unwrap_or_else(|| delta.clone())
}

fn zero_float_or_histogram_like(value: &StoredSample) -> StoredSample {
    match value {
        StoredSample::Float(_) => StoredSample::Float(0),
        StoredSample::Histogram(histogram) => {
            StoredSample::Histogram(Arc::new(histogram_sum::empty_histogram_like(histogram)))
        }
    }
}

fn is_same_value(a: &StoredSample, b: &StoredSample) -> bool {
    match b {
        StoredSample::Float(bits) => a.equals_float(*bits),
        StoredSample::Histogram(histogram) => a.equals_histogram(histogram),
    }
}
