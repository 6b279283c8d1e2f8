//! Tests that shards do not stall when Raft cores exit, a member accepts entries too slowly, or
//! maintenance runs while idle.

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
use testkit::{Random, eventually_async};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::config::PeerSecret;
use crate::node_test::{
    START_MS, build_test_write_batch, expected_samples, read_shard_samples,
    replication_config_for_tests, run_async_test,
};
use crate::raft::group::Group;
use crate::{Peering, Replication, ReplicationConfig};

const SHARD: ShardId = ShardId(1);

/// Starts a TCP proxy for `to` and returns its address. Each connection sends at most `rate` bytes
/// per second towards `to`; 0 means no limit.
async fn start_throttling_proxy(to: SocketAddr, rate: Arc<AtomicU64>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();

    tokio::spawn(async move {
        while let Ok((caller, _)) = listener.accept().await {
            let rate = Arc::clone(&rate);
            tokio::spawn(async move {
                let Ok(callee) = TcpStream::connect(to).await else {
                    return;
                };
                let (mut caller_reader, mut caller_writer) = caller.into_split();
                let (mut callee_reader, mut callee_writer) = callee.into_split();

                let forward_requests = async {
                    let mut bytes = vec![0; 8 << 10];
                    while let Ok(count @ 1..) = caller_reader.read(&mut bytes).await {
                        if callee_writer.write_all(&bytes[..count]).await.is_err() {
                            break;
                        }
                        if let rate @ 1.. = rate.load(Ordering::Relaxed) {
                            tokio::time::sleep(Duration::from_secs_f64(count as f64 / rate as f64))
                                .await;
                        }
                    }
                };

                // When one direction of the proxied connection closes, close the other direction
                // too.
                tokio::select! {
                    () = forward_requests => {}
                    _ = tokio::io::copy(&mut callee_reader, &mut caller_writer) => {}
                }
            });
        }
    });
    address
}

/// A cluster of three nodes. Traffic to the last one is throttled to `rate` by
/// [`start_throttling_proxy`].
struct ThreeNodeCluster {
    nodes: Vec<Arc<Replication>>,
    rate: Arc<AtomicU64>,
    _dirs: Vec<TempDir>,
}

impl ThreeNodeCluster {
    async fn start(configure: impl Fn(ReplicationConfig) -> ReplicationConfig) -> Self {
        Self::start_with_snapshot_rate_limit(0, configure).await
    }

    async fn start_with_snapshot_rate_limit(
        snapshot_bytes_per_second: u64,
        configure: impl Fn(ReplicationConfig) -> ReplicationConfig,
    ) -> Self {
        let rate = Arc::new(AtomicU64::new(0));
        let mut listeners = Vec::new();
        let mut dirs = Vec::new();
        let mut nodes = Vec::new();
        for index in 0..3 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let advertise = if index == 2 {
                start_throttling_proxy(address, Arc::clone(&rate)).await
            } else {
                address.to_string()
            };
            listeners.push((listener, advertise));
        }

        let join: Vec<String> = listeners
            .iter()
            .map(|(_, address)| address.clone())
            .collect();
        for (index, (listener, advertise)) in listeners.into_iter().enumerate() {
            let dir = tempfile::tempdir().unwrap();
            let config = ReplicationConfig {
                node_name: format!("n{index}"),
                join: join.clone(),
                bootstrap_expect: 3,
                ..replication_config_for_tests(dir.path())
            };

            let secret = PeerSecret::Text(b"a secret of the tests".to_vec());
            let peering = Peering {
                listener,
                advertise,
                secret,
                tls: None,
                snapshot_bytes_per_second,
                replace: false,
            };
            let clock = Arc::new(SystemClock::new());
            let mut registry = Registry::default();
            nodes.push(
                Replication::open(configure(config), peering, clock, &mut registry)
                    .await
                    .unwrap(),
            );
            dirs.push(dir);
        }

