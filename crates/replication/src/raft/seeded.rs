//! Seeded bugs that tests enable to prove that the fault scenarios detect them. They are compiled only with the feature
//! `seeded_bugs`; see `scripts/seeded-bugs.sh`.

use std::sync::Arc;

use model::LogIndex;
use model::seam::SeriesSource;
use model::seam::fake::MemorySource;
use openraft::rt::WatchReceiver as _;
use storage::log::{SeededBug, Wal};
use topology::moves::{Layout, NodeCapacity};

use crate::raft::log_store::place;
use crate::raft::machine::Raft;
use crate::raft::target::Target;

/// `UnprovenReads`: the index that a replica that takes itself for the leader has applied.
pub(crate) fn unproven_read(log: &Wal, raft: &Raft) -> Option<LogIndex> {
    if log.seeded_bug() != Some(SeededBug::UnprovenReads) || !raft.is_leader() {
        return None;
    }
    let data = raft.data_metrics();
    let data = data.borrow_watched();
    data.last_applied.as_ref().map(|applied| LogIndex(applied.index()))
}

/// `PartialAnswers`: an empty source in place of a shard that cannot be read.
pub(crate) fn nothing(log: &Wal) -> Option<Arc<dyn SeriesSource>> {
    (log.seeded_bug() == Some(SeededBug::PartialAnswers)).then(|| Arc::new(MemorySource::new()) as _)
}

/// `EarlyPurge`: purges what is applied, stored or not.
pub(crate) fn purge_applied(log: &Wal, group: storage::log::GroupId, target: &Target) {
    if log.seeded_bug() == Some(SeededBug::EarlyPurge)
        && let Ok(mark) = target.applied()
        && let Some(applied) = mark.last
    {
        // A bug does not look at errors either.
        let _ = log.purge(group, place(&applied), Box::new(|_| {}));
    }
}

/// `RepairIgnoresSizeLimit` and `ThrottleOverridesZones`: hides sizes or zones from placement.
pub(crate) fn distort_layout(log: &Wal, layout: &mut Layout) {
    match log.seeded_bug() {
        Some(SeededBug::RepairIgnoresSizeLimit) => layout.space = None,
        Some(SeededBug::ThrottleOverridesZones) => {
            // The first transfers occupy the best zone; the following ones take any open node.
            let mut throttled = layout.clone();
            throttled.begin(false);
            throttled.at_once = usize::MAX;
            if !throttled.due().is_empty() {
                let open = layout.nodes.values_mut().filter(|(_, capacity)| *capacity == NodeCapacity::Open);
                open.for_each(|(site, _)| site.zone.clear());
            }
        }
        _ => {}
    }
}
