//! Sends a test notification to a receiver.

use axum::extract::State;
use axum::response::Response;
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::http::body::success_response;
use crate::params::Params;
use crate::state::SharedState;

/// Returns the outcome for each integration of `receiver`.
pub(crate) async fn test_receiver(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let alerting = super::tenant_alertmanager_if_enabled(&state, &params).ok_or_else(|| {
        let text = "this process has no receivers; test them on a node of the cluster or region";
        ApiError::new(crate::error::ErrorKind::NotImplemented, text)
    })?;
    let outcomes = alerting
        .send_test_notification(params.get("receiver"))
        .await?;
    let to_json = |(integration, error)| json!({"integration": integration, "error": error});
    let data = Value::from_iter(outcomes.into_iter().map(to_json));
    Ok(success_response(|out| out.push_str(&data.to_string())))
}
