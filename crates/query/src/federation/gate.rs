//! Limits the concurrency and the duration of requests to one region.
//!
//! Queries hold no shared permit while they wait here, so a slow region delays only the queries
//! that read it. A region that responds to probes but not to queries opens a circuit breaker.
//! Requests are still sent then, because a few large queries can open it too, but with a short
//! timeout. One request at a time continues in the background, and any success closes the breaker.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use model::{Code, Failure, FairSemaphore, TenantId};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::time::{Instant, timeout};

use super::link::format_no_response_timeout_message;
use crate::{RegionTransport, Warnings};

/// The number of consecutive slow failures that opens the circuit breaker.
const MAX_SLOW_FAILURES: u32 = 3;

/// The class of a request to a region. Each class has its own permits and circuit breakers, so that
/// dashboards cannot cut rules off from a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum RequestClass {
    Query,
    Rule,
    Lookup,
}

/// The timeouts, concurrency limit and queue limit for requests to one region.
pub(super) struct GateLimits {
    /// The timeout of a request, including the wait for a permit.
    pub(super) timeout: Duration,
    /// The request timeout while the circuit breaker is open. A failure that takes at least this
    /// long counts as slow.
    pub(super) short_timeout: Duration,
    pub(super) max_concurrency: usize,
    pub(super) max_queued: usize,
}

struct Breaker {
    slow_failures: u32,
    last_failure: Instant,
    has_trial_request: bool,
}

type BreakerKey = (TenantId, RequestClass);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Admission {
    Closed,
    /// The circuit breaker is open, and this trial request continues in the background after its
    /// caller has timed out.
    Trial,
    Open,
}

/// Limits the concurrency and duration of the query fragments and lookups that are sent to one
/// region.
pub(super) struct RegionGate {
    region: String,
    transport: Arc<dyn RegionTransport>,
    limits: GateLimits,
    /// One concurrency limiter per request class, indexed by [`RequestClass`].
    permits: [FairSemaphore; 3],
    breakers: Mutex<HashMap<BreakerKey, Breaker>>,
    failures: Counter,
}

impl RegionGate {
    pub(super) fn new(
        region: String,
        transport: Arc<dyn RegionTransport>,
        limits: GateLimits,
        failures: Counter,
    ) -> Arc<Self> {
        let permits = std::array::from_fn(|_| FairSemaphore::new(limits.max_concurrency));
        Arc::new(Self {
            region,
            transport,
            limits,
            permits,
            breakers: Mutex::default(),
            failures,
        })
    }

    pub(super) fn timeout(&self) -> Duration {
        self.limits.timeout
    }

    /// Sends `request` to the region, and returns the response within the region's timeout.
    pub(super) async fn send_request(
        self: &Arc<Self>,
        tenant: TenantId,
        class: RequestClass,
        request: Vec<u8>,
        warnings: Warnings,
    ) -> Result<Vec<u8>, Failure> {
        let key = (tenant, class);
        let admission = self.admit_through_circuit_breaker(&key);
        let exchange =
            Arc::clone(self).send_and_update_circuit_breaker(key, admission, request, warnings);

        let limit = self.limits.short_timeout;
        let response = match admission {
            Admission::Closed => return exchange.await,
            Admission::Open => timeout(limit, exchange).await,
            Admission::Trial => timeout(limit, tokio::spawn(exchange)).await.map(|joined| {
                joined.unwrap_or_else(|error| Err(Failure::internal(error.to_string())))
            }),
        };
        response.unwrap_or_else(|_| {
            Err(self.count_and_build_unavailable_error(format!(
                "{}, after repeated timeouts",
                format_no_response_timeout_message(limit)
            )))
        })
    }

    fn admit_through_circuit_breaker(&self, key: &BreakerKey) -> Admission {
        let mut breakers = self.breakers.lock();
        // Forget circuit breakers whose last failure is old, because that failure no longer
        // reflects the region's state.
        breakers.retain(|_, breaker| {
            breaker.has_trial_request || breaker.last_failure.elapsed() < 2 * self.limits.timeout
        });

        match breakers
            .get_mut(key)
            .filter(|breaker| breaker.slow_failures >= MAX_SLOW_FAILURES)
        {
            None => Admission::Closed,
            Some(breaker) if breaker.has_trial_request => Admission::Open,
            Some(breaker) => {
                breaker.has_trial_request = true;
                Admission::Trial
            }
        }
    }

