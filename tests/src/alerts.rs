//! Alerts that fire and resolve on schedule in a cluster under faults, and the check of their
//! notifications.
//!
//! Each alert is active for most of each minute, as a function of time alone. This determines the
//! evaluation times that must have samples (I22), when each alert fires and resolves on any node
//! (I23), and the receivers that must be notified, once (I24).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use model::time::parse_rfc3339;
use serde_json::Value;
use tempfile::TempDir;
use testkit::http::{Client, percent_encode};

use crate::receivers::{Received, Receivers};

/// The number of alerts. Each has its own rule group, so that every node evaluates some.
const ALERT_COUNT: i64 = 6;
/// The evaluation interval of the rule groups.
const INTERVAL_MS: i64 = 5_000;
/// The period of the test alerts' schedule. Each alert becomes active once per period.
const PERIOD_MS: i64 = 60_000;
/// How long the expression of an alert is true in each period.
const ACTIVE_MS: i64 = 45_000;
/// The `for` duration of the alerts.
const FOR_MS: i64 = 15_000;
/// The maximum delay of an alert's state change: two evaluation intervals.
const MAX_DELAY_MS: i64 = 2 * INTERVAL_MS;
/// The time in ms within which a sent notification is recorded in the notification log, even on a
/// busy machine.
const LOG_DELAY_MS: i64 = 3_000;
/// The path of the webhook that receives the notifications.
pub const PATH: &str = "/team";

/// The scheduled test alerts of a cluster, with their configuration files and their receiver.
pub struct Alerts {
    /// The mock receiver that records the notifications.
    pub receivers: Receivers,
    dir: TempDir,
    /// When the rules of the test alerts were created, in Unix milliseconds.
    created_ms: i64,
    /// Periods in which the cluster was unavailable, in Unix milliseconds. No rules were evaluated
    /// then, and `for` durations were paused.
    outages: Vec<(i64, i64)>,
    /// The periods in which faults affected nodes. A notification sent just before such a period
    /// may be repeated.
    node_faults: Vec<(i64, i64)>,
}

/// Statistics of the notifications that were checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NotificationStats {
    /// The number of firing and resolved transitions that were notified.
    pub notified: u64,
    /// The number of transitions that were notified more than once, with the same idempotency key.
    pub repeated: u64,
    /// The longest time from the evaluation that caused a transition to its notification.
    pub max_delay_ms: i64,
}

/// One cycle of a scheduled test alert, starting when the alert becomes active.
#[derive(Clone, Copy, Debug)]
struct Episode {
    alert: i64,
    /// When the alert's expression became true, in Unix milliseconds.
    begin: i64,
}

impl Episode {
    /// Returns the cycle of `alert` that contains `time`: the last one that began at or before it.
    fn alert_cycle_containing_time(alert: i64, time: i64) -> Self {
        Self {
            alert,
            begin: time - (time + alert * PERIOD_MS / ALERT_COUNT).rem_euclid(PERIOD_MS),
        }
    }

    fn next(self) -> Self {
        Self {
            begin: self.begin + PERIOD_MS,
            ..self
        }
    }
}

impl Alerts {
    /// Writes the rule file and the Alertmanager configuration, and starts the mock receiver.
    ///
    /// # Errors
    /// No port is free, or the files cannot be written.
    pub fn new() -> Result<Self> {
        let alerts = Self {
            receivers: Receivers::start()?,
            dir: tempfile::tempdir()?,
            created_ms: SystemClock::new().now_ms(),
            outages: Vec::new(),
            node_faults: Vec::new(),
        };

        let mut rules = String::from("groups:\n");
        for n in 0..ALERT_COUNT {
            // Each alerting rule reads the output of the recording rule that precedes it in its
            // group.
            write!(
                rules,
                "- name: plan{n}
  interval: {INTERVAL_MS}ms
  rules:
  - {{record: plan, expr: 'vector((time() + {}) % {})', labels: {{n: '{n}'}}}}
  - {{alert: Plan{n}, expr: 'plan{{n=\"{n}\"}} < {}', for: {FOR_MS}ms}}
",
                n * PERIOD_MS / ALERT_COUNT / 1000,
                PERIOD_MS / 1000,
                ACTIVE_MS / 1000,
            )?;
        }

        std::fs::write(alerts.dir.path().join("rules.yml"), rules)?;
        alerts.set_webhook_scheme("http")?;
        Ok(alerts)
    }

