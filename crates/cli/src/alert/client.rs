//! The HTTP client with which `isobar alert` calls the Alertmanager API.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use config::load_http_client_file;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use http_client::{HttpConfig, OutboundRequest, RequestClient, Secret};
use model::seam::SystemClock;
use serde_json::Value;

use super::CommonFlags;

/// A failed request: the HTTP status (0 if there was no usable response) and the error message.
pub(super) struct RequestFailure {
    pub(super) status: u16,
    pub(super) message: String,
}

impl From<RequestFailure> for String {
    fn from(failure: RequestFailure) -> Self {
        failure.message
    }
}

/// A client for the Alertmanager API of one server.
pub(super) struct Client {
    http: RequestClient,
    base_url: String,
    timeout: Duration,
}

impl Client {
    pub(super) fn new(common: &CommonFlags) -> Result<Self, String> {
        let config_file =
            crate::connection::http_config_file_for(&common.url, common.http_config.as_deref());
        let config = match &config_file {
            None => HttpConfig::default(),
            Some(file) => load_http_client_file(file).map_err(|error| error.to_string())?,
        };
        let timeout = model::time::parse_duration(&common.timeout);
        let timeout = timeout.map_err(|error| format!("--timeout: {error}"))?;

        let base = common.url.trim_end_matches('/');
        let scheme = if base.contains("://") { "" } else { "http://" };

        Ok(Self {
            http: RequestClient::new(
                &config,
                http_client::USER_AGENT,
                Arc::new(SystemClock::new()),
            ),
            base_url: format!("{scheme}{base}"),
            timeout: Duration::from_millis(timeout.unsigned_abs()),
        })
    }

    /// Sends a GET request and returns the JSON response.
    pub(super) async fn get_json(&self, path: &str) -> Result<Value, String> {
        Ok(self.send_json_request(Method::GET, path, None).await?)
    }

    /// Sends a request with an optional JSON body. Returns the JSON response, or `Null` if the
    /// response body is empty.
    #[allow(clippy::print_stderr, reason = "this is the command line")]
    pub(super) async fn send_json_request(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, RequestFailure> {
        let content_type = (CONTENT_TYPE, HeaderValue::from_static("application/json"));
        let request = OutboundRequest {
            method,
            url: &Secret::new(format!("{}{path}", self.base_url)),
            headers: body.map(|_| content_type).into_iter().collect(),
            body: body.map_or_else(Bytes::new, |body| body.to_string().into()),
            response_limit: usize::MAX,
            timeout: self.timeout,
        };

        let no_response = |message: String| RequestFailure { status: 0, message };
        let reply = self
            .http
            .send_request(request)
            .await
            .map_err(|error| no_response(error.to_string()))?;
        let text = String::from_utf8_lossy(&reply.body);
        let response: Option<Value> = serde_json::from_slice(&reply.body).ok();

        if reply.status != 200 {
            // The body of an error response is a JSON string, or an object with a `message` or
            // `error` field.
            let detail = response.as_ref().and_then(|detail| {
                detail
                    .as_str()
                    .or_else(|| detail["message"].as_str())
                    .or_else(|| detail["error"].as_str())
            });
            let detail = detail.unwrap_or(text.trim());
            let message = format!(
                "{path}: status {}{}{detail}",
                reply.status,
                if detail.is_empty() { "" } else { ": " }
            );
            return Err(RequestFailure {
                status: reply.status,
                message,
            });
        }

        if let Some(warnings) = response
            .as_ref()
            .and_then(|response| response["warnings"].as_array())
        {
            warnings
                .iter()
                .filter_map(Value::as_str)
                .for_each(|text| eprintln!("warning: no effect in {text}"));
        } else if let Some(regions) = reply.headers.get("x-isobar-missing-regions") {
            eprintln!(
                "warning: the response lacks these regions: {}",
                String::from_utf8_lossy(regions.as_bytes())
            );
        }

        match response {
            Some(response) => Ok(response),
            None if reply.body.is_empty() => Ok(Value::Null),
            None => Err(no_response(format!("{path}: the response is not JSON"))),
        }
    }
}
