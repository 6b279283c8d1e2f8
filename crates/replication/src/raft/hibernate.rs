//! A replica's hibernation state: whether its timers are stopped, and until when. `node::hibernate`
//! decides which groups hibernate.

use std::sync::Arc;

use model::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::raft::group::Group;

/// The log position of a Raft group: its term and the index of its last entry.
pub(crate) type Position = (u64, u64);

#[derive(Debug, Default)]
struct Timers {
    is_hibernating: bool,
    /// When the latest hibernation expires. Until then the replica starts no election, even if it
    /// is woken: openraft counts from the last heartbeat, and would campaign at once.
    until: Option<Instant>,
    are_elections_forbidden: bool,
}

/// The state of a replica's heartbeats and election timer.
#[derive(Debug, Default)]
pub(crate) struct Hibernation {
    timers: Mutex<Timers>,
    /// Notified when the timers restart.
    pub(super) ended: Arc<Notify>,
}

/// A leader's request that one member of its group hibernates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HibernationRequest {
    /// The replica id of the member that is to hibernate.
    pub(crate) replica: u64,
    /// The Raft term of the leader that requests hibernation.
    pub(crate) term: u64,
    /// The index of the group's last log entry, which all members have applied.
    pub(crate) last_index: u64,
}

impl Group {
    /// Applies `change`, and starts or stops the timers accordingly.
    fn change_timers<T>(&self, change: impl FnOnce(&mut Timers) -> T) -> T {
        let mut timers = self.hibernation.timers.lock();
        let was_hibernating = timers.is_hibernating;
        let outcome = change(&mut timers);

        let may_campaign = timers.until.is_none() && !timers.are_elections_forbidden;
        let config = self.raft().runtime_config();
        // Setting it wakes openraft, even if it does not change.
        if config.is_elect_enabled() != may_campaign {
            config.elect(may_campaign);
        }
        if was_hibernating && !timers.is_hibernating {
            self.hibernation.ended.notify_one();
        }
        outcome
    }

    /// Sets whether this replica may start elections when it does not hibernate.
    pub(crate) fn allow_elections(&self, is_allowed: bool) {
        self.change_timers(|timers| timers.are_elections_forbidden = !is_allowed);
    }

    /// Stops the group's timers until `until`.
    pub(crate) fn hibernate_until(&self, until: Instant) {
        self.change_timers(|timers| (timers.is_hibernating, timers.until) = (true, Some(until)));
    }

    /// Ends the hibernation. Returns whether the group was hibernating.
    pub(crate) fn wake_from_hibernation(&self) -> bool {
        self.change_timers(|timers| std::mem::take(&mut timers.is_hibernating))
    }

    /// Whether the group's Raft timers are stopped, which implies that all members recently agreed
    /// to hibernate.
    pub(crate) fn is_hibernating(&self) -> bool {
        let timers = self.hibernation.timers.lock();
        timers.is_hibernating && timers.until.is_some_and(|until| until > Instant::now())
    }

    /// Restarts the group's Raft timers if the hibernation has expired at `now`. Otherwise returns
    /// when it does.
    pub(crate) fn wake_if_hibernation_expired(&self, now: Instant) -> Option<Instant> {
        self.change_timers(|timers| {
            timers.until.take_if(|until| *until <= now);
            timers.is_hibernating &= timers.until.is_some();
            timers.until
        })
    }

    /// Whether this follower agrees to hibernate: it has the Raft term and last log index that its
    /// leader on node `from` reports. False until the leader has contacted it since it started,
    /// because it learns the commit index only from the leader's messages, which stop during
    /// hibernation.
    pub(crate) fn agrees_to_hibernate(&self, from: NodeId, request: HibernationRequest) -> bool {
        let has_same_position = {
            let metrics = self.raft().metrics();
            let metrics = metrics.borrow_watched();
            metrics.state != openraft::ServerState::Candidate
                && metrics.current_term == request.term
                && metrics.last_log_index == Some(request.last_index)
        };
        has_same_position
            && self.is_caught_up()
            && self
                .known_leader()
                .is_some_and(|(replica, node)| node == from && replica.0 != self.id.0)
            && self.applied_and_commit_indexes().0 == request.last_index
    }
}
