//! The listener: accepts connections up to a limit, serves TLS, HTTP/1 and HTTP/2, and closes them
//! gracefully at shutdown.
//!
//! A client that is slow to send request headers is disconnected after a timeout. One that is slow
//! to send a body gets 408 (503 for a write) from the body's reader. One that does not read its
//! response is disconnected. Idle connections end at the header timeout, or earlier if the limit is
//! reached and other clients want to connect (`connections`).

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::{self, ServerConfig};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt as _;

use super::connection_shares::ConnectionShares;
use super::connections::{Connection, Connections, MinTransferRate, TrackedBody};
use super::drain_body;
use super::raw_urls::RawUrls;
use super::token_bucket::TokenBucket;
use crate::metrics::{ApiMetrics, ReasonLabel};

/// Returns the TLS configuration. It is called for each handshake, so that new certificates take
/// effect immediately.
pub type TlsSource = Arc<dyn Fn() -> ServerTls + Send + Sync>;

/// The TLS configuration of a handshake.
#[derive(Clone)]
pub struct ServerTls {
    pub(crate) config: Arc<ServerConfig>,
    /// Whether a client certificate that the handshake accepts has been verified.
    pub(crate) verifies_clients: bool,
}

/// A request extension with the peer address of the connection.
#[derive(Clone, Copy, Debug)]
pub struct ClientAddress(pub SocketAddr);

/// A request extension with the address of the listener that accepted the connection.
#[derive(Clone, Copy, Debug)]
pub struct ListenAddress(pub SocketAddr);

/// A request extension with the name in the client's verified certificate.
#[derive(Clone, Debug)]
pub(crate) struct ClientCertificate(pub(crate) Arc<str>);

/// The client and the listener of a connection.
type Ends = (SocketAddr, ListenAddress);

/// The maximum number of headers in a request.
const MAX_HEADERS: usize = 500;

/// The limits and timeouts of the HTTP server's connections.
#[derive(Clone, Copy, Debug)]
pub struct ListenLimits {
    /// The maximum number of connections over all listeners. At the limit, a new connection closes
    /// the longest-idle one, or waits if all have requests in flight. Default 512.
    pub max_connections: usize,
    /// The timeout for reading the request headers, for waiting for the next request on an open
    /// connection, and for a TLS handshake. Default 5 m; a handshake gets at most 10 s.
    pub head_timeout: Duration,
    /// The time that a client has to read a response chunk (usually 64 KiB), in addition to the
    /// time allowed by `min_response_rate`. Default 30 s.
    pub response_timeout: Duration,
    /// The minimum rate at which a client must read a response, in bytes per second: it gets one
    /// more second for each multiple of this many bytes in a chunk. Default 1 KiB.
    pub min_response_rate: u64,
    /// The maximum size of the request line and headers in bytes. Default 512 KiB, so that a URL
    /// can name 10,000 pods.
    pub max_head_bytes: usize,
    /// How long in-flight requests may continue after shutdown has begun. Default 10 s.
    pub drain_timeout: Duration,
}

impl Default for ListenLimits {
    fn default() -> Self {
        Self {
            max_connections: 512,
            head_timeout: Duration::from_secs(300),
            response_timeout: Duration::from_secs(30),
            min_response_rate: 1 << 10,
            max_head_bytes: 512 << 10,
            drain_timeout: Duration::from_secs(10),
        }
    }
}

struct Shared {
    router: Router,
    tls: Option<TlsSource>,
    limits: ListenLimits,
    metrics: ApiMetrics,
    permits: Arc<Semaphore>,
    connections: Arc<Connections>,
    shares: Arc<ConnectionShares>,
    /// Rate-limits the log lines about failed TLS handshakes.
    handshake_log_limiter: TokenBucket,
    shutdown: CancellationToken,
    tasks: TaskTracker,
}

/// Listens on `address`. A wildcard address (`0.0.0.0`, `::`) accepts IPv4 and IPv6, as in Go's
/// servers, or only IPv4 if the machine has no IPv6.
pub fn bind_tcp_listener(address: SocketAddr) -> io::Result<TcpListener> {
    const LISTEN_BACKLOG: u32 = 1024;
    let listen = |socket: TcpSocket, address: SocketAddr| {
        // Lets a restarted node bind without waiting for the connections of the previous process.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(LISTEN_BACKLOG)
    };

    if address.ip().is_unspecified()
        && let Ok(socket) = TcpSocket::new_v6()
        && SockRef::from(&socket).set_only_v6(false).is_ok()
    {
        match listen(socket, (Ipv6Addr::UNSPECIFIED, address.port()).into()) {
            // IPv6 is supported but disabled on this machine, so fall back to IPv4.
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
            outcome => return outcome,
        }
        return listen(
            TcpSocket::new_v4()?,
            (Ipv4Addr::UNSPECIFIED, address.port()).into(),
        );
    }
    listen(
        if address.is_ipv6() {
            TcpSocket::new_v6()?
        } else {
            TcpSocket::new_v4()?
        },
        address,
    )
}

