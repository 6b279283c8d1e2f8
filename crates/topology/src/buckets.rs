//! Which scraper has which targets: these are in buckets, and buckets are given to scrapers by a consistent hash that is
//! weighted, bounded and sticky.
//!
//! A target's bucket is the top of its placement key, so that the writes of a bucket's owner go to one shard
//! or two. Each bucket prefers one scraper, by a hash of both (rendezvous hashing), and stays where it is
//! while it can:
//!
//! - a scraper that is gone gives up its buckets, and only those move;
//! - a new one gets those that prefer it, its even share;
//! - then a scraper with more than [`MOST`] percent of the mean gives some away, as few as will do.

use std::cmp::Reverse;

use model::NodeId;

/// How many buckets there are.
pub const BUCKETS: usize = 4096;

/// What a scraper may have of the load, in percent of the mean, as far as whole buckets allow.
pub const MOST: u64 = 115;

/// What all load together weighs: enough that buckets without any, which weigh 1, hardly count beside it.
const ALL: u128 = BUCKETS as u128 * 100;

/// The bucket of the placement key `key`.
pub fn bucket(key: u64) -> u16 {
    (key >> 52) as u16
}

/// How much `bucket` prefers `node`: the highest one wins.
fn preference(bucket: usize, node: NodeId) -> (u64, NodeId) {
    // The last step of splitmix64.
    let mut mixed = (bucket as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ node.0;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (mixed ^ (mixed >> 31), node)
}

/// Which of `nodes` the bucket prefers.
pub fn preferred(bucket: u16, nodes: &[NodeId]) -> Option<NodeId> {
    nodes.iter().copied().max_by_key(|node| preference(usize::from(bucket), *node))
}

/// The owner of each bucket, given those before (none at first) and what each bucket costs, in any unit; a missing one
/// costs nothing. Nobody owns anything when there are no `nodes`.
pub fn assign(before: &[NodeId], nodes: &[NodeId], loads: &[u64]) -> Vec<NodeId> {
    if nodes.is_empty() {
        return Vec::new();
    }
    let mut shares = Shares::new(nodes, loads);
    let is_new: Vec<bool> = nodes.iter().map(|node| !before.contains(node)).collect();
    let mut left = Vec::new();
    for bucket in 0..BUCKETS {
        let first = shares.by_preference(bucket)[0];
        let owner = before.get(bucket).and_then(|owner| nodes.iter().position(|node| node == owner));
        match owner {
            _ if is_new[first] => shares.give(bucket, first),
            Some(owner) => shares.give(bucket, owner),
            None => left.push(bucket),
        }
    }
    // The heavy ones first, while there is room everywhere.
    left.sort_by_key(|bucket| Reverse(shares.weights[*bucket]));
    for bucket in left {
        let order = shares.by_preference(bucket);
        let has_room = |node: &&usize| shares.sums[**node] + shares.weights[bucket] <= shares.most;
        let node = order.iter().find(has_room).copied().unwrap_or_else(|| shares.least());
        shares.give(bucket, node);
    }
    shares.level();
    shares.owners.iter().map(|owner| nodes[*owner]).collect()
}

/// Buckets on their way to owners, which are positions in `nodes`.
struct Shares<'a> {
    nodes: &'a [NodeId],
    weights: Vec<u64>,
    owners: Vec<usize>,
    /// What each node has.
    sums: Vec<u64>,
    mean: u64,
    most: u64,
}

impl<'a> Shares<'a> {
    fn new(nodes: &'a [NodeId], loads: &[u64]) -> Self {
        let all: u128 = loads.iter().take(BUCKETS).map(|load| u128::from(*load)).sum();
        let load = |bucket: usize| u128::from(loads.get(bucket).copied().unwrap_or(0));
        let weight = |bucket| 1 + (load(bucket) * ALL).checked_div(all).unwrap_or(0) as u64;
        let weights: Vec<u64> = (0..BUCKETS).map(weight).collect();
        let mean = weights.iter().sum::<u64>() / nodes.len() as u64;
        Self {
            nodes,
            weights,
            owners: vec![0; BUCKETS],
            sums: vec![0; nodes.len()],
            mean,
            most: mean * MOST / 100,
        }
    }

