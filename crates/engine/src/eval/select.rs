//! Selectors: reading series, and the sample that an instant selector sees at each step.

use std::ops::Range;
use std::sync::Arc;

use model::seam::{Projection, SelectRequest, SeriesData, Windows};
use model::{Matcher, TimeRange, is_stale};
use promql::ast::{Extended, Span};

use super::{Evaluator, Sink};
use crate::EvalError;
use crate::annotations::Annotations;
use crate::column::{Column, histogram_bytes, is_missing_value_marker};
use crate::histogram::is_counter_reset;
use crate::plan::{Select, TimeShift};
use crate::steps::StepCounts;
use crate::window::{TimedHistogram, interpolate_between_float_samples, interpolate_histograms};

/// Which property of a sample (value, timestamp or start timestamp) an instant selector yields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SampleProperty {
    /// The selector yields the sample's value.
    Value,
    /// The selector yields the sample's timestamp in seconds.
    Time,
    /// The selector yields the sample's start timestamp in seconds, or 0 if it is unknown.
    Start,
}

/// The cost of looking up a series, expressed as the equivalent number of samples read.
const SERIES_WORK: u64 = 64;
/// The number of samples to accumulate before updating the budget's counter, which threads share.
const SAMPLE_COUNT_BATCH: u64 = 16_384;

/// The options with which an evaluator reads series.
#[derive(Clone, Copy, Default)]
pub(crate) struct SelectOptions<'a> {
    /// The only labels that the query needs; `None` for all labels.
    pub(super) labels: Option<&'a Arc<[String]>>,
    /// A callback that is given the amount of work done for each series read, measured in samples.
    pub(super) progress: Option<&'a dyn Fn(u64)>,
    /// Whether the engine has already tried to distribute an enclosing PromQL expression over the
    /// shards, successfully or not.
    pub(super) sharding_attempted: bool,
}

