//! Generates the scrape jobs of monitors, probes and scrape configurations, with the same job names
//! and order of relabelling rules as the operator.

use serde_json::{Map, Value, json};

use crate::Object;
use crate::convert::Converter;
use crate::relabel::{
    convert_relabelings, format_selector, relabel_rule_copying_label,
    relabel_rule_copying_nonempty_label, relabel_rule_dropping_terminated_pods,
    relabel_rule_keeping_matching_targets, relabel_rule_saving_job_name,
    relabel_rule_setting_label, relabel_rules_from_label_selector, sanitize_label_name,
};

/// The fields that configure the HTTP client and its authentication, in any kind of object.
pub(crate) const CLIENT_FIELDS: [&str; 13] = [
    "authorization",
    "basicAuth",
    "bearerTokenFile",
    "bearerTokenSecret",
    "enableHTTP2",
    "enableHttp2",
    "followRedirects",
    "noProxy",
    "oauth2",
    "proxyConnectHeader",
    "proxyFromEnvironment",
    "proxyUrl",
    "tlsConfig",
];
/// The fields of monitors and probes that apply to all their jobs.
pub(crate) const SHARED_JOB_FIELDS: [&str; 14] = [
    "bodySizeLimit",
    "convertClassicHistogramsToNHCB",
    "fallbackScrapeProtocol",
    "keepDroppedTargets",
    "labelLimit",
    "labelNameLengthLimit",
    "labelValueLengthLimit",
    "nativeHistogramBucketLimit",
    "nativeHistogramMinBucketFactor",
    "sampleLimit",
    "scrapeClassicHistograms",
    "scrapeNativeHistograms",
    "scrapeProtocols",
    "targetLimit",
];
/// The fields of an endpoint that have the same name in a scrape job, apart from the case.
pub(crate) const ENDPOINT_FIELDS: [&str; 6] = [
    "honorLabels",
    "honorTimestamps",
    "params",
    "scheme",
    "scrapeTimeout",
    "trackTimestampsStaleness",
];

type Job = Map<String, Value>;

/// Returns a job for each endpoint of a `ServiceMonitor`.
pub(crate) fn convert_service_monitor(
    object: &Object,
    converter: &Converter<'_>,
    kubelet_service: Option<&(String, String)>,
) -> Result<Vec<Value>, String> {
    let spec = &object.spec;
    let (role, prefix) = match spec["serviceDiscoveryRole"].as_str() {
        Some("EndpointSlice") => ("endpointslice", "__meta_kubernetes_endpointslice"),
        _ => ("endpoints", "__meta_kubernetes_endpoint"),
    };

    let mut jobs = build_scrape_job_per_monitor_endpoint(
        object,
        converter,
        "endpoints",
        role,
        |endpoint, rules| {
            if !has_role_selector(spec) {
                rules.extend(relabel_rules_from_label_selector(
                    &spec["selector"],
                    "service",
                )?);
            }
            if let Some(port) = non_empty_text(&endpoint["port"]) {
                rules.push(relabel_rule_keeping_matching_targets(
                    &format!("{prefix}_port_name"),
                    &port,
                ));
            } else {
                rules.extend(container_port_rule(&endpoint["targetPort"]));
            }

            let target = [
                format!("{prefix}_address_target_kind"),
                format!("{prefix}_address_target_name"),
            ];
            for (kind, label) in [("Node", "node"), ("Pod", "pod")] {
                rules.push(json!({
                "source_labels": target, "separator": ";", "regex": format!("{kind};(.*)"), "replacement": "${1}",
                "target_label": label,
            }));
            }
            for (source, label) in [
                ("namespace", "namespace"),
                ("service_name", "service"),
                ("pod_name", "pod"),
                ("pod_container_name", "container"),
            ] {
                rules.push(relabel_rule_copying_label(
                    &format!("__meta_kubernetes_{source}"),
                    label,
                ));
            }
            if endpoint["filterRunning"] != json!(false) {
                rules.push(relabel_rule_dropping_terminated_pods());
            }

            add_target_label_rules(&spec["targetLabels"], "service", rules);
            add_target_label_rules(&spec["podTargetLabels"], "pod", rules);
            rules.push(json!({
            "source_labels": ["__meta_kubernetes_service_name"], "target_label": "job", "replacement": "${1}",
        }));
            add_job_label_rule(spec, "service", rules);
            Ok(())
        },
    )?;

    if let Some(service) = kubelet_service {
        for (index, job) in jobs.iter_mut().enumerate() {
            crate::kubelet::add_kubelet_targets(
                job,
                object,
                &spec["endpoints"][index],
                prefix,
                service,
            );
        }
    }
    Ok(jobs)
}

