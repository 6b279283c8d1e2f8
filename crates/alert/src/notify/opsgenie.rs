//! Opsgenie: alerts by an alias, which is the group's key.

use std::collections::BTreeMap;

use golang::Value;
use http_client::Secret;

use super::{MessageContext, Request, object, truncated};
use crate::config::Opsgenie;

/// Characters of all details together.
const MAX_DETAILS: usize = 8000;

pub(super) fn build(opsgenie: &Opsgenie, ask: &MessageContext<'_>) -> Result<Vec<Request>, String> {
    let render = |text: &str| ask.texts.text(text).map_err(|error| format!("templating error: {error}"));
    let text = |key: &str, limit: usize| render(opsgenie.texts.get(key)).map(|text| truncated(&text, limit));
    let by_alias = |part: &str| format!("{}v2/alerts/{}/{part}?identifierType=alias", opsgenie.url, ask.key);
    let source = text("source", 100)?;
    let mut requests = Vec::new();
    if ask.told.status() == "resolved" {
        requests.push(ask.post(by_alias("close"), &object([("source", source.into())]))?);
    } else {
        let (message, description) = (text("message", 130)?, text("description", 15_000)?);
        let priority = text("priority", 10)?;
        let priority = if ["P1", "P2", "P3", "P4", "P5"].contains(&priority.as_str()) {
            priority
        } else {
            String::new()
        };
        let body = object([
            ("alias", ask.key.into()),
            ("message", message.as_str().into()),
            ("description", description.as_str().into()),
            ("details", details(opsgenie, ask, &render)?),
            ("source", source.into()),
            ("responders", responders(opsgenie, &render)?),
            ("tags", list(&render(opsgenie.texts.get("tags"))?, 20, 50)),
            ("note", text("note", 25_000)?.into()),
            ("priority", priority.into()),
            ("entity", text("entity", 512)?.into()),
            ("actions", list(&render(opsgenie.texts.get("actions"))?, 10, 50)),
        ]);
        requests.push(ask.post(format!("{}v2/alerts", opsgenie.url), &body)?);
        if opsgenie.update {
            for (part, value) in [("message", message), ("description", description)] {
                let request = ask.post(by_alias(part), &object([(part, value.into())]))?;
                requests.push(Request { method: "PUT", ..request });
            }
        }
    }
    let key = render(&opsgenie.key.load().map_err(|error| format!("read key_file error: {error}"))?)?;
    for request in &mut requests {
        request.headers.push(("authorization", Secret::new(format!("GenieKey {}", key.trim()))));
    }
    Ok(requests)
}

/// The labels in common and the configured details; the longest are cut when they are too many.
fn details(
    opsgenie: &Opsgenie,
    ask: &MessageContext<'_>,
    render: &dyn Fn(&str) -> Result<String, String>,
) -> Result<Value, String> {
    let common = ask.texts.data.field("CommonLabels").and_then(Value::entries).cloned().unwrap_or_default();
    let text = |(name, value): (String, Value)| (name, value.as_text().unwrap_or_default().to_owned());
    let mut all: BTreeMap<String, String> = common.into_iter().map(text).collect();
    for (name, value) in &opsgenie.details {
        all.insert(name.clone(), render(value)?);
    }
    let size: usize = all.iter().map(|(name, value)| name.chars().count() + value.chars().count()).sum();
    if size > MAX_DETAILS {
        let each = (MAX_DETAILS / all.len()).max(2) / 2;
        all =
            all.into_iter().map(|(name, value)| (truncated(&name, each), truncated(&value, each))).collect();
    }
    Ok(Value::any_map(all.into_iter().map(|(name, value)| (name, value.into())).collect()))
}

fn responders(opsgenie: &Opsgenie, render: &dyn Fn(&str) -> Result<String, String>) -> Result<Value, String> {
    let mut all = Vec::new();
    for responder in &opsgenie.responders {
        let text = |key: &str| render(responder.get(key));
        let (id, name, username) = (text("id")?, text("name")?, text("username")?);
        let kind = text("type")?.to_lowercase();
        // They may depend on labels that an alert does not have.
        if id.is_empty() && name.is_empty() && username.is_empty() {
            continue;
        }
        if kind == "teams" {
            let teams = name.split(',').filter(|team| !team.is_empty());
            all.extend(teams.map(|team| object([("name", team.into()), ("type", "team".into())])));
        } else {
            let pairs = [
                ("id", id.into()),
                ("name", name.into()),
                ("username", username.into()),
                ("type", kind.into()),
            ];
            all.push(object(pairs));
        }
    }
    Ok(if all.is_empty() { Value::Nil } else { Value::any_list(all) })
}

/// A text with commas as a list of at most `count` words of at most `len` characters.
fn list(text: &str, count: usize, len: usize) -> Value {
    let words = text.trim().split(',').filter(|word| !word.is_empty()).take(count);
    let words: Vec<Value> = words.map(|word| truncated(word, len).into()).collect();
    if words.is_empty() { Value::Nil } else { Value::any_list(words) }
}
