//! Removes deleted samples from disk: rewrites the pages and day files that still hold some, and
//! drops tombstones that no longer match any page. Like all background work, this is not part of
//! the replicated state.

use std::collections::BTreeSet;
use std::sync::Arc;

use hashbrown::HashMap;
use model::TimeRange;

use super::merge::{COMPACTED_BIT, MaintenanceState, TARGET_ROWS};
use crate::StorageError;
use crate::day_file::DayFile;
use crate::head::Tombstone;
use crate::head::source::NO_SERIES;
use crate::kv::{Batch, Family, for_each_key_with_prefix};
use crate::page::{Mask, MergeInput, PageReader, compact_storage_pages};
use crate::shard::keys::{self, PageKey, StateKind};
use crate::shard::read::selection::{ranges_overlap, time_range_of_day};
use crate::shard::{CleanupStats, Shard};

/// Refs of series that are no longer in the head, by source (target) and slot (index in the
/// source).
pub(in crate::shard) type EvictedRefs = HashMap<(u32, u32), u64>;

impl Shard {
    /// Rewrites the pages and day files that hold samples covered by durable tombstones, then drops
    /// those tombstones. Deleted samples that are still in memory need a flush and another call. A
    /// corrupt page or a cold or pending file is left unchanged, and the tombstones are then kept. Runs
    /// exclusively with other cleanups and with compaction.
    pub fn purge_deleted_samples(&self) -> Result<CleanupStats, StorageError> {
        let mut maintenance = self.maintenance.lock();
        let mut stats = CleanupStats::default();
        let durable = self.durable.lock().0;
        let tombstones = Arc::clone(&self.state.read().head.tombstones);
        let tombstones: Vec<Tombstone> = tombstones
            .iter()
            .filter(|t| t.index <= durable)
            .cloned()
            .collect();
        if tombstones.is_empty() {
            return Ok(stats);
        }
        self.fail_if_being_split(&maintenance)?;

        // Abandons the day file that is being written, because it may have been started before
        // these deletions.
        maintenance.files.abandon_day_file_rewrite();
        let mut days = self.stored_days();
        days.retain(|day| {
            tombstones
                .iter()
                .any(|tombstone| ranges_overlap(tombstone.range, time_range_of_day(*day)))
        });

        // Tombstones that only hide replaced samples can be created every minute, and the old
        // values need not be physically erased. If all tombstones are of this kind, rewrite only
        // the affected targets' pages instead of scanning the whole day.
        let must_erase = !tombstones.iter().all(Tombstone::is_sample_replacement);
        let sources = if must_erase {
            None
        } else {
            self.source_ids_of_tombstoned_series(&tombstones)
        };
        let mut rewritten: BTreeSet<i64> = BTreeSet::new();
        for day in days {
            let stored = self.days.get(day);
            if let Some(file) = stored.file {
                self.purge_from_day_file(&file, &mut stats)?;
            }
            if stored.has_pages
                && self.purge_deleted_samples_from_pages(
                    day,
                    sources.as_ref(),
                    &tombstones,
                    &mut stats,
                )?
                && must_erase
            {
                rewritten.insert(day);
            }
            // A compaction may have removed the samples already, but not their series.
            if must_erase && stored.has_pages {
                self.remove_deleted_series_from_day_index(day)?;
            }
        }

        self.remove_unused_day_files(&mut maintenance.files)?;
        self.compaction
            .reclaim_space_of_deleted_pages(&*self.kv, 0)?;

        // The deleted samples stay in the key-value store's files until it compacts them, so force
        // a compaction. If that fails, return the error and keep the tombstones, so that the purge
        // is retried.
        rewritten.extend(self.uncompacted_days.lock().iter());
        for day in rewritten {
            self.uncompacted_days.lock().insert(day);
            let from = keys::shard_day_key_prefix(day, self.id);
            if let Some(until) = crate::kv::key_prefix_exclusive_upper_bound(&from) {
                self.kv.compact_range(Family::Pages, &from, &until)?;
            }
            self.uncompacted_days.lock().remove(&day);
        }

        if stats.skipped_pages == 0 && stats.cold_files == 0 {
            self.drop_tombstones(&tombstones)?;
            stats.deletions = tombstones.len() as u64;
        }
        Ok(stats)
    }

