//! Schedules a group: runs each evaluation in order while this node owns the group.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::adoption::ADOPTING_EVALUATIONS;
use crate::assignment::{Progress, rule_group_progress_key};
use crate::catch_up::{Outage, OutageCause, Plan, Recovery, format_time};
use crate::group::{DueEvaluation, RunningGroup};
use crate::rule::Group;

/// The maximum number of missed evaluations that are caught up after a takeover. The same limit
/// applies to evaluations that become due during the catch-up.
const MAX_CATCH_UP_EVALS: i64 = 40;
/// By how many evaluation intervals a rule group may lag before evaluations are skipped. Allowing
/// some lag keeps an occasional slow evaluation from leaving a gap.
const MAX_LAG_INTERVALS: i64 = 2;
/// The lag in ms up to which a group continues to catch up although it does not gain on the clock.
const MAX_LAG_WITHOUT_GAIN: i64 = 40_000;
/// The longest outage of all nodes after which the state of rules is still valid, in ms. It equals
/// the default PromQL lookback delta.
const SHORT_OUTAGE: i64 = 5 * 60_000;
/// How long a group that is stopped still waits for a write of its progress.
const PROGRESS_WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// Other nodes may take over the rule groups of a node that is unreachable for longer than this.
const TAKEOVER_AFTER: Duration = Duration::from_secs(2);
/// The interval for polling the evaluation progress of a rule group while it is handed over between
/// nodes.
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A node's position in the schedule of a group.
struct Position {
    /// The rule group's last claimed evaluation, as read from the coordination store.
    progress: Option<Progress>,
    /// The time of the next evaluation, in ms.
    eval_time: i64,
    /// The first evaluation time that was still in the future when this node took the rule group
    /// over, or when a wait ended. Earlier, missed evaluations are run in order.
    first_future_time: i64,
    /// By how many intervals the next evaluation may lag.
    max_lag: i64,
    /// The time of the evaluations that an outage has prevented since the last one, in ms.
    skipped: i64,
    /// The last evaluation time for which only the watchdog was evaluated.
    watchdog_time: Option<i64>,
    /// The last evaluation whose wait was logged.
    last_postponed: Option<i64>,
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
}

