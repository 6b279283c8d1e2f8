//! Incidents: the integrations that are owed the end of a group.
//!
//! An incident is recorded before a firing notification goes to an integration with
//! `send_resolved`, and removed when that same integration has accepted the end. Usually the group
//! sends the end. If the incident's alerts have ended and the group has nothing left to notify, the
//! incident sends it, whatever the cause: a fallback, a silence, a changed route, or an outcome that
//! was lost with a node. Regions copy each other's incidents of global groups.
//!
//! The notification log cannot serve for this. It says when a group needs no notification, which is
//! also the case after a fallback has accepted one.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use model::Labels;
use model::scope::has_global_rule_scope_label;
use serde::{Deserialize, Serialize};

use super::flush::muting_time_intervals;
use super::peers::is_global_alert_group;
use super::{GroupId, LogEntry, LogKey, Notification, NotifyReason, SILENCE_RETENTION_MS, State};
use crate::alert::{Alert, Expiry};
use crate::config::{Config, FALLBACK_TIMEOUT_MS};
use crate::encoding::{fingerprints, labels};

/// For how long an incident tries to send its end, in ms.
const MAX_ENDING_MS: i64 = 24 * 3_600_000;

/// What an integration may consider firing, with all that is needed to send the end.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Incident {
    /// The ID of the group's route, which a reload may have removed.
    route: String,
    #[serde(with = "labels")]
    labels: Labels,
    route_labels: BTreeMap<String, String>,
    /// [`Notification::key_region`] of the notification that opened the incident.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    key_region: String,
    /// The alerts that the integration may consider firing.
    #[serde(with = "fingerprints")]
    pub(super) alerts: BTreeSet<u64>,
    /// [`Notification::since`] of the last notification, so that a repeated end keeps its
    /// idempotency key.
    pub(super) since: i64,
    /// The time of the last firing notification, in ms.
    #[serde(default)]
    notified_at: i64,
    /// Whether another region sent that notification.
    #[serde(default)]
    is_copy: bool,
    /// If not empty, the only email recipients that still lack the end.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    deferred: Vec<String>,
    /// Set once the incident has to send its end itself.
    pub(super) ending: Option<Ending>,
    /// Whether only a notification in flight can have opened the incident. Its outcome is lost with
    /// the node, so a stored incident is never tentative.
    #[serde(skip)]
    is_tentative: bool,
}

/// The attempts of an incident to send its end. Times are in ms.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Ending {
    first_at: i64,
    pub(super) last_at: i64,
    /// When the retries of the attempt in flight stop, or 0 if there is none.
    deadline: i64,
}

impl Ending {
    /// Whether the last attempt has been made.
    fn is_exhausted(self) -> bool {
        self.last_at - self.first_at > MAX_ENDING_MS
    }
}

/// What an integration itself did with a notification, whatever its fallbacks did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Receipt {
    /// It accepted the notification, except for these email recipients, who must be tried again.
    Accepted(Vec<String>),
    /// It may have accepted the notification.
    Unknown,
    /// It certainly did not accept the notification.
    Rejected,
}

impl Incident {
    pub(super) fn new(
        (route, labels): &GroupId,
        route_labels: &BTreeMap<String, String>,
        since: i64,
    ) -> Self {
        Self {
            route: route.clone(),
            labels: labels.clone(),
            route_labels: route_labels.clone(),
            key_region: String::new(),
            alerts: BTreeSet::new(),
            since,
            notified_at: since,
            is_copy: false,
            deferred: Vec::new(),
            ending: None,
            is_tentative: false,
        }
    }

    fn group_id(&self) -> GroupId {
        (self.route.clone(), self.labels.clone())
    }

    /// Whether this region can tell when the incident ends. It cannot for a copy whose alerts it has
    /// not seen firing.
    fn is_witnessed(&self, alerts: &BTreeMap<u64, Alert>) -> bool {
        let mut known = self.alerts.iter().filter_map(|it| alerts.get(it));
        !self.is_copy || known.any(|alert| alert.ends_at >= self.since)
    }

