//! A node: opens the data directory, implements the seams, runs background tasks and shuts down gracefully.
//!
//! Opening returns immediately. `membership` then joins or bootstraps the cluster, starts the meta group, and starts a
//! replica whenever the meta state places one here. Each replica serves as soon as it is ready. Until the cluster is known,
//! the shard map has epoch 0, under which nothing is written or read.
//!
//! Submodules: [`seams`] (for other crates); [`status`], [`health`], [`operator`] and [`retention`] (for operators);
//! [`peer_service`] and [`handlers`] (for peers); the background tasks [`reconcile`], [`moves`], [`hibernate`],
//! [`connectivity`] and [`restart`]; [`snapshot`], [`salvage`] and [`recover`] (data directories derived from others);
//! [`recover_online`] (lost quorums); [`stop`].

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use model::seam::{Clock, Fence, FragmentRunner};
use model::{Failure, Matcher, NodeId, ShardId, TenantId, TimeRange};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use storage::log::{DiskFiles, Wal};
use storage::scheduling::ask_for_short_slices;
use storage::{Store, StoreConfig};
use tokio::runtime::Runtime;
use topology::ShardMap;

use crate::agreed_time::{self, AgreedClock};
use crate::config::{Peering, ReplicationConfig};
use crate::context::{Context, Setup};
use crate::data_dir::corruption::DataDirPart;
use crate::data_dir::{DataDir, Identity, MembershipState, secret};
use crate::maintenance::cluster_size::ImportBudget;
use crate::maintenance::{MaintenanceTasks, scrub, throttle};
use crate::membership::{self, Membership, heal};
use crate::messages::{Deletion, Request};
use crate::meta::Cluster;
use crate::metrics::Metrics;
use crate::node::peer_service::{Fragments, PeerHandler};
use crate::raft::apply::ApplyPool;
use crate::raft::group::GroupContext;
use crate::shard::leader::{self, ask_leader};
use crate::shard::{LocalShards, ShardState, compare, ready};
use crate::timeouts::Timeouts;
use crate::{ReplicationError, coordination};

mod backup;
mod connectivity;
mod handlers;
mod health;
mod hibernate;
pub(crate) mod moves;
mod new_cluster;
mod operator;
pub(crate) mod peer_service;
pub(crate) mod reconcile;
mod recover;
pub(crate) mod recover_online;
mod replacement;
mod replicas;
mod restart;
mod restore;
mod retention;
mod salvage;
mod seams;
mod snapshot;
mod status;
mod stop;

pub use backup::BackupTrigger;
pub use new_cluster::RestorePart;
pub use operator::Operator;
pub use recover_online::RecoveryOptions;
pub use restore::RestoreDir;

pub use crate::shard::Progress;

/// What `Replication::salvage` did to one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SalvageLine {
    /// The group: a shard or the meta group.
    pub group: String,
    /// What was found and what became of it, for people.
    pub text: String,
}

/// The parts of a node.
pub(crate) struct NodeParts {
    pub(crate) context: Arc<Context>,
    pub(crate) local: Arc<LocalShards>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) duties: Arc<coordination::State>,
    pub(crate) time: Arc<AgreedClock>,
    /// Held while a snapshot is made.
    pub(crate) snapshotting: tokio::sync::Mutex<()>,
    import_budget: tokio::sync::Mutex<ImportBudget>,
}

impl NodeParts {
    /// Those of a node on which nothing runs yet.
    pub(crate) fn new(setup: Setup) -> Result<Arc<Self>, ReplicationError> {
        let context = Context::new(setup)?;
        let local = LocalShards::new(&context)?;
        let time = Arc::new(AgreedClock::new(Arc::clone(&context.clock)));
        let duties = coordination::State::new(Arc::clone(&context), Arc::clone(&time));
        crate::shard::tsdb_status::serve(&local, &coordination::Coordinator(Arc::downgrade(&duties)));
        let (of_time, of_duties) = (Arc::clone(&time), Arc::clone(&duties));
        let tasks = move |membership: &Arc<Membership>| {
            let Membership { context, local, .. } = &**membership;
            reconcile::start(local);
            hibernate::start(context);
            connectivity::start(local);
            restart::start(membership);
            compare::start(local);
            scrub::start(local);
            heal::start(membership);
            agreed_time::start(context, &of_time);
            coordination::start(&of_duties);
        };
        let membership = Membership::new(&local, Box::new(tasks));
        let snapshotting = tokio::sync::Mutex::default();
        Ok(Arc::new(Self {
            context,
            local,
            membership,
            duties,
            time,
            snapshotting,
            import_budget: Default::default(),
        }))
    }
}

