//! Whether a quorum of a shard's voters can commit: they must be reachable from this node and have disk space.
//!
//! A node that has reached no quorum for more than a second can neither commit writes nor win an election, so requests for
//! the shard are rejected immediately. While a quorum responds, requests wait for a leader up to their timeout, because
//! elections take two seconds or more on busy machines. Without disk space on a quorum, no leader can commit either (I15).

use std::collections::BTreeSet;
use std::time::Duration;

use model::{Failure, NodeId, ShardId};

use crate::context::Context;
use crate::error::RETRY;
use crate::raft::group::Group;

/// Between two looks of something that waits for a shard.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Looks in a row that must find no majority. They are counted, not timed: a process that was frozen first hears what
/// its peers have to say, and space that comes and goes with the end of a segment is waited for.
const CHECKS: u32 = 5;

impl Context {
    /// The members that answer this node.
    pub(crate) fn reached(&self) -> BTreeSet<NodeId> {
        let cluster = self.cluster.load();
        let members = cluster.iter().flat_map(|cluster| cluster.members.keys().copied());
        let silence = self.raft.times.silence;
        members.filter(|node| *node != self.node && self.peers.silence(*node) < silence).collect()
    }

    /// Those of them to which every connection can be made.
    pub(crate) fn fully_reached(&self) -> BTreeSet<NodeId> {
        self.reached().into_iter().filter(|node| !self.peers.is_refused(*node)).collect()
    }

    /// Returns once this node has reached no majority of the shard's voters for a while.
    pub(crate) async fn quorum_lost(&self, shard: ShardId) -> Failure {
        let mut looks = 0;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            match self.without_majority(shard) {
                Some((reached, all)) if looks >= CHECKS => {
                    let reason = format!(
                        "shard {shard} has no quorum reachable from this node: {reached} of {all} replicas respond"
                    );
                    // Longer than what is tried again inside.
                    return Failure::unavailable(reason, RETRY * 2);
                }
                Some(_) => looks += 1,
                None => looks = 0,
            }
        }
    }

    /// How many of a shard's voters this node reaches, itself included, and how many there are, when these are not more
    /// than half of them. While the voters change: of those before or those after.
    pub(crate) fn without_majority(&self, shard: ShardId) -> Option<(usize, usize)> {
        let silence = self.raft.times.silence;
        let reaches = |node: NodeId| node == self.node || self.peers.silence(node) < silence;
        let sets: Vec<BTreeSet<NodeId>> = match self.replica_here(shard) {
            Some(group) => {
                let membership = group.membership();
                let node = |id: &u64| membership.get_node(id).map(|peer| NodeId(peer.node));
                membership
                    .get_joint_config()
                    .iter()
                    .map(|ids| ids.iter().filter_map(node).collect())
                    .collect()
            }
            // While copies come and go nobody here knows who votes.
            None if self.moves(shard) => Vec::new(),
            None => vec![self.nodes_of(shard).into_iter().collect()],
        };
        let reached = |set: &BTreeSet<NodeId>| set.iter().filter(|node| reaches(**node)).count();
        sets.iter()
            .map(|set| (reached(set), set.len()))
            .find(|(reached, all)| reached * 2 <= *all && *all > 0)
    }

    /// As the leader: why nothing can be committed, where so many voters have no disk space that the others are no majority.
    /// While the voters change: of those before or those after.
    pub(crate) fn without_space(&self, shard: ShardId, group: &Group) -> Option<Failure> {
        let full_disks = &self.raft.full_disks;
        if !full_disks.any() {
            return None;
        }
        let membership = group.membership();
        let (full, all) = membership.get_joint_config().iter().find_map(|voters: &BTreeSet<u64>| {
            let full: Vec<u64> = voters.iter().copied().filter(|id| full_disks.lately(*id)).collect();
            ((voters.len() - full.len()) * 2 <= voters.len()).then_some((full, voters.len()))
        })?;
        let name = |id: &u64| Some(self.name_of(NodeId(membership.get_node(id)?.node)));
        let names: Vec<String> = full.iter().filter_map(name).collect();
        let reason = format!(
            "shard {shard}: {} of {all} replicas have no disk space for entries (on {})",
            full.len(),
            names.join(", ")
        );
        Some(Failure::unavailable(reason, RETRY * 5))
    }

    /// Returns once that has been so for a while.
    pub(crate) async fn stays_without_space(&self, shard: ShardId, group: &Group) -> Failure {
        let mut looks = 0;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            match self.without_space(shard, group) {
                Some(failure) if looks >= CHECKS => return failure,
                Some(_) => looks += 1,
                None => looks = 0,
            }
        }
    }
}
