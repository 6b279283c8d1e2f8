//! Chooses leaders when not all nodes can reach each other.
//!
//! Every peer that has not responded recently is probed, so a lack of responses means that one
//! direction of the link is broken.
//!
//! A peer may respond on existing connections but reject new ones, for example after a certificate
//! has expired. It then counts as unreachable too, and connections are retried until they succeed.
//!
//! If a single link is broken (a certificate, a firewall), a leader at one end is useless to the
//! node at the other end, which gets no entries and cannot forward writes although a third node
//! reaches both. Nodes therefore report which peers they reach, and a node that reaches fewer than
//! another transfers its leaderships to that one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use model::NodeId;

use crate::context::Context;
use crate::messages::Request;
use crate::messages::status::NodeStatus;
use crate::raft::group::Group;
use crate::shard::LocalShards;

/// The interval between connectivity comparisons while no link is broken and no node is slow, in
/// multiples of the RPC timeout.
const HEALTHY_INTERVAL_FACTOR: u32 = 5;
/// This node counts as poorly connected once another node has reached more peers than it in this
/// many consecutive connectivity checks.
const POOR_CONNECTIVITY_THRESHOLD: u32 = 3;
/// The timeout of a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// Spawns the tasks that probe idle peers and compare the nodes' connectivity until the node stops.
pub(crate) fn spawn_connectivity_checks(local: &Arc<LocalShards>) {
    let prober = Arc::clone(&local.context);
    let timeouts = local.context.raft.timeouts;
    local.context.raft.control_runtime.spawn(async move {
        while !prober.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(timeouts.probe_interval).await;
            for node in prober
                .peers
                .peer_ids()
                .into_iter()
                .filter(|node| *node != prober.node)
            {
                let since_response = prober.peers.time_since_last_response(node);
                if since_response >= timeouts.probe_interval {
                    let context = Arc::clone(&prober);
                    // Probe concurrently, so that a dead peer does not make others seem
                    // unreachable. `rpc` records whether the peer responds. An empty hibernation
                    // request has no effect.
                    let request = async move {
                        context
                            .send_request(
                                node,
                                &Request::Hibernate(Vec::new()),
                                timeouts.rpc_timeout,
                            )
                            .await
                            .is_ok()
                    };
                    tokio::spawn(request);
                }

                if since_response < timeouts.unreachable_after
                    && prober.peers.last_connect_failed(node)
                {
                    let context = Arc::clone(&prober);
                    tokio::spawn(async move { context.peers.retry_failed_connections(node).await });
                }
            }
        }
    });

    let monitor = Arc::clone(local);
    local.context.raft.data_runtime.spawn(async move {
        let mut worse_streak = 0;
        // A restarted node has missed the announcements of its peers.
        let mut is_all_well = false;
        while !monitor.context.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(
                timeouts.rpc_timeout
                    * if is_all_well {
                        HEALTHY_INTERVAL_FACTOR
                    } else {
                        1
                    },
            )
            .await;
            let statuses = monitor.fetch_statuses_of_reachable_nodes().await;
            let links = ReachabilityGraph::from_statuses(
                monitor.context.node,
                monitor.context.reachable_members_without_connect_failures(),
                &statuses,
            );
            let broken = links.broken_links();
            is_all_well = broken.is_empty() && statuses.values().all(NodeStatus::is_healthy);
            monitor.connectivity.record_disconnected_node_pairs(broken);

            let best = links.best_connected_nodes();
            worse_streak = if best.contains(&monitor.context.node) {
                0
            } else {
                worse_streak + 1
            };
            monitor
                .connectivity
                .set_poorly_connected(worse_streak >= POOR_CONNECTIVITY_THRESHOLD);
            if worse_streak >= POOR_CONNECTIVITY_THRESHOLD {
                let better = statuses.iter().filter(|(node, status)| {
                    best.contains(node) && !status.is_disk_full() && status.is_healthy()
                });
                let eligible = better
                    .flat_map(|(_, status)| &status.replicas)
                    .filter(|(_, view)| !view.failed);
                monitor
                    .context
                    .transfer_raft_leaderships_to_replicas(
                        &eligible.map(|(replica, _)| *replica).collect(),
                    )
                    .await;
            }
        }
    });
}

/// The peers that each responding node reports as reachable. For a node that sends no such list,
/// the other nodes' reports count.
#[derive(Debug, Default)]
struct ReachabilityGraph(BTreeMap<NodeId, Option<BTreeSet<NodeId>>>);

impl ReachabilityGraph {
    /// Builds the graph from the peers that `node` reaches and the statuses that those peers have
    /// reported.
    fn from_statuses(
        node: NodeId,
        reached: BTreeSet<NodeId>,
        statuses: &BTreeMap<NodeId, NodeStatus>,
    ) -> Self {
        let others = statuses
            .iter()
            .map(|(node, status)| (*node, status.reachable_peers.clone()));
        Self(others.chain([(node, Some(reached))]).collect())
    }

    /// Returns whether two nodes can reach each other, meaning that neither reports the other as
    /// unreachable.
    fn are_connected(&self, a: NodeId, b: NodeId) -> bool {
        let reports_unreachable = |from: NodeId, to: NodeId| {
            self.0
                .get(&from)
                .and_then(Option::as_ref)
                .is_some_and(|reached| !reached.contains(&to))
        };
        !reports_unreachable(a, b) && !reports_unreachable(b, a)
    }

