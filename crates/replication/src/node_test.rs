//! Tests of a whole node in one process: writes through Raft, reads, kills, restarts and
//! corruption.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use model::seam::{
    QueryBudget, ReadLevel, SelectRequest, SeriesData, ShardBatch, ShardReader, ShardReport,
    ShardSeries, ShardWriteError, ShardWriter, SystemClock,
};
use model::{Labels, MatchOp, Matcher, Sample, ShardId, TenantId, TimeRange};
use openraft::rt::WatchReceiver as _;
use prometheus_client::registry::Registry;
use storage::log::LogConfig;

use crate::config::PeerSecret;
use crate::{Peering, Replication, ReplicationConfig};

pub(crate) fn replication_config_for_tests(dir: &std::path::Path) -> ReplicationConfig {
    ReplicationConfig {
        data_dir: dir.to_path_buf(),
        shards: 2,
        min_free_bytes: Some(0),
        settings: BTreeMap::from([("retention".to_owned(), "0s".to_owned())]),
        // A short idle time, so that groups hibernate and wake in the middle of tests.
        hibernate_after: Duration::from_millis(300),
        log: LogConfig {
            segment_bytes: 1 << 20,
            ..LogConfig::default()
        },
        ..ReplicationConfig::default()
    }
}

/// Returns a peering configuration with a newly bound loopback port.
pub(crate) async fn bind_loopback_peer_listener() -> Peering {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let advertise = listener.local_addr().unwrap().to_string();
    Peering {
        listener,
        advertise,
        secret: PeerSecret::None,
        tls: None,
        snapshot_bytes_per_second: 0,
        replace: false,
    }
}

async fn start_test_node(config: &ReplicationConfig) -> Arc<Replication> {
    let clock = Arc::new(SystemClock::new());
    let mut registry = Registry::default();
    let node = Replication::open(
        config.clone(),
        bind_loopback_peer_listener().await,
        clock,
        &mut registry,
    )
    .await
    .unwrap();
    assert!(
        node.wait_caught_up(Duration::from_secs(20)).await,
        "{:?}",
        node.startup_progress()
    );
    node
}

pub(crate) fn run_async_test<F: Future<Output = ()>>(test: F) {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
        .block_on(test);
}

/// From this number on, each series has a target of its own, so that they spread over the shards.
pub(crate) const FIRST_SPREAD_SERIES: usize = 100_000;

pub(crate) fn placement_key_of_series(series: usize) -> u64 {
    topology::placement_key(&TenantId::anonymous(), &series_labels(series))
}

fn series_labels(series: usize) -> Labels {
    let mut builder = model::LabelsBuilder::default();
    builder.set("__name__", "m");
    match series.checked_sub(FIRST_SPREAD_SERIES) {
        Some(target) => builder.set("instance", &target.to_string()),
        None => builder.set("instance", "a"),
    };
    builder.set("job", "j");
    builder.set("n", &series.to_string());
    builder.build().unwrap()
}

pub(crate) const START_MS: i64 = 1_700_000_000_000;

pub(crate) fn build_test_write_batch(
    series: impl IntoIterator<Item = usize>,
    step: i64,
) -> Arc<ShardBatch> {
    let mut batch = ShardBatch {
        tenant: Some(TenantId::anonymous()),
        epoch: model::Epoch(1),
        min_timestamp: i64::MIN,
        max_timestamp: i64::MAX,
        ..ShardBatch::default()
    };

    for n in series {
        let labels = series_labels(n);
        let key = topology::placement_key(&TenantId::anonymous(), &labels);
        batch.series.push(ShardSeries::New { labels, key });
        batch.samples.push(Sample {
            timestamp: START_MS + step * 1000,
            value: test_sample_value_for_series_and_step(n, step),
        });
        batch.ends.push((batch.samples.len() as u32, 0));
    }
    Arc::new(batch)
}

