//! A small HTTP server for tests: responds through a closure, records requests and optionally uses TLS.

#![allow(missing_docs, clippy::unwrap_used, reason = "test code")]

use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use model::seam::SystemClock;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::common::ConnectionContext;

pub type TestResponse = Response<BoxBody<Bytes, Infallible>>;

type Handler = Arc<dyn Fn(&RecordedRequest) -> TestResponse + Send + Sync>;

trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// What a server was asked.
#[derive(Clone, Debug)]
pub struct RecordedRequest {
    pub uri: String,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

impl RecordedRequest {
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |v| v.to_str().unwrap())
    }
}

/// A server that runs until it is dropped.
pub struct Server {
    pub address: SocketAddr,
    asked: Arc<Mutex<Vec<RecordedRequest>>>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Server {
    pub async fn start(handler: impl Fn(&RecordedRequest) -> TestResponse + Send + Sync + 'static) -> Self {
        Self::with_tls(None, handler).await
    }

    /// One that is not on what nodes take for their own loopback.
    pub async fn elsewhere(
        handler: impl Fn(&RecordedRequest) -> TestResponse + Send + Sync + 'static,
    ) -> Self {
        Self::at("127.0.0.2:0", None, Arc::new(handler)).await
    }

    pub async fn with_tls(
        tls: Option<rustls::ServerConfig>,
        handler: impl Fn(&RecordedRequest) -> TestResponse + Send + Sync + 'static,
    ) -> Self {
        Self::at("127.0.0.1:0", tls, Arc::new(handler)).await
    }

    // One type of handlers for all tests: the server is compiled once.
    async fn at(address: &str, tls: Option<rustls::ServerConfig>, handler: Handler) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let asked: Arc<Mutex<Vec<RecordedRequest>>> = Arc::default();
        let log = Arc::clone(&asked);
        let acceptor = tls.map(|config| TlsAcceptor::from(Arc::new(config)));
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (log, handler, acceptor) = (Arc::clone(&log), Arc::clone(&handler), acceptor.clone());
                tokio::spawn(async move {
                    match acceptor {
                        None => serve(Box::new(stream), log, handler).await,
                        Some(acceptor) => {
                            if let Ok(stream) = acceptor.accept(stream).await {
                                serve(Box::new(stream), log, handler).await;
                            }
                        }
                    }
                });
            }
        });
        Self { address, asked, task }
    }

    /// What it was asked so far; forgotten then.
    pub fn take(&self) -> Vec<RecordedRequest> {
        std::mem::take(&mut self.asked.lock())
    }

    pub fn host(&self) -> String {
        self.address.to_string()
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }
}

/// Has `talk` deal with each connection to a port of its own, for as long as the test runs.
pub async fn listen<F: Future<Output = ()> + Send + 'static>(
    talk: impl Fn(TcpStream) -> F + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(talk(stream));
        }
    });
    address
}

async fn serve(io: Box<dyn Io>, log: Arc<Mutex<Vec<RecordedRequest>>>, handler: Handler) {
    let service = service_fn(move |request: Request<Incoming>| {
        let (log, handler) = (Arc::clone(&log), Arc::clone(&handler));
        async move {
            let (parts, body) = request.into_parts();
            let body = body.collect().await.map(|body| body.to_bytes().to_vec()).unwrap_or_default();
            let asked = RecordedRequest { uri: parts.uri.to_string(), headers: parts.headers, body };
            log.lock().push(asked.clone());
            Ok::<_, Infallible>(handler(&asked))
        }
    });
    // A client that goes away in the middle is no failure of a test.
    let _ = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(io), service).await;
}

/// An answer with a content type and a body.
pub fn answer(content_type: &str, body: impl Into<Bytes>) -> TestResponse {
    let body = Full::new(body.into()).boxed();
    Response::builder().header("content-type", content_type).body(body).unwrap()
}

/// An answer in Prometheus's text format.
pub fn text(body: impl Into<Bytes>) -> TestResponse {
    answer("text/plain; version=0.0.4", body)
}

/// A redirect.
pub fn redirect(location: &str) -> TestResponse {
    let mut answer = text("");
    *answer.status_mut() = http::StatusCode::FOUND;
    answer.headers_mut().insert("location", location.parse().unwrap());
    answer
}

/// A body without end that repeats `piece`, a thousand times a frame.
pub fn endless(piece: &[u8]) -> TestResponse {
    let piece = Bytes::from(piece.repeat(1_000));
    let frames = futures::stream::repeat_with(move || Ok(http_body::Frame::data(piece.clone())));
    let mut answer = text("").map(|_| BoxBody::new(http_body_util::StreamBody::new(frames)));
    answer.headers_mut().remove("content-length");
    answer
}

/// A body that begins and never goes on.
pub fn stuck() -> TestResponse {
    let frames = futures::stream::pending::<Result<http_body::Frame<Bytes>, Infallible>>();
    text("").map(|_| BoxBody::new(http_body_util::StreamBody::new(frames)))
}

/// An answer whose body is `body` compressed.
pub fn gzip(body: &[u8]) -> TestResponse {
    use std::io::Write as _;
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(body).unwrap();
    let mut answer = text(encoder.finish().unwrap());
    answer.headers_mut().insert("content-encoding", "gzip".parse().unwrap());
    answer
}

/// What clients know of a node, for tests.
pub fn common() -> ConnectionContext {
    ConnectionContext {
        firewall: crate::Firewall::default(),
        user_agent: http::HeaderValue::from_static("test"),
        clock: Arc::new(SystemClock::new()),
    }
}
