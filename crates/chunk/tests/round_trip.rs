//! Every column decodes to its input, bit for bit. Arbitrary bytes decode to an error or to rows,
//! and never cause a panic.

use std::sync::Arc;

use chunk::{
    ChunkError, Encoder, MAX_ROWS, Tag, decode_float_column, decode_float_column_range,
    decode_float_column_ranges, decode_histogram_column, decode_timestamp_column,
};
use model::Histogram;
use model::histogram::{ResetHint, Span};
use proptest::prelude::*;

fn assert_floats_round_trip(values: &[f64]) -> (Tag, usize) {
    let mut bytes = Vec::new();
    let tag = Encoder::new().encode_float_column(values, &mut bytes);
    let mut out = vec![42.0];
    decode_float_column(&bytes, values.len(), &mut out)
        .unwrap_or_else(|e| panic!("{e}: {values:?} as {bytes:02x?}"));
    let bits = |values: &[f64]| values.iter().map(|v| v.to_bits()).collect::<Vec<_>>();
    assert_eq!(bits(&out[1..]), bits(values));

    for (from, to) in (0..values.len())
        .step_by(11)
        .flat_map(|from| [(from, from + 40), (from / 2, from)])
    {
        out.truncate(1);
        decode_float_column_range(&bytes, values.len(), from..to, &mut out)
            .expect("a row range of a valid column decodes");
        assert_eq!(
            bits(&out[1..]),
            bits(&values[from..to.min(values.len())]),
            "rows {from} to {to}"
        );
    }

    for (step, width) in [(2, 1), (7, 0), (33, 33), (70, 5)] {
        let runs: Vec<_> = (1..=values.len())
            .step_by(step)
            .map(|from| from..values.len().min(from + width))
            .collect();
        out.truncate(1);
        decode_float_column_ranges(&bytes, values.len(), &runs, &mut out)
            .expect("row ranges of a valid column decode");
        assert!(
            runs.into_iter()
                .flat_map(|run| bits(&values[run]))
                .eq(bits(&out[1..])),
            "{width} rows of {step}"
        );
    }

    for cut in 0..bytes.len() {
        // A truncated constant column is still a valid column.
        let result = decode_float_column(&bytes[..cut], values.len(), &mut Vec::new());
        assert!(
            tag == Tag::Constant || result.is_err(),
            "a truncated column decoded"
        );
    }
    (tag, bytes.len())
}

#[test]
fn float_encoding_is_chosen_by_value_pattern() {
    let stale = model::stale_nan();
    assert_eq!(assert_floats_round_trip(&[]), (Tag::Constant, 0));
    assert_eq!(assert_floats_round_trip(&[0.0; 480]), (Tag::Constant, 1));
    assert_eq!(assert_floats_round_trip(&[1.0; 480]), (Tag::Constant, 3));
    assert_eq!(assert_floats_round_trip(&[stale; 3]), (Tag::Constant, 9));
    assert_eq!(assert_floats_round_trip(&[-0.0, 0.0]).0, Tag::OrderedBits);

    let counter: Vec<f64> = (0..480).map(|i| f64::from(i * 7 + i % 3)).collect();
    let (tag, len) = assert_floats_round_trip(&counter);
    assert_eq!(tag, Tag::Decimal);
    assert!(len < 480 * 3 / 8 + 30, "{len}");

    let mut ramp: Vec<f64> = (0..480).map(|i| f64::from(i) * 0.25).collect();
    let (_, size_without_marker) = assert_floats_round_trip(&ramp);
    ramp[479] = stale;
    let (tag, size_with_marker) = assert_floats_round_trip(&ramp);
    assert_eq!(tag, Tag::Decimal);
    assert!(
        size_with_marker <= size_without_marker + 15,
        "a staleness marker costs little: {size_without_marker} and {size_with_marker}"
    );

    let random: Vec<f64> = (1..480).map(|i| (f64::from(i) * 1.7).sin()).collect();
    let (tag, len) = assert_floats_round_trip(&random);
    assert_eq!(tag, Tag::OrderedBits);
    assert!(len < 8 * 480, "{len}");

    let mut sum = 0.0;
    let drifting: Vec<f64> = (0..480)
        .map(|i| {
            sum += f64::from(i % 7) * 0.01;
            sum
        })
        .collect();
    let (tag, len) = assert_floats_round_trip(&drifting);
    assert_eq!(tag, Tag::NearDecimal);
    assert!(len < 2 * 480, "{len}");

    let incompressible: Vec<f64> = (1..480u64)
        .map(|i| f64::from_bits(i.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31) ^ i << 60))
        .collect();
    assert_eq!(assert_floats_round_trip(&incompressible).0, Tag::Raw);
}

