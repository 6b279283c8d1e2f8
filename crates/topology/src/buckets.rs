//! Assigns scrape targets to scrapers. Targets are grouped into buckets, and buckets are assigned
//! by a consistent hash that is weighted, bounded and sticky.
//!
//! A target's bucket is the top bits of its placement key, so the writes for a bucket go to one or
//! two shards. Each bucket prefers the scrapers in their order on a hash ring, and keeps its current
//! owner where possible:
//!
//! - when a scraper leaves, only its buckets move;
//! - a new scraper gets the buckets that prefer it, which is an even share;
//! - then a scraper with more than [`MAX_LOAD_PERCENT`] percent of the mean load sheds as few
//!   buckets as necessary.

use std::cell::LazyCell;
use std::cmp::Reverse;

use model::NodeId;

use crate::ring::Ring;

/// The number of hash buckets into which scrape targets are grouped for assignment to nodes.
pub const BUCKETS: usize = 4096;

/// The maximum scrape load of a node, in percent of the mean. It can be exceeded because a bucket
/// of targets cannot be split between nodes.
pub const MAX_LOAD_PERCENT: u64 = 115;

/// The sum to which the loads of all buckets are scaled to give their weights. It is large enough
/// that idle buckets, which weigh 1, are negligible.
const TOTAL_WEIGHT: u128 = BUCKETS as u128 * 100;

/// Returns the bucket of scrape targets that the placement key `key` (a hash of the labels) falls
/// into.
pub fn scrape_target_bucket_of_placement_key(key: u64) -> u16 {
    (key >> 52) as u16
}

