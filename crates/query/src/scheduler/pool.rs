//! The boundary between async code and computation: [`PermitPool::run`] is the only place where evaluation leaves the runtime's
//! threads.
//!
//! A permit is taken before the work starts and released when the work really ends, even if its caller has left. Deadlines
//! therefore free callers immediately, and running work never exceeds the number of permits.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use model::seam::QueryBudget;
use model::{FairPermit, FairSemaphore, TenantId};
use tokio::time::Instant;

use super::threads::{self, Priority};
use crate::error::QueryError;
use crate::metrics::Metrics;

/// A bounded number of places for computing, with a bounded queue before it.
#[derive(Debug)]
pub(crate) struct PermitPool {
    places: FairSemaphore,
    max_waiting: usize,
    priority: Priority,
    metrics: Metrics,
}

/// A taken place.
#[derive(Debug)]
pub(crate) struct Permit {
    _permit: FairPermit,
    /// How long the wait was.
    pub(crate) waited: Duration,
}

struct Waiting<'a>(&'a PermitPool);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.metrics.waiting.dec();
    }
}

impl PermitPool {
    /// A pool with `places` (at least 1) and a queue of `max_waiting`.
    pub(crate) fn new(places: usize, max_waiting: usize, priority: Priority, metrics: Metrics) -> Self {
        Self { places: FairSemaphore::new(places), max_waiting, priority, metrics }
    }

    /// Waits for a place until `deadline`.
    pub(crate) async fn place(&self, tenant: &TenantId, deadline: Instant) -> Result<Permit, QueryError> {
        let started = Instant::now();
        if started >= deadline {
            return Err(QueryError::Timeout("query timed out in query queue".into()));
        }
        let request = self.places.request(tenant);
        let Some((own, all)) = request.queued() else {
            return Ok(Permit { _permit: request, waited: Duration::ZERO });
        };
        // A queue that other tenants have filled still has a tenth of its room for this one.
        if all > self.max_waiting && own > self.max_waiting / 10 {
            let message = format!("too many queries are waiting: limit {}", self.max_waiting);
            return Err(QueryError::Unavailable { message, retry_after: Duration::from_secs(1) });
        }
        self.metrics.waiting.inc();
        let _waiting = Waiting(self);
        match tokio::time::timeout_at(deadline, request.granted()).await {
            Ok(permit) => Ok(Permit { _permit: permit, waited: started.elapsed() }),
            Err(_) => Err(QueryError::Timeout("query timed out in query queue".into())),
        }
    }

    /// Runs `work` on a thread of its own, holding `place`. At `deadline` the budget is stopped and the caller gets
    /// a timeout; the work ends at its next check.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        place: Permit,
        deadline: Instant,
        budget: &Arc<QueryBudget>,
        work: impl FnOnce() -> Result<T, QueryError> + Send + 'static,
    ) -> Result<T, QueryError> {
        let task = threads::spawn_at(self.priority, move || {
            let _place = place;
            work()
        });
        match tokio::time::timeout_at(deadline, task).await {
            Ok(Ok(result)) => result,
            Ok(Err(failed)) => Err(match failed.try_into_panic() {
                Ok(payload) => self.panicked(payload.as_ref()),
                Err(_) => QueryError::Internal("unexpected error: the runtime is shutting down".into()),
            }),
            Err(_) => {
                budget.time_out();
                Err(QueryError::Timeout("query timed out in expression evaluation".into()))
            }
        }
    }

    /// Tries `work` on the caller's thread; `None` where it is [not small](super::small).
    pub(crate) fn try_here<T>(
        &self,
        budget: &QueryBudget,
        work: impl FnOnce() -> Result<T, QueryError>,
    ) -> Option<Result<T, QueryError>> {
        budget.in_place(super::small::ALLOWANCE, || {
            catch_unwind(AssertUnwindSafe(work))
                .unwrap_or_else(|payload| Err(self.panicked(payload.as_ref())))
        })
    }

    fn panicked(&self, payload: &(dyn std::any::Any + Send)) -> QueryError {
        let text =
            payload.downcast_ref::<&str>().copied().or(payload.downcast_ref::<String>().map(String::as_str));
        let message = text.unwrap_or("panic without a message");
        self.metrics.panics.inc();
        tracing::error!(%message, "panic in a query");
        QueryError::Internal(format!("unexpected error: {message}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::registry::Registry;

    static TENANT: std::sync::LazyLock<TenantId> = std::sync::LazyLock::new(TenantId::anonymous);

    fn pool(places: usize, waiting: usize) -> PermitPool {
        PermitPool::new(places, waiting, Priority::Low, Metrics::register(&mut Registry::default(), places))
    }

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(30)
    }

    #[tokio::test]
    async fn a_full_queue_refuses_and_a_waiter_times_out() {
        let pool = pool(1, 1);
        let held = pool.place(&TENANT, soon()).await.unwrap();
        let now = Instant::now();
        let (first, second) =
            tokio::join!(pool.place(&TENANT, now + Duration::from_millis(5)), pool.place(&TENANT, soon()));
        assert!(matches!(first, Err(QueryError::Timeout(_))), "{first:?}");
        assert!(matches!(second, Err(QueryError::Unavailable { .. })), "{second:?}");
        drop(held);
        assert!(pool.place(&TENANT, soon()).await.is_ok());
    }

    #[tokio::test]
    async fn a_panic_is_an_internal_error_and_frees_the_place() {
        let pool = pool(1, 0);
        let budget = QueryBudget::unlimited();
        let place = pool.place(&TENANT, soon()).await.unwrap();
        let result: Result<(), _> = pool.run(place, soon(), &budget, || panic!("boom")).await;
        assert_eq!(result.unwrap_err().to_string(), "unexpected error: boom");
        let here = pool.try_here::<()>(&budget, || panic!("here")).unwrap();
        assert_eq!(here.unwrap_err().to_string(), "unexpected error: here");
        assert!(pool.place(&TENANT, soon()).await.is_ok());
    }

    #[tokio::test]
    async fn the_deadline_frees_the_caller_but_not_the_place_until_the_work_ends() {
        let pool = pool(1, 0);
        let budget = QueryBudget::unlimited();
        let place = pool.place(&TENANT, soon()).await.unwrap();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let inner = Arc::clone(&budget);
        let work = move || {
            ended.recv().ok();
            inner.check().map_err(QueryError::from)
        };
        let result = pool.run(place, Instant::now() + Duration::from_millis(5), &budget, work).await;
        assert!(matches!(result, Err(QueryError::Timeout(_))), "{result:?}");
        assert!(matches!(pool.place(&TENANT, soon()).await, Err(QueryError::Unavailable { .. })));
        end.send(()).unwrap();
        let freed =
            tokio::time::timeout(Duration::from_secs(10), pool.places.request(&TENANT).granted()).await;
        assert!(freed.is_ok());
    }

    #[tokio::test]
    async fn a_tenant_that_fills_the_pool_and_its_queue_does_not_keep_another_out() {
        let (pool, other) = (pool(1, 10), TenantId::new("other").unwrap());
        let _busy: Vec<_> = (0..11).map(|_| pool.places.request(&TENANT)).collect();
        assert!(matches!(pool.place(&TENANT, soon()).await, Err(QueryError::Unavailable { .. })));
        let first = pool.place(&other, soon()).await.unwrap();
        let (second, ()) = tokio::join!(pool.place(&other, soon()), async { drop(first) });
        assert!(second.is_ok());
    }
}
