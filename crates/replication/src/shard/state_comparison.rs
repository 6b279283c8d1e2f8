//! Compares the replicas of a shard at run time. Their state depends only on the Raft log, so they
//! must be equal at the same log entry.
//!
//! Every ten minutes each shard's leader requests the members' state hashes at its last applied
//! entry. If a quorum of at least three voters agrees, any replica that differs is quarantined,
//! including the leader. Without such a quorum (a group growing from one replica to three,
//! unreachable members, three different states) the correct state is unknown. That is only
//! reported: in the log, a metric and the cluster status.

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
use crate::shard::{LocalShards, day_digests, quarantine};

/// How long a member may take to apply the entry at which its leader compares states.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(2);

/// Determines from the available state hashes of a group's members, including learners, which state
/// is correct. Only `voters` count towards a quorum.
pub(crate) fn find_quorum_state_hash(
    voters: &BTreeSet<u64>,
    hashes: &BTreeMap<u64, u64>,
) -> Verdict {
    let replicas_with = |hash: u64| {
        hashes
            .iter()
            .filter(move |(_, other)| **other == hash)
            .map(|(id, _)| *id)
    };
    let distinct: BTreeSet<u64> = hashes.values().copied().collect();
    if distinct.len() <= 1 {
        return Verdict::Identical;
    }
    let quorum_hash = distinct.into_iter().find(|hash| {
        voters.len() >= 3
            && replicas_with(*hash)
                .filter(|id| voters.contains(id))
                .count()
                * 2
                > voters.len()
    });
    quorum_hash.map_or(Verdict::Undecided, |hash| Verdict::Majority {
        hash,
        healthy: replicas_with(hash).collect(),
    })
}

/// Local replicas that differed from others at the last comparison, without a quorum to decide
/// which state is correct.
#[derive(Debug, Default)]
pub(crate) struct DivergedReplicas(Mutex<BTreeSet<u64>>);

impl DivergedReplicas {
    pub(crate) fn contains(&self, replica: u64) -> bool {
        self.0.lock().contains(&replica)
    }
}

/// Spawns the task that periodically compares the replicas of the shards that this node leads,
/// until the node stops.
pub(crate) fn spawn_replica_comparison_loop(local: &Arc<LocalShards>) {
    let local = Arc::clone(local);
    local.context.raft.data_runtime.clone().spawn(async move {
        while !local.context.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(local.context.config.compare_every).await;
            compare_state_hashes(&local).await;
            day_digests::compare_day_digests_across_replicas(&local).await;
        }
    });
}

/// Returns the voters of a group. Returns an empty set during a membership change, so that no
/// replica is declared diverged while the quorum is changing.
pub(crate) fn voters_unless_joint_consensus(group: &Group) -> BTreeSet<u64> {
    match group.membership().get_joint_config().as_slice() {
        [voters] => voters.clone(),
        _ => BTreeSet::new(),
    }
}

/// Returns the nodes of the other members of a group, by replica id.
pub(crate) fn other_raft_group_members(group: &Group) -> BTreeMap<u64, NodeId> {
    let membership = group.membership();
    let others = membership.nodes().filter(|(id, _)| **id != group.id.0);
    others.map(|(id, peer)| (*id, NodeId(peer.node))).collect()
}

/// Requests state hashes from nodes. Returns, by replica id, those of the replicas that reached the
/// requested entry in time. Unreachable nodes are skipped until the next comparison.
pub(crate) async fn request_state_hashes(
    context: &Context,
    requests: BTreeMap<NodeId, Vec<ComparisonRequest>>,
) -> BTreeMap<u64, u64> {
    let responses = requests.into_iter().map(|(node, replicas)| async move {
        context
            .send_request(node, &Request::Compare(replicas), COMPARISON_TIMEOUT * 2)
            .await
    });
    let reported = join_all(responses)
        .await
        .into_iter()
        .filter_map(|response| match response {
            Ok(Response::Compared(hashes)) => Some(hashes),
            _ => None,
        });
    reported.flatten().collect()
}

