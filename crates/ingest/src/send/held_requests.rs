//! Bounds the number of write requests from standby replicas of HA pairs that are held open while
//! they wait for the active replica. Each occupies a connection for seconds, and connections must
//! remain for other tenants and health checks.
//!
//! A request that gets no permit fails with a retryable error. Its sender then waits and retries
//! instead, which does not slow down a failover.

use std::collections::HashMap;

use model::TenantId;
use parking_lot::Mutex;

/// Counts the write requests of HA standby replicas that are currently held open.
#[derive(Debug, Default)]
pub(crate) struct HeldRequests(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    limit: Option<usize>,
    total: usize,
    by_tenant: HashMap<TenantId, usize>,
}

/// A permit to hold one write request of an HA standby open. It is released on drop.
pub(super) struct HoldPermit<'a> {
    requests: &'a HeldRequests,
    tenant: &'a TenantId,
}

impl HeldRequests {
    /// Sets the limit for held requests to three quarters of the node's `connections`, leaving the
    /// rest to other requests.
    pub(super) fn set_max_connections(&self, connections: usize) {
        self.0.lock().limit = Some(connections - connections.div_ceil(4));
    }

    /// Grants a permit if `tenant` holds fewer permits than are free. A tenant thus takes at most
    /// half of the permits that other tenants leave.
    pub(super) fn try_acquire<'a>(&'a self, tenant: &'a TenantId) -> Option<HoldPermit<'a>> {
        let mut counts = self.0.lock();
        let tenant_count = counts.by_tenant.get(tenant).copied().unwrap_or(0);
        if counts
            .limit
            .is_some_and(|limit| counts.total + tenant_count >= limit)
        {
            return None;
        }
        counts.total += 1;
        counts.by_tenant.insert(tenant.clone(), tenant_count + 1);
        Some(HoldPermit {
            requests: self,
            tenant,
        })
    }
}

impl Drop for HoldPermit<'_> {
    fn drop(&mut self) {
        let mut counts = self.requests.0.lock();
        counts.total -= 1;
        match counts.by_tenant.get_mut(self.tenant) {
            Some(tenant_count) if *tenant_count > 1 => *tenant_count -= 1,
            _ => drop(counts.by_tenant.remove(self.tenant)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_ha_standby_requests_are_limited_per_tenant_and_in_total() {
        let requests = HeldRequests::default();
        requests.set_max_connections(80);
        let tenants: Vec<_> = (0..8)
            .map(|number| TenantId::new(&format!("t{number}")).unwrap())
            .collect();
        for _after_release in 0..2 {
            let take_all =
                |tenant| std::iter::from_fn(|| requests.try_acquire(tenant)).collect::<Vec<_>>();
            let permits: Vec<_> = tenants.iter().map(take_all).collect();
            assert_eq!(
                permits.iter().map(Vec::len).collect::<Vec<_>>(),
                [30, 15, 8, 4, 2, 1, 0, 0]
            );
        }
        assert!(requests.0.lock().by_tenant.is_empty());
    }
}
