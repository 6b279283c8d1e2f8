//! Forwards Alertmanager requests, unchanged, to the node that holds the alerting lease.

use std::time::Duration;

use alert::Alerting;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, Method, StatusCode, header};
use model::Reason;
use model::{Code, Failure};
use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::http::body::read_body_limited;
use crate::params::alerting_tenant_or_union;
use crate::state::{AlertingLeaseHolder, ApiState};

/// How long a request is retried: long enough for another node to take over the alerting lease.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between two attempts to forward a request.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The method, URI, tenant and content type of an Alertmanager request that is forwarded to the
/// lease holder.
#[derive(Serialize, Deserialize)]
pub(crate) struct ForwardedRequestHead {
    pub(crate) method: String,
    pub(crate) uri: String,
    pub(crate) tenant: String,
    pub(crate) media: String,
    /// Whether the forwarded Alertmanager request comes from an HTTP client, rather than from the
    /// forwarding node itself.
    #[serde(default)]
    pub(crate) of_client: bool,
}

/// The status and content type of the response to a forwarded Alertmanager request.
#[derive(Serialize, Deserialize)]
pub(crate) struct ForwardedResponseHead {
    pub(crate) status: u16,
    pub(crate) media: String,
}

/// Marks an Alertmanager request that was forwarded to this node and must not be forwarded again.
/// On a response, it signals that this node does not hold the alerting lease.
#[derive(Clone)]
pub(crate) struct Forwarded;

/// Marks a request that carries alerts from the rules of another node.
#[derive(Clone)]
pub(crate) struct FromRules;

/// Encodes a forwarded request or response: its metadata `head` as one line of JSON, followed by
/// `body`.
pub(crate) fn encode_json_head_and_body(head: &impl Serialize, body: &[u8]) -> Vec<u8> {
    // Serializing a few plain fields cannot fail.
    let mut out = serde_json::to_vec(head).unwrap_or_default();
    out.push(b'\n');
    out.extend_from_slice(body);
    out
}

pub(crate) fn decode_json_head_and_body<'b, T: Deserialize<'b>>(
    bytes: &'b [u8],
) -> Result<(T, &'b [u8]), Failure> {
    let end = bytes
        .iter()
        .position(|byte| *byte == b'\n')
        .unwrap_or(bytes.len());
    let head = serde_json::from_slice(&bytes[..end]);
    let head = head.map_err(|error| Failure::internal(format!("another node wrote {error}")))?;
    Ok((head, bytes.get(end + 1..).unwrap_or_default()))
}

/// Encodes a request with a JSON body to a path of the Alertmanager API, for forwarding to the
/// lease holder.
pub fn encode_forwarded_alertmanager_request(method: &Method, path: &str, body: &[u8]) -> Vec<u8> {
    let head = ForwardedRequestHead {
        method: method.to_string(),
        uri: path.to_owned(),
        tenant: String::new(),
        media: "application/json".into(),
        of_client: false,
    };
    encode_json_head_and_body(&head, body)
}

/// Decodes the response to a forwarded request into its status code and body.
pub fn decode_forwarded_alertmanager_response(response: &[u8]) -> Result<(u16, &[u8]), Failure> {
    let (ForwardedResponseHead { status, .. }, body) = decode_json_head_and_body(response)?;
    Ok((status, body))
}

/// Returns whether this node serves an alerting request with `method` itself, instead of forwarding
/// it to the lease holder.
pub(crate) fn can_serve_alerting_locally(state: &ApiState, method: &Method) -> bool {
    let Some(rules) = &state.rules else {
        return true;
    };
    let is_read = method == Method::GET;
    // The state from the replica is dropped only a moment after the quorum has returned.
    let uses_replica =
        || rules.alerting.is_serving_reads_from_replica() && !rules.lease_holder.has_quorum();
    rules.alerting.holds_lease() || is_read && uses_replica()
}

