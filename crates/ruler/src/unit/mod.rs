//! Runs rule unit tests in promtool's format: loads the input series, evaluates the rules step by
//! step, and compares alerts and values.

mod file;
mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use model::seam::fake::MemorySource;
use model::seam::{Clock, QueryBudget, SelectRequest};
use model::time::format_duration;
use model::{
    Histogram, Labels, METRIC_NAME, MatchOp, Matcher, TenantId, TimeRange, is_stale, stale_nan,
};
use promql::series::SeriesValue;
use promql::{ParseOptions, parse_metric, parse_series_description};

pub use file::{
    AlertTest, ExpectedSample, ExprTest, TestFile, TestGroup, parse_rule_unit_test_file,
};
use text::histogram_literal;

use crate::evaluation::{AlertState, EvaluationTime, Step, evaluate_rule};
use crate::restore::GroupState;
use crate::rule::{Defaults, Group};
use crate::sample::{Sample, SampleValue};
use crate::scope::RuleScope;
use crate::templates::{TemplateEnvironment, TemplateQueryResults};

/// Evaluates expressions over series in memory.
pub trait Engine {
    /// Evaluates `expr` at `time` (ms). A scalar is returned as one sample without labels.
    /// `interval` (ms) is the default step of subqueries. The error is a human-readable message.
    fn evaluate_instant(
        &self,
        data: &MemorySource,
        expr: &str,
        time: i64,
        interval: i64,
    ) -> Result<Vec<Sample>, String>;

    /// Returns the sum of two native histograms, or `a - b` if `subtract` is set.
    fn combine_histograms(
        &self,
        a: &Histogram,
        b: &Histogram,
        subtract: bool,
    ) -> Result<Histogram, String>;
}

/// The result of a test group: its name or number, and its failure messages.
pub type TestGroupResult = (String, Vec<String>);

/// A clock for timing tests, and a callback that receives debug lines.
pub type DebugOutput<'a> = (&'a dyn Clock, &'a dyn Fn(String));

/// Options that select the tests to run and control how their results are reported.
#[derive(Clone, Copy)]
pub struct TestOptions<'a> {
    /// A predicate that selects the test groups to run by name.
    pub selected: &'a dyn Fn(&str) -> bool,
    /// Whether unknown fields in rule files are ignored.
    pub lenient: bool,
    /// Whether mismatched alerts are shown as a coloured diff.
    pub diff: bool,
    /// The destination of debug output, or `None` to disable it.
    pub debug: Option<DebugOutput<'a>>,
}

/// Runs the tests of a test file. `read` returns the text of a rule file.
pub fn run_rule_unit_tests(
    tests: &TestFile,
    files: &[(PathBuf, RuleScope)],
    read: &dyn Fn(&PathBuf) -> Result<String, String>,
    test_options: TestOptions<'_>,
    engine: &dyn Engine,
    options: &ParseOptions,
) -> Vec<TestGroupResult> {
    let mut results = Vec::new();
    for (index, group) in tests
        .groups
        .iter()
        .enumerate()
        .filter(|(_, group)| (test_options.selected)(&group.name))
    {
        let name = if group.name.is_empty() {
            format!("unnamed#{index}")
        } else {
            group.name.clone()
        };
        let interval = if group.interval > 0 {
            group.interval
        } else {
            tests.interval
        };
        let defaults = Defaults {
            interval,
            query_offset: 0,
        };

        let mut groups = Vec::new();
        for (path, scope) in files {
            let file = path.to_string_lossy();
            let with_file_name = |errors: Vec<String>| {
                errors
                    .into_iter()
                    .map(|e| format!("{file}: {e}"))
                    .collect::<Vec<_>>()
            };
            let parsed = read(path)
                .map_err(|e| vec![e])
                .and_then(|text| crate::parse_rule_file(&text, test_options.lenient, options));
            match parsed.map_err(with_file_name).and_then(|rules| {
                Group::from_rule_file(&file, &rules, defaults, options).map_err(|e| vec![e])
            }) {
                Ok(loaded) if *scope == RuleScope::Local => groups.extend(loaded),
                Ok(loaded) => groups.extend(
                    loaded
                        .into_iter()
                        .map(Group::into_global_group_for_unit_tests),
                ),
                Err(load_errors) => {
                    results.push((name, load_errors));
                    return results;
                }
            }
        }

        // Sort the rule groups by their position in `group_eval_order`. Groups that it does not
        // list get position 0.
        groups.sort_by_key(|group| {
            tests
                .order
                .iter()
                .position(|name| *name == group.name)
                .unwrap_or(0)
        });

        let log_debug = |text: String| {
            if let Some((_, print)) = test_options.debug {
                print(text);
            }
        };
        let now = || {
            test_options
                .debug
                .map(|(clock, _)| clock.monotonic_time())
                .unwrap_or_default()
        };
        let started = now();
        log_debug(format!("Starting test {name}"));

        let errors = match TestRunner::new(tests, group, interval, groups, engine, options) {
            Ok(mut runner) => {
                runner.diff = test_options.diff;
                let errors = runner.run_test_group();
                if test_options.debug.is_some() {
                    let (time, data) = runner.dump_series();
                    log_debug(format!(
                        "Dump of all data (input_series and rules) at {time}:\n{data}"
                    ));
                }
                errors
            }
            Err(error) => vec![error],
        };

        let elapsed_ns =
            i64::try_from(now().saturating_sub(started).as_nanos()).unwrap_or(i64::MAX);
        log_debug(format!(
            "Test {name} finished, took {}",
            golang::format_go_duration(elapsed_ns)
        ));
        results.push((name, errors));
    }
    results
}

