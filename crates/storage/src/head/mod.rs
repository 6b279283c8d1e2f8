//! The head, the in-memory part of a shard: series, tiles (blocks of recent samples), and the
//! storage pages built from tiles that are not flushed yet.
//!
//! | file | content |
//! |---|---|
//! | `series.rs` | series by hash, by ref, by slot |
//! | `tile.rs` | open tiles |
//! | `histograms_and_starts.rs` | native histograms and start timestamps |
//! | `out_of_order.rs` | out-of-order samples |
//! | `exemplars.rs`, `exemplar_budget.rs` | exemplars, and which of them a node keeps |
//! | `metadata.rs` | type, help and unit of metric families |
//! | `slots.rs` | sets of slots |
//! | `source.rs` | a source: slots, tiles, sealed pages, out-of-order rows; how a tile becomes pages |
//! | `sources.rs` | sources by id, and their retirement |
//! | `rows.rs` | applying a row to a source: accepted, duplicate, rejected, out of order |
//! | `targets.rs` | which slots a scrape target feeds, and staleness markers |
//! | `fences.rs` | which scrapers may no longer write |
//! | `arrivals.rs` | when imported and other delayed samples arrived |
//!
//! Everything here is a function of the log: nothing reads a clock, and no result depends on the
//! order of a hash map. `shard/persist.rs` describes how it is stored and loaded.

pub(crate) mod arrivals;
pub(crate) mod exemplar_budget;
pub(crate) mod exemplars;
pub(crate) mod fences;
pub(crate) mod histograms_and_starts;
pub(crate) mod metadata;
pub(crate) mod out_of_order;
pub(crate) mod rows;
pub(crate) mod series;
pub(crate) mod slots;
pub(crate) mod source;
pub(crate) mod sources;
pub(crate) mod targets;
pub(crate) mod tile;
mod unsealed_histograms;

use std::collections::VecDeque;
use std::sync::Arc;

use hashbrown::HashMap;
use model::{Exemplar, Labels, MetricMetadata, TenantId, TimeRange};

use crate::codec::DecodeError;
use crate::index::SharedIndex;
use crate::retention::SeriesFloors;
use exemplar_budget::ExemplarBudget;
use exemplars::{ExemplarDecision, Exemplars};
use fences::Fences;
use metadata::MetadataTable;
use series::SeriesTable;
use slots::set_bit;
use source::{BuiltPage, ClosedTile, NO_SERIES, Source};
use targets::Targets;
use tile::Tile;

/// The length of a partition, one UTC day, in ms.
pub const DAY_MS: i64 = 86_400_000;

/// Returns the day (partition) that contains `timestamp`.
pub(crate) fn day_number_of_timestamp(timestamp: i64) -> i64 {
    timestamp.div_euclid(DAY_MS)
}

/// The age in ms, by the leader times in the log, at which a tile (in-memory sample block) is
/// closed even if it is not full.
const MAX_TILE_AGE_MS: u64 = 3_600_000;
/// The interval in ms, by the leader times in the log, at which the age of tiles (in-memory sample
/// blocks) is checked.
const AGE_CHECK_MS: i64 = 60_000;
/// A timestamp further ahead of the shard's clock than this, in ms, is attributed to a wrong clock,
/// and does not make later samples of its series out of order. This is twice as far ahead as the
/// nodes that route writes accept.
const MAX_FUTURE_MS: i64 = 1_200_000;

/// Returns whether `timestamp` is so far ahead of `clock` that it must come from a wrong clock.
pub(crate) fn is_far_future(timestamp: i64, clock: i64) -> bool {
    timestamp > clock.saturating_add(MAX_FUTURE_MS)
}

/// The delay in ms after a series eviction, by the leader times in the log, after which no log
/// entry planned before the eviction can still refer to the series.
pub(crate) const EVICTION_FINALIZE_DELAY_MS: i64 = 30_000;

/// A deletion, which hides the samples of some series in a time range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Tombstone {
    /// The log index of the deletion. Only samples applied before it are hidden.
    pub(crate) index: u64,
    pub(crate) range: TimeRange,
    /// The refs of the affected series, ascending.
    pub(crate) refs: Arc<[u64]>,
}

