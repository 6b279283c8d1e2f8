//! A shard leader's count of one tenant's series, updated on each admission between the periodic
//! full recounts.

use std::collections::BTreeSet;
use std::time::Duration;

use hashbrown::HashMap;
use model::limits::ACTIVE_MS;
use model::seam::WriteOrigin;
use model::{Failure, Labels, METRIC_NAME, TenantId, TenantLimits};
use parking_lot::Mutex;
use roaring::RoaringTreemap;
use storage::Shard;
use storage::head::DAY_MS;

use super::backlog::BacklogWait;
use super::candidates::{KnownSeries, ReactivatedSeries};
use super::claims::{Claims, Scope, limit_scopes_for_series};
use super::failed_scrapes::FailedScrapes;
use super::origins::SeriesOrigins;
use super::reserves::{ALERT_NAME, Reserve};

/// How long an admitted series may take to be stored. After this time it never will be, because its
/// samples were invalid or its write failed.
const IN_FLIGHT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an outage of the usage ledger is treated as a failover to another node.
pub(super) const FAILOVER_PERIOD: Duration = Duration::from_secs(30);
/// During a failover of the usage ledger, all shards together admit at most
/// `limit / TOLERANCE_DIVISOR` new series under each limit.
pub(super) const TOLERANCE_DIVISOR: u64 = 250;

/// A series that was admitted, but that no periodic recount has found active yet.
#[derive(Debug)]
pub(super) struct AdmittedSeries {
    pub(super) since: Duration,
    pub(super) origin: WriteOrigin,
    pub(super) reactivated: Option<ReactivatedSeries>,
}

/// The state of one recount of a shard's active series, across all its tenants.
pub(super) struct Recount<'a> {
    pub(super) shard: &'a Shard,
    pub(super) now_ms: i64,
    pub(super) now: Duration,
    /// Series with this ref or a higher one were created after the recount began.
    pub(super) next_ref: u64,
    pub(super) origins: SeriesOrigins,
    /// The timestamps of recent scrapes that yielded only report series such as `up`. See
    /// [`KnownSeries::empty_scrapes`].
    pub(super) empty_scrapes: BTreeSet<i64>,
    pub(super) failed_scrapes: &'a Mutex<FailedScrapes>,
    /// The active series named `up` that the recount has found.
    pub(super) up_series: RoaringTreemap,
    /// The recorded write origins (rule, scrape or external) of the series that the recount of
    /// active series has not yet found in memory.
    pub(super) missing: SeriesOrigins,
    /// The series that the recount of active series found inactive and therefore did not count.
    pub(super) inactive: RoaringTreemap,
}

#[derive(Debug, Default)]
pub(super) struct TenantUsage {
    /// The number of active and newly admitted series that count against each series limit. For the
    /// daily limits on series in a reserved quota, it is the number of series that this shard
    /// leader created on `day`.
    pub(super) counts: HashMap<Scope, u64>,
    day: Option<i64>,
    pub(super) admitted: HashMap<Labels, AdmittedSeries>,
    pub(super) backlog: BacklogWait,
    /// Set while the tenant's ledger is unavailable: when that began, and the last failure.
    pub(super) outage: Option<(Duration, Failure)>,
    /// For each series limit, the remaining capacity that the cluster-wide usage ledger last
    /// reported, and the number of series admitted locally since then.
    headroom: HashMap<Scope, (u64, u64)>,
}

impl TenantUsage {
    pub(super) fn record_ledger_failure(&mut self, error: Failure, now: Duration) {
        self.outage = Some((self.outage.as_ref().map_or(now, |(since, _)| *since), error));
    }

