//! Services of a Consul catalog (`consul_sd_configs`). A service whose request fails keeps its targets.
//!
//! Source: upstream `discovery/consul/consul.go`, for the label names and the requests per service.

use std::collections::BTreeMap;

use futures::{StreamExt as _, stream};
use http_client::api::{Api, ApiError, escape, query, text};
use serde_json::Value;

use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port, separated, texts};
use crate::refresh::Parts;

/// Services asked for at a time.
const AT_ONCE: usize = 16;

/// Where and what to ask.
#[derive(Clone, Debug, PartialEq)]
pub struct Consul {
    /// `http://host:port/prefix` of an agent or server.
    pub server: String,
    /// Parameters of every request: `dc`, `ns`, `partition`, `stale`.
    pub options: Vec<(String, String)>,
    /// Stands around and between tags.
    pub tag_separator: String,
    /// Only these services; none = all.
    pub services: Vec<String>,
    /// Only instances with all of these tags.
    pub tags: Vec<String>,
    /// Only on nodes with these values.
    pub node_meta: BTreeMap<String, String>,
    /// An expression that services satisfy.
    pub filter: String,
    /// An expression that instances satisfy.
    pub health_filter: String,
}

impl Consul {
    pub(crate) async fn parts(&self, api: &Api) -> Result<Parts, ApiError> {
        let ask = |name: String| async move {
            let outcome = self.instances(api, &name).await;
            (name, outcome)
        };
        Ok(stream::iter(self.names(api).await?).map(ask).buffered(AT_ONCE).collect().await)
    }

    /// The services that are wanted.
    async fn names(&self, api: &Api) -> Result<Vec<String>, ApiError> {
        if !self.services.is_empty() && self.tags.is_empty() && self.filter.is_empty() {
            return Ok(self.services.clone());
        }
        let url = format!("{}/v1/catalog/services?{}", self.server, self.query(&[], &self.filter));
        let all: BTreeMap<String, Option<Vec<String>>> = api.get(&url).await?;
        let wanted = |(name, tags): (String, Option<Vec<String>>)| {
            let tags = tags.unwrap_or_default();
            let named = self.services.is_empty() || self.services.contains(&name);
            (named && self.tags.iter().all(|tag| tags.contains(tag))).then_some(name)
        };
        Ok(all.into_iter().filter_map(wanted).collect())
    }

    async fn instances(&self, api: &Api, name: &str) -> Result<Vec<TargetGroup>, ApiError> {
        let query = self.query(&self.tags, &self.health_filter);
        let url = format!("{}/v1/health/service/{}?{query}", self.server, escape(name));
        let instances: Vec<Value> = api.get(&url).await?;
        Ok(instances.iter().map(|instance| self.target(name, instance)).collect())
    }

    fn query(&self, tags: &[String], filter: &str) -> String {
        let nodes: Vec<String> =
            self.node_meta.iter().map(|(name, value)| format!("{name}:{value}")).collect();
        let options = self.options.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let tags = tags.iter().map(|tag| ("tag", tag.as_str()));
        let nodes = nodes.iter().map(|node| ("node-meta", node.as_str()));
        query(options.chain(tags).chain(nodes).chain((!filter.is_empty()).then_some(("filter", filter))))
    }

    fn target(&self, name: &str, instance: &Value) -> TargetGroup {
        let (node, service) = (&instance["Node"], &instance["Service"]);
        let mut labels = MetaLabels::new("__meta_consul_");
        labels.read(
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
            .set("tags", separated(&texts(&service["Tags"]), &self.tag_separator))
            .set("health", health(&instance["Checks"]))
            .read_map("metadata_", &node["Meta"])
            .read_map("service_metadata_", &service["Meta"])
            .read_map("tagged_address_", &node["TaggedAddresses"]);
        let own = text(&service["Address"]);
        let address = if own.is_empty() { text(&node["Address"]) } else { own };
        labels.target(join_host_port(&address, text(&service["Port"])), name)
    }
}

/// The worst of an instance's checks; maintenance is worse than all.
fn health(checks: &Value) -> &'static str {
    let rank = |check: &Value| {
        let id = text(&check["CheckID"]);
        match text(&check["Status"]).as_str() {
            _ if id == "_node_maintenance" || id.starts_with("_service_maintenance:") => 3,
            "critical" => 2,
            "warning" => 1,
            _ => 0,
        }
    };
    let worst = checks.as_array().into_iter().flatten().map(rank).max().unwrap_or(0);
    ["passing", "warning", "critical", "maintenance"][worst]
}

#[cfg(test)]
mod tests {
    use super::super::refresh::Kind;
    use super::super::refresh::tests::{found, service};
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

    fn consul(server: String) -> Consul {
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
    async fn all_services_are_found_and_one_that_fails_is_told() {
        let server = service(&[
            ("/v1/catalog/services?dc=dc1&stale=", r#"{"web": ["a"], "bad": [], "none": null}"#),
            ("/v1/health/service/web?dc=dc1&stale=", WEB),
            ("/v1/health/service/none?dc=dc1&stale=", "[]"),
        ])
        .await;
        let got = found(Kind::Consul(consul(server.url("")))).await;
        let (bad, rest) = got.split_once('\n').unwrap();
        assert!(bad.contains("/v1/health/service/bad") && bad.contains("404"), "{bad}");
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
    async fn what_is_asked_for_is_narrowed() {
        let server = service(&[
            (
                "/v1/catalog/services?dc=dc1&stale=&node-meta=rack%3A7&filter=a%20%3D%3D%20b",
                r#"{"web": ["a", "b"], "other": ["b"], "half": ["a"]}"#,
            ),
            ("/v1/health/service/web?dc=dc1&stale=&tag=a&tag=b&node-meta=rack%3A7&filter=c", "[]"),
        ])
        .await;
        let narrow = Consul {
            services: vec!["web".into(), "half".into()],
            tags: vec!["a".into(), "b".into()],
            node_meta: BTreeMap::from([("rack".into(), "7".into())]),
            filter: "a == b".into(),
            health_filter: "c".into(),
            ..consul(server.url(""))
        };
        assert_eq!(found(Kind::Consul(narrow)).await, "");
        assert_eq!(server.take().len(), 2);
    }
}
