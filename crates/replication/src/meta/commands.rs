//! Commands that change the cluster metadata in the meta Raft group. Each is a compare-and-swap: it
//! applies only if the records that it was built from are unchanged.

use std::collections::{BTreeMap, BTreeSet};

use model::{NodeId, ReplicaId, ShardId};
use storage::MetaWrite;
use topology::ShardMap;
use topology::moves::ReplicaChange;
use topology::replicas::{Site, place_missing_replicas};

use super::{
    CLUSTER, Cluster, MAP, NEXT_REPLICA, PlacedReplica, SETTINGS, SPLIT,
    cluster_member_storage_key, drained_node_storage_key, encode_replica_placement,
    lost_node_storage_key, removed_node_storage_key, replica_placement_storage_key,
};
use crate::meta::members::{Candidate, Member, NodeFacts};
use crate::meta::settings::{ClusterSettings, KEYS};
use crate::raft::command::Command;

/// The founding members and the settings of a new cluster.
#[derive(Clone, Debug)]
pub(crate) struct BootstrapSpec<'a> {
    pub(crate) cluster_id: u64,
    pub(crate) name: &'a str,
    /// The nodes that bootstrap the cluster, each with the id of its meta group replica.
    pub(crate) members: &'a BTreeMap<NodeId, Member>,
    /// The initial settings, including `replication-factor` and `shards`.
    pub(crate) settings: &'a ClusterSettings,
    pub(crate) shards: u32,
}

/// Builds the command that bootstraps a cluster. It applies only once, because it expects that no
/// cluster exists.
pub(crate) fn bootstrap_cluster(spec: &BootstrapSpec<'_>) -> Command {
    let map = ShardMap::new_with_equal_key_ranges(spec.shards);
    let mut writes = Vec::new();
    let mut put = |key: Vec<u8>, value: Vec<u8>| writes.push(MetaWrite::Put { key, value });
    put(
        CLUSTER.to_vec(),
        format!("{:016x} {}", spec.cluster_id, spec.name).into_bytes(),
    );
    for (node, member) in spec.members {
        put(cluster_member_storage_key(*node), member.encode());
    }

    let sites = spec.members.iter().map(|(node, m)| Site {
        node: *node,
        zone: m.zone.clone(),
    });
    let sites: Vec<Site> = sites.collect();
    let no_replicas: BTreeMap<ShardId, Vec<NodeId>> = map
        .all_shards()
        .into_iter()
        .map(|shard| (shard, Vec::new()))
        .collect();
    let mut next_replica = spec
        .members
        .values()
        .map(|m| m.meta_replica)
        .max()
        .unwrap_or(0)
        + 1;
    for (shard, node) in
        place_missing_replicas(&sites, &no_replicas, spec.settings.replication_factor())
    {
        put(
            replica_placement_storage_key(shard, ReplicaId(next_replica)),
            encode_replica_placement(PlacedReplica {
                node,
                is_initial: true,
                leaving: false,
            }),
        );
        next_replica += 1;
    }

    put(NEXT_REPLICA.to_vec(), next_replica.to_le_bytes().to_vec());
    put(MAP.to_vec(), topology::encoding::encode_shard_map(&map));
    put(SETTINGS.to_vec(), spec.settings.encode());
    Command {
        conditions: vec![(CLUSTER.to_vec(), None)],
        writes,
    }
}

