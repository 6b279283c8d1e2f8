//! Functions over a range of samples of one series, such as `rate(x[5m])` at one step.
//!
//! Each takes a [`Window`] of borrowed slices and returns a float, a histogram or no value. The
//! code that slides windows over a series is in `eval/ranges.rs`.

mod changes;
mod extended;
mod over_time;
mod rate;
mod start_timestamps;
mod trend;

use std::sync::Arc;

use model::{Histogram, Labels};
use promql::ast::{Extended, Span};
use promql::functions::RangeFn;

use crate::annotations::Annotations;
use crate::column::Cell;

pub(crate) use extended::{interpolate_between_float_samples, interpolate_histograms};
pub(crate) use rate::Extrapolation;

/// A native histogram with its timestamp.
#[derive(Clone, Debug)]
pub(crate) struct TimedHistogram {
    pub(crate) time: i64,
    pub(crate) value: Arc<Histogram>,
}

/// The samples of one series in one range, with floats and histograms separated and each ascending
/// by time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window<'a> {
    /// The evaluation time of the step that the window belongs to, in ms.
    pub(crate) step: i64,
    /// The exclusive start of the range in ms. With `anchored` and `smoothed`, the samples may
    /// extend beyond the range.
    pub(crate) start: i64,
    /// The inclusive end of the range in ms.
    pub(crate) end: i64,
    pub(crate) timestamps: &'a [i64],
    pub(crate) values: &'a [f64],
    /// The start timestamp of each float sample; empty if start timestamps are unknown or not used.
    pub(crate) start_timestamps: &'a [i64],
    pub(crate) histograms: &'a [TimedHistogram],
    /// The start timestamp of each histogram sample; empty if start timestamps are unknown or not
    /// used.
    pub(crate) histogram_starts: &'a [i64],
    /// The number of further histograms between those in `histograms`, none of which is next to a
    /// counter reset. Only `rate`, `increase` and `delta` let storage omit any.
    pub(crate) omitted_histograms: usize,
    /// Whether no float in the whole series is less than its predecessor.
    pub(crate) never_decreases: bool,
    pub(crate) extended: Extended,
    /// The exclusive lower bound of the sample timestamps in ms. It is before `start` with
    /// `anchored` and `smoothed`.
    pub(crate) extended_start: i64,
}

impl Window<'_> {
    fn duration_seconds(&self) -> f64 {
        // Prometheus converts the range from nanoseconds rather than ms, which gives the same
        // number of seconds.
        (self.end - self.start) as f64 / 1000.0
    }

    fn has_floats_and_histograms(&self) -> bool {
        !self.histograms.is_empty() && !self.values.is_empty()
    }
}

/// The destination and context of a range function's annotations.
pub(crate) struct AnnotationSite<'a> {
    /// The labels of the series, including its metric name.
    pub(crate) labels: &'a Labels,
    /// The position in the query text of the function's first argument.
    pub(crate) span: Span,
    /// The position in the query text that covers all of the function's arguments.
    pub(crate) all_args: Span,
    pub(crate) annotations: &'a mut Annotations,
    /// A scratch buffer for range functions that sort values, such as `quantile_over_time`.
    pub(crate) scratch: &'a mut Vec<f64>,
}

impl AnnotationSite<'_> {
    fn annotate_mixed_types(&mut self) {
        self.annotations
            .add_mixed_floats_histograms_warning(self.labels.metric_name(), self.span);
    }

    fn annotate_ignored_histograms(&mut self) {
        self.annotations
            .add_histogram_ignored_in_range_info(self.labels.metric_name(), self.span);
    }
}

/// The evaluation of a range function.
pub(crate) trait Evaluate {
    /// Whether the result of the range function keeps the metric name.
    fn keeps_metric_name(self) -> bool;

    /// Whether the range function takes the start timestamps of samples into account.
    fn uses_start_timestamps(self) -> bool;

    /// Evaluates the range function over `w`, the samples of one series at one step, of which there
    /// is at least one. `params` are the scalar arguments at this step.
    fn evaluate_window(
        self,
        w: &Window<'_>,
        params: &[f64],
        site: &mut AnnotationSite<'_>,
    ) -> Option<Cell>;
}

impl Evaluate for RangeFn {
    fn keeps_metric_name(self) -> bool {
        matches!(self, Self::FirstOverTime | Self::LastOverTime)
    }

    fn uses_start_timestamps(self) -> bool {
        matches!(
            self,
            Self::Rate | Self::Irate | Self::Increase | Self::Resets
        )
    }

    #[inline]
    fn evaluate_window(
        self,
        w: &Window<'_>,
        params: &[f64],
        site: &mut AnnotationSite<'_>,
    ) -> Option<Cell> {
        let param = |index: usize| params.get(index).copied();
        match self {
            Self::Rate => rate::extrapolated_rate(w, true, true, site),
            Self::Increase => rate::extrapolated_rate(w, true, false, site),
            Self::Delta => rate::extrapolated_rate(w, false, false, site),
            Self::Irate => rate::irate_or_idelta(w, true, site),
            Self::Idelta => rate::irate_or_idelta(w, false, site),
            Self::SumOverTime => over_time::sum_over_time(w, site),
            Self::AvgOverTime => over_time::avg_over_time(w, site),
            Self::MinOverTime => {
                over_time::min_or_max_over_time(w, false, site, |v, best| v < best || best.is_nan())
            }
            Self::MaxOverTime => {
                over_time::min_or_max_over_time(w, false, site, |v, best| v > best || best.is_nan())
            }
            Self::TsOfMin => {
                over_time::min_or_max_over_time(w, true, site, |v, best| v <= best || best.is_nan())
            }
            Self::TsOfMax => {
                over_time::min_or_max_over_time(w, true, site, |v, best| v >= best || best.is_nan())
            }
            Self::CountOverTime => Some(Cell::Float((w.values.len() + w.histograms.len()) as f64)),
            Self::PresentOverTime => Some(Cell::Float(1.0)),
            Self::FirstOverTime => over_time::first_over_time(w),
            Self::LastOverTime => over_time::last_over_time(w),
            Self::TsOfFirst => over_time::ts_of_first_over_time(w),
            Self::TsOfLast => over_time::ts_of_last_over_time(w),
            Self::MadOverTime => over_time::median_absolute_deviation(w, site),
            Self::QuantileOverTime => over_time::quantile_over_time(w, param(0)?, site),
            Self::StddevOverTime => {
                over_time::variance_over_time(w, site).map(|v| Cell::Float(v.sqrt()))
            }
            Self::StdvarOverTime => over_time::variance_over_time(w, site).map(Cell::Float),
            Self::Deriv => trend::evaluate_promql_deriv(w, site),
            Self::PredictLinear => trend::predict_linear(w, param(0)?, site),
            Self::DoubleExponentialSmoothing => {
                trend::double_exponential_smoothing(w, param(0)?, param(1)?, site)
            }
            Self::Integral => trend::evaluate_promql_integral(w, param(0), site),
            Self::Resets => changes::count_counter_resets(w),
            Self::Changes => changes::count_sample_value_changes(w),
        }
    }
}
