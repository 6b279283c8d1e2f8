//! The peer port: accepts connections, then TLS, the handshake, and gRPC over HTTP/2.
//!
//! No HTTP/2 is read before the handshake has succeeded. Handshakes have a timeout and a concurrency limit. At the limit,
//! the oldest one from the address with the most is dropped, so silent connections cannot lock nodes out. A connection is
//! closed when its node leaves the cluster or its secret is no longer valid.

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
    CONNECTION_WINDOW, MAX_MESSAGE, PING_AFTER, PING_LIMIT, RuntimeExecutor, STREAM_WINDOW, refresh,
};
use crate::grpc_handler::GrpcHandler;
use crate::handshake::{self, AcceptedPeer, HandshakeError};
use crate::identity::{Lane, LocalIdentity};
use crate::io::{CountingStream, Stream};
use crate::metrics::{Metrics, PeerLane};
use crate::peers::Runtimes;
use crate::rate_limit::RateLimiter;
use crate::secret::SecretId;
use crate::security::Security;
use crate::service::{AdmissionKind, PeerService};
use crate::wire::peer_server::PeerServer;

/// Connections in TLS or handshake at a time.
const GREETINGS: usize = 64;

/// Between two lines of the log about refused connections: strangers must not fill a disk with them.
const REFUSALS_SAID: Duration = Duration::from_secs(5);

/// How often it is looked whether files of certificates and secret have changed, and whether connections may stay.
const RECHECK: Duration = Duration::from_secs(1);

/// Connections in TLS or handshake, the oldest first.
#[derive(Default)]
struct Greetings(VecDeque<(IpAddr, AbortHandle)>);

impl Greetings {
    /// Makes place for one more, whoever has to go for it; whether somebody had to.
    fn make_place(&mut self) -> bool {
        self.0.retain(|(_, greeting)| !greeting.is_finished());
        if self.0.len() < GREETINGS {
            return false;
        }
        let mut by_source: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for (from, _) in &self.0 {
            *by_source.entry(*from).or_default() += 1;
        }
        let most = by_source.into_iter().max_by_key(|(_, count)| *count).map(|(from, _)| from);
        let at = self.0.iter().position(|(from, _)| Some(*from) == most);
        if let Some((_, greeting)) = at.and_then(|at| self.0.remove(at)) {
            greeting.abort();
        }
        true
    }
}

/// What was said of refused connections.
#[derive(Default)]
struct Refusals {
    said: Option<Instant>,
    unsaid: u64,
}

/// How the peer port is served.
#[derive(Clone, Debug)]
pub struct ServeConfig {
    /// How long TLS and handshake may take. Default 3 s.
    pub handshake_limit: Duration,
    /// Open connections. Default 1024.
    pub max_connections: usize,
    /// Bytes a second that snapshots may take, all together; 0 = no limit. Default 64 MiB.
    pub snapshot_bytes_per_second: u64,
}

impl Default for ServeConfig {
    fn default() -> Self {
        Self {
            handshake_limit: Duration::from_secs(3),
            max_connections: 1024,
            snapshot_bytes_per_second: 64 << 20,
        }
    }
}

/// A served port; dropping it closes the port and every connection to it.
#[derive(Debug)]
pub struct ServerHandle {
    task: JoinHandle<()>,
    close: tokio::sync::watch::Sender<bool>,
    pace: Arc<RateLimiter>,
}

impl ServerHandle {
    /// How fast snapshots are sent, all together.
    pub fn pace(&self) -> Arc<RateLimiter> {
        Arc::clone(&self.pace)
    }
}

impl Drop for ServerHandle {
    fn drop(&mut self) {
        self.close.send_replace(true);
        self.task.abort();
    }
}

struct Port {
    service: Arc<dyn PeerService>,
    me: LocalIdentity,
    security: Security,
    config: ServeConfig,
    runtimes: Runtimes,
    metrics: Metrics,
    pace: Arc<RateLimiter>,
    open: AtomicUsize,
    refusals: Mutex<Refusals>,
    close: tokio::sync::watch::Receiver<bool>,
}

/// Answers peers at `listener` until the answer is dropped. Connections of the control lane run on Raft's runtime.
pub fn serve(
    listener: TcpListener,
    service: Arc<dyn PeerService>,
    me: LocalIdentity,
    security: Security,
    config: ServeConfig,
    runtimes: Runtimes,
    metrics: Metrics,
) -> ServerHandle {
    let (close, closed) = tokio::sync::watch::channel(false);
    let pace = Arc::new(RateLimiter::new(config.snapshot_bytes_per_second));
    let open = AtomicUsize::new(0);
    let data = runtimes.data.clone();
    let refusals = Mutex::default();
    let shared = Arc::clone(&pace);
    let port = Port { service, me, security, config, runtimes, metrics, pace, open, refusals, close: closed };
    let port = Arc::new(port);
    data.spawn(keep_current(Arc::clone(&port)));
    ServerHandle { task: data.spawn(accept(listener, port)), close, pace: shared }
}

