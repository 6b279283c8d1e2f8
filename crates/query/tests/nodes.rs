//! Tests of queries over three nodes in one process. Each has its own shards, frontend and pool,
//! and they exchange only bytes.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use model::seam::fake::{ManualClock, MemorySource};
use model::seam::{
    BoxFuture, FragmentRunner, Projection, ReadLevel, SelectRequest, SeriesExemplars, SeriesIter,
    SeriesSource, ShardReader,
};
use model::{Epoch, Failure, Labels, MatchOp, Matcher, NodeId, ShardId, TenantId, TimeRange};
use prometheus_client::registry::Registry;
use query::{Config, Frontend, Leaf, Options, QueryError, QueryOutcome};

const SHARDS: u32 = 8;

/// The state shared by all test nodes: the series, and each node's `Leaf`, which evaluates the
/// query fragments that other nodes send.
struct Cluster {
    shards: Vec<Arc<MemorySource>>,
    nodes: u64,
    leaves: OnceLock<Vec<Leaf>>,
    epoch: AtomicU64,
    overlapping: bool,
    /// The number of upcoming fragment requests that fail with an injected error.
    remaining_failures: AtomicU32,
    requests: AtomicU32,
    snapshots: AtomicU32,
}

/// One test node's view of the cluster's shards.
struct Reader {
    cluster: Arc<Cluster>,
    node: u64,
    /// The number of upcoming calls to `epoch` that return 0, as before the node has learned the
    /// shard map.
    stale_reads: AtomicU64,
}

impl ShardReader for Reader {
    fn shards_for_selector(&self, _: &TenantId, _: &[Matcher], _: TimeRange) -> Vec<ShardId> {
        (0..SHARDS).map(ShardId).collect()
    }

    fn snapshot(
        &self,
        shard: ShardId,
        _: ReadLevel,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        self.cluster.snapshots.fetch_add(1, Ordering::SeqCst);
        let is_local =
            self.cluster.nodes == 0 || u64::from(shard.0) % self.cluster.nodes == self.node;
        let source = Arc::clone(&self.cluster.shards[shard.0 as usize]);
        Box::pin(async move {
            if is_local {
                Ok(source as Arc<dyn SeriesSource>)
            } else {
                Err(Failure::new(
                    model::Code::WrongOwner,
                    "the shard is not here",
                ))
            }
        })
    }

    fn series_may_span_shards(&self, _: TimeRange) -> bool {
        self.cluster.overlapping
    }

    fn shard_map_epoch(&self) -> Epoch {
        let behind = self
            .stale_reads
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1));
        // Nodes learn of splits at different times, which must not matter.
        let epoch = self.cluster.epoch.load(Ordering::SeqCst) + self.node;
        Epoch(if behind.is_ok() { 0 } else { epoch })
    }

    fn group_shards_by_node(&self, shards: &[ShardId]) -> Vec<(Option<NodeId>, Vec<ShardId>)> {
        if self.cluster.nodes == 0 {
            return vec![(None, shards.to_vec())];
        }
        (0..self.cluster.nodes)
            .map(|node| {
                let node_shards = shards
                    .iter()
                    .copied()
                    .filter(|s| u64::from(s.0) % self.cluster.nodes == node);
                (
                    (node != self.node).then_some(NodeId(node)),
                    node_shards.collect::<Vec<_>>(),
                )
            })
            .filter(|(_, node_shards)| !node_shards.is_empty())
            .collect()
    }

    fn run_remote_fragment(
        &self,
        node: NodeId,
        fragment: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        self.cluster.requests.fetch_add(1, Ordering::SeqCst);
        let fails =
            self.cluster
                .remaining_failures
                .try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1));
        let leaf = self
            .cluster
            .leaves
            .get()
            .expect("the leaves are initialized")[node.0 as usize]
            .clone();
        Box::pin(async move {
            if fails.is_ok() {
                return Err(Failure::new(model::Code::Unavailable, "no leader"));
            }
            leaf.run_encoded_fragment(fragment).await
        })
    }
}

