//! Background work of a shard, in bounded steps: turns closed tiles into pages, drops expired data, compacts small pages,
//! seals completed days, and removes series that left the head.
//!
//! None of it changes query results or is part of the replicated state, so each replica does it on its own schedule.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use hashbrown::HashSet;
use model::{Labels, ShardId, TimeRange};

use super::day_files::FileWork;
use crate::StorageError;
use crate::codec::seal_record;
use crate::head::source::NO_SERIES;
use crate::head::{DAY_MS, Head, day_of};
use crate::index::MemIndex;
use crate::kv::{Batch, Family, scan_prefix};
use crate::page::{Mask, MergeInput, PageReader, merge};
use crate::shard::days::{PART_INDEX, PART_PLACES, PART_REVIVED, PART_SEALED, SEAL_TENANT, places_record};
use crate::shard::keys::{self, PageKey};
use crate::shard::{CHUNK, MergeProgress, Shard};

/// Rows of a merged page.
pub(in crate::shard) const TARGET_ROWS: usize = 480;
/// A page with fewer rows in its longest series is small.
const SMALL_ROWS: usize = TARGET_ROWS / 2;
/// Small pages of a group that are worth a merge while the day goes on.
const ENOUGH: u32 = 12;
/// Set in the numbers of merged pages.
pub(in crate::shard) const MERGED: u64 = 1 << 63;

/// A series, and its source, slot and ref.
pub(in crate::shard) type PlacedSeries = (Labels, (u32, u32, u64));

/// Pages of a group that wait for a merge.
#[derive(Clone, Copy, Debug, Default)]
struct Waiting {
    small: u32,
    late: u32,
}

/// What background work knows between steps.
#[derive(Debug, Default)]
pub(in crate::shard) struct Position {
    /// Whether the pages of live days were looked through since the start.
    looked: bool,
    waiting: BTreeMap<(i64, u32, u32), Waiting>,
    pub(super) files: FileWork,
}

impl Position {
    /// Takes note of a page that a flush wrote.
    pub(in crate::shard) fn add(&mut self, key: &PageKey) {
        let waiting = self.waiting.entry((key.day, key.source, key.group)).or_default();
        if key.late {
            waiting.late += 1;
        } else {
            waiting.small += 1;
        }
    }
}

impl Shard {
    /// Does a piece of background work of about `max_bytes`: merges small pages, seals the index of ended days, drops
    /// what lies before the retention floor. One at a time.
    pub fn merge_step(&self, max_bytes: u64) -> Result<MergeProgress, StorageError> {
        let mut position = self.merging.lock();
        if self.state.read().broken.is_some() || self.files.is_removed.load(Ordering::SeqCst) {
            // The records and files are no longer those that this state describes.
            return Ok(MergeProgress::default());
        }
        self.seal_closed(usize::MAX, true);
        self.state.write().head.exemplars.trim();
        std::mem::take(&mut *self.fresh_pages.lock()).iter().for_each(|key| position.add(key));
        self.drop_expired(self.floor(), &mut position)?;

        let progress = self.compact_step(&mut position, max_bytes);
        // Also after a failure, which may be for lack of the space that this frees.
        if position.files.day().is_none() {
            self.remove_unused_files(&mut position.files)?;
        }
        progress
    }

