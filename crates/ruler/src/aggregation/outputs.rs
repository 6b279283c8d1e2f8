//! Turns a fold into output series, compares them with the stored ones, and writes the difference.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use model::histogram::ResetHint;
use model::seam::SeriesData;
use model::{Failure, Labels, METRIC_NAME, TimeRange, stale_nan};

use super::checkpoint::Checkpoint;
use super::fold::{Cell, InputFold, OutputGroup};
use super::store::{Store, WriteMode, off_runtime};
use super::sum::{Point, finite_samples, value_at};
use super::{Aggregation, AggregationOutput as Output, DAY, SETTLED, matches_all};
use crate::sample::SampleValue::{self, Float};

/// A total whose inputs return within this time continues where it was, ms.
const RESUMES_WITHIN: i64 = 30 * DAY;
/// The size of one write.
const MAX_SERIES: usize = 5_000;
const MAX_SAMPLES: usize = 100_000;

/// For each output series that the history has reached, the times at which another writer has stored it.
pub(super) type ForeignSpans = HashMap<Labels, Option<TimeRange>>;

/// Why a range is computed, which decides what happens to the samples that it has already.
pub(super) enum Purpose<'a> {
    /// New intervals. Stored values are replaced only if they may be from an interrupted attempt.
    Append { may_replace: bool },
    /// Intervals whose inputs have changed.
    Revise,
    /// Intervals before the entry existed. Stored values stay.
    History(&'a mut ForeignSpans),
}

/// What came of writing the outputs of a range.
#[derive(Debug, Default)]
pub(super) struct Written {
    /// The samples that were sent to storage.
    pub(super) samples: usize,
    pub(super) replaced_series: usize,
    /// Why storage rejected some. Another attempt may succeed.
    pub(super) rejection: Option<String>,
    /// Why some cannot be stored.
    pub(super) conflict: Option<String>,
    /// Whether the stored values of another writer were kept, and whether they lack some inputs.
    pub(super) kept_foreign: bool,
    pub(super) left_out_series: bool,
    /// The names that relabeling has given outputs.
    pub(super) relabeled_names: BTreeSet<String>,
}

/// One output series in the range of a fold.
struct Computed {
    labels: Labels,
    output: Output,
    has_added_series: bool,
    zero: Option<SampleValue>,
    /// By interval: the value, or the increase of a total.
    values: Vec<Option<SampleValue>>,
    /// By interval, for a total: whether it has recent inputs.
    is_live: Vec<bool>,
}

/// How an output series is to be stored.
struct Difference {
    labels: Labels,
    /// All its samples in the range.
    samples: Vec<Point>,
    /// Those of them at times without a stored sample.
    missing: Vec<Point>,
    /// The first time at which another value or a staleness marker is stored.
    differs_from: Option<i64>,
    replaces_value: bool,
    /// Whether another writer's samples that it keeps lack some of its inputs.
    lacks_inputs: bool,
}

fn stored_samples(series: &SeriesData) -> Option<Vec<Point>> {
    Some((0..series.stamps.len()).map(|row| (series.stamps[row], value_at(series, row))).collect())
}

fn span(series: &SeriesData) -> Option<TimeRange> {
    let mut times = finite_samples(series, 0..series.stamps.len()).map(|(time, _)| time);
    let first = times.next()?;
    Some(TimeRange::closed(first, times.next_back().unwrap_or(first)))
}

/// The nearest rank, as in VictoriaMetrics.
fn quantile(sorted: &[f64], phi: f64) -> Option<SampleValue> {
    let last = sorted.len().checked_sub(1)?;
    Some(Float(sorted[(phi * last as f64).round() as usize]))
}

fn value_of(output: Output, cell: &Cell, zero: Option<&SampleValue>) -> Option<SampleValue> {
    match output {
        Output::RateAvg | Output::Avg => cell.sum.mean(),
        Output::Increase | Output::IncreasePrometheus => {
            cell.sum.value.as_ref().or(zero.filter(|_| cell.newest.is_some())).cloned()
        }
        _ => cell.sum.value.clone(),
    }
}

