//! The notification log: the last notification sent to each receiver for each group, used to detect
//! changes and schedule repeats.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::encoding::fingerprints;

/// The key of the notification log: a group, a receiver and one of its integrations.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogKey {
    /// The group key: the route's key and the group labels.
    pub group: String,
    /// The receiver's name.
    pub receiver: String,
    /// The type and index of the integration, such as `slack[0]`.
    pub integration: String,
}

/// The last notification of a group that was delivered to an integration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// Fingerprints of the alerts that fired.
    #[serde(with = "fingerprints")]
    pub firing: BTreeSet<u64>,
    /// Fingerprints of the alerts that were resolved.
    #[serde(with = "fingerprints")]
    pub resolved: BTreeSet<u64>,
    /// The time of the notification, in ms.
    pub at: i64,
    /// The time after which the entry may be removed, in ms.
    pub expires_at: i64,
    /// The ID that the receiving service assigned to the message, if the integration updates
    /// messages.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The email recipients that the relay has deferred. Each flush tries them again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deferred: Vec<String>,
    /// The region in the key that the integration got, or empty for none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key_region: String,
}

impl LogEntry {
    /// Records that none of the alerts has to be considered firing from `now` on.
    pub(super) fn resolve_all(&mut self, now: i64) {
        self.resolved.append(&mut self.firing);
        self.at = now;
    }
}

/// A notification that may have been sent. It is persisted before sending and removed after a
/// successful delivery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotificationIntent {
    /// The log entry to store if the delivery succeeds.
    pub entry: LogEntry,
    /// The time at which retries stop, in ms. After that time, the notification no longer counts as
    /// in flight, even if its node has failed. 0 means that the delivery failed.
    pub deadline: i64,
}

/// The reason for sending a notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotifyReason {
    /// The group has not been notified yet, or was last notified as fully resolved.
    First,
    /// Alerts have started firing in the group since its last notification.
    NewAlerts,
    /// Some alerts of the group have resolved.
    SomeResolved,
    /// All alerts of the group have resolved.
    AllResolved,
    /// The `repeat_interval` has elapsed.
    Repeat,
}

impl NotifyReason {
    /// Returns the text that templates and webhooks receive for this reason.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::First => "first notification",
            Self::NewAlerts => "new alerts added",
            Self::SomeResolved => "some alerts resolved",
            Self::AllResolved => "all alerts resolved",
            Self::Repeat => "repeat interval elapsed",
        }
    }
}

/// Returns the reason to notify of the `firing` and `resolved` alerts, given the last log `entry`,
/// or `None` if no notification is due.
pub(super) fn reason_to_send_notification(
    entry: Option<&LogEntry>,
    firing: &BTreeSet<u64>,
    resolved: &BTreeSet<u64>,
    send_resolved: bool,
    repeat: i64,
    now: i64,
) -> Option<NotifyReason> {
    let Some(entry) = entry else {
        return (!firing.is_empty()).then_some(NotifyReason::First);
    };
    if !firing.is_subset(&entry.firing) {
        return Some(if entry.firing.is_empty() {
            NotifyReason::First
        } else {
            NotifyReason::NewAlerts
        });
    }
    if firing.is_empty() {
        // Alerts that fired and resolved between two flushes were never notified as firing, so they
        // get no resolved notification.
        return (!entry.firing.is_empty()).then_some(NotifyReason::AllResolved);
    }
    if send_resolved && !resolved.is_subset(&entry.resolved) {
        return Some(NotifyReason::SomeResolved);
    }
    (entry.at < now - repeat).then_some(NotifyReason::Repeat)
}
