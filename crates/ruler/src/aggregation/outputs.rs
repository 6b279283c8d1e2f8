//! Turns the results of a stream aggregation into output series, compares them with the stored
//! series, and writes the difference.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use model::histogram::ResetHint;
use model::seam::SeriesData;
use model::{Failure, Labels, TimeRange, stale_nan};

use super::checkpoint::Checkpoint;
use super::fold::{AggregatedRange, Cell, OutputGroup};
use super::store::{AggregationStore, WriteMode, run_blocking};
use super::sum::{Point, sample_value_at, samples_without_nan_or_infinity};
use super::{Aggregation, AggregationOutput as Output, DAY, labels_match_all_matchers, legacy};
use crate::sample::SampleValue::{self, Float};

/// A stream aggregation's cumulative (`total`) output continues from its last value if its input
/// series reappear within this time, in ms.
const RESUMES_WITHIN: i64 = 30 * DAY;
/// The maximum number of series and of samples in one write.
const MAX_SERIES: usize = 5_000;
const MAX_SAMPLES: usize = 100_000;

/// For each output series that the aggregation has started to backfill, the time range of the
/// samples that something else (another aggregation, a rule or a remote write client) has already
/// stored in it.
pub(super) type ForeignSpans = HashMap<Labels, Option<TimeRange>>;

/// Why an aggregation computes a time range, which decides what happens to output samples that are
/// already stored.
pub(super) enum WritePurpose<'a> {
    /// Writes the aggregation's outputs for new intervals. Values already stored there are replaced
    /// only with `may_replace`, for example after an interrupted attempt.
    Append { may_replace: bool },
    /// Rewrites the outputs of intervals whose inputs have changed, replacing the stored values.
    Revise,
    /// Backfills the outputs of intervals from before the aggregation existed, keeping any stored
    /// values.
    History(&'a mut ForeignSpans),
}

/// The result of writing an aggregation's output series for a time range.
#[derive(Debug, Default)]
pub(super) struct WriteOutcome {
    /// The number of samples that were sent to storage.
    pub(super) samples: usize,
    pub(super) replaced_series: usize,
    /// The reason why storage rejected some of the aggregation's output samples. A retry may
    /// succeed.
    pub(super) rejection: Option<String>,
    /// The reason why some of the aggregation's output series cannot be stored at all, such as
    /// conflicting labels.
    pub(super) conflict: Option<String>,
    /// Whether values that another aggregation, a rule or a client had stored in the output series
    /// were kept. `left_out_series` says whether the kept values omit some of this aggregation's
    /// input series.
    pub(super) kept_foreign: bool,
    pub(super) left_out_series: bool,
    /// The metric names of the aggregation's output series after output relabeling.
    pub(super) relabeled_names: BTreeSet<String>,
}

/// One output series, computed for a range of aggregation intervals.
struct ComputedSeries {
    labels: Labels,
    output: Output,
    has_added_series: bool,
    /// The value at which a total without a stored value starts.
    zero: Option<SampleValue>,
    /// For each aggregation interval, the output's value or, for a cumulative (`total`) output, its
    /// increase in that interval.
    values: Vec<Option<SampleValue>>,
    /// For each aggregation interval of a cumulative (`total`) output, whether any input series had
    /// a recent sample.
    is_live: Vec<bool>,
}

/// The difference between a computed output series and the stored one.
struct SeriesDiff {
    labels: Labels,
    /// All samples that the aggregation's output series should have in the computed time range.
    samples: Vec<Point>,
    /// The computed output samples at whose timestamps nothing is stored yet.
    missing: Vec<Point>,
    /// The first timestamp at which the stored output series has a staleness marker or a value
    /// other than the computed one.
    differs_from: Option<i64>,
    replaces_value: bool,
    /// Whether this output series keeps samples that another aggregation, a rule or a client
    /// stored, and these omit some of this aggregation's input series.
    lacks_inputs: bool,
}

fn series_data_to_points(series: &SeriesData) -> Option<Vec<Point>> {
    Some(
        (0..series.timestamps.len())
            .map(|row| (series.timestamps[row], sample_value_at(series, row)))
            .collect(),
    )
}

fn time_range_of_finite_samples(series: &SeriesData) -> Option<TimeRange> {
    let mut times =
        samples_without_nan_or_infinity(series, 0..series.timestamps.len()).map(|(time, _)| time);
    let first = times.next()?;
    Some(TimeRange::from_inclusive_bounds(
        first,
        times.next_back().unwrap_or(first),
    ))
}

