//! Encodes and decodes the header and tables of a page. `FORMAT.md` has the layout, and a test
//! decodes its example.

use model::LogIndex;
pub(super) use model::varint::push_varint;
use model::varint::{self, VarintError, unzigzag};

use super::{MAX_ROWS, MAX_SERIES, PageError, PageMeta};

/// The format version of a page, stored in its first byte.
pub(super) const VERSION: u8 = 1;
/// The size in bytes of the checksum at the end of a page.
pub(super) const CHECKSUM_LEN: usize = 4;

const OUT_OF_ORDER: u8 = 1;

/// The flag of a series whose slot (index among its target's series) does not directly follow that
/// of the previous series in the page.
const GAP: u8 = 1;
/// The flag of a series that does not use the first of the timestamp lists (columns) that the
/// series of a storage page share.
const COLUMN: u8 = 2;
/// The flag of a series that has no sample at some timestamps of the page's timestamp column that
/// it uses.
pub(super) const PRESENCE: u8 = 4;
/// The flag of a series that has native histograms.
pub(super) const HISTOGRAMS: u8 = 8;
/// The flag of a series that has start timestamps.
pub(super) const STARTS: u8 = 16;
const ALL_FLAGS: u8 = 31;
/// The flags of the optional data after a series' float values: histograms and start timestamps. If
/// a series has either, the length of its values is written too.
pub(super) const EXTRA_PARTS: u8 = HISTOGRAMS | STARTS;

/// The encoding tag of a series whose sample values equal those of an earlier series in the storage
/// page. It is followed by one byte with that series' position. No value encoding of the `chunk`
/// crate uses this tag.
pub(super) const SAME_AS: u8 = 4;

/// The row count and byte range of one timestamp column, as listed in a page's table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ColumnEntry {
    pub(super) rows: usize,
    pub(super) start: usize,
    pub(super) len: usize,
}

/// The slot (index among its target's series), flags, sample count and byte range of one series, as
/// listed in a page's table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SeriesEntry {
    pub(super) slot: u32,
    /// Bit flags for the optional parts of the series' data: missing samples ([`PRESENCE`]),
    /// histograms ([`HISTOGRAMS`]) and start timestamps ([`STARTS`]).
    pub(super) flags: u8,
    pub(super) column: usize,
    pub(super) rows: usize,
    pub(super) start: usize,
    pub(super) len: usize,
}

/// A [`SeriesEntry`] packed into 16 bytes, because the series tables of open storage pages are kept
/// in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PackedEntry {
    pub(super) slot: u32,
    flags: u8,
    column: u8,
    rows: u16,
    start: u32,
    len: u32,
}

impl PackedEntry {
    #[allow(
        clippy::cast_possible_truncation,
        reason = "checked against the bounds of a page"
    )]
    fn new(slot: u32, flags: u8, column: usize, rows: usize, len: usize) -> Self {
        Self {
            slot,
            flags,
            column: column as u8,
            rows: rows as u16,
            start: 0,
            len: len as u32,
        }
    }

    /// Returns a copy of this entry whose series data begins at byte offset `start`, which must be
    /// within a page's length.
    pub(super) fn with_start_offset(self, start: usize) -> Self {
        Self {
            start: start as u32,
            ..self
        }
    }

    pub(super) fn unpack_entry(&self) -> SeriesEntry {
        let Self {
            slot,
            flags,
            column,
            rows,
            start,
            len,
        } = *self;
        SeriesEntry {
            slot,
            flags,
            column: column.into(),
            rows: rows.into(),
            start: start as usize,
            len: len as usize,
        }
    }
}

/// The header of a storage page, and the tables that locate its encoded timestamps and series. Each
/// `start` is an offset from the page's first byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PageTable<S = SeriesEntry> {
    pub(super) meta: PageMeta,
    pub(super) min_time: i64,
    pub(super) max_time: i64,
    pub(super) columns: Vec<ColumnEntry>,
    pub(super) series: Vec<S>,
}

