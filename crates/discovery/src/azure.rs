//! Azure virtual machines, including those in scale sets (`azure_sd_configs`). Source: upstream
//! `discovery/azure/azure.go`.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use http_client::api::{
    Api, ApiError, Request, json_scalar_to_string, parse_json_response, percent_encode,
};
use http_client::auth::azure::{AzureAd, Cloud, Credential};
use http_client::auth::environment::Environment;
use http_client::{Secret, Url};
use serde_json::Value;

use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port};
use crate::pages::take_page_items;
use crate::retry;

/// The number of VMs whose network interfaces are fetched concurrently.
const MAX_CONCURRENT_REQUESTS: usize = 16;
const COMPUTE_API_VERSION: &str = "api-version=2024-07-01";
const EXPAND_PUBLIC_IP: &str = "$expand=IPConfigurations/PublicIPAddress";

/// The values of the `authentication_method` setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// Authenticates with a client secret.
    OAuth,
    /// Authenticates with the host's managed identity.
    ManagedIdentity,
    /// Authenticates with a Kubernetes service account token.
    WorkloadIdentity,
    /// Authenticates with the first credential that is configured in the environment.
    Sdk,
}

/// The settings of one `azure_sd_configs` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Azure {
    /// The Azure cloud to query.
    pub cloud: Cloud,
    /// The subscription whose VMs are discovered.
    pub subscription_id: String,
    /// The Azure AD tenant of the client; may be empty.
    pub tenant_id: String,
    /// The ID of the Azure AD client; may be empty.
    pub client_id: String,
    /// The secret of the Azure AD client; may be empty.
    pub client_secret: Secret,
    /// The method of authenticating to Azure.
    pub method: Method,
    /// Restricts discovery to this resource group, unless empty.
    pub resource_group: String,
    /// The port to scrape on each discovered VM.
    pub port: u16,
    /// The environment variables that configure Azure authentication.
    pub environment: Environment,
}

/// A virtual machine as returned by the Azure API.
struct Machine {
    value: Value,
    /// The name of the VM's scale set; empty if it is not in one.
    scale_set: String,
}

impl Azure {
    pub(crate) async fn fetch_targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let token = self
            .azure_ad_config()
            .access_token(api)
            .await?
            .expose()
            .to_owned();

        let mut machines: Vec<Machine> = Vec::new();
        let group_path = match self.resource_group.as_str() {
            "" => String::new(),
            group => format!("/resourceGroups/{}", percent_encode(group)),
        };
        let compute_path = format!(
            "/subscriptions/{}{group_path}/providers/Microsoft.Compute",
            percent_encode(&self.subscription_id)
        );

        for value in self
            .list_all_pages(
                api,
                &token,
                &format!("{compute_path}/virtualMachines?{COMPUTE_API_VERSION}"),
            )
            .await?
        {
            machines.push(Machine {
                value,
                scale_set: String::new(),
            });
        }
        for set in self
            .list_all_pages(
                api,
                &token,
                &format!("{compute_path}/virtualMachineScaleSets?{COMPUTE_API_VERSION}"),
            )
            .await?
        {
            let path = format!(
                "{}/virtualMachines?{COMPUTE_API_VERSION}",
                json_scalar_to_string(&set["id"])
            );
            for value in self.list_all_pages(api, &token, &path).await? {
                machines.push(Machine {
                    value,
                    scale_set: json_scalar_to_string(&set["name"]),
                });
            }
        }