impl Tombstone {
    /// Returns whether the tombstone hides the sample of series `series_ref` at `timestamp`.
    /// `sequence` is the Raft log index at which the sample's storage page was sealed; pages sealed
    /// after the deletion are not affected.
    pub(crate) fn hides_sample(&self, series_ref: u64, sequence: u64, timestamp: i64) -> bool {
        sequence <= self.index
            && self.range.contains(timestamp)
            && self.refs.binary_search(&series_ref).is_ok()
    }
}

/// The state of a shard in memory.
#[derive(Debug, Default)]
pub(crate) struct Head {
    pub(crate) tenants: Vec<TenantId>,
    /// The position of each tenant in `tenants`.
    tenant_numbers: HashMap<Box<str>, u32>,
    /// The label index of each tenant. Queries read them without the shard's lock.
    pub(crate) indexes: Vec<Arc<SharedIndex>>,
    pub(crate) sources: sources::Sources,
    /// The id of the newest source (the series of one target) for each tenant number and source
    /// key.
    pub(crate) source_by_key: HashMap<(u32, u128), u32>,
    pub(crate) series: SeriesTable,
    pub(crate) targets: Targets,
    pub(crate) fences: Fences,
    pub(crate) metadata: MetadataTable,
    pub(crate) exemplars: Exemplars,
    /// The tombstones of deletions, ordered by log index. They are shared with readers that do not
    /// hold the shard's lock.
    pub(crate) tombstones: Arc<Vec<Tombstone>>,
    pub(crate) next_ref: u64,
    /// The shard's current time in ms: the newest leader wall-clock time in the applied log
    /// entries.
    pub(crate) clock: i64,
    /// The retention cutoff timestamp in ms. Older samples are expired.
    pub(crate) floor: i64,
    /// The retention cutoffs of series that have a shorter retention than the shard.
    pub(crate) series_floors: Arc<SeriesFloors>,
    pub(crate) epoch: u64,
    /// The first and last placement key (the hash that assigns a series to a shard) that the shard
    /// owns, or `None` until a log entry assigns the range.
    pub(crate) range: Option<(u64, u64)>,
    /// The index of the log entry that froze the shard for a split. No later entry changes it.
    pub(crate) split_index: Option<u64>,
    /// A rolling hash over the applied Raft log entries and their outcomes.
    pub(crate) hash: u64,
    /// The shard's time in ms when series were last evicted from the head. Becomes `None` once a
    /// later Raft log entry has finalized that eviction, after which the evicted series may leave
    /// memory.
    pub(crate) evicted_at: Option<i64>,
    pub(crate) day_arrivals: arrivals::DayArrivals,
    /// The parts of the head that changed since the last flush.
    pub(crate) changes: Changes,
    /// The closed tiles (in-memory sample blocks) that wait to be encoded into storage pages,
    /// oldest first. Each is given by the id of its source (the series of one target).
    pub(crate) closed_queue: VecDeque<u32>,
    /// The total size of the tiles in `closed_queue`.
    pub(crate) closed_size: usize,
}

/// The changes to the head that the next flush must write. The Raft state is always written and is
/// not tracked here.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// The ids of the sources (the series of one target) that changed since the last flush, and so
    /// have their `changed` flag set.
    pub(crate) sources: Vec<u32>,
    /// The positions in the series table of series that were created or evicted.
    pub(crate) series: Vec<u32>,
    /// The number of series evicted since the last flush, which are also listed in `series`.
    pub(crate) n_evicted: usize,
    pub(crate) targets: bool,
    pub(crate) fences: bool,
    pub(crate) retired: bool,
    pub(crate) series_floors: bool,
    /// Whether the head holds the last samples of a past day, which must be flushed before that
    /// day's file can be written.
    pub(crate) completes_day: bool,
    pub(crate) metadata: Vec<(u32, String)>,
    /// The tenant number and exemplar number of each exemplar added since the last flush.
    pub(crate) exemplars: Vec<(u32, u64)>,
    /// The keys that the next flush replaces; see `shard::legacy`.
    pub(crate) legacy_exemplar_keys: Vec<Vec<u8>>,
    /// The log indexes of the tombstones added since the last flush.
    pub(crate) tombstones: Vec<u64>,
    /// The total size of the sealed pages in memory, in bytes.
    pub(crate) sealed_bytes: u64,
    pub(crate) out_of_order_samples: usize,
}

