//! Telegram: sends a message through the Bot API.

use golang::Value;

use super::{
    MessageContext, Request, RetryDecision, ServiceResponse, classify_delivery_by_http_status,
    json_object_without_empty_values, truncate_chars,
};
use crate::config::Telegram;

/// The maximum length of a Telegram message in characters.
const MAX_MESSAGE_CHARS: usize = 4096;

pub(super) fn build_telegram_request(
    telegram: &Telegram,
    context: &MessageContext<'_>,
) -> Result<Request, String> {
    let template = telegram.texts.get("message");
    let is_html = telegram.parse_mode == "HTML";
    let rendered = if is_html {
        context.renderer.render_html(template)
    } else {
        context.renderer.render_text(template)
    };
    let text = rendered.map_err(|error| format!("message: {error}"))?;
    let text = text.trim();

    let char_count = text.chars().count();
    let (text, parse_mode) = match char_count {
        0 => return Err("message: the text is empty, which Telegram rejects".into()),
        // Telegram would reject truncated markup, so a message that is too long is sent as plain
        // text.
        _ if char_count > MAX_MESSAGE_CHARS && !telegram.parse_mode.is_empty() => {
            let plain = if is_html {
                html_to_plain_text(text)
            } else {
                text.to_owned()
            };
            (truncate_chars(&plain, MAX_MESSAGE_CHARS), "")
        }
        _ => (
            truncate_chars(text, MAX_MESSAGE_CHARS),
            telegram.parse_mode.as_str(),
        ),
    };

    let token = telegram
        .token
        .load()
        .map_err(|error| format!("bot_token_file: {error}"))?;
    let chat = telegram
        .chat_id
        .load()
        .map_err(|error| format!("chat_id_file: {error}"))?;
    let chat_id: i64 = chat
        .parse()
        .map_err(|_| "chat_id: must be an integer".to_owned())?;

    let body = json_object_without_empty_values([
        ("chat_id", Value::Int(chat_id)),
        (
            "message_thread_id",
            if telegram.thread_id == 0 {
                Value::Nil
            } else {
                Value::Int(telegram.thread_id)
            },
        ),
        ("text", text.into()),
        ("parse_mode", parse_mode.into()),
        ("disable_notification", Value::Bool(telegram.silent)),
        (
            "link_preview_options",
            json_object_without_empty_values([("is_disabled", Value::Bool(true))]),
        ),
    ]);
    context.json_post_request(
        format!(
            "{}/bot{token}/sendMessage",
            telegram.url.trim_end_matches('/')
        ),
        &body,
    )
}

/// Converts HTML to plain text: removes the tags and unescapes entities.
pub(super) fn html_to_plain_text(html: &str) -> String {
    let mut out = String::with_capacity(html.len());
    let mut in_tag = false;
    for c in html.chars() {
        match c {
            '<' => in_tag = true,
            '>' if in_tag => in_tag = false,
            _ if in_tag => {}
            c => out.push(c),
        }
    }

    let entities = [
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&#34;", "\""),
        ("&#39;", "'"),
        ("&#43;", "+"),
        ("&amp;", "&"),
    ];
    entities
        .iter()
        .fold(out, |text, (entity, c)| text.replace(entity, c))
}

/// Classifies a Telegram response. Errors are JSON, and a rate limit error includes the retry
/// delay.
pub(super) fn classify_telegram_response(response: &ServiceResponse) -> RetryDecision {
    let json = response.body_json();
    let field = |name: &str| json.as_map_entries().and_then(|entries| entries.get(name));
    let description = field("description")
        .and_then(Value::as_text)
        .unwrap_or_default()
        .to_owned();
    match (response.status, field("ok")) {
        (200, Some(Value::Bool(true))) => return RetryDecision::Done,
        (200, Some(Value::Bool(false))) => {
            return RetryDecision::Failed(format!("telegram: {description}"));
        }
        (200, _) => return response.classify_as_unconfirmed_delivery(),
        _ => {}
    }

    let retry_after = field("parameters")
        .and_then(Value::as_map_entries)
        .and_then(|entries| entries.get("retry_after"));
    match (
        classify_delivery_by_http_status(response, &description),
        retry_after,
    ) {
        (RetryDecision::Retry(_, error), Some(Value::Int(seconds))) => {
            RetryDecision::Retry(Some(seconds.saturating_mul(1000)), error)
        }
        (decision, _) => decision,
    }
}
