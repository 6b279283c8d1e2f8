//! Delivers notifications over HTTP, with one client for each `http_config`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use alert::{Request, ServiceResponse, TransportFailure};
use arc_swap::ArcSwap;
use config::alertmanager::{http_configs, parse_http_config};
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use http_client::{CallError, Firewall, OutboundRequest, RequestClient};
use model::seam::{BoxFuture, Clock};

pub(super) type ClientsByConfig = BTreeMap<alert::HttpConfigYaml, Arc<RequestClient>>;

/// The transport for notifications. It holds one HTTP client for each distinct `http_config`.
pub(super) struct Senders {
    clients: ArcSwap<ClientsByConfig>,
    clock: Arc<dyn Clock>,
    firewall: Firewall,
}

impl Senders {
    /// Creates a notification transport that has no HTTP clients yet.
    pub(super) fn new(clock: Arc<dyn Clock>, firewall: Firewall) -> Self {
        Self {
            clients: ArcSwap::default(),
            clock,
            firewall,
        }
    }

    /// Replaces the HTTP clients that notifications are sent with.
    pub(super) fn set_notification_http_clients(&self, clients: ClientsByConfig) {
        self.clients.store(Arc::new(clients));
    }

    /// Returns the HTTP clients that an Alertmanager configuration needs. Existing clients are
    /// reused, so they keep their connections.
    pub(super) fn build_notification_http_clients(
        &self,
        config: &alert::Config,
    ) -> Result<ClientsByConfig, String> {
        let existing = self.clients.load();
        let mut by_config = ClientsByConfig::new();
        for (name, http) in http_configs(config) {
            if !by_config.contains_key(http) {
                let client = match existing.get(http) {
                    Some(client) => Arc::clone(client),
                    None => Arc::new(
                        self.build_client(http)
                            .map_err(|error| format!("{name}: {error}"))?,
                    ),
                };
                by_config.insert(http.clone(), client);
            }
        }
        Ok(by_config)
    }

    fn build_client(&self, http: &alert::HttpConfigYaml) -> Result<RequestClient, String> {
        let client = RequestClient::with_firewall(
            self.firewall.clone(),
            &parse_http_config(http)?,
            http_client::USER_AGENT,
            Arc::clone(&self.clock),
        );
        client.check_config().map_err(|error| error.to_string())?;
        Ok(client)
    }
}

impl alert::Transport for Senders {
    fn send_request<'a>(
        &'a self,
        http: &'a alert::HttpConfigYaml,
        request: &'a Request,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ServiceResponse, TransportFailure>> {
        Box::pin(async move {
            let not_sent = |reason: String| TransportFailure {
                reason,
                may_have_arrived: false,
            };
            let existing = self.clients.load().get(http).cloned();
            let client = match existing {
                Some(client) => client,
                // The notification belongs to a configuration that has since been replaced, so
                // build a temporary client for it.
                None => Arc::new(self.build_client(http).map_err(not_sent)?),
            };

            // The SNS endpoint depends on the AWS region, which is resolved together with the
            // credentials.
            let url = match http.sigv4_yaml() {
                Some(_) if request.url.is_empty() => client
                    .aws_endpoint()
                    .await
                    .map_err(|e| not_sent(e.to_string()))?,
                _ => request.url.clone(),
            };
            let outbound = OutboundRequest {
                method: match request.method {
                    "PUT" => Method::PUT,
                    "GET" => Method::GET,
                    _ => Method::POST,
                },
                url: &url,
                headers: build_notification_request_headers(request).map_err(not_sent)?,
                body: request.body.clone().into(),
                response_limit: alert::MAX_RESPONSE_BYTES,
                timeout,
            };

            let failed = |error: CallError| TransportFailure {
                reason: error.to_string(),
                may_have_arrived: error.sent,
            };
            let (response, credentials) = client
                .send_request_ignoring_body_errors(outbound)
                .await
                .map_err(failed)?;
            let text = |name| header_text(&response.headers, name);
            Ok(ServiceResponse {
                status: response.status,
                content_type: text(&CONTENT_TYPE),
                retry_after: text(&RETRY_AFTER),
                body: response.body,
                credentials,
            })
        })
    }
}

fn build_notification_request_headers(
    request: &Request,
) -> Result<Vec<(HeaderName, HeaderValue)>, String> {
    let key = HeaderValue::from_str(&request.idempotency_key).map_err(|error| error.to_string())?;
    let mut headers = vec![
        (CONTENT_TYPE, HeaderValue::from_static(request.content_type)),
        (HeaderName::from_static("idempotency-key"), key),
    ];

    for (name, value) in &request.headers {
        let mut value = HeaderValue::from_str(value.expose()).map_err(|_| {
            "the credentials contain characters that are invalid in a header".to_owned()
        })?;
        value.set_sensitive(true);
        headers.push((HeaderName::from_static(name), value));
    }
    Ok(headers)
}

fn header_text(headers: &HeaderMap, name: &HeaderName) -> String {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
        .to_owned()
}
