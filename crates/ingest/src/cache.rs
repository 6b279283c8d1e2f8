//! The series cache: maps the fingerprint of a series to its placement key, its shard, and the
//! series ref assigned by the shard's leader.
//!
//! Senders repeat their series in the same order, so each entry remembers its last successor, and
//! most lookups are one comparison and no table probe. The cache has a fixed budget and uses
//! second-chance eviction. New entries start unreferenced, so a flood of one-off series does not
//! evict recurring ones. Entries of ended series are reused before the cache grows, so churn does
//! not fill it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashTable;
use model::seam::HaReplica;
use model::{Epoch, SeriesRef, ShardId};

/// The sentinel index that means "no cache entry".
const NO_ENTRY: u32 = u32::MAX;

/// Takes the place of the shard of a series that relabelling drops.
const NO_SHARD: ShardId = ShardId(u32::MAX);

/// The size of a cache entry in bytes, including its hash table slot.
const ENTRY_BYTES: usize = size_of::<Entry>() + 16;
/// The unit of time in which the age of series cache entries is counted.
const AGING_PERIOD: Duration = Duration::from_secs(600);
/// A cache entry that has not been used for this many aging periods is idle, and may be reused.
const IDLE_PERIODS: u8 = 4;
/// The number of entries that are checked for idleness before the cache grows.
const IDLE_PROBES: usize = 8;

#[derive(Clone, Debug)]
struct Entry {
    fingerprint: [u64; 2],
    labels_hash: [u64; 2],
    placement_key: u64,
    series_ref: SeriesRef,
    incarnation: u64,
    replica: Option<Arc<HaReplica>>,
    shard: ShardId,
    /// The index of the entry that was looked up right after this one last time. It predicts the
    /// next lookup.
    next: u32,
    /// The low 32 bits of the epoch of the shard map from which `shard` was resolved.
    epoch: u32,
    is_recently_used: bool,
    /// The aging period in which the entry was last used. The counter wraps around.
    last_used_period: u8,
}

/// The cached routing information of a series.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CacheHit {
    /// The placement key of the series: the hash of its labels from which its shard is derived.
    pub(crate) key: u64,
    /// A hash of the canonical labels. The hashes of all series sent to a shard in one batch are
    /// combined with XOR.
    pub(crate) labels_hash: u128,
    /// The shard that assigned the series ref.
    pub(crate) shard: ShardId,
    /// Whether the shard map is unchanged since `shard` was resolved.
    pub(crate) is_shard_current: bool,
    /// The series ref in `shard`; `None` if it has been invalidated.
    pub(crate) series_ref: Option<SeriesRef>,
    /// The HA replica that the labels of the series identify.
    pub(crate) replica: Option<Arc<HaReplica>>,
}

impl CacheHit {
    pub(crate) fn is_dropped_by_relabeling(&self) -> bool {
        self.shard == NO_SHARD
    }
}

/// The routing information to cache for a series after a shard has committed a write of it.
#[derive(Clone, Debug)]
pub(crate) struct CacheUpdate {
    pub(crate) fingerprint: u128,
    pub(crate) key: u64,
    pub(crate) labels_hash: u128,
    pub(crate) shard: ShardId,
    pub(crate) epoch: Epoch,
    pub(crate) incarnation: u64,
    pub(crate) series_ref: SeriesRef,
    pub(crate) replica: Option<Arc<HaReplica>>,
}

impl CacheUpdate {
    /// Returns the entry of a series that relabelling drops.
    pub(crate) fn for_dropped_series(fingerprint: u128) -> Self {
        Self {
            fingerprint,
            key: 0,
            labels_hash: 0,
            shard: NO_SHARD,
            epoch: Epoch(0),
            incarnation: 0,
            series_ref: SeriesRef(0),
            replica: None,
        }
    }
}

/// Counts of cache lookups by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LookupStats {
    pub(crate) predicted: u64,
    pub(crate) probed: u64,
    pub(crate) missed: u64,
}

