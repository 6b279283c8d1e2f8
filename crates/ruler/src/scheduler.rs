//! Schedules a group: runs each evaluation in order while this node owns the group.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::assignment::{Progress, rule_group_progress_key};
use crate::catch_up::{Outage, OutageCause};
use crate::group::{DueEvaluation, RunningGroup};
use crate::rule::Group;

/// The maximum number of missed evaluations that are caught up after a takeover. The same limit
/// applies to evaluations that become due during the catch-up.
const MAX_CATCH_UP_EVALS: i64 = 40;
/// By how many evaluation intervals a rule group may lag before evaluations are skipped. Allowing
/// some lag keeps an occasional slow evaluation from leaving a gap.
const MAX_LAG_INTERVALS: i64 = 2;
/// The longest outage of all nodes after which the state of rules is still valid, in ms. It equals
/// the default PromQL lookback delta.
const SHORT_OUTAGE: i64 = 5 * 60_000;
/// The timeout for recording that an evaluation is complete.
const PROGRESS_WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// Other nodes may take over the rule groups of a node that is unreachable for longer than this.
const TAKEOVER_AFTER: Duration = Duration::from_secs(2);
/// An evaluation that starts more than this many ms after its evaluation time counts as a catch-up
/// evaluation.
const CATCH_UP_THRESHOLD: i64 = 1_000;
/// The interval for polling the evaluation progress of a rule group while it is handed over between
/// nodes.
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The position in a group's schedule at which a node starts evaluating the group.
struct StartPoint {
    /// The rule group's last claimed evaluation, as read from the coordination store.
    progress: Option<Progress>,
    /// The time of the first evaluation to run, in ms.
    eval_time: i64,
    /// The first evaluation time that was still in the future when this node took the rule group
    /// over. Earlier, missed evaluations are run in order.
    first_future_time: i64,
}

/// The outcome of a node's attempt to claim one evaluation of a rule group for itself in the
/// coordination store.
enum Claim {
    Acquired,
    /// Another node has taken the rule group over, or this node is shutting down.
    Lost,
    /// The node's claim on the rule evaluation could not be written to the coordination store in
    /// time.
    TimedOut,
    /// Ingestion was unavailable at the evaluation time.
    InOutage,
}

impl RunningGroup {
    /// Evaluates the group whenever this node owns it, until the group is stopped. Returns only
    /// between two evaluations.
    pub(crate) async fn evaluate_rule_group_while_owner(self: Arc<Self>) {
        let id = self.group.id_hash();
        let local_peer = self.shared.coordination.local_peer();
        let mut roster = self.shared.roster.subscribe();
        while !self.stop.is_cancelled() {
            let ownership = async {
                self.hand_over_rule_group().await;
                roster
                    .wait_for(|roster| roster.is_owned_by(id, local_peer))
                    .await
                    .is_ok()
            };
            tokio::select! {
                is_owner = ownership => if !is_owner { return },
                () = self.stop.cancelled() => return,
            }

            let Some(start) = self.take_over_rule_group().await else {
                continue;
            };
            self.init_metrics();
            self.is_evaluated_locally.store(true, Ordering::Relaxed);
            tokio::select! {
                () = self.run_evaluation_loop(start) => {}
                never = self.run_alert_resend_loop() => match never {},
                never = Box::pin(self.fill_gaps()) => match never {},
                never = self.backfill_slo() => match never {},
            }

            if !self.stop.is_cancelled() {
                self.is_evaluated_locally.store(false, Ordering::Relaxed);
                self.remove_metrics();
            }
        }
    }

    /// Returns whether this node owns the group.
    pub(crate) fn is_owned_locally(&self) -> bool {
        self.shared
            .roster
            .borrow()
            .is_owned_by(self.group.id_hash(), self.shared.coordination.local_peer())
    }

