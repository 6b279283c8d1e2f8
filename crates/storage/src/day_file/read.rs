//! Reads a day file: its directory, the samples of a series, and all series in order.

use std::ops::Range;
use std::sync::Arc;

use model::TimeRange;
use model::seam::{SeriesData, Windows};
use roaring::RoaringBitmap;

use super::blocks::{Block, BlockWindow};
use super::cache::PartCache;
use super::fetch::{ColdBlockReader, FetchPlan};
use super::layout::{
    self, FileDirectory, FileLayout, PAGE_SERIES, RecordBlock, TRAILER_BYTES, TableEntry,
    TablePages,
};
use super::samples::{ChunkScratch, Timeline};
use super::{DayFile, SeriesIdentity, SeriesLocation, VERSION};
use crate::StorageError;
use crate::codec::{Reader, decode_checksummed_record};
use crate::index::{SealedIndex, SeriesIndex as _};

/// The key under which a day file's directory of blocks is cached. It cannot collide with the
/// file's cached blocks and label indexes, which are keyed by the number of their first record.
const DIRECTORY_KEY: u64 = u64::MAX;
/// The maximum number of blocks to read ahead.
const MAX_READAHEAD_BLOCKS: usize = 16;

impl DayFile {
    pub(super) fn read_block_directory(&self) -> Result<FileDirectory, StorageError> {
        let end = self.whole_id().size.saturating_sub(TRAILER_BYTES as u64);
        let trailer = self.read_at(self.local_offset(end), TRAILER_BYTES, 0)?;
        let (offset, layout) = layout::decode_day_file_trailer(&trailer)
            .map_err(|error| self.report_corruption(&error))?;
        let block = self.read_at(
            self.local_offset(offset),
            end.saturating_sub(offset) as usize,
            0,
        )?;
        FileDirectory::decode(&block, (offset, layout))
            .map_err(|error| self.report_corruption(&format!("directory: {error}")))
    }

    /// Callers must not keep the result, so that the cache bounds the memory of all directories.
    pub(super) fn get_or_load_block_directory(&self) -> Result<Arc<FileDirectory>, StorageError> {
        self.fail_if_pending()?;
        self.shard
            .cache
            .indexes
            .get_or_load((self.record.id.hash, DIRECTORY_KEY), || {
                let directory = self.read_block_directory()?;
                let is_own = directory.shard == self.shard.shard.0;
                if directory.day != self.day || !(is_own || self.record.inherited.is_some()) {
                    return Err(self.report_corruption(&"it belongs to another shard or day"));
                }
                let bytes = directory.memory_bytes();
                Ok((directory, bytes))
            })
    }

    /// Reads a block of the local file, and requests readahead of the following `readahead_bytes`.
    fn read_block(&self, block: &Block, readahead_bytes: u64) -> Result<RecordBlock, StorageError> {
        let Range { start, end } = block.bytes;
        let len = (end - start) as usize;
        let bytes = self.read_at(self.local_offset(start), len, readahead_bytes)?;
        RecordBlock::decode(&bytes, block.records.clone())
            .map_err(|error| self.report_corruption(&format!("block at offset {start}: {error}")))
    }

    /// Reads a record of a label index or of the series table, which has a block to itself.
    pub(super) fn read_single_record_block(
        &self,
        window: &mut BlockWindow,
        record: u32,
    ) -> Result<Vec<u8>, StorageError> {
        let block = self.read_block(&window.locate(self, record)?[0], 0)?;
        let bytes = block.decompressed_len() as u64;
        self.shard.cache.loaded_index_bytes.inc_by(bytes);
        Ok(block.into_record(record))
    }

    /// Loads the page of the series table that is the record `record`.
    pub(super) fn load_series_table_page(
        &self,
        window: &mut BlockWindow,
        (record, layout): (u32, FileLayout),
    ) -> Result<Arc<Vec<TableEntry>>, StorageError> {
        let key = (self.record.id.hash, record.into());
        self.shard.cache.blocks.get_or_load(key, || {
            let bytes = self.read_single_record_block(window, record)?;
            let entries = layout::decode_series_table_page(&bytes, layout);
            let entries = entries.map_err(|error| self.report_corruption(&error))?;
            let bytes = size_of_val(&*entries);
            Ok((entries, bytes))
        })
    }

