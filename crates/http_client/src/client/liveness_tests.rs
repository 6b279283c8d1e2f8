//! Tests of connections and responses that stall.

use std::sync::atomic::AtomicUsize;

use http_body_util::BodyExt as _;
use hyper_util::rt::{TokioExecutor, TokioIo};
use model::seam::fake::ManualClock;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use testkit::mock_http::{
    MockServer, prometheus_text_format_response, response_whose_body_never_arrives,
    spawn_tcp_listener,
};
use tokio::sync::watch;

use super::tests::{http_config_with, new_test_http_client, test_http_client_context};
use super::*;
use crate::api::{Api, Request};
use crate::config::Auth;
use crate::request_client::{OutboundRequest, RequestClient};
use crate::secret::{Secret, Source};

/// The number of streams that the server allows on a connection.
const MAX_STREAMS: u32 = 2;

/// An HTTP/2 server whose open connections can be made to stop reading, without being closed. Its
/// responses to `/watch` never end.
struct HangingServer {
    url: String,
    connections: Arc<AtomicUsize>,
    closed_connections: watch::Receiver<u32>,
    hang: watch::Sender<()>,
}

async fn start_hanging_server() -> HangingServer {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let cert = CertificateDer::from_pem_slice(include_bytes!("testdata/server.pem")).unwrap();
    let key = PrivateKeyDer::from_pem_slice(include_bytes!("testdata/server.key")).unwrap();
    let builder =
        rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let mut tls = builder
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![cert], key)
        .unwrap();
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls));

    let connections = Arc::new(AtomicUsize::new(0));
    let hang = watch::Sender::new(());
    let count = Arc::clone(&connections);
    let hangs = hang.clone();
    let (closed, closed_connections) = watch::channel(0);

    let address = spawn_tcp_listener(move |stream| {
        count.fetch_add(1, Ordering::Relaxed);
        let acceptor = acceptor.clone();
        let mut hangs = hangs.subscribe();
        let closed = closed.clone();
        async move {
            let io = TokioIo::new(acceptor.accept(stream).await.unwrap());
            let service = hyper::service::service_fn(|request: http::Request<_>| async move {
                Ok::<_, !>(match request.uri().path() {
                    "/watch" => response_whose_body_never_arrives(),
                    _ => prometheus_text_format_response("ok"),
                })
            });
            let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            builder.max_concurrent_streams(MAX_STREAMS);
            let mut connection = Box::pin(builder.serve_connection(io, service));
            tokio::select! {
                biased;
                _ = hangs.changed() => std::future::pending().await,
                _ = &mut connection => closed.send_modify(|count| *count += 1),
            }
        }
    });
    HangingServer {
        url: format!("https://{}/", address.await),
        connections,
        closed_connections,
        hang,
    }
}

fn http2_config() -> HttpConfig {
    http_config_with(|c| (c.enable_http2, c.tls.insecure_skip_verify) = (true, true))
}

fn new_post_request(url: &Secret, timeout: Duration) -> OutboundRequest<'_> {
    OutboundRequest {
        method: Method::POST,
        url,
        headers: Vec::new(),
        body: "{}".into(),
        response_limit: 100,
        timeout,
    }
}

const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn pings_close_an_unresponsive_http2_connection() {
    let server = start_hanging_server().await;
    let client = new_test_http_client(&http2_config());
    let url = Url::parse(&server.url).unwrap();
    let fetch = FetchRequest {
        url: &url,
        headers: &[],
        body_limit: 100,
        paced: false,
        timeout: LONG_TIMEOUT,
    };
    assert_eq!(client.fetch(&fetch).await.unwrap().body, b"ok");

    server.hang.send_replace(());
    tokio::time::pause();
    let error = client.fetch(&fetch).await.err().unwrap();
    assert!(matches!(error, FetchError::Transport { .. }), "{error}");

    tokio::time::resume();
    assert_eq!(client.fetch(&fetch).await.unwrap().body, b"ok");
    assert!(server.connections.load(Ordering::Relaxed) > 1);
}

#[tokio::test]
async fn no_request_waits_for_the_stream_of_a_watch() {
    let mut server = start_hanging_server().await;
    let context = test_http_client_context(&Arc::new(ManualClock::new(0)));
    let api = Api::new(&http2_config(), &context.connection, testkit::HANG_TIMEOUT);
    let mut watches = Vec::new();
    for _ in 0..3 * MAX_STREAMS {
        let watch = api.open_stream(Request::get(format!("{}watch", server.url)));
        watches.push(watch.await.unwrap());
        let response = api.send(Request::get(&server.url)).await.unwrap();
        assert_eq!(response.body, b"ok");
    }
    let connections = server.connections.load(Ordering::Relaxed);
    assert_eq!(connections, watches.len() + 1, "short requests share one");
    assert_eq!(*server.closed_connections.borrow(), 0);

    drop(watches);
    let closed = (server.closed_connections).wait_for(|count| *count == 3 * MAX_STREAMS);
    let closed = tokio::time::timeout(testkit::HANG_TIMEOUT, closed).await;
    closed.expect("a connection closes with its watch").unwrap();
}

#[tokio::test]
async fn pings_end_a_watch_whose_server_hangs() {
    let server = start_hanging_server().await;
    let context = test_http_client_context(&Arc::new(ManualClock::new(0)));
    let api = Api::new(&http2_config(), &context.connection, testkit::HANG_TIMEOUT);
    let watch = api.open_stream(Request::get(format!("{}watch", server.url)));
    let body = watch.await.unwrap().into_body();

    server.hang.send_replace(());
    tokio::time::pause();
    let end = tokio::time::timeout(Duration::from_secs(120), body.collect()).await;
    assert!(end.expect("the watch ends").is_err());
}

#[tokio::test]
async fn connection_of_a_timed_out_request_is_not_reused() {
    let server = start_hanging_server().await;
    let client = RequestClient::new(&http2_config(), "test", Arc::new(ManualClock::new(0)));
    let url = Secret::new(&server.url);
    assert_eq!(
        client
            .send_request(new_post_request(&url, LONG_TIMEOUT))
            .await
            .unwrap()
            .status,
        200
    );
    server.hang.send_replace(());
    assert!(
        client
            .send_request(new_post_request(&url, Duration::from_millis(100)))
            .await
            .unwrap_err()
            .sent
    );
    assert_eq!(
        client
            .send_request(new_post_request(&url, LONG_TIMEOUT))
            .await
            .unwrap()
            .status,
        200
    );
    assert_eq!(server.connections.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn delivery_succeeds_if_the_response_body_stalls_after_the_status() {
    let server = MockServer::start(|_| response_whose_body_never_arrives()).await;
    let credentials = Source::Inline(Secret::new("t"));
    let config = http_config_with(|c| {
        c.auth = Auth::Header {
            kind: "Bearer".into(),
            credentials,
        }
    });
    let client = RequestClient::new(&config, "test", Arc::new(ManualClock::new(0)));
    let (response, sent) = client
        .send_request_ignoring_body_errors(new_post_request(
            &Secret::new(server.url("/")),
            LONG_TIMEOUT,
        ))
        .await
        .unwrap();
    assert_eq!(
        (response.status, sent),
        (200, vec![Secret::new("Bearer t")])
    );
}
