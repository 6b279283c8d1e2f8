//! The state of local replicas that stopped on an error and are restarting. `node::restart` restarts them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use model::ShardId;
use parking_lot::Mutex;

/// The first pause before a replica starts again, and the longest.
pub(crate) const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// A replica that has run for so long since it was started again begins with the first pause.
const WELL: Duration = Duration::from_secs(600);
/// How long a leader may get nothing committed although a majority answers.
pub(crate) const STUCK: Duration = Duration::from_secs(20);

/// What is known of replicas that stopped.
#[derive(Debug, Default)]
pub(crate) struct Restarts {
    begun: AtomicBool,
    /// By replica: how often it was started again lately, and when that last was; none while it is under way.
    tries: Mutex<HashMap<u64, (u32, Option<Duration>)>>,
    /// Those that do not run yet, by replica: the shard, and what people are told.
    down: Mutex<BTreeMap<u64, (Option<ShardId>, String)>>,
    /// Leaders that wait for a commit: behind which entry, and since when.
    stuck: Mutex<HashMap<u64, (u64, Duration)>>,
}

/// How long the try after `tries` others waits.
pub(crate) fn pause(tries: u32) -> Duration {
    PAUSES.0.saturating_mul(1 << tries.min(10)).min(PAUSES.1)
}

impl Restarts {
    /// Takes a replica over for starting it again; gives how often that was done lately. `None` while it is under way.
    pub(crate) fn take(&self, replica: u64, now: Duration) -> Option<u32> {
        let mut tries = self.tries.lock();
        let count = match tries.get(&replica) {
            Some((_, None)) => return None,
            Some((count, Some(last))) if now.saturating_sub(*last) < WELL => *count,
            Some(_) | None => 0,
        };
        tries.insert(replica, (count + 1, None));
        Some(count)
    }

    /// Whether looking for them begins now; it does once a node.
    pub(crate) fn begin(&self) -> bool {
        !self.begun.swap(true, Ordering::Relaxed)
    }

    /// A replica does not run; `reason` is what people are told.
    pub(crate) fn note(&self, replica: u64, shard: Option<ShardId>, reason: String) {
        self.down.lock().insert(replica, (shard, reason));
    }

    /// Why a replica here does not run, if one does not.
    pub(crate) fn any(&self) -> Option<String> {
        self.down.lock().values().next().map(|(_, reason)| reason.clone())
    }

    /// Whether this node's replica of the shard does not run.
    pub(crate) fn holds(&self, shard: ShardId) -> bool {
        self.down.lock().values().any(|(of, _)| *of == Some(shard))
    }

    /// Shards whose replica here does not run.
    pub(crate) fn shards(&self) -> BTreeSet<ShardId> {
        self.down.lock().values().filter_map(|(shard, _)| *shard).collect()
    }

    /// It runs again at `now`, or that was given up.
    pub(crate) fn release(&self, replica: u64, now: Duration) {
        self.down.lock().remove(&replica);
        if let Some((_, last)) = self.tries.lock().get_mut(&replica) {
            *last = Some(now);
        }
    }

    /// Whether a leader that has `committed` so much, with more in its log, has not come further for too long.
    pub(crate) fn is_stuck(&self, replica: u64, committed: Option<u64>, now: Duration) -> bool {
        let mut stuck = self.stuck.lock();
        let Some(committed) = committed else {
            stuck.remove(&replica);
            return false;
        };
        let since = stuck.entry(replica).or_insert((committed, now));
        if since.0 != committed {
            *since = (committed, now);
        }
        now.saturating_sub(since.1) >= STUCK
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_up_to_a_minute_and_begin_anew_when_all_went_well() {
        let pauses: Vec<u64> = (0..8).map(|tries| pause(tries).as_secs()).collect();
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 60]);
        let second = Duration::from_secs;
        let restarts = Restarts::default();
        assert_eq!(restarts.take(7, second(1)), Some(0));
        assert_eq!(restarts.take(7, second(2)), None, "it is under way");
        restarts.release(7, second(5));
        assert_eq!(restarts.take(7, second(9)), Some(1));
        restarts.release(7, second(10));
        assert_eq!(restarts.take(7, second(10) + WELL), Some(0));
    }

    #[test]
    fn only_who_commits_nothing_for_long_is_stuck() {
        let second = Duration::from_secs;
        let restarts = Restarts::default();
        assert!(!restarts.is_stuck(7, Some(4), second(1)));
        assert!(!restarts.is_stuck(7, Some(5), second(19)), "it came further");
        assert!(!restarts.is_stuck(7, Some(5), second(38)));
        assert!(restarts.is_stuck(7, Some(5), second(39)));
        assert!(!restarts.is_stuck(7, None, second(40)));
        assert!(!restarts.is_stuck(7, Some(5), second(41)), "it had nothing to commit in between");
    }
}
