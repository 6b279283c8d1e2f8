//! The label indexes of a day. A day file contains an index. The day's pages have an index in the
//! database if some of their series have left memory, or if the day was sealed without a file.

use std::sync::Arc;

use hashbrown::HashMap;
use model::Failure;
use model::seam::QueryBudget;
use parking_lot::Mutex;

use super::days::{PART_INDEX, PART_LOCATIONS};
use super::{Shard, keys};
use crate::StorageError;
use crate::codec::{DecodeError, Reader, decode_checksummed_record};
use crate::day_file::{DayFile, DayReader, LoadedIndex, SeriesLocation};
use crate::index::{SealedIndex, SeriesIndex as _};
use crate::kv::Family;
use crate::memory_charge::MemoryCharge;

const LOCATIONS_VERSION: u8 = 1;

/// The label index of one tenant for one day, from a day file or from the database.
#[derive(Debug)]
pub(super) struct DayIndex {
    loaded: Arc<LoadedIndex>,
    file: Option<Arc<DayFile>>,
}

impl DayIndex {
    /// Loads a tenant's index from a day file. Returns `None` if the tenant has no series in the
    /// file.
    pub(super) fn from_file(file: Arc<DayFile>, tenant: u32) -> Result<Option<Self>, StorageError> {
        Ok(file.load_index(tenant)?.map(|loaded| Self {
            loaded,
            file: Some(file),
        }))
    }

    /// Charges the index to a query for as long as it uses it, which may outlast the cache's entry.
    pub(super) fn charge_memory(&self, budget: &Arc<QueryBudget>) -> Result<MemoryCharge, Failure> {
        MemoryCharge::new(budget, self.loaded.index.memory_bytes() as u64)
    }

    pub(super) fn label_index(&self) -> &SealedIndex<Vec<u8>> {
        &self.loaded.index
    }

    /// Returns the storage location of each series whose number in the label index is in
    /// `ordinals`.
    pub(super) fn series_locations(
        &self,
        ordinals: impl IntoIterator<Item = u32>,
    ) -> Result<Vec<SeriesLocation>, StorageError> {
        let mut reader = self.file.as_ref().map(DayReader::new).transpose()?;
        let missing = || StorageError::corrupt("a label index", "a series has no location");
        let locate = |ordinal| match &mut reader {
            Some(reader) => reader.locate_series_by_ordinal(ordinal),
            None => self
                .loaded
                .locations
                .get(ordinal as usize)
                .copied()
                .ok_or_else(missing),
        };
        ordinals.into_iter().map(locate).collect()
    }
}

/// The cache key of each day's page indexes in the node's index cache. A day's key changes when its
/// indexes are rewritten.
#[derive(Debug, Default)]
pub(super) struct IndexCacheKeys(Mutex<HashMap<i64, u128>>);

impl Shard {
    /// Returns the indexes of `day` in which a tenant has series.
    pub(super) fn label_indexes_of_day(
        &self,
        day: i64,
        tenant: u32,
    ) -> Result<Vec<DayIndex>, StorageError> {
        // Read the day's label index in the database before the one in its day file. A new day file
        // is published before the index in the database is deleted, so this order misses no series.
        let page_index = self
            .cached_day_label_index_from_database(day, tenant)?
            .map(|loaded| DayIndex { loaded, file: None });
        let file_index = self
            .days
            .get(day)
            .file
            .map(|file| DayIndex::from_file(file, tenant))
            .transpose()?;
        Ok(page_index.into_iter().chain(file_index.flatten()).collect())
    }

    /// Returns the index of a day's pages for a tenant, or `None` if the tenant has no series in
    /// it.
    pub(super) fn cached_day_label_index_from_database(
        &self,
        day: i64,
        tenant: u32,
    ) -> Result<Option<Arc<LoadedIndex>>, StorageError> {
        if !self.days.get(day).has_pages {
            return Ok(None);
        }
        let cache = &self.files.cache;
        let owner = *self
            .index_cache_keys
            .0
            .lock()
            .entry(day)
            .or_insert_with(|| cache.new_owner_id());
        let cached = cache.indexes.get_or_load((owner, tenant.into()), || {
            let (index, bytes) = self
                .read_day_label_index_from_database(day, tenant)?
                .map(LoadedIndex::with_memory_size)
                .unzip();
            Ok((index.map(Arc::new), bytes.unwrap_or(0)))
        })?;
        Ok(Option::clone(&cached))
    }

    /// Drops the cached page indexes of the days that were rewritten.
    pub(super) fn invalidate_page_label_indexes(&self, is_rewritten: impl Fn(i64) -> bool) {
        let owners: Vec<u128> = self
            .index_cache_keys
            .0
            .lock()
            .extract_if(|day, _| is_rewritten(*day))
            .map(|(_, owner)| owner)
            .collect();
        self.files.cache.evict_cached_day_files_and_indexes(&owners);
    }

    fn read_day_label_index_from_database(
        &self,
        day: i64,
        tenant: u32,
    ) -> Result<Option<LoadedIndex>, StorageError> {
        let name = format!("index of day {day}, tenant {tenant}");
        // Read the label index and its series locations through one cursor for a consistent view,
        // because both may be rewritten meanwhile.
        let mut cursor = self.kv.open_uncached_cursor(Family::Index);
        let mut read_part = |read_part| -> Result<Option<Vec<u8>>, StorageError> {
            let key = keys::day_index_key(day, self.id, tenant, read_part);
            cursor.seek(&key);
            let found = cursor.current_record()?.filter(|(found, _)| *found == key);
            Ok(found.map(|(_, value)| value.to_vec()))
        };

        let Some(bytes) = read_part(PART_INDEX)? else {
            return Ok(None);
        };
        let locations_record = read_part(PART_LOCATIONS)?.ok_or_else(|| {
            self.report_corruption(&name, "its series locations are missing".into())
        })?;
        let locations = decode_series_locations(&locations_record)
            .map_err(|e| self.report_corruption(&name, e.to_string()))?;
        let index =
            SealedIndex::open(bytes).map_err(|e| self.report_corruption(&name, e.to_string()))?;
        Ok(Some(LoadedIndex { index, locations }))
    }
}

fn decode_series_locations(record: &[u8]) -> Result<Vec<SeriesLocation>, DecodeError> {
    let mut reader = Reader::new(decode_checksummed_record(LOCATIONS_VERSION, record)?);
    let mut last = (0u32, 0u32, 0u64);
    (0..reader.read_count(3)?)
        .map(|_| {
            last.0 = last.0.wrapping_add(reader.read_varint32("source")?);
            last.1 = last.1.wrapping_add(reader.read_varint32("slot")?);
            last.2 = last.2.wrapping_add(reader.read_varint()?);
            Ok(last)
        })
        .collect()
}
