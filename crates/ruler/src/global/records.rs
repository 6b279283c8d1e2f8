//! The firing alerts of global rules in the coordination store, and how a group is resumed from them.
//!
//! The last evaluation cannot be repeated as for a local rule: other regions may be missing by then. The key of a record is
//! `firing/GROUP/RULE-ALERT` (hashes). Its value has two lines of JSON: the alert with its evidence, and its annotations.
//! `firing/GROUP/complete` exists while these are all, because every rule has read all its regions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use model::scope::{GLOBAL, SCOPE_LABEL};
use model::{Labels, METRIC_NAME, Matcher, TimeRange, is_stale};
use serde_json::json;

use super::Evidence;
use crate::group::RunningGroup;
use crate::keep_firing::rule_prefixes;
use crate::restore::LastSample;
use crate::resume::alerts;
use crate::rule::{Group, Rule};
use crate::step::{Alert, AlertState, RuleState};

/// A longer pause between two evaluations may hide an outage of a region, ms.
const TOLERATED_PAUSE: i64 = 10_000;

type Pairs = Vec<(String, String)>;
/// Labels, `active_at`, `keep_firing_since`, regions, degraded regions, and the time of the evidence unless that is the group's last evaluation.
type StoredAlert = (Pairs, i64, Option<i64>, BTreeSet<String>, BTreeSet<String>, Option<i64>);

fn encode(labels: &Labels, alert: &Alert, evidence: &Evidence) -> Vec<u8> {
    let pairs = |labels: &Labels| json!(Vec::from_iter(labels));
    let confirmed_at = (!evidence.is_current).then_some(evidence.at);
    let stored = json!([
        pairs(labels),
        alert.active_at,
        alert.keep_firing_since,
        evidence.regions,
        evidence.degraded,
        confirmed_at
    ]);
    format!("{stored}\n{}", pairs(&alert.annotations)).into_bytes()
}

fn first_line(record: &[u8]) -> &[u8] {
    record.split(|byte| *byte == b'\n').next().unwrap_or_default()
}

/// The alert of a record, after the evaluation at `last`.
fn decode(record: &[u8], last: i64) -> Option<(Labels, Alert)> {
    let line = first_line(record);
    let (labels, active_at, keep_firing_since, regions, degraded, confirmed_at): StoredAlert =
        serde_json::from_slice(line).ok()?;
    let annotations: Pairs = serde_json::from_slice(&record[line.len()..]).ok()?;
    let evidence = Evidence { at: confirmed_at.unwrap_or(last), regions, degraded, ..Evidence::default() };
    let alert = Alert {
        state: AlertState::Firing,
        keep_firing_since,
        evidence: Some(evidence),
        ..Alert::pending(Labels::from_pairs(annotations).ok()?, 0.0, active_at)
    };
    Some((Labels::from_pairs(labels).ok()?, alert))
}

fn firing_prefix(group: &Group) -> String {
    format!("firing/{:032x}/", group.hash())
}

pub(crate) fn completeness_key(group: &Group) -> String {
    firing_prefix(group) + "complete"
}

impl RunningGroup {
    /// Brings the records up to date with the state of the rules.
    pub(super) async fn record_firing_alerts(&self, is_complete: bool) {
        let mut wanted =
            BTreeMap::from_iter(is_complete.then(|| (completeness_key(&self.group), b"true".to_vec())));
        for (index, prefix) in rule_prefixes(&self.group, &firing_prefix(&self.group), Rule::is_alerting) {
            let rule = self.rules[index].lock();
            for (labels, alert) in rule.0.alerts.iter().filter(|(_, alert)| alert.state == AlertState::Firing)
            {
                let record = alert.evidence.as_ref().map(|evidence| encode(labels, alert, evidence));
                wanted.extend(record.map(|record| (format!("{prefix}{:032x}", labels.hash128()), record)));
            }
        }
        // Annotations with a value change at every evaluation.
        self.replace_records(&firing_prefix(&self.group), wanted, |a, b| first_line(a) == first_line(b))
            .await;
    }

