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
use crate::notify::tests::{alert, built};

const DONE: (RetryDecision, bool) = (RetryDecision::Done, false);
const NO_TLS: &str = "require_tls: false";
/// As a reply: the relay closes the connection instead.
const CLOSE: &str = "close";

#[derive(Clone, Default)]
struct Relay {
    /// Replies that replace the usual ones, by the start of the command.
    replies: Vec<(&'static str, &'static str)>,
    tls: Option<Arc<ServerConfig>>,
    is_implicit: bool,
}

impl Relay {
    fn replying(replies: &[(&'static str, &'static str)]) -> Self {
        Self { replies: replies.to_vec(), ..Self::default() }
    }

    fn reply(&self, line: &str) -> &'static str {
        let usual = [
            ("EHLO", "250-mock\r\n250-STARTTLS\r\n250-SMTPUTF8\r\n250 8BITMIME\r\n"),
            ("STARTTLS", "220 ready\r\n"),
            ("AUTH CRAM-MD5", "334 PDE4OTYuNjk3MTcwOTUyQHBvc3RvZmZpY2UucmVzdG9uLm1jaS5uZXQ+\r\n"),
            ("AUTH LOGIN", "334 VXNlcm5hbWU6\r\n"),
            ("dGltIG", "235 ok\r\n"),
            ("dGlt", "334 UGFzc3dvcmQ6\r\n"),
            ("DATA", "354 continue\r\n"),
            ("", "250 ok\r\n"),
        ];
        self.replies.iter().chain(&usual).find(|(start, _)| line.starts_with(start)).unwrap().1
    }

    /// Records each line. Returns the stream after `STARTTLS`.
    async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        greeting: &str,
        received: &mut Vec<String>,
    ) -> Option<S> {
        let (mut stream, mut reply, mut in_data) = (BufReader::new(stream), greeting, false);
        while reply != CLOSE {
            stream.write_all(reply.as_bytes()).await.ok()?;
            stream.flush().await.ok()?;
            if reply.starts_with("220 ready") {
                return Some(stream.into_inner());
            }
            let mut line = String::new();
            stream.read_line(&mut line).await.ok().filter(|length| *length > 0)?;
            let line = line.trim_end();
            reply = if in_data && line != "." { "" } else { self.reply(line) };
            in_data = reply.starts_with("354") || in_data && line != ".";
            received.push(line.to_owned());
        }
        None
    }

    async fn accept(self, listener: TcpListener, received: &mut Vec<String>) -> Option<()> {
        let (mut stream, mut greeting) = (listener.accept().await.unwrap().0, "220 mock\r\n");
        if !self.is_implicit {
            stream = self.serve(stream, std::mem::take(&mut greeting), received).await?;
        }
        let stream = TlsAcceptor::from(self.tls.clone()?).accept(stream).await.ok()?;
        received.push(format!("{:?}", stream.get_ref().1.protocol_version()?));
        self.serve(stream, greeting, received).await.map(drop)
    }

    /// Sends an email with these settings. Returns the lines that the relay received, and the outcome.
    async fn receive(&self, settings: &str) -> (Vec<String>, (RetryDecision, bool)) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let to = if settings.starts_with("to:") { "" } else { "to: ', a@x.org (A), a@x.org,'," };
        let text = format!(
            "route: {{receiver: a}}\nreceivers: [{{name: a, email_configs: [{{{to} from: b@x.org, \
             smarthost: '127.0.0.1:{port}', hello: me, {settings}}}]}}]"
        );
        let config = Config::parse(&text, Path::new("")).unwrap();
        let integration = &config.receivers["a"].integrations[0];
        let Service::Email(email) = &integration.service else { panic!("{integration:?}") };
        let Ok(Message::Mail(mail)) = built(integration, &[alert("a", i64::MAX)]) else { panic!("{text}") };
        let mut received = Vec::new();
        let (outcome, _) = tokio::join!(
            async { send(email, &mail, &Firewall::default(), Duration::from_secs(60)).await },
            self.clone().accept(listener, &mut received)
        );
        (received, outcome)
    }

    /// The error of an attempt that is retried and has certainly not delivered the email.
    async fn temporary_error(&self, settings: &str) -> String {
        match self.receive(settings).await {
            (_, (RetryDecision::Again(None, error), false)) => error,
            other => panic!("{settings}: {other:?}"),
        }
    }
}

