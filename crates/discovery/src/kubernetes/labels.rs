//! Pure functions that turn Kubernetes objects into targets and labels, for each role.
//!
//! Names and values are upstream's
//! (`discovery/kubernetes/{pod,node,service,ingress,endpoints,endpointslice}.go`).

mod endpoints;

use std::sync::Arc;

use super::cache::{Objects, namespaced_name_key};
use super::objects::{
    EndpointSlice, Endpoints, Ingress, Metadata, MetadataOnly, Node, Pairs, Pod, Service,
};
use super::{Attach, ObjectFilter, Role};
use crate::config::TargetGroup;
use crate::meta_labels::{LabelNameInterner, MetaLabels, join_host_port, sanitize_label_name};

const PREFIX: &str = "__meta_kubernetes_";

/// A snapshot of the Kubernetes objects of one kind, from one or more namespaces.
pub(super) struct View<T>(pub(super) Vec<Arc<Objects<T>>>);

impl<T> View<T> {
    fn iter(&self) -> impl Iterator<Item = &T> {
        self.0
            .iter()
            .flat_map(|objects| objects.values())
            .map(|object| &**object)
    }

    fn get(&self, namespace: &str, name: &str) -> Option<&T> {
        let key = namespaced_name_key(namespace, name);
        self.0
            .iter()
            .find_map(|objects| objects.get(&key))
            .map(|object| &**object)
    }
}

/// Snapshots of all kinds of Kubernetes objects. Those of kinds that the role does not need are
/// empty.
pub(super) struct Views {
    pub(super) pods: View<Pod>,
    pub(super) services: View<Service>,
    pub(super) ingresses: View<Ingress>,
    pub(super) endpoints: View<Endpoints>,
    pub(super) slices: View<EndpointSlice>,
    pub(super) nodes: View<Node>,
    pub(super) namespaces: View<MetadataOnly>,
    pub(super) replica_sets: View<MetadataOnly>,
    pub(super) jobs: View<MetadataOnly>,
    pub(super) attach: Attach,
    pub(super) filter: ObjectFilter,
    pub(super) interner: Arc<LabelNameInterner>,
}

impl Views {
    /// Builds the targets of `role`, ordered by object name.
    pub(super) fn build_targets(&self, role: Role) -> Vec<TargetGroup> {
        let mut targets = Vec::new();
        match role {
            Role::Node => self
                .nodes
                .iter()
                .for_each(|node| targets.extend(build_node_target(node))),
            Role::Pod => self
                .pods
                .iter()
                .for_each(|pod| self.add_pod_targets(pod, &mut targets)),
            Role::Service => self
                .services
                .iter()
                .for_each(|service| self.add_service_targets(service, &mut targets)),
            Role::Ingress => self
                .ingresses
                .iter()
                .for_each(|ingress| self.add_ingress_targets(ingress, &mut targets)),
            Role::Endpoints => self
                .endpoints
                .iter()
                .for_each(|endpoints| self.add_endpoints_targets(endpoints, &mut targets)),
            Role::EndpointSlice => self
                .slices
                .iter()
                .for_each(|slice| self.add_endpoint_slice_targets(slice, &mut targets)),
        }
        targets
    }

    fn add_pod_targets(&self, pod: &Pod, targets: &mut Vec<TargetGroup>) {
        // Skip pods without an IP, which are starting or evicted, and pods on nodes that the
        // selectors exclude.
        let on_unknown_node =
            || self.attach.node && self.nodes.get("", &pod.spec.node_name).is_none();
        if pod.status.pod_ip.is_empty()
            || on_unknown_node()
            || !self.filter.keeps(Some(&pod.metadata))
        {
            return;
        }

        let mut common = self.pod_labels(pod);
        common.set("namespace", &*pod.metadata.namespace);
        self.attach_node_metadata(&mut common, Some(&pod.spec.node_name));
        self.attach_namespace_metadata(&mut common, &pod.metadata.namespace);
        common.share_labels_with_clones();

        let source = format!("pod/{}/{}", pod.metadata.namespace, pod.metadata.name);
        let containers = [
            (
                &pod.spec.containers,
                &pod.status.container_statuses,
                "false",
            ),
            (
                &pod.spec.init_containers,
                &pod.status.init_container_statuses,
                "true",
            ),
        ];
        for (containers, statuses, is_init) in containers {
            for container in containers {
                let status = statuses.iter().find(|status| status.name == container.name);
                let mut labels = common.clone();
                labels
                    .set("pod_container_name", &*container.name)
                    .set(
                        "pod_container_id",
                        status.map_or("", |status| &status.container_id),
                    )
                    .set("pod_container_image", &*container.image)
                    .set("pod_container_init", is_init);

                if container.ports.is_empty() {
                    // The container declares no port, so its target has none. Users can add one by
                    // relabelling.
                    targets.push(labels.into_target_group(&*pod.status.pod_ip, &source));
                    continue;
                }
                for port in &container.ports {
                    let mut labels = labels.clone();
                    labels
                        .set("pod_container_port_name", &*port.name)
                        .set("pod_container_port_number", port.container_port.to_string())
                        .set("pod_container_port_protocol", &*port.protocol);
                    let address = join_host_port(&pod.status.pod_ip, port.container_port);
                    targets.push(labels.into_target_group(address, &source));
                }
            }
        }
    }

