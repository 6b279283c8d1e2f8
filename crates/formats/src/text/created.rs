//! Start timestamps in OpenMetrics text, where a `_created` line follows the samples of a counter,
//! histogram or summary.

use std::collections::HashMap;

use model::{LabelsBuilder, METRIC_NAME, MetricKind};

use super::{Entry, Parser, SeriesEntry, TextFormat, decode_series_labels};
use crate::series_text::push_series_text;

const CREATED_SUFFIX: &str = "_created";

/// The `_created` lines of an OpenMetrics text.
#[derive(Debug, Default)]
pub struct CreatedLines {
    /// Start timestamps in ms, by the family name and the labels of their metric.
    starts: HashMap<String, i64>,
    builder: LabelsBuilder,
    key: String,
}

/// Returns the suffixes of the sample names of a type, and the label that tells apart the samples
/// of one metric. Returns `None` if the type has no start timestamps.
fn sample_suffixes_and_label(kind: MetricKind) -> Option<(&'static [&'static str], &'static str)> {
    match kind {
        MetricKind::Counter => Some((&["", "_total"], "")),
        MetricKind::Histogram => Some((&["", "_bucket", "_count", "_sum"], "le")),
        MetricKind::Summary => Some((&["", "_count", "_sum"], "quantile")),
        _ => None,
    }
}

impl CreatedLines {
    /// Reads the `_created` lines of `body` up to its end or its first syntax error. Returns `None`
    /// if there are none.
    pub fn collect(body: &[u8]) -> Option<Self> {
        let mut lines = Self::default();
        let mut parser = Parser::new(body, TextFormat::OpenMetrics);
        while let Ok(Some(entry)) = parser.next() {
            if let Entry::Series(series) = entry
                && lines.is_created_line(&series)
                && let Some((_, label)) = sample_suffixes_and_label(series.kind)
                && lines.build_key(CREATED_SUFFIX, label)
            {
                // Negative start timestamps have internal meanings, and no target has one.
                let start = ((series.value * 1000.0) as i64).max(0);
                lines.starts.insert(lines.key.clone(), start);
            }
        }
        (!lines.starts.is_empty()).then_some(lines)
    }

    /// Returns whether `entry` is a start timestamp instead of a sample.
    pub fn is_created_line(&mut self, entry: &SeriesEntry<'_>) -> bool {
        sample_suffixes_and_label(entry.kind).is_some()
            && entry.series.contains(CREATED_SUFFIX)
            && decode_series_labels(entry.series, entry.kind, &mut self.builder).is_ok()
            && self
                .builder
                .get(METRIC_NAME)
                .is_some_and(|name| name.ends_with(CREATED_SUFFIX))
    }

    /// Returns the start timestamp of `series` in ms, or 0 if it has none.
    pub fn start_timestamp(&mut self, series: &str, kind: MetricKind) -> i64 {
        let Some((suffixes, label)) = sample_suffixes_and_label(kind) else {
            return 0;
        };
        // Invalid series text is reported when the series is stored.
        if decode_series_labels(series, kind, &mut self.builder).is_err() {
            return 0;
        }
        for suffix in suffixes {
            if self.build_key(suffix, label)
                && let Some(start) = self.starts.get(&self.key)
            {
                return *start;
            }
        }
        0
    }

    /// Sets `key` to the series in `builder`, without the `suffix` of its name and without
    /// `ignored_label`. Returns false if the name lacks the suffix.
    fn build_key(&mut self, suffix: &str, ignored_label: &str) -> bool {
        let name = self.builder.get(METRIC_NAME);
        let Some(family) = name.and_then(|name| name.strip_suffix(suffix)) else {
            return false;
        };
        let pairs = self.builder.pairs();
        let mut labels: Vec<(&str, &str)> = pairs
            .filter(|(name, _)| ![METRIC_NAME, ignored_label].contains(name))
            .collect();
        labels.sort_unstable();
        self.key.clear();
        push_series_text(&mut self.key, family, labels.into_iter());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_sample_gets_the_created_line_of_its_metric() {
        // The value of each sample is its expected start timestamp.
        let body = br#"# TYPE c counter
c_total{a="1",b="2"} 1500
c_created{b="2",a="1"} 1.5
c_total{a="2",le="1"} 0
c_total{a="2"} 2000
c_created{a="2"} 2
c_total{a="x_created"} 0
c_total{a="negative"} 0
c_created{a="negative"} -1e15
# TYPE h histogram
h_bucket{le="1"} 3000
h_count 3000
h_sum 3000
h_created 3
# TYPE "s.sum_sum" summary
{"s.sum_sum",quantile="0.5"} 4000
{"s.sum_sum_sum"} 4000
{"s.sum_sum_created"} 4
# TYPE kube_pod_created gauge
kube_pod_created 0
# EOF
"#;
        let mut created = CreatedLines::collect(body).unwrap();
        let mut parser = Parser::new(body, TextFormat::OpenMetrics);
        let mut samples = 0;
        while let Some(entry) = parser.next().unwrap() {
            if let Entry::Series(entry) = entry
                && !created.is_created_line(&entry)
            {
                let start = created.start_timestamp(entry.series, entry.kind);
                assert_eq!(start, entry.value as i64, "{}", entry.series);
                samples += 1;
            }
        }
        assert_eq!(samples, 11);
        assert!(CreatedLines::collect(b"# TYPE g_created gauge\ng_created 1\n# EOF\n").is_none());
    }
}
