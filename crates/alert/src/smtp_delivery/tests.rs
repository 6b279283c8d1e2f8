//! Tests of email delivery to a scripted relay.

use std::path::Path;
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::crypto::aws_lc_rs;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, SupportedProtocolVersion, version};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::config::{Config, Service};
use crate::notify::Message;
use crate::notify::tests::{alert_with_summary, build_notification_for_integration};

const DONE: (RetryDecision, bool) = (RetryDecision::Done, false);
const NO_TLS: &str = "require_tls: false";
/// A scripted reply that makes the relay close the connection instead of replying.
const CLOSE: &str = "close";

#[derive(Clone, Default)]
struct MockRelay {
    /// Replies that override the default ones, keyed by the prefix of the command.
    replies: Vec<(&'static str, &'static str)>,
    tls: Option<Arc<ServerConfig>>,
    is_implicit_tls: bool,
}

impl MockRelay {
    fn with_replies(replies: &[(&'static str, &'static str)]) -> Self {
        Self {
            replies: replies.to_vec(),
            ..Self::default()
        }
    }

    fn reply_for_smtp_command(&self, line: &str) -> &'static str {
        let defaults = [
            (
                "EHLO",
                "250-mock\r\n250-STARTTLS\r\n250-SMTPUTF8\r\n250 8BITMIME\r\n",
            ),
            ("STARTTLS", "220 ready\r\n"),
            (
                "AUTH CRAM-MD5",
                "334 PDE4OTYuNjk3MTcwOTUyQHBvc3RvZmZpY2UucmVzdG9uLm1jaS5uZXQ+\r\n",
            ),
            ("AUTH LOGIN", "334 VXNlcm5hbWU6\r\n"),
            ("dGltIG", "235 ok\r\n"),
            ("dGlt", "334 UGFzc3dvcmQ6\r\n"),
            ("DATA", "354 continue\r\n"),
            ("", "250 ok\r\n"),
        ];
        self.replies
            .iter()
            .chain(&defaults)
            .find(|(prefix, _)| line.starts_with(prefix))
            .unwrap()
            .1
    }

    /// Replies to SMTP commands and appends each line to `received`. Returns the stream once it has
    /// accepted `STARTTLS`, and `None` if the connection closes.
    async fn serve_smtp_commands<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        greeting: &str,
        received: &mut Vec<String>,
    ) -> Option<S> {
        let mut stream = BufReader::new(stream);
        let mut reply = greeting;
        let mut in_data = false;
        while reply != CLOSE {
            stream.write_all(reply.as_bytes()).await.ok()?;
            stream.flush().await.ok()?;
            if reply.starts_with("220 ready") {
                return Some(stream.into_inner());
            }

            let mut line = String::new();
            stream
                .read_line(&mut line)
                .await
                .ok()
                .filter(|length| *length > 0)?;
            let line = line.trim_end();
            reply = if in_data && line != "." {
                ""
            } else {
                self.reply_for_smtp_command(line)
            };
            in_data = reply.starts_with("354") || in_data && line != ".";
            received.push(line.to_owned());
        }
        None
    }

    async fn serve_one_connection(
        self,
        listener: TcpListener,
        received: &mut Vec<String>,
    ) -> Option<()> {
        let mut stream = listener.accept().await.unwrap().0;
        let mut greeting = "220 mock\r\n";
        if !self.is_implicit_tls {
            stream = self
                .serve_smtp_commands(stream, std::mem::take(&mut greeting), received)
                .await?;
        }
        let stream = TlsAcceptor::from(self.tls.clone()?)
            .accept(stream)
            .await
            .ok()?;
        received.push(format!("{:?}", stream.get_ref().1.protocol_version()?));
        self.serve_smtp_commands(stream, greeting, received)
            .await
            .map(drop)
    }

    /// Sends an email with these settings. Returns the lines that the relay received, and the
    /// outcome.
    async fn send_test_email(&self, settings: &str) -> (Vec<String>, (RetryDecision, bool)) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let to = if settings.starts_with("to:") {
            ""
        } else {
            "to: ', a@x.org (A), a@x.org,',"
        };
        let text = format!(
            "route: {{receiver: a}}\nreceivers: [{{name: a, email_configs: [{{{to} from: b@x.org, \
             smarthost: '127.0.0.1:{port}', hello: me, {settings}}}]}}]"
        );
        let config = Config::parse(&text, Path::new("")).unwrap();
        let integration = &config.receivers["a"].integrations[0];
        let Service::Email(email) = &integration.service else {
            panic!("{integration:?}")
        };
        let Ok(Message::Mail(mut mail)) =
            build_notification_for_integration(integration, &[alert_with_summary("a", i64::MAX)])
        else {
            panic!("{text}")
        };

        let mut received = Vec::new();
        let (outcome, _) = tokio::join!(
            async {
                send_email(
                    email,
                    &mut mail,
                    &Firewall::default(),
                    Duration::from_secs(60),
                )
                .await
            },
            self.clone().serve_one_connection(listener, &mut received)
        );
        (received, outcome)
    }

    /// Sends an email and asserts that it fails with a retryable error and was certainly not
    /// delivered. Returns the error.
    async fn expect_temporary_error(&self, settings: &str) -> String {
        match self.send_test_email(settings).await {
            (_, (RetryDecision::Retry(None, error), false)) => error,
            other => panic!("{settings}: {other:?}"),
        }
    }
}

