//! Removes evicted (inactive) series from memory, once all their samples are on stored pages and
//! each day with samples has a label index that lists them. The current day has no label index yet;
//! if many series wait for one, they are added to the indexes of its pages (`page_index.rs`), and
//! queries combine these with the head.
//!
//! This is not part of the replicated state: which series a replica still has in memory does not
//! affect how log entries are applied, because the newest sample of each series is kept.

use std::collections::BTreeMap;
use std::time::Duration;

use hashbrown::{HashMap, HashSet};
use model::TimeRange;
use model::seam::SeriesData;
use roaring::{RoaringBitmap, RoaringTreemap};

use crate::StorageError;
use crate::codec::encode_checksummed_record;
use crate::head::day_number_of_timestamp;
use crate::head::source::{NO_SERIES, Source};
use crate::head::sources::Sources;
use crate::kv::{Batch, Family, for_each_key_with_prefix};
use crate::page::{MAX_SERIES, PageError, PageReader, PageScratch};
use crate::periods::Periods;
use crate::shard::days::{PART_REVIVED, PART_SEALED, SEAL_TENANT};
use crate::shard::page_index::IndexedSeries;
use crate::shard::{PageKey, SERIES_PER_LOCK, Shard, State, keys};

/// The maximum number of series removed from memory in one step.
const MAX_UNLOADS_PER_STEP: usize = 10_000;
/// The minimum number of evicted series waiting to be removed from memory for which a label index
/// is written early, before the day is complete. A series can leave memory only once such an index
/// lists it.
const MIN_SERIES_FOR_EARLY_INDEX: usize = 1000;
/// How long the removal of evicted series waits for queries to release the selection lock.
const SELECTION_LOCK_TIMEOUT: Duration = Duration::from_millis(20);

/// An evicted series without samples in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct IdleSeries {
    source: u32,
    slot: u32,
    sid: u32,
    series_ref: u64,
    /// The day of the series' newest sample.
    day: i64,
}

impl Shard {
    /// Removes evicted (inactive) series from memory. Returns whether more may be ready for
    /// removal. `indexed` keeps a series whose removal has to wait from being indexed again.
    pub(super) fn unload_evicted_series(
        &self,
        indexed: &mut RoaringTreemap,
    ) -> Result<bool, StorageError> {
        let idle = self.evicted_series_without_head_samples();
        let oldest_live = self
            .days
            .unsealed_days()
            .first()
            .copied()
            .unwrap_or(i64::MAX);
        let (ready, waiting): (Vec<IdleSeries>, Vec<IdleSeries>) = idle
            .into_iter()
            .partition(|s| s.day < oldest_live || indexed.contains(s.series_ref));
        if !ready.is_empty() {
            return self.remove_idle_series_from_memory(&ready);
        }

        let is_worth_indexing = waiting.len() >= MIN_SERIES_FOR_EARLY_INDEX
            && waiting.len() >= self.state.read().head.series.len() / 8;
        if !is_worth_indexing {
            return Ok(false);
        }

        self.unload_all_evicted_series(indexed).map(|()| false)
    }

    /// Removes the evicted series from memory, however few there are.
    pub(super) fn unload_all_evicted_series(
        &self,
        indexed: &mut RoaringTreemap,
    ) -> Result<(), StorageError> {
        let idle = self.evicted_series_without_head_samples();
        let unindexed = idle.iter().filter(|it| !indexed.contains(it.series_ref));
        self.index_evicted_series_in_unsealed_days(&Vec::from_iter(unindexed.copied()))?;
        *indexed = idle.iter().map(|series| series.series_ref).collect();
        for part in idle.chunks(MAX_UNLOADS_PER_STEP) {
            self.remove_idle_series_from_memory(part)?;
        }
        Ok(())
    }

