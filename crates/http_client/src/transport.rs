//! Requests over pooled connections, with TLS files that may change.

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

/// Connections that nobody used for so long are closed.
const IDLE: Duration = Duration::from_secs(300);
/// An HTTP/2 connection is pinged after the first of these without a frame, and closed after the second without a response.
/// All requests to a server share it, and a load balancer that hangs still acknowledges TCP segments.
const PING: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(15));
/// Headers of an answer. Go bounds their bytes only; the library's own bound of 100 is one that exporters reach.
const MAX_HEADERS: usize = 2_000;

type Client = legacy::Client<proxy::HttpsConnector, Full<Bytes>>;

/// Connections with one configuration.
pub(crate) struct Transport {
    config: HttpConfig,
    proxy: Option<Proxy>,
    tls: tls::Reloading<Client>,
    common: ConnectionContext,
}

/// Why there is no answer.
pub(crate) enum SendError {
    /// The settings do not work (any more).
    Client(ClientError),
    /// Not connected, or the connection broke; the chain of causes.
    Failed(String),
}

impl Transport {
    /// Connections as `config` says; reads the files that TLS needs.
    pub(crate) fn new(config: &HttpConfig, common: &ConnectionContext) -> Result<Self, ClientError> {
        let proxy = config.proxy.as_ref().map(Proxy::new).transpose()?;
        let files = tls::Files::read(&config.tls)?;
        let client = build(config, proxy.clone(), &files, common)?;
        let tls = tls::Reloading::new(files, client, common.clock.monotonic());
        Ok(Self { config: config.clone(), proxy, tls, common: common.clone() })
    }

    /// Sends `request` to `url`, which its URI says too. When a connection that was kept from before turns out to be closed,
    /// a request that changes nothing is sent again, as Go's client does: servers close idle connections when they like.
    pub(crate) async fn send(
        &self,
        url: &Url,
        mut request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, SendError> {
        self.add_proxy_headers(url, request.headers_mut());
        let client = self.client().await.map_err(SendError::Client)?;
        let repeatable = matches!(*request.method(), Method::GET | Method::HEAD);
        loop {
            match client.request(request.clone()).await {
                Ok(response) => {
                    if let Some(kept) = response.extensions().get::<ConnectionReused>() {
                        kept.note_answer();
                    }
                    return Ok(response);
                }
                // Each turn uses up a kept connection, so this ends with a new one.
                Err(error) if repeatable && was_closed(&error) => {}
                Err(error) => return Err(SendError::Failed(reason(&error))),
            }
        }
    }

    /// Adds the credentials for the proxy that forwards requests to `url`, if any.
    pub(crate) fn add_proxy_headers(&self, url: &Url, headers: &mut HeaderMap) {
        if let Some(proxy) = &self.proxy {
            proxy.add_headers(url, headers);
        }
    }

    /// The client with the present content of the TLS files.
    async fn client(&self) -> Result<Client, ClientError> {
        let now = self.common.clock.monotonic();
        self.tls
            .current(now, &self.config.tls, |files| {
                build(&self.config, self.proxy.clone(), files, &self.common)
            })
            .await
    }
}

fn build(
    config: &HttpConfig,
    proxy: Option<Proxy>,
    files: &tls::Files,
    common: &ConnectionContext,
) -> Result<Client, ClientError> {
    let connector =
        proxy::connector(config, proxy, tls::client_config(&config.tls, files)?, &common.firewall)?;
    Ok(legacy::Client::builder(TokioExecutor::new())
        .pool_idle_timeout(IDLE)
        .pool_timer(TokioTimer::new())
        .timer(TokioTimer::new())
        .http2_keep_alive_interval(PING.0)
        .http2_keep_alive_timeout(PING.1)
        .http2_keep_alive_while_idle(true)
        // Heads as Go writes and reads them: embedded servers know no others.
        .http1_title_case_headers(true)
        .http1_max_headers(MAX_HEADERS)
        .http1_allow_obsolete_multiline_headers_in_responses(true)
        .http1_allow_spaces_after_header_name_in_responses(true)
        .http1_ignore_invalid_headers_in_responses(true)
        .build(connector))
}

/// Whether a connection that has answered before was closed instead of answering once more.
fn was_closed(error: &legacy::Error) -> bool {
    let mut extensions = Extensions::new();
    if let Some(connected) = error.connect_info() {
        connected.get_extras(&mut extensions);
    }
    let kept = extensions.get::<ConnectionReused>().is_some_and(ConnectionReused::has_answered);
    let cause = error.source().and_then(|cause| cause.downcast_ref::<hyper::Error>());
    kept && cause.is_some_and(|cause| !cause.is_parse() && !cause.is_user() && !cause.is_timeout())
}

/// Messages of libraries, and their meaning for an operator.
const WORDING: [(&str, &str); 8] = [
    ("tcp connect error", "failed to connect"),
    ("Connection refused", "Connection refused (nothing listens on that port)"),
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
    ("UnknownIssuer", "signed by an unknown authority; set ca_file in tls_config"),
];

/// The causes of an error, and what an operator can do about some of them.
fn reason(error: &legacy::Error) -> String {
    // The outermost error names only a stage inside the library.
    let text = crate::common::chain(error.source().unwrap_or(error));
    let text = text.split(" (os error ").next().unwrap_or_default();
    let text = WORDING.iter().fold(text.to_owned(), |text, (library, own)| text.replace(library, own));
    let hint = match tls_cause(error) {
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

/// The failure of TLS among the causes of `error`.
fn tls_cause(error: &legacy::Error) -> Option<&rustls::Error> {
    let mut next = error.source();
    while let Some(cause) = next {
        if let Some(found) = cause.downcast_ref::<rustls::Error>() {
            return Some(found);
        }
        // An I/O error shows what it wraps but does not name it as its source.
        let wrapped = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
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
