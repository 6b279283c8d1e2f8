//! Requests to service discovery APIs: JSON responses, limited in time and size.
//!
//! Configured credentials go only to the configured host. Credentials that a mechanism obtains itself are request headers;
//! it follows no redirects, so they go nowhere else either.

use std::io::Read as _;
use std::time::Duration;

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, HeaderName};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::auth::aws::Credentials;
use crate::auth::cache::Cache;
use crate::auth::sigv4::{SigningInput, canonical_url, sign};
use crate::common::{ConnectionContext, chain, header_value};
use crate::config::HttpConfig;
use crate::error::ClientError;
use crate::session::{AskError, Session, SessionRequest};
use crate::url::Url;

/// Limit of a response body, after decompression.
pub const MAX_BYTES: u64 = 64 << 20;
/// Characters of an error's body that are shown.
const SHOWN: usize = 300;

/// A client of one service.
pub struct Api {
    session: Session,
    common: ConnectionContext,
    /// Most time for an answer.
    timeout: Duration,
    credentials: Cache,
}

/// A request; further headers must hold no secret unless redirects are not followed.
#[derive(Clone, Debug)]
pub struct Request {
    method: Method,
    url: String,
    headers: Vec<(HeaderName, HeaderValue)>,
    body: Bytes,
}

/// An answer with a good status.
#[derive(Debug)]
pub struct Page {
    /// Its headers.
    pub headers: HeaderMap,
    /// Its body, decompressed.
    pub body: Vec<u8>,
}

/// Why there is no usable answer.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The client's own settings do not work (any more).
    #[error(transparent)]
    Client(#[from] ClientError),
    /// There was no whole answer.
    #[error("{url}: {reason}")]
    Failed {
        /// What was asked for.
        url: String,
        /// What went wrong.
        reason: String,
    },
    /// The service refused.
    #[error("{url}: server returned HTTP status {status}{text}")]
    Status {
        /// What was asked for.
        url: String,
        /// The status.
        status: StatusCode,
        /// How long to wait before asking again, where the service says so.
        retry_after: Option<Duration>,
        /// The beginning of what it said, after a colon.
        text: String,
    },
    /// The service, or the configuration, says what cannot be.
    #[error("{0}")]
    Other(String),
}

impl ApiError {
    /// An error with a text of its own.
    pub fn other(text: impl Into<String>) -> Self {
        Self::Other(text.into())
    }

    /// The status that the service refused with.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Status { status, .. } => Some(status.as_u16()),
            _ => None,
        }
    }
}

impl Request {
    /// A request without a body.
    pub fn get(url: impl Into<String>) -> Self {
        Self { method: Method::GET, url: url.into(), headers: Vec::new(), body: Bytes::new() }
    }

    /// A request that puts nothing, as some services want it.
    pub fn put(url: impl Into<String>) -> Self {
        Self { method: Method::PUT, ..Self::get(url) }
    }

    /// A request with a body of type `content_type`.
    pub fn post(url: impl Into<String>, content_type: &'static str, body: impl Into<Bytes>) -> Self {
        let headers = vec![(CONTENT_TYPE, HeaderValue::from_static(content_type))];
        Self { method: Method::POST, url: url.into(), headers, body: body.into() }
    }

    /// With the type of answer that is wanted, which is JSON otherwise.
    pub fn accept(mut self, content_type: &'static str) -> Self {
        self.headers.push((ACCEPT, HeaderValue::from_static(content_type)));
        self
    }

    /// With a further header. A value that HTTP forbids is an error, which does not show it.
    pub fn header(mut self, name: &str, value: &str) -> Result<Self, ApiError> {
        let header = HeaderName::try_from(name).map_err(|_| ClientError::Header(name.to_owned()))?;
        self.headers.push((header, header_value(name, value)?));
        Ok(self)
    }

    /// With an AWS signature for `service`, made at `now` (ms since the epoch).
    pub fn signed(mut self, credentials: &Credentials, service: &str, now: i64) -> Result<Self, ApiError> {
        let url = Url::parse(&self.url).map_err(ApiError::Other)?;
        let url = canonical_url(&url, url.uri().path())?;
        let headers = self.headers.iter().cloned().collect();
        let input = SigningInput { method: &self.method, url: &url, headers: &headers, body: &self.body };
        let added = sign(&input, credentials, service, now)?;
        self.headers.extend(added.iter().map(|(name, value)| (name.clone(), value.clone())));
        Ok(Self { url: url.uri().to_string(), ..self })
    }
}

