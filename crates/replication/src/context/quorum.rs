//! Whether a quorum of a shard's voters can commit: they must be reachable from this node and have
//! disk space.
//!
//! A node that has reached no quorum for more than a second can neither commit writes nor win an
//! election, so requests for the shard are rejected immediately. While a quorum responds, requests
//! wait for a leader up to their timeout, because elections take two seconds or more on busy
//! machines. Without disk space on a quorum, no leader can commit either (I15).

use std::collections::BTreeSet;
use std::time::Duration;

use model::{Failure, NodeId, ShardId};

use crate::context::Context;
use crate::error::RETRY_AFTER;
use crate::raft::group::Group;

/// The interval between quorum checks while a request waits for a shard that has a quorum. Most
/// requests complete before their first check, even if they wait for the batch timer.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// The interval between quorum checks after one has failed.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How many consecutive checks must find no quorum before a request fails. Checks are counted
/// rather than timed, so that a process that was frozen first hears from its peers, and a disk that
/// is briefly full at the end of a WAL segment can recover.
const FAILED_CHECKS_THRESHOLD: u32 = 4;

async fn wait_for_next_check(failed_checks: u32) {
    let interval = if failed_checks == 0 {
        CHECK_INTERVAL
    } else {
        RECHECK_INTERVAL
    };
    tokio::time::sleep(interval).await;
}

impl Context {
    /// Whether `node` is this node, or has responded to it recently.
    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        node == self.node
            || self.peers.time_since_last_response(node) < self.raft.timeouts.unreachable_after
    }

    /// Whether `node` can count towards a quorum: it is reachable, and its disk does not hang.
    pub(crate) fn can_vote(&self, node: NodeId) -> bool {
        self.is_reachable(node) && !self.health().of(node).is_hung()
    }

    /// Returns the other members that have responded to this node recently.
    pub(crate) fn reachable_members(&self) -> BTreeSet<NodeId> {
        let cluster = self.cluster.load();
        let members = cluster
            .iter()
            .flat_map(|cluster| cluster.members.keys().copied());
        members
            .filter(|node| *node != self.node && self.is_reachable(*node))
            .collect()
    }

    /// Returns the reachable members, except those to which the latest attempt to open a connection
    /// failed.
    pub(crate) fn reachable_members_without_connect_failures(&self) -> BTreeSet<NodeId> {
        self.reachable_members()
            .into_iter()
            .filter(|node| !self.peers.last_connect_failed(*node))
            .collect()
    }

    /// Waits until several consecutive checks find no reachable quorum of the shard's voters, and
    /// returns the error to report.
    pub(crate) async fn wait_for_quorum_loss(&self, shard: ShardId) -> Failure {
        let mut failed_checks = 0;
        loop {
            wait_for_next_check(failed_checks).await;
            match self.voter_counts_if_quorum_unreachable(shard) {
                Some((reachable, total)) if failed_checks >= FAILED_CHECKS_THRESHOLD => {
                    let reason = format!(
                        "shard {shard} has no quorum reachable from this node: {reachable} of {total} replicas respond{}",
                        String::from_iter(
                            self.describe_stalled_nodes()
                                .iter()
                                .map(|it| format!("; {it}"))
                        )
                    );
                    // Set a retry delay that is too long for this node to retry the request itself,
                    // so that the error reaches the client.
                    return Failure::unavailable(reason, RETRY_AFTER * 2);
                }
                Some(_) => failed_checks += 1,
                None => failed_checks = 0,
            }
        }
    }

    /// Returns the reachable and total number of a shard's voters if this node, counting itself,
    /// reaches no quorum of them. During a membership change both the old and the new voters need a
    /// quorum.
    pub(crate) fn voter_counts_if_quorum_unreachable(
        &self,
        shard: ShardId,
    ) -> Option<(usize, usize)> {
        let voter_sets: Vec<BTreeSet<NodeId>> = match self.local_raft_group_of_shard(shard) {
            Some(group) => {
                let membership = group.membership();
                let node = |id: &u64| membership.get_node(id).map(|peer| NodeId(peer.node));
                membership
                    .get_joint_config()
                    .iter()
                    .map(|ids| ids.iter().filter_map(node).collect())
                    .collect()
            }
            // This node has no replica of the shard, so it cannot determine the shard's Raft voters
            // while one of its replicas is being moved.
            None if self.has_leaving_replica(shard) => Vec::new(),
            None => vec![self.replica_nodes(shard).into_iter().collect()],
        };

        let count_reachable =
            |set: &BTreeSet<NodeId>| set.iter().filter(|node| self.can_vote(**node)).count();
        voter_sets
            .iter()
            .map(|set| (count_reachable(set), set.len()))
            .find(|(reachable, total)| reachable * 2 <= *total && *total > 0)
    }

    /// Returns an error if the shard's voters that have disk space do not form a quorum, so that
    /// nothing can be committed. Runs on the leader. During a membership change both the old and
    /// the new voters need a quorum.
    pub(crate) fn disk_full_error(&self, shard: ShardId, group: &Group) -> Option<Failure> {
        let full_disks = &self.raft.full_disks;
        if !full_disks.any_disk_may_be_full() {
            return None;
        }

        let membership = group.membership();
        let (full, total) =
            membership
                .get_joint_config()
                .iter()
                .find_map(|voters: &BTreeSet<u64>| {
                    let full: Vec<u64> = voters
                        .iter()
                        .copied()
                        .filter(|id| full_disks.has_recent_full_disk_report(*id))
                        .collect();
                    ((voters.len() - full.len()) * 2 <= voters.len())
                        .then_some((full, voters.len()))
                })?;

        let name = |id: &u64| Some(self.node_name(NodeId(membership.get_node(id)?.node)));
        let names: Vec<String> = full.iter().filter_map(name).collect();
        let reason = format!(
            "shard {shard}: {} of {total} replicas have no disk space for entries (on {})",
            full.len(),
            names.join(", ")
        );
        Some(Failure::unavailable(reason, RETRY_AFTER * 5))
    }

    /// Waits until several consecutive checks find that too few of the shard's voters have disk
    /// space for a quorum, and returns the error to report.
    pub(crate) async fn wait_for_disk_full_error(&self, shard: ShardId, group: &Group) -> Failure {
        let mut failed_checks = 0;
        loop {
            wait_for_next_check(failed_checks).await;
            match self.disk_full_error(shard, group) {
                Some(failure) if failed_checks >= FAILED_CHECKS_THRESHOLD => return failure,
                Some(_) => failed_checks += 1,
                None => failed_checks = 0,
            }
        }
    }
}
