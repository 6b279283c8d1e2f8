//! Webex: a message in Markdown to a room.

use super::{MessageContext, Request, object};
use crate::config::Webex;

/// Bytes of a message.
const MAX_MESSAGE: usize = 7439;

pub(super) fn build(webex: &Webex, ask: &MessageContext<'_>) -> Result<Request, String> {
    let text = |key: &str| ask.texts.text(webex.texts.get(key)).map_err(|error| format!("{key}: {error}"));
    let mut message = text("message")?;
    if message.len() > MAX_MESSAGE {
        message.truncate(message.floor_char_boundary(MAX_MESSAGE - "…".len()));
        message.push('…');
    }
    // Alertmanager too sends the message without a room.
    let room = text("room_id").unwrap_or_else(|error| {
        tracing::error!(receiver = %ask.told.receiver, %error, "failed to render a field; it is left out");
        String::new()
    });
    ask.post(webex.url.as_str(), &object([("markdown", message.into()), ("roomId", room.into())]))
}