impl Head {
    pub(crate) fn new(exemplar_budget: Arc<ExemplarBudget>) -> Self {
        let exemplars = Exemplars::new(exemplar_budget);
        Self {
            next_ref: 1,
            floor: i64::MIN,
            clock: i64::MIN,
            exemplars,
            ..Self::default()
        }
    }

    /// Returns whether `series_ref` is so far beyond all assigned refs that it must be corrupt.
    /// Small gaps are normal: writes that were planned but never applied skip refs.
    pub(crate) fn is_implausible_series_ref(&self, series_ref: u64) -> bool {
        series_ref > self.next_ref.saturating_add(1 << 26)
    }

    /// Returns the position of tenant `name` in `tenants`, and adds the tenant if it is new.
    pub(crate) fn get_or_add_tenant(&mut self, name: &str) -> Result<u32, DecodeError> {
        if let Some(number) = self.find_tenant(name) {
            return Ok(number);
        }
        let tenant = TenantId::new(name).map_err(|_| DecodeError::Invalid {
            what: "tenant",
            at: 0,
        })?;
        (self.tenant_numbers).insert(name.into(), self.tenants.len() as u32);
        self.tenants.push(tenant);
        self.indexes.push(Arc::default());
        Ok(self.tenants.len() as u32 - 1)
    }

    /// Returns the position of `tenant` in `tenants` and its label index, if it ever had a series.
    pub(crate) fn tenant_label_index(&self, tenant: &TenantId) -> Option<(u32, Arc<SharedIndex>)> {
        self.find_tenant(tenant.as_str())
            .map(|at| (at, Arc::clone(&self.indexes[at as usize])))
    }

    /// Returns the position of tenant `name` in `tenants`, if it ever had a series.
    pub(crate) fn find_tenant(&self, name: &str) -> Option<u32> {
        self.tenant_numbers.get(name).copied()
    }

    /// Marks a source (the series of one target) as changed since the last flush.
    pub(crate) fn mark_target_source_unflushed(&mut self, source: u32) {
        // The source may no longer exist: a scrape target can still refer to a source (group of
        // series) that was removed from the head.
        if let Some(state) = self.sources.get_mut(source).filter(|state| !state.changed) {
            state.changed = true;
            self.changes.sources.push(source);
        }
    }

    /// Returns the shard's current time after applying a log entry with leader time `now_ms`. The
    /// time does not go back for small clock skew, but is reset if it was far in the future.
    pub(crate) fn shard_time_after_log_entry(&self, now_ms: i64) -> i64 {
        if is_far_future(self.clock, now_ms) {
            now_ms
        } else {
            self.clock.max(now_ms)
        }
    }

    /// Advances the shard's current time and, once per minute of it, closes tiles (in-memory sample
    /// blocks) that have reached the maximum age. `index` is that of the log entry being applied.
    pub(crate) fn advance_shard_time(&mut self, now_ms: i64, index: u64) {
        let previous_clock = self.clock;
        self.clock = self.shard_time_after_log_entry(now_ms);
        if self.clock.div_euclid(AGE_CHECK_MS) == previous_clock.div_euclid(AGE_CHECK_MS) {
            return;
        }

        for id in self.sources.sorted_ids() {
            let source = &self.sources[id];
            // Use the absolute time difference as the age, so that tiles (in-memory sample blocks)
            // opened while the clock was wrongly in the future are closed too.
            if source.tile.is_some()
                && self.clock.abs_diff(source.tile_opened_at) >= MAX_TILE_AGE_MS
            {
                self.close_open_sample_tile(id, index);
                // After downtime, any log entry can advance the shard's clock past midnight and
                // close the last tiles (in-memory sample blocks) of past days. Record that those
                // days need a flush before their day files can be written.
                self.changes.completes_day |=
                    day_number_of_timestamp(previous_clock) < day_number_of_timestamp(self.clock);
            }
        }
    }

    /// Closes the open tile (in-memory sample block) of source `id` (the series of one target), and
    /// queues it for encoding into storage pages.
    pub(crate) fn close_open_sample_tile(&mut self, id: u32, index: u64) {
        self.mark_target_source_unflushed(id);
        if self.sources[id].close_head_tile(index) {
            self.closed_queue.push_back(id);
            self.closed_size += self.sources[id].closed.last().map_or(0, ClosedTile::size);
        }
    }

