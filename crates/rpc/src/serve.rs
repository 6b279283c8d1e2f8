//! The peer port: accepts connections, then TLS, the handshake, and gRPC over HTTP/2.
//!
//! No HTTP/2 is read before the handshake has succeeded. Handshakes have a timeout and a
//! concurrency limit. At the limit, the oldest handshake of the address with the most pending
//! handshakes is dropped, so idle connections cannot lock nodes out. A connection is closed when
//! its node leaves the cluster or its secret is no longer valid.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hyper::server::conn::http2::Builder;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use model::NodeId;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use crate::connect::{
    CONNECTION_WINDOW, KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT, MAX_REQUEST_BYTES, RuntimeExecutor,
    STREAM_WINDOW, TLS_TRANSITION_HINT, reload_peer_certificates_and_secret,
};
use crate::grpc_handler::GrpcHandler;
use crate::handshake::{self, AcceptedPeer, HandshakeError};
use crate::identity::{Lane, LocalIdentity};
use crate::io::{PeerStream, Stream};
use crate::metrics::{Metrics, PeerLane};
use crate::peers::Runtimes;
use crate::rate_limit::RateLimiter;
use crate::security::Security;
use crate::service::{AdmissionKind, PeerService};
use crate::socket_owner::Ends;
use crate::wire::peer_server::PeerServer;

/// The maximum number of connections that are in the TLS or peer handshake at the same time.
const MAX_PENDING_HANDSHAKES: usize = 64;

/// The minimum time between log lines about rejected connections, so that unauthenticated clients
/// cannot fill the disk.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// How often to check the certificate and secret files for changes, and whether open connections
/// are still authorized.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often a node logs that it still admits peers without TLS or without the secret.
const TRANSITION_WARNING_INTERVAL: Duration = Duration::from_secs(3600);

/// The first byte of a TLS connection. A handshake message that began with it would be too long.
const TLS_HANDSHAKE_RECORD: u8 = 0x16;

/// The connections that are in the TLS or peer handshake, oldest first.
#[derive(Default)]
struct PendingHandshakes(VecDeque<(IpAddr, AbortHandle)>);

impl PendingHandshakes {
    /// If `MAX_PENDING_HANDSHAKES` is reached, aborts the oldest handshake of the IP address that
    /// has the most pending handshakes. Returns whether a handshake was aborted.
    fn abort_handshake_if_at_limit(&mut self) -> bool {
        self.0.retain(|(_, handshake)| !handshake.is_finished());
        if self.0.len() < MAX_PENDING_HANDSHAKES {
            return false;
        }

        let mut by_source: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for (from, _) in &self.0 {
            *by_source.entry(*from).or_default() += 1;
        }

        let busiest_source = by_source
            .into_iter()
            .max_by_key(|(_, count)| *count)
            .map(|(from, _)| from);
        let oldest = self
            .0
            .iter()
            .position(|(from, _)| Some(*from) == busiest_source);
        if let Some((_, handshake)) = oldest.and_then(|index| self.0.remove(index)) {
            handshake.abort();
        }
        true
    }
}

/// The state for rate-limiting log lines about rejected connections.
#[derive(Default)]
struct RejectionLog {
    last_logged_at: Option<Instant>,
    suppressed: u64,
}

/// The configuration of the peer port.
#[derive(Clone, Debug)]
pub struct ServeConfig {
    /// The timeout for the TLS and peer handshakes of an incoming connection. Default 3 s.
    pub handshake_timeout: Duration,
    /// The maximum number of open connections. Default 1024.
    pub max_connections: usize,
    /// The combined rate limit of all outgoing snapshots, or 0 for no limit. Default 64 MiB per
    /// second.
    pub snapshot_bytes_per_second: u64,
}

impl Default for ServeConfig {
    fn default() -> Self {
        Self {
            handshake_timeout: Duration::from_secs(3),
            max_connections: 1024,
            snapshot_bytes_per_second: 64 << 20,
        }
    }
}

/// A handle to the running peer server. Dropping it closes the port and all its connections.
#[derive(Debug)]
pub struct ServerHandle {
    task: JoinHandle<()>,
    close: tokio::sync::watch::Sender<bool>,
    snapshot_rate_limiter: Arc<RateLimiter>,
}

impl ServerHandle {
    /// Returns the rate limiter that all outgoing snapshots share.
    pub fn snapshot_rate_limiter(&self) -> Arc<RateLimiter> {
        Arc::clone(&self.snapshot_rate_limiter)
    }
}

impl Drop for ServerHandle {
    fn drop(&mut self) {
        self.close.send_replace(true);
        self.task.abort();
    }
}

struct ServerState {
    service: Arc<dyn PeerService>,
    local_identity: LocalIdentity,
    security: Security,
    config: ServeConfig,
    runtimes: Runtimes,
    metrics: Metrics,
    snapshot_rate_limiter: Arc<RateLimiter>,
    open_connections: AtomicUsize,
    rejection_log: Mutex<RejectionLog>,
    close: tokio::sync::watch::Receiver<bool>,
}

