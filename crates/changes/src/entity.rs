//! The one definition of what a series belongs to. This file has what its own labels say, and
//! `entity/directory.rs` adds what other series say about it.

mod directory;

use model::Labels;

pub use self::directory::find_entities;
pub(crate) use self::directory::{Directory, Needs, Object, names_object, object_label};

/// A property of an [`Entity`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Field {
    /// The Isobar region.
    Region,
    /// The tenant, in a query of several.
    Tenant,
    /// The region of a cloud, or the data centre.
    Location,
    /// The Kubernetes cluster.
    Cluster,
    /// The environment, such as production.
    Environment,
    /// The namespace.
    Namespace,
    /// The job of the service.
    Job,
    /// The application, which tells apart the services of one job.
    Application,
    /// The kind of the workload, such as `Deployment`.
    WorkloadKind,
    /// The name of the workload.
    Workload,
    /// The pod.
    Pod,
    /// The Kubernetes node.
    Node,
}

impl Field {
    /// The fields that a label gives directly.
    pub const OF_LABELS: [Self; 10] = [
        Self::Region,
        Self::Tenant,
        Self::Location,
        Self::Cluster,
        Self::Environment,
        Self::Namespace,
        Self::Job,
        Self::Application,
        Self::Pod,
        Self::Node,
    ];

    /// Returns the name in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Region => "region",
            Self::Tenant => "tenant",
            Self::Location => "location",
            Self::Cluster => "cluster",
            Self::Environment => "environment",
            Self::Namespace => "namespace",
            Self::Job => "job",
            Self::Application => "application",
            Self::WorkloadKind => "workloadKind",
            Self::Workload => "workload",
            Self::Pod => "pod",
            Self::Node => "node",
        }
    }

    /// Returns the names of the labels that give the field, the preferred first.
    pub fn label_names(self) -> &'static [&'static str] {
        match self {
            Self::Region => &[query::REGION_LABEL],
            Self::Tenant => &["__tenant_id__"],
            Self::Location => &["region", "cloud_region", "cloud.region", "datacenter", "dc"],
            Self::Cluster => &[
                "cluster",
                "k8s_cluster_name",
                "k8s.cluster.name",
                "cluster_name",
                "kubernetes_cluster",
            ],
            Self::Environment => &[
                "env",
                "environment",
                "deployment_environment_name",
                "deployment.environment.name",
                "deployment_environment",
                "deployment.environment",
            ],
            Self::Namespace => &[
                "namespace",
                "kubernetes_namespace",
                "k8s_namespace_name",
                "k8s.namespace.name",
            ],
            Self::Job => &["job"],
            Self::Application => &["app_kubernetes_io_name", "app", "application"],
            Self::WorkloadKind | Self::Workload => &[],
            Self::Pod => &["pod", "kubernetes_pod_name", "k8s_pod_name", "k8s.pod.name"],
            Self::Node => &["node", "kubernetes_node", "k8s_node_name", "k8s.node.name"],
        }
    }

    pub(crate) fn value_in(self, labels: &Labels) -> Option<&str> {
        self.label_names().iter().find_map(|name| labels.get(name))
    }
}

/// Names are unique only within these fields.
pub(crate) const SURROUNDINGS: [Field; 5] = [
    Field::Region,
    Field::Tenant,
    Field::Location,
    Field::Cluster,
    Field::Environment,
];
/// The surroundings of a whole cluster, in which workloads may have different environments.
pub(crate) const CLUSTER: [Field; 4] = [
    Field::Region,
    Field::Tenant,
    Field::Location,
    Field::Cluster,
];
pub(crate) const SERVICE: [Field; 3] = [Field::Namespace, Field::Job, Field::Application];

/// The kinds of workloads, each with its label in kube-state-metrics and its attribute in
/// OpenTelemetry. An owner precedes what it owns.
pub(crate) const WORKLOAD_KINDS: [(&str, &str, [&str; 2]); 6] = [
    (
        "Deployment",
        "deployment",
        ["k8s_deployment_name", "k8s.deployment.name"],
    ),
    (
        "StatefulSet",
        "statefulset",
        ["k8s_statefulset_name", "k8s.statefulset.name"],
    ),
    (
        "DaemonSet",
        "daemonset",
        ["k8s_daemonset_name", "k8s.daemonset.name"],
    ),
    (
        "CronJob",
        "cronjob",
        ["k8s_cronjob_name", "k8s.cronjob.name"],
    ),
    ("Job", "job_name", ["k8s_job_name", "k8s.job.name"]),
    (
        "ReplicaSet",
        "replicaset",
        ["k8s_replicaset_name", "k8s.replicaset.name"],
    ),
];

