//! Sends requests with one client configuration: adds credentials and configured headers, and
//! follows redirects.
//!
//! Credentials and configured headers go to the configured host only.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{
    AUTHORIZATION, CONTENT_ENCODING, CONTENT_LANGUAGE, CONTENT_LENGTH, CONTENT_LOCATION,
    CONTENT_TYPE, COOKIE, HeaderName, LOCATION, PROXY_AUTHORIZATION, USER_AGENT,
};
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::client::legacy::connect::{CaptureConnection, capture_connection};
use parking_lot::Mutex;

use crate::auth::cache::CredentialCache;
use crate::auth::cloud::CloudSession;
use crate::auth::oauth2::TokenSource;
use crate::common::{ConnectionContext, load_inline_or_file_setting, sensitive_header_value};
use crate::config::{Auth, HttpConfig};
use crate::error::ClientError;
use crate::retry::{Cause, Failure};
use crate::transport::{ConnectionUse, SendError, Transport};
use crate::url::Url;

/// The maximum number of requests in one call, including redirects, as in Go's client.
const MAX_REQUESTS: usize = 10;

/// The settings of an HTTP client, together with its connection pool and cached credentials.
pub(crate) struct Session {
    config: HttpConfig,
    context: ConnectionContext,
    /// The connection pool and credential sources, built on first use. A failed build is retried on
    /// the next use, because a missing file may be created later.
    state: Mutex<Option<Arc<SessionState>>>,
    /// The OAuth 2 token or the cloud credentials, if the configuration has either.
    pub(crate) credentials: Arc<CredentialCache>,
}

struct SessionState {
    transport: Transport,
    tokens: Option<TokenSource>,
    cloud: Option<CloudSession>,
}

/// A request to send through a [`Session`].
pub(crate) struct SessionRequest<'a> {
    pub(crate) method: Method,
    pub(crate) url: &'a Url,
    /// Additional request headers. As in Go, they are also sent after a redirect to another host,
    /// except for authorization and cookies.
    pub(crate) headers: &'a [(HeaderName, HeaderValue)],
    pub(crate) body: Bytes,
    /// If set, the session stores a handle to the request's connection here, so that the caller can
    /// inspect it.
    pub(crate) connection: Option<&'a ConnectionSlot>,
    pub(crate) connection_use: ConnectionUse,
}

/// Holds a handle to the connection that a request is sent on, once there is one.
pub(crate) type ConnectionSlot = Mutex<Option<CaptureConnection>>;

/// A response extension with the credential headers that were sent in the request.
#[derive(Clone)]
pub(crate) struct SentCredentials(pub(crate) HeaderMap);

/// The reason why a request through a [`Session`] got no response.
#[derive(Debug)]
pub(crate) enum SessionError {
    /// The HTTP client's settings are invalid, or have become unusable.
    Client(ClientError),
    /// The connection failed or broke, or a redirect was rejected.
    Failed {
        /// The last URL that was requested.
        url: Box<Url>,
        /// The error message, including its chain of causes.
        reason: String,
    },
}

impl From<ClientError> for SessionError {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

impl Session {
    /// Creates a session without connecting or reading files.
    pub(crate) fn new(config: &HttpConfig, context: &ConnectionContext) -> Self {
        Self {
            config: config.clone(),
            context: context.clone(),
            state: Mutex::default(),
            credentials: Arc::default(),
        }
    }

    /// Fails if the client's settings, or the files that they name, are currently unusable.
    /// Performs file I/O.
    pub(crate) fn validate_http_client_config(&self) -> Result<(), ClientError> {
        let state = SessionState::new(&self.config, &self.context, &self.credentials)?;
        self.state.lock().get_or_insert(Arc::new(state));
        Ok(())
    }

    async fn get_or_init_pool_and_credentials(&self) -> Result<Arc<SessionState>, ClientError> {
        if let Some(state) = self.state.lock().clone() {
            return Ok(state);
        }
        let config = self.config.clone();
        let context = self.context.clone();
        let cache = Arc::clone(&self.credentials);
        // Reading files blocks, so do it on the blocking pool.
        let built =
            tokio::task::spawn_blocking(move || SessionState::new(&config, &context, &cache)).await;
        let built = built.map_err(|e| ClientError::Tls(e.to_string()))??;
        Ok(Arc::clone(self.state.lock().get_or_insert(Arc::new(built))))
    }

