//! Plans the moves that only improve the placement. Each step for load narrows the gap between two
//! nodes by more than a tenth of the mean load, so balancing terminates even while loads fluctuate.

use std::collections::BTreeSet;

use model::NodeId;

use super::{Layout, NodeCapacity, ReplicaChange, ShardReplicas};

/// A replica move for load balancing must narrow the load difference between the two nodes by at
/// least this fraction of the mean node load.
const BALANCE_TOLERANCE: f64 = 0.1;

impl Layout {
    /// Returns the next move that improves zone spread or load balance, or `None` if none is
    /// needed. Do not call this while an unhealthy node is marked [`NodeCapacity::Closed`].
    pub fn next_balancing_move(&self) -> Option<ReplicaChange> {
        self.next_zone_spreading_move()
            .or_else(|| self.next_load_balancing_move())
    }

    /// Returns a move for a replica that needlessly shares a zone with another replica of its
    /// shard.
    fn next_zone_spreading_move(&self) -> Option<ReplicaChange> {
        let open = self
            .nodes
            .values()
            .filter(|(_, capacity)| *capacity == NodeCapacity::Open);
        let zones = open
            .map(|(site, _)| site.zone_key())
            .collect::<BTreeSet<_>>()
            .len();
        let loads = self.node_loads();

        let movable = self
            .shards
            .iter()
            .filter(|(_, replicas)| !replicas.is_moving() && !replicas.is_leaderless);
        movable.into_iter().find_map(|(shard, replicas)| {
            let from = replicas
                .nodes
                .iter()
                .copied()
                .max_by_key(|node| self.replicas_in_same_zone(*node, &replicas.nodes))?;
            // Replicas that already cover every zone cannot be spread further.
            let sites = replicas
                .nodes
                .iter()
                .filter_map(|node| self.nodes.get(node));
            if self.replicas_in_same_zone(from, &replicas.nodes) == 0
                || sites
                    .map(|(site, _)| site.zone_key())
                    .collect::<BTreeSet<_>>()
                    .len()
                    >= zones
            {
                return None;
            }

            let to = self.pick_move_target(*shard, from, &loads)?;
            let others = node_set_excluding(&replicas.nodes, from);
            let improves_spread =
                self.replicas_in_same_zone(to, &others) < self.replicas_in_same_zone(from, &others);
            improves_spread.then_some(ReplicaChange {
                shard: *shard,
                from: Some(from),
                to: Some(to),
            })
        })
    }

    /// Returns a move from a heavily loaded node to a lightly loaded one.
    fn next_load_balancing_move(&self) -> Option<ReplicaChange> {
        let loads = self.node_loads();
        let is_open = |node: &NodeId| self.node_capacity(*node) == NodeCapacity::Open;
        let mut nodes: Vec<(NodeId, f64)> = loads
            .into_iter()
            .filter(|(node, _)| is_open(node))
            .collect();
        nodes.sort_by(|a, b| a.1.total_cmp(&b.1).then(a.0.cmp(&b.0)));
        let tolerance = BALANCE_TOLERANCE * nodes.iter().map(|(_, load)| load).sum::<f64>()
            / nodes.len().max(1) as f64;

        for (to, to_load) in &nodes {
            if !self.can_start_transfer(*to) {
                continue;
            }
            for (from, from_load) in nodes.iter().rev() {
                let gap = from_load - to_load;
                if gap <= tolerance {
                    break;
                }

                let movable = self.shards.iter().filter(|(shard, replicas)| {
                    let fits = replicas.nodes.contains(from)
                        && !replicas.nodes.contains(to)
                        && !(replicas.is_moving() || replicas.is_leaderless)
                        && replicas.weight + tolerance < gap
                        && self.can_accept_replica(**shard, *to);
                    let others = || node_set_excluding(&replicas.nodes, *from);
                    fits && self.replicas_in_same_zone(*to, &others())
                        <= self.replicas_in_same_zone(*from, &others())
                });

                // Pick the shard whose move leaves the two nodes' loads closest together.
                let imbalance = |replicas: &ShardReplicas| (gap / 2.0 - replicas.weight).abs();
                let best = movable
                    .min_by(|(a, x), (b, y)| imbalance(x).total_cmp(&imbalance(y)).then(a.cmp(b)));
                if let Some((shard, _)) = best {
                    return Some(ReplicaChange {
                        shard: *shard,
                        from: Some(*from),
                        to: Some(*to),
                    });
                }
            }
        }
        None
    }
}

fn node_set_excluding(nodes: &BTreeSet<NodeId>, excluded: NodeId) -> BTreeSet<NodeId> {
    nodes
        .iter()
        .copied()
        .filter(|node| *node != excluded)
        .collect()
}
