//! Whether this node is as good as any other for clients and for those who restart nodes one by one, once it has started.
//!
//! It is not while its log or database has failed, one of its groups has stopped by itself or one of its replicas is in
//! quarantine, nor while one is far behind its leader without a break for [`TOLERATED`]: then another node that is stopped may be
//! the last one with what this one lacks. It stays ready without a leader or a majority: it cannot tell whether it is alone or all
//! are, and if all were taken out of a service, clients would get nothing instead of 503 with the shard's name, and nobody a
//! status or a stale read. Nor does it matter that the disk is full or much is to be done: others lead, or clients are told when
//! to come again. A replica that is placed on a running node does not count until it has caught up for the first time.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::shard::LocalShards;

/// For how long a replica must be behind without a break.
const TOLERATED: Duration = Duration::from_secs(10);

/// Since when replicas are behind, by group id, as of the looks so far.
#[derive(Debug, Default)]
pub(crate) struct Behind(Mutex<HashMap<u64, Duration>>);

impl Behind {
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
        let behind = Behind::default();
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
