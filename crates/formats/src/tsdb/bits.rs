//! Reads the bits of a chunk, highest first, with the encodings of numbers that all chunks share.

use super::Problem;

const TRUNCATED: Problem = "a chunk ends too early";

/// Widths of a `varbit` number, by the count of ones before it.
const WIDTHS: [u32; 9] = [0, 3, 6, 9, 12, 18, 25, 56, 64];

pub(super) struct BitReader<'a> {
    bytes: &'a [u8],
    /// Bits read so far.
    position: usize,
}

/// The last value of a column of floats, and the window of bits that its differences are in.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct XorColumn {
    pub(super) bits: u64,
    leading: u32,
    trailing: u32,
}

impl XorColumn {
    pub(super) fn new(bits: u64) -> Self {
        Self { bits, ..Self::default() }
    }
}

impl<'a> BitReader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, position: 0 }
    }

    /// Bits that are not read yet.
    pub(super) fn left(&self) -> usize {
        self.bytes.len() * 8 - self.position
    }

    /// The next 64 bits, with zeros after the end.
    #[inline]
    fn peek(&self) -> u64 {
        let rest = &self.bytes[self.position / 8..];
        let word = rest.first_chunk().copied().unwrap_or_else(|| {
            let mut padded = [0; 16];
            padded[..rest.len()].copy_from_slice(rest);
            padded
        });
        (u128::from_be_bytes(word) << (self.position % 8) >> 64) as u64
    }

    #[inline]
    fn skip(&mut self, count: u32) -> Result<(), Problem> {
        if count as usize > self.left() {
            return Err(TRUNCATED);
        }
        self.position += count as usize;
        Ok(())
    }

    /// The next `count` bits, at most 64.
    #[inline]
    pub(super) fn bits(&mut self, count: u32) -> Result<u64, Problem> {
        let value = self.peek().unbounded_shr(64 - count);
        self.skip(count).map(|()| value)
    }

    /// Counts ones up to a zero, which is consumed, or up to `most`.
    #[inline]
    pub(super) fn ones(&mut self, most: u32) -> Result<u32, Problem> {
        let count = self.peek().leading_ones().min(most);
        self.skip(count + u32::from(count < most)).map(|()| count)
    }

    pub(super) fn uvarint(&mut self) -> Result<u64, Problem> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.bits(8)?;
            value |= (byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err("a number in a chunk is too long")
    }

    pub(super) fn varint(&mut self) -> Result<i64, Problem> {
        self.uvarint().map(model::varint::unzigzag)
    }

    /// A number in −(2^(width−1) − 1) ..= 2^(width−1): the range of two's complement, shifted by one.
    #[inline]
    pub(super) fn shifted(&mut self, width: u32) -> Result<i64, Problem> {
        let value = self.bits(width)? as i64;
        Ok(if (1..64).contains(&width) && value > 1 << (width - 1) { value - (1 << width) } else { value })
    }

    /// A number in two's complement; `width` is not 0.
    #[inline]
    pub(super) fn signed(&mut self, width: u32) -> Result<i64, Problem> {
        Ok((self.bits(width)? as i64) << (64 - width) >> (64 - width))
    }

    #[inline]
    pub(super) fn varbit(&mut self) -> Result<i64, Problem> {
        let ones = self.ones(8)?;
        self.shifted(WIDTHS[ones as usize])
    }

    pub(super) fn varbit_unsigned(&mut self) -> Result<u64, Problem> {
        let ones = self.ones(8)?;
        self.bits(WIDTHS[ones as usize])
    }

    /// Applies the next difference to `column`: none, one in its window, or one in a new window.
    #[inline]
    pub(super) fn xor(&mut self, column: &mut XorColumn) -> Result<(), Problem> {
        match self.ones(2)? {
            0 => Ok(()),
            ones => self.difference(column, ones == 2),
        }
    }

    /// Applies a difference that is not zero to `column`.
    #[inline]
    pub(super) fn difference(&mut self, column: &mut XorColumn, has_window: bool) -> Result<(), Problem> {
        if has_window {
            let window = self.bits(11)? as u32;
            // 64 does not fit into 6 bits; 0 stands for it.
            let significant = if window & 63 == 0 { 64 } else { window & 63 };
            column.leading = window >> 6;
            column.trailing =
                (64 - column.leading).checked_sub(significant).ok_or("a float has more than 64 bits")?;
        }
        column.bits ^= self.bits(64 - column.leading - column.trailing)? << column.trailing;
        Ok(())
    }
}
