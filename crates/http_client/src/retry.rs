//! Decides which failed requests are repeated, and repeats them. Buckets and service discovery
//! share the loop. Remote write and notifications have queues that repeat a request themselves.
//!
//! A service that throttles or stalls while it serves other requests is busy, not broken, so those
//! attempts do not count towards `max_retries`.

mod cause;
#[cfg(test)]
mod tests;

use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use model::Backoff;
use parking_lot::Mutex;
use tokio::time::Instant;

pub use cause::{Cause, error_code};

const FIRST_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(15);
/// The longest backoff while the service serves other requests.
const MAX_BUSY_BACKOFF: Duration = Duration::from_secs(2);
/// After this time, the attempts that a busy service has not served count too.
const MAX_BUSY_TIME: Duration = Duration::from_secs(600);
/// A request fails at once if the service demands a longer delay.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The error of one attempt.
pub trait AttemptError: fmt::Display {
    /// Returns why the attempt has failed.
    fn cause(&self) -> Cause;

    /// Returns the delay that the service demands before the next attempt.
    fn retry_after(&self) -> Option<Duration> {
        None
    }
}

/// Returns whether an attempt has failed because the service does not accept its credentials.
pub(crate) fn has_rejected_credentials<T, E: AttemptError>(outcome: &Result<T, E>) -> bool {
    (outcome.as_ref()).is_err_and(|error| error.cause() == Cause::Credentials)
}

/// An error message with its cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// Decides whether the attempt is repeated.
    pub cause: Cause,
    /// The description for the operator.
    pub message: String,
}

impl Failure {
    /// Creates a failure.
    pub fn new(cause: Cause, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { cause, message }
    }
}

impl AttemptError for Failure {
    fn cause(&self) -> Cause {
        self.cause
    }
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
    /// Counts the requests that the service has completed.
    progress: u64,
    outage: Option<Outage>,
    last_warning: Option<Instant>,
}

/// Repeats the failed attempts of all requests to one service.
#[derive(Debug)]
pub struct Retrier {
    max_retries: u64,
    time_limit: Duration,
    /// How warnings name the service.
    service: Option<&'static str>,
    health: Mutex<Health>,
}

impl Retrier {
    /// Creates a retrier that repeats each request at most `max_retries` times.
    pub fn new(max_retries: u64) -> Self {
        Self {
            max_retries,
            time_limit: Duration::MAX,
            service: None,
            health: Mutex::default(),
        }
    }

    /// Repeats no request that has already taken `limit`, so that a service that hangs is reported
    /// after one timeout.
    #[must_use]
    pub fn with_time_limit(mut self, limit: Duration) -> Self {
        self.time_limit = limit;
        self
    }

    /// Logs the errors of requests to `service` that keep failing. They must hold no secrets.
    #[must_use]
    pub fn with_warnings(mut self, service: &'static str) -> Self {
        self.service = Some(service);
        self
    }

    /// Returns since when all attempts have failed, if the latest one has.
    pub fn outage(&self) -> Option<Outage> {
        self.health.lock().outage.clone()
    }

    /// Records that the service works, although no request has completed.
    pub fn end_outage(&self) {
        self.health.lock().outage = None;
    }

    fn record_progress(&self) {
        let mut health = self.health.lock();
        (health.progress, health.outage) = (health.progress + 1, None);
    }

    /// Calls `attempt` with the number of earlier attempts until it succeeds or may not be repeated.
    pub async fn run<T, E: AttemptError, F: Future<Output = Result<T, E>>>(
        &self,
        attempt: impl Fn(u32) -> F,
    ) -> Result<T, E> {
        let mut backoff = Backoff::new(FIRST_BACKOFF, MAX_BACKOFF);
        let (mut attempts, mut retries, started) = (0, 0, Instant::now());
        let mut progress = self.health.lock().progress;
        loop {
            let since = Instant::now();
            let error = match Box::pin(attempt(attempts)).await {
                Err(error) if error.cause().is_transient() => error,
                result => {
                    self.record_progress();
                    return result;
                }
            };
            let (cause, message) = (error.cause(), error.to_string());
            let serves_others = self.record_failure(since, &message, &mut progress);
            attempts += 1;
            let is_busy = serves_others && cause == Cause::Busy;
            retries += u64::from(!is_busy || started.elapsed() > MAX_BUSY_TIME);
            let demanded = error.retry_after().unwrap_or_default();
            let has_retries = self.max_retries > 0 && retries <= self.max_retries;
            if !has_retries || started.elapsed() >= self.time_limit || demanded > MAX_RETRY_AFTER {
                return Err(error);
            }

            let mut delay = backoff.advance();
            if serves_others {
                delay = delay.min(MAX_BUSY_BACKOFF);
            }
            match self.service {
                Some(service) if !serves_others && attempts > 2 && self.is_warning_due() => {
                    tracing::warn!(error = message, "a request to {service} failed; retrying");
                }
                _ => tracing::debug!(?cause, backoff = ?delay, "retrying a request"),
            }
            // Requests that were rejected together must not return together.
            let jitter = 0.5 + (RandomState::new().hash_one(0) % 1000) as f64 / 1000.0;
            tokio::time::sleep(delay.mul_f64(jitter).max(demanded)).await;
        }
    }

    fn is_warning_due(&self) -> bool {
        let last = &mut self.health.lock().last_warning;
        last.take_if(|last| last.elapsed() >= WARNING_INTERVAL);
        last.is_none() && last.replace(Instant::now()).is_none()
    }

    /// Returns whether the service has made progress since `seen`, which it updates.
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
