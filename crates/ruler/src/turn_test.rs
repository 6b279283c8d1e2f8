//! Tests of several nodes over one table and one store, with a mock clock.

use std::collections::BTreeMap;
use std::ops::Range;

use model::seam::fake::{MemorySource, RecordingSink};
use model::seam::{
    BoxFuture, Clock, QueryBudget, RejectReason, SampleSink, SelectRequest, SeriesData, SeriesSource,
    WriteBatch, WriteReport,
};
use model::{Failure, Labels, Matcher, TenantId, TimeRange};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use promql::ParseOptions;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::*;
use crate::assignment::Peer;
use crate::templates::metric_text;
use crate::unit::Engine as _;
use crate::unit::tests::Promql;
use crate::{
    AlertSink, CoordinationStore, Defaults, LastSample, Manager, OutgoingAlert, Queries, Sample, Settings,
    TemplateEnvironment,
};

#[path = "outage_test.rs"]
mod outage;

const START: i64 = 1_700_000_000_000;
const SECOND: Duration = Duration::from_secs(1);

/// The clock of the runtime.
struct Ticks(Instant);

impl Clock for Ticks {
    fn now_ms(&self) -> i64 {
        START + self.0.elapsed().as_millis() as i64
    }

    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }
}

/// What all nodes see: series, the table, who is there.
struct World {
    data: Mutex<MemorySource>,
    /// How often each sample was written.
    written: Mutex<BTreeMap<(String, i64), usize>>,
    told: Mutex<Vec<(i64, OutgoingAlert)>>,
    /// How long the next query takes.
    stuck: Mutex<Option<Duration>>,
    /// Until when series cannot be read, ms.
    unreadable: Mutex<i64>,
    table: Mutex<BTreeMap<String, Vec<u8>>>,
    peers: Mutex<Vec<Peer>>,
    shown: Mutex<BTreeMap<u64, Arc<Manager>>>,
    version: watch::Sender<u64>,
    clock: Arc<Ticks>,
    /// How long a query takes.
    pace: Mutex<Duration>,
    /// A node that has no answer when it notes a slot so (the last word), and whether that is noted all the same.
    unanswered: Mutex<Option<(u64, &'static str, bool)>>,
    /// When no samples were accepted, ms.
    outage: Mutex<Range<i64>>,
    /// Until when expressions fail, ms.
    failing: Mutex<i64>,
    resend_delay: Mutex<i64>,
}

impl Queries for World {
    fn scan<'a>(
        &'a self,
        _: &'a TenantId,
        _: Vec<Vec<Matcher>>,
        _: TimeRange,
        _: crate::SeriesVisitor,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        unreachable!("only aggregations scan")
    }

    fn instant<'a>(
        &'a self,
        _: &'a TenantId,
        expr: &'a str,
        time: i64,
        _: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Sample>, Failure>> {
        if self.clock.now_ms() < *self.failing.lock() {
            return Box::pin(async { Err(Failure::unavailable("no quorum", SECOND)) });
        }
        let answer = Promql.instant(&self.data.lock(), expr, time, 60_000).map_err(Failure::invalid);
        Box::pin(async move {
            let (stuck, pace) = (self.stuck.lock().take(), *self.pace.lock());
            sleep(stuck.unwrap_or(pace)).await;
            answer
        })
    }

    fn last_samples<'a>(
        &'a self,
        _: &'a TenantId,
        matchers: Vec<Matcher>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Vec<LastSample>, Failure>> {
        if self.clock.now_ms() < *self.unreadable.lock() {
            return Box::pin(async { Err(Failure::unavailable("no leader", SECOND)) });
        }
        let request = SelectRequest {
            tenant: TenantId::anonymous(),
            matchers,
            range,
            budget: QueryBudget::unlimited(),
        };
        let data = self.data.lock();
        let mut found = Vec::new();
        let mut series = data.select(&request).unwrap();
        let mut one = SeriesData::default();
        while series.next_series(&mut one).unwrap() {
            found.extend(
                one.stamps.last().zip(one.values.last()).map(|(at, value)| (one.labels.clone(), *at, *value)),
            );
        }
        Box::pin(async move { Ok(found) })
    }
}

