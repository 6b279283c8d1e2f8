//! A region that evaluates the rules: the real ruler and alerting state, on a simulated disk and network.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use alert::{Config, Expiry, QuorumSpan, Standby, State};
use model::seam::fake::RecordingSink;
use model::seam::{BoxFuture, Clock, SampleSink, SeriesData, WriteBatch, WriteReport};
use model::{Failure, Labels, Matcher, TenantId, TimeRange};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::world::{EPOCH, MINUTE, REGIONS, Received, SECOND, World};
use crate::unit::Engine as _;
use crate::unit::tests::Promql;
use crate::{
    AlertSink, CoordinationStore, Coverage, Defaults, Group, LastSample, Manager, OutgoingAlert, Peer,
    Queries,
};
use crate::{RegionalResult, RuleScope, Sample, SeriesVisitor, Settings, TemplateEnvironment, load_text};

const RULES: &str = "
groups:
- name: g
  rules:
  - {alert: Summed, expr: 'sum by (service) (max_over_time(errors[30s])) > 5', for: 30s}
  - {alert: ByRegion, expr: 'max_over_time(errors[30s]) > 5'}
  - {record: 'global:errors', expr: 'sum by (service) (max_over_time(errors[30s]))'}
  - {alert: Recorded, expr: 'global:errors > 5'}
";

async fn sleep(ms: i64) {
    tokio::time::sleep(Duration::from_millis(ms.unsigned_abs())).await;
}

/// Value and start timestamp by time.
type Samples = BTreeMap<i64, (f64, i64)>;

/// What outlives a region's process, and the way to that process.
#[derive(Default)]
pub(super) struct Disk {
    series: Mutex<BTreeMap<Labels, Samples>>,
    rule_records: Mutex<BTreeMap<String, Vec<u8>>>,
    alert_records: Mutex<BTreeMap<Vec<u8>, Vec<u8>>>,
    running: Mutex<std::sync::Weak<Region>>,
}

impl Disk {
    pub(super) fn read(&self, is_wanted: impl Fn(&Labels) -> bool, range: Range<i64>) -> Vec<SeriesData> {
        let all = self.series.lock();
        let series = all.iter().filter(|(labels, _)| is_wanted(labels)).map(|(labels, samples)| {
            let mut series = SeriesData { labels: labels.clone(), ..SeriesData::default() };
            for (at, (value, start)) in samples.range(range.clone()) {
                series.stamps.push(*at);
                series.values.push(*value);
                series.starts.push(*start);
            }
            series
        });
        series.filter(|series| !series.stamps.is_empty()).collect()
    }
}

struct Region {
    world: Arc<World>,
    index: usize,
    peer: Peer,
    changes: watch::Sender<u64>,
    config: Config,
    state: Mutex<State>,
    standby: Mutex<Standby>,
    polled_at: Mutex<i64>,
}

/// Dropping it is a kill.
pub(super) struct Process {
    manager: Arc<Manager>,
    _tasks: JoinSet<()>,
}

impl Process {
    pub(super) async fn start(world: &Arc<World>, index: usize) -> Self {
        let group_by = if world.shares_groups { "alertname" } else { "alertname, service" };
        let config = format!(
            "route: {{receiver: r, group_by: [{group_by}], group_wait: 10s, group_interval: 30s, repeat_interval: 4m}}
receivers: [{{name: r, webhook_configs: [{{url: 'http://pager/'}}]}}]"
        );
        let config = Config::parse(&config, Path::new("")).unwrap();
        let (mut state, errors) = State::remembered(world.disks[index].alert_records.lock().clone());
        assert_eq!(errors, Vec::<String>::new());
        let now = world.now_ms();
        state.take_over(&config, now);

        let region = Arc::new(Region {
            world: Arc::clone(world),
            index,
            peer: Peer { node: 1, life: now.unsigned_abs(), since: now },
            changes: watch::channel(0).0,
            config,
            state: Mutex::new(state),
            standby: Mutex::default(),
            polled_at: Mutex::default(),
        });
        *region.disk().running.lock() = Arc::downgrade(&region);
        let this = || Arc::clone(&region);
        let clock = Arc::clone(world);
        let manager = Arc::new(Manager::new(
            Settings::default(),
            this(),
            this(),
            this(),
            this(),
            clock,
            &mut Default::default(),
        ));

        let scope = if world.is_partial { RuleScope::Partial } else { RuleScope::Global };
        let defaults = Defaults { interval: 30 * SECOND, query_offset: 0 };
        let group =
            load_text("rules", RULES, defaults, &Default::default()).unwrap().remove(0).in_scope(scope);
        manager.apply(vec![group.clone()], TemplateEnvironment::default()).await;
        let mut tasks = JoinSet::new();
        tasks.spawn(this().dispatch());
        tasks.spawn(this().poll(Arc::clone(&manager), group));
        Self { manager, _tasks: tasks }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.manager.kill_for_tests();
        self.manager.shared_for_tests().shutdown.cancel();
    }
}