impl Evaluator<'_> {
    /// Calls `each` for every matching series, with its samples in `range`.
    pub(super) fn read_series(
        &self,
        matchers: &[Matcher],
        range: TimeRange,
        each: &mut dyn FnMut(&mut SeriesData) -> Result<(), EvalError>,
    ) -> Result<(), EvalError> {
        self.read_series_with_projection_hints(matchers, range, (false, None), each)
    }

    /// Calls `each` for every matching series, and passes the storage hints on which labels and
    /// samples are needed. With `newest_only`, the last sample of each series suffices.
    fn read_series_with_projection_hints(
        &self,
        matchers: &[Matcher],
        range: TimeRange,
        (newest_only, windows): (bool, Option<Windows>),
        each: &mut dyn FnMut(&mut SeriesData) -> Result<(), EvalError>,
    ) -> Result<(), EvalError> {
        let selectors = self.ctx.restriction.restrict_selector(matchers);
        for (alternative, matchers) in selectors.into_iter().enumerate() {
            let request = SelectRequest {
                tenant: self.ctx.tenant.clone(),
                matchers,
                range,
                budget: Arc::clone(&self.ctx.budget),
            };
            // Only all its labels show whether a series has been read for an earlier alternative.
            let labels = self.select_options.labels.filter(|_| alternative == 0);
            let projection = Projection {
                labels: labels.cloned(),
                newest: newest_only,
                windows,
            };
            self.read_series_of_alternative(alternative, &request, &projection, each)?;
        }
        Ok(())
    }

    /// Calls `each` for the series of `request` that no earlier alternative of the restriction allows.
    fn read_series_of_alternative(
        &self,
        alternative: usize,
        request: &SelectRequest,
        projection: &Projection,
        each: &mut dyn FnMut(&mut SeriesData) -> Result<(), EvalError>,
    ) -> Result<(), EvalError> {
        let mut series = self.source.select_with_projection(request, projection)?;

        let mut data = SeriesData::default();
        let mut uncounted = 0;
        let mut uncounted_series = 0;
        while series.next_series(&mut data)? {
            self.ctx.budget.check_cancellation_and_limits()?;
            let samples = data.timestamps.len() as u64;
            self.ctx
                .budget
                .charge_shared_thread_work(self.num_steps() as u64)?;
            if let Some(progress) = self.select_options.progress {
                progress(SERIES_WORK + samples);
            }

            if samples > 0 && !(self.ctx.restriction).is_allowed_before(alternative, &data.labels) {
                uncounted_series += 1;
                uncounted += if projection.newest { 1 } else { samples };
                uncounted += data
                    .omitted
                    .iter()
                    .map(|(_, count)| *count as u64)
                    .sum::<u64>();
                each(&mut data)?;
            }
            if uncounted >= SAMPLE_COUNT_BATCH {
                let budget = &self.ctx.budget;
                budget.count_samples(std::mem::take(&mut uncounted));
                budget.count_series(std::mem::take(&mut uncounted_series));
            }
        }
        self.ctx.budget.count_samples(uncounted);
        self.ctx.budget.count_series(uncounted_series);
        Ok(())
    }

    /// Calls `each` for every series of a selector. With `newest_only`, only the last sample of
    /// each series is needed.
    pub(super) fn read_selector_series(
        &self,
        select: &Select,
        range: TimeRange,
        (newest_only, windows): (bool, Option<Windows>),
        each: &mut dyn FnMut(&mut SeriesData) -> Result<(), EvalError>,
    ) -> Result<(), EvalError> {
        self.read_series_with_projection_hints(
            &select.matchers,
            range,
            (newest_only && !select.histogram_stats_only, windows),
            &mut |data| {
                if select.histogram_stats_only && !data.histograms.is_empty() {
                    fill_reset_hints(data);
                }
                each(data)
            },
        )
    }

    /// Evaluates an instant selector.
    pub(super) fn evaluate_instant_selector(
        &self,
        select: &Select,
        span: Span,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        self.evaluate_instant_selector_value_or_timestamp(select, SampleProperty::Value, span, sink)
    }

    /// Evaluates an instant selector, with `property` of each sample as the value.
    pub(super) fn evaluate_instant_selector_value_or_timestamp(
        &self,
        select: &Select,
        property: SampleProperty,
        span: Span,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let lookback = self.ctx.lookback_ms;
        let smoothed = select.extended == Extended::Smoothed && property == SampleProperty::Value;
        let first = select.time.evaluation_time_for_step(self.grid.start);
        let last = select
            .time
            .evaluation_time_for_step(self.grid.last_step_time());
        let until = if smoothed {
            last.saturating_add(lookback)
        } else {
            last
        };
        let range = TimeRange {
            after: first.saturating_sub(lookback),
            until,
        };

        let mut column = Column::default();
        let windows = Windows::new((first, last), self.grid.step, lookback).filter(|_| !smoothed);
        self.read_selector_series(select, range, (first == until, windows), &mut |data| {
            let lookahead = if smoothed { lookback } else { 0 };
            let steps = self.steps_that_see_series(data, select.time, lookahead);
            column.reset(data.labels.clone(), steps);
            if smoothed {
                self.with_annotations(|annotations| {
                    self.fill_column_with_smoothed_samples(
                        select,
                        data,
                        &mut column,
                        annotations,
                        span,
                    )
                });
            } else {
                self.fill_steps_with_latest_sample_in_lookback(select, data, property, &mut column);
            }

            if let Some(counts) = self.per_step_sample_counts() {
                for step in column.steps().filter(|step| column.has_value(*step)) {
                    let weight = column
                        .histogram_at(step)
                        .map_or(1, |h| histogram_sample_weight(h));
                    counts.add_samples(step, weight, weight);
                }
            }
            if column.is_empty() {
                Ok(())
            } else {
                sink(&mut column)
            }
        })
    }

    /// Returns a span outside which an instant selector sees no sample of `data`.
    pub(super) fn steps_that_see_series(
        &self,
        data: &SeriesData,
        shift: TimeShift,
        lookahead: i64,
    ) -> Range<usize> {
        match (data.timestamps.first(), data.timestamps.last()) {
            (Some(first), Some(last)) => {
                self.steps_that_see((*first, *last), shift, (self.ctx.lookback_ms, lookahead))
            }
            _ => 0..0,
        }
    }

    /// Returns the per-step sample counts, if they were requested and this evaluator uses the
    /// query's top-level grid.
    pub(super) fn per_step_sample_counts(&self) -> Option<&StepCounts> {
        self.ctx
            .step_counts
            .as_deref()
            .filter(|counts| counts.step_grid() == self.grid)
    }

    fn fill_steps_with_latest_sample_in_lookback(
        &self,
        select: &Select,
        data: &SeriesData,
        property: SampleProperty,
        column: &mut Column,
    ) {
        let lookback = self.ctx.lookback_ms;
        let timestamps = data.timestamps.as_slice();
        let steps = self.steps_with_times(column.steps());
        if data.histograms.is_empty() && property == SampleProperty::Value {
            // `ABSENT` is the staleness marker, so stale samples can be copied like any value.
            let mut next = 0;
            for (out, (_, time)) in column.floats.iter_mut().zip(steps) {
                let time = select.time.evaluation_time_for_step(time);
                while next < timestamps.len() && timestamps[next] <= time {
                    next += 1;
                }
                if next > 0 && timestamps[next - 1] > time.saturating_sub(lookback) {
                    *out = data.values[next - 1];
                }
            }
            return;
        }

        let mut next = 0;
        let mut next_histogram = 0;
        for (step, time) in steps {
            let time = select.time.evaluation_time_for_step(time);
            while next < timestamps.len() && timestamps[next] <= time {
                next += 1;
            }
            if next == 0 || timestamps[next - 1] <= time.saturating_sub(lookback) {
                continue;
            }

            let index = next - 1;
            while data
                .histograms
                .get(next_histogram)
                .is_some_and(|(position, _)| (*position as usize) < index)
            {
                next_histogram += 1;
            }
            let histogram = data
                .histograms
                .get(next_histogram)
                .filter(|(position, _)| *position as usize == index);
            let stale =
                histogram.map_or_else(|| is_stale(data.values[index]), |(_, h)| h.is_stale());
            if stale {
                continue;
            }

            match (property, histogram) {
                (SampleProperty::Value, None) => column.set_float(step, data.values[index]),
                (SampleProperty::Value, Some((_, histogram))) => {
                    column.set_histogram(step, Arc::clone(histogram))
                }
                (SampleProperty::Time, _) => {
                    column.set_float(step, timestamps[index] as f64 / 1000.0)
                }
                (SampleProperty::Start, _) => {
                    let start = data.starts.get(index).copied();
                    let start = start.map_or(0, model::seam::user_visible_start_timestamp);
                    column.set_float(step, start as f64 / 1000.0);
                }
            }
        }
        debug_assert!(
            data.values.len() == timestamps.len(),
            "one value per timestamp"
        );
    }

    /// Fills `column` for a `smoothed` selector, by interpolating between the samples around each
    /// step.
    fn fill_column_with_smoothed_samples(
        &self,
        select: &Select,
        data: &SeriesData,
        column: &mut Column,
        annotations: &mut Annotations,
        span: Span,
    ) {
        let lookback = self.ctx.lookback_ms;
        let mut histograms: Vec<TimedHistogram> = Vec::new();
        let mut floats: Vec<(i64, f64)> = Vec::new();
        let mut histograms_left = data.histograms.iter().peekable();
        for (index, (time, value)) in data.timestamps.iter().zip(&data.values).enumerate() {
            if let Some((_, h)) =
                histograms_left.next_if(|(position, _)| *position as usize == index)
            {
                if !h.is_stale() {
                    histograms.push(TimedHistogram {
                        time: *time,
                        value: Arc::clone(h),
                    });
                }
            } else if !is_missing_value_marker(*value) {
                floats.push((*time, *value));
            }
        }

        for (step, time) in self.steps_with_times(column.steps()) {
            let time = select.time.evaluation_time_for_step(time);
            let after = time.saturating_sub(lookback);
            let until = time.saturating_add(lookback);
            let near_floats = slice_items_in_time_range(&floats, after, until, |p| p.0);
            let near_histograms = slice_items_in_time_range(&histograms, after, until, |p| p.time);

            match (near_floats.is_empty(), near_histograms.is_empty()) {
                (true, true) => {}
                (false, false) => {
                    annotations.add_mixed_floats_histograms_warning(data.labels.metric_name(), span)
                }
                (false, true) => {
                    let next = near_floats.partition_point(|p| p.0 < time);
                    match (
                        next.checked_sub(1).map(|index| near_floats[index]),
                        near_floats.get(next),
                    ) {
                        (_, Some(exact)) if exact.0 == time => column.set_float(step, exact.1),
                        (Some(before), Some(after)) => {
                            let value =
                                interpolate_between_float_samples(before, *after, time, false);
                            column.set_float(step, value);
                        }
                        (Some(before), None) => column.set_float(step, before.1),
                        (None, _) => {}
                    }
                }
                (true, false) => {
                    let name = data.labels.metric_name();
                    if let Some(h) =
                        smoothed_histogram_at(near_histograms, time, name, annotations, span)
                    {
                        column.set_histogram(step, Arc::new(h));
                    }
                }
            }
        }
    }
}

