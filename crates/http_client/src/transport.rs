//! Sends single HTTP requests over pooled connections. The pool is rebuilt when the TLS files
//! change.

use std::error::Error as _;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::{Extensions, HeaderMap, Method, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::{AlertDescription, PeerIncompatible};

use crate::common::ConnectionContext;
use crate::config::HttpConfig;
use crate::error::ClientError;
use crate::proxy::{self, ConnectionReused, Proxy};
use crate::tls;
use crate::url::Url;

/// How long a pooled connection may stay idle before it is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// The idle time after which an HTTP/2 connection is pinged, and the time without a reply after
/// which it is closed. Pings are needed because all requests to a server share the connection, and
/// a load balancer that hangs still acknowledges TCP segments.
const HTTP2_KEEPALIVE: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(15));
/// The maximum number of response headers. Go limits only their total size, and some exporters
/// reach hyper's default limit of 100.
const MAX_HEADERS: usize = 2_000;

type Client = legacy::Client<proxy::HttpsConnector, Full<Bytes>>;

/// Which connection carries a request.
#[derive(Clone, Copy)]
pub(crate) enum ConnectionUse {
    /// One from the pool, which HTTP/2 shares among concurrent requests.
    Shared,
    /// A new one that closes with the response. For requests that stay open: servers limit the
    /// streams of an HTTP/2 connection, and hyper then waits for one to end instead of connecting again.
    Own,
}

#[derive(Clone)]
struct Clients {
    pooled: Client,
    unpooled: Client,
}

/// A connection pool with one configuration.
pub(crate) struct Transport {
    config: HttpConfig,
    proxy: Option<Proxy>,
    tls: tls::Reloading<Clients>,
    context: ConnectionContext,
}

/// The reason why a single request got no response.
pub(crate) enum SendError {
    /// The client's settings are invalid, or have become unusable.
    Client(ClientError),
    /// The connection failed or broke. The text is the chain of causes.
    Failed(String),
}

impl Transport {
    /// Creates a connection pool for `config`. Reads the TLS files.
    pub(crate) fn new(
        config: &HttpConfig,
        context: &ConnectionContext,
    ) -> Result<Self, ClientError> {
        let proxy = config.proxy.as_ref().map(Proxy::new).transpose()?;
        let files = tls::TlsFiles::read(&config.tls)?;
        let clients = build_clients(config, proxy.clone(), &files, context)?;
        let tls = tls::Reloading::new(files, clients, context.clock.monotonic_time());
        Ok(Self {
            config: config.clone(),
            proxy,
            tls,
            context: context.clone(),
        })
    }

    /// Sends `request`, whose URI must equal `url`. If a pooled connection turns out to be closed,
    /// a GET or HEAD request is sent again, as by Go's client, because servers may close idle
    /// connections at any time.
    pub(crate) async fn send(
        &self,
        url: &Url,
        mut request: Request<Full<Bytes>>,
        connection_use: ConnectionUse,
    ) -> Result<Response<Incoming>, SendError> {
        self.add_proxy_headers(url, request.headers_mut());
        let clients = self.current_clients().await.map_err(SendError::Client)?;
        let client = match connection_use {
            ConnectionUse::Shared => clients.pooled,
            ConnectionUse::Own => clients.unpooled,
        };
        let is_idempotent = matches!(*request.method(), Method::GET | Method::HEAD);

        loop {
            match client.request(request.clone()).await {
                Ok(response) => {
                    if let Some(reused) = response.extensions().get::<ConnectionReused>() {
                        reused.mark_connection_as_reused();
                    }
                    return Ok(response);
                }
                // Retry on a stale connection. Each retry discards one pooled connection, so the
                // loop ends at the latest when a new connection is opened.
                Err(error) if is_idempotent && is_stale_connection_error(&error) => {}
                Err(error) => return Err(SendError::Failed(format_http_error_with_hint(&error))),
            }
        }
    }

    /// Adds the credentials for the proxy that forwards requests to `url`, if any.
    pub(crate) fn add_proxy_headers(&self, url: &Url, headers: &mut HeaderMap) {
        if let Some(proxy) = &self.proxy {
            proxy.add_authorization(url, headers);
        }
    }

    /// Returns hyper's clients, rebuilding them first if the TLS files have changed.
    async fn current_clients(&self) -> Result<Clients, ClientError> {
        let now = self.context.clock.monotonic_time();
        self.tls
            .get_or_reload_from_tls_files(now, &self.config.tls, |files| {
                build_clients(&self.config, self.proxy.clone(), files, &self.context)
            })
            .await
    }
}

