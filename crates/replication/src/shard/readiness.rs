//! Readiness of a started node, for clients and for rolling restarts.
//!
//! A node is not ready while its WAL or database has failed, a group has stopped on an error, a
//! replica is quarantined, or other nodes do its work because it is stalled. Nor is it ready while a
//! replica lags far behind its leader continuously for [`MAX_LAG_DURATION`]: the next node to be
//! stopped might be the last one with the missing entries.
//!
//! It stays ready without a leader or quorum. It cannot know whether it alone is affected, and if
//! all nodes were removed from a service, clients would get no response instead of a 503 that names
//! the shard, and no status or stale read. A full disk or overload does not matter either: other
//! nodes lead, or clients get a retry time. A replica that is placed on a running node counts only
//! after it has caught up once.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::shard::LocalShards;

/// How long a replica must lag continuously before its node becomes unready.
const MAX_LAG_DURATION: Duration = Duration::from_secs(10);

/// The monotonic time since which each lagging replica has been behind in every check, by group id.
#[derive(Debug, Default)]
pub(crate) struct LaggingReplicas(Mutex<HashMap<u64, Duration>>);

impl LaggingReplicas {
    /// Records the groups that lag behind their leader at `now`, and stops tracking all other
    /// groups.
    fn set_lagging_groups(&self, now: Duration, behind: impl Iterator<Item = u64>) {
        let mut since = self.0.lock();
        *since = behind
            .map(|group| (group, since.get(&group).copied().unwrap_or(now)))
            .collect();
    }

    /// Returns a group that has been behind for at least [`MAX_LAG_DURATION`].
    fn find_group_lagging_too_long(&self, now: Duration) -> Option<u64> {
        let since = self.0.lock();
        since
            .iter()
            .find(|(_, since)| now.saturating_sub(**since) >= MAX_LAG_DURATION)
            .map(|(group, _)| *group)
    }
}

/// Checks which local replicas lag behind their leaders, and updates the readiness metric.
pub(crate) fn update_replica_lag_and_readiness_metric(local: &LocalShards) {
    let context = &local.context;
    let meta = context.meta.load_full();
    let shards = local.ready_shards();
    let groups = meta
        .iter()
        .chain(shards.iter().map(|(_, handle)| &handle.group));
    local.lagging.set_lagging_groups(
        context.clock.monotonic_time(),
        groups.filter(|g| g.lags_behind_commit()).map(|g| g.id.0),
    );
    context
        .metrics
        .unready
        .set(i64::from(unready_reason(local).is_some()));
}

/// Returns why the node is not ready, or `None` if it is ready.
pub(crate) fn unready_reason(local: &LocalShards) -> Option<String> {
    let context = &local.context;
    if let Some(reason) = context.fatal_storage_error() {
        return Some(reason);
    }

    let progress = context.health().of(context.node);
    if let Some(stall) = progress.describe_stall().filter(|_| progress.is_relieved) {
        return Some(format!("this node {stall}"));
    }

    let stopped = |group: &std::sync::Arc<crate::raft::group::Group>| {
        Some((group.name.clone(), group.fatal_error()?))
    };
    if let Some((name, reason)) = context.groups.read().values().find_map(stopped) {
        return Some(format!("the local replica of {name} has stopped: {reason}"));
    }

    if let Some(reason) = local.restarts.first_stop_reason() {
        return Some(reason);
    }
    if let Some(reason) = local
        .quarantine
        .first_quarantine_reason()
        .or_else(|| context.membership_failure.lock().clone())
    {
        return Some(reason);
    }

    // A stalled node lags, but is needed unless it is relieved.
    if progress.is_stalled {
        return None;
    }
    let group = local
        .lagging
        .find_group_lagging_too_long(context.clock.monotonic_time())?;
    let name = context
        .groups
        .read()
        .get(&group)
        .map_or_else(|| group.to_string(), |group| group.name.clone());
    Some(format!("the local replica of {name} is behind its leader"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_continuous_lag_makes_a_node_unready() {
        let lagging = LaggingReplicas::default();
        let second = Duration::from_secs;

        lagging.set_lagging_groups(second(1), [7, 8].into_iter());
        lagging.set_lagging_groups(second(5), [7].into_iter());
        lagging.set_lagging_groups(second(6), [7, 8].into_iter());
        assert_eq!(lagging.find_group_lagging_too_long(second(10)), None);
        assert_eq!(lagging.find_group_lagging_too_long(second(11)), Some(7));

        lagging.set_lagging_groups(second(12), [8].into_iter());
        assert_eq!(
            lagging.find_group_lagging_too_long(second(12)),
            None,
            "7 has caught up, the lag of 8 was interrupted"
        );
        assert_eq!(lagging.find_group_lagging_too_long(second(16)), Some(8));
    }
}
