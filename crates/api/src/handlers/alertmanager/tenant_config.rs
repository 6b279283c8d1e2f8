//! Mimir's API for a tenant's own Alertmanager configuration. Its path, `/api/v1/alerts`, is also Prometheus's list of alerts.

use std::sync::Arc;

use axum::extract::{FromRequest as _, Request, State};
use axum::response::{IntoResponse, Response};
use http::request::Parts;
use http::{StatusCode, header};
use model::TenantId;

use crate::error::{ApiError, ErrorKind};
use crate::http::access::Caller;
use crate::http::body::read_limited;
use crate::http::web::Role;
use crate::params::{Params, alerting_tenant};
use crate::state::{AlertmanagerConfigStore, ApiState, SharedState};

/// With its templates.
const MAX_BYTES: usize = 1 << 20;

fn store(
    state: &ApiState,
    request: &Parts,
) -> Result<(Arc<dyn AlertmanagerConfigStore>, TenantId), ApiError> {
    let rules = state.rules.as_ref().ok_or_else(|| ApiError::not_implemented("alerting on this node"))?;
    let message = "a tenant's Alertmanager configuration requires --tenancy.enabled and X-Scope-OrgID; otherwise use isobar.alertmanager_file";
    Ok((
        Arc::clone(&rules.configs),
        alerting_tenant(request, state)?.ok_or_else(|| ApiError::bad_data(message))?,
    ))
}

/// The configuration for `mimirtool` and clients that request YAML; the alerts for all others.
pub(crate) async fn get(State(state): SharedState, request: Request) -> Result<Response, ApiError> {
    let headers = request.headers();
    let has = |name, start: &[u8]| headers.get(name).is_some_and(|value| value.as_bytes().starts_with(start));
    if !has(header::USER_AGENT, b"mimirtool") && !has(header::ACCEPT, b"application/yaml") {
        let params = Params::from_request(request, &state).await?;
        return crate::handlers::region::lists::alerts(State(state), params).await;
    }
    // It has secrets.
    request.extensions().get::<Caller>().map_or(Ok(()), |caller| caller.require(Role::Admin))?;
    let (store, tenant) = store(&state, &request.into_parts().0)?;
    let absent =
        || ApiError::new(ErrorKind::NotFound, format!("tenant {tenant} has no Alertmanager configuration"));
    let headers = [(header::CONTENT_TYPE, "application/yaml"), (header::CACHE_CONTROL, "no-store")];
    Ok((headers, store.get(&tenant)?.ok_or_else(absent)?).into_response())
}

pub(crate) async fn set(State(state): SharedState, request: Request) -> Result<StatusCode, ApiError> {
    let (parts, body) = request.into_parts();
    let (store, tenant) = store(&state, &parts)?;
    store.set(tenant, Some(read_limited(body, MAX_BYTES, state.settings.body_timeout).await?.into())).await?;
    Ok(StatusCode::CREATED)
}

pub(crate) async fn delete(State(state): SharedState, request: Parts) -> Result<StatusCode, ApiError> {
    let (store, tenant) = store(&state, &request)?;
    store.set(tenant, None).await?;
    Ok(StatusCode::OK)
}
