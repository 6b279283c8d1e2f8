//! Regions that evaluate the same global rules send each notification once.
//!
//! There is no lease between regions: two cannot form a quorum. Each copies the notification log of the others, and a standby
//! region defers a notification to see whether it appears there. Only a recorded delivery suppresses a notification, so a
//! partition can duplicate one but not lose it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::scope::{GLOBAL, SCOPE_LABEL};
use serde::{Deserialize, Serialize};

use super::findings::Findings;
use super::log::reason;
use super::{GroupId, LogEntry, LogKey, State, group_key};
use crate::{Alert, Config, Route, Silence, Standby};

/// How often a deferred flush looks at the notification log, ms.
const RECHECK: i64 = 1_000;

/// What a region shares about its global alerts.
#[derive(Debug, Serialize, Deserialize)]
pub struct SharedState {
    log: Vec<(LogKey, LogEntry)>,
    silences: Vec<Arc<Silence>>,
    /// Earlier versions have none.
    #[serde(default)]
    findings: Findings,
}

/// When a group became due, ms, and its alerts at that time.
pub(super) type DueAlerts = (i64, BTreeMap<u64, Alert>);

pub(super) fn is_global_group(key: &LogKey) -> bool {
    key.group.contains(&format!("{SCOPE_LABEL}=\"{GLOBAL}\""))
}

impl State {
    /// Takes over the result of the last poll of the other regions.
    pub fn set_standby(&mut self, standby: &Standby) {
        self.standby_delay = standby.delay;
        self.complete_elsewhere = Arc::clone(&standby.complete_elsewhere);
        self.unreachable_regions = Arc::clone(&standby.unreachable);
    }

    /// The log of global groups, the state of their alerts, and the visible silences that may match a global alert with one of these names.
    pub fn shared(
        &self,
        names: &BTreeSet<String>,
        is_visible: impl Fn(&Silence) -> bool,
        now: i64,
    ) -> SharedState {
        let log = self.log.iter().filter(|(key, _)| is_global_group(key));
        SharedState {
            log: log.map(|(key, entry)| (key.clone(), entry.clone())).collect(),
            silences: self.shared_silences(names, is_visible),
            findings: self.own_findings(now),
        }
    }

    /// Takes over what is newer in `region`. Returns the number of silences for which there is no room.
    pub fn merge(&mut self, region: &str, peer: &SharedState, now: i64) -> usize {
        self.merge_findings(region, &peer.findings, now);
        for (key, entry) in &peer.log {
            if is_global_group(key) && entry.expires_at > now && self.is_superseded_by(key, entry, now) {
                self.log.insert(key.clone(), entry.clone());
            }
        }
        self.merge_silences(region, &peer.silences, now)
    }

    fn is_superseded_by(&self, key: &LogKey, entry: &LogEntry, now: i64) -> bool {
        let firing = |fingerprint: &u64| {
            self.alerts
                .get(fingerprint)
                .filter(|alert| !alert.is_resolved(now) && !self.is_overruled(*fingerprint, now))
        };
        // This region has yet to evaluate the alert's end, and would report it as firing again.
        let is_behind = entry.resolved.iter().filter_map(firing).any(|alert| alert.confirmed_at() < entry.at);
        // Regions with different alerts in one group would otherwise overwrite each other's entries forever.
        let is_covered =
            |id: &u64| entry.firing.contains(id) || entry.resolved.contains(id) || firing(id).is_none();
        let Some(own) = self.log.get(key) else { return !is_behind };
        // During a partition, the other region has closed the group without knowing of an alert. That must be notified again.
        let is_closed_wrongly = entry.firing.is_empty()
            && own.firing.iter().filter_map(firing).any(|alert| alert.confirmed_at() >= entry.at);
        own.at < entry.at && (is_closed_wrongly || !is_behind && own.firing.iter().all(is_covered))
    }

    /// The alerts with which a due global group is flushed; `None` while it waits for another region.
    pub(super) fn after_standby(
        &mut self,
        config: &Config,
        route: &Route,
        id: &GroupId,
        muted: &BTreeSet<u64>,
        now: i64,
    ) -> Option<DueAlerts> {
        let group = self.groups.get_mut(id)?;
        let (at, due) = group.deferred.take().unwrap_or_else(|| (now, group.alerts.clone()));
        let group = self.groups.get(id)?;
        let is_logged = |alerts: &BTreeMap<u64, Alert>, since: i64| {
            let unmuted = alerts.keys().filter(|fingerprint| !muted.contains(fingerprint));
            let (resolved, firing): (BTreeSet<u64>, BTreeSet<u64>) =
                unmuted.partition(|one| alerts[one].is_resolved(now));
            config.receivers.get(&route.receiver).into_iter().flat_map(|receiver| &receiver.integrations).all(
                |integration| {
                    let key = LogKey {
                        group: group_key(route, &id.1),
                        receiver: route.receiver.clone(),
                        integration: integration.name.clone(),
                    };
                    let entry = self.log.get(&key);
                    entry.map_or(i64::MIN, |entry| entry.at) >= since
                        && reason(
                            entry,
                            &firing,
                            &resolved,
                            integration.send_resolved,
                            route.timers.repeat,
                            now,
                        )
                        .is_none()
                },
            )
        };
        // The other region may have notified twice since.
        let newest = due.values().map(|alert| alert.starts_at).max().unwrap_or(now);
        if is_logged(&group.alerts, newest) {
            return Some((at, group.alerts.clone()));
        }
        if due.keys().all(|one| muted.contains(one)) || is_logged(&due, i64::MIN) {
            return Some((at.min(now), due));
        }
        if !(at..at + self.standby_delay).contains(&now) {
            // Of the state before the wait, only a page that would otherwise be lost is still worth sending.
            let mut alerts = group.alerts.clone();
            let is_page = |(_, alert): &(u64, Alert)| !alert.is_resolved(now) && self.is_confirmed(alert);
            alerts.extend(due.into_iter().filter(is_page));
            return Some((at.min(now), alerts));
        }
        self.groups.get_mut(id)?.deferred = Some((at, due));
        self.timers.insert_unrecorded(id.clone(), now + RECHECK);
        None
    }
}
