//! The storage of one node: a database that holds its shard replicas and the meta group's table.

mod erase;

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

use crate::cold::ColdAccess;
use crate::day_file::DayCache;
use crate::head::exemplar_budget::ExemplarBudget;
use crate::kv::{Kv, RocksConfig, RocksKv};
use crate::log::Wal;
use crate::metrics::Metrics;
use crate::out_of_order::OutOfOrderPolicy;
use crate::shard::{PageCache, Shard, SharedCompaction};
use crate::transfer::{IncomingState, Subject};
use crate::{ChildShard, ChildStart};
use crate::{MetaTable, StatusSum, StorageError};

/// Settings of [`Store::open`].
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// The size in bytes of the sample cache for reads: half for pages, half for day files. Default
    /// 128 MiB.
    pub cache_bytes: usize,
    /// The size in bytes of the cache for label indexes of sealed days. Default 128 MiB.
    pub index_cache_bytes: usize,
    /// Threads for the database's compactions. Default 1.
    pub compaction_threads: usize,
    /// Bytes that one column family may hold in memory before it is flushed. Default 32 MiB.
    pub write_buffer_bytes: usize,
    /// The number of unflushed out-of-order samples in a shard at which batches with further ones
    /// must wait for a flush. A flush becomes urgent at half this number. Default 1,000,000.
    pub max_out_of_order_samples: usize,
    /// The samples plus series in a shard's closed tiles above which applying a log entry waits
    /// until they are encoded. Default 4,194,304.
    pub max_closed_tiles_size: usize,
    /// The value of `storage.tsdb.out_of_order_time_window` in ms. The default, `None`, accepts
    /// out-of-order samples of any age.
    pub out_of_order_window_ms: Option<i64>,
    /// The value of `--query.lookback-delta` in ms. A series counts as continued after a staleness
    /// marker if a sample follows within this time. Default 5 min.
    pub lookback_ms: i64,
    /// Whether the shards that this node leads add a zero at the start timestamp of each new or
    /// reset counter. Default false.
    pub adds_zeros_at_start: bool,
    /// Whether the store also exports its metrics under the names of Prometheus's TSDB. On a node
    /// that stores no samples, they would look like stalled ingestion. Default false.
    pub exports_tsdb_metrics: bool,
    /// How long after the end of a day its label index is sealed, in ms. Default 2 h.
    pub late_window_ms: i64,
    /// `--storage.seal-delay`: how long a past day must have received no samples before it is
    /// sealed, in ms. Default 10 min.
    pub seal_delay_ms: i64,
    /// The maximum number of exemplars that the node's shards keep for queries.
    /// Default 100,000.
    pub max_exemplars: usize,
    /// The WAL that holds the shards' log entries. A shard's state is flushed only once its entries
    /// are durable in the WAL, because a state ahead of its log looks as if part of the log had
    /// been lost. Default none.
    pub log: Option<Arc<Wal>>,
}

#[cfg(feature = "seeded_bugs")]
impl StoreConfig {
    pub(crate) fn seeded_bug(&self) -> Option<crate::log::SeededBug> {
        self.log.as_ref().and_then(|log| log.seeded_bug())
    }
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            cache_bytes: 128 << 20,
            index_cache_bytes: 128 << 20,
            compaction_threads: 1,
            write_buffer_bytes: 32 << 20,
            max_out_of_order_samples: 1_000_000,
            max_closed_tiles_size: 1 << 22,
            out_of_order_window_ms: None,
            lookback_ms: 300_000,
            adds_zeros_at_start: false,
            exports_tsdb_metrics: false,
            late_window_ms: 2 * 3_600_000,
            seal_delay_ms: crate::head::arrivals::QUIET_MS,
            max_exemplars: 100_000,
            log: None,
        }
    }
}

/// Collects the store's size metrics at scrape time.
#[derive(Debug)]
struct StoreSizes(Weak<Store>);

