//! Accepts posted alerts. An invalid alert does not cause the others to be rejected.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use alert::{Alert, Alerting, DropReason, Expiry, IntakeReport};
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use model::text::truncate_for_message;
use model::{Failure, Labels};
use serde::de::MapAccess;

use super::forward::FromRules;
use super::go_json::{Fields, Object, read_json_string_map, skip_unknown_json_field};
use super::{
    RequestRejection, parse_json_body, parse_posted_time, read_json_body,
    require_alertmanager_for_request,
};
use crate::http::offload::run_on_query_thread;
use crate::state::SharedState;

/// The `Retry-After` delay for a client whose alerts were dropped because the alert table is full.
const RETRY_AFTER_WHEN_FULL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct PostedAlert {
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
    starts_at: Option<String>,
    ends_at: Option<String>,
    /// The time at which the alert was last updated. An Isobar extension that nodes send with the
    /// alerts of their rules.
    updated_at: Option<String>,
    /// The tenant whose rule raised the alert. An Isobar extension, honored only for alerts from
    /// another node's rules.
    owner: Option<String>,
    /// For an alert of a global (multi-region) rule, details of the evaluation that raised it. An
    /// Isobar extension, honored only for alerts from another node's rules.
    evidence: Option<Box<alert::Evidence>>,
    generator_url: Option<String>,
}

impl Fields for PostedAlert {
    fn read_json_field<'de, A: MapAccess<'de>>(
        &mut self,
        name: &str,
        map: &mut A,
    ) -> Result<(), A::Error> {
        let field = match name {
            "labels" => return read_json_string_map(&mut self.labels, map),
            "annotations" => return read_json_string_map(&mut self.annotations, map),
            "startsat" => &mut self.starts_at,
            "endsat" => &mut self.ends_at,
            "generatorurl" => &mut self.generator_url,
            // Alertmanager ignores the keys `updatedAt` and `owner`, so a client may send any JSON
            // type in them, and that must not be an error.
            "updatedat" | "owner" => {
                let field = if name == "owner" {
                    &mut self.owner
                } else {
                    &mut self.updated_at
                };
                *field = map
                    .next_value::<serde_json::Value>()?
                    .as_str()
                    .map(str::to_owned);
                return Ok(());
            }
            "evidence" => {
                self.evidence = serde_json::from_value(map.next_value()?).ok();
                return Ok(());
            }
            _ => return skip_unknown_json_field(map),
        };
        *field = map.next_value::<Option<String>>()?.or(field.take());
        Ok(())
    }
}

/// Returns whether `text` is empty, an absolute path or a URI with a scheme.
fn is_uri(text: &str) -> bool {
    let is_valid_scheme = |is_valid_scheme: &str| {
        is_valid_scheme.starts_with(|c: char| c.is_ascii_alphabetic())
            && is_valid_scheme
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    };
    text.is_empty()
        || text.starts_with('/')
        || text
            .split_once(':')
            .is_some_and(|(before, _)| is_valid_scheme(before))
}

impl PostedAlert {
    /// Validates the posted alert and converts it. `index` is its position in the request, for
    /// error messages.
    fn to_alert(&self, index: usize, from_rules: bool) -> Result<Alert, RequestRejection> {
        let generator_url = self.generator_url.clone().unwrap_or_default();
        // The generator URL of a rule's alert is not validated: it depends on the node's external
        // URL, and an invalid one is no reason to drop the alert.
        if !from_rules && !is_uri(&generator_url) {
            let shown = truncate_for_message(&generator_url);
            return Err(RequestRejection::Schema(
                601,
                format!("{index}.generatorURL in body must be of type uri: {shown:?}"),
            ));
        }

        let labels = self
            .labels
            .as_ref()
            .ok_or_else(|| RequestRejection::missing_field(&format!("{index}.labels")))?;
        let parse_time = |text: &Option<String>| parse_posted_time(text.as_deref(), "alerts");
        let starts_at = parse_time(&self.starts_at)?;
        let ends_at = parse_time(&self.ends_at)?;
        let updated_at = parse_time(&self.updated_at).unwrap_or(0);
        let empty_name_error = |field: &str| {
            RequestRejection::bad_request(format!("invalid {field}: invalid name \"\""))
        };

        Ok(Alert {
            labels: Labels::from_pairs(labels.iter().filter(|(_, value)| !value.is_empty()))
                .map_err(|_| empty_name_error("label set"))?,
            annotations: self
                .annotations
                .as_ref()
                .map_or(Ok(Labels::empty()), alert::build_annotations)
                .map_err(|_| empty_name_error("annotations"))?,
            starts_at,
            ends_at,
            updated_at,
            timeout: false,
            generator_url,
            // A client's alert belongs to the anonymous tenant, unless the request has a tenant,
            // which `Alerting::put_alerts` then sets as the owner.
            owner: if from_rules {
                self.owner.clone()
            } else {
                Some(model::TenantId::ANONYMOUS.to_owned())
            },
            evidence: self.evidence.clone().filter(|_| from_rules),
            expiry: if from_rules && updated_at < ends_at {
                Expiry::Held
            } else {
                Expiry::Unknown
            },
            is_from_rule: from_rules,
        })
    }
}

