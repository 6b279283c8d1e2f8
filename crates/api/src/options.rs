//! Converts request parameters to query options and selectors for the frontend.

use std::time::Duration;

use model::seam::ReadLevel;
use query::{MissingRegions, Options, QueryError};

use crate::error::ApiError;
use crate::params::Params;
use crate::state::ApiState;

/// Tenant, timeout, lookback, freshness.
pub(crate) fn options(params: &Params) -> Result<Options, ApiError> {
    let timeout = params.timeout()?;
    let lookback = params
        .duration_ns("lookback_delta")
        .map_err(|why| ApiError::bad_data(format!("error parsing lookback delta duration: {why}")))?;
    let staleness =
        params.duration_ns("max_staleness").map_err(|why| ApiError::parameter("max_staleness", why))?;
    let read_level = match staleness.and_then(|ns| u64::try_from(ns).ok()) {
        Some(ns) if ns > 0 => ReadLevel::MaxStaleness(Duration::from_nanos(ns)),
        _ => ReadLevel::Linearizable,
    };
    let lookback_ms = lookback.map(|ns| ns / 1_000_000);
    let origin = params.origin.clone();
    let use_start_timestamps = params.use_start_timestamps()?;
    let per_step = params.get("stats") == "all";
    Ok(Options {
        is_internal: false,
        tenant: params.tenant(),
        timeout,
        lookback_ms,
        read_level,
        use_start_timestamps,
        origin,
        per_step,
        lacks: Some(MissingRegions::new(params.flag("partial_response")?)),
        for_frontend: false,
        memory: query::ResultMemory::default(),
    })
}

/// What the answer to a question with these options lacks.
pub(crate) fn lacks(options: &Options) -> MissingRegions {
    options.lacks.clone().unwrap_or_default()
}

/// The parsed `match[]` parameters; each set of them as a whole must not match every series. The error's text is
/// without the parameter's name where `bare`, as upstream has it in answers about labels.
pub(crate) fn parsed_selectors(
    state: &ApiState,
    params: &Params,
    bare: bool,
) -> Result<Vec<Vec<model::Matcher>>, ApiError> {
    let wrong =
        |why: String| if bare { ApiError::bad_data(why) } else { ApiError::parameter("match[]", why) };
    let mut sets = Vec::new();
    for text in params.selectors()? {
        let matchers = state.frontend.parse_selector(text).map_err(|error| match error {
            QueryError::Parse(why) => wrong(why),
            other => other.into(),
        })?;
        if matchers.iter().all(model::Matcher::matches_empty) {
            return Err(wrong("match[] must contain at least one non-empty matcher".into()));
        }
        sets.push(matchers);
    }
    Ok(sets)
}

/// [`parsed_selectors`] whose errors name the parameter.
pub(crate) fn selectors(state: &ApiState, params: &Params) -> Result<Vec<Vec<model::Matcher>>, ApiError> {
    parsed_selectors(state, params, false)
}
