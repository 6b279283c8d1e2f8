//! The admission layer: rate limit, authentication and the identity of the client.

use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};

use super::access::{Caller, detect_cross_site_origin, is_read_only_method};
use super::anonymous;
use super::audit::AccessLog;
use super::listen::{ClientAddress, ClientCertificate};
use super::web::failure::{AuthFailure, FailureReason};
use super::web::grants::{Grant, union_of_tenants};
use super::web::{MappedTenants, Role, Web};
use crate::metrics::ReasonLabel;
use crate::rejections::sender::record_auth_or_rate_limit_rejection;
use crate::state::ApiState;
use crate::write_protocol::Protocol;

/// How often the keys of JWT issuers are checked for being missing or old.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(10);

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
        web.set_reload_gauge_and_banners(&state.metrics, notifications, Arc::clone(&state.clock));

        if !web.tenants.is_empty() && !self.state.settings.tenancy_enabled {
            let users: Vec<&String> = web.tenants.keys().collect();
            tracing::warn!(
                ?users,
                "users of the web configuration are restricted to tenants, but tenancy is disabled: all their requests are \
                 rejected (--tenancy.enabled)"
            );
        }
        let mut mappings = web.settings().all_mappings();
        if !state.settings.tenancy_enabled
            && mappings.any(|mapping| mapping.tenants != MappedTenants::All)
        {
            tracing::warn!(
                "mappings of the web configuration name tenants, but tenancy is disabled: use all_tenants or --tenancy.enabled"
            );
        }
    }

    /// Counts and logs a request that was not authenticated, and returns its response.
    fn reject_unauthenticated_request(
        &self,
        web: &Web,
        request: &Request,
        failure: &AuthFailure,
    ) -> Response {
        let ((label, _), description) = (
            failure.reason.label_and_description(),
            failure.description(),
        );
        let failures = &self.state.metrics.authentication_failures;
        failures.get_or_create(&ReasonLabel { reason: label }).inc();
        // Browsers first send a request without credentials, which is not worth logging.
        if failure.reason != FailureReason::NoCredentials {
            self.access_log.log_rejected_request(
                &failure.user,
                &format_client_address(request),
                request.method(),
                request.uri().path(),
                &description,
            );
        }

        let text = match failure.reason {
            FailureReason::NoCredentials
            | FailureReason::WrongPassword
            | FailureReason::WrongToken => "Unauthorized\n".to_owned(),
            _ => format!("{description}\n"),
        };
        let scheme = if web.users.is_some() {
            "Basic"
        } else {
            "Bearer"
        };
        match failure.reason.http_status() {
            status @ StatusCode::UNAUTHORIZED => {
                (status, [(header::WWW_AUTHENTICATE, scheme)], text).into_response()
            }
            status @ StatusCode::SERVICE_UNAVAILABLE => {
                (status, [(header::RETRY_AFTER, "1")], text).into_response()
            }
            status => (status, text).into_response(),
        }
    }
}

/// Keeps the keys of the JWT issuers current, until the HTTP interface is dropped.
pub(crate) async fn run_jwt_key_refresh_loop(state: Weak<ApiState>) {
    let web_and_counter = |state: Arc<ApiState>| {
        let failures = state.metrics.jwt_key_fetch_failures.clone();
        (state.web.load_full(), failures)
    };
    while let Some((web, failures)) = state.upgrade().map(web_and_counter) {
        web.refresh_jwt_keys_if_due(&failures).await;
        tokio::time::sleep(KEY_CHECK_INTERVAL).await;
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
    let is_authenticated = web.settings().requires_credentials();
    let certificate = request.extensions().get::<ClientCertificate>();
    let for_all_tenants = |roles| {
        vec![Grant {
            roles,
            tenants: None,
        }]
    };
    let (name, grants, guest): (Arc<str>, _, _) = if is_authenticated {
        let peer = request.extensions().get::<ClientAddress>();
        let peer = peer.map(|peer| peer.0.ip());
        let fetch_failures = &guard.state.metrics.jwt_key_fetch_failures;
        let outcome = web
            .authenticate(request.headers(), peer, fetch_failures)
            .await;
        let (user, grants) = outcome
            .map_err(|failure| guard.reject_unauthenticated_request(web, request, &failure))?;
        (user.into(), grants, None)
    } else if let Some(ClientCertificate(name)) = certificate {
        (Arc::clone(name), for_all_tenants(vec![Role::Admin]), None)
    } else {
        let (roles, guest) = anonymous::admit(&guard.state, request);
        ("".into(), for_all_tenants(roles), guest)
    };

    let authority = request.uri().authority().map(http::uri::Authority::as_str);
    let external_url = guard
        .state
        .flags
        .get("web.external-url")
        .map(String::as_str);
    let cors_origin = guard.state.settings.cors_origin.as_ref();
    let cross_site_origin =
        detect_cross_site_origin(request.headers(), authority, external_url, cors_origin);

    // The audit log needs the state to determine the tenant of a change.
    if !is_read_only_method(request.method()) {
        request.extensions_mut().insert(Arc::clone(&guard.state));
    }
    let access_log = Arc::clone(&guard.access_log);
    request.extensions_mut().insert(Caller {
        name,
        is_authenticated,
        tenants: union_of_tenants(&Vec::from_iter(&grants)),
        grants: grants.into(),
        guest,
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