    /// Writes the Alertmanager configuration with `scheme` in the webhook URL, for the next reload.
    /// The mock receiver only supports `http`.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn set_webhook_scheme(&self, scheme: &str) -> Result<()> {
        let text = format!(
            "route: {{receiver: team, group_by: [alertname], group_wait: 0s, group_interval: 1s}}
receivers: [{{name: team, webhook_configs: [{{url: '{scheme}://{}{PATH}'}}]}}]
",
            self.receivers.address
        );
        Ok(std::fs::write(
            self.dir.path().join("alertmanager.yml"),
            text,
        )?)
    }

    /// Returns the part of a node's configuration file that loads these alerts.
    pub fn node_config(&self) -> String {
        let file = |name: &str| self.dir.path().join(name).display().to_string();
        format!(
            "rule_files: ['{}']\nisobar: {{alertmanager_file: '{}'}}\n",
            file("rules.yml"),
            file("alertmanager.yml")
        )
    }

    /// Returns a node configuration that differs from [`Alerts::node_config`] in tenancy, rule
    /// files and receivers. It spells the path of these alerts' rule file differently, but
    /// evaluates and routes them in the same way.
    ///
    /// # Errors
    /// Its files cannot be written.
    pub fn write_alternative_node_config(&self) -> Result<String> {
        let file = |name: &str| self.dir.path().join(name);
        let receivers = std::fs::read_to_string(file("alertmanager.yml"))?;
        std::fs::write(
            file("changed.yml"),
            receivers.replace("receivers: [", "receivers: [{name: new}, "),
        )?;
        std::fs::write(
            file("more.yml"),
            "groups: [{name: more, rules: [{record: more, expr: vector(1)}]}]",
        )?;

        let [rules, more, changed] =
            ["./rules.yml", "more.yml", "changed.yml"].map(|name| file(name).display().to_string());
        Ok(format!(
            "rule_files: ['{rules}', '{more}']\nisobar: {{alertmanager_file: '{changed}', tenancy: {{enabled: true}}}}\n"
        ))
    }

    /// Returns the time, in Unix milliseconds, from which there are enough notifications to check:
    /// every alert has fired in a cycle that was observed from its start, and some alert has fired
    /// since the last outage.
    pub fn earliest_notification_check_time_ms(&self) -> i64 {
        let after_outages = self
            .outages
            .iter()
            .map(|(_, end)| end + INTERVAL_MS + PERIOD_MS / ALERT_COUNT);
        after_outages.fold(self.created_ms + PERIOD_MS, i64::max) + FOR_MS + 2 * MAX_DELAY_MS
    }

    /// Records that a fault affected nodes from `from` to `to`, in Unix milliseconds. `is_outage`
    /// means that the cluster was unavailable for part of that time.
    pub fn record_fault(&mut self, from: i64, to: i64, is_outage: bool) {
        self.node_faults.push((from, to));
        if is_outage {
            self.outages.push((from, to));
        }
    }

    /// Checks the rule results on the node at `address` and the received notifications, up to
    /// `until` in Unix milliseconds.
    ///
    /// # Errors
    /// An invariant is violated, or an expected result has not arrived yet.
    pub fn check_rules_and_notifications(
        &self,
        address: &str,
        until: i64,
    ) -> Result<NotificationStats> {
        let received = self.receivers.notifications_at(PATH);
        let mut stats = NotificationStats::default();

        for alert in 0..ALERT_COUNT {
            let evaluations =
                query_last_hour_of_samples(address, &format!("plan{{n=\"{alert}\"}}"), until)?;
            let first_eval_time = evaluations
                .first()
                .context("I22: a group was never evaluated")?
                .0;
            self.assert_recorded_at_every_eval_time(alert, &evaluations)?;

            let firing = query_last_hour_of_samples(
                address,
                &format!("ALERTS{{alertname=\"Plan{alert}\",alertstate=\"firing\"}}"),
                until,
            )?;
            let firing: BTreeSet<i64> = firing.into_iter().map(|(time, _)| time).collect();
            let notifications: Vec<&Received> = received
                .iter()
                .filter(|notification| {
                    notification.body["groupLabels"]["alertname"] == format!("Plan{alert}")
                })
                .collect();

            // Start with the first cycle of firing and resolving that begins after the alert's
            // first evaluation; earlier cycles were not observed from their start.
            let mut episode = Episode::alert_cycle_containing_time(alert, first_eval_time).next();
            while episode.begin < until {
                if !self.overlaps_outage(episode.begin - INTERVAL_MS, episode.begin + PERIOD_MS) {
                    assert_alert_fires_on_schedule(episode, &evaluations, &firing)?;
                    self.assert_firing_and_resolved_notified_once(
                        episode,
                        &notifications,
                        until,
                        &mut stats,
                    )?;
                }
                episode = episode.next();
            }
        }

        Ok(stats)
    }

    fn overlaps_outage(&self, from: i64, to: i64) -> bool {
        self.outages
            .iter()
            .any(|(begin, end)| *begin <= to && from <= *end)
    }

    /// Checks that the recording rule stored the correct value at every evaluation time, except
    /// during outages.
    fn assert_recorded_at_every_eval_time(
        &self,
        alert: i64,
        evaluations: &[(i64, f64)],
    ) -> Result<()> {
        for (time, value) in evaluations {
            let expected =
                (time - Episode::alert_cycle_containing_time(alert, *time).begin) as f64 / 1000.0;
            ensure!(
                (value - expected).abs() < 1e-6,
                "I22: group {alert} gave {value} at {time}, not {expected}"
            );
        }

        for pair in evaluations.windows(2) {
            let from = pair[0].0;
            let to = pair[1].0;
            ensure!(
                to - from == INTERVAL_MS || self.overlaps_outage(from, to),
                "I22: group {alert} was evaluated at {from} and then at {to}"
            );
        }
        Ok(())
    }

    /// Checks that one notification was sent when the alert fired in this cycle, and one when it
    /// resolved.
    fn assert_firing_and_resolved_notified_once(
        &self,
        episode: Episode,
        notifications: &[&Received],
        until: i64,
        stats: &mut NotificationStats,
    ) -> Result<()> {
        let Episode { alert, begin } = episode;
        for (status, field, expected_ms) in [
            ("firing", "startsAt", begin + FOR_MS),
            ("resolved", "endsAt", begin + ACTIVE_MS),
        ] {
            if expected_ms + MAX_DELAY_MS > until {
                continue;
            }

            let mut by_key: BTreeMap<&str, Vec<&Received>> = BTreeMap::new();
            for notification in notifications.iter().copied().filter(|notification| {
                notification.body["status"] == status && notification.status == 200
            }) {
                let changed_ms = parse_time_ms(&notification.body["alerts"][0][field])?;
                if (expected_ms..=expected_ms + MAX_DELAY_MS).contains(&changed_ms) {
                    stats.max_delay_ms = stats
                        .max_delay_ms
                        .max(notification.received_ms - changed_ms);
                    by_key
                        .entry(notification.headers["idempotency-key"].as_str())
                        .or_default()
                        .push(notification);
                }
            }

            let notification_log = || {
                let lines = notifications.iter().map(|notification| {
                    format!(
                        "{} {} {} {}",
                        notification.received_ms,
                        notification.status,
                        notification.body["status"],
                        notification.body["alerts"][0][field]
                    )
                });
                lines.collect::<Vec<_>>().join("\n")
            };
            ensure!(
                !by_key.is_empty(),
                "I23, I24: no notification that alert {alert} is {status} since {expected_ms} or soon after; received:\n{}",
                notification_log()
            );
            ensure!(
                by_key.len() == 1,
                "I24: notifications with {} keys reported that alert {alert} is {status} since {expected_ms}:\n{}",
                by_key.len(),
                notification_log()
            );

            let deliveries = by_key.into_values().next().unwrap_or_default();
            let may_be_repeated = |first: &Received| {
                self.node_faults.iter().any(|(from, to)| {
                    *from <= first.received_ms + LOG_DELAY_MS && first.received_ms <= *to
                })
            };
            ensure!(
                deliveries.windows(2).all(|pair| may_be_repeated(pair[0])),
                "I24: a repeated notification that alert {alert} is {status} since {expected_ms}, although the first delivery had been recorded:\n{}",
                notification_log()
            );

            stats.notified += 1;
            stats.repeated += u64::from(deliveries.len() > 1);
        }
        Ok(())
    }
}

