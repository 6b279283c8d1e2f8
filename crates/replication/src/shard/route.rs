//! Routes requests to a shard: writes to its leader, reads to a sufficiently fresh replica, and query fragments to a node
//! with a replica.
//!
//! The leader is taken from the local replica if there is one, else from the last response, else by querying the nodes. A
//! write or read index request that reaches the wrong node is redirected to the leader that this node names. That continues
//! until the request times out or no quorum is reachable (`context::quorum`); it then fails as unavailable and names the
//! shard. A local leader is a function call.
//!
//! A linearizable read requests the leader's read index, in one call for all shards and queries that wait for the same node.
//! It then reads the local replica once that has applied the index, or a remote replica, hedged by a second one if the first
//! is slow. With a staleness bound, a replica that recently heard from its leader responds on its own.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::seam::{MAX_ENTRY_BYTES, ReadLevel, SeriesSource, ShardBatch, ShardReport, ShardWriteError};
use model::{Code, Epoch, Failure, LogIndex, NodeId, ShardId};
use parking_lot::Mutex;
use rpc::{ReadRejection, ReadRequirement};
use storage::BatchPieces;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::RETRY;
use crate::raft::group::{Group, LeadError};
use crate::shard::LocalShards;
use crate::shard::write::ShardHandle;

/// Bytes that a batch may take of an entry, which others share; larger ones are committed in pieces.
const MAX_BATCH_BYTES: usize = MAX_ENTRY_BYTES / 2;
/// The same for a batch whose entry was larger than estimated, which it can be threefold.
const MAX_SMALL_BATCH_BYTES: usize = MAX_ENTRY_BYTES / 6;
/// Between two tries while no leader is known.
const PAUSE: Duration = Duration::from_millis(50);
/// How long this node's replica may need to catch up with a read index before one elsewhere serves the read.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a peer may say nothing in the middle of a read.
const SILENCE: Duration = Duration::from_secs(30);

/// How long a node that failed to answer a fragment is passed over where another has the shard too.
const PASSED_OVER: Duration = Duration::from_secs(2);
/// An upper bound of the time of a fragment; it carries its own deadline, a connection that died is noticed in seconds,
/// and whoever asks gives up earlier.
const FRAGMENT_LIMIT: Duration = Duration::from_secs(3600);

/// Where a read waits for the index of its shard.
type WaitingRead = (ShardId, oneshot::Sender<Result<LogIndex, LeadError>>);

/// What is remembered of where shards are.
#[derive(Debug, Default)]
pub(crate) struct Router {
    /// Leaders of shards without a replica here, as last heard.
    leaders: Mutex<HashMap<ShardId, NodeId>>,
    /// Reads that wait for the next call to a node, for nodes to which one is under way.
    reads: Mutex<HashMap<NodeId, Vec<WaitingRead>>>,
    /// When nodes last failed to answer a fragment of a query.
    failed: Mutex<HashMap<NodeId, Instant>>,
}

impl Router {
    /// Takes `leader` for the leader, as an answer would have said.
    #[cfg(test)]
    pub(crate) fn remember(&self, shard: ShardId, leader: NodeId) {
        self.heard(shard, Some(leader));
    }

