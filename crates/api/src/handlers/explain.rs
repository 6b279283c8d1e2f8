//! `query_explain`: returns the plan of a query without running it. Takes the parameters of
//! `query_range`, or without `start` and `end` those of `query`. With `analyze=true` it also runs
//! the query, one subexpression at a time.

use axum::extract::State;
use axum::response::Response;

use crate::error::ApiError;
use crate::http::body::success_response;
use crate::options::parse_evaluation_options;
use crate::params::{ReadParams, parse_duration_ns};
use crate::state::SharedState;

pub(crate) async fn query_explain(
    State(state): SharedState,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let now = state.clock.now_ms();
    let time_ms = params.parse_time_or_default("time", now)?;
    let start = params.parse_time_or_default("start", time_ms)?;
    let end = params.parse_time_or_default("end", time_ms)?;
    let step_ns = match params.get("step") {
        "" => 1_000_000,
        step => {
            parse_duration_ns(step).map_err(|error| ApiError::invalid_parameter("step", error))?
        }
    };
    let options = parse_evaluation_options(&state, &params)?;

    let text = params.get("query");
    let mut explained = state
        .frontend
        .explain_query(text, start, end, step_ns / 1_000_000, &options)
        .await?;
    if params.parse_bool_flag("analyze")? {
        let analysis =
            state
                .frontend
                .analyze_query(text, (start, end, step_ns / 1_000_000), &options);
        explained["analysis"] = Box::pin(analysis).await?;
    }
    Ok(success_response(|out| out.push_str(&explained.to_string())))
}
