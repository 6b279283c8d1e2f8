//! Observes whether this cluster works, and reports its outages. Times are in ms.
//!
//! Each node records when it was running and could store samples of every shard. Storage was
//! available at a given time if any node recorded that: losing one node is not an outage, but a
//! frozen single node or a lost quorum is. Scraping is judged by each node alone, because a scraper
//! that is cut off sees itself running. Only the time before its start comes from the others.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use api::{Notifications, Readiness, Rejections};
use drift::RoleStatus;
use model::seam::{Clock, KeyValueStore};
use model::{LogLimit, TenantId};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use replication::Replication;
use ruler::{Outage, OutageCause};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::clock_steps::ClockSteps;
use crate::history::HANDLER_NAME;
use crate::periods::Periods;
use crate::records::{self, SenderKind, backlog_key, senders_key};
use crate::scraping::ScrapingHistory;
use crate::senders::Senders;
use crate::waits::{BACKLOG_SILENCE, TenantFacts, set_waits};

pub(crate) const OBSERVE_INTERVAL: Duration = Duration::from_millis(500);
/// The number of consecutive observations without a quorum after which the web UI shows the banner.
const BANNER_AFTER: u32 = 4;

/// The banner for a lost quorum in the web UI. `banner.js` recognizes it by its first words.
const QUORUM_LOST: &str = "Quorum lost: this node cannot reach a quorum of the replicas. Writes, queries and rule evaluations fail, and alerts are \
     shown in their last known state. See the Cluster page.";

/// Returns the time from a backup until the samples of a tenant arrived in the restored cluster.
type RestoreOutage = Box<dyn Fn(&TenantId) -> Option<Outage> + Send + Sync>;

/// What a [`Tracker`] needs from its node.
pub struct Dependencies {
    /// Which work no node does.
    pub roles: watch::Receiver<RoleStatus>,
    /// The machine's own clock.
    pub local_clock: Arc<dyn Clock>,
    /// The ruler's records.
    pub records: Box<dyn KeyValueStore>,
    /// Returns a tenant's outage if the cluster was restored from a backup.
    pub restore_outage: RestoreOutage,
    /// The tenant of scraped samples.
    pub default_tenant: TenantId,
    /// The longest wait after an outage (`--rules.catch-up-timeout`).
    pub timeout: i64,
    /// Where an ongoing outage is reported to other regions.
    pub readiness: Arc<Readiness>,
    /// Where a lost quorum is shown.
    pub notifications: Arc<Notifications>,
    /// The writes that this node has rejected.
    pub rejections: Arc<Rejections>,
}

/// The periods in which the cluster stored and scraped samples, and what senders did afterwards.
pub struct Tracker {
    pub(crate) replication: Weak<Replication>,
    pub(crate) roles: watch::Receiver<RoleStatus>,
    pub(crate) clock: Arc<dyn Clock>,
    clock_steps: ClockSteps,
    pub(crate) records: Box<dyn KeyValueStore>,
    restore_outage: RestoreOutage,
    pub(crate) default_tenant: TenantId,
    pub(crate) timeout: i64,
    scrape_interval: AtomicI64,
    pub(crate) storing: Mutex<Periods>,
    pub(crate) scraping: Mutex<ScrapingHistory>,
    pub(crate) has_scraping_history: AtomicBool,
    pub(crate) failed_requests: Counter,
    pub(crate) failure_log: LogLimit,
    /// When the periods of the other nodes were last added to `storing`.
    pub(crate) fetched_at: tokio::sync::Mutex<Option<Instant>>,
    /// The time up to which the other nodes have reported their periods.
    pub(crate) confirmed_until: AtomicI64,
    /// The time since which the cluster records periods and senders. Set once the record is loaded.
    pub(crate) recorded_since: OnceLock<i64>,
    /// Whether a backlog may be arriving. Otherwise the timestamps of writes are not inspected.
    pub(crate) is_recovering: AtomicBool,
    pub(crate) senders: Senders,
    pub(crate) rejections: Arc<Rejections>,
}

