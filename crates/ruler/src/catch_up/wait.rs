//! Follows one outage until the targets that rules read have caught up. Times are in ms.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use model::scope::SOURCE_REGION_LABEL;
use model::{Failure, Labels, Matcher};

use super::backlog::{BacklogCheck, format_selector};
use super::hold::Outputs;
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
/// The time after which an evaluation starts no further checks.
const MAX_CHECK_TIME: Duration = Duration::from_secs(5);
/// The number of targets that the reason for a hold names.
const NAMED_TARGETS: usize = 3;

/// What is known about the targets of one selector.
#[derive(Clone, Debug, Default, PartialEq)]
struct Backlog {
    /// The time of the first check, before which all targets counted as lagging.
    known_since: i64,
    checked_at: i64,
    /// The targets that lagged at first, each with the time at which it had caught up.
    targets: BTreeMap<Labels, Option<i64>>,
    /// The targets that have returned without samples for the time of the outage.
    gaps: BTreeSet<Labels>,
}

impl Backlog {
    fn lagging(&self) -> impl Iterator<Item = &Labels> {
        let lagging = self.targets.iter().filter(|(_, at)| at.is_none());
        lagging.map(|(target, _)| target)
    }
}

/// The wait for the samples that one outage has delayed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Wait {
    pub(crate) outage: Outage,
    /// The time at which rules stop waiting for senders.
    pub(super) deadline: i64,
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

    /// Checks which targets of `selectors` have caught up. Must run before the rules' own queries.
    pub(crate) async fn check_backlogs(
        &mut self,
        running: &RunningGroup,
        selectors: impl IntoIterator<Item = &Vec<Matcher>>,
        time: i64,
    ) {
        let Some(since) = self.outage.samples_expected_since(time) else {
            return;
        };
        let mut open = BTreeMap::new();
        for selector in selectors {
            open.insert(format_selector(selector), selector);
        }
        // A reload may have removed the rule that read a selector.
        self.backlogs.retain(|key, _| open.contains_key(key));
        open.retain(|key, _| {
            (self.backlogs.get(key)).is_none_or(|it| it.lagging().next().is_some())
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

        // One check at a time leaves the permits to other groups. Those that do not fit into this
        // evaluation come first in the next.
        let mut open = Vec::from_iter(open);
        open.sort_by_key(|(key, _)| self.backlogs.get(key).map(|backlog| backlog.checked_at));
        let started = shared.clock.monotonic_time();
        for (selector, matchers) in open {
            if shared.clock.monotonic_time() > started + MAX_CHECK_TIME {
                break;
            }
            let check = BacklogCheck {
                running,
                outage: &self.outage,
                selector: matchers,
                time,
                max_age: (time - since).min(max_age + group.query_offset.max(0)),
                have_senders_retried: is_late
                    || self.outage.end_before(time - RETURN_TIME).is_some(),
            };
            match run_check(check).await {
                Ok((lagging, gaps)) => self.update_backlog(selector, &lagging, gaps, time),
                Err(error) => {
                    tracing::warn!(group = %group.name, selector, %error, "failed to check whether senders have caught up; waiting for them");
                }
            }
        }
    }

    fn update_backlog(
        &mut self,
        selector: String,
        lagging: &BTreeSet<Labels>,
        gaps: BTreeSet<Labels>,
        time: i64,
    ) {
        let backlog = self.backlogs.entry(selector).or_insert_with(|| Backlog {
            known_since: time,
            targets: lagging
                .iter()
                .map(|target| (target.clone(), None))
                .collect(),
            ..Backlog::default()
        });
        (backlog.gaps, backlog.checked_at) = (gaps, time);
        for (target, caught_up_at) in &mut backlog.targets {
            if !lagging.contains(target) {
                caught_up_at.get_or_insert(time);
            }
        }
    }

    fn backlogs_of<'a>(&'a self, inputs: &'a Inputs) -> impl Iterator<Item = Option<&'a Backlog>> {
        let selectors = inputs.selectors.iter();
        selectors.map(|selector| self.backlogs.get(&format_selector(selector)))
    }

    /// Returns the targets that have not caught up, or the selectors for which that is unknown.
    pub(super) fn missing_senders(&self, inputs: &Inputs) -> Vec<String> {
        let backlogs = inputs.selectors.iter().zip(self.backlogs_of(inputs));
        let names = backlogs.flat_map(|(selector, backlog)| {
            let name = |target: &Labels| match target.is_empty() {
                true => format_selector(selector),
                false => format_series_as_promql(target),
            };
            match backlog {
                Some(backlog) => backlog.lagging().map(name).collect(),
                None => vec![format_selector(selector)],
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
        let mut targets = BTreeSet::new();
        for backlog in self.backlogs_of(inputs) {
            let Some(backlog) = backlog.filter(|backlog| backlog.known_since <= time) else {
                return Some(self.hold_outputs(rule, inputs, None, ""));
            };
            // A target is held for one more evaluation, in which the last seconds of its backlog arrive.
            let held = (backlog.targets.iter()).filter(|(_, at)| at.is_none_or(|at| time <= at));
            targets.extend(held.map(|(target, _)| target));
        }

        let detail = format!("; waiting for the samples of {}", name_targets(&targets));
        (!targets.is_empty()).then(|| self.hold_outputs(rule, inputs, Some(&targets), &detail))
    }

    fn targets_with_gaps<'a>(&'a self, inputs: &'a Inputs) -> BTreeSet<&'a Labels> {
        let backlogs = self.backlogs_of(inputs).flatten();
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
            let times = backlog
                .gaps
                .iter()
                .map(|target| *backlog.targets.get(target)?);
            times.map(|time| time.unwrap_or(backlog.known_since) - 1)
        });
        let outputs = self.outputs(inputs, Some(&self.targets_with_gaps(inputs)));
        Some((outputs, self.outage.start..=returned_at.fold(end, i64::max)))
    }

    pub(super) fn outputs_of_lagging_targets(&self, inputs: &Inputs) -> Outputs {
        let backlogs: Option<Vec<_>> = self.backlogs_of(inputs).collect();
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

/// Returns the lagging targets, and those with gaps.
async fn run_check(
    check: BacklogCheck<'_>,
) -> Result<(BTreeSet<Labels>, BTreeSet<Labels>), Failure> {
    let RunningGroup { group, shared, .. } = check.running;
    let queries = async {
        let lagging = check.find_lagging_targets().await?;
        Ok((lagging, check.find_targets_with_gaps().await?))
    };
    match check.outage.cause {
        OutageCause::Rules => Ok(Default::default()),
        OutageCause::Region(_) => queries.await,
        _ => shared.run_with_eval_permit(&group.tenant, || queries).await,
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
