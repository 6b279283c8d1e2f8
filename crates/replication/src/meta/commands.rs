//! Commands that change the meta state. Each is built from the known state and applies only if that state is still current.

use std::collections::{BTreeMap, BTreeSet};

use model::{NodeId, ReplicaId, ShardId};
use storage::MetaWrite;
use topology::ShardMap;
use topology::moves::ReplicaChange;
use topology::replicas::{Site, missing_replicas};

use super::{
    CLUSTER, Cluster, MAP, NEXT_REPLICA, PlacedReplica, SETTINGS, drained_key, encode_placed, lost_key,
    member_key, removed_key, replica_key,
};
use crate::meta::members::{Candidate, Member, NodeFacts};
use crate::meta::settings::{ClusterSettings, KEYS};
use crate::raft::command::Command;

/// Who forms a cluster, with what.
#[derive(Clone, Debug)]
pub(crate) struct BootstrapSpec<'a> {
    pub(crate) cluster_id: u64,
    pub(crate) name: &'a str,
    /// The founders with their replicas of the meta group.
    pub(crate) members: &'a BTreeMap<NodeId, Member>,
    /// `replication-factor` and `shards` are in it.
    pub(crate) settings: &'a ClusterSettings,
    pub(crate) shards: u32,
}

/// The command that forms a cluster: done once, since it expects that there is none.
pub(crate) fn form(founding: &BootstrapSpec<'_>) -> Command {
    let map = ShardMap::initial(founding.shards);
    let mut writes = Vec::new();
    let mut put = |key: Vec<u8>, value: Vec<u8>| writes.push(MetaWrite::Put { key, value });
    put(CLUSTER.to_vec(), format!("{:016x} {}", founding.cluster_id, founding.name).into_bytes());
    for (node, member) in founding.members {
        put(member_key(*node), member.encode());
    }
    let sites = founding.members.iter().map(|(node, m)| Site { node: *node, zone: m.zone.clone() });
    let sites: Vec<Site> = sites.collect();
    let empty: BTreeMap<ShardId, Vec<NodeId>> =
        map.all_shards().into_iter().map(|shard| (shard, Vec::new())).collect();
    let mut replica = founding.members.values().map(|m| m.meta_replica).max().unwrap_or(0) + 1;
    for (shard, node) in missing_replicas(&sites, &empty, founding.settings.replication_factor()) {
        put(
            replica_key(shard, ReplicaId(replica)),
            encode_placed(PlacedReplica { node, founder: true, leaving: false }),
        );
        replica += 1;
    }
    put(NEXT_REPLICA.to_vec(), replica.to_le_bytes().to_vec());
    put(MAP.to_vec(), topology::encoding::encode(&map));
    put(SETTINGS.to_vec(), founding.settings.encode());
    Command { expect: vec![(CLUSTER.to_vec(), None)], writes }
}

/// The command that makes a node a member, with the next replica id as its replica of the meta group.
///
/// The third storage node raises a replication factor of 1 to 3, unless a flag pins it. Only this step does, so that a factor that
/// an operator has lowered stays.
pub(crate) fn join(cluster: &Cluster, candidate: &Candidate, facts: NodeFacts) -> (Command, Member) {
    let member = Member { facts, ..candidate.clone().into_member(cluster.next_replica) };
    let next = cluster.next_replica + 1;
    let mut command = Command {
        expect: vec![
            (NEXT_REPLICA.to_vec(), Some(cluster.next_replica.to_le_bytes().to_vec())),
            (member_key(candidate.node), None),
            (removed_key(candidate.node), None),
        ],
        writes: vec![
            MetaWrite::Put { key: member_key(candidate.node), value: member.encode() },
            MetaWrite::Put { key: NEXT_REPLICA.to_vec(), value: next.to_le_bytes().to_vec() },
        ],
    };
    let is_third = member.stores() && cluster.sites().len() == 2;
    if is_third
        && cluster.settings.replication_factor() == 1
        && member.allows_replication()
        && cluster.storing().all(|(_, member)| member.allows_replication())
    {
        let mut settings = cluster.settings.clone();
        settings.version += 1;
        settings.values.insert("replication-factor".to_owned(), "3".to_owned());
        let raise = set_settings(&cluster.settings, &settings);
        command.expect.extend(raise.expect);
        command.writes.extend(raise.writes);
    }
    (command, member)
}

