//! Alerts that fire and resolve on schedule in a cluster under faults, and the check of their notifications.
//!
//! Each alert is active for most of each minute, as a function of time alone. This determines the evaluation
//! times that must have samples (I22), when each alert fires and resolves on any node (I23), and the
//! receivers that must be notified, once (I24).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use anyhow::{Context as _, Result, ensure};
use benches::http::{Client, encoded};
use model::seam::{Clock as _, SystemClock};
use model::time::parse_rfc3339;
use serde_json::Value;
use tempfile::TempDir;

use crate::receivers::{Received, Receivers};

/// Each in a group of its own, so that every node evaluates some.
const ALERTS: i64 = 6;
/// Between two slots, ms.
const INTERVAL: i64 = 5_000;
/// Each alert comes once in so long, ms.
const PERIOD: i64 = 60_000;
/// It holds for so long, ms.
const HOLDS: i64 = 45_000;
/// Its `for`, ms.
const FOR: i64 = 15_000;
/// Alerts may be late by two intervals (I23).
const LATE: i64 = 2 * INTERVAL;
/// What became of a notification is written down within this time, ms, on machines that are busy, too.
const LOGGED: i64 = 3_000;
/// Where people are told.
pub const PATH: &str = "/team";

/// The alerts of a cluster.
pub struct Alerts {
    /// Who is told.
    pub receivers: Receivers,
    folder: TempDir,
    /// Since when there are any, ms since 1970.
    since: i64,
    /// Times in which no node was there, ms since 1970: what lies in them was not seen, and the time of `for` stood still.
    off: Vec<(i64, i64)>,
    /// Times in which something was done to nodes: what they had sent just before may come once more.
    struck: Vec<(i64, i64)>,
}

/// What was judged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Judged {
    /// Alerts that began or ended, and of which people were told.
    pub told: u64,
    /// Those that they were told twice, with the same key.
    pub twice: u64,
    /// The longest time from the slot at which it was so until they were told, ms.
    pub longest: i64,
}

/// An alert that began.
#[derive(Clone, Copy, Debug)]
struct Episode {
    alert: i64,
    /// When it began to hold, ms since 1970.
    begin: i64,
}

impl Episode {
    /// The episode of `alert` in which `time` lies, or after which it does.
    fn at(alert: i64, time: i64) -> Self {
        Self { alert, begin: time - (time + alert * PERIOD / ALERTS).rem_euclid(PERIOD) }
    }

    fn next(self) -> Self {
        Self { begin: self.begin + PERIOD, ..self }
    }
}

impl Alerts {
    /// Writes the files, and starts who is told.
    ///
    /// # Errors
    /// No port is free, or the files cannot be written.
    pub fn new() -> Result<Self> {
        let alerts = Self {
            receivers: Receivers::start()?,
            folder: tempfile::tempdir()?,
            since: SystemClock::new().now_ms(),
            off: Vec::new(),
            struck: Vec::new(),
        };
        let mut rules = String::from("groups:\n");
        for n in 0..ALERTS {
            // The alert reads what the rule before it has stored.
            write!(
                rules,
                "- name: plan{n}
  interval: {INTERVAL}ms
  rules:
  - {{record: plan, expr: 'vector((time() + {}) % {})', labels: {{n: '{n}'}}}}
  - {{alert: Plan{n}, expr: 'plan{{n=\"{n}\"}} < {}', for: {FOR}ms}}
",
                n * PERIOD / ALERTS / 1000,
                PERIOD / 1000,
                HOLDS / 1000,
            )?;
        }
        std::fs::write(alerts.folder.path().join("rules.yml"), rules)?;
        alerts.tell_by("http")?;
        Ok(alerts)
    }

