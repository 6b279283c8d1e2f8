//! Merges near-duplicates and orders the changes.

use std::collections::BTreeMap;

use crate::describe::Candidate;
use crate::grid::Grid;
use crate::report::{Change, Direction};
use crate::table::base_name;

const MIN_DUPLICATE_CORRELATION: f64 = 0.9;
/// By how much each further change of one metric and job is less relevant.
const REPETITION_FACTOR: f64 = 0.5;
/// A change with less than this share of the best score is not worth a look.
const MIN_SCORE_SHARE: f64 = 0.15;

pub(crate) fn sort_by_score(candidates: &mut [Candidate]) {
    candidates.sort_by(|a, b| compare(&a.change, &b.change));
}

fn compare(a: &Change, b: &Change) -> std::cmp::Ordering {
    (b.score.total_cmp(&a.score)).then_with(|| a.expr.cmp(&b.expr))
}

fn location(change: &Change) -> Vec<Option<&str>> {
    let names = change.location.iter().map(String::as_str);
    let values = names.chain(["job"]).map(|name| change.labels.get(name));
    values.collect()
}

/// Returns the first two words of a metric name, which related metrics share.
fn subsystem(change: &Change) -> Vec<&str> {
    let words = change.labels.metric_name().split(['_', ':', '.']);
    words.take(2).collect()
}

/// Whether `recorded` is named `level:metric:operations` after the metric of `other`, for the same
/// entity.
fn is_recorded_from(recorded: &Change, other: &Change) -> bool {
    let stem = |name: &'_ str| base_name(name).trim_end_matches("_total").to_owned();
    let metric = recorded.labels.metric_name().split(':').nth(1).map(stem);
    metric == Some(stem(other.labels.metric_name())) && recorded.entity.is_same_thing(&other.entity)
}

/// Whether `b` says nothing that `a` does not. All steps at one time correlate, so that alone would
/// hide a cause behind its symptom.
fn is_near_duplicate(a: &Candidate, b: &Candidate, grid: &Grid) -> bool {
    let (first, second) = (&a.change, &b.change);
    if a.is_of_new_service && b.is_of_new_service {
        return first.labels.get("job") == second.labels.get("job");
    }
    let correlation = || a.curve.correlation(&b.curve, grid);
    if a.family == b.family && a.shift.sign() != b.shift.sign() {
        // Events have moved from one value of a label to another, such as from 200 to 500.
        let is_same_place = (second.location.iter())
            .filter(|name| first.labels.get(name) != second.labels.get(name))
            .count()
            <= 1;
        return a.family.1.is_counter() && is_same_place && correlation() < -0.5;
    }

    if let Some((recorded, other)) = [(first, second), (second, first)]
        .into_iter()
        .find(|it| it.0.labels.metric_name().contains(':'))
        && is_recorded_from(recorded, other)
    {
        return correlation() >= MIN_DUPLICATE_CORRELATION;
    }

    let is_same_target = ["job", "instance"]
        .iter()
        .all(|name| first.labels.get(name) == second.labels.get(name));
    if !first.entity.is_same_thing(&second.entity) {
        return false;
    }
    if first.direction == Direction::Vanished && second.direction == Direction::Vanished {
        return is_same_target && (first.since - second.since).abs() <= 2 * grid.step;
    }
    let sizes = [a.shift.magnitude(), b.shift.magnitude()];
    let is_same_size = (sizes[0] - sizes[1]).abs() < 0.05 * sizes[0];
    first.direction == second.direction
        && first.measure == second.measure
        && location(first) == location(second)
        && (subsystem(first) == subsystem(second) || is_same_size && sizes[0] < 4.0)
        && correlation() >= MIN_DUPLICATE_CORRELATION
}

/// Merges near-duplicates into the best of them. `candidates` are sorted.
pub(crate) fn merge_near_duplicates(candidates: Vec<Candidate>, grid: &Grid) -> Vec<Change> {
    let mut kept: Vec<Candidate> = Vec::new();
    for candidate in candidates {
        match (kept.iter_mut()).find(|it| is_near_duplicate(it, &candidate, grid)) {
            Some(original) => original.change.similar.push(candidate.change),
            None => kept.push(candidate),
        }
    }

    let mut factors: BTreeMap<(String, String), f64> = BTreeMap::new();
    let changes = kept.into_iter().map(|Candidate { mut change, .. }| {
        let metric = base_name(change.labels.metric_name()).to_owned();
        let job = change.labels.get("job").unwrap_or("").to_owned();
        let factor = factors.entry((metric, job)).or_insert(1.0);
        change.score *= *factor;
        *factor = (*factor * REPETITION_FACTOR).max(0.25);
        change
    });
    let mut changes = Vec::from_iter(changes);
    changes.sort_by(compare);
    let least = changes.first().map_or(0.0, |it| it.score * MIN_SCORE_SHARE);
    changes.retain(|change| change.score >= least);
    changes
}

/// Returns one change for each value of `label`: its best, with the others as similar ones.
/// `candidates` are sorted.
pub(crate) fn merge_by_label(candidates: Vec<Candidate>, label: &str) -> Vec<Change> {
    let mut by_value: BTreeMap<String, Change> = BTreeMap::new();
    for Candidate { change, .. } in candidates {
        let Some(value) = change.labels.get(label) else {
            continue;
        };
        match by_value.get_mut(value) {
            Some(best) => best.similar.push(change),
            None => drop(by_value.insert(value.to_owned(), change)),
        }
    }
    let mut changes = Vec::from_iter(by_value.into_values());
    changes.sort_by(compare);
    changes
}
