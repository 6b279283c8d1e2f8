//! Serves the Alertmanager routing tree, and the routes that an alert with given labels takes.

use alert::Route;
use axum::extract::State;
use axum::response::Response;
use model::Labels;
use model::time::format_duration;
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::http::body::success_response;
use crate::params::Params;
use crate::state::SharedState;

fn route_to_json(route: &Route, matched: &[&Route]) -> Value {
    json!({
        "receiver": route.receiver,
        "matchers": route.matchers.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "continue": route.continue_matching,
        "groupBy": route.group_by.clone().unwrap_or_else(|| vec!["...".into()]),
        "groupWait": format_duration(route.timers.wait),
        "groupInterval": format_duration(route.timers.interval),
        "repeatInterval": format_duration(route.timers.repeat),
        "muteTimeIntervals": route.mute_time_intervals,
        "activeTimeIntervals": route.active_time_intervals,
        "matched": matched.iter().any(|other| other.id == route.id),
        "routes": route.routes.iter().map(|child| route_to_json(child, matched)).collect::<Value>(),
    })
}

/// Returns the routing tree with the routes that match `label[]` marked, or null in a process
/// without alerting.
pub(crate) async fn get_routing_tree(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let pairs: Option<Vec<_>> = params
        .get_all("label[]")
        .map(|pair| pair.split_once('='))
        .collect();
    let pairs =
        pairs.ok_or_else(|| ApiError::invalid_parameter("label[]", "expected name=value"))?;
    let labels =
        Labels::from_pairs(pairs).map_err(|error| ApiError::invalid_parameter("label[]", error))?;
    let tree = super::tenant_alertmanager_if_enabled(&state, &params).map(|alerting| {
        // A tenant's own configuration routes its alerts, also when the operator looks at them.
        let tenant = params.tenant();
        let is_owned = labels.get("tenant") == Some(tenant.as_str());
        let own = is_owned.then(|| alerting.root_route_of_tenant(&tenant));
        let root = own.flatten().unwrap_or_else(|| alerting.root_route());
        let matched = if labels.is_empty() {
            Vec::new()
        } else {
            root.matching_routes(&labels)
        };
        let mut tree = route_to_json(&root, &matched);
        tree["isHidden"] = alerting.follows_hidden_routes().into();
        tree
    });
    Ok(success_response(|out| {
        out.push_str(&json!(tree).to_string())
    }))
}
