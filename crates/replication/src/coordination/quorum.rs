//! This node's view of whether the meta group and the shards have quorums, obtained without requests or writes.

use std::collections::BTreeSet;

use model::{NodeId, ShardId};

use super::Coordinator;
use crate::context::Context;
use crate::data_dir::MembershipState;

/// What this node knows of the cluster's quorums just now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// Whether this node reaches a majority of the meta group's voters, and the group has a leader.
    pub of_meta_group: bool,
    /// The shards of which it reaches no majority.
    pub lost_shards: Vec<ShardId>,
    /// The other members that answer.
    pub reached: BTreeSet<NodeId>,
    /// The names of the storing members that do not; their addresses while this node starts.
    pub unreachable: Vec<String>,
    /// The name of this node.
    pub node: String,
}

impl Coordinator {
    /// `None` before this node belongs to a cluster, and once it has stopped.
    pub fn quorum(&self) -> Option<Quorum> {
        let state = self.state().ok()?;
        let context = &state.context;
        let Some(meta) = context.meta.load_full() else { return before_start(context) };
        let cluster = context.cluster.load_full()?;
        let reached = context.reached();
        let answers = |node: NodeId| node == context.node || reached.contains(&node);
        let membership = meta.membership();
        let has_majority = membership.get_joint_config().iter().all(|voters| {
            let nodes = voters.iter().filter_map(|id| membership.get_node(id));
            nodes.filter(|peer| answers(NodeId(peer.node))).count() * 2 > voters.len()
        });
        let heard = context.last_contact.last(meta.id.0);
        let has_leader = meta.leading().is_some()
            || heard.is_some_and(|(at, _)| at.elapsed() < context.raft.times.leaderless);
        let shards = cluster.replicas.keys().copied();
        let silent = cluster.storing().filter(|(node, _)| !answers(*node));
        Some(Quorum {
            of_meta_group: has_majority && has_leader,
            lost_shards: shards.filter(|shard| context.without_majority(*shard).is_some()).collect(),
            unreachable: silent.map(|(_, member)| member.name.clone()).collect(),
            node: context.name_of(context.node),
            reached,
        })
    }
}

/// A restarted node starts no group until other members have confirmed its data directory. If most of the members that it
/// remembers are silent, that is a lost quorum; any other delay is its own.
fn before_start(context: &Context) -> Option<Quorum> {
    let is_member = matches!(context.folder.identity().standing, MembershipState::Member { .. });
    let others = context.peers.nodes().into_iter().filter(|node| *node != context.node);
    let (reached, silent): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
        others.partition(|node| context.peers.silence(*node) < context.raft.times.silence);
    (is_member && silent.len() > reached.len() && context.membership_failure.lock().is_none()).then(|| {
        Quorum {
            of_meta_group: false,
            lost_shards: Vec::new(),
            reached,
            // Their names may be in the part of the log that is not applied yet.
            unreachable: silent
                .into_iter()
                .filter_map(|node| Some(context.peers.address(node)?.to_string()))
                .collect(),
            node: context.me.name.clone(),
        }
    })
}