    /// From the next reload on people are told by this scheme; they understand `http` only.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn tell_by(&self, scheme: &str) -> Result<()> {
        let text = format!(
            "route: {{receiver: team, group_by: [alertname], group_wait: 0s, group_interval: 1s}}
receivers: [{{name: team, webhook_configs: [{{url: '{scheme}://{}{PATH}'}}]}}]
",
            self.receivers.address
        );
        Ok(std::fs::write(self.folder.path().join("alertmanager.yml"), text)?)
    }

    /// What the configuration of each node says of them.
    pub fn config(&self) -> String {
        let file = |name: &str| self.folder.path().join(name).display().to_string();
        format!(
            "rule_files: ['{}']\nisobar: {{alertmanager_file: '{}'}}\n",
            file("rules.yml"),
            file("alertmanager.yml")
        )
    }

    /// A configuration that differs from [`Alerts::config`] in tenancy, rule files and receivers, and spells the file of these
    /// alerts differently, but treats them alike.
    ///
    /// # Errors
    /// Its files cannot be written.
    pub fn changed_config(&self) -> Result<String> {
        let file = |name: &str| self.folder.path().join(name);
        let receivers = std::fs::read_to_string(file("alertmanager.yml"))?;
        std::fs::write(file("changed.yml"), receivers.replace("receivers: [", "receivers: [{name: new}, "))?;
        std::fs::write(file("more.yml"), "groups: [{name: more, rules: [{record: more, expr: vector(1)}]}]")?;
        let [rules, more, changed] =
            ["./rules.yml", "more.yml", "changed.yml"].map(|name| file(name).display().to_string());
        Ok(format!(
            "rule_files: ['{rules}', '{more}']\nisobar: {{alertmanager_file: '{changed}', tenancy: {{enabled: true}}}}\n"
        ))
    }

    /// From when on each alert has fired once that was seen from its beginning, and some alert since the last outage, ms since 1970.
    pub fn ripe(&self) -> i64 {
        let after_outages = self.off.iter().map(|(_, end)| end + INTERVAL + PERIOD / ALERTS);
        after_outages.fold(self.since + PERIOD, i64::max) + FOR + 2 * LATE
    }

    /// Something was done to nodes from `from` to `to`, ms since 1970; with `off` none was there for some of it.
    pub fn strike(&mut self, from: i64, to: i64, off: bool) {
        self.struck.push((from, to));
        if off {
            self.off.push((from, to));
        }
    }

    /// Judges what a node shows, and what people were told, of everything up to `until`, ms since 1970.
    ///
    /// # Errors
    /// The promise that was broken, or is not kept yet.
    pub fn judge(&self, address: &str, until: i64) -> Result<Judged> {
        let got = self.receivers.got(PATH);
        let mut judged = Judged::default();
        for alert in 0..ALERTS {
            let slots = samples(address, &format!("plan{{n=\"{alert}\"}}"), until)?;
            let since = slots.first().context("I22: a group was never evaluated")?.0;
            self.judge_slots(alert, &slots)?;
            let firing = samples(
                address,
                &format!("ALERTS{{alertname=\"Plan{alert}\",alertstate=\"firing\"}}"),
                until,
            )?;
            let firing: BTreeSet<i64> = firing.into_iter().map(|(at, _)| at).collect();
            let told: Vec<&Received> = got
                .iter()
                .filter(|got| got.body["groupLabels"]["alertname"] == format!("Plan{alert}"))
                .collect();
            // Those before were not seen from their beginning.
            let mut episode = Episode::at(alert, since).next();
            while episode.begin < until {
                if !self.was_off(episode.begin - INTERVAL, episode.begin + PERIOD) {
                    judge_states(episode, &slots, &firing)?;
                    self.judge_told(episode, &told, until, &mut judged)?;
                }
                episode = episode.next();
            }
        }
        Ok(judged)
    }

    fn was_off(&self, from: i64, to: i64) -> bool {
        self.off.iter().any(|(begin, end)| *begin <= to && from <= *end)
    }

    /// Each slot has its sample, with the right value.
    fn judge_slots(&self, alert: i64, slots: &[(i64, f64)]) -> Result<()> {
        for (at, value) in slots {
            let right = (at - Episode::at(alert, *at).begin) as f64 / 1000.0;
            ensure!((value - right).abs() < 1e-6, "I22: group {alert} gave {value} at {at}, not {right}");
        }
        for pair in slots.windows(2) {
            let (from, to) = (pair[0].0, pair[1].0);
            ensure!(
                to - from == INTERVAL || self.was_off(from, to),
                "I22: group {alert} was evaluated at {from} and then at {to}"
            );
        }
        Ok(())
    }

    /// People were told of the beginning and of the end, once each.
    fn judge_told(
        &self,
        episode: Episode,
        told: &[&Received],
        until: i64,
        judged: &mut Judged,
    ) -> Result<()> {
        let Episode { alert, begin } = episode;
        for (status, field, due) in
            [("firing", "startsAt", begin + FOR), ("resolved", "endsAt", begin + HOLDS)]
        {
            if due + LATE > until {
                continue;
            }
            let mut keys: BTreeMap<&str, Vec<&Received>> = BTreeMap::new();
            for got in told.iter().copied().filter(|got| got.body["status"] == status && got.status == 200) {
                let at = moment(&got.body["alerts"][0][field])?;
                if (due..=due + LATE).contains(&at) {
                    judged.longest = judged.longest.max(got.at - at);
                    keys.entry(got.headers["idempotency-key"].as_str()).or_default().push(got);
                }
            }
            let moments = || {
                let all = told.iter().map(|got| {
                    format!(
                        "{} {} {} {}",
                        got.at, got.status, got.body["status"], got.body["alerts"][0][field]
                    )
                });
                all.collect::<Vec<_>>().join("\n")
            };
            ensure!(
                !keys.is_empty(),
                "I23, I24: nobody was told that alert {alert} is {status} since {due} or soon after; what was told:\n{}",
                moments()
            );
            ensure!(
                keys.len() == 1,
                "I24: people were told with {} keys that alert {alert} is {status} since {due}:\n{}",
                keys.len(),
                moments()
            );
            let times = keys.into_values().next().unwrap_or_default();
            let unclear = |first: &Received| {
                self.struck.iter().any(|(from, to)| *from <= first.at + LOGGED && first.at <= *to)
            };
            ensure!(
                times.windows(2).all(|pair| unclear(pair[0])),
                "I24: people were told again that alert {alert} is {status} since {due}, though it was known that they knew:\n{}",
                moments()
            );
            judged.told += 1;
            judged.twice += u64::from(times.len() > 1);
        }
        Ok(())
    }
}

