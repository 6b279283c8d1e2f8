//! Compensated sums and means of native histograms over time, in sample order. Sums across series
//! do not depend on order and are in `exact.rs`.

use model::Histogram;
use model::histogram::{Span, exponential_bucket_upper_bound};

use super::add::{
    AddOutcome, Incompatible, add_histogram_on_common_bucket_bounds, are_bucket_bounds_equal,
    merge_reset_hints,
};
use super::buckets::{
    LayoutBuilder, bucket_index_in_coarser_schema, iter_bucket_indexes_and_counts,
};
use super::zero::reconcile_histogram_zero_buckets;
use super::{custom_bucket_bounds, divide_histogram, multiply_histogram};
use crate::kahan::compensated_add;

/// The Kahan compensation terms of a histogram, in the same bucket layout.
#[derive(Clone, Debug, Default)]
pub(super) struct CompensationTerms {
    pub(super) zero: f64,
    pub(super) count: f64,
    pub(super) sum: f64,
    pub(super) positive: Vec<f64>,
    pub(super) negative: Vec<f64>,
}

/// A compensated sum of histograms.
#[derive(Clone, Debug)]
pub(crate) struct HistogramSum {
    sum: Histogram,
    terms: Option<CompensationTerms>,
}

impl HistogramSum {
    /// Starts a sum with its first histogram.
    pub(crate) fn new(first: &Histogram) -> Self {
        Self {
            sum: first.clone(),
            terms: None,
        }
    }

    /// Adds the histogram `other` to the sum. After an error, the sum is meaningless.
    pub(crate) fn add(&mut self, other: &Histogram) -> Result<AddOutcome, Incompatible> {
        if self.sum.has_custom_buckets() != other.has_custom_buckets() {
            return Err(Incompatible);
        }

        let h = &mut self.sum;
        h.integer = false;
        let mut outcome = AddOutcome {
            resets_collide: merge_reset_hints(h, other),
            bounds_reconciled: false,
        };
        if self.terms.is_none() {
            self.terms = Some(CompensationTerms {
                positive: vec![0.0; h.positive_buckets.len()],
                negative: vec![0.0; h.negative_buckets.len()],
                ..CompensationTerms::default()
            });
        }

        let custom = h.has_custom_buckets();
        let zero = if custom {
            None
        } else {
            Some(reconcile_histogram_zero_buckets(h, other, &mut self.terms))
        };
        if custom && !are_bucket_bounds_equal(custom_bucket_bounds(h), custom_bucket_bounds(other))
        {
            outcome.bounds_reconciled = true;
            add_histogram_on_common_bucket_bounds(h, other, 1.0, &mut self.terms);
        }

        let Some(terms) = &mut self.terms else {
            return Ok(outcome);
        };
        if let Some((zero, c)) = zero {
            (h.zero_count, terms.zero) = compensated_add(zero, h.zero_count, terms.zero);
            (h.zero_count, terms.zero) = compensated_add(c, h.zero_count, terms.zero);
        }
        (h.count, terms.count) = compensated_add(other.count, h.count, terms.count);
        (h.sum, terms.sum) = compensated_add(other.sum, h.sum, terms.sum);
        if outcome.bounds_reconciled {
            return Ok(outcome);
        }

        if custom {
            let side = (
                &mut h.positive_spans,
                &mut h.positive_buckets,
                &mut terms.positive,
            );
            add_buckets_compensated(side, &other.positive_spans, &other.positive_buckets, |_| {
                false
            });
            return Ok(outcome);
        }

        let schema = h.schema.min(other.schema);
        if schema < h.schema {
            reduce_resolution_compensated(
                &mut h.positive_spans,
                &mut h.positive_buckets,
                &mut terms.positive,
                h.schema,
                schema,
            );
            reduce_resolution_compensated(
                &mut h.negative_spans,
                &mut h.negative_buckets,
                &mut terms.negative,
                h.schema,
                schema,
            );
            h.schema = schema;
        }
        let coarse;
        let other = if other.schema > schema {
            coarse = super::copy_histogram_to_coarser_schema(other, schema);
            &coarse
        } else {
            other
        };

        let threshold = h.zero_threshold;
        let in_zero_bucket =
            |index: i32| exponential_bucket_upper_bound(index, schema) <= threshold;
        let side = (
            &mut h.positive_spans,
            &mut h.positive_buckets,
            &mut terms.positive,
        );
        add_buckets_compensated(
            side,
            &other.positive_spans,
            &other.positive_buckets,
            in_zero_bucket,
        );
        let side = (
            &mut h.negative_spans,
            &mut h.negative_buckets,
            &mut terms.negative,
        );
        add_buckets_compensated(
            side,
            &other.negative_spans,
            &other.negative_buckets,
            in_zero_bucket,
        );
        Ok(outcome)
    }

    fn multiply_by(&mut self, factor: f64) {
        multiply_histogram(&mut self.sum, factor);
        if let Some(t) = &mut self.terms {
            t.zero *= factor;
            t.count *= factor;
            t.sum *= factor;
            t.positive
                .iter_mut()
                .chain(&mut t.negative)
                .for_each(|v| *v *= factor);
        }
    }

    fn divide_by(&mut self, divisor: f64) {
        divide_histogram(&mut self.sum, divisor);
        if let Some(t) = &mut self.terms {
            t.zero /= divisor;
            t.count /= divisor;
            t.sum /= divisor;
            t.positive
                .iter_mut()
                .chain(&mut t.negative)
                .for_each(|v| *v /= divisor);
        }
    }

