//! Plans the next replica moves, in this order: replicas of lost nodes, surplus replicas, replicas
//! on drained nodes, replicas that needlessly share a zone, and load balancing.
//!
//! Pure functions of a [`Layout`]. A move waits for disk space or a free transfer slot in the best
//! zone, and never takes a worse zone instead. Each balancing step narrows the load gap by more
//! than a tenth of the mean node load, so balancing terminates even while loads fluctuate.

use std::collections::{BTreeMap, BTreeSet};

use model::{NodeId, ShardId};

use crate::replicas::Site;
use crate::space::Space;

/// A replica move for load balancing must narrow the load difference between the two nodes by at
/// least this fraction of the mean node load.
const BALANCE_TOLERANCE: f64 = 0.1;

/// Whether a node can receive and keep replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeCapacity {
    /// The node can receive replicas.
    Open,
    /// The node keeps its replicas but currently receives no new ones.
    Closed,
    /// The node's replicas move to other nodes, and remain fully valid until then.
    Drained,
    /// The node is permanently gone, and its replicas count as lost.
    Lost,
}

/// The placement of one shard's replicas.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ShardReplicas {
    /// The nodes with a replica of the shard, except those whose replica is being moved away.
    pub nodes: BTreeSet<NodeId>,
    /// The nodes whose replica is being moved away, and is removed once its replacement has
    /// arrived. Until then, the only further change to the shard is replacing lost replicas, for
    /// which one of these nodes may be chosen and so keep its replica.
    pub leaving: BTreeSet<NodeId>,
    /// Whether the shard has no leader, in which case its membership cannot change.
    pub is_leaderless: bool,
    /// The load that one replica puts on its node. The weights of all shards sum to 1.
    pub weight: f64,
}

impl ShardReplicas {
    /// Whether a replica move is in progress.
    pub fn is_moving(&self) -> bool {
        !self.leaving.is_empty()
    }
}

/// The addition, removal or move of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaChange {
    /// The shard whose replicas change.
    pub shard: ShardId,
    /// The node that loses its replica, if any.
    pub from: Option<NodeId>,
    /// The node that receives a replica, if any.
    pub to: Option<NodeId>,
}

/// The load of each node: the sum of the weights of its replicas.
pub type Loads = BTreeMap<NodeId, f64>;

/// The placement of all replicas on nodes, which is the input for planning moves.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Layout {
    /// The nodes with the `store` role.
    pub nodes: BTreeMap<NodeId, (Site, NodeCapacity)>,
    /// The replicas of every shard.
    pub shards: BTreeMap<ShardId, ShardReplicas>,
    /// The desired number of replicas per shard.
    pub replication_factor: usize,
    /// The number of replicas that are being transferred to each node.
    pub incoming_transfers: BTreeMap<NodeId, usize>,
    /// The maximum number of concurrent transfers to one node.
    pub max_incoming_transfers: usize,
    /// The disk space of the nodes and the sizes of the shards. With `None`, replica moves are
    /// planned without regard to disk space.
    pub space: Option<Space>,
}

impl Layout {
    /// Sets the weight of each shard from its (bytes, active series) in `loads`. The weight is the
    /// mean of the shard's shares of all bytes, of all series and of the number of shards.
    pub fn set_shard_weights(&mut self, loads: &BTreeMap<ShardId, (u64, u64)>) {
        let load = |shard: &ShardId| loads.get(shard).copied().unwrap_or_default();
        let sum = |field: fn((u64, u64)) -> u64| {
            self.shards
                .keys()
                .map(|shard| field(load(shard)) as f64)
                .sum()
        };
        let bytes: f64 = sum(|load| load.0);
        let series: f64 = sum(|load| load.1);

        let even_share = 1.0 / self.shards.len().max(1) as f64;
        let share = |amount: u64, total: f64| {
            if total > 0.0 {
                amount as f64 / total
            } else {
                even_share
            }
        };
        for (shard, replicas) in &mut self.shards {
            let (shard_bytes, shard_series) = load(shard);
            replicas.weight =
                (share(shard_bytes, bytes) + share(shard_series, series) + even_share) / 3.0;
        }
    }

    fn node_capacity(&self, node: NodeId) -> NodeCapacity {
        // A node that is no longer a member counts as lost.
        self.nodes
            .get(&node)
            .map_or(NodeCapacity::Lost, |(_, capacity)| *capacity)
    }

