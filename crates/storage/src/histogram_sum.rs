//! Adds a delta histogram to a running total, by the rules of the OpenTelemetry Collector's
//! `deltatocumulative` processor.

use std::collections::BTreeMap;

use model::Histogram;
use model::histogram::{ResetHint, Span, exponential_bucket_upper_bound};

/// The maximum range of positive, or of negative, bucket indexes in an accumulated histogram. A
/// wider range lowers the resolution. A delta with one observation has the finest resolution, so
/// totals would otherwise grow to thousands of buckets.
pub(crate) const MAX_BUCKETS: i64 = 160;
const MIN_SCHEMA: i8 = -4;

/// The counts of a histogram's non-empty positive or negative buckets, by bucket index.
type Buckets = BTreeMap<i64, f64>;

/// Returns the sum of `total` and `delta`, or `None` if their custom bounds differ or only one has
/// custom bounds.
pub(crate) fn add_delta_histogram(total: &Histogram, delta: &Histogram) -> Option<Histogram> {
    let is_custom = total.has_custom_buckets();
    let bounds = |histogram: &Histogram| histogram.custom_values.clone().unwrap_or_default();
    if is_custom != delta.has_custom_buckets() || bounds(total) != bounds(delta) {
        return None;
    }

    let mut out = Histogram {
        integer: total.integer && delta.integer,
        schema: total.schema.min(delta.schema),
        zero_threshold: total.zero_threshold.max(delta.zero_threshold),
        zero_count: total.zero_count + delta.zero_count,
        count: total.count + delta.count,
        sum: total.sum + delta.sum,
        ..empty_histogram_like(total)
    };

    let mut sides = [Buckets::new(), Buckets::new()];
    for part in [total, delta] {
        let schema_reduction = part.schema - out.schema;
        add_bucket_counts_reducing_schema(
            &mut sides[0],
            iter_histogram_bucket_indexes_and_counts(&part.positive_spans, &part.positive_buckets),
            schema_reduction,
        );
        add_bucket_counts_reducing_schema(
            &mut sides[1],
            iter_histogram_bucket_indexes_and_counts(&part.negative_spans, &part.negative_buckets),
            schema_reduction,
        );
    }

    while !is_custom && out.schema > MIN_SCHEMA && sides.iter().any(exceeds_max_buckets) {
        out.schema -= 1;
        for side in &mut sides {
            let finer = std::mem::take(side);
            add_bucket_counts_reducing_schema(side, finer, 1);
        }
    }
    if total.zero_threshold != delta.zero_threshold {
        widen_zero_bucket(&mut out, &mut sides);
    }

    (out.positive_spans, out.positive_buckets) = to_spans_and_counts(&sides[0])?;
    (out.negative_spans, out.negative_buckets) = to_spans_and_counts(&sides[1])?;
    Some(out)
}

/// Returns a histogram without observations that has the schema, zero threshold and custom bounds
/// of `histogram`.
pub(crate) fn empty_histogram_like(histogram: &Histogram) -> Histogram {
    Histogram {
        integer: histogram.integer,
        reset_hint: ResetHint::Unknown,
        schema: histogram.schema,
        zero_threshold: histogram.zero_threshold,
        custom_values: histogram.custom_values.clone(),
        ..Histogram::default()
    }
}

fn iter_histogram_bucket_indexes_and_counts<'a>(
    spans: &'a [Span],
    counts: &'a [f64],
) -> impl Iterator<Item = (i64, f64)> + 'a {
    let mut end = 0;
    let indexes = spans.iter().flat_map(move |span| {
        let start = end + i64::from(span.offset);
        end = start + i64::from(span.length);
        start..end
    });
    indexes.zip(counts.iter().copied())
}

/// Adds the counts of `buckets` to `side`, the positive or the negative buckets of a histogram sum.
/// First lowers their resolution by `schema_reduction` schema steps to match that of the sum.
fn add_bucket_counts_reducing_schema(
    side: &mut Buckets,
    buckets: impl IntoIterator<Item = (i64, f64)>,
    schema_reduction: i8,
) {
    for (index, count) in buckets.into_iter().filter(|(_, count)| *count != 0.0) {
        *side
            .entry(((index - 1) >> schema_reduction) + 1)
            .or_default() += count;
    }
}

fn exceeds_max_buckets(side: &Buckets) -> bool {
    side.keys()
        .next()
        .zip(side.keys().next_back())
        .is_some_and(|(first, last)| last - first >= MAX_BUCKETS)
}

