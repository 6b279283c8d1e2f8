//! Real nodes with their disks and their network in memory, on the caller's runtime.
//!
//! With a paused runtime, tests of other crates can run a large cluster on one thread and count its
//! messages. Nothing is flushed or purged, and series cannot be read from another node. `sim` is the
//! simulation with faults.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use model::seam::{BoxFuture, Clock, SeriesSource, ShardBatch};
use model::{Failure, NodeId, ShardId};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use rpc::codec::report::WriteResponse;
use rpc::{Lane, PeerError, PeerService as _, ReadRequirement};
use storage::kv::MemoryKv;
use storage::log::{FaultyFiles, Wal};
use storage::{Store, StoreConfig};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::peer_service::{PeerHandler, SharedFragmentRunner};
use super::{NodeParts, Replication};
use crate::context::ContextSetup;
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

struct Host {
    service: PeerHandler,
    log: Arc<Wal>,
    is_isolated: Arc<AtomicBool>,
    received: Mutex<RequestCounts>,
}

/// The nodes, each with its name as its address.
pub struct Network(Mutex<BTreeMap<Arc<str>, Arc<Host>>>);

impl Network {
    /// Creates a network without nodes. Must be called inside a Tokio runtime.
    pub fn start() -> Arc<Self> {
        let network = Arc::new(Self(Mutex::default()));
        let weak = Arc::downgrade(&network);
        tokio::spawn(async move {
            while let Some(network) = weak.upgrade() {
                let logs = Vec::from_iter(network.0.lock().values().map(|it| Arc::clone(&it.log)));
                for log in logs.iter().filter(|log| log.has_queued_records()) {
                    log.flush_next_batch();
                }
                tokio::time::sleep(LATENCY).await;
            }
        });
        network
    }

    /// Starts a node on an empty data directory.
    pub fn start_node(
        self: &Arc<Self>,
        config: ReplicationConfig,
        clock: Arc<dyn Clock>,
    ) -> Result<Arc<Replication>, ReplicationError> {
        let data_dir = DataDir::open(&config.data_dir, None)?;
        let registry = &mut Registry::default();
        let files = Arc::new(FaultyFiles::new());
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
            cluster_id: 0,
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
            service: PeerHandler::new(&parts, Arc::clone(&fragment_runner)),
            log,
            is_isolated,
            received: Mutex::default(),
        };
        self.0.lock().insert(address.into(), Arc::new(host));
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
        Arc::clone(&self.0.lock()[node.parts.context.config.node_name.as_str()])
    }

    /// Drops all messages from and to `node` from now on.
    pub fn isolate(&self, node: &Replication) {
        self.host(node).is_isolated.store(true, Ordering::Relaxed);
    }

    /// Returns the requests that `node` has received since the last call.
    pub fn take_received_requests(&self, node: &Replication) -> RequestCounts {
        std::mem::take(&mut self.host(node).received.lock())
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
    async fn call_address<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        address: &str,
        (kind, timeout): (&str, Duration),
        serve: impl FnOnce(Arc<Host>) -> F,
    ) -> Result<T, PeerError> {
        let host = self.network.0.lock().get(address).cloned();
        let is_up = |is_isolated: &AtomicBool| !is_isolated.load(Ordering::Relaxed);
        let exchange = async {
            let host = host.filter(|it| is_up(&it.is_isolated) && is_up(&self.is_isolated));
            let Some(host) = host else {
                return std::future::pending().await;
            };
            *host.received.lock().entry(kind.to_owned()).or_default() += 1;
            let response = serve(host).await;
            tokio::time::sleep(LATENCY).await;
            response.map_err(PeerError::Failed)
        };
        (tokio::time::timeout(timeout, exchange).await).map_err(|_| PeerError::Timeout {
            peer: address.to_owned(),
            after: timeout,
        })?
    }

    async fn call<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        node: NodeId,
        kind_and_timeout: (&str, Duration),
        serve: impl FnOnce(Arc<Host>) -> F,
    ) -> Result<T, PeerError> {
        let address = self
            .peer_address(node)
            .ok_or(PeerError::UnknownNode(node))?;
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

    async fn serve_meta_request(&self, host: Arc<Host>, body: Bytes) -> Result<Bytes, Failure> {
        let from = self.identity.load_full();
        Ok(host.service.handle_meta_request(&from, body).await?.into())
    }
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
        Box::pin(self.call(node, ("raft", timeout), move |host| async move {
            let response = host
                .service
                .handle_raft_message(self.node(), group, message);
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
        Box::pin(self.call(node, ("write", timeout), move |host| async move {
            let batch = Arc::unwrap_or_clone(batch);
            Ok(host
                .service
                .write_batch(self.node(), shard, batch, timeout)
                .await)
        }))
    }

    fn read_index<'a>(
        &'a self,
        node: NodeId,
        shards: &'a [ShardId],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ReadIndexes, PeerError>> {
        Box::pin(self.call(node, ("read", timeout), move |host| async move {
            Ok(host.service.raft_read_indexes(shards.to_vec()).await)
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
            let fragment = fragment.clone();
            let serve = |host: Arc<Host>| async move {
                host.service
                    .evaluate_query_fragment(self.node(), fragment)
                    .await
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
            self.serve_meta_request(host, body)
        }))
    }

    fn send_meta_request_to_address<'a>(
        &'a self,
        address: &'a str,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, PeerError>> {
        let serve = move |host| self.serve_meta_request(host, body);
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
        _: &[NodeId],
        _: ShardId,
        _: ReadRequirement,
        _: Duration,
    ) -> Arc<dyn SeriesSource> {
        Arc::new(UnreachableSource)
    }
}
