//! OTLP responses, in the encoding of the request: `ExportMetricsServiceResponse` for a request that was accepted wholly or
//! in part, and `google.rpc.Status` otherwise.

use super::OtlpEncoding;
use crate::wire::{put_text, put_varint_field};

/// The numbers of `google.rpc.Code` that responses use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum StatusCode {
    /// The request is invalid and should not be retried.
    InvalidArgument = 3,
    /// The user may not write to the tenant.
    PermissionDenied = 7,
    /// A limit is exceeded.
    ResourceExhausted = 8,
    /// The compression is not supported.
    Unimplemented = 12,
    /// An internal error.
    Internal = 13,
    /// The request should be retried later.
    Unavailable = 14,
}

impl OtlpEncoding {
    /// Returns the media type of this encoding.
    pub fn media_type(self) -> &'static str {
        match self {
            Self::Protobuf => "application/x-protobuf",
            Self::Json => "application/json",
        }
    }
}

/// Encodes the response to a request of which `rejected` points were not stored. `message` holds
/// the reason or a warning.
pub fn encode_partial_success(encoding: OtlpEncoding, rejected: u64, message: &str) -> Vec<u8> {
    let has_details = rejected > 0 || !message.is_empty();
    match encoding {
        OtlpEncoding::Protobuf => {
            let mut inner = Vec::new();
            put_varint_field(&mut inner, 1, rejected);
            put_text(&mut inner, 2, message);
            let mut out = Vec::new();
            if has_details {
                crate::wire::put_bytes(&mut out, 1, &inner);
            }
            out
        }
        OtlpEncoding::Json if !has_details => b"{}".to_vec(),
        OtlpEncoding::Json => {
            // Protobuf's JSON mapping encodes 64-bit integers as strings.
            let inner = serde_json::json!({
                "rejectedDataPoints": rejected.to_string(),
                "errorMessage": message,
            });
            serde_json::json!({ "partialSuccess": inner }).to_string().into_bytes()
        }
    }
}

/// Encodes the response to a failed request.
pub fn encode_status(encoding: OtlpEncoding, code: StatusCode, message: &str) -> Vec<u8> {
    match encoding {
        OtlpEncoding::Protobuf => {
            let mut out = Vec::new();
            put_varint_field(&mut out, 1, code as u64);
            put_text(&mut out, 2, message);
            out
        }
        OtlpEncoding::Json => {
            serde_json::json!({ "code": code as u8, "message": message }).to_string().into_bytes()
        }
    }
}
