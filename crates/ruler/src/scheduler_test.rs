//! Tests of several nodes that share a coordination store and a series store, with a mock clock.

use std::collections::BTreeMap;
use std::ops::Range;

use model::seam::fake::{MemoryKeyValueStore, MemorySource, RecordingSink};
use model::seam::{
    BoxFuture, Clock, KeyValueStore, QueryBudget, RejectReason, SampleSink, SelectRequest,
    SeriesData, SeriesSource, WriteBatch, WriteReport,
};
use model::{Failure, Labels, Matcher, TenantId, TimeRange};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use promql::ParseOptions;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::*;
use crate::assignment::Peer;
use crate::templates::format_series_as_promql;
use crate::unit::Engine as _;
use crate::unit::tests::Promql;
use crate::{
    AlertSink, CoordinationStore, Defaults, LastSample, Manager, OutgoingAlert, Queries, Sample,
    Settings, TemplateEnvironment,
};

#[path = "adoption_test.rs"]
mod adoption;
#[path = "catch_up/tests.rs"]
mod catch_up;
#[path = "outage_test.rs"]
mod outage;

const START: i64 = 1_700_000_000_000;
const SECOND: Duration = Duration::from_secs(1);

/// A clock that follows the paused time of the tokio runtime.
struct RuntimeClock(Instant);

impl Clock for RuntimeClock {
    fn now_ms(&self) -> i64 {
        START + self.0.elapsed().as_millis() as i64
    }

    fn monotonic_time(&self) -> Duration {
        self.0.elapsed()
    }
}

/// The state that all nodes share: the series, the coordination table and the live peers.
struct World {
    data: Mutex<MemorySource>,
    /// How often each sample was written by a regular evaluation.
    write_counts: Mutex<BTreeMap<(String, i64), usize>>,
    sent_alerts: Mutex<Vec<(i64, OutgoingAlert)>>,
    /// A delay that applies only to the next query, to simulate a hang.
    next_query_delay: Mutex<Option<Duration>>,
    /// The time until which reading the last samples of series fails, in ms.
    unreadable_until: Mutex<i64>,
    table: MemoryKeyValueStore,
    peers: Mutex<Vec<Peer>>,
    managers: Mutex<BTreeMap<u64, Arc<Manager>>>,
    version: watch::Sender<u64>,
    clock: Arc<RuntimeClock>,
    /// The simulated latency of every query.
    query_latency: Mutex<Duration>,
    /// An injected fault: the node that gets no response when it writes rule evaluation progress to
    /// the coordination store, the suffix of the affected values, and whether the writes are
    /// committed anyway.
    lost_response: Mutex<Option<(u64, &'static str, bool)>>,
    /// The period in which the cluster accepted no samples, in ms.
    outage: Mutex<Range<i64>>,
    outage_cause: Mutex<OutageCause>,
    /// How long rules wait for senders after the outage, in ms.
    wait: Mutex<i64>,
    /// The interval of the scrapes that the outage interrupts.
    scrape_interval: Mutex<Option<i64>>,
    /// The time until which instant queries fail, in ms.
    failing_until: Mutex<i64>,
    resend_delay: Mutex<i64>,
    external_labels: Mutex<Labels>,
}

impl World {
    fn select(&self, matchers: Vec<Matcher>, range: TimeRange) -> Vec<SeriesData> {
        let request = SelectRequest {
            tenant: TenantId::anonymous(),
            matchers,
            range,
            budget: QueryBudget::unlimited(),
        };
        let data = self.data.lock();
        let mut series = data.select(&request).unwrap();
        Vec::from_iter(std::iter::from_fn(|| {
            let mut next = SeriesData::default();
            series.next_series(&mut next).unwrap().then_some(next)
        }))
    }

