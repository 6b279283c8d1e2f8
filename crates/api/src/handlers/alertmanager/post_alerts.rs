//! Accepts posted alerts. An invalid alert does not cause the others to be rejected.

use std::collections::BTreeMap;
use std::time::Duration;

use alert::{Alert, Alerting, DropReason, Expiry, IntakeReport};
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use model::text::shortened;
use model::{Failure, Labels};
use serde::Deserialize;

use super::forward::FromRules;
use super::{RequestRejection, changed, json_bytes, moment_of, parsed};
use crate::http::offload::compute;
use crate::state::SharedState;

/// When a sender may try again that found the table of alerts full.
const RETRY_FULL: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PostedAlert {
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
    starts_at: Option<String>,
    ends_at: Option<String>,
    /// Only our own nodes say so.
    updated_at: Option<String>,
    #[serde(rename = "generatorURL")]
    generator_url: Option<String>,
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
    fn read(&self, at: usize, from_rules: bool) -> Result<Alert, RequestRejection> {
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
        let updated_at = moment(&self.updated_at)?;
        let unnamed = |what: &str| RequestRejection::bad(format!("invalid {what}: invalid name \"\""));
        Ok(Alert {
            labels: Labels::from_pairs(labels).map_err(|_| unnamed("label set"))?,
            annotations: Labels::from_pairs(self.annotations.iter().flatten())
                .map_err(|_| unnamed("annotations"))?,
            starts_at,
            ends_at,
            updated_at,
            timeout: false,
            generator_url,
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
    let posted: Vec<PostedAlert> = parsed(body, "alerts")?;
    let (mut alerts, mut errors) = (Vec::with_capacity(posted.len()), Vec::new());
    for (at, posted) in posted.iter().enumerate() {
        match posted.read(at, from_rules) {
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
    let (alerts, refused) = compute(move || read(&body, from_rules, &counter)).await??;
    let IntakeReport { invalid, left_out } = alerting.take(alerts).await?;
    let mut errors = Vec::new();
    if left_out > 0 {
        let message = format!("{left_out} new alerts were dropped: too many alerts");
        // A node would retry at once and hold up its other alerts; its rules resend them anyway.
        if !from_rules {
            return Err(Failure::unavailable(message, RETRY_FULL).into());
        }
        errors.push(message);
    }
    for error in refused {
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