        let token = &token;
        let target =
            |machine: Machine| async move { self.fetch_target(api, token, &machine).await };
        let targets: Vec<Option<TargetGroup>> = stream::iter(machines)
            .map(target)
            .buffered(MAX_CONCURRENT_REQUESTS)
            .try_collect()
            .await?;
        Ok(targets.into_iter().flatten().collect())
    }

    async fn get_json(&self, api: &Api, token: &str, url: &str) -> Result<Value, ApiError> {
        let request = Request::get(url).with_header("authorization", &format!("Bearer {token}"))?;
        parse_json_response(
            url,
            &retry::send_discovery_request_with_retries(api, request)
                .await?
                .body,
        )
    }

    async fn list_all_pages(
        &self,
        api: &Api,
        token: &str,
        path: &str,
    ) -> Result<Vec<Value>, ApiError> {
        let mut items = Vec::new();
        let mut url = format!("{}{path}", self.cloud.manager);
        while !url.is_empty() {
            let mut page = self.get_json(api, token, &url).await?;
            items.extend(take_page_items(&mut page, "value")?);
            url = json_scalar_to_string(&page["nextLink"]);
            // The access token must not be sent to another server. Compare origins, because Azure's
            // next-page links sometimes include the default port.
            if !url.is_empty() && !Url::same_origin(&url, &self.cloud.manager) {
                return Err(ApiError::from_message("the next page is on another server"));
            }
        }
        Ok(items)
    }

    /// Fetches the VM's primary network interface and builds its target. Returns `None` if the VM
    /// has no address because it is stopped or was just deleted.
    async fn fetch_target(
        &self,
        api: &Api,
        token: &str,
        machine: &Machine,
    ) -> Result<Option<TargetGroup>, ApiError> {
        let value = &machine.value;
        let interfaces = value["properties"]["networkProfile"]["networkInterfaces"].as_array();
        for interface in interfaces.into_iter().flatten() {
            // The network interfaces of a scale set are its sub-resources, which support only the
            // older API version.
            let version = if machine.scale_set.is_empty() {
                "2024-05-01"
            } else {
                "2018-10-01"
            };
            let id = json_scalar_to_string(&interface["id"]);
            let url = format!(
                "{}{id}?api-version={version}&{EXPAND_PUBLIC_IP}",
                self.cloud.manager
            );
            let interface = match self.get_json(api, token, &url).await {
                Err(error) if error.status() == Some(404) => return Ok(None),
                outcome => outcome?,
            };

            let properties = &interface["properties"];
            match properties["primary"].as_bool() {
                // An interface without the `primary` field means that the VM has been deallocated.
                None if properties.is_object() => return Ok(None),
                Some(true) => {
                    let ip = &properties["ipConfigurations"][0]["properties"];
                    let private = json_scalar_to_string(&ip["privateIPAddress"]);
                    let public =
                        json_scalar_to_string(&ip["publicIPAddress"]["properties"]["ipAddress"]);
                    if private.is_empty() {
                        let name = json_scalar_to_string(&value["name"]);
                        return Err(ApiError::from_message(format!(
                            "unable to find a private IP for VM {name}"
                        )));
                    }

                    let mut labels = self.machine_labels(machine);
                    labels
                        .set("machine_public_ip", public)
                        .set("machine_private_ip", &*private);
                    return Ok(Some(
                        labels.into_target_group(join_host_port(&private, self.port), "Azure"),
                    ));
                }
                _ => {}
            }
        }
        Ok(None)
    }

    fn machine_labels(&self, machine: &Machine) -> MetaLabels {
        let Machine { value, scale_set } = machine;
        let id = json_scalar_to_string(&value["id"]);
        let mut parts = id
            .split('/')
            .skip_while(|part| !part.eq_ignore_ascii_case("resourceGroups"));

        let mut labels = MetaLabels::new("__meta_azure_");
        labels
            .set("subscription_id", &*self.subscription_id)
            .set("tenant_id", &*self.tenant_id)
            .set("machine_resource_group", parts.nth(1).unwrap_or_default())
            .set("machine_scale_set", &**scale_set)
            .set_labels_from_json_pointers(
                value,
                &[
                    ("machine_id", "/id"),
                    ("machine_name", "/name"),
                    ("machine_location", "/location"),
                    (
                        "machine_computer_name",
                        "/properties/osProfile/computerName",
                    ),
                    (
                        "machine_os_type",
                        "/properties/storageProfile/osDisk/osType",
                    ),
                    ("machine_size", "/properties/hardwareProfile/vmSize"),
                ],
            )
            .set_labels_from_json_map("machine_tag_", &value["tags"]);
        labels
    }

    fn azure_ad_config(&self) -> AzureAd {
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
