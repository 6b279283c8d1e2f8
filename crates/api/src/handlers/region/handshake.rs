//! Validates requests from a multi-region frontend before this region serves them, and identifies
//! this cluster in the responses.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::HeaderValue;
use model::message_markers::NOT_FRONTENDS_DEFAULT_TENANT;
use query::headers::{CLUSTER, DEFAULT_TENANT, FRONTEND, NAMED};

use crate::error::{ApiError, ErrorKind};
use crate::params::Params;
use crate::state::ApiState;

/// Rejects requests from a multi-region query frontend that would cause a query loop or reach
/// another tenant's data. Adds this cluster's id as a header to the responses to its other
/// requests.
pub(crate) async fn validate_frontend_request_and_add_cluster_id_header(
    State(state): State<Arc<ApiState>>,
    request: Request,
    next: Next,
) -> Response {
    if !request.headers().contains_key(FRONTEND) {
        return next.run(request).await;
    }

    let cluster = state.federation.cluster_id();
    if let Err(reason) = check_frontend_request(&state, &request, cluster) {
        return ApiError::new(ErrorKind::Forbidden, reason).into_text_response();
    }

    let mut response = next.run(request).await;
    if let Some(cluster) = cluster {
        response.headers_mut().insert(CLUSTER, cluster.into());
    }
    if state.settings.region.is_some() {
        response
            .headers_mut()
            .insert(NAMED, HeaderValue::from_static("true"));
    }
    response
}

fn check_frontend_request(
    state: &ApiState,
    request: &Request,
    cluster: Option<u64>,
) -> Result<(), String> {
    let headers = request.headers();
    let params = Params::from_url(request.uri());
    let is_set = |name| {
        params
            .as_ref()
            .is_ok_and(|params| params.parse_bool_flag(name).unwrap_or(false))
    };
    if !is_set("own") && !is_set("nested") {
        if cluster.is_some() && headers.get(FRONTEND) == cluster.map(HeaderValue::from).as_ref() {
            return Err(
                "this endpoint is the frontend's own cluster, not another kind of store".into(),
            );
        }
        // Reject the request to prevent a loop, because this node's regions may include the
        // requesting frontend.
        if !state.federation.regions().is_empty() {
            return Err(
                "this endpoint is an Isobar frontend: list it with kind isobar or federation"
                    .into(),
            );
        }
    }

    let is_default = headers.contains_key(DEFAULT_TENANT);
    match headers.get("x-scope-orgid") {
        Some(tenant) if !state.settings.tenancy_enabled && !is_default => Err(format!(
            "this region has no tenants (--tenancy.enabled), and {tenant:?} {NOT_FRONTENDS_DEFAULT_TENANT}"
        )),
        _ => Ok(()),
    }
}
