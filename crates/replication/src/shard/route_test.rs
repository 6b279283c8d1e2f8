//! Tests of writes and reads through a node without replicas, including when the leader has moved,
//! is unresponsive or is gone.

use std::sync::Arc;
use std::time::Duration;

use model::seam::{
    QueryBudget, ReadLevel, SelectRequest, SeriesSource, ShardReader as _, ShardWriteError,
    ShardWriter as _, SystemClock,
};
use model::{Code, Failure, MatchOp, Matcher, NodeId, ShardId, TenantId, TimeRange};
use prometheus_client::registry::Registry;
use testkit::eventually_async;
use tokio::net::TcpListener;

use crate::config::PeerSecret;
use crate::node_test::{
    build_test_write_batch, expected_samples, read_shard_samples, replication_config_for_tests,
    run_async_test,
};
use crate::{Peering, Replication, ReplicationConfig};

const SHARD: ShardId = ShardId(1);

async fn start_node(config: ReplicationConfig) -> (Arc<Replication>, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let advertise = listener.local_addr().unwrap().to_string();
    let secret = PeerSecret::Text(b"a secret of the tests".to_vec());
    let peering = Peering {
        listener,
        advertise: advertise.clone(),
        secret,
        tls: None,
        snapshot_bytes_per_second: 0,
        replace: false,
    };

    let clock = Arc::new(SystemClock::new());
    let node = Replication::open(config, peering, clock, &mut Registry::default())
        .await
        .unwrap();
    (node, advertise)
}

/// Reads the whole shard linearizably through `node`.
async fn read_shard_samples_through_node(node: &Replication) -> Vec<(usize, i64)> {
    read_samples_on_blocking_thread(node.snapshot(SHARD, ReadLevel::Linearizable).await.unwrap())
        .await
}

/// Reads `source` on a blocking thread, because a remote replica blocks the thread that reads it.
async fn read_samples_on_blocking_thread(source: Arc<dyn SeriesSource>) -> Vec<(usize, i64)> {
    tokio::task::spawn_blocking(move || {
        crate::node_test::read_and_verify_snapshot_samples(source.as_ref())
    })
    .await
    .unwrap()
}

fn select_request_for_test_metric() -> SelectRequest {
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

/// Starts one node with all replicas and one with none. Returns both nodes and the address of the
/// first.
async fn start_two_nodes(
    dirs: [&std::path::Path; 2],
) -> (Arc<Replication>, Arc<Replication>, String) {
    let first = ReplicationConfig {
        node_name: "a".to_owned(),
        ..replication_config_for_tests(dirs[0])
    };
    let (a, address) = start_node(first).await;
    eventually_async("a is ready", async || a.is_caught_up()).await;

    let second = ReplicationConfig {
        node_name: "b".to_owned(),
        join: vec![address.clone()],
        leader_wait: Duration::from_secs(2),
        ..replication_config_for_tests(dirs[1])
    };
    let (b, _) = start_node(second).await;
    eventually_async("b is ready", async || b.is_caught_up()).await;
    assert!(
        b.state_hashes().is_empty(),
        "the second node has no replica"
    );
    (a, b, address)
}

#[test]
fn a_node_without_replicas_forwards_writes_and_reads_to_other_nodes() {
    run_async_test(async {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let (a, b, _) = start_two_nodes([dirs[0].path(), dirs[1].path()]).await;

        for step in 0..10 {
            let report = b
                .write(SHARD, build_test_write_batch(0..20, step))
                .await
                .unwrap();
            assert!(
                report.rejected.is_empty() && report.refs.iter().all(Option::is_some),
                "{report:?}"
            );
            // Acknowledged writes are visible immediately, on any node.
            assert_eq!(
                read_shard_samples_through_node(&b).await,
                expected_samples(20, step + 1)
            );
        }

        assert_eq!(
            read_shard_samples(&a, SHARD).await,
            expected_samples(20, 10)
        );
        let source = b
            .snapshot(SHARD, ReadLevel::MaxStaleness(Duration::from_secs(5)))
            .await
            .unwrap();
        assert_eq!(
            read_samples_on_blocking_thread(source).await,
            expected_samples(20, 10)
        );

        // Exercise concurrent linearizable reads of all shards, which share Raft read index
        // requests. Then check that label queries also reach the node with the replicas.
        let shards = b.shard_map().load().all_shards();
        let reads = (0..50).flat_map(|_| {
            shards
                .iter()
                .map(|shard| b.snapshot(*shard, ReadLevel::Linearizable))
        });
        for source in futures::future::join_all(reads.collect::<Vec<_>>()).await {
            source.unwrap();
        }

        let source = b.snapshot(SHARD, ReadLevel::Linearizable).await.unwrap();
        let names = tokio::task::spawn_blocking(move || {
            source.label_names(&select_request_for_test_metric(), 0)
        })
        .await
        .unwrap();
        assert_eq!(names.unwrap(), ["__name__", "instance", "job", "n"]);

        b.shutdown().await.unwrap();
        a.shutdown().await.unwrap();
    });
}

#[test]
fn timed_routing_skips_a_wrong_or_unresponsive_leader_and_reports_a_missing_one() {
    run_async_test(async {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let (a, b, address) = start_two_nodes([dirs[0].path(), dirs[1].path()]).await;
        b.write(SHARD, build_test_write_batch(0..3, 0))
            .await
            .unwrap();

        // Node 77 accepts connections but never responds, and node 78 is unknown.
        let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
        b.parts
            .context
            .peers
            .set_peer_address(NodeId(77), &unresponsive.local_addr().unwrap().to_string());
        for (step, wrong_leader) in [(1, 77), (2, 78)] {
            b.parts
                .local
                .router
                .set_cached_leader_for_test(SHARD, NodeId(wrong_leader));
            b.write(SHARD, build_test_write_batch(0..3, step))
                .await
                .unwrap();
            b.parts
                .local
                .router
                .set_cached_leader_for_test(SHARD, NodeId(wrong_leader));
            assert_eq!(
                read_shard_samples_through_node(&b).await,
                expected_samples(3, step + 1)
            );
        }

        // Without the leader, the write fails in time with a retryable error that names the shard.
        a.simulate_kill().await;
        drop(a);
        let begin = tokio::time::Instant::now();
        let failure = match b.write(SHARD, build_test_write_batch(0..3, 3)).await {
            Err(ShardWriteError::Failed(failure)) => failure,
            other => panic!("{other:?}"),
        };

        let assert_unavailable = |failure: &Failure| {
            assert_eq!(failure.code, Code::Unavailable, "{failure}");
            assert!(
                failure.message.contains("shard 1") && failure.retry_after.is_some(),
                "{failure:?}"
            );
        };
        assert_unavailable(&failure);
        assert_unavailable(
            &b.snapshot(SHARD, ReadLevel::Linearizable)
                .await
                .err()
                .unwrap(),
        );
        assert!(
            begin.elapsed() < Duration::from_secs(15),
            "it took {:?}",
            begin.elapsed()
        );

        // Restart the leader at another address; writes must resume.
        let restart_config = ReplicationConfig {
            node_name: "a".to_owned(),
            join: vec![address],
            ..replication_config_for_tests(dirs[0].path())
        };
        let (a, _) = start_node(restart_config).await;
        eventually_async("writes resume", async || {
            b.write(SHARD, build_test_write_batch(0..3, 3))
                .await
                .is_ok()
        })
        .await;
        assert_eq!(
            read_shard_samples_through_node(&b).await,
            expected_samples(3, 4)
        );

        b.shutdown().await.unwrap();
        a.shutdown().await.unwrap();
    });
}
