//! Purges a group's log up to its durable state.
//!
//! A leader keeps the entries that a member still lacks until the log is too long; then the member gets a snapshot. openraft
//! purges nothing that it is sending, and the stream to a responsive member never ends, however slow it is. A lagging member
//! would make the leader's log grow without bound, so such streams are cut here ([`ForcedPurges`]) at the member's next entries.

use std::time::Duration;

use model::Failure;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::RETRY;
use crate::raft::catching_up::CatchingUp;
use crate::raft::group::Group;
use crate::raft::types::RaftLogId;

/// How long a snapshot may take to be noted.
const NOTED: Duration = Duration::from_secs(10);
/// For how long a cut holds. It is made again each second while the log is too long; one that outlived its reason would keep
/// from a member what the log still has.
const HOLDS: Duration = Duration::from_secs(5);

/// Up to where a group's log is being given up although members lack some of it, and until when that holds.
#[derive(Debug, Default)]
pub(crate) struct ForcedPurges {
    cut: Mutex<Option<(u64, Instant)>>,
    /// The members that postpone it.
    pub(super) catching_up: CatchingUp,
}

impl ForcedPurges {
    fn below(&self, upto: u64) {
        *self.cut.lock() = Some((upto, Instant::now() + HOLDS));
    }

    /// Whether the entries behind index `prev` are no longer sent.
    pub(crate) fn forbid(&self, prev: u64) -> bool {
        self.cut.lock().is_some_and(|(upto, until)| prev < upto && Instant::now() < until)
    }
}

impl Group {
    /// Purges the log up to what is durable; a leader keeps what a member has not got yet, and one that follows keeps
    /// everything (it may lead soon), unless `all`: then members that are behind will be sent state.
    pub(crate) async fn purge_durable(&self, all: bool) -> Result<(), Failure> {
        #[cfg(feature = "seeded_bugs")]
        crate::raft::seeded::purge_applied(&self.log, self.id, self.target());
        let durable = self.target().durable()?;
        let Some(durable) = durable.last else { return Ok(()) };
        let upto = match self.least_matched() {
            _ if all => durable.index(),
            Some(matched) => durable.index().min(matched),
            None => return Ok(()),
        };
        if self.log.state(self.id).is_ok_and(|state| state.first > upto) {
            return Ok(());
        }
        self.raft().trigger().snapshot().await.map_err(|_| self.stopped())?;
        // openraft purges what a snapshot covers, and building one takes a moment.
        let covered = || {
            let data = self.raft().data_metrics();
            let snapshot = data.borrow_watched().snapshot.as_ref().map(RaftLogId::index);
            snapshot.is_some_and(|snapshot| snapshot >= upto).then_some(())
        };
        let late = |_| Err(Failure::unavailable(format!("{}: no snapshot was recorded", self.name), RETRY));
        tokio::time::timeout(NOTED, self.wait_until(covered)).await.unwrap_or_else(late)?;
        if self.least_matched().is_some_and(|matched| matched < upto) {
            self.cuts.below(upto);
        }
        self.raft().trigger().purge_log(upto).await.map_err(|_| self.stopped())
    }

    /// Whether this replica leads, and keeps its log for a member that is catching up.
    pub(crate) fn has_member_catching_up(&self) -> bool {
        self.cuts.catching_up.any(|replica| {
            self.leading()?;
            let (positions, last) = self.positions();
            Some(last.saturating_sub(*positions.get(&replica)?))
        })
    }

    /// As the leader: the last entry that all members have; `None` when this replica does not lead.
    fn least_matched(&self) -> Option<u64> {
        self.leading()?;
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        let matched = replication.values().map(|matched| matched.as_ref().map_or(0, RaftLogId::index));
        Some(matched.min().unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_cut_holds_for_what_is_given_up_and_not_for_long() {
        let cuts = ForcedPurges::default();
        assert!(!cuts.forbid(0));
        cuts.below(100);
        assert!(cuts.forbid(0) && cuts.forbid(99) && !cuts.forbid(100), "what follows entry 100 is there");
        tokio::time::advance(HOLDS).await;
        assert!(!cuts.forbid(0), "the purge may not have come");
    }
}
