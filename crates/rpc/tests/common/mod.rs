//! A mock peer service, and nodes that serve it on loopback.

#![allow(dead_code, reason = "each test file uses only some of the helpers")]
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use model::seam::fake::MemorySource;
use model::seam::{BoxFuture, Counts, SeriesSource, ShardBatch, ShardReport, ShardWriteError};
use model::{Code, Failure, Labels, LogIndex, NodeId, SeriesRef, ShardId};
use rpc::{
    AdmissionKind, Identity, LocalIdentity, Metrics, PeerService, Peers, PeersConfig,
    ReadRejection, ReadRequirement, Runtimes, Secret, Security, ServeConfig, ServerHandle,
    SnapshotPartSink, SnapshotParts,
};
use tokio::net::TcpListener;
use tokio::runtime::Handle;

/// The size of each part of the mock service's snapshots.
pub(crate) const SNAPSHOT_PART_BYTES: usize = 1000;
/// The size of the mock's response to the query fragment `large`. It exceeds the gRPC message size
/// limit.
pub(crate) const LARGE_RESPONSE_BYTES: usize = 70 << 20;
/// The number of parts in each snapshot of the mock service.
pub(crate) const SNAPSHOT_PARTS: u64 = 20;

/// A mock peer service whose responses echo the request, so that tests can check what arrived.
#[derive(Default)]
pub(crate) struct EchoService {
    /// The number of Raft messages received.
    pub(crate) raft_messages: AtomicU64,
    /// The number of `sleep` query fragments (which never complete) whose evaluation has started.
    pub(crate) started_fragments: AtomicUsize,
    /// The number of `sleep` query fragments (which never complete) whose evaluation was cancelled.
    pub(crate) cancelled_fragments: Arc<AtomicU64>,
    /// The series that the mock service serves as its replica of shard 1.
    pub(crate) series: Option<Arc<MemorySource>>,
    /// The id of a node to treat as removed from the cluster, or 0 for none.
    pub(crate) removed_node: AtomicU64,
}

struct CountOnDrop(Arc<AtomicU64>);

impl Drop for CountOnDrop {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

impl PeerService for EchoService {
    fn authorize_peer_call(&self, from: NodeId, _kind: AdmissionKind) -> Result<(), Failure> {
        if from.0 == self.removed_node.load(Ordering::SeqCst) {
            return Err(Failure::unavailable(
                "it was removed",
                Duration::from_secs(1),
            ));
        }
        Ok(())
    }

    /// Responds with the caller, the group and the message length. The message `sleep` never gets a
    /// response.
    fn handle_raft_message(
        &self,
        from: NodeId,
        group: u64,
        message: Bytes,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        self.raft_messages.fetch_add(1, Ordering::SeqCst);
        Box::pin(async move {
            match &*message {
                b"sleep" => std::future::pending().await,
                b"fail" => Err(Failure::unavailable("as asked", Duration::from_secs(3))),
                _ => Ok(format!("{} {group} {}", from.0, message.len()).into_bytes()),
            }
        })
    }

    /// The mock accepts writes to shard 1, and responds that node 77 is the leader for shard 2.
    /// Writes to other shards fail with `UnknownRefs`.
    fn write_batch(
        &self,
        _from: NodeId,
        shard: ShardId,
        batch: ShardBatch,
        _timeout: Duration,
    ) -> BoxFuture<'_, Result<ShardReport, ShardWriteError>> {
        Box::pin(async move {
            match shard.0 {
                1 => Ok(ShardReport {
                    incarnation: 5,
                    refs: (0..batch.series.len() as u64)
                        .map(|n| Some(SeriesRef(n + 10)))
                        .collect(),
                    written: Counts {
                        samples: batch.samples.len() as u64,
                        ..Counts::default()
                    },
                    ..ShardReport::default()
                }),
                2 => Err(ShardWriteError::NotLeader {
                    leader: Some(NodeId(77)),
                }),
                _ => Err(ShardWriteError::UnknownRefs),
            }
        })
    }

