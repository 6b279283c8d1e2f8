//! A client for the Prometheus HTTP API, used by the commands. It reuses connections, and its
//! errors use promtool's wording.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use config::load_http_client_file;
use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue, Method, StatusCode};
use http_client::api::percent_encode;
use http_client::{HttpConfig, OutboundRequest, RequestClient, Secret};
use model::seam::SystemClock;
use model::text::mask_url_passwords;
use serde_json::Value;

use super::Server;
use crate::connection::http_config_file_for;

/// The request timeout, the same as promtool's.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The percent-encoded parameters of an API request, for a query string or a form body.
#[derive(Default)]
pub(crate) struct Form(pub(super) String);

impl Form {
    pub(crate) fn append_form_parameter(&mut self, name: &str, value: &str) {
        if !self.0.is_empty() {
            self.0.push('&');
        }
        self.0.push_str(&percent_encode(name));
        self.0.push('=');
        self.0.push_str(&percent_encode(value));
    }
}

/// A failed API call.
#[derive(Debug)]
pub(crate) struct ApiError {
    /// The error message, in promtool's wording.
    pub(crate) message: String,
    /// Whether the server rejected the query itself, so that a retry would fail too.
    pub(crate) is_rejection: bool,
}

impl From<String> for ApiError {
    fn from(message: String) -> Self {
        Self {
            message,
            is_rejection: false,
        }
    }
}

/// An API client for one server.
pub(crate) struct Client {
    base_url: String,
    headers: Vec<(HeaderName, HeaderValue)>,
    http: RequestClient,
}

impl Client {
    /// Creates an API client for `server`. Fails on an invalid header or HTTP configuration file.
    pub(crate) fn new(server: &Server) -> Result<Self, String> {
        let base = server.server.trim_end_matches('/');
        let base = if base.contains("://") {
            base.to_owned()
        } else {
            format!("http://{base}")
        };

        let mut headers = Vec::new();
        for header in &server.headers {
            let pair = header.split_once('=').and_then(|(name, value)| {
                Some((
                    HeaderName::try_from(name).ok()?,
                    HeaderValue::try_from(value).ok()?,
                ))
            });
            headers.push(
                pair.ok_or_else(|| format!("header {header:?} is not of the form name=value"))?,
            );
        }

        let config_file = http_config_file_for(&server.server, server.http_config.as_deref());
        let config = match &config_file {
            None => HttpConfig::default(),
            Some(file) => load_http_client_file(file).map_err(|error| error.to_string())?,
        };
        let http = RequestClient::new(
            &config,
            http_client::USER_AGENT,
            Arc::new(SystemClock::new()),
        );
        Ok(Self {
            base_url: base,
            headers,
            http,
        })
    }

    /// Returns the URL of `path` below `/api/v1/`.
    pub(crate) fn api_url(&self, path: &str) -> String {
        format!("{}/api/v1/{path}", self.base_url)
    }

    /// Calls the endpoint `path` and returns its parsed response. Falls back to GET if the server
    /// does not support POST.
    pub(crate) async fn call_api(
        &self,
        method: Method,
        path: &str,
        form: &Form,
    ) -> Result<Value, ApiError> {
        let url = self.api_url(path);
        let (mut status, mut body) = self.send_form(&method, &url, &form.0).await?;
        let is_method_unsupported = matches!(
            status,
            StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED
        );
        if is_method_unsupported && method == Method::POST {
            (status, body) = self.send_form(&Method::GET, &url, &form.0).await?;
        }

        let format_error = |kind: &str| {
            let text = String::from_utf8_lossy(&body).trim().to_owned();
            let kind = format!("{kind}_error: {kind} error: {}", status.as_u16());
            if text.is_empty() {
                format!("query error: {kind}")
            } else {
                format!("query error: {kind} (detail: {text})")
            }
        };
        if status.is_client_error() && !matches!(status.as_u16(), 400 | 422) {
            return Err(format_error("client").into());
        }
        if status.is_server_error() {
            return Err(format_error("server").into());
        }

        let response: Value = serde_json::from_slice(&body).map_err(|e| {
            format!(
                "query error: bad_response: {e} (status {})",
                status.as_u16()
            )
        })?;
        if response["status"] != "success" {
            let text = |name: &str| response[name].as_str().unwrap_or("").to_owned();
            let message = format!("query error: {}: {}", text("errorType"), text("error"));
            return Err(ApiError {
                message,
                is_rejection: status.is_client_error(),
            });
        }
        Ok(response)
    }

    /// Sends URL-encoded parameters, as the body of a POST request or else as the query string.
    /// Returns the HTTP status and the response body.
    pub(super) async fn send_form(
        &self,
        method: &Method,
        url: &str,
        form: &str,
    ) -> Result<(StatusCode, Bytes), String> {
        let is_post = *method == Method::POST;
        let result = if is_post {
            let form_type = (
                CONTENT_TYPE,
                HeaderValue::from_static("application/x-www-form-urlencoded"),
            );
            self.send_request(
                method,
                url,
                vec![form_type],
                Bytes::copy_from_slice(form.as_bytes()),
                usize::MAX,
            )
            .await
        } else {
            let target = if form.is_empty() {
                url.to_owned()
            } else {
                format!("{url}?{form}")
            };
            self.send_request(method, &target, Vec::new(), Bytes::new(), usize::MAX)
                .await
        };
        let method_name = if is_post { "Post" } else { "Get" };
        result.map_err(|error| {
            format!(
                "query error: {method_name} {:?}: {error}",
                mask_url_passwords(url)
            )
        })
    }

    /// Sends an HTTP request and returns the status and the response body, which is truncated after
    /// `limit` bytes.
    pub(crate) async fn send_request(
        &self,
        method: &Method,
        url: &str,
        mut headers: Vec<(HeaderName, HeaderValue)>,
        body: Bytes,
        limit: usize,
    ) -> Result<(StatusCode, Bytes), String> {
        headers.extend(self.headers.iter().cloned());
        let url = &Secret::new(url.to_owned());
        let request = OutboundRequest {
            method: method.clone(),
            url,
            headers,
            body,
            response_limit: limit,
            timeout: TIMEOUT,
        };

        let response = self
            .http
            .send_request(request)
            .await
            .map_err(|error| error.reason)?;
        let status = StatusCode::from_u16(response.status).map_err(|error| error.to_string())?;
        Ok((status, response.body.into()))
    }
}
