//! Telegram: a message by a bot.

use golang::Value;

use super::{MessageContext, Request, RetryDecision, ServiceResponse, by_status, object, truncated};
use crate::config::Telegram;

/// Characters of a message.
const MAX_MESSAGE: usize = 4096;

pub(super) fn build(telegram: &Telegram, ask: &MessageContext<'_>) -> Result<Request, String> {
    let template = telegram.texts.get("message");
    let is_html = telegram.parse_mode == "HTML";
    let rendered = if is_html { ask.texts.html(template) } else { ask.texts.text(template) };
    let text = rendered.map_err(|error| format!("message: {error}"))?;
    let text = text.trim();
    let count = text.chars().count();
    let (text, parse_mode) = match count {
        0 => return Err("message: the text is empty, which Telegram rejects".into()),
        // Cut markup would be refused: what fits is sent as plain text.
        _ if count > MAX_MESSAGE && !telegram.parse_mode.is_empty() => {
            let plain = if is_html { plain(text) } else { text.to_owned() };
            (truncated(&plain, MAX_MESSAGE), "")
        }
        _ => (truncated(text, MAX_MESSAGE), telegram.parse_mode.as_str()),
    };
    let token = telegram.token.load().map_err(|error| format!("bot_token_file: {error}"))?;
    let chat = telegram.chat.load().map_err(|error| format!("chat_id_file: {error}"))?;
    let chat: i64 = chat.parse().map_err(|_| "chat_id: must be an integer".to_owned())?;
    let body = object([
        ("chat_id", Value::Int(chat)),
        ("message_thread_id", if telegram.thread == 0 { Value::Nil } else { Value::Int(telegram.thread) }),
        ("text", text.into()),
        ("parse_mode", parse_mode.into()),
        ("disable_notification", Value::Bool(telegram.silent)),
        ("link_preview_options", object([("is_disabled", Value::Bool(true))])),
    ]);
    ask.post(format!("{}/bot{token}/sendMessage", telegram.url.trim_end_matches('/')), &body)
}

/// HTML without its tags, characters unescaped.
pub(super) fn plain(html: &str) -> String {
    let mut out = String::with_capacity(html.len());
    let mut inside = false;
    for c in html.chars() {
        match c {
            '<' => inside = true,
            '>' if inside => inside = false,
            _ if inside => {}
            c => out.push(c),
        }
    }
    let names =
        [("&lt;", "<"), ("&gt;", ">"), ("&#34;", "\""), ("&#39;", "'"), ("&#43;", "+"), ("&amp;", "&")];
    names.iter().fold(out, |text, (name, c)| text.replace(name, c))
}

/// Errors come as JSON; of too many messages it says how long to wait.
pub(super) fn judge(reply: &ServiceResponse) -> RetryDecision {
    let json = reply.json();
    let field = |name: &str| json.entries().and_then(|entries| entries.get(name));
    let description = field("description").and_then(Value::as_text).unwrap_or_default().to_owned();
    match (reply.status, field("ok")) {
        (200, Some(Value::Bool(true))) => return RetryDecision::Done,
        (200, Some(Value::Bool(false))) => return RetryDecision::Failed(format!("telegram: {description}")),
        (200, _) => return reply.unconfirmed(),
        _ => {}
    }
    let after = field("parameters").and_then(Value::entries).and_then(|entries| entries.get("retry_after"));
    match (by_status(reply, &description), after) {
        (RetryDecision::Again(_, error), Some(Value::Int(seconds))) => {
            RetryDecision::Again(Some(seconds.saturating_mul(1000)), error)
        }
        (verdict, _) => verdict,
    }
}
