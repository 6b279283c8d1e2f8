//! Requests to one kind of server: credentials, configured headers, redirects.
//!
//! Credentials and configured headers go to the configured host only.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{
    AUTHORIZATION, CONTENT_ENCODING, CONTENT_LANGUAGE, CONTENT_LENGTH, CONTENT_LOCATION, CONTENT_TYPE,
    HeaderName, LOCATION, USER_AGENT,
};
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::client::legacy::connect::{CaptureConnection, capture_connection};
use parking_lot::Mutex;

use crate::auth::cloud::CloudSession;
use crate::auth::oauth2::TokenSource;
use crate::common::{ConnectionContext, header_value, load};
use crate::config::{Auth, HttpConfig};
use crate::error::ClientError;
use crate::transport::{SendError, Transport};
use crate::url::Url;

/// Requests that one call may lead to, redirects among them, as Go's client.
const MAX_REQUESTS: usize = 10;

/// A configuration of a client, and the connections made with it.
pub(crate) struct Session {
    config: HttpConfig,
    common: ConnectionContext,
    /// Made when it is first used, and tried again as long as that fails: a file may come later.
    ready: Mutex<Option<Arc<Ready>>>,
}

struct Ready {
    transport: Transport,
    tokens: Option<TokenSource>,
    cloud: Option<CloudSession>,
}

/// What is asked.
pub(crate) struct SessionRequest<'a> {
    pub(crate) method: Method,
    pub(crate) url: &'a Url,
    /// Headers that carry no secrets; they follow redirects.
    pub(crate) headers: &'a [(HeaderName, HeaderValue)],
    pub(crate) body: Bytes,
    /// Where to note the connection that carries the request.
    pub(crate) connection: Option<&'a ConnectionSlot>,
}

/// The connection that carries a request, once there is one.
pub(crate) type ConnectionSlot = Mutex<Option<CaptureConnection>>;

/// In the extensions of a response: the headers with credentials that its request had.
#[derive(Clone)]
pub(crate) struct Credentials(pub(crate) HeaderMap);

/// Why there is no answer.
#[derive(Debug)]
pub(crate) enum AskError {
    /// The client's own settings do not work (any more).
    Client(ClientError),
    /// Not connected, the connection broke, or a redirect is not followed.
    Failed {
        /// What was asked for last.
        url: Url,
        /// The chain of causes.
        reason: String,
    },
}

impl From<ClientError> for AskError {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

impl Session {
    /// A session that has not connected yet.
    pub(crate) fn new(config: &HttpConfig, common: &ConnectionContext) -> Self {
        Self { config: config.clone(), common: common.clone(), ready: Mutex::default() }
    }

    /// Fails when the settings, or the files that they name, cannot be used now. Reads files.
    pub(crate) fn check(&self) -> Result<(), ClientError> {
        let ready = Ready::new(&self.config, &self.common)?;
        self.ready.lock().get_or_insert(Arc::new(ready));
        Ok(())
    }

    async fn ready(&self) -> Result<Arc<Ready>, ClientError> {
        if let Some(ready) = self.ready.lock().clone() {
            return Ok(ready);
        }
        let (config, common) = (self.config.clone(), self.common.clone());
        // Reading files takes a while: not on a thread that serves others.
        let built = tokio::task::spawn_blocking(move || Ready::new(&config, &common)).await;
        let built = built.map_err(|e| ClientError::Tls(e.to_string()))??;
        Ok(Arc::clone(self.ready.lock().get_or_insert(Arc::new(built))))
    }

    /// The endpoint of the AWS service that requests are signed for.
    pub(crate) async fn aws_endpoint(&self) -> Result<String, ClientError> {
        let ready = self.ready().await?;
        let grant = match &ready.cloud {
            Some(cloud) => cloud.grant().await?.aws_endpoint(),
            None => None,
        };
        grant.ok_or_else(|| ClientError::Credentials("sigv4 is not configured".into()))
    }

