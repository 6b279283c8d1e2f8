//! Decides whether a node has room for another replica.
//!
//! A node that exceeds the size limit deletes history in the whole cluster, so placement must never take it there.

use std::collections::BTreeMap;

use model::{NodeId, ShardId};

/// The share of the size limit that moves leave unused, for growth and for samples that are not flushed yet. The same share
/// of a node's data stays free on its disk, for compaction.
pub const HEADROOM: f64 = 0.1;

/// The space of one node, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct NodeSpace {
    /// The size of its replicas, including those that are arriving or leaving.
    pub used: u64,
    /// The data that its disk can hold: what it has now, plus the free space.
    pub capacity: u64,
    /// Its size limit, if there is one.
    pub limit: Option<u64>,
    /// The share of the limit that moves leave unused.
    pub headroom: f64,
}

impl NodeSpace {
    /// Whether `bytes` more fit on the disk and within the limit.
    pub fn fits(&self, bytes: u64) -> bool {
        let after = self.used.saturating_add(bytes) as f64;
        let within_limit = |limit: u64| after <= (limit as f64 * (1.0 - self.headroom)).round();

        after * (1.0 + HEADROOM) <= self.capacity as f64 && self.limit.is_none_or(within_limit)
    }
}

/// The known sizes of a cluster. A node that is missing has no room, and a shard that is missing fits nowhere.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Space {
    /// The space of each node.
    pub nodes: BTreeMap<NodeId, NodeSpace>,
    /// The size of one replica of each shard, in bytes.
    pub shards: BTreeMap<ShardId, u64>,
}

impl Space {
    /// Whether `node` has room for a replica of `shard`.
    pub fn fits(&self, shard: ShardId, node: NodeId) -> bool {
        self.nodes.get(&node).zip(self.shards.get(&shard)).is_some_and(|(space, bytes)| space.fits(*bytes))
    }

    /// Lets every node become as full as the fullest one is, up to the limit. That brings no deletion closer, and a cluster
    /// that is bounded by size could not fill an empty node otherwise.
    pub fn reduce_headroom_to_fullest_node(&mut self) {
        let shares = self.nodes.values().filter_map(|space| Some(space.used as f64 / space.limit? as f64));
        let unused = 1.0 - shares.fold(0.0, f64::max).min(1.0);

        for space in self.nodes.values_mut() {
            space.headroom = space.headroom.min(unused);
        }
    }

    pub(crate) fn reserve(&mut self, shard: ShardId, node: NodeId) {
        if let Some((space, bytes)) = self.nodes.get_mut(&node).zip(self.shards.get(&shard)) {
            space.used = space.used.saturating_add(*bytes);
        }
    }

    pub(crate) fn release(&mut self, shard: ShardId, node: NodeId) {
        if let Some((space, bytes)) = self.nodes.get_mut(&node).zip(self.shards.get(&shard)) {
            space.used = space.used.saturating_sub(*bytes);
        }
    }
}