/// Forwards the request of a client to the lease holder, and returns its response.
pub(crate) async fn forward_request_to_lease_holder(
    state: &ApiState,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    // The handler on the lease holder rejects a union unless it can serve one.
    let tenant = alerting_tenant_or_union(&parts, state)?;
    let settings = &state.settings;
    let body = read_body_limited(
        body,
        settings.max_alertmanager_body_bytes,
        settings.body_timeout,
    )
    .await?;

    let media = parts
        .headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let head = ForwardedRequestHead {
        method: parts.method.to_string(),
        uri: parts.uri.to_string(),
        tenant: tenant.map(|tenant| tenant.to_string()).unwrap_or_default(),
        media: media.unwrap_or_default().to_owned(),
        of_client: true,
    };

    // Posting alerts is idempotent, but posting a silence twice would create two.
    let is_idempotent = parts.method != Method::POST || parts.uri.path().ends_with("/alerts");
    send_to_lease_holder(state, &head, &body, is_idempotent).await
}

/// Sends the lease holder the request that `head` and `body` describe, and returns its response.
pub(crate) async fn send_to_lease_holder(
    state: &ApiState,
    head: &ForwardedRequestHead,
    body: &[u8],
    is_idempotent: bool,
) -> Result<Response, ApiError> {
    let Some(rules) = &state.rules else {
        return Err(ApiError::not_implemented("alerting"));
    };
    if !is_idempotent {
        // A failed attempt may have been executed, so first wait with a read until the lease has
        // left a holder that is down.
        let read = ForwardedRequestHead {
            method: Method::GET.to_string(),
            uri: "/api/v2/receivers".to_owned(),
            tenant: head.tenant.clone(),
            media: String::new(),
            of_client: head.of_client,
        };
        let frame = encode_json_head_and_body(&read, &[]);
        send_to_lease_holder_with_retry(&rules.alerting, &*rules.lease_holder, frame, true).await?;
    }

    let frame = encode_json_head_and_body(head, body);
    let response_frame = send_to_lease_holder_with_retry(
        &rules.alerting,
        &*rules.lease_holder,
        frame,
        is_idempotent,
    )
    .await?;

    let (ForwardedResponseHead { status, media }, body) =
        decode_json_head_and_body(&response_frame)?;
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
    if status.is_success() && rules.alerting.is_serving_reads_from_replica() {
        // The lease holder is back, and the state from the replica lacks what it has confirmed.
        rules.alerting.load_read_only_alerting_state(None).await;
    }
    let mut response = (status, body.to_vec()).into_response();
    match HeaderValue::from_str(&media) {
        Ok(media) if !media.is_empty() => {
            response.headers_mut().insert(header::CONTENT_TYPE, media)
        }
        _ => response.headers_mut().remove(header::CONTENT_TYPE),
    };
    Ok(response)
}

/// Whether a request has certainly not reached a lease holder, as just after the cluster's start.
fn was_not_executed(failure: &Failure) -> bool {
    matches!(
        failure.reason,
        Some(Reason::NoLeaseHolder | Reason::NoHandler)
    )
}

/// Sends `request` to the lease holder. It is retried while the holder is unavailable, unless that
/// could execute a request twice that is not idempotent.
async fn send_to_lease_holder_with_retry(
    alerting: &Alerting,
    holder: &dyn AlertingLeaseHolder,
    request: Vec<u8>,
    is_idempotent: bool,
) -> Result<Vec<u8>, Failure> {
    let started = tokio::time::Instant::now();
    loop {
        let held_lease = alerting.holds_lease();
        match holder.send_to_lease_holder(request.clone()).await {
            Err(failure)
                if failure.code == Code::Unavailable
                    && (is_idempotent || was_not_executed(&failure))
                    && started.elapsed() < RETRY_TIMEOUT =>
            {
                tokio::select! {
                    () = tokio::time::sleep(RETRY_DELAY) => {}
                    // If this node acquires the alerting lease, retry at once, since the next
                    // attempt is then served locally.
                    () = alerting.wait_for_lease(), if !held_lease => {}
                }
            }
            result => return result,
        }
    }
}
