//! Cluster time: the wall clock that a quorum of the members agrees on.
//!
//! Lease holders compare timestamps recorded by different nodes, such as the next evaluation time of a rule group or the end
//! of an alert. A node whose wall clock is wrong or jumps therefore follows the others' clocks, and its monotonic clock
//! between two checks.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use model::seam::Clock;
use tokio::time::Instant;

use crate::context::Context;
use crate::messages::{Request, Response};
use crate::meta::Cluster;

/// Wall clocks agree that differ by no more than this, ms: answers take a while, too.
const CLOSE_MS: i64 = 5_000;
/// How far the own wall clock may be from where it is expected, ms: more is a clock that was set, or runs wrongly.
const STEP_MS: i64 = 1_000;
/// Between two looks at the own clock.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Between two questions to the others while the own clock is as expected.
const ASK: Duration = Duration::from_secs(30);
/// How long a member may take to say what time it is.
const ANSWER: Duration = Duration::from_secs(1);
/// Before anything is known of the others.
const UNKNOWN: i64 = i64::MIN;

/// The cluster's time, as a node knows it: its own clock's where that is right.
pub(crate) struct AgreedClock {
    own: Arc<dyn Clock>,
    /// What has to be added to monotonic time, ms.
    offset: AtomicI64,
}

impl AgreedClock {
    pub(crate) fn new(own: Arc<dyn Clock>) -> Self {
        Self { own, offset: AtomicI64::new(UNKNOWN) }
    }

    fn monotonic_ms(&self) -> i64 {
        i64::try_from(self.own.monotonic().as_millis()).unwrap_or(i64::MAX)
    }

    /// Where the own wall clock should be; `None` before anything is known.
    fn expected(&self) -> Option<i64> {
        let offset = self.offset.load(Ordering::Relaxed);
        (offset != UNKNOWN).then(|| self.monotonic_ms().saturating_add(offset))
    }

    /// From now on it is `now`, ms.
    fn set(&self, now: i64) {
        self.offset.store(now.saturating_sub(self.monotonic_ms()), Ordering::Relaxed);
    }
}

impl Clock for AgreedClock {
    fn now_ms(&self) -> i64 {
        let own = self.own.now_ms();
        self.expected().filter(|expected| own.abs_diff(*expected) > STEP_MS.unsigned_abs()).unwrap_or(own)
    }

    fn monotonic(&self) -> Duration {
        self.own.monotonic()
    }
}

/// The time on which more than half of the clocks of `members` nodes agree, ms: `own` where it is among them. `None` when no
/// majority does, be it that too few of the others are known.
fn agreed(own: i64, others: &[i64], members: usize) -> Option<i64> {
    let mut all: Vec<i64> = others.iter().copied().chain([own]).collect();
    all.sort_unstable();
    let most = members / 2 + 1;
    let close = all.windows(most).find(|some| some[most - 1].saturating_sub(some[0]) <= CLOSE_MS)?;
    let middle = close[most / 2];
    Some(if own.abs_diff(middle) <= CLOSE_MS.unsigned_abs() { own } else { middle })
}

/// The wall clocks of the other members that store, as far as they answer, ms.
pub(crate) async fn others(context: &Context, cluster: &Cluster) -> Vec<i64> {
    let others = cluster.storing().map(|(node, _)| node).filter(|node| *node != context.node);
    let asked = others.map(|node| context.request(node, &Request::Clock, ANSWER));
    let told = join_all(asked.collect::<Vec<_>>()).await.into_iter().filter_map(|answer| match answer {
        Ok(Response::Clock(now)) => Some(now),
        // Silence says nothing about the time.
        Ok(_) | Err(_) => None,
    });
    told.collect()
}

/// Follows the clocks of the cluster until the node stops.
pub(crate) fn start(context: &Arc<Context>, time: &Arc<AgreedClock>) {
    let (context, time) = (Arc::clone(context), Arc::clone(time));
    context.raft.data.clone().spawn(async move {
        let mut asked: Option<Instant> = None;
        let mut was_wrong = false;
        while !context.stopping.load(Ordering::Relaxed) {
            let own = context.clock.now_ms();
            let expected = time.expected();
            let is_wrong = expected.is_none_or(|at| own.abs_diff(at) > STEP_MS.unsigned_abs());
            if (is_wrong || asked.is_none_or(|at| at.elapsed() >= ASK))
                && let Some(cluster) = context.cluster.load_full()
            {
                asked = Some(Instant::now());
                let others = others(&context, &cluster).await;
                let own = context.clock.now_ms();
                if let Some(now) =
                    agreed(own, &others, cluster.storing().count() + usize::from(!context.config.stores))
                {
                    time.set(now);
                    let wrong = own.abs_diff(now) > STEP_MS.unsigned_abs();
                    if wrong && !was_wrong {
                        let ahead_ms = own.saturating_sub(now);
                        tracing::warn!(
                            ahead_ms,
                            "this node's wall clock is wrong; rules and alerts use the time of the other nodes"
                        );
                    }
                    was_wrong = wrong;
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

    /// Its wall clock and its monotonic one, ms.
    #[derive(Default)]
    struct Two(AtomicI64, AtomicI64);

    impl Clock for Two {
        fn now_ms(&self) -> i64 {
            self.0.load(Ordering::Relaxed)
        }

        fn monotonic(&self) -> Duration {
            Duration::from_millis(self.1.load(Ordering::Relaxed).unsigned_abs())
        }
    }

    #[test]
    fn a_majority_says_what_time_it_is() {
        for (own, others, members, wanted) in [
            (5, vec![], 1, Some(5)),
            (5, vec![900, 7], 3, Some(5)),
            (HOUR, vec![900, 7], 3, Some(900)),
            (-HOUR, vec![900, 7], 3, Some(900)),
            // Two of three are left, or all three differ: nobody knows.
            (HOUR, vec![7], 3, None),
            (HOUR, vec![7, -HOUR], 3, None),
            (5, vec![], 3, None),
            (5, vec![7], 2, Some(5)),
            (5, vec![HOUR], 2, None),
            (HOUR, vec![HOUR, 1, 2, 3], 5, Some(2)),
        ] {
            assert_eq!(agreed(own, &others, members), wanted, "{own} {others:?} of {members}");
        }
    }

    #[test]
    fn a_clock_that_is_set_changes_nothing_until_the_others_agree() {
        let own = Arc::new(Two::default());
        let time = AgreedClock::new(Arc::clone(&own) as _);
        own.0.store(HOUR, Ordering::Relaxed);
        assert_eq!(time.now_ms(), HOUR, "nothing is known of the others");
        time.set(HOUR);
        own.1.store(10_000, Ordering::Relaxed);
        for (wall, wanted) in [
            (HOUR + 10_000, HOUR + 10_000),
            // A little is what keeps clocks right.
            (HOUR + 10_900, HOUR + 10_900),
            (3 * HOUR, HOUR + 10_000),
            (0, HOUR + 10_000),
        ] {
            own.0.store(wall, Ordering::Relaxed);
            assert_eq!(time.now_ms(), wanted, "{wall}");
        }
        own.0.store(3 * HOUR, Ordering::Relaxed);
        time.set(3 * HOUR);
        assert_eq!(time.now_ms(), 3 * HOUR);
    }
}
