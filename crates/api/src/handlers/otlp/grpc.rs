//! OTLP over gRPC, on the web listener: one length-prefixed message in each direction, and the
//! status in trailers.
//!
//! Authentication and readiness respond with plain HTTP statuses. gRPC clients map 401 to
//! UNAUTHENTICATED, 403 to PERMISSION_DENIED and 503 to UNAVAILABLE.

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use formats::otlp::OtlpEncoding;
use http::{HeaderMap, HeaderName, HeaderValue, header};
use http_body::Frame;
use http_body_util::StreamBody;
use model::text::truncate_for_message;

use super::{
    OtlpMessage, header_value_as_str, is_gzip_encoded, record_otlp_failure, store_otlp_message,
    unsupported_media_error,
};
use crate::error::ApiError;
use crate::error::grpc::{HEADERS, STATUS};
use crate::http::body::{Uncompressed, read_write_request};
use crate::params::resolve_request_tenant;
use crate::rejections::sender::Sender;
use crate::state::SharedState;
use crate::write_protocol::Protocol;

/// The size of a gRPC message prefix: a compression flag and a length.
const PREFIX_BYTES: usize = 5;

pub(crate) async fn receive_otlp_grpc_metrics(
    State(state): SharedState,
    request: Request,
) -> Response {
    let (parts, body) = request.into_parts();
    let sender = Sender {
        state: &state,
        request: &parts,
        protocol: Protocol::Otlp,
    };
    let export = async {
        let content_type = header_value_as_str(&parts.headers, &header::CONTENT_TYPE)?;
        if !matches!(content_type, "application/grpc" | "application/grpc+proto") {
            return Err(unsupported_media_error(format!(
                "unsupported content type for gRPC: {:?}",
                truncate_for_message(content_type)
            )));
        }
        let may_be_gzip =
            is_gzip_encoded(&parts.headers, &HeaderName::from_static("grpc-encoding"))?;
        let tenant = resolve_request_tenant(&parts, &state)?;
        let mut reservation = state.reserve_write_memory(&tenant);
        let body = read_write_request(body, &state.settings, &mut reservation).await?;
        store_otlp_message(
            &sender,
            tenant,
            reservation,
            decode_grpc_frame(&body, may_be_gzip)?,
        )
        .await
    };

    match export.await {
        Ok(message) => {
            let data = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
            let trailers =
                HeaderMap::from_iter([(HeaderName::from_static(STATUS), HeaderValue::from(0_u16))]);
            let frames =
                [Frame::data(Bytes::from(data)), Frame::trailers(trailers)].map(Ok::<_, !>);
            let body = Body::new(StreamBody::new(futures::stream::iter(frames)));
            (HEADERS, Extension(Uncompressed), body).into_response()
        }
        Err(error) => {
            record_otlp_failure(&sender, &error);
            error.into_grpc_response()
        }
    }
}

fn decode_grpc_frame(body: &Bytes, may_be_gzip: bool) -> Result<OtlpMessage, ApiError> {
    let ([flag, length @ ..], rest) = body
        .split_first_chunk::<PREFIX_BYTES>()
        .ok_or_else(|| ApiError::bad_data("gRPC: the request has no message"))?;
    let declared = u32::from_be_bytes(*length) as usize;
    let received = rest.len();
    if declared != received {
        return Err(ApiError::bad_data(format!(
            "gRPC: expected one message of {declared} bytes, received {received} bytes"
        )));
    }
    if *flag > u8::from(may_be_gzip) {
        return Err(ApiError::bad_data(format!(
            "gRPC: compression flag {flag} does not match grpc-encoding"
        )));
    }
    Ok(OtlpMessage {
        body: body.slice(PREFIX_BYTES..),
        is_gzip: *flag == 1,
        encoding: OtlpEncoding::Protobuf,
    })
}
