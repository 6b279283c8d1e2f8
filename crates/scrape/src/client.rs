//! The HTTP client of scrapes and of HTTP discovery: credentials, headers, TLS, proxies, redirects, bounded bodies.
//!
//! One client a job; connections are kept and reused. A fetch is bounded in time, in bytes after decompression, and in the
//! memory of all fetches together.

mod body;
mod caller;
mod no_proxy;
mod oauth2;
mod proxy;
mod resolver;
mod session;
mod socks;
mod tls;
mod transport;
mod url;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderName};
use http::{HeaderValue, Method, Response, StatusCode};
use hyper::body::Incoming;
use model::seam::Clock;
use tokio::sync::OwnedSemaphorePermit;

pub(crate) use body::BodyBudget;
pub use caller::{Call, CallError, Caller, Reply};
pub(crate) use session::{Ask, AskError, Session};
pub(crate) use url::Url;

use crate::config::HttpConfig;
use crate::discovery::Clusters;
use crate::error::ClientError;
use crate::metrics::Metrics;
use crate::secret::Source;

/// What each connection needs to know of the node.
#[derive(Clone)]
pub(crate) struct Common {
    /// Value of `User-Agent`.
    pub(crate) user_agent: HeaderValue,
    /// Time.
    pub(crate) clock: Arc<dyn Clock>,
}

/// What all clients of a node share.
#[derive(Clone)]
pub(crate) struct Shared {
    /// For connections.
    pub(crate) common: Common,
    /// Memory for bodies that are being read.
    pub(crate) budget: Arc<BodyBudget>,
    /// Figures.
    pub(crate) metrics: Metrics,
    /// Kubernetes clusters that jobs share.
    pub(crate) clusters: Arc<Clusters>,
}

/// A client with one configuration.
pub(crate) struct HttpClient {
    session: Session,
    shared: Shared,
}

/// One request.
pub(crate) struct Fetch<'a> {
    /// Where.
    pub(crate) url: &'a Url,
    /// Headers that carry no secrets; they follow redirects.
    pub(crate) headers: &'a [(HeaderName, HeaderValue)],
    /// Most bytes of the decoded body.
    pub(crate) body_limit: u64,
    /// Read with rests, since it is likely to be too large.
    pub(crate) paced: bool,
    /// Most time for all of it.
    pub(crate) timeout: Duration,
}

/// A body that arrived whole with status 200.
#[derive(Debug)]
pub(crate) struct Answer {
    /// Value of `Content-Type`, or empty.
    pub(crate) content_type: String,
    /// The decoded body.
    pub(crate) body: Vec<u8>,
    /// Its share of the memory for bodies.
    _shares: Vec<OwnedSemaphorePermit>,
}

impl Answer {
    /// What this process gave itself.
    pub(crate) fn own(content_type: String, body: Vec<u8>) -> Self {
        Self { content_type, body, _shares: Vec::new() }
    }
}

/// Why nothing usable arrived.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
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
    pub(crate) fn new(config: &HttpConfig, shared: &Shared) -> Self {
        Self { session: Session::new(config, &shared.common), shared: shared.clone() }
    }

    /// Fails when the settings, or the files that they name, cannot be used now. Reads files.
    pub(crate) fn check(&self) -> Result<(), ClientError> {
        self.session.check()
    }

    /// The figures that this client counts in.
    pub(crate) fn metrics(&self) -> &Metrics {
        &self.shared.metrics
    }

    /// Fetches a body. Whatever the server does, this ends within the timeout and the limit.
    pub(crate) async fn fetch(&self, fetch: &Fetch<'_>) -> Result<Answer, FetchError> {
        let progress = AtomicU64::new(0);
        let work = async {
            let ask = Ask {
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
        fetch: &Fetch<'_>,
        progress: &AtomicU64,
    ) -> Result<Answer, FetchError> {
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
        Ok(Answer { content_type, body, _shares: shares })
    }
}

/// The value of `User-Agent`, where `text` can be one.
pub(crate) fn user_agent(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or_else(|_| HeaderValue::from_static("isobar"))
}

fn header_value(name: &str, text: &str) -> Result<HeaderValue, ClientError> {
    let mut value = HeaderValue::from_str(text).map_err(|_| ClientError::Header(name.to_owned()))?;
    value.set_sensitive(true);
    Ok(value)
}

/// The text of a source; of a file without white space around it, as upstream.
async fn load(source: &Source, what: &'static str) -> Result<String, ClientError> {
    match source {
        Source::Inline(secret) => Ok(secret.expose().to_owned()),
        Source::File(path) => {
            let error = |source| ClientError::File { what, path: path.clone(), source };
            let bytes = tokio::fs::read(path).await.map_err(error)?;
            Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
        }
    }
}

/// An error with all its causes, as Go prints wrapped errors.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let shown = cause.to_string();
        if !text.contains(&shown) {
            text.push_str(": ");
            text.push_str(&shown);
        }
        next = cause.source();
    }
    text
}

#[cfg(test)]
mod liveness_tests;
#[cfg(test)]
mod tests;
