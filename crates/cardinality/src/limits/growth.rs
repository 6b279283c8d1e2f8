//! Finds the metric and the label that a tenant's new series come from, in bounded memory.

use std::time::Duration;

use hashbrown::{HashMap, HashSet};
use model::text::shortened;
use model::{Labels, METRIC_NAME};
use xxhash_rust::xxh3::xxh3_64;

/// Metrics, and labels of each, that are followed.
const MAX_NAMES: usize = 32;
/// Counting stops when one label has so many values.
const MAX_VALUES: usize = 1000;
/// After so long, counting starts again.
const WINDOW: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
struct MetricGrowth {
    /// Hashes of values, by label name.
    values: HashMap<String, HashSet<u64>>,
    /// The size of the largest of these sets.
    most: usize,
    is_rejected: bool,
}

/// The distinct label values among recent new series.
#[derive(Debug, Default)]
pub(super) struct GrowthSketch {
    began: Duration,
    metrics: HashMap<String, MetricGrowth>,
    rejected_names: HashSet<u64>,
}

impl GrowthSketch {
    pub(super) fn is_expired(&self, now: Duration) -> bool {
        now.saturating_sub(self.began) >= WINDOW
    }

    pub(super) fn new(now: Duration) -> Self {
        Self { began: now, ..Self::default() }
    }

    pub(super) fn add(&mut self, labels: &Labels, is_rejected: bool) {
        let name = labels.metric_name();
        if is_rejected && self.rejected_names.len() < MAX_VALUES {
            self.rejected_names.insert(xxh3_64(name.as_bytes()));
        }
        if self.metrics.len() >= MAX_NAMES && !self.metrics.contains_key(name) {
            // Half at once, so that a newcomer is not displaced by the next one before it could grow.
            let mut all: Vec<_> = self.metrics.drain().collect();
            all.sort_unstable_by_key(|(_, metric)| (metric.is_rejected, metric.most));
            self.metrics.extend(all.drain(MAX_NAMES / 2..));
        }
        let metric = self.metrics.entry_ref(name).or_default();
        if is_rejected && !metric.is_rejected && metric.most >= MAX_VALUES {
            // What filled it may have been legitimate, such as the pods of a rollout.
            *metric = MetricGrowth::default();
        }
        metric.is_rejected |= is_rejected;
        for (name, value) in labels.iter().filter(|(name, _)| ![METRIC_NAME, "le", "quantile"].contains(name))
        {
            if metric.most < MAX_VALUES
                && (metric.values.len() < MAX_NAMES || metric.values.contains_key(name))
            {
                let values = metric.values.entry_ref(name).or_default();
                values.insert(xxh3_64(value.as_bytes()));
                metric.most = metric.most.max(values.len());
            }
        }
    }

    /// Names the label with the most values: in `metric`, or else in any metric with rejected series.
    pub(super) fn describe(&self, metric: Option<&str>) -> Option<String> {
        let metrics =
            self.metrics.iter().filter(|(name, m)| metric.map_or(m.is_rejected, |only| only == *name));
        let labels =
            metrics.flat_map(|(name, m)| m.values.iter().map(move |(label, all)| (all.len(), name, label)));
        let names = if metric.is_some() { 0 } else { self.rejected_names.len() };
        match labels.max() {
            Some((count, name, label)) if count >= names.max(2) => {
                let (name, label) = (shortened(name), shortened(label));
                Some(format!(
                    "label {label:?} of metric {name:?} has at least {count} values among recent new series"
                ))
            }
            _ => (names > 1).then(|| {
                format!("label {METRIC_NAME:?} has at least {names} values among recent new series")
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(name: &str, pod: usize, id: usize) -> Labels {
        Labels::empty().with("__name__", name).with("pod", &pod.to_string()).with("id", &id.to_string())
    }

    #[test]
    fn the_exploding_label_is_found_after_a_rollout_and_among_other_metrics() {
        let mut sketch = GrowthSketch::default();
        (0..100_000).for_each(|at| sketch.add(&series(&format!("m{}", at / 2000), at, 0), false));
        for at in 0..5000 {
            sketch.add(&series(&format!("other{}", at % 200), 0, 0), true);
            sketch.add(&series("m49", at / 2, at), true);
        }
        let text = sketch.describe(None).unwrap();
        assert!(text.starts_with(r#"label "id" of metric "m49" has at least 1000 values"#), "{text}");
        assert!(sketch.metrics.len() <= MAX_NAMES);
    }

    #[test]
    fn the_metric_name_may_be_what_explodes() {
        let mut sketch = GrowthSketch::default();
        sketch.add(&series("a", 0, 0), true);
        assert_eq!(sketch.describe(None), None);
        (0..500).for_each(|at| sketch.add(&series(&format!("request_{at}"), 0, 0), true));
        assert!(sketch.describe(None).unwrap().starts_with(r#"label "__name__" has at least 501"#));
    }
}
