//! OAuth 2 access tokens by the client credentials or JWT bearer grant, requested when no valid token is cached.
//!
//! Source: `common/config/http_config.go` (`oauth2RoundTripper`) and Go's `oauth2/clientcredentials`: the client uses HTTP
//! basic authentication, and falls back to form parameters if the server rejects that.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Request};
use http_body_util::{BodyExt as _, Full, Limited};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::sync::Mutex;

use super::environment::first;
use super::jwt::{self, JWT_BEARER};
use crate::common::{ConnectionContext, load};
use crate::config::{HttpConfig, JwtGrant, OAuth2};
use crate::error::ClientError;
use crate::secret::Secret;
use crate::transport::{SendError, Transport};
use crate::url::{Url, decode_percent};

/// The most bytes of a token server's answer.
const MAX_ANSWER: usize = 1 << 20;
/// A token is not used in its last seconds.
const EXPIRY_MARGIN: Duration = Duration::from_secs(10);
/// How long a token is good whose server does not say.
const NO_EXPIRY: Duration = Duration::from_secs(365 * 24 * 3600);

/// Where tokens come from.
pub(crate) struct TokenSource {
    config: OAuth2,
    url: Url,
    transport: Transport,
    common: ConnectionContext,
    /// Held while a token is asked for, so that all scrapes of a job wait for one answer.
    token: Mutex<Option<Token>>,
}

struct Token {
    authorization: Secret,
    /// The secret or key that it was requested with: a new one invalidates it.
    client_secret: String,
    /// On the monotonic clock.
    good_until: Duration,
}

/// What a token server answers.
#[derive(Deserialize)]
struct Answer {
    #[serde(default)]
    access_token: String,
    #[serde(default)]
    token_type: String,
    #[serde(default)]
    expires_in: Value,
    #[serde(default)]
    error: String,
}

impl TokenSource {
    /// A source without a token yet; reads the files that TLS needs.
    pub(crate) fn new(config: &OAuth2, common: &ConnectionContext) -> Result<Self, ClientError> {
        let url = Url::parse(config.token_url.expose()).map_err(|e| error(format!("token_url: {e}")))?;
        let http =
            HttpConfig { tls: config.tls.clone(), proxy: config.proxy.clone(), ..HttpConfig::default() };
        let transport = Transport::new(&http, common)?;
        Ok(Self { config: config.clone(), url, transport, common: common.clone(), token: Mutex::default() })
    }

    /// The value of `Authorization`.
    pub(crate) async fn authorization(&self) -> Result<String, ClientError> {
        let client_secret = match &self.config.jwt {
            Some(grant) => load(&grant.key, "oauth2 client certificate key").await?,
            None => load(&self.config.client_secret, "oauth2 client secret").await?,
        };
        let mut token = self.token.lock().await;
        let now = self.common.clock.monotonic();
        if let Some(token) = &*token
            && token.client_secret == client_secret
            && now < token.good_until
        {
            return Ok(token.authorization.expose().to_owned());
        }
        let fresh = self.ask(client_secret, now).await?;
        let authorization = fresh.authorization.expose().to_owned();
        *token = Some(fresh);
        Ok(authorization)
    }

    async fn ask(&self, client_secret: String, now: Duration) -> Result<Token, ClientError> {
        let answer = match &self.config.jwt {
            Some(grant) => {
                let assertion = self.assertion(grant, &client_secret).map_err(error)?;
                self.post(&[("grant_type", JWT_BEARER), ("assertion", &assertion)], None).await
            }
            None => self.client_credentials(&client_secret).await,
        };
        let answer = answer.map_err(Refused::into_error)?;
        let kind = match answer.token_type.to_ascii_lowercase().as_str() {
            "" | "bearer" => "Bearer".to_owned(),
            "mac" => "MAC".into(),
            "basic" => "Basic".into(),
            _ => answer.token_type,
        };
        let expires = seconds(&answer.expires_in).map_or(NO_EXPIRY, Duration::from_secs);
        Ok(Token {
            authorization: Secret::new(format!("{kind} {}", answer.access_token)),
            client_secret,
            good_until: now + expires.min(NO_EXPIRY).saturating_sub(EXPIRY_MARGIN),
        })
    }

    async fn client_credentials(&self, client_secret: &str) -> Result<Answer, Refused> {
        let (grant, id) = (("grant_type", "client_credentials"), &self.config.client_id);
        match self.post(&[grant], Some(format!("{}:{}", encode(id), encode(client_secret)))).await {
            // The server may expect the credentials in the form; its response to that counts.
            Err(Refused::Answered(_)) => {
                self.post(&[grant, ("client_id", id), ("client_secret", client_secret)], None).await
            }
            outcome => outcome,
        }
    }

