//! Triggers a leader's heartbeats.
//!
//! openraft's own timer is not used, so that the groups of a node send their heartbeats at the same
//! moment, and share frames and wake-ups.

use std::sync::Arc;
use std::time::Duration;

use openraft::rt::WatchReceiver as _;
use tokio::time::Instant;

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
            if is_active && group.raft.trigger().heartbeat().await.is_err() {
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