    /// Counts the other members of `nodes` that are in the same zone as `node`.
    fn replicas_in_same_zone(&self, node: NodeId, nodes: &BTreeSet<NodeId>) -> usize {
        let site = |node: &NodeId| self.nodes.get(node).map(|(site, _)| site);
        let Some(node_site) = site(&node) else {
            return nodes.iter().filter(|other| site(other).is_none()).count();
        };
        nodes
            .iter()
            .filter(|other| {
                **other != node && site(other).is_some_and(|site| node_site.is_in_same_zone(site))
            })
            .count()
    }

    /// Returns the load of each node.
    pub fn node_loads(&self) -> Loads {
        let mut loads: Loads = self.nodes.keys().map(|node| (*node, 0.0)).collect();
        for replicas in self.shards.values() {
            for node in &replicas.nodes {
                *loads.entry(*node).or_default() += replicas.weight;
            }
        }
        loads
    }

    fn can_start_transfer(&self, node: NodeId) -> bool {
        self.incoming_transfers.get(&node).copied().unwrap_or(0) < self.max_incoming_transfers
    }

    /// Whether `node` accepts new replicas and has disk space for one of `shard`. It needs no extra
    /// space if it still holds a replica of the shard that is being moved away.
    pub fn can_accept_replica(&self, shard: ShardId, node: NodeId) -> bool {
        let holds_replica = self
            .shards
            .get(&shard)
            .is_some_and(|replicas| replicas.leaving.contains(&node));

        self.node_capacity(node) == NodeCapacity::Open
            && (holds_replica
                || self
                    .space
                    .as_ref()
                    .is_none_or(|space| space.replica_fits(shard, node)))
    }

    /// Returns the candidate nodes for a replica that joins the replicas on `current`, or replaces
    /// the one on `from`: those in the zones with the fewest other replicas of the shard. Includes
    /// nodes that cannot accept the replica right now.
    fn candidates_in_best_zones(
        &self,
        current: &BTreeSet<NodeId>,
        from: Option<NodeId>,
    ) -> Vec<NodeId> {
        let others = current
            .iter()
            .copied()
            .filter(|node| Some(*node) != from)
            .collect();
        let ranked: Vec<(usize, NodeId)> = self
            .nodes
            .iter()
            .filter(|(node, (_, capacity))| {
                *capacity < NodeCapacity::Drained && !current.contains(node)
            })
            .map(|(node, _)| (self.replicas_in_same_zone(*node, &others), *node))
            .collect();

        let best = ranked.iter().map(|(same_zone, _)| *same_zone).min();
        ranked
            .into_iter()
            .filter(|(same_zone, _)| Some(*same_zone) == best)
            .map(|(_, node)| node)
            .collect()
    }

    /// Picks a node that can take over the replica of `shard` from node `from` right now.
    fn pick_move_target(&self, shard: ShardId, from: NodeId, loads: &Loads) -> Option<NodeId> {
        let replicas = self.shards.get(&shard)?;
        let needs_transfer = |node: &NodeId| !replicas.leaving.contains(node);

        self.candidates_in_best_zones(&replicas.nodes, Some(from))
            .into_iter()
            .filter(|node| self.can_start_transfer(*node) && self.can_accept_replica(shard, *node))
            .min_by(|a, b| {
                needs_transfer(a)
                    .cmp(&needs_transfer(b))
                    .then(loads[a].total_cmp(&loads[b]))
            })
    }

    /// Whether a shard has too few replicas although there are enough nodes. Moves in progress must
    /// finish first.
    fn lacks_replicas(&self, replicas: &ShardReplicas) -> bool {
        let usable = self
            .nodes
            .values()
            .filter(|(_, capacity)| *capacity < NodeCapacity::Drained);

        replicas.nodes.len() < self.replication_factor
            && !replicas.is_moving()
            && !replicas.is_leaderless
            && usable.count() >= self.replication_factor
    }

