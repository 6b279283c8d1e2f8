//! Segment files of the queue, with increasing numbers; each can be read on its own.
//!
//! A segment begins with [`MAGIC`] and its creation time (i64, ms). Each record that follows has
//! the payload length (u32), the CRC-32C of everything after the checksum (u32), the number of
//! samples before it since the queue began (u64), its own number of samples (u32), and the payload.
//! All numbers are little-endian. A segment ends at the first incomplete record: data that was not
//! on disk at a power cut was never acknowledged.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// The magic bytes at the start of a segment; the digit is the format version.
const MAGIC: [u8; 8] = *b"isoremo1";
/// The size of the segment header in bytes.
pub(crate) const HEADER_BYTES: u64 = 16;
/// The size in bytes of the header before each record's payload.
pub(crate) const RECORD_HEADER_BYTES: usize = 20;
/// The number of bytes read at a time, unless a single record is longer.
const CHUNK_BYTES: u64 = 256 << 10;
/// The maximum size of a record in bytes: the largest write request, plus room for its series
/// definitions.
const MAX_RECORD_BYTES: u64 = 256 << 20;

const SUFFIX: &str = ".segment";

/// A position in the on-disk remote write queue: a segment and a byte offset in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    /// The number of the segment file.
    pub(crate) segment: u64,
    /// The offset in bytes from the start of the segment.
    pub(crate) offset: u64,
}

/// Returns the path of the segment file with the given number.
pub(crate) fn queue_segment_file_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}{SUFFIX}"))
}

/// Returns the numbers of all segment files in `dir`, in ascending order.
pub(crate) fn list_segment_numbers(dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_suffix(SUFFIX));
        numbers.extend(number.and_then(|hex| u64::from_str_radix(hex, 16).ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Creates segment `number` with the creation time `now` (ms). The segment is on disk when this
/// returns.
pub(crate) fn create_segment_file(dir: &Path, number: u64, now: i64) -> io::Result<File> {
    let file = File::create(queue_segment_file_path(dir, number))?;
    file.write_all_at(&MAGIC, 0)?;
    file.write_all_at(&now.to_le_bytes(), MAGIC.len() as u64)?;
    file.sync_all()?;
    File::open(dir)?.sync_all()?;
    Ok(file)
}

/// Reads a segment's creation time in milliseconds. Fails if the file is not a segment of this
/// format version.
pub(crate) fn read_segment_creation_time(file: &File) -> io::Result<i64> {
    let mut header = [0; HEADER_BYTES as usize];
    file.read_exact_at(&mut header, 0)?;
    let (magic, time) = header.split_at(MAGIC.len());
    if magic != MAGIC {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "unsupported segment version",
        ));
    }
    Ok(time.try_into().map_or(0, i64::from_le_bytes))
}

/// Fills in the record header in the `RECORD_HEADER_BYTES` bytes reserved at the start of `record`.
pub(crate) fn write_record_header(record: &mut [u8], samples_before: u64, samples: u32) {
    let length = (record.len() - RECORD_HEADER_BYTES) as u32;
    record[..4].copy_from_slice(&length.to_le_bytes());
    record[8..16].copy_from_slice(&samples_before.to_le_bytes());
    record[16..20].copy_from_slice(&samples.to_le_bytes());
    let checksum = crc32c::crc32c(&record[8..]);
    record[4..8].copy_from_slice(&checksum.to_le_bytes());
}

/// The header fields and location of a record that was read from a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// The position at which the record starts.
    pub(crate) position: Position,
    /// The number of samples before this record since the queue was created.
    pub(crate) samples_before: u64,
    /// The number of samples in the record.
    pub(crate) samples: u32,
    /// The byte range of the record's payload in [`Chunk::bytes`].
    pub(crate) payload: Range<usize>,
}

impl Record {
    /// Returns the position at which the next record starts.
    pub(crate) fn end_position(&self) -> Position {
        Position {
            offset: self.position.offset + (RECORD_HEADER_BYTES + self.payload.len()) as u64,
            ..self.position
        }
    }
}

/// Consecutive queue records that were read from a segment in one read, with their bytes.
#[derive(Debug, Default)]
pub(crate) struct Chunk {
    pub(crate) bytes: Vec<u8>,
    pub(crate) records: Vec<Record>,
    /// The offset in the segment at which the next chunk starts.
    pub(crate) next_offset: u64,
}

