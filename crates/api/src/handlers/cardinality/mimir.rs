//! Mimir's `/api/v1/cardinality/*`. Their responses have no envelope.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::State;
use axum::response::Response;
use model::limits::ACTIVE_MS;
use model::seam::{CardinalityRequest, SeriesData};
use model::{Matcher, TimeRange};
use query::{Options, RawSelection};
use serde_json::{Value, json};

use super::{count, request, rows, selector, top};
use crate::encode::{push_labels, push_list};
use crate::error::ApiError;
use crate::http::body::json_text;
use crate::http::offload::compute;
use crate::params::Params;
use crate::state::{ApiState, SharedState};

/// What `count_method=inmemory` covers, ms: the range of a block in Mimir.
const IN_MEMORY_MS: i64 = 2 * 3_600_000;
const MAX_LABEL_NAMES: usize = 100;

fn since(state: &ApiState, ms: i64) -> TimeRange {
    TimeRange { after: state.clock.now_ms() - ms, until: i64::MAX }
}

fn recent(state: &ApiState, params: &Params) -> Result<CardinalityRequest, ApiError> {
    match params.get("count_method") {
        "" | "inmemory" => request(state, params, since(state, IN_MEMORY_MS)),
        "active" => request(state, params, since(state, ACTIVE_MS)),
        _ => Err(ApiError::parameter("count_method", "must be inmemory or active")),
    }
}

fn required_selector(state: &ApiState, params: &Params) -> Result<Vec<Matcher>, ApiError> {
    Some(selector(state, params)?)
        .filter(|all| !all.is_empty())
        .ok_or_else(|| ApiError::parameter("selector", "it is required"))
}

pub(super) async fn label_names(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let limit = rows(&params)?;
    let labels =
        count(&state, CardinalityRequest { with_labels: true, ..recent(&state, &params)? }).await?.labels;
    let response = compute(move || {
        let largest =
            top(labels.iter().map(|(name, (_, values))| (name.as_str(), values)), limit).into_iter();
        json!({
            "label_values_count_total": labels.values().map(|(_, values)| values).sum::<u64>(),
            "label_names_count": labels.len(),
            "cardinality": Value::from_iter(largest.map(|(name, values)| json!({"label_name": name, "label_values_count": values}))),
        })
    });
    Ok(json_text(response.await?.to_string()))
}

pub(super) async fn label_values(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let names: BTreeSet<String> = params.all("label_names[]").map(str::to_owned).collect();
    if names.len() > MAX_LABEL_NAMES {
        return Err(ApiError::parameter("label_names[]", format!("at most {MAX_LABEL_NAMES} are allowed")));
    }
    let (limit, selected) = (rows(&params)?, recent(&state, &params)?);
    let report =
        count(&state, CardinalityRequest { count_by: Vec::from_iter(names), ..selected.clone() }).await?;
    // In Mimir the total ignores the selector.
    let total = match selected.matchers.is_empty() {
        true => report.series,
        false => count(&state, CardinalityRequest { matchers: Vec::new(), ..selected }).await?.series,
    };
    let response = compute(move || {
        let sums = report
            .by_value
            .iter()
            .map(|(name, values)| (name.as_str(), values.iter().map(|value| value.1).sum::<u64>()));
        let labels = top(sums.filter(|(_, series)| *series > 0), MAX_LABEL_NAMES).into_iter().map(|(name, series)| {
            let values = &report.by_value[name];
            let largest = top(values.iter().map(|(value, series)| (value.as_str(), *series)), limit).into_iter();
            let largest = Value::from_iter(largest.map(|(value, series)| json!({"label_value": value, "series_count": series})));
            json!({"label_name": name, "label_values_count": values.len(), "series_count": series, "cardinality": largest})
        });
        json!({"series_count_total": total, "labels": Value::from_iter(labels)})
    });
    Ok(json_text(response.await?.to_string()))
}

pub(super) async fn active_series(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let selectors = vec![required_selector(&state, &params)?];
    let series =
        state.own.series(selectors, since(&state, ACTIVE_MS), 0, &Options::of(params.tenant())).await?;
    let response = compute(move || {
        let mut out = String::from(r#"{"data":"#);
        push_list(&mut out, &series, push_labels);
        out + "}"
    });
    Ok(json_text(response.await?))
}

pub(super) async fn histograms(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let wanted =
        vec![RawSelection { matchers: required_selector(&state, &params)?, range: since(&state, ACTIVE_MS) }];
    let options = Options { is_internal: true, ..Options::of(params.tenant()) };
    let each = |metrics: &mut BTreeMap<String, Vec<usize>>, _, series: &SeriesData| {
        let Some((_, last)) = series.histograms.iter().rfind(|(_, histogram)| !histogram.is_stale()) else {
            return Ok(0);
        };
        let buckets = last.positive_buckets.len() + last.negative_buckets.len();
        metrics.entry(series.labels.metric_name().to_owned()).or_default().push(buckets);
        Ok(size_of::<usize>() as u64)
    };
    let metrics = state.own.select("cardinality", wanted, &options, BTreeMap::new(), each).await?;
    let data = metrics.iter().map(|(name, buckets)| {
        let sum: usize = buckets.iter().sum();
        json!({
            "metric": name,
            "series_count": buckets.len(),
            "bucket_count": sum,
            "avg_bucket_count": sum as f64 / buckets.len() as f64,
            "min_bucket_count": buckets.iter().min(),
            "max_bucket_count": buckets.iter().max(),
        })
    });
    Ok(json_text(json!({"data": Value::from_iter(data)}).to_string()))
}
