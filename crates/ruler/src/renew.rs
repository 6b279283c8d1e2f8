//! Keeps alerts firing while their rule cannot be evaluated.
//!
//! A receiver considers an alert resolved once it has not been resent for a while. A query that fails, hangs or has no
//! quorum says nothing about the incident, so such alerts are resent as last evaluated.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::global::Evidence;
use crate::group::RunningGroup;
use crate::step::{AlertState, OutgoingAlert, VALID_PERIODS};

/// A process that wakes up later than this was frozen, and does not know yet whether the group is still its own.
const FROZEN: Duration = Duration::from_secs(2);

impl RunningGroup {
    /// Resends the firing alerts that evaluations have failed to resend, before they expire.
    pub(crate) async fn renew_alerts(&self) -> Infallible {
        let clock = &self.shared.clock;
        let period = self.group.interval.max(self.shared.settings.resend_delay);
        let pause = Duration::from_millis((period / 2).max(100).unsigned_abs());
        let started = clock.now_ms();
        loop {
            let before = clock.monotonic();
            tokio::time::sleep(pause).await;
            if clock.monotonic().saturating_sub(before) > pause + FROZEN || !self.is_mine() {
                continue;
            }
            let notices = self.overdue(period, started);
            if !notices.is_empty() {
                self.shared.metrics.renewed.inc_by(notices.len() as u64);
                self.shared.alerts.send(notices).await;
            }
        }
    }

    /// The firing alerts that are overdue, marked as sent. `started` is when this node took the group over.
    fn overdue(&self, period: i64, started: i64) -> Vec<OutgoingAlert> {
        let (now, around) = (self.shared.clock.now_ms(), Arc::clone(&self.shared.around.read()));
        let mut notices = Vec::new();
        for (rule, state) in self.group.rules.iter().zip(&self.rules) {
            let state = &mut state.lock().0;
            // Not now: should another node have resolved the alert since, that counts.
            let evaluated_at =
                if rule.is_global { state.last_slot } else { self.evaluated_at.load(Ordering::Relaxed) };
            for (labels, alert) in &mut state.alerts {
                // Evaluations resend within two periods. What another node sent last may be as old already.
                let due =
                    alert.last_sent_at.map_or(started + self.group.interval, |sent| sent + period * 5 / 2);
                if alert.state != AlertState::Firing || now < due {
                    continue;
                }
                alert.last_sent_at = Some(now);
                let notice = OutgoingAlert {
                    labels: labels.clone(),
                    annotations: alert.annotations.clone(),
                    starts_at: alert.fired_at.unwrap_or(alert.active_at),
                    ends_at: now + VALID_PERIODS * period,
                    expr: rule.expr.clone(),
                    evaluated_at,
                    owner: None,
                    evidence: alert
                        .evidence
                        .clone()
                        .map(|evidence| Evidence { is_current: false, ..evidence }),
                };
                notices.push(self.outgoing(notice, &around));
            }
        }
        notices
    }
}