    fn compact_step(&self, position: &mut Position, max_bytes: u64) -> Result<MergeProgress, StorageError> {
        let mut progress = MergeProgress::default();
        if !position.looked {
            self.look_through(position)?;
            position.looked = true;
        }
        // A day that is still being imported would be compacted and sealed again after each flush.
        let mut days: BTreeSet<i64> = position.waiting.keys().map(|(day, ..)| *day).collect();
        days.extend(self.days.live());
        days.retain(|day| self.is_complete(*day));
        let writes_files = self.compaction.writes_day_files.load(Ordering::Relaxed);
        let mut for_files: BTreeSet<i64> = position.files.day().into_iter().collect();
        for_files.extend(days.iter().filter(|day| writes_files && !position.files.is_postponed(**day)));
        days.retain(|day| !for_files.contains(day));
        let is_over = |day: i64| days.contains(&day);
        let ready: Vec<(i64, u32, u32)> = position
            .waiting
            .iter()
            .filter(|((day, ..), _)| !for_files.contains(day))
            .filter(|((day, ..), w)| {
                w.small >= ENOUGH || w.late >= ENOUGH || is_over(*day) && (w.small >= 2 || w.late >= 1)
            })
            .map(|(group, _)| *group)
            .collect();
        for group in ready {
            if progress.read_bytes > max_bytes {
                progress.more = true;
                return Ok(progress);
            }
            position.waiting.remove(&group);
            self.merge_group(group, is_over(group.0), &mut progress)?;
        }
        let live = self.days.live();
        for day in live {
            if is_over(day) && !is_in_memory(&self.state.read().head, day) {
                self.seal_day(day)?;
                position.waiting.retain(|(d, ..), _| *d != day);
                progress.more = true;
                return Ok(progress);
            }
        }
        progress.more = writes_files && self.file_step(&mut position.files, max_bytes);
        if position.files.day().is_none() {
            for_files.retain(|day| !self.days.get(*day).has_pages);
            position.waiting.retain(|(day, ..), _| !for_files.contains(day));
            progress.more |= self.forget_series()?;
            self.remove_retired_sources()?;
        }
        Ok(progress)
    }

    /// Whether a day is over and quiet by the shard's clock.
    pub(super) fn is_complete(&self, day: i64) -> bool {
        let head = &self.state.read().head;
        head.is_complete(day, self.config.late_window_ms, head.clock)
    }

    /// Drops the days that lie wholly before the floor.
    fn drop_expired(&self, floor: i64, position: &mut Position) -> Result<(), StorageError> {
        let expired: Vec<i64> = self.days.known.read().range(..day_of(floor)).map(|(day, _)| *day).collect();
        for day in expired {
            let from = keys::day(day, self.id);
            let until = crate::kv::prefix_end(&from).unwrap_or_else(|| vec![0xff; 10]);
            self.kv.drop_range(Family::Pages, &from, &until)?;
            self.kv.drop_range(Family::Index, &from, &until)?;
            self.days.remove(day);
            position.files.forget(day);
            self.spans().forget(day);
            self.forget_page_indexes(|of| of == day);
            position.waiting.retain(|(d, ..), _| *d != day);
        }
        Ok(())
    }

    /// Counts the small pages of live days and notes the spans of all: after a start nobody else knows them.
    fn look_through(&self, position: &mut Position) -> Result<(), StorageError> {
        let (live, spans) = (self.days.live(), self.spans());
        position.waiting.clear();
        for day in live {
            scan_prefix(&*self.kv, Family::Pages, &keys::day(day, self.id), |key, value| {
                if let Some(key) = PageKey::decode(key) {
                    spans.add(&key);
                    // Damage is left to the readers that need the page.
                    let rows = PageReader::open(value).map_or(usize::MAX, |page| longest(&page));
                    if key.late || rows < SMALL_ROWS {
                        position.add(&key);
                    }
                }
                Ok(())
            })?;
            spans.set_known(day);
        }
        Ok(())
    }

