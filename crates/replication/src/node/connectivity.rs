//! Chooses leaders when not all nodes can reach each other.
//!
//! Every peer that has not responded recently is probed, so silence means that one direction of the link is broken.
//!
//! A peer may respond on existing connections but reject new ones, for example after a certificate has expired. It then
//! counts as unreachable too, and connections are retried until they succeed.
//!
//! If a single link is broken (a certificate, a firewall), a leader at one end is useless to the node at the other end,
//! which gets no entries and cannot forward writes although a third node reaches both. Nodes therefore report which peers
//! they reach, and a node that reaches fewer than another transfers its leaderships to that one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use model::NodeId;

use crate::context::Context;
use crate::messages::Request;
use crate::messages::status::OwnStatus;
use crate::raft::group::Group;
use crate::shard::LocalShards;

/// Between two comparisons of whom nodes reach while all links are whole, in times that an answer may take.
const COMPARED: u32 = 5;
/// Comparisons in a row that must find another node to reach more.
const WORSE: u32 = 3;
/// How long a leadership may take to change hands.
const TRANSFER: Duration = Duration::from_secs(3);

/// Asks peers that are silent, and compares whom nodes reach, until the node stops.
pub(crate) fn start(local: &Arc<LocalShards>) {
    let asking = Arc::clone(&local.context);
    let times = local.context.raft.times;
    local.context.raft.control.spawn(async move {
        while !asking.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(times.look).await;
            for node in asking.peers.nodes().into_iter().filter(|node| *node != asking.node) {
                let silence = asking.peers.silence(node);
                if silence >= times.look {
                    let context = Arc::clone(&asking);
                    // Not one after the other: a peer that is gone must not make others seem so. Whether it answers is
                    // noted by `rpc`; that no group hibernates is nothing new to it.
                    let request = async move {
                        context.request(node, &Request::Hibernate(Vec::new()), times.answer).await.is_ok()
                    };
                    tokio::spawn(request);
                }
                if silence < times.silence && asking.peers.is_refused(node) {
                    let context = Arc::clone(&asking);
                    tokio::spawn(async move { context.peers.connect_again(node).await });
                }
            }
        }
    });
    let comparing = Arc::clone(local);
    local.context.raft.data.spawn(async move {
        let (mut worse, mut whole) = (0, true);
        while !comparing.context.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(times.answer * if whole { COMPARED } else { 1 }).await;
            let told = comparing.statuses_of_reached().await;
            let links = Links::of(comparing.context.node, comparing.context.fully_reached(), &told);
            let broken = links.broken();
            whole = broken.is_empty();
            comparing.connectivity.note_broken(broken);
            let best = links.best();
            worse = if best.contains(&comparing.context.node) { 0 } else { worse + 1 };
            comparing.connectivity.set_poorly_connected(worse >= WORSE);
            if worse >= WORSE {
                let better = told.iter().filter(|(node, own)| best.contains(node) && !own.is_full());
                let able = better.flat_map(|(_, own)| &own.replicas).filter(|(_, view)| !view.failed);
                comparing.context.yield_to(&able.map(|(replica, _)| *replica).collect()).await;
            }
        }
    });
}

/// Who reaches whom, as the nodes that answer say. Of a node that does not say it, the others' word counts.
#[derive(Debug, Default)]
struct Links(BTreeMap<NodeId, Option<BTreeSet<NodeId>>>);

impl Links {
    /// As `node` sees it, which reaches `reached`, of whom these told something.
    fn of(node: NodeId, reached: BTreeSet<NodeId>, told: &BTreeMap<NodeId, OwnStatus>) -> Self {
        let others = told.iter().map(|(node, own)| (*node, own.reached.clone()));
        Self(others.chain([(node, Some(reached))]).collect())
    }

    /// Whether two nodes reach each other, as far as they say.
    fn between(&self, a: NodeId, b: NodeId) -> bool {
        let denies = |from: NodeId, to: NodeId| {
            self.0.get(&from).and_then(Option::as_ref).is_some_and(|reached| !reached.contains(&to))
        };
        !denies(a, b) && !denies(b, a)
    }

