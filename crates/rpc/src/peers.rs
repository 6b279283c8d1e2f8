//! The clients of all peers: their addresses, and one method per request.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::seam::ShardBatch;
use model::{Failure, LogIndex, NodeId, ShardId};
use parking_lot::{Mutex, RwLock};
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Status, Streaming};

use crate::codec::report::WriteResponse;
use crate::codec::{Malformed, batch, report, status};
use crate::connect::{Client, DialOptions};
use crate::error::PeerError;
use crate::identity::{Identity, Lane, LocalIdentity, NodeNames};
use crate::lane::{Call, LaneContext, LaneHandle};
use crate::metrics::Metrics;
use crate::security::Security;
use crate::service::ReadRejection;
use crate::wire;

/// The configuration of the peer clients.
#[derive(Clone, Debug)]
pub struct PeersConfig {
    /// The timeout for each step of connecting to a peer: name resolution with TCP, TLS, and each
    /// round trip of the peer handshake. Default 1 s.
    pub connect_timeout: Duration,
    /// The maximum bytes of in-flight calls to one peer on the control lane. Default 8 MiB.
    pub control_bytes: usize,
    /// The maximum bytes of in-flight log entries to one peer. Default 32 MiB.
    pub data_bytes: usize,
    /// The maximum bytes of in-flight writes to one peer. Default 32 MiB.
    pub request_bytes: usize,
}

impl Default for PeersConfig {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(1),
            control_bytes: 8 << 20,
            data_bytes: 32 << 20,
            request_bytes: 32 << 20,
        }
    }
}

/// The Tokio runtimes on which peer connections run.
#[derive(Clone, Debug)]
pub struct Runtimes {
    /// Raft's dedicated runtime. It runs the control lane, so that control calls never wait for
    /// data work.
    pub raft: Handle,
    /// The runtime for the data and request lanes and all other work.
    pub data: Handle,
}

/// The address and the lanes of one peer.
struct Peer {
    address: watch::Sender<Arc<str>>,
    lanes: [LaneHandle; 3],
    /// When the peer last responded to any call, or when it was added if it has not responded yet.
    last_response_at: Mutex<Instant>,
}

impl Peer {
    fn connection_for_lane(&self, lane: Lane) -> &LaneHandle {
        &self.lanes[usize::from(lane.to_number())]
    }

    /// Updates `last_response_at` if `outcome` is a response or an error that the peer itself sent.
    fn record_response<T>(&self, outcome: &Result<T, PeerError>) {
        if matches!(outcome, Ok(_) | Err(PeerError::Failed(_))) {
            *self.last_response_at.lock() = Instant::now();
        }
    }
}

/// The clients of all peers of this node. Connections are opened on first use.
pub struct Peers {
    context: LaneContext,
    config: PeersConfig,
    runtimes: Runtimes,
    peers: RwLock<HashMap<NodeId, Arc<Peer>>>,
}

impl std::fmt::Debug for Peers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_map()
            .entries(
                self.peers
                    .read()
                    .iter()
                    .map(|(node, peer)| (node, peer.address.borrow().clone())),
            )
            .finish()
    }
}

impl Peers {
    /// Creates an empty set of peers.
    pub fn new(
        local_identity: LocalIdentity,
        security: Security,
        config: PeersConfig,
        runtimes: Runtimes,
        metrics: Metrics,
    ) -> Arc<Self> {
        let connect_timeout = config.connect_timeout;
        let names = NodeNames::default();
        let context = LaneContext {
            local_identity,
            security,
            connect_timeout,
            names,
            metrics,
        };
        Arc::new(Self {
            context,
            config,
            runtimes,
            peers: RwLock::default(),
        })
    }

    /// Sets the `host:port` address of `node`, and drops its connections to any previous address.
    /// The host is resolved on every connection attempt.
    pub fn set_address(&self, node: NodeId, address: &str) {
        let mut peers = self.peers.write();
        if let Some(peer) = peers.get(&node) {
            peer.address.send_if_modified(|current| {
                let changed = **current != *address;
                if changed {
                    *current = address.into();
                }
                changed
            });
            return;
        }

        let (sender, receiver) = watch::channel(Arc::from(address));
        let lanes = Lane::ALL.map(|lane| {
            let (runtime, budget) = match lane {
                Lane::Control => (&self.runtimes.raft, self.config.control_bytes),
                Lane::Data => (&self.runtimes.data, self.config.data_bytes),
                Lane::Request => (&self.runtimes.data, self.config.request_bytes),
            };
            LaneHandle::spawn_connection_task(
                self.context.clone(),
                runtime,
                node,
                lane,
                receiver.clone(),
                budget,
            )
        });
        peers.insert(
            node,
            Arc::new(Peer {
                address: sender,
                lanes,
                last_response_at: Mutex::new(Instant::now()),
            }),
        );
    }