#[derive(Debug)]
pub(crate) struct Cache {
    entries: Vec<Entry>,
    table: HashTable<u32>,
    /// For each shard, the leadership period (incarnation) in which its most recently cached series
    /// refs were assigned. Refs from other periods are invalid.
    incarnations: HashMap<ShardId, u64>,
    capacity: usize,
    eviction_cursor: usize,
    /// The entry index at which the search for idle entries continues.
    idle_cursor: usize,
    period: u8,
    evictions: u64,
}

impl Cache {
    pub(crate) fn new(bytes: usize) -> Self {
        Self {
            entries: Vec::new(),
            table: HashTable::new(),
            incarnations: HashMap::new(),
            capacity: (bytes / ENTRY_BYTES).clamp(1_024, NO_ENTRY as usize),
            eviction_cursor: 0,
            idle_cursor: 0,
            period: 0,
            evictions: 0,
        }
    }

    /// Updates the current aging period of the cache from the monotonic time `now`.
    pub(crate) fn advance_entry_aging_clock(&mut self, now: Duration) {
        self.period = (now.as_secs() / AGING_PERIOD.as_secs()) as u8;
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn eviction_count(&self) -> u64 {
        self.evictions
    }

    /// Returns the leadership period (incarnation) of `shard` in which its valid cached series refs
    /// were assigned, or 0 if there are none.
    pub(crate) fn leader_incarnation_of_cached_series_refs(&self, shard: ShardId) -> u64 {
        self.incarnations.get(&shard).copied().unwrap_or(0)
    }

    /// Looks up `fingerprints`, which are in request order, and appends one result for each to
    /// `out`.
    pub(crate) fn look_up_fingerprints(
        &mut self,
        fingerprints: &[u128],
        epoch: Epoch,
        out: &mut Vec<Option<CacheHit>>,
    ) -> LookupStats {
        let mut stats = LookupStats::default();
        let mut previous = NO_ENTRY;
        let mut last_shard = (NO_SHARD, 0);

        for fingerprint in fingerprints {
            let halves = split_u128(*fingerprint);
            let predicted = self
                .entries
                .get(previous as usize)
                .map_or(NO_ENTRY, |entry| entry.next);
            let found = if self
                .entries
                .get(predicted as usize)
                .is_some_and(|entry| entry.fingerprint == halves)
            {
                stats.predicted += 1;
                predicted
            } else {
                let found = self.find_entry_index(halves);
                if found == NO_ENTRY {
                    stats.missed += 1;
                    out.push(None);
                    continue;
                }
                stats.probed += 1;
                if let Some(entry) = self.entries.get_mut(previous as usize) {
                    entry.next = found;
                }
                found
            };

            previous = found;
            let entry = &mut self.entries[found as usize];
            (entry.is_recently_used, entry.last_used_period) = (true, self.period);
            if last_shard.0 != entry.shard && entry.shard != NO_SHARD {
                last_shard = (
                    entry.shard,
                    self.incarnations.get(&entry.shard).copied().unwrap_or(0),
                );
            }

            out.push(Some(CacheHit {
                key: entry.placement_key,
                labels_hash: join_u128(entry.labels_hash),
                shard: entry.shard,
                is_shard_current: entry.epoch == epoch.0 as u32,
                series_ref: (entry.incarnation == last_shard.1).then_some(entry.series_ref),
                replica: entry.replica.clone(),
            }));
        }

        stats
    }

    /// Inserts or updates the entry of a series.
    pub(crate) fn insert(&mut self, update: &CacheUpdate) {
        self.incarnations.insert(update.shard, update.incarnation);
        let fingerprint = split_u128(update.fingerprint);
        let entry = Entry {
            fingerprint,
            labels_hash: split_u128(update.labels_hash),
            placement_key: update.key,
            series_ref: update.series_ref,
            incarnation: update.incarnation,
            replica: update.replica.clone(),
            shard: update.shard,
            next: NO_ENTRY,
            epoch: update.epoch.0 as u32,
            is_recently_used: false,
            last_used_period: self.period,
        };

        let found = self.find_entry_index(fingerprint);
        if let Some(old) = self.entries.get_mut(found as usize) {
            *old = Entry {
                next: old.next,
                is_recently_used: true,
                ..entry
            };
            return;
        }

        let reused = self
            .find_idle_entry()
            .or_else(|| (self.entries.len() >= self.capacity).then(|| self.find_entry_to_evict()));
        let slot = reused.unwrap_or(self.entries.len());
        match self.entries.get_mut(slot) {
            Some(old) => {
                if let Ok(table_entry) = self
                    .table
                    .find_entry(old.fingerprint[0], |index| *index as usize == slot)
                {
                    table_entry.remove();
                }
                *old = entry;
            }
            None => self.entries.push(entry),
        }

        let entries = &self.entries;
        self.table
            .insert_unique(fingerprint[0], slot as u32, |index| {
                entries[*index as usize].fingerprint[0]
            });
    }

    /// Invalidates all cached series refs of `shard`, after its leader reported them as unknown.
    pub(crate) fn invalidate_series_refs_of_shard(&mut self, shard: ShardId) {
        self.incarnations.remove(&shard);
    }

    fn find_entry_index(&self, fingerprint: [u64; 2]) -> u32 {
        let matches = |index: &u32| self.entries[*index as usize].fingerprint == fingerprint;
        self.table
            .find(fingerprint[0], matches)
            .copied()
            .unwrap_or(NO_ENTRY)
    }

    fn find_idle_entry(&mut self) -> Option<usize> {
        (0..IDLE_PROBES.min(self.entries.len())).find_map(|_| {
            self.idle_cursor = if self.idle_cursor + 1 < self.entries.len() {
                self.idle_cursor + 1
            } else {
                0
            };
            (self
                .period
                .wrapping_sub(self.entries[self.idle_cursor].last_used_period)
                >= IDLE_PERIODS)
                .then_some(self.idle_cursor)
        })
    }

    /// Returns the index of the entry to evict.
    fn find_entry_to_evict(&mut self) -> usize {
        loop {
            let slot = self.eviction_cursor;
            self.eviction_cursor = (self.eviction_cursor + 1) % self.entries.len();
            let entry = &mut self.entries[slot];
            if std::mem::take(&mut entry.is_recently_used) {
                continue;
            }
            self.evictions += 1;
            return slot;
        }
    }
}

fn split_u128(wide: u128) -> [u64; 2] {
    [wide as u64, (wide >> 64) as u64]
}

fn join_u128(halves: [u64; 2]) -> u128 {
    u128::from(halves[0]) | u128::from(halves[1]) << 64
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn build_series_cache_update_fixture(number: u64, incarnation: u64) -> CacheUpdate {
        CacheUpdate {
            fingerprint: u128::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835),
            key: number,
            labels_hash: u128::from(number) << 70 | 1,
            shard: ShardId(number as u32 % 3),
            epoch: Epoch(7),
            incarnation,
            series_ref: SeriesRef(number + 1000),
            replica: None,
        }
    }

