//! Background work of a shard, in bounded steps: turns closed tiles into pages, drops expired data,
//! compacts small pages, seals completed days, and removes series that left the head.
//!
//! None of it changes query results or is part of the replicated state, so each replica does it on
//! its own schedule.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use hashbrown::HashSet;
use model::{Labels, TimeRange};
use roaring::RoaringTreemap;

use super::day_files::FileWork;
use crate::StorageError;
use crate::codec::encode_checksummed_record;
use crate::head::source::NO_SERIES;
use crate::head::{DAY_MS, Head, day_number_of_timestamp};
use crate::kv::{Batch, Family, for_each_key_with_prefix};
use crate::page::{Mask, MergeInput, PageReader, compact_storage_pages};
use crate::periods::Periods;
use crate::shard::days::{PART_REVIVED, PART_SEALED, SEAL_TENANT};
use crate::shard::keys::{self, PageKey};
use crate::shard::page_index::{BASE, IndexedSeries};
use crate::shard::{MaintenanceProgress, SERIES_PER_LOCK, Shard};

/// The target number of rows in a compacted page.
pub(in crate::shard) const TARGET_ROWS: usize = 480;
/// A storage page counts as small, and so as a candidate for compaction, if its longest series has
/// fewer samples than this.
const SMALL_ROWS: usize = TARGET_ROWS / 2;
/// The number of small or of out-of-order storage pages of the same 64 series that triggers their
/// compaction before the day is complete.
const MIN_PAGES_TO_COMPACT: u32 = 12;
/// The bit that is set in the page numbers of compacted pages.
pub(in crate::shard) const COMPACTED_BIT: u64 = 1 << 63;

/// The numbers of storage pages that are waiting for compaction, for one day and one group of 64
/// series.
#[derive(Clone, Copy, Debug, Default)]
struct PendingPages {
    small: u32,
    out_of_order: u32,
}

/// The state of background maintenance that is kept between steps.
#[derive(Debug, Default)]
pub(in crate::shard) struct MaintenanceState {
    /// Whether the pages of the unsealed days have been scanned since the shard was opened.
    has_scanned: bool,
    pending_pages: BTreeMap<(i64, u32, u32), PendingPages>,
    pub(super) files: FileWork,
    /// The refs of the evicted series that were last added to the indexes of their days.
    pub(super) indexed_evicted: RoaringTreemap,
    /// The split that is being prepared. Stored pages and day files must not change meanwhile.
    pub(in crate::shard) split: Option<crate::shard::split::Preparation>,
}

impl MaintenanceState {
    /// Abandons the work in progress, and pauses further work for a split.
    pub(in crate::shard) fn pause_for_split(&mut self, split: crate::shard::split::Preparation) {
        self.files.abandon_day_file_rewrite();
        self.split = Some(split);
    }

    /// Counts a flushed page as waiting for compaction.
    pub(in crate::shard) fn count_page_pending_compaction(&mut self, key: &PageKey) {
        let pending = self
            .pending_pages
            .entry((key.day, key.source, key.group))
            .or_default();
        if key.is_out_of_order {
            pending.out_of_order += 1;
        } else {
            pending.small += 1;
        }
    }
}

impl Shard {
    /// Does about `max_bytes` of background work: compacts small pages, seals completed days, and
    /// drops data before the retention floor. Concurrent calls run one at a time.
    pub fn run_maintenance_step(
        &self,
        max_bytes: u64,
    ) -> Result<MaintenanceProgress, StorageError> {
        let mut maintenance = self.maintenance.lock();
        if self.state.read().apply_error.is_some() || self.files.is_removed.load(Ordering::SeqCst) {
            // Skip maintenance: the shard has failed or its data was removed, so its database
            // records and files may no longer match its in-memory state.
            return Ok(MaintenanceProgress::default());
        }

        self.encode_closed_tiles_into_pages(usize::MAX, true);
        self.state
            .write()
            .head
            .exemplars
            .drop_exemplars_over_limit();
        if self.is_being_split(&maintenance) {
            return Ok(MaintenanceProgress::default());
        }
        std::mem::take(&mut *self.newly_flushed_pages.lock())
            .iter()
            .for_each(|key| maintenance.count_page_pending_compaction(key));
        self.drop_expired_days(self.retention_floor(), &mut maintenance)?;

        let progress = self.run_compaction_step(&mut maintenance, max_bytes);
        // Unused day files are removed even after a failed step, which may have lacked the disk
        // space that this frees.
        if maintenance.files.day_being_rewritten().is_none() {
            self.remove_unused_day_files(&mut maintenance.files)?;
        }
        progress
    }

