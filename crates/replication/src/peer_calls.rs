//! The interface for calls to peers. `rpc` implements it over real connections, and the simulation
//! (`sim`) over a network that drops, delays and partitions.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use model::seam::{
    BoxFuture, Projection, SelectRequest, SeriesExemplars, SeriesIter, SeriesSource, ShardBatch,
};
use model::{Failure, Labels, LogIndex, MetricMetadata, NodeId, ShardId, TenantId};
use rpc::codec::report::WriteResponse;
use rpc::{Lane, PeerError, Peers, ReadRejection, ReadRequirement, RemoteReplica};

/// The read indexes of shards, in the order of the request.
pub(crate) type ReadIndexes = Vec<Result<LogIndex, ReadRejection>>;

/// A stream of the messages that make up a snapshot of a Raft group's state.
pub(crate) type SnapshotPieces = BoxStream<'static, Result<Bytes, PeerError>>;

/// The RPCs that this node makes to other nodes. The corresponding methods of [`Peers`] document
/// their behavior and limits.
pub(crate) trait PeerCalls: Send + Sync + Debug {
    fn set_peer_address(&self, node: NodeId, address: &str);
    fn remove_peer(&self, node: NodeId);

    /// Sets the name by which `node` appears in error and log messages.
    fn set_peer_name(&self, _node: NodeId, _name: &str) {}

    fn peer_address(&self, node: NodeId) -> Option<Arc<str>>;
    fn peer_ids(&self) -> Vec<NodeId>;
    fn time_since_last_response(&self, node: NodeId) -> Duration;

    /// Whether the last attempt to open a connection to `node` failed.
    fn last_connect_failed(&self, _node: NodeId) -> bool {
        false
    }

    /// Retries the failed connections to `node`.
    fn retry_failed_connections(&self, _node: NodeId) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Returns the expiry of this node's certificate in Unix seconds, or `None` without one.
    fn certificate_expiry(&self) -> Option<i64> {
        None
    }

