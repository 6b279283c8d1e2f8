//! Vultr instances (`vultr_sd_configs`). Source: upstream `discovery/vultr/vultr.go`.

use http_client::api::{Api, ApiError, json_scalar_to_string, percent_encode};
use serde_json::Value;

use super::set_comma_separated_label;
use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port};
use crate::pages::take_page_items;

/// The base URL of the Vultr API.
pub const SERVER: &str = "https://api.vultr.com";

/// The settings of one `vultr_sd_configs` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vultr {
    /// The base URL of the API, normally [`SERVER`].
    pub server: String,
    /// The port to scrape on each discovered instance.
    pub port: u16,
}

impl Vultr {
    pub(crate) async fn fetch_targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let mut targets = Vec::new();
        let mut cursor = String::new();
        loop {
            let cursor_param = if cursor.is_empty() {
                String::new()
            } else {
                format!("&cursor={}", percent_encode(&cursor))
            };
            let mut page: Value = api
                .get_json(&format!(
                    "{}/v2/instances?per_page=100{cursor_param}",
                    self.server
                ))
                .await?;
            targets.extend(
                take_page_items(&mut page, "instances")?
                    .iter()
                    .map(|machine| self.build_vultr_instance_target(machine)),
            );
            cursor = json_scalar_to_string(&page["meta"]["links"]["next"]);
            if cursor.is_empty() {
                return Ok(targets);
            }
        }
    }

    fn build_vultr_instance_target(&self, machine: &Value) -> TargetGroup {
        let mut labels = MetaLabels::new("__meta_vultr_instance_");
        labels.set_labels_from_json_pointers(
            machine,
            &[
                ("id", "/id"),
                ("label", "/label"),
                ("os", "/os"),
                ("os_id", "/os_id"),
                ("region", "/region"),
                ("plan", "/plan"),
                ("vcpu_count", "/vcpu_count"),
                ("ram_mb", "/ram"),
                ("allowed_bandwidth_gb", "/allowed_bandwidth"),
                ("disk_gb", "/disk"),
                ("main_ip", "/main_ip"),
                ("main_ipv6", "/v6_main_ip"),
                ("internal_ip", "/internal_ip"),
                ("hostname", "/hostname"),
                ("server_status", "/server_status"),
            ],
        );

        set_comma_separated_label(&mut labels, "features", &machine["features"]);
        set_comma_separated_label(&mut labels, "tags", &machine["tags"]);
        labels.into_target_group(
            join_host_port(&json_scalar_to_string(&machine["main_ip"]), self.port),
            "Vultr",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{discover_and_format_targets, start_mock_service};

    #[tokio::test]
    async fn vultr_instances_are_discovered_across_paginated_responses() {
        let server = start_mock_service(&[
            (
                "/v2/instances?per_page=100",
                r#"{"instances": [{"id": "i", "os": "Debian", "os_id": 2136, "ram": 1024, "disk": 25, "main_ip": "192.0.2.1", "vcpu_count": 1,
                    "region": "fra", "plan": "vc2", "status": "active", "allowed_bandwidth": 1000, "v6_main_ip": "2001:db8::1",
                    "hostname": "h", "label": "l", "internal_ip": "", "server_status": "ok", "features": ["ipv6"], "tags": ["a"]}],
                    "meta": {"links": {"next": "bmV4dA==", "prev": ""}}}"#,
            ),
            (
                "/v2/instances?per_page=100&cursor=bmV4dA%3D%3D",
                r#"{"instances": [{"id": "j", "main_ip": "192.0.2.2"}], "meta": {"links": {"next": ""}}}"#,
            ),
        ])
        .await;

        let vultr = Kind::Vultr(Vultr {
            server: server.url(""),
            port: 80,
        });
        assert_eq!(
            discover_and_format_targets(vultr)
                .await
                .replace("vultr_instance_", ""),
            "192.0.2.1:80 allowed_bandwidth_gb=1000 disk_gb=25 features=,ipv6, hostname=h id=i label=l main_ip=192.0.2.1 \
             main_ipv6=2001:db8::1 os=Debian os_id=2136 plan=vc2 ram_mb=1024 region=fra server_status=ok tags=,a, vcpu_count=1\n\
             192.0.2.2:80 id=j main_ip=192.0.2.2\n"
        );
    }
}
