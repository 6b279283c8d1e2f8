//! Tests of the commands that change the cluster metadata, applied to a table as the meta Raft
//! group would apply them, without network or nodes.

use model::LogIndex;

use topology::moves::ReplicaChange;

use super::members::{Candidate, NodeFacts};
use super::*;
use crate::raft::command::apply_meta_group_command;

fn build_bootstrap_members(count: u64) -> BTreeMap<NodeId, Member> {
    let member = |n: u64| Member {
        name: format!("n{n}"),
        zone: String::new(),
        address: format!("127.0.0.1:{}", 9000 + n),
        meta_replica: n,
        node_config: BTreeMap::from([("retention".to_owned(), "15d".to_owned())]),
        facts: NodeFacts::default(),
    };
    (1..=count).map(|n| (NodeId(n * 100), member(n))).collect()
}

fn settings_with_replication_factor(factor: &str) -> ClusterSettings {
    let values = BTreeMap::from([("replication-factor".to_owned(), factor.to_owned())]);
    ClusterSettings { version: 1, values }
}

fn bootstrap_command(members: &BTreeMap<NodeId, Member>, settings: &ClusterSettings) -> Command {
    bootstrap_cluster(&BootstrapSpec {
        cluster_id: 7,
        name: "eu",
        members,
        settings,
        shards: 4,
    })
}

/// Opens an empty key-value table for the cluster metadata. Returns its directory, its store and a
/// function that applies a command to it.
fn open_meta_table() -> (
    tempfile::TempDir,
    std::sync::Arc<storage::Store>,
    impl FnMut(&Command) -> bool,
) {
    let dir = tempfile::tempdir().unwrap();
    let mut registry = prometheus_client::registry::Registry::default();
    let store =
        storage::Store::open(dir.path(), storage::StoreConfig::default(), &mut registry).unwrap();
    let target = std::sync::Arc::clone(&store);
    let mut index = 0;
    let run = move |command: &Command| {
        index += 1;
        apply_meta_group_command(
            target.meta_table(),
            LogIndex(index),
            &command.encode(),
            b"mark",
        )
        .unwrap()
    };
    (dir, store, run)
}

/// Returns a cluster with the node ids 100, 200 and so on, and `factor` replicas of each shard.
pub(crate) fn build_test_cluster_state(nodes: u64, factor: u32) -> Cluster {
    let (_dir, store, mut run) = open_meta_table();
    assert!(run(&bootstrap_command(
        &build_bootstrap_members(nodes),
        &settings_with_replication_factor(&factor.to_string())
    )));
    read_cluster_state(store.meta_table()).unwrap().unwrap()
}

fn build_command_adding_missing_replicas(cluster: &Cluster) -> Option<Command> {
    add_replicas(
        cluster,
        &crate::shard::placement::replica_layout_from_cluster_state(cluster).add_missing_replicas(),
    )
}

#[test]
fn raft_entry_of_a_newer_format_is_neither_skipped_nor_treated_as_corruption() {
    let (_dir, store, mut run) = open_meta_table();
    run(&bootstrap_command(
        &build_bootstrap_members(1),
        &settings_with_replication_factor("1"),
    ));
    let mut entry = Command::default().encode();
    entry[0] = 9;

    let error =
        apply_meta_group_command(store.meta_table(), LogIndex(2), &entry, b"later").unwrap_err();
    assert!(
        matches!(error, storage::StorageError::Version { found: 9, .. }),
        "{error}"
    );
    assert!(
        error
            .to_string()
            .contains("log entry 2 of the meta group has format version 9"),
        "{error}"
    );
    assert_eq!(
        store.meta_table().applied_index_and_raft_state(),
        (LogIndex(1), b"mark".to_vec())
    );
    assert!(!ReplicationError::from(error).is_corruption());
}

