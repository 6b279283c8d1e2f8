//! Compares what Isobar has sent and recorded with the reference.

use std::collections::BTreeMap;
use std::ops::Range;

use model::{Labels, is_stale};
use testkit::simulation::EventCounts;

use super::allowance::Allowance;
use super::pager::{Periods, format_alert};
use super::reference::{
    CATCH_UP_TIMEOUT, Disruption, Effect, FIRST_CHECK, LONGEST_HOLD, RECOVERY_TIME, Reference,
};
use super::rules::{GROUP_INTERVAL, WATCHDOG};
use super::scenario::{Fault, Scenario};
use super::world::History;
use super::{MINUTE, SECOND, START, format_time, note};

const PAGES: &str = "required pages";
const PAGES_AFTER_WAIT: &str = "required pages that a wait may delay";
const FILLED_SAMPLES: &str = "required recorded samples during a fault";
const BUILT_IN_PAGES: &str = "required built-in pages";
const SLOW_PAGES: &str = "required pages and ends with slow disks";
/// What the scripts must have exercised.
pub(super) const EVENTS: [&str; 5] = [
    PAGES,
    PAGES_AFTER_WAIT,
    FILLED_SAMPLES,
    BUILT_IN_PAGES,
    SLOW_PAGES,
];

const SENDERS_MISSING: &str = "IsobarSendersMissing";
/// The time within which the failure of a tier pages, and the watchdog stops.
const PAGE_LIMIT: i64 = 5 * MINUTE;
/// How late a page and its end may be while all disks are slow.
const SLOW_DISKS_DELAY: i64 = 2 * MINUTE;
const LOOKBACK: i64 = 5 * MINUTE;

struct Checks<'a> {
    scenario: &'a Scenario,
    history: &'a History,
    reference: &'a Reference<'a>,
    /// The reference as if disks were never slow, if all of them are at some time.
    with_fast_disks: Option<&'a Reference<'a>>,
    events: EventCounts,
    violations: Vec<(i64, String)>,
}

/// Returns the events of a run, or its first violation. All violations are noted in the timeline.
pub(super) fn check_history(scenario: &Scenario, history: &History) -> Result<EventCounts, String> {
    let reference = Reference::new(scenario, history, None);
    let has_slow_disks = (scenario.faults.iter()).any(|(it, _)| *it == Fault::AllDisksSlow);
    let with_fast_disks =
        has_slow_disks.then(|| Reference::new(scenario, history, Some(Fault::AllDisksSlow)));
    let mut checks = Checks::run(scenario, history, &reference, with_fast_disks.as_ref());
    checks.note_reference();
    checks.note_alert_states();
    for (time, violation) in &checks.violations {
        note(*time, format!("VIOLATION {violation}"));
    }
    if let Some((time, violation)) = checks.violations.iter().min() {
        return Err(format!("{} {violation}", format_time(*time)));
    }

    for (fault, _) in &scenario.faults {
        checks.count(&format!("{fault:?}"));
    }
    for allowance in Allowance::ALL {
        if !reference.has_applied(allowance) {
            continue;
        }
        let stricter = reference.without(allowance);
        let excused =
            Checks::run(scenario, history, &stricter, with_fast_disks.as_ref()).violations;
        if let Some((time, first)) = excused.iter().min() {
            let count = excused.len() as u64;
            note(
                *time,
                format!("    {allowance:?} excuses {count} violations, first: {first}"),
            );
            checks.events.insert(allowance.event(), count);
        }
    }
    Ok(checks.events)
}

fn periods_of<'a>(periods: &'a Periods, labels: &Labels) -> &'a [Range<i64>] {
    periods.get(labels).map_or(&[], Vec::as_slice)
}

fn alert_name(labels: &Labels) -> &str {
    labels.get("alertname").unwrap()
}

/// Returns the periods of all alerts called `name`.
fn periods_named(periods: &Periods, name: &str) -> Vec<Range<i64>> {
    let named = periods.iter().filter(|(it, _)| alert_name(it) == name);
    named.flat_map(|(_, periods)| periods.clone()).collect()
}

/// Returns the first of the times in `range`, a second apart, that none of `periods` contains.
fn first_uncovered(range: Range<i64>, periods: &[Range<i64>]) -> Option<i64> {
    let mut time = range.start;
    while time < range.end {
        let Some(period) = periods.iter().find(|it| it.contains(&time)) else {
            return Some(time);
        };
        time += (period.end.min(range.end) - time + SECOND - 1) / SECOND * SECOND;
    }
    None
}

