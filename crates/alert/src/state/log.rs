//! The notification log: the last notification sent to each receiver for each group, used to detect changes
//! and schedule repeats.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::encoding::fingerprints;

/// Who was told of what: the group's key, the receiver, and its integration.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogKey {
    /// The group.
    pub group: String,
    /// The receiver's name.
    pub receiver: String,
    /// Kind and place of the integration: `slack[0]`.
    pub integration: String,
}

/// What somebody was last told.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// Fingerprints of the alerts that fired.
    #[serde(with = "fingerprints")]
    pub firing: BTreeSet<u64>,
    /// Fingerprints of those that had ended.
    #[serde(with = "fingerprints")]
    pub resolved: BTreeSet<u64>,
    /// When, ms.
    pub at: i64,
    /// When it can be forgotten, ms.
    pub expires_at: i64,
    /// By what the service knows the message, where it can be changed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// A notification that may have been sent: written down before, taken away once it was taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotificationIntent {
    /// What the log will say if it succeeds.
    pub entry: LogEntry,
    /// Until when it is tried, ms. Later nobody tries any more, whatever became of who did. 0 = it was not taken.
    pub deadline: i64,
}

/// Why somebody is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotifyReason {
    /// Nobody was told of the group yet, or last that all is over.
    First,
    /// Further alerts fire.
    NewAlerts,
    /// Some have ended.
    SomeResolved,
    /// All have ended.
    AllResolved,
    /// It is time to remind.
    Repeat,
}

impl NotifyReason {
    /// The words that templates and webhooks get.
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

/// Why somebody who knows `entry` is to be told that `firing` fire and `resolved` have ended; `None` = not now.
pub(super) fn reason(
    entry: Option<&LogEntry>,
    firing: &BTreeSet<u64>,
    resolved: &BTreeSet<u64>,
    send_resolved: bool,
    repeat: i64,
    now: i64,
) -> Option<NotifyReason> {
    let Some(entry) = entry else { return (!firing.is_empty()).then_some(NotifyReason::First) };
    if !firing.is_subset(&entry.firing) {
        return Some(if entry.firing.is_empty() { NotifyReason::First } else { NotifyReason::NewAlerts });
    }
    if firing.is_empty() {
        // Of alerts that began and ended in between nobody knows.
        return (!entry.firing.is_empty()).then_some(NotifyReason::AllResolved);
    }
    if send_resolved && !resolved.is_subset(&entry.resolved) {
        return Some(NotifyReason::SomeResolved);
    }
    (entry.at < now - repeat).then_some(NotifyReason::Repeat)
}
