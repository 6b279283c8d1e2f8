//! WAL errors, for callers that must decide how to react.

use std::io;
use std::sync::Arc;

use super::GroupId;

/// An error of the WAL. Cheap to clone, because one failed flush is reported to all waiters.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LogError {
    /// A file could not be created, opened, read or listed.
    #[error("WAL {place}: {action}: {source}")]
    Io {
        /// The directory or file.
        place: String,
        /// The operation that failed.
        action: &'static str,
        /// The underlying I/O error.
        source: Arc<io::Error>,
    },
    /// An earlier write or fsync failed. The log accepts nothing until the process is restarted,
    /// because the content of the disk is unknown after a failed fsync.
    #[error("WAL {place}: permanently stopped because {reason}; repair the disk and restart")]
    Failed {
        /// The WAL directory.
        place: String,
        /// The first failure.
        reason: Arc<str>,
    },
    /// A record that had been fsynced does not pass its checksum or is missing. Only this group is affected.
    #[error("WAL: group {group} is corrupt at {at}: {what}; `isobar tsdb salvage` recovers the intact data")]
    Corrupt {
        /// The corrupt group.
        group: GroupId,
        /// The affected entry or state.
        at: String,
        /// The file, offset and kind of the corruption.
        what: Arc<str>,
    },
    /// A segment file is missing, although other segments prove that it existed.
    #[error(
        "WAL {place}: segment {name} is missing; restore the file, or recover the intact data with `isobar tsdb salvage`"
    )]
    SegmentMissing {
        /// The WAL directory.
        place: String,
        /// The file name of the missing segment.
        name: String,
    },
    /// A segment was written by a newer binary.
    #[error(
        "WAL {place}: {name} has format version {version}, this binary reads up to {known}; use a newer binary"
    )]
    NewerFormat {
        /// The WAL directory.
        place: String,
        /// The file name of the segment.
        name: String,
        /// The segment's format version.
        version: u8,
        /// The newest format version that this binary reads.
        known: u8,
    },
    /// An append would leave a hole.
    #[error("WAL: group {group}: append of index {index} would leave a hole after {last:?}")]
    Hole {
        /// The group being appended to.
        group: GroupId,
        /// The index to be appended.
        index: u64,
        /// The last index before the hole.
        last: Option<u64>,
    },
    /// An entry is longer than a record may be.
    #[error("WAL: group {group}: entry {index} has {bytes} bytes, the limit is {limit}")]
    TooLong {
        /// The group being appended to.
        group: GroupId,
        /// The entry's index.
        index: u64,
        /// The entry's size in bytes.
        bytes: usize,
        /// The maximum entry size in bytes.
        limit: usize,
    },
    /// The requested entries were purged or never written.
    #[error("WAL: group {group} does not hold entry {index}")]
    EntryNotFound {
        /// The group being read.
        group: GroupId,
        /// The index of the first missing entry.
        index: u64,
    },
    /// The log is closed.
    #[error("WAL: closed")]
    Closed,
}

impl LogError {
    pub(crate) fn io(location: impl Into<String>, action: &'static str) -> impl FnOnce(io::Error) -> Self {
        let location = location.into();
        move |source| Self::Io { place: location, action, source: Arc::new(source) }
    }
}