    /// Sets the human-readable name of `node` for messages and logs. The name is kept until the
    /// process exits, even if the peer is removed.
    pub fn set_name(&self, node: NodeId, name: &str) {
        self.context.names.set_name(node, name);
    }

    /// Removes `node` and closes the connections to it.
    pub fn remove_peer(&self, node: NodeId) {
        self.peers.write().remove(&node);
    }

    /// Returns the most recently set address of `node`.
    pub fn address(&self, node: NodeId) -> Option<Arc<str>> {
        self.peers
            .read()
            .get(&node)
            .map(|peer| peer.address.borrow().clone())
    }

    /// Returns the ids of all peers that have an address.
    pub fn node_ids(&self) -> Vec<NodeId> {
        self.peers.read().keys().copied().collect()
    }

    /// Returns the time since `node` last responded to any call, or zero for a node without an
    /// address. The time also grows while no calls are made, so it does not prove that the node is
    /// unreachable.
    pub fn time_since_last_response(&self, node: NodeId) -> Duration {
        self.peers.read().get(&node).map_or(Duration::ZERO, |peer| {
            peer.last_response_at.lock().elapsed()
        })
    }

    /// Whether the last connection attempt to `node` failed on any lane. Older connections may
    /// still be open: an expired certificate closes none, and a packet filter may affect only some.
    pub fn last_connect_failed(&self, node: NodeId) -> bool {
        self.peers
            .read()
            .get(&node)
            .is_some_and(|peer| peer.lanes.iter().any(LaneHandle::last_connect_failed))
    }

    /// Retries the connections to `node` whose last attempt failed.
    pub async fn retry_failed_connections(&self, node: NodeId) {
        let Ok(peer) = self.find_peer(node) else {
            return;
        };
        let failed_lanes = peer.lanes.iter().filter(|lane| lane.last_connect_failed());
        // The results are ignored: callers use `last_connect_failed` to see whether a retry
        // succeeded.
        futures::future::join_all(
            failed_lanes.map(|lane| lane.get_or_connect_client(self.config.connect_timeout)),
        )
        .await;
    }

    /// Returns the earliest expiry time of this node's certificate, its intermediates and its CA, in
    /// Unix seconds. Returns `None` without TLS.
    pub fn certificate_expiry(&self) -> Option<i64> {
        self.context
            .security
            .tls
            .as_ref()
            .map(|tls| tls.certificate_expiry())
    }