#[test]
fn corrupt_replica_is_replaced_once_on_the_same_node() {
    let (_dir, store, mut run) = open_meta_table();
    run(&bootstrap_command(
        &build_bootstrap_members(3),
        &settings_with_replication_factor("3"),
    ));
    let cluster = read_cluster_state(store.meta_table()).unwrap().unwrap();
    let (shard, old, placed) = cluster.replicas_on(NodeId(200))[0];

    let command = recreate_replica_with_new_id(&cluster, shard, old).unwrap();
    assert!(run(&command) && !run(&command), "built from a stale state");

    let after = read_cluster_state(store.meta_table()).unwrap().unwrap();
    assert!(after.is_replica_removed(old) && after.replicas[&shard].len() == 3);
    let new = after.replicas[&shard][&ReplicaId(cluster.next_replica)];
    assert_eq!(
        new,
        PlacedReplica {
            is_initial: false,
            ..placed
        }
    );
    assert_eq!(recreate_replica_with_new_id(&after, shard, old), None);
}

#[test]
fn cluster_metadata_commands_round_trip_and_malformed_ones_are_rejected() {
    let mut command = bootstrap_command(
        &build_bootstrap_members(3),
        &settings_with_replication_factor("3"),
    );
    command
        .writes
        .push(MetaWrite::Delete { key: b"x".to_vec() });
    command
        .conditions
        .push((b"y".to_vec(), Some(b"z".to_vec())));
    let bytes = command.encode();
    assert_eq!(Command::decode(&bytes), Some(command));

    assert_eq!(Command::decode(&[2]), None);
    assert_eq!(Command::decode(&[]), None);
    for cut in 1..bytes.len() {
        // Decoding a truncated command must not panic. It may succeed, because a cut between two of
        // its key-value writes leaves a valid, shorter command.
        let _ = Command::decode(&bytes[..cut]);
    }

    assert_eq!(
        decode_replica_placement_key(&replica_placement_storage_key(ShardId(3), ReplicaId(4))),
        Some((ShardId(3), ReplicaId(4)))
    );
}

#[test]
fn cluster_bootstraps_once_and_grows_with_unique_replica_ids() {
    let (_dir, store, mut run) = open_meta_table();
    assert_eq!(read_cluster_state(store.meta_table()).unwrap(), None);
    assert!(run(&bootstrap_command(
        &build_bootstrap_members(1),
        &settings_with_replication_factor("1")
    )));
    assert!(
        !run(&bootstrap_command(
            &build_bootstrap_members(3),
            &settings_with_replication_factor("3")
        )),
        "a second bootstrap changes nothing"
    );
    let cluster = read_cluster_state(store.meta_table()).unwrap().unwrap();
    assert_eq!(
        (cluster.id, cluster.name.as_str(), cluster.members.len()),
        (7, "eu", 1)
    );
    assert_eq!(cluster.replicas_on(NodeId(100)).len(), 4);
    assert_eq!(cluster.next_replica, 6);

    let candidate = |n| Candidate {
        node: NodeId(n),
        name: "late".into(),
        zone: String::new(),
        address: "h:1".into(),
        node_config: BTreeMap::new(),
    };
    let (command, member) = add_member(&cluster, &candidate(1), NodeFacts::default());
    assert!(run(&command) && member.meta_replica == 6);
    assert!(
        !run(&add_member(&cluster, &candidate(2), NodeFacts::default()).0),
        "built from a stale state"
    );
    let (command, _) = add_member(
        &read_cluster_state(store.meta_table()).unwrap().unwrap(),
        &candidate(2),
        NodeFacts::default(),
    );
    assert!(run(&command));

    let cluster = read_cluster_state(store.meta_table()).unwrap().unwrap();
    assert_eq!(build_command_adding_missing_replicas(&cluster), None);
    let raised = cluster
        .settings
        .with_changes(&[("replication-factor".into(), "3".into())])
        .unwrap();
    assert!(run(&replace_cluster_settings(&cluster.settings, &raised)));

    let cluster = read_cluster_state(store.meta_table()).unwrap().unwrap();
    assert!(run(
        &build_command_adding_missing_replicas(&cluster).unwrap()
    ));
    assert!(
        !run(&build_command_adding_missing_replicas(&cluster).unwrap()),
        "placing twice would issue ids twice"
    );

    let cluster = read_cluster_state(store.meta_table()).unwrap().unwrap();
    assert!(
        cluster
            .replicas
            .values()
            .all(|replicas| replicas.len() == 3)
    );
    let ids: BTreeSet<u64> = cluster
        .replicas
        .values()
        .flatten()
        .map(|(id, _)| id.0)
        .collect();
    assert_eq!(ids.len(), 12);
    assert_eq!(build_command_adding_missing_replicas(&cluster), None);
}

