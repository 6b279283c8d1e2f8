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

fn expand(text: &str) -> Result<String, String> {
    let options = ParseOptions::default();
    let slos = parse_slos(text, &options).map_err(|errors| errors.join("\n"))?;
    let rules: String =
        slos.iter().map(|slo| slo.rules(RuleScope::Local, &options).unwrap().to_yaml(0)).collect();
    crate::parse(&format!("groups:\n{rules}"), false, &options).unwrap();
    Ok(rules)
}

#[test]
fn an_object_expands_like_a_file() {
    let spec = FILE.replace("_query", "Query").replace("_alert", "Alert").replace('\n', "\n  ");
    let object = spec.replace("version: prometheus/v1", "kind: PrometheusServiceLevel\nspec:");
    assert_eq!(expand(&object).unwrap(), expand(&format!("# first\n---\n{FILE}---\n")).unwrap());
}

#[test]
fn errors_name_their_position() {
    for (from, to, error) in [
        ("99.9", "100", "6:14: objective must be"),
        ("[{{.window}}]", "[5m]", "10:20: total_query: the query must contain {{.window}}"),
        ("sum(rate(requests[", "scalar(rate(requests[", "10:20: total_query: the query must return"),
        ("events:", "plugin:", "8:5: Sloth's plugins are not supported"),
        ("page_alert", "page", "13:5: unknown field \"page\" in alerting"),
        ("name: Burn", "labels: {}", "12:5: alerting requires a name"),
        ("critical", "'{{ x'", "13:26: template"),
        ("shop", "a\"b", "2:10: service is required, and may contain only"),
        ("prometheus/v1", "v2", "1:1: expected `version: prometheus/v1`"),
    ] {
        let found = expand(&FILE.replace(from, to)).unwrap_err();
        assert!(found.starts_with(error), "{found}");
    }
    assert_eq!(
        expand(&format!("{FILE}---\n{FILE}")).unwrap_err(),
        "19:3: the SLO shop-errors is defined twice"
    );
}

#[test]
fn a_damaged_file_is_rejected_or_expands_to_valid_rules() {
    let variants = (0..FILE.len()).flat_map(|at| {
        ["", "\"", "{", "\n---\n"].map(|text| format!("{}{text}{}", &FILE[..at], &FILE[at + 1..]))
    });
    let accepted = variants.filter(|text| expand(text).is_ok()).count();
    assert!((1..FILE.len()).contains(&accepted), "{accepted}");
}

#[test]
fn the_interval_divides_a_minute() {
    let options = ParseOptions::default();
    let slo = parse_slos(FILE, &options).unwrap().remove(0);
    let interval = |interval| {
        slo.group("f", RuleScope::Global, Defaults { interval, query_offset: 0 }, &options).unwrap().interval
    };
    assert_eq!([15_000, 45_000, 300_000].map(interval), [15_000, MINUTE, MINUTE]);
}
