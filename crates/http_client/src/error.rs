//! Errors in the settings of a client.

use std::path::PathBuf;

use crate::retry::{Cause, Failure};

/// The reason why an HTTP client cannot be created or used.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// A file named in the configuration cannot be read.
    #[error("unable to read {what} file {path:?}: {source}")]
    File {
        /// The setting that the file provides, such as `password`, for the error message.
        what: &'static str,
        /// The path of the file that could not be read.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// A PEM text holds no usable certificate or key.
    #[error("unable to use specified {what}: {reason}")]
    Pem {
        /// The kind of certificate or key that was expected, for the error message.
        what: &'static str,
        /// The reason why the PEM text is unusable.
        reason: String,
    },
    /// The TLS settings contradict themselves or are not supported.
    #[error("tls_config: {0}")]
    Tls(String),
    /// No OAuth 2 access token or cloud credentials could be obtained.
    #[error(transparent)]
    Credentials(Failure),
    /// A proxy's URL is not usable.
    #[error("proxy_url: {0}")]
    Proxy(String),
    /// A header or credential holds bytes that HTTP forbids.
    #[error("the value of header {0:?} is not valid in HTTP")]
    Header(String),
}

impl ClientError {
    /// Returns whether a later attempt may succeed with the same settings.
    pub fn cause(&self) -> Cause {
        match self {
            Self::Credentials(failure) => failure.cause,
            _ => Cause::Permanent,
        }
    }
}