/// The command that makes the node `to` have the replicas that `from` has of shards that others have too, and its place in
/// the meta group, all under new ids: what those replicas acknowledged and voted counts no longer. `from` and `to` may be the
/// same node. `None` when `from` is no member.
pub(crate) fn take_over(
    cluster: &Cluster,
    from: NodeId,
    to: &Candidate,
    facts: NodeFacts,
) -> Option<Command> {
    let old = cluster.members.get(&from)?;
    let mut next = cluster.next_replica;
    let member = Member { facts, ..to.clone().into_member(next) };
    next += 1;
    let mut expect = vec![
        (NEXT_REPLICA.to_vec(), Some(cluster.next_replica.to_le_bytes().to_vec())),
        (member_key(from), Some(old.encode())),
    ];
    let mut writes = vec![MetaWrite::Delete { key: lost_key(from) }];
    if to.node != from {
        expect.push((member_key(to.node), None));
        expect.push((removed_key(to.node), None));
        writes.push(MetaWrite::Delete { key: member_key(from) });
        writes.push(MetaWrite::Delete { key: drained_key(from) });
        writes.extend(tombstone(from, old));
    }
    writes.push(MetaWrite::Put { key: member_key(to.node), value: member.encode() });
    let only = cluster.only_on(from);
    for (shard, replica, placed) in
        cluster.replicas_on(from).into_iter().filter(|(shard, ..)| !only.contains(shard))
    {
        writes.push(MetaWrite::Delete { key: replica_key(shard, replica) });
        if placed.leaving {
            // Another one has its place already.
            continue;
        }
        let placed = PlacedReplica { node: to.node, founder: false, leaving: false };
        writes
            .push(MetaWrite::Put { key: replica_key(shard, ReplicaId(next)), value: encode_placed(placed) });
        next += 1;
    }
    writes.push(MetaWrite::Put { key: NEXT_REPLICA.to_vec(), value: next.to_le_bytes().to_vec() });
    Some(Command { expect, writes })
}

/// The command that gives the node of a replica another one in its place: what the old one acknowledged and voted counts no longer.
/// `None` where it has no record that stays.
pub(crate) fn renew_replica(cluster: &Cluster, shard: ShardId, replica: ReplicaId) -> Option<Command> {
    let placed = *cluster.replicas.get(&shard)?.get(&replica).filter(|placed| !placed.leaving)?;
    let (old, next) = (replica_key(shard, replica), cluster.next_replica);
    let new = encode_placed(PlacedReplica { node: placed.node, founder: false, leaving: false });
    Some(Command {
        expect: vec![no_new_copies(cluster), (old.clone(), Some(encode_placed(placed)))],
        writes: vec![
            MetaWrite::Delete { key: old },
            MetaWrite::Put { key: replica_key(shard, ReplicaId(next)), value: new },
            MetaWrite::Put { key: NEXT_REPLICA.to_vec(), value: (next + 1).to_le_bytes().to_vec() },
        ],
    })
}

/// What keeps a node from coming back under its id. One that stores nothing is another node at every start: there would be a
/// tombstone for each.
fn tombstone(node: NodeId, member: &Member) -> Option<MetaWrite> {
    let put = || MetaWrite::Put { key: removed_key(node), value: member.name.clone().into_bytes() };
    member.stores().then(put)
}

/// The command that notes that another node may take the place of `node`.
pub(crate) fn mark_lost(node: NodeId, member: &Member) -> Command {
    Command {
        expect: vec![(member_key(node), Some(member.encode()))],
        writes: vec![MetaWrite::Put { key: lost_key(node), value: member.name.clone().into_bytes() }],
    }
}

/// The command that brings a member's record up to what the node says itself now: its address, what its flags say, and the
/// rest. When that makes all members' flags agree on something new, the settings follow. `None` when nothing changed.
pub(crate) fn announce(cluster: &Cluster, candidate: &Candidate, facts: NodeFacts) -> Option<Command> {
    let old = cluster.members.get(&candidate.node)?;
    let new = Member { facts, ..candidate.clone().into_member(old.meta_replica) };
    let is_lost = cluster.lost.contains(&candidate.node);
    if new == *old && !is_lost {
        return None;
    }
    let mut command = Command {
        expect: vec![(member_key(candidate.node), Some(old.encode()))],
        writes: vec![MetaWrite::Put { key: member_key(candidate.node), value: new.encode() }],
    };
    if is_lost {
        command.writes.push(MetaWrite::Delete { key: lost_key(candidate.node) });
    }
    if !candidate.stores() {
        // It has no say in what is kept.
        return Some(command);
    }
    let changed: Vec<String> = new
        .own
        .iter()
        .filter(|(key, value)| old.own.get(*key) != Some(value) && KEYS.iter().any(|(known, _)| known == key))
        .map(|(key, _)| key.clone())
        .collect();
    let others: Vec<_> = cluster.storing().filter(|(node, _)| *node != candidate.node).collect();
    if !changed.is_empty() {
        // Two nodes that change at once must see each other, or neither would be the last to ask.
        let unchanged = others.iter().map(|(node, member)| (member_key(*node), Some(member.encode())));
        command.expect.extend(unchanged);
    }
    let own: Vec<_> = others.iter().map(|(_, member)| &member.own).chain([&new.own]).collect();
    let asked = cluster.settings.asked_by_all(&own, &changed);
    // What cannot be set stays drift, and is shown as that.
    if !asked.is_empty()
        && let Ok(settings) = cluster.settings.changed(&asked)
    {
        let set = set_settings(&cluster.settings, &settings);
        command.expect.extend(set.expect);
        command.writes.extend(set.writes);
    }
    Some(command)
}

