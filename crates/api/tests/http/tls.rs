//! Tests of TLS handshakes over real sockets: client certificates, allowed names, versions and
//! certificate reloads.

use std::net::SocketAddr;
use std::sync::Arc;

use api::listen::TlsSource;
use api::web::{ClientAuth, TlsServerSettings, TlsVersion, Web, WebSettings, WebSource};
use api::{ListenLimits, serve_listeners};
use arc_swap::ArcSwap;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion, version};
use tokio_util::sync::CancellationToken;

use crate::support::build_test_server_with_exact_settings;

/// A certificate authority and its certificate in PEM.
struct Authority(Issuer<'static, KeyPair>, String);

/// A certificate and its private key, both PEM-encoded.
#[derive(Clone)]
struct CertifiedKey {
    cert: String,
    key: String,
}

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        Self(Issuer::new(params, key), pem)
    }

    fn issue_certificate(&self, name: &str) -> CertifiedKey {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        let cert = params.signed_by(&key, &self.0).unwrap().pem();
        CertifiedKey {
            cert,
            key: key.serialize_pem(),
        }
    }
}

struct ListeningServer {
    address: SocketAddr,
    web: WebSource,
    stop: CancellationToken,
}

impl Drop for ListeningServer {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

fn web_config_with_tls(tls: TlsServerSettings) -> Web {
    Web::new(WebSettings {
        tls: Some(tls),
        ..WebSettings::default()
    })
    .unwrap()
}

async fn listen_with_tls(tls: TlsServerSettings) -> ListeningServer {
    let inner = build_test_server_with_exact_settings(Default::default(), Default::default());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let source: WebSource = Arc::new(ArcSwap::from_pointee(web_config_with_tls(tls)));
    let shared_source = Arc::clone(&source);
    let tls: TlsSource = Arc::new(move || shared_source.load().tls_config().unwrap());

    let stop = CancellationToken::new();
    let limits = ListenLimits::default();
    tokio::spawn(serve_listeners(
        vec![listener],
        inner.router.clone(),
        Some(tls),
        limits,
        inner.metrics.clone(),
        stop.clone(),
    ));
    ListeningServer {
        address,
        web: source,
        stop,
    }
}

/// Sends a request over TLS. Returns the status line and the negotiated ALPN protocol, or the error
/// if there is no response.
async fn send_https_request(
    server: &ListeningServer,
    ca: &Authority,
    client: Option<&CertifiedKey>,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<(String, Option<Vec<u8>>), String> {
    get_over_tls("/-/healthy", server, ca, client, versions).await
}

async fn get_over_tls(
    path: &str,
    server: &ListeningServer,
    ca: &Authority,
    client: Option<&CertifiedKey>,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<(String, Option<Vec<u8>>), String> {
    let provider = Arc::new(tokio_rustls::rustls::crypto::aws_lc_rs::default_provider());
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(ca.1.as_bytes()).unwrap())
        .unwrap();
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .unwrap()
        .with_root_certificates(roots);

    let mut config = match client {
        None => builder.with_no_client_auth(),
        Some(pair) => {
            let chain = vec![CertificateDer::from_pem_slice(pair.cert.as_bytes()).unwrap()];
            let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).unwrap();
            builder.with_client_auth_cert(chain, key).unwrap()
        }
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];

    let stream = TcpStream::connect(server.address).await.unwrap();
    let name = ServerName::try_from("localhost").unwrap();
    let fail = |error: std::io::Error| error.to_string();
    let mut stream = TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
        .map_err(fail)?;

    stream
        .write_all(
            format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").as_bytes(),
        )
        .await
        .map_err(fail)?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.map_err(fail)?;
    let protocol = stream.get_ref().1.alpn_protocol().map(<[u8]>::to_vec);
    Ok((response.lines().next().unwrap_or("").to_owned(), protocol))
}

const BOTH_VERSIONS: &[&SupportedProtocolVersion] = &[&version::TLS12, &version::TLS13];

fn tls_settings(pair: &CertifiedKey) -> TlsServerSettings {
    TlsServerSettings {
        cert: pair.cert.clone(),
        key: pair.key.clone(),
        ..TlsServerSettings::default()
    }
}

#[tokio::test]
async fn plain_http_is_not_served_and_new_certificates_apply_immediately() {
    let ca = Authority::new();
    let other = Authority::new();
    let listening = listen_with_tls(tls_settings(&ca.issue_certificate("localhost"))).await;
    let (head, protocol) = send_https_request(&listening, &ca, None, BOTH_VERSIONS)
        .await
        .unwrap();
    assert_eq!(
        (head.as_str(), protocol.as_deref()),
        ("HTTP/1.1 200 OK", Some(b"http/1.1".as_slice()))
    );
    let mut plain = TcpStream::connect(listening.address).await.unwrap();
    plain
        .write_all(b"GET /-/healthy HTTP/1.1\r\nhost: x\r\n\r\n")
        .await
        .unwrap();
    let mut response = Vec::new();
    let _ = plain.read_to_end(&mut response).await;
    assert!(
        !response.starts_with(b"HTTP"),
        "{:?}",
        String::from_utf8_lossy(&response)
    );

    assert!(
        send_https_request(&listening, &other, None, BOTH_VERSIONS)
            .await
            .is_err()
    );
    listening
        .web
        .store(Arc::new(web_config_with_tls(tls_settings(
            &other.issue_certificate("localhost"),
        ))));
    assert!(
        send_https_request(&listening, &other, None, BOTH_VERSIONS)
            .await
            .is_ok()
    );
    assert!(
        send_https_request(&listening, &ca, None, BOTH_VERSIONS)
            .await
            .is_err()
    );
}

#[tokio::test]
async fn client_certificates_are_checked_against_the_ca_and_allowed_names() {
    let ca = Authority::new();
    let other = Authority::new();
    let base = TlsServerSettings {
        client_ca: ca.1.clone(),
        ..tls_settings(&ca.issue_certificate("localhost"))
    };
    let good = ca.issue_certificate("client.example");
    let wrong_name = ca.issue_certificate("other.example");
    let foreign = other.issue_certificate("client.example");
    let clients = &[None, Some(&good), Some(&wrong_name), Some(&foreign)];
    let names = Some(vec!["client.example".to_owned()]);

    for (client_auth, client_allowed_sans, expected) in [
        (
            ClientAuth::RequireAndVerifyClientCert,
            None,
            [false, true, true, false],
        ),
        (
            ClientAuth::RequireAndVerifyClientCert,
            names.clone(),
            [false, true, false, false],
        ),
        (
            ClientAuth::VerifyClientCertIfGiven,
            None,
            [true, true, true, false],
        ),
        (
            ClientAuth::RequireAnyClientCert,
            None,
            [false, true, true, true],
        ),
        (
            ClientAuth::RequestClientCert,
            None,
            [true, true, true, true],
        ),
    ] {
        let listening = listen_with_tls(TlsServerSettings {
            client_auth,
            client_allowed_sans,
            ..base.clone()
        })
        .await;
        for (client, expected) in clients.iter().zip(expected) {
            let result = send_https_request(&listening, &ca, *client, BOTH_VERSIONS).await;
            assert_eq!(
                result.is_ok_and(|(head, _)| head == "HTTP/1.1 200 OK"),
                expected,
                "{client_auth:?}"
            );

            // Only a verified certificate is a credential.
            let verifies = matches!(
                client_auth,
                ClientAuth::RequireAndVerifyClientCert | ClientAuth::VerifyClientCertIfGiven
            );
            let path = "/api/v1/status/reload";
            let result = get_over_tls(path, &listening, &ca, *client, BOTH_VERSIONS).await;
            assert_eq!(
                result.is_ok_and(|(head, _)| head == "HTTP/1.1 200 OK"),
                expected && verifies && client.is_some(),
                "{client_auth:?}"
            );
        }
    }
}

#[tokio::test]
async fn tls_versions_and_cipher_suites_apply_and_invalid_settings_are_rejected() {
    let ca = Authority::new();
    let base = tls_settings(&ca.issue_certificate("localhost"));
    let only13 = listen_with_tls(TlsServerSettings {
        min_version: TlsVersion::Tls13,
        ..base.clone()
    })
    .await;
    assert!(
        send_https_request(&only13, &ca, None, &[&version::TLS12])
            .await
            .is_err()
    );
    assert!(
        send_https_request(&only13, &ca, None, &[&version::TLS13])
            .await
            .is_ok()
    );

    let suites = vec![
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384".to_owned(),
        "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA".to_owned(),
    ];
    let old = TlsServerSettings {
        max_version: TlsVersion::Tls12,
        cipher_suites: suites,
        ..base.clone()
    };
    let only12 = listen_with_tls(old.clone()).await;
    assert!(
        send_https_request(&only12, &ca, None, &[&version::TLS12])
            .await
            .is_ok()
    );
    assert!(
        send_https_request(&only12, &ca, None, &[&version::TLS13])
            .await
            .is_err()
    );

    let config_error = |tls: TlsServerSettings| {
        Web::new(WebSettings {
            tls: Some(tls),
            ..WebSettings::default()
        })
        .unwrap_err()
    };
    let cbc = vec!["TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA".to_owned()];
    assert!(
        config_error(TlsServerSettings {
            cipher_suites: cbc,
            ..old
        })
        .contains("none of them is supported")
    );
    let none = TlsServerSettings {
        max_version: TlsVersion::Tls11,
        min_version: TlsVersion::Tls10,
        ..base.clone()
    };
    assert!(config_error(none).contains("leave no supported TLS version"));
    let ca_without_policy = TlsServerSettings {
        client_ca: ca.1.clone(),
        ..base.clone()
    };
    assert!(config_error(ca_without_policy).contains("without a Client Auth Policy"));
    let foreign_key = TlsServerSettings {
        key: ca.issue_certificate("localhost").key,
        ..base.clone()
    };
    assert!(config_error(foreign_key).contains("certificate and key do not match"));
    let curve = TlsServerSettings {
        curve_preferences: vec!["P1".to_owned()],
        ..base
    };
    assert!(config_error(curve).contains("unknown curve: P1"));
}
