//! Reads a day file: its indexes, the samples of a series, and all series in order.

use std::ops::Range;
use std::sync::Arc;

use model::TimeRange;
use model::seam::{SeriesData, Windows};
use roaring::RoaringBitmap;

use super::fetch::{ColdBlockReader, FetchPlan};
use super::layout::{self, FileDirectory, PAGE_SERIES, RecordBlock, TRAILER_BYTES, TableEntry};
use super::samples::{ChunkScratch, Timeline};
use super::{DayFile, LoadedIndex, SeriesIdentity, SeriesLocation, VERSION};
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
        let offset = layout::decode_day_file_trailer(&trailer)
            .map_err(|error| self.report_corruption(&error))?;
        let block = self.read_at(
            self.local_offset(offset),
            end.saturating_sub(offset) as usize,
            0,
        )?;
        FileDirectory::decode(&block, offset)
            .map_err(|error| self.report_corruption(&format!("directory: {error}")))
    }

    pub(super) fn get_or_load_block_directory(&self) -> Result<Arc<FileDirectory>, StorageError> {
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

    pub(super) fn locate_block(
        &self,
        directory: &FileDirectory,
        block: usize,
    ) -> Result<(Range<u32>, Range<u64>), StorageError> {
        directory
            .record_and_byte_ranges_of_block(block)
            .ok_or_else(|| self.report_corruption(&"a record is missing"))
    }

    /// Reads a block of the day file, and requests readahead of the next `readahead_blocks` blocks.
    fn read_block(
        &self,
        directory: &FileDirectory,
        block_index: usize,
        readahead_blocks: usize,
    ) -> Result<RecordBlock, StorageError> {
        let (records, Range { start, end }) = self.locate_block(directory, block_index)?;
        let readahead_bytes = directory
            .record_and_byte_ranges_of_block(block_index + readahead_blocks)
            .map_or(0, |(_, bytes)| bytes.end - end);
        RecordBlock::decode(
            &self.read_at(
                self.local_offset(start),
                (end - start) as usize,
                readahead_bytes,
            )?,
            records,
        )
        .map_err(|error| self.report_corruption(&format!("block at offset {start}: {error}")))
    }

    /// Reads a record that has a block of the day file to itself.
    fn read_single_record_block(
        &self,
        directory: &FileDirectory,
        record: u32,
    ) -> Result<Vec<u8>, StorageError> {
        Ok(self
            .read_block(directory, directory.block_index_of(record), 0)?
            .get(record)
            .unwrap_or_default()
            .to_vec())
    }

    /// Loads the page of the series table that is the record `record`.
    pub(super) fn load_series_table_page(
        &self,
        directory: &FileDirectory,
        record: u32,
    ) -> Result<Arc<Vec<TableEntry>>, StorageError> {
        let key = (self.record.id.hash, record.into());
        self.shard.cache.blocks.get_or_load(key, || {
            let bytes = self.read_single_record_block(directory, record)?;
            let entries = layout::decode_series_table_page(&bytes);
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

    /// Returns the timestamp of a tenant's oldest sample.
    pub(crate) fn min_time(&self, tenant: u32) -> Result<Option<i64>, StorageError> {
        Ok(self
            .get_or_load_block_directory()?
            .find_tenant(tenant)
            .map(|tenant| tenant.min_time))
    }

    /// Loads the label index of a tenant. Returns `None` if the tenant has no series in the file.
    pub(crate) fn load_index(&self, tenant: u32) -> Result<Option<Arc<LoadedIndex>>, StorageError> {
        let directory = self.get_or_load_block_directory()?;
        let Some(record) = directory
            .find_tenant(tenant)
            .map(|tenant| tenant.index_record)
        else {
            return Ok(None);
        };
        let load = || {
            let mut index = SealedIndex::open(self.read_single_record_block(&directory, record)?)
                .map_err(|error| self.report_corruption(&error))?;
            self.hide_series_of_other_shards(&directory, tenant, &mut index)?;
            Ok(LoadedIndex {
                index,
                locations: Vec::new(),
            }
            .with_memory_size())
        };
        self.shard
            .cache
            .indexes
            .get_or_load(
                (
                    self.record.id.hash,
                    self.view_id() << 32 | u64::from(record),
                ),
                load,
            )
            .map(Some)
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

        let first_block =
            (directory.block_ends).partition_point(|(_, end)| self.local_offset(*end) <= offset);
        let whole_start = first_block
            .checked_sub(1)
            .map_or(0, |before| directory.block_ends[before].1);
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

/// The block of series or of timestamps that a day file reader currently holds, and its readahead
/// state.
#[derive(Debug, Default)]
struct BlockCursor {
    block: Option<Arc<RecordBlock>>,
    /// The indexes of the day file blocks that were read consecutively, up to and including
    /// `block`.
    sequential_run: Range<usize>,
    /// The index of the first block that has not been requested from the disk yet, by a read or by
    /// readahead.
    requested_until: usize,
    cold: ColdBlockReader,
}

impl BlockCursor {
    fn read_day_file_record(
        &mut self,
        file: &Arc<DayFile>,
        directory: &Arc<FileDirectory>,
        record: u32,
    ) -> Result<&[u8], StorageError> {
        if self
            .block
            .as_ref()
            .is_none_or(|block| block.get(record).is_none())
        {
            let block_index = directory.block_index_of(record);
            if block_index != self.sequential_run.end {
                (self.sequential_run.start, self.requested_until) = (block_index, 0);
            }
            self.sequential_run.end = block_index + 1;

            let (records, bytes) = file.locate_block(directory, block_index)?;
            let key = (file.record.id.hash, records.start.into());
            self.block = Some(file.shard.cache.blocks.get_or_load(key, || {
                // Read ahead at most half as many blocks as were read sequentially, which bounds
                // the wasted I/O.
                let readahead_blocks = if block_index < self.requested_until {
                    0
                } else {
                    ((block_index - self.sequential_run.start) / 2).min(MAX_READAHEAD_BLOCKS)
                };
                self.requested_until = self.requested_until.max(block_index + readahead_blocks + 1);
                let block = if file.record.cold.is_some_and(|cold| cold.lacks(bytes.start)) {
                    self.cold.read_block(file, directory, block_index)?
                } else {
                    file.read_block(directory, block_index, readahead_blocks)?
                };
                let bytes = block.memory_bytes();
                Ok((block, bytes))
            })?);
        }
        Ok(self
            .block
            .as_ref()
            .and_then(|block| block.get(record))
            .unwrap_or_default())
    }
}

/// Reads series from a day file. It is fastest if they are requested in storage order: by source
/// (the series of one target), then by slot (the index within the source).
#[derive(Debug)]
pub(crate) struct DayReader {
    pub(crate) file: Arc<DayFile>,
    directory: Arc<FileDirectory>,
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
    /// The approximate memory use of a day file reader, in bytes.
    pub(crate) const MEMORY: u64 = 64 << 10;

    pub(crate) fn new(file: &Arc<DayFile>) -> Result<Self, StorageError> {
        Ok(Self {
            file: Arc::clone(file),
            directory: file.get_or_load_block_directory()?,
            page: None,
            absent: Range::default(),
            next_position: 0,
            series_cursor: BlockCursor::default(),
            timeline_cursor: BlockCursor::default(),
            timeline: None,
            scratch: ChunkScratch::default(),
        })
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
        let mut blocks = Vec::new();
        for location in locations {
            let record = self.find_series_record_number(location)?;
            blocks.extend(record.map(|record| self.directory.block_index_of(record)));
        }
        plan.add_blocks(&self.file, &self.directory, blocks);
        Ok(())
    }

    pub(crate) fn series_count(&self) -> u32 {
        self.directory.n_series
    }

    fn load_series_table_page(&mut self, page_index: usize) -> Result<&[TableEntry], StorageError> {
        let Self {
            file,
            directory,
            page,
            ..
        } = self;
        if page
            .as_ref()
            .is_none_or(|(loaded_index, _)| *loaded_index != page_index)
        {
            let Some((_, record)) = directory.pages.get(page_index).copied() else {
                return Ok(&[]);
            };
            let entries = file.load_series_table_page(directory, record)?;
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

        let pages = &self.directory.pages;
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

    /// Returns a series' share of the compressed size of its block, in bytes.
    pub(crate) fn compressed_series_bytes(
        &mut self,
        location: SeriesLocation,
    ) -> Result<u64, StorageError> {
        let Some(record) = self.find_series_record_number(location)? else {
            return Ok(0);
        };
        let record_bytes = self
            .series_cursor
            .read_day_file_record(&self.file, &self.directory, record)?
            .len() as u64;
        let block_bytes = self
            .series_cursor
            .block
            .as_ref()
            .map_or(0, |block| block.decompressed_len()) as u64;
        let (_, stored) = self
            .file
            .locate_block(&self.directory, self.directory.block_index_of(record))?;
        Ok((record_bytes * (stored.end - stored.start)).div_ceil(block_bytes.max(1)))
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

        let directory = Arc::clone(&self.directory);
        let mut selected = 0.0;
        let mut total = 0.0;
        for page in 0..directory.pages.len() {
            for (ordinal, entry) in
                ((page * PAGE_SERIES) as u32..).zip(self.load_series_table_page(page)?)
            {
                let Some((records, bytes)) = directory
                    .record_and_byte_ranges_of_block(directory.block_index_of(entry.record))
                else {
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
            directory,
            series_cursor: series,
            timeline_cursor: timelines,
            timeline,
            scratch,
            ..
        } = self;
        let mut reader = Reader::new(series.read_day_file_record(file, directory, record)?);

        let timeline_record = reader
            .read_varint32("timeline")
            .map_err(|error| file.report_corruption(&error))?;
        let (_, timeline) = match timeline {
            Some(cached) if cached.0 == timeline_record => cached,
            _ => {
                let decoded = Timeline::decode(timelines.read_day_file_record(
                    file,
                    directory,
                    timeline_record,
                )?);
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
    indexes: Vec<(u32, Arc<LoadedIndex>)>,
    /// The ordinals of the remaining series, descending.
    ordinals: Vec<u32>,
}

impl SeriesScan {
    /// Starts a scan that can read only the series of `tenants`.
    pub(crate) fn new(file: &Arc<DayFile>, tenants: &[u32]) -> Result<Self, StorageError> {
        let reader = DayReader::new(file)?;
        let mut indexes = Vec::new();
        for tenant in tenants {
            indexes.extend(file.load_index(*tenant)?.map(|index| (*tenant, index)));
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
            .position(|(_, loaded)| loaded.index.all_series().contains(ordinal));
        self.indexes.swap(
            0,
            position.ok_or_else(|| file.report_corruption(&"a series has no labels"))?,
        );
        let (tenant, loaded) = &self.indexes[0];
        let labels = loaded
            .index
            .get_labels(ordinal)
            .map_err(|error| file.report_corruption(&error))?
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
