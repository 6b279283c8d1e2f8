//! Scaleway instances and bare-metal servers (`scaleway_sd_configs`). Source: upstream
//! `discovery/scaleway`.

use std::collections::BTreeMap;

use http_client::api::{
    Api, ApiError, Request, encode_url_query_string, json_scalar_to_string, parse_json_response,
    percent_encode,
};
use serde_json::Value;

use super::set_comma_separated_label;
use crate::config::TargetGroup;
use crate::lookups::Lookups;
use crate::meta_labels::{MetaLabels, join_host_port, join_with_enclosing_separators};
use crate::pages::take_page_items;

/// The base URL of the Scaleway API.
pub const SERVER: &str = "https://api.scaleway.com";
/// The number of items requested per page.
const PAGE_SIZE: usize = 100;

/// The kind of Scaleway server to discover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Discovers Scaleway instances, which are virtual machines.
    Instance,
    /// Discovers Scaleway's bare-metal servers.
    Baremetal,
}

/// The settings of one `scaleway_sd_configs` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scaleway {
    /// The base URL of the API, normally [`SERVER`].
    pub server: String,
    /// The kind of server to discover.
    pub role: Role,
    /// The availability zone to query.
    pub zone: String,
    /// A substring that server names must contain; may be empty.
    pub name_filter: String,
    /// The tags that a server must have; all of them are required.
    pub tags_filter: Vec<String>,
    /// The port to scrape on each discovered server.
    pub port: u16,
}

impl Scaleway {
    pub(crate) async fn fetch_targets(
        &self,
        api: &Api,
        lookups: &Lookups<'_>,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let filter = self.filter_query_string();
        match self.role {
            Role::Instance => {
                let servers = self
                    .list_all_pages(api, "instance", "servers", "per_page", &filter)
                    .await?;
                let private = self.fetch_private_addresses(api, &servers);
                let private = lookups
                    .look_up_part(
                        "private addresses",
                        ("__meta_scaleway_instance_public_ipv4", ""),
                        private,
                    )
                    .await
                    .unwrap_or_default();
                Ok(servers
                    .iter()
                    .filter_map(|server| self.build_instance_target(server, &private))
                    .collect())
            }
            Role::Baremetal => {
                let servers = self
                    .list_all_pages(api, "baremetal", "servers", "page_size", &filter)
                    .await?;
                let offers = self.list_all_pages(api, "baremetal", "offers", "page_size", "");
                let offers = lookups.look_up("offers", offers).await?;
                let systems = self.list_all_pages(api, "baremetal", "os", "page_size", "");
                let systems = lookups.look_up("operating systems", systems).await?;
                Ok(servers
                    .iter()
                    .filter_map(|server| self.build_baremetal_target(server, &offers, &systems))
                    .collect())
            }
        }
    }

    fn filter_query_string(&self) -> String {
        // The API for instances takes a list of tags, and that for bare metal one parameter each.
        let tags = match self.role {
            Role::Instance => vec![self.tags_filter.join(",")],
            Role::Baremetal => self.tags_filter.clone(),
        };
        let params = std::iter::once(("name", self.name_filter.as_str()))
            .chain(tags.iter().map(|tag| ("tags", tag.as_str())));
        encode_url_query_string(params.filter(|(_, value)| !value.is_empty()))
    }

    async fn list_all_pages(
        &self,
        api: &Api,
        service: &str,
        name: &str,
        size_param: &str,
        filter: &str,
    ) -> Result<Vec<Value>, ApiError> {
        let separator = if filter.is_empty() { "" } else { "&" };
        let zone = percent_encode(&self.zone);
        let url = format!(
            "{}/{service}/v1/zones/{zone}/{name}?{filter}{separator}{size_param}={PAGE_SIZE}&page=",
            self.server
        );
        fetch_counted_pages(api, &url, name).await
    }

    /// Returns the region of the configured zone, such as `fr-par` for `fr-par-1`.
    fn region_of_zone(&self) -> &str {
        self.zone
            .rsplit_once('-')
            .map_or(&self.zone, |(region, _)| region)
    }

