//! A local mock of the credential services of all cloud providers, and environment variables that
//! point every SDK endpoint at it.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use aws_lc_rs::encoding::{AsDer as _, Pkcs8V1Der};
use aws_lc_rs::rsa::{KeyPair, KeySize};
use aws_lc_rs::signature::{self, KeyPair as _, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use model::percent::percent_decode;
use model::seam::fake::ManualClock;
use serde_json::{Value, json};
use testkit::mock_http::{MockServer, RecordedRequest, TestResponse, http_200_response};

use crate::api::Api;
use crate::common::ConnectionContext;
use crate::common::test_connection_context;
use crate::config::HttpConfig;

static KEY: LazyLock<KeyPair> = LazyLock::new(|| KeyPair::generate(KeySize::Rsa2048).unwrap());

pub(super) struct Mock {
    pub(super) server: MockServer,
    /// A manual clock that starts at the Unix epoch. The credentials that the mock server issues
    /// expire an hour later.
    pub(super) clock: Arc<ManualClock>,
    directory: tempfile::TempDir,
}

impl Mock {
    pub(super) async fn start() -> Self {
        Self::start_with_overrides(|_| None).await
    }

    /// Starts a mock whose responses `overrides` can replace by returning `Some`.
    pub(super) async fn start_with_overrides(
        overrides: impl Fn(&RecordedRequest) -> Option<TestResponse> + Send + Sync + 'static,
    ) -> Self {
        let server = MockServer::start(move |request| {
            overrides(request).unwrap_or_else(|| mock_cloud_credentials_response(request))
        })
        .await;
        Self {
            server,
            clock: Arc::new(ManualClock::new(0)),
            directory: tempfile::tempdir().unwrap(),
        }
    }

    /// Replaces `$URL` with the mock's URL and `$DIR` with its directory.
    pub(super) fn expand_placeholders(&self, text: &str) -> String {
        text.replace("$URL", &self.server.url(""))
            .replace("$DIR", self.directory.path().to_str().unwrap())
    }

    pub(super) fn write_file(&self, name: &str, content: &str) {
        let path = self.directory.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, self.expand_placeholders(content)).unwrap();
    }

    /// Returns an environment that points at the mock, extended by the `NAME=value` words of
    /// `variables`.
    pub(super) fn mock_env_var_lookup(
        &self,
        variables: &str,
    ) -> impl Fn(&str) -> Option<String> + use<> {
        let assignments = self.expand_placeholders(&format!(
            "HOME=$DIR AWS_ENDPOINT_URL_STS=$URL/sts AWS_EC2_METADATA_SERVICE_ENDPOINT=$URL AZURE_AUTHORITY_HOST=$URL \
             AZURE_POD_IDENTITY_AUTHORITY_HOST=$URL GCE_METADATA_HOST={} {variables}",
            self.server.host_and_port()
        ));
        move |name| {
            assignments
                .split(' ')
                .rev()
                .find_map(|word| Some(word.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
        }
    }

    pub(super) fn api_client(&self) -> Api {
        let common = ConnectionContext {
            clock: self.clock.clone(),
            ..test_connection_context()
        };
        Api::new(&HttpConfig::default(), &common, Duration::from_secs(60))
    }
}

pub(super) fn http_response_with_status(code: u16, body: impl Into<String>) -> TestResponse {
    let mut response = http_200_response("text/plain", body.into());
    *response.status_mut() = code.try_into().unwrap();
    response
}

pub(super) fn parse_urlencoded_form_body(request: &RecordedRequest) -> BTreeMap<String, String> {
    let body = String::from_utf8_lossy(&request.body).replace('+', " ");
    let pairs = body.split('&').filter_map(|pair| pair.split_once('='));
    pairs
        .map(|(name, value)| (name.to_owned(), percent_decode(value)))
        .collect()
}

/// Returns the ID of the access key that signed a request.
pub(super) fn signing_key_id(request: &RecordedRequest) -> &str {
    let credential = request
        .header("authorization")
        .split_once("Credential=")
        .unwrap_or_default()
        .1;
    credential.split('/').next().unwrap()
}

/// Returns the mock's default response. The keys of an assumed role are named `CALLER>ROLE`.
fn mock_cloud_credentials_response(request: &RecordedRequest) -> TestResponse {
    const EXPIRY: &str = "1970-01-01T01:00:00Z";
    let keys = |id: &str| json!({"AccessKeyId": id, "SecretAccessKey": "s", "Token": "t", "Expiration": EXPIRY});
    let body = match request.uri.split('?').next().unwrap() {
        "/sts/" => {
            let form = parse_urlencoded_form_body(request);
            let caller = form
                .get("WebIdentityToken")
                .map_or(signing_key_id(request), String::as_str);
            format!(
                "<R><Result><Credentials><AccessKeyId>{caller}&gt;{}</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
                 <SessionToken>session-token</SessionToken><Expiration>{EXPIRY}</Expiration></Credentials></Result></R>",
                form["RoleArn"]
            )
        }
        "/latest/api/token" => "v2".into(),
        "/latest/meta-data/placement/region" => "imds-1".into(),
        "/latest/meta-data/iam/security-credentials/" => "a+b\n".into(),
        "/latest/meta-data/iam/security-credentials/a+b" => keys("INSTANCE").to_string(),
        "/container" => keys("CONTAINER").to_string(),
        "/subject" => json!({"id_token": request.header("x-key")}).to_string(),
        "/impersonate" => json!({"accessToken": "impersonated", "expireTime": EXPIRY}).to_string(),
        "/write" => String::new(),
        path if path.ends_with("/token") => {
            json!({"access_token": path, "expires_in": "3600"}).to_string()
        }
        _ => return http_response_with_status(404, ""),
    };
    http_response_with_status(200, body)
}

pub(super) fn encode_pem(label: &str, der: &[u8]) -> String {
    format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        STANDARD.encode(der)
    )
}

pub(super) fn test_private_key_pem() -> String {
    let der: Pkcs8V1Der<'_> = KEY.as_der().unwrap();
    encode_pem("PRIVATE KEY", der.as_ref())
}

pub(super) fn test_public_key() -> &'static [u8] {
    KEY.public_key().as_ref()
}

/// Verifies the signature of a JWT, and returns its header and claims.
pub(super) fn verify_jwt(token: &str) -> (Value, Value) {
    let (text, signed) = token.rsplit_once('.').unwrap();
    let decoded = |part: &str| {
        serde_json::from_slice::<Value>(&URL_SAFE_NO_PAD.decode(part).unwrap()).unwrap()
    };
    let (header, claims) = text
        .split_once('.')
        .map(|(a, b)| (decoded(a), decoded(b)))
        .unwrap();

    let algorithm = match header["alg"].as_str().unwrap() {
        "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
        "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
        "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
        other => panic!("{other}"),
    };
    let signed = URL_SAFE_NO_PAD.decode(signed).unwrap();
    UnparsedPublicKey::new(algorithm, test_public_key())
        .verify(text.as_bytes(), &signed)
        .unwrap();
    (header, claims)
}
