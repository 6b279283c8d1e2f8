//! Reads a day file: its indexes, the samples of a series, and all series in order.

use std::ops::Range;
use std::sync::Arc;

use model::TimeRange;
use model::seam::{SeriesData, Windows};
use roaring::RoaringBitmap;

use super::layout::{self, FileDirectory, PAGE_SERIES, RecordBlock, TRAILER, TableEntry};
use super::samples::{ChunkScratch, Timeline};
use super::{DayFile, LoadedIndex, SeriesIdentity, SeriesLocation, VERSION};
use crate::StorageError;
use crate::codec::{Reader, open_record};
use crate::index::{SealedIndex, SeriesIndex as _};

/// The cache key of the directory. Those of other parts are the numbers of their first records.
const DIRECTORY: u64 = u64::MAX;
/// The most blocks that are read ahead.
const MAX_AHEAD: usize = 16;

impl DayFile {
    fn read_directory(&self) -> Result<FileDirectory, StorageError> {
        let end = self.record.id.size.saturating_sub(TRAILER as u64);
        let offset =
            layout::decode_trailer(&self.read_at(end, TRAILER, 0)?).map_err(|error| self.corrupt(&error))?;
        let block = self.read_at(offset, end.saturating_sub(offset) as usize, 0)?;
        FileDirectory::decode(&block, offset).map_err(|error| self.corrupt(&format!("directory: {error}")))
    }

    fn directory(&self) -> Result<Arc<FileDirectory>, StorageError> {
        self.shard.cache.indexes.get_or_load((self.record.id.hash, DIRECTORY), || {
            let directory = self.read_directory()?;
            if (directory.shard, directory.day) != (self.shard.shard.0, self.day) {
                return Err(self.corrupt(&"it belongs to another shard or day"));
            }
            let bytes = directory.memory();
            Ok((directory, bytes))
        })
    }

    fn locate(
        &self,
        directory: &FileDirectory,
        block: usize,
    ) -> Result<(Range<u32>, Range<u64>), StorageError> {
        directory.block(block).ok_or_else(|| self.corrupt(&"a record is missing"))
    }

    /// Reads a block, and has the disk read `ahead` more.
    fn read_block(
        &self,
        directory: &FileDirectory,
        at: usize,
        ahead: usize,
    ) -> Result<RecordBlock, StorageError> {
        let (records, Range { start, end }) = self.locate(directory, at)?;
        let ahead = directory.block(at + ahead).map_or(0, |(_, bytes)| bytes.end - end);
        RecordBlock::decode(&self.read_at(start, (end - start) as usize, ahead)?, records)
            .map_err(|error| self.corrupt(&format!("block at offset {start}: {error}")))
    }

    /// Reads a record that has a block of its own.
    fn read_record(&self, directory: &FileDirectory, record: u32) -> Result<Vec<u8>, StorageError> {
        Ok(self
            .read_block(directory, directory.block_of(record), 0)?
            .get(record)
            .unwrap_or_default()
            .to_vec())
    }

    /// The numbers of the tenants with series.
    pub(crate) fn tenants(&self) -> Result<Vec<u32>, StorageError> {
        Ok(self.directory()?.tenants.iter().map(|tenant| tenant.number).collect())
    }

    /// The oldest sample of a tenant.
    pub(crate) fn min_time(&self, tenant: u32) -> Result<Option<i64>, StorageError> {
        Ok(self.directory()?.tenant(tenant).map(|tenant| tenant.min_time))
    }

    /// The label index of a tenant; `None` if it has no series.
    pub(crate) fn index(&self, tenant: u32) -> Result<Option<Arc<LoadedIndex>>, StorageError> {
        let directory = self.directory()?;
        let Some(record) = directory.tenant(tenant).map(|tenant| tenant.index) else { return Ok(None) };
        let load = || {
            let index = SealedIndex::open(self.read_record(&directory, record)?)
                .map_err(|error| self.corrupt(&error))?;
            Ok(LoadedIndex { index, locations: Vec::new() }.with_size())
        };
        self.shard.cache.indexes.get_or_load((self.record.id.hash, record.into()), load).map(Some)
    }

    /// Up to `len` bytes from `offset` on, after verifying the checksums of all blocks that they are part of.
    pub(crate) fn read_verified(&self, offset: u64, len: u64) -> Result<Vec<u8>, StorageError> {
        let (directory, size) = (self.directory()?, self.record.id.size);
        let (offset, until) = (offset.min(size), offset.saturating_add(len).min(size));
        let first = directory.block_ends.partition_point(|(_, end)| *end <= offset);
        let start = first.checked_sub(1).map_or(0, |before| directory.block_ends[before].1);
        let mut bounds = vec![start];
        for end in
            directory.block_ends[first..].iter().map(|(_, end)| *end).chain([size - TRAILER as u64, size])
        {
            bounds.push(end);
            if end >= until {
                break;
            }
        }
        let bytes = self.read_at(start, (bounds[bounds.len() - 1] - start) as usize, 0)?;
        let slice = |from: u64, until: u64| &bytes[(from - start) as usize..(until - start) as usize];
        for block in bounds.windows(2) {
            open_record(VERSION, slice(block[0], block[1]))
                .map_err(|error| self.corrupt(&format!("block at offset {}: {error}", block[0])))?;
        }
        Ok(slice(offset, until).to_vec())
    }