    /// Returns the endpoint of the AWS service that requests are signed for.
    pub(crate) async fn aws_endpoint(&self) -> Result<String, ClientError> {
        let state = self.get_or_init_pool_and_credentials().await?;
        let endpoint = match &state.cloud {
            Some(cloud) => cloud.current_credentials().await?.aws_endpoint(),
            None => None,
        };
        endpoint.ok_or_else(|| {
            ClientError::Credentials(Failure::new(Cause::Permanent, "sigv4 is not configured"))
        })
    }

    /// Sends a request and follows redirects. Returns the final response with its body unread.
    pub(crate) async fn send(
        &self,
        session_request: SessionRequest<'_>,
    ) -> Result<Response<Incoming>, SessionError> {
        let state = self.get_or_init_pool_and_credentials().await?;
        let mut credential_headers = self
            .headers_for_configured_host(&state, session_request.url)
            .await?;
        let grant = match &state.cloud {
            Some(cloud) => Some(cloud.current_credentials().await?),
            None => None,
        };

        let SessionRequest {
            mut method,
            url: origin,
            headers,
            mut body,
            connection,
            connection_use,
        } = session_request;
        let mut headers = headers.to_vec();
        let mut url = origin.clone();
        let mut is_trusted = true;
        for _ in 0..MAX_REQUESTS {
            let failed = |reason: String| SessionError::Failed {
                url: Box::new(url.clone()),
                reason,
            };
            let mut request = Request::new(Full::new(body.clone()));
            (*request.method_mut(), *request.uri_mut()) = (method.clone(), url.uri());

            let request_headers = request.headers_mut();
            request_headers.insert(USER_AGENT, self.context.user_agent.clone());
            // hyper omits the length of an empty body, and S3 and others then respond with 411.
            if [Method::POST, Method::PUT, Method::PATCH].contains(&method) {
                request_headers.insert(CONTENT_LENGTH, body.len().into());
            }
            for (name, value) in &headers {
                request_headers.insert(name.clone(), value.clone());
            }
            for (name, value) in credential_headers.iter().filter(|_| is_trusted) {
                request_headers.append(name.clone(), value.clone());
            }
            let secret_header = match grant.as_ref().filter(|_| is_trusted) {
                Some(grant) => grant.add_signature_or_bearer_token(
                    &mut request,
                    &url,
                    &body,
                    self.context.clock.now_ms(),
                )?,
                None => None,
            };

            if let Some(slot) = connection {
                *slot.lock() = Some(capture_connection(&mut request));
            }
            let mut response = state
                .transport
                .send(&url, request, connection_use)
                .await
                .map_err(|error| match error {
                    SendError::Client(error) => SessionError::Client(error),
                    SendError::Failed(reason) => failed(reason),
                })?;

            let Some(location) = self.redirect_location(&response) else {
                state
                    .transport
                    .add_proxy_headers(&url, &mut credential_headers);
                credential_headers.extend(secret_header);
                response
                    .extensions_mut()
                    .insert(SentCredentials(credential_headers));
                return Ok(response);
            };

            let next = url.resolve_redirect(&location).map_err(failed)?;
            check_redirect_target(origin, &next).map_err(failed)?;
            if response.status().as_u16() < 307 && method != Method::HEAD {
                (method, body) = (Method::GET, Bytes::new());
                headers.retain(|(name, _)| !is_body_header(name));
            }
            // Once a redirect has left the configured host, later requests get no credentials, even
            // if they return to that host.
            is_trusted &= next.may_share_credentials_of(origin);
            if !is_trusted {
                headers.retain(|(name, _)| {
                    ![AUTHORIZATION, PROXY_AUTHORIZATION, COOKIE].contains(name)
                });
            }
            url = next;
        }
        Err(SessionError::Failed {
            url: Box::new(url),
            reason: format!("stopped after {MAX_REQUESTS} redirects"),
        })
    }

