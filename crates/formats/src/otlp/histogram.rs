//! Converts histogram points to native histograms.

use model::Histogram;
use model::histogram::CUSTOM_BUCKETS_SCHEMA;

use super::point::{Point, Side};
use crate::buckets::{MAX_SCHEMA, MIN_SCHEMA, layout};

/// The width of the zero bucket of histograms that do not state it.
const ZERO_THRESHOLD: f64 = 1e-128;

/// With explicit bounds. As in a classic histogram, the +Inf bucket has all observations that no finite bucket has, whatever
/// the number of bucket counts. The counts must not overflow.
pub(super) fn custom_histogram(point: &Point<'_>) -> Result<Histogram, String> {
    let bounds = point.bounds.strip_suffix(&[f64::INFINITY]).unwrap_or(&point.bounds);
    let finite = &point.counts[..bounds.len().min(point.counts.len())];
    let above = point.count.saturating_sub(finite.iter().sum());
    let counts = (0..).zip(finite.iter().copied()).chain([(bounds.len() as i64, above)]);
    let (positive_spans, positive_buckets) =
        layout(counts.map(|(index, count)| (index, count as f64))).ok_or("bucket index out of range")?;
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

pub(super) fn exponential_histogram(point: &Point<'_>) -> Result<Histogram, String> {
    if point.scale < i64::from(MIN_SCHEMA) {
        return Err(format!("scale must be >= {MIN_SCHEMA}, was {}", point.scale));
    }
    let schema = point.scale.min(i64::from(MAX_SCHEMA));
    let scale_down = (point.scale - schema).min(63) as u32;
    let side = |side: &Side| {
        // OTLP's index i is what stands left of native index i + 1.
        let counts = side.counts.iter().enumerate();
        let indexed = counts
            .map(|(at, count)| (((side.offset.saturating_add(at as i64)) >> scale_down) + 1, *count as f64));
        layout(indexed).ok_or_else(|| "bucket index out of range".to_owned())
    };
    let (positive_spans, positive_buckets) = side(&point.positive)?;
    let (negative_spans, negative_buckets) = side(&point.negative)?;
    let stated = point.zero_threshold;
    Ok(Histogram {
        integer: true,
        schema: schema as i8,
        zero_threshold: if stated > 0.0 && stated.is_finite() { stated } else { ZERO_THRESHOLD },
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