/// This node's replicas.
pub struct Replication {
    pub(crate) parts: Arc<NodeParts>,
    upkeep: Arc<MaintenanceTasks>,
    runtimes: Mutex<Option<(Runtime, Runtime)>>,
    serving: Mutex<Option<rpc::ServerHandle>>,
    fragments: Arc<Fragments>,
    /// Whether something did not end in time when the node stopped: nobody waits for it any more.
    given_up: AtomicBool,
}

impl std::fmt::Debug for Replication {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Replication({:016x})", self.node().0)
    }
}

impl Replication {
    /// Opens the data folder of `config` with its log and database. What it holds is started in the background, as is
    /// forming or joining a cluster where it belongs to none yet (see [`Replication::caught_up`]). The folder stays
    /// locked until the value is dropped. `peering` is where other nodes reach this one.
    pub async fn open(
        mut config: ReplicationConfig,
        peering: Peering,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, ReplicationError> {
        let folder = if config.stores {
            DataDir::open(&config.data_dir, config.cluster_name.as_deref())?
        } else {
            DataDir::open_emptied(&config.data_dir, config.cluster_name.as_deref())?
        };
        folder.set_aside()?;
        // Where the file system does not tell its size, the disk guard says so.
        let disk = rustix::fs::statvfs(folder.dir())
            .map_or(u64::MAX, |stat| stat.f_blocks.saturating_mul(stat.f_frsize));
        config.log.segment_bytes = crate::disk_guard::segment_bytes(config.log.segment_bytes, disk);
        if config.log_follows_disk {
            config.log_bytes = config.log_bytes.min((disk / 20).max(ReplicationConfig::default().log_bytes));
        }
        let log = or_without(&folder, DataDirPart::Log, || {
            let dir = folder.log_dir();
            let files =
                DiskFiles::new(&dir).map_err(ReplicationError::io(dir.display().to_string(), "create"))?;
            Ok(Wal::open(Arc::new(files), config.log.clone(), Arc::clone(&clock), registry)?)
        })?;
        let stored = StoreConfig { log: Some(Arc::clone(&log)), ..config.store.clone() };
        let store = or_without(&folder, DataDirPart::Database, || {
            Ok(Store::open(&folder.store_dir(), stored.clone(), registry)?)
        })?;
        let raft = runtime("raft", 1)?;
        let data = runtime("shards", config.apply_threads.max(2))?;
        let known = folder.identity();
        let node = known.node;
        let cluster_id = match known.standing {
            MembershipState::Member { cluster_id, .. } => cluster_id,
            MembershipState::Empty | MembershipState::Forming(_) => 0,
        };
        let security =
            secret::security(&peering.secret, peering.tls.as_ref(), folder.dir(), &known.cluster_name)?;
        let identity = rpc::Identity { cluster_name: known.cluster_name, cluster_id, node };
        let identity: rpc::LocalIdentity = Arc::new(ArcSwap::from_pointee(identity));
        let runtimes = rpc::Runtimes { raft: raft.handle().clone(), data: data.handle().clone() };
        let wire = rpc::Metrics::new(registry);
        let times = Timeouts::of(config.round_trip);
        let peers = rpc::Peers::new(
            Arc::clone(&identity),
            security.clone(),
            rpc::PeersConfig { connect_limit: times.connect, ..rpc::PeersConfig::default() },
            runtimes.clone(),
            wire.clone(),
        );
        let context = GroupContext {
            log,
            pool: ApplyPool::start(config.apply_threads)?,
            peers,
            full_disks: Arc::default(),
            control: raft.handle().clone(),
            data: data.handle().clone(),
            metrics: Arc::new(Metrics::new(registry)),
            times,
        };
        let address = peering.advertise.clone();
        let parts = NodeParts::new(Setup { config, folder, store, clock, raft: context, identity, address })?;
        if peering.replace {
            parts.membership.replace_lost();
        }
        let fragments = Arc::new(Fragments::default());
        let serving = rpc::serve(
            peering.listener,
            Arc::new(PeerHandler::new(&parts, Arc::clone(&fragments))),
            Arc::clone(&parts.context.identity),
            security,
            rpc::ServeConfig {
                snapshot_bytes_per_second: peering.snapshot_bytes_per_second,
                ..rpc::ServeConfig::default()
            },
            runtimes,
            wire,
        );
        throttle::start(&parts.context, serving.pace(), peering.snapshot_bytes_per_second);
        membership::start(&parts.membership);
        let upkeep = MaintenanceTasks::start(&parts.local, data.handle())?;
        Ok(Arc::new(Self {
            parts,
            upkeep: Arc::new(upkeep),
            runtimes: Mutex::new(Some((raft, data))),
            serving: Mutex::new(Some(serving)),
            fragments,
            given_up: AtomicBool::new(false),
        }))
    }

    /// Who this node is.
    pub fn identity(&self) -> Identity {
        self.parts.context.folder.identity()
    }

    /// This node's id.
    pub fn node(&self) -> NodeId {
        self.parts.context.node
    }

    /// This node's name in a cluster that has other members, too; none while it is alone or in no cluster.
    pub fn name_among_others(&self) -> Option<String> {
        let cluster = self.parts.context.cluster.load_full()?;
        let own = cluster.members.get(&self.parts.context.node)?;
        (cluster.members.len() > 1).then(|| own.name.clone())
    }

    /// All members of this node's cluster with their names, whether they answer or not.
    pub fn members(&self) -> Vec<(NodeId, String)> {
        let cluster = self.parts.context.cluster.load();
        let members = cluster.iter().flat_map(|cluster| &cluster.members);
        members.map(|(node, member)| (*node, member.name.clone())).collect()
    }

    /// The shard map, kept current.
    pub fn shard_map(&self) -> Arc<ArcSwap<ShardMap>> {
        Arc::clone(&self.parts.context.map)
    }

    /// Whether this node belongs to a cluster and all its replicas are caught up: what a start waits for.
    pub fn caught_up(&self) -> bool {
        self.progress().is_ready()
    }

    /// Why this node, once it has started, is not as good as others: its log has failed, or a replica here is behind its
    /// leader for more than ten seconds. What `/-/ready` asks of a node that has started.
    pub fn unready(&self) -> Option<String> {
        ready::unready(&self.parts.local)
    }

    /// Returns when a node that stores nothing was forgotten by its cluster, with the reason: only a new start has it join again.
    /// Never of one that stores: it goes on to say what became of it.
    pub async fn forgotten(&self) -> String {
        let mut changed = self.parts.local.changed.subscribe();
        while self.parts.context.config.stores || self.parts.membership.shut_out_for().is_none() {
            if changed.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
        self.parts.membership.shut_out_for().unwrap_or_default()
    }

    /// Returns when the process should start again, with the reason: its database is damaged, and others have everything.
    pub async fn starts_again(&self) -> String {
        let mut wanted = self.parts.context.starts_again.subscribe();
        match wanted.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Closes the peer port: others do not reach this node any more, though it reaches them.
    #[cfg(test)]
    pub(crate) fn stop_answering(&self) {
        drop(self.serving.lock().take());
    }

    /// Waits until [`Replication::caught_up`] or a group failed to start, at most `limit`.
    pub async fn wait_caught_up(&self, limit: Duration) -> bool {
        let mut changed = self.parts.local.changed.subscribe();
        let wait = async {
            loop {
                let progress = self.progress();
                if progress.is_ready() || !progress.failed.is_empty() {
                    return;
                }
                // A replica that is behind again catches up without a change here.
                let again = tokio::time::timeout(Duration::from_millis(200), changed.changed()).await;
                if matches!(again, Ok(Err(_))) {
                    return;
                }
            }
        };
        // The answer below says how it ended.
        let _ = tokio::time::timeout(limit, wait).await;
        self.caught_up()
    }

    /// How far starting is.
    pub fn progress(&self) -> Progress {
        self.parts.local.progress()
    }

    /// Sets how many exemplars the shards of this node keep in memory.
    pub fn set_max_exemplars(&self, max: usize) {
        self.parts.context.store.set_max_exemplars(max);
    }

    /// Sets the out-of-order time window, ms, of the shards that this node leads; `None` = no limit.
    pub fn set_out_of_order_window(&self, window_ms: Option<i64>) {
        self.parts.context.store.set_out_of_order_window(window_ms);
    }

    /// The HA pairs that wrote to the shards that this node leads, or has led.
    pub fn ha_pairs(&self) -> Vec<model::seam::HaPairStatus> {
        self.parts.context.store.ha_pairs(self.parts.context.clock.now_ms())
    }

    /// Deletes the samples in `range` of series of `tenant` that match one of `selectors`, in all shards, wherever their
    /// leaders are. After a failure some shards may have deleted; a retry is harmless.
    pub async fn delete_series(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Result<(), Failure> {
        let what = Deletion { tenant: tenant.clone(), selectors: selectors.to_vec(), range };
        for shard in self.parts.context.map.load().all_shards() {
            ask_leader(&self.parts.local, shard, &Request::Delete { shard, what: what.clone() }).await?;
        }
        Ok(())
    }

    /// Gives buckets of scrape targets another owner: when it returns every shard refuses what older ones write. After a
    /// failure some shards may refuse it; a retry is harmless.
    pub async fn fence(&self, fence: &Fence) -> Result<(), Failure> {
        leader::fence(&self.parts.local, fence).await
    }

    /// Frees the space of deleted samples of the shards on this node: flushes, writes pages anew, compacts. The other
    /// replicas do so by themselves from time to time, see `upkeep`.
    pub async fn clean_deleted(&self) -> Result<(), Failure> {
        let local = Arc::clone(&self.parts.local);
        let cleaned = tokio::task::spawn_blocking(move || {
            local.flush_all()?;
            for (id, handle) in local.ready_shards() {
                let done =
                    handle.shard.clean_deleted().map_err(|error| local.context.explain(error.into()))?;
                if done.left > 0 {
                    let what = format!("shard {id}: {} pages may still hold deleted samples", done.left);
                    return Err(Failure::internal(what));
                }
            }
            Ok(())
        });
        cleaned.await.unwrap_or_else(|error| Err(Failure::internal(error.to_string())))
    }

    /// Flushes all shards and the meta group to the database, and purges the log.
    pub async fn flush(&self) -> Result<(), Failure> {
        let local = Arc::clone(&self.parts.local);
        let flushed = tokio::task::spawn_blocking(move || local.flush_all());
        flushed.await.unwrap_or_else(|error| Err(Failure::internal(error.to_string())))
    }

    /// Index and rolling state hash of each ready shard.
    pub fn state_hashes(&self) -> Vec<(ShardId, u64, u64)> {
        let shards = self.parts.local.shards.read();
        let ready = shards.iter().filter_map(|(id, local)| match local {
            ShardState::Ready(handle) => {
                let (index, hash) = handle.shard.state_hash();
                Some((*id, index.0, hash))
            }
            ShardState::Starting | ShardState::Failed(_) => None,
        });
        ready.collect()
    }

    /// Has `runner` evaluate the fragments that other nodes send, until the node stops. Before that they are told to
    /// ask elsewhere or again.
    pub fn answer_fragments(&self, runner: Arc<dyn FragmentRunner>) {
        *self.fragments.write() = Some(runner);
    }

    /// What one node of the cluster does for all.
    pub fn duties(&self) -> coordination::Coordinator {
        coordination::Coordinator(Arc::downgrade(&self.parts.duties))
    }

    /// The wall clock on which a majority of the nodes agrees; this node's own where that is right.
    pub fn agreed_clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.parts.time) as _
    }

    /// Makes a data folder with a damaged node log usable: groups go on from what storage holds durably and what is
    /// whole in the log above it. Not while a node runs on it. Returns what was given up, a line a group.
    pub fn salvage(config: &ReplicationConfig) -> Result<Vec<SalvageLine>, ReplicationError> {
        salvage::salvage(config)
    }
}

impl Drop for Replication {
    fn drop(&mut self) {
        if self.given_up.load(Ordering::Relaxed) {
            return;
        }
        self.upkeep.stop();
        if let Some((raft, data)) = self.runtimes.lock().take() {
            raft.shutdown_background();
            data.shutdown_background();
        }
        self.parts.context.raft.pool.stop();
    }
}

/// Opens a part of the folder; where that is damaged and others have all of it, a new one in its place.
fn or_without<T>(
    folder: &DataDir,
    part: DataDirPart,
    mut open: impl FnMut() -> Result<T, ReplicationError>,
) -> Result<T, ReplicationError> {
    match open() {
        Err(error) if folder.may_heal(&error) => {
            folder.note_damage(part, &error.to_string())?;
            folder.set_aside()?;
            open()
        }
        opened => opened,
    }
}

fn runtime(name: &'static str, threads: usize) -> Result<Runtime, ReplicationError> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name(name)
        .on_thread_start(ask_for_short_slices)
        .enable_all()
        .build()
        .map_err(ReplicationError::io(name, "start runtime"))
}

/// Replicas of this node by group id, for messages.
pub(crate) fn group_names(
    cluster: Option<&Cluster>,
    node: NodeId,
    meta_replica: Option<u64>,
) -> HashMap<u64, String> {
    let meta = meta_replica.map(|replica| (replica, "meta group".to_owned()));
    let shards = cluster.map(|cluster| cluster.replicas_on(node)).unwrap_or_default();
    let shards = shards.into_iter().map(|(shard, replica, _)| (replica.0, format!("shard {shard}")));
    meta.into_iter().chain(shards).collect()
}
