//! Compensated summation over time, in Prometheus's order and with its handling of infinities.
//!
//! Not here: sums across series, which do not depend on order (`sum.rs`).

use crate::sum::add_with_rounding_error;

/// Adds `inc` to the compensated sum `(sum, c)`, using Neumaier's variant of Kahan summation. The
/// rounding error is computed without branching on the larger operand; it is exact, so the result
/// is the same.
#[inline(always)]
pub(crate) fn compensated_add(inc: f64, sum: f64, c: f64) -> (f64, f64) {
    let (t, error) = add_with_rounding_error(sum, inc);
    (t, if t.is_infinite() { 0.0 } else { c + error })
}

/// Returns the sum of `values`, as `sum_over_time` computes it.
#[inline]
pub(crate) fn compensated_sum(values: &[f64]) -> f64 {
    let mut total = 0.0;
    let mut c = 0.0;
    for value in values {
        (total, c) = compensated_add(*value, total, c);
    }
    if total.is_infinite() {
        total
    } else {
        total + c
    }
}

/// Returns the mean of `values`, which must not be empty, as `avg_over_time` computes it: directly
/// until the sum overflows, and incrementally from then on.
#[inline]
pub(crate) fn compensated_mean(values: &[f64]) -> f64 {
    let mut sum = values[0];
    let mut c = 0.0;
    for (index, value) in values.iter().enumerate().skip(1) {
        let (next, next_c) = compensated_add(*value, sum, c);
        if next.is_infinite() {
            return incremental_mean(values, index, sum / index as f64, c / index as f64);
        }
        (sum, c) = (next, next_c);
    }
    let count = values.len() as f64;
    sum / count + c / count
}

#[cold]
fn incremental_mean(values: &[f64], start: usize, mut mean: f64, mut c: f64) -> f64 {
    for (index, value) in values.iter().enumerate().skip(start) {
        let count = (index + 1) as f64;
        let q = (count - 1.0) / count;
        (mean, c) = compensated_add(value / count, q * mean, q * c);
    }
    mean + c
}
