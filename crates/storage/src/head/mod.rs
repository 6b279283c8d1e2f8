//! The in-memory part of a shard: series, slots, tiles, and sealed pages that are not flushed yet.
//!
//! | file | content |
//! |---|---|
//! | `series.rs` | series by hash, by ref, by slot |
//! | `tile.rs` | open tiles |
//! | `extras.rs` | native histograms and start timestamps |
//! | `out_of_order.rs` | out-of-order samples |
//! | `exemplars.rs` | exemplars and their eviction |
//! | `metadata.rs` | type, help and unit of metric families |
//! | `slots.rs` | sets of slots |
//! | `source.rs` | a source: slots, tiles, sealed pages, out-of-order rows; how a tile becomes pages |
//! | `sources.rs` | sources by id, and their retirement |
//! | `rows.rs` | applying a row to a source: accepted, duplicate, rejected, out of order |
//! | `targets.rs` | which slots a scrape target feeds, and staleness markers |
//! | `fences.rs` | which scrapers may no longer write |
//! | `arrivals.rs` | when imported and other delayed samples arrived |
//!
//! Everything here is a function of the log: nothing reads a clock, and no result depends on the order of a hash map.
//! `shard/persist.rs` describes how it is stored and loaded.

pub(crate) mod arrivals;
pub(crate) mod exemplars;
pub(crate) mod extras;
pub(crate) mod fences;
pub(crate) mod metadata;
pub(crate) mod out_of_order;
pub(crate) mod rows;
pub(crate) mod series;
pub(crate) mod slots;
pub(crate) mod source;
pub(crate) mod sources;
pub(crate) mod targets;
pub(crate) mod tile;

use std::collections::VecDeque;
use std::sync::Arc;

use hashbrown::HashMap;
use model::{Exemplar, Labels, MetricMetadata, TenantId, TimeRange};

use crate::codec::DecodeError;
use crate::index::SharedIndex;
use crate::retention::SeriesFloors;
use exemplars::{Budget, ExemplarDecision, Exemplars};
use fences::Fences;
use metadata::MetadataTable;
use series::SeriesTable;
use slots::set_bit;
use source::{BuiltPage, NO_SERIES, Source};
use targets::Targets;
use tile::Tile;

/// Milliseconds of a partition: a day (UTC).
pub const DAY_MS: i64 = 86_400_000;

/// The partition that `timestamp` belongs to.
pub(crate) fn day_of(timestamp: i64) -> i64 {
    timestamp.div_euclid(DAY_MS)
}

/// How old a tile may become on the shard's clock before it is closed in any case, ms.
const TILE_AGE_MS: u64 = 3_600_000;
/// How often (on the shard's clock) tiles are looked through for their age, ms.
const AGE_CHECK_MS: i64 = 60_000;
/// What lies further ahead of the clock than this, ms, came of a clock that was wrong: it holds nothing back. Twice as much
/// as routers let through.
const AHEAD_MS: i64 = 1_200_000;

/// Whether `timestamp` can only come of a clock that was far ahead of `clock`.
pub(crate) fn is_ahead(timestamp: i64, clock: i64) -> bool {
    timestamp > clock.saturating_add(AHEAD_MS)
}

/// So long after an eviction, ms on the shard's clock, no entry names the series any more that was planned before it.
const SETTLE_MS: i64 = 30_000;

/// Samples of series in a range that a deletion hides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Tombstone {
    /// Log index of the deletion: only what was applied before is hidden.
    pub(crate) index: u64,
    pub(crate) range: TimeRange,
    /// Ascending.
    pub(crate) refs: Arc<[u64]>,
}

impl Tombstone {
    /// Whether it hides the sample of series `reference` at `timestamp` on a page sealed at `sequence`.
    pub(crate) fn hides(&self, reference: u64, sequence: u64, timestamp: i64) -> bool {
        sequence <= self.index
            && self.range.contains(timestamp)
            && self.refs.binary_search(&reference).is_ok()
    }
}

