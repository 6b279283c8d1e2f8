//! The listener: accepts connections up to a limit, serves TLS, HTTP/1 and HTTP/2, and closes them gracefully at shutdown.
//!
//! A client that is slow to send request headers is disconnected after a timeout. One that is slow to send a body gets 408
//! (503 for a write) from the body's reader. One that does not read its response is disconnected. Idle connections end at
//! the header timeout, or earlier if the limit is reached and other clients want to connect (`connections`).

use std::convert::Infallible;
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

use super::bucket::Bucket;
use super::connections::{Connection, Connections, MinTransferRate, TrackedBody};
use super::linger;
use super::raw_urls::RawUrls;
use crate::metrics::{ApiMetrics, ReasonLabel};

/// The TLS settings for the next handshake; asked for each, so that new certificates take effect at once.
pub type TlsSource = Arc<dyn Fn() -> Arc<ServerConfig> + Send + Sync>;

/// The address of the other end of a request's connection, among the request's extensions.
#[derive(Clone, Copy, Debug)]
pub struct ClientAddress(pub SocketAddr);

/// The name in the certificate that the client showed, among the request's extensions.
#[derive(Clone, Debug)]
pub(crate) struct ClientCertificate(pub(crate) Arc<str>);

/// Most headers of a request.
const MAX_HEADERS: usize = 500;

/// Limits on connections.
#[derive(Clone, Copy, Debug)]
pub struct ListenLimits {
    /// Most connections at a time over all listeners. When one more comes, the one without a request for longest is
    /// closed; while all have requests under way it waits. Default 512.
    pub max_connections: usize,
    /// Longest time for the head of a request, the wait for the next one on an open connection, and a TLS
    /// handshake. Default 5 m for the head; a handshake gets at most 10 s.
    pub head_timeout: Duration,
    /// Longest time for a client to take a piece of an answer (64 KiB as a rule), beside what `answer_rate` gives it.
    /// Default 30 s.
    pub answer_timeout: Duration,
    /// Bytes of such a piece that may take a second more. Default 1 KiB.
    pub answer_rate: u64,
    /// Largest head, bytes. Default 512 KiB: a URL can name 10,000 pods.
    pub max_head_bytes: usize,
    /// How long requests may go on once shutdown began. Default 10 s.
    pub drain: Duration,
}

impl Default for ListenLimits {
    fn default() -> Self {
        Self {
            max_connections: 512,
            head_timeout: Duration::from_secs(300),
            answer_timeout: Duration::from_secs(30),
            answer_rate: 1 << 10,
            max_head_bytes: 512 << 10,
            drain: Duration::from_secs(10),
        }
    }
}

struct Shared {
    router: Router,
    tls: Option<TlsSource>,
    limits: ListenLimits,
    metrics: ApiMetrics,
    slots: Arc<Semaphore>,
    open: Arc<Connections>,
    /// Lines of the log about handshakes that failed.
    handshakes: Bucket,
    shutdown: CancellationToken,
    tasks: TaskTracker,
}

/// Listens on `address`. An address for all interfaces (`0.0.0.0`, `::`) takes IPv4 and IPv6, as Go's servers do, and IPv4
/// alone where the machine has no IPv6.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    const WAITING: u32 = 1024;
    let listen = |socket: TcpSocket, address: SocketAddr| {
        // So that a restarted node need not wait for connections of the one before.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(WAITING)
    };
    if address.ip().is_unspecified()
        && let Ok(socket) = TcpSocket::new_v6()
        && SockRef::from(&socket).set_only_v6(false).is_ok()
    {
        match listen(socket, (Ipv6Addr::UNSPECIFIED, address.port()).into()) {
            // IPv6 is there and switched off.
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
            outcome => return outcome,
        }
        return listen(TcpSocket::new_v4()?, (Ipv4Addr::UNSPECIFIED, address.port()).into());
    }
    listen(if address.is_ipv6() { TcpSocket::new_v6()? } else { TcpSocket::new_v4()? }, address)
}

/// Serves `router` on all `listeners` until `shutdown` is cancelled; then stops accepting, lets requests under way
/// end for the drain time, and returns. With `tls` every connection must speak TLS.
///
/// # Errors
/// When a listener is broken for good.
pub async fn serve(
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
        metrics,
        slots: Arc::new(Semaphore::new(limits.max_connections.clamp(1, Semaphore::MAX_PERMITS))),
        open: Arc::default(),
        handshakes: Bucket::new(Duration::from_secs(1), 20),
        shutdown: shutdown.clone(),
        tasks: tasks.clone(),
    });
    let accepting = listeners.into_iter().map(|listener| accept_loop(Arc::clone(&shared), listener));
    let result = futures::future::try_join_all(accepting).await;
    shutdown.cancel();
    tasks.close();
    if tokio::time::timeout(limits.drain, tasks.wait()).await.is_err() {
        tracing::warn!(connections = tasks.len(), "in-flight requests were aborted at shutdown");
    }
    result.map(|_| ())
}

