//! Evaluates the rules in a plain loop over the samples that were finally stored. It shares only
//! the PromQL engine with Isobar.
//!
//! Nobody outside can know the exact second at which an outage begins or ends. So there are two
//! answers: when an alert *must* fire, and when it *may*. Far from a fault they are the same.
//! Each cause of a difference between them is an [`Allowance`].

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use engine::{EvalContext, SampleValue, Value, evaluate_promql_query};
use model::seam::QueryBudget;
use model::seam::fake::MemorySource;
use model::{Labels, METRIC_NAME, StepGrid, TenantId, stale_nan};

use super::allowance::Allowance;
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
/// How long the results of a job stay held after its first sample in an outage of the scrapers.
const HOLD_AFTER_SAMPLE: i64 = 30 * SECOND;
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
    /// Nothing, but work is late for the reason that the allowance names.
    Delay(Allowance),
    /// Nothing, because the nodes had no work.
    Nothing,
}

impl Effect {
    pub(super) fn is_outage(self) -> bool {
        matches!(self, Self::Storing | Self::Scraping | Self::Evaluating)
    }
}

#[derive(Clone)]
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
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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

/// The results of the rules' expressions.
#[derive(Default)]
struct Results {
    recorded: Samples,
    /// The index of the rule of each alert, and the times at which its condition is true.
    conditions: BTreeMap<Labels, (usize, BTreeSet<i64>)>,
}

pub(super) struct Reference<'a> {
    scenario: &'a Scenario,
    /// The allowance that this reference does not make.
    denied: Option<Allowance>,
    /// Whether each allowance has applied so far.
    applied: [Cell<bool>; Allowance::ALL.len()],
    results: Rc<Results>,
    pub(super) disruptions: Vec<Disruption>,
    pub(super) must_fire: Periods,
    pub(super) may_fire: Periods,
    /// The times of the punctual evaluations that certainly find the condition of each alert true.
    pub(super) confirmations: BTreeMap<Labels, BTreeSet<i64>>,
}

fn effect_of(fault: Fault, scenario: &Scenario) -> Effect {
    match fault {
        Fault::RollingRestart
        | Fault::CrashOne
        | Fault::OneWrongClock
        | Fault::OneSlowDisk
        | Fault::OneHungDisk => Effect::Delay(Allowance::Failover),
        Fault::AllDisksSlow => Effect::Delay(Allowance::SlowDisks),
        Fault::ScrapersDie | Fault::ScrapersCutOff if scenario.has(Transport::Scrape) => {
            Effect::Scraping
        }
        Fault::ScrapersDie | Fault::ScrapersCutOff => Effect::Nothing,
        Fault::RuleNodeDies => Effect::Evaluating,
        _ => Effect::Storing,
    }
}

