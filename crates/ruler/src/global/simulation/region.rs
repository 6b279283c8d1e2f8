//! A region that evaluates the rules: the real ruler and alerting state, on a simulated disk and
//! network.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use alert::{Config, Expiry, QuorumSpan, Standby, State};
use model::seam::fake::{MemoryKeyValueStore, RecordingSink};
use model::seam::{
    BoxFuture, Clock, KeyValueStore, SampleSink, SeriesData, WriteBatch, WriteReport,
};
use model::{Failure, Labels, Matcher, TenantId, TimeRange};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::world::{EPOCH, Fault, MINUTE, REGIONS, ReceivedNotification, SECOND, World};
use crate::unit::Engine as _;
use crate::unit::tests::Promql;
use crate::{
    AlertSink, CoordinationStore, Coverage, Defaults, Group, LastSample, Manager, Outage,
    OutageCause, OutgoingAlert, Peer, Queries,
};
use crate::{
    RegionalResult, RuleScope, Sample, SeriesVisitor, Settings, TemplateEnvironment,
    load_rule_groups_from_text,
};

const RULES: &str = "
groups:
- name: g
  rules:
  - {alert: Summed, expr: 'sum by (service) (max_over_time(errors[30s])) > 5', for: 30s}
  - {alert: ByRegion, expr: 'max_over_time(errors[30s]) > 5'}
  - {record: 'global:errors', expr: 'sum by (service) (max_over_time(errors[30s]))'}
  - {alert: Recorded, expr: 'global:errors > 5'}
";

async fn sleep_ms(ms: i64) {
    tokio::time::sleep(Duration::from_millis(ms.unsigned_abs())).await;
}

/// The value and start timestamp of each sample, by timestamp.
type Samples = BTreeMap<i64, (f64, i64)>;

/// The state that survives a restart of a region's process, and a handle to the running process.
#[derive(Default)]
pub(super) struct Disk {
    series: Mutex<BTreeMap<Labels, Samples>>,
    rule_records: MemoryKeyValueStore,
    alert_records: Mutex<BTreeMap<Vec<u8>, Vec<u8>>>,
    running: Mutex<std::sync::Weak<Region>>,
}

