//! Unit tests of rules in promtool's format: series in, evaluations step by step, alerts and values compared.

mod file;
mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use model::seam::fake::MemorySource;
use model::seam::{Clock, QueryBudget, SelectRequest};
use model::time::format_duration;
use model::{Histogram, Labels, METRIC_NAME, MatchOp, Matcher, TenantId, TimeRange, is_stale, stale_nan};
use promql::series::SeriesValue;
use promql::{ParseOptions, parse_metric, parse_series};

pub use file::{AlertTest, ExpectedSample, ExprTest, TestFile, TestGroup, parse};
pub use text::histogram_literal;

use crate::restore::GroupState;
use crate::rule::{Defaults, Group};
use crate::sample::{Sample, SampleValue};
use crate::scope::RuleScope;
use crate::step::{AlertState, EvaluationTime, Step, step};
use crate::templates::{TemplateEnvironment, TemplateQueryResults};

/// Evaluates expressions over series in memory.
pub trait Engine {
    /// The vector that `expr` gives at `time` (ms); a scalar as one sample without labels. `interval` (ms) is the step of
    /// subqueries that name none. The error is worded for people.
    fn instant(
        &self,
        data: &MemorySource,
        expr: &str,
        time: i64,
        interval: i64,
    ) -> Result<Vec<Sample>, String>;

    /// `a + b`, or `a - b` with `subtract`.
    fn combine(&self, a: &Histogram, b: &Histogram, subtract: bool) -> Result<Histogram, String>;
}

/// What came of a test group: its name (or its number), and everything that failed.
pub type TestGroupResult = (String, Vec<String>);

/// A clock, and what takes lines about what is going on.
pub type DebugOutput<'a> = (&'a dyn Clock, &'a dyn Fn(String));

/// Which tests are run, and how is told what came of them.
#[derive(Clone, Copy)]
pub struct TestOptions<'a> {
    /// Whether the test group of this name is run.
    pub selected: &'a dyn Fn(&str) -> bool,
    /// Fields of rule files that are not known are passed over.
    pub lenient: bool,
    /// Alerts that are not as expected are shown as one text in which the differences have colours.
    pub diff: bool,
    /// Takes what is going on, and the clock for that.
    pub debug: Option<DebugOutput<'a>>,
}

/// Runs the tests of a file. `read` gives the text of a rule file.
pub fn run(
    tests: &TestFile,
    files: &[(PathBuf, RuleScope)],
    read: &dyn Fn(&PathBuf) -> Result<String, String>,
    choice: TestOptions<'_>,
    engine: &dyn Engine,
    options: &ParseOptions,
) -> Vec<TestGroupResult> {
    let mut tested = Vec::new();
    for (at, group) in tests.groups.iter().enumerate().filter(|(_, group)| (choice.selected)(&group.name)) {
        let name = if group.name.is_empty() { format!("unnamed#{at}") } else { group.name.clone() };
        let interval = if group.interval > 0 { group.interval } else { tests.interval };
        let defaults = Defaults { interval, query_offset: 0 };
        let mut groups = Vec::new();
        for (path, scope) in files {
            let file = path.to_string_lossy();
            let named =
                |errors: Vec<String>| errors.into_iter().map(|e| format!("{file}: {e}")).collect::<Vec<_>>();
            let parsed =
                read(path).map_err(|e| vec![e]).and_then(|text| crate::parse(&text, choice.lenient, options));
            match parsed
                .map_err(named)
                .and_then(|rules| Group::all_of(&file, &rules, defaults, options).map_err(|e| vec![e]))
            {
                Ok(found) if *scope == RuleScope::Local => groups.extend(found),
                Ok(found) => groups.extend(found.into_iter().map(Group::global_for_tests)),
                Err(found) => {
                    tested.push((name, found));
                    return tested;
                }
            }
        }
        // Groups that are not named come first.
        groups
            .sort_by_key(|group| tests.order.iter().position(|name| *name == group.name).map_or(0, |at| at));
        let said = |text: String| {
            if let Some((_, say)) = choice.debug {
                say(text);
            }
        };
        let now = || choice.debug.map(|(clock, _)| clock.monotonic()).unwrap_or_default();
        let began = now();
        said(format!("Starting test {name}"));
        let errors = match Bench::new(tests, group, interval, groups, engine, options) {
            Ok(mut bench) => {
                bench.diff = choice.diff;
                let errors = bench.run();
                if choice.debug.is_some() {
                    let (time, data) = bench.dump();
                    said(format!("Dump of all data (input_series and rules) at {time}:\n{data}"));
                }
                errors
            }
            Err(error) => vec![error],
        };
        let took = i64::try_from(now().saturating_sub(began).as_nanos()).unwrap_or(i64::MAX);
        said(format!("Test {name} finished, took {}", golang::format_go_duration(took)));
        tested.push((name, errors));
    }
    tested
}

