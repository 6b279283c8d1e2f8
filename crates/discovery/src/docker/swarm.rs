//! Services, tasks and nodes of a Docker swarm. Source: upstream `discovery/moby/{nodes,services,tasks}.go`.

use std::collections::BTreeMap;

use http_client::Secret;
use http_client::api::{Api, ApiError, text};
use serde_json::Value;

use super::{ask, networks};
use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port, texts};
use crate::refresh::Filter;

const PREFIX: &str = "__meta_dockerswarm_";

/// What becomes a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The virtual addresses of services.
    Services,
    /// Each task of a service.
    Tasks,
    /// Each node.
    Nodes,
}

/// Where and what to ask.
#[derive(Clone, Debug, PartialEq)]
pub struct DockerSwarm {
    /// A manager: `http(s)://…`, `tcp://…` or `unix:///path`.
    pub host: Secret,
    /// What becomes a target.
    pub role: Role,
    /// The port of what publishes none.
    pub port: u16,
    /// Only what satisfies all of these.
    pub filters: Vec<Filter>,
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn tcp(ports: &Value) -> impl Iterator<Item = &Value> {
    items(ports).filter(|port| port["Protocol"] == "tcp")
}

/// `10.0.0.3/24` without the mask.
fn ip(address: &Value) -> String {
    let address = text(address);
    address.split('/').next().unwrap_or_default().to_owned()
}

fn published(port: &Value) -> u64 {
    port["PublishedPort"].as_u64().unwrap_or(0)
}

impl DockerSwarm {
    pub(crate) async fn targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let list = |path: &'static str, filters| ask(api, &self.host, path, filters);
        let all: &[Filter] = &[];
        match self.role {
            Role::Nodes => {
                let nodes = list("/nodes", &self.filters).await?;
                Ok(nodes.iter().map(|node| self.node(node)).collect())
            }
            Role::Services => {
                let services = list("/services", &self.filters).await?;
                let networks = networks(api, &self.host, PREFIX).await?;
                Ok(services.iter().flat_map(|service| self.service(service, &networks)).collect())
            }
            Role::Tasks => {
                let tasks = list("/tasks", &self.filters).await?;
                let by_id = |all: Vec<Value>| all.into_iter().map(|one| (text(&one["ID"]), one)).collect();
                let services: BTreeMap<String, Value> = by_id(list("/services", all).await?);
                let nodes: BTreeMap<String, Value> = by_id(list("/nodes", all).await?);
                let networks = networks(api, &self.host, PREFIX).await?;
                let one = |task: &Value| {
                    let service = services.get(&text(&task["ServiceID"])).unwrap_or(&Value::Null);
                    self.task(task, service, nodes.get(&text(&task["NodeID"])), &networks)
                };
                Ok(tasks.iter().flat_map(one).collect())
            }
        }
    }

    fn node(&self, node: &Value) -> TargetGroup {
        let mut labels = node_labels(node);
        labels.read(node, &[("node_engine_version", "/Description/Engine/EngineVersion")]);
        if let Some(manager) = node.get("ManagerStatus").filter(|manager| manager.is_object()) {
            labels.set("node_manager_leader", manager["Leader"].as_bool().unwrap_or(false).to_string()).read(
                manager,
                &[("node_manager_reachability", "/Reachability"), ("node_manager_address", "/Addr")],
            );
        }
        labels.target(join_host_port(&text(&node["Status"]["Addr"]), self.port), "DockerSwarm")
    }

    fn service(&self, service: &Value, networks: &BTreeMap<String, MetaLabels>) -> Vec<TargetGroup> {
        let mut common = service_labels(service);
        common.read(
            service,
            &[
                ("service_task_container_hostname", "/Spec/TaskTemplate/ContainerSpec/Hostname"),
                ("service_task_container_image", "/Spec/TaskTemplate/ContainerSpec/Image"),
                ("service_updating_status", "/UpdateStatus/State"),
            ],
        );
        let mut found = Vec::new();
        for address in items(&service["Endpoint"]["VirtualIPs"]) {
            let mut common = common.clone();
            if let Some(network) = networks.get(&text(&address["NetworkID"])) {
                common.merge(network);
            }
            let (ip, before) = (ip(&address["Addr"]), found.len());
            for port in tcp(&service["Endpoint"]["Ports"]) {
                let mut labels = common.clone();
                labels.read(
                    port,
                    &[
                        ("service_endpoint_port_name", "/Name"),
                        ("service_endpoint_port_publish_mode", "/PublishMode"),
                    ],
                );
                found.push(labels.target(join_host_port(&ip, published(port)), "DockerSwarm"));
            }
            if found.len() == before {
                found.push(common.target(join_host_port(&ip, self.port), "DockerSwarm"));
            }
        }
        found
    }

