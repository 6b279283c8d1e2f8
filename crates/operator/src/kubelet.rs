//! Discovers kubelet targets without the Service that the Prometheus Operator maintains for them
//! (`--kubelet-service`).
//!
//! A job that would select this Service discovers the nodes instead, and relabels them to look like
//! its endpoints. That needs no write access, and cannot go stale like a Service that the operator
//! has left behind.

use serde_json::{Value, json};

use crate::Object;
use crate::relabel::sanitize_label_name;

const SERVICE_LABELS: [(&str, &str); 3] = [
    ("app.kubernetes.io/managed-by", "prometheus-operator"),
    ("app.kubernetes.io/name", "kubelet"),
    ("k8s-app", "kubelet"),
];

/// Returns whether the ServiceMonitor `object` would select the kubelet Service in `namespace`.
fn selects_kubelet_service(object: &Object, namespace: &str) -> bool {
    let namespaces = &object.spec["namespaceSelector"];
    let selector = &object.spec["selector"];
    let names = namespaces["matchNames"]
        .as_array()
        .filter(|names| !names.is_empty());
    let label = |key: &str| {
        SERVICE_LABELS
            .iter()
            .find(|(name, _)| *name == key)
            .map(|(_, value)| *value)
    };
    let matches_expression = |expression: &Value| {
        let value = expression["key"].as_str().and_then(label);
        let is_listed = expression["values"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|listed| listed.as_str() == value);
        match expression["operator"].as_str() {
            Some("In") => is_listed,
            Some("NotIn") => !is_listed,
            Some("Exists") => value.is_some(),
            _ => value.is_none(),
        }
    };

    (namespaces["any"] == true
        || names.map_or(object.namespace == namespace, |names| {
            names.iter().any(|name| name == namespace)
        }))
        && selector["matchLabels"]
            .as_object()
            .into_iter()
            .flatten()
            .all(|(key, value)| value.as_str() == label(key))
        && selector["matchExpressions"]
            .as_array()
            .into_iter()
            .flatten()
            .all(matches_expression)
}

/// Adds the kubelets to the `job` of `endpoint`, if the monitor selects their Service. `prefix` is
/// the meta label prefix of the job's discovery role.
pub(crate) fn add_kubelet_targets(
    job: &mut Value,
    object: &Object,
    endpoint: &Value,
    prefix: &str,
    (namespace, name): &(String, String),
) {
    let port = endpoint["port"].as_str().unwrap_or_default();
    let port_number = match port {
        // Keep the discovered port, because each Kubernetes node reports its kubelet's HTTPS port
        // itself.
        "https-metrics" => "${2}",
        "http-metrics" => "10255",
        "cadvisor" => "4194",
        _ => return,
    };
    if !selects_kubelet_service(object, namespace) {
        return;
    }

    let meta = |name: &str| format!("__meta_kubernetes_{name}");
    let kind = format!("{prefix}_address_target_kind");
    // The relabelling rules recognize node targets by their empty namespace, so the namespace label
    // is set last.
    let on_nodes = |source: &str, regex: &str, target: &str, value: &str| json!({"source_labels": [meta("namespace"), source], "regex": format!(";{regex}"), "target_label": target, "replacement": value});
    let set = |target: &str, value: &str| on_nodes(&meta("node_name"), "(.+)", target, value);

    let mut rules = vec![
        json!({"action": "drop", "source_labels": [kind, meta("service_label_k8s_app")], "regex": "Node;kubelet"}),
        on_nodes(
            "__address__",
            "(.+):(.+)",
            "__address__",
            &format!("${{1}}:{port_number}"),
        ),
        set("instance", ""),
        set(&kind, "Node"),
        set(&format!("{prefix}_address_target_name"), "${1}"),
        set(&meta("endpoint_node_name"), "${1}"),
        set(&meta("endpointslice_endpoint_node_name"), "${1}"),
        set(&format!("{prefix}_port_name"), port),
        set(&meta("service_name"), name),
    ];
    for (key, value) in SERVICE_LABELS {
        rules.push(set(
            &meta(&format!("service_label_{}", sanitize_label_name(key))),
            value,
        ));
        rules.push(set(
            &meta(&format!(
                "service_labelpresent_{}",
                sanitize_label_name(key)
            )),
            "true",
        ));
    }
    rules.push(set(&meta("namespace"), namespace));

    for (key, added) in [
        ("relabel_configs", rules),
        ("kubernetes_sd_configs", vec![json!({"role": "node"})]),
    ] {
        if let Some(list) = job[key].as_array_mut() {
            list.splice(1..1, added);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn monitor_selectors_are_matched_against_the_kubelet_service() {
        let selected = |namespaces: Value, selector: Value| {
            let spec = json!({"namespaceSelector": namespaces, "selector": selector});
            let object = Object {
                kind: crate::Kind::ServiceMonitor,
                namespace: "shop".into(),
                name: "a".into(),
                spec,
            };
            selects_kubelet_service(&object, "kube-system")
        };

        assert!(selected(
            json!({"matchNames": ["kube-system"]}),
            json!({"matchLabels": {"k8s-app": "kubelet"}})
        ));
        assert!(!selected(
            json!({"any": true}),
            json!({"matchLabels": {"k8s-app": "kube-scheduler"}})
        ));
        assert!(
            !selected(Value::Null, json!({}))
                && !selected(json!({"matchNames": ["other"]}), json!({}))
        );

        for (operator, is_match) in [
            ("In", true),
            ("NotIn", false),
            ("Exists", true),
            ("DoesNotExist", false),
        ] {
            for (key, expected) in [("k8s-app", is_match), ("other", !is_match)] {
                let selector = json!({"matchExpressions": [{"key": key, "operator": operator, "values": ["kubelet"]}]});
                assert_eq!(
                    selected(json!({"any": true}), selector),
                    expected,
                    "{key} {operator}"
                );
            }
        }
    }
}