    /// Fetches the IPv4 addresses of private interfaces, keyed by interface ID, for servers that
    /// have no other address.
    async fn fetch_private_addresses(
        &self,
        api: &Api,
        servers: &[Value],
    ) -> Result<BTreeMap<String, String>, ApiError> {
        let has_no_address = |server: &&Value| {
            ["private_ip", "public_ip", "ipv6"]
                .iter()
                .all(|field| server[field].is_null())
        };
        let interfaces = servers
            .iter()
            .filter(has_no_address)
            .flat_map(|server| server["private_nics"].as_array());
        let ids: Vec<String> = interfaces
            .flatten()
            .map(|nic| json_scalar_to_string(&nic["id"]))
            .filter(|id| !id.is_empty())
            .collect();

        let mut addresses = BTreeMap::new();
        for batch in ids.chunks(50) {
            let params = batch.iter().map(|id| ("resource_ids", id.as_str()));
            let params =
                encode_url_query_string(params.chain([("resource_types", "instance_private_nic")]));
            let url = format!(
                "{}/ipam/v1/regions/{}/ips?{params}&page_size={PAGE_SIZE}&page=",
                self.server,
                self.region_of_zone()
            );
            for ip in fetch_counted_pages(api, &url, "ips").await? {
                if ip["is_ipv6"] != true {
                    let address = json_scalar_to_string(&ip["address"]);
                    let address = address.split('/').next().unwrap_or_default();
                    addresses.insert(
                        json_scalar_to_string(&ip["resource"]["id"]),
                        address.to_owned(),
                    );
                }
            }
        }
        Ok(addresses)
    }

    fn build_instance_target(
        &self,
        server: &Value,
        private: &BTreeMap<String, String>,
    ) -> Option<TargetGroup> {
        let mut labels = MetaLabels::new("__meta_scaleway_instance_");
        labels
            .set("region", self.region_of_zone())
            .set_labels_from_json_pointers(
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

        set_comma_separated_label(&mut labels, "tags", &server["tags"]);
        for (family, name) in [
            ("inet", "public_ipv4_addresses"),
            ("inet6", "public_ipv6_addresses"),
        ] {
            let ips = server["public_ips"].as_array().into_iter().flatten();
            let ips: Vec<String> = ips
                .filter(|entry| entry["family"] == family)
                .map(|entry| json_scalar_to_string(&entry["address"]))
                .collect();
            if !ips.is_empty() {
                labels.set(name, join_with_enclosing_separators(&ips, ","));
            }
        }

        let public = &server["public_ip"];
        if public["family"] != "inet6" {
            labels.set_labels_from_json_pointers(public, &[("public_ipv4", "/address")]);
        }

        let candidates = [
            json_scalar_to_string(&server["private_ip"]),
            json_scalar_to_string(&public["address"]),
            json_scalar_to_string(&server["ipv6"]["address"]),
        ];
        let address = candidates
            .into_iter()
            .find(|address| !address.is_empty())
            .or_else(|| {
                let interfaces = server["private_nics"].as_array().into_iter().flatten();
                let address = interfaces
                    .into_iter()
                    .find_map(|entry| private.get(&json_scalar_to_string(&entry["id"])))?;
                labels.set("private_ipv4", &**address);
                Some(address.clone())
            })?;
        Some(labels.into_target_group(join_host_port(&address, self.port), "scaleway"))
    }

    fn build_baremetal_target(
        &self,
        server: &Value,
        offers: &[Value],
        systems: &[Value],
    ) -> Option<TargetGroup> {
        let mut labels = MetaLabels::new("__meta_scaleway_baremetal_");
        labels.set_labels_from_json_pointers(
            server,
            &[
                ("id", "/id"),
                ("name", "/name"),
                ("zone", "/zone"),
                ("status", "/status"),
                ("project_id", "/project_id"),
            ],
        );

        if let Some(offer) = offers
            .iter()
            .find(|offer| offer["id"] == server["offer_id"])
        {
            labels.set_labels_from_json_pointers(offer, &[("type", "/name")]);
        }
        let system = &server["install"]["os_id"];
        if let Some(system) = systems
            .iter()
            .find(|entry| !system.is_null() && entry["id"] == *system)
        {
            labels.set_labels_from_json_pointers(
                system,
                &[("os_name", "/name"), ("os_version", "/version")],
            );
        }
        set_comma_separated_label(&mut labels, "tags", &server["tags"]);

        let first_ip = |version: &str| {
            let mut ips = server["ips"].as_array().into_iter().flatten();
            ips.find(|entry| entry["version"] == version)
                .map(|entry| json_scalar_to_string(&entry["address"]))
        };
        let v4 = first_ip("IPv4");
        let v6 = first_ip("IPv6");
        labels.set("public_ipv4", v4.clone().unwrap_or_default());
        labels.set("public_ipv6", v6.clone().unwrap_or_default());
        Some(labels.into_target_group(join_host_port(&v4.or(v6)?, self.port), "scaleway"))
    }
}

/// Fetches pages until it has as many items of the array `name` as the service says there are. The
/// page number is appended to `url`.
async fn fetch_counted_pages(api: &Api, url: &str, name: &str) -> Result<Vec<Value>, ApiError> {
    let mut items = Vec::new();
    for number in 1_u32.. {
        let url = format!("{url}{number}");
        let response = api.send(Request::get(&url)).await?;
        let mut page: Value = parse_json_response(&url, &response.body)?;
        let page_items = take_page_items(&mut page, name)?;
        let count = page_items.len();
        items.extend(page_items);

        // The API for instances has the total in a header.
        let header = response.headers.get("x-total-count");
        let total = header
            .and_then(|total| total.to_str().ok()?.parse().ok())
            .or(page["total_count"].as_u64());
        if count == 0 || total.map_or(count < PAGE_SIZE, |total| items.len() as u64 >= total) {
            break;
        }
    }
    Ok(items)
}

#[cfg(test)]
mod tests {
    use testkit::mock_http::{MockServer, http_response};

    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{
        assert_failed_lookup_keeps_targets, discover_and_format_targets, json_response,
        start_faulty_service,
    };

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
            "/baremetal/v1/zones/fr-par-1/servers?name=web&tags=a&tags=b&page_size=100&page=1",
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

