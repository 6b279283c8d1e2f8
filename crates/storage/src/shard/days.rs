//! The days (partitions) of which a shard has pages or a file.
//!
//! A day is *live* until it is sealed: written to a file, or else given a complete index of its pages. Series without other
//! data may then leave memory. A later row or page makes the day live again until it is resealed; meanwhile queries use
//! its file, its pages and the head. A day is sealed only after it has been quiet (`head/arrivals.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::{ShardId, TimeRange};
use parking_lot::{Mutex, RwLock};

use super::{Shard, keys};
use crate::StorageError;
use crate::codec::{DecodeError, put_varint, seal_record};
use crate::day_file::{DayFile, FileRecord, ShardFiles, date};
use crate::head::day_of;
use crate::kv::{Family, Kv, prefix_end};

const PLACES_VERSION: u8 = 1;

/// Part of a sealed index's key: the index itself.
pub(super) const PART_INDEX: u32 = 0;
/// Part of a sealed index's key: source, slot and ref by ordinal.
pub(super) const PART_PLACES: u32 = 1;
/// The tenant number under which a day's seal is noted.
pub(super) const SEAL_TENANT: u32 = u32::MAX;
/// Part of the seal's key: the day was sealed.
pub(super) const PART_SEALED: u32 = 0;
/// Part of the seal's key: pages came after it was sealed.
pub(super) const PART_REVIVED: u32 = 1;

/// What is stored of a day.
#[derive(Clone, Debug, Default)]
pub(super) struct Day {
    /// Its indexes name all its series.
    pub(super) sealed: bool,
    /// Its pages have an index, maybe one that lacks series.
    pub(super) indexed: bool,
    pub(super) has_pages: bool,
    pub(super) file: Option<Arc<DayFile>>,
}

/// The stored days.
#[derive(Debug, Default)]
pub(crate) struct Days {
    pub(super) known: RwLock<BTreeMap<i64, Day>>,
    /// Files that are no longer current, until their readers are done.
    replaced: Mutex<Vec<Arc<DayFile>>>,
    changed: Mutex<Changed>,
}

/// Which entry of the log changed last what can be read of a day, as far as this process has seen it.
#[derive(Debug, Default)]
struct Changed {
    /// For days that are not named: the place at which this process began, or everything may have changed.
    all: u64,
    days: BTreeMap<i64, u64>,
}

impl Days {
    /// Looks which days are in the database.
    pub(super) fn load(kv: &dyn Kv, files: &Arc<ShardFiles>) -> Result<Self, StorageError> {
        let shard = files.shard;
        let mut known: BTreeMap<i64, Day> = BTreeMap::new();
        for family in [Family::Pages, Family::Index] {
            let mut cursor = kv.cursor(family);
            cursor.seek(&[keys::CLASS]);
            while let Some(day) = cursor.entry().and_then(|(key, _)| keys::day_of_key(key)) {
                let prefix = keys::day(day, shard);
                cursor.seek(&prefix);
                if cursor.entry().is_some_and(|(key, _)| key.starts_with(&prefix)) {
                    let of_day = known.entry(day).or_default();
                    of_day.has_pages |= family == Family::Pages;
                    if family == Family::Index {
                        let noted = |part| -> Result<bool, StorageError> {
                            Ok(kv.get(Family::Index, &keys::index(day, shard, SEAL_TENANT, part))?.is_some())
                        };
                        of_day.indexed = noted(PART_SEALED)?;
                        of_day.has_pages |= of_day.indexed;
                        if let Some(record) = kv.get(Family::Index, &keys::file_key(day, shard))? {
                            let corrupt = |e: DecodeError| {
                                files.corrupt(
                                    &format!("record of the day file of {}", date(day)),
                                    e.to_string(),
                                )
                            };
                            of_day.file =
                                Some(DayFile::new(files, day, FileRecord::decode(&record).map_err(corrupt)?));
                        }
                        of_day.sealed = match of_day.has_pages {
                            true => of_day.indexed && !noted(PART_REVIVED)?,
                            false => of_day.file.is_some(),
                        };
                    }
                }
                cursor.seek(&keys::day(day + 1, ShardId(0)));
            }
            cursor.check()?;
        }
        Ok(Self { known: RwLock::new(known), ..Self::default() })
    }

    pub(super) fn get(&self, day: i64) -> Day {
        self.known.read().get(&day).cloned().unwrap_or_default()
    }

