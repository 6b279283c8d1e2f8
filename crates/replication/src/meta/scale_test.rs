//! Computes the cost of a cluster with 300 nodes, 1,024 shards, a million targets and a billion
//! series.
//!
//! It covers meta state, changes, balance and fan-out, using the real state and decisions but no
//! nodes. `make scale` prints the table, and docs/internals/scale.md interprets it. Times are
//! printed, not asserted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use model::seam::{Clock as _, SystemClock};
use model::{Labels, LogIndex, NodeId, ShardId, TenantId};
use storage::kv::MemoryKv;
use storage::{Store, StoreConfig};
use topology::moves::{Layout, NodeCapacity, ReplicaChange, ShardReplicas};
use topology::replicas::Site;

use super::members::{Member, NodeFacts};
use super::settings::ClusterSettings;
use super::*;
use crate::raft::command::{Command, apply_meta_group_command};

const TARGETS: u32 = 1_000_000;
const SERIES_PER_TARGET: u64 = 1_000;
/// The measured memory use of one series, in bytes (docs/operate/sizing.md).
const SERIES_BYTES: u64 = 1_800;

struct ClusterSize {
    nodes: u64,
    shards: u32,
}

fn test_members(count: u64) -> BTreeMap<NodeId, Member> {
    let member = |n: u64| Member {
        name: format!("isobar-{n}"),
        zone: format!("zone-{}", n % 3),
        address: format!("isobar-{n}.isobar-peers.monitoring.svc:9095"),
        meta_replica: n,
        node_config: BTreeMap::from([
            ("knows".into(), "moves".into()),
            ("retention".into(), "15d".into()),
        ]),
        facts: NodeFacts {
            age: 9,
            incarnation: u64::MAX - n,
            certificate_until: 1_800_000_000,
        },
    };
    (1..=count)
        .map(|n| (NodeId(n.wrapping_mul(0x9e37_79b9_7f4a_7c15)), member(n)))
        .collect()
}

fn build_replica_placement_layout(cluster: &Cluster) -> Layout {
    let nodes = cluster.storage_members().map(|(node, member)| {
        (
            node,
            (
                Site {
                    node,
                    zone: member.zone.clone(),
                },
                NodeCapacity::Open,
            ),
        )
    });
    let replica_nodes = |shard: &ShardId| {
        cluster
            .non_leaving_replicas(*shard)
            .map(|(_, placed)| placed.node)
            .collect()
    };
    let mut layout = Layout {
        nodes: nodes.collect(),
        shards: cluster
            .replicas
            .keys()
            .map(|shard| {
                (
                    *shard,
                    ShardReplicas {
                        nodes: replica_nodes(shard),
                        ..ShardReplicas::default()
                    },
                )
            })
            .collect(),
        replication_factor: 3,
        max_incoming_transfers: 2,
        ..Layout::default()
    };

    layout.set_shard_weights(&BTreeMap::new());
    layout
}

/// Returns the highest load as a percentage of the mean.
fn highest_load_as_percent_of_mean(loads: impl Iterator<Item = f64>) -> u64 {
    let loads: Vec<f64> = loads.collect();
    let mean = loads.iter().sum::<f64>() / loads.len() as f64;
    (loads.iter().copied().fold(0.0, f64::max) / mean * 100.0).round() as u64
}

/// Returns the shard of each target, and the number of series in each bucket.
fn assign_targets_to_shards(cluster: &Cluster) -> (Vec<ShardId>, Vec<u64>) {
    let tenant = TenantId::anonymous();
    let mut buckets = vec![0; topology::buckets::BUCKETS];
    let shards = (0..TARGETS).map(|n| {
        let job = format!("job-{}", n / 1000);
        let instance = format!("10.{}.{}.{}:9100", n >> 16, n >> 8 & 255, n & 255);
        let labels =
            Labels::from_pairs([("instance", instance.as_str()), ("job", job.as_str())]).unwrap();
        let key = topology::placement::placement_key(&tenant, &labels);
        buckets[usize::from(topology::buckets::scrape_target_bucket_of_placement_key(
            key,
        ))] += SERIES_PER_TARGET;
        cluster.map.shard_for_key(key)
    });
    (shards.collect(), buckets)
}