#[test]
fn removed_node_cannot_rejoin() {
    let (_dir, store, mut run) = open_meta_table();
    assert!(run(&bootstrap_command(
        &build_bootstrap_members(3),
        &settings_with_replication_factor("1")
    )));
    let cluster = read_cluster_state(store.meta_table()).unwrap().unwrap();

    let removed = NodeId(300);
    assert!(run(&remove_member(removed, &cluster.members[&removed])));
    let cluster = read_cluster_state(store.meta_table()).unwrap().unwrap();
    assert!(cluster.removed.contains_key(&removed) && !cluster.members.contains_key(&removed));
    assert_eq!(
        (
            cluster.display_name(removed),
            cluster.display_name(NodeId(100))
        ),
        ("n3".into(), "n1".into())
    );
    assert_eq!(cluster.display_name(NodeId(9)), "0000000000000009");

    let candidate = Candidate {
        node: removed,
        name: "x".into(),
        zone: String::new(),
        address: "h:1".into(),
        node_config: BTreeMap::new(),
    };
    assert!(!run(&add_member(
        &cluster,
        &candidate,
        NodeFacts::default()
    )
    .0));
}

#[test]
fn replacement_node_gets_new_replica_ids_for_replicated_shards() {
    let (_dir, store, mut run) = open_meta_table();
    assert!(run(&bootstrap_command(
        &build_bootstrap_members(3),
        &settings_with_replication_factor("3")
    )));
    let before = read_cluster_state(store.meta_table()).unwrap().unwrap();
    let lost = NodeId(300);
    let candidate = |node| Candidate {
        node: NodeId(node),
        name: "n3".into(),
        zone: String::new(),
        address: "h:1".into(),
        node_config: BTreeMap::new(),
    };

    assert!(run(&mark_node_lost(lost, &before.members[&lost])));
    assert!(
        read_cluster_state(store.meta_table())
            .unwrap()
            .unwrap()
            .lost
            .contains(&lost)
    );

    // Reassign the lost node's replicas twice: first to the same node, as when its data directory
    // is outdated, and then to another node that replaces it.
    let facts = NodeFacts {
        age: 7,
        ..NodeFacts::default()
    };
    let mut first_new_id = before.next_replica;
    for (from, to) in [(300, 300), (300, 400)] {
        let cluster = read_cluster_state(store.meta_table()).unwrap().unwrap();
        let command =
            reassign_replicas_to_node(&cluster, NodeId(from), &candidate(to), facts).unwrap();
        assert!(
            run(&command) && !run(&command),
            "the command applies only once"
        );
        let after = read_cluster_state(store.meta_table()).unwrap().unwrap();
        assert_eq!(
            (after.members.len(), after.members[&NodeId(to)].facts),
            (3, facts)
        );
        assert!(after.lost.is_empty() && after.removed.contains_key(&lost) == (to == 400));
        let ids: Vec<u64> = after
            .replicas_on(NodeId(to))
            .iter()
            .map(|(_, id, _)| id.0)
            .collect();
        assert!(
            ids.len() == 4 && ids.iter().all(|id| *id > first_new_id),
            "{ids:?}"
        );
        assert!(after.members[&NodeId(to)].meta_replica == first_new_id);
        first_new_id = after.next_replica;
    }

    assert!(
        !run(&add_member(
            &read_cluster_state(store.meta_table()).unwrap().unwrap(),
            &candidate(300),
            facts
        )
        .0),
        "a replaced node can never rejoin"
    );
    let cluster = read_cluster_state(store.meta_table()).unwrap().unwrap();
    assert_eq!(
        reassign_replicas_to_node(&cluster, lost, &candidate(500), facts),
        None
    );
}

