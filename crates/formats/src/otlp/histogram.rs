//! Converts OTLP histogram data points to native histograms.

use model::Histogram;
use model::histogram::CUSTOM_BUCKETS_SCHEMA;

use super::point::{BucketRange, Point};
use crate::buckets::{MAX_SCHEMA, MIN_SCHEMA, build_histogram_bucket_spans};

/// The zero threshold of exponential histograms that do not specify one.
const DEFAULT_ZERO_THRESHOLD: f64 = 1e-128;

/// Converts a point with explicit bounds to a histogram with custom buckets. As in a classic
/// histogram, the +Inf bucket gets all observations that are in no finite bucket, regardless of the
/// number of bucket counts. The sum of the counts must not overflow.
pub(super) fn to_custom_buckets_histogram(point: &Point<'_>) -> Result<Histogram, String> {
    let bounds = point
        .bounds
        .strip_suffix(&[f64::INFINITY])
        .unwrap_or(&point.bounds);
    let finite = &point.counts[..bounds.len().min(point.counts.len())];
    let inf_count = point.count.saturating_sub(finite.iter().sum());
    let counts = (0..)
        .zip(finite.iter().copied())
        .chain([(bounds.len() as i64, inf_count)]);
    let (positive_spans, positive_buckets) =
        build_histogram_bucket_spans(counts.map(|(index, count)| (index, count as f64)))
            .ok_or("bucket index out of range")?;

    Ok(Histogram {
        integer: true,
        schema: CUSTOM_BUCKETS_SCHEMA,
        count: point.count as f64,
        sum: point.sum.unwrap_or(0.0),
        positive_spans,
        positive_buckets,
        custom_values: Some(bounds.into()),
        ..Histogram::default()
    })
}

pub(super) fn to_exponential_histogram(point: &Point<'_>) -> Result<Histogram, String> {
    if point.scale < i64::from(MIN_SCHEMA) {
        return Err(format!(
            "scale must be >= {MIN_SCHEMA}, was {}",
            point.scale
        ));
    }

    let schema = point.scale.min(i64::from(MAX_SCHEMA));
    let scale_down = (point.scale - schema).min(63) as u32;
    let convert_side = |side: &BucketRange| {
        // OTLP bucket index i corresponds to native histogram index i + 1.
        let counts = side.counts.iter().enumerate();
        let indexed = counts.map(|(position, count)| {
            (
                ((side.offset.saturating_add(position as i64)) >> scale_down) + 1,
                *count as f64,
            )
        });
        build_histogram_bucket_spans(indexed).ok_or_else(|| "bucket index out of range".to_owned())
    };
    let (positive_spans, positive_buckets) = convert_side(&point.positive)?;
    let (negative_spans, negative_buckets) = convert_side(&point.negative)?;

    let zero_threshold = point.zero_threshold;
    Ok(Histogram {
        integer: true,
        schema: schema as i8,
        zero_threshold: if zero_threshold > 0.0 && zero_threshold.is_finite() {
            zero_threshold
        } else {
            DEFAULT_ZERO_THRESHOLD
        },
        zero_count: point.zero_count as f64,
        count: point.count as f64,
        sum: point.sum.unwrap_or(0.0),
        positive_spans,
        positive_buckets,
        negative_spans,
        negative_buckets,
        ..Histogram::default()
    })
}
