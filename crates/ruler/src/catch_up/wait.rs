//! Follows one outage until the targets that rules read have caught up. Times are in ms.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::join_all;
use model::Labels;
use model::scope::SOURCE_REGION_LABEL;
use parking_lot::Mutex;

use super::backlog::Backlog;
use super::check::BacklogCheck;
use super::hold::Outputs;
use super::selector::{Selector, TARGET_LABELS};
use super::sensitivity::may_fire_on_missing_samples;
use super::{Hold, Inputs, Outage, OutageCause};
use crate::group::RunningGroup;
use crate::rule::Rule;
use crate::templates::format_series_as_promql;

const MINUTE: i64 = 60_000;
/// The time that a sample of a healthy sender may take to arrive.
const DELIVERY_TIME: i64 = 15_000;
/// The time after a recovery by which every sender has retried, and every target was scraped twice.
const RETURN_TIME: i64 = 2 * MINUTE;
/// A gap is negligible in a range that is this many times as long.
const NEGLIGIBLE_GAP_RATIO: i64 = 10;
/// The time for which checks may delay the rules of an evaluation.
const MAX_CHECK_TIME: Duration = Duration::from_secs(5);
/// The number of checks that run at once. They mostly wait for round trips.
const CHECKS_PER_BATCH: usize = 16;
/// The number of targets that the reason for a hold names.
const NAMED_TARGETS: usize = 3;

/// The wait for the samples that one outage has delayed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Wait {
    pub(crate) outage: Outage,
    /// The time at which rules stop waiting for senders.
    pub(crate) deadline: i64,
    /// Whether an earlier owner of the group missed no sender at the deadline.
    pub(super) had_caught_up: bool,
    /// The backlogs by selector. One that is not listed has not been checked successfully.
    backlogs: BTreeMap<String, Backlog>,
}

impl Wait {
    /// Adds a wait for `outage`, or updates the one that exists. Separate outages expire
    /// separately; otherwise a flaky link would make a rule wait forever for a series that has ended.
    pub(crate) fn record_outage(waits: &mut Vec<Self>, outage: Outage, timeout: i64) {
        let Some(wait) = waits.iter_mut().find(|wait| wait.outage.overlaps(&outage)) else {
            return waits.push(Self {
                deadline: outage.deadline(timeout),
                outage,
                had_caught_up: false,
                backlogs: BTreeMap::new(),
            });
        };
        match (wait.outage.end, outage.end) {
            (Some(known), Some(end)) if end <= known => return,
            (Some(_), _) => wait.backlogs.clear(),
            (None, _) => {}
        }
        wait.outage.end = outage.end;
        wait.deadline = wait.outage.deadline(timeout);
    }

    /// Checks which targets of `inputs` have caught up. Must run before the rules' own queries.
    pub(crate) async fn check_backlogs(
        &mut self,
        running: &RunningGroup,
        inputs: &[Inputs],
        time: i64,
    ) {
        let deadline = running.shared.clock.monotonic_time() + MAX_CHECK_TIME;
        self.check_backlogs_until(running, inputs, time, deadline)
            .await;
    }

