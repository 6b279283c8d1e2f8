//! The label indexes of a day's pages, which are stored in the database.
//!
//! Each tenant has a *base* index, which is rewritten whole. The series that
//! leave memory during the day are instead added as numbered *segments*, which also have the periods
//! of each series. A query reads only the segments that overlap its range.
//!
//! Until the day's pages are deleted, a segment keeps its number and can only lose series. A reader
//! therefore needs no lock: an outdated list of segments misses only series that are still in the
//! head or already in the day file.

use std::sync::Arc;

use hashbrown::HashMap;
use model::{Labels, ShardId, TimeRange};
use parking_lot::Mutex;

use super::{Shard, keys};
use crate::StorageError;
use crate::codec::{
    DecodeError, Reader, decode_checksummed_record, encode_checksummed_record, put_varint,
};
use crate::day_file::{SeriesLocation, format_day_as_date};
use crate::index::{MemIndex, SealedIndex, SeriesIndex as _};
use crate::kv::{Batch, Family};
use crate::periods::{Periods, decode_periods, encode_periods};

const RECORD_VERSION: u8 = 1;
/// The number of the base index. Segments are numbered from 1.
pub(super) const BASE: u32 = 0;
/// Stands for the list of segments in cache keys.
const SEGMENT_LIST: u32 = u32::MAX;
/// The last component of a key is the number of the index times this, plus one of the following.
pub(crate) const PARTS_PER_INDEX: u32 = 4;
pub(crate) const PART_LABELS: u32 = 0;
const PART_LOCATIONS: u32 = 1;
/// The periods of each segment, which are stored with the base index.
const PART_SEGMENTS: u32 = 2;

/// A series in an index of pages.
#[derive(Debug)]
pub(super) struct IndexedSeries {
    pub(super) labels: Labels,
    pub(super) location: SeriesLocation,
    pub(super) periods: Periods,
}

/// The base index or a segment.
#[derive(Debug)]
pub(super) struct PageIndex {
    pub(super) number: u32,
    pub(super) labels: SealedIndex,
    /// The location of each series, by ordinal.
    pub(super) locations: Vec<SeriesLocation>,
    /// The periods of each series, by ordinal. The base index has none.
    pub(super) periods: Vec<Periods>,
}

impl PageIndex {
    pub(super) fn memory_bytes(&self) -> usize {
        self.labels.memory_bytes() + size_of_val(&*self.locations) + size_of_val(&*self.periods)
    }
}

/// Identifies the indexes of one tenant's pages.
#[derive(Clone, Copy, Debug)]
pub(super) struct PageIndexKey {
    pub(super) shard: ShardId,
    pub(super) day: i64,
    pub(super) tenant: u32,
}

impl PageIndexKey {
    fn of_part(self, number: u32, part: u32) -> Vec<u8> {
        let part = number * PARTS_PER_INDEX + part;
        keys::day_index_key(self.day, self.shard, self.tenant, part)
    }

    fn describe(self) -> String {
        let (date, tenant) = (format_day_as_date(self.day), self.tenant);
        format!("index of {date}, tenant {tenant}")
    }

    /// Adds the index `number` with `series` to `batch`, replacing any that exists.
    pub(super) fn put_index(
        self,
        number: u32,
        mut series: Vec<IndexedSeries>,
        batch: &mut Batch,
    ) -> Result<(), StorageError> {
        fn order(it: &IndexedSeries) -> impl Ord {
            (
                it.location.0,
                it.labels.metric_name(),
                &it.labels,
                it.location.1,
            )
        }
        series.sort_by(|a, b| order(a).cmp(&order(b)));

        let (mut index, mut labels) = (MemIndex::new(), Vec::new());
        for (ordinal, series) in (0..).zip(&series) {
            index.insert(ordinal, &series.labels);
        }
        (index.serialize_index_into(&mut labels))
            .map_err(|error| StorageError::corrupt(self.describe(), error.to_string()))?;
        batch.put(Family::Index, self.of_part(number, PART_LABELS), labels);

        let mut locations = encode_locations(&series);
        if number != BASE {
            encode_periods(series.iter().map(|it| it.periods), &mut locations);
        }
        let record = encode_checksummed_record(RECORD_VERSION, &locations);
        batch.put(Family::Index, self.of_part(number, PART_LOCATIONS), record);
        Ok(())
    }

