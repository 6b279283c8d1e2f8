//! Encoding of the persisted state, as JSON so that later versions can add fields.
//!
//! There is one record per alert, silence, group timer, delivery and finding of another region, and records of the last and the in-flight notification
//! per receiver and group.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::findings::Finding;
use super::tracked_map::TrackedMap;
use super::{GroupId, LogEntry, LogKey, NotificationIntent, State};
use crate::encoding::{hash, labels};

/// A record: its key, and its bytes or `None` when it is to be forgotten.
pub type RecordChange = (Vec<u8>, Option<Vec<u8>>);

/// Keys begin with these. What a receiver knows is written before what it is being sent is taken away, should one write not hold
/// both.
const ALERT: &str = "alert/";
const DELIVERY: &str = "delivery/";
const FINDING: &str = "finding/";
const KNOWN: &str = "known/";
const SENDING: &str = "sending/";
const SILENCE: &str = "silence/";
const TIMER: &str = "timer/";

#[derive(Serialize, Deserialize)]
struct KeyedRecord<K, V> {
    key: K,
    value: V,
}

#[derive(Serialize, Deserialize)]
struct Timer {
    route: String,
    #[serde(with = "labels")]
    labels: model::Labels,
    next: i64,
}

fn log_key(key: &LogKey) -> String {
    hash(format!("{}\0{}\0{}", key.group, key.receiver, key.integration))
}

/// The stored key of a group's timer. It must not change, or the timers of earlier versions are never deleted.
fn timer_key(route: &str, labels: &model::Labels) -> String {
    let pairs: Vec<String> = labels.iter().map(|(name, value)| format!("{name:?}: {value:?}")).collect();
    hash(format!("{route}\0{{{}}}", pairs.join(", ")))
}

fn push<T: Serialize>(into: &mut Vec<RecordChange>, key: String, value: Option<T>) {
    // Nothing that is remembered can fail to be JSON: its maps have texts as keys.
    let value = value.and_then(|value| serde_json::to_vec(&value).ok());
    into.push((key.into_bytes(), value));
}

impl State {
    /// What has changed since the last call.
    pub fn changes(&mut self) -> Vec<RecordChange> {
        let mut all = Vec::new();
        for (fingerprint, alert) in self.alerts.changes() {
            push(&mut all, format!("{ALERT}{fingerprint:016x}"), alert);
        }
        for (number, delivery) in self.journal.changes() {
            push(&mut all, format!("{DELIVERY}{number:016x}"), delivery);
        }
        for (key, value) in self.findings.changes() {
            let id = format!("{FINDING}{:016x}/{}", key.0, key.1);
            push(&mut all, id, value.map(|value| KeyedRecord { key, value }));
        }
        for (key, value) in self.log.changes() {
            let id = log_key(&key);
            push(&mut all, format!("{KNOWN}{id}"), value.map(|value| KeyedRecord { key, value }));
        }
        for (key, value) in self.intents.changes() {
            let id = log_key(&key);
            push(&mut all, format!("{SENDING}{id}"), value.map(|value| KeyedRecord { key, value }));
        }
        for (id, silence) in self.silences.changes() {
            push(&mut all, format!("{SILENCE}{id}"), silence);
        }
        for ((route, labels), next) in self.timers.changes() {
            let id = timer_key(&route, &labels);
            push(&mut all, format!("{TIMER}{id}"), next.map(|next| Timer { route, labels, next: *next }));
        }
        all
    }

    /// What was remembered. Records that cannot be read are left out, the error names them.
    pub fn remembered(records: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>) -> (Self, Vec<String>) {
        let (mut alerts, mut silences, mut journal) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let (mut log, mut intents, mut timers) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let mut findings = BTreeMap::new();
        let mut errors = Vec::new();
        for (key, value) in records {
            let name = String::from_utf8_lossy(&key);
            let (kind, id) = name.split_at(name.find('/').map_or(0, |at| at + 1));
            let read = match kind {
                ALERT => read(&value, |alert: crate::Alert| {
                    alerts.insert(alert.fingerprint(), alert);
                }),
                DELIVERY => {
                    u64::from_str_radix(id, 16).map_err(|error| error.to_string()).and_then(|number| {
                        read(&value, |delivery| {
                            journal.insert(number, delivery);
                        })
                    })
                }
                FINDING => read(&value, |known: KeyedRecord<(u64, String), Finding>| {
                    findings.insert(known.key, known.value);
                }),
                KNOWN => read(&value, |known: KeyedRecord<LogKey, LogEntry>| {
                    log.insert(known.key, known.value);
                }),
                SENDING => read(&value, |known: KeyedRecord<LogKey, NotificationIntent>| {
                    intents.insert(known.key, known.value);
                }),
                SILENCE => read(&value, |silence: crate::Silence| {
                    silences.insert(silence.id.clone(), Arc::new(silence));
                }),
                TIMER => read(&value, |timer: Timer| {
                    let id: GroupId = (timer.route, timer.labels);
                    timers.insert(id, timer.next);
                }),
                _ => Err("unknown record kind".to_owned()),
            };
            if let Err(error) = read {
                errors.push(format!("{name}: {error}"));
            }
        }
        let state = Self {
            alerts: TrackedMap::known(alerts),
            groups: BTreeMap::new(),
            timers: TrackedMap::known(timers),
            silences: TrackedMap::known(silences),
            index: Default::default(),
            log: TrackedMap::known(log),
            intents: TrackedMap::known(intents),
            journal: TrackedMap::known(journal),
            standby_delay: 0,
            findings: TrackedMap::known(findings),
            running_since: 0,
            complete_elsewhere: Arc::default(),
            unreachable_regions: Arc::default(),
        };
        (state, errors)
    }
}

fn read<T: DeserializeOwned>(bytes: &[u8], found: impl FnOnce(T)) -> Result<(), String> {
    serde_json::from_slice(bytes).map(found).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_of_a_timer_is_stable() {
        let labels = model::Labels::empty().with("a", "\"é\n").with("b", "c");
        assert_eq!(
            timer_key("{}/0", &labels),
            "177a13cd0a109e8b365991566445ef0d1959e175f6721d0826e1614edd921253"
        );
    }
}