    /// Picks nodes for all missing replicas of `shard`. Returns `None` unless all can be placed,
    /// because a Raft group with two voters needs both for a quorum, and so is less available than
    /// one with a single voter.
    fn pick_targets_for_missing_replicas(&self, shard: ShardId) -> Option<Vec<NodeId>> {
        let loads = self.node_loads();
        let mut nodes = self.shards.get(&shard)?.nodes.clone();
        let mut targets = Vec::new();

        while nodes.len() < self.replication_factor {
            let accepting = self
                .candidates_in_best_zones(&nodes, None)
                .into_iter()
                .filter(|node| self.can_accept_replica(shard, *node));
            let target = accepting.min_by(|a, b| loads[a].total_cmp(&loads[b]))?;
            nodes.insert(target);
            targets.push(target);
        }
        Some(targets)
    }

    /// Adds the missing replicas for which there is space, and returns them. Shards with the fewest
    /// replicas come first.
    pub fn add_missing_replicas(&mut self) -> Vec<(ShardId, NodeId)> {
        let lacking = self
            .shards
            .iter()
            .filter(|(_, replicas)| self.lacks_replicas(replicas));
        let lacking: BTreeSet<_> = lacking
            .map(|(shard, replicas)| (replicas.nodes.len(), *shard))
            .collect();

        let mut added = Vec::new();
        for (_, shard) in lacking {
            for node in self
                .pick_targets_for_missing_replicas(shard)
                .unwrap_or_default()
            {
                self.apply_replica_change_to_layout(
                    &ReplicaChange {
                        shard,
                        from: None,
                        to: Some(node),
                    },
                    false,
                );
                added.push((shard, node));
            }
        }
        added
    }

    /// Whether any shard lacks a replica that can be added now, has too many replicas, or has a
    /// replica on a lost or drained node and another node to move it to.
    pub fn needs_replica_changes(&self) -> bool {
        self.shards.values().any(|replicas| {
            self.lacks_replicas(replicas)
                || replicas.nodes.len() > self.replication_factor
                || !self.eviction_target_candidates(replicas).is_empty()
        })
    }

    /// Returns the shards that need a new replica, but for which no node is known to have disk
    /// space in the zones with the fewest of the shard's replicas.
    pub fn shards_waiting_for_space(&self) -> Vec<ShardId> {
        let waiting = self.shards.iter().filter(|(shard, replicas)| {
            if self.lacks_replicas(replicas) {
                return self.pick_targets_for_missing_replicas(**shard).is_none();
            }
            let candidates = self.eviction_target_candidates(replicas);
            !replicas.is_leaderless
                && !candidates.is_empty()
                && !candidates
                    .iter()
                    .any(|node| self.can_accept_replica(**shard, *node))
        });
        waiting.map(|(shard, _)| *shard).collect()
    }

    /// Returns the lost or drained node whose replica moves next.
    fn next_node_to_move_replica_off(&self, replicas: &ShardReplicas) -> Option<NodeId> {
        let threshold = if replicas.is_moving() {
            NodeCapacity::Lost
        } else {
            NodeCapacity::Drained
        };
        replicas
            .nodes
            .iter()
            .copied()
            .filter(|node| self.node_capacity(*node) >= threshold)
            .max_by_key(|node| self.node_capacity(*node))
    }

    fn eviction_target_candidates(&self, replicas: &ShardReplicas) -> Vec<NodeId> {
        self.next_node_to_move_replica_off(replicas)
            .map(|from| self.candidates_in_best_zones(&replicas.nodes, Some(from)))
            .unwrap_or_default()
    }

    /// Counts the zones with nodes that are not drained. A node without a zone counts as a separate
    /// zone.
    pub fn zone_count(&self) -> usize {
        let in_use = self
            .nodes
            .values()
            .filter(|(_, capacity)| *capacity != NodeCapacity::Drained);
        in_use
            .map(|(site, _)| site.zone_key())
            .collect::<BTreeSet<_>>()
            .len()
    }

    /// Returns the replicated shards that have a quorum of their replicas in a single zone although
    /// the cluster has several, and so become unavailable if that zone fails.
    pub fn shards_with_quorum_in_one_zone(&self) -> Vec<ShardId> {
        if self.zone_count() < 2 {
            return Vec::new();
        }

        let exposed = self
            .shards
            .iter()
            .filter(|(_, ShardReplicas { nodes, .. })| {
                nodes.len() > 1
                    && nodes.iter().any(|node| {
                        (self.replicas_in_same_zone(*node, nodes) + 1) * 2 > nodes.len()
                    })
            });
        exposed.map(|(shard, _)| *shard).collect()
    }

