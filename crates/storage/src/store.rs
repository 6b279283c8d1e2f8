//! One node's storage: one database, its shards, the meta group's table.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use model::seam::{HaPairStatus, OrderWarning, StorageStatus};
use model::{ReplicaId, ShardId, TenantId};
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::day_file::DayCache;
use crate::head::exemplars::Budget;
use crate::kv::{Kv, RocksConfig, RocksKv};
use crate::log::Wal;
use crate::metrics::Metrics;
use crate::out_of_order::OutOfOrder;
use crate::shard::{PageCache, Shard, SharedCompaction};
use crate::transfer::{IncomingState, Subject};
use crate::{MetaTable, StatusSum, StorageError};

/// Settings of [`Store::open`].
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// Bytes of samples that are cached for reads: half for pages, half for day files. Default 128 MiB.
    pub cache_bytes: usize,
    /// Bytes of label indexes of sealed days that are cached. Default 128 MiB.
    pub index_cache_bytes: usize,
    /// Threads for the database's compactions. Default 1.
    pub compaction_threads: usize,
    /// Bytes that one column family may hold in memory before it is flushed. Default 32 MiB.
    pub write_buffer_bytes: usize,
    /// Late samples in memory of one shard from which on batches with further ones must wait for a flush, which is due at
    /// half as many. Default 1,000,000.
    pub max_late_samples: usize,
    /// `storage.tsdb.out_of_order_time_window`, ms. Default none: out-of-order samples of any age are accepted.
    pub out_of_order_window_ms: Option<i64>,
    /// `--query.lookback-delta`, ms: a series has continued after a staleness marker if a sample follows within it. Default 5 min.
    pub lookback_ms: i64,
    /// How long after its end a day's index is sealed, ms. Default 2 h.
    pub late_window_ms: i64,
    /// Exemplars that the shards of the node keep together for queries; they share them fairly. Default 100,000.
    pub max_exemplars: usize,
    /// The log that holds the entries: what they made of a shard is stored only once they are on the disk there, since a
    /// state ahead of its log looks as if part of the log had been lost. Default none.
    pub log: Option<Arc<Wal>>,
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            cache_bytes: 128 << 20,
            index_cache_bytes: 128 << 20,
            compaction_threads: 1,
            write_buffer_bytes: 32 << 20,
            max_late_samples: 1_000_000,
            out_of_order_window_ms: None,
            lookback_ms: 300_000,
            late_window_ms: 2 * 3_600_000,
            max_exemplars: 100_000,
            log: None,
        }
    }
}

/// Sizes that are read when they are scraped.
#[derive(Debug)]
struct StoreSizes(Weak<Store>);

impl Collector for StoreSizes {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let Some(store) = self.0.upgrade() else { return Ok(()) };
        let (shared, memory) = (&store.shared, store.kv.memory());
        let days_in_pages = store.open_shards().iter().map(|shard| shard.days_in_pages() as u64).sum();
        for (name, help, value) in [
            (
                "isobar_storage_write_buffer_bytes",
                "Memory used by database writes that are not flushed to files yet",
                memory.write_buffers,
            ),
            (
                "isobar_storage_cache_bytes",
                "Memory used by the read caches",
                memory.cache + shared.page_cache.memory() + shared.day_cache.memory(),
            ),
            ("isobar_storage_day_file_bytes", "Size of the day files", store.day_file_bytes()),
            (
                "isobar_storage_days_in_pages",
                "Days with samples that are not in a day file yet, counted in each shard",
                days_in_pages,
            ),
        ] {
            let gauge = ConstGauge::new(value as f64);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}

/// What the shards of a node share.
#[derive(Clone, Debug)]
pub(crate) struct SharedParts {
    pub(crate) config: StoreConfig,
    pub(crate) metrics: Metrics,
    pub(crate) exemplars: Arc<Budget>,
    pub(crate) page_cache: Arc<PageCache>,
    pub(crate) day_cache: Arc<DayCache>,
    pub(crate) out_of_order: Arc<OutOfOrder>,
    pub(crate) compaction: Arc<SharedCompaction>,
}

/// One node's storage.
#[derive(Debug)]
pub struct Store {
    kv: Arc<dyn Kv>,
    shared: SharedParts,
    meta: MetaTable,
    shards: Mutex<BTreeMap<ShardId, (ReplicaId, Arc<Shard>)>>,
    /// By shard, held while it is loaded or removed. Different shards load in parallel.
    loading: Mutex<BTreeMap<ShardId, Arc<Mutex<()>>>>,
}

impl Store {
    /// Opens (or makes) the database in `dir`, which the caller has locked.
    pub fn open(dir: &Path, config: StoreConfig, registry: &mut Registry) -> Result<Arc<Self>, StorageError> {
        let rocks = RocksConfig {
            // Mostly the indexes of its files: queries bypass this cache.
            cache_bytes: (config.cache_bytes / 8).max(64 << 20),
            write_buffer_bytes: config.write_buffer_bytes,
            compaction_threads: config.compaction_threads,
        };
        Self::with_kv(Arc::new(RocksKv::open(dir, &rocks)?), config, registry)
    }

