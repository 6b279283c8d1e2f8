//! One Raft group on this node: start, state and stop. Leader operations are in [`super::leader`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use model::seam::ShardWriteError;
use model::{Failure, LogIndex, NodeId, ReplicaId};
use openraft::errors::Fatal;
use openraft::rt::WatchReceiver as _;
use openraft::{Config, SnapshotPolicy};
use storage::log::{GroupId, LogError, Wal};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};

use super::commit_announcement::CommitAnnouncements;
use super::encoding::raft_term_of_log_id;
use super::heartbeat::send_heartbeats_while_leading;
use super::lazy_replication::LazyReplication;
use super::leader::serve_read_index_requests;
use crate::ReplicationError;
use crate::error::RETRY_AFTER;
use crate::health::Health;
use crate::legacy::MemberFormats;
use crate::metrics::Metrics;
use crate::peer_calls::PeerCalls;
use crate::raft::apply::ApplyPool;
use crate::raft::full_disks::FullDisks;
use crate::raft::hibernate::Hibernation;
use crate::raft::lazy_commit::LazyCommit;
use crate::raft::log_store::{GroupLog, to_wal_log_id};
use crate::raft::network::Network;
use crate::raft::participation::Participation;
use crate::raft::purge::ForcedPurges;
use crate::raft::state_machine::{Raft, StateMachine, last_applied_raft_term};
use crate::raft::target::Target;
use crate::raft::types::{Membership, Peer, RaftLogId};
use crate::timeouts::Timeouts;

/// The maximum number of linearizable reads that wait for the leader to confirm its leadership with
/// a quorum.
pub(super) const READ_QUEUE_CAPACITY: usize = 4096;

/// The number of entries by which a replica may lag and still count as caught up.
pub(crate) const MAX_LAG_ENTRIES: u64 = 64;

/// The channel on which a linearizable read receives its read index.
pub(super) type ReadIndexResponse = oneshot::Sender<Result<LogIndex, LeaderError>>;

/// The error of an operation that only a leader can perform.
#[derive(Clone, Debug)]
pub(crate) enum LeaderError {
    /// The replica is not the leader, and nothing was proposed or read. Holds the leader's node, if
    /// known.
    NotLeader(Option<NodeId>),
    /// The replica was the leader, but the proposal or read failed.
    Failed(Failure),
}

impl From<LeaderError> for Failure {
    fn from(error: LeaderError) -> Self {
        match error {
            LeaderError::NotLeader(Some(_)) => {
                Self::unavailable("another node is the leader", RETRY_AFTER)
            }
            LeaderError::NotLeader(None) => {
                Self::unavailable("there is currently no leader", RETRY_AFTER)
            }
            LeaderError::Failed(failure) => failure,
        }
    }
}

impl From<LeaderError> for ShardWriteError {
    fn from(error: LeaderError) -> Self {
        match error {
            LeaderError::NotLeader(leader) => Self::NotLeader { leader },
            LeaderError::Failed(failure) => Self::Failed(failure),
        }
    }
}

/// The resources that all Raft groups of a node share.
#[derive(Clone)]
pub(crate) struct GroupContext {
    pub(crate) log: Arc<Wal>,
    pub(crate) pool: Arc<ApplyPool>,
    pub(crate) peers: Arc<dyn PeerCalls>,
    pub(crate) full_disks: Arc<FullDisks>,
    pub(crate) health: Arc<Health>,
    pub(crate) member_formats: Arc<MemberFormats>,
    /// The Tokio runtime that runs openraft's own tasks.
    pub(crate) control_runtime: Handle,
    /// The Tokio runtime that runs the proposer tasks and the leadership probes of reads.
    pub(crate) data_runtime: Handle,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) timeouts: Timeouts,
    /// The time from which all groups count their heartbeat intervals.
    pub(crate) started_at: tokio::time::Instant,
}

