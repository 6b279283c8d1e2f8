//! The series of one tenant in a shard, as its leader counts them between two recounts.

use std::time::Duration;

use hashbrown::HashMap;
use model::limits::ACTIVE_MS;
use model::{Labels, METRIC_NAME, TenantId, TenantLimits};
use storage::Shard;

use super::claims::{Claims, Scope, is_exempt, scopes_of};

/// An admitted series that is not stored after so long never will be: its samples were invalid, or its write failed.
const IN_FLIGHT: Duration = Duration::from_secs(30);
/// A ledger that is unavailable for longer is not merely being replaced.
pub(super) const FAILOVER: Duration = Duration::from_secs(30);
/// During a failover, all shards together admit at most this fraction of a limit.
pub(super) const TOLERANCE: u64 = 250;

#[derive(Debug, Default)]
pub(super) struct TenantUsage {
    /// Active and admitted series.
    pub(super) counts: HashMap<Scope, u64>,
    /// Admitted series that the last recount did not see, and since when.
    pub(super) admitted: HashMap<Labels, Duration>,
    /// The room that the ledger last reported, and the series admitted without it since.
    rooms: HashMap<Scope, (u64, u64)>,
}

impl TenantUsage {
    /// Blocks.
    pub(super) fn recount(
        &mut self,
        shard: &Shard,
        tenant: &TenantId,
        limits: &TenantLimits,
        now_ms: i64,
        now: Duration,
    ) {
        let in_sets =
            limits.limits_per_label_set.iter().flat_map(|(set, _)| set.iter().map(|(name, _)| name));
        let names: Vec<String> = in_sets.chain([METRIC_NAME]).map(str::to_owned).collect();
        let mut kinds: HashMap<Labels, u64> = HashMap::new();
        let mut add = |labels| *kinds.entry(labels).or_default() += 1;
        let next_ref = shard.visit_active(tenant, now_ms - ACTIVE_MS, &names, &mut add);
        let admitted: Vec<_> = std::mem::take(&mut self.admitted).into_iter().collect();
        let refs = shard.refs_of(tenant, &admitted.iter().map(|(labels, _)| labels).collect::<Vec<_>>());
        for ((labels, since), reference) in admitted.into_iter().zip(refs) {
            if reference.map_or(now.saturating_sub(since) < IN_FLIGHT, |reference| reference >= next_ref) {
                add(labels.clone());
                self.admitted.insert(labels, since);
            }
        }
        self.counts.clear();
        for (labels, count) in kinds.iter().filter(|(labels, _)| !is_exempt(labels)) {
            scopes_of(limits, labels)
                .into_iter()
                .for_each(|(scope, _)| *self.counts.entry(scope).or_default() += count);
        }
        self.counts.remove(&Scope::CreatedToday);
        self.rooms.retain(|scope, _| !matches!(scope, Scope::Metric(_)) || self.counts.contains_key(scope));
    }

    pub(super) fn count(&self, scope: &Scope) -> u64 {
        self.counts.get(scope).copied().unwrap_or(0)
    }

    fn known_room(&self, (scope, limit): &(Scope, u64)) -> (u64, u64) {
        self.rooms.get(scope).copied().unwrap_or((limit.saturating_sub(self.count(scope)), 0))
    }

    /// The rooms without a ledger: an equal share of what was left, and during a failover only the tolerance.
    pub(super) fn local_rooms(&self, claims: &Claims, shards: u64, outage: Duration) -> Vec<u64> {
        let room = |scope: &(Scope, u64)| {
            let (left, taken) = self.known_room(scope);
            let left = if outage < FAILOVER { left.min(scope.1 / TOLERANCE) } else { left };
            (left / shards).saturating_sub(taken)
        };
        claims.scopes.iter().map(room).collect()
    }

    /// Counts the series that were `granted` in each scope, out of the ledger's `rooms` or without it.
    pub(super) fn book(&mut self, claims: &Claims, granted: &[u64], rooms: Option<&[u64]>) {
        for (at, (scope, granted)) in claims.scopes.iter().zip(granted).enumerate() {
            let (left, taken) = self.known_room(scope);
            self.rooms.insert(
                scope.0.clone(),
                rooms.map_or((left, taken + granted), |rooms| (rooms[at] - granted, 0)),
            );
            if *granted > 0 && scope.0 != Scope::CreatedToday {
                *self.counts.entry(scope.0.clone()).or_default() += granted;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_ledger_a_shard_admits_the_tolerance_and_later_its_share() {
        let claims = Claims { scopes: vec![(Scope::All, 100_000)], units: Vec::new() };
        let mut usage = TenantUsage::default();
        usage.book(&claims, &[1000], Some(&[9000]));
        assert_eq!(usage.local_rooms(&claims, 8, Duration::ZERO), [50]);
        usage.book(&claims, &[50], None);
        assert_eq!(usage.local_rooms(&claims, 8, FAILOVER / 2), [0]);
        assert_eq!(usage.local_rooms(&claims, 8, FAILOVER), [950]);
        assert_eq!(usage.count(&Scope::All), 1050);
    }
}
