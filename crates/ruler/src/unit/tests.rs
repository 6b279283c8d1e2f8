//! Tests of the rule unit test runner, with the real PromQL engine.

use engine::{EvalContext, SampleValue as Found, Value, evaluate_promql_query, histograms};
use model::seam::QueryBudget;
use model::{StepGrid, TenantId};

use super::*;

pub(crate) struct Promql;

impl Engine for Promql {
    fn evaluate_instant(
        &self,
        data: &MemorySource,
        expr: &str,
        time: i64,
        interval: i64,
    ) -> Result<Vec<Sample>, String> {
        let tree =
            promql::parse(expr, &ParseOptions::default()).map_err(|error| error.to_string())?;
        let ctx = EvalContext {
            subquery_step_ms: interval,
            ..EvalContext::for_instant_query(TenantId::anonymous(), time, QueryBudget::unlimited())
        };
        let result = evaluate_promql_query(&tree, StepGrid::for_instant_query(time), data, &ctx)
            .map_err(|error| error.to_string())?;

        match result.value {
            Value::Scalar(point) => Ok(vec![Sample {
                labels: Labels::empty(),
                value: SampleValue::Float(point.value),
            }]),
            Value::Vector(samples) => {
                let value = |value| match value {
                    Found::Float(value) => SampleValue::Float(value),
                    Found::Histogram(histogram) => SampleValue::Histogram(histogram),
                };
                Ok(samples
                    .into_iter()
                    .map(|s| Sample {
                        labels: s.labels,
                        value: value(s.value),
                    })
                    .collect())
            }
            _ => Err("rule result is not a vector or scalar".into()),
        }
    }

    fn combine_histograms(
        &self,
        a: &Histogram,
        b: &Histogram,
        subtract: bool,
    ) -> Result<Histogram, String> {
        histograms::add_or_subtract_histograms(a, b, subtract).map_err(|error| error.to_string())
    }
}

const RUN_ALL: TestOptions<'_> = TestOptions {
    selected: &|_| true,
    lenient: false,
    diff: false,
    debug: None,
};

const RULES: &str = r#"
groups:
- name: tills
  rules:
  - alert: TillOffline
    expr: up < 1
    for: 5m
    labels: {severity: page}
    annotations:
      summary: "No sales at {{ $labels.instance }}"
      others: '{{ with query "count(up)" }}{{ . | first | value }}{{ end }} in {{ $externalLabels.region }}'
  - record: job:up:sum
    expr: sum by (job) (up)
  - record: job:up:twice
    expr: job:up:sum * 2
"#;

fn run_rule_unit_tests_and_collect_failures(tests: &str) -> Vec<String> {
    let tests = parse_rule_unit_test_file(tests).unwrap();
    let read = |_: &PathBuf| Ok(RULES.to_owned());
    let results = run_rule_unit_tests(
        &tests,
        &[("r.yml".into(), RuleScope::Local)],
        &read,
        RUN_ALL,
        &Promql,
        &ParseOptions::default(),
    );
    results.into_iter().flat_map(|(_, errors)| errors).collect()
}

#[test]
fn a_rule_unit_test_with_alerts_and_expressions_passes() {
    let tests = r#"
rule_files: [r.yml]
evaluation_interval: 1m
tests:
- interval: 1m
  external_labels: {region: eu}
  input_series:
  - {series: 'up{job="kiosk", instance="door"}', values: '0x12'}
  - {series: 'up{job="market", instance="hall"}', values: '1x7 0x4'}
  alert_rule_test:
  - eval_time: 4m
    alertname: TillOffline
  - eval_time: 9m
    alertname: TillOffline
    exp_alerts:
    - exp_labels: {severity: page, instance: door, job: kiosk}
      exp_annotations: {summary: "No sales at door", others: 2 in eu}
  promql_expr_test:
  - expr: job:up:twice
    eval_time: 4m
    exp_samples:
    - {labels: 'job:up:twice{job="market"}', value: 2}
    - {labels: 'job:up:twice{job="kiosk"}', value: 0}
  - expr: vector(0) / 0
    eval_time: 4m
    exp_samples: [{labels: '{}', value: NaN}]
"#;
    assert_eq!(
        run_rule_unit_tests_and_collect_failures(tests),
        Vec::<String>::new()
    );
}