#[test]
fn chunk_decoder_rejects_too_many_samples_before_allocating() {
    assert_eq!(
        decode_float_column(&[0], MAX_ROWS + 1, &mut Vec::new()),
        Err(ChunkError::TooManyRows(MAX_ROWS + 1))
    );
    assert_eq!(
        decode_timestamp_column(&[8], usize::MAX, &mut Vec::new()),
        Err(ChunkError::TooManyRows(usize::MAX))
    );
    assert_eq!(
        decode_float_column(&[9], 1, &mut Vec::new()),
        Err(ChunkError::UnknownTag(9))
    );
    assert_eq!(
        decode_float_column(&[0; 10], 1, &mut Vec::new()),
        Err(ChunkError::Trailing(1))
    );
}

fn arbitrary_edge_case_float() -> impl Strategy<Value = f64> {
    prop_oneof![
        Just(f64::NAN),
        Just(model::stale_nan()),
        Just(-0.0),
        Just(0.0),
        Just(f64::INFINITY),
        Just(f64::NEG_INFINITY),
        Just(f64::from_bits(0x7ff8_dead_beef_0001)),
        Just(5e-324),
        Just(f64::MAX),
        any::<u64>().prop_map(f64::from_bits),
    ]
}

/// Generates lists of floats that follow one pattern (such as integers or decimals), with a few
/// runs of edge cases such as NaN.
fn arbitrary_float_column() -> impl Strategy<Value = Vec<f64>> {
    let ordinary = prop_oneof![
        prop::collection::vec(any::<u64>().prop_map(f64::from_bits), 1..150),
        prop::collection::vec((-1000i32..1000).prop_map(f64::from), 1..150),
        (prop::collection::vec(0u32..5000, 1..150), 0i32..13).prop_map(|(steps, e)| {
            let mut sum = 0u64;
            steps
                .iter()
                .map(|s| {
                    sum += u64::from(*s);
                    sum as f64 / 10f64.powi(e)
                })
                .collect()
        }),
        prop::collection::vec((0i64..1 << 53).prop_map(|v| v as f64), 1..150),
        prop::collection::vec((0.0f64..1.0).prop_map(|v| v * 1e6), 1..150),
        (prop::collection::vec(-50i32..5000, 1..150), 1i32..10).prop_map(|(steps, e)| {
            let mut sum = 0.0;
            steps
                .iter()
                .map(|s| {
                    sum += f64::from(*s) * 10f64.powi(-e);
                    sum
                })
                .collect()
        }),
        (prop::collection::vec(0u8..3, 1..150), any::<u64>()).prop_map(|(few, bits)| few
            .iter()
            .map(|v| f64::from_bits(bits.wrapping_add(u64::from(*v))))
            .collect()),
    ];

    (
        ordinary,
        prop::collection::vec(
            (
                any::<prop::sample::Index>(),
                1usize..40,
                arbitrary_edge_case_float(),
            ),
            0..6,
        ),
    )
        .prop_map(|(mut values, specials): (Vec<f64>, _)| {
            for (start, len, value) in specials {
                let start = start.index(values.len());
                let end = (start + len).min(values.len());
                values[start..end].fill(value);
            }
            values
        })
}

fn arbitrary_histogram() -> impl Strategy<Value = Histogram> {
    let spans = || prop::collection::vec((any::<i32>(), any::<u32>()), 0..3);
    let count = || prop_oneof![(0u32..50).prop_map(f64::from), arbitrary_edge_case_float()];
    let buckets = move || prop::collection::vec(count(), 0..5);
    let rest = (
        any::<bool>(),
        0u8..4,
        prop::sample::select(vec![-53i8, -4, 0, 3, 8]),
        arbitrary_edge_case_float(),
    );
    let numbers = (count(), count(), arbitrary_edge_case_float());
    let custom = prop::option::of(prop::collection::vec(arbitrary_edge_case_float(), 0..4));

    (
        rest,
        numbers,
        spans(),
        buckets(),
        spans(),
        buckets(),
        custom,
    )
        .prop_map(
            |(
                (integer, hint, schema, zero_threshold),
                (zero_count, count, sum),
                positive_spans,
                positive,
                negative_spans,
                negative,
                custom,
            )| {
                let spans = |s: Vec<(i32, u32)>| {
                    s.into_iter()
                        .map(|(offset, length)| Span { offset, length })
                        .collect()
                };
                Histogram {
                    integer,
                    reset_hint: [
                        ResetHint::Unknown,
                        ResetHint::Reset,
                        ResetHint::NotReset,
                        ResetHint::Gauge,
                    ][usize::from(hint)],
                    schema,
                    zero_threshold,
                    zero_count,
                    count,
                    sum,
                    positive_spans: spans(positive_spans),
                    positive_buckets: positive,
                    negative_spans: spans(negative_spans),
                    negative_buckets: negative,
                    custom_values: custom.map(Arc::from),
                }
            },
        )
}

