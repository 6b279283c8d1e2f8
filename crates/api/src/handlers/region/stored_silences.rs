//! `/api/v1/region/silences`: a region lists its silences for a frontend, and stores the changes
//! that it has missed. `silence_repair` is the frontend's side.

use alert::{Alerting, RegionSilencesResponse, Silence};
use axum::extract::{Request, State};
use axum::response::Response;
use serde_json::json;

use super::select_query_frontend_for_federated_request;
use crate::error::alertmanager::RequestRejection;
use crate::handlers::alertmanager::silences::validate_silence_id;
use crate::handlers::alertmanager::{
    read_json_body, require_alertmanager_for_request, tenant_alertmanager_if_enabled,
};
use crate::http::body::json_response;
use crate::params::Params;
use crate::state::SharedState;

/// Lists the silences that frontends have created in this region.
pub(crate) async fn list_region_silences(
    State(state): SharedState,
    params: Params,
) -> Result<Response, RequestRejection> {
    select_query_frontend_for_federated_request(&state, &params)?;
    let response = match tenant_alertmanager_if_enabled(&state, &params) {
        Some(alerting) => {
            alerting
                .respond_to_silence_poll(&state.settings.default_tenant, params.get("version"))
                .await?
        }
        None => RegionSilencesResponse::default(),
    };
    Ok(json_response(json!(response).to_string()))
}

/// Stores the silence versions that this region has missed.
pub(crate) async fn store_silence_updates_missed_by_region(
    State(state): SharedState,
    request: Request,
) -> Result<Response, RequestRejection> {
    let (parts, body) = request.into_parts();
    select_query_frontend_for_federated_request(&state, &Params::from_url(&parts.uri)?)?;
    let alerting = require_alertmanager_for_request(&state, &parts)?;

    let body = read_json_body(&state, Request::from_parts(parts, body)).await?;
    validate_and_store_missed_silences(&alerting, &body).await
}

/// Validates the silences in the JSON list `body`, and stores those that are newer than this
/// region's copies.
pub(super) async fn validate_and_store_missed_silences(
    alerting: &Alerting,
    body: &[u8],
) -> Result<Response, RequestRejection> {
    let silences: Vec<Silence> = serde_json::from_slice(body)
        .map_err(|error| RequestRejection::bad_request(error.to_string()))?;
    silences
        .iter()
        .try_for_each(|silence| validate_silence_id(&silence.id))?;
    alerting.store_newer_silences(silences).await?;
    Ok(json_response("{}".into()))
}
