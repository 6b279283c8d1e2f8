//! Tests of several nodes in one process over loopback: bootstrap, join, failover, catch-up and
//! scale-out.
//!
//! Tests wait for conditions with a timeout and assume nothing about election results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use model::seam::{ClusterView as _, ShardWriter as _, SystemClock};
use model::{NodeId, ShardId};
use openraft::async_runtime::WatchReceiver as _;
use prometheus_client::registry::Registry;
use tempfile::TempDir;
use testkit::eventually_async;
use tokio::net::TcpListener;

use crate::config::PeerSecret;
use crate::data_dir::{BootstrapAgreement, DataDir, MembershipState};
use crate::meta::members::Member;
use crate::node::write_obstacle::Announcer;
use crate::node_test::{
    START_MS, build_test_write_batch, expected_samples, read_shard_samples,
    replication_config_for_tests, run_async_test,
};
use crate::{Peering, Replication, ReplicationConfig};

/// The timeout of every wait for a condition. It is generous because these tests share the machine
/// with other tests.
pub(crate) const TIMEOUT: Duration = testkit::HANG_TIMEOUT;

/// The data directory, peer address and name of a test node, which outlive its restarts.
pub(crate) struct Site {
    dir: TempDir,
    address: String,
    name: String,
}

impl Site {
    pub(crate) async fn new(name: &str) -> (Self, TcpListener) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (
            Self {
                dir: tempfile::tempdir().unwrap(),
                address,
                name: name.to_owned(),
            },
            listener,
        )
    }

    pub(crate) fn node_config(
        &self,
        join: &[String],
        bootstrap_expect: usize,
    ) -> ReplicationConfig {
        ReplicationConfig {
            node_name: self.name.clone(),
            join: join.to_vec(),
            bootstrap_expect,
            ..replication_config_for_tests(self.dir.path())
        }
    }

    async fn start_node(
        &self,
        listener: TcpListener,
        config: ReplicationConfig,
    ) -> Arc<Replication> {
        Self::try_start_node(listener, config).await.unwrap()
    }

    pub(crate) async fn try_start_node(
        listener: TcpListener,
        config: ReplicationConfig,
    ) -> Result<Arc<Replication>, crate::ReplicationError> {
        let advertise = listener.local_addr().unwrap().to_string();
        let secret = PeerSecret::Text(b"a secret of the tests".to_vec());
        let peering = Peering {
            listener,
            advertise,
            secret,
            tls: None,
            snapshot_bytes_per_second: 0,
            replace: false,
        };
        let clock = Arc::new(SystemClock::new());
        Replication::open(config, peering, clock, &mut Registry::default()).await
    }

    /// Starts the node again from its data directory, listening on a new port.
    async fn restart_on_new_port(
        &self,
        join: &[String],
        bootstrap_expect: usize,
    ) -> Arc<Replication> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.start_node(listener, self.node_config(join, bootstrap_expect))
            .await
    }
}

pub(crate) async fn wait_until_ready(nodes: &[&Arc<Replication>]) {
    for node in nodes {
        eventually_async("a node is ready", async || node.is_caught_up()).await;
    }
}

/// Bootstraps a cluster of three nodes. Returns their sites, the join addresses and the nodes.
pub(crate) async fn start_three_nodes(
    bootstrap_expect: usize,
) -> (Vec<Site>, Vec<String>, Vec<Arc<Replication>>) {
    start_three_nodes_with(bootstrap_expect, |config| config).await
}

/// Like [`start_three_nodes`], but applies `configure` to each node's configuration.
async fn start_three_nodes_with(
    bootstrap_expect: usize,
    configure: impl Fn(ReplicationConfig) -> ReplicationConfig,
) -> (Vec<Site>, Vec<String>, Vec<Arc<Replication>>) {
    let mut sites = Vec::new();
    let mut listeners = Vec::new();
    for name in ["a", "b", "c"] {
        let (site, listener) = Site::new(name).await;
        sites.push(site);
        listeners.push(listener);
    }

    let join: Vec<String> = sites.iter().map(|site| site.address.clone()).collect();
    let mut nodes = Vec::new();
    for (site, listener) in sites.iter().zip(listeners) {
        nodes.push(
            site.start_node(
                listener,
                configure(site.node_config(&join, bootstrap_expect)),
            )
            .await,
        );
    }

    wait_until_ready(&nodes.iter().collect::<Vec<_>>()).await;
    (sites, join, nodes)
}

/// Purges all durable entries even if a follower still lacks them, as when the WAL is too large.
async fn force_purge_logs(node: &Replication) {
    let groups: Vec<_> = node.parts.context.groups.read().values().cloned().collect();
    for group in groups {
        group.purge_log_to_durable_index(true).await.unwrap();
    }
}

fn cluster_id(node: &Replication) -> Option<u64> {
    match node.identity().membership {
        MembershipState::Member { cluster_id, .. } => Some(cluster_id),
        MembershipState::Empty | MembershipState::Bootstrapping(_) => None,
    }
}