/// Serves peers on `listener` until the returned handle is dropped. Connections of the control lane
/// run on Raft's runtime.
pub fn start_peer_rpc_server(
    listener: TcpListener,
    service: Arc<dyn PeerService>,
    local_identity: LocalIdentity,
    security: Security,
    config: ServeConfig,
    runtimes: Runtimes,
    metrics: Metrics,
) -> ServerHandle {
    let (close, closed) = tokio::sync::watch::channel(false);
    let snapshot_rate_limiter = Arc::new(RateLimiter::new(config.snapshot_bytes_per_second));
    let open_connections = AtomicUsize::new(0);
    let data_runtime = runtimes.data.clone();
    let rejection_log = Mutex::default();
    let shared_limiter = Arc::clone(&snapshot_rate_limiter);
    let server = ServerState {
        service,
        local_identity,
        security,
        config,
        runtimes,
        metrics,
        snapshot_rate_limiter,
        open_connections,
        rejection_log,
        close: closed,
    };
    let server = Arc::new(server);

    data_runtime.spawn(reload_credentials_periodically(Arc::clone(&server)));
    let warnings = server.security.transition_warnings();
    if !warnings.is_empty() {
        server.metrics.transition.set(1);
        data_runtime.spawn(warn_periodically(warnings, server.close.clone()));
    }
    ServerHandle {
        task: data_runtime.spawn(accept_peer_connections(listener, server)),
        close,
        snapshot_rate_limiter: shared_limiter,
    }
}

/// Periodically reloads changed certificate and secret files until the port is closed.
async fn reload_credentials_periodically(server: Arc<ServerState>) {
    let mut close = server.close.clone();
    loop {
        reload_peer_certificates_and_secret(&server.security, &server.metrics).await;
        // An error from `wait_for` means that the server handle was dropped.
        if tokio::time::timeout(RECHECK_INTERVAL, close.wait_for(|closed| *closed))
            .await
            .is_ok()
        {
            return;
        }
    }
}

/// Logs `warnings` now, and again and again until the port is closed.
async fn warn_periodically(
    warnings: Vec<&'static str>,
    mut close: tokio::sync::watch::Receiver<bool>,
) {
    loop {
        for warning in &warnings {
            tracing::warn!("{warning}");
        }
        let closed = close.wait_for(|closed| *closed);
        if tokio::time::timeout(TRANSITION_WARNING_INTERVAL, closed)
            .await
            .is_ok()
        {
            return;
        }
    }
}

async fn accept_peer_connections(listener: TcpListener, server: Arc<ServerState>) {
    let mut handshakes = PendingHandshakes::default();
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // Accepting fails, for example, when file descriptors run out. Wait before
                // retrying, so that other connections can close and free some.
                tracing::warn!(%error, "failed to accept a peer connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };

        if handshakes.abort_handshake_if_at_limit() {
            server.metrics.count_rejection("crowded");
        }

        let server = Arc::clone(&server);
        let handshake_task = server.runtimes.data.clone().spawn(async move {
            if server.open_connections.load(Ordering::Relaxed) >= server.config.max_connections {
                server.metrics.count_rejection("too_many_connections");
                return;
            }

            let result = tokio::time::timeout(
                server.config.handshake_timeout,
                server.authenticate_connection(stream),
            )
            .await;
            match result {
                Ok(Ok((stream, peer))) => server.clone().spawn_peer_connection_task(stream, peer),
                Ok(Err((kind, reason))) => {
                    server.metrics.count_rejection(kind);
                    server.log_rejected_connection(from, &reason);
                    if reason.contains(handshake::TWO_CLUSTERS) {
                        server.service.report_second_cluster(from.ip());
                    }
                }
                Err(_) => {
                    server.metrics.count_rejection("timeout");
                    tracing::debug!(%from, "handshake timed out on the peer port");
                }
            }
        });
        handshakes
            .0
            .push_back((from.ip(), handshake_task.abort_handle()));
    }
}

impl ServerState {
    /// Logs a rejected connection unless one was logged recently. The next log line reports how
    /// many were suppressed.
    fn log_rejected_connection(&self, from: SocketAddr, reason: &str) {
        let mut rejection_log = self.rejection_log.lock();
        if rejection_log
            .last_logged_at
            .is_some_and(|at| at.elapsed() < REJECTION_LOG_INTERVAL)
        {
            rejection_log.suppressed += 1;
            return;
        }
        let suppressed = rejection_log.suppressed;
        *rejection_log = RejectionLog {
            last_logged_at: Some(Instant::now()),
            suppressed: 0,
        };
        tracing::warn!(%from, %reason, unsaid = suppressed, "rejected a connection to the peer port");
    }