    fn run_compaction_step(
        &self,
        maintenance: &mut MaintenanceState,
        max_bytes: u64,
    ) -> Result<MaintenanceProgress, StorageError> {
        let mut progress = MaintenanceProgress::default();
        if !maintenance.has_scanned {
            self.scan_pages_of_unsealed_days(maintenance)?;
            maintenance.has_scanned = true;
        }

        // Only complete days are considered: a day that is still being imported would be compacted
        // and sealed again after each flush.
        let mut days: BTreeSet<i64> = maintenance
            .pending_pages
            .keys()
            .map(|(day, ..)| *day)
            .collect();
        days.extend(self.days.unsealed_days());
        days.retain(|day| self.is_day_complete(*day));
        let mut day_file_days: BTreeSet<i64> = maintenance
            .files
            .day_being_rewritten()
            .into_iter()
            .collect();
        day_file_days.extend(days.iter().filter(|day| {
            #[cfg(test)]
            if !self.compaction.test_writes.has_day_files() {
                return false;
            }
            !maintenance.files.is_day_file_write_postponed(**day)
                && !self.do_pages_wait_for_rewrite(**day)
        }));
        days.retain(|day| !day_file_days.contains(day));
        let is_complete = |day: i64| days.contains(&day);

        let ready: Vec<(i64, u32, u32)> = maintenance
            .pending_pages
            .iter()
            .filter(|((day, ..), _)| !day_file_days.contains(day))
            .filter(|((day, ..), pending)| {
                pending.small >= MIN_PAGES_TO_COMPACT
                    || pending.out_of_order >= MIN_PAGES_TO_COMPACT
                    || is_complete(*day) && (pending.small >= 2 || pending.out_of_order >= 1)
            })
            .map(|(group, _)| *group)
            .collect();
        for group in ready {
            if progress.read_bytes > max_bytes {
                progress.has_more = true;
                return Ok(progress);
            }
            maintenance.pending_pages.remove(&group);
            self.compact_pages_of_series_group(group, is_complete(group.0), &mut progress)?;
        }

        let live = self.days.unsealed_days();
        for day in live {
            if is_complete(day) && !head_has_unflushed_samples_of_day(&self.state.read().head, day)
            {
                self.seal_day(day)?;
                maintenance.pending_pages.retain(|(d, ..), _| *d != day);
                progress.has_more = true;
                return Ok(progress);
            }
        }

        progress.has_more = self.write_day_file_incrementally(&mut maintenance.files, max_bytes);
        if maintenance.files.day_being_rewritten().is_none() {
            day_file_days.retain(|day| !self.days.get(*day).has_pages);
            maintenance
                .pending_pages
                .retain(|(day, ..), _| !day_file_days.contains(day));
            progress.has_more |= self.unload_evicted_series(&mut maintenance.indexed_evicted)?;
            self.remove_retired_targets_from_head()?;
        }
        Ok(progress)
    }

    /// Returns whether a day has ended and has stopped receiving samples, by the shard's clock.
    pub(super) fn is_day_complete(&self, day: i64) -> bool {
        let head = &self.state.read().head;
        head.has_day_stopped_receiving_samples(day, &self.config, head.clock)
    }

    /// Drops the days that lie entirely before the retention floor.
    fn drop_expired_days(
        &self,
        floor: i64,
        maintenance: &mut MaintenanceState,
    ) -> Result<(), StorageError> {
        let expired: Vec<i64> = self
            .days
            .stored
            .read()
            .range(..day_number_of_timestamp(floor))
            .map(|(day, _)| *day)
            .collect();
        for day in expired {
            let from = keys::shard_day_key_prefix(day, self.id);
            let until = crate::kv::key_prefix_exclusive_upper_bound(&from)
                .unwrap_or_else(|| vec![0xff; 10]);
            self.kv.drop_range(Family::Pages, &from, &until)?;
            self.kv.drop_range(Family::Index, &from, &until)?;
            self.days.remove(day);
            self.remove_origin(day)?;
            maintenance.files.clear_day_file_progress(day);
            self.stored_page_time_spans().clear_day_time_spans(day);
            self.invalidate_page_label_indexes(|indexed_day| indexed_day == day);
            maintenance.pending_pages.retain(|(d, ..), _| *d != day);
        }
        Ok(())
    }

