//! The errors of PromQL evaluation.

use model::{Code, Failure};

/// The reason why an evaluation failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum EvalError {
    /// The expression cannot be evaluated on this data (duplicate series, many-to-many matching,
    /// bad parameter …). The message is Prometheus's. An `execution` error of the HTTP API.
    #[error("{0}")]
    Execution(String),
    /// The expression is invalid regardless of the data: it has the wrong type for a range query,
    /// has a duration that is not positive, or is nested too deeply. A `bad_data` error of the HTTP
    /// API.
    #[error("{0}")]
    Invalid(String),
    /// The expression uses a PromQL feature that is not implemented yet.
    #[error("not supported yet: {0}")]
    Unimplemented(String),
    /// Reading the series from storage failed, or the query's budget (memory, deadline,
    /// cancellation) stopped it. The failure's code distinguishes these cases.
    #[error("{0}")]
    Source(#[from] Failure),
}

impl From<EvalError> for Failure {
    fn from(error: EvalError) -> Self {
        match error {
            EvalError::Execution(message) => Self::new(Code::Execution, message),
            EvalError::Invalid(message) => Self::new(Code::Invalid, message),
            EvalError::Unimplemented(_) => Self::new(Code::Unimplemented, error.to_string()),
            EvalError::Source(failure) => failure,
        }
    }
}
