//! Builds Amazon SNS notifications. The transport signs the request, and sends it to the regional
//! endpoint if it has no URL.

use std::collections::BTreeMap;

use super::{
    MessageContext, Request, RetryDecision, ServiceResponse, classify_delivery_by_http_status,
    form, truncate_chars,
};
use crate::config::Sns;

/// The maximum size of an SNS message in bytes, including the names, types and values of its
/// attributes. The text of an SMS is also limited to `MAX_SMS_BYTES`.
const MAX_MESSAGE_BYTES: usize = 256 << 10;
const MAX_SMS_BYTES: usize = 1600;
/// The type of all attributes.
const DATA_TYPE: &str = "String";

pub(super) fn build_sns_request(
    sns: &Sns,
    context: &MessageContext<'_>,
) -> Result<Request, String> {
    let render_field = |key: &str| {
        context
            .renderer
            .render_text(sns.texts.get(key))
            .map_err(|error| format!("execute '{key}' template: {error}"))
    };
    let topic = render_field("topic_arn")?;
    let phone = render_field("phone_number")?;
    let mut message = render_field("message")?;
    if message.is_empty() {
        // SNS rejects an empty message.
        message = "(no details)".into();
    }

    let mut attributes = BTreeMap::new();
    for (name, value) in &sns.attributes {
        let render = |text| context.renderer.render_text(text);
        attributes.insert(render(name)?, render(value)?);
    }
    // SNS also rejects an empty attribute, which a template yields for a missing label.
    attributes.retain(|name, value| !name.is_empty() && !value.is_empty());
    let room_for_message = |attributes: &BTreeMap<String, String>| {
        let sizes =
            (attributes.iter()).map(|(name, value)| name.len() + DATA_TYPE.len() + value.len());
        let room = MAX_MESSAGE_BYTES.saturating_sub(sizes.sum());
        if phone.is_empty() {
            room
        } else {
            room.min(MAX_SMS_BYTES)
        }
    };
    if message.len() > room_for_message(&attributes) {
        attributes.insert("truncated".into(), "true".into());
        message.truncate(message.floor_char_boundary(room_for_message(&attributes)));
    }
    if message.is_empty() {
        return Err(format!(
            "the attributes leave no room for a message in {MAX_MESSAGE_BYTES} bytes"
        ));
    }

    let mut pairs: Vec<(String, String)> = [
        ("Action", "Publish".to_owned()),
        ("Version", "2010-03-31".to_owned()),
        ("TopicArn", topic.clone()),
        ("PhoneNumber", phone),
        ("TargetArn", render_field("target_arn")?),
        // The subject must be one line of fewer than 100 characters.
        (
            "Subject",
            truncate_chars(
                &render_field("subject")?
                    .split_whitespace()
                    .collect::<Vec<_>>()
                    .join(" "),
                99,
            ),
        ),
        ("Message", message),
    ]
    .map(|(name, value)| (name.to_owned(), value))
    .into();
    if topic.ends_with(".fifo") {
        pairs.push(("MessageGroupId".into(), context.group_key_hash.to_owned()));
        pairs.push((
            "MessageDeduplicationId".into(),
            context.idempotency_key.to_owned(),
        ));
    }

    for (number, (name, value)) in (1..).zip(attributes) {
        let entry = format!("MessageAttributes.entry.{number}");
        pairs.push((format!("{entry}.Name"), name));
        pairs.push((format!("{entry}.Value.DataType"), DATA_TYPE.into()));
        pairs.push((format!("{entry}.Value.StringValue"), value));
    }

    Ok(Request {
        content_type: form::CONTENT_TYPE,
        body: form::encode_form_body(&pairs),
        ..context.empty_post_request(render_field("api_url")?)
    })
}

/// Classifies an SNS response. Errors are XML, with their text in the `Message` element.
pub(super) fn classify_sns_response(response: &ServiceResponse) -> RetryDecision {
    let text = String::from_utf8_lossy(&response.body).into_owned();
    let message = text
        .split_once("<Message>")
        .and_then(|(_, rest)| rest.split_once("</Message>"));
    // AWS reports throttling with status 400 too.
    let is_throttled = text.contains("<Code>Throttl") || text.contains("<Code>KMSThrottling");
    match classify_delivery_by_http_status(response, message.map_or("", |(message, _)| message)) {
        RetryDecision::Failed(error) if is_throttled => RetryDecision::Retry(None, error),
        decision => decision,
    }
}
