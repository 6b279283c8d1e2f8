//! Counter resets between native histograms, and equality of their data.

use model::Histogram;
use model::histogram::{ResetHint, Span, exponential_bucket_upper_bound};

use super::add::are_bucket_bounds_equal;
use super::buckets::{
    bucket_index_in_coarser_schema, histogram_bucket_upper_bound, iter_bucket_indexes_and_counts,
};
use super::custom_bucket_bounds;
use super::zero::zero_bucket_count_for_threshold;

/// Whether there is a counter reset between `previous` and `h`. An explicit hint decides. Otherwise
/// it is a reset if a count decreased, a populated bucket vanished, or the resolution increased.
pub(crate) fn is_counter_reset(h: &Histogram, previous: &Histogram) -> bool {
    match h.reset_hint {
        ResetHint::Reset => return true,
        ResetHint::NotReset => return false,
        ResetHint::Unknown | ResetHint::Gauge => {}
    }

    if h.count < previous.count {
        return true;
    }
    if h.has_custom_buckets() {
        if !previous.has_custom_buckets() {
            return true;
        }
        if !are_bucket_bounds_equal(custom_bucket_bounds(h), custom_bucket_bounds(previous)) {
            return has_counter_reset_in_shared_buckets(h, previous);
        }
    }

    if h.schema > previous.schema || h.zero_threshold < previous.zero_threshold {
        return true;
    }
    let (previous_zero_count, threshold) =
        zero_bucket_count_for_threshold(previous, h.zero_threshold);
    if threshold != h.zero_threshold || h.zero_count < previous_zero_count {
        return true;
    }

    has_bucket_reset(
        h,
        &h.positive_spans,
        &h.positive_buckets,
        previous,
        &previous.positive_spans,
        &previous.positive_buckets,
    ) || has_bucket_reset(
        h,
        &h.negative_spans,
        &h.negative_buckets,
        previous,
        &previous.negative_spans,
        &previous.negative_buckets,
    )
}

fn has_bucket_reset(
    h: &Histogram,
    spans: &[Span],
    buckets: &[f64],
    previous: &Histogram,
    previous_spans: &[Span],
    previous_buckets: &[f64],
) -> bool {
    if h.schema == previous.schema
        && spans == previous_spans
        && h.zero_threshold == previous.zero_threshold
    {
        return buckets
            .iter()
            .zip(previous_buckets)
            .any(|(now, before)| now < before);
    }

    let custom = h.has_custom_buckets();
    let is_outside_zero_bucket = |index: i32| {
        custom
            || h.zero_threshold == 0.0
            || exponential_bucket_upper_bound(index, h.schema) > h.zero_threshold
    };
    let mut now = iter_bucket_indexes_and_counts(spans, buckets).peekable();
    let mut before = iter_bucket_indexes_and_counts(previous_spans, previous_buckets)
        .map(|(index, count)| {
            (
                if custom {
                    index
                } else {
                    bucket_index_in_coarser_schema(index, previous.schema, h.schema)
                },
                count,
            )
        })
        .peekable();

    while let Some((index, mut count)) = before.next() {
        while let Some((_, more)) = before.next_if(|(next, _)| *next == index) {
            count += more;
        }
        if count == 0.0 || !is_outside_zero_bucket(index) {
            continue;
        }

        while now
            .next_if(|(current_index, _)| *current_index < index)
            .is_some()
        {}
        match now.peek() {
            Some((current_index, current)) if *current_index == index => {
                if *current < count {
                    return true;
                }
            }
            _ => return true,
        }
    }
    false
}

/// Whether any bucket count decreased, compared on the custom bounds that both histograms have.
fn has_counter_reset_in_shared_buckets(h: &Histogram, previous: &Histogram) -> bool {
    let current_bounds = custom_bucket_bounds(h);
    let previous_bounds = custom_bucket_bounds(previous);
    let upper = |custom: &[f64], h: &Histogram, index: i32| {
        histogram_bucket_upper_bound(index, h.schema, custom)
    };
    let mut now = iter_bucket_indexes_and_counts(&h.positive_spans, &h.positive_buckets).peekable();
    let mut before =
        iter_bucket_indexes_and_counts(&previous.positive_spans, &previous.positive_buckets)
            .peekable();
    let common = current_bounds
        .iter()
        .filter(|b| previous_bounds.contains(b))
        .copied()
        .chain([f64::INFINITY]);

    for limit in common {
        let mut sum_now = 0.0;
        let mut sum_before = 0.0;
        while let Some((_, count)) =
            now.next_if(|(index, _)| upper(current_bounds, h, *index) <= limit)
        {
            sum_now += count;
        }
        while let Some((_, count)) =
            before.next_if(|(index, _)| upper(previous_bounds, previous, *index) <= limit)
        {
            sum_before += count;
        }
        if sum_now < sum_before {
            return true;
        }
    }
    false
}

/// Whether two histograms have bit-identical data in the same bucket layout. Reset hints are not
/// compared.
pub(crate) fn histograms_equal(a: &Histogram, b: &Histogram) -> bool {
    let same_bits = |x: f64, y: f64| x.to_bits() == y.to_bits();
    a.schema == b.schema
        && same_bits(a.count, b.count)
        && same_bits(a.sum, b.sum)
        && (!a.has_custom_buckets()
            || are_bucket_bounds_equal(custom_bucket_bounds(a), custom_bucket_bounds(b)))
        && a.zero_threshold == b.zero_threshold
        && same_bits(a.zero_count, b.zero_count)
        && buckets_equal(
            &a.positive_spans,
            &a.positive_buckets,
            &b.positive_spans,
            &b.positive_buckets,
        )
        && buckets_equal(
            &a.negative_spans,
            &a.negative_buckets,
            &b.negative_spans,
            &b.negative_buckets,
        )
}

fn buckets_equal(
    spans: &[Span],
    buckets: &[f64],
    other_spans: &[Span],
    other_buckets: &[f64],
) -> bool {
    buckets.len() == other_buckets.len()
        && iter_bucket_indexes_and_counts(spans, buckets)
            .zip(iter_bucket_indexes_and_counts(other_spans, other_buckets))
            .all(|((i, x), (j, y))| i == j && x.to_bits() == y.to_bits())
}
