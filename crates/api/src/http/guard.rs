//! The admission layer: rate limit, password authentication and the identity of the client.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};

use super::access::{AccessLog, Caller, foreign_page};
use super::listen::{ClientAddress, ClientCertificate};
use super::web::Web;
use super::web::users::{self, AuthRejection};
use crate::state::ApiState;

/// What the layer for every request works on.
#[derive(Clone)]
pub(crate) struct Guard {
    pub(crate) state: Arc<ApiState>,
    pub(crate) journal: Arc<AccessLog>,
}

impl Guard {
    /// Tells where loads of the web configuration are reported, and what of it cannot work with these settings.
    pub(crate) fn begin(&self) {
        let web = self.state.web.load();
        let state = &self.state;
        let notifications = Arc::clone(&state.notifications);
        web.report_to(state.metrics.web_config.clone(), notifications, Arc::clone(&state.clock));
        if !web.tenants.is_empty() && !self.state.settings.tenancy {
            let users: Vec<&String> = web.tenants.keys().collect();
            tracing::warn!(
                ?users,
                "users of the web configuration are restricted to tenants, but tenancy is disabled: all their requests are \
                 rejected (--tenancy.enabled)"
            );
        }
    }
}

/// Refuses requests over the rate and those without a user's password, writes down who asks for what stands behind, and
/// puts the configured headers on answers.
pub(crate) async fn guard(State(guard): State<Guard>, mut request: Request, next: Next) -> Response {
    let web = guard.state.web.load_full();
    let mut response = match admit(&web, &guard, &mut request).await {
        Err(refused) => {
            crate::handlers::rejections::not_admitted(&guard.state, request, refused.status());
            refused
        }
        Ok(()) => next.run(request).await,
    };
    for (name, value) in &web.headers {
        response.headers_mut().insert(name, value.clone());
    }
    response
}

async fn admit(web: &Web, guard: &Guard, request: &mut Request) -> Result<(), Response> {
    if web.rate.as_ref().is_some_and(|rate| rate.take().is_none()) {
        // Prometheus drops samples that are answered with 429, unless it is configured otherwise.
        if crate::handlers::rejections::Protocol::of_path(request.uri().path()).is_some() {
            let text = "too many requests: rate_limit of the web configuration\n";
            return Err((StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")], text).into_response());
        }
        return Err((StatusCode::TOO_MANY_REQUESTS, "Too Many Requests\n").into_response());
    }
    let client: Arc<str> = client(request).into();
    let mut name: Arc<str> =
        request.extensions().get::<ClientCertificate>().map_or("".into(), |found| Arc::clone(&found.0));
    let (mut tenants, mut roles) = (None, None);
    if web.settings().requires_credentials() {
        let given = request.headers().get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
        match web.authenticate(given).await {
            Ok(user) => {
                tenants = web.tenants.get(&user).map(Arc::clone);
                roles = web.settings().user_roles.get(&user).cloned();
                name = user.into();
            }
            Err(AuthRejection::Unauthorized) => {
                // Browsers ask without a password first.
                if given.is_some() {
                    let user = users::name_in(given);
                    let why = if user.is_some() { "wrong user or password" } else { "wrong token or scheme" };
                    let (method, path) = (request.method(), request.uri().path());
                    guard.journal.rejected(&user.unwrap_or_default(), &client, method, path, why);
                }
                let headers =
                    [(header::WWW_AUTHENTICATE, if web.users.is_some() { "Basic" } else { "Bearer" })];
                return Err((StatusCode::UNAUTHORIZED, headers, "Unauthorized\n").into_response());
            }
            Err(AuthRejection::Busy) => {
                let headers = [(header::RETRY_AFTER, "1")];
                let text = "too many passwords are being checked\n";
                return Err((StatusCode::SERVICE_UNAVAILABLE, headers, text).into_response());
            }
        }
    }
    let authority = request.uri().authority().map(http::uri::Authority::as_str);
    let foreign = foreign_page(request.headers(), authority, &guard.state);
    let journal = Arc::clone(&guard.journal);
    request.extensions_mut().insert(Caller { name, tenants, roles, client, foreign, journal });
    Ok(())
}

/// Where a request comes from: the other end of its connection, and whom a proxy there names, who may be anybody.
fn client(request: &Request) -> String {
    let address = request.extensions().get::<ClientAddress>().map_or(String::new(), |at| at.0.to_string());
    match request.headers().get("x-forwarded-for").map(|value| String::from_utf8_lossy(value.as_bytes())) {
        Some(behind) => format!("{address} for {}", behind.chars().take(100).collect::<String>()),
        None => address,
    }
}
