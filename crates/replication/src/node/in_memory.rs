//! Real nodes with their disks and their network in memory, each on the runtime that started it.
//!
//! With paused runtimes, tests of other crates can run a cluster in virtual time, count its messages,
//! and stop, isolate and restart its nodes. Nothing is flushed or purged, so a restart replays the
//! whole WAL. `sim` is the simulation with faults of single messages and writes.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::FutureExt as _;
use model::seam::{BoxFuture, Clock, SeriesSource, ShardBatch};
use model::{Failure, NodeId, ShardId};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use rpc::codec::report::WriteResponse;
use rpc::{AdmissionKind, Lane, PeerError, PeerService as _, ReadRequirement};
use storage::kv::MemoryKv;
use storage::log::{FaultyFiles, Wal};
use storage::{Store, StoreConfig};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::peer_service::{PeerHandler, SharedFragmentRunner};
use super::shutdown::TRANSFER_TIMEOUT;
use super::{NodeParts, Replication};
use crate::context::ContextSetup;
use crate::data_dir::MembershipState;
use crate::messages::Request;
use crate::metrics::Metrics;
use crate::peer_calls::{PeerCalls, ReadIndexes, SnapshotPieces, UnreachableSource};
use crate::raft::apply::ApplyPool;
use crate::raft::group::GroupContext;
use crate::timeouts::Timeouts;
use crate::{DataDir, ReplicationConfig, ReplicationError, coordination, membership};

/// The duration of a round trip, and the longest of a WAL sync.
const LATENCY: Duration = Duration::from_millis(2);

/// The number of requests of each kind. A coordination request has the name of its handler.
pub type RequestCounts = BTreeMap<String, u64>;

/// The size of every disk.
const DISK_BYTES: u64 = 1 << 40;

struct Host {
    node: NodeId,
    service: PeerHandler,
    runtime: Handle,
    log: Arc<Wal>,
    clock: Arc<dyn Clock>,
    /// The monotonic time at which the running sync began, and the number of its records.
    sync: Mutex<Option<(Duration, usize)>>,
    is_isolated: Arc<AtomicBool>,
    is_stopped: AtomicBool,
    received: Mutex<RequestCounts>,
}

/// The nodes, each with its name as its address.
#[derive(Default)]
pub struct Network {
    hosts: Mutex<BTreeMap<Arc<str>, Arc<Host>>>,
    /// The WAL of each storage node, by its name.
    disks: Mutex<BTreeMap<String, FaultyFiles>>,
    /// How long a sync takes on the slow disks, by the name of their node.
    sync_times: Mutex<BTreeMap<String, Duration>>,
}

impl Network {
    /// Creates a network without nodes, and a task that calls [`Network::sync_disks`].
    pub fn start() -> Arc<Self> {
        let network = Arc::<Self>::default();
        let weak = Arc::downgrade(&network);
        tokio::spawn(async move {
            while let Some(network) = weak.upgrade() {
                network.sync_disks();
                tokio::time::sleep(LATENCY).await;
            }
        });
        network
    }

    /// Completes the sync of each WAL that has waited long enough for it.
    pub fn sync_disks(&self) {
        let hosts = self.hosts.lock().clone();
        for (name, host) in hosts {
            if host.is_stopped.load(Ordering::Relaxed) || !host.log.has_queued_records() {
                continue;
            }
            let (now, mut sync) = (host.clock.monotonic_time(), host.sync.lock());
            let (started, records) = *sync.get_or_insert((now, host.log.queued_record_count()));
            let takes = self.sync_times.lock().get(&*name).copied();
            if now.saturating_sub(started) >= takes.unwrap_or_default() {
                *sync = None;
                host.log.flush_oldest_records(records);
            }
        }
    }

    /// Sets how long each sync takes on the node called `name`, also after a restart.
    pub fn set_sync_time(&self, name: &str, time: Duration) {
        self.sync_times.lock().insert(name.to_owned(), time);
    }

    /// Discards the WAL of the node called `name`, which must be down.
    pub fn erase_disk(&self, name: &str) {
        self.disks.lock().remove(name);
    }

