//! The layout of a cold day file: its skeleton on disk, and the parts of its object.

use std::ops::Range;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

use super::layout::{FileDirectory, TRAILER_BYTES, decode_day_file_trailer};
use super::{DayFile, FileId, FileRecord, VERSION};
use crate::StorageError;
use crate::codec::{DecodeError, Reader, decode_checksummed_record, encode_checksummed_record};
use crate::cold::{ColdAccess, ColdError, ColdObject, ColdRead, PART_BYTES};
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

    /// Converts an offset in the skeleton to one in the whole file.
    pub(super) fn whole_offset(&self, offset: u64) -> u64 {
        offset + u64::from(offset >= self.gap.0) * (self.gap.1 - self.gap.0)
    }
}

impl FileDirectory {
    /// Returns the offsets at which the checksummed blocks of a whole file of `size` bytes end,
    /// from the first one that ends after `offset`. The directory and the trailer are blocks too.
    pub(super) fn block_ends_after(&self, offset: u64, size: u64) -> impl Iterator<Item = u64> {
        let blocks = self.blocks.iter_from_offset(offset);
        let ends = blocks.map(|block| block.bytes.end);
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

    /// Returns the offsets at which the blocks in `range` of a file of `size` bytes begin and end.
    pub(super) fn block_bounds(&self, range: &Range<u64>, size: u64) -> Vec<u64> {
        let ends = self.block_ends_after(range.start, size);
        let ends = ends.take_while(|end| *end <= range.end);
        [range.start].into_iter().chain(ends).collect()
    }

    /// Writes the skeleton of the file that `object` is a copy of to the new file `name`, and returns
    /// its id and its last block. `read` returns verified blocks of the part with the given number.
    pub(super) fn write_skeleton(
        &self,
        object: &ColdObject,
        (files, name): (&dyn Files, &str),
        mut read: impl FnMut(u64, Range<u64>) -> Result<Vec<u8>, ColdError>,
    ) -> Result<(FileId, ColdRecord), ColdError> {
        let gap = self.sample_byte_range().ok_or_else(|| {
            StorageError::corrupt(object.part_key(0), "its samples begin within a block")
        })?;
        let cold = ColdRecord {
            whole: object.file,
            owner: object.owner,
            nonce: object.nonce,
            gap: (gap.start, gap.end),
        };

        let mut hasher = Xxh3::new();
        let mut size = 0;
        let mut append = |bytes: &[u8]| {
            hasher.update(bytes);
            size += bytes.len() as u64;
            let appended = files.append(name, bytes);
            appended.map_err(|error| StorageError::from_io_error(format!("write {name}"), &error))
        };
        for kept in [0..gap.start, gap.end..object.file.size] {
            for part in 0..object.file.size.div_ceil(PART_BYTES) {
                let [start, end] = [part, part + 1].map(|it| self.part_start(it, object.file.size));
                let range = start.max(kept.start)..end.min(kept.end);
                if !range.is_empty() {
                    append(&read(part, range)?)?;
                }
            }
        }
        let mut last_block = Vec::new();
        cold.encode_into(&mut last_block);
        append(&encode_checksummed_record(VERSION, &last_block))?;
        let hash = hasher.digest128();
        Ok((FileId { hash, size }, cold))
    }
}

/// Verifies the checksums of `bytes`, which must be the blocks between the offsets `bounds`.
pub(super) fn verify_blocks(bytes: &[u8], bounds: &[u64]) -> Result<(), String> {
    let position = |offset: u64| (offset - bounds[0]) as usize;
    if bytes.len() != position(bounds[bounds.len() - 1]) {
        return Err("has the wrong size".to_owned());
    }
    for block in bounds.windows(2) {
        decode_checksummed_record(VERSION, &bytes[position(block[0])..position(block[1])])
            .map_err(|error| format!("is corrupt at offset {} of the file: {error}", block[0]))?;
    }
    Ok(())
}

impl DayFile {
    /// Returns the hash and size of the day file with its samples.
    pub(crate) fn whole_id(&self) -> FileId {
        self.record.cold.map_or(self.record.id, |cold| cold.whole)
    }

    pub(crate) fn shard_of_object(&self) -> model::ShardId {
        self.record.inherited.unwrap_or(self.shard.shard)
    }

    /// Returns the object that has the samples, if the file is cold.
    pub(crate) fn cold_object(&self) -> Option<ColdObject> {
        self.record.cold.map(|cold| ColdObject {
            owner: cold.owner,
            shard: self.shard_of_object(),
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
    ) -> Result<FileRecord, ColdError> {
        let read = |_, range: Range<u64>| {
            Ok(self.read_checksum_verified_bytes(range.start, range.end - range.start)?)
        };
        let directory = self.get_or_load_block_directory()?;
        let (id, cold) = directory.write_skeleton(object, (&*self.shard.files, name), read)?;
        Ok(FileRecord {
            id,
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
        let bounds = directory.block_bounds(&range, object.file.size);
        drop(directory);
        self.download_part(object, part, |bytes| verify_blocks(bytes, &bounds))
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

/// Writes the skeleton of `object`, whose parts have the sizes `parts`, to the new file `name`. It
/// downloads no samples.
pub(crate) fn download_skeleton(
    access: &ColdAccess,
    (object, parts): (&ColdObject, &[u64]),
    target: (&dyn Files, &str),
) -> Result<(), ColdError> {
    let size = object.file.size;
    let bad = |part: u64, problem: String| ColdError::BadObject {
        key: object.part_key(part),
        problem,
    };
    let read = |range: Range<u64>| {
        let (mut bytes, mut start) = (Vec::new(), 0);
        for (part, len) in (0..).zip(parts) {
            let within = |offset: u64| offset.clamp(start, start + len) - start;
            let (key, range) = (
                object.part_key(part),
                within(range.start)..within(range.end),
            );
            let reads = (!range.is_empty()).then_some(ColdRead {
                key,
                range: Some(range),
            });
            access.read_from_bucket(reads.as_slice(), None, |_, received| {
                bytes.extend_from_slice(&received);
                Ok(())
            })?;
            start += len;
        }
        Ok::<_, ColdError>(bytes)
    };

    let end = size.saturating_sub(TRAILER_BYTES as u64);
    let corrupt = |error: DecodeError| bad(end / PART_BYTES, format!("is corrupt: {error}"));
    let trailer = decode_day_file_trailer(&read(end..size)?).map_err(corrupt)?;
    let directory = FileDirectory::decode(&read(trailer.0..end)?, trailer).map_err(corrupt)?;
    let written = directory.write_skeleton(object, target, |part, range| {
        let (bounds, bytes) = (directory.block_bounds(&range, size), read(range)?);
        verify_blocks(&bytes, &bounds).map_err(|problem| bad(part, problem))?;
        Ok(bytes)
    });
    written.map(drop)
}
