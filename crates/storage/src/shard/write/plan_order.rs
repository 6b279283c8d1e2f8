//! Plans a sample against the newest one of its series: it is in order, a duplicate, or out of order.
//!
//! | a sample that is older than the newest one | becomes |
//! |---|---|
//! | is stored with the same value | a success, so that a request can be retried |
//! | is outside the out-of-order time window | rejected |
//! | is a staleness marker, and its series has continued | a success, but is not stored |
//! | any other | an out-of-order sample; its batch waits for a flush if there are too many of them |

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use model::seam::{RejectReason, ShardBatch, ShardSeries, WriteOrigin};
use model::text::beginning;
use model::{Failure, Histogram, STALE_NAN_BITS, TenantId};

use super::lookup::SampleLookup;
use super::planner::{PlanWork, Planner, Resolved, TIMES};
use crate::entry::SlotId;
use crate::head::source::{NEVER, StoredSample};
use crate::head::{Head, is_ahead};
use crate::out_of_order::{Anomaly, Window};

/// When to send a batch again that has to wait.
pub(in crate::shard) const RETRY: Duration = Duration::from_secs(1);
/// Characters of a series' labels that an example shows.
const SHOWN_LABELS: usize = 300;

/// The newest timestamp that was planned for each slot, by source: plans do not wait for those before them to be applied.
#[derive(Debug, Default)]
pub(in crate::shard) struct PlannedTimes(hashbrown::HashMap<u32, Vec<i64>>);

impl PlannedTimes {
    pub(super) fn forget(&mut self, source: u32) {
        self.0.remove(&source);
    }

    fn get(&self, (source, slot): SlotId) -> i64 {
        self.0.get(&source).and_then(|slots| slots.get(slot as usize)).copied().unwrap_or(NEVER)
    }

    pub(in crate::shard) fn set(&mut self, (source, slot): SlotId, timestamp: i64) {
        let (slots, slot) = (self.0.entry(source).or_default(), slot as usize);
        if slots.len() <= slot {
            slots.resize(slot + 1, NEVER);
        }
        slots[slot] = timestamp;
    }
}

/// The value of a sample that is being planned.
#[derive(Clone, Copy)]
pub(in crate::shard) enum Candidate<'a> {
    /// The bits of a float.
    Float(u64),
    Histogram(&'a Histogram),
}

impl Candidate<'_> {
    fn is(self, stored: &StoredSample) -> bool {
        match self {
            Self::Float(bits) => stored.is_float(bits),
            Self::Histogram(histogram) => stored.is_histogram(histogram),
        }
    }

    pub(super) fn is_marker(self) -> bool {
        match self {
            Self::Float(bits) => bits == STALE_NAN_BITS,
            Self::Histogram(histogram) => histogram.is_stale(),
        }
    }
}

/// How far a series of a batch has come.
#[derive(Clone, Copy)]
pub(in crate::shard) struct SeriesOrder {
    /// Its position in the batch.
    at: usize,
    /// Its slot, if the applied state has it.
    pub(super) place: Option<SlotId>,
    /// Timestamp of its newest applied sample.
    pub(super) applied: i64,
    /// The same with what is planned, and without what a wrong clock put far ahead: apply lets the series go on before that.
    pub(in crate::shard) newest: i64,
    /// `RetryAppendsTwice`.
    #[cfg(feature = "seeded_bugs")]
    forgets: bool,
}

impl SeriesOrder {
    /// Whether its newest sample is planned but not applied yet.
    pub(in crate::shard) fn is_in_flight(&self) -> bool {
        self.newest > self.applied
    }

    /// The applied sample at `timestamp`.
    fn stored(&self, timestamp: i64, look_up: &mut SampleLookup<'_>) -> Option<StoredSample> {
        #[cfg(feature = "seeded_bugs")]
        if self.forgets {
            return None;
        }
        look_up.get(self.place.filter(|_| timestamp <= self.applied)?, timestamp)
    }

    /// Whether the series has a sample within `lookback` after `timestamp`, which is older than its newest one. Where all
    /// later samples are only planned their times are not known, and one is assumed.
    fn continues(&self, timestamp: i64, lookback: i64, look_up: &mut SampleLookup<'_>) -> bool {
        let until = timestamp.saturating_add(lookback);
        self.newest <= until
            || timestamp >= self.applied
            || self.place.is_some_and(|place| look_up.has_in_order(place, timestamp + 1..=until))
    }

