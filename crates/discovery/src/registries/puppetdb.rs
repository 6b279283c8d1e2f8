//! Resources that PuppetDB finds by a query (`puppetdb_sd_configs`). Source: upstream `discovery/puppetdb`.

use http_client::Secret;
use http_client::api::{Api, ApiError, Request, text};
use model::number::format_float_g;
use serde_json::{Map, Value, json};

use super::super::hosting::set_list;
use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port, sanitized};

/// Where and what to ask.
#[derive(Clone, Debug, PartialEq)]
pub struct PuppetDb {
    /// The URL of the server.
    pub url: Secret,
    /// A query (PQL) for resources.
    pub query: String,
    /// Parameters of resources become labels; they may hold secrets.
    pub include_parameters: bool,
    /// The port of targets.
    pub port: u16,
}

impl PuppetDb {
    pub(crate) async fn targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let url = format!("{}/pdb/query/v4", self.url.expose().trim_end_matches('/'));
        let body = json!({"query": self.query}).to_string();
        let resources: Vec<Value> = api.json(Request::post(url, "application/json", body)).await?;
        Ok(resources.iter().map(|resource| self.target(resource)).collect())
    }

    fn target(&self, resource: &Value) -> TargetGroup {
        let mut labels = MetaLabels::new("__meta_puppetdb_");
        labels.set("query", &*self.query).read(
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
        set_list(&mut labels, "tags", &resource["tags"]);
        if let Some(parameters) = resource["parameters"].as_object().filter(|_| self.include_parameters) {
            add(&mut labels, "parameter_", parameters);
        }
        labels.target(join_host_port(&text(&resource["certname"]), self.port), "puppetdb")
    }
}

fn add(labels: &mut MetaLabels, front: &str, parameters: &Map<String, Value>) {
    for (name, value) in parameters {
        let name = format!("{front}{}", sanitized(name));
        match value {
            Value::Object(inner) => add(labels, &format!("{name}_"), inner),
            Value::Array(items) => {
                labels.set(&name, items.iter().map(shown).collect::<Vec<_>>().join(","));
            }
            value => {
                labels.set(&name, shown(value));
            }
        }
    }
}

/// Numbers as Go prints them.
fn shown(value: &Value) -> String {
    value.as_f64().map_or_else(|| text(value), format_float_g)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{found, service};

    #[tokio::test]
    async fn resources_are_found_with_their_parameters() {
        let server = service(&[(
            "/db/pdb/query/v4",
            r#"[{"certname": "a.example", "resource": "49af", "type": "Class", "title": "Exporter", "exported": false, "file": "/site.pp",
                "environment": "prod", "tags": ["x", "y"],
                "parameters": {"port": 9100, "big": 1234567, "labels": {"alias": "edge"}, "names": ["n", 1, true], "none": null, "on": true}}]"#,
        )])
        .await;
        let ask = |include_parameters| {
            let (url, query) = (Secret::new(server.url("/db/")), "resources { }".to_owned());
            found(Kind::PuppetDb(PuppetDb { url, query, include_parameters, port: 80 }))
        };
        let (front, end) = (
            "a.example:80 puppetdb_certname=a.example puppetdb_environment=prod puppetdb_exported=false puppetdb_file=/site.pp",
            " puppetdb_query=resources { } puppetdb_resource=49af puppetdb_tags=,x,y, puppetdb_title=Exporter puppetdb_type=Class\n",
        );
        assert_eq!(ask(false).await, format!("{front}{end}"));
        let parameters = " puppetdb_parameter_big=1.234567e+06 puppetdb_parameter_labels_alias=edge \
                          puppetdb_parameter_names=n,1,true puppetdb_parameter_on=true puppetdb_parameter_port=9100";
        assert_eq!(ask(true).await, format!("{front}{parameters}{end}"));
        assert_eq!(server.take()[0].body, br#"{"query":"resources { }"}"#);
    }
}
