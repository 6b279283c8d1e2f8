//! Leader operations of a group: proposals, linearizable reads, membership changes and leadership
//! transfer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use model::seam::MAX_ENTRY_BYTES;
use model::{Failure, LogIndex, NodeId};
use openraft::errors::{ClientWriteError, ForwardReason, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::rt::WatchReceiver as _;
use openraft::{ChangeMembers, Instant as _, ReadPolicy};
use storage::log::Wal;
use tokio::sync::{mpsc, oneshot};

use crate::error::RETRY_AFTER;
use crate::metrics::Metrics;
use crate::raft::group::{
    Group, LeaderError, MAX_LAG_ENTRIES, READ_QUEUE_CAPACITY, ReadIndexResponse,
};
use crate::raft::hibernate::Position;
use crate::raft::state_machine::Raft;
use crate::raft::types::{Applied, Peer, Proposal, RaftLogId};

/// The outcome of proposing a Raft log entry, unless an error occurred.
enum ProposalOutcome {
    Applied(Applied),
    /// The entry was not proposed, because no quorum has responded recently.
    LeaseExpired,
}

impl Group {
    /// Proposes `entry` as the leader of `term`, and returns the result of applying it. `NotLeader`
    /// means that it was not proposed; after any other error it may or may not be committed.
    ///
    /// If no quorum has responded recently, as after hibernation, probes one first. For entries
    /// that depend on earlier proposals, use [`Group::propose_entry_immediately_or_fail`].
    pub(crate) async fn propose_entry(
        &self,
        entry: Bytes,
        term: u64,
    ) -> Result<Applied, LeaderError> {
        self.wake_and_confirm_quorum().await?;
        match self.try_propose_log_entry(entry.clone(), term).await? {
            ProposalOutcome::Applied(applied) => Ok(applied),
            ProposalOutcome::LeaseExpired => {
                self.read_index().await?;
                self.propose_entry_immediately_or_fail(entry, term).await
            }
        }
    }

    /// Like [`Group::propose_entry`], for an entry that must follow the earlier proposals: it is
    /// proposed immediately or not at all.
    pub(crate) async fn propose_entry_immediately_or_fail(
        &self,
        entry: Bytes,
        term: u64,
    ) -> Result<Applied, LeaderError> {
        match self.try_propose_log_entry(entry, term).await? {
            ProposalOutcome::Applied(applied) => Ok(applied),
            ProposalOutcome::LeaseExpired => Err(LeaderError::NotLeader(None)),
        }
    }

    async fn try_propose_log_entry(
        &self,
        entry: Bytes,
        term: u64,
    ) -> Result<ProposalOutcome, LeaderError> {
        if entry.len() > MAX_ENTRY_BYTES {
            let reason = format!(
                "{}: the request makes a log entry of {} bytes, the limit is {MAX_ENTRY_BYTES}; split it into smaller requests",
                self.name,
                entry.len()
            );
            return Err(LeaderError::Failed(Failure::invalid(reason)));
        }

        self.wake_group_for_proposal();
        let (responder, outcome) = ProgressResponder::complete_only();
        let sent = self
            .raft
            .write(Proposal(entry))
            .with_leader(term)
            .responder(responder)
            .await;
        if sent.is_err() {
            return Err(LeaderError::Failed(self.group_stopped_error()));
        }

        match outcome.await {
            Ok(Ok(response)) => Ok(ProposalOutcome::Applied(response.data)),
            Ok(Err(ClientWriteError::ForwardToLeader(to)))
                if to.reason == ForwardReason::LeaseExpired =>
            {
                Ok(ProposalOutcome::LeaseExpired)
            }
            Ok(Err(ClientWriteError::ForwardToLeader(to))) => Err(LeaderError::NotLeader(
                to.leader_node.map(|peer| NodeId(peer.node)),
            )),
            Ok(Err(error)) => Err(LeaderError::Failed(Failure::unavailable(
                format!("{}: {error}", self.name),
                RETRY_AFTER,
            ))),
            Err(_) => Err(LeaderError::Failed(self.group_stopped_error())),
        }
    }

    /// Whether this replica leads a group without other members, which needs no timers however busy
    /// it is.
    pub(crate) fn leads_single_member_group(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let members = metrics
            .borrow_watched()
            .membership_config
            .membership()
            .nodes()
            .count();
        members == 1 && self.leads_as_sole_voter()
    }

    /// Wakes a hibernating group whose other members must receive an entry. Returns whether it woke
    /// the group.
    fn wake_group_for_proposal(&self) -> bool {
        !self.leads_single_member_group() && self.wake_from_hibernation()
    }

    /// Wakes the group and, on the leader, probes a quorum if none has responded recently, as after
    /// hibernation or under overload. The leader would append nothing then.
    pub(crate) async fn wake_and_confirm_quorum(&self) -> Result<(), LeaderError> {
        let was_hibernating = self.wake_group_for_proposal();
        if (was_hibernating || self.is_lease_expiring()) && self.raft.is_leader() {
            self.read_index().await?;
        }
        Ok(())
    }

    /// Whether this leader's last acknowledgement by a quorum is about to become too old for
    /// appending entries.
    fn is_lease_expiring(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let has_other_voters = metrics
            .membership_config
            .membership()
            .voter_ids()
            .any(|id| id != self.id.0);
        let limit = self.timeouts.election.1 - self.timeouts.heartbeat / 2;
        has_other_voters
            && metrics
                .last_quorum_acked
                .as_ref()
                .is_some_and(|at| at.elapsed() > limit)
    }

    /// On the leader, returns the log index that a replica must have applied to see every write
    /// that was acknowledged before the call. This replica has applied it. Concurrent calls share
    /// one quorum probe.
    pub(crate) async fn read_index(&self) -> Result<LogIndex, LeaderError> {
        let (sender, receiver) = oneshot::channel();
        let stopped = || LeaderError::Failed(self.group_stopped_error());
        self.reads.send(sender).await.map_err(|_| stopped())?;
        let index = receiver.await.unwrap_or_else(|_| Err(stopped()))?;
        self.commit_announcements.announce_without_delay(index);
        Ok(index)
    }

    /// Whether this replica leads and is the only voter. Then no other replica can have committed
    /// anything, and every acknowledged write is applied here.
    pub(crate) fn leads_as_sole_voter(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let is_alone = metrics
            .borrow_watched()
            .membership_config
            .membership()
            .voter_ids()
            .eq([self.id.0]);
        is_alone && self.leader_term().is_some()
    }

    /// On the leader, returns the matched log index of each member by replica id, and the index of
    /// the last entry.
    pub(crate) fn matched_indexes(&self) -> (BTreeMap<u64, u64>, u64) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: &Option<RaftLogId>| id.as_ref().map_or(0, RaftLogId::index);
        let replication = metrics.replication.iter().flatten();
        let positions = replication
            .map(|(id, matched)| (*id, index(matched)))
            .collect();
        (positions, metrics.last_log_index.unwrap_or(0))
    }

    /// On the leader, whether `replica` has all but the last few entries.
    pub(crate) fn is_follower_caught_up(&self, replica: u64) -> bool {
        let (positions, last) = self.matched_indexes();
        positions
            .get(&replica)
            .is_some_and(|matched| matched + MAX_LAG_ENTRIES >= last && *matched > 0)
    }

    /// On the leader, returns the group's position and the other members with their nodes, once the
    /// last entry is applied here and all members have it.
    ///
    /// Also returns `None` during a membership change and once a leadership transfer has begun. The
    /// followers' timers must then run, or a lost transfer request would leave the group without a
    /// leader.
    pub(crate) fn log_position_and_peers_if_idle(&self) -> Option<(Position, Vec<(u64, NodeId)>)> {
        let term = self
            .leader_term()
            .filter(|term| self.transfer_term.load(Ordering::Relaxed) != *term)?;
        let applied = self.applied.borrow().as_ref().map(RaftLogId::index)?;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        if metrics.last_log_index != Some(applied) || membership.get_joint_config().len() != 1 {
            return None;
        }

        let matched = metrics.replication.as_ref()?;
        let others = membership.nodes().filter(|(id, _)| **id != self.id.0);
        let others: Vec<_> = others.map(|(id, peer)| (*id, NodeId(peer.node))).collect();
        let has_all_entries = |id: &u64| {
            matched
                .get(id)
                .and_then(Option::as_ref)
                .is_some_and(|matched| matched.index() == applied)
        };
        others
            .iter()
            .all(|(id, _)| has_all_entries(id))
            .then_some(((term, applied), others))
    }

    /// On the leader, whether `replica` has responded recently.
    pub(crate) fn is_follower_responsive(&self, replica: u64) -> bool {
        if self.is_hibernating() {
            return true;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last_response = metrics
            .heartbeat
            .as_ref()
            .and_then(|heartbeat| heartbeat.get(&replica).copied().flatten());
        last_response.is_some_and(|at| at.elapsed() < self.timeouts.liveness_window)
    }

    /// On the leader, whether `replica` is absent from the committed membership of the group.
    pub(crate) fn has_removed_replica(&self, replica: u64) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let applied = self.applied.borrow().as_ref().map(RaftLogId::index);
        membership.log_id().as_ref().map(RaftLogId::index) <= applied
            && membership.membership().get_node(&replica).is_none()
    }

    /// On the leader, adds a replica as a learner and starts sending it the log or a snapshot.
    pub(crate) async fn add_learner(&self, replica: u64, peer: Peer) -> Result<(), Failure> {
        self.wake_and_confirm_quorum().await?;
        let added = self.raft.add_learner(replica, peer, false).await;
        self.wake_from_hibernation();
        added
            .map(|_| ())
            .map_err(|error| self.membership_change_error(&error))
    }

    /// On the leader, replaces the voters by joint consensus. Former voters remain as learners.
    pub(crate) async fn change_voters(&self, voters: BTreeSet<u64>) -> Result<(), Failure> {
        self.wake_and_confirm_quorum().await?;
        let changed = self
            .raft
            .change_membership(ChangeMembers::ReplaceAllVoters(voters), true)
            .await;
        changed
            .map(|_| ())
            .map_err(|error| self.membership_change_error(&error))
    }

    /// On the leader, removes learners from the group.
    pub(crate) async fn remove_learners(&self, replicas: BTreeSet<u64>) -> Result<(), Failure> {
        self.wake_and_confirm_quorum().await?;
        let changed = self
            .raft
            .change_membership(ChangeMembers::RemoveNodes(replicas), true)
            .await;
        changed
            .map(|_| ())
            .map_err(|error| self.membership_change_error(&error))
    }

    fn membership_change_error(&self, error: &dyn std::fmt::Display) -> Failure {
        Failure::unavailable(
            format!("{}: the membership was not changed: {error}", self.name),
            RETRY_AFTER,
        )
    }

    /// Transfers leadership to `replica`, and waits up to `timeout` until this replica has stepped
    /// down.
    pub(crate) async fn transfer_leadership(
        &self,
        replica: u64,
        timeout: Duration,
    ) -> Result<(), Failure> {
        self.wake_from_hibernation();
        if let Some(term) = self.leader_term() {
            self.transfer_term.store(term, Ordering::Relaxed);
        }
        self.raft
            .trigger()
            .transfer_leader(replica)
            .await
            .map_err(|_| self.group_stopped_error())?;

        let stepped_down = || (!self.raft.is_leader()).then_some(());
        let timed_out = |_| {
            let reason = format!(
                "{}: leadership was not transferred within {timeout:?}",
                self.name
            );
            Err(Failure::unavailable(reason, RETRY_AFTER))
        };
        tokio::time::timeout(timeout, self.wait_until(stepped_down))
            .await
            .unwrap_or_else(timed_out)
    }

    /// On the leader, chooses the voter to transfer leadership to: the most up-to-date one that is
    /// caught up, responds and satisfies `is_eligible`.
    pub(crate) fn choose_successor(&self, is_eligible: impl Fn(u64) -> bool) -> Option<u64> {
        self.leader_term()?;
        let (positions, _) = self.matched_indexes();
        let membership = self.membership();
        let others = membership.voter_ids().filter(|id| *id != self.id.0);
        others
            .filter(|id| is_eligible(*id))
            .filter(|id| self.is_follower_caught_up(*id) && self.is_follower_responsive(*id))
            .max_by_key(|id| positions.get(id).copied())
    }

    /// Returns the commit index if this replica considers itself the leader and has uncommitted
    /// entries although a quorum responds. Returns `None` if nothing is pending or no quorum
    /// responds.
    pub(crate) fn commit_index_if_entries_await_commit(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = metrics
            .cluster_committed
            .as_ref()
            .map_or(0, RaftLogId::index);
        let has_quorum = metrics
            .last_quorum_acked
            .as_ref()
            .is_some_and(|at| at.elapsed() < self.timeouts.liveness_window);
        let has_pending = metrics.state.is_leader()
            && metrics.last_log_index.is_some_and(|last| last > committed);
        (has_pending && has_quorum && metrics.running_state.is_ok()).then_some(committed)
    }
}

