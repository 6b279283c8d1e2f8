//! Cluster time: the median of the storage nodes' wall clocks.
//!
//! Nodes compare timestamps that other nodes have recorded: those of samples, the next evaluation
//! time of a rule group, or the end of an alert. A node whose wall clock is wrong or jumps therefore
//! takes the time from the storage nodes, and advances it with its monotonic clock between two
//! polls. Stateless nodes have no say, so starting or stopping them never moves the time.

mod estimate;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use futures::future::{join, join_all};
use model::NodeId;
use model::seam::Clock;
use model::time::format_duration;
use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Registry, Unit};
use tokio::time::Instant;

use crate::context::Context;
use crate::messages::{Request, Response};
use crate::meta::Cluster;
use estimate::{MAX_DEVIATION_MS, MAX_SKEW_MS, Poll, Reading, next_offset};

/// The interval between checks of whether the local clock has jumped.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between polls of the members' clocks while the local clock runs steadily.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between polls until the cluster time is known.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a starting node whose peers disagree waits for further clocks before it picks one.
const TIE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a member may take to report its time.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// The sentinel value of `AgreedClock::offset` until the cluster time is known.
const UNKNOWN_OFFSET: i64 = i64::MIN;
/// The topic of the note on wrong clocks in the cluster status.
const NOTE_TOPIC: &str = "wrong clocks";

/// This node's estimate of the cluster time. Follows the local wall clock while that clock is
/// correct.
pub(crate) struct AgreedClock {
    local_clock: Arc<dyn Clock>,
    /// Cluster time minus monotonic time, in ms.
    offset: AtomicI64,
    /// The names of the members whose clocks were wrong in the last poll, and how many ms each was
    /// ahead.
    wrong_clocks: Mutex<Vec<(String, i64)>>,
}

impl AgreedClock {
    pub(crate) fn new(local_clock: Arc<dyn Clock>) -> Self {
        Self {
            local_clock,
            offset: AtomicI64::new(UNKNOWN_OFFSET),
            wrong_clocks: Mutex::default(),
        }
    }

    fn monotonic_ms(&self) -> i64 {
        i64::try_from(self.local_clock.monotonic_time().as_millis()).unwrap_or(i64::MAX)
    }

    fn wall_clock_offset(&self) -> i64 {
        self.local_clock
            .now_ms()
            .saturating_sub(self.monotonic_ms())
    }

    fn cluster_offset(&self) -> Option<i64> {
        Some(self.offset.load(Ordering::Relaxed)).filter(|offset| *offset != UNKNOWN_OFFSET)
    }

    /// Whether this node has learned the cluster time. Until then it uses its own wall clock.
    pub(crate) fn is_known(&self) -> bool {
        self.cluster_offset().is_some()
    }

    pub(crate) fn wrong_clocks(&self) -> Vec<(String, i64)> {
        self.wrong_clocks.lock().clone()
    }

    /// Returns the cluster time, given that the local wall clock shows `local_ms`.
    fn correct(&self, local_ms: i64) -> i64 {
        self.cluster_offset()
            .map(|offset| self.monotonic_ms().saturating_add(offset))
            .filter(|expected| local_ms.abs_diff(*expected) > MAX_DEVIATION_MS.unsigned_abs())
            .unwrap_or(local_ms)
    }

    pub(crate) fn register_metric(self: &Arc<Self>, registry: &mut Registry) {
        registry.register_with_unit(
            "isobar_cluster_clock_offset",
            "How far this node's wall clock is ahead of the cluster's; negative if it is behind",
            Unit::Seconds,
            OffsetGauge(Arc::clone(self)),
        );
    }

