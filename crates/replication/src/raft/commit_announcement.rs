//! Drops the announcements of commits that the next entries make unnecessary.
//!
//! After each commit, openraft sends every follower an empty append to announce it. Under load the
//! next entries announce it just as well, so such an append waits for them and is then dropped. It
//! does not wait if a read on the follower may need the commit.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::Fuse;
use futures::{Stream, StreamExt};
use model::LogIndex;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::raft::types::{RaftLogId, Types};

/// How long an announcement waits for the next entries.
const COMMIT_WAIT: Duration = Duration::from_millis(20);

/// Decides how long the commit announcements of one group wait.
#[derive(Debug, Default)]
pub(crate) struct CommitAnnouncements {
    /// The highest read index that the leader has returned.
    read_index: watch::Sender<u64>,
}

impl CommitAnnouncements {
    /// Ends the wait for all followers to which the commit of `index` has not been announced.
    pub(super) fn announce_without_delay(&self, index: LogIndex) {
        self.read_index.send_if_modified(|highest| {
            let is_higher = index.0 > *highest;
            *highest = index.0.max(*highest);
            is_higher
        });
    }

    /// Returns the appends of `input` in order, without empty appends that the next one supersedes.
    /// An empty append at the end of the input (a heartbeat or a probe) is sent without waiting.
    pub(super) fn drop_superseded_announcements<S>(
        self: Arc<Self>,
        input: S,
    ) -> impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        // Only an empty append counts as announced: a follower may defer a commit index that
        // arrives with entries.
        let next = |(this, mut input, mut announced): (Arc<Self>, Fuse<S>, u64)| async move {
            let mut request = input.next().await?;
            let deadline = Instant::now() + COMMIT_WAIT;
            while request.entries.is_empty() {
                tokio::select! {
                    biased;
                    next = input.next() => if let Some(next) = next {
                        request = next;
                        continue;
                    },
                    () = this.wait_for_read_beyond(announced) => {}
                    () = tokio::time::sleep_until(deadline) => {}
                }
                announced = request.leader_commit.as_ref().map_or(0, RaftLogId::index);
                break;
            }
            Some((request, (this, input, announced)))
        };
        // Fuse the input stream: when it ends, the empty append that was held back is returned, and
        // the stream is then polled once more.
        Box::pin(futures::stream::unfold((self, input.fuse(), 0), next))
    }

    async fn wait_for_read_beyond(&self, announced: u64) {
        // The wait cannot fail, because `self` holds the sender.
        let _ = self
            .read_index
            .subscribe()
            .wait_for(|index| *index > announced)
            .await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::channel::mpsc::{UnboundedReceiver, unbounded};

    use super::*;
    use crate::raft::network::tests::new_append_entries_request;

    /// Returns the previous index, the number of entries and the commit index of `request`.
    fn summarize_append_entries_request(
        request: &AppendEntriesRequest<Types>,
    ) -> (u64, usize, u64) {
        let index = |id: &Option<RaftLogId>| id.as_ref().map_or(0, RaftLogId::index);
        (
            index(&request.prev_log_id),
            request.entries.len(),
            index(&request.leader_commit),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn raft_commit_index_is_sent_with_next_entries_or_after_a_short_wait() {
        let (sender, input): (_, UnboundedReceiver<_>) = unbounded();
        // Like openraft's request stream, this test stream must not be polled again after it has
        // ended.
        let input = futures::stream::unfold(input, |mut input| async {
            Some((input.next().await?, input))
        });
        let mut output =
            Arc::new(CommitAnnouncements::default()).drop_superseded_announcements(Box::pin(input));
        let start = Instant::now();
        let send = |request| sender.unbounded_send(request).unwrap();

        // `AppendEntries` requests that have entries are sent immediately, even if more are queued.
        send(new_append_entries_request(4, 2, 4));
        send(new_append_entries_request(6, 1, 4));
        assert_eq!(
            output
                .next()
                .await
                .map(|r| summarize_append_entries_request(&r)),
            Some((4, 2, 4))
        );
        assert_eq!(
            output
                .next()
                .await
                .map(|r| summarize_append_entries_request(&r)),
            Some((6, 1, 4))
        );

        // An append that only announces a commit is dropped if another follows.
        send(new_append_entries_request(7, 0, 6));
        send(new_append_entries_request(7, 0, 7));
        send(new_append_entries_request(7, 3, 7));
        assert_eq!(
            output
                .next()
                .await
                .map(|r| summarize_append_entries_request(&r)),
            Some((7, 3, 7))
        );
        assert_eq!(start.elapsed(), Duration::ZERO);

        // If no append follows, the commit is announced after a short wait.
        send(new_append_entries_request(10, 0, 10));
        assert_eq!(
            output
                .next()
                .await
                .map(|r| summarize_append_entries_request(&r)),
            Some((10, 0, 10))
        );
        assert_eq!(start.elapsed(), COMMIT_WAIT);

        // An empty append at the end of the input stream is sent without waiting.
        send(new_append_entries_request(10, 0, 11));
        drop(sender);
        assert_eq!(
            output
                .next()
                .await
                .map(|r| summarize_append_entries_request(&r)),
            Some((10, 0, 11))
        );
        assert!(output.next().await.is_none());
        assert_eq!(start.elapsed(), COMMIT_WAIT);
    }

    #[tokio::test(start_paused = true)]
    async fn announcement_waits_for_the_next_entries_unless_a_read_needs_it() {
        let announcements = Arc::new(CommitAnnouncements::default());
        let (sender, input) = unbounded();
        let mut output = Arc::clone(&announcements).drop_superseded_announcements(input);
        let mut poll = || {
            let request = output.next().now_or_never()??;
            Some(summarize_append_entries_request(&request))
        };
        let send = |request| sender.unbounded_send(request).unwrap();

        send(new_append_entries_request(7, 0, 7));
        assert_eq!(poll(), None);
        tokio::time::sleep(Duration::from_millis(15)).await;
        assert_eq!(poll(), None);
        send(new_append_entries_request(7, 1, 7));
        assert_eq!(poll(), Some((7, 1, 7)));

        send(new_append_entries_request(8, 0, 8));
        assert_eq!(poll(), None);
        announcements.announce_without_delay(LogIndex(8));
        assert_eq!(poll(), Some((8, 0, 8)));

        send(new_append_entries_request(9, 0, 9));
        assert_eq!(poll(), None, "the read has its commit");
    }
}
