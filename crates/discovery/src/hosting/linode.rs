//! Linode instances (`linode_sd_configs`). Source: upstream `discovery/linode/linode.go`.

use http_client::api::{Api, ApiError, Request, json_scalar_to_string};
use serde_json::{Value, json};

use crate::config::TargetGroup;
use crate::lookups::Lookups;
use crate::meta_labels::{
    MetaLabels, join_host_port, join_with_enclosing_separators, json_array_to_strings,
};
use crate::pages::take_page_items;

/// The base URL of the Linode API.
pub const SERVER: &str = "https://api.linode.com";

/// The settings of one `linode_sd_configs` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Linode {
    /// The base URL of the API, normally [`SERVER`].
    pub server: String,
    /// Restricts discovery to this region, unless empty.
    pub region: String,
    /// The port to scrape on each discovered instance.
    pub port: u16,
    /// The separator placed between and around the items of tag and address lists.
    pub tag_separator: String,
}

impl Linode {
    pub(crate) async fn fetch_linode_targets(
        &self,
        api: &Api,
        lookups: &Lookups<'_>,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let machines = self.list_all_pages(api, "linode/instances").await?;
        let addresses = self.list_all_pages(api, "networking/ips").await?;
        let ranges = self.list_all_pages(api, "networking/ipv6/ranges");
        let ranges = lookups.look_up("IPv6 ranges", ranges).await?;
        let has_address = |machine: &&Value| {
            machine["ipv4"]
                .as_array()
                .is_some_and(|ips| !ips.is_empty())
        };
        let target = |machine| self.build_linode_instance_target(machine, &addresses, &ranges);
        Ok(machines.iter().filter(has_address).map(target).collect())
    }

    async fn list_all_pages(&self, api: &Api, path: &str) -> Result<Vec<Value>, ApiError> {
        let mut items = Vec::new();
        for number in 1_u64.. {
            let mut request = Request::get(format!(
                "{}/v4/{path}?page={number}&page_size=500",
                self.server
            ));
            if !self.region.is_empty() {
                request =
                    request.with_header("x-filter", &json!({"region": self.region}).to_string())?;
            }
            let mut page: Value = api.send_for_json(request).await?;
            items.extend(take_page_items(&mut page, "data")?);
            if page["pages"].as_u64().unwrap_or(1) <= number {
                break;
            }
        }
        Ok(items)
    }

