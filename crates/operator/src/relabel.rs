//! Relabelling rules: those of objects, and those that choose targets as selectors say.

use serde_json::{Map, Value, json};

/// The operator's first rule of every job: the job's own name stays known.
pub(crate) fn first() -> Value {
    json!({ "source_labels": ["job"], "target_label": "__tmp_prometheus_job_name" })
}

/// Copies what is not empty.
pub(crate) fn copy(source: &str, target: &str) -> Value {
    json!({ "source_labels": [source], "target_label": target, "regex": "(.+)", "replacement": "${1}" })
}

/// Sets `target` to what `source` has, empty or not.
pub(crate) fn set_from(source: &str, target: &str) -> Value {
    json!({ "source_labels": [source], "target_label": target })
}

/// Sets `target` to a text.
pub(crate) fn set(target: &str, text: &str) -> Value {
    // A dollar sign in a replacement stands for a group.
    json!({ "target_label": target, "replacement": text.replace('$', "$$") })
}

/// Drops pods that have ended.
pub(crate) fn only_running() -> Value {
    json!({ "action": "drop", "source_labels": ["__meta_kubernetes_pod_phase"], "regex": "(Failed|Succeeded)" })
}

/// Keeps targets whose `source` is `text`.
pub(crate) fn keep(source: &str, text: &str) -> Value {
    json!({ "action": "keep", "source_labels": [source], "regex": text })
}

/// What a label of Kubernetes is called in labels of targets.
pub(crate) fn label_name(name: &str) -> String {
    name.chars()
        .map(|letter| if letter.is_ascii_alphanumeric() || letter == '_' { letter } else { '_' })
        .collect()
}

/// Keeps the targets whose `object` (`service`, `pod`, `ingress`) has the labels that `selector` wants.
pub(crate) fn selected(selector: &Value, object: &str) -> Result<Vec<Value>, String> {
    let present = |key: &str| format!("__meta_kubernetes_{object}_labelpresent_{}", label_name(key));
    let one_of = |action: &str, key: &str, values: &str| {
        let label = format!("__meta_kubernetes_{object}_label_{}", label_name(key));
        json!({ "action": action, "source_labels": [label, present(key)], "regex": format!("({values});true") })
    };
    let is_there = |action: &str, key: &str| json!({ "action": action, "source_labels": [present(key)], "regex": "true" });
    let mut rules = Vec::new();
    for (key, value) in selector["matchLabels"].as_object().into_iter().flatten() {
        rules.push(one_of("keep", key, value.as_str().unwrap_or_default()));
    }
    for expression in selector["matchExpressions"].as_array().into_iter().flatten() {
        let key = expression["key"].as_str().unwrap_or_default();
        let values = expression["values"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let values = values.collect::<Vec<_>>().join("|");
        rules.push(match expression["operator"].as_str().unwrap_or_default() {
            "In" => one_of("keep", key, &values),
            "NotIn" => one_of("drop", key, &values),
            "Exists" => is_there("keep", key),
            "DoesNotExist" => is_there("drop", key),
            other => return Err(format!("the selector has the unknown operator {other:?}")),
        });
    }
    Ok(rules)
}

/// A label selector in the notation of the Kubernetes API.
pub(crate) fn selector_text(selector: &Value) -> Result<String, String> {
    let labels = selector["matchLabels"].as_object().into_iter().flatten();
    let mut terms: Vec<_> =
        labels.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect();
    for expression in selector["matchExpressions"].as_array().into_iter().flatten() {
        let key = expression["key"].as_str().unwrap_or_default();
        let values = expression["values"].as_array().into_iter().flatten().filter_map(Value::as_str);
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

/// The rules of an object, in the order that they have there.
pub(crate) fn own(rules: &Value) -> Vec<Value> {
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
        let given = |(from, to): (&str, &str)| {
            let value = &rule[from];
            // What Go writes for nothing; an empty separator or replacement is one.
            let nothing = value.is_null()
                || *value == json!(0)
                || (*value == json!("") && !["separator", "replacement"].contains(&to));
            let small = || value.as_str().filter(|_| to == "action").map(|text| json!(text.to_lowercase()));
            (!nothing).then(|| (to.to_owned(), small().unwrap_or_else(|| value.clone())))
        };
        Value::Object(keys.into_iter().filter_map(given).collect::<Map<_, _>>())
    };
    rules.as_array().into_iter().flatten().map(convert).collect()
}
