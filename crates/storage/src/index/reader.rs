//! Reads the bytes of a sealed index. A part of them is in memory, and the others are loaded when a
//! lookup reaches them. Every read is bounds-checked.

use std::borrow::Cow;

use model::varint::{self, VarintError};

use super::IndexError;
use crate::StorageError;

/// The bytes of an index that follow those with which it was opened.
pub(crate) trait IndexBlocks: std::fmt::Debug + Send + Sync {
    /// Returns the bytes from `offset` to the end of their block, which are none after the last.
    fn bytes_from(&self, offset: usize) -> Result<&[u8], StorageError>;
}

/// A cursor into `resident`, followed by `blocks`.
pub(super) struct Reader<'a> {
    resident: &'a [u8],
    blocks: Option<&'a dyn IndexBlocks>,
    /// The unread bytes of the current block.
    rest: &'a [u8],
    /// The offset at which `rest` ends.
    rest_end: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(
        resident: &'a [u8],
        blocks: Option<&'a dyn IndexBlocks>,
        offset: usize,
    ) -> Self {
        Self {
            resident,
            blocks,
            rest: resident.get(offset..).unwrap_or_default(),
            rest_end: offset.max(resident.len()),
        }
    }

    pub(super) fn offset(&self) -> usize {
        self.rest_end - self.rest.len()
    }

    fn load_block_if_needed(&mut self) -> Result<(), IndexError> {
        if let ([], Some(blocks)) = (self.rest, self.blocks) {
            let loaded = blocks.bytes_from(self.rest_end - self.resident.len());
            self.rest = loaded.map_err(|error| IndexError::Load(Box::new(error)))?;
            self.rest_end += self.rest.len();
        }
        match self.rest {
            [] => Err(IndexError::Format("length")),
            _ => Ok(()),
        }
    }

    #[inline]
    pub(super) fn take_bytes(&mut self, len: usize) -> Result<Cow<'a, [u8]>, IndexError> {
        match self.rest.split_off(..len) {
            Some(bytes) => Ok(Cow::Borrowed(bytes)),
            None => self.take_bytes_of_next_blocks(len),
        }
    }

    fn take_bytes_of_next_blocks(&mut self, len: usize) -> Result<Cow<'a, [u8]>, IndexError> {
        let mut bytes = Vec::new();
        while bytes.len() < len {
            self.load_block_if_needed()?;
            let (part, rest) = self.rest.split_at(self.rest.len().min(len - bytes.len()));
            self.rest = rest;
            if part.len() == len {
                return Ok(Cow::Borrowed(part));
            }
            bytes.extend_from_slice(part);
        }
        Ok(Cow::Owned(bytes))
    }

    #[inline]
    pub(super) fn read_u32(&mut self) -> Result<u32, IndexError> {
        let bytes = self.take_bytes(4)?;
        Ok(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
    }

    #[inline]
    pub(super) fn read_varint(&mut self) -> Result<u64, IndexError> {
        match varint::read_varint(self.rest) {
            Ok((value, len)) => {
                self.rest = &self.rest[len..];
                Ok(value)
            }
            Err(_) => self.read_varint_of_next_blocks(),
        }
    }

    fn read_varint_of_next_blocks(&mut self) -> Result<u64, IndexError> {
        let mut bytes = [0; 10];
        for len in 1..=bytes.len() {
            bytes[len - 1] = self.take_bytes(1)?[0];
            match varint::read_varint(&bytes[..len]) {
                Ok((value, _)) => return Ok(value),
                Err(VarintError::Truncated) => {}
                Err(VarintError::Overflow) => break,
            }
        }
        Err(IndexError::Format("varint"))
    }

    #[inline]
    pub(super) fn read_u32_varint(&mut self) -> Result<u32, IndexError> {
        u32::try_from(self.read_varint()?).map_err(|_| IndexError::Format("number"))
    }
}
