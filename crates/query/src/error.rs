//! Query errors, with one variant for each way in which a caller reacts.

use std::time::Duration;

use model::{Code, Failure, Reason};

/// The reason why a query failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum QueryError {
    /// The query does not parse, or cannot be evaluated in this form. The message matches
    /// Prometheus's.
    #[error("{0}")]
    Parse(String),
    /// A request parameter is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The query cannot be evaluated on this data, or exceeded a limit.
    #[error("{0}")]
    Execution(String),
    /// The query's deadline has passed.
    #[error("{0}")]
    Timeout(String),
    /// The caller disconnected, or an operator cancelled the query.
    #[error("{0}")]
    Cancelled(String),
    /// A shard, or capacity to run the query, is temporarily unavailable; a retry may succeed.
    #[error("{message}")]
    Unavailable {
        /// The error message, which says what is unavailable.
        message: String,
        /// How long the client should wait before it retries the query.
        retry_after: Duration,
        /// The cause, if it is one that callers distinguish.
        reason: Option<Reason>,
    },
    /// A bug in Isobar, or corrupt data.
    #[error("{0}")]
    Internal(String),
}

impl QueryError {
    /// Returns the value of the `error` label under which this error is counted in the query
    /// metrics.
    pub(crate) fn error_label_value(&self) -> &'static str {
        match self {
            Self::Parse(_) | Self::Invalid(_) => "bad_data",
            Self::Execution(_) => "execution",
            Self::Timeout(_) => "timeout",
            Self::Cancelled(_) => "canceled",
            Self::Unavailable { .. } => "unavailable",
            Self::Internal(_) => "internal",
        }
    }
}

impl From<Failure> for QueryError {
    fn from(failure: Failure) -> Self {
        let Failure {
            code,
            message,
            retry_after,
            reason,
            ..
        } = failure;
        match code {
            Code::Invalid => Self::Parse(message),
            Code::Execution | Code::TooMany | Code::Unimplemented | Code::NotFound => {
                Self::Execution(message)
            }
            Code::Timeout => Self::Timeout(message),
            Code::Cancelled => Self::Cancelled(message),
            Code::Unavailable | Code::WrongOwner => Self::Unavailable {
                message,
                retry_after: retry_after.unwrap_or(Duration::from_secs(1)),
                reason,
            },
            Code::Corrupt | Code::Internal => Self::Internal(message),
        }
    }
}

impl From<QueryError> for Failure {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Parse(message) | QueryError::Invalid(message) => {
                Self::new(Code::Invalid, message)
            }
            QueryError::Execution(message) => Self::new(Code::Execution, message),
            QueryError::Timeout(message) => Self::new(Code::Timeout, message),
            QueryError::Cancelled(message) => Self::new(Code::Cancelled, message),
            QueryError::Unavailable {
                message,
                retry_after,
                reason,
            } => Self {
                reason,
                ..Self::unavailable(message, retry_after)
            },
            QueryError::Internal(message) => Self::new(Code::Internal, message),
        }
    }
}
