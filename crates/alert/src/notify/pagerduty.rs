//! PagerDuty: events of the API v2, or of v1 for a service key. The key of the group makes them one incident, however often an
//! event is sent.

use std::collections::BTreeMap;

use golang::Value;

use super::{MessageContext, Request, RetryDecision, ServiceResponse, by_status, object, truncated};
use crate::config::{PagerDuty, TemplateFields};

/// Characters of a summary, and of a description of API v1.
const MAX_SUMMARY: usize = 1024;
/// Bytes of an event.
const MAX_EVENT: usize = 512_000;
/// Where events of API v1 go.
const V1_URL: &str = "https://events.pagerduty.com/generic/2010-04-15/create_event.json";
/// The severities that there are.
const SEVERITIES: [&str; 4] = ["critical", "error", "warning", "info"];

pub(super) fn build(pagerduty: &PagerDuty, ask: &MessageContext<'_>) -> Result<Request, String> {
    let text = |key: &str| {
        ask.texts
            .text(pagerduty.texts.get(key))
            .map_err(|error| format!("failed to template PagerDuty message: {key}: {error}"))
    };
    let mut details = BTreeMap::new();
    for (name, value) in &pagerduty.details {
        let value =
            ask.texts.deep(&value.0).map_err(|error| format!("failed to render details: {name}: {error}"))?;
        details.insert(name.clone(), value);
    }
    let file = if pagerduty.is_v1 { "service_key_file" } else { "routing_key_file" };
    let key = ask.texts.text(&pagerduty.key.load().map_err(|error| format!("{file}: {error}"))?)?;
    if key.is_empty() {
        return Err(format!(
            "{} cannot be empty",
            if pagerduty.is_v1 { "service key" } else { "routing key" }
        ));
    }
    let action = if ask.told.status() == "resolved" { "resolve" } else { "trigger" };
    let summary = match truncated(&text("description")?, MAX_SUMMARY) {
        // PagerDuty takes no event without.
        summary if summary.trim().is_empty() => ask.group_key.chars().take(MAX_SUMMARY).collect(),
        summary => summary,
    };
    let event = |details: Value| -> Result<Value, String> {
        if pagerduty.is_v1 {
            let client = |key: &str| if action == "trigger" { text(key) } else { Ok(String::new()) };
            return Ok(object([
                ("service_key", key.as_str().into()),
                ("event_type", action.into()),
                ("incident_key", ask.key.into()),
                ("description", summary.as_str().into()),
                ("client", client("client")?.into()),
                ("client_url", client("client_url")?.into()),
                ("details", details),
            ]));
        }
        let severity = match text("severity")?.to_lowercase() {
            known if SEVERITIES.contains(&known.as_str()) => known,
            // An unknown one would have the event refused: better a wrong colour than no call.
            _ => "error".to_owned(),
        };
        let source = text("source")?;
        let payload = object([
            ("summary", summary.as_str().into()),
            ("source", if source.is_empty() { "isobar" } else { &source }.into()),
            ("severity", severity.into()),
            ("class", text("class")?.into()),
            ("component", text("component")?.into()),
            ("group", text("group")?.into()),
            ("custom_details", details),
        ]);
        Ok(object([
            ("routing_key", key.as_str().into()),
            ("event_action", action.into()),
            ("dedup_key", ask.key.into()),
            ("client", text("client")?.into()),
            ("client_url", text("client_url")?.into()),
            ("payload", payload),
            ("images", media(ask, &pagerduty.images, "src", &["src", "alt", "href"])?),
            ("links", media(ask, &pagerduty.links, "href", &["href", "text"])?),
        ]))
    };
    let url = if pagerduty.is_v1 { V1_URL } else { &pagerduty.url };
    let request = ask.post(url, &event(Value::any_map(details))?)?;
    if request.body.len() <= MAX_EVENT {
        return Ok(request);
    }
    let size = request.body.len();
    let note = format!("omitted: the event is {size} bytes with details, the PagerDuty limit is {MAX_EVENT}");
    ask.post(url, &event(object([("error", note.into())]))?)
}

/// Images or links; those without `needed` are left out.
fn media(
    ask: &MessageContext<'_>,
    all: &[TemplateFields],
    needed: &str,
    keys: &[&'static str],
) -> Result<Value, String> {
    let mut items = Vec::new();
    for texts in all {
        let mut pairs = Vec::new();
        for key in keys {
            pairs.push((*key, Value::from(ask.texts.text(texts.get(key))?)));
        }
        if pairs.iter().any(|(key, value)| *key == needed && value.as_text() != Some("")) {
            items.push(object(pairs));
        }
    }
    Ok(if items.is_empty() { Value::Nil } else { Value::any_list(items) })
}

/// An invalid event is explained in the body; v1 says 403 when there are too many.
pub(super) fn judge(pagerduty: &PagerDuty, reply: &ServiceResponse) -> RetryDecision {
    let mut details = String::new();
    if reply.status == 400 {
        let json = reply.json();
        let field = |name: &str| json.entries().and_then(|entries| entries.get(name));
        let errors = field("errors").and_then(Value::items).unwrap_or_default();
        let errors: Vec<&str> = errors.iter().filter_map(Value::as_text).collect();
        details = format!(
            "{}: {}",
            field("message").and_then(Value::as_text).unwrap_or_default(),
            errors.join(",")
        );
    }
    if pagerduty.is_v1 && reply.status == 403 {
        return RetryDecision::Again(None, "unexpected status code 403: too many events".into());
    }
    by_status(reply, &details)
}