/// The state of a shard in memory.
#[derive(Debug, Default)]
pub(crate) struct Head {
    pub(crate) tenants: Vec<TenantId>,
    /// By tenant; queries read them without the shard's lock.
    pub(crate) indexes: Vec<Arc<SharedIndex>>,
    pub(crate) sources: sources::Sources,
    /// Newest source of a key.
    pub(crate) by_key: HashMap<(u32, u128), u32>,
    pub(crate) series: SeriesTable,
    pub(crate) targets: Targets,
    pub(crate) fences: Fences,
    pub(crate) metadata: MetadataTable,
    pub(crate) exemplars: Exemplars,
    /// By index of the deletion; shared with whoever looks at them without the shard's lock.
    pub(crate) tombstones: Arc<Vec<Tombstone>>,
    pub(crate) next_ref: u64,
    /// The shard's clock: the newest of the leaders' clocks in the entries, ms.
    pub(crate) clock: i64,
    /// Samples before this are gone, ms.
    pub(crate) floor: i64,
    /// The floors of series with a shorter retention.
    pub(crate) series_floors: Arc<SeriesFloors>,
    pub(crate) epoch: u64,
    /// First and last placement key; `None` before the first range entry.
    pub(crate) range: Option<(u64, u64)>,
    /// Rolling hash over entries and verdicts.
    pub(crate) hash: u64,
    /// The shard's clock at the last eviction, until an entry settles it.
    pub(crate) evicted_at: Option<i64>,
    pub(crate) day_arrivals: arrivals::DayArrivals,
    /// Changes since the last flush.
    pub(crate) changes: Changes,
    /// Sources of the closed tiles, in the order in which these were closed.
    pub(crate) closed: VecDeque<u32>,
}

/// What a flush must write besides marks.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// Sources whose `changed` flag is set.
    pub(crate) sources: Vec<u32>,
    /// Series (positions in the table) that were made or evicted.
    pub(crate) series: Vec<u32>,
    /// How many of them were evicted.
    pub(crate) evicted: usize,
    pub(crate) targets: bool,
    pub(crate) fences: bool,
    pub(crate) retired: bool,
    pub(crate) series_floors: bool,
    /// A complete day waits for the flush to be sealed.
    pub(crate) completes_day: bool,
    pub(crate) metadata: Vec<(u32, String)>,
    /// New ones: tenant and number.
    pub(crate) exemplars: Vec<(u32, u64)>,
    /// Keys of exemplars as earlier versions stored them.
    pub(crate) old_exemplars: Vec<Vec<u8>>,
    /// New ones, by index.
    pub(crate) tombstones: Vec<u64>,
    /// Bytes of pages in memory.
    pub(crate) sealed_bytes: u64,
    pub(crate) late_samples: usize,
}

impl Head {
    pub(crate) fn new(exemplars: Arc<Budget>) -> Self {
        let exemplars = Exemplars::new(exemplars);
        Self { next_ref: 1, floor: i64::MIN, clock: i64::MIN, exemplars, ..Self::default() }
    }

    /// Whether `reference` lies so far beyond all that were given that it can only be corruption.
    /// Refs that are skipped are those of plans that came to nothing.
    pub(crate) fn is_far_ref(&self, reference: u64) -> bool {
        reference > self.next_ref.saturating_add(1 << 26)
    }

    /// The number of tenant `name`, made if it is new.
    pub(crate) fn tenant(&mut self, name: &str) -> Result<u32, DecodeError> {
        if let Some(at) = self.find_tenant(name) {
            return Ok(at);
        }
        let tenant = TenantId::new(name).map_err(|_| DecodeError::Invalid { what: "tenant", at: 0 })?;
        self.tenants.push(tenant);
        self.indexes.push(Arc::default());
        Ok(self.tenants.len() as u32 - 1)
    }

    /// The number and the index of `tenant`, if it ever had a series.
    pub(crate) fn index_of(&self, tenant: &TenantId) -> Option<(u32, Arc<SharedIndex>)> {
        self.find_tenant(tenant.as_str()).map(|at| (at, Arc::clone(&self.indexes[at as usize])))
    }

    /// The number of tenant `name`, if it ever had a series.
    pub(crate) fn find_tenant(&self, name: &str) -> Option<u32> {
        self.tenants.iter().position(|t| t.as_str() == name).map(|at| at as u32)
    }

