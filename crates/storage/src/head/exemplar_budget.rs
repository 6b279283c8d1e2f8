//! Decides which exemplars the shards of a node keep for queries.
//!
//! At the limit, the exemplar with the oldest timestamp is evicted. It is taken from a tenant that
//! has at least an equal share, so that a busy tenant cannot displace the others.

use std::collections::BTreeSet;
use std::sync::Arc;

use hashbrown::HashMap;
use model::TenantId;
use parking_lot::{Mutex, MutexGuard};

/// The place of one exemplar in the budget. Places are evicted in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    timestamp: i64,
    arrival: u64,
}

/// The node-wide limit on the exemplars that shards keep for queries.
///
/// It only takes places away. Each shard frees the exemplars that have lost theirs when it next
/// adds one, and in the background.
#[derive(Debug)]
pub(crate) struct ExemplarBudget(Mutex<Places>);

/// The places that are in use.
#[derive(Debug, Default)]
pub(super) struct Places {
    max: usize,
    used: usize,
    arrivals: u64,
    by_tenant: HashMap<TenantId, BTreeSet<Place>>,
}

impl ExemplarBudget {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Places {
            max,
            ..Places::default()
        })))
    }

    pub(crate) fn set_exemplar_limit(&self, max: usize) {
        let mut places = self.lock();
        places.max = max;
        while places.used > max
            && let Some(tenant) = places.largest_tenant()
        {
            places.evict_oldest(&tenant);
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Places> {
        self.0.lock()
    }
}

impl Places {
    /// Returns a place for an exemplar. It is evicted at once if it is the oldest at the limit.
    pub(super) fn take(&mut self, tenant: &TenantId, timestamp: i64) -> Place {
        self.arrivals += 1;
        let place = Place {
            timestamp,
            arrival: self.arrivals,
        };
        let places = self.by_tenant.entry(tenant.clone()).or_default();
        places.insert(place);
        let held = places.len();
        self.used += 1;

        if self.used > self.max {
            if held > self.max / self.by_tenant.len() {
                self.evict_oldest(tenant);
            } else if let Some(largest) = self.largest_tenant() {
                self.evict_oldest(&largest);
            }
        }
        place
    }

    pub(super) fn contains(&self, tenant: &TenantId, place: &Place) -> bool {
        (self.by_tenant.get(tenant)).is_some_and(|places| places.contains(place))
    }

    pub(super) fn release(&mut self, tenant: &TenantId, place: &Place) {
        let Some(places) = self.by_tenant.get_mut(tenant) else {
            return;
        };
        self.used -= usize::from(places.remove(place));
        if places.is_empty() {
            self.by_tenant.remove(tenant);
        }
    }

    fn largest_tenant(&self) -> Option<TenantId> {
        let (tenant, _) = (self.by_tenant.iter()).max_by_key(|(_, places)| places.len())?;
        Some(tenant.clone())
    }

    fn evict_oldest(&mut self, tenant: &TenantId) {
        if let Some(oldest) = self.by_tenant.get(tenant).and_then(|p| p.first().copied()) {
            self.release(tenant, &oldest);
        }
    }
}
