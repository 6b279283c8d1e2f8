//! Encoding of numbers, floats and byte strings: LEB128 varints, zigzag for signed values, floats
//! relative to another float.

use model::varint::{self, VarintError};

/// An error for bytes from a peer that fail to decode, with a description of the defect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed bytes from a peer: {0}")]
pub struct Malformed(pub &'static str);

type Result<T> = std::result::Result<T, Malformed>;

/// Appends encoded values to a byte buffer.
#[derive(Debug, Default)]
pub(crate) struct WireEncoder(pub(crate) Vec<u8>);

impl WireEncoder {
    pub(crate) fn write_byte(&mut self, byte: u8) {
        self.0.push(byte);
    }

    #[inline]
    pub(crate) fn write_varint(&mut self, number: u64) {
        varint::push_varint(&mut self.0, number);
    }

    #[inline]
    pub(crate) fn write_zigzag(&mut self, number: i64) {
        self.write_varint(varint::zigzag(number));
    }

    pub(crate) fn write_fixed_u64(&mut self, number: u64) {
        self.0.extend_from_slice(&number.to_le_bytes());
    }

    pub(crate) fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_varint(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    /// Writes a float's `bits` XORed with `previous`: a header byte with the number of leading zero
    /// bytes and the length, then the bytes between the leading and trailing zero bytes. Small
    /// integers take 2 to 4 bytes relative to 0; an unchanged value takes 1 byte.
    #[inline]
    pub(crate) fn write_xor_float(&mut self, previous: u64, bits: u64) {
        let xor = previous ^ bits;
        if xor == 0 {
            self.0.push(0);
            return;
        }
        let lead = xor.leading_zeros() / 8;
        let trail = xor.trailing_zeros() / 8;
        let len = 8 - lead - trail;
        self.0.push((lead << 4 | len) as u8);
        varint::push_le_uint(&mut self.0, (xor << (lead * 8)).swap_bytes(), len as usize);
    }
}

/// Reads encoded values from the front of a byte slice.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WireDecoder<'a>(pub(crate) &'a [u8]);

impl<'a> WireDecoder<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn read_byte(&mut self) -> Result<u8> {
        let (&byte, rest) = self.0.split_first().ok_or(Malformed("truncated"))?;
        self.0 = rest;
        Ok(byte)
    }

    #[inline]
    pub(crate) fn read_varint(&mut self) -> Result<u64> {
        let (number, len) = varint::read_varint(self.0).map_err(|error| {
            Malformed(match error {
                VarintError::Truncated => "a number is truncated",
                VarintError::Overflow => "a number has more than 64 bits",
            })
        })?;
        self.0 = &self.0[len..];
        Ok(number)
    }

    #[inline]
    pub(crate) fn read_zigzag(&mut self) -> Result<i64> {
        self.read_varint().map(varint::unzigzag)
    }

    pub(crate) fn read_varint_u32(&mut self) -> Result<u32> {
        u32::try_from(self.read_varint()?).map_err(|_| Malformed("a number has more than 32 bits"))
    }

    pub(crate) fn read_fixed_u64(&mut self) -> Result<u64> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or(Malformed("truncated"))?;
        self.0 = rest;
        Ok(u64::from_le_bytes(*bytes))
    }

    pub(crate) fn read_slice(&mut self, len: usize) -> Result<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(len).ok_or(Malformed("truncated"))?;
        self.0 = rest;
        Ok(bytes)
    }

    pub(crate) fn read_bytes(&mut self) -> Result<&'a [u8]> {
        let len = self.read_count(1)?;
        self.read_slice(len)
    }

    pub(crate) fn read_str(&mut self) -> Result<&'a str> {
        std::str::from_utf8(self.read_bytes()?).map_err(|_| Malformed("a string is not UTF-8"))
    }

    /// Reads the number of items that follow. Fails if the remaining input cannot hold that many
    /// items of `min_item_bytes` each.
    pub(crate) fn read_count(&mut self, min_item_bytes: usize) -> Result<usize> {
        let count = self.read_varint()?;
        if count > (self.0.len() / min_item_bytes.max(1)) as u64 {
            return Err(Malformed("a count exceeds the remaining bytes"));
        }
        Ok(count as usize)
    }

    #[inline]
    pub(crate) fn read_xor_float(&mut self, previous: u64) -> Result<u64> {
        let header = self.read_byte()?;
        if header == 0 {
            return Ok(previous);
        }
        let lead = usize::from(header >> 4);
        let len = usize::from(header & 15);
        if len == 0 || lead + len > 8 {
            return Err(Malformed("a float has an invalid length"));
        }
        let bytes = varint::read_le_uint(self.0, len).ok_or(Malformed("truncated"))?;
        self.0 = &self.0[len..];
        Ok(previous ^ bytes.swap_bytes() >> (8 * lead))
    }

    /// Fails if any input bytes are left over after decoding.
    pub(crate) fn expect_end(&self) -> Result<()> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(Malformed("trailing bytes"))
        }
    }

    pub(crate) fn expect_version(&mut self, expected: u8) -> Result<()> {
        if self.read_byte()? == expected {
            Ok(())
        } else {
            Err(Malformed("unknown encoding version"))
        }
    }
}

