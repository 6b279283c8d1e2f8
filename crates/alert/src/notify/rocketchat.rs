//! Rocket.Chat: a message with one attachment.

use golang::Value;
use http_client::Secret;

use super::{MessageContext, Request, RetryDecision, ServiceResponse, by_status, object, truncated};
use crate::config::RocketChat;

pub(super) fn build(rocketchat: &RocketChat, ask: &MessageContext<'_>) -> Result<Request, String> {
    let render = |text: &str| ask.texts.text(text);
    let text = |key: &str| {
        render(rocketchat.texts.get(key)).map(Value::from).map_err(|error| format!("{key}: {error}"))
    };
    let mut fields = Vec::new();
    for field in &rocketchat.fields {
        let pairs = [
            ("title", render(field.texts.get("title"))?.into()),
            ("value", render(field.texts.get("value"))?.into()),
            ("short", Value::Bool(field.short)),
        ];
        fields.push(object(pairs));
    }
    let mut actions = Vec::new();
    for action in &rocketchat.actions {
        let mut pairs = vec![("type", "button".into())];
        for key in ["text", "url", "msg"] {
            pairs.push((key, render(action.0.get(key))?.into()));
        }
        actions.push(object(pairs));
    }
    let list = |items: Vec<Value>| if items.is_empty() { Value::Nil } else { Value::any_list(items) };
    let title = render(rocketchat.texts.get("title")).map_err(|error| format!("title: {error}"))?;
    let attachment = object([
        ("title", truncated(&title, 1024).into()),
        ("title_link", text("title_link")?),
        ("text", text("text")?),
        ("image_url", text("image_url")?),
        ("thumb_url", text("thumb_url")?),
        ("color", text("color")?),
        ("fields", list(fields)),
        ("actions", list(actions)),
    ]);
    let body = object([
        ("channel", text("channel")?),
        ("text", text("message_text")?),
        ("emoji", text("emoji")?),
        ("avatar", text("icon_url")?),
        ("attachments", Value::any_list(vec![attachment])),
    ]);
    let url = format!("{}/api/v1/chat.postMessage", rocketchat.url.trim_end_matches('/'));
    let mut request = ask.post(url, &body)?;
    for (name, source) in [("x-auth-token", &rocketchat.token), ("x-user-id", &rocketchat.user)] {
        let value = source.load().map_err(|error| format!("could not read {error}"))?;
        request.headers.push((name, Secret::new(value)));
    }
    Ok(request)
}

/// It also answers 200 to what it did not take.
pub(super) fn judge(reply: &ServiceResponse) -> RetryDecision {
    let json = reply.json();
    let field = |name: &str| json.entries().and_then(|entries| entries.get(name));
    match (by_status(reply, &reply.text()), field("success")) {
        (RetryDecision::Done, Some(Value::Bool(true))) => RetryDecision::Done,
        (RetryDecision::Done, Some(Value::Bool(false))) => {
            let error = field("error").and_then(Value::as_text).unwrap_or_default();
            RetryDecision::Failed(format!("error response from Rocketchat: {error}"))
        }
        (RetryDecision::Done, _) => reply.unconfirmed(),
        (other, _) => other,
    }
}
