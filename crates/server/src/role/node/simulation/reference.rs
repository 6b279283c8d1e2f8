//! Evaluates the rules in a plain loop over the samples that were finally stored. It shares only
//! the PromQL engine with Isobar.
//!
//! Nobody outside can know the exact second at which an outage begins or ends. So there are two
//! answers: when an alert *must* fire, and when it *may*. Far from a fault they are the same.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use engine::{EvalContext, SampleValue, Value, evaluate_promql_query};
use model::seam::QueryBudget;
use model::seam::fake::MemorySource;
use model::{Labels, METRIC_NAME, StepGrid, TenantId, stale_nan};

use super::pager::Periods;
use super::rules::AlertingRule;
use super::scenario::{Fault, Scenario};
use super::services::Transport;
use super::world::{History, Samples};
use super::{HOUR, MINUTE, SECOND, START};

/// The time until which the cluster is still being created.
pub(super) const FIRST_CHECK: i64 = START + MINUTE;
/// The longest time until a fault is noticed, or a shutdown is complete.
const DETECTION_TIME: i64 = 15 * SECOND;
/// The longest time from the end of a fault until the cluster works.
pub(super) const RECOVERY_TIME: i64 = 15 * SECOND;
const SENDER_WAIT: i64 = 75 * SECOND;
/// The time without progress after which a backlog has arrived.
const BACKLOG_SILENCE: i64 = 35 * SECOND;
pub(super) const CATCH_UP_TIMEOUT: i64 = 10 * MINUTE;
pub(super) const LONGEST_HOLD: i64 = 5 * MINUTE;

/// What a fault has prevented.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Effect {
    Storing,
    Scraping,
    Evaluating,
    /// Nothing, apart from failovers of a few seconds.
    Routine,
}

pub(super) struct Disruption {
    pub(super) fault: Fault,
    pub(super) effect: Effect,
    /// When the fault had its effect.
    pub(super) period: Range<i64>,
    /// When the fault itself ended.
    pub(super) fault_end: i64,
    /// The start of the first of the disruptions that each interrupted the wait of the one before.
    since: i64,
    /// Whether samples are missing that no backlog replaces.
    leaves_gap: bool,
    /// The latest time at which rules may stop waiting.
    pub(super) wait_end: i64,
    /// The earliest time at which a backlog is overdue.
    pub(super) timeout: i64,
}

/// Whether an evaluation takes place.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Evaluation {
    Certain,
    /// It may be skipped, or lack the newest samples.
    Uncertain,
    Skipped,
}

#[derive(Clone, Copy, PartialEq)]
enum Bound {
    Must,
    May,
}

pub(super) struct Reference<'a> {
    scenario: &'a Scenario,
    pub(super) disruptions: Vec<Disruption>,
    pub(super) recorded: Samples,
    pub(super) must_fire: Periods,
    pub(super) may_fire: Periods,
    /// The times of the punctual evaluations that certainly find the condition of each alert true.
    pub(super) confirmations: BTreeMap<Labels, BTreeSet<i64>>,
}

