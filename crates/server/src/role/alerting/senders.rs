//! Sends notifications: one HTTP client for each `http_config`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use alert::{Request, ServiceResponse, TransportFailure};
use arc_swap::ArcSwap;
use config::alertmanager::{clients, settings};
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use http_client::{CallError, Firewall, OutboundRequest, RequestClient};
use model::seam::{BoxFuture, Clock};

pub(super) type ClientsByConfig = BTreeMap<alert::HttpConfigYaml, Arc<RequestClient>>;

/// HTTP clients, one for each `http_config`.
pub(super) struct Senders {
    callers: ArcSwap<ClientsByConfig>,
    clock: Arc<dyn Clock>,
    firewall: Firewall,
}

impl Senders {
    /// None yet.
    pub(super) fn new(clock: Arc<dyn Clock>, firewall: Firewall) -> Self {
        Self { callers: ArcSwap::default(), clock, firewall }
    }

    /// Makes these the clients in use.
    pub(super) fn set(&self, callers: ClientsByConfig) {
        self.callers.store(Arc::new(callers));
    }

    /// The clients that a configuration needs; those that are there stay, with their connections.
    pub(super) fn read(&self, config: &alert::Config) -> Result<ClientsByConfig, String> {
        let present = self.callers.load();
        let mut callers = ClientsByConfig::new();
        for (name, http) in clients(config) {
            if !callers.contains_key(http) {
                let caller = match present.get(http) {
                    Some(caller) => Arc::clone(caller),
                    None => Arc::new(self.caller(http).map_err(|error| format!("{name}: {error}"))?),
                };
                callers.insert(http.clone(), caller);
            }
        }
        Ok(callers)
    }

    fn caller(&self, http: &alert::HttpConfigYaml) -> Result<RequestClient, String> {
        let caller = RequestClient::behind(
            self.firewall.clone(),
            &settings(http)?,
            http_client::USER_AGENT,
            Arc::clone(&self.clock),
        );
        caller.check().map_err(|error| error.to_string())?;
        Ok(caller)
    }
}

impl alert::Transport for Senders {
    fn send<'a>(
        &'a self,
        http: &'a alert::HttpConfigYaml,
        request: &'a Request,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ServiceResponse, TransportFailure>> {
        Box::pin(async move {
            let unsent = |reason: String| TransportFailure { reason, sent: false };
            let present = self.callers.load().get(http).cloned();
            let caller = match present {
                Some(caller) => caller,
                // Of a configuration that is no longer in force.
                None => Arc::new(self.caller(http).map_err(unsent)?),
            };
            // The endpoint of SNS depends on the region that is found with the credentials.
            let url = match http.sigv4() {
                Some(_) if request.url.is_empty() => {
                    caller.aws_endpoint().await.map_err(|e| unsent(e.to_string()))?
                }
                _ => request.url.clone(),
            };
            let call = OutboundRequest {
                method: match request.method {
                    "PUT" => Method::PUT,
                    "GET" => Method::GET,
                    _ => Method::POST,
                },
                url: &url,
                headers: headers(request).map_err(unsent)?,
                body: request.body.clone().into(),
                answer_limit: alert::MAX_REPLY,
                timeout,
            };
            let failed = |error: CallError| TransportFailure { reason: error.to_string(), sent: error.sent };
            let (reply, credentials) = caller.deliver(call).await.map_err(failed)?;
            let text = |name| header_text(&reply.headers, name);
            Ok(ServiceResponse {
                status: reply.status,
                content_type: text(&CONTENT_TYPE),
                retry_after: text(&RETRY_AFTER),
                body: reply.body,
                credentials,
            })
        })
    }
}

fn headers(request: &Request) -> Result<Vec<(HeaderName, HeaderValue)>, String> {
    let key = HeaderValue::from_str(&request.idempotency_key).map_err(|error| error.to_string())?;
    let mut headers = vec![
        (CONTENT_TYPE, HeaderValue::from_static(request.content_type)),
        (HeaderName::from_static("idempotency-key"), key),
    ];
    for (name, value) in &request.headers {
        let mut value = HeaderValue::from_str(value.expose())
            .map_err(|_| "the credentials contain characters that are invalid in a header".to_owned())?;
        value.set_sensitive(true);
        headers.push((HeaderName::from_static(name), value));
    }
    Ok(headers)
}

fn header_text(headers: &HeaderMap, name: &HeaderName) -> String {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned()
}
