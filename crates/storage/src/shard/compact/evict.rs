//! Removes evicted series from memory, once all their samples are on stored pages and each day with samples has an index
//! that lists them. The current day has no index yet; if many series wait for one, it gets an index of only those series,
//! and queries also use the head.
//!
//! This is not part of the replicated state: the series that a replica still has in memory affect no entry,
//! because a slot remains known by its newest sample.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hashbrown::{HashMap, HashSet};
use model::Labels;
use roaring::RoaringBitmap;

use super::merge::{PlacedSeries, put_index};
use crate::StorageError;
use crate::codec::seal_record;
use crate::head::day_of;
use crate::head::source::{NO_SERIES, Source};
use crate::head::sources::Sources;
use crate::index::SeriesIndex;
use crate::kv::{Batch, Family, scan_prefix};
use crate::page::{MAX_SERIES, PageReader};
use crate::shard::days::{PART_REVIVED, PART_SEALED, SEAL_TENANT};
use crate::shard::{CHUNK, PageKey, Shard, State, keys};

/// Series that leave in one step.
const MAX_FORGET: usize = 10_000;
/// Fewer waiting series than this are not worth an index of their own.
const MIN_WAITING: usize = 1000;
/// How long readers may keep a step from beginning.
const PATIENCE: Duration = Duration::from_millis(20);

/// An evicted series without samples in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Idle {
    source: u32,
    slot: u32,
    sid: u32,
    /// The day of its newest sample.
    day: i64,
}

impl Shard {
    /// Takes series out of memory; whether there may be more.
    pub(in crate::shard) fn forget_series(&self) -> Result<bool, StorageError> {
        let idle = self.idle_series();
        let oldest_live = self.days.live().first().copied().unwrap_or(i64::MAX);
        let (ready, waiting): (Vec<Idle>, Vec<Idle>) = idle.into_iter().partition(|s| s.day < oldest_live);
        if !ready.is_empty() {
            return self.forget(&ready);
        }
        let many = waiting.len() >= MIN_WAITING && waiting.len() >= self.state.read().head.series.len() / 8;
        if !many {
            return Ok(false);
        }
        self.index_early(&waiting)?;
        for part in waiting.chunks(MAX_FORGET) {
            self.forget(part)?;
        }
        Ok(false)
    }

    /// Removes the retired sources of which nothing is left in memory.
    pub(super) fn remove_retired_sources(&self) -> Result<(), StorageError> {
        // Unchanged since the last flush: the retirement is durable, so no entry that is replayed names the source.
        let removable = |sources: &Sources| -> Vec<u32> {
            sources
                .retired
                .iter()
                .copied()
                .filter(|id| !sources[*id].changed && sources[*id].is_vacant())
                .collect()
        };
        if removable(&self.state.read().head.sources).is_empty() {
            return Ok(());
        }
        let _no_flush = self.flushing.lock();
        let (mut state, mut batch) = (self.state.write(), Batch::default());
        let ids = removable(&state.head.sources);
        for id in &ids {
            state.head.sources.remove(*id);
            batch.delete(Family::State, keys::state32(self.id, keys::StateKind::Source, *id));
        }
        drop(state);
        self.metrics.sources_removed.inc_by(ids.len() as u64);
        self.kv.write(batch)
    }

    /// The evicted series without samples in memory.
    fn idle_series(&self) -> Vec<Idle> {
        let state = self.state.read();
        let head = &state.head;
        let mut found = Vec::new();
        if head.series.n_active() == head.series.len() {
            return found;
        }
        let fresh = fresh_evictions(&state);
        for (id, source) in head.sources.with_ids().filter(|(_, source)| source.evicted > 0) {
            let Some(oldest) = oldest_in_memory(source) else { continue };
            for (slot, known) in (0u32..).zip(&source.slots) {
                let is_idle = known.series != NO_SERIES
                    && known.last < oldest
                    && head.series.is_evicted(known.series)
                    && !fresh.contains(known.series);
                if is_idle {
                    found.push(Idle { source: id, slot, sid: known.series, day: day_of(known.last) });
                }
            }
        }
        found
    }