    /// Returns the numbers of the tenants that have series in the file.
    pub(crate) fn tenant_numbers(&self) -> Result<Vec<u32>, StorageError> {
        Ok(self
            .get_or_load_block_directory()?
            .tenants
            .iter()
            .map(|tenant| tenant.number)
            .collect())
    }

    /// Returns the timestamp of a tenant's oldest sample, or the start of the day if the file is pending.
    pub(crate) fn min_time(&self, tenant: u32) -> Result<Option<i64>, StorageError> {
        if self.is_pending() {
            return Ok(Some(self.day.saturating_mul(crate::head::DAY_MS)));
        }
        Ok(self
            .get_or_load_block_directory()?
            .find_tenant(tenant)
            .map(|tenant| tenant.min_time))
    }

    /// Reads up to `len` bytes at `offset` of the local file, verifying the checksums of all blocks
    /// that they overlap.
    pub(crate) fn read_checksum_verified_bytes(
        &self,
        offset: u64,
        len: u64,
    ) -> Result<Vec<u8>, StorageError> {
        let directory = self.get_or_load_block_directory()?;
        let size = self.record.id.size;
        let (offset, until) = (offset.min(size), offset.saturating_add(len).min(size));

        let first = directory
            .blocks
            .iter_from_offset(self.whole_offset(offset))
            .next();
        let whole_start = first.map_or(directory.blocks.end_offset(), |block| block.bytes.start);
        let start = self.local_offset(whole_start);
        let mut bounds = vec![start];
        // A skeleton has one more block at its end, and the blocks that it lacks are empty.
        let ends = directory.block_ends_after(whole_start, self.whole_id().size);
        for end in ends.map(|end| self.local_offset(end)).chain([size]) {
            if bounds.last() != Some(&end) {
                bounds.push(end);
            }
            if end >= until {
                break;
            }
        }

        let bytes = self.read_at(start, (bounds[bounds.len() - 1] - start) as usize, 0)?;
        let slice =
            |from: u64, until: u64| &bytes[(from - start) as usize..(until - start) as usize];
        for block in bounds.windows(2) {
            decode_checksummed_record(VERSION, slice(block[0], block[1])).map_err(|error| {
                self.report_corruption(&format!("block at offset {}: {error}", block[0]))
            })?;
        }
        Ok(slice(offset, until).to_vec())
    }

    /// Evicts the file from the OS page cache, so that the next reads come from the disk.
    pub(crate) fn evict_from_os_cache(&self) -> Result<(), StorageError> {
        self.shard
            .files
            .evict_from_os_cache(&self.name)
            .map_err(|error| self.classify_read_error(&error))
    }
}

/// The block that a reader of a day file currently holds, and its readahead state.
#[derive(Debug, Default)]
pub(super) struct BlockCursor {
    block: Option<Arc<RecordBlock>>,
    window: BlockWindow,
    /// The number of blocks that were read consecutively before `block`, and the offset of its end.
    sequential_run: (usize, u64),
    /// The offset up to which the file has been requested from the disk, by a read or by readahead.
    requested_until: u64,
    cold: ColdBlockReader,
}

impl BlockCursor {
    fn read_day_file_record(
        &mut self,
        file: &Arc<DayFile>,
        record: u32,
    ) -> Result<&[u8], StorageError> {
        if (self.block.as_ref()).is_none_or(|block| block.get(record).is_none()) {
            self.block = Some(self.load_block(file, record, &file.shard.cache.blocks, |_| {})?);
        }
        let found = self.block.as_ref().and_then(|block| block.get(record));
        Ok(found.unwrap_or_default())
    }

