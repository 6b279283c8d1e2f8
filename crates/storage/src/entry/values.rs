//! Encodes the values of a row (one target's samples at one timestamp) relative to base values: one
//! "changed" bit per series, a four-bit code per changed value, and the bytes that the code
//! specifies. Lossless for every bit pattern.
//!
//! | code | meaning | bytes |
//! |---|---|---|
//! | 0-4 | difference of two integers | 1, 2, 3, 4, 7 |
//! | 5-7 | difference in thousandths | 1, 2, 4 |
//! | 8-9 | difference in millionths | 3, 5 |
//! | 10-12 | low bytes of the exclusive or | 6, 7, 8 |
//! | 13-15 | high bytes of the exclusive or, the rest 0 | 2, 4, 6 |

use model::varint::push_le_uint;

use crate::codec::{DecodeError, Reader, unzigzag, zigzag};

const PAYLOAD_LENGTHS: [u8; 16] = [1, 2, 3, 4, 7, 1, 2, 4, 3, 5, 6, 7, 8, 2, 4, 6];
const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;

/// Buffers that the delta encoder for floats reuses between calls.
#[derive(Debug, Default)]
pub(crate) struct ValueScratch {
    codes: Vec<u8>,
    payload: Vec<u8>,
}

/// Appends `values` (float bits), encoded relative to `bases`. Both slices have the same length.
pub(crate) fn encode_floats_as_deltas(
    bases: &[u64],
    values: &[u64],
    scratch: &mut ValueScratch,
    out: &mut Vec<u8>,
) {
    scratch.codes.clear();
    scratch.payload.clear();
    let bitmap_at = out.len();
    out.resize(bitmap_at + values.len().div_ceil(8), 0);

    for (i, (&base, &value)) in bases.iter().zip(values).enumerate() {
        if base != value {
            out[bitmap_at + i / 8] |= 1 << (i % 8);
            let (code, bytes) = encode_float_delta(base, value);
            scratch.codes.push(code);
            push_le_uint(
                &mut scratch.payload,
                bytes,
                usize::from(PAYLOAD_LENGTHS[usize::from(code)]),
            );
        }
    }

    for pair in scratch.codes.chunks(2) {
        out.push(pair[0] | pair.get(1).map_or(0, |c| c << 4));
    }
    out.extend_from_slice(&scratch.payload);
}

/// Decodes `bases.len()` values that were encoded relative to `bases`, and appends their bits to
/// `out`.
pub(crate) fn decode_floats_from_deltas(
    reader: &mut Reader<'_>,
    bases: &[u64],
    out: &mut Vec<u64>,
) -> Result<(), DecodeError> {
    let bitmap = reader.take_bytes(bases.len().div_ceil(8))?;
    let changed: usize = bitmap.iter().map(|b| b.count_ones() as usize).sum();
    let codes = reader.take_bytes(changed.div_ceil(2))?;

    let mut n_decoded = 0;
    for (i, &base) in bases.iter().enumerate() {
        if bitmap[i / 8] >> (i % 8) & 1 == 0 {
            out.push(base);
            continue;
        }
        let Some(pair) = codes.get(n_decoded / 2) else {
            return Err(reader.invalid_field("changed bit"));
        };
        let code = pair >> (4 * (n_decoded % 2)) & 15;
        n_decoded += 1;
        out.push(decode_float_delta(
            base,
            code,
            reader.read_uint_le(usize::from(PAYLOAD_LENGTHS[usize::from(code)]))?,
        ));
    }

    if n_decoded != changed {
        return Err(reader.invalid_field("changed bit"));
    }
    Ok(())
}

fn encode_float_delta(base: u64, value: u64) -> (u8, u64) {
    let base_float = f64::from_bits(base);
    let value_float = f64::from_bits(value);
    if let (Some(from), Some(to)) = (as_exact_integer(base_float), as_exact_integer(value_float)) {
        let delta = zigzag(to - from);
        match significant_byte_count(delta) {
            0..=1 => return (0, delta),
            2 => return (1, delta),
            3 => return (2, delta),
            4 => return (3, delta),
            5..=7 => return (4, delta),
            _ => {}
        }
    } else {
        if let (Some(from), Some(to)) = (
            as_scaled_integer(base_float, 1e3),
            as_scaled_integer(value_float, 1e3),
        ) {
            let delta = zigzag(to - from);
            match significant_byte_count(delta) {
                0..=1 => return (5, delta),
                2 => return (6, delta),
                3..=4 => return (7, delta),
                _ => {}
            }
        }
        if let (Some(from), Some(to)) = (
            as_scaled_integer(base_float, 1e6),
            as_scaled_integer(value_float, 1e6),
        ) {
            let delta = zigzag(to - from);
            match significant_byte_count(delta) {
                0..=3 => return (8, delta),
                4..=5 => return (9, delta),
                _ => {}
            }
        }
    }

    let xor = base ^ value;
    match (xor.trailing_zeros() / 8, xor.leading_zeros() / 8) {
        (6.., _) => (13, xor >> 48),
        (4.., _) => (14, xor >> 32),
        (_, 2..) => (10, xor),
        (2.., _) => (15, xor >> 16),
        (_, 1) => (11, xor),
        _ => (12, xor),
    }
}

