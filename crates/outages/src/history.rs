//! Learns of the periods that this node has not seen, from its peers and from the records.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use model::Failure;
use model::seam::BoxFuture;
use replication::coordination::Responder;
use tokio::time::Instant;

use crate::Tracker;
use crate::periods::{Periods, TOLERATED_GAP};
use crate::records::{self, PERIODS_KEY, PeriodsRecord, SCRAPING_OUTAGES_KEY};
use crate::tracker::OBSERVE_INTERVAL;

/// The name of the RPC handler through which nodes request each other's periods of availability.
pub(crate) const HANDLER_NAME: &str = "availability";
/// Asks for the periods of scraping. Any other request asks for those of storing.
const SCRAPING_REQUEST: &[u8] = b"scraping";
/// The timeout for fetching the periods of another node, or recording one's own.
const TIMEOUT: Duration = Duration::from_secs(2);

impl Tracker {
    /// Adds the periods that the other nodes have seen, and at first also the recorded ones.
    pub(crate) async fn fetch_history(&self) {
        let mut fetched_at = self.fetched_at.lock().await;
        if fetched_at.is_some_and(|at| at.elapsed() < OBSERVE_INTERVAL) {
            return;
        }
        // Peers that were cut off need a moment after an outage to be reached again.
        let until = self.clock.now_ms() - TOLERATED_GAP;
        if self.fetch_scraping_history().await
            && let Some(periods) = self.request_periods(&[]).await
        {
            let periods = periods.into_iter().flatten();
            self.storing.lock().add(periods, self.clock.now_ms());
            self.confirmed_until.store(until, Ordering::Relaxed);
        }
        if self.recorded_since.get().is_none() {
            self.load_recorded_periods();
        }
        *fetched_at = Some(Instant::now());
    }

    fn load_recorded_periods(&self) {
        let now = self.clock.now_ms();
        let record: Option<PeriodsRecord> = records::read(&*self.records, PERIODS_KEY, None);
        let (since, mut periods) = record.unwrap_or((now, Vec::new()));
        self.scraping.lock().recorded = self.read_scraping_outages();
        let mut storing = self.storing.lock();
        // A crash does not record the end of its period, but each evaluation shows that it lasted.
        let known_from = storing.as_slice().first().map_or(now, |it| it.0);
        match (
            ruler::read_last_evaluation_time(&*self.records, known_from),
            periods.last_mut(),
        ) {
            (Ok(Some(time)), Some((_, last))) => *last = time.max(*last),
            (Ok(time), _) => periods.extend(time.map(|time| (time, time))),
            (Err(error), _) => {
                tracing::error!(%error, "failed to read when rules were last evaluated")
            }
        }
        storing.add(periods, now);
        self.recorded_since.get_or_init(|| since);
    }

    fn read_scraping_outages(&self) -> Vec<(i64, i64)> {
        records::read(&*self.records, SCRAPING_OUTAGES_KEY, None).unwrap_or_default()
    }

    /// Records an outage of scraping that has ended, so that its holds outlast a restart.
    pub(crate) async fn record_scraping_outages(&self) {
        let (read, now) = (|| self.read_scraping_outages(), self.clock.now_ms());
        let outages = self.scraping.lock().outages_to_record(read, now);
        if let Some(outages) = outages {
            let write = records::write(&*self.records, SCRAPING_OUTAGES_KEY, &outages);
            // A failure is logged, and the next observation tries again.
            write.await;
        }
    }

    /// Records the periods if a new one has begun, and returns whether the record has it.
    pub(crate) async fn record_new_period(&self) -> bool {
        let is_recorded = || {
            let record: Option<PeriodsRecord> = records::read(&*self.records, PERIODS_KEY, None);
            let recorded = record.and_then(|(_, periods)| periods.last().map(|it| it.0));
            let current = self.storing.lock().as_slice().last().map(|it| it.0);
            self.recorded_since.get().is_some() && current <= recorded
        };
        if !is_recorded() {
            // The cluster may have worked without this node.
            self.fetch_history().await;
            if !is_recorded() {
                self.record_periods().await;
            }
        }
        is_recorded()
    }

    /// Takes the place of evaluations, which otherwise show after a crash until when the cluster worked.
    pub(crate) async fn record_that_period_lasts(&self) {
        let record: Option<PeriodsRecord> = records::read(&*self.records, PERIODS_KEY, None);
        let recorded = record.and_then(|(_, periods)| periods.last().map(|it| it.1));
        if recorded < Some(self.clock.now_ms() - TOLERATED_GAP) {
            self.record_periods().await;
        }
    }

    /// Records until when the cluster has worked. Call this when the node stops, so that a quick
    /// restart is known to have been quick. It fails if the other nodes have stopped already.
    pub async fn record_periods(&self) {
        if let Some(since) = self.recorded_since.get() {
            let record: PeriodsRecord = (*since, self.storing.lock().as_slice().to_vec());
            let write = records::write(&*self.records, PERIODS_KEY, &record);
            if tokio::time::timeout(TIMEOUT / 2, write).await.is_err() {
                tracing::info!(
                    "the periods without an outage are not recorded; rules may wait longer after the next start"
                );
            }
        }
    }

    pub(crate) fn has_scraping_history(&self) -> bool {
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
        // Only storage nodes are asked, because they notice full disks themselves.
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

impl Responder for Tracker {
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
