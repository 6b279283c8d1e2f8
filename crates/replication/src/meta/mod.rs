//! The state of the meta group: members, settings, the shard map and replica placement.
//!
//! Keys are text and values are small. Every change is a [`Command`], a compare-and-set. This code
//! is the same on every replica.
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
//! | `split` | the shard split in progress |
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
pub(crate) mod record_kinds;
pub(crate) mod restored;
#[cfg(test)]
mod scale_test;
pub mod settings;
pub(crate) mod split;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use commands::{
    BootstrapSpec, add_member, add_replicas, bootstrap_cluster,
    build_command_to_start_replica_changes, delete_replica_record, mark_node_lost,
    meta_writes_to_become_single_node, reassign_replicas_to_node, recreate_replica_with_new_id,
    remove_empty_member, remove_lost_members, remove_member, replace_cluster_settings,
    set_member_drained, update_member,
};

pub(crate) const CLUSTER: &[u8] = b"cluster";
const MAP: &[u8] = b"map";
const NEXT_REPLICA: &[u8] = b"next-replica";
pub(crate) const SETTINGS: &[u8] = b"settings";
const SPLIT: &[u8] = b"split";

/// The key prefixes of the cluster state in the meta group's key-value table. The table also holds
/// the keys of the coordination store, which may be many and change often.
pub(crate) const CLUSTER_STATE_PREFIXES: [&[u8]; 10] = [
    CLUSTER,
    MAP,
    NEXT_REPLICA,
    SETTINGS,
    SPLIT,
    b"member/",
    b"removed/",
    b"lost/",
    b"drained/",
    b"replica/",
];

/// The placement of one replica of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PlacedReplica {
    /// The node that holds the replica.
    pub(crate) node: NodeId,
    /// Whether the replica was created together with the shard. Initial replicas start as voters,
    /// later ones as learners.
    pub(crate) is_initial: bool,
    /// Whether the replica is being removed. It serves until its Raft group has dropped it, and
    /// then this record is deleted.
    pub(crate) leaving: bool,
}

/// The cluster as recorded in the meta state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cluster {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) map: ShardMap,
    pub(crate) members: BTreeMap<NodeId, Member>,
    /// The removed nodes, with their former names.
    pub(crate) removed: BTreeMap<NodeId, String>,
    pub(crate) lost: BTreeSet<NodeId>,
    pub(crate) drained: BTreeSet<NodeId>,
    pub(crate) replicas: BTreeMap<ShardId, BTreeMap<ReplicaId, PlacedReplica>>,
    pub(crate) next_replica: u64,
    pub(crate) settings: ClusterSettings,
    /// The split in progress. Once it is committed, its parent has replicas but is not in `map`.
    pub(crate) split: Option<split::Split>,
}

impl Cluster {
    /// Returns the shard replicas on `node`, ordered by shard.
    pub(crate) fn replicas_on(&self, node: NodeId) -> Vec<(ShardId, ReplicaId, PlacedReplica)> {
        let replicas = self.replicas.iter().flat_map(|(shard, shard_replicas)| {
            shard_replicas
                .iter()
                .map(|(replica, placed)| (*shard, *replica, *placed))
        });
        replicas
            .filter(|(_, _, placed)| placed.node == node)
            .collect()
    }

    /// Returns the members with the `store` role. Only they vote and count toward quorums.
    pub(crate) fn storage_members(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.members
            .iter()
            .filter(|(_, member)| member.is_storage_node())
            .map(|(node, member)| (*node, member))
    }

    /// Returns the nodes that may receive replicas: the storage members that are not drained.
    pub(crate) fn nodes_eligible_for_replicas(&self) -> Vec<Site> {
        let sites = self
            .storage_members()
            .filter(|(node, _)| !self.drained.contains(node));
        sites
            .map(|(node, member)| Site {
                node,
                zone: member.zone.clone(),
            })
            .collect()
    }