    /// Whether the log `entry` of the incident's key records a later end.
    fn is_ended_by(&self, entry: Option<&LogEntry>) -> bool {
        entry.is_some_and(|it| it.firing.is_empty() && it.at >= self.notified_at)
    }

    /// Returns an alert that stands for those that have left the alert table.
    fn alert_from_group_labels(&self, now: i64) -> Alert {
        Alert {
            labels: self.labels.clone(),
            annotations: Labels::empty(),
            starts_at: self.since.min(now),
            ends_at: now,
            updated_at: now,
            timeout: false,
            generator_url: String::new(),
            expiry: Expiry::Ended,
            owner: None,
            evidence: None,
            is_from_rule: false,
        }
    }
}

/// Iterates over the entries of `map` that belong to the group with the key `group`.
pub(super) fn entries_of_group<'a, V>(
    map: &'a BTreeMap<LogKey, V>,
    group: &'a str,
) -> impl Iterator<Item = (&'a LogKey, &'a V)> {
    let first = LogKey {
        group: group.to_owned(),
        receiver: String::new(),
        integration: String::new(),
    };
    map.range(first..)
        .take_while(move |(key, _)| key.group == group)
}

impl State {
    /// Returns the region in the key of the group `id` for receivers. While any integration may
    /// consider the group firing, that is the region that it got, whatever has changed since.
    pub(super) fn key_region_of_group(&self, config: &Config, id: &GroupId, key: &str) -> String {
        let incidents = entries_of_group(&self.incidents, key).map(|(_, it)| &it.key_region);
        let intents = entries_of_group(&self.intents, key).map(|(_, it)| &it.entry.key_region);
        let firing = entries_of_group(&self.log, key).filter(|(_, it)| !it.firing.is_empty());
        let mut open = (incidents.chain(intents)).chain(firing.map(|(_, it)| &it.key_region));
        match open.next() {
            Some(region) => region.clone(),
            // Any region must be able to end the incident of a global alert.
            None if has_global_rule_scope_label(&id.1) => String::new(),
            None if config.extras.keeps_alertmanager_keys => String::new(),
            None => self.key_region.clone(),
        }
    }

    /// Records that `notification` is about to go to the integration `key`, which has
    /// `send_resolved`.
    pub(crate) fn open_incident(&mut self, key: &LogKey, notification: &Notification) {
        let Notification {
            group,
            route_labels,
            alerts,
            since,
            now,
            ..
        } = notification;
        if notification.is_end() {
            // An end opens nothing.
            if let Some(incident) = self.incidents.get_mut(key) {
                incident.since = *since;
                incident
                    .alerts
                    .extend(alerts.iter().map(Alert::fingerprint));
            }
            return;
        }
        let firing = alerts.iter().filter(|alert| !alert.is_resolved(*now));
        let incident = Incident {
            alerts: firing.map(Alert::fingerprint).collect(),
            key_region: notification.key_region.clone(),
            notified_at: *now,
            is_tentative: !self.incidents.contains_key(key),
            ..Incident::new(group, route_labels, *since)
        };
        self.renew_incident(key, incident, *now);
    }

    /// Replaces the incident `key`. It keeps the alerts that still fire, which a notification omits
    /// while they are muted.
    fn renew_incident(&mut self, key: &LogKey, mut incident: Incident, now: i64) {
        let earlier = self
            .incidents
            .get(key)
            .into_iter()
            .flat_map(|it| &it.alerts);
        let is_firing = |it: &&u64| self.alerts.get(it).is_some_and(|it| !it.is_resolved(now));
        incident.alerts.extend(earlier.filter(is_firing));
        self.incidents.insert(key.clone(), incident);
    }

