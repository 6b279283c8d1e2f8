//! Stores the firing alerts of global (multi-region) rules in the coordination store, and resumes a
//! rule group from these records.
//!
//! The last evaluation cannot be repeated as for a local rule, because other regions may be missing
//! by then. The key of a record is `firing/GROUP/RULE-ALERT` (hashes). Its value has two lines of
//! JSON: the alert with its evidence, and its annotations. The key `firing/GROUP/complete` exists
//! while every rule has read all its regions, which means that the records list all firing alerts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use model::scope::{GLOBAL, SCOPE_LABEL};
use model::{Labels, METRIC_NAME, Matcher, TimeRange, is_stale};
use serde_json::json;

use super::Evidence;
use crate::evaluation::{Alert, AlertState, RuleState};
use crate::group::RunningGroup;
use crate::keep_firing::alert_record_key_prefix_per_rule;
use crate::restore::LastSample;
use crate::resume::rule_state_from_alert_series;
use crate::rule::{Group, Rule};

/// The tolerated delay of a rule group's evaluation, in ms. After a longer gap than the interval
/// plus this delay, a region outage may have gone unnoticed.
const MAX_EVALUATION_GAP: i64 = 10_000;

type Pairs = Vec<(String, String)>;
/// A stored alert: labels, `active_at`, `keep_firing_since`, the regions that it depends on, those
/// with partial results, and the time of its last confirmation unless that is the group's last
/// evaluation.
type StoredAlert = (
    Pairs,
    i64,
    Option<i64>,
    BTreeSet<String>,
    BTreeSet<String>,
    Option<i64>,
);