/// Merges the buckets that begin inside the zero bucket into it, and raises its threshold to their
/// upper bound.
fn widen_zero_bucket(out: &mut Histogram, sides: &mut [Buckets; 2]) {
    let schema = out.schema;
    let threshold = out.zero_threshold;
    for side in sides {
        while let Some(bucket) = side
            .first_entry()
            .filter(|b| exponential_bucket_upper_bound(b.key() - 1, schema) < threshold)
        {
            out.zero_threshold = out
                .zero_threshold
                .max(exponential_bucket_upper_bound(*bucket.key(), schema));
            out.zero_count += bucket.remove();
        }
    }
}

fn to_spans_and_counts(side: &Buckets) -> Option<(Vec<Span>, Vec<f64>)> {
    let mut spans = Vec::<Span>::new();
    let mut end = 0;
    for index in side.keys() {
        match spans.last_mut() {
            Some(span) if *index == end => span.length += 1,
            _ => spans.push(Span {
                offset: i32::try_from(index - end).ok()?,
                length: 1,
            }),
        }
        end = index + 1;
    }
    Some((spans, side.values().copied().collect()))
}

#[cfg(test)]
mod tests {
    use model::histogram::CUSTOM_BUCKETS_SCHEMA;

    use super::*;

    fn histogram_with_buckets(schema: i8, buckets: &[(i64, f64)]) -> Histogram {
        let (positive_spans, positive_buckets) =
            to_spans_and_counts(&buckets.iter().copied().collect()).unwrap();
        let count = positive_buckets.iter().sum();
        Histogram {
            integer: true,
            schema,
            count,
            sum: count,
            positive_spans,
            positive_buckets,
            ..Histogram::default()
        }
    }

    fn assert_histogram_sum(total: &Histogram, delta: &Histogram, expected: &Histogram) {
        for found in [
            add_delta_histogram(total, delta).unwrap(),
            add_delta_histogram(delta, total).unwrap(),
        ] {
            assert!(found.is_bitwise_equal(expected), "{found:?}");
        }
    }

    #[test]
    fn sum_of_histograms_has_the_coarser_schema() {
        let fine = histogram_with_buckets(
            2,
            &[
                (-2, 1.0),
                (-1, 1.0),
                (0, 2.0),
                (1, 4.0),
                (2, 8.0),
                (3, 16.0),
            ],
        );
        let expected =
            histogram_with_buckets(1, &[(-1, 1.0), (0, 3.0), (1, 13.0), (2, 16.0), (9, 1.0)]);
        assert_histogram_sum(
            &fine,
            &histogram_with_buckets(1, &[(1, 1.0), (9, 1.0)]),
            &expected,
        );
    }

    #[test]
    fn histogram_sum_with_too_many_buckets_loses_resolution() {
        let single_bucket = |index| histogram_with_buckets(8, &[(index, 1.0)]);
        assert_histogram_sum(
            &single_bucket(1),
            &single_bucket(160),
            &histogram_with_buckets(8, &[(1, 1.0), (160, 1.0)]),
        );
        assert_histogram_sum(
            &single_bucket(1),
            &single_bucket(1024),
            &histogram_with_buckets(5, &[(1, 1.0), (128, 1.0)]),
        );
    }

    #[test]
    fn wider_zero_bucket_absorbs_overlapping_buckets_when_histograms_are_added() {
        let wide = Histogram {
            zero_threshold: 3.0,
            ..histogram_with_buckets(0, &[(4, 1.0)])
        };
        let expected = histogram_with_buckets(0, &[(3, 4.0), (4, 1.0)]);
        let expected = Histogram {
            zero_threshold: 4.0,
            zero_count: 3.0,
            count: 8.0,
            sum: 8.0,
            ..expected
        };
        assert_histogram_sum(
            &histogram_with_buckets(0, &[(1, 1.0), (2, 2.0), (3, 4.0)]),
            &wide,
            &expected,
        );
    }

    #[test]
    fn custom_buckets_are_added_only_with_equal_bounds() {
        let custom = |bound: f64, buckets: &[(i64, f64)]| Histogram {
            custom_values: Some([bound].into()),
            ..histogram_with_buckets(CUSTOM_BUCKETS_SCHEMA, buckets)
        };
        let total = custom(1.0, &[(0, 1.0)]);
        assert_histogram_sum(
            &total,
            &custom(1.0, &[(0, 1.0), (1, 2.0)]),
            &custom(1.0, &[(0, 2.0), (1, 2.0)]),
        );
        assert!(
            add_delta_histogram(&total, &custom(2.0, &[])).is_none()
                && add_delta_histogram(&total, &histogram_with_buckets(0, &[])).is_none()
        );
    }
}
