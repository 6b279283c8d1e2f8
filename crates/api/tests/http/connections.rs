//! Tests over real sockets of keep-alive, slow clients, the connection limit and graceful shutdown.

use std::net::SocketAddr;
use std::time::Duration;

use api::{ListenLimits, serve_listeners};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::support::{Server, build_test_server_with_settings};

struct ListeningServer {
    address: SocketAddr,
    stop: CancellationToken,
    serving: JoinHandle<std::io::Result<()>>,
    inner: Server,
}

async fn start_test_http_listener(limits: ListenLimits) -> ListeningServer {
    start_listener_with_body_timeout(limits, Duration::from_millis(200)).await
}

async fn start_listener_with_body_timeout(
    limits: ListenLimits,
    body_timeout: Duration,
) -> ListeningServer {
    let settings = api::Settings {
        body_timeout,
        ..api::Settings::default()
    };
    let server = build_test_server_with_settings(settings, Default::default());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let stop = CancellationToken::new();
    let served = serve_listeners(
        vec![listener],
        server.router.clone(),
        None,
        limits,
        server.metrics.clone(),
        stop.clone(),
    );
    ListeningServer {
        address,
        stop,
        serving: tokio::spawn(served),
        inner: server,
    }
}

const HEALTH_REQUEST: &[u8] = b"GET /-/healthy HTTP/1.1\r\nhost: x\r\n\r\n";

async fn read_until_suffix_or_eof(stream: &mut TcpStream, suffix: &str) -> String {
    let mut received = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        let read = tokio::time::timeout(Duration::from_secs(20), stream.read(&mut buffer))
            .await
            .unwrap()
            .unwrap();
        received.extend_from_slice(&buffer[..read]);
        let text = String::from_utf8_lossy(&received).into_owned();
        if read == 0 || text.ends_with(suffix) {
            return text;
        }
    }
}

#[tokio::test]
async fn waiting_queries_get_503_before_they_take_the_last_connection() {
    let limits = ListenLimits {
        max_connections: 4,
        ..ListenLimits::default()
    };
    let server = start_listener_with_body_timeout(limits, Duration::from_secs(3600)).await;
    let send = async |request: &[u8], until| {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        stream.write_all(request).await.unwrap();
        (read_until_suffix_or_eof(&mut stream, until).await, stream)
    };
    // The handler requests the body, and then waits for it.
    let query =
        b"POST /api/v1/query HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: 9\r\n\
                  content-type: application/x-www-form-urlencoded\r\n\r\n";
    let mut waiting = Vec::new();
    for _ in 0..3 {
        waiting.push(send(query, "100 Continue\r\n\r\n").await);
    }

    let (rejection, _) = send(query, "}").await;
    assert!(
        rejection.starts_with("HTTP/1.1 503") && rejection.contains("has 3 of the 3"),
        "{rejection}"
    );
    let (health, _) = send(HEALTH_REQUEST, "Healthy.\n").await;
    assert!(health.starts_with("HTTP/1.1 200"), "{health}");
}

#[tokio::test]
async fn one_connection_serves_many_requests_until_shutdown() {
    let server = start_test_http_listener(ListenLimits::default()).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    for _ in 0..3 {
        stream.write_all(HEALTH_REQUEST).await.unwrap();
        assert!(
            read_until_suffix_or_eof(&mut stream, "Healthy.\n")
                .await
                .starts_with("HTTP/1.1 200 OK")
        );
    }
    server.stop.cancel();
    assert_eq!(
        read_until_suffix_or_eof(&mut stream, "never").await,
        "",
        "an idle connection is closed"
    );
    server.serving.await.unwrap().unwrap();
    assert!(TcpStream::connect(server.address).await.is_err());
}

#[tokio::test]
async fn slow_headers_close_the_connection_and_slow_writes_get_503() {
    let server = start_test_http_listener(ListenLimits {
        head_timeout: Duration::from_millis(200),
        ..ListenLimits::default()
    })
    .await;
    let mut head = TcpStream::connect(server.address).await.unwrap();
    head.write_all(b"GET /-/healthy HT").await.unwrap();
    let mut body = TcpStream::connect(server.address).await.unwrap();
    body.write_all(b"POST /api/v1/write HTTP/1.1\r\nhost: x\r\ncontent-length: 100\r\n\r\nabc")
        .await
        .unwrap();
    assert!(
        read_until_suffix_or_eof(&mut body, "limit of 0 s\n")
            .await
            .starts_with("HTTP/1.1 503 ")
    );
    let closed = read_until_suffix_or_eof(&mut head, "never").await;
    assert!(
        closed.is_empty() || closed.starts_with("HTTP/1.1 408"),
        "{closed}"
    );
}

