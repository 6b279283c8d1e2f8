//! OTLP responses, in the encoding of the request: `ExportMetricsServiceResponse` for a request
//! that was accepted wholly or in part, and `google.rpc.Status` otherwise.

use super::OtlpEncoding;
use crate::wire::{put_protobuf_string_field, put_protobuf_varint_field};

/// The values of `google.rpc.Code` that OTLP error responses use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum StatusCode {
    /// The OTLP request is invalid and should not be retried.
    InvalidArgument = 3,
    /// The user may not write to the tenant.
    PermissionDenied = 7,
    /// The OTLP request was rejected because a limit is exceeded.
    ResourceExhausted = 8,
    /// The compression of the OTLP request body is not supported.
    Unimplemented = 12,
    /// The OTLP request failed because of an internal server error.
    Internal = 13,
    /// The server cannot handle the OTLP request now; the client should retry later.
    Unavailable = 14,
}

impl OtlpEncoding {
    /// Returns the `Content-Type` of OTLP messages in this encoding.
    pub fn media_type(self) -> &'static str {
        match self {
            Self::Protobuf => "application/x-protobuf",
            Self::Json => "application/json",
        }
    }
}

/// Encodes the response to a request of which `rejected` points were not stored. `message` holds
/// the reason or a warning.
pub fn encode_otlp_partial_success_response(
    encoding: OtlpEncoding,
    rejected: u64,
    message: &str,
) -> Vec<u8> {
    let has_details = rejected > 0 || !message.is_empty();
    match encoding {
        OtlpEncoding::Protobuf => {
            let mut inner = Vec::new();
            put_protobuf_varint_field(&mut inner, 1, rejected);
            put_protobuf_string_field(&mut inner, 2, message);
            let mut out = Vec::new();
            if has_details {
                crate::wire::put_protobuf_bytes_field(&mut out, 1, &inner);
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
            serde_json::json!({ "partialSuccess": inner })
                .to_string()
                .into_bytes()
        }
    }
}

/// Encodes the `google.rpc.Status` response to a failed OTLP request.
pub fn encode_otlp_error_response(
    encoding: OtlpEncoding,
    code: StatusCode,
    message: &str,
) -> Vec<u8> {
    match encoding {
        OtlpEncoding::Protobuf => {
            let mut out = Vec::new();
            put_protobuf_varint_field(&mut out, 1, code as u64);
            put_protobuf_string_field(&mut out, 2, message);
            out
        }
        OtlpEncoding::Json => serde_json::json!({ "code": code as u8, "message": message })
            .to_string()
            .into_bytes(),
    }
}