    fn task(
        &self,
        task: &Value,
        service: &Value,
        node: Option<&Value>,
        networks: &BTreeMap<String, MetaLabels>,
    ) -> Vec<TargetGroup> {
        let mut common = MetaLabels::new(PREFIX);
        common
            .read(
                task,
                &[
                    ("task_id", "/ID"),
                    ("task_desired_state", "/DesiredState"),
                    ("task_state", "/Status/State"),
                    ("task_container_id", "/Status/ContainerStatus/ContainerID"),
                ],
            )
            .set("task_slot", task["Slot"].as_i64().unwrap_or(0).to_string())
            .read_map("container_label_", &task["Spec"]["ContainerSpec"]["Labels"]);
        if service.is_object() {
            common.merge(&service_labels(service));
        }
        if let Some(node) = node {
            common.merge(&node_labels(node));
        }
        let with_mode = |common: &MetaLabels, port: &Value| {
            let mut labels = common.clone();
            labels.read(port, &[("task_port_publish_mode", "/PublishMode")]);
            labels
        };
        let mut found = Vec::new();
        // Ports that the task's own node publishes.
        let of_node = node.map(|node| text(&node["Status"]["Addr"])).unwrap_or_default();
        for port in tcp(&task["Status"]["PortStatus"]["Ports"]) {
            let address = join_host_port(&of_node, published(port));
            found.push(with_mode(&common, port).target(address, "DockerSwarm"));
        }
        for attached in items(&task["NetworksAttachments"]) {
            let mut common = common.clone();
            if let Some(network) = networks.get(&text(&attached["Network"]["ID"])) {
                common.merge(network);
            }
            for address in texts(&attached["Addresses"]) {
                let (ip, before) = (ip(&Value::String(address)), found.len());
                for port in tcp(&service["Endpoint"]["Ports"]) {
                    let address = join_host_port(&ip, published(port));
                    found.push(with_mode(&common, port).target(address, "DockerSwarm"));
                }
                if found.len() == before {
                    found.push(common.clone().target(join_host_port(&ip, self.port), "DockerSwarm"));
                }
            }
        }
        found
    }
}

fn node_labels(node: &Value) -> MetaLabels {
    let mut labels = MetaLabels::new(PREFIX);
    labels
        .read(
            node,
            &[
                ("node_id", "/ID"),
                ("node_role", "/Spec/Role"),
                ("node_availability", "/Spec/Availability"),
                ("node_hostname", "/Description/Hostname"),
                ("node_platform_architecture", "/Description/Platform/Architecture"),
                ("node_platform_os", "/Description/Platform/OS"),
                ("node_status", "/Status/State"),
                ("node_address", "/Status/Addr"),
            ],
        )
        .read_map("node_label_", &node["Spec"]["Labels"]);
    labels
}

