//! Droplets and databases of DigitalOcean (`digitalocean_sd_configs`). Source: upstream
//! `discovery/digitalocean`.

use http_client::api::{Api, ApiError, json_scalar_to_string};
use serde_json::Value;

use super::{fetch_paginated_api_items, set_comma_separated_label};
use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port, json_array_to_strings};

/// The base URL of the DigitalOcean API.
pub const SERVER: &str = "https://api.digitalocean.com";
/// The number of items requested per page.
const PAGE_SIZE: usize = 100;
const PREFIX: &str = "__meta_digitalocean_";

/// The kind of DigitalOcean resource to discover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Discovers droplets, which are DigitalOcean's virtual machines.
    Droplets,
    /// Discovers DigitalOcean's managed databases.
    Databases,
}

/// The settings of one `digitalocean_sd_configs` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigitalOcean {
    /// The base URL of the API, normally [`SERVER`].
    pub server: String,
    /// The kind of resource to discover.
    pub role: Role,
    /// The port to scrape on each discovered droplet or database.
    pub port: u16,
}

impl DigitalOcean {
    pub(crate) async fn fetch_digitalocean_targets(
        &self,
        api: &Api,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let (path, name) = match self.role {
            Role::Droplets => ("droplets", "droplets"),
            Role::Databases => ("databases", "databases"),
        };
        let url = format!("{}/v2/{path}?per_page={PAGE_SIZE}&page=", self.server);
        let items = fetch_paginated_api_items(api, &url, name, |page, count| {
            // The pages of databases have no links.
            page["links"]["pages"]["next"].is_string()
                || self.role == Role::Databases && count == PAGE_SIZE
        })
        .await?;
        Ok(match self.role {
            Role::Droplets => items
                .iter()
                .filter_map(|droplet| self.build_droplet_target(droplet))
                .collect(),
            Role::Databases => items
                .iter()
                .filter_map(|database| self.build_database_target(database))
                .collect(),
        })
    }

    fn build_droplet_target(&self, droplet: &Value) -> Option<TargetGroup> {
        let address = |family: &str, kind: &str| {
            let networks = droplet["networks"][family].as_array().into_iter().flatten();
            networks
                .into_iter()
                .find(|network| network["type"] == kind)
                .map(|network| json_scalar_to_string(&network["ip_address"]))
                .unwrap_or_default()
        };
        droplet["networks"]["v4"]
            .as_array()
            .filter(|networks| !networks.is_empty())?;
        let public = address("v4", "public");

        let mut labels = MetaLabels::new(PREFIX);
        labels
            .set_labels_from_json_pointers(
                droplet,
                &[
                    ("droplet_id", "/id"),
                    ("droplet_name", "/name"),
                    ("image", "/image/slug"),
                    ("image_name", "/image/name"),
                    ("region", "/region/slug"),
                    ("size", "/size_slug"),
                    ("status", "/status"),
                    ("vpc", "/vpc_uuid"),
                ],
            )
            .set("private_ipv4", address("v4", "private"))
            .set("public_ipv4", &*public)
            .set("public_ipv6", address("v6", "public"));

        set_comma_separated_label(&mut labels, "features", &droplet["features"]);
        set_comma_separated_label(&mut labels, "tags", &droplet["tags"]);
        Some(labels.into_target_group(join_host_port(&public, self.port), "DigitalOcean"))
    }

