//! Cluster time: the wall clock that a quorum of the members agrees on.
//!
//! Lease holders compare timestamps recorded by different nodes, such as the next evaluation time
//! of a rule group or the end of an alert. A node whose wall clock is wrong or jumps therefore
//! takes the time from the other nodes, and advances it with its monotonic clock between two
//! checks.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use model::seam::Clock;
use tokio::time::Instant;

use crate::context::Context;
use crate::messages::{Request, Response};
use crate::meta::Cluster;

/// Wall clocks agree if they differ by at most this many ms. Allows for the latency of responses.
const MAX_SKEW_MS: i64 = 5_000;
/// How far the local wall clock may deviate from the cluster time, in ms. A clock that deviates
/// more was stepped or runs at the wrong rate.
const MAX_DEVIATION_MS: i64 = 1_000;
/// The interval between checks of the local clock.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between polls of the peers' clocks while the local clock is as expected.
const PEER_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// How long a member may take to report its time.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// The sentinel value of `AgreedClock::offset` until a quorum has agreed on the time.
const UNKNOWN_OFFSET: i64 = i64::MIN;

/// This node's estimate of the cluster time. Follows the local wall clock while that clock is
/// correct.
pub(crate) struct AgreedClock {
    local_clock: Arc<dyn Clock>,
    /// Cluster time minus monotonic time, in ms.
    offset: AtomicI64,
}

impl AgreedClock {
    pub(crate) fn new(local_clock: Arc<dyn Clock>) -> Self {
        Self {
            local_clock,
            offset: AtomicI64::new(UNKNOWN_OFFSET),
        }
    }

    fn monotonic_ms(&self) -> i64 {
        i64::try_from(self.local_clock.monotonic_time().as_millis()).unwrap_or(i64::MAX)
    }

    /// Returns the time that the local wall clock should show, or `None` until a quorum has agreed
    /// on the time.
    fn expected_wall_time_ms(&self) -> Option<i64> {
        let offset = self.offset.load(Ordering::Relaxed);
        (offset != UNKNOWN_OFFSET).then(|| self.monotonic_ms().saturating_add(offset))
    }

    /// Sets the cluster time to `now_ms` by recomputing its offset from the monotonic clock.
    fn set_cluster_time(&self, now_ms: i64) {
        self.offset.store(
            now_ms.saturating_sub(self.monotonic_ms()),
            Ordering::Relaxed,
        );
    }
}

impl Clock for AgreedClock {
    fn now_ms(&self) -> i64 {
        let local_ms = self.local_clock.now_ms();
        self.expected_wall_time_ms()
            .filter(|expected| local_ms.abs_diff(*expected) > MAX_DEVIATION_MS.unsigned_abs())
            .unwrap_or(local_ms)
    }

    fn monotonic_time(&self) -> Duration {
        self.local_clock.monotonic_time()
    }
}

/// Returns the time in ms on which the clocks of a quorum of the `members` nodes agree, preferring
/// the local time `local_ms` if it agrees too. Returns `None` if no quorum agrees or too few clocks
/// are known.
fn time_agreed_by_quorum(local_ms: i64, peer_times: &[i64], members: usize) -> Option<i64> {
    let mut times: Vec<i64> = peer_times.iter().copied().chain([local_ms]).collect();
    times.sort_unstable();
    let quorum = members / 2 + 1;
    let agreeing = times
        .windows(quorum)
        .find(|window| window[quorum - 1].saturating_sub(window[0]) <= MAX_SKEW_MS)?;
    let median = agreeing[quorum / 2];
    Some(if local_ms.abs_diff(median) <= MAX_SKEW_MS.unsigned_abs() {
        local_ms
    } else {
        median
    })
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
        let mut last_poll: Option<Instant> = None;
        let mut was_wrong = false;

        while !context.stopping.load(Ordering::Relaxed) {
            let local_ms = context.clock.now_ms();
            let expected = time.expected_wall_time_ms();
            let is_wrong = expected.is_none_or(|at| local_ms.abs_diff(at) > MAX_DEVIATION_MS.unsigned_abs());

            if (is_wrong || last_poll.is_none_or(|at| at.elapsed() >= PEER_POLL_INTERVAL))
                && let Some(cluster) = context.cluster.load_full()
            {
                last_poll = Some(Instant::now());
                let peer_times = fetch_peer_times(&context, &cluster).await;
                let local_ms = context.clock.now_ms();
                if let Some(now) =
                    time_agreed_by_quorum(local_ms, &peer_times, cluster.storage_members().count() + usize::from(!context.config.is_storage_node))
                {
                    time.set_cluster_time(now);
                    let is_off = local_ms.abs_diff(now) > MAX_DEVIATION_MS.unsigned_abs();
                    if is_off && !was_wrong {
                        let ahead_ms = local_ms.saturating_sub(now);
                        tracing::warn!(
                            ahead_ms,
                            "this node's wall clock is wrong; rules and alerts use the time of the other nodes"
                        );
                    }
                    was_wrong = is_off;
                }
            }

            tokio::time::sleep(CHECK_INTERVAL).await;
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
    fn quorum_of_node_clocks_determines_the_cluster_time() {
        for (local_ms, peer_times, members, expected) in [
            (5, vec![], 1, Some(5)),
            (5, vec![900, 7], 3, Some(5)),
            (HOUR, vec![900, 7], 3, Some(900)),
            (-HOUR, vec![900, 7], 3, Some(900)),
            // No quorum agrees: only two of three clocks are known and they differ, or all three
            // differ.
            (HOUR, vec![7], 3, None),
            (HOUR, vec![7, -HOUR], 3, None),
            (5, vec![], 3, None),
            (5, vec![7], 2, Some(5)),
            (5, vec![HOUR], 2, None),
            (HOUR, vec![HOUR, 1, 2, 3], 5, Some(2)),
        ] {
            assert_eq!(
                time_agreed_by_quorum(local_ms, &peer_times, members),
                expected,
                "{local_ms} {peer_times:?} of {members}"
            );
        }
    }

    #[test]
    fn clock_step_is_ignored_until_peers_agree() {
        let local_clock = Arc::new(MockClock::default());
        let time = AgreedClock::new(Arc::clone(&local_clock) as _);
        local_clock.0.store(HOUR, Ordering::Relaxed);
        assert_eq!(time.now_ms(), HOUR, "no peer time is known yet");

        time.set_cluster_time(HOUR);
        local_clock.1.store(10_000, Ordering::Relaxed);
        for (wall, expected) in [
            (HOUR + 10_000, HOUR + 10_000),
            // Small corrections of the wall clock are followed.
            (HOUR + 10_900, HOUR + 10_900),
            (3 * HOUR, HOUR + 10_000),
            (0, HOUR + 10_000),
        ] {
            local_clock.0.store(wall, Ordering::Relaxed);
            assert_eq!(time.now_ms(), expected, "{wall}");
        }

        local_clock.0.store(3 * HOUR, Ordering::Relaxed);
        time.set_cluster_time(3 * HOUR);
        assert_eq!(time.now_ms(), 3 * HOUR);
    }
}
