//! Serves forwarded Alertmanager requests on the node that holds the alerting lease.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use http::header;
use http_body_util::BodyExt as _;
use model::{Code, Failure};
use tower::ServiceExt as _;

use super::alerting::lease_holder_routes;
use crate::handlers::alertmanager::forward::{
    Forwarded, ForwardedRequestHead, ForwardedResponseHead, FromRules, RETRY_DELAY,
    decode_json_head_and_body, encode_json_head_and_body,
};
use crate::state::ApiState;

/// The maximum size in bytes of the response body to a forwarded request.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Serves Alertmanager requests that other nodes have forwarded.
#[derive(Clone)]
pub struct ForwardedRequestHandler(Router);

impl ForwardedRequestHandler {
    /// Creates a handler that serves the alerting routes with `state`.
    pub fn new(state: ApiState) -> Self {
        Self(
            lease_holder_routes()
                .into_parts()
                .1
                .with_state(Arc::new(state)),
        )
    }

    /// Serves a request encoded by
    /// [`encode_forwarded_alertmanager_request`](crate::encode_forwarded_alertmanager_request) and
    /// returns the encoded response. Fails if this node no longer holds the alerting lease.
    pub async fn handle_forwarded_request(&self, frame: &[u8]) -> Result<Vec<u8>, Failure> {
        let (head, body) = decode_json_head_and_body::<ForwardedRequestHead>(frame)?;
        let request = http::Request::builder()
            .method(head.method.as_str())
            .uri(head.uri)
            .header(header::CONTENT_TYPE, head.media)
            .extension(Forwarded);
        let request = if head.of_client {
            request
        } else {
            request.extension(FromRules)
        };
        let request = if head.tenant.is_empty() {
            request
        } else {
            request.header("x-scope-orgid", head.tenant)
        };
        let request = request.body(Body::from(body.to_vec()));
        let request =
            request.map_err(|error| Failure::internal(format!("another node sent {error}")))?;

        let response = self
            .0
            .clone()
            .oneshot(request)
            .await
            .unwrap_or_else(|never| match never {});
        if response.extensions().get::<Forwarded>().is_some() {
            let message = "this node no longer holds the alerting lease";
            return Err(Failure::unavailable(message, RETRY_DELAY)
                .with_reason(model::Reason::NoLeaseHolder));
        }

        let media = response
            .headers()
            .get(header::CONTENT_TYPE)
            .and_then(|value| value.to_str().ok());
        let response_head = ForwardedResponseHead {
            status: response.status().as_u16(),
            media: media.unwrap_or_default().to_owned(),
        };
        let body = response.into_body().collect().await;
        let body = body
            .map_err(|error| Failure::internal(error.to_string()))?
            .to_bytes();
        if body.len() > MAX_RESPONSE_BYTES {
            return Err(Failure::new(
                Code::TooMany,
                format!("the response exceeds {MAX_RESPONSE_BYTES} bytes"),
            ));
        }
        Ok(encode_json_head_and_body(&response_head, &body))
    }
}
