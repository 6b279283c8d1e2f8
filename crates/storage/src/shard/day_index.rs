//! The label indexes of a day. Its file has one. Its pages have one in the database if series of theirs have left memory, or
//! if the day was sealed without a file.

use std::sync::Arc;

use hashbrown::HashMap;
use parking_lot::Mutex;

use super::days::{PART_INDEX, PART_PLACES};
use super::{Shard, keys};
use crate::StorageError;
use crate::codec::{DecodeError, Reader, open_record};
use crate::day_file::{DayFile, DayReader, LoadedIndex, SeriesLocation};
use crate::index::SealedIndex;
use crate::kv::Family;

const PLACES_VERSION: u8 = 1;

/// An index of a day and tenant.
#[derive(Debug)]
pub(super) struct DayIndex {
    loaded: Arc<LoadedIndex>,
    file: Option<Arc<DayFile>>,
}

impl DayIndex {
    /// `None` if the tenant has no series in the file.
    pub(super) fn of_file(file: Arc<DayFile>, tenant: u32) -> Result<Option<Self>, StorageError> {
        Ok(file.index(tenant)?.map(|loaded| Self { loaded, file: Some(file) }))
    }

    pub(super) fn labels(&self) -> &SealedIndex<Vec<u8>> {
        &self.loaded.index
    }

    /// The location of each of these series.
    pub(super) fn locations(
        &self,
        ordinals: impl IntoIterator<Item = u32>,
    ) -> Result<Vec<SeriesLocation>, StorageError> {
        let mut reader = self.file.as_ref().map(DayReader::new).transpose()?;
        let missing = || StorageError::corrupt("a label index", "a series has no location");
        let locate = |ordinal| match &mut reader {
            Some(reader) => reader.location(ordinal),
            None => self.loaded.locations.get(ordinal as usize).copied().ok_or_else(missing),
        };
        ordinals.into_iter().map(locate).collect()
    }
}

/// By day, the key under which the node caches the indexes of its pages. It changes when they are rewritten.
#[derive(Debug, Default)]
pub(super) struct IndexKeys(Mutex<HashMap<i64, u128>>);

impl Shard {
    /// The indexes in which a tenant has series of `day`.
    pub(super) fn day_indexes(&self, day: i64, tenant: u32) -> Result<Vec<DayIndex>, StorageError> {
        // In this order, because a new file is published before the index of its pages is deleted.
        let of_pages = self.page_index(day, tenant)?.map(|loaded| DayIndex { loaded, file: None });
        let of_file = self.days.get(day).file.map(|file| DayIndex::of_file(file, tenant)).transpose()?;
        Ok(of_pages.into_iter().chain(of_file.flatten()).collect())
    }

    /// The index of a day's pages for a tenant; `None` when the tenant has no series there.
    pub(super) fn page_index(&self, day: i64, tenant: u32) -> Result<Option<Arc<LoadedIndex>>, StorageError> {
        if !self.days.get(day).has_pages {
            return Ok(None);
        }
        let cache = &self.files.cache;
        let owner = *self.indexes.0.lock().entry(day).or_insert_with(|| cache.new_owner());
        let found = cache.indexes.get_or_load((owner, tenant.into()), || {
            let (index, bytes) = self.read_page_index(day, tenant)?.map(LoadedIndex::with_size).unzip();
            Ok((index.map(Arc::new), bytes.unwrap_or(0)))
        })?;
        Ok(Option::clone(&found))
    }

    /// Drops the cached page indexes of the days that were rewritten.
    pub(super) fn forget_page_indexes(&self, is_rewritten: impl Fn(i64) -> bool) {
        let owners: Vec<u128> =
            self.indexes.0.lock().extract_if(|day, _| is_rewritten(*day)).map(|(_, owner)| owner).collect();
        self.files.cache.forget(&owners);
    }

    fn read_page_index(&self, day: i64, tenant: u32) -> Result<Option<LoadedIndex>, StorageError> {
        let name = format!("index of day {day}, tenant {tenant}");
        // Both parts as they were at one moment: the index may be rewritten meanwhile.
        let mut cursor = self.kv.scan(Family::Index);
        let mut part = |part| -> Result<Option<Vec<u8>>, StorageError> {
            let key = keys::index(day, self.id, tenant, part);
            cursor.seek(&key);
            let found = cursor.entry().filter(|(found, _)| *found == key).map(|(_, value)| value.to_vec());
            cursor.check()?;
            Ok(found)
        };
        let Some(bytes) = part(PART_INDEX)? else { return Ok(None) };
        let places = part(PART_PLACES)?
            .ok_or_else(|| self.damaged(&name, "its series locations are missing".into()))?;
        let locations = read_places(&places).map_err(|e| self.damaged(&name, e.to_string()))?;
        let index = SealedIndex::open(bytes).map_err(|e| self.damaged(&name, e.to_string()))?;
        Ok(Some(LoadedIndex { index, locations }))
    }
}

fn read_places(record: &[u8]) -> Result<Vec<SeriesLocation>, DecodeError> {
    let mut reader = Reader::new(open_record(PLACES_VERSION, record)?);
    let mut last = (0u32, 0u32, 0u64);
    (0..reader.count(3)?)
        .map(|_| {
            last.0 = last.0.wrapping_add(reader.varint32("source")?);
            last.1 = last.1.wrapping_add(reader.varint32("slot")?);
            last.2 = last.2.wrapping_add(reader.varint()?);
            Ok(last)
        })
        .collect()
}
