//! Lazy replication: a follower that was not needed to commit the last entries gets the next ones
//! later, in batches.
//!
//! A small append has a fixed cost on both nodes: a frame, an fsync and their wake-ups. Only one
//! follower of a group is delayed at a time. If another one stalls, commits wait for the rest of
//! one delay; the delayed follower was then needed and is delayed no longer.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::raft::types::RaftLogId;

/// The delay between the acknowledgement of a follower that was not needed for the commit and its
/// next append.
const APPEND_DELAY: Duration = Duration::from_millis(30);
/// The entry count and the size in bytes from which a Raft append counts as large. After a large
/// append, the follower's next one is not delayed for batching, because the follower may be
/// catching up.
const LARGE_APPEND_THRESHOLD: (usize, usize) = (32, 128 << 10);

/// Tracks which follower is delayed in a group that this node leads.
#[derive(Debug)]
pub(crate) struct LazyReplication {
    applied: watch::Receiver<Option<RaftLogId>>,
    /// The id of the follower whose appends are delayed, and the time at which the delay ends.
    delayed: Mutex<Option<(u64, Instant)>>,
    cancel_signal: Notify,
}

impl LazyReplication {
    /// Creates a tracker with no delayed follower. `applied` watches the leader's last applied
    /// entry.
    pub(crate) fn new(applied: watch::Receiver<Option<RaftLogId>>) -> Self {
        Self {
            applied,
            delayed: Mutex::default(),
            cancel_signal: Notify::new(),
        }
    }

    /// Records that `replica` has accepted `entries` entries of `bytes` in total, starting at
    /// `first_index`. Call it before Raft sees the acknowledgement.
    pub(crate) fn record_follower_append(
        &self,
        replica: u64,
        first_index: u64,
        entries: usize,
        bytes: usize,
    ) {
        let was_needed = self
            .applied
            .borrow()
            .as_ref()
            .is_none_or(|applied| applied.index() < first_index);
        let mut delayed = self.delayed.lock();
        let now = Instant::now();
        if delayed.is_none_or(|(other, until)| other == replica || until <= now) {
            *delayed = (!was_needed
                && entries < LARGE_APPEND_THRESHOLD.0
                && bytes < LARGE_APPEND_THRESHOLD.1)
                .then_some((replica, now + APPEND_DELAY));
        }
    }

    /// Waits until `replica` may receive more entries.
    pub(crate) async fn wait_for_follower_append_delay(&self, replica: u64) {
        let Some((_, until)) = self
            .delayed
            .lock()
            .filter(|(delayed, _)| *delayed == replica)
        else {
            return;
        };
        // The follower's append delay ends at its deadline or when it is cancelled, so ignore the
        // result.
        let _ = tokio::time::timeout_at(until, self.cancel_signal.notified()).await;
    }

    /// Ends the current delay of Raft appends to a follower, or skips the next delay if there is
    /// none. A read on that follower may be waiting for the delayed entries.
    pub(crate) fn cancel_follower_append_delay(&self) {
        self.cancel_signal.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::encoding::new_log_id;

    #[tokio::test(start_paused = true)]
    async fn raft_appends_are_delayed_for_at_most_one_follower_that_the_quorum_does_not_need() {
        let lazy_replication = LazyReplication::new(watch::channel(Some(new_log_id(1, 10))).1);
        let measure_delay = async |replica, first, entries, bytes| {
            let start = Instant::now();
            lazy_replication.record_follower_append(replica, first, entries, bytes);
            lazy_replication
                .wait_for_follower_append_delay(replica)
                .await;
            start.elapsed()
        };

        assert_eq!(measure_delay(2, 10, 1, 100).await, APPEND_DELAY);
        assert_eq!(
            measure_delay(2, 11, 1, 100).await,
            Duration::ZERO,
            "the follower was needed for the commit"
        );
        assert_eq!(
            measure_delay(2, 1, 300, 100).await + measure_delay(2, 1, 1, 1 << 20).await,
            Duration::ZERO,
            "the follower is catching up"
        );
        assert_eq!(
            tokio::join!(biased; measure_delay(2, 9, 1, 100), measure_delay(3, 10, 1, 100)),
            (APPEND_DELAY, Duration::ZERO)
        );

        lazy_replication.cancel_follower_append_delay();
        assert_eq!(
            measure_delay(3, 10, 1, 100).await,
            Duration::ZERO,
            "a read waits"
        );
        assert_eq!(measure_delay(3, 10, 1, 100).await, APPEND_DELAY);
    }
}
