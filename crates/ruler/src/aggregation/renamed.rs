//! Finds the old series that a new series continues under different labels. Labels may have been
//! added or removed, as by HA deduplication, or a label that the whole target shares, such as an
//! external label, may have a new value.

use std::collections::{BTreeSet, HashMap};

use model::seam::SeriesData;
use model::{Labels, METRIC_NAME};

use super::first_sample::FirstSample;
use super::sum::Point;

/// The maximum number of distinct sets of label names that are tracked per metric.
const MAX_SHAPES: usize = 32;
/// The maximum number of new series that may be treated as continuing one old series under
/// different labels. If more match it, they are not its HA replicas, but parts into which a new
/// label has split the counter.
const MAX_REPLICAS: usize = 3;

/// The sorted label names of a series.
pub(super) type LabelNames = Vec<String>;

pub(super) fn label_names(labels: &Labels) -> LabelNames {
    labels.iter().map(|(name, _)| name.to_owned()).collect()
}

fn is_target_label(name: &str) -> bool {
    [METRIC_NAME, "job", "instance"].contains(&name)
}

/// Returns the labels that identify the metric and the target of a series.
pub(super) fn metric_and_target_labels(labels: &Labels) -> Labels {
    labels.filter_labels_by_name(is_target_label)
}

/// The first samples of new counter series that share a metric name and a set of label names.
pub(super) struct RenameCandidates {
    pub(super) shape: LabelNames,
    positions: Vec<usize>,
    /// Lookup tables, built on demand for each subset of the label names. Each maps the values of
    /// those labels to the new series that have them, given as indexes into the list of the new
    /// series' first samples.
    indexes: HashMap<LabelNames, HashMap<Labels, Vec<usize>>>,
}

/// Groups first samples, given as their positions and the labels to compare, by metric name and set
/// of label names.
pub(super) fn candidates_by_metric<'a>(
    first_samples: impl Iterator<Item = (usize, &'a Labels)>,
) -> HashMap<String, Vec<RenameCandidates>> {
    let mut by_metric: HashMap<String, Vec<RenameCandidates>> = HashMap::new();
    for (position, labels) in first_samples {
        let shapes = by_metric
            .entry(labels.metric_name().to_owned())
            .or_default();
        let shape = label_names(labels);
        if let Some(candidates) = shapes.iter_mut().find(|other| other.shape == shape) {
            candidates.positions.push(position);
        } else if shapes.len() < MAX_SHAPES {
            shapes.push(RenameCandidates {
                shape,
                positions: vec![position],
                indexes: HashMap::new(),
            });
        }
    }
    by_metric
}

impl RenameCandidates {
    /// Like [`Self::find_all_matching_labels`], but finds none if there are more than
    /// [`MAX_REPLICAS`].
    fn find_candidates_matching_labels(
        &mut self,
        first_samples: &[FirstSample],
        labels: &Labels,
        common: LabelNames,
    ) -> &[usize] {
        let same = self.find_all_matching_labels(first_samples, labels, common);
        if same.len() <= MAX_REPLICAS {
            same
        } else {
            &[]
        }
    }

    /// Finds the new series that have the same values as `labels` for the label names in `common`,
    /// and returns their indexes in `first_samples`.
    pub(super) fn find_all_matching_labels(
        &mut self,
        first_samples: &[FirstSample],
        labels: &Labels,
        common: LabelNames,
    ) -> &[usize] {
        let key = |labels: &Labels, common: &LabelNames| {
            labels.filter_labels_by_name(|name| common.iter().any(|kept| kept == name))
        };
        let lookup_key = key(labels, &common);
        let index = self.indexes.entry(common).or_insert_with_key(|common| {
            let mut index: HashMap<Labels, Vec<usize>> = HashMap::new();
            for position in &self.positions {
                index
                    .entry(key(&first_samples[*position].labels, common))
                    .or_default()
                    .push(*position);
            }
            index
        });
        index.get(&lookup_key).map_or(&[], Vec::as_slice)
    }
}

pub(super) struct RenamedSeries {
    first_samples: Vec<FirstSample>,
    by_metric: HashMap<String, Vec<RenameCandidates>>,
    /// Up to three distinct values of each label, per metric and target. Two values suggest that
    /// the label's value was changed; three mean that the label distinguishes different series.
    values: HashMap<(Labels, String), BTreeSet<String>>,
    /// New series that may be an old series with one label value changed, as (index of the new
    /// series in `first_samples`, name of the changed label, last sample of the old series).
    with_other_value: Vec<(usize, String, Point)>,
}

impl RenamedSeries {
    pub(super) fn new(first_samples: Vec<FirstSample>) -> Self {
        let candidates = (first_samples.iter().enumerate())
            .filter(|(_, first)| first.may_continue_renamed_series());
        let by_metric = candidates_by_metric(candidates.map(|(at, first)| (at, &first.labels)));
        Self {
            first_samples,
            by_metric,
            values: HashMap::new(),
            with_other_value: Vec::new(),
        }
    }

    /// Checks whether a new series of the same metric and target continues the old `series` under
    /// different labels, and records the match.
    pub(super) fn match_old_series_to_renamed_series(&mut self, series: &SeriesData) {
        let labels = &series.labels;
        let shape = label_names(&series.labels);
        // Treat a changed label value as a renamed series only if there is an `instance` label.
        // Without one, the change cannot be distinguished from one pod replacing another.
        let mut changeable: Vec<(&str, &str)> = labels
            .iter()
            .filter(|(name, _)| !is_target_label(name))
            .collect();
        changeable.retain(|(name, value)| {
            let values = self
                .values
                .entry((metric_and_target_labels(labels), (*name).to_owned()))
                .or_default();
            values.extend((values.len() < 3).then(|| (*value).to_owned()));
            values.len() < 3 && labels.get("instance").is_some()
        });

        for candidates in self
            .by_metric
            .get_mut(labels.metric_name())
            .into_iter()
            .flatten()
        {
            let common: LabelNames = shape
                .iter()
                .filter(|name| candidates.shape.contains(name))
                .cloned()
                .collect();
            if shape == candidates.shape {
                for (name, _) in &changeable {
                    let others = common
                        .iter()
                        .filter(|other| other != name)
                        .cloned()
                        .collect();
                    for position in candidates.find_candidates_matching_labels(
                        &self.first_samples,
                        labels,
                        others,
                    ) {
                        let last =
                            self.first_samples[*position].find_preceding_sample_in_series(series);
                        self.with_other_value
                            .extend(last.map(|last| (*position, (*name).to_owned(), last)));
                    }
                }
            } else if common.len() == shape.len().min(candidates.shape.len()) {
                for position in
                    candidates.find_candidates_matching_labels(&self.first_samples, labels, common)
                {
                    if let Some(last) =
                        self.first_samples[*position].find_preceding_sample_in_series(series)
                    {
                        self.first_samples[*position].set_previous_sample_if_newer(last);
                    }
                }
            }
        }
    }

    pub(super) fn into_first_samples(mut self) -> Vec<FirstSample> {
        for (position, name, last) in self.with_other_value {
            // The new series continues the old one only if the changed label has had exactly two
            // values. With three or more, the label distinguishes different series, so the old
            // series has ended rather than been renamed.
            let first = &mut self.first_samples[position];
            if self
                .values
                .get(&(metric_and_target_labels(&first.labels), name))
                .is_some_and(|values| values.len() == 2)
            {
                first.set_previous_sample_if_newer(last);
            }
        }
        self.first_samples
    }
}
