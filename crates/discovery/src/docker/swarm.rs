//! Services, tasks and nodes of a Docker swarm. Source: upstream
//! `discovery/moby/{nodes,services,tasks}.go`.

use std::collections::BTreeMap;

use http_client::Secret;
use http_client::api::{Api, ApiError, json_scalar_to_string};
use serde_json::Value;

use super::{fetch_docker_objects, look_up_network_labels};
use crate::config::TargetGroup;
use crate::lookups::Lookups;
use crate::meta_labels::{MetaLabels, join_host_port, json_array_to_strings};
use crate::refresh::Filter;

const PREFIX: &str = "__meta_dockerswarm_";

/// The kind of Docker Swarm object to discover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Discovers the virtual addresses of Swarm services.
    Services,
    /// Discovers each task of a Swarm service.
    Tasks,
    /// Discovers each node of the swarm.
    Nodes,
}

/// The settings of one `dockerswarm_sd_configs` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct DockerSwarm {
    /// The address of a Swarm manager: `http(s)://…`, `tcp://…` or `unix:///path`.
    pub host: Secret,
    /// The kind of object to discover.
    pub role: Role,
    /// The port to scrape on nodes, and on services and tasks that publish no port.
    pub port: u16,
    /// The filters that a discovered object must match; all of them apply.
    pub filters: Vec<Filter>,
}

fn json_array_items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn filter_tcp_ports(ports: &Value) -> impl Iterator<Item = &Value> {
    json_array_items(ports).filter(|port| port["Protocol"] == "tcp")
}

/// Returns the IP of a CIDR address such as `10.0.0.3/24`.
fn ip_of_cidr(address: &Value) -> String {
    let address = json_scalar_to_string(address);
    address.split('/').next().unwrap_or_default().to_owned()
}

fn published_port(port: &Value) -> u64 {
    port["PublishedPort"].as_u64().unwrap_or(0)
}

impl DockerSwarm {
    pub(crate) async fn fetch_targets(
        &self,
        api: &Api,
        lookups: &Lookups<'_>,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let list =
            |path: &'static str, filters| fetch_docker_objects(api, &self.host, path, filters);
        let no_filters: &[Filter] = &[];
        match self.role {
            Role::Nodes => {
                let nodes = list("/nodes", &self.filters).await?;
                Ok(nodes
                    .iter()
                    .map(|node| self.build_swarm_node_target(node))
                    .collect())
            }
            Role::Services => {
                let services = list("/services", &self.filters).await?;
                let networks = look_up_network_labels(api, lookups, &self.host, PREFIX).await?;
                Ok(services
                    .iter()
                    .flat_map(|service| self.build_swarm_service_targets(service, &networks))
                    .collect())
            }
            Role::Tasks => {
                let tasks = list("/tasks", &self.filters).await?;
                let by_id = |objects: Vec<Value>| {
                    objects
                        .into_iter()
                        .map(|object| (json_scalar_to_string(&object["ID"]), object))
                        .collect()
                };
                let services: BTreeMap<String, Value> = by_id(list("/services", no_filters).await?);
                let nodes: BTreeMap<String, Value> = by_id(list("/nodes", no_filters).await?);
                let networks = look_up_network_labels(api, lookups, &self.host, PREFIX).await?;
                let targets_of_task = |task: &Value| {
                    let service = services
                        .get(&json_scalar_to_string(&task["ServiceID"]))
                        .unwrap_or(&Value::Null);
                    self.build_swarm_task_targets(
                        task,
                        service,
                        nodes.get(&json_scalar_to_string(&task["NodeID"])),
                        &networks,
                    )
                };
                Ok(tasks.iter().flat_map(targets_of_task).collect())
            }
        }
    }

    fn build_swarm_node_target(&self, node: &Value) -> TargetGroup {
        let mut labels = swarm_node_meta_labels(node);
        labels.set_labels_from_json_pointers(
            node,
            &[("node_engine_version", "/Description/Engine/EngineVersion")],
        );
        if let Some(manager) = node
            .get("ManagerStatus")
            .filter(|manager| manager.is_object())
        {
            labels
                .set(
                    "node_manager_leader",
                    manager["Leader"].as_bool().unwrap_or(false).to_string(),
                )
                .set_labels_from_json_pointers(
                    manager,
                    &[
                        ("node_manager_reachability", "/Reachability"),
                        ("node_manager_address", "/Addr"),
                    ],
                );
        }
        labels.into_target_group(
            join_host_port(&json_scalar_to_string(&node["Status"]["Addr"]), self.port),
            "DockerSwarm",
        )
    }