    async fn assert_discovered_scaleway_targets(role: Role, want: &str) {
        let (server, fault) = start_faulty_service(PAGES).await;
        let scaleway = Scaleway {
            server: server.url(""),
            role,
            zone: "fr-par-1".into(),
            name_filter: "web".into(),
            tags_filter: vec!["a".into(), "b".into()],
            port: 80,
        };
        assert_eq!(
            discover_and_format_targets(Kind::Scaleway(scaleway.clone()))
                .await
                .replace("scaleway_", ""),
            want
        );
        let lookups = match role {
            Role::Instance => &["/ipam/"][..],
            Role::Baremetal => &["/offers", "/os"],
        };
        for lookup in lookups {
            assert_failed_lookup_keeps_targets(Kind::Scaleway(scaleway.clone()), &fault, lookup)
                .await;
        }
    }

    #[tokio::test]
    async fn instances_and_baremetal_servers_are_discovered() {
        assert_discovered_scaleway_targets(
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
        assert_discovered_scaleway_targets(
            Role::Baremetal,
            "192.0.2.9:80 baremetal_id=b baremetal_name=metal baremetal_os_name=Debian baremetal_os_version=13 \
             baremetal_project_id=p baremetal_public_ipv4=192.0.2.9 baremetal_public_ipv6=2001:db8::9 baremetal_status=ready \
             baremetal_type=EM-A baremetal_zone=fr-par-1\n",
        )
        .await;
    }

    #[tokio::test]
    async fn pages_are_read_up_to_the_total_whatever_their_size() {
        let server = MockServer::start(|request| match request.path() {
            "/header" => http_response(200, &[("x-total-count", "3")], r#"{"servers": [1]}"#),
            _ => json_response(200, r#"{"servers": [1], "total_count": 3}"#),
        })
        .await;
        let context = crate::context::test_connection_context();
        let api = Api::new(
            &http_client::HttpConfig::default(),
            &context,
            std::time::Duration::from_secs(60),
        );
        for path in ["/header?page=", "/body?page="] {
            let items = fetch_counted_pages(&api, &server.url(path), "servers").await;
            assert_eq!(items.unwrap().len(), 3, "{path}");
        }
    }
}
