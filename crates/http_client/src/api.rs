//! Requests to service discovery APIs: JSON responses, limited in time and size.
//!
//! Configured credentials are sent only to the configured host. Credentials that a discovery
//! mechanism obtains itself are passed as request headers. Such a mechanism does not follow
//! redirects, so these credentials do not reach other hosts either.

use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, HeaderName};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub use model::percent::percent_encode;

use crate::auth::aws::Credentials;
use crate::auth::cache::CredentialCache;
use crate::auth::sigv4::{SigningInput, build_sigv4_canonical_url, build_sigv4_signature_headers};
use crate::common::{ConnectionContext, format_error_chain, sensitive_header_value};
use crate::config::HttpConfig;
use crate::error::ClientError;
use crate::retry::{AttemptError, Cause, Failure, Retrier, error_code, has_rejected_credentials};
use crate::session::{Session, SessionError, SessionRequest};
use crate::transport::ConnectionUse;
use crate::url::Url;

/// The maximum size of a response body in bytes, after decompression.
pub const MAX_BODY_BYTES: u64 = 64 << 20;
/// The maximum number of characters of an error response's body that are shown.
const MAX_EXCERPT_CHARS: usize = 300;
/// With the backoff, this covers about three seconds. The next refresh covers a longer outage.
pub(crate) const DISCOVERY_RETRIES: u64 = 4;

/// A client for the API of one service.
pub struct Api {
    session: Session,
    context: ConnectionContext,
    /// The timeout for receiving the response headers, which applies again to reading the body.
    timeout: Duration,
    /// The credentials that the user of this client has obtained, unlike those of the session.
    credentials: Arc<CredentialCache>,
    retrier: Retrier,
}

/// An API request. Its headers must contain no secrets, unless the client does not follow
/// redirects.
#[derive(Clone, Debug)]
pub struct Request {
    method: Method,
    url: String,
    headers: Vec<(HeaderName, HeaderValue)>,
    body: Bytes,
}

/// A complete response with a success status.
#[derive(Debug)]
pub struct ApiResponse {
    /// The response headers.
    pub headers: HeaderMap,
    /// The decompressed response body.
    pub body: Vec<u8>,
}

/// The reason why a request got no usable response.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The HTTP client's settings are invalid, or have become unusable.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The request got no complete, valid response.
    #[error("{url}: {reason}")]
    Failed {
        /// The requested URL, with secrets redacted.
        url: String,
        /// A description of the failure.
        reason: String,
    },
    /// The service responded with an error status.
    #[error("{url}: server returned HTTP status {status}{text}")]
    Status {
        /// The requested URL, with secrets redacted.
        url: String,
        /// The HTTP status of the response.
        status: StatusCode,
        /// The delay from the `Retry-After` header, if the response has one.
        retry_after: Option<Duration>,
        /// The suffix of the error message: a colon and the beginning of the response body, or
        /// empty if there is no body.
        text: String,
        /// The response body, for callers that know the service's format of errors.
        body: Vec<u8>,
    },
    /// Any other error, such as an invalid value in a response or in the configuration.
    #[error("{0}")]
    Other(String),
}

impl ApiError {
    /// Creates a permanent error with a custom message.
    pub fn from_message(text: impl Into<String>) -> Self {
        Self::Other(text.into())
    }

    /// Returns the HTTP status if the service responded with an error status.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Status { status, .. } => Some(status.as_u16()),
            _ => None,
        }
    }

    /// Returns why the request has failed, which decides whether it is repeated.
    pub fn cause(&self) -> Cause {
        match self {
            Self::Client(error) => error.cause(),
            Self::Failed { .. } => Cause::Transient,
            Self::Status { status, text, .. } => {
                let code = error_code(&HeaderMap::new(), text.as_bytes());
                Cause::of_response(status.as_u16(), &code)
            }
            Self::Other(_) => Cause::Permanent,
        }
    }

    /// Replaces the message, and keeps the cause.
    #[must_use]
    pub fn map_message(&self, replace: impl FnOnce(&str) -> String) -> Self {
        Failure::new(self.cause(), replace(&self.to_string())).into()
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        Self::Client(ClientError::Credentials(failure))
    }
}

