//! Flushes due groups: decides which notifications to send and records their outcomes.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use super::inhibit::InhibitSources;
use super::notification_log::reason_to_send_notification;
use super::{
    GroupId, InFlightFlush, LogEntry, LogKey, NotificationIntent, NotifyReason, Receipt, State,
};
use crate::alert::Alert;
use crate::config::{Config, Integration};
use crate::route::Route;

/// The minimum time for which a notification is retried, in ms, however short `group_interval` is.
const MIN_RETRY_WINDOW_MS: i64 = 10_000;
/// How often a group that is postponed is checked again, in ms.
const HOLD_CHECK_INTERVAL_MS: i64 = 1000;
/// The maximum repeat interval, in ms, of a firing alert group for which an unreachable region
/// might send a resolved notification. It is below the default `group_interval`, so that the firing
/// notification is repeated at every group interval.
const PARTITION_REPEAT_INTERVAL_MS: i64 = 4 * 60_000;

/// A notification about one group, to be sent to one integration.
#[derive(Clone, Debug, PartialEq)]
pub struct Notification {
    /// The notification's group key, receiver and integration.
    pub key: LogKey,
    /// The region that precedes the group key for receivers, or empty for none.
    pub key_region: String,
    /// The ID of the alert group.
    pub group: GroupId,
    /// The route's labels, as unrendered templates.
    pub route_labels: BTreeMap<String, String>,
    /// The change or timer that triggered the notification.
    pub reason: NotifyReason,
    /// The alerts of the notification, in display order.
    pub alerts: Vec<Alert>,
    /// The time of the flush, in ms.
    pub now: i64,
    /// The time of the alert group's last notification to this integration or, if there was none,
    /// the earliest start of its alerts, in ms.
    pub since: i64,
    /// The time at which retries stop, in ms.
    pub deadline: i64,
    /// The ID that the receiving service assigned to the previous message, which this notification
    /// may update. Empty if there is none.
    pub previous_message_id: String,
    /// If not empty, the only email recipients to notify, because the others have this notification.
    pub only_recipients: Vec<String>,
    /// Whether this is an end that the integration is still owed, and that its group does not send.
    pub is_owed_end: bool,
}

impl Notification {
    /// Whether the notification reports that no alert of the group fires.
    pub(crate) fn is_end(&self) -> bool {
        self.reason == NotifyReason::AllResolved
    }
}

/// The result of deciding whether to notify an integration.
enum Decision {
    Notify(Box<Notification>),
    /// The integration needs no notification.
    UpToDate,
    /// The notification of the previous flush is still in flight.
    InFlight,
}

/// A group that is being flushed, with its route and its unmuted alerts.
struct DueGroup<'a> {
    id: &'a GroupId,
    route: &'a Route,
    key: String,
    key_region: String,
    alerts: Vec<Alert>,
    now: i64,
}

impl State {
    /// Flushes the groups that are due at `now`: returns their notifications and records the intent
    /// to send them. The caller must pass each notification to [`State::finish_notification`].
    pub fn flush_due_alert_groups(&mut self, config: &Config, now: i64) -> Vec<Notification> {
        self.flush_groups_except_held_alerts(config, now, &|_| false)
    }

    /// Whether a group that is due has an alert whose end needs a confirmed lease.
    pub(crate) fn is_any_end_due(&self, now: i64) -> bool {
        let due = self.timers.iter().filter(|(_, next)| **next <= now);
        let groups = due.filter_map(|(id, _)| self.groups.get(id));
        (groups.flat_map(|group| group.alerts.values()))
            .any(|it| it.is_resolved_and_needs_lease(now))
    }