#[tokio::test]
async fn smtp_uses_the_first_offered_auth_mechanism_with_a_configured_secret() {
    let both_secrets = "auth_secret: tanstaaftanstaaf, auth_password: pw";
    for (settings, extensions, expected) in [
        (
            both_secrets,
            "250-x\r\n250 AUTH CRAM-MD5 PLAIN\r\n",
            "dGltIGI5MTNhNjAyYzdlZGE3YTQ5NWI0ZTZlNzMzNGQzODkw",
        ),
        (
            both_secrets,
            "250-x\r\n250 auth XOAUTH2 login CRAM-MD5\r\n",
            "cHc=",
        ),
        (
            "auth_password: pw, auth_identity: id, auth_secret_file: /missing",
            "250-x\r\n250 AUTH CRAM-MD5 PLAIN\r\n",
            "AUTH PLAIN aWQAdGltAHB3",
        ),
        (both_secrets, "250 no extensions\r\n", "MAIL FROM:<b@x.org>"),
    ] {
        let relay = MockRelay::with_replies(&[("EHLO", extensions)]);
        let (received, outcome) = relay
            .send_test_email(&format!("{NO_TLS}, auth_username: tim, {settings}"))
            .await;
        assert_eq!((outcome, received.last().unwrap().as_str()), (DONE, "QUIT"));
        assert!(received.iter().any(|line| line == expected), "{received:?}");
    }

    let settings = format!("{NO_TLS}, auth_username: tim, auth_password: pw");
    let (received, outcome) =
        MockRelay::with_replies(&[("EHLO", "250-x\r\n250 AUTH CRAM-MD5\r\n")])
            .send_test_email(&settings)
            .await;
    assert!(
        matches!(&outcome.0, RetryDecision::Failed(error) if error.contains("CRAM-MD5")),
        "{outcome:?}"
    );
    assert_eq!(received, ["EHLO me", "QUIT"]);

    let password_first = [
        ("EHLO", "250-x\r\n250 AUTH LOGIN\r\n"),
        ("AUTH", "334 UGFzc3dvcmQ6\r\n"),
        ("cHc=", "334 VXNlcm5hbWU6\r\n"),
        ("dGlt", "235 ok\r\n"),
    ];
    let (received, outcome) = MockRelay::with_replies(&password_first)
        .send_test_email(&settings)
        .await;
    assert!(
        outcome == DONE && received[2..4] == ["cHc=", "dGlt"],
        "{received:?}"
    );
}

#[tokio::test]
async fn smtp_reply_code_decides_whether_to_retry() {
    let error = MockRelay::with_replies(&[(".", "451 later\r\n")])
        .expect_temporary_error(NO_TLS)
        .await;
    assert!(error.ends_with("delivery failure: 451 later"), "{error}");

    let (_, outcome) = MockRelay::with_replies(&[("RCPT", "550 never\r\n")])
        .send_test_email(NO_TLS)
        .await;
    assert!(
        matches!(&outcome, (RetryDecision::Failed(error), false) if error.contains("never")),
        "{outcome:?}"
    );

    MockRelay::with_replies(&[("DATA", CLOSE)])
        .expect_temporary_error(NO_TLS)
        .await;
    let (_, outcome) = MockRelay::with_replies(&[(".", CLOSE)])
        .send_test_email(NO_TLS)
        .await;
    assert!(
        matches!(outcome, (RetryDecision::Retry(..), true)),
        "the email may have arrived: {outcome:?}"
    );

    for replies in [("RCPT", "251 forwarded\r\n"), ("QUIT", ""), ("QUIT", CLOSE)] {
        assert_eq!(
            MockRelay::with_replies(&[replies])
                .send_test_email(NO_TLS)
                .await
                .1,
            DONE,
            "{replies:?}"
        );
    }
}