    fn read_evaluation_progress(&self) -> Option<Progress> {
        let key = rule_group_progress_key(self.group.id_hash());
        match self.shared.coordination.records().get(&key) {
            Ok(value) => value.as_deref().and_then(Progress::decode),
            Err(error) => {
                tracing::error!(group = %self.group.name, %error, "failed to read the rule group's progress; restarting its schedule");
                None
            }
        }
    }

    /// Determines the evaluation time at which this node continues the rule group, and rebuilds the
    /// group's state if needed. Returns `None` if another node owns the group after all.
    async fn take_over_rule_group(&self) -> Option<StartPoint> {
        let group = &self.group;
        let clock = &self.shared.clock;
        let mut changes = self.shared.coordination.watch_changes();
        loop {
            changes.borrow_and_update();
            let stored_progress = self.read_evaluation_progress();
            self.load_recovery(stored_progress.map(|progress| progress.eval_time));
            let first_future_time = group.eval_time_at_or_before(clock.now_ms()) + group.interval;
            let fresh_start = StartPoint {
                progress: stored_progress,
                eval_time: first_future_time,
                first_future_time,
            };
            let Some(progress) = stored_progress else {
                return Some(fresh_start);
            };

            let local_peer = self.shared.coordination.local_peer();
            if progress.is_claimed_by(local_peer)
                && self.last_eval_time() == Some(progress.eval_time)
            {
                // The group's state is still in this node's memory, either after a reload or
                // because the group was assigned to another node only briefly.
                return Some(self.plan_evaluation_catch_up(
                    group.eval_time_at_or_before(progress.eval_time) + group.interval,
                    stored_progress,
                    first_future_time,
                ));
            }

            let (live_since, is_claimant_live) = {
                let roster = self.shared.roster.borrow();
                (
                    roster.oldest_node_live_since_ms(),
                    roster.is_claimant_live(&progress),
                )
            };
            if is_claimant_live && !progress.is_done && !progress.is_claimed_by(local_peer) {
                tokio::select! {
                    changed = changes.changed() => if changed.is_err() { return None },
                    () = tokio::time::sleep(HANDOVER_POLL_INTERVAL) => {}
                    () = self.stop.cancelled() => return None,
                }
                if !self.is_owned_locally() {
                    return None;
                }
                continue;
            }

            let first_missed = group.eval_time_at_or_before(progress.eval_time)
                + if progress.is_done { group.interval } else { 0 };
            let had_live_peer = first_missed > live_since;
            let last_eval_time = first_missed - group.interval;
            if !had_live_peer && first_future_time - first_missed > SHORT_OUTAGE {
                self.restore_alerts_after_long_outage(last_eval_time).await;
                return Some(fresh_start);
            }

            // If this node still has the rule group's alert state in memory, use it, because
            // rebuilding it by evaluating the current rules again might give a different state. It
            // does after a reload that precedes its first evaluation, or if another node took the
            // group over but completed no evaluation.
            let has_state = self.last_eval_time() == Some(last_eval_time);
            if !has_state || !progress.is_claimed_by(local_peer) {
                tracing::info!(group = %group.name, file = %group.file, slot = first_missed, "resuming the rule group on this node");
            }
            if !has_state {
                self.restore_rule_group_state(last_eval_time).await;
            }

            if !had_live_peer {
                if !has_state {
                    // Skip the missed rule evaluations instead of running them late: no node was
                    // live at those times, so their input samples may be missing too.
                    self.postpone_pending_alerts(first_future_time - first_missed);
                    self.count_missed_evaluations(
                        (first_future_time - first_missed) / group.interval,
                    );
                }
                return Some(fresh_start);
            }
            return Some(self.plan_evaluation_catch_up(
                first_missed,
                stored_progress,
                first_future_time,
            ));
        }
    }

    /// Returns the evaluation time from which a rule group makes up missed evaluations:
    /// `first_missed`, or a later time if too many were missed. Counts the skipped evaluations as
    /// missed.
    fn plan_evaluation_catch_up(
        &self,
        first_missed: i64,
        progress: Option<Progress>,
        first_future_time: i64,
    ) -> StartPoint {
        let eval_time =
            first_missed.max(first_future_time - MAX_CATCH_UP_EVALS * self.group.interval);
        self.count_missed_evaluations((eval_time - first_missed) / self.group.interval);
        StartPoint {
            progress,
            eval_time,
            first_future_time,
        }
    }

