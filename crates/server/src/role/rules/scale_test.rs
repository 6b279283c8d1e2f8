//! Simulates 100 nodes with 5,000 rule groups and 100 tenants with limits, in virtual time.
//!
//! Replication, ingestion, the limiter and the ruler are real; queries are mocked. `make scale` prints
//! the counts, and docs/internals/scale.md interprets them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cardinality::Limiter;
use clap::Parser as _;
use config::flags::ServeFlags;
use model::seam::{BoxFuture, Clock, SampleSink, WriteBatch};
use model::{Failure, Labels, LimitTable, Matcher, TenantId, TenantLimits, TimeRange};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use replication::node::in_memory::{Network, RequestCounts};
use replication::{Replication, ReplicationConfig};
use tokio::time::{Instant, sleep};

use super::coordination::{PREFIX, RuleCoordination};
use crate::role::records::ReplicatedRecords;

const NODES: usize = 100;
const SHARDS: u32 = 200;
const TENANTS: usize = 100;
const GROUPS: usize = 5000;
/// The number of nodes that load each group. Half a million groups would not fit into one process.
const NODES_PER_GROUP: usize = 5;
/// Shorter than usual, which raises the load and shortens the test.
const INTERVAL_SECONDS: u64 = 10;
const SECOND: Duration = Duration::from_secs(1);

/// As in the binary. The system's allocator would double the time of this test.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

struct VirtualClock(Instant);

impl Clock for VirtualClock {
    fn now_ms(&self) -> i64 {
        1_800_000_000_000 + self.monotonic_time().as_millis() as i64
    }

    fn monotonic_time(&self) -> Duration {
        self.0.elapsed()
    }
}

/// For each expression and evaluation time, the nodes that have evaluated it.
type Evaluations = Arc<Mutex<BTreeMap<String, BTreeMap<i64, Vec<usize>>>>>;

/// The query engine and alert sink of a node.
struct Recorder(usize, Evaluations);

impl ruler::Queries for Recorder {
    fn instant_query<'a>(
        &'a self,
        _: &'a TenantId,
        expr: &'a str,
        time: i64,
        _: &'a str,
    ) -> BoxFuture<'a, Result<Vec<ruler::Sample>, Failure>> {
        let mut evaluations = self.1.lock();
        let times = evaluations.entry(expr.to_owned()).or_default();
        times.entry(time).or_default().push(self.0);
        Box::pin(async {
            sleep(Duration::from_millis(20)).await;
            Ok(Vec::new())
        })
    }

    fn scan_series<'a>(
        &'a self,
        _: &'a TenantId,
        _: Vec<Vec<Matcher>>,
        _: TimeRange,
        _: ruler::SeriesVisitor,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async { Ok(()) })
    }

    fn query_last_sample_per_series<'a>(
        &'a self,
        _: &'a TenantId,
        _: Vec<Matcher>,
        _: TimeRange,
    ) -> BoxFuture<'a, Result<Vec<ruler::LastSample>, Failure>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

