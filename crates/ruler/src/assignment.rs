//! Assigns rule groups to nodes and records their progress.
//!
//! Every node publishes the groups that it has loaded. A hash picks the owner among the live nodes
//! that have the group, so all nodes agree. Before an evaluation, the owner claims its evaluation
//! time by compare-and-set in the coordination store, so no time is claimed twice. A node that
//! takes a group over continues from there and completes an evaluation that was claimed but not
//! finished.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::Failure;

use crate::seam::CoordinationStore;

/// The prefix of the coordination store keys under which nodes publish their loaded rule groups.
/// The node id follows it.
pub(crate) const NODE_GROUPS_PREFIX: &str = "has/";

/// A node that evaluates rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The ID of the node in the cluster.
    pub node: u64,
    /// The node's incarnation, which distinguishes this run of its process from earlier and later
    /// runs.
    pub incarnation: u64,
    /// The time since which the node has been live, in ms.
    pub live_since: i64,
}

/// The evaluation progress of a rule group, as recorded in the coordination store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The last evaluation time that a node has claimed, in ms.
    pub(crate) eval_time: i64,
    /// The id of the node that claimed the evaluation.
    pub(crate) node: u64,
    /// The incarnation of the node that claimed the evaluation.
    pub(crate) incarnation: u64,
    /// Whether the rule group's evaluation at `eval_time` is recorded as complete. It also counts
    /// as complete once a node has claimed a later evaluation time.
    pub(crate) is_done: bool,
}

impl Progress {
    pub(crate) fn new(eval_time: i64, claimant: Peer) -> Self {
        Self {
            eval_time,
            node: claimant.node,
            incarnation: claimant.incarnation,
            is_done: false,
        }
    }

    pub(crate) fn is_claimed_by(&self, peer: Peer) -> bool {
        (self.node, self.incarnation) == (peer.node, peer.incarnation)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let Self {
            eval_time,
            node,
            incarnation,
            is_done,
        } = self;
        format!(
            "{eval_time} {node:x} {incarnation:x} {}",
            if *is_done { "done" } else { "begun" }
        )
        .into_bytes()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut words = std::str::from_utf8(bytes).ok()?.split(' ');
        let eval_time = words.next()?.parse().ok()?;
        let mut hex = || u64::from_str_radix(words.next()?, 16).ok();
        let node = hex()?;
        let incarnation = hex()?;
        Some(Self {
            eval_time,
            node,
            incarnation,
            is_done: words.next()? == "done",
        })
    }
}

/// The prefix of the keys of all [`Progress`] records.
pub(crate) const PROGRESS_PREFIX: &str = "slot/";

/// Returns the key of a group's [`Progress`] in the coordination store.
pub(crate) fn rule_group_progress_key(group: u128) -> String {
    format!("{PROGRESS_PREFIX}{group:032x}")
}

/// The live nodes that evaluate rules, and the groups that each has loaded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RulerMembership {
    peers: Vec<Peer>,
    /// Sorted. Nodes with the same groups, which is the usual case, share one list.
    groups_by_node: BTreeMap<u64, Arc<[u64]>>,
}

impl RulerMembership {
    pub(crate) fn read_from_coordination_store(
        coordination: &dyn CoordinationStore,
    ) -> Result<Self, Failure> {
        let (mut groups_by_node, mut lists) = (BTreeMap::new(), BTreeMap::new());
        for (key, value) in coordination.records().list_prefix(NODE_GROUPS_PREFIX)? {
            let node = key
                .strip_prefix(NODE_GROUPS_PREFIX)
                .and_then(|node| u64::from_str_radix(node, 16).ok());
            let groups = lists.entry(value).or_insert_with_key(|value: &Vec<u8>| {
                let (groups, _) = value.as_chunks::<8>();
                let mut groups = Vec::from_iter(groups.iter().copied().map(u64::from_le_bytes));
                groups.sort_unstable();
                Arc::<[u64]>::from(groups)
            });
            groups_by_node.extend(node.map(|node| (node, Arc::clone(groups))));
        }

        let mut peers = coordination.live_peers();
        peers.sort_by_key(|peer| peer.node);
        Ok(Self {
            peers,
            groups_by_node,
        })
    }

    /// Returns the node that evaluates `group`, or `None` if no live node has loaded it.
    pub(crate) fn group_owner(&self, group: u128) -> Option<&Peer> {
        let mut owner = None;
        for peer in &self.peers {
            let weight = rendezvous_weight(group, peer.node);
            // The weight comes first, because it spares most of the searches.
            if owner.is_none_or(|(best, _)| weight >= best)
                && self.node_has_loaded_rule_group(peer.node, group)
            {
                owner = Some((weight, peer));
            }
        }
        owner.map(|(_, peer)| peer)
    }

