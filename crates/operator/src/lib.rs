//! Objects of the Prometheus Operator as configuration: jobs, rule groups and routes, as the operator writes them for
//! Prometheus and Alertmanager.
//!
//! Pure: the input is objects and the contents of their secrets, the output is text. Source of the behaviour:
//! the operator's `pkg/prometheus/promcfg.go` and `pkg/alertmanager/amcfg.go`.
//!
//! Not here: following the objects, reading secrets, and whether a text is a good configuration.

mod alerting;
mod convert;
mod jobs;
mod kubelet;
mod relabel;
mod secrets;
#[cfg(test)]
mod tests;

use serde_json::{Value, json};

use convert::Converter;
pub use secrets::{SecretRef, Secrets, Store};

/// The kinds that are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// Scrapes what is behind services.
    ServiceMonitor,
    /// Scrapes pods.
    PodMonitor,
    /// Has a prober look at addresses.
    Probe,
    /// A job with any discovery.
    ScrapeConfig,
    /// Rule groups.
    PrometheusRule,
    /// Routes and receivers for the alerts of a namespace.
    AlertmanagerConfig,
    /// Sloth's SLOs.
    PrometheusServiceLevel,
}

/// An object, as much of it as matters.
#[derive(Clone, Debug, PartialEq)]
pub struct Object {
    /// What it is.
    pub kind: Kind,
    /// Where it is.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// What it says.
    pub spec: Value,
}

/// What an object is as configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConvertedObject {
    /// A file for `scrape_config_files`.
    Jobs(String),
    /// A file for `rule_files`.
    Rules(String),
    /// A file for `isobar.slo_files`.
    Slos(String),
    /// Parts for the file of an alertmanager: `route`, `receivers`, `inhibit_rules`, `time_intervals`.
    Alerting(String),
}

impl Kind {
    /// All of them.
    pub const ALL: [Self; 7] = [
        Self::ServiceMonitor,
        Self::PodMonitor,
        Self::Probe,
        Self::ScrapeConfig,
        Self::PrometheusRule,
        Self::AlertmanagerConfig,
        Self::PrometheusServiceLevel,
    ];

    /// Its name in Kubernetes.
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

    /// Group with version, and name in paths, of its API.
    pub fn resource(self) -> (&'static str, &'static str) {
        let (stable, alpha) = ("monitoring.coreos.com/v1", "monitoring.coreos.com/v1alpha1");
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
    /// The object as configuration. `secrets` note what they were asked for and do not know yet; the outcome counts only when
    /// there is nothing of that kind. Files of the node are named only if `files` allows that. `kubelet_service` is the namespace
    /// and name of the Service that stands for the kubelets.
    ///
    /// # Errors
    /// What keeps the object from being used.
    pub fn make(
        &self,
        secrets: &Secrets,
        files: bool,
        kubelet_service: Option<&(String, String)>,
    ) -> Result<ConvertedObject, String> {
        let with = Converter { namespace: &self.namespace, secrets, files };
        let jobs = |jobs: Vec<Value>| ConvertedObject::Jobs(json!({ "scrape_configs": jobs }).to_string());
        Ok(match self.kind {
            Kind::ServiceMonitor => jobs(jobs::service_monitor(self, &with, kubelet_service)?),
            Kind::PodMonitor => jobs(jobs::pod_monitor(self, &with)?),
            Kind::Probe => jobs(vec![jobs::probe(self, &with)?]),
            Kind::ScrapeConfig => jobs(vec![jobs::scrape_config(self, &with)?]),
            Kind::PrometheusRule => ConvertedObject::Rules(rules(&self.spec).to_string()),
            Kind::PrometheusServiceLevel => {
                ConvertedObject::Slos(json!({"kind": self.kind.as_str(), "spec": self.spec}).to_string())
            }
            Kind::AlertmanagerConfig => ConvertedObject::Alerting(alerting::parts(self, &with)?.to_string()),
        })
    }
}

/// Rule groups are written as in rule files, but for a key of Thanos and expressions that are numbers.
fn rules(spec: &Value) -> Value {
    let mut groups = spec["groups"].clone();
    for group in groups.as_array_mut().into_iter().flatten() {
        if let Some(group) = group.as_object_mut() {
            group.remove("partial_response_strategy");
        }
        for rule in group["rules"].as_array_mut().into_iter().flatten() {
            if let Some(Value::Number(number)) = rule.get("expr") {
                rule["expr"] = number.to_string().into();
            }
        }
    }
    json!({ "groups": if groups.is_null() { json!([]) } else { groups } })
}