fn find_disruptions(scenario: &Scenario, history: &History) -> Vec<Disruption> {
    let has_senders = scenario.services.len() > 1 || scenario.topology.len() > 1;
    let disruption = |(fault, period): &(Fault, Range<i64>)| {
        let effect = match fault {
            Fault::RollingRestart | Fault::CrashOne | Fault::OneWrongClock => Effect::Routine,
            Fault::OneSlowDisk | Fault::OneHungDisk | Fault::AllDisksSlow => Effect::Routine,
            Fault::ScrapersDie | Fault::ScrapersCutOff if !scenario.has(Transport::Scrape) => {
                Effect::Routine
            }
            Fault::ScrapersDie | Fault::ScrapersCutOff => Effect::Scraping,
            Fault::RuleNodeDies => Effect::Evaluating,
            _ => Effect::Storing,
        };
        let fault_end = period.end;
        let period = &match fault {
            // The others take over, and the node's return disturbs nothing.
            Fault::OneSlowDisk | Fault::OneHungDisk | Fault::CrashOne | Fault::OneWrongClock => {
                period.start..period.start + DETECTION_TIME
            }
            _ => period.clone(),
        };
        let recovered_at = period.end + RECOVERY_TIME;
        let mut wait_end = recovered_at;
        let interrupts_samples = matches!(effect, Effect::Storing | Effect::Scraping);
        if interrupts_samples {
            wait_end += match has_senders {
                true => SENDER_WAIT + BACKLOG_SILENCE,
                false => scenario.scrape_interval,
            };
            for (transport, backlog) in &history.backlogs {
                // No tenant waits for another.
                if backlog.start < recovered_at && *transport != Transport::SlowOfOtherTenant {
                    wait_end = wait_end.max(backlog.end.saturating_add(BACKLOG_SILENCE));
                }
            }
        }
        let leaves_gap = interrupts_samples
            && (scenario.has(Transport::Scrape) || scenario.has(Transport::Otlp));
        if leaves_gap {
            let first_scrape = scenario.scrape_interval + 5 * SECOND;
            wait_end = wait_end.max(recovered_at + first_scrape + scenario.rules.query_offset);
        }
        Disruption {
            fault: *fault,
            effect,
            period: period.clone(),
            fault_end,
            since: period.start,
            leaves_gap,
            wait_end,
            timeout: period.end + CATCH_UP_TIMEOUT,
        }
    };
    let mut disruptions = Vec::from_iter(scenario.faults.iter().map(disruption));
    // The timeout counts only the time in which senders can deliver.
    for index in 0..disruptions.len() {
        let mut deadline = disruptions[index].period.end + RECOVERY_TIME + CATCH_UP_TIMEOUT;
        for later in &disruptions[index + 1..] {
            if later.period.start < deadline {
                deadline += later.period.end - later.period.start + MINUTE;
            }
        }
        disruptions[index].wait_end = disruptions[index].wait_end.min(deadline);
        if let [it, next, ..] = &mut disruptions[index..]
            && next.period.start < it.timeout
        {
            let length = next.period.end - next.period.start - DETECTION_TIME;
            next.timeout = next.timeout.min(it.timeout + length);
        }
        if let [it, next, ..] = &mut disruptions[index..]
            && next.period.start < it.wait_end
        {
            next.since = it.since;
        }
    }
    disruptions
}

fn evaluate(source: &MemorySource, expr: &promql::Expr, time: i64) -> BTreeMap<Labels, f64> {
    let context =
        EvalContext::for_instant_query(TenantId::anonymous(), time, QueryBudget::unlimited());
    let result = evaluate_promql_query(expr, StepGrid::for_instant_query(time), source, &context);
    let Value::Vector(samples) = result.unwrap().value else {
        panic!("{expr} is no vector");
    };
    let samples = samples.into_iter().map(|sample| match sample.value {
        SampleValue::Float(value) => (sample.labels.without_label(METRIC_NAME), value),
        SampleValue::Histogram(_) => panic!("{expr} has a histogram"),
    });
    samples.collect()
}

fn parse(expr: &str) -> promql::Expr {
    promql::parse(expr, &Default::default()).unwrap()
}

impl<'a> Reference<'a> {
    /// Computes the reference as if the fault `ignored` had no effect.
    pub(super) fn new(scenario: &'a Scenario, history: &History, ignored: Option<Fault>) -> Self {
        let mut disruptions = find_disruptions(scenario, history);
        disruptions.retain(|it| Some(it.fault) != ignored);
        let mut reference = Self {
            scenario,
            disruptions,
            recorded: Samples::new(),
            must_fire: Periods::new(),
            may_fire: Periods::new(),
            confirmations: BTreeMap::new(),
        };
        let mut source = MemorySource::new();
        for (labels, samples) in &history.stored {
            if !labels.metric_name().contains(':') {
                (samples.iter()).for_each(|(time, value)| source.push(labels, *time, *value));
            }
        }
        for (name, expr) in &scenario.rules.records {
            reference.record(name, &parse(expr), &history.stored, &mut source);
        }
        for rule in &scenario.rules.alerts {
            reference.alert(rule, &source);
        }
        reference
    }

    pub(super) fn times_from(&self, first: i64) -> impl Iterator<Item = i64> + use<> {
        (first..self.scenario.end).step_by(self.scenario.rules.interval as usize)
    }

    fn transport_of(&self, labels: &Labels) -> Option<Transport> {
        self.scenario.transport_of(labels.get("job")?)
    }

    /// Whether the recorded sample of `series` at `time` is prescribed.
    pub(super) fn prescribes(&self, series: &Labels, time: i64) -> bool {
        let transport = self.transport_of(series);
        let is_free = |it: &Disruption| {
            let Range { start, end } = it.period;
            let is_near =
                |edge: i64| (edge - DETECTION_TIME..edge + DETECTION_TIME).contains(&time);
            let is_during = (start - DETECTION_TIME..end + RECOVERY_TIME).contains(&time);
            // Only the last six hours of the evaluations that did not run are filled.
            let unfilled = it.since - DETECTION_TIME - self.scenario.rules.query_offset
                ..it.wait_end - 6 * HOUR + 2 * CATCH_UP_TIMEOUT;
            match it.effect {
                // A sender that backs off after a failover is late, and nothing waits for it.
                Effect::Routine => is_during,
                Effect::Evaluating => false,
                _ if unfilled.contains(&time) => true,
                _ if is_near(start) => true,
                // An outage too short to be noticed is like a failover.
                _ if end - start < DETECTION_TIME => is_during,
                _ => is_during && !transport.is_some_and(Transport::is_lossless),
            }
        };
        time > FIRST_CHECK && !self.disruptions.iter().any(is_free)
    }

