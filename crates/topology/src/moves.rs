//! Plans the next replica moves, in this order: replicas of lost nodes, surplus replicas, replicas on drained nodes,
//! replicas that needlessly share a zone, and load balancing.
//!
//! Pure functions of a [`Layout`]; a move waits for space or a free transfer in the best zone, and never takes a
//! worse zone instead. Each balancing step reduces the spread by more than a tenth of a node's share,
//! so balancing terminates even while loads fluctuate.

use std::collections::{BTreeMap, BTreeSet};

use model::{NodeId, ShardId};

use crate::replicas::Site;
use crate::space::Space;

/// Steps for balance narrow the spread of loads by at least so much of what a node has on average.
const SLACK: f64 = 0.1;

/// What a node may have of copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeCapacity {
    /// It gets copies.
    Open,
    /// It keeps what it has and gets nothing more just now.
    Closed,
    /// What it has goes to others, and is as good as any until then.
    Drained,
    /// It is gone: what it has counts as lost.
    Lost,
}

/// The copies of a shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ShardReplicas {
    /// Nodes with a copy that stays.
    pub on: BTreeSet<NodeId>,
    /// Nodes whose copy goes once others have arrived: until then only what is lost changes. They can keep it.
    pub leaving: BTreeSet<NodeId>,
    /// Whether nobody leads the shard: then nothing can change who has copies.
    pub stuck: bool,
    /// What a copy costs its node: the shard's part of everything, where all shards together are 1.
    pub weight: f64,
}

impl ShardReplicas {
    /// Whether copies are on their way.
    pub fn moves(&self) -> bool {
        !self.leaving.is_empty()
    }
}

/// A copy that comes, goes, or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaChange {
    /// The shard.
    pub shard: ShardId,
    /// Who has a copy no more.
    pub from: Option<NodeId>,
    /// Who gets one.
    pub to: Option<NodeId>,
}

/// What nodes have, in parts of everything.
pub type Loads = BTreeMap<NodeId, f64>;

/// Who has what.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Layout {
    /// The nodes that store.
    pub nodes: BTreeMap<NodeId, (Site, NodeCapacity)>,
    /// All shards.
    pub shards: BTreeMap<ShardId, ShardReplicas>,
    /// How many copies a shard should have.
    pub factor: usize,
    /// Copies on their way to nodes.
    pub arriving: BTreeMap<NodeId, usize>,
    /// How many may be on their way to one.
    pub at_once: usize,
    /// The sizes of nodes and shards; `None` plans without regard to them.
    pub space: Option<Space>,
}

impl Layout {
    /// What every shard weighs, of its bytes and active series: the mean of its parts of both and of the number of shards.
    pub fn weigh(&mut self, loads: &BTreeMap<ShardId, (u64, u64)>) {
        let load = |shard: &ShardId| loads.get(shard).copied().unwrap_or_default();
        let sum =
            |part: fn((u64, u64)) -> u64| self.shards.keys().map(|shard| part(load(shard)) as f64).sum();
        let (bytes, series): (f64, f64) = (sum(|load| load.0), sum(|load| load.1));
        let even = 1.0 / self.shards.len().max(1) as f64;
        let part = |of: u64, all: f64| if all > 0.0 { of as f64 / all } else { even };
        for (shard, copies) in &mut self.shards {
            let (own_bytes, own_series) = load(shard);
            copies.weight = (part(own_bytes, bytes) + part(own_series, series) + even) / 3.0;
        }
    }

    fn room(&self, node: NodeId) -> NodeCapacity {
        // Who is no member any more has nothing.
        self.nodes.get(&node).map_or(NodeCapacity::Lost, |(_, room)| *room)
    }