    fn heard(&self, shard: ShardId, leader: Option<NodeId>) {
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

/// What became of one try.
pub(super) enum AttemptOutcome<T> {
    Done(T),
    /// Go on at that node, or wherever the leader is next; and why this try failed.
    Elsewhere(Option<NodeId>, Failure),
}

impl LocalShards {
    /// Commits a batch wherever the shard's leader is; one that is too large for an entry in pieces, one after the other.
    /// After an error some of them may be committed: sending the batch again is harmless.
    pub(crate) async fn route_write(
        self: &Arc<Self>,
        shard: ShardId,
        batch: Arc<ShardBatch>,
    ) -> Result<ShardReport, ShardWriteError> {
        match self.route_pieces(shard, Arc::clone(&batch), MAX_BATCH_BYTES).await {
            Err(ShardWriteError::Failed(failure)) if failure.code == Code::TooMany => {
                self.route_pieces(shard, batch, MAX_SMALL_BATCH_BYTES).await
            }
            answer => answer,
        }
    }

    async fn route_pieces(
        self: &Arc<Self>,
        shard: ShardId,
        batch: Arc<ShardBatch>,
        max_bytes: usize,
    ) -> Result<ShardReport, ShardWriteError> {
        let Some(mut pieces) = BatchPieces::of(&batch, max_bytes) else {
            return self.route_piece(shard, batch).await;
        };
        while let Some(piece) = pieces.next() {
            let report = self.route_piece(shard, piece).await.map_err(|error| pieces.error(error))?;
            pieces.done(report);
        }
        Ok(pieces.finish())
    }

    async fn route_piece(
        self: &Arc<Self>,
        shard: ShardId,
        batch: Arc<ShardBatch>,
    ) -> Result<ShardReport, ShardWriteError> {
        let limit = self.context.config.leader_wait;
        let at_leader = self.at_leader(shard, limit, |node, left| {
            let (this, batch) = (Arc::clone(self), Arc::clone(&batch));
            async move {
                let answer = if node == this.context.node {
                    this.write_here(shard, batch).await
                } else {
                    match this.context.peers.write(node, shard, batch, left).await {
                        Ok(answer) => answer,
                        Err(error) => return AttemptOutcome::Elsewhere(None, error.into()),
                    }
                };
                match answer {
                    Err(ShardWriteError::NotLeader { leader }) => {
                        AttemptOutcome::Elsewhere(leader, no_leader(shard))
                    }
                    answer => AttemptOutcome::Done(answer),
                }
            }
        });
        at_leader.await.unwrap_or_else(|failure| Err(ShardWriteError::Failed(failure)))
    }

    /// Commits a batch if this node leads the shard.
    pub(crate) async fn write_here(
        &self,
        shard: ShardId,
        batch: Arc<ShardBatch>,
    ) -> Result<ShardReport, ShardWriteError> {
        if self.context.stopping.load(Ordering::Relaxed) {
            let failure = Failure::unavailable("the node is stopping", RETRY);
            return Err(ShardWriteError::Failed(failure));
        }
        if let Some(reason) = self.context.failure() {
            // Nothing can be stored until somebody has seen to the disk: say so at once.
            return Err(ShardWriteError::Failed(Failure::unavailable(reason, RETRY)));
        }
        if self.context.guard.is_full()
            && let Some((_, leader)) = self.context.replica_here(shard).and_then(|group| group.leader())
            && leader != self.context.node
        {
            return Err(ShardWriteError::NotLeader { leader: Some(leader) });
        }
        self.context.guard.check().map_err(ShardWriteError::Failed)?;
        self.expect_healthy(shard).map_err(ShardWriteError::from)?;
        let epoch = self.context.map.load().epoch();
        if batch.epoch != epoch && epoch != Epoch(0) {
            return Err(ShardWriteError::WrongOwner { epoch });
        }
        let handle = self.ready(shard).await.map_err(ShardWriteError::Failed)?;
        let refused = match self.context.without_space(shard, &handle.group) {
            Some(failure) => failure,
            None => tokio::select! {
                biased;
                report = self.write_admitted(&handle, batch) => return report,
                failure = self.context.stays_without_space(shard, &handle.group) => failure,
            },
        };
        self.context.metrics.refused_disk.inc();
        Err(ShardWriteError::Failed(refused))
    }

    /// The read index of a shard that this node leads.
    pub(crate) async fn read_index_here(&self, shard: ShardId) -> Result<LogIndex, LeadError> {
        self.expect_healthy(shard)?;
        let handle = self.ready(shard).await.map_err(LeadError::Failed)?;
        // Just after an election the leader has nothing of its own term yet: that is waited for.
        handle.group.wait_leading(self.context.config.leader_wait).await?;
        handle.group.read_index().await
    }

    /// Something to read the shard from, as fresh as asked.
    pub(crate) async fn route_read(
        self: &Arc<Self>,
        shard: ShardId,
        level: ReadLevel,
    ) -> Result<Arc<dyn SeriesSource>, Failure> {
        let local = self.ready_replica(shard);
        let need = match level {
            ReadLevel::MaxStaleness(age) => {
                if let Some(handle) = &local
                    && self.fresh_within(shard, handle, age).await.is_ok()
                {
                    return Ok(handle.shard.reader());
                }
                ReadRequirement::MaxStaleness(age)
            }
            ReadLevel::Linearizable => {
                if let Some(handle) = &local
                    && handle.group.leads_alone()
                    && self.expect_healthy(shard).is_ok()
                {
                    self.context.metrics.reads.inc();
                    return Ok(handle.shard.reader());
                }
                let index = match self.read_index(shard).await {
                    Ok(index) => index,
                    Err(failure) => return self.unread(failure),
                };
                if let Some(handle) = &local
                    && handle.group.wait_applied(index, CATCH_UP_TIMEOUT).await.is_ok()
                {
                    return Ok(handle.shard.reader());
                }
                ReadRequirement::Applied(index)
            }
        };
        let others = self.others(shard);
        if others.is_empty() {
            // The only replica is here, and is not as far yet.
            let handle = self.ready(shard).await?;
            match need {
                ReadRequirement::Applied(index) => {
                    handle.group.wait_applied(index, self.context.config.leader_wait).await?
                }
                ReadRequirement::MaxStaleness(age) => self.fresh_within(shard, &handle, age).await?,
            }
            return Ok(handle.shard.reader());
        }
        Ok(Arc::clone(&self.context.peers).replica(&others, shard, need, SILENCE))
    }

    /// Which nodes evaluate parts of queries over `shards`: this one (`None`) where it has a replica that is ready, else
    /// the probable leader, or another when that one failed just now.
    pub(crate) fn places(&self, shards: &[ShardId]) -> Vec<(Option<NodeId>, Vec<ShardId>)> {
        let mut places: Vec<(Option<NodeId>, Vec<ShardId>)> = Vec::new();
        for shard in shards {
            let others = if self.ready_replica(*shard).is_some() { Vec::new() } else { self.others(*shard) };
            let answers = |node: &&NodeId| {
                self.router.failed.lock().get(*node).is_none_or(|at| at.elapsed() > PASSED_OVER)
            };
            let node = others.iter().find(answers).or(others.first()).copied();
            match places.iter_mut().find(|(known, _)| *known == node) {
                Some((_, of_node)) => of_node.push(*shard),
                None => places.push((node, vec![*shard])),
            }
        }
        places
    }

    /// Has `node` run a fragment of a query.
    pub(crate) async fn route_fragment(&self, node: NodeId, fragment: Vec<u8>) -> Result<Vec<u8>, Failure> {
        match self.context.peers.fragment(node, fragment.into(), FRAGMENT_LIMIT).await {
            Ok(partial) => Ok(partial),
            Err(error) => {
                let failure = Failure::from(error);
                if failure.code == Code::Unavailable {
                    self.router.failed.lock().insert(node, Instant::now());
                }
                Err(failure)
            }
        }
    }

    /// What a read gives whose shard cannot be asked: the failure.
    #[allow(clippy::unused_self, reason = "with seeded bugs it asks which one")]
    fn unread(&self, failure: Failure) -> Result<Arc<dyn SeriesSource>, Failure> {
        #[cfg(feature = "seeded_bugs")]
        if let Some(nothing) = crate::raft::seeded::nothing(&self.context.log) {
            return Ok(nothing);
        }
        Err(failure)
    }

    /// Up to where a replica must have applied to see everything acknowledged so far.
    pub(crate) async fn read_index(self: &Arc<Self>, shard: ShardId) -> Result<LogIndex, Failure> {
        self.at_leader(shard, self.context.config.leader_wait, |node, left| {
            let this = Arc::clone(self);
            async move {
                let index = if node == this.context.node {
                    this.read_index_here(shard).await
                } else {
                    this.read_index_of(node, shard, left).await
                };
                match index {
                    Ok(index) => AttemptOutcome::Done(index),
                    Err(LeadError::NotLeader(leader)) => AttemptOutcome::Elsewhere(leader, no_leader(shard)),
                    Err(LeadError::Failed(failure)) => AttemptOutcome::Elsewhere(None, failure),
                }
            }
        })
        .await
    }

    /// Asks `node` for the read index of a shard, together with whoever else waits for that node.
    async fn read_index_of(
        self: &Arc<Self>,
        node: NodeId,
        shard: ShardId,
        limit: Duration,
    ) -> Result<LogIndex, LeadError> {
        let (sender, receiver) = oneshot::channel();
        let first = {
            let mut reads = self.router.reads.lock();
            let first = !reads.contains_key(&node);
            reads.entry(node).or_default().push((shard, sender));
            first
        };
        if first {
            let this = Arc::clone(self);
            self.context.raft.data.spawn(async move { this.ask_read_indexes(node).await });
        }
        let late = || LeadError::Failed(no_leader(shard));
        match tokio::time::timeout(limit, receiver).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) | Err(_) => Err(late()),
        }
    }