#[test]
fn reassigning_replicas_keeps_the_only_replica_of_a_shard() {
    let (_dir, store, mut run) = open_meta_table();
    assert!(run(&bootstrap_command(
        &build_bootstrap_members(2),
        &settings_with_replication_factor("1")
    )));
    let before = read_cluster_state(store.meta_table()).unwrap().unwrap();
    let node = NodeId(100);
    assert_eq!(before.shards_stored_only_on(node).len(), 2);

    let candidate = Candidate {
        node,
        name: "n1".into(),
        zone: String::new(),
        address: "h:1".into(),
        node_config: BTreeMap::new(),
    };
    assert!(run(&reassign_replicas_to_node(
        &before,
        node,
        &candidate,
        NodeFacts::default()
    )
    .unwrap()));

    let after = read_cluster_state(store.meta_table()).unwrap().unwrap();
    assert_eq!(after.replicas, before.replicas);
    assert_eq!(after.members[&node].meta_replica, before.next_replica);
}

#[test]
fn cluster_member_update_changes_its_address_and_applies_settings_that_most_nodes_have() {
    let (_dir, store, mut run) = open_meta_table();
    assert!(run(&bootstrap_command(
        &build_bootstrap_members(2),
        &settings_with_replication_factor("1")
    )));
    for (node, retention, expected) in [(100, "30d", None), (200, "30d", Some("30d"))] {
        let cluster = read_cluster_state(store.meta_table()).unwrap().unwrap();
        let candidate = Candidate {
            node: NodeId(node),
            name: "moved".into(),
            zone: String::new(),
            address: "elsewhere:1".into(),
            node_config: BTreeMap::from([("retention".to_owned(), retention.to_owned())]),
        };
        assert!(run(&update_member(
            &cluster,
            &candidate,
            NodeFacts::default()
        )
        .unwrap()));

        let cluster = read_cluster_state(store.meta_table()).unwrap().unwrap();
        assert_eq!(cluster.members[&NodeId(node)].address, "elsewhere:1");
        assert_eq!(
            cluster.settings.values.get("retention").map(String::as_str),
            expected
        );
        assert_eq!(
            update_member(&cluster, &candidate, NodeFacts::default()),
            None
        );
    }
}

