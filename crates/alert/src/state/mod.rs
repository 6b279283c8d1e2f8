//! The alerting state and its transitions: alerts, groups with their timers, silences and the notification log.
//!
//! Everything is a function of state, configuration and the time passed in. Changes are emitted as records
//! ([`State::changes`]), from which the next lease holder continues ([`State::remembered`], [`State::take_over`]). A
//! notification is persisted before it is sent ([`State::flush`]) and again with its outcome ([`State::finish`]), so it is
//! known which ones may have been sent.

mod clock_rewind;
mod expiry;
mod failover;
mod findings;
mod flush;
mod inhibit;
mod intake;
mod journal;
mod log;
mod ownership;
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

pub use expiry::QuorumSpan;
pub use flush::Notification;
pub(crate) use inhibit::InhibitSources;
pub use intake::Overflow;
pub use journal::Delivery;
pub use log::{LogEntry, LogKey, NotificationIntent, NotifyReason};
pub use peer_silences::COPIED_FROM;
pub use peers::SharedState;
pub use record::RecordChange;
pub(crate) use silence_index::SilenceIndex;
pub use tracked_map::TrackedMap;

use crate::alert::Alert;
use crate::config::Config;
use crate::route::Route;
use crate::silence::{Silence, SilenceState};

/// Ended alerts are remembered for so long, ms.
const ALERT_RETENTION: i64 = 30 * 60_000;
/// Expired silences are shown for so long, ms (`--data.retention`).
pub(crate) const SILENCE_RETENTION: i64 = 120 * 3_600_000;
/// Of the alerts that inhibit one, so many are named: a list of all would grow with the square of the alerts.
const MAX_INHIBITORS: usize = 10;
/// The most silences.
const MAX_SILENCES: usize = 100_000;

/// A group of alerts: the route's id and the labels that they have in common by it.
pub type GroupId = (String, Labels);

/// A group of alerts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Group {
    /// Its alerts by fingerprint, ended ones until somebody has been told.
    pub alerts: BTreeMap<u64, Alert>,
    /// Time intervals that mute it, as of the last flush.
    pub muted_by: Vec<String>,
    /// What is being sent.
    pub(crate) sending: Option<InFlightFlush>,
    /// The flush that waits for another region.
    deferred: Option<peers::DueAlerts>,
}

/// A flush whose notifications are under way.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct InFlightFlush {
    /// When it began, ms: which flush it is.
    at: i64,
    /// How many have no outcome yet.
    waiting: usize,
    failed: bool,
    /// Ended alerts, and when each had last come.
    resolved: Vec<(u64, i64)>,
}

/// What alerting remembers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    /// Alerts by fingerprint.
    pub alerts: TrackedMap<u64, Alert>,
    /// Groups: follow from the alerts and the routes.
    pub groups: BTreeMap<GroupId, Group>,
    /// When somebody is told of each group next, ms.
    pub timers: TrackedMap<GroupId, i64>,
    /// Silences by id.
    pub silences: TrackedMap<String, Arc<Silence>>,
    /// Must be reset when the silences change.
    index: silence_index::LazySilenceIndex,
    /// What each receiver was last told of each group.
    pub log: TrackedMap<LogKey, LogEntry>,
    /// What is being sent, or was not taken.
    pub intents: TrackedMap<LogKey, NotificationIntent>,
    /// Who was told what, by number.
    pub journal: TrackedMap<u64, Arc<Delivery>>,
    /// How long notifications of global alerts wait for another region, ms.
    standby_delay: i64,
    /// See [`crate::Standby::complete_elsewhere`].
    complete_elsewhere: crate::standby::CompleteAlerts,
    /// See [`crate::Standby::unreachable`].
    unreachable_regions: Arc<BTreeSet<String>>,
    /// What other regions have found about global alerts, by fingerprint and region.
    findings: TrackedMap<(u64, String), findings::Finding>,
    /// Since when this node has held the lease and seen the quorum without interruption, ms.
    running_since: i64,
}

/// Why an alert is not told of.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Suppression {
    /// Silences, by id.
    pub silenced_by: Vec<String>,
    /// Alerts that hold it back, by fingerprint.
    pub inhibited_by: Vec<u64>,
}