/// Returns the number of samples that a histogram counts as, based on its size as in Prometheus.
pub(super) fn histogram_sample_weight(h: &model::Histogram) -> u64 {
    (histogram_bytes(h) as u64 / 16).max(1)
}

/// Replaces unknown reset hints by detecting resets from the counts, from the second histogram on.
fn fill_reset_hints(data: &mut SeriesData) {
    use model::histogram::ResetHint::{NotReset, Reset, Unknown};
    let mut previous: Option<Arc<model::Histogram>> = None;
    for (_, h) in data.histograms.iter_mut().filter(|(_, h)| !h.is_stale()) {
        let original = Arc::clone(h);
        if let Some(previous) = previous.filter(|_| h.reset_hint == Unknown) {
            let hint = if is_counter_reset(h, &previous) {
                Reset
            } else {
                NotReset
            };
            *h = Arc::new(model::Histogram {
                reset_hint: hint,
                ..(**h).clone()
            });
        }
        previous = Some(original);
    }
}

/// Returns the slice of `items`, which are sorted by time, whose times are in the range
/// `(after, until]`.
fn slice_items_in_time_range<T>(
    items: &[T],
    after: i64,
    until: i64,
    time: impl Fn(&T) -> i64,
) -> &[T] {
    let from = items.partition_point(|p| time(p) <= after);
    let to = items.partition_point(|p| time(p) <= until);
    &items[from..to.max(from)]
}

fn smoothed_histogram_at(
    near: &[TimedHistogram],
    time: i64,
    name: &str,
    annotations: &mut Annotations,
    span: Span,
) -> Option<model::Histogram> {
    use model::histogram::ResetHint::{Gauge, Unknown};
    let next = near.partition_point(|p| p.time < time);
    match (next.checked_sub(1).map(|at| &near[at]), near.get(next)) {
        (_, Some(exact)) if exact.time == time => Some((*exact.value).clone()),
        (Some(before), Some(after)) => {
            let is_counter = before.value.reset_hint != Gauge || after.value.reset_hint != Gauge;
            let mixed = before.value.has_custom_buckets() != after.value.has_custom_buckets();
            let reset = is_counter && !mixed && is_counter_reset(&after.value, &before.value);
            let interpolated = if mixed {
                Err(crate::histogram::Incompatible)
            } else {
                interpolate_histograms(before, after, time, reset, annotations, span)
            };
            if interpolated.is_err() {
                annotations.add_mixed_bucket_schemas_warning(name, span);
            }
            interpolated.ok()
        }
        (Some(before), None) => {
            let mut h = (*before.value).clone();
            h.reset_hint = Unknown;
            Some(h)
        }
        (None, _) => None,
    }
}