/// A running replica of a Raft group.
pub(crate) struct Group {
    pub(crate) name: String,
    pub(crate) id: GroupId,
    pub(super) raft: Raft,
    pub(crate) log: Arc<Wal>,
    target: Target,
    pub(super) timeouts: Timeouts,
    /// Tracks log purges that remove entries which some members still lack.
    pub(crate) forced_purges: Arc<ForcedPurges>,
    /// A lock that is held while a Raft snapshot is fetched for this replica, or while the replica
    /// is restarted.
    catch_up_lock: tokio::sync::Mutex<()>,
    pub(super) applied: watch::Receiver<Option<RaftLogId>>,
    pub(super) reads: mpsc::Sender<ReadIndexResponse>,
    pub(crate) lazy_commit: LazyCommit,
    pub(super) lazy_replication: Arc<LazyReplication>,
    pub(crate) commit_announcements: Arc<CommitAnnouncements>,
    /// Whether the group is hibernating, which means that its Raft timers are stopped.
    pub(crate) hibernation: Hibernation,
    pub(crate) participation: Arc<Participation>,
    /// The term in which this leader began a leadership transfer; 0 = none. It proposes nothing
    /// more in that term, whether or not the successor received the request.
    pub(super) transfer_term: AtomicU64,
}

/// Builds the openraft configuration that every group uses.
pub(crate) fn raft_config(
    name: &str,
    timeouts: &Timeouts,
) -> Result<Arc<Config>, ReplicationError> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: name.to_owned(),
        // `raft::heartbeat` triggers the heartbeats of all groups at once.
        enable_heartbeat: false,
        heartbeat_interval: ms(timeouts.heartbeat),
        // Slightly less than an interval, so that the previous heartbeat itself does not count.
        heartbeat_min_interval: Some(ms(timeouts.heartbeat * 7 / 8)),
        election_timeout_min: ms(timeouts.election.0),
        election_timeout_max: ms(timeouts.election.1),
        // Disable openraft's automatic snapshots, which carry no data here. Isobar triggers
        // snapshots and log purges itself, so that a follower that lags only a little receives log
        // entries instead of a snapshot.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: u64::MAX,
        enable_pre_vote: Some(true),
        // A restarted leader must be elected in a new term. Otherwise it could issue the same
        // series refs (IDs of series) as before its restart.
        enable_leader_restore: Some(false),
        // Keep openraft's log stage buffer minimal: it only serves statistics that are not compiled
        // in.
        log_stage_capacity: Some(1),
        ..Config::default()
    };
    config
        .validate()
        .map(Arc::new)
        .map_err(|error| ReplicationError::raft_group_error(name, error))
}

/// The initial membership of a new Raft group.
#[derive(Clone, Debug)]
pub(crate) struct InitialMembers {
    /// The initial voters. All initial replicas must use the same set.
    pub(crate) voters: BTreeMap<u64, Peer>,
    /// Whether this replica starts an election immediately. The other initial replicas wait a
    /// moment, so that it can win.
    pub(crate) campaigns_first: bool,
}