    /// How many of `nodes` are in the zone of `node`.
    fn crowd(&self, node: NodeId, nodes: &BTreeSet<NodeId>) -> usize {
        let site = |node: &NodeId| self.nodes.get(node).map(|(site, _)| site);
        let Some(own) = site(&node) else {
            return nodes.iter().filter(|other| site(other).is_none()).count();
        };
        nodes
            .iter()
            .filter(|other| **other != node && site(other).is_some_and(|site| own.is_beside(site)))
            .count()
    }

    /// What each node has.
    pub fn loads(&self) -> Loads {
        let mut loads: Loads = self.nodes.keys().map(|node| (*node, 0.0)).collect();
        for copies in self.shards.values() {
            for node in &copies.on {
                *loads.entry(*node).or_default() += copies.weight;
            }
        }
        loads
    }

    fn has_free_transfer(&self, node: NodeId) -> bool {
        self.arriving.get(&node).copied().unwrap_or(0) < self.at_once
    }

    /// Whether `node` is open and has room for `shard`. A replica that is still there needs none.
    pub fn accepts(&self, shard: ShardId, node: NodeId) -> bool {
        let is_there = self.shards.get(&shard).is_some_and(|replicas| replicas.leaving.contains(&node));

        self.room(node) == NodeCapacity::Open
            && (is_there || self.space.as_ref().is_none_or(|space| space.fits(shard, node)))
    }

    /// The nodes in the best zones for a replica that joins those `on` other nodes, or replaces the one on `from`. Includes
    /// nodes that cannot take it now.
    fn candidates(&self, on: &BTreeSet<NodeId>, from: Option<NodeId>) -> Vec<NodeId> {
        let others = on.iter().copied().filter(|node| Some(*node) != from).collect();
        let ranked: Vec<(usize, NodeId)> = self
            .nodes
            .iter()
            .filter(|(node, (_, capacity))| *capacity < NodeCapacity::Drained && !on.contains(node))
            .map(|(node, _)| (self.crowd(*node, &others), *node))
            .collect();

        let best = ranked.iter().map(|(crowd, _)| *crowd).min();
        ranked.into_iter().filter(|(crowd, _)| Some(*crowd) == best).map(|(_, node)| node).collect()
    }

    /// The node that can take the replica of `shard` from node `from` now.
    fn target(&self, shard: ShardId, from: NodeId, loads: &Loads) -> Option<NodeId> {
        let replicas = self.shards.get(&shard)?;
        let needs_transfer = |node: &NodeId| !replicas.leaving.contains(node);

        self.candidates(&replicas.on, Some(from))
            .into_iter()
            .filter(|node| self.has_free_transfer(*node) && self.accepts(shard, *node))
            .min_by(|a, b| needs_transfer(a).cmp(&needs_transfer(b)).then(loads[a].total_cmp(&loads[b])))
    }

    /// Whether a shard has too few replicas although there are enough nodes. Its moves end first.
    fn lacks_replicas(&self, replicas: &ShardReplicas) -> bool {
        let usable = self.nodes.values().filter(|(_, capacity)| *capacity < NodeCapacity::Drained);

        replicas.on.len() < self.factor
            && !replicas.moves()
            && !replicas.stuck
            && usable.count() >= self.factor
    }

    /// The nodes for all missing replicas of `shard`, or `None`: two voters are less available than one.
    fn targets_for_missing(&self, shard: ShardId) -> Option<Vec<NodeId>> {
        let loads = self.loads();
        let mut on = self.shards.get(&shard)?.on.clone();
        let mut targets = Vec::new();

        while on.len() < self.factor {
            let accepting = self.candidates(&on, None).into_iter().filter(|node| self.accepts(shard, *node));
            let target = accepting.min_by(|a, b| loads[a].total_cmp(&loads[b]))?;
            on.insert(target);
            targets.push(target);
        }
        Some(targets)
    }

