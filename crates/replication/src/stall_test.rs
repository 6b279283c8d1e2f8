//! Tests that shards do not stall when Raft cores exit, a member accepts entries too slowly, or maintenance runs while idle.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use model::seam::{ClusterView as _, ShardBatch, ShardSeries, ShardWriter as _, SystemClock};
use model::{Labels, Sample, ShardId, TenantId};
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use prometheus_client::registry::Registry;
use storage::log::LogConfig;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::config::PeerSecret;
use crate::node_test::{START, batch, config, expect, read, run};
use crate::raft::group::Group;
use crate::{Peering, Replication, ReplicationConfig};

/// Longest wait for anything: these tests share the machine with others.
const TIMEOUT: Duration = Duration::from_secs(90);
const SHARD: ShardId = ShardId(1);

async fn until(what: &str, mut look: impl AsyncFnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while !look().await {
        assert!(tokio::time::Instant::now() < deadline, "not within {TIMEOUT:?}: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// An address whose connections are passed on to `to`, with at most `rate` bytes a second each on the way there; 0 = no limit.
async fn relay(to: SocketAddr, rate: Arc<AtomicU64>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((caller, _)) = listener.accept().await {
            let rate = Arc::clone(&rate);
            tokio::spawn(async move {
                let Ok(callee) = TcpStream::connect(to).await else { return };
                let ((mut asks, mut answered), (mut answers, mut asked)) =
                    (caller.into_split(), callee.into_split());
                let there = async {
                    let mut bytes = vec![0; 8 << 10];
                    while let Ok(count @ 1..) = asks.read(&mut bytes).await {
                        if asked.write_all(&bytes[..count]).await.is_err() {
                            break;
                        }
                        if let rate @ 1.. = rate.load(Ordering::Relaxed) {
                            tokio::time::sleep(Duration::from_secs_f64(count as f64 / rate as f64)).await;
                        }
                    }
                };
                // One end that closes ends both.
                tokio::select! {
                    () = there => {}
                    _ = tokio::io::copy(&mut answers, &mut answered) => {}
                }
            });
        }
    });
    address
}

/// Three nodes that have formed a cluster; the last one is reached at `rate`, see [`relay`].
struct Three {
    nodes: Vec<Arc<Replication>>,
    rate: Arc<AtomicU64>,
    _dirs: Vec<TempDir>,
}

impl Three {
    async fn start(change: impl Fn(ReplicationConfig) -> ReplicationConfig) -> Self {
        Self::with_snapshot_rate(0, change).await
    }

    async fn with_snapshot_rate(
        snapshot_bytes_per_second: u64,
        change: impl Fn(ReplicationConfig) -> ReplicationConfig,
    ) -> Self {
        let rate = Arc::new(AtomicU64::new(0));
        let (mut sites, mut dirs, mut nodes) = (Vec::new(), Vec::new(), Vec::new());
        for at in 0..3 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let own = listener.local_addr().unwrap();
            let advertise = if at == 2 { relay(own, Arc::clone(&rate)).await } else { own.to_string() };
            sites.push((listener, advertise));
        }
        let join: Vec<String> = sites.iter().map(|(_, address)| address.clone()).collect();
        for (at, (listener, advertise)) in sites.into_iter().enumerate() {
            let dir = tempfile::tempdir().unwrap();
            let config = ReplicationConfig {
                node_name: format!("n{at}"),
                join: join.clone(),
                bootstrap_expect: 3,
                ..config(dir.path())
            };
            let secret = PeerSecret::Text(b"a secret of the tests".to_vec());
            let peering =
                Peering { listener, advertise, secret, tls: None, snapshot_bytes_per_second, replace: false };
            let (clock, mut registry) = (Arc::new(SystemClock::new()), Registry::default());
            nodes.push(Replication::open(change(config), peering, clock, &mut registry).await.unwrap());
            dirs.push(dir);
        }
        for node in &nodes {
            until("a node is ready", async || node.caught_up()).await;
        }
        Self { nodes, rate, _dirs: dirs }
    }

    /// The node that leads the shard, not the last one: it hands over to another.
    async fn leader(&self) -> usize {
        let mut found = None;
        until("one of the first two nodes leads", async || {
            let last = self.nodes[2].parts.context.replica_here(SHARD);
            if let Some(group) = last.filter(|group| group.leading().is_some())
                && let Some(to) = group.successor(|_| true)
            {
                // It may fail for now, and is tried again.
                let _ = group.transfer(to, Duration::from_secs(3)).await;
            }
            found = (0..2).find(|at| {
                let group = self.nodes[*at].parts.context.replica_here(SHARD);
                group.is_some_and(|group| group.leading().is_some())
            });
            found.is_some()
        })
        .await;
        found.unwrap()
    }

    async fn stop(self) {
        for node in self.nodes {
            node.shutdown().await.unwrap();
        }
    }
}

