//! Sends mails: SMTP with STARTTLS, or with TLS from the first byte; `CRAM-MD5`, `PLAIN` and `LOGIN`.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use golang::yaml;
use lettre::transport::smtp;
use lettre::transport::smtp::client::{
    AsyncSmtpConnection, Certificate, CertificateStore, Identity, TlsParameters,
};
use lettre::transport::smtp::extension::ClientId;

use crate::config::{Email, HttpConfigYaml};
use crate::cram_md5::hmac_md5;
use crate::notify::{Mail, RetryDecision};

/// The time to connect to one of the server's addresses before the next is tried.
const CONNECT: Duration = Duration::from_secs(30);
/// How long the response to `QUIT` is waited for.
const QUIT: Duration = Duration::from_secs(1);

/// Why a mail was not sent.
enum Fault {
    /// What the server said, or that it said nothing; and whether the mail was under way.
    Smtp(smtp::Error, bool),
    /// It cannot be sent as things are configured.
    Setting(String),
}

/// An error before the mail itself was sent.
impl From<smtp::Error> for Fault {
    fn from(error: smtp::Error) -> Self {
        Self::Smtp(error, false)
    }
}

/// Sends a mail; tries once. When it fails, also says whether the mail may have arrived all the same.
pub(crate) async fn send(
    email: &Email,
    tls: &HttpConfigYaml,
    mail: &Mail,
    timeout: Duration,
) -> (RetryDecision, bool) {
    let (host, port) = &email.smarthost;
    let said = |error: &dyn std::fmt::Display| format!("{host}:{port}: {error}");
    match tokio::time::timeout(timeout, talk(email, tls, mail)).await {
        Ok(Ok(mut server)) => {
            // It has the mail, whatever becomes of the farewell.
            let _ = tokio::time::timeout(QUIT, server.quit()).await;
            (RetryDecision::Done, false)
        }
        Ok(Err(Fault::Setting(error))) => (RetryDecision::Failed(error), false),
        Ok(Err(Fault::Smtp(error, _))) if error.is_permanent() => {
            (RetryDecision::Failed(said(&chain(&error))), false)
        }
        Ok(Err(Fault::Smtp(error, sent))) => {
            // An answer that refuses it is clear.
            let unclear = sent && !error.is_transient() && !error.is_client();
            (RetryDecision::Again(None, said(&chain(&error))), unclear)
        }
        Err(_) => (
            RetryDecision::Again(None, said(&format!("no response within {} s", timeout.as_secs_f64()))),
            true,
        ),
    }
}

/// Returns the connection once the server has accepted the mail.
async fn talk(email: &Email, tls: &HttpConfigYaml, mail: &Mail) -> Result<AsyncSmtpConnection, Fault> {
    let (host, port) = (email.smarthost.0.clone(), email.smarthost.1);
    let hello = ClientId::Domain(email.hello.clone());
    let implicit = email.implicit_tls.unwrap_or(port == 465);
    let parameters = match implicit || email.require_tls {
        false => None,
        true => {
            let (host, tls) = (host.clone(), tls.clone());
            // It reads files.
            let read = tokio::task::spawn_blocking(move || parameters(&host, &tls)).await;
            Some(read.map_err(|error| Fault::Setting(error.to_string()))?.map_err(Fault::Setting)?)
        }
    };
    let (first, later) = if implicit { (parameters, None) } else { (None, parameters) };
    let place = (host.as_str(), port);
    let mut server = AsyncSmtpConnection::connect_tokio1(place, Some(CONNECT), &hello, first, None).await?;
    if let Some(parameters) = later {
        server.starttls(parameters, &hello).await?;
    }
    if !email.username.is_empty() {
        log_in(email, &mut server, &hello).await?;
    }
    let sent = server.send(mail.0.envelope(), &mail.0.formatted()).await;
    sent.map_err(|error| Fault::Smtp(error, true))?;
    Ok(server)
}

