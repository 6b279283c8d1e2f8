//! Google access tokens from a credentials file or from Application Default Credentials: the file that the environment names,
//! the file that `gcloud` writes, or the instance's service account.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use model::time::parse_rfc3339;
use serde_json::{Value, json};

use super::environment::{Environment, LookUp, first, read};
use super::jwt::{self, JWT_BEARER};
use super::token::{Token, fetch, grant, lifetime, redacted};
use crate::api::{Api, ApiError, Request, query};
use crate::secret::Secret;

const METADATA: &str = "metadata.google.internal";
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);
/// The default endpoints for tokens and for token exchange.
const TOKEN_URL: &str = "https://oauth2.googleapis.com/token";
const EXCHANGE_URL: &str = "https://sts.googleapis.com/v1/token";
/// The scope that impersonation needs.
const CLOUD_PLATFORM: &str = "https://www.googleapis.com/auth/cloud-platform";
const LIFETIME_SECONDS: u32 = 3600;

/// Reads the SDK's environment variables.
pub fn environment(look_up: LookUp<'_>) -> Environment {
    let listed = ["GOOGLE_APPLICATION_CREDENTIALS", "CLOUDSDK_CONFIG", "HOME", "GCE_METADATA_HOST"];
    Environment::read(&listed, &["GOOGLE_CLOUD_QUOTA_PROJECT"], look_up)
}

/// An identity, and the scope of its tokens.
#[derive(Clone, Debug, PartialEq)]
pub struct GoogleIam {
    /// Replaces the default credentials.
    pub credentials_file: Option<PathBuf>,
    /// The OAuth scope.
    pub scope: &'static str,
    /// See [`environment`].
    pub environment: Environment,
}

impl GoogleIam {
    /// A valid access token, cached in `api`, and the project to bill, which may be empty.
    pub async fn token(&self, api: &Api) -> Result<(Secret, String), ApiError> {
        let fetch = Box::pin(async {
            let mut file = Value::Null;
            let (token, lifetime) = match self.file().await {
                Some(path) => {
                    let error = |reason: String| ApiError::other(format!("{}: {reason}", path.display()));
                    // The parser's message may show a part of the text, which holds a key.
                    file = serde_json::from_str(&read(&path).await?)
                        .map_err(|_| error("invalid JSON".into()))?;
                    from_file(api, &file, self.scope).await.map_err(|e| error(e.to_string()))?
                }
                None => self.instance_token(api).await?,
            };
            let project = self.environment.get("GOOGLE_CLOUD_QUOTA_PROJECT");
            Ok(((token, first([project, field(&file, "/quota_project_id")]).to_owned()), lifetime))
        });
        api.cached(fetch).await
    }

    async fn file(&self) -> Option<PathBuf> {
        let variable =
            |name| Some(self.environment.get(name)).filter(|value| !value.is_empty()).map(PathBuf::from);
        let named = self.credentials_file.clone().or_else(|| variable("GOOGLE_APPLICATION_CREDENTIALS"));
        if named.is_some() {
            return named;
        }
        let directory =
            variable("CLOUDSDK_CONFIG").or_else(|| Some(variable("HOME")?.join(".config/gcloud")))?;
        let path = directory.join("application_default_credentials.json");
        tokio::fs::try_exists(&path).await.unwrap_or(false).then_some(path)
    }

    async fn instance_token(&self, api: &Api) -> Result<Token, ApiError> {
        let server = first([self.environment.get("GCE_METADATA_HOST"), METADATA]);
        let path = "computeMetadata/v1/instance/service-accounts/default/token";
        let request = Request::get(format!("http://{server}/{path}?{}", query([("scopes", self.scope)])));
        let token =
            fetch(&api.local(METADATA_TIMEOUT), request.header("metadata-flavor", "Google")?, &[]).await;
        token.map_err(|error| ApiError::other(format!("found no Google credentials: {error}")))
    }
}

/// The string at `pointer`; empty if there is none.
fn field<'a>(file: &'a Value, pointer: &str) -> &'a str {
    file.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

async fn from_file(api: &Api, file: &Value, scope: &str) -> Result<Token, ApiError> {
    let url = field(file, "/service_account_impersonation_url");
    let source = match field(file, "/type") {
        "impersonated_service_account" => &file["source_credentials"],
        "external_account" if !url.is_empty() => file,
        _ => return own_token(api, file, scope).await,
    };
    let (token, _) = own_token(api, source, CLOUD_PLATFORM).await?;
    let seconds = file["service_account_impersonation"]["token_lifetime_seconds"].as_u64();
    let mut body =
        json!({ "scope": [scope], "lifetime": format!("{}s", seconds.unwrap_or(LIFETIME_SECONDS.into())) });
    if file["delegates"].is_array() {
        body["delegates"] = file["delegates"].clone();
    }
    let request = Request::post(url, "application/json", body.to_string());
    let response = api.json(request.header("authorization", &format!("Bearer {}", token.expose()))?).await;
    let response: Value = response.map_err(|error| redacted(&error, &[token.expose()]))?;
    let expiry = parse_rfc3339(field(&response, "/expireTime"));
    match field(&response, "/accessToken") {
        "" => Err(ApiError::other("impersonation returned no token")),
        token => Ok((Secret::new(token), lifetime(expiry, api.now_ms())?)),
    }
}