fn measure_cluster_costs(size: &ClusterSize) -> Vec<(&'static str, String)> {
    let clock = SystemClock::new();
    let measure = |work: &mut dyn FnMut()| -> Duration {
        let start = clock.monotonic_time();
        work();
        clock.monotonic_time() - start
    };
    let format_ms = |elapsed: Duration| format!("{:.1} ms", elapsed.as_secs_f64() * 1e3);
    let format_kib = |bytes: usize| format!("{:.1} KiB", bytes as f64 / 1024.0);

    let store = Store::open_on_key_value_backend(
        Arc::new(MemoryKv::new()),
        StoreConfig::default(),
        &mut prometheus_client::registry::Registry::default(),
    );
    let store = store.unwrap();
    let mut index = 0;
    let mut apply_command = |command: &Command| {
        index += 1;
        assert!(
            apply_meta_group_command(
                store.meta_table(),
                LogIndex(index),
                &command.encode(),
                b"mark"
            )
            .unwrap()
        );
    };

    let values = BTreeMap::from([("replication-factor".to_owned(), "3".to_owned())]);
    let settings = ClusterSettings { version: 1, values };
    let members = test_members(size.nodes);
    let spec = BootstrapSpec {
        cluster_id: 7,
        name: "eu",
        members: &members,
        settings: &settings,
        shards: size.shards,
    };
    let bootstrap = bootstrap_cluster(&spec);
    apply_command(&bootstrap);

    let cluster = read_cluster_state(store.meta_table()).unwrap().unwrap();
    let state_bytes: usize = store
        .meta_table()
        .scan_by_prefix(b"")
        .unwrap()
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    let mut rows = vec![("meta state", format_kib(state_bytes))];
    rows.push((
        "a node reads it after a change",
        format_ms(measure(&mut || {
            drop(read_cluster_state(store.meta_table()).unwrap())
        })),
    ));

    let balanced = build_replica_placement_layout(&cluster);
    let replica_imbalance =
        |layout: &Layout| highest_load_as_percent_of_mean(layout.node_loads().into_values());
    rows.push((
        "most replicas on a node, of the mean",
        format!("{} %", replica_imbalance(&balanced)),
    ));
    assert!(replica_imbalance(&balanced) <= 110);

    // Measure the rebalancing after one node is added.
    let mut joined = balanced.clone();
    joined.nodes.insert(
        NodeId(1),
        (
            Site {
                node: NodeId(1),
                zone: "zone-1".into(),
            },
            NodeCapacity::Open,
        ),
    );
    let mut planned = Vec::new();
    let mut started = Vec::new();
    rows.push((
        "one more node: first moves are found in",
        format_ms(measure(&mut || {
            started = joined.clone().start_replica_changes(true)
        })),
    ));
    rows.push((
        "… all of them in",
        format_ms(measure(&mut || {
            planned = joined.clone().plan_all_replica_changes()
        })),
    ));
    let share = planned.len() as f64 / f64::from(size.shards * 3) * size.nodes as f64;
    rows.push((
        "… replicas that move, in shares of 1/N",
        format!("{share:.2}"),
    ));
    assert!(!started.is_empty() && share <= 1.2, "{share} shares move");

    // Measure the repair planning after the loss of one node, and of a zone with a third of the
    // nodes.
    let layout_after_loss = |zone: Option<&str>| {
        let mut lost = balanced.clone();
        let lost_nodes: BTreeSet<NodeId> = match zone {
            Some(zone) => lost
                .nodes
                .values()
                .filter(|(site, _)| site.zone == zone)
                .map(|(site, _)| site.node)
                .collect(),
            None => lost.nodes.keys().take(1).copied().collect(),
        };
        lost.nodes
            .iter_mut()
            .filter(|(node, _)| lost_nodes.contains(node))
            .for_each(|(_, (_, capacity))| *capacity = NodeCapacity::Lost);
        lost
    };

    for (label, zone) in [
        ("a node is lost: repairs begin after", None),
        ("a zone is lost: repairs begin after", Some("zone-1")),
    ] {
        let mut changes: Vec<ReplicaChange> = Vec::new();
        let elapsed =
            measure(&mut || changes = layout_after_loss(zone).start_replica_changes(false));
        let command = build_command_to_start_replica_changes(&cluster, &changes)
            .unwrap()
            .encode();
        rows.push((
            label,
            format!(
                "{}, {} replicas, an entry of {}",
                format_ms(elapsed),
                changes.len(),
                format_kib(command.len())
            ),
        ));
        assert!(!changes.is_empty() && command.len() < storage::log::Wal::MAX_ENTRY);
    }

    // Measure the balance of scrape targets and the fan-out of queries.
    let (target_shards, buckets) = assign_targets_to_shards(&cluster);
    let nodes: Vec<NodeId> = members.keys().copied().collect();
    let mut owners = Vec::new();
    rows.push((
        "targets are divided in",
        format_ms(measure(&mut || {
            owners = topology::buckets::assign_target_buckets_to_nodes(&[], &nodes, &buckets)
        })),
    ));
    let mut scraped: BTreeMap<NodeId, f64> = nodes.iter().map(|node| (*node, 0.0)).collect();
    owners
        .iter()
        .zip(&buckets)
        .for_each(|(owner, load)| *scraped.get_mut(owner).unwrap() += *load as f64);
    rows.push((
        "most targets on a node, of the mean",
        format!(
            "{} %",
            highest_load_as_percent_of_mean(scraped.into_values())
        ),
    ));

    let mut series: BTreeMap<ShardId, f64> =
        cluster.replicas.keys().map(|shard| (*shard, 0.0)).collect();
    target_shards
        .iter()
        .for_each(|shard| *series.get_mut(shard).unwrap() += SERIES_PER_TARGET as f64);
    rows.push((
        "most series in a shard, of the mean",
        format!(
            "{} %",
            highest_load_as_percent_of_mean(series.values().copied())
        ),
    ));
    let series_per_node = u64::from(TARGETS) * SERIES_PER_TARGET * 3 / size.nodes;
    rows.push((
        "series on a node, and their memory",
        format!(
            "{:.1} M, {:.1} GiB",
            series_per_node as f64 / 1e6,
            (series_per_node * SERIES_BYTES) as f64 / f64::from(1 << 30)
        ),
    ));

    let leader = |shard: &ShardId| {
        cluster.replicas[shard]
            .values()
            .nth(shard.0 as usize % 3)
            .unwrap()
            .node
    };
    for (label, count) in [
        ("a query about one target reaches", 1),
        ("… about a job of 10 targets", 10),
        ("… about a job of 1,000 targets", 1000),
        ("… about all", TARGETS as usize),
    ] {
        let shards: BTreeSet<ShardId> = target_shards.iter().take(count).copied().collect();
        let queried_nodes: BTreeSet<NodeId> = shards.iter().map(leader).collect();
        rows.push((
            label,
            format!("{} shards on {} nodes", shards.len(), queried_nodes.len()),
        ));
    }
    rows
}

