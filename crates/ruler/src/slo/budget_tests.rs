//! Evaluates SLOs over in-memory samples, and tests the budget against the true counts, the
//! backfill, and the alerts.

mod missing_data;
mod preview;

use std::collections::BTreeMap;
use std::sync::Arc;

use engine::{EvalContext, Series, Value};
use futures::executor::block_on;
use model::seam::fake::MemorySource;
use model::seam::{BoxFuture, QueryBudget};
use model::{Failure, Histogram, Labels, Matcher, StepGrid, TenantId, TimeRange, stale_nan};
use parking_lot::Mutex;
use promql::ParseOptions;
use serde_json::{Value as Json, json};
use testkit::Random;

use super::recompute::{Change, Store, Update};
use super::rules::{ABSENT, ERRORS, EVENTS, REVISION, SELECTOR_SERIES};
use super::{DAY, HOUR, MINUTE, SloPeriod, parse_slos};
use crate::{
    AlertState, Defaults, EvaluationTime, Group, RuleScope, RuleState, SampleValue, Step,
    TemplateEnvironment, TemplateQueryResults, evaluate_rule,
};

const START: i64 = 20_000 * DAY;
const SCRAPE_INTERVAL: i64 = 30_000;
const FAILED: &str = r#"sum(rate(requests{code="500"}[W]))"#;
const TOTAL: &str = "sum(rate(requests[W]))";
const ALL_MINUS_GOOD: &str = r#"sum(rate(requests[W])) - sum(rate(requests{code="200"}[W]))"#;
const REMAINING: &str = "slo:period_error_budget_remaining:ratio";

fn parse_labels(text: &str) -> Labels {
    promql::parse_metric(text, &ParseOptions::default()).unwrap()
}

/// Builds the rule group of an SLO with an objective of 99 % over a week.
fn build_slo_rule_group(sli: &Json) -> Group {
    build_slo_rule_group_with_alerting(
        sli,
        &json!({"name": "Burn", "page_alert": {"labels": {"severity": "page"}}}),
    )
}

fn build_slo_rule_group_with_alerting(sli: &Json, alerting: &Json) -> Group {
    let slo =
        json!({"name": "slo", "objective": 99, "period": "7d", "sli": sli, "alerting": alerting});
    let file = json!({"version": "prometheus/v1", "service": "shop", "labels": {"team": "a"}, "slos": [slo]});
    let options = ParseOptions::default();
    let slos = parse_slos(
        &file.to_string().replace("[W", "[{{.window}}"),
        SloPeriod::default(),
        &options,
    )
    .unwrap();
    slos[0]
        .to_rule_group(
            "f",
            RuleScope::Local,
            Defaults {
                interval: MINUTE,
                query_offset: 0,
            },
            &options,
        )
        .unwrap()
}

fn build_event_based_slo_rule_group(errors: &str, total: &str) -> Group {
    build_slo_rule_group(&json!({"events": {"error_query": errors, "total_query": total}}))
}

#[derive(Default)]
struct MemoryStore {
    series: Mutex<BTreeMap<Labels, BTreeMap<i64, SampleValue>>>,
    has_selective_retention: bool,
}

impl MemoryStore {
    fn insert_sample(&self, labels: &Labels, time: i64, value: SampleValue) {
        self.series
            .lock()
            .entry(labels.clone())
            .or_default()
            .entry(time)
            .or_insert(value);
    }

    /// Writes a counter that is scraped in the given minutes after [`START`].
    fn scrape_counter(&self, series: &str, minutes: std::ops::Range<i64>, per_scrape: f64) {
        let series = parse_labels(series);
        for scrape in minutes.start * 2..minutes.end * 2 {
            self.insert_sample(
                &series,
                START + scrape * SCRAPE_INTERVAL,
                SampleValue::Float(scrape as f64 * per_scrape),
            );
        }
    }

    /// Deletes the samples older than `before`, either of a whole metric or of one series.
    fn expire_samples(&self, metric: &str, before: i64) {
        let exact_labels = parse_labels(metric);
        let mut series = self.series.lock();
        for (_, samples) in series
            .iter_mut()
            .filter(|(labels, _)| labels.metric_name() == metric || **labels == exact_labels)
        {
            samples.retain(|time, _| *time >= before);
        }
    }

    fn run_query(&self, expr: &str, grid: StepGrid, is_instant: bool) -> Value {
        let tree = promql::parse(expr, &ParseOptions::default()).unwrap();
        let mut source = MemorySource::new();
        let series = self.series.lock();
        for (labels, samples) in series
            .iter()
            .filter(|(labels, _)| expr.contains(labels.metric_name()))
        {
            for (time, value) in samples.range(..=grid.last_step_time()) {
                match value {
                    SampleValue::Float(value) => source.push(labels, *time, *value),
                    SampleValue::Histogram(value) => {
                        source.push_histogram(labels, *time, Arc::clone(value))
                    }
                }
            }
        }

        let context = EvalContext::for_range_query(
            TenantId::anonymous(),
            grid.last_step_time(),
            QueryBudget::unlimited(),
        );
        engine::evaluate_promql_query(
            &tree,
            grid,
            &source,
            &EvalContext {
                is_instant,
                ..context
            },
        )
        .unwrap()
        .value
    }