    /// Adds the missing replicas for which there is room, and returns them. Shards with the fewest replicas come first.
    pub fn add_missing(&mut self) -> Vec<(ShardId, NodeId)> {
        let lacking = self.shards.iter().filter(|(_, replicas)| self.lacks_replicas(replicas));
        let lacking: BTreeSet<_> = lacking.map(|(shard, replicas)| (replicas.on.len(), *shard)).collect();

        let mut added = Vec::new();
        for (_, shard) in lacking {
            for node in self.targets_for_missing(shard).unwrap_or_default() {
                self.apply(&ReplicaChange { shard, from: None, to: Some(node) }, false);
                added.push((shard, node));
            }
        }
        added
    }

    /// Whether any shard has too few or too many replicas, or one that must move and has a node to move to.
    pub fn needs_changes(&self) -> bool {
        self.shards.values().any(|replicas| {
            self.lacks_replicas(replicas)
                || replicas.on.len() > self.factor
                || !self.candidates_for_eviction(replicas).is_empty()
        })
    }

    /// The shards that need a new replica for which no node in the best zones is known to have room.
    pub fn waiting_for_space(&self) -> Vec<ShardId> {
        let waiting = self.shards.iter().filter(|(shard, replicas)| {
            if self.lacks_replicas(replicas) {
                return self.targets_for_missing(**shard).is_none();
            }
            let candidates = self.candidates_for_eviction(replicas);
            !replicas.stuck
                && !candidates.is_empty()
                && !candidates.iter().any(|node| self.accepts(**shard, *node))
        });
        waiting.map(|(shard, _)| *shard).collect()
    }

    /// The lost or drained node whose replica moves next.
    fn next_eviction(&self, replicas: &ShardReplicas) -> Option<NodeId> {
        let least = if replicas.moves() { NodeCapacity::Lost } else { NodeCapacity::Drained };
        replicas
            .on
            .iter()
            .copied()
            .filter(|node| self.room(*node) >= least)
            .max_by_key(|node| self.room(*node))
    }

    fn candidates_for_eviction(&self, replicas: &ShardReplicas) -> Vec<NodeId> {
        self.next_eviction(replicas).map(|from| self.candidates(&replicas.on, Some(from))).unwrap_or_default()
    }

    /// The number of zones with nodes that are not drained. A node without a zone counts as one.
    pub fn zones(&self) -> usize {
        let in_use = self.nodes.values().filter(|(_, capacity)| *capacity != NodeCapacity::Drained);
        in_use.map(|(site, _)| site.zone_key()).collect::<BTreeSet<_>>().len()
    }

    /// The replicated shards that have a quorum in one of several zones, and so fail with that zone.
    pub fn with_quorum_in_one_zone(&self) -> Vec<ShardId> {
        if self.zones() < 2 {
            return Vec::new();
        }

        let exposed = self.shards.iter().filter(|(_, ShardReplicas { on, .. })| {
            on.len() > 1 && on.iter().any(|node| (self.crowd(*node, on) + 1) * 2 > on.len())
        });
        exposed.map(|(shard, _)| *shard).collect()
    }

    /// The next changes that do not wait for quiet times, all of one shard: shards with the fewest copies left first.
    pub fn due(&self) -> Vec<ReplicaChange> {
        let alive = |copies: &ShardReplicas| {
            copies.on.iter().filter(|node| self.room(**node) != NodeCapacity::Lost).count()
        };
        // Mostly none: what follows looks at each closely.
        let may = |copies: &ShardReplicas| {
            let leaves = || copies.on.iter().any(|node| self.room(*node) >= NodeCapacity::Drained);
            !copies.stuck && (copies.on.len() > self.factor || leaves())
        };
        let mut shards: Vec<_> = self.shards.iter().filter(|(_, copies)| may(copies)).collect();
        if shards.is_empty() {
            return Vec::new();
        }
        shards.sort_by_cached_key(|(shard, copies)| (alive(copies), **shard));
        let loads = self.loads();
        let due = shards.into_iter().map(|(shard, copies)| self.due_of(*shard, copies, &loads));
        due.into_iter().find(|changes| !changes.is_empty()).unwrap_or_default()
    }

