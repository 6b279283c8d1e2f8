//! Decides how much of the first value of a counter is an increase.
//!
//! A series can be new to Isobar and its counter old: its labels have changed, a limit has kept it out, or its target ran before
//! it was first scraped. The first value therefore counts from zero only if it is small, or if there is evidence.

use std::collections::{BTreeSet, HashMap};

use model::seam::SeriesData;
use model::{Failure, Labels, METRIC_NAME, TimeRange};

use super::store::{Store, off_runtime, selectors_for};
use super::sum::{Point, finite_samples};
use super::{Aggregation, MINUTE};
use crate::sample::SampleValue;

/// The largest distance at which another sample or a start timestamp is evidence, ms.
const NEARBY: i64 = 5 * MINUTE;
/// A counter is new if its rate explains its first value within this time, or within `SCRAPES` of its scrape intervals.
const YOUNG: i64 = 2 * MINUTE;
const SCRAPES: i64 = 4;
/// The sets of label names per metric for which series under other labels are looked for.
const MAX_SHAPES: usize = 32;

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
    labels: Labels,
    group: Labels,
    sample: Point,
    /// Not positive if it is not known.
    start_time: i64,
    next: Option<Point>,
    previous: Option<Point>,
}

impl FirstSample {
    pub(super) fn new(series: &SeriesData, sample: &Point, group: &Labels) -> Self {
        let row = series.stamps.partition_point(|time| *time < sample.0);
        Self {
            labels: series.labels.clone(),
            group: group.clone(),
            sample: sample.clone(),
            start_time: series.starts.get(row).copied().unwrap_or(0),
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
                    targets.insert(
                        first.labels.filtered(|name| [METRIC_NAME, "job", "instance"].contains(&name)),
                    );
                    oldest = oldest.min(first.sample.0);
                }
            }
            (RenamedSeries::new(firsts), selectors_for(&mut Vec::from_iter(targets)), oldest)
        })
        .await?;
        let nearby = TimeRange { after: oldest - NEARBY, ..read };
        let renamed =
            store.fold(selectors, nearby, renamed, |renamed, _, series| renamed.offer(series)).await?;

        let origin = move |first: Self| (first.group.clone(), first.origin(max_initial_value));
        off_runtime(move || renamed.firsts.into_iter().map(origin).collect()).await
    }

    fn may_be_renamed(&self) -> bool {
        self.previous.is_none() && self.sample.1.magnitude() > 0.0
    }

    fn origin(self, max_initial_value: f64) -> Origin {
        let (time, value) = self.sample;
        if let Some((_, previous)) = &self.previous {
            return Origin::Continued(time, value.increase_since(previous));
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

    /// Takes a sample of `other`, whose labels differ from its own in `difference`, if that can be the same counter.
    fn continue_from(&mut self, other: &SeriesData, difference: &[String]) {
        let (time, value) = &self.sample;
        let row = other.stamps.partition_point(|at| at < time);
        // While nodes reload one after the other, the replicas of an HA pair arrive with and without their label.
        let may_coexist =
            difference.iter().all(|name| name.contains("replica")) && other.stamps.get(row) != Some(time);
        if !may_coexist && finite_samples(other, row..other.stamps.len()).next().is_some() {
            return;
        }
        let key = |(at, value): &Point| (*at, value.magnitude());
        let last = finite_samples(other, 0..row).next_back().filter(|(at, last)| {
            time - at <= NEARBY && last.has_type_of(value) && last.magnitude() <= value.magnitude()
        });
        if last.as_ref().map(key) > self.previous.as_ref().map(key) {
            self.previous = last;
        }
    }
}

/// Sorted label names.
type Shape = Vec<String>;

fn shape_of(labels: &Labels) -> Shape {
    labels.iter().map(|(name, _)| name.to_owned()).collect()
}

/// Finds the series that new ones continue with labels added or removed.
struct RenamedSeries {
    firsts: Vec<FirstSample>,
    /// By metric and shape, the positions of the first samples without a predecessor of their own.
    candidates: HashMap<String, Vec<(Shape, Vec<usize>)>>,
    /// The positions of a metric and shape, by those of their labels that another shape has too.
    by_common_labels: HashMap<(String, Shape, Shape), HashMap<Labels, Vec<usize>>>,
}

impl RenamedSeries {
    fn new(firsts: Vec<FirstSample>) -> Self {
        let mut candidates: HashMap<String, Vec<(Shape, Vec<usize>)>> = HashMap::new();
        for (position, first) in firsts.iter().enumerate().filter(|(_, first)| first.may_be_renamed()) {
            let shapes = candidates.entry(first.labels.metric_name().to_owned()).or_default();
            let shape = shape_of(&first.labels);
            if let Some((_, positions)) = shapes.iter_mut().find(|(known, _)| *known == shape) {
                positions.push(position);
            } else if shapes.len() < MAX_SHAPES {
                shapes.push((shape, vec![position]));
            }
        }
        Self { firsts, candidates, by_common_labels: HashMap::new() }
    }

    fn offer(&mut self, series: &SeriesData) {
        let metric = series.labels.metric_name();
        let other_shapes = self.candidates.get(metric).into_iter().flatten();
        for (shape, positions) in other_shapes.filter(|(shape, _)| shape.len() != series.labels.len()) {
            let theirs = shape_of(&series.labels);
            let (fewer, more) = if theirs.len() < shape.len() { (&theirs, shape) } else { (shape, &theirs) };
            let difference: Shape = more.iter().filter(|name| !fewer.contains(name)).cloned().collect();
            if fewer.len() + difference.len() != more.len() {
                continue;
            }

            let common = |labels: &Labels| labels.filtered(|name| fewer.iter().any(|kept| kept == name));
            let key = (metric.to_owned(), shape.clone(), fewer.clone());
            let index = self.by_common_labels.entry(key).or_insert_with(|| {
                let mut index: HashMap<Labels, Vec<usize>> = HashMap::new();
                for position in positions {
                    index.entry(common(&self.firsts[*position].labels)).or_default().push(*position);
                }
                index
            });
            // More than the replicas of a pair are a counter that was split by a new label, not copies of it.
            for position in
                index.get(&common(&series.labels)).filter(|same| same.len() <= 3).into_iter().flatten()
            {
                self.firsts[*position].continue_from(series, &difference);
            }
        }
    }
}
