//! Segment files of the queue, with increasing numbers; each can be read on its own.
//!
//! A segment begins with [`MAGIC`] and its creation time (i64, ms). Each record that follows has the payload length (u32),
//! the CRC-32C of everything after the checksum (u32), the number of samples before it since the queue began (u64), its own
//! number of samples (u32), and the payload. All numbers are little-endian. A segment ends at the first incomplete record:
//! data that was not on disk at a power cut was never acknowledged.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// What a segment begins with; the digit is the version.
const MAGIC: [u8; 8] = *b"isoremo1";
/// Bytes before the first record.
pub(crate) const HEADER: u64 = 16;
/// Bytes before a record's payload.
pub(crate) const FRAME: usize = 20;
/// Bytes that are read at a time, if no single record is longer.
const CHUNK: u64 = 256 << 10;
/// No record is longer: what a write request may hold, with room for its series.
const MAX_RECORD: u64 = 256 << 20;

const SUFFIX: &str = ".segment";

/// A place in the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    /// The segment's number.
    pub(crate) segment: u64,
    /// Bytes from its beginning.
    pub(crate) offset: u64,
}

/// The file of segment `number`.
pub(crate) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}{SUFFIX}"))
}

/// The numbers of all segments, ascending.
pub(crate) fn list(dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_suffix(SUFFIX));
        numbers.extend(number.and_then(|hex| u64::from_str_radix(hex, 16).ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Begins segment `number` at `now` (ms). It is on the disk when this returns.
pub(crate) fn create(dir: &Path, number: u64, now: i64) -> io::Result<File> {
    let file = File::create(path(dir, number))?;
    file.write_all_at(&MAGIC, 0)?;
    file.write_all_at(&now.to_le_bytes(), MAGIC.len() as u64)?;
    file.sync_all()?;
    File::open(dir)?.sync_all()?;
    Ok(file)
}

/// When a segment was begun, ms. Fails on a file that is none of this version.
pub(crate) fn begun(file: &File) -> io::Result<i64> {
    let mut header = [0; HEADER as usize];
    file.read_exact_at(&mut header, 0)?;
    let (magic, time) = header.split_at(MAGIC.len());
    if magic != MAGIC {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "unsupported segment version"));
    }
    Ok(time.try_into().map_or(0, i64::from_le_bytes))
}

/// Fills the `FRAME` bytes that stand free at the beginning of `record`.
pub(crate) fn seal(record: &mut [u8], before: u64, samples: u32) {
    let length = (record.len() - FRAME) as u32;
    record[..4].copy_from_slice(&length.to_le_bytes());
    record[8..16].copy_from_slice(&before.to_le_bytes());
    record[16..20].copy_from_slice(&samples.to_le_bytes());
    let sum = crc32c::crc32c(&record[8..]);
    record[4..8].copy_from_slice(&sum.to_le_bytes());
}

/// A record as it was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// Where it begins.
    pub(crate) at: Position,
    /// Samples before it since the queue began.
    pub(crate) before: u64,
    /// Samples in it.
    pub(crate) samples: u32,
    /// Its payload in the bytes that were read with it.
    pub(crate) payload: Range<usize>,
}

impl Record {
    /// Where the next one begins.
    pub(crate) fn end(&self) -> Position {
        Position { offset: self.at.offset + (FRAME + self.payload.len()) as u64, ..self.at }
    }
}

/// Records that were read together.
#[derive(Debug, Default)]
pub(crate) struct Chunk {
    pub(crate) bytes: Vec<u8>,
    pub(crate) records: Vec<Record>,
    /// Where the next one begins.
    pub(crate) next: u64,
}

/// The whole records of segment `number` from `from` on, some at a time; none where no whole one follows before `end`.
pub(crate) fn read(file: &File, number: u64, from: u64, end: u64) -> io::Result<Chunk> {
    let mut chunk = Chunk { next: from, ..Chunk::default() };
    let left = end.saturating_sub(from);
    let mut length = left.min(CHUNK);
    loop {
        chunk.bytes.resize(length as usize, 0);
        file.read_exact_at(&mut chunk.bytes, from)?;
        let mut at = 0;
        while let Some(record) =
            record(&chunk.bytes, at, Position { segment: number, offset: from + at as u64 })
        {
            at = record.payload.end;
            chunk.records.push(record);
        }
        chunk.next = from + at as u64;
        let whole =
            chunk.bytes.first_chunk().map(|length| u64::from(u32::from_le_bytes(*length)) + FRAME as u64);
        match whole {
            // One record that is longer than what was read.
            Some(whole) if chunk.records.is_empty() && whole > length && whole <= left.min(MAX_RECORD) => {
                length = whole;
            }
            _ => return Ok(chunk),
        }
    }
}

/// The record at `start` of `bytes`, if it is whole.
fn record(bytes: &[u8], start: usize, at: Position) -> Option<Record> {
    let rest = &bytes[start..];
    let number = |from: usize| Some(u32::from_le_bytes(*rest.get(from..)?.first_chunk()?));
    let end = FRAME + number(0)? as usize;
    let is_whole = crc32c::crc32c(rest.get(8..end)?) == number(4)?;
    let before = u64::from_le_bytes(*rest.get(8..)?.first_chunk()?);
    let payload = start + FRAME..start + end;
    is_whole.then_some(Record { at, before, samples: number(16)?, payload })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(file: &File, offset: u64, payload: &[u8], before: u64) -> u64 {
        let mut record = vec![0; FRAME];
        record.extend_from_slice(payload);
        seal(&mut record, before, 1);
        file.write_all_at(&record, offset).unwrap();
        offset + record.len() as u64
    }

    #[test]
    fn whole_records_are_read_up_to_the_first_that_is_none() {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path(), 3, 77).unwrap();
        assert_eq!(list(dir.path()).unwrap(), [3]);
        let file = File::options().read(true).write(true).open(path(dir.path(), 3)).unwrap();
        assert_eq!(begun(&file).unwrap(), 77);
        let long = vec![9; 2 * CHUNK as usize];
        let first = write(&file, HEADER, b"one", 0);
        let second = write(&file, first, &long, 1);
        let third = write(&file, second, b"three", 2);
        let payloads = |from, end| {
            let chunk = read(&file, 3, from, end).unwrap();
            let of = |record: &Record| chunk.bytes[record.payload.clone()].to_vec();
            (chunk.records.iter().map(of).collect::<Vec<_>>(), chunk.next)
        };
        assert_eq!(payloads(HEADER, third), (vec![b"one".to_vec()], first));
        assert_eq!(payloads(first, third), (vec![long], second));
        assert_eq!(payloads(second, third - 1), (vec![], second), "truncated");
        file.write_all_at(b"x", third - 1).unwrap();
        assert_eq!(payloads(second, third), (vec![], second), "damaged");
    }
}
