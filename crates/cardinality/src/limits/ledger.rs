//! The usage ledger: the cluster-wide limit usage of the tenants that this node tracks, for one epoch.
//!
//! Shard leaders send absolute counts, so a lost or repeated message is corrected by the next one.

use std::time::Duration;

use hashbrown::HashMap;
use model::limits::LimitUsage;
use model::{Failure, TenantLimits};
use serde::{Deserialize, Serialize};

use super::backlog;
use super::claims::{Claims, Scope};
use super::daily::DailyCount;
use super::ledger_nodes::Epoch;
use super::rate::TokenBucket;
use super::reserves::Reserve;
use crate::RETRY_AFTER;

/// How long a new usage ledger waits for all shards to report their series counts. The wait is
/// limited because a shard without a quorum never reports.
const GATHER_TIMEOUT: Duration = Duration::from_secs(20);

/// A shard's number of active series, by tenant and by the limit that they count against.
pub(super) type ShardCounts = Vec<(String, Vec<(Scope, u64)>)>;

/// A shard id and the term of the shard's leader.
pub(super) type ShardTerm = (u32, u64);

/// A shard leader's request to reserve capacity for series.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Reservation {
    pub(super) from: ShardTerm,
    pub(super) tenant: String,
    pub(super) claims: Claims,
    /// The shard's current number of series that count against each of the series limits in
    /// `claims`.
    pub(super) counts: Vec<u64>,
}

#[derive(Debug, Default)]
pub(super) struct TenantAccount {
    shards: HashMap<u32, HashMap<Scope, u64>>,
    /// When series were last admitted in each scope, if recently.
    granted_at: HashMap<Scope, Duration>,
    pub(super) created: DailyCount,
    pub(super) samples: TokenBucket,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) epoch: Option<Epoch>,
    started_at: Duration,
    shard_terms: HashMap<u32, u64>,
    /// When each shard last reported its counts.
    reported_at: HashMap<u32, Duration>,
    pub(super) tenants: HashMap<String, TenantAccount>,
}

impl Ledger {
    pub(super) fn new(epoch: Epoch, now: Duration) -> Self {
        Self {
            epoch: Some(epoch),
            started_at: now,
            ..Self::default()
        }
    }

    /// Forgets the shards that have been split. Their children then get as long to report as the
    /// shards of a new ledger.
    pub(super) fn remove_split_shards(&mut self, is_split: impl Fn(u32) -> bool, now: Duration) {
        for (shard, _) in self.shard_terms.extract_if(|shard, _| is_split(*shard)) {
            self.started_at = now;
            self.reported_at.remove(&shard);
            for account in self.tenants.values_mut() {
                account.shards.remove(&shard);
            }
        }
    }

    fn reject_stale_shard_leader_term(&mut self, (shard, term): ShardTerm) -> Result<(), Failure> {
        let latest_term = self.shard_terms.entry(shard).or_default();
        *latest_term = term.max(*latest_term);
        if term < *latest_term {
            Err(Failure::unavailable(
                format!("shard {shard} has a new leader"),
                RETRY_AFTER,
            ))
        } else {
            Ok(())
        }
    }

    /// Replaces the series counts of a shard for all tenants. Fails if the sender is no longer the
    /// shard's leader.
    pub(super) fn replace_shard_series_counts(
        &mut self,
        from: ShardTerm,
        counts: ShardCounts,
        now: Duration,
    ) -> Result<(), Failure> {
        self.reject_stale_shard_leader_term(from)?;
        self.reported_at.insert(from.0, now);
        for account in self.tenants.values_mut() {
            account.shards.remove(&from.0);
            account
                .granted_at
                .retain(|_, at| now < *at + backlog::MEMORY);
        }
        for (tenant, counts) in counts {
            self.tenants
                .entry(tenant)
                .or_default()
                .shards
                .insert(from.0, counts.into_iter().collect());
        }
        Ok(())
    }

