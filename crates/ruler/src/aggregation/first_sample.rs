//! Decides how much of the first value of a counter is an increase.
//!
//! A series can be new to Isobar and its counter old: its labels have changed, a limit has kept it
//! out, or its target ran before it was first scraped. The first value therefore counts from zero
//! only if it is small, or if there is evidence.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use model::seam::{ADMITTED_LATE, SeriesData};
use model::{Failure, Labels, TimeRange};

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
    /// The counter started at zero, so the whole value is an increase.
    Zero(i64, SampleValue),
    /// The counter's start is unknown, so the value contributes no increase.
    Unknown(i64),
}

/// A counter sample with no earlier sample of its series in the range that was read.
pub(super) struct FirstSample {
    pub(super) labels: Labels,
    group: Labels,
    sample: Point,
    /// The start timestamp of the counter in ms. Zero or negative if unknown.
    start_time: i64,
    next: Option<Point>,
    previous: Option<Point>,
    /// Whether Isobar has seen the series before, although no earlier sample of it is stored.
    is_old: bool,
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
            previous: None,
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

        let origin = move |first: Self| {
            (
                first.group.clone(),
                first.into_initial_counter_increase(max_initial_value),
            )
        };
        run_blocking(move || {
            renamed
                .into_first_samples()
                .into_iter()
                .map(origin)
                .collect()
        })
        .await
    }

    pub(super) fn may_continue_renamed_series(&self) -> bool {
        self.previous.is_none() && self.sample.1.value_or_count() > 0.0
    }

    fn into_initial_counter_increase(self, max_initial_value: f64) -> InitialIncrease {
        let (time, value) = self.sample;
        if let Some((_, previous)) = &self.previous {
            return InitialIncrease::Continued(time, value.increase_since(previous));
        }
        if self.is_old && value.value_or_count() > 0.0 {
            return InitialIncrease::Unknown(time);
        }
        if value.value_or_count() <= max_initial_value
            || self.start_time > 0 && time - self.start_time <= MAX_EVIDENCE_DISTANCE
        {
            return InitialIncrease::Zero(time, value);
        }

        // A large first value counts as an increase from zero only if the next sample shows a rate
        // high enough for a newly started counter to have reached it. The increase is dated at that
        // next sample, so that no aggregation interval depends on later samples.
        let proof = self.next.filter(|(next_time, next)| {
            let elapsed = next_time - time;
            let rate = (next.value_or_count() - value.value_or_count()) / elapsed as f64;
            elapsed <= MAX_EVIDENCE_DISTANCE
                && value.value_or_count()
                    <= rate * NEW_COUNTER_AGE.max(NEW_COUNTER_SCRAPES * elapsed) as f64
        });
        proof.map_or(InitialIncrease::Unknown(time), |(next_time, _)| {
            InitialIncrease::Zero(next_time, value)
        })
    }

    /// Returns the last earlier sample of the series `other`, if this counter appears to continue
    /// that series under new labels: `other` was scraped regularly, and this sample arrived when
    /// its next one was due.
    pub(super) fn find_preceding_sample_in_series(&self, other: &SeriesData) -> Option<Point> {
        let (time, value) = &self.sample;
        let row = other.timestamps.partition_point(|at| at < time);
        let mut before = samples_without_nan_or_infinity(other, 0..row).rev();
        let last = before.next()?;
        let second = before.next()?.0;
        let third = before.next()?.0;
        let interval = last.0 - second;
        let earlier_interval = second - third;

        let is_regular = interval <= MAX_EVIDENCE_DISTANCE.min(3 * earlier_interval)
            && earlier_interval <= MAX_EVIDENCE_DISTANCE.min(3 * interval);
        let next = samples_without_nan_or_infinity(other, row..other.timestamps.len()).next();
        let has_ended = (interval / 2..=MAX_EVIDENCE_DISTANCE).contains(&(time - last.0))
            && next.is_none_or(|(at, _)| at - time > interval / 2);
        let can_follow =
            last.1.has_same_type(value) && last.1.value_or_count() <= value.value_or_count();
        (is_regular && has_ended && can_follow).then_some(last)
    }

    /// Records `last` as the counter's previous sample, unless a newer one is already recorded.
    pub(super) fn set_previous_sample_if_newer(&mut self, last: Point) {
        let key = |(time, value): &Point| (*time, value.value_or_count());
        if Some(key(&last)) > self.previous.as_ref().map(key) {
            self.previous = Some(last);
        }
    }
}
