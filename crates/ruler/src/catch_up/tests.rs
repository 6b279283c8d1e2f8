//! Tests of recoveries that the simulation of pages in `server` does not generate.

use std::collections::BTreeSet;

use model::METRIC_NAME;

use super::*;

const SCRAPE: i64 = 15_000;
const MINUTE: i64 = 60_000;
/// Each instance is a job of its own, and serves one request a second. The instance `a` is broken.
const RULES: &str = "
groups:
- name: alerts
  interval: 30s
  rules:
  - {alert: Watchdog, expr: vector(1)}
  - {alert: Broken, expr: broken == 1, for: 3m, annotations: {value: '{{ $value }}'}}
  - {alert: Busy, expr: 'sum(rate(requests[5m])) > 1.8'}
  - {alert: RecordedBusy, expr: 'total > 1.8'}
  - {alert: Down, expr: up == 0}
  - {alert: Absent, expr: 'absent(up{instance=\"a\"})'}
  - {alert: Low, expr: 'sum(rate(requests[5m])) < 1.8'}
  - {alert: RecordedLow, expr: 'sum(per_instance) < 1.8 or absent(total)'}
  - {record: total, expr: sum(per_instance)}
- name: records
  interval: 1m
  rules:
  - {record: per_instance, expr: 'rate(requests[5m])'}
  - {record: doubled, expr: 2 * total}
";

/// A node with the rules above, and a sender for each instance.
struct Installation {
    world: Arc<World>,
    node: Arc<Manager>,
    rules: &'static str,
    /// The time of the last delivered scrape of each instance.
    delivered: BTreeMap<&'static str, i64>,
    down: Option<&'static str>,
}

impl Installation {
    async fn start() -> Self {
        Self::start_with_rules(RULES, "Broken Busy RecordedBusy Watchdog").await
    }

    async fn start_with_rules(rules: &'static str, firing: &str) -> Self {
        let world = World::new();
        *world.resend_delay.lock() = MINUTE;
        let mut this = Self {
            node: world.start_node(0, 1, rules).await,
            rules,
            world,
            delivered: [("a", START - 10 * MINUTE), ("b", START - 10 * MINUTE)].into(),
            down: None,
        };
        // An alert on the recorded series fires before they exist, and is resent as resolved for long.
        this.run(20, &["a", "b"]).await;
        assert_eq!(this.sent(true), firing);
        this.world.sent_alerts.lock().clear();
        this
    }

    fn now(&self) -> i64 {
        self.world.clock.now_ms()
    }

    fn push(&self, instance: &str, at: i64, values: [f64; 3]) {
        for (name, value) in ["up", "broken", "requests"].into_iter().zip(values) {
            let labels = [
                (METRIC_NAME, name),
                ("job", instance),
                ("instance", instance),
            ];
            (self.world.data.lock()).push(&Labels::from_pairs(labels).unwrap(), at, value);
        }
    }

    fn deliver(&mut self, instance: &'static str, until: i64) {
        let mut at = self.delivered[instance];
        while at + SCRAPE <= until {
            at += SCRAPE;
            let (up, broken) = (self.down != Some(instance), instance == "a");
            self.push(instance, at, [up.into(), broken.into(), at as f64 / 1000.0]);
        }
        self.delivered.insert(instance, at);
    }

