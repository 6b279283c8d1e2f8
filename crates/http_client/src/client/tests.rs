//! Tests of the client against local servers that inspect its requests.

use std::path::Path;

use model::seam::fake::ManualClock;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use testkit::mock_http::{
    MockServer, prometheus_text_format_response, redirect_response, response_with_gzipped_body,
    spawn_tcp_listener,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::config::{Auth, OAuth2, Pem, ProxyConfig, TlsVersion};
use crate::request_client::{OutboundRequest, RequestClient};
use crate::secret::{Secret, Source};

pub(super) fn test_http_client_context(clock: &Arc<ManualClock>) -> ClientContext {
    ClientContext {
        connection: ConnectionContext {
            firewall: crate::Firewall::default(),
            user_agent: HeaderValue::from_static("test"),
            clock: clock.clone(),
        },
        budget: Arc::new(BodyBudget::new(1 << 20)),
    }
}

pub(super) fn http_config_with(change: impl FnOnce(&mut HttpConfig)) -> HttpConfig {
    let mut config = HttpConfig::default();
    change(&mut config);
    config
}

pub(super) fn new_test_http_client(config: &HttpConfig) -> HttpClient {
    HttpClient::new(
        config,
        &test_http_client_context(&Arc::new(ManualClock::new(0))),
    )
}

async fn fetch_text(client: &HttpClient, url: &str) -> Result<String, String> {
    let url = Url::parse(url)?;
    let fetch = FetchRequest {
        url: &url,
        headers: &[],
        body_limit: 1 << 20,
        paced: false,
        timeout: Duration::from_secs(10),
    };
    let response = client.fetch(&fetch).await.map_err(|e| e.to_string())?;
    Ok(String::from_utf8(response.body).unwrap())
}

fn inline_secret(text: &str) -> Source {
    Source::Inline(Secret::new(text))
}

#[tokio::test]
async fn credentials_and_headers_are_sent_and_their_files_reread_per_request() {
    let server = MockServer::start(|_| prometheus_text_format_response("ok")).await;
    let dir = tempfile::tempdir().unwrap();
    let token = dir.path().join("token");
    std::fs::write(&token, " one\n").unwrap();
    let basic = new_test_http_client(&http_config_with(|c| {
        c.auth = Auth::Basic {
            username: inline_secret("u"),
            password: inline_secret("p:w"),
        };
        c.headers.insert(
            "X-Extra".into(),
            vec![inline_secret("a"), Source::File(token.clone())],
        );
    }));
    fetch_text(&basic, &server.url("/")).await.unwrap();
    let request = server.take_requests().remove(0);
    assert_eq!(request.header("authorization"), "Basic dTpwOnc=");
    let extra: Vec<_> = request
        .headers
        .get_all("x-extra")
        .iter()
        .map(|v| v.to_str().unwrap().to_owned())
        .collect();
    assert_eq!(extra, ["a", "one"]);
    assert_eq!(request.header("user-agent"), "test");

    let bearer = new_test_http_client(&http_config_with(|c| {
        c.auth = Auth::Header {
            kind: "Bearer".into(),
            credentials: Source::File(token.clone()),
        };
    }));
    for word in ["one", "two"] {
        std::fs::write(&token, word).unwrap();
        fetch_text(&bearer, &server.url("/")).await.unwrap();
        assert_eq!(
            server.take_requests()[0].header("authorization"),
            format!("Bearer {word}")
        );
    }
    std::fs::remove_file(&token).unwrap();
    let error = fetch_text(&bearer, &server.url("/")).await.unwrap_err();
    assert!(
        error.contains("unable to read authorization credentials file"),
        "{error}"
    );

    let in_url = server.url("/").replacen("http://", "http://us:er@", 1);
    fetch_text(&new_test_http_client(&HttpConfig::default()), &in_url)
        .await
        .unwrap();
    assert_eq!(
        server.take_requests()[0].header("authorization"),
        "Basic dXM6ZXI="
    );
}

#[tokio::test]
async fn redirects_are_followed_without_sending_credentials_to_other_hosts() {
    let other = MockServer::start(|_| prometheus_text_format_response("there")).await;
    let other_url = format!("http://localhost:{}/x", other.address.port());
    let bounce_url = Arc::new(parking_lot::Mutex::new(String::new()));
    let other_location = other_url.clone();
    let bounce_location = Arc::clone(&bounce_url);
    let server = MockServer::start(move |request| match request.uri.as_str() {
        "/same" => redirect_response("/end"),
        "/other" => redirect_response(&other_location),
        "/loop" => redirect_response("/loop"),
        "/file" => redirect_response("file:///etc/passwd"),
        uri if uri.starts_with("/hop") => {
            let left: u32 = uri[4..].parse().unwrap();
            redirect_response(&if left > 1 {
                format!("/hop{}", left - 1)
            } else {
                "/end".into()
            })
        }
        "/again" => redirect_response(&bounce_location.lock()),
        _ => prometheus_text_format_response("end"),
    })
    .await;

    let follow = new_test_http_client(&http_config_with(|c| {
        c.auth = Auth::Header {
            kind: "Bearer".into(),
            credentials: inline_secret("t"),
        };
        c.headers.insert("X-Key".into(), vec![inline_secret("k")]);
    }));

    assert_eq!(
        fetch_text(&follow, &server.url("/same")).await.unwrap(),
        "end"
    );
    assert!(
        server
            .take_requests()
            .iter()
            .all(|request| request.header("authorization") == "Bearer t")
    );
    assert_eq!(
        fetch_text(&follow, &server.url("/other")).await.unwrap(),
        "there"
    );
    let request = other.take_requests().remove(0);
    assert_eq!(
        (
            request.header("authorization"),
            request.header("x-key"),
            request.header("user-agent")
        ),
        ("", "", "test")
    );

    for (path, want) in [
        ("/loop", "stopped after 10 redirects"),
        ("/hop10", "stopped after 10 redirects"),
        ("/file", "URL scheme must be"),
    ] {
        let error = fetch_text(&follow, &server.url(path)).await.unwrap_err();
        assert!(error.contains(want), "{error}");
    }
    assert_eq!(
        fetch_text(&follow, &server.url("/hop9")).await.unwrap(),
        "end"
    );

    let no_follow = new_test_http_client(&http_config_with(|c| c.follow_redirects = false));
    assert_eq!(
        fetch_text(&no_follow, &server.url("/same"))
            .await
            .unwrap_err(),
        "server returned HTTP status 302 Found"
    );

    // After a redirect to another host and back, the original host gets no credentials either.
    let home = server.url("/end");
    let bouncer = MockServer::start(move |_| redirect_response(&home)).await;
    *bounce_url.lock() = format!("http://localhost:{}/", bouncer.address.port());
    server.take_requests();
    assert_eq!(
        fetch_text(&follow, &server.url("/again")).await.unwrap(),
        "end"
    );
    let seen: Vec<String> = server
        .take_requests()
        .iter()
        .map(|request| request.header("authorization").to_owned())
        .collect();
    assert_eq!(seen, ["Bearer t", ""]);
}

const CA: &str = include_str!("testdata/ca.pem");
const CERT: &str = include_str!("testdata/client.pem");
const KEY: &str = include_str!("testdata/client.key");

async fn start_tls_server(requires_client_cert: bool) -> MockServer {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .unwrap();
    let builder = if requires_client_cert {
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(CA.as_bytes()).unwrap())
            .unwrap();
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .unwrap();
        builder.with_client_cert_verifier(verifier)
    } else {
        builder.with_no_client_auth()
    };

    let cert = CertificateDer::from_pem_slice(include_bytes!("testdata/server.pem")).unwrap();
    let key = PrivateKeyDer::from_pem_slice(include_bytes!("testdata/server.key")).unwrap();
    MockServer::start_with_tls(
        Some(builder.with_single_cert(vec![cert], key).unwrap()),
        |_| prometheus_text_format_response("secure"),
    )
    .await
}

