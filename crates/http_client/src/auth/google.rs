//! Google access tokens, from the locations that Google's own tools use: a file named by the environment, the file written
//! by `gcloud`, or the instance itself.

use std::path::PathBuf;
use std::time::Duration;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::{Value, json};

use super::environment::{Environment, read};
use crate::api::{Api, ApiError, Request, query, text};

/// Where a machine asks for its own token.
const METADATA: &str = "metadata.google.internal";
/// Where others do, unless their file names another server.
const TOKEN_SERVER: &str = "https://oauth2.googleapis.com/token";

/// A token for `scope`, and how long it may be used.
pub async fn token(api: &Api, environment: &Environment, scope: &str) -> Result<(Value, Duration), ApiError> {
    let named = environment.get("GOOGLE_APPLICATION_CREDENTIALS");
    let folder = match environment.get("CLOUDSDK_CONFIG") {
        "" => PathBuf::from(environment.get("HOME")).join(".config/gcloud"),
        folder => PathBuf::from(folder),
    };
    let written = folder.join("application_default_credentials.json");
    let path = if named.is_empty() { written } else { PathBuf::from(named) };
    let answer: Value = if !named.is_empty() || tokio::fs::try_exists(&path).await.unwrap_or(false) {
        let wrong = |reason: &str| ApiError::other(format!("{}: {reason}", path.display()));
        // The parser's message may show a part of the text, which holds a key.
        let file = serde_json::from_str(&read(&path).await?).map_err(|_| wrong("invalid JSON"))?;
        let form = form(&file, scope, api.now_ms() / 1000).map_err(|reason| wrong(&reason))?;
        let server = text(&file["token_uri"]);
        let server = if server.is_empty() { TOKEN_SERVER.to_owned() } else { server };
        api.json(Request::post(server, "application/x-www-form-urlencoded", form)).await?
    } else {
        let server = match environment.get("GCE_METADATA_HOST") {
            "" => METADATA,
            server => server,
        };
        let path = "computeMetadata/v1/instance/service-accounts/default/token";
        let request = Request::get(format!("http://{server}/{path}?{}", query([("scopes", scope)])));
        api.json(request.header("metadata-flavor", "Google")?).await?
    };
    if answer["access_token"].as_str().is_none_or(str::is_empty) {
        return Err(ApiError::other("the token server returned no token"));
    }
    let lifetime = answer["expires_in"].as_u64().unwrap_or(0).saturating_sub(300);
    Ok((answer["access_token"].clone(), Duration::from_secs(lifetime)))
}

/// What is sent for a token, at `now` (seconds since the epoch).
fn form(file: &Value, scope: &str, now: i64) -> Result<String, String> {
    let part = |name: &str| text(&file[name]);
    match part("type").as_str() {
        "service_account" => {
            let server = if file["token_uri"].is_null() { TOKEN_SERVER.into() } else { part("token_uri") };
            let claims = json!({
                "iss": part("client_email"), "scope": scope, "aud": server, "iat": now, "exp": now + 3600
            });
            let assertion = signed(&json!({"alg": "RS256", "typ": "JWT"}), &claims, &part("private_key"))?;
            let grant = "urn:ietf:params:oauth:grant-type:jwt-bearer";
            Ok(query([("grant_type", grant), ("assertion", &assertion)]))
        }
        "authorized_user" => Ok(query([
            ("grant_type", "refresh_token"),
            ("client_id", &part("client_id")),
            ("client_secret", &part("client_secret")),
            ("refresh_token", &part("refresh_token")),
        ])),
        other => Err(format!("credentials of type {other:?} are not supported")),
    }
}

/// A token signed with an RSA key (RFC 7515).
fn signed(header: &Value, claims: &Value, key: &str) -> Result<String, String> {
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| "private_key contains no PEM key")?;
    let pair = match &key {
        PrivateKeyDer::Pkcs8(key) => RsaKeyPair::from_pkcs8(key.secret_pkcs8_der()),
        key => RsaKeyPair::from_der(key.secret_der()),
    };
    let pair = pair.map_err(|error| format!("private_key cannot be used: {error}"))?;
    let encoded = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
    let text = format!("{}.{}", encoded(header), encoded(claims));
    let mut signature = vec![0; pair.public_modulus_len()];
    pair.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), text.as_bytes(), &mut signature)
        .map_err(|_| "failed to sign with private_key")?;
    Ok(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)))
}
