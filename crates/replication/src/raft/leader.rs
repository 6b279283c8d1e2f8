//! Leader operations of a group: proposals, linearizable reads, membership changes and leadership transfer.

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

use crate::error::RETRY;
use crate::metrics::Metrics;
use crate::raft::group::{Group, LAG, LeadError, READ_QUEUE, ReadIndexResponse};
use crate::raft::hibernate::Position;
use crate::raft::machine::Raft;
use crate::raft::types::{Applied, Peer, Proposal, RaftLogId};

/// What became of a proposal that did not fail.
enum Proposed {
    Applied(Applied),
    /// Not proposed: no majority was heard lately.
    Unheard,
}

impl Group {
    /// Proposes `entry` as the leader of `term`; gives what applying it gave. `NotLeader` means that it was not proposed;
    /// any other error: not known whether it was committed. Where a majority has not been heard lately, as in a group that
    /// hibernated, it is asked first. Not for entries that build on those proposed before them: [`Group::propose_next`].
    pub(crate) async fn propose(&self, entry: Bytes, term: u64) -> Result<Applied, LeadError> {
        self.hear_majority().await?;
        match self.try_propose(entry.clone(), term).await? {
            Proposed::Applied(applied) => Ok(applied),
            Proposed::Unheard => {
                self.read_index().await?;
                self.propose_next(entry, term).await
            }
        }
    }

    /// The same for an entry that must come behind those proposed before: it is proposed now or not at all.
    pub(crate) async fn propose_next(&self, entry: Bytes, term: u64) -> Result<Applied, LeadError> {
        match self.try_propose(entry, term).await? {
            Proposed::Applied(applied) => Ok(applied),
            Proposed::Unheard => Err(LeadError::NotLeader(None)),
        }
    }

    async fn try_propose(&self, entry: Bytes, term: u64) -> Result<Proposed, LeadError> {
        if entry.len() > MAX_ENTRY_BYTES {
            let reason = format!(
                "{}: the request makes a log entry of {} bytes, the limit is {MAX_ENTRY_BYTES}; split it into smaller requests",
                self.name,
                entry.len()
            );
            return Err(LeadError::Failed(Failure::invalid(reason)));
        }
        self.wake_to_propose();
        let (responder, answer) = ProgressResponder::complete_only();
        let sent = self.raft.write(Proposal(entry)).with_leader(term).responder(responder).await;
        if sent.is_err() {
            return Err(LeadError::Failed(self.stopped()));
        }
        match answer.await {
            Ok(Ok(response)) => Ok(Proposed::Applied(response.data)),
            Ok(Err(ClientWriteError::ForwardToLeader(to))) if to.reason == ForwardReason::LeaseExpired => {
                Ok(Proposed::Unheard)
            }
            Ok(Err(ClientWriteError::ForwardToLeader(to))) => {
                Err(LeadError::NotLeader(to.leader_node.map(|peer| NodeId(peer.node))))
            }
            Ok(Err(error)) => {
                Err(LeadError::Failed(Failure::unavailable(format!("{}: {error}", self.name), RETRY)))
            }
            Err(_) => Err(LeadError::Failed(self.stopped())),
        }
    }

    /// Whether this replica leads a group without other members, which needs no timers however busy it is.
    pub(crate) fn is_only_member(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let members = metrics.borrow_watched().membership_config.membership().nodes().count();
        members == 1 && self.leads_alone()
    }

    /// Starts the timers where they are stopped and others are to hear of an entry; whether it did.
    fn wake_to_propose(&self) -> bool {
        !self.is_only_member() && self.wake()
    }

    /// Wakes the group. Its leader has heard nobody meanwhile, and appends nothing like that: then a majority is asked.
    pub(crate) async fn hear_majority(&self) -> Result<(), LeadError> {
        if self.wake_to_propose() && self.raft.is_leader() {
            self.read_index().await?;
        }
        Ok(())
    }

    /// As the leader: the log index up to which a replica must have applied to see every write that was acknowledged
    /// before the call. This replica has applied it. Calls that wait at the same time share one probe of the majority.
    pub(crate) async fn read_index(&self) -> Result<LogIndex, LeadError> {
        let (sender, receiver) = oneshot::channel();
        let stopped = || LeadError::Failed(self.stopped());
        self.reads.send(sender).await.map_err(|_| stopped())?;
        receiver.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// Whether this replica leads and is the only voter. Then nobody else can have committed anything, and what was acknowledged is
    /// applied here.
    pub(crate) fn leads_alone(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let is_alone = metrics.borrow_watched().membership_config.membership().voter_ids().eq([self.id.0]);
        is_alone && self.leading().is_some()
    }

    /// As the leader: how far each member is with the log, by replica, and the last entry.
    pub(crate) fn positions(&self) -> (BTreeMap<u64, u64>, u64) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: &Option<RaftLogId>| id.as_ref().map_or(0, RaftLogId::index);
        let replication = metrics.replication.iter().flatten();
        let positions = replication.map(|(id, matched)| (*id, index(matched))).collect();
        (positions, metrics.last_log_index.unwrap_or(0))
    }

    /// As the leader: whether `replica` has all but the last few entries.
    pub(crate) fn is_current(&self, replica: u64) -> bool {
        let (positions, last) = self.positions();
        positions.get(&replica).is_some_and(|at| at + LAG >= last && *at > 0)
    }

