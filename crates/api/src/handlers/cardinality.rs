//! Cardinality statistics: Mimir's endpoints, the `explorer` with its `suggestions`, and metric `reads`.

mod explorer;
mod mimir;
mod reads;
mod suggestions;

use std::cmp::Reverse;

use axum::routing::get;
use model::seam::{CardinalityReport, CardinalityRequest};
use model::{Matcher, TimeRange};

use crate::endpoints::{Parameter, READ, ResponseMedia, RouteTable, optional, required};
use crate::error::ApiError;
use crate::http::access::AccessScope;
use crate::params::Params;
use crate::state::ApiState;

const DAY_MS: i64 = 86_400_000;
/// The default and the largest `limit`, as in Mimir.
const ROWS: (usize, usize) = (20, 500);

const SELECTOR: Parameter = optional("selector", "up");
const METHOD: Parameter = optional("count_method", "active");
const LIMIT: Parameter = optional("limit", "20");
const NAMES: &[Parameter] = &[SELECTOR, METHOD, LIMIT];
const VALUES: &[Parameter] = &[required("label_names[]", "job"), SELECTOR, METHOD, LIMIT];
const ACTIVE: &[Parameter] = &[required("selector", "up")];
const EXPLORE: &[Parameter] =
    &[SELECTOR, optional("date", "2026-01-31"), optional("label", "pod"), optional("sort", "growth"), LIMIT];
const READS: &[Parameter] = &[optional("le", "0"), optional("match_pattern", "node_"), LIMIT];

pub(crate) fn paths(table: RouteTable) -> RouteTable {
    let rows = [
        (
            "cardinality/label_names",
            NAMES,
            "Label names by their number of values, as in Mimir",
            get(mimir::label_names).post(mimir::label_names),
        ),
        (
            "cardinality/label_values",
            VALUES,
            "Label values by their number of series, as in Mimir",
            get(mimir::label_values).post(mimir::label_values),
        ),
        (
            "cardinality/active_series",
            ACTIVE,
            "Label sets of active series, as in Mimir",
            get(mimir::active_series).post(mimir::active_series),
        ),
        (
            "cardinality/active_native_histogram_metrics",
            ACTIVE,
            "Bucket counts of active native histograms, as in Mimir",
            get(mimir::histograms).post(mimir::histograms),
        ),
        (
            "status/cardinality",
            EXPLORE,
            "Series of a day and the day before, by metric, label and job",
            get(explorer::explore).post(explorer::explore),
        ),
        (
            "status/metric_names_stats",
            READS,
            "Reads by metric name, as in VictoriaMetrics",
            get(reads::statistics).post(reads::statistics),
        ),
    ];
    rows.into_iter().fold(table.about(AccessScope::Answers), |table, (path, parameters, summary, handler)| {
        table.add(&format!("/api/v1/{path}"), READ, parameters, ResponseMedia::Json, summary, handler)
    })
}

fn selector(state: &ApiState, params: &Params) -> Result<Vec<Matcher>, ApiError> {
    let matchers = match params.get("selector").trim() {
        "" | "{}" => Vec::new(),
        text => state.own.parse_selector(text).map_err(|error| ApiError::parameter("selector", error))?,
    };
    if matchers.iter().any(|matcher| matcher.name() == query::REGION_LABEL) {
        return Err(ApiError::parameter(
            "selector",
            "cardinality statistics cover this cluster only; request them from the region",
        ));
    }
    Ok(matchers)
}

fn rows(params: &Params) -> Result<usize, ApiError> {
    match params.limit("limit")? {
        _ if params.get("limit").is_empty() => Ok(ROWS.0),
        limit if limit > ROWS.1 => Err(ApiError::parameter("limit", format!("must not exceed {}", ROWS.1))),
        limit => Ok(limit),
    }
}

/// A request for the number of selected series alone.
fn request(state: &ApiState, params: &Params, range: TimeRange) -> Result<CardinalityRequest, ApiError> {
    let (tenant, matchers) = (params.tenant(), selector(state, params)?);
    Ok(CardinalityRequest {
        tenant,
        matchers,
        range,
        count_by: Vec::new(),
        with_labels: false,
        with_bytes: false,
        focus: None,
    })
}

async fn count(state: &ApiState, request: CardinalityRequest) -> Result<CardinalityReport, ApiError> {
    match &state.cardinality {
        Some(source) => Ok(source.count(request).await?),
        None => Ok(CardinalityReport::default()),
    }
}

/// The `limit` names with the highest rank, descending; equal ones by name.
fn top<'n, R: Ord>(ranked: impl Iterator<Item = (&'n str, R)>, limit: usize) -> Vec<(&'n str, R)> {
    let mut all: Vec<_> = ranked.map(|(name, rank)| (Reverse(rank), name)).collect();
    if all.len() > limit {
        all.select_nth_unstable(limit);
        all.truncate(limit);
    }
    all.sort_unstable();
    all.into_iter().map(|(Reverse(rank), name)| (name, rank)).collect()
}
