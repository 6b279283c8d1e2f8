//! Routes requests to a shard: writes to its leader, reads to a sufficiently fresh replica, and
//! query fragments to a node with a replica.
//!
//! The leader is taken from the local replica if there is one, else from the last response, else by
//! querying the nodes. A write or read index request that reaches the wrong node is redirected to
//! the leader that this node names. That continues until the request times out or no quorum is
//! reachable (`context::quorum`); it then fails as unavailable and names the shard. A local leader
//! is a function call.
//!
//! A linearizable read requests the leader's read index, in one call for all shards and queries
//! that wait for the same node. It then reads the local replica once that has applied the index, or
//! a remote replica, hedged by a second one if the first is slow. With a staleness bound, a replica
//! that recently heard from its leader responds on its own.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::seam::{
    MAX_ENTRY_BYTES, ReadLevel, SeriesSource, ShardBatch, ShardReport, ShardWriteError,
};
use model::{Code, Epoch, Failure, LogIndex, NodeId, ShardId};
use openraft::rt::WatchReceiver as _;
use parking_lot::Mutex;
use rpc::{ReadRejection, ReadRequirement};
use storage::BatchPieces;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::RETRY_AFTER;
use crate::raft::group::{Group, LeaderError};
use crate::shard::LocalShards;
use crate::shard::write::ShardHandle;

/// The maximum size of a batch in a log entry, which it shares with other batches. Larger batches
/// are committed in pieces.
const MAX_BATCH_BYTES: usize = MAX_ENTRY_BYTES / 2;
/// The smaller size, in bytes, into which a write batch is split for a retry after its Raft log
/// entry was too large. An entry can be three times as large as estimated.
const MAX_SMALL_BATCH_BYTES: usize = MAX_ENTRY_BYTES / 6;
/// The delay between two attempts to route a request while the shard's leader is unknown.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long the local replica may take to apply a read index before a remote replica serves the
/// read.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a peer may send nothing during a streamed read from its replica before the read fails.
const READ_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a node that failed to respond to a query fragment is avoided, if another node also has
/// the shard.
const FAILED_NODE_COOLDOWN: Duration = Duration::from_secs(2);
/// A last-resort timeout for a query fragment. The fragment carries its own deadline, a dead
/// connection is detected within seconds, and the caller times out earlier.
const FRAGMENT_TIMEOUT: Duration = Duration::from_secs(3600);

/// A read that waits for the read index of its shard, and the channel that delivers the index.
type WaitingRead = (ShardId, oneshot::Sender<Result<LogIndex, LeaderError>>);

/// The routing state: cached shard leaders, queued read index requests and recently failed nodes.
#[derive(Debug, Default)]
pub(crate) struct Router {
    /// The last known leader of each shard, used for shards without a local replica.
    leaders: Mutex<HashMap<ShardId, NodeId>>,
    /// For each node with a read index request in flight, the reads that wait for the next request.
    waiting_reads: Mutex<HashMap<NodeId, Vec<WaitingRead>>>,
    /// The time at which each node last failed to respond to a query fragment.
    fragment_failures: Mutex<HashMap<NodeId, Instant>>,
}

impl Router {
    /// Caches `leader` as the shard's leader, as if a response had named it.
    #[cfg(test)]
    pub(crate) fn set_cached_leader_for_test(&self, shard: ShardId, leader: NodeId) {
        self.update_cached_leader(shard, Some(leader));
    }

    fn update_cached_leader(&self, shard: ShardId, leader: Option<NodeId>) {
        let mut leaders = self.leaders.lock();
        match leader {
            Some(leader) => {
                leaders.insert(shard, leader);
            }
            None => {
                leaders.remove(&shard);
            }
        }
    }
}

/// The outcome of one attempt to run a request on a shard's leader.
pub(super) enum AttemptOutcome<T> {
    Done(T),
    /// The attempt failed. Holds the node to retry on (`None` means the next probable leader) and
    /// the error.
    Retry(Option<NodeId>, Failure),
}

