//! A node: opens the data directory, implements the traits that other crates call (seams), runs
//! background tasks and shuts down gracefully.
//!
//! Opening returns immediately. `membership` then joins or bootstraps the cluster, starts the meta
//! group, and starts a replica whenever the meta state places one here. Each replica serves as soon
//! as it is ready. Until the cluster is known, the shard map has epoch 0, under which nothing is
//! written or read.
//!
//! Submodules: [`seams`] (for other crates); [`status`], [`health`], [`operator`] and [`retention`]
//! (for operators); [`peer_service`] and [`handlers`] (for peers); the background tasks
//! [`reconcile`], [`moves`], [`hibernate`], [`connectivity`] and [`restart`]; [`snapshot`],
//! [`salvage`] and [`recover_offline`] (data directories derived from others); [`recover_online`]
//! (lost quorums); [`shutdown`].

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use model::seam::{Clock, Fence, FragmentRunner};
use model::{Failure, Matcher, NodeId, ShardId, TenantId, TimeRange};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use storage::log::Wal;
use storage::scheduling::request_short_time_slices;
use storage::{Store, StoreConfig};
use tokio::runtime::Runtime;
use topology::ShardMap;

use crate::cluster_time::{self, AgreedClock};
use crate::config::{Peering, ReplicationConfig};
use crate::context::{Context, ContextSetup};
use crate::data_dir::corruption::DataDirPart;
use crate::data_dir::{DataDir, Identity, MembershipState, secret};
use crate::maintenance::cluster_size::ImportBudget;
use crate::maintenance::{MaintenanceTasks, scrub, throttle};
use crate::membership::{self, Membership, repair};
use crate::messages::{Deletion, Request};
use crate::meta::Cluster;
use crate::metrics::Metrics;
use crate::node::peer_service::{PeerHandler, SharedFragmentRunner};
use crate::raft::apply::ApplyPool;
use crate::raft::group::GroupContext;
use crate::shard::leader;
use crate::shard::{LocalShards, ShardState, readiness, state_comparison};
use crate::timeouts::Timeouts;
use crate::{ReplicationError, coordination};

mod backup;
pub(crate) mod cold;
mod connectivity;
mod handlers;
mod health;
mod hibernate;
#[doc(hidden)]
pub mod in_memory;
pub(crate) mod incomplete_restore;
pub(crate) mod lost_shards;
pub(crate) mod moves;
mod new_cluster;
mod operator;
pub(crate) mod peer_service;
pub(crate) mod reconcile;
mod recover_offline;
pub(crate) mod recover_online;
mod rejoin;
mod replace_samples;
mod replicas;
mod restart;
mod restore;
mod retention;
mod salvage;
mod seams;
mod shutdown;
mod snapshot;
pub(crate) mod snapshot_pins;
mod status;
pub(crate) mod write_obstacle;

pub use backup::BackupTrigger;
pub use cold::{ClusterOutline, ColdUsage, DiskRoom};
pub use lost_shards::LostShard;
pub use new_cluster::RestorePart;
pub use operator::Operator;
pub use recover_online::RecoveryOptions;
pub use restore::{RestoreDir, RestoreIds, RestoreTarget};

pub use crate::shard::Progress;

/// One line of the report of `Replication::salvage_corrupt_wal`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SalvageLine {
    /// The name of the salvaged Raft group: a shard or the meta group.
    pub group: String,
    /// A human-readable description of the corruption and of how it was handled.
    pub text: String,
}

/// The components of a node that its background tasks and request handlers share.
pub(crate) struct NodeParts {
    pub(crate) context: Arc<Context>,
    pub(crate) local: Arc<LocalShards>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) coordinator: Arc<coordination::CoordinatorInner>,
    pub(crate) agreed_clock: Arc<AgreedClock>,
    /// The lock that is held while a snapshot of the data is being taken, so that only one is taken
    /// at a time.
    pub(crate) snapshot_lock: tokio::sync::Mutex<()>,
    import_budget: tokio::sync::Mutex<ImportBudget>,
}

