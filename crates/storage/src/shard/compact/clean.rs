//! Removes deleted samples from disk: rewrites the pages and day files that still hold some, and drops deletions that no longer match any
//! page. Like all background work, this is not part of the replicated state.

use std::collections::BTreeSet;
use std::sync::Arc;

use hashbrown::HashMap;

use super::merge::{MERGED, TARGET_ROWS};
use crate::StorageError;
use crate::day_file::DayFile;
use crate::head::Tombstone;
use crate::head::source::NO_SERIES;
use crate::kv::{Batch, Family, scan_prefix};
use crate::page::{Mask, MergeInput, PageReader, merge};
use crate::shard::keys::{self, PageKey, StateKind};
use crate::shard::read::pick::{overlaps, times_of};
use crate::shard::{CleanupStats, Shard};

/// Refs of series that are no longer in the head, by source and slot.
pub(in crate::shard) type EvictedRefs = HashMap<(u32, u32), u64>;

impl Shard {
    /// Writes the pages that hold samples of deletions that are durable anew without them, and forgets those deletions.
    /// What is deleted and lies in memory waits for a flush and another call. A damaged page is left as it is, and with
    /// it the deletions. One at a time, and not beside merges.
    pub fn clean_deleted(&self) -> Result<CleanupStats, StorageError> {
        let mut position = self.merging.lock();
        let mut done = CleanupStats::default();
        let durable = self.durable.lock().0;
        let known = Arc::clone(&self.state.read().head.tombstones);
        let known: Vec<Tombstone> = known.iter().filter(|t| t.index <= durable).cloned().collect();
        if known.is_empty() {
            return Ok(done);
        }
        // It may have begun before these deletions.
        position.files.abandon();
        let mut days = self.data_days();
        days.retain(|day| known.iter().any(|tombstone| overlaps(tombstone.range, times_of(*day))));
        // Replacements can come every minute. They must not cost a pass over the whole day, and nobody needs their old values erased.
        let is_erasing = !known.iter().all(Tombstone::is_replacement);
        let sources = if is_erasing { None } else { self.sources_of(&known) };
        let mut rewritten: BTreeSet<i64> = BTreeSet::new();
        for day in days {
            let stored = self.days.get(day);
            if let Some(file) = stored.file {
                self.clean_file(&file, &mut done)?;
            }
            if stored.has_pages && self.clean_day(day, sources.as_ref(), &known, &mut done)? && is_erasing {
                rewritten.insert(day);
                self.prune_index(day)?;
            }
        }
        self.remove_unused_files(&mut position.files)?;
        self.compaction.reclaim(&*self.kv, 0)?;
        // The old pages are in the database's files until these are written anew. Where that fails, the deletions stay: they
        // have it tried again, and whoever asked is told.
        rewritten.extend(self.uncompacted.lock().iter());
        for day in rewritten {
            self.uncompacted.lock().insert(day);
            let from = keys::day(day, self.id);
            if let Some(until) = crate::kv::prefix_end(&from) {
                self.kv.compact(Family::Pages, &from, &until)?;
            }
            self.uncompacted.lock().remove(&day);
        }
        if done.left == 0 {
            self.forget_deletions(&known)?;
            done.deletions = known.len() as u64;
        }
        Ok(done)
    }

    fn clean_file(&self, file: &Arc<DayFile>, done: &mut CleanupStats) -> Result<(), StorageError> {
        let Some(rewrite) = self.begin_cleaning(file)? else { return Ok(()) };
        rewrite.step(self, u64::MAX)?;
        let size = self.days.get(file.day).file.map_or(0, |new| new.record.id.size);
        done.pages += 1;
        done.freed_bytes += file.record.id.size.saturating_sub(size);
        Ok(())
    }

    /// The sources of the series of `tombstones`, if all of them are in the head.
    fn sources_of(&self, tombstones: &[Tombstone]) -> Option<BTreeSet<u32>> {
        let series = &self.state.read().head.series;
        let refs = tombstones.iter().flat_map(Tombstone::series_refs);
        refs.map(|reference| Some(series.place(series.by_any_ref(*reference)?).0)).collect()
    }