    /// Adds the list of the periods of each segment to `batch`.
    fn put_segment_periods(self, segments: &[Periods], batch: &mut Batch) {
        let mut body = Vec::new();
        encode_periods(segments.iter().copied(), &mut body);
        let record = encode_checksummed_record(RECORD_VERSION, &body);
        batch.put(Family::Index, self.of_part(BASE, PART_SEGMENTS), record);
    }
}

fn encode_locations(series: &[IndexedSeries]) -> Vec<u8> {
    let mut out = Vec::with_capacity(series.len() * 6);
    put_varint(&mut out, series.len() as u64);
    let mut last = (0u32, 0u32, 0u64);
    for IndexedSeries { location, .. } in series {
        put_varint(&mut out, u64::from(location.0.wrapping_sub(last.0)));
        put_varint(&mut out, u64::from(location.1.wrapping_sub(last.1)));
        put_varint(&mut out, location.2.wrapping_sub(last.2));
        last = *location;
    }
    out
}

fn decode_locations(record: &[u8]) -> Result<(Vec<SeriesLocation>, Vec<Periods>), DecodeError> {
    let mut reader = Reader::new(decode_checksummed_record(RECORD_VERSION, record)?);
    let mut last = (0u32, 0u32, 0u64);
    let mut locations = Vec::new();
    for _ in 0..reader.read_count(3)? {
        last.0 = last.0.wrapping_add(reader.read_varint32("source")?);
        last.1 = last.1.wrapping_add(reader.read_varint32("slot")?);
        last.2 = last.2.wrapping_add(reader.read_varint()?);
        locations.push(last);
    }
    if !reader.is_empty() && reader.remaining_len() != 2 * locations.len() {
        return Err(reader.invalid_field("periods"));
    }
    let periods = decode_periods(reader.remaining_bytes());
    Ok((locations, periods.collect()))
}

/// The cache key of each day's page indexes in the node's index cache. A day's key changes when one
/// of its indexes is added or rewritten.
#[derive(Debug, Default)]
pub(super) struct IndexCacheKeys(Mutex<HashMap<i64, u128>>);

impl Shard {
    pub(super) fn page_index_key(&self, day: i64, tenant: u32) -> PageIndexKey {
        PageIndexKey {
            shard: self.id,
            day,
            tenant,
        }
    }

    /// Returns the indexes of a tenant's pages of `day` that may have series with samples in `range`.
    pub(super) fn page_indexes(
        &self,
        day: i64,
        tenant: u32,
        range: TimeRange,
    ) -> Result<Vec<Arc<PageIndex>>, StorageError> {
        if !self.days.get(day).has_pages {
            return Ok(Vec::new());
        }
        let (key, wanted) = (
            self.page_index_key(day, tenant),
            Periods::of_range(day, range),
        );
        let segments = self.load_cached(key, SEGMENT_LIST, || {
            let segments = self.read_segment_periods(key)?;
            let bytes = size_of_val(&*segments);
            Ok((segments, bytes))
        })?;
        let segments = (1..).zip(segments.iter());
        let numbers = segments.filter(|(_, it)| it.overlaps(wanted));
        (std::iter::once(BASE).chain(numbers.map(|(number, _)| number)))
            .filter_map(|number| self.load_page_index(key, number).transpose())
            .collect()
    }

    /// Returns the periods of each segment.
    fn read_segment_periods(&self, key: PageIndexKey) -> Result<Vec<Periods>, StorageError> {
        let Some(record) = self
            .kv
            .get(Family::Index, &key.of_part(BASE, PART_SEGMENTS))?
        else {
            return Ok(Vec::new());
        };
        let body = decode_checksummed_record(RECORD_VERSION, &record)
            .map_err(|error| self.report_corruption(&key.describe(), error.to_string()))?;
        Ok(decode_periods(body).collect())
    }

