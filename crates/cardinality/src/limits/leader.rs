//! The account of a shard's leader: reports its active series to the ledger, and reserves room there for further ones.

use std::sync::Arc;
use std::time::Duration;

use hashbrown::{HashMap, HashSet};
use model::limits::ACTIVE_MS;
use model::{Failure, LimitTable, NodeId, ShardId, TenantId};
use parking_lot::Mutex;
use roaring::RoaringTreemap;
use storage::Shard;
use tokio::sync::OwnedMutexGuard;

use super::candidates::{Candidate, KnownSeries};
use super::claims::{Claims, Scope};
use super::ledger::Reservation;
use super::origins::SeriesOrigins;
use super::reserves::{Reserve, ReserveScope};
use super::usage::{Admitted, FAILOVER, Recount, TenantUsage};
use super::{Limiter, Request, TIMEOUT};
use crate::{RETRY, blocking, running};

/// The shortest time between two records of a shard's origins.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// The shortest and longest time between two recounts. Within these they take 1 % of a core.
const RECOUNT: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(60));

/// The state of a shard's leader.
#[derive(Clone, Debug, Default)]
pub(super) struct LedShard {
    pub(super) account: Arc<tokio::sync::Mutex<ShardAccount>>,
    pub(super) known: Arc<Mutex<KnownSeries>>,
}

/// The counts of a shard. Its lock is held during requests to the ledger, which therefore arrive in order.
#[derive(Debug, Default)]
pub(super) struct ShardAccount {
    term: u64,
    /// Those by which the series were counted.
    limits: Arc<LimitTable>,
    tenants: HashMap<TenantId, TenantUsage>,
    next_recount: Duration,
    /// The ledger that has the counts.
    reported_to: Option<(NodeId, u64)>,
    /// Since when the ledger is unavailable, and the last failure.
    outage: Option<(Duration, Failure)>,
    /// The origins in the coordination store.
    saved_origins: SeriesOrigins,
    next_save: Duration,
}

impl ShardAccount {
    fn note_failure(&mut self, error: Failure, now: Duration) {
        self.outage = Some((self.outage.as_ref().map_or(now, |(since, _)| *since), error));
    }

    /// Counts the series of all tenants with limits. Blocks.
    fn recount(&mut self, shard: &Shard, known: &Mutex<KnownSeries>, now_ms: i64, now: Duration) {
        let Self { tenants, limits, term, .. } = self;
        for tenant in shard.tenants() {
            tenants.entry(tenant).or_default();
        }
        tenants.retain(|tenant, _| limits.of(tenant.as_str()).limits_series());

        // In this order, the origin of every series below `next_ref` is known.
        let next_ref = shard.next_ref();
        tenants.iter().for_each(|(tenant, usage)| usage.note_origins(shard, tenant, known));
        let (origins, empty_scrapes) = {
            let mut known = known.lock();
            known.empty_scrapes = known.empty_scrapes.split_off(&(now_ms - ACTIVE_MS));
            (known.origins.clone(), known.empty_scrapes.clone())
        };
        let (missing, inactive) = (origins.clone(), RoaringTreemap::new());
        let mut recount = Recount { shard, now_ms, now, next_ref, origins, empty_scrapes, missing, inactive };
        let mut full_reserves = HashSet::new();
        let rules =
            Scope::Reserve(ReserveScope { reserve: Reserve::Rules, metric: String::new(), is_daily: false });
        for (tenant, usage) in tenants {
            let limits = limits.of(tenant.as_str());
            usage.recount(&mut recount, tenant, limits);
            full_reserves.extend((usage.count(&rules) >= limits.reserve_size()).then(|| tenant.clone()));
        }

        // A series that was created meanwhile is still among the admitted ones, which restore its origin.
        let mut known = known.lock();
        known.origins.remove_all(&recount.missing);
        (known.term, known.inactive, known.full_reserves) = (*term, recount.inactive, full_reserves);
    }
}

impl Limiter {
    /// Counts again if that is due, or the term or the limits have changed.
    async fn recount(
        &self,
        mut account: OwnedMutexGuard<ShardAccount>,
        known: &Arc<Mutex<KnownSeries>>,
        shard: &Arc<Shard>,
        term: u64,
    ) -> Result<OwnedMutexGuard<ShardAccount>, Failure> {
        let (limits, now) = (self.limits.load_full(), self.clock.monotonic());
        let is_due = now >= account.next_recount && !account.tenants.is_empty();
        if account.term >= term && Arc::ptr_eq(&limits, &account.limits) && !is_due {
            return Ok(account);
        }
        if account.term < term {
            let saved_origins = self.load_origins(shard.id());
            known.lock().origins.merge(&saved_origins);
            *account = ShardAccount { term, saved_origins, ..ShardAccount::default() };
        }
        let (shard, known, clock) = (Arc::clone(shard), Arc::clone(known), Arc::clone(&self.clock));
        let shards = self.led_shards.lock().len() as u32;
        blocking(move || {
            (account.limits, account.reported_to) = (limits, None);
            account.recount(&shard, &known, clock.now_ms(), now);
            let took = clock.monotonic().saturating_sub(now);
            account.next_recount = now + (took * 100 * shards).clamp(RECOUNT.0, RECOUNT.1);
            account
        })
        .await
    }