    /// Returns the block with `record`. If `cache` lacks it, it is passed to `on_miss` too.
    pub(super) fn load_block(
        &mut self,
        file: &Arc<DayFile>,
        record: u32,
        cache: &PartCache,
        on_miss: impl FnOnce(&RecordBlock),
    ) -> Result<Arc<RecordBlock>, StorageError> {
        let blocks = self.window.locate(file, record)?;
        let Block { records, bytes } = &blocks[0];
        let (mut run, end) = self.sequential_run;
        run += 1;
        if bytes.start != end {
            (run, self.requested_until) = (0, 0);
        }
        self.sequential_run = (run, bytes.end);

        let key = (file.record.id.hash, records.start.into());
        cache.get_or_load(key, || {
            let block = if file.record.cold.is_some_and(|cold| cold.lacks(bytes.start)) {
                self.cold.read_block(file, &blocks[0])?
            } else if bytes.end <= self.requested_until {
                file.read_block(&blocks[0], 0)?
            } else {
                // Read ahead at most half as many blocks as were read sequentially, which bounds
                // the wasted I/O.
                let ahead = (run / 2).min(MAX_READAHEAD_BLOCKS).min(blocks.len() - 1);
                self.requested_until = blocks[ahead].bytes.end;
                file.read_block(&blocks[0], self.requested_until - bytes.end)?
            };
            on_miss(&block);
            let bytes = block.memory_bytes();
            Ok((block, bytes))
        })
    }

    fn memory_bytes(&self) -> usize {
        self.window.memory_bytes() + self.block.as_ref().map_or(0, |block| block.memory_bytes())
    }
}

/// Reads series from a day file. It is fastest if they are requested in storage order: by source
/// (the series of one target), then by slot (the index within the source).
#[derive(Debug)]
pub(crate) struct DayReader {
    pub(crate) file: Arc<DayFile>,
    layout: FileLayout,
    n_series: u32,
    pages: Arc<TablePages>,
    table_window: BlockWindow,
    page: Option<(usize, Arc<Vec<TableEntry>>)>,
    /// A range of series that the day file (the samples of one day) is known not to contain. It
    /// saves lookups, because under series churn most series of a long query are absent from most
    /// days.
    absent: Range<SeriesLocation>,
    /// The position after the series that was last found in the loaded part of the day file's
    /// series table. Series are mostly read in order, so the next lookup tries it first.
    next_position: usize,
    series_cursor: BlockCursor,
    timeline_cursor: BlockCursor,
    timeline: Option<(u32, Timeline)>,
    scratch: ChunkScratch,
}

impl DayReader {
    pub(crate) fn new(file: &Arc<DayFile>) -> Result<Self, StorageError> {
        let directory = file.get_or_load_block_directory()?;
        Ok(Self {
            file: Arc::clone(file),
            layout: directory.layout,
            n_series: directory.n_series,
            pages: Arc::clone(&directory.pages),
            table_window: BlockWindow::default(),
            page: None,
            absent: Range::default(),
            next_position: 0,
            series_cursor: BlockCursor::default(),
            timeline_cursor: BlockCursor::default(),
            timeline: None,
            scratch: ChunkScratch::default(),
        })
    }