    fn instant_query(&self, expr: &str, time: i64) -> Vec<crate::Sample> {
        crate::to_instant_vector(self.run_query(expr, StepGrid::for_instant_query(time), true))
            .unwrap()
    }

    fn query_first_value(&self, expr: &str, time: i64) -> Option<f64> {
        self.instant_query(expr, time)
            .first()
            .map(|sample| sample.value.float_or_zero())
    }

    /// Evaluates the rules whose name passes `selected`. Returns the annotations of the firing
    /// alerts, keyed by name, severity and job.
    fn evaluate_rules(
        &self,
        group: &Group,
        states: &mut Vec<RuleState>,
        time: i64,
        selected: impl Fn(&str) -> bool,
    ) -> BTreeMap<String, Labels> {
        states.resize(
            group.rules.len(),
            RuleState {
                restored: true,
                ..RuleState::default()
            },
        );
        let template_env = TemplateEnvironment {
            external_url: "http://isobar".into(),
            ..Default::default()
        };

        for (rule, state) in group
            .rules
            .iter()
            .zip(&mut *states)
            .filter(|(rule, _)| selected(&rule.name))
        {
            let result = self.instant_query(&rule.expr, time);
            let timing = EvaluationTime {
                eval_time: time,
                resend_delay: 0,
                coverage: None,
                hold: None,
            };
            let mut template_results = TemplateQueryResults::new();
            let outcome = loop {
                match evaluate_rule(
                    group,
                    rule,
                    state,
                    timing,
                    &result,
                    &template_env,
                    &template_results,
                ) {
                    Step::Done(outcome) => break outcome,
                    Step::NeedsQueries(queries) => {
                        template_results.extend(
                            queries
                                .iter()
                                .map(|query| (query.clone(), Ok(self.instant_query(query, time)))),
                        );
                    }
                }
            };
            assert_eq!(outcome.error, None, "{}", rule.name);

            *state = outcome.state;
            state.series = Arc::new(
                outcome
                    .samples
                    .iter()
                    .map(|(labels, _)| labels.clone())
                    .collect(),
            );
            outcome
                .samples
                .into_iter()
                .for_each(|(labels, value)| self.insert_sample(&labels, time, value));
            outcome.stale_series.iter().for_each(|labels| {
                self.insert_sample(labels, time, SampleValue::Float(stale_nan()))
            });
        }

        let alerts = states.iter().flat_map(|state| &state.alerts);
        let firing = alerts.filter(|(_, alert)| alert.state == AlertState::Firing);
        let key = |labels: &Labels| {
            let values = ["alertname", "sloth_severity", "job"]
                .into_iter()
                .filter_map(|name| labels.get(name));
            values.collect::<Vec<_>>().join(" ")
        };
        firing
            .map(|(labels, alert)| (key(labels), alert.annotations.clone()))
            .collect()
    }

    /// Evaluates the rules that record an SLO's event and error counts, at the given minutes after
    /// [`START`].
    fn evaluate_slo_count_rules(&self, group: &Group, minutes: impl Iterator<Item = i64>) {
        let mut states = Vec::new();
        for minute in minutes {
            self.evaluate_rules(group, &mut states, START + minute * MINUTE, |name| {
                [EVENTS, ERRORS, REVISION, SELECTOR_SERIES].contains(&name)
            });
        }
    }

    /// Backfills the SLO's event and error counts up to `end`, in several ranges. Returns the
    /// number of samples written.
    fn backfill_slo_event_counts(&self, group: &Group, end: i64) -> usize {
        self.backfill_slo_counts_with_update_mode(Update::EXACT_COUNTS, group, end)
    }

    fn backfill_slo_counts_with_update_mode(
        &self,
        update: Update<'_>,
        group: &Group,
        mut end: i64,
    ) -> usize {
        let history = group.slo.as_ref().unwrap();
        let start = block_on(history.earliest_time_with_complete_slo_inputs(
            self,
            TimeRange {
                after: START - HOUR,
                until: end,
            },
        ))
        .unwrap();
        let length = (end - start) / MINUTE / 3 * MINUTE;

        let mut samples = 0;
        while end > start {
            let grid = StepGrid::for_range_query(start.max(end - length), end, MINUTE);
            let updated = block_on(history.backfill_slo_series(self, group, update, grid)).unwrap();
            samples += updated.samples;
            end = if updated.errors_lost_until.is_some() {
                start
            } else {
                grid.start
            };
        }
        samples
    }

