//! Converts a `Prometheus` and an `Alertmanager` object to values of Isobar's Helm chart.
//!
//! A conversion takes the fields that it understands out of a copy of the `spec`. Whatever is left
//! is reported, so no field is lost silently, not even one of a newer operator.

mod alertmanager;
mod mounts;
mod prometheus;
#[cfg(test)]
mod tests;

use base64::Engine as _;
use serde_json::{Map, Value, json};

use crate::Kind;
use crate::convert::is_null_or_empty_json;
use crate::relabel::format_selector;

/// The fields that only say how the operator runs the old servers.
const POD_FIELDS: &str = "affinity automountServiceAccountToken baseImage clusterAdvertiseAddress clusterGossipInterval clusterLabel \
    clusterPeerTimeout clusterPushpullInterval clusterTLS disableCompaction dnsConfig dnsPolicy enableServiceLinks \
    forceEnableClusterMode hostUsers image imagePullPolicy imagePullSecrets listenLocal logFormat logLevel \
    maximumStartupDurationSeconds minReadySeconds nodeSelector persistentVolumeClaimRetentionPolicy podManagementPolicy podMetadata \
    portName priorityClassName reloadStrategy replicas resources runtime schedulerName securityContext serviceAccountName serviceName \
    sha shards storage tag terminationGracePeriodSeconds tolerations topologySpreadConstraints updateStrategy version walCompression";

/// Which objects to convert.
#[derive(Debug, Default)]
pub struct MigrationOptions {
    /// The name of the `Prometheus` object; needed if there are several.
    pub prometheus: Option<String>,
    /// The name of the `Alertmanager` object; needed if there are several.
    pub alertmanager: Option<String>,
    /// The name of Isobar's Service.
    pub service: String,
}

/// What a release of the chart needs in order to replace the two objects.
#[derive(Debug, Default)]
pub struct Migration {
    /// The values with which Isobar runs beside the old servers.
    pub values: Value,
    /// Further values, which would disturb the old servers while those run.
    pub takeover_values: Value,
    /// The manifest of a Secret that the values mount.
    pub secret: Value,
    /// The existing objects that the values need, as `KIND/NAME`.
    pub kept_objects: Vec<String>,
    /// The Services whose names the chart takes over, as `service/NAME`.
    pub services: Vec<String>,
    /// The fields that affect samples or alerts, and have no counterpart in the values.
    pub lost_fields: Vec<String>,
    /// The fields that describe the old pods.
    pub pod_fields: Vec<String>,
}

/// A `Prometheus` or `Alertmanager` object with the fields that are not converted yet.
struct Source<'a> {
    kind: &'static str,
    name: &'a str,
    namespace: &'a str,
    spec: Map<String, Value>,
    /// The objects of its namespace.
    neighbours: Vec<&'a Value>,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the annotations of `object`, except those that Helm and kubectl maintain.