/// Distributes two metrics of twelve instances over the shards by placement key. With `mixed`, each
/// series has samples in two shards.
fn build_shards_with_test_series(mixed: bool) -> Vec<Arc<MemorySource>> {
    let mut sources = vec![MemorySource::new(); SHARDS as usize];
    for instance in 0..12i64 {
        for name in ["c_total", "d_total"] {
            let instance_name = format!("i{instance}");
            let labels = [
                ("__name__", name),
                ("job", "j"),
                ("instance", instance_name.as_str()),
            ];
            let labels = Labels::from_pairs(labels).expect("valid labels");
            let key = topology::placement_key(&TenantId::anonymous(), &labels);
            let shard = ((u128::from(key) * u128::from(SHARDS)) >> 64) as usize;
            for step in 0..80i64 {
                let target_shard = if mixed && step >= 40 {
                    (shard + 1) % SHARDS as usize
                } else {
                    shard
                };
                let value = (step * (instance + 3) % 97) as f64 * 0.1;
                sources[target_shard].push(&labels, step * 15_000, value);
            }
        }
    }
    sources.into_iter().map(Arc::new).collect()
}

struct Nodes {
    cluster: Arc<Cluster>,
    readers: Vec<Arc<Reader>>,
    frontends: Vec<Frontend>,
}

/// Builds a cluster of `nodes` nodes, or with 0 a single node that has all shards.
fn build_test_query_cluster(nodes: u64, overlapping: bool, config: &Config) -> Nodes {
    let cluster = Arc::new(Cluster {
        shards: build_shards_with_test_series(overlapping),
        nodes,
        leaves: OnceLock::new(),
        epoch: AtomicU64::new(5),
        overlapping,
        remaining_failures: AtomicU32::new(0),
        requests: AtomicU32::new(0),
        snapshots: AtomicU32::new(0),
    });

    let mut built = Nodes {
        cluster: Arc::clone(&cluster),
        readers: Vec::new(),
        frontends: Vec::new(),
    };
    for node in 0..nodes.max(1) {
        let reader = Arc::new(Reader {
            cluster: Arc::clone(&cluster),
            node,
            stale_reads: AtomicU64::new(0),
        });
        let clock = Arc::new(ManualClock::new(1_200_000));
        let frontend = Frontend::new(
            Arc::clone(&reader) as _,
            config.clone(),
            clock,
            &mut Registry::default(),
        );
        built.readers.push(reader);
        built.frontends.push(frontend);
    }

    let leaves = built.frontends.iter().cloned().map(Leaf::new).collect();
    assert!(cluster.leaves.set(leaves).is_ok());
    built
}

fn default_query_options() -> Options {
    Options::for_tenant(TenantId::anonymous())
}

async fn run_range_query(frontend: &Frontend, text: &str) -> Result<QueryOutcome, QueryError> {
    frontend
        .range_query(text, 300_000, 1_170_000, 30_000, &default_query_options())
        .await
}

const QUERIES: [&str; 7] = [
    "sum by (job) (rate(c_total[5m]))",
    "c_total / d_total",
    "topk(2, c_total)",
    "avg(c_total) - on () group_right () max by (instance) (d_total)",
    "absent_over_time(nothing[5m])",
    "sort_desc(increase(d_total[2m]))",
    "scalar(sum(c_total)) + count_values(\"v\", d_total)",
];

#[tokio::test]
async fn queries_on_three_nodes_match_a_single_node_and_report_network_stats() {
    for overlapping in [false, true] {
        let single_node = build_test_query_cluster(0, overlapping, &Config::default());
        let three_nodes = build_test_query_cluster(3, overlapping, &Config::default());
        for text in QUERIES {
            let expected = run_range_query(&single_node.frontends[0], text)
                .await
                .unwrap();
            assert_eq!(expected.stats.network, query::NetworkStats::default());
            for frontend in &three_nodes.frontends {
                let outcome = run_range_query(frontend, text).await.unwrap();
                assert_eq!(
                    format!("{:?}", outcome.value),
                    format!("{:?}", expected.value),
                    "{text}"
                );
                assert_eq!(outcome.annotations, expected.annotations, "{text}");
                assert_eq!(outcome.stats.samples, expected.stats.samples, "{text}");

                let network = outcome.stats.network;
                assert_eq!(network.nodes, 3, "{text}");
                assert!(
                    network.fragments > 0 && network.partial_bytes > 0,
                    "{text}: {network:?}"
                );
                if overlapping && !text.contains("nothing") {
                    assert!(
                        network.moved_series > 0 && network.moved_bytes > 0,
                        "{text}: {network:?}"
                    );
                } else if !text.contains("nothing") {
                    assert_eq!(network.moved_series, 0, "{text}");
                }
            }
        }
    }
}