fn build_clients(
    config: &HttpConfig,
    proxy: Option<Proxy>,
    files: &tls::TlsFiles,
    context: &ConnectionContext,
) -> Result<Clients, ClientError> {
    let connector = proxy::build_https_connector(
        config,
        proxy,
        tls::build_rustls_config(&config.tls, files)?,
        &context.firewall,
    )?;
    let mut builder = legacy::Client::builder(TokioExecutor::new());
    builder
        .pool_idle_timeout(IDLE_TIMEOUT)
        .pool_timer(TokioTimer::new())
        .timer(TokioTimer::new())
        .http2_keep_alive_interval(HTTP2_KEEPALIVE.0)
        .http2_keep_alive_timeout(HTTP2_KEEPALIVE.1)
        .http2_keep_alive_while_idle(true)
        // Write and read headers as Go does, because some embedded servers work only that way.
        .http1_title_case_headers(true)
        .http1_max_headers(MAX_HEADERS)
        .http1_allow_obsolete_multiline_headers_in_responses(true)
        .http1_allow_spaces_after_header_name_in_responses(true)
        .http1_ignore_invalid_headers_in_responses(true);
    Ok(Clients {
        pooled: builder.build(connector.clone()),
        unpooled: builder.pool_max_idle_per_host(0).build(connector),
    })
}

/// Returns whether a reused connection was closed instead of delivering another response.
fn is_stale_connection_error(error: &legacy::Error) -> bool {
    let mut extensions = Extensions::new();
    if let Some(connected) = error.connect_info() {
        connected.get_extras(&mut extensions);
    }
    let was_reused = extensions
        .get::<ConnectionReused>()
        .is_some_and(ConnectionReused::has_carried_a_response);
    let cause = error
        .source()
        .and_then(|cause| cause.downcast_ref::<hyper::Error>());
    was_reused
        && cause.is_some_and(|cause| !cause.is_parse() && !cause.is_user() && !cause.is_timeout())
}

/// Error messages of libraries, and the replacements that explain them to an operator.
const ERROR_REWORDINGS: [(&str, &str); 8] = [
    ("tcp connect error", "failed to connect"),
    (
        "Connection refused",
        "Connection refused (nothing listens on that port)",
    ),
    ("failed to lookup address information: ", ""),
    ("dns error", "failed to resolve the host name"),
    (
        "received corrupt message of type InvalidContentType",
        "the server does not use TLS on this port; use http instead of https",
    ),
    (
        "invalid HTTP version parsed",
        "the response is not HTTP; check the port, and whether it requires https",
    ),
    (
        "connection closed before message completed",
        "the server closed the connection without a complete response",
    ),
    (
        "UnknownIssuer",
        "signed by an unknown authority; set ca_file in tls_config",
    ),
];

/// Describes the causes of an error, with a hint for the operator where one is known.
fn format_http_error_with_hint(error: &legacy::Error) -> String {
    // Skip hyper's outermost error, which only names an internal stage of the request.
    let text = crate::common::format_error_chain(error.source().unwrap_or(error));
    let text = text.split(" (os error ").next().unwrap_or_default();
    let text = ERROR_REWORDINGS
        .iter()
        .fold(text.to_owned(), |text, (library, replacement)| {
            text.replace(library, replacement)
        });

    let hint = match find_tls_error(error) {
        Some(rustls::Error::AlertReceived(
            AlertDescription::HandshakeFailure | AlertDescription::InsufficientSecurity,
        )) => {
            "the server may require a client certificate, or offer only cipher suites that are not supported: TLS 1.2 is \
             supported with ECDHE and AES-GCM or ChaCha20-Poly1305, not with CBC or RSA key exchange"
        }
        Some(
            rustls::Error::AlertReceived(AlertDescription::ProtocolVersion)
            | rustls::Error::PeerIncompatible(
                PeerIncompatible::ServerDoesNotSupportTls12Or13
                | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig,
            ),
        ) => "TLS 1.2 and 1.3 are supported, within min_version and max_version of tls_config",
        _ => return text,
    };
    format!("{text} ({hint})")
}

/// Returns the TLS error among the causes of `error`, if there is one.
fn find_tls_error(error: &legacy::Error) -> Option<&rustls::Error> {
    let mut next = error.source();
    while let Some(cause) = next {
        if let Some(found) = cause.downcast_ref::<rustls::Error>() {
            return Some(found);
        }
        // `io::Error::source` skips the error that it wraps, so look at the wrapped error
        // explicitly.
        let wrapped = cause
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref);
        if let Some(found) = wrapped.and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
            return Some(found);
        }
        next = match wrapped {
            Some(inner) => Some(inner),
            None => cause.source(),
        };
    }
    None
}
