//! Accepts the connections of a mock server, and passes their requests to its handler.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use http::Request;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::{RecordedRequest, TestResponse};

/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// Type-erased, so that the server is compiled only once for all tests.
pub(super) type Handler = Box<dyn Fn(&RecordedRequest) -> Result<TestResponse> + Send + Sync>;

trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

pub(super) struct Service {
    pub(super) handler: Handler,
    pub(super) handler_may_block: bool,
    pub(super) tls: Option<TlsAcceptor>,
    pub(super) tls_handshakes: Arc<AtomicU64>,
}

impl Service {
    /// Serves on the current runtime. Aborting the task closes the port, but no connection.
    pub(super) fn spawn(self, listener: TcpListener) -> tokio::task::JoinHandle<()> {
        let service = Arc::new(self);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                // An error only ends the connection, whose client may have been killed.
                tokio::spawn(Arc::clone(&service).serve_connection(stream));
            }
        })
    }

    async fn serve_connection(self: Arc<Self>, stream: TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        let mut first = [0];
        stream.peek(&mut first).await?;
        if first == [TLS_HANDSHAKE] {
            self.tls_handshakes.fetch_add(1, Ordering::Relaxed);
        }

        let io: Box<dyn Io> = match &self.tls {
            Some(acceptor) => Box::new(acceptor.accept(stream).await?),
            None => Box::new(stream),
        };
        let service = service_fn(move |request| Arc::clone(&self).respond(request));
        Ok(http1::Builder::new()
            .serve_connection(TokioIo::new(io), service)
            .await?)
    }

    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Result<TestResponse> {
        // hyper drops this future, and so the sender, when the client disconnects.
        let (_connected, client) = std::sync::mpsc::channel();
        let (head, body) = request.into_parts();
        let request = RecordedRequest {
            method: head.method.to_string(),
            uri: head.uri.to_string(),
            headers: head.headers,
            body: body.collect().await?.to_bytes().into(),
            client: Arc::new(Mutex::new(client)),
        };
        if self.handler_may_block {
            tokio::task::spawn_blocking(move || (self.handler)(&request)).await?
        } else {
            (self.handler)(&request)
        }
    }
}