impl Api {
    /// A client for `http`; each answer may take `timeout`.
    pub fn new(http: &HttpConfig, common: &ConnectionContext, timeout: Duration) -> Self {
        Self {
            session: Session::new(http, common),
            common: common.clone(),
            timeout,
            credentials: Cache::default(),
        }
    }

    /// A client for the host's own metadata service. Through a proxy, that would be the service of the proxy's host.
    pub(crate) fn local(&self, timeout: Duration) -> Self {
        Self::new(&HttpConfig { follow_redirects: false, ..HttpConfig::default() }, &self.common, timeout)
    }

    /// Milliseconds since the epoch, for signatures.
    pub fn now_ms(&self) -> i64 {
        self.common.clock.now_ms()
    }

    /// The client's cached credentials. `fetch` returns new ones with their lifetime; it is polled shortly before they expire.
    pub async fn cached<T: Clone + Send + Sync + 'static>(
        &self,
        fetch: impl Future<Output = Result<(T, Duration), ApiError>>,
    ) -> Result<T, ApiError> {
        self.credentials.get(&*self.common.clock, fetch).await
    }

    /// Drops the cached credentials: they may be why a request failed.
    pub async fn forget(&self) {
        self.credentials.clear().await;
    }

    /// The head of a response with any status, and the URL of the request.
    pub(crate) async fn exchange(&self, request: Request) -> Result<(Response<Incoming>, Url), ApiError> {
        let Request { method, url, mut headers, body } = request;
        let url = Url::parse(&url).map_err(ApiError::Other)?;
        if headers.iter().all(|(name, _)| name != ACCEPT) {
            headers.push((ACCEPT, HeaderValue::from_static("application/json")));
        }
        let ask = SessionRequest { method, url: &url, headers: &headers, body, connection: None };
        match tokio::time::timeout(self.timeout, self.session.ask(ask)).await {
            Err(_) => Err(self.late(&url)),
            Ok(Err(AskError::Client(error))) => Err(error.into()),
            Ok(Err(AskError::Failed { url, reason })) => {
                Err(ApiError::Failed { url: url.redacted(), reason })
            }
            Ok(Ok(response)) => Ok((response, url)),
        }
    }

    /// The head of a successful response, whose body may be a stream.
    pub async fn open(&self, request: Request) -> Result<Response<Incoming>, ApiError> {
        let (response, url) = self.exchange(request).await?;
        if response.status().is_success() {
            return Ok(response);
        }
        let (status, retry_after) = (response.status(), retry_after(response.headers()));
        // What cannot be read of a refusal is missing from the message only.
        let text = self.read(response, &url).await.map(|page| shown(&page.body)).unwrap_or_default();
        Err(ApiError::Status { url: url.redacted(), status, retry_after, text })
    }

    /// A whole answer.
    pub async fn send(&self, request: Request) -> Result<Page, ApiError> {
        let url = Url::parse(&request.url).map_err(ApiError::Other)?;
        let mut request = request;
        request.headers.push((ACCEPT_ENCODING, HeaderValue::from_static("gzip")));
        self.read(self.open(request).await?, &url).await
    }

    /// An answer as JSON.
    pub async fn json<T: DeserializeOwned>(&self, request: Request) -> Result<T, ApiError> {
        let url = request.url.clone();
        parse(&url, &self.send(request).await?.body)
    }

    /// What `url` answers, as JSON.
    pub async fn get<T: DeserializeOwned>(&self, url: &str) -> Result<T, ApiError> {
        self.json(Request::get(url)).await
    }

    async fn read(&self, response: Response<Incoming>, url: &Url) -> Result<Page, ApiError> {
        let failed = |reason: String| ApiError::Failed { url: url.redacted(), reason };
        let (head, mut incoming) = response.into_parts();
        let limit = usize::try_from(MAX_BYTES).unwrap_or(usize::MAX);
        let too_large = || failed(format!("the response is larger than {limit} bytes"));
        let whole = async {
            let mut body = Vec::new();
            while let Some(frame) = incoming.frame().await {
                if let Ok(data) = frame.map_err(|error| failed(chain(&error)))?.into_data() {
                    body.extend_from_slice(&data);
                }
                if body.len() > limit {
                    return Err(too_large());
                }
            }
            Ok(body)
        };
        let mut body = tokio::time::timeout(self.timeout, whole).await.map_err(|_| self.late(url))??;
        if head.headers.get(CONTENT_ENCODING).is_some_and(|coding| coding == "gzip") {
            let mut plain = Vec::new();
            let decoder = MultiGzDecoder::new(body.as_slice());
            decoder
                .take(MAX_BYTES + 1)
                .read_to_end(&mut plain)
                .map_err(|error| failed(format!("gzip: {error}")))?;
            body = plain;
        }
        if body.len() > limit { Err(too_large()) } else { Ok(Page { headers: head.headers, body }) }
    }

    fn late(&self, url: &Url) -> ApiError {
        ApiError::Failed { url: url.redacted(), reason: format!("no response within {:?}", self.timeout) }
    }
}

