//! Tests of meta state commands, applied to a table as the group would apply them. No network or nodes.

use model::LogIndex;

use topology::moves::ReplicaChange;

use super::members::{Candidate, NodeFacts};
use super::*;
use crate::raft::command::apply;

fn founders(count: u64) -> BTreeMap<NodeId, Member> {
    let member = |n: u64| Member {
        name: format!("n{n}"),
        zone: String::new(),
        address: format!("127.0.0.1:{}", 9000 + n),
        meta_replica: n,
        own: BTreeMap::from([("retention".to_owned(), "15d".to_owned())]),
        facts: NodeFacts::default(),
    };
    (1..=count).map(|n| (NodeId(n * 100), member(n))).collect()
}

fn settings(factor: &str) -> ClusterSettings {
    let values = BTreeMap::from([("replication-factor".to_owned(), factor.to_owned())]);
    ClusterSettings { version: 1, values }
}

fn form_with(members: &BTreeMap<NodeId, Member>, settings: &ClusterSettings) -> Command {
    form(&BootstrapSpec { cluster_id: 7, name: "eu", members, settings, shards: 4 })
}

/// A table, and what applies commands to it.
fn table() -> (tempfile::TempDir, std::sync::Arc<storage::Store>, impl FnMut(&Command) -> bool) {
    let dir = tempfile::tempdir().unwrap();
    let mut registry = prometheus_client::registry::Registry::default();
    let store = storage::Store::open(dir.path(), storage::StoreConfig::default(), &mut registry).unwrap();
    let (applied, mut index) = (std::sync::Arc::clone(&store), 0);
    let run = move |command: &Command| {
        index += 1;
        apply(applied.meta(), LogIndex(index), &command.encode(), b"mark").unwrap()
    };
    (dir, store, run)
}

/// A cluster of `nodes` nodes, 100, 200 and so on, with `factor` copies of each shard.
pub(crate) fn cluster_of(nodes: u64, factor: u32) -> Cluster {
    let (_dir, store, mut run) = table();
    assert!(run(&form_with(&founders(nodes), &settings(&factor.to_string()))));
    read(store.meta()).unwrap().unwrap()
}

fn place_missing(cluster: &Cluster) -> Option<Command> {
    add_replicas(cluster, &crate::shard::placement::layout(cluster).add_missing())
}

#[test]
fn an_entry_of_a_newer_version_is_neither_skipped_nor_taken_for_damage() {
    let (_dir, store, mut run) = table();
    run(&form_with(&founders(1), &settings("1")));
    let mut entry = Command::default().encode();
    entry[0] = 9;
    let error = apply(store.meta(), LogIndex(2), &entry, b"later").unwrap_err();
    assert!(matches!(error, storage::StorageError::Version { found: 9, .. }), "{error}");
    assert!(error.to_string().contains("log entry 2 of the meta group has format version 9"), "{error}");
    assert_eq!(store.meta().mark(), (LogIndex(1), b"mark".to_vec()));
    assert!(!ReplicationError::from(error).is_damage());
}

#[test]
fn a_damaged_replica_gets_a_successor_on_the_same_node_once() {
    let (_dir, store, mut run) = table();
    run(&form_with(&founders(3), &settings("3")));
    let cluster = read(store.meta()).unwrap().unwrap();
    let (shard, old, placed) = cluster.replicas_on(NodeId(200))[0];
    let command = renew_replica(&cluster, shard, old).unwrap();
    assert!(run(&command) && !run(&command), "made from an older state");
    let after = read(store.meta()).unwrap().unwrap();
    assert!(after.is_gone(old) && after.replicas[&shard].len() == 3);
    let new = after.replicas[&shard][&ReplicaId(cluster.next_replica)];
    assert_eq!(new, PlacedReplica { founder: false, ..placed });
    assert_eq!(renew_replica(&after, shard, old), None);
}

