//! The file `index`: the labels of each series and the positions of its chunks. Postings are not read, since an import
//! visits every series anyway.

use model::Labels;

use super::file::{Fields, ReadAt, ReadBuffer};
use super::symbols::Symbols;
use super::{BlockError, Problem, corrupt};

const MAGIC: u32 = 0xbaaa_d700;
/// Six offsets of sections, before their checksum at the end of the file.
const CONTENTS_BYTES: u64 = 48;
/// Series begin at multiples of this, and a series' id is its offset divided by it.
const ALIGNMENT: u64 = 16;
/// The most bytes of a label set. Each reference to a symbol can expand greatly.
const MAX_LABEL_BYTES: usize = 1 << 20;
const SCAN_AHEAD: u64 = 64 << 10;
const LOOKUP_AHEAD: u64 = 1 << 10;

/// The position and the time range of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkMeta {
    /// Its first timestamp.
    pub min_time: i64,
    /// Its last timestamp.
    pub max_time: i64,
    /// Which file of `chunks/` has it, counted from 0.
    pub segment: u32,
    /// Where in that file.
    pub offset: u32,
}

/// A series of an index. [`Index::labels`] resolves its labels.
#[derive(Clone, Debug, Default)]
pub struct SeriesEntry {
    /// What tombstones and [`Index::series`] know it by.
    pub id: u64,
    /// In order of time.
    pub chunks: Vec<ChunkMeta>,
    /// Name and value of each label.
    symbols: Vec<[u64; 2]>,
}

/// An open index.
#[derive(Debug)]
pub struct Index<F> {
    file: F,
    scan: ReadBuffer,
    lookup: ReadBuffer,
    symbols: Symbols,
    /// The section of the series.
    start: u64,
    end: u64,
}

impl<F: ReadAt> Index<F> {
    /// Checks the header, the table of contents and the symbol table.
    pub fn open(file: F) -> Result<Self, BlockError> {
        let size = file.size()?;
        let mut scan = ReadBuffer::new(size, SCAN_AHEAD);
        match scan.version(&file, MAGIC)? {
            2 | 3 => {}
            other => return Err(BlockError::Unsupported { what: "index version", number: other.into() }),
        }
        let contents_at = size.saturating_sub(CONTENTS_BYTES + 4);
        let contents = scan.checked(&file, contents_at, CONTENTS_BYTES)?;
        let sections: Vec<u64> = contents.as_chunks().0.iter().map(|at| u64::from_be_bytes(*at)).collect();
        let start = sections[1];
        if sections.iter().any(|at| *at > contents_at) || start == 0 {
            return Err(corrupt(contents_at)("a section is outside the file"));
        }
        // An absent section has the offset 0.
        let end = sections[2..].iter().copied().filter(|at| *at >= start).fold(contents_at, u64::min);
        let symbols = Symbols::open(&file, &mut scan, sections[0])?;
        Ok(Self { file, scan, lookup: ReadBuffer::new(size, LOOKUP_AHEAD), symbols, start, end })
    }

    /// Empties the cache of symbols, which may then take `bytes`. At first there is none.
    pub fn reset_cache(&mut self, bytes: usize) {
        self.symbols.reset_cache(bytes);
    }

    /// Reads the series at `position` (0 at first) and advances it; false after the last series.
    pub fn next_series(&mut self, position: &mut u64, into: &mut SeriesEntry) -> Result<bool, BlockError> {
        let offset = self.start.max(*position).next_multiple_of(ALIGNMENT);
        if offset >= self.end {
            return Ok(false);
        }
        *position = read_entry(&self.file, &mut self.scan, offset, into)?;
        Ok(true)
    }

    /// Reads the series with an `id` that [`Index::next_series`] has returned.
    pub fn series(&mut self, id: u64, into: &mut SeriesEntry) -> Result<(), BlockError> {
        read_entry(&self.file, &mut self.lookup, id.saturating_mul(ALIGNMENT), into).map(drop)
    }

    /// The labels of a series of this index.
    pub fn labels(&mut self, series: &SeriesEntry) -> Result<Labels, BlockError> {
        let corrupt = corrupt(series.id * ALIGNMENT);
        let mut bytes = Vec::with_capacity(512);
        for pair in &series.symbols {
            let before = bytes.len();
            for (position, number) in pair.iter().enumerate() {
                let symbol = self.symbols.get(&self.file, *number)?;
                match symbol.ok_or_else(|| corrupt("a series refers to an unknown symbol"))? {
                    // A label with an empty value is no label.
                    [0] if position == 1 => bytes.truncate(before),
                    symbol => bytes.extend_from_slice(symbol),
                }
            }
            if bytes.len() > MAX_LABEL_BYTES {
                return Err(corrupt("the labels of a series have more than 1 MiB"));
            }
        }
        Labels::from_canonical(&bytes)
            .map_err(|_| corrupt("the labels of a series are unsorted, repeated or not UTF-8"))
    }
}

/// Returns the offset after the entry.
fn read_entry(
    file: &impl ReadAt,
    buffer: &mut ReadBuffer,
    offset: u64,
    into: &mut SeriesEntry,
) -> Result<u64, BlockError> {
    let (length, body) = buffer.varint(file, offset)?;
    into.id = offset / ALIGNMENT;
    parse_entry(Fields(buffer.checked(file, body, length)?), into).map_err(corrupt(offset))?;
    Ok(body + length + 4)
}

fn parse_entry(mut fields: Fields<'_>, into: &mut SeriesEntry) -> Result<(), Problem> {
    into.symbols.clear();
    into.chunks.clear();
    for _ in 0..fields.unsigned()? {
        into.symbols.push([fields.unsigned()?, fields.unsigned()?]);
    }
    let (mut max_time, mut reference) = (0i64, 0u64);
    for number in 0..fields.unsigned()? {
        // After the first chunk, all are differences to the chunk before.
        let min_time =
            if number == 0 { fields.signed()? } else { max_time.wrapping_add(fields.unsigned()? as i64) };
        max_time = min_time.wrapping_add(fields.unsigned()? as i64);
        reference =
            if number == 0 { fields.unsigned()? } else { reference.wrapping_add(fields.signed()? as u64) };
        if max_time < min_time {
            return Err("a chunk ends before it begins");
        }
        into.chunks.push(ChunkMeta {
            min_time,
            max_time,
            segment: (reference >> 32) as u32,
            offset: reference as u32,
        });
    }
    Ok(())
}
