//! Hetzner cloud servers and dedicated servers (`hetzner_sd_configs`). Source: upstream
//! `discovery/hetzner`.

use std::collections::BTreeMap;

use http_client::api::{Api, ApiError, encode_url_query_string, json_scalar_to_string};
use serde_json::Value;

use super::fetch_paginated_api_items;
use crate::config::TargetGroup;
use crate::lookups::Lookups;
use crate::meta_labels::{MetaLabels, join_host_port};

const PREFIX: &str = "__meta_hetzner_";

/// The kind of Hetzner server to discover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Discovers Hetzner Cloud servers.
    Cloud,
    /// Discovers dedicated servers through the Hetzner Robot API.
    Robot,
}

impl Role {
    /// Returns the base URL of the Hetzner API for this role.
    pub fn api_url(self) -> &'static str {
        match self {
            Self::Cloud => "https://api.hetzner.cloud/v1",
            Self::Robot => "https://robot-ws.your-server.de",
        }
    }
}

/// The settings of one `hetzner_sd_configs` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hetzner {
    /// The base URL of the API, normally [`Role::api_url`].
    pub server: String,
    /// The kind of server to discover.
    pub role: Role,
    /// The port to scrape on each discovered server.
    pub port: u16,
    /// A label selector for cloud servers; may be empty.
    pub label_selector: String,
}

impl Hetzner {
    pub(crate) async fn fetch_targets(
        &self,
        api: &Api,
        lookups: &Lookups<'_>,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        if self.role == Role::Robot {
            let servers: Vec<Value> = api.get_json(&format!("{}/server", self.server)).await?;
            return Ok(servers
                .iter()
                .map(|server| self.build_dedicated_server_target(&server["server"]))
                .collect());
        }

