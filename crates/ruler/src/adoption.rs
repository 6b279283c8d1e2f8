//! Continues the `for` of alerts whose rule has just moved here, usually from a Prometheus that
//! writes its `ALERTS_FOR_STATE` to this cluster.

use model::{Labels, METRIC_NAME};

use crate::catch_up::format_selector;
use crate::evaluation::{Alert, RuleState};
use crate::group::{DueEvaluation, RunningGroup};
use crate::restore::alerts_for_state_matchers;
use crate::rule::{Rule, RuleKind};

/// The number of evaluations in which a new group adopts alerts. In the first one, the series that
/// other new groups record may be missing.
pub(crate) const ADOPTING_EVALUATIONS: u64 = 2;

impl RunningGroup {
    /// Adds the alerts of `rule` that were active within the lookback delta to `state`, as pending.
    /// The evaluation keeps those that it finds, also as their [twins](crate::twins).
    pub(crate) async fn adopt_recent_alerts(
        &self,
        rule: &Rule,
        state: &mut RuleState,
        due: DueEvaluation,
    ) {
        let (
            RuleKind::Alerting {
                for_duration: 1.., ..
            },
            Some(matchers),
        ) = (&rule.kind, alerts_for_state_matchers(rule))
        else {
            return;
        };
        // A range ignores the staleness markers that Prometheus writes when it loses the rule.
        let (selector, lookback) = (format_selector(&matchers), self.shared.settings.lookback);
        let query = format!("last_over_time({selector}[{lookback}ms])");
        let queries = &self.shared.queries;
        let read = || queries.instant_query(&self.group.tenant, &query, due.eval_time, &rule.name);
        let samples = match self.retry_until_deadline(due.retry_until, None, read).await {
            Ok(samples) => samples,
            Err(error) => {
                self.shared.metrics.failed_adoptions.inc();
                tracing::error!(alert = %rule.name, %error, "failed to read ALERTS_FOR_STATE; the alerts of the new rule start as pending");
                return;
            }
        };

        for sample in samples {
            let since = sample.value.float_or_zero() * 1000.0;
            if (1.0..=due.eval_time as f64).contains(&since) {
                let alert = Alert::new_pending(Labels::empty(), 0.0, since as i64);
                state
                    .alerts
                    .entry(sample.labels.without_label(METRIC_NAME))
                    .or_insert(alert);
            }
        }
    }
}