impl Region {
    fn disk(&self) -> &Disk {
        &self.world.disks[self.index]
    }

    async fn dispatch(self: Arc<Self>) {
        let mut quorum = QuorumSpan::default();
        // The regions do not act in the same millisecond.
        sleep(100 + 300 * self.index as i64).await;
        loop {
            self.flush(&mut quorum);
            sleep(SECOND).await;
        }
    }

    fn flush(&self, quorum: &mut QuorumSpan) {
        let (mut state, now) = (self.state.lock(), self.world.now_ms());
        quorum.extend(now);
        state.expire(&self.config, *quorum, now);
        state.set_standby(&self.standby.lock());
        for notification in state.flush(&self.config, now) {
            let describe = |alert: &alert::Alert| {
                let label = |name| alert.labels.get(name).unwrap();
                (label("alertname").to_owned(), label("service").parse().unwrap(), !alert.is_resolved(now))
            };
            self.world.received.lock().push(Received {
                at: now - EPOCH,
                sender: self.index,
                polled_at: *self.polled_at.lock(),
                group: notification.key.group.clone(),
                reason: notification.reason,
                alerts: notification.alerts.iter().map(describe).collect(),
            });
            state.finish(&notification, true);
        }
        if (now - EPOCH) % MINUTE < SECOND {
            state.clean(now);
        }

        let mut records = self.disk().alert_records.lock();
        for (key, value) in state.changes() {
            match value {
                Some(value) => records.insert(key, value),
                None => records.remove(&key),
            };
        }
    }

    async fn poll(self: Arc<Self>, manager: Arc<Manager>, group: Group) {
        let (world, other) = (&self.world, 1 - self.index);
        let names: BTreeSet<String> = group.rules.iter().map(|rule| rule.name.clone()).collect();
        sleep(200 + 300 * self.index as i64).await;
        loop {
            sleep(2 * SECOND).await;
            let failure = world.failure(self.index, other, world.now());
            let peer = world.disks[other].running.lock().upgrade().filter(|_| failure.is_none());
            if let Some(peer) = &peer {
                let shared = peer.state.lock().shared(&names, |_| true, world.now_ms());
                self.state.lock().merge(REGIONS[other], &shared, world.now_ms());
                *self.polled_at.lock() = world.now();
            }
            let peer = peer.map(|peer| (REGIONS[other], peer.standby.lock().is_catching_up));
            sleep(failure.unwrap_or(0).min(5 * SECOND)).await;

            let is_catching_up = !manager.has_evaluated_since(&group, self.peer.since).unwrap();
            let mut standby = self.standby.lock();
            *standby = standby.after_poll(Some(REGIONS[self.index]), is_catching_up, peer.into_iter());
            standby.unreachable =
                Arc::new(peer.is_none().then(|| REGIONS[other].to_owned()).into_iter().collect());
        }
    }

    async fn query(&self, expr: &str, time: i64) -> RegionalResult {
        let world = &self.world;
        let mut coverage = Coverage { regions: REGIONS.map(str::to_owned).into(), ..Coverage::default() };
        coverage.own_region = Some(REGIONS[self.index].to_owned());
        coverage.past_outages = world.probed_outages(self.index, self.peer.since - EPOCH);
        let is_named = |region: &usize| expr.contains(&format!("\"{}\"", REGIONS[*region]));
        let names_region = (0..3).any(|region| is_named(&region));
        let (mut readable, mut longest) = (Vec::new(), 5);
        for region in
            (0..3).map(|offset| (self.index + offset) % 3).filter(|region| !names_region || is_named(region))
        {
            match world.failure(self.index, region, world.now()) {
                Some(timeout) => {
                    coverage.unavailable.insert(REGIONS[region].to_owned());
                    longest = longest.max(timeout);
                }
                None => readable.push(region),
            }
        }
        coverage.missing = coverage.unavailable.clone();

        let source = match (expr.contains("global:errors"), names_region) {
            (true, _) => world.read_recorded(&readable, time, &mut coverage),
            (false, true) => world.read_errors(&readable, EPOCH, time, &mut coverage),
            (false, false) => world.read_errors(&readable, time - MINUTE, time, &mut coverage),
        };
        sleep(longest).await;
        (Ok(Promql.instant(&source, expr, time, MINUTE).unwrap()), coverage)
    }
}

