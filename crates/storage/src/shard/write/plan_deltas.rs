//! Turns a batch of deltas into running totals, which are planned like any other samples. The stored samples are the only
//! state, so a new leader continues the totals, and the log holds nothing that other versions would apply differently.
//!
//! Each delta gets one sample, with its [`Receipt`], at the first free millisecond from its timestamp on. A retry finds the
//! receipt on the way there.
//!
//! | the free millisecond | result |
//! |---|---|
//! | is after the series' newest sample | that sample plus the delta is stored. A new total is preceded by a zero |
//! | is before it | the sample repeats the total of that time, because stored samples cannot change. The delta is added 1 ms after the newest sample |
//! | is more than a second away | rejected |

use std::collections::BTreeMap;
use std::sync::Arc;

use model::histogram::ResetHint;
use model::seam::{DeltaOrigin, RejectReason, RunningTotal, ShardBatch, ShardSeries, ShardWriteError};
use model::{Failure, Histogram, Sample};

use super::delta_receipt::Receipt;
use super::lookup::SampleLookup;
use super::plan_order::{BatchOrder, RETRY};
use super::planner::{PendingBatch, PlanWork, Planner, Resolved};
use crate::entry::SlotId;
use crate::head::DAY_MS;
use crate::head::source::{NEVER, StoredSample};
use crate::histogram_sum;

/// How far back the sample before an old delta is searched. Series leave memory, and totals restart, much sooner.
const MAX_GAP_MS: i64 = 2 * DAY_MS;
/// How far after its timestamp the sample of a delta may be.
const MAX_SHIFT_MS: i64 = 1000;
/// How long before the first delta its zero may be. An earlier one would be outside the usual ranges of `increase`, and
/// might fall among the samples of a previous total.
const MAX_ZERO_AGE_MS: i64 = 60_000;

#[derive(Clone)]
struct Delta {
    timestamp: i64,
    origin: DeltaOrigin,
    value: StoredSample,
}

impl Delta {
    fn new(timestamp: i64, start: Option<&i64>, value: StoredSample) -> Self {
        Self { timestamp, origin: DeltaOrigin::unpack(start.copied().unwrap_or(0), timestamp), value }
    }

    fn start(&self) -> Option<i64> {
        (self.origin.age_ms > 0).then(|| self.timestamp - i64::from(self.origin.age_ms))
    }

    fn identity(&self) -> Receipt {
        Receipt::identifying(self.timestamp, self.origin, &self.value)
    }
}

/// A series while its deltas are added.
struct Series {
    /// Its position in the batch.
    at: usize,
    /// Its slot, if it has stored samples.
    place: Option<SlotId>,
    stored_until: i64,
    /// Including the samples of this batch.
    newest: i64,
    /// The value at `newest`, if a total can continue from it.
    total: Option<StoredSample>,
    /// The deltas of this batch, by the timestamps of their samples.
    added: BTreeMap<i64, Receipt>,
    /// Deltas of this batch that have a receipt, but are not part of the total yet.
    out_of_order: Vec<StoredSample>,
}

/// A batch on its way from deltas to totals.
struct Accumulator<'a, 'b> {
    order: BatchOrder,
    look_up: &'a mut SampleLookup<'b>,
    cumulative: ShardBatch,
    totals: Vec<RunningTotal>,
    rejected: Vec<(usize, i64, RejectReason)>,
}

impl Planner {
    /// As [`Planner::plan_batch`], for a batch of deltas.
    pub(in crate::shard) fn plan_deltas(
        &mut self,
        work: &mut PlanWork<'_>,
        batch: &ShardBatch,
        look_up: &mut SampleLookup<'_>,
    ) -> Result<(PendingBatch, bool), ShardWriteError> {
        let Some(tenant) = &batch.tenant else { return Ok((PendingBatch::default(), false)) };
        let resolved = self.resolve(work.head, batch, tenant, work.head.find_tenant(tenant.as_str()))?;
        let mut cumulative = batch.clone();
        cumulative.ends.clear();
        (cumulative.samples, cumulative.starts) = Default::default();
        (cumulative.histograms, cumulative.histogram_starts) = Default::default();
        let order = BatchOrder::new(work, batch, tenant);
        let mut places = Vec::with_capacity(resolved.len());
        for (at, resolved) in resolved.iter().enumerate() {
            // A total must not build on an entry that may never be committed.
            let in_flight = || Failure::unavailable("earlier deltas of a series are being committed", RETRY);
            let place_and_newest = match *resolved {
                Resolved::Unknown => (None, NEVER),
                Resolved::Pending { .. } => return Err(ShardWriteError::Failed(in_flight())),
                Resolved::Known { place, .. } => {
                    let series = self.series_order(work, at, Some(place), true);
                    if series.is_in_flight() {
                        return Err(ShardWriteError::Failed(in_flight()));
                    }
                    (Some(place).filter(|_| series.newest != NEVER), series.newest)
                }
            };
            places.push(place_and_newest);
        }

        let mut accumulator =
            Accumulator { order, look_up, cumulative, totals: Vec::new(), rejected: Vec::new() };
        for (at, (deltas, (place, newest))) in
            deltas_by_series(batch, &resolved).iter().zip(places).enumerate()
        {
            accumulator.add_series(at, place, newest, deltas);
        }
        let Accumulator { cumulative, totals, rejected, .. } = accumulator;
        let (mut pending, is_in_entry) = self.plan_batch(work, &cumulative, look_up)?;
        pending.report.totals = totals;
        for (at, timestamp, reason) in rejected {
            pending.reject(at, timestamp, reason);
        }
        Ok((pending, is_in_entry))
    }
}