    /// Runs the checks that are still due at `time`, and starts none after the monotonic `deadline`.
    pub(super) async fn check_backlogs_until(
        &mut self,
        running: &RunningGroup,
        inputs: &[Inputs],
        time: i64,
        deadline: Duration,
    ) {
        let Some(since) = self.outage.samples_expected_since(time) else {
            return;
        };
        let mut open = BTreeMap::new();
        for inputs in inputs {
            let targets = inputs.raw_selectors().map(Selector::possible_targets);
            let selectors = inputs.selectors.iter().cloned().chain(targets);
            open.extend(selectors.map(|selector| (selector.to_string(), selector)));
        }
        // A reload may have removed the rule that read a selector.
        self.backlogs.retain(|key, _| open.contains_key(key));
        open.retain(|key, _| {
            (self.backlogs.get(key))
                .is_none_or(|it| it.checked_at != time && it.lagging().next().is_some())
        });

        let RunningGroup { group, shared, .. } = running;
        let is_late = time >= self.deadline;
        // Consecutive checks cover all times, so that they also see the samples of slow targets.
        // In the end, a sender that is always minutes behind is not reported as missing.
        let lookback = shared.settings.lookback;
        let max_age = match is_late {
            true => lookback,
            false => lookback.min(group.interval.max(MINUTE) + DELIVERY_TIME),
        };

        // One batch at a time leaves the permits to other groups. Checks that do not fit into this
        // evaluation come first in the next.
        let mut open = Vec::from_iter(open);
        open.sort_by_key(|(key, _)| self.backlogs.get(key).map(|backlog| backlog.checked_at));
        let target_results = &Mutex::default();
        for batch in open.chunks(CHECKS_PER_BATCH) {
            if shared.clock.monotonic_time() > deadline || running.stop.is_cancelled() {
                break;
            }
            let checks = Vec::from_iter(batch.iter().map(|(key, selector)| {
                let check = BacklogCheck {
                    running,
                    outage: &self.outage,
                    selector,
                    is_first: !self.backlogs.contains_key(key),
                    is_late,
                    target_results,
                    time,
                    max_age: (time - since).min(max_age + group.query_offset.max(0)),
                    have_senders_retried: is_late
                        || self.outage.end_before(time - RETURN_TIME).is_some(),
                };
                check.run()
            }));
            let results = match self.outage.region() {
                Some(_) => join_all(checks).await,
                None => {
                    shared
                        .run_with_eval_permit(&group.tenant, || join_all(checks))
                        .await
                }
            };
            for ((key, _), result) in batch.iter().zip(results) {
                match result {
                    Ok(findings) => (self.backlogs.entry(key.clone()))
                        .or_insert_with(|| Backlog::new(&findings, time))
                        .update(findings, time),
                    Err(error) => {
                        tracing::warn!(group = %group.name, selector = key, %error, "failed to check whether senders have caught up; waiting for them");
                    }
                }
            }
        }
    }

    fn backlog(&self, selector: &Selector) -> Option<&Backlog> {
        self.backlogs.get(&selector.to_string())
    }

    fn had_no_series(&self, selector: &Selector) -> bool {
        self.backlog(selector).is_some_and(|it| it.had_no_series)
    }

    /// Returns the selectors that a rule waits for. Where its own cannot show all their senders,
    /// it also waits for every target that could be one.
    fn awaited_selectors(&self, inputs: &Inputs) -> Vec<Selector> {
        // While scrapers are dead, this wait has no deadline, and would hide other senders' incidents.
        let is_over = self.outage.end.is_some();
        let is_inconclusive = |selector: &&Selector| {
            is_over && (inputs.may_read_rare_series || self.had_no_series(selector))
        };
        let targets =
            (inputs.raw_selectors().filter(is_inconclusive)).map(Selector::possible_targets);
        inputs.selectors.iter().cloned().chain(targets).collect()
    }

    fn backlogs_of(&self, inputs: &Inputs) -> impl Iterator<Item = Option<&Backlog>> {
        let selectors = self.awaited_selectors(inputs).into_iter();
        selectors.map(|selector| self.backlog(&selector))
    }

    /// Whether senders that no series reveals may still be backing off at `time`.
    fn may_have_unknown_senders(&self, inputs: &Inputs, time: i64) -> bool {
        self.outage.cause == OutageCause::Storage
            && self.outage.end_before(time - RETURN_TIME).is_none()
            && (inputs.raw_selectors())
                .any(|it| self.had_no_series(it) && self.had_no_series(&it.possible_targets()))
    }

    /// Whether a backlog may still bring series that began during the outage.
    pub(super) fn may_get_new_series(&self, inputs: &Inputs, time: i64) -> bool {
        let lags = |selector: &Selector| {
            let targets = self.backlog(&selector.possible_targets());
            targets.is_none_or(|it| it.lagging().next().is_some())
        };
        time < self.deadline && inputs.raw_selectors().any(lags)
    }

    /// Returns the targets that have not caught up, or the selectors for which that is unknown.
    pub(super) fn missing_senders(&self, inputs: &Inputs) -> Vec<String> {
        let selectors = self.awaited_selectors(inputs);
        let names = selectors
            .iter()
            .filter(|it| it.is_raw())
            .flat_map(|selector| {
                let name = |target: &Labels| match target.is_empty() {
                    true => selector.to_string(),
                    false => format_series_as_promql(target),
                };
                match self.backlog(selector) {
                    Some(backlog) => backlog.lagging().map(name).collect(),
                    None => vec![selector.to_string()],
                }
            });
        names.collect()
    }