    /// Prevents a far-future sample from a wrong clock from making all later samples of its series
    /// out of order. If a series at `slots` has such a sample and `timestamp` is not itself far in
    /// the future, closes their tile (in-memory sample block) and lets the series continue from
    /// `timestamp`.
    pub(crate) fn rewind_far_future_series_timestamps(
        &mut self,
        id: u32,
        slots: &[u32],
        timestamp: i64,
        (index, clock): (u64, i64),
    ) {
        let source = &self.sources[id];
        let is_blocked = |slot: &u32| {
            let last = source.slots[*slot as usize].last_timestamp;
            last >= timestamp && is_far_future(last, clock)
        };
        if is_far_future(timestamp, clock) || !slots.iter().any(is_blocked) {
            return;
        }

        self.close_open_sample_tile(id, index);
        for slot in slots {
            let slot = &mut self.sources[id].slots[*slot as usize];
            if is_far_future(slot.last_timestamp, clock) {
                slot.last_timestamp = timestamp.saturating_sub(1);
            }
        }
    }

    /// Replaces the oldest closed tile (in-memory sample block), which belongs to source `id`, with
    /// the storage `pages` encoded from it. Returns `false` if the oldest one is not `tile`.
    pub(crate) fn replace_closed_tile_with_pages(
        &mut self,
        id: u32,
        tile: &Arc<Tile>,
        pages: Vec<BuiltPage>,
    ) -> bool {
        let source = self
            .sources
            .get_mut(id)
            .filter(|_| self.closed_queue.front() == Some(&id));
        let Some(source) =
            source.filter(|s| s.closed.first().is_some_and(|c| Arc::ptr_eq(&c.tile, tile)))
        else {
            return false;
        };
        self.closed_queue.pop_front();
        self.closed_size -= source.closed[0].size();
        self.changes.sealed_bytes += source.replace_oldest_sample_buffer_with_encoded_pages(pages);
        true
    }

    /// Adds a type, help and unit entry to the metadata of its metric family.
    pub(crate) fn add_metadata(&mut self, tenant: u32, item: MetricMetadata) {
        let key = (tenant, item.family.clone());
        if self.metadata.add_metric_metadata(tenant, item) {
            self.changes.metadata.push(key);
        }
    }

    /// Adds an exemplar to the series identified by `source` and `slot`, unless it is a duplicate.
    /// Returns `None` if the series is no longer in memory, so that queries could not find it.
    pub(crate) fn add_exemplar(
        &mut self,
        source: u32,
        slot: u32,
        exemplar: Exemplar,
    ) -> Option<ExemplarDecision> {
        let state = &self.sources[source];
        let sid = state.slots[slot as usize].series;
        if sid == NO_SERIES {
            return None;
        }

        let tenant = (state.tenant, &self.tenants[state.tenant as usize]);
        let series_ref = self.series.series_ref(sid);
        let (decision, number) = self.exemplars.add_exemplar(tenant, series_ref, exemplar);
        (self.changes.exemplars).extend(number.map(|number| (tenant.0, number)));
        Some(decision)
    }

    /// Applies a deletion: removes the samples from open tiles (in-memory sample blocks) and from
    /// the out-of-order samples in memory, and adds a tombstone for the rest.
    pub(crate) fn delete_samples(&mut self, index: u64, refs: Vec<u64>, range: TimeRange) {
        let series_in_memory = refs
            .iter()
            .filter_map(|reference| self.series.find_any_by_ref(*reference));
        let mut slot_ids: Vec<(u32, u32)> = series_in_memory
            .map(|sid| self.series.series_location_in_head(sid))
            .collect();
        slot_ids.sort_unstable();

        let mut bits = Vec::new();
        for source_slots in slot_ids.chunk_by(|a, b| a.0 == b.0) {
            bits.clear();
            source_slots
                .iter()
                .for_each(|(_, slot)| set_bit(&mut bits, *slot));
            let source = source_slots[0].0;
            self.mark_target_source_unflushed(source);
            self.sources[source].remove_samples(&bits, range);
        }

        Arc::make_mut(&mut self.tombstones).push(Tombstone {
            index,
            range,
            refs: refs.into(),
        });
        self.changes.tombstones.push(index);
    }

    /// Returns whether a tombstone hides the sample of series `series_ref` at `timestamp` on a page
    /// sealed at log index `sequence`.
    pub(crate) fn is_sample_deleted(&self, series_ref: u64, sequence: u64, timestamp: i64) -> bool {
        self.tombstones
            .iter()
            .any(|t| t.hides_sample(series_ref, sequence, timestamp))
    }

