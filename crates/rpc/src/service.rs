//! The service that this node offers its peers, implemented by `replication` and, for fragments, by `query`.
//!
//! The handshake has verified that callers know the cluster secret; their membership is checked before each call. A request
//! may still be malformed, stale or meant for another node, which results in a failure, never a panic.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::seam::{
    BoxFuture, QueryBudget, QueryLimits, SeriesSource, ShardBatch, ShardReport, ShardWriteError,
};
use model::{Failure, LogIndex, NodeId, ShardId, TenantId};

use crate::identity::Identity;

/// Why a node gave no read index for a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadRejection {
    /// This node does not lead the shard, and takes that one for the leader.
    NotLeader(Option<NodeId>),
    /// It leads, or should, and could not make sure in time.
    Failed(Failure),
}

/// What a replica must have reached before it answers a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadRequirement {
    /// This entry of the shard's log is applied: with a read index, the read is linearizable.
    Applied(LogIndex),
    /// The replica heard of its leader within this time.
    MaxStaleness(Duration),
}

/// Takes a part of a snapshot; false = nobody wants more.
pub type SnapshotPartSink<'a> = dyn FnMut(Vec<u8>) -> bool + 'a;

/// Gives the parts of a snapshot one after the other until its end, a failure, or nobody wants more. Run on a blocking
/// thread; giving a part waits while the receiver or the bound of bytes a second is behind.
pub type SnapshotParts = Box<dyn FnOnce(&mut SnapshotPartSink<'_>) -> Result<(), Failure> + Send>;

/// What a node is let in for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdmissionKind {
    /// Raft messages, which a node that joined a moment ago may send before this one has heard of it.
    Raft,
    /// Writes, reads, parts of queries and states.
    Data,
}

/// Answers peers. Every method is cancelled by dropping its future when the caller goes away or its time is up.
pub trait PeerService: Send + Sync + 'static {
    /// Whether the node `from` may make such calls: asked before each one but [`PeerService::meta`], and every second of each
    /// connection, which ends when the answer is no for [`AdmissionKind::Raft`]. So it must be quick.
    fn admits(&self, from: NodeId, entry: AdmissionKind) -> Result<(), Failure>;

    /// What people call the node `from`, for the log.
    fn name_of(&self, from: NodeId) -> String {
        from.to_string()
    }

    /// A Raft message for `group`; its answer. Messages of one caller and lane come in the order they were sent.
    fn raft(&self, from: NodeId, group: u64, message: Bytes) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;

    /// Commits a batch if this node leads the shard.
    fn write(
        &self,
        from: NodeId,
        shard: ShardId,
        batch: ShardBatch,
        limit: Duration,
    ) -> BoxFuture<'_, Result<ShardReport, ShardWriteError>>;

    /// For each shard the log index up to which a replica must have applied to see everything acknowledged so far.
    fn read_index(&self, shards: Vec<ShardId>) -> BoxFuture<'_, Vec<Result<LogIndex, ReadRejection>>>;

    /// This node's replica of the shard, once it is as far as needed.
    fn replica(
        &self,
        shard: ShardId,
        need: ReadRequirement,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>>;

    /// The budget for reading series or labels for a query of another node.
    fn read_budget(&self, _tenant: &TenantId, limits: QueryLimits) -> Arc<QueryBudget> {
        QueryBudget::new(limits.memory_bytes)
    }

    /// Evaluates a plan fragment, which carries its own deadline, into a partial; both opaque here.
    fn fragment(&self, from: NodeId, fragment: Bytes) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;

    /// A request about the cluster (joining, status, settings, commands for the meta group); opaque here.
    fn meta(&self, from: &Identity, body: Bytes) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;

    /// The parts of the state that `what` (opaque here) names. What a broken transfer left at the caller stands in
    /// `what`, so that it need not be sent again.
    fn snapshot(&self, from: NodeId, what: Bytes) -> BoxFuture<'_, Result<SnapshotParts, Failure>>;
}