        for node in &nodes {
            eventually_async("a node is ready", async || node.is_caught_up()).await;
        }
        Self {
            nodes,
            rate,
            _dirs: dirs,
        }
    }

    /// Returns the index of the node that leads the shard. If the throttled last node leads,
    /// transfers the leadership away from it first.
    async fn wait_for_unthrottled_leader(&self) -> usize {
        let mut found = None;
        eventually_async("one of the first two nodes leads", async || {
            let last = self.nodes[2].parts.context.local_raft_group_of_shard(SHARD);
            if let Some(group) = last.filter(|group| group.leader_term().is_some())
                && let Some(to) = group.choose_successor(|_| true)
            {
                // A failed leadership transfer is retried on the next poll.
                let _ = group.transfer_leadership(to, Duration::from_secs(3)).await;
            }

            found = (0..2).find(|index| {
                let group = self.nodes[*index]
                    .parts
                    .context
                    .local_raft_group_of_shard(SHARD);
                group.is_some_and(|group| group.leader_term().is_some())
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

/// Retries a write until it is acknowledged, as `ingest` does.
async fn write_until_acknowledged(node: &Replication, batch: Arc<ShardBatch>) {
    eventually_async("a write is acknowledged", async || {
        node.write(SHARD, Arc::clone(&batch)).await.is_ok()
    })
    .await;
}

/// Makes the Raft core of a group panic, as a bug in it would.
async fn panic_raft_core(group: &Group) {
    let result = group
        .raft()
        .with_raft_state(|_| -> u64 { panic!("a test of panics") })
        .await;
    assert!(result.is_err());
    eventually_async("the Raft core has stopped", async || group.has_stopped()).await;
}

#[test]
fn another_replica_leads_while_a_crashed_raft_core_restarts() {
    run_async_test(async {
        let cluster = ThreeNodeCluster::start(|config| config).await;
        let leader = cluster.wait_for_unthrottled_leader().await;
        let node = &cluster.nodes[leader];
        write_until_acknowledged(node, build_test_write_batch(0..3, 0)).await;

        let group = node.parts.context.local_raft_group_of_shard(SHARD).unwrap();
        panic_raft_core(&group).await;
        assert_eq!(
            (group.leader_term(), group.known_leader()),
            (None, None),
            "a stopped replica no longer leads"
        );
        eventually_async("the failure is reported", async || {
            node.unready_reason()
                .is_some_and(|reason| reason.contains("has stopped"))
        })
        .await;

        // Writes also succeed through the node whose replica has stopped.
        write_until_acknowledged(node, build_test_write_batch(0..3, 1)).await;
        let other_nodes = cluster
            .nodes
            .iter()
            .filter(|other| !Arc::ptr_eq(other, node));
        let leads = |node: &Arc<Replication>| {
            node.parts
                .context
                .local_raft_group_of_shard(SHARD)
                .is_some_and(|group| group.leader_term().is_some())
        };
        assert!(other_nodes.clone().any(leads), "another node leads");

        eventually_async("the replica has restarted", async || {
            node.unready_reason().is_none() && node.is_caught_up()
        })
        .await;
        assert_eq!(node.parts.context.metrics.replicas_restarted.get(), 1);
        for node in &cluster.nodes {
            assert_eq!(
                read_shard_samples(node, SHARD).await,
                expected_samples(3, 2)
            );
        }
        cluster.stop().await;
    });
}

#[test]
fn meta_group_restarts_after_a_core_crash_and_applies_new_changes() {
    run_async_test(async {
        let cluster = ThreeNodeCluster::start(|config| config).await;
        let node = &cluster.nodes[0];
        let old = node.parts.context.meta_group().unwrap();

        panic_raft_core(&old).await;
        eventually_async("the failure is reported", async || {
            node.unready_reason()
                .is_some_and(|reason| reason.contains("meta group"))
        })
        .await;
        eventually_async("the meta group has restarted", async || {
            node.unready_reason().is_none() && node.is_caught_up()
        })
        .await;
        assert!(!Arc::ptr_eq(
            &old,
            &node.parts.context.meta_group().unwrap()
        ));

        let change = vec![("retention".to_owned(), "75d".to_owned())];
        eventually_async("a setting is changed", async || {
            cluster.nodes[1]
                .change_cluster_settings(change.clone())
                .await
                .is_ok()
        })
        .await;
        eventually_async("the node follows the cluster's state", async || {
            let state = node.parts.context.cluster.load_full();
            state.is_some_and(|state| {
                state.settings.values.get("retention") == Some(&"75d".to_owned())
            })
        })
        .await;
        cluster.stop().await;
    });
}

/// Builds a batch of 20 new series with labels of 8 KiB each, 160 KiB in total.
fn build_large_write_batch(step: usize) -> Arc<ShardBatch> {
    let mut large = ShardBatch {
        series: Vec::new(),
        ..ShardBatch::clone(&build_test_write_batch(0..0, 0))
    };
    for n in 0..20 {
        let long_value = Random::new((step * 20 + n) as u64).hex_digits(8192);

        let number = (step * 20 + n).to_string();
        let labels =
            Labels::from_pairs([("__name__", "heavy"), ("long", &long_value), ("n", &number)])
                .unwrap();
        let key = topology::placement_key(&TenantId::anonymous(), &labels);
        large.series.push(ShardSeries::New { labels, key });
        large.samples.push(Sample {
            timestamp: START_MS,
            value: 1.0,
        });
        large.ends.push((large.samples.len() as u32, 0));
    }
    Arc::new(large)
}

#[test]
fn slow_follower_does_not_prevent_raft_log_purging() {
    const MAX_LOG_BYTES: u64 = 2 << 20;
    run_async_test(async {
        let cluster = ThreeNodeCluster::start(|config| ReplicationConfig {
            log_bytes: MAX_LOG_BYTES,
            log: LogConfig {
                segment_bytes: 256 << 10,
                ..config.log.clone()
            },
            ..config
        })
        .await;
        let leader = &cluster.nodes[cluster.wait_for_unthrottled_leader().await];

        // Throttle the third node to about a tenth of the write rate. It still responds to every
        // request.
        cluster.rate.store(150_000, Ordering::Relaxed);
        for step in 0..100 {
            write_until_acknowledged(leader, build_large_write_batch(step)).await;
        }

        let (positions, last) = leader
            .parts
            .context
            .local_raft_group_of_shard(SHARD)
            .unwrap()
            .matched_indexes();
        let slowest = positions.values().min().copied().unwrap_or(0);
        assert!(
            slowest + 20 < last,
            "the slow member is behind: {positions:?} of {last}"
        );
        eventually_async("the log has been purged", async || {
            leader.parts.context.log.disk_bytes() <= MAX_LOG_BYTES * 2
        })
        .await;

        // The slow follower needs a snapshot only if the Raft log was purged before it caught up,
        // so waiting for a snapshot verifies that.
        cluster.rate.store(0, Ordering::Relaxed);
        eventually_async("the slow member has installed a snapshot", async || {
            cluster.nodes[2]
                .parts
                .context
                .metrics
                .installed_snapshots
                .get()
                > 0
        })
        .await;
        eventually_async("all replicas are equal", async || {
            let states: Vec<_> = cluster
                .nodes
                .iter()
                .map(|node| node.state_hashes())
                .collect();
            states.iter().all(|state| *state == states[0])
        })
        .await;
        cluster.stop().await;
    });
}

#[test]
fn follower_catches_up_under_load_even_if_the_raft_log_is_purged_during_its_snapshot() {
    run_async_test(async {
        let cluster =
            ThreeNodeCluster::start_with_snapshot_rate_limit(1 << 20, |config| ReplicationConfig {
                log_bytes: 512 << 10,
                log: LogConfig {
                    segment_bytes: 256 << 10,
                    ..config.log.clone()
                },
                ..config
            })
            .await;
        let leader = &cluster.nodes[cluster.wait_for_unthrottled_leader().await];
        let member = &cluster.nodes[2].parts.context;

        cluster.rate.store(150_000, Ordering::Relaxed);
        for step in 0..60 {
            write_until_acknowledged(leader, build_large_write_batch(step)).await;
        }
        eventually_async("the member fetches a snapshot", async || {
            !member.snapshot_transfers.progress_by_shard().is_empty()
        })
        .await;
        cluster.rate.store(0, Ordering::Relaxed);

        let applied = |node: &Replication| {
            node.state_hashes()
                .iter()
                .find(|state| state.0 == SHARD)
                .map_or(0, |state| state.1)
        };
        let mut writes = 0;
        eventually_async("the member has caught up", async || {
            // Write metadata, which fills the Raft log without growing the shard's state.
            writes += 1;
            let help = format!("{writes:08}").repeat(2000);
            let metadata = vec![model::MetricMetadata {
                family: "filler".into(),
                kind: model::MetricKind::Gauge,
                help,
                unit: String::new(),
            }];
            write_until_acknowledged(
                leader,
                Arc::new(ShardBatch {
                    metadata,
                    ..ShardBatch::clone(&build_test_write_batch(0..1, 0))
                }),
            )
            .await;
            member.metrics.installed_snapshots.get() > 0
                && applied(&cluster.nodes[2]) + 10 >= applied(leader)
        })
        .await;

        assert!(
            member.metrics.installed_snapshots.get() >= 2,
            "the log was purged during the first snapshot, so a second one was needed"
        );
        cluster.stop().await;
    });
}

#[test]
fn proposal_to_a_hibernating_shard_contacts_a_quorum_first() {
    run_async_test(async {
        let cluster = ThreeNodeCluster::start(|config| config).await;
        let leader = &cluster.nodes[cluster.wait_for_unthrottled_leader().await];
        write_until_acknowledged(leader, build_test_write_batch(0..1, 0)).await;
        let handle = leader.parts.local.wait_for_replica(SHARD).await.unwrap();

        // Wait until the last quorum acknowledgement is too old for the leader to rely on.
        let quorum_ack_age = || {
            let metrics = handle.group.raft().metrics();
            let metrics = metrics.borrow_watched();
            metrics
                .last_quorum_acked
                .as_ref()
                .map_or(Duration::MAX, |at| at.elapsed())
        };
        let stale_after = leader.parts.context.raft.timeouts.election.1 * 2;
        eventually_async("the group hibernates", async || {
            handle.group.is_hibernating() && quorum_ack_age() > stale_after
        })
        .await;

        let term = handle.group.leader_term().unwrap();
        let entry = handle
            .shard
            .build_retention_floor_entry(START_MS - 1, START_MS);
        assert!(!entry.is_empty());
        handle.propose_maintenance_entry(term, entry).await.unwrap();
        assert_eq!(handle.shard.retention_floor(), START_MS - 1);
        cluster.stop().await;
    });
}