/// Returns the rendezvous hash of a bucket of scrape targets and `node`.
fn rendezvous_score(bucket: usize, node: NodeId) -> (u64, NodeId) {
    // Mix the bucket and the node id with the output function of splitmix64.
    let mut mixed = (bucket as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ node.0;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (mixed ^ (mixed >> 31), node)
}

/// Returns the node with the highest rendezvous hash for a bucket of scrape targets, or `None` if
/// `nodes` is empty. It scrapes the jobs that the bucket's owner lacks. Every node computes this
/// itself, so it must be the same in all versions.
pub fn preferred_scraper_for_target_bucket(bucket: u16, nodes: &[NodeId]) -> Option<NodeId> {
    nodes
        .iter()
        .copied()
        .max_by_key(|node| rendezvous_score(usize::from(bucket), *node))
}

/// Returns the node that scrapes each bucket of targets, given the previous owners (initially
/// empty) and the scrape load of each bucket in any unit. A missing load counts as zero. Returns an
/// empty list if `nodes` is empty.
pub fn assign_target_buckets_to_nodes(
    previous_owners: &[NodeId],
    nodes: &[NodeId],
    loads: &[u64],
) -> Vec<NodeId> {
    if nodes.is_empty() {
        return Vec::new();
    }

    let mut assignment = Assignment::new(nodes, loads);
    let is_new: Vec<bool> = nodes
        .iter()
        .map(|node| !previous_owners.contains(node))
        .collect();
    // Most calls find the same nodes as before, and need no ring.
    let ring = LazyCell::new(|| Ring::new(nodes));
    let has_new_nodes = is_new.contains(&true);
    let mut unassigned = Vec::new();
    for bucket in 0..BUCKETS {
        let new_owner = has_new_nodes
            .then(|| ring.nodes_by_preference(bucket).next())
            .flatten()
            .filter(|preferred| is_new[*preferred]);
        let owner = previous_owners
            .get(bucket)
            .and_then(|owner| nodes.iter().position(|node| node == owner));
        match new_owner.or(owner) {
            Some(owner) => assignment.assign_target_bucket(bucket, owner),
            None => unassigned.push(bucket),
        }
    }

    // Assign the most heavily loaded target buckets first, while every node still has spare
    // capacity.
    unassigned.sort_by_key(|bucket| Reverse(assignment.weights[*bucket]));
    for bucket in unassigned {
        let has_capacity = |node: &usize| {
            assignment.node_weights[*node] + assignment.weights[bucket] <= assignment.max_weight
        };
        let node = ring
            .nodes_by_preference(bucket)
            .find(has_capacity)
            .unwrap_or_else(|| assignment.least_loaded_node());
        assignment.assign_target_bucket(bucket, node);
    }

    assignment.rebalance_target_buckets();
    assignment
        .owners
        .iter()
        .map(|owner| nodes[*owner])
        .collect()
}

/// An assignment of scrape target buckets to nodes that is being computed. Owners are indexes into
/// the list of nodes.
struct Assignment {
    weights: Vec<u64>,
    owners: Vec<usize>,
    /// For each node, the total weight (scaled scrape load) of the target buckets assigned to it.
    node_weights: Vec<u64>,
    mean_weight: u64,
    max_weight: u64,
}

impl Assignment {
    fn new(nodes: &[NodeId], loads: &[u64]) -> Self {
        let total_load: u128 = loads
            .iter()
            .take(BUCKETS)
            .map(|load| u128::from(*load))
            .sum();
        let load = |bucket: usize| u128::from(loads.get(bucket).copied().unwrap_or(0));
        let weight = |bucket| {
            1 + (load(bucket) * TOTAL_WEIGHT)
                .checked_div(total_load)
                .unwrap_or(0) as u64
        };
        let weights: Vec<u64> = (0..BUCKETS).map(weight).collect();
        let mean = weights.iter().sum::<u64>() / nodes.len() as u64;

        Self {
            weights,
            owners: vec![0; BUCKETS],
            node_weights: vec![0; nodes.len()],
            mean_weight: mean,
            max_weight: mean * MAX_LOAD_PERCENT / 100,
        }
    }

    fn assign_target_bucket(&mut self, bucket: usize, node: usize) {
        self.owners[bucket] = node;
        self.node_weights[node] += self.weights[bucket];
    }

    fn least_loaded_node(&self) -> usize {
        (0..self.node_weights.len())
            .min_by_key(|node| (self.node_weights[*node], *node))
            .unwrap_or(0)
    }

    /// Moves buckets from the most to the least loaded node while the former exceeds `max_weight`
    /// and a move narrows the gap.
    fn rebalance_target_buckets(&mut self) {
        loop {
            let from = (0..self.node_weights.len())
                .max_by_key(|node| (self.node_weights[*node], *node))
                .unwrap_or(0);
            let to = self.least_loaded_node();
            let gap = self.node_weights[from] - self.node_weights[to];
            if self.node_weights[from] <= self.max_weight {
                return;
            }

            let gain =
                |bucket: usize| self.weights[bucket].min(gap.saturating_sub(self.weights[bucket]));
            let owned = (0..BUCKETS).filter(|bucket| self.owners[*bucket] == from);
            let best = owned.max_by_key(|bucket| (gain(*bucket), Reverse(*bucket)));
            // Stop rebalancing if even the best move of a target bucket barely narrows the load gap
            // between the two nodes; otherwise empty buckets would be moved for no benefit.
            let Some(bucket) = best.filter(|bucket| gain(*bucket) > self.mean_weight / 2000) else {
                return;
            };
            self.node_weights[from] -= self.weights[bucket];
            self.assign_target_bucket(bucket, to);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scrambled_node_ids(ids: std::ops::Range<u64>) -> Vec<NodeId> {
        // Scramble the ids, because real node ids are random.
        ids.map(|id| NodeId((id + 1).wrapping_mul(0xd134_2543_de82_ef95)))
            .collect()
    }

    fn moved_load_fraction(before: &[NodeId], after: &[NodeId], loads: &[u64]) -> f64 {
        let moved_buckets = (0..BUCKETS).filter(|index| before[*index] != after[*index]);
        moved_buckets.map(|index| loads[index]).sum::<u64>() as f64
            / loads.iter().sum::<u64>() as f64
    }

    /// Returns the highest load of any node, as a multiple of the mean.
    fn max_node_load_relative_to_mean(owners: &[NodeId], nodes: &[NodeId], loads: &[u64]) -> f64 {
        let node_load = |node: &NodeId| {
            (0..BUCKETS)
                .filter(|index| owners[*index] == *node)
                .map(|index| loads[index])
                .sum::<u64>()
        };
        let total: u64 = loads.iter().sum();
        nodes.iter().map(node_load).max().unwrap_or(0) as f64 * nodes.len() as f64 / total as f64
    }

    /// Returns the bucket loads of `targets` equally heavy targets in pseudo-random buckets.
    fn random_target_bucket_loads(targets: u64) -> Vec<u64> {
        let mut loads = vec![0; BUCKETS];
        for target in 0..targets {
            let key = (target + 7).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            loads[usize::from(scrape_target_bucket_of_placement_key(key ^ key << 31))] += 500;
        }
        loads
    }

    #[test]
    fn scrape_load_is_bounded_and_adding_or_removing_a_node_moves_only_its_share() {
        for targets in [100, 1000, 10_000] {
            let loads = random_target_bucket_loads(targets);
            for n in [1, 2, 3, 4, 7, 12] {
                let few = scrambled_node_ids(0..n);
                let more = scrambled_node_ids(0..n + 1);
                let before = assign_target_buckets_to_nodes(&[], &few, &loads);
                let grown = assign_target_buckets_to_nodes(&before, &more, &loads);
                let shrunk = assign_target_buckets_to_nodes(&grown, &few, &loads);

                for (owners, nodes) in [(&before, &few), (&grown, &more), (&shrunk, &few)] {
                    // Allow one target above the load bound, because a single target cannot be
                    // split between nodes.
                    let bound = 1.16 + nodes.len() as f64 / targets as f64;
                    let max_load = max_node_load_relative_to_mean(owners, nodes, &loads);
                    assert!(
                        max_load <= bound,
                        "{targets} targets, {} nodes: {max_load}",
                        nodes.len()
                    );
                }

                let even_share = 1.0 / (n + 1) as f64;
                for share in [
                    moved_load_fraction(&before, &grown, &loads),
                    moved_load_fraction(&grown, &shrunk, &loads),
                ] {
                    assert!(
                        share < even_share * 1.5 + 0.05,
                        "{targets} targets, {n} nodes plus one: {share} moved"
                    );
                }
                assert_eq!(
                    assign_target_buckets_to_nodes(&before, &few, &loads),
                    before,
                    "nothing moves without a reason"
                );
            }
        }
    }

    #[test]
    fn fallback_is_pinned_and_an_assignment_made_without_the_ring_is_kept() {
        let nodes = [1, 2, 3].map(NodeId);
        let owners: Vec<NodeId> = (0..BUCKETS as u16)
            .filter_map(|bucket| preferred_scraper_for_target_bucket(bucket, &nodes))
            .collect();
        let digest = owners.iter().fold(0u32, |sum, node| {
            sum.wrapping_mul(31).wrapping_add(node.0 as u32)
        });
        assert_eq!(digest, 405_745_793);
        let loads = random_target_bucket_loads(3000);
        assert_eq!(
            assign_target_buckets_to_nodes(&owners, &nodes, &loads),
            owners
        );
    }

    #[test]
    fn few_scrape_targets_are_divided_among_nodes_as_evenly_as_possible() {
        for targets in [3, 10, 12] {
            let loads = random_target_bucket_loads(targets);
            let three = scrambled_node_ids(0..3);
            let owners = assign_target_buckets_to_nodes(&[], &three, &loads);
            let target_count = |node| {
                (0..BUCKETS)
                    .filter(|index| owners[*index] == node)
                    .map(|index| loads[index] / 500)
                    .sum::<u64>()
            };
            let counts: Vec<u64> = three.iter().map(|node| target_count(*node)).collect();
            assert_eq!(counts.iter().sum::<u64>(), targets);
            assert!(
                counts.iter().all(|count| count.abs_diff(targets / 3) <= 1),
                "{counts:?}"
            );
        }
        assert_eq!(assign_target_buckets_to_nodes(&[], &[], &[]), []);
    }

    #[test]
    fn scrape_load_change_moves_only_necessary_target_buckets() {
        let three = scrambled_node_ids(0..3);
        let mut loads = random_target_bucket_loads(3000);
        let before = assign_target_buckets_to_nodes(&[], &three, &loads);

        // One node's scrape load grows by a tenth, which is within the allowed imbalance, so no
        // target moves.
        let mut heavier = loads.clone();
        (0..BUCKETS)
            .filter(|index| before[*index] == three[0])
            .for_each(|index| heavier[index] += heavier[index] / 10);
        assert_eq!(
            assign_target_buckets_to_nodes(&before, &three, &heavier),
            before
        );

        (0..BUCKETS)
            .filter(|index| before[*index] == three[0])
            .for_each(|index| loads[index] *= 2);
        let after = assign_target_buckets_to_nodes(&before, &three, &loads);
        assert!(max_node_load_relative_to_mean(&after, &three, &loads) <= 1.16);
        assert!(moved_load_fraction(&before, &after, &loads) < 0.2);

        for bucket in 0..BUCKETS as u16 {
            assert_eq!(preferred_scraper_for_target_bucket(bucket, &[]), None);
        }
    }
}
