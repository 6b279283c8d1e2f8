//! Calls of functions of instant vectors and scalars: dispatch, and those that work value by value.

use model::Labels;
use model::time::CivilTime;
use promql::ast::Span;
use promql::functions::{Action, DateFn, FloatFn, HistogramFn, ScalarFn};

use super::select::Property;
use super::sorting::Order;
use super::{Evaluator, Sink, times};
use crate::EvalError;
use crate::column::{ABSENT, Column, is_absent};
use crate::histogram::all_buckets;
use crate::kahan::inc;
use crate::math;
use crate::plan::{Call, Kind, Node};

/// Functions of one float.
fn of_float(function: FloatFn) -> fn(f64) -> f64 {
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
        FloatFn::Sgn => math::sign,
    }
}

/// Functions of a date.
fn of_date(function: DateFn) -> fn(CivilTime) -> i64 {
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

/// Floats of a native histogram.
fn of_histogram(function: HistogramFn) -> fn(&model::Histogram) -> f64 {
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
    let (mut variance, mut c) = (0.0, 0.0);
    for bucket in all_buckets(h).iter().filter(|b| b.count != 0.0) {
        let middle = if h.has_custom_buckets() {
            (bucket.upper + bucket.lower) / 2.0
        } else if bucket.lower <= 0.0 && bucket.upper >= 0.0 {
            0.0
        } else {
            let root = (bucket.upper * bucket.lower).sqrt();
            if bucket.upper < 0.0 { -root } else { root }
        };
        let delta = middle - mean;
        (variance, c) = inc(bucket.count * delta * delta, variance, c);
    }
    (variance + c) / h.count
}

fn misplaced(call: &Call) -> EvalError {
    EvalError::Invalid(format!("{} does not return the expected type", call.function.name))
}

impl Evaluator<'_> {
    /// The columns of a function call that gives a vector.
    pub(super) fn call(&self, call: &Call, span: Span, sink: &mut Sink<'_>) -> Result<(), EvalError> {
        match call.function.action {
            Action::Range(function) => self.range_call(call, function, sink),
            Action::AbsentOverTime => self.absent_over_time(call, sink),
            Action::Float(function) => {
                let f = of_float(function);
                self.map_floats(&call.args[0], sink, |_, v| f(v))
            }
            Action::Date(function) => self.date(call, of_date(function), sink),
            Action::Histogram(function) => self.map_histograms(&call.args[0], of_histogram(function), sink),
            // A scalar where a vector is wanted, which the parser lets nobody write.
            Action::Scalar(_) | Action::Query(_) => Err(misplaced(call)),
            Action::Vector => {
                let floats = self.scalar(&call.args[0])?;
                sink(&mut Column { floats, ..Column::default() })
            }
            Action::Absent => self.absent(&call.args[0], sink),
            Action::Timestamp => self.timestamps(call, Property::Time, sink),
            Action::StartTimestamp => self.timestamps(call, Property::Start, sink),
            Action::Round => self.round(call, sink),
            Action::Clamp => self.clamp(Some(&call.args[1]), Some(&call.args[2]), &call.args[0], sink),
            Action::ClampMin => self.clamp(Some(&call.args[1]), None, &call.args[0], sink),
            Action::ClampMax => self.clamp(None, Some(&call.args[1]), &call.args[0], sink),
            Action::Sort => self.sort(call, Order::Value, false, span, sink),
            Action::SortDesc => self.sort(call, Order::Value, true, span, sink),
            Action::SortByLabel => self.sort(call, Order::Labels, false, span, sink),
            Action::SortByLabelDesc => self.sort(call, Order::Labels, true, span, sink),
            Action::LabelReplace => self.label_replace(call, sink),
            Action::LabelJoin => self.label_join(call, sink),
            Action::HistogramQuantile => self.histogram_quantile(call, sink),
            Action::HistogramQuantiles => self.histogram_quantiles(call, sink),
            Action::HistogramFraction => self.histogram_fraction(call, sink),
            Action::Info => self.info(call, sink),
        }
    }

    /// A function call that gives a scalar.
    pub(super) fn scalar_call(&self, call: &Call) -> Result<Vec<f64>, EvalError> {
        let Action::Scalar(function) = call.function.action else { return Err(misplaced(call)) };
        Ok(match function {
            ScalarFn::Time => times(self.grid).map(|t| t as f64 / 1000.0).collect(),
            ScalarFn::Pi => vec![std::f64::consts::PI; self.steps()],
            ScalarFn::MaxOf | ScalarFn::MinOf => {
                let (mut a, b) = (self.scalar(&call.args[0])?, self.scalar(&call.args[1])?);
                let choose = if function == ScalarFn::MaxOf { math::max } else { math::min };
                a.iter_mut().zip(b).for_each(|(a, b)| *a = choose(*a, b));
                a
            }
            ScalarFn::Only => {
                let mut found = vec![0u8; self.steps()];
                let mut values = vec![f64::NAN; self.steps()];
                self.stream(&call.args[0], &mut |column| {
                    for (step, value) in column.floats.iter().enumerate().filter(|(_, v)| !is_absent(**v)) {
                        found[step] = found[step].saturating_add(1);
                        values[step] = if found[step] == 1 { *value } else { f64::NAN };
                    }
                    Ok(())
                })?;
                values
            }
        })
    }

    /// Applies `f` to (step, float) of all columns of `from`; histograms go.
    fn map_floats(
        &self,
        from: &Node,
        sink: &mut Sink<'_>,
        f: impl Fn(usize, f64) -> f64,
    ) -> Result<(), EvalError> {
        self.merging(from, sink, |sink| {
            self.stream(from, &mut |column| {
                column.histograms.clear();
                column.drop_name = true;
                for (step, value) in column.floats.iter_mut().enumerate() {
                    let made = f(step, *value);
                    *value = if is_absent(*value) { ABSENT } else { made };
                }
                if column.is_empty() { Ok(()) } else { sink(column) }
            })
        })
    }

    fn map_histograms(
        &self,
        from: &Node,
        f: fn(&model::Histogram) -> f64,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        self.merging(from, sink, |sink| {
            self.stream(from, &mut |column| {
                for step in 0..column.floats.len() {
                    column.floats[step] = column.histogram(step).map_or(ABSENT, |h| f(h));
                }
                column.histograms.clear();
                column.drop_name = true;
                if column.is_empty() { Ok(()) } else { sink(column) }
            })
        })
    }

    fn round(&self, call: &Call, sink: &mut Sink<'_>) -> Result<(), EvalError> {
        // The inverse causes fewer rounding errors.
        let inverse: Vec<f64> = match call.args.get(1) {
            None => vec![1.0; self.steps()],
            Some(to) => self.scalar(to)?.iter().map(|v| 1.0 / v).collect(),
        };
        self.map_floats(&call.args[0], sink, |step, v| (v * inverse[step] + 0.5).floor() / inverse[step])
    }

    fn clamp(
        &self,
        low: Option<&Node>,
        high: Option<&Node>,
        from: &Node,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let bound =
            |node: Option<&Node>, none| node.map_or_else(|| Ok(vec![none; self.steps()]), |n| self.scalar(n));
        let (low, high) = (bound(low, f64::NEG_INFINITY)?, bound(high, f64::INFINITY)?);
        self.map_floats(from, sink, |step, v| {
            // A bound of NaN gives NaN, unless an infinity decides already: as Go's `Min` and `Max` have it.
            if high[step] < low[step] { ABSENT } else { math::max(low[step], math::min(high[step], v)) }
        })
    }

    fn date(&self, call: &Call, f: fn(CivilTime) -> i64, sink: &mut Sink<'_>) -> Result<(), EvalError> {
        let Some(from) = call.args.first() else {
            let floats = times(self.grid).map(|t| f(CivilTime::from_ms(t)) as f64).collect();
            return sink(&mut Column { floats, ..Column::default() });
        };
        self.map_floats(from, sink, |_, v| f(CivilTime::from_seconds(math::go_int64(v))) as f64)
    }

    fn absent(&self, arg: &Node, sink: &mut Sink<'_>) -> Result<(), EvalError> {
        let mut missing = vec![1.0; self.steps()];
        self.stream(arg, &mut |column| {
            for (step, missing) in missing.iter_mut().enumerate() {
                if column.has(step) {
                    *missing = ABSENT;
                }
            }
            Ok(())
        })?;
        let labels = match &arg.kind {
            Kind::Select(select) => super::labels::of_absent(&select.matchers)?,
            _ => Labels::empty(),
        };
        let mut column = Column { labels, floats: missing, ..Column::default() };
        if column.is_empty() { Ok(()) } else { sink(&mut column) }
    }

    fn timestamps(&self, call: &Call, property: Property, sink: &mut Sink<'_>) -> Result<(), EvalError> {
        let arg = &call.args[0];
        let start = property == Property::Start;
        self.merging(arg, sink, |sink| {
            let mut out = |column: &mut Column| {
                column.drop_name = true;
                sink(column)
            };
            match &arg.kind {
                Kind::Select(_) if start && !self.ctx.features.use_start_timestamps => Ok(()),
                Kind::Select(select) if !arg.once => {
                    self.instant_property(select, property, arg.span, &mut out)
                }
                _ if start => Ok(()),
                _ => self.stream(arg, &mut |column| {
                    for (step, time) in times(self.grid).enumerate() {
                        column.floats[step] = if column.has(step) { time as f64 / 1000.0 } else { ABSENT };
                    }
                    column.histograms.clear();
                    out(column)
                }),
            }
        })
    }
}
