//! Decides whether an evaluation runs, waits or is skipped. Times are in ms.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::fill::Gap;
use super::outage::{LONGEST_HOLD, format_time};
use super::unscraped::RecentHolds;
use super::{Inputs, Outage, OutageCause};
use crate::group::{RunningGroup, Shared};
use crate::rule::Rule;
use crate::{RecoveryPhase, RuleScope};

/// The time for which evaluations may have failed before their outage was detected.
pub(super) const DETECTION_TIME: i64 = 30_000;

/// The state of a group from the start of an outage until its gap is filled.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    /// The recent outages, as of the last plan.
    pub(crate) outages: Vec<Outage>,
    /// The time before this node took the group over in which no node evaluated rules.
    pub(crate) time_without_rules: Option<Outage>,
    pub(super) gap: Option<Gap>,
    pub(super) recent_holds: RecentHolds,
    /// The last time at which an evaluation had to wait.
    pub(super) waited_until: i64,
    /// Until it has caught up, the group waits for the groups that it reads, but not beyond this.
    pub(super) ordered_until: Option<i64>,
    /// Whether the coordination store may have records of this state.
    pub(super) has_records: bool,
}

/// What becomes of an evaluation that is due.
#[derive(Debug, PartialEq)]
pub(crate) enum Plan {
    Run,
    /// The evaluation is postponed, for this reason.
    Wait(String),
    /// This evaluation and the others up to `until` lack their samples.
    Skip {
        until: i64,
        reason: String,
    },
}

impl Recovery {
    /// How often a group that waits looks for a change.
    pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);

    /// Returns the time until which evaluations were postponed, on this node or on another.
    pub(crate) fn postponed_until(&self) -> i64 {
        let ended = self.outages.iter().filter(|it| it.end.is_some());
        ended
            .map(|it| it.waits_until)
            .fold(self.waited_until, i64::max)
    }

    /// Forgets the times of waits, which a clock that was set back would repeat.
    pub(crate) fn forget_waits(&mut self) {
        (self.waited_until, self.ordered_until) = (0, None);
    }
}

impl Shared {
    /// Returns the outages that can still affect the samples of `tenant` at `time`.
    pub(crate) async fn recent_outages(&self, tenant: &model::TenantId, time: i64) -> Vec<Outage> {
        let since = time.saturating_sub(self.settings.catch_up_timeout) - LONGEST_HOLD;
        self.coordination.outages_since(tenant, since).await
    }
}

impl RunningGroup {
    /// Returns the outages that can still affect what the group reads at `time`.
    pub(crate) async fn recent_outages(&self, time: i64) -> Vec<Outage> {
        let mut outages = (self
            .shared
            .recent_outages(self.group.queried_tenant(), time))
        .await;
        if !outages.is_empty() {
            // The group may read other tenants than its own.
            let ended_at = self.read_wait_end();
            outages.iter_mut().for_each(|it| it.end_wait(ended_at));
        }
        outages
    }

    pub(crate) fn inputs_of(&self, rule: &Rule) -> Inputs {
        (self.shared.recording_rules.read()).find_inputs(&self.group, rule)
    }

    /// Whether the group waits as a whole. An aggregation revises its outputs when inputs arrive,
    /// and a global rule waits only if it reads the region.
    pub(crate) fn can_be_postponed(&self) -> bool {
        self.group.aggregation.is_none() && self.group.scope == RuleScope::Local
    }

    /// Decides what becomes of the evaluation at `time`.
    pub(crate) async fn plan_evaluation(&self, time: i64) -> Plan {
        let mut outages = self.recent_outages(time - self.group.query_offset).await;
        let now = self.shared.clock.now_ms();
        let mut recovery = self.recovery.lock();
        // It lies in the future if the clock was set back.
        let is_outdated =
            |it: &mut Outage| it.waits_until + LONGEST_HOLD < time || now < it.waits_until;
        recovery.time_without_rules.take_if(is_outdated);
        let without_rules = recovery.time_without_rules;
        outages.extend(without_rules.map(|it| self.end_at_gap(it, &outages)));
        recovery.outages.clone_from(&outages);
        outages.retain(Outage::may_postpone_rules);
        for outage in outages
            .iter()
            .filter(|it| it.end.is_some() && self.can_be_postponed())
        {
            let last_affected = outage.complete_at() + self.group.query_offset.max(0);
            if time - self.group.interval <= last_affected {
                let until = Some(last_affected + LONGEST_HOLD);
                recovery.ordered_until = recovery.ordered_until.max(until);
            }
        }
        drop(recovery);
        self.fill_held_recordings_later(&outages, time);

        let plan = (outages.iter().find_map(|it| self.plan_skip(it, time, now)))
            .or_else(|| self.plan_wait_for_senders(&outages, now))
            .or_else(|| self.plan_wait_for_writers(&outages, time, now));
        if matches!(plan, Some(Plan::Wait(_))) {
            self.recovery.lock().waited_until = now;
        }
        plan.unwrap_or(Plan::Run)
    }

    /// Adds an outage in which evaluations ran to the gap, once the one at `time` is past it.
    fn fill_held_recordings_later(&self, outages: &[Outage], time: i64) {
        let offset = self.group.query_offset;
        for outage in outages.iter().filter(|it| it.spares_senders()) {
            if let Some((end, last)) = outage.end.zip(self.last_eval_time())
                && (last..time).contains(&(end + offset))
            {
                self.extend_gap(outage.start + offset, end + offset);
            }
        }
    }