    /// Has the next reads come from the disk.
    pub(crate) fn uncache(&self) -> Result<(), StorageError> {
        self.shard.files.uncache(&self.name).map_err(|error| self.read_error(&error))
    }
}

/// The last block of one kind that a reader has used.
#[derive(Debug, Default)]
struct BlockCursor {
    block: Option<Arc<RecordBlock>>,
    /// The consecutive blocks that end with it.
    streak: Range<usize>,
    /// The first block that the disk was not asked to read.
    requested: usize,
}

impl BlockCursor {
    fn record(
        &mut self,
        file: &DayFile,
        directory: &FileDirectory,
        record: u32,
    ) -> Result<&[u8], StorageError> {
        if self.block.as_ref().is_none_or(|block| block.get(record).is_none()) {
            let at = directory.block_of(record);
            if at != self.streak.end {
                (self.streak.start, self.requested) = (at, 0);
            }
            self.streak.end = at + 1;
            let key = (file.record.id.hash, file.locate(directory, at)?.0.start.into());
            self.block = Some(file.shard.cache.blocks.get_or_load(key, || {
                // At most half of what was used in a row is read in vain.
                let ahead =
                    if at < self.requested { 0 } else { ((at - self.streak.start) / 2).min(MAX_AHEAD) };
                self.requested = self.requested.max(at + ahead + 1);
                let block = file.read_block(directory, at, ahead)?;
                let bytes = block.memory();
                Ok((block, bytes))
            })?);
        }
        Ok(self.block.as_ref().and_then(|block| block.get(record)).unwrap_or_default())
    }
}

/// Reads series of a file; fastest in the order of source and slot.
#[derive(Debug)]
pub(crate) struct DayReader {
    pub(crate) file: Arc<DayFile>,
    directory: Arc<FileDirectory>,
    page: Option<(usize, Arc<Vec<TableEntry>>)>,
    /// Locations that the file does not have. Under churn, most series of a long query are absent from most days.
    absent: Range<SeriesLocation>,
    /// The position in the page after the last series that was found.
    following: usize,
    series: BlockCursor,
    timelines: BlockCursor,
    timeline: Option<(u32, Timeline)>,
    scratch: ChunkScratch,
}

impl DayReader {
    /// About the memory that it holds, bytes.
    pub(crate) const MEMORY: u64 = 64 << 10;

    pub(crate) fn new(file: &Arc<DayFile>) -> Result<Self, StorageError> {
        Ok(Self {
            file: Arc::clone(file),
            directory: file.directory()?,
            page: None,
            absent: Range::default(),
            following: 0,
            series: BlockCursor::default(),
            timelines: BlockCursor::default(),
            timeline: None,
            scratch: ChunkScratch::default(),
        })
    }

    pub(crate) fn n_series(&self) -> u32 {
        self.directory.n_series
    }

    fn page(&mut self, at: usize) -> Result<&[TableEntry], StorageError> {
        let Self { file, directory, page, .. } = self;
        if page.as_ref().is_none_or(|(open, _)| *open != at) {
            let Some((_, record)) = directory.pages.get(at).copied() else { return Ok(&[]) };
            let entries =
                file.shard.cache.blocks.get_or_load((file.record.id.hash, record.into()), || {
                    let entries = layout::decode_table_page(&file.read_record(directory, record)?);
                    let entries = entries.map_err(|error| file.corrupt(&error))?;
                    let bytes = size_of_val(&*entries);
                    Ok((entries, bytes))
                })?;
            *page = Some((at, entries));
        }
        Ok(page.as_ref().map_or(&[], |(_, entries)| entries))
    }

    /// The location of the series with that ordinal in a label index.
    pub(crate) fn location(&mut self, ordinal: u32) -> Result<SeriesLocation, StorageError> {
        let entry = self.page(ordinal as usize / PAGE_SERIES)?.get(ordinal as usize % PAGE_SERIES).copied();
        Ok(entry.ok_or_else(|| self.file.corrupt(&"a series is missing from its table"))?.location)
    }

    fn find(&mut self, location: SeriesLocation) -> Result<Option<u32>, StorageError> {
        if self.absent.contains(&location) {
            return Ok(None);
        }
        let pages = &self.directory.pages;
        let next = pages.partition_point(|(first, _)| *first <= (location.0, location.1)).max(1);
        let end = pages.get(next).map_or((u32::MAX, 0, 0), |((source, slot), _)| (*source, *slot, 0));
        let (following, page) = (self.following, self.page(next - 1)?);
        let is_following = page.get(following).is_some_and(|entry| entry.location == location);
        let at =
            if is_following { following } else { page.partition_point(|entry| entry.location < location) };
        match page.get(at).copied() {
            Some(entry) if entry.location == location => {
                self.following = at + 1;
                return Ok(Some(entry.record));
            }
            later => self.absent = location..later.map_or(end, |entry| entry.location),
        }
        Ok(None)
    }

