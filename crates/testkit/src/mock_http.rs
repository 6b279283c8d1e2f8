//! A small HTTP server for tests: responds through a closure, records requests and optionally uses
//! TLS.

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
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

pub type TestResponse = Response<BoxBody<Bytes, Infallible>>;

type Handler = Arc<dyn Fn(&RecordedRequest) -> TestResponse + Send + Sync>;

trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// A request that a test server has received.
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

/// An HTTP server for tests, which runs until it is dropped.
pub struct MockServer {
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
    pub async fn start(
        handler: impl Fn(&RecordedRequest) -> TestResponse + Send + Sync + 'static,
    ) -> Self {
        Self::start_with_tls(None, handler).await
    }

    /// Starts a server on 127.0.0.2, which clients treat as a different host than 127.0.0.1.
    pub async fn start_on_other_host(
        handler: impl Fn(&RecordedRequest) -> TestResponse + Send + Sync + 'static,
    ) -> Self {
        Self::start_at("127.0.0.2:0", None, Arc::new(handler)).await
    }

    pub async fn start_with_tls(
        tls: Option<rustls::ServerConfig>,
        handler: impl Fn(&RecordedRequest) -> TestResponse + Send + Sync + 'static,
    ) -> Self {
        Self::start_at("127.0.0.1:0", tls, Arc::new(handler)).await
    }

    // The handler is type-erased, so that the server is compiled only once for all tests.
    async fn start_at(address: &str, tls: Option<rustls::ServerConfig>, handler: Handler) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let requests: Arc<Mutex<Vec<RecordedRequest>>> = Arc::default();
        let log = Arc::clone(&requests);
        let acceptor = tls.map(|config| TlsAcceptor::from(Arc::new(config)));

        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let log = Arc::clone(&log);
                let handler = Arc::clone(&handler);
                let acceptor = acceptor.clone();
                tokio::spawn(async move {
                    match acceptor {
                        None => {
                            serve_and_record_http_requests(Box::new(stream), log, handler).await
                        }
                        Some(acceptor) => {
                            if let Ok(stream) = acceptor.accept(stream).await {
                                serve_and_record_http_requests(Box::new(stream), log, handler)
                                    .await;
                            }
                        }
                    }
                });
            }
        });
        Self {
            address,
            requests,
            task,
        }
    }

    /// Returns and clears the requests received so far.
    pub fn take_requests(&self) -> Vec<RecordedRequest> {
        std::mem::take(&mut self.requests.lock())
    }

    pub fn host_and_port(&self) -> String {
        self.address.to_string()
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }
}

/// Listens on a new port, and calls `on_connection` for each connection for as long as the test
/// runs.
pub async fn spawn_tcp_listener<F: Future<Output = ()> + Send + 'static>(
    on_connection: impl Fn(TcpStream) -> F + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(on_connection(stream));
        }
    });
    address
}

async fn serve_and_record_http_requests(
    io: Box<dyn Io>,
    log: Arc<Mutex<Vec<RecordedRequest>>>,
    handler: Handler,
) {
    let service = service_fn(move |request: Request<Incoming>| {
        let log = Arc::clone(&log);
        let handler = Arc::clone(&handler);
        async move {
            let (parts, body) = request.into_parts();
            let body = body
                .collect()
                .await
                .map(|body| body.to_bytes().to_vec())
                .unwrap_or_default();
            let recorded = RecordedRequest {
                uri: parts.uri.to_string(),
                headers: parts.headers,
                body,
            };
            log.lock().push(recorded.clone());
            Ok::<_, Infallible>(handler(&recorded))
        }
    });
    // A client that disconnects early does not fail the test.
    let _ = hyper::server::conn::http1::Builder::new()
        .serve_connection(TokioIo::new(io), service)
        .await;
}

/// Returns a response with the given content type and body.
pub fn http_200_response(content_type: &str, body: impl Into<Bytes>) -> TestResponse {
    let body = Full::new(body.into()).boxed();
    Response::builder()
        .header("content-type", content_type)
        .body(body)
        .unwrap()
}

/// Returns a response with the content type of Prometheus's text format.
pub fn prometheus_text_format_response(body: impl Into<Bytes>) -> TestResponse {
    http_200_response("text/plain; version=0.0.4", body)
}

/// Returns a 302 redirect to `location`.
pub fn redirect_response(location: &str) -> TestResponse {
    let mut response = prometheus_text_format_response("");
    *response.status_mut() = http::StatusCode::FOUND;
    response
        .headers_mut()
        .insert("location", location.parse().unwrap());
    response
}

/// Returns a response with an endless body that repeats `piece`, a thousand times per frame.
pub fn response_with_endless_body(piece: &[u8]) -> TestResponse {
    let piece = Bytes::from(piece.repeat(1_000));
    let frames = futures::stream::repeat_with(move || Ok(http_body::Frame::data(piece.clone())));
    let mut response = prometheus_text_format_response("")
        .map(|_| BoxBody::new(http_body_util::StreamBody::new(frames)));
    response.headers_mut().remove("content-length");
    response
}

/// Returns a response whose body never arrives.
pub fn response_whose_body_never_arrives() -> TestResponse {
    let frames = futures::stream::pending::<Result<http_body::Frame<Bytes>, Infallible>>();
    prometheus_text_format_response("")
        .map(|_| BoxBody::new(http_body_util::StreamBody::new(frames)))
}

/// Returns a response with `body` compressed by gzip.
pub fn response_with_gzipped_body(body: &[u8]) -> TestResponse {
    use std::io::Write as _;
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(body).unwrap();
    let mut response = prometheus_text_format_response(encoder.finish().unwrap());
    response
        .headers_mut()
        .insert("content-encoding", "gzip".parse().unwrap());
    response
}
