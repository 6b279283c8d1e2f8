//! A semaphore that is fair between tenants.
//!
//! A free permit goes to the waiting tenant that holds the fewest. Work cannot be interrupted, so a tenant that holds none
//! does not wait at all: it gets one from a reserve of the same size. One tenant alone can use all regular permits.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use crate::TenantId;

/// Permits that tenants share. Cloning shares them.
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
    /// One request or one release makes at most one grant possible.
    fn grant(&mut self) -> Option<Waker> {
        let waiting = self.tenants.values_mut().filter(|queue| !queue.waiting.is_empty());
        let next = waiting.min_by_key(|queue| (queue.held, queue.waiting.keys().next().copied()))?;
        if self.held >= if next.held == 0 { self.permits.saturating_mul(2) } else { self.permits } {
            return None;
        }
        next.held += 1;
        self.held += 1;
        next.waiting.pop_first()?.1
    }
}

impl FairSemaphore {
    /// With at least one permit.
    pub fn new(permits: usize) -> Self {
        Self(Arc::new(Mutex::new(Queues { permits: permits.max(1), ..Queues::default() })))
    }

    fn lock(&self) -> MutexGuard<'_, Queues> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues for a permit.
    pub fn request(&self, tenant: &TenantId) -> FairPermit {
        let mut queues = self.lock();
        queues.next_ticket += 1;
        let ticket = queues.next_ticket;
        queues.tenants.entry(tenant.clone()).or_default().waiting.insert(ticket, None);
        // It can only be this request, which has no waker yet.
        queues.grant();
        FairPermit { semaphore: self.clone(), tenant: tenant.clone(), ticket }
    }
}

/// A permit, or the request for one. Dropping it releases or withdraws it.
#[derive(Debug)]
pub struct FairPermit {
    semaphore: FairSemaphore,
    tenant: TenantId,
    ticket: u64,
}

impl FairPermit {
    /// Until it is granted: how many requests wait, of its tenant and of all.
    pub fn queued(&self) -> Option<(usize, usize)> {
        let tenants = &self.semaphore.lock().tenants;
        let own = &tenants.get(&self.tenant)?.waiting;
        own.contains_key(&self.ticket)
            .then(|| (own.len(), tenants.values().map(|queue| queue.waiting.len()).sum()))
    }

    /// Waits until it is granted.
    pub async fn granted(self) -> Self {
        std::future::poll_fn(|context| {
            let tenants = &mut self.semaphore.lock().tenants;
            let waiting = tenants.get_mut(&self.tenant).and_then(|queue| queue.waiting.get_mut(&self.ticket));
            let Some(waker) = waiting else { return Poll::Ready(()) };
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
        let Some(queue) = queues.tenants.get_mut(&self.tenant) else { return };
        let released = usize::from(queue.waiting.remove(&self.ticket).is_none());
        queue.held -= released;
        if queue.held == 0 && queue.waiting.is_empty() {
            queues.tenants.remove(&self.tenant);
        }
        queues.held -= released;
        let next = queues.grant();
        drop(queues);
        next.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requests(semaphore: &FairSemaphore, tenant: &str, count: usize) -> Vec<FairPermit> {
        (0..count).map(|_| semaphore.request(&TenantId::new(tenant).unwrap())).collect()
    }

    fn granted(requests: &[FairPermit]) -> usize {
        requests.iter().filter(|request| request.queued().is_none()).count()
    }

    #[test]
    fn a_second_tenant_starts_at_once_and_gets_half_of_the_permits() {
        let semaphore = FairSemaphore::new(4);
        let (mut busy, other) = (requests(&semaphore, "a", 100), requests(&semaphore, "b", 2));
        assert_eq!((granted(&busy), granted(&other), other[1].queued()), (4, 1, Some((1, 97))));
        busy.drain(..2);
        assert_eq!((granted(&busy), granted(&other)), (2, 2));
        drop(other);
        assert_eq!(granted(&busy), 4);
    }

    #[test]
    fn the_reserve_is_bounded_and_nothing_leaks() {
        let semaphore = FairSemaphore::new(2);
        let mut all: Vec<_> =
            (0..9).flat_map(|tenant| requests(&semaphore, &tenant.to_string(), 1)).collect();
        all.remove(4);
        all.remove(0);
        assert_eq!((granted(&all), granted(&all[..4])), (4, 4));
        drop(all);
        let queues = semaphore.lock();
        assert_eq!((queues.held, queues.tenants.len()), (0, 0));
    }
}
