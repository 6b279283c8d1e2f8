//! The fields of a `Prometheus` object.

use serde_json::{Map, Value, json};

use super::{Migration, Source, items, push, text};
use crate::relabel::convert_relabelings;
use crate::{Kind, SecretKind};

const SCRAPE_CONFIGS_DIR: &str = "/etc/isobar/additional";
/// The fields that are keys of the section `global`.
const GLOBAL_FIELDS: &str = "bodySizeLimit convertClassicHistogramsToNHCB evaluationInterval keepDroppedTargets labelLimit \
    labelNameLengthLimit labelValueLengthLimit nameEscapingScheme nameValidationScheme ruleQueryOffset sampleLimit \
    scrapeClassicHistograms scrapeInterval scrapeNativeHistograms scrapeProtocols scrapeTimeout targetLimit";

/// Returns the Service that the operator among `objects` maintains for the kubelets.
fn find_kubelet_service(objects: &[Value]) -> Option<&str> {
    let containers = objects
        .iter()
        .flat_map(|it| items(&it["spec"]["template"]["spec"]["containers"]));
    (containers.flat_map(|it| items(&it["args"])))
        .find_map(|it| text(it).strip_prefix("--kubelet-service="))
}

fn rename_field(fields: &mut Map<String, Value>, from: &str, to: &str) {
    if let Some(value) = fields.remove(from) {
        fields.insert(to.to_owned(), value);
    }
}

impl Migration {
    pub(super) fn convert_prometheus(
        &mut self,
        source: &mut Source<'_>,
        objects: &[Value],
        service: &str,
    ) -> Result<(), String> {
        for (kind, prefix) in [
            (Kind::ServiceMonitor, "serviceMonitor"),
            (Kind::PodMonitor, "podMonitor"),
            (Kind::Probe, "probe"),
            (Kind::ScrapeConfig, "scrapeConfig"),
            (Kind::PrometheusRule, "rule"),
        ] {
            self.convert_selectors(source, kind, prefix)?;
        }
        // Sloth generates a PrometheusRule for each of these.
        self.operator_setting("kinds")[Kind::PrometheusServiceLevel.as_str()] =
            json!({"enabled": false});
        // Monitors could name the mounts of Prometheus, but not those of Alertmanager.
        let mounts = self.convert_mounts(source);
        if source.take("arbitraryFSAccessThroughSMs")["deny"] == true {
            *self.operator_setting("allow_files") = false.into();
        } else if !mounts.is_empty() {
            *self.operator_setting("allowed_paths") = mounts.into();
        }
        if let Some(kubelets) = find_kubelet_service(objects) {
            self.values["operatorObjects"]["kubeletService"] = kubelets.into();
        }
        if let Some(retention) = source.take("retention").as_str() {
            self.values["retention"]["time"] = retention.into();
        }
        self.convert_access(source);

        self.convert_global_section(source)?;
        self.convert_additional_configs(source, service)?;
        self.convert_remote_write(source, service);
        self.keep_additional_monitors(source);
        Ok(())
    }

    /// Converts the fields that let the clients of Prometheus do more than read.
    fn convert_access(&mut self, source: &mut Source<'_>) {
        let has_otlp_settings = !source.spec.get("otlp").is_none_or(Value::is_null);
        for (field, feature, flag, is_implied) in [
            (
                "enableRemoteWriteReceiver",
                "remote-write-receiver",
                "--web.enable-remote-write-receiver",
                false,
            ),
            (
                "enableOTLPReceiver",
                "otlp-write-receiver",
                "--web.enable-otlp-receiver",
                has_otlp_settings,
            ),
        ] {
            let features = source.spec.get("enableFeatures");
            let has_feature = features.is_some_and(|all| items(all).any(|it| text(it) == feature));
            if source.take(field) == true || has_feature || is_implied {
                push(&mut self.values["extraArgs"], flag.into());
            }
        }
        if source.take("enableAdminAPI") == true {
            push(
                &mut self.values["extraArgs"],
                "--web.enable-admin-api".into(),
            );
            self.lost_fields.push(source.describe(
                "enableAdminAPI: the admin API is served by Isobar's own Service, and not under the old names",
            ));
        }
    }

    fn convert_global_section(&mut self, source: &mut Source<'_>) -> Result<(), String> {
        let mut fields = json!({"scrapeInterval": "30s", "evaluationInterval": "30s"});
        for key in GLOBAL_FIELDS.split(' ') {
            if let Some(value) = source.spec.remove(key) {
                fields[key] = value;
            }
        }
        let mut global = self.convert_with_files(source, &fields)?;

        let mut labels = source
            .take("externalLabels")
            .as_object()
            .cloned()
            .unwrap_or_default();
        labels.retain(|name, value| {
            let varies_by_pod = text(value).contains("$(");
            if varies_by_pod {
                self.lost_fields
                    .push(source.describe(&format!("externalLabels.{name}")));
            }
            !varies_by_pod
        });
        // The operator removes the replica label from alerts, and Isobar has no replicas to tell apart.
        source.take("replicaExternalLabelName");
        let name = source.take("prometheusExternalLabelName");
        if let Some(name) = Some(name.as_str().unwrap_or("prometheus")).filter(|it| !it.is_empty())
        {
            labels.insert(
                name.to_owned(),
                format!("{}/{}", source.namespace, source.name).into(),
            );
        }
        global["external_labels"] = labels.into();
        self.values["config"]["global"] = global;
        Ok(())
    }

