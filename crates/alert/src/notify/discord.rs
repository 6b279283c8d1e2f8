//! Builds Discord notifications: a message with one embed.

use golang::Value;

use super::{
    MessageContext, Request, RetryDecision, ServiceResponse, classify_delivery_by_http_status,
    json_object_without_empty_values, truncate_chars,
};
use crate::config::Discord;

const RED: i64 = 0x99_2d22;
const GREEN: i64 = 0x2e_cc71;

pub(super) fn build_discord_request(
    discord: &Discord,
    context: &MessageContext<'_>,
) -> Result<Request, String> {
    let render_field = |key: &str, limit: usize| {
        let text = context
            .renderer
            .render_text(discord.texts.get(key))
            .map_err(|error| format!("{key}: {error}"))?;
        Ok::<String, String>(truncate_chars(&text, limit))
    };

    let embed = json_object_without_empty_values([
        ("title", render_field("title", 256)?.into()),
        ("description", render_field("message", 4096)?.into()),
        (
            "color",
            Value::Int(if context.data.notification_status() == "firing" {
                RED
            } else {
                GREEN
            }),
        ),
    ]);
    let body = json_object_without_empty_values([
        ("content", render_field("content", 2000)?.into()),
        ("embeds", Value::new_untyped_list(vec![embed])),
        ("username", truncate_chars(&discord.username, 80).into()),
        ("avatar_url", discord.avatar_url.as_str().into()),
    ]);

    let url = discord
        .url
        .load()
        .map_err(|error| format!("read webhook_url_file: {error}"))?;
    context.json_post_request(url, &body)
}

/// Classifies a Discord response. With status 429, the body has the retry delay in fractional
/// seconds.
pub(super) fn classify_discord_response(response: &ServiceResponse) -> RetryDecision {
    let decision = classify_delivery_by_http_status(response, &response.body_text());
    if response.status != 429 {
        return decision;
    }
    let json = response.body_json();
    let retry_after = json
        .as_map_entries()
        .and_then(|entries| entries.get("retry_after"))
        .map(golang::humanize::template_value_to_float);
    match (decision, retry_after) {
        (RetryDecision::Retry(_, error), Some(Ok(seconds))) if seconds >= 0.0 => {
            // The cast to `i64` saturates, so a huge `retry_after` cannot overflow.
            RetryDecision::Retry(Some((seconds * 1000.0).ceil() as i64), error)
        }
        (decision, _) => decision,
    }
}