/// Asserts that a batch of `texts` has the results of separate queries. Returns the number of
/// requests to other nodes and of snapshots that it took with `failures` failing requests.
async fn check_batch_and_count_costs(nodes: &Nodes, texts: &[&str], failures: u32) -> (u32, u32) {
    let (frontend, options) = (&nodes.frontends[0], default_query_options());
    let mut expected = Vec::new();
    for text in texts {
        let outcome = frontend.instant_query(text, 900_000, &options).await;
        expected.push(format!("{:?}", outcome.map(|outcome| outcome.value)));
    }

    let Cluster {
        requests,
        snapshots,
        remaining_failures,
        ..
    } = &*nodes.cluster;
    requests.store(0, Ordering::SeqCst);
    snapshots.store(0, Ordering::SeqCst);
    remaining_failures.store(failures, Ordering::SeqCst);
    let results = frontend.instant_query_batch(texts, 900_000, &options).await;
    let results: Vec<_> = results
        .iter()
        .map(|(value, _)| format!("{value:?}"))
        .collect();
    assert_eq!(results, expected);
    (
        requests.load(Ordering::SeqCst),
        snapshots.load(Ordering::SeqCst),
    )
}

#[tokio::test]
async fn rule_batch_takes_one_request_per_node_and_one_snapshot_per_shard() {
    let nodes = build_test_query_cluster(3, false, &Config::default());
    let texts = [&QUERIES[..], &["vector(1)", "does not parse("]].concat();
    assert_eq!(
        check_batch_and_count_costs(&nodes, &texts, 0).await,
        (2, SHARDS)
    );
}

#[tokio::test]
async fn only_the_failing_rule_of_a_batch_is_repeated() {
    let nodes = build_test_query_cluster(3, false, &Config::default());
    let limits = Arc::new(model::LimitTable {
        defaults: model::TenantLimits {
            max_query_samples: 100,
            ..Default::default()
        },
        ..Default::default()
    });
    for frontend in &nodes.frontends {
        frontend.set_tenant_limits(&limits);
    }
    for failing in ["c_total * on (job) d_total", "rate(c_total[15m])"] {
        let options = default_query_options();
        nodes.cluster.requests.store(0, Ordering::SeqCst);
        let result = nodes.frontends[0]
            .instant_query(failing, 900_000, &options)
            .await;
        assert!(result.is_err(), "{failing}");

        // Together these read more samples than one expression may.
        let texts = [&["sum(c_total)"; 20][..], &[failing]].concat();
        let results = nodes.frontends[0]
            .instant_query_batch(&texts, 900_000, &options)
            .await;
        assert!(results[..20].iter().all(|(value, _)| value.is_ok()));
        assert!(
            matches!(results[20].0, Err(QueryError::Execution(_))),
            "{failing}"
        );
        // The failing expression takes at most two rounds each time that it runs separately.
        assert!(nodes.cluster.requests.load(Ordering::SeqCst) <= 2 + 2 * 4);
    }
}

#[tokio::test]
async fn only_the_slow_rule_of_a_batch_times_out() {
    let config = Config {
        timeout: std::time::Duration::from_secs(3),
        ..Config::default()
    };
    let slow =
        "max_over_time(quantile_over_time(0.5, vector(time())[2h:1s])[2d:1s]) + sum(c_total)";
    for count in [0, 3] {
        let nodes = build_test_query_cluster(count, false, &config);
        let texts = ["sum(c_total)", slow, "count(c_total)"];
        let results = nodes.frontends[0]
            .instant_query_batch(&texts, 900_000, &default_query_options())
            .await;
        assert!(
            matches!(
                results[..],
                [(Ok(_), _), (Err(QueryError::Timeout(_)), _), (Ok(_), _)]
            ),
            "{results:?}"
        );
    }
}

#[tokio::test]
async fn slow_rules_of_a_batch_do_not_overflow_the_query_queue() {
    let config = Config {
        timeout: std::time::Duration::from_secs(1),
        max_concurrency: 4,
        max_queued: 4,
        ..Config::default()
    };
    let slow = "max_over_time(quantile_over_time(0.5, vector(time())[2h:1s])[2d:1s])";
    let nodes = build_test_query_cluster(0, false, &config);
    let results = nodes.frontends[0]
        .instant_query_batch(&[slow; 10], 900_000, &default_query_options())
        .await;
    assert!(
        results
            .iter()
            .all(|(result, _)| matches!(result, Err(QueryError::Timeout(_)))),
        "{results:?}"
    );
}

