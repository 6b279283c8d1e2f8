//! The cardinality endpoints: Mimir's cardinality API, the cardinality explorer with its
//! suggestions for reducing series, and the read statistics of metrics.

mod explorer;
mod mimir;
mod reads;
mod suggestions;

use std::cmp::Reverse;

use axum::routing::get;
use model::seam::{CardinalityReport, CardinalityRequest};
use model::{Matcher, TimeRange};

use crate::endpoints::{
    GET_OR_POST, Parameter, ResponseMedia, RouteTable, optional_query_param, required_query_param,
};
use crate::error::ApiError;
use crate::http::access::AccessScope;
use crate::http::work_bounds::WorkBound;
use crate::params::Params;
use crate::state::ApiState;

const DAY_MS: i64 = 86_400_000;
/// The default and the maximum of the `limit` parameter, which is the number of rows in a response.
/// Both are as in Mimir.
const DEFAULT_AND_MAX_ROWS: (usize, usize) = (20, 500);

const SELECTOR: Parameter = optional_query_param("selector", "up");
const METHOD: Parameter = optional_query_param("count_method", "active");
const LIMIT: Parameter = optional_query_param("limit", "20");
const LABEL_NAMES_PARAMS: &[Parameter] = &[SELECTOR, METHOD, LIMIT];
const LABEL_VALUES_PARAMS: &[Parameter] = &[
    required_query_param("label_names[]", "job"),
    SELECTOR,
    METHOD,
    LIMIT,
];
const ACTIVE_SERIES_PARAMS: &[Parameter] = &[required_query_param("selector", "up")];
const EXPLORER_PARAMS: &[Parameter] = &[
    SELECTOR,
    optional_query_param("date", "2026-01-31"),
    optional_query_param("label", "pod"),
    optional_query_param("sort", "growth"),
    LIMIT,
];
const READ_STATS_PARAMS: &[Parameter] = &[
    optional_query_param("le", "0"),
    optional_query_param("match_pattern", "node_"),
    LIMIT,
];

pub(crate) fn add_cardinality_routes(table: RouteTable) -> RouteTable {
    let rows = [
        (
            "cardinality/label_names",
            LABEL_NAMES_PARAMS,
            "Label names by their number of values, as in Mimir",
            get(mimir::serve_label_names_cardinality).post(mimir::serve_label_names_cardinality),
        ),
        (
            "cardinality/label_values",
            LABEL_VALUES_PARAMS,
            "Label values by their number of series, as in Mimir",
            get(mimir::serve_label_values_cardinality).post(mimir::serve_label_values_cardinality),
        ),
        (
            "cardinality/active_series",
            ACTIVE_SERIES_PARAMS,
            "Label sets of active series, as in Mimir",
            get(mimir::list_active_series).post(mimir::list_active_series),
        ),
        (
            "cardinality/active_native_histogram_metrics",
            ACTIVE_SERIES_PARAMS,
            "Bucket counts of active native histograms, as in Mimir",
            get(mimir::serve_active_histogram_metrics).post(mimir::serve_active_histogram_metrics),
        ),
        (
            "status/cardinality",
            EXPLORER_PARAMS,
            "Series of a day and the day before, by metric, label and job",
            get(explorer::explore_cardinality).post(explorer::explore_cardinality),
        ),
        (
            "status/metric_names_stats",
            READ_STATS_PARAMS,
            "Reads by metric name, as in VictoriaMetrics",
            get(reads::metric_names_stats).post(reads::metric_names_stats),
        ),
    ];
    rows.into_iter().fold(
        table.with_access_scope(AccessScope::TenantRead),
        |table, (path, parameters, summary, handler)| {
            table.add_route(
                &format!("/api/v1/{path}"),
                GET_OR_POST,
                parameters,
                ResponseMedia::Json,
                WorkBound::List,
                summary,
                handler,
            )
        },
    )
}

fn parse_selector_param(state: &ApiState, params: &Params) -> Result<Vec<Matcher>, ApiError> {
    let matchers = match params.get("selector").trim() {
        "" | "{}" => Vec::new(),
        text => state
            .local_frontend
            .parse_selector(text)
            .map_err(|error| ApiError::invalid_parameter("selector", error))?,
    };
    if matchers
        .iter()
        .any(|matcher| matcher.name() == query::REGION_LABEL)
    {
        return Err(ApiError::invalid_parameter(
            "selector",
            "cardinality statistics cover this cluster only; request them from the region",
        ));
    }
    Ok(matchers)
}

fn parse_row_limit(params: &Params) -> Result<usize, ApiError> {
    match params.parse_limit("limit")? {
        _ if params.get("limit").is_empty() => Ok(DEFAULT_AND_MAX_ROWS.0),
        limit if limit > DEFAULT_AND_MAX_ROWS.1 => Err(ApiError::invalid_parameter(
            "limit",
            format!("must not exceed {}", DEFAULT_AND_MAX_ROWS.1),
        )),
        limit => Ok(limit),
    }
}

/// Builds a request that only counts the selected series, without any breakdown.
fn series_count_request(
    state: &ApiState,
    params: &Params,
    range: TimeRange,
) -> Result<CardinalityRequest, ApiError> {
    let tenant = params.tenant();
    let matchers = parse_selector_param(state, params)?;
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

async fn count_series(
    state: &ApiState,
    request: CardinalityRequest,
) -> Result<CardinalityReport, ApiError> {
    match &state.cardinality {
        Some(source) => Ok(source.count_series(request).await?),
        None => Ok(CardinalityReport::default()),
    }
}

/// Returns the `limit` names with the highest rank, in descending order. Ties are ordered by name.
fn top_names_by_descending_rank<'n, R: Ord>(
    ranked: impl Iterator<Item = (&'n str, R)>,
    limit: usize,
) -> Vec<(&'n str, R)> {
    let mut entries: Vec<_> = ranked.map(|(name, rank)| (Reverse(rank), name)).collect();
    if entries.len() > limit {
        entries.select_nth_unstable(limit);
        entries.truncate(limit);
    }
    entries.sort_unstable();
    entries
        .into_iter()
        .map(|(Reverse(rank), name)| (name, rank))
        .collect()
}
