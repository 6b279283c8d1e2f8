//! Parts of an Alertmanager configuration: the contents of an `AlertmanagerConfig`, restricted to the alerts
//! of its namespace.

use serde_json::{Map, Value, json};

use crate::Object;
use crate::convert::{Converter, is_unset};

/// Lists of `{key, value}` that are maps in files.
const PAIRS: [&str; 3] = ["custom_fields", "details", "headers"];
/// Keys of integrations that are called something else in files.
const OTHER_NAMES: [(&str, &str); 3] =
    [("pager_duty_image_configs", "images"), ("pager_duty_link_configs", "links"), ("url_secret", "url")];
/// Keys of integrations whose values can come from a secret, which often ends with a newline.
const URLS: [&str; 3] = ["api_url", "url", "webhook_url"];
/// The fields of a route and of a matcher.
const ROUTE: [&str; 10] = [
    "activeTimeIntervals",
    "continue",
    "groupBy",
    "groupInterval",
    "groupWait",
    "matchers",
    "muteTimeIntervals",
    "receiver",
    "repeatInterval",
    "routes",
];
const MATCHER: [&str; 4] = ["matchType", "name", "regex", "value"];

/// All that `object` adds.
pub(crate) fn parts(object: &Object, with: &Converter<'_>) -> Result<Value, String> {
    let spec = &object.spec;
    let list = |key: &str| spec[key].as_array().into_iter().flatten();
    let namespace = format!("namespace={}", quoted(&object.namespace));
    let inhibit_rules = list("inhibitRules").map(|rule| {
        let side = |key: &str| {
            matchers(&rule[key]).map(|own| [own, vec![namespace.clone()]].concat())
        };
        let equal = rule["equal"].as_array().cloned().unwrap_or_default();
        Ok(json!({ "source_matchers": side("sourceMatch")?, "target_matchers": side("targetMatch")?, "equal": equal }))
    });
    let mut parts = json!({ "inhibit_rules": inhibit_rules.collect::<Result<Vec<_>, String>>()? });
    // Without a route, its receivers are never notified.
    if !spec["route"].is_object() {
        return Ok(parts);
    }
    let mut top = route(&spec["route"], object)?;
    let mut all = matchers(&spec["route"]["matchers"])?;
    all.push(namespace);
    top["matchers"] = json!(all);
    // Routes of other objects may match the same alerts.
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

/// `from` with its fields spelled as in `known`. The API server does not validate child routes; the operator decodes them
/// ignoring case and rejects unknown fields. Skipping a mistyped `matchers` would make a route match every alert.
fn fields(from: &Value, known: &[&str], what: &str) -> Result<Value, String> {
    let field = |(key, value): (&String, &Value)| {
        let name = known.iter().find(|name| name.eq_ignore_ascii_case(key));
        Ok((*name.ok_or_else(|| format!("unknown field {key:?} in a {what}"))?, value.clone()))
    };
    from.as_object().into_iter().flatten().map(field).collect()
}

fn route(from: &Value, object: &Object) -> Result<Value, String> {
    let from = &fields(from, &ROUTE, "route")?;
    let mut route = Map::new();
    for (key, name) in [
        ("groupBy", "group_by"),
        ("groupWait", "group_wait"),
        ("groupInterval", "group_interval"),
        ("repeatInterval", "repeat_interval"),
        ("continue", "continue"),
    ] {
        // Alertmanager rejects an interval of zero; the operator inherits the parent's instead.
        let is_zero = |text: &str| text.starts_with('0') && !text.contains(|c| ('1'..='9').contains(&c));
        let is_inherited = key.ends_with("Interval") && from[key].as_str().is_some_and(is_zero);
        if !is_unset(&from[key]) && !is_inherited {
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
    route.insert("matchers".into(), matchers(&from["matchers"])?.into());
    let routes = from["routes"].as_array().into_iter().flatten().map(|inner| self::route(inner, object));
    route.insert("routes".into(), routes.collect::<Result<_, _>>()?);
    Ok(Value::Object(route))
}

fn matchers(list: &Value) -> Result<Vec<String>, String> {
    let written = |matcher: &Value| {
        let matcher = fields(matcher, &MATCHER, "matcher")?;
        let text = |key: &str| matcher[key].as_str().unwrap_or_default();
        let sign = match text("matchType") {
            "" if matcher["regex"] == json!(true) => "=~",
            "" => "=",
            sign => sign,
        };
        Ok(format!("{}{sign}{}", text("name"), quoted(text("value"))))
    };
    list.as_array().into_iter().flatten().map(written).collect()
}

fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('\n', "\\n").replace('"', "\\\""))
}

fn receiver(from: &Value, object: &Object, with: &Converter<'_>) -> Result<Value, String> {
    let mut receiver = Map::new();
    receiver.insert("name".into(), own_name(&from["name"], object));
    for (key, originals) in from.as_object().into_iter().flatten().filter(|(key, _)| *key != "name") {
        let Some((key, mut integrations)) = with.entry(key, originals)? else { continue };
        for (at, integration) in integrations.as_array_mut().into_iter().flatten().enumerate() {
            let Some(integration) = integration.as_object_mut() else { continue };
            rename(integration, &key);
            adjust(integration, &originals[at], &key);
        }
        receiver.insert(key, integrations);
    }
    Ok(Value::Object(receiver))
}

/// Gives the fields of an integration the names and forms that they have in `alertmanager.yml`.
fn rename(map: &mut Map<String, Value>, kind: &str) {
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
            let text = |pair: &Value, key: &str| pair[key].as_str().unwrap_or_default().to_owned();
            let pairs = pairs.iter().map(|pair| (text(pair, "key"), text(pair, "value").into())).collect();
            map.insert(key.into(), Value::Object(pairs));
        }
    }
    for link in map.get_mut("links").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(text) = link.as_object_mut().and_then(|link| link.remove("alt")) {
            link["text"] = text;
        }
    }
}