    fn error_ratio(&self, group: &Group, window: &str, minute: i64) -> Option<f64> {
        let rule = group
            .rules
            .iter()
            .find(|rule| rule.name.ends_with(&format!("ratio_rate{window}")))
            .unwrap();
        self.query_first_value(&rule.expr, START + minute * MINUTE)
            .map(|ratio| (ratio * 1e6).round() / 1e6)
    }

    fn remaining_budget(&self, group: &Group, time: i64) -> Option<f64> {
        let snapshot = self.series.lock().clone();
        self.evaluate_rules(group, &mut Vec::new(), time, |name| {
            name.ends_with("rate1w") || name == REMAINING
        });
        let remaining = self.query_first_value(REMAINING, time);
        *self.series.lock() = snapshot;
        remaining
    }

    #[track_caller]
    fn assert_error_ratio(&self, group: &Group, time: i64, ratio: f64, case: &str) {
        let actual = self
            .remaining_budget(group, time)
            .map(|remaining| (1.0 - remaining) * 0.01);
        assert!(
            actual.is_some_and(|actual| (actual - ratio).abs() < 1e-9),
            "{case}: {actual:?} instead of {ratio}"
        );
    }
}

impl Store for MemoryStore {
    fn query_range_in_slo_scope<'a>(
        &'a self,
        expr: &'a str,
        grid: StepGrid,
    ) -> BoxFuture<'a, Result<Vec<Series>, Failure>> {
        let Value::Matrix(series) = self.run_query(expr, grid, false) else {
            panic!("{expr}")
        };
        Box::pin(async { Ok(series) })
    }

    fn query_local_cluster<'a>(
        &'a self,
        expr: &'a str,
        grid: StepGrid,
    ) -> BoxFuture<'a, Result<Vec<Series>, Failure>> {
        self.query_range_in_slo_scope(expr, grid)
    }

    fn may_have_samples(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        let found = self.series.lock().iter().any(|(labels, samples)| {
            let matches =
                |matcher: &Matcher| matcher.matches(labels.get(matcher.name()).unwrap_or_default());
            selectors
                .iter()
                .any(|matchers| matchers.iter().all(matches))
                && samples.keys().any(|time| range.contains(*time))
        });
        Box::pin(async move { Ok(found) })
    }

    fn has_selective_retention(&self) -> bool {
        self.has_selective_retention
    }

    fn write_backfilled_samples(&self, change: Change) -> BoxFuture<'_, Result<(), Failure>> {
        for (labels, samples) in change.series {
            if let (Some(range), Some(stored)) =
                (change.replaced, self.series.lock().get_mut(&labels))
            {
                stored.retain(|time, _| !range.contains(*time));
            }
            samples.iter().for_each(|sample| {
                self.insert_sample(&labels, sample.timestamp, SampleValue::Float(sample.value))
            });
        }
        Box::pin(async { Ok(()) })
    }
}

/// The number of minutes with traffic in [`write_simulated_request_counters`]. The service is idle
/// afterwards, so that every event is fully counted.
const BUSY_MINUTES: i64 = 200;
const ALL_MINUTES: i64 = BUSY_MINUTES + 10;

/// Writes the counters of two instances with idle times, restarts and gaps of up to `max_gap`
/// minutes. Returns their true error ratio.
fn write_simulated_request_counters(
    store: &MemoryStore,
    random: &mut Random,
    max_gap: i64,
    is_native: bool,
) -> f64 {
    let mut totals = [0.0; 2];
    for instance in 0..2 {
        let series = ["200", "500"]
            .map(|code| parse_labels(&format!("requests{{code='{code}', instance='{instance}'}}")));
        let mut counters = [100.0; 2];
        let mut time = START + random.in_range(0..SCRAPE_INTERVAL);
        while time < START + ALL_MINUTES * MINUTE {
            for (labels, count) in series.iter().zip(counters) {
                let histogram = Histogram {
                    count,
                    zero_count: count,
                    zero_threshold: 1.0,
                    ..Histogram::default()
                };
                let value = if is_native {
                    SampleValue::Histogram(histogram.into())
                } else {
                    SampleValue::Float(count)
                };
                store.insert_sample(labels, time, value);
            }

            let busy_scrapes_left = (START + BUSY_MINUTES * MINUTE - time) / SCRAPE_INTERVAL;
            let scrapes = if busy_scrapes_left > 2 && random.in_range(0..40) == 0 {
                2 + random.in_range(0..(2 * max_gap).min(busy_scrapes_left) - 2)
            } else {
                1
            };
            if scrapes > 1 && random.in_range(0..2) == 0 {
                series.iter().for_each(|labels| {
                    store.insert_sample(
                        labels,
                        time + SCRAPE_INTERVAL,
                        SampleValue::Float(stale_nan()),
                    )
                });
            }

            // A counter reset is detectable only if the counters restart at a lower value.
            let restarts = counters.iter().all(|count| *count > 20.0)
                && random.in_range(0..if scrapes > 1 { 3 } else { 60 }) == 0;
            let is_idle = busy_scrapes_left <= 0 || time / (20 * MINUTE) % 3 == 0;
            for code in 0..2 {
                let max_increase = if restarts {
                    20
                } else {
                    [200, 4][code] * scrapes * scrapes
                };
                let added = if is_idle {
                    0.0
                } else {
                    random.in_range(0..max_increase) as f64
                };
                counters[code] = added + if restarts { 0.0 } else { counters[code] };
                totals[code] += added;
            }
            time += scrapes * SCRAPE_INTERVAL;
        }
    }
    totals[1] / (totals[0] + totals[1])
}

