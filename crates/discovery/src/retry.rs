//! Retries throttled requests, as the SDKs of AWS and Azure do. A discovery refresh makes many
//! requests, and fails if any of them fails.

use std::time::Duration;

use http_client::api::{Api, ApiError, ApiResponse, Request};
use model::Backoff;

const MAX_RETRIES: u32 = 3;
const FIRST_BACKOFF: Duration = Duration::from_millis(800);
/// The maximum delay before a retry. A `Retry-After` header that asks for a longer delay fails the
/// refresh.
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// Sends `request`, and retries with backoff if the response has a transient error status.
pub(crate) async fn send_discovery_request_with_retries(
    api: &Api,
    request: Request,
) -> Result<ApiResponse, ApiError> {
    let mut backoff = Backoff::new(FIRST_BACKOFF, MAX_BACKOFF);
    for _ in 0..MAX_RETRIES {
        let outcome = api.send(request.clone()).await;
        let Err(ApiError::Status {
            status,
            retry_after,
            ..
        }) = &outcome
        else {
            return outcome;
        };
        let delay = retry_after
            .filter(|wait| !wait.is_zero())
            .unwrap_or(backoff.advance());
        if !matches!(status.as_u16(), 408 | 429 | 500 | 502..=504) || delay > MAX_BACKOFF {
            return outcome;
        }
        tracing::debug!(%status, backoff = ?delay, "retrying a service discovery request");
        tokio::time::sleep(delay).await;
    }
    api.send(request).await
}