impl NodeParts {
    /// Creates the components of a node without starting any task.
    pub(crate) fn new(setup: ContextSetup) -> Result<Arc<Self>, ReplicationError> {
        let context = Context::new(setup)?;
        let local = LocalShards::new(&context)?;
        let agreed_clock = Arc::new(AgreedClock::new(Arc::clone(&context.clock)));
        let coordinator =
            coordination::CoordinatorInner::new(Arc::clone(&context), Arc::clone(&agreed_clock));
        crate::shard::tsdb_status::register_tsdb_status_handler(
            &local,
            &coordination::Coordinator(Arc::downgrade(&coordinator)),
        );

        let task_clock = Arc::clone(&agreed_clock);
        let task_coordinator = Arc::clone(&coordinator);
        let start_tasks = move |membership: &Arc<Membership>| {
            let Membership { context, local, .. } = &**membership;
            reconcile::spawn_raft_group_reconciler(local);
            crate::split::spawn_split_tasks(local);
            hibernate::spawn_hibernation_tasks(context);
            connectivity::spawn_connectivity_checks(local);
            write_obstacle::spawn_announcer(context);
            crate::capacity::spawn_growth_recorder(local);
            restart::spawn_replica_supervisor(membership);
            state_comparison::spawn_replica_comparison_loop(local);
            scrub::start_scrubbing(local);
            repair::start_corruption_repair_task(membership);
            cluster_time::start_clock_sync(context, &task_clock);
            coordination::start_coordination_task(&task_coordinator);
            crate::health::monitor::spawn_monitor(context, &task_coordinator);
        };

        let membership = Membership::new(&local, Box::new(start_tasks));
        let snapshot_lock = tokio::sync::Mutex::default();
        Ok(Arc::new(Self {
            context,
            local,
            membership,
            coordinator,
            agreed_clock,
            snapshot_lock,
            import_budget: Default::default(),
        }))
    }
}

/// The replication layer of a node: its replicas, its cluster membership and its peer server.
pub struct Replication {
    pub(crate) parts: Arc<NodeParts>,
    maintenance: Arc<MaintenanceTasks>,
    runtimes: Mutex<Option<(Runtime, Runtime)>>,
    peer_server: Mutex<Option<rpc::ServerHandle>>,
    fragment_runner: Arc<SharedFragmentRunner>,
    /// Whether the shutdown timed out, so that dropping this value must not wait for the step that
    /// hangs.
    shutdown_timed_out: AtomicBool,
}

impl std::fmt::Debug for Replication {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Replication({:016x})", self.node_id().0)
    }
}

