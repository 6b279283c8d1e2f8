//! Delivers an email to its relay: connects, starts TLS, authenticates and submits the message.

mod auth;
mod cram_md5;
mod smtp;
#[cfg(test)]
mod tests;

use std::time::Duration;

use http_client::{Firewall, TlsClient};
use tokio::net::{TcpStream, lookup_host};

pub use self::smtp::fuzz_smtp_codec;
use self::smtp::{Session, SmtpError};
use crate::config::{Email, Smarthost};
use crate::notify::{Mail, RetryDecision};

/// The timeout for connecting to one of the relay's addresses, after which the next is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for the relay's reply to the SMTP `QUIT` command.
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The port of SMTP over implicit TLS.
const SMTPS_PORT: u16 = 465;

/// Makes one attempt to send an email to its remaining recipients, and removes those that need no
/// other. Also returns whether the relay may have accepted the message in spite of a failure.
pub(crate) async fn send_email(
    email: &Email,
    mail: &mut Mail,
    firewall: &Firewall,
    timeout: Duration,
) -> (RetryDecision, bool) {
    let mut session = None;
    let result = tokio::time::timeout(
        timeout,
        connect_and_submit_email(email, mail, firewall, &mut session),
    )
    .await;
    let result = result.unwrap_or_else(|_| {
        Err(SmtpError::Io(format!(
            "no response within {} s",
            timeout.as_secs_f64()
        )))
    });

    let is_broken = matches!(result, Err(SmtpError::Io(_)));
    let may_have_arrived = is_broken && session.as_ref().is_some_and(Session::has_sent_message);
    if let Some(mut session) = session.filter(|_| !is_broken) {
        // The outcome is already known, so the reply to `QUIT` does not matter.
        let _ = tokio::time::timeout(QUIT_TIMEOUT, session.send_command("QUIT")).await;
    }

    let with_smarthost = |error: &str| {
        let errors = mail.errors.iter().map(String::as_str).chain([error]);
        format!("{}: {}", email.smarthost, Vec::from_iter(errors).join("; "))
    };
    let decision = match result {
        Ok(()) if mail.errors.is_empty() => RetryDecision::Done,
        Ok(()) => {
            RetryDecision::Unconfirmed(format!("sent incompletely: {}", mail.errors.join("; ")))
        }
        Err(SmtpError::Permanent(error)) => RetryDecision::Failed(with_smarthost(&error)),
        Err(SmtpError::Temporary(error) | SmtpError::Io(error)) => {
            RetryDecision::Retry(None, with_smarthost(&error))
        }
    };
    (decision, may_have_arrived)
}

/// Connects to the relay and submits the email. Stores the session in `session_out`, so that the
/// caller still has it after a timeout.
async fn connect_and_submit_email(
    email: &Email,
    mail: &mut Mail,
    firewall: &Firewall,
    session_out: &mut Option<Session>,
) -> Result<(), SmtpError> {
    let host = email.smarthost.host();
    let port = resolve_port(&email.smarthost.port).await?;
    let is_implicit_tls = email.implicit_tls.unwrap_or(port == SMTPS_PORT);
    let tls = if is_implicit_tls || email.require_tls {
        Some(build_tls_client(email).await?)
    } else {
        None
    };

    let mut session = Session::new(connect_to_smtp_relay(host, port, firewall).await?);
    if let Some(tls) = tls.as_ref().filter(|_| is_implicit_tls) {
        session = session.start_tls(tls).await?;
    }
    let mut session = session_out.insert(session);
    session.exchange_greetings(&email.hello).await?;

    if let Some(tls) = tls.as_ref().filter(|_| !is_implicit_tls) {
        if session
            .advertised_extension_parameters("STARTTLS")
            .is_none()
        {
            let error = "'require_tls' is true (default) but the server does not advertise the STARTTLS extension";
            return Err(SmtpError::Temporary(error.into()));
        }
        session
            .send_command("STARTTLS")
            .await?
            .expect_reply_class(2, "send STARTTLS command")?;
        let Some(plain) = session_out.take() else {
            unreachable!("it was inserted above")
        };
        session = session_out.insert(plain.start_tls(tls).await?);
        session.send_hello(&email.hello).await?;
    }

    auth::authenticate_smtp_session(email, session).await?;
    submit_email(session, mail).await
}

