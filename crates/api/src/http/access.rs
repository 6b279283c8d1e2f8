//! The identity and origin of a request. The `admission` middleware records them on admission, and
//! endpoints that write, change or show the whole node check them.
//!
//! Three kinds of request are rejected here: one that the user's roles do not allow, one of a
//! tenant-bound user to an endpoint that spans tenants, and a change requested by a browser on
//! behalf of another site, which would carry the user's password or certificate. Tools send neither
//! `Sec-Fetch-Site` nor `Origin` and are not affected by the last.

use std::sync::Arc;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::request::Parts;
use http::{HeaderMap, Method, StatusCode, header};
use model::TenantId;
use model::regex::Regex;

use super::alertmanager_conventions::is_proxied_silence_change;
use super::anonymous::Guest;
use super::audit::{
    AccessLog, AuditedParams, AuditedRequest, PendingChange, truncate_with_ellipsis,
};
use super::operator_token::has_operator_token;
use super::web::Role;
use super::web::grants::{Grant, union_of_tenants};
use crate::error::{ApiError, ErrorKind};
use crate::params::{names_tenant, resolve_request_tenant, tenant_from_headers};
use crate::rejections::sender::{record_unauthorized_sender, record_write_failed_before_handler};
use crate::rejections::unauthorized::NO_ROLE;
use crate::state::ApiState;
use crate::write_protocol::{ALERTS_PATH, OTLP_GRPC_PATH, Protocol};

/// The kind of access that an endpoint gives. It determines the authorization checks that follow
/// authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccessScope {
    /// The endpoint reads the data of one tenant or public information, even if the method is POST.
    TenantRead,
    /// The endpoint ingests samples or alerts of one tenant.
    TenantWrite,
    /// The endpoint shows or changes the silences of one tenant.
    Silences,
    /// The endpoint shows or changes the rule groups of one tenant.
    Rules,
    /// The endpoint shows or changes the dashboards of one tenant.
    Dashboards,
    /// The endpoint changes the state of one tenant, except that GET requests only read it.
    TenantAdmin,
    /// The endpoint shows or changes the state of the whole node, across tenants.
    Node,
}

/// A request extension that marks a request about the whole node rather than a tenant's data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeWide;

/// A request extension with the identity and origin of the client.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// The authenticated user, or else the name in the verified client certificate. Empty for a
    /// client without credentials.
    pub(crate) name: Arc<str>,
    /// Whether `name` was established by a password, a token or a trusted proxy.
    pub(crate) is_authenticated: bool,
    /// The tenants to which the user is restricted; `None` allows all. In a handler, these are the
    /// tenants for which the user has the role that the request requires.
    pub(crate) tenants: Option<Arc<[TenantId]>>,
    /// The roles of the user, each with its tenants.
    pub(crate) grants: Arc<[Grant]>,
    /// Set for a client without credentials that is not local.
    pub(crate) guest: Option<Guest>,
    /// The client's address and port, and the `X-Forwarded-For` header if there is one.
    pub(crate) client: Arc<str>,
    /// The origin of a cross-site browser request.
    pub(crate) cross_site_origin: Option<String>,
    pub(crate) access_log: Arc<AccessLog>,
}

fn http_forbidden_error(message: String) -> ApiError {
    ApiError::new(ErrorKind::Forbidden, message)
}

impl Caller {
    /// Returns this caller with only the tenants for which it has one of `roles`. Fails if it has
    /// none of these roles, and then names the first.
    pub(crate) fn restrict_to_roles(&self, roles: &[Role]) -> Result<Self, ApiError> {
        let has_role = |grant: &&Grant| roles.iter().any(|role| grant.includes_role(*role));
        let grants: Vec<&Grant> = self.grants.iter().filter(has_role).collect();
        if grants.is_empty() {
            let (name, role) = (&self.name, roles.first().copied().unwrap_or(Role::Admin));
            return Err(match &self.guest {
                Some(guest) => guest.reject(role, None),
                None => http_forbidden_error(format!(
                    "user {name:?} lacks the role {} (isobar.user_roles or mappings of the web configuration)",
                    role.as_str()
                )),
            });
        }
        Ok(Self {
            tenants: union_of_tenants(&grants),
            ..self.clone()
        })
    }

    /// Returns the one tenant whose data this caller reads if a request names none. Returns `None`
    /// if it then reads nothing.
    fn tenant_viewed_without_header(&self, request: &Parts) -> Option<TenantId> {
        let settings = &request.extensions.get::<Arc<ApiState>>()?.settings;
        let reader = self.restrict_to_roles(&[Role::Read]).ok()?;
        let viewed = reader.resolve_tenant(None, &settings.default_tenant);
        viewed.ok().filter(|_| settings.tenancy_enabled)
    }