/// Reads a chunk of complete records from segment `number`, starting at offset `from`. The chunk
/// has no records if no complete record follows before `end`.
pub(crate) fn read_segment_records(
    file: &File,
    number: u64,
    from: u64,
    end: u64,
) -> io::Result<Chunk> {
    let mut chunk = Chunk {
        next_offset: from,
        ..Chunk::default()
    };
    let remaining = end.saturating_sub(from);
    let mut length = remaining.min(CHUNK_BYTES);

    loop {
        chunk.bytes.resize(length as usize, 0);
        file.read_exact_at(&mut chunk.bytes, from)?;
        let mut offset = 0;
        while let Some(record) = parse_segment_record(
            &chunk.bytes,
            offset,
            Position {
                segment: number,
                offset: from + offset as u64,
            },
        ) {
            offset = record.payload.end;
            chunk.records.push(record);
        }
        chunk.next_offset = from + offset as u64;

        let first_record_len = chunk
            .bytes
            .first_chunk()
            .map(|length| u64::from(u32::from_le_bytes(*length)) + RECORD_HEADER_BYTES as u64);
        match first_record_len {
            // The first record is longer than the bytes that were read, so read it in full.
            Some(first_record_len)
                if chunk.records.is_empty()
                    && first_record_len > length
                    && first_record_len <= remaining.min(MAX_RECORD_BYTES) =>
            {
                length = first_record_len;
            }
            _ => return Ok(chunk),
        }
    }
}

/// Parses the record at `start` of `bytes`. Returns `None` if it is incomplete or its checksum does
/// not match.
fn parse_segment_record(bytes: &[u8], start: usize, position: Position) -> Option<Record> {
    let rest = &bytes[start..];
    let u32_at = |from: usize| Some(u32::from_le_bytes(*rest.get(from..)?.first_chunk()?));
    let end = RECORD_HEADER_BYTES + u32_at(0)? as usize;
    let is_intact = crc32c::crc32c(rest.get(8..end)?) == u32_at(4)?;
    let samples_before = u64::from_le_bytes(*rest.get(8..)?.first_chunk()?);
    let payload = start + RECORD_HEADER_BYTES..start + end;
    is_intact.then_some(Record {
        position,
        samples_before,
        samples: u32_at(16)?,
        payload,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_segment_record(file: &File, offset: u64, payload: &[u8], samples_before: u64) -> u64 {
        let mut record = vec![0; RECORD_HEADER_BYTES];
        record.extend_from_slice(payload);
        write_record_header(&mut record, samples_before, 1);
        file.write_all_at(&record, offset).unwrap();
        offset + record.len() as u64
    }

    #[test]
    fn reading_stops_at_the_first_truncated_or_corrupt_record() {
        let dir = tempfile::tempdir().unwrap();
        create_segment_file(dir.path(), 3, 77).unwrap();
        assert_eq!(list_segment_numbers(dir.path()).unwrap(), [3]);
        let file = File::options()
            .read(true)
            .write(true)
            .open(queue_segment_file_path(dir.path(), 3))
            .unwrap();
        assert_eq!(read_segment_creation_time(&file).unwrap(), 77);

        let long = vec![9; 2 * CHUNK_BYTES as usize];
        let first = write_segment_record(&file, HEADER_BYTES, b"one", 0);
        let second = write_segment_record(&file, first, &long, 1);
        let third = write_segment_record(&file, second, b"three", 2);

        let payloads = |from, end| {
            let chunk = read_segment_records(&file, 3, from, end).unwrap();
            let payload_of = |record: &Record| chunk.bytes[record.payload.clone()].to_vec();
            (
                chunk.records.iter().map(payload_of).collect::<Vec<_>>(),
                chunk.next_offset,
            )
        };

        assert_eq!(
            payloads(HEADER_BYTES, third),
            (vec![b"one".to_vec()], first)
        );
        assert_eq!(payloads(first, third), (vec![long], second));
        assert_eq!(payloads(second, third - 1), (vec![], second), "truncated");
        file.write_all_at(b"x", third - 1).unwrap();
        assert_eq!(payloads(second, third), (vec![], second), "corrupt");
    }
}
