//! Mimir's API for a tenant's own Alertmanager configuration. Its path, `/api/v1/alerts`, is also
//! Prometheus's list of alerts, except under `/mimir`.

use std::sync::Arc;

use axum::extract::{FromRequest as _, Request, State};
use axum::response::{IntoResponse, Response};
use http::request::Parts;
use http::{StatusCode, header};
use model::TenantId;

use crate::error::{ApiError, ErrorKind};
use crate::http::access::require_role;
use crate::http::audit::AuditedParams;
use crate::http::body::read_body_limited;
use crate::http::web::Role;
use crate::params::{ReadParams, alerting_tenant};
use crate::state::{AlertmanagerConfigStore, ApiState, SharedState};

/// The maximum size of a tenant's Alertmanager configuration, including its templates.
const MAX_BYTES: usize = 1 << 20;

fn resolve_alertmanager_config_store_and_tenant(
    state: &ApiState,
    request: &Parts,
) -> Result<(Arc<dyn AlertmanagerConfigStore>, TenantId), ApiError> {
    let rules = state
        .rules
        .as_ref()
        .ok_or_else(|| ApiError::not_implemented("alerting on this node"))?;
    let message = "a tenant's Alertmanager configuration requires --tenancy.enabled and X-Scope-OrgID; otherwise use isobar.alertmanager_file";
    Ok((
        Arc::clone(&rules.configs),
        alerting_tenant(request, state)?.ok_or_else(|| ApiError::bad_data(message))?,
    ))
}

/// Returns the configuration to `mimirtool` and to clients that request YAML, and the list of
/// alerts to all others.
pub(crate) async fn serve_alertmanager_config_or_alert_list(
    State(state): SharedState,
    request: Request,
) -> Result<Response, ApiError> {
    let headers = request.headers();
    let header_starts_with = |name, prefix: &[u8]| {
        headers
            .get(name)
            .is_some_and(|value| value.as_bytes().starts_with(prefix))
    };
    if !header_starts_with(header::USER_AGENT, b"mimirtool")
        && !header_starts_with(header::ACCEPT, b"application/yaml")
    {
        let params = ReadParams::from_request(request, &state).await?;
        return crate::handlers::region::lists::list_alerts(State(state), params).await;
    }

    get_tenant_config(State(state), request.into_parts().0).await
}

pub(crate) async fn get_tenant_config(
    State(state): SharedState,
    mut request: Parts,
) -> Result<Response, ApiError> {
    // Reading the Alertmanager configuration requires the admin role, because it contains secrets.
    require_role(&mut request, Role::Admin)?;
    let (store, tenant) = resolve_alertmanager_config_store_and_tenant(&state, &request)?;
    // Grafana offers an empty configuration only if the error has Mimir's words.
    let not_found = || {
        ApiError::new(
            ErrorKind::NotFound,
            format!(
                "tenant {tenant} has no Alertmanager configuration (alertmanager storage object not found)"
            ),
        )
    };
    let headers = [
        (header::CONTENT_TYPE, "application/yaml"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    Ok((
        headers,
        store
            .get_alertmanager_config(&tenant)?
            .ok_or_else(not_found)?,
    )
        .into_response())
}

pub(crate) async fn set_tenant_config(
    State(state): SharedState,
    request: Request,
) -> Result<StatusCode, ApiError> {
    let (parts, body) = request.into_parts();
    let document = read_body_limited(body, MAX_BYTES, state.settings.body_timeout).await?;
    // A configuration is a mapping, so a list comes from a sender of alerts.
    if document.trim_ascii_start().starts_with(b"[") {
        return Err(ApiError::bad_data(
            "version 1 of the Alertmanager API is not served; send alerts to /api/v2/alerts",
        ));
    }
    let (store, tenant) = resolve_alertmanager_config_store_and_tenant(&state, &parts)?;

    // The document has secrets in places that only its parser knows, such as URLs and templates.
    // The log therefore names only the receivers.
    let audited = AuditedParams::of_request(&parts.extensions);
    audited.record("bytes", document.len());
    store
        .set_alertmanager_config(tenant.clone(), Some(document.into()))
        .await?;
    let receivers = tenant_receiver_names(&state, tenant);
    audited.record("receivers", format_args!("{receivers:?}"));
    Ok(StatusCode::CREATED)
}

fn tenant_receiver_names(state: &ApiState, tenant: TenantId) -> Vec<String> {
    let Some(rules) = &state.rules else {
        return Vec::new();
    };
    let receivers = rules.alerting.for_tenant(Some(tenant)).list_receivers();
    receivers.into_iter().map(|(name, _)| name).collect()
}

pub(crate) async fn delete_tenant_config(
    State(state): SharedState,
    request: Parts,
) -> Result<StatusCode, ApiError> {
    let (store, tenant) = resolve_alertmanager_config_store_and_tenant(&state, &request)?;
    store.set_alertmanager_config(tenant, None).await?;
    Ok(StatusCode::OK)
}
