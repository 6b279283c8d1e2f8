//! Encoding of the persisted state, as JSON so that later versions can add fields.
//!
//! There is one record per alert, silence, group timer, delivery, and global alert state reported
//! by another region. Each receiver and group has records of its last notification, with its
//! incident, and of the one in flight.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::incidents::Incident;
use super::legacy::UntrackedNotifications;
use super::peer_alert_states::Finding;
use super::tracked_map::TrackedMap;
use super::{Delivery, GroupId, LogEntry, LogKey, NotificationIntent, SILENCE_RETENTION_MS, State};
use crate::encoding::{labels, sha256_hex};

/// A change to a persisted record: its key, and its new value or `None` to delete it.
pub type RecordChange = (Vec<u8>, Option<Vec<u8>>);

/// The key prefixes of the persisted records. `known/` sorts before `sending/`, so a notification
/// log entry is written before the record of the intent to send is deleted, if the two do not fit
/// in one write.
const ALERT_PREFIX: &str = "alert/";
const DELIVERY_PREFIX: &str = "delivery/";
const FINDING_PREFIX: &str = "finding/";
const LOG_PREFIX: &str = "known/";
const INTENT_PREFIX: &str = "sending/";
const SILENCE_PREFIX: &str = "silence/";
const TIMER_PREFIX: &str = "timer/";

#[derive(Serialize, Deserialize)]
struct KeyedRecord<K, V> {
    key: K,
    value: V,
}

/// A notification log entry and the incident with the same key. They share a record, so they change
/// together.
#[derive(Serialize, Deserialize)]
struct LogRecord {
    key: LogKey,
    /// An entry without alerts stands for none.
    value: LogEntry,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    incident: Option<Incident>,
}

/// A record of a notification, with the mark that its incident is recorded too; see
/// [`super::legacy`].
#[derive(Serialize)]
struct Marked<T> {
    #[serde(flatten)]
    record: T,
    tracks_incidents: bool,
}

fn mark<T>(record: T) -> Marked<T> {
    Marked {
        record,
        tracks_incidents: true,
    }
}

#[derive(Serialize, Deserialize)]
struct TimerRecord {
    route: String,
    #[serde(with = "labels")]
    labels: model::Labels,
    next: i64,
}

fn hash_notification_log_key(key: &LogKey) -> String {
    sha256_hex(format!(
        "{}\0{}\0{}",
        key.group, key.receiver, key.integration
    ))
}

/// The stored key of a group's timer. It must not change, or stored timers are never deleted.
fn alert_group_timer_storage_key(route: &str, labels: &model::Labels) -> String {
    let pairs: Vec<String> = labels
        .iter()
        .map(|(name, value)| format!("{name:?}: {value:?}"))
        .collect();
    sha256_hex(format!("{route}\0{{{}}}", pairs.join(", ")))
}

fn push_json_encoded_state_change<T: Serialize>(
    changes: &mut Vec<RecordChange>,
    key: String,
    value: Option<T>,
) {
    // Serialization cannot fail, because all persisted maps have string keys.
    let value = value.and_then(|value| serde_json::to_vec(&value).ok());
    changes.push((key.into_bytes(), value));
}

impl State {
    /// Returns the records of the alerting state that have changed since the last call.
    pub fn take_changed_records(&mut self) -> Vec<RecordChange> {
        let mut changes = Vec::new();
        for (fingerprint, alert) in self.alerts.take_changes() {
            push_json_encoded_state_change(
                &mut changes,
                format!("{ALERT_PREFIX}{fingerprint:016x}"),
                alert,
            );
        }
        for (number, delivery) in self.journal.take_changes() {
            push_json_encoded_state_change(
                &mut changes,
                format!("{DELIVERY_PREFIX}{number:016x}"),
                delivery.map(mark),
            );
        }
        for (key, value) in self.findings.take_changes() {
            let id = format!("{FINDING_PREFIX}{:016x}/{}", key.0, key.1);
            push_json_encoded_state_change(
                &mut changes,
                id,
                value.map(|value| KeyedRecord { key, value }),
            );
        }

        for key in &self.log.take_changed_keys() | &self.incidents.take_changed_keys() {
            let id = hash_notification_log_key(&key);
            let incident = self.incidents.get(&key).cloned();
            let no_entry = incident.as_ref().map(|incident| LogEntry {
                at: incident.since,
                expires_at: incident.since.saturating_add(SILENCE_RETENTION_MS),
                ..LogEntry::default()
            });
            let value = self.log.get(&key).cloned().or(no_entry);
            push_json_encoded_state_change(
                &mut changes,
                format!("{LOG_PREFIX}{id}"),
                value.map(|value| {
                    mark(LogRecord {
                        key,
                        value,
                        incident,
                    })
                }),
            );
        }
        for (key, value) in self.intents.take_changes() {
            let id = hash_notification_log_key(&key);
            push_json_encoded_state_change(
                &mut changes,
                format!("{INTENT_PREFIX}{id}"),
                value.map(|value| mark(KeyedRecord { key, value })),
            );
        }

        for (id, silence) in self.silences.take_changes() {
            push_json_encoded_state_change(&mut changes, format!("{SILENCE_PREFIX}{id}"), silence);
        }
        for ((route, labels), next) in self.timers.take_changes() {
            let id = alert_group_timer_storage_key(&route, &labels);
            push_json_encoded_state_change(
                &mut changes,
                format!("{TIMER_PREFIX}{id}"),
                next.map(|next| TimerRecord {
                    route,
                    labels,
                    next: *next,
                }),
            );
        }

        changes
    }

