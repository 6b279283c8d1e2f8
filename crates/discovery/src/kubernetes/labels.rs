//! Objects → targets with their labels, role by role: pure functions.
//!
//! Names and values are upstream's (`discovery/kubernetes/{pod,node,service,ingress,endpoints,endpointslice}.go`).

mod endpoints;

use std::sync::Arc;

use super::cache::{Objects, key};
use super::objects::{EndpointSlice, Endpoints, Ingress, Metadata, MetadataOnly, Node, Pairs, Pod, Service};
use super::{Attach, Role};
use crate::config::TargetGroup;
use crate::meta_labels::{LabelNameInterner, MetaLabels, join_host_port, sanitized};

const PREFIX: &str = "__meta_kubernetes_";

/// Objects of one kind, of one or more namespaces.
pub(super) struct View<T>(pub(super) Vec<Arc<Objects<T>>>);

impl<T> View<T> {
    fn all(&self) -> impl Iterator<Item = &T> {
        self.0.iter().flat_map(|objects| objects.values()).map(|object| &**object)
    }

    fn get(&self, namespace: &str, name: &str) -> Option<&T> {
        let key = key(namespace, name);
        self.0.iter().find_map(|objects| objects.get(&key)).map(|object| &**object)
    }
}

/// All that a role looks at; what it does not need is empty.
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
    pub(super) names: Arc<LabelNameInterner>,
}

impl Views {
    /// The targets of `role`, in the order of their objects' names.
    pub(super) fn targets(&self, role: Role) -> Vec<TargetGroup> {
        let mut found = Vec::new();
        match role {
            Role::Node => self.nodes.all().for_each(|node| found.extend(node_target(node))),
            Role::Pod => self.pods.all().for_each(|pod| self.pod_targets(pod, &mut found)),
            Role::Service => {
                self.services.all().for_each(|service| self.service_targets(service, &mut found))
            }
            Role::Ingress => {
                self.ingresses.all().for_each(|ingress| self.ingress_targets(ingress, &mut found))
            }
            Role::Endpoints => self.endpoints.all().for_each(|one| self.endpoints_targets(one, &mut found)),
            Role::EndpointSlice => self.slices.all().for_each(|slice| self.slice_targets(slice, &mut found)),
        }
        found
    }

    fn pod_targets(&self, pod: &Pod, found: &mut Vec<TargetGroup>) {
        // A pod without an address is starting or has been evicted. One on a node that the selectors leave out is left out too.
        let on_unknown_node = || self.attach.node && self.nodes.get("", &pod.spec.node_name).is_none();
        if pod.status.pod_ip.is_empty() || on_unknown_node() {
            return;
        }
        let mut common = self.pod_labels(pod);
        common.set("namespace", &*pod.metadata.namespace);
        self.add_node(&mut common, Some(&pod.spec.node_name));
        self.add_namespace(&mut common, &pod.metadata.namespace);
        common.share();
        let source = format!("pod/{}/{}", pod.metadata.namespace, pod.metadata.name);
        let containers = [
            (&pod.spec.containers, &pod.status.container_statuses, "false"),
            (&pod.spec.init_containers, &pod.status.init_container_statuses, "true"),
        ];
        for (containers, statuses, is_init) in containers {
            for container in containers {
                let status = statuses.iter().find(|status| status.name == container.name);
                let mut labels = common.clone();
                labels
                    .set("pod_container_name", &*container.name)
                    .set("pod_container_id", status.map_or("", |status| &status.container_id))
                    .set("pod_container_image", &*container.image)
                    .set("pod_container_init", is_init);
                if container.ports.is_empty() {
                    // Whoever wants it adds a port by relabelling.
                    found.push(labels.target(&*pod.status.pod_ip, &source));
                    continue;
                }
                for port in &container.ports {
                    let mut labels = labels.clone();
                    labels
                        .set("pod_container_port_name", &*port.name)
                        .set("pod_container_port_number", port.container_port.to_string())
                        .set("pod_container_port_protocol", &*port.protocol);
                    let address = join_host_port(&pod.status.pod_ip, port.container_port);
                    found.push(labels.target(address, &source));
                }
            }
        }
    }

    /// No labels yet.
    fn found(&self) -> MetaLabels {
        MetaLabels::with_names(PREFIX, &self.names)
    }

    /// What a pod's targets have in common, also where an endpoint leads to it.
    fn pod_labels(&self, pod: &Pod) -> MetaLabels {
        let mut labels = self.found();
        labels
            .set("pod_ip", &*pod.status.pod_ip)
            .set("pod_ready", pod.status.ready.as_deref().unwrap_or("unknown").to_ascii_lowercase())
            .set("pod_phase", &*pod.status.phase)
            .set("pod_node_name", &*pod.spec.node_name)
            .set("pod_host_ip", &*pod.status.host_ip)
            .set("pod_uid", &*pod.metadata.uid);
        add_metadata(&mut labels, &pod.metadata, "pod");
        let Some(owner) = &pod.metadata.controller else { return labels };
        labels.set("pod_controller_kind", &*owner.kind).set("pod_controller_name", &*owner.name);
        // Who controls the controller: deployments have replica sets, cron jobs have jobs.
        let above = |view: &View<MetadataOnly>, kind: &str| {
            let object = view.get(&pod.metadata.namespace, &owner.name)?;
            let above = object.metadata.controller.as_ref().filter(|above| &*above.kind == kind)?;
            Some(above.name.to_string())
        };
        match &*owner.kind {
            "ReplicaSet" if self.attach.deployment => {
                labels
                    .set("pod_deployment_name", above(&self.replica_sets, "Deployment").unwrap_or_default());
            }
            "Job" => {
                if self.attach.job {
                    labels.set("pod_job_name", &*owner.name);
                }
                if self.attach.cronjob {
                    labels.set("pod_cronjob_name", above(&self.jobs, "CronJob").unwrap_or_default());
                }
            }
            _ => {}
        }
        labels
    }

