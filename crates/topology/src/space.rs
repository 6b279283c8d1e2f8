//! Decides whether a node has space for another replica.
//!
//! A node that exceeds the size limit deletes history in the whole cluster, so placement must never
//! push a node over that limit. Memory is described by the same types: a node above its memory limit
//! stops the new series of all tenants.

use std::collections::BTreeMap;

use model::{NodeId, ShardId};

/// The minimum fraction of a node's size limit that replica moves leave unused, for growth and for
/// samples that are not flushed yet. The same fraction of a node's data size is kept free on its
/// disk, for compaction.
pub const HEADROOM: f64 = 0.1;

/// Returns the fraction of the size limit that replica moves leave unused, given the retention
/// period `retention_ms` (0 = unlimited). Only whole days expire, so the data grows by one day's
/// worth before any is deleted.
pub fn unused_disk_fraction_for_retention(retention_ms: i64) -> f64 {
    const DAY_MS: f64 = 86_400_000.0;
    if retention_ms == 0 {
        return HEADROOM;
    }
    HEADROOM.max(DAY_MS / (DAY_MS.max(retention_ms as f64) + DAY_MS))
}

/// The disk usage, capacity and size limit of one node, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct NodeSpace {
    /// The size of the node's replicas, including those that are arriving or leaving.
    pub used: u64,
    /// The amount of data that the node's disk can hold: its current data plus the free space.
    pub capacity: u64,
    /// The node's size limit (`retention-size`) in bytes, if it has one.
    pub limit: Option<u64>,
    /// The fraction of the size limit that replica moves must leave unused.
    pub headroom: f64,
}

impl NodeSpace {
    /// Describes a node that uses `used` bytes of its memory limit.
    pub fn of_memory(used: u64, limit: u64) -> Self {
        Self {
            used,
            capacity: u64::MAX,
            limit: Some(limit),
            headroom: HEADROOM,
        }
    }

    /// Whether `bytes` additional bytes fit on the disk and within the size limit.
    pub fn has_space_for(&self, bytes: u64) -> bool {
        let used_after = self.used.saturating_add(bytes) as f64;
        let within_limit =
            |limit: u64| used_after <= (limit as f64 * (1.0 - self.headroom)).round();

        used_after * (1.0 + HEADROOM) <= self.capacity as f64 && self.limit.is_none_or(within_limit)
    }
}

/// The known node and shard sizes of a cluster. An unlisted node has no space, and an unlisted
/// shard fits on no node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Space {
    /// The disk usage, capacity and size limit of each node.
    pub nodes: BTreeMap<NodeId, NodeSpace>,
    /// The size of one replica of each shard, in bytes.
    pub shards: BTreeMap<ShardId, u64>,
}

impl Space {
    /// Whether `node` has space for a replica of `shard`.
    pub fn replica_fits(&self, shard: ShardId, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .zip(self.shards.get(&shard))
            .is_some_and(|(space, bytes)| space.has_space_for(*bytes))
    }

    /// Lets replica moves fill every node as far as the fullest node is filled, up to the size
    /// limit. Size-based retention follows the fullest node, so nothing is deleted earlier. Without
    /// this, a cluster at its size limit could not move replicas to an empty node.
    pub fn allow_nodes_to_match_fullest_node(&mut self) {
        let shares = self
            .nodes
            .values()
            .filter_map(|space| Some(space.used as f64 / space.limit? as f64));
        let unused = 1.0 - shares.fold(0.0, f64::max).min(1.0);

        for space in self.nodes.values_mut() {
            space.headroom = space.headroom.min(unused);
        }
    }

    /// Returns how many bytes of replicas a node with the size limit `limit` may take over from a
    /// lost node. The result exceeds `limit` if another node is estimated to exceed its own limit
    /// by the same factor. That is safe: size-based retention follows the fullest node, so an
    /// equally full one causes no further deletion.
    pub fn size_limit_for_replacement_node(&self, limit: u64) -> u64 {
        let scaled_usage = |space: &NodeSpace| {
            let scaled =
                (u128::from(space.used) * u128::from(limit)).checked_div(space.limit?.into())?;
            u64::try_from(scaled).ok()
        };
        self.nodes
            .values()
            .filter_map(scaled_usage)
            .fold(limit, u64::max)
    }

    pub(crate) fn reserve_replica_space(&mut self, shard: ShardId, node: NodeId) {
        if let Some((space, bytes)) = self.nodes.get_mut(&node).zip(self.shards.get(&shard)) {
            space.used = space.used.saturating_add(*bytes);
        }
    }

    pub(crate) fn release_replica_space(&mut self, shard: ShardId, node: NodeId) {
        if let Some((space, bytes)) = self.nodes.get_mut(&node).zip(self.shards.get(&shard)) {
            space.used = space.used.saturating_sub(*bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_retention_reserves_disk_space_for_a_whole_day_of_samples() {
        let days = |days: i64| unused_disk_fraction_for_retention(days * 86_400_000);
        assert_eq!(
            [days(0), days(15), days(3), days(1)],
            [HEADROOM, HEADROOM, 0.25, 0.5]
        );
    }

    #[test]
    fn replacement_node_may_exceed_its_size_limit_only_as_much_as_another_node() {
        let with_node = |used, limit| {
            let node = NodeSpace {
                used,
                limit,
                ..NodeSpace::default()
            };
            Space {
                nodes: [(NodeId(1), node)].into(),
                ..Space::default()
            }
        };

        assert_eq!(
            with_node(700, Some(1000)).size_limit_for_replacement_node(1000),
            1000
        );
        assert_eq!(
            with_node(1030, Some(1000)).size_limit_for_replacement_node(1000),
            1030
        );
        assert_eq!(
            with_node(1030, Some(1000)).size_limit_for_replacement_node(500),
            515
        );
        assert_eq!(
            with_node(1030, None).size_limit_for_replacement_node(500),
            500
        );
    }
}
