//! The headers and error format of all responses under `/api/v2/`, including those for unknown
//! paths and methods.

use axum::extract::{MatchedPath, Request};
use axum::response::{IntoResponse, Response};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, header};
use model::text::truncate_for_message;

use crate::error::alertmanager::RequestRejection;

/// A request to Alertmanager's API.
pub(crate) struct ApiV2Request {
    method: Method,
    /// The request path if it matches no route, for the 404 message.
    unknown_path: Option<String>,
}

impl ApiV2Request {
    /// Returns `None` if the path of `request` is not part of the Alertmanager API.
    pub(crate) fn from_request(request: &Request, route_prefix: &str) -> Option<Self> {
        let path = request.uri().path();
        strip_api_v2_prefix(path.strip_prefix(route_prefix)?)?;
        let is_unknown = request.extensions().get::<MatchedPath>().is_none();
        Some(Self {
            method: request.method().clone(),
            unknown_path: is_unknown.then(|| truncate_for_message(path).to_string()),
        })
    }

    /// Applies Alertmanager's headers and error format to `response`.
    pub(crate) fn set_alertmanager_headers_and_error_format(
        self,
        mut response: Response,
    ) -> Response {
        let message = match (response.status(), self.unknown_path) {
            (StatusCode::NOT_FOUND, Some(path)) => Some(format!("path {path} was not found")),
            (StatusCode::METHOD_NOT_ALLOWED, _) => {
                let allowed = response
                    .headers()
                    .get(header::ALLOW)
                    .and_then(|value| value.to_str().ok());
                let allowed = allowed
                    .unwrap_or_default()
                    .replace(", HEAD", "")
                    .replace(' ', "");
                Some(format!(
                    "method {} is not allowed, but [{allowed}] are",
                    self.method
                ))
            }
            _ => None,
        };

        if let Some(message) = message {
            let (error, body) = RequestRejection::Schema(response.status().as_u16(), message)
                .into_response()
                .into_parts();
            *response.body_mut() = body;
            response.headers_mut().remove(header::CONTENT_LENGTH);
            response.headers_mut().extend(error.headers);
        }

        let headers = response.headers_mut();
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        // CORS must allow `DELETE`, so that a dashboard on an allowed origin can expire silences
        // from the browser.
        if let Some(methods) = headers.get_mut(header::ACCESS_CONTROL_ALLOW_METHODS) {
            *methods = HeaderValue::from_static("GET, POST, DELETE, OPTIONS");
        }
        response
    }
}

/// Returns the part of `path` after `/api/v2/`. `path` must not include the route prefix.
fn strip_api_v2_prefix(path: &str) -> Option<&str> {
    path.strip_prefix("/alertmanager")
        .or_else(|| path.strip_prefix("/mimir/alertmanager"))
        .or_else(|| path.strip_prefix("/federation"))
        .unwrap_or(path)
        .strip_prefix("/api/v2/")
}

/// Whether `request` changes a silence and was forwarded by a dashboard's proxy, such as karma's,
/// which passes on the dashboard's `Origin`.
///
/// Over plain HTTP, browsers send no `Sec-Fetch-Site`, so such a request looks like a cross-site
/// request. It is safe to accept, because a page of another site can send `DELETE` or JSON only
/// after a CORS preflight, which succeeds only for the allowed origins.
pub(crate) fn is_proxied_silence_change(request: &Parts) -> bool {
    let headers = &request.headers;
    let needs_preflight = match strip_api_v2_prefix(request.uri.path()) {
        Some("silences") => headers
            .get(header::CONTENT_TYPE)
            .is_some_and(|media| media == "application/json"),
        Some(path) => path.starts_with("silence/") && request.method == Method::DELETE,
        None => false,
    };
    needs_preflight
        && headers.contains_key("x-forwarded-for")
        && !headers.contains_key("sec-fetch-site")
}
