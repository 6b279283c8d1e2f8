//! The watchdog, which shows whether Isobar works now and so is never postponed or held.

use std::sync::Arc;

use super::{Outage, OutageCause};
use crate::group::{DueEvaluation, RunningGroup};
use crate::rule::Rule;

/// The length of an outage that stops the watchdog, in ms. Elections and restarts are shorter.
const WATCHDOG_TOLERANCE: i64 = 15_000;

impl RunningGroup {
    /// Whether `rule` reports that alerting works, and so must not outlast that.
    pub(crate) fn is_watchdog(&self, rule: &Rule) -> bool {
        rule.is_alerting() && (self.shared.settings.watchdog_names).contains(&rule.name.as_str())
    }

    /// Whether `rule` is a watchdog that must not fire now.
    pub(crate) fn is_stopped_watchdog(&self, rule: &Rule) -> bool {
        let stops_it = |outage: &Outage| {
            let is_long = self.shared.clock.now_ms() - outage.start >= WATCHDOG_TOLERANCE;
            outage.end.is_none() && (is_long || outage.cause == OutageCause::Restore)
        };
        self.is_watchdog(rule)
            && (self.shared.coordination.lacks_configuration()
                || self.recovery.lock().outages.iter().any(stops_it))
    }

    /// Evaluates the watchdogs at `time`, ahead of the other rules, and stores no samples.
    pub(crate) async fn evaluate_watchdogs(&self, time: i64) {
        let due = DueEvaluation {
            eval_time: time,
            retry_until: time,
            is_resumed: false,
            adopts_alerts: false,
            claimed_at: self.shared.clock.monotonic_time(),
        };
        let template_env = Arc::clone(&self.shared.template_env.read());
        let rules = self.group.rules.iter().zip(&self.rules);
        for (rule, state) in rules.filter(|(rule, _)| self.is_watchdog(rule) && !rule.is_global) {
            let mut previous = state.lock().0.clone();
            for alert in previous.alerts.values_mut() {
                // The clock may have been set back.
                alert.last_sent_at.take_if(|at| *at > time);
            }
            let evaluation = async {
                let (tenant, at) = (self.group.queried_tenant(), time - self.group.query_offset);
                let result = self
                    .queries
                    .instant_query(tenant, &rule.expr, at, &rule.name);
                let result = result.await.map_err(|failure| failure.message)?;
                self.compute_rule_outcome(
                    rule,
                    &previous,
                    due,
                    &template_env,
                    (&result, None, None),
                )
                .await
            };
            match evaluation.await {
                Ok(outcome) => {
                    state.lock().0 = outcome.state;
                    let alerts = outcome.alerts_to_send.into_iter();
                    let alerts =
                        alerts.map(|it| self.add_tenant_and_external_labels(it, &template_env));
                    self.shared.alerts.send_alerts(alerts.collect()).await;
                }
                Err(error) => {
                    self.shared
                        .metrics
                        .failures
                        .get_or_create(&self.label)
                        .inc();
                    tracing::warn!(group = %self.group.name, rule = %rule.name, %error, "failed to evaluate the watchdog");
                }
            }
        }
    }
}