/// `body` as JSON; `url` is for the message.
pub fn parse<T: DeserializeOwned>(url: &str, body: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(body).map_err(|error| {
        let url = crate::redact::redact_urls(url).into_owned();
        ApiError::Failed { url, reason: format!("unexpected response: {error}") }
    })
}

/// The seconds of `Retry-After`; a date in it is not worth a calendar.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let seconds = headers.get(http::header::RETRY_AFTER)?.to_str().ok()?.trim().parse().ok()?;
    Some(Duration::from_secs(seconds))
}

fn shown(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(&body[..body.len().min(4 * SHOWN)]);
    let words: Vec<&str> = text.split_whitespace().collect();
    let text: String = words.join(" ").chars().take(SHOWN).collect();
    if text.is_empty() { text } else { format!(": {text}") }
}

/// `text` as a part of a path or as a value of a query.
pub fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

/// `a=b&c=d`, with the values escaped.
pub fn query<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let pairs: Vec<String> =
        pairs.into_iter().map(|(name, value)| format!("{}={}", escape(name), escape(value))).collect();
    pairs.join("&")
}

/// A scalar as text; anything else is empty.
pub fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Number(_) | Value::Bool(_) => value.to_string(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_server::{Server, answer, common, endless, gzip, stuck};

    #[tokio::test]
    async fn answers_are_whole_json_or_an_error_that_says_why() {
        let server = Server::start(|asked| match asked.uri.as_str() {
            "/plain" => answer("application/json", "[1, 2]"),
            "/gzip" => gzip(b"[3]"),
            "/busy" => {
                let mut busy = answer("text/plain", " slow\n down ");
                *busy.status_mut() = StatusCode::TOO_MANY_REQUESTS;
                busy.headers_mut().insert("retry-after", HeaderValue::from_static("7"));
                busy
            }
            "/endless" => endless(&[b' '; 1 << 16]),
            "/stuck" => stuck(),
            _ => answer("application/json", "<html>"),
        })
        .await;
        let api = Api::new(&HttpConfig::default(), &common(), Duration::from_secs(20));
        assert_eq!(api.get::<Vec<u8>>(&server.url("/plain")).await.unwrap(), [1, 2]);
        assert_eq!(api.get::<Vec<u8>>(&server.url("/gzip")).await.unwrap(), [3]);
        assert_eq!(server.take()[0].header("accept-encoding"), "gzip");
        let error = api.get::<Vec<u8>>(&server.url("/busy")).await.unwrap_err();
        assert!(
            error
                .to_string()
                .ends_with("/busy: server returned HTTP status 429 Too Many Requests: slow down")
        );
        assert!(matches!(error, ApiError::Status { retry_after: Some(wait), .. } if wait.as_secs() == 7));
        let error = |path: &'static str, timeout| {
            let (api, url) = (Api::new(&HttpConfig::default(), &common(), timeout), server.url(path));
            async move { api.get::<Vec<u8>>(&url).await.unwrap_err().to_string() }
        };
        let long = Duration::from_secs(60);
        assert!(error("/endless", long).await.contains("larger than"));
        assert!(error("/stuck", Duration::from_millis(50)).await.contains("no response within 50ms"));
        assert!(error("/html", long).await.contains("unexpected response: expected value"));
    }

    #[test]
    fn queries_are_escaped() {
        assert_eq!(query([("a", "b c"), ("x/y", "ü&")]), "a=b%20c&x%2Fy=%C3%BC%26");
    }
}