    async fn run_evaluation_loop(&self, start: StartPoint) {
        let clock = Arc::clone(&self.shared.clock);
        let interval = self.group.interval;
        let StartPoint {
            mut progress,
            mut eval_time,
            first_future_time,
        } = start;
        let mut roster = self.shared.roster.subscribe();
        let local_peer = self.shared.coordination.local_peer();
        let mut completed = 0u64;
        let mut skipped = 0u64;
        let mut is_takeover = true;
        let mut global_rules = self.init_global_rule_schedule();

        loop {
            loop {
                let wait = eval_time - clock.now_ms();
                if wait <= 0 {
                    break;
                }
                if wait > interval {
                    // The system clock was set back, so recompute the next evaluation time.
                    eval_time = self.group.eval_time_at_or_before(clock.now_ms()) + interval;
                }
                let wait = Duration::from_millis(wait.min(interval).unsigned_abs());
                tokio::select! {
                    () = tokio::time::sleep(wait) => {}
                    _ = roster.wait_for(|roster| !roster.is_owned_by(self.group.id_hash(), local_peer)) => return,
                    () = self.stop.cancelled() => return,
                }
            }

            self.detect_outages(eval_time, std::mem::take(&mut is_takeover))
                .await;
            let is_resumed = progress
                .is_some_and(|progress| progress.eval_time == eval_time && !progress.is_done);
            let retry_until = eval_time.max(clock.now_ms()) + interval;
            let claimed_at = clock.monotonic_time();
            match self
                .claim_evaluation_unless_ingestion_outage(&mut progress, eval_time, retry_until)
                .await
            {
                Claim::Acquired => {
                    if skipped > 0 {
                        let Group { file, name, .. } = &self.group;
                        let evaluations = std::mem::take(&mut skipped);
                        tracing::warn!(%file, group = %name, evaluations, "evaluations were skipped: ingestion was unavailable at their time");
                    }

                    tracing::debug!(group = %self.group.name, slot = eval_time, "evaluation started");
                    self.retry_restoring_firing_alerts().await;
                    self.evaluate_group(
                        DueEvaluation {
                            eval_time,
                            retry_until,
                            is_resumed,
                            claimed_at,
                        },
                        &mut global_rules,
                    )
                    .await;
                    progress = self.mark_evaluation_done(progress).await;
                    completed += 1;
                    // Restore pending alerts only after the second evaluation: they may depend on
                    // series that recording rules have only just begun to write.
                    if completed == 2 {
                        self.restore_pending_alerts(start.eval_time).await;
                    }
                    Box::pin(self.continue_backlog_checks(eval_time)).await;
                }
                Claim::Lost => return,
                Claim::TimedOut => self.count_missed_evaluations(1),
                Claim::InOutage => {
                    skipped += 1;
                    self.count_missed_evaluations(1);
                }
            }

            if self.stop.is_cancelled() || !self.is_owned_locally() {
                return;
            }

            let next = eval_time + interval;
            // Choose by how many intervals the rule group may lag before evaluations are skipped.
            // While it makes up missed evaluations, allow a large lag, so that those that become
            // due meanwhile also run. Otherwise allow a small one, so that an occasional slow
            // evaluation leaves no gap.
            let max_lag = if next < first_future_time + MAX_CATCH_UP_EVALS * interval {
                MAX_CATCH_UP_EVALS
            } else {
                MAX_LAG_INTERVALS
            };
            // A slow rule group that queries several regions skips missed evaluations: a region
            // that is slow now is slow for past times too, and alerts must reflect the present.
            let waited = clock
                .monotonic_time()
                .saturating_sub(claimed_at)
                .as_millis() as i64;
            let max_lag = if !global_rules.is_empty() && waited > interval / 4 {
                0
            } else {
                max_lag
            };
            eval_time =
                next.max(self.group.eval_time_at_or_before(clock.now_ms()) - max_lag * interval);
            self.count_missed_evaluations((eval_time - next) / interval);
            if eval_time > next {
                self.fill_later_if_recovering(next - interval, eval_time - interval);
            }
        }
    }