#[test]
fn metadata_and_placement_costs_of_a_large_cluster_are_bounded() {
    let sizes = [
        ClusterSize {
            nodes: 30,
            shards: 60,
        },
        ClusterSize {
            nodes: 300,
            shards: 1024,
        },
    ];
    let tables = sizes.each_ref().map(measure_cluster_costs);
    println!(
        "| | {} |",
        sizes
            .map(|size| format!("{} nodes, {} shards", size.nodes, size.shards))
            .join(" | ")
    );
    println!("|---|---|---|");
    for ((label, small), (_, large)) in tables[0].iter().zip(&tables[1]) {
        println!("| {label} | {small} | {large} |");
    }
}

/// Returns the layout of a cluster with `shards=auto` that has grown from three nodes to 30.
fn grow_cluster(nodes_at_once: u64) -> Layout {
    let mut layout = Layout {
        replication_factor: 3,
        ..Layout::default()
    };
    let founders = ShardReplicas {
        nodes: (1..=3).map(NodeId).collect(),
        ..ShardReplicas::default()
    };
    // Each shard with the number of its keys, in 1/256 of all.
    let mut shards = Vec::from_iter((1..=8).map(|id| (ShardId(id), 32)));
    (layout.shards).extend(shards.iter().map(|(id, _)| (*id, founders.clone())));
    for n in 1..=30 {
        let (node, zone) = (NodeId(n), format!("zone-{}", n % 3));
        layout
            .nodes
            .insert(node, (Site { node, zone }, NodeCapacity::Open));
        if n < 3 || n % nodes_at_once != 0 {
            continue;
        }
        while (shards.len() as u64) < 2 * n {
            let (parent, keys) = shards.remove(0);
            let newest = shards[shards.len() - 1].0.0;
            let replicas = layout.shards.remove(&parent).unwrap();
            for child in [newest + 1, newest + 2].map(ShardId) {
                shards.push((child, keys / 2));
                layout.shards.insert(child, replicas.clone());
            }
        }
        layout.set_shard_weights(
            &shards
                .iter()
                .map(|(id, keys)| (*id, (*keys, *keys)))
                .collect(),
        );
        for change in layout.clone().plan_all_replica_changes() {
            layout.apply_replica_change_to_layout(&change, true);
        }
    }
    layout
}

#[test]
fn few_pairs_of_nodes_share_a_shard_after_growth_by_one_node_in_each_zone() {
    let [singly, by_zones] = [1, 3].map(|nodes_at_once| {
        let layout = grow_cluster(nodes_at_once);
        let pairs = layout
            .shards
            .values()
            .flat_map(|ShardReplicas { nodes, .. }| {
                (nodes.iter()).flat_map(|a| nodes.range(*a..).skip(1).map(|b| (*a, *b)))
            });
        pairs.collect::<BTreeSet<_>>().len() * 100 / (30 * 29 / 2)
    });
    println!(
        "pairs of 30 nodes that share a shard: {singly} % after growth by one node, {by_zones} % by three"
    );
    assert!(by_zones <= 15);
}
