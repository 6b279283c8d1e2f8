//! The OTLP receiver: `/api/v1/otlp/v1/metrics` and its alias. Responses follow OTLP/HTTP: 200 with the counts of rejected
//! data, or a status in the encoding of the request. Only 503 with Retry-After means that the client should retry.
//!
//! Not here: translation (`formats::otlp`), decompression (`formats::gzip`), routing of samples.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use formats::otlp::response::{StatusCode as RpcCode, partial_success, status};
use formats::otlp::{Context, OtlpEncoding, Settings, TranslatedRequest, coding_of, translate};
use formats::{DecodeError, gzip};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use model::seam::WriteReport;
use model::text::shortened;

use super::rejections::{Protocol, Sender};
use crate::error::{ApiError, ErrorKind};
use crate::http::body::read_write_request;
use crate::metrics::ReasonLabel;
use crate::params::tenant;
use crate::state::SharedState;

/// Above this many bytes a body is decoded on a thread of its own, so that it delays no other request.
const DECODE_ASIDE_BYTES: usize = 256 << 10;
/// What gzip makes of a body, at most.
const GZIP_RATIO: u64 = 1032;

pub(crate) async fn metrics(State(state): SharedState, request: Request) -> Response {
    let metrics = &state.metrics.otlp;
    let (parts, body) = request.into_parts();
    let sender = Sender { state: &state, request: &parts, protocol: Protocol::Otlp };
    let coding = match text(&parts.headers, &header::CONTENT_TYPE)
        .and_then(|kind| coding_of(kind).map_err(|error| unsupported(error.to_string())))
    {
        Ok(coding) => coding,
        Err(refused) => {
            count_failure(&sender, &refused);
            return refused.into_text();
        }
    };
    match accept(&sender, coding, body).await {
        Ok(taken) => {
            metrics.samples.inc_by(taken.samples);
            metrics.rejected.inc_by(taken.rejected);
            let body = partial_success(coding, taken.rejected, &taken.message);
            answer(StatusCode::OK.into_response(), coding, body)
        }
        Err(refused) => {
            count_failure(&sender, &refused);
            let code = match refused.status() {
                StatusCode::SERVICE_UNAVAILABLE => RpcCode::Unavailable,
                StatusCode::PAYLOAD_TOO_LARGE => RpcCode::ResourceExhausted,
                status if status.is_server_error() => RpcCode::Internal,
                _ => RpcCode::InvalidArgument,
            };
            let body = status(coding, code, &refused.message);
            answer(refused.into_text(), coding, body)
        }
    }
}

/// `response` with another body.
fn answer(response: Response, coding: OtlpEncoding, body: Vec<u8>) -> Response {
    let (mut parts, _) = response.into_parts();
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(coding.media_type()));
    Response::from_parts(parts, axum::body::Body::from(body))
}

fn count_failure(sender: &Sender<'_>, refused: &ApiError) {
    sender.state.metrics.otlp.failures.get_or_create(&ReasonLabel { reason: refused.reason() }).inc();
    sender.failed(refused);
}

/// What became of a request that was taken.
struct Taken {
    samples: u64,
    rejected: u64,
    message: String,
}

