//! Plans the next replica moves, in this order: replicas of lost nodes, surplus replicas, replicas
//! on drained nodes, replicas that needlessly share a zone, and load balancing.
//!
//! Pure functions of a [`Layout`]. A move waits for disk space, memory or a free transfer slot in the best
//! zone, and never takes a worse zone instead.

mod balance;
mod outlook;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use model::{NodeId, ShardId};

use crate::replicas::Site;
use crate::space::Space;

pub use balance::BalanceObstacle;
pub use outlook::LossOutcome;

/// Whether a node can receive and keep replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeCapacity {
    /// The node can receive replicas.
    Open,
    /// The node is out of disk space or memory. Its replicas work, and move away first.
    Full,
    /// The node does not respond. It keeps its replicas, and receives no new ones.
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
    /// The nodes whose replica is corrupt, behind or unreachable.
    pub impaired: BTreeSet<NodeId>,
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
    /// The same for memory.
    pub memory: Option<Space>,
    /// The memory that nodes have requested, where that is below their limit. It decides among the
    /// nodes that have room, and prevents no repair or drain.
    pub memory_requests: BTreeMap<NodeId, u64>,
    /// The nodes whose day files still hold the series of other shards. Moving such a replica would
    /// transfer both, so these nodes take no part in balancing unless they are full.
    pub trimming: BTreeSet<NodeId>,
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

    /// Whether `node` accepts new replicas and has room for one of `shard`. It needs no extra
    /// space if it still holds a replica of the shard that is being moved away.
    pub fn can_accept_replica(&self, shard: ShardId, node: NodeId) -> bool {
        let holds_replica = self
            .shards
            .get(&shard)
            .is_some_and(|replicas| replicas.leaving.contains(&node));

        self.node_capacity(node) == NodeCapacity::Open
            && (holds_replica
                || (self.space.iter().chain(&self.memory)).all(|it| it.replica_fits(shard, node)))
    }

    /// Whether `node` is above its memory request with `extra` more bytes.
    fn exceeds_request(&self, node: NodeId, extra: u64) -> bool {
        let space = self.memory.as_ref().and_then(|it| it.nodes.get(&node));
        (space.zip(self.memory_requests.get(&node)))
            .is_some_and(|(space, request)| space.used + extra > *request)
    }

    /// Whether a replica of `shard` would take `node` above its memory request.
    fn would_exceed_request(&self, shard: ShardId, node: NodeId) -> bool {
        let bytes = self.memory.as_ref().and_then(|it| it.shards.get(&shard));
        self.exceeds_request(node, bytes.copied().unwrap_or(0))
    }

    /// Orders nodes by how well they suit a new replica of `shard`, the best first.
    fn compare_targets(&self, shard: ShardId, loads: &Loads, a: NodeId, b: NodeId) -> Ordering {
        (self
            .would_exceed_request(shard, a)
            .cmp(&self.would_exceed_request(shard, b)))
        .then(loads[&a].total_cmp(&loads[&b]))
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
                    .then_with(|| self.compare_targets(shard, loads, *a, *b))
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
            let target = accepting.min_by(|a, b| self.compare_targets(shard, &loads, *a, *b))?;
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

    /// Returns the shards that need a new replica, but for which no node is known to have room
    /// in the zones with the fewest of the shard's replicas.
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

    /// Returns the nodes in use whose zone is unknown.
    pub fn nodes_without_zone(&self) -> Vec<NodeId> {
        let nodes = self.nodes.values();
        nodes
            .filter(|(site, capacity)| site.zone.is_empty() && *capacity < NodeCapacity::Drained)
            .map(|(site, _)| site.node)
            .collect()
    }

    /// Returns the replicated shards that would have a quorum in one zone if the nodes without a
    /// zone were in the worst one.
    pub fn shards_at_risk_from_unknown_zones(&self) -> Vec<ShardId> {
        let unknown = BTreeSet::from_iter(self.nodes_without_zone());
        let at_risk = self
            .shards
            .iter()
            .filter(|(_, ShardReplicas { nodes, .. })| {
                let known = nodes - &unknown;
                let in_one_zone = known
                    .iter()
                    .map(|node| self.replicas_in_same_zone(*node, &known) + 1);
                let worst = in_one_zone.max().unwrap_or(0) + nodes.len() - known.len();
                nodes.len() > 1 && worst * 2 > nodes.len()
            });
        at_risk.map(|(shard, _)| *shard).collect()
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
                            replicas.impaired.contains(&node),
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
            // A surplus replica may have the only intact copy of what an impaired one lacks.
            if !remaining.is_disjoint(&replicas.impaired) {
                removals.clear();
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

    /// Updates the layout as if `change` were in progress, or complete if `is_done` is set.
    pub fn apply_replica_change_to_layout(&mut self, change: &ReplicaChange, is_done: bool) {
        let Some(replicas) = self.shards.get_mut(&change.shard) else {
            return;
        };
        for space in self.space.iter_mut().chain(&mut self.memory) {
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
    /// These are the required changes, plus balancing moves if `allow_balancing` is set.
    pub fn start_replica_changes(&mut self, allow_balancing: bool) -> Vec<ReplicaChange> {
        let mut started = Vec::new();

        // Two iterations per shard suffice, because a shard with a move in progress is skipped, and
        // each lost replica is replaced only once.
        for _ in 0..self.shards.len() * 2 {
            let mut next = self.next_required_replica_changes();
            if next.is_empty() && allow_balancing {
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

    /// Assumes that the moves in progress are complete, and that every shard has a leader.
    fn settle(&mut self) {
        self.max_incoming_transfers = usize::MAX;
        for (shard, replicas) in &mut self.shards {
            for node in std::mem::take(&mut replicas.leaving) {
                for space in self.space.iter_mut().chain(&mut self.memory) {
                    space.release_replica_space(*shard, node);
                }
            }
            replicas.is_leaderless = false;
        }
    }

    /// Returns all future changes in order, assuming that each completes before the next starts:
    /// required changes first, then balancing.
    pub fn plan_all_replica_changes(mut self) -> Vec<ReplicaChange> {
        self.apply_all_replica_changes(true)
    }

    fn apply_all_replica_changes(&mut self, allow_balancing: bool) -> Vec<ReplicaChange> {
        self.settle();
        let mut plan = Vec::new();
        // Planning ends by itself, because every replica change improves the layout. This limit is
        // only a safeguard against an endless loop.
        let max_changes = self.shards.len() * self.nodes.len() + 1;
        while plan.len() < max_changes {
            let mut next = self.next_required_replica_changes();
            if next.is_empty() && allow_balancing {
                next.extend(self.next_balancing_move());
            }
            if next.is_empty() {
                break;
            }
            for change in &next {
                self.apply_replica_change_to_layout(change, true);
                // Only the node can report when it is relieved, so the plan assumes one move.
                if let Some((_, capacity @ NodeCapacity::Full)) =
                    change.from.and_then(|it| self.nodes.get_mut(&it))
                {
                    *capacity = NodeCapacity::Open;
                }
            }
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
