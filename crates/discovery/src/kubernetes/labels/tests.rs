//! Tests that Kubernetes objects in API format yield the expected targets.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::meta_labels::format_target_groups;

fn kubernetes_cache_view_from_json<T: DeserializeOwned>(objects: &Value) -> View<T> {
    let objects: Vec<Value> = serde_json::from_value(objects.clone()).unwrap_or_default();
    let entry = |object: Value| {
        let part = |name: &str| {
            object["metadata"][name]
                .as_str()
                .unwrap_or_default()
                .to_owned()
        };
        let key = namespaced_name_key(&part("namespace"), &part("name"));
        (key, Arc::new(serde_json::from_value(object).unwrap()))
    };
    View(vec![Arc::new(objects.into_iter().map(entry).collect())])
}

/// Asserts that `objects` yield the targets `want` for `role`: one per line, without the
/// `__meta_kubernetes_` label prefix.
fn assert_kubernetes_targets(role: Role, attach: Attach, objects: &Value, want: &str) {
    let views = Views {
        pods: kubernetes_cache_view_from_json(&objects["pods"]),
        services: kubernetes_cache_view_from_json(&objects["services"]),
        ingresses: kubernetes_cache_view_from_json(&objects["ingresses"]),
        endpoints: kubernetes_cache_view_from_json(&objects["endpoints"]),
        slices: kubernetes_cache_view_from_json(&objects["slices"]),
        nodes: kubernetes_cache_view_from_json(&objects["nodes"]),
        namespaces: kubernetes_cache_view_from_json(&objects["namespaces"]),
        replica_sets: kubernetes_cache_view_from_json(&objects["replica_sets"]),
        jobs: kubernetes_cache_view_from_json(&objects["jobs"]),
        attach,
        filter: ObjectFilter::default(),
        interner: Arc::default(),
    };
    let got = format_target_groups(&views.build_targets(role)).replace(" kubernetes_", " ");
    assert_eq!(got, want, "got:\n{got}");
}

fn pods_fixture() -> Value {
    json!([{
        "metadata": {
            "name": "web-1", "namespace": "shop", "uid": "u1", "creationTimestamp": null,
            "labels": {"app.kubernetes.io/name": "web"}, "annotations": {"prometheus.io/scrape": "true"},
            "ownerReferences": [{"kind": "ReplicaSet", "name": "web-abc", "controller": true}],
            "managedFields": [{"manager": "x"}]
        },
        "spec": {
            "nodeName": "n1",
            "containers": [
                {"name": "app", "image": "app:1", "ports": [
                    {"name": "http", "containerPort": 8080, "protocol": "TCP"},
                    {"name": "metrics", "containerPort": 9100, "protocol": "TCP"}
                ]},
                {"name": "side", "image": "side:1"}
            ],
            "initContainers": [{"name": "init", "image": "init:1"}]
        },
        "status": {
            "phase": "Running", "podIP": "10.1.0.1", "hostIP": "192.0.2.1",
            "conditions": [{"type": "Initialized", "status": "True"}, {"type": "Ready", "status": "True"}],
            "containerStatuses": [{"name": "app", "containerID": "containerd://c1"}]
        }
    }, {"metadata": {"name": "starting", "namespace": "shop"}, "status": {"phase": "Pending"}}])
}

const POD_ANNOTATIONS: &str =
    "pod_annotation_prometheus_io_scrape=true pod_annotationpresent_prometheus_io_scrape=true";
const POD_LABELS: &str = "pod_controller_kind=ReplicaSet pod_controller_name=web-abc pod_host_ip=192.0.2.1 pod_ip=10.1.0.1 \
                       pod_label_app_kubernetes_io_name=web pod_labelpresent_app_kubernetes_io_name=true pod_name=web-1 \
                       pod_node_name=n1 pod_phase=Running pod_ready=true pod_uid=u1";

