//! The series of one tenant in a shard, as its leader counts them between two recounts.

use std::collections::BTreeSet;
use std::time::Duration;

use hashbrown::HashMap;
use model::limits::ACTIVE_MS;
use model::seam::WriteOrigin;
use model::{Labels, METRIC_NAME, TenantId, TenantLimits};
use parking_lot::Mutex;
use roaring::RoaringTreemap;
use storage::Shard;
use storage::head::DAY_MS;

use super::candidates::{KnownSeries, Returning};
use super::claims::{Claims, Scope, scopes_of};
use super::origins::SeriesOrigins;
use super::reserves::{ALERT_NAME, Reserve};

/// An admitted series that is not stored after so long never will be: its samples were invalid, or its write failed.
const IN_FLIGHT: Duration = Duration::from_secs(30);
/// A ledger that is unavailable for longer is not merely being replaced.
pub(super) const FAILOVER: Duration = Duration::from_secs(30);
/// During a failover, all shards together admit at most this fraction of a limit.
pub(super) const TOLERANCE: u64 = 250;

/// A series that has room, but that no recount has seen active yet.
#[derive(Debug)]
pub(super) struct Admitted {
    pub(super) since: Duration,
    pub(super) origin: WriteOrigin,
    pub(super) returning: Option<Returning>,
}

/// One recount of a shard, over all its tenants.
pub(super) struct Recount<'a> {
    pub(super) shard: &'a Shard,
    pub(super) now_ms: i64,
    pub(super) now: Duration,
    /// Series from this ref on are created meanwhile.
    pub(super) next_ref: u64,
    pub(super) origins: SeriesOrigins,
    /// See [`KnownSeries::empty_scrapes`].
    pub(super) empty_scrapes: BTreeSet<i64>,
    /// The origins of the series that have not been found in memory so far.
    pub(super) missing: SeriesOrigins,
    /// The series that were found and not counted.
    pub(super) inactive: RoaringTreemap,
}

#[derive(Debug, Default)]
pub(super) struct TenantUsage {
    /// Active and admitted series. The daily scopes of reserves count those that this leader has created on `day`.
    pub(super) counts: HashMap<Scope, u64>,
    day: Option<i64>,
    pub(super) admitted: HashMap<Labels, Admitted>,
    /// The room that the ledger last reported, and the series admitted without it since.
    rooms: HashMap<Scope, (u64, u64)>,
}

impl TenantUsage {
    /// Records the origins of the admitted series that are stored by now.
    pub(super) fn note_origins(&self, shard: &Shard, tenant: &TenantId, known: &Mutex<KnownSeries>) {
        let refs = shard.refs_of(tenant, &self.admitted.keys().collect::<Vec<_>>());
        let mut known = known.lock();
        for (admitted, reference) in self.admitted.values().zip(refs) {
            if let Some(reference) = reference {
                known.origins.set(reference, admitted.origin);
            }
        }
    }

    /// Blocks.
    pub(super) fn recount(&mut self, recount: &mut Recount<'_>, tenant: &TenantId, limits: &TenantLimits) {
        let in_sets =
            limits.limits_per_label_set.iter().flat_map(|(set, _)| set.iter().map(|(name, _)| name));
        let names: Vec<String> = in_sets.chain([METRIC_NAME, ALERT_NAME]).map(str::to_owned).collect();
        let mut kinds: HashMap<(Labels, WriteOrigin), u64> = HashMap::new();
        let Recount { shard, now_ms, next_ref, origins, empty_scrapes, missing, inactive, .. } =
            &mut *recount;
        let has_failed = |time: i64| empty_scrapes.contains(&time);
        shard.visit_activity(
            tenant,
            (*now_ms - ACTIVE_MS, *next_ref),
            &names,
            &has_failed,
            &mut |reference, labels| {
                let origin = origins.of(reference);
                if origin != WriteOrigin::External {
                    missing.set(reference, WriteOrigin::External);
                }
                match labels {
                    Some(labels) => *kinds.entry((labels, origin)).or_default() += 1,
                    None => drop(inactive.insert(reference)),
                }
            },
        );
        self.retain_uncounted(recount, tenant);
        for (labels, admitted) in &self.admitted {
            *kinds.entry((labels.clone(), admitted.origin)).or_default() += 1;
        }

        let today = recount.now_ms.div_euclid(DAY_MS);
        let is_same_day = self.day.replace(today).is_none_or(|day| day == today);
        self.counts.retain(|scope, _| is_same_day && scope.is_daily());
        for ((labels, origin), count) in &kinds {
            let scopes = scopes_of(limits, labels, Reserve::of(*origin, labels.metric_name()));
            for (scope, _) in scopes.into_iter().filter(|(scope, _)| !scope.is_daily()) {
                *self.counts.entry(scope).or_default() += count;
            }
        }
        self.counts.insert(Scope::Metadata, recount.shard.metadata_count(tenant));
        self.rooms.retain(|scope, _| scope.metric().is_none() || self.counts.contains_key(scope));
    }

    /// Keeps the admitted series that the recount has missed because their write was still in flight.
    fn retain_uncounted(&mut self, recount: &Recount<'_>, tenant: &TenantId) {
        let Recount { shard, now_ms, now, next_ref, inactive, .. } = recount;
        let admitted: Vec<_> = std::mem::take(&mut self.admitted).into_iter().collect();
        let refs = shard.refs_of(tenant, &admitted.iter().map(|(labels, _)| labels).collect::<Vec<_>>());
        let has_ended_again = |before: Returning| {
            let state =
                shard.inactive_series(tenant, &[before.reference], now_ms - ACTIVE_MS).pop().flatten();
            state.is_some_and(|(_, last_ms)| last_ms > before.last_ms)
        };
        for ((labels, admitted), reference) in admitted.into_iter().zip(refs) {
            let is_recent = now.saturating_sub(admitted.since) < IN_FLIGHT;
            let is_uncounted = match (reference, admitted.returning) {
                (None, _) => is_recent,
                (Some(reference), None) => reference >= *next_ref,
                (Some(reference), Some(before)) => {
                    is_recent && inactive.contains(reference) && !has_ended_again(before)
                }
            };
            if is_uncounted {
                self.admitted.insert(labels, admitted);
            }
        }
    }

    pub(super) fn count(&self, scope: &Scope) -> u64 {
        self.counts.get(scope).copied().unwrap_or(0)
    }

    fn known_room(&self, (scope, limit): &(Scope, u64)) -> (u64, u64) {
        self.rooms.get(scope).copied().unwrap_or((limit.saturating_sub(self.count(scope)), 0))
    }

    /// The rooms without a ledger: an equal share of what was left, and during a failover only the tolerance. Reserves
    /// get their share at once, since alerts must not wait for the failover.
    pub(super) fn local_rooms(&self, claims: &Claims, shards: u64, outage: Duration) -> Vec<u64> {
        let room = |scope: &(Scope, u64)| {
            let (left, taken) = self.known_room(scope);
            let is_tight = outage < FAILOVER && !matches!(scope.0, Scope::Reserve(_));
            let left = if is_tight { left.min(scope.1 / TOLERANCE) } else { left };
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
