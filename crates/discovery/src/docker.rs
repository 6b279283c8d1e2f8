//! Containers of a Docker daemon (`docker_sd_configs`), and the services, tasks and nodes of a
//! swarm (`dockerswarm_sd_configs`, in `swarm`).
//!
//! Source: upstream `discovery/moby`.

mod socket;
pub mod swarm;

use std::collections::BTreeMap;

use http_client::Secret;
use http_client::api::{Api, ApiError, json_scalar_to_string, percent_encode};
use serde_json::{Map, Value, json};

use crate::config::TargetGroup;
use crate::lookups::Lookups;
use crate::meta_labels::{MetaLabels, join_host_port};
use crate::refresh::Filter;

/// The settings of one `docker_sd_configs` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Docker {
    /// The address of the Docker daemon: `http(s)://…`, `tcp://…` or `unix:///path`.
    pub host: Secret,
    /// The port to scrape on containers that expose no port.
    pub port: u16,
    /// The filters that a container must match; all of them apply.
    pub filters: Vec<Filter>,
    /// The target address of containers that use host networking.
    pub host_networking_host: String,
    /// Whether to use only the first network, by name, of a container that is in several.
    pub match_first_network: bool,
}

impl Default for Docker {
    fn default() -> Self {
        Self {
            host: Secret::default(),
            port: 80,
            filters: Vec::new(),
            host_networking_host: "localhost".into(),
            match_first_network: true,
        }
    }
}

/// Fetches the list at `path` from the Docker daemon at `host`.
async fn fetch_docker_objects(
    api: &Api,
    host: &Secret,
    path: &str,
    filters: &[Filter],
) -> Result<Vec<Value>, ApiError> {
    let mut filter_map: BTreeMap<&str, Map<String, Value>> = BTreeMap::new();
    for filter in filters {
        let values = filter
            .values
            .iter()
            .map(|value| (value.clone(), Value::Bool(true)));
        filter_map.entry(&filter.name).or_default().extend(values);
    }

    let path = match filter_map.is_empty() {
        true => path.to_owned(),
        false => format!(
            "{path}?filters={}",
            percent_encode(&json!(filter_map).to_string())
        ),
    };

    let host = host.expose().trim_end_matches('/');
    match host.strip_prefix("unix://") {
        Some(file) => {
            api.retry(|| socket::fetch_json_over_unix_socket(file, &path))
                .await
        }
        None => {
            api.get_json(&format!("{}{path}", host.replacen("tcp://", "http://", 1)))
                .await
        }
    }
}

/// Looks up the labels of all Docker networks, keyed by network ID.
async fn look_up_network_labels(
    api: &Api,
    lookups: &Lookups<'_>,
    host: &Secret,
    prefix: &'static str,
) -> Result<BTreeMap<String, MetaLabels>, ApiError> {
    let networks = fetch_docker_objects(api, host, "/networks", &[]);
    let networks = lookups.look_up("networks", networks).await?;
    let labels = |network: &Value| {
        let mut labels = MetaLabels::new(prefix);
        let flag = |name: &str| network[name].as_bool().unwrap_or(false).to_string();
        labels
            .set_labels_from_json_pointers(
                network,
                &[
                    ("network_id", "/Id"),
                    ("network_name", "/Name"),
                    ("network_scope", "/Scope"),
                ],
            )
            .set("network_internal", flag("Internal"))
            .set("network_ingress", flag("Ingress"))
            .set_labels_from_json_map("network_label_", &network["Labels"]);
        (json_scalar_to_string(&network["Id"]), labels)
    };
    Ok(networks.iter().map(labels).collect())
}

impl Docker {
    pub(crate) async fn fetch_container_targets(
        &self,
        api: &Api,
        lookups: &Lookups<'_>,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let containers =
            fetch_docker_objects(api, &self.host, "/containers/json", &self.filters).await?;
        let networks = look_up_network_labels(api, lookups, &self.host, "__meta_docker_").await?;
        let by_id: BTreeMap<String, &Value> = containers
            .iter()
            .map(|container| (json_scalar_to_string(&container["Id"]), container))
            .collect();
        let mut targets = Vec::new();
        for container in containers
            .iter()
            .filter(|container| !container["Names"][0].is_null())
        {
            for network in self.attached_networks(container, &by_id) {
                self.add_container_targets(container, network, &networks, &mut targets);
            }
        }
        Ok(targets)
    }

