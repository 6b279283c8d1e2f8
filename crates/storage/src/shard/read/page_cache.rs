//! Access to a group's stored pages through a cache that all shards of a node share.
//!
//! A query for one series of each target spends most of its time finding, verifying and opening pages of 64 series.
//! Dashboards and rules repeat such queries, so the pages stay open until their shard's day is written to. If only a few
//! series of a group are selected, only those are cached: allocating memory for the others would take longer than reading
//! their bytes.

use std::sync::Arc;

use model::seam::QueryBudget;
use model::{Failure, TimeRange};
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::spans::{Spans, Start};
use crate::StorageError;
use crate::kv::{Cursor, Family};
use crate::page::{PageReader, SharedPage};
use crate::shard::Shard;
use crate::shard::keys::{self, PageKey};

/// About the memory of a group's pages of an hour, bytes.
const USUAL_BYTES: usize = 16 << 10;
/// The most series of a group that are kept without the others.
const FEW: u32 = 16;
/// The slots of a whole group.
const ALL: u64 = u64::MAX;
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
    /// The bits of the slots whose series they have.
    slots: u64,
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
pub(in crate::shard) struct StoredPages<'a> {
    shard: &'a Shard,
    spans: Arc<Spans>,
    version: u64,
    cursor: Box<dyn Cursor + 'a>,
    /// The prefix of the group that the cursor stands right behind.
    behind: Option<Vec<u8>>,
}

impl<'a> StoredPages<'a> {
    pub(in crate::shard) fn new(shard: &'a Shard, spans: Arc<Spans>) -> Self {
        let version = shard.kv.versions().now();
        // What is read is kept here: in the database's cache it would take as much memory again.
        Self { shard, spans, version, cursor: shard.kv.scan(Family::Pages), behind: None }
    }

    /// Gives `each` the pages of a source's group on `day` that overlap `range`, with at least the series of `slots` (their bits).
    /// Fails where one is damaged or cannot be read.
    pub(in crate::shard) fn visit(
        &mut self,
        (day, group): (i64, (u32, u32)),
        slots: u64,
        range: TimeRange,
        budget: &QueryBudget,
        each: impl FnMut(&SharedPage),
    ) -> Result<(), Failure> {
        let (shard, version) = (self.shard, self.version);
        let (key, prefix) = ((day, shard.id.0, group), keys::group(day, shard.id, group.0, group.1));
        let is_enough = |kept: &Pages| {
            kept.complete.after <= range.after
                && range.until <= kept.complete.until
                && slots & !kept.slots == 0
                && shard.kv.versions().is_unchanged(&prefix, kept.version.min(version))
        };
        let found = match shard.page_cache.0.get(&key) {
            Some(kept) if is_enough(&kept) => kept,
            kept => {
                let Start { min_time: Some(first), passed } = self.spans.start(day, group.0, range.after)
                else {
                    return Ok(());
                };
                budget.may_wait()?;
                let slots = to_keep(slots, kept.map(|kept| kept.slots));
                let read = Arc::new(self.read(prefix, (first, passed), slots, range)?);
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

    /// Reads the pages of the group with that `prefix` which begin at `first` or later; the others end by `passed`.
    fn read(
        &mut self,
        prefix: Vec<u8>,
        (first, passed): (i64, i64),
        slots: u64,
        range: TimeRange,
    ) -> Result<Pages, StorageError> {
        let (mut pages, mut complete) = (Vec::new(), TimeRange { after: passed, until: i64::MAX });
        // A seek takes longer than a small group does, and the cursor often stands at the next one that is wanted.
        let from = keys::pages_from(&prefix, false, first);
        let is_ahead = self.behind.take().is_some_and(|behind| behind < prefix);
        if !is_ahead || self.cursor.entry().is_some_and(|(key, _)| key < &from[..]) {
            self.cursor.seek(&from);
        }
        while let Some((key, value)) = self.cursor.entry().filter(|(key, _)| key.starts_with(&prefix)) {
            let Some(place) = PageKey::decode(key) else {
                return Err(self.shard.damaged("page key", format!("{key:02x?}")));
            };
            if place.max_time <= range.after {
                complete.after = complete.after.max(place.max_time);
            } else if place.min_time > range.until {
                complete.until = complete.until.min(place.min_time - 1);
                if !place.late {
                    self.cursor.seek(&keys::pages_from(&prefix, true, first));
                    continue;
                }
            } else {
                let page = match slots {
                    ALL => PageReader::open(Arc::from(value)),
                    _ => PageReader::open(value).and_then(|page| page.excerpt(slots)),
                };
                pages.push(Arc::new(page.map_err(|e| self.shard.damaged(&place.name(), e.to_string()))?));
            }
            self.cursor.advance();
        }
        self.cursor.check()?;
        self.behind = Some(prefix);
        let memory = ENTRY_BYTES + pages.iter().map(|page| page.memory()).sum::<usize>();
        Ok(Pages { version: self.version, complete, slots, pages, memory })
    }
}

/// The slots to keep of a group of which these are `wanted`, and those were `kept` so far. All once a query wants others than the
/// one before: the panels of a dashboard would else each read the group anew.
fn to_keep(wanted: u64, kept: Option<u64>) -> u64 {
    let slots = kept.unwrap_or(wanted);
    if wanted & !slots == 0 && slots.count_ones() <= FEW { slots } else { ALL }
}