/// Serves `router` on all `listeners` until `shutdown` is cancelled. Then stops accepting, gives
/// in-flight requests the drain timeout to finish, and returns. With `tls`, every connection must
/// use TLS.
///
/// # Errors
/// Fails if a listener is permanently broken.
pub async fn serve_listeners(
    listeners: Vec<TcpListener>,
    router: Router,
    tls: Option<TlsSource>,
    limits: ListenLimits,
    metrics: ApiMetrics,
    shutdown: CancellationToken,
) -> io::Result<()> {
    let tasks = TaskTracker::new();
    let shared = Arc::new(Shared {
        router,
        tls,
        limits,
        shares: Arc::new(ConnectionShares::new(
            limits.max_connections.clamp(1, Semaphore::MAX_PERMITS),
            metrics.clone(),
        )),
        metrics,
        permits: Arc::new(Semaphore::new(
            limits.max_connections.clamp(1, Semaphore::MAX_PERMITS),
        )),
        connections: Arc::default(),
        handshake_log_limiter: TokenBucket::new(Duration::from_secs(1), 20),
        shutdown: shutdown.clone(),
        tasks: tasks.clone(),
    });

    let accepting = listeners
        .into_iter()
        .map(|listener| accept_http_connections_until_shutdown(Arc::clone(&shared), listener));
    let result = futures::future::try_join_all(accepting).await;

    shutdown.cancel();
    tasks.close();
    if tokio::time::timeout(limits.drain_timeout, tasks.wait())
        .await
        .is_err()
    {
        tracing::warn!(
            connections = tasks.len(),
            "in-flight requests were aborted at shutdown"
        );
    }
    result.map(|_| ())
}

async fn accept_http_connections_until_shutdown(
    shared: Arc<Shared>,
    listener: TcpListener,
) -> io::Result<()> {
    let listen_address = ListenAddress(listener.local_addr()?);
    loop {
        let accepted = tokio::select! {
            () = shared.shutdown.cancelled() => return Ok(()),
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, client)) => {
                // IPv4 clients of a dual-stack socket appear as IPv4-mapped IPv6 addresses.
                let client = SocketAddr::new(client.ip().to_canonical(), client.port());
                let permit = tokio::select! {
                    () = shared.shutdown.cancelled() => return Ok(()),
                    permit = acquire_connection_permit(&shared) => permit,
                };
                let task = serve_connection_until_closed_or_evicted(
                    Arc::clone(&shared),
                    stream,
                    (client, listen_address),
                    permit,
                );
                shared.tasks.spawn(task);
            }
            Err(error) if is_connection_error(&error) => {}
            Err(error) => {
                // Accepting most likely failed because the process is out of file descriptors,
                // which resolves as connections close.
                tracing::warn!(%error, "failed to accept a connection");
                shared
                    .metrics
                    .connections_refused
                    .get_or_create(&ReasonLabel { reason: "accept" })
                    .inc();
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Waits for a permit for a new connection, closing idle connections to free one.
async fn acquire_connection_permit(shared: &Shared) -> OwnedSemaphorePermit {
    const RETRY_INTERVAL: Duration = Duration::from_millis(100);
    loop {
        if let Ok(permit) = Arc::clone(&shared.permits).try_acquire_owned() {
            return permit;
        }
        shared.connections.close_longest_idle_connection();
        // Retry after a timeout, because there is no notification when a request ends and its
        // connection becomes idle.
        if let Ok(Ok(permit)) =
            tokio::time::timeout(RETRY_INTERVAL, Arc::clone(&shared.permits).acquire_owned()).await
        {
            return permit;
        }
    }
}

fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(
        error.kind(),
        ConnectionAborted | ConnectionRefused | ConnectionReset
    )
}

async fn serve_connection_until_closed_or_evicted(
    shared: Arc<Shared>,
    stream: TcpStream,
    ends: Ends,
    _permit: OwnedSemaphorePermit,
) {
    struct ConnectionGaugeGuard<'a>(&'a ApiMetrics);
    impl Drop for ConnectionGaugeGuard<'_> {
        fn drop(&mut self) {
            self.0.connections.dec();
        }
    }

    shared.metrics.connections.inc();
    let _gauge_guard = ConnectionGaugeGuard(&shared.metrics);
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "failed to set TCP_NODELAY on a connection");
    }

    let connection = Arc::new(shared.connections.register_connection());
    let reason = tokio::select! {
        () = serve_http_after_optional_tls_handshake(&shared, stream, ends, &connection) => return,
        () = connection.wait_for_eviction() => "idle",
        () = connection.wait_for_read_timeout(shared.limits.response_timeout) => "unread",
    };
    shared
        .metrics
        .connections_refused
        .get_or_create(&ReasonLabel { reason })
        .inc();
}

