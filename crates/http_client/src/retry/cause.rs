//! Classifies error responses. The clouds have error codes that say more than the status does: AWS
//! reports throttling and expired credentials with 400 or 403.
//!
//! Source of the codes: `aws/retry/standard.go` of the AWS SDK for Go v2, `aws/request/retryer.go`
//! and `stscreds` of v1, and the lists of error codes of S3 and Azure Storage.

use http::HeaderMap;

/// An error code is at the beginning of a response.
const MAX_SEARCHED_BYTES: usize = 4096;

const BUSY_CODES: [&str; 11] = [
    "BandwidthLimitExceeded",
    "EC2ThrottledException",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestThrottledException",
    "ServerBusy",
    "SlowDown",
    "ThrottledException",
    "Throttling",
    "ThrottlingException",
    "TooManyRequestsException",
];
const TRANSIENT_CODES: [&str; 7] = [
    "BadDigest",
    // STS has failed to reach the identity provider, or to get its keys.
    "IDPCommunicationError",
    "InvalidIdentityToken",
    "InternalError",
    "OperationAborted",
    "RequestTimeout",
    "RequestTimeoutException",
];
const CREDENTIALS_CODES: [&str; 4] = [
    "ExpiredToken",
    "ExpiredTokenException",
    "RequestExpired",
    "TokenRefreshRequired",
];

/// Why an attempt has failed, which decides whether it is repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The service has throttled the request, or has stalled.
    Busy,
    /// The connection, a proxy or the server has failed.
    Transient,
    /// The service does not accept the credentials. Only new ones can help.
    Credentials,
    /// The service rejects the request, or the settings are invalid.
    Permanent,
}

impl Cause {
    /// Classifies an error response by its status and its [`error_code`].
    pub fn of_response(status: u16, code: &str) -> Self {
        if status == 429 || BUSY_CODES.contains(&code) {
            Self::Busy
        } else if is_transient_status(status) || TRANSIENT_CODES.contains(&code) {
            Self::Transient
        } else if status == 401 || CREDENTIALS_CODES.contains(&code) {
            Self::Credentials
        } else {
            Self::Permanent
        }
    }

    /// Returns whether the same request may succeed later.
    pub fn is_transient(self) -> bool {
        matches!(self, Self::Busy | Self::Transient)
    }
}

/// Proxies have statuses of their own, such as 499 of nginx and 520 to 527 of Cloudflare. Of the
/// server errors, only 501 and 505 concern the request itself.
fn is_transient_status(status: u16) -> bool {
    matches!(status, 408 | 499 | 500 | 502..=504 | 506..=599)
}

/// Returns the error code of a response of AWS, Azure Storage or Google Cloud Storage, or an empty
/// string. `body` may be truncated.
pub fn error_code(headers: &HeaderMap, body: &[u8]) -> String {
    let body = String::from_utf8_lossy(&body[..body.len().min(MAX_SEARCHED_BYTES)]);
    let header = |name| headers.get(name)?.to_str().ok();
    let code = header("x-ms-error-code")
        .or_else(|| header("x-amzn-errortype"))
        .or_else(|| body.split_once("<Code>")?.1.split('<').next())
        .or_else(|| body.split_once("\"__type\"")?.1.split('"').nth(1))
        .unwrap_or_default();
    // The JSON protocols of AWS write `NAMESPACE#CODE:URL`, with optional first and last parts.
    let code = code.split_once(':').map_or(code, |(code, _)| code);
    let code = code.split_once('#').map_or(code, |(_, code)| code);
    code.trim().to_owned()
}