/// Checks that the `ALERTS` series shows the alert as firing from the end of its `for` duration
/// until it resolves, and at no other time.
fn assert_alert_fires_on_schedule(
    episode: Episode,
    evaluations: &[(i64, f64)],
    firing: &BTreeSet<i64>,
) -> Result<()> {
    let Episode { alert, begin } = episode;
    for (time, _) in evaluations {
        let elapsed_ms = time - begin;
        let is_firing = firing.contains(time);
        let must_fire = (FOR_MS + MAX_DELAY_MS..ACTIVE_MS).contains(&elapsed_ms);
        let may_fire = (FOR_MS..ACTIVE_MS).contains(&elapsed_ms);

        ensure!(
            !(0..PERIOD_MS).contains(&elapsed_ms) || is_firing || !must_fire,
            "I23: alert {alert} does not fire {elapsed_ms} ms after it began"
        );
        ensure!(
            !(0..PERIOD_MS).contains(&elapsed_ms) || may_fire || !is_firing,
            "I23: alert {alert} fires {elapsed_ms} ms after it began"
        );
    }
    Ok(())
}

/// Parses an RFC 3339 time of a notification into Unix milliseconds.
fn parse_time_ms(text: &Value) -> Result<i64> {
    text.as_str()
        .and_then(parse_rfc3339)
        .with_context(|| format!("a time: {text}"))
}