    /// Starts a node on the current runtime. A storage node continues from its last run, if any.
    pub fn start_node(
        self: &Arc<Self>,
        config: ReplicationConfig,
        clock: Arc<dyn Clock>,
    ) -> Result<Arc<Replication>, ReplicationError> {
        let (data_dir, files) = if config.is_storage_node {
            let mut disks = self.disks.lock();
            let files = disks.entry(config.node_name.clone()).or_default();
            *files = files.simulate_process_kill();
            (DataDir::open(&config.data_dir, None)?, files.clone())
        } else {
            (
                DataDir::wipe_and_open(&config.data_dir, None)?,
                FaultyFiles::new(),
            )
        };
        let registry = &mut Registry::default();
        let files = Arc::new(files);
        let log =
            Wal::open_with_manual_flush(files, config.log.clone(), Arc::clone(&clock), registry)?;
        let store_config = StoreConfig {
            log: Some(Arc::clone(&log)),
            ..config.store.clone()
        };
        let store =
            Store::open_on_key_value_backend(Arc::new(MemoryKv::new()), store_config, registry)?;
        let identity = Arc::new(ArcSwap::from_pointee(rpc::Identity {
            cluster_name: data_dir.identity().cluster_name,
            cluster_id: match data_dir.identity().membership {
                MembershipState::Member { cluster_id, .. } => cluster_id,
                MembershipState::Empty | MembershipState::Bootstrapping(_) => 0,
            },
            node: data_dir.identity().node,
        }));
        let is_isolated = Arc::<AtomicBool>::default();
        let raft = GroupContext {
            log: Arc::clone(&log),
            pool: ApplyPool::new_inline(),
            peers: Arc::new(Client {
                network: Arc::clone(self),
                identity: Arc::clone(&identity),
                is_isolated: Arc::clone(&is_isolated),
                peers: Mutex::default(),
            }),
            full_disks: Arc::default(),
            health: Arc::default(),
            member_formats: Arc::default(),
            started_at: Instant::now(),
            control_runtime: Handle::current(),
            data_runtime: Handle::current(),
            metrics: Arc::new(Metrics::new(registry)),
            timeouts: Timeouts::from_round_trip(config.round_trip),
        };
        let address = config.node_name.clone();
        let parts = NodeParts::new(ContextSetup {
            config,
            data_dir,
            store,
            clock,
            raft,
            identity,
            address: address.clone(),
        })?;

        let fragment_runner = Arc::<SharedFragmentRunner>::default();
        let host = Host {
            node: parts.context.node,
            service: PeerHandler::new(&parts, Arc::clone(&fragment_runner)),
            runtime: Handle::current(),
            log,
            clock: Arc::clone(&parts.context.clock),
            sync: Mutex::default(),
            is_isolated,
            is_stopped: AtomicBool::new(false),
            received: Mutex::default(),
        };
        self.hosts.lock().insert(address.into(), Arc::new(host));
        membership::start_membership_task(&parts.membership);
        Ok(Arc::new(Replication {
            parts,
            maintenance: Arc::default(),
            runtimes: Mutex::default(),
            peer_server: Mutex::default(),
            fragment_runner,
            shutdown_timed_out: false.into(),
        }))
    }

    fn host(&self, node: &Replication) -> Arc<Host> {
        Arc::clone(&self.hosts.lock()[node.parts.context.config.node_name.as_str()])
    }

    /// Sets whether all messages from and to `node` are dropped.
    pub fn set_isolated(&self, node: &Replication, is_isolated: bool) {
        (self.host(node).is_isolated).store(is_isolated, Ordering::Relaxed);
    }

    /// Sets whether the disk of `node` has less free space than it must keep.
    pub fn set_disk_full(node: &Replication, is_full: bool) {
        let context = &node.parts.context;
        let free = if is_full { 1 << 30 } else { DISK_BYTES };
        (context.disk_guard).record_disk_usage(free, DISK_BYTES, context.log.available_bytes());
    }

    /// Does what other nodes notice of a clean shutdown. [`Network::kill`] must follow.
    pub async fn hand_over(node: &Replication) {
        node.parts.context.stopping.store(true, Ordering::SeqCst);
        node.hand_over(TRANSFER_TIMEOUT, |_| ()).await;
    }