    pub(super) fn fail_if_being_split(
        &self,
        maintenance: &MaintenanceState,
    ) -> Result<(), StorageError> {
        if !self.is_being_split(maintenance) {
            return Ok(());
        }
        let reason = format!("shard {} is being split", self.id);
        Err(model::Failure::unavailable(reason, std::time::Duration::from_secs(5)).into())
    }

    fn purge_from_day_file(
        &self,
        file: &Arc<DayFile>,
        stats: &mut CleanupStats,
    ) -> Result<(), StorageError> {
        if self.has_deletion_since(file) {
            self.remove_origin(file.day)?;
        }
        let Some(rewrite) = self.begin_day_file_rewrite_if_samples_removed(file)? else {
            let is_waiting = !file.has_local_samples() && self.has_deleted_series(file)?;
            stats.cold_files += u64::from(is_waiting);
            return Ok(());
        };
        rewrite.continue_day_file_rewrite(self, u64::MAX)?;
        let size = self
            .days
            .get(file.day)
            .file
            .map_or(0, |new| new.record.id.size);
        stats.pages += 1;
        stats.freed_bytes += file.record.id.size.saturating_sub(size);
        Ok(())
    }

    /// Returns the ids of the sources (targets) that own the series of `tombstones`, or `None`
    /// unless all these series are in the head.
    fn source_ids_of_tombstoned_series(&self, tombstones: &[Tombstone]) -> Option<BTreeSet<u32>> {
        let series = &self.state.read().head.series;
        let refs = tombstones.iter().flat_map(Tombstone::series_refs);
        refs.map(|series_ref| {
            Some(
                series
                    .series_location_in_head(series.find_any_by_ref(*series_ref)?)
                    .0,
            )
        })
        .collect()
    }

    /// Removes deleted samples from a day's storage pages of the targets in `sources`, or of all
    /// targets if it is `None`. Returns whether any page was rewritten.
    fn purge_deleted_samples_from_pages(
        &self,
        day: i64,
        sources: Option<&BTreeSet<u32>>,
        tombstones: &[Tombstone],
        stats: &mut CleanupStats,
    ) -> Result<bool, StorageError> {
        let mut page_keys: Vec<PageKey> = Vec::new();
        let overlaps = |key: &PageKey| {
            tombstones
                .iter()
                .any(|t| key.max_time > t.range.after && key.min_time <= t.range.until)
        };
        let prefixes = match sources {
            Some(sources) => sources
                .iter()
                .map(|source| keys::page_key_prefix_for_target(day, self.id, *source))
                .collect(),
            None => vec![keys::shard_day_key_prefix(day, self.id)],
        };
        for prefix in prefixes {
            for_each_key_with_prefix(&*self.kv, Family::Pages, &prefix, |key, _| {
                page_keys.extend(PageKey::decode(key).filter(overlaps));
                Ok(())
            })?;
        }

        let mut evicted_refs: Option<EvictedRefs> = None;
        let mut any_rewritten = false;
        for key in page_keys {
            let Some(bytes) = self.kv.get(Family::Pages, &key.encode())? else {
                continue;
            };
            let page = match PageReader::open(bytes) {
                Ok(page) => page,
                Err(error) => {
                    let error =
                        self.report_corruption(&key.format_page_description(), error.to_string());
                    tracing::error!(shard = %self.id, %error, "corrupt page; its deleted samples stay on disk");
                    stats.skipped_pages += 1;
                    continue;
                }
            };

            let Some(masks) = self.tombstoned_time_ranges_in_page(
                (day, key.source),
                &page,
                tombstones,
                &mut evicted_refs,
            )?
            else {
                stats.skipped_pages += 1;
                continue;
            };
            if !masks.is_empty() {
                self.rewrite_page_without_deleted_samples(&key, &page, &masks, stats)?;
                any_rewritten = true;
            }
        }
        Ok(any_rewritten)
    }