impl Group {
    /// Starts replica `id` of the group called `name`, and replays the log beyond its durable
    /// state. An initial replica of the group passes `initial_members`. A replica that is added
    /// later passes `None` and waits for the leader to contact it.
    pub(crate) async fn start(
        context: &GroupContext,
        name: String,
        id: GroupId,
        target: Target,
        initial_members: Option<InitialMembers>,
    ) -> Result<Arc<Self>, ReplicationError> {
        verify_raft_log_covers_durable_state(&context.log, id, &target, &name)?;
        let (machine, applied) = StateMachine::new(
            id.0,
            target.clone(),
            Arc::clone(&context.pool),
            Arc::clone(&context.log),
        )?;
        let log = GroupLog::new(Arc::clone(&context.log), id);

        let participation = Arc::clone(&log.participation);
        let timeouts = context.timeouts;
        let config = raft_config(&name, &timeouts)?;
        let forced_purges: Arc<ForcedPurges> = Arc::default();
        let lazy_replication = Arc::new(LazyReplication::new(applied.clone()));
        let commit_announcements: Arc<CommitAnnouncements> = Arc::default();
        let network = Network {
            member_formats: Arc::clone(&context.member_formats),
            peers: Arc::clone(&context.peers),
            full_disks: Arc::clone(&context.full_disks),
            forced_purges: Arc::clone(&forced_purges),
            lazy_replication: Arc::clone(&lazy_replication),
            commit_announcements: Arc::clone(&commit_announcements),
            participation: Arc::clone(&participation),
            health: Arc::clone(&context.health),
            timeouts,
            from: id.0,
        };

        let to_group_error =
            |error: &dyn std::fmt::Display| ReplicationError::raft_group_error(&name, error);
        // openraft spawns its tasks on the calling runtime, so start it on the control runtime.
        let start = context.control_runtime.spawn(async move {
            let raft = Raft::new(id.0, config, network, log, machine)
                .await
                .map_err(|error| error.to_string())?;
            if let Some(InitialMembers {
                voters,
                campaigns_first,
            }) = initial_members
            {
                // All initial replicas initialize the Raft group with the same first log entry.
                // Skip that if this replica already has the entry from an earlier start.
                if !raft
                    .is_initialized()
                    .await
                    .map_err(|error| error.to_string())?
                {
                    raft.initialize(voters)
                        .await
                        .map_err(|error| error.to_string())?;
                }
                if campaigns_first {
                    raft.trigger()
                        .elect(true)
                        .await
                        .map_err(|error| error.to_string())?;
                }
            }
            Ok::<_, String>(raft)
        });
        let raft = start
            .await
            .map_err(|error| to_group_error(&error))?
            .map_err(|error| to_group_error(&error))?;

        let (reads, queue) = mpsc::channel(READ_QUEUE_CAPACITY);
        let log = Arc::clone(&context.log);
        context.data_runtime.spawn(serve_read_index_requests(
            raft.clone(),
            queue,
            Arc::clone(&context.metrics),
            Arc::clone(&log),
        ));
        let group = Arc::new(Self {
            name,
            id,
            raft,
            log,
            target,
            timeouts,
            forced_purges,
            catch_up_lock: tokio::sync::Mutex::default(),
            applied,
            reads,
            lazy_commit: LazyCommit::default(),
            lazy_replication,
            commit_announcements,
            hibernation: Hibernation::default(),
            participation,
            transfer_term: AtomicU64::new(0),
        });
        context
            .control_runtime
            .spawn(send_heartbeats_while_leading(&group, context.started_at));
        Ok(group)
    }

    /// Returns the state machine to which entries are applied.
    pub(crate) fn state_machine(&self) -> &Target {
        &self.target
    }

    /// Returns the lock that is held while a snapshot is fetched for this replica.
    pub(crate) fn catch_up_lock(&self) -> &tokio::sync::Mutex<()> {
        &self.catch_up_lock
    }

    /// Returns the openraft handle, to which messages from peers are passed.
    pub(crate) fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Returns the term in which this replica leads, once it has applied an entry of that term.
    pub(crate) fn leader_term(&self) -> Option<u64> {
        // After a restart, the persisted Raft vote still names this replica as leader, so check
        // openraft's server state to see whether it really leads. Neither is updated after a panic
        // of the Raft core, so also check that it has not stopped.
        if !self.raft.is_leader() || self.is_out_of_touch() {
            return None;
        }
        let term = self.raft.as_leader().ok()?.term();
        (last_applied_raft_term(self.applied.borrow().as_ref()) == term).then_some(term)
    }

    /// Returns the last known leader and its node. A dead leader is returned until another one is
    /// elected. Returns `None` during elections, before any leader has made contact, and while
    /// the replica is stopped or bypassed.
    pub(crate) fn known_leader(&self) -> Option<(ReplicaId, NodeId)> {
        if self.is_out_of_touch() {
            return None;
        }
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        let node = metrics
            .membership_config
            .membership()
            .get_node(&leader)?
            .node;
        Some((ReplicaId(leader), NodeId(node)))
    }

    /// Whether the Raft core is stopped or bypassed. It may then report its last known leader
    /// forever, possibly this replica itself.
    pub(crate) fn is_out_of_touch(&self) -> bool {
        self.has_stopped() || self.participation.is_bypassed()
    }

    /// Returns the newest term that this replica has seen.
    pub(crate) fn current_term(&self) -> u64 {
        self.raft.metrics().borrow_watched().current_term
    }