#[tokio::test]
async fn tls_settings_control_verification_versions_and_client_certificates() {
    let server = start_tls_server(false).await;
    let url = server.url("/").replacen("http:", "https:", 1);
    let ca = || Some(Pem::Inline(CA.into()));

    let named = http_config_with(|c| (c.tls.ca, c.tls.server_name) = (ca(), "target.test".into()));
    assert_eq!(
        fetch_text(&new_test_http_client(&named), &url)
            .await
            .unwrap(),
        "secure"
    );
    let unnamed = http_config_with(|c| c.tls.ca = ca());
    assert!(
        fetch_text(&new_test_http_client(&unnamed), &url)
            .await
            .unwrap_err()
            .contains("certificate"),
        "the name does not match"
    );
    let untrusted = http_config_with(|c| c.tls.server_name = "target.test".into());
    assert!(
        fetch_text(&new_test_http_client(&untrusted), &url)
            .await
            .unwrap_err()
            .contains("certificate")
    );

    let pinned = include_str!("testdata/server.pem");
    let pinned = http_config_with(|c| {
        (c.tls.ca, c.tls.server_name) = (Some(Pem::Inline(pinned.into())), "target.test".into())
    });
    assert_eq!(
        fetch_text(&new_test_http_client(&pinned), &url)
            .await
            .unwrap(),
        "secure",
        "the certificate itself is trusted"
    );
    let insecure = http_config_with(|c| c.tls.insecure_skip_verify = true);
    assert_eq!(
        fetch_text(&new_test_http_client(&insecure), &url)
            .await
            .unwrap(),
        "secure"
    );

    for (min, max) in [
        (Some(TlsVersion::Tls13), None),
        (None, Some(TlsVersion::Tls12)),
        (Some(TlsVersion::Tls10), None),
    ] {
        let bounded = http_config_with(|c| {
            (
                c.tls.insecure_skip_verify,
                c.tls.min_version,
                c.tls.max_version,
            ) = (true, min, max)
        });
        assert_eq!(
            fetch_text(&new_test_http_client(&bounded), &url)
                .await
                .unwrap(),
            "secure"
        );
    }

    let strict = start_tls_server(true).await;
    let url = strict.url("/").replacen("http:", "https:", 1);
    assert!(
        fetch_text(&new_test_http_client(&named), &url)
            .await
            .is_err(),
        "no client certificate"
    );
    let mut with_cert = named.clone();
    (with_cert.tls.cert, with_cert.tls.key) =
        (Some(Pem::Inline(CERT.into())), Some(inline_secret(KEY)));
    assert_eq!(
        fetch_text(&new_test_http_client(&with_cert), &url)
            .await
            .unwrap(),
        "secure"
    );
}