    /// Lets `minutes` pass, in which only `senders` deliver.
    async fn run(&mut self, minutes: i64, senders: &[&'static str]) {
        for _ in 0..minutes * MINUTE / SCRAPE {
            for sender in senders {
                self.deliver(sender, self.now());
            }
            sleep(SECOND * 15).await;
        }
    }

    fn begin_outage(&self, cause: OutageCause, minutes: i64) -> Range<i64> {
        let period = self.now()..self.now() + minutes * MINUTE;
        *self.world.scrape_interval.lock() = (cause != OutageCause::Storage).then_some(SCRAPE);
        (*self.world.outage.lock(), *self.world.outage_cause.lock()) = (period.clone(), cause);
        period
    }

    async fn restart(&mut self, minutes: u32) {
        self.node = (self
            .world
            .restart_node(&self.node, SECOND * 60 * minutes, self.rules))
        .await;
    }

    /// Returns the names of the alerts that were sent as firing in the last two minutes, or else
    /// those that were ever sent as resolved.
    fn sent(&self, is_firing: bool) -> String {
        let sent = self.world.sent_alerts.lock();
        let matching = sent
            .iter()
            .filter(|(at, alert)| match alert.ends_at > alert.evaluated_at {
                true => is_firing && *at > self.now() - 2 * MINUTE,
                false => !is_firing,
            });
        let names = matching.map(|(_, alert)| alert.labels.get("alertname").unwrap());
        Vec::from_iter(BTreeSet::from_iter(names)).join(" ")
    }

    #[track_caller]
    fn assert_alerts(&self, firing: &str, resolved: &str) {
        assert_eq!([self.sent(true), self.sent(false)], [firing, resolved]);
    }

    fn recorded(&self, name: &str, period: &Range<i64>) -> Vec<f64> {
        let range = TimeRange {
            after: period.start,
            until: period.end,
        };
        let series = self
            .world
            .select(vec![Matcher::equal(METRIC_NAME, name)], range);
        let values = series.into_iter().flat_map(|series| series.values);
        values
            .filter(|value| !value.is_nan())
            .map(|value| (value * 10.0).round() / 10.0)
            .collect()
    }

    #[track_caller]
    fn assert_recovered(&self) {
        let mut keys = Vec::from_iter(self.world.table.entries().keys().cloned());
        keys.retain(|key| key.starts_with("recovery/"));
        assert_eq!(keys, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn groups_that_read_each_other_fill_their_gap_in_order_before_their_postponed_evaluations() {
    for is_stopped in [false, true] {
        let mut it = Installation::start().await;
        let outage = it.begin_outage(OutageCause::Storage, 20);
        *it.world.wait.lock() = 6 * MINUTE;
        let resolved = if is_stopped { "" } else { "Watchdog" };
        if is_stopped {
            it.restart(20).await;
        } else {
            it.run(20, &[]).await;
            it.assert_alerts("Broken Busy RecordedBusy", resolved);
        }

        it.down = Some("b");
        it.run(2, &["b"]).await;
        it.restart(0).await;
        it.run(3, &["b"]).await;
        it.assert_alerts("Broken Busy RecordedBusy Watchdog", resolved);
        let rule = it.node.local_group_views().remove(0).rules.remove(1);
        let alert = &rule.alerting.unwrap().alerts[0];
        let until = format_time(outage.end + 6 * MINUTE);
        assert!(
            rule.held
                .contains(&format!("wait for senders until {until}")),
            "{}",
            rule.held
        );
        assert_eq!(alert.annotations.get("value"), Some("1"));
        assert_eq!(it.recorded("total", &outage), [0.0; 0]);

        it.run(2, &["a", "b"]).await;
        it.assert_alerts("Broken Busy Down RecordedBusy Watchdog", resolved);
        it.run(20, &["a", "b"]).await;
        let period = outage.start..outage.start + 45 * MINUTE;
        assert_eq!(it.recorded("per_instance", &period), [1.0; 90]);
        assert_eq!(it.recorded("total", &period), [2.0; 90]);
        assert_eq!(it.recorded("doubled", &period), [4.0; 45]);
        it.assert_recovered();
    }
}

#[tokio::test(start_paused = true)]
async fn readers_never_find_a_series_that_has_ended_with_the_gap() {
    // Each evaluation ends the series of the one before.
    let one_group = "groups: [{name: g, interval: 30s, rules: [
        {record: newest, expr: 'count_values(\"t\", vector(time()))'},
        {record: total, expr: count(newest)}]}]";
    let two_groups = "groups: [
        {name: g, interval: 30s, rules: [{record: newest, expr: 'count_values(\"t\", vector(time()))'}]},
        {name: h, interval: 30s, rules: [{record: total, expr: count(newest)}]}]";
    for rules in [one_group, two_groups] {
        let mut it = Installation::start_with_rules(rules, "").await;
        let outage = it.begin_outage(OutageCause::Storage, 10);
        *it.world.wait.lock() = 2 * MINUTE;
        it.run(20, &["a", "b"]).await;
        let period = outage.start..outage.end + 5 * MINUTE;
        assert_eq!(it.recorded("total", &period), [1.0; 30], "{rules}");
        it.assert_recovered();
    }
}

