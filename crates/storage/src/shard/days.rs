//! The days (partitions) for which a shard has pages or a day file.
//!
//! A day is *live* until it is sealed, either by writing its day file or by storing a complete
//! index of its pages. Series without other data may then leave memory. A later row or page makes
//! the day live again until it is resealed; meanwhile queries use its file, its pages and the head.
//! A day is sealed only after it has stopped receiving samples (`head/arrivals.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use model::{ShardId, TimeRange};
use parking_lot::{Mutex, RwLock};

use super::{Shard, keys};
use crate::StorageError;
use crate::day_file::{DayFile, FileRecord, ShardFiles, format_day_as_date};
use crate::head::day_number_of_timestamp;
use crate::kv::{Family, Kv, key_prefix_exclusive_upper_bound};

/// The reserved tenant number in the database keys of the markers that record whether a day is
/// sealed (completely indexed).
pub(super) const SEAL_TENANT: u32 = u32::MAX;
/// The last component of the database key of the marker that a day was sealed (completely indexed).
pub(super) const PART_SEALED: u32 = 0;
/// The last component of the database key of the marker that storage pages were added to a day
/// after it was sealed (completely indexed).
pub(super) const PART_REVIVED: u32 = 1;

/// The storage state of one day.
#[derive(Clone, Debug, Default)]
pub(super) struct Day {
    /// Whether the day's label indexes list all series that have samples on that day.
    pub(super) is_sealed: bool,
    /// Whether the day's storage pages have a label index, which may be incomplete.
    pub(super) has_page_index: bool,
    pub(super) has_pages: bool,
    pub(super) file: Option<Arc<DayFile>>,
    pub(super) rewrite: Rewrite,
}

/// When the pages of a day are merged into its file (`compact/late_pages.rs`). It is not stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Rewrite {
    #[default]
    Undecided,
    /// Holds a time of the shard's clock.
    WaitingSince(i64),
    Due,
}

/// The days for which a shard has data on disk, with the storage state of each.
#[derive(Debug)]
pub(crate) struct Days {
    pub(super) stored: RwLock<BTreeMap<i64, Day>>,
    /// Day files that were replaced or dropped, kept until their readers are done.
    replaced: Mutex<Vec<Arc<DayFile>>>,
    last_changes: Mutex<LastChanges>,
    /// The newest day with a cold file, or `i64::MIN`. Every write reads it.
    newest_cold_day: AtomicI64,
    /// The same for pending files.
    newest_pending_day: AtomicI64,
}

/// The index of the last log entry that changed each day's readable data, as far as this process
/// has seen.
#[derive(Debug, Default)]
struct LastChanges {
    /// The Raft log index that counts as the last change of every day not in `days`. It is the
    /// index at which the shard was loaded, since earlier changes are unknown.
    baseline: u64,
    days: BTreeMap<i64, u64>,
}

/// Returns the days on which `shard` has records in `family`, oldest first.
pub(super) fn days_with_records(
    kv: &dyn Kv,
    family: Family,
    shard: ShardId,
) -> Result<Vec<i64>, StorageError> {
    let mut days = Vec::new();
    let mut cursor = kv.open_cursor(family);
    cursor.seek(&[keys::RETENTION_CLASS]);
    while let Some((key, _)) = cursor.current_record()?
        && let Some(day) = keys::day_of_database_key(key)
    {
        let prefix = keys::shard_day_key_prefix(day, shard);
        cursor.seek(&prefix);
        if cursor.current_record_with_prefix(&prefix)?.is_some() {
            days.push(day);
        }
        cursor.seek(&keys::shard_day_key_prefix(day + 1, ShardId(0)));
    }
    Ok(days)
}

impl Days {
    /// Loads the shard's stored days from the database.
    pub(super) fn load(kv: &dyn Kv, files: &Arc<ShardFiles>) -> Result<Self, StorageError> {
        let shard = files.shard;
        let mut stored: BTreeMap<i64, Day> = BTreeMap::new();
        for day in days_with_records(kv, Family::Pages, shard)? {
            stored.entry(day).or_default().has_pages = true;
        }
        for day in days_with_records(kv, Family::Index, shard)? {
            let has_marker = |part| -> Result<bool, StorageError> {
                let key = keys::day_index_key(day, shard, SEAL_TENANT, part);
                Ok(kv.get(Family::Index, &key)?.is_some())
            };
            let day_state = stored.entry(day).or_default();
            day_state.has_page_index = has_marker(PART_SEALED)?;
            day_state.has_pages |= day_state.has_page_index;
            if let Some(record) = kv.get(Family::Index, &keys::day_file_key(day, shard))? {
                let record = FileRecord::decode(&record).map_err(|error| {
                    let name = format!("record of the day file of {}", format_day_as_date(day));
                    files.report_corruption(&name, error.to_string())
                })?;
                day_state.file = Some(DayFile::new(files, day, record));
            }
            day_state.is_sealed = match day_state.has_pages {
                true => day_state.has_page_index && !has_marker(PART_REVIVED)?,
                false => day_state.file.is_some(),
            };
        }

        let days = Self {
            stored: RwLock::new(stored),
            replaced: Mutex::default(),
            last_changes: Mutex::default(),
            newest_cold_day: AtomicI64::default(),
            newest_pending_day: AtomicI64::default(),
        };
        days.update_newest_remote_days(&days.stored.read());
        Ok(days)
    }

