//! Tests of connections and responses that stall.

use std::convert::Infallible;
use std::sync::atomic::AtomicUsize;

use hyper_util::rt::{TokioExecutor, TokioIo};
use model::seam::fake::ManualClock;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use testkit::mock_http::{
    MockServer, prometheus_text_format_response, response_whose_body_never_arrives,
    spawn_tcp_listener,
};
use tokio::sync::watch;

use super::tests::{http_config_with, new_test_http_client};
use super::*;
use crate::config::Auth;
use crate::request_client::{OutboundRequest, RequestClient};
use crate::secret::{Secret, Source};

/// An HTTP/2 server whose open connections can be made to stop reading, without being closed.
struct HangingServer {
    url: String,
    connections: Arc<AtomicUsize>,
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

    let address = spawn_tcp_listener(move |stream| {
        count.fetch_add(1, Ordering::Relaxed);
        let acceptor = acceptor.clone();
        let mut hangs = hangs.subscribe();
        async move {
            let io = TokioIo::new(acceptor.accept(stream).await.unwrap());
            let service = hyper::service::service_fn(|_| async {
                Ok::<_, Infallible>(prometheus_text_format_response("ok"))
            });
            let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            let mut connection = Box::pin(builder.serve_connection(io, service));
            tokio::select! {
                biased;
                _ = hangs.changed() => std::future::pending().await,
                _ = &mut connection => {}
            }
        }
    });
    HangingServer {
        url: format!("https://{}/", address.await),
        connections,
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