/// A token of the identity in `file` itself.
async fn own_token(api: &Api, file: &Value, scope: &str) -> Result<Token, ApiError> {
    let get = |pointer: &str| field(file, pointer);
    let (client, secret) = (get("/client_id"), get("/client_secret"));
    let basic = (!client.is_empty()).then(|| STANDARD.encode(format!("{client}:{secret}")));
    let refresh = [("grant_type", "refresh_token"), ("refresh_token", get("/refresh_token"))];
    let (token_url, exchange_url) =
        (first([get("/token_uri"), TOKEN_URL]), first([get("/token_url"), EXCHANGE_URL]));
    match get("/type") {
        "service_account" => service_account(api, file, token_url, scope).await,
        "authorized_user" => {
            let fields = [refresh[0], ("client_id", client), ("client_secret", secret), refresh[1]];
            grant(api, token_url, &fields, None).await
        }
        "external_account_authorized_user" => grant(api, exchange_url, &refresh, basic.as_deref()).await,
        "external_account" => {
            let subject = subject_token(api, &file["credential_source"]).await?;
            let project = get("/workforce_pool_user_project");
            let options = json!({ "userProject": project }).to_string();
            let mut fields = vec![
                ("grant_type", "urn:ietf:params:oauth:grant-type:token-exchange"),
                ("audience", get("/audience")),
                ("scope", scope),
                ("requested_token_type", "urn:ietf:params:oauth:token-type:access_token"),
                ("subject_token_type", get("/subject_token_type")),
                ("subject_token", &subject),
            ];
            fields.extend((!project.is_empty() && basic.is_none()).then_some(("options", &*options)));
            grant(api, exchange_url, &fields, basic.as_deref()).await
        }
        other => Err(ApiError::other(format!("credentials of type {other:?} are not supported"))),
    }
}

async fn service_account(api: &Api, file: &Value, url: &str, scope: &str) -> Result<Token, ApiError> {
    let (email, now) = (field(file, "/client_email"), api.now_ms() / 1000);
    let mut claims =
        json!({ "iss": email, "scope": scope, "iat": now, "exp": now + i64::from(LIFETIME_SECONDS) });
    // Other universes have no token endpoint: their services accept the assertion itself.
    let is_self_signed = !["", "googleapis.com"].contains(&field(file, "/universe_domain"));
    let (name, value) = if is_self_signed { ("sub", email) } else { ("aud", url) };
    claims[name] = value.into();
    let header = match field(file, "/private_key_id") {
        "" => json!({}),
        id => json!({ "kid": id }),
    };
    let assertion = jwt::sign("RS256", header, &claims, field(file, "/private_key"));
    let assertion = assertion.map_err(|error| ApiError::other(format!("private_key: {error}")))?;
    if is_self_signed {
        return Ok((Secret::new(assertion), Duration::from_secs(LIFETIME_SECONDS.into())));
    }
    grant(api, url, &[("grant_type", JWT_BEARER), ("assertion", &assertion)], None).await
}

/// The token of another identity provider, for workload identity federation.
async fn subject_token(api: &Api, source: &Value) -> Result<String, ApiError> {
    let content = match (field(source, "/file"), field(source, "/url"), field(source, "/environment_id")) {
        (file, _, "") if !file.is_empty() => read(Path::new(file)).await?,
        (_, url, "") if !url.is_empty() => {
            let (mut request, mut secrets) = (Request::get(url), Vec::new());
            for (name, value) in source["headers"].as_object().into_iter().flatten() {
                secrets.push(field(value, ""));
                request = request.header(name, field(value, ""))?;
            }
            let local = api.local(METADATA_TIMEOUT);
            let api = if url.starts_with("https:") { api } else { &local };
            let page = api.send(request).await.map_err(|error| redacted(&error, &secrets))?;
            String::from_utf8_lossy(&page.body).into_owned()
        }
        _ => return Err(ApiError::other("only a credential_source with a file or a url is supported")),
    };
    if field(source, "/format/type") != "json" {
        return Ok(content.trim().to_owned());
    }
    let name = field(source, "/format/subject_token_field_name");
    let content: Value = serde_json::from_str(&content).unwrap_or_default();
    let token = content[name].as_str().map(str::to_owned);
    token.ok_or_else(|| ApiError::other(format!("the credential_source has no JSON field {name:?}")))
}

#[cfg(test)]
mod tests;