    /// Removes from the head the entries of retired targets (those whose series are all evicted)
    /// that have no data left in memory.
    pub(super) fn remove_retired_targets_from_head(&self) -> Result<(), StorageError> {
        // Remove only targets that are unchanged since the last flush. Their retirement is then on
        // disk, so no Raft log entry that is replayed after a crash refers to them.
        let removable = |sources: &Sources| -> Vec<u32> {
            sources
                .retired
                .iter()
                .copied()
                .filter(|id| !sources[*id].changed && sources[*id].has_no_series_in_memory())
                .collect()
        };
        if removable(&self.state.read().head.sources).is_empty() {
            return Ok(());
        }

        let _no_flush = self.flush_lock.lock();
        let mut state = self.state.write();
        let mut batch = Batch::default();
        let ids = removable(&state.head.sources);
        for id in &ids {
            state.head.sources.remove(*id);
            batch.delete(
                Family::State,
                keys::shard_state_key_with_u32_id(self.id, keys::StateKind::Source, *id),
            );
        }
        drop(state);

        self.metrics.sources_removed.inc_by(ids.len() as u64);
        self.kv.write(batch)
    }

    /// Returns the evicted series that have no samples in memory.
    fn evicted_series_without_head_samples(&self) -> Vec<IdleSeries> {
        let state = self.state.read();
        let head = &state.head;
        let mut idle = Vec::new();
        if head.series.active_series_count() == head.series.len() {
            return idle;
        }

        let unfinalized = evicted_series_still_referable_by_log_entries(&state);
        for (id, source) in head
            .sources
            .iter_with_ids()
            .filter(|(_, source)| source.n_evicted > 0)
        {
            let Some(oldest) = oldest_unflushed_timestamp(source) else {
                continue;
            };
            for (slot, slot_state) in (0u32..).zip(&source.slots) {
                let is_idle = slot_state.series != NO_SERIES
                    && slot_state.last_timestamp < oldest
                    && head.series.is_evicted(slot_state.series)
                    && !unfinalized.contains(slot_state.series);
                if is_idle {
                    idle.push(IdleSeries {
                        source: id,
                        slot,
                        sid: slot_state.series,
                        series_ref: head.series.series_ref(slot_state.series),
                        day: day_number_of_timestamp(slot_state.last_timestamp),
                    });
                }
            }
        }
        idle
    }

    /// Removes up to [`MAX_UNLOADS_PER_STEP`] of the `idle` series from memory. Returns whether
    /// some may remain.
    fn remove_idle_series_from_memory(&self, idle: &[IdleSeries]) -> Result<bool, StorageError> {
        let mut batch = Batch::default();
        let _no_flush = self.flush_lock.lock();
        let Some(_no_selects) = self.selection_lock.try_write_for(SELECTION_LOCK_TIMEOUT) else {
            return Ok(true);
        };
        let mut guard = self.state.write();
        let unfinalized = evicted_series_still_referable_by_log_entries(&guard);
        let head = &mut guard.head;

        let mut removed_by_tenant: HashMap<u32, RoaringBitmap> = HashMap::new();
        let mut oldest: HashMap<u32, Option<i64>> = HashMap::new();
        for idle in idle.iter().take(MAX_UNLOADS_PER_STEP) {
            let source = &mut head.sources[idle.source];
            let oldest = *oldest
                .entry(idle.source)
                .or_insert_with(|| oldest_unflushed_timestamp(source));
            let slot = &mut source.slots[idle.slot as usize];
            // Check again that the series has no samples in memory: a Raft log entry that was built
            // before its eviction may have added one since the idle series were listed.
            let is_unchanged = slot.series == idle.sid
                && day_number_of_timestamp(slot.last_timestamp) == idle.day
                && !unfinalized.contains(idle.sid);
            if !is_unchanged || oldest.is_none_or(|oldest| slot.last_timestamp >= oldest) {
                continue;
            }

            slot.series = NO_SERIES;
            source.slots_with_newest_deleted.remove(&idle.slot);
            if let Some(extras) = &mut source.extras
                && extras.newest_histogram(idle.slot).is_some()
            {
                std::sync::Arc::make_mut(extras).set_newest_histogram(idle.slot, None);
            }
            let key = keys::shard_state_key_with_u64_id(
                self.id,
                keys::StateKind::Series,
                head.series.series_ref(idle.sid),
            );
            batch.delete(Family::State, key);
            removed_by_tenant
                .entry(head.series.tenant_number(idle.sid))
                .or_default()
                .insert(idle.sid);
            head.series.remove(idle.sid);
        }

        for (tenant, ids) in removed_by_tenant {
            head.indexes[tenant as usize].remove_all(&ids);
        }
        head.series.release_unused_memory();
        drop(guard);
        self.kv.write(batch)?;
        Ok(idle.len() > MAX_UNLOADS_PER_STEP)
    }

