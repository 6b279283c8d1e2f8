//! Coordination state in the meta group: each node's capabilities, the live nodes and the lease
//! holders.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use model::NodeId;
use storage::{MetaTable, MetaWrite};

use super::Participant;
use crate::ReplicationError;
use crate::raft::command::Command;

const PRESENCE_PREFIX: &str = "duty/here/";
const LIVE_KEY: &str = "duty/live";
const LEASE_PREFIX: &str = "duty/lease/";

/// The node and incarnation that hold a lease, with the number of handovers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseHolder {
    pub(super) node: NodeId,
    pub(super) incarnation: u64,
    pub(super) handover_count: u64,
}

impl LeaseHolder {
    pub(super) fn encode(self) -> Vec<u8> {
        format!(
            "{:016x} {:016x} {}",
            self.node.0, self.incarnation, self.handover_count
        )
        .into_bytes()
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let mut hex = || u64::from_str_radix(words.next()?, 16).ok();
        let node = NodeId(hex()?);
        let incarnation = hex()?;
        Some(Self {
            node,
            incarnation,
            handover_count: words.next()?.parse().ok()?,
        })
    }
}

/// The record that a node publishes about itself: its incarnation, its start time and the leases
/// that it offers to hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NodePresence {
    pub(super) incarnation: u64,
    pub(super) since: i64,
    pub(super) offers: Vec<String>,
}

impl NodePresence {
    pub(super) fn encode(&self) -> Vec<u8> {
        format!(
            "{:016x} {} {}",
            self.incarnation,
            self.since,
            self.offers.join(" ")
        )
        .into_bytes()
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let incarnation = u64::from_str_radix(words.next()?, 16).ok()?;
        let since = words.next()?.parse().ok()?;
        Some(Self {
            incarnation,
            since,
            offers: words
                .filter(|name| !name.is_empty())
                .map(str::to_owned)
                .collect(),
        })
    }
}

/// The coordination state that the meta group stores: the record that each node publishes about
/// itself, the live nodes and the leases, without the data that lease holders write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CoordinationState {
    pub(super) presence: BTreeMap<NodeId, NodePresence>,
    pub(super) live: BTreeMap<NodeId, u64>,
    pub(super) leases: BTreeMap<String, LeaseHolder>,
}

impl CoordinationState {
    /// Returns a counter of the changes to this state in `table`.
    pub(super) fn change_count(table: &MetaTable) -> u64 {
        [PRESENCE_PREFIX, LIVE_KEY, LEASE_PREFIX]
            .iter()
            .map(|prefix| table.change_count_for_key_prefix(prefix.as_bytes()))
            .sum()
    }

    pub(super) fn read_from_table(table: &MetaTable) -> Result<Self, ReplicationError> {
        let corrupt = |key: &[u8]| {
            ReplicationError::Meta(format!(
                "record {:?} is corrupt",
                String::from_utf8_lossy(key)
            ))
        };
        let mut state = Self::default();

        for (key, value) in table.scan_by_prefix(PRESENCE_PREFIX.as_bytes())? {
            let node = std::str::from_utf8(&key[PRESENCE_PREFIX.len()..])
                .ok()
                .and_then(|id| u64::from_str_radix(id, 16).ok());
            let presence = std::str::from_utf8(&value)
                .ok()
                .and_then(NodePresence::decode);
            let (node, presence) = node.zip(presence).ok_or_else(|| corrupt(&key))?;
            state.presence.insert(NodeId(node), presence);
        }

        for (key, value) in table.scan_by_prefix(LEASE_PREFIX.as_bytes())? {
            let holder = std::str::from_utf8(&value)
                .ok()
                .and_then(LeaseHolder::decode);
            let name = String::from_utf8_lossy(&key[LEASE_PREFIX.len()..]).into_owned();
            state
                .leases
                .insert(name, holder.ok_or_else(|| corrupt(&key))?);
        }

        let live = table.get(LIVE_KEY.as_bytes())?.unwrap_or_default();
        let live = decode_live_nodes(&live).ok_or_else(|| corrupt(LIVE_KEY.as_bytes()))?;
        state.live = live;
        Ok(state)
    }

    /// Returns the live nodes that offer to hold the lease `name`.
    pub(super) fn lease_candidates(&self, name: &str) -> Vec<Participant> {
        let participant = |(node, presence): (&NodeId, &NodePresence)| {
            let is_offered = presence.offers.iter().any(|offered| offered == name);
            (is_offered && self.live.get(node) == Some(&presence.incarnation)).then_some(
                Participant {
                    node: *node,
                    incarnation: presence.incarnation,
                    since: presence.since,
                },
            )
        };
        self.presence.iter().filter_map(participant).collect()
    }