    /// Like [`State::flush_due_alert_groups`], but holds back the alerts for which `is_held`
    /// returns true. Unlike silenced alerts, they are notified later, even if they have resolved by
    /// then.
    pub(crate) fn flush_groups_except_held_alerts(
        &mut self,
        config: &Config,
        now: i64,
        is_held: &dyn Fn(&Alert) -> bool,
    ) -> Vec<Notification> {
        let due = self
            .timers
            .iter()
            .filter(|(_, next)| **next <= now)
            .map(|(id, _)| id.clone());
        let mut due: Vec<GroupId> = due.collect();
        let disputed = self.alerts_firing_only_in_other_regions(&due, now);
        let held = self.postpone_groups_with_held_alerts(&mut due, &disputed, now, is_held);
        let mut notifications = self.plan_owed_ends(config, now, is_held);
        if due.is_empty() {
            return notifications;
        }

        let mut muted = self.muted_fingerprints(config, &due, now);
        muted.extend(&held);
        let routes = config.all_routes();

        for id in due {
            let Some(route) = routes.get(id.0.as_str()) else {
                self.timers.remove(&id);
                continue;
            };
            if self.is_end_in_flight(&self.group_key(route, &id.1), now) {
                self.timers
                    .insert_untracked(id, now + HOLD_CHECK_INTERVAL_MS);
                continue;
            }
            notifications.extend(self.flush_group(config, route, &id, &muted, &held, now));
        }
        notifications
    }

    /// Returns the fingerprints of the alerts in the groups `due` that must not be notified yet:
    /// those that are held back, and those that fire only in another region (`disputed`). Postpones
    /// their groups and removes them from `due`, unless another alert of the group fires, because a
    /// notification without these alerts would report the group as resolved.
    fn postpone_groups_with_held_alerts(
        &mut self,
        due: &mut Vec<GroupId>,
        disputed: &BTreeMap<GroupId, BTreeSet<u64>>,
        now: i64,
        is_held: &dyn Fn(&Alert) -> bool,
    ) -> BTreeSet<u64> {
        let notified = LazyCell::new(|| self.fingerprints_notified_as_firing());
        let is_doubtful = |fingerprint: &u64, alert: &Alert| {
            (self.is_alert_awaiting_rule_evaluation_after_outage(alert, now)
                || self.is_alert_inactive_in_region_with_complete_data(*fingerprint, alert, now))
                && !notified.contains(fingerprint)
        };

        let mut fingerprints = BTreeSet::new();
        let mut postponed = Vec::new();
        due.retain(|id| {
            let alerts = self
                .groups
                .get(id)
                .into_iter()
                .flat_map(|group| &group.alerts);
            let (held, others): (Vec<_>, Vec<_>) = alerts.partition(|(fingerprint, alert)| {
                is_held(alert) || is_doubtful(fingerprint, alert)
            });
            let mut held: BTreeSet<u64> = held
                .into_iter()
                .map(|(fingerprint, _)| *fingerprint)
                .collect();
            held.extend(disputed.get(id).into_iter().flatten());

            let has_ended = |(fingerprint, alert): &(&u64, &Alert)| {
                alert.is_resolved(now) || self.is_resolved_in_peer_region(**fingerprint, now)
            };
            // A repeat would present the state from before a long outage as news.
            let is_old_news = |(fingerprint, alert): &(&u64, &Alert)| {
                self.is_unconfirmed_after_long_outage(alert, now) && notified.contains(fingerprint)
            };
            let must_wait = !held.is_empty() && others.iter().all(has_ended)
                || !others.is_empty() && others.iter().all(is_old_news);
            fingerprints.append(&mut held);
            postponed.extend(must_wait.then(|| id.clone()));
            !must_wait
        });

        for id in postponed {
            self.timers
                .insert_untracked(id, now + HOLD_CHECK_INTERVAL_MS);
        }
        fingerprints
    }

    /// Returns the fingerprints of the alerts in `due` that are silenced, inhibited, or known to
    /// have resolved in another region.
    pub(super) fn muted_fingerprints(
        &mut self,
        config: &Config,
        due: &[GroupId],
        now: i64,
    ) -> BTreeSet<u64> {
        let silences = self.silence_index(now);
        let sources = InhibitSources::new(config, &self.alerts, now);
        let is_muted = |alert: &Alert| {
            let owner = config.tenants.owning_tenant_if_multi_tenant(alert);
            sources.inhibiting_fingerprints(alert).next().is_some()
                || silences
                    .muting_silences(&alert.labels, owner, now)
                    .next()
                    .is_some()
        };
        let alerts = due
            .iter()
            .filter_map(|id| self.groups.get(id))
            .flat_map(|group| &group.alerts);
        alerts
            .filter(|(fingerprint, alert)| {
                is_muted(alert) || self.is_resolved_in_peer_region(**fingerprint, now)
            })
            .map(|(fingerprint, _)| *fingerprint)
            .collect()
    }

