//! Tests `--web.config.file` on a running node: users, TLS and client certificates, all changed
//! while it serves requests. None of these settings blocks the node's scrape of itself.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::Value;
use testkit::node::{Node, binary_path};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The Basic authentication headers for `alice` with the passwords `first` and `second`.
const FIRST_AUTH: &str = "Basic YWxpY2U6Zmlyc3Q=";
const SECOND_AUTH: &str = "Basic YWxpY2U6c2Vjb25k";

/// Returns the `basic_auth_users` section for the user `alice` with `password`.
fn basic_auth_users_section(password: &str) -> String {
    let hash = bcrypt::hash(password, 4).expect("a cost within bounds");
    format!("basic_auth_users:\n  alice: {hash}\n")
}

fn write_web_config(dir: &Path, password: &str) -> Result<PathBuf> {
    let file = dir.join("web.yml");
    std::fs::write(&file, basic_auth_users_section(password))?;
    Ok(file)
}

#[test]
fn passwords_are_required_and_reloaded_from_their_file() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = write_web_config(dir.path(), "first")?;
    let flag = format!("--web.config.file={}", file.display());
    let mut node = Node::start(&dir.path().join("data"), &[&flag, "--web.enable-lifecycle"])?;
    let query_status = |node: &Node, authorization: &str| -> Result<u16> {
        let headers = [("Authorization", authorization)];
        Ok(node
            .client()
            .fetch_status_and_body("GET", "/api/v1/query?query=1", &headers, &[])?
            .0)
    };

    for path in [
        "/-/ready",
        "/-/healthy",
        "/metrics",
        "/api/v1/query?query=1",
        "/graph",
    ] {
        ensure!(node.http_get(path)?.0 == 401, "{path}");
    }
    let (status, _) = node
        .client()
        .fetch_status_and_body("POST", "/api/v1/write", &[], &[])?;
    ensure!(status == 401, "{status}");
    ensure!(query_status(&node, FIRST_AUTH)? == 200 && query_status(&node, SECOND_AUTH)? == 401);

    node.wait_for_some("the node's scrape of itself", |n| {
        let headers = [("Authorization", FIRST_AUTH)];
        let (_, body) = n.client().fetch_status_and_body(
            "GET",
            "/api/v1/query?query=up%7Bjob%3D%22isobar%22%7D",
            &headers,
            &[],
        )?;
        let response: Value = serde_json::from_slice(&body)?;
        let value = &response["data"]["result"][0]["value"][1];
        ensure!(*value != "0", "{response}");
        Ok((*value == "1").then_some(()))
    })?;

    write_web_config(dir.path(), "second")?;
    node.wait_for_some("the new password", |n| {
        Ok((query_status(n, SECOND_AUTH)? == 200).then_some(()))
    })?;
    ensure!(query_status(&node, FIRST_AUTH)? == 401);

    // An invalid web configuration file leaves the current configuration in effect.
    std::fs::write(&file, "basic_auth_users: {alice: plain-text-canary}\n")?;
    node.wait_for_log("failed to reload the web configuration")?;
    ensure!(query_status(&node, SECOND_AUTH)? == 200);

    let check_config = |file: &Path| {
        Command::new(binary_path())
            .args(["check", "web-config"])
            .arg(file)
            .output()
    };
    let bad = check_config(&file)?;
    let text = String::from_utf8_lossy(&bad.stderr).into_owned();
    ensure!(
        bad.status.code() == Some(1) && text.contains("not a bcrypt hash"),
        "{text}"
    );
    ensure!(!text.contains("canary"), "{text}");
    write_web_config(dir.path(), "third")?;
    ensure!(check_config(&file)?.status.success());
    let third_auth = [("Authorization", "Basic YWxpY2U6dGhpcmQ=")];
    node.wait_for_some("the third password", |n| {
        Ok((query_status(n, third_auth[0].1)? == 200).then_some(()))
    })?;

    // An emptied file does not disable authentication. The log, the reload endpoint and a metric
    // report the failure.
    std::fs::write(&file, "")?;
    let reload_error = "basic_auth_users is missing (it had 1)";
    node.wait_for_log(reload_error)?;
    ensure!(node.http_get("/api/v1/query?query=1")?.0 == 401);
    let (status, response) =
        node.client()
            .fetch_status_and_body("POST", "/-/reload", &third_auth, &[])?;
    let response = String::from_utf8_lossy(&response).into_owned();
    ensure!(
        status == 500 && response.contains(reload_error) && response.contains("restart the node"),
        "{status} {response}"
    );

    let (_, metrics) = node
        .client()
        .fetch_status_and_body("GET", "/metrics", &third_auth, &[])?;
    let metrics = String::from_utf8_lossy(&metrics).into_owned();
    ensure!(
        metrics.contains("\nisobar_web_config_last_reload_successful 0\n"),
        "{metrics}"
    );

    let (_, log) = node.stop()?;
    let log = log.join("\n");
    ensure!(log.contains("rejected: wrong user or password"), "{log}");
    ensure!(!log.contains("canary") && !log.contains("$2"), "{log}");
    Ok(())
}

