//! Pushover: a form.

use super::telegram::plain;
use super::{MessageContext, Request, RetryDecision, ServiceResponse, by_status, form, truncated};
use crate::config::Pushover;

const API: &str = "https://api.pushover.net/1/messages.json";
/// The most characters of a message.
const MAX_MESSAGE: usize = 1024;

pub(super) fn build(pushover: &Pushover, ask: &MessageContext<'_>) -> Result<Request, String> {
    let text = |key: &str, limit: usize| {
        let text = ask.texts.text(pushover.texts.get(key)).map_err(|error| format!("{key}: {error}"))?;
        Ok::<String, String>(truncated(&text, limit))
    };
    let message = pushover.texts.get("message");
    let message = if pushover.html { ask.texts.html(message) } else { ask.texts.text(message) };
    let mut message = message.map_err(|error| format!("message: {error}"))?.trim().to_owned();
    // Cut markup would be shown as it is: what fits is sent as plain text.
    let is_cut = message.chars().count() > MAX_MESSAGE;
    if is_cut {
        message = truncated(&if pushover.html { plain(&message) } else { message }, MAX_MESSAGE);
    }
    let secret = |source: &http_client::Source, file: &str| {
        ask.texts.text(&source.load().map_err(|error| format!("read {file}: {error}"))?)
    };
    let priority = text("priority", 10)?;
    let mut pairs = vec![
        ("token", secret(&pushover.token, "token_file")?),
        ("user", secret(&pushover.user, "user_key_file")?),
        ("title", text("title", 250)?),
        // It takes none without a text.
        ("message", if message.is_empty() { "(no details)".into() } else { message }),
        ("url", text("url", 512)?),
        ("url_title", text("url_title", 100)?),
        ("device", text("device", 1000)?),
        ("sound", text("sound", 100)?),
        // Of an emergency it wants to know these, within its limits.
        ("retry", pushover.retry.max(30).to_string()),
        ("expire", pushover.expire.clamp(30, 10_800).to_string()),
        ("priority", priority),
    ];
    for (name, on) in [("html", pushover.html && !is_cut), ("monospace", pushover.monospace)] {
        pairs.push((name, if on { "1".into() } else { String::new() }));
    }
    pairs.push(("ttl", if pushover.ttl > 0 { pushover.ttl.to_string() } else { String::new() }));
    Ok(Request { content_type: form::MEDIA, body: form::encode(&pairs), ..ask.request(API) })
}

/// What is wrong stands in the body. After an error of its own it wants a pause of 5 s at least; 429 is for a month's messages
/// that are used up, which does not change soon.
pub(super) fn judge(reply: &ServiceResponse) -> RetryDecision {
    match by_status(reply, &reply.errors()) {
        RetryDecision::Again(after, error) => {
            RetryDecision::Again(after.or(Some(if reply.status == 429 { 60_000 } else { 5_000 })), error)
        }
        verdict => verdict,
    }
}
