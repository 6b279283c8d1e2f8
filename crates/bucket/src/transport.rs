//! Sends the HTTP requests of every kind of bucket, and interprets their responses.
//!
//! An attempt times out when it makes no progress, not when it takes long, and each one gets twice
//! the time of the one before.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method};
use http_client::api::{ApiError, json_scalar_to_string};
use http_client::retry::{Cause, Failure, Retrier, error_code};
use http_client::{HttpConfig, OutboundRequest, OutboundResponse, RequestClient, Secret, xml};
use model::seam::SystemClock;
use model::text::first_chars;
use serde_json::Value;
use tokio::time::Instant;

use crate::{Rejection, StoreError};

/// With the backoff, this covers an outage of about a minute.
const DEFAULT_RETRIES: u64 = 10;
/// How long the first attempt to read an object may make no progress.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for other requests. A change that was given up may still take effect later, so it is
/// not repeated lightly.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The progress of an upload is unknown. This allows four at a time on 2 Mbit/s.
const TIMEOUT_PER_UPLOADED_MIB: Duration = Duration::from_secs(16);
/// Far above the size of a part of a day file, and of any manifest.
const MAX_RESPONSE_BYTES: usize = 1 << 30;

/// A signed request.
pub(crate) struct Request<'a> {
    pub(crate) method: &'a Method,
    pub(crate) url: String,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) body: &'a Bytes,
}

impl Request<'_> {
    fn timeout(&self, earlier_attempts: u32) -> Duration {
        // A listing takes longer than a read.
        if self.method == Method::GET && !self.url.contains("prefix=") {
            return TIMEOUT.min(READ_TIMEOUT * (1 << earlier_attempts.min(8)));
        }
        TIMEOUT + TIMEOUT_PER_UPLOADED_MIB * (self.body.len() >> 20) as u32
    }
}

/// The connections to one bucket.
pub(crate) struct Transport {
    http: RequestClient,
    pub(crate) retrier: Retrier,
}

impl Transport {
    pub(crate) fn new(http: &HttpConfig, max_retries: Option<u64>) -> Result<Self, String> {
        let settings = HttpConfig {
            follow_redirects: false,
            enable_http2: false,
            ..http.clone()
        };
        let clock = Arc::new(SystemClock::new());
        let http = RequestClient::new(&settings, http_client::USER_AGENT, clock);
        http.check_config().map_err(|error| error.to_string())?;
        let retrier =
            Retrier::new(max_retries.unwrap_or(DEFAULT_RETRIES)).with_warnings("a bucket");
        Ok(Self { http, retrier })
    }

    /// Makes one attempt, and returns a response of any status.
    pub(crate) async fn send_once(
        &self,
        request: Request<'_>,
        earlier_attempts: u32,
    ) -> Result<OutboundResponse, Failure> {
        let timeout = request.timeout(earlier_attempts);
        let headers = request.headers.iter();
        let outbound = OutboundRequest {
            method: request.method.clone(),
            url: &Secret::new(request.url),
            headers: Vec::from_iter(headers.map(|(name, value)| (name.clone(), value.clone()))),
            body: request.body.clone(),
            response_limit: MAX_RESPONSE_BYTES,
            timeout,
        };
        let failed = |waiting_since: Instant, message| Failure {
            cause: match waiting_since.elapsed() >= timeout {
                true => Cause::Busy,
                false => Cause::Transient,
            },
            message,
        };

        let started = Instant::now();
        let sent = self.http.send_with_streamed_response(outbound).await;
        let mut response = sent.map_err(|message| failed(started, message))?;
        let mut body = Vec::new();
        loop {
            let started = Instant::now();
            let received = response.next_chunk().await;
            let Some(chunk) = received.map_err(|message| failed(started, message))? else {
                return Ok(OutboundResponse {
                    status: response.status,
                    headers: response.headers,
                    body,
                });
            };
            // On a slow link, no request may complete for a long time.
            if response.status < 300 {
                self.retrier.end_outage();
            }
            body.extend_from_slice(&chunk);
            if body.len() > MAX_RESPONSE_BYTES {
                return Err(Failure {
                    cause: Cause::Permanent,
                    message: "the response exceeds 1 GiB".to_owned(),
                });
            }
        }
    }
}

/// Describes a failure to obtain credentials as that of the request that needs them.
pub(crate) fn credentials_failure(error: &ApiError) -> Failure {
    Failure::new(error.cause(), format!("failed to get credentials: {error}"))
}

/// Parses the response body as XML. Returns null if it is not XML, such as a proxy's error page.
pub(crate) fn parse_xml_body(response: &OutboundResponse) -> Value {
    xml::parse_xml_to_json(&String::from_utf8_lossy(&response.body)).unwrap_or_default()
}

/// What a response says, unless it is an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Success,
    Missing,
    /// The object ends before the requested range.
    BeyondEnd,
}

/// Interprets a response of S3, Google Cloud Storage or Azure.
pub(crate) fn interpret_response(response: &OutboundResponse) -> Result<Outcome, StoreError> {
    if (200..300).contains(&response.status) {
        return Ok(Outcome::Success);
    }
    // Only the code and the message of an error are reported. Its other fields echo the request,
    // including the session token.
    let document = parse_xml_body(response);
    let code = error_code(&response.headers, &response.body);
    let mut text = json_scalar_to_string(&document["Message"]);
    let cause = match (response.status, code.as_str()) {
        (404, "NoSuchKey" | "BlobNotFound") => return Ok(Outcome::Missing),
        (416, _) => return Ok(Outcome::BeyondEnd),
        // A proxy responds so while the bucket behind it restarts.
        (404, "") => {
            "without an error code, so not from the bucket itself".clone_into(&mut text);
            Cause::Transient
        }
        (status, code) => Cause::of_response(status, code),
    };
    let words = [&response.status.to_string(), &code, &text];
    let words = Vec::from_iter(words.into_iter().flat_map(|text| text.split_whitespace()));
    let message = format!("status {}", first_chars(&words.join(" "), 500));
    Err(StoreError {
        rejection: Rejection::from_code(&code),
        cause,
        message,
    })
}