fn own_annotations(object: &Value) -> Map<String, Value> {
    let mut annotations = object["metadata"]["annotations"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    annotations.retain(|name, _| !name.contains("helm.sh/") && !name.starts_with("kubectl."));
    annotations
}

/// Appends `item` to `list`, which may still be null, unless it is there.
fn push(list: &mut Value, item: Value) {
    match list {
        Value::Array(items) if items.contains(&item) => {}
        Value::Array(items) => items.push(item),
        _ => *list = json!([item]),
    }
}

impl<'a> Source<'a> {
    fn find(
        objects: &'a [Value],
        kind: &'static str,
        name: Option<&str>,
    ) -> Result<Option<Self>, String> {
        let name_of = |object: &'a Value| text(&object["metadata"]["name"]);
        let of_kind = objects.iter().filter(|it| it["kind"] == kind);
        let found =
            Vec::from_iter(of_kind.filter(|it| name.is_none_or(|name| name_of(it) == name)));
        let object = match (&found[..], name) {
            ([], None) => return Ok(None),
            ([], Some(name)) => return Err(format!("there is no {kind} object named {name:?}")),
            ([object], _) => *object,
            _ => {
                let (names, flag) = (
                    Vec::from_iter(found.into_iter().map(name_of)),
                    kind.to_lowercase(),
                );
                return Err(format!(
                    "there are several {kind} objects, {names:?}; choose one with --{flag}"
                ));
            }
        };
        let namespace = &object["metadata"]["namespace"];
        Ok(Some(Self {
            kind,
            name: name_of(object),
            namespace: text(namespace),
            spec: object["spec"].as_object().cloned().unwrap_or_default(),
            neighbours: objects
                .iter()
                .filter(|it| it["metadata"]["namespace"] == *namespace)
                .collect(),
        }))
    }

    /// Marks the field `key` as converted, and returns its value or null.
    fn take(&mut self, key: &str) -> Value {
        self.spec.remove(key).unwrap_or_default()
    }

    fn neighbours_of_kind(&self, kind: &'a str) -> impl Iterator<Item = &'a Value> + use<'a> {
        self.neighbours
            .clone()
            .into_iter()
            .filter(move |it| it["kind"] == kind)
    }

    fn find_secret(&self, name: &str) -> Option<&'a Value> {
        self.neighbours_of_kind("Secret")
            .find(|it| it["metadata"]["name"] == name)
    }

    /// Takes the field `key`, which refers to a key of a Secret, and returns the YAML text there.
    fn take_list_in_secret(&mut self, key: &str) -> Result<Option<String>, String> {
        let reference = self.take(key);
        if reference.is_null() {
            return Ok(None);
        }
        let (name, entry) = (text(&reference["name"]), text(&reference["key"]));
        let Some(encoded) = self
            .find_secret(name)
            .and_then(|it| it["data"][entry].as_str())
        else {
            return match reference["optional"] == true {
                true => Ok(None),
                false => Err(format!(
                    "{}: the input has no Secret {name:?} with the key {entry:?}",
                    self.describe(key)
                )),
            };
        };
        let bytes = base64::engine::general_purpose::STANDARD
            .decode(encoded)
            .unwrap_or_default();
        let list = String::from_utf8_lossy(&bytes).into_owned();
        match golang::yaml::parse_yaml_document(&list) {
            Ok(_) => Ok(Some(list)),
            Err(error) => Err(format!("{}: {error}", self.describe(key))),
        }
    }

    fn describe(&self, field: &str) -> String {
        format!(
            "{} {}/{}: spec.{field}",
            self.kind, self.namespace, self.name
        )
    }
}

impl Migration {
    /// Converts the `Prometheus` and the `Alertmanager` among `objects`, which must also include their
    /// Secrets and Services.
    ///
    /// # Errors
    /// An object is missing, ambiguous or invalid.
    pub fn from_objects(objects: &[Value], options: &MigrationOptions) -> Result<Self, String> {
        let prometheus = Source::find(objects, "Prometheus", options.prometheus.as_deref())?;
        let mut prometheus = prometheus.ok_or("the input has no Prometheus object")?;
        let alertmanager = Source::find(objects, "Alertmanager", options.alertmanager.as_deref())?;
        let mut migration = Self {
            // The operator reads the Secrets of every namespace too.
            values: json!({"operatorObjects": {"enabled": true, "secretNamespaces": ["*"]}}),
            takeover_values: json!({}),
            ..Self::default()
        };

        migration.convert_prometheus(&mut prometheus, objects, &options.service)?;
        match alertmanager {
            Some(source) if source.namespace != prometheus.namespace => {
                return Err(
                    "the Prometheus and the Alertmanager are in different namespaces".into(),
                );
            }
            Some(mut source) => {
                migration.convert_alertmanager(&mut source)?;
                migration.take_over_services(&source, 9093, "alertmanager");
                migration.report_remaining_fields(&source);
            }
            None => {
                migration.operator_setting("kinds")["AlertmanagerConfig"] =
                    json!({"enabled": false})
            }
        }
        migration.take_over_services(&prometheus, 9090, "external");
        migration.keep_ingresses(&prometheus);
        migration.remove_replaced_alertmanagers(&mut prometheus);
        migration.report_remaining_fields(&prometheus);
        migration.kept_objects.sort();
        migration.kept_objects.dedup();
        Ok(migration)
    }

    fn operator_setting(&mut self, key: &str) -> &mut Value {
        &mut self.values["config"]["isobar"]["prometheus_operator"][key]
    }

    /// Converts the selectors of `kind`, whose fields start with `prefix`. An absent selector selects
    /// no object, and an absent namespace selector only the source's namespace.
    fn convert_selectors(
        &mut self,
        source: &mut Source<'_>,
        kind: Kind,
        prefix: &str,
    ) -> Result<(), String> {
        let mut take = |suffix: &str| {
            let key = format!("{prefix}{suffix}");
            let selector = Some(source.take(&key)).filter(|it| !it.is_null());
            let selector = selector.map(|it| format_selector(&it)).transpose();
            selector.map_err(|error| format!("{}: {error}", source.describe(&key)))
        };
        let (objects, namespaces) = (take("Selector")?, take("NamespaceSelector")?);
        let own_namespace = format!("kubernetes.io/metadata.name={}", source.namespace);
        self.operator_setting("kinds")[kind.as_str()] = match objects {
            None => json!({"enabled": false}),
            Some(objects) => {
                json!({"selector": objects, "namespace_selector": namespaces.unwrap_or(own_namespace)})
            }
        };
        Ok(())
    }

