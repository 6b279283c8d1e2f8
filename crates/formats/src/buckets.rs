//! Bucket layouts of native histograms: conversion between (index, count) pairs and spans, and
//! resolution reduction.
//!
//! Quantiles and sums of histograms are in `engine`, and validation is in `ingest`.

use std::collections::BTreeMap;

use model::Histogram;
use model::histogram::Span;

/// Gaps of up to this many empty buckets are filled with zeros, which takes less space than a new
/// span.
const MAX_FILLED_GAP: i64 = 2;
/// The exponential histogram schema with the lowest resolution.
pub const MIN_SCHEMA: i8 = -4;
/// The exponential histogram schema with the highest resolution.
pub const MAX_SCHEMA: i8 = 8;

/// Builds spans and counts from `buckets`, which must be sorted by index. Buckets with the same
/// index are summed, and empty buckets are omitted where that saves space. Returns `None` if an
/// index does not fit in 32 bits.
pub(crate) fn build_histogram_bucket_spans(
    buckets: impl IntoIterator<Item = (i64, f64)>,
) -> Option<(Vec<Span>, Vec<f64>)> {
    let mut spans: Vec<Span> = Vec::new();
    let mut counts: Vec<f64> = Vec::new();
    let mut next_index = 0i64;
    let mut last_index = i64::MIN;
    for (index, count) in buckets {
        if count == 0.0 {
            continue;
        }
        if index == last_index {
            if let Some(sum) = counts.last_mut() {
                *sum += count;
            }
            continue;
        }

        let gap = index - next_index;
        match spans.last_mut() {
            Some(span) if (0..=MAX_FILLED_GAP).contains(&gap) => {
                span.length += gap as u32 + 1;
                counts.resize(counts.len() + gap as usize, 0.0);
            }
            _ => spans.push(Span {
                offset: i32::try_from(gap).ok()?,
                length: 1,
            }),
        }
        counts.push(count);
        (last_index, next_index) = (index, index + 1);
    }
    (next_index <= i64::from(i32::MAX)).then_some((spans, counts))
}

/// Returns the (index, count) pairs of the positive or the negative buckets of a histogram. Counts
/// that no span covers are ignored.
pub(crate) fn iter_bucket_indexes_and_counts<'a>(
    spans: &'a [Span],
    counts: &'a [f64],
) -> impl Iterator<Item = (i64, f64)> + 'a {
    let mut next = 0i64;
    let indexes = spans.iter().flat_map(move |span| {
        let start = next + i64::from(span.offset);
        next = start + i64::from(span.length);
        start..next
    });
    indexes.zip(counts.iter().copied())
}

/// Reduces the resolution of an exponential `histogram` to `schema` by merging buckets. Does
/// nothing if the histogram is already coarse enough or has custom buckets.
pub fn reduce_histogram_resolution(histogram: &mut Histogram, schema: i8) {
    if histogram.has_custom_buckets() || histogram.schema <= schema {
        return;
    }

    let shift = (i32::from(histogram.schema) - i32::from(schema)).min(63) as u32;
    let reduce = |spans: &mut Vec<Span>, counts: &mut Vec<f64>| {
        let merged = iter_bucket_indexes_and_counts(spans, counts)
            .map(|(index, count)| (((index - 1) >> shift) + 1, count));
        // Merging buckets moves their indexes towards 0, so the indexes still fit in 32 bits.
        if let Some((new_spans, new_counts)) = build_histogram_bucket_spans(merged) {
            (*spans, *counts) = (new_spans, new_counts);
        }
    };

    reduce(
        &mut histogram.positive_spans,
        &mut histogram.positive_buckets,
    );
    reduce(
        &mut histogram.negative_spans,
        &mut histogram.negative_buckets,
    );
    histogram.schema = schema;
}

/// Reduces the resolution of `histogram` until it has at most `limit` buckets. Returns `false` if
/// that is impossible because no schema is coarse enough or the buckets are custom.
pub fn reduce_histogram_to_bucket_limit(histogram: &mut Histogram, limit: usize) -> bool {
    while histogram.positive_buckets.len() + histogram.negative_buckets.len() > limit {
        if histogram.has_custom_buckets() || histogram.schema <= MIN_SCHEMA {
            return false;
        }
        reduce_histogram_resolution(histogram, histogram.schema - 1);
    }
    true
}

