//! Federation (`/federate`): the newest sample of each matching series, as a target that another
//! Prometheus scrapes (upstream: `web/federate.go`). Errors are plain text, as scrapers expect
//! here.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use formats::expose::{self, Exposition, Value};
use http::{HeaderMap, header};
use model::seam::SeriesData;
use model::{Histogram, Labels, TimeRange, is_stale};
use query::{QueryError, RawSelection};

use crate::error::ApiError;
use crate::http::offload::run_on_query_thread;
use crate::http::response_memory::hold_query_memory_until_response_sent;
use crate::options::parse_query_options;
use crate::params::{Params, ReadParams};
use crate::state::{ApiState, SharedState};

pub(crate) async fn serve_federate(
    State(state): SharedState,
    headers: HeaderMap,
    ReadParams(params): ReadParams,
) -> Response {
    match build_federate_response(&state, &headers, &params).await {
        Ok(response) => response,
        Err(error) => error.into_text_response(),
    }
}

enum LatestValue {
    Float(f64),
    Histogram(Arc<Histogram>),
}

/// The latest sample of each series, ordered like the response: by metric name, then by labels.
type FederatedSeries = BTreeMap<(String, Labels), (i64, LatestValue)>;

async fn build_federate_response(
    state: &ApiState,
    headers: &HeaderMap,
    params: &Params,
) -> Result<Response, ApiError> {
    let accept = headers
        .get_all(header::ACCEPT)
        .iter()
        .filter_map(|v| v.to_str().ok());
    let accept = accept.collect::<Vec<_>>().join(",");
    let mut exposition = Exposition::new(expose::negotiate_federation_format(&accept));
    let content_type = exposition.content_type();

    let now = state.clock.now_ms();
    let range = TimeRange::from_inclusive_bounds(
        now.saturating_sub(state.frontend.config().lookback_ms),
        now,
    );
    let mut selections = Vec::new();
    for text in params.match_param_values()? {
        let matchers = state
            .frontend
            .parse_selector(text)
            .map_err(|error| match error {
                QueryError::Parse(message) => ApiError::bad_data(message),
                other => other.into(),
            })?;
        selections.push(RawSelection { matchers, range });
    }

    let mut series = FederatedSeries::new();
    let options = parse_query_options(params)?;
    if !selections.is_empty() {
        series = state
            .frontend
            .select_raw_samples(
                "federate",
                selections,
                &options,
                series,
                record_latest_sample_for_federate,
            )
            .await?;
    }

    let external = external_labels_for_federate(state);
    let text = run_on_query_thread(move || {
        for ((name, labels), (timestamp, newest)) in series {
            let series_labels = labels
                .iter()
                .filter(|(label, _)| *label != model::METRIC_NAME);
            let added_labels = external
                .iter()
                .filter(|(label, _)| labels.get(label).is_none());
            let pairs = series_labels
                .chain(added_labels.map(|(name, value)| (name.as_str(), value.as_str())));
            let value = match &newest {
                LatestValue::Float(value) => Value::Float(*value),
                LatestValue::Histogram(histogram) => Value::Histogram(histogram),
            };
            exposition.add_series(&name, pairs, value, timestamp);
            query::yield_if_time_slice_expired();
        }
        exposition.finish()
    });
    hold_query_memory_until_response_sent(
        ([(header::CONTENT_TYPE, content_type)], text.await?).into_response(),
        &options.memory,
    )
}

/// Returns the sorted external labels. They include an empty `instance` by default, so that the
/// scraper does not add its own.
fn external_labels_for_federate(state: &ApiState) -> BTreeMap<String, String> {
    let labels = (state.external_labels)();
    let mut sorted: BTreeMap<String, String> = labels
        .iter()
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    sorted.entry("instance".to_owned()).or_default();
    sorted
}

/// Records the latest sample of a series, unless it is a staleness marker. Returns the bytes to
/// charge to the query's memory budget.
fn record_latest_sample_for_federate(
    series: &mut FederatedSeries,
    _: usize,
    data: &SeriesData,
) -> Result<u64, QueryError> {
    let Some(last) = data.timestamps.len().checked_sub(1) else {
        return Ok(0);
    };
    let name = data.labels.metric_name();
    if name.is_empty() {
        return Ok(0);
    }

    let newest = match data
        .histograms
        .last()
        .filter(|(position, _)| *position as usize == last)
    {
        Some((_, histogram)) if histogram.is_stale() => return Ok(0),
        Some((_, histogram)) => LatestValue::Histogram(Arc::clone(histogram)),
        None if is_stale(data.values[last]) => return Ok(0),
        None => LatestValue::Float(data.values[last]),
    };
    series.insert(
        (name.to_owned(), data.labels.clone()),
        (data.timestamps[last], newest),
    );
    // The labels are charged twice, because two copies are in memory while the response is encoded.
    Ok((2 * (name.len() + data.labels.as_bytes().len()) + 128) as u64)
}