    /// Returns the bytes that the reader keeps in memory, whether or not a cache has them too.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let page = self.page.as_ref().map_or(&[][..], |(_, entries)| entries);
        let timeline = self.timeline.as_ref().map(|(_, it)| it.memory_bytes());
        let table = size_of_val(&**self.pages) + size_of_val(page);
        let cursors = self.series_cursor.memory_bytes() + self.timeline_cursor.memory_bytes();
        let samples = timeline.unwrap_or(0) + self.scratch.memory_bytes();
        (size_of::<Self>() + table + self.table_window.memory_bytes() + cursors + samples) as u64
    }

    /// Returns the settings for reading the samples of a cold file.
    pub(crate) fn cold_block_reader(&mut self) -> &mut ColdBlockReader {
        &mut self.series_cursor.cold
    }

    /// Adds the blocks with the samples of the series at `locations` to `plan`.
    pub(crate) fn plan_fetch(
        &mut self,
        locations: impl IntoIterator<Item = SeriesLocation>,
        plan: &mut FetchPlan,
    ) -> Result<(), StorageError> {
        let mut records = Vec::new();
        for location in locations {
            records.extend(self.find_series_record_number(location)?);
        }
        plan.add_records(&self.file, records)
    }

    /// Returns whether the file has samples of a series, without reading them.
    pub(crate) fn has_series(&mut self, location: SeriesLocation) -> Result<bool, StorageError> {
        Ok(self.find_series_record_number(location)?.is_some())
    }

    pub(crate) fn series_count(&self) -> u32 {
        self.n_series
    }

    pub(super) fn load_series_table_page(
        &mut self,
        page_index: usize,
    ) -> Result<&[TableEntry], StorageError> {
        let Self {
            file,
            layout,
            pages,
            table_window,
            page,
            ..
        } = self;
        if page
            .as_ref()
            .is_none_or(|(loaded_index, _)| *loaded_index != page_index)
        {
            let Some((_, record)) = pages.get(page_index).copied() else {
                return Ok(&[]);
            };
            let entries = file.load_series_table_page(table_window, (record, *layout))?;
            *page = Some((page_index, entries));
        }
        Ok(page.as_ref().map_or(&[], |(_, entries)| entries))
    }

    /// Returns the storage location of the series whose number in the label index is `ordinal`.
    pub(crate) fn locate_series_by_ordinal(
        &mut self,
        ordinal: u32,
    ) -> Result<SeriesLocation, StorageError> {
        let entry = self
            .load_series_table_page(ordinal as usize / PAGE_SERIES)?
            .get(ordinal as usize % PAGE_SERIES)
            .copied();
        Ok(entry
            .ok_or_else(|| {
                self.file
                    .report_corruption(&"a series is missing from its table")
            })?
            .location)
    }

    fn find_series_record_number(
        &mut self,
        location: SeriesLocation,
    ) -> Result<Option<u32>, StorageError> {
        if self.absent.contains(&location) {
            return Ok(None);
        }

        let pages = &self.pages;
        let next_page = pages
            .partition_point(|(first, _)| *first <= (location.0, location.1))
            .max(1);
        let end = pages
            .get(next_page)
            .map_or((u32::MAX, 0, 0), |((source, slot), _)| (*source, *slot, 0));
        let next_position = self.next_position;
        let page = self.load_series_table_page(next_page - 1)?;
        let is_at_next_position = page
            .get(next_position)
            .is_some_and(|entry| entry.location == location);
        let position = if is_at_next_position {
            next_position
        } else {
            page.partition_point(|entry| entry.location < location)
        };

        match page.get(position).copied() {
            Some(entry) if entry.location == location => {
                self.next_position = position + 1;
                return Ok(Some(entry.record));
            }
            next_entry => self.absent = location..next_entry.map_or(end, |entry| entry.location),
        }
        Ok(None)
    }

    /// Returns a series' share of the compressed size of its block, in bytes. In a cold file, whose
    /// samples are not read, all series of a block have the same.
    pub(crate) fn compressed_series_bytes(
        &mut self,
        location: SeriesLocation,
    ) -> Result<u64, StorageError> {
        let Some(record) = self.find_series_record_number(location)? else {
            return Ok(0);
        };
        let cursor = &mut self.series_cursor;
        let Block { records, bytes } = cursor.window.locate(&self.file, record)?[0].clone();
        let (mut share, mut total) = (1, records.len());
        if self.file.record.cold.is_none() {
            share = cursor.read_day_file_record(&self.file, record)?.len();
            total = (cursor.block.as_ref()).map_or(0, |block| block.decompressed_len());
        }
        Ok((share as u64 * (bytes.end - bytes.start)).div_ceil(total.max(1) as u64))
    }

    /// Estimates how many bytes of the day file the series with the given `ordinals` occupy, from
    /// the sizes of their blocks. Reads no samples.
    pub(crate) fn estimate_series_disk_bytes(
        &mut self,
        ordinals: &RoaringBitmap,
    ) -> Result<u64, StorageError> {
        let size = self.file.record.id.size;
        if ordinals.is_empty() {
            return Ok(0);
        }
        if ordinals.len() == u64::from(self.series_count()) {
            return Ok(size);
        }

        let directory = self.file.get_or_load_block_directory()?;
        let blocks = Vec::from_iter(directory.blocks.iter_from_record(0));
        let mut selected = 0.0;
        let mut total = 0.0;
        for page in 0..directory.pages.len() {
            for (ordinal, entry) in
                ((page * PAGE_SERIES) as u32..).zip(self.load_series_table_page(page)?)
            {
                let position = blocks.partition_point(|block| block.records.end <= entry.record);
                let Some(Block { records, bytes }) = blocks.get(position) else {
                    continue;
                };
                let share = (bytes.end - bytes.start) as f64 / records.len() as f64;
                total += share;
                if ordinals.contains(ordinal) {
                    selected += share;
                }
            }
        }
        Ok((size as f64 * (selected / total)).ceil() as u64)
    }

    /// Appends the samples of a series in `range` to `out`. If the query's evaluation `windows` are
    /// given, samples that it does not need may be skipped. All calls with windows must pass the
    /// same range and windows.
    pub(crate) fn read_samples(
        &mut self,
        location: SeriesLocation,
        range: TimeRange,
        windows: Option<&Windows>,
        out: &mut SeriesData,
    ) -> Result<(), StorageError> {
        let Some(record) = self.find_series_record_number(location)? else {
            return Ok(());
        };
        let Self {
            file,
            series_cursor: series,
            timeline_cursor: timelines,
            timeline,
            scratch,
            ..
        } = self;
        let mut reader = Reader::new(series.read_day_file_record(file, record)?);

        let timeline_record = reader
            .read_varint32("timeline")
            .map_err(|error| file.report_corruption(&error))?;
        let (_, timeline) = match timeline {
            Some(cached) if cached.0 == timeline_record => cached,
            _ => {
                let decoded =
                    Timeline::decode(timelines.read_day_file_record(file, timeline_record)?);
                timeline.insert((
                    timeline_record,
                    decoded.map_err(|error| file.report_corruption(&error))?,
                ))
            }
        };

        timeline
            .read_samples(reader, (range, windows), scratch, out)
            .map_err(|error| file.report_corruption(&error))
    }
}