    /// Evicts series from the head and records `now` as the eviction time. They accept no more
    /// samples but stay readable.
    pub(crate) fn evict_series(&mut self, refs: &[u64], now: i64) {
        self.evicted_at = Some(now);
        self.changes.n_evicted += refs.len();
        for series_ref in refs {
            let Some(sid) = self.series.find_active_by_ref(*series_ref) else {
                continue;
            };
            let (source, slot) = self.series.series_location_in_head(sid);
            self.mark_target_source_unflushed(source);
            self.sources[source].n_evicted += 1;
            let target = std::mem::take(&mut self.sources[source].slots[slot as usize].target);
            self.targets.release_target_ownership_of_series(target);
            self.series.evict(sid);
            self.changes.series.push(sid);
        }
    }

    /// Returns whether it is time to propose the log entry that finalizes the last series
    /// evictions.
    pub(crate) fn should_finalize_series_evictions(&self, now: i64) -> bool {
        self.evicted_at
            .is_some_and(|at| now >= at.saturating_add(EVICTION_FINALIZE_DELAY_MS))
    }

    /// Finalizes the series evictions before the log entry at `index`. No later entry refers to
    /// those series, so they can leave memory once their samples are in storage pages. Open tiles
    /// (in-memory sample blocks) with many evicted series are therefore closed.
    pub(crate) fn finalize_series_evictions(&mut self, index: u64) {
        self.evicted_at = None;
        for id in self.sources.sorted_ids() {
            let source = &self.sources[id];
            if source.n_evicted == 0 {
                continue;
            }
            let Some((tile_start, _)) = source.tile.as_ref().and_then(|tile| tile.time_range())
            else {
                continue;
            };

            let mut n_in_tile = 0;
            let mut n_evicted = 0;
            for slot in source
                .slots
                .iter()
                .filter(|slot| slot.last_timestamp >= tile_start)
            {
                n_in_tile += 1;
                // Series that have left memory count as evicted, so that all replicas reach the
                // same count.
                n_evicted +=
                    usize::from(slot.series == NO_SERIES || self.series.is_evicted(slot.series));
            }

            if n_evicted > 0 && n_evicted * 4 >= n_in_tile {
                self.close_open_sample_tile(id, index);
            }
        }
    }

    /// Freezes the shard at the log entry `index`.
    pub(crate) fn freeze_for_split(&mut self, index: u64) {
        self.split_index = Some(index);
        self.exemplars.leave_node_budget();
        // A source without active series may have no labels left on some replicas, which then keep
        // it in both children. Its slots must not get staleness markers there.
        for id in self.sources.sorted_ids() {
            let slots = &self.sources[id].slots;
            let has_ended = |sid: u32| sid == NO_SERIES || self.series.is_evicted(sid);
            if !slots.iter().all(|slot| has_ended(slot.series))
                || slots.iter().all(|slot| slot.target == 0)
            {
                continue;
            }
            self.mark_target_source_unflushed(id);
            self.changes.targets = true;
            for slot in &mut self.sources[id].slots {
                self.targets
                    .release_target_ownership_of_series(std::mem::take(&mut slot.target));
            }
        }
    }

    /// Finds the active series of `tenant` with `labels`, whose hash is `hash`.
    pub(crate) fn find_series(&self, tenant: u32, hash: u128, labels: &Labels) -> Option<u32> {
        self.series
            .find_by_hash(tenant, hash, |sid| self.series_labels(sid) == *labels)
    }

    /// Returns the labels of the series at position `sid` of the series table.
    pub(crate) fn series_labels(&self, sid: u32) -> Labels {
        self.indexes[self.series.tenant_number(sid) as usize].series_labels(sid)
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.series.memory_bytes()
            + self
                .indexes
                .iter()
                .map(|index| index.memory_bytes())
                .sum::<usize>()
            + self.sources.iter().map(Source::memory_bytes).sum::<usize>()
            + self.source_by_key.capacity() * 28
            + self.exemplars.memory_bytes()
    }

    /// Returns the number of series that still accept samples.
    pub(crate) fn active_series_count(&self) -> usize {
        // The children of a split count the series of their frozen parent.
        match self.split_index {
            Some(_) => 0,
            None => self.series.active_series_count(),
        }
    }
}