    pub(crate) fn count_missed_evaluations(&self, evaluations: i64) {
        if evaluations > 0 {
            self.shared
                .metrics
                .missed
                .get_or_create(&self.label)
                .inc_by(evaluations.unsigned_abs());
            self.shared
                .metrics
                .iterations
                .get_or_create(&self.label)
                .inc_by(evaluations.unsigned_abs());
        }
    }

    /// Returns whether `eval_time` is in the past and fell into an ingestion outage. Evaluating it
    /// now would miss the samples that senders have yet to deliver, and a gap is better than a
    /// wrong value.
    pub(crate) async fn is_in_ingestion_outage(&self, eval_time: i64) -> bool {
        let coordination = &self.shared.coordination;
        let covers =
            |outage: &Outage| outage.cause == OutageCause::Storage && outage.start < eval_time;
        self.shared.clock.now_ms() - eval_time > CATCH_UP_THRESHOLD
            && coordination
                .outages_since(&self.group.tenant, eval_time)
                .await
                .iter()
                .any(covers)
    }

    /// Claims `eval_time` unless it fell into an ingestion outage. Checks again afterwards, because
    /// the claim may have waited for an outage to end.
    async fn claim_evaluation_unless_ingestion_outage(
        &self,
        progress: &mut Option<Progress>,
        eval_time: i64,
        deadline: i64,
    ) -> Claim {
        if self.is_in_ingestion_outage(eval_time).await {
            return Claim::InOutage;
        }
        match self.claim_evaluation(progress, eval_time, deadline).await {
            Claim::Acquired if self.is_in_ingestion_outage(eval_time).await => Claim::InOutage,
            claim => claim,
        }
    }

    /// Records in the coordination store that this node runs the evaluation at `eval_time`. Retries
    /// until `deadline` is near.
    async fn claim_evaluation(
        &self,
        progress: &mut Option<Progress>,
        eval_time: i64,
        deadline: i64,
    ) -> Claim {
        let shared = &self.shared;
        let claim = Progress::new(eval_time, shared.coordination.local_peer());
        loop {
            let result = tokio::select! {
                result = self.compare_and_set_evaluation_progress(*progress, Some(claim)) => result,
                // This node's claim on the evaluation may still be committed after the shutdown.
                // The rule group's next owner then completes the evaluation.
                () = shared.shutdown.cancelled() => return Claim::Lost,
            };

            match result {
                Ok(true) => {
                    *progress = Some(claim);
                    return Claim::Acquired;
                }
                Ok(false) => {
                    tracing::info!(group = %self.group.name, slot = eval_time, "another node has taken over the rule group");
                    return Claim::Lost;
                }
                Err(error) => {
                    if shared.clock.now_ms() + 1000 > deadline {
                        tracing::warn!(group = %self.group.name, slot = eval_time, %error, "skipping an evaluation: the cluster had no quorum at its time");
                        return Claim::TimedOut;
                    }
                }
            }

            tokio::select! {
                () = tokio::time::sleep(Duration::from_millis(200)) => {}
                () = self.stop.cancelled() => return Claim::TimedOut,
            }
        }
    }

    /// Returns whether this node still holds the claim on the evaluation. A frozen process may have
    /// missed a takeover, so a slow evaluation is claimed again before its effects are applied.
    pub(crate) async fn confirm_evaluation_claim(&self, due: &mut DueEvaluation) -> bool {
        let now = self.shared.clock.monotonic_time();
        if now.saturating_sub(due.claimed_at) < TAKEOVER_AFTER {
            return true;
        }
        let mut progress = Some(Progress::new(
            due.eval_time,
            self.shared.coordination.local_peer(),
        ));
        due.claimed_at = now;
        matches!(
            self.claim_evaluation(&mut progress, due.eval_time, due.retry_until)
                .await,
            Claim::Acquired
        )
    }