    /// Returns the summed histogram with the compensation terms applied, without removing empty
    /// buckets.
    pub(crate) fn into_sum_histogram(self) -> Histogram {
        let mut h = self.sum;
        if let Some(t) = self.terms {
            h.zero_count += t.zero;
            h.count += t.count;
            h.sum += t.sum;
            h.positive_buckets
                .iter_mut()
                .zip(&t.positive)
                .for_each(|(b, c)| *b += c);
            h.negative_buckets
                .iter_mut()
                .zip(&t.negative)
                .for_each(|(b, c)| *b += c);
        }
        h
    }
}

type CompensatedBuckets<'a> = (&'a mut Vec<Span>, &'a mut Vec<f64>, &'a mut Vec<f64>);

fn add_buckets_compensated(
    side: CompensatedBuckets<'_>,
    other_spans: &[Span],
    other_buckets: &[f64],
    skip: impl Fn(i32) -> bool,
) {
    let (spans, buckets, terms) = side;
    let Some((first, _)) = iter_bucket_indexes_and_counts(other_spans, other_buckets).next() else {
        return;
    };
    if spans == other_spans && buckets.len() == other_buckets.len() && !skip(first) {
        for ((bucket, term), other) in buckets.iter_mut().zip(terms.iter_mut()).zip(other_buckets) {
            (*bucket, *term) = compensated_add(*other, *bucket, *term);
        }
        return;
    }

    let mut layout = LayoutBuilder::default();
    let mut merged_terms = Vec::with_capacity(terms.len() + other_buckets.len());
    let mut left = iter_bucket_indexes_and_counts(spans, buckets)
        .zip(terms.iter().copied())
        .peekable();
    for (index, count) in iter_bucket_indexes_and_counts(other_spans, other_buckets)
        .skip_while(|(index, _)| skip(*index))
    {
        while let Some(((own_index, value), term)) =
            left.next_if(|((next_index, _), _)| *next_index < index)
        {
            layout.push(own_index, value);
            merged_terms.push(term);
        }
        let (value, term) = match left.next_if(|((next_index, _), _)| *next_index == index) {
            Some(((_, value), term)) => compensated_add(count, value, term),
            None => (count, 0.0),
        };
        layout.push(index, value);
        merged_terms.push(term);
    }

    for ((index, value), term) in left {
        layout.push(index, value);
        merged_terms.push(term);
    }
    (*spans, *buckets, *terms) = (layout.spans, layout.counts, merged_terms);
}

fn reduce_resolution_compensated(
    spans: &mut Vec<Span>,
    buckets: &mut Vec<f64>,
    terms: &mut Vec<f64>,
    from: i8,
    to: i8,
) {
    let mut layout = LayoutBuilder::default();
    let mut merged_terms: Vec<f64> = Vec::new();
    let mut last = None;

    for ((index, count), term) in iter_bucket_indexes_and_counts(spans, buckets).zip(terms.iter()) {
        let index = bucket_index_in_coarser_schema(index, from, to);
        match (last, layout.counts.last_mut(), merged_terms.last_mut()) {
            (Some(previous), Some(sum), Some(c)) if previous == index => {
                (*sum, *c) = compensated_add(count, *sum, *c);
                (*sum, *c) = compensated_add(*term, *sum, *c);
            }
            _ => {
                layout.push(index, count);
                merged_terms.push(*term);
            }
        }
        last = Some(index);
    }

    (*spans, *buckets, *terms) = (layout.spans, layout.counts, merged_terms);
}

/// The mean of histograms. It uses a compensated sum until that overflows, and an incremental mean
/// from then on.
#[derive(Debug)]
pub(crate) struct HistogramMean {
    state: HistogramSum,
    count: f64,
    incremental: bool,
}

impl HistogramMean {
    /// Starts a mean with its first histogram.
    pub(crate) fn new(first: &Histogram) -> Self {
        Self {
            state: HistogramSum::new(first),
            count: 1.0,
            incremental: false,
        }
    }

    /// Adds the histogram `other` to the running mean. After an error, the mean is meaningless.
    pub(crate) fn add(&mut self, other: &Histogram) -> Result<AddOutcome, Incompatible> {
        self.count += 1.0;
        if !self.incremental {
            if !(is_histogram_near_overflow(&self.state.sum) || is_histogram_near_overflow(other)) {
                return self.state.add(other);
            }
            let mut sum = self.state.clone();
            let outcome = sum.add(other)?;
            if !has_histogram_overflowed(&sum.sum) {
                self.state = sum;
                return Ok(outcome);
            }
            self.incremental = true;
            self.state.divide_by(self.count - 1.0);
        }

        self.state.multiply_by((self.count - 1.0) / self.count);
        let mut scaled = other.clone();
        divide_histogram(&mut scaled, self.count);
        self.state.add(&scaled)
    }

    /// Returns the mean histogram, without removing empty buckets.
    pub(crate) fn into_mean_histogram(mut self) -> Histogram {
        if !self.incremental {
            self.state.divide_by(self.count);
        }
        self.state.into_sum_histogram()
    }
}

fn any_histogram_count_or_sum_satisfies(h: &Histogram, test: impl Fn(f64) -> bool) -> bool {
    [h.zero_count, h.count, h.sum].into_iter().any(&test)
        || h.positive_buckets
            .iter()
            .chain(&h.negative_buckets)
            .any(|b| test(*b))
}

fn is_histogram_near_overflow(h: &Histogram) -> bool {
    any_histogram_count_or_sum_satisfies(h, |v| v.abs() > 1e300)
}

fn has_histogram_overflowed(h: &Histogram) -> bool {
    any_histogram_count_or_sum_satisfies(h, f64::is_infinite)
        || custom_bucket_bounds(h).iter().any(|v| v.is_infinite())
}
