//! Lazy replication: a follower that was not needed to commit the last entries gets the next ones later, in batches.
//!
//! A small append has a fixed cost on both nodes: a frame, an fsync and their wake-ups. Only one follower of a group is
//! delayed at a time. If another one stalls, commits wait for the rest of one delay; the delayed follower was then needed
//! and is delayed no longer.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::raft::types::RaftLogId;

/// Between an answer of the follower that was not needed and its next append.
const PAUSE: Duration = Duration::from_millis(30);
/// Entries and their bytes from which on an append is worth its cost: the follower may be catching up.
const FULL: (usize, usize) = (32, 128 << 10);

/// Who pauses in a group that is led here.
#[derive(Debug)]
pub(crate) struct LazyReplication {
    applied: watch::Receiver<Option<RaftLogId>>,
    /// The replica, and until when.
    pausing: Mutex<Option<(u64, Instant)>>,
    hurried: Notify,
}

impl LazyReplication {
    /// `applied` tells how far the leader has applied.
    pub(crate) fn new(applied: watch::Receiver<Option<RaftLogId>>) -> Self {
        Self { applied, pausing: Mutex::default(), hurried: Notify::new() }
    }

    /// `replica` has taken so many `entries` of `bytes` from index `first` on, which Raft does not know yet.
    pub(crate) fn answered(&self, replica: u64, first: u64, entries: usize, bytes: usize) {
        let was_needed = self.applied.borrow().as_ref().is_none_or(|applied| applied.index() < first);
        let (mut pausing, now) = (self.pausing.lock(), Instant::now());
        if pausing.is_none_or(|(other, until)| other == replica || until <= now) {
            *pausing = (!was_needed && entries < FULL.0 && bytes < FULL.1).then_some((replica, now + PAUSE));
        }
    }

    /// Returns when `replica` is to get more.
    pub(crate) async fn pause(&self, replica: u64) {
        let Some((_, until)) = self.pausing.lock().filter(|(pausing, _)| *pausing == replica) else { return };
        // Either way the pause is over.
        let _ = tokio::time::timeout_at(until, self.hurried.notified()).await;
    }

    /// Ends the present pause, or else the next: a read may wait at that follower.
    pub(crate) fn hurry(&self) {
        self.hurried.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::encoding::log_id;

    #[tokio::test(start_paused = true)]
    async fn one_follower_pauses_and_only_while_it_is_not_needed() {
        let thrift = LazyReplication::new(watch::channel(Some(log_id(1, 10))).1);
        let pause = async |replica, first, entries, bytes| {
            let begun = Instant::now();
            thrift.answered(replica, first, entries, bytes);
            thrift.pause(replica).await;
            begun.elapsed()
        };
        assert_eq!(pause(2, 10, 1, 100).await, PAUSE);
        assert_eq!(pause(2, 11, 1, 100).await, Duration::ZERO, "needed");
        assert_eq!(pause(2, 1, 300, 100).await + pause(2, 1, 1, 1 << 20).await, Duration::ZERO, "catches up");
        assert_eq!(tokio::join!(biased; pause(2, 9, 1, 100), pause(3, 10, 1, 100)), (PAUSE, Duration::ZERO));
        thrift.hurry();
        assert_eq!(pause(3, 10, 1, 100).await, Duration::ZERO, "a read waits");
        assert_eq!(pause(3, 10, 1, 100).await, PAUSE);
    }
}
