//! Converts native histograms with custom buckets back to classic series, for endpoints that
//! support only those.
//!
//! Source: upstream `model/histogram/convert.go`.

use std::sync::Arc;

use formats::format_float;
use model::{Histogram, Labels, LabelsBuilder, METRIC_NAME, Sample, stale_nan};

/// The classic series that represent one histogram, in the order `_bucket`, `_count`, `_sum`.
#[derive(Debug)]
pub(crate) struct ClassicSeries {
    bounds: Arc<[f64]>,
    series: Vec<Labels>,
}

/// One sample of a classic histogram, together with the `_bucket`, `_count` or `_sum` series that
/// it belongs to.
pub(crate) type ClassicSample = (Labels, Sample);

impl ClassicSeries {
    fn new(histogram_labels: &Labels, bounds: &Arc<[f64]>) -> Self {
        let name = histogram_labels.get(METRIC_NAME).unwrap_or_default();
        let series = |suffix: &str, bound: Option<f64>| {
            let mut labels = LabelsBuilder::from_labels(histogram_labels);
            labels.set(METRIC_NAME, &format!("{name}{suffix}"));
            if let Some(bound) = bound {
                labels.set("le", &format_bucket_bound(bound));
            }
            // Building cannot fail: these labels are derived from the histogram's labels, which are
            // valid.
            labels.build().unwrap_or_default()
        };

        let buckets = bounds.iter().copied().chain([f64::INFINITY]);
        let buckets = buckets.map(|bound| series("_bucket", Some(bound)));
        let series = buckets
            .chain([series("_count", None), series("_sum", None)])
            .collect();
        Self {
            bounds: Arc::clone(bounds),
            series,
        }
    }

    /// Returns the `_bucket` series that counts an observation of `value` first.
    pub(crate) fn bucket_of(&self, value: f64) -> &Labels {
        let index = self.bounds.iter().position(|bound| value <= *bound);
        &self.series[index.unwrap_or(self.bounds.len())]
    }

    /// Returns a staleness marker at `timestamp` (ms) for each of the classic series.
    pub(crate) fn into_stale_markers(self, timestamp: i64) -> Vec<ClassicSample> {
        let marker = Sample {
            timestamp,
            value: stale_nan(),
        };
        self.series
            .into_iter()
            .map(|series| (series, marker))
            .collect()
    }

    /// Converts a histogram of the series `source` to classic samples, and updates `cached`, the
    /// classic series used so far. Returns `None` if the histogram has no custom buckets.
    pub(crate) fn convert_to_classic_samples(
        cached: &mut Option<Box<Self>>,
        source: &Labels,
        (timestamp, histogram): (i64, &Histogram),
    ) -> Option<Vec<ClassicSample>> {
        if histogram.is_stale() {
            return cached
                .take()
                .map(|cached| cached.into_stale_markers(timestamp));
        }

        let bounds = histogram
            .custom_values
            .as_ref()
            .filter(|_| histogram.has_custom_buckets())?;
        let old = cached.take_if(|cached| cached.bounds != *bounds);
        let cached = cached.get_or_insert_with(|| Box::new(Self::new(source, bounds)));

        let mut converted = old.map_or(Vec::new(), |old| old.into_stale_markers(timestamp));
        converted.retain(|(series, _)| !cached.series.contains(series));

        let values = cumulative_bucket_counts(histogram, bounds.len() + 1).into_iter();
        let values = values.chain([histogram.count, histogram.sum]);
        let samples = cached.series.iter().zip(values);
        converted
            .extend(samples.map(|(series, value)| (series.clone(), Sample { timestamp, value })));
        Some(converted)
    }
}

/// Formats a bucket bound as in OpenMetrics: a finite bound always has a decimal point or an
/// exponent.
fn format_bucket_bound(bound: f64) -> String {
    let text = format_float(bound);
    if bound.is_finite() && !text.contains(['.', 'e']) {
        format!("{text}.0")
    } else {
        text
    }
}

/// Returns the cumulative observation counts of the first `count` buckets.
fn cumulative_bucket_counts(histogram: &Histogram, count: usize) -> Vec<f64> {
    let mut buckets = vec![0.0; count];
    let mut index = 0_i64;
    let mut values = histogram.positive_buckets.iter();
    for span in &histogram.positive_spans {
        index += i64::from(span.offset);
        for value in values.by_ref().take(span.length as usize) {
            if let Some(bucket) = usize::try_from(index)
                .ok()
                .and_then(|index| buckets.get_mut(index))
            {
                *bucket = *value;
            }
            index += 1;
        }
    }

    let mut sum = 0.0;
    for bucket in &mut buckets {
        sum += *bucket;
        *bucket = sum;
    }
    buckets
}

#[cfg(test)]
mod tests {
    use model::histogram::{CUSTOM_BUCKETS_SCHEMA, Span};

    use super::*;

    fn custom_bucket_histogram(bounds: &[f64]) -> Histogram {
        Histogram {
            schema: CUSTOM_BUCKETS_SCHEMA,
            custom_values: Some(bounds.into()),
            positive_spans: vec![
                Span {
                    offset: 0,
                    length: 1,
                },
                Span {
                    offset: 1,
                    length: 1,
                },
            ],
            positive_buckets: vec![2.0, 3.0],
            count: 5.0,
            sum: 7.5,
            ..Histogram::default()
        }
    }

    fn format_classic_histogram_samples(parts: &[ClassicSample]) -> String {
        let format_sample = |(labels, sample): &ClassicSample| {
            let value = if model::is_stale(sample.value) {
                "end".into()
            } else {
                sample.value.to_string()
            };
            let name = labels.get(METRIC_NAME).unwrap();
            let le = labels.get("le").unwrap_or("-");
            format!("{name} {le} {value}")
        };
        parts
            .iter()
            .map(format_sample)
            .collect::<Vec<_>>()
            .join(", ")
    }

    #[test]
    fn buckets_become_series_and_removed_buckets_are_marked_stale() {
        let source = Labels::from_pairs([("__name__", "t"), ("job", "j")]).unwrap();
        let mut cached = None;
        let mut convert = |timestamp, histogram: &Histogram| {
            ClassicSeries::convert_to_classic_samples(&mut cached, &source, (timestamp, histogram))
                .map(|parts| format_classic_histogram_samples(&parts))
        };

        assert_eq!(
            convert(1, &custom_bucket_histogram(&[1.0, 2.5])).unwrap(),
            "t_bucket 1.0 2, t_bucket 2.5 2, t_bucket +Inf 5, t_count - 5, t_sum - 7.5"
        );
        assert_eq!(
            convert(2, &custom_bucket_histogram(&[1.0, 1e9])).unwrap(),
            "t_bucket 2.5 end, t_bucket 1.0 2, t_bucket 1e+09 2, t_bucket +Inf 5, t_count - 5, t_sum - 7.5"
        );
        assert_eq!(
            convert(3, &Histogram::stale_marker()).unwrap(),
            "t_bucket 1.0 end, t_bucket 1e+09 end, t_bucket +Inf end, t_count - end, t_sum - end"
        );
        assert_eq!(convert(4, &Histogram::default()), None);
        assert_eq!(convert(5, &Histogram::stale_marker()), None);
    }
}