    fn due_of(&self, shard: ShardId, copies: &ShardReplicas, loads: &Loads) -> Vec<ReplicaChange> {
        let change = |from, to| ReplicaChange { shard, from: Some(from), to };
        if copies.on.len() > self.factor && !copies.moves() {
            let (mut on, mut gone) = (copies.on.clone(), Vec::new());
            while on.len() > self.factor.max(1) {
                let worst = on.iter().copied().max_by(|a, b| {
                    let key = |node: NodeId| (self.room(node), self.crowd(node, &on));
                    let load = |node: &NodeId| loads.get(node).copied().unwrap_or(0.0);
                    key(*a).cmp(&key(*b)).then(load(a).total_cmp(&load(b))).then(a.cmp(b))
                });
                let Some(worst) = worst else { break };
                on.remove(&worst);
                gone.push(change(worst, None));
            }
            return gone;
        }
        let Some(from) = self.next_eviction(copies) else { return Vec::new() };
        self.target(shard, from, loads).map(|to| change(from, Some(to))).into_iter().collect()
    }

    /// The next copy that moves for the sake of zones or balance; `None` when all is well. While a node is not open for lack of
    /// health nobody should ask.
    pub fn balancing(&self) -> Option<ReplicaChange> {
        self.apart().or_else(|| self.even())
    }

    /// A copy that shares a zone with another one and need not.
    fn apart(&self) -> Option<ReplicaChange> {
        let open = self.nodes.values().filter(|(_, room)| *room == NodeCapacity::Open);
        let zones = open.map(|(site, _)| site.zone_key()).collect::<BTreeSet<_>>().len();
        let loads = self.loads();
        let free = self.shards.iter().filter(|(_, copies)| !copies.moves() && !copies.stuck);
        free.into_iter().find_map(|(shard, copies)| {
            let from = copies.on.iter().copied().max_by_key(|node| self.crowd(*node, &copies.on))?;
            // Copies in as many zones as there are can be no further apart.
            let sites = copies.on.iter().filter_map(|node| self.nodes.get(node));
            if self.crowd(from, &copies.on) == 0
                || sites.map(|(site, _)| site.zone_key()).collect::<BTreeSet<_>>().len() >= zones
            {
                return None;
            }
            let (to, others) = (self.target(*shard, from, &loads)?, without(&copies.on, from));
            let better = self.crowd(to, &others) < self.crowd(from, &others);
            better.then_some(ReplicaChange { shard: *shard, from: Some(from), to: Some(to) })
        })
    }

    /// A copy that goes from a node with much to one with little.
    fn even(&self) -> Option<ReplicaChange> {
        let loads = self.loads();
        let is_open = |node: &NodeId| self.room(*node) == NodeCapacity::Open;
        let mut nodes: Vec<(NodeId, f64)> = loads.into_iter().filter(|(node, _)| is_open(node)).collect();
        nodes.sort_by(|a, b| a.1.total_cmp(&b.1).then(a.0.cmp(&b.0)));
        let slack = SLACK * nodes.iter().map(|(_, load)| load).sum::<f64>() / nodes.len().max(1) as f64;
        for (to, least) in &nodes {
            if !self.has_free_transfer(*to) {
                continue;
            }
            for (from, most) in nodes.iter().rev() {
                let apart = most - least;
                if apart <= slack {
                    break;
                }
                let may = self.shards.iter().filter(|(shard, copies)| {
                    let fits = copies.on.contains(from)
                        && !copies.on.contains(to)
                        && !(copies.moves() || copies.stuck)
                        && copies.weight + slack < apart
                        && self.accepts(**shard, *to);
                    let others = || without(&copies.on, *from);
                    fits && self.crowd(*to, &others()) <= self.crowd(*from, &others())
                });
                // The one that brings the two closest together.
                let off = |copies: &ShardReplicas| (apart / 2.0 - copies.weight).abs();
                let best = may.min_by(|(a, x), (b, y)| off(x).total_cmp(&off(y)).then(a.cmp(b)));
                if let Some((shard, _)) = best {
                    return Some(ReplicaChange { shard: *shard, from: Some(*from), to: Some(*to) });
                }
            }
        }
        None
    }

