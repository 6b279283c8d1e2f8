//! Usage counters by tenant, with bounded memory.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::TenantId;

/// The number of tenants that are counted separately. Any client can name any number of tenants.
const MAX_TENANTS: usize = 10_000;

/// A set of counters `T` for each tenant. Tenants beyond a limit share the counters of `None`.
#[derive(Debug, Default)]
pub struct TenantCounts<T>(Mutex<HashMap<Option<TenantId>, T>>);

impl<T: Clone + Default> TenantCounts<T> {
    fn lock(&self) -> MutexGuard<'_, HashMap<Option<TenantId>, T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `update` with the counters of `tenant`.
    pub fn update_counts(&self, tenant: &TenantId, update: impl FnOnce(&mut T)) {
        let mut counts = self.lock();
        let key = Some(tenant.clone());
        let has_room = counts.len() < MAX_TENANTS || counts.contains_key(&key);
        update(counts.entry(key.filter(|_| has_room)).or_default());
    }

    /// Returns the counters by tenant name, sorted. The shared counters have the empty name.
    pub fn counts_by_tenant_name(&self) -> Vec<(String, T)> {
        let name = |tenant: &Option<TenantId>| tenant.as_ref().map(TenantId::to_string);
        let mut list: Vec<(String, T)> = self
            .lock()
            .iter()
            .map(|(tenant, counts)| (name(tenant).unwrap_or_default(), counts.clone()))
            .collect();
        list.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        list
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_beyond_the_limit_share_one_counter() {
        let counts = TenantCounts::<u64>::default();
        for number in (0..MAX_TENANTS + 5).chain([0]) {
            let tenant = TenantId::new(&number.to_string()).unwrap();
            counts.update_counts(&tenant, |count| *count += 1);
        }

        let list = counts.counts_by_tenant_name();
        assert_eq!(list.len(), MAX_TENANTS + 1);
        assert_eq!(list[..2], [(String::new(), 5), ("0".to_owned(), 2)]);
    }
}