/// Returns the error and total queries of the same indicator, in a randomly chosen idiom that is
/// common among Sloth users.
fn random_sli_error_and_total_queries(random: &mut Random, is_native: bool) -> (String, String) {
    let errors = [FAILED, ALL_MINUS_GOOD][random.in_range(0..2) as usize];
    let error_guards = [
        "Q",
        "Q or vector(0)",
        "(Q) OR on() vector(1)",
        "clamp_min(Q, 0)",
    ];
    let total_guards = [
        "Q",
        "Q or vector(1)",
        "(Q > 0) or on() vector(1)",
        "clamp_min(Q, 1)",
        "Q + 0.5",
        "sum(Q or absent(requests))",
    ];

    let mut guard = |guards: &[&str], query: &str| {
        let query = if is_native {
            query
                .replace("sum(", "histogram_count(sum(")
                .replace("]))", "])))")
        } else {
            query.into()
        };
        guards[random.in_range(0..guards.len() as i64) as usize].replace('Q', &query)
    };
    let errors = guard(&error_guards, errors);
    let total = guard(&total_guards, TOTAL);
    if random.in_range(0..3) == 0 {
        (
            errors.replace("rate(", "increase("),
            total.replace("rate(", "increase("),
        )
    } else {
        (errors, total)
    }
}

#[test]
fn slo_rules_count_every_event_despite_gaps_counter_resets_and_query_fallbacks() {
    for seed in 0..8 {
        let store = MemoryStore::default();
        let mut random = Random::new(seed);
        let is_native = seed % 4 == 3;
        let true_ratio = write_simulated_request_counters(&store, &mut random, 55, is_native);
        let (errors, total) = random_sli_error_and_total_queries(&mut random, is_native);
        let group = build_event_based_slo_rule_group(&errors, &total);
        let end = START + ALL_MINUTES * MINUTE;

        store.evaluate_slo_count_rules(&group, -20..=ALL_MINUTES);
        store.assert_error_ratio(
            &group,
            end,
            true_ratio,
            &format!("seed {seed}: {errors} / {total}"),
        );
        assert_eq!(
            store.backfill_slo_event_counts(&group, end),
            0,
            "seed {seed}"
        );
    }
}

#[test]
fn error_budget_gives_the_newest_events_their_full_weight() {
    let samples = (
        "sum(sum_over_time(failed[W]))",
        "sum(count_over_time(failed[W]))",
    );
    for (errors, total) in [(FAILED, TOTAL), (ALL_MINUS_GOOD, TOTAL), samples] {
        let store = MemoryStore::default();
        let mut random = Random::new(1);
        let group = build_event_based_slo_rule_group(errors, total);
        let mut states = Vec::new();
        let mut sums = [0.0; 2];
        let mut true_ratio = None;

        // Evaluate the rules twice a minute, and never at the start of a minute.
        for scrape in 0..30 {
            let time = START + scrape * SCRAPE_INTERVAL + 7_000;
            let failed = if scrape == 0 {
                0.0
            } else {
                random.in_range(0..100) as f64 / 100.0
            };
            sums = [sums[0] + 1.0 - failed, sums[1] + failed];
            for (series, value) in [
                ("requests{code='200'}", sums[0]),
                ("requests{code='500'}", sums[1]),
                ("failed", failed),
            ] {
                store.insert_sample(&parse_labels(series), time, SampleValue::Float(value));
            }

            store.evaluate_rules(&group, &mut states, time, |name| {
                name.ends_with(":rate5m") || name == REVISION
            });
            if let Some(true_ratio) = true_ratio {
                store.assert_error_ratio(
                    &group,
                    time,
                    true_ratio,
                    &format!("{errors} at {scrape}"),
                );
            }
            // The first sample of a counter does not count as an event.
            let events = scrape as f64 + if (errors, total) == samples { 1.0 } else { 0.0 };
            true_ratio = if scrape % 2 == 1 {
                Some(sums[1] / events)
            } else {
                true_ratio
            };
        }
    }
}

