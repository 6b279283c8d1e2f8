//! Aggregates the input series of a time range into values by output group and interval.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use model::seam::SeriesData;
use model::{Failure, Labels, Matcher, TimeRange};

use super::checkpoint::{Checkpoint, RangeDigests};
use super::first_sample::{FirstSample, InitialIncrease, KnownSeries};
use super::store::{AggregationStore, run_blocking};
use super::sum::{
    Point, ValueSum, sample_indexes_in_time_range, sample_value_at, samples_without_nan_or_infinity,
};
use super::{
    Aggregation, AggregationOutput as Output, HOUR, MINUTE, initial_checkpoint,
    labels_match_all_matchers,
};
use crate::sample::SampleValue::{self, Float};

/// The maximum number of values that are held in memory when several intervals are aggregated at
/// once, about 100 MB.
const MAX_CELLS: usize = if cfg!(test) { 4_000 } else { 2_000_000 };
/// How long the last value of a gauge stays current, like the PromQL lookback delta.
const GAUGE_LOOKBACK: i64 = 5 * MINUTE;

/// The input selectors of an aggregation and of its earlier versions.
#[derive(Debug)]
pub(super) struct Inputs {
    current_selectors: Vec<Vec<Matcher>>,
    /// The selectors of the aggregation's earlier versions, each with the time up to which its
    /// series count as inputs.
    predecessor_selectors: Vec<(Vec<Matcher>, i64)>,
    /// For each earlier relabeling configuration of the aggregation rule, a copy of the rule with
    /// that relabeling and the time up to which it applied, newest first.
    predecessor_relabeling: Vec<(Arc<Aggregation>, i64)>,
    /// The time at which the backfill of past samples ends and regular aggregation starts. Before
    /// it, only the aggregation rule's current selectors and relabeling apply.
    start: i64,
}

impl Inputs {
    pub(super) fn new(spec: &Aggregation, checkpoint: &Checkpoint) -> Result<Arc<Self>, Failure> {
        let predecessor_selectors = checkpoint
            .predecessor_selectors
            .iter()
            .map(|(text, until)| {
                Ok((
                    initial_checkpoint::parse_selector_from_aggregation_checkpoint(text)?,
                    *until,
                ))
            });
        let predecessor_selectors = predecessor_selectors.collect::<Result<_, Failure>>()?;
        let mut predecessor_relabeling = Vec::new();
        for (encoded, until) in &checkpoint.predecessor_relabeling {
            predecessor_relabeling.push((Arc::new(spec.with_decoded_relabeling(encoded)?), *until));
        }
        Ok(Arc::new(Self {
            current_selectors: spec.input_selectors(),
            predecessor_selectors,
            predecessor_relabeling,
            start: checkpoint.start,
        }))
    }

    /// Returns the leading sub-ranges of `range` to which the relabeling of an earlier version of
    /// the aggregation applies, longest first.
    pub(super) fn ranges_with_earlier_relabeling(
        &self,
        range: TimeRange,
    ) -> impl Iterator<Item = (&Arc<Aggregation>, TimeRange)> {
        let parts = self
            .predecessor_relabeling
            .iter()
            .filter(move |(_, until)| (self.start..*until).contains(&range.after));
        parts.map(move |(spec, until)| {
            (
                spec,
                TimeRange {
                    after: range.after,
                    until: range.until.min(*until),
                },
            )
        })
    }

    pub(super) fn current_selectors(&self) -> &[Vec<Matcher>] {
        &self.current_selectors
    }