/// Returns the quantile `phi` by the nearest-rank method, as VictoriaMetrics does.
fn nearest_rank_quantile(sorted: &[f64], phi: f64) -> Option<SampleValue> {
    let last = sorted.len().checked_sub(1)?;
    Some(Float(sorted[(phi * last as f64).round() as usize]))
}

fn aggregated_value_for_interval(
    output: Output,
    cell: &Cell,
    zero: Option<&SampleValue>,
) -> Option<SampleValue> {
    match output {
        Output::RateAvg | Output::Avg => cell.sum.mean(),
        Output::Increase | Output::IncreasePrometheus => cell
            .sum
            .value
            .as_ref()
            .or(zero.filter(|_| cell.newest.is_some()))
            .cloned(),
        _ => cell.sum.value.clone(),
    }
}

impl Aggregation {
    fn compute_output_series_for_label_group(
        &self,
        range: TimeRange,
        labels: &Labels,
        mut group: OutputGroup,
    ) -> Vec<ComputedSeries> {
        group
            .floats
            .iter_mut()
            .for_each(|floats| floats.sort_by(f64::total_cmp));
        let mut computed = Vec::new();
        for (output, cells) in self.outputs.iter().zip(&group.cells) {
            let mut newest = group.newest_before;
            let is_live = (1..).zip(cells).filter(|_| output.is_running_total()).map(
                |(number, cell): (i64, _)| {
                    newest = newest.max(cell.newest);
                    newest.is_some_and(|newest| {
                        range.after + number * self.interval - newest < self.total_idle_timeout_ms()
                    })
                },
            );
            let is_live: Vec<bool> = is_live.collect();

            let mut add = |labels: &Labels, values: Vec<Option<SampleValue>>| {
                computed.extend(
                    self.output_labels(labels, *output)
                        .map(|labels| ComputedSeries {
                            labels,
                            output: *output,
                            has_added_series: group.has_added_series,
                            zero: group.zeros.iter().flatten().next().cloned(),
                            values,
                            is_live: is_live.clone(),
                        }),
                );
            };
            if *output == Output::Quantiles {
                for phi in &self.quantiles {
                    let values = group
                        .floats
                        .iter()
                        .map(|floats| nearest_rank_quantile(floats, *phi));
                    add(
                        &labels.with_label("quantile", &phi.to_string()),
                        values.collect(),
                    );
                }
            } else {
                add(
                    labels,
                    (cells.iter().zip(&group.zeros))
                        .map(|(cell, zero)| {
                            aggregated_value_for_interval(*output, cell, zero.as_ref())
                        })
                        .collect(),
                );
            }
        }
        computed
    }

    /// Returns the output series for the aggregated inputs. If the aggregation's relabeling rules
    /// were edited, values from before the edit are computed with the earlier rules, for the series
    /// that existed then.
    fn compute_output_series(
        &self,
        mut fold: AggregatedRange,
        written: &mut WriteOutcome,
    ) -> Vec<ComputedSeries> {
        let parts = std::mem::take(&mut fold.relabeled_parts);
        let mut computed = self.compute_outputs_without_label_conflicts(fold, written);
        for part in parts {
            let positions: HashMap<Labels, usize> = computed
                .iter()
                .map(|series| series.labels.clone())
                .zip(0..)
                .collect();
            // Discard the label conflicts that arise under the aggregation's earlier relabeling
            // rules. They were reported while those rules were in force.
            for earlier in Arc::clone(&part.spec)
                .compute_outputs_without_label_conflicts(part, &mut WriteOutcome::default())
            {
                match positions.get(&earlier.labels) {
                    Some(position) => {
                        written.left_out_series |=
                            computed[*position].overlay_values_of_earlier_relabeling(earlier)
                    }
                    None => computed.push(earlier),
                }
            }
        }
        computed
    }