#[test]
fn slo_backfill_counts_every_event_regardless_of_previously_recorded_counts() {
    for seed in 100..116 {
        let store = MemoryStore::default();
        let mut random = Random::new(seed);
        let is_native = seed % 5 == 0;
        let true_ratio = write_simulated_request_counters(&store, &mut random, 150, is_native);
        let (errors, total) = random_sli_error_and_total_queries(&mut random, is_native);
        let group = build_event_based_slo_rule_group(&errors, &total);
        let end = START + ALL_MINUTES * MINUTE;

        let outage = 10 + random.in_range(0..60);
        let evaluated = (0..100).filter(|minute| !(outage..outage + 25).contains(minute));
        match seed % 4 {
            0 => {}
            1 => store.evaluate_slo_count_rules(&group, evaluated),
            2 => store.evaluate_slo_count_rules(
                &build_event_based_slo_rule_group(
                    &total.replace("requests", "requests{code='200'}"),
                    &total,
                ),
                evaluated,
            ),
            _ => store.evaluate_slo_count_rules(
                &build_event_based_slo_rule_group(
                    &errors.replace("sum(", "sum by (code) ("),
                    &total,
                ),
                evaluated,
            ),
        }

        store.backfill_slo_event_counts(&group, end);
        store.assert_error_ratio(
            &group,
            end,
            true_ratio,
            &format!("seed {seed}: {errors} / {total}"),
        );
        assert_eq!(
            store.backfill_slo_event_counts(&group, end),
            0,
            "seed {seed}"
        );
    }
}

#[test]
fn slo_query_edit_excludes_old_counts_with_expired_inputs_until_the_edit_is_reverted() {
    let store = MemoryStore::default();
    for (code, per_scrape) in [("200", 89.0), ("404", 10.0), ("500", 1.0)] {
        store.scrape_counter(&format!("requests{{code='{code}'}}"), 0..120, per_scrape);
    }
    let first = build_event_based_slo_rule_group(ALL_MINUS_GOOD, TOTAL);
    let corrected = build_event_based_slo_rule_group(FAILED, TOTAL);
    let end = START + 120 * MINUTE;
    store.backfill_slo_event_counts(&first, end);
    // Delete the query revision series, to simulate counts that were stored without it.
    store.expire_samples(REVISION, end + 1);
    store.expire_samples("requests", START + HOUR);
    store.backfill_slo_event_counts(&first, end);
    let recorded = store.query_first_value(EVENTS, START + 30 * MINUTE);

    assert!(
        block_on(
            corrected
                .slo
                .as_ref()
                .unwrap()
                .has_slo_counts_from_other_query_revision(&store, end)
        )
        .unwrap()
    );
    store.backfill_slo_event_counts(&corrected, end);
    store.assert_error_ratio(&corrected, end, 0.01, "corrected");
    assert!(recorded.is_some());
    assert_eq!(
        store.query_first_value(EVENTS, START + 30 * MINUTE),
        recorded
    );

    store.backfill_slo_event_counts(&first, end);
    store.assert_error_ratio(&first, end, 0.11, "reverted");
    assert!(
        !block_on(
            first
                .slo
                .as_ref()
                .unwrap()
                .has_slo_counts_from_other_query_revision(&store, end)
        )
        .unwrap()
    );
}

#[test]
fn latency_slo_sees_no_outage_when_bucket_series_expire_before_the_count_series() {
    let store = MemoryStore::default();
    store.scrape_counter("latency_count", 1_380..1_500, 100.0);
    store.scrape_counter("latency_bucket{le='1.0'}", 1_440..1_500, 98.0);
    let total = "sum(rate(latency_count[W]))";
    let group = build_event_based_slo_rule_group(
        &format!("{total} - sum(rate(latency_bucket{{le='1'}}[W]))"),
        total,
    );

    store.backfill_slo_event_counts(&group, START + DAY + HOUR);
    store.assert_error_ratio(&group, START + DAY + HOUR, 0.02, "latency");
}

#[test]
fn slo_errors_are_counted_despite_absent_operands_or_differently_formatted_le_labels() {
    let store = MemoryStore::default();
    store.scrape_counter("requests{code='500'}", 0..10, 10.0);
    store.scrape_counter("latency_count{job='a'}", 0..10, 10.0);
    store.scrape_counter("latency_bucket{job='a', le='1.0'}", 0..10, 5.0);
    store.scrape_counter("latency_bucket{job='a', le='1e+06'}", 0..10, 8.0);
    let slow = |bound: &str| {
        let errors =
            format!("rate(latency_count[W]) - ignoring (le) rate(latency_bucket{{le{bound}}}[W])");
        build_event_based_slo_rule_group(&errors, "rate(latency_count[W])")
    };
    let raw = r#"1 - sum(rate(requests{code="200"}[W])) / sum(rate(requests[W]))"#;

    for (group, ratio) in [
        (build_event_based_slo_rule_group(ALL_MINUS_GOOD, TOTAL), 1.0),
        (
            build_event_based_slo_rule_group(&format!("sum(rate(timeouts[W])) + {FAILED}"), TOTAL),
            1.0,
        ),
        (
            build_slo_rule_group(&json!({"raw": {"error_ratio_query": raw}})),
            1.0,
        ),
        (slow("='1'"), 0.5),
        (slow("=~'1|2'"), 0.5),
        (slow("='1000000'"), 0.2),
    ] {
        let rule = group
            .rules
            .iter()
            .find(|rule| rule.name.ends_with("ratio_rate5m"))
            .unwrap();
        let actual = store.query_first_value(&rule.expr, START + 9 * MINUTE);
        assert!(
            actual.is_some_and(|actual| (actual - ratio).abs() < 1e-9),
            "{actual:?}: {}",
            rule.expr
        );
    }
}

