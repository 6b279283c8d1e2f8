//! Folds the input series of a range into values by output group and interval.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use model::seam::SeriesData;
use model::{Failure, Labels, Matcher, TimeRange};

use super::checkpoint::{Checkpoint, Tallies};
use super::first_sample::{FirstSample, KnownSeries, Origin};
use super::store::{Store, off_runtime};
use super::sum::{Point, ValueSum, finite_samples, rows_in, value_at};
use super::{Aggregation, AggregationOutput as Output, HOUR, MINUTE, matches_all, succession};
use crate::sample::SampleValue::{self, Float};

/// The values that a fold of several intervals may hold, about 100 MB.
const MAX_CELLS: usize = if cfg!(test) { 4_000 } else { 2_000_000 };
/// How long the last value of a gauge holds, as in PromQL.
const GAUGE_LOOKBACK: i64 = 5 * MINUTE;

/// The selectors of an entry and of those that it succeeds.
#[derive(Debug)]
pub(super) struct Inputs {
    own: Vec<Vec<Matcher>>,
    /// Each with the time up to which its series count.
    earlier: Vec<(Vec<Matcher>, i64)>,
    /// The entry with the relabeling that was in force up to a time, newest first.
    earlier_relabeling: Vec<(Arc<Aggregation>, i64)>,
    /// The history has only the entry's own series and relabeling.
    start: i64,
}

impl Inputs {
    pub(super) fn new(spec: &Aggregation, checkpoint: &Checkpoint) -> Result<Arc<Self>, Failure> {
        let earlier = checkpoint.earlier.iter().map(|(text, until)| Ok((succession::parse(text)?, *until)));
        let earlier = earlier.collect::<Result<_, Failure>>()?;
        let mut earlier_relabeling = Vec::new();
        for (encoded, until) in &checkpoint.earlier_relabeling {
            earlier_relabeling.push((Arc::new(spec.with_relabeling(encoded)?), *until));
        }
        Ok(Arc::new(Self { own: spec.inputs(), earlier, earlier_relabeling, start: checkpoint.start }))
    }

    /// The beginnings of `range` that had another relabeling, longest first.
    pub(super) fn relabeled_parts(
        &self,
        range: TimeRange,
    ) -> impl Iterator<Item = (&Arc<Aggregation>, TimeRange)> {
        let parts = self
            .earlier_relabeling
            .iter()
            .filter(move |(_, until)| (self.start..*until).contains(&range.after));
        parts.map(move |(spec, until)| {
            (spec, TimeRange { after: range.after, until: range.until.min(*until) })
        })
    }

    pub(super) fn own(&self) -> &[Vec<Matcher>] {
        &self.own
    }

    /// Visits each input series in `range` once, with the times at which it is one.
    pub(super) async fn fold<T: Send + 'static>(
        self: &Arc<Self>,
        store: &dyn Store,
        range: TimeRange,
        into: T,
        each: impl Fn(&mut T, &SeriesData, TimeRange) + Send + 'static,
    ) -> Result<T, Failure> {
        let mut selectors: Vec<(Vec<Matcher>, TimeRange)> =
            self.own.iter().map(|matchers| (matchers.clone(), TimeRange::ALL)).collect();
        let mut earlier: Vec<_> =
            self.earlier.iter().filter(|(matchers, _)| !self.own.contains(matchers)).collect();
        earlier.retain(|(_, until)| range.after.max(self.start) < range.until.min(*until));
        earlier.sort_by_key(|(_, until)| -until);
        let periods = earlier
            .into_iter()
            .map(|(matchers, until)| (matchers.clone(), TimeRange { after: self.start, until: *until }));
        selectors.extend(periods);

        let wanted = selectors.iter().map(|(matchers, _)| matchers.clone()).collect();
        let once = move |into: &mut T, position: usize, series: &SeriesData| {
            if !selectors[..position].iter().any(|(matchers, _)| matches_all(matchers, &series.labels)) {
                each(into, series, selectors[position].1);
            }
        };
        store.fold(wanted, range, into, once).await
    }

    /// Whether the entries that it succeeds did not have this series after `time`.
    fn is_added(&self, labels: &Labels, time: i64) -> bool {
        !self.earlier.iter().any(|(matchers, until)| *until > time && matches_all(matchers, labels))
            || self
                .earlier_relabeling
                .iter()
                .any(|(spec, until)| *until > time && spec.group_of(labels).is_none())
    }
}

