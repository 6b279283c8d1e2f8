//! Tests of Azure discovery and of each token source, against a mock of the Azure services.

use std::sync::Arc;

use parking_lot::Mutex;
use testkit::mock_http::{MockServer, http_200_response, http_response};

use super::*;
use crate::refresh::tests::{
    Fault, assert_failed_lookup_keeps_targets, discover_and_format_targets,
};
use crate::refresh::{Kind, RefreshedSource};

const COMPUTE_PATH: &str = "/subscriptions/s/resourceGroups/g/providers/Microsoft.Compute";
const NIC_PATH: &str =
    "/subscriptions/s/resourceGroups/g/providers/Microsoft.Network/networkInterfaces";

fn azure_virtual_machine_json(name: &str, interface: &str) -> String {
    format!(
        r#"{{"id": "{COMPUTE_PATH}/virtualMachines/{name}", "name": "{name}", "location": "west", "tags": {{"team-a": "t"}},
            "properties": {{"hardwareProfile": {{"vmSize": "B1"}}, "osProfile": {{"computerName": "c"}},
                "storageProfile": {{"osDisk": {{"osType": "Linux"}}}},
                "networkProfile": {{"networkInterfaces": [{{"id": "{interface}"}}]}}}}}}"#
    )
}

/// Starts a mock of the Azure APIs. With `first_status`, the first request for the network
/// interface `a` fails with it.
async fn start_mock_azure(first_status: Option<u16>, fault: Fault) -> MockServer {
    let first_status = Mutex::new(first_status);
    let base_url: Arc<Mutex<String>> = Arc::default();
    let url = Arc::clone(&base_url);

    let server = MockServer::start(move |request| {
        let (path, query) = request.uri.split_once('?').unwrap_or((&request.uri, ""));
        if let Some(status) = first_status.lock().take_if(|_| path == format!("{NIC_PATH}/a")) {
            return http_response(status, &[], "");
        }
        if let Some(response) = fault.response_to(request) {
            return response;
        }

        let subscription = "/subscriptions/s/providers/Microsoft.Compute";
        let nic = |primary: &str, private: &str| {
            format!(
                r#"{{"properties": {{{primary}"ipConfigurations": [{{"properties": {{"privateIPAddress": "{private}",
                    "publicIPAddress": {{"properties": {{"ipAddress": "192.0.2.1"}}}}}}}}]}}}}"#
            )
        };

        let body = if path == format!("{subscription}/virtualMachines") && !query.contains("page=2") {
            // The next-page link names the same server in upper case, which must count as the same
            // origin.
            let next = format!("{}{subscription}/virtualMachines?page=2", url.lock().to_uppercase());
            format!(r#"{{"value": [{}], "nextLink": "{next}"}}"#, azure_virtual_machine_json("a", &format!("{NIC_PATH}/a")))
        } else if path == format!("{subscription}/virtualMachines") {
            let gone = azure_virtual_machine_json("gone", &format!("{NIC_PATH}/gone"));
            let stopped = azure_virtual_machine_json("stopped", &format!("{NIC_PATH}/stopped"));
            format!(r#"{{"value": [{gone}, {stopped}]}}"#)
        } else if path == format!("{subscription}/virtualMachineScaleSets") {
            format!(r#"{{"value": [{{"id": "{COMPUTE_PATH}/virtualMachineScaleSets/set", "name": "set"}}]}}"#)
        } else if path == format!("{COMPUTE_PATH}/virtualMachineScaleSets/set/virtualMachines") {
            format!(r#"{{"value": [{}]}}"#, azure_virtual_machine_json("set_0", &format!("{NIC_PATH}/b")))
        } else if path == format!("{NIC_PATH}/a") {
            nic(r#""primary": true, "#, "10.0.0.1")
        } else if path == format!("{NIC_PATH}/b") {
            nic(r#""primary": true, "#, "10.0.0.2")
        } else if path == format!("{NIC_PATH}/stopped") {
            nic("", "10.0.0.3")
        } else if path.ends_with("token") {
            r#"{"access_token": "tok", "expires_in": "3599"}"#.to_owned()
        } else {
            let mut missing = http_200_response("application/json", "");
            *missing.status_mut() = http::StatusCode::NOT_FOUND;
            return missing;
        };
        http_200_response("application/json", body)
    })
    .await;

    *base_url.lock() = server.url("");
    server
}

fn azure_config(server: &MockServer, method: Method, variables: &[(&str, &str)]) -> Azure {
    let host = server.url("");
    let look_up = |name: &str| match name {
        "AZURE_POD_IDENTITY_AUTHORITY_HOST" => Some(host.clone()),
        _ => variables
            .iter()
            .find(|(key, _)| *key == name)
            .map(|(_, value)| (*value).to_owned()),
    };
    Azure {
        cloud: Cloud {
            manager: server.url(""),
            login: server.url(""),
        },
        subscription_id: "s".into(),
        tenant_id: "dir".into(),
        client_id: "me".into(),
        client_secret: Secret::new("hush"),
        method,
        resource_group: String::new(),
        port: 80,
        environment: http_client::auth::azure::read_azure_environment_variables(&look_up),
    }
}

#[tokio::test]
async fn machines_are_discovered_across_pages_despite_throttling() {
    let server = start_mock_azure(Some(429), Fault::default()).await;
    let line = |name: &str, ip: &str, set: &str| {
        format!(
            "{ip}:80 machine_computer_name=c machine_id={COMPUTE_PATH}/virtualMachines/{name} machine_location=west \
             machine_name={name} machine_os_type=Linux machine_private_ip={ip} machine_public_ip=192.0.2.1 \
             machine_resource_group=g{set} machine_size=B1 machine_tag_team_a=t subscription_id=s tenant_id=dir\n"
        )
    };
    let got = discover_and_format_targets(Kind::Azure(azure_config(&server, Method::OAuth, &[])))
        .await
        .replace("azure_", "");
    assert_eq!(
        got,
        line("a", "10.0.0.1", "") + &line("set_0", "10.0.0.2", " machine_scale_set=set")
    );
    assert_eq!(
        server.take_requests()[1].header("authorization"),
        "Bearer tok"
    );
}

fn count_requests(server: &MockServer, text: &str) -> usize {
    let requests = server.take_requests();
    requests
        .iter()
        .filter(|request| request.uri.contains(text))
        .count()
}

#[tokio::test]
async fn rejected_token_is_replaced_within_the_refresh() {
    let server = start_mock_azure(Some(401), Fault::default()).await;
    let found =
        discover_and_format_targets(Kind::Azure(azure_config(&server, Method::OAuth, &[]))).await;
    assert!(found.starts_with("10.0.0.1:80"), "{found}");
    assert_eq!(count_requests(&server, "/token"), 2);
}

#[tokio::test]
async fn addresses_are_reused_for_some_refreshes_and_kept_if_they_cannot_be_renewed() {
    let fault = Fault::default();
    let server = start_mock_azure(None, fault.clone()).await;
    let source = RefreshedSource::for_tests(Kind::Azure(azure_config(&server, Method::OAuth, &[])));
    let targets = source.refresh_and_format().await;
    server.take_requests();

    fault.start("networkInterfaces/a?", 403);
    for _ in 0..REUSES.start {
        assert_eq!(source.refresh_and_format().await, targets);
        assert_eq!(
            count_requests(&server, "networkInterfaces/"),
            2,
            "those of the VMs without an address"
        );
    }
    for _ in REUSES {
        source.refresh_and_format().await;
    }
    let found = source.refresh_and_format().await;
    let (failure, kept) = found.split_once('\n').unwrap();
    assert!(failure.contains("403"), "{found}");
    assert_eq!(kept, targets);
}

#[tokio::test]
async fn addresses_of_a_changed_machine_are_not_reused() {
    let server = start_mock_azure(None, Fault::default()).await;
    let azure = azure_config(&server, Method::OAuth, &[]);
    let context = crate::context::test_connection_context();
    let api = Api::new(
        &http_client::HttpConfig::default(),
        &context,
        std::time::Duration::from_secs(60),
    );
    let mut last = None;
    for (interface, address) in [("a", "10.0.0.1"), ("b", "10.0.0.2")] {
        let json = azure_virtual_machine_json("vm", &format!("{NIC_PATH}/{interface}"));
        let machine = Machine {
            value: serde_json::from_str(&json).unwrap(),
            scale_set: String::new(),
        };
        let network = azure
            .fetch_or_reuse_network(&api, &machine, last)
            .await
            .unwrap();
        assert_eq!(network.addresses.as_ref().unwrap().private, address);
        last = Some(network);
    }
}

#[tokio::test]
async fn failing_scale_set_keeps_its_machines() {
    let fault = Fault::default();
    let server = start_mock_azure(None, fault.clone()).await;
    for request in ["/virtualMachineScaleSets?", "/set/virtualMachines?"] {
        let kind = Kind::Azure(azure_config(&server, Method::OAuth, &[]));
        assert_failed_lookup_keeps_targets(kind, &fault, request).await;
    }
}

#[tokio::test]
async fn each_azure_authentication_method_obtains_a_token() {
    let server = start_mock_azure(None, Fault::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    std::fs::write(&file, "jwt\n").unwrap();

    let token_request = async |method, variables: &[(&str, &str)]| {
        let found =
            discover_and_format_targets(Kind::Azure(azure_config(&server, method, variables)))
                .await;
        assert_eq!(found.lines().count(), 2, "{found}");
        let first = server.take_requests().swap_remove(0);
        format!("{} {}", first.uri, String::from_utf8_lossy(&first.body))
    };

    let scope = percent_encode(&format!("{}/.default", server.url("")));
    let by_secret = format!(
        "/dir/oauth2/v2.0/token grant_type=client_credentials&client_id=me&scope={scope}&client_secret="
    );
    assert_eq!(
        token_request(Method::OAuth, &[]).await,
        format!("{by_secret}hush")
    );
    assert_eq!(
        token_request(Method::Sdk, &[("AZURE_CLIENT_SECRET", "env")]).await,
        format!("{by_secret}env")
    );

    let federated_env = [("AZURE_FEDERATED_TOKEN_FILE", file.to_str().unwrap())];
    assert!(
        token_request(Method::WorkloadIdentity, &federated_env)
            .await
            .ends_with("client_assertion=jwt")
    );
    assert!(
        token_request(Method::Sdk, &federated_env)
            .await
            .ends_with("client_assertion=jwt")
    );
    assert!(
        token_request(Method::ManagedIdentity, &[])
            .await
            .starts_with("/metadata/identity/oauth2/token?api-version=")
    );

    let hosted = server.url("/hosted/token");
    let hosted_env = [
        ("IDENTITY_ENDPOINT", hosted.as_str()),
        ("IDENTITY_HEADER", "h"),
    ];
    assert!(
        token_request(Method::Sdk, &hosted_env)
            .await
            .starts_with("/hosted/token?api-version=2019-08-01")
    );
}

#[test]
fn cloud_names_map_to_endpoints() {
    assert_eq!(
        Cloud::from_name("AzurePublicCloud").unwrap().manager,
        "https://management.azure.com"
    );
    assert!(
        Cloud::from_name("AzureChinaCloud")
            .unwrap()
            .login
            .ends_with(".cn")
    );
    assert_eq!(Cloud::from_name("other"), None);
}
