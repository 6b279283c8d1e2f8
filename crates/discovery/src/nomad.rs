//! Services of a Nomad cluster (`nomad_sd_configs`). Source: upstream `discovery/nomad/nomad.go`.

use http_client::Secret;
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
    label: "__meta_nomad_service",
};

/// The settings of one `nomad_sd_configs` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Nomad {
    /// The URL of a Nomad server.
    pub server: Secret,
    /// The Nomad region to query.
    pub region: String,
    /// The Nomad namespace to query.
    pub namespace: String,
    /// Whether Nomad servers other than the leader may respond.
    pub allow_stale: bool,
    /// The separator placed between and around tags in the tags label.
    pub tag_separator: String,
}

impl Nomad {
    pub(crate) async fn fetch_targets(
        &self,
        api: &Api,
        lookups: &Lookups<'_>,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let mut options =
            encode_url_query_string([("namespace", &*self.namespace), ("region", &*self.region)]);
        if self.allow_stale {
            options.push_str("&stale=");
        }

        let server = self.server.expose().trim_end_matches('/');
        let namespaces: Vec<Value> = api
            .get_json(&format!("{server}/v1/services?{options}"))
            .await?;
        let services = namespaces
            .iter()
            .flat_map(|namespace| namespace["Services"].as_array())
            .flatten();
        let names = services
            .map(|service| json_scalar_to_string(&service["ServiceName"]))
            .collect();

        let options = &options;
        let fetch = |name: String| async move {
            let url = format!("{server}/v1/service/{}?{options}", percent_encode(&name));
            let instances: Vec<Value> = api.get_json(&url).await?;
            let targets = instances.iter().map(|instance| self.build_target(instance));
            Ok(targets.collect::<Vec<_>>())
        };
        let services = lookups.look_up_each(SERVICE, names, fetch).await;
        Ok(services
            .into_iter()
            .flat_map(|(_, groups)| groups)
            .collect())
    }

    fn build_target(&self, instance: &Value) -> TargetGroup {
        let mut labels = MetaLabels::new("__meta_nomad_");
        labels.set_labels_from_json_pointers(
            instance,
            &[
                ("address", "/Address"),
                ("dc", "/Datacenter"),
                ("node_id", "/NodeID"),
                ("namespace", "/Namespace"),
                ("service", "/ServiceName"),
                ("service_address", "/Address"),
                ("service_id", "/ID"),
                ("service_port", "/Port"),
            ],
        );

        let tags = json_array_to_strings(&instance["Tags"]);
        if !tags.is_empty() {
            labels.set(
                "tags",
                join_with_enclosing_separators(&tags, &self.tag_separator),
            );
        }
        labels.into_target_group(
            join_host_port(
                &json_scalar_to_string(&instance["Address"]),
                json_scalar_to_string(&instance["Port"]),
            ),
            "Nomad",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::super::refresh::Kind;
    use super::super::refresh::tests::{
        assert_failed_lookup_keeps_targets, discover_and_format_targets, start_faulty_service,
    };
    use super::*;

    #[tokio::test]
    async fn services_are_discovered_with_their_instances() {
        let (server, fault) = start_faulty_service(&[
            (
                "/v1/services?namespace=default&region=global&stale=",
                r#"[{"Namespace": "default", "Services": [{"ServiceName": "web", "Tags": []}, {"ServiceName": "db"}]}]"#,
            ),
            (
                "/v1/service/web?namespace=default&region=global&stale=",
                r#"[{"ID": "_nomad-1", "ServiceName": "web", "Namespace": "default", "NodeID": "n", "Datacenter": "dc1",
                     "Tags": ["a", "b"], "Address": "10.0.0.1", "Port": 8080}]"#,
            ),
            ("/v1/service/db?namespace=default&region=global&stale=", "[]"),
        ])
        .await;

        let nomad = |path: &str| {
            Kind::Nomad(Nomad {
                server: Secret::new(server.url(path)),
                region: "global".into(),
                namespace: "default".into(),
                allow_stale: true,
                tag_separator: ",".into(),
            })
        };

        assert_eq!(
            discover_and_format_targets(nomad("")).await,
            "10.0.0.1:8080 nomad_address=10.0.0.1 nomad_dc=dc1 nomad_namespace=default nomad_node_id=n nomad_service=web \
             nomad_service_address=10.0.0.1 nomad_service_id=_nomad-1 nomad_service_port=8080 nomad_tags=,a,b,\n"
        );
        assert_failed_lookup_keeps_targets(nomad(""), &fault, "/service/web").await;
        assert!(
            discover_and_format_targets(nomad("/other"))
                .await
                .contains("404")
        );
    }
}
