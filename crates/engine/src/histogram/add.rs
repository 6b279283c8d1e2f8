//! Addition and subtraction of native histograms of different layouts.

use model::Histogram;
use model::histogram::{ResetHint, Span, exponential_bucket_upper_bound};

use super::buckets::{
    LayoutBuilder, iter_bucket_indexes_and_counts, merge_buckets_into_coarser_schema,
};
use super::custom_bucket_bounds;
use super::sum::CompensationTerms;
use super::zero::reconcile_histogram_zero_buckets;
use crate::kahan::compensated_add;

/// The error for combining a histogram that has exponential buckets with one that has custom
/// buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Incompatible;

/// Conditions during an addition or subtraction that call for an annotation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AddOutcome {
    /// Whether one histogram had the counter reset hint `Reset` and the other `NotReset`.
    pub(crate) resets_collide: bool,
    /// Whether the custom bucket bounds of the histograms differed and were reduced to the common
    /// ones.
    pub(crate) bounds_reconciled: bool,
}

/// Adds the histogram `other` to `h`, reconciling their bucket layouts.
pub(crate) fn add_histogram(
    h: &mut Histogram,
    other: &Histogram,
) -> Result<AddOutcome, Incompatible> {
    add_or_subtract_histogram(h, other, 1.0)
}

/// Subtracts the histogram `other` from `h`, reconciling their bucket layouts.
pub(crate) fn subtract_histogram(
    h: &mut Histogram,
    other: &Histogram,
) -> Result<AddOutcome, Incompatible> {
    add_or_subtract_histogram(h, other, -1.0)
}

fn add_or_subtract_histogram(
    h: &mut Histogram,
    other: &Histogram,
    sign: f64,
) -> Result<AddOutcome, Incompatible> {
    if h.has_custom_buckets() != other.has_custom_buckets() {
        return Err(Incompatible);
    }

    h.integer = false;
    let mut outcome = AddOutcome {
        resets_collide: merge_reset_hints(h, other),
        bounds_reconciled: false,
    };
    if !h.has_custom_buckets() {
        let (other_zero_count, _) = reconcile_histogram_zero_buckets(h, other, &mut None);
        h.zero_count += sign * other_zero_count;
    }
    h.count += sign * other.count;
    h.sum += sign * other.sum;

    if h.has_custom_buckets() {
        if are_bucket_bounds_equal(custom_bucket_bounds(h), custom_bucket_bounds(other)) {
            add_buckets(
                &mut h.positive_spans,
                &mut h.positive_buckets,
                &other.positive_spans,
                &other.positive_buckets,
                sign,
                |_| false,
            );
        } else {
            outcome.bounds_reconciled = true;
            add_histogram_on_common_bucket_bounds(h, other, sign, &mut None);
        }
        return Ok(outcome);
    }

    let coarse;
    let other = match other.schema.cmp(&h.schema) {
        std::cmp::Ordering::Less => {
            let to = other.schema;
            (h.positive_spans, h.positive_buckets) = merge_buckets_into_coarser_schema(
                &h.positive_spans,
                &h.positive_buckets,
                h.schema,
                to,
            );
            (h.negative_spans, h.negative_buckets) = merge_buckets_into_coarser_schema(
                &h.negative_spans,
                &h.negative_buckets,
                h.schema,
                to,
            );
            h.schema = to;
            other
        }
        std::cmp::Ordering::Greater => {
            coarse = super::copy_histogram_to_coarser_schema(other, h.schema);
            &coarse
        }
        std::cmp::Ordering::Equal => other,
    };

    let schema = h.schema;
    let threshold = h.zero_threshold;
    let in_zero_bucket = |index: i32| exponential_bucket_upper_bound(index, schema) <= threshold;
    add_buckets(
        &mut h.positive_spans,
        &mut h.positive_buckets,
        &other.positive_spans,
        &other.positive_buckets,
        sign,
        in_zero_bucket,
    );
    add_buckets(
        &mut h.negative_spans,
        &mut h.negative_buckets,
        &other.negative_spans,
        &other.negative_buckets,
        sign,
        in_zero_bucket,
    );
    Ok(outcome)
}

/// Sets the reset hint of `h` for its sum with `other`. Returns whether the two hints contradict
/// each other.
pub(super) fn merge_reset_hints(h: &mut Histogram, other: &Histogram) -> bool {
    use ResetHint::{Gauge, Unknown};
    match (h.reset_hint, other.reset_hint) {
        (a, b) if a == b => false,
        (Gauge | Unknown, b) if h.reset_hint == Gauge || b != Gauge => false,
        (_, Gauge) => {
            h.reset_hint = Gauge;
            false
        }
        (_, Unknown) => {
            h.reset_hint = Unknown;
            false
        }
        _ => {
            h.reset_hint = Unknown;
            true
        }
    }
}

