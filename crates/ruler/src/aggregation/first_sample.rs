//! Decides how much of the first value of a counter is an increase.
//!
//! A series can be new to Isobar and its counter old: its labels have changed, a limit has kept it out, or its target ran before
//! it was first scraped. The first value therefore counts from zero only if it is small, or if there is evidence.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use model::seam::{ADMITTED_LATE, SeriesData};
use model::{Failure, Labels, TimeRange};

use super::renamed::{RenamedSeries, target_of};
use super::store::{Store, off_runtime, selectors_for};
use super::sum::{Point, finite_samples};
use super::{Aggregation, MINUTE};
use crate::sample::SampleValue;

/// The largest distance at which another sample or a start timestamp is evidence, ms.
pub(super) const NEARBY: i64 = 5 * MINUTE;
/// A counter is new if its rate explains its first value within this time, or within `SCRAPES` of its scrape intervals.
const YOUNG: i64 = 2 * MINUTE;
const SCRAPES: i64 = 4;

/// The label hashes of series that were stored at a time. A first sample after it shows that the earlier ones were deleted.
pub(super) type KnownSeries = (i64, Arc<HashSet<u64>>);

/// What a first sample contributes, and at which time.
pub(super) enum Origin {
    /// The increase since an earlier sample of the same counter.
    Continued(i64, SampleValue),
    /// The whole value.
    Zero(i64, SampleValue),
    /// Nothing.
    Unknown(i64),
}

/// A sample without a predecessor in the range that was read.
pub(super) struct FirstSample {
    pub(super) labels: Labels,
    group: Labels,
    sample: Point,
    /// Not positive if it is not known.
    start_time: i64,
    next: Option<Point>,
    previous: Option<Point>,
    /// Whether Isobar has seen the series before, without keeping a sample.
    is_old: bool,
}

impl FirstSample {
    pub(super) fn new(series: &SeriesData, sample: &Point, group: &Labels, known: &[KnownSeries]) -> Self {
        let row = series.stamps.partition_point(|time| *time < sample.0);
        let start_time = series.starts.get(row).copied().unwrap_or(0);
        let hash = series.labels.hash128() as u64;
        Self {
            is_old: start_time == ADMITTED_LATE
                || known.iter().any(|(time, all)| *time < sample.0 && all.contains(&hash)),
            labels: series.labels.clone(),
            group: group.clone(),
            sample: sample.clone(),
            start_time,
            next: finite_samples(series, row + 1..series.stamps.len()).next(),
            previous: None,
        }
    }

    /// The output group and the origin of each. `read` is the range in which they were found.
    pub(super) async fn resolve(
        store: &dyn Store,
        spec: &Aggregation,
        mut firsts: Vec<Self>,
        read: TimeRange,
    ) -> Result<Vec<(Labels, Origin)>, Failure> {
        let (staleness_interval, max_initial_value) = (spec.staleness_interval, spec.max_initial_value);
        let earlier = TimeRange { after: read.after - staleness_interval, until: read.after };
        let found = store.newest(firsts.iter().map(|first| first.labels.clone()).collect(), earlier).await?;

        let (renamed, selectors, oldest) = off_runtime(move || {
            let mut targets = BTreeSet::new();
            let mut oldest = read.until;
            for first in &mut firsts {
                let is_recent = |(time, _): &&Point| first.sample.0 - time <= staleness_interval;
                first.previous = found.get(&first.labels).filter(is_recent).cloned();
                if first.may_be_renamed() {
                    targets.insert(target_of(&first.labels));
                    oldest = oldest.min(first.sample.0);
                }
            }
            (RenamedSeries::new(firsts), selectors_for(&mut Vec::from_iter(targets)), oldest)
        })
        .await?;
        let nearby = TimeRange { after: oldest - 3 * NEARBY, ..read };
        let renamed =
            store.fold(selectors, nearby, renamed, |renamed, _, series| renamed.offer(series)).await?;

        let origin = move |first: Self| (first.group.clone(), first.origin(max_initial_value));
        off_runtime(move || renamed.finish().into_iter().map(origin).collect()).await
    }

    pub(super) fn may_be_renamed(&self) -> bool {
        self.previous.is_none() && self.sample.1.magnitude() > 0.0
    }

    fn origin(self, max_initial_value: f64) -> Origin {
        let (time, value) = self.sample;
        if let Some((_, previous)) = &self.previous {
            return Origin::Continued(time, value.increase_since(previous));
        }
        if self.is_old && value.magnitude() > 0.0 {
            return Origin::Unknown(time);
        }
        if value.magnitude() <= max_initial_value || self.start_time > 0 && time - self.start_time <= NEARBY {
            return Origin::Zero(time, value);
        }
        // It counts with the sample that proves it, so that no interval depends on later ones.
        let proof = self.next.filter(|(next_time, next)| {
            let elapsed = next_time - time;
            let rate = (next.magnitude() - value.magnitude()) / elapsed as f64;
            elapsed <= NEARBY && value.magnitude() <= rate * YOUNG.max(SCRAPES * elapsed) as f64
        });
        proof.map_or(Origin::Unknown(time), |(next_time, _)| Origin::Zero(next_time, value))
    }

    /// The last sample of `other`, if that series came regularly and this sample takes the place of its next one.
    pub(super) fn last_sample_of(&self, other: &SeriesData) -> Option<Point> {
        let (time, value) = &self.sample;
        let row = other.stamps.partition_point(|at| at < time);
        let mut before = finite_samples(other, 0..row).rev();
        let (last, second, third) = (before.next()?, before.next()?.0, before.next()?.0);
        let (interval, earlier_interval) = (last.0 - second, second - third);

        let is_regular =
            interval <= NEARBY.min(3 * earlier_interval) && earlier_interval <= NEARBY.min(3 * interval);
        let next = finite_samples(other, row..other.stamps.len()).next();
        let has_ended = (interval / 2..=NEARBY).contains(&(time - last.0))
            && next.is_none_or(|(at, _)| at - time > interval / 2);
        let can_follow = last.1.has_type_of(value) && last.1.magnitude() <= value.magnitude();
        (is_regular && has_ended && can_follow).then_some(last)
    }

    /// Continues the newest of the samples that it is given.
    pub(super) fn continue_from(&mut self, last: Point) {
        let key = |(time, value): &Point| (*time, value.magnitude());
        if Some(key(&last)) > self.previous.as_ref().map(key) {
            self.previous = Some(last);
        }
    }
}