    /// Whether the user has `role` for all tenants.
    pub(crate) fn has_unrestricted_role(&self, role: Role) -> bool {
        (self.restrict_to_roles(&[role])).is_ok_and(|caller| caller.tenants.is_none())
    }

    pub(crate) fn describe_for_audit_log(&self, request: &Parts) -> AuditedRequest {
        let extensions = &request.extensions;
        let tenant = extensions
            .get::<Arc<ApiState>>()
            .filter(|_| extensions.get::<NodeWide>().is_none())
            .and_then(|state| resolve_request_tenant(request, state).ok());
        AuditedRequest {
            user: Arc::clone(&self.name),
            client: Arc::clone(&self.client),
            tenant: tenant.as_ref().map_or("", TenantId::as_str).to_owned(),
            method: request.method.clone(),
            path: request.uri.path().to_owned(),
        }
    }

    /// Logs that `request` is rejected for `reason`, and returns `error`.
    fn log_rejection(&self, request: &Parts, reason: &str, error: ApiError) -> ApiError {
        let path = request.uri.path();
        self.access_log.log_rejected_request(
            &self.name,
            &self.client,
            &request.method,
            path,
            reason,
        );
        error
    }

    /// Returns the tenant of a request: `named` if the request names one, or else the user's only
    /// tenant or `default`. Fails if the user may not use the named tenant, or has several tenants
    /// that do not include `default`.
    pub(crate) fn resolve_tenant(
        &self,
        named: Option<TenantId>,
        default: &TenantId,
    ) -> Result<TenantId, ApiError> {
        let Some(allowed) = &self.tenants else {
            return Ok(named.unwrap_or_else(|| default.clone()));
        };
        let list = || {
            allowed
                .iter()
                .map(TenantId::as_str)
                .collect::<Vec<_>>()
                .join(", ")
        };
        match (named, &allowed[..]) {
            (Some(named), allowed) if named.members().all(|tenant| allowed.contains(&tenant)) => {
                Ok(named)
            }
            (Some(named), _) => Err(http_forbidden_error(format!(
                "user {:?} may not use tenant {named}, only {} (isobar.user_tenants of the web configuration)",
                self.name,
                list()
            ))),
            (None, [only]) => Ok(only.clone()),
            (None, allowed) if allowed.contains(default) => Ok(default.clone()),
            (None, _) => Err(ApiError::bad_data(format!(
                "user {:?} has several tenants: select one of {} with the X-Scope-OrgID header",
                self.name,
                list()
            ))),
        }
    }
}

/// Returns the origin of a cross-site browser request, or `None` for any other request. It is
/// detected by `Sec-Fetch-Site`, or else by an `Origin` that differs from the requested host.
/// Origins allowed by `--web.cors.origin` and that of `--web.external-url` are not cross-site.
pub(crate) fn detect_cross_site_origin(
    headers: &HeaderMap,
    authority: Option<&str>,
    external_url: Option<&str>,
    cors_origin: Option<&Regex>,
) -> Option<String> {
    let text = |name: header::HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let site = headers
        .get("sec-fetch-site")
        .map(|value| value.to_str().unwrap_or("?"));
    let origin = headers
        .get(header::ORIGIN)
        .map(|value| value.to_str().unwrap_or("?"));

    let host_of = |url: &str| {
        url.split_once("://")
            .map(|(_, rest)| rest.split('/').next().unwrap_or("").to_owned())
    };
    let is_same_host = |origin: &str| {
        let Some(host) = host_of(origin) else {
            return false;
        };
        let requested = text(header::HOST).or(authority);
        // `X-Forwarded-Host` is the host that a proxy received. It can be trusted here, because a
        // page cannot make a browser send this header to another site without a CORS preflight.
        let forwarded = headers
            .get("x-forwarded-host")
            .and_then(|value| value.to_str().ok());
        let external = external_url.and_then(host_of);
        [requested, forwarded, external.as_deref()]
            .into_iter()
            .flatten()
            .any(|candidate| candidate.eq_ignore_ascii_case(&host))
    };

    match (site, origin) {
        (Some("same-origin" | "none"), _) | (None, None) => return None,
        (None, Some(origin)) if is_same_host(origin) => return None,
        _ => {}
    }

    let is_allowed = |origin: &str| cors_origin.is_some_and(|regex| regex.is_match(origin));
    match origin {
        Some(origin) if is_allowed(origin) => None,
        Some(origin) => Some(truncate_with_ellipsis(origin, 200)),
        None => Some("origin not disclosed".into()),
    }
}

