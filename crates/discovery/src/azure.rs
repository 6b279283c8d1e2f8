//! Azure virtual machines, including those in scale sets (`azure_sd_configs`). Source: upstream
//! `discovery/azure/azure.go`.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use http_client::api::{
    Api, ApiError, Request, json_scalar_to_string, parse_json_response, percent_encode,
};
use http_client::auth::azure::{AzureAd, Cloud, Credential};
use http_client::auth::environment::Environment;
use http_client::{Secret, Url};
use serde_json::Value;

use crate::config::TargetGroup;
use crate::lookups::{ItemKind, Lookups};
use crate::meta_labels::{MetaLabels, join_host_port};
use crate::pages::take_page_items;

/// For how many refreshes the addresses of an unchanged VM are reused, as in Prometheus: Azure
/// throttles the whole subscription. The range spreads the requests over several refreshes.
const REUSES: std::ops::Range<u64> = 9..13;
const MACHINE: ItemKind = ItemKind {
    name: "virtual machine",
    label: "__meta_azure_machine_id",
};
const SCALE_SET: ItemKind = ItemKind {
    name: "scale set",
    label: "__meta_azure_machine_scale_set",
};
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

/// What the network interfaces of a VM yielded.
#[derive(Clone)]
struct Network {
    /// `None` if the VM is stopped or was just deleted.
    addresses: Option<Addresses>,
    /// The hash of the VM's description at that time.
    version: u64,
    reuses_left: u64,
}

#[derive(Clone)]
struct Addresses {
    private: String,
    /// May be empty.
    public: String,
}

impl Azure {
    pub(crate) async fn fetch_targets(
        &self,
        api: &Api,
        lookups: &Lookups<'_>,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let machines = &self.fetch_machines(api, lookups).await?;
        let fetch = |id: String| async move {
            let last = lookups.last_item_result(MACHINE, &id);
            self.fetch_or_reuse_network(api, &machines[&id], last).await
        };
        let ids = machines.keys().cloned().collect();
        let networks = lookups.look_up_each(MACHINE, ids, fetch).await;

        let target = |(id, network): (String, Network)| {
            let Addresses { private, public } = network.addresses?;
            let mut labels = self.machine_labels(&machines[&id]);
            labels
                .set("machine_public_ip", public)
                .set("machine_private_ip", &*private);
            Some(labels.into_target_group(join_host_port(&private, self.port), "Azure"))
        };
        Ok(networks.into_iter().filter_map(target).collect())
    }

    /// Fetches the VMs, including those of scale sets, keyed by ID.
    async fn fetch_machines(
        &self,
        api: &Api,
        lookups: &Lookups<'_>,
    ) -> Result<BTreeMap<String, Machine>, ApiError> {
        let group_path = match self.resource_group.as_str() {
            "" => String::new(),
            group => format!("/resourceGroups/{}", percent_encode(group)),
        };
        let compute_path = format!(
            "/subscriptions/{}{group_path}/providers/Microsoft.Compute",
            percent_encode(&self.subscription_id)
        );
        let single = self
            .list_all_pages(api, format!("{compute_path}/virtualMachines"))
            .await?;

        let sets = self.list_all_pages(api, format!("{compute_path}/virtualMachineScaleSets"));
        let sets = lookups.look_up("scale sets", sets).await?;
        let name_of = |set: &Value| json_scalar_to_string(&set["name"]);
        let names = sets.iter().map(name_of).collect();
        let sets = &sets;
        let list = |name: String| async move {
            let mut members = Vec::new();
            // Each resource group can have a scale set of this name.
            for set in sets {
                if name_of(set) == name {
                    let path = format!("{}/virtualMachines", json_scalar_to_string(&set["id"]));
                    members.extend(self.list_all_pages(api, path).await?);
                }
            }
            Ok(members)
        };
        let members = lookups.look_up_each(SCALE_SET, names, list).await;

        let mut machines = BTreeMap::new();
        for (scale_set, values) in members.into_iter().chain([(String::new(), single)]) {
            for value in values {
                let scale_set = scale_set.clone();
                machines.insert(
                    json_scalar_to_string(&value["id"]),
                    Machine { value, scale_set },
                );
            }
        }
        Ok(machines)
    }

    async fn get_json(&self, api: &Api, url: &str) -> Result<Value, ApiError> {
        let identity = self.azure_ad_config();
        let authorize = || async {
            let token = identity.access_token(api).await?;
            Request::get(url).with_header("authorization", &format!("Bearer {}", token.expose()))
        };
        parse_json_response(url, &api.send_authorized(authorize).await?.body)
    }

    async fn list_all_pages(&self, api: &Api, path: String) -> Result<Vec<Value>, ApiError> {
        let mut items = Vec::new();
        let mut url = format!("{}{path}?{COMPUTE_API_VERSION}", self.cloud.manager);
        while !url.is_empty() {
            let mut page = self.get_json(api, &url).await?;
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

    async fn fetch_or_reuse_network(
        &self,
        api: &Api,
        machine: &Machine,
        last: Option<Network>,
    ) -> Result<Network, ApiError> {
        let mut hasher = DefaultHasher::new();
        machine.value.to_string().hash(&mut hasher);
        let version = hasher.finish();

        // A VM without addresses is looked up every time, so that it is found as soon as it starts.
        if let Some(last) = last
            && last.addresses.is_some()
            && last.version == version
            && let Some(reuses_left) = last.reuses_left.checked_sub(1)
        {
            return Ok(Network {
                reuses_left,
                ..last
            });
        }
        Ok(Network {
            addresses: self.fetch_addresses(api, machine).await?,
            version,
            reuses_left: REUSES.start + version % (REUSES.end - REUSES.start),
        })
    }

    /// Fetches the addresses of the VM's primary network interface.
    async fn fetch_addresses(
        &self,
        api: &Api,
        machine: &Machine,
    ) -> Result<Option<Addresses>, ApiError> {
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
            let interface = match self.get_json(api, &url).await {
                Err(error) if error.status() == Some(404) => {
                    tracing::warn!(%id, "the network interface of an Azure VM does not exist");
                    return Ok(None);
                }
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
                    return Ok(Some(Addresses { private, public }));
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
