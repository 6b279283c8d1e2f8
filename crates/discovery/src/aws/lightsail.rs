//! Virtual machines of Amazon Lightsail (`lightsail_sd_configs`). Source: upstream `discovery/aws/lightsail.go`.

use http_client::api::{Api, ApiError, parse, text};
use http_client::auth::aws::Account;
use serde_json::{Value, json};

use super::Session;
use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port, separated, texts};

/// Where to ask.
#[derive(Clone, Debug, PartialEq)]
pub struct Lightsail {
    /// Who asks, and where.
    pub account: Account,
    /// The port of targets.
    pub port: u16,
}

impl Lightsail {
    pub(crate) async fn targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let session = Session::open(api, &self.account, "lightsail").await?;
        let (mut found, mut next) = (Vec::new(), String::new());
        loop {
            let body = if next.is_empty() { json!({}) } else { json!({"pageToken": next}) };
            let target = Some("Lightsail_20161128.GetInstances");
            let page = session.send("application/x-amz-json-1.1", target, body.to_string()).await?;
            let page: Value = parse(&session.credentials.endpoint, &page)?;
            let machines = page["instances"].as_array().into_iter().flatten();
            found.extend(machines.filter_map(|machine| self.target(machine, &session.credentials.region)));
            next = text(&page["nextPageToken"]);
            if next.is_empty() {
                return Ok(found);
            }
        }
    }

    fn target(&self, machine: &Value, region: &str) -> Option<TargetGroup> {
        let address = Some(text(&machine["privateIpAddress"])).filter(|address| !address.is_empty())?;
        let mut labels = MetaLabels::new("__meta_lightsail_");
        labels.set("region", region).read(
            machine,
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
        let ipv6 = texts(&machine["ipv6Addresses"]);
        if !ipv6.is_empty() {
            labels.set("ipv6_addresses", separated(&ipv6, ","));
        }
        for tag in machine["tags"].as_array().into_iter().flatten() {
            labels.set_key("tag_", &text(&tag["key"]), text(&tag["value"]));
        }
        Some(labels.target(join_host_port(&address, self.port), region))
    }
}

#[cfg(test)]
mod tests {
    use http_client::Secret;
    use http_client::test_server::{Server, answer};

    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::found;

    #[tokio::test]
    async fn machines_are_found_page_by_page() {
        let server = Server::start(|asked| {
            assert_eq!(asked.header("x-amz-target"), "Lightsail_20161128.GetInstances");
            let first = r#"{"instances": [{"name": "a", "privateIpAddress": "10.0.0.1", "publicIpAddress": "192.0.2.1",
                "location": {"availabilityZone": "eu-1a"}, "blueprintId": "b", "bundleId": "c", "supportCode": "d",
                "state": {"code": 16, "name": "running"}, "ipv6Addresses": ["2001:db8::1"],
                "tags": [{"key": "k-1", "value": "v"}, {"key": "alone"}]}], "nextPageToken": "2"}"#;
            let second = r#"{"instances": [{"name": "b", "privateIpAddress": "10.0.0.2"}, {"name": "c"}]}"#;
            answer("application/x-amz-json-1.1", if asked.body == b"{}" { first } else { second })
        })
        .await;
        let keys = Some((Secret::new("KEY"), Secret::new("s")));
        let account = Account { region: "eu-1".into(), endpoint: server.url(""), keys, ..Account::default() };
        assert_eq!(
            found(Kind::Lightsail(Lightsail { account, port: 80 })).await.replace("lightsail_", ""),
            "10.0.0.1:80 availability_zone=eu-1a blueprint_id=b bundle_id=c instance_name=a instance_state=running \
             instance_support_code=d ipv6_addresses=,2001:db8::1, private_ip=10.0.0.1 public_ip=192.0.2.1 region=eu-1 \
             tag_k_1=v\n\
             10.0.0.2:80 instance_name=b private_ip=10.0.0.2 region=eu-1\n"
        );
    }
}
