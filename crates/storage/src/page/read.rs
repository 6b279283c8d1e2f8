//! Reads the samples of one series from a page.

use std::sync::Arc;

use model::TimeRange;
use model::seam::SeriesData;

use super::format::{
    EXTRA_PARTS, HISTOGRAMS, PRESENCE, PackedEntry, PageTable, Reader, SAME_AS, STARTS, SeriesEntry,
};
use super::{MAX_SERIES, PageError, PageMeta, presence};

/// The description of a series in a page's table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageSeries {
    /// The series' index (slot) among the series of its target.
    pub slot: u32,
    /// The number of the series' samples in the page.
    pub rows: usize,
    /// Whether some of the samples are histograms.
    pub has_histograms: bool,
    /// The size of the series in the page in bytes, excluding the shared timestamp column.
    pub bytes: usize,
}

/// A page whose checksum and tables were verified.
#[derive(Clone, Debug)]
pub struct PageReader<B> {
    pub(super) bytes: B,
    pub(super) table: PageTable<PackedEntry>,
}

/// An opened page that is shared between queries.
pub(crate) type SharedPage = Arc<PageReader<Arc<[u8]>>>;

/// The decoded timestamp columns of one page, and scratch memory. Reusable for another page after
/// [`Self::discard_decoded_columns`].
#[derive(Debug, Default)]
pub struct PageScratch {
    columns: Vec<Vec<i64>>,
    /// The encoded bytes of the cached first timestamp column. Storage pages of one target mostly
    /// have the same timestamps, so equal bytes are not decoded again.
    first_column_bytes: Vec<u8>,
    /// A bitmap in which bit k is set if column k is decoded.
    decoded: u64,
    timestamps: Vec<i64>,
    positions: Vec<i64>,
    starts: Vec<i64>,
}

impl PageScratch {
    /// Creates empty scratch memory for decoding storage pages.
    pub fn new() -> Self {
        Self::default()
    }

    /// Discards the timestamps that were decoded from the previous storage page.
    pub fn discard_decoded_columns(&mut self) {
        self.decoded = 0;
    }
}

impl<B: AsRef<[u8]>> PageReader<B> {
    /// Opens the page in `bytes` after verifying its version, checksum and tables.
    pub fn open(bytes: B) -> Result<Self, PageError> {
        let table = PageTable::decode(bytes.as_ref())?;
        Ok(Self { bytes, table })
    }

    /// Returns the page's range of log indexes and whether it holds out-of-order samples.
    pub fn page_metadata(&self) -> PageMeta {
        self.table.meta
    }

    /// Returns the oldest timestamp of any series in the page, in ms.
    pub fn min_time(&self) -> i64 {
        self.table.min_time
    }

    /// Returns the newest timestamp of any series in the page, in ms.
    pub fn max_time(&self) -> i64 {
        self.table.max_time
    }

    /// Returns whether the page may have samples in `range`.
    pub fn overlaps_time_range(&self, range: TimeRange) -> bool {
        self.table.max_time > range.after && self.table.min_time <= range.until
    }

    /// Returns the number of series in the storage page.
    pub fn len(&self) -> usize {
        self.table.series.len()
    }

    /// Returns whether the page has no series. Only a partial copy made for the cache can be empty.
    pub fn is_empty(&self) -> bool {
        self.table.series.is_empty()
    }

