//! The label indexes of days: of those that ended, and of live ones as far as series of theirs have left memory.

use std::sync::Arc;

use hashbrown::HashMap;
use parking_lot::Mutex;

use super::days::{PART_INDEX, PART_PLACES};
use super::{Shard, keys};
use crate::StorageError;
use crate::codec::{DecodeError, Reader, open_record};
use crate::index::{SealedIndex, SeriesIndex};
use crate::kv::Family;

const PLACES_VERSION: u8 = 1;
/// Bytes of indexes that a shard keeps in memory; one may be larger by itself.
const CACHED_BYTES: usize = 32 << 20;

/// The index of a day and tenant.
#[derive(Debug)]
pub(super) struct DayIndex {
    pub(super) index: SealedIndex<Vec<u8>>,
    places: Vec<(u32, u32, u64)>,
}

impl DayIndex {
    /// Source, slot and ref by ordinal.
    pub(super) fn places(&self) -> &[(u32, u32, u64)] {
        &self.places
    }

    /// Source, slot and ref of the series with that ordinal.
    pub(super) fn place(&self, ordinal: u32) -> Option<(u32, u32, u64)> {
        self.places.get(ordinal as usize).copied()
    }

    fn memory(&self) -> usize {
        self.index.memory() + self.places.len() * size_of::<(u32, u32, u64)>()
    }
}

/// Indexes in memory, by day and tenant.
#[derive(Debug, Default)]
pub(super) struct DayIndexes(Mutex<Cache>);

#[derive(Debug, Default)]
struct Cache {
    known: HashMap<(i64, u32), Arc<DayIndex>>,
    bytes: usize,
    /// Counts what was dropped: what was read before that may be old.
    generation: u64,
}

impl DayIndexes {
    /// Drops the indexes of the days that `is_old` says yes to: they were written anew.
    pub(super) fn drop_if(&self, is_old: impl Fn(i64) -> bool) {
        let mut cache = self.0.lock();
        cache.generation += 1;
        cache.known.retain(|(day, _), _| !is_old(*day));
        cache.bytes = cache.known.values().map(|index| index.memory()).sum();
    }
}

impl Shard {
    /// The index of a day for a tenant; `None` when the tenant has no series there.
    pub(super) fn day_index(&self, day: i64, tenant: u32) -> Result<Option<Arc<DayIndex>>, StorageError> {
        let generation = {
            let cache = self.indexes.0.lock();
            if let Some(found) = cache.known.get(&(day, tenant)) {
                return Ok(Some(Arc::clone(found)));
            }
            cache.generation
        };
        let name = format!("index of day {day}, tenant {tenant}");
        // Both parts as they were at one moment: the index may be written anew meanwhile.
        let mut cursor = self.kv.cursor(Family::Index);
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
        let places = read_places(&places).map_err(|e| self.damaged(&name, e.to_string()))?;
        let index = SealedIndex::open(bytes).map_err(|e| self.damaged(&name, e.to_string()))?;
        let found = Arc::new(DayIndex { index, places });
        let mut cache = self.indexes.0.lock();
        if cache.generation == generation {
            let bytes = found.memory();
            if cache.bytes + bytes > CACHED_BYTES {
                cache.known.clear();
                cache.bytes = 0;
            }
            cache.bytes += bytes;
            cache.known.insert((day, tenant), Arc::clone(&found));
        }
        Ok(Some(found))
    }
}

fn read_places(record: &[u8]) -> Result<Vec<(u32, u32, u64)>, DecodeError> {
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
