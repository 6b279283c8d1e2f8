//! Reads the bits of a chunk, most significant first, with the number encodings that all chunks
//! share.

use super::Problem;

const TRUNCATED: Problem = "a chunk ends too early";

/// The bit widths of a `varbit` number, indexed by the number of ones in its prefix.
const VARBIT_WIDTHS: [u32; 9] = [0, 3, 6, 9, 12, 18, 25, 56, 64];

pub(super) struct BitReader<'a> {
    bytes: &'a [u8],
    /// The number of bits of the chunk that have been read.
    position: usize,
}

/// The XOR decoding state of a float column: the previous value and the current window of
/// significant bits.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct XorColumn {
    pub(super) bits: u64,
    leading: u32,
    trailing: u32,
}

impl XorColumn {
    pub(super) fn new(bits: u64) -> Self {
        Self {
            bits,
            ..Self::default()
        }
    }
}

impl<'a> BitReader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, position: 0 }
    }

    /// Returns the number of unread bits.
    pub(super) fn remaining_bits(&self) -> usize {
        self.bytes.len() * 8 - self.position
    }

    /// Returns the next 64 bits without consuming them, padded with zeros past the end.
    #[inline]
    fn peek_64_bits(&self) -> u64 {
        let rest = &self.bytes[self.position / 8..];
        let word = rest.first_chunk().copied().unwrap_or_else(|| {
            let mut padded = [0; 16];
            padded[..rest.len()].copy_from_slice(rest);
            padded
        });
        (u128::from_be_bytes(word) << (self.position % 8) >> 64) as u64
    }

    #[inline]
    fn skip_bits(&mut self, count: u32) -> Result<(), Problem> {
        if count as usize > self.remaining_bits() {
            return Err(TRUNCATED);
        }
        self.position += count as usize;
        Ok(())
    }

    /// Reads the next `count` bits, at most 64.
    #[inline]
    pub(super) fn read_bits(&mut self, count: u32) -> Result<u64, Problem> {
        let value = self.peek_64_bits().unbounded_shr(64 - count);
        self.skip_bits(count).map(|()| value)
    }

    /// Reads up to `limit` consecutive ones and returns their count. A terminating zero is consumed
    /// too.
    #[inline]
    pub(super) fn read_unary_prefix(&mut self, limit: u32) -> Result<u32, Problem> {
        let count = self.peek_64_bits().leading_ones().min(limit);
        self.skip_bits(count + u32::from(count < limit))
            .map(|()| count)
    }

    pub(super) fn read_uvarint(&mut self) -> Result<u64, Problem> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.read_bits(8)?;
            value |= (byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err("a number in a chunk is too long")
    }

    pub(super) fn read_varint(&mut self) -> Result<i64, Problem> {
        self.read_uvarint().map(model::varint::unzigzag)
    }

    /// Reads a number in −(2^(width−1) − 1) ..= 2^(width−1), the two's complement range shifted up
    /// by one.
    #[inline]
    pub(super) fn read_signed_bits_with_shifted_range(
        &mut self,
        width: u32,
    ) -> Result<i64, Problem> {
        let value = self.read_bits(width)? as i64;
        Ok(if (1..64).contains(&width) && value > 1 << (width - 1) {
            value - (1 << width)
        } else {
            value
        })
    }

    /// Reads a signed number of `width` bits in two's complement. `width` must not be 0.
    #[inline]
    pub(super) fn read_signed_bits(&mut self, width: u32) -> Result<i64, Problem> {
        Ok((self.read_bits(width)? as i64) << (64 - width) >> (64 - width))
    }

    #[inline]
    pub(super) fn read_varbit(&mut self) -> Result<i64, Problem> {
        let ones = self.read_unary_prefix(8)?;
        self.read_signed_bits_with_shifted_range(VARBIT_WIDTHS[ones as usize])
    }

    pub(super) fn read_varbit_unsigned(&mut self) -> Result<u64, Problem> {
        let ones = self.read_unary_prefix(8)?;
        self.read_bits(VARBIT_WIDTHS[ones as usize])
    }

    /// Reads the next XOR-encoded float into `column`. The float either equals the previous one,
    /// reuses the previous window of significant bits, or defines a new window.
    #[inline]
    pub(super) fn read_xor_float(&mut self, column: &mut XorColumn) -> Result<(), Problem> {
        match self.read_unary_prefix(2)? {
            0 => Ok(()),
            ones => self.read_nonzero_xor(column, ones == 2),
        }
    }

    /// Reads a non-zero XOR difference and applies it to the previous float in `column`.
    #[inline]
    pub(super) fn read_nonzero_xor(
        &mut self,
        column: &mut XorColumn,
        has_new_window: bool,
    ) -> Result<(), Problem> {
        if has_new_window {
            let window = self.read_bits(11)? as u32;
            // In the XOR float encoding, a count of 64 significant bits does not fit in the 6-bit
            // field and is encoded as 0.
            let significant = if window & 63 == 0 { 64 } else { window & 63 };
            column.leading = window >> 6;
            column.trailing = (64 - column.leading)
                .checked_sub(significant)
                .ok_or("a float has more than 64 bits")?;
        }
        column.bits ^= self.read_bits(64 - column.leading - column.trailing)? << column.trailing;
        Ok(())
    }
}
