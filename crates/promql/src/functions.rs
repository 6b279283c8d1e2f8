//! The table of PromQL functions. Each is registered here once, with its name and signature, its
//! computation, whether its result depends on the evaluation time, and which series it needs
//! together.
//!
//! It matches Prometheus 3.16 (`promql/parser/functions.go`), plus `integral`. Not here: the
//! computations (`engine`, which does not compile without a case for each).

use Action::{Date, Float, Histogram, Query, Range};
use DateFn as D;
use FloatFn as F;
use HistogramFn as H;
use QueryFn as Q;
use RangeFn as R;
use ScalarFn as S;
use Scope::{
    AllSamples, AllSeries, Buckets, BucketsToLabel, EachValue, EachWindow, InfoSeries, NewLabels,
    NewSeries, Nothing, QueryTimes,
};
use TimeDependence::{Steady, Timed};

use crate::ast::Extended;
use crate::ast::ValueType::{self, Matrix, Scalar, String, Vector};

/// The signature and properties of a PromQL function.
#[derive(Debug, PartialEq)]
pub struct Function {
    /// The function's name in PromQL.
    pub name: &'static str,
    /// The types of the function's arguments.
    pub args: &'static [ValueType],
    /// How often the last argument may occur. 0: exactly once; n > 0: zero to n times; −1: any
    /// number of times.
    pub variadic: i32,
    /// The type that the function returns.
    pub returns: ValueType,
    /// Whether the function needs the feature `promql-experimental-functions`.
    pub experimental: bool,
    /// The computation that the PromQL function performs.
    pub action: Action,
    /// Whether the result depends on the evaluation time.
    pub time_dependence: TimeDependence,
    /// The series and samples that must be on one node to evaluate the PromQL function.
    pub scope: Scope,
}

/// The computation that a PromQL function performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Maps each float to a float.
    Float(FloatFn),
    /// Extracts a date component from each float, or from the step's time if there is no argument.
    Date(DateFn),
    /// Maps each native histogram to a float.
    Histogram(HistogramFn),
    /// Reduces the samples of a range to one value.
    Range(RangeFn),
    /// The function returns a scalar, as `time()` does.
    Scalar(ScalarFn),
    /// Returns a time parameter of the query, which is known before the evaluation.
    Query(QueryFn),
    /// The PromQL function `absent`.
    Absent,
    /// The PromQL function `absent_over_time`.
    AbsentOverTime,
    /// The PromQL function `clamp`.
    Clamp,
    /// The PromQL function `clamp_max`.
    ClampMax,
    /// The PromQL function `clamp_min`.
    ClampMin,
    /// The PromQL function `histogram_fraction`.
    HistogramFraction,
    /// The PromQL function `histogram_quantile`.
    HistogramQuantile,
    /// The PromQL function `histogram_quantiles`.
    HistogramQuantiles,
    /// The PromQL function `info`.
    Info,
    /// The PromQL function `label_join`.
    LabelJoin,
    /// The PromQL function `label_replace`.
    LabelReplace,
    /// The PromQL function `round`.
    Round,
    /// The PromQL function `sort`.
    Sort,
    /// The PromQL function `sort_by_label`.
    SortByLabel,
    /// The PromQL function `sort_by_label_desc`.
    SortByLabelDesc,
    /// The PromQL function `sort_desc`.
    SortDesc,
    /// The PromQL function `start_timestamp`.
    StartTimestamp,
    /// The PromQL function `timestamp`.
    Timestamp,
    /// The PromQL function `vector`.
    Vector,
}

/// Whether a function's result depends on the evaluation time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeDependence {
    /// The function's result depends only on its arguments.
    Steady,
    /// The function's result also depends on the evaluation time of the step.
    Timed,
}

/// The data that a function needs together, which determines where it may run if the series are on
/// several nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The function reads no series.
    Nothing,
    /// The function needs only the query's start, end, range or step.
    QueryTimes,
    /// The function needs the samples of one series in a range.
    EachWindow,
    /// The function maps each value independently of all other series.
    EachValue,
    /// The function needs all buckets of one classic histogram.
    Buckets,
    /// The PromQL function needs all buckets of one classic histogram, and also sets a label, which
    /// may give several result series the same labels.
    BucketsToLabel,
    /// The function needs all series at once.
    AllSeries,
    /// The function needs all samples of all series at once.
    AllSamples,
    /// The PromQL function rewrites labels, so input series that end up with the same labels must
    /// be evaluated together.
    NewLabels,
    /// The PromQL function creates a series without reading any.
    NewSeries,
    /// The PromQL function also needs info metrics, which its argument does not select.
    InfoSeries,
}