    /// The current files, oldest day first.
    pub(super) fn files(&self) -> Vec<Arc<DayFile>> {
        self.known.read().values().filter_map(|day| day.file.clone()).collect()
    }

    pub(super) fn set_file(&self, day: i64, file: Option<Arc<DayFile>>) {
        self.update(day, |known| self.replaced.lock().extend(std::mem::replace(&mut known.file, file)));
    }

    /// Takes note that the pages of a day and their index were deleted.
    pub(super) fn drop_pages(&self, day: i64, sealed: bool) {
        self.update(day, |known| *known = Day { sealed, file: known.file.take(), ..Day::default() });
    }

    /// Changes a day, and forgets it if nothing of it is left.
    fn update(&self, day: i64, change: impl FnOnce(&mut Day)) {
        let mut known = self.known.write();
        let of_day = known.entry(day).or_default();
        change(of_day);
        if !of_day.has_pages && of_day.file.is_none() {
            known.remove(&day);
        }
    }

    /// Of the replaced files: the hashes of those that nobody reads any more, and the names of the others.
    pub(super) fn take_replaced(&self) -> (Vec<u128>, Vec<String>) {
        let mut replaced = self.replaced.lock();
        let released = replaced
            .extract_if(.., |file| Arc::strong_count(file) == 1)
            .map(|file| file.record.id.hash)
            .collect();
        (released, replaced.iter().map(|file| file.name.clone()).collect())
    }

    /// Takes note that the entry at `index` changed what can be read of `days`.
    pub(super) fn note_change(&self, days: &BTreeSet<i64>, index: u64) {
        let mut changed = self.changed.lock();
        changed.days.extend(days.iter().map(|day| (*day, index)));
    }

    /// Takes note that the state was loaded at `index`, with rows of the days `in_memory`.
    pub(super) fn note_loaded(&self, index: u64, in_memory: &BTreeSet<i64>) {
        *self.changed.lock() =
            Changed { all: index, days: in_memory.iter().map(|day| (*day, index)).collect() };
        self.revive(in_memory);
    }

    /// Takes note that the entry at `index` hid or revealed samples of the days that `is_affected` says yes to.
    pub(super) fn note_affected(&self, index: u64, is_affected: impl Fn(i64) -> bool) {
        let mut changed = self.changed.lock();
        let known: Vec<i64> = self.known.read().keys().copied().collect();
        // Days that are only in memory so far are among the changed ones.
        let days: Vec<i64> =
            changed.days.keys().copied().chain(known).filter(|day| is_affected(*day)).collect();
        changed.days.extend(days.into_iter().map(|day| (day, index)));
    }

    /// The last entry that changed what can be read of `day`, or a later one.
    pub(super) fn changed_at(&self, day: i64) -> u64 {
        let changed = self.changed.lock();
        changed.days.get(&day).copied().unwrap_or(0).max(changed.all)
    }

    /// Takes note that pages are added to these days, and gives those that were sealed once.
    pub(super) fn add(&self, days: &BTreeSet<i64>) -> Vec<i64> {
        let mut known = self.known.write();
        let mut indexed = Vec::new();
        for day in days {
            let known = known.entry(*day).or_default();
            (known.sealed, known.has_pages) = (false, true);
            if known.indexed {
                indexed.push(*day);
            }
        }
        indexed
    }

    /// Takes note that rows of these days are in memory: those that are sealed are live again.
    pub(super) fn revive(&self, days: &BTreeSet<i64>) {
        let is_sealed = days.iter().any(|day| self.known.read().get(day).is_some_and(|d| d.sealed));
        if is_sealed {
            let mut known = self.known.write();
            for day in days {
                known.entry(*day).and_modify(|d| d.sealed = false);
            }
        }
    }

    /// Days that are not sealed, ascending.
    pub(super) fn live(&self) -> Vec<i64> {
        self.known.read().iter().filter(|(_, d)| !d.sealed).map(|(day, _)| *day).collect()
    }

    pub(super) fn set_sealed(&self, day: i64) {
        self.update(day, |known| (known.sealed, known.indexed, known.has_pages) = (true, true, true));
    }

    /// Everything is as `other` has found it.
    pub(super) fn replace(&self, other: Self) {
        let old = std::mem::replace(&mut *self.known.write(), other.known.into_inner());
        self.replaced.lock().extend(old.into_values().filter_map(|day| day.file));
    }

    pub(super) fn remove(&self, day: i64) {
        self.set_file(day, None);
        self.known.write().remove(&day);
    }
}

