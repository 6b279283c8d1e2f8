//! A protobuf reader over one buffer. It reads tags and values by offset without building messages,
//! and validates every length. Groups are rejected, and unknown fields are skipped.

use std::ops::Range;

pub(crate) use model::varint::{push_varint as put_varint, unzigzag as decode_zigzag};

use crate::{DecodeError, fail_if_over_decode_limit};

/// The protobuf wire type of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Varint,
    Fixed64,
    Bytes,
    Fixed32,
}

/// A reader over a message or a packed field within a buffer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WireReader<'a> {
    pub(crate) buf: &'a [u8],
    pub(crate) position: usize,
    pub(crate) end: usize,
    path: &'static str,
}

impl<'a> WireReader<'a> {
    /// Creates a reader over all of `buf`. `path` names the message in errors.
    pub(crate) fn new(buf: &'a [u8], path: &'static str) -> Self {
        Self {
            buf,
            position: 0,
            end: buf.len(),
            path,
        }
    }

    /// Creates a reader over `range`, which must be within `buf`.
    pub(crate) fn with_range(buf: &'a [u8], range: Range<usize>, path: &'static str) -> Self {
        debug_assert!(
            range.start <= range.end && range.end <= buf.len(),
            "the range must be within the buffer"
        );
        Self {
            buf,
            position: range.start,
            end: range.end,
            path,
        }
    }

    #[inline]
    pub(crate) fn is_at_end(&self) -> bool {
        self.position >= self.end
    }

    pub(crate) fn remaining_len(&self) -> usize {
        self.end - self.position
    }

    #[cold]
    pub(crate) fn error_at_position(&self, problem: &'static str) -> DecodeError {
        DecodeError::Wire {
            place: self.path,
            offset: self.position,
            problem,
        }
    }

    /// Reads the next field's number and wire type.
    #[inline]
    pub(crate) fn read_tag(&mut self) -> Result<(u32, Kind), DecodeError> {
        let tag = self.read_varint()?;
        let kind = match tag & 7 {
            0 => Kind::Varint,
            1 => Kind::Fixed64,
            2 => Kind::Bytes,
            5 => Kind::Fixed32,
            _ => return Err(self.error_at_position("unknown wire type")),
        };
        let field = u32::try_from(tag >> 3)
            .map_err(|_| self.error_at_position("field number out of range"))?;
        if field == 0 {
            return Err(self.error_at_position("field number 0"));
        }
        Ok((field, kind))
    }

    /// Fails if the wire type `found` differs from `expected`.
    #[inline]
    pub(crate) fn expect_wire_type(&self, found: Kind, expected: Kind) -> Result<(), DecodeError> {
        if found != expected {
            return Err(self.error_at_position("wrong wire type for the field"));
        }
        Ok(())
    }

    #[inline]
    pub(crate) fn read_varint(&mut self) -> Result<u64, DecodeError> {
        if let Some(&byte) = self.buf[..self.end].get(self.position)
            && byte < 0x80
        {
            self.position += 1;
            return Ok(u64::from(byte));
        }
        self.read_long_varint()
    }

    fn read_long_varint(&mut self) -> Result<u64, DecodeError> {
        let bytes = &self.buf[self.position..self.end];
        let mut value = 0u64;
        for (index, byte) in bytes.iter().take(10).enumerate() {
            value |= u64::from(byte & 0x7f) << (7 * index);
            if byte & 0x80 == 0 {
                self.position += index + 1;
                return Ok(value);
            }
        }
        Err(self.error_at_position(if bytes.len() < 10 {
            "truncated value"
        } else {
            "varint of more than 10 bytes"
        }))
    }

    #[inline]
    pub(crate) fn read_fixed64(&mut self) -> Result<u64, DecodeError> {
        let bytes = self.buf[..self.end]
            .get(self.position..self.position + 8)
            .and_then(|b| <[u8; 8]>::try_from(b).ok());
        let bytes = bytes.ok_or_else(|| self.error_at_position("truncated value"))?;
        self.position += 8;
        Ok(u64::from_le_bytes(bytes))
    }

    #[inline]
    pub(crate) fn read_double(&mut self) -> Result<f64, DecodeError> {
        self.read_fixed64().map(f64::from_bits)
    }

    /// Reads a length-prefixed value and returns its range in the buffer.
    #[inline]
    pub(crate) fn read_byte_range(&mut self) -> Result<Range<usize>, DecodeError> {
        let length = self.read_varint()?;
        if length > (self.end - self.position) as u64 {
            return Err(self.error_at_position("length beyond the end"));
        }
        let start = self.position;
        self.position += length as usize;
        Ok(start..self.position)
    }

