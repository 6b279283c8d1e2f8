//! Without multi-tenancy, rejects a second tenant name, so that two tenants never share series.
//!
//! The first write with a name and samples records that name. Other requests record nothing, because
//! then any reader or probe could lock out the senders.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::request::Parts;
use model::TenantId;
use model::text::truncate_for_message;

use crate::error::ApiError;
use crate::http::access::{AccessScope, Caller};
use crate::params::{TENANT_HEADERS, resolve_tenant_or_union};
use crate::rejections::sender::record_unauthorized_sender;
use crate::rejections::unauthorized::SECOND_TENANT;
use crate::restrictions::RestrictionPolicy;
use crate::state::ApiState;
use crate::write_protocol::Protocol;

const RETRY_AFTER: Duration = Duration::from_secs(5);

/// A request extension that gives the check its state.
#[derive(Clone)]
pub(crate) struct TenantNameCheck(pub(crate) Arc<ApiState>);

/// Whether a route's requests are checked. Those of the Alertmanager API are not: they have no
/// series, and the rulers of other systems post their pages under their own tenant names.
pub(crate) fn is_route_checked(path: &str, scope: AccessScope, policy: RestrictionPolicy) -> bool {
    scope != AccessScope::Node
        && policy != RestrictionPolicy::NoTenantData
        && !path.contains("/api/v2/")
}

/// Middleware that rejects a request for a second tenant. `stores_series` describes the route.
pub(crate) async fn reject_second_tenant(
    stores_series: bool,
    request: Request,
    next: Next,
) -> Response {
    let (parts, body) = request.into_parts();
    if let Some(TenantNameCheck(state)) = parts.extensions.get()
        && let Err(error) = check_tenant_name(state, &parts, false).await
    {
        if let Some(protocol) = Protocol::from_path(parts.uri.path()).filter(|_| stores_series) {
            record_unauthorized_sender(&parts, protocol, SECOND_TENANT, &error);
        }
        if let Some(caller) = parts.extensions.get::<Caller>() {
            caller.access_log.log_rejected_request(
                &caller.name,
                &caller.client,
                &parts.method,
                parts.uri.path(),
                &error.message,
            );
        }
        return error.into_response();
    }
    next.run(Request::from_parts(parts, body)).await
}

/// Records the tenant name of a request that is about to store samples, unless there is one. Fails
/// if that is another.
pub(crate) async fn claim_tenant_name(state: &ApiState, request: &Parts) -> Result<(), ApiError> {
    check_tenant_name(state, request, true).await
}

/// Returns the tenants that a request names. They select nothing, so they need not be valid.
/// `anonymous` is left out: it is the tenant of all data here, and frontends send it.
fn named_tenants(request: &Parts) -> BTreeSet<String> {
    let values = (TENANT_HEADERS.iter()).flat_map(|name| request.headers.get_all(*name));
    let names = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b'|'));
    names
        .map(|name| String::from_utf8_lossy(name).into_owned())
        .filter(|name| !name.is_empty() && name != TenantId::ANONYMOUS)
        .collect()
}

async fn check_tenant_name(
    state: &ApiState,
    request: &Parts,
    records_name: bool,
) -> Result<(), ApiError> {
    if state.settings.tenancy_enabled {
        return Ok(());
    }
    let names = named_tenants(request);
    // A request that its handler rejects for its tenant must record no name.
    if names.is_empty() || resolve_tenant_or_union(request, state).is_err() {
        return Ok(());
    }
    let single = &state.single_tenant;
    let aliases = (single.aliases)();
    if !aliases.is_empty() {
        let is_unknown = |name: &&String| !aliases.iter().any(|it| it.as_str() == *name);
        let unknown = names.iter().find(is_unknown);
        return unknown.map_or(Ok(()), |name| {
            Err(second_tenant_error(name, aliases[0].as_str()))
        });
    }

    let name = Vec::from_iter(names).join("|");
    if single.recorded.get().is_none()
        && let Some(record) = &single.record
    {
        let found = match records_name {
            true => record.record_first_name(&name).await.map(Some),
            false => record.read_name().await,
        };
        let failed = |failure: model::Failure| {
            let message = format!("failed to check the tenant's name: {}", failure.message);
            ApiError::unavailable(message, RETRY_AFTER)
        };
        if let Some(found) = found.map_err(failed)? {
            single.recorded.get_or_init(|| found);
        }
    }
    match single.recorded.get() {
        Some(recorded) if *recorded != name => Err(second_tenant_error(&name, recorded)),
        _ => Ok(()),
    }
}

/// The error is retryable, so that senders keep their samples until the setting is changed.
fn second_tenant_error(name: &str, first: &str) -> ApiError {
    let message = format!(
        "tenant {:?} would share its series with tenant {:?}: keep them apart with --tenancy.enabled, \
         or list all names of the one tenant in isobar.tenancy.aliases",
        truncate_for_message(name),
        truncate_for_message(first)
    );
    ApiError::unavailable(message, RETRY_AFTER)
}