    fn insert_out_of_order(&self, samples: Vec<(Labels, i64, f64)>) {
        let mut all = BTreeMap::<Labels, BTreeMap<i64, f64>>::new();
        for series in self.select(
            Vec::new(),
            TimeRange {
                after: 0,
                until: 2 * START,
            },
        ) {
            all.insert(
                series.labels,
                series.timestamps.into_iter().zip(series.values).collect(),
            );
        }
        for (labels, at, value) in samples {
            assert_eq!(
                all.entry(labels).or_default().insert(at, value),
                None,
                "a sample was overwritten"
            );
        }
        let mut data = MemorySource::new();
        for (labels, samples) in all {
            for (at, value) in samples {
                data.push(&labels, at, value);
            }
        }
        *self.data.lock() = data;
    }
}

impl Queries for World {
    fn scan_series<'a>(
        &'a self,
        _: &'a TenantId,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        mut visit: crate::SeriesVisitor,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        for (index, matchers) in selectors.into_iter().enumerate() {
            for series in self.select(matchers, range) {
                visit(index, &series);
            }
        }
        Box::pin(async { Ok(()) })
    }

    fn range_query<'a>(
        &'a self,
        tenant: &'a TenantId,
        expr: &'a str,
        grid: model::StepGrid,
    ) -> BoxFuture<'a, Result<Vec<engine::Series>, Failure>> {
        Box::pin(async move {
            let mut series = Vec::new();
            for timestamp in (0..grid.count).map(|step| grid.time_at_step(step)) {
                for Sample { labels, value } in
                    self.instant_query(tenant, expr, timestamp, "").await?
                {
                    let floats = vec![engine::Point {
                        timestamp,
                        value: value.float_or_zero(),
                    }];
                    series.push(engine::Series {
                        labels,
                        floats,
                        histograms: Vec::new(),
                    });
                }
            }
            Ok(series)
        })
    }

    fn instant_query<'a>(
        &'a self,
        _: &'a TenantId,
        expr: &'a str,
        time: i64,
        _: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Sample>, Failure>> {
        if self.clock.now_ms() < *self.failing_until.lock() {
            return Box::pin(async { Err(Failure::unavailable("no quorum", SECOND)) });
        }
        let result = Promql
            .evaluate_instant(&self.data.lock(), expr, time, 60_000)
            .map_err(Failure::invalid);
        Box::pin(async move {
            let delay = self.next_query_delay.lock().take();
            let latency = *self.query_latency.lock();
            sleep(delay.unwrap_or(latency)).await;
            result
        })
    }

    fn query_last_sample_per_series<'a>(
        &'a self,
        _: &'a TenantId,
        matchers: Vec<Matcher>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Vec<LastSample>, Failure>> {
        if self.clock.now_ms() < *self.unreadable_until.lock() {
            return Box::pin(async { Err(Failure::unavailable("no leader", SECOND)) });
        }

        let last = |it: SeriesData| Some((it.labels, *it.timestamps.last()?, *it.values.last()?));
        let last_samples = self
            .select(matchers, range)
            .into_iter()
            .filter_map(last)
            .collect();
        Box::pin(async move { Ok(last_samples) })
    }
}

impl SampleSink for World {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        let mut report = WriteReport::default();
        if batch.backfill {
            self.insert_out_of_order(RecordingSink::float_samples(&batch));
            return Box::pin(async move { Ok(report) });
        }
        for (labels, at, value) in RecordingSink::float_samples(&batch) {
            let text = format_series_as_promql(&labels);
            let times = self
                .write_counts
                .lock()
                .entry((text, at))
                .and_modify(|times| *times += 1)
                .or_insert(1)
                .to_owned();
            if times > 1 {
                *report
                    .rejected
                    .entry(RejectReason::DuplicateTimestamp)
                    .or_default() += 1;
            } else {
                self.data.lock().push(&labels, at, value);
            }
        }
        Box::pin(async move { Ok(report) })
    }
}

impl AlertSink for World {
    fn send_alerts(&self, alerts: Vec<OutgoingAlert>) -> BoxFuture<'_, ()> {
        let now = self.clock.now_ms();
        self.sent_alerts
            .lock()
            .extend(alerts.into_iter().map(|alert| (now, alert)));
        Box::pin(async {})
    }
}

