//! The HTTP client for other outgoing requests, such as notifications.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use http_body_util::BodyExt as _;
use model::seam::Clock;
use tokio::time::{Instant, timeout_at};

use crate::common::{ConnectionContext, chain};
use crate::config::HttpConfig;
use crate::error::ClientError;
use crate::secret::Secret;
use crate::session::{AskError, ConnectionSlot, Credentials, Session, SessionRequest};
use crate::url::Url;

/// How long [`RequestClient::deliver`] waits for a body once it has the status.
const BODY_WAIT: Duration = Duration::from_secs(3);

/// Sends requests with one configuration; connections are kept. To be shared in an `Arc`.
pub struct RequestClient {
    session: Session,
}

/// One request.
#[derive(Debug)]
pub struct OutboundRequest<'a> {
    /// Its method.
    pub method: Method,
    /// Where to; user and password in it are sent when the configuration has no credentials.
    pub url: &'a Secret,
    /// Headers beside the configured ones; they follow redirects to any host.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// Its body.
    pub body: Bytes,
    /// Bytes of the answer's body that are read; the rest is left.
    pub answer_limit: usize,
    /// Most time for all of it.
    pub timeout: Duration,
}

/// An answer, whatever its status.
#[derive(Debug)]
pub struct OutboundResponse {
    /// The status.
    pub status: u16,
    /// The headers.
    pub headers: HeaderMap,
    /// The body as it came, cut at the limit.
    pub body: Vec<u8>,
}

/// A response whose body is read piece by piece.
#[derive(Debug)]
pub struct StreamedResponse {
    /// The status.
    pub status: u16,
    /// The headers.
    pub headers: HeaderMap,
    body: hyper::body::Incoming,
    timeout: Duration,
}

impl StreamedResponse {
    /// The next piece of the body; `None` at its end. Fails if the body breaks off or stalls.
    pub async fn piece(&mut self) -> Result<Option<Bytes>, String> {
        match tokio::time::timeout(self.timeout, self.body.frame()).await {
            Ok(Some(frame)) => {
                Ok(Some(frame.map_err(|failed| chain(&failed))?.into_data().unwrap_or_default()))
            }
            Ok(None) => Ok(None),
            Err(_) => Err(format!("the response stalled for {:?}", self.timeout)),
        }
    }
}

/// Why there is no answer. Its text names the server but neither path nor query: those of webhooks are secrets.
#[derive(Debug)]
pub struct CallError {
    /// `http://host:port`, or empty when the URL is none.
    pub server: String,
    /// What went wrong.
    pub reason: String,
    /// Whether there was a connection: then the server may have got the request.
    pub sent: bool,
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let colon = if self.server.is_empty() { "" } else { ": " };
        write!(f, "{}{colon}{}", self.server, self.reason)
    }
}

impl std::error::Error for CallError {}

impl RequestClient {
    /// A client for `config`. Settings and files that cannot be used fail the calls, not this: see [`RequestClient::check`].
    pub fn new(config: &HttpConfig, user_agent: &str, clock: Arc<dyn Clock>) -> Self {
        Self::behind(crate::Firewall::default(), config, user_agent, clock)
    }

    /// The same, with connections only where `firewall` allows them.
    pub fn behind(
        firewall: crate::Firewall,
        config: &HttpConfig,
        user_agent: &str,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let common = ConnectionContext { user_agent: crate::common::user_agent(user_agent), clock, firewall };
        Self { session: Session::new(config, &common) }
    }

    /// Fails when the settings, or the files that they name, cannot be used now. Reads files.
    pub fn check(&self) -> Result<(), ClientError> {
        self.session.check()
    }

    /// The regional or configured endpoint of the AWS service that this client signs for.
    pub async fn aws_endpoint(&self) -> Result<Secret, ClientError> {
        self.session.aws_endpoint().await.map(Secret::new)
    }

    /// Sends a request and reads the answer. Redirects are followed as by Go's client: 307 and 308 send the body again, the
    /// others become a GET.
    pub async fn call(&self, call: OutboundRequest<'_>) -> Result<OutboundResponse, CallError> {
        self.exchange(call, false).await.map(|(reply, _)| reply)
    }

