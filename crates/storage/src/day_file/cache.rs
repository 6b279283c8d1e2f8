//! The node's caches for sealed days. Each evicts single entries. Blocks have their own, so that a query over much data
//! does not evict the indexes, which cost more to load.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::metrics::counter::Counter;
use quick_cache::sync::Cache;
use quick_cache::{OptionsBuilder, Weighter};

use super::SeriesLocation;
use crate::StorageError;
use crate::index::{SealedIndex, SeriesIndex as _};
use crate::metrics::Metrics;

/// The memory of an entry besides its value, bytes.
const ENTRY_BYTES: usize = 200;

/// The label index of a day and tenant.
#[derive(Debug)]
pub(crate) struct LoadedIndex {
    pub(crate) index: SealedIndex<Vec<u8>>,
    /// By ordinal. Empty for a day file, whose series table is read in pages.
    pub(crate) locations: Vec<SeriesLocation>,
}

impl LoadedIndex {
    pub(crate) fn with_size(self) -> (Self, usize) {
        let bytes = self.index.memory() + size_of_val(&*self.locations);
        (self, bytes)
    }
}

/// The hash of a file or a [`DayCache::new_owner`], and a part of it. The value of a key never changes.
type PartKey = (u128, u64);
type SizedValue = (Arc<dyn Any + Send + Sync>, usize);

#[derive(Clone)]
struct BySize;

impl Weighter<PartKey, SizedValue> for BySize {
    fn weight(&self, _: &PartKey, (_, bytes): &SizedValue) -> u64 {
        (bytes + ENTRY_BYTES) as u64
    }
}

/// Decoded parts of days.
#[derive(Debug)]
pub(crate) struct PartCache {
    parts: Cache<PartKey, SizedValue, BySize, hashbrown::DefaultHashBuilder>,
    misses: Counter,
}

impl PartCache {
    fn new(bytes: usize, shards: usize, misses: &Counter) -> Self {
        let options = OptionsBuilder::new()
            .shards(shards)
            .weight_capacity(bytes as u64)
            .estimated_items_capacity((bytes >> 14).max(1))
            .build()
            .expect("both capacities are set");
        let (hasher, lifecycle) = Default::default();
        Self { parts: Cache::with_options(options, BySize, hasher, lifecycle), misses: misses.clone() }
    }

    /// The cached value, or the one that `load` returns with its size in bytes.
    pub(crate) fn get_or_load<T: Any + Send + Sync>(
        &self,
        key: PartKey,
        load: impl FnOnce() -> Result<(T, usize), StorageError>,
    ) -> Result<Arc<T>, StorageError> {
        if let Some(found) = self.parts.get(&key).and_then(|(value, _)| value.downcast().ok()) {
            return Ok(found);
        }
        self.misses.inc();
        let (value, bytes) = load()?;
        let value = Arc::new(value);
        self.parts.insert(key, (Arc::clone(&value) as _, bytes));
        Ok(value)
    }
}

#[derive(Debug)]
pub(crate) struct DayCache {
    /// Label indexes and the directories of files.
    pub(crate) indexes: PartCache,
    /// Blocks of samples, pages of series tables, and the series that selectors match.
    pub(crate) blocks: PartCache,
    owners: AtomicU64,
}

impl DayCache {
    pub(crate) fn new(index_bytes: usize, block_bytes: usize, metrics: &Metrics) -> Arc<Self> {
        Arc::new(Self {
            // An entry must fit into one shard of the cache.
            indexes: PartCache::new(index_bytes, 1, &metrics.index_cache_misses),
            blocks: PartCache::new(block_bytes, 8, &metrics.block_cache_misses),
            owners: AtomicU64::new(0),
        })
    }

    /// A key for indexes in the database, which have no hash.
    pub(crate) fn new_owner(&self) -> u128 {
        self.owners.fetch_add(1, Ordering::Relaxed).into()
    }

    /// Frees what is cached of files or indexes that no longer exist.
    pub(crate) fn forget(&self, owners: &[u128]) {
        for cache in [&self.indexes, &self.blocks].into_iter().filter(|_| !owners.is_empty()) {
            cache.parts.retain(|(owner, _), _| !owners.contains(owner));
        }
    }

    /// The memory in use, bytes.
    pub(crate) fn memory(&self) -> u64 {
        self.indexes.parts.weight() + self.blocks.parts.weight()
    }
}
