//! A mock HTTP server that responds through a closure. Async tests start it as a [`MockServer`] on
//! their own runtime, and others as a [`BackgroundServer`].

mod request;
mod response;
mod service;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use anyhow::Result;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio_rustls::TlsAcceptor;

pub use self::request::RecordedRequest;
pub use self::response::*;
use self::service::{Handler, Service};

const THIS_HOST: &str = "127.0.0.1:0";
const OTHER_HOST: &str = "127.0.0.2:0";

/// A server on the test's runtime, which records requests and runs until it is dropped.
pub struct MockServer {
    /// The listen address.
    pub address: SocketAddr,
    requests: Arc<Mutex<Vec<RecordedRequest>>>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for MockServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl MockServer {
    /// Starts a server on a free port.
    pub async fn start(
        handler: impl Fn(&RecordedRequest) -> TestResponse + Send + Sync + 'static,
    ) -> Self {
        Self::start_with_tls(None, handler).await
    }

    /// Starts a server on 127.0.0.2, which clients treat as a different host than 127.0.0.1.
    pub async fn start_on_other_host(
        handler: impl Fn(&RecordedRequest) -> TestResponse + Send + Sync + 'static,
    ) -> Self {
        Self::start_at(OTHER_HOST, None, handler).await
    }

    /// Starts a server that uses TLS if it is given a configuration.
    pub async fn start_with_tls(
        tls: Option<rustls::ServerConfig>,
        handler: impl Fn(&RecordedRequest) -> TestResponse + Send + Sync + 'static,
    ) -> Self {
        Self::start_at(THIS_HOST, tls, handler).await
    }

    async fn start_at(
        address: &str,
        tls: Option<rustls::ServerConfig>,
        handler: impl Fn(&RecordedRequest) -> TestResponse + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind(address).await.expect("a free port");
        let requests: Arc<Mutex<Vec<RecordedRequest>>> = Arc::default();
        let log = Arc::clone(&requests);
        let service = Service {
            handler: Box::new(move |request| {
                log.lock().push(request.clone());
                Ok(handler(request))
            }),
            handler_may_block: false,
            tls: tls.map(|config| TlsAcceptor::from(Arc::new(config))),
            tls_handshakes: Arc::default(),
        };
        Self {
            address: listener.local_addr().expect("a bound socket"),
            requests,
            task: service.spawn(listener),
        }
    }

    /// Returns and clears the requests received so far.
    pub fn take_requests(&self) -> Vec<RecordedRequest> {
        std::mem::take(&mut self.requests.lock())
    }

    /// Returns the address as `host:port`.
    pub fn host_and_port(&self) -> String {
        self.address.to_string()
    }

    /// Returns the plain HTTP URL of `path`.
    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }
}

/// A server that needs no runtime, and runs until the process exits. Its handler may block, and
/// closes the connection without a response by returning an error.
#[derive(Clone, Debug)]
pub struct BackgroundServer {
    /// The listen address, as `host:port`.
    pub address: String,
    tls_handshakes: Arc<AtomicU64>,
}

impl BackgroundServer {
    /// Starts a server on a free port.
    pub fn start(
        handler: impl Fn(&RecordedRequest) -> Result<TestResponse> + Send + Sync + 'static,
    ) -> Result<Self> {
        Self::start_at(THIS_HOST, Box::new(handler))
    }

    /// Starts a server on 127.0.0.2, which no node considers its own address.
    pub fn start_on_other_host(
        handler: impl Fn(&RecordedRequest) -> Result<TestResponse> + Send + Sync + 'static,
    ) -> Result<Self> {
        Self::start_at(OTHER_HOST, Box::new(handler))
    }

    fn start_at(address: &str, handler: Handler) -> Result<Self> {
        static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
            tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                // Each request that a handler holds has a thread, and must not delay the others.
                .max_blocking_threads(10_000)
                .enable_all()
                .build()
                .expect("a runtime")
        });

        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let server = Self {
            address: listener.local_addr()?.to_string(),
            tls_handshakes: Arc::default(),
        };
        let service = Service {
            handler,
            handler_may_block: true,
            tls: None,
            tls_handshakes: Arc::clone(&server.tls_handshakes),
        };
        let _runtime = RUNTIME.enter();
        service.spawn(TcpListener::from_std(listener)?);
        Ok(server)
    }

    /// Returns the number of connections that began with a TLS handshake, which all fail.
    pub fn tls_handshakes(&self) -> u64 {
        self.tls_handshakes.load(Ordering::Relaxed)
    }
}

/// Listens on a new port, and calls `on_connection` for each connection for as long as the test
/// runs. It is for proxies and for peers that do not speak valid HTTP.
pub async fn spawn_tcp_listener<F: Future<Output = ()> + Send + 'static>(
    on_connection: impl Fn(TcpStream) -> F + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("a free port");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(on_connection(stream));
        }
    });
    address
}