        let selector = [("label_selector", &*self.label_selector)];
        let selector =
            encode_url_query_string(selector.into_iter().filter(|(_, value)| !value.is_empty()));
        let separator = if selector.is_empty() { "" } else { "&" };
        let servers = self
            .list_all_pages(api, "servers", &format!("{selector}{separator}"))
            .await?;
        let networks = self.list_all_pages(api, "networks", "");
        let networks = lookups.look_up("networks", networks).await?;
        let networks = networks
            .iter()
            .map(|network| {
                (
                    json_scalar_to_string(&network["id"]),
                    json_scalar_to_string(&network["name"]),
                )
            })
            .collect();
        Ok(servers
            .iter()
            .map(|server| self.build_cloud_target(server, &networks))
            .collect())
    }

    async fn list_all_pages(
        &self,
        api: &Api,
        name: &str,
        filter: &str,
    ) -> Result<Vec<Value>, ApiError> {
        let url = format!("{}/{name}?{filter}per_page=50&page=", self.server);
        fetch_paginated_api_items(api, &url, name, |page, _| {
            page["meta"]["pagination"]["next_page"].is_u64()
        })
        .await
    }

    fn build_cloud_target(
        &self,
        server: &Value,
        networks: &BTreeMap<String, String>,
    ) -> TargetGroup {
        let mut labels = MetaLabels::new(PREFIX);
        labels.set("role", "hcloud").set_labels_from_json_pointers(
            server,
            &[
                ("server_id", "/id"),
                ("server_name", "/name"),
                ("server_status", "/status"),
                ("public_ipv4", "/public_net/ipv4/ip"),
                ("public_ipv6_network", "/public_net/ipv6/ip"),
                ("hcloud_server_type", "/server_type/name"),
                ("hcloud_cpu_cores", "/server_type/cores"),
                ("hcloud_cpu_type", "/server_type/cpu_type"),
                ("hcloud_disk_size_gb", "/server_type/disk"),
                ("hcloud_image_name", "/image/name"),
                ("hcloud_image_description", "/image/description"),
                ("hcloud_image_os_version", "/image/os_version"),
                ("hcloud_image_os_flavor", "/image/os_flavor"),
            ],
        );

        // Older API responses have the location inside `datacenter`.
        let location = server
            .get("location")
            .unwrap_or(&server["datacenter"]["location"]);
        for name in ["location", "datacenter_location"] {
            labels.set(
                &format!("hcloud_{name}"),
                json_scalar_to_string(&location["name"]),
            );
            labels.set(
                &format!("hcloud_{name}_network_zone"),
                json_scalar_to_string(&location["network_zone"]),
            );
        }
        let memory = server["server_type"]["memory"].as_f64().unwrap_or(0.0);
        labels.set("hcloud_memory_size_gb", format!("{}", memory.trunc()));

        for attachment in server["private_net"].as_array().into_iter().flatten() {
            if let Some(name) = networks.get(&json_scalar_to_string(&attachment["network"])) {
                labels.set_label_with_sanitized_name(
                    "hcloud_private_ipv4_",
                    name,
                    json_scalar_to_string(&attachment["ip"]),
                );
            }
        }
        for (name, value) in server["labels"].as_object().into_iter().flatten() {
            labels.set_label_with_sanitized_name(
                "hcloud_label_",
                name,
                json_scalar_to_string(value),
            );
            labels.set_label_with_sanitized_name("hcloud_labelpresent_", name, "true");
        }
        labels.into_target_group(
            join_host_port(
                &json_scalar_to_string(&server["public_net"]["ipv4"]["ip"]),
                self.port,
            ),
            "hetzner",
        )
    }

    fn build_dedicated_server_target(&self, server: &Value) -> TargetGroup {
        let datacenter = json_scalar_to_string(&server["dc"]).to_lowercase();
        let mut labels = MetaLabels::new(PREFIX);
        labels
            .set("role", "robot")
            .set_labels_from_json_pointers(
                server,
                &[
                    ("server_id", "/server_number"),
                    ("server_name", "/server_name"),
                    ("server_status", "/status"),
                    ("public_ipv4", "/server_ip"),
                    ("robot_product", "/product"),
                ],
            )
            .set("datacenter", &*datacenter)
            .set("robot_datacenter", &*datacenter)
            .set(
                "robot_cancelled",
                server["cancelled"].as_bool().unwrap_or(false).to_string(),
            );

        let mut subnets = server["subnet"].as_array().into_iter().flatten();
        if let Some(subnet) =
            subnets.find(|subnet| json_scalar_to_string(&subnet["ip"]).contains(':'))
        {
            labels.set(
                "public_ipv6_network",
                format!(
                    "{}/{}",
                    json_scalar_to_string(&subnet["ip"]),
                    json_scalar_to_string(&subnet["mask"])
                ),
            );
        }
        labels.into_target_group(
            join_host_port(&json_scalar_to_string(&server["server_ip"]), self.port),
            "hetzner",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{
        assert_failed_lookup_keeps_targets, discover_and_format_targets, start_faulty_service,
    };

    async fn assert_discovered_hetzner_targets(role: Role, label_selector: &str, want: &str) {
        let (server, fault) = start_faulty_service(&[
            (
                "/servers?label_selector=a%3Db&per_page=50&page=1",
                r#"{"servers": [{"id": 1, "name": "a", "status": "running", "labels": {"my/key": "v"},
                    "public_net": {"ipv4": {"ip": "192.0.2.1"}, "ipv6": {"ip": "2001:db8::/64"}}, "private_net": [{"network": 4, "ip": "10.0.0.1"}],
                    "server_type": {"name": "cx22", "cores": 2, "memory": 4.0, "disk": 40, "cpu_type": "shared"},
                    "datacenter": {"location": {"name": "fsn1", "network_zone": "eu-central"}},
                    "image": {"name": "debian-13", "description": "Debian 13", "os_version": "13", "os_flavor": "debian"}}],
                    "meta": {"pagination": {"next_page": 2}}}"#,
            ),
            (
                "/servers?label_selector=a%3Db&per_page=50&page=2",
                r#"{"servers": [{"id": 2, "public_net": {"ipv4": {"ip": "192.0.2.2"}}, "image": null, "location": {"name": "nbg1"}}],
                    "meta": {"pagination": {"next_page": null}}}"#,
            ),
            ("/networks?per_page=50&page=1", r#"{"networks": [{"id": 4, "name": "my net"}]}"#),
            (
                "/server",
                r#"[{"server": {"server_ip": "192.0.2.9", "server_number": 321, "server_name": "d", "product": "AX41", "dc": "FSN1-DC1",
                    "status": "ready", "cancelled": false, "subnet": [{"ip": "192.0.2.0", "mask": "29"}, {"ip": "2001:db8::", "mask": "64"}]}}]"#,
            ),
        ])
        .await;

        let label_selector = label_selector.to_owned();
        let hetzner = Hetzner {
            server: server.url(""),
            role,
            port: 80,
            label_selector,
        };
        assert_eq!(
            discover_and_format_targets(Kind::Hetzner(hetzner.clone()))
                .await
                .replace("hetzner_", ""),
            want
        );
        if role == Role::Cloud {
            assert_failed_lookup_keeps_targets(Kind::Hetzner(hetzner), &fault, "/networks").await;
        }
    }

    #[tokio::test]
    async fn hetzner_cloud_and_dedicated_servers_are_discovered() {
        assert_discovered_hetzner_targets(
            Role::Cloud,
            "a=b",
            "192.0.2.1:80 hcloud_cpu_cores=2 hcloud_cpu_type=shared hcloud_datacenter_location=fsn1 \
             hcloud_datacenter_location_network_zone=eu-central hcloud_disk_size_gb=40 hcloud_image_description=Debian 13 \
             hcloud_image_name=debian-13 hcloud_image_os_flavor=debian hcloud_image_os_version=13 hcloud_label_my_key=v \
             hcloud_labelpresent_my_key=true hcloud_location=fsn1 hcloud_location_network_zone=eu-central \
             hcloud_memory_size_gb=4 hcloud_private_ipv4_my_net=10.0.0.1 hcloud_server_type=cx22 public_ipv4=192.0.2.1 \
             public_ipv6_network=2001:db8::/64 role=hcloud server_id=1 server_name=a server_status=running\n\
             192.0.2.2:80 hcloud_datacenter_location=nbg1 hcloud_location=nbg1 hcloud_memory_size_gb=0 public_ipv4=192.0.2.2 \
             role=hcloud server_id=2\n",
        )
        .await;
        assert_discovered_hetzner_targets(
            Role::Robot,
            "",
            "192.0.2.9:80 datacenter=fsn1-dc1 public_ipv4=192.0.2.9 public_ipv6_network=2001:db8::/64 robot_cancelled=false \
             robot_datacenter=fsn1-dc1 robot_product=AX41 role=robot server_id=321 server_name=d server_status=ready\n",
        )
        .await;
    }
}