/// Applies the operator's rules that go beyond renaming; `original` is the integration as the object has it.
fn adjust(map: &mut Map<String, Value>, original: &Value, kind: &str) {
    for key in URLS {
        if let Some(Value::String(url)) = map.get_mut(key) {
            *url = url.trim().to_owned();
        }
    }
    // A secret takes precedence over a file.
    for key in ["bot_token", "token", "user_key"] {
        if map.contains_key(key) {
            map.remove(&format!("{key}_file"));
        }
    }
    if kind == "email_configs" {
        // An empty `html` disables that part.
        for key in ["html", "text"].into_iter().filter(|key| original[key] == "") {
            map.insert(key.into(), "".into());
        }
        if original["threading"].is_object() {
            map.entry("threading").or_insert_with(|| json!({}))["enabled"] = true.into();
        }
    }
    let original = &original["httpConfig"];
    if !original.is_object() {
        return;
    }
    // Even an empty one replaces the global `http_config`.
    let Value::Object(http) = map.entry("http_config").or_insert_with(|| json!({})) else { return };
    if !is_unset(&original["proxyURL"]) {
        http.insert("proxy_url".into(), original["proxyURL"].clone());
    }
    if http.get("authorization").is_some_and(|authorization| authorization["credentials"].is_null()) {
        http.remove("authorization");
    }
}

fn interval(from: &Value, object: &Object, with: &Converter<'_>) -> Result<Value, String> {
    let mut intervals = with.value(from.get("timeIntervals").unwrap_or(&json!([])))?;
    for interval in intervals.as_array_mut().into_iter().flatten() {
        for days in interval.get_mut("days_of_month").and_then(Value::as_array_mut).into_iter().flatten() {
            let start = days["start"].as_i64().unwrap_or(1);
            *days = format!("{start}:{}", days["end"].as_i64().unwrap_or(start)).into();
        }
    }
    Ok(json!({ "name": own_name(&from["name"], object), "time_intervals": intervals }))
}