impl SampleSink for World {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        let mut report = WriteReport::default();
        for (labels, at, value) in RecordingSink::floats(&batch) {
            let text = metric_text(&labels);
            let times =
                self.written.lock().entry((text, at)).and_modify(|times| *times += 1).or_insert(1).to_owned();
            if times > 1 {
                *report.rejected.entry(RejectReason::DuplicateTimestamp).or_default() += 1;
            } else {
                self.data.lock().push(&labels, at, value);
            }
        }
        Box::pin(async move { Ok(report) })
    }
}

impl AlertSink for World {
    fn send(&self, notices: Vec<OutgoingAlert>) -> BoxFuture<'_, ()> {
        let now = self.clock.now_ms();
        self.told.lock().extend(notices.into_iter().map(|notice| (now, notice)));
        Box::pin(async {})
    }
}

/// The table as one node sees it.
struct Seat(Arc<World>, Peer);

impl CoordinationStore for Seat {
    fn me(&self) -> Peer {
        self.1
    }

    fn peers(&self) -> Vec<Peer> {
        self.0.peers.lock().clone()
    }

    fn read(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        let table = self.0.table.lock();
        Ok(table
            .iter()
            .filter(|(key, _)| key.starts_with(prefix))
            .map(|(k, v)| (k.clone(), v.clone()))
            .collect())
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Failure> {
        Ok(self.0.table.lock().get(key).cloned())
    }

    fn change(
        &self,
        key: String,
        before: Option<Vec<u8>>,
        after: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        Box::pin(async move {
            sleep(Duration::from_millis(3)).await;
            let fault = self.0.unanswered.lock().filter(|(node, word, _)| {
                *node == self.1.node && after.as_ref().is_some_and(|value| value.ends_with(word.as_bytes()))
            });
            let lost = || Failure::unavailable("no response", SECOND);
            if fault.is_some_and(|(_, _, is_noted)| !is_noted) {
                return Err(lost());
            }
            let mut table = self.0.table.lock();
            let now = table.get(&key).cloned();
            if now != before && now != after {
                return Ok(false);
            }
            match after {
                Some(value) => drop(table.insert(key, value)),
                None => drop(table.remove(&key)),
            }
            self.0.version.send_modify(|version| *version += 1);
            fault.map_or(Ok(true), |_| Err(lost()))
        })
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.0.version.subscribe()
    }

    fn was_ingesting(&self, at: i64) -> BoxFuture<'_, bool> {
        Box::pin(async move { !self.0.outage.lock().contains(&at) })
    }

    fn ask(&self, peer: Peer) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let told = self.0.shown.lock().get(&peer.node).map(|manager| manager.told());
        Box::pin(async move { told.ok_or_else(|| Failure::unavailable("gone", SECOND)) })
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
            written: Mutex::default(),
            told: Mutex::default(),
            stuck: Mutex::default(),
            unreadable: Mutex::default(),
            table: Mutex::default(),
            peers: Mutex::default(),
            shown: Mutex::default(),
            version: watch::channel(0).0,
            clock: Arc::new(Ticks(Instant::now())),
            pace: Mutex::new(Duration::from_millis(5)),
            unanswered: Mutex::default(),
            outage: Mutex::default(),
            failing: Mutex::default(),
            resend_delay: Mutex::new(3_600_000),
        })
    }

    /// A node comes: its rules run.
    async fn join(self: &Arc<Self>, node: u64, life: u64, rules: &str) -> Arc<Manager> {
        let peer = Peer { node, life, since: self.clock.now_ms() };
        let settings = Settings { resend_delay: *self.resend_delay.lock(), ..Settings::default() };
        let this = || Arc::clone(self);
        let seat = Arc::new(Seat(this(), peer));
        let clock = Arc::clone(&self.clock) as Arc<dyn Clock>;
        let manager = Manager::new(settings, this(), this(), this(), seat, clock, &mut Registry::default());
        self.peers.lock().push(peer);
        self.version.send_modify(|version| *version += 1);
        let manager = Arc::new(manager);
        self.shown.lock().insert(node, Arc::clone(&manager));
        self.reload(&manager, rules).await;
        manager
    }

    /// From now on these are the rules of a node.
    async fn reload(&self, manager: &Manager, rules: &str) {
        let file = crate::parse(rules, false, &ParseOptions::default()).unwrap();
        let defaults = Defaults { interval: 5_000, query_offset: 0 };
        let groups = Group::all_of("f", &file, defaults, &ParseOptions::default()).unwrap();
        manager.apply(groups, TemplateEnvironment::default()).await;
    }

    /// The others notice that a node is gone.
    fn miss(&self, node: u64) {
        self.peers.lock().retain(|peer| peer.node != node);
        self.version.send_modify(|version| *version += 1);
    }

    /// Slots at which `series` has samples, with how often each was written.
    fn slots(&self, series: &str) -> Vec<(i64, usize)> {
        let written = self.written.lock();
        written.iter().filter(|((name, _), _)| name == series).map(|((_, at), times)| (*at, *times)).collect()
    }
}

