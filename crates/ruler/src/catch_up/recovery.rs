//! A rule group's waits for the outages of this cluster. Times are in ms.
//!
//! The rules of a group share them, so that a selector is checked once, and a rule is never
//! released before a recording rule of the group that it reads.

use std::collections::BTreeSet;
use std::time::Duration;

use model::scope::REGION_LABEL;

use super::fill::Gap;
use super::{Hold, Inputs, Outage, OutageCause, Wait};
use crate::group::RunningGroup;
use crate::rule::Rule;

/// The length of an outage that stops the watchdog. Elections and restarts are shorter.
const WATCHDOG_TOLERANCE: i64 = 15_000;
/// The time for which evaluations may have failed before their outage was detected.
const DETECTION_TIME: i64 = 30_000;
/// How long senders that have missed the deadline are reported. They may be gone for good.
const REPORT_DURATION: i64 = 3_600_000;

/// The state of a group from the start of an outage until its gap is filled.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    pub(super) waits: Vec<Wait>,
    /// The time until which outages have been looked for; `None` for a new group.
    pub(super) checked_at: Option<i64>,
    /// The time of the last evaluation in which no rule failed.
    pub(super) succeeded_at: Option<i64>,
    pub(super) gap: Option<Gap>,
    /// Whether a missing sender has returned since the filling of the gap began.
    pub(super) must_fill_again: bool,
    /// Whether the last evaluation no longer waited for any sender.
    pub(super) has_caught_up: bool,
    /// The senders that have missed their deadline, and the time until which that is reported.
    pub(super) missing_senders: (BTreeSet<String>, i64),
    /// Whether the coordination store may have records of this state.
    pub(super) has_records: bool,
}

impl Recovery {
    pub(crate) fn outages(&self) -> Vec<Outage> {
        self.waits.iter().map(|wait| wait.outage.clone()).collect()
    }

    /// Whether recorded series lack samples that are still to be filled.
    pub(crate) fn has_gap(&self) -> bool {
        self.gap.is_some()
    }

    /// Sets the deadlines. Senders cannot catch up during another outage, so that extends the wait.
    pub(super) fn update_deadlines(&mut self, timeout: i64) {
        let mut outages = self.outages();
        outages.retain(|outage| outage.cause != OutageCause::Rules);
        outages.sort_by_key(|outage| outage.start);
        for wait in &mut self.waits {
            wait.deadline = wait.outage.deadline(timeout);
            for other in &outages {
                if other.start <= wait.deadline {
                    wait.deadline = wait.deadline.max(other.deadline(timeout));
                }
            }
        }
    }
}

impl RunningGroup {
    pub(crate) fn inputs_of(&self, rule: &Rule) -> Inputs {
        let recording_rules = self.shared.recording_rules.read();
        let mut inputs = recording_rules.find_inputs(&self.group, rule);
        inputs.may_read_rare_series =
            rule.is_alerting() && inputs.ranges.last() > Some(&self.shared.settings.lookback);
        inputs
    }

    /// Returns the inputs that `rule` waits for after an outage of this cluster.
    fn awaited_inputs_of(&self, rule: &Rule) -> Inputs {
        if self.is_watchdog(rule) {
            return Inputs::default();
        }
        let mut inputs = self.inputs_of(rule);
        if rule.is_global {
            // These would report the senders of other regions.
            (inputs.selectors)
                .retain(|selector| selector.matchers.iter().all(|it| it.name() != REGION_LABEL));
        }
        inputs
    }

    /// Whether `rule` reports that alerting works, and so must not outlast that.
    pub(crate) fn is_watchdog(&self, rule: &Rule) -> bool {
        rule.is_alerting() && (self.shared.settings.watchdog_names).contains(&rule.name.as_str())
    }

    /// Whether `rule` is a watchdog that must not fire at `time`.
    pub(crate) fn is_stopped_watchdog(&self, rule: &Rule, time: i64) -> bool {
        let stops_it = |Wait { outage, .. }: &Wait| {
            let is_long = time - outage.confirmed_at >= WATCHDOG_TOLERANCE;
            outage.end.is_none() && (is_long || outage.cause == OutageCause::Restore)
        };
        self.is_watchdog(rule) && self.recovery.lock().waits.iter().any(stops_it)
    }

