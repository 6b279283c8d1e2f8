//! Maps all failures to HTTP responses, with the error types, status codes and envelope of
//! Prometheus.

pub(crate) mod alertmanager;
pub(crate) mod grpc;

use std::time::Duration;

use axum::response::{IntoResponse, Response};
use formats::{DecodeError, RequestLimits};
use http::{HeaderValue, StatusCode, header};
use model::{Code, Failure};
use query::QueryError;

use crate::encode::push_json_string;

/// The flag that raises the size limit of write requests.
const WRITE_SIZE_FLAG: &str = "--web.max-write-request-size";

/// The kind of an API error, which determines its Prometheus `errorType` and its HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorKind {
    BadData,
    Execution,
    Timeout,
    Canceled,
    Unavailable,
    Internal,
    NotFound,
    TooLarge,
    TooSlow,
    NotImplemented,
    UnsupportedMedia,
    WrongMethod,
    Forbidden,
    NoSpace,
}

impl ErrorKind {
    fn error_type(self) -> &'static str {
        match self {
            Self::BadData | Self::TooLarge | Self::UnsupportedMedia | Self::WrongMethod => {
                "bad_data"
            }
            Self::Execution => "execution",
            Self::Timeout | Self::TooSlow => "timeout",
            Self::Canceled => "canceled",
            Self::Unavailable | Self::NoSpace => "unavailable",
            Self::Internal => "internal",
            Self::NotFound => "not_found",
            Self::NotImplemented => "not_implemented",
            Self::Forbidden => "forbidden",
        }
    }

    fn default_status(self) -> StatusCode {
        match self {
            Self::BadData => StatusCode::BAD_REQUEST,
            Self::Execution => StatusCode::UNPROCESSABLE_ENTITY,
            Self::Timeout | Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            // 499 is nginx's code for "client closed request"; Prometheus uses it too.
            Self::Canceled => StatusCode::from_u16(499).unwrap_or(StatusCode::SERVICE_UNAVAILABLE),
            Self::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::TooSlow => StatusCode::REQUEST_TIMEOUT,
            Self::NotImplemented => StatusCode::NOT_IMPLEMENTED,
            Self::UnsupportedMedia => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::WrongMethod => StatusCode::METHOD_NOT_ALLOWED,
            Self::Forbidden => StatusCode::FORBIDDEN,
            Self::NoSpace => StatusCode::INSUFFICIENT_STORAGE,
        }
    }
}

/// The error of a failed API request, which converts to an HTTP response.
#[derive(Debug)]
pub(crate) struct ApiError {
    pub(crate) kind: ErrorKind,
    pub(crate) message: String,
    pub(crate) retry_after: Option<Duration>,
    /// Overrides the default status code of `kind`.
    status: Option<StatusCode>,
}

