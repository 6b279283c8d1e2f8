//! Incidents: the integrations that are owed the end of a group.
//!
//! An incident is recorded before a notification goes to an integration with `send_resolved`, and
//! removed when that same integration has accepted the end. Usually the group sends the end. If the
//! group is gone and the incident is still there, the incident sends it, whatever the cause: a
//! fallback, a silence, a changed route, or an outcome that was lost with a node.
//!
//! The notification log cannot serve for this. It says when a group needs no notification, which is
//! also the case after a fallback has accepted one.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use model::Labels;
use serde::{Deserialize, Serialize};

use super::flush::muting_time_intervals;
use super::{GroupId, LogKey, Notification, NotifyReason, State, alert_group_key};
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
    /// The alerts that the integration was last notified of.
    #[serde(with = "fingerprints")]
    pub(super) alerts: BTreeSet<u64>,
    /// [`Notification::since`] of the last notification, so that a repeated end keeps its
    /// idempotency key.
    pub(super) since: i64,
    /// If not empty, the only email recipients that still lack the end.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    deferred: Vec<String>,
    /// Set once the incident has outlived its group and its alerts.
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
    fn new((route, labels): &GroupId, route_labels: &BTreeMap<String, String>, since: i64) -> Self {
        Self {
            route: route.clone(),
            labels: labels.clone(),
            route_labels: route_labels.clone(),
            alerts: BTreeSet::new(),
            since,
            deferred: Vec::new(),
            ending: None,
            is_tentative: false,
        }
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
        }
    }
}

/// Iterates over the entries of `map` that belong to the group with the key `group`.
fn entries_of_group<'a, V>(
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
        let is_end = notification.is_end();
        let alerts = alerts
            .iter()
            .filter(|alert| is_end || !alert.is_resolved(*now));
        let incident = Incident {
            alerts: alerts.map(Alert::fingerprint).collect(),
            is_tentative: !is_end && !self.incidents.contains_key(key),
            ..Incident::new(group, route_labels, *since)
        };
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
        if is_closed {
            self.incidents.remove(key);
        }
    }

    /// Whether the integration `key` may consider its group firing. This also works on the records
    /// of versions that stored no incidents.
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

    /// Returns the keys of the incidents whose group is gone, and whose alerts have ended and are
    /// not held back.
    fn incidents_left_behind(
        &self,
        config: &Config,
        now: i64,
        is_held: &dyn Fn(&Alert) -> bool,
    ) -> Vec<LogKey> {
        // A reload can change the ID of a group and keep its key.
        let live_keys = LazyCell::new(|| {
            let routes = config.all_routes();
            let key_of = |(route, labels): &GroupId| {
                Some(self.group_key(routes.get(route.as_str())?, labels))
            };
            BTreeSet::from_iter(self.groups.keys().filter_map(key_of))
        });
        let is_left_behind = |(key, incident): &(&LogKey, &Incident)| {
            let mut alerts = incident.alerts.iter().filter_map(|it| self.alerts.get(it));
            alerts.all(|alert| alert.is_resolved(now) && !is_held(alert))
                && !live_keys.contains(&key.group)
                && entries_of_group(&self.intents, &key.group).all(|(_, it)| it.deadline <= now)
        };
        let incidents = self.incidents.iter().filter(is_left_behind);
        incidents.map(|(key, _)| key.clone()).collect()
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
        for key in self.incidents_left_behind(config, now, is_held) {
            let mut incident = self.incidents[&key].clone();
            let route = routes.get(incident.route.as_str());
            let own_config = config.config_for_route(&incident.route);
            let interval = route.map_or(&own_config.route, |it| it).timers.interval;
            let is_waiting =
                |it: Ending| it.is_exhausted() || now < it.deadline.max(it.last_at + interval);
            if incident.ending.is_some_and(is_waiting)
                || route.is_some_and(|it| !muting_time_intervals(own_config, it, now).is_empty())
            {
                continue;
            }

            // A missing receiver may return, with a rollback or with the next lease holder.
            let mut deadline = 0;
            match config.find_integration(&key) {
                None => {}
                Some(integration) if integration.send_resolved => {
                    deadline = now + FALLBACK_TIMEOUT_MS;
                    ends.push(self.build_end(config, &key, &incident, now, deadline));
                    self.log_group_as_resolved(&key.group, now);
                }
                Some(_) => {
                    self.incidents.remove(&key);
                    continue;
                }
            }
            incident.ending = Some(Ending {
                first_at: incident.ending.map_or(now, |ending| ending.first_at),
                last_at: now,
                deadline,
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
            group: (incident.route.clone(), incident.labels.clone()),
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
    pub(super) fn log_group_as_resolved(&mut self, group: &str, now: i64) {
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
            !is_old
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

    /// Derives the incidents of the current groups from what versions without incidents have
    /// stored: the notification log, the notifications in flight, and the deliveries to fallbacks.
    pub(super) fn adopt_incidents_of_earlier_versions(&mut self, config: &Config, now: i64) {
        let accepted = self.journal.values().filter(|it| it.error.is_empty());
        let last_accepted = BTreeMap::from_iter(accepted.map(|it| (&it.key, it)));
        let at_fallbacks = last_accepted
            .into_iter()
            .filter(|(_, it)| it.firing > 0 && !it.instead_of.is_empty());
        let logged = self.log.iter().filter(|(_, it)| !it.firing.is_empty());
        let in_flight =
            (self.intents.iter()).filter(|(_, it)| it.deadline != 0 && !it.entry.firing.is_empty());
        let mut unrecorded: BTreeMap<LogKey, i64> = (at_fallbacks.map(|(key, it)| (key, it.at)))
            .chain(in_flight.map(|(key, it)| (key, it.entry.at)))
            .chain(logged.map(|(key, it)| (key, it.at)))
            .map(|(key, at)| (key.clone(), at.min(now)))
            .collect();
        unrecorded.retain(|key, _| {
            let integration = config.find_integration(key);
            !self.incidents.contains_key(key) && integration.is_some_and(|it| it.send_resolved)
        });

        let routes = config.all_routes();
        for (id, group) in &self.groups {
            let Some(route) = routes.get(id.0.as_str()) else {
                continue;
            };
            // Those versions gave built-in alerts the groups and keys of ordinary ones.
            let group_key = alert_group_key(route, &route.group_labels_for_alert(&id.1));
            for (key, since) in entries_of_group(&unrecorded, &group_key) {
                let mut incident = (self.incidents.remove(key))
                    .unwrap_or_else(|| Incident::new(id, &route.labels, *since));
                incident.alerts.extend(group.alerts.keys());
                self.incidents.insert(key.clone(), incident);
            }
        }
    }
}
