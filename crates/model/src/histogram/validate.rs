//! Validates native histograms by Prometheus's rules (`model/histogram`, `Validate`). Schemas that
//! are too fine to store are reduced in resolution, as in Prometheus's receiver.

use super::{Histogram, Span};

/// The lowest-resolution exponential histogram schema.
const MIN_SCHEMA: i8 = -4;
/// The highest-resolution exponential histogram schema that is stored.
const MAX_STORED_SCHEMA: i8 = 8;
/// The highest-resolution exponential histogram schema that the wire formats allow for.
const MAX_WIRE_SCHEMA: i8 = 52;

/// Returns the finest form of a valid `histogram` that can be stored: with a stored schema and,
/// unless `max_buckets` is 0, at most that many buckets. Neighbouring buckets are merged as needed.
/// Returns `None` if the buckets are custom or no schema is coarse enough.
pub fn reduce_histogram_for_storage(histogram: &Histogram, max_buckets: u64) -> Option<Histogram> {
    let mut out = histogram.clone();
    while needs_histogram_resolution_reduction(&out, max_buckets) {
        if out.schema <= MIN_SCHEMA {
            return None;
        }
        let schema = MAX_STORED_SCHEMA.min(out.schema - 1);
        let delta = std::mem::replace(&mut out.schema, schema) - schema;
        (out.positive_spans, out.positive_buckets) =
            merge_buckets_to_coarser_schema(&out.positive_spans, &out.positive_buckets, delta);
        (out.negative_spans, out.negative_buckets) =
            merge_buckets_to_coarser_schema(&out.negative_spans, &out.negative_buckets, delta);
    }
    Some(out)
}

/// Whether the histogram needs [`reduce_histogram_for_storage`].
pub fn needs_histogram_resolution_reduction(histogram: &Histogram, max_buckets: u64) -> bool {
    let buckets = histogram.positive_buckets.len() + histogram.negative_buckets.len();
    (MAX_STORED_SCHEMA + 1..=MAX_WIRE_SCHEMA).contains(&histogram.schema)
        || (max_buckets > 0 && buckets as u64 > max_buckets && !histogram.is_stale())
}

/// Lowers the schema of spans and buckets by `schema_delta`. Each new bucket covers
/// 2^`schema_delta` old ones.
fn merge_buckets_to_coarser_schema(
    spans: &[Span],
    buckets: &[f64],
    schema_delta: i8,
) -> (Vec<Span>, Vec<f64>) {
    let mut out: (Vec<Span>, Vec<f64>) = (Vec::new(), Vec::new());
    let mut counts = buckets.iter();
    let mut index = 0i64;
    let mut last = None;

    for span in spans {
        index += i64::from(span.offset);
        for count in counts.by_ref().take(span.length as usize) {
            // Bucket i has the upper bound base^i, so each group of merged buckets starts one index
            // after a multiple of the group size.
            let target = ((index - 1) >> schema_delta.min(62)) + 1;
            index += 1;
            match (last, out.0.last_mut(), out.1.last_mut()) {
                (Some(same), _, Some(sum)) if same == target => *sum += count,
                (Some(before), Some(open), _) if before + 1 == target => {
                    open.length += 1;
                    out.1.push(*count);
                }
                (before, ..) => {
                    let offset = target - before.map_or(0, |before| before + 1);
                    // The offset fits in an `i32`, because validation has checked that the bucket
                    // indexes of the original schema do.
                    out.0.push(Span {
                        offset: i32::try_from(offset).unwrap_or(i32::MAX),
                        length: 1,
                    });
                    out.1.push(*count);
                }
            }
            last = Some(target);
        }
    }
    out
}

/// Returns the reason why `histogram` is invalid, if it is. Staleness markers are always valid.
pub fn find_histogram_validation_error(histogram: &Histogram) -> Option<&'static str> {
    if histogram.is_stale() {
        return None;
    }

    if histogram.has_custom_buckets() {
        if let Some(error) = find_custom_buckets_error(histogram) {
            return Some(error);
        }
    } else {
        // Schemas above the highest stored schema are valid up to the wire format's limit; their
        // resolution is reduced afterwards.
        if !(MIN_SCHEMA..=MAX_WIRE_SCHEMA).contains(&histogram.schema) {
            return Some("has an unknown schema");
        }
        if histogram
            .custom_values
            .as_deref()
            .is_some_and(|values| !values.is_empty())
        {
            return Some("has custom boundaries in an exponential schema");
        }
        if histogram.zero_threshold.is_nan() || histogram.zero_threshold < 0.0 {
            return Some("has a negative zero threshold");
        }
    }

    let sides = [
        (&histogram.positive_spans, &histogram.positive_buckets),
        (&histogram.negative_spans, &histogram.negative_buckets),
    ];
    let mut sum = 0.0;
    for (spans, buckets) in sides {
        if let Some(error) = find_histogram_spans_error(spans, buckets.len()) {
            return Some(error);
        }
        // Without an early exit, the loop is vectorised.
        if !(buckets.iter()).fold(true, |is_valid, count| is_valid & (*count >= 0.0)) {
            return Some("has a bucket with a negative count");
        }
        sum += buckets.iter().sum::<f64>();
    }

    if [histogram.count, histogram.zero_count]
        .iter()
        .any(|count| count.is_nan() || *count < 0.0)
    {
        return Some("has a negative count");
    }

    // Only integer histograms have their count compared with the sum of their buckets, because
    // rounding would reject valid float histograms.
    if histogram.integer {
        let in_buckets = sum + histogram.zero_count;
        if histogram.sum.is_nan() {
            if in_buckets > histogram.count {
                return Some("has a count below the sum of its buckets");
            }
        } else if in_buckets != histogram.count {
            return Some("has a count that differs from the sum of its buckets");
        }
    }
    None
}