    fn convert_additional_configs(
        &mut self,
        source: &mut Source<'_>,
        service: &str,
    ) -> Result<(), String> {
        let name = format!("{service}-additional");
        let jobs = source.take_list_in_secret("additionalScrapeConfigs")?;
        let lines = jobs.iter().flat_map(|text| text.lines());
        let indented = String::from_iter(
            lines
                .filter(|it| it.trim_end() != "---")
                .map(|it| format!("  {it}\n")),
        );
        self.secret = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "namespace": source.namespace},
            "stringData": {"scrape-configs.yml": format!("scrape_configs:\n{indented}")},
        });
        if jobs.is_some() {
            self.mount(SecretKind::Secret, &name, SCRAPE_CONFIGS_DIR);
            self.values["config"]["scrape_config_files"] =
                json!([format!("{SCRAPE_CONFIGS_DIR}/*.yml")]);
        }

        if let Some(rules) = source.take_list_in_secret("additionalAlertRelabelConfigs")? {
            let rules =
                golang::yaml::parse_yaml_document(&rules).map_err(|error| error.to_string())?;
            self.values["config"]["alerting"]["alert_relabel_configs"] = yaml_to_json(&rules);
        }
        Ok(())
    }

    /// Converts the endpoints of remote write. They get Isobar's samples only after the takeover.
    fn convert_remote_write(&mut self, source: &mut Source<'_>, service: &str) {
        for (index, endpoint) in items(&source.take("remoteWrite")).enumerate() {
            let field = source.describe(&format!("remoteWrite[{index}]"));
            let host = text(&endpoint["url"])
                .split("//")
                .nth(1)
                .unwrap_or_default();
            let mut host = host.split([':', '/']).next().unwrap_or_default().split('.');
            if host.next() == Some(service) && host.next().is_none_or(|it| it == source.namespace) {
                self.lost_fields
                    .push(format!("{field}: it leads to Isobar itself"));
                continue;
            }

            let mut fields = endpoint.as_object().cloned().unwrap_or_default();
            let [rules, headers, version] =
                ["writeRelabelConfigs", "headers", "messageVersion"].map(|key| fields.remove(key));
            rename_field(&mut fields, "azureAd", "azuread");
            if let Some(Value::Object(queue)) = fields.get_mut("queueConfig") {
                rename_field(queue, "retryOnRateLimit", "retry_on_http_429");
                if queue.remove("maxRetries").is_some() {
                    self.lost_fields
                        .push(format!("{field}.queueConfig.maxRetries"));
                }
            }
            if let Some(Value::Object(sigv4)) = fields.get_mut("sigv4") {
                rename_field(sigv4, "useFIPSSTSEndpoint", "use_fips_sts_endpoint");
            }
            match self.convert_with_files(source, &fields.into()) {
                Ok(mut converted) => {
                    if let Some(rules) = rules {
                        converted["write_relabel_configs"] = convert_relabelings(&rules).into();
                    }
                    if let Some(headers) = headers {
                        converted["headers"] = headers;
                    }
                    if version.is_some_and(|it| it == "V2.0") {
                        converted["protobuf_message"] = "io.prometheus.write.v2.Request".into();
                    }
                    push(
                        &mut self.takeover_values["config"]["remote_write"],
                        converted,
                    );
                }
                Err(reason) => self.lost_fields.push(format!("{field}: {reason}")),
            }
        }
    }

    /// Keeps the monitors that kube-prometheus-stack deletes with its Prometheus, except the one of
    /// that server itself.
    fn keep_additional_monitors(&mut self, source: &Source<'_>) {
        let prometheus = source
            .neighbours_of_kind("Prometheus")
            .find(|it| it["metadata"]["name"] == source.name);
        let Some(app) = prometheus.and_then(|it| it["metadata"]["labels"]["app"].as_str()) else {
            return;
        };
        for kind in ["ServiceMonitor", "PodMonitor"] {
            for monitor in source.neighbours_of_kind(kind) {
                if monitor["metadata"]["labels"]["app"] == app
                    && monitor["spec"]["selector"]["matchLabels"]["app"] != app
                {
                    let name = text(&monitor["metadata"]["name"]);
                    self.kept_objects
                        .push(format!("{}/{name}", kind.to_lowercase()));
                }
            }
        }
    }
}

/// Converts relabelling rules, whose only number is `modulus`.
fn yaml_to_json(node: &golang::yaml::Node) -> Value {
    use golang::yaml::Kind;
    match &node.kind {
        Kind::List(items) => items.iter().map(yaml_to_json).collect(),
        Kind::Map(pairs) => (pairs.iter())
            .map(|(key, value)| {
                match (
                    key.scalar_text().unwrap_or_default(),
                    value.as_integer::<u64>(),
                ) {
                    (key @ "modulus", Some(number)) => (key, number.into()),
                    (key, _) => (key, yaml_to_json(value)),
                }
            })
            .collect(),
        _ => node.scalar_text().unwrap_or_default().into(),
    }
}
