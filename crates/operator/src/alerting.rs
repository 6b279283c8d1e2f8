//! Converts an `AlertmanagerConfig` object to sections of an Alertmanager configuration. By default,
//! they apply only to the alerts of the object's namespace.

use serde_json::{Map, Value, json};

use crate::convert::{Converter, is_null_or_empty_json};
use crate::{ConversionSettings, MatcherStrategy, Object};

/// The keys whose values are lists of `{key, value}` in `AlertmanagerConfig` objects, but maps in
/// `alertmanager.yml`.
const KEY_VALUE_LIST_KEYS: [&str; 3] = ["custom_fields", "details", "headers"];
/// The keys of integrations that have a different name in `alertmanager.yml`.
const RENAMED_KEYS: [(&str, &str); 3] = [
    ("pager_duty_image_configs", "images"),
    ("pager_duty_link_configs", "links"),
    ("url_secret", "url"),
];
/// The configuration keys of receiver integrations that hold a URL. Their values are trimmed,
/// because they can come from a Kubernetes Secret, which often ends with a newline.
const URL_KEYS: [&str; 3] = ["api_url", "url", "webhook_url"];
/// The fields that a route of an `AlertmanagerConfig` may have.
const ROUTE_FIELDS: [&str; 10] = [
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
const MATCHER_FIELDS: [&str; 4] = ["matchType", "name", "regex", "value"];

/// Returns the sections that the `AlertmanagerConfig` resource `object` adds to the Alertmanager
/// configuration.
pub(crate) fn convert_alertmanager_config(
    object: &Object,
    converter: &Converter<'_>,
    settings: &ConversionSettings,
) -> Result<Value, String> {
    let spec = &object.spec;
    let list = |key: &str| spec[key].as_array().into_iter().flatten();
    let is_global = settings.is_global(object.kind, &object.namespace, &object.name);
    let gets_all_alerts = match &settings.matcher_strategy {
        None | Some(MatcherStrategy::OnNamespace) => is_global,
        Some(MatcherStrategy::OnNamespaceExceptFor(it)) => is_global || *it == object.namespace,
        Some(MatcherStrategy::None) => true,
    };
    let scoped_matchers = |list: &Value| {
        let mut matchers = convert_crd_matchers_to_alertmanager(list)?;
        if !gets_all_alerts {
            matchers.push(format!(
                "namespace={}",
                quote_matcher_value(&object.namespace)
            ));
        }
        Ok::<_, String>(matchers)
    };
    let inhibit_rules = list("inhibitRules").map(|rule| {
        Ok(json!({
            "source_matchers": scoped_matchers(&rule["sourceMatch"])?,
            "target_matchers": scoped_matchers(&rule["targetMatch"])?,
            "equal": rule["equal"].as_array().cloned().unwrap_or_default(),
        }))
    });
    let mut parts = json!({ "inhibit_rules": inhibit_rules.collect::<Result<Vec<_>, String>>()? });

    // Omit the receivers of an `AlertmanagerConfig` without a route, because they would never be
    // notified.
    if !spec["route"].is_object() {
        return match is_global {
            true => Err("the global AlertmanagerConfig needs a route".into()),
            false => Ok(parts),
        };
    }

    let mut top_route = convert_crd_route_to_alertmanager(&spec["route"], object)?;
    top_route["matchers"] = json!(scoped_matchers(&spec["route"]["matchers"])?);
    if is_global {
        parts["root_route"] = top_route;
    } else {
        // The routes of other `AlertmanagerConfig` objects may match the same alerts.
        top_route["continue"] = json!(true);
        parts["route"] = top_route;
    }

    let receivers =
        list("receivers").map(|spec| convert_crd_receiver_to_alertmanager(spec, object, converter));
    parts["receivers"] = receivers.collect::<Result<_, _>>()?;
    let intervals = list("muteTimeIntervals")
        .map(|spec| convert_crd_time_interval_to_alertmanager(spec, object, converter));
    parts["time_intervals"] = intervals.collect::<Result<_, _>>()?;
    Ok(parts)
}

/// Prefixes `name` with the namespace and name of the Kubernetes `object`, so that two objects may
/// use the same name. An empty name becomes null.
fn prefix_with_namespace_and_object_name(name: &Value, object: &Object) -> Value {
    match name.as_str() {
        Some(name) if !name.is_empty() => {
            format!("{}/{}/{name}", object.namespace, object.name).into()
        }
        _ => Value::Null,
    }
}

/// Returns `from` with its fields spelled as in `known`, and fails on any other field. The API
/// server does not validate child routes; the operator decodes them ignoring case and rejects
/// unknown fields. Skipping a mistyped `matchers` would make a route match every alert.
fn normalize_field_case_and_reject_unknown(
    from: &Value,
    known: &[&str],
    type_name: &str,
) -> Result<Value, String> {
    let field = |(key, value): (&String, &Value)| {
        let name = known.iter().find(|name| name.eq_ignore_ascii_case(key));
        Ok((
            *name.ok_or_else(|| format!("unknown field {key:?} in a {type_name}"))?,
            value.clone(),
        ))
    };
    from.as_object().into_iter().flatten().map(field).collect()
}

fn convert_crd_route_to_alertmanager(from: &Value, object: &Object) -> Result<Value, String> {
    let from = &normalize_field_case_and_reject_unknown(from, &ROUTE_FIELDS, "route")?;
    let mut route = Map::new();
    for (key, name) in [
        ("groupBy", "group_by"),
        ("groupWait", "group_wait"),
        ("groupInterval", "group_interval"),
        ("repeatInterval", "repeat_interval"),
        ("continue", "continue"),
    ] {
        // Omit an interval of zero: Alertmanager rejects it, whereas the Prometheus Operator lets
        // the route inherit its parent's interval.
        let is_zero =
            |text: &str| text.starts_with('0') && !text.contains(|c| ('1'..='9').contains(&c));
        let is_inherited = key.ends_with("Interval") && from[key].as_str().is_some_and(is_zero);
        if !is_null_or_empty_json(&from[key]) && !is_inherited {
            route.insert(name.into(), from[key].clone());
        }
    }

    let receiver = prefix_with_namespace_and_object_name(&from["receiver"], object);
    if !receiver.is_null() {
        route.insert("receiver".into(), receiver);
    }
    for (key, name) in [
        ("muteTimeIntervals", "mute_time_intervals"),
        ("activeTimeIntervals", "active_time_intervals"),
    ] {
        if let Some(names) = from[key].as_array() {
            route.insert(
                name.into(),
                names
                    .iter()
                    .map(|name| prefix_with_namespace_and_object_name(name, object))
                    .collect(),
            );
        }
    }

    route.insert(
        "matchers".into(),
        convert_crd_matchers_to_alertmanager(&from["matchers"])?.into(),
    );
    let routes = from["routes"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|child| convert_crd_route_to_alertmanager(child, object));
    route.insert("routes".into(), routes.collect::<Result<_, _>>()?);
    Ok(Value::Object(route))
}

fn convert_crd_matchers_to_alertmanager(list: &Value) -> Result<Vec<String>, String> {
    let format_matcher = |matcher: &Value| {
        let matcher = normalize_field_case_and_reject_unknown(matcher, &MATCHER_FIELDS, "matcher")?;
        let text = |key: &str| matcher[key].as_str().unwrap_or_default();
        let operator = match text("matchType") {
            "" if matcher["regex"] == json!(true) => "=~",
            "" => "=",
            operator => operator,
        };
        Ok(format!(
            "{}{operator}{}",
            text("name"),
            quote_matcher_value(text("value"))
        ))
    };
    list.as_array()
        .into_iter()
        .flatten()
        .map(format_matcher)
        .collect()
}

fn quote_matcher_value(text: &str) -> String {
    format!(
        "\"{}\"",
        text.replace('\\', "\\\\")
            .replace('\n', "\\n")
            .replace('"', "\\\"")
    )
}

fn convert_crd_receiver_to_alertmanager(
    from: &Value,
    object: &Object,
    converter: &Converter<'_>,
) -> Result<Value, String> {
    let mut receiver = Map::new();
    receiver.insert(
        "name".into(),
        prefix_with_namespace_and_object_name(&from["name"], object),
    );
    for (key, originals) in from
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(key, _)| *key != "name")
    {
        let Some((key, mut integrations)) =
            converter.convert_kubernetes_field_to_config(key, originals)?
        else {
            continue;
        };
        for (index, integration) in integrations
            .as_array_mut()
            .into_iter()
            .flatten()
            .enumerate()
        {
            let Some(integration) = integration.as_object_mut() else {
                continue;
            };
            rename_integration_fields(integration, &key);
            apply_prometheus_operator_receiver_conversions(integration, &originals[index], &key);
        }
        receiver.insert(key, integrations);
    }
    Ok(Value::Object(receiver))
}

