//! Keeps alerts firing while their rule cannot be evaluated.
//!
//! An Alertmanager considers an alert resolved once it has not been resent for a while. A query
//! that fails, hangs or lacks a quorum gives no information about the incident, so such alerts are
//! renewed as last evaluated. Once one has expired, only an evaluation can send it again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::catch_up::OutageCause;
use crate::evaluation::{Alert, AlertState, OutgoingAlert, VALID_PERIODS};
use crate::global::Evidence;
use crate::group::RunningGroup;
use crate::rule::{Group, Rule};

/// A timer that fires later than this means that the process was frozen, so its view of the group's
/// ownership may be stale.
const FREEZE_THRESHOLD: Duration = Duration::from_secs(2);

impl Group {
    /// Returns the last time up to `time` at which a firing alert is due to be resent. These are the
    /// times of Prometheus, but a takeover does not shift them. So the group's next owner knows
    /// until when Alertmanagers have the alert.
    pub(crate) fn last_resend_time(
        &self,
        rule: &Rule,
        alert: &Alert,
        resend_delay: i64,
        time: i64,
    ) -> i64 {
        let period = (resend_delay / self.interval + 1) * self.interval;
        time - (time - self.firing_start_time(rule, alert.active_at)).rem_euclid(period)
    }
}

impl RunningGroup {
    /// Returns the time between two sends of a firing alert, in ms. It is up to twice as long.
    fn resend_period(&self) -> i64 {
        self.group.interval.max(self.shared.settings.resend_delay)
    }

    /// Resends the firing alerts that evaluations have failed to resend, before they expire.
    pub(crate) async fn run_alert_resend_loop(&self) -> ! {
        let clock = &self.shared.clock;
        let check_interval =
            Duration::from_millis((self.resend_period() / 2).max(100).unsigned_abs());
        loop {
            let sleep_start = clock.monotonic_time();
            tokio::time::sleep(check_interval).await;
            let slept = clock.monotonic_time().saturating_sub(sleep_start);
            if slept <= check_interval + FREEZE_THRESHOLD && self.is_owned_locally() {
                self.resend_overdue_alerts().await;
            }
        }
    }

    pub(crate) async fn resend_overdue_alerts(&self) {
        let alerts = self.take_overdue_alerts();
        if !alerts.is_empty() {
            self.shared.metrics.renewed.inc_by(alerts.len() as u64);
            self.shared.alerts.send_alerts(alerts).await;
        }
    }

    /// Assumes that the firing alerts of the group's previous owner were resent at their times, and
    /// renewed after its last evaluation, as long as the cluster worked.
    pub(crate) fn estimate_validity_of_restored_alerts(&self, last_eval_time: i64) {
        let outages = self.recovery.lock().outages.clone();
        let later = outages.iter().filter(|it| {
            it.cause == OutageCause::Storage && it.end.is_none_or(|end| end > last_eval_time)
        });
        let resent_until = later.map(|it| it.start.max(last_eval_time)).min();
        let resent_until = resent_until.unwrap_or(self.shared.clock.now_ms());
        let (period, resend_delay) = (self.resend_period(), self.shared.settings.resend_delay);
        let is_from_backup = self.precedes_samples_after_restore(last_eval_time);
        for (rule, state) in self.group.rules.iter().zip(&self.rules) {
            let alerts = &mut state.lock().0.alerts;
            for alert in alerts
                .values_mut()
                .filter(|it| it.state == AlertState::Firing)
            {
                let sent_at =
                    (self.group).last_resend_time(rule, alert, resend_delay, last_eval_time);
                let valid_until = match is_from_backup {
                    true => last_eval_time,
                    false => (sent_at + VALID_PERIODS * period).max(resent_until + 2 * period),
                };
                alert.valid_until.get_or_insert(valid_until);
            }
        }
    }

