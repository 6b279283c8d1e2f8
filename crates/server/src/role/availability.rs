//! Tracks when the cluster accepted samples, and provides the banner for a lost quorum.
//!
//! Each node records when it was running and could store samples of every shard. Ingestion was available at a time if any
//! node says so: losing one node is no outage, but a frozen single node or a lost quorum is.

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

/// The name under which nodes ask each other.
const NAME: &str = "availability";
/// Between two observations.
const INTERVAL: Duration = Duration::from_millis(500);
/// A pause up to this long is no outage, ms: senders wait as long for an election.
const TOLERATED: i64 = 3_000;
/// Spans that a node remembers.
const SPANS: usize = 64;
/// How long another node may take to respond.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Observations in a row without a quorum before pages show it.
const BANNER_AFTER: u32 = 4;

/// Shown at the top of pages. `banner.js` knows it by its beginning.
const QUORUM_LOST: &str = "Quorum lost: this node cannot reach a quorum of the replicas. Writes, queries and rule evaluations fail, and alerts are \
     shown in their last known state. See the Cluster page.";

/// When one node saw ingestion available: first and last time of each span, ms, oldest first.
#[derive(Debug, Default)]
struct Spans(VecDeque<(i64, i64)>);

impl Spans {
    /// Whether the last span reaches up to `now`, but for a tolerated pause.
    fn is_open(&self, now: i64) -> bool {
        self.0.back().is_some_and(|(_, last)| (now - last).abs() <= TOLERATED)
    }

    /// Notes that ingestion is available at `now`.
    fn extend(&mut self, now: i64) {
        match self.is_open(now).then(|| self.0.back_mut()).flatten() {
            Some((_, last)) => *last = now.max(*last),
            None => {
                // Times ahead are those of a clock that was wrong.
                self.0.retain(|(_, last)| *last < now);
                self.0.push_back((now, now));
                self.0.drain(..self.0.len().saturating_sub(SPANS));
            }
        }
    }

    /// The spans as of `now`; one that is open is expected to go on.
    fn as_of(&self, now: i64) -> Vec<(i64, i64)> {
        let mut spans = Vec::from(self.0.clone());
        if let Some((_, last)) = spans.last_mut().filter(|_| self.is_open(now)) {
            *last = now + TOLERATED;
        }
        spans
    }
}

fn covers(spans: &[(i64, i64)], at: i64) -> bool {
    spans.iter().any(|(first, last)| (*first..=*last).contains(&at))
}

/// What this node has seen, and what the others said last.
pub(super) struct Availability {
    replication: Weak<Replication>,
    clock: Arc<dyn Clock>,
    own: Mutex<Spans>,
    /// The spans of all other nodes, and when they responded, ms.
    others: tokio::sync::Mutex<(Vec<(i64, i64)>, i64)>,
}

impl Availability {
    /// Observes until the node stops. Must be called inside a runtime.
    pub(super) fn start(replication: &Arc<Replication>, notifications: Arc<Notifications>) -> Arc<Self> {
        let availability = Arc::new(Self {
            replication: Arc::downgrade(replication),
            clock: replication.agreed_clock(),
            own: Mutex::default(),
            others: tokio::sync::Mutex::default(),
        });
        replication.duties().answer(NAME, Arc::clone(&availability) as _);
        tokio::spawn(Arc::clone(&availability).observe(notifications));
        availability
    }

    async fn observe(self: Arc<Self>, notifications: Arc<Notifications>) {
        let mut without_quorum = 0u32;
        while let Some(replication) = self.replication.upgrade() {
            let now = self.clock.now_ms();
            let is_open = self.own.lock().is_open(now);
            // After an outage the shards need leaders first.
            if replication.can_ingest() && (is_open || replication.caught_up()) {
                self.own.lock().extend(now);
            }
            without_quorum = if replication.has_lost_quorum() { without_quorum.saturating_add(1) } else { 0 };
            notifications.set(QUORUM_LOST, without_quorum >= BANNER_AFTER, now);
            drop(replication);
            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn own(&self) -> Vec<(i64, i64)> {
        self.own.lock().as_of(self.clock.now_ms())
    }

    /// Whether some node saw ingestion available at `at`, ms.
    pub(super) async fn was_ingesting(&self, at: i64) -> bool {
        if covers(&self.own(), at) {
            return true;
        }
        let mut others = self.others.lock().await;
        if (at > others.1 || others.1 > self.clock.now_ms())
            && let Some(replication) = self.replication.upgrade()
        {
            let duties = replication.duties();
            let members = replication.members().into_iter().filter(|(node, _)| *node != replication.node());
            // A node that does not respond is no witness.
            let asked = members.map(|(node, _)| {
                let response = tokio::time::timeout(TIMEOUT, duties.ask_node(node, NAME, Vec::new()));
                async { serde_json::from_slice::<Vec<(i64, i64)>>(&response.await.ok()?.ok()?).ok() }
            });
            let spans = join_all(asked.collect::<Vec<_>>()).await.into_iter().flatten().flatten().collect();
            *others = (spans, self.clock.now_ms());
        }
        covers(&others.0, at)
    }
}

impl Responder for Availability {
    fn answer(&self, _request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async {
            serde_json::to_vec(&self.own()).map_err(|error| Failure::internal(error.to_string()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pause_longer_than_an_election_is_an_outage() {
        let mut spans = Spans::default();
        [1_000, 1_500, 4_000].into_iter().for_each(|now| spans.extend(now));
        assert!(covers(&spans.as_of(6_000), 5_500));
        // A process that thaws knows of the outage before its next observation.
        assert!(!covers(&spans.as_of(40_000), 5_500));
        spans.extend(40_000);
        let seen = [500, 3_000, 39_000, 40_500].map(|at| covers(&spans.as_of(41_000), at));
        assert_eq!(seen, [false, true, false, true]);
    }

    #[test]
    fn spans_are_bounded_and_none_lies_ahead() {
        let mut spans = Spans::default();
        (1..1_000).for_each(|n| spans.extend(n * 10_000));
        assert_eq!(spans.0.len(), SPANS);
        spans.extend(5_000);
        assert_eq!(spans.0, [(5_000, 5_000)]);
    }
}
