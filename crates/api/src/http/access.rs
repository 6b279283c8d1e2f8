//! The identity and origin of a request. The guard (`web`) records them on admission, and endpoints that write, change or
//! show the whole node check them.
//!
//! Three kinds of request are rejected here: one that the user's roles do not allow, one of a tenant-bound user to an endpoint
//! that spans tenants, and a change requested by a browser on behalf of another site, which would carry the user's password or
//! certificate. Tools send neither `Sec-Fetch-Site` nor `Origin` and are not affected by the last.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, Method, StatusCode, header};
use model::TenantId;
use model::text::beginning;
use parking_lot::Mutex;

use super::bucket::Bucket;
use super::web::Role;
use crate::error::{ApiError, ErrorKind};
use crate::handlers::alertmanager::conventions::is_proxied_silence;
use crate::state::ApiState;

/// Characters of a request's parameters that a line of the log shows.
const SHOWN: usize = 500;

/// What a path is about; what that demands of who asks, beside what the guard demands of everybody.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccessScope {
    /// Answers, by POST too: about the data of one tenant, or what is no secret.
    Answers,
    /// Takes samples of one tenant.
    Stores,
    /// Changes something of one tenant, but by GET.
    Changes,
    /// Shows the whole node, or changes it.
    Node,
}

/// Among the extensions of a request that is about the whole node, not about a tenant's data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeWide;

/// Who asks, among the extensions of a request.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// The user whose password was right, else the name in the client's certificate; empty = nobody was asked.
    pub(crate) name: Arc<str>,
    /// The tenants that the user is tied to; all when absent.
    pub(crate) tenants: Option<Arc<[TenantId]>>,
    /// The roles of the user; all when absent.
    pub(crate) roles: Option<Vec<Role>>,
    /// Address and port, and what a proxy says of who is behind it.
    pub(crate) client: Arc<str>,
    /// The page of another site that has a browser ask.
    pub(crate) foreign: Option<String>,
    pub(crate) journal: Arc<AccessLog>,
}

/// Lines of the log about access, bounded so that nobody fills a disk with them.
#[derive(Debug)]
pub(crate) struct AccessLog {
    changes: Bucket,
    rejections: Bucket,
}

impl Default for AccessLog {
    fn default() -> Self {
        Self {
            changes: Bucket::new(Duration::from_millis(100), 200),
            rejections: Bucket::new(Duration::from_secs(1), 50),
        }
    }
}

impl AccessLog {
    /// Logs that a user, or a client that claims to be one, was rejected.
    pub(crate) fn rejected(&self, user: &str, client: &str, method: &Method, path: &str, why: &str) {
        if let Some(left_out) = self.rejections.take() {
            tracing::warn!(user = %cut(user, 100), client, %method, path = %cut(path, SHOWN), left_out, "request rejected: {why}");
        }
    }
}

/// The parameters of a request for a change, noted by whoever reads them.
#[derive(Clone, Debug, Default)]
pub(crate) struct AuditedParams(Arc<Mutex<String>>);

impl AuditedParams {
    pub(crate) fn note(&self, pairs: &[(String, String)]) {
        let mut text = String::new();
        for (name, value) in pairs {
            if text.len() > SHOWN {
                break;
            }
            let separator = if text.is_empty() { "" } else { " " };
            // Writing into a String cannot fail.
            let _ = write!(text, "{separator}{name}={value}");
        }
        *self.0.lock() = cut(&text, SHOWN);
    }
}

/// The beginning of `text`, with a mark where it was cut.
fn cut(text: &str, most: usize) -> String {
    let shown = beginning(text, most);
    if shown.len() < text.len() { format!("{shown}…") } else { shown.to_owned() }
}

fn forbidden(message: String) -> ApiError {
    ApiError::new(ErrorKind::Forbidden, message)
}

impl Caller {
    pub(crate) fn require(&self, role: Role) -> Result<(), ApiError> {
        if self.roles.as_ref().is_none_or(|own| own.contains(&role) || own.contains(&Role::Admin)) {
            return Ok(());
        }
        let (name, role) = (&self.name, role.as_str());
        Err(forbidden(format!(
            "user {name:?} lacks the role {role} (isobar.user_roles of the web configuration)"
        )))
    }

    /// The tenant that a request is about which names `named`; `default` is that of requests that name none.
    pub(crate) fn tenant(&self, named: Option<TenantId>, default: &TenantId) -> Result<TenantId, ApiError> {
        let Some(own) = &self.tenants else { return Ok(named.unwrap_or_else(|| default.clone())) };
        let list = || own.iter().map(TenantId::as_str).collect::<Vec<_>>().join(", ");
        match (named, &own[..]) {
            (Some(named), own) if own.contains(&named) => Ok(named),
            (Some(named), _) => Err(forbidden(format!(
                "user {:?} may not use tenant {named}, only {} (isobar.user_tenants of the web configuration)",
                self.name,
                list()
            ))),
            (None, [only]) => Ok(only.clone()),
            (None, own) if own.contains(default) => Ok(default.clone()),
            (None, _) => Err(ApiError::bad_data(format!(
                "user {:?} has several tenants: select one of {} with the X-Scope-OrgID header",
                self.name,
                list()
            ))),
        }
    }
}

