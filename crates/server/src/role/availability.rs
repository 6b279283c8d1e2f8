//! Tracks the outages of this cluster for rules and other regions, and provides the banner for a
//! lost quorum.
//!
//! Each node records when it was running and could store samples of every shard. Storage was
//! available at a given time if any node recorded that: losing one node is not an outage, but a
//! frozen single node or a lost quorum is. Scraping is judged by each node alone, because a scraper
//! that is cut off sees itself running. Only the time before its start comes from the others.

mod periods;
mod scraping;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::{Notifications, Readiness};
use drift::RoleStatus;
use futures::future::join_all;
use model::seam::{BoxFuture, Clock};
use model::{Failure, LogLimit, TenantId};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use replication::Replication;
use replication::coordination::Responder;
use ruler::{Outage, OutageCause};
use tokio::sync::watch;
use tokio::time::Instant;

use self::periods::{Periods, TOLERATED_GAP};
use self::scraping::ScrapingHistory;
use super::restore_guard::RestoreGuard;

/// The name of the RPC handler through which nodes request each other's periods of availability.
const HANDLER_NAME: &str = "availability";
/// Asks for the periods of scraping. Earlier versions respond with those of storing.
const SCRAPING_REQUEST: &[u8] = b"scraping";
const OBSERVE_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout for fetching the periods of another node.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long the other nodes are not queried again about a past outage. Each query reaches all of them.
const CONFIRMATION_LIFETIME: Duration = Duration::from_secs(30);
/// The number of consecutive observations without a quorum after which the web UI shows the banner.
const BANNER_AFTER: u32 = 4;

/// The banner for a lost quorum in the web UI. `banner.js` recognizes it by its first words.
const QUORUM_LOST: &str = "Quorum lost: this node cannot reach a quorum of the replicas. Writes, queries and rule evaluations fail, and alerts are \
     shown in their last known state. See the Cluster page.";

/// The periods in which the cluster stored and scraped samples.
pub(super) struct Availability {
    pub(super) replication: Weak<Replication>,
    pub(super) roles: watch::Receiver<RoleStatus>,
    clock: Arc<dyn Clock>,
    restore_guard: Arc<RestoreGuard>,
    /// The tenant of scraped samples.
    default_tenant: TenantId,
    storing: Mutex<Periods>,
    scraping: Mutex<ScrapingHistory>,
    has_scraping_history: AtomicBool,
    failed_requests: Counter,
    failure_log: LogLimit,
    /// When the periods of the other nodes were last added to `storing`.
    fetched_at: tokio::sync::Mutex<Option<Instant>>,
    /// When that last succeeded, and the time up to which their periods were final then.
    confirmed: Mutex<Option<(Instant, i64)>>,
}

impl Availability {
    /// Tracks the availability until the node stops. Must be called inside a Tokio runtime.
    pub(super) fn start_tracking(
        replication: &Arc<Replication>,
        roles: watch::Receiver<RoleStatus>,
        restore_guard: Arc<RestoreGuard>,
        default_tenant: TenantId,
        (readiness, notifications): (Arc<Readiness>, Arc<Notifications>),
        registry: &mut Registry,
    ) -> Arc<Self> {
        let availability = Arc::new(Self {
            replication: Arc::downgrade(replication),
            roles,
            clock: replication.cluster_wall_clock(),
            restore_guard,
            default_tenant,
            storing: Mutex::default(),
            scraping: Mutex::default(),
            has_scraping_history: AtomicBool::new(false),
            failed_requests: Counter::default(),
            failure_log: LogLimit::default(),
            fetched_at: tokio::sync::Mutex::default(),
            confirmed: Mutex::default(),
        });
        registry.register(
            "isobar_outage_history_failures",
            "Requests for past outages to which no storage node responded",
            availability.failed_requests.clone(),
        );
        replication
            .coordinator()
            .register_peer_request_handler(HANDLER_NAME, Arc::clone(&availability) as _);
        tokio::spawn(Arc::clone(&availability).observe_periodically(readiness, notifications));
        availability
    }

    async fn observe_periodically(
        self: Arc<Self>,
        readiness: Arc<Readiness>,
        notifications: Arc<Notifications>,
    ) {
        let mut checks_without_quorum = 0u32;
        let mut has_history = false;
        while let Some(has_lost_quorum) = self.replication.upgrade().map(|it| it.has_lost_quorum())
        {
            let now = self.observe();
            checks_without_quorum = match has_lost_quorum {
                true => checks_without_quorum.saturating_add(1),
                false => 0,
            };
            notifications.set_banner_active(
                QUORUM_LOST,
                checks_without_quorum >= BANNER_AFTER,
                now,
            );
            let outages = self.known_outages(&self.default_tenant, now, now);
            readiness.set_has_outage(outages.iter().any(|outage| outage.end.is_none()));

            // Otherwise the past would look like an outage after a rolling restart.
            if !has_history && self.storing.lock().is_ongoing(now) {
                has_history = true;
                let this = Arc::clone(&self);
                tokio::spawn(async move {
                    while !this.has_scraping_history() && this.replication.strong_count() > 0 {
                        this.fetch_periods_of_peers().await;
                        tokio::time::sleep(TIMEOUT).await;
                    }
                });
            }
            tokio::time::sleep(OBSERVE_INTERVAL).await;
        }
    }

