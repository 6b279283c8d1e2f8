//! The boundary between async code and computation: [`PermitPool::run_on_compute_thread`] is the
//! only point at which evaluation leaves the async runtime's threads.
//!
//! A permit is taken before the work starts and released when the work really ends, even if its
//! caller has left. Deadlines therefore free callers immediately, and running work never exceeds
//! the number of permits. Work that waits for cold storage exchanges its permit for one of a separate
//! set, so that a slow bucket does not hold up the queries of local days.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;

use model::seam::QueryBudget;
use model::{FairPermit, FairSemaphore, TenantId};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::threads::{self, Priority};
use crate::error::QueryError;
use crate::metrics::Metrics;

/// The number of permits for work that waits for cold storage, per permit for computation.
const COLD_PERMITS_FACTOR: usize = 16;
/// How often running work is checked for having waited for cold storage.
const COLD_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A bounded number of permits for computation, with a bounded wait queue.
#[derive(Debug)]
pub(crate) struct PermitPool {
    semaphore: FairSemaphore,
    cold_permits: Arc<Semaphore>,
    max_waiting: usize,
    priority: Priority,
    metrics: Metrics,
}

/// A permit of a [`PermitPool`], released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    _permit: FairPermit,
    /// How long the caller waited for the permit.
    pub(crate) wait_time: Duration,
}

/// The permit of running work: that of its pool, or a cold one.
type HeldPermit = Mutex<(Option<Permit>, Option<OwnedSemaphorePermit>)>;

struct WaitingGuard<'a>(&'a PermitPool);

impl Drop for WaitingGuard<'_> {
    fn drop(&mut self) {
        self.0.metrics.waiting.dec();
    }
}

impl PermitPool {
    /// Creates a pool with `permits` permits (at least 1) and a queue of `max_waiting`.
    pub(crate) fn new(
        permits: usize,
        max_waiting: usize,
        priority: Priority,
        metrics: Metrics,
    ) -> Self {
        Self {
            semaphore: FairSemaphore::new(permits),
            cold_permits: Arc::new(Semaphore::new(
                permits.clamp(1, 1 << 10) * COLD_PERMITS_FACTOR,
            )),
            max_waiting,
            priority,
            metrics,
        }
    }

    /// Waits for a permit until `deadline`.
    pub(crate) async fn acquire_permit(
        &self,
        tenant: &TenantId,
        deadline: Instant,
    ) -> Result<Permit, QueryError> {
        let started = Instant::now();
        if started >= deadline {
            return Err(QueryError::Timeout("query timed out in query queue".into()));
        }

        let request = self.semaphore.request_permit(tenant);
        let Some((tenant_queued, total_queued)) = request.tenant_and_total_waiter_counts() else {
            return Ok(Permit {
                _permit: request,
                wait_time: Duration::ZERO,
            });
        };
        // Even if other tenants have filled the queue, this tenant may use a tenth of its capacity.
        if total_queued > self.max_waiting && tenant_queued > self.max_waiting / 10 {
            let message = format!("too many queries are waiting: limit {}", self.max_waiting);
            return Err(QueryError::Unavailable {
                reason: None,
                message,
                retry_after: Duration::from_secs(1),
            });
        }

        self.metrics.waiting.inc();
        let _waiting = WaitingGuard(self);
        match tokio::time::timeout_at(deadline, request.wait_until_granted()).await {
            Ok(permit) => Ok(Permit {
                _permit: permit,
                wait_time: started.elapsed(),
            }),
            Err(_) => Err(QueryError::Timeout("query timed out in query queue".into())),
        }
    }

