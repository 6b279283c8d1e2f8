//! Compares replicas at run time (I7): apply is a function of the log, so replicas are equal at the same entry.
//!
//! Every ten minutes each shard's leader requests the members' state hashes at its last applied entry. If a quorum of at
//! least three voters agrees, any replica that differs is quarantined, including the leader. Without such a quorum (a group
//! growing from one replica to three, unreachable members, three different states) the correct state is unknown. That is
//! only reported: in the log, a metric and the cluster status.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use model::{Failure, LogIndex, NodeId};
use parking_lot::Mutex;

use crate::context::Context;
use crate::messages::{ComparisonRequest, ComparisonResult, Request, Response, Verdict};
use crate::raft::group::Group;
use crate::raft::target::Target;
use crate::shard::{LocalShards, contents, quarantine};

/// How long a member may take to get as far as its leader.
const ANSWER: Duration = Duration::from_secs(2);

/// Judges the hashes of a group's members, learners included, that are known; `voters` are all who vote.
pub(crate) fn judge(voters: &BTreeSet<u64>, hashes: &BTreeMap<u64, u64>) -> Verdict {
    let with = |hash: u64| hashes.iter().filter(move |(_, other)| **other == hash).map(|(id, _)| *id);
    let different: BTreeSet<u64> = hashes.values().copied().collect();
    if different.len() <= 1 {
        return Verdict::Alike;
    }
    let right = different.into_iter().find(|hash| {
        voters.len() >= 3 && with(*hash).filter(|id| voters.contains(id)).count() * 2 > voters.len()
    });
    right.map_or(Verdict::Undecided, |hash| Verdict::Majority { hash, healthy: with(hash).collect() })
}

/// Replicas here that differed from others when they were last compared, and nobody knows which is right.
#[derive(Debug, Default)]
pub(crate) struct DivergedReplicas(Mutex<BTreeSet<u64>>);

impl DivergedReplicas {
    pub(crate) fn contains(&self, replica: u64) -> bool {
        self.0.lock().contains(&replica)
    }
}

/// Compares replicas of the shards led here from time to time, until the node stops.
pub(crate) fn start(local: &Arc<LocalShards>) {
    let local = Arc::clone(local);
    local.context.raft.data.clone().spawn(async move {
        while !local.context.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(local.context.config.compare_every).await;
            compare(&local).await;
            contents::compare(&local).await;
        }
    });
}

/// Who votes in a group; nobody while the voters change, so that nothing is judged then.
pub(crate) fn voters(group: &Group) -> BTreeSet<u64> {
    match group.membership().get_joint_config().as_slice() {
        [voters] => voters.clone(),
        _ => BTreeSet::new(),
    }
}

/// The other members of a group, by replica.
pub(crate) fn others(group: &Group) -> BTreeMap<u64, NodeId> {
    let membership = group.membership();
    let others = membership.nodes().filter(|(id, _)| **id != group.id.0);
    others.map(|(id, peer)| (*id, NodeId(peer.node))).collect()
}

/// Asks nodes for the states of their replicas; the hashes of those that have got there in time. Who cannot be asked now is
/// asked the next time.
pub(crate) async fn ask(
    context: &Context,
    asked: BTreeMap<NodeId, Vec<ComparisonRequest>>,
) -> BTreeMap<u64, u64> {
    let answers = asked.into_iter().map(|(node, replicas)| async move {
        context.request(node, &Request::Compare(replicas), ANSWER * 2).await
    });
    let told = join_all(answers).await.into_iter().filter_map(|answer| match answer {
        Ok(Response::Compared(hashes)) => Some(hashes),
        _ => None,
    });
    told.flatten().collect()
}

async fn compare(local: &Arc<LocalShards>) {
    let context = &local.context;
    let mut asked: BTreeMap<NodeId, Vec<ComparisonRequest>> = BTreeMap::new();
    let mut led = Vec::new();
    for (_, handle) in local.ready_shards() {
        if handle.group.leading().is_none() {
            continue;
        }
        let (index, hash) = handle.shard.state_hash();
        let members = others(&handle.group);
        for (replica, node) in &members {
            asked.entry(*node).or_default().push(ComparisonRequest { replica: *replica, index: index.0 });
        }
        led.push((Arc::clone(&handle.group), index.0, hash, members));
    }
    let told = ask(context, asked).await;
    context.metrics.compared.inc_by(told.len() as u64);
    let mut judged: BTreeMap<NodeId, Vec<ComparisonResult>> = BTreeMap::new();
    for (group, index, hash, members) in led {
        let of_members = members.keys().filter_map(|id| Some((*id, *told.get(id)?)));
        let hashes: BTreeMap<u64, u64> = of_members.chain([(group.id.0, hash)]).collect();
        let verdict = judge(&voters(&group), &hashes);
        if verdict != Verdict::Alike {
            tracing::error!(group = %group.name, index, ?hashes, ?verdict, "replicas differ at the same entry");
        }
        for replica in hashes.keys() {
            let node = members.get(replica).copied().unwrap_or(context.node);
            let verdict = verdict.clone();
            judged.entry(node).or_default().push(ComparisonResult { replica: *replica, index, verdict });
        }
    }
    let own = judged.remove(&context.node).unwrap_or_default();
    let tell = judged.into_iter().map(|(node, judged)| async move {
        // Who does not hear it now is told the next time.
        if let Err(failure) = context.request(node, &Request::Judge(judged), ANSWER).await {
            tracing::info!(%failure, "failed to send replica comparison results to a node");
        }
    });
    join_all(tell).await;
    take(local, own).await;
}

