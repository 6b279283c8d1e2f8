//! Tests of the credentials and retries of Google Cloud Storage and Azure, against mocks on loopback.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use testkit::mock_http::{MockServer, http_response};

use super::*;
use crate::{Destination, Rejection};

/// Starts a server that responds with the statuses of `script`, and then with success. Its tokens
/// are named after the position of their request.
async fn start_scripted_server(script: &'static [u16]) -> MockServer {
    let requests = AtomicUsize::new(0);
    MockServer::start(move |_| {
        let position = requests.fetch_add(1, Ordering::SeqCst);
        let token = format!(r#"{{"access_token": "t{position}", "expires_in": 3600}}"#);
        let status = script.get(position).copied().unwrap_or(200);
        http_response(status, &[("etag", "\"1\"")], token)
    })
    .await
}

/// Opens a bucket on `server`, which is also every token server and metadata service.
fn open(
    server: &MockServer,
    provider: CloudProvider,
    credentials: CloudCredentials,
) -> Arc<dyn Store> {
    let config = CloudConfig {
        provider,
        bucket: "b".into(),
        prefix: "/p q/".into(),
        account: "account".into(),
        endpoint: Some(server.url("")),
        credentials,
        environment: Environment::default(),
        max_retries: Some(2),
        http: HttpConfig::default(),
    };
    let environment = |name: &str| match name {
        "GCE_METADATA_HOST" => Some(server.host_and_port()),
        "AZURE_AUTHORITY_HOST" | "AZURE_POD_IDENTITY_AUTHORITY_HOST" => Some(server.url("")),
        _ => None,
    };
    let configured = Some(Destination::Cloud(Box::new(config)));
    let destination = Destination::from_url_config_and_env(None, configured, &environment);
    destination.unwrap().open().unwrap()
}

/// Returns the `Authorization` header of each request, or `token` if it requests one.
fn take_authorizations(server: &MockServer) -> Vec<String> {
    let requests = server.take_requests();
    Vec::from_iter(
        requests
            .iter()
            .map(|request| match request.path().ends_with("/token") {
                true => "token".to_owned(),
                false => request.header("authorization").to_owned(),
            }),
    )
}

#[tokio::test]
async fn a_failed_token_request_is_retried_and_a_rejected_token_is_renewed() {
    let application = CloudCredentials::Application {
        tenant: "tenant".into(),
        client: "client".into(),
        secret: Secret::new("secret"),
    };
    for (provider, credentials) in [
        (CloudProvider::Gcs, CloudCredentials::Default),
        (CloudProvider::Azure, CloudCredentials::Default),
        (CloudProvider::Azure, application),
    ] {
        let server = start_scripted_server(&[503, 200, 401]).await;
        let store = open(&server, provider, credentials);
        store.put("a", Bytes::new()).await.unwrap();
        store.delete("a").await.unwrap();
        assert_eq!(
            take_authorizations(&server),
            [
                "token",
                "token",
                "Bearer t1",
                "token",
                "Bearer t3",
                "Bearer t3"
            ]
        );
    }
}

#[tokio::test]
async fn a_rejection_by_the_token_server_or_of_a_new_token_is_final() {
    for (script, requests, expected) in [
        (&[400][..], 1, "failed to get credentials"),
        (&[200, 401, 200, 401], 4, "status 401"),
    ] {
        let server = start_scripted_server(script).await;
        let store = open(&server, CloudProvider::Gcs, CloudCredentials::Default);
        let error = store.get("a").await.unwrap_err();
        assert!(error.message.contains(expected), "{error}");
        assert_eq!(server.take_requests().len(), requests);
    }
}

#[tokio::test]
async fn a_rejection_is_known_by_its_code_and_not_by_words_in_the_message() {
    let archived = Rejection::Archived {
        code: "BlobArchived",
    };
    for (status, code, expected) in [
        (409, "BlobArchived", Some(archived)),
        (403, "AccessDenied", Some(Rejection::AccessDenied)),
        (400, "InvalidUri", None),
    ] {
        let body = format!("<Error><Code>{code}</Code><Message>AccessDenied</Message></Error>");
        let server = MockServer::start(move |_| http_response(status, &[], body.clone())).await;
        let signature = CloudCredentials::SharedAccessSignature(Secret::new("sv=1&sig=s"));
        let store = open(&server, CloudProvider::Azure, signature);
        let whole = store.get("BlobArchived").await.unwrap_err();
        let range = store.get_range("BlobArchived", 0..1).await.unwrap_err();
        assert_eq!([whole.rejection, range.rejection], [expected; 2]);
    }
}

#[tokio::test]
async fn an_azure_blob_is_deleted_by_a_request_of_its_own_which_is_retried() {
    let server = start_scripted_server(&[503, 202, 403]).await;
    let signature = CloudCredentials::SharedAccessSignature(Secret::new("sv=1&sig=s"));
    let store = open(&server, CloudProvider::Azure, signature);
    store.delete("d/a%").await.unwrap();
    let requests = server.take_requests();
    let lines = Vec::from_iter(
        requests
            .iter()
            .map(|it| format!("{} {}", it.method, it.uri)),
    );
    assert_eq!(lines, ["DELETE /b/p%20q/d/a%25?sv=1&sig=s"; 2]);
    assert_ne!(requests[0].header("x-ms-version"), "");
    assert_eq!(store.delete("a").await.unwrap_err().message, "status 403");
}

#[tokio::test]
async fn only_the_bucket_and_not_the_metadata_service_is_reached_through_the_proxy() {
    let (server, proxy) = (
        start_scripted_server(&[]).await,
        start_scripted_server(&[]).await,
    );
    let mut config = CloudConfig {
        provider: CloudProvider::Azure,
        bucket: "b".into(),
        prefix: String::new(),
        account: "account".into(),
        endpoint: Some("http://bucket.invalid".into()),
        credentials: CloudCredentials::ManagedIdentity("client".into()),
        environment: Environment::default(),
        max_retries: Some(0),
        http: HttpConfig::default(),
    };
    config.read_env_variables(&|name| match name {
        "AZURE_POD_IDENTITY_AUTHORITY_HOST" => Some(server.url("")),
        _ => None,
    });
    // Unlike the proxy of the environment, this one also applies to loopback addresses.
    config.http.proxy = Some(ProxyConfig {
        http: Some(Secret::new(proxy.url(""))),
        https: None,
        no_proxy: String::new(),
        of_environment: false,
        connect_headers: Default::default(),
    });
    config.open().unwrap().delete("a").await.unwrap();
    assert_eq!(take_authorizations(&server), ["token"]);
    assert_eq!(take_authorizations(&proxy), ["Bearer t0"]);
}