    /// Calls `node` for all reads that wait, until none does.
    async fn ask_read_indexes(&self, node: NodeId) {
        loop {
            let waiting = {
                let mut reads = self.router.reads.lock();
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
            let answer = self.context.peers.read_index(node, &shards, self.context.config.leader_wait).await;
            let index = |shard: ShardId| match &answer {
                Ok(indexes) => {
                    let at = shards.binary_search(&shard).unwrap_or(usize::MAX);
                    match indexes.get(at) {
                        Some(Ok(index)) => Ok(*index),
                        Some(Err(ReadRejection::NotLeader(leader))) => Err(LeadError::NotLeader(*leader)),
                        Some(Err(ReadRejection::Failed(failure))) => Err(LeadError::Failed(failure.clone())),
                        None => Err(LeadError::NotLeader(None)),
                    }
                }
                Err(error) => Err(LeadError::Failed(error.clone().into())),
            };
            for (shard, reader) in waiting {
                // A read that went away does not matter.
                let _ = reader.send(index(shard));
            }
        }
    }

    /// Tries at the shard's leader until something is done or `limit` has passed. `attempt` gets a node and the time
    /// left.
    pub(super) async fn at_leader<T, F>(
        &self,
        shard: ShardId,
        limit: Duration,
        attempt: impl Fn(NodeId, Duration) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = AttemptOutcome<T>>,
    {
        let deadline = Instant::now() + limit;
        let mut named = None;
        let mut round = 0_usize;
        let mut tried: Option<NodeId> = None;
        let mut failure = no_leader(shard);
        let mut quorum_lost = std::pin::pin!(self.context.quorum_lost(shard));
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                let reason = format!(
                    "{failure}; no leader of shard {shard} responded within the timeout of {limit:?}"
                );
                return Err(Failure::unavailable(reason, RETRY));
            }
            let Some(node) = named.take().or_else(|| self.probable_leader(shard, round)) else {
                // One that was removed is told so.
                self.context.cluster()?;
                let reason = format!("shard {shard} has no replica known to this node");
                return Err(Failure::unavailable(reason, RETRY));
            };
            // Without a replica here nobody says when another node leads: then a silent one is left sooner.
            let here = self.context.replica_here(shard);
            let one = if here.is_some() { left } else { left.min(self.context.raft.times.one_try) };
            let result = tokio::select! {
                result = attempt(node, one) => result,
                leader = self.led_by_another(here.as_deref(), node) => {
                    AttemptOutcome::Elsewhere(Some(leader), no_leader(shard))
                }
                failure = &mut quorum_lost => return Err(failure),
            };
            match result {
                AttemptOutcome::Done(done) => {
                    self.router.heard(shard, Some(node));
                    return Ok(done);
                }
                AttemptOutcome::Elsewhere(leader, why) => {
                    failure = why;
                    self.router.heard(shard, leader.filter(|leader| *leader != node));
                    // The node named is tried at once, unless the two name each other.
                    named = leader.filter(|leader| *leader != node && tried != Some(*leader));
                    tried = Some(node);
                    round += 1;
                    if named.is_none() {
                        tokio::select! {
                            () = tokio::time::sleep(PAUSE.min(left)) => {}
                            failure = &mut quorum_lost => return Err(failure),
                        }
                    }
                }
            }
        }
    }

