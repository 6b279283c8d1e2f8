//! Reading and writing of the small parts of a column: bytes, varints, zigzag. Bits are in `bits.rs`.

use model::varint::{self, VarintError};
pub(crate) use model::varint::{push as push_varint, unzigzag, zigzag};

use crate::ChunkError;

/// A place in a column's bytes. Every read checks the bounds.
pub(crate) struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    pub(crate) fn remaining(&self) -> usize {
        self.bytes.len() - self.at
    }

    pub(crate) fn take(&mut self, len: usize) -> Result<&'a [u8], ChunkError> {
        let end = self.at.checked_add(len).filter(|end| *end <= self.bytes.len());
        let end = end.ok_or(ChunkError::Truncated(self.at))?;
        let part = &self.bytes[self.at..end];
        self.at = end;
        Ok(part)
    }

    pub(crate) fn u8(&mut self) -> Result<u8, ChunkError> {
        let byte = *self.bytes.get(self.at).ok_or(ChunkError::Truncated(self.at))?;
        self.at += 1;
        Ok(byte)
    }

    pub(crate) fn u64_le(&mut self) -> Result<u64, ChunkError> {
        let mut word = [0; 8];
        word.copy_from_slice(self.take(8)?);
        Ok(u64::from_le_bytes(word))
    }

    /// A number of `len` (at most 8) bytes, little endian.
    #[inline]
    pub(crate) fn uint_le(&mut self, len: usize) -> Result<u64, ChunkError> {
        let number = varint::read_sized(&self.bytes[self.at..], len).ok_or(ChunkError::Truncated(self.at))?;
        self.at += len;
        Ok(number)
    }

    pub(crate) fn varint(&mut self) -> Result<u64, ChunkError> {
        let (value, len) = varint::read(&self.bytes[self.at..]).map_err(|error| match error {
            VarintError::Cut => ChunkError::Truncated(self.bytes.len()),
            VarintError::Long => ChunkError::Invalid("varint"),
        })?;
        self.at += len;
        Ok(value)
    }

    /// A varint that is a length or count: at most `limit`.
    pub(crate) fn varlen(&mut self, limit: usize, what: &'static str) -> Result<usize, ChunkError> {
        usize::try_from(self.varint()?).ok().filter(|n| *n <= limit).ok_or(ChunkError::Invalid(what))
    }

    pub(crate) fn zigzag(&mut self) -> Result<i64, ChunkError> {
        Ok(unzigzag(self.varint()?))
    }

    pub(crate) fn finish(&self) -> Result<(), ChunkError> {
        match self.remaining() {
            0 => Ok(()),
            rest => Err(ChunkError::Trailing(rest)),
        }
    }
}

pub(crate) fn expect_empty(bytes: &[u8]) -> Result<(), ChunkError> {
    if bytes.is_empty() { Ok(()) } else { Err(ChunkError::Trailing(bytes.len())) }
}

pub(crate) fn push_zigzag(out: &mut Vec<u8>, value: i64) {
    push_varint(out, zigzag(value));
}