/// Builds the command that adds a member, with the next replica id as its replica of the meta
/// group.
///
/// Adding the third storage node raises a replication factor of 1 to 3, unless a flag pins the
/// factor. No other change raises it, so a factor that an operator has lowered stays.
pub(crate) fn add_member(
    cluster: &Cluster,
    candidate: &Candidate,
    facts: NodeFacts,
) -> (Command, Member) {
    let member = Member {
        facts,
        ..candidate.clone().into_member(cluster.next_replica)
    };
    let next = cluster.next_replica + 1;
    let mut command = Command {
        conditions: vec![
            (
                NEXT_REPLICA.to_vec(),
                Some(cluster.next_replica.to_le_bytes().to_vec()),
            ),
            (cluster_member_storage_key(candidate.node), None),
            (removed_node_storage_key(candidate.node), None),
        ],
        writes: vec![
            MetaWrite::Put {
                key: cluster_member_storage_key(candidate.node),
                value: member.encode(),
            },
            MetaWrite::Put {
                key: NEXT_REPLICA.to_vec(),
                value: next.to_le_bytes().to_vec(),
            },
        ],
    };

    let is_third = member.is_storage_node() && cluster.nodes_eligible_for_replicas().len() == 2;
    if is_third
        && cluster.settings.replication_factor() == 1
        && member.allows_raising_replication_factor()
        && cluster
            .storage_members()
            .all(|(_, member)| member.allows_raising_replication_factor())
    {
        let mut settings = cluster.settings.clone();
        settings.version += 1;
        settings
            .values
            .insert("replication-factor".to_owned(), "3".to_owned());
        let raise = replace_cluster_settings(&cluster.settings, &settings);
        command.conditions.extend(raise.conditions);
        command.writes.extend(raise.writes);
    }

    (command, member)
}

/// Builds the command that reassigns replicas from node `from` to node `to`: that of the meta
/// group, and those of all shards that also have replicas on other nodes. All get new ids, so the
/// acknowledgements and votes of the old replicas no longer count. `from` and `to` may be the same
/// node. Returns `None` if `from` is not a member.
pub(crate) fn reassign_replicas_to_node(
    cluster: &Cluster,
    from: NodeId,
    to: &Candidate,
    facts: NodeFacts,
) -> Option<Command> {
    let old = cluster.members.get(&from)?;
    let mut next_replica = cluster.next_replica;
    let member = Member {
        facts,
        ..to.clone().into_member(next_replica)
    };
    next_replica += 1;

    let mut expect = vec![
        (
            NEXT_REPLICA.to_vec(),
            Some(cluster.next_replica.to_le_bytes().to_vec()),
        ),
        (cluster_member_storage_key(from), Some(old.encode())),
    ];
    let mut writes = vec![MetaWrite::Delete {
        key: lost_node_storage_key(from),
    }];
    if to.node != from {
        expect.push((cluster_member_storage_key(to.node), None));
        expect.push((removed_node_storage_key(to.node), None));
        writes.push(MetaWrite::Delete {
            key: cluster_member_storage_key(from),
        });
        writes.push(MetaWrite::Delete {
            key: drained_node_storage_key(from),
        });
        writes.extend(build_tombstone_write_for_removed_node(from, old));
    }
    writes.push(MetaWrite::Put {
        key: cluster_member_storage_key(to.node),
        value: member.encode(),
    });

    let unreplicated = cluster.shards_stored_only_on(from);
    for (shard, replica, placed) in cluster
        .replicas_on(from)
        .into_iter()
        .filter(|(shard, ..)| !unreplicated.contains(shard))
    {
        writes.push(MetaWrite::Delete {
            key: replica_placement_storage_key(shard, replica),
        });
        if placed.leaving {
            // A replica that is being moved off its node is not recreated, because its replacement
            // already exists on another node.
            continue;
        }
        let placed = PlacedReplica {
            node: to.node,
            is_initial: false,
            leaving: false,
        };
        writes.push(MetaWrite::Put {
            key: replica_placement_storage_key(shard, ReplicaId(next_replica)),
            value: encode_replica_placement(placed),
        });
        next_replica += 1;
    }

    writes.push(MetaWrite::Put {
        key: NEXT_REPLICA.to_vec(),
        value: next_replica.to_le_bytes().to_vec(),
    });
    Some(Command {
        conditions: expect,
        writes,
    })
}