#[tokio::test(start_paused = true)]
async fn an_incident_that_ends_during_the_wait_is_in_alerts_and_pages_nobody() {
    let rules = "groups: [{name: g, interval: 30s, rules: [{alert: Down, expr: up == 0}]}]";
    for scrape_interval in [None, Some(SCRAPE)] {
        let mut it = Installation::start_with_rules(rules, "").await;
        let outage = it.begin_outage(OutageCause::Storage, 10);
        (*it.world.wait.lock(), *it.world.scrape_interval.lock()) = (4 * MINUTE, scrape_interval);
        it.run(11, &["a", "b"]).await;
        it.down = Some("b");
        it.run(2, &["a", "b"]).await;
        it.down = None;
        it.run(2, &["a", "b"]).await;
        assert_eq!(it.sent(true), "");
        assert_eq!(it.recorded("ALERTS", &(outage.start..it.now())), [1.0; 4]);
    }
}

#[tokio::test(start_paused = true)]
async fn alerts_outlast_dead_scrapers_and_a_restart_while_those_of_senders_work() {
    let mut it = Installation::start().await;
    let outage = it.begin_outage(OutageCause::Scraping, 90);
    it.run(80, &["b"]).await;
    it.restart(0).await;
    it.down = Some("b");
    it.run(10, &["b"]).await;
    it.assert_alerts("Broken Busy Down RecordedBusy", "Watchdog");
    assert!(
        it.recorded("per_instance", &outage).len() >= 85,
        "the remote sender is not held"
    );

    it.delivered.insert("a", it.now());
    it.run(20, &["a", "b"]).await;
    assert_eq!(it.sent(true), "Broken Busy Down RecordedBusy Watchdog");
    assert!(!it.sent(false).contains("Broken"));
    assert_eq!(
        it.recorded("total", &outage),
        [0.0; 0],
        "a sum without one job"
    );
    assert!(it.node.shared_state_for_tests().metrics.unfilled.get() >= 180);
    it.assert_recovered();
}

#[tokio::test(start_paused = true)]
async fn a_restored_group_has_not_caught_up_while_it_holds_an_alert() {
    let rules = "groups: [{name: g, interval: 30s, rules: [{alert: Absent, expr: absent(up)},
        {alert: Busy, expr: 'sum(rate(requests[5m])) > 1.8'}]}]";
    let mut it = Installation::start_with_rules(rules, "Busy").await;
    it.begin_outage(OutageCause::Restore, 65);
    it.restart(60).await;
    it.run(5, &[]).await;
    let group = it.node.running_groups_for_tests()[0].group.id_hash();
    let resumed_at = it.now();
    it.delivered = [("a", resumed_at), ("b", resumed_at)].into();

    it.run(3, &["a", "b"]).await;
    assert!(!crate::has_group_caught_up(
        &it.world.table,
        group,
        resumed_at
    ));
    it.run(3, &["a", "b"]).await;
    assert!(crate::has_group_caught_up(
        &it.world.table,
        group,
        resumed_at
    ));
    it.assert_alerts("Busy", "");
}

#[tokio::test(start_paused = true)]
async fn only_a_confirmed_alert_is_updated_with_a_time_after_a_restore() {
    let rules = "groups: [{name: g, interval: 30s, rules: [{alert: Down, expr: up == 0},
        {alert: Broken, expr: broken == 1}]}]";
    let mut it = Installation::start_with_rules(rules, "Broken").await;
    it.down = Some("b");
    it.run(2, &["a", "b"]).await;
    let outage = it.begin_outage(OutageCause::Restore, 3);
    it.restart(1).await;
    it.run(2, &[]).await;
    it.down = None;
    it.run(3, &["a", "b"]).await;

    it.assert_alerts("Broken Down", "");
    let sent = it.world.sent_alerts.lock();
    let current = (sent.iter()).filter(|(_, alert)| alert.evaluated_at > outage.end + SCRAPE);
    let names = current.map(|(_, alert)| alert.labels.get("alertname").unwrap());
    assert_eq!(BTreeSet::from_iter(names), ["Broken"].into());
}