    /// Records the write origin (rule, scrape or external) of each admitted series that has been
    /// stored.
    pub(super) fn record_write_origins_of_admitted_series(
        &self,
        shard: &Shard,
        tenant: &TenantId,
        known: &Mutex<KnownSeries>,
    ) {
        let refs = shard.lookup_series_refs(tenant, &self.admitted.keys().collect::<Vec<_>>());
        let mut known = known.lock();
        for (admitted, reference) in self.admitted.values().zip(refs) {
            if let Some(reference) = reference {
                known.origins.set_series_origin(reference, admitted.origin);
            }
        }
    }

    /// Recounts the tenant's active and admitted series per scope. Blocks the calling thread.
    pub(super) fn recount_series(
        &mut self,
        recount: &mut Recount<'_>,
        tenant: &TenantId,
        limits: &TenantLimits,
    ) {
        let label_set_names = limits
            .limits_per_label_set
            .iter()
            .flat_map(|(set, _)| set.iter().map(|(name, _)| name));
        let names: Vec<String> = label_set_names
            .chain([METRIC_NAME, ALERT_NAME])
            .map(str::to_owned)
            .collect();
        let mut group_counts: HashMap<(Labels, WriteOrigin), u64> = HashMap::new();

        let Recount {
            shard,
            now_ms,
            next_ref,
            origins,
            empty_scrapes,
            failed_scrapes,
            up_series,
            missing,
            inactive,
            ..
        } = &mut *recount;
        let was_failed_scrape = |time: i64| {
            empty_scrapes.contains(&time) || failed_scrapes.lock().contains(tenant, time)
        };
        shard.visit_series_with_labels_if_active(
            tenant,
            (*now_ms - ACTIVE_MS, *next_ref),
            &names,
            &was_failed_scrape,
            &mut |reference, labels| {
                let origin = origins.write_origin_of_series(reference);
                if origin != WriteOrigin::External {
                    missing.set_series_origin(reference, WriteOrigin::External);
                }
                if labels.as_ref().map(Labels::metric_name) == Some("up") {
                    up_series.insert(reference);
                }
                match labels {
                    Some(labels) => *group_counts.entry((labels, origin)).or_default() += 1,
                    None => drop(inactive.insert(reference)),
                }
            },
        );

        self.retain_in_flight_series(recount, tenant);
        for (labels, admitted) in &self.admitted {
            *group_counts
                .entry((labels.clone(), admitted.origin))
                .or_default() += 1;
        }

        let today = recount.now_ms.div_euclid(DAY_MS);
        let is_same_day = self.day.replace(today).is_none_or(|day| day == today);
        self.counts
            .retain(|scope, _| is_same_day && scope.is_daily_series_limit());
        for ((labels, origin), count) in &group_counts {
            let scopes = limit_scopes_for_series(
                limits,
                labels,
                Reserve::category_for_series(*origin, labels.metric_name()),
            );
            for (scope, _) in scopes
                .into_iter()
                .filter(|(scope, _)| !scope.is_daily_series_limit())
            {
                *self.counts.entry(scope).or_default() += count;
            }
        }
        self.counts
            .insert(Scope::Metadata, recount.shard.metadata_count(tenant));
        self.headroom
            .retain(|scope, _| scope.metric_name().is_none() || self.counts.contains_key(scope));
    }

    /// Of the series that were admitted under the limits, keeps only those that the periodic
    /// recount of active series missed because their write was still in flight.
    fn retain_in_flight_series(&mut self, recount: &Recount<'_>, tenant: &TenantId) {
        let Recount {
            shard,
            now_ms,
            now,
            next_ref,
            inactive,
            ..
        } = recount;
        let admitted: Vec<_> = std::mem::take(&mut self.admitted).into_iter().collect();
        let refs = shard.lookup_series_refs(
            tenant,
            &admitted
                .iter()
                .map(|(labels, _)| labels)
                .collect::<Vec<_>>(),
        );
        let has_ended_again = |previous: ReactivatedSeries| {
            let state = shard
                .labels_and_last_timestamp_of_inactive_series(
                    tenant,
                    &[previous.series_ref],
                    now_ms - ACTIVE_MS,
                )
                .pop()
                .flatten();
            state.is_some_and(|(_, last_ms)| last_ms > previous.last_ms)
        };

        for ((labels, admitted), reference) in admitted.into_iter().zip(refs) {
            let is_recent = now.saturating_sub(admitted.since) < IN_FLIGHT_TIMEOUT;
            let is_uncounted = match (reference, admitted.reactivated) {
                (None, _) => is_recent,
                (Some(reference), None) => reference >= *next_ref,
                (Some(reference), Some(previous)) => {
                    is_recent && inactive.contains(reference) && !has_ended_again(previous)
                }
            };
            if is_uncounted {
                self.admitted.insert(labels, admitted);
            }
        }
    }