impl LocalShards {
    /// Commits a batch on the shard's leader. A batch that is too large for one entry is committed
    /// in pieces, one after the other. After an error some pieces may be committed; sending the
    /// batch again is harmless.
    pub(crate) async fn route_write(
        self: &Arc<Self>,
        shard: ShardId,
        batch: Arc<ShardBatch>,
    ) -> Result<ShardReport, ShardWriteError> {
        let failing_writes = &self.context.health().failing_writes;
        let destination = (shard, batch.origin == model::seam::WriteOrigin::Rule);
        failing_writes.record_attempt(destination, self.context.clock.monotonic_time());
        let result = match self
            .split_and_route_write_batch(shard, Arc::clone(&batch), MAX_BATCH_BYTES)
            .await
        {
            Err(ShardWriteError::Failed(failure)) if failure.code == Code::TooMany => {
                self.split_and_route_write_batch(shard, batch, MAX_SMALL_BATCH_BYTES)
                    .await
            }
            result => result,
        };
        failing_writes.record_outcome(destination, result.as_ref().err());
        result
    }

    async fn split_and_route_write_batch(
        self: &Arc<Self>,
        shard: ShardId,
        batch: Arc<ShardBatch>,
        max_bytes: usize,
    ) -> Result<ShardReport, ShardWriteError> {
        let Some(mut pieces) = BatchPieces::split_batch_if_too_large(&batch, max_bytes) else {
            return self.route_batch_to_shard_leader(shard, batch).await;
        };
        while let Some(piece) = pieces.next() {
            let report = self
                .route_batch_to_shard_leader(shard, piece)
                .await
                .map_err(|error| pieces.to_whole_batch_write_error(error))?;
            pieces.merge_piece_write_report(report);
        }
        Ok(pieces.into_write_report())
    }

    async fn route_batch_to_shard_leader(
        self: &Arc<Self>,
        shard: ShardId,
        batch: Arc<ShardBatch>,
    ) -> Result<ShardReport, ShardWriteError> {
        let timeout = self.context.leader_wait();
        let routed = self.retry_on_leader(shard, timeout, |node, remaining| {
            let this = Arc::clone(self);
            let batch = Arc::clone(&batch);
            async move {
                let response = if node == this.context.node {
                    this.write_as_leader(shard, batch).await
                } else {
                    match this
                        .context
                        .peers
                        .write_batch(node, shard, batch, remaining)
                        .await
                    {
                        Ok(response) => response,
                        Err(error) => return AttemptOutcome::Retry(None, error.into()),
                    }
                };

                match response {
                    Err(ShardWriteError::NotLeader { leader }) => {
                        AttemptOutcome::Retry(leader, no_shard_leader_error(shard))
                    }
                    // The retries end once this node's map has the children.
                    Err(ShardWriteError::Failed(failure)) if failure.is_from_split_shard() => {
                        AttemptOutcome::Retry(None, failure)
                    }
                    response => AttemptOutcome::Done(response),
                }
            }
        });
        routed.await.unwrap_or_else(|failure| {
            if failure.is_from_split_shard() {
                let epoch = self.context.shard_map.load().epoch();
                return Err(ShardWriteError::WrongOwner { epoch });
            }
            Err(ShardWriteError::Failed(failure))
        })
    }

    /// Fails if this node's map has replaced `shard` by its children.
    pub(crate) fn check_not_retired(&self, shard: ShardId) -> Result<(), Failure> {
        match self.context.shard_map.load().is_retired(shard) {
            true => Err(Failure::shard_was_split(shard)),
            false => Ok(()),
        }
    }

