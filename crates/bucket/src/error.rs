//! Why a request to a bucket has failed.

use http_client::retry::{AttemptError, Cause, Failure};

/// A failed request to a bucket.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct StoreError {
    /// What the bucket has said about the object, if anything.
    pub rejection: Option<Rejection>,
    pub(crate) cause: Cause,
    pub(crate) message: String,
}

/// A response of the bucket on which callers act.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The object is in an archive tier. Google Cloud Storage serves such objects.
    Archived {
        /// The error code of S3 or Azure.
        code: &'static str,
    },
    /// A policy denies access to the object, or to the whole bucket.
    AccessDenied,
}

impl Rejection {
    const ALL: [Self; 3] = [
        Self::Archived {
            code: "InvalidObjectState",
        },
        Self::Archived {
            code: "BlobArchived",
        },
        Self::AccessDenied,
    ];

    /// Returns the rejection with the error code `code`.
    pub fn from_code(code: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.code() == code)
    }

    /// Returns the error code with which the bucket responds.
    pub fn code(self) -> &'static str {
        match self {
            Self::Archived { code } => code,
            Self::AccessDenied => "AccessDenied",
        }
    }
}

impl StoreError {
    /// Returns the error code if the object is archived.
    pub fn archive_code(&self) -> Option<&'static str> {
        match self.rejection? {
            Rejection::Archived { code } => Some(code),
            Rejection::AccessDenied => None,
        }
    }
}

impl AttemptError for StoreError {
    fn cause(&self) -> Cause {
        self.cause
    }
}

impl From<Failure> for StoreError {
    fn from(Failure { cause, message }: Failure) -> Self {
        Self {
            rejection: None,
            cause,
            message,
        }
    }
}

impl From<String> for StoreError {
    fn from(message: String) -> Self {
        Failure::new(Cause::Permanent, message).into()
    }
}

impl From<&str> for StoreError {
    fn from(message: &str) -> Self {
        message.to_owned().into()
    }
}

impl From<object_store::Error> for StoreError {
    /// Keeps the rejection that the connector has passed through the library.
    fn from(error: object_store::Error) -> Self {
        let first: &(dyn std::error::Error + 'static) = &error;
        let mut sources = std::iter::successors(Some(first), |it| it.source());
        let own = sources.find_map(|it| it.downcast_ref::<Self>());
        Self {
            rejection: own.and_then(|it| it.rejection),
            ..describe_error(&error).into()
        }
    }
}

/// Formats an error without the query strings of its URLs, which may have a signature.
pub(crate) fn describe_error(error: &object_store::Error) -> String {
    let text = error.to_string();
    let words = text
        .split_whitespace()
        .map(|word| match word.split_once('?') {
            Some((url, _)) if url.contains("://") => url,
            _ => word,
        });
    model::text::first_chars(&Vec::from_iter(words).join(" "), 500).to_owned()
}