#[tokio::test]
async fn helo_follows_a_rejected_ehlo() {
    let relay = MockRelay::with_replies(&[("EHLO", "502 unknown command\r\n")]);
    let (received, outcome) = relay
        .send_test_email(&format!("{NO_TLS}, auth_username: tim, auth_password: pw"))
        .await;
    assert!(
        outcome == DONE && received[..3] == ["EHLO me", "HELO me", "MAIL FROM:<b@x.org>"],
        "{received:?}"
    );
    assert!(
        relay
            .expect_temporary_error("")
            .await
            .contains("does not advertise the STARTTLS extension")
    );
}

#[tokio::test]
async fn custom_email_headers_do_not_change_the_smtp_envelope() {
    for headers in [
        "to: 'Ops <c@x.org>'",
        "To: 'nobody:;'",
        "From: c@x.org",
        "From: Ops",
        "Cc: c@x.org",
        "Bcc: c@x.org",
    ] {
        let (received, outcome) = MockRelay::default()
            .send_test_email(&format!("{NO_TLS}, headers: {{{headers}}}"))
            .await;
        assert_eq!(
            received[1..4],
            ["MAIL FROM:<b@x.org>", "RCPT TO:<a@x.org>", "DATA"],
            "{headers}"
        );
        assert_eq!(outcome, DONE);
    }
}

#[tokio::test]
async fn non_ascii_email_addresses_are_sent_with_or_without_smtputf8() {
    for (relay, expected) in [
        (
            MockRelay::default(),
            "MAIL FROM:<b@x.org> BODY=8BITMIME SMTPUTF8",
        ),
        (
            MockRelay::with_replies(&[("EHLO", "250 x\r\n")]),
            "MAIL FROM:<b@x.org>",
        ),
    ] {
        let (received, outcome) = relay
            .send_test_email(&format!("to: jörg@x.org, {NO_TLS}"))
            .await;
        assert!(
            outcome == DONE && received[1..3] == [expected, "RCPT TO:<jörg@x.org>"],
            "{received:?}"
        );
    }
}

#[tokio::test]
async fn null_html_sends_only_the_text_part() {
    let (received, _) = MockRelay::default()
        .send_test_email(&format!("{NO_TLS}, html: null, text: plain"))
        .await;
    let mail = received.join("\n");
    assert!(
        mail.contains("text/plain") && !mail.contains("text/html"),
        "{mail}"
    );
}

#[tokio::test]
async fn email_part_with_failing_template_is_omitted_and_reported() {
    let settings = "html: '{{ 1 | default }}', text: intact, headers: {X-A: '{{ .Nope }}', X-B: b}";
    let (received, outcome) = MockRelay::default()
        .send_test_email(&format!("{NO_TLS}, {settings}"))
        .await;
    let mail = received.join("\n");
    assert!(
        ["Subject: [FIRING:1]", "X-B: b", "intact"]
            .iter()
            .all(|part| mail.contains(part)),
        "{mail}"
    );
    let RetryDecision::Unconfirmed(error) = outcome.0 else {
        panic!("{outcome:?}")
    };
    assert!(
        error.contains("execute html template") && error.contains("\"X-A\" header"),
        "{error}"
    );
}

#[tokio::test]
async fn smtp_relay_port_may_be_a_service_name() {
    assert_eq!(
        [
            resolve_port("smtp").await,
            resolve_port("Submission").await,
            resolve_port("2525").await
        ],
        [Ok(25), Ok(587), Ok(2525)]
    );
    assert_eq!(
        resolve_port("65536").await,
        Err(SmtpError::Permanent("unknown port \"65536\"".into()))
    );
    let services = "# relay 1/tcp\nrelay 2/udp\nother\t3/tcp  relay # old\n";
    assert_eq!(
        ["relay", "other", "old"].map(|name| lookup_service_port(services, name)),
        [Some(3), Some(3), None]
    );
}

