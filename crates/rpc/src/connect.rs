//! Opens one connection to a peer: name resolution, TCP, TLS, handshake and HTTP/2.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioIo, TokioTimer};
use model::NodeId;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_rustls::TlsConnector;
use tonic::body::Body;

use crate::error::PeerError;
use crate::handshake::{self, HandshakeError, with_connect_timeout};
use crate::identity::{Identity, Lane, NodeNames, WIRE_VERSION};
use crate::io::{PeerStream, Stream};
use crate::metrics::{Metrics, PeerLane};
use crate::security::Security;
use crate::socket_owner::Ends;
use crate::wire::peer_client::PeerClient;

/// How long a connection is idle before it sends an HTTP/2 keep-alive ping.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait for the response to a keep-alive ping.
pub(crate) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The HTTP/2 flow-control window of one stream, in bytes.
pub(crate) const STREAM_WINDOW: u32 = 1 << 20;
/// The HTTP/2 flow-control window of a connection, in bytes. It must never be the bottleneck, or a
/// stalled reader would block all other streams.
pub(crate) const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// The maximum size of a request message: the largest possible log entry plus its overhead.
pub(crate) const MAX_REQUEST_BYTES: usize = 33 << 20;
/// The maximum size of one response message to a lookup or fragment request.
pub(crate) const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// The advice for two nodes of which only one uses TLS.
pub(crate) const TLS_TRANSITION_HINT: &str =
    "a running cluster turns it on with --cluster.transition=tls";

/// The gRPC client for one connection to a peer.
pub(crate) type Client = PeerClient<Channel>;

/// Adapts the sending side of an HTTP/2 connection to the service interface that tonic clients
/// need.
#[derive(Clone)]
pub(crate) struct Channel(SendRequest<Body>);

impl tower::Service<http::Request<Body>> for Channel {
    type Response = http::Response<hyper::body::Incoming>;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}

/// Runs hyper's tasks on a given runtime.
#[derive(Clone, Debug)]
pub(crate) struct RuntimeExecutor(pub(crate) Handle);

impl<F> hyper::rt::Executor<F> for RuntimeExecutor
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, future: F) {
        self.0.spawn(future);
    }
}

/// The parameters for opening a connection to a peer.
pub(crate) struct DialOptions<'a> {
    pub(crate) local_identity: Arc<Identity>,
    pub(crate) security: &'a Security,
    pub(crate) lane: Lane,
    /// The node that must be at the other end. `None` accepts any node.
    pub(crate) expected_node: Option<NodeId>,
    pub(crate) address: &'a str,
    /// The timeout of each round trip. One timeout for all four would keep a lane closed on a slow
    /// link over which the open lanes still work, so that the peer would go on leading its shards.
    pub(crate) timeout: Duration,
    pub(crate) names: &'a NodeNames,
    pub(crate) metrics: &'a Metrics,
}