#[test]
fn commands_come_back_and_bad_ones_do_not() {
    let mut command = form_with(&founders(3), &settings("3"));
    command.writes.push(MetaWrite::Delete { key: b"x".to_vec() });
    command.expect.push((b"y".to_vec(), Some(b"z".to_vec())));
    let bytes = command.encode();
    assert_eq!(Command::decode(&bytes), Some(command));
    assert_eq!(Command::decode(&[2]), None);
    assert_eq!(Command::decode(&[]), None);
    for cut in 1..bytes.len() {
        // A cut at the border of a write is a shorter command; none may panic.
        let _ = Command::decode(&bytes[..cut]);
    }
    assert_eq!(decode_replica_key(&replica_key(ShardId(3), ReplicaId(4))), Some((ShardId(3), ReplicaId(4))));
}

#[test]
fn a_cluster_is_formed_once_joined_grown_and_keeps_ids_unique() {
    let (_dir, store, mut run) = table();
    assert_eq!(read(store.meta()).unwrap(), None);
    assert!(run(&form_with(&founders(1), &settings("1"))));
    assert!(!run(&form_with(&founders(3), &settings("3"))), "a second forming changes nothing");
    let cluster = read(store.meta()).unwrap().unwrap();
    assert_eq!((cluster.id, cluster.name.as_str(), cluster.members.len()), (7, "eu", 1));
    assert_eq!(cluster.replicas_on(NodeId(100)).len(), 4);
    assert_eq!(cluster.next_replica, 6);
    let candidate = |n| Candidate {
        node: NodeId(n),
        name: "late".into(),
        zone: String::new(),
        address: "h:1".into(),
        own: BTreeMap::new(),
    };
    let (command, member) = join(&cluster, &candidate(1), NodeFacts::default());
    assert!(run(&command) && member.meta_replica == 6);
    assert!(!run(&join(&cluster, &candidate(2), NodeFacts::default()).0), "made from an older state");
    let (command, _) = join(&read(store.meta()).unwrap().unwrap(), &candidate(2), NodeFacts::default());
    assert!(run(&command));
    let cluster = read(store.meta()).unwrap().unwrap();
    assert_eq!(place_missing(&cluster), None);
    let more = cluster.settings.changed(&[("replication-factor".into(), "3".into())]).unwrap();
    assert!(run(&set_settings(&cluster.settings, &more)));
    let cluster = read(store.meta()).unwrap().unwrap();
    assert!(run(&place_missing(&cluster).unwrap()));
    assert!(!run(&place_missing(&cluster).unwrap()), "placing twice would issue ids twice");
    let cluster = read(store.meta()).unwrap().unwrap();
    assert!(cluster.replicas.values().all(|of_shard| of_shard.len() == 3));
    let ids: BTreeSet<u64> = cluster.replicas.values().flatten().map(|(id, _)| id.0).collect();
    assert_eq!(ids.len(), 12);
    assert_eq!(place_missing(&cluster), None);
}

#[test]
fn who_is_removed_cannot_join_again() {
    let (_dir, store, mut run) = table();
    assert!(run(&form_with(&founders(3), &settings("1"))));
    let cluster = read(store.meta()).unwrap().unwrap();
    let gone = NodeId(300);
    assert!(run(&remove_member(gone, &cluster.members[&gone])));
    let cluster = read(store.meta()).unwrap().unwrap();
    assert!(cluster.removed.contains_key(&gone) && !cluster.members.contains_key(&gone));
    assert_eq!((cluster.called(gone), cluster.called(NodeId(100))), ("n3".into(), "n1".into()));
    assert_eq!(cluster.called(NodeId(9)), "0000000000000009");
    let candidate = Candidate {
        node: gone,
        name: "x".into(),
        zone: String::new(),
        address: "h:1".into(),
        own: BTreeMap::new(),
    };
    assert!(!run(&join(&cluster, &candidate, NodeFacts::default()).0));
}