impl AttemptError for ApiError {
    fn cause(&self) -> Cause {
        Self::cause(self)
    }

    fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Status { retry_after, .. } => *retry_after,
            _ => None,
        }
    }
}

impl Request {
    /// Creates a GET request.
    pub fn get(url: impl Into<String>) -> Self {
        Self {
            method: Method::GET,
            url: url.into(),
            headers: Vec::new(),
            body: Bytes::new(),
        }
    }

    /// Creates a PUT request without a body, which some services require.
    pub fn put(url: impl Into<String>) -> Self {
        Self {
            method: Method::PUT,
            ..Self::get(url)
        }
    }

    /// Creates a POST request with a body of type `content_type`.
    pub fn post(
        url: impl Into<String>,
        content_type: &'static str,
        body: impl Into<Bytes>,
    ) -> Self {
        let headers = vec![(CONTENT_TYPE, HeaderValue::from_static(content_type))];
        Self {
            method: Method::POST,
            url: url.into(),
            headers,
            body: body.into(),
        }
    }

    /// Sets the `Accept` header, which defaults to JSON.
    pub fn with_accept(mut self, content_type: &'static str) -> Self {
        self.headers
            .push((ACCEPT, HeaderValue::from_static(content_type)));
        self
    }

    /// Adds a header. Fails if the value is not valid in HTTP; the error does not include the
    /// value.
    pub fn with_header(mut self, name: &str, value: &str) -> Result<Self, ApiError> {
        let header =
            HeaderName::try_from(name).map_err(|_| ClientError::Header(name.to_owned()))?;
        self.headers
            .push((header, sensitive_header_value(name, value)?));
        Ok(self)
    }

    /// Adds an AWS signature for `service`, made at `now` (ms since the epoch).
    pub fn with_aws_signature(
        mut self,
        credentials: &Credentials,
        service: &str,
        now: i64,
    ) -> Result<Self, ApiError> {
        let url = Url::parse(&self.url).map_err(ApiError::Other)?;
        let url = build_sigv4_canonical_url(&url, url.uri().path())?;
        let headers = self.headers.iter().cloned().collect();
        let input = SigningInput {
            method: &self.method,
            url: &url,
            headers: &headers,
            body: &self.body,
        };
        let added = build_sigv4_signature_headers(&input, credentials, service, now)?;
        self.headers.extend(
            added
                .iter()
                .map(|(name, value)| (name.clone(), value.clone())),
        );
        Ok(Self {
            url: url.uri().to_string(),
            ..self
        })
    }
}

impl Api {
    /// Creates a client with the settings `http`. `timeout` applies to each response.
    pub fn new(http: &HttpConfig, context: &ConnectionContext, timeout: Duration) -> Self {
        Self {
            session: Session::new(http, context),
            context: context.clone(),
            timeout,
            credentials: Arc::default(),
            retrier: Retrier::new(0),
        }
    }

    /// Makes the client repeat requests that fail transiently, within its timeout. Streamed ones
    /// are not repeated.
    #[must_use]
    pub fn with_retries(mut self) -> Self {
        self.retrier = Retrier::new(DISCOVERY_RETRIES).with_time_limit(self.timeout);
        self
    }

    /// Makes the client keep the credentials that it obtains in `cache`.
    pub(crate) fn with_credential_cache(mut self, cache: &Arc<CredentialCache>) -> Self {
        self.credentials = Arc::clone(cache);
        self
    }

    /// Returns a client for the cloud metadata service of this host. It uses no proxy, because a
    /// proxy would reach the metadata service of its own host instead.
    pub(crate) fn cloud_metadata_client(&self, timeout: Duration) -> Self {
        Self::new(
            &HttpConfig {
                follow_redirects: false,
                ..HttpConfig::default()
            },
            &self.context,
            timeout,
        )
    }

    /// Returns the current time in ms since the epoch, for signatures.
    pub fn now_ms(&self) -> i64 {
        self.context.clock.now_ms()
    }

