//! The native histograms that test writers send. Each sample has a unique histogram, which is
//! compared bit for bit with a node's response.
//!
//! The sum of a histogram identifies its writer, round and series, as the value of a float sample
//! does. The bucket counts grow from round to round like a counter and reset occasionally, and the
//! bucket layout changes. Depending on writer and series, the buckets are exponential with integer
//! counts, exponential with fractional counts on both sides of zero, or custom. All bounds are
//! powers of two or explicit, so that the expected response does not depend on the node's
//! arithmetic.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use model::Histogram;
use model::histogram::{CUSTOM_BUCKETS_SCHEMA, Span};
use serde_json::Value;

use crate::history::WriterSpec;

const CUSTOM_BOUNDS: [f64; 4] = [0.25, 0.5, 1.0, 10.0];
const ZERO_THRESHOLD: f64 = 1.0 / 1024.0;
/// The number of write requests after which the bucket counts of a test histogram reset.
const ROUNDS_PER_RESET: u64 = 40;
/// The number of write requests after which the bucket layout of a test histogram changes.
const ROUNDS_PER_LAYOUT: u64 = 16;

/// Returns whether the series with this number carries native histograms, for a writer that sends
/// histograms.
pub fn is_histogram_series(series: u64) -> bool {
    series % 7 == 2
}

/// Builds the histogram that a writer sends for `series` in write request number `round`.
pub fn build_test_writer_histogram(spec: &WriterSpec, round: u64, series: u64) -> Histogram {
    let counts = |from: u64, step: f64| {
        (0..4)
            .map(|n| (round % ROUNDS_PER_RESET + from + n) as f64 + step)
            .collect()
    };
    // `shift` moves the histogram's first bucket, and varies the gap after its second bucket.
    let shift = (round / ROUNDS_PER_LAYOUT % 3) as i32;
    let spans = |first: i32| {
        vec![
            Span {
                offset: first + shift,
                length: 2,
            },
            Span {
                offset: 1 + shift % 2,
                length: 2,
            },
        ]
    };

    let mut histogram = Histogram {
        sum: spec.sample_value(round, series),
        ..Histogram::default()
    };
    match (spec.id + series) % 3 {
        0 => {
            histogram.integer = true;
            histogram.zero_threshold = ZERO_THRESHOLD;
            histogram.zero_count = (round % ROUNDS_PER_RESET) as f64;
            (histogram.positive_spans, histogram.positive_buckets) = (spans(-2), counts(1, 0.0));
        }
        1 => {
            histogram.schema = -1;
            histogram.zero_threshold = ZERO_THRESHOLD;
            histogram.zero_count = (round % ROUNDS_PER_RESET) as f64 + 0.5;
            (histogram.positive_spans, histogram.positive_buckets) = (spans(0), counts(1, 0.25));
            (histogram.negative_spans, histogram.negative_buckets) = (spans(-1), counts(2, 0.125));
        }
        _ => {
            histogram.integer = true;
            histogram.schema = CUSTOM_BUCKETS_SCHEMA;
            histogram.custom_values = Some(Arc::new(CUSTOM_BOUNDS));
            let first = (round / ROUNDS_PER_LAYOUT % 2) as i32;
            (histogram.positive_spans, histogram.positive_buckets) = (
                vec![Span {
                    offset: first,
                    length: 4,
                }],
                counts(1, 0.0),
            );
        }
    }

    histogram.count = histogram.zero_count
        + histogram.positive_buckets.iter().sum::<f64>()
        + histogram.negative_buckets.iter().sum::<f64>();
    histogram
}

/// A bucket in the API's format: the boundary rule (0 includes the upper bound, 1 the lower, 3
/// both), the lower and upper bound, and the count. Floats are stored as bits.
type Bucket = (u64, u64, u64, u64);

/// Returns the populated buckets of `h` in the API's format, in ascending order.
fn histogram_buckets_in_api_format(h: &Histogram) -> Vec<Bucket> {
    let bound = |index: i32| match &h.custom_values {
        Some(bounds) => match usize::try_from(index) {
            Ok(position) => bounds.get(position).copied().unwrap_or(f64::INFINITY),
            Err(_) => f64::NEG_INFINITY,
        },
        // The bucket growth factor is 2^(2^-schema): 2 for schema 0, 4 for schema -1.
        None => 2f64.powi(index << -h.schema),
    };

    let expand_spans = |spans: &[Span], counts: &[f64]| {
        let mut index = 0;
        let mut buckets = Vec::new();
        let mut counts = counts.iter();
        for span in spans {
            index += span.offset;
            for count in counts.by_ref().take(span.length as usize) {
                buckets.push((index, bound(index - 1), bound(index), *count));
                index += 1;
            }
        }
        buckets
    };

    let mut buckets = Vec::new();
    for (_, low, high, count) in expand_spans(&h.negative_spans, &h.negative_buckets)
        .into_iter()
        .rev()
    {
        buckets.push((1, -high, -low, count));
    }
    if h.zero_count > 0.0 {
        buckets.push((3, -h.zero_threshold, h.zero_threshold, h.zero_count));
    }
    for (index, low, high, count) in expand_spans(&h.positive_spans, &h.positive_buckets) {
        let is_lowest_custom = h.custom_values.is_some() && index == 0;
        buckets.push((if is_lowest_custom { 3 } else { 0 }, low, high, count));
    }

    let bits = |(rule, low, high, count): (u64, f64, f64, f64)| {
        (rule, low.to_bits(), high.to_bits(), count.to_bits())
    };
    buckets.into_iter().map(bits).collect()
}