    /// Whether the series has a sample within `lookback` before `timestamp`.
    fn precedes(&self, timestamp: i64, lookback: i64, look_up: &mut SampleLookup<'_>) -> bool {
        let range = timestamp.saturating_sub(lookback)..=timestamp - 1;
        self.place.is_some_and(|place| look_up.has_in_order(place, range))
    }

    /// Whether it is one of the gauges that every scrape writes about itself. Two endpoints with the same target labels
    /// share them, which distorts no rate. Only the name shows it: remote write and the pieces of a large scrape have no mark.
    fn is_scrape_report(&self, head: &Head) -> bool {
        self.place.is_some_and(|(source, slot)| {
            let labels = head.labels(head.sources[source].slots[slot as usize].series);
            model::SCRAPE_REPORT_NAMES.contains(&labels.metric_name())
        })
    }
}

/// Which timestamps of a batch are accepted, and what was noticed about them.
pub(in crate::shard) struct BatchOrder {
    pub(in crate::shard) times: RangeInclusive<i64>,
    pub(in crate::shard) window: Window,
    /// The sum of deltas is right in any order, and the standby of an HA pair only fills gaps.
    may_interleave: bool,
    is_rule_output: bool,
    /// Of all in-order samples.
    newest: i64,
    /// How many samples, and series and timestamp of the first one.
    anomalies: BTreeMap<Anomaly, (u64, usize, i64)>,
}

impl BatchOrder {
    pub(in crate::shard) fn new(work: &PlanWork<'_>, batch: &ShardBatch, tenant: &TenantId) -> Self {
        let oldest = batch.min_timestamp.max(work.head.floor).max(*TIMES.start());
        let times = oldest..=batch.max_timestamp.min(*TIMES.end());
        let window = if batch.ignores_window {
            Window::UNLIMITED
        } else {
            work.out_of_order.window(tenant, work.now_ms)
        };
        let may_interleave = batch.is_delta || work.is_filling;
        let is_rule_output = batch.origin == WriteOrigin::Rule;
        Self { times, window, may_interleave, is_rule_output, newest: NEVER, anomalies: BTreeMap::new() }
    }

    /// Fails for a timestamp outside the accepted range.
    #[inline]
    pub(in crate::shard) fn check_bounds(&self, timestamp: i64) -> Result<(), RejectReason> {
        if timestamp < *self.times.start() {
            return Err(RejectReason::TooOld);
        }
        if timestamp > *self.times.end() {
            return Err(RejectReason::TooFarAhead);
        }
        Ok(())
    }

    /// Whether a sample belongs into the entry, or is a success without; or why it is rejected.
    #[inline]
    pub(in crate::shard) fn judge(
        &mut self,
        work: &mut PlanWork<'_>,
        series: &mut SeriesOrder,
        timestamp: i64,
        value: Candidate<'_>,
        look_up: &mut SampleLookup<'_>,
    ) -> Result<bool, RejectReason> {
        self.check_bounds(timestamp)?;
        if let Some(stored) = series.stored(timestamp, look_up) {
            return if value.is(&stored) { Ok(false) } else { Err(RejectReason::DuplicateTimestamp) };
        }
        // At the timestamp of a sample that is only planned, apply decides.
        if timestamp >= series.newest {
            series.newest = timestamp;
            self.newest = self.newest.max(timestamp);
            return Ok(true);
        }
        self.judge_out_of_order(work, series, timestamp, value.is_marker(), look_up)
    }

    fn judge_out_of_order(
        &mut self,
        work: &mut PlanWork<'_>,
        series: &SeriesOrder,
        timestamp: i64,
        is_marker: bool,
        look_up: &mut SampleLookup<'_>,
    ) -> Result<bool, RejectReason> {
        let lookback = work.out_of_order.lookback_ms;
        // An aggregation that replaces the end of a series has deleted the samples by which it continued.
        let is_replaced = self.is_rule_output
            && series.place.is_some_and(|(source, slot)| work.head.sources[source].gone.contains(&slot));
        let continues = !is_replaced && series.continues(timestamp, lookback, look_up);
        let mut note = |anomaly| self.anomalies.entry(anomaly).or_insert((0, series.at, timestamp)).0 += 1;
        let is_between = continues && !is_marker && series.precedes(timestamp, lookback, look_up);
        if is_between && !self.may_interleave && !series.is_scrape_report(work.head) {
            note(Anomaly::Interleaved);
        }
        if !self.window.accepts(timestamp, series.newest) {
            return Err(RejectReason::OutOfOrder);
        }
        // Other markers are kept: they end series in a past that is being backfilled.
        if continues && is_marker {
            note(Anomaly::LateMarker);
            return Ok(false);
        }
        work.late_left = work.late_left.saturating_sub(1);
        Ok(true)
    }

