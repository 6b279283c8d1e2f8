//! Limit accounting at a shard's leader: reports the shard's active series to the cluster-wide
//! usage ledger, and reserves capacity there for new series.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use hashbrown::{HashMap, HashSet};
use model::limits::ACTIVE_MS;
use model::{Failure, LimitTable, NodeId, ShardId, TenantId};
use parking_lot::Mutex;
use roaring::RoaringTreemap;
use storage::Shard;
use tokio::sync::OwnedMutexGuard;

use super::backlog::{BacklogBatch, Counts};
use super::candidates::{Candidate, KnownSeries};
use super::claims::{Claims, Scope};
use super::failed_scrapes::FailedScrapes;
use super::ledger::{Reservation, ShardCounts};
use super::ledger_nodes::Epoch;
use super::origins::SeriesOrigins;
use super::reserves::{Reserve, ReserveScope};
use super::usage::{AdmittedSeries, FAILOVER_PERIOD, Recount, TenantUsage};
use super::{Limiter, REQUEST_TIMEOUT, Request};
use crate::{RETRY_AFTER, run_on_blocking_thread, upgrade_weak_ref_unless_node_is_stopping};

/// The minimum interval between saves of the record of which series in a shard are written by rules
/// or by the scraper.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum and maximum interval between recounts of a shard's active series. Within these
/// bounds, the interval is chosen so that recounts use 1 % of a core.
const RECOUNT_INTERVAL_BOUNDS: (Duration, Duration) =
    (Duration::from_secs(5), Duration::from_secs(60));

/// The state of series limit accounting for a shard that this node leads.
#[derive(Clone, Debug, Default)]
pub(super) struct LedShard {
    pub(super) account: Arc<tokio::sync::Mutex<ShardAccount>>,
    pub(super) known: Arc<Mutex<KnownSeries>>,
}

/// The series counts of a shard, by tenant. Their lock is held during requests to the usage ledger,
/// so that the requests arrive in order.
#[derive(Debug, Default)]
pub(super) struct ShardAccount {
    term: u64,
    /// The tenant limits that were in effect when the shard's series were last recounted.
    limits: Arc<LimitTable>,
    tenants: HashMap<TenantId, TenantUsage>,
    next_recount: Duration,
    /// The ledgers that have received the current series counts.
    reported_to: HashSet<(Epoch, NodeId)>,
    /// Which of the shard's series are written by rules or by the scraper, as last saved in the
    /// coordination store.
    saved_origins: SeriesOrigins,
    next_save: Duration,
}

impl ShardAccount {
    /// Recounts the series of all tenants that have limits. Blocks the calling thread.
    fn recount_series_per_tenant(
        &mut self,
        shard: &Shard,
        known: &Mutex<KnownSeries>,
        failed_scrapes: &Mutex<FailedScrapes>,
        now_ms: i64,
        now: Duration,
    ) {
        let Self {
            tenants,
            limits,
            term,
            ..
        } = self;
        for tenant in shard.tenants() {
            tenants.entry(tenant).or_default();
        }
        tenants.retain(|tenant, _| limits.for_tenant(tenant.as_str()).has_series_limits());

        // Read the shard's next series ref before recording who writes each admitted series (a rule
        // or the scraper), so that the writer of every series with a lower ref is known.
        let next_ref = shard.next_series_ref();
        tenants.iter().for_each(|(tenant, usage)| {
            usage.record_write_origins_of_admitted_series(shard, tenant, known)
        });
        let (origins, empty_scrapes) = {
            let mut known = known.lock();
            known.empty_scrapes = known.empty_scrapes.split_off(&(now_ms - ACTIVE_MS));
            (known.origins.clone(), known.empty_scrapes.clone())
        };

        let missing = origins.clone();
        let inactive = RoaringTreemap::new();
        let mut recount = Recount {
            shard,
            now_ms,
            now,
            next_ref,
            origins,
            empty_scrapes,
            failed_scrapes,
            up_series: RoaringTreemap::new(),
            missing,
            inactive,
        };
        let mut full_reserves = HashSet::new();
        let rules_scope = Scope::Reserve(ReserveScope {
            reserve: Reserve::Rules,
            metric: String::new(),
            is_daily: false,
        });
        for (tenant, usage) in tenants {
            let limits = limits.for_tenant(tenant.as_str());
            usage.recount_series(&mut recount, tenant, limits);
            full_reserves.extend(
                (usage.series_count_in_scope(&rules_scope) >= limits.reserved_series_limit())
                    .then(|| tenant.clone()),
            );
        }

        // Forget the origins (rule or scraper) of series that are no longer in memory. A series
        // created during the recount is still in `admitted`, from which its origin is restored.
        let mut known = known.lock();
        known.origins.remove_series_write_origins(&recount.missing);
        known.down_targets &= &recount.up_series;
        known.up_series = recount.up_series;
        (known.term, known.inactive, known.full_reserves) =
            (*term, recount.inactive, full_reserves);
    }
}