#[tokio::test(start_paused = true)]
async fn without_an_outage_a_dead_sender_resolves_and_starts_alerts_as_in_prometheus() {
    let mut it = Installation::start().await;
    it.run(8, &["b"]).await;
    it.assert_alerts(
        "Absent Low RecordedLow Watchdog",
        "Broken Busy RecordedBusy",
    );
    it.assert_recovered();
}

#[tokio::test(start_paused = true)]
async fn evaluations_that_a_slow_recovery_skips_are_filled() {
    let rules = "groups: [{name: g, interval: 30s, rules: [{record: total, expr: sum(up)}]}]";
    let mut it = Installation::start_with_rules(rules, "").await;
    let outage = it.begin_outage(OutageCause::Storage, 5);
    *it.world.wait.lock() = MINUTE;
    it.run(5, &[]).await;
    *it.world.query_latency.lock() = SECOND * 50;
    it.run(10, &["a", "b"]).await;
    *it.world.query_latency.lock() = Duration::ZERO;
    it.run(5, &["a", "b"]).await;

    let period = outage.start..outage.end + 5 * MINUTE;
    assert_eq!(it.recorded("total", &period), [2.0; 20]);
    it.assert_recovered();
}

#[tokio::test(start_paused = true)]
async fn the_last_six_hours_without_a_rule_node_are_filled() {
    let mut it = Installation::start().await;
    let gap = it.now()..it.now() + 420 * MINUTE;
    it.restart(420).await;
    it.run(15, &["a", "b"]).await;

    it.assert_alerts("Broken Busy RecordedBusy Watchdog", "");
    let filled = it.recorded("doubled", &gap);
    assert!(
        (350..=360).contains(&filled.len()) && filled.iter().all(|value| *value == 4.0),
        "{filled:?}"
    );
    assert!(it.node.shared_state_for_tests().metrics.unfilled.get() >= 60);
    it.assert_recovered();
}