#[tokio::test]
async fn the_first_auth_mechanism_with_a_secret_is_used() {
    let both = "auth_secret: tanstaaftanstaaf, auth_password: pw";
    for (settings, extensions, expected) in [
        (both, "250-x\r\n250 AUTH CRAM-MD5 PLAIN\r\n", "dGltIGI5MTNhNjAyYzdlZGE3YTQ5NWI0ZTZlNzMzNGQzODkw"),
        (both, "250-x\r\n250 auth XOAUTH2 login CRAM-MD5\r\n", "cHc="),
        (
            "auth_password: pw, auth_identity: id, auth_secret_file: /missing",
            "250-x\r\n250 AUTH CRAM-MD5 PLAIN\r\n",
            "AUTH PLAIN aWQAdGltAHB3",
        ),
        (both, "250 no extensions\r\n", "MAIL FROM:<b@x.org>"),
    ] {
        let relay = Relay::replying(&[("EHLO", extensions)]);
        let (received, outcome) = relay.receive(&format!("{NO_TLS}, auth_username: tim, {settings}")).await;
        assert_eq!((outcome, received.last().unwrap().as_str()), (DONE, "QUIT"));
        assert!(received.iter().any(|line| line == expected), "{received:?}");
    }
    let settings = format!("{NO_TLS}, auth_username: tim, auth_password: pw");
    let (received, outcome) =
        Relay::replying(&[("EHLO", "250-x\r\n250 AUTH CRAM-MD5\r\n")]).receive(&settings).await;
    assert!(matches!(&outcome.0, RetryDecision::Failed(error) if error.contains("CRAM-MD5")), "{outcome:?}");
    assert_eq!(received, ["EHLO me", "QUIT"]);
    let password_first = [
        ("EHLO", "250-x\r\n250 AUTH LOGIN\r\n"),
        ("AUTH", "334 UGFzc3dvcmQ6\r\n"),
        ("cHc=", "334 VXNlcm5hbWU6\r\n"),
        ("dGlt", "235 ok\r\n"),
    ];
    let (received, outcome) = Relay::replying(&password_first).receive(&settings).await;
    assert!(outcome == DONE && received[2..4] == ["cHc=", "dGlt"], "{received:?}");
}

#[tokio::test]
async fn the_reply_decides_on_a_retry() {
    let error = Relay::replying(&[(".", "451 later\r\n")]).temporary_error(NO_TLS).await;
    assert!(error.ends_with("delivery failure: 451 later"), "{error}");
    let (_, outcome) = Relay::replying(&[("RCPT", "550 never\r\n")]).receive(NO_TLS).await;
    assert!(
        matches!(&outcome, (RetryDecision::Failed(error), false) if error.contains("never")),
        "{outcome:?}"
    );
    Relay::replying(&[("DATA", CLOSE)]).temporary_error(NO_TLS).await;
    let (_, outcome) = Relay::replying(&[(".", CLOSE)]).receive(NO_TLS).await;
    assert!(matches!(outcome, (RetryDecision::Again(..), true)), "it may have arrived: {outcome:?}");
    for replies in [("RCPT", "251 forwarded\r\n"), ("QUIT", ""), ("QUIT", CLOSE)] {
        assert_eq!(Relay::replying(&[replies]).receive(NO_TLS).await.1, DONE, "{replies:?}");
    }
}