    fn by_preference(&self, bucket: usize) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.nodes.len()).collect();
        order.sort_by_key(|node| Reverse(preference(bucket, self.nodes[*node])));
        order
    }

    fn give(&mut self, bucket: usize, node: usize) {
        self.owners[bucket] = node;
        self.sums[node] += self.weights[bucket];
    }

    fn least(&self) -> usize {
        (0..self.sums.len()).min_by_key(|node| (self.sums[*node], *node)).unwrap_or(0)
    }

    /// Has who has too much give to who has least, for as long as that brings them closer to each other.
    fn level(&mut self) {
        loop {
            let from = (0..self.sums.len()).max_by_key(|node| (self.sums[*node], *node)).unwrap_or(0);
            let to = self.least();
            let apart = self.sums[from] - self.sums[to];
            if self.sums[from] <= self.most {
                return;
            }
            let gain = |bucket: usize| self.weights[bucket].min(apart.saturating_sub(self.weights[bucket]));
            let owned = (0..BUCKETS).filter(|bucket| self.owners[*bucket] == from);
            let best = owned.max_by_key(|bucket| (gain(*bucket), Reverse(*bucket)));
            // Where whole buckets cannot be divided better, moving empty ones is of no use.
            let Some(bucket) = best.filter(|bucket| gain(*bucket) > self.mean / 2000) else { return };
            self.sums[from] -= self.weights[bucket];
            self.give(bucket, to);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: std::ops::Range<u64>) -> Vec<NodeId> {
        // Ids of nodes are random.
        ids.map(|id| NodeId((id + 1).wrapping_mul(0xd134_2543_de82_ef95))).collect()
    }

    fn moved(before: &[NodeId], after: &[NodeId], loads: &[u64]) -> f64 {
        let differs = (0..BUCKETS).filter(|at| before[*at] != after[*at]);
        differs.map(|at| loads[at]).sum::<u64>() as f64 / loads.iter().sum::<u64>() as f64
    }

    /// The largest share, as a multiple of the mean.
    fn largest(owners: &[NodeId], nodes: &[NodeId], loads: &[u64]) -> f64 {
        let of =
            |node: &NodeId| (0..BUCKETS).filter(|at| owners[*at] == *node).map(|at| loads[at]).sum::<u64>();
        let all: u64 = loads.iter().sum();
        nodes.iter().map(of).max().unwrap_or(0) as f64 * nodes.len() as f64 / all as f64
    }

    /// `targets` equal ones in buckets that follow from nothing.
    fn loads(targets: u64) -> Vec<u64> {
        let mut loads = vec![0; BUCKETS];
        for target in 0..targets {
            let key = (target + 7).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            loads[usize::from(bucket(key ^ key << 31))] += 500;
        }
        loads
    }

    #[test]
    fn nobody_has_much_more_than_the_mean_and_one_of_n_moves_an_nth() {
        for targets in [100, 1000, 10_000] {
            let loads = loads(targets);
            for n in [1, 2, 3, 4, 7, 12] {
                let (few, more) = (nodes(0..n), nodes(0..n + 1));
                let before = assign(&[], &few, &loads);
                let grown = assign(&before, &more, &loads);
                let back = assign(&grown, &few, &loads);
                for (owners, nodes) in [(&before, &few), (&grown, &more), (&back, &few)] {
                    // A single target cannot be divided.
                    let bound = 1.16 + nodes.len() as f64 / targets as f64;
                    let most = largest(owners, nodes, &loads);
                    assert!(most <= bound, "{targets} targets, {} nodes: {most}", nodes.len());
                }
                let nth = 1.0 / (n + 1) as f64;
                for share in [moved(&before, &grown, &loads), moved(&grown, &back, &loads)] {
                    assert!(share < nth * 1.5 + 0.05, "{targets} targets, {n} nodes and one: {share} moved");
                }
                assert_eq!(assign(&before, &few, &loads), before, "nothing moves without a reason");
            }
        }
    }

    #[test]
    fn few_targets_are_divided_as_evenly_as_possible() {
        for targets in [3, 10, 12] {
            let loads = loads(targets);
            let three = nodes(0..3);
            let owners = assign(&[], &three, &loads);
            let of =
                |node| (0..BUCKETS).filter(|at| owners[*at] == node).map(|at| loads[at] / 500).sum::<u64>();
            let counts: Vec<u64> = three.iter().map(|node| of(*node)).collect();
            assert_eq!(counts.iter().sum::<u64>(), targets);
            assert!(counts.iter().all(|count| count.abs_diff(targets / 3) <= 1), "{counts:?}");
        }
        assert_eq!(assign(&[], &[], &[]), []);
    }

    #[test]
    fn load_that_shifts_moves_no_more_than_it_must() {
        let three = nodes(0..3);
        let mut loads = loads(3000);
        let before = assign(&[], &three, &loads);
        // What one node has becomes a tenth heavier: within the bound.
        let mut more = loads.clone();
        (0..BUCKETS).filter(|at| before[*at] == three[0]).for_each(|at| more[at] += more[at] / 10);
        assert_eq!(assign(&before, &three, &more), before);
        (0..BUCKETS).filter(|at| before[*at] == three[0]).for_each(|at| loads[at] *= 2);
        let after = assign(&before, &three, &loads);
        assert!(largest(&after, &three, &loads) <= 1.16);
        assert!(moved(&before, &after, &loads) < 0.2);
        for bucket in 0..BUCKETS as u16 {
            assert_eq!(preferred(bucket, &[]), None);
        }
    }
}
