//! Machines, hypervisors and load balancers of an OpenStack cloud (`openstack_sd_configs`). Source:
//! upstream `discovery/openstack`.

mod identity;

use std::collections::{BTreeMap, BTreeSet};

use http_client::Secret;
use http_client::api::{Api, ApiError, Request, json_scalar_to_string, parse_json_response};
use serde_json::Value;

use crate::config::TargetGroup;
use crate::lookups::Lookups;
use crate::meta_labels::{MetaLabels, join_host_port, json_array_to_strings};
use crate::pages::take_page_items;
use identity::Project;

const PREFIX: &str = "__meta_openstack_";

/// The kind of OpenStack resource to discover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Discovers one target for each address of each virtual machine.
    Instance,
    /// Discovers one target for each hypervisor host.
    Hypervisor,
    /// Discovers one target for each load balancer that has a Prometheus listener.
    LoadBalancer,
}

/// The credentials for the OpenStack identity service. Empty fields are not sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(
    missing_docs,
    reason = "named as in the configuration and in OpenStack's API"
)]
pub struct Identity {
    /// The URL of the identity service.
    pub endpoint: String,
    pub username: String,
    pub userid: String,
    pub password: Secret,
    pub project_name: String,
    pub project_id: String,
    pub domain_name: String,
    pub domain_id: String,
    pub application_credential_name: String,
    pub application_credential_id: String,
    pub application_credential_secret: Secret,
}

/// The settings of one `openstack_sd_configs` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct OpenStack {
    /// The credentials for the identity service.
    pub identity: Identity,
    /// The kind of resource to discover.
    pub role: Role,
    /// The OpenStack region to query.
    pub region: String,
    /// The port to scrape on each discovered instance or hypervisor.
    pub port: u16,
    /// Whether to also discover the instances of other projects.
    pub all_tenants: bool,
    /// The endpoint interface to use: `public`, `internal` or `admin`.
    pub availability: String,
}

impl OpenStack {
    pub(crate) async fn fetch_targets(
        &self,
        api: &Api,
        lookups: &Lookups<'_>,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let project = api.retry(|| Project::cached(api, self)).await?;
        match self.role {
            Role::Hypervisor => {
                let url = format!("{}os-hypervisors/detail", project.service_url("compute")?);
                let hypervisors = self.list_all_pages(api, url, "hypervisors").await?;
                Ok(hypervisors
                    .iter()
                    .map(|hypervisor| self.build_hypervisor_target(hypervisor))
                    .collect())
            }
            Role::Instance => self.fetch_instance_targets(api, &project).await,
            Role::LoadBalancer => {
                self.fetch_load_balancer_targets(api, lookups, &project)
                    .await
            }
        }
    }

    fn target_group_source(&self) -> String {
        format!("OS_{}", self.region)
    }

    fn build_hypervisor_target(&self, hypervisor: &Value) -> TargetGroup {
        let mut labels = MetaLabels::new(PREFIX);
        labels.set_labels_from_json_pointers(
            hypervisor,
            &[
                ("hypervisor_id", "/id"),
                ("hypervisor_hostname", "/hypervisor_hostname"),
                ("hypervisor_host_ip", "/host_ip"),
                ("hypervisor_status", "/status"),
                ("hypervisor_state", "/state"),
                ("hypervisor_type", "/hypervisor_type"),
            ],
        );
        labels.into_target_group(
            join_host_port(&json_scalar_to_string(&hypervisor["host_ip"]), self.port),
            self.target_group_source(),
        )
    }

    async fn fetch_instance_targets(
        &self,
        api: &Api,
        project: &Project,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let network = openstack_network_api_url(project)?;
        let ports = self
            .list_all_pages(api, format!("{network}ports"), "ports")
            .await?;
        let devices: BTreeMap<String, String> = ports
            .iter()
            .map(|port| {
                (
                    json_scalar_to_string(&port["id"]),
                    json_scalar_to_string(&port["device_id"]),
                )
            })
            .collect();

        // Floating IPs, keyed by instance ID and fixed IP.
        let mut floating_by_fixed = BTreeMap::new();
        let mut floating_ips = BTreeSet::new();
        let url = format!("{network}floatingips");
        for ip in self.list_all_pages(api, url, "floatingips").await? {
            let port = json_scalar_to_string(&ip["port_id"]);
            let fixed = json_scalar_to_string(&ip["fixed_ip_address"]);
            let public = json_scalar_to_string(&ip["floating_ip_address"]);
            if let Some(device) = devices.get(&port).filter(|_| !fixed.is_empty()) {
                floating_ips.insert(public.clone());
                floating_by_fixed.insert((device.clone(), fixed), public);
            }
        }

        let tenants_param = if self.all_tenants {
            "?all_tenants=true"
        } else {
            ""
        };
        let url = format!(
            "{}servers/detail{tenants_param}",
            project.service_url("compute")?
        );
        let mut targets = Vec::new();
        for server in self.list_all_pages(api, url, "servers").await? {
            let Some(common) = openstack_instance_labels(&server) else {
                continue;
            };
            for (pool, addresses) in server["addresses"].as_object().into_iter().flatten() {
                for address in addresses.as_array().into_iter().flatten() {
                    let address = json_scalar_to_string(&address["addr"]);
                    if address.is_empty() || floating_ips.contains(&address) {
                        continue;
                    }
                    let mut labels = common.clone();
                    let public = floating_by_fixed
                        .get(&(json_scalar_to_string(&server["id"]), address.clone()));
                    labels
                        .set("address_pool", &**pool)
                        .set("private_ip", &*address)
                        .set("public_ip", public.map_or("", String::as_str));
                    targets.push(labels.into_target_group(
                        join_host_port(&address, self.port),
                        self.target_group_source(),
                    ));
                }
            }
        }
        Ok(targets)
    }

