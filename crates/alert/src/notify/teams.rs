//! Microsoft Teams notifications: posts an adaptive card to a workflow's webhook, or a message card
//! to a legacy connector.

use golang::Value;

use super::{
    MessageContext, Request, RetryDecision, ServiceResponse, classify_delivery_by_http_status,
    json_object_without_empty_values, truncate_chars,
};
use crate::config::{LegacyTeams, Teams};

/// The maximum size of a request body in bytes: the limit of Teams, minus a margin for overhead.
const MAX_MESSAGE_BYTES: usize = 27_000;

pub(super) fn build_teams_request(
    teams: &Teams,
    context: &MessageContext<'_>,
) -> Result<Request, String> {
    let render_field = |key: &str| {
        context
            .renderer
            .render_text(teams.texts.get(key))
            .map_err(|error| format!("{key}: {error}"))
    };
    let title = truncate_chars(&render_field("title")?, 1000);
    let mut text = render_field("text")?;
    let color = if context.data.notification_status() == "firing" {
        "Attention"
    } else {
        "Good"
    };
    let url = teams
        .url
        .load()
        .map_err(|error| format!("read webhook_url_file: {error}"))?;

    loop {
        let heading = json_object_without_empty_values([
            ("type", "TextBlock".into()),
            ("text", title.as_str().into()),
            ("weight", "Bolder".into()),
            ("size", "Medium".into()),
            ("wrap", Value::Bool(true)),
            ("style", "heading".into()),
            ("color", color.into()),
        ]);
        let text_block = json_object_without_empty_values([
            ("type", "TextBlock".into()),
            ("text", text.as_str().into()),
            ("wrap", Value::Bool(true)),
        ]);

        let card = json_object_without_empty_values([
            (
                "$schema",
                "http://adaptivecards.io/schemas/adaptive-card.json".into(),
            ),
            ("type", "AdaptiveCard".into()),
            ("version", "1.2".into()),
            ("body", Value::new_untyped_list(vec![heading, text_block])),
            (
                "msteams",
                json_object_without_empty_values([("width", "full".into())]),
            ),
        ]);
        let attachment = json_object_without_empty_values([
            (
                "contentType",
                "application/vnd.microsoft.card.adaptive".into(),
            ),
            ("content", card),
        ]);
        let body = json_object_without_empty_values([
            ("type", "message".into()),
            ("attachments", Value::new_untyped_list(vec![attachment])),
        ]);

        let request = context.json_post_request(url.as_str(), &body)?;
        let excess_bytes = request.body.len().saturating_sub(MAX_MESSAGE_BYTES);
        if excess_bytes == 0 || text.is_empty() {
            return Ok(request);
        }
        // JSON escaping makes a character up to six bytes long, so the text may have to be
        // truncated several times. Every iteration shortens it, so the loop ends.
        let kept_chars = text
            .chars()
            .count()
            .saturating_sub(excess_bytes.div_ceil(6).max(1) + 1);
        text = if kept_chars < 2 {
            String::new()
        } else {
            truncate_chars(&text, kept_chars)
        };
    }
}

/// Builds the request for a legacy connector's message card, truncating the text until the card
/// fits.
pub(super) fn build_legacy_teams_request(
    teams: &LegacyTeams,
    context: &MessageContext<'_>,
) -> Result<Request, String> {
    let render_field = |key: &str, limit: usize| {
        let text = context
            .renderer
            .render_text(teams.texts.get(key))
            .map_err(|error| format!("{key}: {error}"))?;
        Ok::<String, String>(truncate_chars(&text, limit))
    };
    let color = if context.data.notification_status() == "firing" {
        "8C1A1A"
    } else {
        "2DC72D"
    };
    let url = teams
        .url
        .load()
        .map_err(|error| format!("read webhook_url_file: {error}"))?;

    let mut max_text_chars = MAX_MESSAGE_BYTES;
    loop {
        let card = json_object_without_empty_values([
            ("@context", "http://schema.org/extensions".into()),
            ("@type", "MessageCard".into()),
            ("type", "MessageCard".into()),
            ("title", render_field("title", 1000)?.into()),
            ("summary", render_field("summary", 1000)?.into()),
            ("text", render_field("text", max_text_chars)?.into()),
            ("themeColor", color.into()),
        ]);

        let request = context.json_post_request(url.as_str(), &card)?;
        if request.body.len() <= MAX_MESSAGE_BYTES || max_text_chars < 100 {
            return Ok(request);
        }
        max_text_chars /= 2;
    }
}

/// Classifies a Teams response. A connector, which takes both kinds of card, responds with 200 even
/// if Teams has rejected the message, and names the real status in the body.
pub(super) fn classify_teams_response(response: &ServiceResponse) -> RetryDecision {
    let text = response.body_text();
    let real_status = text
        .split_once("Microsoft Teams endpoint returned HTTP error ")
        .and_then(|(_, rest)| rest.get(..3)?.parse().ok());
    let response = ServiceResponse {
        status: real_status.unwrap_or(response.status),
        ..response.clone()
    };
    match classify_delivery_by_http_status(&response, &text) {
        RetryDecision::Done if text.starts_with("Webhook message delivery failed") => {
            RetryDecision::Retry(None, text)
        }
        decision => decision,
    }
}
