//! The Alertmanager API over all regions: at `/federation`, on a standalone frontend, and elsewhere
//! with `all_regions=true`.

mod other_stores;
mod silences;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequestParts, Path, Request};
use axum::response::Response;
use futures::future::{join, join_all};
use http::request::Parts;
use http::{Method, StatusCode};
use model::percent::query_escape;
use model::scope::SOURCE_REGION_LABEL;
use model::text::first_chars;
use model::{Labels, Matcher, TenantId};
use query::{MissingRegions, REGION_LABEL};
use serde_json::{Value, json};

use super::alerting_call::{AlertingCall, ListFilter};
use super::lists::{add_region_label, is_global_alert, json_array_field_mut};
use super::sources::{self, RegionSource};
use super::{
    MISSING_REGIONS_HEADER, select_query_frontend_for_federated_request,
    with_missing_regions_header,
};
use crate::error::ApiError;
use crate::error::alertmanager::RequestRejection;
use crate::handlers::region_matchers::{self, is_region_matcher};
use crate::http::body::json_response;
use crate::params::{Params, alerting_tenant, alerting_tenant_or_union};
use crate::state::ApiState;

/// The query parameters of the Alertmanager API that are forwarded to each region unchanged.
const FORWARDED_PARAMS: [&str; 10] = [
    "filter",
    "receiver",
    "receiver_matchers",
    "active",
    "silenced",
    "inhibited",
    "muted",
    "limit",
    "search",
    "failed",
];

/// Returns whether a request to a path that serves this cluster by default addresses all regions.
pub(crate) fn is_multi_region_request(state: &ApiState, request: &Request) -> bool {
    let Ok(params) = Params::from_url(request.uri()) else {
        return false;
    };
    let is_set = |name| params.parse_bool_flag(name).unwrap_or(true);
    let is_requested = state.rules.is_none()
        || is_set("all_regions")
        || is_set("nested")
        || !params.get("region[]").is_empty();
    is_requested && !is_set("own")
}

type Outcome = Result<Response, RequestRejection>;

pub(crate) async fn list_alerts(regions: MultiRegionRequest) -> Outcome {
    Ok(regions.respond(&Box::pin(regions.merge_alerts("alerts")).await?))
}

pub(crate) async fn list_alert_groups(regions: MultiRegionRequest) -> Outcome {
    Ok(regions.respond(&Box::pin(regions.merge_alerts("alerts/groups")).await?))
}

pub(crate) async fn list_notifications(regions: MultiRegionRequest) -> Outcome {
    Ok(regions.respond(&Box::pin(regions.merge_notification_logs()).await?))
}

pub(crate) async fn list_silences(regions: MultiRegionRequest) -> Outcome {
    Ok(regions.respond(&Box::pin(regions.list_silences()).await?))
}

pub(crate) async fn post_silence(regions: MultiRegionRequest, request: Request) -> Outcome {
    Ok(regions.respond(&Box::pin(regions.create_or_update_silence(request)).await?))
}

pub(crate) async fn get_silence(regions: MultiRegionRequest, Path(id): Path<String>) -> Outcome {
    Ok(regions.respond(&Box::pin(regions.get_silence(&query_escape(&id))).await?))
}

pub(crate) async fn expire_silence(regions: MultiRegionRequest, Path(id): Path<String>) -> Outcome {
    Ok(regions.respond(&Box::pin(regions.expire_silence(&query_escape(&id))).await?))
}

impl FromRequestParts<Arc<ApiState>> for MultiRegionRequest {
    type Rejection = RequestRejection;

    async fn from_request_parts(
        parts: &mut Parts,
        state: &Arc<ApiState>,
    ) -> Result<Self, RequestRejection> {
        let params = Params::from_url(&parts.uri)?;
        params.parse_bool_flag("all_regions")?;
        select_query_frontend_for_federated_request(state, &params)?;

        // Each region rejects a union for the lists that cannot show one.
        let tenant = match parts.method {
            Method::GET | Method::HEAD => alerting_tenant_or_union(parts, state)?,
            _ => alerting_tenant(parts, state)?,
        };
        let mut sources = sources::list_regions_and_validate_region_param(state, &params)?;
        if let Some(tenant) = &tenant {
            sources.retain(|it| {
                it.link
                    .as_ref()
                    .is_none_or(|it| it.may_have_data_of(tenant))
            });
        }
        Ok(Self {
            state: Arc::clone(state),
            params,
            sources,
            tenant,
            missing: MissingRegions::default(),
        })
    }
}

/// The state of one Alertmanager request that fans out to all regions.
pub(crate) struct MultiRegionRequest {
    state: Arc<ApiState>,
    params: Params,
    sources: Vec<RegionSource>,
    tenant: Option<TenantId>,
    missing: MissingRegions,
}