impl Aggregation {
    fn computed_series(&self, range: TimeRange, labels: &Labels, mut group: OutputGroup) -> Vec<Computed> {
        group.floats.iter_mut().for_each(|floats| floats.sort_by(f64::total_cmp));
        let mut all = Vec::new();
        for (output, cells) in self.outputs.iter().zip(&group.cells) {
            let mut newest = group.newest_before;
            let is_live = (1..).zip(cells).filter(|_| output.is_total()).map(|(number, cell): (i64, _)| {
                newest = newest.max(cell.newest);
                newest.is_some_and(|newest| range.after + number * self.interval - newest < self.linger())
            });
            let is_live: Vec<bool> = is_live.collect();

            let mut add = |labels: &Labels, values: Vec<Option<SampleValue>>| {
                all.extend(self.output_labels(labels, *output).map(|labels| Computed {
                    labels,
                    output: *output,
                    has_added_series: group.has_added_series,
                    zero: group.zero.clone(),
                    values,
                    is_live: is_live.clone(),
                }));
            };
            if *output == Output::Quantiles {
                for phi in &self.quantiles {
                    let values = group.floats.iter().map(|floats| quantile(floats, *phi));
                    add(&labels.with("quantile", &phi.to_string()), values.collect());
                }
            } else {
                add(labels, cells.iter().map(|cell| value_of(*output, cell, group.zero.as_ref())).collect());
            }
        }
        all
    }

    /// The output series of a fold. Before an edit of the relabeling, those that existed then have the values of that time.
    fn all_computed_series(&self, mut fold: InputFold, written: &mut Written) -> Vec<Computed> {
        let parts = std::mem::take(&mut fold.relabeled_parts);
        let mut all = self.storable_series(fold, written);
        for part in parts {
            let positions: HashMap<Labels, usize> =
                all.iter().map(|series| series.labels.clone()).zip(0..).collect();
            // The conflicts of a relabeling were reported while it was in force.
            for earlier in Arc::clone(&part.spec).storable_series(part, &mut Written::default()) {
                match positions.get(&earlier.labels) {
                    Some(position) => written.left_out_series |= all[*position].begin_with(earlier),
                    None => all.push(earlier),
                }
            }
        }
        all
    }

    /// The output series of a fold under this relabeling, without those that cannot be stored.
    fn storable_series(&self, fold: InputFold, written: &mut Written) -> Vec<Computed> {
        let input_names: HashSet<String> =
            fold.groups.keys().map(|group| group.metric_name().to_owned()).collect();
        let groups = fold.groups.into_iter().filter(|(_, group)| group.is_own);
        let mut all: Vec<Computed> =
            groups.flat_map(|(labels, group)| self.computed_series(fold.range, &labels, group)).collect();
        if self.output_relabeling.is_empty() && self.quantiles.is_empty() {
            return all;
        }

        let mut seen = HashSet::new();
        let repeated: HashSet<Labels> =
            all.iter().map(|series| &series.labels).filter(|labels| !seen.insert(*labels)).cloned().collect();
        let inputs = self.inputs();
        all.retain(|Computed { labels, .. }| {
            let problem = if repeated.contains(labels) {
                "several outputs have the labels"
            } else if input_names.contains(labels.metric_name())
                || inputs.iter().any(|matchers| matches_all(matchers, labels))
            {
                "a query would count both the inputs and the relabeled output"
            } else {
                written.relabeled_names.insert(labels.metric_name().to_owned());
                return true;
            };
            written.conflict.get_or_insert_with(|| format!("{problem} {labels:?}"));
            false
        });
        all
    }
}

/// Whether any output of `fold` has a stored sample in `range`.
pub(super) async fn has_stored(
    store: &dyn Store,
    spec: &Arc<Aggregation>,
    fold: InputFold,
    range: TimeRange,
) -> Result<bool, Failure> {
    let spec = Arc::clone(spec);
    let labels = move || {
        spec.all_computed_series(fold, &mut Written::default())
            .into_iter()
            .map(|series| series.labels)
            .collect()
    };
    Ok(!store.read(off_runtime(labels).await?, range, span).await?.is_empty())
}

/// What is stored of an output series.
struct Stored {
    /// From the end of the interval before the range.
    samples: Vec<Point>,
    /// The value of a total before the range.
    base: Option<SampleValue>,
    foreign: Option<TimeRange>,
}

impl Computed {
    /// Takes its first intervals from `earlier`. Returns whether that leaves some of its inputs out.
    fn begin_with(&mut self, earlier: Self) -> bool {
        let mut differs = false;
        for (own, theirs) in self.values.iter_mut().zip(earlier.values) {
            differs |=
                own.as_ref().is_some_and(|own| theirs.as_ref().is_none_or(|theirs| !own.is_close_to(theirs)));
            *own = theirs;
        }
        self.is_live.iter_mut().zip(earlier.is_live).for_each(|(own, theirs)| *own = theirs);
        self.zero = self.zero.take().or(earlier.zero);
        differs && self.has_added_series
    }

