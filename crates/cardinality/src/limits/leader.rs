//! The part of a shard's leader: reports its active series to the ledger, and reserves room there for new ones.

use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;
use model::seam::{BoxFuture, ShardBatch, ShardSeries};
use model::{Failure, LimitTable, NodeId, TenantId};
use replication::{RejectedSeries, SeriesAdmission};
use storage::Shard;
use tokio::sync::OwnedMutexGuard;

use super::claims::{Claims, NewSeries, Scope, is_exempt};
use super::growth::GrowthSketch;
use super::ledger::Reservation;
use super::usage::{FAILOVER, TenantUsage};
use super::{Limiter, Request};
use crate::{RETRY, blocking, running};

/// The shortest and longest time between two recounts. Within these they take 1 % of a core.
const RECOUNT: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(60));

/// The state of a shard's leader. Its lock is held during requests to the ledger, which therefore arrive in order.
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
}

impl ShardAccount {
    fn note_failure(&mut self, error: Failure, now: Duration) {
        self.outage = Some((self.outage.as_ref().map_or(now, |(since, _)| *since), error));
    }
}

impl Limiter {
    /// Counts again if that is due, or the term or the limits have changed.
    async fn recount(
        &self,
        mut account: OwnedMutexGuard<ShardAccount>,
        shard: &Arc<Shard>,
        term: u64,
    ) -> Result<OwnedMutexGuard<ShardAccount>, Failure> {
        let (limits, now) = (self.limits.load_full(), self.clock.monotonic());
        let is_due = now >= account.next_recount && !account.tenants.is_empty();
        if account.term >= term && Arc::ptr_eq(&limits, &account.limits) && !is_due {
            return Ok(account);
        }
        let (shard, clock, shards) =
            (Arc::clone(shard), Arc::clone(&self.clock), self.accounts.lock().len() as u32);
        blocking(move || {
            if account.term < term {
                *account = ShardAccount { term, ..ShardAccount::default() };
            }
            for tenant in shard.tenants() {
                account.tenants.entry(tenant).or_default();
            }
            account.tenants.retain(|tenant, _| limits.of(tenant.as_str()).limits_series());
            for (tenant, usage) in &mut account.tenants {
                usage.recount(&shard, tenant, limits.of(tenant.as_str()), clock.now_ms(), now);
            }
            let took = clock.monotonic().saturating_sub(now);
            account.next_recount = now + (took * 100 * shards).clamp(RECOUNT.0, RECOUNT.1);
            (account.limits, account.reported_to) = (limits, None);
            account
        })
        .await
    }

    /// Brings the counts of a shard up to date, here and in the ledger.
    pub(super) async fn report(
        &self,
        account: OwnedMutexGuard<ShardAccount>,
        shard: &Arc<Shard>,
        term: u64,
    ) -> Result<(), Failure> {
        let mut account = self.recount(account, shard, term).await?;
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

    /// For each of `series`, the limit that rejects it. Those that have been admitted before are removed from the list.
    async fn reserve(
        &self,
        shard: &Arc<Shard>,
        term: u64,
        tenant: &TenantId,
        series: &mut Vec<NewSeries<'_>>,
    ) -> Result<Vec<Option<(Scope, u64)>>, Failure> {
        let mut account = self.recount(self.account(shard.id()).lock_owned().await, shard, term).await?;
        // While this waited for the lock, a series may have been stored, and removed from the admitted ones.
        retain_unknown(shard, tenant, series);
        let limits = Arc::clone(&account.limits);
        let usage = account.tenants.entry(tenant.clone()).or_default();
        series.retain(|new| !usage.admitted.contains_key(new.labels));
        let (claims, units) = Claims::of(limits.of(tenant.as_str()), series);
        if claims.scopes.is_empty() {
            return Ok(vec![None; series.len()]);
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
        let admitted = series.iter().zip(&units).filter(|(_, unit)| allotment.full[**unit].is_none());
        usage.admitted.extend(admitted.map(|(new, _)| (new.labels.clone(), now)));
        Ok(units.iter().map(|unit| allotment.full[*unit].map(|scope| claims.scopes[scope].clone())).collect())
    }

    async fn admit_series(
        &self,
        shard: &Arc<Shard>,
        term: u64,
        batch: &ShardBatch,
    ) -> Result<Option<RejectedSeries>, Failure> {
        let pressure = self.pressure_on(shard.id());
        let is_limited =
            |tenant: &&TenantId| pressure.is_some() || self.limits.load().of(tenant.as_str()).limits_series();
        let Some(tenant) = batch.tenant.as_ref().filter(is_limited) else { return Ok(None) };
        let mut series = with_labels(batch);
        retain_unknown(shard, tenant, &mut series);
        if series.is_empty() {
            return Ok(None);
        }
        let (mut reason, mut metric) = (pressure.transpose()?, None);
        let mut is_rejected = vec![true; series.len()];
        if reason.is_some() {
            self.count_rejected(tenant.as_str(), "memory", series.len());
        } else {
            let verdicts = self.reserve(shard, term, tenant, &mut series).await?;
            is_rejected = verdicts.iter().map(Option::is_some).collect();
            let exceeded: Vec<(Scope, u64)> = verdicts.into_iter().flatten().collect();
            for run in exceeded.chunk_by(|a, b| a == b) {
                self.count_rejected(tenant.as_str(), run[0].0.names().0, run.len());
            }
            if let Some((scope, limit)) = exceeded.into_iter().next() {
                let (key, name) = scope.names();
                let separator = if name.is_empty() { "" } else { " for " };
                reason = Some(format!("tenant {tenant} has reached {key} of {limit}{separator}{name}"));
                if let Scope::Metric(name) = scope {
                    metric = Some(name);
                }
            }
        }
        let mut sketches = self.growth.lock();
        let sketch =
            sketches.entry(tenant.clone()).or_insert_with(|| GrowthSketch::new(self.clock.monotonic()));
        let judged =
            series.iter().zip(is_rejected).inspect(|(new, is_rejected)| sketch.add(new.labels, *is_rejected));
        let positions = judged.filter(|(_, is_rejected)| *is_rejected).map(|(new, _)| new.position).collect();
        Ok(reason.map(|reason| {
            let cause = sketch.describe(metric.as_deref()).map(|cause| format!(": {cause}"));
            RejectedSeries { positions, reason: reason + &cause.unwrap_or_default() }
        }))
    }
}

/// The series that the router does not know, if they have samples and are subject to limits.
fn with_labels(batch: &ShardBatch) -> Vec<NewSeries<'_>> {
    let (mut found, mut before) = (Vec::new(), (0, 0));
    for (position, (series, end)) in batch.series.iter().zip(&batch.ends).enumerate() {
        if std::mem::replace(&mut before, *end) != *end
            && let ShardSeries::New { labels, key } = series
            && !is_exempt(labels)
        {
            found.push(NewSeries { position, labels, key: *key });
        }
    }
    found
}

fn retain_unknown(shard: &Shard, tenant: &TenantId, series: &mut Vec<NewSeries<'_>>) {
    let mut refs =
        shard.refs_of(tenant, &series.iter().map(|new| new.labels).collect::<Vec<_>>()).into_iter();
    series.retain(|_| refs.next().flatten().is_none());
}

impl SeriesAdmission for Limiter {
    fn admit<'a>(
        &'a self,
        shard: &'a Arc<Shard>,
        term: u64,
        batch: &'a ShardBatch,
    ) -> BoxFuture<'a, Result<Option<RejectedSeries>, Failure>> {
        Box::pin(self.admit_series(shard, term, batch))
    }
}