    /// Records what the integration `key` did with `notification`.
    pub(crate) fn record_receipt(
        &mut self,
        key: &LogKey,
        notification: &Notification,
        receipt: &Receipt,
    ) {
        let Some(incident) = self.incidents.get_mut(key) else {
            return;
        };
        let was_tentative = std::mem::take(&mut incident.is_tentative);
        if let Some(ending) = &mut incident.ending {
            ending.deadline = 0;
        }
        let is_closed = match receipt {
            Receipt::Accepted(deferred) if notification.is_end() => {
                incident.deferred.clone_from(deferred);
                deferred.is_empty()
            }
            Receipt::Accepted(_) | Receipt::Unknown => false,
            Receipt::Rejected => was_tentative,
        };
        if is_closed
            && let Some(incident) = self.incidents.remove(key)
            && notification.is_end()
            && is_global_alert_group(key)
        {
            // The log shows the end to the other regions, also that of a fallback.
            let mut entry = self.log.get(key).cloned().unwrap_or_default();
            entry.resolve_all(notification.now);
            entry.resolved = incident.alerts;
            entry.expires_at = entry.expires_at.max(notification.now + MAX_ENDING_MS);
            self.log.insert(key.clone(), entry);
        }
    }

    /// Whether the integration `key` may consider its group firing. This also works without a
    /// stored incident.
    pub(crate) fn may_have_incident(&self, key: &LogKey) -> bool {
        let intent = self.intents.get(key).map(|intent| &intent.entry);
        let mut entries = self.log.get(key).into_iter().chain(intent);
        self.incidents.contains_key(key) || entries.any(|entry| !entry.firing.is_empty())
    }

    /// Whether an incident of the group with the key `group` is sending its end. The group must
    /// wait for that, or the end could overtake its notification and close the new incident.
    pub(super) fn is_end_in_flight(&self, group: &str, now: i64) -> bool {
        entries_of_group(&self.incidents, group)
            .any(|(_, incident)| incident.ending.is_some_and(|ending| ending.deadline > now))
    }

    /// Returns the keys of the incidents that have ended, and whose end no group is going to send.
    ///
    /// Receivers derive their incident keys from the group key alone, and two of them may lead to
    /// one service. So nothing ends while another receiver has, or is about to get, a firing alert
    /// under the same group key.
    fn incidents_left_behind(
        &mut self,
        config: &Config,
        now: i64,
        is_held: &dyn Fn(&Alert) -> bool,
    ) -> BTreeSet<LogKey> {
        let has_ended = |incident: &Incident| {
            let mut alerts = incident.alerts.iter().filter_map(|it| self.alerts.get(it));
            alerts.all(|alert| alert.is_resolved(now) && !is_held(alert))
        };
        let is_over = |(key, incident): &(&LogKey, &Incident)| {
            entries_of_group(&self.incidents, &key.group).all(|(_, it)| has_ended(it))
                && entries_of_group(&self.intents, &key.group).all(|(_, it)| it.deadline <= now)
                && incident.is_witnessed(&self.alerts)
        };
        let ended = self.incidents.iter().filter(is_over);
        let (keys, ids): (Vec<_>, Vec<_>) =
            ended.map(|(key, it)| (key.clone(), it.group_id())).unzip();
        if keys.is_empty() {
            return BTreeSet::new();
        }

        // A reload can change the ID of a group and keep its key.
        let group_keys = BTreeSet::from_iter(keys.iter().map(|key| &key.group));
        let routes = config.all_routes();
        let with_key = |id: &GroupId| {
            let key = self.group_key(routes.get(id.0.as_str())?, &id.1);
            group_keys.contains(&key).then(|| (id.clone(), key))
        };
        let (live_ids, live_keys): (Vec<_>, Vec<_>) =
            self.groups.keys().filter_map(with_key).unzip();
        let muted = match live_ids.is_empty() {
            true => BTreeSet::new(),
            false => self.muted_fingerprints(config, &live_ids, now),
        };
        // A resolved alert leaves its group with the next flush, which may send the end.
        let needs_flush = |(id, _): &(&GroupId, String)| {
            let mut alerts = self.groups[*id].alerts.iter();
            alerts
                .any(|(fingerprint, alert)| alert.is_resolved(now) || !muted.contains(fingerprint))
        };
        let busy = live_ids.iter().zip(live_keys).filter(needs_flush);
        let busy = BTreeSet::from_iter(busy.map(|(_, key)| key));
        let disputed = self.alerts_firing_only_in_other_regions(&ids, now);
        let is_left_behind = |(key, id): &(LogKey, &GroupId)| {
            !busy.contains(&key.group) && disputed.get(*id).is_none_or(BTreeSet::is_empty)
        };
        let left_behind = keys.into_iter().zip(&ids).filter(is_left_behind);
        left_behind.map(|(key, _)| key).collect()
    }