    /// Records the series of a rule. Where nothing is prescribed, it adopts what Isobar has stored.
    fn record(
        &mut self,
        name: &str,
        expr: &promql::Expr,
        stored: &Samples,
        source: &mut MemorySource,
    ) {
        let is_own = |labels: &&Labels| labels.metric_name() == name;
        let mut all_series = BTreeSet::from_iter(stored.keys().filter(is_own).cloned());
        let rules = &self.scenario.rules;
        for time in self.times_from(rules.first_recording_at - rules.query_offset) {
            let result = evaluate(source, expr, time);
            all_series.extend(result.keys().map(|it| it.with_label(METRIC_NAME, name)));
            for labels in &all_series {
                let value = match self.prescribes(labels, time) {
                    true => Some(
                        *result
                            .get(&labels.without_label(METRIC_NAME))
                            .unwrap_or(&stale_nan()),
                    ),
                    false => stored.get(labels).and_then(|it| it.get(&time)).copied(),
                };
                if let Some(value) = value {
                    source.push(labels, time, value);
                    self.recorded
                        .entry(labels.clone())
                        .or_default()
                        .insert(time, value);
                }
            }
        }
    }

    fn classify_evaluation(&self, alert: &Labels, time: i64) -> Evaluation {
        let is_scraped = self.transport_of(alert) == Some(Transport::Scrape);
        let offset = self.scenario.rules.query_offset;
        let mut evaluation = match time - offset < FIRST_CHECK {
            true => Evaluation::Uncertain,
            false => Evaluation::Certain,
        };
        for (index, it) in self.disruptions.iter().enumerate() {
            // What counts for a gap is the time that an evaluation reads.
            let (offset, first_scrape) = match it.leaves_gap {
                true => (offset, self.scenario.scrape_interval),
                false => (0, 0),
            };
            let (start, end) = (it.period.start + offset, it.period.end + offset);
            let mut uncertain = start - 3 * SECOND..end + RECOVERY_TIME + first_scrape + 5 * SECOND;
            let mut skipped = start + DETECTION_TIME..end;
            if end - start > MINUTE && it.effect != Effect::Scraping {
                skipped.end += first_scrape;
            }
            // The buffered scrapes of nodes that were cut off may arrive in time for their evaluations.
            let is_buffered = it.fault == Fault::ScrapersCutOff;
            if it.effect == Effect::Routine
                || it.effect == Effect::Scraping && !is_scraped
                || is_buffered
            {
                skipped = 0..0;
            }
            if it.effect == Effect::Scraping && !is_scraped {
                // A received job is known to be unaffected from its next sample on.
                uncertain.end = uncertain.end.min(start + DETECTION_TIME + 35 * SECOND);
            }
            if let Some(next) = self.disruptions.get(index + 1)
                && next.period.start < it.wait_end
            {
                // The evaluations that were postponed may be lost with their node.
                uncertain = uncertain.start - offset..uncertain.end.max(next.period.start);
                // A clock that is set back before the end of the outage hides when that was.
                if next.fault == Fault::ClockBack && !it.fault.stops_all_nodes() {
                    skipped = 0..0;
                }
            }
            if skipped.contains(&time) {
                return Evaluation::Skipped;
            } else if uncertain.contains(&time) {
                evaluation = Evaluation::Uncertain;
            }
        }
        evaluation
    }

