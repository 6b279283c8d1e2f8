//! Tests of GCE discovery and of each token source, against a mock of Google's services.

use aws_lc_rs::encoding::{AsDer as _, Pkcs8V1Der};
use aws_lc_rs::rsa::{KeyPair, KeySize};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use testkit::mock_http::{MockServer, http_200_response};

use super::*;
use crate::refresh::Kind;
use crate::refresh::tests::{discover_and_format_targets, json_response};

const FIRST_PAGE: &str = r#"{"items": [{
    "id": "8221184387", "name": "a", "status": "RUNNING", "zone": "https://g/zones/z", "machineType": "https://g/e2",
    "tags": {"items": ["x", "y"]}, "labels": {"team-a": "t"},
    "metadata": {"items": [{"key": "startup-script", "value": "s"}, {"key": "empty"}]},
    "networkInterfaces": [
        {"name": "nic0", "network": "n", "subnetwork": "s", "networkIP": "10.0.0.1",
         "accessConfigs": [{"type": "ONE_TO_ONE_NAT", "natIP": "192.0.2.1"}]},
        {"name": "nic1", "networkIP": "10.1.0.1"}
    ]
}, {"id": "1", "name": "without"}], "nextPageToken": "2"}"#;
const SECOND_PAGE: &str =
    r#"{"items": [{"id": "2", "name": "b", "networkInterfaces": [{"networkIP": "10.0.0.2"}]}]}"#;

async fn start_mock_google() -> MockServer {
    MockServer::start(|request| {
        let path = request.uri.split('?').next().unwrap_or_default();
        let body = match path {
            "/compute/v1/projects/p/zones/z/instances" if request.uri.contains("pageToken=2") => {
                SECOND_PAGE
            }
            "/compute/v1/projects/p/zones/z/instances" => FIRST_PAGE,
            "/computeMetadata/v1/instance/service-accounts/default/token" => {
                r#"{"access_token": "of-machine", "expires_in": 3599}"#
            }
            "/token" => r#"{"access_token": "of-file", "expires_in": 3599}"#,
            _ => "{}",
        };
        http_200_response("application/json", body)
    })
    .await
}

fn gce_config(server: &MockServer, variables: &[(&str, &str)]) -> Gce {
    let host = server.host_and_port();
    let look_up = |name: &str| match name {
        "GCE_METADATA_HOST" => Some(host.clone()),
        _ => variables
            .iter()
            .find(|(key, _)| *key == name)
            .map(|(_, value)| (*value).to_owned()),
    };
    Gce {
        server: server.url(""),
        ..Gce::new("p".into(), "z".into(), &look_up)
    }
}

#[tokio::test]
async fn gce_instances_are_discovered_across_result_pages() {
    let server = start_mock_google().await;
    let variables = [("HOME", "/nonexistent")];
    let gce = Gce {
        filter: "name = a".into(),
        ..gce_config(&server, &variables)
    };

    assert_eq!(
        discover_and_format_targets(Kind::Gce(gce))
            .await
            .replace("gce_", ""),
        "10.0.0.1:80 instance_id=8221184387 instance_name=a instance_status=RUNNING interface_ipv4_nic0=10.0.0.1 \
         interface_ipv4_nic1=10.1.0.1 label_team_a=t machine_type=https://g/e2 metadata_startup_script=s network=n \
         private_ip=10.0.0.1 project=p public_ip=192.0.2.1 subnetwork=s tags=,x,y, zone=https://g/zones/z\n\
         10.0.0.2:80 instance_id=2 instance_name=b interface_ipv4_=10.0.0.2 private_ip=10.0.0.2 project=p\n"
    );

    let requests = server.take_requests();
    assert_eq!(requests[0].header("metadata-flavor"), "Google");
    assert_eq!(requests[1].header("authorization"), "Bearer of-machine");
    assert!(
        requests[1].uri.ends_with("?filter=name%20%3D%20a"),
        "{}",
        requests[1].uri
    );
}

#[tokio::test]
async fn gce_discovery_reads_google_credentials_from_a_file() {
    let server = start_mock_google().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("key.json");
    let discover_with = async |file: &str| {
        std::fs::write(&path, file.replace("SERVER", &server.url("/token"))).unwrap();
        let variables = [("GOOGLE_APPLICATION_CREDENTIALS", path.to_str().unwrap())];
        let found = discover_and_format_targets(Kind::Gce(gce_config(&server, &variables))).await;
        (
            found,
            server
                .take_requests()
                .into_iter()
                .map(|request| String::from_utf8_lossy(&request.body).into_owned())
                .next(),
        )
    };

    let user = r#"{"type": "authorized_user", "client_id": "c", "client_secret": "d", "refresh_token": "e", "token_uri": "SERVER"}"#;
    let (machines, form) = discover_with(user).await;
    assert_eq!(machines.lines().count(), 2);
    assert_eq!(
        form.unwrap(),
        "grant_type=refresh_token&client_id=c&client_secret=d&refresh_token=e"
    );

    let pair = KeyPair::generate(KeySize::Rsa2048).unwrap();
    let der: Pkcs8V1Der<'_> = pair.as_der().unwrap();
    let key = format!(
        "-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n",
        STANDARD.encode(der.as_ref())
    );
    let key = serde_json::json!(key);
    let account = format!(
        r#"{{"type": "service_account", "client_email": "a@b", "private_key": {key}, "token_uri": "SERVER"}}"#
    );
    let (machines, form) = discover_with(&account).await;
    assert!(machines.lines().count() == 2, "{machines}");
    assert!(form.unwrap().starts_with(
        "grant_type=urn%3Aietf%3Aparams%3Aoauth%3Agrant-type%3Ajwt-bearer&assertion=ey"
    ));

    let (error, _) = discover_with(r#"{"type": "other"}"#).await;
    assert!(
        error.contains("key.json: credentials of type \"other\" are not supported"),
        "{error}"
    );
    let (error, _) = discover_with("CANARY").await;
    assert!(
        error.contains("invalid JSON") && !error.contains("CANARY"),
        "{error}"
    );
}

#[test]
fn gce_discovery_defaults_to_the_google_compute_api_url() {
    assert_eq!(
        Gce::new("p".into(), "z".into(), &|_| None).server,
        "https://compute.googleapis.com"
    );
}

#[tokio::test]
async fn token_request_is_retried_and_a_rejected_token_is_replaced() {
    let count = std::sync::atomic::AtomicU32::new(0);
    let server = MockServer::start(move |request| {
        if request.path().ends_with("/token") {
            return match count.fetch_add(1, std::sync::atomic::Ordering::SeqCst) {
                0 => json_response(503, ""),
                number => json_response(
                    200,
                    format!(r#"{{"access_token": "t{number}", "expires_in": 3599}}"#),
                ),
            };
        }
        match request.header("authorization") {
            "Bearer t2" => json_response(200, SECOND_PAGE),
            _ => json_response(401, ""),
        }
    })
    .await;
    let gce = gce_config(&server, &[("HOME", "/nonexistent")]);
    let found = discover_and_format_targets(Kind::Gce(gce)).await;
    assert!(found.starts_with("10.0.0.2:80 "), "{found}");
}