    /// Returns the series in ascending order of their slots.
    pub fn iter_series(&self) -> impl ExactSizeIterator<Item = PageSeries> + '_ {
        self.table
            .series
            .iter()
            .map(PackedEntry::unpack_entry)
            .map(|entry| PageSeries {
                slot: entry.slot,
                rows: entry.rows,
                has_histograms: entry.flags & HISTOGRAMS != 0,
                bytes: entry.len,
            })
    }

    /// Returns the position in the page's series table of the series with `slot`, its index within
    /// its target.
    pub fn series_position_of_slot(&self, slot: u32) -> Option<usize> {
        // Fast path: a storage page covers 64 consecutive series of a target. If all are present, a
        // series' index in its target (`slot`) gives its position in the page directly.
        let guess = slot as usize % MAX_SERIES;
        if self
            .table
            .series
            .get(guess)
            .is_some_and(|entry| entry.slot == slot)
        {
            return Some(guess);
        }
        self.table
            .series
            .binary_search_by_key(&slot, |entry| entry.slot)
            .ok()
    }

    /// Prefetches the bytes that [`Self::read_series`] needs for `slot` into the CPU cache. When
    /// called for several pages in a row, their cache misses overlap. These misses dominate a query
    /// that reads one series from each page.
    #[inline]
    pub(crate) fn prefetch_series(&self, slot: u32) {
        let series = &self.table.series;
        // The cache may hold a copy of the page with only some of its series. Such a copy is small,
        // so prefetching any of its series loads memory close to the wanted one.
        let Some(entry) = series.get(slot as usize % MAX_SERIES).or(series.first()) else {
            return;
        };
        let entry = entry.unpack_entry();
        let column_start = self.table.columns.first().map_or(0, |column| column.start);
        let byte = |offset: usize| self.bytes().get(offset).copied().unwrap_or(0);
        std::hint::black_box(
            byte(column_start) ^ byte(entry.start) ^ byte(entry.start + entry.len),
        );
    }

    /// Returns the memory use of the page's bytes and tables, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.bytes().len()
            + size_of_val(&*self.table.series)
            + size_of_val(&*self.table.columns)
    }

    /// Returns the page's bytes.
    pub fn bytes(&self) -> &[u8] {
        self.bytes.as_ref()
    }

    /// Appends the samples in `range` of series `index` (its position in [`Self::iter_series`]) to
    /// `out`, and returns their number. The labels of `out` are unchanged. `scratch` must be reset
    /// if it was used for another page. After an error, `out` may hold some of the samples.
    pub fn read_series(
        &self,
        index: usize,
        range: TimeRange,
        scratch: &mut PageScratch,
        out: &mut SeriesData,
    ) -> Result<usize, PageError> {
        let entry = &self.series_table_entry(index)?;
        let bytes = self.series_bytes(entry);
        let mut reader = Reader { bytes, offset: 0 };

        self.decode_timestamp_column(entry.column, scratch)?;
        let PageScratch {
            columns,
            timestamps,
            positions,
            starts,
            ..
        } = scratch;
        let column = &columns[entry.column];
        let timestamps: &[i64] = if entry.flags & PRESENCE != 0 {
            timestamps.clear();
            presence::decode_timestamp_subset(&mut reader, column, entry.rows, timestamps)?;
            timestamps
        } else {
            column
        };

        let (low, high) = match timestamps {
            [first, .., last] if *first > range.after && *last <= range.until => {
                (0, timestamps.len())
            }
            _ => (
                timestamps.partition_point(|t| *t <= range.after),
                timestamps.partition_point(|t| *t <= range.until),
            ),
        };
        if low >= high {
            return Ok(0);
        }

        let series_error = |error| PageError::Series {
            slot: entry.slot,
            error,
        };
        let old_len = out.timestamps.len();
        let column_bytes = match reader.read_encoded_sample_values(entry)? {
            [SAME_AS, position] => {
                self.encoded_values_shared_with_earlier_series(usize::from(*position), entry)?
            }
            bytes => bytes,
        };
        out.values.truncate(old_len);
        chunk::decode_float_column_range(column_bytes, entry.rows, low..high, &mut out.values)
            .map_err(series_error)?;
        out.timestamps.extend_from_slice(&timestamps[low..high]);

        if entry.flags & HISTOGRAMS != 0 {
            let count = reader.read_bounded_len(entry.rows)?;
            positions.clear();
            chunk::decode_timestamp_column(reader.read_length_prefixed()?, count, positions)
                .map_err(series_error)?;
            let mut histograms = Vec::new();
            chunk::decode_histogram_column(reader.read_length_prefixed()?, count, &mut histograms)
                .map_err(series_error)?;
            for (position, histogram) in positions.iter().zip(histograms) {
                let row = usize::try_from(*position)
                    .ok()
                    .filter(|row| *row < entry.rows);
                let row = row.ok_or(PageError::Format("row of a histogram"))?;
                if (low..high).contains(&row) {
                    let row = u32::try_from(old_len + row - low)
                        .map_err(|_| PageError::Format("number of rows"))?;
                    out.histograms.push((row, histogram));
                }
            }
        }

        if entry.flags & STARTS != 0 {
            starts.clear();
            chunk::decode_timestamp_column(reader.read_length_prefixed()?, entry.rows, starts)
                .map_err(series_error)?;
            out.starts.resize(old_len, 0);
            out.starts.extend_from_slice(&starts[low..high]);
        } else if !out.starts.is_empty() {
            out.starts.resize(out.timestamps.len(), 0);
        }
        Ok(high - low)
    }

    /// Returns the encoded sample values of the storage page's series at `index`. The later series
    /// `entry` has identical values, and refers to these instead of storing its own.
    fn encoded_values_shared_with_earlier_series(
        &self,
        index: usize,
        entry: &SeriesEntry,
    ) -> Result<&[u8], PageError> {
        let other = &self.series_table_entry(index)?;
        let mut reader = Reader {
            bytes: self.series_bytes(other),
            offset: 0,
        };
        if other.flags & PRESENCE != 0 {
            presence::skip_timestamp_subset(&mut reader, self.table.columns[other.column].rows)?;
        }
        if other.rows != entry.rows || other.flags & EXTRA_PARTS != 0 {
            return Err(PageError::Format("reference to another series"));
        }
        reader.read_encoded_sample_values(other)
    }

    fn series_table_entry(&self, index: usize) -> Result<SeriesEntry, PageError> {
        self.table
            .series
            .get(index)
            .map(PackedEntry::unpack_entry)
            .ok_or(PageError::Format("series number"))
    }

    pub(super) fn series_bytes(&self, entry: &SeriesEntry) -> &[u8] {
        &self.bytes.as_ref()[entry.start..entry.start + entry.len]
    }

    fn decode_timestamp_column(
        &self,
        column: usize,
        scratch: &mut PageScratch,
    ) -> Result<(), PageError> {
        if scratch.decoded >> column & 1 != 0 {
            return Ok(());
        }
        if scratch.columns.len() <= column {
            scratch.columns.resize_with(column + 1, Vec::new);
        }

        let entry = self.table.columns[column];
        let timestamps = &mut scratch.columns[column];
        let bytes = &self.bytes.as_ref()[entry.start..entry.start + entry.len];
        let is_cached = column == 0
            && timestamps.len() == entry.rows
            && !bytes.is_empty()
            && scratch.first_column_bytes == bytes;
        if !is_cached {
            timestamps.clear();
            scratch.first_column_bytes.clear();
            chunk::decode_timestamp_column(bytes, entry.rows, timestamps)
                .map_err(|error| PageError::Timestamps { column, error })?;
            if !timestamps.is_sorted_by(|a, b| a < b) {
                return Err(PageError::Format("order of stamps"));
            }
            if column == 0 {
                scratch.first_column_bytes.extend_from_slice(bytes);
            }
        }

        scratch.decoded |= 1 << column;
        Ok(())
    }
}

impl<'a> Reader<'a> {
    /// Reads the encoded sample values of a series at the cursor's position in the storage page.
    pub(super) fn read_encoded_sample_values(
        &mut self,
        entry: &SeriesEntry,
    ) -> Result<&'a [u8], PageError> {
        if entry.flags & EXTRA_PARTS == 0 {
            Ok(self.take_remaining())
        } else {
            self.read_length_prefixed()
        }
    }
}
