//! The disk space for writing day files, shared by all shards of a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::StorageError;

/// Free space and the part of it that running rewrites have reserved, in bytes.
#[derive(Debug)]
pub(crate) struct DiskSpace {
    /// Above `--storage.min-free`.
    pub(crate) room: AtomicU64,
    /// Including `--storage.min-free`.
    pub(crate) free: AtomicU64,
    reserved: AtomicU64,
    /// Set when work that would free space has failed for lack of it.
    pub(crate) is_exhausted: AtomicBool,
}

impl Default for DiskSpace {
    fn default() -> Self {
        Self { room: u64::MAX.into(), free: u64::MAX.into(), reserved: 0.into(), is_exhausted: false.into() }
    }
}

/// The space of one rewrite, released when it is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    space: Arc<DiskSpace>,
    bytes: u64,
    grows: bool,
}

impl DiskSpace {
    /// Reserves `bytes` above the minimum. Returns `None` while other rewrites hold the space.
    pub(super) fn reserve(self: &Arc<Self>, bytes: u64) -> Result<Option<Reservation>, StorageError> {
        let room = self.room.load(Ordering::Relaxed);
        if bytes > room {
            return Err(no_space(format!(
                "about {bytes} bytes are needed, and {room} are available above --storage.min-free"
            )));
        }
        Ok(self.take(bytes, room).then(|| Reservation { space: Arc::clone(self), bytes, grows: false }))
    }

    /// For a rewrite that removes samples: it needs space only for those that remain, and may use the minimum.
    pub(super) fn reserve_on_demand(self: &Arc<Self>) -> Reservation {
        Reservation { space: Arc::clone(self), bytes: 0, grows: true }
    }

    fn take(&self, bytes: u64, limit: u64) -> bool {
        let add = |reserved: u64| reserved.checked_add(bytes).filter(|sum| *sum <= limit);
        self.reserved.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
    }
}

impl Reservation {
    /// Accounts for `bytes` that are about to be written.
    pub(super) fn consume(&mut self, bytes: u64) -> Result<(), StorageError> {
        if !self.grows {
            return Ok(());
        }
        let free = self.space.free.load(Ordering::Relaxed);
        if !self.space.take(bytes, free) {
            self.space.is_exhausted.store(true, Ordering::Relaxed);
            return Err(no_space(format!("the remaining samples need more than the {free} free bytes")));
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

fn no_space(message: String) -> StorageError {
    StorageError::Io { what: "no space left".to_owned(), message, full: true }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_rewrite_may_take_all_the_room_while_others_wait() {
        let space = Arc::new(DiskSpace { room: 100.into(), ..DiskSpace::default() });
        assert!(space.reserve(101).is_err());

        let first = space.reserve(100).unwrap();
        assert!(first.is_some() && space.reserve(1).unwrap().is_none());

        drop(first);
        assert!(space.reserve(1).unwrap().is_some());
    }
}