    /// Cleans the pages that a day has of `sources`, or of all. Returns whether any was rewritten.
    fn clean_day(
        &self,
        day: i64,
        sources: Option<&BTreeSet<u32>>,
        known: &[Tombstone],
        done: &mut CleanupStats,
    ) -> Result<bool, StorageError> {
        let mut found: Vec<PageKey> = Vec::new();
        let overlaps = |key: &PageKey| {
            known.iter().any(|t| key.max_time > t.range.after && key.min_time <= t.range.until)
        };
        let prefixes = match sources {
            Some(sources) => sources.iter().map(|source| keys::source(day, self.id, *source)).collect(),
            None => vec![keys::day(day, self.id)],
        };
        for prefix in prefixes {
            scan_prefix(&*self.kv, Family::Pages, &prefix, |key, _| {
                found.extend(PageKey::decode(key).filter(overlaps));
                Ok(())
            })?;
        }
        let mut forgotten: Option<EvictedRefs> = None;
        let mut any = false;
        for key in found {
            let Some(bytes) = self.kv.get(Family::Pages, &key.encode())? else { continue };
            let page = match PageReader::open(bytes) {
                Ok(page) => page,
                Err(error) => {
                    let error = self.damaged(&key.name(), error.to_string());
                    tracing::error!(shard = %self.id, %error, "corrupt page; its deleted samples stay on disk");
                    done.left += 1;
                    continue;
                }
            };
            let Some(masks) = self.masks_of_page((day, key.source), &page, known, &mut forgotten)? else {
                done.left += 1;
                continue;
            };
            if !masks.is_empty() {
                self.rewrite(&key, &page, &masks, done)?;
                any = true;
            }
        }
        Ok(any)
    }

    /// What the deletions take out of a page; `None` when a series of it is nowhere known.
    pub(in crate::shard) fn masks_of_page(
        &self,
        (day, source): (i64, u32),
        page: &PageReader<Vec<u8>>,
        known: &[Tombstone],
        forgotten: &mut Option<EvictedRefs>,
    ) -> Result<Option<Vec<Mask>>, StorageError> {
        let in_head: Vec<Option<u64>> = {
            let head = &self.state.read().head;
            let slots = head.sources.get(source).map_or(&[][..], |source| &source.slots);
            let known =
                |slot: u32| slots.get(slot as usize).map(|s| s.series).filter(|sid| *sid != NO_SERIES);
            page.series().map(|series| Some(head.series.reference(known(series.slot)?))).collect()
        };
        let mut masks = Vec::new();
        for (series, in_head) in page.series().zip(in_head) {
            let reference = match in_head {
                Some(reference) => Some(reference),
                None => {
                    if forgotten.is_none() {
                        *forgotten = Some(self.forgotten_of(day)?);
                    }
                    forgotten.as_ref().and_then(|all| all.get(&(source, series.slot)).copied())
                }
            };
            let Some(reference) = reference else { return Ok(None) };
            for tombstone in known {
                if page.meta().last_sequence.0 <= tombstone.index
                    && page.overlaps(tombstone.range)
                    && tombstone.refs.binary_search(&reference).is_ok()
                {
                    masks.push(Mask { slot: series.slot, range: tombstone.range });
                }
            }
        }
        Ok(Some(masks))
    }

    /// The series of the sealed indexes of a day.
    fn forgotten_of(&self, day: i64) -> Result<EvictedRefs, StorageError> {
        let n_tenants = self.state.read().head.tenants.len() as u32;
        let mut all = EvictedRefs::new();
        for tenant in 0..n_tenants {
            let Some(sealed) = self.page_index(day, tenant)? else { continue };
            all.extend(
                sealed.locations.iter().map(|(source, slot, reference)| ((*source, *slot), *reference)),
            );
        }
        Ok(all)
    }

    fn rewrite(
        &self,
        key: &PageKey,
        page: &PageReader<Vec<u8>>,
        masks: &[Mask],
        done: &mut CleanupStats,
    ) -> Result<(), StorageError> {
        let mut pages: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
        let rewritten = merge(&[MergeInput { page, masks }], TARGET_ROWS, |bytes, summary| {
            let (min_time, max_time) = (summary.min_time, summary.max_time);
            let new = PageKey { min_time, max_time, number: key.number | MERGED, ..*key };
            pages.push((new.encode(), bytes));
        });
        rewritten.map_err(|e| self.damaged(&key.name(), e.to_string()))?;
        let own = key.encode();
        let mut batch = Batch::default();
        batch.delete(Family::Pages, own.clone());
        let mut written = 0;
        for (new, bytes) in pages {
            if new != own && self.kv.get(Family::Pages, &new)?.is_some() {
                // Pages of one flush share their number: this one becomes another's namesake and stays as it is.
                done.left += 1;
                return Ok(());
            }
            written += bytes.len() as u64;
            batch.put(Family::Pages, new, bytes);
        }
        done.pages += 1;
        done.freed_bytes += (page.bytes().len() as u64).saturating_sub(written);
        self.metrics.merged_bytes.inc_by(written);
        self.kv.write(batch)
    }

    fn forget_deletions(&self, gone: &[Tombstone]) -> Result<(), StorageError> {
        // A flush under way would put their records back.
        let _no_flush = self.flushing.lock();
        let indexes: BTreeSet<u64> = gone.iter().map(|t| t.index).collect();
        let mut batch = Batch::default();
        for index in &indexes {
            batch.delete(Family::State, keys::state64(self.id, StateKind::Tombstone, *index));
        }
        self.kv.write(batch)?;
        Arc::make_mut(&mut self.state.write().head.tombstones).retain(|t| !indexes.contains(&t.index));
        Ok(())
    }
}
