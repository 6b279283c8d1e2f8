//! Finds the series of a signal that changed most.

use std::collections::{BTreeMap, BTreeSet};

use model::seam::QueryBudget;
use model::{Failure, Labels, METRIC_NAME, MatchOp, Matcher};
use promql::ast::BinaryOp;
use query::Series;

use crate::describe::common_labels;
use crate::grid::Grid;
use crate::locate::min_steps;
use crate::shift::{Curve, Resolution, Shift};

/// Either of these distances in units of noise, with its share, is a change of the signal.
const CHANGE: [(f64, f64); 2] = [(3.0, 0.1), (4.0, 0.01)];

/// Where a series is, relative to its threshold, in the period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Position {
    Within,
    /// It was beyond the threshold as often in the baseline.
    Beyond,
    Crossed,
}

/// One series of a signal.
pub(crate) struct SignalSeries {
    pub(crate) labels: Labels,
    pub(crate) curve: Curve,
    pub(crate) shift: Option<Shift>,
    pub(crate) position: Position,
}

impl SignalSeries {
    /// Orders the series that cross their threshold last, and before them those that changed most.
    pub(super) fn relevance(&self) -> (Position, u64) {
        let strength = self.shift.as_ref().map_or(0.0, Shift::strength);
        (self.position, (strength * 1e9) as u64)
    }
}

/// Returns the curves of the series that fit `filter`, from their results in each window of `grid`.
/// An alert also has labels that its series lacks.
pub(super) fn curves_of(
    results: Vec<Vec<Series>>,
    grid: &Grid,
    filter: &[Matcher],
) -> BTreeMap<Labels, Curve> {
    let fits = |series: &Series| {
        let fits =
            |it: &Matcher| (series.labels.get(it.name())).is_none_or(|value| it.matches(value));
        filter.iter().all(fits)
    };
    let mut curves = BTreeMap::new();
    for (window, result) in std::iter::zip(grid.windows(), results) {
        for series in result.into_iter().filter(fits) {
            let curve = curves.entry(series.labels).or_insert_with(|| Curve {
                values: vec![f64::NAN; grid.len()],
                resolution: Resolution::Exact,
            });
            for point in series.floats {
                if let Some(step) = window.step_of(point.timestamp) {
                    curve.values[step] = point.value;
                }
            }
        }
    }
    curves.retain(|_, curve: &mut Curve| curve.values.iter().any(|it| it.is_finite()));

    // A series that lacks a label of the filter only stands in for one that has it.
    let wanted = Vec::from_iter(filter.iter().filter(|it| !it.matches("")));
    let count_wanted = |labels: &Labels| {
        let names = wanted.iter().map(|it| it.name());
        names.filter(|name| labels.get(name).is_some()).count()
    };
    let most = curves.keys().map(count_wanted).max();
    curves.retain(|labels, _| Some(count_wanted(labels)) == most);

    // An alert has all labels of its own series. One with more is that of another cluster.
    let is_of_alert = !filter.is_empty() && filter.iter().all(|it| it.match_op() == MatchOp::Equal);
    let is_given = |name: &str| name == METRIC_NAME || filter.iter().any(|it| it.name() == name);
    let is_exact = |labels: &Labels| labels.iter().all(|(name, _)| is_given(name));
    if is_of_alert && curves.keys().any(is_exact) {
        curves.retain(|labels, _| is_exact(labels));
    }
    curves
}

/// Returns the names of the labels that any series of `results` has.
pub(super) fn label_names(results: &[Vec<Series>]) -> BTreeSet<String> {
    let names = results
        .iter()
        .flatten()
        .flat_map(|it| it.labels.iter().map(|it| it.0));
    BTreeSet::from_iter(names)
        .into_iter()
        .map(str::to_owned)
        .collect()
}

/// Returns the series that changed most, and the labels that all changed ones share, or else all.
pub(super) fn select_series(
    curves: BTreeMap<Labels, Curve>,
    threshold: Option<(BinaryOp, f64)>,
    grid: &Grid,
    budget: &QueryBudget,
) -> Result<Option<(SignalSeries, Labels)>, Failure> {
    let mut all = Vec::new();
    for (labels, curve) in curves {
        budget.check_cancellation_and_limits()?;
        all.push(test_series(labels, curve, threshold, grid));
    }
    let has_changed = |it: &SignalSeries| it.position > Position::Within || it.shift.is_some();
    if all.iter().any(has_changed) {
        all.retain(has_changed);
    }
    let shared = common_labels(all.iter().map(|it| &it.labels));
    let best = all.into_iter().rev().max_by_key(SignalSeries::relevance);
    Ok(best.map(|best| (best, shared)))
}

fn count_beyond(values: &[f64], threshold: Option<(BinaryOp, f64)>) -> usize {
    let is_beyond = |value: &&f64| match threshold {
        Some((BinaryOp::Gt, limit)) => **value > limit,
        Some((BinaryOp::Ge, limit)) => **value >= limit,
        Some((BinaryOp::Lt, limit)) => **value < limit,
        Some((BinaryOp::Le, limit)) => **value <= limit,
        Some((BinaryOp::Eq, limit)) => **value == limit,
        Some((_, limit)) => **value != limit && !value.is_nan(),
        None => false,
    };
    values.iter().filter(is_beyond).count()
}

/// Whether a series begins or ends in the period. A ratio of errors often exists only while
/// something is wrong, and the rate of a dead service ends.
fn begins_or_ends(curve: &Curve, grid: &Grid) -> bool {
    let (baseline, period) = curve.values.split_at(grid.baseline_steps);
    let missing_at_end = period.iter().rev().take_while(|it| !it.is_finite()).count();
    !baseline.iter().any(|it| it.is_finite())
        || missing_at_end > 2 * min_steps(grid) && baseline.iter().all(|it| it.is_finite())
}

fn test_series(
    labels: Labels,
    mut curve: Curve,
    threshold: Option<(BinaryOp, f64)>,
    grid: &Grid,
) -> SignalSeries {
    let (baseline, period) = curve.values.split_at(grid.baseline_steps);
    let (before, beyond) = (
        count_beyond(baseline, threshold),
        count_beyond(period, threshold),
    );
    let known = baseline.iter().filter(|it| it.is_finite()).count();
    let position = match beyond {
        0 => Position::Within,
        _ if before > 0 && before * period.len() >= beyond * known => Position::Beyond,
        _ => Position::Crossed,
    };

    let find_shift = |curve: &Curve| {
        let min_steps = match beyond {
            0 => min_steps(grid),
            steps => min_steps(grid).min(steps),
        };
        let shift = curve.find_shift(grid, min_steps, CHANGE[0].0)?;
        let reaches =
            |(deviations, share)| shift.deviations >= deviations && shift.share() >= share;
        (position == Position::Crossed || CHANGE.into_iter().any(reaches)).then_some(shift)
    };
    let mut shift = find_shift(&curve);
    if shift.is_none() && begins_or_ends(&curve, grid) {
        curve = curve.filled(0.0, 0..grid.len());
        shift = find_shift(&curve);
    }
    SignalSeries {
        labels,
        curve,
        shift,
        position,
    }
}
