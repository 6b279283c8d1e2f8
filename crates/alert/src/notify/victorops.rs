//! VictorOps: sends events whose entity ID is the hash of the group key.

use golang::Value;

use super::{
    MessageContext, Request, RetryDecision, ServiceResponse, classify_delivery_by_http_status,
    truncate_chars,
};
use crate::config::VictorOps;

pub(super) fn build_victorops_request(
    victorops: &VictorOps,
    context: &MessageContext<'_>,
) -> Result<Request, String> {
    let render = |text: &str| {
        context
            .renderer
            .render_text(text)
            .map_err(|error| format!("templating error: {error}"))
    };
    let render_field = |key: &str| render(victorops.texts.get(key));
    let message_type = match (
        context.data.notification_status(),
        render_field("message_type")?,
    ) {
        ("resolved", _) => "RECOVERY".to_owned(),
        (_, message_type) if matches!(message_type.as_str(), "INFO" | "WARNING" | "CRITICAL") => {
            message_type
        }
        _ => "CRITICAL".to_owned(),
    };

    let mut event = vec![
        ("message_type".to_owned(), message_type),
        ("entity_id".to_owned(), context.group_key_hash.to_owned()),
        (
            "entity_display_name".to_owned(),
            render_field("entity_display_name")?,
        ),
        (
            "state_message".to_owned(),
            truncate_chars(&render_field("state_message")?, 20_480),
        ),
        (
            "monitoring_tool".to_owned(),
            render_field("monitoring_tool")?,
        ),
    ];
    for (name, value) in &victorops.custom_fields {
        event.push((name.clone(), render(value)?));
    }

    let body = Value::new_untyped_map(
        event
            .into_iter()
            .map(|(name, value)| (name, value.into()))
            .collect(),
    );
    let key = victorops
        .key
        .load()
        .map_err(|error| format!("failed to read API key from file: {error}"))?;
    context.json_post_request(
        format!(
            "{}/{key}/{}",
            victorops.url.trim_end_matches('/'),
            render_field("routing_key")?
        ),
        &body,
    )
}

/// Classifies a VictorOps response, whose `result` is `success` or `failure`.
pub(super) fn classify_victorops_response(response: &ServiceResponse) -> RetryDecision {
    let json = response.body_json();
    let result = json
        .as_map_entries()
        .and_then(|it| it.get("result")?.as_text());
    match classify_delivery_by_http_status(response, &response.body_text()) {
        RetryDecision::Done if result == Some("failure") => RetryDecision::Failed(format!(
            "error response from VictorOps: {}",
            response.error_details()
        )),
        decision => decision,
    }
}