/// The deltas of each series in time order. A series that the batch lists several times has all at its first position.
fn deltas_by_series(batch: &ShardBatch, resolved: &[Resolved]) -> Vec<Vec<Delta>> {
    let mut all = vec![Vec::new(); resolved.len()];
    let (mut first_of, mut from) = (BTreeMap::new(), (0, 0));
    for (at, ((series, resolved), end)) in batch.series.iter().zip(resolved).zip(&batch.ends).enumerate() {
        let identity = match (resolved, series) {
            (Resolved::Known { reference, .. } | Resolved::Pending { reference, .. }, _) => {
                (*reference, None)
            }
            (Resolved::Unknown, ShardSeries::New { labels, .. }) => (0, Some(labels)),
            (Resolved::Unknown, ShardSeries::Known(reference)) => (reference.0, None),
        };
        let deltas: &mut Vec<Delta> = &mut all[*first_of.entry(identity).or_insert(at)];
        let until = (end.0 as usize, end.1 as usize);
        for (number, sample) in (from.0..).zip(batch.samples.get(from.0..until.0).unwrap_or_default()) {
            let value = StoredSample::Float(sample.value.to_bits());
            deltas.push(Delta::new(sample.timestamp, batch.starts.get(number), value));
        }
        for (number, (timestamp, histogram)) in
            (from.1..).zip(batch.histograms.get(from.1..until.1).unwrap_or_default())
        {
            let value = StoredSample::Histogram(Arc::clone(histogram));
            deltas.push(Delta::new(*timestamp, batch.histogram_starts.get(number), value));
        }
        from = until;
    }
    all.iter_mut().for_each(|deltas| deltas.sort_by_key(|delta| delta.timestamp));
    all
}

impl Accumulator<'_, '_> {
    /// Adds the deltas of series `at`, whose newest stored sample has this timestamp.
    fn add_series(&mut self, at: usize, place: Option<SlotId>, stored_until: i64, deltas: &[Delta]) {
        let mut series = Series {
            at,
            place,
            stored_until,
            newest: stored_until,
            total: place.and_then(|place| self.stored_total(place, stored_until)),
            added: BTreeMap::new(),
            out_of_order: Vec::new(),
        };
        for delta in deltas {
            if let Err(reason) = self.add(&mut series, delta) {
                self.rejected.push((at, delta.timestamp, reason));
            }
        }
        if let Some((first, others)) = series.out_of_order.split_first() {
            let total = sum(series.total.as_ref(), first);
            let total = others.iter().fold(total, |total, delta| sum(Some(&total), delta));
            self.push_total(at, series.newest + 1, &total, Receipt::Empty);
        }
        let batch = &mut self.cumulative;
        batch.ends.push((batch.samples.len() as u32, batch.histograms.len() as u32));
    }

    /// Adds a delta, unless it has been added before.
    fn add(&mut self, series: &mut Series, delta: &Delta) -> Result<(), RejectReason> {
        self.order.check_bounds(delta.timestamp)?;
        let Some(timestamp) = self.free_timestamp(series, delta)? else { return Ok(()) };
        if timestamp > series.newest {
            self.append(series, timestamp, delta);
        } else if self.order.window.accepts(timestamp, series.newest) {
            let before = series.place.and_then(|place| self.total_before(place, timestamp));
            let unchanged = before.unwrap_or_else(|| zero_like(&delta.value));
            self.push(timestamp, &unchanged, delta.identity());
            series.out_of_order.push(delta.value.clone());
        } else {
            return Err(RejectReason::OutOfOrder);
        }
        series.added.insert(timestamp, delta.identity());
        Ok(())
    }

    /// The timestamp for the sample of `delta`; `None` if it has a sample already.
    fn free_timestamp(&mut self, series: &Series, delta: &Delta) -> Result<Option<i64>, RejectReason> {
        let identity = delta.identity();
        for timestamp in delta.timestamp..delta.timestamp + MAX_SHIFT_MS {
            if let Some(added) = series.added.get(&timestamp) {
                if added.matches(identity) {
                    return Ok(None);
                }
                continue;
            }
            let place = series.place.filter(|_| timestamp <= series.stored_until);
            let stored =
                place.and_then(|place| Some((place, self.look_up.get_with_start(place, timestamp)?)));
            let Some((place, (value, start))) = stored else { return Ok(Some(timestamp)) };
            let is_retry = match Receipt::from_start(start) {
                Some(receipt) => receipt.matches(identity),
                None => timestamp == delta.timestamp && self.was_stored_without_receipt(place, &value, delta),
            };
            if !is_retry {
                continue;
            }
            // The shard skips the sample, but counts it as written. A total is reported again, because the first attempt may
            // have failed before it was forwarded.
            if self.look_up.has_in_order(place, timestamp..=timestamp) {
                self.push_total(series.at, timestamp, &value, identity);
            } else {
                self.push(timestamp, &value, identity);
            }
            return Ok(None);
        }
        Err(RejectReason::DuplicateTimestamp)
    }