    async fn fetch_load_balancer_targets(
        &self,
        api: &Api,
        lookups: &Lookups<'_>,
        project: &Project,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        // Some clouds already include the API version in the service URL.
        let service = project.service_url("load-balancer")?.replace("v2.0/", "");
        let url = format!("{service}v2.0/lbaas/loadbalancers");
        let balancers = self.list_all_pages(api, url, "loadbalancers").await?;
        let url = format!("{service}v2.0/lbaas/listeners");
        let listeners = self.list_all_pages(api, url, "listeners").await?;
        let url = format!("{}floatingips", openstack_network_api_url(project)?);
        let floating = self.list_all_pages(api, url, "floatingips");
        let floating = lookups.look_up("floating IPs", floating).await?;

        let target = |balancer: &Value| {
            let listener = listeners.iter().find(|listener| {
                let attached = listener["loadbalancers"].as_array().into_iter().flatten();
                listener["protocol"] == "PROMETHEUS"
                    && attached
                        .into_iter()
                        .any(|entry| entry["id"] == balancer["id"])
            })?;

            let mut labels = MetaLabels::new(PREFIX);
            labels.set_labels_from_json_pointers(
                balancer,
                &[
                    ("loadbalancer_id", "/id"),
                    ("loadbalancer_name", "/name"),
                    ("loadbalancer_operating_status", "/operating_status"),
                    ("loadbalancer_provisioning_status", "/provisioning_status"),
                    ("loadbalancer_availability_zone", "/availability_zone"),
                    ("loadbalancer_vip", "/vip_address"),
                    ("loadbalancer_provider", "/provider"),
                    ("project_id", "/project_id"),
                ],
            );
            labels.set(
                "loadbalancer_tags",
                json_array_to_strings(&balancer["tags"]).join(","),
            );

            let port = json_scalar_to_string(&balancer["vip_port_id"]);
            if let Some(ip) = floating
                .iter()
                .find(|ip| !port.is_empty() && json_scalar_to_string(&ip["port_id"]) == port)
            {
                labels.set_labels_from_json_pointers(
                    ip,
                    &[("loadbalancer_floating_ip", "/floating_ip_address")],
                );
            }
            let address = join_host_port(
                &json_scalar_to_string(&balancer["vip_address"]),
                json_scalar_to_string(&listener["protocol_port"]),
            );
            Some(labels.into_target_group(address, self.target_group_source()))
        };
        Ok(balancers.iter().filter_map(target).collect())
    }

    /// Fetches all pages of the list at `url` and returns the items of their array `name`.
    async fn list_all_pages(
        &self,
        api: &Api,
        mut url: String,
        name: &str,
    ) -> Result<Vec<Value>, ApiError> {
        let mut items = Vec::new();
        loop {
            let authorize = || async {
                let project = Project::cached(api, self).await?;
                // Send the token only to servers in the service catalogue.
                if !project.is_catalog_origin(&url) {
                    return Err(ApiError::from_message(format!(
                        "the next page of {name} is on another server"
                    )));
                }
                Request::get(&url).with_header("x-auth-token", &project.token)
            };
            let response = api.send_authorized(authorize).await?;
            let mut page: Value = parse_json_response(&url, &response.body)?;
            items.extend(take_page_items(&mut page, name)?);

            let mut links = page[format!("{name}_links")]
                .as_array()
                .into_iter()
                .flatten();
            match links.find(|link| link["rel"] == "next") {
                Some(next) => url = json_scalar_to_string(&next["href"]),
                None => return Ok(items),
            }
        }
    }
}

fn openstack_network_api_url(project: &Project) -> Result<String, ApiError> {
    Ok(format!("{}v2.0/", project.service_url("network")?))
}

/// Returns the labels of an instance, or `None` if it has no flavor, as upstream does.
fn openstack_instance_labels(server: &Value) -> Option<MetaLabels> {
    let flavor = &server["flavor"];
    let flavor = flavor["original_name"]
        .as_str()
        .or_else(|| flavor["id"].as_str())?;

    let mut labels = MetaLabels::new(PREFIX);
    labels
        .set_labels_from_json_pointers(
            server,
            &[
                ("instance_id", "/id"),
                ("instance_status", "/status"),
                ("instance_name", "/name"),
                ("instance_image", "/image/id"),
                ("project_id", "/tenant_id"),
                ("user_id", "/user_id"),
            ],
        )
        .set("instance_flavor", flavor)
        .set_labels_from_json_map("tag_", &server["metadata"]);
    Some(labels)
}

#[cfg(test)]
mod tests;
