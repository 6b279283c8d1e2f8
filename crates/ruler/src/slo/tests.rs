//! Tests of the expansion of SLO files into rules.

use super::*;
use crate::{Defaults, RuleScope};

const FILE: &str = r#"version: prometheus/v1
service: shop
labels: {team: a}
slos:
- name: errors
  objective: 99.9
  sli:
    events:
      error_query: "sum(rate(requests{code='500'}[{{ .window }}])) # a comment"
      total_query: sum(rate(requests[{{.window}}]))
  alerting:
    name: Burn
    page_alert: {labels: {severity: critical}}
"#;

fn expand_slos_to_rule_yaml(text: &str) -> Result<String, String> {
    let options = ParseOptions::default();
    let slos =
        parse_slos(text, SloPeriod::default(), &options).map_err(|errors| errors.join("\n"))?;
    let rules: String = slos
        .iter()
        .map(|slo| {
            slo.to_group_spec(RuleScope::Local, &options)
                .unwrap()
                .to_yaml(0)
        })
        .collect();
    crate::parse_rule_file(&format!("groups:\n{rules}"), false, &options).unwrap();
    Ok(rules)
}

#[test]
fn kubernetes_slo_object_yields_the_same_rules_as_an_slo_file() {
    let spec = FILE
        .replace("_query", "Query")
        .replace("_alert", "Alert")
        .replace('\n', "\n  ");
    let object = spec.replace(
        "version: prometheus/v1",
        "kind: PrometheusServiceLevel\nspec:",
    );
    assert_eq!(
        expand_slos_to_rule_yaml(&object).unwrap(),
        expand_slos_to_rule_yaml(&format!("# first\n---\n{FILE}---\n")).unwrap()
    );
}

#[test]
fn slo_file_errors_include_line_and_column() {
    for (from, to, error) in [
        ("99.9", "100", "6:14: objective must be"),
        (
            "[{{.window}}]",
            "[5m]",
            "10:20: total_query: the query must contain {{.window}}",
        ),
        (
            "sum(rate(requests[",
            "scalar(rate(requests[",
            "10:20: total_query: the query must return",
        ),
        (
            "events:",
            "plugin:",
            "8:5: Sloth's plugins are not supported",
        ),
        (
            "page_alert",
            "page",
            "13:5: unknown field \"page\" in alerting",
        ),
        ("name: Burn", "labels: {}", "12:5: alerting requires a name"),
        ("critical", "'{{ x'", "13:26: template"),
        (
            "99.9",
            "99.9\n  period: 14d",
            "7:11: the period must be 7d, 28d or 30d",
        ),
        (
            "page_alert: {",
            "no_data_alert: {window: 0s, ",
            "13:29: window must be a positive duration",
        ),
        (
            "shop",
            "a\"b",
            "2:10: service is required, and may contain only",
        ),
        (
            "prometheus/v1",
            "v2",
            "1:1: expected `version: prometheus/v1`",
        ),
    ] {
        let actual = expand_slos_to_rule_yaml(&FILE.replace(from, to)).unwrap_err();
        assert!(actual.starts_with(error), "{actual}");
    }
    assert_eq!(
        expand_slos_to_rule_yaml(&format!("{FILE}---\n{FILE}")).unwrap_err(),
        "19:3: the SLO shop-errors is defined twice"
    );
}

#[test]
fn corrupted_slo_file_is_rejected_or_expands_to_valid_rules() {
    let variants = (0..FILE.len()).flat_map(|at| {
        ["", "\"", "{", "\n---\n"].map(|text| format!("{}{text}{}", &FILE[..at], &FILE[at + 1..]))
    });
    let accepted = variants
        .filter(|text| expand_slos_to_rule_yaml(text).is_ok())
        .count();
    assert!((1..FILE.len()).contains(&accepted), "{accepted}");
}

