//! Limits that hold for a whole cluster.
//!
//! The meta group's leader keeps the `ledger`. During the `admission` of a batch, a shard's `leader` finds the `candidates`
//! that would become active, sends their `claims` to the ledger, and rejects those without room. Active series are never
//! rejected. Rule output, alert state and scrape reports claim room in `reserves` instead of the tenant's limits.
//!
//! Leaders recount their `usage` from memory, so a new leader needs only the `origins` of series from the previous one, and a
//! new ledger only the series created today.

mod admission;
mod candidates;
mod claims;
mod growth;
mod leader;
mod ledger;
mod memory;
mod metrics;
mod origins;
mod rate;
mod reserves;
mod status;
mod usage;

use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use hashbrown::HashMap;
use model::limits::LimitUsage;
use model::seam::{BoxFuture, Clock};
use model::{Failure, LimitTable, LogLimit, NodeId, ShardId, TenantId};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use replication::Replication;
use replication::coordination::Responder;
use serde::{Deserialize, Serialize};
use storage::head::DAY_MS;

use self::claims::Scope;
use self::ledger::{DailyCount, Ledger, Reservation, ShardCounts, ShardTerm};
use crate::{RETRY, decode, encode, running};

const TOPIC: &str = "limits";
/// With the tenant's name, the key of its [`DailyCount`] in the coordination store.
const CREATED: &str = "limits/created/";
/// Between two checks of the memory and of leaderships.
const TICK: Duration = Duration::from_millis(200);
/// How long the ledger may take to respond.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The response to each is a list of numbers.
#[derive(Debug, Serialize, Deserialize)]
enum Request {
    Report(ShardTerm, ShardCounts),
    /// Returns the rooms.
    Reserve(Reservation),
    /// Returns the seconds to wait, if any.
    Samples(String, rate::SampleClaim),
    /// To every node: this one is above its memory limit.
    Memory(u64, String),
}

/// A node's part in enforcing the limits.
pub struct Limiter {
    replication: Weak<Replication>,
    query_footprint: memory::QueryFootprint,
    clock: Arc<dyn Clock>,
    limits: ArcSwap<LimitTable>,
    memory_limit: u64,
    led_shards: Mutex<HashMap<ShardId, leader::LedShard>>,
    allowance: Mutex<reserves::PressureAllowance>,
    growth: Mutex<HashMap<TenantId, growth::GrowthSketch>>,
    pressure: Mutex<HashMap<NodeId, memory::MemoryPressure>>,
    ledger: Mutex<Ledger>,
    /// For when the ledger is unavailable.
    local_buckets: Mutex<HashMap<TenantId, rate::TokenBucket>>,
    rejected: Family<[(&'static str, String); 2], Counter>,
    fallbacks: (Counter, LogLimit),
    lone_markers: Counter,
    metadata_log: LogLimit,
    is_over_memory: Gauge,
}

impl Limiter {
    /// Enforces `limits` from now on, and accepts no new series while the process uses more than `memory_limit` bytes beside
    /// the `query_footprint`. Must be called inside a runtime.
    pub fn start(
        replication: &Arc<Replication>,
        limits: Arc<LimitTable>,
        memory_limit: u64,
        query_footprint: impl Fn() -> u64 + Send + Sync + 'static,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let limiter = Arc::new(Self {
            replication: Arc::downgrade(replication),
            query_footprint: Box::new(query_footprint),
            clock: replication.agreed_clock(),
            limits: ArcSwap::new(limits),
            memory_limit,
            led_shards: Mutex::default(),
            allowance: Mutex::default(),
            growth: Mutex::default(),
            pressure: Mutex::default(),
            ledger: Mutex::default(),
            local_buckets: Mutex::default(),
            rejected: Family::default(),
            fallbacks: Default::default(),
            lone_markers: Counter::default(),
            metadata_log: LogLimit::default(),
            is_over_memory: Gauge::default(),
        });
        let help = "Series and metadata that a limit rejected, and samples that the rate limit deferred";
        registry.register("isobar_tenant_limit_rejections", help, limiter.rejected.clone());
        let help = "Writes whose limits were checked without the usage of the whole cluster";
        registry.register("isobar_tenant_limit_fallbacks", help, limiter.fallbacks.0.clone());
        let help = "Series that were not created because they had only staleness markers";
        registry.register("isobar_tenant_limit_lone_markers", help, limiter.lone_markers.clone());
        let help = "Whether this node is above --ingest.memory-limit";
        registry.register("isobar_ingest_memory_limit_exceeded", help, limiter.is_over_memory.clone());
        registry.register_collector(Box::new(metrics::UsageCollector(Arc::downgrade(&limiter))));
        replication.duties().answer(TOPIC, Arc::clone(&limiter) as _);
        replication
            .duties()
            .answer(status::TOPIC, Arc::new(status::UsageResponder(Arc::downgrade(&limiter))));
        replication.admit_series_by(Arc::clone(&limiter) as _);
        let ticking = Arc::clone(&limiter);
        tokio::spawn(async move {
            while ticking.tick().is_ok() {
                tokio::time::sleep(TICK).await;
            }
        });
        limiter
    }

