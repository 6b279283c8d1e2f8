//! The admission layer: rate limit, password authentication and the identity of the client.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};

use super::access::{AccessLog, Caller, detect_cross_site_origin};
use super::listen::{ClientAddress, ClientCertificate};
use super::web::Web;
use super::web::users::{self, AuthRejection};
use crate::rejections::sender::record_auth_or_rate_limit_rejection;
use crate::state::ApiState;
use crate::write_protocol::Protocol;

/// The state of the admission middleware.
#[derive(Clone)]
pub(crate) struct Guard {
    pub(crate) state: Arc<ApiState>,
    pub(crate) access_log: Arc<AccessLog>,
}

impl Guard {
    /// Sets up the reporting of web configuration reloads, and warns if users are restricted to
    /// tenants while tenancy is off.
    pub(crate) fn init_web_config_reload_reporting(&self) {
        let web = self.state.web.load();
        let state = &self.state;
        let notifications = Arc::clone(&state.notifications);
        web.set_reload_gauge_and_banners(
            state.metrics.web_config.clone(),
            notifications,
            Arc::clone(&state.clock),
        );

        if !web.tenants.is_empty() && !self.state.settings.tenancy_enabled {
            let users: Vec<&String> = web.tenants.keys().collect();
            tracing::warn!(
                ?users,
                "users of the web configuration are restricted to tenants, but tenancy is disabled: all their requests are \
                 rejected (--tenancy.enabled)"
            );
        }
    }
}

/// Middleware that rejects requests over the rate limit or without valid credentials, attaches the
/// [`Caller`] for later layers, and adds the configured response headers.
pub(crate) async fn admission_middleware(
    State(guard): State<Guard>,
    mut request: Request,
    next: Next,
) -> Response {
    let web = guard.state.web.load_full();
    let mut response = match rate_limit_and_authenticate_request(&web, &guard, &mut request).await {
        Err(rejection) => {
            record_auth_or_rate_limit_rejection(&guard.state, request, rejection.status());
            rejection
        }
        Ok(()) => next.run(request).await,
    };
    for (name, value) in &web.headers {
        response.headers_mut().insert(name, value.clone());
    }
    response
}

async fn rate_limit_and_authenticate_request(
    web: &Web,
    guard: &Guard,
    request: &mut Request,
) -> Result<(), Response> {
    if web
        .rate_limiter
        .as_ref()
        .is_some_and(|rate| rate.try_take_rate_limit_token().is_none())
    {
        // Rate-limited writes get 503 instead of 429, because by default Prometheus drops the
        // samples on a 429.
        if Protocol::from_path(request.uri().path()).is_some() {
            let text = "too many requests: rate_limit of the web configuration\n";
            return Err((
                StatusCode::SERVICE_UNAVAILABLE,
                [(header::RETRY_AFTER, "1")],
                text,
            )
                .into_response());
        }
        return Err((StatusCode::TOO_MANY_REQUESTS, "Too Many Requests\n").into_response());
    }

    let client: Arc<str> = format_client_address(request).into();
    let mut name: Arc<str> = request
        .extensions()
        .get::<ClientCertificate>()
        .map_or("".into(), |certificate| Arc::clone(&certificate.0));
    let mut tenants = None;
    let mut roles = None;
    if web.settings().requires_credentials() {
        let authorization = request
            .headers()
            .get(header::AUTHORIZATION)
            .map(HeaderValue::as_bytes);
        match web.authenticate(authorization).await {
            Ok(user) => {
                tenants = web.tenants.get(&user).map(Arc::clone);
                roles = web.settings().user_roles.get(&user).cloned();
                name = user.into();
            }
            Err(AuthRejection::Unauthorized) => {
                // Browsers first send a request without credentials, which is not worth logging.
                if authorization.is_some() {
                    let user = users::basic_auth_user(authorization);
                    let reason = if user.is_some() {
                        "wrong user or password"
                    } else {
                        "wrong token or scheme"
                    };
                    let method = request.method();
                    let path = request.uri().path();
                    guard.access_log.log_rejected_request(
                        &user.unwrap_or_default(),
                        &client,
                        method,
                        path,
                        reason,
                    );
                }
                let headers = [(
                    header::WWW_AUTHENTICATE,
                    if web.users.is_some() {
                        "Basic"
                    } else {
                        "Bearer"
                    },
                )];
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
    let external_url = guard
        .state
        .flags
        .get("web.external-url")
        .map(String::as_str);
    let cors_origin = guard.state.settings.cors_origin.as_ref();
    let cross_site_origin =
        detect_cross_site_origin(request.headers(), authority, external_url, cors_origin);

    let access_log = Arc::clone(&guard.access_log);
    request.extensions_mut().insert(Caller {
        name,
        tenants,
        roles,
        client,
        cross_site_origin,
        access_log,
    });
    Ok(())
}

/// Returns the peer address of a request, followed by its `X-Forwarded-For` header, which is
/// untrusted.
fn format_client_address(request: &Request) -> String {
    let address = request
        .extensions()
        .get::<ClientAddress>()
        .map_or(String::new(), |peer| peer.0.to_string());
    match request
        .headers()
        .get("x-forwarded-for")
        .map(|value| String::from_utf8_lossy(value.as_bytes()))
    {
        Some(origin) => format!(
            "{address} for {}",
            origin.chars().take(100).collect::<String>()
        ),
        None => address,
    }
}