    /// Returns an empty set of Kubernetes meta labels, whose names are interned in a table shared
    /// by all targets.
    fn new_empty_kubernetes_meta_labels(&self) -> MetaLabels {
        MetaLabels::with_interner(PREFIX, &self.interner)
    }

    /// Returns the labels common to all targets of a pod, including endpoints that refer to the
    /// pod.
    fn pod_labels(&self, pod: &Pod) -> MetaLabels {
        let mut labels = self.new_empty_kubernetes_meta_labels();
        labels
            .set("pod_ip", &*pod.status.pod_ip)
            .set(
                "pod_ready",
                pod.status
                    .ready
                    .as_deref()
                    .unwrap_or("unknown")
                    .to_ascii_lowercase(),
            )
            .set("pod_phase", &*pod.status.phase)
            .set("pod_node_name", &*pod.spec.node_name)
            .set("pod_host_ip", &*pod.status.host_ip)
            .set("pod_uid", &*pod.metadata.uid);
        add_object_metadata_labels(&mut labels, &pod.metadata, "pod");

        let Some(owner) = &pod.metadata.controller else {
            return labels;
        };
        labels
            .set("pod_controller_kind", &*owner.kind)
            .set("pod_controller_name", &*owner.name);
        // Finds the owner of the pod's controller: the deployment of a replica set, or the cron job
        // of a job.
        let parent_name = |view: &View<MetadataOnly>, kind: &str| {
            let object = view.get(&pod.metadata.namespace, &owner.name)?;
            let parent = object
                .metadata
                .controller
                .as_ref()
                .filter(|parent| &*parent.kind == kind)?;
            Some(parent.name.to_string())
        };

        match &*owner.kind {
            "ReplicaSet" if self.attach.deployment => {
                labels.set(
                    "pod_deployment_name",
                    parent_name(&self.replica_sets, "Deployment").unwrap_or_default(),
                );
            }
            "Job" => {
                if self.attach.job {
                    labels.set("pod_job_name", &*owner.name);
                }
                if self.attach.cronjob {
                    labels.set(
                        "pod_cronjob_name",
                        parent_name(&self.jobs, "CronJob").unwrap_or_default(),
                    );
                }
            }
            _ => {}
        }
        labels
    }

    fn add_service_targets(&self, service: &Service, targets: &mut Vec<TargetGroup>) {
        let Metadata {
            namespace, name, ..
        } = &service.metadata;
        let mut common = self.service_labels(service);
        self.attach_namespace_metadata(&mut common, namespace);
        common.share_labels_with_clones();

        for port in &service.spec.ports {
            let mut labels = common.clone();
            labels
                .set("service_port_name", &*port.name)
                .set("service_port_number", port.port.to_string())
                .set("service_port_protocol", &*port.protocol)
                .set("service_type", &*service.spec.kind);
            match &*service.spec.kind {
                "ExternalName" => labels.set("service_external_name", &*service.spec.external_name),
                _ => labels.set("service_cluster_ip", &*service.spec.cluster_ip),
            };
            if &*service.spec.kind == "LoadBalancer" {
                let ingress = &service.status.load_balancer.ingress;
                let ingress_ips: Vec<&str> = ingress
                    .iter()
                    .map(|entry| &*entry.ip)
                    .filter(|ip| !ip.is_empty())
                    .collect();
                let spec_ip = service.spec.load_balancer_ip.to_string();
                labels.set(
                    "service_loadbalancer_ip",
                    if ingress_ips.is_empty() {
                        spec_ip
                    } else {
                        ingress_ips.join(",")
                    },
                );
            }
            let address = format!("{name}.{namespace}.svc:{}", port.port);
            targets.push(labels.into_target_group(address, format!("svc/{namespace}/{name}")));
        }
    }

