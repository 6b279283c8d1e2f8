//! Resources returned by a PuppetDB query (`puppetdb_sd_configs`). Source: upstream
//! `discovery/puppetdb`.

use http_client::Secret;
use http_client::api::{Api, ApiError, Request, json_scalar_to_string};
use model::number::format_float_in_go_g_format;
use serde_json::{Map, Value, json};

use super::super::hosting::set_comma_separated_label;
use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port, sanitize_label_name};

/// The settings of one `puppetdb_sd_configs` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct PuppetDb {
    /// The URL of the PuppetDB server.
    pub url: Secret,
    /// The Puppet Query Language (PQL) query that selects the resources.
    pub query: String,
    /// Whether resource parameters become labels. They may contain secrets.
    pub include_parameters: bool,
    /// The port on which the discovered hosts are scraped.
    pub port: u16,
}

impl PuppetDb {
    pub(crate) async fn fetch_puppetdb_targets(
        &self,
        api: &Api,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let url = format!("{}/pdb/query/v4", self.url.expose().trim_end_matches('/'));
        let body = json!({"query": self.query}).to_string();
        let resources: Vec<Value> = api
            .send_for_json(Request::post(url, "application/json", body))
            .await?;
        Ok(resources
            .iter()
            .map(|resource| self.build_target_from_resource(resource))
            .collect())
    }

    fn build_target_from_resource(&self, resource: &Value) -> TargetGroup {
        let mut labels = MetaLabels::new("__meta_puppetdb_");
        labels
            .set("query", &*self.query)
            .set_labels_from_json_pointers(
                resource,
                &[
                    ("certname", "/certname"),
                    ("resource", "/resource"),
                    ("type", "/type"),
                    ("title", "/title"),
                    ("exported", "/exported"),
                    ("file", "/file"),
                    ("environment", "/environment"),
                ],
            );

        set_comma_separated_label(&mut labels, "tags", &resource["tags"]);
        if let Some(parameters) = resource["parameters"]
            .as_object()
            .filter(|_| self.include_parameters)
        {
            add_puppet_parameter_labels(&mut labels, "parameter_", parameters);
        }
        labels.into_target_group(
            join_host_port(&json_scalar_to_string(&resource["certname"]), self.port),
            "puppetdb",
        )
    }
}

fn add_puppet_parameter_labels(
    labels: &mut MetaLabels,
    name_prefix: &str,
    parameters: &Map<String, Value>,
) {
    for (name, value) in parameters {
        let name = format!("{name_prefix}{}", sanitize_label_name(name));
        match value {
            Value::Object(inner) => add_puppet_parameter_labels(labels, &format!("{name}_"), inner),
            Value::Array(items) => {
                labels.set(
                    &name,
                    items
                        .iter()
                        .map(format_puppet_parameter)
                        .collect::<Vec<_>>()
                        .join(","),
                );
            }
            value => {
                labels.set(&name, format_puppet_parameter(value));
            }
        }
    }
}

/// Formats the value of a Puppet resource parameter as a label value. Numbers are formatted as in
/// Go.
fn format_puppet_parameter(value: &Value) -> String {
    value
        .as_f64()
        .map_or_else(|| json_scalar_to_string(value), format_float_in_go_g_format)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{discover_and_format_targets, start_mock_service};

    #[tokio::test]
    async fn puppetdb_resources_are_discovered_with_optional_parameter_labels() {
        let server = start_mock_service(&[(
            "/db/pdb/query/v4",
            r#"[{"certname": "a.example", "resource": "49af", "type": "Class", "title": "Exporter", "exported": false, "file": "/site.pp",
                "environment": "prod", "tags": ["x", "y"],
                "parameters": {"port": 9100, "big": 1234567, "labels": {"alias": "edge"}, "names": ["n", 1, true], "none": null, "on": true}}]"#,
        )])
        .await;

        let discover = |include_parameters| {
            let url = Secret::new(server.url("/db/"));
            let query = "resources { }".to_owned();
            discover_and_format_targets(Kind::PuppetDb(PuppetDb {
                url,
                query,
                include_parameters,
                port: 80,
            }))
        };
        let prefix = "a.example:80 puppetdb_certname=a.example puppetdb_environment=prod puppetdb_exported=false puppetdb_file=/site.pp";
        let suffix = " puppetdb_query=resources { } puppetdb_resource=49af puppetdb_tags=,x,y, puppetdb_title=Exporter puppetdb_type=Class\n";

        assert_eq!(discover(false).await, format!("{prefix}{suffix}"));
        let parameters = " puppetdb_parameter_big=1.234567e+06 puppetdb_parameter_labels_alias=edge \
                          puppetdb_parameter_names=n,1,true puppetdb_parameter_on=true puppetdb_parameter_port=9100";
        assert_eq!(
            discover(true).await,
            format!("{prefix}{parameters}{suffix}")
        );
        assert_eq!(
            server.take_requests()[0].body,
            br#"{"query":"resources { }"}"#
        );
    }
}
