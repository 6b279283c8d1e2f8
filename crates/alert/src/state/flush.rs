//! Flushes due groups: decides which notifications to send and records their outcomes.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use super::inhibit::InhibitSources;
use super::log::reason;
use super::{GroupId, InFlightFlush, LogEntry, LogKey, NotificationIntent, NotifyReason, State, group_key};
use crate::alert::Alert;
use crate::config::{Config, Integration};
use crate::route::Route;

/// A notification is tried for at least so long, ms, however short the group's interval.
const MIN_TRIES: i64 = 10_000;
/// How often a group with held alerts is checked, ms.
const HOLD_CHECK: i64 = 1000;
/// The longest repeat interval of a group that an unreachable region may resolve, ms. Below the default `group_interval`, so
/// that every flush repeats it.
const PARTITION_REPEAT: i64 = 4 * 60_000;

/// Somebody is to be told something.
#[derive(Clone, Debug, PartialEq)]
pub struct Notification {
    /// Who and of which group.
    pub key: LogKey,
    /// The group.
    pub group: GroupId,
    /// The route's labels: templates.
    pub route_labels: BTreeMap<String, String>,
    /// Why.
    pub reason: NotifyReason,
    /// The alerts, in the order in which they are shown.
    pub alerts: Vec<Alert>,
    /// What counts as now, ms.
    pub now: i64,
    /// Since when it is news, ms: when the receiver was last told of the group, or when the first of the alerts began.
    pub since: i64,
    /// Until when it is tried, ms.
    pub deadline: i64,
    /// By what the service knows the message before, which this one may take the place of.
    pub message: String,
}

/// What an integration is to get.
enum Decision {
    Tell(Box<Notification>),
    /// It knows all there is to know.
    Knows,
    /// It is still being told of the flush before.
    Busy,
}

/// A group that is due, with what else it takes to decide.
struct Due<'a> {
    id: &'a GroupId,
    route: &'a Route,
    key: String,
    alerts: Vec<Alert>,
    now: i64,
}

impl State {
    /// Decides who is to be told of groups that are due at `now`, and writes it down. Each notification must end in
    /// [`State::finish`].
    pub fn flush(&mut self, config: &Config, now: i64) -> Vec<Notification> {
        self.flush_unless_held(config, now, &|_| false)
    }

    /// The same without the alerts that are held. Unlike silenced ones, they are reported later, even if they have resolved.
    pub(crate) fn flush_unless_held(
        &mut self,
        config: &Config,
        now: i64,
        is_held: &dyn Fn(&Alert) -> bool,
    ) -> Vec<Notification> {
        let due = self.timers.iter().filter(|(_, next)| **next <= now).map(|(id, _)| id.clone());
        let mut due: Vec<GroupId> = due.collect();
        let disputed = self.disputed_alerts(&due, now);
        let held = self.postpone_held(&mut due, &disputed, now, is_held);
        if due.is_empty() {
            return Vec::new();
        }
        let mut muted = self.muted(config, &due, now);
        muted.extend(&held);
        let routes = config.all_routes();
        let mut notifications = Vec::new();
        for id in due {
            let Some(route) = routes.get(id.0.as_str()) else {
                self.timers.remove(&id);
                continue;
            };
            notifications.extend(self.flush_group(config.of_route(&id.0), route, &id, &muted, &held, now));
        }
        notifications
    }

    /// Returns the fingerprints of the held alerts in `due`. Their groups wait unless another alert fires there, because a
    /// notification without the held ones would report the group as resolved. The same goes for `disputed` alerts.
    fn postpone_held(
        &mut self,
        due: &mut Vec<GroupId>,
        disputed: &BTreeMap<GroupId, BTreeSet<u64>>,
        now: i64,
        is_held: &dyn Fn(&Alert) -> bool,
    ) -> BTreeSet<u64> {
        let notified = LazyCell::new(|| self.notified_as_firing());
        let is_doubtful = |fingerprint: &u64, alert: &Alert| {
            (self.awaits_evaluation(alert, now) || self.is_refuted(*fingerprint, alert, now))
                && !notified.contains(fingerprint)
        };
        let (mut fingerprints, mut waiting) = (BTreeSet::new(), Vec::new());
        due.retain(|id| {
            let alerts = self.groups.get(id).into_iter().flat_map(|group| &group.alerts);
            let (held, others): (Vec<_>, Vec<_>) =
                alerts.partition(|(fingerprint, alert)| is_held(alert) || is_doubtful(fingerprint, alert));
            let mut held: BTreeSet<u64> = held.into_iter().map(|(fingerprint, _)| *fingerprint).collect();
            held.extend(disputed.get(id).into_iter().flatten());

            let has_ended = |(fingerprint, alert): &(&u64, &Alert)| {
                alert.is_resolved(now) || self.is_overruled(**fingerprint, now)
            };
            let waits = !held.is_empty() && others.iter().all(has_ended);
            fingerprints.append(&mut held);
            waiting.extend(waits.then(|| id.clone()));
            !waits
        });
        for id in waiting {
            self.timers.insert_unrecorded(id, now + HOLD_CHECK);
        }
        fingerprints
    }

