//! Access to the stored pages of a page group (64 adjacent series of one target) through a cache
//! that all shards of a node share.
//!
//! A query for one series of each target spends most of its time finding, verifying and opening
//! pages of 64 series. Dashboards and rules repeat such queries, so the pages stay open until their
//! shard's day is written to. If only a few series of a group are selected, only those are cached:
//! allocating memory for the others would take longer than reading their bytes.

use std::sync::Arc;

use model::seam::QueryBudget;
use model::{Failure, TimeRange};
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::spans::{ScanStart, Spans};
use crate::StorageError;
use crate::kv::{Cursor, Family};
use crate::page::{PageReader, SharedPage};
use crate::shard::Shard;
use crate::shard::keys::{self, PageKey};

/// The approximate memory of one hour of pages of a page group (64 series), in bytes.
const TYPICAL_ENTRY_BYTES: usize = 16 << 10;
/// The maximum number of series of a page group (64 series) that are cached without the rest of the
/// group.
const MAX_EXCERPT_SERIES: u32 = 16;
/// The bit mask that selects all 64 series of a page group.
const ALL_SLOTS: u64 = u64::MAX;
/// The memory of a cache entry without pages, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 200;

/// The query cost of reading one series from a page, in samples.
const PAGE_READ_COST: u64 = 64;

/// The key of the page cache: `(day, shard, (source, page group))`. A source is the series of one
/// target, and a page group is 64 of them.
type Key = (i64, u32, (u32, u32));

/// A cache of opened pages, shared by the shards of a node.
#[derive(Debug)]
pub(crate) struct PageCache(
    Cache<Key, Arc<CachedPages>, MemoryWeighter, hashbrown::DefaultHashBuilder>,
);

/// The cached storage pages of one page group (64 adjacent series of one target) on one day.
#[derive(Debug)]
struct CachedPages {
    /// The store's version counter for page writes, taken before these cached pages were read. It
    /// reveals later writes, which make them outdated.
    version: u64,
    /// The time range for which the cache entry is complete: no uncached storage page of the same
    /// series has samples in it.
    covered_range: TimeRange,
    /// The bit mask of the page group's 64 series that the cached pages contain.
    slots: u64,
    pages: Vec<SharedPage>,
    memory_bytes: usize,
}

#[derive(Clone)]
struct MemoryWeighter;

impl<K> Weighter<K, Arc<CachedPages>> for MemoryWeighter {
    fn weight(&self, _: &K, pages: &Arc<CachedPages>) -> u64 {
        pages.memory_bytes as u64
    }
}

impl PageCache {
    /// Creates a cache that uses at most `bytes` of memory.
    pub(crate) fn new(bytes: usize) -> Arc<Self> {
        let (hasher, lifecycle) = Default::default();
        Arc::new(Self(Cache::with(
            bytes / TYPICAL_ENTRY_BYTES,
            bytes as u64,
            MemoryWeighter,
            hasher,
            lifecycle,
        )))
    }

    /// Returns the memory that the page cache uses, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.0.weight()
    }
}

/// A snapshot of a shard's stored pages.
pub(in crate::shard) struct StoredPages<'a> {
    shard: &'a Shard,
    spans: Arc<Spans>,
    version: u64,
    cursor: Box<dyn Cursor + 'a>,
    /// The key prefix of the page group (64 series of one target) whose storage pages the database
    /// cursor has just moved past.
    last_group_prefix: Option<Vec<u8>>,
}

impl<'a> StoredPages<'a> {
    pub(in crate::shard) fn new(shard: &'a Shard, spans: Arc<Spans>) -> Self {
        let version = shard
            .kv
            .storage_page_write_versions()
            .current_page_write_version();
        // Bypass the database's block cache: the pages are cached here, and would otherwise take
        // twice the memory.
        Self {
            shard,
            spans,
            version,
            cursor: shard.kv.open_uncached_cursor(Family::Pages),
            last_group_prefix: None,
        }
    }

