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

use super::encoding::term_of;
use super::lazy_replication::LazyReplication;
use super::leader::answer_reads;
use crate::ReplicationError;
use crate::error::RETRY;
use crate::metrics::Metrics;
use crate::peer_calls::PeerCalls;
use crate::raft::apply::ApplyPool;
use crate::raft::full_disks::FullDisks;
use crate::raft::hibernate::Hibernation;
use crate::raft::lazy_commit::LazyCommit;
use crate::raft::log_store::{GroupLog, place};
use crate::raft::machine::{Machine, Raft, applied_term};
use crate::raft::network::Network;
use crate::raft::purge::ForcedPurges;
use crate::raft::target::Target;
use crate::raft::types::{Membership, Peer, RaftLogId};
use crate::timeouts::Timeouts;

/// Reads that may wait for one probe.
pub(super) const READ_QUEUE: usize = 4096;

/// Entries that a replica may be behind and still count as caught up.
pub(super) const LAG: u64 = 64;

/// Where a linearizable read waits for its index.
pub(super) type ReadIndexResponse = oneshot::Sender<Result<LogIndex, LeadError>>;

/// Why a replica did not do what only a leader does.
#[derive(Clone, Debug)]
pub(crate) enum LeadError {
    /// It does not lead: nothing was proposed or read. The node that leads, as far as it knows.
    NotLeader(Option<NodeId>),
    /// It led and failed.
    Failed(Failure),
}

impl From<LeadError> for Failure {
    fn from(error: LeadError) -> Self {
        match error {
            LeadError::NotLeader(Some(_)) => Self::unavailable("another node is the leader", RETRY),
            LeadError::NotLeader(None) => Self::unavailable("there is currently no leader", RETRY),
            LeadError::Failed(failure) => failure,
        }
    }
}

impl From<LeadError> for ShardWriteError {
    fn from(error: LeadError) -> Self {
        match error {
            LeadError::NotLeader(leader) => Self::NotLeader { leader },
            LeadError::Failed(failure) => Self::Failed(failure),
        }
    }
}

/// What groups are started with.
#[derive(Clone)]
pub(crate) struct GroupContext {
    pub(crate) log: Arc<Wal>,
    pub(crate) pool: Arc<ApplyPool>,
    pub(crate) peers: Arc<dyn PeerCalls>,
    pub(crate) full_disks: Arc<FullDisks>,
    /// The runtime of Raft itself.
    pub(crate) control: Handle,
    /// The runtime of proposers and probes.
    pub(crate) data: Handle,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) times: Timeouts,
}

/// A group that runs.
pub(crate) struct Group {
    pub(crate) name: String,
    pub(crate) id: GroupId,
    pub(super) raft: Raft,
    pub(crate) log: Arc<Wal>,
    target: Target,
    pub(super) times: Timeouts,
    /// What of the log is given up although members lack it.
    pub(crate) cuts: Arc<ForcedPurges>,
    /// Held while state is fetched, or the replica is started again.
    catching_up: tokio::sync::Mutex<()>,
    pub(super) applied: watch::Receiver<Option<RaftLogId>>,
    pub(super) reads: mpsc::Sender<ReadIndexResponse>,
    pub(crate) lazy_commit: LazyCommit,
    /// Whether its timers are stopped.
    pub(crate) hibernation: Hibernation,
    /// The term in which this replica, as the leader, began to hand over: it proposes nothing more in it, whether or not
    /// the other one heard of that. 0 = none.
    pub(super) handed_over: AtomicU64,
}

/// openraft's settings for every group.
pub(crate) fn settings(name: &str, times: &Timeouts) -> Result<Arc<Config>, ReplicationError> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: name.to_owned(),
        heartbeat_interval: ms(times.heartbeat),
        election_timeout_min: ms(times.election.0),
        election_timeout_max: ms(times.election.1),
        // Snapshots are virtual and made by our own triggers, and so is the purge: members that are behind a little get
        // log, not state.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: u64::MAX,
        enable_pre_vote: Some(true),
        // A new term after each start: refs of an incarnation are never given twice.
        enable_leader_restore: Some(false),
        // For statistics that are not compiled in.
        log_stage_capacity: Some(1),
        ..Config::default()
    };
    config.validate().map(Arc::new).map_err(|error| ReplicationError::group(name, error))
}

/// The replicas that a group begins with.
#[derive(Clone, Debug)]
pub(crate) struct InitialMembers {
    /// All of them, as voters: the same on each.
    pub(crate) voters: BTreeMap<u64, Peer>,
    /// Whether this one stands for election at once; the others wait for it a moment.
    pub(crate) first: bool,
}