pub(crate) fn is_label_of(fields: &[Field], name: &str) -> bool {
    fields.iter().any(|it| it.label_names().contains(&name))
}

/// Whether a label tells services apart.
pub(crate) fn is_service_label(name: &str) -> bool {
    is_label_of(&SURROUNDINGS, name) || is_label_of(&SERVICE, name)
}

/// What a series belongs to. A field that is unknown is empty.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Entity(Labels);

impl Default for Entity {
    fn default() -> Self {
        Self(Labels::empty())
    }
}

impl Entity {
    /// Returns what `labels` say about `fields`.
    pub(crate) fn from_labels(labels: &Labels, fields: &[Field]) -> Self {
        Self::from_values(fields.iter().map(|it| (*it, it.value_in(labels))))
    }

    fn from_values<'v>(values: impl Iterator<Item = (Field, Option<&'v str>)>) -> Self {
        let mut pairs =
            Vec::from_iter(values.filter_map(|(it, value)| Some((it.as_str(), value?))));
        pairs.sort_unstable();
        Self(Labels::from_sorted_pairs(pairs))
    }

    /// Returns the fields that all of `entities` share.
    pub(crate) fn common<'e>(entities: impl Iterator<Item = &'e Self>) -> Self {
        Self(crate::describe::common_labels(entities.map(|it| &it.0)))
    }

    /// Returns the value of a field.
    pub fn get(&self, field: Field) -> &str {
        self.0.get(field.as_str()).unwrap_or("")
    }

    /// Returns the known fields, by their names in the HTTP API.
    pub fn fields(&self) -> &Labels {
        &self.0
    }

    pub(crate) fn has(&self, field: Field) -> bool {
        !self.get(field).is_empty()
    }

    pub(crate) fn with(&self, field: Field, value: &str) -> Self {
        Self(self.0.with_label(field.as_str(), value))
    }

    pub(crate) fn with_workload(&self, kind: &str, name: &str) -> Self {
        (self.with(Field::WorkloadKind, kind)).with(Field::Workload, name)
    }

    pub(crate) fn only(&self, fields: &[Field]) -> Self {
        let is_kept = |name: &str| fields.iter().any(|it| it.as_str() == name);
        Self(self.0.filter_labels_by_name(is_kept))
    }

    pub(crate) fn without(&self, fields: &[Field]) -> Self {
        let is_kept = |name: &str| fields.iter().all(|it| it.as_str() != name);
        Self(self.0.filter_labels_by_name(is_kept))
    }

    /// Takes the fields that it lacks from `other`.
    pub(crate) fn or(self, other: &Self) -> Self {
        let fill = |own: Labels, (name, value)| match own.get(name) {
            Some(_) => own,
            None => own.with_label(name, value),
        };
        Self(other.0.iter().fold(self.0, fill))
    }

    pub(crate) fn equals_in(&self, other: &Self, fields: &[Field]) -> bool {
        fields.iter().all(|it| self.get(*it) == other.get(*it))
    }

    /// Whether none of `fields` is known to differ.
    pub(crate) fn agrees_in(&self, other: &Self, fields: &[Field]) -> bool {
        let agrees =
            |it: &Field| !self.has(*it) || !other.has(*it) || self.equals_in(other, &[*it]);
        fields.iter().all(agrees)
    }

    /// Whether it is a node itself, and not something that runs on one.
    pub(crate) fn is_node(&self) -> bool {
        self.has(Field::Node) && !self.has(Field::Namespace) && !self.has(Field::Job)
    }

    /// Whether both are the same node, workload or service, whatever else is known of them.
    pub(crate) fn is_same_thing(&self, other: &Self) -> bool {
        let is_same_name = match self.is_node() {
            true => self.equals_in(other, &[Field::Node]),
            false => self.names().next() == other.names().next(),
        };
        is_same_name
            && self.equals_in(other, &[Field::Namespace])
            && self.is_node() == other.is_node()
            && self.agrees_in(other, &SURROUNDINGS)
    }

    /// Returns the names by which others may call it, the most specific first. OpenTelemetry and
    /// pod monitors put a namespace before the name of a job.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        let job = self.get(Field::Job);
        let short_job = job.rsplit_once('/').map_or("", |it| it.1);
        let (workload, application) = (self.get(Field::Workload), self.get(Field::Application));
        let names = [workload, application, short_job, job];
        names.into_iter().filter(|it| !it.is_empty())
    }
}