type Responses<'s> = Vec<(&'s RegionSource, Value)>;

/// Whether the region matchers among `matchers` select the region `source`. A source that is itself
/// a federation of regions is always selected, because it applies the matchers to its own regions.
fn alert_matchers_select_region(matchers: &[Matcher], source: &RegionSource) -> bool {
    source.is_federation
        || region_matchers::matchers_select_local_alerts_of_region(matchers, &source.name)
}

/// Whether the region matchers among `matchers` select a global alert (one whose rule queries
/// several regions). The matchers are interpreted as in a silence.
fn matchers_select_global_alert(matchers: &[Matcher], alert: &Value) -> bool {
    region_matchers::matchers_select_global_alerts_of_region(
        matchers,
        alert["labels"][SOURCE_REGION_LABEL]
            .as_str()
            .unwrap_or_default(),
    )
}

impl MultiRegionRequest {
    fn respond(&self, data: &Value) -> Response {
        with_missing_regions_header(json_response(data.to_string()), &self.missing)
    }

    /// Sends each region the Alertmanager API call that `call_for` returns for it, if any. Fails if
    /// some region fails and none succeeds; 404 is not a failure.
    async fn send_alertmanager_call_to_regions(
        &self,
        call_for: impl Fn(&RegionSource) -> Option<AlertingCall>,
    ) -> Result<Responses<'_>, RequestRejection> {
        let mut calls = Vec::new();
        for source in self.sources.iter().filter(|source| source.is_isobar) {
            let Some(call) = call_for(source) else {
                continue;
            };
            calls.push(async move {
                (
                    source,
                    source
                        .send_alertmanager_call(&self.state, self.tenant.as_ref(), call)
                        .await,
                )
            });
        }

        let mut responses = Vec::new();
        let mut rejection = None;
        let mut has_failed = false;
        for (source, outcome) in join_all(calls).await {
            let error = match outcome.map(http::Response::into_parts) {
                Ok((head, _)) if head.status == StatusCode::NOT_FOUND => continue,
                Ok((head, body)) => {
                    match serde_json::from_slice::<Value>(if body.is_empty() {
                        b"null"
                    } else {
                        &body
                    }) {
                        Ok(data) if head.status.is_success() => {
                            let nested = head
                                .headers
                                .get(MISSING_REGIONS_HEADER)
                                .and_then(|names| names.to_str().ok());
                            nested
                                .iter()
                                .flat_map(|names| names.split(','))
                                .for_each(|name| {
                                    self.record_missing_region(
                                        name,
                                        "not available to its federation",
                                    )
                                });
                            responses.push((source, data));
                            continue;
                        }
                        Ok(data) if head.status.is_client_error() => {
                            let text = [&data, &data["message"], &data["error"]]
                                .into_iter()
                                .find_map(Value::as_str)
                                .unwrap_or_default();
                            rejection =
                                Some(RequestRejection::Message(head.status, text.to_owned()));
                            text.to_owned()
                        }
                        _ => format!(
                            "HTTP status {}: {}",
                            head.status,
                            first_chars(&String::from_utf8_lossy(&body), 300)
                        ),
                    }
                }
                Err(failure) => failure.message,
            };
            has_failed = true;
            self.record_missing_region(&source.name, &error);
        }