    /// The same over any key-value store.
    pub fn with_kv(
        kv: Arc<dyn Kv>,
        config: StoreConfig,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, StorageError> {
        // What can fail comes first: whoever opens another store then has each figure once.
        let meta = MetaTable::open(Arc::clone(&kv))?;
        let metrics = Metrics::new(registry);
        let shared = SharedParts {
            page_cache: PageCache::new(config.cache_bytes / 2),
            day_cache: DayCache::new(config.index_cache_bytes, config.cache_bytes / 2, &metrics),
            exemplars: Budget::new(config.max_exemplars),
            out_of_order: Arc::new(OutOfOrder::new(&config, metrics.clone())),
            compaction: Arc::default(),
            config,
            metrics,
        };
        let store = Arc::new(Self { kv, shared, meta, shards: Mutex::default(), loading: Mutex::default() });
        registry.register_collector(Box::new(StoreSizes(Arc::downgrade(&store))));
        Ok(store)
    }

    fn open_shards(&self) -> Vec<Arc<Shard>> {
        self.shards.lock().values().map(|(_, shard)| Arc::clone(shard)).collect()
    }

    fn loading(&self, shard: ShardId) -> Arc<Mutex<()>> {
        Arc::clone(self.loading.lock().entry(shard).or_default())
    }

    /// Seals days into files from now on. Versions before data format 3 cannot read them.
    pub fn enable_day_files(&self) {
        self.shared.compaction.writes_day_files.store(true, Ordering::Relaxed);
    }

    /// Sets the disk space that writing day files may take: `room` bytes, or all `free` ones where that frees space.
    pub fn set_disk_space(&self, room: u64, free: u64) {
        let space = &self.shared.compaction.space;
        space.room.store(room, Ordering::Relaxed);
        space.free.store(free, Ordering::Relaxed);
    }

    /// Whether work that would free disk space has failed for lack of it since the last call.
    pub fn take_space_exhausted(&self) -> bool {
        self.shared.compaction.space.is_exhausted.swap(false, Ordering::Relaxed)
    }

    /// Frees the disk space of the pages that day files have replaced, if there are about `min_bytes`. Blocks.
    pub fn reclaim(&self, min_bytes: u64) -> Result<(), StorageError> {
        self.shared.compaction.reclaim(&*self.kv, min_bytes)
    }

    /// Stages the day files that the local replica of `shard` has, if there is one, so that they are not transferred.
    pub fn stage_day_files(&self, shard: ShardId, incoming: &mut IncomingState) {
        let open = self.shards.lock().get(&shard).map(|(_, handle)| Arc::clone(handle));
        if let Some(Err(error)) = open.map(|handle| handle.stage_day_files(incoming)) {
            tracing::warn!(%shard, %error, "failed to reuse local day files; transferring them");
        }
    }

    /// The replica of `shard` on this node, with its durable state loaded (empty when it is new). The same handle for
    /// the same shard. Fails when the data belongs to another replica id.
    pub fn shard(&self, shard: ShardId, replica: ReplicaId) -> Result<Arc<Shard>, StorageError> {
        let loading = self.loading(shard);
        let _one = loading.lock();
        if let Some((known, handle)) = self.shards.lock().get(&shard) {
            if *known == replica {
                return Ok(Arc::clone(handle));
            }
            return Err(StorageError::Open {
                path: format!("data of shard {shard}"),
                message: format!("it is open as replica {known}, not {replica}"),
            });
        }
        let handle = Arc::new(Shard::open(shard, replica, Arc::clone(&self.kv), self.shared.clone())?);
        self.shards.lock().insert(shard, (replica, Arc::clone(&handle)));
        Ok(handle)
    }

    /// The replicas that are open.
    pub fn open_replicas(&self) -> Vec<(ShardId, ReplicaId)> {
        self.shards.lock().iter().map(|(shard, (replica, _))| (*shard, *replica)).collect()
    }

    /// The replica whose state of the shard is here, open or not.
    pub fn replica_of(&self, shard: ShardId) -> Result<Option<ReplicaId>, StorageError> {
        match self.shards.lock().get(&shard) {
            Some((replica, _)) => Ok(Some(*replica)),
            None => crate::shard::stored_replica(&*self.kv, shard),
        }
    }

    /// Deletes the state that `replica` has of the shard, if it is that one's; durable when it returns, and to be done again
    /// after a crash. Whoever still reads it is told `reason`. Blocks, at its end for as long as writing what lies beside it anew
    /// takes: that gives the space back.
    pub fn remove(&self, shard: ShardId, replica: ReplicaId, reason: &str) -> Result<(), StorageError> {
        let loading = self.loading(shard);
        let one = loading.lock();
        let open = self.shards.lock().get(&shard).cloned();
        let days = match open {
            Some((known, handle)) if known == replica => {
                let days = handle.clear(replica, reason.to_owned())?;
                self.shards.lock().remove(&shard);
                days
            }
            None if crate::shard::stored_replica(&*self.kv, shard)? == Some(replica) => {
                crate::shard::remove(&*self.kv, shard)?
            }
            Some(_) | None => return Ok(()),
        };
        drop(one);
        let ranges = days.iter().flat_map(|day| crate::shard::ranges(shard, *day));
        for (family, from, until) in
            ranges.filter(|(family, from, until)| self.kv.range_bytes(*family, from, until) > 0)
        {
            // What is not given back now is when the database next writes these files anew.
            if let Err(error) = self.kv.compact(family, &from, &until) {
                tracing::warn!(shard = shard.0, %error, "disk space of a deleted shard will be reclaimed later");
                break;
            }
        }
        Ok(())
    }

    /// Replaces the state of what `incoming` is of by what it holds, whether or not the shard is open; a shard's becomes
    /// the state of `replica`. Durable when it returns; to be done again after a crash.
    pub fn install(
        &self,
        subject: Subject,
        replica: ReplicaId,
        incoming: &IncomingState,
    ) -> Result<(), StorageError> {
        match subject {
            Subject::Meta => self.meta.install(incoming),
            Subject::Shard(shard) => {
                let loading = self.loading(shard);
                let _one = loading.lock();
                let open = self.shards.lock().get(&shard).map(|(_, handle)| Arc::clone(handle));
                match open {
                    Some(handle) => handle.install(replica, incoming),
                    None => crate::shard::replace(&*self.kv, shard, replica, incoming),
                }
            }
        }
    }

    /// Sets [`StoreConfig::max_exemplars`] from now on.
    pub fn set_max_exemplars(&self, max: usize) {
        self.shared.exemplars.set_max(max);
    }

    /// Sets [`StoreConfig::out_of_order_window_ms`] from now on.
    pub fn set_out_of_order_window(&self, window_ms: Option<i64>) {
        self.shared.out_of_order.set_window(window_ms);
    }

    /// What the shards here noticed about out-of-order samples while they led.
    pub fn order_warnings(&self) -> Vec<OrderWarning> {
        self.shared.out_of_order.warnings()
    }

    /// The HA pairs that wrote to the shards here while they led.
    pub fn ha_pairs(&self, now_ms: i64) -> Vec<HaPairStatus> {
        self.open_shards().iter().flat_map(|shard| shard.ha_pairs(now_ms)).collect()
    }

    /// The meta group's table.
    pub fn meta(&self) -> &MetaTable {
        &self.meta
    }

    /// Flushes several shards (and the meta table) with one flush of the database: cheaper than one by one.
    pub fn flush(&self, shards: &[Arc<Shard>]) -> Result<(), StorageError> {
        let meta = self.meta.before_flush();
        let mut pending = Vec::with_capacity(shards.len());
        let mut failed = None;
        // In order of ids, so that two callers cannot wait for each other.
        let ordered: BTreeMap<ShardId, &Arc<Shard>> = shards.iter().map(|s| (s.id(), s)).collect();
        for shard in ordered.into_values() {
            match shard.begin_flush() {
                Ok(flush) => pending.extend(flush),
                Err(error) => {
                    failed = Some(error);
                    break;
                }
            }
        }
        let flushed = self.kv.flush();
        if flushed.is_ok() {
            self.meta.after_flush(meta);
        }
        let message = flushed.as_ref().err().map(|e| (e.to_string(), e.is_disk_full()));
        for flush in pending {
            let result = match &message {
                None => Ok(()),
                Some((message, full)) => {
                    Err(StorageError::Io { what: "flush".into(), message: message.clone(), full: *full })
                }
            };
            // The first failure is given below.
            let _ = flush.end(result);
        }
        flushed?;
        failed.map_or(Ok(()), Err)
    }

    /// Figures of one tenant over all shards opened so far, each list cut to `limit`.
    pub fn status(&self, tenant: &TenantId, limit: usize) -> Result<StorageStatus, StorageError> {
        let mut sum = StatusSum::default();
        for shard in self.open_shards() {
            sum.add(&shard.status(tenant)?)?;
        }
        Ok(sum.finish(limit))
    }

    /// Makes a copy of the database in `dir`, which must not be there: of everything that was flushed before this call,
    /// and consistent. It shares files with this one, so it costs next to nothing and must lie on the same file system.
    pub fn checkpoint(&self, dir: &Path) -> Result<(), StorageError> {
        self.kv.checkpoint(dir)
    }

    /// Why the database takes nothing more until the node is started again, if so: its background work met an error that is
    /// final (a damaged block, a failed fsync). A full disk is no such reason. Reads may go on.
    pub fn failure(&self) -> Option<String> {
        self.kv.failure()
    }

    /// The first damaged block of the database's files, or record of the meta table, that was met, if one was: all that is stored beside it is on borrowed time,
    /// since whatever merges these files stops the database.
    pub fn damage(&self) -> Option<String> {
        self.kv.damage().or_else(|| self.meta.damage())
    }

    /// Bytes of the database's files.
    pub fn disk_bytes(&self) -> u64 {
        self.kv.disk_bytes() + self.day_file_bytes()
    }

    fn day_file_bytes(&self) -> u64 {
        self.open_shards().iter().map(|shard| shard.day_file_bytes()).sum()
    }
}
