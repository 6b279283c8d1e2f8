//! Function calls on instant vectors and scalars: the dispatch, and the element-wise functions.

use model::Labels;
use model::time::CivilTime;
use promql::ast::Span;
use promql::functions::{Action, DateFn, FloatFn, HistogramFn, ScalarFn};

use super::select::SampleProperty;
use super::sorting::SortKey;
use super::{Evaluator, Sink, step_times};
use crate::EvalError;
use crate::column::{ABSENT, Column, is_missing_value_marker};
use crate::histogram::histogram_buckets_in_ascending_order;
use crate::kahan::compensated_add;
use crate::math;
use crate::plan::{Call, Kind, Node};

/// Returns the implementation of an element-wise PromQL math function, such as `abs` or `ln`.
fn math_function_implementation(function: FloatFn) -> fn(f64) -> f64 {
    match function {
        FloatFn::Abs => f64::abs,
        FloatFn::Ceil => f64::ceil,
        FloatFn::Floor => f64::floor,
        FloatFn::Exp => f64::exp,
        FloatFn::Sqrt => f64::sqrt,
        FloatFn::Ln => f64::ln,
        FloatFn::Log2 => f64::log2,
        FloatFn::Log10 => f64::log10,
        FloatFn::Sin => f64::sin,
        FloatFn::Cos => f64::cos,
        FloatFn::Tan => f64::tan,
        FloatFn::Asin => f64::asin,
        FloatFn::Acos => f64::acos,
        FloatFn::Atan => f64::atan,
        FloatFn::Sinh => f64::sinh,
        FloatFn::Cosh => f64::cosh,
        FloatFn::Tanh => f64::tanh,
        FloatFn::Asinh => math::asinh,
        FloatFn::Acosh => math::acosh,
        FloatFn::Atanh => math::atanh,
        FloatFn::Rad => |v| v * (std::f64::consts::PI / 180.0),
        FloatFn::Deg => |v| v * (180.0 / std::f64::consts::PI),
        FloatFn::Sgn => math::signum_preserving_zero_and_nan,
    }
}

/// Returns the implementation of a date function.
fn date_function_implementation(function: DateFn) -> fn(CivilTime) -> i64 {
    match function {
        DateFn::DaysInMonth => |c| c.days_in_month().into(),
        DateFn::DayOfMonth => |c| c.day.into(),
        DateFn::DayOfWeek => |c| c.weekday.into(),
        DateFn::DayOfYear => |c| c.day_of_year.into(),
        DateFn::Hour => |c| c.hour.into(),
        DateFn::Minute => |c| c.minute.into(),
        DateFn::Month => |c| c.month.into(),
        DateFn::Year => |c| c.year,
    }
}

/// Returns the implementation of a function that maps a native histogram to a float.
fn histogram_function_implementation(function: HistogramFn) -> fn(&model::Histogram) -> f64 {
    match function {
        HistogramFn::Count => |h| h.count,
        HistogramFn::Sum => |h| h.sum,
        HistogramFn::Avg => |h| h.sum / h.count,
        HistogramFn::Stdvar => histogram_variance,
        HistogramFn::Stddev => |h| histogram_variance(h).sqrt(),
    }
}

fn histogram_variance(h: &model::Histogram) -> f64 {
    let mean = h.sum / h.count;
    let mut variance = 0.0;
    let mut compensation = 0.0;
    for bucket in histogram_buckets_in_ascending_order(h)
        .iter()
        .filter(|b| b.count != 0.0)
    {
        let midpoint = if h.has_custom_buckets() {
            (bucket.upper + bucket.lower) / 2.0
        } else if bucket.lower <= 0.0 && bucket.upper >= 0.0 {
            0.0
        } else {
            let root = (bucket.upper * bucket.lower).sqrt();
            if bucket.upper < 0.0 { -root } else { root }
        };
        let delta = midpoint - mean;
        (variance, compensation) =
            compensated_add(bucket.count * delta * delta, variance, compensation);
    }
    (variance + compensation) / h.count
}

fn wrong_return_type_error(call: &Call) -> EvalError {
    EvalError::Invalid(format!(
        "{} does not return the expected type",
        call.function.name
    ))
}

