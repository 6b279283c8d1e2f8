//! Tracks the shards that a scrape target has written to. They are notified of each complete scrape, so that their leaders
//! can mark missing series stale. A target not seen since startup may have written to any shard.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use model::{MetricMetadata, ShardId, TenantId};

use crate::TargetKey;
use crate::scrape_plan::CachedScrapePlan;

/// Targets remembered; beyond it all are forgotten, which costs one round of marks to all shards.
const MAX_TARGETS: usize = 100_000;
/// Scrapes between two looks for what is known of targets that are gone.
const SWEEP: u64 = 10_000;

#[derive(Debug, Default)]
pub(crate) struct Targets {
    all: HashMap<TargetKey, Target>,
    scrapes: u64,
}

#[derive(Debug, Default)]
struct Target {
    /// The shards that it may have series in.
    touched: Vec<ShardId>,
    known: Option<Arc<CachedScrapePlan>>,
    deferred: Deferred,
}

/// What unavailable shards have not received of a target's last scrape.
#[derive(Debug, Default)]
pub(crate) struct Deferred {
    pub(crate) shards: Vec<ShardId>,
    pub(crate) metadata: Vec<MetricMetadata>,
}

impl Targets {
    /// Whether `shard` has missed the last scrape of `target`.
    pub(crate) fn is_deferred(&self, tenant: &TenantId, target: u64, shard: ShardId) -> bool {
        self.all.get(&(tenant.clone(), target)).is_some_and(|state| state.deferred.shards.contains(&shard))
    }

    /// Adds the deferred metadata of `target`, except for families that have newer `metadata`.
    pub(crate) fn add_deferred_metadata(
        &self,
        tenant: &TenantId,
        target: u64,
        metadata: &mut Vec<MetricMetadata>,
    ) {
        let Some(state) = self.all.get(&(tenant.clone(), target)) else { return };
        let newer: HashSet<String> = metadata.iter().map(|entry| entry.family.clone()).collect();

        metadata
            .extend(state.deferred.metadata.iter().filter(|entry| !newer.contains(&entry.family)).cloned());
    }

    /// The shards of `all` that must get the mark of a scrape of `target`.
    pub(crate) fn shards(&self, tenant: &TenantId, target: u64, all: &[ShardId]) -> Vec<ShardId> {
        match self.all.get(&(tenant.clone(), target)) {
            Some(of) => all.iter().copied().filter(|shard| of.touched.contains(shard)).collect(),
            None => all.to_vec(),
        }
    }

    /// Remembers that a scrape is about to write series to `shards`: whatever becomes of it, they may be touched.
    pub(crate) fn begin(&mut self, tenant: &TenantId, target: u64, shards: &[ShardId]) {
        if let Some(Target { touched, .. }) = self.all.get_mut(&(tenant.clone(), target)) {
            touched.extend_from_slice(shards);
            touched.sort_unstable();
            touched.dedup();
        }
    }

    /// Remembers what the series of a scrape of `target` came to.
    pub(crate) fn know(&mut self, tenant: &TenantId, target: u64, known: CachedScrapePlan) {
        if let Some(of) = self.all.get_mut(&(tenant.clone(), target)) {
            of.known = Some(Arc::new(known));
        }
    }

    /// What they came to the last time, where no other shard must be told of a scrape.
    pub(crate) fn known(&self, tenant: &TenantId, target: u64) -> Option<Arc<CachedScrapePlan>> {
        let Target { touched, known, .. } = self.all.get(&(tenant.clone(), target))?;
        known.clone().filter(|known| touched.iter().all(|shard| known.has(*shard)))
    }

    /// Remembers that a scrape that wrote series to `shards` is committed. Only these and the `deferred` shards need
    /// the next mark.
    pub(crate) fn committed(
        &mut self,
        tenant: &TenantId,
        target: u64,
        mut shards: Vec<ShardId>,
        deferred: Deferred,
    ) {
        let key = (tenant.clone(), target);
        if self.all.len() >= MAX_TARGETS && !self.all.contains_key(&key) {
            self.all.clear();
        }
        shards.extend_from_slice(&deferred.shards);
        let state = self.all.entry(key).or_default();
        state.touched = shards;
        state.deferred = deferred;

        self.scrapes += 1;
        if self.scrapes.is_multiple_of(SWEEP) {
            for of in self.all.values_mut() {
                of.known.take_if(|known| known.is_gone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_told_until_they_have_marked() {
        let tenant = TenantId::anonymous();
        let all = [1, 2, 3, 4].map(ShardId);
        let mut targets = Targets::default();
        let ids =
            |targets: &Targets| targets.shards(&tenant, 7, &all).iter().map(|s| s.0).collect::<Vec<_>>();
        assert_eq!(ids(&targets), [1, 2, 3, 4]);
        targets.begin(&tenant, 7, &[ShardId(2)]);
        assert_eq!(ids(&targets), [1, 2, 3, 4], "nothing is known yet");
        targets.committed(&tenant, 7, vec![ShardId(2)], Deferred::default());
        assert_eq!(ids(&targets), [2]);
        targets.begin(&tenant, 7, &[ShardId(3)]);
        assert_eq!(ids(&targets), [2, 3]);
        targets.committed(&tenant, 7, vec![ShardId(3)], Deferred::default());
        assert_eq!(ids(&targets), [3]);
        let other = TenantId::new("other").unwrap();
        assert_eq!(targets.shards(&other, 7, &all).len(), 4);
    }
}