    /// Returns the outputs of a rule that `targets` contribute to. `None` stands for all targets.
    fn outputs(&self, inputs: &Inputs, targets: Option<&BTreeSet<&Labels>>) -> Outputs {
        let mut names = inputs.separate_labels.clone();
        names.retain(|name| match *name {
            SOURCE_REGION_LABEL => self.outage.region().is_some(),
            _ => targets.is_some(),
        });
        let in_region = |target: &Labels| match self.outage.region() {
            Some(region) => target.with_label(SOURCE_REGION_LABEL, region),
            None => target.clone(),
        };
        match targets {
            Some(targets) => Outputs::of_targets(names, targets.iter().copied().map(in_region)),
            None => Outputs::of_targets(names, std::iter::once(in_region(&Labels::empty()))),
        }
    }

    /// Holds the outputs of `rule` that `targets` contribute to, for the reason `detail`.
    pub(super) fn hold_outputs(
        &self,
        rule: &Rule,
        inputs: &Inputs,
        targets: Option<&BTreeSet<&Labels>>,
        detail: &str,
    ) -> Hold {
        let outputs = self.outputs(inputs, targets);
        let held_if = |is_held: bool| Vec::from_iter(is_held.then(|| outputs.clone()));
        Hold {
            resolutions: held_if(rule.is_alerting()),
            starts: held_if(may_fire_on_missing_samples(&rule.tree)),
            recordings: held_if(!rule.is_alerting()),
            reason: format!("{}{detail}.", self.outage.describe()),
        }
    }

    /// Whether the outage is over, and was too brief to change the results of a rule.
    pub(super) fn is_negligible(&self, inputs: &Inputs, lookback: i64) -> bool {
        let shortest = inputs.ranges.iter().copied().fold(lookback, i64::min);
        let limit = match self.outage.cause {
            OutageCause::Rules if !inputs.reads_recorded_range => lookback / 2,
            // A sender's backoff can double the gap.
            _ => shortest / (2 * NEGLIGIBLE_GAP_RATIO),
        };
        self.outage
            .end
            .is_some_and(|end| end - self.outage.start <= limit)
    }

    /// Returns what the outage holds of `rule` at the evaluation `time`.
    pub(crate) fn hold(&self, rule: &Rule, inputs: &Inputs, time: i64) -> Option<Hold> {
        let holds = [
            self.hold_for_senders(rule, inputs, time),
            self.hold_for_ranges(rule, inputs, time),
        ];
        Hold::combine(holds.into_iter().flatten())
    }

    pub(super) fn hold_for_senders(&self, rule: &Rule, inputs: &Inputs, time: i64) -> Option<Hold> {
        // The recording rules in between are released first.
        let time = time - inputs.delay;
        if time >= self.deadline {
            return None;
        }
        if self.may_have_unknown_senders(inputs, time) {
            return Some(self.hold_outputs(rule, inputs, None, "; waiting for senders to retry"));
        }
        let mut targets = BTreeSet::new();
        for backlog in self.backlogs_of(inputs) {
            let Some(backlog) = backlog.filter(|backlog| backlog.known_since <= time) else {
                return Some(self.hold_outputs(rule, inputs, None, ""));
            };
            // A target is held for one more evaluation, in which the last seconds of its backlog arrive.
            let held = (backlog.targets.iter()).filter(|(_, at)| at.is_none_or(|at| time <= at));
            targets.extend(held.map(|(target, _)| target));
            // After a gap, the rule sees the first new sample only when its query offset has passed.
            let is_unseen =
                |target: &&Labels| time - inputs.query_offset < backlog.returned_at(target);
            targets.extend(backlog.gaps.iter().filter(is_unseen));
        }

        let detail = format!("; waiting for the samples of {}", name_targets(&targets));
        (!targets.is_empty()).then(|| {
            let mut hold = self.hold_outputs(rule, inputs, Some(&targets), &detail);
            hold.starts
                .extend(self.outputs_of_silent_targets(inputs, targets));
            hold
        })
    }

