//! A file of `chunks/`.

use model::seam::SeriesData;

use super::file::{ReadAt, ReadBuffer};
use super::{BlockError, decode_chunk};

const MAGIC: u32 = 0x85bd_40dd;
/// The chunks of a series follow each other, and this covers those of a few hours.
const READ_AHEAD: u64 = 2 << 10;

/// An open segment.
#[derive(Debug)]
pub struct Segment<F> {
    file: F,
    buffer: ReadBuffer,
}

impl<F: ReadAt> Segment<F> {
    /// Checks the header.
    pub fn open(file: F) -> Result<Self, BlockError> {
        let mut buffer = ReadBuffer::new(file.size()?, READ_AHEAD);
        match buffer.version(&file, MAGIC)? {
            1 => Ok(Self { file, buffer }),
            other => Err(BlockError::Unsupported { what: "segment version", number: other.into() }),
        }
    }

    /// Checks the chunk at `offset` and decodes it as [`decode_chunk`] does.
    pub fn read(
        &mut self,
        offset: u32,
        limit: usize,
        keep: &dyn Fn(i64) -> bool,
        into: &mut SeriesData,
    ) -> Result<(), BlockError> {
        let (length, body) = self.buffer.varint(&self.file, offset.into())?;
        // The length does not count the encoding.
        let chunk = self.buffer.checked(&self.file, body, length.saturating_add(1))?;
        decode_chunk(chunk[0].into(), &chunk[1..], limit, keep, into).map_err(|error| match error {
            BlockError::Corrupt { problem, .. } => BlockError::Corrupt { offset: offset.into(), problem },
            other => other,
        })
    }
}
