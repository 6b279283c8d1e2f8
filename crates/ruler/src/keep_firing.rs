//! Records the alerts that fire only because of `keep_firing_for` in the coordination store.
//!
//! Their deadline, value and annotations come from a past evaluation, so the node that resumes a
//! group cannot recompute them. A record is written when an alert's condition clears, and deleted
//! when the condition is true again or the alert resolves. The key is `kept/GROUP/RULE-ALERT`
//! (hashes), followed by `@TIME` if the alert may have expired at that time. The value is an
//! [`AlertView`].

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use futures::future::join_all;
use model::{Failure, Labels};

use crate::evaluation::{Alert, AlertState};
use crate::group::RunningGroup;
use crate::rule::{Group, Rule};
use crate::view::AlertView;
use crate::wire;

/// How long a rule evaluation waits for its alert state records to be written to the coordination
/// store. Unwritten records are retried after the next evaluation.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

fn keep_firing_alerts_key_prefix(group: &Group) -> String {
    format!("kept/{:032x}/", group.id_hash())
}

/// For each rule that satisfies `has_records`, returns its index in the group and the coordination
/// store key prefix of its alert records, which starts with `prefix`. Rules are identified as on a
/// reload: by name and labels, and by their order where several are alike.
pub(crate) fn alert_record_key_prefix_per_rule(
    group: &Group,
    prefix: &str,
    has_records: fn(&Rule) -> bool,
) -> Vec<(usize, String)> {
    let mut seen: HashMap<u128, usize> = HashMap::new();
    let rules = group
        .rules
        .iter()
        .enumerate()
        .filter(|(_, rule)| has_records(rule))
        .map(|(index, rule)| {
            let labels = Labels::from_pairs(rule.configured_labels()).unwrap_or_default();
            let hash = labels.with_label("alertname", &rule.name).hash128();
            let nth = seen.entry(hash).and_modify(|nth| *nth += 1).or_default();
            (index, format!("{prefix}{hash:032x}.{nth}-"))
        });
    rules.collect()
}

impl RunningGroup {
    /// Reads, for each rule, the alerts that `keep_firing_for` kept firing after the evaluation at
    /// `last_eval_time`.
    pub(crate) fn read_keep_firing_alerts(
        &self,
        last_eval_time: i64,
    ) -> Vec<BTreeMap<Labels, Alert>> {
        let prefix = keep_firing_alerts_key_prefix(&self.group);
        self.read_alert_records(&prefix, |rule| rule.keep_firing_for() > 0, last_eval_time)
    }

    /// Reads, for each rule, the alerts that [`Self::encode_alert_records`] has encoded.
    pub(crate) fn read_alert_records(
        &self,
        prefix: &str,
        has_records: fn(&Rule) -> bool,
        last_eval_time: i64,
    ) -> Vec<BTreeMap<Labels, Alert>> {
        let mut kept = vec![BTreeMap::new(); self.group.rules.len()];
        for (index, prefix) in alert_record_key_prefix_per_rule(&self.group, prefix, has_records) {
            let records = self.shared.coordination.records().list_prefix(&prefix).unwrap_or_else(|error| {
                tracing::error!(group = %self.group.name, %error, "failed to read the records of firing alerts");
                Vec::new()
            });

            let views = records.iter().filter_map(|(key, value)| {
                Some((key, wire::decode_versioned_rule_status::<AlertView>(value)?))
            });
            for (key, view) in views.filter(|(_, it)| it.keep_firing_since <= Some(last_eval_time))
            {
                let AlertView {
                    labels,
                    annotations,
                    state,
                    active_at,
                    keep_firing_since,
                    value,
                    ..
                } = view;
                let fired_at = Some(
                    self.group
                        .firing_start_time(&self.group.rules[index], active_at)
                        .min(last_eval_time),
                );
                let resolved_at = None;
                let last_sent_at = None;
                let alert = Alert {
                    state,
                    annotations,
                    value,
                    active_at,
                    fired_at,
                    resolved_at,
                    last_sent_at,
                    valid_until: key.split_once('@').and_then(|(_, time)| time.parse().ok()),
                    keep_firing_since,
                    evidence: None,
                    is_held: false,
                };
                kept[index].insert(labels, alert);
            }
        }
        kept
    }