/// Returns the observations that `histogram` has in addition to `earlier`. Returns `None` if it
/// does not continue `earlier`: a count has decreased, the resolution has increased, or the zero
/// bucket or the custom bounds differ.
pub fn histogram_increase(histogram: &Histogram, earlier: &Histogram) -> Option<Histogram> {
    let mut earlier = earlier.clone();
    if histogram.custom_values != earlier.custom_values {
        return None;
    }
    reduce_histogram_resolution(&mut earlier, histogram.schema);
    if histogram.schema != earlier.schema
        || histogram.zero_threshold.to_bits() != earlier.zero_threshold.to_bits()
        || histogram.count < earlier.count
        || histogram.zero_count < earlier.zero_count
    {
        return None;
    }

    let subtract = |later: (&[Span], &[f64]), earlier: (&[Span], &[f64])| {
        let mut counts: BTreeMap<i64, f64> =
            iter_bucket_indexes_and_counts(later.0, later.1).collect();
        for (index, count) in iter_bucket_indexes_and_counts(earlier.0, earlier.1) {
            *counts.entry(index).or_default() -= count;
        }
        if counts.values().any(|count| *count < 0.0) {
            return None;
        }
        build_histogram_bucket_spans(counts)
    };
    let (positive_spans, positive_buckets) = subtract(
        (&histogram.positive_spans, &histogram.positive_buckets),
        (&earlier.positive_spans, &earlier.positive_buckets),
    )?;
    let (negative_spans, negative_buckets) = subtract(
        (&histogram.negative_spans, &histogram.negative_buckets),
        (&earlier.negative_spans, &earlier.negative_buckets),
    )?;
    Some(Histogram {
        count: histogram.count - earlier.count,
        zero_count: histogram.zero_count - earlier.zero_count,
        sum: histogram.sum - earlier.sum,
        positive_spans,
        positive_buckets,
        negative_spans,
        negative_buckets,
        custom_values: histogram.custom_values.clone(),
        ..*histogram
    })
}

/// Returns the finest schema whose bucket growth factor is at least `factor`. A factor of up to 1
/// selects the finest schema.
pub fn histogram_schema_for_growth_factor(factor: f64) -> i8 {
    let factor = if factor > 1.0 { factor } else { 1.00271 };
    let schema = (-factor.log2().log2()).floor();
    schema.clamp(f64::from(MIN_SCHEMA), f64::from(MAX_SCHEMA)) as i8
}

/// Collects the cumulative buckets of a classic histogram for conversion to a native histogram with
/// custom buckets.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClassicBuckets {
    /// (upper boundary, cumulative count) pairs, sorted by boundary and without duplicates.
    buckets: Vec<(f64, f64)>,
    count: Option<f64>,
    sum: f64,
    is_invalid: bool,
}

impl ClassicBuckets {
    /// Adds a cumulative bucket. A repeated boundary is ignored.
    pub(crate) fn add_bucket(&mut self, boundary: f64, count: f64) {
        self.is_invalid |= boundary.is_nan() || count < 0.0;
        if self.is_invalid {
            return;
        }
        let position = self.buckets.partition_point(|(other, _)| *other < boundary);
        if self
            .buckets
            .get(position)
            .is_none_or(|(other, _)| *other != boundary)
        {
            self.buckets.insert(position, (boundary, count));
        }
    }

    /// Sets the classic histogram's `_count`, the total number of observations.
    pub(crate) fn set_count(&mut self, count: f64) {
        self.is_invalid |= count < 0.0;
        self.count = Some(count);
    }

    /// Sets the classic histogram's `_sum`, the sum of all observations.
    pub(crate) fn set_sum(&mut self, sum: f64) {
        self.sum = sum;
    }

