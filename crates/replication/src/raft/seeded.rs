//! Seeded bugs that tests enable to prove that the fault scenarios detect them. They are compiled only with the feature
//! `seeded_bugs`; see `scripts/seeded-bugs.sh`.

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

/// `UnprovenReads`: returns the applied index of a replica that believes it is the leader, without
/// confirming its leadership.
pub(crate) fn unconfirmed_read_index(log: &Wal, raft: &Raft) -> Option<LogIndex> {
    if log.seeded_bug() != Some(SeededBug::UnprovenReads) || !raft.is_leader() {
        return None;
    }
    let data = raft.data_metrics();
    let data = data.borrow_watched();
    data.last_applied.as_ref().map(|applied| LogIndex(applied.index()))
}

/// `PartialAnswers`: returns an empty source in place of a shard that cannot be read.
pub(crate) fn empty_source(log: &Wal) -> Option<Arc<dyn SeriesSource>> {
    (log.seeded_bug() == Some(SeededBug::PartialAnswers)).then(|| Arc::new(MemorySource::new()) as _)
}

/// `EarlyPurge`: purges all applied entries, whether or not they are durable.
pub(crate) fn purge_applied(log: &Wal, group: storage::log::GroupId, target: &Target) {
    if log.seeded_bug() == Some(SeededBug::EarlyPurge)
        && let Ok(mark) = target.applied_mark()
        && let Some(applied) = mark.last
    {
        // The seeded bug deliberately ignores errors.
        let _ = log.purge(group, to_wal_log_id(&applied), Box::new(|_| {}));
    }
}

/// `RepairIgnoresSizeLimit` and `ThrottleOverridesZones`: hides sizes or zones from placement.
pub(crate) fn distort_layout(log: &Wal, layout: &mut Layout) {
    match log.seeded_bug() {
        Some(SeededBug::RepairIgnoresSizeLimit) => layout.space = None,
        Some(SeededBug::ThrottleOverridesZones) => {
            // The first transfers occupy the best zone; the following ones take any open node.
            let mut throttled = layout.clone();
            throttled.start_changes(false);
            throttled.max_incoming_transfers = usize::MAX;
            if !throttled.next_required_changes().is_empty() {
                let open = layout.nodes.values_mut().filter(|(_, capacity)| *capacity == NodeCapacity::Open);
                open.for_each(|(site, _)| site.zone.clear());
            }
        }
        _ => {}
    }
}
