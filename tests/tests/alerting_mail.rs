//! Email from a running node to a server that requires TLS and a client certificate.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use tests::node::Node;
use tests::receivers::rules;

const PATIENCE: Duration = Duration::from_secs(60);

/// An authority with certificates of `localhost` and of a client, as PEM files in a folder: `ca`, `server`, `client`, with keys.
fn certificates(folder: &Path) -> Result<()> {
    let mut params = CertificateParams::new(Vec::new())?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate()?;
    std::fs::write(folder.join("ca.pem"), params.self_signed(&key)?.pem())?;
    let issuer = Issuer::new(params, key);
    for name in ["server", "client"] {
        let key = KeyPair::generate()?;
        let signed = CertificateParams::new(vec!["localhost".to_owned()])?.signed_by(&key, &issuer)?;
        std::fs::write(folder.join(format!("{name}.pem")), signed.pem())?;
        std::fs::write(folder.join(format!("{name}-key.pem")), key.serialize_pem())?;
    }
    Ok(())
}

fn tls(folder: &Path) -> Result<Arc<ServerConfig>> {
    let certificate = |name: &str| CertificateDer::from_pem_file(folder.join(name));
    let mut roots = RootCertStore::empty();
    roots.add(certificate("ca.pem")?)?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let clients =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build()?;
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(clients)
        .with_single_cert(
            vec![certificate("server.pem")?],
            PrivateKeyDer::from_pem_file(folder.join("server-key.pem"))?,
        )?;
    Ok(Arc::new(config))
}

/// One conversation: in the clear up to STARTTLS, then encrypted; the mails that came go to `mails`.
fn serve(mut stream: TcpStream, config: Arc<ServerConfig>, mails: &Mutex<Vec<String>>) -> Result<()> {
    stream.write_all(b"220 mail\r\n")?;
    let mut byte = [0];
    let mut line = Vec::new();
    // Byte by byte, so that nothing of the handshake is taken.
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
        let answer = match line.split([' ', '\r']).next().unwrap_or_default() {
            "EHLO" => "250-mail\r\n250-8BITMIME\r\n250 AUTH CRAM-MD5\r\n",
            // "<1@x>"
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
        reader.get_mut().write_all(answer.as_bytes())?;
    }
}

#[test]
fn a_mail_goes_out_encrypted_with_a_certificate() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let path = folder.path();
    certificates(path)?;
    let config = tls(path)?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let port = listener.local_addr()?.port();
    let mails: Arc<Mutex<Vec<String>>> = Arc::default();
    let taken = Arc::clone(&mails);
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let (config, taken) = (Arc::clone(&config), Arc::clone(&taken));
            // A sender that is turned away ends it.
            std::thread::spawn(move || serve(stream, config, &taken));
        }
    });
    let file = |name: &str| path.join(name).display().to_string();
    let write = |client: &str| -> Result<()> {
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
    tls_config: {{ca_file: '{}'{client}}}
",
            file("ca.pem")
        );
        Ok(std::fs::write(path.join("alertmanager.yml"), text)?)
    };
    write("")?;
    std::fs::write(path.join("rules.yml"), rules(41))?;
    std::fs::write(
        path.join("prometheus.yml"),
        "global: {evaluation_interval: 1s}\nrule_files: [rules.yml]\nisobar: {alertmanager_file: alertmanager.yml}\n",
    )?;
    let mut node = Node::start(&path.join("data"), &[&format!("--config.file={}", file("prometheus.yml"))])?;
    node.wait_for("notification was not taken by the receiver; will retry")?;
    ensure!(mails.lock().is_empty(), "it has no certificate");
    write(&format!(", cert_file: '{}', key_file: '{}'", file("client.pem"), file("client-key.pem")))?;
    node.signal("HUP")?;
    let mail = node.eventually(PATIENCE, "a mail", |_| Ok(mails.lock().first().cloned()))?;
    ensure!(mail.contains("To: ops@example.org") && mail.contains("answer of deep is 42"), "{mail}");
    let (status, log) = node.stop()?;
    ensure!(status.success() && !log.join("\n").contains("canary"), "{log:?}");
    mails.lock().first().context("one mail").map(|_| ())
}