    /// Returns whether `candidate`, in this incarnation, owns `group`.
    pub(crate) fn is_owned_by(&self, group: u128, candidate: Peer) -> bool {
        self.group_owner(group).is_some_and(|peer| {
            (peer.node, peer.incarnation) == (candidate.node, candidate.incarnation)
        })
    }

    fn node_has_loaded_rule_group(&self, node: u64, group: u128) -> bool {
        self.groups_by_node
            .get(&node)
            .is_some_and(|groups| groups.binary_search(&(group as u64)).is_ok())
    }

    /// Returns whether some live node has loaded `group`.
    pub(crate) fn rule_group_has_owner(&self, group: u128) -> bool {
        self.group_owner(group).is_some()
    }

    /// Returns whether the node incarnation that claimed `progress` is still live.
    pub(crate) fn is_claimant_live(&self, progress: &Progress) -> bool {
        self.peers.iter().any(|peer| progress.is_claimed_by(*peer))
    }

    /// Returns the time since which the longest-running node has been live, in ms. No live node has
    /// observed the cluster before that time.
    pub(crate) fn oldest_node_live_since_ms(&self) -> i64 {
        self.peers
            .iter()
            .map(|peer| peer.live_since)
            .min()
            .unwrap_or(i64::MAX)
    }
}

/// Returns the key and value with which `node` publishes the groups that it has loaded.
pub(crate) fn encode_loaded_rule_groups_of_node(
    node: u64,
    groups: impl Iterator<Item = u128>,
) -> (String, Vec<u8>) {
    let mut groups: Vec<u64> = groups.map(|group| group as u64).collect();
    groups.sort_unstable();
    (
        format!("{NODE_GROUPS_PREFIX}{node:016x}"),
        groups.into_iter().flat_map(u64::to_le_bytes).collect(),
    )
}

/// Returns the rendezvous hashing weight of `node` for `group`. This hashing spreads groups evenly,
/// and moves only the groups of a node that joins or leaves.
fn rendezvous_weight(group: u128, node: u64) -> u64 {
    // Mixes the bits with the finalizer of SplitMix64.
    let mut mixed = (group as u64) ^ node.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ruler_membership_with_nodes(nodes: std::ops::Range<u64>, groups: u64) -> RulerMembership {
        let peers = nodes
            .clone()
            .map(|node| Peer {
                node,
                incarnation: 7,
                live_since: 100 - node as i64,
            })
            .collect();
        RulerMembership {
            peers,
            groups_by_node: nodes.map(|node| (node, (0..groups).collect())).collect(),
        }
    }

    #[test]
    fn rule_groups_are_spread_evenly_and_only_those_of_a_lost_node_move() {
        let three = ruler_membership_with_nodes(0..3, 3000);
        let two = ruler_membership_with_nodes(0..2, 3000);
        let mut counts = [0; 3];
        for group in 0..3000 {
            let owner = three.group_owner(group).unwrap();
            counts[owner.node as usize] += 1;
            if owner.node != 2 {
                assert_eq!(two.group_owner(group), Some(owner));
            }
        }

        assert!(
            counts.iter().all(|count| (900..1100).contains(count)),
            "{counts:?}"
        );
        assert_eq!(three.group_owner(3000), None);
        assert_eq!(three.oldest_node_live_since_ms(), 98);
    }

    #[test]
    fn only_a_node_that_has_loaded_a_rule_group_owns_it() {
        let mut roster = ruler_membership_with_nodes(0..3, 1);
        roster.groups_by_node.remove(&0);
        roster.groups_by_node.insert(1, Arc::default());
        assert!(roster.is_owned_by(
            0,
            Peer {
                node: 2,
                incarnation: 7,
                live_since: 0
            }
        ));
        assert!(
            !roster.is_owned_by(
                0,
                Peer {
                    node: 2,
                    incarnation: 8,
                    live_since: 0
                }
            ),
            "another incarnation is not the owner"
        );
    }

    #[test]
    fn rule_group_progress_encoding_round_trips() {
        for is_done in [true, false] {
            let progress = Progress {
                eval_time: -5,
                node: u64::MAX,
                incarnation: 3,
                is_done,
            };
            assert_eq!(Progress::decode(&progress.encode()), Some(progress));
        }
        assert_eq!(Progress::decode(b"1 2"), None);
    }
}
