//! Stores a group's recovery in the coordination store. Its records exist only while it lasts.
//!
//! | key | value |
//! |---|---|
//! | `recovery/GROUP/outages` | JSON: the cause, start, confirmation and end of each outage |
//! | `recovery/GROUP/regions` | JSON: the index and name of a global rule, a region that it waits for, and the period of its outage |
//! | `recovery/GROUP/gap` | JSON: the start of the gap, and the depth of the rules that are filled |
//! | `recovery/GROUP/RULE-ALERT` | a firing alert that is held, which no query can reproduce |
//! | `missing/GROUP` | JSON: the tenant, its missing senders, and the end of their report |
//! | `stopped` | JSON: the last time at which a node stopped cleanly |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::seam::KeyValueStore;
use model::{Failure, Labels};
use serde_json::json;

use super::fill::Gap;
use super::{Outage, OutageCause, Recovery, Wait};
use crate::assignment::{Progress, rule_group_progress_key};
use crate::evaluation::{Alert, AlertState, RuleState};
use crate::group::{RunningGroup, Shared};
use crate::rule::Rule;

const STOPPED_KEY: &str = "stopped";
/// The timeout for recording a stop, which fails if the other nodes have stopped already.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
const MISSING_PREFIX: &str = "missing/";
/// The number of missing senders that a group reports.
const MAX_REPORTED_SENDERS: usize = 100;
const CAUSES: [(OutageCause, &str); 4] = [
    (OutageCause::Storage, "storage"),
    (OutageCause::Scraping, "scraping"),
    (OutageCause::Rules, "rules"),
    (OutageCause::Restore, "restore"),
];

type RegionRecord = (usize, String, String, i64, i64);

fn key_prefix(group: u128) -> String {
    format!("recovery/{group:032x}/")
}

fn corrupt_record(error: impl std::fmt::Display) -> Failure {
    Failure::internal(format!("corrupt record: {error}"))
}

/// Returns the senders for which rules have stopped waiting, by tenant. `records` are the ruler's.
pub fn read_missing_senders(
    records: &dyn KeyValueStore,
    now: i64,
) -> Result<BTreeMap<String, BTreeSet<String>>, Failure> {
    let mut by_tenant = BTreeMap::<_, BTreeSet<_>>::new();
    for (_, record) in records.list_prefix(MISSING_PREFIX)? {
        let (tenant, senders, until): (String, Vec<String>, i64) =
            serde_json::from_slice(&record).map_err(corrupt_record)?;
        if now < until {
            by_tenant.entry(tenant).or_default().extend(senders);
        }
    }
    Ok(by_tenant)
}

/// Returns whether the group with the ID hash `group` was evaluated after `time`, and no longer
/// waits for any outage of this cluster. `records` are the ruler's.
pub fn has_group_caught_up(records: &dyn KeyValueStore, group: u128, time: i64) -> bool {
    let check = || {
        let progress = records.get(&rule_group_progress_key(group))?;
        let progress = progress.as_deref().and_then(Progress::decode);
        let is_evaluated = progress.is_some_and(|it| it.is_done && it.eval_time > time);
        Ok(is_evaluated && records.get(&(key_prefix(group) + "outages"))?.is_none())
    };
    check().unwrap_or_else(|error: Failure| {
        tracing::error!(%error, "failed to read whether a rule group has caught up");
        false
    })
}

impl Shared {
    /// Records the time of a shutdown, so that a quick restart is known to have been quick.
    pub(crate) async fn record_stop(&self) {
        let records = self.coordination.records();
        let write = async {
            let now = self.clock.now_ms().to_string().into_bytes();
            records
                .compare_and_set(STOPPED_KEY.to_owned(), records.get(STOPPED_KEY)?, Some(now))
                .await
        };
        if !matches!(tokio::time::timeout(STOP_TIMEOUT, write).await, Ok(Ok(_))) {
            tracing::info!(
                "the time of this stop is not recorded; rules may wait longer for senders after the next start"
            );
        }
    }
}

impl RunningGroup {
    pub(super) fn read_last_stop(&self) -> Option<i64> {
        self.read_record(STOPPED_KEY, |bytes| serde_json::from_slice(bytes))
    }

    fn missing_senders_key(&self) -> String {
        format!("{MISSING_PREFIX}{:032x}", self.group.id_hash())
    }

    fn read_record<T>(&self, key: &str, decode: fn(&[u8]) -> serde_json::Result<T>) -> Option<T> {
        let record = self.shared.coordination.records().get(key).transpose()?;
        let value = record.and_then(|bytes| decode(&bytes).map_err(corrupt_record));
        value.inspect_err(|error| tracing::error!(key, %error, "failed to read the state of a rule group's recovery")).ok()
    }

    /// Returns the gap that a group has yet to fill.
    pub(super) fn read_gap_of(&self, group: u128) -> Option<Gap> {
        let key = key_prefix(group) + "gap";
        let (after, filled_depth) =
            self.read_record(&key, |bytes| serde_json::from_slice(bytes))?;
        Some(Gap {
            after,
            until: self.shared.clock.now_ms(),
            filled_depth,
        })
    }

