//! Kubernetes objects with only the fields that discovery needs, because a large cluster has many.
//!
//! Fields are named as in the API.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};

/// A Kubernetes object, identified by the name in its metadata.
pub(crate) trait Object: Send + Sync + PartialEq + 'static {
    /// Returns the metadata of the object.
    fn metadata(&self) -> &Metadata;
}

/// The labels or annotations of an object, as name/value pairs.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Pairs(pub(crate) Box<[(Box<str>, Box<str>)]>);

impl Pairs {
    /// Returns the value of the label or annotation `name`.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(key, _)| **key == *name)
            .map(|(_, value)| &**value)
    }
}

impl<'de> Deserialize<'de> for Pairs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let map: Option<BTreeMap<Box<str>, Box<str>>> = Option::deserialize(deserializer)?;
        Ok(Self(map.into_iter().flatten().collect()))
    }
}

/// The metadata that every Kubernetes object has.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub(crate) name: Box<str>,
    pub(crate) namespace: Box<str>,
    pub(crate) uid: Box<str>,
    pub(crate) labels: Pairs,
    pub(crate) annotations: Pairs,
    #[serde(
        rename = "ownerReferences",
        deserialize_with = "deserialize_controller"
    )]
    pub(crate) controller: Option<Box<Owner>>,
}

/// An entry of an object's `ownerReferences`.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Owner {
    pub(crate) kind: Box<str>,
    pub(crate) name: Box<str>,
    controller: bool,
}

fn deserialize_controller<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Box<Owner>>, D::Error> {
    let owners: Vec<Owner> = null_as_default(deserializer)?;
    Ok(owners
        .into_iter()
        .find(|owner| owner.controller)
        .map(Box::new))
}

/// Deserializes null as the default value, because Go encodes empty lists as null.
fn null_as_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

macro_rules! objects {
    ($($object:ident)*) => {
        $(impl Object for $object {
            fn metadata(&self) -> &Metadata {
                &self.metadata
            }
        })*
    };
}

objects!(MetadataOnly Node Pod Service Ingress Endpoints EndpointSlice);

