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

use crate::codec::{DecodeError, Reader, positions_of_set_bits, unzigzag, zigzag};

const PAYLOAD_LENGTHS: [u8; 16] = [1, 2, 3, 4, 7, 1, 2, 4, 3, 5, 6, 7, 8, 2, 4, 6];
const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;

/// Buffers that the delta encoder for floats reuses between calls.
#[derive(Debug, Default)]
pub(crate) struct ValueScratch {
    codes: Vec<u8>,
    payload: Vec<u8>,
}

impl ValueScratch {
    fn start(&mut self, max_count: usize) -> DeltaWriter<'_> {
        if self.codes.len() <= max_count {
            self.codes.resize(max_count + 1, 0);
            self.payload.resize(8 * max_count, 0);
        }
        DeltaWriter {
            codes: &mut self.codes,
            payload: &mut self.payload,
            count: 0,
            payload_len: 0,
        }
    }
}

/// Collects the codes and bytes of the changed values.
struct DeltaWriter<'a> {
    codes: &'a mut [u8],
    payload: &'a mut [u8],
    count: usize,
    payload_len: usize,
}

impl DeltaWriter<'_> {
    #[inline]
    fn push(&mut self, (code, bytes): (u8, u64)) {
        self.codes[self.count] = code;
        self.count += 1;
        // The next value overwrites the excess of the word.
        self.payload[self.payload_len..self.payload_len + 8].copy_from_slice(&bytes.to_le_bytes());
        self.payload_len += payload_length(code);
    }

    #[inline]
    fn append_to(self, out: &mut Vec<u8>) {
        self.codes[self.count] = 0;
        let pairs = self.codes[..self.count.next_multiple_of(2)].as_chunks().0;
        out.extend(pairs.iter().map(|[low, high]| low | high << 4));
        out.extend_from_slice(&self.payload[..self.payload_len]);
    }
}

/// Appends `values` (float bits), encoded relative to `bases`. Both slices have the same length.
pub(crate) fn encode_floats_as_deltas(
    bases: &[u64],
    values: &[u64],
    scratch: &mut ValueScratch,
    out: &mut Vec<u8>,
) {
    let mut deltas = scratch.start(values.len());
    // Which values have changed is unpredictable, so a mask replaces a branch for each.
    for (bases, values) in bases.chunks(64).zip(values.chunks(64)) {
        let pairs = bases.iter().zip(values).rev();
        let changed = pairs.fold(0, |mask, (base, value)| {
            mask << 1 | u64::from(base != value)
        });
        push_le_uint(out, changed, values.len().div_ceil(8));
        for at in positions_of_set_bits(changed) {
            deltas.push(encode_float_delta(bases[at], values[at]));
        }
    }
    deltas.append_to(out);
}

/// The same as [`encode_floats_as_deltas`] with bases of 0, and twice as fast for counts.
pub(crate) fn encode_floats_without_bases(
    values: &[u64],
    scratch: &mut ValueScratch,
    out: &mut Vec<u8>,
) {
    let mut deltas = scratch.start(values.len());
    for values in values.chunks(64) {
        let mut changed = u64::MAX >> (64 - values.len());
        for (at, &value) in values.iter().enumerate() {
            // A positive integer has as many bits as its exponent says, and none after them.
            let (length, digits) = ((value >> 52).wrapping_sub(1022), value << 11 | 1 << 63);
            if (1..32).contains(&length) && digits << length == 0 {
                deltas.push(((length / 8) as u8, digits >> (63 - length)));
            } else if value == 0 {
                changed ^= 1 << at;
            } else {
                deltas.push(encode_float_delta(0, value));
            }
        }
        push_le_uint(out, changed, values.len().div_ceil(8));
    }
    deltas.append_to(out);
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

    let first = out.len();
    out.extend_from_slice(bases);
    let mut n_decoded = 0;
    for (mask, values) in bitmap.chunks(8).zip(out[first..].chunks_mut(64)) {
        let mask = (mask.iter()).rfold(0, |word, byte| word << 8 | u64::from(*byte));
        for at in positions_of_set_bits(mask) {
            let Some(value) = values.get_mut(at) else {
                return Err(reader.invalid_field("changed bit"));
            };
            let code = codes[n_decoded / 2] >> (4 * (n_decoded % 2)) & 15;
            n_decoded += 1;
            *value = decode_float_delta(*value, code, reader.read_uint_le(payload_length(code))?);
        }
    }
    Ok(())
}

fn payload_length(code: u8) -> usize {
    usize::from(PAYLOAD_LENGTHS[usize::from(code & 15)])
}

#[inline]
fn encode_float_delta(base: u64, value: u64) -> (u8, u64) {
    let base_float = f64::from_bits(base);
    let value_float = f64::from_bits(value);
    if let (Some(from), Some(to)) = (as_exact_integer(base_float), as_exact_integer(value_float)) {
        let delta = zigzag(to - from);
        // Both integers are below 2^53, so seven bytes always suffice.
        return (((delta | 1).ilog2() / 8).min(4) as u8, delta);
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
        0..=4 => ((base_float as i64).wrapping_add(unzigzag(payload)) as f64).to_bits(),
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

        let (mut general, mut special) = (Vec::new(), Vec::new());
        let scratch = &mut ValueScratch::default();
        encode_floats_as_deltas(&vec![0; values.len()], values, scratch, &mut general);
        encode_floats_without_bases(values, scratch, &mut special);
        assert_eq!(special, general);
        out.len()
    }

    #[test]
    fn integers_take_the_fewest_bytes_on_both_sides_of_each_boundary() {
        for (bits, below, above) in [(7, 1, 2), (15, 2, 3), (23, 3, 4), (31, 4, 7)] {
            let boundary = (1u64 << bits) as f64;
            for (value, bytes) in [(boundary - 1.0, below), (boundary, above)] {
                let len = assert_float_deltas_round_trip(&[0; 70], &[value.to_bits(); 70]);
                assert_eq!(len, 9 + 35 + 70 * bytes, "{value}");
            }
        }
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
        /// Rounding must match `f64::round`, which stored log entries rely on.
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