/// Returns the built-in alerts that `fault` may cause. It must cause the first if it lasts.
fn built_in_alerts_of(fault: Fault) -> &'static [&'static str] {
    match fault {
        Fault::QuorumLost | Fault::StorageAway => &["IsobarQuorumLost"],
        Fault::DisksHang => &["IsobarQuorumLost", "IsobarNodeStalled"],
        Fault::OneSlowDisk | Fault::OneHungDisk => &["IsobarNodeStalled"],
        Fault::DisksFull => &["IsobarCannotStore"],
        Fault::ScrapersDie | Fault::RuleNodeDies => &["IsobarNoNodeForRole"],
        Fault::ScrapersCutOff => &["IsobarNoNodeForRole", "IsobarQuorumLost"],
        Fault::OneWrongClock => &["IsobarClockWrong"],
        _ => &[],
    }
}

impl<'a> Checks<'a> {
    fn run(
        scenario: &'a Scenario,
        history: &'a History,
        reference: &'a Reference<'a>,
        with_fast_disks: Option<&'a Reference<'a>>,
    ) -> Self {
        let mut checks = Self {
            scenario,
            history,
            reference,
            with_fast_disks,
            events: EventCounts::new(),
            violations: Vec::new(),
        };
        for (receiver, open) in [
            ("pager", &history.pager),
            ("external Alertmanager", &history.external),
        ] {
            checks.check_no_page_is_lost(receiver, open);
            checks.check_no_page_is_false(receiver, open);
        }
        checks.check_pages_with_slow_disks();
        checks.check_recorded_series();
        checks.check_built_in_pages();
        checks.check_watchdog();
        checks
    }

    fn count(&mut self, event: &str) {
        *self.events.entry(event.to_owned()).or_default() += 1;
    }

    fn note_reference(&self) {
        let Reference {
            must_fire,
            may_fire,
            ..
        } = self.reference;
        let external = &self.history.external;
        for (what, all) in [
            ("must fire", must_fire),
            ("may fire", may_fire),
            ("is open externally", external),
        ] {
            for (labels, periods) in all {
                for period in periods {
                    let end = format_time(period.end.min(self.scenario.end));
                    note(
                        period.start,
                        format!("    {} {what} until {end}", format_alert(labels)),
                    );
                }
            }
        }
        for it in &self.reference.disruptions {
            note(
                it.wait_end,
                format!("    the wait after {:?} must have ended", it.fault),
            );
        }
    }

    /// Notes the evaluations at which Isobar's alerts have changed their state.
    fn note_alert_states(&self) {
        for (labels, samples) in &self.history.stored {
            let Some(state) = labels.get("alertstate") else {
                continue;
            };
            let mut was_stale = true;
            for (time, value) in samples {
                if std::mem::replace(&mut was_stale, is_stale(*value)) != is_stale(*value) {
                    let verb = if was_stale { "is no longer" } else { "is" };
                    let event = format!("    {} {verb} {state} in ALERTS", format_alert(labels));
                    note(time + self.scenario.rules.query_offset, event);
                }
            }
        }
    }

    /// The time that an evaluation's result takes to reach the pager.
    fn delivery_time(&self) -> i64 {
        GROUP_INTERVAL + 5 * SECOND
    }

    /// Returns the time by which the result of the evaluation at `time` must have been notified.
    fn notification_deadline(&self, time: i64) -> i64 {
        let mut deadline = time + self.delivery_time();
        for it in &self.reference.disruptions {
            let (from, allowance) = match it.effect {
                Effect::Nothing => continue,
                Effect::Delay(allowance) => (it.period.start, allowance),
                // Evaluations go on without scrapers.
                Effect::Scraping => (it.period.end, Allowance::Wait),
                Effect::Storing | Effect::Evaluating => (it.period.start, Allowance::Wait),
            };
            if deadline > from && time < it.wait_end && self.reference.allows(allowance) {
                deadline =
                    deadline.max(it.wait_end + self.scenario.rules.interval + self.delivery_time());
            }
        }
        deadline
    }

    /// Returns the periods in which an alert may have expired at the external Alertmanager, because
    /// nothing could renew it, and no evaluation has confirmed it since.
    fn expired_periods(&self, alert: &Labels) -> Vec<Range<i64>> {
        let is_silent = |it: &&Disruption| {
            let has_no_notifier = it.fault.stops_all_nodes()
                || it.fault == Fault::ClockBack
                || it.fault == Fault::StorageAway && self.scenario.topology.len() == 2;
            has_no_notifier && it.period.end - it.period.start > MINUTE
        };
        let silent = self.reference.disruptions.iter().filter(is_silent);
        let expired = silent.filter_map(|it| {
            let Range { start, end } = it.period;
            let has_expired = !periods_of(&self.history.external, alert)
                .iter()
                .any(|it| it.contains(&start) && it.contains(&(end + RECOVERY_TIME)));
            let confirmed_at = self.reference.confirmations[alert].range(end..).next();
            let resent_by = confirmed_at.map_or(i64::MAX, |at| self.notification_deadline(*at));
            (has_expired && self.reference.allows(Allowance::Expiry)).then_some(start..resent_by)
        });
        expired.collect()
    }

