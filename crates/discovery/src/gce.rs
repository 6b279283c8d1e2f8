//! Virtual machines of Google Compute Engine (`gce_sd_configs`). Source: upstream
//! `discovery/gce/gce.go`.

use http_client::api::{
    Api, ApiError, Request, encode_url_query_string, json_scalar_to_string, parse_json_response,
    percent_encode,
};
use http_client::auth::environment::Environment;
use http_client::auth::google::{self, GoogleIam};
use serde_json::Value;

use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_with_enclosing_separators, json_array_to_strings};

/// The base URL of the Compute Engine API.
const SERVER: &str = "https://compute.googleapis.com";
const SCOPE: &str = "https://www.googleapis.com/auth/compute.readonly";

/// The settings of one `gce_sd_configs` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Gce {
    /// The Google Cloud project to query.
    pub project: String,
    /// The Compute Engine zone to query.
    pub zone: String,
    /// A filter expression for instances; may be empty.
    pub filter: String,
    /// The port to scrape on each discovered instance.
    pub port: u16,
    /// The separator placed between and around tags in the tags label.
    pub tag_separator: String,
    environment: Environment,
    server: String,
}

impl Gce {
    /// Creates settings that discover all instances of a zone. Credentials are located through the
    /// environment variables that `look_up` returns.
    pub fn new(project: String, zone: String, look_up: &dyn Fn(&str) -> Option<String>) -> Self {
        Self {
            project,
            zone,
            filter: String::new(),
            port: 80,
            tag_separator: ",".into(),
            environment: google::read_google_sdk_environment(look_up),
            server: SERVER.into(),
        }
    }

    pub(crate) async fn fetch_targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let identity = GoogleIam {
            credentials_file: None,
            scope: SCOPE,
            environment: self.environment.clone(),
        };

        let url = format!(
            "{}/compute/v1/projects/{}/zones/{}/instances",
            self.server,
            percent_encode(&self.project),
            percent_encode(&self.zone)
        );

        let mut targets = Vec::new();
        let mut next_token = String::new();
        loop {
            let options = [("filter", &*self.filter), ("pageToken", &*next_token)];
            let options =
                encode_url_query_string(options.into_iter().filter(|(_, value)| !value.is_empty()));
            let authorize = || async {
                let (token, quota_project) = identity.access_token(api).await?;
                let mut request = Request::get(format!("{url}?{options}"));
                if !quota_project.is_empty() {
                    request = request.with_header("x-goog-user-project", &quota_project)?;
                }
                request.with_header("authorization", &format!("Bearer {}", token.expose()))
            };

            let response = api.send_authorized(authorize).await?;
            let page: Value = parse_json_response(&url, &response.body)?;
            let instances = page["items"].as_array().into_iter().flatten();
            targets
                .extend(instances.filter_map(|instance| self.build_gce_instance_target(instance)));
            next_token = json_scalar_to_string(&page["nextPageToken"]);
            if next_token.is_empty() {
                return Ok(targets);
            }
        }
    }

    fn build_gce_instance_target(&self, instance: &Value) -> Option<TargetGroup> {
        let interfaces = instance["networkInterfaces"]
            .as_array()
            .filter(|list| !list.is_empty())?;
        let mut labels = MetaLabels::new("__meta_gce_");
        labels
            .set("project", &*self.project)
            .set_labels_from_json_pointers(
                instance,
                &[
                    ("zone", "/zone"),
                    ("instance_id", "/id"),
                    ("instance_name", "/name"),
                    ("instance_status", "/status"),
                    ("machine_type", "/machineType"),
                    ("network", "/networkInterfaces/0/network"),
                    ("subnetwork", "/networkInterfaces/0/subnetwork"),
                    ("private_ip", "/networkInterfaces/0/networkIP"),
                ],
            );

        for interface in interfaces {
            labels.set_label_with_sanitized_name(
                "interface_ipv4_",
                &json_scalar_to_string(&interface["name"]),
                json_scalar_to_string(&interface["networkIP"]),
            );
        }
        let tags = json_array_to_strings(&instance["tags"]["items"]);
        if !tags.is_empty() {
            labels.set(
                "tags",
                join_with_enclosing_separators(&tags, &self.tag_separator),
            );
        }
        for entry in instance["metadata"]["items"]
            .as_array()
            .into_iter()
            .flatten()
        {
            labels.set_label_with_sanitized_name(
                "metadata_",
                &json_scalar_to_string(&entry["key"]),
                json_scalar_to_string(&entry["value"]),
            );
        }
        labels.set_labels_from_json_map("label_", &instance["labels"]);

        let access = &interfaces[0]["accessConfigs"][0];
        if access["type"] == "ONE_TO_ONE_NAT" {
            labels.set_labels_from_json_pointers(access, &[("public_ip", "/natIP")]);
        }
        let address = format!(
            "{}:{}",
            json_scalar_to_string(&interfaces[0]["networkIP"]),
            self.port
        );
        Some(labels.into_target_group(address, format!("GCE_{}_{}", self.project, self.zone)))
    }
}

#[cfg(test)]
mod tests;