    /// Commits a batch if this node leads the shard.
    pub(crate) async fn write_as_leader(
        &self,
        shard: ShardId,
        batch: Arc<ShardBatch>,
    ) -> Result<ShardReport, ShardWriteError> {
        if self.context.stopping.load(Ordering::Relaxed) {
            let failure = Failure::unavailable("the node is stopping", RETRY_AFTER);
            return Err(ShardWriteError::Failed(failure));
        }
        if let Some(reason) = self.context.fatal_storage_error() {
            // No write can succeed until an operator repairs the disk, so fail immediately.
            return Err(ShardWriteError::Failed(Failure::unavailable(
                reason,
                RETRY_AFTER,
            )));
        }

        if self.context.disk_guard.is_full()
            && let Some((_, leader)) = self
                .context
                .local_raft_group_of_shard(shard)
                .and_then(|group| group.known_leader())
            && leader != self.context.node
        {
            return Err(ShardWriteError::NotLeader {
                leader: Some(leader),
            });
        }
        self.context
            .disk_guard
            .check_writable()
            .map_err(ShardWriteError::Failed)?;

        self.ensure_local_replica_is_healthy(shard)
            .map_err(ShardWriteError::from)?;
        let epoch = self.context.shard_map.load().epoch();
        // The shards of a placeholder map may have other keys than the cluster's.
        if batch.epoch == Epoch(0) && epoch != Epoch(0) {
            return Err(ShardWriteError::WrongOwner { epoch });
        }

        let handle = self
            .wait_for_replica(shard)
            .await
            .map_err(ShardWriteError::Failed)?;
        if handle.shard.split_index().is_some() {
            return Err(handle.shard.split_write_error());
        }
        let no_space = match self.context.disk_full_error(shard, &handle.group) {
            Some(failure) => failure,
            None => tokio::select! {
                biased;
                report = handle.group.participation.unless_bypassed(self.admit_and_write_batch(&handle, batch)) => {
                    return report.unwrap_or(Err(ShardWriteError::NotLeader { leader: None }));
                }
                failure = self.context.wait_for_disk_full_error(shard, &handle.group) => failure,
            },
        };
        self.context.metrics.rejected_disk_full.inc();
        Err(ShardWriteError::Failed(no_space))
    }

    /// Returns the read index of a shard that this node leads.
    pub(crate) async fn read_index_as_leader(
        &self,
        shard: ShardId,
    ) -> Result<LogIndex, LeaderError> {
        self.ensure_local_replica_is_healthy(shard)?;
        let handle = self
            .wait_for_replica(shard)
            .await
            .map_err(LeaderError::Failed)?;
        if handle.shard.split_index().is_some() {
            return Err(LeaderError::Failed(Failure::shard_was_split(shard)));
        }
        // Just after an election, wait until the leader has applied an entry of its own term.
        handle
            .group
            .wait_for_leadership(self.context.leader_wait())
            .await?;
        match self.term_checks.confirm_read_index(&handle.group).await {
            Some(index) => Ok(index),
            None => (handle
                .group
                .participation
                .unless_bypassed(handle.group.read_index())
                .await)
                .unwrap_or(Err(LeaderError::NotLeader(None))),
        }
    }

