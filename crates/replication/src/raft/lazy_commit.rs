//! Delays and batches the updates of the Raft commit index on followers that serve no reads.
//!
//! Such a follower applies several entries at a time, because the round trip to an apply thread
//! costs as much as a small entry. Its acknowledgements and their timing do not change.

use std::time::Duration;

use openraft::entry::RaftEntry as _;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::raft::types::Types;

/// The minimum interval between two commit notifications that arrive together with entries.
const COMMIT_INTERVAL: Duration = Duration::from_millis(50);

/// The time of the follower's last commit notification. `None` if the next one must not be
/// deferred.
#[derive(Debug, Default)]
pub(crate) struct LazyCommit(Mutex<Option<Instant>>);

impl LazyCommit {
    /// Removes the Raft commit index from `request` if the follower can learn it later, and returns
    /// whether it did. The leader sends each commit index only once, so one is removed only if a
    /// higher one must follow, because the request carries entries that are not committed yet.
    pub(crate) fn try_defer_commit_notification(
        &self,
        request: &mut AppendEntriesRequest<Types>,
    ) -> bool {
        let mut last_notified = self.0.lock();
        let more_follows = request.entries.last().map(|last| last.log_id()) > request.leader_commit;
        let is_deferred =
            more_follows && last_notified.is_some_and(|at| at.elapsed() < COMMIT_INTERVAL);
        if is_deferred {
            request.leader_commit = None;
        } else {
            *last_notified = Some(Instant::now());
        }
        is_deferred
    }

    /// Prevents the next commit notification from being deferred, because a read is waiting for it.
    pub(crate) fn stop_deferring_next_commit(&self) {
        *self.0.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::network::tests::new_append_entries_request;

    #[tokio::test(start_paused = true)]
    async fn raft_commit_notification_is_deferred_only_if_another_follows_and_no_read_waits() {
        let lazy = LazyCommit::default();
        let is_delivered = |previous, entries, committed| {
            let mut request = new_append_entries_request(previous, entries, committed);
            assert_eq!(
                lazy.try_defer_commit_notification(&mut request),
                request.leader_commit.is_none()
            );
            request.leader_commit.is_some()
        };

        assert!(is_delivered(4, 1, 4) && !is_delivered(5, 1, 5));
        assert!(is_delivered(6, 0, 6), "a heartbeat");
        assert!(
            is_delivered(6, 2, 8),
            "all entries are committed, so no later commit may follow"
        );
        assert!(!is_delivered(8, 2, 9));

        lazy.stop_deferring_next_commit();
        assert!(is_delivered(10, 1, 10) && !is_delivered(11, 1, 11));

        tokio::time::advance(COMMIT_INTERVAL).await;
        assert!(is_delivered(12, 1, 12));
    }
}
