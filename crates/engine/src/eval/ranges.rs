//! Range functions: windows that slide over each series in one pass, with samples from a selector
//! or a subquery.

use std::ops::Range;

use model::seam::Windows;
use model::{Labels, StepGrid, TimeRange};
use promql::ast::{Extended, Span};
use promql::functions::RangeFn;

use super::float_windows::{FloatWindows, WindowSlide};
use super::meter::Meter;
use super::select::histogram_sample_weight;
use super::split::{OmittedSamples, SplitSamples};
use super::{Evaluator, Sink};
use crate::EvalError;
use crate::column::{ABSENT, Charge, Column};
use crate::plan::{Call, Kind, Node, SubqueryNode};
use crate::steps::StepCounts;
use crate::window::{AnnotationSite, Evaluate as _, Window};

/// The estimated cost of evaluating one histogram sample in a window, as a number of float samples.
/// It only affects how often the query budget is checked.
const HISTOGRAM_WORK: usize = 64;

/// The state of one range function call, reused for all its series.
struct RangeCallState<'r> {
    func: RangeFn,
    /// The scalar arguments of the range function, each with one value per step.
    params: Vec<Vec<f64>>,
    slide: WindowSlide,
    span: Span,
    all_args: Span,
    samples: SplitSamples,
    float_windows: FloatWindows,
    scratch: Vec<f64>,
    step_params: Vec<f64>,
    column: Column,
    /// The last metric name that got the "might not be a counter" annotation.
    last_annotated_name: String,
    sink: &'r mut Sink<'r>,
}