    /// Returns when this node's replica knows that neither `node` nor this node leads, but another one: what was asked of
    /// `node` will not be answered.
    async fn led_by_another(&self, here: Option<&Group>, node: NodeId) -> NodeId {
        let Some(group) = here.filter(|_| node != self.context.node) else {
            return std::future::pending().await;
        };
        loop {
            tokio::time::sleep(PAUSE * 2).await;
            if let Some((_, leader)) = group.leader()
                && leader != node
            {
                return leader;
            }
        }
    }

    /// Who leads, as far as this node knows; in later rounds one replica's node after the other.
    fn probable_leader(&self, shard: ShardId, round: usize) -> Option<NodeId> {
        let here = self.context.replica_here(shard);
        if let Some((_, leader)) = here.as_ref().and_then(|group| group.leader()) {
            // One that does not answer is named until another one is elected.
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
        let mut nodes = self.context.nodes_of(shard);
        if nodes.len() > 1 && (self.ready_replica(shard).is_none() || self.context.failure().is_some()) {
            // What is not ready here, or has lost its log, cannot lead and would only be waited for.
            nodes.retain(|node| *node != self.context.node);
        }
        match nodes.len() {
            0 => here.map(|_| self.context.node),
            count => nodes.get(round % count).copied(),
        }
    }

    /// The other nodes that have one, the leader first.
    pub(crate) fn others(&self, shard: ShardId) -> Vec<NodeId> {
        let mut nodes = self.context.nodes_of(shard);
        nodes.retain(|node| *node != self.context.node);
        let leader = self.probable_leader(shard, 0);
        nodes.sort_by_key(|node| Some(*node) != leader);
        nodes
    }

    /// Fails where this node's replica of the shard is in quarantine or has stopped, or has left: another one leads, or will soon.
    fn expect_healthy(&self, shard: ShardId) -> Result<(), LeadError> {
        if self.context.cluster.load().is_some() && !self.shards.read().contains_key(&shard) {
            return Err(LeadError::NotLeader(None));
        }
        if !self.quarantine.holds(shard) && !self.restarts.holds(shard) {
            return Ok(());
        }
        let leader = self.context.replica_here(shard).and_then(|group| group.leader()).map(|(_, node)| node);
        Err(LeadError::NotLeader(leader.filter(|node| *node != self.context.node)))
    }

    /// Succeeds when this node's replica shows everything that was acknowledged `age` ago: it leads, or has applied what
    /// its leader had committed when it was last heard, not longer ago than that.
    pub(crate) async fn fresh_within(
        &self,
        shard: ShardId,
        handle: &ShardHandle,
        age: Duration,
    ) -> Result<(), Failure> {
        if handle.group.leading().is_some() {
            return Ok(());
        }
        let stale = || {
            let reason =
                format!("the local replica of shard {shard} has not heard from its leader within {age:?}");
            Failure::unavailable(reason, RETRY)
        };
        let (heard, committed) = self.context.last_contact.last(handle.group.id.0).ok_or_else(stale)?;
        let left = age.checked_sub(heard.elapsed()).ok_or_else(stale)?;
        handle.group.wait_applied(committed, left.min(self.context.config.leader_wait)).await
    }
}

pub(super) fn no_leader(shard: ShardId) -> Failure {
    Failure::unavailable(format!("shard {shard} currently has no leader"), RETRY)
}