impl Replication {
    /// Opens the data directory of `config` with its WAL and database. Its replicas start in the
    /// background, and so does bootstrapping or joining a cluster if the node belongs to none yet
    /// (see [`Replication::is_caught_up`]). The directory stays locked until the value is dropped.
    /// `peering` configures the peer port.
    pub async fn open(
        mut config: ReplicationConfig,
        peering: Peering,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, ReplicationError> {
        let data_dir = if config.is_storage_node {
            Box::pin(crate::legacy::check_members_before_upgrade(
                &config, &peering, &clock,
            ))
            .await?;
            DataDir::open(&config.data_dir, config.cluster_name.as_deref())?
        } else {
            DataDir::wipe_and_open(&config.data_dir, config.cluster_name.as_deref())?
        };
        data_dir.renew_identity_if_marked()?;
        data_dir.reject_interrupted_salvage()?;
        data_dir.quarantine_corrupt_directories()?;

        // An error is ignored here: if the size of the file system cannot be read, the disk guard
        // logs it.
        let disk_bytes = rustix::fs::statvfs(data_dir.dir())
            .map_or(u64::MAX, |stat| stat.f_blocks.saturating_mul(stat.f_frsize));
        config.log.segment_bytes =
            crate::disk_guard::wal_segment_bytes(config.log.segment_bytes, disk_bytes);
        if config.log_follows_disk {
            config.log_bytes = config
                .log_bytes
                .min((disk_bytes / 20).max(ReplicationConfig::default().log_bytes));
        }

        let log = open_or_recreate_corrupt_storage(&data_dir, DataDirPart::Log, || {
            Ok(Wal::open(
                data_dir.wal_files()?,
                config.log.clone(),
                Arc::clone(&clock),
                registry,
            )?)
        })?;
        let store_config = StoreConfig {
            log: Some(Arc::clone(&log)),
            ..config.store.clone()
        };
        let store = open_or_recreate_corrupt_storage(&data_dir, DataDirPart::Database, || {
            Ok(Store::open(
                &data_dir.database_dir(),
                store_config.clone(),
                registry,
            )?)
        })?;

        let raft_runtime = build_tokio_runtime("raft", 1)?;
        let data_runtime = build_tokio_runtime("shards", config.apply_threads.max(2))?;

        let stored_identity = data_dir.identity();
        let node = stored_identity.node;
        let cluster_id = match stored_identity.membership {
            MembershipState::Member { cluster_id, .. } => cluster_id,
            MembershipState::Empty | MembershipState::Bootstrapping(_) => 0,
        };
        let security = secret::load_peer_security(
            &peering.secret,
            peering.tls.as_ref(),
            data_dir.dir(),
            &stored_identity.cluster_name,
        )?;
        let identity = rpc::Identity {
            cluster_name: stored_identity.cluster_name,
            cluster_id,
            node,
        };
        let identity: rpc::LocalIdentity = Arc::new(ArcSwap::from_pointee(identity));

        let runtimes = rpc::Runtimes {
            raft: raft_runtime.handle().clone(),
            data: data_runtime.handle().clone(),
        };
        let rpc_metrics = rpc::Metrics::new(registry);
        let timeouts = Timeouts::from_round_trip(config.round_trip);
        let peers = rpc::Peers::new(
            Arc::clone(&identity),
            security.clone(),
            rpc::PeersConfig {
                connect_timeout: timeouts.connect_timeout,
                ..rpc::PeersConfig::default()
            },
            runtimes.clone(),
            rpc_metrics.clone(),
        );

        let group_context = GroupContext {
            log,
            pool: ApplyPool::start(config.apply_threads)?,
            peers,
            full_disks: Arc::default(),
            health: Arc::default(),
            member_formats: Arc::default(),
            started_at: tokio::time::Instant::now(),
            control_runtime: raft_runtime.handle().clone(),
            data_runtime: data_runtime.handle().clone(),
            metrics: Arc::new(Metrics::new(registry)),
            timeouts,
        };
        let address = peering.advertise.clone();
        let parts = NodeParts::new(ContextSetup {
            config,
            data_dir,
            store,
            clock,
            raft: group_context,
            identity,
            address,
        })?;
        parts.agreed_clock.register_metric(registry);
        if peering.replace {
            parts.membership.allow_replacing_lost_node();
        }

        let fragment_runner = Arc::new(SharedFragmentRunner::default());
        let peer_server = rpc::start_peer_rpc_server(
            peering.listener,
            Arc::new(PeerHandler::new(&parts, Arc::clone(&fragment_runner))),
            Arc::clone(&parts.context.identity),
            security,
            rpc::ServeConfig {
                snapshot_bytes_per_second: peering.snapshot_bytes_per_second,
                ..rpc::ServeConfig::default()
            },
            runtimes,
            rpc_metrics,
        );

        throttle::start_snapshot_throttle(
            &parts.context,
            peer_server.snapshot_rate_limiter(),
            peering.snapshot_bytes_per_second,
        );
        membership::start_membership_task(&parts.membership);
        let maintenance = MaintenanceTasks::start(&parts.local, data_runtime.handle())?;
        Ok(Arc::new(Self {
            parts,
            maintenance: Arc::new(maintenance),
            runtimes: Mutex::new(Some((raft_runtime, data_runtime))),
            peer_server: Mutex::new(Some(peer_server)),
            fragment_runner,
            shutdown_timed_out: AtomicBool::new(false),
        }))
    }

    /// Returns the identity of this node, as stored in its data directory.
    pub fn identity(&self) -> Identity {
        self.parts.context.data_dir.identity()
    }

    /// Returns this node's id.
    pub fn node_id(&self) -> NodeId {
        self.parts.context.node
    }

    /// Returns this node's name if its cluster has other members, or `None` if it is alone or in no
    /// cluster.
    pub fn node_name_if_clustered(&self) -> Option<String> {
        let cluster = self.parts.context.cluster.load_full()?;
        let member = cluster.members.get(&self.parts.context.node)?;
        (cluster.members.len() > 1).then(|| member.name.clone())
    }

    /// Returns the ids and names of all cluster members, including unreachable ones.
    pub fn member_names(&self) -> Vec<(NodeId, String)> {
        let cluster = self.parts.context.cluster.load();
        let members = cluster.iter().flat_map(|cluster| &cluster.members);
        members
            .map(|(node, member)| (*node, member.name.clone()))
            .collect()
    }

    /// Returns a handle that always holds the current shard map.
    pub fn shard_map(&self) -> Arc<ArcSwap<ShardMap>> {
        Arc::clone(&self.parts.context.shard_map)
    }

    /// Whether this node belongs to a cluster and all its replicas are caught up. Startup waits for
    /// this.
    pub fn is_caught_up(&self) -> bool {
        self.startup_progress().is_ready()
    }

    /// Returns why this started node is not ready: its WAL has failed, or a replica has lagged
    /// behind its leader for more than ten seconds. `/-/ready` checks this after startup.
    pub fn unready_reason(&self) -> Option<String> {
        readiness::unready_reason(&self.parts.local)
    }

    /// Waits until the cluster has removed this stateless node, and returns the reason. Only a
    /// restart lets the node join again. Never returns on a storage node, which keeps running to
    /// report its state.
    pub async fn wait_until_removed(&self) -> String {
        let mut changed = self.parts.local.changed.subscribe();
        while self.parts.context.config.is_storage_node
            || self.parts.membership.removal_reason().is_none()
        {
            if changed.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
        self.parts.membership.removal_reason().unwrap_or_default()
    }

    /// Waits until the process should restart because its database is corrupt and other nodes have
    /// all its data. Returns the reason.
    pub async fn wait_for_restart_request(&self) -> String {
        let mut restart_request = self.parts.context.restart_reason.subscribe();
        match restart_request.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Closes the peer port. Peers can no longer reach this node, but it still reaches them.
    #[cfg(test)]
    pub(crate) fn close_peer_port(&self) {
        drop(self.peer_server.lock().take());
    }

    /// Waits up to `timeout` until [`Replication::is_caught_up`] or a group has failed to start.
    /// Returns whether the node is caught up.
    pub async fn wait_caught_up(&self, timeout: Duration) -> bool {
        let mut changed = self.parts.local.changed.subscribe();
        let wait = async {
            loop {
                let progress = self.startup_progress();
                if progress.is_ready() || !progress.failed.is_empty() {
                    return;
                }
                // Poll as well: a replica that fell behind again catches up without a change
                // notification.
                let notified =
                    tokio::time::timeout(Duration::from_millis(200), changed.changed()).await;
                if matches!(notified, Ok(Err(_))) {
                    return;
                }
            }
        };

        // The result of the wait is ignored: `is_caught_up` returns false after both a timeout and
        // a failure.
        let _ = tokio::time::timeout(timeout, wait).await;
        self.is_caught_up()
    }

    /// Returns the startup progress of this node's replicas.
    pub fn startup_progress(&self) -> Progress {
        self.parts.local.startup_progress()
    }

    pub(crate) fn context(&self) -> &Context {
        &self.parts.context
    }

    /// Sets how many exemplars the shards of this node keep in memory.
    pub fn set_max_exemplars(&self, max: usize) {
        self.parts.context.store.set_max_exemplars(max);
    }

    /// Sets the out-of-order time window in ms for the shards that this node leads; `None` = no
    /// limit.
    pub fn set_out_of_order_window(&self, window_ms: Option<i64>) {
        self.parts.context.store.set_out_of_order_window(window_ms);
    }

    /// Returns the status of the high-availability (HA) sender pairs that wrote to the shards that
    /// this node leads or has led.
    pub fn ha_pair_statuses(&self) -> Vec<model::seam::HaPairStatus> {
        self.parts
            .context
            .store
            .ha_pair_statuses(self.parts.context.clock.now_ms())
    }

    /// Deletes the samples in `range` of the series of `tenant` that match one of `selectors`, in
    /// all shards, wherever their leaders are. After a failure the deletion may have been applied
    /// to some shards; a retry is harmless.
    pub async fn delete_series(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Result<(), Failure> {
        let deletion = Deletion {
            tenant: tenant.clone(),
            selectors: selectors.to_vec(),
            range,
        };
        let request = |shard| Request::Delete {
            shard,
            deletion: deletion.clone(),
        };
        leader::route_request_to_all_shard_leaders(&self.parts.local, 1, request).await?;
        self.request_erasure(self.cluster_wall_clock().now_ms())
            .await
    }

    /// Fences buckets of scrape targets when they pass to a new owner node. On return, every shard
    /// rejects scraped samples from the buckets' former owners. After a failure only some shards
    /// may be fenced; a retry is harmless.
    pub async fn fence_former_scrape_owners(&self, fence: &Fence) -> Result<(), Failure> {
        leader::fence_former_scrapers_on_all_shards(&self.parts.local, fence).await
    }

    /// Frees the space of deleted samples in this node's shards: flushes, rewrites pages and
    /// compacts. Replicas on other nodes do this periodically, see `maintenance`.
    pub async fn reclaim_space_of_deleted_samples(&self) -> Result<(), Failure> {
        let local = Arc::clone(&self.parts.local);
        local.wait_for_acknowledged_entries().await?;
        let cleaned = tokio::task::spawn_blocking(move || local.purge_deleted_samples());
        cleaned
            .await
            .unwrap_or_else(|error| Err(Failure::internal(error.to_string())))
    }

    /// Flushes all shards and the meta group to the database, and purges the WAL.
    pub async fn flush_all_shards(&self) -> Result<(), Failure> {
        let local = Arc::clone(&self.parts.local);
        let flushed = tokio::task::spawn_blocking(move || local.flush_all_shards());
        flushed
            .await
            .unwrap_or_else(|error| Err(Failure::internal(error.to_string())))
    }

    /// Returns the log index and the rolling state hash of each ready shard.
    pub fn state_hashes(&self) -> Vec<(ShardId, u64, u64)> {
        let shards = self.parts.local.shards.read();
        let ready = shards.iter().filter_map(|(id, state)| match state {
            ShardState::Ready(handle) => {
                let (index, hash) = handle.shard.state_hash();
                Some((*id, index.0, hash))
            }
            ShardState::Starting | ShardState::Failed(_) => None,
        });
        ready.collect()
    }

    /// Sets the runner that evaluates query fragments from other nodes until this node stops. Until
    /// it is set, such requests fail with a retryable error.
    pub fn set_query_fragment_runner(&self, runner: Arc<dyn FragmentRunner>) {
        *self.fragment_runner.write() = Some(runner);
    }

    /// Returns the value of `--storage.maintenance-interval`.
    pub fn maintenance_interval(&self) -> Duration {
        self.parts.context.config.maintenance_interval
    }

    /// Returns the coordinator for jobs that one node does on behalf of the cluster.
    pub fn coordinator(&self) -> coordination::Coordinator {
        coordination::Coordinator(Arc::downgrade(&self.parts.coordinator))
    }

    /// Returns the wall clock on which the storage nodes agree. It equals the local clock if that is
    /// correct, and until [`Replication::knows_cluster_time`].
    pub fn cluster_wall_clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.parts.agreed_clock) as _
    }

    /// Makes a data directory with a corrupt WAL usable again. Each group continues from its
    /// durable state and the intact log entries above it. No node may be running on the directory.
    /// Returns a line per group that describes what was discarded.
    pub fn salvage_corrupt_wal(
        config: &ReplicationConfig,
    ) -> Result<Vec<SalvageLine>, ReplicationError> {
        salvage::salvage_data_dir(config)
    }
}

impl Drop for Replication {
    fn drop(&mut self) {
        if self.shutdown_timed_out.load(Ordering::Relaxed) {
            return;
        }
        self.maintenance.stop();
        if let Some((raft, data)) = self.runtimes.lock().take() {
            raft.shutdown_background();
            data.shutdown_background();
        }
        self.parts.context.raft.pool.stop();
    }
}

/// Opens the database or the WAL of the data directory. If it is corrupt and other nodes have all
/// its data, moves it aside and creates an empty one.
fn open_or_recreate_corrupt_storage<T>(
    data_dir: &DataDir,
    part: DataDirPart,
    mut open: impl FnMut() -> Result<T, ReplicationError>,
) -> Result<T, ReplicationError> {
    match open() {
        Err(error) if data_dir.can_rebuild_from_peers(&error) => {
            data_dir.record_corruption(part, &error.to_string())?;
            data_dir.quarantine_corrupt_directories()?;
            open()
        }
        opened => opened,
    }
}

fn build_tokio_runtime(name: &'static str, threads: usize) -> Result<Runtime, ReplicationError> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name(name)
        .on_thread_start(request_short_time_slices)
        .enable_all()
        .build()
        .map_err(ReplicationError::io(name, "start runtime"))
}

/// Returns the display names of this node's groups, by replica id.
pub(crate) fn raft_group_names_by_replica_id(
    cluster: Option<&Cluster>,
    node: NodeId,
    meta_replica: Option<u64>,
) -> HashMap<u64, String> {
    let meta = meta_replica.map(|replica| (replica, "meta group".to_owned()));
    let shards = cluster
        .map(|cluster| cluster.replicas_on(node))
        .unwrap_or_default();
    let shards = shards
        .into_iter()
        .map(|(shard, replica, _)| (replica.0, format!("shard {shard}")));
    meta.into_iter().chain(shards).collect()
}