    /// Returns the age of the oldest report among the shards that have series of `tenant`.
    pub(super) fn age_of_oldest_count(&self, tenant: &str, now: Duration) -> Duration {
        let account = self.tenants.get(tenant);
        let shards = account.iter().flat_map(|account| account.shards.keys());
        let oldest = shards.filter_map(|shard| self.reported_at.get(shard)).min();
        oldest.map_or(Duration::ZERO, |at| now.saturating_sub(*at))
    }

    /// Returns how long this ledger has admitted no series of `tenant` in any of `scopes`.
    pub(super) fn age_of_last_grant(
        &self,
        tenant: &str,
        scopes: &[Scope],
        now: Duration,
    ) -> Duration {
        let account = self.tenants.get(tenant);
        let grants = scopes
            .iter()
            .filter_map(|scope| account?.granted_at.get(scope));
        now.saturating_sub(*grants.max().unwrap_or(&self.started_at))
    }

    /// Reserves capacity for the requested series that fit within the tenant's series limits.
    /// Returns the remaining capacity that each requested limit had before the reservation.
    pub(super) fn reserve_series_capacity(
        &mut self,
        reservation: &Reservation,
        shard_count: usize,
        now: Duration,
    ) -> Result<Vec<u64>, Failure> {
        let Reservation {
            from,
            tenant,
            claims,
            counts,
        } = reservation;
        let is_waiting_for_shards = self.shard_terms.len() < shard_count
            && now.saturating_sub(self.started_at) < GATHER_TIMEOUT;
        if is_waiting_for_shards || !self.shard_terms.contains_key(&from.0) {
            return Err(Failure::unavailable(
                "not all shards have reported their series yet",
                RETRY_AFTER,
            ));
        }
        self.reject_stale_shard_leader_term(*from)?;

        let account = self.tenants.entry_ref(tenant.as_str()).or_default();
        let mut shard_counts = account.shards.remove(&from.0).unwrap_or_default();
        let scope_headroom = |((scope, limit), count): (&(Scope, u64), &u64)| {
            limit.saturating_sub(match scope {
                Scope::CreatedToday => account.created.series,
                _ => {
                    count
                        + account
                            .shards
                            .values()
                            .filter_map(|other| other.get(scope))
                            .sum::<u64>()
                }
            })
        };
        let headroom: Vec<u64> = claims
            .scopes
            .iter()
            .zip(counts)
            .map(scope_headroom)
            .collect();

        for (((scope, _), count), granted) in claims.scopes.iter().zip(counts).zip(
            claims
                .admit_series_within_remaining_capacity(&headroom)
                .granted,
        ) {
            if *scope == Scope::CreatedToday {
                account.created.series += granted;
            } else if granted > 0 {
                shard_counts.insert(scope.clone(), count + granted);
                account.granted_at.insert(scope.clone(), now);
            }
        }

        account.shards.insert(from.0, shard_counts);
        Ok(headroom)
    }
}

