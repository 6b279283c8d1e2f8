//! The HTTP client for requests other than scrapes and discovery, such as notifications and remote
//! write.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use http_body_util::BodyExt as _;
use model::seam::Clock;
use tokio::time::{Instant, timeout_at};

use crate::common::{ConnectionContext, format_error_chain};
use crate::config::HttpConfig;
use crate::error::ClientError;
use crate::retry::{Cause, error_code};
use crate::secret::Secret;
use crate::session::{ConnectionSlot, SentCredentials, Session, SessionError, SessionRequest};
use crate::transport::ConnectionUse;
use crate::url::Url;

/// How long [`RequestClient::send_request_ignoring_body_errors`] waits for the response body after
/// receiving the status.
const BODY_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends requests with one configuration, reusing connections. Share it in an `Arc`.
///
/// A request is repeated only once, with new credentials, if the server rejects those that the
/// client has obtained.
pub struct RequestClient {
    session: Session,
}

/// A request for a [`RequestClient`], with its limits.
#[derive(Clone, Debug)]
pub struct OutboundRequest<'a> {
    /// The HTTP method.
    pub method: Method,
    /// The URL. A user and password in it are sent if the configuration has no credentials.
    pub url: &'a Secret,
    /// Request headers in addition to the configured ones. Except for authorization and cookies,
    /// they are also sent after a redirect to another host.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// The request body.
    pub body: Bytes,
    /// The maximum number of bytes that are read from the response body; the rest is ignored.
    pub response_limit: usize,
    /// The timeout for the whole request, including the response body.
    pub timeout: Duration,
}

/// A response to an [`OutboundRequest`], whatever its HTTP status.
#[derive(Debug)]
pub struct OutboundResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The response headers.
    pub headers: HeaderMap,
    /// The raw body, truncated at the request's limit.
    pub body: Vec<u8>,
}

/// A response whose body is read in chunks.
#[derive(Debug)]
pub struct StreamedResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The response headers.
    pub headers: HeaderMap,
    body: hyper::body::Incoming,
    timeout: Duration,
}

impl StreamedResponse {
    /// Returns the next chunk of the body, or `None` at its end. Fails if the connection breaks or
    /// stalls.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, String> {
        match tokio::time::timeout(self.timeout, self.body.frame()).await {
            Ok(Some(frame)) => Ok(Some(
                frame
                    .map_err(|error| format_error_chain(&error))?
                    .into_data()
                    .unwrap_or_default(),
            )),
            Ok(None) => Ok(None),
            Err(_) => Err(format!("the response stalled for {:?}", self.timeout)),
        }
    }
}

/// The reason why a request got no response. The message names the server but neither path nor
/// query, which are secrets for webhooks.
#[derive(Debug)]
pub struct CallError {
    /// The server as `http://host:port`, or empty if the URL is invalid.
    pub server: String,
    /// A description of the failure.
    pub reason: String,
    /// Whether a connection was established, in which case the server may have received the
    /// request.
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
    /// Creates a client for `config`. Unusable settings or files make its requests fail; see
    /// [`RequestClient::check_config`].
    pub fn new(config: &HttpConfig, user_agent: &str, clock: Arc<dyn Clock>) -> Self {
        Self::with_firewall(crate::Firewall::default(), config, user_agent, clock)
    }

    /// Creates a client that connects only to the addresses that `firewall` allows.
    pub fn with_firewall(
        firewall: crate::Firewall,
        config: &HttpConfig,
        user_agent: &str,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let context = ConnectionContext {
            user_agent: crate::common::user_agent(user_agent),
            clock,
            firewall,
        };
        Self {
            session: Session::new(config, &context),
        }
    }

    /// Fails if the client's settings, or the files that they name, are currently unusable.
    /// Performs file I/O.
    pub fn check_config(&self) -> Result<(), ClientError> {
        self.session.validate_http_client_config()
    }

    /// Returns the regional or configured endpoint of the AWS service that this client signs for.
    pub async fn aws_endpoint(&self) -> Result<Secret, ClientError> {
        self.session.aws_endpoint().await.map(Secret::new)
    }

    /// Sends a request and reads the response. Redirects are followed as by Go's client: 307 and
    /// 308 send the body again, and the others become a GET.
    pub async fn send_request(
        &self,
        call: OutboundRequest<'_>,
    ) -> Result<OutboundResponse, CallError> {
        self.send_request_and_read_response(call, false)
            .await
            .map(|(response, _)| response)
    }

    /// Like [`RequestClient::send_request`], but for a request that must not be repeated once the
    /// server has accepted it: a response body that breaks off or stalls is truncated instead of
    /// causing an error. Also returns the configured credentials that were sent, so that they can
    /// be redacted if the body repeats them.
    pub async fn send_request_ignoring_body_errors(
        &self,
        request: OutboundRequest<'_>,
    ) -> Result<(OutboundResponse, Vec<Secret>), CallError> {
        let (response, credentials) = self.send_request_and_read_response(request, true).await?;
        let values = credentials
            .iter()
            .flat_map(|credentials| credentials.0.values());
        Ok((
            response,
            values
                .map(|value| Secret::new(String::from_utf8_lossy(value.as_bytes())))
                .collect(),
        ))
    }

