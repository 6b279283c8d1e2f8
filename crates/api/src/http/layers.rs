//! Middleware for every request: metrics, panic recovery, CORS, gzip, security headers, and
//! rejection while the node is not serving.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use axum::extract::{MatchedPath, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};

use super::alertmanager_conventions::ApiV2Request;
use super::body::gzip_response;
use super::offload::offload_body_to_query_threads;
use crate::error::{ApiError, ErrorKind};
use crate::metrics::{HandlerLabel, RequestLabels};
use crate::params::parse_accept_header;
use crate::state::{ApiState, ReadyState};

/// Counts and times the request by its route, and turns a panic into a 500.
pub(crate) async fn record_request_metrics(
    State(state): State<Arc<ApiState>>,
    request: Request,
    next: Next,
) -> Response {
    let matched = request.extensions().get::<MatchedPath>();
    let route = matched.map_or("unknown", MatchedPath::as_str);
    // A label for each file of the web UI would add thousands of series.
    let prefix = &state.settings.route_prefix;
    let handler: Arc<str> = match route
        .strip_prefix(prefix)
        .filter(|it| it.starts_with("/ui/"))
    {
        Some(_) => format!("{prefix}/ui/{{name}}").into(),
        None => route.into(),
    };
    let started = tokio::time::Instant::now();
    let response = match AssertUnwindSafe(next.run(request)).catch_unwind().await {
        Ok(response) => response,
        Err(_) => {
            state.metrics.panics.inc();
            tracing::error!(%handler, "panic in a request handler");
            ApiError::new(
                ErrorKind::Internal,
                "unexpected error: internal error while handling the request",
            )
            .into_response()
        }
    };

    let metrics = &state.metrics;
    let labels = RequestLabels {
        handler: Arc::clone(&handler),
        code: response.status().as_u16(),
    };
    metrics.requests.get_or_create(&labels).inc();
    metrics
        .duration
        .get_or_create(&HandlerLabel { handler })
        .observe(started.elapsed().as_secs_f64());
    response
}

/// Middleware that applies CORS and gzip, and disables content type sniffing.
pub(crate) async fn add_cors_gzip_and_nosniff(
    State(state): State<Arc<ApiState>>,
    request: Request,
    next: Next,
) -> Response {
    let wants_gzip = parse_accept_header(request.headers(), header::ACCEPT_ENCODING)
        .iter()
        .any(|(m, _)| m == "gzip" || m == "*");
    let allowed = allowed_cors_origin(request.headers(), &state);
    let api_v2 = ApiV2Request::from_request(&request, &state.settings.route_prefix);

    let mut response = next.run(request).await;
    if wants_gzip && response.status() == StatusCode::OK {
        response = gzip_response(response);
    }
    response = offload_body_to_query_threads(response);

    let headers = response.headers_mut();
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    if let Some(origin) = allowed {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        for (name, value) in [
            (
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                "Accept, Authorization, Content-Type, Origin",
            ),
            (header::ACCESS_CONTROL_ALLOW_METHODS, "GET, POST, OPTIONS"),
            (header::ACCESS_CONTROL_EXPOSE_HEADERS, "Date"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
    }

    // `Vary: Origin` is set even if the origin is not allowed, so that a cache does not serve this
    // response to an allowed origin.
    headers.append(header::VARY, HeaderValue::from_static("Origin"));
    match api_v2 {
        Some(request) => request.set_alertmanager_headers_and_error_format(response),
        None => response,
    }
}

fn allowed_cors_origin(headers: &HeaderMap, state: &ApiState) -> Option<HeaderValue> {
    let regex = state.settings.cors_origin.as_ref()?;
    let origin = headers.get(header::ORIGIN)?;
    if regex.matches_any_string() {
        return Some(HeaderValue::from_static("*"));
    }
    origin
        .to_str()
        .is_ok_and(|text| regex.is_match(text))
        .then(|| origin.clone())
}

/// Middleware that responds with 503 during startup and shutdown. It also handles `OPTIONS` for all
/// paths.
pub(crate) async fn reject_requests_unless_ready(
    State(state): State<Arc<ApiState>>,
    request: Request,
    next: Next,
) -> Response {
    if request.method() == Method::OPTIONS {
        return StatusCode::NO_CONTENT.into_response();
    }
    match response_if_not_ready(state.readiness.lifecycle_state()) {
        Some(response) => response,
        None => next.run(request).await,
    }
}

/// Returns the 503 response of a node that is not ready, or `None` if it is ready.
fn response_if_not_ready(state: ReadyState) -> Option<Response> {
    (state != ReadyState::Ready).then(|| not_ready_response(state, None))
}

/// Returns the 503 response that Prometheus gives when it is not ready, with an optional `reason`.
/// A header distinguishes startup from shutdown.
pub(crate) fn not_ready_response(state: ReadyState, reason: Option<String>) -> Response {
    let stopping = if state == ReadyState::Stopping {
        "true"
    } else {
        "false"
    };
    let headers = [
        ("x-prometheus-stopping", stopping),
        (header::RETRY_AFTER.as_str(), "1"),
    ];
    let text = reason.map_or("Service Unavailable".to_owned(), |reason| {
        format!("Service Unavailable: {reason}\n")
    });
    (StatusCode::SERVICE_UNAVAILABLE, headers, text).into_response()
}