/// The page of another site that has a browser send a request with these `headers`, if it is one: by `Sec-Fetch-Site`, else
/// by an `Origin` that is not the host that was asked. Pages that `--web.cors.origin` allows, and that of
/// `--web.external-url`, are no strangers.
pub(crate) fn foreign_page(headers: &HeaderMap, authority: Option<&str>, state: &ApiState) -> Option<String> {
    let text = |name: header::HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let site = headers.get("sec-fetch-site").map(|value| value.to_str().unwrap_or("?"));
    let origin = headers.get(header::ORIGIN).map(|value| value.to_str().unwrap_or("?"));
    let host_of =
        |url: &str| url.split_once("://").map(|(_, rest)| rest.split('/').next().unwrap_or("").to_owned());
    let is_own = |origin: &str| {
        let Some(host) = host_of(origin) else { return false };
        let asked = text(header::HOST).or(authority);
        // What a proxy was asked for. No page can have a browser send that header to another site unasked.
        let forwarded = headers.get("x-forwarded-host").and_then(|value| value.to_str().ok());
        let outside = state.flags.get("web.external-url").and_then(|url| host_of(url));
        [asked, forwarded, outside.as_deref()]
            .into_iter()
            .flatten()
            .any(|own| own.eq_ignore_ascii_case(&host))
    };
    match (site, origin) {
        (Some("same-origin" | "none"), _) | (None, None) => return None,
        (None, Some(origin)) if is_own(origin) => return None,
        _ => {}
    }
    let allowed =
        |origin: &str| state.settings.cors_origin.as_ref().is_some_and(|regex| regex.is_match(origin));
    match origin {
        Some(origin) if allowed(origin) => None,
        Some(origin) => Some(cut(origin, 200)),
        None => Some("origin not disclosed".into()),
    }
}

/// `None` for health checks.
fn required_role(scope: AccessScope, method: &Method, path: &str) -> Option<Role> {
    match scope {
        AccessScope::Answers if path.ends_with("/-/healthy") || path.ends_with("/-/ready") => None,
        _ if path.contains("/api/v1/admin/") => Some(Role::Admin),
        _ if matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS) => Some(Role::Read),
        AccessScope::Answers => Some(Role::Read),
        AccessScope::Stores => Some(Role::Write),
        AccessScope::Changes | AccessScope::Node => Some(Role::Admin),
    }
}

/// What stands before the handler of a path with this `reach`.
pub(crate) async fn check(reach: AccessScope, mut request: Request, next: Next) -> Response {
    let Some(caller) = request.extensions().get::<Caller>().cloned() else { return next.run(request).await };
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    let reject = |why: &str, message: String| {
        caller.journal.rejected(&caller.name, &caller.client, &method, &path, why);
        forbidden(message).into_response()
    };
    if let Some(Err(error)) = required_role(reach, &method, &path).map(|role| caller.require(role)) {
        return reject("the user lacks the required role", error.message);
    }
    if reach == AccessScope::Node && caller.tenants.is_some() {
        let message = format!(
            "user {:?} is restricted to tenants (isobar.user_tenants of the web configuration), and this endpoint covers the \
             whole node",
            caller.name
        );
        return reject("a tenant-restricted user requested a node-wide endpoint", message);
    }
    if reach == AccessScope::Node {
        request.extensions_mut().insert(NodeWide);
    }
    if reach == AccessScope::Answers || matches!(method, Method::GET | Method::HEAD | Method::OPTIONS) {
        return next.run(request).await;
    }
    if let Some(page) = caller.foreign.as_ref().filter(|_| !is_proxied_silence(&request)) {
        let message = format!(
            "rejected a cross-site request for a change from another site ({page}); --web.cors.origin sets the allowed origins"
        );
        return reject("cross-site request for a change", message);
    }
    if reach == AccessScope::Stores {
        return next.run(request).await;
    }
    let asked = AuditedParams::default();
    request.extensions_mut().insert(asked.clone());
    let response = next.run(request).await;
    if response.status() != StatusCode::METHOD_NOT_ALLOWED
        && let Some(left_out) = caller.journal.changes.take()
    {
        let (user, client, status) = (&caller.name, &caller.client, response.status().as_u16());
        let parameters = asked.0.lock().clone();
        tracing::info!(%user, %client, %method, %path, %parameters, status, left_out, "change requested");
    }
    response
}