fn assert_histograms_round_trip(histograms: &[Histogram]) -> usize {
    let mut bytes = Vec::new();
    Encoder::new().encode_histogram_column(histograms, &mut bytes);
    let mut quick = Vec::new();
    Encoder::new().encode_histogram_column_quickly(histograms, &mut quick);
    for bytes in [&bytes, &quick] {
        let mut out = Vec::new();
        decode_histogram_column(bytes, histograms.len(), &mut out).expect("a column decodes");
        assert_eq!(out.len(), histograms.len());
        for (a, b) in out.iter().zip(histograms) {
            assert!(a.is_bitwise_equal(b), "{a:?} is not {b:?}");
        }
    }
    bytes.len()
}

#[test]
fn histograms_with_one_layout_encode_compactly() {
    let histograms: Vec<Histogram> = (0..120u32)
        .map(|i| Histogram {
            integer: true,
            schema: 3,
            zero_threshold: 2f64.powi(-128),
            count: f64::from(i * 20),
            sum: f64::from(i) * 0.5,
            positive_spans: vec![Span {
                offset: -2,
                length: 20,
            }],
            positive_buckets: vec![f64::from(i); 20],
            ..Histogram::default()
        })
        .collect();

    let len = assert_histograms_round_trip(&histograms);
    assert!(len < 120 * 3, "{len} bytes");
    assert_histograms_round_trip(&[]);
    assert_histograms_round_trip(&vec![Histogram::stale_marker(); 3]);
}

proptest! {
    #[test]
    fn floats_round_trip_through_chunk_encoding(values in arbitrary_float_column()) {
        assert_floats_round_trip(&values);
    }

    #[test]
    fn timestamps_round_trip_through_chunk_encoding(start in any::<i64>(), steps in prop::collection::vec(-20i64..20_000, 0..200), large_steps in any::<bool>()) {
        let mut last = start;
        let timestamps: Vec<i64> = steps
            .iter()
            .map(|s| { last = last.wrapping_add(if large_steps { s.wrapping_mul(0x1234_5678_9abc_def1) } else { *s }); last })
            .collect();
        let mut bytes = Vec::new();
        Encoder::new().encode_timestamp_column(&timestamps, &mut bytes);
        let mut out = Vec::new();
        decode_timestamp_column(&bytes, timestamps.len(), &mut out).unwrap();
        prop_assert_eq!(out, timestamps);
    }

    #[test]
    fn histograms_with_few_layouts_round_trip(
        kinds in prop::collection::vec(arbitrary_histogram(), 1..4),
        picks in prop::collection::vec((any::<prop::sample::Index>(), arbitrary_edge_case_float()), 1..40),
    ) {
        let rows: Vec<Histogram> = picks
            .iter()
            .map(|(at, sum)| Histogram { sum: *sum, ..kinds[at.index(kinds.len())].clone() })
            .collect();
        assert_histograms_round_trip(&rows);
    }

    #[test]
    fn histograms_with_many_layouts_round_trip(rows in prop::collection::vec(arbitrary_histogram(), 1..40)) {
        assert_histograms_round_trip(&rows);
    }

    #[test]
    fn decoding_arbitrary_bytes_as_a_chunk_never_panics(mut bytes in prop::collection::vec(any::<u8>(), 0..200), tag in 0u8..10, count in 0usize..600) {
        if let Some(first) = bytes.first_mut() {
            *first = *first & 0xf0 | tag;
        }

        let mut values = Vec::new();
        let mut timestamps = Vec::new();
        let mut histograms = Vec::new();
        if decode_float_column(&bytes, count, &mut values).is_ok() {
            prop_assert_eq!(values.len(), count);
        }
        if decode_timestamp_column(&bytes, count, &mut timestamps).is_ok() {
            prop_assert_eq!(timestamps.len(), count);
        }

        if let Some(first) = bytes.first_mut() {
            *first = tag % 2;
        }
        if decode_histogram_column(&bytes, count, &mut histograms).is_ok() {
            prop_assert_eq!(histograms.len(), count);
        }
    }

    #[test]
    fn decoding_corrupt_float_chunks_never_panics(values in arbitrary_float_column(), position in any::<prop::sample::Index>(), flip in 1u8..) {
        let mut bytes = Vec::new();
        Encoder::new().encode_float_column(&values, &mut bytes);
        let position = position.index(bytes.len());
        bytes[position] ^= flip;
        let mut out = Vec::new();
        if decode_float_column(&bytes, values.len(), &mut out).is_ok() {
            prop_assert_eq!(out.len(), values.len());
        }
    }

    #[test]
    fn decoding_corrupt_histogram_chunks_never_panics(rows in prop::collection::vec(arbitrary_histogram(), 1..10), position in any::<prop::sample::Index>(), flip in 1u8..) {
        let mut bytes = Vec::new();
        Encoder::new().encode_histogram_column(&rows, &mut bytes);
        let position = position.index(bytes.len());
        bytes[position] ^= flip;
        let mut out = Vec::new();
        if decode_histogram_column(&bytes, rows.len(), &mut out).is_ok() {
            prop_assert_eq!(out.len(), rows.len());
        }
    }
}