/// Returns a job for each endpoint of a `PodMonitor`.
pub(crate) fn convert_pod_monitor(
    object: &Object,
    converter: &Converter<'_>,
) -> Result<Vec<Value>, String> {
    let spec = &object.spec;
    build_scrape_job_per_monitor_endpoint(
        object,
        converter,
        "podMetricsEndpoints",
        "pod",
        |endpoint, rules| {
            if endpoint["filterRunning"] != json!(false) {
                rules.push(relabel_rule_dropping_terminated_pods());
            }
            if !has_role_selector(spec) {
                rules.extend(relabel_rules_from_label_selector(&spec["selector"], "pod")?);
            }

            let number = non_empty_text(&endpoint["portNumber"]).filter(|number| number != "0");
            rules.extend(match (non_empty_text(&endpoint["port"]), number) {
                (Some(name), _) => Some(relabel_rule_keeping_matching_targets(
                    "__meta_kubernetes_pod_container_port_name",
                    &name,
                )),
                (None, Some(number)) => Some(relabel_rule_keeping_matching_targets(
                    "__meta_kubernetes_pod_container_port_number",
                    &number,
                )),
                (None, None) => container_port_rule(&endpoint["targetPort"]),
            });

            for (source, label) in [
                ("namespace", "namespace"),
                ("pod_container_name", "container"),
                ("pod_name", "pod"),
            ] {
                rules.push(relabel_rule_copying_label(
                    &format!("__meta_kubernetes_{source}"),
                    label,
                ));
            }
            add_target_label_rules(&spec["podTargetLabels"], "pod", rules);
            rules.push(relabel_rule_setting_label(
                "job",
                &format!("{}/{}", object.namespace, object.name),
            ));
            add_job_label_rule(spec, "pod", rules);
            Ok(())
        },
    )
}

/// Returns the job of a `Probe`, which scrapes the prober once for each target.
pub(crate) fn convert_probe(object: &Object, converter: &Converter<'_>) -> Result<Value, String> {
    let spec = &object.spec;
    let prober = &object.spec["prober"];
    let url = non_empty_text(&prober["url"])
        .ok_or("prober.url is missing: the address of the prober, without a scheme")?;

    let mut job = new_scrape_job(object, "probe", None, spec, converter)?;
    converter.copy_kubernetes_fields_to_config(
        prober,
        &[
            "noProxy",
            "proxyConnectHeader",
            "proxyFromEnvironment",
            "proxyUrl",
            "scheme",
        ],
        &mut job,
    )?;
    converter.copy_kubernetes_fields_to_config(spec, &CLIENT_FIELDS, &mut job)?;
    converter.copy_kubernetes_fields_to_config(spec, &["scrapeTimeout"], &mut job)?;
    job.insert(
        "metrics_path".into(),
        non_empty_text(&prober["path"])
            .unwrap_or_else(|| "/probe".into())
            .into(),
    );
    set_job_field_if_non_empty(&mut job, "scrape_interval", &spec["interval"]);

    let mut params = Job::new();
    for param in spec["params"].as_array().into_iter().flatten() {
        params.insert(
            non_empty_text(&param["name"]).unwrap_or_default(),
            param["values"].clone(),
        );
    }
    if let Some(module) = non_empty_text(&spec["module"]) {
        params.insert("module".into(), json!([module]));
    }
    job.insert("params".into(), Value::Object(params));

    let mut rules = vec![relabel_rule_saving_job_name()];
    if let Some(name) = non_empty_text(&spec["jobName"]) {
        rules.push(relabel_rule_setting_label("job", &name));
    }

    let static_config = &spec["targets"]["staticConfig"];
    let ingress = &spec["targets"]["ingress"];
    if static_config.is_object() {
        let mut labels = static_config["labels"]
            .as_object()
            .cloned()
            .unwrap_or_default();
        labels
            .entry("namespace")
            .or_insert_with(|| object.namespace.clone().into());
        job.insert(
            "static_configs".into(),
            json!([{ "targets": static_config["static"], "labels": labels }]),
        );
        rules.push(relabel_rule_copying_label("__address__", "__param_target"));
    } else if ingress.is_object() {
        rules.extend(relabel_rules_from_label_selector(
            &ingress["selector"],
            "ingress",
        )?);
        job.insert(
            "kubernetes_sd_configs".into(),
            kubernetes_sd_configs(object, ingress, "ingress")?,
        );
        rules.push(json!({
            "source_labels": ["__meta_kubernetes_ingress_scheme", "__address__", "__meta_kubernetes_ingress_path"],
            "regex": "(.+);(.+);(.+)", "target_label": "__param_target", "replacement": "${1}://${2}${3}",
        }));
        rules.push(relabel_rule_copying_label(
            "__meta_kubernetes_namespace",
            "namespace",
        ));
        rules.push(relabel_rule_copying_label(
            "__meta_kubernetes_ingress_name",
            "ingress",
        ));
        rules.push(relabel_rule_copying_label(
            "__address__",
            "__tmp_ingress_address",
        ));
    } else {
        return Err("targets has neither staticConfig nor ingress".into());
    }

    rules.push(relabel_rule_copying_label("__param_target", "instance"));
    rules.push(relabel_rule_setting_label("__address__", &url));
    rules.extend(convert_relabelings(if static_config.is_object() {
        &static_config["relabelingConfigs"]
    } else {
        &ingress["relabelingConfigs"]
    }));
    Ok(add_relabel_configs(job, rules, &spec["metricRelabelings"]))
}