async fn accept(
    sender: &Sender<'_>,
    coding: OtlpEncoding,
    body: axum::body::Body,
) -> Result<Taken, ApiError> {
    let Sender { state, request: parts, .. } = *sender;
    let limits = &state.settings;
    let packed = is_gzip(&parts.headers)?;
    let tenant = tenant(parts, state)?;
    let body = read_write_request(body, limits).await?;

    // A body counts as what it says it becomes; one that becomes more is refused.
    let plain = body.len() as u64;
    let declared = match packed {
        true => u64::from(gzip::declared_length(&body).unwrap_or(0)).min(plain.saturating_mul(GZIP_RATIO)),
        false => plain,
    };
    let declared = declared.max(plain).min(limits.write_limits.max_bytes as u64);
    let mut held = state.writes.take(declared, limits.max_writes_held_bytes, &state.metrics)?;
    let work = Work {
        body,
        packed,
        coding,
        most: declared as usize,
        context: Context { tenant, now_ms: state.clock.now_ms(), limits: limits.write_limits },
        settings: (state.otlp)(),
    };
    let translated = if declared as usize > DECODE_ASIDE_BYTES {
        state.writes.decode_aside(move || work.run()).await?
    } else {
        work.run()?
    };
    let TranslatedRequest { batch, points, rejected, reasons, left_out, bytes } = translated;
    held.grow(bytes as u64)?;
    let empty = batch.series.is_empty() && batch.metadata.is_empty();
    let report = if empty { WriteReport::default() } else { state.sink.write(batch).await? };
    sender
        .partly_rejected(&report, left_out.iter().map(|(reason, (count, text))| (*reason, *count, &**text)));
    Ok(taken(points, rejected, reasons, &report))
}

/// One request that has to be decoded.
struct Work {
    body: Bytes,
    packed: bool,
    coding: OtlpEncoding,
    /// What the body said it becomes.
    most: usize,
    context: Context,
    settings: Arc<Settings>,
}

impl Work {
    fn run(self) -> Result<TranslatedRequest, ApiError> {
        let (limits, refused) = (self.context.limits, |error| ApiError::undecodable(&error));
        let body = match self.packed {
            true => match gzip::decompress(&self.body, self.most) {
                Err(DecodeError::TooLarge { .. }) if self.most < limits.max_bytes => {
                    return Err(ApiError::bad_data("gzip: the body is larger than its trailer declares"));
                }
                Err(DecodeError::TooLarge { .. }) => return Err(ApiError::write_too_large(limits)),
                other => other.map_err(refused)?.into(),
            },
            false => self.body,
        };
        translate(&body, self.coding, &self.context, &self.settings).map_err(refused)
    }
}

/// What the client is told: points that made no sense, and what storage did not take of the others.
fn taken(points: u64, rejected: u64, reasons: Vec<String>, report: &WriteReport) -> Taken {
    let samples = report.written.samples + report.written.histograms;
    let not_stored: u64 = report.rejected.values().sum();
    let mut parts = Vec::new();
    if rejected > 0 {
        parts.push(format!("{rejected} of {points} data points were not stored"));
    }
    parts.extend(reasons);
    if not_stored > 0 {
        let counts: Vec<String> =
            report.rejected.iter().map(|(reason, count)| format!("{count} {}", reason.as_str())).collect();
        parts.push(format!("{not_stored} samples were not stored ({})", counts.join(", ")));
        parts.extend(report.first_reasons.iter().cloned());
    }
    // One point may be many samples, but no more points can be lost than there are.
    let rejected = (rejected + not_stored).min(points.max(rejected));
    Taken { samples, rejected, message: parts.join("; ") }
}

fn is_gzip(headers: &HeaderMap) -> Result<bool, ApiError> {
    if headers.get_all(header::CONTENT_ENCODING).iter().count() > 1 {
        return Err(unsupported("more than one Content-Encoding".into()));
    }
    match text(headers, &header::CONTENT_ENCODING)?.trim().to_ascii_lowercase().as_str() {
        "" | "identity" => Ok(false),
        "gzip" => Ok(true),
        other => {
            let shown = shortened(other);
            Err(unsupported(format!(
                "unsupported compression: {shown}. Only \"gzip\" or no compression supported"
            )))
        }
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &header::HeaderName) -> Result<&'a str, ApiError> {
    let value = headers.get(name).map_or(Ok(""), HeaderValue::to_str);
    value.map_err(|_| unsupported(format!("header {name} is not printable ASCII")))
}

fn unsupported(message: String) -> ApiError {
    ApiError::new(ErrorKind::UnsupportedMedia, message)
}