/// Returns the parameters of a certificate for `name`.
fn certificate_params(name: &str, is_ca: bool) -> CertificateParams {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    if is_ca {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    params
}

/// Returns a relay with a self-signed certificate like that of `openssl req -x509`, and a `ca`
/// setting that trusts it.
fn mock_relay_with_tls(
    name: &str,
    versions: &[&'static SupportedProtocolVersion],
    client_roots: Option<RootCertStore>,
) -> (MockRelay, String) {
    let key = KeyPair::generate().unwrap();
    let provider = Arc::new(aws_lc_rs::default_provider());
    let certificate = certificate_params(name, true).self_signed(&key).unwrap();
    let client_verifier = client_roots.map_or_else(WebPkiClientVerifier::no_client_auth, |roots| {
        WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider))
            .build()
            .unwrap()
    });

    let config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .unwrap()
        .with_client_cert_verifier(client_verifier)
        .with_single_cert(
            vec![certificate.der().clone()],
            key.serialize_der().try_into().unwrap(),
        )
        .unwrap();
    (
        MockRelay {
            tls: Some(config.into()),
            ..MockRelay::default()
        },
        format!("ca: {:?}", certificate.pem()),
    )
}

#[tokio::test]
async fn relay_certificates_are_verified_like_scrape_target_certificates() {
    for is_implicit in [false, true] {
        let (relay, ca) = mock_relay_with_tls("relay.example", rustls::ALL_VERSIONS, None);
        let (_, other_ca) = mock_relay_with_tls("relay.example", rustls::ALL_VERSIONS, None);
        let relay = MockRelay {
            is_implicit_tls: is_implicit,
            ..relay
        };
        let settings =
            |tls: &str| format!("force_implicit_tls: {is_implicit}, tls_config: {{{tls}}}");

        for tls in [
            &format!("{ca}, server_name: relay.example"),
            "insecure_skip_verify: yes",
        ] {
            let (received, outcome) = relay.send_test_email(&settings(tls)).await;
            let start = if is_implicit { 0 } else { 2 };
            assert!(
                outcome == DONE && received[start..start + 2] == ["TLSv1_3", "EHLO me"],
                "{outcome:?}"
            );
        }

        for tls in [ca, format!("{other_ca}, server_name: relay.example")] {
            let error = relay.expect_temporary_error(&settings(&tls)).await;
            assert!(
                error.contains("TLS handshake: invalid peer certificate"),
                "{error}"
            );
        }
    }
}

#[tokio::test]
async fn extra_smtp_replies_sent_before_the_tls_handshake_are_discarded() {
    let (relay, ca) = mock_relay_with_tls("127.0.0.1", rustls::ALL_VERSIONS, None);
    let relay = MockRelay {
        replies: vec![("STARTTLS", "220 ready\r\n554 unprotected\r\n")],
        ..relay
    };
    let (received, outcome) = relay
        .send_test_email(&format!("tls_config: {{{ca}}}"))
        .await;
    assert!(
        outcome == DONE && received[3..5] == ["EHLO me", "MAIL FROM:<b@x.org>"],
        "{received:?}"
    );
}

#[tokio::test]
async fn tls_version_limits_apply_and_a_mismatch_gives_a_clear_error() {
    let (relay, ca) = mock_relay_with_tls("127.0.0.1", rustls::ALL_VERSIONS, None);
    let (received, outcome) = relay
        .send_test_email(&format!(
            "tls_config: {{{ca}, min_version: TLS10, max_version: TLS12}}"
        ))
        .await;
    assert_eq!((received[2].as_str(), outcome), ("TLSv1_2", DONE));

    let (relay, ca) = mock_relay_with_tls("127.0.0.1", &[&version::TLS12], None);
    let error = relay
        .expect_temporary_error(&format!("tls_config: {{{ca}, min_version: TLS13}}"))
        .await;
    assert!(
        error.contains("not TLS 1.0 and 1.1, CBC cipher suites or RSA key exchange"),
        "{error}"
    );
}

#[tokio::test]
async fn full_client_certificate_chain_is_sent() {
    let key = || KeyPair::generate().unwrap();
    let root = CertifiedIssuer::self_signed(certificate_params("root", true), key()).unwrap();
    let intermediate =
        CertifiedIssuer::signed_by(certificate_params("intermediate", true), key(), &root).unwrap();
    let key = key();
    let leaf = certificate_params("client", false)
        .signed_by(&key, &intermediate)
        .unwrap()
        .pem();

    let mut roots = RootCertStore::empty();
    roots.add(root.der().clone()).unwrap();
    let (relay, ca) = mock_relay_with_tls("127.0.0.1", rustls::ALL_VERSIONS, Some(roots));
    let settings = |chain: &str| {
        format!(
            "tls_config: {{{ca}, cert: {chain:?}, key: {:?}}}",
            key.serialize_pem()
        )
    };

    relay.expect_temporary_error(&settings(&leaf)).await;
    assert_eq!(
        relay
            .send_test_email(&settings(&(leaf + &intermediate.pem())))
            .await
            .1,
        DONE
    );
}
