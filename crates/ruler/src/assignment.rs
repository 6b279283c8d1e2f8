//! Assigns rule groups to nodes and records their progress.
//!
//! Every node publishes its groups. A hash picks the owner among the live nodes that have the group, so all nodes agree.
//! Before an evaluation, the node claims its evaluation time by compare-and-set in a replicated table, so no time is claimed
//! twice. A node that takes a group over continues from there and completes an evaluation that was claimed but not finished.

use std::collections::{BTreeMap, HashSet};

use model::Failure;

use crate::seam::CoordinationStore;

/// Groups of a node: `HAS` and its id.
const HAS: &str = "has/";

/// A node that evaluates rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its id.
    pub node: u64,
    /// Tells this run of its process from others.
    pub life: u64,
    /// Since when it is there, ms.
    pub since: i64,
}

/// How far a group is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The last slot that somebody began, ms.
    pub(crate) slot: i64,
    /// Who.
    pub(crate) node: u64,
    /// In which run of its process.
    pub(crate) life: u64,
    /// Whether it is certain that it was ended. One that is followed by another slot was, too.
    pub(crate) done: bool,
}

impl Progress {
    pub(crate) fn new(slot: i64, who: Peer) -> Self {
        Self { slot, node: who.node, life: who.life, done: false }
    }

    pub(crate) fn is_by(&self, who: Peer) -> bool {
        (self.node, self.life) == (who.node, who.life)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let Self { slot, node, life, done } = self;
        format!("{slot} {node:x} {life:x} {}", if *done { "done" } else { "begun" }).into_bytes()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut words = std::str::from_utf8(bytes).ok()?.split(' ');
        let slot = words.next()?.parse().ok()?;
        let mut hex = || u64::from_str_radix(words.next()?, 16).ok();
        let (node, life) = (hex()?, hex()?);
        Some(Self { slot, node, life, done: words.next()? == "done" })
    }
}

/// The key under which it stands how far a group is.
pub(crate) fn progress_key(group: u128) -> String {
    format!("slot/{group:032x}")
}

/// Who evaluates rules, and which groups each has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Roster {
    peers: Vec<Peer>,
    has: BTreeMap<u64, HashSet<u64>>,
}

impl Roster {
    pub(crate) fn read(board: &dyn CoordinationStore) -> Result<Self, Failure> {
        let mut has = BTreeMap::new();
        for (key, value) in board.read(HAS)? {
            let node = key.strip_prefix(HAS).and_then(|node| u64::from_str_radix(node, 16).ok());
            let (groups, _) = value.as_chunks::<8>();
            if let Some(node) = node {
                has.insert(node, groups.iter().map(|group| u64::from_le_bytes(*group)).collect());
            }
        }
        let mut peers = board.peers();
        peers.sort_by_key(|peer| peer.node);
        Ok(Self { peers, has })
    }

    /// Who evaluates `group`; `None` while nobody does that has it.
    pub(crate) fn owner(&self, group: u128) -> Option<&Peer> {
        self.peers
            .iter()
            .filter(|peer| self.has(peer.node, group))
            .max_by_key(|peer| weight(group, peer.node))
    }

    /// Whether `owner` is `who`, in this run of its process.
    pub(crate) fn is_of(&self, group: u128, who: Peer) -> bool {
        self.owner(group).is_some_and(|peer| (peer.node, peer.life) == (who.node, who.life))
    }

    fn has(&self, node: u64, group: u128) -> bool {
        self.has.get(&node).is_some_and(|groups| groups.contains(&(group as u64)))
    }

    /// Whether somebody who is there has `group`.
    pub(crate) fn knows(&self, group: u128) -> bool {
        self.owner(group).is_some()
    }

    /// Whether who made `progress` is there.
    pub(crate) fn is_there(&self, progress: &Progress) -> bool {
        self.peers.iter().any(|peer| progress.is_by(*peer))
    }

    /// Since when somebody has been there, ms: what happened before was seen by nobody.
    pub(crate) fn since(&self) -> i64 {
        self.peers.iter().map(|peer| peer.since).min().unwrap_or(i64::MAX)
    }
}

/// What `node` tells of the groups that it has: key and value.
pub(crate) fn told(node: u64, groups: impl Iterator<Item = u128>) -> (String, Vec<u8>) {
    let mut groups: Vec<u64> = groups.map(|group| group as u64).collect();
    groups.sort_unstable();
    (format!("{HAS}{node:016x}"), groups.into_iter().flat_map(u64::to_le_bytes).collect())
}

/// Spreads groups evenly, and moves only those of a node that comes or goes.
fn weight(group: u128, node: u64) -> u64 {
    // The last step of splitmix64.
    let mut mixed = (group as u64) ^ node.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roster(nodes: std::ops::Range<u64>, groups: u64) -> Roster {
        let peers = nodes.clone().map(|node| Peer { node, life: 7, since: 100 - node as i64 }).collect();
        Roster { peers, has: nodes.map(|node| (node, (0..groups).collect())).collect() }
    }

    #[test]
    fn groups_are_spread_evenly_and_only_those_of_a_lost_node_move() {
        let (three, two) = (roster(0..3, 3000), roster(0..2, 3000));
        let mut counts = [0; 3];
        for group in 0..3000 {
            let owner = three.owner(group).unwrap();
            counts[owner.node as usize] += 1;
            if owner.node != 2 {
                assert_eq!(two.owner(group), Some(owner));
            }
        }
        assert!(counts.iter().all(|count| (900..1100).contains(count)), "{counts:?}");
        assert_eq!(three.owner(3000), None);
        assert_eq!(three.since(), 98);
    }

    #[test]
    fn only_who_has_a_group_evaluates_it() {
        let mut roster = roster(0..3, 1);
        roster.has.remove(&0);
        roster.has.insert(1, HashSet::new());
        assert!(roster.is_of(0, Peer { node: 2, life: 7, since: 0 }));
        assert!(!roster.is_of(0, Peer { node: 2, life: 8, since: 0 }), "another run of its process");
    }

    #[test]
    fn progress_comes_back() {
        for done in [true, false] {
            let progress = Progress { slot: -5, node: u64::MAX, life: 3, done };
            assert_eq!(Progress::decode(&progress.encode()), Some(progress));
        }
        assert_eq!(Progress::decode(b"1 2"), None);
    }
}
