//! Serves peers: routes Raft messages to their groups, writes to local leaders and reads to local replicas.
//!
//! Cluster management requests go to `membership`, and query fragments to the handler set by
//! `Replication::answer_fragments`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use model::seam::{
    BoxFuture, FragmentRunner, QueryBudget, QueryLimits, SeriesSource, ShardBatch, ShardReport,
    ShardWriteError,
};
use model::{Failure, LogIndex, NodeId, ShardId, TenantId};
use openraft::raft::AppendEntriesResponse;
use parking_lot::RwLock;
use rpc::{AdmissionKind, Identity, PeerService, ReadRejection, ReadRequirement, SnapshotParts};

use super::handlers;
use crate::coordination;
use crate::error::RETRY;
use crate::node::NodeParts;
use crate::raft::group::LeadError;
use crate::raft::types::RaftLogId;
use crate::raft::wire::{Message, RaftResponse};
use crate::shard::file_repair::FileRequest;
use crate::shard::{LocalShards, catch_up};

/// Who evaluates plan fragments of other nodes' queries, once that is known.
pub(crate) type Fragments = RwLock<Option<Arc<dyn FragmentRunner>>>;

/// Answers peers for this node.
pub(crate) struct PeerHandler {
    parts: Weak<NodeParts>,
    fragments: Arc<Fragments>,
}

impl PeerHandler {
    pub(crate) fn new(parts: &Arc<NodeParts>, fragments: Arc<Fragments>) -> Self {
        // Weak: connections that are being served must not keep the node's files open.
        Self { parts: Arc::downgrade(parts), fragments }
    }

    fn parts(&self) -> Result<Arc<NodeParts>, Failure> {
        self.parts.upgrade().ok_or_else(|| Failure::unavailable("the node is stopping", RETRY))
    }
}

impl LocalShards {
    async fn answer_raft(
        self: &Arc<Self>,
        from: NodeId,
        replica: u64,
        message: Bytes,
    ) -> Result<RaftResponse, Failure> {
        let message = Message::decode(message).map_err(|error| Failure::invalid(error.to_string()))?;
        let group = self.context.group(replica)?;
        let raft = group.raft();
        let failed =
            |error: &dyn std::fmt::Display| Failure::unavailable(format!("{}: {error}", group.name), RETRY);
        match message {
            Message::Append(mut request) => {
                let committed = request.leader_commit.as_ref().map_or(0, RaftLogId::index);
                if !request.entries.is_empty() {
                    group.wake();
                    if self.context.guard.refuses_entries(|| self.context.log.room()) {
                        return Ok(RaftResponse::NoSpace);
                    }
                }
                let is_deferred = group.lazy_commit.defer(&mut request);
                let answer = raft.append_entries(request).await.map_err(|error| failed(&error))?;
                // Stale reads wait for what is noted, also when the leader is never heard again.
                if !is_deferred && !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
                    self.context.last_contact.note(replica, LogIndex(committed));
                }
                Ok(RaftResponse::Append(answer))
            }
            Message::Vote(request) => {
                group.wake();
                raft.vote(request).await.map(RaftResponse::Vote).map_err(|error| failed(&error))
            }
            Message::PreVote(request) => {
                group.wake();
                raft.pre_vote(request).await.map(RaftResponse::Vote).map_err(|error| failed(&error))
            }
            Message::Transfer(request) => {
                group.wake();
                if let Some(reason) = self.quarantine.reason(replica) {
                    return Err(failed(&reason));
                }
                let answer = raft.handle_transfer_leader(request).await;
                answer.map(RaftResponse::Transfer).map_err(|error| failed(&error))
            }
            // Up to where the sender's state goes is told by the state itself: it may go further by then.
            Message::Snapshot { vote, meta: _ } => {
                group.wake();
                catch_up::receive(self, &group, from, vote).await.map(RaftResponse::Snapshot)
            }
        }
    }
}

/// A leader's refusal as peers hear it.
fn refusal(error: LeadError) -> ReadRejection {
    match error {
        LeadError::NotLeader(leader) => ReadRejection::NotLeader(leader),
        LeadError::Failed(failure) => ReadRejection::Failed(failure),
    }
}

impl PeerService for PeerHandler {
    fn admits(&self, from: NodeId, entry: AdmissionKind) -> Result<(), Failure> {
        self.parts()?.context.admits(from, entry)
    }

    fn name_of(&self, from: NodeId) -> String {
        let cluster = self.parts.upgrade().and_then(|parts| parts.context.cluster.load_full());
        cluster.map_or_else(|| from.to_string(), |cluster| cluster.called(from))
    }

    fn raft(&self, from: NodeId, group: u64, message: Bytes) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move { Ok(self.parts()?.local.answer_raft(from, group, message).await?.encode()) })
    }

    fn write(
        &self,
        _from: NodeId,
        shard: ShardId,
        batch: ShardBatch,
        _limit: Duration,
    ) -> BoxFuture<'_, Result<ShardReport, ShardWriteError>> {
        Box::pin(async move {
            let parts = self.parts().map_err(ShardWriteError::Failed)?;
            parts.local.write_here(shard, Arc::new(batch)).await
        })
    }

    fn read_index(&self, shards: Vec<ShardId>) -> BoxFuture<'_, Vec<Result<LogIndex, ReadRejection>>> {
        Box::pin(async move {
            let parts = match self.parts() {
                Ok(parts) => parts,
                Err(failure) => {
                    return shards.iter().map(|_| Err(ReadRejection::Failed(failure.clone()))).collect();
                }
            };
            let indexes = shards.into_iter().map(|shard| {
                let parts = Arc::clone(&parts);
                async move { parts.local.read_index_here(shard).await.map_err(refusal) }
            });
            futures::future::join_all(indexes).await
        })
    }

    fn replica(
        &self,
        shard: ShardId,
        need: ReadRequirement,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        Box::pin(async move {
            let parts = self.parts()?;
            let handle = parts.local.ready(shard).await?;
            match need {
                ReadRequirement::Applied(index) => {
                    handle.group.wait_applied(index, parts.context.config.leader_wait).await?
                }
                ReadRequirement::MaxStaleness(age) => parts.local.fresh_within(shard, &handle, age).await?,
            }
            Ok(handle.shard.reader())
        })
    }

    fn read_budget(&self, tenant: &TenantId, limits: QueryLimits) -> Arc<QueryBudget> {
        match &*self.fragments.read() {
            Some(runner) => runner.read_budget(tenant, limits),
            // The node is starting or stopping.
            None => QueryBudget::new(limits.memory_bytes),
        }
    }

    fn fragment(&self, _from: NodeId, fragment: Bytes) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let runner = self.fragments.read().clone();
        Box::pin(async move {
            if let Some(answer) = coordination::answer_peer(&self.parts()?.duties, &fragment).await {
                return answer;
            }
            // A node that has just started, or is stopping: another replica may answer.
            let waits = || Failure::unavailable("this node currently evaluates no query fragments", RETRY);
            runner.ok_or_else(waits)?.run(fragment.into()).await
        })
    }

    fn meta(&self, from: &Identity, body: Bytes) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let from = from.clone();
        Box::pin(async move { handlers::answer(&*self.parts()?, &from, &body).await })
    }

    fn snapshot(&self, _from: NodeId, what: Bytes) -> BoxFuture<'_, Result<SnapshotParts, Failure>> {
        Box::pin(async move {
            match FileRequest::decode(&what) {
                Some(request) => request.serve(&self.parts()?.context),
                None => catch_up::pieces(&self.parts()?.local, &what),
            }
        })
    }
}