impl Collector for StoreSizes {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let Some(store) = self.0.upgrade() else {
            return Ok(());
        };
        let shared = &store.shared;
        let memory = store.kv.memory_usage();
        let days_in_pages = store
            .list_open_shards()
            .iter()
            .map(|shard| shard.count_days_with_pages() as u64)
            .sum();
        for (name, help, value) in [
            (
                "isobar_storage_write_buffer_bytes",
                "Memory used by database writes that are not flushed to files yet",
                memory.write_buffers,
            ),
            (
                "isobar_storage_cache_bytes",
                "Memory used by the read caches",
                memory.cache + shared.page_cache.memory_bytes() + shared.day_cache.memory_bytes(),
            ),
            (
                "isobar_storage_day_file_bytes",
                "Size of the day files",
                store.day_file_bytes(),
            ),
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

/// The resources shared by all shards of a node.
#[derive(Clone, Debug)]
pub(crate) struct SharedResources {
    pub(crate) config: StoreConfig,
    pub(crate) metrics: Metrics,
    pub(crate) exemplars: Arc<ExemplarBudget>,
    pub(crate) page_cache: Arc<PageCache>,
    pub(crate) day_cache: Arc<DayCache>,
    pub(crate) cold: Arc<ColdAccess>,
    pub(crate) out_of_order: Arc<OutOfOrderPolicy>,
    pub(crate) compaction: Arc<SharedCompaction>,
}

/// The storage of one node: its database, open shard replicas and meta table.
#[derive(Debug)]
pub struct Store {
    kv: Arc<dyn Kv>,
    shared: SharedResources,
    meta: MetaTable,
    shards: Mutex<BTreeMap<ShardId, (ReplicaId, Arc<Shard>)>>,
    /// A lock for each shard, held while it is loaded or removed. Different shards load in
    /// parallel.
    load_locks: Mutex<BTreeMap<ShardId, Arc<Mutex<()>>>>,
}

impl Store {
    #[cfg(test)]
    pub(crate) fn enable_day_files(&self) {
        self.shared.compaction.test_writes.set_day_files(true);
    }

    /// Opens or creates the database in `dir`, which the caller has locked.
    pub fn open(
        dir: &Path,
        config: StoreConfig,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, StorageError> {
        let rocks = RocksConfig {
            // RocksDB's block cache mostly holds the index blocks of its files, because queries
            // bypass it.
            cache_bytes: (config.cache_bytes / 8).max(64 << 20),
            write_buffer_bytes: config.write_buffer_bytes,
            compaction_threads: config.compaction_threads,
        };
        Self::open_on_key_value_backend(Arc::new(RocksKv::open(dir, &rocks)?), config, registry)
    }

    /// Opens a store on the given key-value backend, instead of on a RocksDB directory as
    /// [`Store::open`] does.
    pub fn open_on_key_value_backend(
        kv: Arc<dyn Kv>,
        config: StoreConfig,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, StorageError> {
        // Do the fallible work before registering metrics, so that opening another store after a
        // failure does not register them twice.
        let meta = MetaTable::open(Arc::clone(&kv))?;
        let metrics = Metrics::new(registry, kv.corruption_counter());
        if config.exports_tsdb_metrics {
            metrics.register_tsdb_names(registry);
        }
        let shared = SharedResources {
            page_cache: PageCache::new(config.cache_bytes / 2),
            day_cache: DayCache::new(config.index_cache_bytes, config.cache_bytes / 2, &metrics),
            cold: Arc::default(),
            exemplars: ExemplarBudget::new(config.max_exemplars),
            out_of_order: Arc::new(OutOfOrderPolicy::new(&config, metrics.clone())),
            compaction: Arc::default(),
            config,
            metrics,
        };
        let store = Arc::new(Self {
            kv,
            shared,
            meta,
            shards: Mutex::default(),
            load_locks: Mutex::default(),
        });
        registry.register_collector(Box::new(StoreSizes(Arc::downgrade(&store))));
        Ok(store)
    }

    fn list_open_shards(&self) -> Vec<Arc<Shard>> {
        self.shards
            .lock()
            .values()
            .map(|(_, shard)| Arc::clone(shard))
            .collect()
    }

    fn shard_load_lock(&self, shard: ShardId) -> Arc<Mutex<()>> {
        Arc::clone(self.load_locks.lock().entry(shard).or_default())
    }

    /// Returns the bucket and the cache from which cold day files are read.
    pub fn cold_access(&self) -> &Arc<ColdAccess> {
        &self.shared.cold
    }

    /// Sets how much disk space may be used for writing day files. Normal writes may use
    /// `available` bytes; a rewrite that ends up freeing space may use all `free` bytes.
    pub fn set_disk_space(&self, available: u64, free: u64) {
        let space = &self.shared.compaction.space;
        space.available.store(available, Ordering::Relaxed);
        space.free.store(free, Ordering::Relaxed);
    }

    /// Returns whether work that would free disk space has failed because the disk was too full,
    /// and resets that flag.
    pub fn take_disk_space_exhausted_flag(&self) -> bool {
        self.shared
            .compaction
            .space
            .is_exhausted
            .swap(false, Ordering::Relaxed)
    }

    /// Frees the disk space of the pages that day files have replaced, if they amount to about
    /// `min_bytes`. Blocks.
    pub fn reclaim_disk_space(&self, min_bytes: u64) -> Result<(), StorageError> {
        self.shared
            .compaction
            .reclaim_space_of_deleted_pages(&*self.kv, min_bytes)
    }

    /// Links the day files of the local replica of `shard`, if there is one, into an incoming
    /// snapshot, so that they need not be transferred.
    pub fn link_local_day_files_into_snapshot(&self, shard: ShardId, incoming: &mut IncomingState) {
        let open = self
            .shards
            .lock()
            .get(&shard)
            .map(|(_, handle)| Arc::clone(handle));
        if let Some(Err(error)) =
            open.map(|handle| handle.reuse_local_day_files_for_incoming_snapshot(incoming))
        {
            tracing::warn!(%shard, %error, "failed to reuse local day files; transferring them");
        }
    }

    /// Returns the replica of `shard` on this node, with its durable state loaded (empty if it is
    /// new). Repeated calls return the same handle. Fails if the data belongs to another replica
    /// id.
    pub fn get_or_open_shard(
        &self,
        shard: ShardId,
        replica: ReplicaId,
    ) -> Result<Arc<Shard>, StorageError> {
        let load_lock = self.shard_load_lock(shard);
        let _guard = load_lock.lock();
        if let Some((open_replica, handle)) = self.shards.lock().get(&shard) {
            if *open_replica == replica {
                return Ok(Arc::clone(handle));
            }
            return Err(StorageError::Open {
                path: format!("data of shard {shard}"),
                message: format!("it is open as replica {open_replica}, not {replica}"),
            });
        }

        crate::shard::discard_prepared_child(&*self.kv, shard)?;
        let handle = Arc::new(Shard::open(
            shard,
            replica,
            Arc::clone(&self.kv),
            self.shared.clone(),
        )?);
        self.shards
            .lock()
            .insert(shard, (replica, Arc::clone(&handle)));
        Ok(handle)
    }

    /// Runs `work` while neither of `children` can be opened or installed. Returns `None` instead if
    /// one of them exists on this node.
    fn while_children_are_absent<T>(
        &self,
        children: &[ChildShard; 2],
        work: impl FnOnce() -> Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        let locks = children.map(|child| self.shard_load_lock(child.id));
        let _guards = locks.each_ref().map(|lock| lock.lock());
        for child in children {
            if self.local_replica_id(child.id)?.is_some() {
                return Ok(None);
            }
        }
        work().map(Some)
    }

    /// Copies about `max_bytes` of the stored data of `parent` to its `children`, and pauses its
    /// maintenance until [`Shard::cancel_split_preparation`]. Returns the percentage that is copied,
    /// or `None` if a child exists already. Further calls copy what was flushed meanwhile.
    pub fn prepare_split(
        &self,
        parent: &Shard,
        children: &[ChildShard; 2],
        max_bytes: u64,
    ) -> Result<Option<u8>, StorageError> {
        self.while_children_are_absent(children, || parent.prepare_split(children, max_bytes))
    }

    /// Stores both `children` of the frozen `parent`, atomically and durably. Returns false if one
    /// exists already. Can be repeated after a failure or a crash.
    pub fn build_children(
        &self,
        parent: &Shard,
        children: &[ChildShard; 2],
        starts: &[ChildStart; 2],
    ) -> Result<bool, StorageError> {
        let build = || parent.build_children(children, starts);
        Ok(self.while_children_are_absent(children, build)?.is_some())
    }

    /// Deletes what an unfinished split has prepared for the shard `child`, if anything.
    pub fn discard_prepared_child(&self, child: ShardId) -> Result<(), StorageError> {
        let load_lock = self.shard_load_lock(child);
        let _guard = load_lock.lock();
        crate::shard::discard_prepared_child(&*self.kv, child)
    }

    /// Returns the shard and replica id of each open replica.
    pub fn list_open_replicas(&self) -> Vec<(ShardId, ReplicaId)> {
        self.shards
            .lock()
            .iter()
            .map(|(shard, (replica, _))| (*shard, *replica))
            .collect()
    }

    /// Returns the id of the replica of `shard` that is stored on this node, whether or not it is
    /// open.
    pub fn local_replica_id(&self, shard: ShardId) -> Result<Option<ReplicaId>, StorageError> {
        match self.shards.lock().get(&shard) {
            Some((replica, _)) => Ok(Some(*replica)),
            None => crate::shard::stored_replica_id(&*self.kv, shard),
        }
    }

    /// Deletes the shard's state if it belongs to `replica`. Durable on return; must be repeated
    /// after a crash. Remaining readers fail with `reason`. Blocks until the database has compacted
    /// the affected files to free the space.
    pub fn remove_replica(
        &self,
        shard: ShardId,
        replica: ReplicaId,
        reason: &str,
    ) -> Result<(), StorageError> {
        let load_lock = self.shard_load_lock(shard);
        let guard = load_lock.lock();
        let open = self.shards.lock().get(&shard).cloned();
        let days = match open {
            Some((open_replica, handle)) if open_replica == replica => {
                let days = handle.delete_all_data(replica, reason.to_owned())?;
                self.shards.lock().remove(&shard);
                days
            }
            None if crate::shard::stored_replica_id(&*self.kv, shard)? == Some(replica) => {
                crate::shard::remove_shard_data(&*self.kv, shard)?
            }
            Some(_) | None => return Ok(()),
        };
        drop(guard);

        let ranges = days
            .iter()
            .flat_map(|day| crate::shard::day_key_ranges(shard, *day));
        for (family, from, until) in ranges
            .filter(|(family, from, until)| self.kv.disk_bytes_in_range(*family, from, until) > 0)
        {
            // Space that is not freed now is freed when the database next compacts these files.
            if let Err(error) = self.kv.compact_range(family, &from, &until) {
                tracing::warn!(shard = shard.0, %error, "disk space of a deleted shard will be reclaimed later");
                break;
            }
        }
        Ok(())
    }

    /// Replaces the state of `subject` (a shard or the meta table) with the Raft snapshot in
    /// `incoming`, whether or not the shard is open. A shard's state then belongs to `replica`. The
    /// result is durable on return; if a crash interrupts the call, it must be repeated.
    pub fn install_snapshot(
        &self,
        subject: Subject,
        replica: ReplicaId,
        incoming: &IncomingState,
    ) -> Result<(), StorageError> {
        match subject {
            Subject::Meta => self.meta.install_snapshot(incoming),
            Subject::Shard(shard) => {
                let load_lock = self.shard_load_lock(shard);
                let _guard = load_lock.lock();
                let open = self
                    .shards
                    .lock()
                    .get(&shard)
                    .map(|(_, handle)| Arc::clone(handle));
                match open {
                    Some(handle) => handle.install_snapshot(replica, incoming),
                    None => crate::shard::replace_shard_records_with_snapshot(
                        &*self.kv, shard, replica, incoming,
                    ),
                }
            }
        }
    }

    /// Changes the maximum number of exemplars kept ([`StoreConfig::max_exemplars`]) at runtime.
    pub fn set_max_exemplars(&self, max: usize) {
        self.shared.exemplars.set_exemplar_limit(max);
    }

    /// Changes the out-of-order time window ([`StoreConfig::out_of_order_window_ms`]) at runtime.
    pub fn set_out_of_order_window(&self, window_ms: Option<i64>) {
        self.shared
            .out_of_order
            .set_out_of_order_window_length(window_ms);
    }

    /// Returns the warnings about out-of-order samples that this node recorded while it led shards.
    pub fn out_of_order_warnings(&self) -> Vec<OrderWarning> {
        self.shared.out_of_order.list_out_of_order_warnings()
    }

    /// Returns the status of the HA pairs that wrote to the local shards while they were leaders.
    pub fn ha_pair_statuses(&self, now_ms: i64) -> Vec<HaPairStatus> {
        self.list_open_shards()
            .iter()
            .flat_map(|shard| shard.ha_pair_statuses(now_ms))
            .collect()
    }

    /// Returns the key-value table that holds the state of the meta Raft group.
    pub fn meta_table(&self) -> &MetaTable {
        &self.meta
    }

    /// Flushes several shards and the meta table with a single database flush, which is cheaper
    /// than flushing each separately.
    pub fn flush(&self, shards: &[Arc<Shard>]) -> Result<(), StorageError> {
        let meta = self.meta.raft_state_to_flush();
        let mut pending = Vec::with_capacity(shards.len());
        let mut failed = None;

        // Lock shards in id order, so that two callers cannot deadlock.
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
            self.meta.record_flushed_raft_state(meta);
        }

        let message = flushed
            .as_ref()
            .err()
            .map(|e| (e.to_string(), e.is_disk_full()));
        for flush in pending {
            let result = match &message {
                None => Ok(()),
                Some((message, full)) => Err(StorageError::Io {
                    what: "flush".into(),
                    message: message.clone(),
                    full: *full,
                }),
            };
            // Ignore this shard's result: the database's flush error is returned after the loop.
            let _ = flush.finish(result);
        }
        flushed?;
        failed.map_or(Ok(()), Err)
    }

    /// Returns the TSDB status of one tenant over all open shards, with each list truncated to
    /// `limit` entries.
    pub fn tsdb_status(
        &self,
        tenant: &TenantId,
        limit: usize,
    ) -> Result<StorageStatus, StorageError> {
        let mut sum = StatusSum::default();
        for shard in self.list_open_shards() {
            sum.add_shard_status(&shard.tsdb_status(tenant)?)?;
        }
        Ok(sum.into_tsdb_status(limit))
    }

    /// Creates a consistent checkpoint of the database in `dir`, which must not exist, with
    /// everything flushed before this call. The checkpoint shares files with the database, so it is
    /// nearly free and must be on the same file system.
    pub fn create_database_checkpoint(&self, dir: &Path) -> Result<(), StorageError> {
        self.kv.create_checkpoint(dir)
    }

    /// Returns the fatal background error (a corrupt block, a failed fsync) that makes the database
    /// reject writes until the node restarts, if any. A full disk is not fatal. Reads may continue.
    pub fn fatal_error(&self) -> Option<String> {
        self.kv.fatal_error()
    }

    /// Returns the first corrupt database block or meta table record that was found, if any. All
    /// data in the database is then at risk, because compacting the affected files would stop the
    /// database.
    pub fn first_corruption(&self) -> Option<String> {
        self.kv
            .first_corruption()
            .or_else(|| self.meta.first_corruption())
    }

    /// Returns the size of the database's files and the day files, in bytes.
    pub fn disk_bytes(&self) -> u64 {
        self.kv.disk_bytes() + self.day_file_bytes()
    }

    fn day_file_bytes(&self) -> u64 {
        self.list_open_shards()
            .iter()
            .map(|shard| shard.day_file_bytes())
            .sum()
    }
}
