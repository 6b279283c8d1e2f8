//! Machines, hypervisors and load balancers of an OpenStack cloud (`openstack_sd_configs`). Source: upstream
//! `discovery/openstack`.

mod identity;

use std::collections::{BTreeMap, BTreeSet};

use http_client::Secret;
use http_client::api::{Api, ApiError, Request, text};
use serde_json::Value;

use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port, texts};
use identity::Project;

const PREFIX: &str = "__meta_openstack_";

/// What becomes a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Each address of each machine.
    Instance,
    /// Each machine that runs others.
    Hypervisor,
    /// Each load balancer with a listener for Prometheus.
    LoadBalancer,
}

/// Who asks; what is empty is not said.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "named as in the configuration and in OpenStack's API")]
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

/// Where and what to ask.
#[derive(Clone, Debug, PartialEq)]
pub struct OpenStack {
    /// Who asks.
    pub identity: Identity,
    /// What becomes a target.
    pub role: Role,
    /// The region.
    pub region: String,
    /// The port of targets.
    pub port: u16,
    /// Also machines of other projects.
    pub all_tenants: bool,
    /// Which of a service's URLs is asked: `public`, `internal` or `admin`.
    pub availability: String,
}

impl OpenStack {
    pub(crate) async fn targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let project = Project::enter(api, &self.identity, &self.region, &self.availability).await?;
        match self.role {
            Role::Hypervisor => {
                let url = format!("{}os-hypervisors/detail", project.service("compute")?);
                let all = list(api, &project, &url, "hypervisors").await?;
                Ok(all.iter().map(|one| self.hypervisor(one)).collect())
            }
            Role::Instance => self.instances(api, &project).await,
            Role::LoadBalancer => self.load_balancers(api, &project).await,
        }
    }

    fn source(&self) -> String {
        format!("OS_{}", self.region)
    }

    fn hypervisor(&self, hypervisor: &Value) -> TargetGroup {
        let mut labels = MetaLabels::new(PREFIX);
        labels.read(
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
        labels.target(join_host_port(&text(&hypervisor["host_ip"]), self.port), self.source())
    }

    async fn instances(&self, api: &Api, project: &Project) -> Result<Vec<TargetGroup>, ApiError> {
        let network = network(project)?;
        let ports = list(api, project, &format!("{network}ports"), "ports").await?;
        let devices: BTreeMap<String, String> =
            ports.iter().map(|port| (text(&port["id"]), text(&port["device_id"]))).collect();
        // The addresses that machines are reached by from outside, by machine and its own address.
        let mut floating = BTreeMap::new();
        let mut outside = BTreeSet::new();
        for ip in list(api, project, &format!("{network}floatingips"), "floatingips").await? {
            let (port, own, public) =
                (text(&ip["port_id"]), text(&ip["fixed_ip_address"]), text(&ip["floating_ip_address"]));
            if let Some(device) = devices.get(&port).filter(|_| !own.is_empty()) {
                outside.insert(public.clone());
                floating.insert((device.clone(), own), public);
            }
        }
        let all = if self.all_tenants { "?all_tenants=true" } else { "" };
        let url = format!("{}servers/detail{all}", project.service("compute")?);
        let mut found = Vec::new();
        for server in list(api, project, &url, "servers").await? {
            let Some(common) = instance_labels(&server) else { continue };
            for (pool, addresses) in server["addresses"].as_object().into_iter().flatten() {
                for address in addresses.as_array().into_iter().flatten() {
                    let address = text(&address["addr"]);
                    if address.is_empty() || outside.contains(&address) {
                        continue;
                    }
                    let mut labels = common.clone();
                    let public = floating.get(&(text(&server["id"]), address.clone()));
                    labels
                        .set("address_pool", &**pool)
                        .set("private_ip", &*address)
                        .set("public_ip", public.map_or("", String::as_str));
                    found.push(labels.target(join_host_port(&address, self.port), self.source()));
                }
            }
        }
        Ok(found)
    }

    async fn load_balancers(&self, api: &Api, project: &Project) -> Result<Vec<TargetGroup>, ApiError> {
        // Some clouds name the version in the URL of the service already.
        let service = project.service("load-balancer")?.replace("v2.0/", "");
        let balancers =
            list(api, project, &format!("{service}v2.0/lbaas/loadbalancers"), "loadbalancers").await?;
        let listeners = list(api, project, &format!("{service}v2.0/lbaas/listeners"), "listeners").await?;
        let floating =
            list(api, project, &format!("{}floatingips", network(project)?), "floatingips").await?;
        let target = |balancer: &Value| {
            let listener = listeners.iter().find(|listener| {
                let of = listener["loadbalancers"].as_array().into_iter().flatten();
                listener["protocol"] == "PROMETHEUS" && of.into_iter().any(|one| one["id"] == balancer["id"])
            })?;
            let mut labels = MetaLabels::new(PREFIX);
            labels.read(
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
            labels.set("loadbalancer_tags", texts(&balancer["tags"]).join(","));
            let port = text(&balancer["vip_port_id"]);
            if let Some(ip) = floating.iter().find(|ip| !port.is_empty() && text(&ip["port_id"]) == port) {
                labels.read(ip, &[("loadbalancer_floating_ip", "/floating_ip_address")]);
            }
            let address = join_host_port(&text(&balancer["vip_address"]), text(&listener["protocol_port"]));
            Some(labels.target(address, self.source()))
        };
        Ok(balancers.iter().filter_map(target).collect())
    }
}

fn network(project: &Project) -> Result<String, ApiError> {
    Ok(format!("{}v2.0/", project.service("network")?))
}

/// `None` for a machine of no known size, as upstream.
fn instance_labels(server: &Value) -> Option<MetaLabels> {
    let flavor = &server["flavor"];
    let flavor = flavor["original_name"].as_str().or_else(|| flavor["id"].as_str())?;
    let mut labels = MetaLabels::new(PREFIX);
    labels
        .read(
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
        .read_map("tag_", &server["metadata"]);
    Some(labels)
}

/// All items called `name`, page by page.
async fn list(api: &Api, project: &Project, url: &str, name: &str) -> Result<Vec<Value>, ApiError> {
    let (mut items, mut url) = (Vec::new(), url.to_owned());
    loop {
        let mut page: Value = api.json(Request::get(&url).header("x-auth-token", &project.token)?).await?;
        if let Value::Array(more) = page[name].take() {
            items.extend(more);
        }
        let links = page[format!("{name}_links")].as_array().into_iter().flatten();
        match links.into_iter().find(|link| link["rel"] == "next") {
            // The token goes to servers of the catalogue only.
            Some(next) if project.knows(&text(&next["href"])) => url = text(&next["href"]),
            Some(_) => return Err(ApiError::other(format!("the next page of {name} is on another server"))),
            None => return Ok(items),
        }
    }
}

#[cfg(test)]
mod tests;