impl Group {
    /// Starts replica `id` of the group called `name`: replays what the log holds beyond the durable state. `founders`
    /// are those that a group begins with, when this is one of them; a replica that comes later has none and waits to
    /// hear from the leader.
    pub(crate) async fn start(
        context: &GroupContext,
        name: String,
        id: GroupId,
        target: Target,
        founders: Option<InitialMembers>,
    ) -> Result<Arc<Self>, ReplicationError> {
        check_log(&context.log, id, &target, &name)?;
        let (machine, applied) =
            Machine::new(id.0, target.clone(), Arc::clone(&context.pool), Arc::clone(&context.log))?;
        let log = GroupLog::new(Arc::clone(&context.log), id);
        let times = context.times;
        let config = settings(&name, &times)?;
        let cuts: Arc<ForcedPurges> = Arc::default();
        let network = Network {
            peers: Arc::clone(&context.peers),
            full_disks: Arc::clone(&context.full_disks),
            cuts: Arc::clone(&cuts),
            thrift: Arc::new(LazyReplication::new(applied.clone())),
            times,
            from: id.0,
        };
        let failed = |error: &dyn std::fmt::Display| ReplicationError::group(&name, error);
        // openraft spawns its tasks where it is called: on Raft's own runtime.
        let start = context.control.spawn(async move {
            let raft =
                Raft::new(id.0, config, network, log, machine).await.map_err(|error| error.to_string())?;
            if let Some(InitialMembers { voters, first }) = founders {
                // All founders write the same first entry; whoever has it already has been here before.
                if !raft.is_initialized().await.map_err(|error| error.to_string())? {
                    raft.initialize(voters).await.map_err(|error| error.to_string())?;
                }
                if first {
                    raft.trigger().elect(true).await.map_err(|error| error.to_string())?;
                }
            }
            Ok::<_, String>(raft)
        });
        let raft = start.await.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
        let (reads, queue) = mpsc::channel(READ_QUEUE);
        let log = Arc::clone(&context.log);
        context.data.spawn(answer_reads(raft.clone(), queue, Arc::clone(&context.metrics), Arc::clone(&log)));
        Ok(Arc::new(Self {
            name,
            id,
            raft,
            log,
            target,
            times,
            cuts,
            catching_up: tokio::sync::Mutex::default(),
            applied,
            reads,
            lazy_commit: LazyCommit::default(),
            hibernation: Hibernation::default(),
            handed_over: AtomicU64::new(0),
        }))
    }

    /// What it applies to.
    pub(crate) fn target(&self) -> &Target {
        &self.target
    }

    /// Held while state is fetched for this replica.
    pub(crate) fn catching_up(&self) -> &tokio::sync::Mutex<()> {
        &self.catching_up
    }

    /// openraft's handle, for messages of peers.
    pub(crate) fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The term in which this replica leads, once it has applied an entry of that term.
    pub(crate) fn leading(&self) -> Option<u64> {
        // After a start the saved vote alone says "leader" already; only the state says that it leads in fact. Of a core that
        // panicked both stay as they were.
        if !self.raft.is_leader() || self.has_ended() {
            return None;
        }
        let term = self.raft.as_leader().ok()?.term();
        (applied_term(self.applied.borrow().as_ref()) == term).then_some(term)
    }

    /// The replica that leads as far as this one knows, with its node; a leader that died is named until another one is
    /// elected. `None` during elections, before anybody was heard, and once Raft has ended here.
    pub(crate) fn leader(&self) -> Option<(ReplicaId, NodeId)> {
        if self.has_ended() {
            // It would name for ever whom it knew last, maybe itself.
            return None;
        }
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        let node = metrics.membership_config.membership().get_node(&leader)?.node;
        Some((ReplicaId(leader), NodeId(node)))
    }

    /// The newest term that this replica knows.
    pub(crate) fn current_term(&self) -> u64 {
        self.raft.metrics().borrow_watched().current_term
    }

    /// Whether this replica leads, or has applied everything that it knows its leader to have committed. False before
    /// a leader was heard.
    pub(crate) fn caught_up(&self) -> bool {
        if self.leading().is_some() {
            return true;
        }
        let Some((leader, _)) = self.leader() else { return false };
        if leader.0 == self.id.0 {
            return false;
        }
        let data = self.raft.data_metrics();
        let data = data.borrow_watched();
        // What the leader says is committed comes with its first message after a start.
        let committed = data.cluster_committed.as_ref().map(RaftLogId::index);
        committed.is_some_and(|committed| {
            self.applied.borrow().as_ref().is_some_and(|applied| applied.index() + LAG >= committed)
        })
    }

    /// Whether this replica lacks more than the last few entries that it knows to be committed.
    pub(crate) fn is_behind(&self) -> bool {
        let (applied, committed) = self.progress();
        applied + LAG < committed
    }

    /// Waits until this replica is caught up, for as long as it takes. Fails when the group stops.
    pub(crate) async fn wait_caught_up(&self) -> Result<(), Failure> {
        self.wait_until(|| self.caught_up().then_some(())).await
    }

    /// Waits until this replica leads, at most `limit`. Answers at once when another one is known to lead.
    pub(crate) async fn wait_leading(&self, limit: Duration) -> Result<u64, LeadError> {
        let look = || match self.leading() {
            Some(term) => Some(Ok(term)),
            None => self
                .leader()
                .filter(|(replica, _)| replica.0 != self.id.0)
                .map(|(_, node)| Err(LeadError::NotLeader(Some(node)))),
        };
        match tokio::time::timeout(limit, self.wait_until(look)).await {
            Ok(Ok(result)) => result,
            Ok(Err(failure)) => Err(LeadError::Failed(failure)),
            Err(_) => Err(LeadError::NotLeader(None)),
        }
    }

