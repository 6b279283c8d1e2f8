//! Evaluates the rules of a global group independently, because any of them may wait long for a
//! region.
//!
//! A rule waits only for the rules whose output it reads. One that is still running at the next
//! evaluation time keeps running, and skips evaluations until it has ended.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::seam::BoxFuture;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::batching::may_read_output_of_rule;
use crate::group::{DueEvaluation, RuleResult, RunningGroup};
use crate::templates::TemplateEnvironment;
use crate::{Health, RuleScope};

/// The scheduling state of one rule of a global group.
pub(crate) struct ScheduledRule<'g> {
    index: usize,
    /// The indexes of the earlier rules whose output this rule may read.
    inputs: Vec<usize>,
    running: Option<(DueEvaluation, BoxFuture<'g, RuleResult>)>,
}

/// The status of one rule at the end of a group evaluation.
enum RuleStatus {
    /// The rule finished, and this number of samples was stored.
    Stored(usize),
    StillRunning,
    /// Another node has taken over the evaluation of the rule group.
    TakenOver,
}

impl RunningGroup {
    /// Returns the initial scheduling state of each rule, or an empty list for a local group.
    pub(crate) fn init_global_rule_schedule(&self) -> Vec<ScheduledRule<'_>> {
        let rules = if self.group.scope == RuleScope::Local {
            &[]
        } else {
            &self.group.rules[..]
        };
        let schedule = |index: usize| {
            let inputs = (0..index)
                .filter(|earlier| may_read_output_of_rule(&rules[index], &rules[*earlier]))
                .collect();
            ScheduledRule {
                index,
                inputs,
                running: None,
            }
        };
        (0..rules.len()).map(schedule).collect()
    }

    /// Evaluates all `rules`, waiting at most until the next evaluation is due. Returns the number
    /// of samples, or `None` if another node has taken the group over.
    pub(crate) async fn evaluate_global_rules<'g>(
        &'g self,
        rules: &mut [ScheduledRule<'g>],
        due: DueEvaluation,
        template_env: &Arc<TemplateEnvironment>,
    ) -> Option<usize> {
        let now = self.shared.clock.now_ms();
        let next_eval_time = Some(due.eval_time + self.group.interval)
            .filter(|next| *next > now)
            .unwrap_or(due.retry_until);
        let deadline =
            Instant::now() + Duration::from_millis((next_eval_time - now).max(0).unsigned_abs());

        let finished: Vec<CancellationToken> =
            rules.iter().map(|_| CancellationToken::new()).collect();
        let evaluations = rules.iter_mut().zip(&finished).map(|(rule, token)| async {
            let _guard = token.clone().drop_guard();
            self.run_rule_until_deadline(rule, (due, deadline), &finished, template_env)
                .await
        });

        let mut samples = 0;
        let mut is_late = false;
        for status in join_all(evaluations).await {
            match status {
                RuleStatus::Stored(count) => samples += count,
                RuleStatus::StillRunning => is_late = true,
                RuleStatus::TakenOver => return None,
            }
        }
        self.count_missed_evaluations(is_late.into());

        let mut unconfirmed = 0;
        let mut is_complete = !is_late;
        for rule in &self.rules {
            let (state, report) = &*rule.lock();
            unconfirmed += state
                .alerts
                .values()
                .filter(|alert| alert.is_alert_state_unconfirmed())
                .count();
            is_complete &= report.health == Health::Ok && state.coverage.missing.is_empty();
        }

        self.shared
            .metrics
            .unconfirmed_alerts
            .get_or_create(&self.label)
            .set(unconfirmed as i64);
        self.record_firing_alerts(is_complete).await;
        Some(samples)
    }

    async fn run_rule_until_deadline<'g>(
        &'g self,
        rule: &mut ScheduledRule<'g>,
        (mut due, deadline): (DueEvaluation, Instant),
        finished: &[CancellationToken],
        template_env: &Arc<TemplateEnvironment>,
    ) -> RuleStatus {
        loop {
            let (started, mut evaluation) = match rule.running.take() {
                Some(running) => running,
                None => {
                    join_all(rule.inputs.iter().map(|input| finished[*input].cancelled())).await;
                    (
                        due,
                        self.start_rule_evaluation(rule.index, due, Arc::clone(template_env)),
                    )
                }
            };
            let Ok(result) = timeout_at(deadline, &mut evaluation).await else {
                rule.running = Some((started, evaluation));
                return RuleStatus::StillRunning;
            };

            if !self.confirm_evaluation_claim(&mut due).await {
                return RuleStatus::TakenOver;
            }
            let samples = self
                .send_alerts_and_store_samples(vec![result], started, template_env)
                .await;
            if started.eval_time == due.eval_time {
                return RuleStatus::Stored(samples);
            }
        }
    }

    fn start_rule_evaluation(
        &self,
        index: usize,
        due: DueEvaluation,
        template_env: Arc<TemplateEnvironment>,
    ) -> BoxFuture<'_, RuleResult> {
        Box::pin(async move { self.evaluate_global_rule(index, due, &template_env).await })
    }
}