    /// Whether this replica leads, or has applied all but the last few entries that it knows to be
    /// committed. False until a leader has made contact.
    pub(crate) fn is_caught_up(&self) -> bool {
        if self.leader_term().is_some() {
            return true;
        }
        let Some((leader, _)) = self.known_leader() else {
            return false;
        };
        if leader.0 == self.id.0 {
            return false;
        }

        let data = self.raft.data_metrics();
        let data = data.borrow_watched();
        // After a start, the commit index is unknown until the leader's first message.
        let committed = data.cluster_committed.as_ref().map(RaftLogId::index);
        committed.is_some_and(|committed| {
            self.applied
                .borrow()
                .as_ref()
                .is_some_and(|applied| applied.index() + MAX_LAG_ENTRIES >= committed)
        })
    }

    /// Whether this replica lags by more than [`MAX_LAG_ENTRIES`] behind the known commit index.
    pub(crate) fn lags_behind_commit(&self) -> bool {
        let (applied, committed) = self.applied_and_commit_indexes();
        applied + MAX_LAG_ENTRIES < committed
    }

    /// Waits without a timeout until this replica is caught up. Fails if the group stops.
    pub(crate) async fn wait_caught_up(&self) -> Result<(), Failure> {
        self.wait_until(|| self.is_caught_up().then_some(())).await
    }

    /// Waits up to `timeout` until this replica leads, and returns its term. Fails immediately if
    /// another replica is known to lead.
    pub(crate) async fn wait_for_leadership(&self, timeout: Duration) -> Result<u64, LeaderError> {
        let check = || match self.leader_term() {
            Some(term) => Some(Ok(term)),
            None => self
                .known_leader()
                .filter(|(replica, _)| replica.0 != self.id.0)
                .map(|(_, node)| Err(LeaderError::NotLeader(Some(node)))),
        };
        match tokio::time::timeout(timeout, self.wait_until(check)).await {
            Ok(Ok(result)) => result,
            Ok(Err(failure)) => Err(LeaderError::Failed(failure)),
            Err(_) => Err(LeaderError::NotLeader(None)),
        }
    }

    /// Waits until `check` returns a value, calling it again whenever the group's state changes.
    pub(crate) async fn wait_until<T>(&self, check: impl Fn() -> Option<T>) -> Result<T, Failure> {
        let mut applied = self.applied.clone();
        let mut server = self.raft.server_metrics();
        let mut data = self.raft.data_metrics();
        let mut bypassed = self.participation.bypassed.subscribe();
        loop {
            if let Some(found) = check() {
                return Ok(found);
            }

            let changed = tokio::select! {
                changed = applied.changed() => changed.is_ok(),
                changed = server.changed() => changed.is_ok(),
                changed = data.changed() => changed.is_ok(),
                changed = bypassed.changed() => changed.is_ok(),
            };
            if !changed {
                return Err(self.group_stopped_error());
            }
        }
    }

    /// Returns the error for an operation on a group that has stopped.
    pub(crate) fn group_stopped_error(&self) -> Failure {
        let reason = match self.log.fatal_error() {
            Some(error) => error.to_string(),
            None => format!("{} has stopped", self.name),
        };
        Failure::unavailable(reason, RETRY_AFTER)
    }

    /// Waits up to `timeout` until this replica has applied the entry at `index`.
    pub(crate) async fn wait_applied(
        &self,
        index: LogIndex,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let check = || {
            self.lazy_commit.stop_deferring_next_commit();
            let applied = self.applied.borrow().as_ref().map(RaftLogId::index);
            applied
                .is_some_and(|applied| applied >= index.0)
                .then_some(())
        };
        let timed_out = |_| {
            let reason = format!(
                "{} has not applied entry {index} on this node within {timeout:?}",
                self.name
            );
            Err(Failure::unavailable(reason, RETRY_AFTER))
        };
        tokio::time::timeout(timeout, self.wait_until(check))
            .await
            .unwrap_or_else(timed_out)
    }

    /// Returns the effective membership of the group.
    pub(crate) fn membership(&self) -> Membership {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().clone()
    }

