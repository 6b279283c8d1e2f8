//! The Alertmanager API over all regions: the default on a standalone frontend, and elsewhere with `all_regions=true`.

mod other_stores;
mod reach;
mod silences;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use futures::future::{join, join_all};
use http::{Method, StatusCode};
use model::scope::SOURCE_REGION_LABEL;
use model::seam::BoxFuture;
use model::text::{beginning, query_escape};
use model::{Labels, Matcher, TenantId};
use query::{MissingRegions, REGION_LABEL};
use serde_json::{Value, json};

pub(crate) use self::reach::is_region_matcher;
use super::lists::{is_global, items, label};
use super::sources::{self, ListSource};
use super::{MISSING_REGIONS, for_frontend, with_missing};
use crate::error::ApiError;
use crate::handlers::alertmanager::RequestRejection;
use crate::http::body::json_text;
use crate::params::{Params, alerting_tenant};
use crate::state::ApiState;

/// Parameters that mean the same in each region.
const PASSED_ON: [&str; 10] = [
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

/// What follows the API version in a path.
fn resource(request: &Request) -> &str {
    request.uri().path().rsplit_once("/api/v").and_then(|(_, rest)| rest.get(2..)).unwrap_or_default()
}

/// Whether a request to the Alertmanager API is about all regions.
pub(crate) fn covers(state: &ApiState, request: &Request) -> bool {
    let Ok(params) = Params::of_url(request.uri()) else { return false };
    let is_set = |name| params.flag(name).unwrap_or(true);
    let is_requested = state.rules.is_none()
        || is_set("all_regions")
        || is_set("nested")
        || !params.get("region[]").is_empty();
    let is_local = is_set("own")
        || matches!(
            (request.method(), resource(request)),
            (&Method::POST, "alerts") | (_, "region/alerting" | "region/silences" | "routes")
        );
    is_requested && !is_local && !state.federation.regions().is_empty()
}

/// Boxed, because it calls the handlers of this cluster, which call it.
pub(crate) fn serve(state: Arc<ApiState>, request: Request) -> BoxFuture<'static, Response> {
    Box::pin(async move { respond(state, request).await.into_response() })
}

async fn respond(state: Arc<ApiState>, request: Request) -> Result<Response, RequestRejection> {
    let resource = resource(&request).to_owned();
    let (parts, body) = request.into_parts();
    let params = Params::of_url(&parts.uri)?;
    params.flag("all_regions")?;
    for_frontend(&state, &params)?;
    let (sources, tenant) = (sources::all(&state, &params)?, alerting_tenant(&parts, &state)?);
    let all = AllRegions { state, params, sources, tenant, missing: MissingRegions::default() };
    let data = match (&parts.method, resource.as_str(), resource.strip_prefix("silence/")) {
        (&Method::POST, ..) => all.set_silence(Request::from_parts(parts, body)).await?,
        (&Method::DELETE, _, Some(id)) => all.expire_silence(id).await?,
        (.., Some(id)) => all.silence(id).await?,
        (_, "silences", _) => all.silences().await?,
        (_, "notification_log", _) => all.notification_log().await?,
        _ => all.alerts(&resource).await?,
    };
    Ok(with_missing(json_text(data.to_string()), &all.missing))
}

/// One request.
struct AllRegions {
    state: Arc<ApiState>,
    params: Params,
    sources: Vec<ListSource>,
    tenant: Option<TenantId>,
    missing: MissingRegions,
}

type Responses<'s> = Vec<(&'s ListSource, Value)>;

/// Whether the matchers on the region allow `source`. A federation decides for its own regions.
fn allows(matchers: &[Matcher], source: &ListSource) -> bool {
    source.is_federation || reach::allows_local(matchers, &source.name)
}

/// Whether the matchers on the region allow a global alert, as they would in a silence.
fn allows_source_region(matchers: &[Matcher], alert: &Value) -> bool {
    reach::allows_global(matchers, alert["labels"][SOURCE_REGION_LABEL].as_str().unwrap_or_default())
}