    /// Returns the times of the evaluations that would read the gap of an outage of storage.
    fn evaluations_in_gap(&self, outage: &Outage) -> Option<RangeInclusive<i64>> {
        let offset = self.group.query_offset.max(0);
        let has_gap = outage.cause == OutageCause::Storage && outage.scrape_interval.is_some();
        // Where the next evaluation is far off, one that precedes the first scrape is better than none.
        let end = match outage.end? {
            end if self.group.interval > LONGEST_HOLD => end,
            _ => outage.first_scrape_end(),
        };
        (has_gap && self.can_be_postponed()).then(|| outage.start + offset + 1..=end + offset)
    }

    /// Leaves the rest of the time `without_rules` to the outage of storage that it reaches into.
    fn end_at_gap(&self, without_rules: Outage, outages: &[Outage]) -> Outage {
        let Outage {
            cause, start, end, ..
        } = without_rules;
        let gap = outages.iter().find(|it| {
            let last = self.evaluations_in_gap(it).map(|times| *times.end());
            Some(it.start) < end && end <= last
        });
        gap.map_or(without_rules, |it| {
            Outage::new(cause, start, Some(it.start.max(start)))
        })
    }

    fn plan_skip(&self, outage: &Outage, time: i64, now: i64) -> Option<Plan> {
        let until = match (outage.end, self.evaluations_in_gap(outage)) {
            _ if time <= outage.start || outage.spares_senders() => return None,
            // Only its end shows whether the cluster had the outage, or only this node.
            (None, _) if self.can_be_postponed() => return None,
            (None, _) => now - self.group.interval,
            (_, Some(times)) if time < *times.start() => return None,
            (_, Some(times)) => *times.end(),
            (Some(end), None) => end,
        };
        let reason = format!(
            "{}; evaluations are skipped until {}.",
            outage.describe(),
            format_time(until)
        );
        let until = until.min(now);
        (time <= until).then_some(Plan::Skip { until, reason })
    }

    fn plan_wait_for_senders(&self, outages: &[Outage], now: i64) -> Option<Plan> {
        let outage = outages.iter().max_by_key(|it| it.waits_until)?;
        let detail = match outage.end {
            _ if now >= outage.waits_until || !self.can_be_postponed() => return None,
            None => "rules wait for the recovery".to_owned(),
            Some(_) => format!(
                "rules wait for senders until {}, or until {} at most while a backlog is arriving",
                format_time(outage.waits_until),
                format_time(outage.deadline)
            ),
        };
        Some(Plan::Wait(format!("{}; {detail}.", outage.describe())))
    }

    fn plan_wait_for_writers(&self, outages: &[Outage], time: i64, now: i64) -> Option<Plan> {
        let until = self.recovery.lock().ordered_until?;
        let complete_at = outages
            .iter()
            .map(|it| it.waits_until)
            .max()
            .unwrap_or(time);
        let is_ready = |rule: &Rule| {
            let mut inputs = self.inputs_of(rule);
            if inputs.is_recursive {
                inputs.depth = Gap::FILLED;
            }
            self.are_inputs_recorded(&inputs, time, complete_at)
        };
        if now < until && !self.group.rules.iter().all(is_ready) {
            return Some(Plan::Wait(format!(
                "After an outage, this group waits until recording rules have filled the gap, until {} at most.",
                format_time(until)
            )));
        }
        if now >= until || now < time + self.group.interval {
            self.recovery.lock().ordered_until = None;
        }
        None
    }

    /// Whether the samples for `time` may not have arrived yet.
    pub(crate) async fn is_in_ingestion_outage(&self, time: i64) -> bool {
        let outages = self.recent_outages(time).await;
        let now = self.shared.clock.now_ms();
        outages.iter().any(|it| {
            it.cause == OutageCause::Storage
                && it.start < time
                && (it.end.is_none_or(|end| time <= end)
                    || self.can_be_postponed() && now < it.waits_until)
        })
    }

    /// Whether the group has yet to recover from one of the outages in its last plan.
    pub(crate) fn is_recovering(&self) -> bool {
        let (recovery, now) = (self.recovery.lock(), self.shared.clock.now_ms());
        recovery.gap.is_some()
            || recovery.ordered_until.is_some()
            || (recovery.outages.iter()).any(|it| it.phase(now) != RecoveryPhase::Complete)
    }

    /// Notes that the evaluations from `first` to `last` have no result because of an outage.
    pub(crate) async fn fill_later(&self, first: i64, last: i64) {
        let outage_start = first - self.group.query_offset.max(0) - self.group.interval;
        self.extend_gap(outage_start - DETECTION_TIME, last);
        // The groups that read this one must learn of the gap before it claims an evaluation.
        self.store_recovery().await;
    }

    /// Shows `reason` on all rules that wait.
    pub(crate) fn show_wait(&self, reason: &str) {
        for (rule, state) in self.group.rules.iter().zip(&self.rules) {
            if !self.is_watchdog(rule) {
                reason.clone_into(&mut state.lock().0.held);
            }
        }
        self.count_held_rules();
    }

    fn count_held_rules(&self) {
        let held = self.rules.iter().filter(|it| !it.lock().0.held.is_empty());
        (self.shared.metrics.held_rules.get_or_create(&self.label)).set(held.count() as i64);
    }

    /// Completes the evaluation at `time`: reports and stores what it held.
    pub(crate) async fn finish_recovery_step(&self, time: i64) {
        self.count_held_rules();
        let mut rules = self.group.rules.iter().zip(&self.rules);
        if rules.any(|(rule, state)| !rule.is_alerting() && !state.lock().1.error.is_empty()) {
            // The outage may have ended before the next evaluation is due, which then skips nothing.
            let outages = self.shared.recent_outages(&self.group.tenant, time).await;
            let has_caused_it = |it: &Outage| {
                it.cause == OutageCause::Storage && it.end.is_none_or(|end| end > time)
            };
            if outages.iter().any(has_caused_it) {
                self.extend_gap(time - 1, time);
            }
        }
        self.store_recovery().await;
    }
}