async fn compare_state_hashes(local: &Arc<LocalShards>) {
    let context = &local.context;
    let mut requests: BTreeMap<NodeId, Vec<ComparisonRequest>> = BTreeMap::new();
    let mut led_groups = Vec::new();
    for (_, handle) in local.ready_shards() {
        if handle.group.leader_term().is_none() {
            continue;
        }
        let (index, hash) = handle.shard.state_hash();
        let members = other_raft_group_members(&handle.group);
        for (replica, node) in &members {
            requests.entry(*node).or_default().push(ComparisonRequest {
                replica: *replica,
                index: index.0,
            });
        }
        led_groups.push((Arc::clone(&handle.group), index.0, hash, members));
    }

    let reported_hashes = request_state_hashes(context, requests).await;
    context
        .metrics
        .compared_replicas
        .inc_by(reported_hashes.len() as u64);

    let mut results: BTreeMap<NodeId, Vec<ComparisonResult>> = BTreeMap::new();
    for (group, index, hash, members) in led_groups {
        let member_hashes = members
            .keys()
            .filter_map(|id| Some((*id, *reported_hashes.get(id)?)));
        let hashes: BTreeMap<u64, u64> = member_hashes.chain([(group.id.0, hash)]).collect();
        let verdict = find_quorum_state_hash(&voters_unless_joint_consensus(&group), &hashes);
        if verdict != Verdict::Identical {
            tracing::error!(group = %group.name, index, ?hashes, ?verdict, "replicas differ at the same entry");
        }

        for replica in hashes.keys() {
            let node = members.get(replica).copied().unwrap_or(context.node);
            let verdict = verdict.clone();
            results.entry(node).or_default().push(ComparisonResult {
                replica: *replica,
                index,
                verdict,
            });
        }
    }

    let local_results = results.remove(&context.node).unwrap_or_default();
    let notifications = results.into_iter().map(|(node, results)| async move {
        // A failure to send the result of the replica comparison is only logged, because the node
        // gets a new result after the next periodic comparison.
        if let Err(failure) = context
            .send_request(
                node,
                &Request::ComparisonResults(results),
                COMPARISON_TIMEOUT,
            )
            .await
        {
            tracing::info!(error = %failure, "failed to send replica comparison results to a node");
        }
    });
    join_all(notifications).await;
    apply_replica_comparison_results(local, local_results).await;
}

/// Responds with the state hashes of local replicas at the requested entries. Omits replicas that
/// do not reach the entry in time or are too far past it.
pub(crate) async fn respond_with_replica_state_hashes(
    context: &Context,
    requests: &[ComparisonRequest],
) -> Response {
    let hashes = requests.iter().map(|request| async move {
        let group = context.groups.read().get(&request.replica).cloned()?;
        group
            .wait_applied(LogIndex(request.index), COMPARISON_TIMEOUT)
            .await
            .ok()?;
        let Target::Shard(shard) = group.state_machine() else {
            return None;
        };
        Some((
            request.replica,
            shard.state_hash_at_log_index(LogIndex(request.index))?,
        ))
    });
    Response::Compared(join_all(hashes).await.into_iter().flatten().collect())
}

/// Applies the leaders' verdicts on local replicas: records undecided differences and quarantines
/// replicas that differ from a quorum.
pub(crate) async fn apply_replica_comparison_results(
    local: &Arc<LocalShards>,
    results: Vec<ComparisonResult>,
) {
    for ComparisonResult {
        replica,
        index,
        verdict,
    } in results
    {
        let undecided = verdict == Verdict::Undecided;
        {
            let mut diverged = local.diverged.0.lock();
            if undecided {
                diverged.insert(replica);
            } else {
                diverged.remove(&replica);
            }
        }

        let Verdict::Majority { hash, healthy } = verdict else {
            continue;
        };
        let Some(group) = local.context.groups.read().get(&replica).cloned() else {
            continue;
        };
        let Target::Shard(shard) = group.state_machine() else {
            continue;
        };

        // The replica's state may have been replaced since the comparison. Quarantine the replica
        // only if its state hash at the compared log index still differs from the quorum's.
        let local_hash = shard.state_hash_at_log_index(LogIndex(index));
        if let Some(local_hash) = local_hash.filter(|local_hash| *local_hash != hash) {
            let record = quarantine::QuarantineRecord {
                shard: shard.id(),
                replica,
                index,
                local_hash,
                quorum_hash: hash,
                healthy,
                detected_ms: local.context.clock.now_ms(),
                is_fetched: false,
            };
            quarantine::quarantine_replica(local, &group, shard, record).await;
        }
    }

    update_diverged_replica_metrics(local);
}