    /// As it is once `change` is under way; or once it is done, if `done`.
    pub fn apply(&mut self, change: &ReplicaChange, done: bool) {
        let Some(copies) = self.shards.get_mut(&change.shard) else { return };
        if let Some(space) = &mut self.space {
            if let Some(to) = change.to.filter(|to| !copies.leaving.contains(to)) {
                space.reserve(change.shard, to);
            }
            if let Some(from) = change.from.filter(|_| done) {
                space.release(change.shard, from);
            }
        }

        if let Some(from) = change.from {
            copies.on.remove(&from);
            copies.leaving.extend((!done).then_some(from));
        }
        copies.on.extend(change.to);
        copies.leaving.retain(|node| change.to != Some(*node));
        if let (Some(to), false) = (change.to, done) {
            *self.arriving.entry(to).or_default() += 1;
        }
    }

    /// The changes that may begin now, after which the layout is as they leave it: what is due, and, if it `balances` and all nodes
    /// are well, what load asks for.
    pub fn begin(&mut self, balances: bool) -> Vec<ReplicaChange> {
        let is_well = self.nodes.values().all(|(_, room)| *room != NodeCapacity::Closed);
        let mut begun = Vec::new();
        // As many as there are shards at most, since what moves is left alone; lost copies go once.
        for _ in 0..self.shards.len() * 2 {
            let mut next = self.due();
            if next.is_empty() && balances && is_well {
                next.extend(self.balancing());
            }
            if next.is_empty() {
                break;
            }
            next.iter().for_each(|change| self.apply(change, false));
            begun.extend(next);
        }
        begun
    }

    /// All changes that are to come, in order, as if each were done before the next one: what is due, then balance.
    pub fn plan(mut self) -> Vec<ReplicaChange> {
        self.at_once = usize::MAX;
        for (shard, copies) in &mut self.shards {
            if let Some(space) = &mut self.space {
                copies.leaving.iter().for_each(|node| space.release(*shard, *node));
            }
            copies.leaving.clear();
            copies.stuck = false;
        }
        let mut plan = Vec::new();
        // Each step ends something; the bound is for what nobody thought of.
        let most = self.shards.len() * self.nodes.len() + 1;
        while plan.len() < most {
            let mut next = self.due();
            if next.is_empty() {
                next.extend(self.balancing());
            }
            if next.is_empty() {
                break;
            }
            next.iter().for_each(|change| self.apply(change, true));
            plan.extend(next);
        }
        plan
    }

    /// Why `node` cannot be emptied, if it cannot. `fewer_zones` = copies may be in fewer zones afterwards.
    pub fn cannot_drain(&self, node: NodeId, fewer_zones: bool) -> Option<String> {
        let stay = |not: Option<NodeId>| {
            let stay = self
                .nodes
                .iter()
                .filter(move |(id, (_, room))| Some(**id) != not && *room < NodeCapacity::Drained);
            stay.map(|(_, (site, _))| site)
        };
        let (left, factor) = (stay(Some(node)).count(), self.factor);
        if left < factor.max(1) {
            return Some(format!(
                "each shard has {factor} replicas, which need {factor} nodes, and {left} would be left: add a node first, or \
                 lower the replication factor (isobar cluster settings replication-factor=N)"
            ));
        }
        let zones = |not| stay(not).map(Site::zone_key).collect::<BTreeSet<_>>().len().min(factor);
        let (before, after) = (zones(None), zones(Some(node)));
        (after < before && !fewer_zones).then(|| {
            format!(
                "the replicas of a shard are in {before} zones and would be in {after}: add a node in zone {:?} first, or allow \
                 this with --fewer-zones",
                self.nodes.get(&node).map_or("", |(site, _)| &site.zone)
            )
        })
    }
}

