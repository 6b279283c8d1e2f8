//! The days (partitions) for which a shard has pages, and the sealed label indexes of completed days.
//!
//! A day is *live* until its index is sealed. Queries of that day then use only the sealed index, and series without other
//! data may be evicted from memory. A later row or page makes the day live again until it is resealed; meanwhile queries use
//! both its old index and the head. A day is sealed only after it has been quiet (`head/arrivals.rs`).

use std::collections::{BTreeMap, BTreeSet};

use model::{ShardId, TimeRange};
use parking_lot::{Mutex, RwLock};

use super::{Shard, keys};
use crate::StorageError;
use crate::codec::{put_varint, seal_record};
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

/// What is known of a day that has pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Day {
    /// Its sealed index names all its series.
    pub(super) sealed: bool,
    /// It has a sealed index, maybe one that lacks series.
    pub(super) indexed: bool,
}

/// Which days have pages.
#[derive(Debug, Default)]
pub(crate) struct Days {
    pub(super) known: RwLock<BTreeMap<i64, Day>>,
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
    pub(super) fn load(kv: &dyn Kv, shard: ShardId) -> Result<Self, StorageError> {
        let mut known: BTreeMap<i64, Day> = BTreeMap::new();
        for family in [Family::Pages, Family::Index] {
            let mut cursor = kv.cursor(family);
            cursor.seek(&[keys::CLASS]);
            while let Some(day) = cursor.entry().and_then(|(key, _)| keys::day_of_key(key)) {
                let prefix = keys::day(day, shard);
                cursor.seek(&prefix);
                if cursor.entry().is_some_and(|(key, _)| key.starts_with(&prefix)) {
                    let of_day = known.entry(day).or_default();
                    if family == Family::Index {
                        let noted = |part| -> Result<bool, StorageError> {
                            Ok(kv.get(Family::Index, &keys::index(day, shard, SEAL_TENANT, part))?.is_some())
                        };
                        of_day.indexed = noted(PART_SEALED)?;
                        of_day.sealed = of_day.indexed && !noted(PART_REVIVED)?;
                    }
                }
                cursor.seek(&keys::day(day + 1, ShardId(0)));
            }
            cursor.check()?;
        }
        Ok(Self { known: RwLock::new(known), changed: Mutex::default() })
    }

    /// Takes note that the entry at `index` changed what can be read of `days`.
    pub(super) fn note_change(&self, days: &BTreeSet<i64>, index: u64) {
        let mut changed = self.changed.lock();
        changed.days.extend(days.iter().map(|day| (*day, index)));
    }

    /// The same of all days, or of those that a floor passes which moves between the days `first` and `last`.
    pub(super) fn note_hidden(&self, (first, last): (i64, i64), index: u64) {
        let mut changed = self.changed.lock();
        if first == i64::MIN && last == i64::MAX {
            *changed = Changed { all: index, days: BTreeMap::new() };
            return;
        }
        let known: Vec<i64> = self.known.read().range(first..=last).map(|(day, _)| *day).collect();
        changed.days.extend(known.into_iter().map(|day| (day, index)));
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
            known.sealed = false;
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
        self.known.write().insert(day, Day { sealed: true, indexed: true });
    }

    /// Everything is as `other` has found it.
    pub(super) fn replace(&self, other: Self) {
        *self.known.write() = other.known.into_inner();
    }

    pub(super) fn remove(&self, day: i64) {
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
        for source in &state.head.sources {
            let closed = source.closed.iter().map(|closed| &closed.tile);
            days.extend(source.tile.iter().chain(closed).flat_map(|tile| tile.days()));
            days.extend(source.sealed.iter().map(|page| page.day));
            days.extend(source.late.iter().flat_map(|late| late.all().iter().map(|s| day_of(s.timestamp))));
        }
        days
    }

    /// About how many bytes the data of a day takes.
    pub fn day_bytes(&self, day: i64) -> u64 {
        let prefix = keys::day(day, self.id);
        [Family::Pages, Family::Index].into_iter().map(|family| self.prefix_bytes(family, &prefix)).sum()
    }

    /// About how many bytes is kept beside the days: series, sources, rows that are not sealed yet.
    pub fn state_bytes(&self) -> u64 {
        self.prefix_bytes(Family::State, &self.id.0.to_be_bytes())
    }

    /// About how many bytes the shard takes on the disk, and how many series it has in memory: what it costs its node.
    pub fn load(&self) -> (u64, u64) {
        let days: Vec<i64> = self.days.known.read().keys().copied().collect();
        let bytes: u64 = days.into_iter().map(|day| self.day_bytes(day)).sum();
        (bytes + self.state_bytes(), self.state.read().head.n_active() as u64)
    }

    fn prefix_bytes(&self, family: Family, prefix: &[u8]) -> u64 {
        let until = prefix_end(prefix).unwrap_or_else(|| vec![0xff; 10]);
        self.kv.range_bytes(family, prefix, &until)
    }

    /// Days with pages that overlap `range`, ascending.
    pub(super) fn days_in(&self, range: TimeRange) -> Vec<i64> {
        let first = day_of(range.after.saturating_add(1));
        let last = day_of(range.until);
        if first > last {
            return Vec::new();
        }
        self.days.known.read().range(first..=last).map(|(day, _)| *day).collect()
    }

    /// Days with a sealed index that overlap `range`, ascending.
    pub(super) fn indexed_days(&self, range: TimeRange) -> Vec<i64> {
        let known = self.days.known.read();
        overlapping(&known, range).filter(|(_, d)| d.indexed).map(|(day, _)| day).collect()
    }
}

fn overlapping(known: &BTreeMap<i64, Day>, range: TimeRange) -> impl Iterator<Item = (i64, Day)> + '_ {
    let first = day_of(range.after.saturating_add(1));
    let last = day_of(range.until).max(first);
    known.range(first..=last).map(|(day, of_day)| (*day, *of_day))
}