    /// Whether an older leader stored `value`, at the timestamp of `delta`, for that delta.
    fn was_stored_without_receipt(&mut self, place: SlotId, value: &StoredSample, delta: &Delta) -> bool {
        let before = self.total_before(place, delta.timestamp);
        let includes_delta = is_same(value, &sum(before.as_ref(), &delta.value));
        // Such a leader marked an out-of-order delta with an out-of-order sample alone.
        includes_delta || !self.look_up.has_in_order(place, delta.timestamp..=delta.timestamp)
    }

    /// Adds `delta` to the total, in a sample after the newest one.
    fn append(&mut self, series: &mut Series, timestamp: i64, delta: &Delta) {
        if series.total.is_none() {
            // Without it, `increase` and aggregations would take the first delta for the counter's earlier life.
            let earliest =
                (timestamp - MAX_ZERO_AGE_MS).max(*self.order.times.start()).max(series.newest + 1);
            let zero_at = delta.start().map_or(earliest, |start| start.max(earliest));
            if zero_at < timestamp {
                self.push_total(series.at, zero_at, &zero_like(&delta.value), Receipt::Empty);
            }
        }
        let total = sum(series.total.as_ref(), &delta.value);
        self.push_total(series.at, timestamp, &total, delta.identity());
        (series.total, series.newest) = (Some(total), timestamp);
    }

    /// The last in-order total before `timestamp`.
    fn total_before(&mut self, place: SlotId, timestamp: i64) -> Option<StoredSample> {
        let before = self.look_up.newest_in_order(place, timestamp - MAX_GAP_MS..=timestamp - 1)?;
        self.stored_total(place, before)
    }

    /// The sample at `timestamp`, unless a total cannot continue from it, as from a staleness marker.
    fn stored_total(&mut self, place: SlotId, timestamp: i64) -> Option<StoredSample> {
        match self.look_up.get(place, timestamp)? {
            StoredSample::Float(bits) if f64::from_bits(bits).is_finite() => Some(StoredSample::Float(bits)),
            StoredSample::Histogram(histogram) if histogram.sum.is_finite() => {
                let histogram = Histogram { reset_hint: ResetHint::Unknown, ..(*histogram).clone() };
                Some(StoredSample::Histogram(Arc::new(histogram)))
            }
            _ => None,
        }
    }

    fn push(&mut self, timestamp: i64, value: &StoredSample, receipt: Receipt) {
        let batch = &mut self.cumulative;
        // A sample can be later than its delta, whose timestamp has been checked.
        batch.max_timestamp = batch.max_timestamp.max(timestamp);
        match value {
            StoredSample::Float(bits) => {
                batch.samples.push(Sample { timestamp, value: f64::from_bits(*bits) });
                batch.starts.push(receipt.to_start());
            }
            StoredSample::Histogram(histogram) => {
                batch.histograms.push((timestamp, Arc::clone(histogram)));
                batch.histogram_starts.push(receipt.to_start());
            }
        }
    }

    /// Stores a total and lists it in the report, without its receipt.
    fn push_total(&mut self, at: usize, timestamp: i64, total: &StoredSample, receipt: Receipt) {
        self.push(timestamp, total, receipt);
        let (value, histogram) = match total {
            StoredSample::Float(bits) => (f64::from_bits(*bits), None),
            StoredSample::Histogram(histogram) => (0.0, Some(Arc::clone(histogram))),
        };
        let sample = Sample { timestamp, value };
        self.totals.push(RunningTotal { series: at as u32, sample, histogram, start: 0 });
    }
}

/// The total after `delta`. It restarts with a delta of another type or with other bounds.
fn sum(total: Option<&StoredSample>, delta: &StoredSample) -> StoredSample {
    let continued = match (total, delta) {
        (Some(StoredSample::Float(a)), StoredSample::Float(b)) => {
            Some(StoredSample::Float((f64::from_bits(*a) + f64::from_bits(*b)).to_bits()))
        }
        (Some(StoredSample::Histogram(a)), StoredSample::Histogram(b)) => {
            histogram_sum::sum(a, b).map(|sum| StoredSample::Histogram(Arc::new(sum)))
        }
        _ => None,
    };
    continued.unwrap_or_else(|| delta.clone())
}

fn zero_like(value: &StoredSample) -> StoredSample {
    match value {
        StoredSample::Float(_) => StoredSample::Float(0),
        StoredSample::Histogram(histogram) => {
            StoredSample::Histogram(Arc::new(histogram_sum::empty_like(histogram)))
        }
    }
}

fn is_same(a: &StoredSample, b: &StoredSample) -> bool {
    match b {
        StoredSample::Float(bits) => a.is_float(*bits),
        StoredSample::Histogram(histogram) => a.is_histogram(histogram),
    }
}