/// Builds the command that replaces a replica with a new one on the same node, so that the
/// acknowledgements and votes of the old one no longer count. Returns `None` if the replica is
/// unknown or leaving.
pub(crate) fn recreate_replica_with_new_id(
    cluster: &Cluster,
    shard: ShardId,
    replica: ReplicaId,
) -> Option<Command> {
    let placed = *cluster
        .replicas
        .get(&shard)?
        .get(&replica)
        .filter(|placed| !placed.leaving)?;
    let old_key = replica_placement_storage_key(shard, replica);
    let next_replica = cluster.next_replica;
    let new_record = encode_replica_placement(PlacedReplica {
        node: placed.node,
        is_initial: false,
        leaving: false,
    });
    Some(Command {
        conditions: vec![
            no_new_replicas_precondition(cluster),
            (old_key.clone(), Some(encode_replica_placement(placed))),
        ],
        writes: vec![
            MetaWrite::Delete { key: old_key },
            MetaWrite::Put {
                key: replica_placement_storage_key(shard, ReplicaId(next_replica)),
                value: new_record,
            },
            MetaWrite::Put {
                key: NEXT_REPLICA.to_vec(),
                value: (next_replica + 1).to_le_bytes().to_vec(),
            },
        ],
    })
}

/// Returns the write that prevents a node from rejoining under its id. Stateless nodes get none:
/// they have a new id at every start, so their tombstones would pile up.
fn build_tombstone_write_for_removed_node(node: NodeId, member: &Member) -> Option<MetaWrite> {
    let put = || MetaWrite::Put {
        key: removed_node_storage_key(node),
        value: member.name.clone().into_bytes(),
    };
    member.is_storage_node().then(put)
}

/// Builds the command that marks `node` as lost, so that another node may replace it.
pub(crate) fn mark_node_lost(node: NodeId, member: &Member) -> Command {
    Command {
        conditions: vec![(cluster_member_storage_key(node), Some(member.encode()))],
        writes: vec![MetaWrite::Put {
            key: lost_node_storage_key(node),
            value: member.name.clone().into_bytes(),
        }],
    }
}

/// Builds the command that updates a member's record with its current address, command-line flags
/// and self-reported properties (`facts`). A changed flag that most storage nodes now share becomes
/// the cluster setting. Returns `None` if nothing changed.
pub(crate) fn update_member(
    cluster: &Cluster,
    candidate: &Candidate,
    facts: NodeFacts,
) -> Option<Command> {
    let old = cluster.members.get(&candidate.node)?;
    let new = Member {
        facts,
        ..candidate.clone().into_member(old.meta_replica)
    };
    let is_lost = cluster.lost.contains(&candidate.node);
    if new == *old && !is_lost {
        return None;
    }

    let mut command = Command {
        conditions: vec![(
            cluster_member_storage_key(candidate.node),
            Some(old.encode()),
        )],
        writes: vec![MetaWrite::Put {
            key: cluster_member_storage_key(candidate.node),
            value: new.encode(),
        }],
    };
    if is_lost {
        command.writes.push(MetaWrite::Delete {
            key: lost_node_storage_key(candidate.node),
        });
    }

    if !candidate.is_storage_node() {
        // The flags of a stateless node do not affect the cluster settings.
        return Some(command);
    }

    let changed_keys: Vec<String> = new
        .node_config
        .iter()
        .filter(|(key, value)| {
            old.node_config.get(*key) != Some(value) && KEYS.contains(&(key.as_str(), true))
        })
        .map(|(key, _)| key.clone())
        .collect();
    let others: Vec<_> = cluster
        .storage_members()
        .filter(|(node, _)| *node != candidate.node)
        .collect();
    if !changed_keys.is_empty() {
        // Require that the other members' records are unchanged: two nodes that change a flag
        // concurrently must see each other's change, or neither would find that enough nodes agree.
        let unchanged = others
            .iter()
            .map(|(node, member)| (cluster_member_storage_key(*node), Some(member.encode())));
        command.conditions.extend(unchanged);
    }

    let node_configs: Vec<_> = others
        .iter()
        .map(|(_, member)| &member.node_config)
        .chain([&new.node_config])
        .collect();
    let requested = cluster
        .settings
        .setting_changes_requested_by_majority(&node_configs, &changed_keys);
    // A cluster setting that the nodes' flags request is not applied if it is invalid; the
    // differing flags are reported as configuration drift instead.
    if !requested.is_empty()
        && let Ok(settings) = cluster.settings.with_changes(&requested)
    {
        let settings_update = replace_cluster_settings(&cluster.settings, &settings);
        command.conditions.extend(settings_update.conditions);
        command.writes.extend(settings_update.writes);
    }
    Some(command)
}