/// The coordination store as one node sees it.
struct NodeCoordination(Arc<World>, Peer);

/// Adds latency and lost responses to the shared table.
impl KeyValueStore for NodeCoordination {
    fn list_prefix(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        self.0.table.list_prefix(prefix)
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Failure> {
        self.0.table.get(key)
    }

    fn compare_and_set(
        &self,
        key: String,
        expected: Option<Vec<u8>>,
        new_value: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        Box::pin(async move {
            sleep(Duration::from_millis(3)).await;
            let fault = self.0.lost_response.lock().filter(|(node, suffix, _)| {
                *node == self.1.node
                    && new_value
                        .as_ref()
                        .is_some_and(|value| value.ends_with(suffix.as_bytes()))
            });
            let lost = || Failure::unavailable("no response", SECOND);
            if fault.is_some_and(|(_, _, is_committed)| !is_committed) {
                return Err(lost());
            }

            if !self
                .0
                .table
                .compare_and_set(key, expected, new_value)
                .await?
            {
                return Ok(false);
            }
            self.0.version.send_modify(|version| *version += 1);
            fault.map_or(Ok(true), |_| Err(lost()))
        })
    }
}

impl CoordinationStore for NodeCoordination {
    fn local_peer(&self) -> Peer {
        self.1
    }

    fn live_peers(&self) -> Vec<Peer> {
        self.0.peers.lock().clone()
    }

    fn records(&self) -> &dyn KeyValueStore {
        self
    }

    fn watch_changes(&self) -> watch::Receiver<u64> {
        self.0.version.subscribe()
    }

    fn outages_since<'a>(&'a self, _: &'a TenantId, since: i64) -> BoxFuture<'a, Vec<Outage>> {
        let (Range { start, end }, now) = (self.0.outage.lock().clone(), self.0.clock.now_ms());
        let outage = Outage {
            waits_until: if end <= now {
                end + *self.0.wait.lock()
            } else {
                i64::MAX
            },
            scrape_interval: *self.0.scrape_interval.lock(),
            ..Outage::new(
                *self.0.outage_cause.lock(),
                start,
                (end <= now).then_some(end),
            )
        };
        Box::pin(async move { Vec::from_iter((start <= now && since < end).then_some(outage)) })
    }

    fn fetch_rule_group_statuses(&self, peer: Peer) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let views = self
            .0
            .managers
            .lock()
            .get(&peer.node)
            .map(|manager| manager.encode_owned_group_views());
        Box::pin(async move { views.ok_or_else(|| Failure::unavailable("gone", SECOND)) })
    }
}

impl World {
    fn new() -> Arc<Self> {
        let mut data = MemorySource::new();
        let labels = Labels::from_pairs([("__name__", "x"), ("i", "1")]).unwrap();
        for minute in -5..120 {
            data.push(&labels, START + minute * 60_000, 1.0);
        }
        Arc::new(Self {
            data: Mutex::new(data),
            write_counts: Mutex::default(),
            sent_alerts: Mutex::default(),
            next_query_delay: Mutex::default(),
            unreadable_until: Mutex::default(),
            table: MemoryKeyValueStore::default(),
            peers: Mutex::default(),
            managers: Mutex::default(),
            version: watch::channel(0).0,
            clock: Arc::new(RuntimeClock(Instant::now())),
            query_latency: Mutex::new(Duration::from_millis(5)),
            lost_response: Mutex::default(),
            outage: Mutex::default(),
            wait: Mutex::default(),
            scrape_interval: Mutex::default(),
            outage_cause: Mutex::new(OutageCause::Storage),
            failing_until: Mutex::default(),
            resend_delay: Mutex::new(3_600_000),
            external_labels: Mutex::default(),
        })
    }