    /// Updates the records in the coordination store to match the alerts that `keep_firing_for`
    /// keeps firing.
    pub(crate) async fn record_keep_firing_alerts(&self) {
        let prefix = keep_firing_alerts_key_prefix(&self.group);
        let is_kept =
            |alert: &Alert| alert.state == AlertState::Firing && alert.keep_firing_since.is_some();
        let records =
            self.encode_alert_records(&prefix, |rule| rule.keep_firing_for() > 0, is_kept);
        self.replace_stored_alert_records(&prefix, records, <[u8]>::eq)
            .await;
    }

    /// Returns a record under `prefix` for each selected alert of the selected rules.
    pub(crate) fn encode_alert_records(
        &self,
        prefix: &str,
        has_records: fn(&Rule) -> bool,
        is_recorded: fn(&Alert) -> bool,
    ) -> BTreeMap<String, Vec<u8>> {
        let (mut records, now) = (BTreeMap::new(), self.shared.clock.now_ms());
        for (index, prefix) in alert_record_key_prefix_per_rule(&self.group, prefix, has_records) {
            let rule = self.rules[index].lock();
            for (labels, alert) in rule.0.alerts.iter().filter(|(_, alert)| is_recorded(alert)) {
                let mut key = format!("{prefix}{:032x}", labels.hash128());
                if let Some(expired_at) = alert.valid_until.filter(|until| *until < now) {
                    key += &format!("@{expired_at}");
                }
                let view = AlertView::from_alert(labels, alert, "");
                records.insert(key, wire::encode_versioned_rule_status(&view));
            }
        }
        records
    }

    /// Deletes the `keep_firing_for` records of a removed group.
    pub(crate) async fn delete_keep_firing_records(&self) {
        self.replace_stored_alert_records(
            &keep_firing_alerts_key_prefix(&self.group),
            BTreeMap::new(),
            <[u8]>::eq,
        )
        .await;
    }

    /// Replaces the alert records under the key `prefix` in the coordination store with `records`.
    /// A record that `is_same` considers equal to the stored one is not written. Returns whether
    /// nothing had to change.
    pub(crate) async fn replace_stored_alert_records(
        &self,
        prefix: &str,
        mut records: BTreeMap<String, Vec<u8>>,
        is_same: fn(&[u8], &[u8]) -> bool,
    ) -> bool {
        let coordination = &self.shared.coordination;
        let write = async {
            let mut changes = Vec::new();
            for (key, value) in coordination.records().list_prefix(prefix)? {
                let new_value = records.remove(&key);
                if new_value
                    .as_ref()
                    .is_none_or(|new_value| !is_same(new_value, &value))
                {
                    changes.push(coordination.records().compare_and_set(
                        key,
                        Some(value),
                        new_value,
                    ));
                }
            }
            changes.extend(records.into_iter().map(|(key, value)| {
                coordination
                    .records()
                    .compare_and_set(key, None, Some(value))
            }));
            // A failed compare-and-set means that the local view of the store was stale. The next
            // evaluation repeats the change.
            join_all(changes)
                .await
                .into_iter()
                .try_fold(true, |_, changed| changed.map(|_| false))
        };

        let timeout_error = |_| {
            Err(Failure::unavailable(
                "no quorum responded in time",
                WRITE_TIMEOUT,
            ))
        };
        let outcome = tokio::time::timeout(WRITE_TIMEOUT, write).await;
        outcome.unwrap_or_else(timeout_error).unwrap_or_else(|error| {
            tracing::warn!(group = %self.group.name, %error, "the state of firing alerts is not recorded yet");
            false
        })
    }
}
