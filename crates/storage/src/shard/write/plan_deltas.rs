//! Turns a batch of deltas into running totals, which are planned like any other samples. The stored samples are the only
//! state, so a new leader continues the totals, and the log holds nothing that other versions would apply differently.
//!
//! | a delta's timestamp | result |
//! |---|---|
//! | is after the series' newest sample | that sample plus the delta is stored |
//! | has a sample that includes this delta | a retry: nothing is added |
//! | has a sample that includes another delta | rejected |
//! | is older and has no sample | out of order: the delta is added 1 ms after the newest sample, because stored samples cannot change. The total of that time is stored at its own timestamp, by which a retry is recognised |

use std::collections::BTreeMap;
use std::sync::Arc;

use model::histogram::ResetHint;
use model::seam::{RejectReason, RunningTotal, ShardBatch, ShardSeries, ShardWriteError};
use model::{Failure, Histogram, Sample};

use super::lookup::SampleLookup;
use super::plan_order::{BatchOrder, RETRY};
use super::planner::{PendingBatch, PlanWork, Planner, Resolved};
use crate::entry::SlotId;
use crate::head::DAY_MS;
use crate::head::source::{NEVER, StoredSample};
use crate::histogram_sum;

/// How far back the sample before an old delta is searched. Series leave memory, and totals restart, much sooner.
const MAX_GAP_MS: i64 = 2 * DAY_MS;

/// A delta or a total.
#[derive(Clone)]
struct Point {
    timestamp: i64,
    start: i64,
    value: StoredSample,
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
        let mut accumulator =
            Accumulator { order, look_up, cumulative, totals: Vec::new(), rejected: Vec::new() };
        for (at, deltas) in deltas_by_series(batch, &resolved).iter().enumerate() {
            // A total must not build on an entry that may never be committed.
            let in_flight = || Failure::unavailable("earlier deltas of a series are being committed", RETRY);
            let (place, newest, start) = match resolved[at] {
                Resolved::Unknown => (None, NEVER, 0),
                Resolved::Pending { .. } => return Err(ShardWriteError::Failed(in_flight())),
                Resolved::Known { place, .. } => {
                    let series = self.series_order(work, at, Some(place), true);
                    if series.is_in_flight() {
                        return Err(ShardWriteError::Failed(in_flight()));
                    }
                    let extras = work.head.sources[place.0].extras.as_deref();
                    let start = extras.map_or(0, |extras| extras.newest_start(place.1));
                    (Some(place).filter(|_| series.newest != NEVER), series.newest, start)
                }
            };
            accumulator.add_series(at, place, (newest, start), deltas);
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
fn deltas_by_series(batch: &ShardBatch, resolved: &[Resolved]) -> Vec<Vec<Point>> {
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
        let deltas: &mut Vec<Point> = &mut all[*first_of.entry(identity).or_insert(at)];
        let until = (end.0 as usize, end.1 as usize);
        let start = |starts: &[i64], number: usize| starts.get(number).copied().unwrap_or(0);
        for (number, sample) in (from.0..).zip(batch.samples.get(from.0..until.0).unwrap_or_default()) {
            let value = StoredSample::Float(sample.value.to_bits());
            deltas.push(Point { timestamp: sample.timestamp, start: start(&batch.starts, number), value });
        }
        for (number, (timestamp, histogram)) in
            (from.1..).zip(batch.histograms.get(from.1..until.1).unwrap_or_default())
        {
            let value = StoredSample::Histogram(Arc::clone(histogram));
            deltas.push(Point {
                timestamp: *timestamp,
                start: start(&batch.histogram_starts, number),
                value,
            });
        }
        from = until;
    }
    all.iter_mut().for_each(|deltas| deltas.sort_by_key(|delta| delta.timestamp));
    all
}

impl Accumulator<'_, '_> {
    /// Adds the deltas of series `at`, whose newest stored sample has this timestamp and start timestamp.
    fn add_series(
        &mut self,
        at: usize,
        place: Option<SlotId>,
        (stored_until, start): (i64, i64),
        deltas: &[Point],
    ) {
        let mut total = place.and_then(|place| self.stored_total(place, stored_until, start));
        let (mut newest, mut out_of_order) = (stored_until, Vec::new());
        for of_timestamp in deltas.chunk_by(|a, b| a.timestamp == b.timestamp) {
            let (delta, timestamp) = (&of_timestamp[0], of_timestamp[0].timestamp);
            let conflicts = of_timestamp.iter().filter(|other| !is_same(&other.value, &delta.value));
            self.rejected.extend(conflicts.map(|_| (at, timestamp, RejectReason::DuplicateTimestamp)));
            let outcome = self.order.check_bounds(timestamp).and_then(|()| match place {
                Some(place) if timestamp <= stored_until => {
                    let is_new = self.add_old(at, place, (stored_until, start), delta)?;
                    out_of_order.extend(is_new.then_some(delta));
                    Ok(())
                }
                _ => {
                    let next = sum(total.as_ref(), delta);
                    self.push_total(at, &next);
                    (total, newest) = (Some(next), timestamp);
                    Ok(())
                }
            });
            self.rejected.extend(outcome.err().map(|reason| (at, timestamp, reason)));
        }
        if !out_of_order.is_empty()
            && let Some(total) =
                out_of_order.into_iter().fold(total, |total, delta| Some(sum(total.as_ref(), delta)))
        {
            let timestamp = newest + 1;
            self.cumulative.max_timestamp = self.cumulative.max_timestamp.max(timestamp);
            self.push_total(at, &Point { timestamp, ..total });
        }
        let batch = &mut self.cumulative;
        batch.ends.push((batch.samples.len() as u32, batch.histograms.len() as u32));
    }