    /// Marks a source as changed since the last flush.
    pub(crate) fn touch(&mut self, source: u32) {
        // A scrape target may still list a source that was removed.
        if let Some(state) = self.sources.get_mut(source).filter(|state| !state.changed) {
            state.changed = true;
            self.changes.sources.push(source);
        }
    }

    /// The shard's clock once an entry of a leader whose clock says `now_ms` is applied. It does not go back for clocks that
    /// differ a little; one that was far ahead is forgotten.
    pub(crate) fn clock_at(&self, now_ms: i64) -> i64 {
        if is_ahead(self.clock, now_ms) { now_ms } else { self.clock.max(now_ms) }
    }

    /// Moves the clock; when a minute of it has passed, closes tiles that have become old. `index` is that of the entry.
    pub(crate) fn advance_clock(&mut self, now_ms: i64, index: u64) {
        let before = self.clock;
        self.clock = self.clock_at(now_ms);
        if self.clock.div_euclid(AGE_CHECK_MS) == before.div_euclid(AGE_CHECK_MS) {
            return;
        }
        for id in self.sources.ids() {
            let source = &self.sources[id];
            // Also what was opened by a clock that was ahead.
            if source.tile.is_some() && self.clock.abs_diff(source.opened) >= TILE_AGE_MS {
                self.close(id, index);
                // After a downtime, any entry may be the one that closes the tiles of the days that have ended.
                self.changes.completes_day |= day_of(before) < day_of(self.clock);
            }
        }
    }

    /// Closes the open tile of a source.
    pub(crate) fn close(&mut self, id: u32, index: u64) {
        self.touch(id);
        if self.sources[id].close(index) {
            self.closed.push_back(id);
        }
    }

    /// Has a sample that a wrong clock put far ahead not make all later ones of its series late: where one of `slots` has such
    /// a one, and `timestamp` is not ahead itself, the source's tile is closed and the slots go on from `timestamp`.
    pub(crate) fn let_go(&mut self, id: u32, slots: &[u32], timestamp: i64, (index, clock): (u64, i64)) {
        let source = &self.sources[id];
        let is_held = |slot: &u32| {
            let last = source.slots[*slot as usize].last;
            last >= timestamp && is_ahead(last, clock)
        };
        if is_ahead(timestamp, clock) || !slots.iter().any(is_held) {
            return;
        }
        self.close(id, index);
        for slot in slots {
            let slot = &mut self.sources[id].slots[*slot as usize];
            if is_ahead(slot.last, clock) {
                slot.last = timestamp.saturating_sub(1);
            }
        }
    }

    /// Puts `pages` into the place of the tile that was closed first, of source `id`; false when it is not `tile`.
    pub(crate) fn seal(&mut self, id: u32, tile: &Arc<Tile>, pages: Vec<BuiltPage>) -> bool {
        let source = self.sources.get_mut(id).filter(|_| self.closed.front() == Some(&id));
        let Some(source) = source.filter(|s| s.closed.first().is_some_and(|c| Arc::ptr_eq(&c.tile, tile)))
        else {
            return false;
        };
        self.closed.pop_front();
        self.changes.sealed_bytes += source.seal(pages);
        true
    }

    /// Adds an entry to a family's metadata.
    pub(crate) fn add_metadata(&mut self, tenant: u32, item: MetricMetadata) {
        let key = (tenant, item.family.clone());
        if self.metadata.add(tenant, item) {
            self.changes.metadata.push(key);
        }
    }

    /// Adds an exemplar of the series of a slot, unless it is there already or older than the series' newest one.
    pub(crate) fn add_exemplar(&mut self, source: u32, slot: u32, exemplar: Exemplar) -> ExemplarDecision {
        let state = &self.sources[source];
        let (tenant, sid) = (state.tenant, state.slots[slot as usize].series);
        if sid == NO_SERIES {
            // It left memory: its exemplars are not asked for any more.
            return ExemplarDecision::OutOfOrder;
        }
        let reference = self.series.reference(sid);
        let judgement = self.exemplars.judge(tenant, reference, &exemplar);
        if judgement == ExemplarDecision::New {
            let number = self.exemplars.push(tenant, source, reference, exemplar);
            self.changes.exemplars.push((tenant, number));
        }
        judgement
    }

