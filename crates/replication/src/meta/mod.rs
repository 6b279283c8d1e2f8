//! The state of the meta group: members, settings, the shard map and replica placement.
//!
//! Keys are text and values are small. Every change is a [`Command`], a compare-and-set. This code is the same on every
//! replica.
//!
//! | key | value |
//! |---|---|
//! | `cluster` | id and name |
//! | `member/NODE` | a node's name, zone, address, replica of the meta group |
//! | `removed/NODE` | tombstone with the name of a removed node, which never returns under that id |
//! | `lost/NODE` | declared lost or long unreachable: another node may replace it, and its replicas are rebuilt elsewhere |
//! | `drained/NODE` | this member must hold no replicas |
//! | `map` | the shard map |
//! | `next-replica` | the next replica id to issue; none below is issued again |
//! | `replica/SHARD/REPLICA` | its node, whether it is an initial replica of the shard, and whether it is leaving |
//! | `settings` | the settings document |
//!
//! Submodules: [`commands`], [`members`] and [`settings`].

use std::collections::{BTreeMap, BTreeSet};

use model::{Failure, NodeId, ReplicaId, ShardId};
use storage::{MetaTable, MetaWrite};
use topology::ShardMap;
use topology::replicas::Site;

use crate::ReplicationError;
use crate::meta::members::Member;
use crate::meta::settings::{ClusterSettings, SettingError};
use crate::raft::command::Command;

mod commands;
pub mod members;
pub(crate) mod restored;
#[cfg(test)]
mod scale_test;
pub mod settings;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use commands::{
    BootstrapSpec, add_replicas, announce, end_replica, form, join, mark_lost, rearrange, remove_empty,
    remove_lost, remove_member, renew_replica, set_drained, set_settings, sole_member, take_over,
};

pub(crate) const CLUSTER: &[u8] = b"cluster";
const MAP: &[u8] = b"map";
const NEXT_REPLICA: &[u8] = b"next-replica";
pub(crate) const SETTINGS: &[u8] = b"settings";

/// How the keys of the cluster's own state begin. Duties keep theirs in the same table, which may be much and changes often.
const OWN: [&[u8]; 9] =
    [CLUSTER, MAP, NEXT_REPLICA, SETTINGS, b"member/", b"removed/", b"lost/", b"drained/", b"replica/"];

/// A replica of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PlacedReplica {
    /// Where it is.
    pub(crate) node: NodeId,
    /// Whether it was there when the shard was made: then it begins as a voter, with the other founders. Later ones
    /// begin as learners.
    pub(crate) founder: bool,
    /// Whether it is on its way out: it serves until its group has it no more, and then this record goes.
    pub(crate) leaving: bool,
}

/// The cluster as the meta state knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cluster {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) map: ShardMap,
    pub(crate) members: BTreeMap<NodeId, Member>,
    /// With the names that they had.
    pub(crate) removed: BTreeMap<NodeId, String>,
    pub(crate) lost: BTreeSet<NodeId>,
    pub(crate) drained: BTreeSet<NodeId>,
    pub(crate) replicas: BTreeMap<ShardId, BTreeMap<ReplicaId, PlacedReplica>>,
    pub(crate) next_replica: u64,
    pub(crate) settings: ClusterSettings,
}

impl Cluster {
    /// The replicas on `node`, by shard.
    pub(crate) fn replicas_on(&self, node: NodeId) -> Vec<(ShardId, ReplicaId, PlacedReplica)> {
        let all = self.replicas.iter().flat_map(|(shard, of_shard)| {
            of_shard.iter().map(|(replica, placed)| (*shard, *replica, *placed))
        });
        all.filter(|(_, _, placed)| placed.node == node).collect()
    }

    /// The members that store: they vote, and their word counts.
    pub(crate) fn storing(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.members.iter().filter(|(_, member)| member.stores()).map(|(node, member)| (*node, member))
    }

    /// Those that may get copies, as placement sees them.
    pub(crate) fn sites(&self) -> Vec<Site> {
        let sites = self.storing().filter(|(node, _)| !self.drained.contains(node));
        sites.map(|(node, member)| Site { node, zone: member.zone.clone() }).collect()
    }

    /// The replicas of a shard that stay.
    pub(crate) fn staying(&self, shard: ShardId) -> impl Iterator<Item = (ReplicaId, PlacedReplica)> {
        let of_shard = self.replicas.get(&shard).into_iter().flatten();
        of_shard.filter(|(_, placed)| !placed.leaving).map(|(replica, placed)| (*replica, *placed))
    }

