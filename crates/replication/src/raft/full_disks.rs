//! Tracks members that reject entries for lack of disk space (I15).
//!
//! A leader keeps retrying its entries, so this information stays fresh and freed space is noticed within seconds.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// For how long what a member said counts.
const LATELY: Duration = Duration::from_secs(3);

/// When members last said that they have no space, by replica.
#[derive(Debug, Default)]
pub(crate) struct FullDisks {
    said: Mutex<HashMap<u64, Instant>>,
    any: AtomicBool,
}

impl FullDisks {
    /// A member says that it has none.
    pub(crate) fn note(&self, replica: u64) {
        self.said.lock().insert(replica, Instant::now());
        self.any.store(true, Ordering::Relaxed);
    }

    /// A member took entries.
    pub(crate) fn clear(&self, replica: u64) {
        if self.any.load(Ordering::Relaxed) {
            let mut said = self.said.lock();
            said.remove(&replica);
            self.any.store(!said.is_empty(), Ordering::Relaxed);
        }
    }

    /// Whether any member said so lately, or may have.
    pub(crate) fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    /// Whether that member said so lately.
    pub(crate) fn lately(&self, replica: u64) -> bool {
        self.any.load(Ordering::Relaxed)
            && self.said.lock().get(&replica).is_some_and(|at| at.elapsed() < LATELY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_members_said_grows_old_and_is_taken_back() {
        let full_disks = FullDisks::default();
        full_disks.clear(3);
        assert!(!full_disks.lately(3));
        full_disks.note(3);
        full_disks.note(4);
        assert!(full_disks.lately(3) && full_disks.lately(4) && !full_disks.lately(5));
        full_disks.clear(4);
        assert!(!full_disks.lately(4));
        tokio::time::advance(LATELY).await;
        assert!(!full_disks.lately(3));
    }
}
