//! Decides which nodes get the replicas of shards, which nodes vote in the meta group, and which
//! leadership moves next.
//!
//! Pure functions of the membership, so every node gets the same result. Operators name the zones.
//! A replica in another zone survives a zone outage, so zones take precedence over even load.

use std::collections::{BTreeMap, BTreeSet};

use model::{NodeId, ShardId};

/// A node and its zone, as used for placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Site {
    /// The id of the node.
    pub node: NodeId,
    /// The zone of the node. A node whose zone is empty counts as being alone in its own zone.
    pub zone: String,
}

impl Site {
    /// Whether both nodes are in the same zone. A node without a zone shares it only with itself.
    pub(crate) fn is_in_same_zone(&self, other: &Self) -> bool {
        if self.zone.is_empty() {
            self.node == other.node
        } else {
            self.zone == other.zone
        }
    }

    pub(crate) fn zone_key(&self) -> (String, u64) {
        if self.zone.is_empty() {
            (String::new(), self.node.0)
        } else {
            (self.zone.clone(), 0)
        }
    }
}

/// Returns the (shard, node) pairs to add so that each shard has `factor` replicas, or one on every
/// node of `sites` if there are fewer nodes. The result is ordered by shard.
///
/// `placed` holds the existing replicas and must list every shard. Zones without a replica of the
/// shard are preferred, then nodes with the fewest replicas, then the lowest node id.
pub fn place_missing_replicas(
    sites: &[Site],
    placed: &BTreeMap<ShardId, Vec<NodeId>>,
    factor: usize,
) -> Vec<(ShardId, NodeId)> {
    let mut load: BTreeMap<NodeId, usize> = sites.iter().map(|site| (site.node, 0)).collect();
    for node in placed.values().flatten() {
        *load.entry(*node).or_default() += 1;
    }
    let zones: BTreeMap<NodeId, (String, u64)> = sites
        .iter()
        .map(|site| (site.node, site.zone_key()))
        .collect();

    let mut missing = Vec::new();
    for (shard, nodes) in placed {
        let mut nodes: BTreeSet<NodeId> = nodes.iter().copied().collect();
        while nodes.len() < factor {
            let used_zones: BTreeSet<_> = nodes.iter().filter_map(|node| zones.get(node)).collect();
            let candidates = sites.iter().filter(|site| !nodes.contains(&site.node));
            let best = candidates.min_by_key(|site| {
                let is_zone_used = used_zones.contains(&zones[&site.node]);
                (
                    is_zone_used,
                    load.get(&site.node).copied().unwrap_or(0),
                    site.node,
                )
            });
            let Some(best) = best else { break };

            nodes.insert(best.node);
            *load.entry(best.node).or_default() += 1;
            missing.push((*shard, best.node));
        }
    }
    missing
}

/// Returns the number of voters in a meta group of `nodes` nodes. It is odd, because an even number
/// tolerates no more failures than the odd number below it.
fn meta_group_voter_count(nodes: usize) -> usize {
    match nodes {
        0 => 0,
        1 | 2 => 1,
        3 | 4 => 3,
        _ => 5,
    }
}

/// Chooses the voters of the meta group, spread over zones. Voters in `current` are kept unless
/// that worsens the spread.
pub fn meta_voters(sites: &[Site], current: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let mut voters: BTreeSet<NodeId> = BTreeSet::new();
    let mut zones: BTreeMap<(String, u64), usize> = BTreeMap::new();
    while voters.len() < meta_group_voter_count(sites.len()) {
        let candidates = sites.iter().filter(|site| !voters.contains(&site.node));
        let best = candidates.min_by_key(|site| {
            let in_zone = zones.get(&site.zone_key()).copied().unwrap_or(0);
            (in_zone, !current.contains(&site.node), site.node)
        });
        let Some(best) = best else { break };
        *zones.entry(best.zone_key()).or_default() += 1;
        voters.insert(best.node);
    }
    voters
}

