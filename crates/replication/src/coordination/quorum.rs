//! This node's view of whether the meta group and the shards have quorums, obtained without
//! requests or writes.

use std::collections::BTreeSet;

use model::{NodeId, ShardId};

use super::Coordinator;
use crate::context::Context;
use crate::data_dir::MembershipState;

/// This node's current view of the cluster's quorums.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// Whether this node reaches a quorum of the meta group's voters, and the group has a leader.
    pub has_meta_quorum: bool,
    /// The shards for which this node reaches no quorum.
    pub lost_shards: Vec<ShardId>,
    /// The other members that have responded to this node recently.
    pub reachable: BTreeSet<NodeId>,
    /// The names of the unreachable storage nodes, or their addresses while this node is starting.
    pub unreachable: Vec<String>,
    /// A sentence for each reachable node that is stalled.
    pub stalled: Vec<String>,
    /// Whether the meta group works without this node, whose replica may be frozen.
    pub is_bypassed: bool,
    /// The name of this node.
    pub node: String,
}

impl Coordinator {
    /// Returns this node's view of the quorums, or `None` before it belongs to a cluster and after
    /// it has stopped.
    pub fn quorum_status(&self) -> Option<Quorum> {
        let state = self.upgrade_weak_handle().ok()?;
        let context = &state.context;
        let Some(meta) = context.meta.load_full() else {
            return quorum_status_before_raft_groups_start(context);
        };
        let cluster = context.cluster.load_full()?;

        let reachable = context.reachable_members();
        // A node whose storage has failed has no vote, and hears from no leader even if there is one.
        let has_failed =
            context.fatal_storage_error().is_some() && meta.membership().voter_ids().count() > 1;
        let can_vote =
            |node: NodeId| context.can_vote(node) && !(has_failed && node == context.node);
        let is_bypassed = meta.participation.is_bypassed();
        let membership = meta.membership();
        let has_quorum = membership.get_joint_config().iter().all(|voters| {
            let nodes = voters.iter().filter_map(|id| membership.get_node(id));
            nodes.filter(|peer| can_vote(NodeId(peer.node))).count() * 2 > voters.len()
        });

        let last_contact = context
            .last_contact
            .leader_contact_time_and_commit_index(meta.id.0);
        let has_leader = has_failed
            || is_bypassed
            || meta.leader_term().is_some()
            || last_contact.is_some_and(|(at, _)| {
                at.elapsed()
                    < context.raft.timeouts.leaderless_after + context.health().disk_allowance()
            });

        let shards = cluster.replicas.keys().copied();
        let unreachable = cluster
            .storage_members()
            .filter(|(node, _)| !context.is_reachable(*node));
        Some(Quorum {
            has_meta_quorum: has_quorum && has_leader,
            lost_shards: shards
                .filter(|shard| context.voter_counts_if_quorum_unreachable(*shard).is_some())
                .collect(),
            unreachable: unreachable.map(|(_, member)| member.name.clone()).collect(),
            stalled: context.describe_stalled_nodes(),
            is_bypassed,
            node: context.node_name(context.node),
            reachable,
        })
    }
}

/// Returns the quorum status of a restarted node, which starts no Raft group until other members
/// have confirmed that its data directory is not outdated. Reports a lost quorum if most of the
/// members that it remembers are unreachable, and returns `None` otherwise.
fn quorum_status_before_raft_groups_start(context: &Context) -> Option<Quorum> {
    let is_member = matches!(
        context.data_dir.identity().membership,
        MembershipState::Member { .. }
    );
    let peers = context
        .peers
        .peer_ids()
        .into_iter()
        .filter(|node| *node != context.node);
    let (reachable, unreachable): (BTreeSet<NodeId>, BTreeSet<NodeId>) = peers.partition(|node| {
        context.peers.time_since_last_response(*node) < context.raft.timeouts.unreachable_after
    });

    (is_member
        && unreachable.len() > reachable.len()
        && context.membership_failure.lock().is_none())
    .then(|| {
        Quorum {
            has_meta_quorum: false,
            lost_shards: Vec::new(),
            reachable,
            // Report the unreachable peers by address, because their names may be in Raft log
            // entries of the cluster metadata that this node has not applied yet.
            unreachable: unreachable
                .into_iter()
                .filter_map(|node| Some(context.peers.peer_address(node)?.to_string()))
                .collect(),
            stalled: Vec::new(),
            is_bypassed: false,
            node: context.local_node.name.clone(),
        }
    })
}