pub(super) fn are_bucket_bounds_equal(a: &[f64], b: &[f64]) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(x, y)| x == y)
}

/// Adds `other_buckets`, multiplied by `sign`, to `buckets`. Leading entries of `other_buckets`
/// whose index satisfies `skip` are left out.
fn add_buckets(
    spans: &mut Vec<Span>,
    buckets: &mut Vec<f64>,
    other_spans: &[Span],
    other_buckets: &[f64],
    sign: f64,
    skip: impl Fn(i32) -> bool,
) {
    let Some((first, _)) = iter_bucket_indexes_and_counts(other_spans, other_buckets).next() else {
        return;
    };
    if spans == other_spans && buckets.len() == other_buckets.len() && !skip(first) {
        for (bucket, other) in buckets.iter_mut().zip(other_buckets) {
            *bucket += sign * other;
        }
        return;
    }

    let mut layout = LayoutBuilder::default();
    let mut left = iter_bucket_indexes_and_counts(spans, buckets).peekable();
    for (index, count) in iter_bucket_indexes_and_counts(other_spans, other_buckets)
        .skip_while(|(index, _)| skip(*index))
    {
        while let Some((own_index, value)) = left.next_if(|(next_index, _)| *next_index < index) {
            layout.push(own_index, value);
        }
        match left.next_if(|(next_index, _)| *next_index == index) {
            Some((_, value)) => layout.push(index, value + sign * count),
            None => layout.push(index, sign * count),
        }
    }

    for (index, value) in left {
        layout.push(index, value);
    }
    (*spans, *buckets) = (layout.spans, layout.counts);
}

/// Adds `other`, multiplied by `sign`, to `h` when their custom bucket bounds differ. The result
/// has only the bounds that both histograms share.
pub(super) fn add_histogram_on_common_bucket_bounds(
    h: &mut Histogram,
    other: &Histogram,
    sign: f64,
    terms: &mut Option<CompensationTerms>,
) {
    let common: Vec<f64> = intersect_bounds(custom_bucket_bounds(h), custom_bucket_bounds(other));
    let mut counts = vec![(0.0, 0.0); common.len() + 1];
    let mut accumulate =
        |spans: &[Span], buckets: &[f64], source_bounds: &[f64], sign: f64, terms: &[f64]| {
            let mut target = 0;
            for (position, (index, count)) in
                iter_bucket_indexes_and_counts(spans, buckets).enumerate()
            {
                let upper = usize::try_from(index)
                    .ok()
                    .and_then(|i| source_bounds.get(i));
                let slot = match upper {
                    None => common.len(),
                    Some(upper) => {
                        while target < common.len() && common[target] < *upper {
                            target += 1;
                        }
                        target
                    }
                };
                counts[slot] = compensated_add(sign * count, counts[slot].0, counts[slot].1);
                if let Some(term) = terms.get(position) {
                    counts[slot] = compensated_add(*term, counts[slot].0, counts[slot].1);
                }
            }
        };

    let own_terms = terms.as_ref().map_or(&[][..], |t| &t.positive);
    accumulate(
        &h.positive_spans,
        &h.positive_buckets,
        custom_bucket_bounds(h),
        1.0,
        own_terms,
    );
    accumulate(
        &other.positive_spans,
        &other.positive_buckets,
        custom_bucket_bounds(other),
        sign,
        &[],
    );

    let mut layout = LayoutBuilder::default();
    let mut kept_terms = Vec::new();
    for (index, (count, term)) in counts.iter().enumerate() {
        if *count != 0.0 || *term != 0.0 {
            layout.push(index as i32, *count);
            kept_terms.push(*term);
        }
    }

    (h.positive_spans, h.positive_buckets) = (layout.spans, layout.counts);
    h.custom_values = Some(common.into());
    if let Some(terms) = terms {
        terms.positive = kept_terms;
    }
}

pub(super) fn intersect_bounds(a: &[f64], b: &[f64]) -> Vec<f64> {
    let mut i = 0;
    let mut j = 0;
    let mut common = Vec::new();
    while i < a.len() && j < b.len() {
        if a[i] == b[j] {
            common.push(a[i]);
            (i, j) = (i + 1, j + 1);
        } else if a[i] < b[j] {
            i += 1;
        } else {
            j += 1;
        }
    }
    common
}
