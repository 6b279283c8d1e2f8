//! Slopes and areas: `deriv`, `predict_linear`, `double_exponential_smoothing`, `integral`.

use super::{AnnotationSite, Window};
use crate::column::Cell;
use crate::kahan::compensated_add;

/// Whether the window has at least two floats. Adds an info annotation if it has both floats and
/// histograms, because the histograms are ignored.
fn check_at_least_two_floats(w: &Window<'_>, site: &mut AnnotationSite<'_>) -> bool {
    if !w.values.is_empty() && !w.histograms.is_empty() {
        site.annotate_ignored_histograms();
    }
    w.values.len() >= 2
}

/// Returns the slope of the least-squares line and its value at `origin`.
fn linear_regression(w: &Window<'_>, origin: i64) -> (f64, f64) {
    let first = w.values[0];
    let mut is_constant = true;
    let mut x = (0.0, 0.0);
    let mut y = (0.0, 0.0);
    let mut xy = (0.0, 0.0);
    let mut xx = (0.0, 0.0);
    for (time, value) in w.timestamps.iter().zip(w.values) {
        is_constant &= *value == first;
        let seconds = (time - origin) as f64 / 1e3;
        x = compensated_add(seconds, x.0, x.1);
        y = compensated_add(*value, y.0, y.1);
        xy = compensated_add(seconds * value, xy.0, xy.1);
        xx = compensated_add(seconds * seconds, xx.0, xx.1);
    }

    // Prometheus skips the first value when it tests whether the series is constant. This test
    // includes it, which changes the result only for a window with a single NaN, and windows here
    // have at least two values.
    if is_constant {
        return if first.is_infinite() {
            (f64::NAN, f64::NAN)
        } else {
            (0.0, first)
        };
    }

    let n = w.values.len() as f64;
    let x = x.0 + x.1;
    let y = y.0 + y.1;
    let xy = xy.0 + xy.1;
    let xx = xx.0 + xx.1;
    let slope = (xy - x * y / n) / (xx - x * x / n);
    (slope, y / n - slope * x / n)
}

pub(super) fn evaluate_promql_deriv(w: &Window<'_>, site: &mut AnnotationSite<'_>) -> Option<Cell> {
    check_at_least_two_floats(w, site).then(|| Cell::Float(linear_regression(w, w.timestamps[0]).0))
}

pub(super) fn predict_linear(
    w: &Window<'_>,
    seconds: f64,
    site: &mut AnnotationSite<'_>,
) -> Option<Cell> {
    if !check_at_least_two_floats(w, site) {
        return None;
    }
    let (slope, intercept) = linear_regression(w, w.step);
    Some(Cell::Float(slope * seconds + intercept))
}

/// Evaluates `double_exponential_smoothing`. The caller validates the smoothing and trend factors.
pub(super) fn double_exponential_smoothing(
    w: &Window<'_>,
    smoothing: f64,
    trend: f64,
    site: &mut AnnotationSite<'_>,
) -> Option<Cell> {
    if !check_at_least_two_floats(w, site) {
        return None;
    }

    let mut before = 0.0;
    let mut now = w.values[0];
    let mut slope = w.values[1] - w.values[0];
    for (index, value) in w.values.iter().enumerate().skip(1) {
        if index > 1 {
            slope = trend * (now - before) + (1.0 - trend) * slope;
        }
        (before, now) = (now, smoothing * value + (1.0 - smoothing) * (now + slope));
    }
    Some(Cell::Float(now))
}

/// Returns the area under the samples. Each interval is weighted with its left value (method 0),
/// its right value (1) or their mean (2, also the default for a missing or invalid method). NaN
/// counts as zero.
pub(super) fn evaluate_promql_integral(
    w: &Window<'_>,
    method: Option<f64>,
    site: &mut AnnotationSite<'_>,
) -> Option<Cell> {
    if w.values.is_empty() {
        return None;
    }
    if !w.histograms.is_empty() {
        site.annotate_ignored_histograms();
    }

    let method = method.unwrap_or(2.0);
    if method != 0.0 && method != 1.0 && method != 2.0 {
        site.annotations
            .add_invalid_integral_method_warning(method, site.span);
    }

    let nan_to_zero = |v: f64| if v.is_nan() { 0.0 } else { v };
    let mut sum = 0.0;
    let mut c = 0.0;
    for index in 1..w.values.len() {
        let left = nan_to_zero(w.values[index - 1]);
        let right = nan_to_zero(w.values[index]);
        let seconds = (w.timestamps[index] - w.timestamps[index - 1]) as f64 / 1000.0;
        if method == 0.0 {
            (sum, c) = compensated_add(left * seconds, sum, c);
        } else if method == 1.0 {
            (sum, c) = compensated_add(right * seconds, sum, c);
        } else {
            // Adding half of each value separately avoids overflow, and loses no precision if one
            // value is much larger than the other.
            (sum, c) = compensated_add(left / 2.0 * seconds, sum, c);
            (sum, c) = compensated_add(right / 2.0 * seconds, sum, c);
        }
    }
    Some(Cell::Float(if sum.is_infinite() { sum } else { sum + c }))
}