    /// Merges the small and the late pages of a group of a day, and the large ones that late pages overlap.
    fn merge_group(
        &self,
        (day, source, group): (i64, u32, u32),
        all_late: bool,
        progress: &mut MergeProgress,
    ) -> Result<(), StorageError> {
        let mut pages: Vec<(PageKey, PageReader<Vec<u8>>)> = Vec::new();
        let mut damaged = None;
        scan_prefix(&*self.kv, Family::Pages, &keys::group(day, self.id, source, group), |key, value| {
            let Some(key) = PageKey::decode(key) else { return Ok(()) };
            match PageReader::open(value.to_vec()) {
                Ok(page) => pages.push((key, page)),
                Err(e) => damaged = Some(self.damaged(&key.name(), e.to_string())),
            }
            Ok(())
        })?;
        if let Some(error) = damaged {
            // A group with a damaged page is left as it is: what stands where must stay told.
            tracing::error!(shard = %self.id, %error, "corrupt page; skipping compaction of its neighbors");
            return Ok(());
        }
        let late: Vec<TimeRange> = pages
            .iter()
            .filter(|(key, _)| key.late)
            .map(|(key, _)| TimeRange::closed(key.min_time, key.max_time))
            .collect();
        let with_late = !late.is_empty() && (all_late || late.len() >= ENOUGH as usize);
        pages.retain(|(key, page)| {
            if key.late {
                return with_late;
            }
            longest(page) < SMALL_ROWS || with_late && late.iter().any(|range| page.overlaps(*range))
        });
        if pages.len() < 2 && !with_late {
            return Ok(());
        }
        pages.sort_by_key(|(key, page)| (key.late, page.meta().sequence, key.min_time));
        let Some(masks) = self.masks((day, source), &pages)? else { return Ok(()) };
        let inputs: Vec<MergeInput<'_, Vec<u8>>> =
            pages.iter().zip(&masks).map(|((_, page), masks)| MergeInput { page, masks }).collect();
        let mut batch = Batch::default();
        for (key, page) in &pages {
            progress.read_bytes += page.bytes().len() as u64;
            batch.delete(Family::Pages, key.encode());
        }
        let is_late = pages.iter().all(|(key, _)| key.late);
        // Of their own, so that a flush that is tried again, with pages that were merged meanwhile, replaces nothing.
        let number =
            pages.iter().filter(|(k, _)| k.late == is_late).map(|(k, _)| k.number).min().unwrap_or(0)
                | MERGED;
        let (mut written, spans) = (0, self.spans());
        let merged = merge(&inputs, TARGET_ROWS, |bytes, summary| {
            let key = PageKey {
                day,
                shard: self.id.0,
                source,
                group,
                late: is_late,
                min_time: summary.min_time,
                max_time: summary.max_time,
                number,
            };
            spans.add(&key);
            written += bytes.len() as u64;
            batch.put(Family::Pages, key.encode(), bytes);
        });
        merged.map_err(|e| {
            self.damaged(&format!("pages of source {source}, group {group}, day {day}"), e.to_string())
        })?;
        progress.written_bytes += written;
        self.metrics.merged_bytes.inc_by(written);
        self.kv.write(batch)
    }

    /// What deletions take out of each page; `None` when a series of it is nowhere known.
    fn masks(
        &self,
        (day, source): (i64, u32),
        pages: &[(PageKey, PageReader<Vec<u8>>)],
    ) -> Result<Option<Vec<Vec<Mask>>>, StorageError> {
        let tombstones = Arc::clone(&self.state.read().head.tombstones);
        if tombstones.is_empty() {
            return Ok(Some(vec![Vec::new(); pages.len()]));
        }
        let mut forgotten = None;
        let mut all = Vec::with_capacity(pages.len());
        for (_, page) in pages {
            match self.masks_of_page((day, source), page, &tombstones, &mut forgotten)? {
                Some(masks) => all.push(masks),
                None => return Ok(None),
            }
        }
        Ok(Some(all))
    }

    /// Seals a day without a file, by an index of each series that has a sample on one of its pages.
    fn seal_day(&self, day: i64) -> Result<(), StorageError> {
        let mut places: Vec<(u32, u32)> = Vec::new();
        scan_prefix(&*self.kv, Family::Pages, &keys::day(day, self.id), |key, value| {
            let Some(key) = PageKey::decode(key) else { return Ok(()) };
            match PageReader::open(value) {
                Ok(page) => places.extend(page.series().map(|s| (key.source, s.slot))),
                // Its series stay findable where they have other pages; readers of this one are told.
                Err(e) => {
                    let error = self.damaged(&key.name(), e.to_string());
                    tracing::error!(shard = %self.id, %error, "corrupt page while sealing an index");
                }
            }
            Ok(())
        })?;
        places.sort_unstable();
        places.dedup();
        let mut by_tenant: BTreeMap<u32, Vec<PlacedSeries>> = BTreeMap::new();
        let mut unknown: HashSet<(u32, u32)> = HashSet::new();
        for part in places.chunks(CHUNK) {
            let state = self.state.read();
            for (source, slot) in part {
                match series_of(&state.head, *source, *slot) {
                    Some((tenant, labels, reference)) => {
                        by_tenant.entry(tenant).or_default().push((labels, (*source, *slot, reference)));
                    }
                    None => {
                        unknown.insert((*source, *slot));
                    }
                }
            }
        }
        if !unknown.is_empty() {
            // They are no longer in the head: the index that the day had before names them.
            for tenant in 0..self.state.read().head.tenants.len() as u32 {
                self.each_of_day(day, tenant, |labels, place| {
                    if unknown.contains(&(place.0, place.1)) {
                        by_tenant.entry(tenant).or_default().push((labels, place));
                    }
                })?;
            }
        }
        let mut batch = Batch::default();
        for (tenant, series) in by_tenant {
            put_index(self.id, day, tenant, series, &mut batch)?;
        }
        // It names all that the index before it named, so it may stand before the day is marked.
        self.kv.write(batch)?;
        self.forget_page_indexes(|of| of == day);
        // A flush that adds pages to the day meanwhile makes it live again: it is held off until the day is marked.
        let _no_flush = self.flushing.lock();
        if self.day_has_other_pages(day, &places)? {
            return Ok(());
        }
        {
            // Nor may apply bring rows of the day between the look and the mark.
            let state = self.state.read();
            if is_in_memory(&state.head, day) {
                return Ok(());
            }
            self.days.set_sealed(day);
            state.spans.forget(day);
        }
        let mut batch = Batch::default();
        let mark = |part| keys::index(day, self.id, SEAL_TENANT, part);
        batch.put(Family::Index, mark(PART_SEALED), seal_record(1, b"sealed"));
        batch.delete(Family::Index, mark(PART_REVIVED));
        self.kv.write(batch)
    }