    fn look_up_test_series(
        cache: &mut Cache,
        numbers: &[u64],
        epoch: u64,
    ) -> (Vec<Option<CacheHit>>, LookupStats) {
        let fingerprints: Vec<u128> = numbers
            .iter()
            .map(|number| build_series_cache_update_fixture(*number, 0).fingerprint)
            .collect();
        let mut out = Vec::new();
        let stats = cache.look_up_fingerprints(&fingerprints, Epoch(epoch), &mut out);
        (out, stats)
    }

    #[test]
    fn series_cache_predicts_a_repeated_lookup_order_without_hash_table_probes() {
        let mut cache = Cache::new(0);
        assert_eq!(
            look_up_test_series(&mut cache, &[1, 2, 3], 7).1,
            LookupStats {
                predicted: 0,
                probed: 0,
                missed: 3
            }
        );

        for number in 1..=5 {
            cache.insert(&build_series_cache_update_fixture(number, 9));
        }
        assert_eq!(
            look_up_test_series(&mut cache, &[1, 2, 3, 4], 7).1,
            LookupStats {
                predicted: 0,
                probed: 4,
                missed: 0
            }
        );

        let (hits, stats) = look_up_test_series(&mut cache, &[1, 2, 3, 4], 7);
        assert_eq!(
            stats,
            LookupStats {
                predicted: 3,
                probed: 1,
                missed: 0
            }
        );
        let hit = hits[3].as_ref().unwrap();
        assert_eq!(
            (hit.key, hit.shard, hit.is_shard_current, hit.series_ref),
            (4, ShardId(1), true, Some(SeriesRef(1004)))
        );
        assert_eq!(
            hit.labels_hash,
            build_series_cache_update_fixture(4, 9).labels_hash
        );

        assert_eq!(
            look_up_test_series(&mut cache, &[2, 5, 6, 3], 7).1,
            LookupStats {
                predicted: 0,
                probed: 3,
                missed: 1
            }
        );
    }