    /// Whether an alert cannot resolve at `time`, because of a gap in the scrapes.
    fn is_held(&self, alert: &Labels, time: i64, fired_at: i64, bound: Bound) -> bool {
        let is_otlp = self.transport_of(alert) == Some(Transport::Otlp);
        let time = time - self.scenario.rules.query_offset;
        let intervals = 2 * self
            .scenario
            .scrape_interval
            .max(self.scenario.rules.interval);
        self.disruptions.iter().any(|it| {
            let Range { start, end } = it.period;
            let (length, end) = match bound {
                Bound::Must => (end - start - DETECTION_TIME, end),
                // A crash leaves no record of its time. The last evaluation stands in for it.
                Bound::May => (
                    end - it.since + 2 * RECOVERY_TIME + self.scenario.rules.interval,
                    end + RECOVERY_TIME,
                ),
            };
            let from = match bound {
                Bound::Must => it.period.end + RECOVERY_TIME,
                // Series that end without staleness markers look like those of the scrapers.
                Bound::May if it.effect == Effect::Scraping && is_otlp => it.period.start,
                Bound::May => it.period.end,
            };
            // An alert that has paged nobody yet is not held.
            let has_paged = bound == Bound::May || fired_at < it.period.start - DETECTION_TIME;
            it.leaves_gap
                && has_paged
                && length > 0
                && (from..end + LONGEST_HOLD.min(length + intervals)).contains(&time)
        })
    }

    /// Whether pending alerts may have started again at `time`, as after a long stop of Prometheus.
    fn may_forget_pending_alerts(&self, time: i64) -> bool {
        self.disruptions.iter().any(|it| {
            it.period.end - it.since > 4 * MINUTE
                && (it.since..it.period.end + RECOVERY_TIME).contains(&time)
        })
    }

    fn alert(&mut self, rule: &AlertingRule, source: &MemorySource) {
        let (expr, offset) = (parse(&rule.expr), self.scenario.rules.query_offset);
        let mut true_at = BTreeMap::<Labels, BTreeSet<i64>>::new();
        for time in self.times_from(self.scenario.rules.first_alerting_at) {
            for labels in evaluate(source, &expr, time - offset).into_keys() {
                let labels = labels.with_label("alertname", rule.name);
                true_at.entry(labels).or_default().insert(time);
            }
        }
        if rule.name == "Absent" {
            // The first evaluation of a new cluster may precede its first sample.
            let labels = evaluate(source, &expr, START - HOUR)
                .into_keys()
                .next()
                .unwrap();
            let times = true_at
                .entry(labels.with_label("alertname", rule.name))
                .or_default();
            let first = self.times_from(self.scenario.rules.first_alerting_at);
            times.extend(first.take_while(|time| time - offset < FIRST_CHECK));
        }
        for (labels, mut true_at) in true_at {
            let [must, may] =
                [Bound::Must, Bound::May].map(|it| self.follow_alert(rule, &labels, &true_at, it));
            true_at.retain(|time| {
                let is_postponed = |it: &Disruption| (it.period.start..it.wait_end).contains(time);
                self.classify_evaluation(&labels, *time) == Evaluation::Certain
                    && !self.disruptions.iter().any(is_postponed)
            });
            self.confirmations.insert(labels.clone(), true_at);
            self.must_fire.insert(labels.clone(), must);
            self.may_fire.insert(labels, may);
        }
    }

    /// Returns the periods in which an alert fires, whose condition is true at the times `true_at`.
    fn follow_alert(
        &self,
        rule: &AlertingRule,
        labels: &Labels,
        true_at: &BTreeSet<i64>,
        bound: Bound,
    ) -> Vec<Range<i64>> {
        let interval = self.scenario.rules.interval;
        let mut periods = Vec::<Range<i64>>::new();
        let (mut pending_for, mut false_since) = (None, None);
        for time in self.times_from(self.scenario.rules.first_alerting_at) {
            let evaluation = self.classify_evaluation(labels, time);
            let recent = [time, time - interval].map(|time| true_at.contains(&time));
            // `None` leaves the alert as it is.
            let condition = match (evaluation, bound) {
                (Evaluation::Certain, _) => Some(recent[0]),
                (Evaluation::Uncertain, Bound::May) => recent.contains(&true).then_some(true),
                (Evaluation::Uncertain, Bound::Must) => recent.contains(&false).then_some(false),
                (Evaluation::Skipped, _) => None,
            };
            if bound == Bound::Must && self.may_forget_pending_alerts(time) {
                pending_for = None;
            }
            let firing = periods.last_mut().filter(|it| it.end == i64::MAX);
            match (condition, firing) {
                (None, _) => {}
                (Some(true), Some(_)) => false_since = None,
                (Some(true), None) => {
                    pending_for = Some(pending_for.map_or(0, |it| it + interval));
                    if pending_for >= Some(rule.for_duration) {
                        periods.push(time..i64::MAX);
                        (pending_for, false_since) = (None, None);
                    }
                }
                (Some(false), None) => pending_for = None,
                (Some(false), Some(period)) if self.is_held(labels, time, period.start, bound) => {}
                (Some(false), Some(period)) => {
                    if time - *false_since.get_or_insert(time) >= rule.keep_firing_for {
                        period.end = time;
                    }
                }
            }
        }
        periods
    }
}
