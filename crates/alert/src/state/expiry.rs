//! Expiry of alerts that are not resent. A rule's alert does not expire while rules cannot be evaluated.

use super::State;
use crate::alert::{Alert, Expiry};
use crate::config::Config;

/// The longest it takes to notice that the quorum is lost, ms: an earlier observation proves nothing about an alert's end.
const DETECTION: i64 = 5_000;
/// A longer pause between two observations of the quorum is an outage, ms: this process may have been frozen.
const GAP: u64 = 2_000;
/// The least time that rules get to resend their alerts after an outage, ms: nodes replay their logs, and groups move.
const RECOVERY: i64 = 60_000;

/// The latest period in which this node has seen the quorum without interruption, ms.
#[derive(Clone, Copy, Debug, Default)]
pub struct QuorumSpan {
    since: i64,
    until: i64,
}

impl QuorumSpan {
    /// The cluster has its quorum at `now`.
    pub fn extend(&mut self, now: i64) {
        if now.abs_diff(self.until) > GAP {
            self.since = now;
        }
        self.until = now;
    }

    /// Whether the quorum was seen just now.
    pub(crate) fn is_current(self, now: i64) -> bool {
        now.abs_diff(self.until) <= GAP
    }

    /// When it began; `now` if it is over.
    pub fn running_since(self, now: i64) -> i64 {
        if self.is_current(now) { self.since } else { now }
    }

    /// Whether the rule of a held alert has had its time to resend it.
    fn outlasts(self, alert: &Alert) -> bool {
        let recovered = self.since.saturating_add(alert.validity().max(RECOVERY));
        let end = if alert.updated_at < self.since { recovered } else { alert.ends_at };
        end <= self.until - DETECTION
    }
}

impl State {
    /// Ends the alerts that were not resent in time, and records that.
    pub fn expire(&mut self, config: &Config, quorum: QuorumSpan, now: i64) {
        self.running_since = quorum.running_since(now);
        let is_over = |alert: &Alert| match alert.expiry {
            _ if alert.ends_at > now => false,
            Expiry::Held => quorum.outlasts(alert),
            expiry => expiry != Expiry::Ended,
        };
        let mut released = Vec::new();
        self.alerts.change(
            |_, alert| is_over(alert),
            |alert| {
                if std::mem::replace(&mut alert.expiry, Expiry::Ended) == Expiry::Held {
                    released.push(alert.clone());
                }
            },
        );
        for alert in released {
            self.place(config, alert.fingerprint(), &alert, now);
        }
    }

    /// Gives external senders time to resend what fired when the last lease holder was `last_seen`.
    pub(super) fn resume_expiry(&mut self, config: &Config, last_seen: i64, now: i64) {
        for (fingerprint, mut alert) in (*self.alerts).clone() {
            let validity = alert.validity();
            let end = alert.ends_at.max(now + validity.min(config.resolve_timeout));
            match alert.expiry {
                Expiry::Held | Expiry::Ended => continue,
                Expiry::Unknown if alert.ends_at <= last_seen => continue,
                Expiry::Unknown | Expiry::Open(_) => alert.ends_at = end,
                Expiry::Renewed => (alert.updated_at, alert.ends_at) = (now, now.saturating_add(validity)),
            }
            self.alerts.insert_unrecorded(fingerprint, alert);
        }
    }

    /// Records the current end of each firing alert. Versions that do not know [`Expiry`] go by that.
    pub(crate) fn record_ends(&mut self, now: i64) {
        self.alerts.change(|_, alert| alert.ends_at > now, |_| {});
    }
}
