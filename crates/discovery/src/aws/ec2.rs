//! Virtual machines of Amazon EC2 (`ec2_sd_configs`). Source: upstream `discovery/aws/ec2.go`.

use std::collections::BTreeMap;

use http_client::api::{Api, ApiError, text};
use http_client::auth::aws::Account;
use http_client::xml::items;
use serde_json::Value;

use super::Session;
use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port, separated};
use crate::refresh::Filter;

const VERSION: (&str, &str) = ("Version", "2016-11-15");

/// Where and what to ask.
#[derive(Clone, Debug, PartialEq)]
pub struct Ec2 {
    /// Who asks, and where.
    pub account: Account,
    /// The port of targets.
    pub port: u16,
    /// Only machines that satisfy all of these.
    pub filters: Vec<Filter>,
}

impl Ec2 {
    pub(crate) async fn targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let session = Session::open(api, &self.account, "ec2").await?;
        // Many accounts may list machines but not zones.
        let zones = session.query(&[("Action", "DescribeAvailabilityZones"), VERSION]).await;
        let zones = zones.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to list availability zones");
            Value::Null
        });
        let zones: BTreeMap<String, String> = items(&zones, "/availabilityZoneInfo/item")
            .iter()
            .map(|zone| (text(&zone["zoneName"]), text(&zone["zoneId"])))
            .collect();
        let mut filters = Vec::new();
        for (i, filter) in self.filters.iter().enumerate() {
            filters.push((format!("Filter.{}.Name", i + 1), filter.name.clone()));
            for (j, value) in filter.values.iter().enumerate() {
                filters.push((format!("Filter.{}.Value.{}", i + 1, j + 1), value.clone()));
            }
        }
        let (mut found, mut next) = (Vec::new(), String::new());
        loop {
            let mut fields = vec![("Action", "DescribeInstances"), VERSION];
            fields.extend(filters.iter().map(|(name, value)| (name.as_str(), value.as_str())));
            fields.extend((!next.is_empty()).then_some(("NextToken", next.as_str())));
            let page = session.query(&fields).await?;
            for reservation in items(&page, "/reservationSet/item") {
                let owner = text(&reservation["ownerId"]);
                let machines = items(reservation, "/instancesSet/item").iter();
                found.extend(
                    machines.filter_map(|one| self.target(one, &owner, &session.credentials.region, &zones)),
                );
            }
            next = text(&page["nextToken"]);
            if next.is_empty() {
                return Ok(found);
            }
        }
    }

    fn target(
        &self,
        machine: &Value,
        owner: &str,
        region: &str,
        zones: &BTreeMap<String, String>,
    ) -> Option<TargetGroup> {
        let in_network = machine.get("vpcId").is_some();
        let interfaces: Vec<&Value> = items(machine, "/networkInterfaceSet/item")
            .iter()
            .filter(|interface| in_network && interface.get("subnetId").is_some())
            .collect();
        let (primary, all) = ipv6_addresses(&interfaces);
        let default = primary.iter().chain(&all).find(|address| !address.is_empty());
        let private = text(&machine["privateIpAddress"]);
        let address = if private.is_empty() { default?.clone() } else { private };

        let mut labels = MetaLabels::new("__meta_ec2_");
        labels.read(
            machine,
            &[
                ("instance_id", "/instanceId"),
                ("private_ip", "/privateIpAddress"),
                ("private_dns_name", "/privateDnsName"),
                ("platform", "/platform"),
                ("public_ip", "/ipAddress"),
                ("ami", "/imageId"),
                ("availability_zone", "/placement/availabilityZone"),
                ("instance_state", "/instanceState/name"),
                ("instance_type", "/instanceType"),
                ("instance_lifecycle", "/instanceLifecycle"),
                ("architecture", "/architecture"),
                ("vpc_id", "/vpcId"),
            ],
        );
        let zone = zones.get(&text(&machine["placement"]["availabilityZone"]));
        labels
            .set("region", region)
            .set("owner_id", owner)
            .set("availability_zone_id", zone.map_or("", String::as_str))
            .set("default_ipv6_address", default.map_or("", String::as_str));
        if machine.get("ipAddress").is_some() {
            labels.read(machine, &[("public_dns_name", "/dnsName")]);
        }
        for (name, addresses) in [("primary_ipv6_addresses", &primary), ("ipv6_addresses", &all)] {
            if !addresses.is_empty() {
                labels.set(name, separated(addresses, ","));
            }
        }
        if in_network {
            let mut subnets: Vec<String> = Vec::new();
            for subnet in interfaces.iter().map(|interface| text(&interface["subnetId"])) {
                if !subnets.contains(&subnet) {
                    subnets.push(subnet);
                }
            }
            labels
                .read(machine, &[("primary_subnet_id", "/subnetId")])
                .set("subnet_id", separated(&subnets, ","));
        }
        for tag in items(machine, "/tagSet/item") {
            labels.set_key("tag_", &text(&tag["key"]), text(&tag["value"]));
        }
        Some(labels.target(join_host_port(&address, self.port), region))
    }
}

/// The primary addresses, each at the place of its device, and all addresses.
fn ipv6_addresses(interfaces: &[&Value]) -> (Vec<String>, Vec<String>) {
    let (mut primary, mut all) = (Vec::new(), Vec::new());
    for interface in interfaces {
        for address in items(interface, "/ipv6AddressesSet/item") {
            let ip = text(&address["ipv6Address"]);
            all.push(ip.clone());
            let device = text(&interface["attachment"]["deviceIndex"]).parse::<usize>();
            if text(&address["isPrimaryIpv6"]) == "true"
                && let Ok(device @ 0..256) = device
            {
                primary.resize(primary.len().max(device + 1), String::new());
                primary[device] = ip;
            }
        }
    }
    (primary, all)
}

#[cfg(test)]
mod tests;
