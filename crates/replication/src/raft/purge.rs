//! Purges a group's log up to its durable state.
//!
//! A leader keeps the entries that a member still lacks until the log is too long; then the member
//! gets a snapshot. openraft does not purge entries that it is sending, and the replication stream
//! to a responsive member never ends, however slow it is. A lagging member would make the leader's
//! log grow without bound, so [`ForcedPurges`] interrupts such a stream at its next append request.

use std::time::Duration;

use model::Failure;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::RETRY_AFTER;
use crate::raft::group::Group;
use crate::raft::log_retention::CatchUpTracker;
use crate::raft::types::RaftLogId;

/// How long openraft may take to record a snapshot.
const SNAPSHOT_RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the leader stops sending the Raft log entries that it is about to purge although a
/// lagging member still lacks them. The period is renewed each second while the log is too long. It
/// must expire, or entries that were not purged after all would be withheld forever.
const FORCED_PURGE_TTL: Duration = Duration::from_secs(5);

/// Tracks the purge of a group's log past entries that some members still lack.
#[derive(Debug, Default)]
pub(crate) struct ForcedPurges {
    /// For a purge of Raft log entries that lagging members still lack: the last index to remove,
    /// and the time until which those entries are not sent.
    active: Mutex<Option<(u64, Instant)>>,
    /// The members that are catching up, for which the leader postpones purging the Raft log
    /// entries that they lack.
    pub(super) catching_up: CatchUpTracker,
}

impl ForcedPurges {
    fn force_log_purge_up_to(&self, upto: u64) {
        *self.active.lock() = Some((upto, Instant::now() + FORCED_PURGE_TTL));
    }

    /// Whether the Raft log entries that follow index `prev` must not be sent, because they are
    /// being purged.
    pub(crate) fn blocks_sending_entries_after(&self, prev: u64) -> bool {
        self.active
            .lock()
            .is_some_and(|(upto, until)| prev < upto && Instant::now() < until)
    }
}

impl Group {
    /// Purges the log up to the durable index.
    ///
    /// A leader keeps the entries that a member still lacks, and a follower keeps all entries
    /// because it may lead soon. With `force`, neither applies, and lagging members will get a
    /// snapshot.
    pub(crate) async fn purge_log_to_durable_index(&self, force: bool) -> Result<(), Failure> {
        #[cfg(feature = "seeded_bugs")]
        crate::raft::seeded_bugs::seeded_bug_purge_unflushed_log_entries(
            &self.log,
            self.id,
            self.state_machine(),
        );

        // The log is read first, because the durable state only grows.
        let first = self.log.group_state(self.id).ok().map(|state| state.first);
        let durable = self.state_machine().durable_applied_state()?;
        let Some(durable) = durable.last else {
            return Ok(());
        };
        debug_assert!(
            first <= Some(durable.index() + 1),
            "{}: the log begins at {first:?}, but only {durable} is durable",
            self.name
        );
        let upto = match self.min_matched_index() {
            _ if force => durable.index(),
            Some(matched) => durable.index().min(matched),
            None => return Ok(()),
        };
        if first > Some(upto) {
            return Ok(());
        }

        self.raft()
            .trigger()
            .snapshot()
            .await
            .map_err(|_| self.group_stopped_error())?;
        // openraft only purges entries that a snapshot covers, so wait until the snapshot is built.
        let snapshot_covers_purge = || {
            let data = self.raft().data_metrics();
            let snapshot = data
                .borrow_watched()
                .snapshot
                .as_ref()
                .map(RaftLogId::index);
            snapshot
                .is_some_and(|snapshot| snapshot >= upto)
                .then_some(())
        };
        let timed_out = |_| {
            Err(Failure::unavailable(
                format!("{}: no snapshot was recorded", self.name),
                RETRY_AFTER,
            ))
        };
        tokio::time::timeout(
            SNAPSHOT_RECORD_TIMEOUT,
            self.wait_until(snapshot_covers_purge),
        )
        .await
        .unwrap_or_else(timed_out)?;

        if self
            .min_matched_index()
            .is_some_and(|matched| matched < upto)
        {
            self.forced_purges.force_log_purge_up_to(upto);
        }
        self.raft()
            .trigger()
            .purge_log(upto)
            .await
            .map_err(|_| self.group_stopped_error())
    }

    /// Whether this replica is the leader and keeps its log for a member that is catching up.
    pub(crate) fn has_member_catching_up(&self) -> bool {
        self.forced_purges
            .catching_up
            .needs_raft_log_for_catch_up(|replica| {
                self.leader_term()?;
                let (positions, last) = self.matched_indexes();
                Some(last.saturating_sub(*positions.get(&replica)?))
            })
    }

    /// Returns the index of the last entry that all members have, or `None` if this replica is not
    /// the leader.
    fn min_matched_index(&self) -> Option<u64> {
        self.leader_term()?;
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        let matched = replication
            .values()
            .map(|matched| matched.as_ref().map_or(0, RaftLogId::index));
        Some(matched.min().unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn forced_raft_log_purge_temporarily_blocks_sending_only_the_purged_entries() {
        let purges = ForcedPurges::default();
        assert!(!purges.blocks_sending_entries_after(0));
        purges.force_log_purge_up_to(100);
        assert!(
            purges.blocks_sending_entries_after(0)
                && purges.blocks_sending_entries_after(99)
                && !purges.blocks_sending_entries_after(100),
            "entries after 100 are still sent"
        );
        tokio::time::advance(FORCED_PURGE_TTL).await;
        assert!(
            !purges.blocks_sending_entries_after(0),
            "the block expires, as the purge may not have happened"
        );
    }
}