    /// Returns the replicas of a shard that are not leaving.
    pub(crate) fn non_leaving_replicas(
        &self,
        shard: ShardId,
    ) -> impl Iterator<Item = (ReplicaId, PlacedReplica)> {
        let shard_replicas = self.replicas.get(&shard).into_iter().flatten();
        shard_replicas
            .filter(|(_, placed)| !placed.leaving)
            .map(|(replica, placed)| (*replica, *placed))
    }

    /// Returns the names of `nodes` in alphabetical order.
    pub(crate) fn sorted_names(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<String> {
        let mut names = Vec::from_iter(nodes.into_iter().map(|node| self.display_name(node)));
        names.sort_unstable();
        names
    }

    /// Whether `replica` existed and was removed. Replica ids are issued once, in ascending order.
    pub(crate) fn is_replica_removed(&self, replica: ReplicaId) -> bool {
        replica.0 < self.next_replica && self.node_of_replica(replica).is_none()
    }

    /// Returns the node that holds `replica`, which may belong to a shard or to the meta group.
    pub(crate) fn node_of_replica(&self, replica: ReplicaId) -> Option<NodeId> {
        let shard_node = self
            .replicas
            .values()
            .find_map(|shard_node| shard_node.get(&replica))
            .map(|p| p.node);
        let meta_node = || {
            self.members
                .iter()
                .find(|(_, m)| m.meta_replica == replica.0)
                .map(|(node, _)| *node)
        };
        shard_node.or_else(meta_node)
    }

    /// Returns the current or former name of a node, or its id if it never was a member.
    pub(crate) fn display_name(&self, node: NodeId) -> String {
        let name = self
            .members
            .get(&node)
            .map(|member| &member.name)
            .or_else(|| self.removed.get(&node));
        name.cloned().unwrap_or_else(|| node.to_string())
    }

    /// Returns the member with the given name or hexadecimal id.
    pub(crate) fn resolve_member(&self, node: &str) -> Result<NodeId, Failure> {
        let by_name = self
            .members
            .iter()
            .find(|(_, member)| member.name == node)
            .map(|(id, _)| *id);
        let by_id = || u64::from_str_radix(node, 16).ok().map(NodeId);
        by_name
            .or_else(|| by_id().filter(|id| self.members.contains_key(id)))
            .ok_or_else(|| Failure::invalid(format!("there is no node {node:?} in the cluster")))
    }

    /// Returns the shards of which `node` has, or may have, the only replica: the replacement of a
    /// leaving replica may have no data yet.
    pub(crate) fn shards_stored_only_on(&self, node: NodeId) -> Vec<ShardId> {
        let replicas = self.replicas_on(node).into_iter();
        replicas
            .map(|(shard, ..)| shard)
            .filter(|shard| self.non_leaving_replicas(*shard).count() < 2)
            .collect()
    }

    /// Returns the settings with `changes` applied. Rejects a new replication factor for which
    /// there are too few nodes.
    pub(crate) fn settings_with_changes(
        &self,
        changes: &[(String, String)],
    ) -> Result<ClusterSettings, SettingError> {
        let new = self.settings.with_changes(changes)?;
        let factor = new.replication_factor();
        let members = self.nodes_eligible_for_replicas().len();
        if factor != self.settings.replication_factor() && factor > members {
            return Err(SettingError::TooFewNodes { factor, members });
        }
        let shards = self.map.key_ranges().len();
        if new.shard_count() != self.settings.shard_count()
            && new.shard_count().is_some_and(|count| count < shards)
        {
            return Err(SettingError::FewerShards(shards));
        }
        Ok(new)
    }

    /// Returns the number of shards that the cluster has once no split is due.
    pub(crate) fn wanted_shard_count(&self) -> usize {
        let nodes = self.nodes_eligible_for_replicas().into_iter();
        let nodes = nodes.filter(|site| !self.lost.contains(&site.node)).count();
        (self.settings.wanted_shard_count(nodes)).max(self.map.key_ranges().len())
    }

    /// Returns the split in progress if its children have replaced their parent in the map.
    pub(crate) fn committed_split(&self) -> Option<&split::Split> {
        self.split.as_ref().filter(|split| split.is_committed())
    }

    /// Returns the replica of `shard` that starts the first election, chosen so that leaders are
    /// balanced from the start.
    pub(crate) fn initial_leader_replica(&self, shard: ShardId) -> Option<ReplicaId> {
        let shard_replicas = self.replicas.get(&shard)?;
        shard_replicas
            .keys()
            .nth(shard.0 as usize % shard_replicas.len().max(1))
            .copied()
    }
}

fn cluster_member_storage_key(node: NodeId) -> Vec<u8> {
    format!("member/{:016x}", node.0).into_bytes()
}

fn removed_node_storage_key(node: NodeId) -> Vec<u8> {
    format!("removed/{:016x}", node.0).into_bytes()
}

fn lost_node_storage_key(node: NodeId) -> Vec<u8> {
    format!("lost/{:016x}", node.0).into_bytes()
}

fn drained_node_storage_key(node: NodeId) -> Vec<u8> {
    format!("drained/{:016x}", node.0).into_bytes()
}

fn replica_placement_storage_key(shard: ShardId, replica: ReplicaId) -> Vec<u8> {
    format!("replica/{:08x}/{:016x}", shard.0, replica.0).into_bytes()
}

fn decode_node_id_from_key(key: &[u8], prefix: &str) -> Option<NodeId> {
    let text = std::str::from_utf8(key).ok()?.strip_prefix(prefix)?;
    u64::from_str_radix(text, 16).ok().map(NodeId)
}

fn decode_replica_placement_key(key: &[u8]) -> Option<(ShardId, ReplicaId)> {
    let text = std::str::from_utf8(key).ok()?.strip_prefix("replica/")?;
    let (shard, replica) = text.split_once('/')?;
    Some((
        ShardId(u32::from_str_radix(shard, 16).ok()?),
        ReplicaId(u64::from_str_radix(replica, 16).ok()?),
    ))
}

fn encode_replica_placement(placed: PlacedReplica) -> Vec<u8> {
    let mut bytes = placed.node.0.to_le_bytes().to_vec();
    bytes.push(u8::from(placed.is_initial));
    bytes.extend(placed.leaving.then_some(1));
    bytes
}

fn decode_replica_placement(bytes: &[u8]) -> Option<PlacedReplica> {
    let (node, rest) = bytes.split_first_chunk()?;
    let (is_initial, leaving) = match rest {
        [is_initial] => (*is_initial != 0, false),
        [is_initial, 1] => (*is_initial != 0, true),
        _ => return None,
    };
    Some(PlacedReplica {
        node: NodeId(u64::from_le_bytes(*node)),
        is_initial,
        leaving,
    })
}

/// Returns a counter of the changes to the cluster state; equal counts mean an equal state. Ignores
/// the coordination store, which writes to the same table all the time.
pub(crate) fn cluster_state_change_count(table: &MetaTable) -> u64 {
    CLUSTER_STATE_PREFIXES
        .iter()
        .map(|prefix| table.change_count_for_key_prefix(prefix))
        .sum()
}

/// Reads the cluster state. Returns `None` if no cluster was bootstrapped.
pub(crate) fn read_cluster_state(table: &MetaTable) -> Result<Option<Cluster>, ReplicationError> {
    preview_cluster_state_after_commands(table, [])
}

/// Returns the cluster state as it will be once `commands` are applied.
pub(crate) fn preview_cluster_state_after_commands(
    table: &MetaTable,
    commands: impl IntoIterator<Item = Command>,
) -> Result<Option<Cluster>, ReplicationError> {
    let mut pairs: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
    for prefix in CLUSTER_STATE_PREFIXES {
        pairs.extend(table.scan_by_prefix(prefix)?);
    }

    for Command {
        conditions: expect,
        writes,
    } in commands
    {
        if !expect
            .iter()
            .all(|(key, value)| pairs.get(key) == value.as_ref())
        {
            continue;
        }
        for write in writes {
            match write {
                MetaWrite::Put { key, value } => pairs.insert(key, value),
                MetaWrite::Delete { key } => pairs.remove(&key),
            };
        }
    }

    parse_cluster_state(&pairs)
}

fn parse_cluster_state(
    pairs: &BTreeMap<Vec<u8>, Vec<u8>>,
) -> Result<Option<Cluster>, ReplicationError> {
    let scan = |prefix: &'static str| {
        let from = pairs.range(prefix.as_bytes().to_vec()..);
        from.take_while(move |(key, _)| key.starts_with(prefix.as_bytes()))
    };
    let corrupt_record = |key: &[u8]| {
        ReplicationError::Meta(format!(
            "record {:?} is corrupt",
            String::from_utf8_lossy(key)
        ))
    };