fn without(nodes: &BTreeSet<NodeId>, one: NodeId) -> BTreeSet<NodeId> {
    nodes.iter().copied().filter(|node| *node != one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::space::{HEADROOM, NodeSpace};

    /// Nodes 1, 2, … in these zones, and shards with `factor` copies each, spread as a new cluster spreads them.
    fn spread(zones: &[&str], weights: &[u64], factor: usize) -> Layout {
        let sites: Vec<Site> = (1..)
            .zip(zones)
            .map(|(node, zone)| Site { node: NodeId(node), zone: (*zone).to_owned() })
            .collect();
        let shards =
            (1..).zip(weights).map(|(shard, _)| (ShardId(shard), ShardReplicas::default())).collect();
        let empty = (1..).zip(weights).map(|(shard, _)| (ShardId(shard), Vec::new())).collect();
        let nodes = sites.iter().map(|site| (site.node, (site.clone(), NodeCapacity::Open))).collect();
        let mut layout = Layout { nodes, shards, factor, at_once: 2, ..Layout::default() };
        for (shard, node) in crate::replicas::missing_replicas(&sites, &empty, factor) {
            layout.apply(&ReplicaChange { shard, from: None, to: Some(node) }, true);
        }
        layout.weigh(&(1..).zip(weights).map(|(shard, bytes)| (ShardId(shard), (*bytes, *bytes))).collect());
        layout
    }

    fn join(layout: &mut Layout, node: u64, zone: &str) {
        let site = Site { node: NodeId(node), zone: zone.to_owned() };
        layout.nodes.insert(site.node, (site, NodeCapacity::Open));
    }

    fn after(layout: &Layout, plan: &[ReplicaChange]) -> Layout {
        let mut after = layout.clone();
        plan.iter().for_each(|change| after.apply(change, true));
        after
    }

    #[test]
    fn one_more_node_gets_its_share_and_little_else_moves() {
        for count in [3, 4, 7, 11_usize] {
            for seed in 0..4_u64 {
                // Some shards are five times as large as others.
                let weights: Vec<u64> = (0..64).map(|n| 100 + (n * 7919 + seed * 104_729) % 400).collect();
                let mut layout = spread(&vec![""; count], &weights, 3);
                // Balanced by weight first, as it would be by then.
                layout = after(&layout, &layout.clone().plan());
                assert_eq!(layout.clone().plan(), [], "it is at rest");
                join(&mut layout, 100, "");
                let plan = layout.clone().plan();
                let moved: f64 = plan.iter().map(|change| layout.shards[&change.shard].weight).sum();
                assert!(moved / 3.0 <= 1.2 / count as f64, "{count} nodes, seed {seed}: {moved}");
                let after = after(&layout, &plan);
                let mean = 3.0 / (count + 1) as f64;
                assert!(
                    after.loads().values().all(|load| (0.75 * mean..1.25 * mean).contains(load)),
                    "{after:?}"
                );
                assert_eq!(after.plan(), []);
            }
        }
    }

    #[test]
    fn the_shards_with_the_fewest_copies_come_first_and_nothing_moves_in_vain() {
        let mut layout = spread(&[""; 6], &[1; 12], 3);
        layout.nodes.get_mut(&NodeId(1)).unwrap().1 = NodeCapacity::Drained;
        layout.nodes.get_mut(&NodeId(2)).unwrap().1 = NodeCapacity::Lost;
        let lost =
            |layout: &Layout| layout.shards.values().filter(|copies| copies.on.contains(&NodeId(2))).count();
        let mut moves = 0;
        while lost(&layout) > 0 {
            let next = layout.due();
            assert!(next.len() == 1 && next[0].from == Some(NodeId(2)), "{next:?}");
            layout.apply(&next[0], true);
            moves += 1;
        }
        assert_eq!(moves, 6);
        let plan = layout.clone().plan();
        let after = after(&layout, &plan);
        assert!(
            after.shards.values().all(|copies| copies.on.len() == 3 && copies.on.iter().all(|n| n.0 > 2))
        );
        // With four left of which one is lost there is still a place; with three there is none.
        for (room, places) in [(NodeCapacity::Open, true), (NodeCapacity::Lost, false)] {
            let mut few = spread(&[""; 4], &[1], 3);
            let on = few.shards[&ShardId(1)].on.clone();
            few.nodes.get_mut(on.first().unwrap()).unwrap().1 = NodeCapacity::Lost;
            let spare = few.nodes.keys().copied().find(|node| !on.contains(node)).unwrap();
            few.nodes.get_mut(&spare).unwrap().1 = room;
            assert_eq!(!few.due().is_empty(), places);
        }
        // The node that was to get a copy is lost: another one gets it. Without a leader nobody does.
        let mut lost = spread(&[""; 5], &[1], 3);
        let on = lost.shards[&ShardId(1)].on.clone();
        lost.nodes.get_mut(on.first().unwrap()).unwrap().1 = NodeCapacity::Lost;
        let copies = lost.shards.get_mut(&ShardId(1)).unwrap();
        let back = NodeId(copies.on.last().unwrap().0 % 5 + 1);
        copies.leaving.insert(back);
        assert_eq!(lost.due()[0].to, Some(back), "who still has it keeps it");
        lost.shards.get_mut(&ShardId(1)).unwrap().stuck = true;
        assert_eq!(lost.due(), []);
    }

    #[test]
    fn no_node_gets_more_at_a_time_than_it_may() {
        let mut layout = spread(&[""; 3], &[1; 12], 3);
        join(&mut layout, 4, "");
        assert_eq!(layout.begin(false), []);
        assert_eq!(layout.begin(true).len(), 2);
        assert_eq!(layout.begin(true), []);
    }

    #[test]
    fn zones_come_before_load_and_too_many_copies_go_where_they_are_worth_least() {
        let mut layout = spread(&["a", "a", "b"], &[1; 6], 3);
        join(&mut layout, 4, "c");
        let apart = after(&layout, &layout.clone().plan());
        for copies in apart.shards.values() {
            assert!(copies.on.contains(&NodeId(3)) && copies.on.contains(&NodeId(4)), "{copies:?}");
        }
        layout.factor = 1;
        layout.nodes.get_mut(&NodeId(3)).unwrap().1 = NodeCapacity::Drained;
        let one = after(&layout, &layout.clone().plan());
        assert!(one.shards.values().all(|copies| copies.on.len() == 1 && !copies.on.contains(&NodeId(3))));
        assert!(one.loads().values().all(|load| *load < 0.51), "{one:?}");
    }

    const SIX: [&str; 6] = ["a", "b", "c", "a", "b", "c"];

    fn set_capacity(layout: &mut Layout, node: u64, capacity: NodeCapacity) {
        layout.nodes.get_mut(&NodeId(node)).unwrap().1 = capacity;
    }

    /// Gives every shard 100 bytes, and every node this disk and limit.
    fn with_sizes(layout: &Layout, capacity: u64, limit: Option<u64>) -> Layout {
        let empty = NodeSpace { used: 0, capacity, limit, headroom: HEADROOM };
        let mut space = Space {
            nodes: layout.nodes.keys().map(|node| (*node, empty)).collect(),
            shards: layout.shards.keys().map(|shard| (*shard, 100)).collect(),
        };
        for (shard, replicas) in &layout.shards {
            replicas.on.iter().for_each(|node| space.reserve(*shard, *node));
        }
        space.reduce_headroom_to_fullest_node();
        Layout { space: Some(space), ..layout.clone() }
    }

    #[test]
    fn a_move_waits_for_a_busy_or_closed_node_in_its_zone() {
        for capacity in [NodeCapacity::Drained, NodeCapacity::Lost] {
            let mut layout = spread(&SIX, &[1; 24], 3);
            set_capacity(&mut layout, 1, capacity);
            set_capacity(&mut layout, 4, NodeCapacity::Closed);
            assert_eq!(layout.begin(false), []);

            set_capacity(&mut layout, 4, NodeCapacity::Open);
            let targets: Vec<_> = layout.begin(false).iter().map(|change| change.to).collect();
            assert_eq!(targets, [Some(NodeId(4)); 2]);
            assert_eq!(layout.waiting_for_space(), []);
            assert_eq!(layout.with_quorum_in_one_zone(), []);
        }
    }

    #[test]
    fn repair_counts_moves_in_flight_and_keeps_headroom() {
        // Each node has 400 bytes.
        let mut layout = spread(&SIX, &[1; 8], 3);
        set_capacity(&mut layout, 3, NodeCapacity::Lost);
        set_capacity(&mut layout, 6, NodeCapacity::Lost);

        for (capacity, limit, moves) in
            [(9000, Some(500), 0), (9000, Some(600), 4), (520, None, 0), (600, None, 4), (9000, None, 8)]
        {
            let mut layout = with_sizes(&layout, capacity, limit);
            assert_eq!(layout.begin(true).len(), moves, "{capacity} {limit:?}");
            assert_eq!(layout.waiting_for_space().len(), 8 - moves);
            assert_eq!(layout.with_quorum_in_one_zone().len(), moves);
        }
    }

    #[test]
    fn unknown_sizes_are_no_room() {
        let mut layout = spread(&SIX, &[1; 8], 3);
        set_capacity(&mut layout, 1, NodeCapacity::Lost);
        let Space { nodes, shards } = with_sizes(&layout, 9000, None).space.unwrap();

        for space in [Space { nodes, ..Space::default() }, Space { shards, ..Space::default() }] {
            layout.space = Some(space);
            assert_eq!(layout.begin(true), []);
            assert_eq!(layout.waiting_for_space().len(), 4);
        }
    }

    #[test]
    fn a_cluster_at_its_limit_fills_an_empty_node() {
        let mut layout = spread(&SIX[..3], &[1; 8], 3);
        join(&mut layout, 4, "a");
        assert_eq!(with_sizes(&layout, 1000, Some(801)).plan().len(), 4);

        set_capacity(&mut layout, 1, NodeCapacity::Drained);
        assert_eq!(with_sizes(&layout, 1000, Some(801)).plan().len(), 8);
    }

    #[test]
    fn a_higher_replication_factor_waits_for_space() {
        let layout = Layout { factor: 3, ..spread(&SIX[..3], &[1; 6], 1) };
        assert_eq!(with_sizes(&layout, 9000, None).add_missing().len(), 12);

        let mut layout = with_sizes(&layout, 9000, Some(500));
        assert_eq!(layout.add_missing().len(), 6);
        assert_eq!(layout.waiting_for_space().len(), 3);
    }

    #[test]
    fn what_cannot_be_emptied_is_told_why() {
        let layout = spread(&["a", "b", "c", "c"], &[1; 4], 3);
        assert!(layout.cannot_drain(NodeId(1), false).unwrap().contains("in 3 zones and would be in 2"));
        assert_eq!(layout.cannot_drain(NodeId(1), true), None);
        assert_eq!(layout.cannot_drain(NodeId(4), false), None);
        let three = spread(&[""; 3], &[1], 3);
        assert!(
            three
                .cannot_drain(NodeId(1), true)
                .unwrap()
                .contains("3 replicas, which need 3 nodes, and 2 would be left")
        );
    }
}