impl Evaluator<'_> {
    /// Evaluates a call of a range function.
    pub(super) fn evaluate_range_function_call(
        &self,
        call: &Call,
        func: RangeFn,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let Some(range_arg) = call
            .args
            .iter()
            .position(|a| matches!(a.kind, Kind::Matrix(..) | Kind::Subquery(_)))
        else {
            return Err(EvalError::Invalid(format!(
                "expected a range vector in call to function {:?}",
                call.function.name
            )));
        };
        self.evaluate_merging_duplicate_label_sets(&call.args[range_arg], sink, |sink| {
            self.evaluate_range_function_per_series(call, range_arg, func, sink)
        })
    }

    fn evaluate_range_function_per_series(
        &self,
        call: &Call,
        range_arg: usize,
        func: RangeFn,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let mut params = Vec::with_capacity(call.args.len() - 1);
        for (_, arg) in call
            .args
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != range_arg)
        {
            params.push(self.evaluate_scalar(arg)?);
        }
        let spans = || call.args.iter().map(|a| a.span);
        let all_args = Span {
            start: spans().map(|s| s.start).min().unwrap_or(0),
            end: spans().map(|s| s.end).max().unwrap_or(0),
        };

        let mut charge = Charge::new(&self.ctx.budget);
        charge.reserve_memory(FloatWindows::memory_bytes(self.num_steps()))?;
        let mut forward = |column: &mut Column| sink(column);
        let mut state = RangeCallState {
            func,
            params,
            slide: self.build_sliding_range_window(
                &call.args[range_arg],
                call.function.name,
                func,
            )?,
            span: call.args[0].span,
            all_args,
            samples: SplitSamples::default(),
            float_windows: FloatWindows::default(),
            scratch: Vec::new(),
            step_params: Vec::new(),
            column: Column::default(),
            last_annotated_name: String::new(),
            sink: &mut forward,
        };

        match &call.args[range_arg].kind {
            Kind::Matrix(select, _) => {
                let with_starts =
                    self.ctx.features.use_start_timestamps && func.uses_start_timestamps();
                let is_increase =
                    matches!(func, RangeFn::Rate | RangeFn::Increase | RangeFn::Delta)
                        && !with_starts
                        && self.per_step_sample_counts().is_none();
                let windows = self.range_windows_read_hint(state.slide, is_increase);
                self.read_selector_series(
                    select,
                    self.time_range_of_all_steps(state.slide),
                    (false, windows),
                    &mut |data| {
                        state.samples.take_samples_from_series(data, with_starts);
                        self.evaluate_range_function_at_all_steps(&mut state, &data.labels, false)
                    },
                )
            }
            Kind::Subquery(sub) => {
                let Some(grid) = self.subquery_evaluation_steps(sub) else {
                    return Ok(());
                };
                self.with_grid(grid)
                    .evaluate_vector_to_sink(&sub.inner, &mut |column| {
                        state
                            .samples
                            .load_samples_from_subquery_result(column, grid);
                        // Pass the labels without a dropped metric name, so that PromQL warnings and
                        // infos do not mention it.
                        self.evaluate_range_function_at_all_steps(
                            &mut state,
                            &self.labels_after_name_removal(column),
                            column.drop_name,
                        )
                    })
            }
            _ => Ok(()),
        }
    }

    fn build_sliding_range_window(
        &self,
        arg: &Node,
        name: &str,
        func: RangeFn,
    ) -> Result<WindowSlide, EvalError> {
        let lookback = self.ctx.lookback_ms;
        let (time, range, extended) = match &arg.kind {
            Kind::Matrix(select, range) => (select.time, *range, select.extended),
            Kind::Subquery(sub) => (sub.time, sub.range, Extended::None),
            _ => return Err(EvalError::Invalid("expected a range vector".into())),
        };

        if !func.supports_modifier(extended) {
            let (mode, allowed) = if extended == Extended::Anchored {
                ("anchored", "changes, delta, increase, rate, resets")
            } else {
                ("smoothed", "delta, increase, rate")
            };
            let text =
                format!("{mode} modifier can only be used with: {allowed} - not with {name}");
            return Err(EvalError::Execution(text));
        }

        let before = if extended == Extended::None {
            0
        } else {
            lookback
        };
        let after = if extended == Extended::Smoothed {
            lookback
        } else {
            0
        };
        Ok(WindowSlide {
            time,
            range,
            extended,
            before,
            after,
        })
    }

    /// Returns the time range that covers the windows of a range function at all steps.
    fn time_range_of_all_steps(&self, slide: WindowSlide) -> TimeRange {
        let first = slide.time.evaluation_time_for_step(self.grid.start);
        let last = slide
            .time
            .evaluation_time_for_step(self.grid.last_step_time());
        TimeRange {
            after: first
                .saturating_sub(slide.range)
                .saturating_sub(slide.before),
            until: last.saturating_add(slide.after),
        }
    }

    /// Returns the windows of a range function as a read hint for the storage, or `None` if samples
    /// outside the windows are needed too.
    fn range_windows_read_hint(&self, slide: WindowSlide, is_increase: bool) -> Option<Windows> {
        let ends = (
            slide.time.evaluation_time_for_step(self.grid.start),
            slide
                .time
                .evaluation_time_for_step(self.grid.last_step_time()),
        );
        let mut windows = Windows::new(ends, self.grid.step, slide.range)?;
        windows.is_increase = is_increase;
        (slide.extended == Extended::None).then_some(windows)
    }

    /// Returns a span outside which no step's window has a sample of `series`.
    fn steps_with_samples(&self, slide: WindowSlide, series: &SplitSamples) -> Range<usize> {
        let reach = (slide.range.saturating_add(slide.before), slide.after);
        (series.time_span()).map_or(0..0, |span| self.steps_that_see(span, slide.time, reach))
    }

    /// Adds the number of samples in each step's window to `counts`.
    fn count_window_samples(&self, counts: &StepCounts, slide: WindowSlide, series: &SplitSamples) {
        let floats = series.timestamps.iter().map(|time| (*time, 1));
        let histograms = series
            .histograms
            .iter()
            .map(|point| (point.time, histogram_sample_weight(&point.value)));
        // Count float and histogram samples in separate passes: the binary search for each window
        // needs samples sorted by time, which each list is but their concatenation is not.
        for samples in [floats.collect::<Vec<(i64, u64)>>(), histograms.collect()] {
            let prefix_sums: Vec<u64> = std::iter::once(0)
                .chain(samples.iter().scan(0, |sum, (_, weight)| {
                    *sum += weight;
                    Some(*sum)
                }))
                .collect();

            let mut previous_to = 0;
            for step in self.steps_with_samples(slide, series) {
                let end = slide
                    .time
                    .evaluation_time_for_step(self.grid.time_at_step(step));
                let from =
                    samples.partition_point(|(time, _)| *time <= end.saturating_sub(slide.range));
                let to = samples.partition_point(|(time, _)| *time <= end).max(from);
                if to > from {
                    counts.add_samples(
                        step,
                        prefix_sums[to] - prefix_sums[from],
                        prefix_sums[to] - prefix_sums[previous_to.clamp(from, to)],
                    );
                }
                previous_to = to;
            }
        }
    }

    /// Evaluates the range function at all steps over the series in `state.samples`.
    fn evaluate_range_function_at_all_steps(
        &self,
        state: &mut RangeCallState<'_>,
        labels: &Labels,
        name_dropped: bool,
    ) -> Result<(), EvalError> {
        let RangeCallState {
            func,
            params,
            slide,
            span,
            all_args,
            samples,
            float_windows,
            scratch,
            step_params,
            column,
            last_annotated_name,
            sink,
        } = state;

        let steps = self.steps_with_samples(*slide, samples);
        if steps.is_empty() {
            return Ok(());
        }
        let grid = StepGrid {
            start: self.grid.time_at_step(steps.start),
            step: self.grid.step,
            count: steps.len(),
        };
        if let Some(counts) = self.per_step_sample_counts() {
            self.count_window_samples(counts, *slide, samples);
        }
        column.reset(labels.clone(), steps.clone());
        column.drop_name = name_dropped || !func.keeps_metric_name();

        // The scan for a decreasing value has no early exit, so that the compiler can vectorize it.
        let has_decrease = || {
            samples
                .values
                .windows(2)
                .fold(false, |any, pair| any | (pair[1] < pair[0]))
        };
        let is_counter = matches!(func, RangeFn::Rate | RangeFn::Increase | RangeFn::Resets);
        let never_decreases = is_counter && samples.start_timestamps.is_empty() && !has_decrease();
        let only_plain_floats = samples.histograms.is_empty()
            && samples.start_timestamps.is_empty()
            && slide.extended == Extended::None;
        if only_plain_floats
            && params.is_empty()
            && float_windows.evaluate_range_function_fast_path(
                *func,
                (grid, *slide),
                samples,
                never_decreases,
                &mut column.floats,
                Meter::new(&self.ctx.budget),
            )?
        {
            if column.is_empty() {
                return Ok(());
            }
            if matches!(func, RangeFn::Rate | RangeFn::Increase) {
                self.annotate_if_not_counter(
                    labels,
                    last_annotated_name,
                    *span,
                    &mut self.annotations.borrow_mut(),
                );
            }
            return sink(column);
        }

        let mut annotations = self.annotations.borrow_mut();
        let mut site = AnnotationSite {
            labels,
            span: *span,
            all_args: *all_args,
            annotations: &mut annotations,
            scratch,
        };
        let timestamps = samples.timestamps.as_slice();
        let histograms = samples.histograms.as_slice();
        let mut from = 0;
        let mut to = 0;
        let mut histograms_from = 0;
        let mut histograms_to = 0;
        let mut omitted = OmittedSamples::new(&samples.omitted);
        let mut any_float = false;
        let mut any_value = false;
        let mut meter = Meter::new(&self.ctx.budget);

        for step in steps {
            let end = slide
                .time
                .evaluation_time_for_step(self.grid.time_at_step(step));
            let start = end.saturating_sub(slide.range);
            let after = start.saturating_sub(slide.before);
            let until = end.saturating_add(slide.after);
            while to < timestamps.len() && timestamps[to] <= until {
                to += 1;
            }
            while from < to && timestamps[from] <= after {
                from += 1;
            }
            if !histograms.is_empty() {
                while histograms_to < histograms.len() && histograms[histograms_to].time <= until {
                    histograms_to += 1;
                }
                while histograms_from < histograms_to && histograms[histograms_from].time <= after {
                    histograms_from += 1;
                }
            }
            if from == to && histograms_from == histograms_to {
                continue;
            }

            meter.count_samples_and_check_budget(
                to - from + HISTOGRAM_WORK * (histograms_to - histograms_from),
            )?;
            let window = Window {
                step: self.grid.time_at_step(step),
                start,
                end,
                timestamps: &timestamps[from..to],
                values: &samples.values[from..to],
                start_timestamps: samples.start_timestamps.get(from..to).unwrap_or(&[]),
                histograms: &histograms[histograms_from..histograms_to],
                histogram_starts: samples
                    .histogram_starts
                    .get(histograms_from..histograms_to)
                    .unwrap_or(&[]),
                omitted_histograms: omitted.count_in_window(start, end),
                never_decreases,
                extended: slide.extended,
                extended_start: after,
            };
            if !params.is_empty() {
                step_params.clear();
                step_params.extend(params.iter().map(|p| p[step]));
                validate_range_function_scalar_args(*func, step_params)?;
            }

            match func.evaluate_window(&window, step_params, &mut site) {
                None => {}
                Some(crate::column::Cell::Float(value)) => {
                    column.set_float(step, value);
                    (any_value, any_float) = (true, true);
                }
                Some(crate::column::Cell::Histogram(h)) => {
                    column.set_histogram(step, h);
                    any_value = true;
                }
            }
            site.span = *span;
        }

        if any_float && matches!(func, RangeFn::Rate | RangeFn::Increase) {
            self.annotate_if_not_counter(labels, last_annotated_name, *span, &mut annotations);
        }
        drop(annotations);
        if any_value { sink(column) } else { Ok(()) }
    }

    fn annotate_if_not_counter(
        &self,
        labels: &Labels,
        last_annotated_name: &mut String,
        span: Span,
        annotations: &mut crate::annotations::Annotations,
    ) {
        let name = labels.metric_name();
        if name.is_empty() {
            return;
        }

        if self.ctx.features.type_and_unit_labels {
            let kind = labels.get(model::TYPE_LABEL).unwrap_or("");
            if kind != "counter" && kind != "histogram" {
                annotations.add_non_counter_type_label_info(name, kind, span);
            }
        } else if last_annotated_name != name
            && !["_total", "_sum", "_count", "_bucket"]
                .iter()
                .any(|s| name.ends_with(s))
        {
            annotations.add_possible_non_counter_info(name, span);
            name.clone_into(last_annotated_name);
        }
    }

    /// Returns the steps at which a subquery's expression is evaluated, or `None` if its range
    /// contains no multiple of its step.
    pub(super) fn subquery_evaluation_steps(&self, sub: &SubqueryNode) -> Option<StepGrid> {
        subquery_evaluation_steps(sub, self.grid)
    }

    pub(super) fn evaluate_absent_over_time(
        &self,
        call: &Call,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let arg = &call.args[0];
        let mut missing = vec![1.0; self.num_steps()];
        let slide =
            self.build_sliding_range_window(arg, call.function.name, RangeFn::PresentOverTime)?;

        let mut mark_present = |samples: &SplitSamples| {
            if let Some(counts) = self.per_step_sample_counts() {
                self.count_window_samples(counts, slide, samples);
            }

            let mut from = 0;
            let mut to = 0;
            let mut timestamps: Vec<i64> = samples.timestamps.clone();
            timestamps.extend(samples.histograms.iter().map(|h| h.time));
            timestamps.sort_unstable();
            for step in self.steps_with_samples(slide, samples) {
                let end = slide
                    .time
                    .evaluation_time_for_step(self.grid.time_at_step(step));
                while to < timestamps.len() && timestamps[to] <= end {
                    to += 1;
                }
                while from < to && timestamps[from] <= end.saturating_sub(slide.range) {
                    from += 1;
                }
                if from < to {
                    missing[step] = ABSENT;
                }
            }
        };

        let mut samples = SplitSamples::default();
        let labels = match &arg.kind {
            Kind::Matrix(select, _) => {
                self.read_series(
                    &select.matchers,
                    self.time_range_of_all_steps(slide),
                    &mut |data| {
                        samples.take_samples_from_series(data, false);
                        mark_present(&samples);
                        Ok(())
                    },
                )?;
                super::labels::result_labels_of_promql_absent(&select.matchers)?
            }
            Kind::Subquery(sub) => {
                if let Some(grid) = self.subquery_evaluation_steps(sub) {
                    self.with_grid(grid)
                        .evaluate_vector_to_sink(&sub.inner, &mut |column| {
                            samples.load_samples_from_subquery_result(column, grid);
                            mark_present(&samples);
                            Ok(())
                        })?;
                }
                Labels::empty()
            }
            _ => Labels::empty(),
        };

        let mut column = Column {
            labels,
            drop_name: true,
            floats: missing,
            ..Column::default()
        };
        if column.is_empty() {
            Ok(())
        } else {
            sink(&mut column)
        }
    }
}

/// Returns the steps at which the expression of a subquery over `grid` is evaluated, or `None` if
/// its range contains no multiple of its step.
pub(crate) fn subquery_evaluation_steps(sub: &SubqueryNode, grid: StepGrid) -> Option<StepGrid> {
    let first = sub.time.evaluation_time_for_step(grid.start);
    let end = sub.time.evaluation_time_for_step(grid.last_step_time());
    let after = first.saturating_sub(sub.range);
    let mut start = sub.step * (after / sub.step);
    if start <= after {
        start = start.saturating_add(sub.step);
    }
    (start <= end).then(|| StepGrid::for_range_query(start, end, sub.step))
}

/// Fails if a scalar argument of a PromQL range function is outside its valid range.
fn validate_range_function_scalar_args(func: RangeFn, params: &[f64]) -> Result<(), EvalError> {
    if func == RangeFn::DoubleExponentialSmoothing {
        for (name, symbol, value) in [("smoothing", "sf", params[0]), ("trend", "tf", params[1])] {
            if value <= 0.0 || value >= 1.0 {
                let text =
                    format!("invalid {name} factor. Expected: 0 < {symbol} < 1, got: {value:.6}");
                return Err(EvalError::Execution(text));
            }
        }
    }
    Ok(())
}
