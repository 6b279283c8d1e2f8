//! The layout of a cold day file: its skeleton on disk, and the parts of its object.

use std::ops::Range;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

use super::layout::{FileDirectory, TRAILER_BYTES};
use super::{DayFile, FileId, FileRecord, VERSION};
use crate::StorageError;
use crate::codec::{DecodeError, Reader, decode_checksummed_record, encode_checksummed_record};
use crate::cold::{ColdError, ColdObject, ColdRead, PART_BYTES};
use crate::kv::Files;

/// The size of the block that ends a skeleton: version, checksum and a [`ColdRecord`].
const LAST_BLOCK_BYTES: u64 = 61;

/// What a skeleton lacks, and where that is. It ends the skeleton, which makes the skeleton's hash
/// depend on the samples, and is repeated in the file record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ColdRecord {
    pub(crate) whole: FileId,
    owner: u64,
    nonce: u64,
    /// The offsets in the whole file at which the blocks of samples begin and end.
    gap: (u64, u64),
}

impl ColdRecord {
    pub(super) fn encode_into(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.whole.hash.to_le_bytes());
        for number in [
            self.whole.size,
            self.owner,
            self.nonce,
            self.gap.0,
            self.gap.1,
        ] {
            out.extend_from_slice(&number.to_le_bytes());
        }
    }

    pub(super) fn decode_from(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let record = Self {
            whole: FileId {
                hash: reader.read_u128()?,
                size: reader.read_u64()?,
            },
            owner: reader.read_u64()?,
            nonce: reader.read_u64()?,
            gap: (reader.read_u64()?, reader.read_u64()?),
        };
        if !(record.gap.0..record.whole.size).contains(&record.gap.1) {
            return Err(reader.invalid_field("range of samples"));
        }
        Ok(record)
    }

    /// Reads the record at the end of a day file. Returns `None` unless it is an intact skeleton.
    pub(crate) fn read_from_skeleton(files: &dyn Files, name: &str, size: u64) -> Option<Self> {
        let offset = size.checked_sub(LAST_BLOCK_BYTES)?;
        let block = files
            .read_range(name, offset, LAST_BLOCK_BYTES as usize, 0)
            .ok()?;
        Self::decode_from(&mut Reader::new(
            decode_checksummed_record(VERSION, &block).ok()?,
        ))
        .ok()
    }

    /// Returns whether the skeleton lacks the byte at `offset` of the whole file.
    pub(super) fn lacks(&self, offset: u64) -> bool {
        (self.gap.0..self.gap.1).contains(&offset)
    }

    /// Converts an offset in the whole file to one in the skeleton.
    pub(super) fn local_offset(&self, offset: u64) -> u64 {
        offset - (offset.clamp(self.gap.0, self.gap.1) - self.gap.0)
    }
}

impl FileDirectory {
    /// Returns the offsets at which the checksummed blocks of a whole file of `size` bytes end,
    /// from the first one that ends after `offset`. The directory and the trailer are blocks too.
    pub(super) fn block_ends_after(&self, offset: u64, size: u64) -> impl Iterator<Item = u64> {
        let first = self.block_ends.partition_point(|(_, end)| *end <= offset);
        let ends = self.block_ends[first..].iter().map(|(_, end)| *end);
        ends.chain([size - TRAILER_BYTES as u64, size])
            .filter(move |end| *end > offset)
    }

    /// Returns the offset at which a part of the object begins: that of its first block.
    pub(super) fn part_start(&self, part: u64, size: u64) -> u64 {
        let Some(before) = (part * PART_BYTES).checked_sub(1) else {
            return 0;
        };
        self.block_ends_after(before, size).next().unwrap_or(size)
    }

    /// Verifies the checksums of `bytes`, which must be the whole blocks in `range` of a file of
    /// `size` bytes.
    pub(super) fn verify_blocks(
        &self,
        bytes: &[u8],
        range: &Range<u64>,
        size: u64,
    ) -> Result<(), String> {
        if bytes.len() as u64 != range.end - range.start {
            return Err("has the wrong size".to_owned());
        }
        let mut rest = bytes;
        let mut start = range.start;
        let ends = self.block_ends_after(start, size);
        for end in ends.take_while(|end| *end <= range.end) {
            let block;
            (block, rest) = rest.split_at((end - start) as usize);
            decode_checksummed_record(VERSION, block)
                .map_err(|error| format!("is corrupt at offset {start} of the file: {error}"))?;
            start = end;
        }
        Ok(())
    }
}

impl DayFile {
    /// Returns the hash and size of the day file with its samples.
    pub(crate) fn whole_id(&self) -> FileId {
        self.record.cold.map_or(self.record.id, |cold| cold.whole)
    }

