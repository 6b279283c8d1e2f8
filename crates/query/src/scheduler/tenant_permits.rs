//! Enforces `max_concurrent_queries`. A query waits here before it competes for the node's permits,
//! so a tenant at its limit delays nobody else.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use model::{LimitTable, TenantId};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::error::QueryError;

/// The semaphore of each tenant that has a limit and a running query, with that limit.
type Semaphores = HashMap<TenantId, (u64, Arc<Semaphore>)>;

#[derive(Debug, Default)]
pub(crate) struct TenantPermits(Mutex<Semaphores>);

/// A running or waiting query of one tenant. Each holds one reference to the tenant's semaphore.
struct Ticket<'a> {
    permits: &'a TenantPermits,
    tenant: TenantId,
    semaphore: Option<Arc<Semaphore>>,
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut semaphores = self.permits.0.lock();
        self.semaphore = None;
        let is_unused = |(_, semaphore): &(u64, Arc<Semaphore>)| Arc::strong_count(semaphore) == 1;
        if semaphores.get(&self.tenant).is_some_and(is_unused) {
            semaphores.remove(&self.tenant);
        }
    }
}

/// The permit of one tenant's query, released on drop.
pub(crate) struct TenantPermit<'a> {
    // Fields are dropped in this order, and the ticket must see the permit's reference gone.
    _permit: OwnedSemaphorePermit,
    _ticket: Ticket<'a>,
}

impl TenantPermits {
    /// Makes the queries that wait under a limit that `limits` changes queue again under the new
    /// one. Queries that already run do not count against it.
    pub(crate) fn apply_changed_limits(&self, limits: &LimitTable) {
        self.0.lock().retain(|tenant, (limit, semaphore)| {
            let is_unchanged = limits.for_tenant(tenant.as_str()).max_concurrent_queries == *limit;
            if !is_unchanged {
                semaphore.close();
            }
            is_unchanged
        });
    }

    /// Waits for a permit of each member of `union` that has a limit. It holds none while it waits,
    /// so that a member at its limit does not stall the others. An error names its tenant.
    pub(crate) async fn acquire_all(
        &self,
        union: &TenantId,
        current_limit: impl Fn(&TenantId) -> u64,
        max_waiting: usize,
        deadline: Instant,
    ) -> Result<Vec<TenantPermit<'_>>, (TenantId, QueryError)> {
        let mut members = Vec::from_iter(union.members());
        let current_limit = &current_limit;
        'attempt: loop {
            let mut permits = Vec::new();
            for position in 0..members.len() {
                let tenant = members[position].clone();
                let permit =
                    self.acquire_permit(&tenant, || current_limit(&tenant), max_waiting, deadline);
                let outcome = match permits.is_empty() {
                    true => Some(permit.await),
                    false => permit.now_or_never(),
                };
                let Some(outcome) = outcome else {
                    members.swap(0, position);
                    drop(permits);
                    // The permit may also have been withheld because the task is due to yield.
                    tokio::task::yield_now().await;
                    continue 'attempt;
                };
                permits.extend(outcome.map_err(|error| (tenant.clone(), error))?);
            }
            return Ok(permits);
        }
    }

    /// Waits until fewer queries of `tenant` run than `current_limit` returns. Returns `None` if
    /// there is no limit. Fails if `max_waiting` queries of the tenant wait already.
    async fn acquire_permit(
        &self,
        tenant: &TenantId,
        current_limit: impl Fn() -> u64,
        max_waiting: usize,
        deadline: Instant,
    ) -> Result<Option<TenantPermit<'_>>, QueryError> {
        while current_limit() != 0 {
            let (limit, semaphore) = {
                // The limit is read under the lock, so that a reload cannot miss the semaphore.
                let mut semaphores = self.0.lock();
                let limit = current_limit();
                if limit == 0 {
                    break;
                }
                let permits = usize::try_from(limit).unwrap_or(usize::MAX);
                let new = || Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)));
                let entry = semaphores.entry(tenant.clone());
                entry.or_insert_with(|| (limit, new())).clone()
            };
            let ticket = Ticket {
                permits: self,
                tenant: tenant.clone(),
                semaphore: Some(Arc::clone(&semaphore)),
            };

            // The table has one reference, and each query two: its ticket and its permit.
            let queries = (Arc::strong_count(&semaphore) as u64 - 1) / 2;
            let at_limit = format!("tenant {tenant} has reached max_concurrent_queries of {limit}");
            if queries.saturating_sub(limit) > max_waiting as u64 {
                drop(semaphore);
                return Err(QueryError::Unavailable {
                    reason: None,
                    message: format!("{at_limit}, and {max_waiting} of its queries are waiting"),
                    retry_after: Duration::from_secs(1),
                });
            }

            match tokio::time::timeout_at(deadline, semaphore.acquire_owned()).await {
                Ok(Ok(permit)) => {
                    return Ok(Some(TenantPermit {
                        _permit: permit,
                        _ticket: ticket,
                    }));
                }
                Ok(Err(_limit_has_changed)) => {}
                Err(_) => {
                    let message = format!("query timed out in query queue: {at_limit}");
                    return Err(QueryError::Timeout(message));
                }
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures::poll;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn queries_wait_at_the_limit_until_one_ends_or_the_limit_is_removed() {
        let permits = TenantPermits::default();
        let limit = AtomicU64::new(1);
        let [shop, bank] = ["shop", "bank"].map(|name| TenantId::new(name).unwrap());
        let deadline = Instant::now() + Duration::from_secs(60);
        let current_limit = || limit.load(Ordering::Relaxed);
        let acquire = |tenant| Box::pin(permits.acquire_permit(tenant, current_limit, 2, deadline));

        let running = acquire(&shop).await.unwrap();
        let mut second = acquire(&shop);
        let mut third = acquire(&shop);
        assert!(poll!(&mut second).is_pending() && poll!(&mut third).is_pending());
        let rejected = acquire(&shop).await;
        assert!(matches!(rejected, Err(QueryError::Unavailable { .. })));
        assert!(acquire(&bank).await.unwrap().is_some());

        drop(running);
        let running = second.await.unwrap();
        assert!(poll!(&mut third).is_pending());
        limit.store(0, Ordering::Relaxed);
        permits.apply_changed_limits(&LimitTable::default());
        assert!(third.await.unwrap().is_none());

        drop(running);
        assert!(permits.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_union_that_waits_for_one_tenant_holds_no_permit_of_another() {
        let permits = TenantPermits::default();
        let [a, b, both] = ["a", "b", "a|b"].map(|it| TenantId::parse_tenant_or_union(it).unwrap());
        let deadline = Instant::now() + Duration::from_secs(60);
        let acquire = |tenant| Box::pin(permits.acquire_all(tenant, |_| 1, 5, deadline));

        let running = acquire(&b).await.unwrap();
        let mut union = acquire(&both);
        assert!(poll!(&mut union).is_pending() && poll!(&mut union).is_pending());
        assert_eq!(acquire(&a).await.unwrap().len(), 1);
        drop(running);
        assert_eq!(union.await.unwrap().len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_in_the_queue_names_the_limit() {
        let permits = TenantPermits::default();
        let tenant = TenantId::anonymous();
        let deadline = Instant::now() + Duration::from_secs(60);

        let running = permits.acquire_permit(&tenant, || 1, 5, deadline).await;
        let error = permits
            .acquire_permit(&tenant, || 1, 5, deadline)
            .await
            .err();
        assert!(
            error
                .unwrap()
                .to_string()
                .ends_with("max_concurrent_queries of 1")
        );
        drop(running);
        assert!(permits.0.lock().is_empty());
    }
}