    fn build_linode_instance_target(
        &self,
        machine: &Value,
        addresses: &[Value],
        ranges: &[Value],
    ) -> TargetGroup {
        let find_address = |ip: &str| addresses.iter().find(|entry| entry["address"] == *ip);
        let reverse_dns = |entry: &Value| {
            Some(json_scalar_to_string(&entry["rdns"]))
                .filter(|name| name != "null")
                .unwrap_or_default()
        };
        let mut labels = MetaLabels::new("__meta_linode_");

        let mut public = String::new();
        let mut private = String::new();
        let mut extra_ips = Vec::new();
        for ip in json_array_to_strings(&machine["ipv4"]) {
            let Some(entry) = find_address(&ip) else {
                continue;
            };
            let is_public = entry["public"] == true;
            let first = if is_public { &mut public } else { &mut private };
            if first.is_empty() {
                let kind = if is_public { "public" } else { "private" };
                labels
                    .set(&format!("{kind}_ipv4"), &*ip)
                    .set(&format!("{kind}_ipv4_rdns"), reverse_dns(entry));
                *first = ip;
            } else {
                extra_ips.push(ip);
            }
        }

        let ipv6 = json_scalar_to_string(&machine["ipv6"]);
        let ipv6 = ipv6.split('/').next().unwrap_or_default();
        if let Some(entry) = find_address(ipv6) {
            labels
                .set("public_ipv6", ipv6)
                .set("public_ipv6_rdns", reverse_dns(entry));
        }
        let routed = ranges
            .iter()
            .filter(|range| !ipv6.is_empty() && range["route_target"] == *ipv6);
        let routed: Vec<String> = routed
            .map(|range| {
                format!(
                    "{}/{}",
                    json_scalar_to_string(&range["range"]),
                    json_scalar_to_string(&range["prefix"])
                )
            })
            .collect();

        labels.set_labels_from_json_pointers(
            machine,
            &[
                ("instance_id", "/id"),
                ("instance_label", "/label"),
                ("image", "/image"),
                ("region", "/region"),
                ("type", "/type"),
                ("status", "/status"),
                ("group", "/group"),
                ("hypervisor", "/hypervisor"),
                ("gpus", "/specs/gpus"),
                ("specs_vcpus", "/specs/vcpus"),
            ],
        );

        // The Linode API reports sizes in MiB.
        for name in ["disk", "memory", "transfer"] {
            let bytes = machine["specs"][name].as_u64().unwrap_or(0) << 20;
            labels.set(&format!("specs_{name}_bytes"), bytes.to_string());
        }
        labels.set(
            "backups",
            if machine["backups"]["enabled"] == true {
                "enabled"
            } else {
                "disabled"
            },
        );

        for (name, list) in [
            ("tags", json_array_to_strings(&machine["tags"])),
            ("extra_ips", extra_ips),
            ("ipv6_ranges", routed),
        ] {
            if !list.is_empty() {
                labels.set(
                    name,
                    join_with_enclosing_separators(&list, &self.tag_separator),
                );
            }
        }
        labels.into_target_group(join_host_port(&public, self.port), "Linode")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{
        assert_failed_lookup_keeps_targets, discover_and_format_targets, start_faulty_service,
    };

    #[tokio::test]
    async fn linode_instances_are_discovered_with_their_addresses() {
        let (server, fault) = start_faulty_service(&[
            (
                "/v4/linode/instances?page=1&page_size=500",
                r#"{"data": [{"id": 1, "label": "a", "group": "", "status": "running", "type": "g6", "region": "eu", "image": "linode/debian13",
                    "ipv4": ["192.0.2.1", "10.0.0.1", "192.0.2.3"], "ipv6": "2001:db8::1/128", "hypervisor": "kvm", "tags": ["x"],
                    "specs": {"disk": 1, "memory": 2, "vcpus": 1, "gpus": 0, "transfer": 3}, "backups": {"enabled": true}}], "page": 1, "pages": 2}"#,
            ),
            (
                "/v4/linode/instances?page=2&page_size=500",
                r#"{"data": [{"id": 2, "ipv4": ["192.0.2.2"], "ipv6": null}, {"id": 3, "ipv4": []}], "page": 2, "pages": 2}"#,
            ),
            (
                "/v4/networking/ips?page=1&page_size=500",
                r#"{"data": [{"address": "192.0.2.1", "public": true, "rdns": "a.example"}, {"address": "10.0.0.1", "public": false, "rdns": null},
                    {"address": "192.0.2.3", "public": true}, {"address": "192.0.2.2", "public": true},
                    {"address": "2001:db8::1", "public": true, "rdns": "six.example"}], "pages": 1}"#,
            ),
            (
                "/v4/networking/ipv6/ranges?page=1&page_size=500",
                r#"{"data": [{"range": "2001:db8:1::", "prefix": 64, "route_target": "2001:db8::1"}], "pages": 1}"#,
            ),
        ])
        .await;

        let linode = Linode {
            server: server.url(""),
            region: "eu".into(),
            port: 80,
            tag_separator: ",".into(),
        };
        assert_eq!(
            discover_and_format_targets(Kind::Linode(linode.clone()))
                .await
                .replace("linode_", ""),
            "192.0.2.1:80 backups=enabled extra_ips=,192.0.2.3, gpus=0 hypervisor=kvm image=linode/debian13 instance_id=1 \
             instance_label=a ipv6_ranges=,2001:db8:1::/64, private_ipv4=10.0.0.1 public_ipv4=192.0.2.1 \
             public_ipv4_rdns=a.example public_ipv6=2001:db8::1 public_ipv6_rdns=six.example region=eu specs_disk_bytes=1048576 \
             specs_memory_bytes=2097152 specs_transfer_bytes=3145728 specs_vcpus=1 status=running tags=,x, type=g6\n\
             192.0.2.2:80 backups=disabled instance_id=2 public_ipv4=192.0.2.2 specs_disk_bytes=0 specs_memory_bytes=0 \
             specs_transfer_bytes=0\n"
        );
        assert_eq!(
            server.take_requests()[0].header("x-filter"),
            r#"{"region":"eu"}"#
        );
        assert_failed_lookup_keeps_targets(Kind::Linode(linode), &fault, "/ranges").await;
    }
}