    /// Returns the next required replica changes: removals of surplus replicas, or a move off a
    /// lost or drained node. Unlike balancing, these do not wait for a quiet cluster. They all
    /// concern one shard; shards with the fewest live replicas come first.
    pub fn next_required_replica_changes(&self) -> Vec<ReplicaChange> {
        let live_replicas = |replicas: &ShardReplicas| {
            replicas
                .nodes
                .iter()
                .filter(|node| self.node_capacity(**node) != NodeCapacity::Lost)
                .count()
        };

        // Filter the shards cheaply before computing their required changes. Usually no shard
        // passes the filter.
        let may_need_change = |replicas: &ShardReplicas| {
            let needs_eviction = || {
                replicas
                    .nodes
                    .iter()
                    .any(|node| self.node_capacity(*node) >= NodeCapacity::Drained)
            };
            !replicas.is_leaderless
                && (replicas.nodes.len() > self.replication_factor || needs_eviction())
        };
        let mut shards: Vec<_> = self
            .shards
            .iter()
            .filter(|(_, replicas)| may_need_change(replicas))
            .collect();
        if shards.is_empty() {
            return Vec::new();
        }

        shards.sort_by_cached_key(|(shard, replicas)| (live_replicas(replicas), **shard));
        let loads = self.node_loads();
        let per_shard = shards.into_iter().map(|(shard, replicas)| {
            self.required_replica_changes_for_shard(*shard, replicas, &loads)
        });
        per_shard
            .into_iter()
            .find(|changes| !changes.is_empty())
            .unwrap_or_default()
    }

    fn required_replica_changes_for_shard(
        &self,
        shard: ShardId,
        replicas: &ShardReplicas,
        loads: &Loads,
    ) -> Vec<ReplicaChange> {
        let change = |from, to| ReplicaChange {
            shard,
            from: Some(from),
            to,
        };

        if replicas.nodes.len() > self.replication_factor && !replicas.is_moving() {
            let mut remaining = replicas.nodes.clone();
            let mut removals = Vec::new();
            while remaining.len() > self.replication_factor.max(1) {
                let worst = remaining.iter().copied().max_by(|a, b| {
                    let key = |node: NodeId| {
                        (
                            self.node_capacity(node),
                            self.replicas_in_same_zone(node, &remaining),
                        )
                    };
                    let load = |node: &NodeId| loads.get(node).copied().unwrap_or(0.0);
                    key(*a)
                        .cmp(&key(*b))
                        .then(load(a).total_cmp(&load(b)))
                        .then(a.cmp(b))
                });
                let Some(worst) = worst else { break };
                remaining.remove(&worst);
                removals.push(change(worst, None));
            }
            return removals;
        }

        let Some(from) = self.next_node_to_move_replica_off(replicas) else {
            return Vec::new();
        };
        self.pick_move_target(shard, from, loads)
            .map(|to| change(from, Some(to)))
            .into_iter()
            .collect()
    }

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

    /// Updates the layout as if `change` were in progress, or complete if `is_done` is set.
    pub fn apply_replica_change_to_layout(&mut self, change: &ReplicaChange, is_done: bool) {
        let Some(replicas) = self.shards.get_mut(&change.shard) else {
            return;
        };
        if let Some(space) = &mut self.space {
            if let Some(to) = change.to.filter(|to| !replicas.leaving.contains(to)) {
                space.reserve_replica_space(change.shard, to);
            }
            if let Some(from) = change.from.filter(|_| is_done) {
                space.release_replica_space(change.shard, from);
            }
        }

        if let Some(from) = change.from {
            replicas.nodes.remove(&from);
            replicas.leaving.extend((!is_done).then_some(from));
        }
        replicas.nodes.extend(change.to);
        replicas.leaving.retain(|node| change.to != Some(*node));
        if let (Some(to), false) = (change.to, is_done) {
            *self.incoming_transfers.entry(to).or_default() += 1;
        }
    }

    /// Returns the replica changes that may start now, and marks them as in progress in the layout.
    /// These are the required changes, plus load balancing moves if `allow_balancing` is set and no
    /// node is temporarily closed to new replicas.
    pub fn start_replica_changes(&mut self, allow_balancing: bool) -> Vec<ReplicaChange> {
        let is_healthy = self
            .nodes
            .values()
            .all(|(_, capacity)| *capacity != NodeCapacity::Closed);
        let mut started = Vec::new();

        // Two iterations per shard suffice, because a shard with a move in progress is skipped, and
        // each lost replica is replaced only once.
        for _ in 0..self.shards.len() * 2 {
            let mut next = self.next_required_replica_changes();
            if next.is_empty() && allow_balancing && is_healthy {
                next.extend(self.next_balancing_move());
            }
            if next.is_empty() {
                break;
            }
            next.iter()
                .for_each(|change| self.apply_replica_change_to_layout(change, false));
            started.extend(next);
        }
        started
    }

