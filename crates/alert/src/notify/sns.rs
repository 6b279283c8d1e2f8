//! Amazon SNS: a form, signed with AWS Signature Version 4.

use http_client::Sigv4;

use super::{MessageContext, Request, RetryDecision, ServiceResponse, by_status, form, truncated};
use crate::config::Sns;

/// Bytes of a message, and of an SMS.
const MAX_MESSAGE: usize = 256 << 10;
const MAX_SMS: usize = 1600;

/// A request that is signed when it is sent: a signature holds for a quarter of an hour.
#[derive(Clone, Debug, PartialEq)]
pub struct SnsRequest {
    request: Option<Request>,
    by: Sigv4,
}

pub(super) fn build(sns: &Sns, ask: &MessageContext<'_>) -> Result<SnsRequest, String> {
    let text = |key: &str| {
        ask.texts.text(sns.texts.get(key)).map_err(|error| format!("execute '{key}' template: {error}"))
    };
    let Some(secret_key) =
        sns.secret_key.clone().filter(|_| !sns.access_key.is_empty() && !sns.region.is_empty())
    else {
        return Err("sigv4 requires region, access_key and secret_key: no notification was sent".into());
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
    let url = match text("api_url")? {
        url if url.is_empty() => format!("https://sns.{}.amazonaws.com/", sns.region),
        url => url,
    };
    let request = Request { content_type: form::MEDIA, body: form::encode(&pairs), ..ask.request(url) };
    let (region, access_key) = (sns.region.clone(), sns.access_key.clone());
    let by = Sigv4 { region, service: "sns".into(), access_key, secret_key };
    Ok(SnsRequest { request: Some(request), by })
}

impl SnsRequest {
    pub(super) fn next(&mut self, now_ms: i64) -> Option<Request> {
        let mut request = self.request.take()?;
        let url = request.url.expose();
        let headers = self.by.post_headers(url, form::MEDIA, request.body.as_bytes(), now_ms);
        request.headers.extend(headers);
        Some(request)
    }
}

/// Errors come as XML; the message stands in one element.
pub(super) fn judge(reply: &ServiceResponse) -> RetryDecision {
    let text = String::from_utf8_lossy(&reply.body).into_owned();
    let message = text.split_once("<Message>").and_then(|(_, rest)| rest.split_once("</Message>"));
    by_status(reply, message.map_or("", |(message, _)| message))
}