/// Tags in a sequence of series refs: no ref, the previous ref plus one (the common case), or a
/// zigzag delta from the previous ref.
pub(crate) const REF_ABSENT: u8 = 0;
pub(crate) const REF_NEXT: u8 = 1;
pub(crate) const REF_DELTA: u8 = 2;

impl WireEncoder {
    pub(crate) fn write_series_ref(&mut self, previous: &mut u64, reference: u64) {
        let delta = reference.wrapping_sub(*previous);
        *previous = reference;
        if delta == 1 {
            self.write_byte(REF_NEXT);
        } else {
            self.write_byte(REF_DELTA);
            self.write_zigzag(delta as i64);
        }
    }
}

impl WireDecoder<'_> {
    /// Reads a series ref relative to `previous`. Returns `None` for the tag [`REF_ABSENT`].
    pub(crate) fn read_series_ref(&mut self, previous: &mut u64) -> Result<Option<u64>> {
        let delta = match self.read_byte()? {
            REF_ABSENT => return Ok(None),
            REF_NEXT => 1,
            REF_DELTA => self.read_zigzag()? as u64,
            _ => return Err(Malformed("an unknown kind of series reference")),
        };
        *previous = previous.wrapping_add(delta);
        Ok(Some(*previous))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn wire_encoding_of_numbers_strings_and_series_refs_round_trips(a: u64, b: i64, c: u64, before: u64, text in ".{0,20}", r in prop::collection::vec(any::<u64>(), 0..20)) {
            let mut out = WireEncoder::default();
            out.write_varint(a);
            out.write_zigzag(b);
            out.write_xor_float(before, c);
            out.write_xor_float(c, c);
            out.write_fixed_u64(c);
            out.write_bytes(text.as_bytes());
            let mut previous_ref = before;
            for reference in &r {
                out.write_series_ref(&mut previous_ref, *reference);
            }

            let mut bytes = WireDecoder(&out.0);
            prop_assert_eq!(bytes.read_varint().unwrap(), a);
            prop_assert_eq!(bytes.read_zigzag().unwrap(), b);
            prop_assert_eq!(bytes.read_xor_float(before).unwrap(), c);
            prop_assert_eq!(bytes.read_xor_float(c).unwrap(), c);
            prop_assert_eq!(bytes.read_fixed_u64().unwrap(), c);
            prop_assert_eq!(bytes.read_str().unwrap(), text);
            let mut previous_ref = before;
            for reference in &r {
                prop_assert_eq!(bytes.read_series_ref(&mut previous_ref).unwrap(), Some(*reference));
            }
            prop_assert!(bytes.expect_end().is_ok());
        }
    }

    #[test]
    fn wire_decoder_rejects_overlong_and_truncated_values() {
        assert!(WireDecoder(&[0xff; 11]).read_varint().is_err());
        assert!(WireDecoder(&[0xff, 0xff]).read_varint().is_err());
        assert!(
            WireDecoder(&[5, 1, 2]).read_count(1).is_err(),
            "fewer than five bytes remain"
        );
        assert!(
            WireDecoder(&[0x17, 1, 2, 3, 4, 5, 6])
                .read_xor_float(0)
                .is_err(),
            "one byte is missing"
        );
        assert!(
            WireDecoder(&[0x28; 20]).read_xor_float(0).is_err(),
            "2 zero bytes and 8 others do not fit"
        );
    }
}