    async fn send_and_update_circuit_breaker(
        self: Arc<Self>,
        key: BreakerKey,
        admission: Admission,
        request: Vec<u8>,
        warnings: Warnings,
    ) -> Result<Vec<u8>, Failure> {
        let started = Instant::now();
        let limit = self.limits.timeout;
        let response = timeout(
            limit,
            self.send_within_concurrency_limit(&key, request, &warnings),
        )
        .await
        .unwrap_or_else(|_| {
            Err(self.count_and_build_unavailable_error(format_no_response_timeout_message(limit)))
        });

        match &response {
            Ok(_) => self.close_circuit_breaker(&key),
            Err(failure) => {
                self.record_failure_in_circuit_breaker(&key, admission, failure, started.elapsed())
            }
        }
        response
    }

    async fn send_within_concurrency_limit(
        &self,
        (tenant, class): &BreakerKey,
        request: Vec<u8>,
        warnings: &Warnings,
    ) -> Result<Vec<u8>, Failure> {
        let max_queued = self.limits.max_queued;
        let permit = self.permits[*class as usize].request_permit(tenant);
        // Reject the request only if the region's queue is full and this tenant holds more than a
        // tenth of it, so that other tenants cannot lock this one out.
        if permit
            .tenant_and_total_waiter_counts()
            .is_some_and(|(tenant_queued, total_queued)| {
                total_queued > max_queued && tenant_queued > max_queued / 10
            })
        {
            return Err(self.count_and_build_unavailable_error(format!(
                "too many queries are waiting for it: limit {max_queued}"
            )));
        }
        let _permit = permit.wait_until_granted().await;

        let response = self.transport.send_request(tenant, request, warnings).await;
        // The connection to the region (`Link`) has already counted failures with the code
        // `Unavailable` in the failure metric, so only the others are counted here.
        if response
            .as_ref()
            .is_err_and(|failure| failure.code != Code::Unavailable)
        {
            self.failures.inc();
        }
        response
    }

    fn count_and_build_unavailable_error(&self, message: String) -> Failure {
        self.failures.inc();
        Failure::new(Code::Unavailable, message)
    }

    fn close_circuit_breaker(&self, key: &BreakerKey) {
        let breaker = self.breakers.lock().remove(key);
        if breaker.is_some_and(|breaker| breaker.slow_failures >= MAX_SLOW_FAILURES) {
            tracing::info!(region = %self.region, tenant = %key.0, class = ?key.1, "a slow region responds again");
        }
    }

    fn record_failure_in_circuit_breaker(
        &self,
        key: &BreakerKey,
        admission: Admission,
        failure: &Failure,
        elapsed: Duration,
    ) {
        let mut breakers = self.breakers.lock();
        if let Some(breaker) = breakers
            .get_mut(key)
            .filter(|_| admission == Admission::Trial)
        {
            breaker.has_trial_request = false;
        }
        if elapsed < self.limits.short_timeout
            || !matches!(failure.code, Code::Unavailable | Code::Timeout)
        {
            return;
        }

        let now = Instant::now();
        let new_breaker = Breaker {
            slow_failures: 0,
            last_failure: now,
            has_trial_request: false,
        };
        let breaker = breakers.entry(key.clone()).or_insert(new_breaker);
        breaker.slow_failures = breaker.slow_failures.saturating_add(1);
        breaker.last_failure = now;
        if breaker.slow_failures == MAX_SLOW_FAILURES {
            tracing::warn!(
                region = %self.region, tenant = %key.0, class = ?key.1, error = %failure.message,
                "requests to a region time out repeatedly; they are waited for only briefly until one succeeds"
            );
        }
    }
}

#[cfg(test)]
mod tests;