impl Disk {
    pub(super) fn read_series(
        &self,
        is_wanted: impl Fn(&Labels) -> bool,
        range: Range<i64>,
    ) -> Vec<SeriesData> {
        let stored = self.series.lock();
        let series =
            stored
                .iter()
                .filter(|(labels, _)| is_wanted(labels))
                .map(|(labels, samples)| {
                    let mut series = SeriesData {
                        labels: labels.clone(),
                        ..SeriesData::default()
                    };
                    for (at, (value, start)) in samples.range(range.clone()) {
                        series.timestamps.push(*at);
                        series.values.push(*value);
                        series.starts.push(*start);
                    }
                    series
                });
        series
            .filter(|series| !series.timestamps.is_empty())
            .collect()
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

/// The running process of a region. Dropping it simulates a kill.
pub(super) struct Process {
    manager: Arc<Manager>,
    _tasks: JoinSet<()>,
}

impl Process {
    pub(super) async fn start(world: &Arc<World>, index: usize) -> Self {
        let group_by = if world.shares_groups {
            "alertname"
        } else {
            "alertname, service"
        };
        let config = format!(
            "route: {{receiver: r, group_by: [{group_by}], group_wait: 10s, group_interval: 30s, repeat_interval: 4m}}
receivers: [{{name: r, webhook_configs: [{{url: 'http://pager/'}}]}}]"
        );
        let config = Config::parse(&config, Path::new("")).unwrap();

        let (mut state, errors) =
            State::from_records(world.disks[index].alert_records.lock().clone());
        assert_eq!(errors, Vec::<String>::new());
        let now = world.now_ms();
        state.resume_alerting_after_lease_takeover(&config, now);

        let region = Arc::new(Region {
            world: Arc::clone(world),
            index,
            peer: Peer {
                node: 1,
                incarnation: now.unsigned_abs(),
                live_since: now,
            },
            changes: watch::channel(0).0,
            config,
            state: Mutex::new(state),
            standby: Mutex::default(),
            polled_at: Mutex::default(),
        });
        *region.simulated_disk().running.lock() = Arc::downgrade(&region);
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

        let scope = if world.is_partial {
            RuleScope::Partial
        } else {
            RuleScope::Global
        };
        let defaults = Defaults {
            interval: 30 * SECOND,
            query_offset: 0,
        };
        let group = load_rule_groups_from_text("rules", RULES, defaults, &Default::default())
            .unwrap()
            .remove(0)
            .with_region_scope(scope);

        manager
            .replace_running_rule_groups(vec![group.clone()], TemplateEnvironment::default())
            .await;
        let mut tasks = JoinSet::new();
        tasks.spawn(this().run_alert_dispatch_loop());
        tasks.spawn(this().poll_other_region_alerting_state(Arc::clone(&manager), group));
        Self {
            manager,
            _tasks: tasks,
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.manager.kill_for_tests();
        self.manager.shared_state_for_tests().shutdown.cancel();
    }
}

impl Region {
    fn simulated_disk(&self) -> &Disk {
        &self.world.disks[self.index]
    }

    async fn run_alert_dispatch_loop(self: Arc<Self>) {
        let mut quorum = QuorumSpan::default();
        // Offsets each region's dispatcher loop, so that two regions never act in the same
        // millisecond.
        sleep_ms(100 + 300 * self.index as i64).await;
        loop {
            self.flush_notifications(&mut quorum);
            sleep_ms(SECOND).await;
        }
    }

    fn flush_notifications(&self, quorum: &mut QuorumSpan) {
        let mut state = self.state.lock();
        let now = self.world.now_ms();
        quorum.record_quorum_at(now);
        state.expire_alerts(&self.config, *quorum, now);
        state.set_standby_delay_and_region_status(&self.standby.lock());

        for notification in state.flush_due_alert_groups(&self.config, now) {
            let describe = |alert: &alert::Alert| {
                let label = |name| alert.labels.get(name).unwrap();
                (
                    label("alertname").to_owned(),
                    label("service").parse().unwrap(),
                    !alert.is_resolved(now),
                )
            };
            self.world.received.lock().push(ReceivedNotification {
                at: now - EPOCH,
                sender: self.index,
                polled_at: *self.polled_at.lock(),
                group: notification.key.group.clone(),
                reason: notification.reason,
                alerts: notification.alerts.iter().map(describe).collect(),
            });
            state.finish_notification(&notification, true);
        }
        if (now - EPOCH) % MINUTE < SECOND {
            state.remove_expired_alerting_records(now);
        }

        let mut records = self.simulated_disk().alert_records.lock();
        for (key, value) in state.take_changed_records() {
            match value {
                Some(value) => records.insert(key, value),
                None => records.remove(&key),
            };
        }
    }

    async fn poll_other_region_alerting_state(
        self: Arc<Self>,
        manager: Arc<Manager>,
        group: Group,
    ) {
        let world = &self.world;
        let other = 1 - self.index;
        let names: BTreeSet<String> = group.rules.iter().map(|rule| rule.name.clone()).collect();
        sleep_ms(200 + 300 * self.index as i64).await;
        loop {
            sleep_ms(2 * SECOND).await;

            let failure =
                world.delay_until_cross_region_request_fails(self.index, other, world.elapsed_ms());
            let peer = world.disks[other]
                .running
                .lock()
                .upgrade()
                .filter(|_| failure.is_none());
            if let Some(peer) = &peer {
                let shared = peer.state.lock().global_alerting_state_to_share(
                    &names,
                    |_| true,
                    world.now_ms(),
                );
                self.state
                    .lock()
                    .merge_peer_state(REGIONS[other], &shared, world.now_ms());
                *self.polled_at.lock() = world.elapsed_ms();
            }
            let peer = peer.map(|peer| (REGIONS[other], peer.standby.lock().is_catching_up));
            sleep_ms(failure.unwrap_or(0).min(5 * SECOND)).await;

            let is_catching_up = !manager
                .was_rule_group_evaluated_since(&group, self.peer.live_since)
                .unwrap();
            let mut standby = self.standby.lock();
            *standby = standby.rank_among_polled_regions(
                Some(REGIONS[self.index]),
                is_catching_up,
                peer.into_iter(),
            );
            standby.unreachable = Arc::new(
                peer.is_none()
                    .then(|| REGIONS[other].to_owned())
                    .into_iter()
                    .collect(),
            );
        }
    }

    async fn simulate_cross_region_query(&self, expr: &str, time: i64) -> RegionalResult {
        let world = &self.world;
        let mut coverage = Coverage {
            regions: REGIONS.map(str::to_owned).into(),
            ..Coverage::default()
        };
        coverage.own_region = Some(REGIONS[self.index].to_owned());
        coverage.past_outages =
            world.region_outages_seen_by_health_probes(self.index, self.peer.live_since - EPOCH);

        // The region `za` does not report its wait.
        let us_or_eu = 1 - self.index;
        let now = world.elapsed_ms();
        let is_reachable = world
            .delay_until_cross_region_request_fails(self.index, us_or_eu, now)
            .is_none();
        if is_reachable && world.newest_delivered_sample_time_in_region(us_or_eu, now) == now {
            let report = (world.now_ms(), crate::RecoveryPhase::Complete);
            (coverage.recoveries).insert(REGIONS[us_or_eu].to_owned(), report);
        }

        let is_named = |region: &usize| expr.contains(&format!("\"{}\"", REGIONS[*region]));
        let names_region = (0..3).any(|region| is_named(&region));
        let mut readable = Vec::new();
        let mut latency_ms = 5;
        for region in (0..3)
            .map(|offset| (self.index + offset) % 3)
            .filter(|region| !names_region || is_named(region))
        {
            match world.delay_until_cross_region_request_fails(
                self.index,
                region,
                world.elapsed_ms(),
            ) {
                Some(timeout) => {
                    coverage.unavailable.insert(REGIONS[region].to_owned());
                    latency_ms = latency_ms.max(timeout);
                }
                None => readable.push(region),
            }
        }
        coverage.missing = coverage.unavailable.clone();

        let source = match (expr.contains("global:errors"), names_region) {
            (true, _) => world.merged_errors_recording_rule_series(&readable, time, &mut coverage),
            (false, true) => world.simulated_errors_series(&readable, EPOCH, time, &mut coverage),
            (false, false) => {
                world.simulated_errors_series(&readable, time - MINUTE, time, &mut coverage)
            }
        };
        sleep_ms(latency_ms).await;
        (
            Ok(Promql
                .evaluate_instant(&source, expr, time, MINUTE)
                .unwrap()),
            coverage,
        )
    }
}

impl Queries for Region {
    fn instant_query_over_regions<'a>(
        &'a self,
        _: &'a TenantId,
        expr: &'a str,
        time: i64,
        _: &'a crate::RegionFilter<'a>,
    ) -> BoxFuture<'a, RegionalResult> {
        Box::pin(self.simulate_cross_region_query(expr, time))
    }

    fn instant_query<'a>(
        &'a self,
        _: &'a TenantId,
        _: &'a str,
        _: i64,
        _: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Sample>, Failure>> {
        unreachable!("no template has a query")
    }

    fn scan_series<'a>(
        &'a self,
        _: &'a TenantId,
        _: Vec<Vec<Matcher>>,
        _: TimeRange,
        _: SeriesVisitor,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async { Ok(()) })
    }

    fn query_last_sample_per_series<'a>(
        &'a self,
        _: &'a TenantId,
        matchers: Vec<Matcher>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Vec<LastSample>, Failure>> {
        let is_wanted = |labels: &Labels| {
            matchers
                .iter()
                .all(|matcher| matcher.matches(labels.get(matcher.name()).unwrap_or_default()))
        };
        let found = self
            .simulated_disk()
            .read_series(is_wanted, range.after + 1..range.until + 1);
        let last = |series: SeriesData| {
            (
                series.labels,
                *series.timestamps.last().unwrap(),
                *series.values.last().unwrap(),
            )
        };
        Box::pin(async move { Ok(found.into_iter().map(last).collect()) })
    }
}

