//! The usage of all tenants in the whole cluster, which the meta group's leader keeps for one term.
//!
//! Leaders of shards send absolute counts, so a lost or repeated message is corrected by the next one.

use std::time::Duration;

use hashbrown::HashMap;
use model::limits::LimitUsage;
use model::{Failure, TenantLimits};
use serde::{Deserialize, Serialize};

use super::claims::{Claims, Scope};
use super::rate::TokenBucket;
use super::reserves::Reserve;
use crate::RETRY;

/// How long a new ledger waits for the counts of all shards. One without a quorum sends none.
const GATHER: Duration = Duration::from_secs(20);

/// Active series by tenant and scope.
pub(super) type ShardCounts = Vec<(String, Vec<(Scope, u64)>)>;

/// A shard, and the term of its leader.
pub(super) type ShardTerm = (u32, u64);

/// A request of a shard's leader for room.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Reservation {
    pub(super) from: ShardTerm,
    pub(super) tenant: String,
    pub(super) claims: Claims,
    /// The shard's series in each scope of the claims.
    pub(super) counts: Vec<u64>,
}

/// The series that a tenant created in a day. Shards cannot recount these, so the number is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DailyCount {
    pub(super) day: i64,
    pub(super) series: u64,
}

#[derive(Debug, Default)]
pub(super) struct TenantAccount {
    shards: HashMap<u32, HashMap<Scope, u64>>,
    pub(super) created: DailyCount,
    pub(super) samples: TokenBucket,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// Of the meta group.
    pub(super) term: u64,
    began: Duration,
    shard_terms: HashMap<u32, u64>,
    pub(super) tenants: HashMap<String, TenantAccount>,
}

impl Ledger {
    pub(super) fn new(term: u64, now: Duration) -> Self {
        Self { term, began: now, ..Self::default() }
    }

    fn check_term(&mut self, (shard, term): ShardTerm) -> Result<(), Failure> {
        let known = self.shard_terms.entry(shard).or_default();
        *known = term.max(*known);
        if term < *known {
            Err(Failure::unavailable(format!("shard {shard} has a new leader"), RETRY))
        } else {
            Ok(())
        }
    }

    /// Replaces all counts of a shard.
    pub(super) fn report(&mut self, from: ShardTerm, counts: ShardCounts) -> Result<(), Failure> {
        self.check_term(from)?;
        self.tenants.values_mut().for_each(|account| drop(account.shards.remove(&from.0)));
        for (tenant, counts) in counts {
            self.tenants.entry(tenant).or_default().shards.insert(from.0, counts.into_iter().collect());
        }
        Ok(())
    }

    /// Books the claims that fit. Returns the room that each of their scopes had before.
    pub(super) fn reserve(
        &mut self,
        request: &Reservation,
        shards: usize,
        now: Duration,
    ) -> Result<Vec<u64>, Failure> {
        let Reservation { from, tenant, claims, counts } = request;
        let is_gathering = self.shard_terms.len() < shards && now.saturating_sub(self.began) < GATHER;
        if is_gathering || !self.shard_terms.contains_key(&from.0) {
            return Err(Failure::unavailable("not all shards have reported their series yet", RETRY));
        }
        self.check_term(*from)?;
        let account = self.tenants.entry_ref(tenant.as_str()).or_default();
        let mut own = account.shards.remove(&from.0).unwrap_or_default();
        let room = |((scope, limit), count): (&(Scope, u64), &u64)| {
            limit.saturating_sub(match scope {
                Scope::CreatedToday => account.created.series,
                _ => count + account.shards.values().filter_map(|other| other.get(scope)).sum::<u64>(),
            })
        };
        let rooms: Vec<u64> = claims.scopes.iter().zip(counts).map(room).collect();
        for (((scope, _), count), granted) in
            claims.scopes.iter().zip(counts).zip(claims.allot(&rooms).granted)
        {
            if *scope == Scope::CreatedToday {
                account.created.series += granted;
            } else if granted > 0 {
                own.insert(scope.clone(), count + granted);
            }
        }
        account.shards.insert(from.0, own);
        Ok(rooms)
    }
}