    fn add_ingress_targets(&self, ingress: &Ingress, targets: &mut Vec<TargetGroup>) {
        let Metadata {
            namespace, name, ..
        } = &ingress.metadata;
        let mut common = self.new_empty_kubernetes_meta_labels();
        common
            .set("namespace", &**namespace)
            .set("ingress_class_name", &*ingress.spec.ingress_class_name);
        add_object_metadata_labels(&mut common, &ingress.metadata, "ingress");
        self.attach_namespace_metadata(&mut common, namespace);
        common.share_labels_with_clones();

        for rule in &ingress.spec.rules {
            let mut hosts = ingress.spec.tls.iter().flat_map(|tls| &tls.hosts);
            let scheme =
                if hosts.any(|pattern| ingress_tls_pattern_matches_host(pattern, &rule.host)) {
                    "https"
                } else {
                    "http"
                };
            let paths = match &rule.http {
                Some(http) => http.paths.iter().map(|path| &*path.path).collect(),
                None => vec!["/"],
            };
            for path in paths {
                let mut labels = common.clone();
                labels
                    .set("ingress_scheme", scheme)
                    .set("ingress_host", &*rule.host)
                    .set("ingress_path", if path.is_empty() { "/" } else { path });
                targets.push(
                    labels.into_target_group(&*rule.host, format!("ingress/{namespace}/{name}")),
                );
            }
        }
    }

    fn service_labels(&self, service: &Service) -> MetaLabels {
        let mut labels = self.new_empty_kubernetes_meta_labels();
        labels.set("namespace", &*service.metadata.namespace);
        add_object_metadata_labels(&mut labels, &service.metadata, "service");
        labels
    }

    /// Adds the metadata of the node `name`, if `attach_metadata` requests it.
    fn attach_node_metadata(&self, labels: &mut MetaLabels, name: Option<&str>) {
        if let Some(node) = name
            .filter(|_| self.attach.node)
            .and_then(|name| self.nodes.get("", name))
        {
            add_object_metadata_labels(labels, &node.metadata, "node");
        }
    }

    /// Adds the labels and annotations of the namespace `name`, if `attach_metadata` requests them.
    fn attach_namespace_metadata(&self, labels: &mut MetaLabels, name: &str) {
        if let Some(namespace) = self
            .namespaces
            .get("", name)
            .filter(|_| self.attach.namespace)
        {
            add_kubernetes_label_and_annotation_meta_labels(
                labels,
                &namespace.metadata,
                "namespace",
            );
        }
    }
}

/// Adds a Kubernetes object's name, labels and annotations as meta labels.
fn add_object_metadata_labels(labels: &mut MetaLabels, metadata: &Metadata, role: &str) {
    labels.set(&format!("{role}_name"), &*metadata.name);
    add_kubernetes_label_and_annotation_meta_labels(labels, metadata, role);
}

fn add_kubernetes_label_and_annotation_meta_labels(
    labels: &mut MetaLabels,
    metadata: &Metadata,
    role: &str,
) {
    for (kind, Pairs(pairs)) in [
        ("label", &metadata.labels),
        ("annotation", &metadata.annotations),
    ] {
        for (name, value) in pairs {
            let name = sanitize_label_name(name);
            labels.set(&format!("{role}_{kind}_{name}"), &**value);
            labels.set(&format!("{role}_{kind}present_{name}"), "true");
        }
    }
}

fn build_node_target(node: &Node) -> Option<TargetGroup> {
    let mut labels = MetaLabels::new(PREFIX);
    labels.set("node_provider_id", &*node.spec.provider_id);
    for condition in &node.status.conditions {
        let name = sanitize_label_name(&condition.kind.to_ascii_lowercase());
        labels.set(
            &format!("node_condition_{name}"),
            condition.status.to_ascii_lowercase(),
        );
    }
    add_object_metadata_labels(&mut labels, &node.metadata, "node");

    let find_address = |kind: &str| {
        node.status
            .addresses
            .iter()
            .find(|address| &*address.kind == kind)
    };
    let preferred_types = [
        "InternalIP",
        "InternalDNS",
        "ExternalIP",
        "ExternalDNS",
        "LegacyHostIP",
        "Hostname",
    ];
    let Some(address) = preferred_types.into_iter().find_map(find_address) else {
        tracing::debug!(node = %node.metadata.name, "the node has no address");
        return None;
    };

    // Iterate in reverse so that the first address of each type wins.
    for address in node.status.addresses.iter().rev() {
        labels.set(
            &format!("node_address_{}", sanitize_label_name(&address.kind)),
            &*address.address,
        );
    }
    labels.set_unprefixed_label("instance", &*node.metadata.name);
    let port = node.status.daemon_endpoints.kubelet_endpoint.port;
    Some(labels.into_target_group(
        join_host_port(&address.address, port),
        format!("node/{}", node.metadata.name),
    ))
}

/// Whether the TLS host `pattern`, which may begin with `*.`, matches `host`.
fn ingress_tls_pattern_matches_host(pattern: &str, host: &str) -> bool {
    let first_dot = |text: &str| text.find('.').unwrap_or(text.len());
    let pattern_dot = first_dot(pattern);
    let host_dot = first_dot(host);
    pattern == host
        || (&pattern[..pattern_dot] == "*" && pattern[pattern_dot..] == host[host_dot..])
}

#[cfg(test)]
mod tests;