impl PageTable {
    /// Appends the page's header and tables to `out`. The `start` offsets are not written, because
    /// the columns and series follow each other without gaps.
    #[allow(
        clippy::cast_possible_truncation,
        reason = "a page has at most 64 series and columns"
    )]
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.push(VERSION);
        out.push(if self.meta.is_out_of_order {
            OUT_OF_ORDER
        } else {
            0
        });
        out.push(self.series.len() as u8);
        out.push(self.columns.len() as u8);
        push_varint(out, self.meta.sequence.0);
        push_varint(
            out,
            self.meta.last_sequence.0.wrapping_sub(self.meta.sequence.0),
        );
        push_zigzag(out, self.min_time);
        push_varint(
            out,
            self.max_time.wrapping_sub(self.min_time).cast_unsigned(),
        );

        for column in &self.columns {
            push_varint(out, column.rows as u64);
            push_varint(out, column.len as u64);
        }

        let mut next_slot = 0;
        for series in &self.series {
            let gap = series.slot - next_slot;
            let flags = series.flags
                | if gap > 0 { GAP } else { 0 }
                | if series.column > 0 { COLUMN } else { 0 };
            out.push(flags);
            if gap > 0 {
                push_varint(out, u64::from(gap));
            }
            if series.column > 0 {
                out.push(series.column as u8);
            }
            if flags & PRESENCE != 0 {
                push_varint(out, series.rows as u64);
            }
            push_varint(out, series.len as u64);
            next_slot = series.slot.wrapping_add(1);
        }
    }
}

impl PageTable<PackedEntry> {
    /// Decodes the version, checksum and tables of a page, and checks that the byte ranges in the
    /// tables fill the page exactly.
    pub(super) fn decode(page: &[u8]) -> Result<Self, PageError> {
        let version = *page.first().ok_or(PageError::Format("length"))?;
        if version != VERSION {
            return Err(PageError::Version(version));
        }

        let (bytes, checksum) = page
            .split_last_chunk::<CHECKSUM_LEN>()
            .ok_or(PageError::Format("length"))?;
        let found = u32::from_le_bytes(*checksum);
        let expected = crc32c::crc32c(bytes);
        if found != expected {
            return Err(PageError::Checksum { found, expected });
        }

        let mut reader = Reader { bytes, offset: 1 };
        let flags = reader.read_byte()?;
        if flags & !OUT_OF_ORDER != 0 {
            return Err(PageError::Format("flag"));
        }
        let n_series = usize::from(reader.read_byte()?);
        let n_columns = usize::from(reader.read_byte()?);
        if n_series == 0 || n_series > MAX_SERIES || n_columns == 0 || n_columns > n_series {
            return Err(PageError::Format("number of series or columns"));
        }

        let sequence = reader.read_varint()?;
        let last = sequence
            .checked_add(reader.read_varint()?)
            .ok_or(PageError::Format("sequence"))?;
        let meta = PageMeta {
            sequence: LogIndex(sequence),
            last_sequence: LogIndex(last),
            is_out_of_order: flags & OUT_OF_ORDER != 0,
        };
        let min_time = unzigzag(reader.read_varint()?);
        let max_time = min_time.wrapping_add(reader.read_varint()?.cast_signed());
        if max_time < min_time {
            return Err(PageError::Format("time range"));
        }

        let mut columns = Vec::with_capacity(n_columns);
        for _ in 0..n_columns {
            let rows = reader.read_bounded_len(MAX_ROWS)?;
            let len = reader.read_bounded_len(bytes.len())?;
            columns.push(ColumnEntry {
                rows,
                start: 0,
                len,
            });
        }

        let mut series = vec![PackedEntry::new(0, 0, 0, columns[0].rows, 0); n_series];
        let mut rest = &mut series[..];
        let mut next_slot = 0u64;
        loop {
            let n_simple = decode_page_series_table_fast_path(&mut reader, next_slot, rest);
            next_slot += n_simple as u64;
            let Some((entry, after)) = rest[n_simple..].split_first_mut() else {
                break;
            };
            rest = after;

            let flags = reader.read_byte()?;
            if flags & !ALL_FLAGS != 0 {
                return Err(PageError::Format("flag of a series"));
            }
            let gap = if flags & GAP != 0 {
                reader.read_varint()?
            } else {
                0
            };
            let slot = next_slot
                .checked_add(gap)
                .and_then(|slot| u32::try_from(slot).ok());
            let slot = slot.ok_or(PageError::Format("slot"))?;
            next_slot = u64::from(slot) + 1;

            let column = if flags & COLUMN != 0 {
                usize::from(reader.read_byte()?)
            } else {
                0
            };
            let column_rows = columns
                .get(column)
                .ok_or(PageError::Format("column number"))?
                .rows;
            let rows = if flags & PRESENCE != 0 {
                reader.read_bounded_len(column_rows)?
            } else {
                column_rows
            };
            let len = reader.read_bounded_len(bytes.len())?;
            let flags = flags & !(GAP | COLUMN);
            *entry = PackedEntry::new(slot, flags, column, rows, len);
        }

        let mut offset = reader.offset;
        // The byte offset into the storage page cannot overflow: it sums at most 128 lengths, each
        // bounded by the page size or by 2^14.
        let mut assign_offset = |len: usize| {
            offset += len;
            offset - len
        };
        columns
            .iter_mut()
            .for_each(|column| column.start = assign_offset(column.len));
        series.iter_mut().for_each(|series| {
            series.start = u32::try_from(assign_offset(series.len as usize)).unwrap_or(0)
        });

        if offset != bytes.len() || u32::try_from(offset).is_err() {
            return Err(PageError::Format("length"));
        }
        Ok(Self {
            meta,
            min_time,
            max_time,
            columns,
            series,
        })
    }
}