impl TestGroup {
    /// The time of the last test, from the start, ms.
    fn last_eval_time(&self) -> i64 {
        self.alerts.iter().map(|test| test.at).chain(self.exprs.iter().map(|test| test.at)).max().unwrap_or(0)
    }
}

/// A sample that waits for its time.
struct Waiting {
    labels: Labels,
    at: i64,
    value: SampleValue,
}

/// One test group under way.
struct Bench<'a> {
    tests: &'a TestFile,
    group: &'a TestGroup,
    groups: Vec<Group>,
    states: Vec<GroupState>,
    engine: &'a dyn Engine,
    options: &'a ParseOptions,
    data: MemorySource,
    /// Of each series whose newest sample is a histogram: that one.
    newest: BTreeMap<Labels, Arc<Histogram>>,
    /// Latest first.
    waiting: Vec<Waiting>,
    around: TemplateEnvironment,
    errors: Vec<String>,
    diff: bool,
}

impl<'a> Bench<'a> {
    fn new(
        tests: &'a TestFile,
        group: &'a TestGroup,
        interval: i64,
        groups: Vec<Group>,
        engine: &'a dyn Engine,
        options: &'a ParseOptions,
    ) -> Result<Self, String> {
        let mut waiting = Vec::new();
        // Samples after the last test are never loaded.
        let needed = (group.last_eval_time() / interval.max(1)).unsigned_abs() + 1;
        for (series, values) in &group.series {
            let text = format!("{series} {values}");
            let described = parse_series(&text, options).map_err(|error| format!("{text}: {error}"))?;
            let mut combine = |a: &Histogram, b: &Histogram, subtract: bool| engine.combine(a, b, subtract);
            for (index, value) in described
                .expand_first(needed, &mut combine)
                .map_err(|error| format!("{series}: {error}"))?
                .into_iter()
                .enumerate()
            {
                let value = match value {
                    SeriesValue::Omitted => continue,
                    SeriesValue::Float(value) => SampleValue::Float(value),
                    SeriesValue::Histogram { histogram, .. } => SampleValue::Histogram((*histogram).into()),
                };
                let at = group.start + index as i64 * interval;
                waiting.push(Waiting { labels: described.labels.clone(), at, value });
            }
        }
        waiting.sort_by_key(|sample| std::cmp::Reverse(sample.at));
        Ok(Self {
            tests,
            group,
            // As after a restart that knows everything, so that `ALERTS` is written from the start.
            states: groups.iter().map(|group| GroupState::new(group, true)).collect(),
            groups,
            engine,
            options,
            data: MemorySource::new(),
            newest: BTreeMap::new(),
            waiting,
            around: TemplateEnvironment {
                external_url: group.external_url.clone(),
                external_labels: group.external_labels.clone(),
                show_histogram: Some(histogram_literal),
            },
            errors: Vec::new(),
            diff: false,
        })
    }

    /// The time of the last test, and all series up to it.
    fn dump(&self) -> (String, String) {
        let end = self.group.last_eval_time() / 1000 + 1;
        let request = SelectRequest {
            tenant: TenantId::anonymous(),
            matchers: Matcher::new(METRIC_NAME, MatchOp::NotEqual, "").into_iter().collect(),
            range: TimeRange::closed(self.group.start, self.group.start + end * 1000),
            budget: QueryBudget::unlimited(),
        };
        let data = text::series(&self.data, &request).unwrap_or_else(|failure| failure.to_string());
        (golang::format_go_duration(end.saturating_mul(1_000_000_000)), data)
    }