impl Limiter {
    /// Recounts the shard's series if a recount is due or the term or the limits have changed.
    async fn recount_series_if_due(
        &self,
        mut account: OwnedMutexGuard<ShardAccount>,
        known: &Arc<Mutex<KnownSeries>>,
        shard: &Arc<Shard>,
        term: u64,
    ) -> Result<OwnedMutexGuard<ShardAccount>, Failure> {
        let limits = self.limits.load_full();
        let now = self.clock.monotonic_time();
        let is_due = now >= account.next_recount && !account.tenants.is_empty();
        if account.term >= term && Arc::ptr_eq(&limits, &account.limits) && !is_due {
            return Ok(account);
        }

        if account.term < term {
            let saved_origins = self.load_series_origins(shard.id());
            known
                .lock()
                .origins
                .merge_series_write_origins(&saved_origins);
            *account = ShardAccount {
                term,
                saved_origins,
                ..ShardAccount::default()
            };
        }

        let shard = Arc::clone(shard);
        let known = Arc::clone(known);
        let failed_scrapes = Arc::clone(&self.failed_scrapes);
        let clock = Arc::clone(&self.clock);
        let led_shard_count = self.led_shards.lock().len() as u32;
        run_on_blocking_thread(move || {
            account.limits = limits;
            account.reported_to.clear();
            account.recount_series_per_tenant(&shard, &known, &failed_scrapes, clock.now_ms(), now);
            let elapsed = clock.monotonic_time().saturating_sub(now);
            account.next_recount = now
                + (elapsed * 100 * led_shard_count)
                    .clamp(RECOUNT_INTERVAL_BOUNDS.0, RECOUNT_INTERVAL_BOUNDS.1);
            account
        })
        .await
    }