    #[test]
    fn cached_series_refs_from_an_earlier_shard_leadership_are_invalid() {
        let mut cache = Cache::new(0);
        for number in [0, 3, 1] {
            cache.insert(&build_series_cache_update_fixture(number, 1));
        }
        cache.insert(&build_series_cache_update_fixture(3, 2));

        let series_ref_at = |hits: &[Option<CacheHit>], index: usize| {
            hits[index].as_ref().unwrap().series_ref.map(|r| r.0)
        };
        let (hits, _) = look_up_test_series(&mut cache, &[0, 3, 1], 8);
        assert_eq!(series_ref_at(&hits, 0), None);
        assert_eq!(series_ref_at(&hits, 1), Some(1003));
        assert_eq!(series_ref_at(&hits, 2), Some(1001));
        assert!(
            !hits[1].as_ref().unwrap().is_shard_current,
            "the epoch differs"
        );

        cache.invalidate_series_refs_of_shard(ShardId(0));
        assert_eq!(
            series_ref_at(&look_up_test_series(&mut cache, &[3], 8).0, 0),
            None
        );
    }

    #[test]
    fn full_series_cache_keeps_frequently_used_entries() {
        let mut cache = Cache::new(0);
        let hot: Vec<u64> = (0..100).collect();
        for number in &hot {
            cache.insert(&build_series_cache_update_fixture(*number, 1));
        }

        for flood in 0..20 {
            assert_eq!(
                look_up_test_series(&mut cache, &hot, 7).1.missed,
                0,
                "round {flood}"
            );
            for number in 0..500 {
                cache.insert(&build_series_cache_update_fixture(
                    1_000 + flood * 500 + number,
                    1,
                ));
            }
        }

        assert_eq!(cache.len(), 1_024);
        assert_eq!(cache.eviction_count(), 100 + 20 * 500 - 1_024);
    }

    proptest! {
        /// A lookup never returns another series' entry, regardless of evictions.
        #[test]
        fn lookups_never_return_another_series(rounds in proptest::collection::vec((0u64..4_000, 1u64..600), 1..12)) {
            let mut cache = Cache::new(0);
            for (first, count) in rounds {
                let numbers: Vec<u64> = (first..first + count).collect();
                let (hits, _) = look_up_test_series(&mut cache, &numbers, 7);
                for (number, hit) in numbers.iter().zip(&hits) {
                    if let Some(hit) = hit {
                        prop_assert_eq!((hit.key, hit.series_ref), (*number, Some(SeriesRef(number + 1000))));
                    }
                }

                for number in &numbers {
                    cache.insert(&build_series_cache_update_fixture(*number, 1));
                }
                prop_assert!(cache.len() <= 1_024);
                prop_assert_eq!(cache.table.len(), cache.entries.len());
            }
        }
    }

    #[test]
    fn series_cache_reuses_the_entries_of_ended_series_under_churn() {
        let mut cache = Cache::new(1 << 30);
        cache.insert(&build_series_cache_update_fixture(0, 9));
        for period in 1..600 {
            cache.advance_entry_aging_clock(AGING_PERIOD * period);
            (0..100).for_each(|n| {
                cache.insert(&build_series_cache_update_fixture(
                    u64::from(period * 100 + n),
                    9,
                ))
            });
            assert_eq!(look_up_test_series(&mut cache, &[0], 7).1.missed, 0);
        }
        assert!(cache.len() < 800, "{}", cache.len());
    }
}