#[test]
fn replica_moves_can_be_reverted_and_removal_is_final() {
    let change = |from: u64, to: Option<u64>| ReplicaChange {
        shard: ShardId(1),
        from: Some(NodeId(from)),
        to: to.map(NodeId),
    };

    let (_dir, store, mut run) = open_meta_table();
    let mut founders = build_bootstrap_members(4);
    founders.values_mut().for_each(|member| {
        member.node_config = members::build_node_config_for_member_record(
            &crate::ReplicationConfig::default(),
            BTreeMap::new(),
        )
    });
    assert!(run(&bootstrap_command(
        &founders,
        &settings_with_replication_factor("3")
    )));

    let read_state = || read_cluster_state(store.meta_table()).unwrap().unwrap();
    let before = read_state();
    let staying_nodes = |cluster: &Cluster| {
        cluster
            .non_leaving_replicas(ShardId(1))
            .map(|(_, placed)| placed.node.0)
            .collect::<Vec<_>>()
    };
    assert_eq!(staying_nodes(&before), [100, 200, 300]);

    let command =
        build_command_to_start_replica_changes(&before, &[change(200, Some(400))]).unwrap();
    assert!(
        run(&command) && !run(&command),
        "the command applies only once"
    );
    let moving = read_state();
    assert_eq!(
        (staying_nodes(&moving), moving.replicas[&ShardId(1)].len()),
        (vec![100, 300, 400], 4)
    );
    let (old, placed) = moving.replicas[&ShardId(1)]
        .iter()
        .find(|(_, placed)| placed.leaving)
        .unwrap();
    assert!(placed.node.0 == 200 && !moving.is_replica_removed(*old));

    // The placement record of a replica that is being moved off its node has one extra byte.
    assert_eq!(encode_replica_placement(*placed).len(), 10);
    // A replica that is leaving its node does not count as missing, so no replacement is assigned.
    assert_eq!(build_command_adding_missing_replicas(&moving), None);
    assert_eq!(
        build_command_to_start_replica_changes(&moving, &[change(200, Some(300))]),
        None,
        "the replica is already leaving"
    );
    assert_eq!(
        build_command_to_start_replica_changes(&moving, &[change(100, Some(300))]),
        None,
        "the target already has a replica"
    );

    // A replica move can be reverted: the replica then stays on its original node and keeps its id.
    assert!(run(&build_command_to_start_replica_changes(
        &moving,
        &[change(400, Some(200))]
    )
    .unwrap()));
    let back = read_state();
    assert!(staying_nodes(&back) == [100, 200, 300] && back.next_replica == moving.next_replica);

    let (new, placed) = back.replicas[&ShardId(1)]
        .iter()
        .find(|(_, placed)| placed.leaving)
        .unwrap();
    assert!(run(&delete_replica_record(ShardId(1), *new, *placed)));
    let after = read_state();
    assert!(
        after.is_replica_removed(*new)
            && !after.is_replica_removed(*old)
            && !after.is_replica_removed(ReplicaId(after.next_replica))
    );

    // A drained node is not removed if it has received a replica meanwhile.
    let node = NodeId(400);
    assert!(run(&set_member_drained(node, &after.members[&node], true)));
    assert_eq!(read_state().nodes_eligible_for_replicas().len(), 3);
    let stale_removal = remove_empty_member(&read_state(), node, &after.members[&node]);
    assert!(run(&build_command_to_start_replica_changes(
        &read_state(),
        &[change(100, Some(400))]
    )
    .unwrap()));
    assert!(!run(&stale_removal));
    let drained = read_state();
    assert!(run(&set_member_drained(
        node,
        &drained.members[&node],
        false
    )));
    assert!(read_state().drained.is_empty());
}

#[test]
fn only_the_third_storage_node_raises_an_automatic_replication_factor() {
    let node_config = |is_storage_node, replication_factor| {
        members::build_node_config_for_member_record(
            &crate::ReplicationConfig {
                is_storage_node,
                replication_factor,
                ..Default::default()
            },
            BTreeMap::new(),
        )
    };
    let auto = node_config(true, None);
    let pinned = node_config(true, Some(1));
    let older = BTreeMap::new();

    for (count, existing, joining, expected) in [
        (2, &auto, &auto, 3),
        (2, &auto, &node_config(true, Some(3)), 3),
        (1, &auto, &auto, 1),
        (3, &auto, &auto, 1),
        (2, &pinned, &auto, 1),
        (2, &auto, &pinned, 1),
        (2, &older, &auto, 1),
        (2, &auto, &node_config(false, None), 1),
    ] {
        let (_dir, store, mut run) = open_meta_table();
        let mut members = build_bootstrap_members(count);
        members
            .values_mut()
            .for_each(|member| member.node_config = existing.clone());
        assert!(run(&bootstrap_command(
            &members,
            &settings_with_replication_factor("1")
        )));

        let name = "new".into();
        let zone = String::new();
        let address = "h:1".into();
        let candidate = Candidate {
            node: NodeId(1),
            name,
            zone,
            address,
            node_config: joining.clone(),
        };
        assert!(run(&add_member(
            &read_cluster_state(store.meta_table()).unwrap().unwrap(),
            &candidate,
            NodeFacts::default()
        )
        .0));
        let factor = read_cluster_state(store.meta_table())
            .unwrap()
            .unwrap()
            .settings
            .replication_factor();
        assert_eq!(
            factor, expected,
            "{count} of {existing:?} joined by {joining:?}"
        );
    }
}
