//! Servers in an IONOS data centre (`ionos_sd_configs`). Source: upstream
//! `discovery/ionos/server.go`.

use std::collections::BTreeMap;

use http_client::api::{Api, ApiError, json_scalar_to_string, percent_encode};
use serde_json::Value;

use crate::config::TargetGroup;
use crate::meta_labels::{
    MetaLabels, join_host_port, join_with_enclosing_separators, json_array_to_strings,
};

/// The base URL of the IONOS API.
pub const SERVER: &str = "https://api.ionos.com";

/// The settings of one `ionos_sd_configs` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ionos {
    /// The base URL of the API, normally [`SERVER`].
    pub server: String,
    /// The ID of the data centre to query.
    pub datacenter_id: String,
    /// The port to scrape on each discovered server.
    pub port: u16,
}

impl Ionos {
    pub(crate) async fn fetch_ionos_targets(
        &self,
        api: &Api,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let path = format!(
            "cloudapi/v6/datacenters/{}/servers?depth=3",
            percent_encode(&self.datacenter_id)
        );
        let response: Value = api.get_json(&format!("{}/{path}", self.server)).await?;
        let machines = response["items"].as_array().into_iter().flatten();
        Ok(machines
            .filter_map(|machine| {
                self.build_ionos_server_target(machine, &json_scalar_to_string(&response["id"]))
            })
            .collect())
    }

    fn build_ionos_server_target(&self, machine: &Value, servers_id: &str) -> Option<TargetGroup> {
        // Collect the server's IP addresses, with those of the last network interface first.
        let mut all_ips = Vec::new();
        let mut ips_by_nic = BTreeMap::<String, Vec<String>>::new();
        for interface in machine["entities"]["nics"]["items"]
            .as_array()
            .into_iter()
            .flatten()
        {
            let name = interface["properties"]["name"]
                .as_str()
                .unwrap_or("unnamed");
            let nic_ips = json_array_to_strings(&interface["properties"]["ips"]);
            all_ips.splice(0..0, nic_ips.iter().cloned());
            ips_by_nic
                .entry(name.to_owned())
                .or_default()
                .splice(0..0, nic_ips);
        }
        let address = join_host_port(all_ips.first()?, self.port);

        let mut labels = MetaLabels::new("__meta_ionos_server_");
        labels
            .set_labels_from_json_pointers(
                machine,
                &[
                    ("id", "/id"),
                    ("lifecycle", "/metadata/state"),
                    ("availability_zone", "/properties/availabilityZone"),
                    ("cpu_family", "/properties/cpuFamily"),
                    ("name", "/properties/name"),
                    ("state", "/properties/vmState"),
                    ("type", "/properties/type"),
                    ("boot_cdrom_id", "/properties/bootCdrom/id"),
                    ("boot_volume_id", "/properties/bootVolume/id"),
                    (
                        "boot_image_id",
                        "/entities/volumes/items/0/properties/image",
                    ),
                ],
            )
            .set("servers_id", servers_id)
            .set("ip", join_with_enclosing_separators(&all_ips, ","));

        for (name, addresses) in &ips_by_nic {
            labels.set_label_with_sanitized_name(
                "nic_ip_",
                name,
                join_with_enclosing_separators(addresses, ","),
            );
        }
        Some(labels.into_target_group(address, "ionos"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{discover_and_format_targets, start_mock_service};

    #[tokio::test]
    async fn ionos_servers_are_discovered_with_their_network_interfaces() {
        let server = start_mock_service(&[(
            "/cloudapi/v6/datacenters/dc/servers?depth=3",
            r#"{"id": "dc/servers", "items": [
                {"id": "s", "metadata": {"state": "AVAILABLE"},
                 "properties": {"name": "web", "availabilityZone": "ZONE_1", "vmState": "RUNNING", "cpuFamily": "INTEL", "type": "ENTERPRISE",
                    "bootCdrom": null, "bootVolume": {"id": "v"}},
                 "entities": {"volumes": {"items": [{"properties": {"image": "img"}}]},
                    "nics": {"items": [{"properties": {"ips": ["192.0.2.1", "192.0.2.2"]}}, {"properties": {"name": "my nic", "ips": ["10.0.0.1"]}}]}}},
                {"id": "without", "entities": {"nics": {"items": []}}}]}"#,
        )])
        .await;

        let ionos = Kind::Ionos(Ionos {
            server: server.url(""),
            datacenter_id: "dc".into(),
            port: 80,
        });
        assert_eq!(
            discover_and_format_targets(ionos)
                .await
                .replace("ionos_server_", ""),
            "10.0.0.1:80 availability_zone=ZONE_1 boot_image_id=img boot_volume_id=v cpu_family=INTEL id=s \
             ip=,10.0.0.1,192.0.2.1,192.0.2.2, lifecycle=AVAILABLE name=web nic_ip_my_nic=,10.0.0.1, \
             nic_ip_unnamed=,192.0.2.1,192.0.2.2, servers_id=dc/servers state=RUNNING type=ENTERPRISE\n"
        );
    }
}