    /// Deletes the records of a group that is gone.
    pub(crate) async fn delete_firing_alerts(&self) {
        self.replace_records(&firing_prefix(&self.group), BTreeMap::new(), <[u8]>::eq).await;
    }

    /// The states of the rules after the evaluation at `last`. `found` are the last samples of the group's alert series.
    pub(crate) async fn resume_global_rules(&self, last: i64, found: &[LastSample]) -> Vec<RuleState> {
        let group = &self.group;
        let mut states = join_all(group.rules.iter().map(|rule| async move {
            let mut state = RuleState { last_slot: last, ..alerts(group, rule, last, found) };
            // Another rule or group may have alerts of the same name.
            let own: BTreeSet<Labels> = crate::resume::own_alerts(group, rule, found).collect();
            state.alerts.retain(|labels, alert| alert.state == AlertState::Pending || own.contains(labels));
            let is_own = |labels: &&Labels| own.contains(&labels.without(METRIC_NAME).without("alertstate"));
            let current = found.iter().filter(|(.., value)| !is_stale(*value)).map(|(labels, ..)| labels);
            let mut series: BTreeSet<Labels> = current.filter(is_own).cloned().collect();
            series.extend(self.recorded_series(rule, last).await);
            state.series = Arc::new(series);
            state
        }))
        .await;

        // The record of an alert is deleted after its series has ended.
        let markers = found
            .iter()
            .filter(|(labels, _, value)| is_stale(*value) && labels.metric_name() == "ALERTS_FOR_STATE");
        let ended: BTreeMap<Labels, i64> =
            markers.map(|(labels, at, _)| (labels.without(METRIC_NAME), at + group.query_offset)).collect();
        for (index, prefix) in rule_prefixes(group, &firing_prefix(&self.group), Rule::is_alerting) {
            for (labels, mut alert) in self.recorded_alerts(&prefix, last) {
                if ended.get(&labels).is_none_or(|at| *at < alert.active_at) {
                    alert.fired_at = Some(group.fired_at(&group.rules[index], alert.active_at).min(last));
                    states[index].alerts.insert(labels, alert);
                }
            }
        }

        let now = self.shared.clock.now_ms();
        for state in &mut states {
            let all = state.alerts.values().filter_map(|alert| alert.evidence.as_ref());
            for evidence in all.filter(|evidence| now - evidence.at > group.interval + TOLERATED_PAUSE) {
                state.outages.note(&evidence.regions, &(evidence.at - group.query_offset..now));
            }
        }
        states
    }

    fn recorded_alerts(&self, prefix: &str, last: i64) -> Vec<(Labels, Alert)> {
        let group = &self.group.name;
        let records = self.shared.board.read(prefix).unwrap_or_else(|error| {
            tracing::error!(%group, %error, "failed to read the evidence of global alerts; they resolve only on complete results");
            Vec::new()
        });
        let alerts = records.into_iter().filter_map(|(key, record)| {
            decode(&record, last).or_else(|| {
                tracing::error!(%group, key, "skipping a corrupt record of a global alert");
                None
            })
        });
        alerts.collect()
    }

    /// The series that a recording rule wrote at `last`, so that those which end now get a staleness marker.
    async fn recorded_series(&self, rule: &Rule, last: i64) -> Vec<Labels> {
        if rule.is_alerting() {
            return Vec::new();
        }
        let mut matchers = vec![Matcher::equal(METRIC_NAME, &rule.name), Matcher::equal(SCOPE_LABEL, GLOBAL)];
        matchers.extend(rule.labels.iter().map(|(name, text)| Matcher::equal(name, text.as_str())));
        let time = last - self.group.query_offset;
        match self
            .shared
            .queries
            .last_samples(&self.group.tenant, matchers, TimeRange::closed(time, time))
            .await
        {
            Ok(found) => {
                found.into_iter().filter(|(.., value)| !is_stale(*value)).map(|(labels, ..)| labels).collect()
            }
            Err(error) => {
                tracing::warn!(rule = %rule.name, %error, "failed to read a global rule's series; those that end now get no staleness marker");
                Vec::new()
            }
        }
    }
}
