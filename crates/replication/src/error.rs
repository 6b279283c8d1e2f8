//! Errors of starting and stopping a node. Reads and writes return a `Failure` instead.

use std::io;
use std::time::Duration;

use model::{Code, Failure};
use storage::StorageError;
use storage::log::LogError;

/// The delay after which clients should retry while there is no leader.
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(1);

/// An error of a node's data directory, WAL, storage, Raft groups or cluster state.
#[derive(Debug, thiserror::Error)]
pub enum ReplicationError {
    /// The data directory must not be opened, for example because it belongs to another cluster,
    /// another application or a newer version.
    #[error("data directory {dir}: {reason}")]
    Rejected {
        /// The path of the data directory.
        dir: String,
        /// Why the directory is rejected, and what the operator can do about it.
        reason: String,
    },
    /// An I/O operation on the data directory failed.
    #[error("data directory {dir}: {action}: {error}{}", permission_hint(.error))]
    Io {
        /// The path of the directory or file.
        dir: String,
        /// The I/O operation that failed, such as "create" or "write".
        action: &'static str,
        /// The error from the operating system.
        error: io::Error,
    },
    /// An error of the WAL.
    #[error(transparent)]
    Log(#[from] LogError),
    /// An error of the storage engine.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A Raft group stopped or did not start.
    #[error("group {group}: {reason}")]
    Group {
        /// The name of the Raft group that failed.
        group: String,
        /// The error from openraft.
        reason: String,
    },
    /// Part of a replica's data is lost.
    #[error("group {group}: {reason}")]
    Corrupt {
        /// The name of the Raft group whose local replica has lost data.
        group: String,
        /// A description of the missing data.
        reason: String,
    },
    /// The secret or the certificates of the peer port cannot be loaded.
    #[error("peer port: {0}")]
    Peering(#[from] rpc::SetupError),
    /// The cluster state cannot be decoded or is inconsistent.
    #[error("cluster state: {0}")]
    Meta(String),
}

fn permission_hint(error: &io::Error) -> String {
    if error.kind() != io::ErrorKind::PermissionDenied {
        return String::new();
    }
    let user = rustix::process::geteuid().as_raw();
    let group = rustix::process::getegid().as_raw();
    format!("; it must be writable by user {user} or group {group}")
}

impl ReplicationError {
    pub(crate) fn io(
        dir: impl Into<String>,
        action: &'static str,
    ) -> impl FnOnce(io::Error) -> Self {
        let dir = dir.into();
        move |error| Self::Io { dir, action, error }
    }

    /// Returns whether the disk was full, in which case a retry succeeds once there is space.
    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(self, Self::Storage(error) if error.is_disk_full())
    }

    /// Returns whether stored data is corrupt or missing. Other nodes may still have it.
    pub(crate) fn is_corruption(&self) -> bool {
        matches!(
            self,
            Self::Log(
                LogError::Corrupt { .. }
                    | LogError::SegmentMissing { .. }
                    | LogError::Missing { .. }
            ) | Self::Storage(StorageError::Corrupt { .. })
                | Self::Corrupt { .. }
        )
    }

    pub(crate) fn raft_group_error(
        group: impl Into<String>,
        reason: impl std::fmt::Display,
    ) -> Self {
        Self::Group {
            group: group.into(),
            reason: reason.to_string(),
        }
    }
}

impl From<ReplicationError> for Failure {
    fn from(error: ReplicationError) -> Self {
        match error {
            ReplicationError::Storage(error) => error.into(),
            ReplicationError::Log(LogError::Corrupt { .. }) => {
                Self::new(Code::Corrupt, error.to_string())
            }
            _ => Self::internal(error.to_string()),
        }
    }
}