    /// Whether a replica with that id was there and is no more: ids are issued once, in the order of their numbers.
    pub(crate) fn is_gone(&self, replica: ReplicaId) -> bool {
        replica.0 < self.next_replica && self.node_of(replica).is_none()
    }

    /// Whether all members know of copies that leave: others would stop at the record of one.
    pub(crate) fn knows_moves(&self) -> bool {
        self.members.values().all(Member::knows_moves)
    }

    /// The node of a replica, of a shard or of the meta group.
    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        let of_shard = self.replicas.values().find_map(|of_shard| of_shard.get(&replica)).map(|p| p.node);
        let of_meta =
            || self.members.iter().find(|(_, m)| m.meta_replica == replica.0).map(|(node, _)| *node);
        of_shard.or_else(of_meta)
    }

    /// What people call a node: its name, or the name that it had; the id of one that never was a member.
    pub(crate) fn called(&self, node: NodeId) -> String {
        let name = self.members.get(&node).map(|member| &member.name).or_else(|| self.removed.get(&node));
        name.cloned().unwrap_or_else(|| node.to_string())
    }

    /// The member of that name or id.
    pub(crate) fn named(&self, node: &str) -> Result<NodeId, Failure> {
        let by_name = self.members.iter().find(|(_, member)| member.name == node).map(|(id, _)| *id);
        let by_id = || u64::from_str_radix(node, 16).ok().map(NodeId);
        by_name
            .or_else(|| by_id().filter(|id| self.members.contains_key(id)))
            .ok_or_else(|| Failure::invalid(format!("there is no node {node:?} in the cluster")))
    }

    /// The shards of which `node` has the only replica, or may have: one that took its place may have nothing yet.
    pub(crate) fn only_on(&self, node: NodeId) -> Vec<ShardId> {
        let here = self.replicas_on(node).into_iter();
        here.map(|(shard, ..)| shard).filter(|shard| self.staying(*shard).count() < 2).collect()
    }

    /// The settings with `changes` made, where members and copies allow them.
    pub(crate) fn changed_settings(
        &self,
        changes: &[(String, String)],
    ) -> Result<ClusterSettings, SettingError> {
        let new = self.settings.changed(changes)?;
        let (factor, members) = (new.replication_factor(), self.sites().len());
        if factor != self.settings.replication_factor() && factor > members {
            return Err(SettingError::Nodes { factor, members });
        }
        Ok(new)
    }

    /// The replica of `shard` that stands for election first, so that leaders are spread from the beginning.
    pub(crate) fn first_leader(&self, shard: ShardId) -> Option<ReplicaId> {
        let of_shard = self.replicas.get(&shard)?;
        of_shard.keys().nth(shard.0 as usize % of_shard.len().max(1)).copied()
    }
}

fn member_key(node: NodeId) -> Vec<u8> {
    format!("member/{:016x}", node.0).into_bytes()
}

fn removed_key(node: NodeId) -> Vec<u8> {
    format!("removed/{:016x}", node.0).into_bytes()
}

fn lost_key(node: NodeId) -> Vec<u8> {
    format!("lost/{:016x}", node.0).into_bytes()
}

fn drained_key(node: NodeId) -> Vec<u8> {
    format!("drained/{:016x}", node.0).into_bytes()
}

fn replica_key(shard: ShardId, replica: ReplicaId) -> Vec<u8> {
    format!("replica/{:08x}/{:016x}", shard.0, replica.0).into_bytes()
}

fn node_of_key(key: &[u8], prefix: &str) -> Option<NodeId> {
    let text = std::str::from_utf8(key).ok()?.strip_prefix(prefix)?;
    u64::from_str_radix(text, 16).ok().map(NodeId)
}

fn decode_replica_key(key: &[u8]) -> Option<(ShardId, ReplicaId)> {
    let text = std::str::from_utf8(key).ok()?.strip_prefix("replica/")?;
    let (shard, replica) = text.split_once('/')?;
    Some((ShardId(u32::from_str_radix(shard, 16).ok()?), ReplicaId(u64::from_str_radix(replica, 16).ok()?)))
}

fn encode_placed(placed: PlacedReplica) -> Vec<u8> {
    let mut bytes = placed.node.0.to_le_bytes().to_vec();
    bytes.push(u8::from(placed.founder));
    // Versions that do not know of copies that leave stop here, rather than take this one for one that stays.
    bytes.extend(placed.leaving.then_some(1));
    bytes
}

