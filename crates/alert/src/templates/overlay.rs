//! Overrides template data with the values of a webhook payload, because amtool renders templates
//! with such a payload unchanged.

use golang::{Time, Value};
use serde_json::Value as Json;

const RFC3339: &str = "2006-01-02T15:04:05Z07:00";

/// Returns the template data `derived`, with each value replaced by the corresponding value of
/// `payload` if their types match.
pub(super) fn override_template_data_with_webhook_payload(
    derived: &Value,
    payload: &Json,
) -> Value {
    match (derived, payload) {
        (Value::Text(_), Json::String(text)) => Value::new_text(text),
        (Value::Time(time), Json::String(text)) => {
            Value::Time(Time::parse(RFC3339, text).unwrap_or_else(|_| time.clone()))
        }
        (Value::Map(map), Json::Object(pairs)) => Value::new_string_map(
            map.kind,
            pairs
                .iter()
                .map(|(name, value)| (name.as_str(), value.as_str().unwrap_or_default())),
        ),
        (Value::List(list), Json::Array(items)) => Value::new_list(
            list.kind,
            list.items
                .iter()
                .zip(items)
                .map(|(item, payload_item)| {
                    override_template_data_with_webhook_payload(item, payload_item)
                })
                .collect(),
        ),
        (Value::Struct(record), Json::Object(_)) => {
            let fields = record.fields.iter().map(|field| {
                (
                    field.name,
                    field.json,
                    override_template_data_with_webhook_payload(&field.value, &payload[field.json]),
                )
            });
            Value::new_struct(record.kind, fields.collect())
        }
        _ => derived.clone(),
    }
}
