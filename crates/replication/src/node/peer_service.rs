//! Serves peers: routes Raft messages to their groups, writes to local leaders and reads to local
//! replicas.
//!
//! Cluster management requests go to `membership`, and query fragments to the runner set by
//! `Replication::set_query_fragment_runner`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use model::seam::{
    BoxFuture, FragmentRunner, QueryBudget, QueryLimits, SeriesSource, ShardBatch, ShardReport,
    ShardWriteError,
};
use model::{Failure, LogIndex, NodeId, ShardId, TenantId};
use parking_lot::RwLock;
use rpc::{AdmissionKind, Identity, PeerService, ReadRejection, ReadRequirement, SnapshotParts};

use super::handlers;
use crate::coordination;
use crate::error::RETRY_AFTER;
use crate::node::NodeParts;
use crate::raft::group::{LeaderError, MAX_LAG_ENTRIES};
use crate::raft::target::Target;
use crate::raft::term_check;
use crate::raft::types::RaftLogId;
use crate::raft::wire::{AppendResponse, Message, RaftResponse};
use crate::shard::file_repair::FileRequest;
use crate::shard::{LocalShards, catch_up};

/// Holds the runner that evaluates plan fragments of other nodes' queries, once it is set.
pub(crate) type SharedFragmentRunner = RwLock<Option<Arc<dyn FragmentRunner>>>;

/// Handles the requests that peers send to this node.
pub(crate) struct PeerHandler {
    parts: Weak<NodeParts>,
    fragment_runner: Arc<SharedFragmentRunner>,
}

impl PeerHandler {
    pub(crate) fn new(parts: &Arc<NodeParts>, fragment_runner: Arc<SharedFragmentRunner>) -> Self {
        // Hold only a weak reference, so that connections that are being served do not keep the
        // node's files open.
        Self {
            parts: Arc::downgrade(parts),
            fragment_runner,
        }
    }

    fn node_components_unless_stopping(&self) -> Result<Arc<NodeParts>, Failure> {
        self.parts
            .upgrade()
            .ok_or_else(|| Failure::unavailable("the node is stopping", RETRY_AFTER))
    }
}

impl LocalShards {
    async fn handle_raft_message(
        self: &Arc<Self>,
        from: NodeId,
        replica: u64,
        message: Bytes,
    ) -> Result<RaftResponse, Failure> {
        let message =
            Message::decode(message).map_err(|error| Failure::invalid(error.to_string()))?;
        let group = self.context.raft_group_for_replica(replica)?;
        let raft = group.raft();
        let failed = |error: &dyn std::fmt::Display| {
            Failure::unavailable(format!("{}: {error}", group.name), RETRY_AFTER)
        };

        match message {
            Message::Append(mut request) => {
                let committed = request.leader_commit.as_ref().map_or(0, RaftLogId::index);
                if !request.entries.is_empty() {
                    group.wake_from_hibernation();
                    if self
                        .context
                        .disk_guard
                        .rejects_replicated_entries(|| self.context.log.available_bytes())
                    {
                        return Ok(RaftResponse::NoSpace);
                    }
                    // Leaders pause their writes for an exhausted node, and their other entries free
                    // memory. That does not help once they have gone on without it.
                    let is_left_behind = group.participation.is_bypassed()
                        || committed > group.applied_and_commit_indexes().0 + MAX_LAG_ENTRIES;
                    if is_left_behind
                        && matches!(group.state_machine(), Target::Shard(_))
                        && self.context.memory.is_exhausted()
                    {
                        return Err(failed(&"the node has no memory for entries"));
                    }
                }

                let is_deferred = group
                    .lazy_commit
                    .try_defer_commit_notification(&mut request);
                let last = request.last_log_id();
                let response = raft.append_entries(request).await;
                let response =
                    AppendResponse::from_result(&response.map_err(|it| failed(&it))?, last);
                // If this follower defers applying the leader's commit index, do not record that
                // index. Bounded-staleness reads wait until the recorded index is applied, so they
                // would hang if the leader were never heard from again.
                if !is_deferred && !matches!(response, AppendResponse::HigherVote(_)) {
                    self.context
                        .last_contact
                        .record_leader_contact(replica, LogIndex(committed));
                }
                Ok(RaftResponse::Append(response))
            }
            Message::Vote {
                mut request,
                is_transfer,
            } => {
                group.wake_from_hibernation();
                if is_transfer {
                    // A term has one leader, so a replica in the previous term knows who it was.
                    let own = raft.with_raft_state(|state| *state.vote_ref()).await;
                    let own = own.map_err(|error| failed(&error))?;
                    let is_previous =
                        request.vote.leader_id().term.checked_sub(1) == Some(own.leader_id().term);
                    request.leadership_transfer_from = is_previous.then_some(own);
                }
                raft.vote(request)
                    .await
                    .map(RaftResponse::Vote)
                    .map_err(|error| failed(&error))
            }
            Message::PreVote(request) => {
                group.wake_from_hibernation();
                raft.pre_vote(request)
                    .await
                    .map(RaftResponse::Vote)
                    .map_err(|error| failed(&error))
            }
            Message::Transfer(request) => {
                group.wake_from_hibernation();
                if let Some(reason) = self.quarantine.quarantine_reason(replica) {
                    return Err(failed(&reason));
                }
                let response = raft.handle_transfer_leader(request).await;
                response
                    .map(RaftResponse::Transfer)
                    .map_err(|error| failed(&error))
            }
            Message::Snapshot { vote, meta } => {
                group.wake_from_hibernation();
                catch_up::fetch_and_install_snapshot(self, &group, from, vote, meta.last_log_id)
                    .await
                    .map(RaftResponse::Snapshot)
            }
        }
    }
}

