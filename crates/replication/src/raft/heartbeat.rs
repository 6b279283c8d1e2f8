//! Sends a leader's heartbeats, and acknowledges them on a follower whose disk is slow.
//!
//! openraft's own timer is not used, because its interval is also the timeout of a heartbeat. On a
//! node that is short of CPU, all heartbeats would then fail, and leaders would reject every write.
//!
//! The groups of a node send their heartbeats at the same moment, so that they share frames and
//! wake-ups. A group skips a heartbeat if all its followers have just acknowledged entries.

use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::rt::WatchReceiver as _;
use storage::log::Vote;
use tokio::time::Instant;

use super::log_store::to_wal_log_id;
use super::types::{RaftLogId, RaftVote};
use crate::raft::group::Group;

/// Returns the task that sends heartbeats whenever `group` leads and is awake, at whole intervals
/// after `origin`. It ends when the group stops.
pub(super) fn send_heartbeats_while_leading(
    group: &Arc<Group>,
    origin: Instant,
) -> impl Future<Output = ()> + Send + use<> {
    let mut server = group.raft.server_metrics();
    let hibernation_ended = Arc::clone(&group.hibernation.ended);
    let interval = group.timeouts.heartbeat;
    let group = Arc::downgrade(group);
    async move {
        while let Some(group) = group.upgrade() {
            let is_leader = server.borrow_watched().state.is_leader();
            let is_active = is_leader && !group.is_hibernating();
            if is_active
                && group.needs_heartbeat()
                && group.raft.trigger().heartbeat().await.is_err()
            {
                return;
            }
            drop(group);

            tokio::select! {
                biased;
                changed = server.changed() => if changed.is_err() {
                    return;
                },
                () = hibernation_ended.notified() => {}
                () = tokio::time::sleep(time_to_next_interval(origin, interval)), if is_active => {}
            }
        }
    }
}

fn time_to_next_interval(origin: Instant, interval: Duration) -> Duration {
    let phase = origin.elapsed().as_nanos() % interval.as_nanos();
    interval - Duration::from_nanos(u64::try_from(phase).unwrap_or(0))
}

impl Group {
    /// Whether this follower can acknowledge an append without entries from its WAL alone: it follows
    /// the leader with `vote`, and has stored the entry `previous`.
    ///
    /// openraft also waits until all later entries are stored. With slow disks, a leader would then
    /// hear from no quorum for most of the time, and reject writes and reads.
    pub(crate) fn can_acknowledge_heartbeat(
        &self,
        vote: &RaftVote,
        previous: Option<&RaftLogId>,
    ) -> bool {
        let leader = vote.leader_id();
        let expected = Vote {
            term: leader.term,
            voted_for: leader.voted_for,
            committed: true,
        };
        !self.is_out_of_touch()
            && (self.log.group_state(self.id)).is_ok_and(|state| state.vote == Some(expected))
            && previous.is_some_and(|id| self.log.is_entry_durable(self.id, to_wal_log_id(id)))
    }

    /// Whether some follower has acknowledged nothing that was sent since the previous heartbeat.
    fn needs_heartbeat(&self) -> bool {
        // Slightly less than an interval, so that the previous heartbeat itself does not count.
        let recent = self.timeouts.heartbeat * 7 / 8;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(acknowledged) = &metrics.heartbeat else {
            return true;
        };
        acknowledged.iter().any(|(replica, sent_at)| {
            *replica != self.id.0 && sent_at.as_ref().is_none_or(|at| at.elapsed() >= recent)
        })
    }
}