    /// Handles a delta that is not after the newest stored sample. Returns whether it has yet to be added.
    fn add_old(
        &mut self,
        at: usize,
        place: SlotId,
        (stored_until, start): (i64, i64),
        delta: &Point,
    ) -> Result<bool, RejectReason> {
        let timestamp = delta.timestamp;
        let before = self.look_up.newest_in_order(place, timestamp - MAX_GAP_MS..=timestamp - 1);
        let before = before.and_then(|before| self.stored_total(place, before, start));
        let Some(value) = self.look_up.get(place, timestamp) else {
            if !self.order.window.accepts(timestamp, stored_until) {
                return Err(RejectReason::OutOfOrder);
            }
            let unchanged = before.unwrap_or_else(|| Point { value: zero_like(&delta.value), ..*delta });
            self.push(&Point { timestamp, ..unchanged });
            return Ok(true);
        };
        let expected = sum(before.as_ref(), delta);
        if !self.look_up.has_in_order(place, timestamp..=timestamp) {
            self.push(&Point { value, ..expected });
        } else if is_same(&value, &expected.value) {
            // Reported again, because the first attempt may have failed before it was forwarded.
            self.push_total(at, &expected);
        } else {
            return Err(RejectReason::DuplicateTimestamp);
        }
        Ok(false)
    }

    /// The sample at `timestamp`, unless a total cannot continue from it, as from a staleness marker.
    fn stored_total(&mut self, place: SlotId, timestamp: i64, start: i64) -> Option<Point> {
        let value = match self.look_up.get(place, timestamp)? {
            StoredSample::Float(bits) if f64::from_bits(bits).is_finite() => StoredSample::Float(bits),
            StoredSample::Histogram(histogram) if histogram.sum.is_finite() => {
                StoredSample::Histogram(Arc::new(Histogram {
                    reset_hint: ResetHint::Unknown,
                    ..(*histogram).clone()
                }))
            }
            _ => return None,
        };
        Some(Point { timestamp, start, value })
    }

    fn push(&mut self, point: &Point) {
        let batch = &mut self.cumulative;
        match &point.value {
            StoredSample::Float(bits) => {
                batch.samples.push(Sample { timestamp: point.timestamp, value: f64::from_bits(*bits) });
                batch.starts.push(point.start);
            }
            StoredSample::Histogram(histogram) => {
                batch.histograms.push((point.timestamp, Arc::clone(histogram)));
                batch.histogram_starts.push(point.start);
            }
        }
    }

    /// Stores `point` and lists it in the report.
    fn push_total(&mut self, at: usize, point: &Point) {
        self.push(point);
        let (value, histogram) = match &point.value {
            StoredSample::Float(bits) => (f64::from_bits(*bits), None),
            StoredSample::Histogram(histogram) => (0.0, Some(Arc::clone(histogram))),
        };
        let sample = Sample { timestamp: point.timestamp, value };
        self.totals.push(RunningTotal { series: at as u32, sample, histogram, start: point.start });
    }
}

/// The total at the time of `delta`. It restarts with a delta of another type or with other bounds.
fn sum(total: Option<&Point>, delta: &Point) -> Point {
    let continued = total.and_then(|total| {
        let value = match (&total.value, &delta.value) {
            (StoredSample::Float(a), StoredSample::Float(b)) => {
                StoredSample::Float((f64::from_bits(*a) + f64::from_bits(*b)).to_bits())
            }
            (StoredSample::Histogram(a), StoredSample::Histogram(b)) => {
                StoredSample::Histogram(Arc::new(histogram_sum::sum(a, b)?))
            }
            _ => return None,
        };
        Some(Point { timestamp: delta.timestamp, start: total.start, value })
    });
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