fn service_labels(service: &Value) -> MetaLabels {
    let mode = &service["Spec"]["Mode"];
    let known = ["Global", "Replicated"].into_iter().find(|name| mode[name].is_object());
    let mut labels = MetaLabels::new(PREFIX);
    labels
        .read(service, &[("service_id", "/ID"), ("service_name", "/Spec/Name")])
        .set("service_mode", known.unwrap_or_default().to_ascii_lowercase())
        .read_map("service_label_", &service["Spec"]["Labels"]);
    labels
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{found, service};

    const PAGES: &[(&str, &str)] = &[
        (
            "/nodes",
            r#"[{"ID": "n1", "Spec": {"Role": "manager", "Availability": "active", "Labels": {"a.b": "c"}},
                 "Description": {"Hostname": "h", "Platform": {"Architecture": "x86_64", "OS": "linux"}, "Engine": {"EngineVersion": "29"}},
                 "Status": {"State": "ready", "Addr": "10.0.0.1"},
                 "ManagerStatus": {"Reachability": "reachable", "Addr": "10.0.0.1:2377"}}]"#,
        ),
        (
            "/services",
            r#"[{"ID": "s1", "Spec": {"Name": "web", "Labels": {"l": "m"}, "Mode": {"Replicated": {"Replicas": 1}},
                    "TaskTemplate": {"ContainerSpec": {"Image": "web:1"}}},
                 "Endpoint": {"Ports": [{"Name": "http", "Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"},
                                        {"Protocol": "udp", "PublishedPort": 53}],
                              "VirtualIPs": [{"NetworkID": "net", "Addr": "10.9.0.2/24"}]}},
                {"ID": "s2", "Spec": {"Name": "plain", "Mode": {"Global": {}}},
                 "Endpoint": {"VirtualIPs": [{"NetworkID": "other", "Addr": "10.8.0.2/24"}]}}]"#,
        ),
        (
            "/tasks",
            r#"[{"ID": "t1", "ServiceID": "s1", "NodeID": "n1", "Slot": 1, "DesiredState": "running",
                 "Spec": {"ContainerSpec": {"Labels": {"x": "y"}}},
                 "Status": {"State": "running", "ContainerStatus": {"ContainerID": "c1"},
                            "PortStatus": {"Ports": [{"Protocol": "tcp", "PublishedPort": 9000, "PublishMode": "host"}]}},
                 "NetworksAttachments": [{"Network": {"ID": "net"}, "Addresses": ["10.9.0.3/24"]}]},
                {"ID": "t2", "ServiceID": "s2", "NodeID": "gone", "Status": {"State": "new", "PortStatus": {}},
                 "NetworksAttachments": [{"Network": {"ID": "other"}, "Addresses": ["10.8.0.3/24"]}]}]"#,
        ),
        ("/networks", r#"[{"Id": "net", "Name": "front", "Scope": "swarm", "Ingress": true}]"#),
    ];

    async fn check(role: Role, want: &str) {
        let server = service(PAGES).await;
        let swarm = DockerSwarm { host: Secret::new(server.url("")), role, port: 80, filters: Vec::new() };
        let got = found(Kind::DockerSwarm(swarm)).await.replace("dockerswarm_", "");
        assert_eq!(got, want, "got:\n{got}");
    }

    const NETWORK: &str =
        "network_id=net network_ingress=true network_internal=false network_name=front network_scope=swarm";
    const NODE: &str = "node_address=10.0.0.1 node_availability=active node_hostname=h node_id=n1 node_label_a_b=c \
                        node_platform_architecture=x86_64 node_platform_os=linux node_role=manager node_status=ready";

    #[tokio::test]
    async fn nodes() {
        check(
            Role::Nodes,
            "10.0.0.1:80 node_address=10.0.0.1 node_availability=active node_engine_version=29 node_hostname=h node_id=n1 \
             node_label_a_b=c node_manager_address=10.0.0.1:2377 node_manager_leader=false \
             node_manager_reachability=reachable node_platform_architecture=x86_64 node_platform_os=linux \
             node_role=manager node_status=ready\n",
        )
        .await;
    }

    #[tokio::test]
    async fn services() {
        let want = format!(
            "10.9.0.2:8080 {NETWORK} service_endpoint_port_name=http service_endpoint_port_publish_mode=ingress \
             service_id=s1 service_label_l=m service_mode=replicated service_name=web service_task_container_image=web:1\n\
             10.8.0.2:80 service_id=s2 service_mode=global service_name=plain\n"
        );
        check(Role::Services, &want).await;
    }

    #[tokio::test]
    async fn tasks() {
        let service = "service_id=s1 service_label_l=m service_mode=replicated service_name=web task_container_id=c1 \
                       task_desired_state=running task_id=t1";
        let want = format!(
            "10.0.0.1:9000 container_label_x=y {NODE} {service} task_port_publish_mode=host task_slot=1 task_state=running\n\
             10.9.0.3:8080 container_label_x=y {NETWORK} {NODE} {service} task_port_publish_mode=ingress task_slot=1 \
             task_state=running\n\
             10.8.0.3:80 service_id=s2 service_mode=global service_name=plain task_id=t2 task_slot=0 task_state=new\n"
        );
        check(Role::Tasks, &want).await;
    }
}
