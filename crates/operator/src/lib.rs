//! Converts Prometheus Operator objects to configuration: scrape jobs, rule groups and routes, as
//! the operator generates them for Prometheus and Alertmanager.
//!
//! The input is objects and the contents of their secrets, and the output is text. `node_access`
//! limits the files and credentials of the node that this text can name. The behaviour follows
//! the operator's `pkg/prometheus/promcfg.go` and `pkg/alertmanager/amcfg.go`.
//!
//! `watcher` watches the objects, reads their secrets, keeps both on disk, and reports rejected
//! objects as Kubernetes events. Validating the resulting configuration is left to the caller.

mod alerting;
mod convert;
mod jobs;
mod kubelet;
mod migration;
mod node_access;
mod relabel;
mod secrets;
#[cfg(test)]
mod tests;
mod unused_fields;
mod watcher;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use convert::Converter;
pub use migration::{Migration, MigrationOptions};
pub use node_access::{NodeAccess, is_service_account_token};
pub use secrets::{SecretKind, SecretRef, Secrets};
pub use watcher::{
    KindSelection, MergedObjects, ObjectsVersion, Operator, OperatorConfig, SCRAPE_KINDS,
};

/// The supported kinds of Prometheus Operator objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Kind {
    /// An object that selects Kubernetes Services whose endpoints are scraped.
    ServiceMonitor,
    /// An object that selects pods to scrape.
    PodMonitor,
    /// An object that lists targets to probe through a prober, such as the blackbox exporter.
    Probe,
    /// An object that defines a scrape job with any kind of service discovery.
    ScrapeConfig,
    /// An object that defines recording and alerting rule groups.
    PrometheusRule,
    /// An object that defines Alertmanager routes and receivers for the alerts of its namespace.
    AlertmanagerConfig,
    /// An object that defines service level objectives (SLOs) in the format of Sloth.
    PrometheusServiceLevel,
}

/// The parts of a Kubernetes object that the conversion needs.
#[derive(Clone, Debug, PartialEq)]
pub struct Object {
    /// The Kubernetes kind of the object, such as `ServiceMonitor`.
    pub kind: Kind,
    /// The Kubernetes namespace of the object.
    pub namespace: String,
    /// The Kubernetes name of the object (`metadata.name`).
    pub name: String,
    /// The `spec` field of the object.
    pub spec: Value,
}

/// Which alerts the routes and inhibition rules of an `AlertmanagerConfig` apply to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MatcherStrategy {
    /// Those whose `namespace` label is the object's namespace.
    OnNamespace,
    /// The same, except that the objects in this namespace apply to all alerts.
    OnNamespaceExceptFor(String),
    /// All alerts.
    None,
}

/// The settings that decide what an object means. The operator takes most of them from its
/// `Prometheus` and `Alertmanager` objects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConversionSettings {
    /// What objects may use of the node that reads them.
    pub node_access: NodeAccess,
    /// The namespace and name of the Service through which ServiceMonitors select the kubelets. It
    /// need not exist.
    pub kubelet_service: Option<(String, String)>,
    /// The namespace and name of the `AlertmanagerConfig` whose route is the root of all routes.
    pub global_alertmanager_config: Option<(String, String)>,
    /// The strategy for the other `AlertmanagerConfig` objects; [`MatcherStrategy::OnNamespace`] if unset.
    pub matcher_strategy: Option<MatcherStrategy>,
}

impl ConversionSettings {
    pub(crate) fn is_global(&self, kind: Kind, namespace: &str, name: &str) -> bool {
        let global = self.global_alertmanager_config.as_ref();
        kind == Kind::AlertmanagerConfig
            && global.is_some_and(|it| it.0 == namespace && it.1 == name)
    }
}

/// The configuration text that a Prometheus Operator object was converted to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConvertedObject {
    /// Scrape jobs, in the format of a file listed in `scrape_config_files`.
    Jobs(String),
    /// Rule groups, in the format of a file listed in `rule_files`.
    Rules(String),
    /// SLO definitions, in the format of a file listed in `isobar.slo_files`.
    Slos(String),
    /// Sections of an Alertmanager configuration file: `route` or `root_route`, `receivers`,
    /// `inhibit_rules`, `time_intervals`.
    Alerting(String),
}