    /// Returns the aggregation's output series after its output relabeling, except those whose
    /// labels conflict with another series.
    fn compute_outputs_without_label_conflicts(
        &self,
        fold: AggregatedRange,
        written: &mut WriteOutcome,
    ) -> Vec<ComputedSeries> {
        let input_names: HashSet<String> = fold
            .groups
            .keys()
            .map(|group| group.metric_name().to_owned())
            .collect();
        let groups = fold.groups.into_iter().filter(|(_, group)| group.is_own);
        let mut computed: Vec<ComputedSeries> = groups
            .flat_map(|(labels, group)| {
                self.compute_output_series_for_label_group(fold.range, &labels, group)
            })
            .collect();
        if self.output_relabeling.is_empty() && self.quantiles.is_empty() {
            return computed;
        }

        let mut seen = HashSet::new();
        let duplicates: HashSet<Labels> = computed
            .iter()
            .map(|series| &series.labels)
            .filter(|labels| !seen.insert(*labels))
            .cloned()
            .collect();
        let inputs = self.input_selectors();
        computed.retain(|ComputedSeries { labels, .. }| {
            let problem = if duplicates.contains(labels) {
                "several outputs have the labels"
            } else if input_names.contains(labels.metric_name())
                || inputs
                    .iter()
                    .any(|matchers| labels_match_all_matchers(matchers, labels))
            {
                "a query would count both the inputs and the relabeled output"
            } else {
                written
                    .relabeled_names
                    .insert(labels.metric_name().to_owned());
                return true;
            };
            written
                .conflict
                .get_or_insert_with(|| format!("{problem} {labels:?}"));
            false
        });
        computed
    }
}

/// Returns whether any output series of the aggregation result `fold` has a stored sample in
/// `range`.
pub(super) async fn has_stored_aggregation_output_samples(
    store: &dyn AggregationStore,
    spec: &Arc<Aggregation>,
    fold: AggregatedRange,
    range: TimeRange,
) -> Result<bool, Failure> {
    let spec = Arc::clone(spec);
    let labels = move || {
        spec.compute_output_series(fold, &mut WriteOutcome::default())
            .into_iter()
            .map(|series| series.labels)
            .collect()
    };
    Ok(!store
        .read_and_map_series(
            run_blocking(labels).await?,
            range,
            time_range_of_finite_samples,
        )
        .await?
        .is_empty())
}

/// What storage already holds of one output series of a stream aggregation.
struct StoredSeries {
    /// The stored samples of the output series, from the last timestamp before the computed range
    /// onwards.
    samples: Vec<Point>,
    /// The value of a cumulative (`total`) output just before the computed time range, from which
    /// it continues.
    base: Option<SampleValue>,
    foreign_span: Option<TimeRange>,
}

impl ComputedSeries {
    /// Replaces the values of the first intervals with those of `earlier`, the same output series
    /// as computed before the aggregation's relabeling rules were edited. Returns whether the
    /// replaced values omit input series that the current rules include.
    fn overlay_values_of_earlier_relabeling(&mut self, earlier: Self) -> bool {
        let mut differs = false;
        for (own, theirs) in self.values.iter_mut().zip(earlier.values) {
            differs |= own.as_ref().is_some_and(|own| {
                theirs
                    .as_ref()
                    .is_none_or(|theirs| !own.is_close_to(theirs))
            });
            *own = theirs;
        }
        self.is_live
            .iter_mut()
            .zip(earlier.is_live)
            .for_each(|(own, theirs)| *own = theirs);
        self.zero = self.zero.take().or(earlier.zero);
        differs && self.has_added_series
    }