    /// Returns the object that has the samples, if the file is cold.
    pub(crate) fn cold_object(&self) -> Option<ColdObject> {
        self.record.cold.map(|cold| ColdObject {
            owner: cold.owner,
            shard: self.record.inherited.unwrap_or(self.shard.shard),
            day: self.day,
            file: cold.whole,
            nonce: cold.nonce,
        })
    }

    /// Returns the offsets in the whole file of a part of its object.
    pub(crate) fn part_range(&self, part: u64) -> Result<Range<u64>, StorageError> {
        let (directory, size) = (self.get_or_load_block_directory()?, self.whole_id().size);
        Ok(directory.part_start(part, size)..directory.part_start(part + 1, size))
    }

    /// Writes the skeleton of this whole file to the new file `name`, and returns its record.
    pub(crate) fn write_skeleton(
        &self,
        object: &ColdObject,
        name: &str,
    ) -> Result<FileRecord, StorageError> {
        let directory = self.get_or_load_block_directory()?;
        let start_of_record = |record: u32| {
            let block = directory.record_and_byte_ranges_of_block(directory.block_index_of(record));
            block.and_then(|(records, bytes)| (records.start == record).then_some(bytes.start))
        };
        // Each series has one record, and the series table follows the last of them.
        let gap = directory.pages.first().and_then(|(_, table)| {
            start_of_record(table.checked_sub(directory.n_series)?).zip(start_of_record(*table))
        });
        let cold = ColdRecord {
            whole: self.record.id,
            owner: object.owner,
            nonce: object.nonce,
            gap: gap.ok_or_else(|| self.report_corruption(&"its samples begin within a block"))?,
        };

        let mut hasher = Xxh3::new();
        let mut size = 0;
        let mut append = |bytes: &[u8]| {
            hasher.update(bytes);
            size += bytes.len() as u64;
            let appended = self.shard.files.append(name, bytes);
            appended.map_err(|error| StorageError::from_io_error(format!("write {name}"), &error))
        };
        for (start, end) in [(0, cold.gap.0), (cold.gap.1, cold.whole.size)] {
            for offset in (start..end).step_by(PART_BYTES as usize) {
                append(&self.read_checksum_verified_bytes(offset, PART_BYTES.min(end - offset))?)?;
            }
        }
        let mut last_block = Vec::new();
        cold.encode_into(&mut last_block);
        append(&encode_checksummed_record(VERSION, &last_block))?;

        let hash = hasher.digest128();
        Ok(FileRecord {
            id: FileId { hash, size },
            cold: Some(cold),
            ..self.record
        })
    }

    /// Reads a whole part of `object`, and passes it to `verify`, which returns what is wrong.
    fn download_part(
        &self,
        object: &ColdObject,
        part: u64,
        mut verify: impl FnMut(&[u8]) -> Result<(), String>,
    ) -> Result<Vec<u8>, ColdError> {
        let key = object.part_key(part);
        let mut downloaded = Vec::new();
        let receive = |_, bytes: Bytes| {
            let key = key.clone();
            verify(&bytes).map_err(|problem| ColdError::BadObject { key, problem })?;
            downloaded = bytes.to_vec();
            Ok(())
        };
        let (key, range) = (key.clone(), None);
        (self.shard.cold).read_from_bucket(&[ColdRead { key, range }], None, receive)?;
        Ok(downloaded)
    }

    /// Reads a part of `object`, and verifies its blocks.
    pub(crate) fn download_verified_part(
        &self,
        object: &ColdObject,
        part: u64,
    ) -> Result<Vec<u8>, ColdError> {
        let (directory, range) = (self.get_or_load_block_directory()?, self.part_range(part)?);
        self.download_part(object, part, |bytes| {
            directory.verify_blocks(bytes, &range, object.file.size)
        })
    }

    /// Passes the parts of `object` to `receive` in order, and fails instead of passing the last one
    /// if the file's hash is wrong. It does not read the local file, which may be corrupt.
    pub(crate) fn download_object(
        &self,
        object: &ColdObject,
        mut receive: impl FnMut(&[u8]) -> Result<(), StorageError>,
    ) -> Result<(), ColdError> {
        let mut hasher = Xxh3::new();
        let parts = object.file.size.div_ceil(PART_BYTES);
        for part in 0..parts {
            receive(&self.download_part(object, part, |bytes| {
                hasher.update(bytes);
                if part + 1 == parts && hasher.digest128() != object.file.hash {
                    return Err("or an earlier part does not match the file's hash".to_owned());
                }
                Ok(())
            })?)?;
        }
        Ok(())
    }
}