#[test]
fn filtered_out_operand_of_an_slo_query_is_not_treated_as_zero() {
    let store = MemoryStore::default();
    for (route, all, good) in [("api", 10.0, 8.0), ("health", 10.0, 10.0)] {
        store.scrape_counter(&format!("requests{{route='{route}'}}"), 0..10, all);
        store.scrape_counter(&format!("good{{route='{route}'}}"), 0..10, good);
    }
    let never = "and on () vector(0) > 1";

    for (errors, ratio) in [
        ("sum(rate(requests{route='api'}[W]) - rate(good[W]))", 0.1),
        ("sum(rate(requests[W]) - rate(good{route='api'}[W]))", 0.1),
        (
            "sum(rate(requests[W]) - on (route) rate(good{route='api'}[W]))",
            0.1,
        ),
        ("sum(rate(requests{route='api'}[W]) + rate(good[W]))", 0.9),
        ("sum(rate(requests[W]) - topk(1, rate(good[W])))", 0.0),
        (&format!("{TOTAL} - (sum(rate(good[W])) {never})"), 0.0),
        (&format!("{TOTAL} - (sum(rate(good[W])) > 100)"), 0.0),
        (
            &format!("{TOTAL} - sum(rate(good[W]) * on (route) group_left () enabled)"),
            0.0,
        ),
        (
            "(sum(rate(good[W])) or vector(0)) + (sum(rate(good[W])) > 100 or vector(0))",
            0.9,
        ),
        // In the remaining SLO queries, an operand has no result because its counters have no
        // events, so it counts as zero.
        (&format!("{TOTAL} - sum(rate(old[W]) or rate(new[W]))"), 1.0),
        (
            &format!("{TOTAL} - sum(rate(cached[W])) - sum(rate(good[W])) - sum(rate(other[W]))"),
            0.1,
        ),
        (
            "sum(rate(requests{route='api'}[W]) - on (route) rate(cached{route='api'}[W]))",
            0.5,
        ),
    ] {
        assert_eq!(
            store.error_ratio(&build_event_based_slo_rule_group(errors, TOTAL), "5m", 9),
            Some(ratio),
            "{errors}"
        );
    }

    let raw = format!("1 - (sum(rate(good[W])) {never}) / {TOTAL}");
    assert_eq!(
        store.error_ratio(
            &build_slo_rule_group(&json!({"raw": {"error_ratio_query": raw}})),
            "5m",
            9
        ),
        None
    );
}

#[test]
fn latency_slo_ignores_events_from_before_its_histogram_bucket_existed() {
    let total = "sum(rate(latency_count[W]))";
    for matchers in ["le='0.3'", "le='0.3', code='200'"] {
        let store = MemoryStore::default();
        store.scrape_counter("latency_count{code='200'}", 0..120, 1_000.0);
        store.scrape_counter("latency_bucket{code='200', le='0.3'}", 60..120, 999.0);
        let group = build_event_based_slo_rule_group(
            &format!("{total} - sum(rate(latency_bucket{{{matchers}}}[W]))"),
            total,
        );
        let absent = group.rules.iter().find(|rule| rule.name == ABSENT).unwrap();

        assert_eq!(
            store.query_first_value(&absent.expr, START + 30 * MINUTE),
            Some(1.0)
        );
        assert_eq!(
            [30, 62, 66].map(|minute| store.error_ratio(&group, "5m", minute)),
            [None, None, Some(0.001)]
        );
        assert_eq!(
            [80, 91].map(|minute| store.error_ratio(&group, "30m", minute)),
            [None, Some(0.001)]
        );

        let end = START + 119 * MINUTE;
        store.evaluate_slo_count_rules(&group, 50..70);
        store.assert_error_ratio(&group, START + 69 * MINUTE, 0.001, "evaluated");
        store.backfill_slo_event_counts(&group, end);
        store.assert_error_ratio(&group, end, 0.001, "backfilled");
    }
}

