//! Webex notifications: posts a Markdown message to a room.

use super::{MessageContext, Request, json_object_without_empty_values};
use crate::config::Webex;

/// The maximum size of a Webex message in bytes.
const MAX_MESSAGE_BYTES: usize = 7439;

pub(super) fn build_webex_request(
    webex: &Webex,
    context: &MessageContext<'_>,
) -> Result<Request, String> {
    let render_field = |key: &str| {
        context
            .renderer
            .render_text(webex.texts.get(key))
            .map_err(|error| format!("{key}: {error}"))
    };
    let mut message = render_field("message")?;
    if message.len() > MAX_MESSAGE_BYTES {
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES - "…".len()));
        message.push('…');
    }

    // As in Alertmanager, the message is sent without a room if `room_id` fails to render.
    let room = render_field("room_id").unwrap_or_else(|error| {
        tracing::error!(receiver = %context.data.receiver, %error, "failed to render a field; it is left out");
        String::new()
    });
    context.json_post_request(
        webex.url.as_str(),
        &json_object_without_empty_values([("markdown", message.into()), ("roomId", room.into())]),
    )
}
