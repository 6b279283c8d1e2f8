//! Targets for the `Endpoints` and `EndpointSlice` roles. An address that refers to a pod gets the
//! pod's labels, and the pod's other ports become targets too.

use std::collections::BTreeMap;

use super::{Views, add_object_metadata_labels};
use crate::config::TargetGroup;
use crate::kubernetes::objects::{
    Address, Endpoint, EndpointSlice, Endpoints, Pod, Reference, Service, SlicePort, SubsetPort,
};
use crate::meta_labels::{MetaLabels, join_host_port};

/// The label that names the service of an endpoint slice.
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// The pods that endpoints refer to, by namespace and name, each with its ports that already have a
/// target.
type SeenPods<'a> = BTreeMap<(&'a str, &'a str), (&'a Pod, Vec<i32>)>;

impl Views {
    pub(super) fn add_endpoints_targets(
        &self,
        endpoints: &Endpoints,
        targets: &mut Vec<TargetGroup>,
    ) {
        let metadata = &endpoints.metadata;
        let service = self.services.get(&metadata.namespace, &metadata.name);
        if !self.filter.keeps(service.map(|it| &it.metadata)) {
            return;
        }

        let mut common = self.new_empty_kubernetes_meta_labels();
        common.set("namespace", &*metadata.namespace);
        if let Some(service) = service {
            common.merge_labels_from(&self.service_labels(service));
        }
        add_object_metadata_labels(&mut common, metadata, "endpoints");
        self.attach_namespace_metadata(&mut common, &metadata.namespace);
        common.share_labels_with_clones();

        let source = format!("endpoints/{}/{}", metadata.namespace, metadata.name);
        let mut seen = SeenPods::new();
        for subset in &endpoints.subsets {
            for port in &subset.ports {
                let ready = subset.addresses.iter().map(|address| (address, "true"));
                let addresses = ready.chain(
                    subset
                        .not_ready_addresses
                        .iter()
                        .map(|address| (address, "false")),
                );
                for (address, ready) in addresses {
                    let mut labels = common.clone();
                    self.add_endpoints_address_labels(&mut labels, address, port, ready);
                    if let Some(pod) = self.referenced_pod(address.target_ref.as_ref()) {
                        labels.merge_labels_from(&self.pod_labels(pod));
                        add_container_labels(&mut labels, pod, port.port, Some(&port.protocol));
                        record_covered_pod_port(&mut seen, pod, Some(port.port));
                    }
                    targets.push(
                        labels.into_target_group(join_host_port(&address.ip, port.port), &source),
                    );
                }
            }
        }
        self.add_targets_for_uncovered_pod_ports(&common, &seen, &source, targets);
    }

    fn add_endpoints_address_labels(
        &self,
        labels: &mut MetaLabels,
        address: &Address,
        port: &SubsetPort,
        ready: &str,
    ) {
        labels
            .set("endpoint_port_name", &*port.name)
            .set("endpoint_port_protocol", &*port.protocol)
            .set("endpoint_ready", ready)
            .set(
                "endpoint_node_name",
                address.node_name.as_deref().unwrap_or_default(),
            )
            .set("endpoint_hostname", &*address.hostname);
        if let Some(target) = &address.target_ref {
            labels.set("endpoint_address_target_kind", &*target.kind);
            labels.set("endpoint_address_target_name", &*target.name);
        }
        let node = address.node_name.as_deref();
        self.attach_node_metadata(
            labels,
            node.or_else(|| referenced_node_name(address.target_ref.as_ref())),
        );
    }

    pub(super) fn add_endpoint_slice_targets(
        &self,
        slice: &EndpointSlice,
        targets: &mut Vec<TargetGroup>,
    ) {
        let metadata = &slice.metadata;
        let service = metadata.labels.get(SERVICE_NAME_LABEL);
        let service = service.and_then(|name| self.services.get(&metadata.namespace, name));
        if !self.filter.keeps(service.map(|it| &it.metadata)) {
            return;
        }

        let mut common = self.new_empty_kubernetes_meta_labels();
        common
            .set("namespace", &*metadata.namespace)
            .set("endpointslice_address_type", &*slice.address_type);
        add_object_metadata_labels(&mut common, metadata, "endpointslice");

        if let Some(service) = service {
            common.merge_labels_from(&self.service_labels(service));
        }
        self.attach_namespace_metadata(&mut common, &metadata.namespace);
        if service.is_some_and(|service| is_secondary_ip_family(service, slice)) {
            return;
        }
        common.share_labels_with_clones();

        let source = format!("endpointslice/{}/{}", metadata.namespace, metadata.name);
        let mut seen = SeenPods::new();
        for endpoint in &slice.endpoints {
            for port in &slice.ports {
                for address in &endpoint.addresses {
                    let mut labels = common.clone();
                    self.add_endpoint_labels(&mut labels, endpoint, port);
                    if let Some(pod) = self.referenced_pod(endpoint.target_ref.as_ref()) {
                        labels.merge_labels_from(&self.pod_labels(pod));
                        if let Some(port) = port.port {
                            add_container_labels(&mut labels, pod, port, None);
                        }
                        record_covered_pod_port(&mut seen, pod, port.port);
                    }
                    let address = match port.port {
                        Some(port) => join_host_port(address, port),
                        None => address.to_string(),
                    };
                    targets.push(labels.into_target_group(address, &source));
                }
            }
        }
        self.add_targets_for_uncovered_pod_ports(&common, &seen, &source, targets);
    }

