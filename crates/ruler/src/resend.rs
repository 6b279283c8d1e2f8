//! Keeps alerts firing while their rule cannot be evaluated.
//!
//! An Alertmanager considers an alert resolved once it has not been resent for a while. A query
//! that fails, hangs or lacks a quorum gives no information about the incident, so such alerts are
//! resent as last evaluated.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::evaluation::{AlertState, OutgoingAlert, VALID_PERIODS};
use crate::global::Evidence;
use crate::group::RunningGroup;

/// A timer that fires later than this means that the process was frozen, so its view of the group's
/// ownership may be stale.
const FREEZE_THRESHOLD: Duration = Duration::from_secs(2);

impl RunningGroup {
    /// Resends the firing alerts that evaluations have failed to resend, before they expire.
    pub(crate) async fn run_alert_resend_loop(&self) -> Infallible {
        let clock = &self.shared.clock;
        let period = self.group.interval.max(self.shared.settings.resend_delay);
        let check_interval = Duration::from_millis((period / 2).max(100).unsigned_abs());
        let started = clock.now_ms();

        loop {
            let sleep_start = clock.monotonic_time();
            tokio::time::sleep(check_interval).await;
            if clock.monotonic_time().saturating_sub(sleep_start)
                > check_interval + FREEZE_THRESHOLD
                || !self.is_owned_locally()
            {
                continue;
            }

            let alerts = self.take_overdue_alerts(period, started);
            if !alerts.is_empty() {
                self.shared.metrics.renewed.inc_by(alerts.len() as u64);
                self.shared.alerts.send_alerts(alerts).await;
            }
        }
    }

    /// Returns the firing alerts that are overdue for a resend, and marks them as sent. `started`
    /// is when this node took the group over.
    fn take_overdue_alerts(&self, period: i64, started: i64) -> Vec<OutgoingAlert> {
        let now = self.shared.clock.now_ms();
        let template_env = Arc::clone(&self.shared.template_env.read());
        let mut overdue = Vec::new();
        for (rule, state) in self.group.rules.iter().zip(&self.rules) {
            if self.is_watchdog(rule) {
                continue;
            }
            let state = &mut state.lock().0;
            // Stamp resent alerts with the last evaluation time, not the current time, so that a
            // later resolution by another node takes precedence.
            let evaluated_at = if rule.is_global {
                state.last_eval_time
            } else {
                self.evaluated_at.load(Ordering::Relaxed)
            };
            for (labels, alert) in &mut state.alerts {
                // Regular evaluations resend an alert within two resend periods, so it is overdue
                // only after that. An alert that another node sent last may already be that old.
                let resend_at = alert
                    .last_sent_at
                    .map_or(started + self.group.interval, |sent| sent + period * 5 / 2);
                if alert.state != AlertState::Firing || now < resend_at {
                    continue;
                }

                alert.last_sent_at = Some(now);
                let outgoing = OutgoingAlert {
                    labels: labels.clone(),
                    annotations: alert.annotations.clone(),
                    starts_at: alert.fired_at.unwrap_or(alert.active_at),
                    ends_at: now + VALID_PERIODS * period,
                    expr: rule.expr.clone(),
                    evaluated_at,
                    owner: None,
                    evidence: alert.evidence.clone().map(|evidence| Evidence {
                        is_current: false,
                        ..evidence
                    }),
                };
                overdue.push(self.add_tenant_and_external_labels(outgoing, &template_env));
            }
        }
        overdue
    }
}