    /// Fingerprints of the alerts in `due` that are silenced, inhibited, or known to have ended in another region.
    fn muted(&mut self, config: &Config, due: &[GroupId], now: i64) -> BTreeSet<u64> {
        let silences = self.silence_index(now);
        let sources = InhibitSources::new(config, &self.alerts, now);
        let is_muted = |alert: &Alert| {
            let owner = config.tenants.owner_if_enabled(alert);
            sources.inhibit(alert).next().is_some()
                || silences.muting(&alert.labels, owner, now).next().is_some()
        };
        let alerts = due.iter().filter_map(|id| self.groups.get(id)).flat_map(|group| &group.alerts);
        alerts
            .filter(|(fingerprint, alert)| is_muted(alert) || self.is_overruled(**fingerprint, now))
            .map(|(fingerprint, _)| *fingerprint)
            .collect()
    }

    fn flush_group(
        &mut self,
        config: &Config,
        route: &Route,
        id: &GroupId,
        muted: &BTreeSet<u64>,
        held: &BTreeSet<u64>,
        now: i64,
    ) -> Vec<Notification> {
        let waits = model::scope::is_global(&id.1) && self.groups.contains_key(id);
        let deferred = waits.then(|| self.after_standby(config, route, id, muted, now)).flatten();
        if waits && deferred.is_none() {
            return Vec::new();
        }
        let Some(group) = self.groups.get_mut(id) else {
            self.timers.remove(id);
            return Vec::new();
        };
        let (due_at, members) = deferred.as_ref().map_or((now, &group.alerts), |(at, alerts)| (*at, alerts));
        self.timers.insert(id.clone(), due_at + route.timers.interval);
        group.muted_by = muted_by(config, route, now);
        let is_muted = !group.muted_by.is_empty();
        let resolved = members
            .iter()
            .filter(|(fingerprint, alert)| alert.is_resolved(now) && !held.contains(fingerprint));
        let mut sending = InFlightFlush {
            at: now,
            waiting: 0,
            failed: false,
            resolved: resolved.map(|(fingerprint, alert)| (*fingerprint, alert.updated_at)).collect(),
        };
        let told = members.iter().filter(|(fingerprint, _)| !is_muted && !muted.contains(fingerprint));
        let mut alerts: Vec<Alert> = told.map(|(_, alert)| alert.clone()).collect();
        alerts.sort_by(|a, b| crate::order::of_alerts(&a.labels, &b.labels));
        let due = Due { id, route, key: group_key(route, &id.1), alerts, now };
        let mut notifications = Vec::new();
        if let Some(receiver) = config.receivers.get(&route.receiver).filter(|_| !due.alerts.is_empty()) {
            for integration in &receiver.integrations {
                let tries = config.extras.time_for(&receiver.name, route.timers.interval.max(MIN_TRIES));
                match self.tell(&due, &receiver.name, integration, now + tries) {
                    Decision::Tell(notification) => notifications.push(*notification),
                    Decision::Knows => {}
                    // What is new is told with the next flush.
                    Decision::Busy => sending.failed = true,
                }
            }
        }
        sending.waiting = notifications.len();
        if let Some(group) = self.groups.get_mut(id) {
            group.sending = Some(sending);
        }
        self.end_flush(id);
        notifications
    }

