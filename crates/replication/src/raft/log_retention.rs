//! Tracks the lagging Raft members for which a leader keeps its log beyond the WAL's size limit, so
//! that even a slow catch-up completes.
//!
//! The first snapshot may take days, and the log is purged meanwhile. If it was, a second snapshot
//! follows, which has only the days that changed. The log is kept during that one, and after either
//! for as long as the member's lag shrinks.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a member may fail to reduce its lag before the log is no longer kept for it.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
enum Phase {
    SecondSnapshot,
    Replaying { least_lag: u64, until: Instant },
}

/// The catch-up phase of each member, by replica id.
#[derive(Debug, Default)]
pub(crate) struct CatchUpTracker(Mutex<BTreeMap<u64, Phase>>);

/// Represents a member's snapshot transfer. The transfer counts as failed if the guard is dropped
/// before `is_installed` is set.
pub(super) struct SnapshotGuard<'a> {
    members: &'a CatchUpTracker,
    replica: u64,
    pub(super) is_installed: bool,
}

impl CatchUpTracker {
    pub(super) fn track_snapshot_transfer(&self, replica: u64) -> SnapshotGuard<'_> {
        self.0
            .lock()
            .entry(replica)
            .and_modify(|phase| *phase = Phase::SecondSnapshot);
        SnapshotGuard {
            members: self,
            replica,
            is_installed: false,
        }
    }

    /// Whether the log must be kept for any member. `lag_of` returns the number of entries that a
    /// member lacks.
    pub(super) fn needs_raft_log_for_catch_up(&self, lag_of: impl Fn(u64) -> Option<u64>) -> bool {
        let mut members = self.0.lock();
        members.retain(|replica, phase| {
            let Phase::Replaying {
                least_lag: min_lag,
                until: deadline,
            } = phase
            else {
                return true;
            };
            let Some(lag) = lag_of(*replica).filter(|lag| *lag > 0) else {
                return false;
            };
            if lag < *min_lag {
                (*min_lag, *deadline) = (lag, Instant::now() + PROGRESS_TIMEOUT);
            }
            Instant::now() < *deadline
        });
        !members.is_empty()
    }
}

impl Drop for SnapshotGuard<'_> {
    fn drop(&mut self) {
        let mut members = self.members.0.lock();
        members.remove(&self.replica);
        if self.is_installed {
            members.insert(
                self.replica,
                Phase::Replaying {
                    least_lag: u64::MAX,
                    until: Instant::now() + PROGRESS_TIMEOUT,
                },
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn log_is_retained_after_first_snapshot_while_member_lag_shrinks() {
        let members = CatchUpTracker::default();
        let is_kept = |lag| members.needs_raft_log_for_catch_up(|_| Some(lag));
        let mut first = members.track_snapshot_transfer(7);
        assert!(!is_kept(100));
        first.is_installed = true;
        drop(first);

        let mut second = members.track_snapshot_transfer(7);
        tokio::time::sleep(PROGRESS_TIMEOUT * 100).await;
        assert!(is_kept(900));
        second.is_installed = true;
        drop(second);

        for (lag, expected) in [(900, true), (800, true), (800, false)] {
            tokio::time::sleep(PROGRESS_TIMEOUT).await;
            assert_eq!(is_kept(lag), expected);
        }

        members.track_snapshot_transfer(7).is_installed = true;
        drop(members.track_snapshot_transfer(7));
        assert!(!is_kept(100), "a failed transfer keeps nothing");
    }
}
