//! Stores a group's recovery in the coordination store. Its records exist only while it lasts.
//!
//! | key | value |
//! |---|---|
//! | `recovery/GROUP/regions` | JSON: the index and name of a global rule, a region that it waits for, and the period of its outage |
//! | `recovery/GROUP/fill` | JSON: the start and end of the gap, and the depth of the rules that are filled |
//! | `recovery/GROUP/gap` | the same without the end; only read |
//! | `recovery/GROUP/RULE-ALERT` | a firing alert that is held, which no query can reproduce |
//! | `wait-ended/TENANT` | JSON: the last time at which an operator ended the tenant's wait |

use std::collections::BTreeMap;
use std::ops::Range;

use model::seam::KeyValueStore;
use model::{Failure, Labels, TenantId};
use serde::de::DeserializeOwned;
use serde_json::json;

use super::Recovery;
use super::fill::Gap;
use crate::assignment::{PROGRESS_PREFIX, Progress, rule_group_progress_key};
use crate::evaluation::{Alert, AlertState, RuleState};
use crate::group::RunningGroup;
use crate::rule::Rule;

type RegionRecord = (usize, String, String, i64, i64);

fn key_prefix(group: u128) -> String {
    format!("recovery/{group:032x}/")
}

fn corrupt_record(error: impl std::fmt::Display) -> Failure {
    Failure::internal(format!("corrupt record: {error}"))
}

/// Returns the key of the time at which an operator last ended the wait of `tenant`.
pub fn wait_end_key(tenant: &TenantId) -> String {
    format!("wait-ended/{tenant}")
}

/// Returns the last evaluation time before `before` that any group has claimed. `records` are the ruler's.
pub fn read_last_evaluation_time(
    records: &dyn KeyValueStore,
    before: i64,
) -> Result<Option<i64>, Failure> {
    let records = records.list_prefix(PROGRESS_PREFIX)?;
    let claims = records.iter().filter_map(|(_, it)| Progress::decode(it));
    Ok(claims
        .map(|it| it.eval_time)
        .filter(|it| *it < before)
        .max())
}

/// Returns whether the group with the ID hash `group` was evaluated after `time`, and no longer
/// holds anything. `records` are the ruler's.
pub fn has_group_caught_up(records: &dyn KeyValueStore, group: u128, time: i64) -> bool {
    let check = || {
        let progress = records.get(&rule_group_progress_key(group))?;
        let progress = progress.as_deref().and_then(Progress::decode);
        let is_evaluated = progress.is_some_and(|it| it.is_done && it.eval_time > time);
        Ok(is_evaluated && records.list_prefix(&key_prefix(group))?.is_empty())
    };
    check().unwrap_or_else(|error: Failure| {
        tracing::error!(%error, "failed to read whether a rule group has caught up");
        false
    })
}

impl RunningGroup {
    fn read_record<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        let record = self.shared.coordination.records().get(key).transpose()?;
        let value = record.and_then(|bytes| serde_json::from_slice(&bytes).map_err(corrupt_record));
        value.inspect_err(|error| tracing::error!(key, %error, "failed to read the state of a rule group's recovery")).ok()
    }

    /// Returns the last time at which an operator ended the wait of the group's tenant.
    pub(super) fn read_wait_end(&self) -> Option<i64> {
        self.read_record(&wait_end_key(&self.group.tenant))
    }

    /// Returns the gap that a group has yet to fill.
    pub(super) fn read_gap_of(&self, group: u128) -> Option<Gap> {
        let key = |name: &str| key_prefix(group) + name;
        let record = self.read_record(&key("fill"));
        let (after, until, filled_depth) = record.or_else(|| {
            let (after, depth): (i64, usize) = self.read_record(&key("gap"))?;
            Some((
                after,
                self.shared.clock.now_ms() - self.group.interval,
                depth,
            ))
        })?;
        Some(Gap {
            after,
            until,
            filled_depth,
        })
    }

    /// Continues the recovery of the group's previous owner.
    pub(crate) fn load_recovery(&self) {
        *self.recovery.lock() = Recovery {
            gap: self.read_gap_of(self.group.id_hash()),
            has_records: true,
            ..Recovery::default()
        };
    }

    /// Continues the waits for regions of the group's previous owner.
    pub(crate) fn load_region_outages(&self, states: &mut [RuleState]) {
        let key = key_prefix(self.group.id_hash()) + "regions";
        let outages: Option<Vec<RegionRecord>> = self.read_record(&key);
        for (index, name, region, start, end) in outages.into_iter().flatten() {
            if self
                .group
                .rules
                .get(index)
                .is_some_and(|rule| rule.name == name)
            {
                states[index]
                    .outages
                    .record_outage([&region], &(start..end));
            }
        }
    }

    fn encode_region_outages(&self) -> Option<Vec<u8>> {
        let mut outages = Vec::new();
        for (index, rule) in self.group.rules.iter().enumerate() {
            let encode = |(region, time): (&str, &Range<i64>)| {
                json!([index, rule.name, region, time.start, time.end])
            };
            outages.extend(self.rules[index].lock().0.outages.iter().map(encode));
        }
        (!outages.is_empty()).then(|| json!(outages).to_string().into_bytes())
    }

    /// Reads, for each rule, the firing alerts that were held at `last_eval_time`.
    pub(crate) fn read_held_alerts(&self, last_eval_time: i64) -> Vec<BTreeMap<Labels, Alert>> {
        let prefix = key_prefix(self.group.id_hash());
        let mut held = self.read_alert_records(&prefix, Rule::is_alerting, last_eval_time);
        for alert in held.iter_mut().flat_map(BTreeMap::values_mut) {
            alert.is_held = true;
        }
        held
    }

    /// Updates the records to match the state in memory.
    pub(super) async fn store_recovery(&self) {
        // Evaluations and the filling of the gap both call this.
        let _one_at_a_time = self.recovery_writes.lock().await;
        let prefix = key_prefix(self.group.id_hash());
        let mut records = BTreeMap::new();
        if let Some(outages) = self.encode_region_outages() {
            records.insert(format!("{prefix}regions"), outages);
        }
        if let Some(gap) = self.recovery.lock().gap {
            let gap = json!([gap.after, gap.until, gap.filled_depth]);
            records.insert(format!("{prefix}fill"), gap.to_string().into_bytes());
        }

        // Global rules store all their firing alerts anyway.
        let is_held = |alert: &Alert| {
            alert.state == AlertState::Firing && alert.is_held && alert.evidence.is_none()
        };
        records.extend(self.encode_alert_records(&prefix, Rule::is_alerting, is_held));
        let is_empty = records.is_empty();
        if !is_empty || self.recovery.lock().has_records {
            let was_current = self
                .replace_stored_alert_records(&prefix, records, <[u8]>::eq)
                .await;
            self.recovery.lock().has_records = !(is_empty && was_current);
        }
    }

    /// Deletes the records of a removed group.
    pub(crate) async fn delete_recovery(&self) {
        let prefix = key_prefix(self.group.id_hash());
        self.replace_stored_alert_records(&prefix, BTreeMap::new(), <[u8]>::eq)
            .await;
    }
}
