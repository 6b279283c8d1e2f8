//! Virtual machines of Azure, those of scale sets too (`azure_sd_configs`). Source: upstream `discovery/azure/azure.go`.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use http_client::Secret;
use http_client::api::{Api, ApiError, Request, escape, text};
use http_client::auth::azure::{Cloud, Credentials, Method};
use http_client::auth::environment::Environment;
use serde_json::Value;

use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port};

/// Machines whose network interfaces are asked for at a time.
const AT_ONCE: usize = 16;
const COMPUTE: &str = "api-version=2024-07-01";
const EXPAND: &str = "$expand=IPConfigurations/PublicIPAddress";

/// Where and what to ask.
#[derive(Clone, Debug, PartialEq)]
pub struct Azure {
    /// Which cloud.
    pub cloud: Cloud,
    /// Whose machines.
    pub subscription_id: String,
    /// The directory that knows the client; may be empty.
    pub tenant_id: String,
    /// The client; may be empty.
    pub client_id: String,
    /// Its secret; may be empty.
    pub client_secret: Secret,
    /// How to prove who asks.
    pub method: Method,
    /// Only machines of this group; may be empty.
    pub resource_group: String,
    /// The port of targets.
    pub port: u16,
    /// What the environment says.
    pub environment: Environment,
}

/// A machine as the service describes it.
struct Machine {
    value: Value,
    /// Name of its scale set; empty when it is in none.
    scale_set: String,
}

impl Azure {
    /// The variables that say who asks.
    pub const VARIABLES: [&str; 8] = [
        "AZURE_TENANT_ID",
        "AZURE_CLIENT_ID",
        "AZURE_CLIENT_SECRET",
        "AZURE_FEDERATED_TOKEN_FILE",
        "AZURE_AUTHORITY_HOST",
        "AZURE_POD_IDENTITY_AUTHORITY_HOST",
        "IDENTITY_ENDPOINT",
        "IDENTITY_HEADER",
    ];

    pub(crate) async fn targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let token = text(&api.kept(self.token(api)).await?);
        let mut machines: Vec<Machine> = Vec::new();
        let within = match self.resource_group.as_str() {
            "" => String::new(),
            group => format!("/resourceGroups/{}", escape(group)),
        };
        let below =
            format!("/subscriptions/{}{within}/providers/Microsoft.Compute", escape(&self.subscription_id));
        for value in self.list(api, &token, &format!("{below}/virtualMachines?{COMPUTE}")).await? {
            machines.push(Machine { value, scale_set: String::new() });
        }
        for set in self.list(api, &token, &format!("{below}/virtualMachineScaleSets?{COMPUTE}")).await? {
            let path = format!("{}/virtualMachines?{COMPUTE}", text(&set["id"]));
            for value in self.list(api, &token, &path).await? {
                machines.push(Machine { value, scale_set: text(&set["name"]) });
            }
        }
        let token = &token;
        let target = |machine: Machine| async move { self.target(api, token, &machine).await };
        let targets: Vec<Option<TargetGroup>> =
            stream::iter(machines).map(target).buffered(AT_ONCE).try_collect().await?;
        Ok(targets.into_iter().flatten().collect())
    }

    async fn ask(&self, api: &Api, token: &str, url: &str) -> Result<Value, ApiError> {
        api.json(Request::get(url).header("authorization", &format!("Bearer {token}"))?).await
    }

    async fn list(&self, api: &Api, token: &str, path: &str) -> Result<Vec<Value>, ApiError> {
        let mut items = Vec::new();
        let mut url = format!("{}{path}", self.cloud.manager);
        while !url.is_empty() {
            let mut page = self.ask(api, token, &url).await?;
            if let Value::Array(more) = page["value"].take() {
                items.extend(more);
            }
            url = text(&page["nextLink"]);
            // The token is for this server only.
            if !url.is_empty() && !url.starts_with(&format!("{}/", self.cloud.manager)) {
                return Err(ApiError::other("the next page is on another server"));
            }
        }
        Ok(items)
    }

    /// `None` for a machine that has no address, since it is stopped or has just gone.
    async fn target(
        &self,
        api: &Api,
        token: &str,
        machine: &Machine,
    ) -> Result<Option<TargetGroup>, ApiError> {
        let value = &machine.value;
        let interfaces = value["properties"]["networkProfile"]["networkInterfaces"].as_array();
        for interface in interfaces.into_iter().flatten() {
            // Interfaces of a scale set belong to it, and it knows this version only.
            let version = if machine.scale_set.is_empty() { "2024-05-01" } else { "2018-10-01" };
            let id = text(&interface["id"]);
            let url = format!("{}{id}?api-version={version}&{EXPAND}", self.cloud.manager);
            let interface = match self.ask(api, token, &url).await {
                Err(error) if error.status() == Some(404) => return Ok(None),
                outcome => outcome?,
            };
            let properties = &interface["properties"];
            match properties["primary"].as_bool() {
                // The machine has been deallocated.
                None if properties.is_object() => return Ok(None),
                Some(true) => {
                    let ip = &properties["ipConfigurations"][0]["properties"];
                    let (private, public) = (
                        text(&ip["privateIPAddress"]),
                        text(&ip["publicIPAddress"]["properties"]["ipAddress"]),
                    );
                    if private.is_empty() {
                        let name = text(&value["name"]);
                        return Err(ApiError::other(format!("unable to find a private IP for VM {name}")));
                    }
                    let mut labels = self.labels(machine);
                    labels.set("machine_public_ip", public).set("machine_private_ip", &*private);
                    return Ok(Some(labels.target(join_host_port(&private, self.port), "Azure")));
                }
                _ => {}
            }
        }
        Ok(None)
    }

    fn labels(&self, machine: &Machine) -> MetaLabels {
        let Machine { value, scale_set } = machine;
        let id = text(&value["id"]);
        let mut parts = id.split('/').skip_while(|part| !part.eq_ignore_ascii_case("resourceGroups"));
        let mut labels = MetaLabels::new("__meta_azure_");
        labels
            .set("subscription_id", &*self.subscription_id)
            .set("tenant_id", &*self.tenant_id)
            .set("machine_resource_group", parts.nth(1).unwrap_or_default())
            .set("machine_scale_set", &**scale_set)
            .read(
                value,
                &[
                    ("machine_id", "/id"),
                    ("machine_name", "/name"),
                    ("machine_location", "/location"),
                    ("machine_computer_name", "/properties/osProfile/computerName"),
                    ("machine_os_type", "/properties/storageProfile/osDisk/osType"),
                    ("machine_size", "/properties/hardwareProfile/vmSize"),
                ],
            )
            .read_map("machine_tag_", &value["tags"]);
        labels
    }

    async fn token(&self, api: &Api) -> Result<(Value, Duration), ApiError> {
        let Self { cloud, tenant_id, client_id, client_secret, method, environment, .. } = self;
        let credentials =
            Credentials { cloud, tenant_id, client_id, client_secret, method: *method, environment };
        let answer = http_client::auth::azure::token(&credentials, api).await?;
        if answer["access_token"].as_str().is_none_or(str::is_empty) {
            return Err(ApiError::other("the token server returned no token"));
        }
        // Some servers write it as a text.
        let lifetime = text(&answer["expires_in"]).parse::<u64>().unwrap_or(0).saturating_sub(300);
        Ok((answer["access_token"].clone(), Duration::from_secs(lifetime)))
    }
}

#[cfg(test)]
mod tests;