/// The PromQL functions that map each float sample to a float, such as `abs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are named after the functions")]
pub enum FloatFn {
    Abs,
    Ceil,
    Floor,
    Exp,
    Sqrt,
    Ln,
    Log2,
    Log10,
    Sin,
    Cos,
    Tan,
    Asin,
    Acos,
    Atan,
    Sinh,
    Cosh,
    Tanh,
    Asinh,
    Acosh,
    Atanh,
    Rad,
    Deg,
    Sgn,
}

/// The PromQL functions that extract a date component from a timestamp, such as `hour`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are named after the functions")]
pub enum DateFn {
    DaysInMonth,
    DayOfMonth,
    DayOfWeek,
    DayOfYear,
    Hour,
    Minute,
    Month,
    Year,
}

/// The PromQL functions that map each native histogram to a float, such as `histogram_count`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are named after the functions")]
pub enum HistogramFn {
    Count,
    Sum,
    Avg,
    Stdvar,
    Stddev,
}

/// The PromQL functions that reduce the samples of one series in a range to a value, such as
/// `rate`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are named after the functions")]
pub enum RangeFn {
    Rate,
    Increase,
    Delta,
    Irate,
    Idelta,
    SumOverTime,
    AvgOverTime,
    MinOverTime,
    MaxOverTime,
    CountOverTime,
    PresentOverTime,
    FirstOverTime,
    LastOverTime,
    MadOverTime,
    QuantileOverTime,
    StddevOverTime,
    StdvarOverTime,
    TsOfFirst,
    TsOfLast,
    TsOfMax,
    TsOfMin,
    Deriv,
    PredictLinear,
    DoubleExponentialSmoothing,
    Integral,
    Resets,
    Changes,
}

/// Functions that return a scalar. `FromVector` is `scalar()`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are named after the functions")]
pub enum ScalarFn {
    Time,
    Pi,
    MaxOf,
    MinOf,
    FromVector,
}

/// Functions that return the query's start, end, range or step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are named after the functions")]
pub enum QueryFn {
    Start,
    End,
    Range,
    Step,
}

impl RangeFn {
    /// Whether the function may be applied to a selector with the modifier `mode`.
    pub fn supports_modifier(self, mode: Extended) -> bool {
        match mode {
            Extended::None => true,
            Extended::Anchored => matches!(
                self,
                R::Resets | R::Changes | R::Rate | R::Increase | R::Delta
            ),
            Extended::Smoothed => matches!(self, R::Rate | R::Increase | R::Delta),
        }
    }
}

/// Returns the function called `name`, which is case-sensitive.
pub fn lookup_function(name: &str) -> Option<&'static Function> {
    FUNCTIONS
        .binary_search_by(|f| f.name.cmp(name))
        .ok()
        .map(|index| &FUNCTIONS[index])
}

/// Returns all functions, sorted by name.
pub fn all_promql_functions() -> &'static [Function] {
    &FUNCTIONS
}

const fn define_promql_function(
    name: &'static str,
    args: &'static [ValueType],
    variadic: i32,
    returns: ValueType,
    action: Action,
    time_dependence: TimeDependence,
    scope: Scope,
) -> Function {
    Function {
        name,
        args,
        variadic,
        returns,
        experimental: false,
        action,
        time_dependence,
        scope,
    }
}

impl Function {
    const fn mark_experimental(self) -> Self {
        Self {
            experimental: true,
            ..self
        }
    }
}

