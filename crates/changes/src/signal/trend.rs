//! Recognises a signal that has no change to explain, because it has moved steadily all the time.

use crate::grid::Grid;
use crate::report::Trend;
use crate::shift::{Curve, MIN_BASELINE_VALUES};

/// The share of a curve's variance that a straight line must explain.
const MIN_FIT: f64 = 0.9;

pub(super) fn trend_of(curve: &Curve, threshold: Option<f64>, grid: &Grid) -> Option<Trend> {
    let points = (curve.values.iter().enumerate()).filter(|it| it.1.is_finite());
    let points = Vec::from_iter(points.map(|(step, value)| (grid.time(step) as f64, *value)));
    let &(now, latest) = points
        .last()
        .filter(|_| points.len() >= MIN_BASELINE_VALUES)?;
    let count = points.len() as f64;
    let mean =
        |of: &dyn Fn(f64, f64) -> f64| points.iter().map(|it| of(it.0, it.1)).sum::<f64>() / count;
    let (time, value) = (mean(&|x, _| x), mean(&|_, y| y));
    let covariance = mean(&|x, y| (x - time) * (y - value));
    let slope = covariance / mean(&|x, _| (x - time).powi(2));
    let fit = slope * covariance / mean(&|_, y| (y - value).powi(2));

    let time_left = |limit: &f64| (limit - latest) / slope;
    let limit = threshold
        .into_iter()
        .chain([0.0])
        .find(|it| time_left(it) > 0.0);
    (fit >= MIN_FIT).then(|| Trend {
        per_second: 1000.0 * slope,
        reaches: limit.map(|limit| (limit, (now + time_left(&limit)) as i64)),
    })
}