/// `ALERTS` says that it fires from its time on until it ends, and not before or after.
fn judge_states(episode: Episode, slots: &[(i64, f64)], firing: &BTreeSet<i64>) -> Result<()> {
    let Episode { alert, begin } = episode;
    for (at, _) in slots {
        let since = at - begin;
        let fires = firing.contains(at);
        let must = (FOR + LATE..HOLDS).contains(&since);
        let may = (FOR..HOLDS).contains(&since);
        ensure!(
            !(0..PERIOD).contains(&since) || fires || !must,
            "I23: alert {alert} does not fire {since} ms after it began"
        );
        ensure!(
            !(0..PERIOD).contains(&since) || may || !fires,
            "I23: alert {alert} fires {since} ms after it began"
        );
    }
    Ok(())
}

/// A time in a message, ms since 1970.
fn moment(text: &Value) -> Result<i64> {
    text.as_str().and_then(parse_rfc3339).with_context(|| format!("a time: {text}"))
}

/// The samples of a series up to `until`, with their times in ms.
fn samples(address: &str, series: &str, until: i64) -> Result<Vec<(i64, f64)>> {
    let query = format!("{series}[1h]");
    let path = format!("/api/v1/query?query={}&time={}", encoded(&query), until as f64 / 1000.0);
    let answer: Value = serde_json::from_slice(&Client::new(address).get(&path)?)?;
    ensure!(answer["status"] == "success", "{query}: {answer}");
    let Some(values) = answer["data"]["result"][0]["values"].as_array() else { return Ok(Vec::new()) };
    let one = |pair: &Value| {
        let at = (pair[0].as_f64().context("a time")? * 1000.0).round() as i64;
        Ok((at, pair[1].as_str().context("a value")?.parse()?))
    };
    values.iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn episodes_come_once_a_minute_at_different_times() {
        let times: BTreeSet<i64> = (0..ALERTS).map(|n| Episode::at(n, 600_000).begin).collect();
        assert_eq!(times.len(), ALERTS as usize);
        for n in 0..ALERTS {
            let episode = Episode::at(n, 600_000);
            assert!((540_001..=600_000).contains(&episode.begin));
            assert_eq!(Episode::at(n, episode.next().begin - 1).begin, episode.begin);
        }
    }

    #[test]
    fn states_are_judged_by_the_time_alone() {
        let episode = Episode { alert: 1, begin: 100_500 };
        let slots: Vec<(i64, f64)> = (0..30).map(|n| (101_000 + n * INTERVAL, 0.0)).collect();
        let fires = |from: i64, to: i64| {
            let firing = slots.iter().map(|(at, _)| *at).filter(|at| (from..to).contains(&(at - 100_500)));
            judge_states(episode, &slots, &firing.collect())
        };
        assert!(fires(FOR, HOLDS).is_ok() && fires(FOR + INTERVAL, HOLDS).is_ok());
        for (from, to) in [(FOR + 3 * INTERVAL, HOLDS), (FOR, HOLDS - INTERVAL), (0, HOLDS), (FOR, PERIOD)] {
            assert!(fires(from, to).is_err(), "{from} {to}");
        }
    }
}