pub(crate) fn is_read_only_method(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS)
}

/// Returns the roles of which a request needs one, or `None` for health checks.
fn accepted_roles(scope: AccessScope, request: &Parts) -> Option<&'static [Role]> {
    let path = request.uri.path();
    Some(match (scope, is_read_only_method(&request.method)) {
        (AccessScope::TenantRead, _)
            if path.ends_with("/-/healthy") || path.ends_with("/-/ready") =>
        {
            return None;
        }
        (AccessScope::Node, false) if has_operator_token(request) => &[Role::Read, Role::Admin],
        _ if path.starts_with("/api/v1/admin/") => &[Role::Admin],
        // Tools read what they are about to change.
        (AccessScope::Silences, true) => &[Role::Read, Role::Silence],
        (AccessScope::Rules, true) => &[Role::Read, Role::Rules],
        (AccessScope::Dashboards, true) => &[Role::Read, Role::Dashboards],
        (_, true) | (AccessScope::TenantRead, _) => &[Role::Read],
        (AccessScope::TenantWrite, false) if path.ends_with(ALERTS_PATH) => &[Role::Alerts],
        (AccessScope::TenantWrite, false) => &[Role::Write],
        (AccessScope::Silences, false) => &[Role::Silence],
        (AccessScope::Rules, false) => &[Role::Rules],
        (AccessScope::Dashboards, false) => &[Role::Dashboards],
        (AccessScope::TenantAdmin | AccessScope::Node, false) => &[Role::Admin],
    })
}

/// Checks that the caller has `role`, for a handler that needs more than its route does. From then
/// on, the request may use only the tenants for which the caller has that role.
pub(crate) fn require_role(request: &mut Parts, role: Role) -> Result<(), ApiError> {
    require_one_of_roles(request, &[role])
}

fn require_one_of_roles(request: &mut Parts, roles: &[Role]) -> Result<(), ApiError> {
    let Some(caller) = request.extensions.get::<Caller>() else {
        return Ok(());
    };
    let mut restricted = caller.restrict_to_roles(roles).map_err(|error| {
        caller.log_rejection(request, "the user lacks the required role", error)
    })?;
    let name = &caller.name;

    if request.extensions.get::<NodeWide>().is_some() && restricted.tenants.is_some() {
        let error = http_forbidden_error(format!(
            "user {name:?} is restricted to tenants (isobar.user_tenants of the web configuration), and this endpoint covers the \
             whole node"
        ));
        let reason = "a tenant-restricted user requested a node-wide endpoint";
        return Err(caller.log_rejection(request, reason, error));
    }

    // Without a tenant header, the user could inspect one tenant and then change another.
    let names_tenant = names_tenant(request);
    // A reader of all tenants sees all their alerts, so the handler of silences decides.
    let follows_view = match roles {
        [Role::Dashboards] => true,
        [Role::Silence] => !caller.has_unrestricted_role(Role::Read),
        _ => false,
    };
    if !names_tenant
        && follows_view
        && let Some(viewed) = caller.tenant_viewed_without_header(request)
    {
        restricted
            .resolve_tenant(Some(viewed.clone()), &viewed)
            .map_err(|error| {
                caller.log_rejection(request, "the user may only read this tenant", error)
            })?;
        restricted.tenants = Some([viewed].into());
    }
    if restricted.tenants == caller.tenants {
        return Ok(());
    }
    if !names_tenant
        && matches!(
            roles,
            [Role::Write | Role::Alerts | Role::Rules | Role::Admin]
        )
    {
        let error = http_forbidden_error(format!(
            "user {name:?} has this role for only some of their tenants: select one with the X-Scope-OrgID header"
        ));
        return Err(caller.log_rejection(request, "the tenant is ambiguous", error));
    }
    request.extensions.insert(restricted);
    Ok(())
}