    /// Visits each input series of the aggregation in `range` once, together with the period during
    /// which the rule's current or earlier selectors match it.
    pub(super) async fn fold_aggregation_input_series<T: Send + 'static>(
        self: &Arc<Self>,
        store: &dyn AggregationStore,
        range: TimeRange,
        accumulator: T,
        visit: impl Fn(&mut T, &SeriesData, TimeRange) + Send + 'static,
    ) -> Result<T, Failure> {
        let mut selectors: Vec<(Vec<Matcher>, TimeRange)> = self
            .current_selectors
            .iter()
            .map(|matchers| (matchers.clone(), TimeRange::ALL))
            .collect();
        let mut earlier: Vec<_> = self
            .predecessor_selectors
            .iter()
            .filter(|(matchers, _)| !self.current_selectors.contains(matchers))
            .collect();
        earlier.retain(|(_, until)| range.after.max(self.start) < range.until.min(*until));
        earlier.sort_by_key(|(_, until)| -until);
        let periods = earlier.into_iter().map(|(matchers, until)| {
            (
                matchers.clone(),
                TimeRange {
                    after: self.start,
                    until: *until,
                },
            )
        });
        selectors.extend(periods);

        let all_matchers = selectors
            .iter()
            .map(|(matchers, _)| matchers.clone())
            .collect();
        let visit_once = move |accumulator: &mut T, position: usize, series: &SeriesData| {
            if !selectors[..position]
                .iter()
                .any(|(matchers, _)| labels_match_all_matchers(matchers, &series.labels))
            {
                visit(accumulator, series, selectors[position].1);
            }
        };
        store
            .fold_series(all_matchers, range, accumulator, visit_once)
            .await
    }

    /// Returns whether the series with `labels` is new to the aggregation rule: no earlier version
    /// of the rule (before an edit) aggregated it after `time`.
    fn is_new_aggregation_input(&self, labels: &Labels, time: i64) -> bool {
        !self
            .predecessor_selectors
            .iter()
            .any(|(matchers, until)| *until > time && labels_match_all_matchers(matchers, labels))
            || self.predecessor_relabeling.iter().any(|(spec, until)| {
                *until > time && spec.grouping_labels_of_input(labels).is_none()
            })
    }
}

pub(super) fn intersect_time_ranges(a: TimeRange, b: TimeRange) -> TimeRange {
    TimeRange {
        after: a.after.max(b.after),
        until: a.until.min(b.until),
    }
}

/// One of `count` partitions into which an aggregation's groups of series are divided by hash.
#[derive(Clone, Copy, Debug)]
pub(super) struct Partition {
    pub(super) number: u128,
    pub(super) count: u128,
}

impl Partition {
    pub(super) const ALL: Self = Self {
        number: 0,
        count: 1,
    };

    pub(super) fn split_partition_in_two(self) -> [Self; 2] {
        [self.number, self.number + self.count].map(|number| Self {
            number,
            count: self.count * 2,
        })
    }

    fn contains_output_group(self, spec: &Aggregation, group: &Labels) -> bool {
        if self.count == 1 {
            return true;
        }
        // Groups of input series that write the same output series under different relabelings must
        // fall into the same hash partition, so the low bits of the hash come from the output
        // labels.
        let output = spec
            .outputs
            .first()
            .and_then(|output| spec.output_labels(group, *output));
        let hash = group.hash128() << u16::BITS
            | u128::from(output.as_ref().unwrap_or(group).hash128() as u16);
        hash % self.count == self.number
    }
}

/// The value that one group of input series accumulates for one aggregation output (such as
/// `total`) in one interval.
#[derive(Clone, Debug, Default)]
pub(super) struct Cell {
    pub(super) sum: ValueSum,
    /// The time of the newest input sample in the interval, for the `last` and `total` outputs.
    pub(super) newest: Option<i64>,
}

/// A summary of the samples of one series in one interval.
#[derive(Default)]
struct SeriesInterval {
    samples: ValueSum,
    extremes: Option<(f64, f64)>,
    last: Option<Point>,
    increase: ValueSum,
    /// The part of the counter's increase that the `rate_sum` and `rate_avg` outputs use. `elapsed`
    /// is the time that it spans in ms.
    recent_increase: ValueSum,
    elapsed: i64,
}

impl Cell {
    fn add_series_to_aggregate(&mut self, output: Output, series: &SeriesInterval) {
        let Some((time, last)) = &series.last else {
            return;
        };
        let extreme = |pick: fn(f64, f64) -> f64, value: f64| {
            let value = self
                .sum
                .value
                .as_ref()
                .map_or(value, |current| pick(current.float_or_zero(), value));
            ValueSum {
                value: Some(Float(value)),
                terms: 1,
            }
        };

        match output {
            Output::Total
            | Output::TotalPrometheus
            | Output::Increase
            | Output::IncreasePrometheus => {
                series
                    .increase
                    .value
                    .iter()
                    .for_each(|increase| self.sum.add_value_to_sum(increase));
            }
            Output::RateSum | Output::RateAvg => {
                let rate = series
                    .recent_increase
                    .value
                    .as_ref()
                    .map(|sum| sum.divided_by(series.elapsed as f64 / 1000.0));
                rate.iter().for_each(|rate| self.sum.add_value_to_sum(rate));
            }
            Output::SumSamples | Output::Avg => {
                let terms = self.sum.terms + series.samples.terms;
                series
                    .samples
                    .value
                    .iter()
                    .for_each(|sum| self.sum.add_value_to_sum(sum));
                self.sum.terms = terms;
            }
            Output::CountSamples => self
                .sum
                .add_value_to_sum(&Float(series.samples.terms as f64)),
            Output::CountSeries => self.sum.add_value_to_sum(&Float(1.0)),
            Output::Min | Output::Max => match series.extremes {
                Some((min, _)) if output == Output::Min => self.sum = extreme(f64::min, min),
                Some((_, max)) => self.sum = extreme(f64::max, max),
                None => {}
            },
            Output::Last => {
                // Samples with equal timestamps are ordered by value, so that `last` does not
                // depend on the order in which series are visited.
                let current = self
                    .newest
                    .zip(self.sum.value.as_ref().map(SampleValue::value_or_count));
                if current < Some((*time, last.value_or_count())) {
                    self.sum.value = Some(last.clone());
                }
            }
            Output::SumLast | Output::Quantiles => {}
        }

        self.newest = self.newest.max(Some(*time));
    }
}