pub(crate) fn test_sample_value_for_series_and_step(series: usize, step: i64) -> f64 {
    series as f64 * 1e6 + step as f64
}

/// Writes one batch to a shard for each of the time `steps`, and asserts that no sample is
/// rejected.
pub(crate) async fn write_test_samples_for_steps(
    node: &Replication,
    shard: ShardId,
    series: usize,
    steps: std::ops::Range<i64>,
) {
    for step in steps {
        let report = node
            .write(shard, build_test_write_batch(0..series, step))
            .await
            .unwrap();
        assert!(report.rejected.is_empty(), "{report:?}");
    }
}

/// Reads all (series, step) pairs of a shard in sorted order, and checks their values.
#[allow(
    clippy::disallowed_methods,
    reason = "a test has no blocking pool, and this thread has no other work"
)]
pub(crate) async fn read_shard_samples(node: &Replication, shard: ShardId) -> Vec<(usize, i64)> {
    let source = node.snapshot(shard, ReadLevel::Linearizable).await.unwrap();
    // The source may be a remote replica, whose reads block on responses.
    tokio::task::block_in_place(|| read_and_verify_snapshot_samples(source.as_ref()))
}

/// Returns a request that selects every series that these tests write.
pub(crate) fn select_all_request() -> SelectRequest {
    SelectRequest {
        tenant: TenantId::anonymous(),
        matchers: vec![Matcher::new("__name__", MatchOp::Equal, "m").unwrap()],
        range: TimeRange {
            after: 0,
            until: i64::MAX,
        },
        budget: QueryBudget::unlimited(),
    }
}

/// Reads all (series, step) pairs of a shard snapshot in sorted order, and checks their values.
pub(crate) fn read_and_verify_snapshot_samples(
    source: &dyn model::seam::SeriesSource,
) -> Vec<(usize, i64)> {
    let mut found = Vec::new();
    let mut iter = source.select(&select_all_request()).unwrap();
    let mut data = SeriesData::default();
    while iter.next_series(&mut data).unwrap() {
        let n: usize = data.labels.get("n").unwrap().parse().unwrap();
        for (timestamp, actual) in data.timestamps.iter().zip(&data.values) {
            let step = (timestamp - START_MS) / 1000;
            assert_eq!(
                actual.to_bits(),
                test_sample_value_for_series_and_step(n, step).to_bits(),
                "series {n} step {step}"
            );
            found.push((n, step));
        }
    }
    found.sort_unstable();
    found
}

pub(crate) fn expected_samples(series: usize, steps: i64) -> Vec<(usize, i64)> {
    (0..series)
        .flat_map(|n| (0..steps).map(move |step| (n, step)))
        .collect()
}

#[test]
fn acknowledged_writes_survive_a_kill_and_a_graceful_shutdown() {
    run_async_test(async {
        let temp = tempfile::tempdir().unwrap();
        let config = replication_config_for_tests(temp.path());
        let node = start_test_node(&config).await;
        let shards = node.shard_map().load().all_shards();
        assert_eq!(shards.len(), 2);
        write_test_samples_for_steps(&node, shards[0], 20, 0..50).await;
        write_test_samples_for_steps(&node, shards[1], 3, 0..5).await;
        assert_eq!(
            read_shard_samples(&node, shards[0]).await,
            expected_samples(20, 50)
        );
        let before = node.state_hashes();
        node.simulate_kill().await;
        drop(node);

        let node = start_test_node(&config).await;
        assert_eq!(
            read_shard_samples(&node, shards[0]).await,
            expected_samples(20, 50)
        );
        assert_eq!(
            read_shard_samples(&node, shards[1]).await,
            expected_samples(3, 5)
        );
        assert_eq!(before.len(), node.state_hashes().len());
        write_test_samples_for_steps(&node, shards[0], 20, 50..80).await;
        node.shutdown().await.unwrap();
        let rejected = node
            .write(shards[0], build_test_write_batch(0..1, 99))
            .await;
        assert!(
            matches!(rejected, Err(ShardWriteError::Failed(f)) if f.message.contains("stopping"))
        );
        drop(node);

        let node = start_test_node(&config).await;
        assert_eq!(
            read_shard_samples(&node, shards[0]).await,
            expected_samples(20, 80)
        );
        // Writing the same samples again succeeds and changes nothing: each sample is stored once.
        write_test_samples_for_steps(&node, shards[0], 20, 70..80).await;
        assert_eq!(
            read_shard_samples(&node, shards[0]).await,
            expected_samples(20, 80)
        );
        node.flush_all_shards().await.unwrap();
        node.simulate_kill().await;
        drop(node);

        let node = start_test_node(&config).await;
        assert_eq!(
            read_shard_samples(&node, shards[0]).await,
            expected_samples(20, 80)
        );
        assert_eq!(
            read_shard_samples(&node, shards[1]).await,
            expected_samples(3, 5)
        );
        node.shutdown().await.unwrap();
    });
}

