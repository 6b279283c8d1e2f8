//! Bounds what one region can cost the queries that read it: their concurrency there, and how long they wait.
//!
//! Queries hold no shared permit while they wait here, so a slow region delays nobody who does not read it. A region that
//! responds to probes but not to queries opens a breaker. Requests are still sent then, because a few large queries can open it
//! too, but are waited for only briefly. One at a time continues in the background, and any success closes the breaker.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use model::{Code, Failure, FairSemaphore, TenantId};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::time::{Instant, timeout};

use super::link::silent_for;
use crate::{RegionTransport, Warnings};

/// So many slow failures in a row open the breaker.
const MAX_SLOW_FAILURES: u32 = 3;

/// Each class has its own permits and breakers, so that dashboards cannot cut rules off from a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum RequestClass {
    Query,
    Rule,
    Lookup,
}

/// The limits of the requests to one region.
pub(super) struct GateLimits {
    /// Includes the wait for a permit.
    pub(super) timeout: Duration,
    /// The wait while the breaker is open. A failure that takes as long is slow.
    pub(super) short_timeout: Duration,
    pub(super) max_concurrency: usize,
    pub(super) max_queued: usize,
}

struct Breaker {
    slow_failures: u32,
    last_failure: Instant,
    has_trial: bool,
}

type BreakerKey = (TenantId, RequestClass);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Admission {
    Closed,
    /// The breaker is open, and this request continues after its caller has left.
    Trial,
    Open,
}

/// The entrance to one region for the parts of queries.
pub(super) struct Gate {
    region: String,
    transport: Arc<dyn RegionTransport>,
    limits: GateLimits,
    /// By [`RequestClass`].
    permits: [FairSemaphore; 3],
    breakers: Mutex<HashMap<BreakerKey, Breaker>>,
    failures: Counter,
}

impl Gate {
    pub(super) fn new(
        region: String,
        transport: Arc<dyn RegionTransport>,
        limits: GateLimits,
        failures: Counter,
    ) -> Arc<Self> {
        let permits = std::array::from_fn(|_| FairSemaphore::new(limits.max_concurrency));
        Arc::new(Self { region, transport, limits, permits, breakers: Mutex::default(), failures })
    }

    pub(super) fn timeout(&self) -> Duration {
        self.limits.timeout
    }

    /// The region's response to `request`, within the region's timeout.
    pub(super) async fn request(
        self: &Arc<Self>,
        tenant: TenantId,
        class: RequestClass,
        request: Vec<u8>,
        warnings: Warnings,
    ) -> Result<Vec<u8>, Failure> {
        let key = (tenant, class);
        let admission = self.admit(&key);
        let exchange = Arc::clone(self).exchange(key, admission, request, warnings);

        let limit = self.limits.short_timeout;
        let response = match admission {
            Admission::Closed => return exchange.await,
            Admission::Open => timeout(limit, exchange).await,
            Admission::Trial => timeout(limit, tokio::spawn(exchange))
                .await
                .map(|joined| joined.unwrap_or_else(|error| Err(Failure::internal(error.to_string())))),
        };
        response.unwrap_or_else(|_| {
            Err(self.count_failure(format!("{}, after repeated timeouts", silent_for(limit))))
        })
    }

    fn admit(&self, key: &BreakerKey) -> Admission {
        let mut breakers = self.breakers.lock();
        // Old failures say nothing about the region now.
        breakers.retain(|_, one| one.has_trial || one.last_failure.elapsed() < 2 * self.limits.timeout);

        match breakers.get_mut(key).filter(|breaker| breaker.slow_failures >= MAX_SLOW_FAILURES) {
            None => Admission::Closed,
            Some(breaker) if breaker.has_trial => Admission::Open,
            Some(breaker) => {
                breaker.has_trial = true;
                Admission::Trial
            }
        }
    }

    async fn exchange(
        self: Arc<Self>,
        key: BreakerKey,
        admission: Admission,
        request: Vec<u8>,
        warnings: Warnings,
    ) -> Result<Vec<u8>, Failure> {
        let began = Instant::now();
        let limit = self.limits.timeout;
        let response = timeout(limit, self.send(&key, request, &warnings))
            .await
            .unwrap_or_else(|_| Err(self.count_failure(silent_for(limit))));

        match &response {
            Ok(_) => self.close_breaker(&key),
            Err(failure) => self.record_failure(&key, admission, failure, began.elapsed()),
        }
        response
    }

    async fn send(
        &self,
        (tenant, class): &BreakerKey,
        request: Vec<u8>,
        warnings: &Warnings,
    ) -> Result<Vec<u8>, Failure> {
        let max_queued = self.limits.max_queued;
        let permit = self.permits[*class as usize].request(tenant);
        // A queue that other tenants have filled still has a tenth of its room for this one.
        if permit.queued().is_some_and(|(own, all)| all > max_queued && own > max_queued / 10) {
            return Err(
                self.count_failure(format!("too many queries are waiting for it: limit {max_queued}"))
            );
        }
        let _permit = permit.granted().await;

        let response = self.transport.ask(tenant, request, warnings).await;
        // The link has counted those for which the region was unavailable.
        if response.as_ref().is_err_and(|failure| failure.code != Code::Unavailable) {
            self.failures.inc();
        }
        response
    }

    fn count_failure(&self, message: String) -> Failure {
        self.failures.inc();
        Failure::new(Code::Unavailable, message)
    }

    fn close_breaker(&self, key: &BreakerKey) {
        let breaker = self.breakers.lock().remove(key);
        if breaker.is_some_and(|breaker| breaker.slow_failures >= MAX_SLOW_FAILURES) {
            tracing::info!(region = %self.region, tenant = %key.0, class = ?key.1, "a slow region responds again");
        }
    }

    fn record_failure(&self, key: &BreakerKey, admission: Admission, failure: &Failure, took: Duration) {
        let mut breakers = self.breakers.lock();
        if let Some(breaker) = breakers.get_mut(key).filter(|_| admission == Admission::Trial) {
            breaker.has_trial = false;
        }
        if took < self.limits.short_timeout || !matches!(failure.code, Code::Unavailable | Code::Timeout) {
            return;
        }

        let now = Instant::now();
        let unused = Breaker { slow_failures: 0, last_failure: now, has_trial: false };
        let breaker = breakers.entry(key.clone()).or_insert(unused);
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