    /// Returns a local or remote source for reading the shard, as fresh as `level` requires. If the
    /// shard has been split, fails once this node's map has its children.
    pub(crate) async fn route_read(
        self: &Arc<Self>,
        shard: ShardId,
        level: ReadLevel,
    ) -> Result<Arc<dyn SeriesSource>, Failure> {
        self.check_not_retired(shard)?;
        let source = self.choose_replica_to_read(shard, level).await;
        if source.as_ref().is_err_and(Failure::is_from_split_shard) {
            let deadline = Instant::now() + self.context.leader_wait();
            while self.check_not_retired(shard).is_ok() && Instant::now() < deadline {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        source
    }

    async fn choose_replica_to_read(
        self: &Arc<Self>,
        shard: ShardId,
        level: ReadLevel,
    ) -> Result<Arc<dyn SeriesSource>, Failure> {
        let local_replica = self.serving_replica(shard);
        if local_replica.is_none()
            && let Some(reason) = self.corrupt.corruption_of(shard)
            && self.remote_replica_nodes(shard).is_empty()
        {
            // No leader can come, so neither this node nor the query may wait for one.
            let message = format!("the only replica of shard {shard} is corrupt: {reason}");
            return Err(Failure::new(Code::Corrupt, message));
        }
        let requirement = match level {
            ReadLevel::MaxStaleness(age) => {
                if let Some(handle) = &local_replica
                    && self
                        .wait_until_replica_is_fresh(shard, handle, age)
                        .await
                        .is_ok()
                {
                    return handle.series_reader(ReadRequirement::MaxStaleness(age));
                }
                ReadRequirement::MaxStaleness(age)
            }
            ReadLevel::Linearizable => {
                if let Some(handle) = &local_replica
                    && handle.group.leads_as_sole_voter()
                    && self.ensure_local_replica_is_healthy(shard).is_ok()
                {
                    self.context.metrics.reads.inc();
                    return handle.series_reader(ReadRequirement::MaxStaleness(Duration::ZERO));
                }

                let index = match self.request_raft_read_index(shard).await {
                    Ok(index) => index,
                    Err(failure) => return self.unavailable_shard_result(failure),
                };
                if let Some(handle) = &local_replica
                    && handle
                        .group
                        .wait_applied(index, CATCH_UP_TIMEOUT)
                        .await
                        .is_ok()
                {
                    return handle.series_reader(ReadRequirement::Applied(index));
                }
                ReadRequirement::Applied(index)
            }
        };

        let others = self.remote_replica_nodes(shard);
        if others.is_empty() {
            // The shard's only replica is on this node and has not caught up yet, so wait for it.
            let handle = self.wait_for_replica(shard).await?;
            match requirement {
                ReadRequirement::Applied(index) => {
                    handle
                        .group
                        .wait_applied(index, self.context.leader_wait())
                        .await?
                }
                ReadRequirement::MaxStaleness(age) => {
                    self.wait_until_replica_is_fresh(shard, &handle, age)
                        .await?
                }
            }
            return handle.series_reader(requirement);
        }
        Ok(Arc::clone(&self.context.peers).remote_replica(
            &others,
            shard,
            requirement,
            READ_IDLE_TIMEOUT,
        ))
    }

    /// Groups `shards` by the node that evaluates their query fragment: this node (`None`) if it
    /// has a ready replica, otherwise the probable leader, or another replica's node if the leader
    /// failed recently.
    pub(crate) fn assign_shards_to_nodes(
        &self,
        shards: &[ShardId],
    ) -> Vec<(Option<NodeId>, Vec<ShardId>)> {
        let mut assignments: Vec<(Option<NodeId>, Vec<ShardId>)> = Vec::new();
        for shard in shards {
            // A list that mixes two maps may have both a parent and its children. Reading the parent
            // here fails, whereas a node with the older map would return its series once more.
            let others = if self.serving_replica(*shard).is_some()
                || self.check_not_retired(*shard).is_err()
            {
                Vec::new()
            } else {
                self.remote_replica_nodes(*shard)
            };
            let is_responsive = |node: &&NodeId| {
                self.router
                    .fragment_failures
                    .lock()
                    .get(*node)
                    .is_none_or(|failed_at| failed_at.elapsed() > FAILED_NODE_COOLDOWN)
            };
            let node = others
                .iter()
                .find(is_responsive)
                .or(others.first())
                .copied();

            match assignments
                .iter_mut()
                .find(|(assigned, _)| *assigned == node)
            {
                Some((_, node_shards)) => node_shards.push(*shard),
                None => assignments.push((node, vec![*shard])),
            }
        }
        assignments
    }

    /// Runs a query fragment on `node` and returns the encoded partial result.
    pub(crate) async fn run_query_fragment_on_node(
        &self,
        node: NodeId,
        fragment: Vec<u8>,
    ) -> Result<Vec<u8>, Failure> {
        match self
            .context
            .peers
            .evaluate_fragment(node, fragment.into(), FRAGMENT_TIMEOUT)
            .await
        {
            Ok(partial) => Ok(partial),
            Err(error) => {
                let failure = Failure::from(error);
                if failure.code == Code::Unavailable {
                    self.router
                        .fragment_failures
                        .lock()
                        .insert(node, Instant::now());
                }
                Err(failure)
            }
        }
    }

    /// Returns `failure` as the result of a read whose shard is unavailable. With a bug that tests
    /// enable deliberately (feature `seeded_bugs`), returns an empty set of series instead.
    #[allow(
        clippy::unused_self,
        reason = "`self` is needed to look up the seeded bug"
    )]
    fn unavailable_shard_result(&self, failure: Failure) -> Result<Arc<dyn SeriesSource>, Failure> {
        #[cfg(feature = "seeded_bugs")]
        if let Some(empty) =
            crate::raft::seeded_bugs::empty_source_for_unreadable_shard(&self.context.log)
        {
            return Ok(empty);
        }
        Err(failure)
    }

