//! The identity and origin of a request. The `guard` middleware records them on admission, and
//! endpoints that write, change or show the whole node check them.
//!
//! Three kinds of request are rejected here: one that the user's roles do not allow, one of a
//! tenant-bound user to an endpoint that spans tenants, and a change requested by a browser on
//! behalf of another site, which would carry the user's password or certificate. Tools send neither
//! `Sec-Fetch-Site` nor `Origin` and are not affected by the last.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, Method, StatusCode, header};
use model::TenantId;
use model::regex::Regex;
use model::text::first_chars;
use parking_lot::Mutex;

use super::alertmanager_conventions::is_proxied_silence_change;
use super::token_bucket::TokenBucket;
use super::web::Role;
use crate::error::{ApiError, ErrorKind};

/// The maximum number of characters of a request's path or parameters in a log line.
const MAX_LOGGED_CHARS: usize = 500;

/// The kind of access that an endpoint gives. It determines the authorization checks that follow
/// authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccessScope {
    /// The endpoint reads the data of one tenant or public information, even if the method is POST.
    TenantRead,
    /// The endpoint ingests samples or alerts of one tenant.
    TenantWrite,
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
    /// The authenticated user, or else the name in the client certificate. Empty if authentication
    /// is not required.
    pub(crate) name: Arc<str>,
    /// The tenants to which the user is restricted; `None` allows all.
    pub(crate) tenants: Option<Arc<[TenantId]>>,
    /// The roles of the user; `None` grants all roles.
    pub(crate) roles: Option<Vec<Role>>,
    /// The client's address and port, and the `X-Forwarded-For` header if there is one.
    pub(crate) client: Arc<str>,
    /// The origin of a cross-site browser request.
    pub(crate) cross_site_origin: Option<String>,
    pub(crate) access_log: Arc<AccessLog>,
}

/// The audit log of changes and rejected requests, rate-limited so that clients cannot fill the
/// disk.
#[derive(Debug)]
pub(crate) struct AccessLog {
    changes: TokenBucket,
    rejections: TokenBucket,
}

impl Default for AccessLog {
    fn default() -> Self {
        Self {
            changes: TokenBucket::new(Duration::from_millis(100), 200),
            rejections: TokenBucket::new(Duration::from_secs(1), 50),
        }
    }
}

impl AccessLog {
    /// Logs that a user, or a client that claims to be one, was rejected.
    pub(crate) fn log_rejected_request(
        &self,
        user: &str,
        client: &str,
        method: &Method,
        path: &str,
        reason: &str,
    ) {
        if let Some(suppressed) = self.rejections.try_take_rate_limit_token() {
            tracing::warn!(user = %truncate_with_ellipsis(user, 100), client, %method, path = %truncate_with_ellipsis(path, MAX_LOGGED_CHARS), left_out = suppressed, "request rejected: {reason}");
        }
    }
}

/// The parameters of a change request, recorded for the audit log by the code that decodes them.
#[derive(Clone, Debug, Default)]
pub(crate) struct AuditedParams(Arc<Mutex<String>>);

impl AuditedParams {
    pub(crate) fn record_params_for_audit_log(&self, pairs: &[(String, String)]) {
        let mut text = String::new();
        for (name, value) in pairs {
            if text.len() > MAX_LOGGED_CHARS {
                break;
            }
            let separator = if text.is_empty() { "" } else { " " };
            // The result is ignored because writing to a `String` cannot fail.
            let _ = write!(text, "{separator}{name}={value}");
        }
        *self.0.lock() = truncate_with_ellipsis(&text, MAX_LOGGED_CHARS);
    }
}

/// Truncates `text` to `max_chars` characters, and appends an ellipsis if it was longer.
fn truncate_with_ellipsis(text: &str, max_chars: usize) -> String {
    let shown = first_chars(text, max_chars);
    if shown.len() < text.len() {
        format!("{shown}…")
    } else {
        shown.to_owned()
    }
}

fn http_forbidden_error(message: String) -> ApiError {
    ApiError::new(ErrorKind::Forbidden, message)
}

impl Caller {
    pub(crate) fn require_role(&self, role: Role) -> Result<(), ApiError> {
        if self
            .roles
            .as_ref()
            .is_none_or(|roles| roles.contains(&role) || roles.contains(&Role::Admin))
        {
            return Ok(());
        }
        let name = &self.name;
        let role = role.as_str();
        Err(http_forbidden_error(format!(
            "user {name:?} lacks the role {role} (isobar.user_roles of the web configuration)"
        )))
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
            (Some(named), allowed) if allowed.contains(&named) => Ok(named),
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

/// Returns the role that a request needs, or `None` for health checks.
fn required_role(scope: AccessScope, method: &Method, path: &str) -> Option<Role> {
    match scope {
        AccessScope::TenantRead if path.ends_with("/-/healthy") || path.ends_with("/-/ready") => {
            None
        }
        _ if path.contains("/api/v1/admin/") => Some(Role::Admin),
        _ if matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS) => Some(Role::Read),
        AccessScope::TenantRead => Some(Role::Read),
        AccessScope::TenantWrite => Some(Role::Write),
        AccessScope::TenantAdmin | AccessScope::Node => Some(Role::Admin),
    }
}

/// Middleware that authorizes a request to an endpoint with the given `scope`, and logs changes.
pub(crate) async fn authorize_request(
    scope: AccessScope,
    mut request: Request,
    next: Next,
) -> Response {
    let Some(caller) = request.extensions().get::<Caller>().cloned() else {
        return next.run(request).await;
    };
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    let reject = |reason: &str, message: String| {
        caller.access_log.log_rejected_request(
            &caller.name,
            &caller.client,
            &method,
            &path,
            reason,
        );
        http_forbidden_error(message).into_response()
    };

    if let Some(Err(error)) =
        required_role(scope, &method, &path).map(|role| caller.require_role(role))
    {
        return reject("the user lacks the required role", error.message);
    }
    if scope == AccessScope::Node && caller.tenants.is_some() {
        let message = format!(
            "user {:?} is restricted to tenants (isobar.user_tenants of the web configuration), and this endpoint covers the \
             whole node",
            caller.name
        );
        return reject(
            "a tenant-restricted user requested a node-wide endpoint",
            message,
        );
    }

    if scope == AccessScope::Node {
        request.extensions_mut().insert(NodeWide);
    }
    if scope == AccessScope::TenantRead
        || matches!(method, Method::GET | Method::HEAD | Method::OPTIONS)
    {
        return next.run(request).await;
    }

    if let Some(origin) = caller
        .cross_site_origin
        .as_ref()
        .filter(|_| !is_proxied_silence_change(&request))
    {
        let message = format!(
            "rejected a cross-site request for a change from another site ({origin}); --web.cors.origin sets the allowed origins"
        );
        return reject("cross-site request for a change", message);
    }
    if scope == AccessScope::TenantWrite {
        return next.run(request).await;
    }

    let audited = AuditedParams::default();
    request.extensions_mut().insert(audited.clone());
    let response = next.run(request).await;
    if response.status() != StatusCode::METHOD_NOT_ALLOWED
        && let Some(suppressed) = caller.access_log.changes.try_take_rate_limit_token()
    {
        let user = &caller.name;
        let client = &caller.client;
        let status = response.status().as_u16();
        let parameters = audited.0.lock().clone();
        tracing::info!(%user, %client, %method, %path, %parameters, status, left_out = suppressed, "change requested");
    }
    response
}