/// Builds the command that creates the `missing` replicas, each given as a shard and its node.
/// Returns `None` if there are none.
pub(crate) fn add_replicas(cluster: &Cluster, missing: &[(ShardId, NodeId)]) -> Option<Command> {
    if missing.is_empty() {
        return None;
    }

    let mut writes = Vec::new();
    let mut next_replica = cluster.next_replica;
    for &(shard, node) in missing {
        let value = encode_replica_placement(PlacedReplica {
            node,
            is_initial: false,
            leaving: false,
        });
        writes.push(MetaWrite::Put {
            key: replica_placement_storage_key(shard, ReplicaId(next_replica)),
            value,
        });
        next_replica += 1;
    }
    writes.push(MetaWrite::Put {
        key: NEXT_REPLICA.to_vec(),
        value: next_replica.to_le_bytes().to_vec(),
    });

    let mut expect = vec![
        no_new_replicas_precondition(cluster),
        (SETTINGS.to_vec(), Some(cluster.settings.encode())),
    ];
    let targets: BTreeSet<NodeId> = missing.iter().map(|(_, node)| *node).collect();
    expect.extend(
        targets
            .into_iter()
            .map(|node| (removed_node_storage_key(node), None)),
    );
    Some(Command {
        conditions: expect,
        writes,
    })
}

/// Builds the command that permanently removes a member that has no shard replicas.
pub(crate) fn remove_member(node: NodeId, member: &Member) -> Command {
    let deletes = [
        cluster_member_storage_key(node),
        lost_node_storage_key(node),
        drained_node_storage_key(node),
    ]
    .map(|key| MetaWrite::Delete { key });
    Command {
        conditions: vec![(cluster_member_storage_key(node), Some(member.encode()))],
        writes: deletes
            .into_iter()
            .chain(build_tombstone_write_for_removed_node(node, member))
            .collect(),
    }
}

/// Builds the command that removes a storage member without replicas. It applies only if no replica
/// was placed meanwhile, because that replica could be on this node.
pub(crate) fn remove_empty_member(cluster: &Cluster, node: NodeId, member: &Member) -> Command {
    let mut command = remove_member(node, member);
    command
        .conditions
        .push(no_new_replicas_precondition(cluster));
    command
}

/// Builds the command that removes the `lost` nodes with their replicas, and recreates the shards
/// listed in `empty` without data on other nodes.
pub(crate) fn remove_lost_members(
    cluster: &Cluster,
    lost: &[NodeId],
    empty: &[ShardId],
) -> Command {
    let mut expect = vec![no_new_replicas_precondition(cluster)];
    let mut writes = Vec::new();
    for (node, member) in cluster
        .members
        .iter()
        .filter(|(node, _)| lost.contains(node))
    {
        let removal = remove_member(*node, member);
        expect.extend(removal.conditions);
        writes.extend(removal.writes);
    }

    for (shard, replicas) in &cluster.replicas {
        let is_dropped =
            |placed: &PlacedReplica| lost.contains(&placed.node) || empty.contains(shard);
        if !replicas.values().any(is_dropped) {
            continue;
        }
        for (replica, placed) in replicas {
            let key = replica_placement_storage_key(*shard, *replica);
            expect.push((key.clone(), Some(encode_replica_placement(*placed))));

            // Cancel any pending removal (`leaving`) of the surviving replicas, because a replica
            // that was being moved away may now be the only one with data.
            let value = encode_replica_placement(PlacedReplica {
                node: placed.node,
                is_initial: false,
                leaving: false,
            });
            writes.push(if is_dropped(placed) {
                MetaWrite::Delete { key }
            } else {
                MetaWrite::Put { key, value }
            });
        }
    }

    let survivors: Vec<NodeId> = cluster
        .storage_members()
        .map(|(node, _)| node)
        .filter(|node| !lost.contains(node))
        .collect();
    let mut next_replica = cluster.next_replica;
    for (shard, node) in empty.iter().zip(survivors.into_iter().cycle()) {
        let value = encode_replica_placement(PlacedReplica {
            node,
            is_initial: true,
            leaving: false,
        });
        writes.push(MetaWrite::Put {
            key: replica_placement_storage_key(*shard, ReplicaId(next_replica)),
            value,
        });
        next_replica += 1;
    }
    writes.push(MetaWrite::Put {
        key: NEXT_REPLICA.to_vec(),
        value: next_replica.to_le_bytes().to_vec(),
    });
    Command {
        conditions: expect,
        writes,
    }
}