    /// Reads a clock of each of `nodes` that responds to `request`. `own` is that of this node.
    async fn read_clocks(
        &self,
        context: &Context,
        nodes: Vec<NodeId>,
        request: &Request,
        own: Option<i64>,
    ) -> BTreeMap<NodeId, Reading> {
        let read = |node| async move {
            if node == context.node {
                return Some((node, Reading::exact(own?)));
            }
            let sent = self.monotonic_ms();
            let timeout = context.raft.timeouts.rpc_timeout;
            // An unreachable member is reported elsewhere.
            let Ok(Response::Clock(time)) = context.send_request(node, request, timeout).await
            else {
                return None;
            };
            let (min, max) = (
                time.saturating_sub(self.monotonic_ms()),
                time.saturating_sub(sent),
            );
            Some((node, Reading { min, max }))
        };
        join_all(nodes.into_iter().map(read))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Polls the members and updates the cluster time. `tied_since` is when a poll first found a
    /// quorum that neither knew the time nor agreed on it.
    async fn synchronize(
        &self,
        context: &Context,
        cluster: &Cluster,
        tied_since: &mut Option<Instant>,
    ) {
        let members = cluster.members.keys().copied().collect();
        let storage: Vec<NodeId> = cluster.storage_members().map(|(node, _)| node).collect();
        let (current, own) = (self.cluster_offset(), self.wall_clock_offset());
        let (wall_clocks, estimates) = join(
            self.read_clocks(context, members, &Request::Clock, Some(own)),
            self.read_clocks(context, storage.clone(), &Request::ClusterTime, current),
        )
        .await;

        let poll = Poll {
            storage_nodes: storage.len(),
            wall_clocks: storage
                .iter()
                .filter_map(|node| wall_clocks.get(node).copied())
                .collect(),
            reference: estimates.into_values().next(),
        };
        let time = poll
            .cluster_time()
            .or(current.map(Reading::exact))
            .or_else(|| {
                poll.break_tie().filter(|_| {
                    tied_since.get_or_insert_with(Instant::now).elapsed() >= TIE_TIMEOUT
                })
            });
        let Some(time) = time else { return };
        let offset = next_offset(time, current, own);
        self.offset.store(offset, Ordering::Relaxed);

        let skews = wall_clocks
            .into_iter()
            .map(|(node, clock)| (context.node_name(node), clock.ahead_of(offset)));
        let wrong = skews.filter(|(_, ahead_ms)| ahead_ms.saturating_abs() > MAX_SKEW_MS);
        self.report_wrong_clocks(context, wrong.collect());
    }

    fn report_wrong_clocks(&self, context: &Context, mut wrong: Vec<(String, i64)>) {
        wrong.sort_unstable();
        let previous = std::mem::replace(&mut *self.wrong_clocks.lock(), wrong.clone());
        let mut sentences = Vec::new();
        for (name, ahead_ms) in &wrong {
            if previous.iter().all(|(other, _)| other != name) {
                tracing::warn!(
                    node = name,
                    ahead_ms,
                    "a node's wall clock is wrong; the cluster's time is used instead"
                );
            }
            let rounded =
                format_duration(ahead_ms.saturating_abs().saturating_add(500) / 1000 * 1000);
            let direction = if *ahead_ms > 0 { "ahead of" } else { "behind" };
            sentences.push(format!(
                "the clock of node {name} is {rounded} {direction} the cluster's"
            ));
        }

        let mut notes = context.notes.lock();
        if sentences.is_empty() {
            notes.remove(NOTE_TOPIC);
        } else {
            notes.insert(
                NOTE_TOPIC,
                format!("{}: check time synchronization", sentences.join(", ")),
            );
        }
    }
}

impl Clock for AgreedClock {
    fn now_ms(&self) -> i64 {
        self.correct(self.local_clock.now_ms())
    }

    fn monotonic_time(&self) -> Duration {
        self.local_clock.monotonic_time()
    }
}

/// The difference between the local wall clock and the cluster time, read when it is scraped.
struct OffsetGauge(Arc<AgreedClock>);

impl std::fmt::Debug for OffsetGauge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("OffsetGauge")
    }
}

