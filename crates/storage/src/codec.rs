//! Varints, zigzag and length-prefixed bytes: the building blocks of entries and state records.

use model::varint::{self, VarintError};
pub(crate) use model::varint::{push_varint as put_varint, unzigzag, zigzag};

/// An error from decoding stored bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input is truncated at the given byte offset.
    #[error("unexpected end of data at offset {0}")]
    Truncated(usize),
    /// A field has a value that no encoder writes.
    #[error("invalid {what} at offset {at}")]
    Invalid {
        /// The name of the field whose value is invalid.
        what: &'static str,
        /// The byte offset of the error.
        at: usize,
    },
    /// The checksum does not match the data.
    #[error("checksum mismatch")]
    Checksum,
    /// This binary does not support the format version.
    #[error("unknown version {0}")]
    Version(u8),
}

pub(crate) fn put_signed_varint(out: &mut Vec<u8>, value: i64) {
    put_varint(out, zigzag(value));
}

pub(crate) fn put_length_prefixed_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Iterates over the positions of the set bits in ascending order.
pub(crate) fn positions_of_set_bits(mut mask: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let position = (mask != 0).then(|| mask.trailing_zeros() as usize);
        mask &= mask.wrapping_sub(1);
        position
    })
}

/// Decodes the output of the `put_*` functions. Every length is checked against the remaining
/// input.
#[derive(Clone, Debug)]
pub(crate) struct Reader<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, offset: 0 }
    }

    pub(crate) fn remaining_len(&self) -> usize {
        self.bytes.len() - self.offset
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.remaining_len() == 0
    }

    pub(crate) fn invalid_field(&self, field: &'static str) -> DecodeError {
        DecodeError::Invalid {
            what: field,
            at: self.offset,
        }
    }

    pub(crate) fn take_bytes(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        if len > self.remaining_len() {
            return Err(DecodeError::Truncated(self.offset));
        }
        let part = &self.bytes[self.offset..self.offset + len];
        self.offset += len;
        Ok(part)
    }

    /// Returns the remaining bytes without consuming them.
    pub(crate) fn remaining_bytes(&self) -> &'a [u8] {
        &self.bytes[self.offset..]
    }

    pub(crate) fn read_u8(&mut self) -> Result<u8, DecodeError> {
        Ok(self.take_bytes(1)?[0])
    }

    #[inline]
    pub(crate) fn read_varint(&mut self) -> Result<u64, DecodeError> {
        let (value, len) =
            varint::read_varint(&self.bytes[self.offset..]).map_err(|error| match error {
                VarintError::Truncated => DecodeError::Truncated(self.bytes.len()),
                VarintError::Overflow => self.invalid_field("varint"),
            })?;
        self.offset += len;
        Ok(value)
    }

    /// Reads a little-endian integer of `len` (at most 8) bytes.
    #[inline]
    pub(crate) fn read_uint_le(&mut self, len: usize) -> Result<u64, DecodeError> {
        let number = varint::read_le_uint(self.remaining_bytes(), len)
            .ok_or(DecodeError::Truncated(self.offset))?;
        self.offset += len;
        Ok(number)
    }

    pub(crate) fn read_varint32(&mut self, field: &'static str) -> Result<u32, DecodeError> {
        u32::try_from(self.read_varint()?).map_err(|_| self.invalid_field(field))
    }

    pub(crate) fn read_signed_varint(&mut self) -> Result<i64, DecodeError> {
        Ok(unzigzag(self.read_varint()?))
    }

    /// Reads the number of items that follow, each of at least `min_item_bytes`. The count is
    /// bounded by the remaining input, so it is safe for reserving memory.
    pub(crate) fn read_count(&mut self, min_item_bytes: usize) -> Result<usize, DecodeError> {
        let count =
            usize::try_from(self.read_varint()?).map_err(|_| self.invalid_field("count"))?;
        if count > self.remaining_len() / min_item_bytes.max(1) {
            return Err(self.invalid_field("count"));
        }
        Ok(count)
    }

    pub(crate) fn read_bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let len = usize::try_from(self.read_varint()?).map_err(|_| self.invalid_field("length"))?;
        self.take_bytes(len)
    }

    pub(crate) fn read_str(&mut self) -> Result<&'a str, DecodeError> {
        let bytes = self.read_bytes()?;
        std::str::from_utf8(bytes).map_err(|_| self.invalid_field("text"))
    }

    pub(crate) fn read_u64(&mut self) -> Result<u64, DecodeError> {
        let mut bytes = [0; 8];
        bytes.copy_from_slice(self.take_bytes(8)?);
        Ok(u64::from_le_bytes(bytes))
    }

    pub(crate) fn read_u128(&mut self) -> Result<u128, DecodeError> {
        let mut bytes = [0; 16];
        bytes.copy_from_slice(self.take_bytes(16)?);
        Ok(u128::from_le_bytes(bytes))
    }
}

/// Prefixes `body` with a version and a checksum. The layout is the version (u8), the CRC-32C of
/// version and body (u32, little-endian), and the body.
pub(crate) fn encode_checksummed_record(version: u8, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(body.len() + 5);
    out.push(version);
    out.extend_from_slice(&record_checksum(version, body).to_le_bytes());
    out.extend_from_slice(body);
    out
}

/// Verifies the version and checksum of a record and returns its body.
pub(crate) fn decode_checksummed_record(version: u8, record: &[u8]) -> Result<&[u8], DecodeError> {
    let (Some(&found_version), Some(checksum), Some(body)) =
        (record.first(), record.get(1..5), record.get(5..))
    else {
        return Err(DecodeError::Truncated(record.len()));
    };
    if found_version != version {
        return Err(DecodeError::Version(found_version));
    }
    if checksum != record_checksum(version, body).to_le_bytes() {
        return Err(DecodeError::Checksum);
    }
    Ok(body)
}

fn record_checksum(version: u8, body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&[version]), body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signed_varints_round_trip() {
        let mut out = Vec::new();
        for v in [0, 1, -1, i64::MIN, i64::MAX, 300] {
            put_signed_varint(&mut out, v);
        }

        let mut reader = Reader::new(&out);
        for v in [0, 1, -1, i64::MIN, i64::MAX, 300] {
            assert_eq!(reader.read_signed_varint().unwrap(), v);
        }
        assert!(reader.is_empty());
        assert!(reader.read_varint().is_err());
        assert!(Reader::new(&[0xff; 11]).read_varint().is_err());
    }

    #[test]
    fn decoding_a_storage_record_verifies_its_version_and_checksum() {
        let record = encode_checksummed_record(1, b"abc");
        assert_eq!(decode_checksummed_record(1, &record).unwrap(), b"abc");
        assert_eq!(
            decode_checksummed_record(2, &record),
            Err(DecodeError::Version(1))
        );
        for at in 1..record.len() {
            let mut corrupted = record.clone();
            corrupted[at] ^= 4;
            assert!(decode_checksummed_record(1, &corrupted).is_err());
        }
    }
}