impl TenantAccount {
    /// The usage of each limit that is set. Of the metrics, and of the bounds of each reserve, only the fullest.
    pub(super) fn usage(&self, limits: &TenantLimits, now: Duration) -> Vec<LimitUsage> {
        let mut totals: HashMap<&Scope, u64> = HashMap::from([(&Scope::CreatedToday, self.created.series)]);
        self.shards.values().flatten().for_each(|(scope, count)| *totals.entry(scope).or_default() += count);
        let fullest = |limit_of: &dyn Fn(&Scope) -> Option<u64>| {
            let scopes = totals.iter().filter_map(|(scope, count)| Some((*scope, *count, limit_of(scope)?)));
            let fullest = scopes.max_by_key(|(scope, count, limit)| {
                ((u128::from(*count) << 64).checked_div(u128::from(*limit)), scope.metric(), scope.is_daily())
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
            limits.limits_per_label_set.iter().map(|(set, limit)| (Scope::of_label_set(set), *limit)),
        );
        for reserve in Reserve::ALL {
            scopes.extend(fullest(&|scope| match scope {
                Scope::Reserve(scope) if scope.reserve == reserve => Some(scope.limit(limits)),
                _ => None,
            }));
        }

        let usage = scopes.iter().map(|(scope, limit)| {
            (scope.key(), scope.name(), totals.get(scope).copied().unwrap_or(0), *limit)
        });
        let rate = (
            "max_samples_per_second",
            String::new(),
            self.samples.rate(now) as u64,
            limits.max_samples_per_second,
        );
        usage
            .chain([rate])
            .filter(|(.., limit)| *limit > 0)
            .map(|(key, scope, used, limit)| LimitUsage { key: key.to_owned(), scope, used, limit })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The room that a shard with `count` series finds for `wanted` more, under a limit of 100 in two shards.
    fn reserve(
        ledger: &mut Ledger,
        from: ShardTerm,
        count: u64,
        wanted: usize,
        now: Duration,
    ) -> Option<u64> {
        let claims = Claims { scopes: vec![(Scope::All, 100)], units: vec![vec![0]; wanted] };
        let request = Reservation { from, tenant: "a".into(), claims, counts: vec![count] };
        ledger.reserve(&request, 2, now).ok().map(|rooms| rooms[0])
    }

    fn counts(series: u64) -> ShardCounts {
        vec![("a".into(), vec![(Scope::All, series)])]
    }

    #[test]
    fn one_shard_may_take_all_room_and_a_new_leader_returns_what_was_not_stored() {
        let (mut ledger, now) = (Ledger::default(), Duration::ZERO);
        ledger.report((1, 1), Vec::new()).unwrap();
        ledger.report((2, 1), counts(10)).unwrap();
        assert_eq!(reserve(&mut ledger, (1, 1), 0, 500, now), Some(90));
        assert_eq!(reserve(&mut ledger, (2, 1), 10, 1, now), Some(0));
        ledger.report((1, 2), counts(60)).unwrap();
        assert!(ledger.report((1, 1), counts(0)).is_err());
        assert_eq!(reserve(&mut ledger, (1, 1), 0, 1, now), None);
        assert_eq!(reserve(&mut ledger, (2, 1), 10, 1, now), Some(30));
    }

    #[test]
    fn a_new_ledger_waits_for_all_shards_but_not_for_ever() {
        let mut ledger = Ledger::default();
        ledger.report((1, 1), counts(5)).unwrap();
        assert_eq!(reserve(&mut ledger, (1, 1), 5, 1, GATHER / 2), None);
        assert_eq!(reserve(&mut ledger, (1, 1), 5, 1, GATHER), Some(95));
    }
}