async fn accept_loop(shared: Arc<Shared>, listener: TcpListener) -> io::Result<()> {
    loop {
        let accepted = tokio::select! {
            () = shared.shutdown.cancelled() => return Ok(()),
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, client)) => {
                // Clients of IPv4 come so over a socket of both.
                let client = SocketAddr::new(client.ip().to_canonical(), client.port());
                let slot = tokio::select! {
                    () = shared.shutdown.cancelled() => return Ok(()),
                    slot = slot(&shared) => slot,
                };
                let task = connection(Arc::clone(&shared), stream, client, slot);
                shared.tasks.spawn(task);
            }
            Err(error) if is_of_connection(&error) => {}
            Err(error) => {
                // Out of file descriptors, most likely: closing connections heals it.
                tracing::warn!(%error, "failed to accept a connection");
                shared.metrics.connections_refused.get_or_create(&ReasonLabel { reason: "accept" }).inc();
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// A place for one more connection; others are closed for it where they have no request.
async fn slot(shared: &Shared) -> OwnedSemaphorePermit {
    const AGAIN: Duration = Duration::from_millis(100);
    loop {
        if let Ok(slot) = Arc::clone(&shared.slots).try_acquire_owned() {
            return slot;
        }
        shared.open.close_one();
        // With none to close: until a request is over, which nobody tells.
        if let Ok(Ok(slot)) = tokio::time::timeout(AGAIN, Arc::clone(&shared.slots).acquire_owned()).await {
            return slot;
        }
    }
}

fn is_of_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}

async fn connection(shared: Arc<Shared>, stream: TcpStream, client: SocketAddr, _slot: OwnedSemaphorePermit) {
    struct Open<'a>(&'a ApiMetrics);
    impl Drop for Open<'_> {
        fn drop(&mut self) {
            self.0.connections.dec();
        }
    }
    shared.metrics.connections.inc();
    let _open = Open(&shared.metrics);
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "failed to set TCP_NODELAY on a connection");
    }
    let open = Arc::new(shared.open.open());
    let reason = tokio::select! {
        () = talk(&shared, stream, client, &open) => return,
        () = open.closed() => "idle",
        () = open.unread(shared.limits.answer_timeout) => "unread",
    };
    shared.metrics.connections_refused.get_or_create(&ReasonLabel { reason }).inc();
}

async fn talk(shared: &Shared, stream: TcpStream, client: SocketAddr, open: &Arc<Connection>) {
    let Some(tls) = &shared.tls else { return speak(shared, stream, client, None, open).await };
    let timeout = shared.limits.head_timeout.min(Duration::from_secs(10));
    match tokio::time::timeout(timeout, TlsAcceptor::from(tls()).accept(stream)).await {
        Ok(Ok(stream)) => {
            let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            let certificate = shown.map(|der| ClientCertificate(certs::name_of(der).into()));
            speak(shared, stream, client, certificate, open).await;
        }
        Ok(Err(error)) => {
            // Of the library: a certificate or version that was refused. Else the client left, as those do that only look.
            let refused = error.get_ref().is_some_and(|cause| cause.is::<rustls::Error>());
            match shared.handshakes.take() {
                Some(left_out) if refused => {
                    tracing::warn!(%client, %error, left_out, "TLS handshake failed");
                }
                _ => tracing::debug!(%client, %error, "TLS handshake failed"),
            }
            shared.metrics.connections_refused.get_or_create(&ReasonLabel { reason: "tls" }).inc();
        }
        Err(_) => {
            shared.metrics.connections_refused.get_or_create(&ReasonLabel { reason: "tls_timeout" }).inc();
        }
    }
}

async fn speak<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    shared: &Shared,
    stream: S,
    client: SocketAddr,
    certificate: Option<ClientCertificate>,
    open: &Arc<Connection>,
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
    let router = shared.router.clone();
    let open = Arc::clone(open);
    let pace = MinTransferRate { least: shared.limits.answer_timeout, rate: shared.limits.answer_rate };
    let service = service_fn(move |mut request: http::Request<Incoming>| {
        request.extensions_mut().insert(ClientAddress(client));
        if let Some(certificate) = &certificate {
            request.extensions_mut().insert(certificate.clone());
        }
        let (under_way, router) = (open.begin(), router.clone());
        async move {
            let response = linger::around(request, |request| router.oneshot(request)).await?;
            Ok::<_, Infallible>(response.map(|body| TrackedBody::new(body, under_way, pace)))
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
