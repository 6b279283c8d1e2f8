//! Tests email notifications from a running node to an SMTP server that requires TLS and a client
//! certificate.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use testkit::node::Node;
use tests::receivers::rule_file_with_threshold_alert;

/// Writes PEM files to `dir`: the CA certificate (`ca`), and certificates with keys for `localhost`
/// (`server`) and a client (`client`).
fn write_certificates(dir: &Path) -> Result<()> {
    let mut params = CertificateParams::new(Vec::new())?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate()?;
    std::fs::write(dir.join("ca.pem"), params.self_signed(&key)?.pem())?;
    let issuer = Issuer::new(params, key);
    for name in ["server", "client"] {
        let key = KeyPair::generate()?;
        let signed =
            CertificateParams::new(vec!["localhost".to_owned()])?.signed_by(&key, &issuer)?;
        std::fs::write(dir.join(format!("{name}.pem")), signed.pem())?;
        std::fs::write(dir.join(format!("{name}-key.pem")), key.serialize_pem())?;
    }
    Ok(())
}

fn server_tls_config(dir: &Path) -> Result<Arc<ServerConfig>> {
    let certificate = |name: &str| CertificateDer::from_pem_file(dir.join(name));
    let mut roots = RootCertStore::empty();
    roots.add(certificate("ca.pem")?)?;

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let client_verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
            .build()?;
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(client_verifier)
        .with_single_cert(
            vec![certificate("server.pem")?],
            PrivateKeyDer::from_pem_file(dir.join("server-key.pem"))?,
        )?;
    Ok(Arc::new(config))
}

/// Serves one SMTP session, in plaintext until STARTTLS and encrypted after it. Appends received
/// messages to `mails`.
fn serve_smtp_session(
    mut stream: TcpStream,
    config: Arc<ServerConfig>,
    mails: &Mutex<Vec<String>>,
) -> Result<()> {
    stream.write_all(b"220 mail\r\n")?;
    let mut byte = [0];
    let mut line = Vec::new();
    // Read byte by byte, so that no part of the TLS handshake is consumed.
    while !line.ends_with(b"STARTTLS\r\n") {
        stream.read_exact(&mut byte)?;
        line.push(byte[0]);
        if line.starts_with(b"EHLO") && line.ends_with(b"\r\n") {
            stream.write_all(b"250-mail\r\n250 STARTTLS\r\n")?;
            line.clear();
        }
    }

    stream.write_all(b"220 go on\r\n")?;
    let mut reader = BufReader::new(StreamOwned::new(ServerConnection::new(config)?, stream));
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Ok(());
        }

        let response = match line.split([' ', '\r']).next().unwrap_or_default() {
            "EHLO" => "250-mail\r\n250-8BITMIME\r\n250 AUTH CRAM-MD5\r\n",
            // The CRAM-MD5 challenge is `<1@x>` in base64.
            "AUTH" => "334 PDFAeD4=\r\n",
            "DATA" => {
                reader.get_mut().write_all(b"354 go on\r\n")?;
                let mut mail = String::new();
                while !mail.ends_with("\r\n.\r\n") {
                    reader.read_line(&mut mail)?;
                }
                mails.lock().push(mail);
                "250 taken\r\n"
            }
            "QUIT" => "221 bye\r\n",
            "MAIL" | "RCPT" => "250 ok\r\n",
            _ => "235 welcome\r\n",
        };
        reader.get_mut().write_all(response.as_bytes())?;
    }
}

#[test]
fn email_is_sent_over_tls_with_a_client_certificate() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let path = dir.path();
    write_certificates(path)?;
    let config = server_tls_config(path)?;

    let listener = TcpListener::bind("127.0.0.1:0")?;
    let port = listener.local_addr()?.port();
    let mails: Arc<Mutex<Vec<String>>> = Arc::default();
    let received = Arc::clone(&mails);
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let config = Arc::clone(&config);
            let received = Arc::clone(&received);
            // The session's thread ends with an error if the TLS handshake rejects the sender.
            std::thread::spawn(move || serve_smtp_session(stream, config, &received));
        }
    });

    let file = |name: &str| path.join(name).display().to_string();
    let write_alertmanager_config = |client_cert_fields: &str| -> Result<()> {
        let text = format!(
            "route: {{receiver: a, group_wait: 0s, group_interval: 1s}}
receivers:
- name: a
  email_configs:
  - to: ops@example.org
    from: isobar@example.org
    smarthost: 'localhost:{port}'
    hello: node
    auth_username: me
    auth_secret: canary
    tls_config: {{ca_file: '{}'{client_cert_fields}}}
",
            file("ca.pem")
        );
        Ok(std::fs::write(path.join("alertmanager.yml"), text)?)
    };

    write_alertmanager_config("")?;
    std::fs::write(path.join("rules.yml"), rule_file_with_threshold_alert(41))?;
    std::fs::write(
        path.join("prometheus.yml"),
        "global: {evaluation_interval: 1s}\nrule_files: [rules.yml]\nisobar: {alertmanager_file: alertmanager.yml}\n",
    )?;

    let mut node = Node::start(
        &path.join("data"),
        &[&format!("--config.file={}", file("prometheus.yml"))],
    )?;
    node.wait_for_log("notification was not taken by the receiver; will retry")?;
    ensure!(
        mails.lock().is_empty(),
        "no email is accepted without a client certificate"
    );

    write_alertmanager_config(&format!(
        ", cert_file: '{}', key_file: '{}'",
        file("client.pem"),
        file("client-key.pem")
    ))?;
    node.send_signal("HUP")?;
    let mail = node.wait_for_some("a mail", |_| Ok(mails.lock().first().cloned()))?;
    ensure!(
        mail.contains("To: ops@example.org") && mail.contains("answer of deep is 42"),
        "{mail}"
    );

    let (status, log) = node.stop()?;
    ensure!(
        status.success() && !log.join("\n").contains("canary"),
        "{log:?}"
    );
    mails.lock().first().context("one mail").map(|_| ())
}