#[test]
fn pods_have_a_target_for_each_port_of_a_container() {
    let port = |name: &str, number: u16| {
        format!(
            "10.1.0.1:{number} namespace=shop {POD_ANNOTATIONS} pod_container_id=containerd://c1 pod_container_image=app:1 \
             pod_container_init=false pod_container_name=app pod_container_port_name={name} \
             pod_container_port_number={number} pod_container_port_protocol=TCP {POD_LABELS}\n"
        )
    };
    let portless = |name: &str, init: bool| {
        format!(
            "10.1.0.1 namespace=shop {POD_ANNOTATIONS} pod_container_image={name}:1 pod_container_init={init} \
             pod_container_name={name} {POD_LABELS}\n"
        )
    };

    let want = [
        port("http", 8080),
        port("metrics", 9100),
        portless("side", false),
        portless("init", true),
    ];
    assert_kubernetes_targets(
        Role::Pod,
        Attach::default(),
        &json!({"pods": pods_fixture()}),
        &want.concat(),
    );

    // With node metadata attached, pods get no targets if the configured selectors exclude their
    // Kubernetes node.
    let attach = Attach {
        node: true,
        ..Attach::default()
    };
    assert_kubernetes_targets(
        Role::Pod,
        attach,
        &json!({"pods": pods_fixture(), "nodes": []}),
        "",
    );
}

#[test]
fn kubernetes_targets_get_node_namespace_and_owner_metadata() {
    let pod = |owner: &str, kind: &str| {
        json!([{
            "metadata": {"name": "p", "namespace": "s",
                "ownerReferences": [{"kind": "X", "name": "x"}, {"kind": kind, "name": owner, "controller": true}]},
            "spec": {"nodeName": "n", "containers": [{"name": "c"}]}, "status": {"podIP": "fd00::1"}
        }])
    };
    let owned = |name: &str, kind: &str, owner: &str| json!([{"metadata": {"name": name, "namespace": "s", "ownerReferences": [{"kind": kind, "name": owner, "controller": true}]}}]);
    let named = |name: &str| json!([{"metadata": {"name": name, "labels": {"a-b": "1"}}}]);

    let objects = json!({
        "pods": pod("rs", "ReplicaSet"), "replica_sets": owned("rs", "Deployment", "web"),
        "nodes": named("n"), "namespaces": named("s")
    });
    let attach_all = Attach {
        node: true,
        namespace: true,
        deployment: true,
        job: true,
        cronjob: true,
    };
    assert_kubernetes_targets(
        Role::Pod,
        attach_all,
        &objects,
        "fd00::1 namespace=s namespace_label_a_b=1 namespace_labelpresent_a_b=true node_label_a_b=1 \
         node_labelpresent_a_b=true node_name=n pod_container_init=false pod_container_name=c \
         pod_controller_kind=ReplicaSet pod_controller_name=rs pod_deployment_name=web pod_ip=fd00::1 pod_name=p \
         pod_node_name=n pod_ready=unknown\n",
    );

    let objects = json!({"pods": pod("j", "Job"), "jobs": owned("j", "CronJob", "nightly"), "nodes": named("n")});
    let jobs = Attach {
        job: true,
        cronjob: true,
        ..Attach::default()
    };
    assert_kubernetes_targets(
        Role::Pod,
        jobs,
        &objects,
        "fd00::1 namespace=s pod_container_init=false pod_container_name=c pod_controller_kind=Job pod_controller_name=j \
         pod_cronjob_name=nightly pod_ip=fd00::1 pod_job_name=j pod_name=p pod_node_name=n pod_ready=unknown\n",
    );
}