    /// Scans the storage pages of the days that are not sealed yet, to count those that need
    /// compaction and to record the time spans of all. Neither is known after a restart.
    fn scan_pages_of_unsealed_days(
        &self,
        maintenance: &mut MaintenanceState,
    ) -> Result<(), StorageError> {
        let live = self.days.unsealed_days();
        let spans = self.stored_page_time_spans();
        maintenance.pending_pages.clear();
        for day in live {
            for_each_key_with_prefix(
                &*self.kv,
                Family::Pages,
                &keys::shard_day_key_prefix(day, self.id),
                |key, value| {
                    if let Some(key) = PageKey::decode(key) {
                        spans.record_page_time_span(&key);
                        // A corrupt storage page does not count as small enough to need compaction,
                        // and is not reported here; the queries that need it report the corruption.
                        let rows = PageReader::open(value)
                            .map_or(usize::MAX, |page| max_series_rows(&page));
                        if key.is_out_of_order || rows < SMALL_ROWS {
                            maintenance.count_page_pending_compaction(&key);
                        }
                    }
                    Ok(())
                },
            )?;
            spans.mark_day_time_spans_known(day);
        }
        Ok(())
    }

    /// Compacts the small and the out-of-order storage pages of one day and one group of 64 series,
    /// together with the large pages that the out-of-order pages overlap.
    fn compact_pages_of_series_group(
        &self,
        (day, source, group): (i64, u32, u32),
        is_day_complete: bool,
        progress: &mut MaintenanceProgress,
    ) -> Result<(), StorageError> {
        let mut pages: Vec<(PageKey, PageReader<Vec<u8>>)> = Vec::new();
        let mut corruption = None;
        for_each_key_with_prefix(
            &*self.kv,
            Family::Pages,
            &keys::page_key_prefix_for_series_group(day, self.id, source, group),
            |key, value| {
                let Some(key) = PageKey::decode(key) else {
                    return Ok(());
                };
                match PageReader::open(value.to_vec()) {
                    Ok(page) => pages.push((key, page)),
                    Err(e) => {
                        corruption = Some(
                            self.report_corruption(&key.format_page_description(), e.to_string()),
                        )
                    }
                }
                Ok(())
            },
        )?;
        if let Some(error) = corruption {
            // Do not compact these storage pages if one is corrupt: leaving it in place makes reads
            // keep reporting the corruption.
            tracing::error!(shard = %self.id, %error, "corrupt page; skipping compaction of its neighbors");
            return Ok(());
        }

        let out_of_order_ranges: Vec<TimeRange> = pages
            .iter()
            .filter(|(key, _)| key.is_out_of_order)
            .map(|(key, _)| TimeRange::from_inclusive_bounds(key.min_time, key.max_time))
            .collect();
        let includes_out_of_order = !out_of_order_ranges.is_empty()
            && (is_day_complete || out_of_order_ranges.len() >= MIN_PAGES_TO_COMPACT as usize);
        pages.retain(|(key, page)| {
            if key.is_out_of_order {
                return includes_out_of_order;
            }
            max_series_rows(page) < SMALL_ROWS
                || includes_out_of_order
                    && out_of_order_ranges
                        .iter()
                        .any(|range| page.overlaps_time_range(*range))
        });
        if pages.len() < 2 && !includes_out_of_order {
            return Ok(());
        }

        pages.sort_by_key(|(key, page)| {
            (
                key.is_out_of_order,
                page.page_metadata().sequence,
                key.min_time,
            )
        });
        let Some(masks) = self.deleted_time_ranges_per_page((day, source), &pages)? else {
            return Ok(());
        };
        let inputs: Vec<MergeInput<'_, Vec<u8>>> = pages
            .iter()
            .zip(&masks)
            .map(|((_, page), masks)| MergeInput { page, masks })
            .collect();

        let mut batch = Batch::default();
        for (key, page) in &pages {
            progress.read_bytes += page.bytes().len() as u64;
            batch.delete(Family::Pages, key.encode());
        }

        let is_out_of_order = pages.iter().all(|(key, _)| key.is_out_of_order);
        // Compacted storage pages get page numbers that flushes never use. Otherwise a retried
        // flush, whose pages were compacted meanwhile, could overwrite the compacted ones.
        let number = pages
            .iter()
            .filter(|(k, _)| k.is_out_of_order == is_out_of_order)
            .map(|(k, _)| k.number)
            .min()
            .unwrap_or(0)
            | COMPACTED_BIT;
        let mut written = 0;
        let spans = self.stored_page_time_spans();
        let merged = compact_storage_pages(&inputs, TARGET_ROWS, |bytes, summary| {
            let key = PageKey {
                day,
                shard: self.id.0,
                source,
                group,
                is_out_of_order,
                min_time: summary.min_time,
                max_time: summary.max_time,
                number,
            };
            spans.record_page_time_span(&key);
            written += bytes.len() as u64;
            batch.put(Family::Pages, key.encode(), bytes);
        });
        merged.map_err(|e| {
            self.report_corruption(
                &format!("pages of source {source}, group {group}, day {day}"),
                e.to_string(),
            )
        })?;

        progress.written_bytes += written;
        self.metrics.compacted_bytes.inc_by(written);
        self.kv.write(batch)
    }