#[test]
fn concurrent_writes_each_get_a_response_and_share_log_entries() {
    run_async_test(async {
        let temp = tempfile::tempdir().unwrap();
        let node = start_test_node(&replication_config_for_tests(temp.path())).await;
        let shard = node.shard_map().load().all_shards()[0];

        let writers = (0..200_usize).map(|n| {
            let node = Arc::clone(&node);
            async move { node.write(shard, build_test_write_batch(n..n + 1, 0)).await }
        });
        let reports: Vec<Result<ShardReport, ShardWriteError>> =
            futures::future::join_all(writers).await;

        assert!(
            reports
                .iter()
                .all(|r| r.as_ref().is_ok_and(|r| r.written.samples == 1))
        );
        assert_eq!(
            read_shard_samples(&node, shard).await,
            expected_samples(200, 1)
        );
        let (_, entries, _) = node.state_hashes()[0];
        assert!(entries < 100, "{entries} entries for 200 batches");
        node.shutdown().await.unwrap();
    });
}

#[test]
fn wal_stays_bounded_despite_an_idle_shard_and_data_survives_a_kill() {
    run_async_test(async {
        let temp = tempfile::tempdir().unwrap();
        let log = LogConfig {
            segment_bytes: 256 << 10,
            ..LogConfig::default()
        };
        let config = ReplicationConfig {
            log_bytes: 1 << 20,
            log,
            ..replication_config_for_tests(temp.path())
        };
        let node = start_test_node(&config).await;
        let shards = node.shard_map().load().all_shards();

        // An idle shard keeps the first WAL segment from being removed, while a busy shard fills
        // many segments.
        write_test_samples_for_steps(&node, shards[1], 1, 0..1).await;
        let segments = || std::fs::read_dir(temp.path().join("log")).unwrap().count();
        let mut step = 0;
        let mut max_segments = 0;
        while step < 3000 && (step < 150 || segments() > 6) {
            write_test_samples_for_steps(&node, shards[0], 2000, step..step + 10).await;
            step += 10;
            max_segments = max_segments.max(segments());
        }

        assert!(
            segments() <= 7,
            "{} segments after {step} steps, {max_segments} at most",
            segments()
        );
        assert_eq!(
            read_shard_samples(&node, shards[1]).await,
            expected_samples(1, 1)
        );
        node.simulate_kill().await;
        drop(node);

        let node = start_test_node(&config).await;
        assert_eq!(
            read_shard_samples(&node, shards[0]).await.len(),
            2000 * step as usize
        );
        node.shutdown().await.unwrap();
    });
}

