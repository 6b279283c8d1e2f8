//! Mimir's API for a tenant's own Alertmanager configuration. Its path, `/api/v1/alerts`, is also
//! Prometheus's list of alerts, except under `/mimir`.

use std::sync::Arc;

use axum::extract::{FromRequest as _, Request, State};
use axum::response::{IntoResponse, Response};
use definitions::{Key, Kind};
use http::request::Parts;
use http::{StatusCode, header};
use model::TenantId;

use crate::error::{ApiError, ErrorKind};
use crate::handlers::definitions::{Editor, no_store_error, read_shared, shares};
use crate::http::access::require_role;
use crate::http::audit::AuditedParams;
use crate::http::body::{read_body_limited, success_with_warnings};
use crate::http::web::Role;
use crate::params::{Params, ReadParams, alerting_tenant};
use crate::state::{AlertmanagerConfigStore, ApiState, SharedState};

/// The maximum size of a tenant's Alertmanager configuration, including its templates.
pub(crate) const MAX_BYTES: usize = 1 << 20;

fn config_store(state: &ApiState) -> Result<Arc<dyn AlertmanagerConfigStore>, ApiError> {
    let store = state.rules.as_ref().map(|rules| Arc::clone(&rules.configs));
    store.ok_or_else(|| no_store_error("Alertmanager configurations"))
}

/// Returns the tenant of the request, and the key of its configuration.
fn resolve_tenant(state: &ApiState, request: &Parts) -> Result<(TenantId, Key), ApiError> {
    if !shares(state, Kind::AlertmanagerConfig) {
        config_store(state)?;
    }
    let message = "a tenant's Alertmanager configuration requires --tenancy.enabled and X-Scope-OrgID; otherwise use isobar.alertmanager_file";
    let tenant = alerting_tenant(request, state)?.ok_or_else(|| ApiError::bad_data(message))?;
    let key = Key::new(tenant.as_str(), Kind::AlertmanagerConfig, "");
    Ok((tenant, key))
}

/// Returns a response with `status`, which has a body only if there are warnings.
fn response_with_warnings(status: StatusCode, warnings: &[String]) -> Response {
    match warnings {
        [] => status.into_response(),
        _ => (
            status,
            success_with_warnings(warnings, |out| out.push_str("null")),
        )
            .into_response(),
    }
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
    let (tenant, key) = resolve_tenant(&state, &request)?;
    let mut document = match &state.rules {
        Some(rules) => rules.configs.get_alertmanager_config(&tenant)?,
        None => None,
    };
    if document.is_none() {
        document = read_shared(&state, &key, false).await?.pop().map(|it| it.1);
    }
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
    Ok((headers, document.ok_or_else(not_found)?).into_response())
}

pub(crate) async fn set_tenant_config(
    State(state): SharedState,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let document = read_body_limited(body, MAX_BYTES, state.settings.body_timeout).await?;
    // A configuration is a mapping, so a list comes from a sender of alerts.
    if document.trim_ascii_start().starts_with(b"[") {
        return Err(ApiError::bad_data(
            "version 1 of the Alertmanager API is not served; send alerts to /api/v2/alerts",
        ));
    }
    let (tenant, key) = resolve_tenant(&state, &parts)?;
    let editor = Editor::of_request(&state, &parts, &Params::from_url(&parts.uri)?)?;

    // The document has secrets in places that only its parser knows, such as URLs and templates.
    // The log therefore names only the receivers.
    let audited = AuditedParams::of_request(&parts.extensions);
    audited.record("bytes", document.len());
    if editor.stores_shared(&key).await? {
        let warnings = editor.store(key, document.into()).await?;
        return Ok(response_with_warnings(StatusCode::CREATED, &warnings));
    }
    config_store(&state)?
        .set_alertmanager_config(tenant.clone(), Some(document.into()))
        .await?;
    let receivers = tenant_receiver_names(&state, tenant);
    audited.record("receivers", format_args!("{receivers:?}"));
    Ok(StatusCode::CREATED.into_response())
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
) -> Result<Response, ApiError> {
    let (tenant, key) = resolve_tenant(&state, &request)?;
    let editor = Editor::of_request(&state, &request, &Params::from_url(&request.uri)?)?;
    if editor.deletes_shared(&key).await? {
        let warnings = editor.delete(key).await?.unwrap_or_default();
        return Ok(response_with_warnings(StatusCode::OK, &warnings));
    }
    (config_store(&state)?.set_alertmanager_config(tenant, None)).await?;
    Ok(StatusCode::OK.into_response())
}