    /// Adds the evicted series in `waiting` to the label index of each day that has no day file yet
    /// and on which they have stored samples, so that they can leave memory.
    fn index_evicted_series_in_unsealed_days(
        &self,
        waiting: &[IdleSeries],
    ) -> Result<(), StorageError> {
        let newest = waiting
            .iter()
            .map(|series| series.day)
            .max()
            .unwrap_or(i64::MIN);
        for day in self
            .days
            .unsealed_days()
            .into_iter()
            .filter(|day| *day <= newest)
        {
            let on_pages = self.series_with_stored_samples_on_day(day, waiting)?;
            if on_pages.is_empty() {
                continue;
            }

            let mut by_tenant: BTreeMap<u32, Vec<IndexedSeries>> = BTreeMap::new();
            for part in on_pages.chunks(SERIES_PER_LOCK) {
                let head = &self.state.read().head;
                for (series, periods) in part {
                    let tenant = head.series.tenant_number(series.sid);
                    by_tenant.entry(tenant).or_default().push(IndexedSeries {
                        labels: head.series_labels(series.sid),
                        location: (series.source, series.slot, series.series_ref),
                        periods: *periods,
                    });
                }
            }

            let mut batch = Batch::default();
            for (tenant, series) in by_tenant {
                let key = self.page_index_key(day, tenant);
                #[cfg(test)]
                if !self.compaction.test_writes.has_series_times() {
                    self.add_to_base_index(key, series, &mut batch)?;
                    continue;
                }
                self.put_new_segment(key, series, &mut batch)?;
            }
            for (part, text) in [(PART_SEALED, &b"sealed"[..]), (PART_REVIVED, b"revived")] {
                batch.put(
                    Family::Index,
                    keys::day_index_key(day, self.id, SEAL_TENANT, part),
                    encode_checksummed_record(1, text),
                );
            }

            self.kv.write(batch)?;
            self.invalidate_page_label_indexes(|indexed_day| indexed_day == day);
            self.days
                .stored
                .write()
                .entry(day)
                .or_default()
                .has_page_index = true;
        }
        Ok(())
    }

    /// Removes the series that have no stored samples left on `day` from that day's label indexes.
    /// Called after deleted samples were purged.
    pub(in crate::shard) fn remove_deleted_series_from_day_index(
        &self,
        day: i64,
    ) -> Result<(), StorageError> {
        if !self
            .days
            .stored
            .read()
            .get(&day)
            .is_some_and(|stored| stored.has_page_index)
        {
            return Ok(());
        }

        let mut slots_on_pages: HashSet<(u32, u32)> = HashSet::new();
        let mut has_corrupt_page = false;
        for_each_key_with_prefix(
            &*self.kv,
            Family::Pages,
            &keys::shard_day_key_prefix(day, self.id),
            |key, value| {
                match (PageKey::decode(key), PageReader::open(value)) {
                    (Some(key), Ok(page)) => slots_on_pages
                        .extend(page.iter_series().map(|series| (key.source, series.slot))),
                    _ => has_corrupt_page = true,
                }
                Ok(())
            },
        )?;
        if has_corrupt_page {
            // A storage page is corrupt, so its series are unknown. Leave the label index
            // unchanged, so that queries for those series report the corruption.
            return Ok(());
        }

        let mut batch = Batch::default();
        for tenant in 0..self.state.read().head.tenants.len() as u32 {
            let key = self.page_index_key(day, tenant);
            let is_on_page = |(source, slot, _)| slots_on_pages.contains(&(source, slot));
            for index in self.page_indexes(day, tenant, TimeRange::ALL)? {
                if !index.locations.iter().copied().all(is_on_page) {
                    let mut kept = self.series_of_page_index(key, &index)?;
                    kept.retain(|series| is_on_page(series.location));
                    key.put_index(index.number, kept, &mut batch)?;
                }
            }
        }

        self.kv.write(batch)?;
        self.invalidate_page_label_indexes(|indexed_day| indexed_day == day);
        Ok(())
    }

