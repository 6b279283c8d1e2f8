//! Reads chunks from a segment file in `chunks/`.

use model::seam::SeriesData;

use super::file::{ReadAt, ReadBuffer};
use super::{BlockError, decode_tsdb_chunk};

const MAGIC: u32 = 0x85bd_40dd;
/// The read-ahead size in bytes. The chunks of a series are consecutive, and this covers a few
/// hours of them.
const READ_AHEAD: u64 = 2 << 10;

/// A reader for one segment file in the `chunks/` directory of a block.
#[derive(Debug)]
pub struct Segment<F> {
    file: F,
    buffer: ReadBuffer,
}

impl<F: ReadAt> Segment<F> {
    /// Opens a segment and checks its header.
    pub fn open(file: F) -> Result<Self, BlockError> {
        let mut buffer = ReadBuffer::new(file.size()?, READ_AHEAD);
        match buffer.read_version(&file, MAGIC)? {
            1 => Ok(Self { file, buffer }),
            other => Err(BlockError::Unsupported {
                what: "segment version",
                number: other.into(),
            }),
        }
    }

    /// Verifies the checksum of the chunk at `offset` and decodes it with [`decode_tsdb_chunk`].
    pub fn read_chunk(
        &mut self,
        offset: u32,
        limit: usize,
        keep: &dyn Fn(i64) -> bool,
        into: &mut SeriesData,
    ) -> Result<(), BlockError> {
        let (length, body) = self.buffer.read_varint(&self.file, offset.into())?;
        // The stored length of a chunk excludes its encoding byte.
        let chunk =
            self.buffer
                .read_checksummed_record(&self.file, body, length.saturating_add(1))?;
        decode_tsdb_chunk(chunk[0].into(), &chunk[1..], limit, keep, into).map_err(|error| {
            match error {
                BlockError::Corrupt { problem, .. } => BlockError::Corrupt {
                    offset: offset.into(),
                    problem,
                },
                other => other,
            }
        })
    }
}
