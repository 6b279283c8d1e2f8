//! Hibernation: stops the heartbeats and election timers of idle Raft groups, so that they cost
//! nothing.
//!
//! A group that has had no write for some seconds, and whose members have every entry, needs
//! neither heartbeats nor election timers. Once per heartbeat interval, the leaders' node sends
//! each peer one message that lists the hibernating groups and their positions; a member that
//! agrees stops its timers. A member that receives no such message for an election timeout restarts
//! its timers, so a dead leader is replaced in the usual time. A write, a vote or a member that
//! disagrees wakes the group immediately. A single-member group hibernates even during writes.
//!
//! Hibernation controls only when timers run, so Raft's safety does not depend on it. A quorum
//! still confirms the reads of a hibernating group.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use model::{LogIndex, NodeId};
use tokio::time::Instant;

use crate::context::Context;
use crate::messages::{Request, Response};
use crate::raft::group::Group;
use crate::raft::hibernate::{HibernationRequest, Position};

/// Spawns the tasks that hibernate and wake this node's groups until the node stops.
pub(crate) fn spawn_hibernation_tasks(context: &Arc<Context>) {
    // Both tasks run on Raft's control runtime, which never waits behind data traffic.
    let request_context = Arc::clone(context);
    let wake_context = Arc::clone(context);
    context.raft.control_runtime.spawn(async move {
        let mut idle_since = HashMap::new();
        while !request_context.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(request_context.raft.timeouts.heartbeat).await;
            hibernate_idle_raft_groups(&request_context, &mut idle_since).await;
        }
    });

    context.raft.control_runtime.spawn(async move {
        while !wake_context.stopping.load(Ordering::Relaxed) {
            let now = Instant::now();
            // Checking once per heartbeat interval is enough, because a hibernation that begins in
            // between lasts longer than that.
            let mut hibernating = 0;
            let mut next_check = now + wake_context.raft.timeouts.heartbeat;
            for group in wake_context.groups.read().values() {
                if let Some(until) = group.wake_if_hibernation_expired(now) {
                    hibernating += i64::from(group.is_hibernating());
                    next_check = next_check.min(until);
                }
            }
            wake_context.metrics.hibernating.set(hibernating);
            tokio::time::sleep_until(next_check).await;
        }
    });
}

/// For each Raft group, its log position at the last heartbeat and the time since which that
/// position is unchanged.
type IdleSince = HashMap<u64, (Position, Instant)>;

/// Asks each peer to hibernate the idle Raft groups that this node leads, and hibernates those for
/// which all members agree.
async fn hibernate_idle_raft_groups(context: &Context, idle_since: &mut IdleSince) {
    let now = Instant::now();
    let groups: Vec<Arc<Group>> = {
        let groups = context.groups.read();
        idle_since.retain(|id, _| groups.contains_key(id));
        groups.values().cloned().collect()
    };

    let mut idle_groups = Vec::new();
    for group in groups {
        if group.leads_single_member_group() {
            group.hibernate_until(now + context.raft.timeouts.election.1);
            continue;
        }

        let idle_position = group.log_position_and_peers_if_idle();
        let Some((position, members)) = idle_position else {
            idle_since.remove(&group.id.0);
            if group.leader_term().is_some() {
                group.wake_from_hibernation();
            }
            continue;
        };

        let last_seen = idle_since.entry(group.id.0).or_insert((position, now));
        if last_seen.0 != position {
            *last_seen = (position, now);
        }
        if now.duration_since(last_seen.1) >= context.config.hibernate_after {
            idle_groups.push((group, position, members));
        } else {
            group.wake_from_hibernation();
        }
    }

    let mut requests: BTreeMap<NodeId, Vec<HibernationRequest>> = BTreeMap::new();
    for (_, (term, last), members) in &idle_groups {
        for (replica, node) in members {
            let request = HibernationRequest {
                replica: *replica,
                term: *term,
                last_index: *last,
            };
            requests.entry(*node).or_default().push(request);
        }
    }

    let responses = requests.into_iter().map(|(node, groups)| async move {
        match context
            .send_request(
                node,
                &Request::Hibernate(groups),
                context.raft.timeouts.hibernate_timeout,
            )
            .await
        {
            Ok(Response::Hibernate(agreed)) => agreed,
            // A peer that does not respond counts as refusing to hibernate. Its unreachability is
            // reported elsewhere.
            Ok(_) | Err(_) => Vec::new(),
        }
    });
    let agreed: HashSet<u64> = join_all(responses).await.into_iter().flatten().collect();

    for (group, position, members) in idle_groups {
        let unchanged = group
            .log_position_and_peers_if_idle()
            .is_some_and(|(current, _)| current == position);
        if unchanged && members.iter().all(|(replica, _)| agreed.contains(replica)) {
            // Stop the idle Raft group's heartbeats for the longest election timeout, which is how
            // long a leader relies on a quorum's acknowledgement anyway.
            group.hibernate_until(Instant::now() + context.raft.timeouts.election.1);
        } else {
            // A member of the Raft group did not agree to hibernate, or the log has advanced, so
            // retry once the group has been idle for another `hibernate_after`.
            idle_since.insert(group.id.0, (position, Instant::now()));
            group.wake_from_hibernation();
        }
    }
}

/// Handles a hibernation request from the leaders on node `from`. Hibernates the groups whose local
/// position matches, and returns the ids of their local replicas.
pub(crate) fn handle_hibernate_request(
    context: &Context,
    from: NodeId,
    requests: &[HibernationRequest],
) -> Vec<u64> {
    let groups = context.groups.read();
    let mut agreed = Vec::new();
    for request in requests {
        let Some(group) = groups.get(&request.replica) else {
            continue;
        };
        if group.agrees_to_hibernate(from, *request) {
            context
                .last_contact
                .record_leader_contact(request.replica, LogIndex(request.last_index));
            group.hibernate_until(
                Instant::now()
                    + jittered_hibernation_timeout(
                        context.raft.timeouts.election,
                        request.replica,
                        context.node,
                    ),
            );
            agreed.push(request.replica);
        } else {
            group.wake_from_hibernation();
        }
    }
    agreed
}

/// Returns how long a follower hibernates without a renewal: an election timeout between `min` and
/// `max`. It differs per replica, so that the members do not all wake at once.
fn jittered_hibernation_timeout(
    (min, max): (Duration, Duration),
    replica: u64,
    node: NodeId,
) -> Duration {
    let hash = (replica ^ node.0).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    min + (max - min).mul_f64(hash as f64 / f64::from(u32::MAX))
}