impl Suppression {
    pub(crate) fn of(alert: &Alert, silences: &SilenceIndex, sources: &InhibitSources<'_>, now: i64) -> Self {
        let owner = sources.config.tenants.owner_if_enabled(alert);
        let ids: BTreeSet<&String> =
            silences.muting(&alert.labels, owner, now).map(|silence| &silence.id).collect();
        let inhibitors: BTreeSet<u64> = sources.inhibit(alert).take(MAX_INHIBITORS).collect();
        Self {
            silenced_by: ids.into_iter().cloned().collect(),
            inhibited_by: inhibitors.into_iter().collect(),
        }
    }
}

impl State {
    /// Puts an alert into its groups.
    fn place(&mut self, config: &Config, fingerprint: u64, alert: &Alert, now: i64) {
        for route in config.routes_of(alert) {
            let id = (route.id.clone(), route.group_labels(&alert.labels));
            if !self.timers.contains_key(&id) {
                // A group whose first alert is older than its wait has waited.
                let waited = alert.starts_at + route.timers.wait < now;
                self.timers.insert(id.clone(), if waited { now } else { now + route.timers.wait });
            }
            self.groups.entry(id).or_default().alerts.insert(fingerprint, alert.clone());
        }
    }

    /// Takes an alert out of its groups.
    fn remove_from_groups(&mut self, config: &Config, alert: &Alert) {
        for route in config.routes_of(alert) {
            if let Some(group) = self.groups.get_mut(&(route.id.clone(), route.group_labels(&alert.labels))) {
                group.alerts.remove(&alert.fingerprint());
            }
        }
    }

    /// Makes the groups anew, after the configuration has changed. The log keeps anybody from being told twice.
    pub fn reroute(&mut self, config: &Config, now: i64) {
        self.timers.retain(|_, _| false);
        self.regroup(config, now);
    }

    /// The same if only the tenants have changed since `before`: groups of an unchanged configuration keep their timers.
    pub(crate) fn reroute_tenants(&mut self, before: &Config, config: &Config, now: i64) {
        let own = |config: &Config, route: &str| config.tenants.of_route(route).map(Arc::as_ptr);
        self.timers.retain(|(route, _), _| own(before, route) == own(config, route));
        self.regroup(config, now);
    }

    /// Fails if the owner of `silence` has no room for another under `max_silences`. The expired one that other regions need least gives way.
    pub(crate) fn make_room_for(
        &mut self,
        silence: &Silence,
        config: &Config,
        now: i64,
    ) -> Result<(), String> {
        let limit = match &silence.tenant {
            None if config.tenants.is_enabled => return Ok(()),
            tenant => config.tenants.max_silences(tenant.as_deref().unwrap_or(model::TenantId::ANONYMOUS)),
        };
        let others = || {
            self.silences.values().filter(|other| other.tenant == silence.tenant && other.id != silence.id)
        };
        if self.silences.len() < limit || others().count() < limit {
            return Ok(());
        }
        let is_expired = |other: &&Arc<Silence>| other.span(now) == SilenceState::Expired;
        let is_update = self.silences.get(&silence.id).is_some_and(|known| !is_expired(&known));
        if !is_update && others().filter(|other| !is_expired(other)).count() >= limit {
            return Err(format!("exceeded maximum number of silences: max_silences is {limit}"));
        }
        if let Some(id) =
            others().filter(is_expired).min_by_key(|other| other.latest_end()).map(|other| other.id.clone())
        {
            self.silences.remove(&id);
        }
        Ok(())
    }

    /// Makes the groups from the alerts. Of ended ones only those that somebody takes for firing.
    fn regroup(&mut self, config: &Config, now: i64) {
        self.groups.clear();
        let believed = self.notified_as_firing();
        for (fingerprint, alert) in (*self.alerts).clone() {
            if !alert.is_resolved(now) || believed.contains(&fingerprint) {
                self.place(config, fingerprint, &alert, now);
            }
        }
    }

