//! Virtual machines of Amazon Lightsail (`lightsail_sd_configs`). Source: upstream
//! `discovery/aws/lightsail.go`.

use http_client::api::{Api, ApiError, json_scalar_to_string, parse_json_response};
use http_client::auth::aws::Account;
use serde_json::{Value, json};

use super::Session;
use crate::config::TargetGroup;
use crate::meta_labels::{
    MetaLabels, join_host_port, join_with_enclosing_separators, json_array_to_strings,
};

/// The settings of one `lightsail_sd_configs` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Lightsail {
    /// The AWS credentials, region and endpoint.
    pub account: Account,
    /// The port to scrape on each discovered instance.
    pub port: u16,
}

impl Lightsail {
    pub(crate) async fn fetch_targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let session = Session::authenticate(api, &self.account, "lightsail").await?;
        let mut targets = Vec::new();
        let mut next_token = String::new();
        loop {
            let body = if next_token.is_empty() {
                json!({})
            } else {
                json!({"pageToken": next_token})
            };
            let target = Some("Lightsail_20161128.GetInstances");
            let page = session
                .send_signed_request("application/x-amz-json-1.1", target, body.to_string())
                .await?;
            let page: Value = parse_json_response(&session.endpoint, &page)?;
            let instances = page["instances"].as_array().into_iter().flatten();
            targets.extend(instances.filter_map(|instance| {
                self.build_instance_target_group(instance, &session.region)
            }));
            next_token = json_scalar_to_string(&page["nextPageToken"]);
            if next_token.is_empty() {
                return Ok(targets);
            }
        }
    }

    fn build_instance_target_group(&self, instance: &Value, region: &str) -> Option<TargetGroup> {
        let address = Some(json_scalar_to_string(&instance["privateIpAddress"]))
            .filter(|address| !address.is_empty())?;

        let mut labels = MetaLabels::new("__meta_lightsail_");
        labels.set("region", region).set_labels_from_json_pointers(
            instance,
            &[
                ("availability_zone", "/location/availabilityZone"),
                ("blueprint_id", "/blueprintId"),
                ("bundle_id", "/bundleId"),
                ("instance_name", "/name"),
                ("instance_state", "/state/name"),
                ("instance_support_code", "/supportCode"),
                ("private_ip", "/privateIpAddress"),
                ("public_ip", "/publicIpAddress"),
            ],
        );

        let ipv6 = json_array_to_strings(&instance["ipv6Addresses"]);
        if !ipv6.is_empty() {
            labels.set("ipv6_addresses", join_with_enclosing_separators(&ipv6, ","));
        }
        for tag in instance["tags"].as_array().into_iter().flatten() {
            labels.set_label_with_sanitized_name(
                "tag_",
                &json_scalar_to_string(&tag["key"]),
                json_scalar_to_string(&tag["value"]),
            );
        }
        Some(labels.into_target_group(join_host_port(&address, self.port), region))
    }
}

#[cfg(test)]
mod tests {
    use http_client::Secret;
    use testkit::mock_http::{MockServer, http_200_response};

    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::discover_and_format_targets;

    #[tokio::test]
    async fn lightsail_instances_are_discovered_across_response_pages() {
        let server = MockServer::start(|request| {
            assert_eq!(request.header("x-amz-target"), "Lightsail_20161128.GetInstances");
            let first = r#"{"instances": [{"name": "a", "privateIpAddress": "10.0.0.1", "publicIpAddress": "192.0.2.1",
                "location": {"availabilityZone": "eu-1a"}, "blueprintId": "b", "bundleId": "c", "supportCode": "d",
                "state": {"code": 16, "name": "running"}, "ipv6Addresses": ["2001:db8::1"],
                "tags": [{"key": "k-1", "value": "v"}, {"key": "alone"}]}], "nextPageToken": "2"}"#;
            let second = r#"{"instances": [{"name": "b", "privateIpAddress": "10.0.0.2"}, {"name": "c"}]}"#;
            http_200_response("application/x-amz-json-1.1", if request.body == b"{}" { first } else { second })
        })
        .await;

        let keys = Some((Secret::new("KEY"), Secret::new("s")));
        let account = Account {
            region: "eu-1".into(),
            endpoint: server.url(""),
            keys,
            ..Account::default()
        };

        assert_eq!(
            discover_and_format_targets(Kind::Lightsail(Lightsail { account, port: 80 }))
                .await
                .replace("lightsail_", ""),
            "10.0.0.1:80 availability_zone=eu-1a blueprint_id=b bundle_id=c instance_name=a instance_state=running \
             instance_support_code=d ipv6_addresses=,2001:db8::1, private_ip=10.0.0.1 public_ip=192.0.2.1 region=eu-1 \
             tag_k_1=v\n\
             10.0.0.2:80 instance_name=b private_ip=10.0.0.2 region=eu-1\n"
        );
    }
}