/// Submits the email for the recipients that the relay accepts. Fails temporarily if it has
/// deferred any.
async fn submit_email(session: &mut Session, mail: &mut Mail) -> Result<(), SmtpError> {
    let mut deferrals = Vec::new();
    let mut transactions = vec![mail.recipients.clone()];
    let mut is_split = false;
    while let Some(recipients) = transactions.pop() {
        if is_split {
            let reply = session.send_command("RSET").await?;
            reply.expect_reply_class(2, "send RSET command")?;
        }
        let accepted = name_recipients(session, mail, recipients, &mut deferrals).await?;
        if accepted.is_empty() {
            continue;
        }
        match session.send_data(&mail.to_wire_format()).await {
            Ok(()) => mail.is_partly_sent = true,
            // Amazon SES rejects the whole message for one recipient that is not verified.
            Err(SmtpError::Permanent(_)) if accepted.len() > 1 => {
                transactions.extend(accepted.into_iter().rev().map(|to| vec![to]));
                is_split = true;
                continue;
            }
            Err(SmtpError::Permanent(error)) if is_split || mail.is_partly_sent => {
                mail.errors.push(format!("{}: {error}", accepted.concat()));
            }
            Err(error) => return Err(error),
        }
        mail.recipients.retain(|to| !accepted.contains(to));
    }

    if !deferrals.is_empty() {
        Err(SmtpError::Temporary(deferrals.join("; ")))
    } else if mail.is_partly_sent {
        Ok(())
    } else {
        Err(SmtpError::Permanent("no recipient was accepted".into()))
    }
}

/// Begins a transaction, and returns those of `recipients` that the relay accepts. Its reply to one
/// concerns no other (RFC 5321, 3.3).
async fn name_recipients(
    session: &mut Session,
    mail: &mut Mail,
    recipients: Vec<String>,
    deferrals: &mut Vec<String>,
) -> Result<Vec<String>, SmtpError> {
    let from = mail.message.envelope().from().map_or("", AsRef::as_ref);
    session
        .begin_message(from, &recipients, &mail.to_wire_format())
        .await?;

    let mut accepted = Vec::new();
    for to in recipients {
        match session.add_recipient(&to).await {
            Ok(()) => accepted.push(to),
            Err(SmtpError::Temporary(error)) => deferrals.push(error),
            Err(SmtpError::Permanent(error)) => {
                mail.recipients.retain(|other| *other != to);
                mail.errors.push(error);
            }
            Err(error @ SmtpError::Io(_)) => return Err(error),
        }
    }
    Ok(accepted)
}

async fn build_tls_client(email: &Email) -> Result<TlsClient, SmtpError> {
    let invalid = |error: String| SmtpError::Permanent(format!("parse TLS configuration: {error}"));
    let config = email.tls.clone().map_err(invalid)?;
    let host = email.smarthost.host().to_owned();
    let client = tokio::task::spawn_blocking(move || TlsClient::new(&config, &host)).await;
    client
        .map_err(|error| invalid(error.to_string()))?
        .map_err(|error| invalid(error.to_string()))
}

async fn connect_to_smtp_relay(
    host: &str,
    port: u16,
    firewall: &Firewall,
) -> Result<TcpStream, SmtpError> {
    let failed = |error: String| SmtpError::Io(format!("establish connection to server: {error}"));
    let mut last_error = "the name has no address".to_owned();
    let addresses = lookup_host((host, port))
        .await
        .and_then(|found| firewall.filter_allowed_addresses(found));
    for address in addresses.map_err(|error| failed(error.to_string()))? {
        last_error = match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await
        {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {} s", CONNECT_TIMEOUT.as_secs()),
        };
    }
    Err(failed(last_error))
}

/// Resolves a port, given as a number or as a service name, to its number.
async fn resolve_port(port: &str) -> Result<u16, SmtpError> {
    if let Some(number) = Smarthost::resolve_well_known_port(port) {
        return Ok(number);
    }
    // If `/etc/services` cannot be read, the port is reported as unknown.
    let services = tokio::fs::read_to_string("/etc/services")
        .await
        .unwrap_or_default();
    lookup_service_port(&services, port)
        .ok_or_else(|| SmtpError::Permanent(format!("unknown port {port:?}")))
}

/// Looks up the TCP port of the service `name` in the text of `/etc/services`, whose lines look
/// like `smtp 25/tcp mail # comment`.
fn lookup_service_port(services: &str, name: &str) -> Option<u16> {
    services.lines().find_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        let service = words.next()?;
        let port = words.next()?.strip_suffix("/tcp")?;
        words
            .chain([service])
            .any(|word| word.eq_ignore_ascii_case(name))
            .then(|| port.parse().ok())?
    })
}