#[test]
fn who_takes_a_place_gets_new_ids_for_what_others_have_too() {
    let (_dir, store, mut run) = table();
    assert!(run(&form_with(&founders(3), &settings("3"))));
    let before = read(store.meta()).unwrap().unwrap();
    let lost = NodeId(300);
    let candidate = |node| Candidate {
        node: NodeId(node),
        name: "n3".into(),
        zone: String::new(),
        address: "h:1".into(),
        own: BTreeMap::new(),
    };
    assert!(run(&mark_lost(lost, &before.members[&lost])));
    assert!(read(store.meta()).unwrap().unwrap().lost.contains(&lost));
    // The same node, whose folder was from the past; then another one in its place.
    let facts = NodeFacts { age: 7, ..NodeFacts::default() };
    let mut taken = before.next_replica;
    for (from, to) in [(300, 300), (300, 400)] {
        let now = read(store.meta()).unwrap().unwrap();
        let command = take_over(&now, NodeId(from), &candidate(to), facts).unwrap();
        assert!(run(&command) && !run(&command), "once");
        let after = read(store.meta()).unwrap().unwrap();
        assert_eq!((after.members.len(), after.members[&NodeId(to)].facts), (3, facts));
        assert!(after.lost.is_empty() && after.removed.contains_key(&lost) == (to == 400));
        let ids: Vec<u64> = after.replicas_on(NodeId(to)).iter().map(|(_, id, _)| id.0).collect();
        assert!(ids.len() == 4 && ids.iter().all(|id| *id > taken), "{ids:?}");
        assert!(after.members[&NodeId(to)].meta_replica == taken);
        taken = after.next_replica;
    }
    assert!(!run(&join(&read(store.meta()).unwrap().unwrap(), &candidate(300), facts).0), "fenced for ever");
    let now = read(store.meta()).unwrap().unwrap();
    assert_eq!(take_over(&now, lost, &candidate(500), facts), None);
}

#[test]
fn the_only_replica_of_a_shard_stays_what_it_is() {
    let (_dir, store, mut run) = table();
    assert!(run(&form_with(&founders(2), &settings("1"))));
    let before = read(store.meta()).unwrap().unwrap();
    let node = NodeId(100);
    assert_eq!(before.only_on(node).len(), 2);
    let me = Candidate {
        node,
        name: "n1".into(),
        zone: String::new(),
        address: "h:1".into(),
        own: BTreeMap::new(),
    };
    assert!(run(&take_over(&before, node, &me, NodeFacts::default()).unwrap()));
    let after = read(store.meta()).unwrap().unwrap();
    assert_eq!(after.replicas, before.replicas);
    assert_eq!(after.members[&node].meta_replica, before.next_replica);
}

#[test]
fn addresses_move_and_flags_that_all_nodes_have_become_the_setting() {
    let (_dir, store, mut run) = table();
    assert!(run(&form_with(&founders(2), &settings("1"))));
    for (node, retention, set) in [(100, "30d", None), (200, "30d", Some("30d"))] {
        let cluster = read(store.meta()).unwrap().unwrap();
        let candidate = Candidate {
            node: NodeId(node),
            name: "moved".into(),
            zone: String::new(),
            address: "elsewhere:1".into(),
            own: BTreeMap::from([("retention".to_owned(), retention.to_owned())]),
        };
        assert!(run(&announce(&cluster, &candidate, NodeFacts::default()).unwrap()));
        let cluster = read(store.meta()).unwrap().unwrap();
        assert_eq!(cluster.members[&NodeId(node)].address, "elsewhere:1");
        assert_eq!(cluster.settings.values.get("retention").map(String::as_str), set);
        assert_eq!(announce(&cluster, &candidate, NodeFacts::default()), None);
    }
}

