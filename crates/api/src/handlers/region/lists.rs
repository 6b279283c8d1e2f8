//! Merges the rules, alerts and targets of all regions and adds the region label. As with the nodes of a cluster, a region
//! that does not respond causes a warning.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use model::scope::{GLOBAL, SCOPE_LABEL};
use model::text::query_escape;
use model::{Failure, Matcher};
use query::{MissingRegions, REGION_LABEL};
use serde_json::{Value, json};

use super::sources::{self, ListSource, buffered};
use super::{for_frontend, success_lacking};
use crate::error::ApiError;
use crate::handlers::rules::{RuleFilter, unknown_token};
use crate::params::Params;
use crate::state::{ApiState, SharedState};

/// Parameters that mean the same in each region.
const PASSED_ON: [&str; 6] = ["type", "rule_name[]", "rule_group[]", "exclude_alerts", "state", "scrapePool"];

/// What the regions said.
struct Gathered {
    /// The `data` of each.
    answers: Vec<(ListSource, Value)>,
    warnings: Vec<String>,
    lacks: MissingRegions,
}

impl Gathered {
    /// Asks all regions for `/api/v1/{name}`; `None` where the request is about this cluster alone.
    async fn of(state: &Arc<ApiState>, params: &Params, name: &str) -> Result<Option<Self>, ApiError> {
        for_frontend(state, params)?;
        let mut regions = sources::all(state, params)?;
        regions.retain(|region| region.is_selected(params));
        if regions.is_empty() || params.flag("own")? {
            return Ok(None);
        }
        let passed = params.pairs().iter().filter(|(name, _)| PASSED_ON.contains(&name.as_str()));
        let query: Vec<String> =
            passed.map(|(name, value)| format!("{}={}", query_escape(name), query_escape(value))).collect();
        let (path, tenant) = (format!("/api/v1/{name}?{}", query.join("&")), params.tenant());
        let get = |region: &ListSource| {
            let (link, path, tenant) = (region.link.clone(), &path, &tenant);
            async move {
                match link {
                    Some(link) => link.get(tenant, path).await,
                    None => {
                        let response = own(state, params.only(&PASSED_ON), name)
                            .await
                            .map_err(|error| Failure::internal(error.message))?;
                        Ok(Some(buffered(response).await?.into_body()))
                    }
                }
            }
        };
        let bodies = futures::future::join_all(regions.iter().map(get).collect::<Vec<_>>()).await;
        let mut all = Self { answers: Vec::new(), warnings: Vec::new(), lacks: MissingRegions::default() };
        for (region, body) in regions.into_iter().zip(bodies) {
            // These very responses may have shown that this cluster is listed.
            if region.link.is_none() && state.federation.listed_self().is_some() {
                continue;
            }
            let Some(body) = body.map_err(|failure| failure.message).transpose() else { continue };
            let name = &region.name;
            match body.and_then(|body| {
                serde_json::from_slice::<Value>(&body).map_err(|e| format!("invalid JSON: {e}"))
            }) {
                Ok(mut answer) => {
                    let warnings = items(&mut answer, "warnings").iter().filter_map(Value::as_str);
                    all.warnings.extend(warnings.map(|warning| format!("region {name}: {warning}")));
                    all.answers.extend(answer.get_mut("data").map(|data| (region, data.take())));
                }
                Err(why) => all.lacks.note(name.clone(), format!("region {name} is not available: {why}")),
            }
        }
        Ok(Some(all))
    }

    /// The lists `key` of all regions as one; `mark` is given each item with the name of its region.
    fn list(&mut self, key: &str, mark: impl Fn(&mut Value, &str)) -> Vec<Value> {
        let mut all = Vec::new();
        for (region, data) in &mut self.answers {
            for item in items(data, key) {
                // A federation has marked what it gives.
                if !region.is_federation {
                    mark(item, &region.name);
                }
                all.push(item.take());
            }
        }
        all
    }

    fn answer(self, data: &Value) -> Response {
        success_lacking(&self.lacks, self.warnings, |out| out.push_str(&data.to_string()))
    }
}

/// The list `name` of this cluster.
async fn own(state: &Arc<ApiState>, params: Params, name: &str) -> Result<Response, ApiError> {
    use crate::handlers::{rules, targets};
    let state = State(Arc::clone(state));
    match name {
        "alerts" => Ok(rules::alerts(state, params).await),
        "rules" => rules::rules(state, params).await,
        "targets" => targets::targets(state, params).await,
        _ => targets::scrape_pools(state, params).await,
    }
}

