//! Sends the HTTP requests of every kind of bucket, with the only retry loop.
//!
//! An attempt times out when it makes no progress, not when it takes long, and each one gets twice
//! the time of the one before. A bucket that throttles or stalls while it serves other requests is
//! busy, not broken, so those attempts do not count towards `max_retries`.

#[cfg(test)]
mod tests;

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method};
use http_client::api::json_scalar_to_string;
use http_client::{HttpConfig, OutboundRequest, OutboundResponse, RequestClient, Secret, xml};
use model::Backoff;
use model::seam::SystemClock;
use model::text::first_chars;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

/// With the backoff, this covers an outage of about a minute.
const DEFAULT_RETRIES: u64 = 10;
/// Errors of credentials are rarely transient.
const CREDENTIAL_RETRIES: u64 = 3;
const FIRST_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(15);
/// The longest backoff while the bucket serves other requests.
const MAX_BUSY_BACKOFF: Duration = Duration::from_secs(2);
/// After this time, the attempts that a busy bucket has not served count too.
const MAX_BUSY_TIME: Duration = Duration::from_secs(600);
/// How long the first attempt to read an object may make no progress.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for other requests. A change that was given up may still take effect later, so it is
/// not repeated lightly.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The progress of an upload is unknown. This allows four at a time on 2 Mbit/s.
const TIMEOUT_PER_UPLOADED_MIB: Duration = Duration::from_secs(16);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Far above the size of a part of a day file, and of any manifest.
const MAX_RESPONSE_BYTES: usize = 1 << 30;

/// Why an attempt has failed, which decides whether it is repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The bucket has throttled the request, or has stalled.
    Busy,
    /// The connection, a proxy or the server has failed.
    Transient,
    /// The credentials are unavailable or have expired.
    Credentials,
    /// The bucket rejects the request.
    Permanent,
}

#[derive(Debug)]
pub(crate) struct AttemptError {
    pub(crate) cause: Cause,
    pub(crate) message: String,
}

/// Since when all attempts have failed.
#[derive(Clone, Debug)]
pub struct Outage {
    /// The start of the first attempt that failed.
    pub since: Instant,
    /// The latest error.
    pub error: String,
}

#[derive(Debug, Default)]
struct Health {
    /// Counts the requests that the bucket has completed.
    progress: u64,
    outage: Option<Outage>,
    last_warning: Option<Instant>,
}

/// Repeats the failed attempts of all requests to one bucket.
#[derive(Debug)]
pub(crate) struct Retrier {
    max_retries: u64,
    health: Mutex<Health>,
}

impl Retrier {
    pub(crate) fn new(max_retries: Option<u64>) -> Self {
        Self {
            max_retries: max_retries.unwrap_or(DEFAULT_RETRIES),
            health: Mutex::default(),
        }
    }

    pub(crate) fn outage(&self) -> Option<Outage> {
        self.health.lock().outage.clone()
    }

    fn record_progress(&self) {
        let mut health = self.health.lock();
        (health.progress, health.outage) = (health.progress + 1, None);
    }

    /// Calls `attempt` with the number of earlier attempts until it succeeds or may not be repeated.
    pub(crate) async fn run<T, F: Future<Output = Result<T, AttemptError>>>(
        &self,
        attempt: impl Fn(u32) -> F,
    ) -> Result<T, String> {
        let mut backoff = Backoff::new(FIRST_BACKOFF, MAX_BACKOFF);
        let (mut attempts, mut retries, started) = (0, 0, Instant::now());
        let mut progress = self.health.lock().progress;
        loop {
            let since = Instant::now();
            let AttemptError { cause, message } = match attempt(attempts).await {
                Err(error) if error.cause != Cause::Permanent => error,
                result => {
                    self.record_progress();
                    return result.map_err(|error| error.message);
                }
            };
            let serves_others = self.record_failure(since, &message, &mut progress);
            attempts += 1;
            let is_busy = serves_others && cause == Cause::Busy;
            retries += u64::from(!is_busy || started.elapsed() > MAX_BUSY_TIME);
            let limit = match cause {
                Cause::Credentials => self.max_retries.min(CREDENTIAL_RETRIES),
                _ => self.max_retries,
            };
            if retries > limit {
                return Err(message);
            }

            let mut delay = backoff.advance();
            if serves_others {
                delay = delay.min(MAX_BUSY_BACKOFF);
            } else if attempts > 2 && self.is_warning_due() {
                tracing::warn!(error = message, "a request to a bucket failed; retrying");
            }
            // Requests that were rejected together must not return together.
            let jitter = 0.5 + (RandomState::new().hash_one(0) % 1000) as f64 / 1000.0;
            tokio::time::sleep(delay.mul_f64(jitter)).await;
        }
    }