#[tokio::test]
async fn tls_files_are_reloaded_and_invalid_settings_fail_the_check() {
    let clock = Arc::new(ManualClock::new(0));
    let new = |config: &HttpConfig| HttpClient::new(config, &test_http_client_context(&clock));
    let problem = |change: &dyn Fn(&mut HttpConfig)| match new(&http_config_with(change))
        .check_config_is_usable()
    {
        Err(error) => error.to_string(),
        Ok(()) => String::new(),
    };

    assert!(
        problem(&|c| c.tls.ca = Some(Pem::File("/none/ca".into())))
            .starts_with("unable to read CA cert file")
    );
    assert!(problem(&|c| c.tls.ca = Some(Pem::Inline("x".into()))).contains("CA cert"));
    assert!(problem(&|c| c.tls.cert = Some(Pem::Inline(CERT.into()))).contains("together"));
    assert!(
        problem(&|c| c.tls.max_version = Some(TlsVersion::Tls11))
            .contains("allow neither TLS 1.2 nor 1.3")
    );
    assert!(problem(&|c| c.tls.server_name = "not a name".into()).contains("server_name"));
    assert!(problem(&|c| drop(c.headers.insert("bad name".into(), vec![]))).contains("bad name"));

    let server = start_tls_server(false).await;
    let url = server.url("/").replacen("http:", "https:", 1);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ca.pem");
    let write = |path: &Path, pem: &str| std::fs::write(path, pem).unwrap();

    let late = new(&http_config_with(|c| {
        (c.tls.ca, c.tls.server_name) = (Some(Pem::File(path.clone())), "target.test".into())
    }));
    assert!(
        fetch_text(&late, &url)
            .await
            .unwrap_err()
            .starts_with("unable to read CA cert file")
    );
    write(&path, CA);
    assert_eq!(
        fetch_text(&late, &url).await.unwrap(),
        "secure",
        "a missing file may be created later"
    );

    write(&path, CERT);
    let client = new(&http_config_with(|c| {
        (c.tls.ca, c.tls.server_name) = (Some(Pem::File(path.clone())), "target.test".into())
    }));
    assert!(
        fetch_text(&client, &url).await.is_err(),
        "the file holds the wrong CA"
    );
    write(&path, CA);
    clock.advance(Duration::from_secs(2));
    assert_eq!(fetch_text(&client, &url).await.unwrap(), "secure");

    std::fs::remove_file(&path).unwrap();
    clock.advance(Duration::from_secs(2));
    assert!(
        fetch_text(&client, &url)
            .await
            .unwrap_err()
            .starts_with("unable to read CA cert file")
    );
}

