//! SMTP authentication (RFC 4954) with `CRAM-MD5`, `PLAIN` or `LOGIN`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http_client::Source;

use super::cram_md5::hmac_md5;
use super::smtp::{Session, SmtpError};
use crate::config::Email;

/// The maximum number of server challenges that any supported SMTP authentication mechanism needs.
const MAX_CHALLENGES: usize = 2;

/// Authenticates with the first advertised mechanism for which a secret is configured. Does nothing
/// without a user name, or if the server lacks `AUTH`.
pub(super) async fn authenticate_smtp_session(
    email: &Email,
    session: &mut Session,
) -> Result<(), SmtpError> {
    let user = email.username.as_str();
    let Some(offered) = session
        .advertised_extension_parameters("AUTH")
        .filter(|_| !user.is_empty())
    else {
        return Ok(());
    };
    let (mechanism, secret) = select_smtp_auth_mechanism(email, offered)?;

    let plain = format!("{}\0{user}\0{secret}", email.identity);
    let mut command = format!("AUTH {mechanism}");
    if mechanism == "PLAIN" {
        if !session.is_encrypted
            && !["localhost", "127.0.0.1", "::1"].contains(&email.smarthost.host())
        {
            return Err(SmtpError::Permanent(
                "PLAIN auth: unencrypted connection".into(),
            ));
        }
        command = format!("{command} {}", BASE64.encode(&plain));
    }

    let mut reply = session.send_command(&command).await?;
    for step in 0..MAX_CHALLENGES {
        if reply.code != 334 {
            break;
        }
        let challenge = BASE64.decode(reply.lines.concat().trim());
        let response = match (mechanism.as_str(), challenge) {
            ("PLAIN", _) => plain.clone(),
            // `LOGIN` prompts differ between servers, and some servers request the password first.
            ("LOGIN", prompt) => {
                let prompt = prompt.unwrap_or_default().to_ascii_lowercase();
                let wants_user =
                    prompt.starts_with(b"user") || step == 0 && !prompt.starts_with(b"pass");
                if wants_user {
                    user.to_owned()
                } else {
                    secret.clone()
                }
            }
            (_, Ok(challenge)) => format!("{user} {}", hmac_md5(secret.as_bytes(), &challenge)),
            (_, Err(_)) => {
                return Err(SmtpError::Permanent(
                    "CRAM-MD5 auth: malformed challenge".into(),
                ));
            }
        };
        reply = session.send_command(&BASE64.encode(response)).await?;
    }

    reply
        .expect_reply_class(2, &format!("{mechanism} auth"))
        .map(drop)
}

/// Returns the first of the `offered` mechanisms for which a secret is configured, and that secret.
fn select_smtp_auth_mechanism(email: &Email, offered: &str) -> Result<(String, String), SmtpError> {
    let mut errors = Vec::new();
    for mechanism in offered.split_whitespace() {
        let (source, secret_name) = match mechanism {
            "CRAM-MD5" => (&email.secret, "secret"),
            "PLAIN" | "LOGIN" => (&email.password, "password"),
            _ => {
                errors.push(format!("unknown auth mechanism: {mechanism}"));
                continue;
            }
        };
        match source.as_ref().map(Source::load).transpose() {
            Ok(Some(secret)) if !secret.is_empty() => return Ok((mechanism.to_owned(), secret)),
            Ok(_) => errors.push(format!(
                "missing {secret_name} for {mechanism} auth mechanism"
            )),
            Err(error) => errors.push(format!("could not read {error}")),
        }
    }
    Err(SmtpError::Permanent(format!(
        "find auth mechanism: {}",
        errors.join("; ")
    )))
}