    fn flush_group(
        &mut self,
        root_config: &Config,
        route: &Route,
        id: &GroupId,
        muted: &BTreeSet<u64>,
        held: &BTreeSet<u64>,
        now: i64,
    ) -> Vec<Notification> {
        let config = root_config.config_for_route(&id.0);
        let uses_standby =
            model::scope::has_global_rule_scope_label(&id.1) && self.groups.contains_key(id);
        let deferred = uses_standby
            .then(|| self.alerts_to_flush_after_standby_delay(config, route, id, muted, now))
            .flatten();
        if uses_standby && deferred.is_none() {
            return Vec::new();
        }

        let Some(group) = self.groups.get_mut(id) else {
            self.timers.remove(id);
            return Vec::new();
        };
        let (due_at, members) = deferred
            .as_ref()
            .map_or((now, &group.alerts), |(at, alerts)| (*at, alerts));
        self.timers
            .insert(id.clone(), due_at + route.timers.interval);
        group.muted_by = muting_time_intervals(config, route, now);
        let is_muted = !group.muted_by.is_empty();

        let resolved = members
            .iter()
            .filter(|(fingerprint, alert)| alert.is_resolved(now) && !held.contains(fingerprint));
        let mut in_flight = InFlightFlush {
            started_at: now,
            pending: 0,
            has_failed: false,
            resolved: resolved
                .map(|(fingerprint, alert)| (*fingerprint, alert.updated_at))
                .collect(),
        };

        let unmuted = members
            .iter()
            .filter(|(fingerprint, _)| !is_muted && !muted.contains(fingerprint));
        let mut alerts: Vec<Alert> = unmuted.map(|(_, alert)| alert.clone()).collect();
        alerts.sort_by(|a, b| crate::order::compare_alerts(&a.labels, &b.labels));
        let key = self.group_key(route, &id.1);
        let due = DueGroup {
            id,
            route,
            key_region: self.key_region_of_group(root_config, id, &key),
            key,
            alerts,
            now,
        };

        let mut notifications = Vec::new();
        if let Some(receiver) = config
            .receivers
            .get(&route.receiver)
            .filter(|_| !due.alerts.is_empty())
        {
            for integration in &receiver.integrations {
                let retry_window = config.extras.delivery_timeout(
                    &receiver.name,
                    route.timers.interval.max(MIN_RETRY_WINDOW_MS),
                );
                match self.plan_notification(&due, &receiver.name, integration, now + retry_window)
                {
                    Decision::Notify(notification) => notifications.push(*notification),
                    Decision::UpToDate => {}
                    // While the previous notification is in flight, the group's changes wait for
                    // the next flush.
                    Decision::InFlight => in_flight.has_failed = true,
                }
            }
        }

        in_flight.pending = notifications.len();
        if let Some(group) = self.groups.get_mut(id) {
            group.in_flight = Some(in_flight);
        }
        self.complete_flush_if_done(id);
        notifications
    }

