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
        /// The directory or file on which the I/O operation failed.
        place: String,
        /// The name of the I/O operation that failed.
        action: &'static str,
        /// The underlying I/O error.
        source: Arc<io::Error>,
    },
    /// An earlier write or fsync failed. The log accepts nothing until the process is restarted,
    /// because the content of the disk is unknown after a failed fsync.
    #[error("WAL {place}: permanently stopped because {reason}; repair the disk and restart")]
    Failed {
        /// The directory of the WAL that has stopped.
        place: String,
        /// A description of the failed write or fsync that stopped the WAL.
        reason: Arc<str>,
    },
    /// A record that had been fsynced fails its checksum or is missing. Only the record's Raft
    /// group is affected.
    #[error(
        "WAL: group {group} is corrupt at {at}: {what}; if no other replica is left, `isobar tsdb salvage` recovers the intact data"
    )]
    Corrupt {
        /// The Raft group whose log is corrupt.
        group: GroupId,
        /// A description of the corrupt part of the group: one of its entries, or its state.
        at: String,
        /// The file, offset and kind of the corruption.
        what: Arc<str>,
    },
    /// A segment file is missing, although other segments prove that it existed.
    #[error(
        "WAL {place}: segment {name} is missing; restore the file or, if no other replica is left, recover the intact data with `isobar tsdb salvage`"
    )]
    SegmentMissing {
        /// The WAL directory from which the segment is missing.
        place: String,
        /// The file name of the missing segment.
        name: String,
    },
    /// No segment is left of a WAL that existed.
    #[error(
        "WAL {place}: all segments are missing; restore them or, if no other replica is left, continue without the newest data with `isobar tsdb salvage`"
    )]
    Missing {
        /// The WAL directory.
        place: String,
    },
    /// A segment was written by a newer binary.
    #[error(
        "WAL {place}: {name} has format version {version}, this binary reads up to {known}; use a newer binary"
    )]
    NewerFormat {
        /// The WAL directory that contains the segment.
        place: String,
        /// The file name of the segment with the newer format.
        name: String,
        /// The segment's format version.
        version: u8,
        /// The newest format version that this binary reads.
        known: u8,
    },
    /// An append would leave a gap in the indexes of a group's log.
    #[error("WAL: group {group}: append of index {index} would leave a hole after {last:?}")]
    Hole {
        /// The Raft group whose append was rejected.
        group: GroupId,
        /// The log index of the entry that was to be appended.
        index: u64,
        /// The last log index before the gap.
        last: Option<u64>,
    },
    /// An entry exceeds the maximum size of a WAL record.
    #[error("WAL: group {group}: entry {index} has {bytes} bytes, the limit is {limit}")]
    TooLong {
        /// The Raft group whose entry is too large.
        group: GroupId,
        /// The log index of the entry that is too large.
        index: u64,
        /// The entry's size in bytes.
        bytes: usize,
        /// The maximum entry size in bytes.
        limit: usize,
    },
    /// The requested entries were purged or never written.
    #[error("WAL: group {group} does not hold entry {index}")]
    EntryNotFound {
        /// The Raft group whose entries were requested.
        group: GroupId,
        /// The index of the first missing entry.
        index: u64,
    },
    /// The WAL is closed and accepts no more operations.
    #[error("WAL: closed")]
    Closed,
}

impl LogError {
    pub(crate) fn map_io_error(
        location: impl Into<String>,
        action: &'static str,
    ) -> impl FnOnce(io::Error) -> Self {
        let location = location.into();
        move |source| Self::Io {
            place: location,
            action,
            source: Arc::new(source),
        }
    }
}
