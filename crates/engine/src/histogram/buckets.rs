//! Buckets of a native histogram: their bounds, iteration over them, layouts as spans, change of
//! resolution.

use model::Histogram;
use model::histogram::{CUSTOM_BUCKETS_SCHEMA, Span, exponential_bucket_upper_bound};

use super::custom_bucket_bounds;

/// A bucket with its bounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Bucket {
    pub(crate) lower: f64,
    pub(crate) upper: f64,
    pub(crate) lower_inclusive: bool,
    pub(crate) upper_inclusive: bool,
    pub(crate) count: f64,
}

/// Returns the upper bound of bucket `index`. For custom buckets, it is −Inf before the first bound
/// and +Inf after the last.
pub(super) fn histogram_bucket_upper_bound(index: i32, schema: i8, custom: &[f64]) -> f64 {
    if schema != CUSTOM_BUCKETS_SCHEMA {
        return exponential_bucket_upper_bound(index, schema);
    }
    match usize::try_from(index) {
        Err(_) => f64::NEG_INFINITY,
        Ok(position) => custom.get(position).copied().unwrap_or(f64::INFINITY),
    }
}

/// Iterates over the (index, count) pairs of the positive or negative buckets, ascending by index.
pub(super) fn iter_bucket_indexes_and_counts<'a>(
    spans: &'a [Span],
    buckets: &'a [f64],
) -> impl Iterator<Item = (i32, f64)> + 'a {
    let mut next = 0i32;
    spans
        .iter()
        .flat_map(move |span| {
            let first = next.wrapping_add(span.offset);
            next = first.wrapping_add_unsigned(span.length);
            (0..span.length).map(move |at| first.wrapping_add_unsigned(at))
        })
        .zip(buckets.iter().copied())
}

/// Returns the index that bucket `index` of schema `from` has in the coarser schema `to`.
pub(super) fn bucket_index_in_coarser_schema(index: i32, from: i8, to: i8) -> i32 {
    ((index.wrapping_sub(1)) >> (i32::from(from) - i32::from(to)).clamp(0, 31)).wrapping_add(1)
}

/// Builds the spans and bucket counts of a native histogram from buckets given in ascending index
/// order.
#[derive(Debug, Default)]
pub(super) struct LayoutBuilder {
    pub(super) spans: Vec<Span>,
    pub(super) counts: Vec<f64>,
    next_index: i32,
}

impl LayoutBuilder {
    /// Appends a bucket, whose index must be greater than all previous ones.
    pub(super) fn push(&mut self, index: i32, count: f64) {
        match self.spans.last_mut() {
            Some(last) if index == self.next_index => last.length += 1,
            None => self.spans.push(Span {
                offset: index,
                length: 1,
            }),
            Some(_) => self.spans.push(Span {
                offset: index.wrapping_sub(self.next_index),
                length: 1,
            }),
        }
        self.counts.push(count);
        self.next_index = index.wrapping_add(1);
    }
}

/// Converts spans and buckets to the coarser schema `to`.
pub(super) fn merge_buckets_into_coarser_schema(
    spans: &[Span],
    buckets: &[f64],
    from: i8,
    to: i8,
) -> (Vec<Span>, Vec<f64>) {
    let mut layout = LayoutBuilder::default();
    let mut last = None;
    for (index, count) in iter_bucket_indexes_and_counts(spans, buckets) {
        let index = bucket_index_in_coarser_schema(index, from, to);
        match (last, layout.counts.last_mut()) {
            (Some(previous), Some(sum)) if previous == index => *sum += count,
            _ => layout.push(index, count),
        }
        last = Some(index);
    }
    (layout.spans, layout.counts)
}

/// Returns a copy of `h` in the exponential schema `to`, which must not be finer than the current
/// one. Custom buckets are unchanged.
pub(crate) fn copy_histogram_to_coarser_schema(h: &Histogram, to: i8) -> Histogram {
    if to >= h.schema || h.has_custom_buckets() {
        return h.clone();
    }
    let (positive_spans, positive_buckets) =
        merge_buckets_into_coarser_schema(&h.positive_spans, &h.positive_buckets, h.schema, to);
    let (negative_spans, negative_buckets) =
        merge_buckets_into_coarser_schema(&h.negative_spans, &h.negative_buckets, h.schema, to);
    Histogram {
        reset_hint: model::histogram::ResetHint::Unknown,
        schema: to,
        positive_spans,
        positive_buckets,
        negative_spans,
        negative_buckets,
        ..Histogram {
            positive_spans: Vec::new(),
            positive_buckets: Vec::new(),
            ..h.clone()
        }
    }
}

