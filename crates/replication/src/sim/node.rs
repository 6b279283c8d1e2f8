//! A simulated node: the real node over an in-memory WAL and store, an externally set clock, and
//! its own runtime with paused time.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use model::NodeId;
use model::seam::Clock;
use prometheus_client::registry::Registry;
use storage::kv::{Batch, Family, Faults, Kv as _, MemoryKv};
use storage::log::{Fault, FaultyFiles, LogFiles, Wal};
use storage::{Store, StoreConfig};
use tokio::runtime::Runtime;

use super::entropy::Rng;
use super::lease::{self, AcknowledgedCounts};
use super::net::Net;
use crate::context::ContextSetup;
use crate::coordination::Coordinator;
use crate::data_dir::{DataDir, MembershipState};
use crate::maintenance::FlushScheduler;
use crate::metrics::Metrics;
use crate::node::NodeParts;
use crate::node::peer_service::{PeerHandler, SharedFragmentRunner};
use crate::raft::apply::ApplyPool;
use crate::raft::group::GroupContext;
use crate::timeouts::Timeouts;
use crate::{ReplicationConfig, membership};

/// A simulated disk size, in bytes, that is large enough never to fill up during a run.
pub(crate) const LARGE_DISK: u64 = 1 << 40;

/// The clocks of a node, set by the simulation.
#[derive(Debug, Default)]
pub(crate) struct SimClock {
    monotonic_ms: AtomicU64,
    wall_ms: AtomicI64,
}

impl Clock for SimClock {
    fn now_ms(&self) -> i64 {
        self.wall_ms.load(Ordering::Relaxed)
    }

    fn monotonic_time(&self) -> Duration {
        Duration::from_millis(self.monotonic_ms.load(Ordering::Relaxed))
    }
}

/// The rates at which a node's clocks run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockDrift {
    /// The rate of the monotonic clock, in percent of simulated time.
    pub(crate) monotonic: u64,
    /// The rate of the wall clock, in percent of simulated time; 0 stops it.
    pub(crate) wall: i64,
}

impl Default for ClockDrift {
    fn default() -> Self {
        Self {
            monotonic: 100,
            wall: 100,
        }
    }
}

/// The way in which an incarnation of a node ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShutdownKind {
    /// SIGKILL: all data written to files survives, synced or not.
    Kill,
    /// A power cut: any data that was not synced may be lost.
    PowerCut,
}

/// The running state of a node, from one start to the next shutdown.
pub(crate) struct Incarnation {
    runtime: Runtime,
    pub(crate) parts: Arc<NodeParts>,
    flushes: FlushScheduler,
    /// The time at which the pending WAL sync completes.
    sync_done_at: Option<u64>,
    next_maintenance_at: u64,
}

/// A backup of a simulated node's disk: its data directory, WAL files and key-value store.
pub(crate) struct Backup {
    data_dir_files: BTreeMap<PathBuf, Vec<u8>>,
    wal_files: FaultyFiles,
    kv: Arc<MemoryKv>,
}

/// Reads all files below `dir` recursively into `files`.
fn read_files_recursively(
    dir: &Path,
    files: &mut BTreeMap<PathBuf, Vec<u8>>,
) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            read_files_recursively(&path, files)?;
        } else {
            files.insert(path.clone(), std::fs::read(path)?);
        }
    }
    Ok(())
}

/// A simulated node with its disk and clocks, which persist while it is stopped.
pub(crate) struct SimNode {
    pub(crate) index: usize,
    config: ReplicationConfig,
    wal_files: FaultyFiles,
    kv: Arc<MemoryKv>,
    pub(crate) clock: Arc<SimClock>,
    pub(crate) clock_drift: ClockDrift,
    /// The fraction of a millisecond, in hundredths, that simulated clock drift has left over and
    /// that is not yet added to the monotonic clock.
    monotonic_remainder: u64,
    /// The minimum and maximum duration of a WAL sync, in milliseconds.
    pub(crate) sync_latency_ms: (u64, u64),
    pub(crate) frozen: bool,
    /// Whether the node's database has no space.
    is_disk_full: bool,
    /// The monotonic time that passed while the node was frozen, in milliseconds.
    frozen_ms: u64,
    pub(crate) incarnation: Option<Incarnation>,
    pub(crate) start_count: u64,
    /// How often earlier incarnations of the node detected a stale disk.
    past_stale_disk_detections: u64,
    /// For the lease test, in which each lease holder increments a replicated counter: the values
    /// acknowledged so far, shared by all nodes. `None` if the simulation does not test leases.
    pub(crate) acknowledged_counts: Option<AcknowledgedCounts>,
    /// Whether the node skips the check that its disk is not an outdated copy. This is a deliberate
    /// bug that the simulation must detect.
    pub(crate) trusts_disk: bool,
    port: u16,
    rng: Rng,
}

