//! Converts request parameters to query options and selectors for the frontend.

use std::time::Duration;

use model::seam::ReadLevel;
use query::{CostLimits, MissingRegions, Options, QueryError};

use crate::error::ApiError;
use crate::params::Params;
use crate::state::ApiState;

/// Parses the query options of a request, such as tenant, timeout, lookback delta and maximum
/// staleness.
pub(crate) fn parse_query_options(params: &Params) -> Result<Options, ApiError> {
    let timeout = params.parse_timeout()?;
    let lookback = params
        .parse_optional_duration_ns("lookback_delta")
        .map_err(|error| {
            ApiError::bad_data(format!("error parsing lookback delta duration: {error}"))
        })?;
    let staleness = params
        .parse_optional_duration_ns("max_staleness")
        .map_err(|error| ApiError::invalid_parameter("max_staleness", error))?;
    let read_level = match staleness.and_then(|ns| u64::try_from(ns).ok()) {
        Some(ns) if ns > 0 => ReadLevel::MaxStaleness(Duration::from_nanos(ns)),
        _ => ReadLevel::Linearizable,
    };

    let lookback_ms = lookback.map(|ns| ns / 1_000_000);
    let origin = params.origin.clone();
    let use_start_timestamps = params.parse_start_timestamps_header()?;
    let per_step = params.get("stats") == "all";
    Ok(Options {
        is_internal: false,
        counts_as_metric_read: true,
        requester: query::Requester::Client,
        uses_result_cache: false,
        tenant: params.tenant(),
        restriction: params.restriction.clone(),
        cost_limits: CostLimits::default(),
        timeout,
        lookback_ms,
        read_level,
        use_start_timestamps,
        origin,
        per_step_stats: per_step,
        missing_regions: Some(MissingRegions::new(
            params.parse_bool_flag("partial_response")?,
        )),
        for_frontend: false,
        memory: query::ResultMemory::default(),
    })
}

/// Parses the options of a request that evaluates an expression. As in Prometheus, the parameters
/// that lower a limit are ignored without the feature `query-cost`.
pub(crate) fn parse_evaluation_options(
    state: &ApiState,
    params: &Params,
) -> Result<Options, ApiError> {
    let mut options = parse_query_options(params)?;
    // The cache does not distinguish a query of this cluster from the same one of all regions.
    options.uses_result_cache =
        !params.parse_bool_flag("nocache")? && !params.parse_bool_flag("own")?;
    if state.frontend.config().has_cost_limits {
        let name = "max_query_duration";
        let duration_ns = params
            .parse_optional_duration_ns(name)
            .map_err(|error| ApiError::invalid_parameter(name, error))?;
        let duration_ns = u64::try_from(duration_ns.unwrap_or(0))
            .map_err(|_| ApiError::invalid_parameter(name, "must not be negative"))?;
        options.cost_limits = CostLimits {
            series: params.parse_limit("max_series")? as u64,
            samples: params.parse_limit("max_samples_read")? as u64,
            duration: Duration::from_nanos(duration_ns),
        };
    }
    Ok(options)
}

/// Returns the regions that are missing from the result of the query with these options.
pub(crate) fn regions_missing_from_query_result(options: &Options) -> MissingRegions {
    options.missing_regions.clone().unwrap_or_default()
}

/// Parses the `match[]` parameters. Each selector needs a matcher that does not match the empty
/// string. With `bare_errors`, error messages omit the parameter name, as in Prometheus's label
/// endpoints.
pub(crate) fn parse_selectors_with_error_style(
    state: &ApiState,
    params: &Params,
    bare_errors: bool,
) -> Result<Vec<Vec<model::Matcher>>, ApiError> {
    let to_api_error = |reason: String| {
        if bare_errors {
            ApiError::bad_data(reason)
        } else {
            ApiError::invalid_parameter("match[]", reason)
        }
    };
    let mut selectors = Vec::new();
    for text in params.match_param_values()? {
        let matchers = state
            .frontend
            .parse_selector(text)
            .map_err(|error| match error {
                QueryError::Parse(reason) => to_api_error(reason),
                other => other.into(),
            })?;
        if matchers.iter().all(model::Matcher::matches_empty) {
            return Err(to_api_error(
                "match[] must contain at least one non-empty matcher".into(),
            ));
        }
        selectors.push(matchers);
    }
    Ok(selectors)
}

/// Parses the `match[]` parameters like [`parse_selectors_with_error_style`], with error messages
/// that name the parameter.
pub(crate) fn parse_selectors(
    state: &ApiState,
    params: &Params,
) -> Result<Vec<Vec<model::Matcher>>, ApiError> {
    parse_selectors_with_error_style(state, params, false)
}
