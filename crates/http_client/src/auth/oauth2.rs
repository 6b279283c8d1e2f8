//! OAuth 2 access tokens by the client credentials or JWT bearer grant, requested when no valid
//! token is cached.
//!
//! Source: `common/config/http_config.go` (`oauth2RoundTripper`) and Go's
//! `oauth2/clientcredentials`: the client uses HTTP basic authentication, and falls back to form
//! parameters if the server rejects that.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Request};
use http_body_util::{BodyExt as _, Full, Limited};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use model::percent::{percent_decode, query_escape};

use super::cache::CredentialCache;
use super::environment::first_non_empty_string;
use super::jwt::{self, JWT_BEARER};
use super::token::Token;
use crate::common::{ConnectionContext, load_inline_or_file_setting};
use crate::config::{HttpConfig, JwtGrant, OAuth2};
use crate::error::ClientError;
use crate::retry::{Cause, Failure};
use crate::secret::Secret;
use crate::transport::{ConnectionUse, SendError, Transport};
use crate::url::Url;

/// The maximum size of a token server's response, in bytes.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// Requests the OAuth 2 tokens of one client.
pub(crate) struct TokenSource {
    config: OAuth2,
    url: Url,
    transport: Transport,
    context: ConnectionContext,
    /// The secret or key of the latest token. A different one invalidates the token.
    client_secret: Mutex<String>,
}

/// The response of a token server.
#[derive(Deserialize)]
struct TokenResponse {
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
    /// Creates an OAuth 2 token source. Reads the TLS files for the token server.
    pub(crate) fn new(config: &OAuth2, context: &ConnectionContext) -> Result<Self, ClientError> {
        let url = Url::parse(config.token_url.expose()).map_err(|e| {
            ClientError::Credentials(oauth2_failure(Cause::Permanent, format!("token_url: {e}")))
        })?;
        let http = HttpConfig {
            tls: config.tls.clone(),
            proxy: config.proxy.clone(),
            ..HttpConfig::default()
        };
        let transport = Transport::new(&http, context)?;
        Ok(Self {
            config: config.clone(),
            url,
            transport,
            context: context.clone(),
            client_secret: Mutex::default(),
        })
    }

    /// Returns the value of the `Authorization` header, requesting a new token if necessary.
    pub(crate) async fn authorization_header(
        &self,
        cache: &CredentialCache,
    ) -> Result<String, ClientError> {
        let client_secret = match &self.config.jwt {
            Some(grant) => {
                load_inline_or_file_setting(&grant.key, "oauth2 client certificate key").await?
            }
            None => {
                load_inline_or_file_setting(&self.config.client_secret, "oauth2 client secret")
                    .await?
            }
        };

        if std::mem::replace(&mut *self.client_secret.lock(), client_secret.clone())
            != client_secret
        {
            cache.clear();
        }
        let fetch = Box::pin(async { Ok(self.request_token(&client_secret).await?) });
        match cache.get_or_fetch(&*self.context.clock, fetch).await {
            Ok(authorization) => Ok(authorization.expose().to_owned()),
            Err(error) => Err(ClientError::Credentials(Failure::new(
                error.cause(),
                error.to_string(),
            ))),
        }
    }

    async fn request_token(&self, client_secret: &str) -> Result<Token, Failure> {
        let response = match &self.config.jwt {
            Some(grant) => {
                let assertion = self
                    .sign_jwt_assertion(grant, client_secret)
                    .map_err(|reason| oauth2_failure(Cause::Permanent, reason))?;
                self.post_form(
                    &[("grant_type", JWT_BEARER), ("assertion", &assertion)],
                    None,
                )
                .await
            }
            None => {
                self.request_token_with_client_credentials(client_secret)
                    .await
            }
        };
        let response = response
            .map_err(|(TokenError::Rejected(failure) | TokenError::Failed(failure))| failure)?;

        let kind = match response.token_type.to_ascii_lowercase().as_str() {
            "" | "bearer" => "Bearer".to_owned(),
            "mac" => "MAC".into(),
            "basic" => "Basic".into(),
            _ => response.token_type,
        };
        Ok((
            Secret::new(format!("{kind} {}", response.access_token)),
            parse_expires_in(&response.expires_in).map_or(Duration::MAX, Duration::from_secs),
        ))
    }

    async fn request_token_with_client_credentials(
        &self,
        client_secret: &str,
    ) -> Result<TokenResponse, TokenError> {
        let grant = ("grant_type", "client_credentials");
        let id = &self.config.client_id;
        match self
            .post_form(
                &[grant],
                Some(format!(
                    "{}:{}",
                    query_escape(id),
                    query_escape(client_secret)
                )),
            )
            .await
        {
            // The token server may expect the client credentials in the form body instead of basic
            // authentication, so retry once that way.
            Err(TokenError::Rejected(_)) => {
                self.post_form(
                    &[grant, ("client_id", id), ("client_secret", client_secret)],
                    None,
                )
                .await
            }
            outcome => outcome,
        }
    }