impl Queries for Region {
    fn instant_over_regions<'a>(
        &'a self,
        _: &'a TenantId,
        expr: &'a str,
        time: i64,
        _: &'a crate::RegionFilter<'a>,
    ) -> BoxFuture<'a, RegionalResult> {
        Box::pin(self.query(expr, time))
    }

    fn instant<'a>(
        &'a self,
        _: &'a TenantId,
        _: &'a str,
        _: i64,
        _: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Sample>, Failure>> {
        unreachable!("no template has a query")
    }

    fn scan<'a>(
        &'a self,
        _: &'a TenantId,
        _: Vec<Vec<Matcher>>,
        _: TimeRange,
        _: SeriesVisitor,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        unreachable!("only aggregations scan")
    }

    fn last_samples<'a>(
        &'a self,
        _: &'a TenantId,
        matchers: Vec<Matcher>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Vec<LastSample>, Failure>> {
        let is_wanted = |labels: &Labels| {
            matchers.iter().all(|matcher| matcher.matches(labels.get(matcher.name()).unwrap_or_default()))
        };
        let found = self.disk().read(is_wanted, range.after + 1..range.until + 1);
        let last = |series: SeriesData| {
            (series.labels, *series.stamps.last().unwrap(), *series.values.last().unwrap())
        };
        Box::pin(async move { Ok(found.into_iter().map(last).collect()) })
    }
}

impl SampleSink for Region {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        let mut series = self.disk().series.lock();
        for (position, (labels, at, value)) in RecordingSink::floats(&batch).into_iter().enumerate() {
            let start = batch.starts.get(position).copied().unwrap_or(0);
            series.entry(labels).or_default().entry(at).or_insert((value, start));
        }
        Box::pin(async { Ok(WriteReport::default()) })
    }
}

impl AlertSink for Region {
    fn send(&self, notices: Vec<OutgoingAlert>) -> BoxFuture<'_, ()> {
        let alerts = notices.into_iter().map(|notice| alert::Alert {
            labels: notice.labels,
            annotations: notice.annotations,
            starts_at: notice.starts_at,
            ends_at: notice.ends_at,
            updated_at: notice.evaluated_at,
            timeout: false,
            generator_url: String::new(),
            expiry: if notice.ends_at > notice.evaluated_at { Expiry::Held } else { Expiry::Unknown },
            owner: None,
            evidence: notice.evidence.map(|crate::Evidence { at, regions, missing, is_current, .. }| {
                Box::new(alert::Evidence { at, regions, missing, is_current })
            }),
        });
        self.state.lock().take(&self.config, alerts.collect(), self.world.now_ms());
        Box::pin(async {})
    }
}

impl CoordinationStore for Region {
    fn me(&self) -> Peer {
        self.peer
    }

    fn peers(&self) -> Vec<Peer> {
        vec![self.peer]
    }

    fn read(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        let records = self.disk().rule_records.lock();
        Ok(records
            .iter()
            .filter(|(key, _)| key.starts_with(prefix))
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect())
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Failure> {
        Ok(self.disk().rule_records.lock().get(key).cloned())
    }

    fn change(
        &self,
        key: String,
        before: Option<Vec<u8>>,
        after: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        let mut records = self.disk().rule_records.lock();
        let is_expected = [before.as_ref(), after.as_ref()].contains(&records.get(&key));
        if is_expected {
            match after {
                Some(value) => records.insert(key, value),
                None => records.remove(&key),
            };
            self.changes.send_modify(|count| *count += 1);
        }
        Box::pin(async move { Ok(is_expected) })
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn was_ingesting(&self, at: i64) -> BoxFuture<'_, bool> {
        Box::pin(async move { at >= self.peer.since })
    }

    fn ask(&self, _: Peer) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        unreachable!("a region has one node")
    }
}