#[test]
fn group_stopped_by_a_corrupt_entry_is_reported_and_others_continue() {
    run_async_test(async {
        let dir = tempfile::tempdir().unwrap();
        let node = start_test_node(&replication_config_for_tests(dir.path())).await;
        assert_eq!(node.unready_reason(), None);

        let group = Arc::clone(
            &node
                .parts
                .local
                .wait_for_replica(ShardId(1))
                .await
                .unwrap()
                .group,
        );
        let term = group.leader_term().unwrap();
        let corrupt_entry = bytes::Bytes::from_static(b"\xff\xff this is no entry");
        assert!(group.propose_entry(corrupt_entry, term).await.is_err());
        let mut metrics = group.raft().metrics();
        while group.fatal_error().is_none() {
            tokio::time::timeout(testkit::HANG_TIMEOUT, metrics.changed())
                .await
                .unwrap()
                .unwrap();
        }

        let failed = node.startup_progress().failed;
        assert!(
            matches!(&failed[..], [(shard, _)] if shard == "shard 1"),
            "{failed:?}"
        );
        assert!(!node.is_caught_up());
        assert!(
            node.unready_reason().unwrap().contains("has stopped"),
            "{:?}",
            node.unready_reason()
        );
        assert!(
            node.write(ShardId(1), build_test_write_batch(0..1, 0))
                .await
                .is_err()
        );
        write_test_samples_for_steps(&node, ShardId(2), 1, 0..2).await;
    });
}

#[test]
fn replica_whose_raft_core_panics_loses_leadership_and_restarts() {
    run_async_test(async {
        let dir = tempfile::tempdir().unwrap();
        let node = start_test_node(&replication_config_for_tests(dir.path())).await;
        let shard = node.shard_map().load().all_shards()[0];
        write_test_samples_for_steps(&node, shard, 3, 0..5).await;
        let group = node.parts.context.local_raft_group_of_shard(shard).unwrap();
        assert!(group.leader_term().is_some() && node.unready_reason().is_none());

        // Stop the Raft core with a panic in a callback that it runs.
        let result = group
            .raft()
            .with_raft_state(|_| -> u64 { panic!("a test of panics") })
            .await;
        assert!(result.is_err());
        tokio::time::timeout(testkit::HANG_TIMEOUT, async {
            while !group.has_stopped() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await
        .unwrap();

        assert_eq!((group.leader_term(), group.known_leader()), (None, None));
        assert!(
            group.fatal_error().is_some()
                && node
                    .parts
                    .context
                    .local_raft_group_of_shard(shard)
                    .is_none()
        );
        let reason = node.unready_reason().unwrap();
        assert!(reason.contains("has stopped"), "{reason}");

        let deadline = tokio::time::Instant::now() + testkit::HANG_TIMEOUT;
        while node.unready_reason().is_some()
            || node
                .write(shard, build_test_write_batch(0..3, 5))
                .await
                .is_err()
        {
            assert!(
                tokio::time::Instant::now() < deadline,
                "{:?}",
                node.startup_progress()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(
            read_shard_samples(&node, shard).await,
            expected_samples(3, 6)
        );
        assert_eq!(node.parts.context.metrics.replicas_restarted.get(), 1);
        node.shutdown().await.unwrap();
    });
}

#[test]
fn read_of_a_shard_whose_only_replica_is_corrupt_does_not_wait_for_a_leader() {
    run_async_test(async {
        let temp = tempfile::tempdir().unwrap();
        let node = start_test_node(&replication_config_for_tests(temp.path())).await;
        let (local, reason) = (&node.parts.local, "a block is corrupt");
        let (shard, handle) = local.ready_shards().remove(0);
        local.set_shard_state(shard, crate::shard::ShardState::Failed(reason.to_owned()));
        (local.corrupt).record_corruption(handle.group.id.0, shard, reason);

        let read = node.snapshot(shard, ReadLevel::Linearizable).await;
        let message = format!("the only replica of shard {shard} is corrupt: {reason}");
        // Queries retry a shard that is unavailable, but not one that is corrupt.
        assert_eq!(
            read.err(),
            Some(model::Failure::new(model::Code::Corrupt, message))
        );
    });
}
