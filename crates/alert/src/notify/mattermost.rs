//! Builds Mattermost notifications: a message with attachments, sent to an incoming webhook.

use golang::Value;

use super::{MessageContext, Request, json_object_without_empty_values, truncate_chars};
use crate::config::{Mattermost, MattermostAttachment};

/// The maximum length of a Mattermost text in characters.
const MAX_TEXT_CHARS: usize = 16_383;

const ATTACHMENT_KEYS: [&str; 13] = [
    "text",
    "fallback",
    "color",
    "pretext",
    "author_name",
    "author_link",
    "author_icon",
    "title",
    "title_link",
    "thumb_url",
    "footer",
    "footer_icon",
    "image_url",
];

fn render_mattermost_attachment(
    config: &MattermostAttachment,
    context: &MessageContext<'_>,
) -> Result<Value, String> {
    let mut pairs = Vec::new();
    for key in ATTACHMENT_KEYS {
        let text = context
            .renderer
            .render_text(config.texts.get(key))
            .map_err(|error| format!("{key}: {error}"))?;
        pairs.push((key, truncate_chars(&text, MAX_TEXT_CHARS).into()));
    }

    let mut fields = Vec::new();
    for field in &config.fields {
        fields.push(json_object_without_empty_values([
            (
                "title",
                context
                    .renderer
                    .render_text(field.texts.get("title"))?
                    .into(),
            ),
            (
                "value",
                context
                    .renderer
                    .render_text(field.texts.get("value"))?
                    .into(),
            ),
            ("short", Value::Bool(field.short)),
        ]));
    }

    pairs.push((
        "fields",
        if fields.is_empty() {
            Value::Nil
        } else {
            Value::new_untyped_list(fields)
        },
    ));
    Ok(json_object_without_empty_values(pairs))
}

pub(super) fn build_mattermost_request(
    mattermost: &Mattermost,
    context: &MessageContext<'_>,
) -> Result<Request, String> {
    let render_field = |key: &str| {
        context
            .renderer
            .render_text(mattermost.texts.get(key))
            .map(Value::from)
            .map_err(|error| format!("{key}: {error}"))
    };

    let (attachments, message) = match mattermost.attachments.as_slice() {
        [] => (
            vec![render_mattermost_attachment(
                &mattermost.default_attachment,
                context,
            )?],
            String::new(),
        ),
        // With explicit attachments, `text` is the message shown above them.
        configured => {
            let attachments = configured
                .iter()
                .map(|config| render_mattermost_attachment(config, context))
                .collect::<Result<_, _>>()?;
            (
                attachments,
                context
                    .renderer
                    .render_text(mattermost.default_attachment.texts.get("text"))?,
            )
        }
    };

    let mut priority = Value::Nil;
    if let Some((template, ack, persistent)) = &mattermost.priority {
        let level = context.renderer.render_text(template)?.to_lowercase();
        let level = if matches!(level.as_str(), "urgent" | "important") {
            level
        } else {
            "standard".into()
        };
        // Turn off acknowledgements and persistent notifications at the priorities for which
        // Mattermost would reject them.
        priority = json_object_without_empty_values([
            ("requested_ack", Value::Bool(*ack && level != "standard")),
            (
                "persistent_notifications",
                Value::Bool(*persistent && level == "urgent"),
            ),
            ("priority", level.into()),
        ]);
    }

    let card = context.renderer.render_text(&mattermost.card)?;
    let body = json_object_without_empty_values([
        ("text", truncate_chars(&message, MAX_TEXT_CHARS).into()),
        ("channel", render_field("channel")?),
        ("username", render_field("username")?),
        ("icon_url", render_field("icon_url")?),
        ("icon_emoji", render_field("icon_emoji")?),
        ("type", render_field("type")?),
        ("attachments", Value::new_untyped_list(attachments)),
        (
            "props",
            if card.is_empty() {
                Value::Nil
            } else {
                json_object_without_empty_values([("card", card.into())])
            },
        ),
        ("priority", priority),
    ]);

    let url = mattermost
        .url
        .load()
        .map_err(|error| format!("webhook_url_file: {error}"))?;
    context.json_post_request(url, &body)
}