    pub(super) fn get(&self, day: i64) -> Day {
        self.stored.read().get(&day).cloned().unwrap_or_default()
    }

    /// Returns the current day files, oldest first.
    pub(super) fn day_files(&self) -> Vec<Arc<DayFile>> {
        self.stored
            .read()
            .values()
            .filter_map(|day| day.file.clone())
            .collect()
    }

    pub(super) fn set_day_file(&self, day: i64, file: Option<Arc<DayFile>>) {
        self.update_day_storage_state(day, |day_state| {
            self.replaced
                .lock()
                .extend(std::mem::replace(&mut day_state.file, file))
        });
        self.update_newest_remote_days(&self.stored.read());
    }

    /// Sets when the pages of `day` are merged, unless it has none or they are due already.
    pub(super) fn set_rewrite(&self, day: i64, rewrite: Rewrite) {
        if let Some(stored) = self.stored.write().get_mut(&day)
            && stored.has_pages
            && stored.rewrite != Rewrite::Due
        {
            stored.rewrite = rewrite;
        }
    }

    /// Records that the pages of a day and their index were deleted.
    pub(super) fn record_pages_deleted(&self, day: i64, is_sealed: bool) {
        self.update_day_storage_state(day, |day_state| {
            *day_state = Day {
                is_sealed,
                file: day_state.file.take(),
                ..Day::default()
            }
        });
    }

    /// Modifies a day's state, and removes the day if it has neither pages nor a file afterwards.
    fn update_day_storage_state(&self, day: i64, change: impl FnOnce(&mut Day)) {
        let mut stored = self.stored.write();
        let day_state = stored.entry(day).or_default();
        change(day_state);
        if !day_state.has_pages && day_state.file.is_none() {
            stored.remove(&day);
        }
    }

    pub(super) fn newest_cold_day(&self) -> Option<i64> {
        Some(self.newest_cold_day.load(Ordering::Relaxed)).filter(|day| *day != i64::MIN)
    }

    pub(super) fn newest_pending_day(&self) -> Option<i64> {
        Some(self.newest_pending_day.load(Ordering::Relaxed)).filter(|day| *day != i64::MIN)
    }

    fn update_newest_remote_days(&self, stored: &BTreeMap<i64, Day>) {
        let newest = |is_wanted: fn(&DayFile) -> bool| {
            let mut files = stored.values().filter_map(|day| day.file.as_ref());
            (files.rfind(|file| is_wanted(file))).map_or(i64::MIN, |file| file.day)
        };
        let cold = newest(|file| file.record.cold.is_some());
        self.newest_cold_day.store(cold, Ordering::Relaxed);
        (self.newest_pending_day).store(newest(DayFile::is_pending), Ordering::Relaxed);
    }

    /// Returns the current day files, and the replaced ones that are not released yet.
    pub(super) fn current_and_replaced_day_files(&self) -> Vec<Arc<DayFile>> {
        // A file moves from the first list to the second, so this order misses none.
        let mut files = self.day_files();
        files.extend(self.replaced.lock().iter().cloned());
        files
    }

    pub(super) fn count_replaced_day_files(&self) -> usize {
        self.replaced.lock().len()
    }

    pub(super) fn has_unreferenced_skeleton(&self) -> bool {
        (self.replaced.lock().iter())
            .any(|file| file.record.cold.is_some() && Arc::strong_count(file) == 1)
    }

    /// Stops tracking the replaced day files that no reader holds any more, and the skeletons among
    /// them only `with_skeletons`. Returns their hashes, and the names of the remaining ones.
    pub(super) fn take_unreferenced_day_files(
        &self,
        with_skeletons: bool,
    ) -> (Vec<u128>, Vec<String>) {
        let mut replaced = self.replaced.lock();
        let released = replaced
            .extract_if(.., |file| {
                Arc::strong_count(file) == 1 && (with_skeletons || file.record.cold.is_none())
            })
            .map(|file| file.record.id.hash)
            .collect();
        (
            released,
            replaced.iter().map(|file| file.name.clone()).collect(),
        )
    }