    /// Makes `node` refuse all connections and write no more. The caller must drop its runtime.
    pub fn kill(&self, node: &Replication) {
        self.host(node).is_stopped.store(true, Ordering::Relaxed);
        node.parts.context.log.stop_without_flushing();
    }

    /// Returns the requests that `node` has received since the last call.
    pub fn take_received_requests(&self, node: &Replication) -> RequestCounts {
        std::mem::take(&mut self.host(node).received.lock())
    }

    /// Whether `node` leads the meta group or a shard.
    pub fn leads_any_group(node: &Replication) -> bool {
        node.parts.context.leads_any_group()
    }

    /// Returns the index of the last entry of the meta group that `node` has applied.
    pub fn meta_log_index(node: &Replication) -> u64 {
        let table = node.parts.context.store.meta_table();
        table.applied_index_and_raft_state().0.0
    }
}

struct Client {
    network: Arc<Network>,
    identity: rpc::LocalIdentity,
    is_isolated: Arc<AtomicBool>,
    /// The address of each peer, and the time of its last response.
    peers: Mutex<BTreeMap<NodeId, (Arc<str>, Instant)>>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Client({})", self.identity.load().node)
    }
}

impl Client {
    /// Returns the node at `address`, unless messages to it are dropped.
    fn find_host(&self, address: &str) -> Option<Arc<Host>> {
        let host = self.network.hosts.lock().get(address).cloned();
        let is_up = |is_isolated: &AtomicBool| !is_isolated.load(Ordering::Relaxed);
        host.filter(|it| is_up(&it.is_isolated) && is_up(&self.is_isolated))
    }

    async fn call_address<T: Send + 'static, F>(
        &self,
        address: &str,
        (kind, timeout): (&str, Duration),
        serve: impl FnOnce(Arc<Host>) -> F,
    ) -> Result<T, PeerError>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let exchange = async {
            let Some(host) = self.find_host(address) else {
                return std::future::pending().await;
            };
            *host.received.lock().entry(kind.to_owned()).or_default() += 1;
            // The runtime of a stopped node cancels the task.
            let task = host.runtime.spawn(serve(Arc::clone(&host)));
            let response = AbortOnDropHandle::new(task).await;
            tokio::time::sleep(LATENCY).await;
            let response = response.map_err(|_| refused_connection(address))?;
            response.map_err(PeerError::Failed)
        };
        (tokio::time::timeout(timeout, exchange).await).map_err(|_| PeerError::Timeout {
            peer: address.to_owned(),
            after: timeout,
        })?
    }

    async fn call<T: Send + 'static, F>(
        &self,
        node: NodeId,
        kind_and_timeout: (&str, Duration),
        serve: impl FnOnce(Arc<Host>) -> F,
    ) -> Result<T, PeerError>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let address = self
            .peer_address(node)
            .ok_or(PeerError::UnknownNode(node))?;
        // A stateless node has another id after each start.
        if self.find_host(&address).is_some_and(|it| it.node != node) {
            tokio::time::sleep(LATENCY).await;
            return Err(refused_connection(&address));
        }
        let response = self.call_address(&address, kind_and_timeout, serve).await;
        if matches!(response, Ok(_) | Err(PeerError::Failed(_)))
            && let Some((_, responded_at)) = self.peers.lock().get_mut(&node)
        {
            *responded_at = Instant::now();
        }
        response
    }

    fn node(&self) -> NodeId {
        self.identity.load().node
    }
}

fn refused_connection(address: &str) -> PeerError {
    PeerError::Unreachable {
        peer: address.to_owned(),
        reason: "connection refused".to_owned(),
    }
}

async fn serve_meta_request(
    host: Arc<Host>,
    from: Arc<rpc::Identity>,
    body: Bytes,
) -> Result<Bytes, Failure> {
    Ok(host.service.handle_meta_request(&from, body).await?.into())
}

impl PeerCalls for Client {
    fn set_peer_address(&self, node: NodeId, address: &str) {
        let mut peers = self.peers.lock();
        let responded_at = peers.get(&node).map_or_else(Instant::now, |it| it.1);
        peers.insert(node, (address.into(), responded_at));
    }

    fn remove_peer(&self, node: NodeId) {
        self.peers.lock().remove(&node);
    }

