//! The file `index`: the labels of each series and the positions of its chunks. Postings are not
//! read, since an import visits every series anyway.

use model::Labels;

use super::file::{ReadAt, ReadBuffer, RecordReader};
use super::symbols::Symbols;
use super::{BlockError, Problem, corruption_error_at};

const MAGIC: u32 = 0xbaaa_d700;
/// The size of the table of contents at the end of the file: six section offsets, excluding their
/// checksum.
const TOC_BYTES: u64 = 48;
/// The alignment of series entries in the index, in bytes. The id of a series is its offset divided
/// by this alignment.
const ALIGNMENT: u64 = 16;
/// The maximum size of a label set in bytes. The limit is needed because a short symbol reference
/// can expand to a long string.
const MAX_LABEL_BYTES: usize = 1 << 20;
const SCAN_AHEAD: u64 = 64 << 10;
const LOOKUP_AHEAD: u64 = 1 << 10;

/// The position and the time range of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkMeta {
    /// The chunk's first timestamp.
    pub min_time: i64,
    /// The chunk's last timestamp.
    pub max_time: i64,
    /// The 0-based index of the segment file in `chunks/`.
    pub segment: u32,
    /// The chunk's offset in the segment file.
    pub offset: u32,
}

/// A series entry of an index. [`Index::resolve_labels`] resolves its labels.
#[derive(Clone, Debug, Default)]
pub struct SeriesEntry {
    /// The series id, as used by tombstones and [`Index::read_series`].
    pub id: u64,
    /// The chunks of the series, in time order.
    pub chunks: Vec<ChunkMeta>,
    /// The symbol references of each label's name and value.
    symbols: Vec<[u64; 2]>,
}

/// A reader for the `index` file of a Prometheus TSDB block.
#[derive(Debug)]
pub struct Index<F> {
    file: F,
    scan: ReadBuffer,
    lookup: ReadBuffer,
    symbols: Symbols,
    /// The start offset of the series section, which extends to `end`.
    start: u64,
    end: u64,
}

impl<F: ReadAt> Index<F> {
    /// Opens an index file and validates its header, table of contents and symbol table.
    pub fn open(file: F) -> Result<Self, BlockError> {
        let size = file.size()?;
        let mut scan = ReadBuffer::new(size, SCAN_AHEAD);
        match scan.read_version(&file, MAGIC)? {
            2 | 3 => {}
            other => {
                return Err(BlockError::Unsupported {
                    what: "index version",
                    number: other.into(),
                });
            }
        }

        let toc_offset = size.saturating_sub(TOC_BYTES + 4);
        let toc = scan.read_checksummed_record(&file, toc_offset, TOC_BYTES)?;
        let sections: Vec<u64> = toc
            .as_chunks()
            .0
            .iter()
            .map(|offset| u64::from_be_bytes(*offset))
            .collect();
        let start = sections[1];
        if sections.iter().any(|offset| *offset > toc_offset) || start == 0 {
            return Err(corruption_error_at(toc_offset)(
                "a section is outside the file",
            ));
        }

        // The table of contents lists an absent section with the offset 0.
        let end = sections[2..]
            .iter()
            .copied()
            .filter(|offset| *offset >= start)
            .fold(toc_offset, u64::min);
        let symbols = Symbols::open(&file, &mut scan, sections[0])?;
        Ok(Self {
            file,
            scan,
            lookup: ReadBuffer::new(size, LOOKUP_AHEAD),
            symbols,
            start,
            end,
        })
    }

    /// Empties the symbol cache and sets its size limit to `bytes`. The initial limit is 0.
    pub fn reset_symbol_cache(&mut self, bytes: usize) {
        self.symbols.reset_cache(bytes);
    }

    /// Reads the series at `position` (initially 0) and advances `position`. Returns `false` after
    /// the last series.
    pub fn next_series(
        &mut self,
        position: &mut u64,
        into: &mut SeriesEntry,
    ) -> Result<bool, BlockError> {
        let offset = self.start.max(*position).next_multiple_of(ALIGNMENT);
        if offset >= self.end {
            return Ok(false);
        }
        *position = read_tsdb_index_series_entry(&self.file, &mut self.scan, offset, into)?;
        Ok(true)
    }

    /// Reads the series with an `id` that [`Index::next_series`] has returned.
    pub fn read_series(&mut self, id: u64, into: &mut SeriesEntry) -> Result<(), BlockError> {
        read_tsdb_index_series_entry(
            &self.file,
            &mut self.lookup,
            id.saturating_mul(ALIGNMENT),
            into,
        )
        .map(drop)
    }

    /// Resolves the labels of a series of this index.
    pub fn resolve_labels(&mut self, series: &SeriesEntry) -> Result<Labels, BlockError> {
        let corrupt = corruption_error_at(series.id * ALIGNMENT);
        let mut bytes = Vec::with_capacity(512);
        for pair in &series.symbols {
            let label_start = bytes.len();
            for (position, reference) in pair.iter().enumerate() {
                let symbol = self.symbols.get_symbol(&self.file, *reference)?;
                match symbol.ok_or_else(|| corrupt("a series refers to an unknown symbol"))? {
                    // Drop labels with an empty value.
                    [0] if position == 1 => bytes.truncate(label_start),
                    symbol => bytes.extend_from_slice(symbol),
                }
            }
            if bytes.len() > MAX_LABEL_BYTES {
                return Err(corrupt("the labels of a series have more than 1 MiB"));
            }
        }

        Labels::from_canonical_bytes(&bytes)
            .map_err(|_| corrupt("the labels of a series are unsorted, repeated or not UTF-8"))
    }
}

/// Reads the series entry at `offset` and returns the offset after it.
fn read_tsdb_index_series_entry(
    file: &impl ReadAt,
    buffer: &mut ReadBuffer,
    offset: u64,
    into: &mut SeriesEntry,
) -> Result<u64, BlockError> {
    let (length, body) = buffer.read_varint(file, offset)?;
    into.id = offset / ALIGNMENT;
    parse_tsdb_index_series_entry(
        RecordReader(buffer.read_checksummed_record(file, body, length)?),
        into,
    )
    .map_err(corruption_error_at(offset))?;
    Ok(body + length + 4)
}

fn parse_tsdb_index_series_entry(
    mut fields: RecordReader<'_>,
    into: &mut SeriesEntry,
) -> Result<(), Problem> {
    into.symbols.clear();
    into.chunks.clear();
    for _ in 0..fields.read_uvarint()? {
        into.symbols
            .push([fields.read_uvarint()?, fields.read_uvarint()?]);
    }

    let mut max_time = 0i64;
    let mut reference = 0u64;
    for index in 0..fields.read_uvarint()? {
        // After the first chunk, times and references are deltas from the previous chunk.
        let min_time = if index == 0 {
            fields.read_varint()?
        } else {
            max_time.wrapping_add(fields.read_uvarint()? as i64)
        };
        max_time = min_time.wrapping_add(fields.read_uvarint()? as i64);
        reference = if index == 0 {
            fields.read_uvarint()?
        } else {
            reference.wrapping_add(fields.read_varint()? as u64)
        };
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
