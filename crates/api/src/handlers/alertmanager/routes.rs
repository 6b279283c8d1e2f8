//! The routing tree, and the routes that an alert with given labels takes.

use alert::Route;
use axum::extract::State;
use axum::response::Response;
use model::Labels;
use model::time::format_duration;
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::http::body::success;
use crate::params::Params;
use crate::state::SharedState;

fn tree(route: &Route, matched: &[&Route]) -> Value {
    json!({
        "receiver": route.receiver,
        "matchers": route.matchers.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "continue": route.goes_on,
        "groupBy": route.group_by.clone().unwrap_or_else(|| vec!["...".into()]),
        "groupWait": format_duration(route.timers.wait),
        "groupInterval": format_duration(route.timers.interval),
        "repeatInterval": format_duration(route.timers.repeat),
        "muteTimeIntervals": route.muted,
        "activeTimeIntervals": route.active,
        "matched": matched.iter().any(|one| one.id == route.id),
        "routes": route.routes.iter().map(|child| tree(child, matched)).collect::<Value>(),
    })
}

/// Null in a process without alerting.
pub(crate) async fn routes(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let pairs: Option<Vec<_>> = params.all("label[]").map(|pair| pair.split_once('=')).collect();
    let pairs = pairs.ok_or_else(|| ApiError::parameter("label[]", "expected name=value"))?;
    let labels = Labels::from_pairs(pairs).map_err(|error| ApiError::parameter("label[]", error))?;
    let root = super::alerting(&state, &params).map(|alerting| alerting.route());
    let tree = root.map(|root| tree(&root, &if labels.is_empty() { Vec::new() } else { root.find(&labels) }));
    Ok(success(|out| out.push_str(&json!(tree).to_string())))
}