/// Decodes a request body. Returns the valid alerts and an error for each invalid one.
fn decode_posted_alerts(
    body: &[u8],
    from_rules: bool,
    alerting: &Alerting,
) -> Result<(Vec<Alert>, Vec<RequestRejection>), RequestRejection> {
    let posted =
        parse_json_body::<Option<Vec<Object<PostedAlert>>>>(body, "alerts")?.unwrap_or_default();
    let mut alerts = Vec::with_capacity(posted.len());
    let mut errors = Vec::new();

    for (index, Object(posted)) in posted.iter().enumerate() {
        match posted.to_alert(index, from_rules) {
            Ok(alert) => alerts.push(alert),
            Err(error) => {
                if let RequestRejection::Message(_, text) | RequestRejection::Schema(_, text) =
                    &error
                {
                    let labels =
                        Labels::from_pairs(posted.labels.iter().flatten()).unwrap_or_default();
                    alerting.record_dropped_alerts(DropReason::Invalid, &[labels], text);
                }
                errors.push(error);
            }
        }
    }
    Ok((alerts, errors))
}

/// What the audit log needs of a posted alert. It is the same for each repetition of the alert.
#[derive(Hash)]
pub(super) struct AlertSummary {
    labels: BTreeMap<String, String>,
    starts_at: Option<String>,
    is_resolved: bool,
}

impl fmt::Display for AlertSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = if self.is_resolved {
            "resolved"
        } else {
            "firing"
        };
        let pair = |(name, value): (&String, &String)| format!("{}={value:?}", name.escape_debug());
        let pairs: Vec<String> = self.labels.iter().map(pair).collect();
        write!(f, "{state}{{{}}}", pairs.join(","))
    }
}

/// Returns a summary of each alert in a request body. An invalid body has none.
pub(super) fn summarize_posted_alerts(body: &[u8], now: i64) -> Vec<AlertSummary> {
    let posted = parse_json_body::<Vec<Object<PostedAlert>>>(body, "alerts").unwrap_or_default();
    let summarize = |Object(alert): Object<PostedAlert>| AlertSummary {
        is_resolved: parse_posted_time(alert.ends_at.as_deref(), "alerts")
            .is_ok_and(|ends_at| ends_at != 0 && ends_at <= now),
        labels: alert.labels.unwrap_or_default(),
        starts_at: alert.starts_at,
    };
    posted.into_iter().map(summarize).collect()
}

/// Handles `POST /api/v2/alerts`.
pub(crate) async fn handle_post_alerts_request(
    State(state): SharedState,
    request: Request,
) -> Result<Response, RequestRejection> {
    let (parts, body) = request.into_parts();
    let alerting = require_alertmanager_for_request(&state, &parts)?;
    let from_rules = parts.extensions.get::<FromRules>().is_some();
    let body = read_json_body(&state, Request::from_parts(parts, body)).await?;
    let drop_counter = alerting.clone();
    let (alerts, rejected) =
        run_on_query_thread(move || decode_posted_alerts(&body, from_rules, &drop_counter))
            .await??;
    let IntakeReport {
        invalid,
        table_full,
        over_limit,
    } = alerting.put_alerts(alerts).await?;

    let mut errors = Vec::new();
    if table_full + over_limit > 0 {
        let reason = if over_limit > 0 {
            "the tenant has reached max_alerts"
        } else {
            "too many alerts"
        };
        let message = format!(
            "{} new alerts were dropped: {reason}",
            table_full + over_limit
        );
        // Alerts from another node's rules get no retryable error: that node would retry at once
        // and delay its other alerts, and its rules resend them anyway.
        if !from_rules {
            return Err(Failure::unavailable(message, RETRY_AFTER_WHEN_FULL).into());
        }
        errors.push(message);
    }

    for error in rejected {
        match error {
            RequestRejection::Message(_, text) => errors.push(text),
            schema_error => return Err(schema_error),
        }
    }
    errors.extend(invalid);

    if errors.is_empty() {
        Ok(StatusCode::OK.into_response())
    } else {
        Err(RequestRejection::bad_request(errors.join("\n")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_posted_alert_json(json: &str) -> Result<Alert, RequestRejection> {
        parse_json_body::<Object<PostedAlert>>(json.as_bytes(), "alerts")?
            .0
            .to_alert(0, false)
    }

    #[test]
    fn posted_alerts_are_decoded_as_leniently_as_in_go() {
        let alert = parse_posted_alert_json(
            r#"{"Labels": {"a": "0", "a": "1", "b": null, "": ""}, "LABELS": {"C": "2"}, "annotations": {"log": null},
                "StartsAt": "1970-01-02", "startsAt": null, "endsAt": null, "generatorUrl": "http://x",
                "updatedAt": 5, "unknown": [1e999, {}]} trailing"#,
        );
        let alert = alert.unwrap();
        assert_eq!(
            alert.labels.iter().collect::<Vec<_>>(),
            [("C", "2"), ("a", "1")]
        );
        assert_eq!(alert.annotations.iter().collect::<Vec<_>>(), [("log", "")]);
        assert_eq!(
            (alert.starts_at, alert.ends_at, alert.generator_url.as_str()),
            (86_400_000, 0, "http://x")
        );
    }

    #[test]
    fn invalid_alerts_get_the_same_error_codes_as_in_alertmanager() {
        for (json, expected) in [
            (" \n", 602),
            ("null", 602),
            (r#"{"labels": {"a": "b"}, "labels": null}"#, 602),
            (r#"{"labels": {"a": 1}}"#, 400),
            (r#"{"labels": {"a": "b"}, "endsAt": "tomorrow"}"#, 400),
            (r#"[{"a": "b"}]"#, 400),
        ] {
            assert!(
                matches!(parse_posted_alert_json(json), Err(RequestRejection::Schema(code, _)) if code == expected),
                "{json}"
            );
        }
    }
}