    /// Returns the index that a replica must have applied to include all writes acknowledged so
    /// far.
    pub(crate) async fn request_raft_read_index(
        self: &Arc<Self>,
        shard: ShardId,
    ) -> Result<LogIndex, Failure> {
        self.retry_on_leader(shard, self.context.leader_wait(), |node, remaining| {
            let this = Arc::clone(self);
            async move {
                let index = if node == this.context.node {
                    this.read_index_as_leader(shard).await
                } else {
                    this.request_remote_read_index(node, shard, remaining).await
                };
                match index {
                    Ok(index) => AttemptOutcome::Done(index),
                    Err(LeaderError::NotLeader(leader)) => {
                        AttemptOutcome::Retry(leader, no_shard_leader_error(shard))
                    }
                    Err(LeaderError::Failed(failure)) => AttemptOutcome::Retry(None, failure),
                }
            }
        })
        .await
    }

    /// Succeeds once every replica on this node has applied all entries that were acknowledged before.
    pub(crate) async fn wait_for_acknowledged_entries(self: &Arc<Self>) -> Result<(), Failure> {
        let cluster = self.context.cluster_state()?;
        for (shard, ..) in cluster.replicas_on(self.context.node) {
            let handle = self.ready_replica(shard).ok_or_else(|| {
                let reason = format!("this node's replica of shard {shard} is not ready");
                Failure::unavailable(reason, RETRY_AFTER)
            })?;
            let index = self.request_raft_read_index(shard).await?;
            (handle.group.wait_applied(index, self.context.leader_wait())).await?;
        }
        Ok(())
    }