    /// Returns all future changes in order, assuming that each completes before the next starts:
    /// required changes first, then balancing.
    pub fn plan_all_replica_changes(mut self) -> Vec<ReplicaChange> {
        self.max_incoming_transfers = usize::MAX;
        for (shard, replicas) in &mut self.shards {
            if let Some(space) = &mut self.space {
                replicas
                    .leaving
                    .iter()
                    .for_each(|node| space.release_replica_space(*shard, *node));
            }
            replicas.leaving.clear();
            replicas.is_leaderless = false;
        }

        let mut plan = Vec::new();
        // Planning ends by itself, because every replica change improves the layout. This limit is
        // only a safeguard against an endless loop.
        let max_changes = self.shards.len() * self.nodes.len() + 1;
        while plan.len() < max_changes {
            let mut next = self.next_required_replica_changes();
            if next.is_empty() {
                next.extend(self.next_balancing_move());
            }
            if next.is_empty() {
                break;
            }
            next.iter()
                .for_each(|change| self.apply_replica_change_to_layout(change, true));
            plan.extend(next);
        }
        plan
    }

    /// Returns the reason why `node` cannot be drained, or `None` if it can. `allow_fewer_zones`
    /// permits replicas to span fewer zones afterwards.
    pub fn drain_rejection_reason(&self, node: NodeId, allow_fewer_zones: bool) -> Option<String> {
        let remaining_sites = |excluded: Option<NodeId>| {
            let remaining_sites = self.nodes.iter().filter(move |(id, (_, capacity))| {
                Some(**id) != excluded && *capacity < NodeCapacity::Drained
            });
            remaining_sites.map(|(_, (site, _))| site)
        };

        let remaining_nodes = remaining_sites(Some(node)).count();
        let factor = self.replication_factor;
        if remaining_nodes < factor.max(1) {
            return Some(format!(
                "each shard has {factor} replicas, which need {factor} nodes, and {remaining_nodes} would be left: add a node first, or \
                 lower the replication factor (isobar cluster settings replication-factor=N)"
            ));
        }

        let zones = |excluded| {
            remaining_sites(excluded)
                .map(Site::zone_key)
                .collect::<BTreeSet<_>>()
                .len()
                .min(factor)
        };
        let before = zones(None);
        let after = zones(Some(node));
        (after < before && !allow_fewer_zones).then(|| {
            format!(
                "the replicas of a shard are in {before} zones and would be in {after}: add a node in zone {:?} first, or allow \
                 this with --fewer-zones",
                self.nodes.get(&node).map_or("", |(site, _)| &site.zone)
            )
        })
    }
}