    /// Starts a simulated node and loads `rules` on it.
    async fn start_node(
        self: &Arc<Self>,
        node: u64,
        incarnation: u64,
        rules: &str,
    ) -> Arc<Manager> {
        let peer = Peer {
            node,
            incarnation,
            live_since: self.clock.now_ms(),
        };
        let settings = Settings {
            resend_delay: *self.resend_delay.lock(),
            watchdog_names: alert::WATCHDOG_NAMES,
            ..Settings::default()
        };
        let this = || Arc::clone(self);
        let coordination = Arc::new(NodeCoordination(this(), peer));
        let clock = Arc::clone(&self.clock) as Arc<dyn Clock>;
        let manager = Manager::new(
            settings,
            this(),
            this(),
            this(),
            coordination,
            clock,
            &mut Registry::default(),
        );

        self.peers.lock().push(peer);
        self.version.send_modify(|version| *version += 1);
        let manager = Arc::new(manager);
        self.managers.lock().insert(node, Arc::clone(&manager));
        self.reload_rules(&manager, rules).await;
        manager
    }

    /// Replaces the rules of a node.
    async fn reload_rules(&self, manager: &Manager, rules: &str) {
        let file = crate::parse_rule_file(rules, false, &ParseOptions::default()).unwrap();
        let defaults = Defaults {
            interval: 5_000,
            query_offset: 0,
        };
        let groups = Group::from_rule_file("f", &file, defaults, &ParseOptions::default()).unwrap();
        let environment = TemplateEnvironment {
            external_labels: self.external_labels.lock().clone(),
            ..TemplateEnvironment::default()
        };
        manager
            .replace_running_rule_groups(groups, environment)
            .await;
    }

    /// Removes a node from the live peers, as when the others detect its failure.
    fn remove_peer(&self, node: u64) {
        self.peers.lock().retain(|peer| peer.node != node);
        self.version.send_modify(|version| *version += 1);
    }

    /// Returns the timestamps at which `series` has samples, each with the number of times it was
    /// written.
    fn series_write_counts_by_timestamp(&self, series: &str) -> Vec<(i64, usize)> {
        let written = self.write_counts.lock();
        written
            .iter()
            .filter(|((name, _), _)| name == series)
            .map(|((_, at), times)| (*at, *times))
            .collect()
    }
}

fn nodes_evaluating_rule_groups(managers: &[Arc<Manager>]) -> Vec<usize> {
    let running = |manager: &Arc<Manager>| {
        manager
            .running_groups_for_tests()
            .iter()
            .any(|g| g.is_evaluated_locally.load(Ordering::Relaxed))
    };
    managers
        .iter()
        .enumerate()
        .filter(|(_, manager)| running(manager))
        .map(|(index, _)| index)
        .collect()
}

const RULES: &str = "
groups:
- name: g
  rules:
  - {record: r, expr: x}
  - {alert: A, expr: x > 0, for: 40s, annotations: {i: 'of {{ $labels.i }}'}}
";