    /// A total that changes continues to the end of the range if it `extends`, so that a query of the present finds it even
    /// when all its senders lag.
    fn compare(self, stored: Stored, (range, interval): (TimeRange, i64), extends: bool) -> Difference {
        let mut difference = Difference {
            labels: self.labels,
            samples: Vec::new(),
            missing: Vec::new(),
            differs_from: None,
            replaces_value: false,
            lacks_inputs: false,
        };
        let hint = if self.output.is_total() { ResetHint::Unknown } else { ResetHint::Gauge };
        let mut total = stored.base;
        let mut had_value =
            stored.samples.first().is_some_and(|(time, value)| *time == range.after && !value.is_marker());
        let mut rest = stored.samples.into_iter().skip_while(|(time, _)| *time <= range.after).peekable();

        for (position, value) in self.values.into_iter().enumerate() {
            let end = range.after + (position as i64 + 1) * interval;
            let in_interval = std::iter::from_fn(|| rest.next_if(|(time, _)| *time <= end)).last();
            if stored.foreign.is_some_and(|span| span.after < end && end - interval < span.until) {
                let theirs =
                    in_interval.as_ref().map(|(_, value)| value.clone()).filter(SampleValue::is_finite);
                let base = total.as_ref().filter(|_| self.output.is_total());
                let own = value.map(|value| base.and_then(|base| base.plus(&value)).unwrap_or(value));
                let differs =
                    own.is_some_and(|own| theirs.as_ref().is_none_or(|theirs| !own.is_close_to(theirs)));
                difference.lacks_inputs |= differs && self.has_added_series;
                total = theirs.or(total);
                had_value = false;
                difference.samples.extend(in_interval);
                continue;
            }
            let old = in_interval.filter(|(time, _)| *time == end).map(|(_, value)| value);
            let old_value = old.clone().filter(|value| !value.is_marker());

            let new = if self.output.is_total() {
                let is_live = self.is_live[position];
                if let Some(zero) = self.zero.as_ref().filter(|_| is_live) {
                    // It starts again if the inputs have changed their type.
                    total = total
                        .filter(|total| value.is_none() || total.has_type_of(zero))
                        .or_else(|| Some(zero.clone()));
                }
                total = total.map(|total| value.and_then(|increase| total.plus(&increase)).unwrap_or(total));
                let has_changed = difference.differs_from.is_some() || !difference.missing.is_empty();
                total
                    .clone()
                    .filter(|_| is_live || old_value.is_some() || extends && has_changed)
                    .or(old_value.clone())
            } else if self.output == Output::SumLast {
                // A staleness marker that arrives late takes a value away.
                value
            } else {
                value.or(old_value.clone())
            };

            let has_value = new.is_some();
            match (new, old) {
                (Some(new), Some(old)) if new.is_close_to(&old) => {
                    total = Some(old.clone());
                    difference.samples.push((end, old));
                }
                (Some(new), old) => {
                    let sample = (end, new.with_hint(hint));
                    match old {
                        Some(_) => difference.differs_from = difference.differs_from.or(Some(end)),
                        None => difference.missing.push(sample.clone()),
                    }
                    difference.replaces_value |= old_value.is_some();
                    difference.samples.push(sample);
                }
                (None, Some(_)) => {
                    difference.samples.push((end, Float(stale_nan())));
                    difference.differs_from = difference.differs_from.or(old_value.is_some().then_some(end));
                    difference.replaces_value |= old_value.is_some();
                }
                (None, None) if had_value => {
                    difference.samples.push((end, Float(stale_nan())));
                    // Storage drops a marker inside a series that has continued, so its absence is no reason to write.
                    if !extends || !difference.missing.is_empty() {
                        difference.missing.push((end, Float(stale_nan())));
                    }
                }
                (None, None) => {}
            }
            had_value = has_value;
        }
        difference
    }
}

/// Writes the outputs of one fold.
pub(super) struct OutputWriter<'a> {
    pub(super) store: &'a dyn Store,
    pub(super) spec: &'a Arc<Aggregation>,
    pub(super) checkpoint: &'a Checkpoint,
    pub(super) purpose: Purpose<'a>,
}