impl TestGroup {
    /// Returns the time of the last assertion, in ms since the start of the test.
    fn last_eval_time(&self) -> i64 {
        self.alerts
            .iter()
            .map(|test| test.eval_time)
            .chain(self.exprs.iter().map(|test| test.eval_time))
            .max()
            .unwrap_or(0)
    }
}

/// A sample of an input series that has not been added to the test's storage yet.
struct PendingSample {
    labels: Labels,
    timestamp: i64,
    value: SampleValue,
}

/// The state of one running test group.
struct TestRunner<'a> {
    tests: &'a TestFile,
    group: &'a TestGroup,
    groups: Vec<Group>,
    states: Vec<GroupState>,
    engine: &'a dyn Engine,
    options: &'a ParseOptions,
    data: MemorySource,
    /// The newest histogram of each series, for computing counter reset hints. A float sample
    /// removes the entry.
    last_histograms: BTreeMap<Labels, Arc<Histogram>>,
    /// The input samples that are not loaded yet, latest first.
    pending_samples: Vec<PendingSample>,
    template_env: TemplateEnvironment,
    errors: Vec<String>,
    diff: bool,
}

impl<'a> TestRunner<'a> {
    fn new(
        tests: &'a TestFile,
        group: &'a TestGroup,
        interval: i64,
        groups: Vec<Group>,
        engine: &'a dyn Engine,
        options: &'a ParseOptions,
    ) -> Result<Self, String> {
        let mut pending_samples = Vec::new();
        // Expand only the input samples up to the last assertion; later ones are never loaded.
        let needed_samples = (group.last_eval_time() / interval.max(1)).unsigned_abs() + 1;

        for (series, values) in &group.series {
            let text = format!("{series} {values}");
            let parsed = parse_series_description(&text, options)
                .map_err(|error| format!("{text}: {error}"))?;
            let mut combine = |a: &Histogram, b: &Histogram, subtract: bool| {
                engine.combine_histograms(a, b, subtract)
            };
            for (index, value) in parsed
                .expand_series_notation_with_limit(needed_samples, &mut combine)
                .map_err(|error| format!("{series}: {error}"))?
                .into_iter()
                .enumerate()
            {
                let value = match value {
                    SeriesValue::Omitted => continue,
                    SeriesValue::Float(value) => SampleValue::Float(value),
                    SeriesValue::Histogram { histogram, .. } => {
                        SampleValue::Histogram((*histogram).into())
                    }
                };
                let timestamp = group.start + index as i64 * interval;
                pending_samples.push(PendingSample {
                    labels: parsed.labels.clone(),
                    timestamp,
                    value,
                });
            }
        }
        pending_samples.sort_by_key(|sample| std::cmp::Reverse(sample.timestamp));

        Ok(Self {
            tests,
            group,
            // Mark the alert state as already restored, so that `ALERTS` is written from the first
            // evaluation.
            states: groups
                .iter()
                .map(|group| GroupState::new(group, true))
                .collect(),
            groups,
            engine,
            options,
            data: MemorySource::new(),
            last_histograms: BTreeMap::new(),
            pending_samples,
            template_env: TemplateEnvironment {
                external_url: group.external_url.clone(),
                external_labels: group.external_labels.clone(),
            },
            errors: Vec::new(),
            diff: false,
        })
    }

    /// Returns the formatted end time of the test, just after its last assertion, and a dump of all
    /// series up to that time.
    fn dump_series(&self) -> (String, String) {
        let end = self.group.last_eval_time() / 1000 + 1;
        let request = SelectRequest {
            tenant: TenantId::anonymous(),
            matchers: Matcher::new(METRIC_NAME, MatchOp::NotEqual, "")
                .into_iter()
                .collect(),
            range: TimeRange::from_inclusive_bounds(
                self.group.start,
                self.group.start + end * 1000,
            ),
            budget: QueryBudget::unlimited(),
        };
        let data =
            text::format_series(&self.data, &request).unwrap_or_else(|failure| failure.to_string());
        (
            golang::format_go_duration(end.saturating_mul(1_000_000_000)),
            data,
        )
    }