/// Sends the headers of a write request with a JSON content type, and returns the rejection, which
/// arrives before any body is sent.
async fn send_write_headers_expecting_status_415(stream: &mut TcpStream, headers: &str) -> String {
    let head = format!(
        "POST /api/v1/write HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\n{headers}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let rejection = read_until_suffix_or_eof(stream, "\n").await;
    assert!(rejection.starts_with("HTTP/1.1 415 "), "{rejection}");
    rejection
}

#[tokio::test]
async fn small_body_after_early_rejection_keeps_the_connection_open() {
    let server = start_test_http_listener(ListenLimits::default()).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    assert!(
        !send_write_headers_expecting_status_415(&mut stream, "content-length: 3")
            .await
            .contains("connection: close")
    );
    stream
        .write_all(&[b"abc", HEALTH_REQUEST].concat())
        .await
        .unwrap();
    assert!(
        read_until_suffix_or_eof(&mut stream, "Healthy.\n")
            .await
            .starts_with("HTTP/1.1 200 OK")
    );
}

#[tokio::test]
async fn rejecting_large_chunked_or_unsent_body_closes_connection_without_reset() {
    let server = start_test_http_listener(ListenLimits::default()).await;
    let large = vec![b'x'; 8 << 20];
    for (headers, body) in [
        ("content-length: 8388608", large.clone()),
        (
            "transfer-encoding: chunked",
            [&b"800000\r\n"[..], &large, b"\r\n0\r\n\r\n"].concat(),
        ),
        ("content-length: 3\r\nexpect: 100-continue", Vec::new()),
        // This request declares a body but never sends it.
        ("content-length: 8388608", Vec::new()),
    ] {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        assert!(
            send_write_headers_expecting_status_415(&mut stream, headers)
                .await
                .contains("connection: close"),
            "{headers}"
        );
        stream.write_all(&body).await.unwrap();
        assert_eq!(
            read_until_suffix_or_eof(&mut stream, "never").await,
            "",
            "{headers}"
        );
    }
}

#[tokio::test]
async fn timed_a_closed_connection_stops_its_query() {
    let server = start_test_http_listener(ListenLimits::default()).await;
    // Make a shard leaderless, so that the query blocks and stays active.
    server
        .inner
        .reader
        .is_down
        .store(true, std::sync::atomic::Ordering::Relaxed);

    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream
        .write_all(b"GET /api/v1/query?query=up HTTP/1.1\r\nhost: x\r\n\r\n")
        .await
        .unwrap();
    let frontend = &server.inner.frontend;
    let wait_for_active = async |running: usize| {
        while frontend.active_queries().len() != running {
            tokio::task::yield_now().await;
        }
    };

    tokio::time::timeout(Duration::from_secs(5), wait_for_active(1))
        .await
        .unwrap();
    drop(stream);
    tokio::time::timeout(Duration::from_secs(5), wait_for_active(0))
        .await
        .unwrap();
}

#[tokio::test]
async fn connection_limit_evicts_idle_connections_and_waits_for_busy_ones() {
    let server = start_test_http_listener(ListenLimits {
        max_connections: 1,
        ..ListenLimits::default()
    })
    .await;
    // Make a shard leaderless, so that the query blocks and keeps its connection busy.
    server
        .inner
        .reader
        .is_down
        .store(true, std::sync::atomic::Ordering::Relaxed);

    let mut busy = TcpStream::connect(server.address).await.unwrap();
    busy.write_all(b"GET /api/v1/query?query=up HTTP/1.1\r\nhost: x\r\n\r\n")
        .await
        .unwrap();
    while server.inner.frontend.active_queries().is_empty() {
        tokio::task::yield_now().await;
    }

    let mut second = TcpStream::connect(server.address).await.unwrap();
    second.write_all(HEALTH_REQUEST).await.unwrap();
    let mut byte = [0];
    assert!(
        tokio::time::timeout(Duration::from_millis(300), second.read(&mut byte))
            .await
            .is_err()
    );
    drop(busy);
    assert!(
        read_until_suffix_or_eof(&mut second, "Healthy.\n")
            .await
            .starts_with("HTTP/1.1 200 OK")
    );

    let mut third = TcpStream::connect(server.address).await.unwrap();
    third.write_all(HEALTH_REQUEST).await.unwrap();
    assert!(
        read_until_suffix_or_eof(&mut third, "Healthy.\n")
            .await
            .starts_with("HTTP/1.1 200 OK")
    );
    assert_eq!(
        read_until_suffix_or_eof(&mut second, "never").await,
        "",
        "the idle connection is closed to admit the third"
    );
}

#[tokio::test]
async fn stalled_reader_is_disconnected_but_slow_reader_is_not() {
    let chunk = bytes::Bytes::from(vec![b'x'; 64 << 10]);
    let handler = move || {
        let chunks = std::iter::repeat_n(Ok::<_, !>(chunk.clone()), 1_000);
        std::future::ready(axum::body::Body::from_stream(futures::stream::iter(chunks)))
    };
    let router = axum::Router::new().route("/", axum::routing::get(handler));

    let mut registry = prometheus_client::registry::Registry::default();
    let metrics = api::ApiMetrics::register(&mut registry);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let limits = ListenLimits {
        max_connections: 2,
        response_timeout: Duration::from_secs(2),
        min_response_rate: 1 << 20,
        ..ListenLimits::default()
    };
    let stop = CancellationToken::new();
    let serving = tokio::spawn(serve_listeners(
        vec![listener],
        router,
        None,
        limits,
        metrics,
        stop.clone(),
    ));

    let send_request = async || {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream
            .write_all(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
            .await
            .unwrap();
        stream
    };
    let mut stalled = send_request().await;
    let mut slow = send_request().await;

    // The slow client takes four times the response timeout to read everything.
    let mut buffer = vec![0; 8 << 20];
    let mut slow_bytes = 0;
    loop {
        let read = slow.read(&mut buffer).await.unwrap();
        if read == 0 {
            break;
        }
        slow_bytes += read;
        tokio::time::sleep(Duration::from_secs_f64(8.0 * read as f64 / 64e6)).await;
    }
    assert!(
        slow_bytes >= 1_000 * (64 << 10),
        "the slow client received {slow_bytes} bytes"
    );

    let mut stalled_bytes = 0;
    while let Ok(read @ 1..) = stalled.read(&mut buffer).await {
        stalled_bytes += read;
    }
    assert!(
        stalled_bytes < 1_000 * (64 << 10),
        "the stalled client received the whole response"
    );

    // Disconnecting the stalled client made room under the connection limit for another client.
    let mut third = send_request().await;
    assert!(third.read(&mut buffer).await.unwrap() > 0);
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    assert!(
        text.contains("isobar_http_connections_refused_total{reason=\"unread\"} 1"),
        "{text}"
    );

    drop(third);
    stop.cancel();
    serving.await.unwrap().unwrap();
}

#[tokio::test]
async fn garbage_and_huge_headers_affect_only_their_connection() {
    let server = start_test_http_listener(ListenLimits::default()).await;
    for garbage in [
        b"\x16\x03\x01\x02\x00\x01".repeat(50),
        b"GET /".to_vec().repeat(1),
        format!("GET /?{} HTTP/1.1\r\n\r\n", "x".repeat(1 << 20)).into_bytes(),
    ] {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        // Write errors are ignored, because the server may close the connection before the whole
        // request is sent.
        let _ = stream.write_all(&garbage).await;
        let _ = stream.shutdown().await;
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest).await;
        assert!(!rest.starts_with(b"HTTP/1.1 200"));
    }

    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(HEALTH_REQUEST).await.unwrap();
    assert!(
        read_until_suffix_or_eof(&mut stream, "Healthy.\n")
            .await
            .starts_with("HTTP/1.1 200 OK")
    );
}

#[tokio::test]
async fn unescaped_urls_are_accepted() {
    let server = start_test_http_listener(ListenLimits::default()).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    // Send all requests over one connection, so that the server's scanner for unescaped URLs has to
    // skip a request body between two URLs.
    for request in [
        "GET /api/v1/query?query=up{instance=\"a:1\"}<2 HTTP/1.1\r\nhost: x\r\n\r\n",
        "POST /api/v1/query HTTP/1.1\r\nhost: x\r\ncontent-type: application/x-www-form-urlencoded\r\ncontent-length: 29\r\n\r\nquery=up{instance=\"a:1\"}&x=<>",
        "GET /api/v1/series?match[]=up{instance=~\"a.*\"}&match[]={job=\"none\"} HTTP/1.1\r\nhost: x\r\n\r\n",
    ] {
        stream.write_all(request.as_bytes()).await.unwrap();
        let response = read_until_suffix_or_eof(&mut stream, "}").await;
        assert!(
            response.starts_with("HTTP/1.1 200 OK") && response.contains("a:1"),
            "{request}: {response}"
        );
    }
}

#[tokio::test]
async fn no_header_continues_the_url() {
    let server = start_test_http_listener(ListenLimits::default()).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let request = "GET /api/v1/query?query=up&extra_label=instance=a HTTP/1.1\r\nhost: x\r\n\
                   x-isobar-url-rest: :1\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let response = read_until_suffix_or_eof(&mut stream, "}").await;
    assert!(response.contains(r#""result":[]"#), "{response}");

    let query = "1".repeat(70_000);
    let request = format!("GET /api/v1/query?query={query} HTTP/1.1\r\nhost: x\r\n\r\n");
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let response = read_until_suffix_or_eof(&mut stream, "\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 414"), "{response}");
}
