//! Requests to Alertmanager's API.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use config::load_client_file;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use http_client::{HttpConfig, OutboundRequest, RequestClient, Secret};
use model::seam::SystemClock;
use serde_json::Value;

use super::Common;

/// Why a request failed: the status (0 = no answer), and what the server says.
pub(super) struct RequestFailure {
    pub(super) status: u16,
    pub(super) message: String,
}

impl From<RequestFailure> for String {
    fn from(refusal: RequestFailure) -> Self {
        refusal.message
    }
}

/// A server.
pub(super) struct Client {
    caller: RequestClient,
    base: String,
    timeout: Duration,
}

impl Client {
    pub(super) fn new(common: &Common) -> Result<Self, String> {
        let config = match &common.http_config {
            None => HttpConfig::default(),
            Some(file) => load_client_file(file).map_err(|error| error.to_string())?,
        };
        let timeout = model::time::parse_duration(&common.timeout);
        let timeout = timeout.map_err(|error| format!("--timeout: {error}"))?;
        let base = common.url.trim_end_matches('/');
        let scheme = if base.contains("://") { "" } else { "http://" };
        Ok(Self {
            caller: RequestClient::new(&config, http_client::USER_AGENT, Arc::new(SystemClock::new())),
            base: format!("{scheme}{base}"),
            timeout: Duration::from_millis(timeout.unsigned_abs()),
        })
    }

    /// The answer to a GET.
    pub(super) async fn get(&self, path: &str) -> Result<Value, String> {
        Ok(self.send(Method::GET, path, None).await?)
    }

    /// Sends JSON, or nothing; gives the answer, which may be nothing too.
    #[allow(clippy::print_stderr, reason = "this is the command line")]
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, RequestFailure> {
        let json = (CONTENT_TYPE, HeaderValue::from_static("application/json"));
        let call = OutboundRequest {
            method,
            url: &Secret::new(format!("{}{path}", self.base)),
            headers: body.map(|_| json).into_iter().collect(),
            body: body.map_or_else(Bytes::new, |body| body.to_string().into()),
            answer_limit: usize::MAX,
            timeout: self.timeout,
        };
        let unanswered = |message: String| RequestFailure { status: 0, message };
        let reply = self.caller.call(call).await.map_err(|error| unanswered(error.to_string()))?;
        let text = String::from_utf8_lossy(&reply.body);
        let answer: Option<Value> = serde_json::from_slice(&reply.body).ok();
        if reply.status != 200 {
            // A text, or an object with a message.
            let said = answer.as_ref().and_then(|said| {
                said.as_str().or_else(|| said["message"].as_str()).or_else(|| said["error"].as_str())
            });
            let said = said.unwrap_or(text.trim());
            let message =
                format!("{path}: status {}{}{said}", reply.status, if said.is_empty() { "" } else { ": " });
            return Err(RequestFailure { status: reply.status, message });
        }
        if let Some(warnings) = answer.as_ref().and_then(|answer| answer["warnings"].as_array()) {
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
        match answer {
            Some(answer) => Ok(answer),
            None if reply.body.is_empty() => Ok(Value::Null),
            None => Err(unanswered(format!("{path}: the response is not JSON"))),
        }
    }
}