    fn check_no_page_is_lost(&mut self, receiver: &str, open: &Periods) {
        for (labels, periods) in &self.reference.must_fire {
            let mut covered = periods_of(open, labels).to_vec();
            if receiver != "pager" {
                covered.extend(self.expired_periods(labels));
            }
            for period in periods {
                let required =
                    self.notification_deadline(period.start)..period.end.min(self.scenario.end);
                if !required.is_empty() {
                    self.count(PAGES);
                    if required.start > period.start + self.delivery_time() {
                        self.count(PAGES_AFTER_WAIT);
                    }
                }
                if let Some(time) = first_uncovered(required, &covered) {
                    let text =
                        format!("I32 {} is not open at the {receiver}", format_alert(labels));
                    self.violations.push((time, text));
                }
            }
        }
    }

    fn check_no_page_is_false(&mut self, receiver: &str, open: &Periods) {
        let is_ordinary = |name: &str| name != WATCHDOG && !name.starts_with("Isobar");
        for (labels, periods) in open.iter().filter(|(it, _)| is_ordinary(alert_name(it))) {
            let allowed = periods_of(&self.reference.may_fire, labels);
            let until_deadlines = Vec::from_iter(
                allowed
                    .iter()
                    .map(|it| it.start..self.notification_deadline(it.end.min(self.scenario.end))),
            );
            let name = format_alert(labels);
            for period in periods {
                let is_current = |it: &Range<i64>| {
                    let end = it.end.min(self.scenario.end)
                        + self.scenario.rules.interval
                        + self.delivery_time();
                    (it.start..end).contains(&period.start)
                };
                if !allowed.iter().any(is_current) {
                    let text = format!("I32 {name} is a false page at the {receiver}");
                    self.violations.push((period.start, text));
                } else if let Some(time) = first_uncovered(
                    period.start..period.end.min(self.scenario.end),
                    &until_deadlines,
                ) {
                    self.violations.push((
                        time,
                        format!("I32 {name} is not resolved at the {receiver}"),
                    ));
                }
            }
        }
    }

    /// Slow disks make rules skip evaluations, so the reference requires nothing new meanwhile.
    /// Incidents that last must still be paged, and resolved.
    fn check_pages_with_slow_disks(&mut self) {
        let slow = self
            .scenario
            .faults
            .iter()
            .filter(|(it, _)| *it == Fault::AllDisksSlow);
        let slow = Vec::from_iter(slow.map(|(_, period)| period.clone()));
        let (reference, Some(ideal)) = (self.reference, self.with_fast_disks) else {
            return;
        };
        let is_only_slow = |from: i64| {
            let is_apart = |it: &Disruption| {
                let may_be_filling = || {
                    it.effect.is_outage()
                        && from <= it.wait_end + LONGEST_HOLD
                        && reference.allows(Allowance::SlowFill)
                };
                it.effect == Effect::Nothing
                    || it.period.start > from + SLOW_DISKS_DELAY
                    || it.wait_end < from && !may_be_filling()
            };
            slow.iter()
                .any(|it| it.contains(&(from + SLOW_DISKS_DELAY)))
                && ideal.disruptions.iter().all(is_apart)
        };
        for (labels, may_fire) in &ideal.may_fire {
            let starts = periods_of(&ideal.must_fire, labels).iter();
            let starts = starts
                .filter(|it| it.start + SLOW_DISKS_DELAY < it.end)
                .map(|it| (it.start, true));
            let is_over = |end: &i64| {
                *end < self.scenario.end
                    && !may_fire
                        .iter()
                        .any(|it| (*end..=end + SLOW_DISKS_DELAY).contains(&it.start))
            };
            let ends = may_fire
                .iter()
                .map(|it| it.end)
                .filter(is_over)
                .map(|end| (end, false));
            for (time, fires) in starts.chain(ends).filter(|(time, _)| is_only_slow(*time)) {
                self.count(SLOW_PAGES);
                let time = time + SLOW_DISKS_DELAY;
                if periods_of(&self.history.pager, labels)
                    .iter()
                    .any(|it| it.contains(&time))
                    != fires
                {
                    let what = if fires { "paged" } else { "resolved" };
                    let text =
                        format!("I32 {} is not {what} with slow disks", format_alert(labels));
                    self.violations.push((time, text));
                }
            }
        }
    }

