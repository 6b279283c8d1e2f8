//! Machines of Scaleway, virtual and dedicated ones (`scaleway_sd_configs`). Source: upstream `discovery/scaleway`.

use std::collections::BTreeMap;

use http_client::api::{Api, ApiError, escape, query, text};
use serde_json::Value;

use super::{pages, set_list};
use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port, separated};

/// The service's server.
pub const SERVER: &str = "https://api.scaleway.com";
/// Items of a page.
const PAGE: usize = 100;

/// What becomes a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Virtual machines.
    Instance,
    /// Dedicated machines.
    Baremetal,
}

/// What to ask.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scaleway {
    /// Where: [`SERVER`].
    pub server: String,
    /// What becomes a target.
    pub role: Role,
    /// The zone.
    pub zone: String,
    /// Only machines whose name has this in it; may be empty.
    pub name_filter: String,
    /// Only machines with all of these tags.
    pub tags_filter: Vec<String>,
    /// The port of targets.
    pub port: u16,
}

impl Scaleway {
    pub(crate) async fn targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let tags = self.tags_filter.join(",");
        let filter = query(
            [("name", &*self.name_filter), ("tags", &*tags)].into_iter().filter(|one| !one.1.is_empty()),
        );
        match self.role {
            Role::Instance => {
                let servers = self.list(api, "instance", "servers", "per_page", &filter).await?;
                let private = self.private_addresses(api, &servers).await?;
                Ok(servers.iter().filter_map(|server| self.instance(server, &private)).collect())
            }
            Role::Baremetal => {
                let servers = self.list(api, "baremetal", "servers", "page_size", &filter).await?;
                let offers = self.list(api, "baremetal", "offers", "page_size", "").await?;
                let systems = self.list(api, "baremetal", "os", "page_size", "").await?;
                Ok(servers.iter().filter_map(|server| self.dedicated(server, &offers, &systems)).collect())
            }
        }
    }

    async fn list(
        &self,
        api: &Api,
        service: &str,
        name: &str,
        size: &str,
        filter: &str,
    ) -> Result<Vec<Value>, ApiError> {
        let and = if filter.is_empty() { "" } else { "&" };
        let zone = escape(&self.zone);
        let url =
            format!("{}/{service}/v1/zones/{zone}/{name}?{filter}{and}{size}={PAGE}&page=", self.server);
        pages(api, &url, name, |_, count| count == PAGE).await
    }

    /// The region that the zone is in: `fr-par-1` is in `fr-par`.
    fn region(&self) -> &str {
        self.zone.rsplit_once('-').map_or(&self.zone, |(region, _)| region)
    }

    /// Addresses of private interfaces, of machines that have no other.
    async fn private_addresses(
        &self,
        api: &Api,
        servers: &[Value],
    ) -> Result<BTreeMap<String, String>, ApiError> {
        let alone =
            |server: &&Value| ["private_ip", "public_ip", "ipv6"].iter().all(|one| server[one].is_null());
        let interfaces = servers.iter().filter(alone).flat_map(|server| server["private_nics"].as_array());
        let ids: Vec<String> =
            interfaces.flatten().map(|one| text(&one["id"])).filter(|id| !id.is_empty()).collect();
        let mut found = BTreeMap::new();
        for some in ids.chunks(50) {
            let wanted = some.iter().map(|id| ("resource_ids", id.as_str()));
            let wanted = query(wanted.chain([("resource_types", "instance_private_nic")]));
            let url = format!(
                "{}/ipam/v1/regions/{}/ips?{wanted}&page_size={PAGE}&page=",
                self.server,
                self.region()
            );
            for ip in pages(api, &url, "ips", |_, count| count == PAGE).await? {
                if ip["is_ipv6"] != true {
                    let address = text(&ip["address"]);
                    let address = address.split('/').next().unwrap_or_default();
                    found.insert(text(&ip["resource"]["id"]), address.to_owned());
                }
            }
        }
        Ok(found)
    }

    fn instance(&self, server: &Value, private: &BTreeMap<String, String>) -> Option<TargetGroup> {
        let mut labels = MetaLabels::new("__meta_scaleway_instance_");
        labels.set("region", self.region()).read(
            server,
            &[
                ("boot_type", "/boot_type"),
                ("hostname", "/hostname"),
                ("id", "/id"),
                ("name", "/name"),
                ("organization_id", "/organization"),
                ("project_id", "/project"),
                ("status", "/state"),
                ("type", "/commercial_type"),
                ("zone", "/zone"),
                ("image_arch", "/image/arch"),
                ("image_id", "/image/id"),
                ("image_name", "/image/name"),
                ("location_cluster_id", "/location/cluster_id"),
                ("location_hypervisor_id", "/location/hypervisor_id"),
                ("location_node_id", "/location/node_id"),
                ("security_group_id", "/security_group/id"),
                ("security_group_name", "/security_group/name"),
                ("private_ipv4", "/private_ip"),
                ("public_ipv6", "/ipv6/address"),
            ],
        );
        set_list(&mut labels, "tags", &server["tags"]);
        for (family, name) in [("inet", "public_ipv4_addresses"), ("inet6", "public_ipv6_addresses")] {
            let all = server["public_ips"].as_array().into_iter().flatten();
            let all: Vec<String> =
                all.filter(|one| one["family"] == family).map(|one| text(&one["address"])).collect();
            if !all.is_empty() {
                labels.set(name, separated(&all, ","));
            }
        }
        let public = &server["public_ip"];
        if public["family"] != "inet6" {
            labels.read(public, &[("public_ipv4", "/address")]);
        }
        let known = [text(&server["private_ip"]), text(&public["address"]), text(&server["ipv6"]["address"])];
        let address = known.into_iter().find(|address| !address.is_empty()).or_else(|| {
            let interfaces = server["private_nics"].as_array().into_iter().flatten();
            let address = interfaces.into_iter().find_map(|one| private.get(&text(&one["id"])))?;
            labels.set("private_ipv4", &**address);
            Some(address.clone())
        })?;
        Some(labels.target(join_host_port(&address, self.port), "scaleway"))
    }

    fn dedicated(&self, server: &Value, offers: &[Value], systems: &[Value]) -> Option<TargetGroup> {
        let mut labels = MetaLabels::new("__meta_scaleway_baremetal_");
        labels.read(
            server,
            &[
                ("id", "/id"),
                ("name", "/name"),
                ("zone", "/zone"),
                ("status", "/status"),
                ("project_id", "/project_id"),
            ],
        );
        if let Some(offer) = offers.iter().find(|offer| offer["id"] == server["offer_id"]) {
            labels.read(offer, &[("type", "/name")]);
        }
        let system = &server["install"]["os_id"];
        if let Some(system) = systems.iter().find(|one| !system.is_null() && one["id"] == *system) {
            labels.read(system, &[("os_name", "/name"), ("os_version", "/version")]);
        }
        set_list(&mut labels, "tags", &server["tags"]);
        let first = |version: &str| {
            let mut all = server["ips"].as_array().into_iter().flatten();
            all.find(|one| one["version"] == version).map(|one| text(&one["address"]))
        };
        let (v4, v6) = (first("IPv4"), first("IPv6"));
        labels.set("public_ipv4", v4.clone().unwrap_or_default());
        labels.set("public_ipv6", v6.clone().unwrap_or_default());
        Some(labels.target(join_host_port(&v4.or(v6)?, self.port), "scaleway"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{found, service};

    const PAGES: &[(&str, &str)] = &[
        (
            "/instance/v1/zones/fr-par-1/servers?name=web&tags=a%2Cb&per_page=100&page=1",
            r#"{"servers": [
                {"id": "1", "name": "a", "hostname": "h", "boot_type": "local", "organization": "o", "project": "p", "state": "running",
                 "commercial_type": "DEV1-S", "zone": "fr-par-1", "tags": ["a", "b"], "image": {"id": "i", "name": "Debian", "arch": "x86_64"},
                 "location": {"cluster_id": "1", "hypervisor_id": "2", "node_id": "3"}, "security_group": {"id": "s", "name": "default"},
                 "public_ip": {"address": "192.0.2.1", "family": "inet"}, "private_ip": null, "ipv6": {"address": "2001:db8::1"},
                 "public_ips": [{"address": "192.0.2.1", "family": "inet"}, {"address": "2001:db8::1", "family": "inet6"}]},
                {"id": "2", "private_nics": [{"id": "nic"}]}, {"id": "3"}]}"#,
        ),
        (
            "/ipam/v1/regions/fr-par/ips?resource_ids=nic&resource_types=instance_private_nic&page_size=100&page=1",
            r#"{"ips": [{"address": "10.0.0.2/22", "is_ipv6": false, "resource": {"id": "nic"}}]}"#,
        ),
        (
            "/baremetal/v1/zones/fr-par-1/servers?name=web&tags=a%2Cb&page_size=100&page=1",
            r#"{"servers": [{"id": "b", "name": "metal", "zone": "fr-par-1", "status": "ready", "project_id": "p", "offer_id": "of",
                "install": {"os_id": "os"}, "ips": [{"version": "IPv6", "address": "2001:db8::9"}, {"version": "IPv4", "address": "192.0.2.9"}]}]}"#,
        ),
        (
            "/baremetal/v1/zones/fr-par-1/offers?page_size=100&page=1",
            r#"{"offers": [{"id": "of", "name": "EM-A"}]}"#,
        ),
        (
            "/baremetal/v1/zones/fr-par-1/os?page_size=100&page=1",
            r#"{"os": [{"id": "os", "name": "Debian", "version": "13"}]}"#,
        ),
    ];

    async fn check(role: Role, want: &str) {
        let server = service(PAGES).await;
        let scaleway = Scaleway {
            server: server.url(""),
            role,
            zone: "fr-par-1".into(),
            name_filter: "web".into(),
            tags_filter: vec!["a".into(), "b".into()],
            port: 80,
        };
        assert_eq!(found(Kind::Scaleway(scaleway)).await.replace("scaleway_", ""), want);
    }

    #[tokio::test]
    async fn virtual_and_dedicated_machines_are_found() {
        check(
            Role::Instance,
            "192.0.2.1:80 instance_boot_type=local instance_hostname=h instance_id=1 instance_image_arch=x86_64 instance_image_id=i \
             instance_image_name=Debian instance_location_cluster_id=1 instance_location_hypervisor_id=2 \
             instance_location_node_id=3 instance_name=a instance_organization_id=o instance_project_id=p \
             instance_public_ipv4=192.0.2.1 instance_public_ipv4_addresses=,192.0.2.1, instance_public_ipv6=2001:db8::1 \
             instance_public_ipv6_addresses=,2001:db8::1, instance_region=fr-par instance_security_group_id=s \
             instance_security_group_name=default instance_status=running instance_tags=,a,b, instance_type=DEV1-S \
             instance_zone=fr-par-1\n\
             10.0.0.2:80 instance_id=2 instance_private_ipv4=10.0.0.2 instance_region=fr-par\n",
        )
        .await;
        check(
            Role::Baremetal,
            "192.0.2.9:80 baremetal_id=b baremetal_name=metal baremetal_os_name=Debian baremetal_os_version=13 \
             baremetal_project_id=p baremetal_public_ipv4=192.0.2.9 baremetal_public_ipv6=2001:db8::9 baremetal_status=ready \
             baremetal_type=EM-A baremetal_zone=fr-par-1\n",
        )
        .await;
    }
}
