//! The alerting state and its transitions: alerts, groups with their timers, silences and the
//! notification log.
//!
//! Every transition depends only on the state, the configuration and the time passed in. Changes
//! are emitted as records ([`State::take_changed_records`]), from which the next lease holder
//! continues ([`State::from_records`], [`State::resume_alerting_after_lease_takeover`]). A
//! notification is persisted before it is sent ([`State::flush_due_alert_groups`]) and again with
//! its outcome ([`State::finish_notification`]), so the next lease holder can determine which
//! notifications may have been sent.

mod clock_rewind;
mod delivery_history;
mod expiry;
mod failover;
mod flush;
mod incidents;
mod inhibit;
mod intake;
mod legacy;
mod notification_log;
mod ownership;
mod peer_alert_states;
mod peer_silences;
mod peers;
mod record;
mod silence_index;
#[cfg(test)]
pub(crate) mod tests;
mod tracked_map;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::Labels;

pub use delivery_history::Delivery;
pub use expiry::QuorumSpan;
pub use flush::Notification;
pub(crate) use incidents::Receipt;
pub(crate) use inhibit::InhibitSources;
pub use intake::Overflow;
pub use notification_log::{LogEntry, LogKey, NotificationIntent, NotifyReason};
pub use peer_silences::COPIED_FROM;
pub use peers::SharedState;
pub use record::{RecordChange, decode_firing_rule_alerts};
pub(crate) use silence_index::SilenceIndex;
pub use tracked_map::TrackedMap;

use crate::alert::Alert;
use crate::config::Config;
use crate::route::Route;
use crate::silence::{Silence, SilenceState};

/// How long resolved alerts are kept, in ms.
const ALERT_RETENTION_MS: i64 = 30 * 60_000;
/// How long expired silences are listed, in ms (Alertmanager's `--data.retention`).
pub(crate) const SILENCE_RETENTION_MS: i64 = 120 * 3_600_000;
/// The maximum number of inhibiting alerts listed per alert. Complete lists would grow
/// quadratically with the number of alerts.
const MAX_INHIBITORS: usize = 10;
/// The maximum total number of silences.
const MAX_SILENCES: usize = 100_000;
/// Ends the group keys of built-in alerts. Every other group key ends with a brace.
const BUILT_IN_KEY_SUFFIX: &str = ":built-in";

/// Identifies an alert group by its route's ID and its group labels.
pub type GroupId = (String, Labels);

/// Alerts that have the same route and group labels, and are notified together.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Group {
    /// The group's alerts by fingerprint. Resolved alerts stay until they have been notified.
    pub alerts: BTreeMap<u64, Alert>,
    /// The time intervals that muted the group at its last flush.
    pub muted_by: Vec<String>,
    /// The group's current flush, while its notifications are in flight.
    pub(crate) in_flight: Option<InFlightFlush>,
    /// The due time and alerts of a flush that is deferred, to let another region send the
    /// notification first.
    deferred: Option<peers::DueAlerts>,
}

/// A flush of an alert group whose notifications are being delivered.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct InFlightFlush {
    /// The time in ms at which the alert group was flushed, which also identifies the flush.
    started_at: i64,
    /// The number of notifications that have no outcome yet.
    pending: usize,
    has_failed: bool,
    /// The fingerprint and `updated_at` of each alert that was resolved at the time of the flush.
    resolved: Vec<(u64, i64)>,
}

/// The alerting state: alerts, groups, silences, the notification log and the delivery history.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    /// Alerts by fingerprint.
    pub alerts: TrackedMap<u64, Alert>,
    /// The alert groups. Not persisted, because they are derived from the alerts and the routes.
    pub groups: BTreeMap<GroupId, Group>,
    /// The next flush time of each group, in ms.
    pub timers: TrackedMap<GroupId, i64>,
    /// The silences, by ID.
    pub silences: TrackedMap<String, Arc<Silence>>,
    /// The lookup index of `silences`. Must be reset whenever a silence changes.
    index: silence_index::LazySilenceIndex,
    /// The notification log: the last notification delivered to each integration for each group.
    pub log: TrackedMap<LogKey, LogEntry>,
    /// The notifications that are in flight or have failed.
    pub intents: TrackedMap<LogKey, NotificationIntent>,
    /// The integrations that are owed the end of a group.
    incidents: TrackedMap<LogKey, incidents::Incident>,
    /// The firing notifications whose records lack an incident. Only set between reading the records
    /// and resuming from them.
    untracked: legacy::UntrackedNotifications,
    /// Whether this is the state of a node's built-in alerts, and not that of the cluster's alerts.
    pub(crate) is_built_in: bool,
    /// The region in the keys of new incidents, or empty for none. Not persisted.
    pub(crate) key_region: String,
    /// The delivery history, by sequence number.
    pub journal: TrackedMap<u64, Arc<Delivery>>,
    /// How long this region defers notifications of global alerts so that another region can send
    /// them, in ms.
    standby_delay: i64,
    /// For each region that responded to the last poll, the names of the alerts whose rules it has
    /// evaluated with data from all regions that they read.
    complete_elsewhere: crate::standby::CompleteAlerts,
    /// The regions that may evaluate global rules and did not respond to the last poll.
    unreachable_regions: Arc<BTreeSet<String>>,
    /// The state of global alerts in other regions, by fingerprint and region.
    findings: TrackedMap<(u64, String), peer_alert_states::Finding>,
    /// The time since which this node has held the lease and seen a quorum without interruption, in
    /// ms.
    running_since: i64,
}