fn decode_float_delta(base: u64, code: u8, payload: u64) -> u64 {
    let base_float = f64::from_bits(base);
    let add_delta = |from: Option<i64>, scale: f64| {
        // The delta applies to the previous value scaled to an integer. If that value has no such
        // integer, the result is wrong, which the log entry's checksum detects.
        (from.unwrap_or(0).wrapping_add(unzigzag(payload)) as f64 / scale).to_bits()
    };
    match code {
        0..=4 => add_delta(as_exact_integer(base_float), 1.0),
        5..=7 => add_delta(as_scaled_integer(base_float, 1e3), 1e3),
        8..=9 => add_delta(as_scaled_integer(base_float, 1e6), 1e6),
        13 => base ^ payload << 48,
        14 => base ^ payload << 32,
        15 => base ^ payload << 16,
        _ => base ^ payload,
    }
}

fn significant_byte_count(value: u64) -> u32 {
    8 - value.leading_zeros() / 8
}

fn as_exact_integer(value: f64) -> Option<i64> {
    let int = value as i64;
    (value.abs() < MAX_EXACT_INTEGER && (int as f64).to_bits() == value.to_bits()).then_some(int)
}

fn as_scaled_integer(value: f64, scale: f64) -> Option<i64> {
    // Rounds like `f64::round`, but without calling the C library: adds the largest float below
    // 0.5, then truncates towards zero.
    let product = value * scale;
    let int = (product + 0.5f64.next_down().copysign(product)) as i64;
    (product.abs() < MAX_EXACT_INTEGER && (int as f64 / scale).to_bits() == value.to_bits())
        .then_some(int)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn assert_float_deltas_round_trip(bases: &[u64], values: &[u64]) -> usize {
        let mut out = Vec::new();
        encode_floats_as_deltas(bases, values, &mut ValueScratch::default(), &mut out);
        let mut decoded = Vec::new();
        let mut reader = Reader::new(&out);
        decode_floats_from_deltas(&mut reader, bases, &mut decoded).unwrap();
        assert!(reader.is_empty());
        assert_eq!(decoded, values);
        out.len()
    }

    #[test]
    fn special_floats_round_trip_through_delta_encoding() {
        let special = [
            0.0,
            -0.0,
            1.0,
            -1.0,
            0.1,
            1e300,
            f64::NAN,
            f64::INFINITY,
            f64::MIN_POSITIVE,
            5e-324,
            9.007e15,
            -9.3e18,
            123.456,
            0.000_001,
            model::stale_nan(),
        ];
        for a in special {
            for b in special {
                assert_float_deltas_round_trip(&[a.to_bits(), 0], &[b.to_bits(), a.to_bits()]);
            }
        }
    }

    #[test]
    fn small_float_deltas_encode_compactly() {
        let bits = |v: f64| v.to_bits();
        assert_eq!(
            assert_float_deltas_round_trip(&[bits(10.0); 8], &[bits(10.0); 8]),
            1
        );
        assert_eq!(
            assert_float_deltas_round_trip(&[bits(10.0), bits(7.5)], &[bits(12.0), bits(7.625)]),
            1 + 1 + 1 + 1
        );
    }

    proptest! {
        /// Rounding must match `f64::round`, with which earlier versions encoded their log entries.
        #[test]
        fn scaling_floats_to_integers_rounds_like_f64_round(number: i64, shift in 0..64u32) {
            for (scale, divisor) in [(1e3, 1e3), (1e3, 2e3), (1e6, 1e6), (1e6, 2e6)] {
                for value in [(number >> shift) as f64 / divisor, (number >> 11) as f64 / divisor, f64::from_bits(number as u64), -0.0] {
                    let int = (value * scale).round();
                    let is_exact = int.abs() < MAX_EXACT_INTEGER && ((int as i64) as f64 / scale).to_bits() == value.to_bits();
                    prop_assert_eq!(as_scaled_integer(value, scale), is_exact.then_some(int as i64));
                }
            }
        }

        #[test]
        fn arbitrary_floats_round_trip_through_delta_encoding(pairs in proptest::collection::vec((any::<u64>(), any::<u64>()), 0..40)) {
            let (bases, values): (Vec<_>, Vec<_>) = pairs.into_iter().unzip();
            assert_float_deltas_round_trip(&bases, &values);
        }

        #[test]
        fn decimal_floats_round_trip_through_delta_encoding(pairs in proptest::collection::vec((-5_000_000i64..5_000_000, -9_000i64..9_000), 0..40)) {
            let bases: Vec<u64> = pairs.iter().map(|p| (p.0 as f64 / 1000.0).to_bits()).collect();
            let values: Vec<u64> = pairs.iter().map(|p| ((p.0 + p.1) as f64 / 1000.0).to_bits()).collect();
            assert_float_deltas_round_trip(&bases, &values);
        }
    }
}
