//! The service that this node offers its peers, implemented by `replication` and, for fragments, by
//! `query`.
//!
//! The handshake has verified that callers know the cluster secret; their membership is checked
//! before each call. A request may still be malformed, stale or meant for another node, which
//! results in a failure, never a panic.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::seam::{
    BoxFuture, QueryBudget, QueryLimits, SeriesSource, ShardBatch, ShardReport, ShardWriteError,
};
use model::{Failure, LogIndex, NodeId, ShardId, TenantId};

use crate::identity::Identity;

/// The reason why a node returned no read index for a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadRejection {
    /// The node does not lead the shard. Holds the leader that it knows of, if any.
    NotLeader(Option<NodeId>),
    /// The node leads the shard, or should, but could not confirm its leadership in time.
    Failed(Failure),
}

/// How up to date a replica must be before it serves a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadRequirement {
    /// The replica must have applied this entry of the shard's log. If the entry is a read index,
    /// the read is linearizable.
    Applied(LogIndex),
    /// The replica must have had contact with its leader within this duration.
    MaxStaleness(Duration),
}

/// A callback that sends one part of a snapshot. Returns `false` if the receiver has disconnected.
pub type SnapshotPartSink<'a> = dyn FnMut(Vec<u8>) -> bool + 'a;

/// Passes the parts of a snapshot to a sink in order, until the end, a failure, or the sink returns
/// `false`. It runs on a blocking thread, and the sink blocks on a slow receiver or on the rate
/// limit.
pub type SnapshotParts = Box<dyn FnOnce(&mut SnapshotPartSink<'_>) -> Result<(), Failure> + Send>;

/// The kind of calls for which a peer's membership is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdmissionKind {
    /// Raft messages, which a newly joined node may send before this node has learned of it.
    Raft,
    /// Calls that access stored data: writes, reads, query fragments and snapshots.
    Data,
}

/// Handles requests from peers. A method is cancelled by dropping its future when the caller
/// disconnects or its timeout expires.
pub trait PeerService: Send + Sync + 'static {
    /// Checks whether the node `from` may make calls of this kind. Must be fast: it runs before
    /// every call except [`PeerService::handle_meta_request`], and once a second for each
    /// connection, which is closed if [`AdmissionKind::Raft`] is denied.
    fn authorize_peer_call(&self, from: NodeId, kind: AdmissionKind) -> Result<(), Failure>;

    /// Returns the human-readable name of the node `from`, for logs.
    fn node_name(&self, from: NodeId) -> String {
        from.to_string()
    }

    /// Reports that a caller at `from` was rejected because it claims to belong to another cluster
    /// of the same name. The claim is not authenticated.
    fn report_second_cluster(&self, from: std::net::IpAddr) {
        let _ = from;
    }

    /// Handles a Raft message for `group` and returns the encoded response. Messages from one
    /// caller on one lane arrive in the order they were sent.
    fn handle_raft_message(
        &self,
        from: NodeId,
        group: u64,
        message: Bytes,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;

    /// Commits a batch if this node leads the shard.
    fn write_batch(
        &self,
        from: NodeId,
        shard: ShardId,
        batch: ShardBatch,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<ShardReport, ShardWriteError>>;

    /// Returns, for each shard, the log index that a replica must have applied to see all writes
    /// acknowledged so far.
    fn raft_read_indexes(
        &self,
        shards: Vec<ShardId>,
    ) -> BoxFuture<'_, Vec<Result<LogIndex, ReadRejection>>>;

    /// Returns this node's replica of `shard` once it meets `requirement`.
    fn wait_for_replica(
        &self,
        shard: ShardId,
        requirement: ReadRequirement,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>>;

    /// Returns the budget for reading series or labels on behalf of another node's query.
    fn query_budget_for_peer_read(
        &self,
        _tenant: &TenantId,
        limits: QueryLimits,
    ) -> Arc<QueryBudget> {
        QueryBudget::new(limits.memory_bytes)
    }

    /// Evaluates a query plan fragment, which carries its own deadline, and returns the partial
    /// result. The fragment and the result are opaque to this crate.
    fn evaluate_query_fragment(
        &self,
        from: NodeId,
        fragment: Bytes,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;

    /// Handles a cluster management request (joining, status, settings, commands for the meta
    /// group). The body is opaque to this crate.
    fn handle_meta_request(
        &self,
        from: &Identity,
        body: Bytes,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;

    /// Returns the stream of the Raft snapshot that the opaque `descriptor` identifies. The
    /// descriptor also lists the data that the caller kept from an interrupted transfer, which need
    /// not be sent again.
    fn open_snapshot(
        &self,
        from: NodeId,
        descriptor: Bytes,
    ) -> BoxFuture<'_, Result<SnapshotParts, Failure>>;
}
