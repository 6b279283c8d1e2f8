//! Byte-level reading and writing of a column's fields: bytes, varints and zigzag integers.
//! Bit-packing is in `bits.rs`.

use model::varint::{self, VarintError};
pub(crate) use model::varint::{push_varint, unzigzag, zigzag};

use crate::ChunkError;

/// A cursor over a column's bytes. Every read is bounds-checked.
pub(crate) struct Reader<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, position: 0 }
    }

    pub(crate) fn remaining_bytes(&self) -> usize {
        self.bytes.len() - self.position
    }

    pub(crate) fn read_bytes(&mut self, len: usize) -> Result<&'a [u8], ChunkError> {
        let end = self
            .position
            .checked_add(len)
            .filter(|end| *end <= self.bytes.len());
        let end = end.ok_or(ChunkError::Truncated(self.position))?;
        let part = &self.bytes[self.position..end];
        self.position = end;
        Ok(part)
    }

    pub(crate) fn read_u8(&mut self) -> Result<u8, ChunkError> {
        let byte = *self
            .bytes
            .get(self.position)
            .ok_or(ChunkError::Truncated(self.position))?;
        self.position += 1;
        Ok(byte)
    }

    pub(crate) fn read_u64_le(&mut self) -> Result<u64, ChunkError> {
        let mut word = [0; 8];
        word.copy_from_slice(self.read_bytes(8)?);
        Ok(u64::from_le_bytes(word))
    }

    /// Reads a little-endian integer of `len` (at most 8) bytes.
    #[inline]
    pub(crate) fn read_uint_le(&mut self, len: usize) -> Result<u64, ChunkError> {
        let number = varint::read_le_uint(&self.bytes[self.position..], len)
            .ok_or(ChunkError::Truncated(self.position))?;
        self.position += len;
        Ok(number)
    }

    pub(crate) fn read_varint(&mut self) -> Result<u64, ChunkError> {
        let (value, len) =
            varint::read_varint(&self.bytes[self.position..]).map_err(|error| match error {
                VarintError::Truncated => ChunkError::Truncated(self.bytes.len()),
                VarintError::Overflow => ChunkError::Invalid("varint"),
            })?;
        self.position += len;
        Ok(value)
    }

    /// Reads a varint length or count, which must not exceed `limit`. `field` names it in the
    /// error.
    pub(crate) fn read_bounded_len(
        &mut self,
        limit: usize,
        field: &'static str,
    ) -> Result<usize, ChunkError> {
        usize::try_from(self.read_varint()?)
            .ok()
            .filter(|n| *n <= limit)
            .ok_or(ChunkError::Invalid(field))
    }

    pub(crate) fn read_zigzag(&mut self) -> Result<i64, ChunkError> {
        Ok(unzigzag(self.read_varint()?))
    }

    pub(crate) fn ensure_no_trailing_bytes(&self) -> Result<(), ChunkError> {
        match self.remaining_bytes() {
            0 => Ok(()),
            rest => Err(ChunkError::Trailing(rest)),
        }
    }
}

pub(crate) fn reject_trailing_bytes(bytes: &[u8]) -> Result<(), ChunkError> {
    if bytes.is_empty() {
        Ok(())
    } else {
        Err(ChunkError::Trailing(bytes.len()))
    }
}

pub(crate) fn push_zigzag_varint(out: &mut Vec<u8>, value: i64) {
    push_varint(out, zigzag(value));
}