    /// Starts to wait for the outages since the last call. Must precede the claim of `eval_time`,
    /// because the next owner looks for outages only from the last claim on.
    pub(crate) async fn detect_outages(&self, eval_time: i64, is_takeover: bool) {
        if self.group.aggregation.is_some() {
            // An aggregation revises its outputs when inputs arrive.
            return;
        }
        let timeout = self.shared.settings.catch_up_timeout;
        let now = self.shared.clock.now_ms();
        let checked_at = self.recovery.lock().checked_at;
        let since = checked_at.unwrap_or(now.saturating_sub(timeout));
        let coordination = &self.shared.coordination;
        let mut outages = coordination
            .outages_since(self.group.queried_tenant(), since)
            .await;

        // The time before a cluster was created is no outage.
        outages.retain(|it| {
            checked_at.is_some() || it.start != Outage::UNKNOWN_START || it.end.is_none()
        });
        let was_unattended = checked_at.is_some_and(|at| eval_time - at > self.group.interval);
        if is_takeover && was_unattended {
            outages.push(Outage {
                cause: OutageCause::Rules,
                start: since,
                confirmed_at: since,
                end: Some(eval_time - 1),
            });
        }
        for outage in &mut outages {
            let end = outage.end.unwrap_or(now);
            let first_missed = end.min(since + self.group.interval);
            if outage.start == Outage::UNKNOWN_START {
                let stopped_at = self
                    .read_last_stop()
                    .filter(|at| (since..end).contains(at) && outage.cause == OutageCause::Storage);
                outage.start = stopped_at.unwrap_or(since);
                outage.confirmed_at = stopped_at.unwrap_or(first_missed);
            } else if outage.confirmed_at == Outage::UNKNOWN_START {
                outage.confirmed_at = first_missed.max(outage.start);
            }
        }

        self.record_outages(outages, now);
        self.store_recovery().await;
    }

    fn record_outages(&self, outages: Vec<Outage>, now: i64) {
        let timeout = self.shared.settings.catch_up_timeout;
        let mut recovery = self.recovery.lock();
        for Wait { outage, .. } in &mut recovery.waits {
            // An outage that an earlier owner saw may have ended unobserved.
            if !outages.iter().any(|reported| reported.overlaps(outage)) {
                outage.end.get_or_insert(now);
            }
        }
        for outage in outages {
            if !recovery
                .waits
                .iter()
                .any(|wait| wait.outage.overlaps(&outage))
            {
                tracing::info!(group = %self.group.name, "{}; rules wait for the missing samples", outage.describe());
                recovery.has_caught_up = false;
                if recovery.checked_at.is_some() {
                    let after = recovery.succeeded_at.unwrap_or(outage.start);
                    let after = after.clamp(outage.start - DETECTION_TIME, outage.start);
                    self.extend_gap(&mut recovery, after, now);
                }
            }
            Wait::record_outage(&mut recovery.waits, outage, timeout);
        }
        recovery.update_deadlines(timeout);
        recovery.checked_at = Some(now);
    }