/// Converts a leader's error into the rejection that is sent to peers.
fn leader_error_to_read_rejection(error: LeaderError) -> ReadRejection {
    match error {
        LeaderError::NotLeader(leader) => ReadRejection::NotLeader(leader),
        LeaderError::Failed(failure) => ReadRejection::Failed(failure),
    }
}

impl PeerService for PeerHandler {
    fn authorize_peer_call(&self, from: NodeId, kind: AdmissionKind) -> Result<(), Failure> {
        self.node_components_unless_stopping()?
            .context
            .check_peer_admission(from, kind)
    }

    fn node_name(&self, from: NodeId) -> String {
        let cluster = self
            .parts
            .upgrade()
            .and_then(|parts| parts.context.cluster.load_full());
        cluster.map_or_else(|| from.to_string(), |cluster| cluster.display_name(from))
    }

    fn report_second_cluster(&self, from: std::net::IpAddr) {
        if let Some(parts) = self.parts.upgrade() {
            let now = parts.context.clock.monotonic_time();
            *parts.membership.second_cluster.lock() = Some((from, now));
        }
    }

    fn handle_raft_message(
        &self,
        from: NodeId,
        group: u64,
        message: Bytes,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let parts = self.node_components_unless_stopping()?;
            if message.first() == Some(&term_check::REQUEST_TAG) {
                return term_check::respond_to_term_check(
                    &parts.context.log,
                    &message,
                    |replica| parts.context.groups.read().contains_key(&replica),
                );
            }
            Ok(parts
                .local
                .handle_raft_message(from, group, message)
                .await?
                .encode())
        })
    }

    fn write_batch(
        &self,
        _from: NodeId,
        shard: ShardId,
        batch: ShardBatch,
        _timeout: Duration,
    ) -> BoxFuture<'_, Result<ShardReport, ShardWriteError>> {
        Box::pin(async move {
            let parts = self
                .node_components_unless_stopping()
                .map_err(ShardWriteError::Failed)?;
            parts.local.write_as_leader(shard, Arc::new(batch)).await
        })
    }

    fn raft_read_indexes(
        &self,
        shards: Vec<ShardId>,
    ) -> BoxFuture<'_, Vec<Result<LogIndex, ReadRejection>>> {
        Box::pin(async move {
            let parts = match self.node_components_unless_stopping() {
                Ok(parts) => parts,
                Err(failure) => {
                    return shards
                        .iter()
                        .map(|_| Err(ReadRejection::Failed(failure.clone())))
                        .collect();
                }
            };
            let indexes = shards.into_iter().map(|shard| {
                let parts = Arc::clone(&parts);
                async move {
                    parts
                        .local
                        .read_index_as_leader(shard)
                        .await
                        .map_err(leader_error_to_read_rejection)
                }
            });
            futures::future::join_all(indexes).await
        })
    }

    fn wait_for_replica(
        &self,
        shard: ShardId,
        requirement: ReadRequirement,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        Box::pin(async move {
            let parts = self.node_components_unless_stopping()?;
            let handle = parts.local.wait_for_replica(shard).await?;
            match requirement {
                ReadRequirement::Applied(index) => {
                    handle
                        .group
                        .wait_applied(index, parts.context.leader_wait())
                        .await?
                }
                ReadRequirement::MaxStaleness(age) => {
                    parts
                        .local
                        .wait_until_replica_is_fresh(shard, &handle, age)
                        .await?
                }
            }
            handle.series_reader(requirement)
        })
    }

    fn query_budget_for_peer_read(
        &self,
        tenant: &TenantId,
        limits: QueryLimits,
    ) -> Arc<QueryBudget> {
        match &*self.fragment_runner.read() {
            Some(runner) => runner.budget_for_peer_read(tenant, limits),
            // Nothing evaluates query fragments while the node is starting or stopping, so use a
            // standalone memory budget.
            None => QueryBudget::new(limits.memory_bytes),
        }
    }

    fn evaluate_query_fragment(
        &self,
        _from: NodeId,
        fragment: Bytes,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let runner = self.fragment_runner.read().clone();
        Box::pin(async move {
            if let Some(response) = coordination::handle_peer_request(
                &self.node_components_unless_stopping()?.coordinator,
                &fragment,
            )
            .await
            {
                return response;
            }
            // The fragment runner is missing only while the node is starting or stopping; another
            // replica may evaluate the query fragment.
            let no_runner = || {
                Failure::unavailable(
                    "this node currently evaluates no query fragments",
                    RETRY_AFTER,
                )
            };
            runner
                .ok_or_else(no_runner)?
                .run_encoded_fragment(fragment.into())
                .await
        })
    }

    fn handle_meta_request(
        &self,
        from: &Identity,
        body: Bytes,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let from = from.clone();
        Box::pin(async move {
            handlers::handle_cluster_request(
                &*self.node_components_unless_stopping()?,
                &from,
                &body,
            )
            .await
        })
    }

    fn open_snapshot(
        &self,
        _from: NodeId,
        descriptor: Bytes,
    ) -> BoxFuture<'_, Result<SnapshotParts, Failure>> {
        Box::pin(async move {
            match FileRequest::decode(&descriptor) {
                Some(request) => {
                    request.serve_day_file(&self.node_components_unless_stopping()?.context)
                }
                None => catch_up::serve_raft_snapshot_request(
                    &self.node_components_unless_stopping()?.local,
                    &descriptor,
                ),
            }
        })
    }
}