/// Returns the command precondition that no replica id was issued since `cluster` was read.
pub(super) fn no_new_replicas_precondition(cluster: &Cluster) -> (Vec<u8>, Option<Vec<u8>>) {
    (
        NEXT_REPLICA.to_vec(),
        Some(cluster.next_replica.to_le_bytes().to_vec()),
    )
}

/// Builds the command that atomically starts all the replica additions, removals and moves in
/// `changes`. Outgoing replicas are marked as leaving until their Raft group has removed them, and
/// incoming ones get new ids. Returns `None` if a change does not match the cluster state.
///
/// Use it only for shards that have had a leader, because it clears the flag that marks a shard's
/// initial Raft members.
pub(crate) fn build_command_to_start_replica_changes(
    cluster: &Cluster,
    changes: &[ReplicaChange],
) -> Option<Command> {
    let mut expect = vec![no_new_replicas_precondition(cluster)];
    let mut writes = Vec::new();
    let shards: BTreeSet<ShardId> = changes.iter().map(|change| change.shard).collect();
    for shard in shards {
        for (replica, placed) in cluster.replicas.get(&shard)? {
            let is_requested = |endpoint: fn(&ReplicaChange) -> Option<NodeId>| {
                changes
                    .iter()
                    .any(|change| change.shard == shard && endpoint(change) == Some(placed.node))
            };
            // Moving a shard back to the node that it is leaving cancels the removal of that
            // replica. That is possible because the node keeps the Raft log until the replica's
            // record is deleted.
            let leaving = is_requested(|change| change.from)
                || placed.leaving && !is_requested(|change| change.to);

            let updated = PlacedReplica {
                is_initial: false,
                leaving,
                ..*placed
            };
            let key = replica_placement_storage_key(shard, *replica);
            expect.push((key.clone(), Some(encode_replica_placement(*placed))));
            if updated != *placed {
                writes.push(MetaWrite::Put {
                    key,
                    value: encode_replica_placement(updated),
                });
            }
        }
    }

    let mut next_replica = cluster.next_replica;
    for ReplicaChange { shard, from, to } in changes {
        let stays = |node: NodeId| {
            cluster
                .non_leaving_replicas(*shard)
                .any(|(_, placed)| placed.node == node)
        };
        if from.is_some_and(|from| !stays(from)) || to.is_some_and(stays) {
            return None;
        }

        let Some(to) = to else { continue };
        let member = cluster
            .members
            .get(to)
            .filter(|member| member.is_storage_node())?;
        expect.push((cluster_member_storage_key(*to), Some(member.encode())));
        if cluster.replicas[shard]
            .values()
            .any(|placed| placed.node == *to)
        {
            continue;
        }
        let value = encode_replica_placement(PlacedReplica {
            node: *to,
            is_initial: false,
            leaving: false,
        });
        writes.push(MetaWrite::Put {
            key: replica_placement_storage_key(*shard, ReplicaId(next_replica)),
            value,
        });
        next_replica += 1;
    }

    writes.push(MetaWrite::Put {
        key: NEXT_REPLICA.to_vec(),
        value: next_replica.to_le_bytes().to_vec(),
    });
    Some(Command {
        conditions: expect,
        writes,
    })
}

