//! Evaluates the rules of a global group independently, because any of them may wait long for a region.
//!
//! A rule waits only for the rules whose output it reads. One that is still running at the next evaluation time keeps
//! running, and skips evaluations until it has ended.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::seam::BoxFuture;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::group::{DueEvaluation, RuleResult, RunningGroup};
use crate::order::may_read_output;
use crate::templates::TemplateEnvironment;
use crate::{Health, RuleScope};

/// A rule of a global group, between evaluations.
pub(crate) struct ScheduledRule<'g> {
    index: usize,
    /// The earlier rules whose output it may read.
    inputs: Vec<usize>,
    running: Option<(DueEvaluation, BoxFuture<'g, RuleResult>)>,
}

/// How a rule's part of an evaluation ended.
enum Ending {
    /// With so many samples.
    Stored(usize),
    StillRunning,
    /// Another node has taken the group over.
    Lost,
}

impl RunningGroup {
    /// Empty for a local group.
    pub(crate) fn global_rules(&self) -> Vec<ScheduledRule<'_>> {
        let rules = if self.group.scope == RuleScope::Local { &[] } else { &self.group.rules[..] };
        let schedule = |index: usize| {
            let inputs =
                (0..index).filter(|earlier| may_read_output(&rules[index], &rules[*earlier])).collect();
            ScheduledRule { index, inputs, running: None }
        };
        (0..rules.len()).map(schedule).collect()
    }

    /// Evaluates all `rules` until the next evaluation is due. Returns the number of samples; `None` if the group has moved.
    pub(crate) async fn evaluate_global_rules<'g>(
        &'g self,
        rules: &mut [ScheduledRule<'g>],
        due: DueEvaluation,
        around: &Arc<TemplateEnvironment>,
    ) -> Option<usize> {
        self.check_own_ingestion(due.slot).await;
        let now = self.shared.clock.now_ms();
        let next_slot = Some(due.slot + self.group.interval).filter(|next| *next > now).unwrap_or(due.until);
        let deadline = Instant::now() + Duration::from_millis((next_slot - now).max(0).unsigned_abs());

        let ended: Vec<CancellationToken> = rules.iter().map(|_| CancellationToken::new()).collect();
        let evaluations = rules.iter_mut().zip(&ended).map(|(rule, own)| async {
            let _guard = own.clone().drop_guard();
            self.continue_rule(rule, (due, deadline), &ended, around).await
        });
        let (mut samples, mut is_late) = (0, false);
        for ending in join_all(evaluations).await {
            match ending {
                Ending::Stored(count) => samples += count,
                Ending::StillRunning => is_late = true,
                Ending::Lost => return None,
            }
        }
        self.count_missed(is_late.into());

        let (mut unconfirmed, mut is_complete) = (0, !is_late);
        for rule in &self.rules {
            let (state, report) = &*rule.lock();
            unconfirmed += state.alerts.values().filter(|alert| alert.is_unconfirmed()).count();
            is_complete &= report.health == Health::Ok && state.coverage.missing.is_empty();
        }
        self.shared.metrics.unconfirmed_alerts.get_or_create(&self.label).set(unconfirmed as i64);
        self.record_firing_alerts(is_complete).await;
        Some(samples)
    }

    async fn continue_rule<'g>(
        &'g self,
        rule: &mut ScheduledRule<'g>,
        (mut due, deadline): (DueEvaluation, Instant),
        ended: &[CancellationToken],
        around: &Arc<TemplateEnvironment>,
    ) -> Ending {
        loop {
            let (started, mut evaluation) = match rule.running.take() {
                Some(running) => running,
                None => {
                    join_all(rule.inputs.iter().map(|input| ended[*input].cancelled())).await;
                    (due, self.start_rule(rule.index, due, Arc::clone(around)))
                }
            };
            let Ok(result) = timeout_at(deadline, &mut evaluation).await else {
                rule.running = Some((started, evaluation));
                return Ending::StillRunning;
            };
            if !self.still_holds(&mut due).await {
                return Ending::Lost;
            }
            let samples = self.store(vec![result], started, around).await;
            if started.slot == due.slot {
                return Ending::Stored(samples);
            }
        }
    }

    fn start_rule(
        &self,
        index: usize,
        due: DueEvaluation,
        around: Arc<TemplateEnvironment>,
    ) -> BoxFuture<'_, RuleResult> {
        Box::pin(async move { self.evaluate_global_rule(index, due, &around).await })
    }
}