#[tokio::test(start_paused = true)]
async fn an_alert_is_held_until_the_first_scrape_is_older_than_the_query_offset() {
    let rules = "groups: [{name: g, interval: 15s, query_offset: 1m, rules: [{alert: Broken, expr: broken == 1},
        {alert: Absent, expr: absent(up)}]}]";
    for cause in [OutageCause::Scraping, OutageCause::Storage] {
        let mut it = Installation::start_with_rules(rules, "Broken").await;
        it.begin_outage(cause, 20);
        *it.world.scrape_interval.lock() = Some(SCRAPE);
        it.run(20, &[]).await;
        it.delivered = [("a", it.now() - SCRAPE), ("b", it.now() - SCRAPE)].into();
        it.run(5, &["a", "b"]).await;
        it.assert_alerts("Broken", "");
        it.assert_recovered();
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_outage_skips_only_the_evaluations_that_a_query_offset_points_at_it() {
    let rules = "groups: [{name: g, interval: 30s, query_offset: 5m, rules: [{alert: Down, expr: up == 0}]}]";
    let mut it = Installation::start_with_rules(rules, "").await;
    it.down = Some("b");
    it.run(2, &["a", "b"]).await;
    it.begin_outage(OutageCause::Storage, 1);
    *it.world.scrape_interval.lock() = Some(SCRAPE);
    it.run(4, &["a", "b"]).await;
    it.assert_alerts("Down", "");
}

#[tokio::test(start_paused = true)]
async fn an_incident_that_a_query_offset_has_not_reached_before_a_stop_is_evaluated() {
    let rules = "groups: [{name: g, interval: 30s, query_offset: 5m, rules: [{alert: Down, expr: up == 0}]}]";
    let mut it = Installation::start_with_rules(rules, "").await;
    let start = it.now();
    it.down = Some("b");
    it.run(2, &["a", "b"]).await;
    it.down = None;
    it.run(1, &["a", "b"]).await;
    it.begin_outage(OutageCause::Storage, 10);
    *it.world.scrape_interval.lock() = Some(SCRAPE);
    it.restart(10).await;
    it.run(1, &["a", "b"]).await;
    assert_eq!(it.recorded("ALERTS", &(start..it.now())), [1.0; 4]);
    assert_eq!(it.sent(true), "");
}

#[tokio::test(start_paused = true)]
async fn a_rare_evaluation_is_not_skipped_for_the_first_scrape() {
    let rules = "groups: [{name: g, interval: 10m, rules: [{alert: Down, expr: up == 0}]}]";
    let mut it = Installation::start_with_rules(rules, "").await;
    let group = &it.node.running_groups_for_tests()[0].group;
    let due = group.eval_time_at_or_before(it.now()) + 10 * MINUTE;
    *it.world.outage.lock() = due - MINUTE..due - 1000;
    *it.world.scrape_interval.lock() = Some(SCRAPE);
    it.down = Some("b");
    it.deliver("b", due - MINUTE);
    sleep(Duration::from_millis(
        (due + 5000 - it.now()).unsigned_abs(),
    ))
    .await;
    it.assert_alerts("Down", "");
}

#[tokio::test(start_paused = true)]
async fn an_alert_that_resolves_first_after_a_long_stop_is_pending_when_it_returns() {
    let rules =
        "groups: [{name: g, interval: 30s, rules: [{alert: Down, expr: up == 0, for: 3m}]}]";
    let mut it = Installation::start_with_rules(rules, "").await;
    it.down = Some("b");
    it.run(4, &["b"]).await;
    it.assert_alerts("Down", "");
    it.restart(10).await;
    let deadline = it.now() + MINUTE;
    while it.sent(false).is_empty() {
        assert!(it.now() < deadline, "the alert does not resolve");
        sleep(SECOND).await;
    }
    it.world.sent_alerts.lock().clear();
    it.deliver("b", it.now());
    it.run(2, &["b"]).await;
    assert_eq!(it.sent(true), "");
    it.run(2, &["b"]).await;
    assert_eq!(it.sent(true), "Down");
}

#[tokio::test(start_paused = true)]
async fn a_backlog_that_arrives_before_the_scrapers_are_seen_changes_no_alert() {
    let rules = "groups: [{name: g, interval: 15s, rules: [{alert: Few, expr: sum(up) < 2},
        {alert: Busy, expr: 'sum(rate(requests[5m])) > 1.8'}]}]";
    let mut it = Installation::start_with_rules(rules, "Busy").await;
    let outage = it.begin_outage(OutageCause::Scraping, 60);
    it.run(10, &[]).await;
    it.deliver("a", it.now());
    it.deliver("b", outage.start + MINUTE);
    sleep(SECOND * 25).await;
    it.assert_alerts("Busy", "");

    // Senders whose samples have a gap are held no longer than that.
    it.run(1, &["a"]).await;
    assert_eq!(it.sent(false), "Busy");
    assert!(it.sent(true).contains("Few"));
}

#[tokio::test(start_paused = true)]
async fn a_sender_that_returns_while_scrapers_are_out_is_no_longer_held() {
    let rules = "groups: [{name: g, interval: 30s, rules: [{alert: Down, expr: up == 0}]}]";
    let mut it = Installation::start_with_rules(rules, "").await;
    it.begin_outage(OutageCause::Scraping, 60);
    it.run(10, &[]).await;
    (it.down, it.delivered) = (Some("b"), [("b", it.now())].into());
    it.run(2, &["b"]).await;
    it.assert_alerts("Down", "");
}

#[tokio::test(start_paused = true)]
async fn a_held_alert_that_has_expired_is_not_renewed_by_the_next_owner() {
    let rules = "groups: [{name: g, interval: 30s, rules: [{alert: Down, expr: up == 0}]}]";
    let mut it = Installation::start_with_rules(rules, "").await;
    it.down = Some("b");
    it.run(2, &["b"]).await;
    it.begin_outage(OutageCause::Storage, 10);
    *it.world.scrape_interval.lock() = Some(SCRAPE);
    it.restart(10).await;
    it.down = None;
    it.run(2, &["b"]).await;

    it.restart(0).await;
    it.world.sent_alerts.lock().clear();
    it.run(2, &["b"]).await;
    it.assert_alerts("Down", "");
    let sent = it.world.sent_alerts.lock();
    assert!(sent.iter().all(|(_, alert)| alert.is_renewal));
}
