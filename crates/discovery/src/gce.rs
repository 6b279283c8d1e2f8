//! Virtual machines of Google Compute Engine (`gce_sd_configs`). Source: upstream `discovery/gce/gce.go`.

use http_client::api::{Api, ApiError, Request, escape, query, text};
use http_client::auth::environment::Environment;
use http_client::auth::google::{self, GoogleIam};
use serde_json::Value;

use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, separated, texts};

/// The service's server.
const SERVER: &str = "https://compute.googleapis.com";
const SCOPE: &str = "https://www.googleapis.com/auth/compute.readonly";

/// Where and what to ask.
#[derive(Clone, Debug, PartialEq)]
pub struct Gce {
    /// The project.
    pub project: String,
    /// The zone.
    pub zone: String,
    /// An expression that machines satisfy; may be empty.
    pub filter: String,
    /// The port of targets.
    pub port: u16,
    /// Stands around and between tags.
    pub tag_separator: String,
    environment: Environment,
    server: String,
}

impl Gce {
    /// All machines of a zone; who asks is found in the environment.
    pub fn new(project: String, zone: String, look_up: &dyn Fn(&str) -> Option<String>) -> Self {
        Self {
            project,
            zone,
            filter: String::new(),
            port: 80,
            tag_separator: ",".into(),
            environment: google::environment(look_up),
            server: SERVER.into(),
        }
    }

    pub(crate) async fn targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let identity =
            GoogleIam { credentials_file: None, scope: SCOPE, environment: self.environment.clone() };
        let (token, quota_project) = identity.token(api).await?;
        let url = format!(
            "{}/compute/v1/projects/{}/zones/{}/instances",
            self.server,
            escape(&self.project),
            escape(&self.zone)
        );
        let (mut found, mut next) = (Vec::new(), String::new());
        loop {
            let options = [("filter", &*self.filter), ("pageToken", &*next)];
            let options = query(options.into_iter().filter(|(_, value)| !value.is_empty()));
            let mut request = Request::get(format!("{url}?{options}"));
            if !quota_project.is_empty() {
                request = request.header("x-goog-user-project", &quota_project)?;
            }
            let request = request.header("authorization", &format!("Bearer {}", token.expose()))?;
            let page: Value = api.json(request).await?;
            let machines = page["items"].as_array().into_iter().flatten();
            found.extend(machines.filter_map(|machine| self.target(machine)));
            next = text(&page["nextPageToken"]);
            if next.is_empty() {
                return Ok(found);
            }
        }
    }

    fn target(&self, machine: &Value) -> Option<TargetGroup> {
        let interfaces = machine["networkInterfaces"].as_array().filter(|all| !all.is_empty())?;
        let mut labels = MetaLabels::new("__meta_gce_");
        labels.set("project", &*self.project).read(
            machine,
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
            labels.set_key("interface_ipv4_", &text(&interface["name"]), text(&interface["networkIP"]));
        }
        let tags = texts(&machine["tags"]["items"]);
        if !tags.is_empty() {
            labels.set("tags", separated(&tags, &self.tag_separator));
        }
        for entry in machine["metadata"]["items"].as_array().into_iter().flatten() {
            labels.set_key("metadata_", &text(&entry["key"]), text(&entry["value"]));
        }
        labels.read_map("label_", &machine["labels"]);
        let access = &interfaces[0]["accessConfigs"][0];
        if access["type"] == "ONE_TO_ONE_NAT" {
            labels.read(access, &[("public_ip", "/natIP")]);
        }
        let address = format!("{}:{}", text(&interfaces[0]["networkIP"]), self.port);
        Some(labels.target(address, format!("GCE_{}_{}", self.project, self.zone)))
    }
}

#[cfg(test)]
mod tests;
