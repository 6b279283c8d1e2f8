//! Start timestamps for the counters of targets that expose none (`--enable-feature=st-synthesis`).
//!
//! As in Prometheus, the first sample of a series is not stored: its time becomes the start
//! timestamp, and its value is subtracted from later samples until the counter is reset. The state
//! is in memory, so a series starts again from zero when its target moves to another node.

use std::sync::Arc;

use formats::buckets::histogram_increase;
use formats::protobuf::Value;
use hashbrown::HashMap;
use model::{Labels, MetricKind};

/// The synthesized start timestamps of one target's series.
#[derive(Debug, Default)]
pub(crate) struct StartSynthesis {
    /// The state of each cumulative series, by its encoded labels.
    series: HashMap<Box<[u8]>, SeriesState>,
    /// The name and type of the metric family that is being parsed.
    family: (String, MetricKind),
}

#[derive(Debug)]
struct SeriesState {
    start: i64,
    /// The value at `start`; `None` once the counter has been reset.
    initial: Option<Value>,
    /// The timestamp and the exposed value of the latest sample.
    previous: (i64, Value),
    /// Whether the series was exposed since the last call of `evict_unseen_series`.
    is_seen: bool,
}

/// Returns `value` minus `earlier`, or `None` if the counter was reset in between.
fn increase(value: &Value, earlier: &Value) -> Option<Value> {
    match (value, earlier) {
        (Value::Float(value), Value::Float(earlier)) if value < earlier => None,
        (Value::Float(value), Value::Float(earlier)) => Some(Value::Float(value - earlier)),
        (Value::Histogram(value), Value::Histogram(earlier)) => {
            histogram_increase(value, earlier).map(|rest| Value::Histogram(Arc::new(rest)))
        }
        _ => None,
    }
}

/// Returns whether two values differ in more than their counts and resolution. They cannot be
/// subtracted then, although the counter may not have been reset.
fn differ_in_layout(value: &Value, earlier: &Value) -> bool {
    match (value, earlier) {
        (Value::Float(_), Value::Float(_)) => false,
        (Value::Histogram(value), Value::Histogram(earlier)) => {
            value.zero_threshold > earlier.zero_threshold
        }
        _ => true,
    }
}

impl StartSynthesis {
    /// Sets the metric family of the following samples.
    pub(crate) fn begin_family(&mut self, name: &str, kind: MetricKind) {
        name.clone_into(&mut self.family.0);
        self.family.1 = kind;
    }

    /// Returns the value and the start timestamp to store for a sample of the series with the
    /// encoded `labels`, or `None` if the sample only serves as the reference for later ones.
    pub(crate) fn adjust_sample(
        &mut self,
        labels: &[u8],
        timestamp: i64,
        value: Value,
    ) -> Option<(Value, i64)> {
        let continued = self.series.get_mut(labels).filter(|state| {
            timestamp >= state.previous.0 && !differ_in_layout(&value, &state.previous.1)
        });
        let Some(state) = continued else {
            if !self.is_cumulative(labels) {
                return Some((value, 0));
            }
            let state = SeriesState {
                start: timestamp,
                initial: Some(value.clone()),
                previous: (timestamp, value),
                is_seen: true,
            };
            self.series.insert(labels.into(), state);
            return None;
        };

        if increase(&value, &state.previous.1).is_none() {
            (state.start, state.initial) = (timestamp - 1, None);
        }
        state.previous = (timestamp, value.clone());
        state.is_seen = true;
        let initial = state.initial.as_ref();
        let adjusted = initial.and_then(|initial| increase(&value, initial));
        Some((adjusted.unwrap_or(value), state.start))
    }

    /// Returns whether a series belongs to the current family and only ever increases.
    fn is_cumulative(&self, labels: &[u8]) -> bool {
        let (family, kind) = &self.family;
        let suffixes: &[&str] = match kind {
            MetricKind::Counter => &["", "_total"],
            MetricKind::Histogram => &["", "_bucket", "_count", "_sum"],
            MetricKind::Summary => &["_count", "_sum"],
            _ => return false,
        };
        Labels::from_canonical_bytes(labels).is_ok_and(|labels| {
            let suffix = labels.metric_name().strip_prefix(family.as_str());
            suffix.is_some_and(|suffix| suffixes.contains(&suffix))
        })
    }

    /// Forgets the series that were not exposed since the last call.
    pub(crate) fn evict_unseen_series(&mut self) {
        self.series
            .retain(|_, state| std::mem::take(&mut state.is_seen));
    }
}

#[cfg(test)]
mod tests {
    use model::Histogram;
    use model::histogram::Span;

    use super::*;

    fn encoded_labels(name: &str) -> Labels {
        Labels::from_pairs([("__name__", name)]).unwrap()
    }

    #[test]
    fn counters_count_from_their_first_sample_until_they_are_reset() {
        let mut synthesis = StartSynthesis::default();
        synthesis.begin_family("s", MetricKind::Summary);
        let mut adjust = |name: &str, timestamp: i64, value: f64| {
            let labels = encoded_labels(name);
            match synthesis.adjust_sample(labels.as_bytes(), timestamp, Value::Float(value))? {
                (Value::Float(value), start) => Some((value, start)),
                (Value::Histogram(_), _) => panic!("a float became a histogram"),
            }
        };

        assert_eq!(adjust("s_count", 10, 50.0), None);
        assert_eq!(adjust("s_count", 20, 53.0), Some((3.0, 10)));
        assert_eq!(adjust("s_count", 30, 52.0), Some((52.0, 29)));
        assert_eq!(adjust("s_count", 40, 60.0), Some((60.0, 29)));
        assert_eq!(adjust("s_count", 35, 55.0), None, "out of order");
        for name in ["s", "other_count"] {
            assert_eq!(adjust(name, 10, 7.0), Some((7.0, 0)), "{name}");
        }

        synthesis.evict_unseen_series();
        assert_eq!(synthesis.series.len(), 1);
        synthesis.evict_unseen_series();
        assert!(synthesis.series.is_empty());
    }

    #[test]
    fn histograms_are_subtracted_by_bucket_at_the_lower_resolution() {
        let mut synthesis = StartSynthesis::default();
        synthesis.begin_family("h", MetricKind::Histogram);
        let labels = encoded_labels("h");
        let mut adjust = |timestamp: i64, schema: i8, buckets: &[f64]| {
            let histogram = Histogram {
                schema,
                count: buckets.iter().sum(),
                positive_spans: vec![Span {
                    offset: 1,
                    length: buckets.len() as u32,
                }],
                positive_buckets: buckets.to_vec(),
                ..Histogram::default()
            };
            let value = Value::Histogram(Arc::new(histogram));
            match synthesis.adjust_sample(labels.as_bytes(), timestamp, value)? {
                (Value::Histogram(value), start) => Some((value.positive_buckets.clone(), start)),
                (Value::Float(_), _) => panic!("a histogram became a float"),
            }
        };

        assert_eq!(adjust(10, 1, &[1.0, 2.0]), None);
        assert_eq!(
            adjust(20, 1, &[2.0, 4.0, 1.0]),
            Some((vec![1.0, 2.0, 1.0], 10))
        );
        assert_eq!(adjust(30, 0, &[7.0, 1.0]), Some((vec![4.0, 1.0], 10)));
        assert_eq!(adjust(40, 0, &[6.0, 9.0]), Some((vec![6.0, 9.0], 39)));
    }
}
