//! A replica's hibernation state: whether its timers are stopped, and until when. `node::hibernate` decides which groups
//! hibernate.

use model::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::raft::group::Group;

/// The position of a group: the term, and the last entry.
pub(crate) type Position = (u64, u64);

/// Until when a group's timers are stopped, unless that is renewed or ended.
#[derive(Debug, Default)]
pub(crate) struct Hibernation(Mutex<Option<Instant>>);

/// A hibernating group, as its leader tells a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hibernating {
    /// The member.
    pub(crate) replica: u64,
    /// The leader's term.
    pub(crate) term: u64,
    /// The last entry, which is applied everywhere.
    pub(crate) last: u64,
}

impl Group {
    /// Stops the timers until `until`.
    pub(crate) fn hibernate(&self, until: Instant) {
        if self.hibernation.0.lock().replace(until).is_none() {
            self.raft().runtime_config().tick(false);
        }
    }

    /// Starts the timers if they are stopped; whether they were.
    pub(crate) fn wake(&self) -> bool {
        let rested = self.hibernation.0.lock().take().is_some();
        if rested {
            self.raft().runtime_config().tick(true);
        }
        rested
    }

    /// Whether the timers are stopped: then all members agreed to that lately.
    pub(crate) fn hibernates(&self) -> bool {
        self.hibernation.0.lock().is_some_and(|until| until > Instant::now())
    }

    /// Starts the timers again if their time is over at `now`. Gives until when they stay stopped.
    pub(crate) fn wake_if_over(&self, now: Instant) -> Option<Instant> {
        let mut until = self.hibernation.0.lock();
        if until.is_some_and(|until| until <= now) {
            *until = None;
            self.raft().runtime_config().tick(true);
        }
        *until
    }

    /// As a member: whether the group stands here as its leader on the node `from` says. Never before the leader was
    /// heard: after a start its next message tells what is committed, and the leader of a hibernating group sends none.
    pub(crate) fn agrees(&self, from: NodeId, said: Hibernating) -> bool {
        let follows = {
            let metrics = self.raft().metrics();
            let metrics = metrics.borrow_watched();
            metrics.state != openraft::ServerState::Candidate
                && metrics.current_term == said.term
                && metrics.last_log_index == Some(said.last)
        };
        follows
            && self.caught_up()
            && self.leader().is_some_and(|(replica, node)| node == from && replica.0 != self.id.0)
            && self.progress().0 == said.last
    }
}