    fn load_series_origins(&self, shard: ShardId) -> SeriesOrigins {
        let record = upgrade_weak_ref_unless_node_is_stopping(&self.replication).and_then(|node| {
            node.coordinator()
                .get(&SeriesOrigins::coordination_store_key(shard))
        });
        let origins =
            record.and_then(|record| record.as_deref().map(SeriesOrigins::decode).transpose());
        let log_failure = |error: &Failure| {
            tracing::warn!(%shard, %error, "failed to read the origins of series; rule output counts against the limits until it is written again");
        };
        origins
            .inspect_err(log_failure)
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    /// Saves the record of which series in a shard are written by rules or by the scraper, if it
    /// has changed and the save interval has elapsed.
    pub(super) async fn save_which_series_rules_or_scrapes_write(
        &self,
        led: &LedShard,
        shard: ShardId,
    ) -> Result<(), Failure> {
        let origins = {
            let Ok(mut account) = led.account.try_lock() else {
                return Ok(());
            };
            let known = led.known.lock();
            let now = self.clock.monotonic_time();
            if now < account.next_save || known.origins == account.saved_origins {
                return Ok(());
            }
            account.next_save = now + SAVE_INTERVAL;
            known.origins.clone()
        };

        let write = (
            SeriesOrigins::coordination_store_key(shard),
            Some(origins.clone().encode()?),
        );
        let store = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?.coordinator();
        let timed_out =
            |_| Failure::unavailable("the coordination store does not respond", RETRY_AFTER);
        tokio::time::timeout(
            REQUEST_TIMEOUT,
            store.compare_and_set(Vec::new(), vec![write]),
        )
        .await
        .map_err(timed_out)??;
        led.account.lock().await.saved_origins = origins;
        Ok(())
    }

    /// Recounts a shard's series if necessary, and reports the counts to the usage ledgers that
    /// lack them.
    pub(super) async fn report_shard_usage(
        &self,
        account: OwnedMutexGuard<ShardAccount>,
        known: &Arc<Mutex<KnownSeries>>,
        shard: &Arc<Shard>,
        term: u64,
    ) -> Result<(), Failure> {
        let mut account = self
            .recount_series_if_due(account, known, shard, term)
            .await?;
        let ledgers = match self.ledger_nodes() {
            Ok(ledgers) => ledgers,
            Err(error) => {
                for usage in account.tenants.values_mut() {
                    usage.record_ledger_failure(error.clone(), self.clock.monotonic_time());
                }
                account.reported_to.clear();
                return Ok(());
            }
        };
        let ShardAccount {
            term,
            tenants,
            reported_to,
            ..
        } = &mut *account;
        reported_to.retain(|(epoch, _)| *epoch == ledgers.epoch);

        // A ledger waits for the reports of all shards, also of those without its tenants.
        let pending = (ledgers.nodes.iter().map(|node| (ledgers.epoch, *node)))
            .filter(|ledger| !reported_to.contains(ledger));
        let mut counts: HashMap<_, ShardCounts> = pending.map(|it| (it, Vec::new())).collect();
        if counts.is_empty() {
            return Ok(());
        }
        let ledger_of =
            |tenant: &TenantId| (ledgers.epoch, ledgers.node_of_tenant(tenant.as_str()));
        for (tenant, usage) in &*tenants {
            if let Some(counts) = counts.get_mut(&ledger_of(tenant)) {
                counts.push((
                    tenant.to_string(),
                    usage.counts.clone().into_iter().collect(),
                ));
            }
        }
        let from = (shard.id().0, *term);
        let reports = counts.into_iter().map(|(ledger, counts)| async move {
            (
                ledger,
                self.send_request_to_ledger(ledger, Request::Report(from, counts))
                    .await,
            )
        });
        let responses = HashMap::<_, _>::from_iter(join_all(reports).await);

        reported_to.extend(
            responses
                .iter()
                .filter(|(_, it)| it.is_ok())
                .map(|(ledger, _)| *ledger),
        );
        for (tenant, usage) in tenants {
            match responses.get(&ledger_of(tenant)) {
                Some(Ok(_)) => usage.outage = None,
                Some(Err(error)) => {
                    usage.record_ledger_failure(error.clone(), self.clock.monotonic_time())
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Reserves capacity for the new `series` under the series limits of `tenant`. Returns the
    /// position of each rejected series, with the scope whose limit it exceeds and that limit.
    pub(super) async fn reserve_series_capacity(
        &self,
        led: &LedShard,
        shard: &Arc<Shard>,
        term: u64,
        tenant: &TenantId,
        mut series: Vec<&Candidate>,
        backlog: Option<BacklogBatch>,
    ) -> Result<Vec<(usize, Scope, u64)>, Failure> {
        let account = Arc::clone(&led.account).lock_owned().await;
        let mut account = self
            .recount_series_if_due(account, &led.known, shard, term)
            .await?;
        // While this task waited for the lock, a series may have been stored, counted and removed
        // from `admitted`. Such a series must not be counted again.
        remove_already_counted_series(shard, tenant, &led.known, &mut series);
        let limits = Arc::clone(&account.limits);
        let ShardAccount {
            tenants,
            reported_to,
            ..
        } = &mut *account;
        let usage = tenants.entry(tenant.clone()).or_default();
        let now = self.clock.monotonic_time();
        let backlog = backlog.filter(|batch| usage.backlog.record_write(now, batch));
        series.retain(|candidate| {
            let Some(admitted) = usage.admitted.get_mut(&candidate.labels) else {
                return true;
            };
            // A deferred write keeps the room that it has. Granting it again would look like progress.
            if backlog.is_some() {
                admitted.since = now;
            }
            false
        });

        let (mut claims, units) =
            Claims::from_candidate_series(limits.for_tenant(tenant.as_str()), &series);
        if claims.scopes.is_empty() {
            return Ok(Vec::new());
        }

        let configured_limits: Vec<u64> = claims.scopes.iter().map(|(_, limit)| *limit).collect();
        if let Some(backlog) = &backlog {
            backlog.add_room_of_ending_series(&mut claims, limits.for_tenant(tenant.as_str()));
        }

        let counts = claims
            .scopes
            .iter()
            .map(|(scope, _)| usage.series_count_in_scope(scope))
            .collect();
        let mut headroom = Vec::new();
        // After a failure, only the next periodic usage report retries the usage ledger. Otherwise
        // every waiting batch would time out in turn.
        if usage.outage.is_none() {
            let request = Reservation {
                from: (shard.id().0, term),
                tenant: tenant.to_string(),
                claims: claims.clone(),
                counts,
            };
            match self
                .send_request_to_ledger_of_tenant(tenant.as_str(), Request::Reserve(request))
                .await
            {
                Ok(response) => headroom = response,
                Err(error) => {
                    usage.record_ledger_failure(error, self.clock.monotonic_time());
                    reported_to.clear();
                }
            }
        }

        let outage = &usage.outage.clone();
        let now = self.clock.monotonic_time();
        if let Some((since, error)) = outage {
            self.record_fallback_to_local_limits(error);
            headroom = usage.series_headroom_during_ledger_outage(
                &claims,
                self.shard_count()? as u64,
                now.saturating_sub(*since),
            );
        }

        let decision = claims.admit_series_within_remaining_capacity(&headroom);
        if let Some((since, error)) = outage
            && now.saturating_sub(*since) < FAILOVER_PERIOD
            && decision.exceeded_scopes.iter().any(Option::is_some)
        {
            return Err(Failure::unavailable(
                format!("failed to check the series limits: {error}"),
                RETRY_AFTER,
            ));
        }

        usage.record_admitted_series_counts(
            &claims,
            &decision.granted,
            outage.is_none().then_some(&headroom),
        );
        let mut exceeded = Vec::new();
        for (
            Candidate {
                position,
                labels,
                origin,
                reactivated: returning,
                ..
            },
            unit,
        ) in series.into_iter().zip(units)
        {
            if let Some(exceeded_scope) = decision.exceeded_scopes[unit] {
                let scope = claims.scopes[exceeded_scope].0.clone();
                exceeded.push((*position, scope, configured_limits[exceeded_scope]));
            } else {
                usage.admitted.insert(
                    labels.clone(),
                    AdmittedSeries {
                        since: now,
                        origin: *origin,
                        reactivated: *returning,
                    },
                );
            }
        }

        // No recount frees room under a daily limit.
        let scopes = exceeded.iter().map(|(_, scope, _)| scope);
        let scopes: HashSet<_> = scopes
            .filter(|scope| !scope.is_daily_series_limit())
            .collect();
        let scopes: Vec<_> = scopes.into_iter().cloned().collect();
        let mut undecided = scopes.clone();
        undecided.retain(|scope| !usage.backlog.is_exceeded(now, scope));
        if let Some(batch) = backlog.as_ref().filter(|_| !undecided.is_empty()) {
            let counts = match outage {
                Some(_) => Counts::Missing,
                None => self.request_count_ages(tenant, undecided).await,
            };
            if usage.backlog.should_defer(now, batch, counts) {
                let reason = format!(
                    "tenant {tenant} is at a series limit; its ended series are being counted"
                );
                return Err(Failure::unavailable(reason, RETRY_AFTER));
            }
        }
        if backlog.is_some() {
            usage.backlog.record_progress();
        }
        usage.backlog.record_rejections(now, scopes);
        Ok(exceeded)
    }

    async fn request_count_ages(&self, tenant: &TenantId, scopes: Vec<Scope>) -> Counts {
        let request = Request::CountAges(tenant.to_string(), scopes);
        match self
            .send_request_to_ledger_of_tenant(tenant.as_str(), request)
            .await
            .as_deref()
        {
            Ok(&[count, grant]) => Counts::Aged {
                count: Duration::from_millis(count),
                grant: Duration::from_millis(grant),
            },
            response => {
                tracing::debug!(?response, "the age of the series counts is unknown");
                Counts::OfUnknownAge
            }
        }
    }
}

fn remove_already_counted_series(
    shard: &Shard,
    tenant: &TenantId,
    known: &Mutex<KnownSeries>,
    series: &mut Vec<&Candidate>,
) {
    let labels: Vec<_> = series.iter().map(|candidate| &candidate.labels).collect();
    let mut refs = shard.lookup_series_refs(tenant, &labels).into_iter();
    let known = known.lock();
    series.retain(|_| {
        refs.next()
            .flatten()
            .is_none_or(|reference| known.inactive.contains(reference))
    });
}