#[test]
fn latency_slo_error_ratio_is_one_when_the_histogram_has_no_successful_requests() {
    let store = MemoryStore::default();
    store.scrape_counter("latency_count{code='500'}", 0..10, 10.0);
    store.scrape_counter("latency_bucket{code='500', le='0.3'}", 0..10, 10.0);
    let total = "sum(rate(latency_count[W]))";
    let group = build_event_based_slo_rule_group(
        &format!("{total} - sum(rate(latency_bucket{{le='0.3', code='200'}}[W]))"),
        total,
    );

    assert_eq!(store.error_ratio(&group, "5m", 9), Some(1.0));
}

#[test]
fn slo_backfill_keeps_counts_without_a_revision_except_those_from_query_fallbacks() {
    for total in ["clamp_min(Q, 0.001)", "Q or vector(0.001)"] {
        let store = MemoryStore::default();
        let group = build_event_based_slo_rule_group(FAILED, &total.replace('Q', TOTAL));
        for minute in 0..60 {
            let counts = if minute < 30 {
                [0.01, 0.002]
            } else {
                [0.001, 0.0]
            };
            for (name, count) in [EVENTS, ERRORS].into_iter().zip(counts) {
                let series = parse_labels(&format!("{name}{{sloth_id='shop-slo', team='a'}}"));
                store.insert_sample(&series, START + minute * MINUTE, SampleValue::Float(count));
            }
        }

        store.backfill_slo_event_counts(&group, START + HOUR);
        store.assert_error_ratio(&group, START + HOUR, 0.2, total);
    }
}

#[test]
fn slo_backfill_keeps_recorded_errors_whose_input_samples_expired() {
    let errors = "sum(rate(failures[W]))";
    let raw = json!({"raw": {"error_ratio_query": format!("{errors} / {TOTAL} or vector(0)")}});
    let end = START + 59 * MINUTE;
    for group in [
        build_event_based_slo_rule_group(errors, TOTAL),
        build_slo_rule_group(&raw),
    ] {
        for (update, expired) in [
            (Update::EXACT_COUNTS, &["failures"][..]),
            (Update::EXACT_COUNTS, &["failures", "requests"]),
            (Update::EXACT_COUNTS, &["failures{kind='a'}"]),
            (Update::OldCounts, &["failures"]),
            (Update::OldCounts, &["failures{kind='a'}"]),
        ] {
            let store = MemoryStore::default();
            for (series, per_scrape) in [
                ("requests", 100.0),
                ("failures{kind='a'}", 9.0),
                ("failures{kind='b'}", 1.0),
            ] {
                store.scrape_counter(series, 0..60, per_scrape);
            }

            store.backfill_slo_counts_with_update_mode(update, &group, end);
            let before = store.remaining_budget(&group, end).unwrap();
            assert!(before < -8.0, "{before}");

            expired
                .iter()
                .for_each(|metric| store.expire_samples(metric, START + 30 * MINUTE));
            store.backfill_slo_counts_with_update_mode(update, &group, end);
            store.assert_error_ratio(
                &group,
                end,
                (1.0 - before) * 0.01,
                &format!("{update:?} {expired:?}"),
            );
        }
    }
}

#[test]
fn slo_does_not_count_series_that_exist_only_during_failures_as_traffic() {
    let slices =
        |errors| build_event_based_slo_rule_group(errors, "count_over_time(vector(1)[W:1m])");
    let raw = |ratio: &str| build_slo_rule_group(&json!({"raw": {"error_ratio_query": ratio}}));
    let has_alert = |group: &Group| {
        group
            .rules
            .iter()
            .any(|rule| rule.name == "SLOMetricAbsent")
    };

    for group in [
        slices("sum(count_over_time(down[W])) or vector(0)"),
        slices("sum(sum_over_time(down[W])) or vector(0)"),
        slices("sum(count_over_time(down[W]))"),
        slices("sum_over_time(max(ALERTS{alertname='Down'})[W:1m])"),
        raw("sum(count_over_time(down[W])) / count_over_time(vector(1)[W:1m]) or vector(0)"),
    ] {
        let store = MemoryStore::default();
        store.scrape_counter("down", 10..11, 1.0);
        assert!(!has_alert(&group), "{}", group.rules[2].expr);
        assert_eq!(
            store.backfill_slo_event_counts(&group, START + HOUR),
            0,
            "the time after a failure is not representative of the period"
        );
    }
    assert!(has_alert(&slices("count_over_time((max(up) == 0)[W:1m])")));
    assert!(has_alert(&raw(
        "1 - sum_over_time(up[W]) / count_over_time(up[W])"
    )));
}

/// Returns `false` for the SLO rules that are slow to evaluate in unoptimised builds, so that tests
/// can skip them.
fn is_slo_rule_fast_to_evaluate(name: &str) -> bool {
    !name.ends_with("rate1w") && !name.contains("coverage")
}