/// The aggregated values of a group of input series that have the same labels after aggregation.
#[derive(Debug, Default)]
pub(super) struct OutputGroup {
    /// For each interval, a zero value of the same type (float or histogram) as its first sample.
    /// Samples of another type are ignored.
    pub(super) zeros: Vec<Option<SampleValue>>,
    /// The accumulated values, indexed by aggregation output (such as `total`) and then by time
    /// interval.
    pub(super) cells: Vec<Vec<Cell>>,
    /// The float samples of each interval, collected only for quantiles.
    pub(super) floats: Vec<Vec<f64>>,
    /// The time of the newest input sample of the aggregation group before the time range being
    /// aggregated.
    pub(super) newest_before: Option<i64>,
    /// Whether the aggregation rule's current selectors match one of this group's input series. If
    /// not, another aggregation rule may have taken over the group.
    pub(super) is_own: bool,
    /// Whether the group has a series that was not an input of the aggregation's earlier versions.
    pub(super) has_added_series: bool,
}

impl OutputGroup {
    fn accepts_sample_type(&mut self, position: usize, value: &SampleValue) -> bool {
        self.zeros[position]
            .get_or_insert_with(|| value.increase_since(value))
            .has_same_type(value)
    }
}

/// The result of aggregating the input series over a time range of whole aggregation intervals.
pub(super) struct AggregatedRange {
    pub(super) spec: Arc<Aggregation>,
    inputs: Arc<Inputs>,
    partition: Partition,
    pub(super) range: TimeRange,
    pub(super) groups: HashMap<Labels, OutputGroup>,
    /// The aggregated inputs of each sub-range to which the relabeling of an earlier version of the
    /// aggregation applies; see [`Inputs::ranges_with_earlier_relabeling`].
    pub(super) relabeled_parts: Vec<AggregatedRange>,
    pub(super) digests: RangeDigests,
    /// The label hashes of the input series that the aggregation has read.
    pub(super) series: HashSet<u64>,
    known_series: Vec<KnownSeries>,
    first_samples: Vec<FirstSample>,
    cell_count: usize,
    /// The number of samples that are not finite or have the wrong type for some output.
    pub(super) ignored_samples: u64,
    /// Whether some input sample had a type (float or histogram) that none of the aggregation's
    /// outputs can use.
    pub(super) has_unusable_samples: bool,
    /// The number of counters whose first sample was not counted as an increase, because their
    /// previous value is unknown.
    pub(super) skipped_first_values: u64,
}

impl AggregatedRange {
    /// Reads and aggregates the input series in `range`. Also adds their samples to `digests`
    /// (sample counts and checksums per time range), whose ranges may begin up to the lookback
    /// earlier. Returns `None` if the result would take too much memory.
    pub(super) async fn read_and_aggregate_inputs(
        store: &dyn AggregationStore,
        (spec, inputs): (&Arc<Aggregation>, &Arc<Inputs>),
        range: TimeRange,
        partition: Partition,
        digests: RangeDigests,
        known_series: Vec<KnownSeries>,
    ) -> Result<Option<Self>, Failure> {
        let mut fold = Self {
            spec: Arc::clone(spec),
            inputs: Arc::clone(inputs),
            partition,
            range,
            groups: HashMap::new(),
            relabeled_parts: Vec::new(),
            digests,
            series: HashSet::new(),
            known_series,
            first_samples: Vec::new(),
            cell_count: 0,
            ignored_samples: 0,
            has_unusable_samples: false,
            skipped_first_values: 0,
        };

        // The range is read about an hour at a time, because series from other nodes are held in
        // memory during a read.
        let length = (HOUR / spec.interval).max(1) * spec.interval;
        for after in (range.after..range.until).step_by(length as usize) {
            let part = TimeRange {
                after,
                until: range.until.min(after + length),
            };
            let read_range = TimeRange {
                after: after - spec.lookback_ms(),
                ..part
            };
            let tallied = if after == range.after {
                read_range
            } else {
                part
            };
            let add = move |fold: &mut Self, series: &SeriesData, period: TimeRange| {
                fold.digests
                    .add_series(series, intersect_time_ranges(tallied, period));
                fold.add_series(series, part, period);
            };
            fold = inputs
                .fold_aggregation_input_series(store, read_range, fold, add)
                .await?;

            if fold.exceeds_memory_limit() {
                return Ok(None);
            }
            if !fold.first_samples.is_empty() {
                let origins = FirstSample::compute_initial_counter_increases(
                    store,
                    spec,
                    std::mem::take(&mut fold.first_samples),
                    read_range,
                )
                .await?;
                fold = run_blocking(move || {
                    fold.add_counter_increases_of_first_samples(origins, part)
                })
                .await?;
            }
        }
        Ok(Some(fold))
    }

