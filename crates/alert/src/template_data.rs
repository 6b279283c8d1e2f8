//! The notification data for templates and webhooks: Alertmanager's template types with their
//! methods.

use std::collections::BTreeMap;

use golang::{Kind, Param, STRINGS, Time, Value};
use model::Labels;
use model::percent::query_escape;
use model::scope::{REGION_LABEL, has_global_rule_scope_label};

use crate::alert::Alert;

/// The bytes that labels may take in a link. Pushover accepts links of up to 512.
const MAX_LINK_LABEL_BYTES: usize = 360;

/// Alertmanager's `template.KV`: a `map[string]string` with methods.
pub(crate) static KV: Kind = Kind {
    name: "template.KV",
    underlying: "map[string]string",
    methods: &[
        ("SortedPairs", &[], |kv, _| {
            Ok(sort_label_pairs_alertname_first(kv))
        }),
        ("Names", &[], |kv, _| {
            Ok(collect_label_names_or_values(
                &sort_label_pairs_alertname_first(kv),
                "Name",
            ))
        }),
        ("Values", &[], |kv, _| {
            Ok(collect_label_names_or_values(
                &sort_label_pairs_alertname_first(kv),
                "Value",
            ))
        }),
        ("Remove", &[Param::Of(&STRINGS)], |kv, args| {
            let mut entries = kv.as_map_entries().cloned().unwrap_or_default();
            for name in args[0].as_list_items().unwrap_or_default() {
                entries.remove(name.as_text().unwrap_or_default());
            }
            Ok(Value::new_map(&KV, entries))
        }),
        ("String", &[], |kv, _| {
            Ok(format_pairs(&sort_label_pairs_alertname_first(kv)).into())
        }),
    ],
    string_method: Some(|kv| format_pairs(&sort_label_pairs_alertname_first(kv))),
    has_string_elements: true,
};

static PAIR: Kind = Kind::new_type_without_methods("template.Pair", false);

static PAIRS: Kind = Kind {
    name: "template.Pairs",
    underlying: "[]template.Pair",
    methods: &[
        ("Names", &[], |pairs, _| {
            Ok(collect_label_names_or_values(pairs, "Name"))
        }),
        ("Values", &[], |pairs, _| {
            Ok(collect_label_names_or_values(pairs, "Value"))
        }),
        ("String", &[], |pairs, _| Ok(format_pairs(pairs).into())),
    ],
    string_method: Some(format_pairs),
    has_string_elements: false,
};

static TEXTS: Kind = Kind {
    name: "template.Strings",
    underlying: "[]string",
    methods: &[("Join", &[Param::Text], |texts, args| {
        let texts: Vec<&str> = texts
            .as_list_items()
            .unwrap_or_default()
            .iter()
            .filter_map(Value::as_text)
            .collect();
        Ok(texts.join(args[0].as_text().unwrap_or_default()).into())
    })],
    string_method: None,
    has_string_elements: true,
};

static ALERT: Kind = Kind::new_type_without_methods("template.Alert", false);
static ALERT_SLICE: Kind = Kind::new_type_without_methods("[]template.Alert", false);

static ALERTS: Kind = Kind {
    name: "template.Alerts",
    underlying: "[]template.Alert",
    methods: &[
        ("Firing", &[], |alerts, _| {
            Ok(filter_alerts_by_status(alerts, "firing"))
        }),
        ("Resolved", &[], |alerts, _| {
            Ok(filter_alerts_by_status(alerts, "resolved"))
        }),
    ],
    string_method: None,
    has_string_elements: false,
};

static DATA: Kind = Kind::new_type_without_methods("*template.Data", false);

/// Returns the pairs of `kv` sorted by name, with `alertname` first.
fn sort_label_pairs_alertname_first(kv: &Value) -> Value {
    let mut entries: Vec<(&String, &Value)> = kv.as_map_entries().into_iter().flatten().collect();
    entries.sort_by_key(|(name, _)| (*name != "alertname", *name));
    let pair = |(name, value): (&String, &Value)| {
        Value::new_struct(
            &PAIR,
            vec![
                ("Name", "Name", name.as_str().into()),
                ("Value", "Value", value.clone()),
            ],
        )
    };
    Value::new_list(&PAIRS, entries.into_iter().map(pair).collect())
}