/// Returns the simulated network address of a node.
fn node_address(index: usize, port: u16) -> String {
    format!("n{index}:{port}")
}

impl SimNode {
    pub(crate) fn new(index: usize, config: ReplicationConfig, rng: Rng) -> Self {
        let clock = Arc::new(SimClock::default());
        clock
            .wall_ms
            .store(crate::node_test::START_MS, Ordering::Relaxed);
        Self {
            index,
            config,
            wal_files: FaultyFiles::new(),
            kv: Arc::new(MemoryKv::new()),
            clock,
            clock_drift: ClockDrift::default(),
            monotonic_remainder: 0,
            sync_latency_ms: (0, 5),
            frozen: false,
            is_disk_full: false,
            frozen_ms: 0,
            incarnation: None,
            start_count: 0,
            past_stale_disk_detections: 0,
            acknowledged_counts: None,
            trusts_disk: false,
            port: 1,
            rng,
        }
    }

    /// Starts the node from the contents of its disk, at a new port if `change_address` is set.
    pub(crate) fn start(
        &mut self,
        net: &Arc<Net>,
        now: u64,
        change_address: bool,
    ) -> Result<(), String> {
        assert!(self.incarnation.is_none(), "the node is already running");
        if change_address {
            self.port += 1;
        }
        let address = node_address(self.index, self.port);
        net.register_node_start(self.index, &address);

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let entered = runtime.enter();
        let parts = self
            .build_node_components(net, &runtime, address)
            .map_err(|error| error.to_string())?;
        parts
            .membership
            .skips_stale_check
            .store(self.trusts_disk, Ordering::Relaxed);
        if let Some(counts) = &self.acknowledged_counts {
            // A lease that no node offers to hold is deleted, and its handovers count from 1 again.
            drop(
                Coordinator(Arc::downgrade(&parts.coordinator))
                    .offer_to_hold_lease(lease::LEASE_NAME),
            );
            runtime.spawn(lease::increment_counter_while_holding_lease(
                Arc::downgrade(&parts.coordinator),
                Arc::clone(counts),
            ));
        }
        membership::start_membership_task(&parts.membership);
        drop(entered);

        self.start_count += 1;
        self.frozen = false;
        let next_maintenance_at = now + self.rng.random_between(200, 1200);
        self.incarnation = Some(Incarnation {
            runtime,
            parts,
            flushes: FlushScheduler::default(),
            sync_done_at: None,
            next_maintenance_at,
        });
        Ok(())
    }

    fn build_node_components(
        &mut self,
        net: &Arc<Net>,
        runtime: &Runtime,
        address: String,
    ) -> Result<Arc<NodeParts>, crate::ReplicationError> {
        let config = self.config.clone();
        let data_dir = DataDir::open(&config.data_dir, config.cluster_name.as_deref())?;
        let mut registry = Registry::default();
        let kv = Arc::clone(&self.kv);
        let clock: Arc<dyn Clock> = self.clock.clone();
        let files = Arc::new(self.wal_files.clone());
        let log = Wal::open_with_manual_flush(
            files,
            config.log.clone(),
            Arc::clone(&clock),
            &mut registry,
        )?;
        let store_config = StoreConfig {
            log: Some(Arc::clone(&log)),
            ..StoreConfig::default()
        };
        let store = Store::open_on_key_value_backend(kv, store_config, &mut registry)?;

        let stored_identity = data_dir.identity();
        let cluster_id = match stored_identity.membership {
            MembershipState::Member { cluster_id, .. } => cluster_id,
            MembershipState::Empty | MembershipState::Bootstrapping(_) => 0,
        };
        let node = stored_identity.node;
        let cluster_name = stored_identity.cluster_name;
        let local_identity: rpc::LocalIdentity = Arc::new(ArcSwap::from_pointee(rpc::Identity {
            cluster_name,
            cluster_id,
            node,
        }));

        let handle = runtime.handle().clone();
        let raft = GroupContext {
            log,
            pool: ApplyPool::new_inline(),
            peers: net.new_peer_client(self.index, Arc::clone(&local_identity)),
            full_disks: Arc::default(),
            health: Arc::default(),
            member_formats: Arc::default(),
            started_at: tokio::time::Instant::now(),
            control_runtime: handle.clone(),
            data_runtime: handle.clone(),
            metrics: Arc::new(Metrics::new(&mut registry)),
            timeouts: Timeouts::from_round_trip(config.round_trip),
        };

        let identity = Arc::clone(&local_identity);
        let parts = NodeParts::new(ContextSetup {
            config,
            data_dir,
            store,
            clock,
            raft,
            identity,
            address,
        })?;
        let service = Arc::new(PeerHandler::new(
            &parts,
            Arc::new(SharedFragmentRunner::default()),
        ));
        net.start_listening(self.index, service, handle, local_identity);
        Ok(parts)
    }