fn node_set_excluding(nodes: &BTreeSet<NodeId>, excluded: NodeId) -> BTreeSet<NodeId> {
    nodes
        .iter()
        .copied()
        .filter(|node| *node != excluded)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::space::{HEADROOM, NodeSpace};

    /// Builds a layout with nodes 1, 2, … in `zones` and `factor` replicas per shard, placed as in
    /// a new cluster.
    fn build_initial_replica_layout(zones: &[&str], weights: &[u64], factor: usize) -> Layout {
        let sites: Vec<Site> = (1..)
            .zip(zones)
            .map(|(node, zone)| Site {
                node: NodeId(node),
                zone: (*zone).to_owned(),
            })
            .collect();
        let shards = (1..)
            .zip(weights)
            .map(|(shard, _)| (ShardId(shard), ShardReplicas::default()))
            .collect();
        let empty = (1..)
            .zip(weights)
            .map(|(shard, _)| (ShardId(shard), Vec::new()))
            .collect();
        let nodes = sites
            .iter()
            .map(|site| (site.node, (site.clone(), NodeCapacity::Open)))
            .collect();

        let mut layout = Layout {
            nodes,
            shards,
            replication_factor: factor,
            max_incoming_transfers: 2,
            ..Layout::default()
        };
        for (shard, node) in crate::replicas::place_missing_replicas(&sites, &empty, factor) {
            layout.apply_replica_change_to_layout(
                &ReplicaChange {
                    shard,
                    from: None,
                    to: Some(node),
                },
                true,
            );
        }
        layout.set_shard_weights(
            &(1..)
                .zip(weights)
                .map(|(shard, bytes)| (ShardId(shard), (*bytes, *bytes)))
                .collect(),
        );
        layout
    }

    fn add_node_to_replica_layout(layout: &mut Layout, node: u64, zone: &str) {
        let site = Site {
            node: NodeId(node),
            zone: zone.to_owned(),
        };
        layout.nodes.insert(site.node, (site, NodeCapacity::Open));
    }

    fn layout_after_replica_changes(layout: &Layout, plan: &[ReplicaChange]) -> Layout {
        let mut after = layout.clone();
        plan.iter()
            .for_each(|change| after.apply_replica_change_to_layout(change, true));
        after
    }

    #[test]
    fn new_node_gets_its_share_of_replicas_with_few_extra_moves() {
        for count in [3, 4, 7, 11_usize] {
            for seed in 0..4_u64 {
                // Some shards are five times as large as others.
                let weights: Vec<u64> = (0..64)
                    .map(|n| 100 + (n * 7919 + seed * 104_729) % 400)
                    .collect();
                let mut layout = build_initial_replica_layout(&vec![""; count], &weights, 3);
                // Balance the replicas by shard size first, as a running cluster would have done.
                layout = layout_after_replica_changes(
                    &layout,
                    &layout.clone().plan_all_replica_changes(),
                );
                assert_eq!(
                    layout.clone().plan_all_replica_changes(),
                    [],
                    "the layout is balanced"
                );

                add_node_to_replica_layout(&mut layout, 100, "");
                let plan = layout.clone().plan_all_replica_changes();
                let moved: f64 = plan
                    .iter()
                    .map(|change| layout.shards[&change.shard].weight)
                    .sum();
                assert!(
                    moved / 3.0 <= 1.2 / count as f64,
                    "{count} nodes, seed {seed}: {moved}"
                );

                let after = layout_after_replica_changes(&layout, &plan);
                let mean = 3.0 / (count + 1) as f64;
                assert!(
                    after
                        .node_loads()
                        .values()
                        .all(|load| (0.75 * mean..1.25 * mean).contains(load)),
                    "{after:?}"
                );
                assert_eq!(after.plan_all_replica_changes(), []);
            }
        }
    }

    #[test]
    fn replicas_of_lost_nodes_move_first_and_no_move_is_wasted() {
        let mut layout = build_initial_replica_layout(&[""; 6], &[1; 12], 3);
        layout.nodes.get_mut(&NodeId(1)).unwrap().1 = NodeCapacity::Drained;
        layout.nodes.get_mut(&NodeId(2)).unwrap().1 = NodeCapacity::Lost;

        let lost = |layout: &Layout| {
            layout
                .shards
                .values()
                .filter(|replicas| replicas.nodes.contains(&NodeId(2)))
                .count()
        };
        let mut moves = 0;
        while lost(&layout) > 0 {
            let next = layout.next_required_replica_changes();
            assert!(
                next.len() == 1 && next[0].from == Some(NodeId(2)),
                "{next:?}"
            );
            layout.apply_replica_change_to_layout(&next[0], true);
            moves += 1;
        }
        assert_eq!(moves, 6);

        let plan = layout.clone().plan_all_replica_changes();
        let after = layout_after_replica_changes(&layout, &plan);
        assert!(
            after
                .shards
                .values()
                .all(|replicas| replicas.nodes.len() == 3 && replicas.nodes.iter().all(|n| n.0 > 2))
        );

        // With one of four nodes lost, there is a target for its replica. If the spare node is lost
        // too, there is none.
        for (capacity, has_target) in [(NodeCapacity::Open, true), (NodeCapacity::Lost, false)] {
            let mut few = build_initial_replica_layout(&[""; 4], &[1], 3);
            let replica_nodes = few.shards[&ShardId(1)].nodes.clone();
            few.nodes.get_mut(replica_nodes.first().unwrap()).unwrap().1 = NodeCapacity::Lost;
            let spare = few
                .nodes
                .keys()
                .copied()
                .find(|node| !replica_nodes.contains(node))
                .unwrap();
            few.nodes.get_mut(&spare).unwrap().1 = capacity;
            assert_eq!(!few.next_required_replica_changes().is_empty(), has_target);
        }

        // If a shard loses a replica while another of its replicas is being moved, the source node
        // of that move is chosen to host the replacement. A shard without a leader gets no replica
        // changes.
        let mut lost = build_initial_replica_layout(&[""; 5], &[1], 3);
        let replica_nodes = lost.shards[&ShardId(1)].nodes.clone();
        lost.nodes
            .get_mut(replica_nodes.first().unwrap())
            .unwrap()
            .1 = NodeCapacity::Lost;
        let replicas = lost.shards.get_mut(&ShardId(1)).unwrap();
        let leaving_node = NodeId(replicas.nodes.last().unwrap().0 % 5 + 1);
        replicas.leaving.insert(leaving_node);
        assert_eq!(
            lost.next_required_replica_changes()[0].to,
            Some(leaving_node),
            "the node that still holds the replica keeps it"
        );
        lost.shards.get_mut(&ShardId(1)).unwrap().is_leaderless = true;
        assert_eq!(lost.next_required_replica_changes(), []);
    }

    #[test]
    fn concurrent_replica_transfers_to_a_node_are_limited() {
        let mut layout = build_initial_replica_layout(&[""; 3], &[1; 12], 3);
        add_node_to_replica_layout(&mut layout, 4, "");
        assert_eq!(layout.start_replica_changes(false), []);
        assert_eq!(layout.start_replica_changes(true).len(), 2);
        assert_eq!(layout.start_replica_changes(true), []);
    }

    #[test]
    fn replica_placement_prefers_zone_spread_to_load_and_drops_surplus_from_drained_nodes() {
        let mut layout = build_initial_replica_layout(&["a", "a", "b"], &[1; 6], 3);
        add_node_to_replica_layout(&mut layout, 4, "c");
        let spread_out =
            layout_after_replica_changes(&layout, &layout.clone().plan_all_replica_changes());
        for replicas in spread_out.shards.values() {
            assert!(
                replicas.nodes.contains(&NodeId(3)) && replicas.nodes.contains(&NodeId(4)),
                "{replicas:?}"
            );
        }

        layout.replication_factor = 1;
        layout.nodes.get_mut(&NodeId(3)).unwrap().1 = NodeCapacity::Drained;
        let unreplicated =
            layout_after_replica_changes(&layout, &layout.clone().plan_all_replica_changes());
        assert!(
            unreplicated
                .shards
                .values()
                .all(|replicas| replicas.nodes.len() == 1 && !replicas.nodes.contains(&NodeId(3)))
        );
        assert!(
            unreplicated.node_loads().values().all(|load| *load < 0.51),
            "{unreplicated:?}"
        );
    }

    const SIX_NODES_IN_THREE_ZONES: [&str; 6] = ["a", "b", "c", "a", "b", "c"];

    fn set_node_capacity(layout: &mut Layout, node: u64, capacity: NodeCapacity) {
        layout.nodes.get_mut(&NodeId(node)).unwrap().1 = capacity;
    }

    /// Returns a copy of `layout` with 100 bytes per shard, and with the disk capacity `capacity`
    /// and the size limit `limit` on every node.
    fn replica_layout_with_disk_sizes(
        layout: &Layout,
        capacity: u64,
        limit: Option<u64>,
    ) -> Layout {
        let empty = NodeSpace {
            used: 0,
            capacity,
            limit,
            headroom: HEADROOM,
        };
        let mut space = Space {
            nodes: layout.nodes.keys().map(|node| (*node, empty)).collect(),
            shards: layout.shards.keys().map(|shard| (*shard, 100)).collect(),
        };
        for (shard, replicas) in &layout.shards {
            replicas
                .nodes
                .iter()
                .for_each(|node| space.reserve_replica_space(*shard, *node));
        }
        space.allow_nodes_to_match_fullest_node();
        Layout {
            space: Some(space),
            ..layout.clone()
        }
    }

    #[test]
    fn replica_move_waits_until_a_node_in_its_zone_can_receive_it() {
        for capacity in [NodeCapacity::Drained, NodeCapacity::Lost] {
            let mut layout = build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES, &[1; 24], 3);
            set_node_capacity(&mut layout, 1, capacity);
            set_node_capacity(&mut layout, 4, NodeCapacity::Closed);
            assert_eq!(layout.start_replica_changes(false), []);

            set_node_capacity(&mut layout, 4, NodeCapacity::Open);
            let targets: Vec<_> = layout
                .start_replica_changes(false)
                .iter()
                .map(|change| change.to)
                .collect();
            assert_eq!(targets, [Some(NodeId(4)); 2]);
            assert_eq!(layout.shards_waiting_for_space(), []);
            assert_eq!(layout.shards_with_quorum_in_one_zone(), []);
        }
    }

    #[test]
    fn replacing_lost_replicas_reserves_disk_space_for_running_moves_and_headroom() {
        // Each node holds four replicas of 100 bytes, so it starts with 400 bytes in use.
        let mut layout = build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES, &[1; 8], 3);
        set_node_capacity(&mut layout, 3, NodeCapacity::Lost);
        set_node_capacity(&mut layout, 6, NodeCapacity::Lost);

        for (capacity, limit, moves) in [
            (9000, Some(500), 0),
            (9000, Some(600), 4),
            (520, None, 0),
            (600, None, 4),
            (9000, None, 8),
        ] {
            let mut layout = replica_layout_with_disk_sizes(&layout, capacity, limit);
            assert_eq!(
                layout.start_replica_changes(true).len(),
                moves,
                "{capacity} {limit:?}"
            );
            assert_eq!(layout.shards_waiting_for_space().len(), 8 - moves);
            assert_eq!(layout.shards_with_quorum_in_one_zone().len(), moves);
        }
    }

    #[test]
    fn replica_moves_wait_while_node_or_shard_sizes_are_unknown() {
        let mut layout = build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES, &[1; 8], 3);
        set_node_capacity(&mut layout, 1, NodeCapacity::Lost);
        let Space { nodes, shards } = replica_layout_with_disk_sizes(&layout, 9000, None)
            .space
            .unwrap();

        for space in [
            Space {
                nodes,
                ..Space::default()
            },
            Space {
                shards,
                ..Space::default()
            },
        ] {
            layout.space = Some(space);
            assert_eq!(layout.start_replica_changes(true), []);
            assert_eq!(layout.shards_waiting_for_space().len(), 4);
        }
    }

    #[test]
    fn replicas_move_to_an_empty_node_even_at_the_size_limit() {
        let mut layout = build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES[..3], &[1; 8], 3);
        add_node_to_replica_layout(&mut layout, 4, "a");
        assert_eq!(
            replica_layout_with_disk_sizes(&layout, 1000, Some(801))
                .plan_all_replica_changes()
                .len(),
            4
        );

        set_node_capacity(&mut layout, 1, NodeCapacity::Drained);
        assert_eq!(
            replica_layout_with_disk_sizes(&layout, 1000, Some(801))
                .plan_all_replica_changes()
                .len(),
            8
        );
    }

    #[test]
    fn raising_the_replication_factor_adds_only_replicas_that_fit_on_disk() {
        let layout = Layout {
            replication_factor: 3,
            ..build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES[..3], &[1; 6], 1)
        };
        assert_eq!(
            replica_layout_with_disk_sizes(&layout, 9000, None)
                .add_missing_replicas()
                .len(),
            12
        );

        let mut layout = replica_layout_with_disk_sizes(&layout, 9000, Some(500));
        assert_eq!(layout.add_missing_replicas().len(), 6);
        assert_eq!(layout.shards_waiting_for_space().len(), 3);
    }

    #[test]
    fn rejected_node_drain_reports_too_few_zones_or_nodes() {
        let layout = build_initial_replica_layout(&["a", "b", "c", "c"], &[1; 4], 3);
        assert!(
            layout
                .drain_rejection_reason(NodeId(1), false)
                .unwrap()
                .contains("in 3 zones and would be in 2")
        );
        assert_eq!(layout.drain_rejection_reason(NodeId(1), true), None);
        assert_eq!(layout.drain_rejection_reason(NodeId(4), false), None);

        let three = build_initial_replica_layout(&[""; 3], &[1], 3);
        assert!(
            three
                .drain_rejection_reason(NodeId(1), true)
                .unwrap()
                .contains("3 replicas, which need 3 nodes, and 2 would be left")
        );
    }
}