    fn push(&mut self, labels: &Labels, at: i64, value: &SampleValue) {
        match value {
            SampleValue::Float(value) => {
                self.newest.remove(labels);
                self.data.push(labels, at, *value);
            }
            SampleValue::Histogram(histogram) => {
                // As if they had been stored.
                let reset_hint = histogram.hint_after(self.newest.get(labels).map(|newest| &**newest));
                let histogram = Arc::new(Histogram { reset_hint, ..(**histogram).clone() });
                self.newest.insert(labels.clone(), Arc::clone(&histogram));
                self.data.push_histogram(labels, at, histogram);
            }
        }
    }

    fn load_until(&mut self, time: i64) {
        while let Some(sample) = self.waiting.pop_if(|sample| sample.at <= time) {
            self.push(&sample.labels, sample.at, &sample.value);
        }
    }

    fn run(&mut self) -> Vec<String> {
        let (start, every) = (self.group.start, self.tests.interval);
        let mut alerts: Vec<&AlertTest> = self.group.alerts.iter().collect();
        if let Some(test) = alerts.iter().find(|test| test.name.is_empty()) {
            let place = if self.group.name.is_empty() {
                String::new()
            } else {
                format!(" (in TestGroup {})", self.group.name)
            };
            let at = format_duration(test.at);
            return vec![format!(
                "an item under alert_rule_test misses required attribute alertname at eval_time {at}{place}"
            )];
        }
        alerts.sort_by_key(|test| test.at);
        let last = self.group.last_eval_time();
        let mut alerts = alerts.into_iter().peekable();
        let mut at = 0;
        while at <= last {
            let before = self.errors.len();
            self.evaluate(start + at);
            if self.errors.len() > before {
                return std::mem::take(&mut self.errors);
            }
            while let Some(test) = alerts.next_if(|test| test.at < at + every) {
                self.check_alerts(test);
            }
            at += every;
        }
        let tests = &self.group.exprs;
        for test in tests {
            self.load_until(start + test.at);
            self.check_expr(test, start + test.at);
        }
        std::mem::take(&mut self.errors)
    }

    /// Evaluates all groups.
    fn evaluate(&mut self, time: i64) {
        self.load_until(time);
        for index in 0..self.groups.len() {
            for rule in 0..self.groups[index].rules.len() {
                if let Err(error) = self.evaluate_rule(index, rule, time) {
                    let name = &self.groups[index].rules[rule].name;
                    let time = golang::format_go_duration(time.saturating_mul(1_000_000));
                    self.errors.push(format!("    rule: {name}, time: {time}, err: {error}"));
                }
            }
        }
    }

    fn evaluate_rule(&mut self, group: usize, rule: usize, time: i64) -> Result<(), String> {
        let every = self.tests.interval;
        let spec = &self.groups[group];
        let result =
            self.engine.instant(&self.data, &spec.rules[rule].expr, time - spec.query_offset, every)?;
        let moment = EvaluationTime { slot: time, resend_delay: 0, coverage: None };
        let mut answers = TemplateQueryResults::new();
        let outcome = loop {
            let state = &self.states[group].rules[rule];
            match step(spec, &spec.rules[rule], state, moment, &result, &self.around, &answers) {
                Step::Done(outcome) => break outcome,
                Step::Asks(queries) => {
                    for query in queries {
                        let answer = self.engine.instant(&self.data, &query, time, every);
                        answers.insert(query, answer);
                    }
                }
            }
        };
        let state = &mut self.states[group].rules[rule];
        *state = outcome.state;
        if let Some(error) = outcome.error {
            return Err(error);
        }
        state.series = Arc::new(outcome.samples.iter().map(|(labels, _)| labels.clone()).collect());
        for (labels, value) in &outcome.samples {
            self.push(labels, outcome.timestamp, value);
        }
        for labels in &outcome.ended {
            self.push(labels, outcome.timestamp, &SampleValue::Float(stale_nan()));
        }
        Ok(())
    }

