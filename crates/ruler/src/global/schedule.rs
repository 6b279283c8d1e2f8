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

use crate::RuleScope;
use crate::group::{DueEvaluation, RuleResult, RunningGroup};
use crate::order::may_read_output;
use crate::templates::TemplateEnvironment;

/// The rules of a batch that have the same name. They are stored together, because a series may move between them.
pub(crate) struct RuleSet<'g> {
    rules: Vec<usize>,
    /// The positions of the earlier sets whose output it may read.
    inputs: Vec<usize>,
    running: Option<(DueEvaluation, BoxFuture<'g, Vec<RuleResult>>)>,
}

/// How a set's part of an evaluation ended.
enum Ending {
    /// With so many samples.
    Stored(usize),
    StillRunning,
    /// Another node has taken the group over.
    Lost,
}

impl RunningGroup {
    /// Empty for a local group.
    pub(crate) fn rule_sets(&self) -> Vec<RuleSet<'_>> {
        let rules = &self.group.rules;
        let mut sets: Vec<RuleSet<'_>> = Vec::new();
        for batch in self.group.batches.iter().filter(|_| self.group.scope != RuleScope::Local) {
            let earlier = sets.len();
            let mut batch = batch.clone();
            batch.sort_by_key(|index| &rules[*index].name);
            for set in batch.chunk_by(|a, b| rules[*a].name == rules[*b].name) {
                let is_input = |position: &usize| {
                    let writer = &rules[sets[*position].rules[0]];
                    set.iter().any(|reader| may_read_output(&rules[*reader], writer))
                };
                let inputs = (0..earlier).filter(is_input).collect();
                sets.push(RuleSet { rules: set.to_vec(), inputs, running: None });
            }
        }
        sets
    }

    /// Evaluates all `sets` until the next evaluation is due. Returns the number of samples; `None` if the group has moved.
    pub(crate) async fn evaluate_sets<'g>(
        &'g self,
        sets: &mut [RuleSet<'g>],
        due: DueEvaluation,
        around: &Arc<TemplateEnvironment>,
    ) -> Option<usize> {
        let now = self.shared.clock.now_ms();
        let next_slot = Some(due.slot + self.group.interval).filter(|next| *next > now).unwrap_or(due.until);
        let deadline = Instant::now() + Duration::from_millis((next_slot - now).max(0).unsigned_abs());

        let ended: Vec<CancellationToken> = sets.iter().map(|_| CancellationToken::new()).collect();
        let evaluations = sets.iter_mut().zip(&ended).map(|(set, own)| async {
            let _guard = own.clone().drop_guard();
            self.evaluate_set(set, (due, deadline), &ended, around).await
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

        let count = |rule: &parking_lot::Mutex<(crate::RuleState, _)>| {
            rule.lock().0.alerts.values().filter(|alert| alert.is_unconfirmed()).count()
        };
        let unconfirmed: usize = self.rules.iter().map(count).sum();
        self.shared.metrics.unconfirmed_alerts.get_or_create(&self.label).set(unconfirmed as i64);
        self.record_firing_alerts().await;
        Some(samples)
    }

    async fn evaluate_set<'g>(
        &'g self,
        set: &mut RuleSet<'g>,
        (mut due, deadline): (DueEvaluation, Instant),
        ended: &[CancellationToken],
        around: &Arc<TemplateEnvironment>,
    ) -> Ending {
        loop {
            let (started, mut evaluation) = match set.running.take() {
                Some(running) => running,
                None => {
                    join_all(set.inputs.iter().map(|input| ended[*input].cancelled())).await;
                    (due, self.start_set(set.rules.clone(), due, Arc::clone(around)))
                }
            };
            let Ok(results) = timeout_at(deadline, &mut evaluation).await else {
                set.running = Some((started, evaluation));
                return Ending::StillRunning;
            };
            if !self.still_holds(&mut due).await {
                return Ending::Lost;
            }
            let samples = self.store(results, started, around).await;
            if started.slot == due.slot {
                return Ending::Stored(samples);
            }
        }
    }

    fn start_set(
        &self,
        rules: Vec<usize>,
        due: DueEvaluation,
        around: Arc<TemplateEnvironment>,
    ) -> BoxFuture<'_, Vec<RuleResult>> {
        Box::pin(async move {
            join_all(rules.iter().map(|index| self.evaluate_global_rule(*index, due, &around))).await
        })
    }
}