    let Some(cluster) = pairs.get(CLUSTER) else {
        return Ok(None);
    };
    let cluster = std::str::from_utf8(cluster).map_err(|_| corrupt_record(CLUSTER))?;
    let (id, name) = cluster
        .split_once(' ')
        .ok_or_else(|| corrupt_record(CLUSTER))?;
    let id = u64::from_str_radix(id, 16).map_err(|_| corrupt_record(CLUSTER))?;

    let map = pairs.get(MAP).ok_or_else(|| corrupt_record(MAP))?;
    let map = topology::encoding::decode_shard_map(map)
        .map_err(|error| ReplicationError::Meta(error.to_string()))?;

    let mut members = BTreeMap::new();
    for (key, value) in scan("member/") {
        let node = decode_node_id_from_key(key, "member/").ok_or_else(|| corrupt_record(key))?;
        members.insert(
            node,
            Member::decode(value).ok_or_else(|| corrupt_record(key))?,
        );
    }

    let named_nodes = |prefix: &'static str| {
        let nodes = scan(prefix).map(|(key, name)| {
            let node = decode_node_id_from_key(key, prefix).ok_or_else(|| corrupt_record(key))?;
            Ok((node, String::from_utf8_lossy(name).into_owned()))
        });
        nodes.collect::<Result<BTreeMap<_, _>, ReplicationError>>()
    };
    let removed = named_nodes("removed/")?;
    let lost = named_nodes("lost/")?.into_keys().collect();
    let drained = named_nodes("drained/")?.into_keys().collect();

    let mut replicas: BTreeMap<ShardId, BTreeMap<ReplicaId, PlacedReplica>> = BTreeMap::new();
    for (key, value) in scan("replica/") {
        let (shard, replica) =
            decode_replica_placement_key(key).ok_or_else(|| corrupt_record(key))?;
        let placed = decode_replica_placement(value).ok_or_else(|| corrupt_record(key))?;
        replicas.entry(shard).or_default().insert(replica, placed);
    }

    let next = pairs
        .get(NEXT_REPLICA)
        .ok_or_else(|| corrupt_record(NEXT_REPLICA))?;
    let next_replica = next
        .as_slice()
        .try_into()
        .map(u64::from_le_bytes)
        .map_err(|_| corrupt_record(NEXT_REPLICA))?;
    let settings = ClusterSettings::decode(pairs.get(SETTINGS).map_or(&[], Vec::as_slice))?;
    let decode_split = |bytes| split::Split::decode(bytes).ok_or_else(|| corrupt_record(SPLIT));
    let split = (pairs.get(SPLIT).map(Vec::as_slice).map(decode_split)).transpose()?;
    let name = name.to_owned();

    Ok(Some(Cluster {
        id,
        name,
        map,
        members,
        removed,
        lost,
        drained,
        replicas,
        next_replica,
        settings,
        split,
    }))
}