    /// Waits until `look` gives something, looking again whenever the group's state changes.
    pub(crate) async fn wait_until<T>(&self, look: impl Fn() -> Option<T>) -> Result<T, Failure> {
        let mut applied = self.applied.clone();
        let mut server = self.raft.server_metrics();
        let mut data = self.raft.data_metrics();
        loop {
            if let Some(found) = look() {
                return Ok(found);
            }
            let changed = tokio::select! {
                changed = applied.changed() => changed.is_ok(),
                changed = server.changed() => changed.is_ok(),
                changed = data.changed() => changed.is_ok(),
            };
            if !changed {
                return Err(self.stopped());
            }
        }
    }

    /// Why the group runs no more.
    pub(crate) fn stopped(&self) -> Failure {
        let reason = match self.log.failure() {
            Some(error) => error.to_string(),
            None => format!("{} has stopped", self.name),
        };
        Failure::unavailable(reason, RETRY)
    }

    /// Waits until this replica has applied the entry at `index`, at most `limit`.
    pub(crate) async fn wait_applied(&self, index: LogIndex, limit: Duration) -> Result<(), Failure> {
        let look = || {
            self.lazy_commit.hurry();
            let applied = self.applied.borrow().as_ref().map(RaftLogId::index);
            applied.is_some_and(|applied| applied >= index.0).then_some(())
        };
        let late = |_| {
            let reason = format!("{} has not applied entry {index} on this node within {limit:?}", self.name);
            Err(Failure::unavailable(reason, RETRY))
        };
        tokio::time::timeout(limit, self.wait_until(look)).await.unwrap_or_else(late)
    }

    /// The membership in effect.
    pub(crate) fn membership(&self) -> Membership {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().clone()
    }

    /// How far applying is, for those who wait for changes.
    pub(crate) fn applied(&self) -> watch::Receiver<Option<RaftLogId>> {
        self.applied.clone()
    }

    /// The last entry applied here, and the last one that the leader says is committed, as far as known.
    pub(crate) fn progress(&self) -> (u64, u64) {
        let applied = self.applied.borrow().as_ref().map_or(0, RaftLogId::index);
        let data = self.raft.data_metrics();
        let data = data.borrow_watched();
        let committed = data.cluster_committed.as_ref().map_or(0, RaftLogId::index);
        (applied, committed.max(applied))
    }

    /// Entries in the log that are not applied.
    pub(crate) fn replay_left(&self) -> u64 {
        let last = self.log.state(self.id).ok().and_then(|state| state.last).map_or(0, |last| last.index);
        last.saturating_sub(self.applied.borrow().as_ref().map_or(0, RaftLogId::index))
    }

    /// Whether Raft runs here no more, whatever ended it: the replica hears nothing, and what it knew stays as it was.
    pub(crate) fn has_ended(&self) -> bool {
        let metrics = self.raft.metrics();
        // The state machine goes when the core does, also when that panicked and could not say so.
        metrics.borrow_watched().running_state.is_err() || self.applied.has_changed().is_err()
    }

    /// Why Raft has stopped by itself, if it has: an entry that cannot be applied, a panic, a log that failed. `node::restart` starts
    /// the replica again.
    pub(crate) fn broken(&self) -> Option<String> {
        let metrics = self.raft.metrics();
        match &metrics.borrow_watched().running_state {
            Ok(()) if self.applied.has_changed().is_err() => Some("its core has panicked".to_owned()),
            Ok(()) | Err(Fatal::Stopped) => None,
            Err(fatal) => Some(fatal.to_string()),
        }
    }

    /// Stops Raft for good and waits until nothing of this run can touch the state any more, for as long as that takes.
    pub(crate) async fn end(&self, pool: &ApplyPool) {
        self.stop().await;
        // Its state machine says so as it goes; entries that it handed over by then come first.
        let mut applied = self.applied.clone();
        while applied.changed().await.is_ok() {}
        pool.drained(self.id.0, self.target.clone()).await;
    }

    /// Stops Raft; the log and the state stay.
    pub(crate) async fn stop(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(group = %self.name, %error, "a Raft group did not stop cleanly");
        }
    }
}

/// The log must reach at least as far as the durable state, and be whole above it.
fn check_log(log: &Wal, id: GroupId, target: &Target, name: &str) -> Result<(), ReplicationError> {
    let durable = target.durable()?;
    let Some(durable) = durable.last else {
        log.state(id)?;
        return Ok(());
    };
    let state = match log.state(id) {
        Ok(state) => state,
        Err(LogError::Damaged { .. }) => {
            // What is damaged may lie below the durable state; then nothing is lost.
            log.purge_wait(id, place(&durable))?;
            log.state(id)?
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
        return Err(ReplicationError::Damaged { group: name.to_owned(), reason });
    }
    debug_assert!(term_of(&durable) > 0 || durable.index() == 0, "entries of a leader have a term");
    Ok(())
}