impl Tracker {
    /// Tracks outages until the node stops. Must be called inside a Tokio runtime.
    pub fn start(
        replication: &Arc<Replication>,
        dependencies: Dependencies,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let tracker = Arc::new(Self {
            replication: Arc::downgrade(replication),
            roles: dependencies.roles,
            clock: replication.cluster_wall_clock(),
            clock_steps: ClockSteps::new(dependencies.local_clock),
            records: dependencies.records,
            restore_outage: dependencies.restore_outage,
            default_tenant: dependencies.default_tenant,
            timeout: dependencies.timeout,
            scrape_interval: AtomicI64::new(0),
            storing: Mutex::default(),
            scraping: Mutex::default(),
            has_scraping_history: AtomicBool::new(false),
            failed_requests: Counter::default(),
            failure_log: LogLimit::default(),
            fetched_at: tokio::sync::Mutex::default(),
            confirmed_until: AtomicI64::new(0),
            recorded_since: OnceLock::new(),
            is_recovering: AtomicBool::new(true),
            senders: Senders::default(),
            rejections: dependencies.rejections,
        });
        registry.register(
            "isobar_outage_history_failures",
            "Requests for past outages to which no storage node responded",
            tracker.failed_requests.clone(),
        );
        replication
            .coordinator()
            .register_peer_request_handler(HANDLER_NAME, Arc::clone(&tracker) as _);
        tokio::spawn(
            Arc::clone(&tracker)
                .observe_periodically(dependencies.readiness, dependencies.notifications),
        );
        tokio::spawn(Arc::clone(&tracker).record_periodically());
        tracker
    }

    /// Sets the global `scrape_interval`.
    pub fn set_scrape_interval(&self, interval: i64) {
        self.scrape_interval.store(interval, Ordering::Relaxed);
    }

