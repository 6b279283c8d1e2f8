//! Builds Amazon SNS notifications. The transport signs the request, and sends it to the regional
//! endpoint if it has no URL.

use super::{
    MessageContext, Request, RetryDecision, ServiceResponse, classify_delivery_by_http_status,
    form, truncate_chars,
};
use crate::config::Sns;

/// The maximum size of an SNS message in bytes. An SMS is limited to `MAX_SMS_BYTES` instead.
const MAX_MESSAGE_BYTES: usize = 256 << 10;
const MAX_SMS_BYTES: usize = 1600;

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
    let full_message = render_field("message")?;
    // The byte limits are Alertmanager's, but Alertmanager may cut within a character, while Isobar
    // cuts at a character boundary.
    let limit = if phone.is_empty() {
        MAX_MESSAGE_BYTES
    } else {
        MAX_SMS_BYTES
    };
    let message = full_message[..full_message.floor_char_boundary(limit)].to_owned();

    let mut pairs: Vec<(String, String)> = [
        ("Action", "Publish".to_owned()),
        ("Version", "2010-03-31".to_owned()),
        ("TopicArn", topic.clone()),
        ("PhoneNumber", phone),
        ("TargetArn", render_field("target_arn")?),
        // The subject must be one line of at most 100 characters.
        (
            "Subject",
            truncate_chars(
                &render_field("subject")?
                    .split_whitespace()
                    .collect::<Vec<_>>()
                    .join(" "),
                100,
            ),
        ),
        ("Message", message.clone()),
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

    let mut attributes = Vec::new();
    for (name, value) in &sns.attributes {
        attributes.push((
            context.renderer.render_text(name)?,
            context.renderer.render_text(value)?,
        ));
    }
    if message != full_message {
        attributes.push(("truncated".into(), "true".into()));
    }
    for (number, (name, value)) in (1..).zip(attributes) {
        let entry = format!("MessageAttributes.entry.{number}");
        pairs.push((format!("{entry}.Name"), name));
        pairs.push((format!("{entry}.Value.DataType"), "String".into()));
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
    classify_delivery_by_http_status(response, message.map_or("", |(message, _)| message))
}