/// Says who we are by the first way that the server offers and for which there is a secret.
async fn log_in(email: &Email, server: &mut AsyncSmtpConnection, hello: &ClientId) -> Result<(), Fault> {
    let secret = |source: &Option<http_client::Source>, what: &str| match source {
        None => Ok(None),
        Some(source) => {
            let read =
                source.load().map_err(|error| Fault::Setting(format!("could not read the {what}: {error}")));
            read.map(|text| Some(text).filter(|text| !text.is_empty()))
        }
    };
    // The library passes over ways that it does not know.
    let offers = server.command(format!("EHLO {hello}\r\n")).await?;
    let Some(ways) = offers.message().find_map(|line| line.strip_prefix("AUTH ").map(str::to_owned)) else {
        return Ok(());
    };
    let user = &email.username;
    for way in ways.split_whitespace() {
        match way {
            "CRAM-MD5" => {
                let Some(secret) = secret(&email.secret, "secret")? else { continue };
                let challenge = server.command("AUTH CRAM-MD5\r\n").await?;
                let challenge = BASE64.decode(challenge.first_word().unwrap_or_default());
                let challenge =
                    challenge.map_err(|_| Fault::Setting("CRAM-MD5: malformed server challenge".into()))?;
                let answer = format!("{user} {}", hmac_md5(secret.as_bytes(), &challenge));
                server.command(format!("{}\r\n", BASE64.encode(answer))).await?;
            }
            "PLAIN" => {
                let Some(password) = secret(&email.password, "password")? else { continue };
                let here = ["localhost", "127.0.0.1", "::1"].contains(&email.smarthost.0.as_str());
                if !server.is_encrypted() && !here {
                    return Err(Fault::Setting("PLAIN: the password would be sent unencrypted".into()));
                }
                let answer = BASE64.encode(format!("{}\0{user}\0{password}", email.identity));
                server.command(format!("AUTH PLAIN {answer}\r\n")).await?;
            }
            "LOGIN" => {
                let Some(password) = secret(&email.password, "password")? else { continue };
                server.command("AUTH LOGIN\r\n").await?;
                for answer in [user, &password] {
                    server.command(format!("{}\r\n", BASE64.encode(answer))).await?;
                }
            }
            _ => continue,
        }
        return Ok(());
    }
    Err(Fault::Setting(format!(
        "no password or secret is configured for the mechanisms that the server offers: {ways}"
    )))
}

/// TLS by the keys of `tls_config`.
fn parameters(host: &str, tls: &HttpConfigYaml) -> Result<TlsParameters, String> {
    let node = yaml::parse(tls.yaml()).map_err(|error| error.to_string())?;
    let yaml::Kind::Map(pairs) = &node.kind else { return Err("tls_config must be a mapping".into()) };
    let get = |key: &str| node.get(key).and_then(yaml::Node::text);
    let mut builder =
        TlsParameters::builder(get("server_name").filter(|name| !name.is_empty()).unwrap_or(host).to_owned());
    for (key, value) in pairs {
        match key.text().unwrap_or_default() {
            "ca" | "ca_file" => {}
            "cert" | "cert_file" | "key" | "key_file" => {}
            "server_name" | "min_version" | "max_version" => {}
            "insecure_skip_verify" => {
                builder = builder.dangerous_accept_invalid_certs(value.text() == Some("true"));
            }
            key => return Err(format!("tls_config: {key} is not supported for mail")),
        }
    }
    let pem = |key: &str| match (get(key), get(&format!("{key}_file"))) {
        (Some(pem), _) => Ok(Some(pem.as_bytes().to_vec())),
        (None, Some(path)) => {
            let read = std::fs::read(path).map(Some);
            read.map_err(|error| format!("tls_config: {key}_file {path}: {error}"))
        }
        (None, None) => Ok(None),
    };
    if let (Some(certificate), Some(key)) = (pem("cert")?, pem("key")?) {
        // The library takes the key as PEM, but the certificate as what is in it.
        let certificate = der(&certificate).ok_or("tls_config: cert: no certificate found")?;
        let identity = Identity::from_pem(&certificate, &key)
            .map_err(|error| format!("tls_config: certificate: {}", chain(&error)))?;
        builder = builder.identify_with(identity);
    }
    if let Some(pem) = pem("ca")? {
        let certificate =
            Certificate::from_pem(&pem).map_err(|error| format!("tls_config: CA: {}", chain(&error)))?;
        builder = builder.certificate_store(CertificateStore::None).add_root_certificate(certificate);
    }
    builder.build_rustls().map_err(|error| format!("parse TLS configuration: {}", chain(&error)))
}

/// The first certificate of a PEM text.
fn der(pem: &[u8]) -> Option<Vec<u8>> {
    let text = std::str::from_utf8(pem).ok()?;
    let (_, rest) = text.split_once("-----BEGIN CERTIFICATE-----")?;
    let (inside, _) = rest.split_once("-----END CERTIFICATE-----")?;
    BASE64.decode(inside.split_whitespace().collect::<String>()).ok()
}

/// An error with its causes.
fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let shown = cause.to_string();
        if !text.contains(&shown) {
            text = format!("{text}: {shown}");
        }
        next = cause.source();
    }
    text
}

#[cfg(test)]
#[path = "mail_test.rs"]
mod tests;