    /// Returns a warning for each protection that this node does not require of its peers yet.
    pub fn transition_warnings(&self) -> Vec<&'static str> {
        self.context.security.transition_warnings()
    }

    /// Returns the runtime for all work except Raft's control lane.
    pub(crate) fn data_runtime(&self) -> &Handle {
        &self.runtimes.data
    }

    fn find_peer(&self, node: NodeId) -> Result<Arc<Peer>, PeerError> {
        self.peers
            .read()
            .get(&node)
            .map(Arc::clone)
            .ok_or(PeerError::UnknownNode(node))
    }

    async fn send_rpc_over_peer_connection(
        &self,
        node: NodeId,
        lane: Lane,
        call: Call,
    ) -> Result<Bytes, PeerError> {
        let peer = self.find_peer(node)?;
        let peer_name = || peer.connection_for_lane(lane).peer_name_with_address();
        let result = peer.connection_for_lane(lane).send_call(call).await;
        peer.record_response(&result);
        result.map_err(|error| match error {
            PeerError::Timeout { peer, after } if peer.is_empty() => PeerError::Timeout {
                peer: peer_name(),
                after,
            },
            error => error,
        })
    }

    /// Sends a Raft message for `group` and returns the encoded response. With `allow_delay`
    /// (heartbeats), the message may wait some milliseconds for others to share its frame. Messages
    /// on a lane arrive in call order, as long as the connection stays open.
    pub async fn send_raft_message(
        &self,
        node: NodeId,
        lane: Lane,
        group: u64,
        message: Bytes,
        allow_delay: bool,
        timeout: Duration,
    ) -> Result<Bytes, PeerError> {
        let call = Call {
            kind: wire::Kind::Raft,
            group,
            body: message,
            timeout,
            allow_delay,
            origin: 0,
        };
        self.send_rpc_over_peer_connection(node, lane, call).await
    }

    /// Sends a batch to `node`, which commits it if it leads the shard. The batch is not buffered
    /// here; retrying is up to the caller.
    pub async fn write_batch(
        &self,
        node: NodeId,
        shard: ShardId,
        batch: &ShardBatch,
        timeout: Duration,
    ) -> Result<WriteResponse, PeerError> {
        let body = Bytes::from(batch::encode_shard_batch(batch));
        let origin = batch::encode_write_origin(batch.origin);
        let call = Call {
            kind: wire::Kind::Write,
            group: shard.0.into(),
            body,
            timeout,
            allow_delay: false,
            origin,
        };
        let response = self
            .send_rpc_over_peer_connection(node, Lane::Request, call)
            .await?;
        report::decode_shard_write_response(&response)
            .map_err(|error| self.malformed_response_error(node, error))
    }

    /// Requests read indexes for `shards` from `node`, their presumed leader. The results are in
    /// the order of `shards`.
    pub async fn request_read_indexes(
        &self,
        node: NodeId,
        shards: &[ShardId],
        timeout: Duration,
    ) -> Result<Vec<Result<LogIndex, ReadRejection>>, PeerError> {
        let request = wire::ReadIndexRequest {
            shards: shards.iter().map(|shard| shard.0).collect(),
        };
        let body = Bytes::from(request.encode_to_vec());
        let call = Call {
            kind: wire::Kind::ReadIndex,
            group: 0,
            body,
            timeout,
            allow_delay: false,
            origin: 0,
        };
        let response = self
            .send_rpc_over_peer_connection(node, Lane::Control, call)
            .await?;

        let response = wire::ReadIndexResponse::decode(response).map_err(|_| {
            self.malformed_response_error(node, Malformed("not a read index response"))
        })?;
        if response.indexes.len() != shards.len() {
            return Err(
                self.malformed_response_error(node, Malformed("the response is for other shards"))
            );
        }

        let indexes = response.indexes.into_iter().map(|index| match index {
            wire::ReadIndex {
                failure: Some(failure),
                ..
            } => Err(ReadRejection::Failed(status::failure_from_proto(failure))),
            wire::ReadIndex {
                not_leader: true,
                leader,
                ..
            } => Err(ReadRejection::NotLeader(
                (leader != 0).then_some(NodeId(leader)),
            )),
            wire::ReadIndex { index, .. } => Ok(LogIndex(index)),
        });
        Ok(indexes.collect())
    }

    /// Has `node` evaluate a fragment of a query plan, which is opaque to this crate, and returns
    /// the partial result. The result's size is not limited here; the caller sets a limit in the
    /// fragment. `idle_timeout` bounds the wait for each response message. Dropping the future
    /// cancels the remote work.
    pub async fn evaluate_query_fragment_on_node(
        &self,
        node: NodeId,
        fragment: Bytes,
        idle_timeout: Duration,
    ) -> Result<Vec<u8>, PeerError> {
        let request = wire::FragmentRequest { fragment };
        let parts = self.call_grpc_on_new_stream(
            node,
            Lane::Request,
            idle_timeout,
            |mut client| async move { client.fragment(request).await },
        );
        let mut parts = parts.await?;

        let mut partial = Vec::new();
        let timed_out = || PeerError::Timeout {
            peer: self.describe_peer(node),
            after: idle_timeout,
        };
        loop {
            let part = tokio::time::timeout(idle_timeout, parts.message())
                .await
                .map_err(|_| timed_out())?;
            match part.map_err(|status| status_to_peer_error(&status, self.describe_peer(node)))? {
                Some(part) => partial.extend_from_slice(&part.bytes),
                None => return Ok(partial),
            }
        }
    }

    /// Sends a cluster management request, whose body is opaque to this crate, to `node`.
    pub async fn send_cluster_management_request(
        &self,
        node: NodeId,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, PeerError> {
        let request = wire::MetaRequest { body };
        let response =
            self.call_grpc_on_new_stream(node, Lane::Control, timeout, |mut client| async move {
                client.meta(request).await
            });
        Ok(response.await?.body)
    }

    /// Sends an opaque cluster management request to the node at `address`, over a new connection.
    /// Returns that node's identity and its response.
    pub async fn send_cluster_management_request_to_address(
        &self,
        address: &str,
        body: Bytes,
        timeout: Duration,
    ) -> Result<(Identity, Bytes), PeerError> {
        let dial = DialOptions {
            local_identity: self.context.local_identity.load_full(),
            security: &self.context.security,
            lane: Lane::Control,
            expected_node: None,
            address,
            timeout: self.config.connect_timeout.min(timeout),
            names: &self.context.names,
            metrics: &self.context.metrics,
        };

        let request = async {
            let (mut client, peer) = dial.connect_to_peer().await?;
            let response = client.meta(wire::MetaRequest { body }).await;
            let response =
                response.map_err(|status| status_to_peer_error(&status, address.to_owned()))?;
            Ok((peer, response.into_inner().body))
        };
        let timed_out = || {
            Err(PeerError::Timeout {
                peer: address.to_owned(),
                after: timeout,
            })
        };
        tokio::time::timeout(timeout, request)
            .await
            .unwrap_or_else(|_| timed_out())
    }

    /// Starts to fetch the snapshot that the opaque `descriptor` identifies from `node`.
    /// `idle_timeout` bounds the wait for each part.
    pub async fn fetch_snapshot(
        &self,
        node: NodeId,
        descriptor: Bytes,
        idle_timeout: Duration,
    ) -> Result<Snapshot, PeerError> {
        let request = wire::SnapshotRequest { descriptor };
        let parts = self.call_grpc_on_new_stream(
            node,
            Lane::Request,
            idle_timeout,
            |mut client| async move { client.snapshot(request).await },
        );
        Ok(Snapshot {
            parts: parts.await?,
            next_part_number: 0,
            peer: self.describe_peer(node),
            idle_timeout,
        })
    }

    pub(crate) async fn send_lookup_rpc(
        &self,
        node: NodeId,
        request: wire::LookupRequest,
        timeout: Duration,
    ) -> Result<wire::LookupResponse, PeerError> {
        self.call_grpc_on_new_stream(node, Lane::Request, timeout, |mut client| async move {
            client.look(request).await
        })
        .await
    }

    pub(crate) async fn start_series_select_rpc(
        &self,
        node: NodeId,
        request: wire::SelectRequest,
        timeout: Duration,
    ) -> Result<Streaming<wire::SeriesPart>, PeerError> {
        self.call_grpc_on_new_stream(node, Lane::Request, timeout, |mut client| async move {
            client.select(request).await
        })
        .await
    }

    /// Makes a gRPC call to `node` on its own HTTP/2 stream. Dropping the future resets the stream.
    async fn call_grpc_on_new_stream<T, F>(
        &self,
        node: NodeId,
        lane: Lane,
        timeout: Duration,
        call: impl FnOnce(Client) -> F,
    ) -> Result<T, PeerError>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let peer = self.find_peer(node)?;
        let lane = peer.connection_for_lane(lane);

        let request = async {
            let client = lane.get_or_connect_client(timeout).await?;
            call(client)
                .await
                .map_err(|status| status_to_peer_error(&status, lane.peer_name_with_address()))
        };
        let timed_out = || {
            Err(PeerError::Timeout {
                peer: lane.peer_name_with_address(),
                after: timeout,
            })
        };
        let result = tokio::time::timeout(timeout, request)
            .await
            .unwrap_or_else(|_| timed_out());

        peer.record_response(&result);
        Ok(result?.into_inner())
    }

    fn malformed_response_error(&self, node: NodeId, what: Malformed) -> PeerError {
        PeerError::Malformed {
            peer: self.describe_peer(node),
            what,
        }
    }

    /// Formats the name and address of `node` for messages.
    pub(crate) fn describe_peer(&self, node: NodeId) -> String {
        match self.address(node) {
            Some(address) => self.context.names.name_with_address(node, &address),
            None => self.context.names.display_name(node),
        }
    }
}