    pub(super) fn series_count_in_scope(&self, scope: &Scope) -> u64 {
        self.counts.get(scope).copied().unwrap_or(0)
    }

    fn last_known_series_headroom(&self, (scope, limit): &(Scope, u64)) -> (u64, u64) {
        self.headroom
            .get(scope)
            .copied()
            .unwrap_or((limit.saturating_sub(self.series_count_in_scope(scope)), 0))
    }

    /// Returns how many more series may be admitted under each limit in `claims` while the ledger
    /// of cluster-wide series usage is unavailable: this shard's equal share of the last known
    /// remaining capacity. During a failover of the ledger, that capacity is capped to
    /// `limit / TOLERANCE_DIVISOR`. Series in a reserved quota are exempt from the cap, since
    /// alerts must not wait for the failover.
    pub(super) fn series_headroom_during_ledger_outage(
        &self,
        claims: &Claims,
        shard_count: u64,
        outage: Duration,
    ) -> Vec<u64> {
        let scope_headroom = |scope: &(Scope, u64)| {
            let (remaining, admitted_locally) = self.last_known_series_headroom(scope);
            let is_capped = outage < FAILOVER_PERIOD && !matches!(scope.0, Scope::Reserve(_));
            let remaining = if is_capped {
                remaining.min(scope.1 / TOLERANCE_DIVISOR)
            } else {
                remaining
            };
            (remaining / shard_count).saturating_sub(admitted_locally)
        };
        claims.scopes.iter().map(scope_headroom).collect()
    }

    /// Adds the number of series `granted` under each series limit in `claims` to the tenant's
    /// series counts. `ledger_headroom` is the remaining capacity that the cluster-wide usage
    /// ledger reported, or `None` if the series were admitted without the ledger.
    pub(super) fn record_admitted_series_counts(
        &mut self,
        claims: &Claims,
        granted: &[u64],
        ledger_headroom: Option<&[u64]>,
    ) {
        for (index, (scope, granted)) in claims.scopes.iter().zip(granted).enumerate() {
            let (remaining, admitted_locally) = self.last_known_series_headroom(scope);
            self.headroom.insert(
                scope.0.clone(),
                ledger_headroom
                    .map_or((remaining, admitted_locally + granted), |ledger_headroom| {
                        (ledger_headroom[index] - granted, 0)
                    }),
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
    fn during_ledger_outage_shard_admits_few_series_at_first_then_its_equal_share() {
        let claims = Claims {
            scopes: vec![(Scope::All, 100_000)],
            units: Vec::new(),
        };
        let mut usage = TenantUsage::default();

        usage.record_admitted_series_counts(&claims, &[1000], Some(&[9000]));
        assert_eq!(
            usage.series_headroom_during_ledger_outage(&claims, 8, Duration::ZERO),
            [50]
        );
        usage.record_admitted_series_counts(&claims, &[50], None);
        assert_eq!(
            usage.series_headroom_during_ledger_outage(&claims, 8, FAILOVER_PERIOD / 2),
            [0]
        );
        assert_eq!(
            usage.series_headroom_during_ledger_outage(&claims, 8, FAILOVER_PERIOD),
            [950]
        );
        assert_eq!(usage.series_count_in_scope(&Scope::All), 1050);
    }
}
