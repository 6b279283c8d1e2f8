//! Builds Pushover notifications: a form-encoded message.

use super::telegram::html_to_plain_text;
use super::{
    MessageContext, Request, RetryDecision, ServiceResponse, classify_delivery_by_http_status,
    form, truncate_chars,
};
use crate::config::Pushover;

const API_URL: &str = "https://api.pushover.net/1/messages.json";
/// The maximum length of a Pushover message in characters.
const MAX_MESSAGE_CHARS: usize = 1024;

pub(super) fn build_request(
    pushover: &Pushover,
    context: &MessageContext<'_>,
) -> Result<Request, String> {
    let render_field = |key: &str, limit: usize| {
        let text = context
            .renderer
            .render_text(pushover.texts.get(key))
            .map_err(|error| format!("{key}: {error}"))?;
        Ok::<String, String>(truncate_chars(&text, limit))
    };

    let message = pushover.texts.get("message");
    let message = if pushover.html {
        context.renderer.render_html(message)
    } else {
        context.renderer.render_text(message)
    };
    let mut message = message
        .map_err(|error| format!("message: {error}"))?
        .trim()
        .to_owned();
    // Truncated HTML would be shown literally, so a message that is too long is sent as plain text.
    let is_too_long = message.chars().count() > MAX_MESSAGE_CHARS;
    if is_too_long {
        message = truncate_chars(
            &if pushover.html {
                html_to_plain_text(&message)
            } else {
                message
            },
            MAX_MESSAGE_CHARS,
        );
    }

    let load_secret = |source: &http_client::Source, file_setting: &str| {
        context.renderer.render_text(
            &source
                .load()
                .map_err(|error| format!("read {file_setting}: {error}"))?,
        )
    };
    let priority = render_field("priority", 10)?;
    let mut pairs = vec![
        ("token", load_secret(&pushover.token, "token_file")?),
        ("user", load_secret(&pushover.user, "user_key_file")?),
        ("title", render_field("title", 250)?),
        // Pushover rejects an empty message.
        (
            "message",
            if message.is_empty() {
                "(no details)".into()
            } else {
                message
            },
        ),
        ("url", render_field("url", 512)?),
        ("url_title", render_field("url_title", 100)?),
        ("device", render_field("device", 1000)?),
        ("sound", render_field("sound", 100)?),
        // Pushover requires `retry` and `expire` for emergency priority, within these limits.
        ("retry", pushover.retry.max(30).to_string()),
        ("expire", pushover.expire.clamp(30, 10_800).to_string()),
        ("priority", priority),
    ];

    for (name, is_enabled) in [
        ("html", pushover.html && !is_too_long),
        ("monospace", pushover.monospace),
    ] {
        pairs.push((
            name,
            if is_enabled {
                "1".into()
            } else {
                String::new()
            },
        ));
    }
    pairs.push((
        "ttl",
        if pushover.ttl > 0 {
            pushover.ttl.to_string()
        } else {
            String::new()
        },
    ));

    Ok(Request {
        content_type: form::CONTENT_TYPE,
        body: form::encode_form_body(&pairs),
        ..context.empty_post_request(API_URL)
    })
}

/// Classifies a Pushover response, whose body lists the errors. Pushover asks for a backoff of at
/// least 5 s after a server error. Status 429 means that the monthly quota is exhausted, which does
/// not change soon.
pub(super) fn classify_response(response: &ServiceResponse) -> RetryDecision {
    match classify_delivery_by_http_status(response, &response.error_details()) {
        RetryDecision::Retry(retry_after_ms, error) => RetryDecision::Retry(
            retry_after_ms.or(Some(if response.status == 429 {
                60_000
            } else {
                5_000
            })),
            error,
        ),
        decision => decision,
    }
}
