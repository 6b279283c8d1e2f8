//! The hash ring from which each bucket of scrape targets takes its order of preference among the
//! scrapers.

use hashring::HashRing;
use model::NodeId;

/// The number of points of each node on the ring. Shares vary by about 3 % with this many.
const POINTS_PER_NODE: usize = 1024;

/// A point on the ring.
#[derive(Clone, Copy, Debug)]
struct Point {
    node: NodeId,
    /// The node's index times [`POINTS_PER_NODE`], plus the point's number.
    index: usize,
}

impl std::hash::Hash for Point {
    // A point's position must depend neither on the other nodes nor on the machine's byte order.
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        state.write(&self.node.0.to_le_bytes());
        state.write(&((self.index % POINTS_PER_NODE) as u64).to_le_bytes());
    }
}

/// A hash ring of scrapers, which are identified by their index in the list given to `new`.
pub(crate) struct Ring {
    ring: HashRing<Point>,
    /// The nodes of all points in ring order. `HashRing::get_with_replicas` would copy the whole
    /// ring for each bucket.
    clockwise: Vec<usize>,
    /// The position of each point in `clockwise`, by [`Point::index`].
    positions: Vec<usize>,
}

impl Ring {
    pub(crate) fn new(nodes: &[NodeId]) -> Self {
        let point = |index| Point {
            node: nodes[index / POINTS_PER_NODE],
            index,
        };
        let mut ring = HashRing::new();
        ring.batch_add((0..nodes.len() * POINTS_PER_NODE).map(point).collect());

        let mut clockwise = Vec::with_capacity(ring.len());
        let mut positions = vec![0; ring.len()];
        for point in ring.clone() {
            positions[point.index] = clockwise.len();
            clockwise.push(point.index / POINTS_PER_NODE);
        }
        Self {
            ring,
            clockwise,
            positions,
        }
    }

    /// Returns every node once, in the order in which they follow `bucket` on the ring.
    pub(crate) fn nodes_by_preference(&self, bucket: usize) -> impl Iterator<Item = usize> {
        let first = self.ring.get(&(bucket as u64).to_le());
        let (before, after) = self
            .clockwise
            .split_at(first.map_or(0, |point| self.positions[point.index]));
        let nodes = self.clockwise.len() / POINTS_PER_NODE;
        let mut is_listed = vec![false; nodes];
        after
            .iter()
            .chain(before)
            .copied()
            .filter(move |node| !std::mem::replace(&mut is_listed[*node], true))
            .take(nodes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::buckets::BUCKETS;

    #[test]
    fn order_of_preference_is_pinned() {
        let ring = Ring::new(&[1, 2, 3, u64::MAX].map(NodeId));
        let order = |bucket| ring.nodes_by_preference(bucket).collect::<Vec<_>>();
        assert_eq!(
            [0, 1, 4095].map(order),
            [[1, 0, 3, 2], [1, 0, 2, 3], [2, 0, 1, 3]]
        );
        let digest = (0..BUCKETS).flat_map(order).fold(0u32, |sum, node| {
            sum.wrapping_mul(31).wrapping_add(node as u32)
        });
        assert_eq!(digest, 2_468_096_400);
    }
}