    /// Returns the `Location` of `response` if it is a redirect that this session follows.
    fn redirect_location(&self, response: &Response<Incoming>) -> Option<String> {
        let is_redirect = matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308);
        // Decode the `Location` header leniently from raw bytes, because some servers put unescaped
        // file names in it.
        let location = String::from_utf8_lossy(response.headers().get(LOCATION)?.as_bytes());
        (is_redirect && self.config.follow_redirects).then(|| location.into_owned())
    }

    /// Returns the `Authorization` header and the configured headers, which may be sent only to the
    /// configured host.
    async fn headers_for_configured_host(
        &self,
        state: &SessionState,
        url: &Url,
    ) -> Result<HeaderMap, ClientError> {
        let mut headers = HeaderMap::new();
        let authorization = match &self.config.auth {
            Auth::OAuth2(_) | Auth::Cloud(_) => None,
            Auth::None => url
                .user_info()
                .map(|user| format!("Basic {}", STANDARD.encode(user))),
            Auth::Basic { username, password } => {
                let pair = format!(
                    "{}:{}",
                    load_inline_or_file_setting(username, "username").await?,
                    load_inline_or_file_setting(password, "password").await?
                );
                Some(format!("Basic {}", STANDARD.encode(pair)))
            }
            Auth::Header { kind, credentials } => Some(format!(
                "{kind} {}",
                load_inline_or_file_setting(credentials, "authorization credentials").await?
            )),
        };

        let authorization = match &state.tokens {
            Some(tokens) => Some(tokens.authorization_header(&self.credentials).await?),
            None => authorization,
        };
        if let Some(text) = authorization {
            headers.insert(
                AUTHORIZATION,
                sensitive_header_value("Authorization", &text)?,
            );
        }

        for (name, values) in &self.config.headers {
            let header = HeaderName::try_from(name.as_str())
                .map_err(|_| ClientError::Header(name.clone()))?;
            for value in values {
                headers.append(
                    header.clone(),
                    sensitive_header_value(
                        name,
                        &load_inline_or_file_setting(value, "headers").await?,
                    )?,
                );
            }
        }
        Ok(headers)
    }
}

impl SessionState {
    fn new(
        config: &HttpConfig,
        context: &ConnectionContext,
        cache: &Arc<CredentialCache>,
    ) -> Result<Self, ClientError> {
        for name in config.headers.keys() {
            HeaderName::try_from(name.as_str()).map_err(|_| ClientError::Header(name.clone()))?;
        }
        let tokens = match &config.auth {
            Auth::OAuth2(settings) => Some(TokenSource::new(settings, context)?),
            _ => None,
        };
        let cloud = match &config.auth {
            Auth::Cloud(auth) => Some(CloudSession::new(auth, context, cache)),
            _ => None,
        };
        Ok(Self {
            transport: Transport::new(config, context)?,
            tokens,
            cloud,
        })
    }
}

/// Returns whether a header describes the request body. Such headers are removed when a redirect
/// drops the body.
fn is_body_header(name: &HeaderName) -> bool {
    [
        CONTENT_ENCODING,
        CONTENT_LANGUAGE,
        CONTENT_LENGTH,
        CONTENT_LOCATION,
        CONTENT_TYPE,
    ]
    .contains(name)
}

/// Rejects a redirect to a link-local address, where cloud metadata services are, unless the origin
/// is link-local too.
fn check_redirect_target(origin: &Url, next: &Url) -> Result<(), String> {
    if next.is_link_local() && !origin.is_link_local() {
        return Err("redirect to a link-local address is not followed".into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirects_to_link_local_addresses_are_rejected() {
        let check = |from: &str, to: &str| {
            check_redirect_target(&Url::parse(from).unwrap(), &Url::parse(to).unwrap())
        };
        assert!(
            check("http://a/", "http://169.254.0.1/")
                .unwrap_err()
                .contains("link-local")
        );
        assert!(check("http://10.0.0.1/", "http://[fe80::1]/").is_err());
        assert!(check("http://169.254.0.2/", "http://169.254.0.1/").is_ok());
        assert!(check("http://a/", "http://10.0.0.1/").is_ok());
    }
}
