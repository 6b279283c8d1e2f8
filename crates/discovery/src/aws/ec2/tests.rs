//! Tests of EC2 discovery against a mock of the AWS services.

use http_client::Secret;
use testkit::mock_http::{MockServer, RecordedRequest, TestResponse, http_200_response};

use super::*;
use crate::refresh::tests::{
    Fault, assert_failed_lookup_keeps_targets, discover_and_format_targets,
};
use crate::refresh::{Kind, RefreshedSource};

const FIRST_PAGE: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<DescribeInstancesResponse xmlns="http://ec2.amazonaws.com/doc/2016-11-15/">
  <reservationSet><item><ownerId>111</ownerId><instancesSet>
    <item>
      <instanceId>i-1</instanceId><imageId>ami-1</imageId><instanceState><code>16</code><name>running</name></instanceState>
      <privateDnsName>ip-10-0-0-1.internal</privateDnsName><dnsName>ec2-1.example</dnsName><instanceType>t3.micro</instanceType>
      <placement><availabilityZone>eu-1a</availabilityZone></placement><privateIpAddress>10.0.0.1</privateIpAddress>
      <ipAddress>192.0.2.1</ipAddress><vpcId>vpc-1</vpcId><subnetId>subnet-1</subnetId><architecture>x86_64</architecture>
      <tagSet><item><key>Name</key><value>web &amp; more</value></item><item><key>aws:team</key><value>t</value></item></tagSet>
      <networkInterfaceSet><item><subnetId>subnet-1</subnetId><attachment><deviceIndex>1</deviceIndex></attachment>
        <ipv6AddressesSet><item><ipv6Address>2001:db8::1</ipv6Address><isPrimaryIpv6>true</isPrimaryIpv6></item></ipv6AddressesSet>
      </item><item><subnetId>subnet-1</subnetId><ipv6AddressesSet/></item></networkInterfaceSet>
    </item>
    <item><instanceId>i-stopped</instanceId></item>
  </instancesSet></item></reservationSet>
  <nextToken>more</nextToken>
</DescribeInstancesResponse>"#;
const SECOND_PAGE: &str = "<R><reservationSet><item><instancesSet><item><instanceId>i-2</instanceId>\
                      <privateIpAddress>10.0.0.2</privateIpAddress></item></instancesSet></item></reservationSet></R>";
const ZONES: &str = "<R><availabilityZoneInfo><item><zoneName>eu-1a</zoneName><zoneId>eu-az1</zoneId></item></availabilityZoneInfo></R>";
const STS_RESPONSE: &str = "<R><Result><Credentials><AccessKeyId>STS</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
                   <SessionToken>t</SessionToken></Credentials></Result></R>";

