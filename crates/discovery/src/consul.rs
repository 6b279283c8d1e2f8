//! Services of a Consul catalog (`consul_sd_configs`). A service whose request fails keeps its
//! targets.
//!
//! Source: upstream `discovery/consul/consul.go`, for the label names and the requests per service.

use std::collections::{BTreeMap, BTreeSet};

use http_client::api::{
    Api, ApiError, encode_url_query_string, json_scalar_to_string, percent_encode,
};
use serde_json::Value;

use crate::config::TargetGroup;
use crate::lookups::{ItemKind, Lookups};
use crate::meta_labels::{
    MetaLabels, join_host_port, join_with_enclosing_separators, json_array_to_strings,
};

const SERVICE: ItemKind = ItemKind {
    name: "service",
    label: "__meta_consul_service",
};

/// The settings of one `consul_sd_configs` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Consul {
    /// The URL of a Consul agent or server: `http://host:port/prefix`.
    pub server: String,
    /// The query parameters of every request to Consul: `dc`, `ns`, `partition`, `stale`.
    pub options: Vec<(String, String)>,
    /// The separator placed between and around tags in the tags label.
    pub tag_separator: String,
    /// The services to discover; empty means all.
    pub services: Vec<String>,
    /// The tags that a service instance must have; all of them are required.
    pub tags: Vec<String>,
    /// Metadata key/value pairs that a Consul node must have.
    pub node_meta: BTreeMap<String, String>,
    /// A Consul filter expression for the list of services.
    pub filter: String,
    /// A Consul filter expression for the instances of a service.
    pub health_filter: String,
}

impl Consul {
    pub(crate) async fn fetch_targets(
        &self,
        api: &Api,
        lookups: &Lookups<'_>,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let names = self.fetch_service_names(api).await?;
        let fetch = |name: String| async move { self.fetch_instances(api, &name).await };
        let services = lookups.look_up_each(SERVICE, names, fetch).await;
        Ok(services
            .into_iter()
            .flat_map(|(_, groups)| groups)
            .collect())
    }

    /// Returns the names of the services to discover.
    async fn fetch_service_names(&self, api: &Api) -> Result<BTreeSet<String>, ApiError> {
        if !self.services.is_empty() && self.tags.is_empty() && self.filter.is_empty() {
            return Ok(self.services.iter().cloned().collect());
        }

        let url = format!(
            "{}/v1/catalog/services?{}",
            self.server,
            self.build_query_string(&[], &self.filter)
        );
        let catalog: BTreeMap<String, Option<Vec<String>>> = api.get_json(&url).await?;
        let select = |(name, tags): (String, Option<Vec<String>>)| {
            let tags = tags.unwrap_or_default();
            let is_listed = self.services.is_empty() || self.services.contains(&name);
            (is_listed && self.tags.iter().all(|tag| tags.contains(tag))).then_some(name)
        };
        Ok(catalog.into_iter().filter_map(select).collect())
    }

    async fn fetch_instances(&self, api: &Api, name: &str) -> Result<Vec<TargetGroup>, ApiError> {
        let query = self.build_query_string(&self.tags, &self.health_filter);
        let url = format!(
            "{}/v1/health/service/{}?{query}",
            self.server,
            percent_encode(name)
        );
        let instances: Vec<Value> = api.get_json(&url).await?;
        Ok(instances
            .iter()
            .map(|instance| self.build_target(name, instance))
            .collect())
    }

    fn build_query_string(&self, tags: &[String], filter: &str) -> String {
        let nodes: Vec<String> = self
            .node_meta
            .iter()
            .map(|(name, value)| format!("{name}:{value}"))
            .collect();
        let options = self
            .options
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()));
        let tags = tags.iter().map(|tag| ("tag", tag.as_str()));
        let nodes = nodes.iter().map(|node| ("node-meta", node.as_str()));
        encode_url_query_string(
            options
                .chain(tags)
                .chain(nodes)
                .chain((!filter.is_empty()).then_some(("filter", filter))),
        )
    }

    fn build_target(&self, name: &str, instance: &Value) -> TargetGroup {
        let node = &instance["Node"];
        let service = &instance["Service"];
        let mut labels = MetaLabels::new("__meta_consul_");
        labels.set_labels_from_json_pointers(
            instance,
            &[
                ("address", "/Node/Address"),
                ("node", "/Node/Node"),
                ("dc", "/Node/Datacenter"),
                ("namespace", "/Service/Namespace"),
                ("partition", "/Service/Partition"),
                ("service_address", "/Service/Address"),
                ("service_port", "/Service/Port"),
                ("service_id", "/Service/ID"),
            ],
        );

        labels
            .set("service", name)
            .set(
                "tags",
                join_with_enclosing_separators(
                    &json_array_to_strings(&service["Tags"]),
                    &self.tag_separator,
                ),
            )
            .set("health", aggregate_health(&instance["Checks"]))
            .set_labels_from_json_map("metadata_", &node["Meta"])
            .set_labels_from_json_map("service_metadata_", &service["Meta"])
            .set_labels_from_json_map("tagged_address_", &node["TaggedAddresses"]);

        let service_address = json_scalar_to_string(&service["Address"]);
        let address = if service_address.is_empty() {
            json_scalar_to_string(&node["Address"])
        } else {
            service_address
        };
        labels.into_target_group(
            join_host_port(&address, json_scalar_to_string(&service["Port"])),
            name,
        )
    }
}