/// Removes empty buckets and joins neighbouring spans.
pub(crate) fn compact_histogram(h: &mut Histogram) {
    remove_empty_histogram_buckets(&mut h.positive_spans, &mut h.positive_buckets);
    remove_empty_histogram_buckets(&mut h.negative_spans, &mut h.negative_buckets);
}

fn remove_empty_histogram_buckets(spans: &mut Vec<Span>, buckets: &mut Vec<f64>) {
    let is_compact = buckets.iter().all(|b| *b != 0.0)
        && spans.iter().all(|s| s.length > 0)
        && spans.iter().skip(1).all(|s| s.offset > 0);
    if is_compact {
        return;
    }

    let mut layout = LayoutBuilder::default();
    for (index, count) in iter_bucket_indexes_and_counts(spans, buckets) {
        if count != 0.0 {
            layout.push(index, count);
        }
    }
    *spans = layout.spans;
    *buckets = layout.counts;
}

/// Iterates over the positive buckets in ascending order, including empty ones.
pub(super) fn iter_positive_histogram_buckets(h: &Histogram) -> impl Iterator<Item = Bucket> + '_ {
    let custom = h.has_custom_buckets();
    iter_bucket_indexes_and_counts(&h.positive_spans, &h.positive_buckets).map(
        move |(index, count)| {
            let upper = histogram_bucket_upper_bound(index, h.schema, custom_bucket_bounds(h));
            let lower = histogram_bucket_upper_bound(
                index.wrapping_sub(1),
                h.schema,
                custom_bucket_bounds(h),
            );
            if custom {
                Bucket {
                    lower,
                    upper,
                    lower_inclusive: index == 0,
                    upper_inclusive: true,
                    count,
                }
            } else {
                Bucket {
                    lower,
                    upper,
                    lower_inclusive: lower < 0.0,
                    upper_inclusive: upper > 0.0,
                    count,
                }
            }
        },
    )
}

/// Iterates over the negative buckets from the zero bucket downwards, including empty ones.
pub(super) fn iter_negative_histogram_buckets(h: &Histogram) -> impl Iterator<Item = Bucket> + '_ {
    iter_bucket_indexes_and_counts(&h.negative_spans, &h.negative_buckets).map(
        move |(index, count)| {
            let lower = -histogram_bucket_upper_bound(index, h.schema, custom_bucket_bounds(h));
            let upper = -histogram_bucket_upper_bound(
                index.wrapping_sub(1),
                h.schema,
                custom_bucket_bounds(h),
            );
            Bucket {
                lower,
                upper,
                lower_inclusive: lower < 0.0,
                upper_inclusive: upper > 0.0,
                count,
            }
        },
    )
}

pub(super) fn zero_bucket_of_histogram(h: &Histogram) -> Bucket {
    Bucket {
        lower: -h.zero_threshold,
        upper: h.zero_threshold,
        lower_inclusive: true,
        upper_inclusive: true,
        count: h.zero_count,
    }
}

/// Returns all buckets in ascending order. Bounds of buckets that overlap the zero bucket are
/// clamped to the zero threshold.
pub(crate) fn histogram_buckets_in_ascending_order(h: &Histogram) -> Vec<Bucket> {
    let threshold = h.zero_threshold;
    let mut buckets = Vec::with_capacity(h.positive_buckets.len() + h.negative_buckets.len() + 1);
    buckets.extend(iter_negative_histogram_buckets(h));
    buckets.reverse();
    if !h.has_custom_buckets() && h.zero_count > 0.0 {
        buckets.push(zero_bucket_of_histogram(h));
    }
    let first_positive = buckets.len();
    buckets.extend(iter_positive_histogram_buckets(h));

    for (index, bucket) in buckets.iter_mut().enumerate() {
        if bucket.lower == -threshold && bucket.upper == threshold && index + 1 == first_positive {
            continue;
        }
        if bucket.upper < 0.0 && bucket.upper > -threshold {
            bucket.upper = -threshold;
        } else if bucket.lower > 0.0 && bucket.lower < threshold {
            bucket.lower = threshold;
        }
    }
    buckets
}

/// Returns the fraction of a bucket's width at or below `value`, which must be strictly inside its
/// finite bounds.
pub(crate) fn fraction_of_bucket_below_value(bucket: &Bucket, value: f64, linear: bool) -> f64 {
    if linear {
        return (value - bucket.lower) / (bucket.upper - bucket.lower);
    }
    let lower = bucket.lower.abs().log2();
    let upper = bucket.upper.abs().log2();
    let log_value = value.abs().log2();
    if value > 0.0 {
        (log_value - lower) / (upper - lower)
    } else {
        1.0 - (log_value - upper) / (lower - upper)
    }
}