/// Looks at the files of certificates and secret until the port is closed.
async fn keep_current(port: Arc<Port>) {
    let mut close = port.close.clone();
    loop {
        refresh(&port.security, &port.metrics).await;
        // An error means that the port is gone.
        if tokio::time::timeout(RECHECK, close.wait_for(|closed| *closed)).await.is_ok() {
            return;
        }
    }
}

async fn accept(listener: TcpListener, port: Arc<Port>) {
    let mut greetings = Greetings::default();
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // Out of file handles, say: others end meanwhile.
                tracing::warn!(%error, "failed to accept a peer connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        if greetings.make_place() {
            port.metrics.refuse("crowded");
        }
        let port = Arc::clone(&port);
        let greeting = port.runtimes.data.clone().spawn(async move {
            if port.open.load(Ordering::Relaxed) >= port.config.max_connections {
                port.metrics.refuse("too_many_connections");
                return;
            }
            let greeted = tokio::time::timeout(port.config.handshake_limit, port.greet(stream)).await;
            match greeted {
                Ok(Ok((stream, met))) => port.clone().connected(stream, met),
                Ok(Err((kind, reason))) => {
                    port.metrics.refuse(kind);
                    port.say_refused(from, &reason);
                }
                Err(_) => {
                    port.metrics.refuse("timeout");
                    tracing::debug!(%from, "handshake timed out on the peer port");
                }
            }
        });
        greetings.0.push_back((from.ip(), greeting.abort_handle()));
    }
}

impl Port {
    /// Logs a refusal, unless one was logged a moment ago; the next line then says how many were not.
    fn say_refused(&self, from: SocketAddr, reason: &str) {
        let mut refusals = self.refusals.lock();
        if refusals.said.is_some_and(|at| at.elapsed() < REFUSALS_SAID) {
            refusals.unsaid += 1;
            return;
        }
        let unsaid = refusals.unsaid;
        *refusals = Refusals { said: Some(Instant::now()), unsaid: 0 };
        tracing::warn!(%from, %reason, unsaid, "rejected a connection to the peer port");
    }

    /// TLS and handshake; or what kind of thing went wrong, and what.
    async fn greet(&self, stream: TcpStream) -> Result<(Stream, AcceptedPeer), (&'static str, String)> {
        stream.set_nodelay(true).map_err(|error| ("io", error.to_string()))?;
        refresh(&self.security, &self.metrics).await;
        let mut stream: Stream = match &self.security.tls {
            None => Box::new(stream),
            Some(tls) => {
                let acceptor = TlsAcceptor::from(Arc::clone(&tls.current().server));
                let stream = acceptor.accept(stream).await.map_err(|error| ("tls", error.to_string()))?;
                tls.check_caller(stream.get_ref().1.peer_certificates())
                    .map_err(|reason| ("certificate", reason))?;
                Box::new(stream)
            }
        };
        let me = self.me.load_full();
        match handshake::answer_call(&mut stream, &me, &self.security.secret).await {
            Ok(met) => Ok((stream, met)),
            Err(HandshakeError::Refused(reason)) => Err(("refused", reason)),
            Err(HandshakeError::Io(error)) => Err(("io", error.to_string())),
        }
    }

    /// Returns, with the reason, when a connection may not stay any more.
    async fn shown_out(&self, node: NodeId, secret: SecretId) -> String {
        loop {
            tokio::time::sleep(RECHECK).await;
            if !self.security.secret.holds(&secret) {
                return "the secret that it was opened with is no longer valid".to_owned();
            }
            if let Err(failure) = self.service.admits(node, AdmissionKind::Raft) {
                return failure.message;
            }
        }
    }

    /// Serves the connection on the runtime of its lane, until it ends, may not stay, or the port is closed.
    fn connected(self: Arc<Self>, stream: Stream, (peer, lane, secret): AcceptedPeer) {
        let runtime = match lane {
            Lane::Control => self.runtimes.raft.clone(),
            Lane::Data | Lane::Request => self.runtimes.data.clone(),
        };
        let which = PeerLane::new(peer.node, lane);
        let stream = CountingStream {
            stream,
            sent: self.metrics.sent.get_or_create_owned(&which),
            received: self.metrics.received.get_or_create_owned(&which),
        };
        let on = RuntimeExecutor(runtime.clone());
        let node = peer.node;
        runtime.spawn(async move {
            self.open.fetch_add(1, Ordering::Relaxed);
            self.metrics.accepted.inc();
            let answerer =
                GrpcHandler { service: Arc::clone(&self.service), peer, pace: Arc::clone(&self.pace) };
            let service = PeerServer::new(answerer).max_decoding_message_size(MAX_MESSAGE);
            let connection = Builder::new(on)
                .timer(TokioTimer::new())
                .keep_alive_interval(PING_AFTER * 5)
                .keep_alive_timeout(PING_LIMIT * 3)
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
                reason = self.shown_out(node, secret) => {
                    tracing::info!(node = self.service.name_of(node), %reason, "closing a peer's connection");
                }
                // An error means that the port is gone.
                _ = close.wait_for(|closed| *closed) => {}
            }
            self.metrics.accepted.dec();
            self.open.fetch_sub(1, Ordering::Relaxed);
        });
    }
}