    /// Adds an alias for each Service that leads to `port` of the pods of `source`. Whatever leads to
    /// such a Service, such as an Ingress, then gets `access`, which is what the old server allowed.
    fn take_over_services(&mut self, source: &Source<'_>, port: u16, access: &str) {
        let app = source.kind.to_lowercase();
        let port_name = source.spec.get("portName").map_or("web", text);
        for service in source.neighbours_of_kind("Service") {
            let selector = &service["spec"]["selector"];
            let names = [&selector[&app], &selector["operator.prometheus.io/name"]];
            let is_own = names
                .iter()
                .all(|name| name.is_null() || *name == source.name);
            if selector["app.kubernetes.io/name"] != *app || !is_own {
                continue;
            }
            let name = text(&service["metadata"]["name"]);
            let ports = items(&service["spec"]["ports"])
                .filter(|it| it["targetPort"] == port || it["targetPort"] == port_name);
            let Some(port) = ports.into_iter().next() else {
                continue;
            };
            let mut alias = json!({
                "name": name, "port": port["port"], "portName": port["name"].as_str().unwrap_or("http"), "access": access,
            });
            if let Some(kind @ ("NodePort" | "LoadBalancer")) = service["spec"]["type"].as_str() {
                alias["type"] = kind.into();
                // These decide who can reach a load balancer.
                alias["annotations"] = own_annotations(service).into();
                alias["loadBalancerSourceRanges"] =
                    items(&service["spec"]["loadBalancerSourceRanges"])
                        .cloned()
                        .collect();
            }
            push(&mut self.takeover_values["service"]["aliases"], alias);
            self.services.push(format!("service/{name}"));
            // A Service of the operator is deleted with its owner, whatever its annotations say.
            if service["metadata"]["ownerReferences"].is_null() {
                self.kept_objects.push(format!("service/{name}"));
            }
        }
    }

    /// Keeps the Ingresses that lead to a Service which Isobar takes over.
    fn keep_ingresses(&mut self, source: &Source<'_>) {
        for ingress in source.neighbours_of_kind("Ingress") {
            let paths = items(&ingress["spec"]["rules"]).flat_map(|it| items(&it["http"]["paths"]));
            let backends = paths
                .map(|it| &it["backend"])
                .chain([&ingress["spec"]["defaultBackend"]]);
            let mut services =
                backends.map(|it| format!("service/{}", text(&it["service"]["name"])));
            if services.any(|it| self.services.contains(&it)) {
                self.kept_objects
                    .push(format!("ingress/{}", text(&ingress["metadata"]["name"])));
            }
        }
    }

    /// Leaves only the entries of `alerting.alertmanagers` that do not lead to Isobar afterwards.
    fn remove_replaced_alertmanagers(&mut self, prometheus: &mut Source<'_>) {
        for (index, entry) in items(&prometheus.take("alerting")["alertmanagers"]).enumerate() {
            let is_near = entry["namespace"]
                .as_str()
                .is_none_or(|it| it == prometheus.namespace);
            let field = format!("alerting.alertmanagers[{index}]");
            if !is_near
                || !self
                    .services
                    .contains(&format!("service/{}", text(&entry["name"])))
            {
                self.lost_fields.push(prometheus.describe(&field));
            } else if !entry["alertRelabelings"].is_null() {
                self.lost_fields
                    .push(prometheus.describe(&format!("{field}.alertRelabelings")));
            }
        }
    }

    fn report_remaining_fields(&mut self, source: &Source<'_>) {
        let account = source.spec.get("serviceAccountName");
        let accounts = source.neighbours_of_kind("ServiceAccount");
        for account in accounts.filter(|it| Some(&it["metadata"]["name"]) == account) {
            // They often give the pods a cloud identity.
            for name in own_annotations(account).keys() {
                self.lost_fields
                    .push(source.describe(&format!("serviceAccountName: its annotation {name}")));
            }
        }

        let mut pod_fields = Vec::new();
        for (key, value) in &source.spec {
            if is_null_or_empty_json(value)
                || *value == false
                || key == "routePrefix" && value == "/"
            {
                continue;
            } else if POD_FIELDS.split(' ').any(|name| name == key) {
                pod_fields.push(key.as_str());
            } else {
                self.lost_fields.push(source.describe(key));
            }
        }
        if !pod_fields.is_empty() {
            self.pod_fields
                .push(source.describe(&format!("{{{}}}", pod_fields.join(", "))));
        }
    }
}
