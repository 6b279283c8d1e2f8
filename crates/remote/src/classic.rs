//! Converts native histograms with custom buckets back to classic series, for endpoints that support only those.
//!
//! Source: upstream `model/histogram/convert.go`.

use std::sync::Arc;

use formats::format_float;
use formats::remote_write::encode::{SentSeries, Version};
use model::{Histogram, Labels, LabelsBuilder, METRIC_NAME, Sample, stale_nan};

/// The classic series of a histogram: buckets, count, sum.
#[derive(Debug)]
pub(crate) struct ClassicSeries {
    bounds: Arc<[f64]>,
    series: Vec<Arc<SentSeries>>,
}

/// A sample of one of them.
pub(crate) type Part = (Arc<SentSeries>, Sample);

impl ClassicSeries {
    fn new(of: &Labels, bounds: &Arc<[f64]>, version: Version) -> Self {
        let name = of.get(METRIC_NAME).unwrap_or_default();
        let series = |suffix: &str, bound: Option<f64>| {
            let mut labels = LabelsBuilder::from_labels(of);
            labels.set(METRIC_NAME, &format!("{name}{suffix}"));
            if let Some(bound) = bound {
                labels.set("le", &shown(bound));
            }
            // They are valid, since those of the histogram are.
            Arc::new(SentSeries::new(labels.build().unwrap_or_default(), version))
        };
        let buckets = bounds.iter().copied().chain([f64::INFINITY]);
        let buckets = buckets.map(|bound| series("_bucket", Some(bound)));
        let series = buckets.chain([series("_count", None), series("_sum", None)]).collect();
        Self { bounds: Arc::clone(bounds), series }
    }

    /// The end of all its series at `timestamp`, ms.
    pub(crate) fn end(self, timestamp: i64) -> Vec<Part> {
        let marker = Sample { timestamp, value: stale_nan() };
        self.series.into_iter().map(|series| (series, marker)).collect()
    }

    /// What a histogram of the series `of` becomes; `known` are its classic series so far, which are brought up to date. `None`
    /// for one that has no custom buckets.
    pub(crate) fn parts(
        known: &mut Option<Self>,
        of: &SentSeries,
        (timestamp, histogram): (i64, &Histogram),
        version: Version,
    ) -> Option<Vec<Part>> {
        if histogram.is_stale() {
            return known.take().map(|known| known.end(timestamp));
        }
        let bounds = histogram.custom_values.as_ref().filter(|_| histogram.has_custom_buckets())?;
        let old = known.take_if(|known| known.bounds != *bounds);
        let known = known.get_or_insert_with(|| Self::new(of.labels(), bounds, version));
        let stays = |old: &SentSeries| known.series.iter().any(|new| new.labels() == old.labels());
        let mut parts = old.map_or(Vec::new(), |old| old.end(timestamp));
        parts.retain(|(series, _)| !stays(series));
        let values = cumulative(histogram, bounds.len() + 1).into_iter();
        let values = values.chain([histogram.count, histogram.sum]);
        let samples = known.series.iter().zip(values);
        parts.extend(samples.map(|(series, value)| (Arc::clone(series), Sample { timestamp, value })));
        Some(parts)
    }
}

/// A bound as OpenMetrics writes it: never without a point or an exponent.
fn shown(bound: f64) -> String {
    let text = format_float(bound);
    if bound.is_finite() && !text.contains(['.', 'e']) { format!("{text}.0") } else { text }
}

/// How many observations are in each of `count` buckets and those before it.
fn cumulative(histogram: &Histogram, count: usize) -> Vec<f64> {
    let mut buckets = vec![0.0; count];
    let (mut at, mut values) = (0_i64, histogram.positive_buckets.iter());
    for span in &histogram.positive_spans {
        at += i64::from(span.offset);
        for value in values.by_ref().take(span.length as usize) {
            if let Some(bucket) = usize::try_from(at).ok().and_then(|at| buckets.get_mut(at)) {
                *bucket = *value;
            }
            at += 1;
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

    fn histogram(bounds: &[f64]) -> Histogram {
        Histogram {
            schema: CUSTOM_BUCKETS_SCHEMA,
            custom_values: Some(bounds.into()),
            positive_spans: vec![Span { offset: 0, length: 1 }, Span { offset: 1, length: 1 }],
            positive_buckets: vec![2.0, 3.0],
            count: 5.0,
            sum: 7.5,
            ..Histogram::default()
        }
    }

    fn text(parts: &[Part]) -> String {
        let part = |(series, sample): &Part| {
            let labels = series.labels();
            let value = if model::is_stale(sample.value) { "end".into() } else { sample.value.to_string() };
            let (name, le) = (labels.get(METRIC_NAME).unwrap(), labels.get("le").unwrap_or("-"));
            format!("{name} {le} {value}")
        };
        parts.iter().map(part).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn buckets_become_series_that_end_when_they_are_gone() {
        let of = SentSeries::new(Labels::from_pairs([("__name__", "t"), ("job", "j")]).unwrap(), Version::V1);
        let mut known = None;
        let mut parts = |at, histogram: &Histogram| {
            ClassicSeries::parts(&mut known, &of, (at, histogram), Version::V1).map(|parts| text(&parts))
        };
        assert_eq!(
            parts(1, &histogram(&[1.0, 2.5])).unwrap(),
            "t_bucket 1.0 2, t_bucket 2.5 2, t_bucket +Inf 5, t_count - 5, t_sum - 7.5"
        );
        assert_eq!(
            parts(2, &histogram(&[1.0, 1e9])).unwrap(),
            "t_bucket 2.5 end, t_bucket 1.0 2, t_bucket 1e+09 2, t_bucket +Inf 5, t_count - 5, t_sum - 7.5"
        );
        assert_eq!(
            parts(3, &Histogram::stale()).unwrap(),
            "t_bucket 1.0 end, t_bucket 1e+09 end, t_bucket +Inf end, t_count - end, t_sum - end"
        );
        assert_eq!(parts(4, &Histogram::default()), None);
        assert_eq!(parts(5, &Histogram::stale()), None);
    }
}