/// The command that adds replicas of shards to nodes; `None` if there are none.
pub(crate) fn add_replicas(cluster: &Cluster, missing: &[(ShardId, NodeId)]) -> Option<Command> {
    if missing.is_empty() {
        return None;
    }
    let mut writes = Vec::new();
    let mut replica = cluster.next_replica;
    for &(shard, node) in missing {
        let value = encode_placed(PlacedReplica { node, founder: false, leaving: false });
        writes.push(MetaWrite::Put { key: replica_key(shard, ReplicaId(replica)), value });
        replica += 1;
    }
    writes.push(MetaWrite::Put { key: NEXT_REPLICA.to_vec(), value: replica.to_le_bytes().to_vec() });
    let mut expect = vec![no_new_copies(cluster), (SETTINGS.to_vec(), Some(cluster.settings.encode()))];
    let targets: BTreeSet<NodeId> = missing.iter().map(|(_, node)| *node).collect();
    expect.extend(targets.into_iter().map(|node| (removed_key(node), None)));
    Some(Command { expect, writes })
}

/// The command that removes a member that has no replica of a shard, for good.
pub(crate) fn remove_member(node: NodeId, member: &Member) -> Command {
    let gone = [member_key(node), lost_key(node), drained_key(node)].map(|key| MetaWrite::Delete { key });
    Command {
        expect: vec![(member_key(node), Some(member.encode()))],
        writes: gone.into_iter().chain(tombstone(node, member)).collect(),
    }
}

/// The same of one that stores: only while no copies are placed anywhere, which could be there.
pub(crate) fn remove_empty(cluster: &Cluster, node: NodeId, member: &Member) -> Command {
    let mut command = remove_member(node, member);
    command.expect.push(no_new_copies(cluster));
    command
}

/// The command that removes the `lost` nodes with their replicas, and creates the `empty` shards again on other nodes.
pub(crate) fn remove_lost(cluster: &Cluster, lost: &[NodeId], empty: &[ShardId]) -> Command {
    let mut expect = vec![no_new_copies(cluster)];
    let mut writes = Vec::new();
    for (node, member) in cluster.members.iter().filter(|(node, _)| lost.contains(node)) {
        let removal = remove_member(*node, member);
        expect.extend(removal.expect);
        writes.extend(removal.writes);
    }

    for (shard, replicas) in &cluster.replicas {
        let is_dropped = |placed: &PlacedReplica| lost.contains(&placed.node) || empty.contains(shard);
        if !replicas.values().any(is_dropped) {
            continue;
        }
        for (replica, placed) in replicas {
            let key = replica_key(*shard, *replica);
            expect.push((key.clone(), Some(encode_placed(*placed))));

            // A replica that was leaving may now be the only one with data.
            let value = encode_placed(PlacedReplica { node: placed.node, founder: false, leaving: false });
            writes.push(if is_dropped(placed) {
                MetaWrite::Delete { key }
            } else {
                MetaWrite::Put { key, value }
            });
        }
    }

    let survivors: Vec<NodeId> =
        cluster.storing().map(|(node, _)| node).filter(|node| !lost.contains(node)).collect();
    let mut next = cluster.next_replica;
    for (shard, node) in empty.iter().zip(survivors.into_iter().cycle()) {
        let value = encode_placed(PlacedReplica { node, founder: true, leaving: false });
        writes.push(MetaWrite::Put { key: replica_key(*shard, ReplicaId(next)), value });
        next += 1;
    }
    writes.push(MetaWrite::Put { key: NEXT_REPLICA.to_vec(), value: next.to_le_bytes().to_vec() });
    Command { expect, writes }
}

/// The condition that no replica was placed since.
fn no_new_copies(cluster: &Cluster) -> (Vec<u8>, Option<Vec<u8>>) {
    (NEXT_REPLICA.to_vec(), Some(cluster.next_replica.to_le_bytes().to_vec()))
}

