//! Batches commit notifications on followers that serve no reads.
//!
//! Such a follower applies several entries at a time, because the round trip to an apply thread costs as much as a small
//! entry. Its acknowledgements and their timing do not change.

use std::time::Duration;

use openraft::entry::RaftEntry as _;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::raft::types::Types;

/// Between two commits that come with entries.
const EVERY: Duration = Duration::from_millis(50);

/// When the follower last learnt of a commit; `None` where it is to learn of the next.
#[derive(Debug, Default)]
pub(crate) struct LazyCommit(Mutex<Option<Instant>>);

impl LazyCommit {
    /// Takes the commit out of `request` where it can wait. The leader tells each commit once, so only where a later one must follow:
    /// that of the request's own entries. Whether it did.
    pub(crate) fn defer(&self, request: &mut AppendEntriesRequest<Types>) -> bool {
        let mut learnt = self.0.lock();
        let more_follows = request.entries.last().map(|last| last.log_id()) > request.leader_commit;
        let waits = more_follows && learnt.is_some_and(|at| at.elapsed() < EVERY);
        if waits {
            request.leader_commit = None;
        } else {
            *learnt = Some(Instant::now());
        }
        waits
    }

    /// Somebody waits for what is committed.
    pub(crate) fn hurry(&self) {
        *self.0.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::network::tests::append;

    #[tokio::test(start_paused = true)]
    async fn a_commit_waits_only_where_another_follows_and_nobody_reads() {
        let lazy = LazyCommit::default();
        let is_told = |previous, entries, committed| {
            let mut request = append(previous, entries, committed);
            assert_eq!(lazy.defer(&mut request), request.leader_commit.is_none());
            request.leader_commit.is_some()
        };
        assert!(is_told(4, 1, 4) && !is_told(5, 1, 5));
        assert!(is_told(6, 0, 6), "a heartbeat");
        assert!(is_told(6, 2, 8), "its entries are committed: it may be the last");
        assert!(!is_told(8, 2, 9));
        lazy.hurry();
        assert!(is_told(10, 1, 10) && !is_told(11, 1, 11));
        tokio::time::advance(EVERY).await;
        assert!(is_told(12, 1, 12));
    }
}
