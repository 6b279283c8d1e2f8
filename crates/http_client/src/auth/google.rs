//! Google access tokens from a credentials file or from Application Default Credentials: the file
//! that the environment names, the file that `gcloud` writes, or the instance's service account.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use model::time::parse_rfc3339;
use serde_json::{Value, json};

use super::environment::{EnvLookup, Environment, first_non_empty_string, read_credentials_file};
use super::jwt::{self, JWT_BEARER};
use super::token::{
    Token, fetch_access_token, redact_secrets_in_error, remaining_credential_lifetime,
    request_oauth_token, transient_error,
};
use crate::api::{Api, ApiError, Request, encode_url_query_string};
use crate::secret::Secret;

/// As in Google's SDK, this is an address, because a container's DNS may not know the name.
const METADATA: &str = "169.254.169.254";
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);
/// The default endpoints for tokens and for token exchange.
const TOKEN_URL: &str = "https://oauth2.googleapis.com/token";
const EXCHANGE_URL: &str = "https://sts.googleapis.com/v1/token";
/// The OAuth scope that a token needs to impersonate a Google service account.
const CLOUD_PLATFORM: &str = "https://www.googleapis.com/auth/cloud-platform";
const LIFETIME_SECONDS: u32 = 3600;

/// Reads the environment variables that the Google Cloud SDK uses.
pub fn read_google_sdk_environment(look_up: EnvLookup<'_>) -> Environment {
    let listed = [
        "GOOGLE_APPLICATION_CREDENTIALS",
        "CLOUDSDK_CONFIG",
        "HOME",
        "GCE_METADATA_HOST",
    ];
    Environment::read(&listed, &["GOOGLE_CLOUD_QUOTA_PROJECT"], look_up)
}

/// The Google identity to authenticate as, and the OAuth scope of its access tokens.
#[derive(Clone, Debug, PartialEq)]
pub struct GoogleIam {
    /// A credentials file that replaces the default credentials.
    pub credentials_file: Option<PathBuf>,
    /// The OAuth scope of the access tokens.
    pub scope: &'static str,
    /// The environment variables that the Google Cloud SDK uses, from
    /// [`read_google_sdk_environment`].
    pub environment: Environment,
}

impl GoogleIam {
    /// Returns a valid access token, cached in `api`, and the project to bill, which may be empty.
    pub async fn access_token(&self, api: &Api) -> Result<(Secret, String), ApiError> {
        let fetch = Box::pin(async {
            let mut file = Value::Null;
            let (token, lifetime) = match self.find_credentials_file().await {
                Some(path) => {
                    let in_file = |reason: &str| format!("{}: {reason}", path.display());
                    // Omit the JSON parser's error message, because it may quote part of the
                    // private key in the file.
                    file = serde_json::from_str(&read_credentials_file(&path).await?)
                        .map_err(|_| ApiError::from_message(in_file("invalid JSON")))?;
                    token_from_credentials_file(api, &file, self.scope)
                        .await
                        .map_err(|e| e.map_message(in_file))?
                }
                None => self.fetch_instance_token(api).await?,
            };
            let project = self.environment.get("GOOGLE_CLOUD_QUOTA_PROJECT");
            Ok((
                (
                    token,
                    first_non_empty_string([
                        project,
                        json_string_at_pointer(&file, "/quota_project_id"),
                    ])
                    .to_owned(),
                ),
                lifetime,
            ))
        });
        api.cached_credentials(fetch).await
    }

    async fn find_credentials_file(&self) -> Option<PathBuf> {
        let variable = |name| {
            Some(self.environment.get(name))
                .filter(|value| !value.is_empty())
                .map(PathBuf::from)
        };
        let named = self
            .credentials_file
            .clone()
            .or_else(|| variable("GOOGLE_APPLICATION_CREDENTIALS"));
        if named.is_some() {
            return named;
        }

        let directory = variable("CLOUDSDK_CONFIG")
            .or_else(|| Some(variable("HOME")?.join(".config/gcloud")))?;
        let path = directory.join("application_default_credentials.json");
        tokio::fs::try_exists(&path)
            .await
            .unwrap_or(false)
            .then_some(path)
    }