    /// Whether a flush has added a series to the day since `places` (ascending) was gathered in this step.
    fn day_has_other_pages(&self, day: i64, places: &[(u32, u32)]) -> Result<bool, StorageError> {
        let fresh: Vec<PageKey> =
            self.fresh_pages.lock().iter().filter(|key| key.day == day).copied().collect();
        for key in fresh {
            let Some(bytes) = self.kv.get(Family::Pages, &key.encode())? else { return Ok(true) };
            let is_new = |slot| places.binary_search(&(key.source, slot)).is_err();
            if PageReader::open(bytes).is_ok_and(|page| page.series().any(|series| is_new(series.slot))) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Puts the index of a day and tenant into `batch`: of `series`, which it sorts.
pub(in crate::shard) fn put_index(
    shard: ShardId,
    day: i64,
    tenant: u32,
    mut series: Vec<PlacedSeries>,
    batch: &mut Batch,
) -> Result<(), StorageError> {
    series.sort_by(|(a, pa), (b, pb)| {
        (pa.0, a.metric_name(), a).cmp(&(pb.0, b.metric_name(), b)).then(pa.1.cmp(&pb.1))
    });
    let mut index = MemIndex::new();
    for (ordinal, (labels, _)) in (0..).zip(&series) {
        index.insert(ordinal, labels);
    }
    let mut bytes = Vec::new();
    let name = || format!("index of day {day}, tenant {tenant}");
    index.seal(&mut bytes).map_err(|e| StorageError::corrupt(name(), e.to_string()))?;
    let places: Vec<(u32, u32, u64)> = series.into_iter().map(|(_, place)| place).collect();
    batch.put(Family::Index, keys::index(day, shard, tenant, PART_INDEX), bytes);
    batch.put(Family::Index, keys::index(day, shard, tenant, PART_PLACES), places_record(&places));
    Ok(())
}

/// Whether samples of the day are not in pages of the database yet.
pub(in crate::shard) fn is_in_memory(head: &Head, day: i64) -> bool {
    let range = day.saturating_mul(DAY_MS)..=day.saturating_mul(DAY_MS).saturating_add(DAY_MS - 1);
    let overlaps = |first: i64, last: i64| first <= *range.end() && last >= *range.start();
    head.sources.iter().any(|source| {
        source.tile.as_ref().is_some_and(|t| {
            t.time_range().is_some_and(|(first, last)| overlaps(first, last)) && t.days().contains(&day)
        }) || source.sealed.iter().any(|p| p.day == day)
            || source.closed.iter().any(|c| c.tile.days().contains(&day))
            || source.late.iter().flat_map(|l| l.all()).any(|s| range.contains(&s.timestamp))
    })
}

pub(super) fn series_of(head: &Head, source: u32, slot: u32) -> Option<(u32, Labels, u64)> {
    let sid = head.sources.get(source)?.slots.get(slot as usize)?.series;
    (sid != NO_SERIES).then(|| (head.series.tenant(sid), head.labels(sid), head.series.reference(sid)))
}

fn longest<B: AsRef<[u8]>>(page: &PageReader<B>) -> usize {
    page.series().map(|s| s.rows).max().unwrap_or(0)
}
