//! Deduplicates notifications across the regions that evaluate the same global rules.
//!
//! There is no lease between regions, because two regions cannot form a fault-tolerant quorum. Each
//! region copies the notification logs of the others, and a standby region defers a notification to
//! see whether it appears there. Only a recorded delivery suppresses a notification, so a partition
//! can duplicate one but not lose it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::scope::{GLOBAL, SCOPE_LABEL};
use serde::{Deserialize, Serialize};

use super::incidents::Incident;
use super::notification_log::reason_to_send_notification;
use super::peer_alert_states::Findings;
use super::{GroupId, LogEntry, LogKey, State};
use crate::{Alert, Config, Route, Silence, Standby};

/// How often a deferred flush checks the notification log, in ms.
const RECHECK_INTERVAL_MS: i64 = 1_000;

/// The state of global alerts that a region shares with the other regions.
#[derive(Debug, Serialize, Deserialize)]
pub struct SharedState {
    log: Vec<(LogKey, LogEntry)>,
    silences: Vec<Arc<Silence>>,
    /// The states of the region's global alerts.
    findings: Findings,
    /// The incidents of global groups.
    incidents: Vec<(LogKey, Incident)>,
}

/// The time at which a group became due, in ms, and its alerts at that time.
pub(super) type DueAlerts = (i64, BTreeMap<u64, Alert>);

pub(super) fn is_global_alert_group(key: &LogKey) -> bool {
    key.group.contains(&format!("{SCOPE_LABEL}=\"{GLOBAL}\""))
}

impl State {
    /// Stores the standby delay and the status of the other regions, as determined by the last poll
    /// of those regions.
    pub fn set_standby_delay_and_region_status(&mut self, standby: &Standby) {
        self.standby_delay = standby.delay;
        self.complete_elsewhere = Arc::clone(&standby.complete_elsewhere);
        self.unreachable_regions = Arc::clone(&standby.unreachable);
    }

    /// Returns the state to share with other regions: the notification log of global groups, the
    /// states of their alerts, and the visible silences that may match a global alert with one of
    /// these `names`.
    pub fn global_alerting_state_to_share(
        &self,
        names: &BTreeSet<String>,
        is_visible: impl Fn(&Silence) -> bool,
        now: i64,
    ) -> SharedState {
        let log = self
            .log
            .iter()
            .filter(|(key, _)| is_global_alert_group(key));
        SharedState {
            log: log
                .map(|(key, entry)| (key.clone(), entry.clone()))
                .collect(),
            silences: self.silences_to_share_with_peers(names, is_visible),
            findings: self.multi_region_alert_states_in_this_region(now),
            incidents: self.incidents_to_share(),
        }
    }

    /// Merges the global alert states and the newer log entries and silences of `region`. Returns
    /// the number of silences that were rejected because of the silence limit.
    pub fn merge_peer_state(&mut self, region: &str, peer: &SharedState, now: i64) -> usize {
        self.merge_peer_alert_states(region, &peer.findings, now);
        self.merge_peer_incidents(&peer.incidents, &peer.log, now);
        for (key, entry) in &peer.log {
            if is_global_alert_group(key)
                && entry.expires_at > now
                && self.should_adopt_peer_notification_log_entry(key, entry, now)
            {
                // The region that has notified last owes what is still missing.
                let entry = LogEntry {
                    deferred: Vec::new(),
                    ..entry.clone()
                };
                self.log.insert(key.clone(), entry);
            }
        }
        self.merge_silences_from_region(region, &peer.silences, now)
    }