    /// Takes up to [`MAX_FORGET`] of `idle` out of memory; whether there may be more.
    fn forget(&self, idle: &[Idle]) -> Result<bool, StorageError> {
        let mut batch = Batch::default();
        let _no_flush = self.flushing.lock();
        let Some(_no_picks) = self.picking.try_write_for(PATIENCE) else { return Ok(true) };
        let mut guard = self.state.write();
        let fresh = fresh_evictions(&guard);
        let head = &mut guard.head;
        let mut gone: HashMap<u32, RoaringBitmap> = HashMap::new();
        let mut oldest: HashMap<u32, Option<i64>> = HashMap::new();
        for idle in idle.iter().take(MAX_FORGET) {
            let source = &mut head.sources[idle.source];
            let oldest = *oldest.entry(idle.source).or_insert_with(|| oldest_in_memory(source));
            let slot = &mut source.slots[idle.slot as usize];
            // An entry that was planned before the eviction may have come after the look.
            let still = slot.series == idle.sid && day_of(slot.last) == idle.day && !fresh.contains(idle.sid);
            if !still || oldest.is_none_or(|oldest| slot.last >= oldest) {
                continue;
            }
            slot.series = NO_SERIES;
            source.gone.remove(&idle.slot);
            let key = keys::state64(self.id, keys::StateKind::Series, head.series.reference(idle.sid));
            batch.delete(Family::State, key);
            gone.entry(head.series.tenant(idle.sid)).or_default().insert(idle.sid);
            head.series.remove(idle.sid);
        }
        for (tenant, ids) in gone {
            head.indexes[tenant as usize].remove_all(&ids);
        }
        head.series.shrink();
        drop(guard);
        self.kv.write(batch)?;
        Ok(idle.len() > MAX_FORGET)
    }

    /// Has the indexes of live days name the series of `waiting` that have pages there.
    fn index_early(&self, waiting: &[Idle]) -> Result<(), StorageError> {
        let newest = waiting.iter().map(|series| series.day).max().unwrap_or(i64::MIN);
        for day in self.days.live().into_iter().filter(|day| *day <= newest) {
            let there = self.with_pages(day, waiting)?;
            if there.is_empty() {
                continue;
            }
            let mut by_tenant: BTreeMap<u32, Vec<PlacedSeries>> = BTreeMap::new();
            for part in there.chunks(CHUNK) {
                let state = self.state.read();
                let head = &state.head;
                for series in part {
                    let place = (series.source, series.slot, head.series.reference(series.sid));
                    let labels: Labels = head.labels(series.sid);
                    by_tenant.entry(head.series.tenant(series.sid)).or_default().push((labels, place));
                }
            }
            let mut batch = Batch::default();
            for (tenant, mut series) in by_tenant {
                let known: BTreeSet<(u32, u32)> =
                    series.iter().map(|(_, (source, slot, _))| (*source, *slot)).collect();
                self.each_of_day(day, tenant, |labels, place| {
                    if !known.contains(&(place.0, place.1)) {
                        series.push((labels, place));
                    }
                })?;
                put_index(self.id, day, tenant, series, &mut batch)?;
            }
            for (part, text) in [(PART_SEALED, &b"sealed"[..]), (PART_REVIVED, b"revived")] {
                batch.put(Family::Index, keys::index(day, self.id, SEAL_TENANT, part), seal_record(1, text));
            }
            self.kv.write(batch)?;
            self.forget_page_indexes(|of| of == day);
            self.days.known.write().entry(day).or_default().indexed = true;
        }
        Ok(())
    }