    /// Continues the recovery of the group's previous owner, whose last claim was for `claimed_at`.
    pub(crate) fn load_recovery(&self, claimed_at: Option<i64>) {
        let id = self.group.id_hash();
        let missing: Option<(String, _, _)> = self
            .read_record(&self.missing_senders_key(), |bytes| {
                serde_json::from_slice(bytes)
            });
        let mut recovery = Recovery {
            checked_at: claimed_at,
            succeeded_at: claimed_at.map(|at| at - 1),
            gap: self.read_gap_of(id),
            missing_senders: missing
                .map(|(_, senders, until)| (senders, until))
                .unwrap_or_default(),
            has_records: true,
            ..Recovery::default()
        };

        let outages: Option<Vec<(String, _, _, _)>> = self
            .read_record(&(key_prefix(id) + "outages"), |bytes| {
                serde_json::from_slice(bytes)
            });
        for (name, start, confirmed_at, end) in outages.into_iter().flatten() {
            // A cause that a later version has added may affect all senders.
            let cause = CAUSES.into_iter().find(|(_, known)| *known == name);
            let cause = cause.map_or(OutageCause::Storage, |(cause, _)| cause);
            let outage = Outage {
                cause,
                start,
                confirmed_at,
                end,
            };
            Wait::record_outage(
                &mut recovery.waits,
                outage,
                self.shared.settings.catch_up_timeout,
            );
        }
        recovery.update_deadlines(self.shared.settings.catch_up_timeout);
        for wait in &mut recovery.waits {
            let is_past = claimed_at.is_some_and(|at| at - self.group.interval >= wait.deadline);
            wait.had_caught_up = is_past && recovery.missing_senders.0.is_empty();
        }
        *self.recovery.lock() = recovery;
    }

    /// Continues the waits for regions of the group's previous owner.
    pub(crate) fn load_region_outages(&self, states: &mut [RuleState]) {
        let key = key_prefix(self.group.id_hash()) + "regions";
        let outages: Option<Vec<RegionRecord>> =
            self.read_record(&key, |bytes| serde_json::from_slice(bytes));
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
            let encode = |it: &Outage| json!([index, rule.name, it.region(), it.start, it.end]);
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
        let prefix = key_prefix(self.group.id_hash());
        let (mut records, mut missing) = (BTreeMap::new(), BTreeMap::new());
        if let Some(outages) = self.encode_region_outages() {
            records.insert(format!("{prefix}regions"), outages);
        }
        {
            let recovery = self.recovery.lock();
            let encode = |value: serde_json::Value| value.to_string().into_bytes();
            if !recovery.waits.is_empty() {
                let outages = recovery.outages().into_iter().map(|outage| {
                    let cause = CAUSES.into_iter().find(|(cause, _)| *cause == outage.cause);
                    json!([
                        cause.map(|(_, name)| name),
                        outage.start,
                        outage.confirmed_at,
                        outage.end
                    ])
                });
                records.insert(format!("{prefix}outages"), encode(outages.collect()));
            }
            if let Some(gap) = recovery.gap {
                records.insert(
                    format!("{prefix}gap"),
                    encode(json!([gap.after, gap.filled_depth])),
                );
            }
            let (senders, until) = &recovery.missing_senders;
            if !senders.is_empty() && !recovery.waits.is_empty() {
                let senders = Vec::from_iter(senders.iter().take(MAX_REPORTED_SENDERS));
                let report = json!([self.group.queried_tenant().as_str(), senders, until]);
                missing.insert(self.missing_senders_key(), encode(report));
            }
            if records.is_empty() && !recovery.has_records {
                return;
            }
        }

        // Global rules store all their firing alerts anyway.
        let is_held = |alert: &Alert| {
            alert.state == AlertState::Firing && alert.is_held && alert.evidence.is_none()
        };
        records.extend(self.encode_alert_records(&prefix, Rule::is_alerting, is_held));
        let is_empty = records.is_empty();
        let was_current = self.replace_recovery_records(records, missing).await;
        self.recovery.lock().has_records = !(is_empty && was_current);
    }

    /// Deletes the records of a removed group.
    pub(crate) async fn delete_recovery(&self) {
        self.replace_recovery_records(BTreeMap::new(), BTreeMap::new())
            .await;
    }

    /// Returns whether nothing had to change.
    async fn replace_recovery_records(
        &self,
        state: BTreeMap<String, Vec<u8>>,
        missing: BTreeMap<String, Vec<u8>>,
    ) -> bool {
        let (prefix, key) = (key_prefix(self.group.id_hash()), self.missing_senders_key());
        let were_current = futures::join!(
            self.replace_stored_alert_records(&prefix, state, <[u8]>::eq),
            self.replace_stored_alert_records(&key, missing, <[u8]>::eq)
        );
        were_current == (true, true)
    }
}