    /// Like [`RequestClient::send_request`], but streams a response body of any length. The timeout
    /// applies to the response headers and to each chunk, and `response_limit` does not apply.
    pub async fn send_with_streamed_response(
        &self,
        request: OutboundRequest<'_>,
    ) -> Result<StreamedResponse, String> {
        let is_rejected = |outcome: &Result<StreamedResponse, String>| {
            (outcome.as_ref())
                .is_ok_and(|head| rejects_credentials(head.status, &head.headers, &[]))
        };
        let attempt = || self.open_stream(request.clone());
        (self.session.credentials)
            .renew_if_rejected(attempt, is_rejected)
            .await
    }

    async fn open_stream(&self, request: OutboundRequest<'_>) -> Result<StreamedResponse, String> {
        let OutboundRequest {
            method,
            url,
            headers,
            body,
            timeout,
            ..
        } = request;
        let url = Url::parse(url.expose())?;
        let session_request = SessionRequest {
            method,
            url: &url,
            headers: &headers,
            body,
            connection: None,
            connection_use: ConnectionUse::Shared,
        };
        let response = tokio::time::timeout(timeout, self.session.send(session_request)).await;
        match response.map_err(|_| format!("no response within {timeout:?}"))? {
            Ok(response) => {
                let (head, body) = response.into_parts();
                Ok(StreamedResponse {
                    status: head.status.as_u16(),
                    headers: head.headers,
                    body,
                    timeout,
                })
            }
            Err(SessionError::Client(error)) => Err(error.to_string()),
            Err(SessionError::Failed { reason, .. }) => Err(reason),
        }
    }

    async fn send_request_and_read_response(
        &self,
        request: OutboundRequest<'_>,
        ignore_body_errors: bool,
    ) -> Result<(OutboundResponse, Option<SentCredentials>), CallError> {
        let is_rejected = |outcome: &Result<(OutboundResponse, _), CallError>| {
            (outcome.as_ref()).is_ok_and(|(response, _)| {
                rejects_credentials(response.status, &response.headers, &response.body)
            })
        };
        let attempt = || self.send_once(request.clone(), ignore_body_errors);
        (self.session.credentials)
            .renew_if_rejected(attempt, is_rejected)
            .await
    }

    async fn send_once(
        &self,
        request: OutboundRequest<'_>,
        ignore_body_errors: bool,
    ) -> Result<(OutboundResponse, Option<SentCredentials>), CallError> {
        let OutboundRequest {
            method,
            url,
            headers,
            body,
            response_limit,
            timeout,
        } = request;
        let url = Url::parse(url.expose()).map_err(|reason| CallError {
            server: String::new(),
            reason,
            sent: false,
        })?;

        let is_post = method == Method::POST;
        let connection_slot = ConnectionSlot::default();
        let is_sent = || {
            connection_slot
                .lock()
                .as_ref()
                .is_some_and(|connection| connection.connection_metadata().is_some())
        };
        let error = |url: &Url, reason: String| CallError {
            server: url.origin(),
            reason,
            sent: is_sent(),
        };
        let timed_out = || {
            // An HTTP/2 connection stays in the pool after a request times out. Poison it, so that
            // a retry does not use a connection that may be dead.
            if let Some(connection) = &*connection_slot.lock()
                && let Some(connected) = &*connection.connection_metadata()
            {
                connected.poison();
            }
            error(&url, format!("no response within {timeout:?}"))
        };

        let deadline = Instant::now() + timeout.min(Duration::from_secs(u32::MAX.into()));
        let session_request = SessionRequest {
            method,
            url: &url,
            headers: &headers,
            body,
            connection: Some(&connection_slot),
            connection_use: ConnectionUse::Shared,
        };
        let response = timeout_at(deadline, self.session.send(session_request))
            .await
            .map_err(|_| timed_out())?;
        let response = response.map_err(|failed| match failed {
            SessionError::Client(failed) => error(&url, failed.to_string()),
            SessionError::Failed { url, reason } => error(&url, reason),
        })?;

        let (mut head, mut incoming) = response.into_parts();
        let deadline = if ignore_body_errors {
            deadline.min(Instant::now() + BODY_TIMEOUT)
        } else {
            deadline
        };
        let mut body = Vec::new();
        while body.len() < response_limit {
            match timeout_at(deadline, incoming.frame()).await {
                Ok(Some(Ok(frame))) => {
                    let data = frame.into_data().unwrap_or_default();
                    body.extend_from_slice(&data[..data.len().min(response_limit - body.len())]);
                }
                Ok(None) => break,
                _ if ignore_body_errors => break,
                // The POST has succeeded, even though the response body broke off.
                Ok(Some(Err(_))) if is_post && head.status.is_success() => break,
                Ok(Some(Err(failed))) => return Err(error(&url, format_error_chain(&failed))),
                Err(_) => return Err(timed_out()),
            }
        }

        Ok((
            OutboundResponse {
                status: head.status.as_u16(),
                headers: head.headers,
                body,
            },
            head.extensions.remove(),
        ))
    }
}

fn rejects_credentials(status: u16, headers: &HeaderMap, body: &[u8]) -> bool {
    status >= 400 && Cause::of_response(status, &error_code(headers, body)) == Cause::Credentials
}