    fn is_warning_due(&self) -> bool {
        let last = &mut self.health.lock().last_warning;
        last.take_if(|last| last.elapsed() >= WARNING_INTERVAL);
        last.is_none() && last.replace(Instant::now()).is_none()
    }

    /// Returns whether the bucket has made progress since `seen`, which it updates.
    fn record_failure(&self, since: Instant, error: &str, seen: &mut u64) -> bool {
        let mut health = self.health.lock();
        let has_progressed = std::mem::replace(seen, health.progress) != health.progress;
        let first = if has_progressed {
            Instant::now()
        } else {
            since
        };
        health.outage = Some(Outage {
            since: health.outage.as_ref().map_or(first, |outage| outage.since),
            error: error.to_owned(),
        });
        has_progressed
    }
}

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
        let retrier = Retrier::new(max_retries);
        Ok(Self { http, retrier })
    }

    /// Makes one attempt, and returns a response of any status.
    pub(crate) async fn send_once(
        &self,
        request: Request<'_>,
        earlier_attempts: u32,
    ) -> Result<OutboundResponse, AttemptError> {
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
        let failed = |waiting_since: Instant, message| AttemptError {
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
                self.retrier.health.lock().outage = None;
            }
            body.extend_from_slice(&chunk);
            if body.len() > MAX_RESPONSE_BYTES {
                return Err(AttemptError {
                    cause: Cause::Permanent,
                    message: "the response exceeds 1 GiB".to_owned(),
                });
            }
        }
    }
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
pub(crate) fn interpret_response(response: &OutboundResponse) -> Result<Outcome, AttemptError> {
    if (200..300).contains(&response.status) {
        return Ok(Outcome::Success);
    }
    // Only the code and the message of an error are reported. Its other fields echo the request,
    // including the session token.
    let document = parse_xml_body(response);
    let header = response.headers.get("x-ms-error-code");
    let code = (header.and_then(|code| code.to_str().ok()))
        .map_or_else(|| json_scalar_to_string(&document["Code"]), str::to_owned);
    let mut text = json_scalar_to_string(&document["Message"]);
    let cause = match (response.status, code.as_str()) {
        (404, "NoSuchKey" | "BlobNotFound") => return Ok(Outcome::Missing),
        (416, _) => return Ok(Outcome::BeyondEnd),
        (429, _) | (_, "SlowDown" | "ServerBusy") => Cause::Busy,
        // A proxy responds so while the bucket behind it restarts.
        (404, "") => {
            "without an error code, so not from the bucket itself".clone_into(&mut text);
            Cause::Transient
        }
        (408 | 500 | 502..=504, _) | (_, "RequestTimeout" | "OperationAborted" | "BadDigest") => {
            Cause::Transient
        }
        (_, "ExpiredToken") => Cause::Credentials,
        _ => Cause::Permanent,
    };
    let words = [&response.status.to_string(), &code, &text];
    let words = Vec::from_iter(words.into_iter().flat_map(|text| text.split_whitespace()));
    let message = format!("status {}", first_chars(&words.join(" "), 500));
    Err(AttemptError { cause, message })
}
