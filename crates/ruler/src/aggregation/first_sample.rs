//! Decides how much of the first value of a counter is an increase.
//!
//! A series can be new to Isobar and its counter old: its labels have changed, a limit has kept it
//! out, or its target ran before it was first scraped. The first value therefore counts from zero
//! only if it is small, or if there is evidence. `renamed` finds a counter's earlier series within
//! its target, and `new_targets` judges the counters of a whole new target together.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use model::seam::{ADMITTED_LATE, SeriesData};
use model::{Failure, Labels, TimeRange};

use super::new_targets::NewTargets;
use super::renamed::{RenamedSeries, metric_and_target_labels};
use super::store::{AggregationStore, run_blocking, selectors_for_series};
use super::sum::{Point, samples_without_nan_or_infinity};
use super::{Aggregation, MINUTE};
use crate::sample::SampleValue;

/// The maximum time between a counter's first sample and another sample or start timestamp that is
/// used to decide whether the counter is new, in ms.
pub(super) const MAX_EVIDENCE_DISTANCE: i64 = 5 * MINUTE;
/// A counter counts as newly started if, at its current rate, it would have reached its first value
/// from zero within this time, or within `NEW_COUNTER_SCRAPES` scrape intervals.
const NEW_COUNTER_AGE: i64 = 2 * MINUTE;
const NEW_COUNTER_SCRAPES: i64 = 4;

/// A timestamp, and the label hashes of the series that existed at that time. If the oldest stored
/// sample of such a series is newer than the timestamp, the series is not new: its earlier samples
/// were deleted.
pub(super) type KnownSeries = (i64, Arc<HashSet<u64>>);

/// The increase that the first sample of a counter series contributes, and the time at which it
/// counts.
pub(super) enum InitialIncrease {
    /// The increase since an earlier sample of the same counter.
    Continued(i64, SampleValue),
    /// The same, but the earlier sample belongs to a target that only seems to be this one.
    TakenOver(i64, SampleValue),
    /// The counter started at zero, so the whole value is an increase.
    Zero(i64, SampleValue),
    /// The counter's start is unknown, so the value contributes no increase.
    Unknown(i64),
}

/// A counter sample with no earlier sample of its series in the range that was read.
pub(super) struct FirstSample {
    pub(super) labels: Labels,
    group: Labels,
    pub(super) sample: Point,
    /// The start timestamp of the counter in ms. Zero or negative if unknown.
    start_time: i64,
    next: Option<Point>,
    /// The time of the next sample of any kind, such as a staleness marker.
    pub(super) next_time: Option<i64>,
    pub(super) previous: Option<Point>,
    /// Whether `previous` is a sample of a series with other labels.
    pub(super) is_renamed: bool,
    /// Whether `previous` is a sample of another target, which may have been another process.
    pub(super) continues_other_target: bool,
    /// The earliest time at which the first value counts, because its evidence is complete.
    pub(super) counts_from: i64,
    /// Whether the counter is known to be old, although no earlier sample of it is stored.
    pub(super) is_old: bool,
}

impl FirstSample {
    pub(super) fn new(
        series: &SeriesData,
        sample: &Point,
        group: &Labels,
        known_series: &[KnownSeries],
    ) -> Self {
        let row = series.timestamps.partition_point(|time| *time < sample.0);
        let start_time = series.starts.get(row).copied().unwrap_or(0);
        let hash = series.labels.hash128() as u64;
        Self {
            is_old: start_time == ADMITTED_LATE
                || known_series
                    .iter()
                    .any(|(time, hashes)| *time < sample.0 && hashes.contains(&hash)),
            labels: series.labels.clone(),
            group: group.clone(),
            sample: sample.clone(),
            start_time,
            next: samples_without_nan_or_infinity(series, row + 1..series.timestamps.len()).next(),
            next_time: series.timestamps.get(row + 1).copied(),
            previous: None,
            is_renamed: false,
            continues_other_target: false,
            counts_from: sample.0,
        }
    }

    /// For the first sample of each counter, returns the labels of the aggregation group that it
    /// belongs to and the increase that it contributes. `read_range` is the time range in which the
    /// samples were found.
    pub(super) async fn compute_initial_counter_increases(
        store: &dyn AggregationStore,
        spec: &Aggregation,
        mut first_samples: Vec<Self>,
        read_range: TimeRange,
    ) -> Result<Vec<(Labels, InitialIncrease)>, Failure> {
        let staleness_interval = spec.staleness_interval;
        let max_initial_value = spec.max_initial_value;
        let earlier = TimeRange {
            after: read_range.after - staleness_interval,
            until: read_range.after,
        };
        let previous_samples = store
            .newest_samples(
                first_samples
                    .iter()
                    .map(|first| first.labels.clone())
                    .collect(),
                earlier,
            )
            .await?;

        let (renamed, selectors, oldest) = run_blocking(move || {
            let mut targets = BTreeSet::new();
            let mut oldest = read_range.until;
            for first in &mut first_samples {
                let is_recent = |(time, _): &&Point| first.sample.0 - time <= staleness_interval;
                first.previous = previous_samples
                    .get(&first.labels)
                    .filter(is_recent)
                    .cloned();
                if first.may_continue_renamed_series() {
                    targets.insert(metric_and_target_labels(&first.labels));
                    oldest = oldest.min(first.sample.0);
                }
            }
            (
                RenamedSeries::new(first_samples),
                selectors_for_series(&mut Vec::from_iter(targets)),
                oldest,
            )
        })
        .await?;

        let nearby = TimeRange {
            after: oldest - 3 * MAX_EVIDENCE_DISTANCE,
            ..read_range
        };
        let renamed = store
            .fold_series(selectors, nearby, renamed, |renamed, _, series| {
                renamed.match_old_series_to_renamed_series(series)
            })
            .await?;

        let targets = run_blocking(move || NewTargets::new(renamed.into_first_samples())).await?;
        let targets = targets.read_evidence(store, read_range).await?;

        let origin = move |first: Self| {
            (
                first.group.clone(),
                first.into_initial_counter_increase(max_initial_value),
            )
        };
        let judge = move || targets.judge_counters(max_initial_value).into_iter();
        run_blocking(move || judge().map(origin).collect()).await
    }

