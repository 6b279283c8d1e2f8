//! Tests of Azure discovery and of each token source, against a mock of the Azure services.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http_client::test_server::{Server, answer};
use parking_lot::Mutex;

use super::*;
use crate::refresh::Kind;
use crate::refresh::tests::found;

const VM: &str = "/subscriptions/s/resourceGroups/g/providers/Microsoft.Compute";
const NIC: &str = "/subscriptions/s/resourceGroups/g/providers/Microsoft.Network/networkInterfaces";

fn machine(name: &str, interface: &str) -> String {
    format!(
        r#"{{"id": "{VM}/virtualMachines/{name}", "name": "{name}", "location": "west", "tags": {{"team-a": "t"}},
            "properties": {{"hardwareProfile": {{"vmSize": "B1"}}, "osProfile": {{"computerName": "c"}},
                "storageProfile": {{"osDisk": {{"osType": "Linux"}}}},
                "networkProfile": {{"networkInterfaces": [{{"id": "{interface}"}}]}}}}}}"#
    )
}

/// With `is_throttled`, the first request for a network interface gets a 429.
async fn server(is_throttled: bool) -> Server {
    let is_throttled = AtomicBool::new(is_throttled);
    let own: Arc<Mutex<String>> = Arc::default();
    let url = Arc::clone(&own);
    let server = Server::start(move |asked| {
        let (path, query) = asked.uri.split_once('?').unwrap_or((&asked.uri, ""));
        if path.starts_with(NIC) && is_throttled.swap(false, Ordering::SeqCst) {
            let mut throttled = answer("application/json", "");
            *throttled.status_mut() = http::StatusCode::TOO_MANY_REQUESTS;
            return throttled;
        }
        let all = "/subscriptions/s/providers/Microsoft.Compute";
        let nic = |primary: &str, private: &str| {
            format!(
                r#"{{"properties": {{{primary}"ipConfigurations": [{{"properties": {{"privateIPAddress": "{private}",
                    "publicIPAddress": {{"properties": {{"ipAddress": "192.0.2.1"}}}}}}}}]}}}}"#
            )
        };
        let body = if path == format!("{all}/virtualMachines") && !query.contains("page=2") {
            // The same server, spelled differently.
            let next = format!("{}{all}/virtualMachines?page=2", url.lock().to_uppercase());
            format!(r#"{{"value": [{}], "nextLink": "{next}"}}"#, machine("a", &format!("{NIC}/a")))
        } else if path == format!("{all}/virtualMachines") {
            let (gone, stopped) = (machine("gone", &format!("{NIC}/gone")), machine("stopped", &format!("{NIC}/stopped")));
            format!(r#"{{"value": [{gone}, {stopped}]}}"#)
        } else if path == format!("{all}/virtualMachineScaleSets") {
            format!(r#"{{"value": [{{"id": "{VM}/virtualMachineScaleSets/set", "name": "set"}}]}}"#)
        } else if path == format!("{VM}/virtualMachineScaleSets/set/virtualMachines") {
            format!(r#"{{"value": [{}]}}"#, machine("set_0", &format!("{NIC}/b")))
        } else if path == format!("{NIC}/a") {
            nic(r#""primary": true, "#, "10.0.0.1")
        } else if path == format!("{NIC}/b") {
            nic(r#""primary": true, "#, "10.0.0.2")
        } else if path == format!("{NIC}/stopped") {
            nic("", "10.0.0.3")
        } else if path.ends_with("token") {
            r#"{"access_token": "tok", "expires_in": "3599"}"#.to_owned()
        } else {
            let mut missing = answer("application/json", "");
            *missing.status_mut() = http::StatusCode::NOT_FOUND;
            return missing;
        };
        answer("application/json", body)
    })
    .await;
    *own.lock() = server.url("");
    server
}

fn azure(server: &Server, method: Method, variables: &[(&str, &str)]) -> Azure {
    let host = server.url("");
    let look_up = |name: &str| match name {
        "AZURE_POD_IDENTITY_AUTHORITY_HOST" => Some(host.clone()),
        _ => variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned()),
    };
    Azure {
        cloud: Cloud { manager: server.url(""), login: server.url("") },
        subscription_id: "s".into(),
        tenant_id: "dir".into(),
        client_id: "me".into(),
        client_secret: Secret::new("hush"),
        method,
        resource_group: String::new(),
        port: 80,
        environment: http_client::auth::azure::environment(&look_up),
    }
}

#[tokio::test]
async fn machines_are_found_page_by_page_despite_throttling() {
    let server = server(true).await;
    let line = |name: &str, ip: &str, set: &str| {
        format!(
            "{ip}:80 machine_computer_name=c machine_id={VM}/virtualMachines/{name} machine_location=west \
             machine_name={name} machine_os_type=Linux machine_private_ip={ip} machine_public_ip=192.0.2.1 \
             machine_resource_group=g{set} machine_size=B1 machine_tag_team_a=t subscription_id=s tenant_id=dir\n"
        )
    };
    let got = found(Kind::Azure(azure(&server, Method::OAuth, &[]))).await.replace("azure_", "");
    assert_eq!(got, line("a", "10.0.0.1", "") + &line("set_0", "10.0.0.2", " machine_scale_set=set"));
    assert_eq!(server.take()[1].header("authorization"), "Bearer tok");
}

#[tokio::test]
async fn each_way_to_a_token_is_taken() {
    let server = server(false).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    std::fs::write(&file, "jwt\n").unwrap();
    let ask = async |method, variables: &[(&str, &str)]| {
        let found = found(Kind::Azure(azure(&server, method, variables))).await;
        assert_eq!(found.lines().count(), 2, "{found}");
        let first = server.take().swap_remove(0);
        format!("{} {}", first.uri, String::from_utf8_lossy(&first.body))
    };
    let scope = escape(&format!("{}/.default", server.url("")));
    let by_secret = format!(
        "/dir/oauth2/v2.0/token grant_type=client_credentials&client_id=me&scope={scope}&client_secret="
    );
    assert_eq!(ask(Method::OAuth, &[]).await, format!("{by_secret}hush"));
    assert_eq!(ask(Method::Sdk, &[("AZURE_CLIENT_SECRET", "env")]).await, format!("{by_secret}env"));
    let by_cluster = [("AZURE_FEDERATED_TOKEN_FILE", file.to_str().unwrap())];
    assert!(ask(Method::WorkloadIdentity, &by_cluster).await.ends_with("client_assertion=jwt"));
    assert!(ask(Method::Sdk, &by_cluster).await.ends_with("client_assertion=jwt"));
    assert!(
        ask(Method::ManagedIdentity, &[]).await.starts_with("/metadata/identity/oauth2/token?api-version=")
    );
    let hosted = server.url("/hosted/token");
    let by_host = [("IDENTITY_ENDPOINT", hosted.as_str()), ("IDENTITY_HEADER", "h")];
    assert!(ask(Method::Sdk, &by_host).await.starts_with("/hosted/token?api-version=2019-08-01"));
}

#[test]
fn clouds_have_their_servers() {
    assert_eq!(Cloud::named("AzurePublicCloud").unwrap().manager, "https://management.azure.com");
    assert!(Cloud::named("AzureChinaCloud").unwrap().login.ends_with(".cn"));
    assert_eq!(Cloud::named("other"), None);
}
