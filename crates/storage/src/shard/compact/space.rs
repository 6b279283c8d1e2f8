//! The disk space for writing day files, shared by all shards of a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::StorageError;

/// The free disk space, and the part of it that is reserved for day files being written, in bytes.
#[derive(Debug)]
pub(crate) struct DiskSpace {
    /// The free disk space in bytes beyond the reserve set by `--storage.min-free`.
    pub(crate) available: AtomicU64,
    /// The total free disk space in bytes, including the reserve set by `--storage.min-free`.
    pub(crate) free: AtomicU64,
    reserved: AtomicU64,
    /// Set when work that would free space has failed because the disk is full.
    pub(crate) is_exhausted: AtomicBool,
}

impl Default for DiskSpace {
    fn default() -> Self {
        Self {
            available: u64::MAX.into(),
            free: u64::MAX.into(),
            reserved: 0.into(),
            is_exhausted: false.into(),
        }
    }
}

/// The disk space reserved for writing one day file, released on drop.
#[derive(Debug)]
pub(super) struct Reservation {
    space: Arc<DiskSpace>,
    bytes: u64,
    is_on_demand: bool,
}

impl DiskSpace {
    /// Reserves `bytes` of the disk space above `--storage.min-free`. Returns `None` while the
    /// space is reserved for writing other day files.
    pub(super) fn reserve_disk_space(
        self: &Arc<Self>,
        bytes: u64,
    ) -> Result<Option<Reservation>, StorageError> {
        let available = self.available.load(Ordering::Relaxed);
        if bytes > available {
            return Err(no_space_error(format!(
                "about {bytes} bytes are needed, and {available} are available above --storage.min-free"
            )));
        }
        Ok(self
            .try_add_reserved_bytes(bytes, available)
            .then(|| Reservation {
                space: Arc::clone(self),
                bytes,
                is_on_demand: false,
            }))
    }

    /// Returns a disk space reservation that grows as it is used, for rewriting a day file to
    /// remove samples. Such a rewrite needs space only for the remaining samples, and may go below
    /// `--storage.min-free`.
    pub(super) fn create_growable_disk_reservation(self: &Arc<Self>) -> Reservation {
        Reservation {
            space: Arc::clone(self),
            bytes: 0,
            is_on_demand: true,
        }
    }

    fn try_add_reserved_bytes(&self, bytes: u64, limit: u64) -> bool {
        let add = |reserved: u64| reserved.checked_add(bytes).filter(|sum| *sum <= limit);
        self.reserved
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .is_ok()
    }
}

impl Reservation {
    /// Reserves disk space for `bytes` that are about to be written, if this reservation grows on
    /// demand; one of fixed size is unchanged. Fails if the disk lacks the space.
    pub(super) fn reserve_more_disk_space_if_growable(
        &mut self,
        bytes: u64,
    ) -> Result<(), StorageError> {
        if !self.is_on_demand {
            return Ok(());
        }
        let free = self.space.free.load(Ordering::Relaxed);
        if !self.space.try_add_reserved_bytes(bytes, free) {
            self.space.is_exhausted.store(true, Ordering::Relaxed);
            return Err(no_space_error(format!(
                "the remaining samples need more than the {free} free bytes"
            )));
        }
        self.bytes += bytes;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.space.reserved.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

fn no_space_error(message: String) -> StorageError {
    StorageError::Io {
        what: "no space left".to_owned(),
        message,
        full: true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_day_file_rewrite_may_reserve_all_disk_space_while_others_wait() {
        let space = Arc::new(DiskSpace {
            available: 100.into(),
            ..DiskSpace::default()
        });
        assert!(space.reserve_disk_space(101).is_err());

        let first = space.reserve_disk_space(100).unwrap();
        assert!(first.is_some() && space.reserve_disk_space(1).unwrap().is_none());

        drop(first);
        assert!(space.reserve_disk_space(1).unwrap().is_some());
    }
}
