//! Encodes a native histogram relative to the previous histogram of its series. The bucket layout
//! is written only if it differs; the zero count, count, sum and buckets are encoded like the
//! values of a row.

use std::cell::RefCell;

use model::Histogram;
use model::histogram::ResetHint;

use super::values::{self, ValueScratch};
use crate::codec::{DecodeError, Reader};

/// The bits of an encoded histogram's first byte that hold the counter reset hint. The next bit is
/// set if the bucket layout equals that of the previous histogram.
const HINT: u8 = 3;
const SAME_LAYOUT: u8 = 4;

/// The maximum number of buckets on the positive or on the negative side of a decoded histogram.
const MAX_BUCKETS: usize = 1 << 17;

/// Buffers that are reused, because allocating them costs more than coding a histogram.
#[derive(Default)]
struct Scratch {
    bases: Vec<u64>,
    numbers: Vec<u64>,
    values: ValueScratch,
}

/// Collects the values that change between samples: zero count, count, sum and buckets.
fn set_to_value_bits(bits: &mut Vec<u64>, histogram: &Histogram) {
    bits.clear();
    bits.extend([histogram.zero_count, histogram.count, histogram.sum].map(f64::to_bits));
    for buckets in [&histogram.positive_buckets, &histogram.negative_buckets] {
        bits.extend(buckets.iter().map(|count| count.to_bits()));
    }
}