    /// Completes an update that an evaluation has produced for `alert`. Returns whether to send it.
    pub(crate) fn prepare_update(&self, alert: &mut Alert, update: &mut OutgoingAlert) -> bool {
        if alert.state != AlertState::Firing {
            return true;
        }
        let postponed_until = self.recovery.lock().postponed_until();
        if self.can_be_postponed() && update.evaluated_at + self.group.interval <= postponed_until {
            // A later evaluation is due too, and may show that the incident is over.
            alert.last_sent_at = None;
            self.shared.metrics.withheld.inc();
            tracing::debug!(group = %self.group.name, alert = ?update.labels, "the alert waits for an evaluation to confirm it");
            return false;
        }
        let is_confirmed = !alert.is_held
            && alert.keep_firing_since.is_none()
            && !alert.is_alert_state_unconfirmed();
        self.extend_validity(alert, update, is_confirmed);
        true
    }

    fn extend_validity(&self, alert: &mut Alert, update: &mut OutgoingAlert, is_confirmed: bool) {
        let now = self.shared.clock.now_ms();
        // Whole seconds leave the alerts of a punctual evaluation as Prometheus sends them.
        let delay = (now - update.evaluated_at) / 1000 * 1000;
        update.ends_at = update.evaluated_at + delay + VALID_PERIODS * self.resend_period();
        // A frozen process may complete an evaluation from before the alert expired.
        let is_confirmed_since = |time: i64| is_confirmed && time <= update.evaluated_at;
        match (alert.valid_until).filter(|until| *until < now && !is_confirmed_since(*until)) {
            None if self.precedes_samples_after_restore(update.evaluated_at) => {
                alert.valid_until = Some(update.evaluated_at);
            }
            None => alert.valid_until = Some(update.ends_at),
            Some(until) => {
                update.is_renewal = true;
                // The first evaluation that confirms the alert sends it.
                alert.last_sent_at = None;
                if alert.evidence.is_none() {
                    update.evaluated_at = update.evaluated_at.min(until);
                }
            }
        }
    }

    /// Whether the evaluation at `eval_time` knows only the samples of a restored backup. The original
    /// cluster may have resolved its alerts since, so they count as expired until a later one.
    fn precedes_samples_after_restore(&self, eval_time: i64) -> bool {
        let time = eval_time - self.group.query_offset;
        self.recovery.lock().outages.iter().any(|it| {
            let scrape_interval = it.scrape_interval.unwrap_or(0);
            it.cause == OutageCause::Restore
                && it.end.is_none_or(|end| time <= end + scrape_interval)
        })
    }

    /// Returns the firing alerts that are overdue for a resend, and marks them as sent.
    fn take_overdue_alerts(&self) -> Vec<OutgoingAlert> {
        let (now, period) = (self.shared.clock.now_ms(), self.resend_period());
        // Evaluations resend an alert within two periods. More than its whole validity remains only
        // if the clock was set back.
        let usual_validity = period * 3 / 2..=VALID_PERIODS * period;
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
                let is_overdue = (alert.valid_until)
                    .is_some_and(|until| !usual_validity.contains(&(until - now)));
                if alert.state != AlertState::Firing || !is_overdue {
                    continue;
                }

                let mut outgoing = OutgoingAlert {
                    labels: labels.clone(),
                    annotations: alert.annotations.clone(),
                    starts_at: alert.fired_at.unwrap_or(alert.active_at),
                    ends_at: now,
                    expr: rule.expr.clone(),
                    evaluated_at: evaluated_at.min(now),
                    is_renewal: true,
                    owner: None,
                    evidence: alert.evidence.clone().map(|evidence| Evidence {
                        is_current: false,
                        ..evidence
                    }),
                };
                self.extend_validity(alert, &mut outgoing, false);
                if evaluated_at > now && alert.valid_until == Some(outgoing.ends_at) {
                    // The clock was set back, perhaps to behind that of the Alertmanager.
                    outgoing.ends_at += self.shared.settings.catch_up_timeout;
                    alert.valid_until = Some(outgoing.ends_at);
                }
                overdue.push(self.add_tenant_and_external_labels(outgoing, &template_env));
            }
        }
        overdue
    }
}