/// A certificate authority: the issuer, and its own certificate as PEM.
struct CertificateAuthority(Issuer<'static, KeyPair>, String);

/// A certificate and its private key, both as PEM.
struct CertifiedKey {
    cert: String,
    key: String,
}

impl CertificateAuthority {
    fn new() -> Result<Self> {
        let mut params = CertificateParams::new(Vec::<String>::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate()?;
        let pem = params.self_signed(&key)?.pem();
        Ok(Self(Issuer::new(params, key), pem))
    }

    fn issue_certificate(&self, name: &str) -> Result<CertifiedKey> {
        let key = KeyPair::generate()?;
        let cert = CertificateParams::new(vec![name.to_owned()])?
            .signed_by(&key, &self.0)?
            .pem();
        Ok(CertifiedKey {
            cert,
            key: key.serialize_pem(),
        })
    }
}

/// Sends a GET request over TLS and returns the status and body. Fails if the handshake fails.
fn get_over_tls(
    node: &Node,
    ca: &CertificateAuthority,
    client: Option<&CertifiedKey>,
    authorization: &str,
    path: &str,
) -> Result<(u16, String)> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.1.as_bytes())?)?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let config = match client {
        None => builder.with_no_client_auth(),
        Some(pair) => builder.with_client_auth_cert(
            vec![CertificateDer::from_pem_slice(pair.cert.as_bytes())?],
            PrivateKeyDer::from_pem_slice(pair.key.as_bytes())?,
        )?,
    };

    let connection = ClientConnection::new(Arc::new(config), ServerName::try_from("localhost")?)?;
    let socket = TcpStream::connect(&node.address)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let mut stream = StreamOwned::new(connection, socket);
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nhost: localhost\r\nauthorization: {authorization}\r\nconnection: close\r\n\r\n"
    )?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let code = response
        .split(' ')
        .nth(1)
        .context("a status line")?
        .parse()?;
    let body = response
        .split_once("\r\n\r\n")
        .context("a head")?
        .1
        .to_owned();
    Ok((code, body))
}

