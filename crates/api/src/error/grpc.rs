//! Maps failures to the status of a gRPC call.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use formats::otlp::response::StatusCode as RpcCode;
use http::StatusCode;
use model::percent::{AsciiSet, CONTROLS, percent_encode_set};
use model::text::first_chars;

use super::ApiError;

/// The headers of every gRPC response.
pub(crate) const HEADERS: [(&str, &str); 2] = [
    ("content-type", "application/grpc"),
    ("grpc-accept-encoding", "gzip"),
];
/// The header or trailer with the status code.
pub(crate) const STATUS: &str = "grpc-status";
/// The maximum length of a gRPC error message in characters. Clients reject more than 8 KiB of
/// headers, and percent-encoding expands a character to up to 12 bytes.
const MAX_MESSAGE_CHARS: usize = 600;

impl ApiError {
    pub(crate) fn grpc_code(&self) -> RpcCode {
        match self.http_status() {
            StatusCode::SERVICE_UNAVAILABLE => RpcCode::Unavailable,
            StatusCode::PAYLOAD_TOO_LARGE => RpcCode::ResourceExhausted,
            StatusCode::FORBIDDEN => RpcCode::PermissionDenied,
            StatusCode::UNSUPPORTED_MEDIA_TYPE => RpcCode::Unimplemented,
            status if status.is_server_error() => RpcCode::Internal,
            _ => RpcCode::InvalidArgument,
        }
    }

    pub(crate) fn into_grpc_response(self) -> Response {
        const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
        let message = first_chars(&self.message, MAX_MESSAGE_CHARS).trim();
        let status = [
            (STATUS, (self.grpc_code() as u8).to_string()),
            ("grpc-message", percent_encode_set(message, ESCAPED)),
        ];
        (HEADERS, status, Body::empty()).into_response()
    }
}
