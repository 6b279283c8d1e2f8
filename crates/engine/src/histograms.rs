//! The arithmetic on native histograms that callers outside an evaluation need (stream aggregation, scripts that describe series).

use model::Histogram;

use crate::EvalError;
use crate::histogram;

/// Returns `a + b`, or `a − b` if `subtract` is set, compacted. Layouts are reconciled as by
/// PromQL's operators. Fails if one has exponential and the other custom buckets.
pub fn add_or_subtract(a: &Histogram, b: &Histogram, subtract: bool) -> Result<Histogram, EvalError> {
    let mut sum = a.clone();
    let outcome = if subtract { histogram::sub(&mut sum, b) } else { histogram::add(&mut sum, b) };
    match outcome {
        Ok(_) => Ok(compacted(&sum)),
        Err(_) => Err(EvalError::Execution(
            "cannot apply this operation on histograms with a mix of exponential and custom bucket schemas"
                .into(),
        )),
    }
}

/// Whether there is a counter reset between `previous` and `h`, judged only by their counts and
/// layouts. The hint of `h` is ignored.
pub fn is_reset(h: &Histogram, previous: &Histogram) -> bool {
    let mut h = h.clone();
    h.reset_hint = model::histogram::ResetHint::Unknown;
    histogram::is_reset(&h, previous)
}

/// Returns a copy of `h` without empty buckets and with adjacent spans merged.
pub fn compacted(h: &Histogram) -> Histogram {
    let mut h = h.clone();
    histogram::compact(&mut h);
    h
}

/// Returns `h / divisor`.
pub fn divided(h: &Histogram, divisor: f64) -> Histogram {
    let mut h = Histogram { integer: false, ..h.clone() };
    histogram::div(&mut h, divisor);
    h
}