#[test]
fn rule_unit_test_mismatches_are_formatted_like_promtool() {
    let tests = r#"
tests:
- name: t
  input_series: [{series: 'up{instance="a"}', values: 0x10}]
  alert_rule_test:
  - eval_time: 6m
    alertname: TillOffline
    exp_alerts: [{exp_labels: {severity: page}}]
  promql_expr_test:
  - expr: up
    eval_time: 1m
    exp_samples: [{labels: up, value: 1.5}]
"#;

    let errors = run_rule_unit_tests_and_collect_failures(tests);
    let expected = r#"    name: t,
    alertname: TillOffline, time: 6m, 
        exp:[
            0:
              Labels:{alertname="TillOffline", severity="page"}
              Annotations:{}
            ], 
        got:[
            0:
              Labels:{alertname="TillOffline", instance="a", severity="page"}
              Annotations:{others="1 in ", summary="No sales at a"}
            ]"#;
    assert_eq!(errors[0], expected);
    let expected = r#"    expr: "up", time: 1m,
        exp: {__name__="up"} 1.5E+00
        got: {__name__="up", instance="a"} 0E+00"#;
    assert_eq!(errors[1], expected);
}

#[test]
fn rule_unit_test_diff_is_coloured_and_debug_output_lists_all_series() {
    let tests = r#"
tests:
- name: t
  input_series: [{series: 'up{instance="a"}', values: 0 0 0}]
  alert_rule_test:
  - eval_time: 6m
    alertname: TillOffline
    exp_alerts: [{exp_labels: {severity: info, instance: a, team: x}}]
"#;

    let tests = parse_rule_unit_test_file(tests).unwrap();
    let debug_lines = std::cell::RefCell::new(Vec::new());
    let clock = model::seam::fake::ManualClock::new(0);
    let log_debug = |text| debug_lines.borrow_mut().push(text);
    let test_options = TestOptions {
        diff: true,
        debug: Some((&clock, &log_debug)),
        ..RUN_ALL
    };
    let read = |_: &PathBuf| Ok(RULES.to_owned());

    let results = run_rule_unit_tests(
        &tests,
        &[("r.yml".into(), RuleScope::Local)],
        &read,
        test_options,
        &Promql,
        &ParseOptions::default(),
    );
    let failure = &results[0].1[0];
    for part in [
        "\x1b[0;33m\"info\" => \"page\"\x1b[0m",
        "\x1b[0;31m\"team\": \"x\"\x1b[0m",
        "\x1b[0;32m\"summary\": \"No sales at a\"\x1b[0m",
        "\n                        \"instance\": \"a\"\n",
    ] {
        assert!(failure.contains(part), "{failure}");
    }

    let debug_lines = debug_lines.into_inner();
    assert_eq!(
        (debug_lines[0].as_str(), debug_lines[2].as_str()),
        ("Starting test t", "Test t finished, took 0s")
    );
    assert!(
        debug_lines[1].starts_with("Dump of all data (input_series and rules) at 6m1s:\n"),
        "{}",
        debug_lines[1]
    );
    assert!(
        debug_lines[1]
            .contains("{__name__=\"up\", instance=\"a\"} =>\n0 @[0]\n0 @[60000]\n0 @[120000]"),
        "{}",
        debug_lines[1]
    );
}

#[test]
fn rule_unit_tests_compare_histograms_with_expected_literals() {
    let tests = r#"
tests:
- input_series: [{series: h, values: '{{schema:1 count:3 sum:4 buckets:[1 0 2] offset:1}}x3'}]
  promql_expr_test:
  - expr: h
    eval_time: 0m
    exp_samples: [{labels: h, histogram: '{{schema:1 count:3 sum:4 offset:1 buckets:[1 0 2]}}'}]
  # The second one goes on from the first, which a store says of it.
  - expr: h
    eval_time: 1m
    exp_samples: [{labels: h, histogram: '{{schema:1 count:3 sum:4 offset:1 counter_reset_hint:not_reset buckets:[1 0 2]}}'}]
"#;
    assert_eq!(
        run_rule_unit_tests_and_collect_failures(tests),
        Vec::<String>::new()
    );
}

#[test]
fn rule_unit_test_file_errors_include_the_line_number() {
    let errors = parse_rule_unit_test_file("tests:\n- input: []\n").unwrap_err();
    assert_eq!(
        errors,
        ["yaml: unmarshal errors:\n  line 2: field input not found in type main.testGroup"]
    );

    let errors = parse_rule_unit_test_file("tests:\n- interval: 1x\ngroup_eval_order: [a, a]\n")
        .unwrap_err();
    assert!(errors[0].starts_with("2:13: unknown unit"), "{errors:?}");
    assert_eq!(errors[1], "group name repeated in evaluation order: a");

    let missing = "tests: [{name: t, alert_rule_test: [{eval_time: 1m}]}]";
    assert_eq!(
        run_rule_unit_tests_and_collect_failures(missing),
        [
            "an item under alert_rule_test misses required attribute alertname at eval_time 1m (in TestGroup t)"
        ]
    );
}
