//! Finds the series that a new one continues under other labels: with labels added or removed, as by HA deduplication, or with
//! another value of a label that its whole target shares, as an external label.

use std::collections::{BTreeSet, HashMap};

use model::seam::SeriesData;
use model::{Labels, METRIC_NAME};

use super::first_sample::FirstSample;
use super::sum::Point;

/// The sets of label names per metric that are looked for.
const MAX_SHAPES: usize = 32;
/// More new series than this are a counter that a new label has split, not the replicas of an HA pair.
const MAX_REPLICAS: usize = 3;

/// Sorted label names.
type Shape = Vec<String>;

fn shape_of(labels: &Labels) -> Shape {
    labels.iter().map(|(name, _)| name.to_owned()).collect()
}

fn is_target_label(name: &str) -> bool {
    [METRIC_NAME, "job", "instance"].contains(&name)
}

/// The metric and the target of a series.
pub(super) fn target_of(labels: &Labels) -> Labels {
    labels.filtered(is_target_label)
}

/// The first samples of one metric and shape.
struct Candidates {
    shape: Shape,
    positions: Vec<usize>,
    /// The positions by some of their labels, for each set of these that was needed.
    indexes: HashMap<Shape, HashMap<Labels, Vec<usize>>>,
}

impl Candidates {
    /// Those that equal `labels` in the labels `common`.
    fn matching(&mut self, firsts: &[FirstSample], labels: &Labels, common: Shape) -> &[usize] {
        let key =
            |labels: &Labels, common: &Shape| labels.filtered(|name| common.iter().any(|kept| kept == name));
        let wanted = key(labels, &common);
        let index = self.indexes.entry(common).or_insert_with_key(|common| {
            let mut index: HashMap<Labels, Vec<usize>> = HashMap::new();
            for position in &self.positions {
                index.entry(key(&firsts[*position].labels, common)).or_default().push(*position);
            }
            index
        });
        index.get(&wanted).filter(|same| same.len() <= MAX_REPLICAS).map_or(&[], Vec::as_slice)
    }
}

pub(super) struct RenamedSeries {
    firsts: Vec<FirstSample>,
    by_metric: HashMap<String, Vec<Candidates>>,
    /// Up to three values of each label of each target.
    values: HashMap<(Labels, String), BTreeSet<String>>,
    /// A first sample, the label in which another series differs from it, and the last sample of that series.
    with_other_value: Vec<(usize, String, Point)>,
}

impl RenamedSeries {
    pub(super) fn new(firsts: Vec<FirstSample>) -> Self {
        let mut by_metric: HashMap<String, Vec<Candidates>> = HashMap::new();
        for (position, first) in firsts.iter().enumerate().filter(|(_, first)| first.may_be_renamed()) {
            let all = by_metric.entry(first.labels.metric_name().to_owned()).or_default();
            let shape = shape_of(&first.labels);
            if let Some(candidates) = all.iter_mut().find(|candidates| candidates.shape == shape) {
                candidates.positions.push(position);
            } else if all.len() < MAX_SHAPES {
                all.push(Candidates { shape, positions: vec![position], indexes: HashMap::new() });
            }
        }
        Self { firsts, by_metric, values: HashMap::new(), with_other_value: Vec::new() }
    }

    /// Considers a series of the same metric and target as some first sample.
    pub(super) fn offer(&mut self, series: &SeriesData) {
        let (labels, shape) = (&series.labels, shape_of(&series.labels));
        // Without an instance, one pod that follows another looks the same.
        let mut changeable: Vec<(&str, &str)> =
            labels.iter().filter(|(name, _)| !is_target_label(name)).collect();
        changeable.retain(|(name, value)| {
            let values = self.values.entry((target_of(labels), (*name).to_owned())).or_default();
            values.extend((values.len() < 3).then(|| (*value).to_owned()));
            values.len() < 3 && labels.get("instance").is_some()
        });

        for candidates in self.by_metric.get_mut(labels.metric_name()).into_iter().flatten() {
            let common: Shape =
                shape.iter().filter(|name| candidates.shape.contains(name)).cloned().collect();
            if shape == candidates.shape {
                for (name, _) in &changeable {
                    let others = common.iter().filter(|other| other != name).cloned().collect();
                    for position in candidates.matching(&self.firsts, labels, others) {
                        let last = self.firsts[*position].last_sample_of(series);
                        self.with_other_value.extend(last.map(|last| (*position, (*name).to_owned(), last)));
                    }
                }
            } else if common.len() == shape.len().min(candidates.shape.len()) {
                for position in candidates.matching(&self.firsts, labels, common) {
                    if let Some(last) = self.firsts[*position].last_sample_of(series) {
                        self.firsts[*position].continue_from(last);
                    }
                }
            }
        }
    }

    pub(super) fn finish(mut self) -> Vec<FirstSample> {
        for (position, name, last) in self.with_other_value {
            // With a third value the label tells series apart, and one of them has merely ended.
            let first = &mut self.firsts[position];
            if self.values.get(&(target_of(&first.labels), name)).is_some_and(|values| values.len() == 2) {
                first.continue_from(last);
            }
        }
        self.firsts
    }
}
