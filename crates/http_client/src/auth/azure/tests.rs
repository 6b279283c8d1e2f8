//! Tests of each Azure credential against a loopback mock.

use std::sync::OnceLock;

use testkit::mock_http::RecordedRequest;

use super::*;
use crate::api::Request;
use crate::auth::mock::{
    Mock, encode_pem, http_response_with_status, parse_urlencoded_form_body, test_private_key_pem,
    test_public_key, verify_jwt,
};

const IDS: &str = "AZURE_TENANT_ID=tenant AZURE_CLIENT_ID=client";
const RESOURCE: &str = "resource=api%3A%2F%2Fmonitor%2F";

async fn fetch_azure_token_and_capture_request(
    mock: &Mock,
    credential: Credential,
    variables: &str,
) -> Result<RecordedRequest, String> {
    let azure = AzureAd {
        login: mock.server.url(""),
        scope: "api://monitor//.default".into(),
        tenant_id: String::new(),
        client_id: String::new(),
        credential,
        environment: read_azure_environment_variables(&mock.mock_env_var_lookup(variables)),
    };
    let token = azure
        .access_token(&mock.api_client())
        .await
        .map_err(|error| error.to_string())?;
    let request = mock.server.take_requests().pop().unwrap();
    assert!(request.uri.starts_with(token.expose()));
    Ok(request)
}

#[tokio::test]
async fn default_azure_credential_is_selected_by_environment_variables() {
    let mock = Mock::start().await;
    mock.write_file("token", "jwt\n");
    let mut variables = IDS.to_owned();
    let managed = fetch_azure_token_and_capture_request(&mock, Credential::Sdk, &variables)
        .await
        .unwrap();
    assert!(
        managed
            .uri
            .ends_with(&format!("{RESOURCE}&client_id=client")),
        "{}",
        managed.uri
    );

    for (added, grant, field, value) in [
        (
            "AZURE_FEDERATED_TOKEN_FILE=$DIR/token",
            "client_credentials",
            "client_assertion",
            "jwt",
        ),
        (
            "AZURE_USERNAME=u AZURE_PASSWORD=p",
            "password",
            "password",
            "p",
        ),
        (
            "AZURE_CLIENT_SECRET=s",
            "client_credentials",
            "client_secret",
            "s",
        ),
        (
            "AZURE_TOKEN_CREDENTIALS=workloadIdentityCredential",
            "client_credentials",
            "client_assertion",
            "jwt",
        ),
    ] {
        variables = format!("{variables} {added}");
        let sent = fetch_azure_token_and_capture_request(&mock, Credential::Sdk, &variables)
            .await
            .unwrap();
        assert_eq!(sent.uri, "/tenant/oauth2/v2.0/token");
        let form = parse_urlencoded_form_body(&sent);
        let fields = ["grant_type", "client_id", "scope", field].map(|name| &*form[name]);
        assert_eq!(fields, [grant, "client", "api://monitor//.default", value]);
    }

    let fetch =
        |variables| fetch_azure_token_and_capture_request(&mock, Credential::Sdk, variables);
    let error = fetch("AZURE_TOKEN_CREDENTIALS=dev").await.unwrap_err();
    assert!(error.contains("not supported"), "{error}");
    let without_ids = fetch("AZURE_CLIENT_SECRET=s").await.unwrap();
    assert!(without_ids.uri.ends_with(RESOURCE), "{}", without_ids.uri);
}

