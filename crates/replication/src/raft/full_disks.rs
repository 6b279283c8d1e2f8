//! Tracks the Raft members that reject log entries for lack of disk space (invariant I15 of
//! `docs/internals/faults.md`).
//!
//! A leader keeps retrying its entries, so this information stays fresh and freed space is noticed
//! within seconds.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a member's report of a full disk stays valid.
const REPORT_TTL: Duration = Duration::from_secs(3);

/// The time at which each member last reported a full disk, by replica id.
#[derive(Debug, Default)]
pub(crate) struct FullDisks {
    reported_at: Mutex<HashMap<u64, Instant>>,
    has_reports: AtomicBool,
}

impl FullDisks {
    /// Records that a member has reported a full disk.
    pub(crate) fn record_full_disk_report(&self, replica: u64) {
        self.reported_at.lock().insert(replica, Instant::now());
        self.has_reports.store(true, Ordering::Relaxed);
    }

    /// Clears the full-disk report of a member that has accepted entries again.
    pub(crate) fn clear_full_disk_report(&self, replica: u64) {
        if self.has_reports.load(Ordering::Relaxed) {
            let mut reported_at = self.reported_at.lock();
            reported_at.remove(&replica);
            self.has_reports
                .store(!reported_at.is_empty(), Ordering::Relaxed);
        }
    }

    /// Whether any member may have a full disk. Expired full-disk reports count too.
    pub(crate) fn any_disk_may_be_full(&self) -> bool {
        self.has_reports.load(Ordering::Relaxed)
    }

    /// Whether `replica` has recently reported a full disk.
    pub(crate) fn has_recent_full_disk_report(&self, replica: u64) -> bool {
        self.has_reports.load(Ordering::Relaxed)
            && self
                .reported_at
                .lock()
                .get(&replica)
                .is_some_and(|at| at.elapsed() < REPORT_TTL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn full_disk_reports_expire_and_can_be_cleared() {
        let full_disks = FullDisks::default();
        full_disks.clear_full_disk_report(3);
        assert!(!full_disks.has_recent_full_disk_report(3));

        full_disks.record_full_disk_report(3);
        full_disks.record_full_disk_report(4);
        assert!(
            full_disks.has_recent_full_disk_report(3)
                && full_disks.has_recent_full_disk_report(4)
                && !full_disks.has_recent_full_disk_report(5)
        );

        full_disks.clear_full_disk_report(4);
        assert!(!full_disks.has_recent_full_disk_report(4));
        tokio::time::advance(REPORT_TTL).await;
        assert!(!full_disks.has_recent_full_disk_report(3));
    }
}