#[test]
fn copies_come_and_go_and_what_left_is_gone_for_good() {
    let change = |from: u64, to: Option<u64>| ReplicaChange {
        shard: ShardId(1),
        from: Some(NodeId(from)),
        to: to.map(NodeId),
    };
    let (_dir, store, mut run) = table();
    let mut founders = founders(4);
    founders
        .values_mut()
        .for_each(|member| member.own = members::said(&crate::ReplicationConfig::default(), BTreeMap::new()));
    assert!(run(&form_with(&founders, &settings("3"))));
    let now = || read(store.meta()).unwrap().unwrap();
    let before = now();
    assert!(before.knows_moves());
    let on =
        |cluster: &Cluster| cluster.staying(ShardId(1)).map(|(_, placed)| placed.node.0).collect::<Vec<_>>();
    assert_eq!(on(&before), [100, 200, 300]);
    let command = rearrange(&before, &[change(200, Some(400))]).unwrap();
    assert!(run(&command) && !run(&command), "once");
    let moving = now();
    assert_eq!((on(&moving), moving.replicas[&ShardId(1)].len()), (vec![100, 300, 400], 4));
    let (old, placed) = moving.replicas[&ShardId(1)].iter().find(|(_, placed)| placed.leaving).unwrap();
    assert!(placed.node.0 == 200 && !moving.is_gone(*old));
    // Earlier versions stop at such a record.
    assert_eq!(encode_placed(*placed).len(), 10);
    // A node that is made anew gets nothing for what leaves it anyway.
    assert_eq!(place_missing(&moving), None);
    assert_eq!(rearrange(&moving, &[change(200, Some(300))]), None, "it leaves already");
    assert_eq!(rearrange(&moving, &[change(100, Some(300))]), None, "that one has a copy");
    // It may stay after all, under its id.
    assert!(run(&rearrange(&moving, &[change(400, Some(200))]).unwrap()));
    let back = now();
    assert!(on(&back) == [100, 200, 300] && back.next_replica == moving.next_replica);
    let (new, placed) = back.replicas[&ShardId(1)].iter().find(|(_, placed)| placed.leaving).unwrap();
    assert!(run(&end_replica(ShardId(1), *new, *placed)));
    let after = now();
    assert!(after.is_gone(*new) && !after.is_gone(*old) && !after.is_gone(ReplicaId(after.next_replica)));
    // Emptied and removed, unless somebody gives it a copy meanwhile.
    let node = NodeId(400);
    assert!(run(&set_drained(node, &after.members[&node], true)));
    assert_eq!(now().sites().len(), 3);
    let late = remove_empty(&now(), node, &after.members[&node]);
    assert!(run(&rearrange(&now(), &[change(100, Some(400))]).unwrap()));
    assert!(!run(&late));
    let lost = now();
    assert!(run(&set_drained(node, &lost.members[&node], false)));
    assert!(now().drained.is_empty());
}

#[test]
fn only_the_third_storage_node_raises_an_unpinned_replication_factor() {
    let own = |stores, replication_factor| {
        members::said(
            &crate::ReplicationConfig { stores, replication_factor, ..Default::default() },
            BTreeMap::new(),
        )
    };
    let (auto, pinned, older) = (own(true, None), own(true, Some(1)), BTreeMap::new());
    for (count, existing, joining, expected) in [
        (2, &auto, &auto, 3),
        (2, &auto, &own(true, Some(3)), 3),
        (1, &auto, &auto, 1),
        (3, &auto, &auto, 1),
        (2, &pinned, &auto, 1),
        (2, &auto, &pinned, 1),
        (2, &older, &auto, 1),
        (2, &auto, &own(false, None), 1),
    ] {
        let (_dir, store, mut run) = table();
        let mut members = founders(count);
        members.values_mut().for_each(|member| member.own = existing.clone());
        assert!(run(&form_with(&members, &settings("1"))));
        let (name, zone, address) = ("new".into(), String::new(), "h:1".into());
        let candidate = Candidate { node: NodeId(1), name, zone, address, own: joining.clone() };
        assert!(run(&join(&read(store.meta()).unwrap().unwrap(), &candidate, NodeFacts::default()).0));
        let factor = read(store.meta()).unwrap().unwrap().settings.replication_factor();
        assert_eq!(factor, expected, "{count} of {existing:?} joined by {joining:?}");
    }
}