/// Returns settings that use the same proxy for HTTP and HTTPS.
fn proxy_config(url: &str, no_proxy: &str) -> Option<ProxyConfig> {
    Some(ProxyConfig {
        http: Some(Secret::new(url)),
        https: Some(Secret::new(url)),
        no_proxy: no_proxy.into(),
        of_environment: false,
        connect_headers: std::collections::BTreeMap::new(),
    })
}

#[tokio::test]
async fn proxies_receive_absolute_urls_or_connect_requests() {
    let proxy = MockServer::start(|_| prometheus_text_format_response("by proxy")).await;
    let through = |no_proxy: &str| {
        new_test_http_client(&http_config_with(|c| {
            c.proxy = proxy_config(&format!("http://u:p@{}", proxy.host_and_port()), no_proxy);
            c.auth = Auth::Header {
                kind: "Bearer".into(),
                credentials: inline_secret("t"),
            };
        }))
    };

    assert_eq!(
        fetch_text(&through(""), "http://target.test/m?x=1")
            .await
            .unwrap(),
        "by proxy"
    );
    let request = proxy.take_requests().remove(0);
    assert_eq!(
        (request.uri.as_str(), request.header("proxy-authorization")),
        ("http://target.test/m?x=1", "Basic dTpw")
    );
    assert_eq!(
        (request.header("host"), request.header("authorization")),
        ("target.test", "Bearer t")
    );

    let direct = MockServer::start(|_| prometheus_text_format_response("direct")).await;
    assert_eq!(
        fetch_text(&through(""), &direct.url("/")).await.unwrap(),
        "by proxy",
        "loopback is no exception"
    );
    assert_eq!(
        fetch_text(&through("a.org"), &direct.url("/"))
            .await
            .unwrap(),
        "direct",
        "any no_proxy list exempts loopback"
    );
    assert_eq!(direct.take_requests()[0].header("proxy-authorization"), "");
    proxy.take_requests();

    // The test server responds to CONNECT with a page instead of a tunnel, so TLS must fail and the
    // proxy must get no credentials.
    let error = fetch_text(&through(""), "https://target.test/")
        .await
        .unwrap_err();
    assert!(!error.is_empty());
    let request = proxy.take_requests().remove(0);
    assert_eq!(
        (request.uri.as_str(), request.header("authorization")),
        ("target.test:443", "")
    );
}

