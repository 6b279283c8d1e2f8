//! Finds the metric and the label that drive a tenant's series growth, in bounded memory.

use std::time::Duration;

use hashbrown::{HashMap, HashSet};
use model::text::truncate_for_message;
use model::{Labels, METRIC_NAME};
use xxhash_rust::xxh3::xxh3_64;

/// The maximum number of tracked metrics, and of tracked labels per metric.
const MAX_NAMES: usize = 32;
/// Counting distinct label values stops for a metric when one of its labels has this many values.
const MAX_VALUES: usize = 1000;
/// The age at which a tenant's [`GrowthSketch`] is discarded and counting of label values restarts.
const WINDOW: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
struct MetricGrowth {
    /// The hashes of the label values seen in the metric's new series, by label name.
    values: HashMap<String, HashSet<u64>>,
    /// The highest number of distinct values that any label of the metric has.
    max_distinct_values: usize,
    is_rejected: bool,
}

/// The distinct label values among recent new series.
#[derive(Debug, Default)]
pub(super) struct GrowthSketch {
    started_at: Duration,
    metrics: HashMap<String, MetricGrowth>,
    rejected_names: HashSet<u64>,
}

impl GrowthSketch {
    pub(super) fn is_expired(&self, now: Duration) -> bool {
        now.saturating_sub(self.started_at) >= WINDOW
    }

    pub(super) fn new(now: Duration) -> Self {
        Self {
            started_at: now,
            ..Self::default()
        }
    }

    pub(super) fn add_series(&mut self, labels: &Labels, is_rejected: bool) {
        let name = labels.metric_name();
        if is_rejected && self.rejected_names.len() < MAX_VALUES {
            self.rejected_names.insert(xxh3_64(name.as_bytes()));
        }

        if self.metrics.len() >= MAX_NAMES && !self.metrics.contains_key(name) {
            // Evict half of the tracked metrics at once, so that a newly tracked metric can
            // accumulate label values before the next eviction.
            let mut ranked: Vec<_> = self.metrics.drain().collect();
            ranked.sort_unstable_by_key(|(_, metric)| {
                (metric.is_rejected, metric.max_distinct_values)
            });
            self.metrics.extend(ranked.drain(MAX_NAMES / 2..));
        }

        let metric = self.metrics.entry_ref(name).or_default();
        if is_rejected && !metric.is_rejected && metric.max_distinct_values >= MAX_VALUES {
            // Restart counting the metric's distinct label values when a limit first rejects one of
            // its series: the values counted so far may have been legitimate, such as the pods of a
            // rollout.
            *metric = MetricGrowth::default();
        }
        metric.is_rejected |= is_rejected;

        for (name, value) in labels
            .iter()
            .filter(|(name, _)| ![METRIC_NAME, "le", "quantile"].contains(name))
        {
            if metric.max_distinct_values < MAX_VALUES
                && (metric.values.len() < MAX_NAMES || metric.values.contains_key(name))
            {
                let values = metric.values.entry_ref(name).or_default();
                values.insert(xxh3_64(value.as_bytes()));
                metric.max_distinct_values = metric.max_distinct_values.max(values.len());
            }
        }
    }

    /// Describes the label with the most values, either in `metric` or, if that is `None`, in any
    /// metric with rejected series.
    pub(super) fn describe_highest_cardinality_label(
        &self,
        metric: Option<&str>,
    ) -> Option<String> {
        let metrics = self
            .metrics
            .iter()
            .filter(|(name, m)| metric.map_or(m.is_rejected, |only| only == *name));
        let labels = metrics.flat_map(|(name, m)| {
            m.values
                .iter()
                .map(move |(label, values)| (values.len(), name, label))
        });
        let name_count = if metric.is_some() {
            0
        } else {
            self.rejected_names.len()
        };

        match labels.max() {
            Some((count, name, label)) if count >= name_count.max(2) => {
                let name = truncate_for_message(name);
                let label = truncate_for_message(label);
                Some(format!(
                    "label {label:?} of metric {name:?} has at least {count} values among recent new series"
                ))
            }
            _ => (name_count > 1).then(|| {
                format!(
                    "label {METRIC_NAME:?} has at least {name_count} values among recent new series"
                )
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels_with_name_pod_and_id(name: &str, pod: usize, id: usize) -> Labels {
        Labels::empty()
            .with_label("__name__", name)
            .with_label("pod", &pod.to_string())
            .with_label("id", &id.to_string())
    }

    #[test]
    fn high_cardinality_label_is_identified_despite_rollout_and_other_metrics() {
        let mut sketch = GrowthSketch::default();
        (0..100_000).for_each(|i| {
            sketch.add_series(
                &labels_with_name_pod_and_id(&format!("m{}", i / 2000), i, 0),
                false,
            )
        });
        for i in 0..5000 {
            sketch.add_series(
                &labels_with_name_pod_and_id(&format!("other{}", i % 200), 0, 0),
                true,
            );
            sketch.add_series(&labels_with_name_pod_and_id("m49", i / 2, i), true);
        }
        let text = sketch.describe_highest_cardinality_label(None).unwrap();
        assert!(
            text.starts_with(r#"label "id" of metric "m49" has at least 1000 values"#),
            "{text}"
        );
        assert!(sketch.metrics.len() <= MAX_NAMES);
    }

    #[test]
    fn exploding_metric_name_is_reported() {
        let mut sketch = GrowthSketch::default();
        sketch.add_series(&labels_with_name_pod_and_id("a", 0, 0), true);
        assert_eq!(sketch.describe_highest_cardinality_label(None), None);
        (0..500).for_each(|i| {
            sketch.add_series(
                &labels_with_name_pod_and_id(&format!("request_{i}"), 0, 0),
                true,
            )
        });
        assert!(
            sketch
                .describe_highest_cardinality_label(None)
                .unwrap()
                .starts_with(r#"label "__name__" has at least 501"#)
        );
    }
}
