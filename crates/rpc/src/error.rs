//! Errors of the peer transport: failed calls to a peer, and invalid configuration.

use std::time::Duration;

use model::{Code, Failure, NodeId};

use crate::codec::Malformed;

/// The retry delay suggested to callers when a peer is unreachable or times out.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The error of a call to a peer. Unless the variant states otherwise, the peer may or may not have
/// executed the call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// No address is known for the node: nothing was sent.
    #[error("no address is known for node {0}")]
    UnknownNode(NodeId),
    /// The peer could not be reached, or the connection broke.
    #[error("peer {peer} cannot be reached: {}", .reason.split(" (os error ").next().unwrap_or_default())]
    Unreachable {
        /// The peer's name and address.
        peer: String,
        /// The cause of the connection failure.
        reason: String,
    },
    /// One side rejected the other in the handshake. A retry helps only after a configuration
    /// change.
    #[error("peer {peer}: {reason}")]
    Rejected {
        /// The peer's name and address.
        peer: String,
        /// The reason for the rejection: which handshake check failed.
        reason: String,
    },
    /// The peer did not respond in time.
    #[error("peer {peer} did not respond within {after:?}")]
    Timeout {
        /// The peer's name and address.
        peer: String,
        /// The timeout after which the caller stopped waiting for the response.
        after: Duration,
    },
    /// The response could not be decoded.
    #[error("peer {peer}: {what}")]
    Malformed {
        /// The peer's name and address.
        peer: String,
        /// The defect that made the peer's response fail to decode.
        what: Malformed,
    },
    /// The peer's service responded with a failure.
    #[error("{0}")]
    Failed(Failure),
}

impl From<PeerError> for Failure {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Failed(failure) => failure,
            PeerError::Timeout { .. } => Self {
                retry_after: Some(RETRY_AFTER),
                ..Self::new(Code::Timeout, error.to_string())
            },
            PeerError::Malformed { .. } => Self::internal(error.to_string()),
            PeerError::UnknownNode(_)
            | PeerError::Unreachable { .. }
            | PeerError::Rejected { .. } => Self::unavailable(error.to_string(), RETRY_AFTER),
        }
    }
}

/// An invalid configuration of the peer transport, such as missing or mismatched files.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {reason}")]
pub struct SetupError {
    /// The file or setting that makes the peer transport's configuration invalid.
    pub what: String,
    /// Why the file or setting cannot be used.
    pub reason: String,
}

impl SetupError {
    pub(crate) fn new(subject: impl Into<String>, reason: &(impl ToString + ?Sized)) -> Self {
        Self {
            what: subject.into(),
            reason: reason.to_string(),
        }
    }
}