fn collect_label_names_or_values(pairs: &Value, name: &str) -> Value {
    let items = pairs.as_list_items().unwrap_or_default();
    Value::new_list(
        &TEXTS,
        items
            .iter()
            .filter_map(|pair| pair.get_struct_field(name).cloned())
            .collect(),
    )
}

fn format_pairs(pairs: &Value) -> String {
    let text = |pair: &Value, name: &str| {
        pair.get_struct_field(name)
            .and_then(Value::as_text)
            .unwrap_or_default()
            .to_owned()
    };
    let items = pairs.as_list_items().unwrap_or_default().iter();
    items
        .map(|pair| format!("{}={}", text(pair, "Name"), text(pair, "Value")))
        .collect::<Vec<_>>()
        .join(", ")
}

fn filter_alerts_by_status(alerts: &Value, status: &str) -> Value {
    let has_status =
        |alert: &&Value| alert.get_struct_field("Status").and_then(Value::as_text) == Some(status);
    Value::new_list(
        &ALERT_SLICE,
        alerts
            .as_list_items()
            .unwrap_or_default()
            .iter()
            .filter(has_status)
            .cloned()
            .collect(),
    )
}

/// The data with which the templates of a notification are rendered.
#[derive(Clone, Debug)]
pub struct TemplateData<'a> {
    /// The receiver's name.
    pub receiver: &'a str,
    /// The labels by which the route grouped the alerts.
    pub group_labels: &'a Labels,
    /// The labels of the group's route, with their templates rendered.
    pub route_labels: &'a BTreeMap<String, String>,
    /// The reason for the notification.
    pub reason: &'a str,
    /// The URL under which this server is reachable from outside (`.ExternalURL` in templates).
    pub external_url: &'a str,
    /// The name of this cluster as a region; empty if it has none.
    pub region: &'a str,
    /// The alerts of the notification.
    pub alerts: &'a [Alert],
    /// The time at which the notification is rendered, in milliseconds.
    pub now: i64,
    /// When the receiver was last notified about the group, or else when the first alert started,
    /// in milliseconds.
    pub since: i64,
    /// The ID that the receiving service assigned to the previous message. Empty if there is none.
    pub previous_message_id: &'a str,
}

