//! Amazon SNS. The transport signs the request, and sends it to the regional endpoint if it has no URL.

use super::{MessageContext, Request, RetryDecision, ServiceResponse, by_status, form, truncated};
use crate::config::Sns;

/// Bytes of a message, and of an SMS.
const MAX_MESSAGE: usize = 256 << 10;
const MAX_SMS: usize = 1600;

pub(super) fn build(sns: &Sns, ask: &MessageContext<'_>) -> Result<Request, String> {
    let text = |key: &str| {
        ask.texts.text(sns.texts.get(key)).map_err(|error| format!("execute '{key}' template: {error}"))
    };
    let (topic, phone) = (text("topic_arn")?, text("phone_number")?);
    let whole = text("message")?;
    // Alertmanager cuts at the same byte, even within a character.
    let limit = if phone.is_empty() { MAX_MESSAGE } else { MAX_SMS };
    let message = whole[..whole.floor_char_boundary(limit)].to_owned();
    let mut pairs: Vec<(String, String)> = [
        ("Action", "Publish".to_owned()),
        ("Version", "2010-03-31".to_owned()),
        ("TopicArn", topic.clone()),
        ("PhoneNumber", phone),
        ("TargetArn", text("target_arn")?),
        // One line of at most 100 characters.
        ("Subject", truncated(&text("subject")?.split_whitespace().collect::<Vec<_>>().join(" "), 100)),
        ("Message", message.clone()),
    ]
    .map(|(name, value)| (name.to_owned(), value))
    .into();
    if topic.ends_with(".fifo") {
        pairs.push(("MessageGroupId".into(), ask.key.to_owned()));
        pairs.push(("MessageDeduplicationId".into(), ask.idempotency_key.to_owned()));
    }
    let mut attributes = Vec::new();
    for (name, value) in &sns.attributes {
        attributes.push((ask.texts.text(name)?, ask.texts.text(value)?));
    }
    if message != whole {
        attributes.push(("truncated".into(), "true".into()));
    }
    for (at, (name, value)) in (1..).zip(attributes) {
        let entry = format!("MessageAttributes.entry.{at}");
        pairs.push((format!("{entry}.Name"), name));
        pairs.push((format!("{entry}.Value.DataType"), "String".into()));
        pairs.push((format!("{entry}.Value.StringValue"), value));
    }
    Ok(Request { content_type: form::MEDIA, body: form::encode(&pairs), ..ask.request(text("api_url")?) })
}

/// Errors come as XML; the message stands in one element.
pub(super) fn judge(reply: &ServiceResponse) -> RetryDecision {
    let text = String::from_utf8_lossy(&reply.body).into_owned();
    let message = text.split_once("<Message>").and_then(|(_, rest)| rest.split_once("</Message>"));
    by_status(reply, message.map_or("", |(message, _)| message))
}
