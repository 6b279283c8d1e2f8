//! Encoding of numbers, floats and byte strings: LEB128 varints, zigzag for signed values, floats relative to another float.

use model::varint::{self, VarintError};

/// Bytes that are not what they should be, and where.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed bytes from a peer: {0}")]
pub struct Malformed(pub &'static str);

type Result<T> = std::result::Result<T, Malformed>;

/// Appends values.
#[derive(Debug, Default)]
pub(crate) struct WireEncoder(pub(crate) Vec<u8>);

impl WireEncoder {
    pub(crate) fn byte(&mut self, byte: u8) {
        self.0.push(byte);
    }

    #[inline]
    pub(crate) fn varint(&mut self, number: u64) {
        varint::push(&mut self.0, number);
    }

    #[inline]
    pub(crate) fn zigzag(&mut self, number: i64) {
        self.varint(varint::zigzag(number));
    }

    pub(crate) fn fixed(&mut self, number: u64) {
        self.0.extend_from_slice(&number.to_le_bytes());
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.varint(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    /// A float's bits as what differs from `before`: a byte that tells leading zero bytes and length, and the bytes
    /// between the zero bytes. Small whole numbers take 2 to 4 bytes beside 0, unchanged values take 1.
    #[inline]
    pub(crate) fn float(&mut self, before: u64, bits: u64) {
        let differs = before ^ bits;
        if differs == 0 {
            self.0.push(0);
            return;
        }
        let lead = differs.leading_zeros() / 8;
        let trail = differs.trailing_zeros() / 8;
        let len = 8 - lead - trail;
        self.0.push((lead << 4 | len) as u8);
        varint::push_sized(&mut self.0, (differs << (lead * 8)).swap_bytes(), len as usize);
    }
}

/// Takes values off the front.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WireDecoder<'a>(pub(crate) &'a [u8]);

impl<'a> WireDecoder<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn byte(&mut self) -> Result<u8> {
        let (&byte, rest) = self.0.split_first().ok_or(Malformed("truncated"))?;
        self.0 = rest;
        Ok(byte)
    }

    #[inline]
    pub(crate) fn varint(&mut self) -> Result<u64> {
        let (number, len) = varint::read(self.0).map_err(|error| {
            Malformed(match error {
                VarintError::Cut => "a number is truncated",
                VarintError::Long => "a number has more than 64 bits",
            })
        })?;
        self.0 = &self.0[len..];
        Ok(number)
    }

    #[inline]
    pub(crate) fn zigzag(&mut self) -> Result<i64> {
        self.varint().map(varint::unzigzag)
    }

    pub(crate) fn small(&mut self) -> Result<u32> {
        u32::try_from(self.varint()?).map_err(|_| Malformed("a number has more than 32 bits"))
    }

    pub(crate) fn fixed(&mut self) -> Result<u64> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or(Malformed("truncated"))?;
        self.0 = rest;
        Ok(u64::from_le_bytes(*bytes))
    }

    pub(crate) fn take(&mut self, len: usize) -> Result<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(len).ok_or(Malformed("truncated"))?;
        self.0 = rest;
        Ok(bytes)
    }

    pub(crate) fn bytes(&mut self) -> Result<&'a [u8]> {
        let len = self.count(1)?;
        self.take(len)
    }

    pub(crate) fn text(&mut self) -> Result<&'a str> {
        std::str::from_utf8(self.bytes()?).map_err(|_| Malformed("a string is not UTF-8"))
    }

    /// How many things follow, each of at least `least` bytes: as many bytes are there.
    pub(crate) fn count(&mut self, least: usize) -> Result<usize> {
        let count = self.varint()?;
        if count > (self.0.len() / least.max(1)) as u64 {
            return Err(Malformed("a count exceeds the remaining bytes"));
        }
        Ok(count as usize)
    }

    #[inline]
    pub(crate) fn float(&mut self, before: u64) -> Result<u64> {
        let head = self.byte()?;
        if head == 0 {
            return Ok(before);
        }
        let (lead, len) = (usize::from(head >> 4), usize::from(head & 15));
        if len == 0 || lead + len > 8 {
            return Err(Malformed("a float has an invalid length"));
        }
        let bytes = varint::read_sized(self.0, len).ok_or(Malformed("truncated"))?;
        self.0 = &self.0[len..];
        Ok(before ^ bytes.swap_bytes() >> (8 * lead))
    }

    /// Fails when bytes are left over.
    pub(crate) fn end(&self) -> Result<()> {
        if self.0.is_empty() { Ok(()) } else { Err(Malformed("trailing bytes")) }
    }

    pub(crate) fn version(&mut self, expected: u8) -> Result<()> {
        if self.byte()? == expected { Ok(()) } else { Err(Malformed("unknown encoding version")) }
    }
}

/// A run of refs, some of them absent: mostly one more than the one before.
pub(crate) const ABSENT: u8 = 0;
pub(crate) const NEXT: u8 = 1;
pub(crate) const STEP: u8 = 2;

impl WireEncoder {
    pub(crate) fn reference(&mut self, before: &mut u64, reference: u64) {
        let step = reference.wrapping_sub(*before);
        *before = reference;
        if step == 1 {
            self.byte(NEXT);
        } else {
            self.byte(STEP);
            self.zigzag(step as i64);
        }
    }
}

impl WireDecoder<'_> {
    /// `None` where [`ABSENT`] stands.
    pub(crate) fn reference(&mut self, before: &mut u64) -> Result<Option<u64>> {
        let step = match self.byte()? {
            ABSENT => return Ok(None),
            NEXT => 1,
            STEP => self.zigzag()? as u64,
            _ => return Err(Malformed("an unknown kind of series reference")),
        };
        *before = before.wrapping_add(step);
        Ok(Some(*before))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn numbers_come_back(a: u64, b: i64, c: u64, before: u64, text in ".{0,20}", r in prop::collection::vec(any::<u64>(), 0..20)) {
            let mut out = WireEncoder::default();
            out.varint(a);
            out.zigzag(b);
            out.float(before, c);
            out.float(c, c);
            out.fixed(c);
            out.bytes(text.as_bytes());
            let mut at = before;
            for reference in &r {
                out.reference(&mut at, *reference);
            }
            let mut bytes = WireDecoder(&out.0);
            prop_assert_eq!(bytes.varint().unwrap(), a);
            prop_assert_eq!(bytes.zigzag().unwrap(), b);
            prop_assert_eq!(bytes.float(before).unwrap(), c);
            prop_assert_eq!(bytes.float(c).unwrap(), c);
            prop_assert_eq!(bytes.fixed().unwrap(), c);
            prop_assert_eq!(bytes.text().unwrap(), text);
            let mut at = before;
            for reference in &r {
                prop_assert_eq!(bytes.reference(&mut at).unwrap(), Some(*reference));
            }
            prop_assert!(bytes.end().is_ok());
        }
    }

    #[test]
    fn what_is_too_long_is_refused() {
        assert!(WireDecoder(&[0xff; 11]).varint().is_err());
        assert!(WireDecoder(&[0xff, 0xff]).varint().is_err());
        assert!(WireDecoder(&[5, 1, 2]).count(1).is_err(), "five bytes are not there");
        assert!(WireDecoder(&[0x17, 1, 2, 3, 4, 5, 6]).float(0).is_err(), "one byte is missing");
        assert!(WireDecoder(&[0x28; 20]).float(0).is_err(), "2 zero bytes and 8 others do not fit");
    }
}
