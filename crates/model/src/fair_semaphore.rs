//! A semaphore that is fair between tenants.
//!
//! A free permit goes to the waiting tenant that holds the fewest. Running work cannot be
//! preempted, so a tenant that holds no permit does not wait for one to be released: it gets one
//! from a reserve of the same size. A single tenant can use all regular permits.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use crate::TenantId;

/// A pool of permits that tenants share fairly. Clones share the pool.
#[derive(Clone, Debug)]
pub struct FairSemaphore(Arc<Mutex<Queues>>);

#[derive(Debug, Default)]
struct Queues {
    permits: usize,
    held: usize,
    next_ticket: u64,
    tenants: BTreeMap<TenantId, TenantQueue>,
}

#[derive(Debug, Default)]
struct TenantQueue {
    held: usize,
    waiting: BTreeMap<u64, Option<Waker>>,
}

impl Queues {
    /// Grants a permit to the next waiting request, if possible, and returns its waker. One request
    /// or release allows at most one grant.
    fn grant_next_permit(&mut self) -> Option<Waker> {
        let waiting = self
            .tenants
            .values_mut()
            .filter(|queue| !queue.waiting.is_empty());
        let next =
            waiting.min_by_key(|queue| (queue.held, queue.waiting.keys().next().copied()))?;
        if self.held
            >= if next.held == 0 {
                self.permits.saturating_mul(2)
            } else {
                self.permits
            }
        {
            return None;
        }
        next.held += 1;
        self.held += 1;
        next.waiting.pop_first()?.1
    }
}

impl FairSemaphore {
    /// Creates a semaphore with `permits` permits, but at least one.
    pub fn new(permits: usize) -> Self {
        Self(Arc::new(Mutex::new(Queues {
            permits: permits.max(1),
            ..Queues::default()
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Queues> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a request for a permit.
    pub fn request_permit(&self, tenant: &TenantId) -> FairPermit {
        let mut queues = self.lock();
        queues.next_ticket += 1;
        let ticket = queues.next_ticket;
        queues
            .tenants
            .entry(tenant.clone())
            .or_default()
            .waiting
            .insert(ticket, None);
        // Only the new request can be granted here, and it has no waker yet, so there is no task to
        // wake.
        queues.grant_next_permit();
        FairPermit {
            semaphore: self.clone(),
            tenant: tenant.clone(),
            ticket,
        }
    }
}

/// A permit, or a pending request for one. Dropping it releases the permit or withdraws the
/// request.
#[derive(Debug)]
pub struct FairPermit {
    semaphore: FairSemaphore,
    tenant: TenantId,
    ticket: u64,
}

impl FairPermit {
    /// Returns the number of waiting requests of this tenant and of all tenants, or `None` once the
    /// permit is granted.
    pub fn tenant_and_total_waiter_counts(&self) -> Option<(usize, usize)> {
        let tenants = &self.semaphore.lock().tenants;
        let tenant_waiting = &tenants.get(&self.tenant)?.waiting;
        tenant_waiting.contains_key(&self.ticket).then(|| {
            (
                tenant_waiting.len(),
                tenants.values().map(|queue| queue.waiting.len()).sum(),
            )
        })
    }

    /// Waits until the permit is granted.
    pub async fn wait_until_granted(self) -> Self {
        std::future::poll_fn(|context| {
            let tenants = &mut self.semaphore.lock().tenants;
            let waiting = tenants
                .get_mut(&self.tenant)
                .and_then(|queue| queue.waiting.get_mut(&self.ticket));
            let Some(waker) = waiting else {
                return Poll::Ready(());
            };
            *waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
        self
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        let mut queues = self.semaphore.lock();
        let Some(queue) = queues.tenants.get_mut(&self.tenant) else {
            return;
        };
        let released = usize::from(queue.waiting.remove(&self.ticket).is_none());
        queue.held -= released;
        if queue.held == 0 && queue.waiting.is_empty() {
            queues.tenants.remove(&self.tenant);
        }
        queues.held -= released;

        let next = queues.grant_next_permit();
        drop(queues);
        next.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request_permits(semaphore: &FairSemaphore, tenant: &str, count: usize) -> Vec<FairPermit> {
        (0..count)
            .map(|_| semaphore.request_permit(&TenantId::new(tenant).unwrap()))
            .collect()
    }

    fn count_granted_permits(requests: &[FairPermit]) -> usize {
        requests
            .iter()
            .filter(|request| request.tenant_and_total_waiter_counts().is_none())
            .count()
    }

    #[test]
    fn second_tenant_gets_a_permit_immediately_and_then_half_of_all_permits() {
        let semaphore = FairSemaphore::new(4);
        let mut busy = request_permits(&semaphore, "a", 100);
        let other = request_permits(&semaphore, "b", 2);
        assert_eq!(
            (
                count_granted_permits(&busy),
                count_granted_permits(&other),
                other[1].tenant_and_total_waiter_counts()
            ),
            (4, 1, Some((1, 97)))
        );
        busy.drain(..2);
        assert_eq!(
            (count_granted_permits(&busy), count_granted_permits(&other)),
            (2, 2)
        );
        drop(other);
        assert_eq!(count_granted_permits(&busy), 4);
    }

    #[test]
    fn reserve_permits_are_bounded_and_all_permits_are_released_on_drop() {
        let semaphore = FairSemaphore::new(2);
        let mut permits: Vec<_> = (0..9)
            .flat_map(|tenant| request_permits(&semaphore, &tenant.to_string(), 1))
            .collect();
        permits.remove(4);
        permits.remove(0);
        assert_eq!(
            (
                count_granted_permits(&permits),
                count_granted_permits(&permits[..4])
            ),
            (4, 4)
        );
        drop(permits);
        let queues = semaphore.lock();
        assert_eq!((queues.held, queues.tenants.len()), (0, 0));
    }
}