    /// The head of the answer, after redirects.
    pub(crate) async fn ask(&self, ask: SessionRequest<'_>) -> Result<Response<Incoming>, AskError> {
        let ready = self.ready().await?;
        let mut private = self.private_headers(&ready, ask.url).await?;
        let grant = match &ready.cloud {
            Some(cloud) => Some(cloud.grant().await?),
            None => None,
        };
        let SessionRequest { mut method, url: origin, headers, mut body, connection } = ask;
        let mut headers = headers.to_vec();
        let mut url = origin.clone();
        let mut trusted = true;
        for _ in 0..MAX_REQUESTS {
            let failed = |reason: String| AskError::Failed { url: url.clone(), reason };
            let mut request = Request::new(Full::new(body.clone()));
            (*request.method_mut(), *request.uri_mut()) = (method.clone(), url.uri());
            let all = request.headers_mut();
            all.insert(USER_AGENT, self.common.user_agent.clone());
            for (name, value) in &headers {
                all.insert(name.clone(), value.clone());
            }
            for (name, value) in private.iter().filter(|_| trusted) {
                all.append(name.clone(), value.clone());
            }
            let granted = match grant.as_ref().filter(|_| trusted) {
                Some(grant) => grant.apply(&mut request, &url, &body, self.common.clock.now_ms())?,
                None => None,
            };
            if let Some(carrier) = connection {
                *carrier.lock() = Some(capture_connection(&mut request));
            }
            let mut response = ready.transport.send(&url, request).await.map_err(|error| match error {
                SendError::Client(error) => AskError::Client(error),
                SendError::Failed(reason) => failed(reason),
            })?;
            let Some(location) = self.redirect(&response) else {
                ready.transport.add_proxy_headers(&url, &mut private);
                private.extend(granted);
                response.extensions_mut().insert(Credentials(private));
                return Ok(response);
            };
            let next = url.join(&location).map_err(failed)?;
            may_follow(origin, &next).map_err(failed)?;
            if response.status().as_u16() < 307 && method != Method::HEAD {
                (method, body) = (Method::GET, Bytes::new());
                headers.retain(|(name, _)| !of_body(name));
            }
            // Once a hop has left the configured host, later hops get no credentials either.
            trusted &= next.may_share_credentials_of(origin);
            url = next;
        }
        Err(AskError::Failed { url, reason: format!("stopped after {MAX_REQUESTS} redirects") })
    }

    /// Where to go instead, when redirects are followed and this is one.
    fn redirect(&self, response: &Response<Incoming>) -> Option<String> {
        let moved = matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308);
        // As bytes: people write names of files in it as they are.
        let location = String::from_utf8_lossy(response.headers().get(LOCATION)?.as_bytes());
        (moved && self.config.follow_redirects).then(|| location.into_owned())
    }

    /// The headers that only the configured host may see.
    async fn private_headers(&self, ready: &Ready, url: &Url) -> Result<HeaderMap, ClientError> {
        let mut headers = HeaderMap::new();
        let authorization = match &self.config.auth {
            Auth::OAuth2(_) | Auth::Cloud(_) => None,
            Auth::None => url.user_info().map(|user| format!("Basic {}", STANDARD.encode(user))),
            Auth::Basic { username, password } => {
                let pair =
                    format!("{}:{}", load(username, "username").await?, load(password, "password").await?);
                Some(format!("Basic {}", STANDARD.encode(pair)))
            }
            Auth::Header { kind, credentials } => {
                Some(format!("{kind} {}", load(credentials, "authorization credentials").await?))
            }
        };
        let authorization = match &ready.tokens {
            Some(tokens) => Some(tokens.authorization().await?),
            None => authorization,
        };
        if let Some(text) = authorization {
            headers.insert(AUTHORIZATION, header_value("Authorization", &text)?);
        }
        for (name, values) in &self.config.headers {
            let header =
                HeaderName::try_from(name.as_str()).map_err(|_| ClientError::Header(name.clone()))?;
            for value in values {
                headers.append(header.clone(), header_value(name, &load(value, "headers").await?)?);
            }
        }
        Ok(headers)
    }
}

impl Ready {
    fn new(config: &HttpConfig, common: &ConnectionContext) -> Result<Self, ClientError> {
        for name in config.headers.keys() {
            HeaderName::try_from(name.as_str()).map_err(|_| ClientError::Header(name.clone()))?;
        }
        let tokens = match &config.auth {
            Auth::OAuth2(settings) => Some(TokenSource::new(settings, common)?),
            _ => None,
        };
        let cloud = match &config.auth {
            Auth::Cloud(auth) => Some(CloudSession::new(auth, common)),
            _ => None,
        };
        Ok(Self { transport: Transport::new(config, common)?, tokens, cloud })
    }
}

/// Whether a header says something of the body, which some redirects drop.
fn of_body(name: &HeaderName) -> bool {
    [CONTENT_ENCODING, CONTENT_LANGUAGE, CONTENT_LENGTH, CONTENT_LOCATION, CONTENT_TYPE].contains(name)
}

/// Refuses a redirect to a link-local address (cloud metadata services live there) from anywhere else.
fn may_follow(origin: &Url, next: &Url) -> Result<(), String> {
    if next.is_link_local() && !origin.is_link_local() {
        return Err("redirect to a link-local address is not followed".into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirects_to_link_local_addresses_are_refused() {
        let check = |from: &str, to: &str| may_follow(&Url::parse(from).unwrap(), &Url::parse(to).unwrap());
        assert!(check("http://a/", "http://169.254.0.1/").unwrap_err().contains("link-local"));
        assert!(check("http://10.0.0.1/", "http://[fe80::1]/").is_err());
        assert!(check("http://169.254.0.2/", "http://169.254.0.1/").is_ok());
        assert!(check("http://a/", "http://10.0.0.1/").is_ok());
    }
}