impl TenantAccount {
    /// Returns the usage of each configured limit. For the per-metric limit and for each category
    /// of reserved series, only the count that is closest to its limit is reported.
    pub(super) fn usage_per_limit(&self, limits: &TenantLimits, now: Duration) -> Vec<LimitUsage> {
        let mut totals: HashMap<&Scope, u64> =
            HashMap::from([(&Scope::CreatedToday, self.created.series)]);
        self.shards
            .values()
            .flatten()
            .for_each(|(scope, count)| *totals.entry(scope).or_default() += count);

        let fullest = |limit_of: &dyn Fn(&Scope) -> Option<u64>| {
            let scopes = totals
                .iter()
                .filter_map(|(scope, count)| Some((*scope, *count, limit_of(scope)?)));
            let fullest = scopes.max_by_key(|(scope, count, limit)| {
                (
                    (u128::from(*count) << 64).checked_div(u128::from(*limit)),
                    scope.metric_name(),
                    scope.is_daily_series_limit(),
                )
            });
            fullest.map(|(scope, _, limit)| (scope.clone(), limit))
        };

        let mut scopes = vec![
            (Scope::All, limits.max_series),
            (Scope::CreatedToday, limits.max_new_series_per_day),
            (Scope::Metadata, limits.metadata_limit()),
        ];
        scopes.extend(fullest(&|scope| {
            matches!(scope, Scope::Metric(_)).then_some(limits.max_series_per_metric)
        }));
        scopes.extend(
            limits
                .limits_per_label_set
                .iter()
                .map(|(set, limit)| (Scope::from_label_set(set), *limit)),
        );
        for reserve in Reserve::ALL {
            scopes.extend(fullest(&|scope| match scope {
                Scope::Reserve(scope) if scope.reserve == reserve => {
                    Some(scope.series_limit(limits))
                }
                _ => None,
            }));
        }

        let usage = scopes.iter().map(|(scope, limit)| {
            (
                scope.config_key(),
                scope.display_name(),
                totals.get(scope).copied().unwrap_or(0),
                *limit,
            )
        });
        let rate = (
            "max_samples_per_second",
            String::new(),
            self.samples.smoothed_rate(now) as u64,
            limits.max_samples_per_second,
        );

        usage
            .chain([rate])
            .filter(|(.., limit)| *limit > 0)
            .map(|(key, scope, used, limit)| LimitUsage {
                key: key.to_owned(),
                scope,
                used,
                limit,
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reserves capacity for `wanted` new series for a shard that already has `count` series, in a
    /// cluster with two shards and a series limit of 100. Returns the remaining capacity before the
    /// reservation, or `None` if the request fails.
    fn reserve_series_against_test_limit(
        ledger: &mut Ledger,
        from: ShardTerm,
        count: u64,
        wanted: usize,
        now: Duration,
    ) -> Option<u64> {
        let claims = Claims {
            scopes: vec![(Scope::All, 100)],
            units: vec![vec![0]; wanted],
        };
        let request = Reservation {
            from,
            tenant: "a".into(),
            claims,
            counts: vec![count],
        };
        ledger
            .reserve_series_capacity(&request, 2, now)
            .ok()
            .map(|headroom| headroom[0])
    }

    fn build_shard_series_counts(series: u64) -> ShardCounts {
        vec![("a".into(), vec![(Scope::All, series)])]
    }

    #[test]
    fn one_shard_may_reserve_the_whole_series_limit_and_a_new_leader_releases_unused_reservations()
    {
        let mut ledger = Ledger::default();
        let now = Duration::ZERO;
        ledger
            .replace_shard_series_counts((1, 1), Vec::new(), Duration::ZERO)
            .unwrap();
        ledger
            .replace_shard_series_counts((2, 1), build_shard_series_counts(10), Duration::ZERO)
            .unwrap();

        assert_eq!(
            reserve_series_against_test_limit(&mut ledger, (1, 1), 0, 500, now),
            Some(90)
        );
        assert_eq!(
            reserve_series_against_test_limit(&mut ledger, (2, 1), 10, 1, now),
            Some(0)
        );

        ledger
            .replace_shard_series_counts((1, 2), build_shard_series_counts(60), Duration::ZERO)
            .unwrap();
        assert!(
            ledger
                .replace_shard_series_counts((1, 1), build_shard_series_counts(0), Duration::ZERO)
                .is_err()
        );
        assert_eq!(
            reserve_series_against_test_limit(&mut ledger, (1, 1), 0, 1, now),
            None
        );
        assert_eq!(
            reserve_series_against_test_limit(&mut ledger, (2, 1), 10, 1, now),
            Some(30)
        );
    }

    #[test]
    fn new_series_limit_ledger_waits_for_all_shard_counts_until_timeout() {
        let mut ledger = Ledger::default();
        ledger
            .replace_shard_series_counts((1, 1), build_shard_series_counts(5), Duration::ZERO)
            .unwrap();
        assert_eq!(
            reserve_series_against_test_limit(&mut ledger, (1, 1), 5, 1, GATHER_TIMEOUT / 2),
            None
        );
        assert_eq!(
            reserve_series_against_test_limit(&mut ledger, (1, 1), 5, 1, GATHER_TIMEOUT),
            Some(95)
        );
    }
}