    /// Reads a length-prefixed message and returns a reader over it.
    #[inline]
    pub(crate) fn read_message(&mut self, path: &'static str) -> Result<Self, DecodeError> {
        let range = self.read_byte_range()?;
        Ok(Self::with_range(self.buf, range, path))
    }

    /// Reads a length-prefixed UTF-8 string.
    pub(crate) fn read_string(&mut self) -> Result<&'a str, DecodeError> {
        let range = self.read_byte_range()?;
        std::str::from_utf8(&self.buf[range])
            .map_err(|_| self.error_at_position("text that is not UTF-8"))
    }

    /// Skips the value of an unknown field.
    pub(crate) fn skip_value(&mut self, kind: Kind) -> Result<(), DecodeError> {
        match kind {
            Kind::Varint => {
                self.read_varint()?;
            }
            Kind::Fixed64 => {
                self.read_fixed64()?;
            }
            Kind::Bytes => {
                self.read_byte_range()?;
            }
            Kind::Fixed32 => {
                if self.end - self.position < 4 {
                    return Err(self.error_at_position("truncated value"));
                }
                self.position += 4;
            }
        }
        Ok(())
    }

    /// Reads one value of a repeated varint field, or all values if the field is packed, and passes
    /// each to `on_value`.
    pub(crate) fn read_varints(
        &mut self,
        kind: Kind,
        mut on_value: impl FnMut(u64),
    ) -> Result<(), DecodeError> {
        self.try_read_varints(kind, |value| {
            on_value(value);
            Ok(())
        })
    }

    /// Like [`Self::read_varints`], but stops at the first error from `on_value`.
    #[inline]
    pub(crate) fn try_read_varints(
        &mut self,
        kind: Kind,
        mut on_value: impl FnMut(u64) -> Result<(), DecodeError>,
    ) -> Result<(), DecodeError> {
        match kind {
            Kind::Varint => on_value(self.read_varint()?)?,
            Kind::Bytes => {
                let mut packed = self.read_message(self.path)?;
                let mut rest = &packed.buf[packed.position..packed.end];
                loop {
                    // Fast path: nearly all symbol references and bucket deltas take one or two
                    // bytes.
                    let value;
                    (value, rest) = match rest {
                        [] => break,
                        [low @ ..0x80, rest @ ..] => (u64::from(*low), rest),
                        [low, high @ ..0x80, rest @ ..] => {
                            (u64::from(low & 0x7f) | u64::from(*high) << 7, rest)
                        }
                        _ => {
                            packed.position = packed.end - rest.len();
                            (
                                packed.read_long_varint()?,
                                &packed.buf[packed.position..packed.end],
                            )
                        }
                    };
                    on_value(value)?;
                }
            }
            _ => return Err(self.error_at_position("wrong wire type for the field")),
        }
        Ok(())
    }

    /// Reads one value of a repeated double field, or all values if the field is packed, into
    /// `out`. Fails before `out` would exceed `limit` values (0 = no limit). `limit_name` names the
    /// limit in the error.
    pub(crate) fn read_doubles(
        &mut self,
        kind: Kind,
        out: &mut Vec<f64>,
        limit_name: &'static str,
        limit: usize,
    ) -> Result<(), DecodeError> {
        match kind {
            Kind::Fixed64 => {
                fail_if_over_decode_limit(limit_name, out.len() + 1, limit)?;
                out.push(self.read_double()?);
            }
            Kind::Bytes => {
                let range = self.read_byte_range()?;
                if range.len() % 8 != 0 {
                    return Err(self.error_at_position("truncated packed doubles"));
                }
                fail_if_over_decode_limit(limit_name, out.len() + range.len() / 8, limit)?;
                let (values, _) = self.buf[range].as_chunks();
                out.extend(values.iter().copied().map(f64::from_le_bytes));
            }
            _ => return Err(self.error_at_position("wrong wire type for the field")),
        }
        Ok(())
    }

    /// Reads one value of a repeated 64-bit field, or all values if the field is packed, and passes
    /// each to `on_value`.
    pub(crate) fn read_fixed64s(
        &mut self,
        kind: Kind,
        mut on_value: impl FnMut(u64),
    ) -> Result<(), DecodeError> {
        match kind {
            Kind::Fixed64 => on_value(self.read_fixed64()?),
            Kind::Bytes => {
                let mut packed = self.read_message(self.path)?;
                while !packed.is_at_end() {
                    on_value(packed.read_fixed64()?);
                }
            }
            _ => return Err(self.error_at_position("wrong wire type for the field")),
        }
        Ok(())
    }
}