        if responses.is_empty() && has_failed {
            return Err(rejection.unwrap_or_else(|| self.unavailable_error()));
        }
        Ok(responses)
    }

    fn unavailable_error(&self) -> RequestRejection {
        ApiError::unavailable(
            self.missing.warning_messages().join("; "),
            Duration::from_secs(2),
        )
        .into()
    }

    fn record_missing_region(&self, region: &str, error: &str) {
        self.missing
            .record_missing_region(region.to_owned(), format!("region {region}: {error}"));
    }

    fn parse_filter_matchers(&self) -> Result<Vec<Matcher>, RequestRejection> {
        self.params
            .get_all("filter")
            .map(|text| alert::parse_matcher(text).map_err(RequestRejection::bad_request))
            .collect()
    }

    /// Returns the values of the request parameters `names` to forward to the region `source`.
    /// Matchers on the region label are forwarded only to a source that is itself a federation of
    /// regions, because a single region's alerts lack that label.
    fn filter_params_for_region(&self, source: &RegionSource, names: &[&str]) -> ListFilter {
        let is_on_region = |text: &str| {
            alert::parse_matcher(text).is_ok_and(|matcher| is_region_matcher(&matcher))
        };
        let forwarded = self
            .params
            .name_value_pairs()
            .iter()
            .filter(|(name, value)| {
                names.contains(&name.as_str()) && (source.is_federation || !is_on_region(value))
            });
        forwarded.cloned().collect()
    }

    async fn fetch_filtered_lists_from_regions(
        &self,
        list_call: fn(ListFilter) -> AlertingCall,
    ) -> Result<Responses<'_>, RequestRejection> {
        let filter = self.parse_filter_matchers()?;
        self.send_alertmanager_call_to_regions(|source| {
            (source.is_selected_by_params(&self.params)
                && alert_matchers_select_region(&filter, source))
            .then(|| list_call(self.filter_params_for_region(source, &FORWARDED_PARAMS)))
        })
        .await
    }

    /// Merges the alerts or alert groups of all regions. Global alerts and groups are listed only
    /// once.
    async fn merge_alerts(&self, resource: &str) -> Result<Value, RequestRejection> {
        let mut merged = Vec::<Value>::new();
        let mut global_indexes = BTreeMap::new();
        let filter = self.parse_filter_matchers()?;
        let list_call = if resource == "alerts" {
            AlertingCall::ListAlerts
        } else {
            AlertingCall::ListAlertGroups
        };
        let (isobar_responses, other_responses) = join(
            self.fetch_filtered_lists_from_regions(list_call),
            self.fetch_third_party_alerts(resource),
        )
        .await;
        let mut responses = isobar_responses?;
        let other_responses = other_responses?;
        responses.extend(other_responses);
        if responses.is_empty() && !self.missing.missing_region_names().is_empty() {
            return Err(self.unavailable_error());
        }

        for (source, mut data) in responses {
            for mut item in data.as_array_mut().map(std::mem::take).unwrap_or_default() {
                if is_global_alert(&item) {
                    if resource == "alerts" && !matchers_select_global_alert(&filter, &item) {
                        continue;
                    }
                    let index = *global_indexes
                        .entry(format!("{}{}", item["labels"], item["receiver"]))
                        .or_insert(merged.len());
                    if let Some(existing) = merged.get_mut(index) {
                        merge_group_alerts(existing, &mut item);
                        continue;
                    }
                } else if !source.is_federation {
                    add_region_to_alert(&mut item, &source.name);
                }
                merged.push(item);
            }
        }
        Ok(merged.into())
    }

    async fn merge_notification_logs(&self) -> Result<Value, RequestRejection> {
        let mut entries = Vec::new();
        for (source, mut response) in self
            .fetch_filtered_lists_from_regions(AlertingCall::ListNotifications)
            .await?
        {
            for entry in json_array_field_mut(&mut response, "data")
                .iter_mut()
                .filter(|entry| entry.is_object())
            {
                if !source.is_federation {
                    entry["region"] = source.name.as_str().into();
                    if !is_global_alert(entry) {
                        add_region_label(entry, "labels", &source.name);
                    }
                }
                entries.push(entry.take());
            }
        }

        entries.sort_by_cached_key(|entry| {
            std::cmp::Reverse(entry["time"].as_str().and_then(model::time::parse_rfc3339))
        });
        entries.truncate(
            Some(self.params.parse_limit("limit")?)
                .filter(|limit| *limit > 0)
                .unwrap_or(usize::MAX),
        );
        Ok(json!({"status": "success", "data": entries}))
    }
}

/// Adds to the alert group `group` the alerts of the group `other` that it does not have yet.
fn merge_group_alerts(group: &mut Value, other: &mut Value) {
    if let Some(Value::Array(alerts)) = group.get_mut("alerts") {
        alerts.extend(
            json_array_field_mut(other, "alerts")
                .iter_mut()
                .map(Value::take),
        );
        let mut seen = BTreeSet::new();
        alerts.retain(|alert| seen.insert(alert["fingerprint"].to_string()));
    }
}

/// Adds the region label to an alert or an alert group. Fingerprints are salted with the region, so
/// that identical alerts from two regions get different fingerprints.
fn add_region_to_alert(item: &mut Value, region: &str) {
    let salt = alert::fingerprint_alert_labels(&Labels::empty().with_label(REGION_LABEL, region));
    let add_salt = |fingerprint: &mut Value| {
        if let Some(number) = fingerprint
            .as_str()
            .and_then(|text| u64::from_str_radix(text, 16).ok())
        {
            *fingerprint = format!("{:016x}", number ^ salt).into();
        }
    };
    add_region_label(item, "labels", region);
    item.get_mut("fingerprint").into_iter().for_each(add_salt);
    item.get_mut("status")
        .into_iter()
        .flat_map(|status| json_array_field_mut(status, "inhibitedBy"))
        .for_each(add_salt);
    json_array_field_mut(item, "alerts")
        .iter_mut()
        .for_each(|alert| add_region_to_alert(alert, region));
}