/// Converts the fields of an integration to the names and forms that they have in
/// `alertmanager.yml`.
fn rename_integration_fields(map: &mut Map<String, Value>, kind: &str) {
    for (from, to) in RENAMED_KEYS {
        if let Some(value) = map.remove(from) {
            map.insert(to.into(), value);
        }
    }
    if kind == "discord_configs"
        && let Some(url) = map.remove("api_url")
    {
        map.insert("webhook_url".into(), url);
    }

    for key in KEY_VALUE_LIST_KEYS {
        if let Some(Value::Array(pairs)) = map.get(key) {
            let text = |pair: &Value, key: &str| pair[key].as_str().unwrap_or_default().to_owned();
            let pairs = pairs
                .iter()
                .map(|pair| (text(pair, "key"), text(pair, "value").into()))
                .collect();
            map.insert(key.into(), Value::Object(pairs));
        }
    }

    for link in map
        .get_mut("links")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
    {
        if let Some(text) = link.as_object_mut().and_then(|link| link.remove("alt")) {
            link["text"] = text;
        }
    }
}

/// Applies the Prometheus Operator's conversions of a receiver integration that go beyond renaming
/// fields. `original` is the integration as it appears in the `AlertmanagerConfig` object.
fn apply_prometheus_operator_receiver_conversions(
    map: &mut Map<String, Value>,
    original: &Value,
    kind: &str,
) {
    for key in URL_KEYS {
        if let Some(Value::String(url)) = map.get_mut(key) {
            *url = url.trim().to_owned();
        }
    }

    // A value from a Kubernetes Secret takes precedence over the corresponding `*_file` setting.
    for key in ["bot_token", "token", "user_key"] {
        if map.contains_key(key) {
            map.remove(&format!("{key}_file"));
        }
    }

    if kind == "email_configs" {
        // Keep an empty `html` or `text` field, because an empty `html` disables the HTML part of
        // the email.
        for key in ["html", "text"]
            .into_iter()
            .filter(|key| original[key] == "")
        {
            map.insert(key.into(), "".into());
        }
        if original["threading"].is_object()
            && let Value::Object(threading) = map.entry("threading").or_insert_with(|| json!({}))
        {
            threading.insert("enabled".into(), true.into());
        }
    }

    let original = &original["httpConfig"];
    if !original.is_object() {
        return;
    }
    // Even an empty `httpConfig` replaces the global `http_config`.
    let Value::Object(http) = map.entry("http_config").or_insert_with(|| json!({})) else {
        return;
    };
    if !is_null_or_empty_json(&original["proxyURL"]) {
        http.insert("proxy_url".into(), original["proxyURL"].clone());
    }
    if http
        .get("authorization")
        .is_some_and(|authorization| authorization["credentials"].is_null())
    {
        http.remove("authorization");
    }
}

fn convert_crd_time_interval_to_alertmanager(
    from: &Value,
    object: &Object,
    converter: &Converter<'_>,
) -> Result<Value, String> {
    let mut intervals = converter
        .convert_kubernetes_value_to_config(from.get("timeIntervals").unwrap_or(&json!([])))?;
    for interval in intervals.as_array_mut().into_iter().flatten() {
        for days in interval
            .get_mut("days_of_month")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            let start = days["start"].as_i64().unwrap_or(1);
            *days = format!("{start}:{}", days["end"].as_i64().unwrap_or(start)).into();
        }
    }
    Ok(
        json!({ "name": prefix_with_namespace_and_object_name(&from["name"], object), "time_intervals": intervals }),
    )
}