impl ruler::AlertSink for Recorder {
    fn send_alerts(&self, _: Vec<ruler::OutgoingAlert>) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

struct Node {
    replication: Arc<Replication>,
    limiter: Arc<Limiter>,
    sink: Arc<dyn SampleSink>,
    _rules: Arc<ruler::Manager>,
}

fn tenant(index: usize) -> TenantId {
    TenantId::new(&format!("t{}", index % TENANTS)).unwrap()
}

fn rule_group(index: usize) -> ruler::Group {
    let text = format!("groups: [{{name: g{index}, rules: [{{record: r, expr: m{index}}}]}}]");
    let defaults = ruler::Defaults {
        interval: INTERVAL_SECONDS as i64 * 1000,
        query_offset: 0,
    };
    let groups = ruler::load_rule_groups_from_text("f", &text, defaults, &Default::default());
    let mut group = groups.unwrap().remove(0);
    group.tenant = tenant(index);
    group
}

async fn start_roles(
    replication: Arc<Replication>,
    recorder: Recorder,
    groups: Vec<ruler::Group>,
    flags: &ServeFlags,
) -> Node {
    let (clock, registry) = (replication.cluster_wall_clock(), &mut Registry::default());
    let limits = LimitTable {
        defaults: TenantLimits {
            max_series: 1_000_000,
            max_series_per_metric: 100_000,
            max_new_series_per_day: 10_000,
            max_samples_per_second: 1000,
            ..TenantLimits::default()
        },
        ..LimitTable::default()
    };
    let limiter = Limiter::start_limiter(&replication, Arc::new(limits), registry);
    let ingest: Arc<dyn SampleSink> = Arc::new(ingest::Ingest::new(
        Arc::clone(&replication) as _,
        replication.shard_map(),
        ingest::Limits {
            cache_bytes: 1 << 20,
            ..ingest::Limits::default()
        },
        Arc::clone(&clock),
        registry,
    ));
    let dependencies = outages::Dependencies {
        roles: tokio::sync::watch::channel(Default::default()).1,
        local_clock: Arc::clone(&clock),
        records: Box::new(ReplicatedRecords::new(replication.coordinator(), PREFIX)),
        restore_outage: Box::new(|_| None),
        default_tenant: TenantId::anonymous(),
        timeout: flags.rules_catch_up_timeout.0,
        readiness: Arc::default(),
        notifications: Arc::default(),
        rejections: Arc::default(),
    };
    let outages = outages::Tracker::start(&replication, dependencies, registry);
    let coordination = Arc::new(RuleCoordination::new(replication.coordinator(), outages).unwrap());
    let recorder = Arc::new(recorder);
    let rules = Arc::new(ruler::Manager::new(
        ruler::Settings::default(),
        Arc::clone(&recorder) as _,
        Arc::clone(&ingest),
        recorder,
        Arc::clone(&coordination) as _,
        clock,
        registry,
    ));
    rules
        .replace_running_rule_groups(groups, Default::default())
        .await;
    coordination.register_as_rule_evaluator(&rules);
    Node {
        sink: limiter.with_rate_limit(ingest),
        replication,
        limiter,
        _rules: rules,
    }
}

/// Writes a new series every second, and counts the accepted ones.
async fn write_new_series(node: Arc<Node>, tenant: TenantId, written: Arc<AtomicU64>) {
    for pod in 0..=i32::MAX {
        let mut batch = WriteBatch::new(tenant.clone());
        let labels = [
            ("__name__", "m"),
            ("job", "j"),
            ("instance", &format!("pod-{pod}")),
        ];
        let sample = model::Sample {
            timestamp: node.replication.cluster_wall_clock().now_ms(),
            value: 1.0,
        };
        batch.push(&Labels::from_pairs(labels).unwrap(), [sample], []);
        let (result, ()) = tokio::join!(node.sink.write(batch), sleep(SECOND));
        let is_accepted = result.is_ok_and(|report| report.has_no_rejections());
        written.fetch_add(is_accepted.into(), Ordering::Relaxed);
    }
}

/// Returns the number of entries that `node` applies from the meta group in each second.
async fn count_entries(node: &Replication, seconds: u64) -> Vec<u64> {
    let mut counts = Vec::new();
    for _ in 0..seconds {
        let before = Network::meta_log_index(node);
        sleep(SECOND).await;
        counts.push(Network::meta_log_index(node) - before);
    }
    counts
}

fn print_requests(title: &str, counts: &RequestCounts, nodes: usize) {
    let divisor = INTERVAL_SECONDS as f64 * nodes as f64;
    let rates = counts
        .iter()
        .map(|(kind, n)| format!("{kind} {:.1}", *n as f64 / divisor));
    println!(
        "requests per second to {title}: {}",
        Vec::from_iter(rates).join(", ")
    );
}

#[tokio::test(start_paused = true)]
async fn a_hundred_nodes_with_rules_and_limits_spare_the_meta_group() {
    let dir = tempfile::tempdir().unwrap();
    let clock: Arc<dyn Clock> = Arc::new(VirtualClock(Instant::now()));
    let network = Network::start();
    let replications = Vec::from_iter((0..NODES).map(|index| {
        let mut config = ReplicationConfig {
            data_dir: dir.path().join(index.to_string()),
            node_name: format!("n{index}"),
            zone: format!("z{}", index % 3),
            join: (0..NODES).map(|other| format!("n{other}")).collect(),
            bootstrap_expect: NODES,
            shards: SHARDS,
            min_free_bytes: Some(0),
            ..ReplicationConfig::default()
        };
        (config.log.segment_bytes, config.log.cache_bytes) = (1 << 20, 1 << 20);
        network.start_node(config, Arc::clone(&clock)).unwrap()
    }));
    while !replications
        .iter()
        .all(|it| it.is_caught_up() && it.knows_cluster_time())
    {
        assert!(
            clock.monotonic_time() < SECOND * 120,
            "the cluster has not started"
        );
        sleep(SECOND).await;
    }

    let evaluations = Evaluations::default();
    let groups = Vec::from_iter((0..GROUPS).map(rule_group));
    let flags = ServeFlags::parse_from(["isobar"]);
    let mut nodes = Vec::new();
    for (index, replication) in replications.into_iter().enumerate() {
        let loaded = (0..GROUPS).filter(|group| (group + index) % NODES < NODES_PER_GROUP);
        let loaded = loaded.map(|group| groups[group].clone()).collect();
        let recorder = Recorder(index, Arc::clone(&evaluations));
        nodes.push(Arc::new(
            start_roles(replication, recorder, loaded, &flags).await,
        ));
    }
    sleep(SECOND * 3).await;
    let meta_leader = |node: &Node| node.replication.meta_leader().unwrap().0;
    let leader = (nodes
        .iter()
        .position(|it| it.replication.node_id() == meta_leader(it)))
    .unwrap();
    let others = Vec::from_iter((0..NODES).filter(|it| *it != leader).map(|it| &nodes[it]));
    let written = Arc::<AtomicU64>::default();
    for (index, node) in others.iter().cycle().take(TENANTS).enumerate() {
        tokio::spawn(write_new_series(
            Arc::clone(node),
            tenant(index),
            Arc::clone(&written),
        ));
        sleep(SECOND / TENANTS as u32).await;
    }

    let start_ms = clock.now_ms();
    let written_before = written.load(Ordering::Relaxed);
    let roster = others[0]
        .replication
        .coordinator()
        .watch_changes_under(b"rules/has/");
    let roster_before = *roster.borrow();
    (nodes.iter()).for_each(|it| drop(network.take_received_requests(&it.replication)));
    let entries = count_entries(&nodes[leader].replication, INTERVAL_SECONDS).await;
    let to_leader = network.take_received_requests(&nodes[leader].replication);
    let mut to_others = RequestCounts::new();
    for (kind, count) in others
        .iter()
        .flat_map(|it| network.take_received_requests(&it.replication))
    {
        *to_others.entry(kind).or_default() += count;
    }
    let writes = written.load(Ordering::Relaxed) - written_before;
    let roster_reads = *roster.borrow() - roster_before;
    println!("entries in each second: {entries:?}");
    println!("accepted writes: {writes}; reads of the assignment of rule groups: {roster_reads}");
    print_requests("the leader", &to_leader, 1);
    print_requests("another node", &to_others, others.len());
    assert!(entries.iter().all(|count| (1..=30).contains(count)));
    assert!(writes >= TENANTS as u64 * (INTERVAL_SECONDS - 1));
    assert!(to_others["limits"] > writes && !to_leader.contains_key("limits"));
    assert_eq!(roster_reads, 0);

    network.set_isolated(&nodes[leader].replication, true);
    let entries = count_entries(&others[0].replication, INTERVAL_SECONDS + 5).await;
    println!("after the loss of the leader: {entries:?}");
    assert_ne!(meta_leader(others[0]), nodes[leader].replication.node_id());
    let usage = others[0]
        .limiter
        .fetch_tenant_usage(&tenant(0))
        .await
        .unwrap();
    let series = usage.iter().find(|it| it.key == "max_series").unwrap();
    assert!(series.used > 2 * INTERVAL_SECONDS, "{usage:?}");

    let interval_ms = INTERVAL_SECONDS as i64 * 1000;
    let evaluations = evaluations.lock();
    assert_eq!(evaluations.len(), GROUPS);
    for (expr, times) in &*evaluations {
        let due = Vec::from_iter(times.range(start_ms..start_ms + 2 * interval_ms));
        assert_eq!(due.len(), 2, "{expr} was missed: {times:?}");
        assert!(
            due.iter()
                .all(|(_, nodes)| nodes.len() == 1 || nodes[0] == leader),
            "{expr} was repeated: {times:?}"
        );
    }
}