    /// The nodes that are there: somebody reaches them.
    fn present(&self) -> BTreeSet<NodeId> {
        let reached = self.0.values().flatten().flatten().copied();
        reached.chain(self.0.keys().copied()).collect()
    }

    /// Pairs of nodes that are there and do not reach each other.
    fn broken(&self) -> Vec<(NodeId, NodeId)> {
        let present = self.present();
        let pairs = present.iter().flat_map(|a| present.range(a..).skip(1).map(|b| (*a, *b)));
        pairs.filter(|(a, b)| !self.between(*a, *b)).collect()
    }

    /// Those that reach the most others and are reached by them.
    fn best(&self) -> BTreeSet<NodeId> {
        let present = self.present();
        let count = |a: &NodeId| present.iter().filter(|b| a != *b && self.between(*a, **b)).count();
        let most = present.iter().map(count).max().unwrap_or(0);
        present.iter().copied().filter(|node| count(node) == most).collect()
    }
}

impl Context {
    /// Hands what this node leads to those of `replicas` that have all of the log.
    async fn yield_to(&self, replicas: &BTreeSet<u64>) {
        let groups: Vec<Arc<Group>> = self.groups.read().values().cloned().collect();
        for group in groups {
            let Some(to) = group.successor(|replica| replicas.contains(&replica)) else { continue };
            let membership = group.membership();
            let node =
                membership.get_node(&to).map(|peer| self.name_of(NodeId(peer.node))).unwrap_or_default();
            tracing::warn!(
                group = %group.name,
                to = %node,
                "transferring leadership to a node that reaches members which this node cannot"
            );
            if let Err(failure) = group.transfer(to, TRANSFER).await {
                tracing::warn!(%failure, "failed to transfer leadership");
            }
        }
    }
}

impl LocalShards {
    /// What the members see of themselves that this node reaches.
    async fn statuses_of_reached(&self) -> BTreeMap<NodeId, OwnStatus> {
        let reached = self.context.reached();
        let told = reached.iter().map(|node| async { Some((*node, self.status_of(*node).await?)) });
        join_all(told.collect::<Vec<_>>()).await.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn links(told: &[(u64, Option<&[u64]>)]) -> Links {
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        Links(told.iter().map(|(node, reached)| (NodeId(*node), reached.map(nodes))).collect())
    }

    fn best(links: &Links) -> Vec<u64> {
        links.best().iter().map(|node| node.0).collect()
    }

    #[test]
    fn who_reaches_most_leads() {
        let well = links(&[(1, Some(&[2, 3])), (2, Some(&[1, 3])), (3, Some(&[1, 2]))]);
        assert_eq!(well.broken(), []);
        assert_eq!(best(&well), [1, 2, 3]);
        // Between 1 and 2 nothing passes: 2 does not answer 1 at all.
        let cut = links(&[(1, Some(&[3])), (3, Some(&[1, 2]))]);
        assert_eq!(cut.broken(), [(NodeId(1), NodeId(2))]);
        assert_eq!(best(&cut), [3]);
        // 1 reaches 2, and 2 does not reach 1.
        let one_way = links(&[(1, Some(&[2, 3])), (2, Some(&[3])), (3, Some(&[1, 2]))]);
        assert_eq!(best(&one_way), [3]);
        // 1 answers by connections from before, and nobody can make a new one to it.
        let refused = links(&[(1, Some(&[])), (2, Some(&[3])), (3, Some(&[2]))]);
        assert_eq!(refused.broken(), [(NodeId(1), NodeId(2)), (NodeId(1), NodeId(3))]);
        assert_eq!(best(&refused), [2, 3]);
        // 2 is dead: nobody is better off than anybody.
        let dead = links(&[(1, Some(&[3])), (3, Some(&[1]))]);
        assert_eq!(dead.broken(), []);
        assert_eq!(best(&dead), [1, 3]);
        // Alone, or among nodes that do not say whom they reach.
        assert_eq!(best(&links(&[(1, Some(&[]))])), [1]);
        let old = links(&[(1, Some(&[2, 3])), (2, None), (3, None)]);
        assert_eq!(best(&old), [1, 2, 3]);
    }
}