impl EncodeMetric for OffsetGauge {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        let local_ms = self.0.local_clock.now_ms();
        encoder.encode_gauge(&(local_ms.saturating_sub(self.0.correct(local_ms)) as f64 / 1e3))
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}

/// Returns the wall clocks, in ms, of the other storage nodes that respond.
pub(crate) async fn fetch_peer_times(context: &Context, cluster: &Cluster) -> Vec<i64> {
    let peers = cluster
        .storage_members()
        .map(|(node, _)| node)
        .filter(|node| *node != context.node);
    let requests = peers.map(|node| context.send_request(node, &Request::Clock, RPC_TIMEOUT));
    let times = join_all(requests.collect::<Vec<_>>())
        .await
        .into_iter()
        .filter_map(|response| match response {
            Ok(Response::Clock(now)) => Some(now),
            // A member that did not report its time is left out of the result.
            Ok(_) | Err(_) => None,
        });
    times.collect()
}

/// Spawns the task that synchronizes `time` with the members' wall clocks until the node stops.
pub(crate) fn start_clock_sync(context: &Arc<Context>, time: &Arc<AgreedClock>) {
    let context = Arc::clone(context);
    let time = Arc::clone(time);
    context.raft.data_runtime.clone().spawn(async move {
        // The time of the last poll, and the offset of the local wall clock then.
        let mut last_poll: Option<(Instant, i64)> = None;
        let mut tied_since = None;

        while !context.stopping.load(Ordering::Relaxed) {
            let own = time.wall_clock_offset();
            let is_due = last_poll.is_none_or(|(at, offset)| {
                at.elapsed() >= POLL_INTERVAL
                    || own.abs_diff(offset) > MAX_DEVIATION_MS.unsigned_abs()
            });
            if is_due && let Some(cluster) = context.cluster.load_full() {
                let was_known = time.is_known();
                time.synchronize(&context, &cluster, &mut tied_since).await;
                // The first estimate is refined soon, because its requests may have had to connect.
                last_poll = was_known.then(|| (Instant::now(), own));
            }
            let delay = if last_poll.is_some() {
                CHECK_INTERVAL
            } else {
                STARTUP_POLL_INTERVAL
            };
            tokio::time::sleep(delay).await;
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    /// A mock clock: wall time and monotonic time, in ms.
    #[derive(Default)]
    struct MockClock(AtomicI64, AtomicI64);

    impl Clock for MockClock {
        fn now_ms(&self) -> i64 {
            self.0.load(Ordering::Relaxed)
        }

        fn monotonic_time(&self) -> Duration {
            Duration::from_millis(self.1.load(Ordering::Relaxed).unsigned_abs())
        }
    }

    #[test]
    fn clock_step_is_ignored_until_peers_agree() {
        let local_clock = Arc::new(MockClock::default());
        let time = AgreedClock::new(Arc::clone(&local_clock) as _);
        local_clock.0.store(HOUR, Ordering::Relaxed);
        assert_eq!(time.now_ms(), HOUR, "no peer time is known yet");

        time.offset.store(HOUR, Ordering::Relaxed);
        local_clock.1.store(10_000, Ordering::Relaxed);
        for (wall, expected) in [
            (HOUR + 10_000, HOUR + 10_000),
            // Small corrections of the wall clock are followed.
            (HOUR + 10_040, HOUR + 10_040),
            (HOUR + 10_900, HOUR + 10_000),
            (3 * HOUR, HOUR + 10_000),
            (0, HOUR + 10_000),
        ] {
            local_clock.0.store(wall, Ordering::Relaxed);
            assert_eq!(time.now_ms(), expected, "{wall}");
        }

        local_clock.0.store(3 * HOUR, Ordering::Relaxed);
        time.offset
            .store(time.wall_clock_offset(), Ordering::Relaxed);
        assert_eq!(time.now_ms(), 3 * HOUR);
    }
}