/// Updates the metrics of diverged and quarantined replicas.
pub(crate) fn update_diverged_replica_metrics(local: &LocalShards) {
    let quarantined = local.quarantine.len();
    let diverged = local.diverged.0.lock().len() + quarantined;
    let gauge = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
    local.context.metrics.quarantined.set(gauge(quarantined));
    local
        .context
        .metrics
        .differing_replicas
        .set(gauge(diverged));
}

/// Returns whether the local replica of `group` has the same state as a quorum. Fails if no quorum
/// agrees on a state.
pub(crate) async fn is_replica_equal_to_quorum(
    context: &Context,
    group: &Group,
) -> Result<bool, Failure> {
    let Target::Shard(shard) = group.state_machine() else {
        return Ok(true);
    };
    let (index, local_hash) = shard.state_hash();

    let mut requests: BTreeMap<NodeId, Vec<ComparisonRequest>> = BTreeMap::new();
    for (replica, node) in other_raft_group_members(group) {
        requests.entry(node).or_default().push(ComparisonRequest {
            replica,
            index: index.0,
        });
    }
    let mut hashes = request_state_hashes(context, requests).await;
    hashes.insert(group.id.0, local_hash);

    let voters = voters_unless_joint_consensus(group);
    let agreeing = hashes
        .iter()
        .filter(|(id, hash)| voters.contains(id) && **hash == local_hash)
        .count();
    match find_quorum_state_hash(&voters, &hashes) {
        Verdict::Identical if agreeing * 2 > voters.len() => Ok(true),
        Verdict::Majority { hash, .. } => Ok(hash == local_hash),
        Verdict::Identical | Verdict::Undecided => {
            let reason = format!(
                "{}: no quorum confirms whether the local state is correct",
                group.name
            );
            Err(Failure::unavailable(reason, COMPARISON_TIMEOUT))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quorum_of_at_least_three_voters_decides_which_replica_state_hash_is_correct() {
        let verdict = |voters: &[u64], hashes: &[(u64, u64)]| {
            find_quorum_state_hash(
                &voters.iter().copied().collect(),
                &hashes.iter().copied().collect(),
            )
        };
        let majority = |healthy: &[u64]| Verdict::Majority {
            hash: 7,
            healthy: healthy.to_vec(),
        };

        assert_eq!(
            verdict(&[1, 2, 3], &[(1, 7), (2, 7), (3, 7)]),
            Verdict::Identical
        );
        assert_eq!(
            verdict(&[1, 2, 3], &[(1, 7), (2, 7), (3, 8)]),
            majority(&[1, 2])
        );
        assert_eq!(
            verdict(&[1, 2, 3], &[(1, 8), (2, 7), (3, 7)]),
            majority(&[2, 3])
        );
        assert_eq!(
            verdict(&[1, 2, 3], &[(1, 7), (2, 8), (3, 9)]),
            Verdict::Undecided
        );
        assert_eq!(
            verdict(&[1, 2, 3], &[(1, 7), (2, 8)]),
            Verdict::Undecided,
            "the third is unreachable"
        );
        assert_eq!(
            verdict(&[1, 2, 3, 4, 5], &[(1, 7), (2, 7), (3, 8), (4, 7)]),
            majority(&[1, 2, 4])
        );
        assert_eq!(
            verdict(&[1, 2, 3, 4, 5], &[(1, 7), (2, 7), (3, 8)]),
            Verdict::Undecided
        );
        assert_eq!(verdict(&[1, 2], &[(1, 7), (2, 8)]), Verdict::Undecided);
        assert_eq!(
            verdict(&[1], &[(1, 7), (2, 8), (3, 7)]),
            Verdict::Undecided,
            "learners do not count"
        );
        assert_eq!(
            verdict(&[1, 2, 3], &[(1, 7), (2, 7), (3, 7), (4, 8)]),
            majority(&[1, 2, 3])
        );
        assert_eq!(
            verdict(&[], &[(1, 7), (2, 8)]),
            Verdict::Undecided,
            "while the voters change"
        );
    }
}