    fn service_targets(&self, service: &Service, found: &mut Vec<TargetGroup>) {
        let Metadata { namespace, name, .. } = &service.metadata;
        let mut common = self.service_labels(service);
        self.add_namespace(&mut common, namespace);
        common.share();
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
                let given: Vec<&str> =
                    ingress.iter().map(|one| &*one.ip).filter(|ip| !ip.is_empty()).collect();
                let old = service.spec.load_balancer_ip.to_string();
                labels.set("service_loadbalancer_ip", if given.is_empty() { old } else { given.join(",") });
            }
            let address = format!("{name}.{namespace}.svc:{}", port.port);
            found.push(labels.target(address, format!("svc/{namespace}/{name}")));
        }
    }

    fn ingress_targets(&self, ingress: &Ingress, found: &mut Vec<TargetGroup>) {
        let Metadata { namespace, name, .. } = &ingress.metadata;
        let mut common = self.found();
        common.set("namespace", &**namespace).set("ingress_class_name", &*ingress.spec.ingress_class_name);
        add_metadata(&mut common, &ingress.metadata, "ingress");
        self.add_namespace(&mut common, namespace);
        common.share();
        for rule in &ingress.spec.rules {
            let mut hosts = ingress.spec.tls.iter().flat_map(|tls| &tls.hosts);
            let scheme = if hosts.any(|pattern| covers(pattern, &rule.host)) { "https" } else { "http" };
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
                found.push(labels.target(&*rule.host, format!("ingress/{namespace}/{name}")));
            }
        }
    }

    fn service_labels(&self, service: &Service) -> MetaLabels {
        let mut labels = self.found();
        labels.set("namespace", &*service.metadata.namespace);
        add_metadata(&mut labels, &service.metadata, "service");
        labels
    }

    /// Adds what is known of the node called `name`, where that is wanted.
    fn add_node(&self, labels: &mut MetaLabels, name: Option<&str>) {
        if let Some(node) = name.filter(|_| self.attach.node).and_then(|name| self.nodes.get("", name)) {
            add_metadata(labels, &node.metadata, "node");
        }
    }

    /// Adds the labels and annotations of a namespace, where that is wanted.
    fn add_namespace(&self, labels: &mut MetaLabels, name: &str) {
        if let Some(namespace) = self.namespaces.get("", name).filter(|_| self.attach.namespace) {
            add_pairs(labels, &namespace.metadata, "namespace");
        }
    }
}

/// Adds an object's name, labels and annotations.
fn add_metadata(labels: &mut MetaLabels, metadata: &Metadata, role: &str) {
    labels.set(&format!("{role}_name"), &*metadata.name);
    add_pairs(labels, metadata, role);
}

fn add_pairs(labels: &mut MetaLabels, metadata: &Metadata, role: &str) {
    for (what, Pairs(pairs)) in [("label", &metadata.labels), ("annotation", &metadata.annotations)] {
        for (name, value) in pairs {
            let name = sanitized(name);
            labels.set(&format!("{role}_{what}_{name}"), &**value);
            labels.set(&format!("{role}_{what}present_{name}"), "true");
        }
    }
}

fn node_target(node: &Node) -> Option<TargetGroup> {
    let mut labels = MetaLabels::new(PREFIX);
    labels.set("node_provider_id", &*node.spec.provider_id);
    for condition in &node.status.conditions {
        let name = sanitized(&condition.kind.to_ascii_lowercase());
        labels.set(&format!("node_condition_{name}"), condition.status.to_ascii_lowercase());
    }
    add_metadata(&mut labels, &node.metadata, "node");
    let of_kind = |kind: &str| node.status.addresses.iter().find(|address| &*address.kind == kind);
    let wanted = ["InternalIP", "InternalDNS", "ExternalIP", "ExternalDNS", "LegacyHostIP", "Hostname"];
    let Some(address) = wanted.into_iter().find_map(of_kind) else {
        tracing::debug!(node = %node.metadata.name, "the node has no address");
        return None;
    };
    // The first one of a kind counts.
    for address in node.status.addresses.iter().rev() {
        labels.set(&format!("node_address_{}", sanitized(&address.kind)), &*address.address);
    }
    labels.set_plain("instance", &*node.metadata.name);
    let port = node.status.daemon_endpoints.kubelet_endpoint.port;
    Some(labels.target(join_host_port(&address.address, port), format!("node/{}", node.metadata.name)))
}

/// Whether `pattern`, which may begin with `*.`, is for `host`.
fn covers(pattern: &str, host: &str) -> bool {
    let rest = |text: &str| text.find('.').unwrap_or(text.len());
    let (of_pattern, of_host) = (rest(pattern), rest(host));
    pattern == host || (&pattern[..of_pattern] == "*" && pattern[of_pattern..] == host[of_host..])
}

#[cfg(test)]
mod tests;
