//! The zero bucket of native histograms: widening it until two histograms have the same one.

use model::Histogram;
use model::histogram::Span;

use super::buckets::{
    LayoutBuilder, compact_histogram, iter_bucket_indexes_and_counts,
    iter_negative_histogram_buckets, iter_positive_histogram_buckets,
};
use super::sum::CompensationTerms;
use crate::kahan::compensated_add;

/// Computes the zero count that `h` would have with the larger zero threshold `new_threshold`. A
/// threshold inside a populated bucket is widened to the end of that bucket. Returns the count, the
/// threshold and the Kahan compensation term.
fn count_in_widened_zero_bucket(
    h: &Histogram,
    new_threshold: f64,
    terms: Option<&CompensationTerms>,
) -> (f64, f64, f64) {
    let initial_term = terms.map_or(0.0, |t| t.zero);
    if new_threshold <= h.zero_threshold {
        return (h.zero_count, h.zero_threshold, initial_term);
    }

    let mut threshold = new_threshold;
    'again: loop {
        let mut count = h.zero_count;
        let mut c = initial_term;
        let add_bucket =
            |position: usize, value: f64, side: Option<&Vec<f64>>, count: &mut f64, c: &mut f64| {
                (*count, *c) = compensated_add(value, *count, *c);
                if let Some(term) = side.and_then(|s| s.get(position)) {
                    (*count, *c) = compensated_add(*term, *count, *c);
                }
            };

        for (position, bucket) in iter_positive_histogram_buckets(h).enumerate() {
            if bucket.lower >= threshold {
                break;
            }
            add_bucket(
                position,
                bucket.count,
                terms.map(|t| &t.positive),
                &mut count,
                &mut c,
            );
            if bucket.upper > threshold {
                if bucket.count != 0.0 {
                    threshold = bucket.upper;
                }
                break;
            }
        }

        for (position, bucket) in iter_negative_histogram_buckets(h).enumerate() {
            if bucket.upper <= -threshold {
                break;
            }
            add_bucket(
                position,
                bucket.count,
                terms.map(|t| &t.negative),
                &mut count,
                &mut c,
            );
            if bucket.lower < -threshold {
                if bucket.count != 0.0 {
                    // This negative bucket widens the zero threshold, so start again: more positive
                    // buckets may now lie inside the zero bucket.
                    threshold = -bucket.lower;
                    continue 'again;
                }
                break;
            }
        }
        return (count, threshold, c);
    }
}

/// Returns the zero bucket count that histogram `h` would have with the zero threshold `threshold`,
/// and that threshold widened to a bucket boundary. Used for counter reset detection, which needs
/// no Kahan compensation term.
pub(super) fn zero_bucket_count_for_threshold(h: &Histogram, threshold: f64) -> (f64, f64) {
    let (count, threshold, _) = count_in_widened_zero_bucket(h, threshold, None);
    (count, threshold)
}

/// Widens the zero bucket of `h` until it covers that of `other` and ends at a bucket boundary of
/// both histograms. Returns the zero count that `other` has with that threshold, and its Kahan
/// compensation term.
pub(super) fn reconcile_histogram_zero_buckets(
    h: &mut Histogram,
    other: &Histogram,
    terms: &mut Option<CompensationTerms>,
) -> (f64, f64) {
    let mut zero_count = other.zero_count;
    let mut threshold = other.zero_threshold;
    let mut c = 0.0;
    // Each iteration widens one of the two zero thresholds. NaN thresholds would never become
    // equal, so they end the loop.
    while threshold != h.zero_threshold && !threshold.is_nan() && !h.zero_threshold.is_nan() {
        if h.zero_threshold > threshold {
            (zero_count, threshold, c) =
                count_in_widened_zero_bucket(other, h.zero_threshold, None);
        }
        if threshold > h.zero_threshold {
            let (count, widened, term) = count_in_widened_zero_bucket(h, threshold, terms.as_ref());
            (h.zero_count, h.zero_threshold) = (count, widened);
            if let Some(terms) = terms {
                terms.zero = term;
            }
            remove_buckets_in_zero_bucket(h, terms);
        }
    }
    (zero_count, c)
}

/// Removes the buckets that lie within the zero bucket.
fn remove_buckets_in_zero_bucket(h: &mut Histogram, terms: &mut Option<CompensationTerms>) {
    let positive = iter_positive_histogram_buckets(h)
        .take_while(|b| b.lower < h.zero_threshold)
        .count();
    let negative = iter_negative_histogram_buckets(h)
        .take_while(|b| b.upper > -h.zero_threshold)
        .count();
    h.positive_buckets
        .iter_mut()
        .take(positive)
        .for_each(|b| *b = 0.0);
    h.negative_buckets
        .iter_mut()
        .take(negative)
        .for_each(|b| *b = 0.0);
    match terms {
        None => compact_histogram(h),
        Some(terms) => {
            terms
                .positive
                .iter_mut()
                .take(positive)
                .for_each(|b| *b = 0.0);
            terms
                .negative
                .iter_mut()
                .take(negative)
                .for_each(|b| *b = 0.0);
            drop_empty_kahan_summed_buckets(
                &mut h.positive_spans,
                &mut h.positive_buckets,
                &mut terms.positive,
            );
            drop_empty_kahan_summed_buckets(
                &mut h.negative_spans,
                &mut h.negative_buckets,
                &mut terms.negative,
            );
        }
    }
}

fn drop_empty_kahan_summed_buckets(
    spans: &mut Vec<Span>,
    buckets: &mut Vec<f64>,
    terms: &mut Vec<f64>,
) {
    let mut layout = LayoutBuilder::default();
    let mut kept_terms = Vec::with_capacity(terms.len());
    for ((index, count), term) in iter_bucket_indexes_and_counts(spans, buckets).zip(terms.iter()) {
        if count != 0.0 || *term != 0.0 {
            layout.push(index, count);
            kept_terms.push(*term);
        }
    }
    (*spans, *buckets, *terms) = (layout.spans, layout.counts, kept_terms);
}