    /// Returns the nodes that have responded or that some node reaches.
    fn live_nodes(&self) -> BTreeSet<NodeId> {
        let reached = self.0.values().flatten().flatten().copied();
        reached.chain(self.0.keys().copied()).collect()
    }

    /// Returns the pairs of live nodes that do not reach each other.
    fn broken_links(&self) -> Vec<(NodeId, NodeId)> {
        let live = self.live_nodes();
        let pairs = live
            .iter()
            .flat_map(|a| live.range(a..).skip(1).map(|b| (*a, *b)));
        pairs.filter(|(a, b)| !self.are_connected(*a, *b)).collect()
    }

    /// Returns the nodes that are connected, in both directions, to the most other nodes.
    fn best_connected_nodes(&self) -> BTreeSet<NodeId> {
        let live = self.live_nodes();
        let link_count = |a: &NodeId| {
            live.iter()
                .filter(|b| a != *b && self.are_connected(*a, **b))
                .count()
        };
        let max_links = live.iter().map(link_count).max().unwrap_or(0);
        live.iter()
            .copied()
            .filter(|node| link_count(node) == max_links)
            .collect()
    }
}

impl Context {
    /// Transfers the leadership of each group that this node leads to a caught-up replica among
    /// `replicas`.
    async fn transfer_raft_leaderships_to_replicas(&self, replicas: &BTreeSet<u64>) {
        let groups: Vec<Arc<Group>> = self.groups.read().values().cloned().collect();
        for group in groups {
            let Some(to) = group.choose_successor(|replica| replicas.contains(&replica)) else {
                continue;
            };
            let membership = group.membership();
            let node = membership
                .get_node(&to)
                .map(|peer| self.node_name(NodeId(peer.node)))
                .unwrap_or_default();
            tracing::warn!(
                group = %group.name,
                to = %node,
                "transferring leadership to a node that reaches members which this node cannot"
            );

            if let Err(failure) = group.transfer_leadership(to, TRANSFER_TIMEOUT).await {
                tracing::warn!(error = %failure, "failed to transfer leadership");
            }
        }
    }
}

impl LocalShards {
    /// Fetches the status of every member that this node reaches.
    async fn fetch_statuses_of_reachable_nodes(&self) -> BTreeMap<NodeId, NodeStatus> {
        let reached = self.context.reachable_members();
        let requests = reached
            .iter()
            .map(|node| async { Some((*node, self.request_node_status(*node).await?)) });
        join_all(requests.collect::<Vec<_>>())
            .await
            .into_iter()
            .flatten()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_node_reachability_graph(reports: &[(u64, Option<&[u64]>)]) -> ReachabilityGraph {
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        ReachabilityGraph(
            reports
                .iter()
                .map(|(node, reached)| (NodeId(*node), reached.map(nodes)))
                .collect(),
        )
    }

    fn best_connected_node_ids(links: &ReachabilityGraph) -> Vec<u64> {
        links
            .best_connected_nodes()
            .iter()
            .map(|node| node.0)
            .collect()
    }

    #[test]
    fn best_connected_nodes_are_preferred_as_leaders() {
        let healthy = build_node_reachability_graph(&[
            (1, Some(&[2, 3])),
            (2, Some(&[1, 3])),
            (3, Some(&[1, 2])),
        ]);
        assert_eq!(healthy.broken_links(), []);
        assert_eq!(best_connected_node_ids(&healthy), [1, 2, 3]);

        // The link between nodes 1 and 2 is down, so node 1 has no status from node 2.
        let cut = build_node_reachability_graph(&[(1, Some(&[3])), (3, Some(&[1, 2]))]);
        assert_eq!(cut.broken_links(), [(NodeId(1), NodeId(2))]);
        assert_eq!(best_connected_node_ids(&cut), [3]);

        // Node 1 reaches node 2, but not the other way round.
        let one_way = build_node_reachability_graph(&[
            (1, Some(&[2, 3])),
            (2, Some(&[3])),
            (3, Some(&[1, 2])),
        ]);
        assert_eq!(best_connected_node_ids(&one_way), [3]);

        // Node 1 responds on existing connections but rejects new ones.
        let rejecting =
            build_node_reachability_graph(&[(1, Some(&[])), (2, Some(&[3])), (3, Some(&[2]))]);
        assert_eq!(
            rejecting.broken_links(),
            [(NodeId(1), NodeId(2)), (NodeId(1), NodeId(3))]
        );
        assert_eq!(best_connected_node_ids(&rejecting), [2, 3]);

        // Node 2 is dead, so the other nodes are equally well connected.
        let dead = build_node_reachability_graph(&[(1, Some(&[3])), (3, Some(&[1]))]);
        assert_eq!(dead.broken_links(), []);
        assert_eq!(best_connected_node_ids(&dead), [1, 3]);

        // No node is worse connected than another in a single-node cluster, or if the peers do not
        // report their connectivity.
        assert_eq!(
            best_connected_node_ids(&build_node_reachability_graph(&[(1, Some(&[]))])),
            [1]
        );
        let old = build_node_reachability_graph(&[(1, Some(&[2, 3])), (2, None), (3, None)]);
        assert_eq!(best_connected_node_ids(&old), [1, 2, 3]);
    }
}