    /// Returns the alerts that rest on nothing but the last samples of one of `targets` before the
    /// outage. Its backlog will show whether the condition lasted.
    fn outputs_of_silent_targets(
        &self,
        inputs: &Inputs,
        mut targets: BTreeSet<&Labels>,
    ) -> Option<Outputs> {
        for selector in &inputs.selectors {
            let silent = &self.backlog(selector)?.silent;
            targets.retain(|target| silent.contains(*target));
        }
        (inputs.separate_labels.starts_with(&TARGET_LABELS))
            .then(|| self.outputs(inputs, Some(&targets)))
    }

    fn targets_with_gaps<'a>(&'a self, inputs: &'a Inputs) -> BTreeSet<&'a Labels> {
        let backlogs = inputs.raw_selectors().filter_map(|it| self.backlog(it));
        backlogs.flat_map(|backlog| &backlog.gaps).collect()
    }

    /// Holds an alert while its ranges cover a gap that no backlog will fill.
    fn hold_for_ranges(&self, rule: &Rule, inputs: &Inputs, time: i64) -> Option<Hold> {
        let end = self.outage.end.filter(|_| rule.is_alerting())?;
        let length = end - self.outage.start;
        // Even a ratio of rates has no value until its range has two samples.
        let emptied = inputs.ranges.iter().filter(|range| **range <= 2 * length);
        let refill = emptied.max().map_or(0, |range| RETURN_TIME.min(*range));
        let is_affected = |range: i64| {
            let range = if range <= NEGLIGIBLE_GAP_RATIO * length {
                range
            } else {
                0
            };
            let duration = range.max(refill) + inputs.query_offset;
            // Targets return at different times within their scrape interval.
            duration > 0 && time - inputs.delay < end + duration + (duration / 4).min(MINUTE)
        };

        let targets = self.targets_with_gaps(inputs);
        if targets.is_empty() || !is_affected(inputs.warm_up.false_resolution) {
            return None;
        }
        let detail = format!(
            "; the rule's ranges lack samples of {}",
            name_targets(&targets)
        );
        let mut hold = self.hold_outputs(rule, inputs, Some(&targets), &detail);
        // A postponed resolution hides no page, so only starts have a deadline.
        if time >= self.deadline || !is_affected(inputs.warm_up.false_firing) {
            hold.starts.clear();
        }
        Some(hold)
    }

    /// Returns the recorded series with inputs that nobody scraped, and the period of that.
    pub(super) fn outputs_without_data(
        &self,
        inputs: &Inputs,
        lookback: i64,
    ) -> Option<(Outputs, RangeInclusive<i64>)> {
        // A shorter gap cannot be distinguished from the interval between two scrapes.
        let end = self.outage.end?;
        if end - self.outage.confirmed_at < RETURN_TIME.min(lookback / 2) {
            return None;
        }
        let returned_at = self.backlogs_of(inputs).flatten().flat_map(|backlog| {
            backlog
                .gaps
                .iter()
                .map(|target| backlog.returned_at(target) - 1)
        });
        let outputs = self.outputs(inputs, Some(&self.targets_with_gaps(inputs)));
        Some((outputs, self.outage.start..=returned_at.fold(end, i64::max)))
    }

    pub(super) fn outputs_of_lagging_targets(&self, inputs: &Inputs) -> Outputs {
        let backlogs: Option<Vec<_>> = inputs.selectors.iter().map(|it| self.backlog(it)).collect();
        let targets = backlogs.map(|all| all.into_iter().flat_map(Backlog::lagging).collect());
        self.outputs(inputs, targets.as_ref())
    }

    pub(super) fn has_target_caught_up_since(&self, time: i64) -> bool {
        let mut times = self
            .backlogs
            .values()
            .flat_map(|backlog| backlog.targets.values());
        times.any(|at| *at >= Some(time))
    }

    /// Whether senders that miss the deadline page. The wait after a brief outage is too short to
    /// hide an incident.
    pub(super) fn reports_missing_senders(&self, timeout: i64) -> bool {
        let is_full_length = self
            .outage
            .end
            .is_some_and(|end| self.deadline - end >= timeout);
        timeout > 0 && is_full_length && !self.had_caught_up
    }
}

fn name_targets(targets: &BTreeSet<&Labels>) -> String {
    let names = targets
        .iter()
        .take(NAMED_TARGETS)
        .map(|target| match target.is_empty() {
            true => "series without job and instance".to_owned(),
            false => format_series_as_promql(target),
        });
    let names = Vec::from_iter(names).join(", ");
    match targets.len().saturating_sub(NAMED_TARGETS) {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}