/// Whether `returned`, a histogram in an API response, equals `sent` in its sum, its count, and the
/// bounds and count of each bucket.
///
/// # Errors
/// `returned` is not in the API's histogram format.
pub fn histogram_matches_response(sent: &Histogram, returned: &Value) -> Result<bool> {
    let parse_bits = |value: &Value| -> Result<u64> {
        let text = value.as_str().context("a number in quotes")?;
        Ok(text
            .parse::<f64>()
            .with_context(|| format!("not a number: {text}"))?
            .to_bits())
    };

    let mut returned_buckets = Vec::new();
    for bucket in returned["buckets"].as_array().into_iter().flatten() {
        let rule = bucket[0].as_u64().context("a boundary rule")?;
        ensure!(
            bucket.as_array().is_some_and(|parts| parts.len() == 4),
            "a bucket of four parts: {bucket}"
        );
        returned_buckets.push((
            rule,
            parse_bits(&bucket[1])?,
            parse_bits(&bucket[2])?,
            parse_bits(&bucket[3])?,
        ));
    }

    let totals_match = parse_bits(&returned["sum"])? == sent.sum.to_bits()
        && parse_bits(&returned["count"])? == sent.count.to_bits();
    Ok(totals_match && returned_buckets == histogram_buckets_in_api_format(sent))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn example_histogram_writer_spec() -> WriterSpec {
        WriterSpec {
            id: 1,
            series: 14,
            start_ms: 10_000,
            histograms: true,
        }
    }

    #[test]
    fn histogram_matches_only_its_own_api_response() -> Result<()> {
        let spec = example_histogram_writer_spec();
        assert_eq!(spec.histogram_series_count(), 2);

        // For writer 1, series 2 has exponential buckets with integer counts, and series 9 has
        // fractional counts.
        let sum = spec.sample_value(1, 2).to_string();
        let returned = json!({"count": "15", "sum": sum, "buckets": [
            [3, "-0.0009765625", "0.0009765625", "1"],
            [0, "0.125", "0.25", "2"], [0, "0.25", "0.5", "3"], [0, "1", "2", "4"], [0, "2", "4", "5"]]});
        assert!(histogram_matches_response(
            &build_test_writer_histogram(&spec, 1, 2),
            &returned
        )?);
        assert!(
            !histogram_matches_response(&build_test_writer_histogram(&spec, 2, 2), &returned)?,
            "the histogram of another round must not match"
        );

        for (pointer, value) in [
            ("/count", "14"),
            ("/sum", "1"),
            ("/buckets/4/3", "6"),
            ("/buckets/4/2", "5"),
        ] {
            let mut other = returned.clone();
            *other.pointer_mut(pointer).context("no such field")? = json!(value);
            assert!(
                !histogram_matches_response(&build_test_writer_histogram(&spec, 1, 2), &other)?,
                "{pointer} {value}"
            );
        }

        let custom = WriterSpec { id: 3, ..spec };
        let returned = json!({"count": "10", "sum": custom.sample_value(0, 2).to_string(), "buckets": [
            [3, "-Inf", "0.25", "1"], [0, "0.25", "0.5", "2"], [0, "0.5", "1", "3"], [0, "1", "10", "4"]]});
        assert!(histogram_matches_response(
            &build_test_writer_histogram(&custom, 0, 2),
            &returned
        )?);
        Ok(())
    }

    #[test]
    fn test_writers_send_every_histogram_kind_and_change_bucket_layouts() {
        let kinds = (1..4).flat_map(|id| {
            (0..14)
                .filter(|n| is_histogram_series(*n))
                .map(move |n| (id + n) % 3)
        });
        assert_eq!(kinds.collect::<std::collections::BTreeSet<_>>().len(), 3);
        for id in 1..4 {
            let spec = WriterSpec {
                id,
                ..example_histogram_writer_spec()
            };
            let layout = |round| {
                let histogram = build_test_writer_histogram(&spec, round, 2);
                (histogram.positive_spans, histogram.negative_spans)
            };
            assert_ne!(layout(0), layout(ROUNDS_PER_LAYOUT));
        }
    }
}
