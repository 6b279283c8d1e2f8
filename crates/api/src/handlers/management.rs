//! Management endpoints for operators and probes: health, readiness, reload, quit, metrics and
//! version.

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use formats::negotiate::{ExpositionFormat, exposition_content_type, negotiate_text_format};
use http::{HeaderMap, StatusCode, header};
use prometheus_client::registry::Registry;

use crate::encode::push_json_string;
use crate::error::{ApiError, ErrorKind};
use crate::exposition::to_prometheus_text;
use crate::http::layers::not_ready_response;
use crate::state::{ReadyState, SharedState};

pub(crate) async fn health_check() -> &'static str {
    "Isobar is Healthy.\n"
}

pub(crate) async fn readiness_check(State(state): SharedState) -> Response {
    let ready_state = state.readiness.lifecycle_state();
    match (state.not_ready_reason)() {
        None if ready_state == ReadyState::Ready => "Isobar is Ready.\n".into_response(),
        reason => not_ready_response(ready_state, reason),
    }
}

fn lifecycle_disabled_response() -> Response {
    (StatusCode::FORBIDDEN, "Lifecycle API is not enabled.").into_response()
}

pub(crate) async fn reload_config(State(state): SharedState) -> Response {
    if !state.settings.lifecycle_enabled {
        return lifecycle_disabled_response();
    }
    match (state.reload)().await {
        Ok(()) => StatusCode::OK.into_response(),
        Err(error) => (
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("failed to reload config: {error}\n"),
        )
            .into_response(),
    }
}

pub(crate) async fn request_shutdown(State(state): SharedState) -> Response {
    if !state.settings.lifecycle_enabled {
        return lifecycle_disabled_response();
    }
    (state.quit)();
    "Requesting termination... Goodbye!".into_response()
}

pub(crate) async fn reject_method_other_than_post_or_put() -> Response {
    (
        StatusCode::METHOD_NOT_ALLOWED,
        [(header::ALLOW, "POST, PUT")],
        "Only POST or PUT requests allowed",
    )
        .into_response()
}

pub(crate) async fn serve_own_metrics(
    State(state): SharedState,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let accept = headers
        .get(header::ACCEPT)
        .and_then(|v| v.to_str().ok())
        .unwrap_or("");
    let (media, text) = encode_own_metrics(&state.registry, accept)
        .map_err(|e| ApiError::new(ErrorKind::Internal, format!("error writing metrics: {e}")))?;
    Ok(([(header::CONTENT_TYPE, media)], text).into_response())
}

/// Encodes `registry` for `/metrics` in the format that the `Accept` header selects, and returns
/// the media type and the text. Fails if a metric cannot be encoded; a retry does not help.
pub fn encode_own_metrics(
    registry: &Registry,
    accept: &str,
) -> Result<(&'static str, String), std::fmt::Error> {
    let format = negotiate_text_format(accept);
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry)?;
    if format != ExpositionFormat::OpenMetrics {
        text = to_prometheus_text(&text);
    }
    Ok((exposition_content_type(format), text))
}

pub(crate) async fn get_version(State(state): SharedState) -> Response {
    let build = &state.build;
    let mut out = String::from("{");
    let fields = [
        ("version", &build.prometheus_version),
        ("revision", &build.revision),
        ("branch", &build.branch),
        ("buildDate", &build.build_date),
        ("goVersion", &build.compiler),
        ("isobarVersion", &build.isobar_version),
    ];

    for (index, (name, value)) in fields.into_iter().enumerate() {
        if index > 0 {
            out.push(',');
        }
        push_json_string(&mut out, name);
        out.push(':');
        push_json_string(&mut out, value);
    }
    out.push_str("}\n");
    crate::http::body::json_response(out)
}
