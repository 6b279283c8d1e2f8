//! Locates the blocks of a day file. A file of a large shard has tens of thousands, and a query
//! reads hundreds of files, so the table stays encoded and a reader keeps only a window of it.

use std::ops::Range;

use super::DayFile;
use crate::StorageError;
use crate::codec::{DecodeError, Reader, put_varint};

/// The distance in blocks between the points at which decoding can begin.
const CHECKPOINT_BLOCKS: usize = 64;
const WINDOW_BLOCKS: usize = 128;

/// The records of a block, and its offsets in the whole file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Block {
    pub(super) records: Range<u32>,
    pub(super) bytes: Range<u64>,
}

/// Where a block begins: among the records, in the file, and in the encoded table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Checkpoint {
    record: u32,
    offset: u64,
    position: usize,
}

/// The number of records and of bytes of each block, as in the file's directory.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct BlockTable {
    encoded: Vec<u8>,
    checkpoints: Vec<Checkpoint>,
    len: usize,
    end: Checkpoint,
}

impl BlockTable {
    /// Adds a block that ends before `record`, at `offset`.
    pub(super) fn push(&mut self, record: u32, offset: u64) {
        let (records, bytes) = (record - self.end.record, offset - self.end.offset);
        put_varint(&mut self.encoded, records.into());
        put_varint(&mut self.encoded, bytes);
        self.advance(records, bytes, self.encoded.len());
    }

    fn advance(&mut self, records: u32, bytes: u64, position: usize) {
        if self.len.is_multiple_of(CHECKPOINT_BLOCKS) {
            self.checkpoints.push(self.end);
        }
        self.len += 1;
        self.end = Checkpoint {
            record: self.end.record.saturating_add(records),
            offset: self.end.offset.saturating_add(bytes),
            position,
        };
    }

    pub(super) fn encode_into(&self, out: &mut Vec<u8>) {
        put_varint(out, self.len as u64);
        out.extend_from_slice(&self.encoded);
    }

    /// Decodes a table whose blocks must end at the offset `end`.
    pub(super) fn decode_from(reader: &mut Reader<'_>, end: u64) -> Result<Self, DecodeError> {
        let mut table = Self::default();
        let count = reader.read_count(2)?;
        let encoded = reader.remaining_bytes();
        for _ in 0..count {
            let (records, bytes) = (reader.read_varint32("records")?, reader.read_varint()?);
            table.advance(records, bytes, encoded.len() - reader.remaining_len());
        }
        if table.end.offset != end {
            return Err(reader.invalid_field("block lengths"));
        }
        table.encoded = encoded[..table.end.position].to_vec();
        Ok(table)
    }

    /// Returns the blocks from the last checkpoint that satisfies `is_before`.
    fn iter_from(&self, is_before: impl FnMut(&Checkpoint) -> bool) -> Blocks<'_> {
        let count = self.checkpoints.partition_point(is_before);
        let start = self.checkpoints[..count]
            .last()
            .copied()
            .unwrap_or_default();
        Blocks {
            reader: Reader::new(&self.encoded[start.position..]),
            record: start.record,
            offset: start.offset,
        }
    }

    /// Returns the blocks from the one with `record` on.
    pub(super) fn iter_from_record(&self, record: u32) -> impl Iterator<Item = Block> {
        (self.iter_from(|start| start.record <= record))
            .skip_while(move |block| block.records.end <= record)
    }

    /// Returns the blocks from the one with the byte at `offset` on.
    pub(super) fn iter_from_offset(&self, offset: u64) -> impl Iterator<Item = Block> {
        (self.iter_from(|start| start.offset <= offset))
            .skip_while(move |block| block.bytes.end <= offset)
    }

    /// Returns the offset at which the last block ends.
    pub(super) fn end_offset(&self) -> u64 {
        self.end.offset
    }

    /// Returns the number of records in all blocks.
    pub(super) fn end_record(&self) -> u32 {
        self.end.record
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.encoded.capacity() + self.checkpoints.capacity() * size_of::<Checkpoint>()
    }
}

struct Blocks<'a> {
    reader: Reader<'a>,
    record: u32,
    offset: u64,
}

impl Iterator for Blocks<'_> {
    type Item = Block;

    fn next(&mut self) -> Option<Block> {
        let (record, offset) = (self.record, self.offset);
        self.record = record.saturating_add(self.reader.read_varint().ok()? as u32);
        self.offset = offset.saturating_add(self.reader.read_varint().ok()?);
        Some(Block {
            records: record..self.record,
            bytes: offset..self.offset,
        })
    }
}

/// Consecutive blocks of a file, from the last one that was not among them.
#[derive(Debug, Default)]
pub(super) struct BlockWindow(Vec<Block>);

impl BlockWindow {
    /// Returns a window with only the block of `record`, for a caller that has the table at hand.
    pub(super) fn of_record(table: &BlockTable, record: u32) -> Self {
        Self(Vec::from_iter(table.iter_from_record(record).next()))
    }

    /// Returns the block of `file` that has `record`, and some of the following ones.
    pub(super) fn locate(&mut self, file: &DayFile, record: u32) -> Result<&[Block], StorageError> {
        let known = self.0.first().zip(self.0.last());
        if known
            .is_none_or(|(first, last)| !(first.records.start..last.records.end).contains(&record))
        {
            let directory = file.get_or_load_block_directory()?;
            self.0.clear();
            (self.0).extend(
                directory
                    .blocks
                    .iter_from_record(record)
                    .take(WINDOW_BLOCKS),
            );
        }
        let position = self.0.partition_point(|block| block.records.end <= record);
        match &self.0[position..] {
            [] => Err(file.report_corruption(&"a record is missing")),
            blocks => Ok(blocks),
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.capacity() * size_of::<Block>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_record_and_offset_is_found_in_its_block_in_a_few_bytes_per_block() {
        let (mut table, mut blocks, mut last) =
            (BlockTable::default(), Vec::new(), Block::default());
        for number in 0..1000 {
            last = Block {
                records: last.records.end..last.records.end + 1 + number % 7,
                bytes: last.bytes.end..last.bytes.end + 9000 + u64::from(number),
            };
            table.push(last.records.end, last.bytes.end);
            blocks.push(last.clone());
        }
        let mut encoded = Vec::new();
        table.encode_into(&mut encoded);
        assert!(BlockTable::decode_from(&mut Reader::new(&encoded), 1).is_err());
        let decoded = BlockTable::decode_from(&mut Reader::new(&encoded), last.bytes.end).unwrap();
        assert!(decoded == table && decoded.memory_bytes() < 4 * blocks.len());

        for block in &blocks {
            for record in block.records.clone() {
                assert_eq!(table.iter_from_record(record).next().as_ref(), Some(block));
            }
            for offset in [block.bytes.start, block.bytes.end - 1] {
                assert_eq!(table.iter_from_offset(offset).next().as_ref(), Some(block));
            }
        }
        assert_eq!(table.iter_from_record(last.records.end).next(), None);
    }
}
