//! One node's storage: one database, its shards, the meta group's table.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Weak};

use model::seam::{HaPairStatus, OrderWarning, StorageStatus};
use model::{ReplicaId, ShardId, TenantId};
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::head::exemplars::Budget;
use crate::kv::{Kv, RocksConfig, RocksKv};
use crate::log::Wal;
use crate::metrics::Metrics;
use crate::out_of_order::OutOfOrder;
use crate::shard::{PageCache, Shard};
use crate::transfer::{IncomingState, Subject};
use crate::{MetaTable, StatusSum, StorageError};

/// Settings of [`Store::open`].
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// Bytes of decompressed blocks kept in memory for reads, over all shards; and as many of open pages. Default 64 MiB.
    pub cache_bytes: usize,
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
            cache_bytes: 64 << 20,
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

/// Memory of the database, read when it is asked for.
#[derive(Debug)]
struct DatabaseMemory(Weak<dyn Kv>, Weak<PageCache>);

impl Collector for DatabaseMemory {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let Some((kv, pages)) = self.0.upgrade().zip(self.1.upgrade()) else { return Ok(()) };
        let memory = kv.memory();
        for (name, help, bytes) in [
            (
                "isobar_storage_write_buffer_bytes",
                "Memory used by database writes that are not flushed to files yet",
                memory.write_buffers,
            ),
            (
                "isobar_storage_cache_bytes",
                "Memory used by the database's read cache",
                memory.cache + pages.memory(),
            ),
        ] {
            let gauge = ConstGauge::new(bytes as f64);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}

/// One node's storage.
#[derive(Debug)]
pub struct Store {
    kv: Arc<dyn Kv>,
    config: StoreConfig,
    metrics: Metrics,
    exemplars: Arc<Budget>,
    page_cache: Arc<PageCache>,
    out_of_order: Arc<OutOfOrder>,
    meta: MetaTable,
    shards: Mutex<BTreeMap<ShardId, (ReplicaId, Arc<Shard>)>>,
}

impl Store {
    /// Opens (or makes) the database in `dir`, which the caller has locked.
    pub fn open(dir: &Path, config: StoreConfig, registry: &mut Registry) -> Result<Arc<Self>, StorageError> {
        let rocks =
            RocksConfig { cache_bytes: config.cache_bytes, write_buffer_bytes: config.write_buffer_bytes };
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
        let page_cache = PageCache::new(config.cache_bytes);
        registry
            .register_collector(Box::new(DatabaseMemory(Arc::downgrade(&kv), Arc::downgrade(&page_cache))));
        let exemplars = Budget::new(config.max_exemplars);
        let out_of_order = Arc::new(OutOfOrder::new(&config, metrics.clone()));
        let shards = Mutex::default();
        Ok(Arc::new(Self { kv, config, metrics, exemplars, page_cache, out_of_order, meta, shards }))
    }

    /// The replica of `shard` on this node, with its durable state loaded (empty when it is new). The same handle for
    /// the same shard. Fails when the data belongs to another replica id.
    pub fn shard(&self, shard: ShardId, replica: ReplicaId) -> Result<Arc<Shard>, StorageError> {
        let mut shards = self.shards.lock();
        if let Some((known, handle)) = shards.get(&shard) {
            if *known == replica {
                return Ok(Arc::clone(handle));
            }
            return Err(StorageError::Open {
                path: format!("data of shard {shard}"),
                message: format!("it is open as replica {known}, not {replica}"),
            });
        }
        let kv = Arc::clone(&self.kv);
        let (config, exemplars) = (self.config.clone(), Arc::clone(&self.exemplars));
        let handle = Arc::new(Shard::open(
            shard,
            replica,
            kv,
            config,
            self.metrics.clone(),
            exemplars,
            Arc::clone(&self.page_cache),
            Arc::clone(&self.out_of_order),
        )?);
        shards.insert(shard, (replica, Arc::clone(&handle)));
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
        let mut shards = self.shards.lock();
        let days = match shards.get(&shard) {
            Some((known, handle)) if *known == replica => {
                let days = handle.clear(replica, reason.to_owned())?;
                shards.remove(&shard);
                days
            }
            None if crate::shard::stored_replica(&*self.kv, shard)? == Some(replica) => {
                let days = crate::shard::clear(&*self.kv, shard)?;
                self.kv.flush()?;
                days
            }
            Some(_) | None => return Ok(()),
        };
        drop(shards);
        for (family, from, until) in days.iter().flat_map(|day| crate::shard::ranges(shard, *day)) {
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
        self.exemplars.set_max(max);
    }

    /// Sets [`StoreConfig::out_of_order_window_ms`] from now on.
    pub fn set_out_of_order_window(&self, window_ms: Option<i64>) {
        self.out_of_order.set_window(window_ms);
    }

    /// What the shards here noticed about out-of-order samples while they led.
    pub fn order_warnings(&self) -> Vec<OrderWarning> {
        self.out_of_order.warnings()
    }

    /// The HA pairs that wrote to the shards here while they led.
    pub fn ha_pairs(&self, now_ms: i64) -> Vec<HaPairStatus> {
        let shards: Vec<_> = self.shards.lock().values().map(|(_, shard)| Arc::clone(shard)).collect();
        shards.iter().flat_map(|shard| shard.ha_pairs(now_ms)).collect()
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
        let shards: Vec<Arc<Shard>> = self.shards.lock().values().map(|(_, s)| Arc::clone(s)).collect();
        let mut sum = StatusSum::default();
        for shard in shards {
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
        self.kv.disk_bytes()
    }
}
