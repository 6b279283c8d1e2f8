//! Tracks the shards that a scrape target has written to. They are notified of each complete
//! scrape, so that their leaders can mark missing series stale. A target not seen since startup may
//! have written to any shard.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use model::{MetricMetadata, ShardId, TenantId};

use crate::TargetKey;
use crate::scrape_plan::CachedScrapePlan;

/// The maximum number of scrape targets whose shards are tracked. Beyond it, the tracking is reset,
/// so all shards are notified of each target's next scrape.
const MAX_TARGETS: usize = 100_000;
/// The number of scrapes between two sweeps for obsolete cached plans.
const SWEEP_INTERVAL: u64 = 10_000;

#[derive(Debug, Default)]
pub(crate) struct Targets {
    by_key: HashMap<TargetKey, Target>,
    scrape_count: u64,
}

#[derive(Debug, Default)]
struct Target {
    /// The shards in which the target may have series.
    shards_with_series: Vec<ShardId>,
    cached_plan: Option<Arc<CachedScrapePlan>>,
    deferred: Deferred,
}

/// The shards that were unavailable for a target's last scrape, and the metadata that they missed.
#[derive(Debug, Default)]
pub(crate) struct Deferred {
    pub(crate) shards: Vec<ShardId>,
    pub(crate) metadata: Vec<MetricMetadata>,
}

impl Targets {
    /// Whether `shard` was unavailable for the last scrape of `target`, so that the write to this
    /// shard was deferred.
    pub(crate) fn has_shard_missed_last_scrape(
        &self,
        tenant: &TenantId,
        target: u64,
        shard: ShardId,
    ) -> bool {
        self.by_key
            .get(&(tenant.clone(), target))
            .is_some_and(|state| state.deferred.shards.contains(&shard))
    }

    /// Adds to `metadata` the metric metadata of the scrape target `target` that a shard missed
    /// while it was unavailable, except for metric families that `metadata` already has.
    pub(crate) fn add_metadata_missed_by_unavailable_shards(
        &self,
        tenant: &TenantId,
        target: u64,
        metadata: &mut Vec<MetricMetadata>,
    ) {
        let Some(state) = self.by_key.get(&(tenant.clone(), target)) else {
            return;
        };
        let newer: HashSet<String> = metadata.iter().map(|entry| entry.family.clone()).collect();

        metadata.extend(
            state
                .deferred
                .metadata
                .iter()
                .filter(|entry| !newer.contains(&entry.family))
                .cloned(),
        );
    }

    /// Returns the shards among `owners` that may have series of `target`, and so must be notified
    /// of its scrape to mark missing series stale.
    pub(crate) fn shards_to_notify_of_scrape(
        &self,
        tenant: &TenantId,
        target: u64,
        owners: &[ShardId],
    ) -> Vec<ShardId> {
        // The children of a shard that has been split are not known here.
        let state = self.by_key.get(&(tenant.clone(), target));
        let known = state
            .map(|state| &state.shards_with_series)
            .filter(|shards| shards.iter().all(|shard| owners.contains(shard)));
        let mut shards = owners.to_vec();
        shards.retain(|shard| known.is_none_or(|known| known.contains(shard)));
        shards
    }

    /// Records that a scrape is about to write series to `shards`. They are assumed to have series
    /// of the target even if the write fails.
    pub(crate) fn record_shards_of_pending_scrape(
        &mut self,
        tenant: &TenantId,
        target: u64,
        shards: &[ShardId],
    ) {
        if let Some(Target {
            shards_with_series: touched,
            ..
        }) = self.by_key.get_mut(&(tenant.clone(), target))
        {
            touched.extend_from_slice(shards);
            touched.sort_unstable();
            touched.dedup();
        }
    }

    /// Caches the routing plan of a scrape of `target`, for its next scrape.
    pub(crate) fn cache_scrape_routing_plan(
        &mut self,
        tenant: &TenantId,
        target: u64,
        plan: CachedScrapePlan,
    ) {
        if let Some(state) = self.by_key.get_mut(&(tenant.clone(), target)) {
            state.cached_plan = Some(Arc::new(plan));
        }
    }

    /// Returns the cached routing plan of `target`, unless a shard outside the plan must be
    /// notified of the scrape.
    pub(crate) fn cached_scrape_routing_plan(
        &self,
        tenant: &TenantId,
        target: u64,
    ) -> Option<Arc<CachedScrapePlan>> {
        let Target {
            shards_with_series: touched,
            cached_plan: plan,
            ..
        } = self.by_key.get(&(tenant.clone(), target))?;
        plan.clone().filter(|plan| {
            touched
                .iter()
                .all(|shard| plan.routes_series_to_shard(*shard))
        })
    }

    /// Records that a scrape that wrote series to `shards` is committed. Only these shards and the
    /// `deferred` ones must be notified of the target's next scrape.
    pub(crate) fn record_shards_of_committed_scrape(
        &mut self,
        tenant: &TenantId,
        target: u64,
        mut shards: Vec<ShardId>,
        deferred: Deferred,
    ) {
        let key = (tenant.clone(), target);
        if shards.is_empty() {
            // Shards ignore the end marker of a target that has been scraped again meanwhile, so its
            // next one must reach them too.
            if let Some(state) = self.by_key.get_mut(&key) {
                state.deferred = deferred;
            }
            return;
        }
        if self.by_key.len() >= MAX_TARGETS && !self.by_key.contains_key(&key) {
            self.by_key.clear();
        }

        shards.extend_from_slice(&deferred.shards);
        let state = self.by_key.entry(key).or_default();
        state.shards_with_series = shards;
        state.deferred = deferred;

        self.scrape_count += 1;
        if self.scrape_count.is_multiple_of(SWEEP_INTERVAL) {
            for state in self.by_key.values_mut() {
                state.cached_plan.take_if(|plan| plan.is_obsolete());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_is_notified_of_scrapes_until_the_target_has_no_series_in_it() {
        let tenant = TenantId::anonymous();
        let owners = [1, 2, 3, 4].map(ShardId);
        let mut targets = Targets::default();
        let ids = |targets: &Targets| {
            targets
                .shards_to_notify_of_scrape(&tenant, 7, &owners)
                .iter()
                .map(|s| s.0)
                .collect::<Vec<_>>()
        };

        assert_eq!(ids(&targets), [1, 2, 3, 4]);
        targets.record_shards_of_pending_scrape(&tenant, 7, &[ShardId(2)]);
        assert_eq!(ids(&targets), [1, 2, 3, 4], "the target is not tracked yet");
        targets.record_shards_of_committed_scrape(
            &tenant,
            7,
            vec![ShardId(2)],
            Deferred::default(),
        );
        assert_eq!(ids(&targets), [2]);

        targets.record_shards_of_pending_scrape(&tenant, 7, &[ShardId(3)]);
        assert_eq!(ids(&targets), [2, 3]);
        targets.record_shards_of_committed_scrape(
            &tenant,
            7,
            vec![ShardId(3)],
            Deferred::default(),
        );
        assert_eq!(ids(&targets), [3]);

        for target in [7, 8] {
            targets.record_shards_of_committed_scrape(&tenant, target, vec![], Deferred::default());
        }
        assert_eq!(ids(&targets), [3], "the end marker may have been ignored");
        assert_eq!(
            targets.shards_to_notify_of_scrape(&tenant, 8, &owners),
            owners
        );

        let other = TenantId::new("other").unwrap();
        assert_eq!(
            targets.shards_to_notify_of_scrape(&other, 7, &owners).len(),
            4
        );
    }
}
