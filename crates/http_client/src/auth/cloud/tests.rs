//! Tests of requests with cloud credentials against a loopback mock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use testkit::mock_http::{MockServer, prometheus_text_format_response, redirect_response};

use super::*;
use crate::auth::aws::Account;
use crate::auth::mock::{Mock, http_response_with_status, signing_key_id};
use crate::auth::{azure, google};
use crate::request_client::{CallError, OutboundRequest, RequestClient};

fn client_with_cloud_auth_provider(mock: &Mock, provider: Provider) -> RequestClient {
    let http = HttpConfig {
        auth: provider.into_cloud_auth_with_env_proxy(&|_| None),
        ..HttpConfig::default()
    };
    RequestClient::new(&http, "test", mock.clock.clone())
}

fn aws_provider_with_role(mock: &Mock) -> Provider {
    let environment = mock.mock_env_var_lookup(
        "AWS_REGION=r AWS_ACCESS_KEY=USER AWS_SECRET_KEY=s AWS_ENDPOINT_URL_SNS=$URL",
    );
    let account = Account {
        role_arn: "role".into(),
        ..Account::new(&environment)
    };
    Provider::Aws(Sigv4 {
        account,
        service: "sns".into(),
        fips_sts: None,
    })
}

/// Posts to `url`, and returns the secrets that were sent.
async fn send_test_post_request(
    client: &RequestClient,
    url: String,
) -> Result<Vec<Secret>, CallError> {
    let request = OutboundRequest {
        method: http::Method::POST,
        url: &Secret::new(url),
        headers: Vec::new(),
        body: "samples".into(),
        response_limit: 0,
        timeout: Duration::from_secs(60),
    };
    client
        .send_request_ignoring_body_errors(request)
        .await
        .map(|(_, secrets)| secrets)
}

#[tokio::test]
async fn sigv4_request_is_not_sent_until_the_aws_role_is_assumed() {
    let is_down = Arc::new(AtomicBool::new(true));
    let down = Arc::clone(&is_down);
    let mock = Mock::start_with_overrides(move |_| {
        down.load(Ordering::SeqCst)
            .then(|| http_response_with_status(403, "AccessDenied"))
    })
    .await;
    let client = client_with_cloud_auth_provider(&mock, aws_provider_with_role(&mock));
    let url = mock.server.url("//write/");

    let error = send_test_post_request(&client, url.clone())
        .await
        .unwrap_err();
    assert!(
        !error.sent
            && error
                .reason
                .contains("sigv4: failed to get credentials: failed to assume role role"),
        "{error}"
    );

    is_down.store(false, Ordering::SeqCst);
    for seconds in [1, 3000, 300] {
        mock.clock.advance(Duration::from_secs(seconds));
        assert_eq!(
            send_test_post_request(&client, url.clone()).await.unwrap(),
            [Secret::new("session-token")]
        );
    }

    let requests = mock.server.take_requests();
    let shown: Vec<String> = requests
        .iter()
        .map(|sent| format!("{} {}", sent.uri, signing_key_id(sent)))
        .collect();
    let sts = "/sts/ USER";
    let write = "/write USER>role";
    assert_eq!(shown, [sts, sts, write, write, sts, write]);
    assert!(
        requests[2]
            .header("authorization")
            .contains("/r/sns/aws4_request, SignedHeaders=host;x-amz-date;x-amz-sec")
    );
    assert_eq!(
        client.aws_endpoint().await.unwrap().expose(),
        mock.server.url("")
    );
}

#[tokio::test]
async fn redirect_to_another_host_gets_no_aws_credentials() {
    let other = MockServer::start_on_other_host(|_| prometheus_text_format_response("")).await;
    let location = other.url("/");
    let mock = Mock::start_with_overrides(move |request| {
        (request.uri == "/write").then(|| redirect_response(&location))
    })
    .await;
    send_test_post_request(
        &client_with_cloud_auth_provider(&mock, aws_provider_with_role(&mock)),
        mock.server.url("/write"),
    )
    .await
    .unwrap();
    let request = &other.take_requests()[0];
    assert_eq!(
        (
            request.header("authorization"),
            request.header("x-amz-security-token")
        ),
        ("", "")
    );
}

#[tokio::test]
async fn google_and_azure_tokens_are_sent_as_bearer_tokens_and_cached() {
    let mock = Mock::start().await;
    let look_up = mock.mock_env_var_lookup("GOOGLE_CLOUD_QUOTA_PROJECT=project");
    let google = GoogleIam {
        credentials_file: None,
        scope: "s",
        environment: google::read_google_sdk_environment(&look_up),
    };
    let azure = azure_managed_identity(&mock);

    for (provider, token, project) in [
        (
            Provider::Google(google),
            "Bearer /computeMetadata/",
            "project",
        ),
        (Provider::Azure(azure), "Bearer /metadata/", ""),
    ] {
        let client = client_with_cloud_auth_provider(&mock, provider);
        for _ in 0..2 {
            send_test_post_request(&client, mock.server.url("/write"))
                .await
                .unwrap();
        }
        let [_, _, second] = &mock.server.take_requests()[..] else {
            panic!("expected one token request")
        };
        assert!(second.header("authorization").starts_with(token));
        assert_eq!(second.header("x-goog-user-project"), project);
    }
}