#[test]
fn tls_settings_and_users_are_enforced_and_reloaded_while_serving() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text);
    let first_ca = CertificateAuthority::new()?;
    let second_ca = CertificateAuthority::new()?;
    let client_ca = CertificateAuthority::new()?;
    let install_server_cert = |authority: &CertificateAuthority| -> Result<()> {
        let pair = authority.issue_certificate("localhost")?;
        // The key is written before the certificate, so the two briefly do not match. The node
        // ignores a mismatched pair and checks the files again.
        write("server.key", &pair.key)?;
        write("server.crt", &pair.cert)?;
        Ok(())
    };

    install_server_cert(&first_ca)?;
    write("clients.crt", &client_ca.1)?;
    let tls = "tls_server_config:\n  cert_file: server.crt\n  key_file: server.key\n  client_ca_file: clients.crt\n  \
               client_auth_type: RequireAndVerifyClientCert\n";
    write(
        "web.yml",
        &format!("{tls}{}", basic_auth_users_section("first")),
    )?;
    let flag = format!("--web.config.file={}", dir.path().join("web.yml").display());
    let mut node = Node::start(&dir.path().join("data"), &[&flag, "--web.enable-lifecycle"])?;
    let trusted = client_ca.issue_certificate("grafana")?;
    let untrusted = second_ca.issue_certificate("grafana")?;
    let path = "/api/v1/query?query=1";

    ensure!(get_over_tls(&node, &first_ca, Some(&trusted), FIRST_AUTH, path)?.0 == 200);
    ensure!(
        get_over_tls(&node, &first_ca, Some(&trusted), SECOND_AUTH, path)?.0 == 401,
        "a certificate does not replace a password"
    );
    for (description, pair) in [
        ("a client without a certificate", None),
        ("an untrusted client", Some(&untrusted)),
    ] {
        ensure!(
            get_over_tls(&node, &first_ca, pair, FIRST_AUTH, path).is_err(),
            "{description} was accepted"
        );
    }
    ensure!(
        get_over_tls(&node, &second_ca, Some(&trusted), FIRST_AUTH, path).is_err(),
        "the server certificate was accepted under another CA"
    );

    write("ca.crt", &first_ca.1)?;
    write("client.crt", &trusted.cert)?;
    write("client.key", &trusted.key)?;
    let settings = "basic_auth: {username: alice, password: first}\n\
                    tls_config: {ca_file: ca.crt, cert_file: client.crt, key_file: client.key}\n";
    write("client.yml", settings)?;
    let flag = format!(
        "--http.config.file={}",
        dir.path().join("client.yml").display()
    );
    let url = node.address.replace("127.0.0.1", "https://localhost");
    let output = Command::new(binary_path())
        .args(["query", "instant", &flag, &url, "1+1"])
        .output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(text.starts_with("scalar: 2 @["), "{text}");

    // A plain HTTP request gets no successful response.
    let plain = node.client().fetch_status_and_body("GET", path, &[], &[]);
    ensure!(plain.is_err() || plain.is_ok_and(|(status, _)| status != 200));

    // The node still scrapes itself, and its targets API shows the `https` scheme.
    let value = node.wait_for_some("the node's scrape of itself", |n| {
        let (_, body) = get_over_tls(
            n,
            &first_ca,
            Some(&trusted),
            FIRST_AUTH,
            "/api/v1/query?query=up",
        )?;
        let response: Value = serde_json::from_str(&body)?;
        Ok(response["data"]["result"][0]["value"][1]
            .as_str()
            .map(str::to_owned))
    })?;
    ensure!(value == "1", "{value}");

    let (_, targets) = get_over_tls(
        &node,
        &first_ca,
        Some(&trusted),
        FIRST_AUTH,
        "/api/v1/targets",
    )?;
    let targets: Value = serde_json::from_str(&targets)?;
    let target = &targets["data"]["activeTargets"][0];
    ensure!(
        target["health"] == "up" && target["lastError"] == "",
        "{target}"
    );
    let url = target["scrapeUrl"].as_str().context("a URL")?;
    ensure!(url.starts_with("https://localhost:"), "{url}");

    // Replace the server certificate and the users while the node is serving.
    install_server_cert(&second_ca)?;
    node.wait_for_some("the new certificate", |n| {
        Ok(
            get_over_tls(n, &second_ca, Some(&trusted), FIRST_AUTH, path)
                .is_ok_and(|(code, _)| code == 200)
                .then_some(()),
        )
    })?;
    ensure!(
        get_over_tls(&node, &first_ca, Some(&trusted), FIRST_AUTH, path).is_err(),
        "the old certificate is still served"
    );

    write(
        "web.yml",
        &format!("{tls}{}", basic_auth_users_section("second")),
    )?;
    node.wait_for_some("the new password", |n| {
        Ok(
            (get_over_tls(n, &second_ca, Some(&trusted), SECOND_AUTH, path)?.0 == 200)
                .then_some(()),
        )
    })?;
    ensure!(get_over_tls(&node, &second_ca, Some(&trusted), FIRST_AUTH, path)?.0 == 401);

    // Removing client certificates or TLS from the file requires a restart, so the current settings
    // stay in effect.
    let without_client_auth = format!(
        "tls_server_config: {{cert_file: server.crt, key_file: server.key}}\n{}",
        basic_auth_users_section("second")
    );
    write("web.yml", &without_client_auth)?;
    node.wait_for_log("client_auth_type is NoClientCert instead of RequireAndVerifyClientCert")?;
    write("web.yml", &basic_auth_users_section("first"))?;
    node.wait_for_log("enabling or disabling TLS requires a restart")?;
    ensure!(get_over_tls(&node, &second_ca, Some(&trusted), SECOND_AUTH, path)?.0 == 200);
    ensure!(get_over_tls(&node, &second_ca, None, SECOND_AUTH, path).is_err());

    let (status, log) = node.stop()?;
    ensure!(status.success(), "{}", log.join("\n"));
    ensure!(!log.join("\n").contains("PRIVATE KEY"));
    Ok(())
}