async fn serve_http_after_optional_tls_handshake(
    shared: &Shared,
    stream: TcpStream,
    ends @ (client, _): Ends,
    connection: &Arc<Connection>,
) {
    let Some(tls) = &shared.tls else {
        return serve_http(shared, stream, ends, None, connection).await;
    };
    let timeout = shared.limits.head_timeout.min(Duration::from_secs(10));
    let tls = tls();
    match tokio::time::timeout(timeout, TlsAcceptor::from(tls.config).accept(stream)).await {
        Ok(Ok(stream)) => {
            let peer_certificate = stream
                .get_ref()
                .1
                .peer_certificates()
                .and_then(<[_]>::first);
            let certificate = peer_certificate
                .filter(|_| tls.verifies_clients)
                .map(|der| ClientCertificate(certs::certificate_display_name(der).into()));
            serve_http(shared, stream, ends, certificate, connection).await;
        }
        Ok(Err(error)) => {
            // A rustls error means a rejected certificate or version. Otherwise the client
            // disconnected, as probes do.
            let is_rejected = error
                .get_ref()
                .is_some_and(|cause| cause.is::<rustls::Error>());
            match shared.handshake_log_limiter.try_take_rate_limit_token() {
                Some(suppressed) if is_rejected => {
                    tracing::warn!(%client, %error, left_out = suppressed, "TLS handshake failed");
                }
                _ => tracing::debug!(%client, %error, "TLS handshake failed"),
            }
            shared
                .metrics
                .connections_refused
                .get_or_create(&ReasonLabel { reason: "tls" })
                .inc();
        }
        Err(_) => {
            shared
                .metrics
                .connections_refused
                .get_or_create(&ReasonLabel {
                    reason: "tls_timeout",
                })
                .inc();
        }
    }
}

async fn serve_http<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    shared: &Shared,
    stream: S,
    (client, listen_address): Ends,
    certificate: Option<ClientCertificate>,
    tracked: &Arc<Connection>,
) {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    let head_bytes = shared.limits.max_head_bytes.max(8 << 10);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(shared.limits.head_timeout)
        .max_buf_size(head_bytes)
        .max_headers(MAX_HEADERS)
        .keep_alive(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(u32::try_from(head_bytes).unwrap_or(u32::MAX))
        .max_concurrent_streams(250)
        .keep_alive_interval(Some(Duration::from_secs(60)));

    let (router, shares) = (shared.router.clone(), Arc::clone(&shared.shares));
    let tracked = Arc::clone(tracked);
    let min_rate = MinTransferRate {
        base_timeout: shared.limits.response_timeout,
        bytes_per_second: shared.limits.min_response_rate,
    };
    let service = service_fn(move |mut request: http::Request<Incoming>| {
        request.extensions_mut().insert(ClientAddress(client));
        request.extensions_mut().insert(listen_address);
        request.extensions_mut().insert(Arc::clone(&shares));
        if let Some(certificate) = &certificate {
            request.extensions_mut().insert(certificate.clone());
        }
        let in_flight = tracked.begin_request();
        let router = router.clone();
        async move {
            let response =
                drain_body::serve_and_drain_body(request, |request| router.oneshot(request))
                    .await?;
            Ok::<_, !>(response.map(|body| TrackedBody::new(body, in_flight, min_rate)))
        }
    });

    let connection = builder.serve_connection(TokioIo::new(RawUrls::new(stream)), service);
    tokio::pin!(connection);
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = shared.shutdown.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "connection ended");
    }
}
