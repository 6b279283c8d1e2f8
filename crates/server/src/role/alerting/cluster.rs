//! Alerting in a cluster: forwards API requests and the alerts of rules to the holder of the
//! alerting lease.

use std::collections::BTreeMap;
use std::sync::Arc;

use alert::Alert;
use api::{AlertingLeaseHolder, ForwardedRequestHandler};
use http::Method;
use model::seam::BoxFuture;
use model::text::first_chars;
use model::{Failure, time};
use replication::coordination::{Coordinator, Responder};
use serde::Serialize;

use super::state_store::LEASE_NAME;

/// A client for the node that holds the alerting lease.
pub(super) struct RemoteLeaseHolder(pub(super) Coordinator);

impl AlertingLeaseHolder for RemoteLeaseHolder {
    fn has_quorum(&self) -> bool {
        self.0
            .quorum_status()
            .is_some_and(|quorum| quorum.has_meta_quorum)
    }

    fn send_to_lease_holder(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(self.0.send_request_to_lease_holder(LEASE_NAME, request))
    }
}

impl alert::LeaseHolderClient for RemoteLeaseHolder {
    fn forward_alerts<'a>(&'a self, alerts: &'a [Alert]) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(forward_alerts(self, alerts))
    }
}

/// Handles requests from other nodes while this node holds the alerting lease.
struct ForwardedRequestResponder(ForwardedRequestHandler);

impl Responder for ForwardedRequestResponder {
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move { self.0.handle_forwarded_request(&request).await })
    }
}

/// Registers `handler` for the alerting requests that other nodes forward to this one.
pub(super) fn register_forward_handler(
    coordinator: &Coordinator,
    handler: ForwardedRequestHandler,
) {
    coordinator
        .register_peer_request_handler(LEASE_NAME, Arc::new(ForwardedRequestResponder(handler)));
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PostedAlert<'a> {
    labels: BTreeMap<&'a str, &'a str>,
    annotations: BTreeMap<&'a str, &'a str>,
    starts_at: String,
    ends_at: String,
    updated_at: String,
    #[serde(rename = "generatorURL")]
    generator_url: &'a str,
    /// The tenant that owns the alert.
    owner: Option<&'a str>,
    /// The rule evaluation that last established the state of a global alert.
    #[serde(skip_serializing_if = "Option::is_none")]
    evidence: Option<&'a alert::Evidence>,
}

/// Sends alerts to the holder of the alerting lease. Fails with [`model::Code::Invalid`] if the
/// holder rejects the whole request.
async fn forward_alerts(lease_holder: &RemoteLeaseHolder, alerts: &[Alert]) -> Result<(), Failure> {
    let posted: Vec<PostedAlert<'_>> = alerts
        .iter()
        .map(|alert| PostedAlert {
            labels: alert.labels.iter().collect(),
            annotations: alert.annotations.iter().collect(),
            starts_at: time::format_rfc3339(alert.starts_at),
            ends_at: time::format_rfc3339(alert.ends_at),
            updated_at: time::format_rfc3339(alert.updated_at),
            generator_url: &alert.generator_url,
            owner: alert.owner.as_deref(),
            evidence: alert.evidence.as_deref(),
        })
        .collect();
    let body = serde_json::to_vec(&posted).map_err(|error| Failure::internal(error.to_string()))?;

    let response = lease_holder
        .send_to_lease_holder(api::encode_forwarded_alertmanager_request(
            &Method::POST,
            "/api/v2/alerts",
            &body,
        ))
        .await?;
    let (status, body) = api::decode_forwarded_alertmanager_response(&response)?;
    check_forwarded_alerts_response(status, body)
}

fn check_forwarded_alerts_response(status: u16, body: &[u8]) -> Result<(), Failure> {
    let error = || {
        format!(
            "status {status}: {}",
            first_chars(&String::from_utf8_lossy(body), 300)
        )
    };
    match status {
        200 => Ok(()),
        // A 400 response whose body is a JSON string describes the alerts that the lease holder
        // dropped and counted. It accepted the other alerts.
        400 if body.starts_with(b"\"") => Ok(()),
        400 | 413 | 422 => Err(Failure::invalid(error())),
        _ => Err(Failure::internal(error())),
    }
}

#[cfg(test)]
mod tests {
    use model::Code;

    use super::check_forwarded_alerts_response;

    #[test]
    fn only_rejected_alert_requests_are_not_retryable() {
        let code = |status, body: &str| {
            check_forwarded_alerts_response(status, body.as_bytes()).map_err(|failure| failure.code)
        };
        assert_eq!(code(400, r#""1 new alerts were left out""#), Ok(()));
        assert_eq!(code(422, r#"{"code":601}"#), Err(Code::Invalid));
        assert_eq!(code(503, r#"{"status":"error"}"#), Err(Code::Internal));
    }
}