/// Codes the places of a sealed index.
pub(super) fn places_record(places: &[(u32, u32, u64)]) -> Vec<u8> {
    let mut out = Vec::with_capacity(places.len() * 4);
    put_varint(&mut out, places.len() as u64);
    let mut last = (0u32, 0u32, 0u64);
    for place in places {
        put_varint(&mut out, u64::from(place.0.wrapping_sub(last.0)));
        put_varint(&mut out, u64::from(place.1.wrapping_sub(last.1)));
        put_varint(&mut out, place.2.wrapping_sub(last.2));
        last = *place;
    }
    seal_record(PLACES_VERSION, &out)
}

impl Shard {
    /// The days of which there is data on the disk, ascending: days since the epoch, in UTC.
    pub fn data_days(&self) -> Vec<i64> {
        self.days.known.read().keys().copied().collect()
    }

    /// The days of samples that are on no page yet. Looks at every sample in memory.
    pub fn days_in_memory(&self) -> BTreeSet<i64> {
        let state = self.state.read();
        let mut days = BTreeSet::new();
        for source in state.head.sources.iter() {
            let closed = source.closed.iter().map(|closed| &closed.tile);
            days.extend(source.tile.iter().chain(closed).flat_map(|tile| tile.days()));
            days.extend(source.sealed.iter().map(|page| page.day));
            days.extend(source.late.iter().flat_map(|late| late.all().iter().map(|s| day_of(s.timestamp))));
        }
        days
    }

    /// About how many bytes the data of a day takes.
    pub fn day_bytes(&self, day: i64) -> u64 {
        let (prefix, known) = (keys::day(day, self.id), self.days.get(day));
        let families = [Family::Pages, Family::Index].into_iter().filter(|_| known.has_pages);
        families
            .map(|family| self.prefix_bytes(family, &prefix))
            .chain(known.file.map(|file| file.record.id.size))
            .sum()
    }

    pub(crate) fn day_file_bytes(&self) -> u64 {
        self.days.files().iter().map(|file| file.record.id.size).sum()
    }

    pub(crate) fn days_in_pages(&self) -> usize {
        self.days.known.read().values().filter(|day| day.has_pages).count()
    }

    /// Whether all that is stored of a day is in its file.
    pub fn is_in_file(&self, day: i64) -> bool {
        let known = self.days.get(day);
        known.file.is_some() && !known.has_pages
    }

    /// About how many bytes is kept beside the days: series, sources, rows that are not sealed yet.
    pub fn state_bytes(&self) -> u64 {
        self.prefix_bytes(Family::State, &self.id.0.to_be_bytes())
    }

    /// About how many bytes the shard takes on the disk once flushed, and how many series it has in memory: what it costs its node.
    pub fn load(&self) -> (u64, u64) {
        let days: Vec<i64> = self.days.known.read().keys().copied().collect();
        let bytes: u64 = days.into_iter().map(|day| self.day_bytes(day)).sum();
        let stored = bytes + self.state_bytes();
        let head = &self.state.read().head;
        let unflushed = head.changes.sealed_bytes + (head.changes.late_samples * size_of::<f64>()) as u64;
        (stored + unflushed, head.n_active() as u64)
    }

    fn prefix_bytes(&self, family: Family, prefix: &[u8]) -> u64 {
        let until = prefix_end(prefix).unwrap_or_else(|| vec![0xff; 10]);
        self.kv.range_bytes(family, prefix, &until)
    }

    /// Of the days that overlap `range`, ascending: those with pages, and the files.
    pub(super) fn days_in(&self, range: TimeRange) -> (Vec<i64>, Vec<Arc<DayFile>>) {
        let known = self.days.known.read();
        let with_pages = overlapping(&known, range).filter(|(_, d)| d.has_pages).map(|(day, _)| day);
        (with_pages.collect(), overlapping(&known, range).filter_map(|(_, d)| d.file.clone()).collect())
    }

    /// Days with a sealed index that overlap `range`, ascending.
    pub(super) fn indexed_days(&self, range: TimeRange) -> Vec<i64> {
        let known = self.days.known.read();
        overlapping(&known, range)
            .filter(|(_, d)| d.indexed || d.file.is_some())
            .map(|(day, _)| day)
            .collect()
    }
}

fn overlapping(known: &BTreeMap<i64, Day>, range: TimeRange) -> impl Iterator<Item = (i64, &Day)> {
    let first = day_of(range.after.saturating_add(1));
    let last = day_of(range.until).max(first);
    known.range(first..=last).map(|(day, of_day)| (*day, of_day))
}
