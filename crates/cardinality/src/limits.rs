//! Enforces tenant limits across the whole cluster.
//!
//! One of the `ledger_nodes` keeps a tenant's usage in its `ledger`. During the
//! `admission` of a batch, a shard's `leader` finds the `candidates`, the series that would become
//! active, sends their `claims` for capacity to the ledger, and rejects those that exceed a limit.
//! Active series are never rejected. Rule output, alert state and scrape report series count
//! against separate capacity (`reserves`) instead of the tenant's limits. A `backlog` waits for
//! room before it is rejected, and series that `failed_scrapes` ended keep theirs.
//!
//! Shard leaders recount their `usage` from the series in memory. A new shard leader therefore
//! needs only the `origins` of series (rule, scrape or external write) from its predecessor, and a
//! new ledger needs only the `daily` count of created series.

mod admission;
mod backlog;
mod candidates;
mod claims;
mod daily;
mod failed_scrapes;
mod growth;
mod leader;
mod ledger;
mod ledger_nodes;
mod memory;
mod metrics;
mod origins;
mod rate;
mod reserves;
mod status;
mod usage;

use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use hashbrown::HashMap;
use model::limits::LimitUsage;
use model::seam::{BoxFuture, Clock};
use model::{Failure, LimitTable, LogLimit, NodeId, ShardId, TenantId};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use replication::Replication;
use replication::coordination::Responder;
use serde::{Deserialize, Serialize};

use self::claims::Scope;
use self::ledger::{Ledger, Reservation, ShardCounts, ShardTerm};
use self::ledger_nodes::{Epoch, LedgerNodes};
use crate::{
    RETRY_AFTER, decode_json_message, encode_json_message, upgrade_weak_ref_unless_node_is_stopping,
};

const TOPIC: &str = "limits";
/// The interval between checks of the memory usage and of the shards that this node leads.
const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout of requests to a usage ledger.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A request between the limiters of two nodes. Every response is a list of numbers.
#[derive(Debug, Serialize, Deserialize)]
enum Request {
    Report(ShardTerm, ShardCounts),
    /// Reserves capacity under a tenant's limits for new series. The response has the remaining
    /// capacity under each limit that the series count against.
    Reserve(Reservation),
    /// Takes samples from a tenant's token bucket. The response has the seconds to wait, if any.
    Samples(String, rate::SampleClaim),
    /// Notifies every node that the node with this id is above its memory limit.
    Memory(u64, String),
    /// Notifies every node of scrapes with which targets went down.
    FailedScrapes(Vec<u64>),
    /// Requests the age in ms of the oldest count of a tenant's series, and that of the last grant
    /// in any of these scopes.
    CountAges(String, Vec<Scope>),
    /// A request to a ledger of the list with this number. Without it, a request to a ledger is
    /// meant for that of the meta group's leader.
    Listed(u64, Box<Request>),
}