    /// Decodes the state from persisted records. Skips unreadable records and returns an error for
    /// each.
    pub fn from_records(
        records: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>,
    ) -> (Self, Vec<String>) {
        let mut alerts = BTreeMap::new();
        let mut silences = BTreeMap::new();
        let mut journal = BTreeMap::new();
        let mut log = BTreeMap::new();
        let mut incidents = BTreeMap::new();
        let mut intents = BTreeMap::new();
        let mut timers = BTreeMap::new();
        let mut findings = BTreeMap::new();
        let mut untracked = UntrackedNotifications::default();
        let mut errors = Vec::new();

        for (key, value) in records {
            let name = String::from_utf8_lossy(&key);
            let (kind, id) = name.split_at(name.find('/').map_or(0, |slash| slash + 1));
            let decoded = match kind {
                ALERT_PREFIX => decode_json_record(&value, |alert: crate::Alert| {
                    alerts.insert(alert.fingerprint(), alert);
                }),
                DELIVERY_PREFIX => u64::from_str_radix(id, 16)
                    .map_err(|error| error.to_string())
                    .and_then(|number| {
                        decode_json_record(&value, |delivery: Arc<Delivery>| {
                            untracked.note_delivery(number, &value);
                            journal.insert(number, delivery);
                        })
                    }),
                FINDING_PREFIX => {
                    decode_json_record(&value, |record: KeyedRecord<(u64, String), Finding>| {
                        findings.insert(record.key, record.value);
                    })
                }
                LOG_PREFIX => decode_json_record(&value, |record: LogRecord| {
                    let LogRecord {
                        key,
                        value: entry,
                        incident,
                    } = record;
                    untracked.note_log_entry(&key, &entry, &value);
                    let has_alerts = !entry.firing.is_empty() || !entry.resolved.is_empty();
                    if has_alerts || incident.is_none() {
                        log.insert(key.clone(), entry);
                    }
                    incidents.extend(incident.map(|incident| (key, incident)));
                }),
                INTENT_PREFIX => {
                    decode_json_record(&value, |record: KeyedRecord<LogKey, NotificationIntent>| {
                        untracked.note_intent(&record.key, &record.value, &value);
                        intents.insert(record.key, record.value);
                    })
                }
                SILENCE_PREFIX => decode_json_record(&value, |silence: crate::Silence| {
                    silences.insert(silence.id.clone(), Arc::new(silence));
                }),
                TIMER_PREFIX => decode_json_record(&value, |timer: TimerRecord| {
                    let id: GroupId = (timer.route, timer.labels);
                    timers.insert(id, timer.next);
                }),
                _ => Err("unknown record kind".to_owned()),
            };
            if let Err(error) = decoded {
                errors.push(format!("{name}: {error}"));
            }
        }

        untracked.note_last_deliveries(&journal);

        let state = Self {
            key_region: String::new(),
            alerts: TrackedMap::from_persisted(alerts),
            groups: BTreeMap::new(),
            timers: TrackedMap::from_persisted(timers),
            silences: TrackedMap::from_persisted(silences),
            index: Default::default(),
            log: TrackedMap::from_persisted(log),
            intents: TrackedMap::from_persisted(intents),
            incidents: TrackedMap::from_persisted(incidents),
            untracked,
            is_built_in: false,
            journal: TrackedMap::from_persisted(journal),
            standby_delay: 0,
            findings: TrackedMap::from_persisted(findings),
            running_since: 0,
            complete_elsewhere: Arc::default(),
            unreachable_regions: Arc::default(),
        };
        (state, errors)
    }
}

impl State {
    pub(crate) fn firing_rule_alerts(&self) -> Vec<crate::Alert> {
        let is_held = |alert: &&crate::Alert| alert.expiry == crate::Expiry::Held;
        self.alerts.values().filter(is_held).cloned().collect()
    }
}

/// Returns the firing alerts of rules among the persisted `records`.
pub fn decode_firing_rule_alerts(mut records: Vec<(Vec<u8>, Vec<u8>)>) -> Vec<crate::Alert> {
    records.retain(|(key, _)| key.starts_with(ALERT_PREFIX.as_bytes()));
    // The holder of the alerting lease reports the records that are invalid.
    State::from_records(records).0.firing_rule_alerts()
}

fn decode_json_record<T: DeserializeOwned>(
    bytes: &[u8],
    on_decoded: impl FnOnce(T),
) -> Result<(), String> {
    serde_json::from_slice(bytes)
        .map(on_decoded)
        .map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persisted_group_timer_key_is_stable() {
        let labels = model::Labels::empty()
            .with_label("a", "\"é\n")
            .with_label("b", "c");
        assert_eq!(
            alert_group_timer_storage_key("{}/0", &labels),
            "177a13cd0a109e8b365991566445ef0d1959e175f6721d0826e1614edd921253"
        );
    }
}