/// The table of PromQL functions, sorted by name because [`lookup_function`] uses binary search.
static FUNCTIONS: [Function; 91] = [
    define_promql_function(
        "abs",
        &[Vector],
        0,
        Vector,
        Float(F::Abs),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "absent",
        &[Vector],
        0,
        Vector,
        Action::Absent,
        Steady,
        AllSeries,
    ),
    define_promql_function(
        "absent_over_time",
        &[Matrix],
        0,
        Vector,
        Action::AbsentOverTime,
        Steady,
        AllSamples,
    ),
    define_promql_function(
        "acos",
        &[Vector],
        0,
        Vector,
        Float(F::Acos),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "acosh",
        &[Vector],
        0,
        Vector,
        Float(F::Acosh),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "asin",
        &[Vector],
        0,
        Vector,
        Float(F::Asin),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "asinh",
        &[Vector],
        0,
        Vector,
        Float(F::Asinh),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "atan",
        &[Vector],
        0,
        Vector,
        Float(F::Atan),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "atanh",
        &[Vector],
        0,
        Vector,
        Float(F::Atanh),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "avg_over_time",
        &[Matrix],
        0,
        Vector,
        Range(R::AvgOverTime),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "ceil",
        &[Vector],
        0,
        Vector,
        Float(F::Ceil),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "changes",
        &[Matrix],
        0,
        Vector,
        Range(R::Changes),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "clamp",
        &[Vector, Scalar, Scalar],
        0,
        Vector,
        Action::Clamp,
        Steady,
        EachValue,
    ),
    define_promql_function(
        "clamp_max",
        &[Vector, Scalar],
        0,
        Vector,
        Action::ClampMax,
        Steady,
        EachValue,
    ),
    define_promql_function(
        "clamp_min",
        &[Vector, Scalar],
        0,
        Vector,
        Action::ClampMin,
        Steady,
        EachValue,
    ),
    define_promql_function(
        "cos",
        &[Vector],
        0,
        Vector,
        Float(F::Cos),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "cosh",
        &[Vector],
        0,
        Vector,
        Float(F::Cosh),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "count_over_time",
        &[Matrix],
        0,
        Vector,
        Range(R::CountOverTime),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "day_of_month",
        &[Vector],
        1,
        Vector,
        Date(D::DayOfMonth),
        Timed,
        EachValue,
    ),
    define_promql_function(
        "day_of_week",
        &[Vector],
        1,
        Vector,
        Date(D::DayOfWeek),
        Timed,
        EachValue,
    ),
    define_promql_function(
        "day_of_year",
        &[Vector],
        1,
        Vector,
        Date(D::DayOfYear),
        Timed,
        EachValue,
    ),
    define_promql_function(
        "days_in_month",
        &[Vector],
        1,
        Vector,
        Date(D::DaysInMonth),
        Timed,
        EachValue,
    ),
    define_promql_function(
        "deg",
        &[Vector],
        0,
        Vector,
        Float(F::Deg),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "delta",
        &[Matrix],
        0,
        Vector,
        Range(R::Delta),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "deriv",
        &[Matrix],
        0,
        Vector,
        Range(R::Deriv),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "double_exponential_smoothing",
        &[Matrix, Scalar, Scalar],
        0,
        Vector,
        Range(R::DoubleExponentialSmoothing),
        Steady,
        EachWindow,
    )
    .mark_experimental(),
    define_promql_function("end", &[], 0, Scalar, Query(Q::End), Steady, QueryTimes)
        .mark_experimental(),
    define_promql_function(
        "exp",
        &[Vector],
        0,
        Vector,
        Float(F::Exp),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "first_over_time",
        &[Matrix],
        0,
        Vector,
        Range(R::FirstOverTime),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "floor",
        &[Vector],
        0,
        Vector,
        Float(F::Floor),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "histogram_avg",
        &[Vector],
        0,
        Vector,
        Histogram(H::Avg),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "histogram_count",
        &[Vector],
        0,
        Vector,
        Histogram(H::Count),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "histogram_fraction",
        &[Scalar, Scalar, Vector],
        0,
        Vector,
        Action::HistogramFraction,
        Steady,
        Buckets,
    ),
    define_promql_function(
        "histogram_quantile",
        &[Scalar, Vector],
        0,
        Vector,
        Action::HistogramQuantile,
        Steady,
        Buckets,
    ),
    define_promql_function(
        "histogram_quantiles",
        &[Vector, String, Scalar, Scalar],
        9,
        Vector,
        Action::HistogramQuantiles,
        Steady,
        BucketsToLabel,
    )
    .mark_experimental(),
    define_promql_function(
        "histogram_stddev",
        &[Vector],
        0,
        Vector,
        Histogram(H::Stddev),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "histogram_stdvar",
        &[Vector],
        0,
        Vector,
        Histogram(H::Stdvar),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "histogram_sum",
        &[Vector],
        0,
        Vector,
        Histogram(H::Sum),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "hour",
        &[Vector],
        1,
        Vector,
        Date(D::Hour),
        Timed,
        EachValue,
    ),
    define_promql_function(
        "idelta",
        &[Matrix],
        0,
        Vector,
        Range(R::Idelta),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "increase",
        &[Matrix],
        0,
        Vector,
        Range(R::Increase),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "info",
        &[Vector, Vector],
        1,
        Vector,
        Action::Info,
        Steady,
        InfoSeries,
    )
    .mark_experimental(),
    define_promql_function(
        "integral",
        &[Matrix, Scalar],
        1,
        Vector,
        Range(R::Integral),
        Steady,
        EachWindow,
    )
    .mark_experimental(),
    define_promql_function(
        "irate",
        &[Matrix],
        0,
        Vector,
        Range(R::Irate),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "label_join",
        &[Vector, String, String, String],
        -1,
        Vector,
        Action::LabelJoin,
        Steady,
        NewLabels,
    ),
    define_promql_function(
        "label_replace",
        &[Vector, String, String, String, String],
        0,
        Vector,
        Action::LabelReplace,
        Steady,
        NewLabels,
    ),
    define_promql_function(
        "last_over_time",
        &[Matrix],
        0,
        Vector,
        Range(R::LastOverTime),
        Steady,
        EachWindow,
    ),
    define_promql_function("ln", &[Vector], 0, Vector, Float(F::Ln), Steady, EachValue),
    define_promql_function(
        "log10",
        &[Vector],
        0,
        Vector,
        Float(F::Log10),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "log2",
        &[Vector],
        0,
        Vector,
        Float(F::Log2),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "mad_over_time",
        &[Matrix],
        0,
        Vector,
        Range(R::MadOverTime),
        Steady,
        EachWindow,
    )
    .mark_experimental(),
    define_promql_function(
        "max_of",
        &[Scalar, Scalar],
        0,
        Scalar,
        Action::Scalar(S::MaxOf),
        Steady,
        Nothing,
    )
    .mark_experimental(),
    define_promql_function(
        "max_over_time",
        &[Matrix],
        0,
        Vector,
        Range(R::MaxOverTime),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "min_of",
        &[Scalar, Scalar],
        0,
        Scalar,
        Action::Scalar(S::MinOf),
        Steady,
        Nothing,
    )
    .mark_experimental(),
    define_promql_function(
        "min_over_time",
        &[Matrix],
        0,
        Vector,
        Range(R::MinOverTime),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "minute",
        &[Vector],
        1,
        Vector,
        Date(D::Minute),
        Timed,
        EachValue,
    ),
    define_promql_function(
        "month",
        &[Vector],
        1,
        Vector,
        Date(D::Month),
        Timed,
        EachValue,
    ),
    define_promql_function("pi", &[], 0, Scalar, Action::Scalar(S::Pi), Steady, Nothing),
    define_promql_function(
        "predict_linear",
        &[Matrix, Scalar],
        0,
        Vector,
        Range(R::PredictLinear),
        Timed,
        EachWindow,
    ),
    define_promql_function(
        "present_over_time",
        &[Matrix],
        0,
        Vector,
        Range(R::PresentOverTime),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "quantile_over_time",
        &[Scalar, Matrix],
        0,
        Vector,
        Range(R::QuantileOverTime),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "rad",
        &[Vector],
        0,
        Vector,
        Float(F::Rad),
        Steady,
        EachValue,
    ),
    define_promql_function("range", &[], 0, Scalar, Query(Q::Range), Steady, QueryTimes)
        .mark_experimental(),
    define_promql_function(
        "rate",
        &[Matrix],
        0,
        Vector,
        Range(R::Rate),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "resets",
        &[Matrix],
        0,
        Vector,
        Range(R::Resets),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "round",
        &[Vector, Scalar],
        1,
        Vector,
        Action::Round,
        Steady,
        EachValue,
    ),
    define_promql_function(
        "scalar",
        &[Vector],
        0,
        Scalar,
        Action::Scalar(S::FromVector),
        Steady,
        AllSeries,
    ),
    define_promql_function(
        "sgn",
        &[Vector],
        0,
        Vector,
        Float(F::Sgn),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "sin",
        &[Vector],
        0,
        Vector,
        Float(F::Sin),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "sinh",
        &[Vector],
        0,
        Vector,
        Float(F::Sinh),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "sort",
        &[Vector],
        0,
        Vector,
        Action::Sort,
        Steady,
        AllSeries,
    ),
    define_promql_function(
        "sort_by_label",
        &[Vector, String],
        -1,
        Vector,
        Action::SortByLabel,
        Steady,
        AllSeries,
    )
    .mark_experimental(),
    define_promql_function(
        "sort_by_label_desc",
        &[Vector, String],
        -1,
        Vector,
        Action::SortByLabelDesc,
        Steady,
        AllSeries,
    )
    .mark_experimental(),
    define_promql_function(
        "sort_desc",
        &[Vector],
        0,
        Vector,
        Action::SortDesc,
        Steady,
        AllSeries,
    ),
    define_promql_function(
        "sqrt",
        &[Vector],
        0,
        Vector,
        Float(F::Sqrt),
        Steady,
        EachValue,
    ),
    define_promql_function("start", &[], 0, Scalar, Query(Q::Start), Steady, QueryTimes)
        .mark_experimental(),
    define_promql_function(
        "start_timestamp",
        &[Vector],
        0,
        Vector,
        Action::StartTimestamp,
        Steady,
        EachValue,
    )
    .mark_experimental(),
    define_promql_function(
        "stddev_over_time",
        &[Matrix],
        0,
        Vector,
        Range(R::StddevOverTime),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "stdvar_over_time",
        &[Matrix],
        0,
        Vector,
        Range(R::StdvarOverTime),
        Steady,
        EachWindow,
    ),
    define_promql_function("step", &[], 0, Scalar, Query(Q::Step), Steady, QueryTimes)
        .mark_experimental(),
    define_promql_function(
        "sum_over_time",
        &[Matrix],
        0,
        Vector,
        Range(R::SumOverTime),
        Steady,
        EachWindow,
    ),
    define_promql_function(
        "tan",
        &[Vector],
        0,
        Vector,
        Float(F::Tan),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "tanh",
        &[Vector],
        0,
        Vector,
        Float(F::Tanh),
        Steady,
        EachValue,
    ),
    define_promql_function(
        "time",
        &[],
        0,
        Scalar,
        Action::Scalar(S::Time),
        Timed,
        Nothing,
    ),
    define_promql_function(
        "timestamp",
        &[Vector],
        0,
        Vector,
        Action::Timestamp,
        Timed,
        EachValue,
    ),
    define_promql_function(
        "ts_of_first_over_time",
        &[Matrix],
        0,
        Vector,
        Range(R::TsOfFirst),
        Steady,
        EachWindow,
    )
    .mark_experimental(),
    define_promql_function(
        "ts_of_last_over_time",
        &[Matrix],
        0,
        Vector,
        Range(R::TsOfLast),
        Steady,
        EachWindow,
    )
    .mark_experimental(),
    define_promql_function(
        "ts_of_max_over_time",
        &[Matrix],
        0,
        Vector,
        Range(R::TsOfMax),
        Steady,
        EachWindow,
    )
    .mark_experimental(),
    define_promql_function(
        "ts_of_min_over_time",
        &[Matrix],
        0,
        Vector,
        Range(R::TsOfMin),
        Steady,
        EachWindow,
    )
    .mark_experimental(),
    define_promql_function(
        "vector",
        &[Scalar],
        0,
        Vector,
        Action::Vector,
        Steady,
        NewSeries,
    ),
    define_promql_function(
        "year",
        &[Vector],
        1,
        Vector,
        Date(D::Year),
        Timed,
        EachValue,
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promql_function_table_is_sorted_and_lookup_finds_every_function() {
        assert!(all_promql_functions().is_sorted_by(|a, b| a.name < b.name));
        for function in all_promql_functions() {
            assert_eq!(lookup_function(function.name), Some(function));
        }
        assert_eq!(lookup_function("Rate"), None);
        assert_eq!(lookup_function("holt_winters"), None);
    }
}