#[tokio::test]
async fn helo_follows_a_rejected_ehlo() {
    let relay = Relay::replying(&[("EHLO", "502 unknown command\r\n")]);
    let (received, outcome) =
        relay.receive(&format!("{NO_TLS}, auth_username: tim, auth_password: pw")).await;
    assert!(
        outcome == DONE && received[..3] == ["EHLO me", "HELO me", "MAIL FROM:<b@x.org>"],
        "{received:?}"
    );
    assert!(relay.temporary_error("").await.contains("does not advertise the STARTTLS extension"));
}

#[tokio::test]
async fn headers_do_not_change_the_envelope() {
    for headers in
        ["to: 'Ops <c@x.org>'", "To: 'nobody:;'", "From: c@x.org", "From: Ops", "Cc: c@x.org", "Bcc: c@x.org"]
    {
        let (received, outcome) =
            Relay::default().receive(&format!("{NO_TLS}, headers: {{{headers}}}")).await;
        assert_eq!(received[1..4], ["MAIL FROM:<b@x.org>", "RCPT TO:<a@x.org>", "DATA"], "{headers}");
        assert_eq!(outcome, DONE);
    }
}

#[tokio::test]
async fn international_addresses_are_sent_with_or_without_smtputf8() {
    for (relay, expected) in [
        (Relay::default(), "MAIL FROM:<b@x.org> BODY=8BITMIME SMTPUTF8"),
        (Relay::replying(&[("EHLO", "250 x\r\n")]), "MAIL FROM:<b@x.org>"),
    ] {
        let (received, outcome) = relay.receive(&format!("to: jörg@x.org, {NO_TLS}")).await;
        assert!(outcome == DONE && received[1..3] == [expected, "RCPT TO:<jörg@x.org>"], "{received:?}");
    }
}

#[tokio::test]
async fn a_null_html_sends_only_the_text() {
    let (received, _) = Relay::default().receive(&format!("{NO_TLS}, html: null, text: plain")).await;
    let mail = received.join("\n");
    assert!(mail.contains("text/plain") && !mail.contains("text/html"), "{mail}");
}

#[tokio::test]
async fn a_part_whose_template_fails_is_left_out_and_reported() {
    let settings = "html: '{{ 1 | default }}', text: intact, headers: {X-A: '{{ .Nope }}', X-B: b}";
    let (received, outcome) = Relay::default().receive(&format!("{NO_TLS}, {settings}")).await;
    let mail = received.join("\n");
    assert!(["Subject: [FIRING:1]", "X-B: b", "intact"].iter().all(|part| mail.contains(part)), "{mail}");
    let RetryDecision::Unconfirmed(error) = outcome.0 else { panic!("{outcome:?}") };
    assert!(error.contains("execute html template") && error.contains("\"X-A\" header"), "{error}");
}

#[tokio::test]
async fn ports_may_be_service_names() {
    assert_eq!(
        [port("smtp").await, port("Submission").await, port("2525").await],
        [Ok(25), Ok(587), Ok(2525)]
    );
    assert_eq!(port("65536").await, Err(SmtpError::Permanent("unknown port \"65536\"".into())));
    let services = "# relay 1/tcp\nrelay 2/udp\nother\t3/tcp  relay # old\n";
    assert_eq!(["relay", "other", "old"].map(|name| service_port(services, name)), [Some(3), Some(3), None]);
}

/// The parameters of a certificate for `name`.
fn certificate(name: &str, is_ca: bool) -> CertificateParams {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    if is_ca {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    params
}

/// A relay with a certificate as `openssl req -x509` makes it, and a `ca` setting that trusts it.
fn tls_relay(
    name: &str,
    versions: &[&'static SupportedProtocolVersion],
    clients: Option<RootCertStore>,
) -> (Relay, String) {
    let (key, provider) = (KeyPair::generate().unwrap(), Arc::new(aws_lc_rs::default_provider()));
    let certificate = certificate(name, true).self_signed(&key).unwrap();
    let clients = clients.map_or_else(WebPkiClientVerifier::no_client_auth, |roots| {
        WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider)).build().unwrap()
    });
    let config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .unwrap()
        .with_client_cert_verifier(clients)
        .with_single_cert(vec![certificate.der().clone()], key.serialize_der().try_into().unwrap())
        .unwrap();
    (Relay { tls: Some(config.into()), ..Relay::default() }, format!("ca: {:?}", certificate.pem()))
}