    /// The alerts that a receiver takes for firing, or may.
    fn notified_as_firing(&self) -> BTreeSet<u64> {
        let entries = self.log.values().chain(self.intents.values().map(|intent| &intent.entry));
        entries.flat_map(|entry| &entry.firing).copied().collect()
    }

    /// Makes these the only silences.
    pub(crate) fn replace_silences(&mut self, silences: Vec<Arc<Silence>>) {
        self.silences =
            TrackedMap::known(silences.into_iter().map(|silence| (silence.id.clone(), silence)).collect());
        self.index.reset();
    }

    /// Makes a silence, or changes the one with its id: where that would change what was muted in the past, the old one ends and a
    /// new one takes the id `new_id`. Gives the id. Fails with what is wrong, in upstream's words.
    pub fn set_silence(&mut self, mut silence: Silence, new_id: &str, now: i64) -> Result<String, String> {
        silence.check()?;
        silence.updated_at = now;
        let known = match self.silences.get(&silence.id) {
            None if !silence.id.is_empty() => return Err("silence not found".into()),
            known => known,
        };
        // Tools that know nothing of schedules do not take them away.
        if silence.schedule.is_none() {
            silence.schedule = known.and_then(|known| known.schedule.clone());
        }
        // The operator may extend a tenant's silence without taking it over.
        if let Some(known) = known.filter(|known| known.matchers.last() == silence.matchers.last()) {
            silence.tenant.clone_from(&known.tenant);
        }
        if let Some(known) = known.filter(|known| known.can_become(&silence, now)) {
            silence.keep_scope_of(known);
            silence.updated_at = known.next_update(now);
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
        self.index.reset();
        Ok(id)
    }

    /// Ends a silence. False when there is none of this id; one that is over stays as it is.
    pub fn expire_silence(&mut self, id: &str, now: i64) -> bool {
        let Some(silence) = self.silences.get_mut(&id.to_owned()).map(Arc::make_mut) else { return false };
        self.index.reset();
        match silence.span(now) {
            SilenceState::Expired => return true,
            // A moment before, so that it is over from now on.
            SilenceState::Active => silence.ends_at = now - 1,
            SilenceState::Pending => (silence.starts_at, silence.ends_at) = (now - 1, now - 1),
        }
        silence.updated_at = silence.next_update(now);
        true
    }

    /// Why `alert` is muted at `now`.
    pub fn suppressed(&mut self, config: &Config, alert: &Alert, now: i64) -> Suppression {
        let silences = self.silence_index(now);
        Suppression::of(alert, &silences, &InhibitSources::new(config, &self.alerts, now), now)
    }

    /// Forgets what nobody needs any more.
    pub fn clean(&mut self, now: i64) {
        let grouped: BTreeSet<u64> =
            self.groups.values().flat_map(|group| group.alerts.keys().copied()).collect();
        self.alerts.retain(|fingerprint, alert| {
            alert.ends_at + ALERT_RETENTION > now || grouped.contains(fingerprint)
        });
        self.clean_silences(now);
        // Sheds the silences that have expired since it was built.
        self.index.reset();
        // A global alert is not repeated while it is unconfirmed, which does not make it news again.
        let is_open = |key: &LogKey, entry: &LogEntry| {
            peers::is_global_group(key) && !entry.firing.is_disjoint(&grouped)
        };
        self.log.retain(|key, entry| entry.expires_at > now || is_open(key, entry));
        // One that was not taken is tried again with the same key, unless nobody is told of the group any more.
        self.intents.retain(|_, intent| intent.entry.expires_at > now);
        self.clean_journal(now);
    }

    /// When somebody is to be told next, ms.
    pub fn next_flush(&self) -> Option<i64> {
        self.timers.values().min().copied()
    }
}

/// The key by which a group is known to receivers and in the log.
pub(crate) fn group_key(route: &Route, labels: &Labels) -> String {
    let pair = |(name, value): (&str, &str)| {
        let legacy = model::relabel::NameScheme::Legacy.is_valid_label_name(name);
        let name = if legacy { name.to_owned() } else { golang::quote(name) };
        format!("{name}={}", golang::quote(value))
    };
    format!("{}:{{{}}}", route.key, labels.iter().map(pair).collect::<Vec<_>>().join(", "))
}