    pub(super) fn interval_count(&self) -> usize {
        ((self.range.until - self.range.after) / self.spec.interval) as usize
    }

    fn exceeds_memory_limit(&self) -> bool {
        self.cell_count > MAX_CELLS && self.interval_count() > 1 && self.groups.len() > 1
    }

    /// Aggregates the samples of `series` that lie in both time ranges: `part`, which is being
    /// read, and `period`, in which the series counts as an input.
    fn add_series(&mut self, series: &SeriesData, part: TimeRange, period: TimeRange) {
        let spec = Arc::clone(&self.spec);
        let intervals = self.interval_count();
        let Some(labels) = spec.grouping_labels_of_input(&series.labels) else {
            return;
        };
        if self.exceeds_memory_limit() {
            return;
        }

        let counted = intersect_time_ranges(part, period);
        let rows = sample_indexes_in_time_range(series, counted);
        let counts_increases = spec
            .outputs
            .iter()
            .any(|output| output.sums_counter_increases());
        // The counters of a target are judged together, whichever partition they are in.
        if counts_increases && !rows.is_empty() {
            self.collect_first_samples(series, rows.clone(), &labels);
        }
        if !self.partition.contains_output_group(&spec, &labels) {
            return;
        }

        let group = self.groups.entry(labels.clone()).or_insert_with(|| {
            self.cell_count += intervals * spec.outputs.len();
            let floats = if spec.quantiles.is_empty() {
                Vec::new()
            } else {
                vec![Vec::new(); intervals]
            };
            let cells = vec![vec![Cell::default(); intervals]; spec.outputs.len()];
            OutputGroup {
                zeros: vec![None; intervals],
                cells,
                floats,
                ..OutputGroup::default()
            }
        });
        group.is_own |= period == TimeRange::ALL;
        group.has_added_series |= self
            .inputs
            .is_new_aggregation_input(&series.labels, part.after);

        let mut previous = samples_without_nan_or_infinity(series, 0..rows.start).next_back();
        if part.after == self.range.after && period.until > part.after {
            group.newest_before = group
                .newest_before
                .max(previous.as_ref().map(|(time, _)| *time));
        }

        self.series
            .extend(counts_increases.then(|| series.labels.hash128() as u64));

        let position_of = |time: i64| ((time - self.range.after - 1) / spec.interval) as usize;
        let mut current = SeriesInterval::default();
        let flush = |group: &mut OutputGroup, current: SeriesInterval| {
            let Some((time, _)) = current.last else {
                return;
            };
            for (output, cells) in spec.outputs.iter().zip(&mut group.cells) {
                cells[position_of(time)].add_series_to_aggregate(*output, &current);
            }
        };
        for row in rows {
            let time = series.timestamps[row];
            let value = sample_value_at(series, row);
            if value.is_stale_marker() {
                continue;
            }
            if !value.is_finite() || !group.accepts_sample_type(position_of(time), &value) {
                self.ignored_samples += 1;
                self.has_unusable_samples |= value.is_finite();
                continue;
            }
            if current
                .last
                .as_ref()
                .is_some_and(|(last, _)| position_of(*last) != position_of(time))
            {
                flush(group, std::mem::take(&mut current));
            }

            if let Some((at, before)) = &previous
                && time - at <= spec.staleness_interval
            {
                let increase = value.increase_since(before);
                current.increase.add_value_to_sum(&increase);
                // The rate outputs ignore the increase across a gap longer than the idle timeout.
                // The sample before such a gap is not always read, so the rate would otherwise
                // depend on the range being computed.
                if time - at <= spec.total_idle_timeout_ms() {
                    current.recent_increase.add_value_to_sum(&increase);
                    current.elapsed += time - at;
                }
            }

            current.samples.add_value_to_sum(&value);
            if let Float(float) = value {
                let (min, max) = current.extremes.unwrap_or((float, float));
                current.extremes = Some((min.min(float), max.max(float)));
                if let Some(floats) = group.floats.get_mut(position_of(time)) {
                    floats.push(float);
                    self.cell_count += 1;
                }
            } else {
                self.ignored_samples += u64::from(
                    spec.outputs
                        .iter()
                        .any(|output| output.requires_float_samples()),
                );
                self.has_unusable_samples |= spec
                    .outputs
                    .iter()
                    .all(|output| output.requires_float_samples());
            }
            current.last = Some((time, value));
            previous.clone_from(&current.last);
        }
        flush(group, current);

        if let Some(output) = spec
            .outputs
            .iter()
            .position(|output| *output == Output::SumLast)
        {
            for (end, value) in series_values_at_interval_ends(series, counted, spec.interval) {
                if group.accepts_sample_type(position_of(end), &value) {
                    group.cells[output][position_of(end)]
                        .sum
                        .add_value_to_sum(&value);
                }
            }
        }
    }

