//! The time of the last contact with each leader, which bounds a replica's staleness.

use std::collections::HashMap;

use model::LogIndex;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The time and commit index of the last message from the leader, by local replica.
#[derive(Debug, Default)]
pub(crate) struct LastContact(Mutex<HashMap<u64, (Instant, LogIndex)>>);

impl LastContact {
    /// Records a message from the leader of `replica`, with the commit index `committed`.
    pub(crate) fn record_leader_contact(&self, replica: u64, committed: LogIndex) {
        self.0.lock().insert(replica, (Instant::now(), committed));
    }

    /// Returns the time and commit index of the last message from the leader of `replica`.
    pub(crate) fn leader_contact_time_and_commit_index(
        &self,
        replica: u64,
    ) -> Option<(Instant, LogIndex)> {
        self.0.lock().get(&replica).copied()
    }
}
