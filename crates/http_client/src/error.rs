//! Errors in the settings of a client.

use std::path::PathBuf;

/// The reason why an HTTP client cannot be created or used.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// A file named in the configuration cannot be read.
    #[error("unable to read {what} file {path:?}: {source}")]
    File {
        /// The purpose of the file.
        what: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// A PEM text holds no usable certificate or key.
    #[error("unable to use specified {what}: {reason}")]
    Pem {
        /// The purpose of the PEM text.
        what: &'static str,
        /// The reason why the text is unusable.
        reason: String,
    },
    /// The TLS settings contradict themselves or are not supported.
    #[error("tls_config: {0}")]
    Tls(String),
    /// No OAuth 2 access token could be obtained.
    #[error("oauth2: {0}")]
    OAuth2(String),
    /// Cloud credentials are not available. A later attempt may succeed.
    #[error("{0}")]
    Credentials(String),
    /// A proxy's URL is not usable.
    #[error("proxy_url: {0}")]
    Proxy(String),
    /// A header or credential holds bytes that HTTP forbids.
    #[error("the value of header {0:?} is not valid in HTTP")]
    Header(String),
}