pub(super) fn intersection(a: TimeRange, b: TimeRange) -> TimeRange {
    TimeRange { after: a.after.max(b.after), until: a.until.min(b.until) }
}

/// One of `count` parts of the output groups.
#[derive(Clone, Copy, Debug)]
pub(super) struct Partition {
    pub(super) number: u128,
    pub(super) count: u128,
}

impl Partition {
    pub(super) const ALL: Self = Self { number: 0, count: 1 };

    pub(super) fn halves(self) -> [Self; 2] {
        [self.number, self.number + self.count].map(|number| Self { number, count: self.count * 2 })
    }

    fn contains(self, spec: &Aggregation, group: &Labels) -> bool {
        if self.count == 1 {
            return true;
        }
        // Groups of different relabelings that write the same output belong together, so its labels divide them first.
        let output = spec.outputs.first().and_then(|output| spec.output_labels(group, *output));
        let hash =
            group.hash128() << u16::BITS | u128::from(output.as_ref().unwrap_or(group).hash128() as u16);
        hash % self.count == self.number
    }
}

/// What the inputs of a group contribute to one output in one interval.
#[derive(Clone, Debug, Default)]
pub(super) struct Cell {
    pub(super) sum: ValueSum,
    /// The time of the newest sample, for `last` and totals.
    pub(super) newest: Option<i64>,
}

/// What one series has in one interval.
#[derive(Default)]
struct SeriesInterval {
    samples: ValueSum,
    extremes: Option<(f64, f64)>,
    last: Option<Point>,
    increase: ValueSum,
    /// The part of the increase that a rate uses, and its duration in ms.
    recent_increase: ValueSum,
    elapsed: i64,
}

impl Cell {
    fn add(&mut self, output: Output, series: &SeriesInterval) {
        let Some((time, last)) = &series.last else { return };
        let extreme = |pick: fn(f64, f64) -> f64, value: f64| {
            let value = self.sum.value.as_ref().map_or(value, |known| pick(known.float(), value));
            ValueSum { value: Some(Float(value)), terms: 1 }
        };
        match output {
            Output::Total | Output::TotalPrometheus | Output::Increase | Output::IncreasePrometheus => {
                series.increase.value.iter().for_each(|increase| self.sum.add(increase));
            }
            Output::RateSum | Output::RateAvg => {
                let rate = series
                    .recent_increase
                    .value
                    .as_ref()
                    .map(|sum| sum.divided(series.elapsed as f64 / 1000.0));
                rate.iter().for_each(|rate| self.sum.add(rate));
            }
            Output::SumSamples | Output::Avg => {
                let terms = self.sum.terms + series.samples.terms;
                series.samples.value.iter().for_each(|sum| self.sum.add(sum));
                self.sum.terms = terms;
            }
            Output::CountSamples => self.sum.add(&Float(series.samples.terms as f64)),
            Output::CountSeries => self.sum.add(&Float(1.0)),
            Output::Min | Output::Max => match series.extremes {
                Some((min, _)) if output == Output::Min => self.sum = extreme(f64::min, min),
                Some((_, max)) => self.sum = extreme(f64::max, max),
                None => {}
            },
            Output::Last => {
                // The value breaks a tie, because series come in any order.
                let known = self.newest.zip(self.sum.value.as_ref().map(SampleValue::magnitude));
                if known < Some((*time, last.magnitude())) {
                    self.sum.value = Some(last.clone());
                }
            }
            Output::SumLast | Output::Quantiles => {}
        }
        self.newest = self.newest.max(Some(*time));
    }
}

/// The inputs with the same output labels.
#[derive(Debug, Default)]
pub(super) struct OutputGroup {
    /// Zero in the type of its first sample; samples of another type are ignored.
    pub(super) zero: Option<SampleValue>,
    /// By output, then by interval.
    pub(super) cells: Vec<Vec<Cell>>,
    /// By interval, for quantiles.
    pub(super) floats: Vec<Vec<f64>>,
    /// The time of its newest sample before the range.
    pub(super) newest_before: Option<i64>,
    /// Whether the entry's own selectors match one of its series. Otherwise it may belong to another entry now.
    pub(super) is_own: bool,
    /// Whether it has a series that the entry's predecessors did not have.
    pub(super) has_added_series: bool,
}

impl OutputGroup {
    fn accepts(&mut self, value: &SampleValue) -> bool {
        self.zero.get_or_insert_with(|| value.increase_since(value)).has_type_of(value)
    }
}

