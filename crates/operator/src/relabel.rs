//! Builds relabelling rules: those defined in Prometheus Operator objects, and those generated from
//! label selectors.

use serde_json::{Map, Value, json};

/// Returns the relabelling rule that the Prometheus Operator puts first in every job. It saves the
/// original job name in a temporary label.
pub(crate) fn relabel_rule_saving_job_name() -> Value {
    json!({ "source_labels": ["job"], "target_label": "__tmp_prometheus_job_name" })
}

/// Returns a relabelling rule that copies the label `source` to `target`, unless `source` is empty.
pub(crate) fn relabel_rule_copying_nonempty_label(source: &str, target: &str) -> Value {
    json!({ "source_labels": [source], "target_label": target, "regex": "(.+)", "replacement": "${1}" })
}

/// Returns a relabelling rule that copies the label `source` to `target`, even if `source` is
/// empty.
pub(crate) fn relabel_rule_copying_label(source: &str, target: &str) -> Value {
    json!({ "source_labels": [source], "target_label": target })
}

/// Returns a relabelling rule that sets the label `target` to the constant `text`.
pub(crate) fn relabel_rule_setting_label(target: &str, text: &str) -> Value {
    // Escape dollar signs, which refer to capture groups in a replacement.
    json!({ "target_label": target, "replacement": text.replace('$', "$$") })
}

/// Returns a relabelling rule that drops terminated pods.
pub(crate) fn relabel_rule_dropping_terminated_pods() -> Value {
    json!({ "action": "drop", "source_labels": ["__meta_kubernetes_pod_phase"], "regex": "(Failed|Succeeded)" })
}

/// Returns a rule that keeps only the targets whose `source` label matches `text`.
pub(crate) fn relabel_rule_keeping_matching_targets(source: &str, text: &str) -> Value {
    json!({ "action": "keep", "source_labels": [source], "regex": text })
}

/// Converts the name of a Kubernetes label to the form that it has in target labels.
pub(crate) fn sanitize_label_name(name: &str) -> String {
    name.chars()
        .map(|letter| {
            if letter.is_ascii_alphanumeric() || letter == '_' {
                letter
            } else {
                '_'
            }
        })
        .collect()
}

/// Returns rules that keep the targets whose `object` (`service`, `pod` or `ingress`) matches the
/// label `selector`.
pub(crate) fn relabel_rules_from_label_selector(
    selector: &Value,
    object: &str,
) -> Result<Vec<Value>, String> {
    let present = |key: &str| {
        format!(
            "__meta_kubernetes_{object}_labelpresent_{}",
            sanitize_label_name(key)
        )
    };
    let one_of = |action: &str, key: &str, values: &str| {
        let label = format!(
            "__meta_kubernetes_{object}_label_{}",
            sanitize_label_name(key)
        );
        json!({ "action": action, "source_labels": [label, present(key)], "regex": format!("({values});true") })
    };
    let exists = |action: &str, key: &str| json!({ "action": action, "source_labels": [present(key)], "regex": "true" });

    let mut rules = Vec::new();
    for (key, value) in selector["matchLabels"].as_object().into_iter().flatten() {
        rules.push(one_of("keep", key, value.as_str().unwrap_or_default()));
    }
    for expression in selector["matchExpressions"]
        .as_array()
        .into_iter()
        .flatten()
    {
        let key = expression["key"].as_str().unwrap_or_default();
        let values = expression["values"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        let values = values.collect::<Vec<_>>().join("|");
        rules.push(match expression["operator"].as_str().unwrap_or_default() {
            "In" => one_of("keep", key, &values),
            "NotIn" => one_of("drop", key, &values),
            "Exists" => exists("keep", key),
            "DoesNotExist" => exists("drop", key),
            other => return Err(format!("the selector has the unknown operator {other:?}")),
        });
    }
    Ok(rules)
}

/// Formats a label selector in the notation of the Kubernetes API.
pub(crate) fn format_selector(selector: &Value) -> Result<String, String> {
    let labels = selector["matchLabels"].as_object().into_iter().flatten();
    let mut terms: Vec<_> = labels
        .map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
        .collect();
    for expression in selector["matchExpressions"]
        .as_array()
        .into_iter()
        .flatten()
    {
        let key = expression["key"].as_str().unwrap_or_default();
        let values = expression["values"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        let values = values.collect::<Vec<_>>().join(",");
        terms.push(match expression["operator"].as_str().unwrap_or_default() {
            "In" => format!("{key} in ({values})"),
            "NotIn" => format!("{key} notin ({values})"),
            "Exists" => key.to_owned(),
            "DoesNotExist" => format!("!{key}"),
            other => return Err(format!("the selector has the unknown operator {other:?}")),
        });
    }
    Ok(terms.join(","))
}

/// Converts the relabelling rules of a Prometheus Operator object to Prometheus's format, keeping
/// their order.
pub(crate) fn convert_relabelings(rules: &Value) -> Vec<Value> {
    let keys = [
        ("sourceLabels", "source_labels"),
        ("separator", "separator"),
        ("targetLabel", "target_label"),
        ("regex", "regex"),
        ("modulus", "modulus"),
        ("replacement", "replacement"),
        ("action", "action"),
    ];

    let convert = |rule: &Value| {
        let convert_field = |(from, to): (&str, &str)| {
            let value = &rule[from];
            // Go's zero values mean unset, except that an empty separator or replacement is a real
            // value.
            let is_unset = value.is_null()
                || *value == json!(0)
                || (*value == json!("") && !["separator", "replacement"].contains(&to));
            let lower_case_action = || {
                value
                    .as_str()
                    .filter(|_| to == "action")
                    .map(|text| json!(text.to_lowercase()))
            };
            (!is_unset).then(|| {
                (
                    to.to_owned(),
                    lower_case_action().unwrap_or_else(|| value.clone()),
                )
            })
        };
        Value::Object(
            keys.into_iter()
                .filter_map(convert_field)
                .collect::<Map<_, _>>(),
        )
    };
    rules
        .as_array()
        .into_iter()
        .flatten()
        .map(convert)
        .collect()
}