    fn load_origins(&self, shard: ShardId) -> SeriesOrigins {
        let record =
            running(&self.replication).and_then(|node| node.duties().get(&SeriesOrigins::key(shard)));
        let origins = record.and_then(|record| record.as_deref().map(SeriesOrigins::decode).transpose());
        let failed = |error: &Failure| {
            tracing::warn!(%shard, %error, "failed to read the origins of series; rule output counts against the limits until it is written again");
        };
        origins.inspect_err(failed).ok().flatten().unwrap_or_default()
    }

    /// Saves the origins of a shard's series if they have changed and that is due.
    pub(super) async fn save_origins(&self, led: &LedShard, shard: ShardId) -> Result<(), Failure> {
        let origins = {
            let Ok(mut account) = led.account.try_lock() else { return Ok(()) };
            let (known, now) = (led.known.lock(), self.clock.monotonic());
            if now < account.next_save || known.origins == account.saved_origins {
                return Ok(());
            }
            account.next_save = now + SAVE_INTERVAL;
            known.origins.clone()
        };
        let write = (SeriesOrigins::key(shard), Some(origins.clone().encode()?));
        let store = running(&self.replication)?.duties();
        let late = |_| Failure::unavailable("the coordination store does not respond", RETRY);
        tokio::time::timeout(TIMEOUT, store.change(Vec::new(), vec![write])).await.map_err(late)??;
        led.account.lock().await.saved_origins = origins;
        Ok(())
    }

    /// Brings the counts of a shard up to date, here and in the ledger.
    pub(super) async fn report(
        &self,
        account: OwnedMutexGuard<ShardAccount>,
        known: &Arc<Mutex<KnownSeries>>,
        shard: &Arc<Shard>,
        term: u64,
    ) -> Result<(), Failure> {
        let mut account = self.recount(account, known, shard, term).await?;
        let ledger = running(&self.replication)?.meta_leader();
        if ledger.is_some() && account.reported_to == ledger && account.outage.is_none() {
            return Ok(());
        }
        let counts = account
            .tenants
            .iter()
            .map(|(tenant, usage)| (tenant.to_string(), usage.counts.clone().into_iter().collect()));
        match self.request(Request::Report((shard.id().0, account.term), counts.collect())).await {
            Ok(_) => (account.reported_to, account.outage) = (ledger, None),
            Err(error) => account.note_failure(error, self.clock.monotonic()),
        }
        Ok(())
    }

    /// Takes room for `series`. Returns the positions of those without, each with the scope that is full and its limit.
    pub(super) async fn reserve(
        &self,
        led: &LedShard,
        shard: &Arc<Shard>,
        term: u64,
        tenant: &TenantId,
        mut series: Vec<&Candidate>,
    ) -> Result<Vec<(usize, Scope, u64)>, Failure> {
        let account = Arc::clone(&led.account).lock_owned().await;
        let mut account = self.recount(account, &led.known, shard, term).await?;
        // While this waited for the lock, a series may have been stored, counted, and removed from the admitted ones.
        retain_uncounted(shard, tenant, &led.known, &mut series);
        let limits = Arc::clone(&account.limits);
        let usage = account.tenants.entry(tenant.clone()).or_default();
        series.retain(|candidate| !usage.admitted.contains_key(&candidate.labels));
        let (claims, units) = Claims::of(limits.of(tenant.as_str()), &series);
        if claims.scopes.is_empty() {
            return Ok(Vec::new());
        }
        let counts = claims.scopes.iter().map(|(scope, _)| usage.count(scope)).collect();
        let mut rooms = Vec::new();
        // After a failure only the next report tries again, or every waiting batch would time out in turn.
        if account.outage.is_none() {
            let request = Reservation {
                from: (shard.id().0, term),
                tenant: tenant.to_string(),
                claims: claims.clone(),
                counts,
            };
            match self.request(Request::Reserve(request)).await {
                Ok(found) => rooms = found,
                Err(error) => account.note_failure(error, self.clock.monotonic()),
            }
        }
        let (ShardAccount { tenants, outage, .. }, now) = (&mut *account, self.clock.monotonic());
        let usage = tenants.entry(tenant.clone()).or_default();
        if let Some((since, error)) = outage {
            self.note_fallback(error);
            rooms = usage.local_rooms(&claims, self.n_shards()? as u64, now.saturating_sub(*since));
        }
        let allotment = claims.allot(&rooms);
        if let Some((since, error)) = outage
            && now.saturating_sub(*since) < FAILOVER
            && allotment.full.iter().any(Option::is_some)
        {
            return Err(Failure::unavailable(format!("failed to check the series limits: {error}"), RETRY));
        }
        usage.book(&claims, &allotment.granted, outage.is_none().then_some(&rooms));
        let mut exceeded = Vec::new();
        for (Candidate { position, labels, origin, returning, .. }, unit) in series.into_iter().zip(units) {
            if let Some(full) = allotment.full[unit] {
                let (scope, limit) = claims.scopes[full].clone();
                exceeded.push((*position, scope, limit));
            } else {
                usage
                    .admitted
                    .insert(labels.clone(), Admitted { since: now, origin: *origin, returning: *returning });
            }
        }
        Ok(exceeded)
    }
}

fn retain_uncounted(
    shard: &Shard,
    tenant: &TenantId,
    known: &Mutex<KnownSeries>,
    series: &mut Vec<&Candidate>,
) {
    let labels: Vec<_> = series.iter().map(|candidate| &candidate.labels).collect();
    let mut refs = shard.refs_of(tenant, &labels).into_iter();
    let known = known.lock();
    series.retain(|_| refs.next().flatten().is_none_or(|reference| known.inactive.contains(reference)));
}