impl OutputWriter<'_> {
    pub(super) async fn write(mut self, fold: InputFold) -> Result<Written, Failure> {
        let (spec, range) = (Arc::clone(self.spec), fold.range);
        let per_write = (MAX_SAMPLES / fold.intervals()).clamp(1, MAX_SERIES);
        let (mut all, mut written) = off_runtime(move || {
            let mut written = Written::default();
            let mut all = spec.all_computed_series(fold, &mut written);
            all.sort_unstable_by(|a, b| a.labels.cmp(&b.labels));
            (all, written)
        })
        .await?;

        while !all.is_empty() {
            let computed = all.split_off(all.len().saturating_sub(per_write));
            let stored = self.read_stored(&computed, range).await?;
            let mut spans = stored.iter().filter_map(|stored| stored.foreign);
            written.kept_foreign |= spans.any(|span| span.after < range.until && range.after < span.until);

            let (grid, extends) = ((range, self.spec.interval), matches!(self.purpose, Purpose::Revise));
            let compare = move |(series, stored): (Computed, Stored)| series.compare(stored, grid, extends);
            let differences =
                off_runtime(move || computed.into_iter().zip(stored).map(compare).collect()).await?;
            self.write_differences(differences, range, &mut written).await?;
        }
        Ok(written)
    }

    async fn read_stored(&mut self, computed: &[Computed], range: TimeRange) -> Result<Vec<Stored>, Failure> {
        let (store, start) = (self.store, self.checkpoint.start);
        let labels = || computed.iter().map(|series| series.labels.clone());
        let mut samples = store
            .read(labels().collect(), TimeRange::closed(range.after, range.until), stored_samples)
            .await?;

        let mut bases: HashMap<Labels, SampleValue> = HashMap::new();
        let totals = || computed.iter().filter(|series| series.output.is_total());
        for series in totals() {
            let first = samples.get(&series.labels).and_then(|samples| samples.first());
            let base = first.filter(|(time, value)| *time == range.after && value.is_finite());
            bases.extend(base.map(|(_, value)| (series.labels.clone(), value.clone())));
        }
        let idle = totals().filter(|series| series.zero.is_some() && !bases.contains_key(&series.labels));
        let idle = idle.map(|series| series.labels.clone()).collect();
        // A history that is still growing would overtake a total that continued it.
        let is_ahead_of_history = self.checkpoint.history_until.is_some() && range.after >= start;
        let oldest = if is_ahead_of_history { start } else { range.after - RESUMES_WITHIN };
        let found = store.newest(idle, TimeRange::closed(oldest, range.after)).await?;
        bases.extend(found.into_iter().map(|(labels, (_, value))| (labels, value)));

        if range.after == start && !self.checkpoint.earlier.is_empty() {
            // The totals of earlier versions lack the samples that were late at their time; their final parts do not.
            let settled =
                |labels: &Labels| labels.with(METRIC_NAME, &format!("{}{SETTLED}", labels.metric_name()));
            let names = totals().map(|series| settled(&series.labels)).collect();
            let mut found = store.newest(names, TimeRange::closed(start, start)).await?;
            for series in totals() {
                bases.extend(
                    found.remove(&settled(&series.labels)).map(|(_, value)| (series.labels.clone(), value)),
                );
            }
        }

        if let Purpose::History(spans) = &mut self.purpose {
            let unknown: Vec<Labels> = labels().filter(|labels| !spans.contains_key(labels)).collect();
            let mut found =
                store.read(unknown.clone(), TimeRange { after: range.after, until: start }, span).await?;
            spans.extend(unknown.into_iter().map(|labels| {
                let span = found.remove(&labels);
                (labels, span)
            }));
        }
        let stored = |series: &Computed| Stored {
            samples: samples.remove(&series.labels).unwrap_or_default(),
            base: bases.remove(&series.labels),
            foreign: match &self.purpose {
                Purpose::History(spans) => spans.get(&series.labels).copied().flatten(),
                _ => None,
            },
        };
        Ok(computed.iter().map(stored).collect())
    }

    async fn write_differences(
        &self,
        differences: Vec<Difference>,
        range: TimeRange,
        written: &mut Written,
    ) -> Result<(), Failure> {
        let (mut changed, mut added) = (Vec::new(), Vec::new());
        for difference in differences {
            written.left_out_series |= difference.lacks_inputs;
            if difference.replaces_value && matches!(self.purpose, Purpose::Append { may_replace: false }) {
                let labels = difference.labels;
                written.conflict.get_or_insert_with(|| {
                    format!("another entry, rule or sender writes the output {labels:?}")
                });
            } else if difference.differs_from.is_some() {
                changed.push(difference);
            } else if !difference.missing.is_empty() {
                added.push((difference.labels, difference.missing));
            }
        }

        let mode = if matches!(self.purpose, Purpose::Append { .. }) {
            WriteMode::Append
        } else {
            WriteMode::Backfill
        };
        let mut writes = vec![(added, mode)];
        let first_changes = changed
            .iter()
            .flat_map(|series| [series.differs_from, series.missing.first().map(|(time, _)| *time)]);
        if let Some(from) = first_changes.flatten().min() {
            written.replaced_series += changed.len();
            let tail = |mut series: Difference| {
                series.samples.retain(|(time, _)| *time >= from);
                (series.labels, series.samples)
            };
            writes.push((
                changed.into_iter().map(tail).collect(),
                WriteMode::Replace(TimeRange::closed(from, range.until)),
            ));
        }

        for (series, mode) in writes.into_iter().filter(|(series, _)| !series.is_empty()) {
            written.samples += series.iter().map(|(_, samples)| samples.len()).sum::<usize>();
            let rejection = self.store.write(series, mode).await?;
            written.rejection = written.rejection.take().or(rejection);
        }
        Ok(())
    }
}