impl TemplateData<'_> {
    /// Returns `firing` if any alert still fires, and `resolved` otherwise.
    pub fn notification_status(&self) -> &'static str {
        if self.alerts.iter().any(|alert| !alert.is_resolved(self.now)) {
            "firing"
        } else {
            "resolved"
        }
    }

    /// Returns the tenant that owns all alerts; empty if that is the anonymous one, or there is none.
    fn common_tenant(&self) -> &str {
        let mut owners = self.alerts.iter().map(|alert| alert.owner.as_deref());
        let first = owners.next().flatten();
        let is_common =
            |name: &&str| *name != model::TenantId::ANONYMOUS && owners.all(|it| it == first);
        first.filter(is_common).unwrap_or_default()
    }

    /// Returns the address of the incident page of the alert that began last, with its owner. Firing
    /// alerts come before resolved ones. `differ` names the labels that not all alerts share.
    fn incident_url(&self) -> String {
        let key = |alert: &&Alert| (!alert.is_resolved(self.now), alert.starts_at);
        let Some(latest) = self.alerts.iter().max_by_key(key) else {
            return format!("{}/alerts", self.external_url);
        };
        let mut url = format!(
            "{}/incident?time={}",
            self.external_url,
            latest.starts_at / 1000
        );
        if let Some(owner) =
            (latest.owner.as_deref()).filter(|it| *it != model::TenantId::ANONYMOUS)
        {
            url += &format!("&tenant={}", query_escape(owner));
        }
        if !self.region.is_empty() && !has_global_rule_scope_label(&latest.labels) {
            url += &format!(
                "&label={}",
                query_escape(&format!("{REGION_LABEL}={}", self.region))
            );
        }
        if self.alerts.len() > 1 {
            url += &format!("&alerts={}", self.alerts.len());
        }

        let is_common = |(name, value): &(&str, &str)| {
            (self.alerts.iter()).all(|alert| alert.labels.get(name) == Some(value))
        };
        let differing = latest.labels.iter().filter(|pair| !is_common(pair));
        let differing = differing.map(|(name, _)| format!("&differ={}", query_escape(name)));
        let mut labels = Vec::from_iter(latest.labels.iter());
        labels.sort_by_key(|pair @ (name, value)| {
            let is_place = matches!(*name, "cluster" | "namespace" | "region");
            (
                *name != "alertname",
                !is_place,
                is_common(pair),
                name.len() + value.len(),
            )
        });
        let labels = labels
            .iter()
            .map(|(name, value)| format!("&label={}", query_escape(&format!("{name}={value}"))));
        let limit = url.len() + MAX_LINK_LABEL_BYTES;
        for parameter in differing.chain(labels) {
            if url.len() + parameter.len() <= limit {
                url += &parameter;
            }
        }
        url
    }

    /// Builds the value of `.` in templates. `extra_fields` are the fields that only webhooks have.
    pub fn to_template_value(
        &self,
        extra_fields: Vec<(&'static str, &'static str, Value)>,
    ) -> Value {
        let kv = |labels: &Labels| Value::new_string_map(&KV, labels);
        let alert_to_value = |alert_to_value: &Alert| {
            let resolved = alert_to_value.is_resolved(self.now);
            let ends_at = if resolved {
                Time::from_ms(alert_to_value.ends_at)
            } else {
                Time::ZERO
            };
            let fields = vec![
                (
                    "Status",
                    "status",
                    if resolved { "resolved" } else { "firing" }.into(),
                ),
                ("Labels", "labels", kv(&alert_to_value.labels)),
                (
                    "Annotations",
                    "annotations",
                    kv(&alert_to_value.annotations),
                ),
                (
                    "StartsAt",
                    "startsAt",
                    Value::Time(Time::from_ms(alert_to_value.starts_at)),
                ),
                ("EndsAt", "endsAt", Value::Time(ends_at)),
                (
                    "GeneratorURL",
                    "generatorURL",
                    alert_to_value.generator_url.as_str().into(),
                ),
                (
                    "Fingerprint",
                    "fingerprint",
                    format!("{:016x}", alert_to_value.fingerprint()).into(),
                ),
            ];
            Value::new_struct(&ALERT, fields)
        };

        let common_pairs = |labels_of: fn(&Alert) -> &Labels| -> Value {
            let Some((first, others)) = self.alerts.split_first() else {
                return Value::new_map(&KV, BTreeMap::new());
            };
            let shared = |(name, value): &(&str, &str)| {
                others
                    .iter()
                    .all(|alert| labels_of(alert).get(name).unwrap_or("") == *value)
            };
            Value::new_string_map(&KV, labels_of(first).iter().filter(shared))
        };

        let route_labels = self
            .route_labels
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()));
        let mut fields = vec![
            (
                "Receiver",
                "receiver",
                escape_regex_metacharacters(self.receiver).into(),
            ),
            ("Status", "status", self.notification_status().into()),
            (
                "Alerts",
                "alerts",
                Value::new_list(&ALERTS, self.alerts.iter().map(alert_to_value).collect()),
            ),
            (
                "NotificationReason",
                "notification_reason",
                self.reason.into(),
            ),
            ("GroupLabels", "groupLabels", kv(self.group_labels)),
            (
                "CommonLabels",
                "commonLabels",
                common_pairs(|alert| &alert.labels),
            ),
            (
                "CommonAnnotations",
                "commonAnnotations",
                common_pairs(|alert| &alert.annotations),
            ),
            (
                "RouteLabels",
                "routeLabels",
                Value::new_string_map(&KV, route_labels),
            ),
            ("ExternalURL", "externalURL", self.external_url.into()),
            ("IncidentURL", "incidentURL", self.incident_url().into()),
            ("Tenant", "-", self.common_tenant().into()),
        ];
        fields.extend(extra_fields);
        Value::new_struct(&DATA, fields)
    }
}

/// Escapes regex metacharacters, like Go's `regexp.QuoteMeta`. Applied to the receiver name,
/// because links use it as a regex filter.
fn escape_regex_metacharacters(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if r"\.+*?()|[]{}^$".contains(c) {
            out.push('\\');
        }
        out.push(c);
    }
    out
}