/// Whether an alert, or a group of them, comes from a global rule and so belongs to no region.
pub(super) fn is_global(item: &Value) -> bool {
    item["labels"][SCOPE_LABEL] == GLOBAL
}

/// The list `key` of an object; empty where there is none.
pub(super) fn items<'v>(of: &'v mut Value, key: &str) -> &'v mut [Value] {
    of.get_mut(key).and_then(Value::as_array_mut).map_or(&mut [], Vec::as_mut_slice)
}

/// Puts the region among the labels that `item` has at `key`.
pub(super) fn label(item: &mut Value, key: &str, region: &str) {
    let labels = item.as_object_mut().map(|item| item.entry(key).or_insert(Value::Null));
    if let Some(labels @ (Value::Null | Value::Object(_))) = labels {
        labels[REGION_LABEL] = region.into();
    }
}

pub(crate) async fn alerts(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let Some(mut all) = Gathered::of(&state, &params, "alerts").await? else {
        return Ok(crate::handlers::rules::alerts(State(state), params).await);
    };
    let mut alerts = all.list("alerts", |alert, region| {
        if !is_global(alert) {
            label(alert, "labels", region);
        }
    });
    // A global alert is listed once, as firing if it fires in any region.
    alerts.sort_by_key(|alert| is_global(alert) && alert["state"] != "firing");
    let mut seen = BTreeSet::new();
    alerts.retain(|alert| !is_global(alert) || seen.insert(alert["labels"].to_string()));
    Ok(all.answer(&json!({"alerts": alerts})))
}

pub(crate) async fn targets(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let Some(mut all) = Gathered::of(&state, &params, "targets").await? else {
        return crate::handlers::targets::targets(State(state), params).await;
    };
    let active = all.list("activeTargets", |target, region| label(target, "labels", region));
    let dropped = all.list("droppedTargets", |target, region| label(target, "discoveredLabels", region));
    let mut counts = json!({});
    for (pool, count) in
        all.answers.iter().filter_map(|(_, data)| data["droppedTargetCounts"].as_object()).flatten()
    {
        counts[pool] = counts[pool].as_u64().unwrap_or(0).saturating_add(count.as_u64().unwrap_or(0)).into();
    }
    Ok(all
        .answer(&json!({"activeTargets": active, "droppedTargets": dropped, "droppedTargetCounts": counts})))
}

pub(crate) async fn scrape_pools(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let Some(mut all) = Gathered::of(&state, &params, "scrape_pools").await? else {
        return crate::handlers::targets::scrape_pools(State(state), params).await;
    };
    let mut pools = all.list("scrapePools", |_, _| ());
    pools.sort_by(|a, b| a.as_str().cmp(&b.as_str()));
    pools.dedup();
    Ok(all.answer(&json!({"scrapePools": pools})))
}

fn mark_group(group: &mut Value, region: &str) {
    // Clients tell groups apart by file and name, which regions have in common.
    if let Some(Value::String(file)) = group.get_mut("file") {
        *file = format!("{region}:{file}");
    }
    for rule in items(group, "rules") {
        label(rule, "labels", region);
        items(rule, "alerts").iter_mut().for_each(|alert| label(alert, "labels", region));
    }
}

pub(crate) async fn rules(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let wanted = RuleFilter::read(&state, &params)?;
    let Some(mut all) = Gathered::of(&state, &params, "rules").await? else {
        return crate::handlers::rules::rules(State(state), params).await;
    };
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let token = |group: &Value| {
        query_escape(&format!("{};{}", text(&group["file"]), text(&group["name"]))).replace(['%', '+'], "_")
    };
    let mut groups = all.list("groups", mark_group);
    let next = params.get("group_next_token");
    if !next.is_empty() {
        groups.drain(
            ..groups.iter().position(|group| token(group) == next).ok_or_else(|| unknown_token(next))?,
        );
    }
    groups.retain_mut(|group| {
        let named = wanted.named("file[]", &text(&group["file"]));
        let Some(Value::Array(rules)) = group.get_mut("rules") else { return false };
        rules.retain(|rule| {
            named && wanted.matches(|m: &Matcher| m.matches(&text(&rule["labels"][m.name()])))
        });
        !rules.is_empty()
    });
    let mut data = json!({});
    if let Some(next) = groups.get(wanted.most).filter(|_| wanted.most > 0) {
        data["groupNextToken"] = token(next).into();
        groups.truncate(wanted.most);
    }
    data["groups"] = groups.into();
    Ok(all.answer(&data))
}
