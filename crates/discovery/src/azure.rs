//! Virtual machines of Azure, those of scale sets too (`azure_sd_configs`). Source: upstream `discovery/azure/azure.go`.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use http_client::api::{Api, ApiError, Request, escape, parse, text};
use http_client::auth::azure::{AzureAd, Cloud, Credential};
use http_client::auth::environment::Environment;
use http_client::{Secret, Url};
use serde_json::Value;

use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port};
use crate::retry;

/// Machines whose network interfaces are asked for at a time.
const AT_ONCE: usize = 16;
const COMPUTE: &str = "api-version=2024-07-01";
const EXPAND: &str = "$expand=IPConfigurations/PublicIPAddress";

/// The `authentication_method`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// A client secret.
    OAuth,
    /// The host's managed identity.
    ManagedIdentity,
    /// A Kubernetes service account token.
    WorkloadIdentity,
    /// The first one that the environment configures.
    Sdk,
}

/// One item of `azure_sd_configs`.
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
    /// How to authenticate.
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
    pub(crate) async fn targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let token = self.identity().token(api).await?.expose().to_owned();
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
        let request = Request::get(url).header("authorization", &format!("Bearer {token}"))?;
        parse(url, &retry::send(api, request).await?.body)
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
            // The token is for this server only. Its links sometimes spell out the port.
            if !url.is_empty() && !Url::same_origin(&url, &self.cloud.manager) {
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

    fn identity(&self) -> AzureAd {
        AzureAd {
            login: self.cloud.login.clone(),
            scope: format!("{}/.default", self.cloud.manager),
            tenant_id: self.tenant_id.clone(),
            client_id: self.client_id.clone(),
            credential: match self.method {
                Method::OAuth => Credential::Secret(self.client_secret.clone()),
                Method::ManagedIdentity => Credential::ManagedIdentity,
                Method::WorkloadIdentity => Credential::WorkloadIdentity(None),
                Method::Sdk => Credential::Sdk,
            },
            environment: self.environment.clone(),
        }
    }
}

#[cfg(test)]
mod tests;