fn find_disruptions(scenario: &Scenario, history: &History) -> Vec<Disruption> {
    let has_senders = scenario.topology.len() > 1
        || (scenario.services.iter()).any(|it| it.transport != Transport::Scrape);
    let disruption = |fault: Fault, period: Range<i64>, fault_end: i64| {
        let effect = effect_of(fault, scenario);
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
            fault,
            effect,
            period: period.clone(),
            fault_end,
            since: period.start,
            leaves_gap,
            wait_end,
            timeout: period.end + CATCH_UP_TIMEOUT,
        }
    };
    let mut disruptions = Vec::new();
    for (fault, period) in &scenario.faults {
        let periods = match (fault, effect_of(*fault, scenario)) {
            (Fault::RollingRestart, _) => {
                let restarts = history.restarts.iter().cloned();
                Vec::from_iter(restarts.filter(|it| period.contains(&it.start)))
            }
            // The others take over, and the node's return disturbs nothing.
            (_, Effect::Delay(Allowance::Failover)) => {
                Vec::from_iter(std::iter::once(period.start..period.start + DETECTION_TIME))
            }
            _ => vec![period.clone()],
        };
        disruptions.extend((periods.into_iter()).map(|it| disruption(*fault, it, period.end)));
    }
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
            && it.effect != Effect::Delay(Allowance::Failover)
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
        let mut reference = Self::without_alerts(scenario, disruptions, None);
        let (mut source, mut results) = (MemorySource::new(), Results::default());
        for (labels, samples) in &history.stored {
            if !labels.metric_name().contains(':') {
                (samples.iter()).for_each(|(time, value)| source.push(labels, *time, *value));
            }
        }
        for (name, expr) in &scenario.rules.records {
            let recorded = reference.record(name, &parse(expr), &history.stored, &mut source);
            results.recorded.extend(recorded);
        }
        for (index, rule) in scenario.rules.alerts.iter().enumerate() {
            let conditions = reference.evaluate_condition(rule, &source).into_iter();
            (results.conditions).extend(conditions.map(|(labels, times)| (labels, (index, times))));
        }
        reference.follow_alerts(Rc::new(results));
        reference
    }

    /// Returns the reference that does not make `allowance`.
    pub(super) fn without(&self, allowance: Allowance) -> Self {
        let disruptions = self.disruptions.clone();
        let mut reference = Self::without_alerts(self.scenario, disruptions, Some(allowance));
        reference.follow_alerts(Rc::clone(&self.results));
        reference
    }

    fn without_alerts(
        scenario: &'a Scenario,
        disruptions: Vec<Disruption>,
        denied: Option<Allowance>,
    ) -> Self {
        Self {
            scenario,
            denied,
            applied: Default::default(),
            results: Rc::default(),
            disruptions,
            must_fire: Periods::new(),
            may_fire: Periods::new(),
            confirmations: BTreeMap::new(),
        }
    }

    /// Whether `allowance` is made. Callers ask only once its cause and its time are given.
    pub(super) fn allows(&self, allowance: Allowance) -> bool {
        self.applied[allowance as usize].set(true);
        self.denied != Some(allowance)
    }

    pub(super) fn has_applied(&self, allowance: Allowance) -> bool {
        self.applied[allowance as usize].get()
    }

    /// Returns what the recording rules yield at each time, whether or not it is prescribed.
    pub(super) fn recorded(&self) -> &Samples {
        &self.results.recorded
    }

    fn times_from(&self, first: i64) -> impl Iterator<Item = i64> + use<> {
        (first..self.scenario.end).step_by(self.scenario.rules.interval as usize)
    }

    fn transport_of(&self, labels: &Labels) -> Option<Transport> {
        self.scenario.transport_of(labels.get("job")?)
    }

    /// Whether the recorded sample of `series` at `time` is prescribed.
    pub(super) fn prescribes(&self, series: &Labels, time: i64) -> bool {
        let is_free = |it: &Disruption| {
            let Range { start, end } = it.period;
            let is_during = (start - DETECTION_TIME..end + RECOVERY_TIME).contains(&time);
            match it.effect {
                // A sender that backs off is late, and nothing waits for it.
                Effect::Delay(allowance) => is_during && self.allows(allowance),
                Effect::Evaluating | Effect::Nothing => false,
                Effect::Storing | Effect::Scraping => {
                    let unfilled = it.since - DETECTION_TIME - self.scenario.rules.query_offset
                        ..it.wait_end - 6 * HOUR + 2 * CATCH_UP_TIMEOUT;
                    // An outage too short to be noticed is like a failover.
                    let is_unnoticed =
                        time < start + DETECTION_TIME || end - start < DETECTION_TIME;
                    let is_lossy = || {
                        !self
                            .transport_of(series)
                            .is_some_and(Transport::is_lossless)
                    };
                    unfilled.contains(&time) && self.allows(Allowance::LongGap)
                        || is_during && is_unnoticed && self.allows(Allowance::OutageStart)
                        || is_during
                            && !is_unnoticed
                            && is_lossy()
                            && self.allows(Allowance::LostSamples)
                }
            }
        };
        let is_new = time <= FIRST_CHECK && self.allows(Allowance::NewCluster);
        !is_new && !self.disruptions.iter().any(is_free)
    }

    /// Returns the series of a rule, and adds them to `source` for the rules that read them. Where
    /// nothing is prescribed, those read what Isobar has stored.
    fn record(
        &self,
        name: &str,
        expr: &promql::Expr,
        stored: &Samples,
        source: &mut MemorySource,
    ) -> Samples {
        let own = stored.keys().filter(|it| it.metric_name() == name);
        let mut recorded = Samples::from_iter(own.map(|it| (it.clone(), BTreeMap::new())));
        let rules = &self.scenario.rules;
        for time in self.times_from(rules.first_recording_at - rules.query_offset) {
            let result = evaluate(source, expr, time);
            for labels in result.keys() {
                (recorded.entry(labels.with_label(METRIC_NAME, name))).or_default();
            }
            for (labels, samples) in &mut recorded {
                let ideal = result.get(&labels.without_label(METRIC_NAME));
                let ideal = ideal.copied().unwrap_or_else(stale_nan);
                samples.insert(time, ideal);
                let value = match self.prescribes(labels, time) {
                    true => Some(ideal),
                    false => stored.get(labels).and_then(|it| it.get(&time)).copied(),
                };
                if let Some(value) = value {
                    source.push(labels, time, value);
                }
            }
        }
        recorded
    }

    fn classify_evaluation(&self, transport: Option<Transport>, time: i64) -> Evaluation {
        let mut evaluation = Evaluation::Certain;
        if self.reads_new_cluster(time) {
            evaluation = Evaluation::Uncertain;
        }
        for index in 0..self.disruptions.len() {
            evaluation = evaluation.max(self.classify_in_disruption(index, transport, time));
        }
        evaluation
    }

    fn reads_new_cluster(&self, time: i64) -> bool {
        time - self.scenario.rules.query_offset < FIRST_CHECK && self.allows(Allowance::NewCluster)
    }

    fn classify_in_disruption(
        &self,
        index: usize,
        transport: Option<Transport>,
        time: i64,
    ) -> Evaluation {
        let it = &self.disruptions[index];
        // What counts for a gap is the time that an evaluation reads.
        let (offset, first_scrape) = match it.leaves_gap {
            true => (
                self.scenario.rules.query_offset,
                self.scenario.scrape_interval,
            ),
            false => (0, 0),
        };
        let (start, end) = (it.period.start + offset, it.period.end + offset);
        let mut affected = start - 3 * SECOND..end + RECOVERY_TIME + first_scrape + 5 * SECOND;
        let mut skipped = start + DETECTION_TIME..end;
        if end - start > MINUTE && it.effect != Effect::Scraping {
            skipped.end += first_scrape;
        }
        if it.effect == Effect::Scraping && transport != Some(Transport::Scrape) {
            // A received job is known to be unaffected from its next sample on.
            let next_sample = start + DETECTION_TIME + 35 * SECOND;
            affected.end = affected.end.min(next_sample + HOLD_AFTER_SAMPLE);
            skipped = affected.end..affected.end;
        }
        let uncertain_by = |allowance, otherwise| match self.allows(allowance) {
            true => Evaluation::Uncertain,
            false => otherwise,
        };

        match it.effect {
            Effect::Nothing => Evaluation::Certain,
            Effect::Delay(allowance) if affected.contains(&time) => {
                uncertain_by(allowance, Evaluation::Certain)
            }
            Effect::Delay(_) => Evaluation::Certain,
            _ if skipped.contains(&time) => {
                let is_set_back = self.disruptions.get(index + 1).is_some_and(|next| {
                    next.fault == Fault::ClockBack && next.period.start < it.wait_end
                });
                if it.fault == Fault::ScrapersCutOff {
                    uncertain_by(Allowance::BufferedScrapes, Evaluation::Skipped)
                } else if is_set_back && !it.fault.stops_all_nodes() {
                    uncertain_by(Allowance::HiddenRecovery, Evaluation::Skipped)
                } else {
                    Evaluation::Skipped
                }
            }
            _ if affected.contains(&time) && time < skipped.start => {
                let is_skipped = !skipped.is_empty() && time >= start;
                let ideal = if is_skipped {
                    Evaluation::Skipped
                } else {
                    Evaluation::Certain
                };
                uncertain_by(Allowance::OutageStart, ideal)
            }
            _ if affected.contains(&time) => {
                uncertain_by(Allowance::OutageEnd, Evaluation::Certain)
            }
            _ => Evaluation::Certain,
        }
    }

    /// Whether an alert cannot resolve at `time`, because of a gap in the scrapes.
    fn is_held(&self, alert: &Labels, time: i64, fired_at: i64, bound: Bound) -> bool {
        let is_otlp = self.transport_of(alert) == Some(Transport::Otlp);
        let rules = &self.scenario.rules;
        let time = time - rules.query_offset;
        let intervals = 2 * self.scenario.scrape_interval.max(rules.interval);
        let hold = |length: i64| LONGEST_HOLD.min(length + intervals);
        let mut gaps = self.disruptions.iter().filter(|it| it.leaves_gap);
        gaps.any(|it| {
            let Range { start, end } = it.period;
            let shortest = end - start - DETECTION_TIME;
            // An alert that has paged nobody yet is not held.
            let must_be_held = fired_at < start - DETECTION_TIME
                && shortest > 0
                && (end + RECOVERY_TIME..end + hold(shortest)).contains(&time);
            if must_be_held || bound == Bound::Must {
                return must_be_held;
            }
            // A crash leaves no record of its time. The last evaluation stands in for it.
            let longest = end - it.since + 2 * RECOVERY_TIME + rules.interval;
            if it.effect == Effect::Scraping && is_otlp && it.period.contains(&time) {
                return self.allows(Allowance::UnmarkedSeries);
            }
            (end..end + RECOVERY_TIME + hold(longest)).contains(&time)
                && self.allows(Allowance::HoldLength)
        })
    }

    fn may_forget_pending_alerts(&self, time: i64) -> bool {
        self.disruptions.iter().any(|it| {
            it.effect != Effect::Nothing
                && it.period.end - it.since > 4 * MINUTE
                && (it.since..it.period.end + RECOVERY_TIME).contains(&time)
                && self.allows(Allowance::ForgottenPending)
        })
    }

    /// Returns the times at which the condition of each alert of `rule` is true.
    fn evaluate_condition(
        &self,
        rule: &AlertingRule,
        source: &MemorySource,
    ) -> BTreeMap<Labels, BTreeSet<i64>> {
        let (expr, offset) = (parse(&rule.expr), self.scenario.rules.query_offset);
        let mut true_at = BTreeMap::<Labels, BTreeSet<i64>>::new();
        // An alert for absent series may fire in a new cluster, even if it never has to.
        for labels in evaluate(source, &expr, START - HOUR).into_keys() {
            true_at.insert(labels.with_label("alertname", rule.name), BTreeSet::new());
        }
        for time in self.times_from(self.scenario.rules.first_alerting_at) {
            for labels in evaluate(source, &expr, time - offset).into_keys() {
                let labels = labels.with_label("alertname", rule.name);
                true_at.entry(labels).or_default().insert(time);
            }
        }
        true_at
    }

    fn follow_alerts(&mut self, results: Rc<Results>) {
        // The evaluations are the same for all alerts of a job.
        let mut by_job = BTreeMap::<_, BTreeMap<i64, Evaluation>>::new();
        for (labels, (rule, true_at)) in &results.conditions {
            let evaluations = &*by_job.entry(labels.get("job")).or_insert_with(|| {
                let transport = self.transport_of(labels);
                let times = self.times_from(self.scenario.rules.first_alerting_at);
                (times.map(|time| (time, self.classify_evaluation(transport, time)))).collect()
            });
            let rule = &self.scenario.rules.alerts[*rule];
            let [must, may] = [Bound::Must, Bound::May]
                .map(|bound| self.follow_alert(rule, labels, true_at, evaluations, bound));
            let confirmations = true_at.iter().copied().filter(|time| {
                let is_postponed = |it: &Disruption| {
                    it.effect != Effect::Nothing && (it.period.start..it.wait_end).contains(time)
                };
                evaluations[time] == Evaluation::Certain
                    && !self.disruptions.iter().any(is_postponed)
            });
            let confirmations = confirmations.collect();
            self.confirmations.insert(labels.clone(), confirmations);
            self.must_fire.insert(labels.clone(), must);
            self.may_fire.insert(labels.clone(), may);
        }
        self.results = results;
    }

    /// Returns the periods in which an alert fires, whose condition is true at the times `true_at`.
    fn follow_alert(
        &self,
        rule: &AlertingRule,
        labels: &Labels,
        true_at: &BTreeSet<i64>,
        evaluations: &BTreeMap<i64, Evaluation>,
        bound: Bound,
    ) -> Vec<Range<i64>> {
        let interval = self.scenario.rules.interval;
        let mut periods = Vec::<Range<i64>>::new();
        let (mut pending_for, mut false_since) = (None, None);
        let first = self.scenario.rules.first_alerting_at;
        let is_absent = rule.name == "Absent";
        let is_true = |time: i64| {
            // The first evaluations of a new cluster may precede its first sample.
            true_at.contains(&time) || is_absent && time >= first && self.reads_new_cluster(time)
        };
        for (&time, &evaluation) in evaluations {
            let recent = [is_true(time), is_true(time - interval)];
            // `None` leaves the alert as it is.
            let condition = match (evaluation, bound) {
                (Evaluation::Certain, _) => Some(recent[0]),
                (Evaluation::Uncertain, Bound::May) => recent.contains(&true).then_some(true),
                (Evaluation::Uncertain, Bound::Must) => recent.contains(&false).then_some(false),
                (Evaluation::Skipped, _) => None,
            };
            if bound == Bound::Must && pending_for.is_some() && self.may_forget_pending_alerts(time)
            {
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