/// Returns the job of a `ScrapeConfig`, whose fields map almost directly to those of configuration
/// files.
pub(crate) fn convert_scrape_config(
    object: &Object,
    converter: &Converter<'_>,
) -> Result<Value, String> {
    let spec = &object.spec;
    let mut job = new_scrape_job(object, "scrapeConfig", None, &Value::Null, converter)?;
    let handled_separately = ["jobName", "metricRelabelings", "relabelings", "scrapeClass"];
    for (key, value) in spec.as_object().into_iter().flatten() {
        if !handled_separately.contains(&key.as_str()) {
            job.extend(converter.convert_kubernetes_field_to_config(key, value)?);
        }
    }

    // Remove `authorization` from IONOS discovery that uses `oauth2`; it is present only because
    // the CRD schema requires it.
    let ionos = job
        .get_mut("ionos_sd_configs")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten();
    for config in ionos
        .filter_map(Value::as_object_mut)
        .filter(|config| config.contains_key("oauth2"))
    {
        config.remove("authorization");
    }

    let mut rules = vec![relabel_rule_saving_job_name()];
    if let Some(name) = non_empty_text(&spec["jobName"]) {
        rules.push(relabel_rule_setting_label("job", &name));
    }
    rules.extend(convert_relabelings(&spec["relabelings"]));
    Ok(add_relabel_configs(job, rules, &spec["metricRelabelings"]))
}

/// Returns a job for each endpoint in the list `key`. `add_target_rules` adds the relabelling rules
/// that turn discovered objects into targets.
fn build_scrape_job_per_monitor_endpoint(
    object: &Object,
    converter: &Converter<'_>,
    key: &str,
    role: &str,
    add_target_rules: impl Fn(&Value, &mut Vec<Value>) -> Result<(), String>,
) -> Result<Vec<Value>, String> {
    let kind = if role == "pod" {
        "podMonitor"
    } else {
        "serviceMonitor"
    };
    let jobs = object.spec[key]
        .as_array()
        .into_iter()
        .flatten()
        .enumerate()
        .map(|(index, endpoint)| {
            let mut job = new_scrape_job(object, kind, Some(index), &object.spec, converter)?;
            converter.copy_kubernetes_fields_to_config(endpoint, &ENDPOINT_FIELDS, &mut job)?;
            converter.copy_kubernetes_fields_to_config(endpoint, &CLIENT_FIELDS, &mut job)?;
            set_job_field_if_non_empty(&mut job, "scrape_interval", &endpoint["interval"]);
            set_job_field_if_non_empty(&mut job, "metrics_path", &endpoint["path"]);
            job.insert(
                "kubernetes_sd_configs".into(),
                kubernetes_sd_configs(object, &object.spec, role)?,
            );

            let mut rules = vec![relabel_rule_saving_job_name()];
            add_target_rules(endpoint, &mut rules)?;
            let port = non_empty_text(&endpoint["port"])
                .or_else(|| non_empty_text(&endpoint["targetPort"]));
            rules.extend(port.map(|port| relabel_rule_setting_label("endpoint", &port)));
            rules.extend(convert_relabelings(&endpoint["relabelings"]));
            Ok(add_relabel_configs(
                job,
                rules,
                &endpoint["metricRelabelings"],
            ))
        });
    jobs.collect()
}