/// The inputs of a range of whole intervals.
pub(super) struct InputFold {
    pub(super) spec: Arc<Aggregation>,
    inputs: Arc<Inputs>,
    partition: Partition,
    pub(super) range: TimeRange,
    pub(super) groups: HashMap<Labels, OutputGroup>,
    /// Of [`Inputs::relabeled_parts`].
    pub(super) relabeled_parts: Vec<InputFold>,
    pub(super) tallies: Tallies,
    /// The label hashes of the series that were read.
    pub(super) series: HashSet<u64>,
    known: Vec<KnownSeries>,
    firsts: Vec<FirstSample>,
    cells: usize,
    /// Samples that are not finite or have the wrong type for some output.
    pub(super) ignored: u64,
    /// Whether some sample had the wrong type for all outputs.
    pub(super) has_unusable_samples: bool,
    /// First values of counters that were left out.
    pub(super) skipped_first_values: u64,
}

impl InputFold {
    /// Reads the inputs of `range`, and fills `tallies`, which may begin up to the lookback earlier. Returns `None` if the
    /// result would take too much memory.
    pub(super) async fn read(
        store: &dyn Store,
        (spec, inputs): (&Arc<Aggregation>, &Arc<Inputs>),
        range: TimeRange,
        partition: Partition,
        tallies: Tallies,
        known: Vec<KnownSeries>,
    ) -> Result<Option<Self>, Failure> {
        let mut fold = Self {
            spec: Arc::clone(spec),
            inputs: Arc::clone(inputs),
            partition,
            range,
            groups: HashMap::new(),
            relabeled_parts: Vec::new(),
            tallies,
            series: HashSet::new(),
            known,
            firsts: Vec::new(),
            cells: 0,
            ignored: 0,
            has_unusable_samples: false,
            skipped_first_values: 0,
        };
        // Series from other nodes are held in memory during a read.
        let length = (HOUR / spec.interval).max(1) * spec.interval;
        for after in (range.after..range.until).step_by(length as usize) {
            let part = TimeRange { after, until: range.until.min(after + length) };
            let read = TimeRange { after: after - spec.lookback(), ..part };
            let tallied = if after == range.after { read } else { part };
            let add = move |fold: &mut Self, series: &SeriesData, period: TimeRange| {
                fold.tallies.add(series, intersection(tallied, period));
                fold.add(series, part, period);
            };
            fold = inputs.fold(store, read, fold, add).await?;
            if fold.is_too_large() {
                return Ok(None);
            }
            if !fold.firsts.is_empty() {
                let firsts =
                    FirstSample::resolve(store, spec, std::mem::take(&mut fold.firsts), read).await?;
                fold = off_runtime(move || fold.add_firsts(firsts, part)).await?;
            }
        }
        Ok(Some(fold))
    }

    pub(super) fn intervals(&self) -> usize {
        ((self.range.until - self.range.after) / self.spec.interval) as usize
    }

    fn is_too_large(&self) -> bool {
        self.cells > MAX_CELLS && self.intervals() > 1 && self.groups.len() > 1
    }

