//! The disk guard: rejects writes while free space is low.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use model::Failure;
use model::seam::MAX_ENTRY_BYTES;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::ReplicationConfig;
use crate::data_dir::{delete_reserve_file_if_disk_full, ensure_disk_reserve_file};
use crate::error::RETRY_AFTER;
use crate::metrics::Metrics;

/// For how long after the disk became full the writes that it rejects are retried inside the
/// cluster. By the end of this period, a node with free space has taken over the Raft leadership,
/// if there is such a node.
const LEADER_HANDOVER_PERIOD: Duration = Duration::from_secs(3);

/// File systems up to this size in bytes get smaller WAL segments, and so reserve half as much disk
/// space as larger ones. The reserve cannot be smaller, because a segment must still hold several
/// Raft log entries of the maximum size once the disk is full.
const SMALL_DISK_BYTES: u64 = 32 << 30;

/// Returns the WAL segment size, at most `wanted`, for a file system of `total` bytes.
pub(crate) fn wal_segment_bytes(wanted: u64, total: u64) -> u64 {
    if total <= SMALL_DISK_BYTES {
        wanted.min(4 * MAX_ENTRY_BYTES as u64)
    } else {
        wanted
    }
}

/// Rejects writes while the disk is full.
pub(crate) struct DiskGuard {
    dir: PathBuf,
    configured_min_free: Option<u64>,
    segment_bytes: u64,
    full_since: Mutex<Option<Instant>>,
    free_bytes: AtomicU64,
    total_bytes: AtomicU64,
    /// The bytes that must stay free: the configured value, or the default for this file system.
    min_free_bytes: AtomicU64,
    metrics: Arc<Metrics>,
}

impl DiskGuard {
    pub(crate) fn new(config: &ReplicationConfig, metrics: Arc<Metrics>) -> Arc<Self> {
        let guard = Self {
            dir: config.data_dir.clone(),
            configured_min_free: config.min_free_bytes,
            segment_bytes: config.log.segment_bytes,
            full_since: Mutex::new(None),
            free_bytes: AtomicU64::new(u64::MAX),
            total_bytes: AtomicU64::new(0),
            min_free_bytes: AtomicU64::new(0),
            metrics,
        };
        guard.refresh_disk_usage(u64::MAX);
        Arc::new(guard)
    }

