//! Builds Rocket.Chat notifications: a message with one attachment.

use golang::Value;
use http_client::Secret;

use super::{
    MessageContext, Request, RetryDecision, ServiceResponse, classify_delivery_by_http_status,
    json_object_without_empty_values, truncate_chars,
};
use crate::config::RocketChat;

pub(super) fn build_rocketchat_request(
    rocketchat: &RocketChat,
    context: &MessageContext<'_>,
) -> Result<Request, String> {
    let render = |text: &str| context.renderer.render_text(text);
    let render_field = |key: &str| {
        render(rocketchat.texts.get(key))
            .map(Value::from)
            .map_err(|error| format!("{key}: {error}"))
    };

    let mut fields = Vec::new();
    for field in &rocketchat.fields {
        let pairs = [
            ("title", render(field.texts.get("title"))?.into()),
            ("value", render(field.texts.get("value"))?.into()),
            ("short", Value::Bool(field.short)),
        ];
        fields.push(json_object_without_empty_values(pairs));
    }

    let mut actions = Vec::new();
    for action in &rocketchat.actions {
        let mut pairs = vec![("type", "button".into())];
        for key in ["text", "url", "msg"] {
            pairs.push((key, render(action.0.get(key))?.into()));
        }
        actions.push(json_object_without_empty_values(pairs));
    }

    let list_or_nil = |items: Vec<Value>| {
        if items.is_empty() {
            Value::Nil
        } else {
            Value::new_untyped_list(items)
        }
    };
    let title = render(rocketchat.texts.get("title")).map_err(|error| format!("title: {error}"))?;
    let attachment = json_object_without_empty_values([
        ("title", truncate_chars(&title, 1024).into()),
        ("title_link", render_field("title_link")?),
        ("text", render_field("text")?),
        ("image_url", render_field("image_url")?),
        ("thumb_url", render_field("thumb_url")?),
        ("color", render_field("color")?),
        ("fields", list_or_nil(fields)),
        ("actions", list_or_nil(actions)),
    ]);

    let body = json_object_without_empty_values([
        ("channel", render_field("channel")?),
        ("text", render_field("message_text")?),
        ("emoji", render_field("emoji")?),
        ("avatar", render_field("icon_url")?),
        ("attachments", Value::new_untyped_list(vec![attachment])),
    ]);

    let url = format!(
        "{}/api/v1/chat.postMessage",
        rocketchat.url.trim_end_matches('/')
    );
    let mut request = context.json_post_request(url, &body)?;
    for (name, source) in [
        ("x-auth-token", &rocketchat.token),
        ("x-user-id", &rocketchat.user),
    ] {
        let value = source
            .load()
            .map_err(|error| format!("could not read {error}"))?;
        request.headers.push((name, Secret::new(value)));
    }
    Ok(request)
}

/// Classifies a Rocket.Chat response. Rocket.Chat may return status 200 even if it rejects the
/// message.
pub(super) fn classify_rocketchat_response(response: &ServiceResponse) -> RetryDecision {
    let json = response.body_json();
    let field = |name: &str| json.as_map_entries().and_then(|entries| entries.get(name));
    match (
        classify_delivery_by_http_status(response, &response.body_text()),
        field("success"),
    ) {
        (RetryDecision::Done, Some(Value::Bool(true))) => RetryDecision::Done,
        (RetryDecision::Done, Some(Value::Bool(false))) => {
            let error = field("error").and_then(Value::as_text).unwrap_or_default();
            RetryDecision::Failed(format!("error response from Rocketchat: {error}"))
        }
        (RetryDecision::Done, _) => response.classify_as_unconfirmed_delivery(),
        (other, _) => other,
    }
}