    /// Returns the client's cached credentials. The future `fetch` yields new credentials and their
    /// lifetime; it is polled only if none are cached or they are about to expire.
    pub async fn cached_credentials<T: Clone + Send + Sync + 'static>(
        &self,
        fetch: impl Future<Output = Result<(T, Duration), ApiError>>,
    ) -> Result<T, ApiError> {
        self.credentials
            .get_or_fetch(&*self.context.clock, fetch)
            .await
    }

    /// Drops the cached credentials, for example because they may have caused a request to fail.
    pub async fn clear_credentials(&self) {
        self.credentials.clear();
    }

    /// Makes an attempt that may use the client's cached credentials. If it fails with
    /// [`Cause::Credentials`], makes one more with new ones.
    pub async fn renew_if_rejected<T, E: AttemptError, F: Future<Output = Result<T, E>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, E> {
        let attempt =
            || (self.session.credentials).renew_if_rejected(&attempt, has_rejected_credentials);
        (self.credentials)
            .renew_if_rejected(attempt, has_rejected_credentials)
            .await
    }

    /// Repeats `attempt` while it fails transiently, and renews credentials that are rejected.
    pub async fn retry<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, ApiError> {
        let attempt = |_| self.renew_if_rejected(&attempt);
        self.retrier.run(attempt).await
    }

    /// Sends a request, and returns the response with any status and an unread body, together with
    /// the parsed URL.
    pub(crate) async fn send_without_status_check(
        &self,
        request: Request,
        connection_use: ConnectionUse,
    ) -> Result<(Response<Incoming>, Url), ApiError> {
        let Request {
            method,
            url,
            mut headers,
            body,
        } = request;
        let url = Url::parse(&url).map_err(ApiError::Other)?;
        if headers.iter().all(|(name, _)| name != ACCEPT) {
            headers.push((ACCEPT, HeaderValue::from_static("application/json")));
        }

        let session_request = SessionRequest {
            method,
            url: &url,
            headers: &headers,
            body,
            connection: None,
            connection_use,
        };
        // Boxed, because the futures of all callers would otherwise contain this large one.
        let response = Box::pin(self.session.send(session_request));
        match tokio::time::timeout(self.timeout, response).await {
            Err(_) => Err(self.timeout_error(&url)),
            Ok(Err(SessionError::Client(error))) => Err(error.into()),
            Ok(Err(SessionError::Failed { url, reason })) => Err(ApiError::Failed {
                url: url.redacted(),
                reason,
            }),
            Ok(Ok(response)) => Ok((response, url)),
        }
    }

    /// Sends a request that stays open, such as a watch, on a connection of its own. Returns a
    /// successful response with its body unread.
    pub async fn open_stream(&self, request: Request) -> Result<Response<Incoming>, ApiError> {
        self.send_and_check_status(request, ConnectionUse::Own)
            .await
    }

    async fn send_and_check_status(
        &self,
        request: Request,
        connection_use: ConnectionUse,
    ) -> Result<Response<Incoming>, ApiError> {
        let (response, url) = self
            .send_without_status_check(request, connection_use)
            .await?;
        if response.status().is_success() {
            return Ok(response);
        }
        let status = response.status();
        let retry_after = parse_retry_after(response.headers());
        // If the body of an error response cannot be read, it is just omitted from the message.
        let page = self.read_body(response, &url).await;
        let body = page.map(|page| page.body).unwrap_or_default();
        Err(ApiError::Status {
            url: url.redacted(),
            status,
            retry_after,
            text: error_excerpt(&body),
            body,
        })
    }

    /// Sends a request with retries, and reads the whole response. The request must carry no
    /// credentials from [`Api::cached_credentials`], because they would not be renewed.
    pub async fn send(&self, request: Request) -> Result<ApiResponse, ApiError> {
        let send = || self.send_once(request.clone());
        let attempt =
            |_| (self.session.credentials).renew_if_rejected(&send, has_rejected_credentials);
        self.retrier.run(attempt).await
    }

    /// Like [`Api::send`], for a request with cached credentials. `build` obtains and adds them for
    /// each attempt.
    pub async fn send_authorized<F: Future<Output = Result<Request, ApiError>>>(
        &self,
        build: impl Fn() -> F,
    ) -> Result<ApiResponse, ApiError> {
        self.retry(|| async { self.send_once(build().await?).await })
            .await
    }

    /// Makes one attempt and reads the whole response. Requests for credentials use this, because
    /// the request that needs them is repeated as a whole.
    pub async fn send_once(&self, request: Request) -> Result<ApiResponse, ApiError> {
        let url = Url::parse(&request.url).map_err(ApiError::Other)?;
        let mut request = request;
        request
            .headers
            .push((ACCEPT_ENCODING, HeaderValue::from_static("gzip")));
        let response = self.send_and_check_status(request, ConnectionUse::Shared);
        self.read_body(response.await?, &url).await
    }

    /// Makes one attempt and parses the response as JSON.
    pub(crate) async fn send_once_for_json<T: DeserializeOwned>(
        &self,
        request: Request,
    ) -> Result<T, ApiError> {
        let url = request.url.clone();
        parse_json_response(&url, &self.send_once(request).await?.body)
    }

    /// Sends a request and parses the response as JSON.
    pub async fn send_for_json<T: DeserializeOwned>(
        &self,
        request: Request,
    ) -> Result<T, ApiError> {
        let url = request.url.clone();
        parse_json_response(&url, &self.send(request).await?.body)
    }

    /// Sends a GET request to `url` and parses the response as JSON.
    pub async fn get_json<T: DeserializeOwned>(&self, url: &str) -> Result<T, ApiError> {
        self.send_for_json(Request::get(url)).await
    }

    async fn read_body(
        &self,
        response: Response<Incoming>,
        url: &Url,
    ) -> Result<ApiResponse, ApiError> {
        let failed = |reason: String| ApiError::Failed {
            url: url.redacted(),
            reason,
        };
        let (head, mut incoming) = response.into_parts();
        let limit = usize::try_from(MAX_BODY_BYTES).unwrap_or(usize::MAX);
        let too_large = || {
            let url = url.redacted();
            ApiError::Other(format!("{url}: the response is larger than {limit} bytes"))
        };

        let read_all = async {
            let mut body = Vec::new();
            while let Some(frame) = incoming.frame().await {
                if let Ok(data) = frame
                    .map_err(|error| failed(format_error_chain(&error)))?
                    .into_data()
                {
                    body.extend_from_slice(&data);
                }
                if body.len() > limit {
                    return Err(too_large());
                }
            }
            Ok(body)
        };
        let mut body = tokio::time::timeout(self.timeout, read_all)
            .await
            .map_err(|_| self.timeout_error(url))??;

        if head
            .headers
            .get(CONTENT_ENCODING)
            .is_some_and(|encoding| encoding == "gzip")
        {
            let mut plain = Vec::new();
            let decoder = MultiGzDecoder::new(body.as_slice());
            decoder
                .take(MAX_BODY_BYTES + 1)
                .read_to_end(&mut plain)
                .map_err(|error| failed(format!("gzip: {error}")))?;
            body = plain;
        }
        if body.len() > limit {
            Err(too_large())
        } else {
            Ok(ApiResponse {
                headers: head.headers,
                body,
            })
        }
    }

    fn timeout_error(&self, url: &Url) -> ApiError {
        ApiError::Failed {
            url: url.redacted(),
            reason: format!("no response within {:?}", self.timeout),
        }
    }
}