    /// Moves the window, and reports what was noticed.
    pub(in crate::shard) fn finish(self, work: &PlanWork<'_>, batch: &ShardBatch, tenant: &TenantId) {
        if self.window.length_ms.is_some() {
            work.out_of_order.advance(tenant, self.newest, work.now_ms);
        }
        for (anomaly, (samples, at, timestamp)) in self.anomalies {
            let labels = match &batch.series[at] {
                ShardSeries::New { labels, .. } => Some(labels.clone()),
                ShardSeries::Known(known) => {
                    work.head.series.by_ref(known.0).map(|sid| work.head.labels(sid))
                }
            };
            let labels = labels.unwrap_or_default();
            let others = labels.iter().filter(|(name, _)| *name != model::METRIC_NAME);
            let others: Vec<String> = others.map(|(name, value)| format!("{name}={value:?}")).collect();
            let series = format!("{}{{{}}}", labels.metric_name(), others.join(", "));
            let example = format!("sample at {timestamp} of {}", beginning(&series, SHOWN_LABELS));
            work.out_of_order.warn(tenant, anomaly, samples, &example, work.now_ms);
        }
    }
}

impl Planner {
    /// How far series `at` of a batch has come, whose slot is `place`.
    #[inline]
    pub(in crate::shard) fn series_order(
        &self,
        work: &PlanWork<'_>,
        at: usize,
        place: Option<SlotId>,
        is_applied: bool,
    ) -> SeriesOrder {
        let planned = place.map_or(NEVER, |place| self.planned.get(place));
        let place = place.filter(|_| is_applied);
        let applied =
            place.map_or(NEVER, |(source, slot)| work.head.sources[source].slots[slot as usize].last);
        let credible = |timestamp| if is_ahead(timestamp, work.now_ms) { NEVER } else { timestamp };
        SeriesOrder {
            at,
            place,
            applied,
            newest: credible(applied).max(credible(planned)),
            #[cfg(feature = "seeded_bugs")]
            forgets: self.forgets,
        }
    }

    /// Fails with a retryable error, before anything of the batch is planned, if one of its samples has to wait: for a flush
    /// that makes room for it, or for an entry in flight, which may hold the same sample from an earlier attempt.
    pub(in crate::shard) fn check_can_decide(
        &self,
        work: &PlanWork<'_>,
        batch: &ShardBatch,
        resolved: &[Resolved],
        order: &BatchOrder,
        look_up: &mut SampleLookup<'_>,
    ) -> Result<(), Failure> {
        if work.late_left > 0 && order.window.length_ms.is_none() {
            return Ok(());
        }
        let mut from = (0, 0);
        for (at, (resolved, end)) in resolved.iter().zip(&batch.ends).enumerate() {
            let until = (end.0 as usize, end.1 as usize);
            let floats = batch.samples.get(from.0..until.0).unwrap_or_default();
            let histograms = batch.histograms.get(from.1..until.1).unwrap_or_default();
            from = until;
            let series = match *resolved {
                Resolved::Known { place, .. } => self.series_order(work, at, Some(place), true),
                Resolved::Pending { place, .. } => self.series_order(work, at, Some(place), false),
                Resolved::Unknown => continue,
            };
            let stamps = floats.iter().map(|sample| sample.timestamp).chain(histograms.iter().map(|h| h.0));
            for timestamp in stamps.filter(|t| *t < series.newest && order.times.contains(t)) {
                let reason = match order.window.accepts(timestamp, series.newest) {
                    false if timestamp > series.applied => "newer samples of a series are being committed",
                    true if work.late_left == 0 && series.stored(timestamp, look_up).is_none() => {
                        "too many out-of-order samples are waiting for a flush"
                    }
                    _ => continue,
                };
                return Err(Failure::unavailable(reason, RETRY));
            }
        }
        Ok(())
    }
}