    pub(super) fn may_continue_renamed_series(&self) -> bool {
        self.previous.is_none() && self.sample.1.value_or_count() > 0.0
    }

    /// Whether the counter's start timestamp shows that it is new.
    pub(super) fn has_recent_start(&self) -> bool {
        self.start_time > 0 && self.sample.0 - self.start_time <= MAX_EVIDENCE_DISTANCE
    }

    /// Returns the time from which the counter's own samples show that it started at zero, or
    /// `None` if they do not.
    pub(super) fn time_of_evidence_for_zero(&self, max_initial_value: f64) -> Option<i64> {
        let (time, value) = (self.sample.0, self.sample.1.value_or_count());
        if value <= max_initial_value || self.has_recent_start() {
            return Some(time);
        }

        // A large first value counts as an increase from zero only if the next sample shows a rate
        // high enough for a newly started counter to have reached it. The increase is dated at that
        // next sample, so that no aggregation interval depends on later samples.
        let (next_time, next) = self.next.as_ref()?;
        let elapsed = next_time - time;
        let rate = (next.value_or_count() - value) / elapsed as f64;
        let is_explained = elapsed <= MAX_EVIDENCE_DISTANCE
            && value <= rate * NEW_COUNTER_AGE.max(NEW_COUNTER_SCRAPES * elapsed) as f64;
        is_explained.then_some(*next_time)
    }

    fn into_initial_counter_increase(self, max_initial_value: f64) -> InitialIncrease {
        let zero_from = self.time_of_evidence_for_zero(max_initial_value);
        let (time, value) = self.sample;
        match (&self.previous, zero_from) {
            (Some((_, previous)), _) if self.continues_other_target => {
                InitialIncrease::TakenOver(self.counts_from, value.increase_since(previous))
            }
            (Some((_, previous)), _) => {
                InitialIncrease::Continued(self.counts_from, value.increase_since(previous))
            }
            _ if self.is_old && value.value_or_count() > 0.0 => InitialIncrease::Unknown(time),
            (None, Some(from)) => InitialIncrease::Zero(from.max(self.counts_from), value),
            (None, None) => InitialIncrease::Unknown(time),
        }
    }

    /// Returns the last sample of `other` before this one and its scrape interval, if `other` was
    /// scraped regularly until then.
    pub(super) fn last_regular_sample_of(&self, other: &SeriesData) -> Option<(Point, i64)> {
        let row = other.timestamps.partition_point(|at| *at < self.sample.0);
        let mut before = samples_without_nan_or_infinity(other, 0..row).rev();
        let last = before.next()?;
        let second = before.next()?.0;
        let third = before.next()?.0;
        let interval = last.0 - second;
        let earlier_interval = second - third;
        let is_regular = interval <= MAX_EVIDENCE_DISTANCE.min(3 * earlier_interval)
            && earlier_interval <= MAX_EVIDENCE_DISTANCE.min(3 * interval)
            && self.sample.0 - last.0 <= MAX_EVIDENCE_DISTANCE;
        (is_regular && last.1.has_same_type(&self.sample.1)).then_some((last, interval))
    }

    /// Returns the time of the first sample of `other` that is not before this one.
    pub(super) fn next_sample_time_of(&self, other: &SeriesData) -> Option<i64> {
        let row = other.timestamps.partition_point(|at| *at < self.sample.0);
        let mut samples = samples_without_nan_or_infinity(other, row..other.timestamps.len());
        samples.next().map(|(time, _)| time)
    }

    /// Returns the last earlier sample of the series `other`, if this counter appears to continue
    /// that series under new labels: `other` was scraped regularly, and this sample arrived when
    /// its next one was due.
    pub(super) fn find_preceding_sample_in_series(&self, other: &SeriesData) -> Option<Point> {
        let (time, value) = &self.sample;
        let (last, interval) = self.last_regular_sample_of(other)?;
        let has_ended = time - last.0 >= interval / 2
            && (self.next_sample_time_of(other)).is_none_or(|at| at - time > interval / 2);
        (has_ended && last.1.value_or_count() <= value.value_or_count()).then_some(last)
    }

    /// Records `last` as the counter's previous sample, unless a newer one is already recorded.
    pub(super) fn set_previous_sample_if_newer(&mut self, last: Point) {
        let key = |(time, value): &Point| (*time, value.value_or_count());
        if Some(key(&last)) > self.previous.as_ref().map(key) {
            (self.previous, self.is_renamed) = (Some(last), true);
        }
    }
}