    /// Returns the time ranges that tombstones delete from each of `pages`, or `None` if a series
    /// of a page is neither in the head nor in the day's index.
    fn deleted_time_ranges_per_page(
        &self,
        (day, source): (i64, u32),
        pages: &[(PageKey, PageReader<Vec<u8>>)],
    ) -> Result<Option<Vec<Vec<Mask>>>, StorageError> {
        let tombstones = Arc::clone(&self.state.read().head.tombstones);
        if tombstones.is_empty() {
            return Ok(Some(vec![Vec::new(); pages.len()]));
        }

        let mut evicted_refs = None;
        let mut masks_by_page = Vec::with_capacity(pages.len());
        for (_, page) in pages {
            match self.tombstoned_time_ranges_in_page(
                (day, source),
                page,
                &tombstones,
                &mut evicted_refs,
            )? {
                Some(masks) => masks_by_page.push(masks),
                None => return Ok(None),
            }
        }
        Ok(Some(masks_by_page))
    }

    /// Seals a day without writing a day file, by indexing every series that has a sample on one of
    /// its pages.
    fn seal_day(&self, day: i64) -> Result<(), StorageError> {
        let mut slots: Vec<(u32, u32)> = Vec::new();
        for_each_key_with_prefix(
            &*self.kv,
            Family::Pages,
            &keys::shard_day_key_prefix(day, self.id),
            |key, value| {
                let Some(key) = PageKey::decode(key) else {
                    return Ok(());
                };
                match PageReader::open(value) {
                    Ok(page) => slots.extend(page.iter_series().map(|s| (key.source, s.slot))),
                    // A corrupt storage page is skipped while building the day's label index. Its
                    // series are still indexed if they have other pages, and queries that read it
                    // report the corruption.
                    Err(e) => {
                        let error =
                            self.report_corruption(&key.format_page_description(), e.to_string());
                        tracing::error!(shard = %self.id, %error, "corrupt page while sealing an index");
                    }
                }
                Ok(())
            },
        )?;
        slots.sort_unstable();
        slots.dedup();

        let mut by_tenant: BTreeMap<u32, Vec<IndexedSeries>> = BTreeMap::new();
        let mut not_in_head: HashSet<(u32, u32)> = HashSet::new();
        for part in slots.chunks(SERIES_PER_LOCK) {
            let state = self.state.read();
            for (source, slot) in part {
                match lookup_head_series_by_slot(&state.head, *source, *slot) {
                    Some((tenant, labels, series_ref)) => {
                        by_tenant.entry(tenant).or_default().push(IndexedSeries {
                            labels,
                            location: (*source, *slot, series_ref),
                            periods: Periods::WHOLE_DAY,
                        });
                    }
                    None => {
                        not_in_head.insert((*source, *slot));
                    }
                }
            }
        }

        if !not_in_head.is_empty() {
            // The series that have left the head are in a segment or in the previous base index.
            for tenant in 0..self.state.read().head.tenants.len() as u32 {
                let mut kept = self.series_of_base_index(self.page_index_key(day, tenant))?;
                kept.retain(|it| not_in_head.contains(&(it.location.0, it.location.1)));
                if !kept.is_empty() {
                    by_tenant.entry(tenant).or_default().append(&mut kept);
                }
            }
        }

        let mut batch = Batch::default();
        for (tenant, series) in by_tenant {
            (self.page_index_key(day, tenant)).put_index(BASE, series, &mut batch)?;
        }
        // The day's new label index lists every series of the previous one, so it can safely
        // replace that one before the day is marked as sealed.
        self.kv.write(batch)?;
        self.invalidate_page_label_indexes(|indexed_day| indexed_day == day);

        // A flush that adds pages to the day would unseal it again, so block flushes until the day
        // is marked as sealed.
        let _no_flush = self.flush_lock.lock();
        if self.has_newly_flushed_series(day, &slots)? {
            return Ok(());
        }
        {
            // Holding the state lock keeps log entries from adding rows to the day between the
            // check and the sealing.
            let state = self.state.read();
            if head_has_unflushed_samples_of_day(&state.head, day) {
                return Ok(());
            }
            self.days.mark_day_sealed(day);
            state.spans.clear_day_time_spans(day);
        }

        let mut batch = Batch::default();
        let seal_key = |part| keys::day_index_key(day, self.id, SEAL_TENANT, part);
        batch.put(
            Family::Index,
            seal_key(PART_SEALED),
            encode_checksummed_record(1, b"sealed"),
        );
        batch.delete(Family::Index, seal_key(PART_REVIVED));
        self.kv.write(batch)
    }

