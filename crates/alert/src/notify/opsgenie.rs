//! Opsgenie: creates, updates and closes one alert per group, whose alias is the hash of the group
//! key.

use std::collections::BTreeMap;

use golang::Value;
use http_client::Secret;

use super::{MessageContext, Request, json_object_without_empty_values, truncate_chars};
use crate::config::Opsgenie;

/// The maximum total length of an Opsgenie alert's details, in characters.
const MAX_DETAILS_CHARS: usize = 8000;

pub(super) fn build_opsgenie_requests(
    opsgenie: &Opsgenie,
    context: &MessageContext<'_>,
) -> Result<Vec<Request>, String> {
    let render = |text: &str| {
        context
            .renderer
            .render_text(text)
            .map_err(|error| format!("templating error: {error}"))
    };
    let render_field = |key: &str, limit: usize| {
        render(opsgenie.texts.get(key)).map(|text| truncate_chars(&text, limit))
    };
    let alias_url = |part: &str| {
        format!(
            "{}v2/alerts/{}/{part}?identifierType=alias",
            opsgenie.url, context.group_key_hash
        )
    };
    let source = render_field("source", 100)?;

    let mut requests = Vec::new();
    if context.data.notification_status() == "resolved" {
        requests.push(context.json_post_request(
            alias_url("close"),
            &json_object_without_empty_values([("source", source.into())]),
        )?);
    } else {
        let message = match render_field("message", 130)? {
            // Opsgenie rejects an alert without a message.
            message if message.trim().is_empty() => truncate_chars(context.group_key, 130),
            message => message,
        };
        let description = render_field("description", 15_000)?;
        let priority = render_field("priority", 10)?;
        let priority = if ["P1", "P2", "P3", "P4", "P5"].contains(&priority.as_str()) {
            priority
        } else {
            String::new()
        };

        let body = json_object_without_empty_values([
            ("alias", context.group_key_hash.into()),
            ("message", message.as_str().into()),
            ("description", description.as_str().into()),
            (
                "details",
                render_opsgenie_alert_details(opsgenie, context, &render)?,
            ),
            ("source", source.into()),
            ("responders", render_responders(opsgenie, &render)?),
            (
                "tags",
                split_comma_separated(&render(opsgenie.texts.get("tags"))?, 20, 50),
            ),
            ("note", render_field("note", 25_000)?.into()),
            ("priority", priority.into()),
            ("entity", render_field("entity", 512)?.into()),
            (
                "actions",
                split_comma_separated(&render(opsgenie.texts.get("actions"))?, 10, 50),
            ),
        ]);
        requests.push(context.json_post_request(format!("{}v2/alerts", opsgenie.url), &body)?);

        if opsgenie.update_alerts {
            for (part, value) in [("message", message), ("description", description)] {
                let request = context.json_post_request(
                    alias_url(part),
                    &json_object_without_empty_values([(part, value.into())]),
                )?;
                requests.push(Request {
                    method: "PUT",
                    ..request
                });
            }
        }
    }

    let api_key = render(
        &opsgenie
            .key
            .load()
            .map_err(|error| format!("read key_file error: {error}"))?,
    )?;
    for request in &mut requests {
        request.headers.push((
            "authorization",
            Secret::new(format!("GenieKey {}", api_key.trim())),
        ));
    }
    Ok(requests)
}

/// Renders the details of an Opsgenie alert: the common labels and the configured details. If their
/// total length exceeds the limit, long names and values are truncated.
fn render_opsgenie_alert_details(
    opsgenie: &Opsgenie,
    context: &MessageContext<'_>,
    render: &dyn Fn(&str) -> Result<String, String>,
) -> Result<Value, String> {
    let common = context
        .renderer
        .data
        .get_struct_field("CommonLabels")
        .and_then(Value::as_map_entries)
        .cloned()
        .unwrap_or_default();
    let to_string_pair =
        |(name, value): (String, Value)| (name, value.as_text().unwrap_or_default().to_owned());
    let mut details: BTreeMap<String, String> = common.into_iter().map(to_string_pair).collect();
    for (name, value) in &opsgenie.details {
        details.insert(name.clone(), render(value)?);
    }

    let size: usize = details
        .iter()
        .map(|(name, value)| name.chars().count() + value.chars().count())
        .sum();
    if size > MAX_DETAILS_CHARS {
        let max_chars = (MAX_DETAILS_CHARS / details.len()).max(2) / 2;
        details = details
            .into_iter()
            .map(|(name, value)| {
                (
                    truncate_chars(&name, max_chars),
                    truncate_chars(&value, max_chars),
                )
            })
            .collect();
    }

    Ok(Value::new_untyped_map(
        details
            .into_iter()
            .map(|(name, value)| (name, value.into()))
            .collect(),
    ))
}

fn render_responders(
    opsgenie: &Opsgenie,
    render: &dyn Fn(&str) -> Result<String, String>,
) -> Result<Value, String> {
    let mut responders = Vec::new();
    for responder in &opsgenie.responders {
        let text = |key: &str| render(responder.get(key));
        let id = text("id")?;
        let name = text("name")?;
        let username = text("username")?;
        let kind = text("type")?.to_lowercase();
        // Skip a responder that renders as empty, which happens if its templates depend on labels
        // that the alerts lack.
        if id.is_empty() && name.is_empty() && username.is_empty() {
            continue;
        }

        if kind == "teams" {
            let teams = name.split(',').filter(|team| !team.is_empty());
            responders.extend(teams.map(|team| {
                json_object_without_empty_values([("name", team.into()), ("type", "team".into())])
            }));
        } else {
            let pairs = [
                ("id", id.into()),
                ("name", name.into()),
                ("username", username.into()),
                ("type", kind.into()),
            ];
            responders.push(json_object_without_empty_values(pairs));
        }
    }
    Ok(if responders.is_empty() {
        Value::Nil
    } else {
        Value::new_untyped_list(responders)
    })
}

/// Splits comma-separated `text` into a list of at most `max_items` items of at most `max_chars`
/// characters each.
fn split_comma_separated(text: &str, max_items: usize, max_chars: usize) -> Value {
    let words = text
        .trim()
        .split(',')
        .filter(|word| !word.is_empty())
        .take(max_items);
    let words: Vec<Value> = words
        .map(|word| truncate_chars(word, max_chars).into())
        .collect();
    if words.is_empty() {
        Value::Nil
    } else {
        Value::new_untyped_list(words)
    }
}