    /// Returns the networks of a container, or of the container whose network stack it shares.
    fn attached_networks<'a>(
        &self,
        container: &'a Value,
        by_id: &BTreeMap<String, &'a Value>,
    ) -> Vec<&'a Value> {
        let mut owner = container;
        let mut hops = 0;
        while owner["NetworkSettings"]["Networks"]
            .as_object()
            .is_none_or(Map::is_empty)
        {
            let mode = json_scalar_to_string(&owner["HostConfig"]["NetworkMode"]);
            let next = mode.strip_prefix("container:").and_then(|id| by_id.get(id));
            hops += 1;
            match next {
                // Follow the reference to the other container. If that container is missing or the
                // references form a cycle, there is no network.
                Some(next) if hops <= by_id.len() => owner = next,
                _ => return Vec::new(),
            }
        }

        let networks = owner["NetworkSettings"]["Networks"]
            .as_object()
            .into_iter()
            .flatten();
        let mut networks: Vec<(&String, &Value)> = networks
            .filter(|(_, network)| network.is_object())
            .collect();
        networks.sort_by_key(|(name, _)| *name);
        if self.match_first_network {
            networks.truncate(1);
        }
        networks.into_iter().map(|(_, network)| network).collect()
    }

    fn add_container_targets(
        &self,
        container: &Value,
        attachment: &Value,
        networks: &BTreeMap<String, MetaLabels>,
        targets: &mut Vec<TargetGroup>,
    ) {
        let mut common = MetaLabels::new("__meta_docker_");
        common
            .set_labels_from_json_pointers(
                container,
                &[
                    ("container_id", "/Id"),
                    ("container_name", "/Names/0"),
                    ("container_network_mode", "/HostConfig/NetworkMode"),
                    ("container_image", "/Image"),
                    ("container_image_id", "/ImageID"),
                ],
            )
            .set_labels_from_json_map("container_label_", &container["Labels"]);

        let v4 = json_scalar_to_string(&attachment["IPAddress"]);
        let ip = if v4.is_empty() {
            json_scalar_to_string(&attachment["GlobalIPv6Address"])
        } else {
            v4
        };
        common.set("network_ip", &*ip);
        if let Some(network) = networks.get(&json_scalar_to_string(&attachment["NetworkID"])) {
            common.merge_labels_from(network);
        }

        let count_before = targets.len();
        let ports = container["Ports"].as_array().into_iter().flatten();
        for port in ports.filter(|port| port["Type"] == "tcp") {
            let mut labels = common.clone();
            labels.set_labels_from_json_pointers(port, &[("port_private", "/PrivatePort")]);
            if port["PublicPort"].as_u64().is_some_and(|port| port > 0) {
                labels.set_labels_from_json_pointers(
                    port,
                    &[("port_public", "/PublicPort"), ("port_public_ip", "/IP")],
                );
            }
            targets.push(labels.into_target_group(
                join_host_port(&ip, json_scalar_to_string(&port["PrivatePort"])),
                "Docker",
            ));
        }

        if targets.len() == count_before {
            let address = match container["HostConfig"]["NetworkMode"] == "host" {
                true => self.host_networking_host.clone(),
                false => join_host_port(&ip, self.port),
            };
            targets.push(common.into_target_group(address, "Docker"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::refresh::Kind;
    use super::super::refresh::tests::{
        assert_failed_lookup_keeps_targets, discover_and_format_targets, start_faulty_service,
    };
    use super::*;

    const CONTAINERS: &str = r#"[
        {"Id": "c1", "Names": ["/web"], "Image": "web:1", "ImageID": "sha256:1", "Labels": {"com.x": "y"},
         "Ports": [{"IP": "0.0.0.0", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"}, {"PrivatePort": 53, "Type": "udp"},
                   {"PrivatePort": 81, "Type": "tcp"}],
         "HostConfig": {"NetworkMode": "b"},
         "NetworkSettings": {"Networks": {"b": {"NetworkID": "n2", "IPAddress": "10.2.0.1"}, "a": {"NetworkID": "n1", "IPAddress": "10.1.0.1"}}}},
        {"Id": "c2", "Names": ["/side"], "HostConfig": {"NetworkMode": "container:c1"}, "NetworkSettings": {"Networks": {}}},
        {"Id": "c3", "Names": ["/host"], "HostConfig": {"NetworkMode": "host"},
         "NetworkSettings": {"Networks": {"host": {"NetworkID": "n3", "IPAddress": ""}}}},
        {"Id": "c4", "Names": ["/loop"], "HostConfig": {"NetworkMode": "container:c4"}}
    ]"#;
    const NETWORKS: &str =
        r#"[{"Id": "n1", "Name": "a", "Scope": "local", "Internal": true, "Labels": {"k": "v"}}]"#;
    const PAGES: &[(&str, &str)] = &[
        ("/containers/json", CONTAINERS),
        (
            "/containers/json?filters=%7B%22name%22%3A%7B%22a%22%3Atrue%2C%22b%22%3Atrue%7D%7D",
            "[]",
        ),
        ("/networks", NETWORKS),
    ];

    #[tokio::test]
    async fn docker_discovery_yields_a_target_per_container_port_and_network() {
        let (server, fault) = start_faulty_service(PAGES).await;
        let host = Secret::new(format!("tcp://{}", server.host_and_port()));
        let docker = Docker {
            host,
            ..Docker::default()
        };

        let network = "docker_network_id=n1 docker_network_ingress=false docker_network_internal=true \
                       docker_network_ip=10.1.0.1 docker_network_label_k=v docker_network_name=a docker_network_scope=local";
        let web = "docker_container_id=c1 docker_container_image=web:1 docker_container_image_id=sha256:1 \
                   docker_container_label_com_x=y docker_container_name=/web docker_container_network_mode=b";
        let want = [
            format!("10.1.0.1:80 {web} {network} docker_port_private=80 docker_port_public=8080 docker_port_public_ip=0.0.0.0\n"),
            format!("10.1.0.1:81 {web} {network} docker_port_private=81\n"),
            format!(
                "10.1.0.1:80 docker_container_id=c2 docker_container_name=/side \
                 docker_container_network_mode=container:c1 {network}\n"
            ),
            "localhost docker_container_id=c3 docker_container_name=/host docker_container_network_mode=host\n".into(),
        ];

        assert_eq!(
            discover_and_format_targets(Kind::Docker(docker.clone())).await,
            want.concat()
        );
        assert_failed_lookup_keeps_targets(Kind::Docker(docker.clone()), &fault, "/networks").await;
        let all_networks = Docker {
            match_first_network: false,
            ..docker.clone()
        };
        assert_eq!(
            discover_and_format_targets(Kind::Docker(all_networks))
                .await
                .matches("10.2.0.1:")
                .count(),
            3
        );

        let filters = vec![Filter {
            name: "name".into(),
            values: vec!["a".into(), "b".into()],
        }];
        assert_eq!(
            discover_and_format_targets(Kind::Docker(Docker { filters, ..docker })).await,
            ""
        );
    }
}
