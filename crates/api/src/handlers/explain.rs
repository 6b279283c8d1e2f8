//! `query_explain`: returns the plan of a query without running it. Takes the parameters of `query_range`, or without
//! `start` and `end` those of `query`. With `analyze=true` it also runs the query piece by piece.

use axum::extract::State;
use axum::response::Response;

use crate::error::ApiError;
use crate::http::body::success;
use crate::options::options;
use crate::params::{Params, parse_duration_ns};
use crate::state::SharedState;

pub(crate) async fn query_explain(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let now = state.clock.now_ms();
    let at = params.time_or("time", now)?;
    let (start, end) = (params.time_or("start", at)?, params.time_or("end", at)?);
    let step_ns = match params.get("step") {
        "" => 1_000_000,
        step => parse_duration_ns(step).map_err(|why| ApiError::parameter("step", why))?,
    };
    let options = options(&params)?;
    let text = params.get("query");
    let mut explained = state.frontend.explain(text, start, end, step_ns / 1_000_000, &options).await?;
    if params.flag("analyze")? {
        let analysis = state.frontend.analyze(text, (start, end, step_ns / 1_000_000), &options);
        explained["analysis"] = Box::pin(analysis).await?;
    }
    Ok(success(|out| out.push_str(&explained.to_string())))
}
