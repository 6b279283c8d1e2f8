//! Retries of throttled requests, as in the SDKs of AWS and Azure. A refresh takes many requests, and fails if one does.

use std::time::Duration;

use http_client::api::{Api, ApiError, Page, Request};

const RETRIES: u32 = 3;
const FIRST_BACKOFF: Duration = Duration::from_millis(800);
/// A longer `Retry-After` fails the refresh.
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// Sends `request`, and retries with backoff if the response has a transient error status.
pub(crate) async fn send_with_retries(api: &Api, request: Request) -> Result<Page, ApiError> {
    for attempt in 0..RETRIES {
        let outcome = api.send(request.clone()).await;
        let Err(ApiError::Status { status, retry_after, .. }) = &outcome else { return outcome };
        let backoff =
            retry_after.filter(|wait| !wait.is_zero()).unwrap_or(FIRST_BACKOFF * 2_u32.pow(attempt));
        if !matches!(status.as_u16(), 408 | 429 | 500 | 502..=504) || backoff > MAX_BACKOFF {
            return outcome;
        }
        tracing::debug!(%status, ?backoff, "retrying a service discovery request");
        tokio::time::sleep(backoff).await;
    }
    api.send(request).await
}