    /// Changes the limits.
    pub fn set_limits(&self, limits: &Arc<LimitTable>) {
        if *self.limits.load() != *limits {
            self.limits.store(Arc::clone(limits));
        }
    }

    /// Fails once the node stops.
    fn tick(self: &Arc<Self>) -> Result<(), Failure> {
        let (replication, now) = (running(&self.replication)?, self.clock.monotonic());
        self.check_memory(&replication)?;
        self.growth.lock().retain(|_, sketch| !sketch.is_expired(now));
        self.allowance.lock().renew_if_due(now);
        let mut states = self.led_shards.lock();
        let shards = replication.led_shards();
        states.retain(|id, _| shards.iter().any(|(shard, _)| shard.id() == *id));
        for (shard, term) in shards {
            let (limiter, led) = (Arc::clone(self), states.entry(shard.id()).or_default().clone());
            tokio::spawn(async move {
                // Later ticks try again, and must not pile up behind a slow request.
                let account = tokio::time::timeout(TIMEOUT / 2, Arc::clone(&led.account).lock_owned()).await;
                let Ok(account) = account else { return };
                if let Err(error) = limiter.report(account, &led.known, &shard, term).await {
                    tracing::warn!(shard = shard.id().0, %error, "failed to count the active series");
                } else if let Err(error) = limiter.save_origins(&led, shard.id()).await {
                    tracing::info!(shard = shard.id().0, %error, "failed to save the origins of series");
                }
            });
        }
        Ok(())
    }

    fn led_shard(&self, shard: ShardId) -> leader::LedShard {
        self.led_shards.lock().entry(shard).or_default().clone()
    }

    fn n_shards(&self) -> Result<usize, Failure> {
        Ok(running(&self.replication)?.shard_map().load().all_shards().len().max(1))
    }

    fn count_rejected(&self, tenant: &str, limit: &str, count: usize) {
        self.rejected
            .get_or_create(&[("tenant", tenant.to_owned()), ("limit", limit.to_owned())])
            .inc_by(count as u64);
    }

    fn note_fallback(&self, error: &Failure) {
        self.fallbacks.0.inc();
        if let Some(writes) = self.fallbacks.1.due(1, tokio::time::Instant::now().into_std()) {
            tracing::warn!(writes, %error, "the cluster's usage of tenant limits is unavailable; enforcing local shares");
        }
    }

    /// Sends a request to the ledger.
    async fn request(&self, request: Request) -> Result<Vec<u64>, Failure> {
        let replication = running(&self.replication)?;
        let (node, _) = replication
            .meta_leader()
            .ok_or_else(|| Failure::unavailable("the meta group has no leader", RETRY))?;
        let response = async {
            if node == replication.node() {
                return self.serve(request).await;
            }
            decode(&replication.duties().ask_node(node, TOPIC, encode(&request)?).await?)
        };
        let late = |_| Failure::unavailable("the meta group's leader does not respond", RETRY);
        tokio::time::timeout(TIMEOUT, response).await.map_err(late)?
    }

