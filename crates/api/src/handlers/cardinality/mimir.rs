//! Mimir's `/api/v1/cardinality/*` endpoints. Their responses lack the `status` and `data` envelope
//! of the Prometheus API.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::State;
use axum::response::Response;
use model::limits::ACTIVE_MS;
use model::seam::{CardinalityRequest, SeriesData};
use model::{Matcher, TimeRange};
use query::{Options, RawSelection};
use serde_json::{Value, json};

use super::{
    count_series, parse_row_limit, parse_selector_param, series_count_request,
    top_names_by_descending_rank,
};
use crate::encode::chunked::ListEncoder;
use crate::encode::push_labels;
use crate::error::ApiError;
use crate::http::body::{json_response, stream_json_response};
use crate::http::offload::run_on_query_thread;
use crate::http::response_memory::hold_query_memory_until_response_sent;
use crate::params::Params;
use crate::state::{ApiState, SharedState};

/// The time window of `count_method=inmemory` in ms: the range of a block in Mimir.
const IN_MEMORY_MS: i64 = 2 * 3_600_000;
const MAX_LABEL_NAMES: usize = 100;

fn recent_time_range(state: &ApiState, window_ms: i64) -> TimeRange {
    TimeRange {
        after: state.clock.now_ms() - window_ms,
        until: i64::MAX,
    }
}

fn parse_cardinality_request(
    state: &ApiState,
    params: &Params,
) -> Result<CardinalityRequest, ApiError> {
    match params.get("count_method") {
        "" | "inmemory" => {
            series_count_request(state, params, recent_time_range(state, IN_MEMORY_MS))
        }
        "active" => series_count_request(state, params, recent_time_range(state, ACTIVE_MS)),
        _ => Err(ApiError::invalid_parameter(
            "count_method",
            "must be inmemory or active",
        )),
    }
}

fn parse_required_selector_param(
    state: &ApiState,
    params: &Params,
) -> Result<Vec<Matcher>, ApiError> {
    Some(parse_selector_param(state, params)?)
        .filter(|matchers| !matchers.is_empty())
        .ok_or_else(|| ApiError::invalid_parameter("selector", "it is required"))
}

pub(super) async fn serve_label_names_cardinality(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let limit = parse_row_limit(&params)?;
    let labels = count_series(
        &state,
        CardinalityRequest {
            with_labels: true,
            ..parse_cardinality_request(&state, &params)?
        },
    )
    .await?
    .labels;
    let response = run_on_query_thread(move || {
        let largest = top_names_by_descending_rank(
            labels
                .iter()
                .map(|(name, (_, values))| (name.as_str(), values)),
            limit,
        )
        .into_iter();
        json!({
            "label_values_count_total": labels.values().map(|(_, values)| values).sum::<u64>(),
            "label_names_count": labels.len(),
            "cardinality": Value::from_iter(largest.map(|(name, values)| json!({"label_name": name, "label_values_count": values}))),
        })
    });
    Ok(json_response(response.await?.to_string()))
}

pub(super) async fn serve_label_values_cardinality(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let names: BTreeSet<String> = params.get_all("label_names[]").map(str::to_owned).collect();
    if names.len() > MAX_LABEL_NAMES {
        return Err(ApiError::invalid_parameter(
            "label_names[]",
            format!("at most {MAX_LABEL_NAMES} are allowed"),
        ));
    }

    let limit = parse_row_limit(&params)?;
    let selected = parse_cardinality_request(&state, &params)?;
    let report = count_series(
        &state,
        CardinalityRequest {
            count_by: Vec::from_iter(names),
            ..selected.clone()
        },
    )
    .await?;
    // As in Mimir, the total number of series ignores the selector.
    let total = match selected.matchers.is_empty() {
        true => report.series,
        false => {
            count_series(
                &state,
                CardinalityRequest {
                    matchers: Vec::new(),
                    ..selected
                },
            )
            .await?
            .series
        }
    };

    let response = run_on_query_thread(move || {
        let sums = report.by_value.iter().map(|(name, values)| {
            (
                name.as_str(),
                values.iter().map(|value| value.1).sum::<u64>(),
            )
        });
        let labels = top_names_by_descending_rank(sums.filter(|(_, series)| *series > 0), MAX_LABEL_NAMES).into_iter().map(|(name, series)| {
            let values = &report.by_value[name];
            let largest = top_names_by_descending_rank(values.iter().map(|(value, series)| (value.as_str(), *series)), limit).into_iter();
            let largest = Value::from_iter(largest.map(|(value, series)| json!({"label_value": value, "series_count": series})));
            json!({"label_name": name, "label_values_count": values.len(), "series_count": series, "cardinality": largest})
        });
        json!({"series_count_total": total, "labels": Value::from_iter(labels)})
    });
    Ok(json_response(response.await?.to_string()))
}

pub(super) async fn list_active_series(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let selectors = vec![parse_required_selector_param(&state, &params)?];
    let options = Options::for_tenant(params.tenant());
    let range = recent_time_range(&state, ACTIVE_MS);
    let series = (state.local_frontend)
        .lookup_series(selectors, range, 0, &options)
        .await?;
    let encoder = ListEncoder::new(series, push_labels, &[], &[]).with_head(r#"{"data":["#);
    hold_query_memory_until_response_sent(stream_json_response(encoder), &options.memory)
}

pub(super) async fn serve_active_histogram_metrics(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let selections = vec![RawSelection {
        matchers: parse_required_selector_param(&state, &params)?,
        range: recent_time_range(&state, ACTIVE_MS),
    }];
    let options = Options {
        is_internal: true,
        ..Options::for_tenant(params.tenant())
    };
    let visit = |metrics: &mut BTreeMap<String, Vec<usize>>, _, series: &SeriesData| {
        let Some((_, last)) = series
            .histograms
            .iter()
            .rfind(|(_, histogram)| !histogram.is_stale())
        else {
            return Ok(0);
        };
        let buckets = last.positive_buckets.len() + last.negative_buckets.len();
        metrics
            .entry(series.labels.metric_name().to_owned())
            .or_default()
            .push(buckets);
        Ok(size_of::<usize>() as u64)
    };
    let metrics = state
        .local_frontend
        .select_raw_samples("cardinality", selections, &options, BTreeMap::new(), visit)
        .await?;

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
    Ok(json_response(
        json!({"data": Value::from_iter(data)}).to_string(),
    ))
}
