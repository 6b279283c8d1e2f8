//! Machines of a data centre of IONOS (`ionos_sd_configs`). Source: upstream `discovery/ionos/server.go`.

use std::collections::BTreeMap;

use http_client::api::{Api, ApiError, escape, text};
use serde_json::Value;

use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port, separated, texts};

/// The service's server.
pub const SERVER: &str = "https://api.ionos.com";

/// What to ask.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ionos {
    /// Where: [`SERVER`].
    pub server: String,
    /// Which data centre.
    pub datacenter_id: String,
    /// The port of targets.
    pub port: u16,
}

impl Ionos {
    pub(crate) async fn targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let path = format!("cloudapi/v6/datacenters/{}/servers?depth=3", escape(&self.datacenter_id));
        let all: Value = api.get(&format!("{}/{path}", self.server)).await?;
        let machines = all["items"].as_array().into_iter().flatten();
        Ok(machines.filter_map(|machine| self.target(machine, &text(&all["id"]))).collect())
    }

    fn target(&self, machine: &Value, list: &str) -> Option<TargetGroup> {
        // The addresses of the last interface come first.
        let (mut all, mut by_name) = (Vec::new(), BTreeMap::<String, Vec<String>>::new());
        for interface in machine["entities"]["nics"]["items"].as_array().into_iter().flatten() {
            let name = interface["properties"]["name"].as_str().unwrap_or("unnamed");
            let own = texts(&interface["properties"]["ips"]);
            all.splice(0..0, own.iter().cloned());
            by_name.entry(name.to_owned()).or_default().splice(0..0, own);
        }
        let address = join_host_port(all.first()?, self.port);
        let mut labels = MetaLabels::new("__meta_ionos_server_");
        labels
            .read(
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
                    ("boot_image_id", "/entities/volumes/items/0/properties/image"),
                ],
            )
            .set("servers_id", list)
            .set("ip", separated(&all, ","));
        for (name, addresses) in &by_name {
            labels.set_key("nic_ip_", name, separated(addresses, ","));
        }
        Some(labels.target(address, "ionos"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{found, service};

    #[tokio::test]
    async fn machines_are_found_with_their_interfaces() {
        let server = service(&[(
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
        let ionos = Kind::Ionos(Ionos { server: server.url(""), datacenter_id: "dc".into(), port: 80 });
        assert_eq!(
            found(ionos).await.replace("ionos_server_", ""),
            "10.0.0.1:80 availability_zone=ZONE_1 boot_image_id=img boot_volume_id=v cpu_family=INTEL id=s \
             ip=,10.0.0.1,192.0.2.1,192.0.2.2, lifecycle=AVAILABLE name=web nic_ip_my_nic=,10.0.0.1, \
             nic_ip_unnamed=,192.0.2.1,192.0.2.2, servers_id=dc/servers state=RUNNING type=ENTERPRISE\n"
        );
    }
}
