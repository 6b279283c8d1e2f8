//! Virtual machines of Amazon EC2 (`ec2_sd_configs`). Source: upstream `discovery/aws/ec2.go`.

use std::collections::BTreeMap;

use http_client::api::{Api, ApiError, json_scalar_to_string};
use http_client::auth::aws::Account;
use http_client::retry::Cause;
use http_client::xml::xml_elements_at_path;
use serde_json::Value;

use super::Session;
use crate::config::TargetGroup;
use crate::lookups::Lookups;
use crate::meta_labels::{MetaLabels, join_host_port, join_with_enclosing_separators};
use crate::refresh::Filter;

const VERSION: (&str, &str) = ("Version", "2016-11-15");
/// The largest page. Without this parameter, EC2 returns all instances in one response.
const PAGE_SIZE: (&str, &str) = ("MaxResults", "1000");
const ZONES: &str = "availability zones";

/// The IDs of availability zones, by name.
type ZoneIds = BTreeMap<String, String>;

/// The settings of one `ec2_sd_configs` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Ec2 {
    /// The AWS credentials, region and endpoint.
    pub account: Account,
    /// The port to scrape on each discovered instance.
    pub port: u16,
    /// The filters that an instance must match; all of them apply.
    pub filters: Vec<Filter>,
}

impl Ec2 {
    pub(crate) async fn fetch_targets(
        &self,
        api: &Api,
        lookups: &Lookups<'_>,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let session = Session::authenticate(api, &self.account, "ec2").await?;
        let zones = lookups
            .look_up(ZONES, fetch_zone_ids(&session, lookups))
            .await?;

        let mut filters = Vec::new();
        for (i, filter) in self.filters.iter().enumerate() {
            filters.push((format!("Filter.{}.Name", i + 1), filter.name.clone()));
            for (j, value) in filter.values.iter().enumerate() {
                filters.push((format!("Filter.{}.Value.{}", i + 1, j + 1), value.clone()));
            }
        }

        let mut targets = Vec::new();
        let mut next_token = String::new();
        loop {
            let mut fields = vec![("Action", "DescribeInstances"), VERSION, PAGE_SIZE];
            fields.extend(
                filters
                    .iter()
                    .map(|(name, value)| (name.as_str(), value.as_str())),
            );
            fields.extend((!next_token.is_empty()).then_some(("NextToken", next_token.as_str())));
            let page = session.post_form(&fields).await?;
            for reservation in xml_elements_at_path(&page, "/reservationSet/item") {
                let owner = json_scalar_to_string(&reservation["ownerId"]);
                let instances = xml_elements_at_path(reservation, "/instancesSet/item").iter();
                targets.extend(instances.filter_map(|instance| {
                    self.build_ec2_instance_target(instance, &owner, &session.region, &zones)
                }));
            }
            next_token = json_scalar_to_string(&page["nextToken"]);
            if next_token.is_empty() {
                return Ok(targets);
            }
        }
    }

    fn build_ec2_instance_target(
        &self,
        instance: &Value,
        owner: &str,
        region: &str,
        zones: &ZoneIds,
    ) -> Option<TargetGroup> {
        let is_in_vpc = instance.get("vpcId").is_some();
        let interfaces: Vec<&Value> = xml_elements_at_path(instance, "/networkInterfaceSet/item")
            .iter()
            .filter(|interface| is_in_vpc && interface.get("subnetId").is_some())
            .collect();
        let (primary_ipv6, all_ipv6) = ipv6_addresses(&interfaces);
        let default_ipv6 = primary_ipv6
            .iter()
            .chain(&all_ipv6)
            .find(|address| !address.is_empty());
        let private_ip = json_scalar_to_string(&instance["privateIpAddress"]);
        let address = if private_ip.is_empty() {
            default_ipv6?.clone()
        } else {
            private_ip
        };

        let mut labels = MetaLabels::new("__meta_ec2_");
        labels.set_labels_from_json_pointers(
            instance,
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

        let zone = zones.get(&json_scalar_to_string(
            &instance["placement"]["availabilityZone"],
        ));
        labels
            .set("region", region)
            .set("owner_id", owner)
            .set("availability_zone_id", zone.map_or("", String::as_str))
            .set(
                "default_ipv6_address",
                default_ipv6.map_or("", String::as_str),
            );
        if instance.get("ipAddress").is_some() {
            labels.set_labels_from_json_pointers(instance, &[("public_dns_name", "/dnsName")]);
        }
        for (name, addresses) in [
            ("primary_ipv6_addresses", &primary_ipv6),
            ("ipv6_addresses", &all_ipv6),
        ] {
            if !addresses.is_empty() {
                labels.set(name, join_with_enclosing_separators(addresses, ","));
            }
        }

        if is_in_vpc {
            let mut subnets: Vec<String> = Vec::new();
            for subnet in interfaces
                .iter()
                .map(|interface| json_scalar_to_string(&interface["subnetId"]))
            {
                if !subnets.contains(&subnet) {
                    subnets.push(subnet);
                }
            }
            labels
                .set_labels_from_json_pointers(instance, &[("primary_subnet_id", "/subnetId")])
                .set("subnet_id", join_with_enclosing_separators(&subnets, ","));
        }

        for tag in xml_elements_at_path(instance, "/tagSet/item") {
            labels.set_label_with_sanitized_name(
                "tag_",
                &json_scalar_to_string(&tag["key"]),
                json_scalar_to_string(&tag["value"]),
            );
        }
        Some(labels.into_target_group(join_host_port(&address, self.port), region))
    }
}

async fn fetch_zone_ids(session: &Session<'_>, lookups: &Lookups<'_>) -> Result<ZoneIds, ApiError> {
    let outcome = session
        .post_form(&[("Action", "DescribeAvailabilityZones"), VERSION])
        .await;
    let last = lookups.last_result::<ZoneIds>(ZONES);
    let zones = match outcome {
        // Many accounts may list instances but not zones. That is a setting, not a failure.
        Err(error)
            if matches!(error.cause(), Cause::Permanent)
                && last.as_ref().is_none_or(ZoneIds::is_empty) =>
        {
            if last.is_none() {
                tracing::warn!(%error, "EC2 does not list availability zones, so targets have no zone ID");
            }
            Value::Null
        }
        outcome => outcome?,
    };
    let name_and_id = |zone: &Value| {
        (
            json_scalar_to_string(&zone["zoneName"]),
            json_scalar_to_string(&zone["zoneId"]),
        )
    };
    Ok(xml_elements_at_path(&zones, "/availabilityZoneInfo/item")
        .iter()
        .map(name_and_id)
        .collect())
}

/// Returns the primary IPv6 addresses, indexed by device index, and all IPv6 addresses.
fn ipv6_addresses(interfaces: &[&Value]) -> (Vec<String>, Vec<String>) {
    let mut primary = Vec::new();
    let mut all = Vec::new();
    for interface in interfaces {
        for address in xml_elements_at_path(interface, "/ipv6AddressesSet/item") {
            let ip = json_scalar_to_string(&address["ipv6Address"]);
            all.push(ip.clone());
            let device =
                json_scalar_to_string(&interface["attachment"]["deviceIndex"]).parse::<usize>();
            if json_scalar_to_string(&address["isPrimaryIpv6"]) == "true"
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
