//! The firing alerts of regions that are not Isobar, in the form of Alertmanager's API.
//!
//! These alerts come from the rules of the third-party store. Its own Alertmanager routes and
//! silences them, so they have no receivers here, are always active, and are marked `external`.

use std::collections::BTreeMap;

use futures::future::join_all;
use model::{Labels, Matcher};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    MultiRegionRequest, RegionSource, RequestRejection, Responses, alert_matchers_select_region,
    is_region_matcher,
};
use crate::handlers::alertmanager::{format_date_time, parse_bool_param_defaulting_to_true};

/// How far in the future the `endsAt` of a firing alert lies, in ms. Prometheus uses the same
/// duration by default.
const VALIDITY_MS: i64 = 4 * 60_000;

#[derive(Deserialize)]
struct AlertsResponse {
    data: AlertList,
}

#[derive(Deserialize)]
struct AlertList {
    alerts: Option<Vec<RuleAlert>>,
}

#[derive(Deserialize)]
struct RuleAlert {
    labels: BTreeMap<String, String>,
    annotations: Option<BTreeMap<String, String>>,
    state: String,
    #[serde(rename = "activeAt")]
    active_at: Option<String>,
}

/// Returns the firing alerts that match `filter` in a response of `/api/v1/alerts`.
fn parse_firing_alerts_from_prometheus_api(
    body: &[u8],
    filter: &[Matcher],
    now: i64,
) -> Result<Vec<Value>, String> {
    let response: AlertsResponse =
        serde_json::from_slice(body).map_err(|error| format!("invalid JSON: {error}"))?;

    let mut alerts = Vec::new();
    for rule_alert in response
        .data
        .alerts
        .into_iter()
        .flatten()
        .filter(|alert| alert.state == "firing")
    {
        let labels = Labels::from_pairs(&rule_alert.labels).map_err(|error| error.to_string())?;
        let matches = |matcher: &Matcher| {
            alert::matches_label_value(matcher, labels.get(matcher.name()).unwrap_or_default())
        };
        if !filter
            .iter()
            .all(|matcher| is_region_matcher(matcher) || matches(matcher))
        {
            continue;
        }

        let starts_at = rule_alert
            .active_at
            .as_deref()
            .and_then(model::time::parse_rfc3339);
        alerts.push(json!({
            "labels": rule_alert.labels,
            "annotations": rule_alert.annotations.unwrap_or_default(),
            "fingerprint": format!("{:016x}", alert::fingerprint_alert_labels(&labels)),
            "startsAt": format_date_time(starts_at.unwrap_or(now)),
            "updatedAt": format_date_time(now),
            "endsAt": format_date_time(now + VALIDITY_MS),
            "receivers": [],
            "status": {"state": "active", "silencedBy": [], "inhibitedBy": [], "mutedBy": []},
            "external": true,
        }));
    }
    Ok(alerts)
}

fn group_alerts_by_alertname(alerts: Vec<Value>) -> Vec<Value> {
    let mut by_name = BTreeMap::<String, Vec<Value>>::new();
    for alert in alerts {
        let name = alert["labels"]["alertname"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        by_name.entry(name).or_default().push(alert);
    }
    let group = |(name, alerts): (String, Vec<Value>)| json!({"labels": {"alertname": name}, "receiver": {"name": ""}, "alerts": alerts, "external": true});
    by_name.into_iter().map(group).collect()
}

impl MultiRegionRequest {
    /// Fetches the alerts or alert groups, depending on `resource`, of each selected third-party
    /// store. Stores that fail are recorded as missing regions.
    pub(super) async fn fetch_third_party_alerts(
        &self,
        resource: &str,
    ) -> Result<Responses<'_>, RequestRejection> {
        let filter = self.parse_filter_matchers()?;
        let has_receiver = ["receiver", "receiver_matchers"]
            .iter()
            .any(|name| !self.params.get(name).is_empty());
        if has_receiver || !parse_bool_param_defaulting_to_true(&self.params, "active") {
            return Ok(Vec::new());
        }

        let is_wanted = |source: &&RegionSource| {
            !source.is_isobar
                && source.is_selected_by_params(&self.params)
                && alert_matchers_select_region(&filter, source)
        };
        let tenant = &self.params.tenant();
        let mut calls = Vec::new();
        for source in self.sources.iter().filter(is_wanted) {
            let Some(link) = &source.link else { continue };
            calls.push(async move { (source, link.get(tenant, "/api/v1/alerts").await) });
        }

        let mut responses = Vec::new();
        for (source, body) in join_all(calls).await {
            // Skip a store that has no `/api/v1/alerts` endpoint, which is the case if it has no
            // rules.
            let Some(body) = body.map_err(|failure| failure.message).transpose() else {
                continue;
            };
            match body.and_then(|body| {
                parse_firing_alerts_from_prometheus_api(&body, &filter, self.state.clock.now_ms())
            }) {
                Ok(alerts) if resource == "alerts" => responses.push((source, alerts.into())),
                Ok(alerts) => responses.push((source, group_alerts_by_alertname(alerts).into())),
                Err(error) => self.record_missing_region(&source.name, &error),
            }
        }
        Ok(responses)
    }
}
