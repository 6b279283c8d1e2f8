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

fn parse_pairs(params: &Params, name: &str) -> Result<Labels, ApiError> {
    let pairs: Option<Vec<_>> = params
        .get_all(name)
        .map(|pair| pair.split_once('='))
        .collect();
    let pairs = pairs.ok_or_else(|| ApiError::invalid_parameter(name, "expected name=value"))?;
    Labels::from_pairs(pairs).map_err(|error| ApiError::invalid_parameter(name, error))
}

/// Returns the routing tree with the routes that match `label[]` marked, or null in a process
/// without alerting. With `render`, it also has the errors of the messages of those routes.
pub(crate) async fn get_routing_tree(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let mut labels = parse_pairs(&params, "label[]")?;
    let (Some(alerting), Some(rules)) = (
        super::tenant_alertmanager_if_enabled(&state, &params),
        &state.rules,
    ) else {
        return Ok(success_response(|out| out.push_str("null")));
    };
    if params.parse_bool_flag("external_labels")? {
        labels = rules
            .rules
            .preview_environment()
            .with_external_labels(&labels);
    }

    // A tenant's own configuration routes its alerts, also when the operator looks at them.
    let tenant = params.tenant();
    let is_owned = labels.get("tenant") == Some(tenant.as_str());
    let own = is_owned
        .then(|| alerting.root_route_of_tenant(&tenant))
        .flatten();
    let (alerting, root) = match own {
        Some(root) => (alerting.for_tenant(Some(tenant)), root),
        None => (alerting.clone(), alerting.root_route()),
    };
    let matched = if labels.is_empty() {
        Vec::new()
    } else {
        root.matching_routes(&labels)
    };
    let mut tree = route_to_json(&root, &matched);
    tree["isHidden"] = alerting.follows_hidden_routes().into();

    if params.parse_bool_flag("render")? {
        let annotations = parse_pairs(&params, "annotation[]")?;
        let mut routes = Vec::new();
        for route in matched.into_iter().filter(|it| !it.receiver.is_empty()) {
            let rendered =
                alerting.render_test_notification(route, labels.clone(), annotations.clone());
            routes.push(json!({
                "receiver": route.receiver,
                "integrations": Value::from_iter(rendered.await?.into_iter().map(|(name, error)| json!({"name": name, "error": error}))),
                "muteTimeIntervals": route.mute_time_intervals,
                "activeTimeIntervals": route.active_time_intervals,
            }));
        }
        let labels = Value::from_iter(labels.iter());
        tree["rendered"] = json!({"labels": labels, "routes": routes});
    }
    Ok(success_response(|out| out.push_str(&tree.to_string())))
}