    fn build_database_target(&self, database: &Value) -> Option<TargetGroup> {
        let private = json_scalar_to_string(&database["private_connection"]["host"]);
        let public = json_scalar_to_string(&database["connection"]["host"]);
        let host = Some(if private.is_empty() {
            &public
        } else {
            &private
        })
        .filter(|host| !host.is_empty())?;

        let mut labels = MetaLabels::new(PREFIX);
        labels
            .set_labels_from_json_pointers(
                database,
                &[
                    ("db_id", "/id"),
                    ("db_name", "/name"),
                    ("db_engine", "/engine"),
                    ("db_version", "/version"),
                    ("db_status", "/status"),
                    ("db_region", "/region"),
                    ("db_size", "/size"),
                    ("db_num_nodes", "/num_nodes"),
                ],
            )
            .set("db_host", &*public)
            .set("db_private_host", &*private);

        for tag in json_array_to_strings(&database["tags"]) {
            labels.set(&format!("db_tag_{tag}"), "true");
        }
        Some(labels.into_target_group(join_host_port(host, self.port), "DigitalOcean Databases"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use testkit::mock_http::MockServer;

    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{discover_and_format_targets, json_response, start_mock_service};

    async fn assert_targets(role: Role, want: &str) {
        let server = start_mock_service(&[
            (
                "/v2/droplets?per_page=100&page=1",
                r#"{"droplets": [{"id": 7, "name": "a", "status": "active", "size_slug": "s", "vpc_uuid": "v",
                    "image": {"slug": "ubuntu", "name": "24.04"}, "region": {"slug": "fra1"}, "features": ["ipv6"], "tags": ["x", "y"],
                    "networks": {"v4": [{"type": "private", "ip_address": "10.0.0.1"}, {"type": "public", "ip_address": "192.0.2.1"}],
                                 "v6": [{"type": "public", "ip_address": "2001:db8::1"}]}}, {"id": 8, "networks": {"v4": []}}],
                    "links": {"pages": {"next": "https://elsewhere/v2/droplets?page=2"}}}"#,
            ),
            (
                "/v2/droplets?per_page=100&page=2",
                r#"{"droplets": [{"id": 9, "networks": {"v4": [{"type": "public", "ip_address": "192.0.2.2"}]}}], "links": {}}"#,
            ),
            (
                "/v2/databases?per_page=100&page=1",
                r#"{"databases": [{"id": "d", "name": "db", "engine": "pg", "version": "18", "status": "online", "region": "fra1",
                    "size": "s", "num_nodes": 2, "connection": {"host": "db.example"}, "private_connection": {"host": "p.example"},
                    "tags": ["prod"]}, {"id": "starting"}]}"#,
            ),
        ])
        .await;

        let kind = Kind::DigitalOcean(DigitalOcean {
            server: server.url(""),
            role,
            port: 80,
        });
        assert_eq!(
            discover_and_format_targets(kind)
                .await
                .replace("digitalocean_", ""),
            want
        );
    }

    #[tokio::test]
    async fn droplets_and_databases_are_discovered() {
        assert_targets(
            Role::Droplets,
            "192.0.2.1:80 droplet_id=7 droplet_name=a features=,ipv6, image=ubuntu image_name=24.04 private_ipv4=10.0.0.1 \
             public_ipv4=192.0.2.1 public_ipv6=2001:db8::1 region=fra1 size=s status=active tags=,x,y, vpc=v\n\
             192.0.2.2:80 droplet_id=9 public_ipv4=192.0.2.2\n",
        )
        .await;
        assert_targets(
            Role::Databases,
            "p.example:80 db_engine=pg db_host=db.example db_id=d db_name=db db_num_nodes=2 db_private_host=p.example \
             db_region=fra1 db_size=s db_status=online db_tag_prod=true db_version=18\n",
        )
        .await;
    }

    #[tokio::test]
    async fn full_page_of_databases_is_followed_by_the_next_one() {
        let server = MockServer::start(|request| {
            let is_first = request.query_parameter("page") == Some("1");
            let databases =
                vec![json!({"connection": {"host": "h"}}); if is_first { PAGE_SIZE } else { 1 }];
            json_response(200, json!({"databases": databases}).to_string())
        })
        .await;
        let kind = Kind::DigitalOcean(DigitalOcean {
            server: server.url(""),
            role: Role::Databases,
            port: 80,
        });
        let found = discover_and_format_targets(kind).await;
        assert_eq!(found.lines().count(), PAGE_SIZE + 1);
    }
}
