//! Computes from the cluster status whether this node's Raft groups keep their quorums if it stops.

use model::NodeId;
use model::seam::{ClusterStatus, ReplicaView};

/// The effect of stopping this node on the quorum of a Raft group. The variants are in ascending
/// order of importance.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum QuorumImpact {
    None,
    /// A Raft group has no quorum even with this node running; restarting the node may be the fix.
    AlreadyLost,
    /// A Raft group would lose its quorum; the text names the group and the nodes to wait for.
    Loses(String),
}

/// Returns the worst effect of stopping this node on the quorum of any Raft group. `is_stopping`
/// selects the nodes that still respond but must not be counted towards a quorum.
pub(super) fn quorum_impact_of_stopping_node(
    status: &ClusterStatus,
    ready_meta_replicas: &[NodeId],
    is_stopping: impl Fn(&str) -> bool,
) -> QuorumImpact {
    let name = |node: NodeId| {
        status
            .members
            .iter()
            .find(|member| member.node == node)
            .map_or("", |member| &member.name)
    };
    let meta = status
        .members
        .iter()
        .filter(|member| member.meta_voter)
        .map(|member| {
            let view = ReplicaView {
                is_voter: true,
                ready: ready_meta_replicas.contains(&member.node),
                ..ReplicaView::default()
            };
            (member.name.as_str(), member.is_reachable.then_some(view))
        });
    let shards = status.shards.iter().map(|shard| {
        let replicas = shard
            .replicas
            .iter()
            .map(|replica| (name(replica.node), replica.view));
        (
            format!("shard {}", shard.shard),
            replicas.collect::<Vec<_>>(),
        )
    });

    let groups = shards.chain([("the meta group".to_owned(), meta.collect())]);
    groups
        .map(|(group, replicas)| {
            quorum_impact_on_raft_group(&group, &replicas, name(status.node), &is_stopping)
        })
        .max()
        .unwrap_or(QuorumImpact::None)
}

/// Returns the effect of stopping `local_node` on the quorum of one Raft group. A replica without a
/// [`ReplicaView`] is on an unreachable node, and is assumed to be a voter. So is a failed one, which
/// may not know its group, and a local learner that has caught up, which is about to vote.
fn quorum_impact_on_raft_group(
    group: &str,
    replicas: &[(&str, Option<ReplicaView>)],
    local_node: &str,
    is_stopping: impl Fn(&str) -> bool,
) -> QuorumImpact {
    let votes = |node: &str, view: &ReplicaView| view.is_voter || node == local_node && view.ready;
    let quorum = replicas
        .iter()
        .filter(|(node, view)| view.is_none_or(|view| view.failed || votes(node, &view)))
        .count()
        / 2
        + 1;
    let working = replicas.iter().filter_map(|(node, view)| {
        Some((
            *node,
            view.filter(|view| votes(node, view) && !view.failed)?,
        ))
    });

    // A Raft group with a single replica is unavailable during every restart, so delaying the
    // shutdown would gain nothing.
    if replicas.len() == 1 || working.clone().all(|(node, _)| node != local_node) {
        return QuorumImpact::None;
    }
    if working.clone().count() < quorum {
        return QuorumImpact::AlreadyLost;
    }

    let remaining: Vec<&str> = working
        .filter(|(node, view)| *node != local_node && view.ready && !is_stopping(node))
        .map(|(node, _)| node)
        .collect();
    if remaining.len() >= quorum {
        return QuorumImpact::None;
    }

    let missing: Vec<&str> = replicas
        .iter()
        .map(|(node, _)| *node)
        .filter(|node| *node != local_node && !remaining.contains(node))
        .collect();
    let awaited = if missing.is_empty() {
        "a change of its voters".to_owned()
    } else {
        missing.join(", ")
    };
    QuorumImpact::Loses(format!(
        "{group} would lose its quorum; waiting for {awaited}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the effect on a quorum of stopping this node, for replicas in the space-separated
    /// `states`, which also serve as node names. The first replica is this node's.
    fn quorum_impact_for_replica_states(states: &str) -> QuorumImpact {
        let view = |state| ReplicaView {
            is_voter: !["learner", "new", "failed"].contains(&state),
            ready: !["behind", "new"].contains(&state),
            failed: state == "failed",
            ..ReplicaView::default()
        };
        let replicas: Vec<_> = states
            .split(' ')
            .map(|state| (state, (state != "down").then(|| view(state))))
            .collect();
        quorum_impact_on_raft_group("g", &replicas, replicas[0].0, |node| node == "stopping")
    }

    #[test]
    fn a_meta_voter_that_responds_counts_only_once_it_has_caught_up() {
        let members = (1..=3).map(|id| model::seam::MemberStatus {
            node: NodeId(id),
            name: format!("n{id}"),
            is_reachable: true,
            meta_voter: true,
            zone: String::new(),
            address: String::new(),
            meta_leader: false,
            replicas: 0,
            led_shards: 0,
            is_storage_node: true,
            drained: false,
            disk_full: false,
            is_stalled: false,
            drift: Vec::new(),
            cold_storage: None,
        });
        let status = ClusterStatus {
            node: NodeId(1),
            members: members.collect(),
            name: String::new(),
            id: 1,
            waits_for: String::new(),
            shards: Vec::new(),
            moves: Vec::new(),
            splits: String::new(),
            settings_version: 1,
            settings: Default::default(),
            scrub: String::new(),
        };
        let impact = |ready: &[NodeId]| quorum_impact_of_stopping_node(&status, ready, |_| false);
        assert_eq!(impact(&[1, 2, 3].map(NodeId)), QuorumImpact::None);
        assert_eq!(
            impact(&[1, 2].map(NodeId)),
            QuorumImpact::Loses("the meta group would lose its quorum; waiting for n3".to_owned())
        );
    }

    #[test]
    fn node_shutdown_waits_only_if_a_raft_quorum_depends_on_it() {
        for states in [
            "own",
            "own up up",
            "own up up up down",
            "failed up down",
            "new up up down",
            "own up up learner",
        ] {
            assert_eq!(
                quorum_impact_for_replica_states(states),
                QuorumImpact::None,
                "{states}"
            );
        }

        for (states, awaited) in [
            ("own up down", "down"),
            ("own up behind", "behind"),
            ("own up failed", "failed"),
            ("own up up failed failed", "failed, failed"),
            ("own up learner", "learner"),
            ("learner up up down", "down"),
            ("own learner learner", "learner, learner"),
            ("own stopping stopping", "stopping, stopping"),
            ("own up up down stopping", "down, stopping"),
            ("own up", "a change of its voters"),
        ] {
            assert_eq!(
                quorum_impact_for_replica_states(states),
                QuorumImpact::Loses(format!("g would lose its quorum; waiting for {awaited}"))
            );
        }
        assert_eq!(
            quorum_impact_for_replica_states("own down down"),
            QuorumImpact::AlreadyLost
        );
    }
}