impl RunningGroup {
    /// Evaluates the group whenever this node owns it, until the group is stopped. Returns only
    /// between two evaluations.
    pub(crate) async fn evaluate_rule_group_while_owner(self: Arc<Self>) {
        let id = self.group.id_hash();
        let local_peer = self.shared.coordination.local_peer();
        let mut roster = self.shared.roster.subscribe();
        while !self.stop.is_cancelled() {
            if !self.is_owned_locally() {
                self.attempts.clear();
            }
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
    async fn take_over_rule_group(&self) -> Option<Position> {
        let group = &self.group;
        let clock = &self.shared.clock;
        let mut changes = self.shared.coordination.watch_changes();
        loop {
            changes.borrow_and_update();
            let stored_progress = self.read_evaluation_progress();
            self.load_recovery();
            let first_future_time = group.eval_time_at_or_before(clock.now_ms()) + group.interval;
            let start_at = |eval_time| Position {
                progress: stored_progress,
                eval_time,
                first_future_time,
                max_lag: MAX_CATCH_UP_EVALS - 1,
                skipped: 0,
                watchdog_time: None,
                last_postponed: None,
            };
            let Some(progress) = stored_progress else {
                return Some(start_at(first_future_time));
            };

            let local_peer = self.shared.coordination.local_peer();
            if progress.is_claimed_by(local_peer)
                && self.last_eval_time() == Some(progress.eval_time)
            {
                // The group's state is still in this node's memory, either after a reload or
                // because the group was assigned to another node only briefly.
                return Some(start_at(
                    group.eval_time_at_or_before(progress.eval_time) + group.interval,
                ));
            }

            let (live_since, is_claimant_live) = {
                let roster = self.shared.roster.borrow();
                (
                    roster.oldest_node_live_since_ms().min(clock.now_ms()),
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
            let last_eval_time = first_missed - group.interval;
            if first_missed <= live_since {
                let outage = Outage::new(OutageCause::Rules, last_eval_time, Some(live_since));
                self.recovery.lock().time_without_rules = Some(outage);
            }
            if live_since - first_missed > SHORT_OUTAGE {
                self.restore_alerts_after_long_outage(last_eval_time).await;
                return Some(start_at(first_missed));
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
            return Some(start_at(first_missed));
        }
    }

    async fn run_evaluation_loop(&self, mut position: Position) {
        let (clock, interval) = (&self.shared.clock, self.group.interval);
        let mut completed = 0u64;
        let is_new = position.progress.is_none();
        let mut global_rules = self.init_global_rule_schedule();

        while self.wait_until_runnable(&mut position).await {
            let eval_time = position.eval_time;
            let is_resumed = (position.progress)
                .is_some_and(|progress| progress.eval_time == eval_time && !progress.is_done);
            let retry_until = eval_time.max(clock.now_ms()) + interval;
            let claimed_at = clock.monotonic_time();
            if global_rules.is_empty() && self.group.aggregation.is_none() && !self.rules.is_empty()
            {
                self.attempts.record_start(claimed_at);
            }
            let claim = self
                .claim_evaluation(&mut position.progress, eval_time, retry_until)
                .await;
            match claim {
                Claim::Lost => return,
                // The claim may have waited for an outage to end.
                _ if self.plan_evaluation(eval_time).await != Plan::Run => continue,
                Claim::TimedOut => {
                    self.count_missed_evaluations(1);
                    self.extend_gap(eval_time - 1, eval_time);
                }
                Claim::Acquired => {
                    let skipped = std::mem::take(&mut position.skipped);
                    if skipped > 0 {
                        let Group { file, name, .. } = &self.group;
                        tracing::warn!(%file, group = %name, evaluations = skipped / interval, "evaluations were skipped: ingestion was unavailable at their time, or no node evaluated rules");
                        self.postpone_pending_alerts(skipped);
                    }

                    tracing::debug!(group = %self.group.name, slot = eval_time, "evaluation started");
                    self.retry_restoring_firing_alerts().await;
                    let due = DueEvaluation {
                        eval_time,
                        retry_until,
                        is_resumed,
                        adopts_alerts: is_new && completed < ADOPTING_EVALUATIONS,
                        claimed_at,
                    };
                    self.evaluate_group(due, &mut global_rules).await;
                    position.progress = self.mark_evaluation_done(position.progress).await;
                    completed += 1;
                    // Restore pending alerts only after the second evaluation: they may depend on
                    // series that recording rules have only just begun to write.
                    if completed == 2 {
                        self.restore_pending_alerts(eval_time).await;
                    }
                }
            }

            position.eval_time += interval;
            let took = clock
                .monotonic_time()
                .saturating_sub(claimed_at)
                .as_millis() as i64;
            position.max_lag = if !global_rules.is_empty() && took > interval / 4 {
                // A region that is slow now is slow for past times too, and alerts must reflect the
                // present.
                0
            } else if position.eval_time
                < position.first_future_time + MAX_CATCH_UP_EVALS * interval
            {
                // The evaluations that become due during a catch-up also run, unless that would
                // delay pages ever further.
                match took > interval {
                    true => (MAX_LAG_WITHOUT_GAIN / interval)
                        .clamp(MAX_LAG_INTERVALS, MAX_CATCH_UP_EVALS),
                    false => MAX_CATCH_UP_EVALS,
                }
            } else {
                MAX_LAG_INTERVALS
            };
        }
    }

    /// Waits until the next evaluation can run, and moves past those that cannot. Returns `false`
    /// if this node no longer evaluates the group.
    async fn wait_until_runnable(&self, position: &mut Position) -> bool {
        let (group, clock) = (&self.group, &self.shared.clock);
        let mut roster = self.shared.roster.subscribe();
        let local_peer = self.shared.coordination.local_peer();
        while !self.stop.is_cancelled() && self.is_owned_locally() {
            let remaining = position.eval_time - clock.now_ms();
            let pause = if remaining > group.interval {
                self.follow_clock_set_back(position).await;
                Recovery::POLL_INTERVAL
            } else if remaining > 0 {
                Duration::from_millis(remaining.unsigned_abs())
            } else {
                match self.plan_evaluation(position.eval_time).await {
                    Plan::Run if self.skip_evaluations_if_lagging(position) => continue,
                    Plan::Run => return true,
                    Plan::Skip { until, reason } => {
                        let (first, last) =
                            (position.eval_time, group.eval_time_at_or_before(until));
                        position.eval_time = last + group.interval;
                        position.skipped += position.eval_time - first;
                        self.count_missed_evaluations(
                            (position.eval_time - first) / group.interval,
                        );
                        if position.progress.is_some() {
                            self.fill_later(first, last).await;
                        }
                        self.keep_alerts_alive(position, &reason).await;
                        continue;
                    }
                    Plan::Wait(reason) => {
                        self.postpone_evaluation(position, &reason).await;
                        #[cfg(feature = "seeded_bugs")]
                        if self.shared.settings.skips_postponed_evaluations {
                            position.eval_time = group.eval_time_at_or_before(clock.now_ms());
                        }
                        Recovery::POLL_INTERVAL
                    }
                }
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                _ = roster.wait_for(|roster| !roster.is_owned_by(group.id_hash(), local_peer)) => return false,
                () = self.stop.cancelled() => return false,
            }
        }
        false
    }

    /// Waits until the clock is back at the time of the next evaluation, because the times before it
    /// have the samples of past incidents. After a large step, continues at the new time instead.
    async fn follow_clock_set_back(&self, position: &mut Position) {
        let next = self
            .group
            .eval_time_at_or_before(self.shared.clock.now_ms())
            + self.group.interval;
        let step = position.eval_time - next;
        if step > self.shared.settings.catch_up_timeout {
            tracing::warn!(group = %self.group.name, seconds = step / 1000, "the clock was set back; evaluations continue at the new time");
            self.rewind_alerts(step);
            self.recovery.lock().forget_waits();
            (position.eval_time, position.first_future_time) = (next, next);
        } else {
            let reason = format!(
                "The clock was set back; rules resume at {}.",
                format_time(position.eval_time)
            );
            self.postpone_evaluation(position, &reason).await;
        }
    }

    async fn postpone_evaluation(&self, position: &mut Position, reason: &str) {
        if position.last_postponed.replace(position.eval_time) != Some(position.eval_time) {
            tracing::info!(group = %self.group.name, "{reason}");
        }
        self.keep_alerts_alive(position, reason).await;
    }

    /// Takes the place of evaluations while they wait for `reason`.
    async fn keep_alerts_alive(&self, position: &mut Position, reason: &str) {
        self.show_wait(reason);
        self.attempts
            .record_work(self.shared.clock.monotonic_time());
        let time = self
            .group
            .eval_time_at_or_before(self.shared.clock.now_ms());
        position.first_future_time = time + self.group.interval;
        if position.watchdog_time.replace(time) == Some(time) {
            return;
        }
        // A node that is cut off sees an outage too, while another evaluates the group.
        let progress = self.read_evaluation_progress();
        match self.write_progress_unless_stopped(progress, progress).await {
            Some(Ok(true)) if self.is_owned_locally() => {
                self.evaluate_watchdogs(time).await;
                self.resend_overdue_alerts().await;
            }
            // The evaluation is counted as missed once it is skipped.
            outcome => {
                tracing::debug!(group = %self.group.name, ?outcome, "no quorum confirms that this node owns the group");
            }
        }
    }

    /// Skips evaluations if the group is too slow, and returns whether it did. Those that waited
    /// after an outage all run, and those within one are skipped by their plan.
    fn skip_evaluations_if_lagging(&self, position: &mut Position) -> bool {
        let (group, first) = (&self.group, position.eval_time);
        let mut next = group.eval_time_at_or_before(self.shared.clock.now_ms())
            - position.max_lag * group.interval;
        let recovery = self.recovery.lock();
        for outage in recovery.outages.iter().filter(|it| it.start >= first) {
            next = next.min(group.eval_time_at_or_before(outage.start) + group.interval);
        }
        let is_postponed = self.can_be_postponed()
            && first <= recovery.postponed_until()
            && recovery.outages.iter().any(|it| it.start < first);
        if next <= first || is_postponed {
            return false;
        }
        drop(recovery);

        self.count_missed_evaluations((next - first) / group.interval);
        // A backlog can make a group lag that otherwise does not.
        if self.is_recovering() {
            self.extend_gap(first - 1, next - group.interval);
        }
        position.eval_time = next;
        true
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
                    self.attempts.record_error(&error);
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

    /// The write has the timeout of the coordination store, which allows for slow disks.
    async fn write_progress_unless_stopped(
        &self,
        expected: Option<Progress>,
        new_progress: Option<Progress>,
    ) -> Option<Result<bool, model::Failure>> {
        let stopped = async {
            self.stop.cancelled().await;
            tokio::time::sleep(PROGRESS_WRITE_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            result = self.compare_and_set_evaluation_progress(expected, new_progress) => Some(result),
            () = stopped => None,
        }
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
        match self
            .write_progress_unless_stopped(claimed, Some(done))
            .await
        {
            Some(Ok(true)) => Some(done),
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