#[tokio::test]
async fn requests_go_through_https_and_socks_proxies() {
    let secure = start_tls_server(false).await;
    let through = new_test_http_client(&http_config_with(|c| {
        c.proxy = proxy_config(&format!("https://{}", secure.host_and_port()), "");
        c.tls.insecure_skip_verify = true;
    }));
    assert_eq!(
        fetch_text(&through, "http://target.test/m").await.unwrap(),
        "secure"
    );
    assert_eq!(secure.take_requests()[0].uri, "http://target.test/m");

    let target = MockServer::start(|_| prometheus_text_format_response("by socks")).await;
    let to = target.address;
    let socks = spawn_tcp_listener(move |mut stream| async move {
        let mut greeting = [0; 4];
        stream.read_exact(&mut greeting).await.unwrap();
        assert_eq!(greeting, [5, 2, 0, 2]);
        stream.write_all(&[5, 2]).await.unwrap();

        let mut login = [0; 5];
        stream.read_exact(&mut login).await.unwrap();
        assert_eq!(login, [1, 1, b'u', 1, b'p']);
        stream.write_all(&[1, 0]).await.unwrap();

        let mut request = [0; 18];
        stream.read_exact(&mut request).await.unwrap();
        assert_eq!(request[..], *b"\x05\x01\x00\x03\x0btarget.test\x00\x50");
        stream
            .write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0])
            .await
            .unwrap();

        let mut onward = tokio::net::TcpStream::connect(to).await.unwrap();
        // Forward traffic to the target until either side closes the connection.
        let _ = tokio::io::copy_bidirectional(&mut stream, &mut onward).await;
    })
    .await;

    let through = new_test_http_client(&http_config_with(|c| {
        c.proxy = proxy_config(&format!("socks5://u:p@{socks}"), "")
    }));
    assert_eq!(
        fetch_text(&through, "http://target.test/m").await.unwrap(),
        "by socks"
    );
    assert_eq!(target.take_requests()[0].uri, "/m");

    let bad = new_test_http_client(&http_config_with(|c| {
        c.proxy = proxy_config("ftp://u:geheim@h", "")
    }));
    assert_eq!(
        fetch_text(&bad, "http://target.test/m").await.unwrap_err(),
        "proxy_url: its scheme must be one of http, https, socks5 and socks5h"
    );
}

/// Reads the head of a request. Returns `false` if the connection ends first.
async fn read_request_head(stream: &mut tokio::net::TcpStream) -> bool {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        match stream.read_u8().await {
            Ok(byte) => head.push(byte),
            Err(_) => return false,
        }
    }
    true
}

#[tokio::test]
async fn request_on_a_closed_pooled_connection_is_retried_on_a_new_one() {
    // The server responds to one request per connection, and closes the connection without a
    // response at the next one.
    let connections = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let count = Arc::clone(&connections);
    let server = spawn_tcp_listener(move |mut stream| {
        count.fetch_add(1, Ordering::SeqCst);
        async move {
            if read_request_head(&mut stream).await {
                stream
                    .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
                    .await
                    .unwrap();
                read_request_head(&mut stream).await;
            }
        }
    })
    .await;

    let client = new_test_http_client(&HttpConfig::default());
    for i in 0..4 {
        assert_eq!(
            fetch_text(&client, &format!("http://{server}/"))
                .await
                .unwrap(),
            "ok",
            "{i}"
        );
    }
    assert_eq!(connections.load(Ordering::SeqCst), 4);

    let unresponsive = spawn_tcp_listener(|mut stream| async move {
        read_request_head(&mut stream).await;
    })
    .await;
    assert!(
        fetch_text(&client, &format!("http://{unresponsive}/"))
            .await
            .is_err(),
        "a failure on a new connection is not retried"
    );
}