    fn add_endpoint_labels(&self, labels: &mut MetaLabels, endpoint: &Endpoint, port: &SlicePort) {
        let fields = [
            ("port_name", &port.name),
            ("port_protocol", &port.protocol),
            ("port_app_protocol", &port.app_protocol),
            ("endpoint_hostname", &endpoint.hostname),
            ("endpoint_node_name", &endpoint.node_name),
            ("endpoint_zone", &endpoint.zone),
        ];
        for (name, value) in fields {
            labels.set(
                &format!("endpointslice_{name}"),
                value.as_deref().unwrap_or_default(),
            );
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
            labels.set_label_with_sanitized_name(
                "endpointslice_endpoint_topology_",
                name,
                &**value,
            );
            labels.set_label_with_sanitized_name(
                "endpointslice_endpoint_topology_present_",
                name,
                "true",
            );
        }
        self.attach_node_metadata(
            labels,
            referenced_node_name(endpoint.target_ref.as_ref()).or(endpoint.node_name.as_deref()),
        );
    }

    fn referenced_pod(&self, target: Option<&Reference>) -> Option<&Pod> {
        let target = target.filter(|target| &*target.kind == "Pod")?;
        self.pods.get(&target.namespace, &target.name)
    }

    /// Adds a target for each container port of the pods in `seen` that no Kubernetes endpoint
    /// covers.
    fn add_targets_for_uncovered_pod_ports(
        &self,
        common: &MetaLabels,
        seen: &SeenPods<'_>,
        source: &str,
        targets: &mut Vec<TargetGroup>,
    ) {
        for (pod, covered_ports) in seen
            .values()
            .filter(|(pod, _)| !pod.status.pod_ip.is_empty())
        {
            for (container, is_init) in regular_and_init_containers(pod) {
                for port in container
                    .ports
                    .iter()
                    .filter(|port| !covered_ports.contains(&port.container_port))
                {
                    let mut labels = common.clone();
                    labels.merge_labels_from(&self.pod_labels(pod));
                    labels
                        .set("pod_container_name", &*container.name)
                        .set("pod_container_image", &*container.image)
                        .set("pod_container_port_name", &*port.name)
                        .set("pod_container_port_number", port.container_port.to_string())
                        .set("pod_container_port_protocol", &*port.protocol)
                        .set("pod_container_init", is_init.to_string());
                    let address = join_host_port(&pod.status.pod_ip, port.container_port);
                    targets.push(labels.into_target_group(address, source));
                }
            }
        }
    }
}

/// Returns the containers of a pod, each with whether it is an init container.
fn regular_and_init_containers(
    pod: &Pod,
) -> impl Iterator<Item = (&crate::kubernetes::objects::Container, bool)> {
    let init = pod
        .spec
        .init_containers
        .iter()
        .map(|container| (container, true));
    pod.spec
        .containers
        .iter()
        .map(|container| (container, false))
        .chain(init)
}

/// Adds the labels of the container that declares `port`. If several do, the last one wins.
fn add_container_labels(labels: &mut MetaLabels, pod: &Pod, port: i32, protocol: Option<&str>) {
    for (container, is_init) in regular_and_init_containers(pod) {
        let Some(declared) = container
            .ports
            .iter()
            .find(|candidate| candidate.container_port == port)
        else {
            continue;
        };
        labels
            .set("pod_container_name", &*container.name)
            .set("pod_container_image", &*container.image)
            .set("pod_container_port_name", &*declared.name)
            .set("pod_container_port_number", port.to_string())
            .set(
                "pod_container_port_protocol",
                protocol.unwrap_or(&declared.protocol),
            )
            .set("pod_container_init", is_init.to_string());
    }
}

fn record_covered_pod_port<'a>(seen: &mut SeenPods<'a>, pod: &'a Pod, port: Option<i32>) {
    let key = (&*pod.metadata.namespace, &*pod.metadata.name);
    seen.entry(key)
        .or_insert_with(|| (pod, Vec::new()))
        .1
        .extend(port);
}

fn referenced_node_name(target: Option<&Reference>) -> Option<&str> {
    target
        .filter(|target| &*target.kind == "Node")
        .map(|target| &*target.name)
}

/// Whether the slice belongs to the secondary IP family of a dual-stack service, and thus
/// duplicates the primary family's targets.
fn is_secondary_ip_family(service: &Service, slice: &EndpointSlice) -> bool {
    let dual_stack_policies = ["PreferDualStack", "RequireDualStack"];
    let policy = service.spec.ip_family_policy.as_deref();
    let primary = service.spec.ip_families.first();
    policy.is_some_and(|policy| dual_stack_policies.contains(&policy))
        && primary.is_some_and(|primary| *primary != slice.address_type)
}