#[tokio::test]
async fn managed_identity_protocol_depends_on_the_host_environment() {
    let mock = Mock::start().await;
    let hosted = "IDENTITY_ENDPOINT=$URL/token IDENTITY_HEADER=h";
    let fabric = format!("{hosted} IDENTITY_SERVER_THUMBPRINT=x");

    for (variables, uri, header, value) in [
        (
            IDS,
            "/metadata/identity/oauth2/token?api-version=2018-02-01&",
            "metadata",
            "true",
        ),
        (
            hosted,
            "/token?api-version=2019-08-01&",
            "x-identity-header",
            "h",
        ),
        (
            &fabric,
            "/token?api-version=2019-07-01-preview&",
            "secret",
            "h",
        ),
        (
            "MSI_ENDPOINT=$URL/token MSI_SECRET=m",
            "/token?api-version=2017-09-01&",
            "secret",
            "m",
        ),
        (
            "IDENTITY_ENDPOINT=$URL/token",
            "/token?api-version=2018-02-01&",
            "metadata",
            "true",
        ),
        ("MSI_ENDPOINT=$URL/token", "/token", "metadata", "true"),
    ] {
        let sent =
            fetch_azure_token_and_capture_request(&mock, Credential::ManagedIdentity, variables)
                .await
                .unwrap();
        assert_eq!(
            sent.uri.clone() + &String::from_utf8_lossy(&sent.body),
            format!("{uri}{RESOURCE}")
        );
        assert_eq!(sent.header(header), value);
    }

    let error = fetch_azure_token_and_capture_request(
        &mock,
        Credential::Sdk,
        &format!("{IDS} MSI_ENDPOINT=$URL/token"),
    )
    .await
    .unwrap_err();
    assert!(error.contains("Cloud Shell cannot select"), "{error}");
}

#[tokio::test]
async fn arc_key_files_outside_the_agent_directory_are_rejected() {
    static FILE: OnceLock<String> = OnceLock::new();
    let mock = Mock::start_with_overrides(|request| {
        let mut challenge = http_response_with_status(401, "");
        challenge.headers_mut().insert(
            "www-authenticate",
            format!("Basic realm={}", FILE.get()?).parse().unwrap(),
        );
        (request.header("authorization") != "Basic key").then_some(challenge)
    })
    .await;

    FILE.set(mock.expand_placeholders("$DIR/a.key")).unwrap();
    mock.write_file("a.key", "key");
    let token = async |directory: &str| {
        let request = Request::get(mock.server.url("/token"));
        managed::token_from_arc_challenge(
            &mock.api_client(),
            request,
            Path::new(&mock.expand_placeholders(directory)),
        )
        .await
    };

    assert_eq!(token("$DIR").await.unwrap().0.expose(), "/token");
    assert!(
        token("$DIR/other")
            .await
            .unwrap_err()
            .to_string()
            .contains("without a key file")
    );
}

#[tokio::test]
async fn certificate_credential_sends_a_signed_assertion() {
    let mock = Mock::start().await;
    // Fake certificates suffice, because the client does not parse them and only searches them for
    // the public key.
    mock.write_file(
        "cert",
        &(encode_pem("CERTIFICATE", b"issuer") + &encode_pem("CERTIFICATE", test_public_key())),
    );
    mock.write_file("key", &test_private_key_pem());
    let files = ["$DIR/cert", "$DIR/key"]
        .map(|file| mock.expand_placeholders(file).into())
        .to_vec();
    let certificate = Certificate {
        files,
        has_password: false,
        send_chain: true,
    };

    let sent = fetch_azure_token_and_capture_request(
        &mock,
        Credential::Certificate(certificate.clone()),
        IDS,
    )
    .await
    .unwrap();
    let (header, claims) = verify_jwt(&parse_urlencoded_form_body(&sent)["client_assertion"]);
    assert_eq!(
        header["x5t#S256"],
        URL_SAFE_NO_PAD.encode(digest(&SHA256, test_public_key()))
    );
    assert_eq!(
        header["x5c"],
        json!([
            STANDARD.encode(test_public_key()),
            STANDARD.encode("issuer")
        ])
    );
    assert_eq!(
        (&claims["aud"], &claims["sub"]),
        (&json!(mock.server.url(&sent.uri)), &json!("client"))
    );

    let protected = Credential::Certificate(Certificate {
        has_password: true,
        ..certificate
    });
    assert!(
        fetch_azure_token_and_capture_request(&mock, protected, IDS)
            .await
            .unwrap_err()
            .ends_with(NO_PKCS12)
    );
}

#[tokio::test]
async fn client_secret_is_redacted_from_azure_token_errors() {
    let mock = Mock::start_with_overrides(|request| {
        Some(http_response_with_status(
            401,
            format!("AADSTS7000215 {:?}", parse_urlencoded_form_body(request)),
        ))
    })
    .await;
    let error = fetch_azure_token_and_capture_request(
        &mock,
        Credential::Secret(Secret::new("canary-secret")),
        IDS,
    )
    .await
    .unwrap_err();
    assert!(
        error.contains("AADSTS7000215") && !error.contains("canary"),
        "{error}"
    );
}
