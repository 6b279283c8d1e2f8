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

/// The time until which a Raft group's timers are stopped, unless the hibernation is renewed or
/// ended.
#[derive(Debug, Default)]
pub(crate) struct Hibernation {
    until: Mutex<Option<Instant>>,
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
    /// Stops the group's timers until `until`.
    pub(crate) fn hibernate_until(&self, until: Instant) {
        if self.hibernation.until.lock().replace(until).is_none() {
            self.raft().runtime_config().tick(false);
        }
    }

    /// Restarts the group's timers. Returns whether they were stopped.
    pub(crate) fn wake_from_hibernation(&self) -> bool {
        let was_hibernating = self.hibernation.until.lock().take().is_some();
        if was_hibernating {
            self.restart_timers();
        }
        was_hibernating
    }

    fn restart_timers(&self) {
        self.raft().runtime_config().tick(true);
        self.hibernation.ended.notify_one();
    }

    /// Whether the group's Raft timers are stopped, which implies that all members recently agreed
    /// to hibernate.
    pub(crate) fn is_hibernating(&self) -> bool {
        self.hibernation
            .until
            .lock()
            .is_some_and(|until| until > Instant::now())
    }

    /// Restarts the group's Raft timers if the hibernation has expired at `now`. Returns the expiry
    /// time if the group still hibernates.
    pub(crate) fn wake_if_hibernation_expired(&self, now: Instant) -> Option<Instant> {
        let mut until = self.hibernation.until.lock();
        if until.is_some_and(|until| until <= now) {
            *until = None;
            self.restart_timers();
        }
        *until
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
