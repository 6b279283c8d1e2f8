//! PagerDuty: sends Events API v2 events, or v1 events for a service key. The hashed group key
//! deduplicates all events of a group into one incident.

use std::collections::BTreeMap;

use golang::Value;

use super::{
    MessageContext, Request, RetryDecision, ServiceResponse, classify_delivery_by_http_status,
    json_object_without_empty_values, truncate_chars,
};
use crate::config::{PagerDuty, TemplateFields};

/// The maximum length of a PagerDuty event's summary (its description in API v1), in characters.
const MAX_SUMMARY_CHARS: usize = 1024;
/// The maximum size of a PagerDuty event in bytes.
const MAX_EVENT_BYTES: usize = 512_000;
/// The endpoint of PagerDuty's Events API v1.
const V1_URL: &str = "https://events.pagerduty.com/generic/2010-04-15/create_event.json";
/// The severities that PagerDuty accepts.
const SEVERITIES: [&str; 4] = ["critical", "error", "warning", "info"];

pub(super) fn build_pagerduty_event_request(
    pagerduty: &PagerDuty,
    context: &MessageContext<'_>,
) -> Result<Request, String> {
    let render_field = |key: &str| {
        context
            .renderer
            .render_text(pagerduty.texts.get(key))
            .map_err(|error| format!("failed to template PagerDuty message: {key}: {error}"))
    };

    let mut details = BTreeMap::new();
    for (name, value) in &pagerduty.details {
        let value = context
            .renderer
            .render_nested_templates(&value.0)
            .map_err(|error| format!("failed to render details: {name}: {error}"))?;
        details.insert(name.clone(), value);
    }

    let file_setting = if pagerduty.is_v1 {
        "service_key_file"
    } else {
        "routing_key_file"
    };
    let key = context.renderer.render_text(
        &pagerduty
            .key
            .load()
            .map_err(|error| format!("{file_setting}: {error}"))?,
    )?;
    if key.is_empty() {
        return Err(format!(
            "{} cannot be empty",
            if pagerduty.is_v1 {
                "service key"
            } else {
                "routing key"
            }
        ));
    }

    let action = if context.data.notification_status() == "resolved" {
        "resolve"
    } else {
        "trigger"
    };
    let summary = match truncate_chars(&render_field("description")?, MAX_SUMMARY_CHARS) {
        // PagerDuty rejects an event without a summary.
        summary if summary.trim().is_empty() => {
            context.group_key.chars().take(MAX_SUMMARY_CHARS).collect()
        }
        summary => summary,
    };

    let build_event = |details: Value| -> Result<Value, String> {
        if pagerduty.is_v1 {
            let client = |key: &str| {
                if action == "trigger" {
                    render_field(key)
                } else {
                    Ok(String::new())
                }
            };
            return Ok(json_object_without_empty_values([
                ("service_key", key.as_str().into()),
                ("event_type", action.into()),
                ("incident_key", context.group_key_hash.into()),
                ("description", summary.as_str().into()),
                ("client", client("client")?.into()),
                ("client_url", client("client_url")?.into()),
                ("details", details),
            ]));
        }

        let severity = match render_field("severity")?.to_lowercase() {
            valid if SEVERITIES.contains(&valid.as_str()) => valid,
            // PagerDuty would reject an unknown severity, and a wrong severity is better than no
            // page.
            _ => "error".to_owned(),
        };
        let source = render_field("source")?;
        let payload = json_object_without_empty_values([
            ("summary", summary.as_str().into()),
            (
                "source",
                if source.is_empty() { "isobar" } else { &source }.into(),
            ),
            ("severity", severity.into()),
            ("class", render_field("class")?.into()),
            ("component", render_field("component")?.into()),
            ("group", render_field("group")?.into()),
            ("custom_details", details),
        ]);

        Ok(json_object_without_empty_values([
            ("routing_key", key.as_str().into()),
            ("event_action", action.into()),
            ("dedup_key", context.group_key_hash.into()),
            ("client", render_field("client")?.into()),
            ("client_url", render_field("client_url")?.into()),
            ("payload", payload),
            (
                "images",
                render_pagerduty_images_or_links(
                    context,
                    &pagerduty.images,
                    "src",
                    &["src", "alt", "href"],
                )?,
            ),
            (
                "links",
                render_pagerduty_images_or_links(
                    context,
                    &pagerduty.links,
                    "href",
                    &["href", "text"],
                )?,
            ),
        ]))
    };

    let url = if pagerduty.is_v1 {
        V1_URL
    } else {
        &pagerduty.url
    };
    let request = context.json_post_request(url, &build_event(Value::new_untyped_map(details))?)?;
    if request.body.len() <= MAX_EVENT_BYTES {
        return Ok(request);
    }

    let size = request.body.len();
    let note = format!(
        "omitted: the event is {size} bytes with details, the PagerDuty limit is {MAX_EVENT_BYTES}"
    );
    context.json_post_request(
        url,
        &build_event(json_object_without_empty_values([("error", note.into())]))?,
    )
}

/// Renders a list of images or links, omitting those whose `required_key` is empty.
fn render_pagerduty_images_or_links(
    context: &MessageContext<'_>,
    configs: &[TemplateFields],
    required_key: &str,
    keys: &[&'static str],
) -> Result<Value, String> {
    let mut items = Vec::new();
    for templates in configs {
        let mut pairs = Vec::new();
        for key in keys {
            pairs.push((
                *key,
                Value::from(context.renderer.render_text(templates.get(key))?),
            ));
        }
        if pairs
            .iter()
            .any(|(key, value)| *key == required_key && value.as_text() != Some(""))
        {
            items.push(json_object_without_empty_values(pairs));
        }
    }
    Ok(if items.is_empty() {
        Value::Nil
    } else {
        Value::new_untyped_list(items)
    })
}

/// Classifies a PagerDuty response. The body of a 400 explains why the event is invalid, and API v1
/// signals rate limiting with 403.
pub(super) fn classify_pagerduty_response_for_retry(
    pagerduty: &PagerDuty,
    response: &ServiceResponse,
) -> RetryDecision {
    let mut details = String::new();
    if response.status == 400 {
        let json = response.body_json();
        let field = |name: &str| json.as_map_entries().and_then(|entries| entries.get(name));
        let errors = field("errors")
            .and_then(Value::as_list_items)
            .unwrap_or_default();
        let errors: Vec<&str> = errors.iter().filter_map(Value::as_text).collect();
        details = format!(
            "{}: {}",
            field("message")
                .and_then(Value::as_text)
                .unwrap_or_default(),
            errors.join(",")
        );
    }

    if pagerduty.is_v1 && response.status == 403 {
        return RetryDecision::Retry(None, "unexpected status code 403: too many events".into());
    }
    classify_delivery_by_http_status(response, &details)
}