    /// Adds the samples that a series has in `part`, if it is an input at that time.
    fn add(&mut self, series: &SeriesData, part: TimeRange, period: TimeRange) {
        let (spec, intervals) = (Arc::clone(&self.spec), self.intervals());
        let Some(labels) =
            spec.group_of(&series.labels).filter(|group| self.partition.contains(&spec, group))
        else {
            return;
        };
        if self.is_too_large() {
            return;
        }
        let group = self.groups.entry(labels.clone()).or_insert_with(|| {
            self.cells += intervals * spec.outputs.len();
            let floats = if spec.quantiles.is_empty() { Vec::new() } else { vec![Vec::new(); intervals] };
            let cells = vec![vec![Cell::default(); intervals]; spec.outputs.len()];
            OutputGroup { cells, floats, ..OutputGroup::default() }
        });
        group.is_own |= period == TimeRange::ALL;
        group.has_added_series |= self.inputs.is_added(&series.labels, part.after);

        let counted = intersection(part, period);
        let rows = rows_in(series, counted);
        let mut before = finite_samples(series, 0..rows.start).rev();
        let mut previous = before.next();
        if part.after == self.range.after && period.until > part.after {
            group.newest_before = group.newest_before.max(previous.as_ref().map(|(time, _)| *time));
        }
        let is_new = |previous: Option<&Point>, time: i64| {
            previous.is_none_or(|(at, _)| time - at > spec.staleness_interval)
        };
        let counts_increases = spec.outputs.iter().any(|output| output.counts_increases());
        let first_sample = |sample: &Point| FirstSample::new(series, sample, &labels, &self.known);
        self.series.extend(counts_increases.then(|| series.labels.hash128() as u64));
        if counts_increases && !rows.is_empty() {
            // Its value may count with the next sample.
            let first = previous.as_ref().filter(|(time, _)| is_new(before.next().as_ref(), *time));
            self.firsts.extend(first.map(first_sample));
        }

        let position_of = |time: i64| ((time - self.range.after - 1) / spec.interval) as usize;
        let mut current = SeriesInterval::default();
        let flush = |group: &mut OutputGroup, current: SeriesInterval| {
            let Some((time, _)) = current.last else { return };
            for (output, cells) in spec.outputs.iter().zip(&mut group.cells) {
                cells[position_of(time)].add(*output, &current);
            }
        };
        for row in rows {
            let (time, value) = (series.stamps[row], value_at(series, row));
            if value.is_marker() {
                continue;
            }
            if !value.is_finite() || !group.accepts(&value) {
                self.ignored += 1;
                self.has_unusable_samples |= value.is_finite();
                continue;
            }
            if current.last.as_ref().is_some_and(|(last, _)| position_of(*last) != position_of(time)) {
                flush(group, std::mem::take(&mut current));
            }

            match previous.as_ref().filter(|previous| !is_new(Some(previous), time)) {
                Some((at, before)) => {
                    let increase = value.increase_since(before);
                    current.increase.add(&increase);
                    // Whether an older sample is read depends on the range.
                    if time - at <= spec.linger() {
                        current.recent_increase.add(&increase);
                        current.elapsed += time - at;
                    }
                }
                None if counts_increases => self.firsts.push(first_sample(&(time, value.clone()))),
                None => {}
            }
            current.samples.add(&value);
            if let Float(float) = value {
                let (min, max) = current.extremes.unwrap_or((float, float));
                current.extremes = Some((min.min(float), max.max(float)));
                if let Some(floats) = group.floats.get_mut(position_of(time)) {
                    floats.push(float);
                    self.cells += 1;
                }
            } else {
                self.ignored += u64::from(spec.outputs.iter().any(|output| output.needs_floats()));
                self.has_unusable_samples |= spec.outputs.iter().all(|output| output.needs_floats());
            }
            current.last = Some((time, value));
            previous.clone_from(&current.last);
        }
        flush(group, current);

        if let Some(output) = spec.outputs.iter().position(|output| *output == Output::SumLast) {
            for (end, value) in gauge_values(series, counted, spec.interval) {
                if group.accepts(&value) {
                    group.cells[output][position_of(end)].sum.add(&value);
                }
            }
        }
    }

    fn add_firsts(mut self, firsts: Vec<(Labels, Origin)>, part: TimeRange) -> Self {
        for (labels, origin) in firsts {
            let (time, increase, is_from_zero) = match origin {
                Origin::Continued(time, increase) => (time, increase, false),
                Origin::Zero(time, value) => (time, value, true),
                Origin::Unknown(time) => {
                    self.skipped_first_values += u64::from(part.contains(time));
                    continue;
                }
            };
            let Some(group) = self.groups.get_mut(&labels).filter(|_| part.contains(time)) else { continue };
            if !group.accepts(&increase) {
                continue;
            }
            let position = ((time - self.range.after - 1) / self.spec.interval) as usize;
            for (output, cells) in self.spec.outputs.iter().zip(&mut group.cells) {
                let takes_zero = matches!(output, Output::Total | Output::Increase);
                if takes_zero || output.counts_increases() && !is_from_zero {
                    cells[position].sum.add(&increase);
                }
            }
        }
        self
    }
}

/// The value that a query would return for a series at each end of an interval in `range`.
fn gauge_values(series: &SeriesData, range: TimeRange, interval: i64) -> impl Iterator<Item = Point> {
    rows_in(series, TimeRange { after: range.after - GAUGE_LOOKBACK, ..range }).flat_map(move |row| {
        let (time, value) = (series.stamps[row], value_at(series, row));
        let next = series.stamps.get(row + 1).copied().unwrap_or(i64::MAX);
        let first_end = (time.max(range.after + 1) + interval - 1).div_euclid(interval) * interval;
        let limit =
            if value.is_finite() { next.min(time + GAUGE_LOOKBACK).min(range.until + 1) } else { first_end };
        (first_end..limit).step_by(interval as usize).map(move |end| (end, value.clone()))
    })
}