    fn assertion(&self, grant: &JwtGrant, key: &str) -> Result<String, String> {
        let (config, now) = (&self.config, self.common.clock.now_ms() / 1000);
        let mut claims = json!({
            "iss": first([&grant.issuer, &config.client_id]),
            "sub": config.client_id,
            "aud": first([&grant.audience, config.token_url.expose()]),
            "jti": jwt::unique_id()?,
            "iat": now,
            "exp": now + 600,
        });
        if !config.scopes.is_empty() {
            claims["scope"] = config.scopes.join(" ").into();
        }
        let own = serde_json::from_str::<Map<String, Value>>(first([grant.claims.expose(), "{}"]));
        for (name, value) in own.map_err(|_| "claims is not a JSON object")? {
            claims[name] = value;
        }
        let header = if grant.key_id.is_empty() { json!({}) } else { json!({ "kid": grant.key_id }) };
        jwt::sign(&grant.algorithm, header, &claims, key).map_err(|e| format!("client_certificate_key: {e}"))
    }

    /// Posts `fields` with the configured ones. `basic` is `user:password` for the `Authorization` header.
    async fn post(&self, fields: &[(&str, &str)], basic: Option<String>) -> Result<Answer, Refused> {
        let (params, scope) = (&self.config.endpoint_params, self.config.scopes.join(" "));
        // `endpoint_params` can replace a field: some servers have a grant type of their own.
        let form = fields.iter().copied().chain([("scope", &*scope)]);
        let form = form.filter(|(name, value)| !value.is_empty() && !params.contains_key(*name));
        let form = form.chain(params.iter().map(|(name, value)| (name.as_str(), value.expose())));
        let pairs: Vec<String> =
            form.map(|(name, value)| format!("{}={}", encode(name), encode(value))).collect();
        let failed = |e: String| Refused::Failed(error(e));
        let mut request = Request::post(self.url.uri())
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .header(ACCEPT, "application/json")
            .header(http::header::USER_AGENT, self.common.user_agent.clone())
            .body(Full::from(pairs.join("&")))
            .map_err(|e| failed(e.to_string()))?;
        if let Some(pair) = basic {
            let text = format!("Basic {}", STANDARD.encode(pair));
            let mut value = HeaderValue::from_str(&text).map_err(|e| failed(e.to_string()))?;
            value.set_sensitive(true);
            request.headers_mut().insert(AUTHORIZATION, value);
        }
        let response = self.transport.send(&self.url, request).await.map_err(|failure| match failure {
            SendError::Client(error) => Refused::Failed(error),
            SendError::Failed(reason) => failed(reason),
        })?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_ANSWER).collect().await;
        let body = body.map_err(|e| failed(format!("token server response: {e}")))?.to_bytes();
        let answer: Option<Answer> = serde_json::from_slice(&body).ok().or_else(|| form_encoded(&body));
        match answer {
            Some(answer) if status.is_success() && !answer.access_token.is_empty() => Ok(answer),
            // What the server says may repeat what it was sent: only its error's name is shown.
            Some(answer) if !answer.error.is_empty() => {
                let name: String = answer.error.chars().take(100).collect();
                Err(Refused::Answered(format!("token server returned HTTP status {status}: {name:?}")))
            }
            _ if status.is_success() => {
                Err(Refused::Failed(error("the token server's response has no access_token".into())))
            }
            _ => Err(Refused::Answered(format!("token server returned HTTP status {status}"))),
        }
    }
}

/// Why there is no token.
enum Refused {
    /// The server said no.
    Answered(String),
    /// It could not be asked, or what it said makes no sense.
    Failed(ClientError),
}

impl Refused {
    fn into_error(self) -> ClientError {
        match self {
            Self::Answered(text) => error(text),
            Self::Failed(error) => error,
        }
    }
}

fn error(reason: String) -> ClientError {
    ClientError::OAuth2(reason)
}

/// A response that is a form, as some older servers send it.
fn form_encoded(body: &[u8]) -> Option<Answer> {
    let pairs = std::str::from_utf8(body).ok()?.trim().split('&').filter_map(|pair| pair.split_once('='));
    let fields = pairs.map(|(name, value)| (name, decode_percent(&value.replace('+', " "))));
    serde_json::from_value(fields.collect()).ok()
}

/// `expires_in`, which some servers write as a text.
fn seconds(value: &Value) -> Option<u64> {
    let number = value.as_u64().or_else(|| value.as_str().and_then(|text| text.parse().ok()));
    number.filter(|seconds| *seconds > 0)
}

/// As in forms: spaces as `+`, all but letters, digits and `-_.~` as `%xx`.
fn encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => out.push(char::from(byte)),
            b' ' => out.push('+'),
            _ => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
}

#[cfg(test)]
mod tests;