    /// Returns those of `series` that have samples on a storage page of `day`, with their periods.
    /// `series` must be sorted by their `source` and `slot` fields.
    fn series_with_stored_samples_on_day(
        &self,
        day: i64,
        series: &[IdleSeries],
    ) -> Result<Vec<(IdleSeries, Periods)>, StorageError> {
        let group_of = |series: &IdleSeries| (series.source, series.slot / MAX_SERIES as u32);
        let mut found = Vec::new();
        for group_series in series.chunk_by(|a, b| group_of(a) == group_of(b)) {
            let (source, group) = group_of(&group_series[0]);
            let mut periods = vec![None; group_series.len()];
            for_each_key_with_prefix(
                &*self.kv,
                Family::Pages,
                &keys::page_key_prefix_for_series_group(day, self.id, source, group),
                |_, page| {
                    // A corrupt page may hold any series of its group. They then get indexed, and
                    // queries for them report the corruption.
                    if extend_periods_by_page(&mut periods, group_series, (day, page)).is_err() {
                        periods.fill(Some(Periods::WHOLE_DAY));
                    }
                    Ok(())
                },
            )?;
            let with_periods = group_series.iter().zip(periods);
            found.extend(with_periods.filter_map(|(series, periods)| Some((*series, periods?))));
        }
        Ok(found)
    }
}

/// Extends the `periods` of each of `series` to its samples on a page of `day`.
fn extend_periods_by_page(
    periods: &mut [Option<Periods>],
    series: &[IdleSeries],
    (day, page): (i64, &[u8]),
) -> Result<(), PageError> {
    let page = PageReader::open(page)?;
    let (mut scratch, mut data) = (PageScratch::new(), SeriesData::default());
    for (series, periods) in series.iter().zip(periods) {
        let Some(position) = page.series_position_of_slot(series.slot) else {
            continue;
        };
        data.clear();
        page.read_series(position, TimeRange::ALL, &mut scratch, &mut data)?;
        if let Some((first, last)) = data.timestamps.first().zip(data.timestamps.last()) {
            let on_page = Periods::between(day, *first, *last);
            *periods = Some(periods.map_or(on_page, |others| others.union(on_page)));
        }
    }
    Ok(())
}

/// Returns the oldest timestamp among a target's samples that may not be flushed to disk yet.
/// Returns `None` (unknown) if the target has unflushed out-of-order samples, or closed buffers of
/// samples (tiles) that are not encoded into pages yet.
fn oldest_unflushed_timestamp(source: &Source) -> Option<i64> {
    if source.out_of_order.is_some() || !source.closed.is_empty() {
        return None;
    }
    let oldest_in_tile = source
        .tile
        .as_ref()
        .and_then(|tile| tile.time_range())
        .map_or(i64::MAX, |(first, _)| first);
    Some(
        source
            .sealed
            .iter()
            .map(|page| page.min_time)
            .fold(oldest_in_tile, i64::min),
    )
}

/// Returns the evicted series that a Raft log entry may still refer to, because the entry is
/// replayed or was built before the eviction. These are the series whose eviction is not flushed
/// yet, or was flushed before a log entry finalized it.
fn evicted_series_still_referable_by_log_entries(state: &State) -> RoaringBitmap {
    let series = &state.head.series;
    let changed = state
        .head
        .changes
        .series
        .iter()
        .copied()
        .filter(|sid| series.is_evicted(*sid));
    changed
        .chain(state.unfinalized_evictions.iter().map(|(sid, _)| *sid))
        .collect()
}