    /// Returns a warning for each protection that this node does not require of its peers yet.
    fn transition_warnings(&self) -> Vec<&'static str> {
        Vec::new()
    }

    fn send_raft_message(
        &self,
        node: NodeId,
        lane: Lane,
        group: u64,
        message: Bytes,
        may_batch: bool,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, PeerError>>;

    fn write_batch(
        &self,
        node: NodeId,
        shard: ShardId,
        batch: Arc<ShardBatch>,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<WriteResponse, PeerError>>;

    fn read_index<'a>(
        &'a self,
        node: NodeId,
        shards: &'a [ShardId],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ReadIndexes, PeerError>>;

    fn evaluate_fragment(
        &self,
        node: NodeId,
        fragment: Bytes,
        idle_timeout: Duration,
    ) -> BoxFuture<'_, Result<Vec<u8>, PeerError>>;

    fn send_meta_request(
        &self,
        node: NodeId,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, PeerError>>;

    fn send_meta_request_to_address<'a>(
        &'a self,
        address: &'a str,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, PeerError>>;

    fn fetch_snapshot(
        &self,
        node: NodeId,
        descriptor: Bytes,
        idle_timeout: Duration,
    ) -> BoxFuture<'_, Result<SnapshotPieces, PeerError>>;

    /// Returns a source that reads a shard's replica on one of `nodes`, like [`RemoteReplica`].
    fn remote_replica(
        self: Arc<Self>,
        nodes: &[NodeId],
        shard: ShardId,
        requirement: ReadRequirement,
        idle_timeout: Duration,
    ) -> Arc<dyn SeriesSource>;
}

impl PeerCalls for Peers {
    fn set_peer_address(&self, node: NodeId, address: &str) {
        Self::set_address(self, node, address);
    }

    fn remove_peer(&self, node: NodeId) {
        Self::remove_peer(self, node);
    }

    fn set_peer_name(&self, node: NodeId, name: &str) {
        Self::set_name(self, node, name);
    }

    fn peer_address(&self, node: NodeId) -> Option<Arc<str>> {
        Self::address(self, node)
    }

    fn peer_ids(&self) -> Vec<NodeId> {
        Self::node_ids(self)
    }

    fn time_since_last_response(&self, node: NodeId) -> Duration {
        Self::time_since_last_response(self, node)
    }

    fn last_connect_failed(&self, node: NodeId) -> bool {
        Self::last_connect_failed(self, node)
    }

    fn retry_failed_connections(&self, node: NodeId) -> BoxFuture<'_, ()> {
        Box::pin(Self::retry_failed_connections(self, node))
    }

    fn certificate_expiry(&self) -> Option<i64> {
        Self::certificate_expiry(self)
    }

    fn transition_warnings(&self) -> Vec<&'static str> {
        Self::transition_warnings(self)
    }

    fn send_raft_message(
        &self,
        node: NodeId,
        lane: Lane,
        group: u64,
        message: Bytes,
        may_batch: bool,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, PeerError>> {
        Box::pin(Self::send_raft_message(
            self, node, lane, group, message, may_batch, timeout,
        ))
    }

    fn write_batch(
        &self,
        node: NodeId,
        shard: ShardId,
        batch: Arc<ShardBatch>,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<WriteResponse, PeerError>> {
        Box::pin(async move { Self::write_batch(self, node, shard, &batch, timeout).await })
    }

    fn read_index<'a>(
        &'a self,
        node: NodeId,
        shards: &'a [ShardId],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ReadIndexes, PeerError>> {
        Box::pin(Self::request_read_indexes(self, node, shards, timeout))
    }

    fn evaluate_fragment(
        &self,
        node: NodeId,
        fragment: Bytes,
        idle_timeout: Duration,
    ) -> BoxFuture<'_, Result<Vec<u8>, PeerError>> {
        Box::pin(Self::evaluate_query_fragment_on_node(
            self,
            node,
            fragment,
            idle_timeout,
        ))
    }

    fn send_meta_request(
        &self,
        node: NodeId,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, PeerError>> {
        Box::pin(Self::send_cluster_management_request(
            self, node, body, timeout,
        ))
    }

    fn send_meta_request_to_address<'a>(
        &'a self,
        address: &'a str,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, PeerError>> {
        Box::pin(async move {
            Ok(
                Self::send_cluster_management_request_to_address(self, address, body, timeout)
                    .await?
                    .1,
            )
        })
    }

    fn fetch_snapshot(
        &self,
        node: NodeId,
        descriptor: Bytes,
        idle_timeout: Duration,
    ) -> BoxFuture<'_, Result<SnapshotPieces, PeerError>> {
        Box::pin(async move {
            let snapshot = Self::fetch_snapshot(self, node, descriptor, idle_timeout).await?;
            let next = |mut snapshot: rpc::Snapshot| async move {
                let piece = snapshot.receive_next_snapshot_chunk().await.transpose()?;
                Some((piece, snapshot))
            };
            Ok(futures::stream::unfold(snapshot, next).boxed())
        })
    }

    fn remote_replica(
        self: Arc<Self>,
        nodes: &[NodeId],
        shard: ShardId,
        requirement: ReadRequirement,
        idle_timeout: Duration,
    ) -> Arc<dyn SeriesSource> {
        Arc::new(RemoteReplica::new(
            self,
            nodes,
            shard,
            requirement,
            idle_timeout,
        ))
    }
}

/// A series source whose reads all fail, for a simulated network that reaches no replica.
pub(crate) struct UnreachableSource;

fn unreachable_error<T>() -> Result<T, Failure> {
    Err(Failure::unavailable(
        "no sufficiently fresh replica is reachable",
        Duration::from_secs(1),
    ))
}

impl SeriesSource for UnreachableSource {
    fn select_with_projection<'a>(
        &'a self,
        _: &SelectRequest,
        _: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        unreachable_error()
    }

    fn series(&self, _: &SelectRequest, _: usize) -> Result<Vec<Labels>, Failure> {
        unreachable_error()
    }

    fn label_names(&self, _: &SelectRequest, _: usize) -> Result<Vec<String>, Failure> {
        unreachable_error()
    }

    fn label_values(&self, _: &SelectRequest, _: &str, _: usize) -> Result<Vec<String>, Failure> {
        unreachable_error()
    }

    fn exemplars(&self, _: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        unreachable_error()
    }

    fn metadata(&self, _: &TenantId, _: Option<&str>) -> Result<Vec<MetricMetadata>, Failure> {
        unreachable_error()
    }
}