#[tokio::test]
async fn rule_batch_falls_back_for_failing_nodes_and_overlapping_shards() {
    let count = QUERIES.len() as u32;
    let nodes = build_test_query_cluster(3, false, &Config::default());
    assert_eq!(
        check_batch_and_count_costs(&nodes, &QUERIES, 1).await.0,
        2 + 2 * count
    );

    let overlapping = build_test_query_cluster(3, true, &Config::default());
    check_batch_and_count_costs(&overlapping, &QUERIES, 0).await;
}

#[tokio::test]
async fn distributed_query_errors_match_a_single_node() {
    let single_node = build_test_query_cluster(0, false, &Config::default());
    let three_nodes = build_test_query_cluster(3, false, &Config::default());
    for text in [
        "c_total * on (job) d_total",
        "c_total * ignoring (le) {__name__=~\"c_total|d_total\"}",
    ] {
        let expected = run_range_query(&single_node.frontends[0], text)
            .await
            .unwrap_err();
        let error = run_range_query(&three_nodes.frontends[1], text)
            .await
            .unwrap_err();
        assert_eq!(error.to_string(), expected.to_string());
        assert!(matches!(error, QueryError::Execution(_)), "{error:?}");
    }
}

#[tokio::test]
async fn label_and_metadata_lookups_merge_results_of_all_nodes() {
    let single_node = build_test_query_cluster(0, false, &Config::default());
    let three_nodes = build_test_query_cluster(3, false, &Config::default());
    let selector = || {
        vec![vec![
            Matcher::new("__name__", MatchOp::Regex, "c.*").unwrap(),
        ]]
    };
    let single_node = &single_node.frontends[0];
    let three_nodes = &three_nodes.frontends[2];
    let names = |f: &Frontend| {
        let f = f.clone();
        async move {
            f.label_names(Vec::new(), TimeRange::ALL, 0, &default_query_options())
                .await
                .unwrap()
        }
    };

    assert_eq!(names(three_nodes).await, names(single_node).await);
    let values = three_nodes
        .label_values(
            "instance",
            selector(),
            TimeRange::ALL,
            5,
            &default_query_options(),
        )
        .await
        .unwrap();
    assert_eq!(Vec::from(&values), ["i0", "i1", "i10", "i11", "i2"]);

    let mut series = three_nodes
        .lookup_series(selector(), TimeRange::ALL, 0, &default_query_options())
        .await
        .unwrap();
    let mut expected = single_node
        .lookup_series(selector(), TimeRange::ALL, 0, &default_query_options())
        .await
        .unwrap();
    series.sort();
    expected.sort();
    assert_eq!(series, expected);
    assert!(
        three_nodes
            .lookup_metadata(None, &default_query_options())
            .await
            .unwrap()
            .is_empty()
    );
}

#[tokio::test]
async fn timed_distributed_query_retries_a_failing_node_and_names_unavailable_shards() {
    let three_nodes = build_test_query_cluster(3, false, &Config::default());
    let expected = run_range_query(&three_nodes.frontends[0], QUERIES[0])
        .await
        .unwrap();

    three_nodes
        .cluster
        .remaining_failures
        .store(3, Ordering::SeqCst);
    let outcome = run_range_query(&three_nodes.frontends[0], QUERIES[0])
        .await
        .unwrap();
    assert_eq!(
        format!("{:?}", outcome.value),
        format!("{:?}", expected.value)
    );
    assert_eq!(outcome.stats.network.retries, 3);

    three_nodes
        .cluster
        .remaining_failures
        .store(u32::MAX, Ordering::SeqCst);
    let options = Options {
        timeout: Some(std::time::Duration::from_millis(200)),
        ..default_query_options()
    };
    let error = three_nodes.frontends[0]
        .instant_query("c_total", 600_000, &options)
        .await
        .unwrap_err();
    let QueryError::Unavailable { message, .. } = error else {
        panic!("{error:?}")
    };
    assert!(
        message.starts_with("shards ") && message.contains("no leader"),
        "{message}"
    );
}

#[tokio::test]
async fn query_fragments_are_rejected_until_both_nodes_know_a_shard_map() {
    let three_nodes = build_test_query_cluster(3, false, &Config::default());
    let expected = run_range_query(&three_nodes.frontends[0], QUERIES[1])
        .await
        .unwrap();

    // If the requesting node has no shard map yet, it locates the shards again once it has
    // caught up.
    three_nodes.readers[0]
        .stale_reads
        .store(2, Ordering::SeqCst);
    let outcome = run_range_query(&three_nodes.frontends[0], QUERIES[1])
        .await
        .unwrap();
    assert_eq!(
        format!("{:?}", outcome.value),
        format!("{:?}", expected.value)
    );

    // If another node has no shard map yet, the request to that node is retried.
    three_nodes.readers[1]
        .stale_reads
        .store(2, Ordering::SeqCst);
    let outcome = run_range_query(&three_nodes.frontends[0], QUERIES[1])
        .await
        .unwrap();
    assert_eq!(
        format!("{:?}", outcome.value),
        format!("{:?}", expected.value)
    );
    assert!(outcome.stats.network.retries > 0);
}