    fn build_swarm_service_targets(
        &self,
        service: &Value,
        networks: &BTreeMap<String, MetaLabels>,
    ) -> Vec<TargetGroup> {
        let mut common = swarm_service_meta_labels(service);
        common.set_labels_from_json_pointers(
            service,
            &[
                (
                    "service_task_container_hostname",
                    "/Spec/TaskTemplate/ContainerSpec/Hostname",
                ),
                (
                    "service_task_container_image",
                    "/Spec/TaskTemplate/ContainerSpec/Image",
                ),
                ("service_updating_status", "/UpdateStatus/State"),
            ],
        );

        let mut targets = Vec::new();
        for address in json_array_items(&service["Endpoint"]["VirtualIPs"]) {
            let mut common = common.clone();
            if let Some(network) = networks.get(&json_scalar_to_string(&address["NetworkID"])) {
                common.merge_labels_from(network);
            }
            let ip = ip_of_cidr(&address["Addr"]);
            let count_before = targets.len();
            for port in filter_tcp_ports(&service["Endpoint"]["Ports"]) {
                let mut labels = common.clone();
                labels.set_labels_from_json_pointers(
                    port,
                    &[
                        ("service_endpoint_port_name", "/Name"),
                        ("service_endpoint_port_publish_mode", "/PublishMode"),
                    ],
                );
                targets.push(
                    labels.into_target_group(
                        join_host_port(&ip, published_port(port)),
                        "DockerSwarm",
                    ),
                );
            }
            if targets.len() == count_before {
                targets
                    .push(common.into_target_group(join_host_port(&ip, self.port), "DockerSwarm"));
            }
        }
        targets
    }

    fn build_swarm_task_targets(
        &self,
        task: &Value,
        service: &Value,
        node: Option<&Value>,
        networks: &BTreeMap<String, MetaLabels>,
    ) -> Vec<TargetGroup> {
        let mut common = MetaLabels::new(PREFIX);
        common
            .set_labels_from_json_pointers(
                task,
                &[
                    ("task_id", "/ID"),
                    ("task_desired_state", "/DesiredState"),
                    ("task_state", "/Status/State"),
                    ("task_container_id", "/Status/ContainerStatus/ContainerID"),
                ],
            )
            .set("task_slot", task["Slot"].as_i64().unwrap_or(0).to_string())
            .set_labels_from_json_map("container_label_", &task["Spec"]["ContainerSpec"]["Labels"]);

        if service.is_object() {
            common.merge_labels_from(&swarm_service_meta_labels(service));
        }
        if let Some(node) = node {
            common.merge_labels_from(&swarm_node_meta_labels(node));
        }

        let with_publish_mode = |common: &MetaLabels, port: &Value| {
            let mut labels = common.clone();
            labels
                .set_labels_from_json_pointers(port, &[("task_port_publish_mode", "/PublishMode")]);
            labels
        };

        let mut targets = Vec::new();
        // Add a target for each port that the task publishes on its own node.
        let node_address = node
            .map(|node| json_scalar_to_string(&node["Status"]["Addr"]))
            .unwrap_or_default();
        for port in filter_tcp_ports(&task["Status"]["PortStatus"]["Ports"]) {
            let address = join_host_port(&node_address, published_port(port));
            targets
                .push(with_publish_mode(&common, port).into_target_group(address, "DockerSwarm"));
        }

        for attachment in json_array_items(&task["NetworksAttachments"]) {
            let mut common = common.clone();
            if let Some(network) =
                networks.get(&json_scalar_to_string(&attachment["Network"]["ID"]))
            {
                common.merge_labels_from(network);
            }
            for address in json_array_to_strings(&attachment["Addresses"]) {
                let ip = ip_of_cidr(&Value::String(address));
                let count_before = targets.len();
                for port in filter_tcp_ports(&service["Endpoint"]["Ports"]) {
                    let address = join_host_port(&ip, published_port(port));
                    targets.push(
                        with_publish_mode(&common, port).into_target_group(address, "DockerSwarm"),
                    );
                }
                if targets.len() == count_before {
                    targets.push(
                        common
                            .clone()
                            .into_target_group(join_host_port(&ip, self.port), "DockerSwarm"),
                    );
                }
            }
        }
        targets
    }
}