/// A Kubernetes object of which discovery needs only the metadata: a namespace, replica set or job.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct MetadataOnly {
    pub(crate) metadata: Metadata,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Condition {
    #[serde(rename = "type")]
    pub(crate) kind: Box<str>,
    pub(crate) status: Box<str>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Node {
    pub(crate) metadata: Metadata,
    pub(crate) spec: NodeSpec,
    pub(crate) status: NodeStatus,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct NodeSpec {
    #[serde(rename = "providerID")]
    pub(crate) provider_id: Box<str>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct NodeStatus {
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) conditions: Vec<Condition>,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) addresses: Vec<NodeAddress>,
    pub(crate) daemon_endpoints: DaemonEndpoints,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct NodeAddress {
    #[serde(rename = "type")]
    pub(crate) kind: Box<str>,
    pub(crate) address: Box<str>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DaemonEndpoints {
    pub(crate) kubelet_endpoint: DaemonEndpoint,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct DaemonEndpoint {
    pub(crate) port: i32,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Pod {
    pub(crate) metadata: Metadata,
    pub(crate) spec: PodSpec,
    pub(crate) status: PodStatus,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    pub(crate) node_name: Box<str>,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) containers: Box<[Container]>,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) init_containers: Box<[Container]>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Container {
    pub(crate) name: Box<str>,
    pub(crate) image: Box<str>,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) ports: Box<[ContainerPort]>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerPort {
    pub(crate) name: Box<str>,
    pub(crate) container_port: i32,
    pub(crate) protocol: Box<str>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodStatus {
    #[serde(rename = "podIP")]
    pub(crate) pod_ip: Box<str>,
    #[serde(rename = "hostIP")]
    pub(crate) host_ip: Box<str>,
    pub(crate) phase: Box<str>,
    /// The status of the pod's `Ready` condition.
    #[serde(rename = "conditions", deserialize_with = "deserialize_ready_status")]
    pub(crate) ready: Option<Box<str>>,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) container_statuses: Box<[ContainerStatus]>,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) init_container_statuses: Box<[ContainerStatus]>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct ContainerStatus {
    pub(crate) name: Box<str>,
    #[serde(rename = "containerID")]
    pub(crate) container_id: Box<str>,
}

fn deserialize_ready_status<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Box<str>>, D::Error> {
    let conditions: Vec<Condition> = null_as_default(deserializer)?;
    Ok(conditions
        .into_iter()
        .find(|condition| &*condition.kind == "Ready")
        .map(|ready| ready.status))
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    pub(crate) metadata: Metadata,
    pub(crate) spec: ServiceSpec,
    pub(crate) status: ServiceStatus,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceSpec {
    #[serde(rename = "type")]
    pub(crate) kind: Box<str>,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) ports: Box<[ServicePort]>,
    pub(crate) external_name: Box<str>,
    #[serde(rename = "clusterIP")]
    pub(crate) cluster_ip: Box<str>,
    #[serde(rename = "loadBalancerIP")]
    pub(crate) load_balancer_ip: Box<str>,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) ip_families: Box<[Box<str>]>,
    pub(crate) ip_family_policy: Option<Box<str>>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct ServicePort {
    pub(crate) name: Box<str>,
    pub(crate) port: i32,
    pub(crate) protocol: Box<str>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceStatus {
    pub(crate) load_balancer: LoadBalancer,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct LoadBalancer {
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) ingress: Vec<LoadBalancerIngress>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct LoadBalancerIngress {
    pub(crate) ip: Box<str>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Ingress {
    pub(crate) metadata: Metadata,
    pub(crate) spec: IngressSpec,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct IngressSpec {
    pub(crate) ingress_class_name: Box<str>,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) rules: Vec<IngressRule>,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) tls: Vec<IngressTls>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct IngressRule {
    pub(crate) host: Box<str>,
    pub(crate) http: Option<IngressPaths>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct IngressPaths {
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) paths: Vec<IngressPath>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct IngressPath {
    pub(crate) path: Box<str>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct IngressTls {
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) hosts: Vec<Box<str>>,
}

/// A reference to the object behind an endpoint address (`targetRef`).
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Reference {
    pub(crate) kind: Box<str>,
    pub(crate) namespace: Box<str>,
    pub(crate) name: Box<str>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Endpoints {
    pub(crate) metadata: Metadata,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) subsets: Vec<Subset>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Subset {
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) addresses: Vec<Address>,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) not_ready_addresses: Vec<Address>,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) ports: Vec<SubsetPort>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Address {
    pub(crate) ip: Box<str>,
    pub(crate) hostname: Box<str>,
    pub(crate) node_name: Option<Box<str>>,
    pub(crate) target_ref: Option<Reference>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct SubsetPort {
    pub(crate) name: Box<str>,
    pub(crate) port: i32,
    pub(crate) protocol: Box<str>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct EndpointSlice {
    pub(crate) metadata: Metadata,
    pub(crate) address_type: Box<str>,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) endpoints: Vec<Endpoint>,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) ports: Vec<SlicePort>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Endpoint {
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) addresses: Vec<Box<str>>,
    pub(crate) conditions: Conditions,
    pub(crate) hostname: Option<Box<str>>,
    pub(crate) target_ref: Option<Reference>,
    pub(crate) node_name: Option<Box<str>>,
    pub(crate) zone: Option<Box<str>>,
    pub(crate) deprecated_topology: Pairs,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Conditions {
    pub(crate) ready: Option<bool>,
    pub(crate) serving: Option<bool>,
    pub(crate) terminating: Option<bool>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SlicePort {
    pub(crate) name: Option<Box<str>>,
    pub(crate) port: Option<i32>,
    pub(crate) protocol: Option<Box<str>>,
    pub(crate) app_protocol: Option<Box<str>>,
}