/// Queries the samples of a series in the hour before `until`. Timestamps are in milliseconds.
fn query_last_hour_of_samples(address: &str, series: &str, until: i64) -> Result<Vec<(i64, f64)>> {
    let query = format!("{series}[1h]");
    let path = format!(
        "/api/v1/query?query={}&time={}",
        percent_encode(&query),
        until as f64 / 1000.0
    );
    let response: Value = serde_json::from_slice(&Client::new(address).get(&path)?)?;
    ensure!(response["status"] == "success", "{query}: {response}");

    let Some(values) = response["data"]["result"][0]["values"].as_array() else {
        return Ok(Vec::new());
    };
    let parse_sample = |pair: &Value| {
        let timestamp = (pair[0].as_f64().context("a time")? * 1000.0).round() as i64;
        Ok((timestamp, pair[1].as_str().context("a value")?.parse()?))
    };
    values.iter().map(parse_sample).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_alerts_become_active_every_minute_at_different_offsets() {
        let times: BTreeSet<i64> = (0..ALERT_COUNT)
            .map(|n| Episode::alert_cycle_containing_time(n, 600_000).begin)
            .collect();
        assert_eq!(times.len(), ALERT_COUNT as usize);
        for n in 0..ALERT_COUNT {
            let episode = Episode::alert_cycle_containing_time(n, 600_000);
            assert!((540_001..=600_000).contains(&episode.begin));
            assert_eq!(
                Episode::alert_cycle_containing_time(n, episode.next().begin - 1).begin,
                episode.begin
            );
        }
    }

    #[test]
    fn alert_schedule_check_rejects_firing_at_the_wrong_times() {
        let episode = Episode {
            alert: 1,
            begin: 100_500,
        };
        let evaluations: Vec<(i64, f64)> =
            (0..30).map(|n| (101_000 + n * INTERVAL_MS, 0.0)).collect();
        let check_firing_between = |from: i64, to: i64| {
            let firing = evaluations
                .iter()
                .map(|(time, _)| *time)
                .filter(|time| (from..to).contains(&(time - 100_500)));
            assert_alert_fires_on_schedule(episode, &evaluations, &firing.collect())
        };

        assert!(
            check_firing_between(FOR_MS, ACTIVE_MS).is_ok()
                && check_firing_between(FOR_MS + INTERVAL_MS, ACTIVE_MS).is_ok()
        );
        for (from, to) in [
            (FOR_MS + 3 * INTERVAL_MS, ACTIVE_MS),
            (FOR_MS, ACTIVE_MS - INTERVAL_MS),
            (0, ACTIVE_MS),
            (FOR_MS, PERIOD_MS),
        ] {
            assert!(check_firing_between(from, to).is_err(), "{from} {to}");
        }
    }
}
