//! The HTTP client of scrapes and of HTTP discovery: credentials, headers, TLS, proxies, redirects, bounded bodies.
//!
//! One client a job; connections are kept and reused. A fetch is bounded in time, in bytes after decompression, and in the
//! memory of all fetches together.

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

use crate::common::ConnectionContext;
use crate::config::HttpConfig;
use crate::error::ClientError;
use crate::session::{AskError, Session, SessionRequest};
use crate::url::Url;

/// What all clients of a node share.
#[derive(Clone)]
pub struct ClientContext {
    /// For connections.
    pub common: ConnectionContext,
    /// Memory for bodies that are being read.
    pub budget: Arc<BodyBudget>,
}

/// A client with one configuration.
pub struct HttpClient {
    session: Session,
    shared: ClientContext,
}

/// One request.
pub struct FetchRequest<'a> {
    /// Where.
    pub url: &'a Url,
    /// Headers that carry no secrets; they follow redirects.
    pub headers: &'a [(HeaderName, HeaderValue)],
    /// Most bytes of the decoded body.
    pub body_limit: u64,
    /// Read with rests, since it is likely to be too large.
    pub paced: bool,
    /// Most time for all of it.
    pub timeout: Duration,
}

/// A body that arrived whole with status 200.
#[derive(Debug)]
pub struct FetchResponse {
    /// Value of `Content-Type`, or empty.
    pub content_type: String,
    /// The decoded body.
    pub body: Vec<u8>,
    /// Its share of the memory for bodies.
    _shares: Vec<OwnedSemaphorePermit>,
}

impl FetchResponse {
    /// What this process gave itself.
    pub fn own(content_type: String, body: Vec<u8>) -> Self {
        Self { content_type, body, _shares: Vec::new() }
    }
}

/// Why nothing usable arrived.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The time was over.
    #[error("Get {url:?}: context deadline exceeded")]
    Timeout {
        /// What was asked for.
        url: String,
        /// Bytes of the decoded body that had come.
        read: u64,
    },
    /// Not connected, or the connection broke.
    #[error("Get {url:?}: {reason}")]
    Transport {
        /// What was asked for.
        url: String,
        /// The chain of causes.
        reason: String,
    },
    /// The answer was not 200.
    #[error("server returned HTTP status {0}")]
    Status(StatusCode),
    /// The decoded body has more bytes than allowed.
    #[error("body size limit exceeded")]
    TooLarge,
    /// The body does not decompress.
    #[error("gzip: {0}")]
    Gzip(String),
    /// The node's own metrics could not be written.
    #[error("{0}")]
    Own(String),
    /// The client's own settings do not work (any more).
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl From<AskError> for FetchError {
    fn from(error: AskError) -> Self {
        match error {
            AskError::Client(error) => Self::Client(error),
            AskError::Failed { url, reason } => Self::Transport { url: url.redacted(), reason },
        }
    }
}

impl HttpClient {
    /// A client for `config`. Settings and files that cannot be used fail its fetches: see [`HttpClient::check`].
    pub fn new(config: &HttpConfig, shared: &ClientContext) -> Self {
        Self { session: Session::new(config, &shared.common), shared: shared.clone() }
    }

    /// Fails when the settings, or the files that they name, cannot be used now. Reads files.
    pub fn check(&self) -> Result<(), ClientError> {
        self.session.check()
    }

    /// Fetches a body. Whatever the server does, this ends within the timeout and the limit.
    pub async fn fetch(&self, fetch: &FetchRequest<'_>) -> Result<FetchResponse, FetchError> {
        let progress = AtomicU64::new(0);
        let work = async {
            let ask = SessionRequest {
                method: Method::GET,
                url: fetch.url,
                headers: fetch.headers,
                body: Bytes::new(),
                connection: None,
            };
            self.read(self.session.ask(ask).await?, fetch, &progress).await
        };
        tokio::time::timeout(fetch.timeout, work).await.unwrap_or_else(|_| {
            Err(FetchError::Timeout { url: fetch.url.redacted(), read: progress.load(Ordering::Relaxed) })
        })
    }

    /// `progress` follows the bytes of the decoded body.
    async fn read(
        &self,
        response: Response<Incoming>,
        fetch: &FetchRequest<'_>,
        progress: &AtomicU64,
    ) -> Result<FetchResponse, FetchError> {
        if response.status() != StatusCode::OK {
            return Err(FetchError::Status(response.status()));
        }
        let text = |name: HeaderName| -> String {
            response.headers().get(name).and_then(|v| v.to_str().ok()).unwrap_or("").to_owned()
        };
        let (content_type, gzip) = (text(CONTENT_TYPE), text(CONTENT_ENCODING) == "gzip");
        let url = || fetch.url.redacted();
        let (body, shares) = body::read(
            response.into_body(),
            gzip,
            (fetch.body_limit, fetch.paced),
            &self.shared.budget,
            progress,
            url,
        )
        .await?;
        Ok(FetchResponse { content_type, body, _shares: shares })
    }
}

#[cfg(test)]
mod liveness_tests;
#[cfg(test)]
mod tests;
