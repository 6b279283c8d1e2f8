//! The arithmetic on native histograms that callers outside an evaluation need (stream aggregation,
//! scripts that describe series).

use model::Histogram;

use crate::EvalError;
use crate::histogram;
pub use crate::histogram::format_histogram;

/// Returns `a + b`, or `a − b` if `subtract` is set, compacted. Layouts are reconciled as by
/// PromQL's operators. Fails if one has exponential and the other custom buckets.
pub fn add_or_subtract_histograms(
    a: &Histogram,
    b: &Histogram,
    subtract: bool,
) -> Result<Histogram, EvalError> {
    let mut sum = a.clone();
    let outcome = if subtract {
        histogram::subtract_histogram(&mut sum, b)
    } else {
        histogram::add_histogram(&mut sum, b)
    };
    match outcome {
        Ok(_) => Ok(compacted_histogram(&sum)),
        Err(_) => Err(EvalError::Execution(
            "cannot apply this operation on histograms with a mix of exponential and custom bucket schemas"
                .into(),
        )),
    }
}

/// Whether there is a counter reset between the histograms `previous` and `h`, judged only by their
/// counts and bucket layouts. The counter reset hint of `h` is ignored.
pub fn is_histogram_counter_reset_ignoring_hint(h: &Histogram, previous: &Histogram) -> bool {
    let mut h = h.clone();
    h.reset_hint = model::histogram::ResetHint::Unknown;
    histogram::is_counter_reset(&h, previous)
}

/// Returns a copy of `h` without empty buckets and with adjacent spans merged.
pub fn compacted_histogram(h: &Histogram) -> Histogram {
    let mut h = h.clone();
    histogram::compact_histogram(&mut h);
    h
}

/// Returns a copy of the histogram `h` with all counts and the sum divided by `divisor`.
pub fn divided_histogram(h: &Histogram, divisor: f64) -> Histogram {
    let mut h = Histogram {
        integer: false,
        ..h.clone()
    };
    histogram::divide_histogram(&mut h, divisor);
    h
}
