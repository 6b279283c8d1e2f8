//! Readiness of a started node, for clients and for rolling restarts.
//!
//! A node is not ready while its WAL or database has failed, a group has stopped on an error, or a replica is quarantined.
//! Nor is it ready while a replica lags far behind its leader continuously for [`TOLERATED`]: the next node to be stopped
//! might be the last one with the missing entries.
//!
//! It stays ready without a leader or quorum. It cannot know whether it alone is affected, and if all nodes were removed
//! from a service, clients would get no response instead of a 503 that names the shard, and no status or stale read. A full
//! disk or overload does not matter either: other nodes lead, or clients get a retry time. A replica that is placed on a
//! running node counts only after it has caught up once.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::shard::LocalShards;

/// For how long a replica must be behind without a break.
const TOLERATED: Duration = Duration::from_secs(10);

/// Since when replicas are behind, by group id, as of the looks so far.
#[derive(Debug, Default)]
pub(crate) struct LaggingReplicas(Mutex<HashMap<u64, Duration>>);

impl LaggingReplicas {
    /// Takes note of the groups that are behind at `now`.
    fn note(&self, now: Duration, behind: impl Iterator<Item = u64>) {
        let mut since = self.0.lock();
        *since = behind.map(|group| (group, since.get(&group).copied().unwrap_or(now))).collect();
    }

    /// A group that is behind for too long.
    fn first(&self, now: Duration) -> Option<u64> {
        let since = self.0.lock();
        since.iter().find(|(_, since)| now.saturating_sub(**since) >= TOLERATED).map(|(group, _)| *group)
    }
}

/// Looks which replicas are behind.
pub(crate) fn look(local: &LocalShards) {
    let context = &local.context;
    let meta = context.meta.load_full();
    let shards = local.ready_shards();
    let groups = meta.iter().chain(shards.iter().map(|(_, handle)| &handle.group));
    local.behind.note(context.clock.monotonic(), groups.filter(|g| g.is_behind()).map(|g| g.id.0));
    context.metrics.unready.set(i64::from(unready(local).is_some()));
}

/// Why the node is not as good as others, if it is not.
pub(crate) fn unready(local: &LocalShards) -> Option<String> {
    let context = &local.context;
    if let Some(reason) = context.failure() {
        return Some(reason);
    }
    let stopped =
        |group: &std::sync::Arc<crate::raft::group::Group>| Some((group.name.clone(), group.broken()?));
    if let Some((name, reason)) = context.groups.read().values().find_map(stopped) {
        return Some(format!("the local replica of {name} has stopped: {reason}"));
    }
    if let Some(reason) = local.restarts.any() {
        return Some(reason);
    }
    if let Some(reason) = local.quarantine.any().or_else(|| context.membership_failure.lock().clone()) {
        return Some(reason);
    }
    let group = local.behind.first(context.clock.monotonic())?;
    let name =
        context.groups.read().get(&group).map_or_else(|| group.to_string(), |group| group.name.clone());
    Some(format!("the local replica of {name} is behind its leader"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_who_is_behind_without_a_break_is_unready() {
        let behind = LaggingReplicas::default();
        let second = Duration::from_secs;
        behind.note(second(1), [7, 8].into_iter());
        behind.note(second(5), [7].into_iter());
        behind.note(second(6), [7, 8].into_iter());
        assert_eq!(behind.first(second(10)), None);
        assert_eq!(behind.first(second(11)), Some(7));
        behind.note(second(12), [8].into_iter());
        assert_eq!(behind.first(second(12)), None, "7 has caught up, 8 had a break");
        assert_eq!(behind.first(second(16)), Some(8));
    }
}