impl ApiError {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            retry_after: None,
            status: None,
        }
    }

    pub(crate) fn bad_data(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::BadData, message)
    }

    /// Creates Prometheus's `invalid parameter "…": …` error.
    pub(crate) fn invalid_parameter(name: &str, reason: impl std::fmt::Display) -> Self {
        Self::bad_data(format!("invalid parameter {name:?}: {reason}"))
    }

    /// Creates a 503 error with a `Retry-After` header of `retry_after`.
    pub(crate) fn unavailable(message: impl Into<String>, retry_after: Duration) -> Self {
        Self {
            retry_after: Some(retry_after),
            ..Self::new(ErrorKind::Unavailable, message)
        }
    }

    /// Creates the error for a request that arrives during shutdown.
    pub(crate) fn shutting_down() -> Self {
        Self::unavailable("the node is stopping", Duration::from_secs(1))
    }

    /// Creates the error for a disabled feature. Like Prometheus, it responds with 500 and the type
    /// `unavailable`.
    pub(crate) fn feature_disabled(message: &str) -> Self {
        Self {
            status: Some(StatusCode::INTERNAL_SERVER_ERROR),
            ..Self::new(ErrorKind::Unavailable, message)
        }
    }

    /// Creates the error for a request body of more than `limit` bytes.
    pub(crate) fn body_too_large(limit: usize) -> Self {
        Self::new(
            ErrorKind::TooLarge,
            format!("request body is larger than the limit of {limit} bytes"),
        )
    }

    /// Creates the error for a write request that exceeds the size limit, before or after
    /// decompression.
    pub(crate) fn write_too_large(limits: RequestLimits) -> Self {
        let error = Self::body_too_large(limits.max_bytes);
        Self {
            message: format!("{} ({WRITE_SIZE_FLAG})", error.message),
            ..error
        }
    }

    /// Creates the error for a write request that cannot be decoded.
    pub(crate) fn from_decode_error(error: &DecodeError) -> Self {
        match error {
            DecodeError::Expansion { .. } => {
                let factor = RequestLimits::MAX_EXPANSION;
                Self::new(
                    ErrorKind::TooLarge,
                    format!(
                        "{error} ({factor} times {WRITE_SIZE_FLAG}, and at most an eighth of the node's memory)"
                    ),
                )
            }
            DecodeError::TooLarge { .. } => Self::new(ErrorKind::TooLarge, error.to_string()),
            _ => Self::bad_data(error.to_string()),
        }
    }

    /// Changes the status to 503, which remote write and OTLP clients retry.
    pub(crate) fn into_retryable(self) -> Self {
        let status = Some(StatusCode::SERVICE_UNAVAILABLE);
        let retry_after = Some(Duration::from_secs(1));
        Self {
            status,
            retry_after,
            ..self
        }
    }

    pub(crate) fn not_implemented(feature: &str) -> Self {
        Self::new(
            ErrorKind::NotImplemented,
            format!("{feature} is not implemented yet"),
        )
    }

    pub(crate) fn http_status(&self) -> StatusCode {
        self.status.unwrap_or_else(|| self.kind.default_status())
    }

    /// Returns the `reason` label under which the remote write and OTLP receivers count this error.
    pub(crate) fn reason_label(&self) -> &'static str {
        match self.http_status() {
            StatusCode::PAYLOAD_TOO_LARGE => "too_large",
            StatusCode::UNSUPPORTED_MEDIA_TYPE => "media_type",
            _ if self.kind == ErrorKind::TooSlow => "too_slow",
            StatusCode::SERVICE_UNAVAILABLE => "unavailable",
            status if status.is_server_error() => "internal",
            _ => "bad_data",
        }
    }

    /// Converts the error to a plain-text response, for endpoints where Prometheus does the same
    /// (remote write).
    pub(crate) fn into_text_response(self) -> Response {
        let mut response = (self.http_status(), format!("{}\n", self.message)).into_response();
        set_retry_after(&mut response, self.retry_after);
        response
    }
}

fn set_retry_after(response: &mut Response, after: Option<Duration>) {
    if let Some(after) = after {
        let seconds = after.as_millis().div_ceil(1000).max(1) as u64;
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.message)
    }
}

impl std::error::Error for ApiError {}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut json = String::with_capacity(64 + self.message.len());
        json.push_str(r#"{"status":"error","errorType":"#);
        push_json_string(&mut json, self.kind.error_type());
        json.push_str(r#","error":"#);
        push_json_string(&mut json, &self.message);
        json.push('}');

        let mut response = (
            self.http_status(),
            [(header::CONTENT_TYPE, "application/json")],
            json,
        )
            .into_response();
        set_retry_after(&mut response, self.retry_after);
        response
    }
}

impl From<QueryError> for ApiError {
    fn from(error: QueryError) -> Self {
        let message = error.to_string();
        match error {
            QueryError::Parse(_) => Self::invalid_parameter("query", message),
            QueryError::Invalid(_) => Self::bad_data(message),
            QueryError::Execution(_) => Self::new(ErrorKind::Execution, message),
            QueryError::Timeout(_) => Self::new(ErrorKind::Timeout, message),
            QueryError::Cancelled(_) => Self::new(ErrorKind::Canceled, message),
            QueryError::Unavailable { retry_after, .. } => Self {
                retry_after: Some(retry_after),
                ..Self::new(ErrorKind::Unavailable, message)
            },
            QueryError::Internal(_) => Self::new(ErrorKind::Internal, message),
        }
    }
}

/// Converts a write failure to an API error. Clients do not retry a 400, and do retry a 503.
impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        let kind = match failure.code {
            Code::Invalid | Code::Execution => ErrorKind::BadData,
            Code::NotFound => ErrorKind::NotFound,
            Code::TooMany
            | Code::Unavailable
            | Code::WrongOwner
            | Code::Timeout
            | Code::Cancelled => ErrorKind::Unavailable,
            Code::Unimplemented => ErrorKind::NotImplemented,
            Code::Corrupt | Code::Internal => ErrorKind::Internal,
        };
        let retry_after = failure
            .retry_after
            .or_else(|| (kind == ErrorKind::Unavailable).then_some(Duration::from_secs(1)));
        Self {
            retry_after,
            ..Self::new(kind, failure.message)
        }
    }
}