    fn check_alerts(&mut self, test: &AlertTest) {
        let rules = self
            .groups
            .iter()
            .zip(&self.states)
            .flat_map(|(group, state)| group.rules.iter().zip(&state.rules));
        let mut got: Vec<(Labels, Labels)> = rules
            .filter(|(rule, _)| rule.is_alerting() && rule.name == test.name)
            .flat_map(|(_, state)| &state.alerts)
            .filter(|(_, alert)| alert.state == AlertState::Firing)
            .map(|(labels, alert)| (labels.clone(), alert.annotations.clone()))
            .collect();
        let expected = |(labels, annotations): &(BTreeMap<String, String>, BTreeMap<String, String>)| {
            let mut labels = labels.clone();
            labels.insert("alertname".into(), test.name.clone());
            // Names of mappings are unique; an empty one was no label.
            (
                Labels::from_pairs(&labels).unwrap_or_default(),
                Labels::from_pairs(annotations).unwrap_or_default(),
            )
        };
        let mut wanted: Vec<(Labels, Labels)> = test.expected.iter().map(expected).collect();
        got.sort();
        wanted.sort();
        if got != wanted {
            let name = if self.group.name.is_empty() {
                String::new()
            } else {
                format!("    name: {},\n", self.group.name)
            };
            let what = match self.diff {
                true => format!("diff: {}", text::difference(&wanted, &got)),
                false => format!("exp:{}, \n        got:{}", text::alerts(&wanted), text::alerts(&got)),
            };
            let at = format_duration(test.at);
            self.errors.push(format!("{name}    alertname: {}, time: {at}, \n        {what}", test.name));
        }
    }

    fn check_expr(&mut self, test: &ExprTest, time: i64) {
        let at = format!("    expr: {}, time: {}", golang::quote(&test.expr), format_duration(test.at));
        let got = match self.engine.instant(&self.data, &test.expr, time, self.tests.interval) {
            Ok(got) => got,
            Err(error) => return self.errors.push(format!("{at}, err: {error}")),
        };
        let wanted: Result<Vec<Sample>, String> =
            test.expected.iter().map(|sample| self.expected(sample)).collect();
        let mut wanted = match wanted {
            Ok(wanted) => wanted,
            Err(error) => return self.errors.push(format!("{at}, err: {error}")),
        };
        let mut got = got;
        got.sort_by(|a, b| a.labels.cmp(&b.labels));
        wanted.sort_by(|a, b| a.labels.cmp(&b.labels));
        let fuzzy = self.tests.fuzzy;
        let same = got.len() == wanted.len()
            && got.iter().zip(&wanted).all(|(a, b)| a.labels == b.labels && equal(&a.value, &b.value, fuzzy));
        if !same {
            let (wanted, got) = (text::samples(&wanted), text::samples(&got));
            self.errors.push(format!("{at},\n        exp: {wanted}\n        got: {got}"));
        }
    }

    fn expected(&self, sample: &ExpectedSample) -> Result<Sample, String> {
        let named = |error: String| format!("labels {}: {error}", golang::quote(&sample.labels));
        let labels = match sample.labels.trim() {
            "" | "{}" => Labels::empty(),
            text => parse_metric(text, self.options).map_err(|error| named(error.to_string()))?,
        };
        if sample.histogram.is_empty() {
            return Ok(Sample { labels, value: SampleValue::Float(sample.value) });
        }
        let described = parse_series(&format!("{{}} {}", sample.histogram), self.options)
            .map_err(|e| named(e.to_string()))?;
        match described.items.as_slice() {
            [item] if item.count == 1 => match &item.first {
                SeriesValue::Histogram { histogram, .. } => {
                    Ok(Sample { labels, value: SampleValue::Histogram((**histogram).clone().into()) })
                }
                _ => Err(named("expected histogram, got a float".into())),
            },
            items => Err(named(format!(
                "expected 1 value, got {}",
                items.iter().map(|item| item.count).sum::<u64>()
            ))),
        }
    }
}

/// Whether two values are the same; with `fuzzy` up to the last bit of a float.
fn equal(a: &SampleValue, b: &SampleValue, fuzzy: bool) -> bool {
    match (a, b) {
        (SampleValue::Float(a), SampleValue::Float(b)) => {
            a == b
                || a.is_nan() && b.is_nan() && is_stale(*a) == is_stale(*b)
                || fuzzy && (a.next_up() == *b || a.next_down() == *b)
        }
        (SampleValue::Histogram(a), SampleValue::Histogram(b)) => {
            histogram_literal(a) == histogram_literal(b)
        }
        _ => false,
    }
}

/// Names in `names` that come twice.
pub(crate) fn repeated(names: &[String]) -> Option<&String> {
    let mut seen = BTreeSet::new();
    names.iter().find(|name| !seen.insert(*name))
}

#[cfg(test)]
pub(crate) mod tests;