    /// Compares the computed output series with its stored samples. With `extend_totals`, a
    /// cumulative (`total`) output that has changed gets samples up to the end of the range, so
    /// that a query at the current time finds it even if all its input series lag.
    fn diff_with_stored(
        self,
        stored: StoredSeries,
        (range, interval): (TimeRange, i64),
        extend_totals: bool,
    ) -> SeriesDiff {
        let mut difference = SeriesDiff {
            labels: self.labels,
            samples: Vec::new(),
            missing: Vec::new(),
            differs_from: None,
            replaces_value: false,
            lacks_inputs: false,
        };

        let hint = if self.output.is_running_total() {
            ResetHint::Unknown
        } else {
            ResetHint::Gauge
        };
        let mut total = stored.base;
        let mut had_value = stored
            .samples
            .first()
            .is_some_and(|(time, value)| *time == range.after && !value.is_stale_marker());
        let mut rest = stored
            .samples
            .into_iter()
            .skip_while(|(time, _)| *time <= range.after)
            .peekable();

        for (position, value) in self.values.into_iter().enumerate() {
            let end = range.after + (position as i64 + 1) * interval;
            let in_interval = std::iter::from_fn(|| rest.next_if(|(time, _)| *time <= end)).last();
            if stored
                .foreign_span
                .is_some_and(|span| span.after < end && end - interval < span.until)
            {
                let foreign_value = in_interval
                    .as_ref()
                    .map(|(_, value)| value.clone())
                    .filter(SampleValue::is_finite);
                let base = total.as_ref().filter(|_| self.output.is_running_total());
                let own_value = value.map(|value| match base {
                    Some(base) => base.total_after(&value),
                    None => value,
                });
                let differs = own_value.is_some_and(|own_value| {
                    foreign_value
                        .as_ref()
                        .is_none_or(|foreign_value| !own_value.is_close_to(foreign_value))
                });
                difference.lacks_inputs |= differs && self.has_added_series;
                total = foreign_value.or(total);
                had_value = false;
                difference.samples.extend(in_interval);
                continue;
            }

            let old = in_interval
                .filter(|(time, _)| *time == end)
                .map(|(_, value)| value);
            let old_value = old.clone().filter(|value| !value.is_stale_marker());

            let new = if self.output.is_running_total() {
                let is_live = self.is_live[position];
                total = total.or_else(|| self.zero.clone().filter(|_| is_live));
                if let Some(increase) = value {
                    total = total.map(|total| total.total_after(&increase));
                }
                let has_changed =
                    difference.differs_from.is_some() || !difference.missing.is_empty();
                total
                    .clone()
                    .filter(|_| is_live || old_value.is_some() || extend_totals && has_changed)
                    .or(old_value.clone())
            } else if self.output == Output::SumLast {
                // Do not fall back to the stored `sum_last` value: an input's staleness marker that
                // arrives late must be able to remove it.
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
                    let sample = (end, new.with_reset_hint(hint));
                    match old {
                        Some(_) => difference.differs_from = difference.differs_from.or(Some(end)),
                        None => difference.missing.push(sample.clone()),
                    }
                    difference.replaces_value |= old_value.is_some();
                    difference.samples.push(sample);
                }
                (None, Some(_)) => {
                    difference.samples.push((end, Float(stale_nan())));
                    difference.differs_from = difference
                        .differs_from
                        .or(old_value.is_some().then_some(end));
                    difference.replaces_value |= old_value.is_some();
                }
                (None, None) if had_value => {
                    difference.samples.push((end, Float(stale_nan())));
                    // Storage drops a staleness marker that is followed by further samples of its
                    // series. A missing marker is therefore expected, and alone is no reason to
                    // write the series.
                    if !extend_totals || !difference.missing.is_empty() {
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

/// Writes the output series of one aggregated time range to storage.
pub(super) struct OutputWriter<'a> {
    pub(super) store: &'a dyn AggregationStore,
    pub(super) spec: &'a Arc<Aggregation>,
    pub(super) checkpoint: &'a Checkpoint,
    pub(super) purpose: WritePurpose<'a>,
}

impl OutputWriter<'_> {
    pub(super) async fn write_output_series(
        mut self,
        fold: AggregatedRange,
    ) -> Result<WriteOutcome, Failure> {
        let spec = Arc::clone(self.spec);
        let range = fold.range;
        let series_per_write = (MAX_SAMPLES / fold.interval_count()).clamp(1, MAX_SERIES);
        let (mut remaining, mut written) = run_blocking(move || {
            let mut written = WriteOutcome::default();
            let mut remaining = spec.compute_output_series(fold, &mut written);
            remaining.sort_unstable_by(|a, b| a.labels.cmp(&b.labels));
            (remaining, written)
        })
        .await?;

        while !remaining.is_empty() {
            let computed = remaining.split_off(remaining.len().saturating_sub(series_per_write));
            let stored = self.read_stored_series(&computed, range).await?;
            let mut spans = stored.iter().filter_map(|stored| stored.foreign_span);
            written.kept_foreign |=
                spans.any(|span| span.after < range.until && range.after < span.until);

            let grid = (range, self.spec.interval);
            let extend_totals = matches!(self.purpose, WritePurpose::Revise);
            let compare = move |(series, stored): (ComputedSeries, StoredSeries)| {
                series.diff_with_stored(stored, grid, extend_totals)
            };
            let differences =
                run_blocking(move || computed.into_iter().zip(stored).map(compare).collect())
                    .await?;
            self.write_changed_output_series(differences, range, &mut written)
                .await?;
        }
        Ok(written)
    }

    async fn read_stored_series(
        &mut self,
        computed: &[ComputedSeries],
        range: TimeRange,
    ) -> Result<Vec<StoredSeries>, Failure> {
        let store = self.store;
        let start = self.checkpoint.start;
        let labels = || computed.iter().map(|series| series.labels.clone());
        let mut samples = store
            .read_and_map_series(
                labels().collect(),
                TimeRange::from_inclusive_bounds(range.after, range.until),
                series_data_to_points,
            )
            .await?;

        let mut bases: HashMap<Labels, SampleValue> = HashMap::new();
        let totals = || {
            computed
                .iter()
                .filter(|series| series.output.is_running_total())
        };
        for series in totals() {
            let first = samples
                .get(&series.labels)
                .and_then(|samples| samples.first());
            let base = first.filter(|(time, value)| *time == range.after && value.is_finite());
            bases.extend(base.map(|(_, value)| (series.labels.clone(), value.clone())));
        }

        let idle =
            totals().filter(|series| series.zero.is_some() && !bases.contains_key(&series.labels));
        let idle = idle.map(|series| series.labels.clone()).collect();
        // While older intervals are still being backfilled, a cumulative (`total`) output must not
        // continue from a backfilled value. Later backfilled values would exceed it, which would
        // look like a counter reset.
        let is_ahead_of_history = self.checkpoint.history_until.is_some() && range.after >= start;
        let oldest = if is_ahead_of_history {
            start
        } else {
            range.after - RESUMES_WITHIN
        };
        let latest = store
            .newest_samples(idle, TimeRange::from_inclusive_bounds(oldest, range.after))
            .await?;
        bases.extend(
            latest
                .into_iter()
                .map(|(labels, (_, value))| (labels, value)),
        );

        if range.after == start && !self.checkpoint.predecessor_selectors.is_empty() {
            let totals = totals().map(|series| series.labels.clone()).collect();
            bases.extend(legacy::read_settled_totals(store, totals, start).await?);
        }

        if let WritePurpose::History(spans) = &mut self.purpose {
            let unknown: Vec<Labels> = labels()
                .filter(|labels| !spans.contains_key(labels))
                .collect();
            let mut latest = store
                .read_and_map_series(
                    unknown.clone(),
                    TimeRange {
                        after: range.after,
                        until: start,
                    },
                    time_range_of_finite_samples,
                )
                .await?;
            spans.extend(unknown.into_iter().map(|labels| {
                let span = latest.remove(&labels);
                (labels, span)
            }));
        }

        let stored = |series: &ComputedSeries| StoredSeries {
            samples: samples.remove(&series.labels).unwrap_or_default(),
            base: bases.remove(&series.labels),
            foreign_span: match &self.purpose {
                WritePurpose::History(spans) => spans.get(&series.labels).copied().flatten(),
                _ => None,
            },
        };
        Ok(computed.iter().map(stored).collect())
    }

    async fn write_changed_output_series(
        &self,
        differences: Vec<SeriesDiff>,
        range: TimeRange,
        written: &mut WriteOutcome,
    ) -> Result<(), Failure> {
        let mut changed = Vec::new();
        let mut added = Vec::new();
        for difference in differences {
            written.left_out_series |= difference.lacks_inputs;
            if difference.replaces_value
                && matches!(self.purpose, WritePurpose::Append { may_replace: false })
            {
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

        let mode = if matches!(self.purpose, WritePurpose::Append { .. }) {
            WriteMode::Append
        } else {
            WriteMode::Backfill
        };
        let mut writes = vec![(added, mode)];

        let first_changes = changed.iter().flat_map(|series| {
            [
                series.differs_from,
                series.missing.first().map(|(time, _)| *time),
            ]
        });
        if let Some(from) = first_changes.flatten().min() {
            written.replaced_series += changed.len();
            let tail = |mut series: SeriesDiff| {
                series.samples.retain(|(time, _)| *time >= from);
                (series.labels, series.samples)
            };
            writes.push((
                changed.into_iter().map(tail).collect(),
                WriteMode::Replace(TimeRange::from_inclusive_bounds(from, range.until)),
            ));
        }

        for (series, mode) in writes.into_iter().filter(|(series, _)| !series.is_empty()) {
            written.samples += series
                .iter()
                .map(|(_, samples)| samples.len())
                .sum::<usize>();
            let rejection = self.store.write_samples(series, mode).await?;
            written.rejection = written.rejection.take().or(rejection);
        }
        Ok(())
    }
}