fn azure_managed_identity(mock: &Mock) -> AzureAd {
    AzureAd {
        login: mock.server.url(""),
        scope: "s".into(),
        tenant_id: String::new(),
        client_id: String::new(),
        credential: azure::Credential::ManagedIdentity,
        environment: azure::read_azure_environment_variables(&mock.mock_env_var_lookup("")),
    }
}

/// Starts a mock that responds to its first requests with the `script`; 200 is its usual response.
async fn start_scripted_mock(script: &[(u16, &'static str)]) -> Mock {
    let (script, count) = (script.to_vec(), AtomicU32::new(0));
    Mock::start_with_overrides(move |_| {
        let (status, body) = *script.get(count.fetch_add(1, Ordering::SeqCst) as usize)?;
        (status != 200).then(|| http_response_with_status(status, body))
    })
    .await
}

/// Returns the requests of a mock: `w` for a write, and `t` for a request for credentials.
fn take_request_kinds(mock: &Mock) -> String {
    let requests = mock.server.take_requests();
    let kinds = requests.iter().map(|request| request.uri == "/write");
    kinds
        .map(|is_write| if is_write { 'w' } else { 't' })
        .collect()
}

#[tokio::test]
async fn a_rejected_token_is_renewed_once_and_the_request_is_repeated() {
    const OK: (u16, &str) = (200, "");
    let oauth2: fn(&Mock) -> Auth = |mock| {
        Auth::OAuth2(Box::new(crate::auth::oauth2::tests::test_oauth2_settings(
            mock,
        )))
    };
    let azure: fn(&Mock) -> Auth = |mock| {
        Provider::Azure(azure_managed_identity(mock)).into_cloud_auth_with_env_proxy(&|_| None)
    };
    let aws: fn(&Mock) -> Auth =
        |mock| aws_provider_with_role(mock).into_cloud_auth_with_env_proxy(&|_| None);
    let expired = (403, "<Error><Code>ExpiredToken</Code></Error>");

    for (auth, script, requests, status) in [
        (oauth2, &[OK, (401, "")][..], "twtw", Some(200)),
        (azure, &[OK, (401, "")], "twtw", Some(200)),
        (aws, &[OK, expired], "twtw", Some(200)),
        (
            aws,
            &[OK, (403, "<Code>AccessDenied</Code>")],
            "tw",
            Some(403),
        ),
        (azure, &[OK, (401, ""), OK, (401, "")], "twtw", Some(401)),
        // Without a response, remote write keeps its samples and retries.
        (azure, &[OK, (401, ""), (400, "")], "twt", None),
        (|_| Auth::None, &[(401, "")], "w", Some(401)),
    ] {
        let mock = start_scripted_mock(script).await;
        let http = HttpConfig {
            auth: auth(&mock),
            ..HttpConfig::default()
        };
        let client = RequestClient::new(&http, "test", mock.clock.clone());
        let request = OutboundRequest {
            method: http::Method::POST,
            url: &Secret::new(mock.server.url("/write")),
            headers: Vec::new(),
            body: "samples".into(),
            response_limit: 100,
            timeout: Duration::from_secs(60),
        };
        let response = client.send_request(request).await;
        assert_eq!(
            response.ok().map(|response| response.status),
            status,
            "{script:?}"
        );
        assert_eq!(take_request_kinds(&mock), requests, "{script:?}");
    }
}

#[tokio::test]
async fn discovery_retries_tokens_and_requests_unless_the_service_rejects_them() {
    const OK: (u16, &str) = (200, "");
    for (script, requests, is_ok) in [
        (
            &[(410, ""), OK, (400, "<Code>Throttling</Code>")][..],
            "ttww",
            true,
        ),
        (&[OK, (401, ""), (503, "")], "twttw", true),
        (&[(400, "identity not found")], "t", false),
        (&[(401, "")], "t", false),
        (&[OK, (403, "")], "tw", false),
    ] {
        let mock = start_scripted_mock(script).await;
        let (api, identity) = (
            mock.api_client().with_retries(),
            azure_managed_identity(&mock),
        );
        let response = api.send_authorized(|| async {
            let token = identity.access_token(&api).await?;
            crate::api::Request::get(mock.server.url("/write"))
                .with_header("authorization", token.expose())
        });
        assert_eq!(response.await.is_ok(), is_ok, "{script:?}");
        assert_eq!(take_request_kinds(&mock), requests, "{script:?}");
    }
}

#[test]
fn a_token_that_azure_has_cached_expires_at_expires_on() {
    let response =
        serde_json::json!({"access_token": "t", "expires_in": "86400", "expires_on": "106"});
    let (_, lifetime) = crate::auth::token::read_access_token(&response, 100_000).unwrap();
    assert_eq!(lifetime, Duration::from_secs(6));
}