impl DialOptions<'_> {
    pub(crate) fn peer_name_and_address(&self) -> String {
        match self.expected_node {
            Some(node) => self.names.name_with_address(node, self.address),
            None => self.address.to_owned(),
        }
    }

    /// Connects to the peer on the current Tokio runtime. Returns the gRPC client and the peer's
    /// identity.
    pub(crate) async fn connect_to_peer(&self) -> Result<(Client, Identity), PeerError> {
        let result = self.establish_connection().await;
        if let Some(node) = self.expected_node {
            let labels = PeerLane::new(node, self.lane);
            match result {
                Ok(_) => self.metrics.connects.get_or_create(&labels).inc(),
                Err(_) => self.metrics.connect_failures.get_or_create(&labels).inc(),
            };
        }
        result
    }

    fn unreachable_error(&self, reason: &(impl ToString + ?Sized)) -> PeerError {
        PeerError::Unreachable {
            peer: self.peer_name_and_address(),
            reason: reason.to_string(),
        }
    }

    /// Opens the stream for the handshake: with TLS, unless this node has none, or the peer has none
    /// and that is allowed.
    async fn open_stream(&self) -> Result<(Stream, Ends), PeerError> {
        let connect = async || {
            let connected = with_connect_timeout(self.timeout, self.connect_tcp()).await;
            connected
                .and_then(|stream| Ok((Ends::of(&stream)?, stream)))
                .map_err(|error| self.unreachable_error(&error))
        };
        let (ends, stream) = connect().await?;
        let reload = async {
            reload_peer_certificates_and_secret(self.security, self.metrics).await;
            io::Result::Ok(())
        };
        with_connect_timeout(self.timeout, reload)
            .await
            .map_err(|error| {
                self.unreachable_error(&format!("reading the credentials: {error}"))
            })?;
        let Some(tls) = &self.security.tls else {
            return Ok((Box::new(stream), ends));
        };

        let connector = TlsConnector::from(Arc::clone(&tls.current_tls_configs().client));
        let connecting = connector.connect(tls.server_name(), stream);
        match with_connect_timeout(self.timeout, connecting).await {
            Ok(stream) => Ok((Box::new(stream), ends)),
            // A rejected certificate must show now, and not only once plain text is turned off.
            Err(error) if !is_plain_text_response(&error) => {
                Err(self.unreachable_error(&format!("TLS: {error}")))
            }
            Err(_) if self.security.is_tls_optional => {
                let (ends, stream) = connect().await?;
                Ok((Box::new(stream), ends))
            }
            Err(_) => {
                Err(self.unreachable_error(&format!("it does not use TLS; {TLS_TRANSITION_HINT}")))
            }
        }
    }

    async fn establish_connection(&self) -> Result<(Client, Identity), PeerError> {
        // Boxed, because the state of a TLS handshake is large.
        let (mut stream, ends) = Box::pin(self.open_stream()).await?;
        let handshake_result = handshake::client_handshake(
            &mut stream,
            &self.local_identity,
            &self.security.secret,
            self.lane,
            WIRE_VERSION,
            self.timeout,
            || ends.check_same_user(),
        )
        .await;
        let (peer, secret) = handshake_result.map_err(|error| match error {
            HandshakeError::Io(error) => self.unreachable_error(&format!("handshake: {error}")),
            HandshakeError::Rejected(reason) => PeerError::Rejected {
                peer: self.peer_name_and_address(),
                reason,
            },
        })?;
        if self.expected_node.is_some_and(|node| node != peer.node) {
            let reason = format!(
                "node {} is now at its address",
                self.names.display_name(peer.node)
            );
            return Err(PeerError::Rejected {
                peer: self.peer_name_and_address(),
                reason,
            });
        }

        let labels = PeerLane::new(peer.node, self.lane);
        let counted = PeerStream {
            stream,
            secret: (self.security.secret.clone(), secret),
            sent: self.metrics.sent_bytes.get_or_create_owned(&labels),
            received: self.metrics.received_bytes.get_or_create_owned(&labels),
            peer: peer.node,
            revoked: self.metrics.revoked_connections.clone(),
        };

        let executor = RuntimeExecutor(Handle::current());
        let (sender, connection) = Builder::new(executor.clone())
            .timer(TokioTimer::new())
            .keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_frame_size(64 << 10)
            .handshake(TokioIo::new(counted))
            .await
            .map_err(|error| self.unreachable_error(&error))?;

        let open_connections = self.metrics.connections.get_or_create_owned(&labels);
        let peer_name = self.peer_name_and_address();
        open_connections.inc();
        executor.0.spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(peer = %peer_name, %error, "a connection to a peer ended");
            }
            open_connections.dec();
        });

        let origin = Uri::from_static("http://peer");
        let client = PeerClient::with_origin(Channel(sender), origin)
            .max_decoding_message_size(MAX_RESPONSE_BYTES)
            .max_encoding_message_size(MAX_REQUEST_BYTES);
        Ok((client, peer))
    }

    /// Opens a TCP connection to the first of the peer's resolved addresses that accepts it. The
    /// name is resolved on every attempt, because its addresses can change.
    async fn connect_tcp(&self) -> io::Result<TcpStream> {
        let mut last_error =
            io::Error::new(io::ErrorKind::NotFound, "the name resolves to no address");
        for address in tokio::net::lookup_host(self.address).await? {
            match TcpStream::connect(address).await {
                Ok(stream) => {
                    stream.set_nodelay(true)?;
                    return Ok(stream);
                }
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}

/// Whether a TLS handshake failed because the server responded with something other than TLS.
fn is_plain_text_response(error: &io::Error) -> bool {
    matches!(
        error.get_ref().and_then(|cause| cause.downcast_ref()),
        Some(rustls::Error::InvalidMessage(
            rustls::InvalidMessage::InvalidContentType
        ))
    )
}

/// Reloads the certificates and the secret if their files have changed. On failure, keeps the old
/// ones and reports the error in the log and in metrics.
pub(crate) async fn reload_peer_certificates_and_secret(security: &Security, metrics: &Metrics) {
    if security.tls.is_none() && !security.secret.has_file() {
        return;
    }

    let task_security = security.clone();
    let refreshed = tokio::task::spawn_blocking(move || {
        (
            task_security
                .tls
                .as_ref()
                .map_or(Ok(false), |tls| tls.reload_certificates_if_changed()),
            task_security.secret.reload_if_changed(),
        )
    });
    let (certificates, secret) = match refreshed.await {
        Ok(refreshed) => refreshed,
        Err(error) => {
            return tracing::warn!(%error, "failed to check the certificate and secret files for changes");
        }
    };

    match certificates {
        Ok(true) => {
            metrics.certificate_reloads.inc();
            tracing::info!("reloaded the peer certificate files");
        }
        Ok(false) => {}
        Err(error) => {
            metrics.certificate_errors.inc();
            tracing::warn!(%error, "failed to load the changed certificate files; keeping the previous ones");
        }
    }

    match secret {
        Ok(true) => {
            metrics.secret_reloads.inc();
            let valid = security.secret.valid_keys().len();
            tracing::info!(valid, "reloaded the cluster secret file");
        }
        Ok(false) => {}
        Err(error) => {
            metrics.secret_errors.inc();
            tracing::warn!(%error, "failed to load the changed cluster secret file; keeping the previous secret");
        }
    }

    if let Some(tls) = &security.tls {
        metrics.certificate_expiry.set(tls.certificate_expiry());
    }
}