    /// As [`RequestClient::call`], for a request that must not be repeated once the server has accepted it: a body that breaks off or
    /// stalls is cut short and is no error. Also returns the configured credentials that were sent, which the body may repeat.
    pub async fn deliver(
        &self,
        call: OutboundRequest<'_>,
    ) -> Result<(OutboundResponse, Vec<Secret>), CallError> {
        let (reply, credentials) = self.exchange(call, true).await?;
        let values = credentials.iter().flat_map(|credentials| credentials.0.values());
        Ok((reply, values.map(|value| Secret::new(String::from_utf8_lossy(value.as_bytes()))).collect()))
    }

    /// As [`RequestClient::call`], for a body of any length. The timeout applies to the head and to each piece, and
    /// `answer_limit` does not apply.
    pub async fn stream(&self, call: OutboundRequest<'_>) -> Result<StreamedResponse, String> {
        let OutboundRequest { method, url, headers, body, timeout, .. } = call;
        let url = Url::parse(url.expose())?;
        let ask = SessionRequest { method, url: &url, headers: &headers, body, connection: None };
        let response = tokio::time::timeout(timeout, self.session.ask(ask)).await;
        match response.map_err(|_| format!("no response within {timeout:?}"))? {
            Ok(response) => {
                let (head, body) = response.into_parts();
                Ok(StreamedResponse { status: head.status.as_u16(), headers: head.headers, body, timeout })
            }
            Err(AskError::Client(failed)) => Err(failed.to_string()),
            Err(AskError::Failed { reason, .. }) => Err(reason),
        }
    }

    async fn exchange(
        &self,
        call: OutboundRequest<'_>,
        status_suffices: bool,
    ) -> Result<(OutboundResponse, Option<Credentials>), CallError> {
        let OutboundRequest { method, url, headers, body, answer_limit, timeout } = call;
        let url = Url::parse(url.expose()).map_err(|reason| CallError {
            server: String::new(),
            reason,
            sent: false,
        })?;
        let posts = method == Method::POST;
        let carrier = ConnectionSlot::default();
        let is_sent =
            || carrier.lock().as_ref().is_some_and(|connection| connection.connection_metadata().is_some());
        let error = |url: &Url, reason: String| CallError { server: url.origin(), reason, sent: is_sent() };
        let timed_out = || {
            // An HTTP/2 connection outlives its requests: the retry must not go into one that may be dead.
            if let Some(connection) = &*carrier.lock()
                && let Some(connected) = &*connection.connection_metadata()
            {
                connected.poison();
            }
            error(&url, format!("no response within {timeout:?}"))
        };
        let deadline = Instant::now() + timeout.min(Duration::from_secs(u32::MAX.into()));
        let ask = SessionRequest { method, url: &url, headers: &headers, body, connection: Some(&carrier) };
        let response = timeout_at(deadline, self.session.ask(ask)).await.map_err(|_| timed_out())?;
        let response = response.map_err(|failed| match failed {
            AskError::Client(failed) => error(&url, failed.to_string()),
            AskError::Failed { url, reason } => error(&url, reason),
        })?;
        let (mut head, mut incoming) = response.into_parts();
        let deadline = if status_suffices { deadline.min(Instant::now() + BODY_WAIT) } else { deadline };
        let mut body = Vec::new();
        while body.len() < answer_limit {
            match timeout_at(deadline, incoming.frame()).await {
                Ok(Some(Ok(frame))) => {
                    let data = frame.into_data().unwrap_or_default();
                    body.extend_from_slice(&data[..data.len().min(answer_limit - body.len())]);
                }
                Ok(None) => break,
                _ if status_suffices => break,
                // What was asked for is done, though the answer breaks off.
                Ok(Some(Err(_))) if posts && head.status.is_success() => break,
                Ok(Some(Err(failed))) => return Err(error(&url, chain(&failed))),
                Err(_) => return Err(timed_out()),
            }
        }
        Ok((
            OutboundResponse { status: head.status.as_u16(), headers: head.headers, body },
            head.extensions.remove(),
        ))
    }
}