fn here(managers: &[Arc<Manager>]) -> Vec<usize> {
    let running = |manager: &Arc<Manager>| {
        manager.running_for_tests().iter().any(|g| g.is_here.load(Ordering::Relaxed))
    };
    managers.iter().enumerate().filter(|(_, manager)| running(manager)).map(|(at, _)| at).collect()
}

const RULES: &str = "
groups:
- name: g
  rules:
  - {record: r, expr: x}
  - {alert: A, expr: x > 0, for: 40s, annotations: {i: 'of {{ $labels.i }}'}}
";

fn assert_no_gap(slots: &[(i64, usize)], interval: i64) {
    for pair in slots.windows(2) {
        assert_eq!(pair[1].0 - pair[0].0, interval, "{slots:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_of_three_nodes_evaluates_a_group_and_another_one_goes_on_when_it_dies() {
    let world = World::new();
    let mut nodes = Vec::new();
    for node in 0..3 {
        nodes.push(world.join(node, 1, RULES).await);
    }
    sleep(SECOND * 22).await;
    let owner = here(&nodes);
    assert_eq!(owner.len(), 1, "{owner:?}");
    let shown = nodes[owner[0]].everywhere().await;
    assert_eq!(shown.0[0].rules[1].alerting.as_ref().unwrap().alerts.len(), 1);
    for node in &nodes {
        assert_eq!(node.everywhere().await, shown);
    }
    nodes.remove(owner[0]).kill_for_tests();
    sleep(SECOND * 12).await;
    world.miss(owner[0] as u64);
    sleep(SECOND * 30).await;
    assert_eq!(here(&nodes).len(), 1);
    let slots = world.slots(r#"r{i="1"}"#);
    assert!(slots.len() >= 12 && slots.iter().all(|(_, times)| *times == 1), "{slots:?}");
    assert_no_gap(&slots, 5_000);
    // The alert fires when it would have without the death, and says since when.
    let told = world.told.lock().clone();
    let (at, notice) = &told[0];
    let began = slots[0].0;
    assert_eq!((notice.starts_at, told.len()), (began + 40_000, 1));
    assert!(at - notice.starts_at < 5_000, "told {} ms late", at - notice.starts_at);
    assert_eq!(notice.annotations.get("i"), Some("of 1"));
    // A firing alert ends for whoever was told of it.
    let last = here(&nodes)[0];
    nodes.remove(last).kill_for_tests();
    world.miss(if owner[0] <= last { last as u64 + 1 } else { last as u64 });
    let labels = Labels::from_pairs([("__name__", "x"), ("i", "1")]).unwrap();
    let mut changed = MemorySource::new();
    let now = world.clock.now_ms();
    for minute in -5..0 {
        changed.push(&labels, now + minute * 60_000, 1.0);
    }
    changed.push(&labels, now + 10_000, 0.0);
    for (series, at) in world.written.lock().keys() {
        let value = if series.starts_with("ALERTS_FOR") { (began / 1000) as f64 } else { 1.0 };
        changed.push(&promql::parse_metric(series, &ParseOptions::default()).unwrap(), *at, value);
    }
    *world.data.lock() = changed;
    sleep(SECOND * 30).await;
    let told = world.told.lock();
    let end = &told.last().unwrap().1;
    assert!(end.ends_at > now && end.ends_at < now + 20_000 && end.starts_at == began + 40_000, "{told:?}");
}

#[tokio::test(start_paused = true)]
async fn a_group_moves_to_a_new_node_without_a_gap() {
    let world = World::new();
    let rules: String =
        (0..12).map(|n| format!("- {{name: g{n}, rules: [{{record: r{n}, expr: x}}]}}\n")).collect();
    let rules = format!("groups:\n{rules}");
    let mut nodes = vec![world.join(0, 1, &rules).await];
    sleep(SECOND * 21).await;
    nodes.push(world.join(1, 1, &rules).await);
    sleep(SECOND * 21).await;
    let running = |node: &Arc<Manager>| {
        node.running_for_tests().iter().filter(|group| group.is_here.load(Ordering::Relaxed)).count()
    };
    let counts: Vec<usize> = nodes.iter().map(running).collect();
    assert!(counts.iter().sum::<usize>() == 12 && counts.iter().all(|count| *count > 1), "{counts:?}");
    // It goes in order: all are back, and again nothing is missed.
    nodes.pop().unwrap().shutdown().await;
    world.miss(1);
    sleep(SECOND * 21).await;
    assert_eq!(running(&nodes[0]), 12);
    for n in 0..12 {
        let slots = world.slots(&format!("r{n}{{i=\"1\"}}"));
        assert!(slots.len() >= 12 && slots.iter().all(|(_, times)| *times == 1), "{slots:?}");
        assert_no_gap(&slots, 5_000);
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_moves_while_its_owner_hardly_reaches_the_table() {
    let rules: String =
        (0..12).map(|n| format!("- {{name: g{n}, rules: [{{record: r{n}, expr: x}}]}}\n")).collect();
    let rules = format!("groups:\n{rules}");
    for (word, is_noted) in [("done", false), ("done", true), ("begun", false), ("begun", true)] {
        // The first node keeps some of the groups, or gives up all of them.
        for keeps in [true, false] {
            let world = World::new();
            let mut nodes = vec![world.join(0, 1, &rules).await];
            sleep(SECOND * 21).await;
            *world.unanswered.lock() = Some((0, word, is_noted));
            nodes.push(world.join(1, 1, &rules).await);
            if !keeps {
                world.reload(&nodes[0], "groups: []").await;
            }
            sleep(SECOND * 12).await;
            *world.unanswered.lock() = None;
            sleep(SECOND * 21).await;
            let late: Vec<_> = (0..12)
                .map(|n| world.slots(&format!("r{n}{{i=\"1\"}}")).last().unwrap().0)
                .map(|last| world.clock.now_ms() - last)
                .collect();
            assert!(late.iter().all(|ms| *ms < 6_000), "{word} {is_noted} {keeps}: {late:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_stop_of_everything_resets_no_alert_and_makes_nothing_up() {
    let world = World::new();
    let node = world.join(0, 1, RULES).await;
    sleep(SECOND * 31).await;
    node.shutdown().await;
    world.miss(0);
    let stopped = world.slots(r#"r{i="1"}"#);
    sleep(SECOND * 60).await;
    let node = world.join(0, 2, RULES).await;
    sleep(SECOND * 20).await;
    let slots = world.slots(r#"r{i="1"}"#);
    assert!(slots[stopped.len()].0 - stopped.last().unwrap().0 > 55_000, "{slots:?}");
    // 40 s in which something ran.
    let told = world.told.lock().clone();
    assert_eq!(told.len(), 1, "{told:?}");
    let away = slots[stopped.len()].0 - stopped.last().unwrap().0 - 5_000;
    assert_eq!(told[0].1.starts_at, slots[0].0 + 40_000 + away);
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_slot_that_was_begun_is_ended_by_the_next_node() {
    let world = World::new();
    let mut nodes = vec![world.join(0, 1, RULES).await, world.join(1, 1, RULES).await];
    sleep(SECOND * 11).await;
    let owner = here(&nodes)[0];
    let node = nodes.remove(owner);
    let group = node.running_for_tests().remove(0);
    let begun = group.last_slot().unwrap() + 5_000;
    node.kill_for_tests();
    // It died after it had written one series of two rules.
    let progress = Progress::new(begun, Peer { node: owner as u64, life: 1, since: 0 });
    world.table.lock().insert(progress_key(group.group.hash()), progress.encode());
    world.written.lock().insert((r#"r{i="1"}"#.into(), begun), 1);
    sleep(SECOND * 6).await;
    world.miss(owner as u64);
    sleep(SECOND * 6).await;
    let slots = world.slots(r#"r{i="1"}"#);
    assert_no_gap(&slots, 5_000);
    assert!(slots.contains(&(begun, 2)), "{slots:?}");
    assert!(world.slots(r#"ALERTS_FOR_STATE{alertname="A", i="1"}"#).contains(&(begun, 1)));
    let view = nodes[0].groups().remove(0);
    assert!(view.rules.iter().all(|rule| rule.last_error.is_empty()), "{view:?}");
}

#[tokio::test(start_paused = true)]
async fn what_a_node_had_begun_is_dropped_when_another_one_has_gone_on() {
    let world = World::new();
    let nodes = vec![world.join(0, 1, RULES).await, world.join(1, 1, RULES).await];
    sleep(SECOND * 52).await;
    let owner = here(&nodes)[0];
    assert_eq!(world.told.lock().len(), 1);
    // As a process that is frozen in the middle of a slot: the others miss it, and it wakes up later.
    *world.stuck.lock() = Some(SECOND * 30);
    sleep(SECOND * 9).await;
    assert!(world.stuck.lock().is_none());
    world.miss(owner as u64);
    sleep(SECOND * 60).await;
    assert_eq!(here(&nodes), [1 - owner]);
    for series in [r#"r{i="1"}"#, r#"ALERTS_FOR_STATE{alertname="A", i="1"}"#] {
        let slots = world.slots(series);
        assert!(slots.len() >= 20 && slots.iter().all(|(_, times)| *times == 1), "{slots:?}");
        assert_no_gap(&slots, 5_000);
    }
    // The next one tells again what fires; the one that woke up tells nothing.
    let told = world.told.lock();
    assert_eq!(told.len(), 2, "{told:?}");
}

#[tokio::test(start_paused = true)]
async fn a_reload_just_after_a_start_still_ends_alerts() {
    let world = World::new();
    let node = world.join(0, 1, RULES).await;
    sleep(SECOND * 61).await;
    node.shutdown().await;
    world.miss(0);
    sleep(SECOND * 20).await;
    let node = world.join(0, 2, RULES).await;
    // It knows of the alert and has evaluated nothing yet.
    sleep(Duration::from_millis(100)).await;
    assert_eq!(here(std::slice::from_ref(&node)), [0]);
    let before = world.told.lock().len();
    world.reload(&node, &RULES.replace("x > 0", "x < 0")).await;
    sleep(SECOND * 11).await;
    let told = world.told.lock().clone();
    assert_eq!((before, told.len()), (1, 2), "{told:?}");
    assert!(told[1].1.ends_at <= world.clock.now_ms(), "{told:?}");
}

#[tokio::test(start_paused = true)]
async fn slots_that_come_while_others_are_made_up_for_are_not_left_out() {
    let world = World::new();
    let mut nodes = vec![world.join(0, 1, RULES).await, world.join(1, 1, RULES).await];
    sleep(SECOND * 11).await;
    let owner = here(&nodes)[0];
    nodes.remove(owner).kill_for_tests();
    sleep(SECOND * 41).await;
    // Eight slots with two queries each: two more come before that is done.
    *world.pace.lock() = Duration::from_millis(700);
    world.miss(owner as u64);
    sleep(SECOND * 40).await;
    let slots = world.slots(r#"r{i="1"}"#);
    assert_no_gap(&slots, 5_000);
    assert!(world.clock.now_ms() - slots.last().unwrap().0 < 7_000, "{slots:?}");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_goes_on_with_a_changed_rule_ends_its_alerts_and_no_others() {
    let rules = format!("{RULES}- {{name: h, rules: [{{alert: A, expr: vector(1)}}]}}\n");
    for unreadable in [0, 12_000] {
        let world = World::new();
        let node = world.join(0, 1, &rules).await;
        sleep(SECOND * 61).await;
        node.shutdown().await;
        world.miss(0);
        *world.unreadable.lock() = world.clock.now_ms() + unreadable;
        let _next = world.join(1, 1, &rules.replace("x > 0", "x < 0")).await;
        sleep(SECOND * 30).await;
        let (now, told) = (world.clock.now_ms(), world.told.lock().clone());
        let ends = told.iter().filter(|(_, notice)| notice.ends_at <= now);
        assert_eq!(ends.map(|(_, end)| end.annotations.get("i")).collect::<Vec<_>>(), [Some("of 1")]);
        let left = world.instant(&TenantId::anonymous(), "ALERTS", now, "").await.unwrap();
        assert_eq!(left.iter().map(|alert| alert.labels.get("i")).collect::<Vec<_>>(), [None]);
    }
}