/// The command that has copies come and go, all of `changes` or none: those that go stay until their group has them no more,
/// those that come get new ids. `None` where one of them does not fit the state. Only for shards that have had a leader: from then
/// on nobody needs to know with whom they began.
pub(crate) fn rearrange(cluster: &Cluster, changes: &[ReplicaChange]) -> Option<Command> {
    let (mut expect, mut writes) = (vec![no_new_copies(cluster)], Vec::new());
    let shards: BTreeSet<ShardId> = changes.iter().map(|change| change.shard).collect();
    for shard in shards {
        for (replica, placed) in cluster.replicas.get(&shard)? {
            let is_asked = |which: fn(&ReplicaChange) -> Option<NodeId>| {
                changes.iter().any(|change| change.shard == shard && which(change) == Some(placed.node))
            };
            // One that was to leave may stay: its log is here until its record is gone.
            let leaving = is_asked(|change| change.from) || placed.leaving && !is_asked(|change| change.to);
            let now = PlacedReplica { founder: false, leaving, ..*placed };
            let key = replica_key(shard, *replica);
            expect.push((key.clone(), Some(encode_placed(*placed))));
            if now != *placed {
                writes.push(MetaWrite::Put { key, value: encode_placed(now) });
            }
        }
    }
    let mut next = cluster.next_replica;
    for ReplicaChange { shard, from, to } in changes {
        let stays = |node: NodeId| cluster.staying(*shard).any(|(_, placed)| placed.node == node);
        if from.is_some_and(|from| !stays(from)) || to.is_some_and(stays) {
            return None;
        }
        let Some(to) = to else { continue };
        let member = cluster.members.get(to).filter(|member| member.stores())?;
        expect.push((member_key(*to), Some(member.encode())));
        if cluster.replicas[shard].values().any(|placed| placed.node == *to) {
            continue;
        }
        let value = encode_placed(PlacedReplica { node: *to, founder: false, leaving: false });
        writes.push(MetaWrite::Put { key: replica_key(*shard, ReplicaId(next)), value });
        next += 1;
    }
    writes.push(MetaWrite::Put { key: NEXT_REPLICA.to_vec(), value: next.to_le_bytes().to_vec() });
    Some(Command { expect, writes })
}

/// The command that ends a copy which its group has no more: only then its node deletes it.
pub(crate) fn end_replica(shard: ShardId, replica: ReplicaId, placed: PlacedReplica) -> Command {
    let key = replica_key(shard, replica);
    Command {
        expect: vec![(key.clone(), Some(encode_placed(placed)))],
        writes: vec![MetaWrite::Delete { key }],
    }
}

/// The command that says whether a member is to have copies.
pub(crate) fn set_drained(node: NodeId, member: &Member, drained: bool) -> Command {
    let key = drained_key(node);
    Command {
        expect: vec![(member_key(node), Some(member.encode()))],
        writes: vec![if drained {
            MetaWrite::Put { key, value: member.name.clone().into_bytes() }
        } else {
            MetaWrite::Delete { key }
        }],
    }
}

/// The writes that make of the state that of a cluster of one member, with one replica of each shard and no past.
pub(crate) fn sole_member(
    cluster: &Cluster,
    cluster_id: u64,
    node: NodeId,
    member: &Member,
    replicas: &BTreeMap<ShardId, ReplicaId>,
    next_replica: u64,
) -> Vec<MetaWrite> {
    let mut gone: Vec<Vec<u8>> = cluster.members.keys().map(|node| member_key(*node)).collect();
    gone.extend(cluster.removed.keys().map(|node| removed_key(*node)));
    gone.extend(cluster.lost.iter().map(|node| lost_key(*node)));
    gone.extend(cluster.drained.iter().map(|node| drained_key(*node)));
    for (shard, of_shard) in &cluster.replicas {
        gone.extend(of_shard.keys().map(|replica| replica_key(*shard, *replica)));
    }
    let mut writes: Vec<MetaWrite> = gone.into_iter().map(|key| MetaWrite::Delete { key }).collect();
    let mut put = |key: Vec<u8>, value: Vec<u8>| writes.push(MetaWrite::Put { key, value });
    put(CLUSTER.to_vec(), format!("{cluster_id:016x} {}", cluster.name).into_bytes());
    put(member_key(node), member.encode());
    for (shard, replica) in replicas {
        put(
            replica_key(*shard, *replica),
            encode_placed(PlacedReplica { node, founder: true, leaving: false }),
        );
    }
    put(NEXT_REPLICA.to_vec(), next_replica.to_le_bytes().to_vec());
    let mut settings = cluster.settings.clone();
    settings.version += 1;
    settings.values.insert("replication-factor".to_owned(), "1".to_owned());
    put(SETTINGS.to_vec(), settings.encode());
    writes
}

/// The command that changes the settings.
pub(crate) fn set_settings(old: &ClusterSettings, new: &ClusterSettings) -> Command {
    Command {
        expect: vec![(SETTINGS.to_vec(), Some(old.encode()))],
        writes: vec![MetaWrite::Put { key: SETTINGS.to_vec(), value: new.encode() }],
    }
}
