//! `/api/v1/region/silences`: a region lists its silences for a frontend, and stores the changes that
//! it has missed. `silence_repair` is the frontend's side.

use alert::{Alerting, RegionSilencesResponse, Silence};
use axum::extract::{Request, State};
use axum::response::Response;
use serde_json::json;

use super::frontend_for_region_request;
use crate::error::alertmanager::RequestRejection;
use crate::handlers::alertmanager::silences::validate_silence_id;
use crate::handlers::alertmanager::{read_json_body, require_alerting, tenant_alerting};
use crate::http::body::json_response;
use crate::params::Params;
use crate::state::SharedState;

/// Lists the silences that frontends have created in this region.
pub(crate) async fn list_region_silences(
    State(state): SharedState,
    params: Params,
) -> Result<Response, RequestRejection> {
    frontend_for_region_request(&state, &params)?;
    let response = match tenant_alerting(&state, &params) {
        Some(alerting) => {
            alerting.respond_to_silence_poll(&state.settings.default_tenant, params.get("version")).await?
        }
        None => RegionSilencesResponse::default(),
    };
    Ok(json_response(json!(response).to_string()))
}

/// Stores the silence versions that this region has missed.
pub(crate) async fn store_missed_silences(
    State(state): SharedState,
    request: Request,
) -> Result<Response, RequestRejection> {
    let (parts, body) = request.into_parts();
    frontend_for_region_request(&state, &Params::from_url(&parts.uri)?)?;
    let alerting = require_alerting(&state, &parts)?;

    let body = read_json_body(&state, Request::from_parts(parts, body)).await?;
    apply_missed_silences(&alerting, &body).await
}

/// Validates and stores the silence versions in the JSON list `body`.
pub(super) async fn apply_missed_silences(
    alerting: &Alerting,
    body: &[u8],
) -> Result<Response, RequestRejection> {
    let silences: Vec<Silence> =
        serde_json::from_slice(body).map_err(|error| RequestRejection::bad_request(error.to_string()))?;
    silences.iter().try_for_each(|silence| validate_silence_id(&silence.id))?;
    alerting.repair_silences(silences).await?;
    Ok(json_response("{}".into()))
}