    /// Converts to a histogram with custom buckets. Returns `None` if the buckets and the count are
    /// inconsistent.
    pub(crate) fn into_histogram(mut self) -> Option<Histogram> {
        if self.is_invalid || (self.buckets.is_empty() && self.count.is_none()) {
            return None;
        }

        let count = self
            .count
            .or(self.buckets.last().map(|(_, count)| *count))?;
        if self
            .buckets
            .last()
            .is_none_or(|(boundary, _)| *boundary != f64::INFINITY)
        {
            self.buckets.push((f64::INFINITY, count));
        }
        let inf_bucket_count = self.buckets.last().map(|(_, count)| *count)?;
        if inf_bucket_count != count || !self.buckets.is_sorted_by(|a, b| a.1 <= b.1) {
            return None;
        }

        let is_integer = |value: f64| value.fract() == 0.0 && value < 9_007_199_254_740_992.0;
        let integer = is_integer(count) && self.buckets.iter().all(|(_, count)| is_integer(*count));

        let mut previous = 0.0;
        let non_cumulative = self.buckets.iter().enumerate().map(|(index, (_, count))| {
            let bucket_count = *count - previous;
            previous = *count;
            (index as i64, bucket_count)
        });
        let (positive_spans, positive_buckets) = build_histogram_bucket_spans(non_cumulative)?;

        let boundaries: Vec<f64> = self
            .buckets
            .iter()
            .map(|(b, _)| *b)
            .filter(|b| b.is_finite())
            .collect();
        if boundaries.len() + 1 != self.buckets.len() {
            return None;
        }

        Some(Histogram {
            integer,
            schema: model::histogram::CUSTOM_BUCKETS_SCHEMA,
            count,
            sum: self.sum,
            positive_spans,
            positive_buckets,
            custom_values: Some(boundaries.into()),
            ..Histogram::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn format_buckets(histogram: &Histogram) -> String {
        let pairs =
            iter_bucket_indexes_and_counts(&histogram.positive_spans, &histogram.positive_buckets)
                .filter(|(_, count)| *count != 0.0)
                .map(|(index, count)| format!("{index}:{count}"));
        pairs.collect::<Vec<_>>().join(" ")
    }

    fn histogram_with_buckets(schema: i8, buckets: &[(i64, f64)]) -> Histogram {
        let (positive_spans, positive_buckets) =
            build_histogram_bucket_spans(buckets.iter().copied()).unwrap();
        Histogram {
            schema,
            positive_spans,
            positive_buckets,
            ..Histogram::default()
        }
    }

    #[test]
    fn large_bucket_gaps_start_new_spans() {
        let histogram =
            histogram_with_buckets(0, &[(-3, 1.0), (-2, 0.0), (0, 2.0), (10, 3.0), (10, 4.0)]);
        assert_eq!(
            histogram.positive_spans,
            [
                Span {
                    offset: -3,
                    length: 4
                },
                Span {
                    offset: 9,
                    length: 1
                }
            ]
        );
        assert_eq!(histogram.positive_buckets, [1.0, 0.0, 0.0, 2.0, 7.0]);
        assert!(build_histogram_bucket_spans([(i64::from(i32::MAX) + 5, 1.0)]).is_none());
        assert_eq!(build_histogram_bucket_spans([]), Some((vec![], vec![])));
    }

    #[test]
    fn reducing_resolution_merges_buckets() {
        let mut histogram =
            histogram_with_buckets(2, &[(-3, 1.0), (0, 2.0), (1, 4.0), (4, 8.0), (5, 16.0)]);
        reduce_histogram_resolution(&mut histogram, 0);
        assert_eq!(
            (histogram.schema, format_buckets(&histogram).as_str()),
            (0, "0:3 1:12 2:16")
        );
        reduce_histogram_resolution(&mut histogram, 3);
        assert_eq!(histogram.schema, 0);

        let mut histogram =
            histogram_with_buckets(8, &(1..=1000).map(|i| (i, 1.0)).collect::<Vec<_>>());
        assert!(reduce_histogram_to_bucket_limit(&mut histogram, 10));
        assert_eq!(histogram.positive_buckets.iter().sum::<f64>(), 1000.0);
        assert!(
            histogram.positive_buckets.len() <= 10 && histogram.schema == 1,
            "{}",
            histogram.schema
        );
        assert!(!reduce_histogram_to_bucket_limit(
            &mut histogram_with_buckets(-4, &[(1, 1.0), (2, 1.0)]),
            1
        ));
    }

    #[test]
    fn histogram_schema_is_derived_from_bucket_growth_factor() {
        for (factor, schema) in [
            (0.0, 8),
            (1.0, 8),
            (1.1, 2),
            (1.5, 0),
            (2.0, 0),
            (65536.0, -4),
            (1e300, -4),
        ] {
            assert_eq!(
                histogram_schema_for_growth_factor(factor),
                schema,
                "{factor}"
            );
        }
    }

    #[test]
    fn classic_buckets_convert_to_custom_buckets() {
        let check = |buckets: &[(f64, f64)], count: Option<f64>, want: Option<&str>| {
            let mut classic = ClassicBuckets::default();
            buckets
                .iter()
                .for_each(|(boundary, count)| classic.add_bucket(*boundary, *count));
            if let Some(count) = count {
                classic.set_count(count);
            }
            let got = classic.into_histogram().map(|h| {
                format!(
                    "{} {} {:?} {}",
                    h.integer,
                    h.count,
                    h.custom_values.clone().unwrap(),
                    format_buckets(&h)
                )
            });
            assert_eq!(got.as_deref(), want, "{buckets:?}");
        };

        let inf = f64::INFINITY;
        check(
            &[(1.0, 2.0), (2.0, 5.0), (inf, 6.0)],
            Some(6.0),
            Some("true 6 [1.0, 2.0] 0:2 1:3 2:1"),
        );
        check(
            &[(2.0, 5.0), (1.0, 2.0)],
            Some(6.0),
            Some("true 6 [1.0, 2.0] 0:2 1:3 2:1"),
        );
        check(&[(1.0, 0.5)], None, Some("false 0.5 [1.0] 0:0.5"));
        check(&[], Some(3.0), Some("true 3 [] 0:3"));
        check(&[], None, None);
        check(&[(1.0, 5.0), (2.0, 4.0)], None, None);
        check(&[(1.0, 5.0), (inf, 5.0)], Some(6.0), None);
        check(&[(f64::NAN, 5.0)], Some(6.0), None);
        check(&[(f64::NEG_INFINITY, 1.0)], Some(6.0), None);
    }

    proptest! {
        #[test]
        fn histogram_buckets_round_trip_through_spans(pairs in proptest::collection::btree_map(-1000i64..1000, 1u32..9, 0..40)) {
            let pairs: Vec<(i64, f64)> = pairs.into_iter().map(|(i, c)| (i, f64::from(c))).collect();
            let (spans, counts) = build_histogram_bucket_spans(pairs.iter().copied()).unwrap();
            prop_assert_eq!(spans.iter().map(|s| s.length as usize).sum::<usize>(), counts.len());
            let round_tripped: Vec<_> = iter_bucket_indexes_and_counts(&spans, &counts).filter(|(_, count)| *count != 0.0).collect();
            prop_assert_eq!(round_tripped, pairs);
        }
    }
}
