//! The notification data for templates and webhooks: upstream's types with their methods.

use std::collections::BTreeMap;

use golang::{Kind, Param, STRINGS, Time, Value};
use model::Labels;

use crate::alert::Alert;

/// `map[string]string` with methods.
pub(crate) static KV: Kind = Kind {
    name: "template.KV",
    underlying: "map[string]string",
    methods: &[
        ("SortedPairs", &[], |kv, _| Ok(pairs(kv))),
        ("Names", &[], |kv, _| Ok(part(&pairs(kv), "Name"))),
        ("Values", &[], |kv, _| Ok(part(&pairs(kv), "Value"))),
        ("Remove", &[Param::Of(&STRINGS)], |kv, args| {
            let mut entries = kv.entries().cloned().unwrap_or_default();
            for name in args[0].items().unwrap_or_default() {
                entries.remove(name.as_text().unwrap_or_default());
            }
            Ok(Value::map(&KV, entries))
        }),
        ("String", &[], |kv, _| Ok(show_pairs(&pairs(kv)).into())),
    ],
    show: Some(|kv| show_pairs(&pairs(kv))),
    has_texts: true,
};

static PAIR: Kind = Kind::plain("template.Pair", false);

static PAIRS: Kind = Kind {
    name: "template.Pairs",
    underlying: "[]template.Pair",
    methods: &[
        ("Names", &[], |pairs, _| Ok(part(pairs, "Name"))),
        ("Values", &[], |pairs, _| Ok(part(pairs, "Value"))),
        ("String", &[], |pairs, _| Ok(show_pairs(pairs).into())),
    ],
    show: Some(show_pairs),
    has_texts: false,
};

static TEXTS: Kind = Kind {
    name: "template.Strings",
    underlying: "[]string",
    methods: &[("Join", &[Param::Text], |texts, args| {
        let texts: Vec<&str> = texts.items().unwrap_or_default().iter().filter_map(Value::as_text).collect();
        Ok(texts.join(args[0].as_text().unwrap_or_default()).into())
    })],
    show: None,
    has_texts: true,
};

static ALERT: Kind = Kind::plain("template.Alert", false);
static SOME_ALERTS: Kind = Kind::plain("[]template.Alert", false);

static ALERTS: Kind = Kind {
    name: "template.Alerts",
    underlying: "[]template.Alert",
    methods: &[
        ("Firing", &[], |alerts, _| Ok(with_status(alerts, "firing"))),
        ("Resolved", &[], |alerts, _| Ok(with_status(alerts, "resolved"))),
    ],
    show: None,
    has_texts: false,
};

static DATA: Kind = Kind::plain("*template.Data", false);

/// The pairs by name, `alertname` first.
fn pairs(kv: &Value) -> Value {
    let mut entries: Vec<(&String, &Value)> = kv.entries().into_iter().flatten().collect();
    entries.sort_by_key(|(name, _)| (*name != "alertname", *name));
    let pair = |(name, value): (&String, &Value)| {
        Value::record(&PAIR, vec![("Name", "Name", name.as_str().into()), ("Value", "Value", value.clone())])
    };
    Value::list(&PAIRS, entries.into_iter().map(pair).collect())
}

fn part(pairs: &Value, name: &str) -> Value {
    let items = pairs.items().unwrap_or_default();
    Value::list(&TEXTS, items.iter().filter_map(|pair| pair.field(name).cloned()).collect())
}

fn show_pairs(pairs: &Value) -> String {
    let text =
        |pair: &Value, name: &str| pair.field(name).and_then(Value::as_text).unwrap_or_default().to_owned();
    let items = pairs.items().unwrap_or_default().iter();
    items.map(|pair| format!("{}={}", text(pair, "Name"), text(pair, "Value"))).collect::<Vec<_>>().join(", ")
}

fn with_status(alerts: &Value, status: &str) -> Value {
    let is = |alert: &&Value| alert.field("Status").and_then(Value::as_text) == Some(status);
    Value::list(&SOME_ALERTS, alerts.items().unwrap_or_default().iter().filter(is).cloned().collect())
}

/// What a notification is about.
#[derive(Clone, Debug)]
pub struct TemplateData<'a> {
    /// The receiver's name.
    pub receiver: &'a str,
    /// What the group's alerts have in common by the route.
    pub group_labels: &'a Labels,
    /// The route's labels, rendered.
    pub route_labels: &'a BTreeMap<String, String>,
    /// Why somebody is told now.
    pub reason: &'a str,
    /// The server's URL as seen from outside.
    pub external_url: &'a str,
    /// The alerts.
    pub alerts: &'a [Alert],
    /// What counts as now, ms.
    pub now: i64,
    /// Since when it is news, ms.
    pub since: i64,
    /// By what the service knows the message before, or empty.
    pub message: &'a str,
}

impl TemplateData<'_> {
    /// Whether an alert still fires: `firing`, else `resolved`.
    pub fn status(&self) -> &'static str {
        if self.alerts.iter().any(|alert| !alert.is_resolved(self.now)) { "firing" } else { "resolved" }
    }

    /// What `.` is in templates. `more` are fields that only webhooks have.
    pub fn value(&self, more: Vec<(&'static str, &'static str, Value)>) -> Value {
        let kv = |labels: &Labels| Value::texts(&KV, labels);
        let alert = |alert: &Alert| {
            let resolved = alert.is_resolved(self.now);
            let ends = if resolved { Time::from_ms(alert.ends_at) } else { Time::ZERO };
            let fields = vec![
                ("Status", "status", if resolved { "resolved" } else { "firing" }.into()),
                ("Labels", "labels", kv(&alert.labels)),
                ("Annotations", "annotations", kv(&alert.annotations)),
                ("StartsAt", "startsAt", Value::Time(Time::from_ms(alert.starts_at))),
                ("EndsAt", "endsAt", Value::Time(ends)),
                ("GeneratorURL", "generatorURL", alert.generator_url.as_str().into()),
                ("Fingerprint", "fingerprint", format!("{:016x}", alert.fingerprint()).into()),
            ];
            Value::record(&ALERT, fields)
        };
        let common = |of: fn(&Alert) -> &Labels| -> Value {
            let Some((first, others)) = self.alerts.split_first() else {
                return Value::map(&KV, BTreeMap::new());
            };
            let shared = |(name, value): &(&str, &str)| {
                others.iter().all(|alert| of(alert).get(name).unwrap_or("") == *value)
            };
            Value::texts(&KV, of(first).iter().filter(shared))
        };
        let route_labels = self.route_labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let mut fields = vec![
            ("Receiver", "receiver", quote_meta(self.receiver).into()),
            ("Status", "status", self.status().into()),
            ("Alerts", "alerts", Value::list(&ALERTS, self.alerts.iter().map(alert).collect())),
            ("NotificationReason", "notification_reason", self.reason.into()),
            ("GroupLabels", "groupLabels", kv(self.group_labels)),
            ("CommonLabels", "commonLabels", common(|alert| &alert.labels)),
            ("CommonAnnotations", "commonAnnotations", common(|alert| &alert.annotations)),
            ("RouteLabels", "routeLabels", Value::texts(&KV, route_labels)),
            ("ExternalURL", "externalURL", self.external_url.into()),
        ];
        fields.extend(more);
        Value::record(&DATA, fields)
    }
}

/// `regexp.QuoteMeta`: the receiver stands so in links that filter.
fn quote_meta(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if r"\.+*?()|[]{}^$".contains(c) {
            out.push('\\');
        }
        out.push(c);
    }
    out
}