    fn append_sample(&mut self, labels: &Labels, timestamp: i64, value: &SampleValue) {
        match value {
            SampleValue::Float(value) => {
                self.last_histograms.remove(labels);
                self.data.push(labels, timestamp, *value);
            }
            SampleValue::Histogram(histogram) => {
                // Set the counter reset hint as storage would.
                let reset_hint = histogram.derive_counter_reset_hint(
                    self.last_histograms.get(labels).map(|newest| &**newest),
                );
                let histogram = Arc::new(Histogram {
                    reset_hint,
                    ..(**histogram).clone()
                });
                self.last_histograms
                    .insert(labels.clone(), Arc::clone(&histogram));
                self.data.push_histogram(labels, timestamp, histogram);
            }
        }
    }

    fn load_samples_until(&mut self, time: i64) {
        while let Some(sample) = self
            .pending_samples
            .pop_if(|sample| sample.timestamp <= time)
        {
            self.append_sample(&sample.labels, sample.timestamp, &sample.value);
        }
    }

    fn run_test_group(&mut self) -> Vec<String> {
        let start = self.group.start;
        let interval = self.tests.interval;
        let mut alerts: Vec<&AlertTest> = self.group.alerts.iter().collect();
        if let Some(test) = alerts.iter().find(|test| test.name.is_empty()) {
            let location = if self.group.name.is_empty() {
                String::new()
            } else {
                format!(" (in TestGroup {})", self.group.name)
            };
            let at = format_duration(test.eval_time);
            return vec![format!(
                "an item under alert_rule_test misses required attribute alertname at eval_time {at}{location}"
            )];
        }

        alerts.sort_by_key(|test| test.eval_time);
        let last_eval_time = self.group.last_eval_time();
        let mut alerts = alerts.into_iter().peekable();
        let mut offset = 0;
        while offset <= last_eval_time {
            let error_count = self.errors.len();
            self.evaluate_groups(start + offset);
            if self.errors.len() > error_count {
                return std::mem::take(&mut self.errors);
            }
            while let Some(test) = alerts.next_if(|test| test.eval_time < offset + interval) {
                self.check_alerts(test);
            }
            offset += interval;
        }

        let tests = &self.group.exprs;
        for test in tests {
            self.load_samples_until(start + test.eval_time);
            self.check_expr_result(test, start + test.eval_time);
        }
        std::mem::take(&mut self.errors)
    }

    /// Evaluates all rule groups at `time`, and collects their errors.
    fn evaluate_groups(&mut self, time: i64) {
        self.load_samples_until(time);
        for index in 0..self.groups.len() {
            for rule in 0..self.groups[index].rules.len() {
                if let Err(error) = self.evaluate_and_store_rule(index, rule, time) {
                    let name = &self.groups[index].rules[rule].name;
                    let time = golang::format_go_duration(time.saturating_mul(1_000_000));
                    self.errors
                        .push(format!("    rule: {name}, time: {time}, err: {error}"));
                }
            }
        }
    }