/// Enforces tenant limits and the memory limit on one node.
pub struct Limiter {
    replication: Weak<Replication>,
    clock: Arc<dyn Clock>,
    limits: ArcSwap<LimitTable>,
    led_shards: Mutex<HashMap<ShardId, leader::LedShard>>,
    pressure_allowance: Mutex<reserves::PressureAllowance>,
    growth_sketches: Mutex<HashMap<TenantId, growth::GrowthSketch>>,
    memory: memory::MemoryState,
    failed_scrapes: Arc<Mutex<failed_scrapes::FailedScrapes>>,
    ledger: Mutex<Ledger>,
    listed_ledger_nodes: ArcSwapOption<LedgerNodes>,
    unsaved_counts: daily::UnsavedCounts,
    /// Per-tenant token buckets that enforce the sample rate limit locally while the cluster-wide
    /// usage ledger is unavailable.
    local_buckets: Mutex<HashMap<TenantId, rate::TokenBucket>>,
    rejected: Family<[(&'static str, String); 2], Counter>,
    fallbacks: (Counter, LogLimit),
    lone_staleness_markers: Counter,
    metadata_log: LogLimit,
}

impl Limiter {
    /// Starts enforcing `limits` and the node's memory limits. Must be called within a Tokio runtime.
    pub fn start_limiter(
        replication: &Arc<Replication>,
        limits: Arc<LimitTable>,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let limiter = Arc::new(Self {
            replication: Arc::downgrade(replication),
            clock: replication.cluster_wall_clock(),
            limits: ArcSwap::new(limits),
            led_shards: Mutex::default(),
            pressure_allowance: Mutex::default(),
            growth_sketches: Mutex::default(),
            memory: memory::MemoryState::default(),
            failed_scrapes: Arc::default(),
            ledger: Mutex::default(),
            listed_ledger_nodes: ArcSwapOption::empty(),
            unsaved_counts: daily::UnsavedCounts::default(),
            local_buckets: Mutex::default(),
            rejected: Family::default(),
            fallbacks: Default::default(),
            lone_staleness_markers: Counter::default(),
            metadata_log: LogLimit::default(),
        });

        let help =
            "Series and metadata that a limit rejected, and samples that the rate limit deferred";
        registry.register(
            "isobar_tenant_limit_rejections",
            help,
            limiter.rejected.clone(),
        );
        let help = "Writes whose limits were checked without the usage of the whole cluster";
        registry.register(
            "isobar_tenant_limit_fallbacks",
            help,
            limiter.fallbacks.0.clone(),
        );
        let help = "Series that were not created because they had only staleness markers";
        registry.register(
            "isobar_tenant_limit_lone_markers",
            help,
            limiter.lone_staleness_markers.clone(),
        );
        limiter.memory.register_metrics(registry);
        registry.register_collector(Box::new(metrics::UsageCollector(Arc::downgrade(&limiter))));

        replication
            .coordinator()
            .register_peer_request_handler(TOPIC, Arc::clone(&limiter) as _);
        replication.coordinator().register_peer_request_handler(
            status::TOPIC,
            Arc::new(status::UsageResponder(Arc::downgrade(&limiter))),
        );
        replication.coordinator().register_peer_request_handler(
            memory::SHORTAGE_TOPIC,
            Arc::new(memory::ShortageResponder(Arc::downgrade(&limiter))),
        );
        replication.set_series_admission_control(Arc::clone(&limiter) as _);

        tokio::spawn(Arc::clone(&limiter).follow_ledger_nodes());
        tokio::spawn(Arc::clone(&limiter).save_daily_counts_periodically());
        let background_limiter = Arc::clone(&limiter);
        tokio::spawn(async move {
            while background_limiter
                .check_memory_and_report_shard_usage()
                .is_ok()
            {
                tokio::time::sleep(TICK_INTERVAL).await;
            }
        });
        limiter
    }

    /// Replaces the tenant limits if they have changed.
    pub fn set_limits(&self, limits: &Arc<LimitTable>) {
        if *self.limits.load() != *limits {
            self.limits.store(Arc::clone(limits));
        }
    }

    /// Checks the memory usage, expires old state, and reports the series counts of each shard that
    /// this node leads to the usage ledger. Fails once the node is stopping.
    fn check_memory_and_report_shard_usage(self: &Arc<Self>) -> Result<(), Failure> {
        let replication = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?;
        let now = self.clock.monotonic_time();
        self.check_memory(&replication)?;
        self.share_failed_scrapes(&replication)?;
        self.growth_sketches
            .lock()
            .retain(|_, sketch| !sketch.is_expired(now));
        self.pressure_allowance.lock().reset_allowance_if_due(now);

        let mut led_shards = self.led_shards.lock();
        let shards = replication.shards_led_by_this_node();
        led_shards.retain(|id, _| shards.iter().any(|(shard, _)| shard.id() == *id));
        for (shard, term) in shards {
            let limiter = Arc::clone(self);
            let led = led_shards.entry(shard.id()).or_default().clone();
            tokio::spawn(async move {
                // Give up if the shard's series counts stay locked: the next periodic check tries
                // again, and these reporting tasks must not pile up behind a slow request.
                let account = tokio::time::timeout(
                    REQUEST_TIMEOUT / 2,
                    Arc::clone(&led.account).lock_owned(),
                )
                .await;
                let Ok(account) = account else { return };
                if limiter.is_memory_exhausted(shard.id())
                    && let Some(replication) = limiter.replication.upgrade()
                    && let Err(error) = replication.close_open_tiles(shard.id()).await
                {
                    tracing::warn!(shard = shard.id().0, %error, "failed to free the memory of recent samples");
                }
                if let Err(error) = limiter
                    .report_shard_usage(account, &led.known, &shard, term)
                    .await
                {
                    tracing::warn!(shard = shard.id().0, %error, "failed to count the active series");
                } else if let Err(error) = limiter
                    .save_which_series_rules_or_scrapes_write(&led, shard.id())
                    .await
                {
                    tracing::info!(shard = shard.id().0, %error, "failed to save the origins of series");
                }
            });
        }
        Ok(())
    }

    fn get_or_create_shard_leader_state(&self, shard: ShardId) -> leader::LedShard {
        self.led_shards.lock().entry(shard).or_default().clone()
    }

    fn shard_count(&self) -> Result<usize, Failure> {
        Ok(upgrade_weak_ref_unless_node_is_stopping(&self.replication)?
            .shard_map()
            .load()
            .all_shards()
            .len()
            .max(1))
    }

    /// Returns the part of `limit` that corresponds to the range of keys of `shard`.
    fn share_of_limit(&self, shard: ShardId, limit: u64) -> Result<u64, Failure> {
        let map = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?.shard_map();
        let keys = map.load().keys_of_shard(shard);
        let (first, last) = keys.ok_or_else(|| Failure::shard_was_split(shard))?;
        Ok((u128::from(limit) * u128::from(last - first)).div_ceil(1 << 64) as u64)
    }

    fn record_rejections(&self, tenant: &str, limit: &str, count: usize) {
        self.rejected
            .get_or_create(&[("tenant", tenant.to_owned()), ("limit", limit.to_owned())])
            .inc_by(count as u64);
    }

    fn record_fallback_to_local_limits(&self, error: &Failure) {
        self.fallbacks.0.inc();
        if let Some(writes) = self
            .fallbacks
            .1
            .record_events_and_take_count_to_log(1, tokio::time::Instant::now().into_std())
        {
            tracing::warn!(writes, %error, "the cluster's usage of tenant limits is unavailable; enforcing local shares");
        }
    }

    /// Sends `message` to all nodes in the background.
    fn notify_all_nodes(replication: &Arc<Replication>, topic: &'static str, message: &[u8]) {
        for (node, name) in replication.member_names() {
            let (coordinator, message) = (replication.coordinator(), message.to_vec());
            tokio::spawn(async move {
                // This is routine for a node that is down, and such a node leads no shards.
                if let Err(error) = coordinator.send_request_to_node(node, topic, message).await {
                    tracing::debug!(node = name, %error, "failed to notify a node about limits");
                }
            });
        }
    }

    async fn send_request_to_ledger_of_tenant(
        &self,
        tenant: &str,
        request: Request,
    ) -> Result<Vec<u64>, Failure> {
        let ledgers = self.ledger_nodes()?;
        self.send_request_to_ledger((ledgers.epoch, ledgers.node_of_tenant(tenant)), request)
            .await
    }

    async fn send_request_to_ledger(
        &self,
        (epoch, node): (Epoch, NodeId),
        request: Request,
    ) -> Result<Vec<u64>, Failure> {
        let request = match epoch {
            Epoch::MetaTerm(_) => request,
            Epoch::List(number) => Request::Listed(number, Box::new(request)),
        };
        let replication = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?;
        if node == replication.node_id() {
            return self.handle_peer_limit_request(request, None);
        }
        decode_json_message(&self.call_node(node, TOPIC, &request).await?)
    }

    async fn call_node(
        &self,
        node: NodeId,
        topic: &str,
        request: &impl Serialize,
    ) -> Result<Vec<u8>, Failure> {
        let store = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?.coordinator();
        let response = store.send_request_to_node(node, topic, encode_json_message(request)?);
        let reason = "the node that tracks the tenant's limits does not respond";
        (tokio::time::timeout(REQUEST_TIMEOUT, response).await)
            .map_err(|_| Failure::unavailable(reason, RETRY_AFTER))?
    }

    /// Locks this node's ledger, and resets it if the epoch has changed. Fails if this node keeps
    /// none, or not in an epoch that `is_meant`.
    fn lock_ledger(
        &self,
        is_meant: impl Fn(Epoch) -> bool,
    ) -> Result<MutexGuard<'_, Ledger>, Failure> {
        let replication = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?;
        let mut ledger = self.ledger.lock();
        let ledgers = self.ledger_nodes()?;
        if !ledgers.nodes.contains(&replication.node_id()) || !is_meant(ledgers.epoch) {
            let reason = "the nodes that track tenant limits are changing";
            return Err(Failure::unavailable(reason, RETRY_AFTER));
        }
        if ledger.epoch != Some(ledgers.epoch) {
            *ledger = Ledger::new(ledgers.epoch, self.clock.monotonic_time());
        }
        let map = replication.shard_map().load_full();
        let is_split = |shard| map.is_retired(ShardId(shard));
        ledger.remove_split_shards(is_split, self.clock.monotonic_time());
        Ok(ledger)
    }

    /// Handles `request`, which is meant for the ledger of `list` or else of the meta group's leader.
    fn handle_peer_limit_request(
        &self,
        request: Request,
        list: Option<u64>,
    ) -> Result<Vec<u64>, Failure> {
        let lock_ledger = || {
            self.lock_ledger(|epoch| match epoch {
                Epoch::MetaTerm(_) => list.is_none(),
                Epoch::List(number) => list == Some(number),
            })
        };
        let now = self.clock.monotonic_time();
        match request {
            Request::Listed(list, request) => {
                return self.handle_peer_limit_request(*request, Some(list));
            }
            Request::Report(from, counts) => {
                lock_ledger()?.replace_shard_series_counts(from, counts, now)?
            }
            Request::CountAges(tenant, scopes) => {
                let ledger = lock_ledger()?;
                let ages = [
                    ledger.age_of_oldest_count(&tenant, now),
                    ledger.age_of_last_grant(&tenant, &scopes, now),
                ];
                return Ok(ages.map(|age| age.as_millis() as u64).into());
            }
            Request::FailedScrapes(keys) => self.failed_scrapes.lock().insert(&keys, now),
            Request::Reserve(reservation) => {
                return self.reserve_capacity_for_new_series(&mut *lock_ledger()?, &reservation);
            }
            Request::Samples(tenant, claim) => {
                let mut ledger = lock_ledger()?;
                let bucket = &mut ledger.tenants.entry(tenant).or_default().samples;
                let wait = bucket.take_tokens(claim, self.clock.monotonic_time());
                return Ok(wait.into_iter().collect());
            }
            Request::Memory(node, description) => {
                (self.memory.above_limit).record(NodeId(node), description, now)
            }
        }
        Ok(Vec::new())
    }

    fn reserve_capacity_for_new_series(
        &self,
        ledger: &mut Ledger,
        request: &Reservation,
    ) -> Result<Vec<u64>, Failure> {
        let tenant = request.tenant.as_str();
        let shards = self.shard_count()?;
        let now = self.clock.monotonic_time();
        let mut scopes = request.claims.scopes.iter();
        let Some((_, limit)) = scopes.find(|(scope, _)| *scope == Scope::CreatedToday) else {
            return ledger.reserve_series_capacity(request, shards, now);
        };

        let created = &mut ledger.tenants.entry_ref(tenant).or_default().created;
        let stored = self.restore_series_created_today(tenant, created)?;
        let headroom = ledger.reserve_series_capacity(request, shards, now)?;
        (self.unsaved_counts).insert(tenant, ledger.tenants[tenant].created, stored, *limit);
        Ok(headroom)
    }

    /// Returns (tenant, limit usage) pairs for `only_tenant`, or for all tenants if it is `None`.
    /// Covers only the tenants in this node's ledger, and fails if it keeps none.
    fn collect_tenant_limit_usage(
        &self,
        only_tenant: Option<&str>,
    ) -> Result<Vec<(String, LimitUsage)>, Failure> {
        let table = self.limits.load();
        let now = self.clock.monotonic_time();
        let mut ledger = self.lock_ledger(|_| true)?;
        let mut usages = Vec::new();
        for (tenant, account) in &mut ledger.tenants {
            if only_tenant.is_none_or(|only_tenant| only_tenant == tenant) {
                self.restore_series_created_today(tenant, &mut account.created)?;
                usages.extend(
                    account
                        .usage_per_limit(table.for_tenant(tenant), now)
                        .into_iter()
                        .map(|usage| (tenant.clone(), usage)),
                );
            }
        }
        Ok(usages)
    }
}

impl Responder for Limiter {
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            encode_json_message(
                &self.handle_peer_limit_request(decode_json_message(&request)?, None)?,
            )
        })
    }
}