/// Writes a test batch to the shard, retrying on errors as the `ingest` crate does.
async fn write_test_batch_with_retry(node: &Replication, shard: ShardId, series: usize, step: i64) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        match node
            .write(shard, build_test_write_batch(0..series, step))
            .await
        {
            Ok(report) => {
                assert!(report.rejected.is_empty(), "{report:?}");
                return;
            }
            Err(error) => assert!(
                tokio::time::Instant::now() < deadline,
                "step {step}: {error:?}"
            ),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Reads all samples of a shard through `node`, retrying while there is no leader.
async fn read_shard_samples_with_retry(node: &Replication, shard: ShardId) -> Vec<(usize, i64)> {
    use model::seam::{ReadLevel, ShardReader as _};
    eventually_async("a read succeeds", async || {
        node.snapshot(shard, ReadLevel::Linearizable).await.is_ok()
    })
    .await;
    read_shard_samples(node, shard).await
}

/// Waits until, for every shard, all replicas have the same applied index and state hash (invariant
/// I7).
async fn wait_for_equal_replica_state_hashes(nodes: &[&Arc<Replication>]) {
    eventually_async("all replicas are equal", async || {
        let mut node_hashes: BTreeSet<Vec<(ShardId, u64, u64)>> = BTreeSet::new();
        for node in nodes {
            node_hashes.insert(node.state_hashes());
        }

        // Replicas at the same log index must always have the same state hash.
        for shard in nodes[0].shard_map().load().all_shards() {
            let seen: BTreeSet<(u64, u64)> = node_hashes
                .iter()
                .flatten()
                .filter(|(id, ..)| *id == shard)
                .map(|(_, index, hash)| (*index, *hash))
                .collect();
            let indexes: BTreeSet<u64> = seen.iter().map(|(index, _)| *index).collect();
            assert_eq!(
                seen.len(),
                indexes.len(),
                "shard {shard}: replicas differ: {seen:?}"
            );
        }

        node_hashes.len() == 1
    })
    .await;
}

#[test]
fn three_nodes_bootstrap_once_and_all_accept_writes() {
    run_async_test(async {
        let (_sites, _, nodes) = start_three_nodes(3).await;
        let ids: BTreeSet<_> = nodes.iter().map(|node| cluster_id(node)).collect();
        assert!(ids.len() == 1 && !ids.contains(&None), "{ids:?}");

        let shards = nodes[0].shard_map().load().all_shards();
        let mut steps = 0;
        for node in &nodes {
            for shard in &shards {
                write_test_batch_with_retry(node, *shard, 5, steps).await;
            }
            steps += 1;
        }

        for node in &nodes {
            for shard in &shards {
                assert_eq!(
                    read_shard_samples_with_retry(node, *shard).await,
                    expected_samples(5, steps)
                );
            }
        }
        wait_for_equal_replica_state_hashes(&nodes.iter().collect::<Vec<_>>()).await;

        // A deletion is forwarded to the shard leaders.
        let series_zero = model::Matcher::new("n", model::MatchOp::Equal, "0").unwrap();
        let first_step_range = model::TimeRange {
            after: i64::MIN,
            until: START_MS + 500,
        };
        let tenant = model::TenantId::anonymous();
        nodes[2]
            .delete_series(&tenant, &[vec![series_zero]], first_step_range)
            .await
            .unwrap();
        let remaining: Vec<_> = expected_samples(5, steps)
            .into_iter()
            .filter(|sample| *sample != (0, 0))
            .collect();
        for shard in &shards {
            assert_eq!(
                read_shard_samples_with_retry(&nodes[0], *shard).await,
                remaining
            );
        }
        wait_for_equal_replica_state_hashes(&nodes.iter().collect::<Vec<_>>()).await;

        let status = nodes[1].cluster_status().await;
        assert_eq!(
            (status.members.len(), status.shards.len()),
            (3, shards.len())
        );
        assert_eq!(status.members.iter().filter(|m| m.meta_voter).count(), 3);

        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn reads_of_many_shards_share_their_confirmation() {
    use model::seam::{ReadLevel, ShardReader as _};
    const SHARDS: u32 = 24;
    run_async_test(async {
        let (_sites, _, nodes) = start_three_nodes_with(3, |config| ReplicationConfig {
            shards: SHARDS,
            ..config
        })
        .await;
        let shards = nodes[0].shard_map().load().all_shards();
        for shard in &shards {
            write_test_batch_with_retry(&nodes[0], *shard, 2, 0).await;
            let samples = read_shard_samples_with_retry(&nodes[1], *shard).await;
            assert_eq!(samples, expected_samples(2, 1));
        }

        let probes = || -> u64 {
            let metrics = nodes.iter().map(|node| &node.parts.context.metrics);
            metrics.map(|metrics| metrics.read_probes.get()).sum()
        };
        // An election or a slow response adds probes, so the read is repeated.
        eventually_async(
            "a read of all shards takes the expected probes",
            async || {
                let before = probes();
                let reads = shards
                    .iter()
                    .map(|shard| nodes[1].snapshot(*shard, ReadLevel::Linearizable));
                let is_read = futures::future::try_join_all(reads).await.is_ok();
                is_read && (1..=6).contains(&(probes() - before))
            },
        )
        .await;

        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn batch_whose_caller_has_stopped_waiting_is_not_committed() {
    run_async_test(async {
        let (site, listener) = Site::new("a").await;
        let config = ReplicationConfig {
            linger: Duration::from_secs(2),
            ..site.node_config(&[], 1)
        };
        let node = site.start_node(listener, config).await;
        wait_until_ready(&[&node]).await;
        let shard = node.shard_map().load().all_shards()[0];

        // After the first entry, batches wait at least a second for the batch timer.
        write_test_batch_with_retry(&node, shard, 2, 0).await;
        let abandoned = node.write(shard, build_test_write_batch(0..5, 1));
        assert!(
            tokio::time::timeout(Duration::from_millis(10), abandoned)
                .await
                .is_err()
        );
        write_test_batch_with_retry(&node, shard, 2, 1).await;

        assert_eq!(
            read_shard_samples(&node, shard).await,
            expected_samples(2, 2)
        );
        node.shutdown().await.unwrap();
    });
}

#[test]
fn killed_leader_is_replaced_and_catches_up_from_the_log_at_a_new_address() {
    run_async_test(async {
        let (sites, join, mut nodes) = start_three_nodes(3).await;
        let shard = nodes[0].shard_map().load().all_shards()[0];
        write_test_batch_with_retry(&nodes[0], shard, 3, 0).await;

        let find_leader = async |nodes: &[Arc<Replication>]| -> Option<NodeId> {
            let status = nodes[0].cluster_status().await;
            status.shards.iter().find(|s| s.shard == shard)?.leader
        };
        eventually_async("the shard has a leader", async || {
            find_leader(&nodes).await.is_some()
        })
        .await;
        let leader = find_leader(&nodes).await.unwrap();

        let leader_index = nodes
            .iter()
            .position(|node| node.node_id() == leader)
            .unwrap();
        let site = &sites[leader_index];
        nodes.remove(leader_index).simulate_kill().await;
        for step in 1..20 {
            write_test_batch_with_retry(&nodes[step as usize % 2], shard, 3, step).await;
        }

        // The old leader restarts at a new address and announces it.
        nodes.insert(leader_index, site.restart_on_new_port(&join, 3).await);
        wait_until_ready(&nodes.iter().collect::<Vec<_>>()).await;
        assert_eq!(
            read_shard_samples_with_retry(&nodes[leader_index], shard).await,
            expected_samples(3, 20)
        );
        wait_for_equal_replica_state_hashes(&nodes.iter().collect::<Vec<_>>()).await;
        eventually_async("the new address is known", async || {
            let status = nodes[(leader_index + 1) % 3].cluster_status().await;
            status.members.iter().all(|m| m.is_reachable)
                && status.shards.iter().all(|s| s.missing == 0)
        })
        .await;

        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn idle_groups_hibernate_and_wake_on_a_write_or_a_dead_leader() {
    run_async_test(async {
        let (sites, join, mut nodes) = start_three_nodes(3).await;
        let shard = nodes[0].shard_map().load().all_shards()[0];
        write_test_batch_with_retry(&nodes[0], shard, 3, 0).await;

        let all_hibernate = async |nodes: &[Arc<Replication>]| {
            nodes.iter().all(|node| {
                node.parts
                    .context
                    .groups
                    .read()
                    .values()
                    .all(|group| group.is_hibernating())
            })
        };
        let terms = |node: &Replication| -> BTreeMap<u64, u64> {
            let groups = node.parts.context.groups.read();
            let term = |g: &Arc<crate::raft::group::Group>| {
                g.raft().metrics().borrow_watched().current_term
            };
            groups
                .values()
                .map(|group| (group.id.0, term(group)))
                .collect()
        };

        eventually_async("all groups hibernate", async || all_hibernate(&nodes).await).await;
        let terms_before = terms(&nodes[1]);

        // A read contacts the shard's leader. It may wake the group, but must return the correct
        // samples.
        for node in &nodes {
            assert_eq!(
                read_shard_samples_with_retry(node, shard).await,
                expected_samples(3, 1)
            );
        }
        for step in 1..4 {
            write_test_batch_with_retry(&nodes[step as usize % 3], shard, 3, step).await;
            eventually_async("all groups hibernate again", async || {
                all_hibernate(&nodes).await
            })
            .await;
        }
        assert_eq!(
            terms(&nodes[1]),
            terms_before,
            "hibernation caused an election"
        );
        wait_for_equal_replica_state_hashes(&nodes.iter().collect::<Vec<_>>()).await;

        // A node dies while all groups hibernate: the other nodes detect it and take over its
        // leaderships.
        let dead = nodes[0]
            .cluster_status()
            .await
            .shards
            .iter()
            .find(|s| s.shard == shard)
            .and_then(|s| s.leader);
        let dead_index = nodes
            .iter()
            .position(|node| Some(node.node_id()) == dead)
            .unwrap();
        nodes.remove(dead_index).simulate_kill().await;
        let shards = nodes[0].shard_map().load().all_shards();
        for shard in &shards {
            write_test_batch_with_retry(&nodes[0], *shard, 3, 4).await;
        }
        assert!(
            !all_hibernate(&nodes).await,
            "groups hibernate although a member is down"
        );

        nodes.insert(
            dead_index,
            sites[dead_index].restart_on_new_port(&join, 3).await,
        );
        wait_until_ready(&nodes.iter().collect::<Vec<_>>()).await;
        eventually_async("all groups hibernate with all members", async || {
            all_hibernate(&nodes).await
        })
        .await;

        // A node that restarts while nothing is written must learn the commit index before it
        // hibernates.
        nodes.remove(dead_index).simulate_kill().await;
        nodes.insert(
            dead_index,
            sites[dead_index].restart_on_new_port(&join, 3).await,
        );
        wait_until_ready(&nodes.iter().collect::<Vec<_>>()).await;
        eventually_async("all groups hibernate once more", async || {
            all_hibernate(&nodes).await
        })
        .await;
        wait_for_equal_replica_state_hashes(&nodes.iter().collect::<Vec<_>>()).await;

        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn follower_behind_the_purged_log_receives_a_snapshot() {
    run_async_test(async {
        let (sites, join, mut nodes) = start_three_nodes(3).await;
        let shard = nodes[0].shard_map().load().all_shards()[0];
        write_test_batch_with_retry(&nodes[0], shard, 50, 0).await;

        let stopped = nodes.pop().unwrap();
        stopped.simulate_kill().await;
        drop(stopped);
        for step in 1..60 {
            write_test_batch_with_retry(&nodes[0], shard, 50, step).await;
        }

        // Purge the flushed entries although the third node lacks them, as when the WAL is too
        // large. This is retried because a follower applies entries some time after their commit,
        // and only applied entries can be flushed and purged.
        eventually_async("the log is purged", async || {
            for node in &nodes {
                node.flush_all_shards().await.unwrap();
                force_purge_logs(node).await;
            }
            nodes.iter().all(|node| {
                let groups = node.parts.context.groups.read();
                let group = groups
                    .values()
                    .find(|g| g.name == format!("shard {shard}"))
                    .unwrap();
                node.parts.context.log.group_state(group.id).unwrap().first > 10
            })
        })
        .await;

        nodes.push(sites[2].restart_on_new_port(&join, 3).await);
        wait_until_ready(&nodes.iter().collect::<Vec<_>>()).await;
        // A node that is a few entries behind counts as ready, so the snapshot may arrive just
        // afterwards.
        let installed = || nodes[2].parts.context.metrics.installed_snapshots.get();
        eventually_async("the node installs a snapshot", async || installed() > 0).await;
        write_test_batch_with_retry(&nodes[2], shard, 50, 60).await;
        wait_for_equal_replica_state_hashes(&nodes.iter().collect::<Vec<_>>()).await;
        assert_eq!(
            read_shard_samples_with_retry(&nodes[2], shard).await,
            expected_samples(50, 61)
        );

        // The installed snapshot survives a crash of the node.
        nodes.pop().unwrap().simulate_kill().await;
        nodes.push(sites[2].restart_on_new_port(&join, 3).await);
        wait_until_ready(&nodes.iter().collect::<Vec<_>>()).await;
        wait_for_equal_replica_state_hashes(&nodes.iter().collect::<Vec<_>>()).await;

        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn diverged_replica_is_never_read_once_detected_and_is_repaired() {
    use model::seam::{ReadLevel, ShardReader as _};
    run_async_test(async {
        let compare_often = |config| ReplicationConfig {
            compare_every: Duration::from_millis(500),
            shards: 1,
            ..config
        };
        let (_sites, _, nodes) = start_three_nodes_with(3, compare_often).await;
        let shard = ShardId(1);
        let handle = |node: &Replication| {
            node.parts
                .local
                .ready_shards()
                .into_iter()
                .next()
                .map(|(_, handle)| handle)
        };
        let mut steps = 0;

        // Make a follower's replica diverge in the first round, and the leader's in the second.
        for corrupt_leader in [false, true] {
            write_test_batch_with_retry(&nodes[0], shard, 5, steps).await;
            steps += 1;
            wait_for_equal_replica_state_hashes(&nodes.iter().collect::<Vec<_>>()).await;

            let leads = |node: &Arc<Replication>| {
                handle(node).is_some_and(|h| h.group.leader_term().is_some())
            };
            let victim_index = nodes
                .iter()
                .position(|node| leads(node) == corrupt_leader)
                .unwrap();
            let victim = handle(&nodes[victim_index]).unwrap();

            // Apply wrong values to the victim replica at the next log index. It then skips the
            // real entry at that index as already applied.
            let mut wrong = (*build_test_write_batch(0..5, steps)).clone();
            wrong
                .samples
                .iter_mut()
                .for_each(|sample| sample.value += 0.5);
            let planner = Arc::clone(&victim.shard);
            planner.begin_term(1_000_000 + steps as u64);
            let (index, mark) = victim.shard.applied_raft_state();
            let plan = planner.plan_raft_write_entry(&[Arc::new(wrong)], START_MS + steps * 1000);
            victim
                .shard
                .apply_entry(model::LogIndex(index.0 + 1), &plan.entry, &mark)
                .unwrap();
            drop((planner, victim));

            let quarantines = nodes[victim_index].parts.context.metrics.quarantines.get();
            let other = &nodes[(victim_index + 1) % 3];
            // The result is ignored because a diverged leader cannot report the outcome of this
            // write. The write is repeated below.
            let _ = other
                .write(shard, build_test_write_batch(0..5, steps))
                .await;

            // If the replica with the wrong values is the leader, it takes the written samples for
            // duplicates and proposes no log entry. So propose a retention entry to fill the log
            // index at which it applied the wrong values.
            let leader = nodes
                .iter()
                .find_map(|node| handle(node).filter(|h| h.group.leader_term().is_some()));
            let group = leader.as_ref().unwrap().group.clone();
            let entry = leader
                .unwrap()
                .shard
                .build_retention_floor_entry(steps, START_MS);
            group.wake_and_confirm_quorum().await.unwrap();
            group
                .propose_entry_immediately_or_fail(entry.into(), group.leader_term().unwrap())
                .await
                .unwrap();

            // Until the divergence is detected, reads on the node with the diverged replica may
            // return wrong values or fail.
            let read_and_check_detection = async || {
                let is_detected =
                    nodes[victim_index].parts.context.metrics.quarantines.get() > quarantines;
                for level in [
                    ReadLevel::Linearizable,
                    ReadLevel::MaxStaleness(Duration::from_secs(60)),
                ] {
                    let Ok(source) = nodes[victim_index].snapshot(shard, level).await else {
                        continue;
                    };
                    let values = tokio::task::spawn_blocking(move || {
                        read_all_sample_values(source.as_ref())
                    });
                    let Ok(values) = values.await.unwrap() else {
                        continue;
                    };
                    let wrong = values.iter().filter(|value| value.fract() != 0.0).count();
                    assert!(
                        !is_detected || wrong == 0,
                        "{wrong} wrong values of {} after detection",
                        values.len()
                    );
                }
                is_detected
            };

            eventually_async("the replica is quarantined", async || {
                read_and_check_detection().await
            })
            .await;
            eventually_async("the replica serves reads again", async || {
                read_and_check_detection().await;
                nodes[victim_index].parts.local.quarantine.len() == 0
                    && nodes[victim_index].is_caught_up()
            })
            .await;

            steps += 1;
            write_test_batch_with_retry(other, shard, 5, steps - 1).await;
            write_test_batch_with_retry(&nodes[victim_index], shard, 5, steps).await;
            steps += 1;
            wait_until_ready(&nodes.iter().collect::<Vec<_>>()).await;
            wait_for_equal_replica_state_hashes(&nodes.iter().collect::<Vec<_>>()).await;

            for node in &nodes {
                assert_eq!(
                    read_shard_samples_with_retry(node, shard).await,
                    expected_samples(5, steps)
                );
                let local_reader = handle(node).unwrap().shard.series_reader();
                assert_eq!(
                    crate::node_test::read_and_verify_snapshot_samples(local_reader.as_ref()),
                    expected_samples(5, steps)
                );
                assert_eq!(node.unready_reason(), None);
            }
            assert_eq!(
                nodes[victim_index].parts.context.metrics.quarantines.get(),
                quarantines + 1
            );
        }

        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

/// Returns all sample values in a snapshot of a shard.
fn read_all_sample_values(
    source: &dyn model::seam::SeriesSource,
) -> Result<Vec<f64>, model::Failure> {
    let mut iter = source.select(&crate::node_test::select_all_request())?;
    let mut data = model::seam::SeriesData::default();
    let mut values = Vec::new();
    while iter.next_series(&mut data)? {
        values.extend_from_slice(&data.values);
    }
    Ok(values)
}

#[test]
fn one_node_grows_to_three_with_its_history() {
    run_async_test(async {
        let (first, listener) = Site::new("a").await;
        let first_node = first.start_node(listener, first.node_config(&[], 1)).await;
        wait_until_ready(&[&first_node]).await;
        let shards = first_node.shard_map().load().all_shards();
        for step in 0..40 {
            for shard in &shards {
                write_test_batch_with_retry(&first_node, *shard, 20, step).await;
            }
        }
        first_node.flush_all_shards().await.unwrap();
        force_purge_logs(&first_node).await;

        let join = vec![first.address.clone()];
        let mut nodes = vec![first_node];
        let mut sites = vec![first];
        for name in ["b", "c"] {
            let (site, listener) = Site::new(name).await;
            nodes.push(site.start_node(listener, site.node_config(&join, 1)).await);
            sites.push(site);
        }
        wait_until_ready(&nodes.iter().collect::<Vec<_>>()).await;

        let invalid_change = nodes[2]
            .change_cluster_settings(vec![("replication-factor".into(), "2".into())])
            .await;
        assert_eq!(invalid_change.unwrap_err().code, model::Code::Invalid);

        let mut step = 40;
        eventually_async("all shards have three replicas", async || {
            for shard in &shards {
                write_test_batch_with_retry(&nodes[step as usize % 3], *shard, 20, step).await;
            }
            step += 1;
            let status = nodes[1].cluster_status().await;
            status
                .shards
                .iter()
                .all(|s| s.replicas.len() == 3 && s.missing == 0)
        })
        .await;

        wait_until_ready(&nodes.iter().collect::<Vec<_>>()).await;
        wait_for_equal_replica_state_hashes(&nodes.iter().collect::<Vec<_>>()).await;
        for node in &nodes {
            for shard in &shards {
                assert_eq!(
                    read_shard_samples_with_retry(node, *shard).await,
                    expected_samples(20, step)
                );
            }
        }

        // With three replicas per shard, the cluster survives the loss of any node, including the
        // original one.
        nodes.remove(0).simulate_kill().await;
        for shard in &shards {
            write_test_batch_with_retry(&nodes[0], *shard, 20, step).await;
            assert_eq!(
                read_shard_samples_with_retry(&nodes[1], *shard).await,
                expected_samples(20, step + 1)
            );
        }

        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn removed_node_and_node_of_another_cluster_are_rejected() {
    run_async_test(async {
        let (first, listener) = Site::new("a").await;
        let node_a = first.start_node(listener, first.node_config(&[], 1)).await;
        wait_until_ready(&[&node_a]).await;
        let join = vec![first.address.clone()];
        let (site, listener) = Site::new("b").await;
        let node_b = site.start_node(listener, site.node_config(&join, 1)).await;
        wait_until_ready(&[&node_a, &node_b]).await;

        node_a.remove_node("b".to_owned()).await.unwrap();
        eventually_async("the node learns that it was removed", async || {
            !node_b.startup_progress().failed.is_empty()
        })
        .await;
        node_b.shutdown().await.unwrap();
        drop(node_b);
        let node_b = site.restart_on_new_port(&join, 1).await;
        eventually_async("the node is rejected", async || {
            !node_b.startup_progress().failed.is_empty()
        })
        .await;
        assert!(!node_b.is_caught_up());
        node_b.shutdown().await.unwrap();

        // A node with another cluster name is rejected, and reports the reason and the rejecting
        // address.
        let (site, listener) = Site::new("u").await;
        let config = ReplicationConfig {
            cluster_name: Some("us".to_owned()),
            ..site.node_config(&join, 1)
        };
        let foreign = site.start_node(listener, config).await;
        eventually_async("the node reports which member rejects it", async || {
            let reason = foreign.startup_progress().waiting_reason;
            reason.contains(&first.address)
                && reason.contains("to cluster \"us\"")
                && reason.contains("--cluster.name")
        })
        .await;
        foreign.shutdown().await.unwrap();

        let (other, listener) = Site::new("x").await;
        let standalone_node = other.start_node(listener, other.node_config(&[], 1)).await;
        wait_until_ready(&[&standalone_node]).await;
        standalone_node.shutdown().await.unwrap();
        drop(standalone_node);
        let foreign_node = other.restart_on_new_port(&join, 1).await;
        wait_until_ready(&[&foreign_node]).await;
        let ids = [cluster_id(&node_a), cluster_id(&foreign_node)];
        assert_ne!(ids[0], ids[1], "the node stays in its own cluster");
        assert_eq!(node_a.cluster_status().await.members.len(), 1);
        foreign_node.shutdown().await.unwrap();
        node_a.shutdown().await.unwrap();
    });
}

#[test]
fn node_with_a_join_list_never_bootstraps_alone() {
    run_async_test(async {
        let (site, listener) = Site::new("a").await;
        let node = site
            .start_node(listener, site.node_config(&["127.0.0.1:1".to_owned()], 1))
            .await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(node.identity().membership, MembershipState::Empty);
        assert!(
            node.startup_progress()
                .waiting_reason
                .contains("--cluster.join"),
            "{:?}",
            node.startup_progress()
        );
        let result = node
            .write(ShardId(1), build_test_write_batch(0..1, 0))
            .await;
        assert!(result.is_err());
        node.shutdown().await.unwrap();
    });
}

/// Creates the directories, addresses and listeners of three test nodes, and their agreement to
/// bootstrap a cluster, with `a` as the initiator.
async fn create_test_nodes_with_bootstrap_agreement()
-> (Vec<Site>, Vec<TcpListener>, BootstrapAgreement) {
    let mut sites = Vec::new();
    let mut listeners = Vec::new();
    let mut founders = BTreeMap::new();
    let mut initiator = NodeId(0);
    for (name, meta_replica) in [("a", 1), ("b", 2), ("c", 3)] {
        let (site, listener) = Site::new(name).await;
        let node = DataDir::open(site.dir.path(), None)
            .unwrap()
            .identity()
            .node;
        if name == "a" {
            initiator = node;
        }
        let address = site.address.clone();
        founders.insert(
            node,
            Member {
                name: name.into(),
                address,
                meta_replica,
                ..Member::default()
            },
        );
        sites.push(site);
        listeners.push(listener);
    }

    (
        sites,
        listeners,
        BootstrapAgreement {
            cluster_id: 0xabcd,
            initiator,
            founders,
        },
    )
}

/// Leaves the data directory as that of a node that stopped right after it accepted `agreement`.
fn record_bootstrap_agreement(site: &Site, agreement: &BootstrapAgreement) {
    let data_dir = DataDir::open(site.dir.path(), None).unwrap();
    let (files, clock) = (data_dir.wal_files().unwrap(), Arc::new(SystemClock::new()));
    let config = site.node_config(&[], 3).log;
    let wal = storage::log::Wal::open(files, config, clock, &mut Registry::default()).unwrap();
    wal.close().unwrap();
    data_dir
        .set_membership_state(MembershipState::Bootstrapping(agreement.clone()))
        .unwrap();
}

#[test]
fn agreed_bootstrap_completes_after_all_nodes_restart() {
    run_async_test(async {
        let (sites, listeners, agreement) = create_test_nodes_with_bootstrap_agreement().await;
        for site in &sites {
            record_bootstrap_agreement(site, &agreement);
        }

        let join: Vec<String> = sites.iter().map(|site| site.address.clone()).collect();
        let mut nodes = Vec::new();
        // Start the nodes in reverse order, so that the initiator of the bootstrap starts last.
        for (site, listener) in sites.iter().zip(listeners).rev() {
            nodes.push(site.start_node(listener, site.node_config(&join, 3)).await);
        }
        wait_until_ready(&nodes.iter().collect::<Vec<_>>()).await;

        assert!(nodes.iter().all(|node| cluster_id(node) == Some(0xabcd)));
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn bootstrap_agreement_lost_by_its_initiator_is_abandoned() {
    run_async_test(async {
        let (sites, listeners, agreement) = create_test_nodes_with_bootstrap_agreement().await;
        // Simulate that the node that proposed the bootstrap lost its record of the proposal before
        // all nodes had accepted it, so it never bootstraps that cluster.
        for site in &sites[1..] {
            record_bootstrap_agreement(site, &agreement);
        }

        let join: Vec<String> = sites.iter().map(|site| site.address.clone()).collect();
        let mut nodes = Vec::new();
        for (site, listener) in sites.iter().zip(listeners) {
            nodes.push(site.start_node(listener, site.node_config(&join, 3)).await);
        }
        wait_until_ready(&nodes.iter().collect::<Vec<_>>()).await;

        let ids: BTreeSet<_> = nodes.iter().map(|node| cluster_id(node)).collect();
        assert!(ids.len() == 1 && !ids.contains(&Some(0xabcd)), "{ids:?}");
        let shard = nodes[0].shard_map().load().all_shards()[0];
        write_test_batch_with_retry(&nodes[2], shard, 2, 0).await;
        assert_eq!(
            read_shard_samples_with_retry(&nodes[1], shard).await,
            expected_samples(2, 1)
        );

        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn retention_changes_once_a_quorum_requests_it_and_drift_is_reported() {
    run_async_test(async {
        let (_sites, _, mut nodes) = start_three_nodes(3).await;
        let request_retention = |node: &Replication| {
            node.publish_requested_cluster_settings(
                BTreeMap::from([("retention".to_owned(), "30d".to_owned())]),
                crate::SelectorTable::default(),
            );
        };

        request_retention(&nodes[0]);
        eventually_async("drift is shown", async || {
            let status = nodes[1].cluster_status().await;
            let drifting = status
                .members
                .iter()
                .filter(|m| !m.drift.is_empty())
                .count();
            drifting == 1 && status.settings["retention"] == "0s"
        })
        .await;

        // An unreachable node does not prevent the other two from changing the retention.
        nodes.pop().unwrap().shutdown().await.unwrap();
        request_retention(&nodes[1]);
        eventually_async("the retention has changed", async || {
            nodes
                .iter()
                .all(|node| node.format_effective_retention() == "30d")
        })
        .await;

        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn timed_leadership_is_balanced_and_transferred_on_shutdown() {
    run_async_test(async {
        let (sites, join, mut nodes) = start_three_nodes(3).await;
        let leader_counts = |status: &model::seam::ClusterStatus| {
            status
                .members
                .iter()
                .map(|m| m.led_shards)
                .collect::<Vec<_>>()
        };
        eventually_async("leaders are spread", async || {
            let counts = leader_counts(&nodes[0].cluster_status().await);
            counts.iter().sum::<usize>() == 2 && counts.iter().max() == Some(&1)
        })
        .await;

        let shard = ShardId(1);
        let status = nodes[0].cluster_status().await;
        let current_leader = status
            .shards
            .iter()
            .find(|s| s.shard == shard)
            .unwrap()
            .leader
            .unwrap();
        let target = nodes
            .iter()
            .position(|node| node.node_id() != current_leader)
            .unwrap();
        nodes[2]
            .transfer_leader(shard, sites[target].name.clone())
            .await
            .unwrap();
        eventually_async("the target is the leader", async || {
            let status = nodes[0].cluster_status().await;
            status
                .shards
                .iter()
                .find(|s| s.shard == shard)
                .unwrap()
                .leader
                == Some(nodes[target].node_id())
        })
        .await;

        assert_eq!(
            nodes[0]
                .transfer_leader(shard, "nobody".to_owned())
                .await
                .unwrap_err()
                .code,
            model::Code::Invalid
        );

        // The node transfers all its leaderships before it stops, so a write right afterwards needs
        // no election.
        let leaving = nodes.remove(target);
        leaving.shutdown().await.unwrap();
        let started = tokio::time::Instant::now();
        write_test_batch_with_retry(&nodes[0], shard, 1, 0).await;
        assert!(
            started.elapsed() < Duration::from_secs(3),
            "{:?} until a write succeeds",
            started.elapsed()
        );

        drop(leaving);
        nodes.push(sites[target].restart_on_new_port(&join, 3).await);
        wait_until_ready(&nodes.iter().collect::<Vec<_>>()).await;
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn new_nodes_do_not_bootstrap_while_a_join_address_is_unanswered() {
    run_async_test(async {
        // This port accepts connections and never responds, like a node behind a firewall.
        let (old, _unresponsive) = Site::new("old").await;
        let (a, b) = (Site::new("a").await, Site::new("b").await);
        let join = [&a.0, &b.0, &old].map(|site| site.address.clone());
        let mut nodes = Vec::new();
        for (site, listener) in [a, b] {
            nodes.push((
                site.start_node(listener, site.node_config(&join, 2)).await,
                site,
            ));
        }
        for (node, _) in &nodes {
            eventually_async("the node names the address", async || {
                let reason = node.startup_progress().waiting_reason;
                reason.contains(&format!("may already exist at {}", old.address))
            })
            .await;
            assert_eq!(node.identity().membership, MembershipState::Empty);
        }
        for (node, _site) in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn a_node_reports_calls_from_a_second_cluster_of_its_name() {
    run_async_test(async {
        let mut nodes = Vec::new();
        for name in ["a", "b"] {
            let (site, listener) = Site::new(name).await;
            let node = site.start_node(listener, site.node_config(&[], 1)).await;
            wait_until_ready(&[&node]).await;
            nodes.push((node, site));
        }
        let (caller, (called, site)) = (&nodes[0].0.parts.context, &nodes[1]);
        eventually_async("the status has a note", async || {
            let request = crate::messages::Request::Status;
            let response = caller.send_request_to_address(&site.address, &request, TIMEOUT);
            response.await.unwrap_err();
            (called.admin_status_notices().concat()).contains("a second cluster of the same name")
        })
        .await;
        for (node, _site) in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn full_disks_are_announced_without_waiting_for_the_exchange_of_statuses() {
    run_async_test(async {
        // With this round trip, the regular exchange is over a minute apart.
        let (_sites, _, nodes) = start_three_nodes_with(3, |config| ReplicationConfig {
            min_free_bytes: Some(if config.node_name == "a" { 0 } else { u64::MAX }),
            round_trip: Duration::from_secs(2),
            ..config
        })
        .await;
        let healthy = &nodes[0].parts.context;
        assert_eq!(Announcer::default().announce_change(healthy).await, 0);

        for node in &nodes[1..] {
            let (context, mut announcer) = (&node.parts.context, Announcer::default());
            eventually_async("both peers have acknowledged the full disk", async || {
                context.reachable_members().len() == 2
                    && announcer.announce_change(context).await == 0
            })
            .await;
        }
        let statuses = nodes[0].parts.local.connectivity.last_statuses();
        assert_eq!(statuses.values().filter(|it| it.is_disk_full()).count(), 2);
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn node_with_a_full_disk_does_not_lead_while_others_have_space() {
    run_async_test(async {
        let (sites, join, mut nodes) = start_three_nodes(3).await;
        nodes.remove(0).shutdown().await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = ReplicationConfig {
            min_free_bytes: Some(u64::MAX),
            ..sites[0].node_config(&join, 3)
        };
        nodes.insert(0, sites[0].start_node(listener, config).await);
        wait_until_ready(&nodes.iter().collect::<Vec<_>>()).await;

        let status = nodes[1].cluster_status().await;
        let full: Vec<bool> = status
            .members
            .iter()
            .map(|member| member.disk_full)
            .collect();
        assert_eq!(full.iter().filter(|full| **full).count(), 1, "{full:?}");
        assert_eq!(nodes[1].write_obstacle(), None);

        // A leadership transfer to the node with the full disk is rejected immediately instead of
        // being retried, whether the shard's leader is local or remote.
        for node in &nodes {
            let error = node
                .transfer_leader(ShardId(1), sites[0].name.clone())
                .await
                .unwrap_err();
            assert_eq!(error.message, "the disk of node a is full");
        }

        // Stop each other node in turn. The full node may win the election, but then transfers
        // leadership as soon as it can.
        for stopped in [1, 2] {
            nodes.remove(stopped).shutdown().await.unwrap();
            eventually_async("the node with space leads all shards", async || {
                let status = nodes[0].cluster_status().await;
                status
                    .shards
                    .iter()
                    .all(|shard| shard.leader == Some(nodes[1].node_id()))
            })
            .await;
            write_test_batch_with_retry(&nodes[0], ShardId(1), 1, stopped as i64).await;
            nodes.insert(stopped, sites[stopped].restart_on_new_port(&join, 3).await);
            wait_until_ready(&nodes.iter().collect::<Vec<_>>()).await;
        }

        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn stateless_nodes_join_and_leave() {
    run_async_test(async {
        let (_sites, join, nodes) = start_three_nodes(3).await;
        let (site, listener) = Site::new("s").await;
        let config = |site: &Site| ReplicationConfig {
            is_storage_node: false,
            ..site.node_config(&join, 1)
        };
        let first = site.start_node(listener, config(&site)).await;
        wait_until_ready(&[&first]).await;
        write_test_batch_with_retry(&first, ShardId(1), 1, 0).await;

        let stateless_members = async || {
            let status = nodes[0].cluster_status().await;
            assert!(status.shards.iter().all(|shard| shard.replicas.len() == 3));
            status
                .members
                .iter()
                .filter(|m| !m.is_storage_node)
                .map(|m| m.node)
                .collect::<Vec<_>>()
        };
        assert_eq!(stateless_members().await, [first.node_id()]);

        // After a crash, the restarted process has a new node id and replaces the old member.
        let old_id = first.node_id();
        first.simulate_kill().await;
        drop(first);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let second = site.start_node(listener, config(&site)).await;
        wait_until_ready(&[&second]).await;
        assert_ne!(second.node_id(), old_id);
        eventually_async("the new node has replaced the old one", async || {
            stateless_members().await == [second.node_id()]
        })
        .await;

        // The name of a responding member cannot be taken, and a stateless node can never take a
        // storage node's name.
        for (taken_name, expected_reason) in [("s", "still responds"), ("a", "a node named")] {
            let (other, listener) = Site::new(taken_name).await;
            let other = other.start_node(listener, config(&other)).await;
            eventually_async("the join is rejected", async || {
                other
                    .cluster_status()
                    .await
                    .waits_for
                    .contains(expected_reason)
            })
            .await;
            other.simulate_kill().await;
        }

        // A stateless node leaves the cluster when it shuts down.
        second.shutdown().await.unwrap();
        eventually_async("the node has left", async || {
            stateless_members().await.is_empty()
        })
        .await;
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn timed_unreachable_stateless_node_is_removed() {
    run_async_test(async {
        let lease = Duration::from_millis(1500);
        let (_sites, join, nodes) = start_three_nodes_with(3, |config| ReplicationConfig {
            stateless_lease: lease,
            ..config
        })
        .await;
        let (site, listener) = Site::new("s").await;
        let config = ReplicationConfig {
            is_storage_node: false,
            ..site.node_config(&join, 1)
        };
        let node = site.start_node(listener, config).await;
        wait_until_ready(&[&node]).await;
        let members = async || nodes[0].cluster_status().await.members.len();
        assert_eq!(members().await, 4);

        // A stateless node that keeps responding remains a member for longer than
        // `stateless_lease`.
        tokio::time::sleep(lease * 3).await;
        assert_eq!(members().await, 4);

        node.close_peer_port();
        eventually_async("the node is removed", async || members().await == 3).await;
        let reason = tokio::time::timeout(TIMEOUT, node.wait_until_removed())
            .await
            .unwrap();
        assert!(reason.contains("unreachable for too long"), "{reason}");

        node.simulate_kill().await;
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn timed_write_without_quorum_fails_within_two_seconds() {
    run_async_test(async {
        let (sites, join, mut nodes) = start_three_nodes(3).await;
        let shard = ShardId(1);
        let status = nodes[0].cluster_status().await;
        let leader = status
            .shards
            .iter()
            .find(|s| s.shard == shard)
            .unwrap()
            .leader
            .unwrap();
        let leader_index = nodes
            .iter()
            .position(|node| node.node_id() == leader)
            .unwrap();
        nodes.remove(leader_index).simulate_kill().await;
        // The write succeeds because the two remaining nodes are a quorum.
        write_test_batch_with_retry(&nodes[0], shard, 1, 0).await;

        nodes.pop().unwrap().simulate_kill().await;
        let started = tokio::time::Instant::now();
        let error = nodes[0]
            .write(shard, build_test_write_batch(0..1, 1))
            .await
            .unwrap_err();
        let elapsed = started.elapsed();

        // The write must fail within two seconds plus slack for a busy machine, which is still less
        // than the timeout for an election.
        assert!(elapsed < Duration::from_millis(3_500), "{elapsed:?}");
        let model::seam::ShardWriteError::Failed(failure) = error else {
            panic!("{error:?}")
        };
        assert_eq!(failure.code, model::Code::Unavailable);
        assert!(
            failure.message.contains("shard 1 has no quorum"),
            "{failure}"
        );
        // `retry_after` must exceed one second: for shorter delays, the node that routes the write
        // retries it instead of returning the error.
        assert!(
            failure
                .retry_after
                .is_some_and(|wait| wait > Duration::from_secs(1)),
            "{failure:?}"
        );

        let restarted = sites[leader_index].restart_on_new_port(&join, 3).await;
        write_test_batch_with_retry(&nodes[0], shard, 1, 2).await;
        drop(restarted);
    });
}
