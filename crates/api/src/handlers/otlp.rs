//! The OTLP receiver. Responses follow OTLP/HTTP: 200 with the counts of rejected data, or an error
//! status in the encoding of the request. Only 503 with Retry-After means that the client should
//! retry. [`grpc`] serves the same requests over gRPC.
//!
//! Not here: translation (`formats::otlp`), decompression (`formats::gzip`), routing and
//! accumulation of samples.

pub(crate) mod grpc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use formats::otlp::response::{encode_otlp_error_response, encode_otlp_partial_success_response};
use formats::otlp::{
    Context, OtlpEncoding, Settings, TranslatedRequest, otlp_encoding_from_content_type,
    translate_otlp_request,
};
use formats::{DecodeError, gzip};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use model::TenantId;
use model::seam::{WriteBatch, WriteReport};
use model::text::truncate_for_message;

use crate::error::{ApiError, ErrorKind};
use crate::http::body::read_write_request;
use crate::http::memory_pool::Reservation;
use crate::metrics::ReasonLabel;
use crate::params::resolve_request_tenant;
use crate::rejections::sender::Sender;
use crate::restrictions::writes::ExtraLabels;
use crate::single_tenant::claim_tenant_name;
use crate::state::SharedState;
use crate::write_protocol::Protocol;

/// A body of more than this many bytes is decoded on a blocking thread, so that it does not delay
/// other requests.
const OFFLOAD_DECODE_BYTES: usize = 256 << 10;

pub(crate) async fn receive_otlp_metrics(State(state): SharedState, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let sender = Sender {
        state: &state,
        request: &parts,
        protocol: Protocol::Otlp,
    };
    let encoding =
        match header_value_as_str(&parts.headers, &header::CONTENT_TYPE).and_then(|kind| {
            otlp_encoding_from_content_type(kind)
                .map_err(|error| unsupported_media_error(error.to_string()))
        }) {
            Ok(encoding) => encoding,
            Err(error) => {
                record_otlp_failure(&sender, &error);
                return error.into_text_response();
            }
        };

    let export = async {
        let is_gzip = is_gzip_encoded(&parts.headers, &header::CONTENT_ENCODING)?;
        let tenant = resolve_request_tenant(&parts, &state)?;
        let mut reservation = state.reserve_write_memory(&tenant);
        let body = read_write_request(body, &state.settings, &mut reservation).await?;
        store_otlp_message(
            &sender,
            tenant,
            reservation,
            OtlpMessage {
                body,
                is_gzip,
                encoding,
            },
        )
        .await
    };
    let (response, body) = match export.await {
        Ok(body) => (StatusCode::OK.into_response(), body),
        Err(error) => {
            record_otlp_failure(&sender, &error);
            let body = encode_otlp_error_response(encoding, error.grpc_code(), &error.message);
            (error.into_text_response(), body)
        }
    };

    let (mut parts, _) = response.into_parts();
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static(encoding.media_type()),
    );
    Response::from_parts(parts, body.into())
}

fn record_otlp_failure(sender: &Sender<'_>, error: &ApiError) {
    sender
        .state
        .metrics
        .otlp
        .failures
        .get_or_create(&ReasonLabel {
            reason: error.reason_label(),
        })
        .inc();
    sender.record_failed_write_request(error);
}

/// An `ExportMetricsServiceRequest` as it was received.
#[derive(Clone)]
struct OtlpMessage {
    body: Bytes,
    is_gzip: bool,
    encoding: OtlpEncoding,
}

impl OtlpMessage {
    /// Decompresses and translates the message. Returns `None` if it decompresses to more than
    /// `max_bytes`.
    fn decompress_and_translate(
        self,
        max_bytes: usize,
        context: &Context,
        settings: &Settings,
    ) -> Result<Option<TranslatedRequest>, ApiError> {
        let to_api_error = |error| ApiError::from_decode_error(&error);
        let body = match self
            .is_gzip
            .then(|| gzip::decompress_gzip_with_limit(&self.body, max_bytes))
        {
            None => self.body,
            Some(Err(DecodeError::TooLarge { .. })) => return Ok(None),
            Some(result) => result.map_err(to_api_error)?.into(),
        };
        translate_otlp_request(&body, self.encoding, context, settings)
            .map(Some)
            .map_err(to_api_error)
    }
}

