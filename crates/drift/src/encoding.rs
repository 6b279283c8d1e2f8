//! The encodings of the settings that nodes compare.
//!
//! These bytes are a wire format: a node that computes others is reported as drift. To compare
//! something new, publish a new key: a node that lacks a key does not drift.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use api::OtlpDeltaMode;
use config::LoadedConfig;
use model::{METRIC_NAME, MatchOp, Matcher, TenantId};
use replication::{SelectorTable, SeriesSelector};
use ruler::Aggregation;

/// A regex that matches the names of the stream aggregation outputs that the retention fingerprint
/// knows. It does not grow with new outputs.
const FINGERPRINT_OUTPUT_NAMES: &str = ".+:[0-9][0-9a-z]*(_(by|without)_.+)?_(total|total_prometheus|increase|increase_prometheus|rate_sum|rate_avg|sum_samples|count_samples|count_series|min|max|avg)(:settled)?";

pub(super) fn encode_delta_mode(mode: OtlpDeltaMode) -> &'static str {
    match mode {
        OtlpDeltaMode::Accumulate => "accumulate",
        OtlpDeltaMode::Native => "native",
        OtlpDeltaMode::Reject => "reject",
    }
}

/// Encodes an Alertmanager configuration for comparison between nodes. `files` are the contents of
/// the configuration and its templates; `parts` come from Kubernetes objects.
pub(super) fn encode_alertmanager_config(
    files: &[String],
    parts: &[String],
    extras: &alert::Extras,
) -> String {
    let alert::Extras {
        fallback,
        fallback_after,
        no_duplicate,
        keeps_alertmanager_keys,
    } = extras;
    let keys = if *keeps_alertmanager_keys {
        " alertmanager keys"
    } else {
        ""
    };
    format!(
        "({files:?}, {parts:?}, Extras {{ fallback: {fallback:?}, fallback_after: {fallback_after}, \
         no_duplicate: {no_duplicate:?} }}){keys}"
    )
}

/// Encodes stream aggregation settings, so that nodes can detect configuration drift in them. The
/// drift checks `rule-files` and `retention-rules` omit these settings, because their encodings are
/// fixed.
pub(super) fn encode_stream_aggregations_for_drift_check(
    aggregations: &[Aggregation],
    default_tenant: &TenantId,
) -> String {
    let encode_entry = |entry: &Aggregation| {
        let tenant = entry.tenant.as_ref().unwrap_or(default_tenant);
        format!(
            "{tenant} {} {}\n",
            entry.output_settings_hash(),
            entry.settle
        )
    };
    let lines: BTreeSet<String> = aggregations.iter().map(encode_entry).collect();
    lines.into_iter().collect()
}

/// Returns the retention rules in the fixed form from which their fingerprint is computed. Nodes
/// only compare them to detect configuration drift, and never apply them.
pub(super) fn retention_rules_for_config_drift_check(
    loaded: &LoadedConfig,
    default_tenant: &TenantId,
) -> SelectorTable {
    let mut rows = Vec::new();
    for entry in loaded
        .isobar
        .aggregations
        .iter()
        .filter(|entry| entry.keep_input_for > 0)
    {
        let tenant = entry.tenant.as_ref().unwrap_or(default_tenant);
        for (_, matchers) in &entry.selectors {
            let mut matchers = matchers.clone();
            if !matchers.iter().any(|matcher| {
                matcher.name() == METRIC_NAME && matcher.match_op() == MatchOp::Equal
            }) {
                matchers.extend(
                    Matcher::new(METRIC_NAME, MatchOp::NotRegex, FINGERPRINT_OUTPUT_NAMES).ok(),
                );
            }
            rows.push((
                SeriesSelector {
                    tenant: Some(tenant.clone()),
                    matchers,
                },
                entry.keep_input_for,
            ));
        }
    }
    rows.sort_by_key(|(_, time_ms)| Reverse(*time_ms));

    for rule in &loaded.isobar.retention {
        let selector = SeriesSelector {
            tenant: rule.tenant.clone(),
            matchers: rule.matchers.clone(),
        };
        rows.push((selector, rule.time_ms));
    }
    SelectorTable(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load_test_config(text: &str) -> LoadedConfig {
        config::load_config_from_str(text, "p.yml", "/".as_ref(), &|_| None).unwrap()
    }

    #[test]
    fn otlp_delta_modes_have_stable_encoded_names() {
        let modes = [
            OtlpDeltaMode::Accumulate,
            OtlpDeltaMode::Native,
            OtlpDeltaMode::Reject,
        ];
        assert_eq!(
            modes.map(encode_delta_mode),
            ["accumulate", "native", "reject"]
        );
    }

    #[test]
    fn alertmanager_config_encoding_is_stable() {
        let extras = alert::Extras {
            keeps_alertmanager_keys: false,
            fallback: [("a".to_owned(), vec!["b".to_owned(), "c".to_owned()])].into(),
            fallback_after: 5,
            no_duplicate: ["d".to_owned()].into(),
        };
        let expected = r#"(["x\n"], ["y"], Extras { fallback: {"a": ["b", "c"]}, fallback_after: 5, no_duplicate: {"d"} })"#;
        assert_eq!(
            encode_alertmanager_config(&["x\n".to_owned()], &["y".to_owned()], &extras),
            expected
        );
    }

    #[test]
    fn retention_fingerprint_is_stable() {
        let loaded = load_test_config(
            r#"
isobar:
  retention:
  - {match: '{tier="gold"}', time: 30d}
  - {tenant: anonymous, time: 90d}
  stream_aggregation:
  - {match: '{job="shop"}', interval: 1m, outputs: [total], keep_input_for: 2d}
  - {match: orders, interval: 5m, outputs: [total], keep_input_for: 3d}
  - {match: visits, interval: 1h, outputs: [total]}
"#,
        );
        assert_eq!(
            retention_rules_for_config_drift_check(&loaded, &TenantId::anonymous()).fingerprint(),
            1_705_219_153_907_577_568
        );
    }

    #[test]
    fn aggregation_encoding_changes_with_each_aggregation_setting() {
        let encode = |keys: &str| {
            let text = format!(
                "isobar: {{stream_aggregation: [{{match: m, interval: 1m, outputs: [total], {keys}}}]}}"
            );
            encode_stream_aggregations_for_drift_check(
                &load_test_config(&text).isobar.aggregations,
                &TenantId::anonymous(),
            )
        };
        assert_eq!(
            encode(""),
            "anonymous c0b3c184776ffe87744f321c0e47ed23 10800000\n"
        );
        for keys in [
            "settle: 15m",
            "max_initial_value: 1",
            "drop_input_labels: [a]",
        ] {
            assert_ne!(encode(keys), encode(""), "{keys}");
        }
    }
}