/// The silences and inhibitions that mute an alert.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Suppression {
    /// The IDs of the silences that mute the alert.
    pub silenced_by: Vec<String>,
    /// The fingerprints of the alerts that inhibit the alert.
    pub inhibited_by: Vec<u64>,
}

impl Suppression {
    pub(crate) fn for_alert(
        alert: &Alert,
        silences: &SilenceIndex,
        sources: &InhibitSources<'_>,
        now: i64,
    ) -> Self {
        let owner = sources.config.tenants.owning_tenant_if_multi_tenant(alert);
        let ids: BTreeSet<&String> = silences
            .muting_silences(&alert.labels, owner, now)
            .map(|silence| &silence.id)
            .collect();
        let inhibitors: BTreeSet<u64> = sources
            .inhibiting_fingerprints(alert)
            .take(MAX_INHIBITORS)
            .collect();
        Self {
            silenced_by: ids.into_iter().cloned().collect(),
            inhibited_by: inhibitors.into_iter().collect(),
        }
    }
}

impl LogKey {
    /// Whether the group is one of built-in alerts, and has a key of its own.
    pub(crate) fn is_built_in(&self) -> bool {
        self.group.ends_with(BUILT_IN_KEY_SUFFIX)
    }
}

impl State {
    /// Returns the ID of the group of `alert` in `route`.
    fn group_id(&self, route: &Route, alert: &Alert) -> GroupId {
        let labels = route.group_labels_for_alert(&alert.labels);
        // Different nodes may send different built-in alerts, and none knows those of the others.
        // In a shared group, the end of one would close the incident of another.
        let labels = match alert.labels.get("alertname") {
            Some(name) if self.is_built_in => labels.with_label("alertname", name),
            _ => labels,
        };
        (route.id.clone(), labels)
    }

    /// Returns the key that identifies a group in the notification log and to receivers, which
    /// derive their incident keys from it. It names no node, so that any node can end an incident.
    fn group_key(&self, route: &Route, labels: &Labels) -> String {
        let key = alert_group_key(route, labels);
        match self.is_built_in {
            true => key + BUILT_IN_KEY_SUFFIX,
            false => key,
        }
    }

    /// Adds an alert to the group of each matching route, and starts the timer of a new group.
    fn add_alert_to_groups(&mut self, config: &Config, fingerprint: u64, alert: &Alert, now: i64) {
        for route in config.routes_for_alert(alert) {
            let id = self.group_id(route, alert);
            if !self.timers.contains_key(&id) {
                // A new group is flushed at once if its first alert is already older than
                // `group_wait`.
                let is_past_group_wait = alert.starts_at + route.timers.wait < now;
                self.timers.insert(
                    id.clone(),
                    if is_past_group_wait {
                        now
                    } else {
                        now + route.timers.wait
                    },
                );
            }
            self.groups
                .entry(id)
                .or_default()
                .alerts
                .insert(fingerprint, alert.clone());
        }
    }

    /// Removes an alert from the group of each matching route.
    fn remove_alert_from_groups(&mut self, config: &Config, alert: &Alert) {
        for route in config.routes_for_alert(alert) {
            let id = self.group_id(route, alert);
            if let Some(group) = self.groups.get_mut(&id) {
                group.alerts.remove(&alert.fingerprint());
            }
        }
    }

