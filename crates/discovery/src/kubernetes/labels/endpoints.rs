//! Targets behind services: of `Endpoints` and of `EndpointSlice`s. An address that leads to a pod has the pod's labels, and
//! the pod's other ports become targets too.

use std::collections::BTreeMap;

use super::{Views, add_metadata};
use crate::config::TargetGroup;
use crate::kubernetes::objects::{
    Address, Endpoint, EndpointSlice, Endpoints, Pod, Reference, Service, SlicePort, SubsetPort,
};
use crate::meta_labels::{MetaLabels, join_host_port};

/// The label that says which service a slice belongs to.
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// Pods that addresses lead to, each with the ports that are targets already.
type Seen<'a> = BTreeMap<(&'a str, &'a str), (&'a Pod, Vec<i32>)>;

impl Views {
    pub(super) fn endpoints_targets(&self, endpoints: &Endpoints, found: &mut Vec<TargetGroup>) {
        let metadata = &endpoints.metadata;
        let mut common = self.found();
        common.set("namespace", &*metadata.namespace);
        if let Some(service) = self.services.get(&metadata.namespace, &metadata.name) {
            common.merge(&self.service_labels(service));
        }
        add_metadata(&mut common, metadata, "endpoints");
        self.add_namespace(&mut common, &metadata.namespace);
        common.share();
        let source = format!("endpoints/{}/{}", metadata.namespace, metadata.name);
        let mut seen = Seen::new();
        for subset in &endpoints.subsets {
            for port in &subset.ports {
                let ready = subset.addresses.iter().map(|address| (address, "true"));
                let all = ready.chain(subset.not_ready_addresses.iter().map(|address| (address, "false")));
                for (address, ready) in all {
                    let mut labels = common.clone();
                    self.address_labels(&mut labels, address, port, ready);
                    if let Some(pod) = self.pod_of(address.target_ref.as_ref()) {
                        labels.merge(&self.pod_labels(pod));
                        container_of(&mut labels, pod, port.port, Some(&port.protocol));
                        note(&mut seen, pod, Some(port.port));
                    }
                    found.push(labels.target(join_host_port(&address.ip, port.port), &source));
                }
            }
        }
        self.other_ports(&common, &seen, &source, found);
    }

    fn address_labels(&self, labels: &mut MetaLabels, address: &Address, port: &SubsetPort, ready: &str) {
        labels
            .set("endpoint_port_name", &*port.name)
            .set("endpoint_port_protocol", &*port.protocol)
            .set("endpoint_ready", ready)
            .set("endpoint_node_name", address.node_name.as_deref().unwrap_or_default())
            .set("endpoint_hostname", &*address.hostname);
        if let Some(target) = &address.target_ref {
            labels.set("endpoint_address_target_kind", &*target.kind);
            labels.set("endpoint_address_target_name", &*target.name);
        }
        let node = address.node_name.as_deref();
        self.add_node(labels, node.or_else(|| node_of(address.target_ref.as_ref())));
    }

    pub(super) fn slice_targets(&self, slice: &EndpointSlice, found: &mut Vec<TargetGroup>) {
        let metadata = &slice.metadata;
        let mut common = self.found();
        common.set("namespace", &*metadata.namespace).set("endpointslice_address_type", &*slice.address_type);
        add_metadata(&mut common, metadata, "endpointslice");
        let service = metadata.labels.get(SERVICE_NAME);
        let service = service.and_then(|name| self.services.get(&metadata.namespace, name));
        if let Some(service) = service {
            common.merge(&self.service_labels(service));
        }
        self.add_namespace(&mut common, &metadata.namespace);
        if service.is_some_and(|service| is_second_family(service, slice)) {
            return;
        }
        common.share();
        let source = format!("endpointslice/{}/{}", metadata.namespace, metadata.name);
        let mut seen = Seen::new();
        for endpoint in &slice.endpoints {
            for port in &slice.ports {
                for address in &endpoint.addresses {
                    let mut labels = common.clone();
                    self.endpoint_labels(&mut labels, endpoint, port);
                    if let Some(pod) = self.pod_of(endpoint.target_ref.as_ref()) {
                        labels.merge(&self.pod_labels(pod));
                        if let Some(port) = port.port {
                            container_of(&mut labels, pod, port, None);
                        }
                        note(&mut seen, pod, port.port);
                    }
                    let address = match port.port {
                        Some(port) => join_host_port(address, port),
                        None => address.to_string(),
                    };
                    found.push(labels.target(address, &source));
                }
            }
        }
        self.other_ports(&common, &seen, &source, found);
    }