    /// Deletes: removes what is in open tiles and late rows, and keeps a tombstone for the rest.
    pub(crate) fn delete(&mut self, index: u64, refs: Vec<u64>, range: TimeRange) {
        let known = refs.iter().filter_map(|reference| self.series.by_any_ref(*reference));
        let mut places: Vec<(u32, u32)> = known.map(|sid| self.series.place(sid)).collect();
        places.sort_unstable();
        let mut bits = Vec::new();
        for of_source in places.chunk_by(|a, b| a.0 == b.0) {
            bits.clear();
            of_source.iter().for_each(|(_, slot)| set_bit(&mut bits, *slot));
            let source = of_source[0].0;
            self.touch(source);
            self.sources[source].remove(&bits, range);
        }
        Arc::make_mut(&mut self.tombstones).push(Tombstone { index, range, refs: refs.into() });
        self.changes.tombstones.push(index);
    }

    /// Whether a deletion hides the sample of series `reference` at `timestamp` on a page sealed at `sequence`.
    pub(crate) fn hides(&self, reference: u64, sequence: u64, timestamp: i64) -> bool {
        self.tombstones.iter().any(|t| t.hides(reference, sequence, timestamp))
    }

    /// Takes series out of the head, where the shard's clock is `now`: they get no more samples, and stay readable.
    pub(crate) fn evict(&mut self, refs: &[u64], now: i64) {
        self.evicted_at = Some(now);
        self.changes.evicted += refs.len();
        for reference in refs {
            let Some(sid) = self.series.by_ref(*reference) else { continue };
            let (source, slot) = self.series.place(sid);
            self.touch(source);
            self.sources[source].evicted += 1;
            let target = std::mem::take(&mut self.sources[source].slots[slot as usize].target);
            self.targets.left(target);
            self.series.evict(sid);
            self.changes.series.push(sid);
        }
    }

    /// Whether it is time at `now` for the entry that settles the last evictions.
    pub(crate) fn is_settling(&self, now: i64) -> bool {
        self.evicted_at.is_some_and(|at| now >= at.saturating_add(SETTLE_MS))
    }

    /// Settles the evictions before the entry at `index`: nothing names those series any more, and they can leave memory as
    /// soon as their samples are on pages. So open tiles that hold those of many are closed.
    pub(crate) fn settle_evictions(&mut self, index: u64) {
        self.evicted_at = None;
        for id in self.sources.ids() {
            let source = &self.sources[id];
            if source.evicted == 0 {
                continue;
            }
            let Some((first, _)) = source.tile.as_ref().and_then(|tile| tile.time_range()) else { continue };
            let (mut there, mut left) = (0, 0);
            for slot in source.slots.iter().filter(|slot| slot.last >= first) {
                there += 1;
                // Whether a replica has it in memory still makes no difference.
                left += usize::from(slot.series == NO_SERIES || self.series.is_evicted(slot.series));
            }
            if left > 0 && left * 4 >= there {
                self.close(id, index);
            }
        }
    }

    /// The active series of `tenant` with these labels, whose hash is `hash`.
    pub(crate) fn find_series(&self, tenant: u32, hash: u128, labels: &Labels) -> Option<u32> {
        self.series.find(tenant, hash, |sid| self.labels(sid) == *labels)
    }

    /// The labels of the series at that position.
    pub(crate) fn labels(&self, sid: u32) -> Labels {
        self.indexes[self.series.tenant(sid) as usize].labels(sid)
    }

    /// Bytes of memory in use, roughly.
    pub(crate) fn memory(&self) -> usize {
        self.series.memory()
            + self.indexes.iter().map(|index| index.memory()).sum::<usize>()
            + self.sources.iter().map(Source::memory).sum::<usize>()
            + self.by_key.capacity() * 28
            + self.exemplars.memory()
    }

    /// Series that still take samples.
    pub(crate) fn n_active(&self) -> usize {
        self.series.n_active()
    }
}
