//! Functions over a range of samples of one series, such as `rate(x[5m])` at one step.
//!
//! Each takes a [`Window`] of borrowed slices and gives a float, a histogram or nothing. How windows slide over a
//! series is in `eval/ranges.rs`.

mod changes;
mod extended;
mod over_time;
mod rate;
mod starts;
mod trend;

use std::sync::Arc;

use model::{Histogram, Labels};
use promql::ast::{Extended, Span};
use promql::functions::RangeFn;

use crate::annotations::Annotations;
use crate::column::Cell;

pub(crate) use extended::{interpolate, interpolate_histograms};
pub(crate) use rate::Extrapolation;

/// A histogram at a time.
#[derive(Clone, Debug)]
pub(crate) struct HistogramAt {
    pub(crate) time: i64,
    pub(crate) value: Arc<Histogram>,
}

/// The samples of one series in one range, floats and histograms apart, both ascending in time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window<'a> {
    /// The step's time, ms.
    pub(crate) step: i64,
    /// Exclusive start of the range, ms. With `anchored` and `smoothed` the samples reach further to both sides.
    pub(crate) start: i64,
    /// Inclusive end, ms.
    pub(crate) end: i64,
    pub(crate) stamps: &'a [i64],
    pub(crate) values: &'a [f64],
    /// Start timestamps of the floats; empty where they are not known or not to be used.
    pub(crate) starts: &'a [i64],
    pub(crate) histograms: &'a [HistogramAt],
    /// Start timestamps of the histograms, as above.
    pub(crate) histogram_starts: &'a [i64],
    /// No float of the whole series is less than the one before it.
    pub(crate) never_drops: bool,
    pub(crate) extended: Extended,
    /// Exclusive start of the time that the samples are of, ms: before `start` with `anchored` and `smoothed`.
    pub(crate) looks_after: i64,
}

impl Window<'_> {
    fn seconds(&self) -> f64 {
        // Nanoseconds over 1e9 in upstream; the quotient is the same.
        (self.end - self.start) as f64 / 1000.0
    }

    fn is_mixed(&self) -> bool {
        !self.histograms.is_empty() && !self.values.is_empty()
    }
}

/// Where annotations of a range function go, and what they are about.
pub(crate) struct AnnotationSite<'a> {
    /// The series, with its name.
    pub(crate) labels: &'a Labels,
    /// The first argument.
    pub(crate) span: Span,
    /// All arguments.
    pub(crate) all_args: Span,
    pub(crate) notes: &'a mut Annotations,
    /// Reused by functions that sort.
    pub(crate) scratch: &'a mut Vec<f64>,
}

impl AnnotationSite<'_> {
    fn note_mixed(&mut self) {
        self.notes.mixed_floats_histograms(self.labels.metric_name(), self.span);
    }

    fn note_ignored(&mut self) {
        self.notes.ignored_in_mixed_range(self.labels.metric_name(), self.span);
    }
}

/// What `engine` does with a range function.
pub(crate) trait Evaluate {
    /// Whether the result is still the same metric.
    fn keeps_name(self) -> bool;

    /// Whether start timestamps change the result.
    fn uses_starts(self) -> bool;

    /// Its value over `w`, which is not empty; `params` are the other arguments at this step.
    fn apply(self, w: &Window<'_>, params: &[f64], site: &mut AnnotationSite<'_>) -> Option<Cell>;
}

impl Evaluate for RangeFn {
    fn keeps_name(self) -> bool {
        matches!(self, Self::FirstOverTime | Self::LastOverTime)
    }

    fn uses_starts(self) -> bool {
        matches!(self, Self::Rate | Self::Irate | Self::Increase | Self::Resets)
    }

    #[inline]
    fn apply(self, w: &Window<'_>, params: &[f64], site: &mut AnnotationSite<'_>) -> Option<Cell> {
        let param = |at: usize| params.get(at).copied();
        match self {
            Self::Rate => rate::extrapolated(w, true, true, site),
            Self::Increase => rate::extrapolated(w, true, false, site),
            Self::Delta => rate::extrapolated(w, false, false, site),
            Self::Irate => rate::of_last_two(w, true, site),
            Self::Idelta => rate::of_last_two(w, false, site),
            Self::SumOverTime => over_time::sum(w, site),
            Self::AvgOverTime => over_time::avg(w, site),
            Self::MinOverTime => over_time::extreme(w, false, site, |v, best| v < best || best.is_nan()),
            Self::MaxOverTime => over_time::extreme(w, false, site, |v, best| v > best || best.is_nan()),
            Self::TsOfMin => over_time::extreme(w, true, site, |v, best| v <= best || best.is_nan()),
            Self::TsOfMax => over_time::extreme(w, true, site, |v, best| v >= best || best.is_nan()),
            Self::CountOverTime => Some(Cell::Float((w.values.len() + w.histograms.len()) as f64)),
            Self::PresentOverTime => Some(Cell::Float(1.0)),
            Self::FirstOverTime => over_time::first(w),
            Self::LastOverTime => over_time::last(w),
            Self::TsOfFirst => over_time::first_time(w),
            Self::TsOfLast => over_time::last_time(w),
            Self::MadOverTime => over_time::mad(w, site),
            Self::QuantileOverTime => over_time::quantile(w, param(0)?, site),
            Self::StddevOverTime => over_time::variance(w, site).map(|v| Cell::Float(v.sqrt())),
            Self::StdvarOverTime => over_time::variance(w, site).map(Cell::Float),
            Self::Deriv => trend::deriv(w, site),
            Self::PredictLinear => trend::predict_linear(w, param(0)?, site),
            Self::DoubleExponentialSmoothing => trend::smoothing(w, param(0)?, param(1)?, site),
            Self::Integral => trend::integral(w, param(0), site),
            Self::Resets => changes::resets(w),
            Self::Changes => changes::changes(w),
        }
    }
}