    /// Returns a receiver that tracks the id of the last applied entry.
    pub(crate) fn watch_applied(&self) -> watch::Receiver<Option<RaftLogId>> {
        self.applied.clone()
    }

    /// Returns the last applied index of this replica, and the last known commit index.
    pub(crate) fn applied_and_commit_indexes(&self) -> (u64, u64) {
        let applied = self.applied.borrow().as_ref().map_or(0, RaftLogId::index);
        let data = self.raft.data_metrics();
        let data = data.borrow_watched();
        let committed = data.cluster_committed.as_ref().map_or(0, RaftLogId::index);
        (applied, committed.max(applied))
    }

    /// Returns the number of log entries that are not applied yet.
    pub(crate) fn unapplied_entry_count(&self) -> u64 {
        let last = self
            .log
            .group_state(self.id)
            .ok()
            .and_then(|state| state.last)
            .map_or(0, |last| last.index);
        last.saturating_sub(self.applied.borrow().as_ref().map_or(0, RaftLogId::index))
    }

    /// Whether the Raft core has stopped, for any reason. The replica then receives no messages,
    /// and its view of the group is frozen.
    pub(crate) fn has_stopped(&self) -> bool {
        let metrics = self.raft.metrics();
        // The state machine is dropped with openraft's core task, which closes `applied` even after
        // a panic that openraft's metrics could not report.
        metrics.borrow_watched().running_state.is_err() || self.applied.has_changed().is_err()
    }

    /// Returns the reason if Raft has stopped unexpectedly: an entry that cannot be applied, a
    /// panic or a failed WAL. `node::restart` then restarts the replica.
    pub(crate) fn fatal_error(&self) -> Option<String> {
        let metrics = self.raft.metrics();
        match &metrics.borrow_watched().running_state {
            Ok(()) if self.applied.has_changed().is_err() => {
                Some("its core has panicked".to_owned())
            }
            Ok(()) | Err(Fatal::Stopped) => None,
            Err(fatal) => Some(fatal.to_string()),
        }
    }

    /// Stops Raft and waits, without a timeout, until no task of this Raft instance can modify the
    /// state machine any more.
    pub(crate) async fn stop_and_drain(&self, pool: &ApplyPool) {
        self.stop().await;
        // Wait until the state machine is dropped, which closes the `applied` channel. Then wait
        // for the log entries that it had already handed to the threads that apply them.
        let mut applied = self.applied.clone();
        while applied.changed().await.is_ok() {}
        pool.wait_for_pending_apply_jobs(self.id.0, self.target.clone())
            .await;
    }

    /// Stops this replica's Raft instance without deleting its log or its state.
    pub(crate) async fn stop(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(group = %self.name, %error, "a Raft group did not stop cleanly");
        }
    }
}

/// Checks that the Raft log reaches at least the last entry that the state machine has made
/// durable, and is intact after that entry.
fn verify_raft_log_covers_durable_state(
    log: &Wal,
    id: GroupId,
    target: &Target,
    name: &str,
) -> Result<(), ReplicationError> {
    let durable = target.durable_applied_state()?;
    let Some(durable) = durable.last else {
        log.group_state(id)?;
        return Ok(());
    };

    let state = match log.group_state(id) {
        Ok(state) => state,
        Err(LogError::Corrupt { .. }) => {
            // The WAL corruption may lie in entries that are already applied and durable in the
            // state machine. Purging those loses nothing, so purge them and read the log state
            // again.
            log.purge_blocking(id, to_wal_log_id(&durable))?;
            log.group_state(id)?
        }
        Err(error) => return Err(error.into()),
    };

    let last = state.last.map_or(0, |last| last.index);
    if state.last.is_none() || last < durable.index() {
        let reason = format!(
            "the WAL ends at entry {last}, but entry {} was already stored: part of the WAL was lost or restored from a backup; \
             `isobar tsdb salvage` continues from the stored state",
            durable.index()
        );
        return Err(ReplicationError::Corrupt {
            group: name.to_owned(),
            reason,
        });
    }

    debug_assert!(
        raft_term_of_log_id(&durable) > 0 || durable.index() == 0,
        "entries of a leader have a term"
    );
    Ok(())
}