    fn sign_jwt_assertion(&self, grant: &JwtGrant, key: &str) -> Result<String, String> {
        let config = &self.config;
        let now = self.context.clock.now_ms() / 1000;
        let mut claims = json!({
            "iss": first_non_empty_string([&grant.issuer, &config.client_id]),
            "sub": config.client_id,
            "aud": first_non_empty_string([&grant.audience, config.token_url.expose()]),
            "jti": jwt::random_uuid()?,
            "iat": now,
            "exp": now + 600,
        });
        if !config.scopes.is_empty() {
            claims["scope"] = config.scopes.join(" ").into();
        }

        let custom_claims = serde_json::from_str::<Map<String, Value>>(first_non_empty_string([
            grant.claims.expose(),
            "{}",
        ]));
        for (name, value) in custom_claims.map_err(|_| "claims is not a JSON object")? {
            claims[name] = value;
        }

        let header = if grant.key_id.is_empty() {
            json!({})
        } else {
            json!({ "kid": grant.key_id })
        };
        jwt::sign_jwt(&grant.algorithm, header, &claims, key)
            .map_err(|e| format!("client_certificate_key: {e}"))
    }

    /// Posts `fields`, the scopes and `endpoint_params` as a form to the token server. `basic` is
    /// `user:password` for the `Authorization` header.
    async fn post_form(
        &self,
        fields: &[(&str, &str)],
        basic: Option<String>,
    ) -> Result<TokenResponse, TokenError> {
        let params = &self.config.endpoint_params;
        let scope = self.config.scopes.join(" ");
        // An entry in `endpoint_params` overrides the standard field of the same name, because some
        // token servers use a custom grant type.
        let form = fields.iter().copied().chain([("scope", &*scope)]);
        let form = form.filter(|(name, value)| !value.is_empty() && !params.contains_key(*name));
        let form = form.chain(
            params
                .iter()
                .map(|(name, value)| (name.as_str(), value.expose())),
        );
        let pairs: Vec<String> = form
            .map(|(name, value)| format!("{}={}", query_escape(name), query_escape(value)))
            .collect();

        let failed = |e: String| TokenError::Failed(oauth2_failure(Cause::Transient, e));
        let mut request = Request::post(self.url.uri())
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .header(ACCEPT, "application/json")
            .header(http::header::USER_AGENT, self.context.user_agent.clone())
            .body(Full::from(pairs.join("&")))
            .map_err(|e| failed(e.to_string()))?;
        if let Some(pair) = basic {
            let text = format!("Basic {}", STANDARD.encode(pair));
            let mut value = HeaderValue::from_str(&text).map_err(|e| failed(e.to_string()))?;
            value.set_sensitive(true);
            request.headers_mut().insert(AUTHORIZATION, value);
        }

        let response = self
            .transport
            .send(&self.url, request, ConnectionUse::Shared)
            .await
            .map_err(|failure| match failure {
                SendError::Client(error) => {
                    TokenError::Failed(oauth2_failure(error.cause(), error.to_string()))
                }
                SendError::Failed(reason) => failed(reason),
            })?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
            .collect()
            .await;
        let body = body
            .map_err(|e| failed(format!("token server response: {e}")))?
            .to_bytes();

        let parsed: Option<TokenResponse> = serde_json::from_slice(&body)
            .ok()
            .or_else(|| parse_form_response(&body));
        let rejected = |reason| {
            TokenError::Rejected(oauth2_failure(
                Cause::of_response(status.as_u16(), ""),
                reason,
            ))
        };
        match parsed {
            Some(parsed) if status.is_success() && !parsed.access_token.is_empty() => Ok(parsed),
            // Show only the OAuth `error` code, because the rest of the response may repeat the
            // request's secrets.
            Some(parsed) if !parsed.error.is_empty() => {
                let name: String = parsed.error.chars().take(100).collect();
                Err(rejected(format!(
                    "token server returned HTTP status {status}: {name:?}"
                )))
            }
            _ if status.is_success() => Err(failed(
                "the token server's response has no access_token".into(),
            )),
            _ => Err(rejected(format!(
                "token server returned HTTP status {status}"
            ))),
        }
    }
}

/// The reason why a token request failed.
enum TokenError {
    /// The token server rejected the token request.
    Rejected(Failure),
    /// The request could not be sent, or the response is invalid.
    Failed(Failure),
}

fn oauth2_failure(cause: Cause, reason: impl std::fmt::Display) -> Failure {
    Failure::new(cause, format!("oauth2: {reason}"))
}

/// Parses a form-encoded response, which some older servers send.
fn parse_form_response(body: &[u8]) -> Option<TokenResponse> {
    let pairs = std::str::from_utf8(body)
        .ok()?
        .trim()
        .split('&')
        .filter_map(|pair| pair.split_once('='));
    let fields = pairs.map(|(name, value)| (name, percent_decode(&value.replace('+', " "))));
    serde_json::from_value(fields.collect()).ok()
}

/// Parses `expires_in`, which some servers write as a string. Returns `None` unless it is positive.
fn parse_expires_in(value: &Value) -> Option<u64> {
    let number = value
        .as_u64()
        .or_else(|| value.as_str().and_then(|text| text.parse().ok()));
    number.filter(|seconds| *seconds > 0)
}

#[cfg(test)]
pub(super) mod tests;