    /// Returns the ends that incidents must send at `now`. Each is tried once per `group_interval`.
    pub(super) fn plan_owed_ends(
        &mut self,
        config: &Config,
        now: i64,
        is_held: &dyn Fn(&Alert) -> bool,
    ) -> Vec<Notification> {
        let routes = LazyCell::new(|| config.all_routes());
        let mut ends = Vec::new();
        let left_behind = self.incidents_left_behind(config, now, is_held);
        // If alerts fire again before the end has arrived, the next end starts afresh.
        self.incidents.update_matching_entries(
            |key, it| it.ending.is_some_and(|it| it.deadline <= now) && !left_behind.contains(key),
            |it| it.ending = None,
        );
        for key in left_behind {
            let mut incident = self.incidents[&key].clone();
            let route = routes.get(incident.route.as_str());
            let own_config = config.config_for_route(&incident.route);
            let interval = route.map_or(&own_config.route, |it| it).timers.interval;
            let ending = *incident.ending.get_or_insert(Ending {
                first_at: now,
                last_at: now - interval,
                deadline: 0,
            });
            if ending.is_exhausted()
                || now < ending.deadline.max(ending.last_at + interval)
                || route.is_some_and(|it| !muting_time_intervals(own_config, it, now).is_empty())
            {
                continue;
            }
            if is_global_alert_group(&key) && now < ending.first_at + self.standby_delay {
                if ending.first_at == now {
                    self.incidents.insert(key, incident);
                }
                continue;
            }

            // A missing receiver may return, with a rollback or with the next lease holder.
            let mut deadline = 0;
            match config.find_integration(&key) {
                None if !incident.is_copy => {}
                Some(integration) if integration.send_resolved => {
                    deadline = now + FALLBACK_TIMEOUT_MS;
                    ends.push(self.build_end(config, &key, &incident, now, deadline));
                    self.log_group_as_resolved(&key.group, now);
                }
                _ => {
                    self.incidents.remove(&key);
                    continue;
                }
            }
            incident.ending = Some(Ending {
                last_at: now,
                deadline,
                ..ending
            });
            self.incidents.insert(key, incident);
        }
        ends
    }

    fn build_end(
        &self,
        config: &Config,
        key: &LogKey,
        incident: &Incident,
        now: i64,
        deadline: i64,
    ) -> Notification {
        let alerts = incident.alerts.iter().filter_map(|it| self.alerts.get(it));
        // An alert with these labels may have got another owner, whose alerts a tenant must not see.
        let tenant = config.tenants.tenant_config_for_route(&key.group);
        let is_visible = |alert: &&Alert| {
            tenant.is_none_or(|it| it.tenant.as_str() == config.tenants.owning_tenant(alert))
        };
        let mut alerts = Vec::from_iter(alerts.filter(is_visible).cloned());
        alerts.sort_by(|a, b| crate::order::compare_alerts(&a.labels, &b.labels));
        if alerts.is_empty() {
            alerts.push(incident.alert_from_group_labels(now));
        }
        let message = self.log.get(key).map(|entry| entry.message.clone());
        Notification {
            key: key.clone(),
            key_region: incident.key_region.clone(),
            group: incident.group_id(),
            route_labels: incident.route_labels.clone(),
            reason: NotifyReason::AllResolved,
            alerts,
            now,
            since: incident.since,
            deadline,
            previous_message_id: message.unwrap_or_default(),
            only_recipients: incident.deferred.clone(),
            is_owed_end: true,
        }
    }