fn decode_placed(bytes: &[u8]) -> Option<PlacedReplica> {
    let (node, rest) = bytes.split_first_chunk()?;
    let (founder, leaving) = match rest {
        [founder] => (*founder != 0, false),
        [founder, 1] => (*founder != 0, true),
        _ => return None,
    };
    Some(PlacedReplica { node: NodeId(u64::from_le_bytes(*node)), founder, leaving })
}

/// How often the state has changed: equal numbers mean that it is the same. Duties write to the same table all the time.
pub(crate) fn changes(table: &MetaTable) -> u64 {
    OWN.iter().map(|part| table.changes(part)).sum()
}

/// Reads the state; `None` when no cluster was formed.
pub(crate) fn read(table: &MetaTable) -> Result<Option<Cluster>, ReplicationError> {
    read_with(table, [])
}

/// What the state will be once `commands` are applied to it too.
pub(crate) fn read_with(
    table: &MetaTable,
    commands: impl IntoIterator<Item = Command>,
) -> Result<Option<Cluster>, ReplicationError> {
    let mut pairs: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
    for prefix in OWN {
        pairs.extend(table.scan(prefix)?);
    }
    for Command { expect, writes } in commands {
        if !expect.iter().all(|(key, value)| pairs.get(key) == value.as_ref()) {
            continue;
        }
        for write in writes {
            match write {
                MetaWrite::Put { key, value } => pairs.insert(key, value),
                MetaWrite::Delete { key } => pairs.remove(&key),
            };
        }
    }
    parse(&pairs)
}

fn parse(pairs: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<Option<Cluster>, ReplicationError> {
    let scan = |prefix: &'static str| {
        let from = pairs.range(prefix.as_bytes().to_vec()..);
        from.take_while(move |(key, _)| key.starts_with(prefix.as_bytes()))
    };
    let damaged =
        |key: &[u8]| ReplicationError::Meta(format!("record {:?} is corrupt", String::from_utf8_lossy(key)));
    let Some(cluster) = pairs.get(CLUSTER) else { return Ok(None) };
    let cluster = std::str::from_utf8(cluster).map_err(|_| damaged(CLUSTER))?;
    let (id, name) = cluster.split_once(' ').ok_or_else(|| damaged(CLUSTER))?;
    let id = u64::from_str_radix(id, 16).map_err(|_| damaged(CLUSTER))?;
    let map = pairs.get(MAP).ok_or_else(|| damaged(MAP))?;
    let map = topology::encoding::decode(map).map_err(|error| ReplicationError::Meta(error.to_string()))?;
    let mut members = BTreeMap::new();
    for (key, value) in scan("member/") {
        let node = node_of_key(key, "member/").ok_or_else(|| damaged(key))?;
        members.insert(node, Member::decode(value).ok_or_else(|| damaged(key))?);
    }
    let nodes = |prefix: &'static str| {
        let nodes = scan(prefix).map(|(key, name)| {
            let node = node_of_key(key, prefix).ok_or_else(|| damaged(key))?;
            Ok((node, String::from_utf8_lossy(name).into_owned()))
        });
        nodes.collect::<Result<BTreeMap<_, _>, ReplicationError>>()
    };
    let (removed, lost) = (nodes("removed/")?, nodes("lost/")?.into_keys().collect());
    let drained = nodes("drained/")?.into_keys().collect();
    let mut replicas: BTreeMap<ShardId, BTreeMap<ReplicaId, PlacedReplica>> = BTreeMap::new();
    for (key, value) in scan("replica/") {
        let (shard, replica) = decode_replica_key(key).ok_or_else(|| damaged(key))?;
        let placed = decode_placed(value).ok_or_else(|| damaged(key))?;
        replicas.entry(shard).or_default().insert(replica, placed);
    }
    let next = pairs.get(NEXT_REPLICA).ok_or_else(|| damaged(NEXT_REPLICA))?;
    let next_replica =
        next.as_slice().try_into().map(u64::from_le_bytes).map_err(|_| damaged(NEXT_REPLICA))?;
    let settings = ClusterSettings::decode(pairs.get(SETTINGS).map_or(&[], Vec::as_slice))?;
    let name = name.to_owned();
    Ok(Some(Cluster { id, name, map, members, removed, lost, drained, replicas, next_replica, settings }))
}