    /// Kills the simulated node or cuts its power, if it is running.
    pub(crate) fn kill_or_cut_power(&mut self, net: &Net, shutdown: ShutdownKind) {
        let Some(incarnation) = self.incarnation.take() else {
            return;
        };
        net.disconnect_node(self.index, shutdown == ShutdownKind::PowerCut);
        let Incarnation { runtime, parts, .. } = incarnation;
        self.past_stale_disk_detections += parts.membership.stale_rebuilds.load(Ordering::Relaxed);

        parts.context.log.stop_without_flushing();
        self.wal_files = match shutdown {
            ShutdownKind::Kill => self.wal_files.simulate_process_kill(),
            ShutdownKind::PowerCut => {
                let seed = self.rng.next_u64();
                let surviving_quarters = self.rng.random_below(4);
                self.wal_files
                    .simulate_power_cut(seed, |random| random % 4 < surviving_quarters)
            }
        };
        // Unflushed database writes exist only in memory, so both kinds of shutdown lose them.
        self.kv.cut_power();

        let weak_context = Arc::downgrade(&parts.context);
        drop(parts);
        drop(runtime);
        assert!(
            weak_context.upgrade().is_none(),
            "the context of a stopped node is still referenced"
        );
        self.frozen_ms = 0;
        self.frozen = false;
    }

    /// Returns how often the node has detected a stale disk, over all incarnations.
    pub(crate) fn stale_disk_detection_count(&self) -> u64 {
        self.past_stale_disk_detections
            + self.running_node_components().map_or(0, |parts| {
                parts.membership.stale_rebuilds.load(Ordering::Relaxed)
            })
    }

    /// Returns a copy of the node's disk. The node must be stopped.
    pub(crate) fn back_up_disk(&self) -> Backup {
        assert!(self.incarnation.is_none(), "the node must be stopped");
        let mut data_dir_files = BTreeMap::new();
        read_files_recursively(&self.config.data_dir, &mut data_dir_files)
            .expect("the data directory can be read");

        let kv = Arc::new(MemoryKv::new());
        let mut batch = Batch::default();
        for family in Family::ALL {
            for key in self.kv.list_keys(family) {
                let value = self
                    .kv
                    .get(family, &key)
                    .expect("a store in memory can be read");
                batch.put(family, key, value.expect("a listed key exists"));
            }
        }
        kv.write(batch)
            .and_then(|()| kv.flush())
            .expect("an in-memory store is writable");
        Backup {
            data_dir_files,
            wal_files: self.wal_files.independent_copy(),
            kv,
        }
    }

    /// Replaces the node's disk with a backup, like a file-level restore. The node must be stopped.
    pub(crate) fn restore_disk(&mut self, backup: Backup) {
        assert!(self.incarnation.is_none(), "the node must be stopped");
        std::fs::remove_dir_all(&self.config.data_dir).expect("the data directory can be removed");
        for (path, bytes) in backup.data_dir_files {
            std::fs::create_dir_all(path.parent().expect("a file has a parent directory"))
                .expect("the directory can be created");
            std::fs::write(path, bytes).expect("a file can be restored");
        }
        self.wal_files = backup.wal_files;
        self.kv = backup.kv;
        self.set_disk_full(self.is_disk_full);
    }

    /// Sets the disk size that the node reports to placement.
    pub(crate) fn set_disk_size(&self, bytes: u64) {
        self.config.simulated_disk.store(bytes, Ordering::Relaxed);
    }

    /// Replaces the node's disk with an empty one. The node must be stopped.
    pub(crate) fn wipe_disk(&mut self) {
        self.restore_disk(Backup {
            data_dir_files: BTreeMap::new(),
            wal_files: FaultyFiles::new(),
            kv: Arc::new(MemoryKv::new()),
        });
    }