/// Builds the command that deletes a replica from the cluster metadata, after its Raft group has
/// removed it as a member. Only then does the replica's node delete its data.
pub(crate) fn delete_replica_record(
    shard: ShardId,
    replica: ReplicaId,
    placed: PlacedReplica,
) -> Command {
    let key = replica_placement_storage_key(shard, replica);
    Command {
        conditions: vec![(key.clone(), Some(encode_replica_placement(placed)))],
        writes: vec![MetaWrite::Delete { key }],
    }
}

/// Builds the command that marks a member as drained, or clears that mark.
pub(crate) fn set_member_drained(node: NodeId, member: &Member, drained: bool) -> Command {
    let key = drained_node_storage_key(node);
    Command {
        conditions: vec![(cluster_member_storage_key(node), Some(member.encode()))],
        writes: vec![if drained {
            MetaWrite::Put {
                key,
                value: member.name.clone().into_bytes(),
            }
        } else {
            MetaWrite::Delete { key }
        }],
    }
}

/// Returns the writes that turn the state into that of a single-node cluster, with one replica of
/// each shard and no record of former members.
pub(crate) fn meta_writes_to_become_single_node(
    cluster: &Cluster,
    cluster_id: u64,
    node: NodeId,
    member: &Member,
    replicas: &BTreeMap<ShardId, ReplicaId>,
    next_replica: u64,
) -> Vec<MetaWrite> {
    let mut obsolete_keys: Vec<Vec<u8>> = cluster
        .members
        .keys()
        .map(|node| cluster_member_storage_key(*node))
        .collect();
    obsolete_keys.extend(
        cluster
            .removed
            .keys()
            .map(|node| removed_node_storage_key(*node)),
    );
    obsolete_keys.extend(cluster.lost.iter().map(|node| lost_node_storage_key(*node)));
    obsolete_keys.extend(
        cluster
            .drained
            .iter()
            .map(|node| drained_node_storage_key(*node)),
    );
    obsolete_keys.push(SPLIT.to_vec());
    for (shard, shard_replicas) in &cluster.replicas {
        obsolete_keys.extend(
            shard_replicas
                .keys()
                .map(|replica| replica_placement_storage_key(*shard, *replica)),
        );
    }

    let mut writes: Vec<MetaWrite> = obsolete_keys
        .into_iter()
        .map(|key| MetaWrite::Delete { key })
        .collect();
    let mut put = |key: Vec<u8>, value: Vec<u8>| writes.push(MetaWrite::Put { key, value });
    put(
        CLUSTER.to_vec(),
        format!("{cluster_id:016x} {}", cluster.name).into_bytes(),
    );
    put(cluster_member_storage_key(node), member.encode());
    for (shard, replica) in replicas {
        put(
            replica_placement_storage_key(*shard, *replica),
            encode_replica_placement(PlacedReplica {
                node,
                is_initial: true,
                leaving: false,
            }),
        );
    }
    put(NEXT_REPLICA.to_vec(), next_replica.to_le_bytes().to_vec());

    let mut settings = cluster.settings.clone();
    settings.version += 1;
    settings
        .values
        .insert("replication-factor".to_owned(), "1".to_owned());
    put(SETTINGS.to_vec(), settings.encode());
    writes
}

/// Builds the command that replaces the settings `old` with `new`.
pub(crate) fn replace_cluster_settings(old: &ClusterSettings, new: &ClusterSettings) -> Command {
    Command {
        conditions: vec![(SETTINGS.to_vec(), Some(old.encode()))],
        writes: vec![MetaWrite::Put {
            key: SETTINGS.to_vec(),
            value: new.encode(),
        }],
    }
}
