//! A bit writer, most significant bit first, with the number encodings shared by Prometheus's
//! chunks (see `tsdb/chunkenc/{bstream,varbit,xor}.go`).

/// Appends bits to a byte buffer.
#[derive(Debug, Default)]
pub(super) struct BitWriter {
    bytes: Vec<u8>,
    /// The number of unused bits in the last byte.
    free_bits: u32,
}

/// The XOR encoding state of a float column: the previous value and the window of significant bits
/// of the last XOR.
#[derive(Clone, Copy, Debug)]
pub(super) struct XorColumn {
    value: u64,
    /// The numbers of leading and trailing zero bits of the XOR window, or `None` until the
    /// column's value first changes.
    window: Option<(u32, u32)>,
}

impl XorColumn {
    pub(super) fn new(first: f64) -> Self {
        Self {
            value: first.to_bits(),
            window: None,
        }
    }
}

impl BitWriter {
    /// Creates a writer that appends after the bytes of `header`.
    pub(super) fn with_header(header: &[u8]) -> Self {
        Self {
            bytes: header.to_vec(),
            free_bits: 0,
        }
    }

    /// Returns the written bytes. The last byte is padded with zero bits.
    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Writes the lowest `count` bits of `value`. `count` is at most 64.
    pub(super) fn write_bits(&mut self, value: u64, count: u32) {
        let mut remaining = count;
        while remaining > 0 {
            if self.free_bits == 0 {
                self.bytes.push(0);
                self.free_bits = 8;
            }
            let width = remaining.min(self.free_bits);
            let piece = (value >> (remaining - width)) & ((1 << width) - 1);
            if let Some(last) = self.bytes.last_mut() {
                *last |= (piece as u8) << (self.free_bits - width);
            }
            self.free_bits -= width;
            remaining -= width;
        }
    }

    pub(super) fn write_byte(&mut self, value: u8) {
        self.write_bits(u64::from(value), 8);
    }

    /// Writes a protobuf-style varint, starting at the current bit position.
    pub(super) fn write_uvarint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.write_byte(value as u8 | 0x80);
            value >>= 7;
        }
        self.write_byte(value as u8);
    }

    /// Writes `value` as the XOR with the previous value of its column.
    pub(super) fn write_xor_float(&mut self, column: &mut XorColumn, value: f64) {
        let difference = value.to_bits() ^ column.value;
        column.value = value.to_bits();
        if difference == 0 {
            self.write_bits(0, 1);
            return;
        }

        self.write_bits(1, 1);
        let leading = difference.leading_zeros().min(31);
        let trailing = difference.trailing_zeros();
        if let Some((previous_leading, previous_trailing)) = column.window
            && leading >= previous_leading
            && trailing >= previous_trailing
        {
            self.write_bits(0, 1);
            self.write_bits(
                difference >> previous_trailing,
                64 - previous_leading - previous_trailing,
            );
            return;
        }

        column.window = Some((leading, trailing));
        self.write_bits(1, 1);
        self.write_bits(u64::from(leading), 5);
        let significant = 64 - leading - trailing;
        // A count of 64 significant bits does not fit in the 6-bit field and is encoded as 0.
        self.write_bits(u64::from(significant), 6);
        self.write_bits(difference >> trailing, significant);
    }

    /// Writes a signed integer in Prometheus's variable-width `varbit` encoding.
    pub(super) fn write_varbit(&mut self, value: i64) {
        if value == 0 {
            return self.write_bits(0, 1);
        }
        for (index, width) in VARBIT_WIDTHS.into_iter().enumerate() {
            if fits_in_bits(value, width) {
                self.write_width_prefix(index);
                return self.write_bits(value as u64, width);
            }
        }
        self.write_bits(0xff, 8);
        self.write_bits(value as u64, 64);
    }

    /// Writes an unsigned integer in Prometheus's variable-width `varbit` encoding.
    pub(super) fn write_varbit_unsigned(&mut self, value: u64) {
        if value == 0 {
            return self.write_bits(0, 1);
        }
        for (index, width) in VARBIT_WIDTHS.into_iter().enumerate() {
            if value >> width == 0 {
                self.write_width_prefix(index);
                return self.write_bits(value, width);
            }
        }
        self.write_bits(0xff, 8);
        self.write_bits(value, 64);
    }

    /// Writes the `varbit` prefix that selects `VARBIT_WIDTHS[index]`: `index + 1` ones and a zero.
    fn write_width_prefix(&mut self, index: usize) {
        self.write_bits((1 << (index + 2)) - 2, index as u32 + 2);
    }
}

/// The bit widths of the `varbit` encoding. A value that fits none of them takes 64 bits.
const VARBIT_WIDTHS: [u32; 7] = [3, 6, 9, 12, 18, 25, 56];

/// Returns whether `value` is in −(2^(width−1) − 1) ..= 2^(width−1), the two's complement range
/// shifted up by one.
pub(super) fn fits_in_bits(value: i64, width: u32) -> bool {
    let half = 1i64 << (width - 1);
    -(half - 1) <= value && value <= half
}