impl Evaluator<'_> {
    /// Evaluates a function call that returns a vector.
    pub(super) fn evaluate_vector_function_call(
        &self,
        call: &Call,
        span: Span,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        match call.function.action {
            Action::Range(function) => self.evaluate_range_function_call(call, function, sink),
            Action::AbsentOverTime => self.evaluate_absent_over_time(call, sink),
            Action::Float(function) => {
                let f = math_function_implementation(function);
                self.map_float_samples(&call.args[0], sink, |_, v| f(v))
            }
            Action::Date(function) => {
                self.evaluate_date_function(call, date_function_implementation(function), sink)
            }
            Action::Histogram(function) => self.map_histogram_samples(
                &call.args[0],
                histogram_function_implementation(function),
                sink,
            ),
            // Unreachable in practice: the parser rejects a scalar where a vector is expected.
            Action::Scalar(_) | Action::Query(_) => Err(wrong_return_type_error(call)),
            Action::Vector => {
                let floats = self.evaluate_scalar(&call.args[0])?;
                sink(&mut Column {
                    floats,
                    ..Column::default()
                })
            }
            Action::Absent => self.evaluate_absent_function(&call.args[0], sink),
            Action::Timestamp => self.evaluate_timestamp_function(call, SampleProperty::Time, sink),
            Action::StartTimestamp => {
                self.evaluate_timestamp_function(call, SampleProperty::Start, sink)
            }
            Action::Round => self.evaluate_round_function(call, sink),
            Action::Clamp => self.evaluate_clamp_function(
                Some(&call.args[1]),
                Some(&call.args[2]),
                &call.args[0],
                sink,
            ),
            Action::ClampMin => {
                self.evaluate_clamp_function(Some(&call.args[1]), None, &call.args[0], sink)
            }
            Action::ClampMax => {
                self.evaluate_clamp_function(None, Some(&call.args[1]), &call.args[0], sink)
            }
            Action::Sort => self.stream_sorted(call, SortKey::Value, false, span, sink),
            Action::SortDesc => self.stream_sorted(call, SortKey::Value, true, span, sink),
            Action::SortByLabel => self.stream_sorted(call, SortKey::Labels, false, span, sink),
            Action::SortByLabelDesc => self.stream_sorted(call, SortKey::Labels, true, span, sink),
            Action::LabelReplace => self.evaluate_label_replace(call, sink),
            Action::LabelJoin => self.evaluate_label_join(call, sink),
            Action::HistogramQuantile => self.histogram_quantile(call, sink),
            Action::HistogramQuantiles => self.histogram_quantiles(call, sink),
            Action::HistogramFraction => self.histogram_fraction(call, sink),
            Action::Info => self.evaluate_info_function(call, sink),
        }
    }

    /// Evaluates a function call that returns a scalar.
    pub(super) fn evaluate_scalar_call(&self, call: &Call) -> Result<Vec<f64>, EvalError> {
        let Action::Scalar(function) = call.function.action else {
            return Err(wrong_return_type_error(call));
        };
        Ok(match function {
            ScalarFn::Time => step_times(self.grid).map(|t| t as f64 / 1000.0).collect(),
            ScalarFn::Pi => vec![std::f64::consts::PI; self.num_steps()],
            ScalarFn::MaxOf | ScalarFn::MinOf => {
                let mut a = self.evaluate_scalar(&call.args[0])?;
                let b = self.evaluate_scalar(&call.args[1])?;
                let choose = if function == ScalarFn::MaxOf {
                    math::max_like_go
                } else {
                    math::min_like_go
                };
                a.iter_mut().zip(b).for_each(|(a, b)| *a = choose(*a, b));
                a
            }
            ScalarFn::FromVector => {
                let mut series_counts = vec![0u8; self.num_steps()];
                let mut values = vec![f64::NAN; self.num_steps()];
                self.evaluate_vector_to_sink(&call.args[0], &mut |column| {
                    for (step, value) in (column.steps().zip(&column.floats))
                        .filter(|(_, v)| !is_missing_value_marker(**v))
                    {
                        series_counts[step] = series_counts[step].saturating_add(1);
                        values[step] = if series_counts[step] == 1 {
                            *value
                        } else {
                            f64::NAN
                        };
                    }
                    Ok(())
                })?;
                values
            }
        })
    }

    /// Replaces every float in the columns of `input` with `f(step, value)`. Histograms are
    /// dropped.
    fn map_float_samples(
        &self,
        input: &Node,
        sink: &mut Sink<'_>,
        f: impl Fn(usize, f64) -> f64,
    ) -> Result<(), EvalError> {
        self.evaluate_merging_duplicate_label_sets(input, sink, |sink| {
            self.evaluate_vector_to_sink(input, &mut |column| {
                column.histograms.clear();
                column.drop_name = true;
                for (step, value) in column.steps().zip(&mut column.floats) {
                    let mapped = f(step, *value);
                    *value = if is_missing_value_marker(*value) {
                        ABSENT
                    } else {
                        mapped
                    };
                }
                if column.is_empty() {
                    Ok(())
                } else {
                    sink(column)
                }
            })
        })
    }

    fn map_histogram_samples(
        &self,
        input: &Node,
        f: fn(&model::Histogram) -> f64,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        self.evaluate_merging_duplicate_label_sets(input, sink, |sink| {
            self.evaluate_vector_to_sink(input, &mut |column| {
                column.floats.fill(ABSENT);
                for (value, h) in column.floats.iter_mut().zip(&column.histograms) {
                    *value = h.as_deref().map_or(ABSENT, f);
                }
                column.histograms.clear();
                column.drop_name = true;
                if column.is_empty() {
                    Ok(())
                } else {
                    sink(column)
                }
            })
        })
    }

    fn evaluate_round_function(&self, call: &Call, sink: &mut Sink<'_>) -> Result<(), EvalError> {
        // Multiplying by the inverse of `to_nearest` causes fewer rounding errors than dividing by
        // it.
        let inverse: Vec<f64> = match call.args.get(1) {
            None => vec![1.0; self.num_steps()],
            Some(to_nearest) => self
                .evaluate_scalar(to_nearest)?
                .iter()
                .map(|v| 1.0 / v)
                .collect(),
        };
        self.map_float_samples(&call.args[0], sink, |step, v| {
            (v * inverse[step] + 0.5).floor() / inverse[step]
        })
    }

    fn evaluate_clamp_function(
        &self,
        low: Option<&Node>,
        high: Option<&Node>,
        input: &Node,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let bound = |node: Option<&Node>, default| {
            node.map_or_else(
                || Ok(vec![default; self.num_steps()]),
                |n| self.evaluate_scalar(n),
            )
        };
        let low = bound(low, f64::NEG_INFINITY)?;
        let high = bound(high, f64::INFINITY)?;
        self.map_float_samples(input, sink, |step, v| {
            // As with Go's `math.Min` and `math.Max`, clamping to a NaN bound yields NaN unless an
            // infinity determines the result.
            if high[step] < low[step] {
                ABSENT
            } else {
                math::max_like_go(low[step], math::min_like_go(high[step], v))
            }
        })
    }

    fn evaluate_date_function(
        &self,
        call: &Call,
        f: fn(CivilTime) -> i64,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let Some(input) = call.args.first() else {
            let floats = step_times(self.grid)
                .map(|t| f(CivilTime::from_ms(t)) as f64)
                .collect();
            return sink(&mut Column {
                floats,
                ..Column::default()
            });
        };
        self.map_float_samples(input, sink, |_, v| {
            f(CivilTime::from_seconds(math::go_int64(v))) as f64
        })
    }

    fn evaluate_absent_function(&self, arg: &Node, sink: &mut Sink<'_>) -> Result<(), EvalError> {
        let mut missing = vec![1.0; self.num_steps()];
        self.evaluate_vector_to_sink(arg, &mut |column| {
            for step in column.steps().filter(|step| column.has_value(*step)) {
                missing[step] = ABSENT;
            }
            Ok(())
        })?;

        let labels = match &arg.kind {
            Kind::Select(select) => {
                super::labels::result_labels_of_promql_absent(&select.matchers)?
            }
            _ => Labels::empty(),
        };
        let mut column = Column {
            labels,
            floats: missing,
            ..Column::default()
        };
        if column.is_empty() {
            Ok(())
        } else {
            sink(&mut column)
        }
    }

    fn evaluate_timestamp_function(
        &self,
        call: &Call,
        property: SampleProperty,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let arg = &call.args[0];
        let is_start = property == SampleProperty::Start;
        self.evaluate_merging_duplicate_label_sets(arg, sink, |sink| {
            let mut emit = |column: &mut Column| {
                column.drop_name = true;
                sink(column)
            };
            match &arg.kind {
                Kind::Select(_) if is_start && !self.ctx.features.use_start_timestamps => Ok(()),
                Kind::Select(select) if !arg.evaluate_once => self
                    .evaluate_instant_selector_value_or_timestamp(
                        select, property, arg.span, &mut emit,
                    ),
                _ if is_start => Ok(()),
                _ => self.evaluate_vector_to_sink(arg, &mut |column| {
                    for (step, time) in self.steps_with_times(column.steps()) {
                        if column.has_value(step) {
                            column.set_float(step, time as f64 / 1000.0);
                        }
                    }
                    column.histograms.clear();
                    emit(column)
                }),
            }
        })
    }
}
