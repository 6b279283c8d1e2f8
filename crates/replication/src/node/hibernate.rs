//! Hibernation: an idle group costs nothing.
//!
//! A group that has had no write for some seconds, and whose members have every entry, needs neither heartbeats nor election
//! timers. Once per heartbeat interval, the leaders' node sends each peer one message that lists the hibernating groups and
//! their positions; a member that agrees stops its timers. A member that receives no such message for an election timeout
//! restarts its timers, so a dead leader is replaced in the usual time. A write, a vote or a member that disagrees wakes the
//! group immediately. A single-member group hibernates even during writes.
//!
//! Hibernation controls only when timers run, so Raft's safety does not depend on it. Reads of a hibernating group still
//! probe a quorum.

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
use crate::raft::hibernate::{Hibernating, Position};

/// Has groups of this node hibernate and wake, until the node stops.
pub(crate) fn start(context: &Arc<Context>) {
    // Beside Raft's control work: its runtime never waits behind data.
    let (telling, waking) = (Arc::clone(context), Arc::clone(context));
    context.raft.control.spawn(async move {
        let mut since = HashMap::new();
        while !telling.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(telling.raft.times.heartbeat).await;
            tell(&telling, &mut since).await;
        }
    });
    context.raft.control.spawn(async move {
        while !waking.stopping.load(Ordering::Relaxed) {
            let now = Instant::now();
            // A hibernation that begins meanwhile lasts longer than this.
            let (mut resting, mut next) = (0, now + waking.raft.times.heartbeat);
            for until in waking.groups.read().values().filter_map(|group| group.wake_if_over(now)) {
                (resting, next) = (resting + 1, next.min(until));
            }
            waking.metrics.hibernating.set(resting);
            tokio::time::sleep_until(next).await;
        }
    });
}

/// The positions of groups at the last heartbeat, and since when they are the same.
type Since = HashMap<u64, (Position, Instant)>;

/// Tells the other nodes which of the groups led here are idle, and has those hibernate to which all members agree.
async fn tell(context: &Context, since: &mut Since) {
    let now = Instant::now();
    let groups: Vec<Arc<Group>> = {
        let groups = context.groups.read();
        since.retain(|id, _| groups.contains_key(id));
        groups.values().cloned().collect()
    };
    let mut still = Vec::new();
    for group in groups {
        if group.is_only_member() {
            group.hibernate(now + context.raft.times.election.1);
            continue;
        }
        let stands = group.settled();
        let Some((position, members)) = stands else {
            since.remove(&group.id.0);
            if group.leading().is_some() {
                group.wake();
            }
            continue;
        };
        let known = since.entry(group.id.0).or_insert((position, now));
        if known.0 != position {
            *known = (position, now);
        }
        if now.duration_since(known.1) >= context.config.hibernate_after {
            still.push((group, position, members));
        } else {
            group.wake();
        }
    }
    let mut asked: BTreeMap<NodeId, Vec<Hibernating>> = BTreeMap::new();
    for (_, (term, last), members) in &still {
        for (replica, node) in members {
            let resting = Hibernating { replica: *replica, term: *term, last: *last };
            asked.entry(*node).or_default().push(resting);
        }
    }
    let answers = asked.into_iter().map(|(node, groups)| async move {
        match context.request(node, &Request::Hibernate(groups), context.raft.times.agreement).await {
            Ok(Response::Hibernate(agreed)) => agreed,
            // Silence is no agreement; what is wrong is told where it matters.
            Ok(_) | Err(_) => Vec::new(),
        }
    });
    let agreed: HashSet<u64> = join_all(answers).await.into_iter().flatten().collect();
    for (group, position, members) in still {
        let unchanged = group.settled().is_some_and(|(now, _)| now == position);
        if unchanged && members.iter().all(|(replica, _)| agreed.contains(replica)) {
            // For as long as a leader relies on a majority anyway.
            group.hibernate(Instant::now() + context.raft.times.election.1);
        } else {
            // Tried again once it has been still for a while more.
            since.insert(group.id.0, (position, Instant::now()));
            group.wake();
        }
    }
}

/// As a member: has groups hibernate whose leaders on the node `from` ask for it and whose position here is the same; gives
/// their replicas here.
pub(crate) fn agree(context: &Context, from: NodeId, said: &[Hibernating]) -> Vec<u64> {
    let groups = context.groups.read();
    let mut agreed = Vec::new();
    for resting in said {
        let Some(group) = groups.get(&resting.replica) else { continue };
        if group.agrees(from, *resting) {
            context.last_contact.note(resting.replica, LogIndex(resting.last));
            group.hibernate(
                Instant::now() + spread(context.raft.times.election, resting.replica, context.node),
            );
            agreed.push(resting.replica);
        } else {
            group.wake();
        }
    }
    agreed
}

/// A time between `least` and `most`, another one for each replica: how long its group hibernates without
/// another message that says so, as long as an election timer runs. Not all members wake at once.
fn spread((least, most): (Duration, Duration), replica: u64, node: NodeId) -> Duration {
    let mixed = (replica ^ node.0).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    least + (most - least).mul_f64(mixed as f64 / f64::from(u32::MAX))
}
