//! The HTTP client of scrapes and of HTTP discovery: credentials, headers, TLS, proxies, redirects,
//! bounded bodies.
//!
//! Each job has one client, which keeps and reuses its connections. A fetch is limited in time, in
//! bytes after decompression, and by a memory budget that all fetches share.

mod body;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderName};
use http::{HeaderValue, Method, Response, StatusCode};
use hyper::body::Incoming;
use tokio::sync::OwnedSemaphorePermit;

pub use body::BodyBudget;

use crate::api::DISCOVERY_RETRIES;
use crate::common::ConnectionContext;
use crate::config::HttpConfig;
use crate::error::ClientError;
use crate::retry::{AttemptError, Cause, Retrier, has_rejected_credentials};
use crate::session::{Session, SessionError, SessionRequest};
use crate::transport::ConnectionUse;
use crate::url::Url;

/// The state that all scrape and HTTP discovery clients of a node share.
#[derive(Clone)]
pub struct ClientContext {
    /// The settings with which the HTTP clients open connections.
    pub connection: ConnectionContext,
    /// The memory budget for bodies that are being read.
    pub budget: Arc<BodyBudget>,
}

/// A client for scrapes and HTTP discovery, with one configuration.
pub struct HttpClient {
    session: Session,
    shared: ClientContext,
}

/// A GET request with its limits.
pub struct FetchRequest<'a> {
    /// The URL to fetch.
    pub url: &'a Url,
    /// Additional request headers. They must contain no secrets, because they are also sent to the
    /// targets of redirects.
    pub headers: &'a [(HeaderName, HeaderValue)],
    /// The size limit of the decoded body, in bytes.
    pub body_limit: u64,
    /// Whether to pause regularly while reading the response body, to leave CPU to other work. Set
    /// if the body is likely to exceed the limit.
    pub paced: bool,
    /// The timeout for the whole fetch.
    pub timeout: Duration,
}

/// A complete response with status 200.
#[derive(Debug)]
pub struct FetchResponse {
    /// The response's `Content-Type` header, or an empty string if it has none.
    pub content_type: String,
    /// The response body, after decompression.
    pub body: Vec<u8>,
    /// The permits that the body holds from the memory budget.
    _permits: Vec<OwnedSemaphorePermit>,
}

impl FetchResponse {
    /// Creates a response from a body that this process produced itself, such as its own metrics.
    /// It takes nothing from the memory budget.
    pub fn from_local_body(content_type: String, body: Vec<u8>) -> Self {
        Self {
            content_type,
            body,
            _permits: Vec::new(),
        }
    }
}

/// The reason why a fetch got no usable response.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The fetch timed out.
    #[error("Get {url:?}: context deadline exceeded")]
    Timeout {
        /// The requested URL, with secrets redacted.
        url: String,
        /// The number of decoded body bytes that had been read.
        read: u64,
    },
    /// The connection failed or broke.
    #[error("Get {url:?}: {reason}")]
    Transport {
        /// The requested URL, with secrets redacted.
        url: String,
        /// The error message, including its chain of causes.
        reason: String,
    },
    /// The response status was not 200.
    #[error("server returned HTTP status {0}")]
    Status(StatusCode),
    /// The decoded body reached the size limit.
    #[error("body size limit exceeded")]
    TooLarge,
    /// The body could not be decompressed.
    #[error("gzip: {0}")]
    Gzip(String),
    /// The node failed to render its own metrics for a self-scrape.
    #[error("{0}")]
    SelfScrape(String),
    /// The HTTP client's settings are invalid, or have become unusable.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl AttemptError for FetchError {
    fn cause(&self) -> Cause {
        match self {
            Self::Timeout { .. } | Self::Transport { .. } => Cause::Transient,
            Self::Status(status) => Cause::of_response(status.as_u16(), ""),
            Self::TooLarge | Self::Gzip(_) | Self::SelfScrape(_) => Cause::Permanent,
            Self::Client(error) => error.cause(),
        }
    }
}

impl From<SessionError> for FetchError {
    fn from(error: SessionError) -> Self {
        match error {
            SessionError::Client(error) => Self::Client(error),
            SessionError::Failed { url, reason } => Self::Transport {
                url: url.redacted(),
                reason,
            },
        }
    }
}

impl HttpClient {
    /// Creates a client for `config`. Unusable settings or files make its fetches fail; see
    /// [`HttpClient::check_config_is_usable`].
    pub fn new(config: &HttpConfig, shared: &ClientContext) -> Self {
        Self {
            session: Session::new(config, &shared.connection),
            shared: shared.clone(),
        }
    }

    /// Fails if the client's settings, or the files that they name, are currently unusable.
    /// Performs file I/O.
    pub fn check_config_is_usable(&self) -> Result<(), ClientError> {
        self.session.validate_http_client_config()
    }

    /// Sends a GET request and reads the response body. The timeout and the size limit hold
    /// regardless of how the server behaves.
    pub async fn fetch(&self, fetch: &FetchRequest<'_>) -> Result<FetchResponse, FetchError> {
        let progress = AtomicU64::new(0);
        let work = async {
            let request = SessionRequest {
                method: Method::GET,
                url: fetch.url,
                headers: fetch.headers,
                body: Bytes::new(),
                connection: None,
                connection_use: ConnectionUse::Shared,
            };
            self.read_response(self.session.send(request).await?, fetch, &progress)
                .await
        };
        tokio::time::timeout(fetch.timeout, work)
            .await
            .unwrap_or_else(|_| {
                Err(FetchError::Timeout {
                    url: fetch.url.redacted(),
                    read: progress.load(Ordering::Relaxed),
                })
            })
    }

    /// Like [`HttpClient::fetch`], with the retries and the renewal of rejected tokens that all
    /// service discovery has. Scrapes have neither: one target that always responds with 401 would
    /// cost a token at every scrape.
    pub async fn fetch_with_retries(
        &self,
        fetch: &FetchRequest<'_>,
    ) -> Result<FetchResponse, FetchError> {
        let send = || self.fetch(fetch);
        let attempt =
            |_| (self.session.credentials).renew_if_rejected(&send, has_rejected_credentials);
        let retrier = Retrier::new(DISCOVERY_RETRIES).with_time_limit(fetch.timeout);
        retrier.run(attempt).await
    }

    /// Checks the status and reads the body. `progress` tracks the number of decoded bytes.
    async fn read_response(
        &self,
        response: Response<Incoming>,
        fetch: &FetchRequest<'_>,
        progress: &AtomicU64,
    ) -> Result<FetchResponse, FetchError> {
        if response.status() != StatusCode::OK {
            return Err(FetchError::Status(response.status()));
        }

        let text = |name: HeaderName| -> String {
            response
                .headers()
                .get(name)
                .and_then(|v| v.to_str().ok())
                .unwrap_or("")
                .to_owned()
        };
        let content_type = text(CONTENT_TYPE);
        let gzip = text(CONTENT_ENCODING) == "gzip";

        let url = || fetch.url.redacted();
        let (body, permits) = body::read_limited_body(
            response.into_body(),
            gzip,
            (fetch.body_limit, fetch.paced),
            &self.shared.budget,
            progress,
            url,
        )
        .await?;
        Ok(FetchResponse {
            content_type,
            body,
            _permits: permits,
        })
    }
}

#[cfg(test)]
mod liveness_tests;
#[cfg(test)]
mod tests;