    fn peer_address(&self, node: NodeId) -> Option<Arc<str>> {
        Some(Arc::clone(&self.peers.lock().get(&node)?.0))
    }

    fn peer_ids(&self) -> Vec<NodeId> {
        self.peers.lock().keys().copied().collect()
    }

    fn time_since_last_response(&self, node: NodeId) -> Duration {
        (self.peers.lock().get(&node)).map_or(Duration::ZERO, |it| it.1.elapsed())
    }

    fn send_raft_message(
        &self,
        node: NodeId,
        _: Lane,
        group: u64,
        message: Bytes,
        _: bool,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, PeerError>> {
        let from = self.node();
        Box::pin(self.call(node, ("raft", timeout), move |host| async move {
            host.service
                .authorize_peer_call(from, AdmissionKind::Raft)?;
            let response = host.service.handle_raft_message(from, group, message);
            Ok(response.await?.into())
        }))
    }

    fn write_batch(
        &self,
        node: NodeId,
        shard: ShardId,
        batch: Arc<ShardBatch>,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<WriteResponse, PeerError>> {
        let from = self.node();
        Box::pin(self.call(node, ("write", timeout), move |host| async move {
            host.service
                .authorize_peer_call(from, AdmissionKind::Data)?;
            let batch = Arc::unwrap_or_clone(batch);
            Ok(host.service.write_batch(from, shard, batch, timeout).await)
        }))
    }

    fn read_index<'a>(
        &'a self,
        node: NodeId,
        shards: &'a [ShardId],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ReadIndexes, PeerError>> {
        let (from, shards) = (self.node(), shards.to_vec());
        Box::pin(self.call(node, ("read", timeout), move |host| async move {
            host.service
                .authorize_peer_call(from, AdmissionKind::Data)?;
            Ok(host.service.raft_read_indexes(shards).await)
        }))
    }

    fn evaluate_fragment(
        &self,
        node: NodeId,
        fragment: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Vec<u8>, PeerError>> {
        Box::pin(async move {
            let kind = coordination::split_request(&fragment).map_or("query", |(name, _)| name);
            let (from, fragment) = (self.node(), fragment.clone());
            let serve = move |host: Arc<Host>| async move {
                host.service
                    .authorize_peer_call(from, AdmissionKind::Data)?;
                host.service.evaluate_query_fragment(from, fragment).await
            };
            self.call(node, (kind, timeout), serve).await
        })
    }

    fn send_meta_request(
        &self,
        node: NodeId,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, PeerError>> {
        let kind = match Request::decode(&body) {
            Ok(Request::Command(_)) => "command",
            Ok(Request::Hibernate(_)) => "probe",
            _ => "status",
        };
        Box::pin(self.call(node, (kind, timeout), move |host| {
            serve_meta_request(host, self.identity.load_full(), body)
        }))
    }

    fn send_meta_request_to_address<'a>(
        &'a self,
        address: &'a str,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, PeerError>> {
        let serve = move |host| serve_meta_request(host, self.identity.load_full(), body);
        Box::pin(self.call_address(address, ("discovery", timeout), serve))
    }

    fn fetch_snapshot(
        &self,
        _: NodeId,
        _: Bytes,
        _: Duration,
    ) -> BoxFuture<'_, Result<SnapshotPieces, PeerError>> {
        let failure = Failure::internal("a log that is never purged needs no snapshot");
        Box::pin(std::future::ready(Err(PeerError::Failed(failure))))
    }

    fn remote_replica(
        self: Arc<Self>,
        nodes: &[NodeId],
        shard: ShardId,
        requirement: ReadRequirement,
        _: Duration,
    ) -> Arc<dyn SeriesSource> {
        // Reads block their thread, so they cannot wait for another runtime.
        let read = |node: &NodeId| {
            let host = self.find_host(&self.peer_address(*node)?)?;
            let host = Some(host).filter(|it| !it.is_stopped.load(Ordering::Relaxed))?;
            let replica = host.service.wait_for_replica(shard, requirement);
            replica.now_or_never()?.ok()
        };
        (nodes.iter().find_map(read)).unwrap_or_else(|| Arc::new(UnreachableSource))
    }
}