    /// Returns the hold of each rule at the evaluation `time`, and ends the waits
    /// that are no longer needed.
    pub(crate) async fn compute_holds(&self, time: i64) -> Vec<Option<Hold>> {
        let rules = &self.group.rules;
        let mut holds = vec![None; rules.len()];
        let waits = self.recovery.lock().waits.clone();
        if waits.is_empty() {
            self.recovery.lock().has_caught_up = true;
            return holds;
        }

        let timeout = self.shared.settings.catch_up_timeout;
        let inputs = Vec::from_iter(rules.iter().map(|rule| self.awaited_inputs_of(rule)));
        let mut missing = (BTreeSet::new(), 0);
        let mut has_caught_up = true;
        let mut remaining = Vec::new();
        for mut wait in waits {
            wait.check_backlogs(self, &inputs, time).await;
            let is_in_effect = time - self.group.query_offset > wait.outage.start;
            let mut is_needed = wait.outage.end_before(time).is_none();
            let is_reported = wait.reports_missing_senders(timeout)
                && (wait.deadline..wait.deadline.saturating_add(REPORT_DURATION)).contains(&time);
            if is_reported && wait.has_target_caught_up_since(time) {
                let mut recovery = self.recovery.lock();
                self.extend_gap(&mut recovery, wait.outage.start - DETECTION_TIME, time);
                recovery.must_fill_again = true;
            }

            for ((rule, inputs), hold) in rules.iter().zip(&inputs).zip(&mut holds) {
                let found = [
                    wait.hold(rule, inputs, time),
                    self.hold_for_fill(&wait, rule, inputs, time),
                ];
                is_needed |= found.iter().any(Option::is_some);
                if is_in_effect && !wait.is_negligible(inputs, self.shared.settings.lookback) {
                    *hold =
                        Hold::combine(hold.take().into_iter().chain(found.into_iter().flatten()));
                }
                has_caught_up &= rule.is_alerting()
                    || wait.hold_for_senders(rule, inputs, time).is_none()
                        && !wait.may_get_new_series(inputs, time);
                if is_reported {
                    // The groups that the rule reads must first notice that the sender is back.
                    has_caught_up &= !wait.has_target_caught_up_since(time - inputs.delay);
                    let senders = wait.missing_senders(inputs);
                    is_needed |= !senders.is_empty();
                    missing.0.extend(senders);
                    missing.1 = missing.1.max(wait.deadline + REPORT_DURATION);
                }
            }
            if is_needed || self.has_unfilled_gap(&wait.outage) {
                remaining.push(wait);
            }
        }

        let mut recovery = self.recovery.lock();
        if holds
            .iter()
            .flatten()
            .any(|hold| !hold.recordings.is_empty())
        {
            self.extend_gap(&mut recovery, time - 1, time);
        }
        (recovery.waits, recovery.has_caught_up) = (remaining, has_caught_up);
        recovery.missing_senders = missing;
        holds
    }

    /// Uses the first half of the interval for the checks that did not fit before the evaluation
    /// at `time`. A large group would otherwise not finish them before the timeout.
    pub(crate) async fn continue_backlog_checks(&self, time: i64) {
        let mut waits = self.recovery.lock().waits.clone();
        if waits.is_empty() {
            return;
        }
        let clock = &self.shared.clock;
        let rest = (time + self.group.interval / 2 - clock.now_ms()).max(0);
        let deadline = clock.monotonic_time() + Duration::from_millis(rest.unsigned_abs());
        let inputs = Vec::from_iter(self.group.rules.iter().map(|it| self.awaited_inputs_of(it)));
        for wait in waits.iter_mut().filter(|wait| time < wait.deadline) {
            wait.check_backlogs_until(self, &inputs, time, deadline)
                .await;
        }
        self.recovery.lock().waits = waits;
    }

    /// Holds a rule that reads a range of recorded series until their gap is filled.
    fn hold_for_fill(&self, wait: &Wait, rule: &Rule, inputs: &Inputs, time: i64) -> Option<Hold> {
        let end = wait.outage.end.filter(|_| inputs.reads_recorded_range)?;
        let has_gap = |group: &u128| self.read_gap_of(*group).is_some_and(|gap| gap.after < end);
        let is_held = time - inputs.delay < wait.deadline && inputs.writers.keys().any(has_gap);
        is_held.then(|| {
            wait.hold_outputs(
                rule,
                inputs,
                None,
                "; recording rules have not filled the gap yet",
            )
        })
    }

    fn has_unfilled_gap(&self, outage: &Outage) -> bool {
        let gap = self.recovery.lock().gap;
        gap.is_some_and(|gap| outage.end.is_none_or(|end| gap.after < end))
    }

    /// Completes an evaluation: reports and stores what it held, and starts to fill the gap.
    pub(crate) async fn finish_recovery_step(&self, time: i64) {
        let count = |is_counted: fn(&crate::RuleState) -> bool| {
            self.rules
                .iter()
                .filter(|rule| is_counted(&rule.lock().0))
                .count()
        };
        let awaits_regions = count(|state| !state.outages.is_empty()) > 0;
        self.recovery.lock().has_caught_up &= !awaits_regions;
        if self.rules.iter().all(|rule| rule.lock().1.error.is_empty()) {
            self.recovery.lock().succeeded_at = Some(time);
        }
        let held = count(|state| !state.held.is_empty());
        (self.shared.metrics.held_rules.get_or_create(&self.label)).set(held as i64);
        self.store_recovery().await;
        self.evaluation_finished.notify_one();
    }
}
