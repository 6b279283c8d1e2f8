//! Accepts posted alerts. An invalid alert does not cause the others to be rejected.

use std::collections::BTreeMap;
use std::time::Duration;

use alert::{Alert, Alerting, DropReason, Expiry, IntakeReport};
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use model::text::shortened;
use model::{Failure, Labels};
use serde::de::MapAccess;

use super::forward::FromRules;
use super::go_json::{Fields, Object, skip, strings};
use super::{RequestRejection, changed, json_bytes, moment_of, parsed};
use crate::http::offload::compute;
use crate::state::SharedState;

/// When a sender may try again that found the table of alerts full.
const RETRY_FULL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct PostedAlert {
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
    starts_at: Option<String>,
    ends_at: Option<String>,
    /// Only our own nodes say so.
    updated_at: Option<String>,
    /// Likewise.
    owner: Option<String>,
    /// Likewise.
    evidence: Option<Box<alert::Evidence>>,
    generator_url: Option<String>,
}

impl Fields for PostedAlert {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<(), A::Error> {
        let field = match name {
            "labels" => return strings(&mut self.labels, map),
            "annotations" => return strings(&mut self.annotations, map),
            "startsat" => &mut self.starts_at,
            "endsat" => &mut self.ends_at,
            "generatorurl" => &mut self.generator_url,
            // Alertmanager does not know these keys, so a client may send anything in them.
            "updatedat" | "owner" => {
                let field = if name == "owner" { &mut self.owner } else { &mut self.updated_at };
                *field = map.next_value::<serde_json::Value>()?.as_str().map(str::to_owned);
                return Ok(());
            }
            "evidence" => {
                self.evidence = serde_json::from_value(map.next_value()?).ok();
                return Ok(());
            }
            _ => return skip(map),
        };
        *field = map.next_value::<Option<String>>()?.or(field.take());
        Ok(())
    }
}

/// Whether a text is an address of something: a path, or with a scheme.
fn is_uri(text: &str) -> bool {
    let scheme = |scheme: &str| {
        scheme.starts_with(|c: char| c.is_ascii_alphabetic())
            && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    };
    text.is_empty() || text.starts_with('/') || text.split_once(':').is_some_and(|(before, _)| scheme(before))
}

impl PostedAlert {
    /// The alert at the position `at` of its request.
    fn alert(&self, at: usize, from_rules: bool) -> Result<Alert, RequestRejection> {
        let generator_url = self.generator_url.clone().unwrap_or_default();
        // The link of a rule is as good as its node's external URL: no reason to lose a page.
        if !from_rules && !is_uri(&generator_url) {
            let shown = shortened(&generator_url);
            return Err(RequestRejection::Schema(
                601,
                format!("{at}.generatorURL in body must be of type uri: {shown:?}"),
            ));
        }
        let labels =
            self.labels.as_ref().ok_or_else(|| RequestRejection::required(&format!("{at}.labels")))?;
        let moment = |text: &Option<String>| moment_of(text.as_deref(), "alerts");
        let (starts_at, ends_at) = (moment(&self.starts_at)?, moment(&self.ends_at)?);
        let updated_at = moment(&self.updated_at).unwrap_or(0);
        let unnamed = |what: &str| RequestRejection::bad(format!("invalid {what}: invalid name \"\""));
        Ok(Alert {
            labels: Labels::from_pairs(labels.iter().filter(|(_, value)| !value.is_empty()))
                .map_err(|_| unnamed("label set"))?,
            annotations: self
                .annotations
                .as_ref()
                .map_or(Ok(Labels::empty()), alert::annotations)
                .map_err(|_| unnamed("annotations"))?,
            starts_at,
            ends_at,
            updated_at,
            timeout: false,
            generator_url,
            // The operator's, unless the request has a tenant: `Alerting::take` then sets that.
            owner: if from_rules { self.owner.clone() } else { Some(model::TenantId::ANONYMOUS.to_owned()) },
            evidence: self.evidence.clone().filter(|_| from_rules),
            // Earlier versions do not mark the requests of clients, but those have no `updatedAt`.
            expiry: if from_rules && (1..ends_at).contains(&updated_at) {
                Expiry::Held
            } else {
                Expiry::Unknown
            },
        })
    }
}