impl SampleSink for Region {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        let mut series = self.simulated_disk().series.lock();
        for (position, (labels, at, value)) in
            RecordingSink::float_samples(&batch).into_iter().enumerate()
        {
            let start = batch.starts.get(position).copied().unwrap_or(0);
            series
                .entry(labels)
                .or_default()
                .entry(at)
                .or_insert((value, start));
        }
        Box::pin(async { Ok(WriteReport::default()) })
    }
}

impl AlertSink for Region {
    fn send_alerts(&self, outgoing: Vec<OutgoingAlert>) -> BoxFuture<'_, ()> {
        let alerts = outgoing.into_iter().map(|alert| alert::Alert {
            labels: alert.labels,
            annotations: alert.annotations,
            starts_at: alert.starts_at,
            ends_at: alert.ends_at,
            updated_at: alert.evaluated_at,
            timeout: false,
            is_from_rule: true,
            generator_url: String::new(),
            expiry: if alert.ends_at > alert.evaluated_at {
                Expiry::Held
            } else {
                Expiry::Unknown
            },
            owner: None,
            evidence: alert.evidence.map(
                |crate::Evidence {
                     at,
                     regions,
                     missing,
                     is_current,
                     ..
                 }| {
                    Box::new(alert::Evidence {
                        at,
                        regions,
                        missing,
                        is_current,
                    })
                },
            ),
        });
        self.state
            .lock()
            .insert_alerts(&self.config, alerts.collect(), self.world.now_ms());
        Box::pin(async {})
    }
}

impl CoordinationStore for Region {
    fn local_peer(&self) -> Peer {
        self.peer
    }

    fn live_peers(&self) -> Vec<Peer> {
        vec![self.peer]
    }

    fn records(&self) -> &dyn KeyValueStore {
        &self.simulated_disk().rule_records
    }

    fn watch_changes(&self) -> watch::Receiver<u64> {
        // The records outlive a restart of the region, and must notify its current run.
        let changes = self.changes.clone();
        let records = &self.simulated_disk().rule_records;
        records.on_change(move || changes.send_modify(|count| *count += 1));
        self.changes.subscribe()
    }

    fn outages_since<'a>(&'a self, _: &'a TenantId, since: i64) -> BoxFuture<'a, Vec<Outage>> {
        let now = self.world.elapsed_ms();
        let outages = self
            .world
            .faults
            .iter()
            .filter_map(|(time, fault)| match *fault {
                Fault::Down { region, backlog } if region == self.index && time.end <= now => {
                    Some(Outage {
                        waits_until: EPOCH + time.end + backlog,
                        ..Outage::new(
                            OutageCause::Storage,
                            EPOCH + time.start,
                            Some(EPOCH + time.end),
                        )
                    })
                }
                _ => None,
            });
        let outages = Vec::from_iter(outages.filter(|it| it.end > Some(since)));
        Box::pin(async move { outages })
    }

    fn fetch_rule_group_statuses(&self, _: Peer) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        unreachable!("a region has one node")
    }
}