#[tokio::test]
async fn malformed_query_fragment_is_rejected_and_memory_limit_applies_to_fragments() {
    let three_nodes = build_test_query_cluster(3, false, &Config::default());
    let leaf = &three_nodes.cluster.leaves.get().unwrap()[0];
    for bytes in [
        vec![],
        vec![1, 1, 7],
        vec![0xf1, b'{'],
        vec![0xb7],
        vec![0xb7, 0, 9],
        vec![200; 50],
    ] {
        let failure = leaf.run_encoded_fragment(bytes.clone()).await.unwrap_err();
        assert!(
            matches!(
                failure.code,
                model::Code::Invalid | model::Code::Unimplemented
            ),
            "{bytes:?}: {failure:?}"
        );
    }

    let config = Config {
        max_memory_bytes: 2_000,
        ..Config::default()
    };
    let small = build_test_query_cluster(3, false, &config);
    let error = run_range_query(&small.frontends[0], "c_total")
        .await
        .unwrap_err();
    assert!(error.to_string().contains("limit 2000 bytes"), "{error}");
}

#[tokio::test]
async fn query_explain_lists_the_serving_nodes() {
    let three_nodes = build_test_query_cluster(3, false, &Config::default());
    let plan = three_nodes.frontends[0]
        .explain_query(
            "sum(c_total) + 1",
            0,
            60_000,
            15_000,
            &default_query_options(),
        )
        .await
        .unwrap();
    assert_eq!(plan["distributed"], true);
    assert_eq!(plan["root"], "part_0 + 1");
    assert_eq!(plan["places"].as_array().unwrap().len(), 3);
    assert_eq!(plan["places"][1]["node"], 1);
}

/// Simulates shards that move during a read: the first `local_shards` shards are local until a
/// snapshot is taken, and reading that snapshot then fails.
struct MovingShardsReader {
    others: Arc<Reader>,
    local_shards: AtomicU32,
}

struct MovedShard;

fn shard_moved_error<T>() -> Result<T, Failure> {
    Err(Failure::new(model::Code::Unavailable, "the shard has left"))
}

impl SeriesSource for MovedShard {
    fn select_with_projection<'a>(
        &'a self,
        _: &SelectRequest,
        _: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        shard_moved_error()
    }
    fn series(&self, _: &SelectRequest, _: usize) -> Result<Vec<Labels>, Failure> {
        shard_moved_error()
    }
    fn label_names(&self, _: &SelectRequest, _: usize) -> Result<Vec<String>, Failure> {
        shard_moved_error()
    }
    fn label_values(&self, _: &SelectRequest, _: &str, _: usize) -> Result<Vec<String>, Failure> {
        shard_moved_error()
    }
    fn exemplars(&self, _: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        shard_moved_error()
    }
    fn metadata(
        &self,
        _: &TenantId,
        _: Option<&str>,
    ) -> Result<Vec<model::MetricMetadata>, Failure> {
        shard_moved_error()
    }
}