/// The good alerts of a body, and what is wrong with the others.
fn read(
    body: &[u8],
    from_rules: bool,
    alerting: &Alerting,
) -> Result<(Vec<Alert>, Vec<RequestRejection>), RequestRejection> {
    let posted = parsed::<Option<Vec<Object<PostedAlert>>>>(body, "alerts")?.unwrap_or_default();
    let (mut alerts, mut errors) = (Vec::with_capacity(posted.len()), Vec::new());
    for (at, Object(posted)) in posted.iter().enumerate() {
        match posted.alert(at, from_rules) {
            Ok(alert) => alerts.push(alert),
            Err(error) => {
                if let RequestRejection::Said(_, text) | RequestRejection::Schema(_, text) = &error {
                    let labels = Labels::from_pairs(posted.labels.iter().flatten()).unwrap_or_default();
                    alerting.count_dropped(DropReason::Invalid, &[labels], text);
                }
                errors.push(error);
            }
        }
    }
    Ok((alerts, errors))
}

/// Takes alerts.
pub(super) async fn take(State(state): SharedState, request: Request) -> Result<Response, RequestRejection> {
    let (parts, body) = request.into_parts();
    let (alerting, from_rules) = (changed(&state, &parts)?, parts.extensions.get::<FromRules>().is_some());
    let (body, counter) = (json_bytes(&state, Request::from_parts(parts, body)).await?, alerting.clone());
    let (alerts, rejected) = compute(move || read(&body, from_rules, &counter)).await??;
    let IntakeReport { invalid, left_out, over_limit } = alerting.take(alerts).await?;
    let mut errors = Vec::new();
    if left_out + over_limit > 0 {
        let reason = if over_limit > 0 { "the tenant has reached max_alerts" } else { "too many alerts" };
        let message = format!("{} new alerts were dropped: {reason}", left_out + over_limit);
        // A node would retry at once and hold up its other alerts; its rules resend them anyway.
        if !from_rules {
            return Err(Failure::unavailable(message, RETRY_FULL).into());
        }
        errors.push(message);
    }
    for error in rejected {
        match error {
            RequestRejection::Said(_, text) => errors.push(text),
            of_schema => return Err(of_schema),
        }
    }
    errors.extend(invalid);
    if errors.is_empty() {
        Ok(StatusCode::OK.into_response())
    } else {
        Err(RequestRejection::bad(errors.join("\n")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alert(json: &str) -> Result<Alert, RequestRejection> {
        parsed::<Object<PostedAlert>>(json.as_bytes(), "alerts")?.0.alert(0, false)
    }

    #[test]
    fn alerts_are_decoded_as_by_go() {
        let alert = alert(
            r#"{"Labels": {"a": "0", "a": "1", "b": null, "": ""}, "LABELS": {"C": "2"}, "annotations": {"log": null},
                "StartsAt": "1970-01-02", "startsAt": null, "endsAt": null, "generatorUrl": "http://x",
                "updatedAt": 5, "unknown": [1e999, {}]} trailing"#,
        );
        let alert = alert.unwrap();
        assert_eq!(alert.labels.iter().collect::<Vec<_>>(), [("C", "2"), ("a", "1")]);
        assert_eq!(alert.annotations.iter().collect::<Vec<_>>(), [("log", "")]);
        assert_eq!(
            (alert.starts_at, alert.ends_at, alert.generator_url.as_str()),
            (86_400_000, 0, "http://x")
        );
    }

    #[test]
    fn what_go_rejects_is_rejected() {
        for (json, expected) in [
            (" \n", 602),
            ("null", 602),
            (r#"{"labels": {"a": "b"}, "labels": null}"#, 602),
            (r#"{"labels": {"a": 1}}"#, 400),
            (r#"{"labels": {"a": "b"}, "endsAt": "tomorrow"}"#, 400),
            (r#"[{"a": "b"}]"#, 400),
        ] {
            assert!(
                matches!(alert(json), Err(RequestRejection::Schema(code, _)) if code == expected),
                "{json}"
            );
        }
    }
}