/// Writes until it is acknowledged, as `ingest` does.
async fn write(node: &Replication, batch: Arc<ShardBatch>) {
    until("a write is acknowledged", async || node.write(SHARD, Arc::clone(&batch)).await.is_ok()).await;
}

/// Ends the Raft core of a group as a defect in it would.
async fn break_core(group: &Group) {
    let asked = group.raft().with_raft_state(|_| -> u64 { panic!("a test of panics") }).await;
    assert!(asked.is_err());
    until("the core has ended", async || group.has_ended()).await;
}

#[test]
fn others_lead_while_a_core_that_has_ended_starts_again() {
    run(async {
        let three = Three::start(|config| config).await;
        let leader = three.leader().await;
        let node = &three.nodes[leader];
        write(node, batch(0..3, 0)).await;
        let group = node.parts.context.replica_here(SHARD).unwrap();
        break_core(&group).await;
        assert_eq!((group.leading(), group.leader()), (None, None), "who has ended leads no more");
        until("it is told", async || node.unready().is_some_and(|why| why.contains("has stopped"))).await;
        // Also through the node whose replica does not run.
        write(node, batch(0..3, 1)).await;
        let elsewhere = three.nodes.iter().filter(|other| !Arc::ptr_eq(other, node));
        let leads = |node: &Arc<Replication>| {
            node.parts.context.replica_here(SHARD).is_some_and(|group| group.leading().is_some())
        };
        assert!(elsewhere.clone().any(leads), "another one leads");
        until("it runs again", async || node.unready().is_none() && node.caught_up()).await;
        assert_eq!(node.parts.context.metrics.restarted.get(), 1);
        for node in &three.nodes {
            assert_eq!(read(node, SHARD).await, expect(3, 2));
        }
        three.stop().await;
    });
}

#[test]
fn a_meta_group_whose_core_has_ended_starts_again_and_is_followed() {
    run(async {
        let three = Three::start(|config| config).await;
        let node = &three.nodes[0];
        let old = node.parts.context.meta_group().unwrap();
        break_core(&old).await;
        until("it is told", async || node.unready().is_some_and(|why| why.contains("meta group"))).await;
        until("it runs again", async || node.unready().is_none() && node.caught_up()).await;
        assert!(!Arc::ptr_eq(&old, &node.parts.context.meta_group().unwrap()));
        let change = vec![("retention".to_owned(), "75d".to_owned())];
        until("a setting is changed", async || three.nodes[1].change_settings(change.clone()).await.is_ok())
            .await;
        until("the node follows the cluster's state", async || {
            let cluster = node.parts.context.cluster.load_full();
            cluster.is_some_and(|cluster| cluster.settings.values.get("retention") == Some(&"75d".to_owned()))
        })
        .await;
        three.stop().await;
    });
}

/// Series that nobody has sent, with labels of 8 KiB: 160 KiB in all.
fn heavy(step: usize) -> Arc<ShardBatch> {
    let mut heavy = ShardBatch { series: Vec::new(), ..ShardBatch::clone(&batch(0..0, 0)) };
    for n in 0..20 {
        let mut state = (step * 20 + n) as u64;
        let long: String = (0..512)
            .map(|_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                format!("{state:016x}")
            })
            .collect();
        let number = (step * 20 + n).to_string();
        let labels = Labels::from_pairs([("__name__", "heavy"), ("long", &long), ("n", &number)]).unwrap();
        let key = topology::placement_key(&TenantId::anonymous(), &labels);
        heavy.series.push(ShardSeries::New { labels, key });
        heavy.samples.push(Sample { timestamp: START, value: 1.0 });
        heavy.ends.push((heavy.samples.len() as u32, 0));
    }
    Arc::new(heavy)
}