    /// Returns the size of the file system that holds the data directory.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.total_bytes.load(Ordering::Relaxed)
    }

    /// Returns the free disk space in bytes, including the minimum that must stay free.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Deletes the placeholder file that reserves disk space for starting on a full disk.
    /// Maintenance that frees disk space first needs some space to work in.
    pub(crate) fn release_reserved_disk_space(&self) {
        if let Err(error) = delete_reserve_file_if_disk_full(&self.dir) {
            tracing::warn!(%error, "failed to release the reserved disk space");
        }
    }

    /// Returns whether the disk has too little free space to accept writes.
    pub(crate) fn is_full(&self) -> bool {
        self.full_since.lock().is_some()
    }

    /// Returns whether entries from remote leaders must be rejected because they would use up the
    /// WAL space kept for votes and similar records. A WAL that runs out of space fails
    /// permanently. `wal_room` returns how many bytes the WAL can still accept.
    pub(crate) fn rejects_replicated_entries(&self, wal_room: impl Fn() -> u64) -> bool {
        self.is_full()
            && self.is_wal_out_of_space(wal_room(), self.free_bytes.load(Ordering::Relaxed))
    }

    /// Returns whether the WAL's reserved space is nearly used up and the next segment would not
    /// fit on the disk.
    fn is_wal_out_of_space(&self, wal_room: u64, free: u64) -> bool {
        wal_room < (self.segment_bytes / 4).min(MAX_ENTRY_BYTES as u64) && free < self.segment_bytes
    }

    /// Returns a retryable error while the disk has too little free space for writes.
    pub(crate) fn check_writable(&self) -> Result<(), Failure> {
        let Some(since) = *self.full_since.lock() else {
            return Ok(());
        };
        self.metrics.rejected_disk_full.inc();
        let free = self.free_bytes.load(Ordering::Relaxed);
        let message = format!(
            "no space left for writes: {free} bytes are free on the file system of {} (--storage.min-free)",
            self.dir.display()
        );
        let retry_after = if since.elapsed() < LEADER_HANDOVER_PERIOD {
            RETRY_AFTER
        } else {
            RETRY_AFTER * 5
        };
        Err(Failure::unavailable(message, retry_after))
    }

    /// Fails if writing `bytes` more would leave too little free space, or if the disk is already
    /// full.
    pub(crate) fn check_disk_space_for(&self, bytes: u64) -> Result<(), Failure> {
        self.check_writable()?;
        let free = self.free_bytes.load(Ordering::Relaxed);
        let min = self.min_free_bytes.load(Ordering::Relaxed);
        if free.saturating_sub(min) >= bytes {
            return Ok(());
        }
        let message = format!(
            "no space left: about {bytes} bytes are needed, {free} bytes are free on the file system of {}, and {min} must stay \
             free (--storage.min-free)",
            self.dir.display()
        );
        Err(Failure::unavailable(message, RETRY_AFTER * 60))
    }

    /// Returns the free bytes above the minimum that must stay free.
    pub(crate) fn usable_bytes(&self) -> u64 {
        self.free_bytes
            .load(Ordering::Relaxed)
            .saturating_sub(self.min_free_bytes.load(Ordering::Relaxed))
    }

    /// Measures the file system and updates the guard and its metrics. `wal_room` is how many bytes
    /// the WAL can still accept.
    pub(crate) fn refresh_disk_usage(&self, wal_room: u64) {
        let stat = match rustix::fs::statvfs(&self.dir) {
            Ok(stat) => stat,
            Err(error) => {
                tracing::warn!(%error, dir = %self.dir.display(), "failed to get free disk space");
                return;
            }
        };

        let free = stat.f_bavail * stat.f_frsize;
        self.record_disk_usage(free, stat.f_blocks * stat.f_frsize, wal_room);
    }

    /// Records that `free` of the file system's `total` bytes are available.
    pub(crate) fn record_disk_usage(&self, free: u64, total: u64, wal_room: u64) {
        let min = self
            .configured_min_free
            .unwrap_or_else(|| (total / 20).min(5 << 30));
        // Hysteresis: free space fluctuates with flushes, which must not move Raft leaderships back
        // and forth.
        let threshold = if self.is_full() {
            min.saturating_add(min / 10)
        } else {
            min
        };
        let is_full = free < threshold || self.is_wal_out_of_space(wal_room, free);

        self.free_bytes.store(free, Ordering::Relaxed);
        self.total_bytes.store(total, Ordering::Relaxed);
        self.min_free_bytes.store(min, Ordering::Relaxed);
        self.metrics
            .disk_free
            .set(i64::try_from(free).unwrap_or(i64::MAX));
        self.metrics.disk_full.set(i64::from(is_full));

        if !is_full
            && let Err(error) = ensure_disk_reserve_file(&self.dir, free, total <= SMALL_DISK_BYTES)
        {
            tracing::debug!(%error, "failed to reserve space for starting on a full disk");
        }

        let mut since = self.full_since.lock();
        if since.is_some() == is_full {
            return;
        }
        *since = is_full.then(Instant::now);
        if is_full {
            tracing::error!(
                free,
                min,
                "the disk is full: this node rejects writes and gives up leadership to nodes with space; reads continue"
            );
        } else {
            tracing::info!(free, min, "disk space is available again; accepting writes");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_test_disk_guard(
        dir: &std::path::Path,
        min_free: u64,
        segment_bytes: u64,
    ) -> Arc<DiskGuard> {
        let mut config = crate::node_test::replication_config_for_tests(dir);
        config.min_free_bytes = Some(min_free);
        config.log.segment_bytes = segment_bytes;
        let mut registry = prometheus_client::registry::Registry::default();
        DiskGuard::new(&config, Arc::new(Metrics::new(&mut registry)))
    }

    #[test]
    fn full_disk_rejects_writes_and_exhausted_wal_rejects_replicated_entries() {
        let dir = tempfile::tempdir().unwrap();
        let spacious = new_test_disk_guard(dir.path(), 0, 1 << 20);
        assert!(
            !spacious.is_full()
                && spacious.check_writable().is_ok()
                && !spacious.rejects_replicated_entries(|| 0)
        );

        // The disk counts as full, but the next WAL segment fits, so replicated entries are still
        // accepted.
        let full = new_test_disk_guard(dir.path(), u64::MAX, 1 << 20);
        assert!(full.is_full() && !full.rejects_replicated_entries(|| 0));
        assert_eq!(
            full.check_writable().unwrap_err().retry_after,
            Some(RETRY_AFTER),
            "another node may lead soon"
        );

        // The next WAL segment does not fit on the disk, so entries are rejected once the WAL's
        // reserved space runs low.
        let starved = new_test_disk_guard(dir.path(), u64::MAX, u64::MAX);
        assert!(
            starved.rejects_replicated_entries(|| 1 << 20)
                && !starved.rejects_replicated_entries(|| u64::MAX)
        );
    }
}