    /// Whether the node's database contains any pages.
    pub(crate) fn has_pages(&self) -> bool {
        !self.kv.list_keys(Family::Pages).is_empty()
    }

    /// Deletes a page from the node's database, as if it had never been written.
    pub(crate) fn delete_one_page(&self) {
        let mut batch = Batch::default();
        batch.delete(
            Family::Pages,
            self.kv.list_keys(Family::Pages).swap_remove(0),
        );
        self.kv
            .write(batch)
            .and_then(|()| self.kv.flush())
            .expect("an in-memory store is writable");
    }

    /// Flips a bit in each database record of the column family `family`, except for the record of
    /// the shard's last applied log entry.
    pub(crate) fn corrupt_records(&self, family: Family) {
        for key in self
            .kv
            .list_keys(family)
            .into_iter()
            .filter(|key| key.len() > 5)
        {
            self.kv.corrupt_value(family, &key, |value| {
                let middle = value.len() / 2;
                value[middle] ^= 1;
            });
        }
    }

    /// Flips a bit in the newest WAL entry that is long enough to be a write. The node must be
    /// stopped.
    pub(crate) fn corrupt_wal_entry(&self) {
        assert!(self.incarnation.is_none(), "the node must be stopped");
        let files: &dyn LogFiles = &self.wal_files;
        let mut names = files
            .list_names()
            .expect("an in-memory directory can be listed");
        names.sort_unstable();

        for name in names.iter().rev() {
            let file = files.open(name).expect("a listed file exists");
            let mut bytes = vec![
                0;
                usize::try_from(file.len().expect("the file has a length"))
                    .expect("a small file")
            ];
            file.read_at(0, &mut bytes)
                .expect("a file in memory can be read");

            let offsets = (0..bytes.len().saturating_sub(72)).rev().step_by(1);
            let is_long_record = |offset: &usize| {
                bytes[*offset..].starts_with(b"iREC")
                    && u32::from_le_bytes([8, 9, 10, 11].map(|b| bytes[offset + b])) > 100
            };
            if let Some(offset) = offsets.into_iter().find(is_long_record) {
                file.write_at(offset as u64 + 90, &[bytes[offset + 90] ^ 0x10])
                    .expect("an in-memory file is writable");
                return file.sync().expect("a file in memory is synced");
            }
        }
        panic!("no entry is long enough: {names:?}");
    }

    /// Makes the next sync of the node's WAL fail.
    pub(crate) fn fail_next_sync(&self) {
        self.wal_files.inject_fault(Fault::Sync(0));
    }

    /// Restores the normal sync latency and cancels planned disk faults.
    pub(crate) fn heal_disk(&mut self) {
        self.sync_latency_ms = (0, 5);
        self.wal_files.clear_faults();
    }

    /// Sets whether writes to the node's database fail for lack of disk space.
    pub(crate) fn set_disk_full(&mut self, full: bool) {
        self.is_disk_full = full;
        self.kv.set_injected_faults(Faults {
            disk_full: full,
            partial_writes: self.writes_half_batches(),
            ..Faults::default()
        });
    }

