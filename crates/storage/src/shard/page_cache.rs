//! The stored pages of a group, by way of a cache that the shards of a node share.
//!
//! A query that wants one series of each target spends most of its time on finding, verifying and opening pages of 64 series.
//! Dashboards and rules ask for the same ones again and again, so they are kept open until their shard's day is written.

use std::sync::Arc;

use model::seam::QueryBudget;
use model::{Failure, TimeRange};
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::Shard;
use super::keys::{self, PageKey};
use crate::StorageError;
use crate::kv::{Cursor, Family};
use crate::page::{PageReader, SharedPage};

/// About the memory of a group's pages of an hour, bytes.
const USUAL_BYTES: usize = 16 << 10;
/// Memory of an entry without pages, bytes.
const ENTRY_BYTES: usize = 200;

/// What it costs to read a series of a page, in samples.
const PAGE_WORK: u64 = 64;

/// Day, shard, and source with group.
type Key = (i64, u32, (u32, u32));

/// Open pages.
#[derive(Debug)]
pub(crate) struct PageCache(Cache<Key, Arc<Pages>, ByMemory, hashbrown::DefaultHashBuilder>);

/// Pages of a group and a day.
#[derive(Debug)]
struct Pages {
    /// Of the store before they were read.
    version: u64,
    /// No other page has samples in it.
    complete: TimeRange,
    pages: Vec<SharedPage>,
    memory: usize,
}

#[derive(Clone)]
struct ByMemory;

impl<K> Weighter<K, Arc<Pages>> for ByMemory {
    fn weight(&self, _: &K, pages: &Arc<Pages>) -> u64 {
        pages.memory as u64
    }
}

impl PageCache {
    /// One that takes at most `bytes` of memory.
    pub(crate) fn new(bytes: usize) -> Arc<Self> {
        let (hasher, lifecycle) = Default::default();
        Arc::new(Self(Cache::with(bytes / USUAL_BYTES, bytes as u64, ByMemory, hasher, lifecycle)))
    }

    /// The memory in use, bytes.
    pub(crate) fn memory(&self) -> u64 {
        self.0.weight()
    }
}

/// The stored pages of a shard as they were when this was made.
pub(super) struct StoredPages<'a> {
    shard: &'a Shard,
    version: u64,
    cursor: Box<dyn Cursor + 'a>,
    is_positioned: bool,
}

impl<'a> StoredPages<'a> {
    pub(super) fn new(shard: &'a Shard) -> Self {
        let version = shard.kv.versions().now();
        // What is read is kept here: in the database's cache it would take as much memory again.
        Self { shard, version, cursor: shard.kv.scan(Family::Pages), is_positioned: false }
    }

    /// Gives `each` the pages of a source's group on `day` that overlap `range`. Fails where one is damaged or cannot be read.
    pub(super) fn visit(
        &mut self,
        day: i64,
        group: (u32, u32),
        range: TimeRange,
        budget: &QueryBudget,
        each: impl FnMut(&SharedPage),
    ) -> Result<(), Failure> {
        let (shard, version) = (self.shard, self.version);
        let (key, prefix) = ((day, shard.id.0, group), keys::group(day, shard.id, group.0, group.1));
        let is_enough = |kept: &Arc<Pages>| {
            kept.complete.after <= range.after
                && range.until <= kept.complete.until
                && shard.kv.versions().is_unchanged(&prefix, kept.version.min(version))
        };
        let found = match shard.page_cache.0.get(&key).filter(is_enough) {
            Some(kept) => kept,
            None => {
                budget.may_wait()?;
                let read = Arc::new(self.read(&prefix, range)?);
                shard.page_cache.0.insert(key, Arc::clone(&read));
                read
            }
        };
        // Counted first, so that their cache misses overlap.
        let wanted = found.pages.iter().filter(|page| page.overlaps(range));
        budget.spend(PAGE_WORK * wanted.clone().count() as u64)?;
        wanted.for_each(each);
        Ok(())
    }

    fn read(&mut self, prefix: &[u8], range: TimeRange) -> Result<Pages, StorageError> {
        let (mut pages, mut complete) = (Vec::new(), TimeRange { after: i64::MIN, until: i64::MAX });
        // Behind the pages of a group the cursor stands at the first one of the next.
        let was_positioned = std::mem::take(&mut self.is_positioned);
        if !(was_positioned && self.cursor.entry().is_some_and(|(key, _)| key.starts_with(prefix))) {
            self.cursor.seek(prefix);
        }
        while let Some((key, value)) = self.cursor.entry().filter(|(key, _)| key.starts_with(prefix)) {
            let Some(place) = PageKey::decode(key) else {
                return Err(self.shard.damaged("page key", format!("{key:02x?}")));
            };
            if place.max_time <= range.after {
                complete.after = complete.after.max(place.max_time);
            } else if place.min_time > range.until {
                complete.until = complete.until.min(place.min_time - 1);
            } else {
                let page = PageReader::open(Arc::from(value));
                pages.push(Arc::new(page.map_err(|e| self.shard.damaged(&place.name(), e.to_string()))?));
            }
            self.cursor.advance();
        }
        self.cursor.check()?;
        self.is_positioned = true;
        let memory = ENTRY_BYTES + pages.iter().map(|page| page.memory()).sum::<usize>();
        Ok(Pages { version: self.version, complete, pages, memory })
    }
}