    /// Has the indexes of a day name no series any more that has no page there: after deleted samples were taken off.
    pub(in crate::shard) fn prune_index(&self, day: i64) -> Result<(), StorageError> {
        if !self.days.known.read().get(&day).is_some_and(|known| known.indexed) {
            return Ok(());
        }
        let mut there: HashSet<(u32, u32)> = HashSet::new();
        let mut damaged = false;
        scan_prefix(&*self.kv, Family::Pages, &keys::day(day, self.id), |key, value| {
            match (PageKey::decode(key), PageReader::open(value)) {
                (Some(key), Ok(page)) => there.extend(page.series().map(|series| (key.source, series.slot))),
                _ => damaged = true,
            }
            Ok(())
        })?;
        if damaged {
            // Who reads the page is told: its series must be found.
            return Ok(());
        }
        let mut batch = Batch::default();
        for tenant in 0..self.state.read().head.tenants.len() as u32 {
            let (mut left, mut gone) = (Vec::new(), false);
            self.each_of_day(day, tenant, |labels, place| {
                if there.contains(&(place.0, place.1)) {
                    left.push((labels, place));
                } else {
                    gone = true;
                }
            })?;
            if gone {
                put_index(self.id, day, tenant, left, &mut batch)?;
            }
        }
        self.kv.write(batch)?;
        self.forget_page_indexes(|of| of == day);
        Ok(())
    }

    /// Those of `series` (in the order of their places) that have samples on a page of the day.
    fn with_pages(&self, day: i64, series: &[Idle]) -> Result<Vec<Idle>, StorageError> {
        let group_of = |series: &Idle| (series.source, series.slot / MAX_SERIES as u32);
        let mut found = Vec::new();
        for of_group in series.chunk_by(|a, b| group_of(a) == group_of(b)) {
            let (source, group) = group_of(&of_group[0]);
            let mut slots: BTreeSet<u32> = BTreeSet::new();
            scan_prefix(&*self.kv, Family::Pages, &keys::group(day, self.id, source, group), |_, value| {
                match PageReader::open(value) {
                    Ok(page) => slots.extend(page.series().map(|series| series.slot)),
                    // Who reads it is told that it is damaged: its series must be found.
                    Err(_) => slots.extend(of_group.iter().map(|series| series.slot)),
                }
                Ok(())
            })?;
            found.extend(of_group.iter().filter(|series| slots.contains(&series.slot)));
        }
        Ok(found)
    }

    /// The labels and places of the series that the index of a day names.
    pub(in crate::shard) fn each_of_day(
        &self,
        day: i64,
        tenant: u32,
        mut each: impl FnMut(Labels, (u32, u32, u64)),
    ) -> Result<(), StorageError> {
        let Some(known) = self.page_index(day, tenant)? else { return Ok(()) };
        let all = known.index.all().into_owned();
        let visited = known.index.visit_labels(&all, &mut |ordinal, labels| {
            if let Some(place) = known.locations.get(ordinal as usize).copied() {
                each(labels, place);
            }
            true
        });
        visited.map_err(|e| self.damaged(&format!("index of day {day}"), e.to_string()))
    }
}

/// The oldest sample of a source that may be on no page of the database; `None` when that is not known.
fn oldest_in_memory(source: &Source) -> Option<i64> {
    if source.late.is_some() || !source.closed.is_empty() {
        return None;
    }
    let open = source.tile.as_ref().and_then(|tile| tile.time_range()).map_or(i64::MAX, |(first, _)| first);
    Some(source.sealed.iter().map(|page| page.min_time).fold(open, i64::min))
}

/// Series whose eviction is not stored yet, or was before it was settled: replay of the log, and entries planned before it,
/// may name them.
fn fresh_evictions(state: &State) -> RoaringBitmap {
    let series = &state.head.series;
    let changed = state.head.changes.series.iter().copied().filter(|sid| series.is_evicted(*sid));
    changed.chain(state.evicted.iter().copied()).collect()
}