    /// The share of a series in the compressed size of its block.
    pub(crate) fn stored_bytes(&mut self, location: SeriesLocation) -> Result<u64, StorageError> {
        let Some(record) = self.find(location)? else { return Ok(0) };
        let own = self.series.record(&self.file, &self.directory, record)?.len() as u64;
        let all = self.series.block.as_ref().map_or(0, |block| block.decompressed_len()) as u64;
        let (_, stored) = self.file.locate(&self.directory, self.directory.block_of(record))?;
        Ok((own * (stored.end - stored.start)).div_ceil(all.max(1)))
    }

    /// The share of these series in the file's size, from the sizes of their blocks. Reads no samples.
    pub(crate) fn estimate_bytes(&mut self, ordinals: &RoaringBitmap) -> Result<u64, StorageError> {
        let size = self.file.record.id.size;
        if ordinals.is_empty() {
            return Ok(0);
        }
        if ordinals.len() == u64::from(self.n_series()) {
            return Ok(size);
        }

        let directory = Arc::clone(&self.directory);
        let mut selected = 0.0;
        let mut all = 0.0;
        for page in 0..directory.pages.len() {
            for (ordinal, entry) in ((page * PAGE_SERIES) as u32..).zip(self.page(page)?) {
                let Some((records, bytes)) = directory.block(directory.block_of(entry.record)) else {
                    continue;
                };
                let share = (bytes.end - bytes.start) as f64 / records.len() as f64;
                all += share;
                if ordinals.contains(ordinal) {
                    selected += share;
                }
            }
        }
        Ok((size as f64 * (selected / all)).ceil() as u64)
    }

    /// Appends the samples of a series in `range`: all, or at least those that `windows` need. All calls with windows must
    /// pass the same range and windows.
    pub(crate) fn read(
        &mut self,
        location: SeriesLocation,
        range: TimeRange,
        windows: Option<&Windows>,
        out: &mut SeriesData,
    ) -> Result<(), StorageError> {
        let Some(record) = self.find(location)? else { return Ok(()) };
        let Self { file, directory, series, timelines, timeline, scratch, .. } = self;
        let mut reader = Reader::new(series.record(file, directory, record)?);
        let number = reader.varint32("timeline").map_err(|error| file.corrupt(&error))?;
        let (_, timeline) = match timeline {
            Some(open) if open.0 == number => open,
            _ => {
                let decoded = Timeline::decode(timelines.record(file, directory, number)?);
                timeline.insert((number, decoded.map_err(|error| file.corrupt(&error))?))
            }
        };
        timeline.read(reader, (range, windows), scratch, out).map_err(|error| file.corrupt(&error))
    }
}

/// All series of a file with their labels, by source and slot.
#[derive(Debug)]
pub(crate) struct SeriesScan {
    reader: DayReader,
    /// With their tenants; that of the last series first.
    indexes: Vec<(u32, Arc<LoadedIndex>)>,
    ordinals: Range<u32>,
}

impl SeriesScan {
    /// The series of other tenants than these cannot be read.
    pub(crate) fn new(file: &Arc<DayFile>, tenants: &[u32]) -> Result<Self, StorageError> {
        let (reader, mut indexes) = (DayReader::new(file)?, Vec::new());
        for tenant in tenants {
            indexes.extend(file.index(*tenant)?.map(|index| (*tenant, index)));
        }
        Ok(Self { ordinals: 0..reader.n_series(), reader, indexes })
    }

    /// The location of the next series.
    pub(crate) fn peek(&mut self) -> Result<Option<SeriesLocation>, StorageError> {
        self.ordinals.clone().next().map(|ordinal| self.reader.location(ordinal)).transpose()
    }

    /// The next series, whose samples replace those of `out`. After an error it continues with the one after that.
    pub(crate) fn next(&mut self, out: &mut SeriesData) -> Result<Option<SeriesIdentity>, StorageError> {
        let Some(ordinal) = self.ordinals.next() else { return Ok(None) };
        let file = &self.reader.file;
        let at = self.indexes.iter().position(|(_, loaded)| loaded.index.all().contains(ordinal));
        self.indexes.swap(0, at.ok_or_else(|| file.corrupt(&"a series has no labels"))?);
        let (tenant, loaded) = &self.indexes[0];
        let labels = loaded.index.labels(ordinal).map_err(|error| file.corrupt(&error))?.unwrap_or_default();
        let location = self.reader.location(ordinal)?;
        out.clear();
        self.reader.read(location, TimeRange::ALL, None, out)?;
        Ok(Some(SeriesIdentity { tenant: *tenant, labels, location }))
    }
}
