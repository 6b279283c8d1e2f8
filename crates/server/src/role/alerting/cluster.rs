//! Alerting in a cluster: forwards API requests and the alerts of rules to the holder of the alerting lease.

use std::collections::BTreeMap;
use std::sync::Arc;

use alert::Alert;
use api::{AlertingLeaseHolder, ForwardedRequestHandler};
use http::Method;
use model::seam::BoxFuture;
use model::text::beginning;
use model::{Failure, time};
use replication::coordination::{Coordinator, Responder};
use serde::Serialize;

use super::state_store::NAME;

/// The node that does the alerting.
pub(super) struct RemoteLeaseHolder(pub(super) Coordinator);

impl AlertingLeaseHolder for RemoteLeaseHolder {
    fn ask(&self, question: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(self.0.ask(NAME, question))
    }
}

/// Answers other nodes while this one does it.
struct Here(ForwardedRequestHandler);

impl Responder for Here {
    fn answer(&self, question: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move { self.0.answer(&question).await })
    }
}

/// Has `desk` answer what other nodes ask.
pub(super) fn answer(duties: &Coordinator, desk: ForwardedRequestHandler) {
    duties.answer(NAME, Arc::new(Here(desk)));
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Posted<'a> {
    labels: BTreeMap<&'a str, &'a str>,
    annotations: BTreeMap<&'a str, &'a str>,
    starts_at: String,
    ends_at: String,
    updated_at: String,
    #[serde(rename = "generatorURL")]
    generator_url: &'a str,
    /// Earlier versions ignore it.
    owner: Option<&'a str>,
    /// Likewise.
    #[serde(skip_serializing_if = "Option::is_none")]
    evidence: Option<&'a alert::Evidence>,
}

/// Sends alerts to the node that does the alerting. Fails with [`model::Code::Invalid`] when it rejects the request as a whole.
pub(super) async fn send(there: &RemoteLeaseHolder, alerts: &[Alert]) -> Result<(), Failure> {
    let posted: Vec<Posted<'_>> = alerts
        .iter()
        .map(|alert| Posted {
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
    let answer = there.ask(api::question(&Method::POST, "/api/v2/alerts", &body)).await?;
    let (status, body) = api::answer_of(&answer)?;
    outcome(status, body)
}

fn outcome(status: u16, body: &[u8]) -> Result<(), Failure> {
    let error = || format!("status {status}: {}", beginning(&String::from_utf8_lossy(body), 300));
    match status {
        200 => Ok(()),
        // A JSON string lists the alerts that it has dropped and counted; it has taken the others.
        400 if body.starts_with(b"\"") => Ok(()),
        400 | 413 | 422 => Err(Failure::invalid(error())),
        _ => Err(Failure::internal(error())),
    }
}

#[cfg(test)]
mod tests {
    use model::Code;

    use super::outcome;

    #[test]
    fn only_a_rejection_is_final() {
        let code = |status, body: &str| outcome(status, body.as_bytes()).map_err(|failure| failure.code);
        assert_eq!(code(400, r#""1 new alerts were left out""#), Ok(()));
        assert_eq!(code(422, r#"{"code":601}"#), Err(Code::Invalid));
        assert_eq!(code(503, r#"{"status":"error"}"#), Err(Code::Internal));
    }
}
