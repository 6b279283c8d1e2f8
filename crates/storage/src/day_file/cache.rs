//! The node's caches for the data of sealed days. Each cache evicts entries individually. Data
//! blocks have a separate cache, so that a large query does not evict the label indexes, which cost
//! more to load.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::metrics::counter::Counter;
use quick_cache::sync::Cache;
use quick_cache::{OptionsBuilder, Weighter};

use crate::StorageError;
use crate::metrics::Metrics;

/// The memory overhead of a cache entry in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 200;

/// A key of the caches for past days' data: a day file's hash (or an id from
/// [`DayCache::new_owner_id`]), and the number of a block or label index within it. The value of a
/// key never changes.
type PartKey = (u128, u64);
type SizedValue = (Arc<dyn Any + Send + Sync>, usize);

#[derive(Clone)]
struct SizeWeighter;

impl Weighter<PartKey, SizedValue> for SizeWeighter {
    fn weight(&self, _: &PartKey, (_, bytes): &SizedValue) -> u64 {
        (bytes + ENTRY_OVERHEAD_BYTES) as u64
    }
}

/// A cache of decoded blocks or indexes of sealed days.
#[derive(Debug)]
pub(crate) struct PartCache {
    parts: Cache<PartKey, SizedValue, SizeWeighter, hashbrown::DefaultHashBuilder>,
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
        Self {
            parts: Cache::with_options(options, SizeWeighter, hasher, lifecycle),
            misses: misses.clone(),
        }
    }

    /// Returns the cached value. On a miss, calls `load`, which returns the value and its size in
    /// bytes.
    pub(crate) fn get_or_load<T: Any + Send + Sync>(
        &self,
        key: PartKey,
        load: impl FnOnce() -> Result<(T, usize), StorageError>,
    ) -> Result<Arc<T>, StorageError> {
        if let Some(cached) = self
            .parts
            .get(&key)
            .and_then(|(value, _)| value.downcast().ok())
        {
            return Ok(cached);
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
    /// The cache of label indexes and of the block directories of day files.
    pub(crate) indexes: PartCache,
    /// The cache of sample blocks, of pages of series tables, and of the series, label names and
    /// label values that selectors match.
    pub(crate) blocks: PartCache,
    /// Counts the bytes of label indexes and series tables that are loaded into the caches.
    pub(crate) loaded_index_bytes: Counter,
    next_owner_id: AtomicU64,
}

impl DayCache {
    pub(crate) fn new(index_bytes: usize, block_bytes: usize, metrics: &Metrics) -> Arc<Self> {
        Arc::new(Self {
            // The index cache is not sharded, because a cache entry must fit into one cache shard.
            indexes: PartCache::new(index_bytes, 1, &metrics.index_cache_misses),
            blocks: PartCache::new(block_bytes, 8, &metrics.block_cache_misses),
            loaded_index_bytes: metrics.loaded_index_bytes.clone(),
            next_owner_id: AtomicU64::new(0),
        })
    }

    /// Returns a unique cache key prefix for label indexes that are stored in the database, and so
    /// have no day file whose hash could serve as the prefix.
    pub(crate) fn new_owner_id(&self) -> u128 {
        self.next_owner_id.fetch_add(1, Ordering::Relaxed).into()
    }

    /// Evicts everything that is cached for the given day files or indexes, which no longer exist.
    pub(crate) fn evict_cached_day_files_and_indexes(&self, owners: &[u128]) {
        for cache in [&self.indexes, &self.blocks]
            .into_iter()
            .filter(|_| !owners.is_empty())
        {
            cache.parts.retain(|(owner, _), _| !owners.contains(owner));
        }
    }

    /// Returns the memory that the index and block caches use, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.indexes.parts.weight() + self.blocks.parts.weight()
    }
}
