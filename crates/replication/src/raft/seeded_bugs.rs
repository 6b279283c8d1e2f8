//! Seeded bugs that tests enable to prove that the fault scenarios detect them. They are compiled
//! only with the feature `seeded_bugs`; see `scripts/testing/seeded-bugs.sh`.

use std::sync::Arc;

use model::LogIndex;
use model::seam::SeriesSource;
use model::seam::fake::MemorySource;
use openraft::rt::WatchReceiver as _;
use storage::log::{SeededBug, Wal};
use topology::moves::{Layout, NodeCapacity};

use crate::raft::log_store::to_wal_log_id;
use crate::raft::state_machine::Raft;
use crate::raft::target::Target;

/// Implements the seeded bug `UnprovenReads`: returns the applied index of a replica that considers
/// itself the leader, without confirming its leadership.
pub(crate) fn seeded_bug_read_index_without_quorum(log: &Wal, raft: &Raft) -> Option<LogIndex> {
    if log.seeded_bug() != Some(SeededBug::UnprovenReads) || !raft.is_leader() {
        return None;
    }
    let data = raft.data_metrics();
    let data = data.borrow_watched();
    data.last_applied
        .as_ref()
        .map(|applied| LogIndex(applied.index()))
}

/// Implements the seeded bug `PartialAnswers`: returns an empty series source in place of a shard
/// that cannot be read.
pub(crate) fn empty_source_for_unreadable_shard(log: &Wal) -> Option<Arc<dyn SeriesSource>> {
    (log.seeded_bug() == Some(SeededBug::PartialAnswers))
        .then(|| Arc::new(MemorySource::new()) as _)
}

/// Implements the seeded bug `EarlyPurge`: purges all applied log entries, whether or not they are
/// durable.
pub(crate) fn seeded_bug_purge_unflushed_log_entries(
    log: &Wal,
    group: storage::log::GroupId,
    target: &Target,
) {
    if log.seeded_bug() == Some(SeededBug::EarlyPurge)
        && let Ok(mark) = target.last_applied_state()
        && let Some(applied) = mark.last
    {
        // The seeded bug deliberately ignores errors.
        let _ = log.purge(group, to_wal_log_id(&applied), Box::new(|_| {}));
    }
}

/// Implements the seeded bugs `RepairIgnoresSizeLimit` and `ThrottleOverridesZones`: hides sizes or
/// zones from replica placement.
pub(crate) fn seeded_bug_ignore_sizes_or_zones_in_placement(log: &Wal, layout: &mut Layout) {
    match log.seeded_bug() {
        Some(SeededBug::RepairIgnoresSizeLimit) => layout.space = None,
        Some(SeededBug::ThrottleOverridesZones) => {
            // Seeded bug: if a replica has to wait for the limit on concurrent transfers, erase the
            // zones of the nodes that accept replicas, so that it is placed on any of them
            // regardless of its zone.
            let mut throttled = layout.clone();
            throttled.start_replica_changes(false);
            throttled.max_incoming_transfers = usize::MAX;
            if !throttled.next_required_replica_changes().is_empty() {
                let open = layout
                    .nodes
                    .values_mut()
                    .filter(|(_, capacity)| *capacity == NodeCapacity::Open);
                open.for_each(|(site, _)| site.zone.clear());
            }
        }
        _ => {}
    }
}
