//! Requests to the token endpoints of clouds.

use std::time::Duration;

use serde_json::Value;

use crate::api::{Api, ApiError, Request, encode_url_query_string, json_scalar_to_string};
use crate::redact::Redactor;
use crate::retry::{Cause, Failure};
use crate::secret::Secret;

pub(super) const FORM_CONTENT_TYPE: &str = "application/x-www-form-urlencoded";
/// The lifetime of credentials that come without an expiry time. They are then fetched again, in
/// case they were rotated.
pub(super) const DEFAULT_LIFETIME: Duration = Duration::from_secs(600);
/// The form fields of a token request whose values are secret.
const SECRET_FIELDS: [&str; 6] = [
    "assertion",
    "client_assertion",
    "client_secret",
    "password",
    "refresh_token",
    "subject_token",
];

/// An access token and its lifetime.
pub(super) type Token = (Secret, Duration);

/// Posts an OAuth 2.0 grant, with the client's encoded `basic` credentials if there are any.
pub(super) async fn request_oauth_token(
    api: &Api,
    url: &str,
    fields: &[(&str, &str)],
    basic: Option<&str>,
) -> Result<Token, ApiError> {
    let mut request = Request::post(
        url,
        FORM_CONTENT_TYPE,
        encode_url_query_string(fields.iter().copied()),
    );
    if let Some(basic) = basic {
        request = request.with_header("authorization", &format!("Basic {basic}"))?;
    }
    let secrets = fields
        .iter()
        .filter(|(name, _)| SECRET_FIELDS.contains(name))
        .map(|(_, value)| *value);
    let secrets: Vec<&str> = secrets.chain(basic).collect();
    fetch_access_token(api, request, &secrets).await
}

/// Sends a request that contains `secrets`, and reads the token in the response.
pub(super) async fn fetch_access_token(
    api: &Api,
    request: Request,
    secrets: &[&str],
) -> Result<Token, ApiError> {
    let response = api.send_once_for_json(request).await;
    let response = response.map_err(|error| redact_secrets_in_error(&error, secrets))?;
    read_access_token(&response, api.now_ms())
}

/// Reads the token in a response that has arrived at `now` (ms).
pub(super) fn read_access_token(response: &Value, now: i64) -> Result<Token, ApiError> {
    let token = json_scalar_to_string(&response["access_token"]);
    if token.is_empty() {
        return Err(transient_error("the token server returned no token"));
    }
    // Some token servers send `expires_in` and `expires_on` as strings instead of numbers.
    let seconds = |key: &str| {
        json_scalar_to_string(&response[key])
            .parse::<i64>()
            .ok()
            .map(|n| n.saturating_mul(1000))
    };
    // Azure's metadata service returns a cached token, whose `expires_in` counts from its issue.
    let relative = seconds("expires_in").map(|ms| now.saturating_add(ms));
    let expiry = relative.into_iter().chain(seconds("expires_on")).min();
    Ok((
        Secret::new(token),
        remaining_credential_lifetime(expiry, now)?,
    ))
}

/// Returns the time from `now` until `expiry` (ms). Expired credentials are an error, because
/// requests with them would be rejected permanently.
pub(super) fn remaining_credential_lifetime(
    expiry: Option<i64>,
    now: i64,
) -> Result<Duration, ApiError> {
    match expiry.map(|expiry| u64::try_from(expiry.saturating_sub(now))) {
        None => Ok(DEFAULT_LIFETIME),
        Some(Ok(ms @ 1..)) => Ok(Duration::from_millis(ms)),
        Some(_) => Err(transient_error(
            "the credentials have expired already; check this node's clock",
        )),
    }
}

/// Redacts `secrets` from `error`, because error responses may repeat the request.
pub(super) fn redact_secrets_in_error(error: &ApiError, secrets: &[&str]) -> ApiError {
    let mut redactor = Redactor::default();
    secrets
        .iter()
        .for_each(|secret| redactor.add_secret(secret));
    error.map_message(|text| redactor.redact_secrets(text))
}

/// Returns the error for a source of credentials that has failed without rejecting the request.
pub(super) fn transient_error(message: impl Into<String>) -> ApiError {
    Failure::new(Cause::Transient, message).into()
}
