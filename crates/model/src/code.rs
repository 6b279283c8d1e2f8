//! The failure codes that cross crate and network boundaries, and the [`Failure`] that carries one.
//!
//! Each crate has its own error enum for the cases that its callers distinguish; at a seam it
//! becomes a [`Failure`]. Only `api/src/error.rs` translates failures to HTTP, and only `rpc`
//! translates them to gRPC.

use std::fmt;
use std::time::Duration;

use crate::ShardId;

/// The category of a failure, on which local and remote callers base their handling.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Code {
    /// The request itself is wrong; the same request will fail again.
    Invalid,
    /// The request is well formed but cannot be carried out on this data (a PromQL execution
    /// error).
    Execution,
    /// The requested resource does not exist.
    NotFound,
    /// A limit or budget was exceeded; the message names the limit and its value.
    TooMany,
    /// A dependency is temporarily unavailable (no leader, full disk, overload); a retry may
    /// succeed.
    Unavailable,
    /// The shard is owned by another node, or has been split.
    WrongOwner,
    /// The request's deadline passed before it completed.
    Timeout,
    /// The caller disconnected or cancelled the request.
    Cancelled,
    /// Stored data failed its checksum or does not decode.
    Corrupt,
    /// The requested feature is not implemented.
    Unimplemented,
    /// The failure is caused by a bug in Isobar.
    Internal,
}

/// Why a request has failed, for the cases in which its caller needs more than the [`Code`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The node has no handler for a coordination request, which was therefore not executed.
    NoHandler,
    /// The request has not reached the holder of a lease, and was therefore not executed.
    NoLeaseHolder,
    /// Two other shards have replaced the shard.
    ShardWasSplit,
    /// Cold storage has failed a read.
    ColdStorage,
    /// The request needs data that a restore has not downloaded yet.
    IncompleteRestore,
}

/// An error with a code, a human-readable message (lower case, no full stop, says where it
/// occurred) and an optional retry delay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The machine-readable category of the failure.
    pub code: Code,
    /// The cause, if it is one that callers distinguish.
    pub reason: Option<Reason>,
    /// The human-readable description of the failure.
    pub message: String,
    /// How long the caller should wait before a retry, if the failure suggests a delay.
    pub retry_after: Option<Duration>,
    /// The status of the HTTP response that caused the failure, if any. The status is not sent to
    /// other nodes.
    pub http_status: Option<u16>,
}

impl Failure {
    /// Creates a failure without a retry hint.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            reason: None,
            message: message.into(),
            retry_after: None,
            http_status: None,
        }
    }

    /// Creates a [`Code::Invalid`] failure.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(Code::Invalid, message)
    }

    /// Creates a [`Code::Internal`] failure.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(Code::Internal, message)
    }

    /// Creates a [`Code::Unavailable`] failure with a retry hint.
    pub fn unavailable(message: impl Into<String>, retry_after: Duration) -> Self {
        Self {
            retry_after: Some(retry_after),
            ..Self::new(Code::Unavailable, message)
        }
    }

    /// Returns the failure with `reason` as its cause.
    #[must_use]
    pub fn with_reason(self, reason: Reason) -> Self {
        Self {
            reason: Some(reason),
            ..self
        }
    }

    /// Creates the [`Code::Unavailable`] failure of reading `days` of `shard` from cold storage.
    pub fn cold_storage(shard: ShardId, days: &str, reason: &dyn fmt::Display) -> Self {
        let message = format!("shard {shard}: failed to read {days} from cold storage: {reason}");
        Self::unavailable(message, Duration::from_secs(5)).with_reason(Reason::ColdStorage)
    }

    /// Whether this node or another one has failed to read from cold storage.
    pub fn is_from_cold_storage(&self) -> bool {
        self.reason == Some(Reason::ColdStorage)
    }

    /// Creates the [`Code::Unavailable`] failure of a request that needs `subject`, which a restore
    /// has not downloaded yet.
    pub fn still_being_restored(subject: &str) -> Self {
        let message = format!("{subject} is still being restored from the backup");
        Self::unavailable(message, Duration::from_secs(30)).with_reason(Reason::IncompleteRestore)
    }

    /// Whether this node or another one has failed because a restore is incomplete.
    pub fn is_from_incomplete_restore(&self) -> bool {
        self.reason == Some(Reason::IncompleteRestore)
    }

    /// Creates the [`Code::WrongOwner`] failure of a request to a shard that two others have replaced.
    pub fn shard_was_split(shard: ShardId) -> Self {
        Self::new(Code::WrongOwner, format!("shard {shard} has been split"))
            .with_reason(Reason::ShardWasSplit)
    }

    /// Whether the request must be planned again with a newer shard map.
    pub fn is_from_split_shard(&self) -> bool {
        self.code == Code::WrongOwner && self.reason == Some(Reason::ShardWasSplit)
    }

    /// Whether an HTTP server rejected the request with a status from 400 to 409.
    pub fn is_http_rejection(&self) -> bool {
        matches!(self.http_status, Some(400..=409))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}