/// Creates a scrape job with its name and the [`SHARED_JOB_FIELDS`] of `spec`.
fn new_scrape_job(
    object: &Object,
    kind: &str,
    index: Option<usize>,
    spec: &Value,
    converter: &Converter<'_>,
) -> Result<Job, String> {
    if let Some(class) = non_empty_text(&object.spec["scrapeClass"]) {
        return Err(format!(
            "unknown scrapeClass {class:?}: scrape classes are part of Prometheus objects, which are not read"
        ));
    }

    let index = index.map_or(String::new(), |index| format!("/{index}"));
    let mut job = Job::new();
    job.insert(
        "job_name".into(),
        format!("{kind}/{}/{}{index}", object.namespace, object.name).into(),
    );
    converter.copy_kubernetes_fields_to_config(spec, &SHARED_JOB_FIELDS, &mut job)?;
    Ok(job)
}

fn add_relabel_configs(mut job: Job, rules: Vec<Value>, metric_relabelings: &Value) -> Value {
    job.insert("relabel_configs".into(), rules.into());
    let metric_relabelings = convert_relabelings(metric_relabelings);
    if !metric_relabelings.is_empty() {
        job.insert("metric_relabel_configs".into(), metric_relabelings.into());
    }
    Value::Object(job)
}

/// Returns the Kubernetes discovery for the namespaces that `spec` selects, which default to the
/// object's own.
fn kubernetes_sd_configs(object: &Object, spec: &Value, role: &str) -> Result<Value, String> {
    let selector = &spec["namespaceSelector"];
    let mut config = json!({ "role": role });
    if selector["any"] != json!(true) {
        let names = selector["matchNames"]
            .as_array()
            .filter(|names| !names.is_empty());
        let names = names.map_or_else(|| json!([object.namespace]), |names| json!(names));
        config["namespaces"] = json!({ "names": names });
    }

    if spec["attachMetadata"]["node"] == json!(true) {
        config["attach_metadata"] = json!({ "node": true });
    }
    if has_role_selector(spec) {
        let label = format_selector(&spec["selector"])?;
        let roles = [role]
            .into_iter()
            .chain((role != "pod").then_some("service"));
        config["selectors"] = roles
            .map(|role| json!({ "role": role, "label": label }))
            .collect();
    }
    Ok(json!([config]))
}

/// Returns whether the monitor's label selector is evaluated by the Kubernetes API server
/// (`RoleSelector`) instead of by relabelling rules.
fn has_role_selector(spec: &Value) -> bool {
    spec["selectorMechanism"] == "RoleSelector"
}

/// Adds rules that copy the labels listed in `names` from the service or pod to its targets.
fn add_target_label_rules(names: &Value, object: &str, rules: &mut Vec<Value>) {
    for name in names
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
    {
        let name = sanitize_label_name(name);
        rules.push(relabel_rule_copying_nonempty_label(
            &format!("__meta_kubernetes_{object}_label_{name}"),
            &name,
        ));
    }
}

/// Adds a rule that takes the `job` label from the label that `jobLabel` names, if it is set.
fn add_job_label_rule(spec: &Value, object: &str, rules: &mut Vec<Value>) {
    if let Some(label) = non_empty_text(&spec["jobLabel"]) {
        rules.push(relabel_rule_copying_nonempty_label(
            &format!(
                "__meta_kubernetes_{object}_label_{}",
                sanitize_label_name(&label)
            ),
            "job",
        ));
    }
}

/// Returns a rule that keeps the container port with the given name or number, or `None` if the
/// port is unset.
fn container_port_rule(port: &Value) -> Option<Value> {
    let attribute = if port.is_number() { "number" } else { "name" };
    let port = non_empty_text(port).filter(|port| port != "0")?;
    Some(relabel_rule_keeping_matching_targets(
        &format!("__meta_kubernetes_pod_container_port_{attribute}"),
        &port,
    ))
}

fn set_job_field_if_non_empty(job: &mut Job, key: &str, value: &Value) {
    if let Some(text) = non_empty_text(value) {
        job.insert(key.into(), text.into());
    }
}

/// Returns a JSON string or number as text. Returns `None` for an empty string or any other value.
fn non_empty_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()).filter(|text| !text.is_empty()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}
