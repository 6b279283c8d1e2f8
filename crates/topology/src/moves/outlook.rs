//! Predicts what the loss of nodes would do to a layout, and where new nodes would help.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeId;

use super::{Layout, NodeCapacity};

/// The effect of losing a set of nodes for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LossOutcome {
    /// All their replicas can be rebuilt on the other nodes.
    Repaired,
    /// Every shard keeps its quorum, but there are too few nodes or too little room for a repair.
    Degraded,
    /// A shard loses its quorum.
    QuorumLost,
}

impl Layout {
    /// Returns what happens if the nodes `lost` fail, in addition to those that are down.
    pub fn outcome_of_losing(&self, lost: &BTreeSet<NodeId>) -> LossOutcome {
        let mut after = self.clone();
        for (_, (_, capacity)) in after
            .nodes
            .iter_mut()
            .filter(|(node, _)| lost.contains(node))
        {
            *capacity = NodeCapacity::Lost;
        }
        let is_up = |node: &&NodeId| {
            !matches!(
                after.node_capacity(**node),
                NodeCapacity::Closed | NodeCapacity::Lost
            )
        };
        if (after.shards.values())
            .any(|it| it.nodes.iter().filter(is_up).count() * 2 <= it.nodes.len())
        {
            return LossOutcome::QuorumLost;
        }

        after.apply_all_replica_changes(false);
        match after.shards.values().all(|it| it.nodes.is_disjoint(lost)) {
            true => LossOutcome::Repaired,
            false => LossOutcome::Degraded,
        }
    }

    /// Returns the nodes in use by zone. Those without a zone have the empty name.
    pub fn nodes_by_zone(&self) -> BTreeMap<&str, BTreeSet<NodeId>> {
        let mut zones = BTreeMap::<_, BTreeSet<_>>::new();
        for (site, _) in self
            .nodes
            .values()
            .filter(|(_, it)| *it < NodeCapacity::Drained)
        {
            zones
                .entry(site.zone.as_str())
                .or_default()
                .insert(site.node);
        }
        zones
    }

    /// Returns the zones that each need one more node to relieve `fullest` and the nodes that would
    /// be as full. Returns none if the zone of a new node does not matter.
    pub fn zones_to_extend(&self, fullest: NodeId) -> Vec<&str> {
        let zones = self.nodes_by_zone();
        // With more zones than replicas, a shard can leave a zone.
        if zones.contains_key("") || !(2..=self.replication_factor).contains(&zones.len()) {
            return Vec::new();
        }
        let size = zones
            .values()
            .find(|it| it.contains(&fullest))
            .map_or(usize::MAX, BTreeSet::len);
        let small = zones.iter().filter(|(_, nodes)| nodes.len() <= size);
        small.map(|(zone, _)| *zone).collect()
    }
}