    /// Records that the Raft log entry at `index` changed the data that queries can read in `days`.
    pub(super) fn record_days_changed_at_log_index(&self, days: &BTreeSet<i64>, index: u64) {
        let mut changed = self.last_changes.lock();
        changed.days.extend(days.iter().map(|day| (*day, index)));
    }

    /// Records that the shard was loaded at Raft log `index`, with samples of the days `in_memory`
    /// in its head.
    pub(super) fn record_shard_loaded_at_log_index(&self, index: u64, in_memory: &BTreeSet<i64>) {
        *self.last_changes.lock() = LastChanges {
            baseline: index,
            days: in_memory.iter().map(|day| (*day, index)).collect(),
        };
        self.mark_days_unsealed(in_memory);
    }

    /// Records that the Raft log entry at `index` hid or revealed samples of the days for which
    /// `is_affected` returns true.
    pub(super) fn record_sample_visibility_change(
        &self,
        index: u64,
        is_affected: impl Fn(i64) -> bool,
    ) {
        let mut changed = self.last_changes.lock();
        let stored: Vec<i64> = self.stored.read().keys().copied().collect();
        // Days that have samples only in memory are included too, because writing those samples has
        // already added them to `changed.days`.
        let days: Vec<i64> = changed
            .days
            .keys()
            .copied()
            .chain(stored)
            .filter(|day| is_affected(*day))
            .collect();
        changed
            .days
            .extend(days.into_iter().map(|day| (day, index)));
    }

    /// Returns the index of the last Raft log entry that changed the data that queries can read in
    /// `day`, or a later index.
    pub(super) fn log_index_of_last_day_change(&self, day: i64) -> u64 {
        let changed = self.last_changes.lock();
        changed
            .days
            .get(&day)
            .copied()
            .unwrap_or(0)
            .max(changed.baseline)
    }

    /// Records that storage pages are being added to `days`. Returns those of the days that already
    /// have a label index of their pages.
    pub(super) fn record_pages_added_to_days(&self, days: &BTreeSet<i64>) -> Vec<i64> {
        let mut stored = self.stored.write();
        let mut indexed = Vec::new();
        for day in days {
            let day_state = stored.entry(*day).or_default();
            (day_state.is_sealed, day_state.has_pages) = (false, true);
            if day_state.has_page_index {
                indexed.push(*day);
            }
        }
        indexed
    }

    /// Records that samples of `days` are in memory, so these days no longer count as sealed
    /// (completely indexed).
    pub(super) fn mark_days_unsealed(&self, days: &BTreeSet<i64>) {
        let is_sealed = days
            .iter()
            .any(|day| self.stored.read().get(day).is_some_and(|d| d.is_sealed));
        if is_sealed {
            let mut stored = self.stored.write();
            for day in days {
                stored.entry(*day).and_modify(|d| d.is_sealed = false);
            }
        }
    }

    /// Returns the days that are not sealed (completely indexed), ascending.
    pub(super) fn unsealed_days(&self) -> Vec<i64> {
        self.stored
            .read()
            .iter()
            .filter(|(_, d)| !d.is_sealed)
            .map(|(day, _)| *day)
            .collect()
    }

    pub(super) fn mark_day_sealed(&self, day: i64) {
        self.update_day_storage_state(day, |day_state| {
            (
                day_state.is_sealed,
                day_state.has_page_index,
                day_state.has_pages,
            ) = (true, true, true)
        });
    }

    /// Replaces all stored days with those of `other`.
    pub(super) fn replace_all_day_partitions(&self, other: Self) {
        let mut stored = self.stored.write();
        let old = std::mem::replace(&mut *stored, other.stored.into_inner());
        self.replaced
            .lock()
            .extend(old.into_values().filter_map(|day| day.file));
        self.update_newest_remote_days(&stored);
    }

    pub(super) fn remove(&self, day: i64) {
        self.set_day_file(day, None);
        self.stored.write().remove(&day);
    }
}

impl Shard {
    /// Returns the days that have data on disk, ascending, as days since the Unix epoch in UTC.
    pub fn stored_days(&self) -> Vec<i64> {
        self.days.stored.read().keys().copied().collect()
    }