    /// As the leader: the term and the last entry, once it is applied here and all members have it, with the other
    /// members and their nodes. `None` also while the membership changes, and once the leadership is being handed over:
    /// then the others' timers must run, or nobody leads where the request to take over was lost.
    pub(crate) fn settled(&self) -> Option<(Position, Vec<(u64, NodeId)>)> {
        let term = self.leading().filter(|term| self.handed_over.load(Ordering::Relaxed) != *term)?;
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
        let has_all = |id: &u64| {
            matched.get(id).and_then(Option::as_ref).is_some_and(|matched| matched.index() == applied)
        };
        others.iter().all(|(id, _)| has_all(id)).then_some(((term, applied), others))
    }

    /// As the leader: whether `replica` has answered lately.
    pub(crate) fn answers(&self, replica: u64) -> bool {
        if self.hibernates() {
            return true;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let answered =
            metrics.heartbeat.as_ref().and_then(|heartbeat| heartbeat.get(&replica).copied().flatten());
        answered.is_some_and(|at| at.elapsed() < self.times.lately)
    }

    /// As the leader: whether `replica` belongs to the group no more, which is committed.
    pub(crate) fn is_without(&self, replica: u64) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let applied = self.applied.borrow().as_ref().map(RaftLogId::index);
        membership.log_id().as_ref().map(RaftLogId::index) <= applied
            && membership.membership().get_node(&replica).is_none()
    }

    /// As the leader: takes a replica in that has no vote yet; its log or state is sent from now on.
    pub(crate) async fn add_learner(&self, replica: u64, peer: Peer) -> Result<(), Failure> {
        self.hear_majority().await?;
        let added = self.raft.add_learner(replica, peer, false).await;
        self.wake();
        added.map(|_| ()).map_err(|error| self.not_changed(&error))
    }

    /// As the leader: makes `voters` those who vote, by one joint change; who voted before and does not now stays as a
    /// learner.
    pub(crate) async fn change_voters(&self, voters: BTreeSet<u64>) -> Result<(), Failure> {
        self.hear_majority().await?;
        let changed = self.raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), true).await;
        changed.map(|_| ()).map_err(|error| self.not_changed(&error))
    }

    /// As the leader: takes replicas out that have no vote.
    pub(crate) async fn remove_learners(&self, replicas: BTreeSet<u64>) -> Result<(), Failure> {
        self.hear_majority().await?;
        let changed = self.raft.change_membership(ChangeMembers::RemoveNodes(replicas), true).await;
        changed.map(|_| ()).map_err(|error| self.not_changed(&error))
    }

    fn not_changed(&self, error: &dyn std::fmt::Display) -> Failure {
        Failure::unavailable(format!("{}: the membership was not changed: {error}", self.name), RETRY)
    }

    /// As the leader: hands leadership to `replica`, and waits until this one does not lead any more, at most `limit`.
    pub(crate) async fn transfer(&self, replica: u64, limit: Duration) -> Result<(), Failure> {
        self.wake();
        if let Some(term) = self.leading() {
            self.handed_over.store(term, Ordering::Relaxed);
        }
        self.raft.trigger().transfer_leader(replica).await.map_err(|_| self.stopped())?;
        let follows = || (!self.raft.is_leader()).then_some(());
        let late = |_| {
            let reason = format!("{}: leadership was not transferred within {limit:?}", self.name);
            Err(Failure::unavailable(reason, RETRY))
        };
        tokio::time::timeout(limit, self.wait_until(follows)).await.unwrap_or_else(late)
    }

    /// As the leader: the voter to hand leadership to, one of those that `may` lead and has all of the log.
    pub(crate) fn successor(&self, may: impl Fn(u64) -> bool) -> Option<u64> {
        self.leading()?;
        let (positions, _) = self.positions();
        let membership = self.membership();
        let others = membership.voter_ids().filter(|id| *id != self.id.0);
        others
            .filter(|id| may(*id))
            .filter(|id| self.is_current(*id) && self.answers(*id))
            .max_by_key(|id| positions.get(id).copied())
    }

    /// As a leader by its own account that a majority answers: the last entry it knows to be committed, while there are later
    /// ones. `None` where nothing waits, or nobody answers.
    pub(crate) fn waits_for_commit(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = metrics.cluster_committed.as_ref().map_or(0, RaftLogId::index);
        let heard = metrics.last_quorum_acked.as_ref().is_some_and(|at| at.elapsed() < self.times.lately);
        let waits = metrics.state.is_leader() && metrics.last_log_index.is_some_and(|last| last > committed);
        (waits && heard && metrics.running_state.is_ok()).then_some(committed)
    }
}

/// Answers linearizable reads: one probe of leadership for all that wait.
pub(super) async fn answer_reads(
    raft: Raft,
    mut queue: mpsc::Receiver<ReadIndexResponse>,
    metrics: Arc<Metrics>,
    #[cfg_attr(not(feature = "seeded_bugs"), expect(unused_variables, reason = "for seeded bugs"))] log: Arc<
        Wal,
    >,
) {
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, READ_QUEUE).await > 0 {
        #[cfg(feature = "seeded_bugs")]
        if let Some(index) = crate::raft::seeded::unproven_read(&log, &raft) {
            for reader in waiting.drain(..) {
                let _ = reader.send(Ok(index));
            }
            continue;
        }
        metrics.reads.inc_by(waiting.len() as u64);
        metrics.read_probes.inc();
        let result = match raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(at) => Ok(LogIndex(at.log_id().index())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => {
                Err(LeadError::NotLeader(to.leader_node.map(|peer| NodeId(peer.node))))
            }
            Err(error) => Err(LeadError::Failed(Failure::unavailable(
                format!("linearizable read failed: {error}"),
                RETRY,
            ))),
        };
        for reader in waiting.drain(..) {
            // A reader that went away does not matter.
            let _ = reader.send(result.clone());
        }
    }
}