#[tokio::test]
async fn irregular_response_headers_are_accepted_as_in_go() {
    let many: String = (0..150).map(|i| format!("X-{i}: {i}\r\n")).collect();
    for headers in [
        "Content-Type: text/plain;\r\n version=0.0.4\r\nContent-Length: 2\r\n",
        "Content-Type : text/plain\r\nContent-Length: 2\r\n",
        "Bad Name: x\r\nContent-Length: 2\r\n",
        &format!("{many}Content-Length: 2\r\n"),
    ] {
        let response = format!("HTTP/1.1 200 OK\r\n{headers}\r\nok");
        let server = spawn_tcp_listener(move |mut stream| {
            let response = response.clone();
            async move {
                read_request_head(&mut stream).await;
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        })
        .await;
        let got = fetch_text(
            &new_test_http_client(&HttpConfig::default()),
            &format!("http://{server}/"),
        )
        .await;
        assert_eq!(got.unwrap(), "ok", "{headers}");
    }
}

#[tokio::test]
async fn tls_handshake_errors_list_the_supported_settings() {
    for (alert, want) in [
        (40, "not with CBC or RSA key exchange"),
        (70, "TLS 1.2 and 1.3 are supported"),
    ] {
        let server = spawn_tcp_listener(move |mut stream| async move {
            let mut start = [0; 5];
            stream.read_exact(&mut start).await.unwrap();
            let mut hello = vec![0; usize::from(u16::from_be_bytes([start[3], start[4]]))];
            stream.read_exact(&mut hello).await.unwrap();
            stream.write_all(&[21, 3, 3, 0, 2, 2, alert]).await.unwrap();
        })
        .await;
        let error = fetch_text(
            &new_test_http_client(&HttpConfig::default()),
            &format!("https://{server}/"),
        )
        .await
        .unwrap_err();
        assert!(error.contains(want), "{error}");
    }
}

#[tokio::test]
async fn request_client_sends_bodies_and_returns_any_status() {
    let server = MockServer::start(|request| match request.uri.as_str() {
        "/moved" => {
            let mut response = redirect_response("/hook");
            *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
            response
        }
        "/found" => redirect_response("/hook"),
        _ => {
            let mut response = prometheus_text_format_response("no such thing");
            *response.status_mut() = StatusCode::NOT_FOUND;
            response
        }
    })
    .await;

    let client = RequestClient::new(&HttpConfig::default(), "me", Arc::new(ManualClock::new(0)));
    let call = async |url: &str| {
        let request = OutboundRequest {
            method: Method::POST,
            url: &Secret::new(url),
            headers: vec![(CONTENT_TYPE, HeaderValue::from_static("application/json"))],
            body: Bytes::from_static(b"{}"),
            response_limit: 7,
            timeout: Duration::from_secs(10),
        };
        client.send_request(request).await
    };

    for (path, body, kind) in [("/moved", "{}", "application/json"), ("/found", "", "")] {
        let response = call(&server.url(path)).await.unwrap();
        assert_eq!(
            (response.status, response.body.as_slice()),
            (404, &b"no such"[..])
        );
        let last = server.take_requests().remove(1);
        assert_eq!(
            (
                last.uri.as_str(),
                last.body.as_slice(),
                last.header("content-type"),
                last.header("user-agent")
            ),
            ("/hook", body.as_bytes(), kind, "me")
        );
    }

    let closed_address = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let error = call(&format!(
        "http://u:geheim@{closed_address}/services/geheim?geheim"
    ))
    .await
    .unwrap_err();
    let message = error.to_string();
    assert!(
        message.starts_with(&format!("http://{closed_address}: ")) && !message.contains("geheim"),
        "{message}"
    );
    assert!(!error.sent, "no connection was established");

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let hang_up = async { drop(listener.accept().await) };
    let (failed, ()) = tokio::join!(call(&url), hang_up);
    assert!(
        failed.unwrap_err().sent,
        "the server may have read the request"
    );
}

#[tokio::test]
async fn concurrent_fetches_do_not_deadlock_on_the_memory_budget() {
    let big = vec![b'x'; 900 << 10];
    let server = MockServer::start(move |request| {
        if request.uri == "/z" {
            response_with_gzipped_body(&big)
        } else {
            prometheus_text_format_response(big.clone())
        }
    })
    .await;
    let client = new_test_http_client(&HttpConfig::default());
    let plain = server.url("/");
    let zipped = server.url("/z");
    let (a, b) = tokio::join!(fetch_text(&client, &plain), fetch_text(&client, &zipped));
    assert_eq!((a.unwrap().len(), b.unwrap().len()), (900 << 10, 900 << 10));
}

#[tokio::test]
async fn http_proxy_is_not_used_for_https() {
    let proxy = MockServer::start(|_| prometheus_text_format_response("by proxy")).await;
    let client = new_test_http_client(&http_config_with(|c| {
        c.proxy = proxy_config(&format!("http://{}", proxy.host_and_port()), "").map(|both| {
            ProxyConfig {
                https: None,
                ..both
            }
        });
    }));
    assert_eq!(
        fetch_text(&client, "http://target.test/").await.unwrap(),
        "by proxy"
    );
    proxy.take_requests();
    let closed_address = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    assert!(
        fetch_text(&client, &format!("https://{closed_address}/"))
            .await
            .is_err()
    );
    assert!(
        proxy.take_requests().is_empty(),
        "the proxy receives no request"
    );
}

fn oauth2_config(url: &str) -> OAuth2 {
    OAuth2 {
        client_id: "me & you".into(),
        client_secret: inline_secret("s/cret"),
        scopes: vec!["read".into(), "all".into()],
        token_url: Secret::new(url),
        endpoint_params: [("audience".to_owned(), Secret::new("x y"))].into(),
        tls: crate::config::TlsConfig::default(),
        proxy: None,
        jwt: None,
    }
}

fn json_response(status: u16, body: &str) -> testkit::mock_http::TestResponse {
    let mut response = testkit::mock_http::http_200_response("application/json", body.to_owned());
    *response.status_mut() = StatusCode::from_u16(status).unwrap();
    response
}

#[tokio::test]
async fn oauth2_token_is_cached_until_it_expires_or_the_secret_changes() {
    let tokens = MockServer::start(|request| {
        let name = if String::from_utf8_lossy(&request.body).contains("client_id") {
            "form"
        } else {
            "header"
        };
        json_response(
            200,
            &format!(r#"{{"access_token":"{name}","token_type":"bearer","expires_in":"60"}}"#),
        )
    })
    .await;
    let target = MockServer::start(|_| prometheus_text_format_response("ok")).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("secret");
    std::fs::write(&file, "s/cret\n").unwrap();
    let clock = Arc::new(ManualClock::new(0));
    let settings = OAuth2 {
        client_secret: Source::File(file.clone()),
        ..oauth2_config(&tokens.url("/t"))
    };
    let client = HttpClient::new(
        &http_config_with(|c| c.auth = Auth::OAuth2(Box::new(settings))),
        &test_http_client_context(&clock),
    );

    for _ in 0..3 {
        fetch_text(&client, &target.url("/")).await.unwrap();
    }
    assert!(
        target
            .take_requests()
            .iter()
            .all(|request| request.header("authorization") == "Bearer header")
    );
    let requests = tokens.take_requests();
    assert_eq!(requests.len(), 1);
    assert_eq!(
        String::from_utf8_lossy(&requests[0].body),
        "grant_type=client_credentials&scope=read+all&audience=x+y"
    );
    // The expected header value is the base64 encoding of `me+%26+you:s%2Fcret`.
    assert_eq!(
        requests[0].header("authorization"),
        "Basic bWUrJTI2K3lvdTpzJTJGY3JldA=="
    );

    clock.advance(Duration::from_secs(29));
    fetch_text(&client, &target.url("/")).await.unwrap();
    assert!(tokens.take_requests().is_empty());
    clock.advance(Duration::from_secs(2));
    fetch_text(&client, &target.url("/")).await.unwrap();
    assert_eq!(tokens.take_requests().len(), 1);

    std::fs::write(&file, "other").unwrap();
    fetch_text(&client, &target.url("/")).await.unwrap();
    assert_eq!(
        tokens.take_requests().len(),
        1,
        "a changed secret triggers a new token request"
    );
}

#[tokio::test]
async fn oauth2_falls_back_to_form_credentials_and_reports_token_errors() {
    let by_form = MockServer::start(|request| {
        match String::from_utf8_lossy(&request.body).contains("client_secret=s%2Fcret") {
            true => json_response(200, r#"{"access_token":"a","expires_in":3600}"#),
            false => json_response(401, r#"{"error":"invalid_client"}"#),
        }
    })
    .await;
    let target = MockServer::start(|_| prometheus_text_format_response("ok")).await;
    let client_with = |settings: OAuth2| {
        new_test_http_client(&http_config_with(|c| {
            c.auth = Auth::OAuth2(Box::new(settings))
        }))
    };
    fetch_text(
        &client_with(oauth2_config(&by_form.url("/"))),
        &target.url("/"),
    )
    .await
    .unwrap();
    assert_eq!(
        target.take_requests()[0].header("authorization"),
        "Bearer a"
    );

    let rejecting = MockServer::start(|_| {
        json_response(
            400,
            r#"{"error":"invalid_scope","error_description":"s/cret"}"#,
        )
    })
    .await;
    let error = fetch_text(
        &client_with(oauth2_config(&rejecting.url("/"))),
        &target.url("/"),
    )
    .await
    .unwrap_err();
    assert_eq!(
        error,
        "oauth2: token server returned HTTP status 400 Bad Request: \"invalid_scope\""
    );
    let empty = MockServer::start(|_| json_response(200, "{}")).await;
    let error = fetch_text(
        &client_with(oauth2_config(&empty.url("/"))),
        &target.url("/"),
    )
    .await
    .unwrap_err();
    assert_eq!(
        error,
        "oauth2: the token server's response has no access_token"
    );
    assert!(
        target.take_requests().is_empty(),
        "no request is sent to the target without a token"
    );

    let closed_address = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let error = fetch_text(
        &client_with(oauth2_config(&format!("http://{closed_address}/"))),
        &target.url("/"),
    )
    .await
    .unwrap_err();
    assert!(
        error.starts_with("oauth2: ") && error.contains("refused"),
        "{error}"
    );
    let error = fetch_text(&client_with(oauth2_config("nonsense")), &target.url("/"))
        .await
        .unwrap_err();
    assert_eq!(error, "oauth2: token_url: URL has no scheme");
}

#[tokio::test]
async fn authorization_header_is_dropped_on_redirect_to_another_host() {
    let other = MockServer::start_on_other_host(|_| prometheus_text_format_response("")).await;
    let location = other.url("/");
    let server = MockServer::start(move |_| redirect_response(&location)).await;
    let request = OutboundRequest {
        method: Method::POST,
        url: &Secret::new(server.url("/")),
        headers: vec![(
            http::header::AUTHORIZATION,
            HeaderValue::from_static("Bearer t"),
        )],
        body: "alert".into(),
        response_limit: 0,
        timeout: Duration::from_secs(60),
    };

    let client = RequestClient::new(
        &HttpConfig::default(),
        "test",
        Arc::new(ManualClock::new(0)),
    );
    client
        .send_request_ignoring_body_errors(request)
        .await
        .unwrap();

    assert_eq!(
        server.take_requests()[0].header("authorization"),
        "Bearer t"
    );
    assert_eq!(other.take_requests()[0].header("authorization"), "");
}

#[tokio::test]
async fn token_servers_are_verified_with_the_ca_of_the_service_and_the_roots_of_the_system() {
    let server = start_tls_server(false).await;
    let url = server.url("/").replacen("http:", "https:", 1);
    for (own, system, is_trusted) in [(CA, CERT, true), (CERT, CA, true), (CERT, CERT, false)] {
        let service = http_config_with(|c| {
            (c.tls.ca, c.tls.server_name) = (Some(Pem::Inline(own.into())), "bucket.test".into());
            (c.tls.cert, c.tls.key) = (Some(Pem::Inline(CERT.into())), Some(inline_secret(KEY)));
            (c.tls.insecure_skip_verify, c.tls.min_version) = (true, Some(TlsVersion::Tls13));
        });
        let root = CertificateDer::from_pem_slice(system.as_bytes()).unwrap();
        let roots = || vec![CertificateDer::from(vec![0]), root];
        let mut tokens = service.for_token_servers_with_roots(roots).unwrap();
        let expected = crate::TlsConfig {
            ca: tokens.tls.ca.clone(),
            min_version: Some(TlsVersion::Tls13),
            ..Default::default()
        };
        assert_eq!(tokens.tls, expected);

        tokens.tls.server_name = "target.test".into();
        let fetched = fetch_text(&new_test_http_client(&tokens), &url).await;
        assert_eq!(fetched.is_ok(), is_trusted, "{fetched:?}");
    }
}