    async fn observe_periodically(
        self: Arc<Self>,
        readiness: Arc<Readiness>,
        notifications: Arc<Notifications>,
    ) {
        let mut checks_without_quorum = 0u32;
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

            let outages = self.outages_without_waits(&self.default_tenant, now);
            readiness.set_has_outage(outages.iter().any(|outage| outage.end.is_none()));
            // Each tenant's outage after a restore has an end of its own.
            let is_recent = |it: &Outage| {
                it.cause == OutageCause::Restore
                    || it
                        .end
                        .is_none_or(|end| now - end - BACKLOG_SILENCE < self.timeout)
            };
            let is_recovering = outages.iter().any(is_recent)
                || self.is_recovering.load(Ordering::Relaxed) && self.is_any_backlog_arriving(now);
            if self.is_recovering.swap(is_recovering, Ordering::Relaxed) && !is_recovering {
                self.senders.forget_delays();
            }
            tokio::time::sleep(OBSERVE_INTERVAL).await;
        }
    }

    async fn record_periodically(self: Arc<Self>) {
        let mut recorded_period = None;
        while self.replication.strong_count() > 0 {
            let current = {
                let storing = self.storing.lock();
                let last = storing.as_slice().last().map(|it| it.0);
                last.filter(|_| storing.is_ongoing(self.clock.now_ms()))
            };
            if current.is_some() {
                // Without the history of its peers, a rolling restart would look like an outage.
                if !self.has_scraping_history() {
                    self.fetch_history().await;
                }
                if current != recorded_period && self.record_new_period().await {
                    recorded_period = current;
                }
                if self.may_evaluations_pause() {
                    self.record_that_period_lasts().await;
                    self.record_scraping_outages().await;
                }
                self.record_senders().await;
                self.record_unauthorized_senders().await;
            }
            tokio::time::sleep(OBSERVE_INTERVAL).await;
        }
    }

    /// Whether an outage is so recent that rules may wait, or skip the times that read it.
    fn may_evaluations_pause(&self) -> bool {
        let now = self.clock.now_ms();
        let outages = self.outages_without_waits(&self.default_tenant, now);
        (outages.iter().filter_map(|it| it.end)).any(|end| now - end < self.timeout)
    }

    /// Records what works now, and returns the time.
    pub(crate) fn observe(&self) -> i64 {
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

    /// Whether a role has nodes, but none of them has the Prometheus Operator objects.
    pub fn lacks_operator_objects(&self) -> bool {
        self.roles.borrow().lacks_operator_objects
    }

    fn outages_without_waits(&self, tenant: &TenantId, now: i64) -> Vec<Outage> {
        let mut outages = match self.recorded_since.get() {
            Some(_) => self.storing.lock().outages(OutageCause::Storage, now),
            None => vec![Outage::new(OutageCause::Storage, 0, None)],
        };
        if *tenant == self.default_tenant {
            outages.extend(self.scraping.lock().outages(now));
        }
        outages.extend((self.restore_outage)(tenant));
        outages.sort_by_key(|outage| outage.start);
        outages
    }

    fn is_scraped(&self, tenant: &TenantId) -> bool {
        *tenant == self.default_tenant && !self.roles.borrow().has_no_scrape_jobs
    }

    pub(crate) fn read_tenant_facts(&self, tenant: &TenantId) -> TenantFacts {
        let records = &*self.records;
        let [remote_write_at, other_at] = [SenderKind::RemoteWrite, SenderKind::Other]
            .map(|kind| records::read(records, &senders_key(tenant, kind), Some(i64::MAX)));
        TenantFacts {
            had_senders_at: remote_write_at.max(other_at),
            had_other_senders_at: other_at,
            backlog: records::read(records, &backlog_key(tenant), None),
            ended_at: records::read(records, &ruler::wait_end_key(tenant), None),
            ..TenantFacts::default()
        }
    }

    /// Returns the outages of one tenant that this node knows of.
    pub(crate) fn known_outages(&self, tenant: &TenantId, now: i64) -> Vec<Outage> {
        let mut outages = self.outages_without_waits(tenant, now);
        let mut facts = self.read_tenant_facts(tenant);
        facts.recorded_since = self.recorded_since.get().copied().unwrap_or(now);
        let is_scraped = self.is_scraped(tenant);
        if is_scraped
            && self
                .replication
                .upgrade()
                .is_some_and(|it| it.member_names().len() > 1)
        {
            // The scrapers on other nodes have buffers.
            facts.had_senders_at = Some(i64::MAX);
        }
        let may_have_gap =
            |it: &&mut Outage| is_scraped || facts.may_have_had(facts.had_other_senders_at, it);
        for outage in outages.iter_mut().filter(may_have_gap) {
            outage.scrape_interval = Some(self.scrape_interval.load(Ordering::Relaxed));
        }
        set_waits(&mut outages, &facts, self.timeout);
        outages
    }

    /// Returns the outages that affect `tenant`, which may be a union, and had not ended at `since`.
    pub async fn outages_since(&self, tenant: &TenantId, since: i64) -> Vec<Outage> {
        self.clock_steps.wait_until_judged(&*self.clock).await;
        let is_relevant = |it: &Outage| it.end.is_none_or(|end| end > since);
        let find = || {
            let now = self.observe();
            let mut outages = Vec::new();
            for member in tenant.members() {
                if self
                    .outages_without_waits(&member, now)
                    .iter()
                    .any(is_relevant)
                {
                    outages.extend(
                        self.known_outages(&member, now)
                            .into_iter()
                            .filter(is_relevant),
                    );
                }
            }
            outages
        };
        let outages = find();
        let confirmed_until = self.confirmed_until.load(Ordering::Relaxed);
        let is_confirmed = |it: &Outage| {
            it.cause != OutageCause::Storage || it.end.is_some_and(|end| end <= confirmed_until)
        };
        if outages.iter().all(is_confirmed) {
            return outages;
        }
        self.fetch_history().await;
        find()
    }
}