    /// Runs `work` on a compute thread, holding `permit`. At `deadline`, `budget` is marked as
    /// timed out and the caller gets a timeout error. The work ends the next time that it checks
    /// the budget.
    pub(crate) async fn run_on_compute_thread<T: Send + 'static>(
        &self,
        permit: Permit,
        deadline: Instant,
        budget: &Arc<QueryBudget>,
        work: impl FnOnce() -> Result<T, QueryError> + Send + 'static,
    ) -> Result<T, QueryError> {
        let permit = Arc::new(Mutex::new((Some(permit), None)));
        let exchange = self.exchange_permit_on_cold_wait(Arc::downgrade(&permit), budget);
        let task = threads::spawn_compute_task_with_priority(self.priority, move || {
            let _permit = permit;
            work()
        });
        let task = async {
            tokio::select! {
                biased;
                joined = task => joined,
                never = exchange => match never {},
            }
        };
        match tokio::time::timeout_at(deadline, task).await {
            Ok(Ok(result)) => result,
            Ok(Err(join_error)) => Err(match join_error.try_into_panic() {
                Ok(payload) => self.report_panic(payload.as_ref()),
                Err(_) => {
                    QueryError::Internal("unexpected error: the runtime is shutting down".into())
                }
            }),
            Err(_) => {
                budget.mark_timed_out();
                Err(QueryError::Timeout(
                    "query timed out in expression evaluation".into(),
                ))
            }
        }
    }

    async fn exchange_permit_on_cold_wait(
        &self,
        held: Weak<HeldPermit>,
        budget: &QueryBudget,
    ) -> ! {
        while !budget.has_waited_for_cold_storage() {
            tokio::time::sleep(COLD_CHECK_INTERVAL).await;
        }
        if let Ok(cold) = Arc::clone(&self.cold_permits).acquire_owned().await
            && let Some(held) = held.upgrade()
        {
            *held.lock() = (None, Some(cold));
        }
        std::future::pending().await
    }

    /// Tries to run `work` on the caller's thread. Returns `None` if it turns out to be [too
    /// expensive to run inline](super::inline).
    pub(crate) fn try_run_inline<T>(
        &self,
        budget: &QueryBudget,
        work: impl FnOnce() -> Result<T, QueryError>,
    ) -> Option<Result<T, QueryError>> {
        budget.try_run_on_shared_thread(super::inline::MAX_INLINE_SAMPLES, || {
            catch_unwind(AssertUnwindSafe(work))
                .unwrap_or_else(|payload| Err(self.report_panic(payload.as_ref())))
        })
    }

    fn report_panic(&self, payload: &(dyn std::any::Any + Send)) -> QueryError {
        let text = payload
            .downcast_ref::<&str>()
            .copied()
            .or(payload.downcast_ref::<String>().map(String::as_str));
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

    fn new_permit_pool(permits: usize, waiting: usize) -> PermitPool {
        PermitPool::new(
            permits,
            waiting,
            Priority::Low,
            Metrics::register(&mut Registry::default(), permits),
        )
    }

    fn generous_deadline() -> Instant {
        Instant::now() + Duration::from_secs(30)
    }

    #[tokio::test]
    async fn full_query_queue_rejects_new_queries_and_a_queued_query_times_out() {
        let pool = new_permit_pool(1, 1);
        let held = pool
            .acquire_permit(&TENANT, generous_deadline())
            .await
            .unwrap();
        let now = Instant::now();
        let (first, second) = tokio::join!(
            pool.acquire_permit(&TENANT, now + Duration::from_millis(5)),
            pool.acquire_permit(&TENANT, generous_deadline())
        );
        assert!(matches!(first, Err(QueryError::Timeout(_))), "{first:?}");
        assert!(
            matches!(second, Err(QueryError::Unavailable { .. })),
            "{second:?}"
        );
        drop(held);
        assert!(
            pool.acquire_permit(&TENANT, generous_deadline())
                .await
                .is_ok()
        );
    }

    #[tokio::test]
    async fn query_panic_is_an_internal_error_and_releases_its_concurrency_permit() {
        let pool = new_permit_pool(1, 0);
        let budget = QueryBudget::unlimited();
        let permit = pool
            .acquire_permit(&TENANT, generous_deadline())
            .await
            .unwrap();
        let result: Result<(), _> = pool
            .run_on_compute_thread(permit, generous_deadline(), &budget, || panic!("boom"))
            .await;
        assert_eq!(result.unwrap_err().to_string(), "unexpected error: boom");
        let inline_result = pool
            .try_run_inline::<()>(&budget, || panic!("here"))
            .unwrap();
        assert_eq!(
            inline_result.unwrap_err().to_string(),
            "unexpected error: here"
        );
        assert!(
            pool.acquire_permit(&TENANT, generous_deadline())
                .await
                .is_ok()
        );
    }

    #[tokio::test]
    async fn query_past_its_deadline_returns_immediately_but_holds_its_permit_until_its_work_ends()
    {
        let pool = new_permit_pool(1, 0);
        let budget = QueryBudget::unlimited();
        let permit = pool
            .acquire_permit(&TENANT, generous_deadline())
            .await
            .unwrap();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let inner = Arc::clone(&budget);
        let work = move || {
            ended.recv().ok();
            inner
                .check_cancellation_and_limits()
                .map_err(QueryError::from)
        };

        let result = pool
            .run_on_compute_thread(
                permit,
                Instant::now() + Duration::from_millis(5),
                &budget,
                work,
            )
            .await;
        assert!(matches!(result, Err(QueryError::Timeout(_))), "{result:?}");
        assert!(matches!(
            pool.acquire_permit(&TENANT, generous_deadline()).await,
            Err(QueryError::Unavailable { .. })
        ));

        end.send(()).unwrap();
        let freed = tokio::time::timeout(
            Duration::from_secs(10),
            pool.semaphore.request_permit(&TENANT).wait_until_granted(),
        )
        .await;
        assert!(freed.is_ok());
    }

    #[tokio::test]
    async fn query_that_waits_for_cold_storage_lets_another_one_run() {
        let pool = new_permit_pool(1, 1);
        let budget = QueryBudget::unlimited();
        let acquire = || pool.acquire_permit(&TENANT, generous_deadline());
        let permit = acquire().await.unwrap();
        let (respond, response) = std::sync::mpsc::channel::<()>();
        let inner = Arc::clone(&budget);
        let work = move || {
            inner.mark_waiting_for_cold_storage();
            Ok(response.recv().is_ok())
        };

        let cold = pool.run_on_compute_thread(permit, generous_deadline(), &budget, work);
        let local = async {
            let _permit = acquire().await.unwrap();
            respond.send(()).unwrap();
        };
        assert!(tokio::join!(cold, local).0.unwrap());
        assert_eq!(pool.cold_permits.available_permits(), COLD_PERMITS_FACTOR);
    }

    #[tokio::test]
    async fn tenant_that_fills_pool_and_queue_does_not_block_other_tenants() {
        let pool = new_permit_pool(1, 10);
        let other = TenantId::new("other").unwrap();
        let _busy: Vec<_> = (0..11)
            .map(|_| pool.semaphore.request_permit(&TENANT))
            .collect();
        assert!(matches!(
            pool.acquire_permit(&TENANT, generous_deadline()).await,
            Err(QueryError::Unavailable { .. })
        ));
        let first = pool
            .acquire_permit(&other, generous_deadline())
            .await
            .unwrap();
        let (second, ()) = tokio::join!(pool.acquire_permit(&other, generous_deadline()), async {
            drop(first)
        });
        assert!(second.is_ok());
    }
}