    async fn fetch_instance_token(&self, api: &Api) -> Result<Token, ApiError> {
        let server = first_non_empty_string([self.environment.get("GCE_METADATA_HOST"), METADATA]);
        let path = "computeMetadata/v1/instance/service-accounts/default/token";
        let request = Request::get(format!(
            "http://{server}/{path}?{}",
            encode_url_query_string([("scopes", self.scope)])
        ));
        let token = fetch_access_token(
            &api.cloud_metadata_client(METADATA_TIMEOUT),
            request.with_header("metadata-flavor", "Google")?,
            &[],
        )
        .await;
        token.map_err(|error| {
            error.map_message(|text| format!("found no Google credentials: {text}"))
        })
    }
}

/// Returns the string at the JSON `pointer`, or an empty string if there is none.
fn json_string_at_pointer<'a>(file: &'a Value, pointer: &str) -> &'a str {
    file.pointer(pointer)
        .and_then(Value::as_str)
        .unwrap_or_default()
}

async fn token_from_credentials_file(
    api: &Api,
    file: &Value,
    scope: &str,
) -> Result<Token, ApiError> {
    let url = json_string_at_pointer(file, "/service_account_impersonation_url");
    let source = match json_string_at_pointer(file, "/type") {
        "impersonated_service_account" => &file["source_credentials"],
        "external_account" if !url.is_empty() => file,
        _ => return token_without_impersonation(api, file, scope).await,
    };

    let (token, _) = token_without_impersonation(api, source, CLOUD_PLATFORM).await?;
    let seconds = file["service_account_impersonation"]["token_lifetime_seconds"].as_u64();
    let mut body = json!({ "scope": [scope], "lifetime": format!("{}s", seconds.unwrap_or(LIFETIME_SECONDS.into())) });
    if file["delegates"].is_array() {
        body["delegates"] = file["delegates"].clone();
    }

    let request = Request::post(url, "application/json", body.to_string());
    let response = api
        .send_once_for_json(
            request.with_header("authorization", &format!("Bearer {}", token.expose()))?,
        )
        .await;
    let response: Value =
        response.map_err(|error| redact_secrets_in_error(&error, &[token.expose()]))?;
    let expiry = parse_rfc3339(json_string_at_pointer(&response, "/expireTime"));
    match json_string_at_pointer(&response, "/accessToken") {
        "" => Err(transient_error("impersonation returned no token")),
        token => Ok((
            Secret::new(token),
            remaining_credential_lifetime(expiry, api.now_ms())?,
        )),
    }
}

/// Requests a token for the identity in `file` itself, without impersonation.
async fn token_without_impersonation(
    api: &Api,
    file: &Value,
    scope: &str,
) -> Result<Token, ApiError> {
    let get = |pointer: &str| json_string_at_pointer(file, pointer);
    let client = get("/client_id");
    let secret = get("/client_secret");
    let basic = (!client.is_empty()).then(|| STANDARD.encode(format!("{client}:{secret}")));
    let refresh = [
        ("grant_type", "refresh_token"),
        ("refresh_token", get("/refresh_token")),
    ];
    let token_url = first_non_empty_string([get("/token_uri"), TOKEN_URL]);
    let exchange_url = first_non_empty_string([get("/token_url"), EXCHANGE_URL]);

    match get("/type") {
        "service_account" => request_service_account_token(api, file, token_url, scope).await,
        "authorized_user" => {
            let fields = [
                refresh[0],
                ("client_id", client),
                ("client_secret", secret),
                refresh[1],
            ];
            request_oauth_token(api, token_url, &fields, None).await
        }
        "external_account_authorized_user" => {
            request_oauth_token(api, exchange_url, &refresh, basic.as_deref()).await
        }
        "external_account" => {
            let subject = read_subject_token(api, &file["credential_source"]).await?;
            let project = get("/workforce_pool_user_project");
            let options = json!({ "userProject": project }).to_string();
            let mut fields = vec![
                (
                    "grant_type",
                    "urn:ietf:params:oauth:grant-type:token-exchange",
                ),
                ("audience", get("/audience")),
                ("scope", scope),
                (
                    "requested_token_type",
                    "urn:ietf:params:oauth:token-type:access_token",
                ),
                ("subject_token_type", get("/subject_token_type")),
                ("subject_token", &subject),
            ];
            fields
                .extend((!project.is_empty() && basic.is_none()).then_some(("options", &*options)));
            request_oauth_token(api, exchange_url, &fields, basic.as_deref()).await
        }
        other => Err(ApiError::from_message(format!(
            "credentials of type {other:?} are not supported"
        ))),
    }
}