/// Returns the worst status among an instance's health checks. Maintenance ranks worst.
fn aggregate_health(checks: &Value) -> &'static str {
    let rank = |check: &Value| {
        let id = json_scalar_to_string(&check["CheckID"]);
        match json_scalar_to_string(&check["Status"]).as_str() {
            _ if id == "_node_maintenance" || id.starts_with("_service_maintenance:") => 3,
            "critical" => 2,
            "warning" => 1,
            _ => 0,
        }
    };
    let worst = checks
        .as_array()
        .into_iter()
        .flatten()
        .map(rank)
        .max()
        .unwrap_or(0);
    ["passing", "warning", "critical", "maintenance"][worst]
}

#[cfg(test)]
mod tests {
    use super::super::refresh::Kind;
    use super::super::refresh::tests::{discover_and_format_targets, start_mock_service};
    use super::*;

    const WEB: &str = r#"[{
        "Node": {"ID": "x", "Node": "n1", "Address": "10.0.0.1", "Datacenter": "dc1",
            "TaggedAddresses": {"lan": "10.0.0.1"}, "Meta": {"rack-no": "7"}},
        "Service": {"ID": "web-1", "Service": "web", "Tags": ["a", "b"], "Address": "10.0.1.1", "Port": 80,
            "Meta": {"team": "t"}, "Namespace": "default"},
        "Checks": [{"CheckID": "serfHealth", "Status": "passing"}, {"CheckID": "c", "Status": "warning"}]
    }, {
        "Node": {"Node": "n2", "Address": "10.0.0.2", "Datacenter": "dc1", "TaggedAddresses": null, "Meta": null},
        "Service": {"ID": "web-2", "Service": "web", "Tags": null, "Address": "", "Port": 81},
        "Checks": [{"CheckID": "_node_maintenance", "Status": "critical"}]
    }]"#;

    fn consul_config(server: String) -> Consul {
        Consul {
            server,
            options: vec![("dc".into(), "dc1".into()), ("stale".into(), String::new())],
            tag_separator: ",".into(),
            services: Vec::new(),
            tags: Vec::new(),
            node_meta: BTreeMap::new(),
            filter: String::new(),
            health_filter: String::new(),
        }
    }

    #[tokio::test]
    async fn all_consul_services_are_discovered_and_a_failing_one_is_reported() {
        let server = start_mock_service(&[
            (
                "/v1/catalog/services?dc=dc1&stale=",
                r#"{"web": ["a"], "bad": [], "none": null}"#,
            ),
            ("/v1/health/service/web?dc=dc1&stale=", WEB),
            ("/v1/health/service/none?dc=dc1&stale=", "[]"),
        ])
        .await;

        let got = discover_and_format_targets(Kind::Consul(consul_config(server.url("")))).await;
        let (bad, rest) = got.split_once('\n').unwrap();
        assert!(
            bad.contains("/v1/health/service/bad") && bad.contains("404"),
            "{bad}"
        );
        assert_eq!(
            rest,
            "10.0.1.1:80 consul_address=10.0.0.1 consul_dc=dc1 consul_health=warning consul_metadata_rack_no=7 \
             consul_namespace=default consul_node=n1 consul_service=web consul_service_address=10.0.1.1 \
             consul_service_id=web-1 consul_service_metadata_team=t consul_service_port=80 \
             consul_tagged_address_lan=10.0.0.1 consul_tags=,a,b,\n\
             10.0.0.2:81 consul_address=10.0.0.2 consul_dc=dc1 consul_health=maintenance consul_node=n2 \
             consul_service=web consul_service_id=web-2 consul_service_port=81 consul_tags=,,\n"
        );
    }

    #[tokio::test]
    async fn configured_filters_are_applied_to_consul_requests() {
        let server = start_mock_service(&[
            (
                "/v1/catalog/services?dc=dc1&stale=&node-meta=rack%3A7&filter=a%20%3D%3D%20b",
                r#"{"web": ["a", "b"], "other": ["b"], "half": ["a"]}"#,
            ),
            (
                "/v1/health/service/web?dc=dc1&stale=&tag=a&tag=b&node-meta=rack%3A7&filter=c",
                "[]",
            ),
        ])
        .await;

        let narrow = Consul {
            services: vec!["web".into(), "half".into()],
            tags: vec!["a".into(), "b".into()],
            node_meta: BTreeMap::from([("rack".into(), "7".into())]),
            filter: "a == b".into(),
            health_filter: "c".into(),
            ..consul_config(server.url(""))
        };

        assert_eq!(discover_and_format_targets(Kind::Consul(narrow)).await, "");
        assert_eq!(server.take_requests().len(), 2);
    }
}