/// Appends a varint field, unless the value is 0.
pub(crate) fn put_protobuf_varint_field(out: &mut Vec<u8>, field: u32, value: u64) {
    if value != 0 {
        put_varint(out, u64::from(field) << 3);
        put_varint(out, value);
    }
}

/// Appends a length-delimited field (bytes or a message).
pub(crate) fn put_protobuf_bytes_field(out: &mut Vec<u8>, field: u32, bytes: &[u8]) {
    put_varint(out, u64::from(field) << 3 | 2);
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Appends a string field, unless it is empty.
pub(crate) fn put_protobuf_string_field(out: &mut Vec<u8>, field: u32, text: &str) {
    if !text.is_empty() {
        put_protobuf_bytes_field(out, field, text.as_bytes());
    }
}

/// Decodes the varint at the start of `window`, and returns its value and length. Returns `None` if
/// it is longer than 8 bytes.
#[inline]
pub(crate) fn decode_short_varint(window: [u8; 8]) -> Option<(u64, usize)> {
    let word = u64::from_le_bytes(window);
    let stops = !word & 0x8080_8080_8080_8080;
    if stops == 0 {
        return None;
    }
    let mut bits = word & (stops ^ (stops - 1)) & 0x7f7f_7f7f_7f7f_7f7f;
    bits = (bits & 0x007f_007f_007f_007f) | ((bits & 0x7f00_7f00_7f00_7f00) >> 1);
    bits = (bits & 0x0000_3fff_0000_3fff) | ((bits & 0x3fff_0000_3fff_0000) >> 2);
    bits = (bits & 0x0000_0000_0fff_ffff) | ((bits & 0x0fff_ffff_0000_0000) >> 4);
    Some((bits, stops.trailing_zeros() as usize / 8 + 1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn encode_varint(mut value: u64) -> Vec<u8> {
        let mut out = Vec::new();
        while value >= 0x80 {
            out.push(value as u8 | 0x80);
            value >>= 7;
        }
        out.push(value as u8);
        out
    }

    proptest! {
        #[test]
        fn varints_round_trip_through_all_decoders(value in any::<u64>(), shift in 0u32..64, tail in any::<[u8; 8]>()) {
            let value = value >> shift;
            let bytes = encode_varint(value);
            prop_assert_eq!(WireReader::new(&bytes, "x").read_varint(), Ok(value));

            let packed = [&[bytes.len() as u8 + 2, 1], &bytes[..], &[2]].concat();
            let mut values = Vec::new();
            WireReader::new(&packed, "x").read_varints(Kind::Bytes, |one| values.push(one)).unwrap();
            prop_assert_eq!(values, [1, value, 2]);

            let mut window = bytes.clone();
            window.extend(tail);
            let short = decode_short_varint(window[..8].try_into().unwrap());
            prop_assert_eq!(short, (bytes.len() <= 8).then_some((value, bytes.len())));
        }

        #[test]
        fn protobuf_reader_never_panics_on_arbitrary_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            let mut wire = WireReader::new(&bytes, "x");
            while !wire.is_at_end() {
                let before = wire.position;
                let Ok((_, kind)) = wire.read_tag() else { break };
                if wire.skip_value(kind).is_err() {
                    break;
                }
                prop_assert!(wire.position > before && wire.position <= bytes.len());
            }
        }
    }

    #[test]
    fn protobuf_errors_report_message_name_and_offset() {
        let check = |bytes: &[u8], expected: &str| {
            let mut wire = WireReader::new(bytes, "message");
            let result = wire.read_tag().and_then(|(_, kind)| wire.skip_value(kind));
            assert_eq!(
                result.unwrap_err().to_string(),
                format!("protobuf: {expected}")
            );
        };
        check(
            &[0x0a, 5, 1],
            "length beyond the end in message at offset 2",
        );
        check(&[0x0b], "unknown wire type in message at offset 1");
        check(&[0x02, 0], "field number 0 in message at offset 1");
        check(
            &[0xff; 11],
            "varint of more than 10 bytes in message at offset 0",
        );
        check(&[0x09, 1], "truncated value in message at offset 1");
        check(&[0x0d, 1], "truncated value in message at offset 1");
    }
}