/// Middleware that authorizes a request to an endpoint with the given `scope`, and logs changes.
pub(crate) async fn authorize_request(
    scope: AccessScope,
    request: Request,
    next: Next,
) -> Response {
    let (mut parts, body) = request.into_parts();
    let roles = accepted_roles(scope, &parts);
    if let Some(rejection) = roles.and_then(|roles| admit_or_reject_guest(scope, roles, &mut parts))
    {
        return rejection;
    }
    let mut change = match check_access(scope, roles, &mut parts) {
        Ok(change) => change,
        Err(error) => {
            if scope == AccessScope::TenantWrite {
                record_write_failed_before_handler(&parts, &error);
            }
            return error.into_response();
        }
    };
    let foreign_read = change.is_none().then(|| describe_foreign_tenant(&parts));
    let response = next.run(Request::from_parts(parts, body)).await;
    // Some endpoints ignore the tenant, so only the response shows whether it was rejected.
    if let Some((log, request)) = foreign_read.flatten()
        && response.status() == StatusCode::FORBIDDEN
    {
        let AuditedRequest {
            user,
            client,
            tenant,
            method,
            path,
        } = &request;
        let reason = format!("the user may not use tenant {tenant}");
        log.log_rejected_request(user, client, method, path, &reason);
    }
    if let Some(change) = &mut change {
        change.status = Some(response.status());
    }
    response
}

/// Returns the protocol of a request by which a sender delivers samples or alerts.
fn protocol_of_sender(scope: AccessScope, request: &Parts) -> Option<Protocol> {
    let path = request.uri.path();
    let protocol = Protocol::from_path(path)
        .or_else(|| path.ends_with(ALERTS_PATH).then_some(Protocol::Alerts));
    protocol.filter(|_| scope == AccessScope::TenantWrite && request.method == Method::POST)
}

/// Handles a guest that has none of `roles`: lends it those if a flag opens this route, and returns
/// the response if it is a sender. The check of roles rejects any other.
fn admit_or_reject_guest(
    scope: AccessScope,
    roles: &[Role],
    request: &mut Parts,
) -> Option<Response> {
    let protocol = protocol_of_sender(scope, request);
    let caller = request.extensions.get_mut::<Caller>()?;
    let guest = caller.guest.as_ref()?;
    let has_role = |grant: &Grant| roles.iter().any(|role| grant.includes_role(*role));
    if caller.grants.iter().any(has_role) {
        return None;
    }
    if guest.is_admitted_without_role(request.uri.path(), protocol) {
        let (roles, tenants) = (roles.to_vec(), None);
        caller.grants = [Grant { roles, tenants }].into();
        return None;
    }
    let protocol = protocol?;
    let error = guest.reject(*roles.first()?, Some(protocol));
    record_unauthorized_sender(request, protocol, NO_ROLE, &error);
    Some(match request.uri.path() {
        OTLP_GRPC_PATH => error.into_grpc_response(),
        _ => error.into_text_response(),
    })
}

/// Describes a request for the audit log if it names a tenant that its user may not use.
fn describe_foreign_tenant(request: &Parts) -> Option<(Arc<AccessLog>, AuditedRequest)> {
    let caller = request.extensions.get::<Caller>()?;
    caller.tenants.as_ref()?;
    let named = tenant_from_headers(&request.headers).ok()??;
    caller.resolve_tenant(Some(named.clone()), &named).err()?;
    let described = AuditedRequest {
        tenant: truncate_with_ellipsis(named.as_str(), 200),
        ..caller.describe_for_audit_log(request)
    };
    Some((Arc::clone(&caller.access_log), described))
}

/// Checks that the request is allowed. Returns its line for the audit log if it is a change.
fn check_access(
    scope: AccessScope,
    roles: Option<&[Role]>,
    request: &mut Parts,
) -> Result<Option<PendingChange>, ApiError> {
    if scope == AccessScope::Node {
        request.extensions.insert(NodeWide);
    }
    if let Some(roles) = roles {
        require_one_of_roles(request, roles)?;
    }
    let is_change = scope != AccessScope::TenantRead && !is_read_only_method(&request.method);
    let Some(caller) = request.extensions.get::<Caller>().filter(|_| is_change) else {
        return Ok(None);
    };

    if let Some(origin) = &caller.cross_site_origin
        && !is_proxied_silence_change(request)
    {
        let error = http_forbidden_error(format!(
            "rejected a cross-site request for a change from another site ({origin}); --web.cors.origin sets the allowed origins"
        ));
        return Err(caller.log_rejection(request, "cross-site request for a change", error));
    }
    if scope == AccessScope::TenantWrite {
        return Ok(None);
    }

    let change = PendingChange {
        log: Arc::clone(&caller.access_log),
        request: caller.describe_for_audit_log(request),
        parameters: AuditedParams::default(),
        status: None,
    };
    request.extensions.insert(change.parameters.clone());
    Ok(Some(change))
}