#[tokio::test]
async fn relay_certificates_are_verified_like_those_of_targets() {
    for is_implicit in [false, true] {
        let (relay, ca) = tls_relay("relay.example", rustls::ALL_VERSIONS, None);
        let (_, other_ca) = tls_relay("relay.example", rustls::ALL_VERSIONS, None);
        let relay = Relay { is_implicit, ..relay };
        let settings = |tls: &str| format!("force_implicit_tls: {is_implicit}, tls_config: {{{tls}}}");
        for tls in [&format!("{ca}, server_name: relay.example"), "insecure_skip_verify: yes"] {
            let (received, outcome) = relay.receive(&settings(tls)).await;
            let start = if is_implicit { 0 } else { 2 };
            assert!(outcome == DONE && received[start..start + 2] == ["TLSv1_3", "EHLO me"], "{outcome:?}");
        }
        for tls in [ca, format!("{other_ca}, server_name: relay.example")] {
            let error = relay.temporary_error(&settings(&tls)).await;
            assert!(error.contains("TLS handshake: invalid peer certificate"), "{error}");
        }
    }
}

#[tokio::test]
async fn replies_sent_before_the_handshake_are_discarded() {
    let (relay, ca) = tls_relay("127.0.0.1", rustls::ALL_VERSIONS, None);
    let relay = Relay { replies: vec![("STARTTLS", "220 ready\r\n554 unprotected\r\n")], ..relay };
    let (received, outcome) = relay.receive(&format!("tls_config: {{{ca}}}")).await;
    assert!(outcome == DONE && received[3..5] == ["EHLO me", "MAIL FROM:<b@x.org>"], "{received:?}");
}

#[tokio::test]
async fn tls_versions_are_limited_and_a_mismatch_is_explained() {
    let (relay, ca) = tls_relay("127.0.0.1", rustls::ALL_VERSIONS, None);
    let (received, outcome) =
        relay.receive(&format!("tls_config: {{{ca}, min_version: TLS10, max_version: TLS12}}")).await;
    assert_eq!((received[2].as_str(), outcome), ("TLSv1_2", DONE));
    let (relay, ca) = tls_relay("127.0.0.1", &[&version::TLS12], None);
    let error = relay.temporary_error(&format!("tls_config: {{{ca}, min_version: TLS13}}")).await;
    assert!(error.contains("not TLS 1.0 and 1.1, CBC cipher suites or RSA key exchange"), "{error}");
}

#[tokio::test]
async fn the_whole_client_chain_is_sent() {
    let key = || KeyPair::generate().unwrap();
    let root = CertifiedIssuer::self_signed(certificate("root", true), key()).unwrap();
    let intermediate = CertifiedIssuer::signed_by(certificate("intermediate", true), key(), &root).unwrap();
    let key = key();
    let leaf = certificate("client", false).signed_by(&key, &intermediate).unwrap().pem();
    let mut roots = RootCertStore::empty();
    roots.add(root.der().clone()).unwrap();
    let (relay, ca) = tls_relay("127.0.0.1", rustls::ALL_VERSIONS, Some(roots));
    let settings =
        |chain: &str| format!("tls_config: {{{ca}, cert: {chain:?}, key: {:?}}}", key.serialize_pem());
    relay.temporary_error(&settings(&leaf)).await;
    assert_eq!(relay.receive(&settings(&(leaf + &intermediate.pem()))).await.1, DONE);
}
