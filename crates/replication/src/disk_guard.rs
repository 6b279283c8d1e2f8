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
use crate::data_dir::{keep_reserve, release_reserve};
use crate::error::RETRY;
use crate::metrics::Metrics;

/// For how long after the disk became full writes are tried again inside: by then a node with space leads, if there is one.
const HANDING_OVER: Duration = Duration::from_secs(3);

/// File systems up to this size get half as much space reserved, bytes. No less: a segment of the node log is to take several of the
/// largest entries after the disk has become full.
const SMALL_DISK: u64 = 32 << 30;

/// The size of the node log's segments, no more than `wanted`, on a file system of `total` bytes.
pub(crate) fn segment_bytes(wanted: u64, total: u64) -> u64 {
    if total <= SMALL_DISK { wanted.min(4 * MAX_ENTRY_BYTES as u64) } else { wanted }
}

/// Refuses writes while the disk is full.
pub(crate) struct DiskGuard {
    dir: PathBuf,
    min_free: Option<u64>,
    segment_bytes: u64,
    full_since: Mutex<Option<Instant>>,
    free: AtomicU64,
    /// Size of the file system.
    total: AtomicU64,
    /// What has to stay free.
    min: AtomicU64,
    metrics: Arc<Metrics>,
}

impl DiskGuard {
    pub(crate) fn new(config: &ReplicationConfig, metrics: Arc<Metrics>) -> Arc<Self> {
        let guard = Self {
            dir: config.data_dir.clone(),
            min_free: config.min_free_bytes,
            segment_bytes: config.log.segment_bytes,
            full_since: Mutex::new(None),
            free: AtomicU64::new(u64::MAX),
            total: AtomicU64::new(0),
            min: AtomicU64::new(0),
            metrics,
        };
        guard.look(u64::MAX);
        Arc::new(guard)
    }

    /// Bytes of the file system of the data folder.
    pub(crate) fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    /// Free bytes, including those that have to stay free.
    pub(crate) fn free(&self) -> u64 {
        self.free.load(Ordering::Relaxed)
    }

    /// Gives up the space that is reserved for a start on a full disk, because freeing space needs it.
    pub(crate) fn release_reserve(&self) {
        if let Err(error) = release_reserve(&self.dir) {
            tracing::warn!(%error, "failed to release the reserved disk space");
        }
    }

    /// Whether too little space is free for writes.
    pub(crate) fn is_full(&self) -> bool {
        self.full_since.lock().is_some()
    }

    /// Whether entries of other leaders would use up what the node log keeps for votes and the like: then they are not
    /// taken, since a log that cannot go on has failed for good. `room` is what the log can still take.
    pub(crate) fn refuses_entries(&self, room: impl Fn() -> u64) -> bool {
        self.is_full() && self.is_starved(room(), self.free.load(Ordering::Relaxed))
    }

    /// The log has space reserved; when that goes to its end, the next segment must fit.
    fn is_starved(&self, room: u64, free: u64) -> bool {
        room < (self.segment_bytes / 4).min(MAX_ENTRY_BYTES as u64) && free < self.segment_bytes
    }

    /// Fails while too little space is free.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        let Some(since) = *self.full_since.lock() else { return Ok(()) };
        self.metrics.refused_disk.inc();
        let free = self.free.load(Ordering::Relaxed);
        let message = format!(
            "no space left for writes: {free} bytes are free on the file system of {} (--storage.min-free)",
            self.dir.display()
        );
        let wait = if since.elapsed() < HANDING_OVER { RETRY } else { RETRY * 5 };
        Err(Failure::unavailable(message, wait))
    }

    /// Fails where `bytes` more would leave too little space free, or there is too little already.
    pub(crate) fn expect_room(&self, bytes: u64) -> Result<(), Failure> {
        self.check()?;
        let (free, min) = (self.free.load(Ordering::Relaxed), self.min.load(Ordering::Relaxed));
        if free.saturating_sub(min) >= bytes {
            return Ok(());
        }
        let message = format!(
            "no space left: about {bytes} bytes are needed, {free} bytes are free on the file system of {}, and {min} must stay \
             free (--storage.min-free)",
            self.dir.display()
        );
        Err(Failure::unavailable(message, RETRY * 60))
    }

    /// Free bytes above what has to stay free.
    pub(crate) fn room(&self) -> u64 {
        self.free.load(Ordering::Relaxed).saturating_sub(self.min.load(Ordering::Relaxed))
    }

    /// Looks at the file system; `room` is what the node log can still take.
    pub(crate) fn look(&self, room: u64) {
        let stat = match rustix::fs::statvfs(&self.dir) {
            Ok(stat) => stat,
            Err(error) => {
                tracing::warn!(%error, dir = %self.dir.display(), "failed to get free disk space");
                return;
            }
        };
        let (free, total) = (stat.f_bavail * stat.f_frsize, stat.f_blocks * stat.f_frsize);
        let min = self.min_free.unwrap_or_else(|| (total / 20).min(5 << 30));
        // Space that comes and goes with flushes must not have leaderships come and go.
        let enough = if self.is_full() { min.saturating_add(min / 10) } else { min };
        let full = free < enough || self.is_starved(room, free);
        self.free.store(free, Ordering::Relaxed);
        self.total.store(total, Ordering::Relaxed);
        self.min.store(min, Ordering::Relaxed);
        self.metrics.disk_free.set(i64::try_from(free).unwrap_or(i64::MAX));
        self.metrics.disk_full.set(i64::from(full));
        if !full && let Err(error) = keep_reserve(&self.dir, free, total <= SMALL_DISK) {
            tracing::debug!(%error, "failed to reserve space for starting on a full disk");
        }
        let mut since = self.full_since.lock();
        if since.is_some() == full {
            return;
        }
        *since = full.then(Instant::now);
        if full {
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

    fn guard(dir: &std::path::Path, min_free: u64, segment_bytes: u64) -> Arc<DiskGuard> {
        let mut config = crate::node_test::config(dir);
        config.min_free_bytes = Some(min_free);
        config.log.segment_bytes = segment_bytes;
        let mut registry = prometheus_client::registry::Registry::default();
        DiskGuard::new(&config, Arc::new(Metrics::new(&mut registry)))
    }

    #[test]
    fn a_full_disk_refuses_writes_and_at_the_end_of_the_log_entries_too() {
        let dir = tempfile::tempdir().unwrap();
        let spacious = guard(dir.path(), 0, 1 << 20);
        assert!(!spacious.is_full() && spacious.check().is_ok() && !spacious.refuses_entries(|| 0));
        // The next segment fits: the log can go on.
        let full = guard(dir.path(), u64::MAX, 1 << 20);
        assert!(full.is_full() && !full.refuses_entries(|| 0));
        assert_eq!(full.check().unwrap_err().retry_after, Some(RETRY), "somebody else may lead soon");
        // It does not.
        let at_end = guard(dir.path(), u64::MAX, u64::MAX);
        assert!(at_end.refuses_entries(|| 1 << 20) && !at_end.refuses_entries(|| u64::MAX));
    }
}