async fn request_service_account_token(
    api: &Api,
    file: &Value,
    url: &str,
    scope: &str,
) -> Result<Token, ApiError> {
    let email = json_string_at_pointer(file, "/client_email");
    let now = api.now_ms() / 1000;
    let mut claims = json!({ "iss": email, "scope": scope, "iat": now, "exp": now + i64::from(LIFETIME_SECONDS) });
    // Google Cloud universes other than `googleapis.com` have no token endpoint: their services
    // accept the self-signed JWT as the token.
    let is_self_signed =
        !["", "googleapis.com"].contains(&json_string_at_pointer(file, "/universe_domain"));
    let (name, value) = if is_self_signed {
        ("sub", email)
    } else {
        ("aud", url)
    };
    claims[name] = value.into();

    let header = match json_string_at_pointer(file, "/private_key_id") {
        "" => json!({}),
        id => json!({ "kid": id }),
    };
    let assertion = jwt::sign_jwt(
        "RS256",
        header,
        &claims,
        json_string_at_pointer(file, "/private_key"),
    );
    let assertion =
        assertion.map_err(|error| ApiError::from_message(format!("private_key: {error}")))?;

    if is_self_signed {
        return Ok((
            Secret::new(assertion),
            Duration::from_secs(LIFETIME_SECONDS.into()),
        ));
    }
    request_oauth_token(
        api,
        url,
        &[("grant_type", JWT_BEARER), ("assertion", &assertion)],
        None,
    )
    .await
}

/// Reads the token of another identity provider, for workload identity federation.
async fn read_subject_token(api: &Api, source: &Value) -> Result<String, ApiError> {
    let content = match (
        json_string_at_pointer(source, "/file"),
        json_string_at_pointer(source, "/url"),
        json_string_at_pointer(source, "/environment_id"),
    ) {
        (file, _, "") if !file.is_empty() => read_credentials_file(Path::new(file)).await?,
        (_, url, "") if !url.is_empty() => {
            let mut request = Request::get(url);
            let mut secrets = Vec::new();
            for (name, value) in source["headers"].as_object().into_iter().flatten() {
                secrets.push(json_string_at_pointer(value, ""));
                request = request.with_header(name, json_string_at_pointer(value, ""))?;
            }
            let local = api.cloud_metadata_client(METADATA_TIMEOUT);
            let api = if url.starts_with("https:") {
                api
            } else {
                &local
            };
            let page = api
                .send_once(request)
                .await
                .map_err(|error| redact_secrets_in_error(&error, &secrets))?;
            String::from_utf8_lossy(&page.body).into_owned()
        }
        _ => {
            return Err(ApiError::from_message(
                "only a credential_source with a file or a url is supported",
            ));
        }
    };

    if json_string_at_pointer(source, "/format/type") != "json" {
        return Ok(content.trim().to_owned());
    }
    let name = json_string_at_pointer(source, "/format/subject_token_field_name");
    let content: Value = serde_json::from_str(&content).unwrap_or_default();
    let token = content[name].as_str().map(str::to_owned);
    token.ok_or_else(|| {
        ApiError::from_message(format!("the credential_source has no JSON field {name:?}"))
    })
}

#[cfg(test)]
mod tests;