    /// Calls `visit` for the pages of a page group (64 series of one target) on `day` that overlap
    /// `range`. They include at least the series in the bit mask `slots`. Fails if a page is
    /// corrupt or unreadable.
    pub(in crate::shard) fn visit_stored_pages_in_range(
        &mut self,
        (day, group): (i64, (u32, u32)),
        slots: u64,
        range: TimeRange,
        budget: &QueryBudget,
        visit: impl FnMut(&SharedPage),
    ) -> Result<(), Failure> {
        let shard = self.shard;
        let version = self.version;
        let key = (day, shard.id.0, group);
        let prefix = keys::page_key_prefix_for_series_group(day, shard.id, group.0, group.1);
        let is_usable = |cached: &CachedPages| {
            cached.covered_range.after <= range.after
                && range.until <= cached.covered_range.until
                && slots & !cached.slots == 0
                && shard
                    .kv
                    .storage_page_write_versions()
                    .is_page_unchanged_since(&prefix, cached.version.min(version))
        };

        let entry = match shard.page_cache.0.get(&key) {
            Some(cached) if is_usable(&cached) => cached,
            cached => {
                let ScanStart {
                    min_time: Some(min_time),
                    skipped_until,
                } = self.spans.find_page_scan_start(day, group.0, range.after)
                else {
                    return Ok(());
                };
                budget.fail_if_blocking_is_forbidden()?;
                let slots =
                    choose_series_mask_for_page_cache(slots, cached.map(|cached| cached.slots));
                let loaded = Arc::new(self.read_page_group_from_database(
                    prefix,
                    (min_time, skipped_until),
                    slots,
                    range,
                )?);
                shard.page_cache.0.insert(key, Arc::clone(&loaded));
                loaded
            }
        };

        // Count the storage pages in a separate pass before visiting them: that pass touches all of
        // them in quick succession, so their CPU cache misses overlap.
        let wanted = entry
            .pages
            .iter()
            .filter(|page| page.overlaps_time_range(range));
        budget.charge_shared_thread_work(PAGE_READ_COST * wanted.clone().count() as u64)?;
        wanted.for_each(visit);
        Ok(())
    }

    /// Reads from the database the storage pages of one page group (64 series of one target) that
    /// have the key `prefix` and begin at `min_time` or later. The caller guarantees that earlier
    /// pages have no samples after `skipped_until`.
    fn read_page_group_from_database(
        &mut self,
        prefix: Vec<u8>,
        (min_time, skipped_until): (i64, i64),
        slots: u64,
        range: TimeRange,
    ) -> Result<CachedPages, StorageError> {
        let mut pages = Vec::new();
        let mut covered_range = TimeRange {
            after: skipped_until,
            until: i64::MAX,
        };

        // Seek only if necessary: a seek takes longer than reading a small page group, and the
        // database cursor is often already at the next wanted group.
        let seek_key = keys::storage_page_seek_key(&prefix, false, min_time);
        let is_ahead = self
            .last_group_prefix
            .take()
            .is_some_and(|last_prefix| last_prefix < prefix);
        if !is_ahead || (self.cursor.current_record()?).is_some_and(|(key, _)| key < &seek_key[..])
        {
            self.cursor.seek(&seek_key);
        }

        while let Some((key, value)) = self.cursor.current_record_with_prefix(&prefix)? {
            let Some(page_key) = PageKey::decode(key) else {
                return Err(self
                    .shard
                    .report_corruption("page key", format!("{key:02x?}")));
            };
            if page_key.max_time <= range.after {
                covered_range.after = covered_range.after.max(page_key.max_time);
            } else if page_key.min_time > range.until {
                covered_range.until = covered_range.until.min(page_key.min_time - 1);
                if !page_key.is_out_of_order {
                    self.cursor
                        .seek(&keys::storage_page_seek_key(&prefix, true, min_time));
                    continue;
                }
            } else {
                let page = match slots {
                    ALL_SLOTS => PageReader::open(Arc::from(value)),
                    _ => PageReader::open(value).and_then(|page| page.copy_selected_series(slots)),
                };
                pages.push(Arc::new(page.map_err(|e| {
                    self.shard
                        .report_corruption(&page_key.format_page_description(), e.to_string())
                })?));
            }
            self.cursor.move_to_next_key();
        }

        self.last_group_prefix = Some(prefix);
        let memory_bytes =
            ENTRY_OVERHEAD_BYTES + pages.iter().map(|page| page.memory_bytes()).sum::<usize>();
        Ok(CachedPages {
            version: self.version,
            covered_range,
            slots,
            pages,
            memory_bytes,
        })
    }
}

/// Returns the bit mask of the series to cache out of a page group (64 series of one target), given
/// the `wanted` ones and those `cached` so far. Once a query wants other series than the previous
/// one, the whole group is cached; otherwise each panel of a dashboard would read the group again.
fn choose_series_mask_for_page_cache(wanted: u64, cached: Option<u64>) -> u64 {
    let slots = cached.unwrap_or(wanted);
    if wanted & !slots == 0 && slots.count_ones() <= MAX_EXCERPT_SERIES {
        slots
    } else {
        ALL_SLOTS
    }
}