/// Parses `body` as JSON. `url` is used only in the error message.
pub fn parse_json_response<T: DeserializeOwned>(url: &str, body: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(body).map_err(|error| {
        let url = crate::redact::redact_urls(url).into_owned();
        ApiError::Failed {
            url,
            reason: format!("unexpected response: {error}"),
        }
    })
}

/// Parses a `Retry-After` header given in seconds. The date form is not supported.
fn parse_retry_after(headers: &HeaderMap) -> Option<Duration> {
    let seconds = headers
        .get(http::header::RETRY_AFTER)?
        .to_str()
        .ok()?
        .trim()
        .parse()
        .ok()?;
    Some(Duration::from_secs(seconds))
}

fn error_excerpt(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(&body[..body.len().min(4 * MAX_EXCERPT_CHARS)]);
    let words: Vec<&str> = text.split_whitespace().collect();
    let text: String = words.join(" ").chars().take(MAX_EXCERPT_CHARS).collect();
    if text.is_empty() {
        text
    } else {
        format!(": {text}")
    }
}

/// Builds a query string such as `a=b&c=d`, percent-encoding names and values.
pub fn encode_url_query_string<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let pairs: Vec<String> = pairs
        .into_iter()
        .map(|(name, value)| format!("{}={}", percent_encode(name), percent_encode(value)))
        .collect();
    pairs.join("&")
}

