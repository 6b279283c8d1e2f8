//! Shares the times at which the targets of senders went down.
//!
//! With `honor_labels`, a target's series lack the `job` and `instance` of its `up`, which may be
//! in another shard. Only the timestamp links their staleness markers to the failed scrape.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashSet;
use model::limits::ACTIVE_MS;
use model::{Failure, TenantId};
use replication::Replication;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Limiter, Request};

/// The most failed scrapes that a node remembers. The oldest are forgotten first.
const MAX_REMEMBERED: usize = 200_000;

/// Identifies a tenant's scrape at `timestamp`, equally on all nodes.
pub(super) fn scrape_key(tenant: &TenantId, timestamp: i64) -> u64 {
    xxh3_64_with_seed(tenant.as_str().as_bytes(), timestamp as u64)
}

/// The [`scrape_key`]s of the scrapes with which targets recently went down.
#[derive(Debug, Default)]
pub(super) struct FailedScrapes {
    keys: HashSet<u64>,
    /// The keys with the monotonic time of their arrival, oldest first.
    arrivals: VecDeque<(Duration, u64)>,
    /// The keys that this node has found and not yet sent to the others.
    unshared: Vec<u64>,
}

impl FailedScrapes {
    pub(super) fn contains(&self, tenant: &TenantId, timestamp: i64) -> bool {
        self.keys.contains(&scrape_key(tenant, timestamp))
    }

    pub(super) fn insert(&mut self, keys: &[u64], now: Duration) {
        let new = keys.iter().filter(|key| self.keys.insert(**key));
        self.arrivals.extend(new.map(|key| (now, *key)));
        self.expire(now);
    }

    pub(super) fn insert_and_share(&mut self, keys: &[u64], now: Duration) {
        self.insert(keys, now);
        self.unshared.extend(keys);
    }

    fn expire(&mut self, now: Duration) {
        let max_age = Duration::from_millis(ACTIVE_MS.unsigned_abs());
        while let Some(&(arrived, key)) = self.arrivals.front()
            && (arrived + max_age < now || self.arrivals.len() > MAX_REMEMBERED)
        {
            self.arrivals.pop_front();
            self.keys.remove(&key);
        }
    }
}

impl Limiter {
    /// Sends the failed scrapes that this node has found to all nodes, since any may become the
    /// leader of their series.
    pub(super) fn share_failed_scrapes(
        &self,
        replication: &Arc<Replication>,
    ) -> Result<(), Failure> {
        let keys = {
            let mut failed = self.failed_scrapes.lock();
            failed.expire(self.clock.monotonic_time());
            std::mem::take(&mut failed.unshared)
        };
        if keys.is_empty() {
            return Ok(());
        }
        let message = crate::encode_json_message(&Request::FailedScrapes(keys))?;
        Self::notify_all_nodes(replication, super::TOPIC, &message);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_scrape_is_remembered_for_its_tenant_while_series_stay_active() {
        let [a, b] = ["a", "b"].map(|name| TenantId::new(name).unwrap());
        let mut failed = FailedScrapes::default();
        failed.insert(&[scrape_key(&a, 7)], Duration::ZERO);
        failed.expire(Duration::from_secs(20 * 60));
        assert!(failed.contains(&a, 7) && !failed.contains(&a, 8) && !failed.contains(&b, 7));
        failed.expire(Duration::from_secs(21 * 60));
        assert!(!failed.contains(&a, 7));
    }
}