    /// Returns whether a flush has added a series to `day` since this maintenance step collected
    /// `slots`, the ascending list of the day's series.
    fn has_newly_flushed_series(
        &self,
        day: i64,
        slots: &[(u32, u32)],
    ) -> Result<bool, StorageError> {
        let new_pages: Vec<PageKey> = self
            .newly_flushed_pages
            .lock()
            .iter()
            .filter(|key| key.day == day)
            .copied()
            .collect();
        for key in new_pages {
            let Some(bytes) = self.kv.get(Family::Pages, &key.encode())? else {
                return Ok(true);
            };
            let is_new = |slot| slots.binary_search(&(key.source, slot)).is_err();
            if PageReader::open(bytes)
                .is_ok_and(|page| page.iter_series().any(|series| is_new(series.slot)))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns whether the head has samples of `day` that are not in stored pages yet.
pub(in crate::shard) fn head_has_unflushed_samples_of_day(head: &Head, day: i64) -> bool {
    let range = day.saturating_mul(DAY_MS)..=day.saturating_mul(DAY_MS).saturating_add(DAY_MS - 1);
    let overlaps = |first: i64, last: i64| first <= *range.end() && last >= *range.start();
    head.sources.iter().any(|source| {
        source.tile.as_ref().is_some_and(|t| {
            t.time_range()
                .is_some_and(|(first, last)| overlaps(first, last))
                && t.days_with_samples().contains(&day)
        }) || source.sealed.iter().any(|p| p.day == day)
            || source
                .closed
                .iter()
                .any(|c| c.tile.days_with_samples().contains(&day))
            || source
                .out_of_order
                .iter()
                .flat_map(|l| l.samples())
                .any(|s| range.contains(&s.timestamp))
    })
}

pub(super) fn lookup_head_series_by_slot(
    head: &Head,
    source: u32,
    slot: u32,
) -> Option<(u32, Labels, u64)> {
    let sid = head.sources.get(source)?.slots.get(slot as usize)?.series;
    (sid != NO_SERIES).then(|| {
        (
            head.series.tenant_number(sid),
            head.series_labels(sid),
            head.series.series_ref(sid),
        )
    })
}

fn max_series_rows<B: AsRef<[u8]>>(page: &PageReader<B>) -> usize {
    page.iter_series().map(|s| s.rows).max().unwrap_or(0)
}
