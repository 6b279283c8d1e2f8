//! The file `tombstones`: the time ranges that were deleted from the series of a block.

use model::TimeRange;

use super::file::{ReadBuffer, RecordReader};
use super::{BlockError, Problem, corruption_error_at};

const MAGIC: u32 = 0x0130_ba30;
const HEADER_BYTES: usize = 5;

/// The deleted ranges of a block, as sorted (series id, first timestamp, last timestamp) tuples.
#[derive(Debug, Default)]
pub struct Tombstones(Vec<(u64, i64, i64)>);

impl Tombstones {
    /// Parses the contents of a `tombstones` file and verifies its header and checksum.
    pub fn parse(file: &[u8]) -> Result<Self, BlockError> {
        match ReadBuffer::new(file.len() as u64, 0).read_version(&file, MAGIC)? {
            1 => {}
            other => {
                return Err(BlockError::Unsupported {
                    what: "tombstones version",
                    number: other.into(),
                });
            }
        }
        Self::verify_and_parse_tombstones(&file[HEADER_BYTES..])
            .map_err(corruption_error_at(HEADER_BYTES as u64))
    }

    fn verify_and_parse_tombstones(rest: &[u8]) -> Result<Self, Problem> {
        let (body, checksum) = rest.split_last_chunk().ok_or("the file ends too early")?;
        if crc32c::crc32c(body) != u32::from_be_bytes(*checksum) {
            return Err("checksum mismatch");
        }
        let mut fields = RecordReader(body);
        let mut tombstones = Vec::new();
        while !fields.0.is_empty() {
            tombstones.push((
                fields.read_uvarint()?,
                fields.read_varint()?,
                fields.read_varint()?,
            ));
        }
        tombstones.sort_unstable();
        Ok(Self(tombstones))
    }

    /// Returns a predicate for the timestamps that are in `range` and not deleted from series `id`.
    pub fn timestamp_filter(&self, id: u64, range: TimeRange) -> impl Fn(i64) -> bool + '_ {
        let rest = &self.0[self.0.partition_point(|tombstone| tombstone.0 < id)..];
        let series_tombstones = &rest[..rest.partition_point(|tombstone| tombstone.0 == id)];
        move |timestamp| {
            range.contains(timestamp)
                && !series_tombstones
                    .iter()
                    .any(|(_, first, last)| (*first..=*last).contains(&timestamp))
        }
    }
}