#[test]
fn each_slo_period_uses_sloth_metric_names_and_burn_rate_thresholds() {
    for (period, name, limit) in [
        ("7d", "1w", "3.5"),
        ("4w", "4w", "5.6"),
        ("30d", "30d", "6"),
    ] {
        let rules =
            expand_slos_to_rule_yaml(&FILE.replace("99.9", &format!("99.9\n  period: {period}")))
                .unwrap();
        assert!(
            rules.contains(&format!("record: \"slo:sli_error:ratio_rate{name}\"")),
            "{rules}"
        );
        assert!(rules.contains(&format!("> {limit} * 0.001")), "{rules}");
    }
}

#[test]
fn no_data_alert_inherits_labels_of_the_most_urgent_burn_rate_alert() {
    let severities = |alerting: &str| {
        let options = ParseOptions::default();
        let text = FILE.replace(
            "page_alert: {labels: {severity: critical}}",
            &alerting.replace("; ", "\n    "),
        );
        let slo = parse_slos(&text, SloPeriod::default(), &options)
            .unwrap()
            .remove(0);
        let rules = slo.to_group_spec(RuleScope::Local, &options).unwrap().rules;
        let rule = rules
            .into_iter()
            .find(|rule| rule.alert == "SLOMetricAbsent")?;
        Some(rule.labels.into_values().collect::<Vec<_>>().join(" "))
    };
    let disabled = "page_alert: {disable: true}; ticket_alert: {disable: true}";

    assert_eq!(
        severities("page_alert: {labels: {severity: a}}").unwrap(),
        "a page"
    );
    assert_eq!(
        severities("page_alert: {disable: true}; labels: {severity: b}").unwrap(),
        "b ticket"
    );
    assert_eq!(
        severities("labels: {severity: b}; no_data_alert: {labels: {severity: c}}").unwrap(),
        "c page"
    );
    assert_eq!(
        severities(&format!("{disabled}; no_data_alert: {{for: 0s}}")).unwrap(),
        "page"
    );
    assert_eq!(severities(disabled), None);
    assert_eq!(severities("no_data_alert: {disable: true}"), None);
}

#[test]
fn slo_lint_warns_about_objective_given_as_ratio_and_or_vector_one() {
    let warnings = |from, to| {
        let options = ParseOptions::default();
        parse_slos(&FILE.replace(from, to), SloPeriod::default(), &options).unwrap()[0]
            .lint_warnings(&options)
            .join("; ")
    };

    assert!(warnings("99.9", "0.999").starts_with("SLO shop-errors: objective is a percentage"));
    assert!(
        warnings("[{{.window}}]))", "[{{.window}}])) or vector(1)")
            .contains("`or vector(1)` is ignored")
    );
    assert_eq!(warnings("# a comment", "or vector(0)"), "");
    let slices = "or vector(0)\"\n      total_query: count_over_time(vector(1)[{{.window}}:1m])";
    let queries = "# a comment\"\n      total_query: sum(rate(requests[{{.window}}]))";
    assert!(warnings(queries, slices).ends_with("no no-data alert and no backfill"));
}

#[test]
fn slo_query_revision_depends_only_on_query_semantics() {
    let revision = |from, to| {
        let options = ParseOptions::default();
        parse_slos(&FILE.replace(from, to), SloPeriod::default(), &options).unwrap()[0]
            .sli_queries_hash(&options)
            .unwrap()
    };

    // The revision of an SLO's queries is stored, so a change of this value would exclude all
    // recorded event counts from their error budgets.
    assert_eq!(revision("99.9", "99"), 423_249_520_154);
    assert_eq!(revision("'500'", " '500' "), revision("99.9", "99"));
    assert_ne!(revision("'500'", "'503'"), revision("99.9", "99"));
}

#[test]
fn slo_evaluation_interval_divides_a_minute() {
    let options = ParseOptions::default();
    let slo = parse_slos(FILE, SloPeriod::default(), &options)
        .unwrap()
        .remove(0);
    let interval = |interval| {
        slo.to_rule_group(
            "f",
            RuleScope::Global,
            Defaults {
                interval,
                query_offset: 0,
            },
            &options,
        )
        .unwrap()
        .interval
    };
    assert_eq!(
        [15_000, 45_000, 300_000].map(interval),
        [15_000, MINUTE, MINUTE]
    );
}