    /// Makes the next firing alert of a group cause a first notification, because its incidents may
    /// be closed by then.
    fn log_group_as_resolved(&mut self, group: &str, now: i64) {
        let firing = entries_of_group(&self.log, group).filter(|(_, it)| !it.firing.is_empty());
        for key in Vec::from_iter(firing.map(|(key, _)| key.clone())) {
            if let Some(entry) = self.log.get_mut(&key) {
                entry.resolve_all(now);
            }
        }
    }

    /// Forgets the incidents that have failed to send their end for too long, and returns them.
    pub(crate) fn abandon_old_incidents(&mut self, now: i64) -> Vec<LogKey> {
        let mut abandoned = Vec::new();
        self.incidents.retain(|key, incident| {
            let is_old = incident
                .ending
                .is_some_and(|it| it.is_exhausted() && it.deadline <= now);
            abandoned.extend(is_old.then(|| key.clone()));
            // The region that has notified still owes this end, and reports if it fails.
            let is_unused_copy = !incident.is_witnessed(&self.alerts)
                && incident.notified_at + SILENCE_RETENTION_MS < now;
            !is_old && !is_unused_copy
        });
        abandoned
    }

    /// Whether an incident may have to send its end although no group is due.
    pub(crate) fn has_incidents(&self) -> bool {
        !self.incidents.is_empty()
    }

    /// Resumes the ends that were in flight on the previous lease holder: they are sent again at
    /// once, except to `no_duplicate` receivers.
    pub(super) fn resume_ends_in_flight(&mut self, config: &Config) {
        let is_in_flight = |it: &Incident| it.ending.is_some_and(|ending| ending.deadline != 0);
        self.incidents
            .retain(|key, incident| !is_in_flight(incident) || !config.is_no_duplicate(key));
        self.incidents
            .update_matching_entries(|_, it| is_in_flight(it), |it| it.ending = None);
    }

    /// Returns the incidents of global groups, for the other regions.
    pub(super) fn incidents_to_share(&self) -> Vec<(LogKey, Incident)> {
        let incidents = self.incidents.iter();
        let shared = incidents.filter(|(key, it)| is_global_alert_group(key) && !it.is_tentative);
        shared.map(|(key, it)| (key.clone(), it.clone())).collect()
    }

    /// Copies another region's newer `incidents`, and forgets those whose end its `log` shows.
    pub(super) fn merge_peer_incidents(
        &mut self,
        incidents: &[(LogKey, Incident)],
        log: &[(LogKey, LogEntry)],
        now: i64,
    ) {
        let open = BTreeSet::from_iter(incidents.iter().map(|(key, _)| key));
        for (key, entry) in log.iter().filter(|(key, _)| !open.contains(key)) {
            let is_ended = |it: &Incident| it.is_ended_by(Some(entry));
            if is_global_alert_group(key)
                && self.incidents.get(key).is_some_and(is_ended)
                && !self.is_end_in_flight(&key.group, now)
            {
                self.incidents.remove(key);
            }
        }

        let progress = |it: &Incident| (it.notified_at, !it.deferred.is_empty());
        for (key, theirs) in incidents {
            let is_newer = match self.incidents.get(key) {
                Some(ours) => progress(ours) < progress(theirs),
                // Regions must not hand each other an incident that they have closed or given up.
                None => theirs.ending.is_none() && !theirs.is_ended_by(self.log.get(key)),
            };
            if is_newer && is_global_alert_group(key) && !self.is_end_in_flight(&key.group, now) {
                let copy = Incident {
                    is_copy: true,
                    ending: None,
                    ..theirs.clone()
                };
                self.renew_incident(key, copy, now);
            }
        }
    }
}