fn assert_no_gap_between_samples(writes: &[(i64, usize)], interval: i64) {
    for pair in writes.windows(2) {
        assert_eq!(pair[1].0 - pair[0].0, interval, "{writes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_of_three_nodes_evaluates_a_group_and_another_takes_over_when_it_dies() {
    let world = World::new();
    let mut nodes = Vec::new();
    for node in 0..3 {
        nodes.push(world.start_node(node, 1, RULES).await);
    }
    sleep(SECOND * 22).await;

    let owner = nodes_evaluating_rule_groups(&nodes);
    assert_eq!(owner.len(), 1, "{owner:?}");
    let views = nodes[owner[0]].cluster_group_views().await;
    assert_eq!(
        views.0[0].rules[1].alerting.as_ref().unwrap().alerts.len(),
        1
    );
    for node in &nodes {
        assert_eq!(node.cluster_group_views().await, views);
    }

    nodes.remove(owner[0]).kill_for_tests();
    sleep(SECOND * 12).await;
    world.remove_peer(owner[0] as u64);
    sleep(SECOND * 30).await;
    assert_eq!(nodes_evaluating_rule_groups(&nodes).len(), 1);
    let writes = world.series_write_counts_by_timestamp(r#"r{i="1"}"#);
    assert!(
        writes.len() >= 12 && writes.iter().all(|(_, times)| *times == 1),
        "{writes:?}"
    );
    assert_no_gap_between_samples(&writes, 5_000);

    // The alert fires at the same time as it would without the failover, and has the correct start
    // time.
    let sent = world.sent_alerts.lock().clone();
    let (sent_at, alert) = &sent[0];
    let active_at = writes[0].0;
    assert_eq!((alert.starts_at, sent.len()), (active_at + 40_000, 1));
    assert!(
        sent_at - alert.starts_at < 5_000,
        "sent {} ms late",
        sent_at - alert.starts_at
    );
    assert_eq!(alert.annotations.get("i"), Some("of 1"));

    // An alert that fired before a failover is resolved by the next owner.
    let last = nodes_evaluating_rule_groups(&nodes)[0];
    nodes.remove(last).kill_for_tests();
    world.remove_peer(if owner[0] <= last {
        last as u64 + 1
    } else {
        last as u64
    });

    let labels = Labels::from_pairs([("__name__", "x"), ("i", "1")]).unwrap();
    let mut changed = MemorySource::new();
    let now = world.clock.now_ms();
    for minute in -5..0 {
        changed.push(&labels, now + minute * 60_000, 1.0);
    }
    changed.push(&labels, now + 10_000, 0.0);
    for (series, at) in world.write_counts.lock().keys() {
        let value = if series.starts_with("ALERTS_FOR") {
            (active_at / 1000) as f64
        } else {
            1.0
        };
        changed.push(
            &promql::parse_metric(series, &ParseOptions::default()).unwrap(),
            *at,
            value,
        );
    }
    *world.data.lock() = changed;

    sleep(SECOND * 30).await;
    let sent = world.sent_alerts.lock();
    let resolved = &sent.last().unwrap().1;
    assert!(
        resolved.ends_at > now
            && resolved.ends_at < now + 20_000
            && resolved.starts_at == active_at + 40_000,
        "{sent:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn the_next_owner_resolves_an_alert_that_fired_in_the_first_evaluations_of_a_group() {
    let world = World::new();
    let rules = "groups: [{name: g, rules: [{alert: A, expr: y > 0, for: 5s}]}]";
    let y = Labels::from_pairs([("__name__", "y")]).unwrap();
    world.data.lock().push(&y, START, 1.0);
    let first = world.start_node(0, 1, rules).await;
    while world.sent_alerts.lock().is_empty() {
        assert!(world.clock.now_ms() < START + 15_000, "it does not fire");
        sleep(SECOND / 10).await;
    }

    sleep(SECOND).await;
    world.data.lock().push(&y, world.clock.now_ms(), 0.0);
    let _second = world.start_node(1, 1, rules).await;
    first.kill_for_tests();
    world.remove_peer(0);
    sleep(SECOND * 15).await;

    let sent = world.sent_alerts.lock();
    let fired_at = sent[0].1.starts_at;
    let last = &sent.last().unwrap().1;
    assert_eq!((last.starts_at, last.ends_at), (fired_at, fired_at + 5_000));
}

#[tokio::test(start_paused = true)]
async fn an_alert_that_resolves_after_a_takeover_without_queries_starts_as_pending_again() {
    for is_history_readable in [true, false] {
        let world = World::new();
        let rules = "groups: [{name: g, rules: [{alert: A, expr: y > 0, for: 15s}]}]";
        let y = Labels::from_pairs([("__name__", "y")]).unwrap();
        world.data.lock().push(&y, START, 1.0);
        let first = world.start_node(0, 1, rules).await;
        sleep(SECOND * 40).await;

        // The lost node also led the shard, so its last evaluation cannot be repeated.
        let now = world.clock.now_ms();
        world.data.lock().push(&y, now, 0.0);
        let recovery_time = now + if is_history_readable { 4_900 } else { 45_000 };
        *world.failing_until.lock() = recovery_time;
        if !is_history_readable {
            *world.unreadable_until.lock() = recovery_time;
        }
        let second = world.start_node(1, 1, rules).await;
        first.kill_for_tests();
        world.remove_peer(0);
        sleep(SECOND * 70).await;
        let last = world.sent_alerts.lock().pop().unwrap();
        assert!(last.1.ends_at <= last.0, "it did not resolve: {last:?}");
        world.sent_alerts.lock().clear();

        world.data.lock().push(&y, world.clock.now_ms(), 1.0);
        let _third = world.start_node(2, 1, rules).await;
        second.kill_for_tests();
        world.remove_peer(1);
        sleep(SECOND * 14).await;
        assert_eq!(*world.sent_alerts.lock(), [], "{is_history_readable}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_moves_to_a_new_node_without_a_gap() {
    let world = World::new();
    let rules: String = (0..12)
        .map(|n| format!("- {{name: g{n}, rules: [{{record: r{n}, expr: x}}]}}\n"))
        .collect();
    let rules = format!("groups:\n{rules}");

    let mut nodes = vec![world.start_node(0, 1, &rules).await];
    sleep(SECOND * 21).await;
    nodes.push(world.start_node(1, 1, &rules).await);
    sleep(SECOND * 21).await;

    let running = |node: &Arc<Manager>| {
        node.running_groups_for_tests()
            .iter()
            .filter(|group| group.is_evaluated_locally.load(Ordering::Relaxed))
            .count()
    };
    let counts: Vec<usize> = nodes.iter().map(running).collect();
    assert!(
        counts.iter().sum::<usize>() == 12 && counts.iter().all(|count| *count > 1),
        "{counts:?}"
    );

    // After a graceful shutdown, all groups move back, again without a missed evaluation.
    nodes.pop().unwrap().shutdown().await;
    world.remove_peer(1);
    sleep(SECOND * 21).await;
    assert_eq!(running(&nodes[0]), 12);

    for n in 0..12 {
        let writes = world.series_write_counts_by_timestamp(&format!("r{n}{{i=\"1\"}}"));
        assert!(
            writes.len() >= 12 && writes.iter().all(|(_, times)| *times == 1),
            "{writes:?}"
        );
        assert_no_gap_between_samples(&writes, 5_000);
    }
}

#[tokio::test(start_paused = true)]
async fn group_handover_succeeds_when_progress_writes_get_no_response() {
    let rules: String = (0..12)
        .map(|n| format!("- {{name: g{n}, rules: [{{record: r{n}, expr: x}}]}}\n"))
        .collect();
    let rules = format!("groups:\n{rules}");

    for (suffix, is_committed) in [
        ("done", false),
        ("done", true),
        ("begun", false),
        ("begun", true),
    ] {
        // Test both handovers: the first node keeps some of the rule groups, or gives up all of
        // them.
        for keeps_groups in [true, false] {
            let world = World::new();
            let mut nodes = vec![world.start_node(0, 1, &rules).await];
            sleep(SECOND * 21).await;

            *world.lost_response.lock() = Some((0, suffix, is_committed));
            nodes.push(world.start_node(1, 1, &rules).await);
            if !keeps_groups {
                world.reload_rules(&nodes[0], "groups: []").await;
            }
            sleep(SECOND * 12).await;
            *world.lost_response.lock() = None;
            sleep(SECOND * 21).await;

            let lags: Vec<_> = (0..12)
                .map(|n| {
                    world
                        .series_write_counts_by_timestamp(&format!("r{n}{{i=\"1\"}}"))
                        .last()
                        .unwrap()
                        .0
                })
                .map(|last| world.clock.now_ms() - last)
                .collect();
            assert!(
                lags.iter().all(|ms| *ms < 6_000),
                "{suffix} {is_committed} {keeps_groups}: {lags:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn short_cluster_outage_keeps_alert_state_and_skips_missed_evaluations() {
    let world = World::new();
    let node = world.start_node(0, 1, RULES).await;
    sleep(SECOND * 31).await;

    node.shutdown().await;
    world.remove_peer(0);
    let writes_before_stop = world.series_write_counts_by_timestamp(r#"r{i="1"}"#);
    sleep(SECOND * 60).await;
    let node = world.start_node(0, 2, RULES).await;
    sleep(SECOND * 20).await;

    let writes = world.series_write_counts_by_timestamp(r#"r{i="1"}"#);
    assert!(
        writes[writes_before_stop.len()].0 - writes_before_stop.last().unwrap().0 > 55_000,
        "{writes:?}"
    );

    // The alert fires after 40 s of uptime; the downtime does not count towards `for`.
    let sent = world.sent_alerts.lock().clone();
    assert_eq!(sent.len(), 1, "{sent:?}");
    let downtime =
        writes[writes_before_stop.len()].0 - writes_before_stop.last().unwrap().0 - 5_000;
    assert_eq!(sent[0].1.starts_at, writes[0].0 + 40_000 + downtime);
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn interrupted_evaluation_is_completed_by_the_next_owner() {
    let world = World::new();
    let mut nodes = vec![
        world.start_node(0, 1, RULES).await,
        world.start_node(1, 1, RULES).await,
    ];
    sleep(SECOND * 11).await;
    let owner = nodes_evaluating_rule_groups(&nodes)[0];
    let node = nodes.remove(owner);
    let group = node.running_groups_for_tests().remove(0);
    let interrupted_time = group.last_eval_time().unwrap() + 5_000;
    node.kill_for_tests();

    // Simulate a crash after only the first of the two rules has written its series.
    let progress = Progress::new(
        interrupted_time,
        Peer {
            node: owner as u64,
            incarnation: 1,
            live_since: 0,
        },
    );
    world.table.entries().insert(
        rule_group_progress_key(group.group.id_hash()),
        progress.encode(),
    );
    world
        .write_counts
        .lock()
        .insert((r#"r{i="1"}"#.into(), interrupted_time), 1);
    sleep(SECOND * 6).await;
    world.remove_peer(owner as u64);
    sleep(SECOND * 6).await;

    let writes = world.series_write_counts_by_timestamp(r#"r{i="1"}"#);
    assert_no_gap_between_samples(&writes, 5_000);
    assert!(writes.contains(&(interrupted_time, 2)), "{writes:?}");
    assert!(
        world
            .series_write_counts_by_timestamp(r#"ALERTS_FOR_STATE{alertname="A", i="1"}"#)
            .contains(&(interrupted_time, 1))
    );
    let view = nodes[0].local_group_views().remove(0);
    assert!(
        view.rules.iter().all(|rule| rule.last_error.is_empty()),
        "{view:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn results_of_a_frozen_node_are_dropped_after_a_takeover() {
    let world = World::new();
    let nodes = vec![
        world.start_node(0, 1, RULES).await,
        world.start_node(1, 1, RULES).await,
    ];
    sleep(SECOND * 52).await;
    let owner = nodes_evaluating_rule_groups(&nodes)[0];
    assert_eq!(world.sent_alerts.lock().len(), 1);

    // Simulate a process that freezes during an evaluation, is considered dead, and wakes up later.
    *world.next_query_delay.lock() = Some(SECOND * 30);
    sleep(SECOND * 9).await;
    assert!(world.next_query_delay.lock().is_none());
    world.remove_peer(owner as u64);
    sleep(SECOND * 60).await;

    assert_eq!(nodes_evaluating_rule_groups(&nodes), [1 - owner]);
    for series in [r#"r{i="1"}"#, r#"ALERTS_FOR_STATE{alertname="A", i="1"}"#] {
        let writes = world.series_write_counts_by_timestamp(series);
        assert!(
            writes.len() >= 20 && writes.iter().all(|(_, times)| *times == 1),
            "{writes:?}"
        );
        assert_no_gap_between_samples(&writes, 5_000);
    }

    // The new owner resends the firing alert, and the node that woke up sends nothing.
    let sent = world.sent_alerts.lock();
    assert_eq!(sent.len(), 2, "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn groups_stay_listed_while_a_reload_waits_for_an_evaluation() {
    let world = World::new();
    let node = world.start_node(0, 1, RULES).await;
    sleep(SECOND * 52).await;
    let group_count = node.local_group_views().len();

    *world.next_query_delay.lock() = Some(SECOND * 30);
    sleep(SECOND * 9).await;
    assert!(
        world.next_query_delay.lock().is_none(),
        "an evaluation is running"
    );

    let changed_rules = RULES.replace("x > 0", "x > 1");
    let mut reload = std::pin::pin!(world.reload_rules(&node, &changed_rules));
    assert!(
        tokio::time::timeout(SECOND / 2, &mut reload).await.is_err(),
        "the reload waits"
    );
    assert_eq!(node.local_group_views().len(), group_count);
    reload.await;
}

#[tokio::test(start_paused = true)]
async fn reload_just_after_a_start_still_resolves_alerts() {
    let world = World::new();
    let node = world.start_node(0, 1, RULES).await;
    sleep(SECOND * 61).await;
    node.shutdown().await;
    world.remove_peer(0);
    sleep(SECOND * 20).await;
    let node = world.start_node(0, 2, RULES).await;

    // The restarted node has restored the alert's state, but has not evaluated the rule yet.
    sleep(Duration::from_millis(100)).await;
    assert_eq!(
        nodes_evaluating_rule_groups(std::slice::from_ref(&node)),
        [0]
    );

    let sent_before = world.sent_alerts.lock().len();
    world
        .reload_rules(&node, &RULES.replace("x > 0", "x < 0"))
        .await;
    sleep(SECOND * 11).await;
    let sent = world.sent_alerts.lock().clone();
    assert_eq!((sent_before, sent.len()), (1, 2), "{sent:?}");
    assert!(sent[1].1.ends_at <= world.clock.now_ms(), "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn evaluations_that_become_due_during_a_catch_up_are_not_skipped() {
    let world = World::new();
    let mut nodes = vec![
        world.start_node(0, 1, RULES).await,
        world.start_node(1, 1, RULES).await,
    ];
    sleep(SECOND * 11).await;
    let owner = nodes_evaluating_rule_groups(&nodes)[0];
    nodes.remove(owner).kill_for_tests();
    sleep(SECOND * 41).await;

    // Eight evaluations with two queries each must be caught up, and two more become due meanwhile.
    *world.query_latency.lock() = Duration::from_millis(700);
    world.remove_peer(owner as u64);
    sleep(SECOND * 40).await;

    let writes = world.series_write_counts_by_timestamp(r#"r{i="1"}"#);
    assert_no_gap_between_samples(&writes, 5_000);
    assert!(
        world.clock.now_ms() - writes.last().unwrap().0 < 7_000,
        "{writes:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn takeover_with_a_changed_rule_resolves_only_the_alerts_of_that_rule() {
    let rules = format!("{RULES}- {{name: h, rules: [{{alert: A, expr: vector(1)}}]}}\n");
    for unreadable_ms in [0, 12_000] {
        let world = World::new();
        let node = world.start_node(0, 1, &rules).await;
        sleep(SECOND * 61).await;
        node.shutdown().await;
        world.remove_peer(0);

        *world.unreadable_until.lock() = world.clock.now_ms() + unreadable_ms;
        let _next = world
            .start_node(1, 1, &rules.replace("x > 0", "x < 0"))
            .await;
        sleep(SECOND * 30).await;

        let now = world.clock.now_ms();
        let sent = world.sent_alerts.lock().clone();
        let resolved = sent.iter().filter(|(_, alert)| alert.ends_at <= now);
        assert_eq!(
            resolved
                .map(|(_, alert)| alert.annotations.get("i"))
                .collect::<Vec<_>>(),
            [Some("of 1")]
        );
        let remaining = world
            .instant_query(&TenantId::anonymous(), "ALERTS", now, "")
            .await
            .unwrap();
        assert_eq!(
            remaining
                .iter()
                .map(|alert| alert.labels.get("i"))
                .collect::<Vec<_>>(),
            [None]
        );
    }
}