#[test]
fn a_member_that_answers_slowly_does_not_keep_the_log_from_being_purged() {
    const LOG: u64 = 2 << 20;
    run(async {
        let three = Three::start(|config| ReplicationConfig {
            log_bytes: LOG,
            log: LogConfig { segment_bytes: 256 << 10, ..config.log.clone() },
            ..config
        })
        .await;
        let leader = &three.nodes[three.leader().await];
        // It takes a tenth of what comes, and answers each time.
        three.rate.store(150_000, Ordering::Relaxed);
        for step in 0..100 {
            write(leader, heavy(step)).await;
        }
        let (positions, last) = leader.parts.context.replica_here(SHARD).unwrap().positions();
        let least = positions.values().min().copied().unwrap_or(0);
        assert!(least + 20 < last, "the slow member is behind: {positions:?} of {last}");
        until("the log is as short as it should be", async || leader.parts.context.log.size() <= LOG * 2)
            .await;
        // The snapshot below proves that the log was purged before the slow member had caught up.
        three.rate.store(0, Ordering::Relaxed);
        until("the slow member has state in place of the entries", async || {
            three.nodes[2].parts.context.metrics.installed_snapshots.get() > 0
        })
        .await;
        until("all replicas are equal", async || {
            let states: Vec<_> = three.nodes.iter().map(|node| node.state_hashes()).collect();
            states.iter().all(|state| *state == states[0])
        })
        .await;
        three.stop().await;
    });
}

#[test]
fn a_catch_up_ends_under_sustained_writes_although_every_snapshot_outlasts_the_log() {
    run(async {
        let three = Three::with_snapshot_rate(1 << 20, |config| ReplicationConfig {
            log_bytes: 512 << 10,
            log: LogConfig { segment_bytes: 256 << 10, ..config.log.clone() },
            ..config
        })
        .await;
        let leader = &three.nodes[three.leader().await];
        let member = &three.nodes[2].parts.context;
        three.rate.store(150_000, Ordering::Relaxed);
        for step in 0..60 {
            write(leader, heavy(step)).await;
        }
        until("the member fetches a snapshot", async || !member.fetching.all().is_empty()).await;
        three.rate.store(0, Ordering::Relaxed);
        let applied = |node: &Replication| {
            node.state_hashes().iter().find(|state| state.0 == SHARD).map_or(0, |state| state.1)
        };
        let mut writes = 0;
        until("the member has caught up", async || {
            // Metadata fills the log without growing the state.
            writes += 1;
            let help = format!("{writes:08}").repeat(2000);
            let metadata = vec![model::MetricMetadata {
                family: "filler".into(),
                kind: model::MetricKind::Gauge,
                help,
                unit: String::new(),
            }];
            write(leader, Arc::new(ShardBatch { metadata, ..ShardBatch::clone(&batch(0..1, 0)) })).await;
            member.metrics.installed_snapshots.get() > 0 && applied(&three.nodes[2]) + 10 >= applied(leader)
        })
        .await;
        assert!(member.metrics.installed_snapshots.get() >= 2, "the first snapshot outlasted the log");
        three.stop().await;
    });
}

#[test]
fn what_is_proposed_to_a_shard_at_rest_asks_a_majority_first() {
    run(async {
        let three = Three::start(|config| config).await;
        let leader = &three.nodes[three.leader().await];
        write(leader, batch(0..1, 0)).await;
        let handle = leader.parts.local.ready(SHARD).await.unwrap();
        // Longer than a leader relies on what a majority said.
        let heard = || {
            let metrics = handle.group.raft().metrics();
            let metrics = metrics.borrow_watched();
            metrics.last_quorum_acked.as_ref().map_or(Duration::MAX, |at| at.elapsed())
        };
        let long = leader.parts.context.raft.times.election.1 * 2;
        until("it rests", async || handle.group.hibernates() && heard() > long).await;
        let term = handle.group.leading().unwrap();
        let entry = handle.shard.plan_retention(START - 1, START);
        assert!(!entry.is_empty());
        handle.propose(term, entry).await.unwrap();
        assert_eq!(handle.shard.floor(), START - 1);
        three.stop().await;
    });
}