impl AllRegions {
    /// Sends each region the path and body that `request` gives for it, if any. Fails if none succeeds; 404 is no failure.
    async fn send(
        &self,
        method: Method,
        request: impl Fn(&ListSource) -> Option<(String, Vec<u8>)>,
    ) -> Result<Responses<'_>, RequestRejection> {
        let mut calls = Vec::new();
        for source in self.sources.iter().filter(|source| source.is_isobar) {
            let (Some((path, body)), method) = (request(source), method.clone()) else { continue };
            calls.push(async move {
                (source, source.alerting(&self.state, self.tenant.as_ref(), method, &path, body).await)
            });
        }
        let (mut all, mut rejection, mut has_failed) = (Vec::new(), None, false);
        for (source, outcome) in join_all(calls).await {
            let error = match outcome.map(http::Response::into_parts) {
                Ok((head, _)) if head.status == StatusCode::NOT_FOUND => continue,
                Ok((head, body)) => {
                    match serde_json::from_slice::<Value>(if body.is_empty() { b"null" } else { &body }) {
                        Ok(data) if head.status.is_success() => {
                            let nested =
                                head.headers.get(MISSING_REGIONS).and_then(|names| names.to_str().ok());
                            nested
                                .iter()
                                .flat_map(|names| names.split(','))
                                .for_each(|name| self.note(name, "not available to its federation"));
                            all.push((source, data));
                            continue;
                        }
                        Ok(data) if head.status.is_client_error() => {
                            let text = [&data, &data["message"], &data["error"]]
                                .into_iter()
                                .find_map(Value::as_str)
                                .unwrap_or_default();
                            rejection = Some(RequestRejection::Said(head.status, text.to_owned()));
                            text.to_owned()
                        }
                        _ => format!(
                            "HTTP status {}: {}",
                            head.status,
                            beginning(&String::from_utf8_lossy(&body), 300)
                        ),
                    }
                }
                Err(failure) => failure.message,
            };
            has_failed = true;
            self.note(&source.name, &error);
        }
        if all.is_empty() && has_failed {
            return Err(rejection.unwrap_or_else(|| self.unavailable()));
        }
        Ok(all)
    }

    fn unavailable(&self) -> RequestRejection {
        ApiError::busy(self.missing.list().join("; "), Duration::from_secs(2)).into()
    }

    fn note(&self, region: &str, error: &str) {
        self.missing.note(region.to_owned(), format!("region {region}: {error}"));
    }

    fn filter(&self) -> Result<Vec<Matcher>, RequestRejection> {
        self.params
            .all("filter")
            .map(|text| alert::parse_matcher(text).map_err(RequestRejection::bad))
            .collect()
    }

    /// `path` with the parameters for `source`, whose alerts have no region label.
    fn path_for(&self, source: &ListSource, path: &str, names: &[&str]) -> (String, Vec<u8>) {
        let names_region =
            |text: &str| alert::parse_matcher(text).is_ok_and(|matcher| is_region_matcher(&matcher));
        let passed = self.params.pairs().iter().filter(|(name, value)| {
            names.contains(&name.as_str()) && (source.is_federation || !names_region(value))
        });
        let query: Vec<String> =
            passed.map(|(name, value)| format!("{name}={}", query_escape(value))).collect();
        (format!("{path}?{}", query.join("&")), Vec::new())
    }

    async fn list(&self, path: &str) -> Result<Responses<'_>, RequestRejection> {
        let filter = self.filter()?;
        self.send(Method::GET, |source| {
            (source.is_selected(&self.params) && allows(&filter, source))
                .then(|| self.path_for(source, path, &PASSED_ON))
        })
        .await
    }

    /// Alerts or their groups; global ones once.
    async fn alerts(&self, resource: &str) -> Result<Value, RequestRejection> {
        let (mut all, mut global) = (Vec::<Value>::new(), BTreeMap::new());
        let filter = self.filter()?;
        let path = format!("/api/v2/{resource}");
        let (of_isobar, of_others) = join(self.list(&path), self.alerts_of_other_stores(resource)).await;
        let (mut responses, of_others) = (of_isobar?, of_others?);
        responses.extend(of_others);
        if responses.is_empty() && !self.missing.regions().is_empty() {
            return Err(self.unavailable());
        }

        for (source, mut data) in responses {
            for mut item in data.as_array_mut().map(std::mem::take).unwrap_or_default() {
                if is_global(&item) {
                    if resource == "alerts" && !allows_source_region(&filter, &item) {
                        continue;
                    }
                    let at =
                        *global.entry(format!("{}{}", item["labels"], item["receiver"])).or_insert(all.len());
                    if let Some(known) = all.get_mut(at) {
                        add_alerts(known, &mut item);
                        continue;
                    }
                } else if !source.is_federation {
                    mark(&mut item, &source.name);
                }
                all.push(item);
            }
        }
        Ok(all.into())
    }

    async fn notification_log(&self) -> Result<Value, RequestRejection> {
        let mut all = Vec::new();
        for (source, mut response) in self.list("/api/v1/notification_log").await? {
            for entry in items(&mut response, "data").iter_mut().filter(|entry| entry.is_object()) {
                if !source.is_federation {
                    entry["region"] = source.name.as_str().into();
                    if !is_global(entry) {
                        label(entry, "labels", &source.name);
                    }
                }
                all.push(entry.take());
            }
        }
        all.sort_by_cached_key(|entry| {
            std::cmp::Reverse(entry["time"].as_str().and_then(model::time::parse_rfc3339))
        });
        all.truncate(Some(self.params.limit("limit")?).filter(|limit| *limit > 0).unwrap_or(usize::MAX));
        Ok(json!({"status": "success", "data": all}))
    }
}

/// Adds the alerts that only `other` has to `group`.
fn add_alerts(group: &mut Value, other: &mut Value) {
    if let Some(Value::Array(alerts)) = group.get_mut("alerts") {
        alerts.extend(items(other, "alerts").iter_mut().map(Value::take));
        let mut seen = BTreeSet::new();
        alerts.retain(|alert| seen.insert(alert["fingerprint"].to_string()));
    }
}

/// Gives an alert or a group its region. Equal alerts of two regions need different fingerprints.
fn mark(item: &mut Value, region: &str) {
    let salt = alert::fingerprint(&Labels::empty().with(REGION_LABEL, region));
    let salted = |fingerprint: &mut Value| {
        if let Some(number) = fingerprint.as_str().and_then(|text| u64::from_str_radix(text, 16).ok()) {
            *fingerprint = format!("{:016x}", number ^ salt).into();
        }
    };
    label(item, "labels", region);
    item.get_mut("fingerprint").into_iter().for_each(salted);
    item.get_mut("status").into_iter().flat_map(|status| items(status, "inhibitedBy")).for_each(salted);
    items(item, "alerts").iter_mut().for_each(|alert| mark(alert, region));
}
