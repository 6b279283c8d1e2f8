//! Bit-packing of up to 32 unsigned integers of equal width, little endian with the lowest bits
//! first.
//!
//! A full mini-block of width `w` is exactly `4 w` bytes. Unpacking is unrolled for each width,
//! with constant offsets and without reading beyond those bytes.

/// The number of integers in a full mini-block, the unit that is bit-packed with one width.
pub(crate) const BLOCK_LEN: usize = 32;

/// The unpacked integers of one bit-packed mini-block.
pub(crate) type Block = [u64; BLOCK_LEN];

/// Returns the size in bytes of `count` packed integers of `width` bits.
pub(crate) fn packed_len(count: usize, width: u32) -> usize {
    (count * width as usize).div_ceil(8)
}

/// Appends the low `width` (1 to 64) bits of each of `values`; other bits must be zero.
pub(crate) fn pack_bits(values: &[u64], width: u32, out: &mut Vec<u8>) {
    let start = out.len();
    let end = start + packed_len(values.len(), width);
    let mut word = 0u64;
    let mut filled = 0u32;
    for &value in values {
        debug_assert!(width == 64 || value >> width == 0, "values fit their width");
        word |= value << filled;
        filled += width;
        if filled >= 64 {
            out.extend_from_slice(&word.to_le_bytes());
            filled -= 64;
            word = if filled == 0 {
                0
            } else {
                value >> (width - filled)
            };
        }
    }

    if filled > 0 {
        out.extend_from_slice(&word.to_le_bytes());
    }
    out.truncate(end);
}

/// Unpacks `count` (at most 32) integers of `width` (1 to 64) bits; `bytes` has exactly
/// [`packed_len`] bytes. The rest of `out` is left undefined.
pub(crate) fn unpack_bits(bytes: &[u8], count: usize, width: u32, out: &mut Block) {
    debug_assert_eq!(
        bytes.len(),
        packed_len(count, width),
        "the caller cut the bytes"
    );
    if count == BLOCK_LEN {
        return unpack_full_block(bytes, width, out);
    }
    // The last group of bit-packed integers may have fewer than 32, so unpack it from a zero-padded
    // copy.
    let mut padded = [0u8; 4 * 64];
    padded[..bytes.len()].copy_from_slice(bytes);
    unpack_full_block(&padded[..4 * width as usize], width, out);
}

macro_rules! each_of_32 {
    ($body:expr) => {
        each_of_32!(@ $body, 0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25 26 27 28 29 30 31)
    };
    (@ $body:expr, $($i:literal)*) => { $( $body($i); )* };
}

/// Unpacks a mini-block of integers that are 2 to 57 bits wide, so that each can be read with one
/// eight-byte load inside the mini-block.
#[inline(never)]
fn unpack_integers_up_to_57_bits<const W: usize>(bytes: &[u8], out: &mut Block) {
    let bytes = &bytes[..4 * W];
    let mask = (1u64 << W) - 1;
    let mut unpack_one = |i: usize| {
        let offset = if i * W / 8 < 4 * W - 8 {
            i * W / 8
        } else {
            4 * W - 8
        };
        let mut word = [0; 8];
        word.copy_from_slice(&bytes[offset..offset + 8]);
        out[i] = (u64::from_le_bytes(word) >> (i * W - offset * 8)) & mask;
    };
    each_of_32!(unpack_one);
}

/// Unpacks a mini-block of integers that are 58 to 64 bits wide, so that one may span nine bytes.
fn unpack_integers_over_57_bits(bytes: &[u8], width: usize, out: &mut Block) {
    let mut padded = [0u8; 4 * 64 + 16];
    padded[..4 * width].copy_from_slice(&bytes[..4 * width]);
    for (i, value) in out.iter_mut().enumerate() {
        let offset = i * width / 8;
        let shift = i * width % 8;
        let mut word = [0; 16];
        word.copy_from_slice(&padded[offset..offset + 16]);
        let bits = u128::from_le_bytes(word) >> shift;
        #[allow(
            clippy::cast_possible_truncation,
            reason = "only the low bits are needed"
        )]
        let low = bits as u64;
        *value = if width == 64 {
            low
        } else {
            low & ((1 << width) - 1)
        };
    }
}

fn unpack_full_block(bytes: &[u8], width: u32, out: &mut Block) {
    macro_rules! by_width {
        ($($w:literal)*) => {
            match width {
                1 => {
                    let bits = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]);
                    for (i, value) in out.iter_mut().enumerate() {
                        *value = u64::from((bits >> i) & 1);
                    }
                }
                $( $w => unpack_integers_up_to_57_bits::<$w>(bytes, out), )*
                _ => unpack_integers_over_57_bits(bytes, width as usize, out),
            }
        };
    }
    by_width!(2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25 26 27 28 29 30 31 32 33 34 35 36 37 38
        39 40 41 42 43 44 45 46 47 48 49 50 51 52 53 54 55 56 57);
}

#[cfg(test)]
mod tests {
    use testkit::Random;

    use super::*;

    #[test]
    fn bit_packing_round_trips_for_every_width_and_length() {
        let mut random = Random::new(1);
        for width in 1..=64u32 {
            for count in 1..=BLOCK_LEN {
                let values: Vec<u64> = (0..count)
                    .map(|_| {
                        let bits = random.next_u64();
                        (bits ^ (bits >> 29)) >> (64 - width)
                    })
                    .collect();

                let mut bytes = vec![0xaa];
                pack_bits(&values, width, &mut bytes);
                assert_eq!(bytes.len() - 1, packed_len(count, width));

                let mut out = [0; BLOCK_LEN];
                unpack_bits(&bytes[1..], count, width, &mut out);
                assert_eq!(&out[..count], &values[..], "width {width} count {count}");
            }
        }
    }
}