    async fn compare_and_set_evaluation_progress(
        &self,
        expected: Option<Progress>,
        new_progress: Option<Progress>,
    ) -> Result<bool, model::Failure> {
        let bytes = |progress: Option<Progress>| progress.map(|progress| progress.encode());
        self.shared
            .coordination
            .records()
            .compare_and_set(
                rule_group_progress_key(self.group.id_hash()),
                bytes(expected),
                bytes(new_progress),
            )
            .await
    }

    /// Records that the claimed evaluation is complete, so that the next owner continues with the
    /// following one. If this fails, the next owner repeats the evaluation, and samples that are
    /// already stored are kept.
    async fn mark_evaluation_done(&self, claimed: Option<Progress>) -> Option<Progress> {
        // Do not mark an interrupted evaluation as complete.
        let done = Progress {
            is_done: true,
            ..claimed.filter(|claimed| self.last_eval_time() == Some(claimed.eval_time))?
        };
        tracing::debug!(group = %self.group.name, slot = done.eval_time, "evaluation finished");
        match tokio::time::timeout(
            PROGRESS_WRITE_TIMEOUT,
            self.compare_and_set_evaluation_progress(claimed, Some(done)),
        )
        .await
        {
            Ok(Ok(true)) => Some(done),
            // The write that marks the evaluation as complete may or may not have been committed.
            // This node finds out when it claims the next evaluation.
            _ => claimed,
        }
    }

    /// Releases this node's claim on an unfinished rule evaluation, so that the rule group's new
    /// owner does not wait for it. Keeps checking until that owner has taken over, because a claim
    /// that this node wrote earlier may become visible late.
    pub(crate) async fn hand_over_rule_group(&self) {
        let id = self.group.id_hash();
        let local_peer = self.shared.coordination.local_peer();
        let mut roster = self.shared.roster.subscribe();
        loop {
            let owner = roster.borrow_and_update().group_owner(id).copied();
            let Some(owner) = owner.filter(|owner| {
                (owner.node, owner.incarnation) != (local_peer.node, local_peer.incarnation)
            }) else {
                return;
            };
            let Some(progress) = self
                .read_evaluation_progress()
                .filter(|progress| !progress.is_claimed_by(owner))
            else {
                return;
            };

            if progress.is_claimed_by(local_peer) && !progress.is_done {
                let is_done = self.last_eval_time() == Some(progress.eval_time);
                // No process has the incarnation number 0, so the interrupted evaluation appears to
                // be claimed by a dead process, and the rule group's next owner completes it.
                let incarnation = if is_done { progress.incarnation } else { 0 };
                if let Err(error) = self
                    .compare_and_set_evaluation_progress(
                        Some(progress),
                        Some(Progress {
                            is_done,
                            incarnation,
                            ..progress
                        }),
                    )
                    .await
                {
                    tracing::info!(group = %self.group.name, %error, "failed to hand over the rule group; its next node has to wait");
                }
            }

            // Wait for a change of the live nodes or of the rule groups that they have loaded, but
            // no longer than the poll interval.
            let _ = tokio::time::timeout(HANDOVER_POLL_INTERVAL, roster.changed()).await;
        }
    }

    /// Deletes the stored evaluation progress of a rule group that no node has loaded any more.
    pub(crate) async fn delete_evaluation_progress(&self) {
        let Some(progress) = self.read_evaluation_progress() else {
            return;
        };
        if let Err(error) = self
            .compare_and_set_evaluation_progress(Some(progress), None)
            .await
        {
            tracing::info!(group = %self.group.name, %error, "failed to delete the state of a removed rule group");
        }
    }
}

#[cfg(test)]
#[path = "scheduler_test.rs"]
mod tests;