    /// Records what works now, and returns the time.
    fn observe(&self) -> i64 {
        let (can_store, is_caught_up) = self.replication.upgrade().map_or((false, false), |it| {
            (
                !it.has_lost_quorum() && it.write_obstacle().is_none(),
                it.is_caught_up(),
            )
        });
        let mut storing = self.storing.lock();
        let now = self.clock.now_ms();
        // After an outage, a new period starts only once the shards have leaders.
        if can_store && (is_caught_up || storing.is_ongoing(now)) {
            storing.add([(now, now)], now);
        }

        let roles = self.roles.borrow();
        let has_scraper = roles.unassigned.as_ref().map(|it| !it.contains(&"scrape"));
        self.scraping.lock().observe(has_scraper, now);
        now
    }

    fn known_outages(&self, tenant: &TenantId, since: i64, now: i64) -> Vec<Outage> {
        let mut outages = self.storing.lock().outages(&OutageCause::Storage, now);
        if let Some(periods) = self.scraping.lock().periods()
            && tenant.members().any(|it| it == self.default_tenant)
        {
            outages.extend(periods.outages(&OutageCause::Scraping, now));
        }
        outages.extend(self.restore_guard.outage_of(tenant));
        outages.retain(|outage| outage.end.is_none_or(|end| end > since));
        outages
    }

    /// Returns the outages that affect `tenant` and had not ended at `since`, in ms.
    pub(super) async fn outages_since(&self, tenant: &TenantId, since: i64) -> Vec<Outage> {
        let outages = self.known_outages(tenant, since, self.observe());
        let confirmed_until = self.confirmed_until();
        let is_confirmed = |it: &Outage| it.end.is_some_and(|end| Some(end) <= confirmed_until);
        if outages
            .iter()
            .all(|it| it.cause != OutageCause::Storage || is_confirmed(it))
        {
            return outages;
        }
        self.fetch_periods_of_peers().await;
        self.known_outages(tenant, since, self.observe())
    }

    /// Returns the time up to which the other nodes have recently reported their periods.
    fn confirmed_until(&self) -> Option<i64> {
        let (at, until) = (*self.confirmed.lock())?;
        (at.elapsed() < CONFIRMATION_LIFETIME).then_some(until)
    }

    async fn fetch_periods_of_peers(&self) {
        let mut fetched_at = self.fetched_at.lock().await;
        if fetched_at.is_some_and(|at| at.elapsed() < OBSERVE_INTERVAL) {
            return;
        }
        // Peers that were cut off need a moment after an outage to be reached again.
        let until = self.clock.now_ms() - TOLERATED_GAP;
        // Until both histories have arrived, the time before this node's start counts as an outage.
        if self.fetch_scraping_history().await
            && let Some(periods) = self.request_periods(&[]).await
        {
            let periods = periods.into_iter().flatten();
            self.storing.lock().add(periods, self.clock.now_ms());
            *self.confirmed.lock() = Some((Instant::now(), until));
        }
        *fetched_at = Some(Instant::now());
    }

    fn has_scraping_history(&self) -> bool {
        self.has_scraping_history.load(Ordering::Acquire)
    }

    /// Takes over what the storage nodes saw of scraping before this node started. Returns whether
    /// that is known.
    async fn fetch_scraping_history(&self) -> bool {
        if !self.has_scraping_history()
            && let Some(histories) = self.request_periods(SCRAPING_REQUEST).await
        {
            self.scraping.lock().inherit(histories, self.clock.now_ms());
            self.has_scraping_history.store(true, Ordering::Release);
        }
        self.has_scraping_history()
    }

    /// Returns the periods of each other storage node that has some, or `None` if all fail to respond.
    async fn request_periods(&self, request: &[u8]) -> Option<Vec<Vec<(i64, i64)>>> {
        let replication = self.replication.upgrade()?;
        let mut nodes = replication.member_names();
        if nodes.is_empty() {
            return None;
        }
        // Stateless nodes of earlier versions do not notice full disks.
        nodes.retain(|(node, _)| {
            *node != replication.node_id() && replication.is_storage_node(*node)
        });
        let coordinator = replication.coordinator();
        drop(replication);

        let responses = nodes.into_iter().map(|(node, name)| {
            let response = coordinator.send_request_to_node(node, HANDLER_NAME, request.to_vec());
            async move {
                let Ok(Ok(response)) = tokio::time::timeout(TIMEOUT, response).await else {
                    tracing::debug!(node = name, "no response to a request for past outages");
                    return None;
                };
                serde_json::from_slice(&response).ok()
            }
        });
        let responses: Vec<Option<Option<_>>> = join_all(Vec::from_iter(responses)).await;
        if responses.is_empty() || responses.iter().any(Option::is_some) {
            return Some(responses.into_iter().flatten().flatten().collect());
        }
        self.failed_requests.inc();
        let now = Instant::now().into_std();
        if let Some(count) = self.failure_log.record_events_and_take_count_to_log(1, now) {
            tracing::warn!(
                count,
                "no storage node reports past outages; unobserved time counts as an outage"
            );
        }
        None
    }
}

impl Responder for Availability {
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            // An observation checks every shard, and all nodes may send this request at once.
            let observed_at = self.storing.lock().as_slice().last().map(|(_, last)| *last);
            if observed_at < Some(self.clock.now_ms() - OBSERVE_INTERVAL.as_millis() as i64) {
                self.observe();
            }
            let response = if request == SCRAPING_REQUEST {
                let scraping = self.scraping.lock();
                let periods = scraping.periods().filter(|_| self.has_scraping_history());
                serde_json::to_vec(&periods.map(Periods::as_slice))
            } else {
                serde_json::to_vec(self.storing.lock().as_slice())
            };
            response.map_err(|error| Failure::internal(error.to_string()))
        })
    }
}
