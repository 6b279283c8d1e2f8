//! Serves forwarded Alertmanager requests on the node that holds the alerting lease.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use http::header;
use http_body_util::BodyExt as _;
use model::{Code, Failure};
use tower::ServiceExt as _;

use super::forward::{
    Forwarded, ForwardedRequestHead, ForwardedResponseHead, FromRules, PAUSE, framed, unframed,
};
use crate::router::alerting_paths;
use crate::state::ApiState;

/// Bytes of an answer.
const MAX_ANSWER: usize = 64 << 20;

/// Answers the questions of other nodes.
#[derive(Clone)]
pub struct ForwardedRequestHandler(Router);

impl ForwardedRequestHandler {
    /// Over the state of the whole interface.
    pub fn new(state: ApiState) -> Self {
        Self(alerting_paths().parts().1.with_state(Arc::new(state)))
    }

    /// The answer to a question made by [`question`](crate::question). Fails when this node does the alerting no longer.
    pub async fn answer(&self, question: &[u8]) -> Result<Vec<u8>, Failure> {
        let (asked, body) = unframed::<ForwardedRequestHead>(question)?;
        let request = http::Request::builder()
            .method(asked.method.as_str())
            .uri(asked.uri)
            .header(header::CONTENT_TYPE, asked.media)
            .extension(Forwarded);
        let request = if asked.of_client { request } else { request.extension(FromRules) };
        let request =
            if asked.tenant.is_empty() { request } else { request.header("x-scope-orgid", asked.tenant) };
        let request = request.body(Body::from(body.to_vec()));
        let request = request.map_err(|error| Failure::internal(format!("another node sent {error}")))?;
        let response = self.0.clone().oneshot(request).await.unwrap_or_else(|never| match never {});
        if response.extensions().get::<Forwarded>().is_some() {
            return Err(Failure::unavailable("this node no longer holds the alerting lease", PAUSE));
        }
        let media = response.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let answered = ForwardedResponseHead {
            status: response.status().as_u16(),
            media: media.unwrap_or_default().to_owned(),
        };
        let body = response.into_body().collect().await;
        let body = body.map_err(|error| Failure::internal(error.to_string()))?.to_bytes();
        if body.len() > MAX_ANSWER {
            return Err(Failure::new(Code::TooMany, format!("the response exceeds {MAX_ANSWER} bytes")));
        }
        Ok(framed(&answered, &body))
    }
}