    /// Rebuilds the groups and their timers after a configuration change. The notification log
    /// prevents duplicate notifications.
    pub fn reroute_alerts(&mut self, config: &Config, now: i64) {
        self.timers.retain(|_, _| false);
        self.rebuild_alert_groups(config, now);
    }

    /// Rebuilds the alert groups when only the tenants' configurations have changed since
    /// `previous`. Groups whose configuration is unchanged keep their flush timers.
    pub(crate) fn reroute_after_tenant_change(
        &mut self,
        previous: &Config,
        config: &Config,
        now: i64,
    ) {
        let tenant_config_ptr = |config: &Config, route: &str| {
            config
                .tenants
                .tenant_config_for_route(route)
                .map(Arc::as_ptr)
        };
        self.timers.retain(|(route, _), _| {
            tenant_config_ptr(previous, route) == tenant_config_ptr(config, route)
        });
        self.rebuild_alert_groups(config, now);
    }

    /// Makes room for `silence` under its tenant's `max_silences`, by evicting the expired silence
    /// with the earliest end in any region. Fails if the unexpired silences already reach the
    /// limit.
    pub(crate) fn enforce_tenant_silence_limit(
        &mut self,
        silence: &Silence,
        config: &Config,
        now: i64,
    ) -> Result<(), String> {
        let limit = match &silence.tenant {
            None if config.tenants.is_enabled => return Ok(()),
            tenant => config
                .tenants
                .max_silences(tenant.as_deref().unwrap_or(model::TenantId::ANONYMOUS)),
        };

        let others = || {
            self.silences
                .values()
                .filter(|other| other.tenant == silence.tenant && other.id != silence.id)
        };
        if self.silences.len() < limit || others().count() < limit {
            return Ok(());
        }

        let is_expired =
            |other: &&Arc<Silence>| other.state_ignoring_schedule(now) == SilenceState::Expired;
        let is_update = self
            .silences
            .get(&silence.id)
            .is_some_and(|existing| !is_expired(&existing));
        if !is_update && others().filter(|other| !is_expired(other)).count() >= limit {
            return Err(format!(
                "exceeded maximum number of silences: max_silences is {limit}"
            ));
        }

        if let Some(id) = others()
            .filter(is_expired)
            .min_by_key(|other| other.latest_end_in_any_region())
            .map(|other| other.id.clone())
        {
            self.silences.remove(&id);
        }
        Ok(())
    }

    /// Rebuilds the groups from the alerts. Includes a resolved alert only if a receiver may still
    /// consider it firing.
    fn rebuild_alert_groups(&mut self, config: &Config, now: i64) {
        self.groups.clear();
        let notified = self.fingerprints_notified_as_firing();
        for (fingerprint, alert) in (*self.alerts).clone() {
            if !alert.is_resolved(now) || notified.contains(&fingerprint) {
                self.add_alert_to_groups(config, fingerprint, &alert, now);
            }
        }
    }

    /// Returns the fingerprints of the alerts that were, or may have been, last notified as firing.
    fn fingerprints_notified_as_firing(&self) -> BTreeSet<u64> {
        let entries = self
            .log
            .values()
            .chain(self.intents.values().map(|intent| &intent.entry));
        entries.flat_map(|entry| &entry.firing).copied().collect()
    }

    /// Replaces all silences, without recording the change for persistence.
    pub(crate) fn replace_silences(&mut self, silences: Vec<Arc<Silence>>) {
        self.silences = TrackedMap::from_persisted(
            silences
                .into_iter()
                .map(|silence| (silence.id.clone(), silence))
                .collect(),
        );
        self.index.invalidate();
    }