    /// Returns the state with updated live nodes and lease holders, which the meta group's leader
    /// commits. Returns `None` if nothing changes.
    pub(super) fn reassign_leases(
        &self,
        is_reachable: impl Fn(NodeId) -> bool,
        is_member: impl Fn(NodeId) -> bool,
    ) -> Option<Self> {
        let mut new = self.clone();
        new.presence.retain(|node, _| is_member(*node));
        new.live = new
            .presence
            .iter()
            .filter(|(node, _)| is_reachable(**node))
            .map(|(node, presence)| (*node, presence.incarnation))
            .collect();

        let names: std::collections::BTreeSet<String> = new
            .presence
            .values()
            .flat_map(|presence| presence.offers.iter().cloned())
            .collect();
        new.leases.retain(|name, _| names.contains(name));
        for name in names {
            let participants = new.lease_candidates(&name);
            let current = new.leases.get(&name).copied();
            if current.is_some_and(|current| {
                participants.iter().any(|candidate| {
                    (candidate.node, candidate.incarnation) == (current.node, current.incarnation)
                })
            }) {
                continue;
            }

            // Give the lease to the candidate node that holds the fewest leases.
            let lease_count = |node: NodeId| {
                new.leases
                    .values()
                    .filter(|holder| holder.node == node)
                    .count()
            };
            let next = participants
                .iter()
                .min_by_key(|candidate| (lease_count(candidate.node), candidate.node));
            // If no node can take the lease, the old holder is kept, to preserve the count of lease
            // handovers.
            if let Some(next) = next {
                let handover_count = current.map_or(0, |current| current.handover_count) + 1;
                new.leases.insert(
                    name,
                    LeaseHolder {
                        node: next.node,
                        incarnation: next.incarnation,
                        handover_count,
                    },
                );
            }
        }

        (new != *self).then_some(new)
    }

    /// Returns the meta group command that changes the stored coordination state from `old` to
    /// `self`, on condition that the changed keys still have their old values.
    pub(super) fn build_conditional_update(&self, old: &Self) -> Command {
        let mut command = Command::default();
        let mut change = |key: Vec<u8>, before: Option<Vec<u8>>, after: Option<Vec<u8>>| {
            if before != after {
                command.writes.push(match after {
                    Some(value) => MetaWrite::Put {
                        key: key.clone(),
                        value,
                    },
                    None => MetaWrite::Delete { key: key.clone() },
                });
                command.conditions.push((key, before));
            }
        };

        let live = |live: &BTreeMap<NodeId, u64>| {
            Some(encode_live_nodes(live)).filter(|text| !text.is_empty())
        };
        change(
            LIVE_KEY.as_bytes().to_vec(),
            live(&old.live),
            live(&self.live),
        );
        for (node, presence) in old
            .presence
            .iter()
            .filter(|(node, _)| !self.presence.contains_key(node))
        {
            change(node_presence_key(*node), Some(presence.encode()), None);
        }

        let names = old.leases.keys().chain(
            self.leases
                .keys()
                .filter(|name| !old.leases.contains_key(*name)),
        );
        for name in names {
            let value = |state: &Self| state.leases.get(name).map(|holder| holder.encode());
            change(lease_key(name), value(old), value(self));
        }
        command
    }
}

pub(super) fn node_presence_key(node: NodeId) -> Vec<u8> {
    format!("{PRESENCE_PREFIX}{:016x}", node.0).into_bytes()
}

pub(super) fn lease_key(name: &str) -> Vec<u8> {
    format!("{LEASE_PREFIX}{name}").into_bytes()
}

pub(super) fn encode_live_nodes(live: &BTreeMap<NodeId, u64>) -> Vec<u8> {
    let mut text = String::new();
    for (node, incarnation) in live {
        // Writing into a String cannot fail.
        let _ = write!(text, "{:016x}:{incarnation:016x} ", node.0);
    }
    text.into_bytes()
}

pub(super) fn decode_live_nodes(bytes: &[u8]) -> Option<BTreeMap<NodeId, u64>> {
    let pair = |word: &str| {
        let (node, incarnation) = word.split_once(':')?;
        Some((
            NodeId(u64::from_str_radix(node, 16).ok()?),
            u64::from_str_radix(incarnation, 16).ok()?,
        ))
    };
    std::str::from_utf8(bytes)
        .ok()?
        .split_ascii_whitespace()
        .map(pair)
        .collect()
}
