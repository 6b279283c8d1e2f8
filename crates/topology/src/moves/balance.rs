//! Plans the moves that only improve the placement. Each step for load narrows the gap between two
//! nodes by more than a tenth of the mean load, so balancing terminates even while loads fluctuate.

use std::collections::BTreeSet;

use model::NodeId;

use super::{Layout, NodeCapacity, ReplicaChange, ShardReplicas};

/// A replica move for load balancing must narrow the load difference between the two nodes by at
/// least this fraction of the mean node load.
const BALANCE_TOLERANCE: f64 = 0.1;

/// A reason why the load stays uneven.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BalanceObstacle {
    /// The node does not respond, so no replica of its shards moves.
    Unreachable(NodeId),
    /// The node is full, and no other can take one of its replicas.
    Full(NodeId),
    /// The node should get replicas, but lacks disk space or memory.
    NoRoom(NodeId),
    /// The node should give up replicas, but they must stay in its zone.
    Zone(NodeId),
}

impl Layout {
    /// Returns the next move that relieves a full node, or improves zone spread or load balance.
    /// Returns `None` if none is needed or possible.
    pub fn next_balancing_move(&self) -> Option<ReplicaChange> {
        self.next_relieving_move()
            .or_else(|| self.next_zone_spreading_move())
            .or_else(|| self.next_load_balancing_move())
    }

    /// Returns why the load will be uneven even after all possible moves.
    pub fn balance_obstacles(mut self) -> Vec<BalanceObstacle> {
        self.apply_all_replica_changes(true);
        let mut obstacles = Vec::from_iter(self.nodes.iter().filter_map(
            |(node, (_, capacity))| match capacity {
                NodeCapacity::Closed => Some(BalanceObstacle::Unreachable(*node)),
                NodeCapacity::Full => Some(BalanceObstacle::Full(*node)),
                _ => None,
            },
        ));

        // A constraint is an obstacle if another move is possible without it.
        (self.space, self.memory) = (None, None);
        let target = self
            .next_zone_spreading_move()
            .or_else(|| self.next_load_balancing_move());
        obstacles.extend(target.and_then(|it| it.to).map(BalanceObstacle::NoRoom));
        self.apply_all_replica_changes(true);
        self.nodes
            .values_mut()
            .for_each(|(site, _)| site.zone.clear());
        let source = self.next_load_balancing_move().and_then(|it| it.from);
        obstacles.extend(source.map(BalanceObstacle::Zone));
        obstacles
    }

    /// Whether a move is safe. With a replica down, the shard would depend on both of the others.
    fn can_move(&self, replicas: &ShardReplicas) -> bool {
        let responds = |node: &NodeId| {
            !matches!(
                self.node_capacity(*node),
                NodeCapacity::Closed | NodeCapacity::Lost
            )
        };
        !replicas.is_moving() && !replicas.is_leaderless && replicas.nodes.iter().all(responds)
    }

    fn is_worth_moving(&self, replicas: &ShardReplicas) -> bool {
        self.can_move(replicas) && replicas.nodes.is_disjoint(&self.trimming)
    }

    fn keeps_zones(&self, replicas: &ShardReplicas, from: NodeId, to: NodeId) -> bool {
        let others = node_set_excluding(&replicas.nodes, from);
        self.replicas_in_same_zone(to, &others) <= self.replicas_in_same_zone(from, &others)
    }

    /// Returns a move of the largest possible replica off a full node. One such move runs at a time,
    /// because it may be enough.
    fn next_relieving_move(&self) -> Option<ReplicaChange> {
        let mut full = self.nodes.keys().copied().filter(|node| {
            self.node_capacity(*node) == NodeCapacity::Full
                && !self.shards.values().any(|it| it.leaving.contains(node))
        });
        full.find_map(|from| {
            let loads = self.node_loads();
            let held = (self.shards.iter())
                .filter(|(_, it)| it.nodes.contains(&from) && self.can_move(it));
            let possible = held.filter_map(|(shard, replicas)| {
                let to = self.pick_move_target(*shard, from, &loads)?;
                self.keeps_zones(replicas, from, to)
                    .then_some((replicas.weight, *shard, to))
            });
            let (_, shard, to) = possible.max_by(|a, b| a.0.total_cmp(&b.0))?;
            Some(ReplicaChange {
                shard,
                from: Some(from),
                to: Some(to),
            })
        })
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
            .filter(|(_, replicas)| self.is_worth_moving(replicas));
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
            (improves_spread && !self.trimming.contains(&to)).then_some(ReplicaChange {
                shard: *shard,
                from: Some(from),
                to: Some(to),
            })
        })
    }

    /// Returns a move from a heavily loaded node to a lightly loaded one.
    fn next_load_balancing_move(&self) -> Option<ReplicaChange> {
        let loads = self.node_loads();
        let takes_part = |node: &NodeId| {
            self.node_capacity(*node) <= NodeCapacity::Full && !self.trimming.contains(node)
        };
        let mut nodes: Vec<(NodeId, f64)> = loads
            .into_iter()
            .filter(|(node, _)| takes_part(node))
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
                    replicas.nodes.contains(from)
                        && !replicas.nodes.contains(to)
                        && replicas.weight + tolerance < gap
                        && self.is_worth_moving(replicas)
                        && self.can_accept_replica(**shard, *to)
                        && (!self.would_exceed_request(**shard, *to)
                            || self.exceeds_request(*from, 0))
                        && self.keeps_zones(replicas, *from, *to)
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