/// Converts a gRPC status to the failure that the peer's service sent, or to a transport error.
pub(crate) fn status_to_peer_error(status: &Status, peer: String) -> PeerError {
    match status::from_grpc_status(status) {
        Some(failure) => PeerError::Failed(failure),
        None if status.code() == tonic::Code::OutOfRange
            || status.code() == tonic::Code::ResourceExhausted =>
        {
            PeerError::Failed(Failure::new(
                model::Code::TooMany,
                format!("peer {peer}: {}", status.message()),
            ))
        }
        None => PeerError::Unreachable {
            peer,
            reason: status.message().to_owned(),
        },
    }
}

/// An incoming snapshot stream.
#[derive(Debug)]
pub struct Snapshot {
    parts: Streaming<wire::SnapshotPart>,
    next_part_number: u64,
    peer: String,
    idle_timeout: Duration,
}

impl Snapshot {
    /// Returns the next part of the snapshot, or `None` once the sender has ended the stream.
    pub async fn receive_next_snapshot_chunk(&mut self) -> Result<Option<Bytes>, PeerError> {
        let timed_out = || PeerError::Timeout {
            peer: self.peer.clone(),
            after: self.idle_timeout,
        };
        let part = tokio::time::timeout(self.idle_timeout, self.parts.message())
            .await
            .map_err(|_| timed_out())?;
        let Some(part) = part.map_err(|status| status_to_peer_error(&status, self.peer.clone()))?
        else {
            return Ok(None);
        };
        if part.number != self.next_part_number {
            let what = Malformed("parts of a snapshot are out of order");
            return Err(PeerError::Malformed {
                peer: self.peer.clone(),
                what,
            });
        }
        self.next_part_number += 1;
        Ok(Some(part.bytes))
    }
}