    /// Returns the days of the samples that are not on a stored page yet. Scans every sample in
    /// memory.
    pub fn days_with_samples_in_memory(&self) -> BTreeSet<i64> {
        let state = self.state.read();
        let mut days = BTreeSet::new();
        for source in state.head.sources.iter() {
            let closed = source.closed.iter().map(|closed| &closed.tile);
            days.extend(
                source
                    .tile
                    .iter()
                    .chain(closed)
                    .flat_map(|tile| tile.days_with_samples()),
            );
            days.extend(source.sealed.iter().map(|page| page.day));
            days.extend(source.out_of_order.iter().flat_map(|late| {
                late.samples()
                    .iter()
                    .map(|s| day_number_of_timestamp(s.timestamp))
            }));
        }
        days
    }

    /// Returns the approximate size of a day's data on disk, in bytes.
    pub fn disk_bytes_of_day(&self, day: i64) -> u64 {
        let prefix = keys::shard_day_key_prefix(day, self.id);
        let stored = self.days.get(day);
        let families = [Family::Pages, Family::Index]
            .into_iter()
            .filter(|_| stored.has_pages);
        families
            .map(|family| self.disk_bytes_with_prefix(family, &prefix))
            .chain(stored.file.map(|file| file.disk_bytes()))
            .sum()
    }

    pub(crate) fn day_file_bytes(&self) -> u64 {
        self.days
            .day_files()
            .iter()
            .map(|file| file.disk_bytes())
            .sum()
    }

    pub(crate) fn count_days_with_pages(&self) -> usize {
        self.days
            .stored
            .read()
            .values()
            .filter(|day| day.has_pages && !matches!(day.rewrite, Rewrite::WaitingSince(_)))
            .count()
    }

    /// Returns whether all stored data of a day is in its day file.
    pub fn is_fully_in_day_file(&self, day: i64) -> bool {
        let stored = self.days.get(day);
        stored.file.is_some() && !stored.has_pages
    }

    /// Returns the approximate size in bytes of the database records that store the shard's head:
    /// its series, their sources (targets) and the samples that are not in chunks yet.
    pub fn persisted_head_bytes(&self) -> u64 {
        self.disk_bytes_with_prefix(Family::State, &self.id.0.to_be_bytes())
    }

    /// Returns the load that the shard puts on its node: its approximate size on disk in bytes once
    /// flushed, and its number of active series.
    pub fn resource_usage(&self) -> (u64, u64) {
        let days: Vec<i64> = self.days.stored.read().keys().copied().collect();
        let bytes: u64 = days
            .into_iter()
            .map(|day| self.disk_bytes_of_day(day))
            .sum();
        let stored = bytes + self.persisted_head_bytes();
        let head = &self.state.read().head;
        let unflushed = head.changes.sealed_bytes
            + (head.changes.out_of_order_samples * size_of::<f64>()) as u64;
        (stored + unflushed, head.active_series_count() as u64)
    }

    pub(super) fn disk_bytes_with_prefix(&self, family: Family, prefix: &[u8]) -> u64 {
        let until = key_prefix_exclusive_upper_bound(prefix).unwrap_or_else(|| vec![0xff; 10]);
        self.kv.disk_bytes_in_range(family, prefix, &until)
    }

    /// Returns the days with pages and the day files that overlap `range`, both ascending.
    pub(super) fn days_with_pages_and_day_files(
        &self,
        range: TimeRange,
    ) -> (Vec<i64>, Vec<Arc<DayFile>>) {
        let stored = self.days.stored.read();
        let with_pages = stored_days_overlapping_range(&stored, range)
            .filter(|(_, d)| d.has_pages)
            .map(|(day, _)| day);
        (
            with_pages.collect(),
            stored_days_overlapping_range(&stored, range)
                .filter_map(|(_, d)| d.file.clone())
                .collect(),
        )
    }

    /// Returns the days that overlap `range` and have a label index on disk, ascending.
    pub(super) fn indexed_days(&self, range: TimeRange) -> Vec<i64> {
        let stored = self.days.stored.read();
        stored_days_overlapping_range(&stored, range)
            .filter(|(_, d)| d.has_page_index || d.file.is_some())
            .map(|(day, _)| day)
            .collect()
    }
}

fn stored_days_overlapping_range(
    stored: &BTreeMap<i64, Day>,
    range: TimeRange,
) -> impl Iterator<Item = (i64, &Day)> {
    let first = day_number_of_timestamp(range.after.saturating_add(1));
    let last = day_number_of_timestamp(range.until).max(first);
    stored
        .range(first..=last)
        .map(|(day, day_state)| (*day, day_state))
}