    /// Returns the ranges that `tombstones` delete from a page, or `None` if one of its series is
    /// neither in the head nor in the day's index.
    pub(in crate::shard) fn tombstoned_time_ranges_in_page(
        &self,
        (day, source): (i64, u32),
        page: &PageReader<Vec<u8>>,
        tombstones: &[Tombstone],
        evicted_refs: &mut Option<EvictedRefs>,
    ) -> Result<Option<Vec<Mask>>, StorageError> {
        let in_head: Vec<Option<u64>> = {
            let head = &self.state.read().head;
            let slots = head
                .sources
                .get(source)
                .map_or(&[][..], |source| &source.slots);
            let series_in_slot = |slot: u32| {
                slots
                    .get(slot as usize)
                    .map(|s| s.series)
                    .filter(|sid| *sid != NO_SERIES)
            };
            page.iter_series()
                .map(|series| Some(head.series.series_ref(series_in_slot(series.slot)?)))
                .collect()
        };

        let mut masks = Vec::new();
        for (series, in_head) in page.iter_series().zip(in_head) {
            let series_ref = match in_head {
                Some(series_ref) => Some(series_ref),
                None => {
                    if evicted_refs.is_none() {
                        *evicted_refs = Some(self.load_evicted_series_refs(day)?);
                    }
                    evicted_refs
                        .as_ref()
                        .and_then(|refs| refs.get(&(source, series.slot)).copied())
                }
            };
            let Some(series_ref) = series_ref else {
                return Ok(None);
            };

            for tombstone in tombstones {
                if page.page_metadata().last_sequence.0 <= tombstone.index
                    && page.overlaps_time_range(tombstone.range)
                    && tombstone.refs.binary_search(&series_ref).is_ok()
                {
                    masks.push(Mask {
                        slot: series.slot,
                        range: tombstone.range,
                    });
                }
            }
        }
        Ok(Some(masks))
    }

    /// Loads the refs of all series that have storage pages on `day` from that day's label indexes,
    /// which also list series evicted from memory.
    fn load_evicted_series_refs(&self, day: i64) -> Result<EvictedRefs, StorageError> {
        let n_tenants = self.state.read().head.tenants.len() as u32;
        let mut refs = EvictedRefs::new();
        for tenant in 0..n_tenants {
            for index in self.page_indexes(day, tenant, TimeRange::ALL)? {
                let locations = index.locations.iter();
                refs.extend(locations.map(|&(source, slot, it)| ((source, slot), it)));
            }
        }
        Ok(refs)
    }

    fn rewrite_page_without_deleted_samples(
        &self,
        key: &PageKey,
        page: &PageReader<Vec<u8>>,
        masks: &[Mask],
        stats: &mut CleanupStats,
    ) -> Result<(), StorageError> {
        let mut pages: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
        let rewritten = compact_storage_pages(
            &[MergeInput { page, masks }],
            TARGET_ROWS,
            |bytes, summary| {
                let min_time = summary.min_time;
                let max_time = summary.max_time;
                let new_key = PageKey {
                    min_time,
                    max_time,
                    number: key.number | COMPACTED_BIT,
                    ..*key
                };
                pages.push((new_key.encode(), bytes));
            },
        );
        rewritten
            .map_err(|e| self.report_corruption(&key.format_page_description(), e.to_string()))?;

        let old_key = key.encode();
        let mut batch = Batch::default();
        batch.delete(Family::Pages, old_key.clone());
        let mut written = 0;
        for (new_key, bytes) in pages {
            if new_key != old_key && self.kv.get(Family::Pages, &new_key)?.is_some() {
                // Storage pages written by one flush share the page number in their database keys,
                // so the key of a rewritten page can collide with that of another page. In that
                // case, skip the rewrite.
                stats.skipped_pages += 1;
                return Ok(());
            }
            written += bytes.len() as u64;
            batch.put(Family::Pages, new_key, bytes);
        }

        stats.pages += 1;
        stats.freed_bytes += (page.bytes().len() as u64).saturating_sub(written);
        self.metrics.compacted_bytes.inc_by(written);
        self.kv.write(batch)
    }

    fn drop_tombstones(&self, tombstones: &[Tombstone]) -> Result<(), StorageError> {
        // Blocks flushes, because a concurrent one would write the dropped tombstones again.
        let _no_flush = self.flush_lock.lock();
        let indexes: BTreeSet<u64> = tombstones.iter().map(|t| t.index).collect();
        let mut batch = Batch::default();
        for index in &indexes {
            batch.delete(
                Family::State,
                keys::shard_state_key_with_u64_id(self.id, StateKind::Tombstone, *index),
            );
        }
        self.kv.write(batch)?;
        Arc::make_mut(&mut self.state.write().head.tombstones)
            .retain(|t| !indexes.contains(&t.index));
        Ok(())
    }
}