    fn endpoint_labels(&self, labels: &mut MetaLabels, endpoint: &Endpoint, port: &SlicePort) {
        let texts = [
            ("port_name", &port.name),
            ("port_protocol", &port.protocol),
            ("port_app_protocol", &port.app_protocol),
            ("endpoint_hostname", &endpoint.hostname),
            ("endpoint_node_name", &endpoint.node_name),
            ("endpoint_zone", &endpoint.zone),
        ];
        for (name, value) in texts {
            labels.set(&format!("endpointslice_{name}"), value.as_deref().unwrap_or_default());
        }
        if let Some(port) = port.port {
            labels.set("endpointslice_port", port.to_string());
        }
        let conditions = &endpoint.conditions;
        let conditions = [
            ("ready", conditions.ready),
            ("serving", conditions.serving),
            ("terminating", conditions.terminating),
        ];
        for (name, condition) in conditions {
            let value = condition.map(|value| value.to_string()).unwrap_or_default();
            labels.set(&format!("endpointslice_endpoint_conditions_{name}"), value);
        }
        if let Some(target) = &endpoint.target_ref {
            labels.set("endpointslice_address_target_kind", &*target.kind);
            labels.set("endpointslice_address_target_name", &*target.name);
        }
        for (name, value) in &endpoint.deprecated_topology.0 {
            labels.set_key("endpointslice_endpoint_topology_", name, &**value);
            labels.set_key("endpointslice_endpoint_topology_present_", name, "true");
        }
        self.add_node(labels, node_of(endpoint.target_ref.as_ref()).or(endpoint.node_name.as_deref()));
    }

    fn pod_of(&self, target: Option<&Reference>) -> Option<&Pod> {
        let target = target.filter(|target| &*target.kind == "Pod")?;
        self.pods.get(&target.namespace, &target.name)
    }

    /// The ports of pods that no endpoint has.
    fn other_ports(&self, common: &MetaLabels, seen: &Seen<'_>, source: &str, found: &mut Vec<TargetGroup>) {
        for (pod, taken) in seen.values().filter(|(pod, _)| !pod.status.pod_ip.is_empty()) {
            for (container, is_init) in containers(pod) {
                for port in container.ports.iter().filter(|port| !taken.contains(&port.container_port)) {
                    let mut labels = common.clone();
                    labels.merge(&self.pod_labels(pod));
                    labels
                        .set("pod_container_name", &*container.name)
                        .set("pod_container_image", &*container.image)
                        .set("pod_container_port_name", &*port.name)
                        .set("pod_container_port_number", port.container_port.to_string())
                        .set("pod_container_port_protocol", &*port.protocol)
                        .set("pod_container_init", is_init.to_string());
                    let address = join_host_port(&pod.status.pod_ip, port.container_port);
                    found.push(labels.target(address, source));
                }
            }
        }
    }
}

/// The containers of a pod, and whether each is one that only runs first.
fn containers(pod: &Pod) -> impl Iterator<Item = (&crate::kubernetes::objects::Container, bool)> {
    let init = pod.spec.init_containers.iter().map(|container| (container, true));
    pod.spec.containers.iter().map(|container| (container, false)).chain(init)
}

/// Adds the container that has `port`; the last one counts where several say so.
fn container_of(labels: &mut MetaLabels, pod: &Pod, port: i32, protocol: Option<&str>) {
    for (container, is_init) in containers(pod) {
        let Some(found) = container.ports.iter().find(|own| own.container_port == port) else { continue };
        labels
            .set("pod_container_name", &*container.name)
            .set("pod_container_image", &*container.image)
            .set("pod_container_port_name", &*found.name)
            .set("pod_container_port_number", port.to_string())
            .set("pod_container_port_protocol", protocol.unwrap_or(&found.protocol))
            .set("pod_container_init", is_init.to_string());
    }
}

fn note<'a>(seen: &mut Seen<'a>, pod: &'a Pod, port: Option<i32>) {
    let key = (&*pod.metadata.namespace, &*pod.metadata.name);
    seen.entry(key).or_insert_with(|| (pod, Vec::new())).1.extend(port);
}

fn node_of(target: Option<&Reference>) -> Option<&str> {
    target.filter(|target| &*target.kind == "Node").map(|target| &*target.name)
}

/// Whether the slice repeats, with addresses of the other family, what the service's first family has.
fn is_second_family(service: &Service, slice: &EndpointSlice) -> bool {
    let both = ["PreferDualStack", "RequireDualStack"];
    let policy = service.spec.ip_family_policy.as_deref();
    let first = service.spec.ip_families.first();
    policy.is_some_and(|policy| both.contains(&policy))
        && first.is_some_and(|first| *first != slice.address_type)
}