    /// Performs the TLS and peer handshakes. An error consists of the reason label for metrics and
    /// a message.
    async fn authenticate_connection(
        &self,
        mut stream: TcpStream,
    ) -> Result<(Stream, AcceptedPeer), (&'static str, String)> {
        stream
            .set_nodelay(true)
            .map_err(|error| ("io", error.to_string()))?;
        let ends = Ends::of(&stream).map_err(|error| ("io", error.to_string()))?;
        reload_peer_certificates_and_secret(&self.security, &self.metrics).await;

        let mut first = [0];
        match stream.peek(&mut first).await {
            Ok(0) => return Err(("io", "the connection was closed".to_owned())),
            Ok(_) => {}
            Err(error) => return Err(("io", error.to_string())),
        }
        let mut stream: Stream = match (&self.security.tls, first == [TLS_HANDSHAKE_RECORD]) {
            (None, false) => Box::new(stream),
            (Some(_), false) if self.security.is_tls_optional => Box::new(stream),
            (None, true) | (Some(_), false) => {
                let reason = format!("only one side uses TLS; {TLS_TRANSITION_HINT}");
                // A caller with TLS takes this plain response as the sign that this node has none.
                handshake::send_rejection(&mut stream, &reason).await;
                return Err(("tls", reason));
            }
            (Some(tls), true) => {
                let acceptor = TlsAcceptor::from(Arc::clone(&tls.current_tls_configs().server));
                let stream = acceptor
                    .accept(stream)
                    .await
                    .map_err(|error| ("tls", error.to_string()))?;
                tls.verify_client_name(stream.get_ref().1.peer_certificates())
                    .map_err(|reason| ("certificate", reason))?;
                Box::new(stream)
            }
        };

        let local_identity = self.local_identity.load_full();
        match handshake::server_handshake(
            &mut stream,
            &local_identity,
            &self.security.secret,
            || ends.check_same_user(),
        )
        .await
        {
            Ok(peer) => Ok((stream, peer)),
            Err(HandshakeError::Rejected(reason)) => Err(("refused", reason)),
            Err(HandshakeError::Io(error)) => Err(("io", error.to_string())),
        }
    }

    /// Waits until a peer is no longer a member, and returns the reason.
    async fn wait_until_peer_loses_authorization(&self, node: NodeId) -> String {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            if let Err(failure) = self.service.authorize_peer_call(node, AdmissionKind::Raft) {
                return failure.message;
            }
        }
    }

    /// Serves the peer connection on the runtime for its class of traffic (its lane) until it ends
    /// or loses its authorization, or the port is closed.
    fn spawn_peer_connection_task(
        self: Arc<Self>,
        stream: Stream,
        (peer, lane, secret): AcceptedPeer,
    ) {
        let runtime = match lane {
            Lane::Control => self.runtimes.raft.clone(),
            Lane::Data | Lane::Request => self.runtimes.data.clone(),
        };

        let labels = PeerLane::new(peer.node, lane);
        let stream = PeerStream {
            stream,
            secret: (self.security.secret.clone(), secret),
            sent: self.metrics.sent_bytes.get_or_create_owned(&labels),
            received: self.metrics.received_bytes.get_or_create_owned(&labels),
            peer: peer.node,
            revoked: self.metrics.revoked_connections.clone(),
        };

        let executor = RuntimeExecutor(runtime.clone());
        let node = peer.node;
        runtime.spawn(async move {
            self.open_connections.fetch_add(1, Ordering::Relaxed);
            self.metrics.accepted_connections.inc();

            let handler =
                GrpcHandler { service: Arc::clone(&self.service), peer, snapshot_rate_limiter: Arc::clone(&self.snapshot_rate_limiter) };
            let service = PeerServer::new(handler).max_decoding_message_size(MAX_REQUEST_BYTES);
            let connection = Builder::new(executor)
                .timer(TokioTimer::new())
                .keep_alive_interval(KEEP_ALIVE_INTERVAL * 5)
                .keep_alive_timeout(KEEP_ALIVE_TIMEOUT * 3)
                .initial_stream_window_size(STREAM_WINDOW * 4)
                .initial_connection_window_size(CONNECTION_WINDOW)
                .max_frame_size(64 << 10)
                .max_concurrent_streams(1024)
                .serve_connection(TokioIo::new(stream), TowerToHyperService::new(service));

            let mut close = self.close.clone();
            tokio::select! {
                result = connection => if let Err(error) = result {
                    tracing::debug!(%error, "a peer's connection ended");
                },
                reason = self.wait_until_peer_loses_authorization(node) => {
                    tracing::info!(node = self.service.node_name(node), %reason, "closing a peer's connection");
                }
                // `wait_for` fails if the server handle was dropped, which also closes the
                // connection.
                _ = close.wait_for(|closed| *closed) => {}
            }

            self.metrics.accepted_connections.dec();
            self.open_connections.fetch_sub(1, Ordering::Relaxed);
        });
    }
}