thread_local! {
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

/// Appends `histogram` to `out`, delta-encoded against `base`, the previous histogram of its
/// series.
pub(crate) fn encode_histogram(base: Option<&Histogram>, histogram: &Histogram, out: &mut Vec<u8>) {
    let base = base.filter(|base| chunk::is_same_histogram_bucket_layout(base, histogram));
    out.push(histogram.reset_hint as u8 | if base.is_some() { SAME_LAYOUT } else { 0 });
    if base.is_none() {
        chunk::encode_histogram_bucket_layout(histogram, out);
    }
    SCRATCH.with_borrow_mut(|scratch| {
        let Scratch {
            bases,
            numbers,
            values,
        } = scratch;
        set_to_value_bits(numbers, histogram);
        match base {
            Some(base) => {
                set_to_value_bits(bases, base);
                values::encode_floats_as_deltas(bases, numbers, values, out);
            }
            None => values::encode_floats_without_bases(numbers, values, out),
        }
    });
}

/// Decodes the output of [`encode_histogram`]. `base` must be the one used for encoding.
pub(crate) fn decode_histogram(
    reader: &mut Reader<'_>,
    base: Option<&Histogram>,
) -> Result<Histogram, DecodeError> {
    let flags = reader.read_u8()?;
    // Either way, the histogram starts with the bases of its values.
    let mut histogram = if flags & SAME_LAYOUT != 0 {
        let base = base.ok_or_else(|| reader.invalid_field("base of a histogram"))?;
        base.clone()
    } else {
        let rest = reader.remaining_bytes();
        let (histogram, layout_len) = chunk::decode_histogram_bucket_layout(
            rest,
            MAX_BUCKETS.min(rest.len().saturating_mul(8)),
        )
        .map_err(|_| reader.invalid_field("layout of a histogram"))?;
        reader.take_bytes(layout_len)?;
        histogram
    };

    histogram.reset_hint = match flags & !SAME_LAYOUT {
        0 => ResetHint::Unknown,
        1 => ResetHint::Reset,
        2 => ResetHint::NotReset,
        HINT => ResetHint::Gauge,
        _ => return Err(reader.invalid_field("flags of a histogram")),
    };

    SCRATCH.with_borrow_mut(|scratch| {
        let positive = histogram.positive_buckets.len();
        set_to_value_bits(&mut scratch.bases, &histogram);
        scratch.numbers.clear();
        values::decode_floats_from_deltas(reader, &scratch.bases, &mut scratch.numbers)?;

        let (totals, buckets) = scratch.numbers.split_at(3);
        [histogram.zero_count, histogram.count, histogram.sum] =
            [0, 1, 2].map(|at| f64::from_bits(totals[at]));
        for (side, numbers) in [
            (&mut histogram.positive_buckets, &buckets[..positive]),
            (&mut histogram.negative_buckets, &buckets[positive..]),
        ] {
            for (bucket, bits) in side.iter_mut().zip(numbers) {
                *bucket = f64::from_bits(*bits);
            }
        }
        Ok(histogram)
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use model::histogram::Span;
    use proptest::prelude::*;

    use super::*;

    fn arbitrary_bucket_span() -> impl Strategy<Value = Span> {
        (any::<i32>(), 0u32..9).prop_map(|(offset, length)| Span { offset, length })
    }

    /// Generates any histogram, including inconsistent ones, because storage does not validate
    /// them.
    pub(crate) fn arbitrary_histogram() -> impl Strategy<Value = Histogram> {
        let number = || {
            prop_oneof![
                4 => (0u32..1000).prop_map(f64::from),
                1 => any::<u64>().prop_map(f64::from_bits),
                1 => Just(model::stale_nan()),
            ]
        };
        let side = || {
            (
                prop::collection::vec(arbitrary_bucket_span(), 0..4),
                prop::collection::vec(number(), 0..12),
            )
        };
        let bounds = prop::option::weighted(0.3, prop::collection::vec(number(), 0..5));
        let hint = prop_oneof![
            Just(ResetHint::Unknown),
            Just(ResetHint::Reset),
            Just(ResetHint::NotReset),
            Just(ResetHint::Gauge),
        ];
        let fixed = (any::<bool>(), hint, prop_oneof![-4i8..9, Just(-53i8)]);

        (
            fixed,
            number(),
            number(),
            number(),
            number(),
            side(),
            side(),
            bounds,
        )
            .prop_map(
                |(
                    (integer, reset_hint, schema),
                    zero_threshold,
                    zero_count,
                    count,
                    sum,
                    positive,
                    negative,
                    bounds,
                )| {
                    Histogram {
                        integer,
                        reset_hint,
                        schema,
                        zero_threshold,
                        zero_count,
                        count,
                        sum,
                        positive_spans: positive.0,
                        positive_buckets: positive.1,
                        negative_spans: negative.0,
                        negative_buckets: negative.1,
                        custom_values: bounds.map(Arc::from),
                    }
                },
            )
    }

    fn assert_histogram_encoding_round_trips(
        base: Option<&Histogram>,
        histogram: &Histogram,
    ) -> usize {
        let mut bytes = Vec::new();
        encode_histogram(base, histogram, &mut bytes);
        let mut reader = Reader::new(&bytes);
        let decoded = decode_histogram(&mut reader, base).unwrap();
        assert!(
            decoded.is_bitwise_equal(histogram),
            "{decoded:?}\n{histogram:?}"
        );
        assert!(reader.is_empty());
        bytes.len()
    }

    proptest! {
        #[test]
        fn any_histogram_round_trips(base in prop::option::of(arbitrary_histogram()), histogram in arbitrary_histogram(), sum in any::<u64>()) {
            assert_histogram_encoding_round_trips(base.as_ref(), &histogram);
            let next = Histogram { sum: f64::from_bits(sum), count: histogram.count + 1.0, ..histogram.clone() };
            assert_histogram_encoding_round_trips(Some(&histogram), &next);
        }

        #[test]
        fn decoding_garbage_as_histogram_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..60), base in arbitrary_histogram()) {
            let _ = decode_histogram(&mut Reader::new(&bytes), Some(&base));
        }
    }

    #[test]
    fn histogram_with_small_count_increase_encodes_compactly() {
        let first = Histogram {
            integer: true,
            schema: 3,
            count: 1000.0,
            sum: 123.0,
            positive_spans: vec![Span {
                offset: 0,
                length: 20,
            }],
            positive_buckets: vec![50.0; 20],
            ..Histogram::default()
        };
        let mut second = first.clone();
        (second.count, second.sum, second.positive_buckets[7]) = (1001.0, 124.0, 51.0);
        assert_eq!(
            assert_histogram_encoding_round_trips(Some(&first), &second),
            1 + 3 + 2 + 3
        );
    }
}