/// Returns a JSON string, number or boolean as text, and an empty string for any other value.
pub fn json_scalar_to_string(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Number(_) | Value::Bool(_) => value.to_string(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use testkit::mock_http::{
        MockServer, http_200_response, response_whose_body_never_arrives,
        response_with_endless_body, response_with_gzipped_body,
    };

    use super::*;
    use crate::common::test_connection_context;

    #[tokio::test]
    async fn responses_are_parsed_as_json_or_fail_with_a_descriptive_error() {
        let server = MockServer::start(|request| match request.uri.as_str() {
            "/plain" => http_200_response("application/json", "[1, 2]"),
            "/gzip" => response_with_gzipped_body(b"[3]"),
            "/busy" => {
                let mut busy = http_200_response("text/plain", " slow\n down ");
                *busy.status_mut() = StatusCode::TOO_MANY_REQUESTS;
                busy.headers_mut()
                    .insert("retry-after", HeaderValue::from_static("7"));
                busy
            }
            "/endless" => response_with_endless_body(&[b' '; 1 << 16]),
            "/stuck" => response_whose_body_never_arrives(),
            _ => http_200_response("application/json", "<html>"),
        })
        .await;

        let api = Api::new(
            &HttpConfig::default(),
            &test_connection_context(),
            Duration::from_secs(20),
        );
        assert_eq!(
            api.get_json::<Vec<u8>>(&server.url("/plain"))
                .await
                .unwrap(),
            [1, 2]
        );
        assert_eq!(
            api.get_json::<Vec<u8>>(&server.url("/gzip")).await.unwrap(),
            [3]
        );
        assert_eq!(server.take_requests()[0].header("accept-encoding"), "gzip");

        let error = api
            .get_json::<Vec<u8>>(&server.url("/busy"))
            .await
            .unwrap_err();
        assert!(
            error
                .to_string()
                .ends_with("/busy: server returned HTTP status 429 Too Many Requests: slow down")
        );
        assert!(
            matches!(error, ApiError::Status { retry_after: Some(wait), .. } if wait.as_secs() == 7)
        );

        let error = |path: &'static str, timeout| {
            let api = Api::new(&HttpConfig::default(), &test_connection_context(), timeout);
            let url = server.url(path);
            async move { api.get_json::<Vec<u8>>(&url).await.unwrap_err().to_string() }
        };
        let long = Duration::from_secs(60);
        assert!(error("/endless", long).await.contains("larger than"));
        assert!(
            error("/stuck", Duration::from_millis(50))
                .await
                .contains("no response within 50ms")
        );
        assert!(
            error("/html", long)
                .await
                .contains("unexpected response: expected value")
        );
    }

    #[tokio::test]
    async fn an_empty_body_has_a_length_if_the_method_expects_a_body() {
        let server = MockServer::start(|_| http_200_response("text/plain", "")).await;
        let api = Api::new(
            &HttpConfig::default(),
            &test_connection_context(),
            Duration::from_secs(60),
        );
        for (method, length) in [
            ("POST", "0"),
            ("PUT", "0"),
            ("PATCH", "0"),
            ("GET", ""),
            ("DELETE", ""),
        ] {
            let request = Request {
                method: method.parse().unwrap(),
                ..Request::get(server.url("/"))
            };
            api.send(request).await.unwrap();
            assert_eq!(
                server.take_requests()[0].header("content-length"),
                length,
                "{method}"
            );
        }
    }

    #[test]
    fn query_strings_are_percent_encoded() {
        assert_eq!(
            encode_url_query_string([("a", "b c"), ("x/y", "ü&")]),
            "a=b%20c&x%2Fy=%C3%BC%26"
        );
    }
}
