//! The state of local replicas that stopped on an error and are restarting. `node::restart`
//! restarts them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use model::{Backoff, ShardId};
use parking_lot::Mutex;

/// The initial and the maximum backoff before a stopped replica is restarted.
pub(crate) const BACKOFF_RANGE: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(60));
/// The backoff is reset once a replica has run for this long since its last restart.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(600);
/// How long a leader may fail to commit anything, although a quorum responds, before it counts as
/// stalled.
pub(crate) const COMMIT_STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Tracks the local replicas that have stopped or stalled, and their restarts.
#[derive(Debug, Default)]
pub(crate) struct Restarts {
    is_monitor_started: AtomicBool,
    /// The restart history of each replica, by replica id: the number of recent restarts, and when
    /// the last one ended (`None` while it is in progress).
    attempts: Mutex<HashMap<u64, (u32, Option<Duration>)>>,
    /// The stopped replicas, by replica id, each with its shard and the reason shown to operators.
    stopped: Mutex<BTreeMap<u64, (Option<ShardId>, String)>>,
    /// The leaders that wait for a commit, by replica id, each with its last committed index and
    /// the time since which that is unchanged.
    pending_commits: Mutex<HashMap<u64, (u64, Duration)>>,
}

/// Returns the delay before a replica is restarted, given the number of its recent restarts in
/// `attempts`.
pub(crate) fn replica_restart_backoff(attempts: u32) -> Duration {
    let mut backoff = Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1);
    for _ in 0..attempts.min(10) {
        backoff.advance();
    }
    backoff.delay()
}

impl Restarts {
    /// Marks a stopped replica as restarting and returns the number of its recent restarts. Returns
    /// `None` if a restart is already in progress.
    pub(crate) fn begin_replica_restart(&self, replica: u64, now: Duration) -> Option<u32> {
        let mut attempts = self.attempts.lock();
        let count = match attempts.get(&replica) {
            Some((_, None)) => return None,
            Some((count, Some(last))) if now.saturating_sub(*last) < BACKOFF_RESET_AFTER => *count,
            Some(_) | None => 0,
        };
        attempts.insert(replica, (count + 1, None));
        Some(count)
    }

    /// Returns true only for the first call, so that a node starts only one task that watches for
    /// stopped replicas.
    pub(crate) fn claim_start_of_stopped_replica_monitor(&self) -> bool {
        !self.is_monitor_started.swap(true, Ordering::Relaxed)
    }

    /// Records that a replica has stopped. `reason` is shown to operators.
    pub(crate) fn record_stopped(&self, replica: u64, shard: Option<ShardId>, reason: String) {
        self.stopped.lock().insert(replica, (shard, reason));
    }

    /// Returns the reason why one of the local replicas has stopped, if any has.
    pub(crate) fn first_stop_reason(&self) -> Option<String> {
        self.stopped
            .lock()
            .values()
            .next()
            .map(|(_, reason)| reason.clone())
    }

    /// Whether this node's replica of the shard has stopped.
    pub(crate) fn is_shard_stopped(&self, shard: ShardId) -> bool {
        self.stopped
            .lock()
            .values()
            .any(|(id, _)| *id == Some(shard))
    }

    /// Returns the shards whose local replica has stopped.
    pub(crate) fn shards_with_stopped_local_replica(&self) -> BTreeSet<ShardId> {
        self.stopped
            .lock()
            .values()
            .filter_map(|(shard, _)| *shard)
            .collect()
    }

    /// Records that the restart of a replica succeeded or was abandoned at `now`.
    pub(crate) fn end_replica_restart(&self, replica: u64, now: Duration) {
        self.stopped.lock().remove(&replica);
        if let Some((_, last)) = self.attempts.lock().get_mut(&replica) {
            *last = Some(now);
        }
    }

    /// Whether a leader with uncommitted entries has stayed at the index `committed` for
    /// [`COMMIT_STALL_TIMEOUT`]. Pass `None` if it is not waiting for a commit.
    pub(crate) fn is_commit_stalled(
        &self,
        replica: u64,
        committed: Option<u64>,
        now: Duration,
    ) -> bool {
        let mut pending_commits = self.pending_commits.lock();
        let Some(committed) = committed else {
            pending_commits.remove(&replica);
            return false;
        };

        let since = pending_commits.entry(replica).or_insert((committed, now));
        if since.0 != committed {
            *since = (committed, now);
        }
        now.saturating_sub(since.1) >= COMMIT_STALL_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_restart_backoff_grows_to_a_minute_and_resets_after_a_healthy_period() {
        let backoffs: Vec<u64> = (0..8)
            .map(|tries| replica_restart_backoff(tries).as_secs())
            .collect();
        assert_eq!(backoffs, [1, 2, 4, 8, 16, 32, 60, 60]);

        let second = Duration::from_secs;
        let restarts = Restarts::default();
        assert_eq!(restarts.begin_replica_restart(7, second(1)), Some(0));
        assert_eq!(
            restarts.begin_replica_restart(7, second(2)),
            None,
            "a restart is in progress"
        );
        restarts.end_replica_restart(7, second(5));
        assert_eq!(restarts.begin_replica_restart(7, second(9)), Some(1));
        restarts.end_replica_restart(7, second(10));
        assert_eq!(
            restarts.begin_replica_restart(7, second(10) + BACKOFF_RESET_AFTER),
            Some(0)
        );
    }

    #[test]
    fn leader_is_stalled_only_after_a_long_time_without_commits() {
        let second = Duration::from_secs;
        let restarts = Restarts::default();
        assert!(!restarts.is_commit_stalled(7, Some(4), second(1)));
        assert!(
            !restarts.is_commit_stalled(7, Some(5), second(19)),
            "the commit index advanced"
        );
        assert!(!restarts.is_commit_stalled(7, Some(5), second(38)));
        assert!(restarts.is_commit_stalled(7, Some(5), second(39)));
        assert!(!restarts.is_commit_stalled(7, None, second(40)));
        assert!(
            !restarts.is_commit_stalled(7, Some(5), second(41)),
            "it had nothing to commit in between"
        );
    }
}