#[test]
fn slo_burn_rate_alert_keeps_firing_while_a_failing_service_has_no_data() {
    let store = MemoryStore::default();
    store.scrape_counter("requests{code='200'}", 0..10, 60.0);
    store.scrape_counter("requests{code='500'}", 0..10, 40.0);
    let group = build_event_based_slo_rule_group(FAILED, "sum(rate(requests[W])) or vector(1)");
    let mut states = Vec::new();
    let mut evaluate_at = |minute: i64| {
        store.evaluate_rules(
            &group,
            &mut states,
            START + minute * MINUTE,
            is_slo_rule_fast_to_evaluate,
        )
    };

    let firing = evaluate_at(9);
    let page = &firing["Burn page"];
    assert_eq!(
        page.get("summary"),
        Some("shop is using the error budget of slo too fast: burn rate 40.0")
    );
    assert_eq!(
        page.get("slo_url"),
        Some("http://isobar/slos?slo=sloth_id%3Dshop-slo")
    );
    assert!(!firing.contains_key("SLOMetricAbsent page"));

    for minute in 10..60 {
        let firing = evaluate_at(minute);
        assert!(firing.contains_key("Burn page"), "{minute}");
        assert_eq!(
            firing.contains_key("SLOMetricAbsent page"),
            minute >= 17,
            "{minute}"
        );
    }
    assert_eq!(
        evaluate_at(60)["Burn page"].get("burn_rate"),
        Some("unknown")
    );

    // The service comes back, but has no traffic.
    store.scrape_counter("requests{code='200', instance='new'}", 61..70, 0.0);
    evaluate_at(61);
    assert!(!evaluate_at(63).keys().any(|alert| alert.ends_with("page")));
}

#[test]
fn slo_no_data_alert_never_times_out_and_names_the_absent_selectors() {
    let store = MemoryStore::default();
    store.scrape_counter("requests{code='200'}", 0..10, 0.0);
    let group = build_event_based_slo_rule_group(FAILED, TOTAL);
    let mut states = Vec::new();

    store.evaluate_rules(
        &group,
        &mut states,
        START + 5 * MINUTE,
        is_slo_rule_fast_to_evaluate,
    );
    assert!(
        store
            .evaluate_rules(
                &group,
                &mut states,
                START + 9 * MINUTE,
                is_slo_rule_fast_to_evaluate
            )
            .is_empty(),
        "an idle service fires no alert"
    );
    let absent = store.instant_query("slo:selector_absent:info", START + 9 * MINUTE);
    let selectors: Vec<_> = absent
        .iter()
        .map(|sample| sample.labels.get("sloth_selector"))
        .collect();
    assert_eq!(selectors, [Some(r#"requests{code="500"}"#)]);

    store.evaluate_rules(
        &group,
        &mut states,
        START + 400 * DAY,
        is_slo_rule_fast_to_evaluate,
    );
    let firing = store.evaluate_rules(
        &group,
        &mut states,
        START + 400 * DAY + 2 * MINUTE,
        is_slo_rule_fast_to_evaluate,
    );
    let summary = firing["SLOMetricAbsent page"].get("summary");
    assert_eq!(
        summary,
        Some("The SLO slo of shop has no data: no series matches requests")
    );
}

#[test]
fn sli_is_flagged_invalid_for_impossible_ratios_or_errors_without_a_matching_total() {
    let grouped = "sum by (route) (rate(requests[W]))";
    let grouped_errors = "sum by (route) (rate(requests{code='500'}[W]))";
    for (errors, total, problem) in [
        (
            "sum(rate(requests[W])) - sum(rate(good[W]))",
            TOTAL,
            Some("impossible_ratio"),
        ),
        ("sum(rate(good[W]))", TOTAL, Some("impossible_ratio")),
        (FAILED, grouped, Some("unmatched_errors")),
        (FAILED, "sum(rate(requests[W])) > 100", None),
        (
            FAILED,
            "count_over_time((sum(rate(requests[2m])) > 100)[W:1m])",
            None,
        ),
        (&format!("{grouped_errors} or vector(0)"), grouped, None),
    ] {
        let store = MemoryStore::default();
        store.scrape_counter("requests{code='500', route='a'}", 0..30, 10.0);
        store.scrape_counter("good", 0..30, 11.0);
        let group = build_event_based_slo_rule_group(errors, total);
        let mut states = Vec::new();

        store.evaluate_rules(&group, &mut states, START + 10 * MINUTE, |_| true);
        let end = START + 25 * MINUTE;
        let firing = store.evaluate_rules(&group, &mut states, end, |_| true);
        let flags = store.instant_query("slo:sli_invalid:info", end);
        assert_eq!(
            flags
                .first()
                .and_then(|flag| flag.labels.get("sloth_problem")),
            problem,
            "{errors}"
        );
        assert_eq!(
            firing.contains_key("SLOIndicatorInvalid ticket"),
            problem.is_some(),
            "{errors}"
        );
        assert!(
            store
                .query_first_value(REMAINING, end)
                .is_none_or(|remaining| remaining <= 1.0),
            "{errors}"
        );
    }
}
