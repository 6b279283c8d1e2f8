//! Tracks when the cluster accepted samples, and provides the banner for a lost quorum.
//!
//! Each node records when it was running and could store samples of every shard. Ingestion was
//! available at a given time if any node recorded that: losing one node is not an outage, but a
//! frozen single node or a lost quorum is.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::Notifications;
use futures::future::join_all;
use model::Failure;
use model::seam::{BoxFuture, Clock};
use parking_lot::Mutex;
use replication::Replication;
use replication::coordination::Responder;

/// The name of the RPC handler through which nodes request each other's periods of ingestion
/// availability.
const HANDLER_NAME: &str = "availability";
/// The interval between two checks of whether ingestion is available.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(500);
/// The longest gap in ingestion availability that does not count as an outage, in ms. Remote-write
/// senders wait this long for a leader election.
const TOLERATED_GAP_MS: i64 = 3_000;
/// The maximum number of availability periods (spans) that a node keeps.
const MAX_SPANS: usize = 64;
/// The timeout for fetching the availability periods of another node.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The number of consecutive observations without a quorum after which the web UI shows the banner.
const BANNER_AFTER: u32 = 4;

/// The banner for a lost quorum in the web UI. `banner.js` recognizes it by its first words.
const QUORUM_LOST: &str = "Quorum lost: this node cannot reach a quorum of the replicas. Writes, queries and rule evaluations fail, and alerts are \
     shown in their last known state. See the Cluster page.";

/// The periods in which one node observed that ingestion was available: first and last time of
/// each, in ms, oldest first.
#[derive(Debug, Default)]
struct Spans(VecDeque<(i64, i64)>);

impl Spans {
    /// Returns whether the last availability period is still ongoing at `now`, allowing for the
    /// tolerated gap.
    fn is_last_availability_period_ongoing(&self, now: i64) -> bool {
        self.0
            .back()
            .is_some_and(|(_, last)| (now - last).abs() <= TOLERATED_GAP_MS)
    }

    /// Records that ingestion is available at `now`.
    fn record_ingestion_available(&mut self, now: i64) {
        match self
            .is_last_availability_period_ongoing(now)
            .then(|| self.0.back_mut())
            .flatten()
        {
            Some((_, last)) => *last = now.max(*last),
            None => {
                // Discard availability periods that lie in the future: they were recorded while the
                // clock was wrong.
                self.0.retain(|(_, last)| *last < now);
                self.0.push_back((now, now));
                self.0.drain(..self.0.len().saturating_sub(MAX_SPANS));
            }
        }
    }

    /// Returns the availability periods as of `now`. An ongoing period is assumed to continue.
    fn availability_periods_as_of(&self, now: i64) -> Vec<(i64, i64)> {
        let mut spans = Vec::from(self.0.clone());
        if let Some((_, last)) = spans
            .last_mut()
            .filter(|_| self.is_last_availability_period_ongoing(now))
        {
            *last = now + TOLERATED_GAP_MS;
        }
        spans
    }
}

fn any_period_contains_time(spans: &[(i64, i64)], time: i64) -> bool {
    spans
        .iter()
        .any(|(first, last)| (*first..=*last).contains(&time))
}

/// The periods of ingestion availability that this node has observed, and those that the other
/// nodes last reported.
pub(super) struct Availability {
    replication: Weak<Replication>,
    clock: Arc<dyn Clock>,
    local_spans: Mutex<Spans>,
    /// The availability periods of all other nodes, and the time at which they were fetched, in ms.
    peer_spans: tokio::sync::Mutex<(Vec<(i64, i64)>, i64)>,
}

impl Availability {
    /// Starts tracking whether ingestion is available, until the node stops. Must be called inside
    /// a Tokio runtime.
    pub(super) fn start_tracking_ingestion_availability(
        replication: &Arc<Replication>,
        notifications: Arc<Notifications>,
    ) -> Arc<Self> {
        let availability = Arc::new(Self {
            replication: Arc::downgrade(replication),
            clock: replication.cluster_wall_clock(),
            local_spans: Mutex::default(),
            peer_spans: tokio::sync::Mutex::default(),
        });
        replication
            .coordinator()
            .register_peer_request_handler(HANDLER_NAME, Arc::clone(&availability) as _);
        tokio::spawn(Arc::clone(&availability).poll_ingestion_availability(notifications));
        availability
    }

