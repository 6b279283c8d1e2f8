//! The time of the last contact with each leader, which bounds a replica's staleness.

use std::collections::HashMap;

use model::LogIndex;
use parking_lot::Mutex;
use tokio::time::Instant;

/// When leaders were last heard of, by replica here.
#[derive(Debug, Default)]
pub(crate) struct LastContact(Mutex<HashMap<u64, (Instant, LogIndex)>>);

impl LastContact {
    /// The leader said that entries up to `committed` are committed.
    pub(crate) fn note(&self, replica: u64, committed: LogIndex) {
        self.0.lock().insert(replica, (Instant::now(), committed));
    }

    /// When, and up to which entry, the leader was last heard.
    pub(crate) fn last(&self, replica: u64) -> Option<(Instant, LogIndex)> {
        self.0.lock().get(&replica).copied()
    }
}
