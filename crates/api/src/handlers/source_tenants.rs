//! Decides whether a request may store a rule group that reads other tenants.

use model::TenantId;

use crate::error::{ApiError, ErrorKind};
use crate::http::access::Caller;
use crate::http::web::Role;
use crate::params::alerting_tenant;
use crate::state::ApiState;

/// The entry of `allowed_source_tenants` that allows every tenant.
const ALL_TENANTS: &str = "*";

/// Fails unless the caller may let a rule group of `owner` read `sources`.
///
/// The caller must be allowed to read them. Unless it is the operator, `allowed_source_tenants` must
/// name them too, because the request may come from a proxy that confines its user to one tenant.
pub(super) fn check_source_tenants_are_readable(
    state: &ApiState,
    request: &http::request::Parts,
    owner: &TenantId,
    sources: &TenantId,
) -> Result<(), ApiError> {
    check_caller_reads_source_tenants(state, request, owner, sources)?;
    if is_operator(state, request)? {
        return Ok(());
    }

    let table = state.frontend.tenant_limit_table();
    check_allowed_source_tenants(&table, owner, sources)
        .map_err(|message| ApiError::new(ErrorKind::Forbidden, message))
}

/// Whether a request is the operator's, whose groups are exempt from `allowed_source_tenants`.
pub(super) fn is_operator(
    state: &ApiState,
    request: &http::request::Parts,
) -> Result<bool, ApiError> {
    Ok(alerting_tenant(request, state)?.is_none())
}

/// Fails unless the caller may read `sources`.
pub(super) fn check_caller_reads_source_tenants(
    state: &ApiState,
    request: &http::request::Parts,
    owner: &TenantId,
    sources: &TenantId,
) -> Result<(), ApiError> {
    if !state.settings.tenancy_enabled {
        return Err(ApiError::bad_data("source_tenants requires multi-tenancy"));
    }
    if let Some(caller) = request.extensions.get::<Caller>() {
        let reader = caller.restrict_to_roles(&[Role::Read])?;
        reader.resolve_tenant(Some(sources.clone()), owner)?;
    }
    Ok(())
}

/// Fails unless the `allowed_source_tenants` of `owner` name all `sources`.
pub fn check_allowed_source_tenants(
    table: &model::LimitTable,
    owner: &TenantId,
    sources: &TenantId,
) -> Result<(), String> {
    let allowed = &table.for_tenant(owner.as_str()).allowed_source_tenants;
    let is_allowed = |source: &TenantId| {
        let matches = |name: &String| name == ALL_TENANTS || name == source.as_str();
        source == owner || allowed.iter().any(matches)
    };
    match sources.members().find(|source| !is_allowed(source)) {
        None => Ok(()),
        Some(source) => Err(format!(
            "rules of tenant {owner} may not read tenant {source}: add it to \
             isobar.tenancy.overrides.{owner}.allowed_source_tenants"
        )),
    }
}
