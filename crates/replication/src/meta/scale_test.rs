//! Computes the cost of a cluster with 300 nodes, 3,000 shards, a million targets and a billion series.
//!
//! It covers meta state, changes, balance and fan-out, using the real state and decisions but no nodes. `make scale` prints
//! the table, and docs/internals/scale.md interprets it. Times are printed, not asserted.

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
use crate::raft::command::{Command, apply};

const TARGETS: u32 = 1_000_000;
const SERIES_A_TARGET: u64 = 1_000;
/// What a series takes in memory, as measured (docs/operate/sizing.md).
const SERIES_BYTES: u64 = 1_800;

struct Size {
    nodes: u64,
    shards: u32,
}

fn members(count: u64) -> BTreeMap<NodeId, Member> {
    let member = |n: u64| Member {
        name: format!("isobar-{n}"),
        zone: format!("zone-{}", n % 3),
        address: format!("isobar-{n}.isobar-peers.monitoring.svc:9095"),
        meta_replica: n,
        own: BTreeMap::from([("knows".into(), "moves".into()), ("retention".into(), "15d".into())]),
        facts: NodeFacts { age: 9, life: u64::MAX - n, certificate_until: 1_800_000_000 },
    };
    (1..=count).map(|n| (NodeId(n.wrapping_mul(0x9e37_79b9_7f4a_7c15)), member(n))).collect()
}

fn layout(cluster: &Cluster) -> Layout {
    let nodes = cluster
        .storing()
        .map(|(node, member)| (node, (Site { node, zone: member.zone.clone() }, NodeCapacity::Open)));
    let on = |shard: &ShardId| cluster.staying(*shard).map(|(_, placed)| placed.node).collect();
    let mut layout = Layout {
        nodes: nodes.collect(),
        shards: cluster
            .replicas
            .keys()
            .map(|shard| (*shard, ShardReplicas { on: on(shard), ..ShardReplicas::default() }))
            .collect(),
        factor: 3,
        at_once: 2,
        ..Layout::default()
    };
    layout.weigh(&BTreeMap::new());
    layout
}

/// The most that a node has, in per cent of the mean.
fn spread(loads: impl Iterator<Item = f64>) -> u64 {
    let loads: Vec<f64> = loads.collect();
    let mean = loads.iter().sum::<f64>() / loads.len() as f64;
    (loads.iter().copied().fold(0.0, f64::max) / mean * 100.0).round() as u64
}

/// Where the series of each target are, in which shard and bucket.
fn placed(cluster: &Cluster) -> (Vec<ShardId>, Vec<u64>) {
    let (tenant, mut buckets) = (TenantId::anonymous(), vec![0; topology::buckets::BUCKETS]);
    let shards = (0..TARGETS).map(|n| {
        let (job, instance) =
            (format!("job-{}", n / 1000), format!("10.{}.{}.{}:9100", n >> 16, n >> 8 & 255, n & 255));
        let labels = Labels::from_pairs([("instance", instance.as_str()), ("job", job.as_str())]).unwrap();
        let key = topology::placement::placement_key(&tenant, &labels);
        buckets[usize::from(topology::buckets::bucket(key))] += SERIES_A_TARGET;
        cluster.map.route(key, 0)
    });
    (shards.collect(), buckets)
}