    fn evaluate_and_store_rule(
        &mut self,
        group: usize,
        rule: usize,
        time: i64,
    ) -> Result<(), String> {
        let interval = self.tests.interval;
        let spec = &self.groups[group];
        let result = self.engine.evaluate_instant(
            &self.data,
            &spec.rules[rule].expr,
            time - spec.query_offset,
            interval,
        )?;

        let timing = EvaluationTime {
            eval_time: time,
            resend_delay: 0,
            coverage: None,
            hold: None,
        };
        let mut template_results = TemplateQueryResults::new();
        let outcome = loop {
            let state = &self.states[group].rules[rule];
            match evaluate_rule(
                spec,
                &spec.rules[rule],
                state,
                timing,
                &result,
                &self.template_env,
                &template_results,
            ) {
                Step::Done(outcome) => break outcome,
                Step::NeedsQueries(queries) => {
                    for query in queries {
                        let query_result = self
                            .engine
                            .evaluate_instant(&self.data, &query, time, interval);
                        template_results.insert(query, query_result);
                    }
                }
            }
        };

        let state = &mut self.states[group].rules[rule];
        *state = outcome.state;
        if let Some(error) = outcome.error {
            return Err(error);
        }

        state.series = Arc::new(
            outcome
                .samples
                .iter()
                .map(|(labels, _)| labels.clone())
                .collect(),
        );
        for (labels, value) in &outcome.samples {
            self.append_sample(labels, outcome.timestamp, value);
        }
        for labels in &outcome.stale_series {
            self.append_sample(labels, outcome.timestamp, &SampleValue::Float(stale_nan()));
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

        let to_label_sets =
            |(labels, annotations): &(BTreeMap<String, String>, BTreeMap<String, String>)| {
                let mut labels = labels.clone();
                labels.insert("alertname".into(), test.name.clone());
                // Building the label sets cannot fail on duplicates, since mapping keys are unique. It
                // fails for an empty label name, which is invalid.
                (
                    Labels::from_pairs(&labels).unwrap_or_default(),
                    Labels::from_pairs(annotations).unwrap_or_default(),
                )
            };
        let mut expected: Vec<(Labels, Labels)> = test.expected.iter().map(to_label_sets).collect();

        got.sort();
        expected.sort();
        if got != expected {
            let name = if self.group.name.is_empty() {
                String::new()
            } else {
                format!("    name: {},\n", self.group.name)
            };
            let details = match self.diff {
                true => format!("diff: {}", text::format_alert_diff(&expected, &got)),
                false => format!(
                    "exp:{}, \n        got:{}",
                    text::format_alerts(&expected),
                    text::format_alerts(&got)
                ),
            };
            let at = format_duration(test.eval_time);
            self.errors.push(format!(
                "{name}    alertname: {}, time: {at}, \n        {details}",
                test.name
            ));
        }
    }

    fn check_expr_result(&mut self, test: &ExprTest, time: i64) {
        let prefix = format!(
            "    expr: {}, time: {}",
            golang::quote_go_string(&test.expr),
            format_duration(test.eval_time)
        );
        let got =
            match self
                .engine
                .evaluate_instant(&self.data, &test.expr, time, self.tests.interval)
            {
                Ok(got) => got,
                Err(error) => return self.errors.push(format!("{prefix}, err: {error}")),
            };

        let expected: Result<Vec<Sample>, String> = test
            .expected
            .iter()
            .map(|sample| self.parse_expected_sample(sample))
            .collect();
        let mut expected = match expected {
            Ok(expected) => expected,
            Err(error) => return self.errors.push(format!("{prefix}, err: {error}")),
        };
        let mut got = got;

        got.sort_by(|a, b| a.labels.cmp(&b.labels));
        expected.sort_by(|a, b| a.labels.cmp(&b.labels));
        let fuzzy = self.tests.fuzzy;
        let is_equal = got.len() == expected.len()
            && got.iter().zip(&expected).all(|(a, b)| {
                a.labels == b.labels && are_sample_values_equal(&a.value, &b.value, fuzzy)
            });
        if !is_equal {
            let expected = text::format_samples(&expected);
            let got = text::format_samples(&got);
            self.errors.push(format!(
                "{prefix},\n        exp: {expected}\n        got: {got}"
            ));
        }
    }

    fn parse_expected_sample(&self, sample: &ExpectedSample) -> Result<Sample, String> {
        let with_labels = |error: String| {
            format!(
                "labels {}: {error}",
                golang::quote_go_string(&sample.labels)
            )
        };
        let labels = match sample.labels.trim() {
            "" | "{}" => Labels::empty(),
            text => {
                parse_metric(text, self.options).map_err(|error| with_labels(error.to_string()))?
            }
        };
        if sample.histogram.is_empty() {
            return Ok(Sample {
                labels,
                value: SampleValue::Float(sample.value),
            });
        }

        let parsed = parse_series_description(&format!("{{}} {}", sample.histogram), self.options)
            .map_err(|e| with_labels(e.to_string()))?;
        match parsed.items.as_slice() {
            [item] if item.count == 1 => match &item.first {
                SeriesValue::Histogram { histogram, .. } => Ok(Sample {
                    labels,
                    value: SampleValue::Histogram((**histogram).clone().into()),
                }),
                _ => Err(with_labels("expected histogram, got a float".into())),
            },
            items => Err(with_labels(format!(
                "expected 1 value, got {}",
                items.iter().map(|item| item.count).sum::<u64>()
            ))),
        }
    }
}

/// Returns whether two values are equal. With `fuzzy`, floats may differ in the last bit.
fn are_sample_values_equal(a: &SampleValue, b: &SampleValue, fuzzy: bool) -> bool {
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

/// Returns the first name that occurs twice in `names`.
pub(crate) fn first_duplicate_name(names: &[String]) -> Option<&String> {
    let mut seen = BTreeSet::new();
    names.iter().find(|name| !seen.insert(*name))
}

#[cfg(test)]
pub(crate) mod tests;
