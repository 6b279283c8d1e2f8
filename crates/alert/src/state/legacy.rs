//! Reads the records of versions that stored no incidents, and opens the incidents that they imply.
//!
//! Such a record lacks the field `tracks_incidents`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Deserialize;

use super::incidents::{Incident, entries_of_group};
use super::{Delivery, LogEntry, LogKey, NotificationIntent, State, alert_group_key};
use crate::config::Config;

fn is_from_earlier_version(record: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Mark {
        tracks_incidents: bool,
    }
    !serde_json::from_slice(record).is_ok_and(|mark: Mark| mark.tracks_incidents)
}

/// What versions without incidents have notified. Each `record` is the encoded form of the other
/// arguments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct UntrackedNotifications {
    /// The integrations that were last notified of firing alerts, with the time in ms.
    notified_at: BTreeMap<LogKey, i64>,
    /// The sequence numbers of the deliveries.
    deliveries: BTreeSet<u64>,
}

impl UntrackedNotifications {
    pub(super) fn note_delivery(&mut self, number: u64, record: &[u8]) {
        if is_from_earlier_version(record) {
            self.deliveries.insert(number);
        }
    }

    pub(super) fn note_log_entry(&mut self, key: &LogKey, entry: &LogEntry, record: &[u8]) {
        if !entry.firing.is_empty() && is_from_earlier_version(record) {
            self.notified_at.insert(key.clone(), entry.at);
        }
    }

    pub(super) fn note_intent(&mut self, key: &LogKey, intent: &NotificationIntent, record: &[u8]) {
        let NotificationIntent { entry, deadline } = intent;
        if *deadline != 0 && !entry.firing.is_empty() && is_from_earlier_version(record) {
            self.notified_at.entry(key.clone()).or_insert(entry.at);
        }
    }

    /// Call this after all records are read. The delivery history also knows of fallbacks, and
    /// outlives the log's entries.
    pub(super) fn note_last_deliveries(&mut self, journal: &BTreeMap<u64, Arc<Delivery>>) {
        let earlier = std::mem::take(&mut self.deliveries);
        let accepted = journal.iter().filter(|(_, it)| it.error.is_empty());
        let last_accepted =
            BTreeMap::from_iter(accepted.map(|(number, it)| (&it.key, (number, it))));
        for (key, (number, delivery)) in last_accepted {
            if delivery.firing > 0 && earlier.contains(number) {
                self.notified_at.entry(key.clone()).or_insert(delivery.at);
            }
        }
    }
}

impl State {
    /// Opens the incidents of the current groups that versions without incidents have notified.
    pub(super) fn open_untracked_incidents(&mut self, config: &Config, now: i64) {
        let mut unrecorded = std::mem::take(&mut self.untracked.notified_at);
        unrecorded.retain(|key, _| {
            let integration = config.find_integration(key);
            !self.incidents.contains_key(key) && integration.is_some_and(|it| it.send_resolved)
        });

        let routes = config.all_routes();
        let notified = self.fingerprints_notified_as_firing();
        for (id, group) in &self.groups {
            let Some(route) = routes.get(id.0.as_str()) else {
                continue;
            };
            // Those versions gave built-in alerts the groups and keys of ordinary ones.
            let group_key = alert_group_key(route, &route.group_labels_for_alert(&id.1));
            for (key, since) in entries_of_group(&unrecorded, &group_key) {
                let mut incident = (self.incidents.remove(key))
                    .unwrap_or_else(|| Incident::new(id, &route.labels, now.min(*since)));
                // Once the log entry has expired, any alert of the group may have been notified.
                let is_logged = group.alerts.keys().any(|it| notified.contains(it));
                let alerts = group.alerts.keys();
                (incident.alerts).extend(alerts.filter(|it| !is_logged || notified.contains(it)));
                self.incidents.insert(key.clone(), incident);
            }
        }
    }
}