fn table(size: &Size) -> Vec<(&'static str, String)> {
    let clock = SystemClock::new();
    let timed = |work: &mut dyn FnMut()| -> Duration {
        let begun = clock.monotonic();
        work();
        clock.monotonic() - begun
    };
    let ms = |took: Duration| format!("{:.1} ms", took.as_secs_f64() * 1e3);
    let kib = |bytes: usize| format!("{:.1} KiB", bytes as f64 / 1024.0);
    let store = Store::with_kv(
        Arc::new(MemoryKv::new()),
        StoreConfig::default(),
        &mut prometheus_client::registry::Registry::default(),
    );
    let (store, mut index) = (store.unwrap(), 0);
    let mut run = |command: &Command| {
        index += 1;
        assert!(apply(store.meta(), LogIndex(index), &command.encode(), b"mark").unwrap());
    };
    let values = BTreeMap::from([("replication-factor".to_owned(), "3".to_owned())]);
    let settings = ClusterSettings { version: 1, values };
    let members = members(size.nodes);
    let founding = BootstrapSpec {
        cluster_id: 7,
        name: "eu",
        members: &members,
        settings: &settings,
        shards: size.shards,
    };
    let formed = form(&founding);
    run(&formed);
    let cluster = read(store.meta()).unwrap().unwrap();
    let state: usize =
        store.meta().scan(b"").unwrap().iter().map(|(key, value)| key.len() + value.len()).sum();
    let mut rows = vec![("meta state", kib(state))];
    rows.push(("a node reads it after a change", ms(timed(&mut || drop(read(store.meta()).unwrap())))));

    let even = layout(&cluster);
    let copies = |layout: &Layout| spread(layout.loads().into_values());
    rows.push(("most copies on a node, of the mean", format!("{} %", copies(&even))));
    assert!(copies(&even) <= 110);

    // One node more.
    let mut joined = even.clone();
    joined.nodes.insert(NodeId(1), (Site { node: NodeId(1), zone: "zone-1".into() }, NodeCapacity::Open));
    let (mut planned, mut begun) = (Vec::new(), Vec::new());
    rows.push((
        "one more node: first moves are found in",
        ms(timed(&mut || begun = joined.clone().begin(true))),
    ));
    rows.push(("… all of them in", ms(timed(&mut || planned = joined.clone().plan()))));
    let share = planned.len() as f64 / f64::from(size.shards * 3) * size.nodes as f64;
    rows.push(("… copies that move, in shares of 1/N", format!("{share:.2}")));
    assert!(!begun.is_empty() && share <= 1.2, "{share} shares move");

    // One node less, then a third of them.
    let lose = |zone: Option<&str>| {
        let mut lost = even.clone();
        let gone: BTreeSet<NodeId> = match zone {
            Some(zone) => {
                lost.nodes.values().filter(|(site, _)| site.zone == zone).map(|(site, _)| site.node).collect()
            }
            None => lost.nodes.keys().take(1).copied().collect(),
        };
        lost.nodes
            .iter_mut()
            .filter(|(node, _)| gone.contains(node))
            .for_each(|(_, (_, room))| *room = NodeCapacity::Lost);
        lost
    };
    for (what, zone) in [
        ("a node is lost: repairs begin after", None),
        ("a zone is lost: repairs begin after", Some("zone-1")),
    ] {
        let mut changes: Vec<ReplicaChange> = Vec::new();
        let took = timed(&mut || changes = lose(zone).begin(false));
        let command = rearrange(&cluster, &changes).unwrap().encode();
        rows.push((
            what,
            format!("{}, {} copies, an entry of {}", ms(took), changes.len(), kib(command.len())),
        ));
        assert!(!changes.is_empty() && command.len() < storage::log::Wal::MAX_ENTRY);
    }

    // Scraping and queries.
    let (of_targets, buckets) = placed(&cluster);
    let nodes: Vec<NodeId> = members.keys().copied().collect();
    let mut owners = Vec::new();
    rows.push((
        "targets are divided in",
        ms(timed(&mut || owners = topology::buckets::assign(&[], &nodes, &buckets))),
    ));
    let mut scraped: BTreeMap<NodeId, f64> = nodes.iter().map(|node| (*node, 0.0)).collect();
    owners.iter().zip(&buckets).for_each(|(owner, load)| *scraped.get_mut(owner).unwrap() += *load as f64);
    rows.push(("most targets on a node, of the mean", format!("{} %", spread(scraped.into_values()))));
    let mut series: BTreeMap<ShardId, f64> = cluster.replicas.keys().map(|shard| (*shard, 0.0)).collect();
    of_targets.iter().for_each(|shard| *series.get_mut(shard).unwrap() += SERIES_A_TARGET as f64);
    rows.push(("most series in a shard, of the mean", format!("{} %", spread(series.values().copied()))));
    let a_node = u64::from(TARGETS) * SERIES_A_TARGET * 3 / size.nodes;
    rows.push((
        "series on a node, and their memory",
        format!(
            "{:.1} M, {:.1} GiB",
            a_node as f64 / 1e6,
            (a_node * SERIES_BYTES) as f64 / f64::from(1 << 30)
        ),
    ));
    let leader = |shard: &ShardId| cluster.replicas[shard].values().nth(shard.0 as usize % 3).unwrap().node;
    for (what, count) in [
        ("a query about one target asks", 1),
        ("… about a job of 10 targets", 10),
        ("… about a job of 1,000 targets", 1000),
        ("… about all", TARGETS as usize),
    ] {
        let shards: BTreeSet<ShardId> = of_targets.iter().take(count).copied().collect();
        let asked: BTreeSet<NodeId> = shards.iter().map(leader).collect();
        rows.push((what, format!("{} shards on {} nodes", shards.len(), asked.len())));
    }
    rows
}

#[test]
fn what_a_large_cluster_costs() {
    let sizes = [Size { nodes: 30, shards: 300 }, Size { nodes: 300, shards: 3000 }];
    let tables = sizes.each_ref().map(table);
    println!(
        "| | {} |",
        sizes.map(|size| format!("{} nodes, {} shards", size.nodes, size.shards)).join(" | ")
    );
    println!("|---|---|---|");
    for ((what, small), (_, large)) in tables[0].iter().zip(&tables[1]) {
        println!("| {what} | {small} | {large} |");
    }
}