fn find_custom_buckets_error(histogram: &Histogram) -> Option<&'static str> {
    let bounds = histogram.custom_values.as_deref().unwrap_or(&[]);
    let is_invalid = |bound: &f64| bound.is_nan() || *bound == f64::INFINITY;
    if bounds.iter().any(is_invalid) || !bounds.is_sorted_by(|a, b| a < b) {
        return Some("has custom boundaries that do not ascend");
    }
    if !histogram.negative_spans.is_empty() || !histogram.negative_buckets.is_empty() {
        return Some("has both negative buckets and custom boundaries");
    }
    if histogram.zero_count != 0.0 || histogram.zero_threshold != 0.0 {
        return Some("has both a zero bucket and custom boundaries");
    }

    let end_index: i64 = histogram
        .positive_spans
        .iter()
        .map(|span| i64::from(span.offset) + i64::from(span.length))
        .sum();
    if end_index > bounds.len() as i64 + 1 {
        return Some("has more buckets than custom boundaries");
    }
    if histogram
        .positive_spans
        .first()
        .is_some_and(|span| span.offset < 0)
    {
        return Some("has a span with a negative offset");
    }
    None
}

fn find_histogram_spans_error(spans: &[Span], n_buckets: usize) -> Option<&'static str> {
    if spans.iter().skip(1).any(|span| span.offset < 0) {
        return Some("has a span with a negative offset");
    }

    let mut index = 0i64;
    let mut length = 0u64;
    for span in spans {
        length += u64::from(span.length);
        index += i64::from(span.offset) + i64::from(span.length);
        if i32::try_from(index).is_err() {
            return Some("has a bucket index out of range");
        }
    }

    if length != n_buckets as u64 {
        return Some("has spans that do not match its buckets");
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exponential_histogram() -> Histogram {
        Histogram {
            integer: true,
            schema: 1,
            count: 7.0,
            zero_count: 1.0,
            positive_spans: vec![
                Span {
                    offset: -2,
                    length: 1,
                },
                Span {
                    offset: 3,
                    length: 1,
                },
            ],
            positive_buckets: vec![1.0, 2.0],
            negative_spans: vec![Span {
                offset: 0,
                length: 1,
            }],
            negative_buckets: vec![3.0],
            ..Histogram::default()
        }
    }

    fn custom_bucket_histogram() -> Histogram {
        Histogram {
            integer: true,
            schema: -53,
            count: 3.0,
            positive_spans: vec![Span {
                offset: 0,
                length: 2,
            }],
            positive_buckets: vec![1.0, 2.0],
            custom_values: Some([0.5].into()),
            ..Histogram::default()
        }
    }

    #[track_caller]
    fn assert_histogram_validation_result(
        mut histogram: Histogram,
        change: impl FnOnce(&mut Histogram),
        expected: &str,
    ) {
        change(&mut histogram);
        assert_eq!(
            find_histogram_validation_error(&histogram).unwrap_or("fine"),
            expected
        );
    }

    #[test]
    fn inconsistent_histograms_are_rejected() {
        assert_histogram_validation_result(exponential_histogram(), |_| {}, "fine");
        assert_histogram_validation_result(exponential_histogram(), |h| h.schema = 9, "fine");
        assert_histogram_validation_result(
            exponential_histogram(),
            |h| h.schema = 53,
            "has an unknown schema",
        );
        assert_histogram_validation_result(
            exponential_histogram(),
            |h| h.schema = -5,
            "has an unknown schema",
        );
        assert_histogram_validation_result(
            exponential_histogram(),
            |h| h.count = 8.0,
            "has a count that differs from the sum of its buckets",
        );
        assert_histogram_validation_result(
            exponential_histogram(),
            |h| (h.count, h.sum) = (8.0, f64::NAN),
            "fine",
        );
        assert_histogram_validation_result(
            exponential_histogram(),
            |h| (h.count, h.sum) = (6.0, f64::NAN),
            "has a count below the sum of its buckets",
        );
        assert_histogram_validation_result(
            exponential_histogram(),
            |h| (h.count, h.integer) = (8.5, false),
            "fine",
        );
        assert_histogram_validation_result(
            exponential_histogram(),
            |h| h.positive_buckets[0] = -1.0,
            "has a bucket with a negative count",
        );
        assert_histogram_validation_result(
            exponential_histogram(),
            |h| h.positive_spans[1].offset = -1,
            "has a span with a negative offset",
        );
        assert_histogram_validation_result(
            exponential_histogram(),
            |h| h.positive_spans[1].length = 1 << 31,
            "has a bucket index out of range",
        );
        assert_histogram_validation_result(
            exponential_histogram(),
            |h| h.negative_spans[0].length = 2,
            "has spans that do not match its buckets",
        );
        assert_histogram_validation_result(
            exponential_histogram(),
            |h| h.zero_count = -1.0,
            "has a negative count",
        );
        assert_histogram_validation_result(
            exponential_histogram(),
            |h| h.zero_threshold = f64::NAN,
            "has a negative zero threshold",
        );
        assert_histogram_validation_result(
            exponential_histogram(),
            |h| h.custom_values = Some([1.0].into()),
            "has custom boundaries in an exponential schema",
        );
        assert_histogram_validation_result(
            exponential_histogram(),
            |h| (h.sum, h.schema) = (crate::stale_nan(), 99),
            "fine",
        );
    }

    #[test]
    fn histograms_above_the_maximum_stored_schema_are_reduced_in_resolution() {
        // The histogram has buckets between -3 and 5 in schema 10. Every four buckets merge into
        // one bucket of schema 8, and each group ends at a multiple of four.
        let fine = Histogram {
            schema: 10,
            count: 36.0,
            positive_spans: vec![
                Span {
                    offset: -3,
                    length: 5,
                },
                Span {
                    offset: 1,
                    length: 3,
                },
            ],
            positive_buckets: vec![1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0, 8.0],
            ..Histogram::default()
        };
        assert!(
            needs_histogram_resolution_reduction(&fine, 0)
                && !needs_histogram_resolution_reduction(&exponential_histogram(), 0)
        );

        let coarse = reduce_histogram_for_storage(&fine, 0).unwrap();
        assert_eq!((coarse.schema, coarse.count), (8, 36.0));
        // Old buckets -3..=0 become new bucket 0, old buckets 1, 3 and 4 become bucket 1, and old
        // bucket 5 becomes bucket 2.
        assert_eq!(
            coarse.positive_spans,
            [Span {
                offset: 0,
                length: 3
            }]
        );
        assert_eq!(coarse.positive_buckets, [10.0, 18.0, 8.0]);

        let sparse = Histogram {
            positive_spans: vec![
                Span {
                    offset: -3,
                    length: 4,
                },
                Span {
                    offset: 8,
                    length: 4,
                },
            ],
            ..fine
        };
        assert_eq!(
            reduce_histogram_for_storage(&sparse, 0)
                .unwrap()
                .positive_spans,
            [
                Span {
                    offset: 0,
                    length: 1
                },
                Span {
                    offset: 2,
                    length: 1
                }
            ]
        );
    }

    #[test]
    fn invalid_custom_bucket_boundaries_are_rejected() {
        assert_histogram_validation_result(
            custom_bucket_histogram(),
            |h| h.custom_values = Some([f64::NEG_INFINITY, 0.5].into()),
            "fine",
        );
        assert_histogram_validation_result(custom_bucket_histogram(), |_| {}, "fine");
        assert_histogram_validation_result(
            custom_bucket_histogram(),
            |h| h.custom_values = None,
            "has more buckets than custom boundaries",
        );
        assert_histogram_validation_result(
            custom_bucket_histogram(),
            |h| h.custom_values = Some([2.0, 1.0].into()),
            "has custom boundaries that do not ascend",
        );
        assert_histogram_validation_result(
            custom_bucket_histogram(),
            |h| h.custom_values = Some([f64::INFINITY].into()),
            "has custom boundaries that do not ascend",
        );
        assert_histogram_validation_result(
            custom_bucket_histogram(),
            |h| h.zero_count = 1.0,
            "has both a zero bucket and custom boundaries",
        );
        assert_histogram_validation_result(
            custom_bucket_histogram(),
            |h| h.negative_buckets = vec![1.0],
            "has both negative buckets and custom boundaries",
        );
        assert_histogram_validation_result(
            custom_bucket_histogram(),
            |h| h.positive_spans[0].offset = -1,
            "has a span with a negative offset",
        );
    }

    #[test]
    fn histogram_is_reduced_to_a_bucket_limit_unless_that_is_impossible() {
        let reduced = |histogram, limit| {
            let reduced = reduce_histogram_for_storage(&histogram, limit)?;
            assert_eq!(find_histogram_validation_error(&reduced), None);
            Some((reduced.schema, reduced.positive_buckets))
        };
        let wide = Histogram {
            schema: 3,
            positive_spans: vec![Span {
                offset: 1,
                length: 8,
            }],
            positive_buckets: vec![1.0; 8],
            ..Histogram::default()
        };
        assert_eq!(reduced(wide.clone(), 8), Some((3, vec![1.0; 8])));
        assert_eq!(reduced(wide, 3), Some((1, vec![4.0, 4.0])));
        assert_eq!(reduced(exponential_histogram(), 1), None);
        assert_eq!(reduced(custom_bucket_histogram(), 1), None);
    }
}