    /// Collects the samples in `rows` that have no predecessor within the staleness interval. The
    /// sample just before `rows` is included, because a first value may count at the next sample.
    fn collect_first_samples(&mut self, series: &SeriesData, rows: Range<usize>, group: &Labels) {
        let staleness_interval = self.spec.staleness_interval;
        let mut before = samples_without_nan_or_infinity(series, 0..rows.start).rev();
        let just_before = before.next();
        let mut previous = before.next().map(|(time, _)| time);
        let last = series.timestamps[rows.end - 1];
        for sample in (just_before.into_iter()).chain(samples_without_nan_or_infinity(series, rows))
        {
            if (previous.replace(sample.0)).is_none_or(|at| sample.0 - at > staleness_interval) {
                let first = FirstSample::new(series, &sample, group, &self.known_series);
                self.first_samples.push(first);
            }
            if last - sample.0 <= staleness_interval {
                break;
            }
        }
    }

    fn add_counter_increases_of_first_samples(
        mut self,
        increases: Vec<(Labels, InitialIncrease)>,
        part: TimeRange,
    ) -> Self {
        for (labels, origin) in increases {
            let (time, increase, is_from_zero) = match origin {
                InitialIncrease::Continued(time, increase) => (time, increase, false),
                InitialIncrease::TakenOver(time, increase) => {
                    let is_own = part.contains(time) && self.groups.contains_key(&labels);
                    self.skipped_first_values += u64::from(is_own);
                    (time, increase, false)
                }
                InitialIncrease::Zero(time, value) => (time, value, true),
                InitialIncrease::Unknown(time) => {
                    let is_own = part.contains(time) && self.groups.contains_key(&labels);
                    self.skipped_first_values += u64::from(is_own);
                    continue;
                }
            };
            let Some(group) = self.groups.get_mut(&labels).filter(|_| part.contains(time)) else {
                continue;
            };
            let position = ((time - self.range.after - 1) / self.spec.interval) as usize;
            if !group.accepts_sample_type(position, &increase) {
                self.skipped_first_values += 1;
                continue;
            }

            for (output, cells) in self.spec.outputs.iter().zip(&mut group.cells) {
                let takes_zero = matches!(output, Output::Total | Output::Increase);
                if takes_zero || output.sums_counter_increases() && !is_from_zero {
                    cells[position].sum.add_value_to_sum(&increase);
                }
            }
        }
        self
    }
}

/// Returns the value that an instant query would return for a series at each interval end in
/// `range`.
fn series_values_at_interval_ends(
    series: &SeriesData,
    range: TimeRange,
    interval: i64,
) -> impl Iterator<Item = Point> {
    sample_indexes_in_time_range(
        series,
        TimeRange {
            after: range.after - GAUGE_LOOKBACK,
            ..range
        },
    )
    .flat_map(move |row| {
        let time = series.timestamps[row];
        let value = sample_value_at(series, row);
        let next = series.timestamps.get(row + 1).copied().unwrap_or(i64::MAX);
        let first_end = (time.max(range.after + 1) + interval - 1).div_euclid(interval) * interval;
        let limit = if value.is_finite() {
            next.min(time + GAUGE_LOOKBACK).min(range.until + 1)
        } else {
            first_end
        };
        (first_end..limit)
            .step_by(interval as usize)
            .map(move |end| (end, value.clone()))
    })
}