/// Serves Raft read index requests for linearizable reads. All waiting reads share one confirmation
/// of the leadership by a quorum.
pub(super) async fn serve_read_index_requests(
    raft: Raft,
    mut queue: mpsc::Receiver<ReadIndexResponse>,
    metrics: Arc<Metrics>,
    #[cfg_attr(
        not(feature = "seeded_bugs"),
        expect(unused_variables, reason = "for seeded bugs")
    )]
    log: Arc<Wal>,
) {
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, READ_QUEUE_CAPACITY).await > 0 {
        #[cfg(feature = "seeded_bugs")]
        if let Some(index) =
            crate::raft::seeded_bugs::seeded_bug_read_index_without_quorum(&log, &raft)
        {
            for reader in waiting.drain(..) {
                let _ = reader.send(Ok(index));
            }
            continue;
        }

        metrics.reads.inc_by(waiting.len() as u64);
        metrics.read_probes.inc();
        let result = match raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(read_log_id) => Ok(LogIndex(read_log_id.log_id().index())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => Err(
                LeaderError::NotLeader(to.leader_node.map(|peer| NodeId(peer.node))),
            ),
            Err(error) => Err(LeaderError::Failed(Failure::unavailable(
                format!("linearizable read failed: {error}"),
                RETRY_AFTER,
            ))),
        };

        for reader in waiting.drain(..) {
            // Sending the read index fails if the read was cancelled, which is harmless.
            let _ = reader.send(result.clone());
        }
    }
}