    /// Fails unless this node keeps it.
    fn ledger(&self) -> Result<MutexGuard<'_, Ledger>, Failure> {
        let replication = running(&self.replication)?;
        let own = replication.meta_leader().filter(|(node, _)| *node == replication.node());
        let (_, term) =
            own.ok_or_else(|| Failure::unavailable("the meta group has another leader", RETRY))?;
        let mut ledger = self.ledger.lock();
        if ledger.term < term {
            *ledger = Ledger::new(term, self.clock.monotonic());
        }
        Ok(ledger)
    }

    async fn serve(&self, request: Request) -> Result<Vec<u64>, Failure> {
        match request {
            Request::Report(from, counts) => self.ledger()?.report(from, counts)?,
            Request::Reserve(reservation) => return self.serve_reservation(&reservation).await,
            Request::Samples(tenant, claim) => {
                let wait = self
                    .ledger()?
                    .tenants
                    .entry(tenant)
                    .or_default()
                    .samples
                    .take(claim, self.clock.monotonic());
                return Ok(wait.into_iter().collect());
            }
            Request::Memory(node, description) => self.note_pressure(NodeId(node), description),
        }
        Ok(Vec::new())
    }

    async fn serve_reservation(&self, request: &Reservation) -> Result<Vec<u64>, Failure> {
        let (tenant, shards, now) = (request.tenant.as_str(), self.n_shards()?, self.clock.monotonic());
        let Some((_, limit)) = request.claims.scopes.iter().find(|(scope, _)| *scope == Scope::CreatedToday)
        else {
            return self.ledger()?.reserve(request, shards, now);
        };
        let (stored, rooms, created) = {
            let mut ledger = self.ledger()?;
            let stored =
                self.restore_created(tenant, &mut ledger.tenants.entry_ref(tenant).or_default().created)?;
            (stored, ledger.reserve(request, shards, now)?, ledger.tenants[tenant].created)
        };
        // Before the response, so that the next ledger lacks no more than the tolerance.
        if created.series - stored > limit / usage::TOLERANCE {
            let write = (format!("{CREATED}{tenant}").into_bytes(), Some(encode(&created)?));
            running(&self.replication)?.duties().change(Vec::new(), vec![write]).await?;
        }
        Ok(rooms)
    }

    /// Makes `created` today's count, at least the stored one, which it returns.
    fn restore_created(&self, tenant: &str, created: &mut DailyCount) -> Result<u64, Failure> {
        let record = running(&self.replication)?.duties().get(format!("{CREATED}{tenant}").as_bytes())?;
        let day = self.clock.now_ms().div_euclid(DAY_MS);
        let of_today = |count: DailyCount| if count.day == day { count.series } else { 0 };
        let stored = record.as_deref().map(decode).transpose()?.map_or(0, of_today);
        *created = DailyCount { day, series: of_today(*created).max(stored) };
        Ok(stored)
    }

    /// The usage of `only` one tenant or of all, with their names. Fails unless this node keeps the ledger.
    fn usage(&self, only: Option<&str>) -> Result<Vec<(String, LimitUsage)>, Failure> {
        let (table, now) = (self.limits.load(), self.clock.monotonic());
        let (mut ledger, mut all) = (self.ledger()?, Vec::new());
        for (tenant, account) in &mut ledger.tenants {
            if only.is_none_or(|only| only == tenant) {
                self.restore_created(tenant, &mut account.created)?;
                all.extend(
                    account.usage(table.of(tenant), now).into_iter().map(|usage| (tenant.clone(), usage)),
                );
            }
        }
        Ok(all)
    }
}

impl Responder for Limiter {
    fn answer(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move { encode(&self.serve(decode(&request)?).await?) })
    }
}