/// Returns one leadership transfer, as (shard, new leader), with which node `from` spreads leaders
/// more evenly. Returns `None` if no transfer helps.
///
/// `led_shards` maps each shard that `from` leads to its other eligible nodes. `load` holds the
/// number of leaderships per node; a missing node has none. Each transfer reduces the spread, so
/// transfers terminate, provided that `load` counts **all** shards. With a partial view of the
/// cluster they may never end.
pub fn next_leadership_transfer(
    from: NodeId,
    led_shards: &BTreeMap<ShardId, Vec<NodeId>>,
    load: &BTreeMap<NodeId, usize>,
) -> Option<(ShardId, NodeId)> {
    let load = |node: &NodeId| load.get(node).copied().unwrap_or(0);
    let moves = led_shards
        .iter()
        .flat_map(|(shard, nodes)| nodes.iter().map(|node| (load(node), *shard, *node)));
    let (min_load, shard, node) = moves.min()?;
    (min_load + 2 <= load(&from)).then_some((shard, node))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_nodes_in_zones(zones: &[&str]) -> Vec<Site> {
        (1..)
            .zip(zones)
            .map(|(node, zone)| Site {
                node: NodeId(node),
                zone: (*zone).to_owned(),
            })
            .collect()
    }

    fn shards_without_replicas(shards: u32) -> BTreeMap<ShardId, Vec<NodeId>> {
        (1..=shards)
            .map(|shard| (ShardId(shard), Vec::new()))
            .collect()
    }

    #[test]
    fn replicas_are_spread_over_zones_first_and_evenly() {
        let sites = test_nodes_in_zones(&["a", "a", "b", "c", ""]);
        let missing = place_missing_replicas(&sites, &shards_without_replicas(10), 3);
        assert_eq!(missing.len(), 30);

        let mut by_shard: BTreeMap<ShardId, Vec<NodeId>> = BTreeMap::new();
        let mut by_node: BTreeMap<NodeId, usize> = BTreeMap::new();
        for (shard, node) in &missing {
            by_shard.entry(*shard).or_default().push(*node);
            *by_node.entry(*node).or_default() += 1;
        }

        for nodes in by_shard.values() {
            assert!(
                !(nodes.contains(&NodeId(1)) && nodes.contains(&NodeId(2))),
                "two replicas in zone a: {nodes:?}"
            );
        }
        assert!(
            by_node.values().all(|count| (3..=8).contains(count)),
            "{by_node:?}"
        );
        assert!(
            place_missing_replicas(&sites, &by_shard, 3).is_empty(),
            "existing replicas are kept"
        );
    }

    #[test]
    fn new_nodes_get_missing_replicas_up_to_one_per_node() {
        let placed: BTreeMap<_, _> = (1..=8)
            .map(|shard| (ShardId(shard), vec![NodeId(1)]))
            .collect();
        let missing = place_missing_replicas(&test_nodes_in_zones(&["", "", ""]), &placed, 3);
        assert_eq!(missing.len(), 16);
        assert!(missing.iter().all(|(_, node)| *node != NodeId(1)));
        assert_eq!(
            place_missing_replicas(&test_nodes_in_zones(&["", ""]), &placed, 3).len(),
            8
        );
    }

    #[test]
    fn meta_voters_are_odd_in_number_spread_over_zones_and_kept_if_possible() {
        let none = BTreeSet::new();
        assert_eq!(meta_voters(&test_nodes_in_zones(&[""]), &none).len(), 1);
        assert_eq!(
            meta_voters(
                &test_nodes_in_zones(&["", ""]),
                &BTreeSet::from([NodeId(2)])
            ),
            BTreeSet::from([NodeId(2)])
        );

        let spread = meta_voters(&test_nodes_in_zones(&["a", "a", "b", "c"]), &none);
        assert_eq!(spread, BTreeSet::from([NodeId(1), NodeId(3), NodeId(4)]));
        let current = BTreeSet::from([NodeId(2), NodeId(3), NodeId(4)]);
        assert_eq!(
            meta_voters(&test_nodes_in_zones(&["a", "a", "b", "c"]), &current),
            current
        );

        assert_eq!(meta_voters(&test_nodes_in_zones(&["a"; 7]), &none).len(), 5);
    }

    #[test]
    fn leadership_transfers_converge_to_an_even_distribution() {
        // Each shard has replicas on three of five nodes. Initially the node with the lowest id
        // leads.
        let replicas = |shard: u64| [0, 1, 3].map(|step| NodeId((shard + step) % 5 + 1));
        let mut leaders: BTreeMap<u64, NodeId> = (1..=16)
            .map(|shard| (shard, replicas(shard).into_iter().min().unwrap()))
            .collect();

        let load = |leaders: &BTreeMap<u64, NodeId>| {
            let count = |node| {
                (
                    node,
                    leaders.values().filter(|leader| **leader == node).count(),
                )
            };
            (1..=5)
                .map(|n| count(NodeId(n)))
                .collect::<BTreeMap<_, _>>()
        };
        let next = |leaders: &BTreeMap<u64, NodeId>, from: NodeId| {
            let led = leaders.iter().filter(|(_, leader)| **leader == from);
            let others = |shard| {
                replicas(shard)
                    .into_iter()
                    .filter(|node| *node != from)
                    .collect()
            };
            let led = led
                .map(|(shard, _)| (ShardId(*shard as u32), others(*shard)))
                .collect();
            next_leadership_transfer(from, &led, &load(leaders))
        };

        let mut moves = 0;
        while let Some((shard, node)) = (1..=5).find_map(|from| next(&leaders, NodeId(from))) {
            leaders.insert(shard.0.into(), node);
            moves += 1;
            assert!(moves <= 16, "leadership transfers do not converge");
        }

        assert!(
            load(&leaders).values().all(|led| (3..=4).contains(led)),
            "{leaders:?}"
        );
    }
}