fn encode_alert_record(labels: &Labels, alert: &Alert, evidence: &Evidence) -> Vec<u8> {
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

fn alert_record_without_annotations(record: &[u8]) -> &[u8] {
    record
        .split(|byte| *byte == b'\n')
        .next()
        .unwrap_or_default()
}

/// Decodes a record into the alert as it was after the evaluation at `last_eval_time`.
fn decode_alert_record(record: &[u8], last_eval_time: i64) -> Option<(Labels, Alert)> {
    let line = alert_record_without_annotations(record);
    let (labels, active_at, keep_firing_since, regions, degraded, confirmed_at): StoredAlert =
        serde_json::from_slice(line).ok()?;
    let annotations: Pairs = serde_json::from_slice(&record[line.len()..]).ok()?;

    let evidence = Evidence {
        at: confirmed_at.unwrap_or(last_eval_time),
        regions,
        degraded,
        ..Evidence::default()
    };
    let alert = Alert {
        state: AlertState::Firing,
        keep_firing_since,
        evidence: Some(evidence),
        ..Alert::new_pending(Labels::from_pairs(annotations).ok()?, 0.0, active_at)
    };
    Some((Labels::from_pairs(labels).ok()?, alert))
}

fn firing_alerts_key_prefix(group: &Group) -> String {
    format!("firing/{:032x}/", group.id_hash())
}

pub(crate) fn key_of_all_regions_evaluated_marker(group: &Group) -> String {
    firing_alerts_key_prefix(group) + "complete"
}

impl RunningGroup {
    /// Updates the records in the coordination store to match the firing alerts of the rules.
    pub(super) async fn record_firing_alerts(&self, is_complete: bool) {
        let mut records = BTreeMap::from_iter(is_complete.then(|| {
            (
                key_of_all_regions_evaluated_marker(&self.group),
                b"true".to_vec(),
            )
        }));
        for (index, prefix) in alert_record_key_prefix_per_rule(
            &self.group,
            &firing_alerts_key_prefix(&self.group),
            Rule::is_alerting,
        ) {
            let rule = self.rules[index].lock();
            for (labels, alert) in rule
                .0
                .alerts
                .iter()
                .filter(|(_, alert)| alert.state == AlertState::Firing)
            {
                let record = alert
                    .evidence
                    .as_ref()
                    .map(|evidence| encode_alert_record(labels, alert, evidence));
                records.extend(
                    record.map(|record| (format!("{prefix}{:032x}", labels.hash128()), record)),
                );
            }
        }

        // Records are compared by their first line, which excludes the annotations, because
        // annotations that contain a value change at every evaluation.
        self.replace_stored_alert_records(
            &firing_alerts_key_prefix(&self.group),
            records,
            |a, b| alert_record_without_annotations(a) == alert_record_without_annotations(b),
        )
        .await;
    }

    /// Deletes the firing-alert records of a removed group.
    pub(crate) async fn delete_firing_alerts(&self) {
        self.replace_stored_alert_records(
            &firing_alerts_key_prefix(&self.group),
            BTreeMap::new(),
            <[u8]>::eq,
        )
        .await;
    }

    /// Rebuilds the rule states as they were after the evaluation at `last_eval_time`.
    /// `alert_samples` are the last samples of the group's alert series.
    pub(crate) async fn resume_global_rules(
        &self,
        last_eval_time: i64,
        alert_samples: &[LastSample],
    ) -> Vec<RuleState> {
        let group = &self.group;
        let mut states = join_all(group.rules.iter().map(|rule| async move {
            let mut state = RuleState {
                last_eval_time,
                ..rule_state_from_alert_series(group, rule, last_eval_time, alert_samples)
            };
            // Keeps only the firing alerts that belong to this rule, because another rule or group
            // may have alerts of the same name.
            let own_alerts: BTreeSet<Labels> =
                crate::resume::stored_alerts_produced_only_by_rule(group, rule, alert_samples)
                    .collect();
            state.alerts.retain(|labels, alert| {
                alert.state == AlertState::Pending || own_alerts.contains(labels)
            });

            let recorded = self.read_recording_rule_series(rule, last_eval_time).await;
            Arc::make_mut(&mut state.series).extend(recorded);
            state
        }))
        .await;

        // Skip the stored records of alerts whose `ALERTS_FOR_STATE` series has a staleness marker.
        // Such alerts have resolved; their records remain because they are deleted only after the
        // marker is written.
        let markers = alert_samples.iter().filter(|(labels, _, value)| {
            is_stale(*value) && labels.metric_name() == "ALERTS_FOR_STATE"
        });
        let ended: BTreeMap<Labels, i64> = markers
            .map(|(labels, at, _)| (labels.without_label(METRIC_NAME), at + group.query_offset))
            .collect();
        for (index, prefix) in alert_record_key_prefix_per_rule(
            group,
            &firing_alerts_key_prefix(&self.group),
            Rule::is_alerting,
        ) {
            for (labels, mut alert) in self.read_stored_firing_alerts(&prefix, last_eval_time) {
                if ended.get(&labels).is_none_or(|at| *at < alert.active_at) {
                    alert.fired_at = Some(
                        group
                            .firing_start_time(&group.rules[index], alert.active_at)
                            .min(last_eval_time),
                    );
                    states[index].alerts.insert(labels, alert);
                }
            }
        }

        self.load_region_outages(&mut states);
        let now = self.shared.clock.now_ms();
        for state in &mut states {
            let all_evidence = state
                .alerts
                .values()
                .filter_map(|alert| alert.evidence.as_ref());
            for evidence in all_evidence
                .filter(|evidence| now - evidence.at > group.interval + MAX_EVALUATION_GAP)
            {
                state
                    .outages
                    .record_outage(&evidence.regions, &(evidence.at - group.query_offset..now));
            }
        }
        states
    }

    fn read_stored_firing_alerts(&self, prefix: &str, last_eval_time: i64) -> Vec<(Labels, Alert)> {
        let group = &self.group.name;
        let records = self.shared.coordination.records().list_prefix(prefix).unwrap_or_else(|error| {
            tracing::error!(%group, %error, "failed to read the evidence of global alerts; they resolve only on complete results");
            Vec::new()
        });
        let alerts = records.into_iter().filter_map(|(key, record)| {
            decode_alert_record(&record, last_eval_time).or_else(|| {
                tracing::error!(%group, key, "skipping a corrupt record of a global alert");
                None
            })
        });
        alerts.collect()
    }

    /// Returns the series that a recording rule wrote at `last_eval_time`, so that those which end
    /// now get a staleness marker.
    async fn read_recording_rule_series(&self, rule: &Rule, last_eval_time: i64) -> Vec<Labels> {
        if rule.is_alerting() {
            return Vec::new();
        }

        let mut matchers = vec![
            Matcher::equal(METRIC_NAME, &rule.name),
            Matcher::equal(SCOPE_LABEL, GLOBAL),
        ];
        matchers.extend(
            rule.labels
                .iter()
                .map(|(name, text)| Matcher::equal(name, text.as_str())),
        );
        let time = last_eval_time - self.group.query_offset;

        match self
            .shared
            .queries
            .query_last_sample_per_series(
                &self.group.tenant,
                matchers,
                TimeRange::from_inclusive_bounds(time, time),
            )
            .await
        {
            Ok(samples) => samples
                .into_iter()
                .filter(|(.., value)| !is_stale(*value))
                .map(|(labels, ..)| labels)
                .collect(),
            Err(error) => {
                tracing::warn!(rule = %rule.name, %error, "failed to read a global rule's series; those that end now get no staleness marker");
                Vec::new()
            }
        }
    }
}