    /// Creates a silence, or updates the one with the same ID, and returns the ID.
    ///
    /// If an update would change which alerts were muted in the past, the old silence is expired
    /// and a new one is created with `new_id`. Errors use Alertmanager's wording.
    pub fn create_or_update_silence(
        &mut self,
        mut silence: Silence,
        new_id: &str,
        now: i64,
    ) -> Result<String, String> {
        silence.validate()?;
        silence.updated_at = now;
        let existing = match self.silences.get(&silence.id) {
            None if !silence.id.is_empty() => return Err("silence not found".into()),
            existing => existing,
        };

        // An update without a schedule keeps the existing one, because some clients do not support
        // schedules.
        if silence.schedule.is_none() {
            silence.schedule = existing.and_then(|existing| existing.schedule.clone());
        }
        // If an update keeps the silence's tenant matcher, the silence keeps its tenant, so that an
        // administrator can extend a tenant's silence without becoming its owner.
        if let Some(existing) =
            existing.filter(|existing| existing.matchers.last() == silence.matchers.last())
        {
            silence.tenant.clone_from(&existing.tenant);
        }

        if let Some(existing) =
            existing.filter(|existing| existing.can_update_in_place(&silence, now))
        {
            silence.copy_scope_annotations_from(existing);
            silence.updated_at = existing.next_update_timestamp(now);
        } else {
            if self.silences.len() >= MAX_SILENCES {
                return Err(format!(
                    "exceeded maximum number of silences: {} (limit: {MAX_SILENCES})",
                    self.silences.len()
                ));
            }
            if !silence.id.is_empty() {
                self.expire_silence(&silence.id.clone(), now);
            }
            silence.id = new_id.to_owned();
            silence.starts_at = silence.starts_at.max(now);
        }

        let id = silence.id.clone();
        self.silences.insert(id.clone(), Arc::new(silence));
        self.index.invalidate();
        Ok(id)
    }

    /// Expires a silence, unless it has already ended. Returns `false` if no silence has this ID.
    pub fn expire_silence(&mut self, id: &str, now: i64) -> bool {
        let Some(silence) = self.silences.get_mut(&id.to_owned()).map(Arc::make_mut) else {
            return false;
        };
        self.index.invalidate();
        match silence.state_ignoring_schedule(now) {
            SilenceState::Expired => return true,
            // A silence is still active at `ends_at`, so it must end 1 ms before `now` to count as
            // expired at `now`.
            SilenceState::Active => silence.ends_at = now - 1,
            SilenceState::Pending => (silence.starts_at, silence.ends_at) = (now - 1, now - 1),
        }
        silence.updated_at = silence.next_update_timestamp(now);
        true
    }

    /// Returns the silences and inhibitions that mute `alert` at `now`.
    pub fn suppression_for_alert(
        &mut self,
        config: &Config,
        alert: &Alert,
        now: i64,
    ) -> Suppression {
        let silences = self.silence_index(now);
        Suppression::for_alert(
            alert,
            &silences,
            &InhibitSources::new(config, &self.alerts, now),
            now,
        )
    }

    /// Removes the alerts, silences, notification log entries, unfinished notifications (intents)
    /// and delivery history that are past their retention.
    pub fn remove_expired_alerting_records(&mut self, now: i64) {
        let grouped: BTreeSet<u64> = self
            .groups
            .values()
            .flat_map(|group| group.alerts.keys().copied())
            .collect();
        let in_incidents = BTreeSet::from_iter(self.incidents.values().flat_map(|it| &it.alerts));
        self.alerts.retain(|fingerprint, alert| {
            alert.ends_at + ALERT_RETENTION_MS > now
                || grouped.contains(fingerprint)
                || in_incidents.contains(fingerprint)
        });

        self.remove_old_silences(now);
        // Resetting the silence lookup index drops the silences that have expired since it was
        // built.
        self.index.invalidate();

        // An alert of a global (multi-region) rule gets no repeat notifications until a rule
        // evaluation confirms it, so nothing renews its notification log entry. Keep the entry past
        // its expiry, or the alert would be notified as new.
        let is_firing_globally = |key: &LogKey, entry: &LogEntry| {
            peers::is_global_alert_group(key) && !entry.firing.is_disjoint(&grouped)
        };
        self.log
            .retain(|key, entry| entry.expires_at > now || is_firing_globally(key, entry));
        // A notification that failed stays recorded in `intents`, so that a retry uses the same
        // key. The record expires once the alert group is no longer notified.
        self.intents
            .retain(|_, intent| intent.entry.expires_at > now);
        self.remove_old_deliveries(now);
    }

    /// Returns the earliest flush time of any group, in ms.
    pub fn next_group_flush_time(&self) -> Option<i64> {
        self.timers.values().min().copied()
    }
}

/// Returns Alertmanager's key of a group.
fn alert_group_key(route: &Route, labels: &Labels) -> String {
    let format_label = |(name, value): (&str, &str)| {
        let is_legacy_name = model::relabel::NameScheme::Legacy.is_valid_label_name(name);
        let name = if is_legacy_name {
            name.to_owned()
        } else {
            golang::quote_go_string(name)
        };
        format!("{name}={}", golang::quote_go_string(value))
    };
    format!(
        "{}:{{{}}}",
        route.key,
        labels
            .iter()
            .map(format_label)
            .collect::<Vec<_>>()
            .join(", ")
    )
}
