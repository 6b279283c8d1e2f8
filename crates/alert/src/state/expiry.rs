//! Expiry of alerts that are not resent. A rule's alert does not expire while rules cannot be
//! evaluated.

use super::State;
use crate::alert::{Alert, Expiry};
use crate::config::Config;

/// The maximum time to detect the loss of the quorum, in ms. The quorum must be seen this long
/// after an alert's end for the alert to expire.
const QUORUM_LOSS_DETECTION_MS: i64 = 5_000;
/// The maximum gap between two observations of the quorum, in ms. A longer gap counts as an outage,
/// because this process may have been frozen.
const MAX_OBSERVATION_GAP_MS: u64 = 2_000;
/// The minimum time that rules get to resend their alerts after an outage, in ms. Nodes must first
/// replay their logs, and rule groups move between nodes.
const MIN_RECOVERY_MS: i64 = 60_000;
/// The age of an alert's last evaluation beyond which an outage may have outlasted its incident, in ms.
const LONG_OUTAGE_MS: i64 = 600_000;

/// The latest period in which this node has seen a quorum without interruption. Times are in ms.
#[derive(Clone, Copy, Debug, Default)]
pub struct QuorumSpan {
    since: i64,
    until: i64,
}

impl QuorumSpan {
    /// Records that the cluster has a quorum at `now`. After a gap in the observations, starts a
    /// new period of uninterrupted quorum.
    pub fn record_quorum_at(&mut self, now: i64) {
        if now.abs_diff(self.until) > MAX_OBSERVATION_GAP_MS {
            self.since = now;
        }
        self.until = now;
    }

    /// Whether a quorum was observed within [`MAX_OBSERVATION_GAP_MS`] of `now`.
    pub(crate) fn has_recent_quorum(self, now: i64) -> bool {
        now.abs_diff(self.until) <= MAX_OBSERVATION_GAP_MS
    }

    /// Returns the time since which the quorum has been uninterrupted, or `now` if there is no
    /// quorum.
    pub fn quorum_uninterrupted_since(self, now: i64) -> i64 {
        if self.has_recent_quorum(now) {
            self.since
        } else {
            now
        }
    }

    /// Whether the quorum has lasted long enough that the rule of `alert` should have resent it by
    /// now.
    fn has_quorum_lasted_past_alert_resend_deadline(self, alert: &Alert) -> bool {
        let recovery_deadline = self
            .since
            .saturating_add(alert.validity_ms().max(MIN_RECOVERY_MS));
        let deadline = if alert.updated_at < self.since {
            recovery_deadline
        } else {
            alert.ends_at
        };
        deadline <= self.until - QUORUM_LOSS_DETECTION_MS
    }
}

impl State {
    /// Whether a rule's firing alert was last evaluated long ago, and before the last outage.
    pub(super) fn is_unconfirmed_after_long_outage(&self, alert: &Alert, now: i64) -> bool {
        alert.expiry == Expiry::Held
            && alert.updated_at < self.running_since.min(now - LONG_OUTAGE_MS)
    }

    /// Resolves the alerts that were not resent in time, and marks them for persistence.
    pub fn expire_alerts(&mut self, config: &Config, quorum: QuorumSpan, now: i64) {
        self.running_since = quorum.quorum_uninterrupted_since(now);
        let has_expired = |alert: &Alert| match alert.expiry {
            _ if alert.ends_at > now => false,
            Expiry::Held => quorum.has_quorum_lasted_past_alert_resend_deadline(alert),
            expiry => expiry != Expiry::Ended,
        };

        let mut expired_rule_alerts = Vec::new();
        self.alerts.update_matching_entries(
            |_, alert| has_expired(alert),
            |alert| {
                if std::mem::replace(&mut alert.expiry, Expiry::Ended) == Expiry::Held {
                    expired_rule_alerts.push(alert.clone());
                }
            },
        );

        for alert in expired_rule_alerts {
            self.add_alert_to_groups(config, alert.fingerprint(), &alert, now);
        }
    }

    /// Extends the alerts that were firing when the previous lease holder was `last_seen`, to give
    /// external senders time to resend them.
    pub(super) fn extend_alerts_after_takeover(
        &mut self,
        config: &Config,
        last_seen: i64,
        now: i64,
    ) {
        for (fingerprint, mut alert) in (*self.alerts).clone() {
            let validity = alert.validity_ms();
            let extended_end = alert
                .ends_at
                .max(now + validity.min(config.resolve_timeout));
            match alert.expiry {
                Expiry::Held | Expiry::Ended => continue,
                Expiry::Unknown if alert.ends_at <= last_seen => continue,
                Expiry::Unknown | Expiry::Open(_) => alert.ends_at = extended_end,
                Expiry::Renewed => {
                    (alert.updated_at, alert.ends_at) = (now, now.saturating_add(validity))
                }
            }
            self.alerts.insert_untracked(fingerprint, alert);
        }
    }
}
