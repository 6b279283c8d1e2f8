//! Finds series in a day file: by their labels in the index of a tenant, whose blocks are loaded
//! when a lookup reaches them, and by their time in the series table.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use model::TimeRange;
use model::seam::QueryBudget;
use parking_lot::Mutex;
use roaring::RoaringBitmap;

use super::blocks::BlockWindow;
use super::inherited::WHOLE_VIEW;
use super::layout::{INDEX_BLOCK_BYTES, PAGE_SERIES, RecordBlock};
use super::read::BlockCursor;
use super::{DayFile, DayReader};
use crate::StorageError;
use crate::index::{IndexBlocks, IndexError, SealedIndex, SeriesIndex as _};
use crate::memory_charge::MemoryCharge;
use crate::periods::Periods;

/// The blocks of a label index for one user of it, which keeps those that it has loaded.
#[derive(Debug)]
struct LazyBlocks {
    file: Arc<DayFile>,
    first_record: u32,
    loaded: Vec<OnceLock<Arc<RecordBlock>>>,
    loader: Mutex<(BlockCursor, Option<MemoryCharge>)>,
}

impl IndexBlocks for LazyBlocks {
    fn bytes_from(&self, offset: usize) -> Result<&[u8], StorageError> {
        let number = offset / INDEX_BLOCK_BYTES;
        let Some(slot) = self.loaded.get(number) else {
            return Ok(&[]);
        };
        let record = self.first_record + number as u32;
        let block = match slot.get() {
            Some(block) => block,
            None => {
                let block = self.load(record)?;
                slot.get_or_init(|| block)
            }
        };
        let bytes = block.get(record).unwrap_or_default();
        Ok(bytes.get(offset % INDEX_BLOCK_BYTES..).unwrap_or_default())
    }
}

impl LazyBlocks {
    fn load(&self, record: u32) -> Result<Arc<RecordBlock>, StorageError> {
        let (cursor, charge) = &mut *self.loader.lock();
        let cache = &self.file.shard.cache;
        let block = cursor.load_block(&self.file, record, &cache.indexes, |block| {
            (cache.loaded_index_bytes).inc_by(block.decompressed_len() as u64);
        })?;
        if let Some(charge) = charge {
            charge.add_bytes(block.memory_bytes() as u64)?;
        }
        Ok(block)
    }
}

impl DayFile {
    /// Opens the label index of a tenant, or returns `None` if it has no series in the file. What the
    /// index holds in memory is charged to `budget`, because it may outlast the cache's entries.
    pub(crate) fn load_index(
        self: &Arc<Self>,
        tenant: u32,
        budget: Option<&Arc<QueryBudget>>,
    ) -> Result<Option<SealedIndex>, StorageError> {
        self.load_view_of_index(tenant, self.view_id(), budget)
    }

    /// Like [`Self::load_index`], but an inherited file also shows the series of other shards.
    pub(crate) fn load_index_of_all_shards(
        self: &Arc<Self>,
        tenant: u32,
    ) -> Result<Option<SealedIndex>, StorageError> {
        self.load_view_of_index(tenant, WHOLE_VIEW, None)
    }

    fn load_view_of_index(
        self: &Arc<Self>,
        tenant: u32,
        view: u64,
        budget: Option<&Arc<QueryBudget>>,
    ) -> Result<Option<SealedIndex>, StorageError> {
        let directory = self.get_or_load_block_directory()?;
        let Some(records) = directory.index_records(tenant) else {
            return Ok(None);
        };
        let load = || {
            let mut window = BlockWindow::of_record(&directory.blocks, records.start);
            let bytes = self.read_single_record_block(&mut window, records.start)?;
            let mut index =
                SealedIndex::open(bytes).map_err(|error| self.report_index_error(error))?;
            let whole = self.add_blocks_to_index(&index, &records, None);
            if view != WHOLE_VIEW
                && let Some(owned) = self.find_owned_series(&directory, tenant, &whole)?
            {
                index.restrict_to_series(owned);
            }
            let bytes = index.memory_bytes();
            Ok((index, bytes))
        };
        let part = view << 32 | u64::from(records.start);
        let index = (self.shard.cache.indexes).get_or_load((self.record.id.hash, part), load)?;
        let charge = budget.map(|budget| MemoryCharge::new(budget, index.memory_bytes() as u64));
        Ok(Some(self.add_blocks_to_index(
            &index,
            &records,
            charge.transpose()?,
        )))
    }

    fn add_blocks_to_index(
        self: &Arc<Self>,
        index: &SealedIndex,
        records: &Range<u32>,
        charge: Option<MemoryCharge>,
    ) -> SealedIndex {
        index.with_blocks(Arc::new(LazyBlocks {
            file: Arc::clone(self),
            first_record: records.start.saturating_add(1),
            loaded: vec![OnceLock::new(); records.len().saturating_sub(1)],
            loader: Mutex::new((BlockCursor::default(), charge)),
        }))
    }

    pub(crate) fn report_index_error(&self, error: IndexError) -> StorageError {
        error.into_storage_error(|error| self.report_corruption(error))
    }

    /// Returns the periods of `range`, or `None` if they exclude no series of the file.
    pub(crate) fn periods_that_exclude_series(
        &self,
        range: TimeRange,
    ) -> Result<Option<Periods>, StorageError> {
        let periods = Periods::of_range(self.day, range);
        if periods == Periods::WHOLE_DAY {
            return Ok(None);
        }
        let pages = &self.get_or_load_block_directory()?.page_periods;
        let has_all = pages.iter().all(|page| page.intersection.overlaps(periods));
        Ok((!has_all).then_some(periods))
    }

    /// Removes the series that have no sample in `periods` from `ordinals`.
    pub(crate) fn retain_series_in_periods(
        self: &Arc<Self>,
        ordinals: &mut RoaringBitmap,
        periods: Periods,
    ) -> Result<(), StorageError> {
        let directory = self.get_or_load_block_directory()?;
        let mut reader = DayReader::new(self)?;
        let mut excluded = RoaringBitmap::new();
        for (number, page) in directory.page_periods.iter().enumerate() {
            let first = (number * PAGE_SERIES) as u32;
            let on_page = first..first.saturating_add(PAGE_SERIES as u32);
            if !page.union.overlaps(periods) {
                ordinals.remove_range(on_page);
            } else if !page.intersection.overlaps(periods)
                && ordinals.range(on_page.clone()).next().is_some()
            {
                let entries = on_page.zip(reader.load_series_table_page(number)?);
                let outside = entries.filter(|(_, entry)| !entry.periods.overlaps(periods));
                excluded.extend(outside.map(|(ordinal, _)| ordinal));
            }
        }
        *ordinals -= excluded;
        Ok(())
    }
}