    /// Adds a segment with `series` to `batch`. The caller must hold the lock of maintenance.
    pub(super) fn put_new_segment(
        &self,
        key: PageIndexKey,
        series: Vec<IndexedSeries>,
        batch: &mut Batch,
    ) -> Result<(), StorageError> {
        let Some(periods) = series.iter().map(|it| it.periods).reduce(Periods::union) else {
            return Ok(());
        };
        let mut segments = self.read_segment_periods(key)?;
        segments.push(periods);
        key.put_segment_periods(&segments, batch);
        key.put_index(segments.len() as u32, series, batch)
    }

    /// Returns the series of a tenant's base index.
    pub(super) fn series_of_base_index(
        &self,
        key: PageIndexKey,
    ) -> Result<Vec<IndexedSeries>, StorageError> {
        let base = self.load_page_index(key, BASE)?;
        base.map_or(Ok(Vec::new()), |base| self.series_of_page_index(key, &base))
    }

    pub(super) fn series_of_page_index(
        &self,
        key: PageIndexKey,
        index: &PageIndex,
    ) -> Result<Vec<IndexedSeries>, StorageError> {
        let mut series = Vec::new();
        let mut add = |ordinal: u32, labels| {
            let periods = index.periods.get(ordinal as usize).copied();
            series.extend(
                (index.locations.get(ordinal as usize)).map(|&location| IndexedSeries {
                    labels,
                    location,
                    periods: periods.unwrap_or(Periods::WHOLE_DAY),
                }),
            );
            true
        };
        (index
            .labels
            .visit_labels(&index.labels.all_series(), &mut add))
        .map_err(|error| self.report_corruption(&key.describe(), error.to_string()))?;
        Ok(series)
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

    fn load_page_index(
        &self,
        key: PageIndexKey,
        number: u32,
    ) -> Result<Option<Arc<PageIndex>>, StorageError> {
        let cached = self.load_cached(key, number, || {
            let index = self.read_page_index(key, number)?;
            let bytes = index.as_ref().map_or(0, PageIndex::memory_bytes);
            Ok((index.map(Arc::new), bytes))
        })?;
        Ok(Option::clone(&cached))
    }

    fn load_cached<T: Send + Sync + 'static>(
        &self,
        key: PageIndexKey,
        number: u32,
        load: impl FnOnce() -> Result<(T, usize), StorageError>,
    ) -> Result<Arc<T>, StorageError> {
        let cache = &self.files.cache;
        let owner = *(self.index_cache_keys.0.lock())
            .entry(key.day)
            .or_insert_with(|| cache.new_owner_id());
        let part = u64::from(number) << 32 | u64::from(key.tenant);
        cache.indexes.get_or_load((owner, part), load)
    }

    fn read_page_index(
        &self,
        key: PageIndexKey,
        number: u32,
    ) -> Result<Option<PageIndex>, StorageError> {
        // One cursor gives a consistent view of both records, which may be rewritten meanwhile.
        let mut cursor = self.kv.open_uncached_cursor(Family::Index);
        let mut read_part = |part| -> Result<Option<Vec<u8>>, StorageError> {
            let key = key.of_part(number, part);
            cursor.seek(&key);
            let found = cursor.current_record()?.filter(|(found, _)| *found == key);
            Ok(found.map(|(_, value)| value.to_vec()))
        };
        let corrupt = |reason: String| self.report_corruption(&key.describe(), reason);

        let Some(labels) = read_part(PART_LABELS)? else {
            return Ok(None);
        };
        let record = read_part(PART_LOCATIONS)?
            .ok_or_else(|| corrupt("its series locations are missing".into()))?;
        let bytes = (labels.len() + record.len()) as u64;
        self.files.cache.loaded_index_bytes.inc_by(bytes);
        let (locations, periods) = decode_locations(&record).map_err(|e| corrupt(e.to_string()))?;
        Ok(Some(PageIndex {
            number,
            labels: SealedIndex::open(labels).map_err(|e| corrupt(e.to_string()))?,
            locations,
            periods,
        }))
    }
}