    fn check_recorded_series(&mut self) {
        let (no_samples, mut filled) = (BTreeMap::new(), 0);
        for (labels, expected) in self.reference.recorded() {
            let stored = self.history.stored.get(labels).unwrap_or(&no_samples);
            for (&time, &expected) in expected {
                if !self.reference.prescribes(labels, time)
                    || self.notification_deadline(time + self.scenario.rules.query_offset)
                        > self.scenario.end
                {
                    continue;
                }
                let is_right = match stored.range(time - LOOKBACK + 1..=time).next_back() {
                    found if is_stale(expected) => found.is_none_or(|(_, value)| is_stale(*value)),
                    found => found.is_some_and(|(at, value)| {
                        *at == time
                            && ((value - expected).abs() <= 1e-9 * expected.abs()
                                || value.is_nan() && expected.is_nan())
                    }),
                };
                if !is_right {
                    let (name, job) = (labels.metric_name(), format_alert(labels));
                    let text = format!(
                        "I33 {name} {job} is {:?} instead of {expected}",
                        stored.get(&time)
                    );
                    self.violations.push((time, text));
                }
                if self
                    .scenario
                    .faults
                    .iter()
                    .any(|(_, period)| period.contains(&time))
                {
                    filled += 1;
                }
            }
        }
        self.events.insert(FILLED_SAMPLES.to_owned(), filled);
    }

    fn check_built_in_pages(&mut self) {
        let (disruptions, pager) = (&self.reference.disruptions, &self.history.pager);
        let is_backlog_arriving = |since: i64, time: i64| {
            (self.history.backlogs.iter())
                .any(|(_, it)| it.start < since + RECOVERY_TIME && time < it.end)
        };
        for (labels, periods) in pager
            .iter()
            .filter(|(it, _)| alert_name(it).starts_with("Isobar"))
        {
            for period in periods {
                let name = alert_name(labels);
                let is_caused = disruptions.iter().any(|it| match name {
                    SENDERS_MISSING => {
                        period.start >= it.timeout && is_backlog_arriving(it.period.end, it.timeout)
                    }
                    _ => {
                        built_in_alerts_of(it.fault).contains(&name)
                            && (it.period.start..it.fault_end + MINUTE).contains(&period.start)
                    }
                });
                if !is_caused {
                    self.violations
                        .push((period.start, format!("I31 {name} pages without a cause")));
                }
            }
        }

        let mut required = Vec::new();
        for it in disruptions {
            let has_no_notifier =
                it.fault == Fault::StorageAway && self.scenario.topology.len() == 2;
            let is_unused = it.effect == Effect::Nothing;
            if it.fault_end - it.period.start > PAGE_LIMIT && !has_no_notifier && !is_unused {
                let name = built_in_alerts_of(it.fault).first();
                required.extend(name.map(|name| (*name, it.period.start + PAGE_LIMIT)));
            }
        }
        if let Some(last) = disruptions.last().filter(|it| it.effect == Effect::Storing) {
            let time = last.period.end + RECOVERY_TIME + CATCH_UP_TIMEOUT + MINUTE;
            // A backlog that was overdue before the outage counts as a backfill after it.
            let since = (disruptions.iter().find(|it| last.period.start < it.timeout))
                .map_or(last.period.start, |it| it.period.start);
            let is_overdue =
                |it: &Range<i64>| (since..last.period.end).contains(&it.start) && time < it.end;
            if self.history.backlogs.iter().any(|(_, it)| is_overdue(it)) {
                required.push((SENDERS_MISSING, time));
            }
        }
        for (name, time) in required {
            self.count(&format!("required pages of {name}"));
            self.count(BUILT_IN_PAGES);
            if !periods_named(pager, name)
                .iter()
                .any(|it| it.contains(&time))
            {
                self.violations
                    .push((time, format!("I31 {name} has not paged")));
            }
        }
    }

    /// The watchdog fires whenever Isobar works, also while rules wait, and stops when it does not.
    fn check_watchdog(&mut self) {
        let open = periods_named(&self.history.external, WATCHDOG);
        let restart_time = RECOVERY_TIME + self.scenario.rules.interval + 5 * SECOND;
        let (mut covered, mut wrong) = (open.clone(), Vec::new());
        for it in (self.reference.disruptions.iter()).filter(|it| it.effect.is_outage()) {
            let Range { start, end } = it.period;
            covered.push(start..end);
            if self.reference.allows(Allowance::OutageEnd) {
                covered.push(end..end + restart_time);
            }
            if it.fault != Fault::ClockBack {
                let late =
                    (open.iter()).map(|it| it.start.max(start + PAGE_LIMIT)..it.end.min(end));
                wrong.extend(
                    late.filter(|it| it.end - it.start >= SECOND)
                        .map(|it| it.start),
                );
            }
        }
        if self.reference.allows(Allowance::NewCluster) {
            covered.push(START..FIRST_CHECK);
        }
        wrong.extend(first_uncovered(START..self.scenario.end, &covered));
        for time in wrong {
            let text = "I31 the watchdog does not show whether Isobar works";
            self.violations.push((time, text.into()));
        }
    }
}