/// Gives the hashes of replicas here at the entries asked for. Those that have not got there in time, or have gone on for
/// long, are left out.
pub(crate) async fn answer(context: &Context, asked: &[ComparisonRequest]) -> Response {
    let answers = asked.iter().map(|compared| async move {
        let group = context.groups.read().get(&compared.replica).cloned()?;
        group.wait_applied(LogIndex(compared.index), ANSWER).await.ok()?;
        let Target::Shard(shard) = group.target() else { return None };
        Some((compared.replica, shard.hash_at(LogIndex(compared.index))?))
    });
    Response::Compared(join_all(answers).await.into_iter().flatten().collect())
}

/// Does what leaders judged of replicas here.
pub(crate) async fn take(local: &Arc<LocalShards>, judged: Vec<ComparisonResult>) {
    for ComparisonResult { replica, index, verdict } in judged {
        let undecided = verdict == Verdict::Undecided;
        {
            let mut differing = local.differing.0.lock();
            if undecided {
                differing.insert(replica);
            } else {
                differing.remove(&replica);
            }
        }
        let Verdict::Majority { hash, healthy } = verdict else { continue };
        let Some(group) = local.context.groups.read().get(&replica).cloned() else { continue };
        let Target::Shard(shard) = group.target() else { continue };
        // What was compared may be gone by now: only what still differs there is wrong.
        let here = shard.hash_at(LogIndex(index));
        if let Some(here) = here.filter(|here| *here != hash) {
            let note = quarantine::QuarantineRecord {
                shard: shard.id(),
                replica,
                index,
                here,
                right: hash,
                healthy,
                found_ms: local.context.clock.now_ms(),
                fetched: false,
            };
            quarantine::begin(local, &group, shard, note).await;
        }
    }
    note_metrics(local);
}

/// Brings the metrics of replicas that differ up to date.
pub(crate) fn note_metrics(local: &LocalShards) {
    let quarantined = local.quarantine.len();
    let differing = local.differing.0.lock().len() + quarantined;
    let gauge = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
    local.context.metrics.quarantined.set(gauge(quarantined));
    local.context.metrics.differing.set(gauge(differing));
}

/// Whether replica `group` of this node is as a majority of its group; fails while that cannot be known.
pub(crate) async fn is_right(context: &Context, group: &Group) -> Result<bool, Failure> {
    let Target::Shard(shard) = group.target() else { return Ok(true) };
    let (index, own) = shard.state_hash();
    let mut asked: BTreeMap<NodeId, Vec<ComparisonRequest>> = BTreeMap::new();
    for (replica, node) in others(group) {
        asked.entry(node).or_default().push(ComparisonRequest { replica, index: index.0 });
    }
    let mut hashes = ask(context, asked).await;
    hashes.insert(group.id.0, own);
    let voters = voters(group);
    let agreeing = hashes.iter().filter(|(id, hash)| voters.contains(id) && **hash == own).count();
    match judge(&voters, &hashes) {
        Verdict::Alike if agreeing * 2 > voters.len() => Ok(true),
        Verdict::Majority { hash, .. } => Ok(hash == own),
        Verdict::Alike | Verdict::Undecided => {
            let reason = format!("{}: no quorum confirms whether the local state is correct", group.name);
            Err(Failure::unavailable(reason, ANSWER))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_of_three_and_more_says_who_is_right() {
        let judged = |voters: &[u64], hashes: &[(u64, u64)]| {
            judge(&voters.iter().copied().collect(), &hashes.iter().copied().collect())
        };
        let majority = |healthy: &[u64]| Verdict::Majority { hash: 7, healthy: healthy.to_vec() };
        assert_eq!(judged(&[1, 2, 3], &[(1, 7), (2, 7), (3, 7)]), Verdict::Alike);
        assert_eq!(judged(&[1, 2, 3], &[(1, 7), (2, 7), (3, 8)]), majority(&[1, 2]));
        assert_eq!(judged(&[1, 2, 3], &[(1, 8), (2, 7), (3, 7)]), majority(&[2, 3]));
        assert_eq!(judged(&[1, 2, 3], &[(1, 7), (2, 8), (3, 9)]), Verdict::Undecided);
        assert_eq!(judged(&[1, 2, 3], &[(1, 7), (2, 8)]), Verdict::Undecided, "the third is silent");
        assert_eq!(judged(&[1, 2, 3, 4, 5], &[(1, 7), (2, 7), (3, 8), (4, 7)]), majority(&[1, 2, 4]));
        assert_eq!(judged(&[1, 2, 3, 4, 5], &[(1, 7), (2, 7), (3, 8)]), Verdict::Undecided);
        assert_eq!(judged(&[1, 2], &[(1, 7), (2, 8)]), Verdict::Undecided);
        assert_eq!(judged(&[1], &[(1, 7), (2, 8), (3, 7)]), Verdict::Undecided, "learners have no say");
        assert_eq!(judged(&[1, 2, 3], &[(1, 7), (2, 7), (3, 7), (4, 8)]), majority(&[1, 2, 3]));
        assert_eq!(judged(&[], &[(1, 7), (2, 8)]), Verdict::Undecided, "while the voters change");
    }
}
