//! The one system call that safe crates do not offer: shutting down a file system immediately.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use anyhow::{Context as _, Result};

/// The ioctl request number that shuts down a file system: `_IOR('X', 125, __u32)`.
const FS_IOC_SHUTDOWN: libc::Ioctl = 0x8004_587D_u32 as libc::Ioctl;
/// `FS_SHUTDOWN_FLAGS_NOLOGFLUSH`: data that is not on disk yet is discarded, including the
/// in-memory journal.
const NO_LOG_FLUSH: u32 = 2;

/// Shuts down the file system that contains `root`, without writing anything more.
#[allow(unsafe_code, reason = "no safe crate offers this ioctl")]
pub(super) fn shut_down_file_system_without_flush(root: &Path) -> Result<()> {
    let dir = File::open(root)?;
    let flag = NO_LOG_FLUSH;
    // SAFETY: the descriptor is open for the length of the call, and this ioctl reads one u32
    // through the pointer, which points to a live u32; nothing is kept after it returns.
    let result = unsafe { libc::ioctl(dir.as_raw_fd(), FS_IOC_SHUTDOWN, &raw const flag) };
    if result != 0 {
        return Err(std::io::Error::last_os_error()).context("FS_IOC_SHUTDOWN");
    }
    Ok(())
}