    /// Whether writes to the node's database currently fail for lack of disk space.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.is_disk_full
    }

    /// Returns the number of database batches that were rejected for lack of space.
    pub(crate) fn rejected_batch_count(&self) -> u64 {
        self.kv.rejected_batch_count()
    }

    #[cfg(feature = "seeded_bugs")]
    fn writes_half_batches(&self) -> bool {
        self.config.log.seeded_bug == Some(storage::log::SeededBug::HalfWrittenBatch)
    }

    #[cfg(not(feature = "seeded_bugs"))]
    #[allow(
        clippy::unused_self,
        reason = "the variant with the feature has the same signature"
    )]
    fn writes_half_batches(&self) -> bool {
        false
    }

    pub(crate) fn jump_wall_clock(&self, ms: i64) {
        self.clock.wall_ms.fetch_add(ms, Ordering::Relaxed);
    }

    pub(crate) fn running_node_components(&self) -> Option<&Arc<NodeParts>> {
        self.incarnation
            .as_ref()
            .map(|incarnation| &incarnation.parts)
    }

    /// Returns the startup progress. It is evaluated in the node's runtime, because outside it the
    /// age of the last contact with a leader would be measured in real time.
    pub(crate) fn startup_progress(&self) -> Option<crate::Progress> {
        let Incarnation { runtime, parts, .. } = self.incarnation.as_ref()?;
        let _entered = runtime.enter();
        Some(parts.local.startup_progress())
    }

    /// Returns the node's id while it is running.
    pub(crate) fn node_id(&self) -> Option<NodeId> {
        self.running_node_components()
            .map(|parts| parts.context.node)
    }

    /// Whether the node's WAL has failed permanently.
    pub(crate) fn has_wal_failed(&self) -> bool {
        self.running_node_components()
            .is_some_and(|parts| parts.context.log.fatal_error().is_some())
    }

    /// Spawns `work` on the node's runtime, if the node is running.
    pub(crate) fn spawn_on_runtime(&self, work: impl Future<Output = ()> + Send + 'static) {
        if let Some(incarnation) = &self.incarnation {
            incarnation.runtime.spawn(work);
        }
    }

    /// Advances the node by `tick` milliseconds of simulated time, ending at `now`.
    pub(crate) fn advance_simulated_time(&mut self, now: u64, tick: u64) {
        self.clock
            .wall_ms
            .fetch_add(tick as i64 * self.clock_drift.wall / 100, Ordering::Relaxed);
        self.monotonic_remainder += tick * self.clock_drift.monotonic;
        let mut elapsed_ms = self.monotonic_remainder / 100;
        self.monotonic_remainder %= 100;
        self.clock
            .monotonic_ms
            .fetch_add(elapsed_ms, Ordering::Relaxed);

        let Some(incarnation) = &mut self.incarnation else {
            return;
        };
        if self.frozen {
            self.frozen_ms += elapsed_ms;
            return;
        }

        if incarnation.parts.context.log.has_queued_records() {
            let (min_latency, max_latency) = self.sync_latency_ms;
            let done_at = *incarnation
                .sync_done_at
                .get_or_insert_with(|| now + self.rng.random_between(min_latency, max_latency));
            if done_at <= now {
                incarnation.sync_done_at = None;
                incarnation.parts.context.log.flush_next_batch();
            }
        }

        let frozen_ms = std::mem::take(&mut self.frozen_ms);
        elapsed_ms += frozen_ms;
        let Incarnation {
            runtime,
            parts,
            flushes,
            next_maintenance_at,
            ..
        } = incarnation;
        if now >= *next_maintenance_at {
            *next_maintenance_at = now + 1000;
            let _entered = runtime.enter();
            flushes.flush_due_groups(&parts.context, runtime.handle(), &|| false);
            if self.rng.percent_chance(50) {
                for (_, handle) in parts.local.ready_shards() {
                    // A maintenance step fails on a full disk; ignore that, because it is retried
                    // later.
                    let _ = handle.shard.run_maintenance_step(1 << 20);
                }
            }
            if self.rng.percent_chance(10) {
                let parts = Arc::clone(parts);
                runtime.spawn(async move {
                    crate::maintenance::run_retention_and_series_eviction(&parts.local).await
                });
            }
        }

        runtime.block_on(async {
            if frozen_ms > 0 {
                // Like a process that resumes after SIGSTOP, the node sees all the time pass at
                // once.
                tokio::time::advance(Duration::from_millis(elapsed_ms)).await;
            } else {
                tokio::time::sleep(Duration::from_millis(elapsed_ms)).await;
            }
        });
    }
}

/// Returns the configuration of the simulated node `index`, in a cluster that is bootstrapped by
/// the first `bootstrap_expect` nodes.
pub(crate) fn build_simulated_node_config(
    dir: &Path,
    index: usize,
    bootstrap_expect: usize,
    shards: u32,
) -> ReplicationConfig {
    ReplicationConfig {
        node_name: format!("n{index}"),
        // Leave `join` empty in a single-node cluster, because a node with peers to join never
        // bootstraps alone.
        join: (0..bootstrap_expect)
            .filter(|_| bootstrap_expect > 1)
            .map(|other| node_address(other, 1))
            .collect(),
        bootstrap_expect,
        simulated_disk: Arc::new(AtomicU64::new(LARGE_DISK)),
        shards,
        hibernate_after: Duration::from_millis(1000),
        compare_every: Duration::from_secs(2),
        scrub_every: Duration::from_secs(4),
        repair_after: Duration::from_secs(3),
        balance_after: Duration::from_secs(1),
        flush_age: Duration::from_secs(3),
        flush_bytes: 16 << 10,
        log_bytes: 192 << 10,
        log: storage::log::LogConfig {
            segment_bytes: 64 << 10,
            cache_bytes: 16 << 10,
            ..storage::log::LogConfig::default()
        },
        ..crate::node_test::replication_config_for_tests(dir)
    }
}