    /// Whether another region's log `entry` should replace this region's entry for `key`.
    fn should_adopt_peer_notification_log_entry(
        &self,
        key: &LogKey,
        entry: &LogEntry,
        now: i64,
    ) -> bool {
        let firing_alert = |fingerprint: &u64| {
            self.alerts.get(fingerprint).filter(|alert| {
                !alert.is_resolved(now) && !self.is_resolved_in_peer_region(*fingerprint, now)
            })
        };

        // The other region's notification log entry is not adopted if it lists an alert as resolved
        // that this region has not evaluated since. This region would otherwise notify the alert as
        // firing again.
        let is_behind = entry
            .resolved
            .iter()
            .filter_map(firing_alert)
            .any(|alert| alert.last_confirmation_time() < entry.at);
        // The other region's entry must cover all alerts that fire here. Otherwise regions with
        // different alerts in one group would overwrite each other's entries forever.
        let is_covered = |id: &u64| {
            entry.firing.contains(id) || entry.resolved.contains(id) || firing_alert(id).is_none()
        };

        let Some(local_entry) = self.log.get(key) else {
            return !is_behind;
        };
        // During a network partition, the other region notified the alert group as resolved because
        // it lacked an alert that still fires here. That alert must be notified again.
        let is_closed_wrongly = entry.firing.is_empty()
            && local_entry
                .firing
                .iter()
                .filter_map(firing_alert)
                .any(|alert| alert.last_confirmation_time() >= entry.at);
        local_entry.at < entry.at
            && (is_closed_wrongly || !is_behind && local_entry.firing.iter().all(is_covered))
    }

    /// Returns the alerts with which to flush a due global group, or `None` while the group waits
    /// for another region.
    pub(super) fn alerts_to_flush_after_standby_delay(
        &mut self,
        config: &Config,
        route: &Route,
        id: &GroupId,
        muted: &BTreeSet<u64>,
        now: i64,
    ) -> Option<DueAlerts> {
        let group = self.groups.get_mut(id)?;
        let (due_at, due_alerts) = group
            .deferred
            .take()
            .unwrap_or_else(|| (now, group.alerts.clone()));
        let group = self.groups.get(id)?;

        let is_logged = |alerts: &BTreeMap<u64, Alert>, since: i64| {
            let unmuted = alerts
                .keys()
                .filter(|fingerprint| !muted.contains(fingerprint));
            let (resolved, firing): (BTreeSet<u64>, BTreeSet<u64>) =
                unmuted.partition(|fingerprint| alerts[fingerprint].is_resolved(now));
            config
                .receivers
                .get(&route.receiver)
                .into_iter()
                .flat_map(|receiver| &receiver.integrations)
                .all(|integration| {
                    let key = LogKey {
                        group: self.group_key(route, &id.1),
                        receiver: route.receiver.clone(),
                        integration: integration.name.clone(),
                    };
                    let entry = self.log.get(&key);
                    entry.map_or(i64::MIN, |entry| entry.at) >= since
                        && reason_to_send_notification(
                            entry,
                            &firing,
                            &resolved,
                            integration.send_resolved,
                            route.timers.repeat,
                            now,
                        )
                        .is_none()
                })
        };

        // The other region may have sent two notifications since the alert group became due, and
        // the notification log keeps only the latest. So compare the log with the group's current
        // alerts first.
        let latest_start = due_alerts
            .values()
            .map(|alert| alert.starts_at)
            .max()
            .unwrap_or(now);
        if is_logged(&group.alerts, latest_start) {
            return Some((due_at, group.alerts.clone()));
        }
        if due_alerts
            .keys()
            .all(|fingerprint| muted.contains(fingerprint))
            || is_logged(&due_alerts, i64::MIN)
        {
            return Some((due_at.min(now), due_alerts));
        }

        if !(due_at..due_at + self.standby_delay).contains(&now) {
            // This standby region has waited long enough for another region to notify. Alerts that
            // were firing before the wait, as confirmed by a rule evaluation, are sent as firing
            // even if they have resolved since, because their notification would otherwise be lost.
            let mut alerts = group.alerts.clone();
            let is_confirmed_firing = |(_, alert): &(u64, Alert)| {
                !alert.is_resolved(now) && self.is_alert_confirmed_by_rule_evaluation(alert)
            };
            alerts.extend(due_alerts.into_iter().filter(is_confirmed_firing));
            return Some((due_at.min(now), alerts));
        }

        self.groups.get_mut(id)?.deferred = Some((due_at, due_alerts));
        self.timers
            .insert_untracked(id.clone(), now + RECHECK_INTERVAL_MS);
        None
    }
}