    async fn poll_ingestion_availability(self: Arc<Self>, notifications: Arc<Notifications>) {
        let mut checks_without_quorum = 0u32;
        while let Some(replication) = self.replication.upgrade() {
            let now = self.clock.now_ms();
            let is_open = self
                .local_spans
                .lock()
                .is_last_availability_period_ongoing(now);
            // After an outage, a new availability period starts only once the shards have leaders.
            if replication.can_ingest() && (is_open || replication.is_caught_up()) {
                self.local_spans.lock().record_ingestion_available(now);
            }

            checks_without_quorum = if replication.has_lost_quorum() {
                checks_without_quorum.saturating_add(1)
            } else {
                0
            };
            notifications.set_banner_active(
                QUORUM_LOST,
                checks_without_quorum >= BANNER_AFTER,
                now,
            );
            drop(replication);
            tokio::time::sleep(OBSERVE_INTERVAL).await;
        }
    }

    fn local_availability_periods(&self) -> Vec<(i64, i64)> {
        self.local_spans
            .lock()
            .availability_periods_as_of(self.clock.now_ms())
    }

    /// Returns whether any node observed that ingestion was available at `time`, in ms.
    pub(super) async fn was_ingestion_available_at(&self, time: i64) -> bool {
        if any_period_contains_time(&self.local_availability_periods(), time) {
            return true;
        }

        let mut peer_spans = self.peer_spans.lock().await;
        if (time > peer_spans.1 || peer_spans.1 > self.clock.now_ms())
            && let Some(replication) = self.replication.upgrade()
        {
            let coordinator = replication.coordinator();
            let members = replication
                .member_names()
                .into_iter()
                .filter(|(node, _)| *node != replication.node_id());
            // A node that does not respond contributes no availability periods.
            let responses = members.map(|(node, _)| {
                let response = tokio::time::timeout(
                    TIMEOUT,
                    coordinator.send_request_to_node(node, HANDLER_NAME, Vec::new()),
                );
                async {
                    serde_json::from_slice::<Vec<(i64, i64)>>(&response.await.ok()?.ok()?).ok()
                }
            });
            let spans = join_all(responses.collect::<Vec<_>>())
                .await
                .into_iter()
                .flatten()
                .flatten()
                .collect();
            *peer_spans = (spans, self.clock.now_ms());
        }

        any_period_contains_time(&peer_spans.0, time)
    }
}

impl Responder for Availability {
    fn respond(&self, _request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async {
            serde_json::to_vec(&self.local_availability_periods())
                .map_err(|error| Failure::internal(error.to_string()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_gap_longer_than_an_election_is_an_outage() {
        let mut spans = Spans::default();
        [1_000, 1_500, 4_000]
            .into_iter()
            .for_each(|now| spans.record_ingestion_available(now));
        assert!(any_period_contains_time(
            &spans.availability_periods_as_of(6_000),
            5_500
        ));
        // A process that resumes after a freeze reports the outage even before its next
        // observation.
        assert!(!any_period_contains_time(
            &spans.availability_periods_as_of(40_000),
            5_500
        ));
        spans.record_ingestion_available(40_000);
        let seen = [500, 3_000, 39_000, 40_500]
            .map(|at| any_period_contains_time(&spans.availability_periods_as_of(41_000), at));
        assert_eq!(seen, [false, true, false, true]);
    }

    #[test]
    fn availability_periods_are_bounded_and_future_ones_are_dropped() {
        let mut spans = Spans::default();
        (1..1_000).for_each(|n| spans.record_ingestion_available(n * 10_000));
        assert_eq!(spans.0.len(), MAX_SPANS);
        spans.record_ingestion_available(5_000);
        assert_eq!(spans.0, [(5_000, 5_000)]);
    }
}