    /// Decides whether to notify an integration and, if so, records a [`NotificationIntent`] before
    /// the notification is sent.
    fn plan_notification(
        &mut self,
        due: &DueGroup<'_>,
        receiver: &str,
        integration: &Integration,
        deadline: i64,
    ) -> Decision {
        let DueGroup {
            route, alerts, now, ..
        } = due;
        let now = *now;
        let key = LogKey {
            group: due.key.clone(),
            receiver: receiver.to_owned(),
            integration: integration.name.clone(),
        };
        if self
            .intents
            .get(&key)
            .is_some_and(|intent| intent.deadline > now)
        {
            return Decision::InFlight;
        }

        // An end that did not complete may have closed the incident all the same.
        let logged_at = self.log.get(&key).map_or(i64::MIN, |entry| entry.at);
        let is_end =
            |it: &NotificationIntent| it.entry.firing.is_empty() && it.entry.at >= logged_at;
        if self.intents.get(&key).is_some_and(is_end)
            && alerts.iter().any(|alert| !alert.is_resolved(now))
        {
            self.intents.remove(&key);
            if let Some(entry) = self.log.get_mut(&key) {
                entry.resolve_all(now);
            }
        }

        let last_entry = self.log.get(&key);
        let alerts: Vec<&Alert> = alerts
            .iter()
            .filter(|alert| !self.is_alert_too_old_for_first_notification(alert, last_entry, now))
            .collect();
        let (resolved, firing): (Vec<&Alert>, Vec<&Alert>) =
            alerts.iter().partition(|alert| alert.is_resolved(now));
        let repeat = self.effective_repeat_interval(due, integration, &firing);
        let fingerprints = |alerts: &[&Alert]| {
            alerts
                .iter()
                .map(|alert| alert.fingerprint())
                .collect::<BTreeSet<u64>>()
        };
        let firing = fingerprints(&firing);
        let resolved = fingerprints(&resolved);
        let reason = reason_to_send_notification(
            last_entry,
            &firing,
            &resolved,
            integration.send_resolved,
            repeat,
            now,
        );
        let incomplete = last_entry
            .filter(|it| reason.is_none() && !firing.is_empty() && !it.deferred.is_empty());
        let Some(reason) = reason.or(incomplete.map(|_| NotifyReason::Repeat)) else {
            return Decision::UpToDate;
        };
        let only_recipients = incomplete.map_or(Vec::new(), |it| it.deferred.clone());

        // The timestamp `since` is part of the notification's idempotency key, so derive it only
        // from data that is the same on every node.
        let earliest_start = || {
            alerts
                .iter()
                .map(|alert| alert.starts_at)
                .min()
                .unwrap_or(now)
        };
        let since = last_entry.map_or_else(earliest_start, |last_entry| last_entry.at);
        let message_id = last_entry
            .filter(|_| reason != NotifyReason::First)
            .map(|last_entry| last_entry.message.clone());
        let message_id = message_id.unwrap_or_default();

        // The notification log entry must outlive the group's next flush, which would otherwise not
        // report resolved alerts.
        let expires_at = now + 2 * route.timers.repeat.max(route.timers.interval);
        let entry = incomplete.cloned().unwrap_or_else(|| LogEntry {
            firing,
            resolved,
            at: now,
            expires_at,
            message: message_id.clone(),
            deferred: Vec::new(),
            key_region: due.key_region.clone(),
        });
        if !integration.send_resolved && entry.firing.is_empty() {
            // All alerts are resolved and `send_resolved` is off, so send nothing, but record the
            // resolution in the notification log.
            self.log.insert(key, entry);
            return Decision::UpToDate;
        }

        self.intents
            .insert(key.clone(), NotificationIntent { entry, deadline });
        let included = alerts
            .into_iter()
            .filter(|alert| integration.send_resolved || !alert.is_resolved(now));
        let notification = Notification {
            key,
            key_region: due.key_region.clone(),
            group: due.id.clone(),
            route_labels: route.labels.clone(),
            reason,
            alerts: included.cloned().collect(),
            now,
            since,
            deadline,
            previous_message_id: message_id,
            only_recipients,
            is_owed_end: false,
        };
        if integration.send_resolved {
            self.open_incident(&notification.key, &notification);
        }
        Decision::Notify(Box::new(notification))
    }

    /// Returns the interval after which a group with these `firing` alerts is notified again, in
    /// ms.
    fn effective_repeat_interval(
        &self,
        due: &DueGroup<'_>,
        integration: &Integration,
        firing: &[&Alert],
    ) -> i64 {
        let mut confirmed = firing
            .iter()
            .filter(|alert| self.is_alert_confirmed_by_rule_evaluation(alert))
            .peekable();
        // A repeat notification implies that the incident is ongoing, so it needs at least one
        // alert that an evaluation has confirmed.
        if confirmed.peek().is_none() {
            return i64::MAX;
        }

        let repeat = due.route.timers.repeat;
        let is_at_risk = integration.send_resolved
            && confirmed
                .any(|alert| self.may_unreachable_region_resolve_alert_group(due.id, alert));
        if is_at_risk {
            repeat.min(PARTITION_REPEAT_INTERVAL_MS)
        } else {
            repeat
        }
    }