#[test]
fn node_targets_use_the_kubelet_address() {
    let nodes = json!({"nodes": [{
        "metadata": {"name": "n1", "labels": {"zone": "a"}},
        "spec": {"providerID": "aws:///i-1"},
        "status": {
            "conditions": [{"type": "Ready", "status": "True"}, {"type": "MemoryPressure", "status": "False"}],
            "addresses": [{"type": "Hostname", "address": "n1"}, {"type": "InternalIP", "address": "10.0.0.1"},
                {"type": "InternalIP", "address": "10.0.0.2"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}
        }
    }, {"metadata": {"name": "without"}}]});

    assert_kubernetes_targets(
        Role::Node,
        Attach::default(),
        &nodes,
        "10.0.0.1:10250 node_address_Hostname=n1 node_address_InternalIP=10.0.0.1 node_condition_memorypressure=false \
         node_condition_ready=true node_label_zone=a node_labelpresent_zone=true node_name=n1 node_provider_id=aws:///i-1 \
         instance=n1\n",
    );
}

#[test]
fn services_have_a_target_for_each_port() {
    let services = json!({"services": [
        {"metadata": {"name": "a", "namespace": "s"},
         "spec": {"type": "ClusterIP", "clusterIP": "10.2.0.1", "ports": [{"name": "http", "port": 80, "protocol": "TCP"}]}},
        {"metadata": {"name": "b", "namespace": "s"},
         "spec": {"type": "ExternalName", "externalName": "x.org", "ports": [{"port": 81, "protocol": "TCP"}]}},
        {"metadata": {"name": "c", "namespace": "s"},
         "spec": {"type": "LoadBalancer", "clusterIP": "10.2.0.3", "loadBalancerIP": "9.9.9.9", "ports": [{"port": 82}]},
         "status": {"loadBalancer": {"ingress": [{"ip": "1.1.1.1"}, {"hostname": "h"}, {"ip": "1.1.1.2"}]}}},
        {"metadata": {"name": "d", "namespace": "s"}, "spec": {"clusterIP": "None"}, "status": {"loadBalancer": {}}}
    ]});

    assert_kubernetes_targets(
        Role::Service,
        Attach::default(),
        &services,
        "a.s.svc:80 namespace=s service_cluster_ip=10.2.0.1 service_name=a service_port_name=http service_port_number=80 \
         service_port_protocol=TCP service_type=ClusterIP\n\
         b.s.svc:81 namespace=s service_external_name=x.org service_name=b service_port_number=81 \
         service_port_protocol=TCP service_type=ExternalName\n\
         c.s.svc:82 namespace=s service_cluster_ip=10.2.0.3 service_loadbalancer_ip=1.1.1.1,1.1.1.2 service_name=c \
         service_port_number=82 service_type=LoadBalancer\n",
    );
}

#[test]
fn ingresses_have_a_target_for_each_path() {
    let ingresses = json!({"ingresses": [{
        "metadata": {"name": "i", "namespace": "s"},
        "spec": {
            "ingressClassName": "nginx",
            "tls": [{"hosts": ["*.x.org"]}],
            "rules": [
                {"host": "a.x.org", "http": {"paths": [{"path": "/p"}, {}]}},
                {"host": "b.a.x.org"},
                {"host": "x.org", "http": {"paths": []}}
            ]
        }
    }]});

    let line = |host: &str, path: &str, scheme: &str| {
        format!(
            "{host} ingress_class_name=nginx ingress_host={host} ingress_name=i ingress_path={path} \
             ingress_scheme={scheme} namespace=s\n"
        )
    };
    let want = [
        line("a.x.org", "/p", "https"),
        line("a.x.org", "/", "https"),
        line("b.a.x.org", "/", "http"),
    ];
    assert_kubernetes_targets(Role::Ingress, Attach::default(), &ingresses, &want.concat());
}

#[test]
fn endpoints_have_the_labels_of_their_pods_and_services() {
    let objects = json!({
        "pods": pods_fixture(),
        "services": [{"metadata": {"name": "web", "namespace": "shop", "labels": {"team": "t"}}}],
        "endpoints": [{
            "metadata": {"name": "web", "namespace": "shop"},
            "subsets": [{
                "addresses": [{"ip": "10.1.0.1", "nodeName": "n1",
                    "targetRef": {"kind": "Pod", "namespace": "shop", "name": "web-1"}}],
                "notReadyAddresses": [{"ip": "10.1.0.9", "hostname": "h"}],
                "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}]
            }]
        }, {"metadata": {"name": "empty", "namespace": "shop"}, "subsets": null}]
    });

    let service = "service_label_team=t service_labelpresent_team=true service_name=web";
    let want = [
        format!(
            "10.1.0.1:8080 endpoint_address_target_kind=Pod endpoint_address_target_name=web-1 endpoint_node_name=n1 \
             endpoint_port_name=http endpoint_port_protocol=TCP endpoint_ready=true endpoints_name=web namespace=shop {POD_ANNOTATIONS} \
             pod_container_image=app:1 pod_container_init=false pod_container_name=app pod_container_port_name=http \
             pod_container_port_number=8080 pod_container_port_protocol=TCP {POD_LABELS} {service}\n"
        ),
        format!(
            "10.1.0.9:8080 endpoint_hostname=h endpoint_port_name=http endpoint_port_protocol=TCP endpoint_ready=false \
             endpoints_name=web namespace=shop {service}\n"
        ),
        format!(
            "10.1.0.1:9100 endpoints_name=web namespace=shop {POD_ANNOTATIONS} pod_container_image=app:1 pod_container_init=false \
             pod_container_name=app pod_container_port_name=metrics pod_container_port_number=9100 \
             pod_container_port_protocol=TCP {POD_LABELS} {service}\n"
        ),
    ];

    assert_kubernetes_targets(Role::Endpoints, Attach::default(), &objects, &want.concat());
}

#[test]
fn endpoint_slices_yield_targets_except_for_the_secondary_ip_family() {
    let slice = |name: &str, family: &str, address: &str| {
        json!({
            "metadata": {"name": name, "namespace": "s", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": family,
            "endpoints": [{
                "addresses": [address], "conditions": {"ready": true, "serving": true, "terminating": false},
                "hostname": "h", "nodeName": "n", "zone": "z", "deprecatedTopology": {"topology/zone": "y"},
                "targetRef": {"kind": "Node", "name": "n"}
            }],
            "ports": [{"name": "http", "port": 80, "protocol": "TCP", "appProtocol": "h2c"}, {}]
        })
    };

    let objects = json!({
        "services": [{"metadata": {"name": "web", "namespace": "s"},
            "spec": {"ipFamilyPolicy": "PreferDualStack", "ipFamilies": ["IPv4", "IPv6"]}}],
        "slices": [slice("v4", "IPv4", "10.0.0.1"), slice("v6", "IPv6", "fd00::1")],
        "nodes": [{"metadata": {"name": "n", "labels": {"k": "v"}}}]
    });

    let line = |address: &str, port: &str, ports: &str| {
        format!(
            "{address} endpointslice_address_target_kind=Node endpointslice_address_target_name=n \
             endpointslice_address_type=IPv4 endpointslice_endpoint_conditions_ready=true \
             endpointslice_endpoint_conditions_serving=true endpointslice_endpoint_conditions_terminating=false \
             endpointslice_endpoint_hostname=h endpointslice_endpoint_node_name=n \
             endpointslice_endpoint_topology_present_topology_zone=true endpointslice_endpoint_topology_topology_zone=y \
             endpointslice_endpoint_zone=z endpointslice_label_kubernetes_io_service_name=web \
             endpointslice_labelpresent_kubernetes_io_service_name=true endpointslice_name=v4{port}{ports} namespace=s \
             node_label_k=v node_labelpresent_k=true node_name=n service_name=web\n"
        )
    };

    let ports = " endpointslice_port_app_protocol=h2c endpointslice_port_name=http endpointslice_port_protocol=TCP";
    let want = [
        line("10.0.0.1:80", " endpointslice_port=80", ports),
        line("10.0.0.1", "", ""),
    ];
    let attach = Attach {
        node: true,
        ..Attach::default()
    };
    assert_kubernetes_targets(Role::EndpointSlice, attach, &objects, &want.concat());
}