fn mock_aws_response(request: &RecordedRequest) -> TestResponse {
    let form = String::from_utf8_lossy(&request.body).into_owned();
    let action = form
        .split('&')
        .find_map(|pair| pair.strip_prefix("Action="))
        .unwrap_or_default();
    let xml = |body: &str| http_200_response("text/xml", body.to_owned());
    let json = |id: &str| {
        let keys = format!(r#"{{"AccessKeyId": "{id}", "SecretAccessKey": "s", "Token": "t"}}"#);
        http_200_response("application/json", keys)
    };

    match (request.uri.as_str(), action) {
        ("/", "DescribeInstances") if form.contains("NextToken=more") => xml(SECOND_PAGE),
        ("/", "DescribeInstances") => xml(FIRST_PAGE),
        ("/", "DescribeAvailabilityZones") => xml(ZONES),
        ("/sts/", "AssumeRole") => xml(STS_RESPONSE),
        ("/latest/api/token", _) => http_200_response("text/plain", "session"),
        ("/latest/meta-data/placement/region", _) => http_200_response("text/plain", "eu-1"),
        ("/latest/meta-data/iam/security-credentials/", _) => {
            http_200_response("text/plain", "role-a")
        }
        ("/latest/meta-data/iam/security-credentials/role-a", _) => json("MACHINE"),
        _ => {
            let mut not_found = xml("");
            *not_found.status_mut() = http::StatusCode::NOT_FOUND;
            not_found
        }
    }
}

/// Returns an account whose AWS endpoints all point to the mock `server`.
fn aws_account_using_mock_server(server: &MockServer) -> Account {
    let look_up = |name: &str| match name {
        "AWS_ENDPOINT_URL_STS" => Some(server.url("/sts")),
        "AWS_EC2_METADATA_SERVICE_ENDPOINT" => Some(server.url("")),
        _ => None,
    };
    Account {
        endpoint: server.url(""),
        ..Account::new(&look_up)
    }
}

#[tokio::test]
async fn ec2_instances_are_discovered_across_paginated_responses() {
    let server = MockServer::start(mock_aws_response).await;
    let keys = Some((Secret::new("KEY"), Secret::new("CANARY")));
    let account = Account {
        region: "eu-1".into(),
        keys,
        ..aws_account_using_mock_server(&server)
    };
    let filters = vec![Filter {
        name: "tag:a".into(),
        values: vec!["b".into(), "c".into()],
    }];

    let got = discover_and_format_targets(Kind::Ec2(Ec2 {
        account,
        port: 9100,
        filters,
    }))
    .await;
    assert_eq!(
        got.replace("ec2_", ""),
        "10.0.0.1:9100 ami=ami-1 architecture=x86_64 availability_zone=eu-1a availability_zone_id=eu-az1 \
         default_ipv6_address=2001:db8::1 instance_id=i-1 instance_state=running instance_type=t3.micro \
         ipv6_addresses=,2001:db8::1, owner_id=111 primary_ipv6_addresses=,,2001:db8::1, primary_subnet_id=subnet-1 \
         private_dns_name=ip-10-0-0-1.internal private_ip=10.0.0.1 public_dns_name=ec2-1.example public_ip=192.0.2.1 \
         region=eu-1 subnet_id=,subnet-1, tag_Name=web & more tag_aws_team=t vpc_id=vpc-1\n\
         10.0.0.2:9100 instance_id=i-2 private_ip=10.0.0.2 region=eu-1\n"
    );

    let recorded = server.take_requests();
    let form = String::from_utf8_lossy(&recorded[1].body).into_owned();
    assert!(
        form.contains("Filter.1.Name=tag%3Aa&Filter.1.Value.1=b&Filter.1.Value.2=c"),
        "{form}"
    );
    assert!(form.contains("MaxResults=1000"), "{form}");
    assert!(
        recorded[1]
            .header("authorization")
            .starts_with("AWS4-HMAC-SHA256 Credential=KEY/")
    );
    assert!(
        recorded
            .iter()
            .all(|recorded| !format!("{recorded:?}").contains("CANARY"))
    );
}

#[tokio::test]
async fn instance_metadata_provides_the_region_and_the_credentials_to_assume_a_role() {
    let server = MockServer::start(mock_aws_response).await;
    let account = Account {
        role_arn: "arn:r".into(),
        ..aws_account_using_mock_server(&server)
    };
    let found = discover_and_format_targets(Kind::Ec2(Ec2 {
        account,
        port: 80,
        filters: Vec::new(),
    }))
    .await;
    assert!(found.contains("region=eu-1"), "{found}");
    let requests = server.take_requests();
    let signer = |uri: &str| {
        requests
            .iter()
            .find(|sent| sent.uri == uri)
            .unwrap()
            .header("authorization")
    };
    assert!(
        signer("/sts/").contains("Credential=MACHINE/") && signer("/").contains("Credential=STS/")
    );
}

async fn start_faulty_ec2() -> (MockServer, Fault, Kind) {
    let fault = Fault::default();
    let shared = fault.clone();
    let server = MockServer::start(move |request| {
        (shared.response_to(request)).unwrap_or_else(|| mock_aws_response(request))
    })
    .await;
    let account = Account {
        region: "eu-1".into(),
        keys: Some((Secret::new("KEY"), Secret::new("s"))),
        ..aws_account_using_mock_server(&server)
    };
    let kind = Kind::Ec2(Ec2 {
        account,
        port: 80,
        filters: Vec::new(),
    });
    (server, fault, kind)
}

#[tokio::test]
async fn known_zone_ids_are_kept_when_their_request_fails() {
    let (_server, fault, kind) = start_faulty_ec2().await;
    assert_failed_lookup_keeps_targets(kind, &fault, "DescribeAvailabilityZones").await;
}

#[tokio::test]
async fn targets_lack_zone_ids_only_if_the_account_may_not_list_zones() {
    let (_server, fault, kind) = start_faulty_ec2().await;
    let source = RefreshedSource::for_tests(kind);
    fault.start("DescribeAvailabilityZones", 503);
    let error = source.refresh_and_format().await;
    assert!(
        error.contains("HTTP status 503") && !error.contains("i-1"),
        "{error}"
    );

    fault.start("DescribeAvailabilityZones", 403);
    for _ in 0..2 {
        let found = source.refresh_and_format().await;
        assert!(
            found.starts_with("10.0.0.1:80") && !found.contains("zone_id"),
            "{found}"
        );
    }
    fault.end();
    assert!(source.refresh_and_format().await.contains("zone_id=eu-az1"));
}

/// Nodes of different versions compare the `Debug` output of an account, so it must not change.
#[test]
fn debug_output_of_an_account_is_stable() {
    let account = Account::new(&|name| {
        ["HOME", "AWS_ROLE_SESSION_NAME"]
            .contains(&name)
            .then(|| "x".into())
    });
    assert_eq!(
        format!("{account:?}"),
        r#"Account { region: "", endpoint: "", keys: None, profile: "", role_arn: "", external_id: "", environment: Environment({"HOME": <secret>}) }"#
    );
}
