//! Replaces template data by the values in a webhook payload, which amtool uses as they are.

use golang::{Time, Value};
use serde_json::Value as Json;

const RFC3339: &str = "2006-01-02T15:04:05Z07:00";

/// `derived`, with every part that `given` has in the same shape taken from there.
pub(super) fn overlay(derived: &Value, given: &Json) -> Value {
    match (derived, given) {
        (Value::Text(_), Json::String(text)) => Value::text(text),
        (Value::Time(time), Json::String(text)) => {
            Value::Time(Time::parse(RFC3339, text).unwrap_or_else(|_| time.clone()))
        }
        (Value::Map(map), Json::Object(pairs)) => Value::texts(
            map.kind,
            pairs.iter().map(|(name, value)| (name.as_str(), value.as_str().unwrap_or_default())),
        ),
        (Value::List(list), Json::Array(items)) => Value::list(
            list.kind,
            list.items.iter().zip(items).map(|(item, given)| overlay(item, given)).collect(),
        ),
        (Value::Struct(record), Json::Object(_)) => {
            let fields = record
                .fields
                .iter()
                .map(|field| (field.name, field.json, overlay(&field.value, &given[field.json])));
            Value::record(record.kind, fields.collect())
        }
        _ => derived.clone(),
    }
}