/// Iterates over the shard's series in a day file with their labels, in storage order: by source (the
/// series of one target), then by slot (the index within the source).
#[derive(Debug)]
pub(crate) struct SeriesScan {
    reader: DayReader,
    /// The day file's label index of each tenant, with the tenant's number. The index that holds
    /// the most recently returned series comes first.
    indexes: Vec<(u32, SealedIndex)>,
    /// The ordinals of the remaining series, descending.
    ordinals: Vec<u32>,
}

impl SeriesScan {
    /// Starts a scan that can read only the series of `tenants`.
    pub(crate) fn new(file: &Arc<DayFile>, tenants: &[u32]) -> Result<Self, StorageError> {
        let reader = DayReader::new(file)?;
        let mut indexes = Vec::new();
        for tenant in tenants {
            indexes.extend(
                file.load_index(*tenant, None)?
                    .map(|index| (*tenant, index)),
            );
        }
        Ok(Self {
            ordinals: file.owned_ordinals()?.iter().rev().collect(),
            reader,
            indexes,
        })
    }

    /// Returns the location of the next series without advancing.
    pub(crate) fn peek_next_series_location(
        &mut self,
    ) -> Result<Option<SeriesLocation>, StorageError> {
        let next = self.ordinals.last();
        next.map(|ordinal| self.reader.locate_series_by_ordinal(*ordinal))
            .transpose()
    }

    /// Returns the next series and replaces the contents of `out` with its samples. After an error,
    /// the scan continues with the following series.
    pub(crate) fn next(
        &mut self,
        out: &mut SeriesData,
    ) -> Result<Option<SeriesIdentity>, StorageError> {
        let Some(ordinal) = self.ordinals.pop() else {
            return Ok(None);
        };
        let file = &self.reader.file;
        let position = self
            .indexes
            .iter()
            .position(|(_, index)| index.all_series().contains(ordinal));
        self.indexes.swap(
            0,
            position.ok_or_else(|| file.report_corruption(&"a series has no labels"))?,
        );
        let (tenant, index) = &self.indexes[0];
        let labels = index
            .get_labels(ordinal)
            .map_err(|error| file.report_index_error(error))?
            .unwrap_or_default();

        let location = self.reader.locate_series_by_ordinal(ordinal)?;
        out.clear();
        self.reader
            .read_samples(location, TimeRange::ALL, None, out)?;
        Ok(Some(SeriesIdentity {
            tenant: *tenant,
            labels,
            location,
        }))
    }
}
