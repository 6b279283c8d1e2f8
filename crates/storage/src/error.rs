//! Storage errors, with one variant for each way in which a caller may react.

use model::{Code, Failure};

/// An error of the storage layer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// A disk or database operation failed. A retry may succeed when `full` is set (no space left).
    #[error("{what}: {message}")]
    Io {
        /// The I/O operation that failed, and the file or record that it accessed.
        what: String,
        /// The error message of the OS or the database.
        message: String,
        /// Whether the operation failed because the disk is full.
        full: bool,
    },
    /// Stored data failed its checksum or cannot be decoded.
    #[error("{place} is corrupt: {message}")]
    Corrupt {
        /// The name of the record or file that is corrupt.
        place: String,
        /// A description of the corruption.
        message: String,
    },
    /// A log entry is inconsistent with the state it is applied to: this replica or the proposer
    /// has diverged. Not retryable.
    #[error("log entry {index} is inconsistent with the state of shard {shard}: {message}")]
    Diverged {
        /// The id of the shard whose replica has diverged.
        shard: u32,
        /// The Raft log index of the inconsistent entry.
        index: u64,
        /// A description of how the log entry contradicts the shard's state.
        message: String,
    },
    /// The data was written by a newer version, or not by Isobar.
    #[error("{place} has format version {found}, this binary supports {known}: upgrade this node")]
    Version {
        /// The record or file with the unsupported version.
        place: String,
        /// The format version of the data.
        found: u32,
        /// The format version that this binary supports.
        known: u32,
    },
    /// This binary cannot open the data directory.
    #[error("failed to open {path}: {message}")]
    Open {
        /// The path of the directory that cannot be opened.
        path: String,
        /// The reason why the directory cannot be opened.
        message: String,
    },
    /// An error passed through from one of the `model::seam` interfaces, such as an exceeded query
    /// budget or a cancellation.
    #[error(transparent)]
    Seam(#[from] Failure),
}

impl StorageError {
    /// Creates a corruption error for the record or file named by `place`.
    pub fn corrupt(place: impl Into<String>, message: impl Into<String>) -> Self {
        Self::Corrupt {
            place: place.into(),
            message: message.into(),
        }
    }

    /// Creates an error from a failed file system operation.
    pub(crate) fn from_io_error(what: String, error: &std::io::Error) -> Self {
        Self::Io {
            what,
            message: error.to_string(),
            full: error.kind() == std::io::ErrorKind::StorageFull,
        }
    }

    /// Returns whether the error was caused by a full disk.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { full: true, .. })
    }
}

impl From<StorageError> for Failure {
    fn from(error: StorageError) -> Self {
        let code = match &error {
            StorageError::Io { full: true, .. } => Code::Unavailable,
            StorageError::Corrupt { .. } => Code::Corrupt,
            StorageError::Seam(failure) => return failure.clone(),
            _ => Code::Internal,
        };
        Failure::new(code, error.to_string())
    }
}