    /// Records the ID that the service assigned to a message. An empty ID also clears the ID of the
    /// previous message. Call this before [`State::complete_notification`].
    pub(crate) fn record_notification_message_id(
        &mut self,
        notification: &Notification,
        message_id: &str,
    ) {
        if let Some(intent) = self.intents.get_mut(&notification.key) {
            message_id.clone_into(&mut intent.entry.message);
        }
        if message_id.is_empty()
            && let Some(entry) = self.log.get_mut(&notification.key)
        {
            entry.message.clear();
        }
    }

    /// Records the time of a delivery, at which the repeat interval starts as in Alertmanager, and
    /// the email recipients that were `deferred`. Call this before [`State::complete_notification`].
    pub(crate) fn record_delivery_details(
        &mut self,
        notification: &Notification,
        deferred: Vec<String>,
        now: i64,
    ) {
        if let Some(NotificationIntent { entry, .. }) = self.intents.get_mut(&notification.key) {
            entry.deferred = deferred;
            if notification.only_recipients.is_empty() {
                entry.expires_at += now - entry.at;
                entry.at = now;
            }
        }
    }

    /// Records that the integration has accepted or rejected a notification. A rejected one is
    /// retried at the next flush.
    pub fn finish_notification(&mut self, notification: &Notification, is_accepted: bool) {
        let receipt = match is_accepted {
            true => Receipt::Accepted(Vec::new()),
            false => Receipt::Rejected,
        };
        self.record_receipt(&notification.key, notification, &receipt);
        self.complete_notification(notification, is_accepted);
    }

    /// Records whether a notification was `delivered`, to its integration or to a fallback.
    pub(crate) fn complete_notification(&mut self, notification: &Notification, delivered: bool) {
        if notification.is_owed_end {
            return;
        }
        if !delivered {
            if let Some(intent) = self.intents.get_mut(&notification.key) {
                intent.deadline = 0;
            }
        } else if let Some(intent) = self.intents.remove(&notification.key) {
            self.log.insert(notification.key.clone(), intent.entry);
        }

        let in_flight = self
            .groups
            .get_mut(&notification.group)
            .and_then(|group| group.in_flight.as_mut());
        if let Some(in_flight) =
            in_flight.filter(|in_flight| in_flight.started_at == notification.now)
        {
            in_flight.pending = in_flight.pending.saturating_sub(1);
            in_flight.has_failed |= !delivered;
        }
        self.complete_flush_if_done(&notification.group);
    }

    /// Completes a flush once all its notifications have an outcome. If none failed, removes the
    /// resolved alerts that were not updated since.
    fn complete_flush_if_done(&mut self, id: &GroupId) {
        let Some(group) = self.groups.get_mut(id) else {
            return;
        };
        let Some(in_flight) = group.in_flight.take_if(|in_flight| in_flight.pending == 0) else {
            return;
        };
        if !in_flight.has_failed {
            for (fingerprint, updated_at) in in_flight.resolved {
                if group
                    .alerts
                    .get(&fingerprint)
                    .is_some_and(|alert| alert.updated_at == updated_at)
                {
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

/// Returns the names of the time intervals that mute `route` at `now`.
pub(super) fn muting_time_intervals(config: &Config, route: &Route, now: i64) -> Vec<String> {
    let contains_now = |name: &&String| {
        config.intervals.get(*name).is_some_and(|intervals| {
            intervals
                .iter()
                .any(|interval| interval.contains_timestamp(now))
        })
    };
    if !route.active_time_intervals.is_empty()
        && !route
            .active_time_intervals
            .iter()
            .any(|name| contains_now(&name))
    {
        return route.active_time_intervals.clone();
    }
    route
        .mute_time_intervals
        .iter()
        .filter(contains_now)
        .cloned()
        .collect()
}
