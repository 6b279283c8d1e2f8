//! Requests to the token endpoints of clouds.

use std::time::Duration;

use serde_json::Value;

use crate::api::{Api, ApiError, Request, query, text};
use crate::redact::Redactor;
use crate::secret::Secret;

pub(super) const FORM: &str = "application/x-www-form-urlencoded";
/// Lifetime of credentials that state none. They are read again then, in case they were rotated.
pub(super) const DEFAULT_LIFETIME: Duration = Duration::from_secs(600);
/// Form fields whose values are secret.
const SECRET_FIELDS: [&str; 6] =
    ["assertion", "client_assertion", "client_secret", "password", "refresh_token", "subject_token"];

/// An access token and its lifetime.
pub(super) type Token = (Secret, Duration);

/// Posts an OAuth 2.0 grant, with the client's encoded `basic` credentials if there are any.
pub(super) async fn grant(
    api: &Api,
    url: &str,
    fields: &[(&str, &str)],
    basic: Option<&str>,
) -> Result<Token, ApiError> {
    let mut request = Request::post(url, FORM, query(fields.iter().copied()));
    if let Some(basic) = basic {
        request = request.header("authorization", &format!("Basic {basic}"))?;
    }
    let secrets = fields.iter().filter(|(name, _)| SECRET_FIELDS.contains(name)).map(|(_, value)| *value);
    let secrets: Vec<&str> = secrets.chain(basic).collect();
    fetch(api, request, &secrets).await
}

/// Sends a request that contains `secrets`, and reads the token in the response.
pub(super) async fn fetch(api: &Api, request: Request, secrets: &[&str]) -> Result<Token, ApiError> {
    let response: Value = api.json(request).await.map_err(|error| redacted(&error, secrets))?;
    let token = text(&response["access_token"]);
    if token.is_empty() {
        return Err(ApiError::other("the token server returned no token"));
    }
    // Some servers write these numbers as strings.
    let seconds = |key: &str| text(&response[key]).parse::<i64>().ok().map(|n| n.saturating_mul(1000));
    let now = api.now_ms();
    let expiry = seconds("expires_in").map(|ms| now.saturating_add(ms)).or_else(|| seconds("expires_on"));
    Ok((Secret::new(token), lifetime(expiry, now)?))
}

/// The time from `now` until `expiry` (ms). Expired credentials are an error: requests with them would be rejected for good.
pub(super) fn lifetime(expiry: Option<i64>, now: i64) -> Result<Duration, ApiError> {
    match expiry.map(|expiry| u64::try_from(expiry.saturating_sub(now))) {
        None => Ok(DEFAULT_LIFETIME),
        Some(Ok(ms @ 1..)) => Ok(Duration::from_millis(ms)),
        Some(_) => Err(ApiError::other("the credentials have expired already; check this node's clock")),
    }
}

/// `error` without `secrets`: error responses may repeat the request.
pub(super) fn redacted(error: &ApiError, secrets: &[&str]) -> ApiError {
    let mut redactor = Redactor::default();
    secrets.iter().for_each(|secret| redactor.add(secret));
    ApiError::other(redactor.redact(&error.to_string()))
}