/// The fast path for decoding typical entries of a storage page's series table: the series directly
/// follows the previous one, has a sample at each of the page's shared timestamps, and its length
/// takes one or two bytes. Sets `slot` and `len` of the leading `entries` of that form and returns
/// their number. Not inlined, because its variables would then not stay in registers.
#[inline(never)]
fn decode_page_series_table_fast_path(
    reader: &mut Reader<'_>,
    first_slot: u64,
    entries: &mut [PackedEntry],
) -> usize {
    let Ok(end) = u32::try_from(first_slot + entries.len() as u64) else {
        return 0;
    };
    let bytes = reader.bytes;
    let mut offset = reader.offset;
    let mut count = 0;
    for (slot, entry) in (first_slot as u32..end).zip(entries) {
        let Some(&[0, low, high]) = bytes.get(offset..offset + 3) else {
            break;
        };
        if low & high >= 0x80 {
            break;
        }
        // Whether the length has one or two bytes is unpredictable, so it is decoded without a
        // branch.
        let has_second_byte = u32::from(low >> 7);
        (entry.slot, entry.len) = (
            slot,
            u32::from(low & 0x7f) | (u32::from(high) * has_second_byte) << 7,
        );
        (offset, count) = (offset + 2 + has_second_byte as usize, count + 1);
    }
    reader.offset = offset;
    count
}

/// A cursor into a page's bytes. Every read is bounds-checked.
pub(super) struct Reader<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) offset: usize,
}

impl<'a> Reader<'a> {
    #[inline(always)]
    pub(super) fn read_byte(&mut self) -> Result<u8, PageError> {
        let byte = *self
            .bytes
            .get(self.offset)
            .ok_or(PageError::Format("length"))?;
        self.offset += 1;
        Ok(byte)
    }

    #[inline(always)]
    pub(super) fn read_varint(&mut self) -> Result<u64, PageError> {
        let (value, len) = varint::read_varint(self.bytes.get(self.offset..).unwrap_or_default())
            .map_err(|error| match error {
            VarintError::Truncated => PageError::Format("length"),
            VarintError::Overflow => PageError::Format("varint"),
        })?;
        self.offset += len;
        Ok(value)
    }

    /// Reads a varint length or count, which must be at most `limit`.
    #[inline(always)]
    pub(super) fn read_bounded_len(&mut self, limit: usize) -> Result<usize, PageError> {
        usize::try_from(self.read_varint()?)
            .ok()
            .filter(|n| *n <= limit)
            .ok_or(PageError::Format("length or count"))
    }

    pub(super) fn take_bytes(&mut self, len: usize) -> Result<&'a [u8], PageError> {
        let end = self
            .offset
            .checked_add(len)
            .filter(|end| *end <= self.bytes.len());
        let end = end.ok_or(PageError::Format("length"))?;
        let part = &self.bytes[self.offset..end];
        self.offset = end;
        Ok(part)
    }

    /// Reads a length-prefixed byte slice.
    pub(super) fn read_length_prefixed(&mut self) -> Result<&'a [u8], PageError> {
        let len = self.read_bounded_len(self.bytes.len())?;
        self.take_bytes(len)
    }

    pub(super) fn take_remaining(&mut self) -> &'a [u8] {
        let rest = &self.bytes[self.offset..];
        self.offset = self.bytes.len();
        rest
    }
}

fn push_zigzag(out: &mut Vec<u8>, value: i64) {
    push_varint(out, varint::zigzag(value));
}