    /// Requests the read index of a shard from `node`, batched with the other reads that wait for
    /// that node.
    async fn request_remote_read_index(
        self: &Arc<Self>,
        node: NodeId,
        shard: ShardId,
        timeout: Duration,
    ) -> Result<LogIndex, LeaderError> {
        let (sender, receiver) = oneshot::channel();
        let is_first = {
            let mut reads = self.router.waiting_reads.lock();
            let is_first = !reads.contains_key(&node);
            reads.entry(node).or_default().push((shard, sender));
            is_first
        };
        if is_first {
            let this = Arc::clone(self);
            self.context
                .raft
                .data_runtime
                .spawn(async move { this.send_queued_read_index_requests(node).await });
        }

        let timed_out = || LeaderError::Failed(no_shard_leader_error(shard));
        match tokio::time::timeout(timeout, receiver).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) | Err(_) => Err(timed_out()),
        }
    }

    /// Sends read index requests to `node` for all waiting reads, until none is left.
    async fn send_queued_read_index_requests(&self, node: NodeId) {
        loop {
            let waiting = {
                let mut reads = self.router.waiting_reads.lock();
                match reads.get_mut(&node) {
                    Some(waiting) if !waiting.is_empty() => std::mem::take(waiting),
                    _ => {
                        reads.remove(&node);
                        return;
                    }
                }
            };

            let mut shards: Vec<ShardId> = waiting.iter().map(|(shard, _)| *shard).collect();
            shards.sort_unstable();
            shards.dedup();
            let response = self
                .context
                .peers
                .read_index(node, &shards, self.context.leader_wait())
                .await;

            let index_of = |shard: ShardId| match &response {
                Ok(indexes) => {
                    let position = shards.binary_search(&shard).unwrap_or(usize::MAX);
                    match indexes.get(position) {
                        Some(Ok(index)) => Ok(*index),
                        Some(Err(ReadRejection::NotLeader(leader))) => {
                            Err(LeaderError::NotLeader(*leader))
                        }
                        Some(Err(ReadRejection::Failed(failure))) => {
                            Err(LeaderError::Failed(failure.clone()))
                        }
                        None => Err(LeaderError::NotLeader(None)),
                    }
                }
                Err(error) => Err(LeaderError::Failed(error.clone().into())),
            };

            for (shard, reader) in waiting {
                // Sending the read index fails if the read was cancelled, which is harmless.
                let _ = reader.send(index_of(shard));
            }
        }
    }

    /// Runs `attempt` on the shard's probable leader, following redirects, until it completes or
    /// `timeout` has passed. `attempt` receives the node and the remaining time.
    pub(super) async fn retry_on_leader<T, F>(
        &self,
        shard: ShardId,
        timeout: Duration,
        attempt: impl Fn(NodeId, Duration) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = AttemptOutcome<T>>,
    {
        let deadline = Instant::now() + timeout;
        let mut redirect = None;
        let mut round = 0_usize;
        let mut previous_node: Option<NodeId> = None;
        let mut failure = no_shard_leader_error(shard);
        let mut quorum_lost = std::pin::pin!(self.context.wait_for_quorum_loss(shard));

        loop {
            self.check_not_retired(shard)?;
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                let reason = format!(
                    "{failure}; no leader of shard {shard} responded within the timeout of {timeout:?}"
                );
                return Err(Failure::unavailable(reason, RETRY_AFTER));
            }

            let Some(node) = redirect
                .take()
                .or_else(|| self.probable_leader(shard, round))
            else {
                // If this node was removed from the cluster, fail with that error rather than with
                // a missing replica.
                self.context.cluster_state()?;
                let reason = format!("shard {shard} has no replica known to this node");
                return Err(Failure::unavailable(reason, RETRY_AFTER));
            };

            // Without a local replica of the shard, this node does not learn of Raft leader
            // changes, so it uses a shorter timeout per attempt before it tries another node.
            let local_replica = self.context.local_raft_group_of_shard(shard);
            let attempt_timeout = if local_replica.is_some() {
                remaining
            } else {
                remaining.min(
                    self.context.raft.timeouts.leader_attempt_timeout
                        + self.context.health().disk_allowance(),
                )
            };
            let result = tokio::select! {
                result = attempt(node, attempt_timeout) => result,
                leader = self.wait_for_other_leader(local_replica.as_deref(), node) => {
                    AttemptOutcome::Retry(Some(leader), no_shard_leader_error(shard))
                }
                failure = &mut quorum_lost => return Err(failure),
            };

            match result {
                AttemptOutcome::Done(value) => {
                    self.router.update_cached_leader(shard, Some(node));
                    return Ok(value);
                }
                AttemptOutcome::Retry(leader, error) => {
                    failure = error;
                    self.router
                        .update_cached_leader(shard, leader.filter(|leader| *leader != node));
                    // Follow a redirect immediately, unless the two nodes redirect to each other.
                    redirect =
                        leader.filter(|leader| *leader != node && previous_node != Some(*leader));
                    previous_node = Some(node);
                    round += 1;
                    if redirect.is_none() {
                        tokio::select! {
                            () = tokio::time::sleep(RETRY_DELAY.min(remaining)) => {}
                            failure = &mut quorum_lost => return Err(failure),
                        }
                    }
                }
            }
        }
    }

    /// Waits until the local replica reports a leader other than `node`, which means that `node`
    /// will not complete the request. Never returns without a local replica, or if `node` is this
    /// node.
    async fn wait_for_other_leader(&self, local_replica: Option<&Group>, node: NodeId) -> NodeId {
        let Some(group) = local_replica.filter(|_| node != self.context.node) else {
            return std::future::pending().await;
        };
        let other_leader = || {
            let (_, leader) = group.known_leader()?;
            (leader != node).then_some(leader)
        };
        // Wait for changes instead of polling, because thousands of writes may be waiting.
        let mut changes = group.raft().server_metrics();
        loop {
            if other_leader().is_some() {
                // The local replica may be the one that is out of date, so let `node` respond.
                tokio::time::sleep(RETRY_DELAY * 2).await;
                if let Some(leader) = other_leader() {
                    return leader;
                }
            }
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Returns the node that most likely leads the shard. Later rounds cycle through the nodes of
    /// its replicas.
    fn probable_leader(&self, shard: ShardId, round: usize) -> Option<NodeId> {
        let local_replica = self.context.local_raft_group_of_shard(shard);
        if let Some((_, leader)) = local_replica
            .as_ref()
            .and_then(|group| group.known_leader())
        {
            // The local replica keeps naming an unreachable leader until a new one is elected, so
            // every fourth attempt tries another node.
            if round % 4 != 3 {
                return Some(leader);
            }
        }

        if round == 0
            && let Some(leader) = self.router.leaders.lock().get(&shard)
            && *leader != self.context.node
        {
            return Some(*leader);
        }

        let mut nodes = self.context.replica_nodes(shard);
        if nodes.len() > 1
            && (self.serving_replica(shard).is_none()
                || self.context.fatal_storage_error().is_some())
        {
            // A local replica that is not ready or has lost its WAL cannot lead, and trying it
            // would only cause a wait.
            nodes.retain(|node| *node != self.context.node);
        }
        match nodes.len() {
            0 => local_replica.map(|_| self.context.node),
            count => nodes.get(round % count).copied(),
        }
    }

    /// Returns the other nodes with a replica of the shard: the probable leader first, stalled ones last.
    pub(crate) fn remote_replica_nodes(&self, shard: ShardId) -> Vec<NodeId> {
        let mut nodes = self.context.replica_nodes(shard);
        nodes.retain(|node| *node != self.context.node);
        let leader = self.probable_leader(shard, 0);
        nodes.sort_by_key(|node| {
            (
                self.context.health().of(*node).is_stalled,
                Some(*node) != leader,
            )
        });
        nodes
    }

    /// Returns the local replica of the shard if it is ready, and not bypassed.
    fn serving_replica(&self, shard: ShardId) -> Option<Arc<ShardHandle>> {
        (self.ready_replica(shard)).filter(|it| !it.group.participation.is_bypassed())
    }

    /// Fails with `NotLeader` if the local replica of the shard is quarantined, stopped, bypassed or
    /// has left this node. Another replica then leads, or soon will.
    fn ensure_local_replica_is_healthy(&self, shard: ShardId) -> Result<(), LeaderError> {
        let is_bypassed = |it: Arc<ShardHandle>| it.group.participation.is_bypassed();
        if self.context.cluster.load().is_some() && !self.shards.read().contains_key(&shard)
            || self.ready_replica(shard).is_some_and(is_bypassed)
        {
            return Err(LeaderError::NotLeader(None));
        }
        if !self.quarantine.contains_shard(shard) && !self.restarts.is_shard_stopped(shard) {
            return Ok(());
        }
        let leader = self
            .context
            .local_raft_group_of_shard(shard)
            .and_then(|group| group.known_leader())
            .map(|(_, node)| node);
        Err(LeaderError::NotLeader(
            leader.filter(|node| *node != self.context.node),
        ))
    }

    /// Succeeds once the local replica includes all writes that were acknowledged `age` ago. That
    /// is the case if it leads, or if it heard from its leader within `age` and has applied the
    /// commit index of that contact.
    pub(crate) async fn wait_until_replica_is_fresh(
        &self,
        shard: ShardId,
        handle: &ShardHandle,
        age: Duration,
    ) -> Result<(), Failure> {
        if handle.group.leader_term().is_some() {
            return Ok(());
        }

        let stale = || {
            let reason = format!(
                "the local replica of shard {shard} has not heard from its leader within {age:?}"
            );
            Failure::unavailable(reason, RETRY_AFTER)
        };

        let (last_contact, committed) = self
            .context
            .last_contact
            .leader_contact_time_and_commit_index(handle.group.id.0)
            .ok_or_else(stale)?;
        let remaining = age.checked_sub(last_contact.elapsed()).ok_or_else(stale)?;
        handle
            .group
            .wait_applied(committed, remaining.min(self.context.leader_wait()))
            .await
    }
}

pub(super) fn no_shard_leader_error(shard: ShardId) -> Failure {
    Failure::unavailable(
        format!("shard {shard} currently has no leader"),
        RETRY_AFTER,
    )
}
