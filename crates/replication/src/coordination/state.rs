//! Coordination state in the meta group: each node's capabilities, the live nodes and the lease holders.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use model::NodeId;
use storage::{MetaTable, MetaWrite};

use super::Participant;
use crate::ReplicationError;
use crate::raft::command::Command;

const HERE: &str = "duty/here/";
const LIVE: &str = "duty/live";
const LEASE: &str = "duty/lease/";

/// Who does a duty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseHolder {
    pub(super) node: NodeId,
    pub(super) life: u64,
    pub(super) number: u64,
}

impl LeaseHolder {
    pub(super) fn encode(self) -> Vec<u8> {
        format!("{:016x} {:016x} {}", self.node.0, self.life, self.number).into_bytes()
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let mut hex = || u64::from_str_radix(words.next()?, 16).ok();
        let (node, life) = (NodeId(hex()?), hex()?);
        Some(Self { node, life, number: words.next()?.parse().ok()? })
    }
}

/// What a node says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NodePresence {
    pub(super) life: u64,
    pub(super) since: i64,
    pub(super) names: Vec<String>,
}

impl NodePresence {
    pub(super) fn encode(&self) -> Vec<u8> {
        format!("{:016x} {} {}", self.life, self.since, self.names.join(" ")).into_bytes()
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let life = u64::from_str_radix(words.next()?, 16).ok()?;
        let since = words.next()?.parse().ok()?;
        Some(Self { life, since, names: words.filter(|name| !name.is_empty()).map(str::to_owned).collect() })
    }
}

/// The state of duties without their data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CoordinationState {
    pub(super) here: BTreeMap<NodeId, NodePresence>,
    pub(super) live: BTreeMap<NodeId, u64>,
    pub(super) leases: BTreeMap<String, LeaseHolder>,
}

impl CoordinationState {
    pub(super) fn read(table: &MetaTable) -> Result<Self, ReplicationError> {
        let damaged = |key: &[u8]| {
            ReplicationError::Meta(format!("record {:?} is corrupt", String::from_utf8_lossy(key)))
        };
        let mut board = Self::default();
        for (key, value) in table.scan(HERE.as_bytes())? {
            let node =
                std::str::from_utf8(&key[HERE.len()..]).ok().and_then(|id| u64::from_str_radix(id, 16).ok());
            let here = std::str::from_utf8(&value).ok().and_then(NodePresence::decode);
            let (node, here) = node.zip(here).ok_or_else(|| damaged(&key))?;
            board.here.insert(NodeId(node), here);
        }
        for (key, value) in table.scan(LEASE.as_bytes())? {
            let holder = std::str::from_utf8(&value).ok().and_then(LeaseHolder::decode);
            let name = String::from_utf8_lossy(&key[LEASE.len()..]).into_owned();
            board.leases.insert(name, holder.ok_or_else(|| damaged(&key))?);
        }
        let live = table.get(LIVE.as_bytes())?.unwrap_or_default();
        let live = decode_live(&live).ok_or_else(|| damaged(LIVE.as_bytes()))?;
        board.live = live;
        Ok(board)
    }

    /// Those who share the duty `name` and answer.
    pub(super) fn participants(&self, name: &str) -> Vec<Participant> {
        let participant = |(node, here): (&NodeId, &NodePresence)| {
            let can = here.names.iter().any(|known| known == name);
            (can && self.live.get(node) == Some(&here.life)).then_some(Participant {
                node: *node,
                life: here.life,
                since: here.since,
            })
        };
        self.here.iter().filter_map(participant).collect()
    }

    /// What the meta group's leader makes of it, given who answers; `None` when it is so already.
    pub(super) fn reconciled(
        &self,
        answers: impl Fn(NodeId) -> bool,
        is_member: impl Fn(NodeId) -> bool,
    ) -> Option<Self> {
        let mut new = self.clone();
        new.here.retain(|node, _| is_member(*node));
        new.live = new
            .here
            .iter()
            .filter(|(node, _)| answers(**node))
            .map(|(node, here)| (*node, here.life))
            .collect();
        let names: std::collections::BTreeSet<String> =
            new.here.values().flat_map(|here| here.names.iter().cloned()).collect();
        new.leases.retain(|name, _| names.contains(name));
        for name in names {
            let participants = new.participants(&name);
            let held = new.leases.get(&name).copied();
            if held.is_some_and(|held| {
                participants.iter().any(|one| (one.node, one.life) == (held.node, held.life))
            }) {
                continue;
            }
            // Who does least.
            let does = |node: NodeId| new.leases.values().filter(|holder| holder.node == node).count();
            let next = participants.iter().min_by_key(|one| (does(one.node), one.node));
            // Without a candidate it stays with who had it, for the number.
            if let Some(next) = next {
                let number = held.map_or(0, |held| held.number) + 1;
                new.leases.insert(name, LeaseHolder { node: next.node, life: next.life, number });
            }
        }
        (new != *self).then_some(new)
    }

    /// The command that makes `self` of `old`.
    pub(super) fn command(&self, old: &Self) -> Command {
        let mut command = Command::default();
        let mut change = |key: Vec<u8>, before: Option<Vec<u8>>, after: Option<Vec<u8>>| {
            if before != after {
                command.writes.push(match after {
                    Some(value) => MetaWrite::Put { key: key.clone(), value },
                    None => MetaWrite::Delete { key: key.clone() },
                });
                command.expect.push((key, before));
            }
        };
        let live = |live: &BTreeMap<NodeId, u64>| Some(encode_live(live)).filter(|text| !text.is_empty());
        change(LIVE.as_bytes().to_vec(), live(&old.live), live(&self.live));
        for (node, here) in old.here.iter().filter(|(node, _)| !self.here.contains_key(node)) {
            change(here_key(*node), Some(here.encode()), None);
        }
        let names =
            old.leases.keys().chain(self.leases.keys().filter(|name| !old.leases.contains_key(*name)));
        for name in names {
            let value = |board: &Self| board.leases.get(name).map(|holder| holder.encode());
            change(lease_key(name), value(old), value(self));
        }
        command
    }
}

pub(super) fn here_key(node: NodeId) -> Vec<u8> {
    format!("{HERE}{:016x}", node.0).into_bytes()
}

pub(super) fn lease_key(name: &str) -> Vec<u8> {
    format!("{LEASE}{name}").into_bytes()
}

pub(super) fn encode_live(live: &BTreeMap<NodeId, u64>) -> Vec<u8> {
    let mut text = String::new();
    for (node, life) in live {
        // Writing into a String cannot fail.
        let _ = write!(text, "{:016x}:{life:016x} ", node.0);
    }
    text.into_bytes()
}

pub(super) fn decode_live(bytes: &[u8]) -> Option<BTreeMap<NodeId, u64>> {
    let pair = |word: &str| {
        let (node, life) = word.split_once(':')?;
        Some((NodeId(u64::from_str_radix(node, 16).ok()?), u64::from_str_radix(life, 16).ok()?))
    };
    std::str::from_utf8(bytes).ok()?.split_ascii_whitespace().map(pair).collect()
}