    fn raft_read_indexes(
        &self,
        shards: Vec<ShardId>,
    ) -> BoxFuture<'_, Vec<Result<LogIndex, ReadRejection>>> {
        let index = |shard: ShardId| match shard.0 {
            1 => Ok(LogIndex(1234)),
            2 => Err(ReadRejection::NotLeader(None)),
            _ => Err(ReadRejection::Failed(Failure::internal("no such shard"))),
        };
        Box::pin(async move { shards.into_iter().map(index).collect() })
    }

    fn wait_for_replica(
        &self,
        shard: ShardId,
        requirement: ReadRequirement,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        Box::pin(async move {
            match (&self.series, requirement) {
                (Some(series), ReadRequirement::Applied(LogIndex(7))) if shard.0 == 1 => {
                    Ok(Arc::clone(series) as _)
                }
                _ => Err(Failure::new(
                    Code::NotFound,
                    format!("shard {shard} at {requirement:?} is not here"),
                )),
            }
        })
    }

    /// Responds with the fragment's bytes reversed. `large` gets a response above the message size
    /// limit. `sleep` never completes, and its cancellation is counted.
    fn evaluate_query_fragment(
        &self,
        _from: NodeId,
        fragment: Bytes,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            if &*fragment == b"sleep" {
                let _cancelled = CountOnDrop(Arc::clone(&self.cancelled_fragments));
                self.started_fragments.fetch_add(1, Ordering::SeqCst);
                std::future::pending::<()>().await;
            }
            if &*fragment == b"large" {
                return Ok((0..LARGE_RESPONSE_BYTES).map(|index| index as u8).collect());
            }
            Ok(fragment.iter().rev().copied().collect())
        })
    }

    fn handle_meta_request(
        &self,
        from: &Identity,
        body: Bytes,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let response = format!("{} {}", from.node.0, String::from_utf8_lossy(&body));
        Box::pin(async move { Ok(response.into_bytes()) })
    }

    /// The mock produces a Raft snapshot of numbered parts. If `descriptor` is the text `damaged`,
    /// it fails after three parts.
    fn open_snapshot(
        &self,
        _from: NodeId,
        descriptor: Bytes,
    ) -> BoxFuture<'_, Result<SnapshotParts, Failure>> {
        Box::pin(async move {
            Ok(Box::new(move |send_part: &mut SnapshotPartSink<'_>| {
                for number in 0..SNAPSHOT_PARTS {
                    if &*descriptor == b"damaged" && number == 3 {
                        return Err(Failure::new(Code::Corrupt, "part 3 is damaged"));
                    }
                    if !send_part(vec![number as u8; SNAPSHOT_PART_BYTES]) {
                        break;
                    }
                }
                Ok(())
            }) as SnapshotParts)
        })
    }
}

/// A test node with a peer client and a server on loopback.
pub(crate) struct Node {
    pub(crate) identity: LocalIdentity,
    pub(crate) service: Arc<EchoService>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) address: String,
    pub(crate) server: Option<ServerHandle>,
    pub(crate) security: Security,
}

pub(crate) fn peer_security_without_tls() -> Security {
    Security {
        secret: Secret::new(b"a secret of 16+ bytes").unwrap(),
        tls: None,
        is_tls_optional: false,
    }
}

pub(crate) fn build_test_node_identity(node: u64) -> LocalIdentity {
    Arc::new(ArcSwap::from_pointee(Identity {
        cluster_name: "eu".into(),
        cluster_id: 9,
        node: NodeId(node),
    }))
}

pub(crate) fn current_tokio_runtime_handles() -> Runtimes {
    Runtimes {
        raft: Handle::current(),
        data: Handle::current(),
    }
}

impl Node {
    pub(crate) async fn start(node: u64, security: Security, service: EchoService) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let identity = build_test_node_identity(node);
        let service = Arc::new(service);
        let peers = Peers::new(
            Arc::clone(&identity),
            security.clone(),
            PeersConfig::default(),
            current_tokio_runtime_handles(),
            Metrics::default(),
        );

        let mut node = Self {
            identity,
            service,
            peers,
            address,
            server: None,
            security,
        };
        node.start_server(listener);
        node
    }

    pub(crate) fn start_server(&mut self, listener: TcpListener) {
        let config = ServeConfig {
            handshake_timeout: Duration::from_secs(2),
            ..ServeConfig::default()
        };
        self.address = listener.local_addr().unwrap().to_string();
        self.server = Some(rpc::start_peer_rpc_server(
            listener,
            Arc::clone(&self.service) as _,
            Arc::clone(&self.identity),
            self.security.clone(),
            config,
            current_tokio_runtime_handles(),
            Metrics::default(),
        ));
    }

    pub(crate) fn id(&self) -> NodeId {
        self.identity.load().node
    }

    pub(crate) fn add_peer(&self, other: &Self) {
        self.peers.set_address(other.id(), &other.address);
    }
}

/// Starts two nodes and gives the first the address of the second.
pub(crate) async fn start_node_pair(security: Security, service: EchoService) -> (Node, Node) {
    let a = Node::start(1, security.clone(), EchoService::default()).await;
    let b = Node::start(2, security, service).await;
    a.add_peer(&b);
    (a, b)
}

pub(crate) fn build_in_memory_test_series(count: usize) -> MemorySource {
    let mut source = MemorySource::new();
    for number in 0..count {
        let labels =
            Labels::from_pairs([("__name__", "up"), ("instance", &format!("host-{number}"))])
                .unwrap();
        for minute in 0..60 {
            source.push(
                &labels,
                minute * 60_000,
                (number * 60) as f64 + minute as f64 / 7.0,
            );
        }
    }
    source
}