    /// Decides whether an integration is to be told, and writes it down.
    fn tell(&mut self, due: &Due<'_>, receiver: &str, integration: &Integration, deadline: i64) -> Decision {
        let Due { route, alerts, now, .. } = due;
        let now = *now;
        let key = LogKey {
            group: due.key.clone(),
            receiver: receiver.to_owned(),
            integration: integration.name.clone(),
        };
        if self.intents.get(&key).is_some_and(|intent| intent.deadline > now) {
            return Decision::Busy;
        }
        let known = self.log.get(&key);
        let alerts: Vec<&Alert> =
            alerts.iter().filter(|alert| !self.is_too_old_to_notify(alert, known, now)).collect();
        let (resolved, firing): (Vec<&Alert>, Vec<&Alert>) =
            alerts.iter().partition(|alert| alert.is_resolved(now));
        let repeat = self.repeat_interval(due, integration, &firing);
        let set =
            |alerts: &[&Alert]| alerts.iter().map(|alert| alert.fingerprint()).collect::<BTreeSet<u64>>();
        let (firing, resolved) = (set(&firing), set(&resolved));
        let Some(reason) = reason(known, &firing, &resolved, integration.send_resolved, repeat, now) else {
            return Decision::Knows;
        };
        // The same for whoever sends it, when two nodes do.
        let first = || alerts.iter().map(|alert| alert.starts_at).min().unwrap_or(now);
        let since = known.map_or_else(first, |known| known.at);
        let message = known.filter(|_| reason != NotifyReason::First).map(|known| known.message.clone());
        let message = message.unwrap_or_default();
        // The entry must outlive the next flush, which would otherwise not report resolved alerts.
        let expires_at = now + 2 * route.timers.repeat.max(route.timers.interval);
        let entry = LogEntry { firing, resolved, at: now, expires_at, message: message.clone() };
        if !integration.send_resolved && entry.firing.is_empty() {
            // It does not want to know, but it counts as told.
            self.log.insert(key, entry);
            return Decision::Knows;
        }
        self.intents.insert(key.clone(), NotificationIntent { entry, deadline });
        let wanted = alerts.into_iter().filter(|alert| integration.send_resolved || !alert.is_resolved(now));
        Decision::Tell(Box::new(Notification {
            key,
            group: due.id.clone(),
            route_labels: route.labels.clone(),
            reason,
            alerts: wanted.cloned().collect(),
            now,
            since,
            deadline,
            message,
        }))
    }

    /// After how long a group with these `firing` alerts is notified again, ms.
    fn repeat_interval(&self, due: &Due<'_>, integration: &Integration, firing: &[&Alert]) -> i64 {
        let mut confirmed = firing.iter().filter(|alert| self.is_confirmed(alert)).peekable();
        // A repeat says that the incident is still going on.
        if confirmed.peek().is_none() {
            return i64::MAX;
        }

        let repeat = due.route.timers.repeat;
        let is_at_risk =
            integration.send_resolved && confirmed.any(|alert| self.may_be_resolved_elsewhere(due.id, alert));
        if is_at_risk { repeat.min(PARTITION_REPEAT) } else { repeat }
    }

    /// Notes by what the service knows a message that it has taken, or that it does not know the one before any more. Before
    /// [`State::finish`].
    pub fn name(&mut self, notification: &Notification, message: &str) {
        if let Some(intent) = self.intents.get_mut(&notification.key) {
            message.clone_into(&mut intent.entry.message);
        }
        if message.is_empty()
            && let Some(known) = self.log.get_mut(&notification.key)
        {
            known.message.clear();
        }
    }

    /// Starts `repeat_interval` at the delivery instead of the flush, as Alertmanager does. Call it before [`State::finish`].
    pub(crate) fn delivered_at(&mut self, notification: &Notification, now: i64) {
        if let Some(NotificationIntent { entry, .. }) = self.intents.get_mut(&notification.key) {
            entry.expires_at += now - entry.at;
            entry.at = now;
        }
    }

    /// Writes down what became of a notification. One that was not delivered is tried again with the next flush.
    pub fn finish(&mut self, notification: &Notification, delivered: bool) {
        if !delivered {
            if let Some(intent) = self.intents.get_mut(&notification.key) {
                intent.deadline = 0;
            }
        } else if let Some(intent) = self.intents.remove(&notification.key) {
            self.log.insert(notification.key.clone(), intent.entry);
        }
        let sending = self.groups.get_mut(&notification.group).and_then(|group| group.sending.as_mut());
        if let Some(sending) = sending.filter(|sending| sending.at == notification.now) {
            sending.waiting = sending.waiting.saturating_sub(1);
            sending.failed |= !delivered;
        }
        self.end_flush(&notification.group);
    }

    /// Once everybody has been told: forgets the alerts that had ended, unless there was news of them since.
    fn end_flush(&mut self, id: &GroupId) {
        let Some(group) = self.groups.get_mut(id) else { return };
        let Some(sending) = group.sending.take_if(|sending| sending.waiting == 0) else { return };
        if !sending.failed {
            for (fingerprint, updated_at) in sending.resolved {
                if group.alerts.get(&fingerprint).is_some_and(|alert| alert.updated_at == updated_at) {
                    group.alerts.remove(&fingerprint);
                }
            }
        }
        if group.alerts.is_empty() {
            self.groups.remove(id);
            self.timers.remove(id);
        }
    }
}

/// The time intervals that keep a route silent at `now`.
fn muted_by(config: &Config, route: &Route, now: i64) -> Vec<String> {
    let within = |name: &&String| {
        config
            .intervals
            .get(*name)
            .is_some_and(|intervals| intervals.iter().any(|interval| interval.contains(now)))
    };
    if !route.active.is_empty() && !route.active.iter().any(|name| within(&name)) {
        return route.active.clone();
    }
    route.muted.iter().filter(within).cloned().collect()
}