fn swarm_node_meta_labels(node: &Value) -> MetaLabels {
    let mut labels = MetaLabels::new(PREFIX);
    labels
        .set_labels_from_json_pointers(
            node,
            &[
                ("node_id", "/ID"),
                ("node_role", "/Spec/Role"),
                ("node_availability", "/Spec/Availability"),
                ("node_hostname", "/Description/Hostname"),
                (
                    "node_platform_architecture",
                    "/Description/Platform/Architecture",
                ),
                ("node_platform_os", "/Description/Platform/OS"),
                ("node_status", "/Status/State"),
                ("node_address", "/Status/Addr"),
            ],
        )
        .set_labels_from_json_map("node_label_", &node["Spec"]["Labels"]);
    labels
}

fn swarm_service_meta_labels(service: &Value) -> MetaLabels {
    let mode = &service["Spec"]["Mode"];
    let mode_name = ["Global", "Replicated"]
        .into_iter()
        .find(|name| mode[name].is_object());
    let mut labels = MetaLabels::new(PREFIX);
    labels
        .set_labels_from_json_pointers(
            service,
            &[("service_id", "/ID"), ("service_name", "/Spec/Name")],
        )
        .set(
            "service_mode",
            mode_name.unwrap_or_default().to_ascii_lowercase(),
        )
        .set_labels_from_json_map("service_label_", &service["Spec"]["Labels"]);
    labels
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{
        assert_failed_lookup_keeps_targets, discover_and_format_targets, start_faulty_service,
    };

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
        (
            "/networks",
            r#"[{"Id": "net", "Name": "front", "Scope": "swarm", "Ingress": true}]"#,
        ),
    ];

    async fn assert_discovered_swarm_targets(role: Role, want: &str) {
        let (server, fault) = start_faulty_service(PAGES).await;
        let swarm = DockerSwarm {
            host: Secret::new(server.url("")),
            role,
            port: 80,
            filters: Vec::new(),
        };
        let got = discover_and_format_targets(Kind::DockerSwarm(swarm.clone()))
            .await
            .replace("dockerswarm_", "");
        assert_eq!(got, want, "got:\n{got}");
        if role != Role::Nodes {
            assert_failed_lookup_keeps_targets(Kind::DockerSwarm(swarm), &fault, "/networks").await;
        }
    }

    const NETWORK: &str = "network_id=net network_ingress=true network_internal=false network_name=front network_scope=swarm";
    const NODE: &str = "node_address=10.0.0.1 node_availability=active node_hostname=h node_id=n1 node_label_a_b=c \
                        node_platform_architecture=x86_64 node_platform_os=linux node_role=manager node_status=ready";

    #[tokio::test]
    async fn swarm_nodes_are_discovered() {
        assert_discovered_swarm_targets(
            Role::Nodes,
            "10.0.0.1:80 node_address=10.0.0.1 node_availability=active node_engine_version=29 node_hostname=h node_id=n1 \
             node_label_a_b=c node_manager_address=10.0.0.1:2377 node_manager_leader=false \
             node_manager_reachability=reachable node_platform_architecture=x86_64 node_platform_os=linux \
             node_role=manager node_status=ready\n",
        )
        .await;
    }

    #[tokio::test]
    async fn swarm_services_are_discovered() {
        let want = format!(
            "10.9.0.2:8080 {NETWORK} service_endpoint_port_name=http service_endpoint_port_publish_mode=ingress \
             service_id=s1 service_label_l=m service_mode=replicated service_name=web service_task_container_image=web:1\n\
             10.8.0.2:80 service_id=s2 service_mode=global service_name=plain\n"
        );
        assert_discovered_swarm_targets(Role::Services, &want).await;
    }

    #[tokio::test]
    async fn swarm_tasks_are_discovered() {
        let service = "service_id=s1 service_label_l=m service_mode=replicated service_name=web task_container_id=c1 \
                       task_desired_state=running task_id=t1";
        let want = format!(
            "10.0.0.1:9000 container_label_x=y {NODE} {service} task_port_publish_mode=host task_slot=1 task_state=running\n\
             10.9.0.3:8080 container_label_x=y {NETWORK} {NODE} {service} task_port_publish_mode=ingress task_slot=1 \
             task_state=running\n\
             10.8.0.3:80 service_id=s2 service_mode=global service_name=plain task_id=t2 task_slot=0 task_state=new\n"
        );
        assert_discovered_swarm_targets(Role::Tasks, &want).await;
    }
}