/// Stores the data points of an OTLP message and returns the encoded
/// `ExportMetricsServiceResponse`.
async fn store_otlp_message(
    sender: &Sender<'_>,
    tenant: TenantId,
    mut reservation: Reservation,
    message: OtlpMessage,
) -> Result<Vec<u8>, ApiError> {
    let state = sender.state;
    let limits = state.settings.write_limits;
    let extra_labels = ExtraLabels::of_request(sender.request)?;
    let context = Context {
        tenant,
        now_ms: state.clock.now_ms(),
        limits,
    };
    let decode = async |max_bytes: usize| {
        let message = message.clone();
        let context = context.clone();
        let settings = (state.otlp_settings)();
        let work = move || message.decompress_and_translate(max_bytes, &context, &settings);
        if max_bytes > OFFLOAD_DECODE_BYTES {
            state.write_permits.decode_on_blocking_thread(work).await
        } else {
            work()
        }
    };

    // Reserve memory for the decompressed size that the gzip trailer declares. If the stream has
    // several gzip members, the trailer covers only the last, so the reservation may have to grow.
    let received = message.body.len();
    let largest = received
        .saturating_mul(gzip::MAX_RATIO)
        .min(limits.max_bytes);
    let declared = gzip::uncompressed_length_from_gzip_trailer(&message.body)
        .filter(|_| message.is_gzip)
        .unwrap_or(0);
    let expected = (declared as usize).max(received).min(largest);
    reservation.grow(expected as u64)?;

    let mut translated = decode(expected).await?;
    if translated.is_none() && expected < largest {
        reservation.grow((largest - expected) as u64)?;
        translated = decode(largest).await?;
    }
    let TranslatedRequest {
        batch,
        deltas,
        points,
        rejected,
        reasons,
        skipped,
        bytes,
    } = translated.ok_or_else(|| ApiError::write_too_large(limits))?;
    reservation.grow(bytes as u64)?;

    if !batch.series.is_empty() || !deltas.series.is_empty() {
        claim_tenant_name(state, sender.request).await?;
    }
    let write = |batch: WriteBatch| extra_labels.write(state, batch);
    // Both the regular and the delta write run to completion even if one fails, so that every
    // stored sample is also forwarded.
    let (report, deltas_report) = futures::join!(write(batch), write(deltas));
    let report = merge_write_reports(report?, deltas_report?);
    sender.record_partially_rejected_write(
        &report,
        skipped
            .iter()
            .map(|(reason, (count, text))| (*reason, *count, &**text)),
    );
    let (rejected, text) = summarize_rejections(points, rejected, reasons, &report);
    state
        .metrics
        .otlp
        .samples
        .inc_by(report.written.samples + report.written.histograms);
    state.metrics.otlp.rejected.inc_by(rejected);
    Ok(encode_otlp_partial_success_response(
        message.encoding,
        rejected,
        &text,
    ))
}

fn merge_write_reports(mut report: WriteReport, other: WriteReport) -> WriteReport {
    report.written.samples += other.written.samples;
    report.written.histograms += other.written.histograms;
    for (reason, count) in other.rejected {
        *report.rejected.entry(reason).or_default() += count;
    }
    report.first_reasons.extend(other.first_reasons);
    report.examples.extend(other.examples);
    report
}

/// Returns the rejected count and the message of a partial success, covering invalid points and
/// samples that storage rejected.
fn summarize_rejections(
    points: u64,
    rejected: u64,
    reasons: Vec<String>,
    report: &WriteReport,
) -> (u64, String) {
    let not_stored: u64 = report.rejected.values().sum();
    let mut parts = Vec::new();
    if rejected > 0 {
        parts.push(format!(
            "{rejected} of {points} data points were not stored"
        ));
    }
    parts.extend(reasons);
    if not_stored > 0 {
        let counts: Vec<String> = report
            .rejected
            .iter()
            .map(|(reason, count)| format!("{count} {}", reason.as_str()))
            .collect();
        parts.push(format!(
            "{not_stored} samples were not stored ({})",
            counts.join(", ")
        ));
        parts.extend(report.first_reasons.iter().cloned());
    }

    // Cap the rejected count at the number of data points in the request, since one data point may
    // become many samples.
    (
        (rejected + not_stored).min(points.max(rejected)),
        parts.join("; "),
    )
}

fn is_gzip_encoded(headers: &HeaderMap, name: &header::HeaderName) -> Result<bool, ApiError> {
    if headers.get_all(name).iter().count() > 1 {
        return Err(unsupported_media_error(format!(
            "more than one {name} header"
        )));
    }
    match header_value_as_str(headers, name)?
        .trim()
        .to_ascii_lowercase()
        .as_str()
    {
        "" | "identity" => Ok(false),
        "gzip" => Ok(true),
        other => {
            let shown = truncate_for_message(other);
            Err(unsupported_media_error(format!(
                "unsupported compression: {shown}. Only \"gzip\" or no compression supported"
            )))
        }
    }
}

fn header_value_as_str<'a>(
    headers: &'a HeaderMap,
    name: &header::HeaderName,
) -> Result<&'a str, ApiError> {
    let value = headers.get(name).map_or(Ok(""), HeaderValue::to_str);
    value.map_err(|_| unsupported_media_error(format!("header {name} is not printable ASCII")))
}

fn unsupported_media_error(message: String) -> ApiError {
    ApiError::new(ErrorKind::UnsupportedMedia, message)
}