impl ShardReader for MovingShardsReader {
    fn shards_for_selector(
        &self,
        tenant: &TenantId,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> Vec<ShardId> {
        self.others.shards_for_selector(tenant, matchers, range)
    }

    fn snapshot(
        &self,
        _: ShardId,
        _: ReadLevel,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        self.local_shards.store(0, Ordering::SeqCst);
        Box::pin(std::future::ready(Ok(Arc::new(MovedShard) as _)))
    }

    fn shard_map_epoch(&self) -> Epoch {
        self.others.shard_map_epoch()
    }

    fn group_shards_by_node(&self, shards: &[ShardId]) -> Vec<(Option<NodeId>, Vec<ShardId>)> {
        let (local, remote) = shards
            .iter()
            .partition(|shard| shard.0 < self.local_shards.load(Ordering::SeqCst));
        let both: [(_, Vec<ShardId>); 2] = [(None, local), (Some(NodeId(0)), remote)];
        both.into_iter()
            .filter(|(_, node_shards)| !node_shards.is_empty())
            .collect()
    }

    fn run_remote_fragment(
        &self,
        node: NodeId,
        fragment: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        self.others.run_remote_fragment(node, fragment)
    }
}

#[tokio::test]
async fn shards_that_move_during_a_read_are_read_from_their_new_node() {
    let nodes = build_test_query_cluster(1, false, &Config::default());
    let options = Options::for_tenant(TenantId::anonymous());
    for local_shards in [3, SHARDS] {
        let others = || Arc::clone(&nodes.readers[0]);
        let leaving = || {
            nodes.frontends[0].with_shard_reader(Arc::new(MovingShardsReader {
                others: others(),
                local_shards: local_shards.into(),
            }))
        };
        let outcome = leaving()
            .instant_query("scalar(count(c_total))", 600_000, &options)
            .await
            .unwrap();
        assert!(matches!(outcome.value, query::Value::Scalar(point) if point.value == 12.0));
        let values = leaving()
            .label_values("instance", Vec::new(), TimeRange::ALL, 0, &options)
            .await;
        assert_eq!(values.unwrap().len(), 12);
    }
}

#[tokio::test]
async fn tenant_limits_override_flags_on_all_nodes() {
    let limit_table = |limits| {
        Arc::new(model::LimitTable {
            defaults: limits,
            ..Default::default()
        })
    };
    for nodes in [0, 3] {
        let test_cluster = build_test_query_cluster(
            nodes,
            false,
            &Config {
                max_memory_bytes: 2_000,
                ..Config::default()
            },
        );
        for (max_query_memory, max_query_samples, error) in [
            (0, 0, Some("limit 2000 bytes (--query.max-memory)")),
            (1_000, 0, Some("limit 1000 bytes (max_query_memory)")),
            (1 << 20, 500, Some("limit 500 (max_query_samples)")),
            (1 << 20, 5_000, None),
        ] {
            let limits = limit_table(model::TenantLimits {
                max_query_memory,
                max_query_samples,
                ..Default::default()
            });
            test_cluster
                .frontends
                .iter()
                .for_each(|frontend| frontend.set_tenant_limits(&limits));
            let found = test_cluster.frontends[0]
                .range_query("c_total", 0, 1_200_000, 15_000, &default_query_options())
                .await
                .err();
            assert_eq!(found.is_some(), error.is_some(), "{found:?}");
            assert!(
                found
                    .iter()
                    .zip(error)
                    .all(|(found, text)| found.to_string().contains(text)),
                "{found:?}"
            );
        }
    }

    let single_node = build_test_query_cluster(0, false, &Config::default());
    single_node.frontends[0].set_tenant_limits(&limit_table(model::TenantLimits {
        query_timeout_ms: 1,
        ..Default::default()
    }));
    let endless = "sum_over_time(quantile_over_time(0.5, vector(time() % 7)[1d:1s])[1d:1s])";
    let error = single_node.frontends[0]
        .instant_query(endless, 0, &default_query_options())
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("limit 1ms (query_timeout)"),
        "{error}"
    );
}

#[tokio::test]
async fn rule_query_preempts_ad_hoc_queries_on_other_nodes() {
    const BUDGET: u64 = 8 << 20;
    let three_nodes = build_test_query_cluster(
        3,
        false,
        &Config {
            memory: query::QueryMemory::new(BUDGET, u64::MAX, || ()),
            ..Config::default()
        },
    );
    let text = "sum(sort(c_total))";
    let grid = (0, 1_000_000, 100);
    // Fill the query memory budget, which all test nodes share, with an unsent response of the same
    // tenant.
    let slow_client = default_query_options();
    three_nodes.frontends[0]
        .instant_query("vector(1)", 0, &slow_client)
        .await
        .unwrap();
    let response = slow_client
        .memory
        .transfer_result_memory_to_response(Some(BUDGET), 0)
        .unwrap()
        .unwrap();

    let short_timeout = Options {
        timeout: Some(std::time::Duration::from_millis(300)),
        ..default_query_options()
    };
    assert!(
        three_nodes.frontends[0]
            .range_query(text, grid.0, grid.1, grid.2, &short_timeout)
            .await
            .is_err()
    );

    let aborted = tokio::spawn(async move { response.wait_for_preemption().await });
    let rules = three_nodes.frontends[0].clone().for_rule_queries();
    rules
        .range_query(text, grid.0, grid.1, grid.2, &default_query_options())
        .await
        .unwrap();
    aborted.await.unwrap();
}
