//! Parts of an Alertmanager configuration: the contents of an `AlertmanagerConfig`, restricted to the alerts
//! of its namespace.

use serde_json::{Map, Value, json};

use crate::Object;
use crate::convert::Converter;

/// Lists of `{key, value}` that are maps in files.
const PAIRS: [&str; 3] = ["custom_fields", "details", "headers"];
/// Keys of integrations that are called something else in files.
const OTHER_NAMES: [(&str, &str); 4] = [
    ("pager_duty_image_configs", "images"),
    ("pager_duty_link_configs", "links"),
    ("url_secret", "url"),
    ("use_awshttp_client", "use_aws_http_client"),
];

/// All that `object` adds.
pub(crate) fn parts(object: &Object, with: &Converter<'_>) -> Result<Value, String> {
    let spec = &object.spec;
    let list = |key: &str| spec[key].as_array().into_iter().flatten();
    let namespace = format!("namespace={}", quoted(&object.namespace));
    let inhibit_rules = list("inhibitRules").map(|rule| {
        let side = |key: &str| {
            let mut all = matchers(&rule[key]);
            all.push(namespace.clone());
            all
        };
        json!({ "source_matchers": side("sourceMatch"), "target_matchers": side("targetMatch"), "equal": rule["equal"] })
    });
    let mut parts = json!({ "inhibit_rules": inhibit_rules.collect::<Vec<_>>() });
    // Without a route nobody is told by its receivers.
    if !spec["route"].is_object() {
        return Ok(parts);
    }
    let mut top = route(&spec["route"], object);
    let mut all = matchers(&spec["route"]["matchers"]);
    all.push(namespace);
    top["matchers"] = json!(all);
    // What others say of the same alerts counts too.
    top["continue"] = json!(true);
    parts["route"] = top;
    let receivers = list("receivers").map(|one| receiver(one, object, with));
    parts["receivers"] = receivers.collect::<Result<_, _>>()?;
    let intervals = list("muteTimeIntervals").map(|one| interval(one, object, with));
    parts["time_intervals"] = intervals.collect::<Result<_, _>>()?;
    Ok(parts)
}

/// Names are those of the object, so that two objects may use the same.
fn own_name(name: &Value, object: &Object) -> Value {
    match name.as_str() {
        Some(name) if !name.is_empty() => format!("{}/{}/{name}", object.namespace, object.name).into(),
        _ => Value::Null,
    }
}

fn route(from: &Value, object: &Object) -> Value {
    let mut route = Map::new();
    for (key, name) in [
        ("groupBy", "group_by"),
        ("groupWait", "group_wait"),
        ("groupInterval", "group_interval"),
        ("repeatInterval", "repeat_interval"),
        ("continue", "continue"),
    ] {
        if !from[key].is_null() && from[key] != json!("") {
            route.insert(name.into(), from[key].clone());
        }
    }
    let receiver = own_name(&from["receiver"], object);
    if !receiver.is_null() {
        route.insert("receiver".into(), receiver);
    }
    for (key, name) in
        [("muteTimeIntervals", "mute_time_intervals"), ("activeTimeIntervals", "active_time_intervals")]
    {
        if let Some(names) = from[key].as_array() {
            route.insert(name.into(), names.iter().map(|name| own_name(name, object)).collect());
        }
    }
    route.insert("matchers".into(), matchers(&from["matchers"]).into());
    let routes = from["routes"].as_array().into_iter().flatten().map(|inner| self::route(inner, object));
    route.insert("routes".into(), routes.collect());
    Value::Object(route)
}

fn matchers(list: &Value) -> Vec<String> {
    let written = |matcher: &Value| {
        let text = |key: &str| matcher[key].as_str().unwrap_or_default();
        let sign = match text("matchType") {
            "" if matcher["regex"] == json!(true) => "=~",
            "" => "=",
            sign => sign,
        };
        format!("{}{sign}{}", text("name"), quoted(text("value")))
    };
    list.as_array().into_iter().flatten().map(written).collect()
}

fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('\n', "\\n").replace('"', "\\\""))
}

fn receiver(from: &Value, object: &Object, with: &Converter<'_>) -> Result<Value, String> {
    let mut receiver = Map::new();
    receiver.insert("name".into(), own_name(&from["name"], object));
    for (key, integrations) in from.as_object().into_iter().flatten().filter(|(key, _)| *key != "name") {
        let Some((key, mut integrations)) = with.entry(key, integrations)? else { continue };
        for integration in integrations.as_array_mut().into_iter().flatten() {
            rename(integration, &key);
        }
        receiver.insert(key, integrations);
    }
    Ok(Value::Object(receiver))
}

/// Gives what an integration says the names and forms that files have.
fn rename(integration: &mut Value, kind: &str) {
    let Some(map) = integration.as_object_mut() else { return };
    for (from, to) in OTHER_NAMES {
        if let Some(value) = map.remove(from) {
            map.insert(to.into(), value);
        }
    }
    if kind == "discord_configs"
        && let Some(url) = map.remove("api_url")
    {
        map.insert("webhook_url".into(), url);
    }
    for key in PAIRS {
        if let Some(Value::Array(pairs)) = map.get(key) {
            let pairs = pairs
                .iter()
                .map(|pair| (pair["key"].as_str().unwrap_or_default().to_owned(), pair["value"].clone()));
            let pairs = pairs.collect();
            map.insert(key.into(), Value::Object(pairs));
        }
    }
    for link in map.get_mut("links").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(text) = link.as_object_mut().and_then(|link| link.remove("alt")) {
            link["text"] = text;
        }
    }
}

fn interval(from: &Value, object: &Object, with: &Converter<'_>) -> Result<Value, String> {
    let mut intervals = with.value(&from["timeIntervals"])?;
    for interval in intervals.as_array_mut().into_iter().flatten() {
        for days in interval.get_mut("days_of_month").and_then(Value::as_array_mut).into_iter().flatten() {
            let start = days["start"].as_i64().unwrap_or(1);
            *days = format!("{start}:{}", days["end"].as_i64().unwrap_or(start)).into();
        }
    }
    Ok(json!({ "name": own_name(&from["name"], object), "time_intervals": intervals }))
}
