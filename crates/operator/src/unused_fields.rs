//! Finds the fields of an object that its conversion does not read, such as those that a newer
//! version of the operator has added.
//!
//! Only the mappings from which the conversion picks single fields are listed here. Everything else
//! is converted as a whole, so that an unknown field makes the object invalid.

use serde_json::Value;

use crate::convert::is_null_or_empty_json;
use crate::jobs::{CLIENT_FIELDS, ENDPOINT_FIELDS, SHARED_JOB_FIELDS};
use crate::{Kind, Object};

/// Lists of the fields that are read from a mapping.
type Fields = &'static [&'static [&'static str]];

const MONITOR: &[&str] = &[
    "attachMetadata",
    "jobLabel",
    "namespaceSelector",
    "podTargetLabels",
    "scrapeClass",
    "selector",
    "selectorMechanism",
];
const ENDPOINT: &[&str] = &[
    "filterRunning",
    "interval",
    "metricRelabelings",
    "path",
    "port",
    "relabelings",
    "targetPort",
];
const PROBE: &[&str] = &[
    "interval",
    "jobName",
    "metricRelabelings",
    "module",
    "params",
    "prober",
    "scrapeClass",
    "scrapeTimeout",
    "targets",
];
const PROBER: &[&str] = &[
    "noProxy",
    "path",
    "proxyConnectHeader",
    "proxyFromEnvironment",
    "proxyUrl",
    "scheme",
    "url",
];
const RELABELING: &[&str] = &[
    "action",
    "modulus",
    "regex",
    "replacement",
    "separator",
    "sourceLabels",
    "targetLabel",
];
const RULE_GROUP: &[&str] = &[
    "interval",
    "labels",
    "limit",
    "name",
    "query_offset",
    "rules",
];

/// Returns the fields that are read from the mapping, or from each mapping in the list, called
/// `name`. Returns `None` if it is converted as a whole.
fn fields_read_from(object: &Object, name: &str) -> Option<Fields> {
    Some(match (object.kind, name) {
        (Kind::ServiceMonitor, "spec") => &[
            MONITOR,
            &SHARED_JOB_FIELDS,
            &["endpoints", "serviceDiscoveryRole", "targetLabels"],
        ],
        (Kind::PodMonitor, "spec") => &[MONITOR, &SHARED_JOB_FIELDS, &["podMetricsEndpoints"]],
        (Kind::ServiceMonitor, "endpoints") => &[ENDPOINT, &ENDPOINT_FIELDS, &CLIENT_FIELDS],
        (Kind::PodMonitor, "podMetricsEndpoints") => {
            &[ENDPOINT, &ENDPOINT_FIELDS, &CLIENT_FIELDS, &["portNumber"]]
        }
        (Kind::Probe, "spec") => &[PROBE, &SHARED_JOB_FIELDS, &CLIENT_FIELDS],
        (Kind::Probe, "prober") => &[PROBER],
        (Kind::Probe, "targets") if object.spec["targets"]["staticConfig"].is_object() => {
            &[&["staticConfig"]]
        }
        (Kind::Probe, "targets") => &[&["ingress"]],
        (Kind::Probe, "staticConfig") => &[&["labels", "relabelingConfigs", "static"]],
        (Kind::Probe, "ingress") => &[&["namespaceSelector", "relabelingConfigs", "selector"]],
        (Kind::PrometheusRule, "spec") => &[&["groups"]],
        (Kind::PrometheusRule, "groups") => &[RULE_GROUP],
        (Kind::AlertmanagerConfig, "spec") if object.spec["route"].is_object() => {
            &[&["inhibitRules", "muteTimeIntervals", "receivers", "route"]]
        }
        (Kind::AlertmanagerConfig, "spec") => &[&["inhibitRules"]],
        (Kind::AlertmanagerConfig, "inhibitRules") => &[&["equal", "sourceMatch", "targetMatch"]],
        (_, "attachMetadata") => &[&["node"]],
        (_, "namespaceSelector") => &[&["any", "matchNames"]],
        (_, "selector") => &[&["matchExpressions", "matchLabels"]],
        (_, "metricRelabelings" | "relabelingConfigs" | "relabelings") => &[RELABELING],
        _ => return None,
    })
}

impl Object {
    /// Returns the paths of the fields that are set but have no effect.
    pub fn unused_fields(&self) -> Vec<String> {
        let mut unused = Vec::new();
        if self.kind == Kind::ScrapeConfig {
            for name in ["metricRelabelings", "relabelings"] {
                self.find_unused_fields(
                    &self.spec[name],
                    name,
                    &format!("spec.{name}"),
                    &mut unused,
                );
            }
        } else {
            self.find_unused_fields(&self.spec, "spec", "spec", &mut unused);
        }
        unused
    }

    fn find_unused_fields(&self, value: &Value, name: &str, path: &str, unused: &mut Vec<String>) {
        let Some(read) = fields_read_from(self, name) else {
            return;
        };
        for (index, item) in value.as_array().into_iter().flatten().enumerate() {
            self.find_unused_fields(item, name, &format!("{path}[{index}]"), unused);
        }
        for (key, field) in value.as_object().into_iter().flatten() {
            let path = format!("{path}.{key}");
            if read.iter().any(|fields| fields.contains(&key.as_str())) {
                self.find_unused_fields(field, key, &path, unused);
            } else if !is_null_or_empty_json(field) {
                unused.push(path);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_that_the_conversion_does_not_read_are_listed() {
        let endpoint = json!({
            "port": "web", "tlsConfig": {"insecureSkipVerify": true}, "params": {"selector": ["a"]},
            "newOption": 1, "empty": "", "relabelings": [{"action": "keep", "source_labels": ["a"]}],
        });
        let probe =
            json!({"targets": {"staticConfig": {"static": ["a"]}, "ingress": {"selector": {}}}});
        let rules = json!({"groups": [{"name": "g", "partial_response_strategy": "warn"}]});
        for (kind, spec, expected) in [
            (
                Kind::ServiceMonitor,
                json!({"sampleLimit": 5, "endpoints": [endpoint]}),
                &[
                    "spec.endpoints[0].newOption",
                    "spec.endpoints[0].relabelings[0].source_labels",
                ][..],
            ),
            (
                Kind::PodMonitor,
                json!({"targetLabels": ["a"]}),
                &["spec.targetLabels"],
            ),
            (Kind::Probe, probe, &["spec.targets.ingress"]),
            (
                Kind::ScrapeConfig,
                json!({"staticConfigs": [{"targets": ["a"]}]}),
                &[],
            ),
            (
                Kind::PrometheusRule,
                rules,
                &["spec.groups[0].partial_response_strategy"],
            ),
            (
                Kind::AlertmanagerConfig,
                json!({"receivers": [{"name": "a"}]}),
                &["spec.receivers"],
            ),
        ] {
            let object = Object {
                kind,
                namespace: "shop".into(),
                name: "cart".into(),
                spec,
            };
            assert_eq!(object.unused_fields(), expected);
        }
    }
}