impl Kind {
    /// All supported kinds of Prometheus Operator objects.
    pub const ALL: [Self; 7] = [
        Self::ServiceMonitor,
        Self::PodMonitor,
        Self::Probe,
        Self::ScrapeConfig,
        Self::PrometheusRule,
        Self::AlertmanagerConfig,
        Self::PrometheusServiceLevel,
    ];

    /// Returns the name of the kind in Kubernetes.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ServiceMonitor => "ServiceMonitor",
            Self::PodMonitor => "PodMonitor",
            Self::Probe => "Probe",
            Self::ScrapeConfig => "ScrapeConfig",
            Self::PrometheusRule => "PrometheusRule",
            Self::AlertmanagerConfig => "AlertmanagerConfig",
            Self::PrometheusServiceLevel => "PrometheusServiceLevel",
        }
    }

    /// Returns the API group with its version, and the plural resource name that is used in API
    /// paths.
    pub fn api_resource(self) -> (&'static str, &'static str) {
        let stable = "monitoring.coreos.com/v1";
        let alpha = "monitoring.coreos.com/v1alpha1";
        match self {
            Self::ServiceMonitor => (stable, "servicemonitors"),
            Self::PodMonitor => (stable, "podmonitors"),
            Self::Probe => (stable, "probes"),
            Self::ScrapeConfig => (alpha, "scrapeconfigs"),
            Self::PrometheusRule => (stable, "prometheusrules"),
            Self::AlertmanagerConfig => (alpha, "alertmanagerconfigs"),
            Self::PrometheusServiceLevel => ("sloth.slok.dev/v1", "prometheusservicelevels"),
        }
    }
}

impl Object {
    /// Converts the object to configuration. `secrets` records the references that it cannot
    /// resolve yet, and the result is valid only if there are none.
    ///
    /// # Errors
    /// Returns the reason why the object cannot be used.
    pub fn convert_to_prometheus_or_alertmanager_config(
        &self,
        secrets: &Secrets,
        settings: &ConversionSettings,
    ) -> Result<ConvertedObject, String> {
        let converter = Converter {
            namespace: &self.namespace,
            secrets,
        };
        let confine = |mut config: Value| {
            settings.node_access.confine(&mut config, &self.namespace)?;
            Ok::<_, String>(config.to_string())
        };
        let jobs = |jobs: Vec<Value>| {
            confine(json!({ "scrape_configs": jobs })).map(ConvertedObject::Jobs)
        };
        Ok(match self.kind {
            Kind::ServiceMonitor => jobs(jobs::convert_service_monitor(
                self,
                &converter,
                settings.kubelet_service.as_ref(),
            )?)?,
            Kind::PodMonitor => jobs(jobs::convert_pod_monitor(self, &converter)?)?,
            Kind::Probe => jobs(vec![jobs::convert_probe(self, &converter)?])?,
            Kind::ScrapeConfig => jobs(vec![jobs::convert_scrape_config(self, &converter)?])?,
            Kind::PrometheusRule => {
                ConvertedObject::Rules(convert_rule_groups(&self.spec).to_string())
            }
            Kind::PrometheusServiceLevel => ConvertedObject::Slos(
                json!({"kind": self.kind.as_str(), "spec": self.spec}).to_string(),
            ),
            Kind::AlertmanagerConfig => ConvertedObject::Alerting(confine(
                alerting::convert_alertmanager_config(self, &converter, settings)?,
            )?),
        })
    }
}

/// Converts the spec of a `PrometheusRule` to a rule file. The formats are the same, except for a
/// Thanos key and for numeric expressions.
fn convert_rule_groups(spec: &Value) -> Value {
    let mut groups = spec["groups"].clone();
    for group in groups.as_array_mut().into_iter().flatten() {
        if let Some(group) = group.as_object_mut() {
            group.remove("partial_response_strategy");
        }
        let rules = group.get_mut("rules").and_then(Value::as_array_mut);
        for rule in rules.into_iter().flatten() {
            if let Some(Value::Number(number)) = rule.get("expr") {
                rule["expr"] = number.to_string().into();
            }
        }
    }
    json!({ "groups": if groups.is_null() { json!([]) } else { groups } })
}
