//! The remote write receiver: `/api/v1/write` and its aliases, for versions 1.0 and 2.0.
//!
//! A body becomes a batch for the sample sink. The response is 204 (all stored), 400 (do not
//! retry), 413, 415, or 503 with Retry-After (retry). For 2.0, headers also report how much of each
//! kind was stored.
//!
//! Not here: protobuf and snappy (`formats`), limits on series and samples, routing
//! (`model::seam::SampleSink`).

mod zstd;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use formats::negotiate::{WriteProtocol, parse_write_protocol};
use formats::remote_write::{self, DecodedRequest};
use formats::{RequestLimits, snappy};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use model::seam::{Counts, RejectReason, WriteBatch, WriteReport};
use model::text::truncate_for_message;
use model::{LabelsBuilder, TenantId};

use crate::error::{ApiError, ErrorKind};
use crate::http::body::read_write_request;
use crate::http::memory_pool::Reservation;
use crate::metrics::{ApiMetrics, ReasonLabel};
use crate::params::resolve_request_tenant;
use crate::rejections::sender::Sender;
use crate::restrictions::writes::ExtraLabels;
use crate::single_tenant::claim_tenant_name;
use crate::state::{ApiState, SharedState};
use crate::write_protocol::Protocol;

/// A body of more than this many decompressed bytes is decoded on a blocking thread, so that it
/// does not delay other requests. Prometheus's usual batch of 2,000 samples stays below it:
/// offloading would make two cores read its bytes from memory.
const OFFLOAD_DECODE_BYTES: usize = 1 << 20;

/// The remote write 2.0 response headers with the numbers of stored samples, histograms and
/// exemplars.
const WRITTEN_HEADERS: [&str; 3] = [
    "x-prometheus-remote-write-samples-written",
    "x-prometheus-remote-write-histograms-written",
    "x-prometheus-remote-write-exemplars-written",
];

pub(crate) async fn receive_remote_write(State(state): SharedState, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let sender = Sender {
        state: &state,
        request: &parts,
        protocol: Protocol::RemoteWrite,
    };
    let mut response = match validate_remote_write_headers(&parts.headers) {
        Err(error) => reject_remote_write_request(&sender, None, error),
        Ok(protocol) => match decode_and_store_write(&state, protocol, &parts, body).await {
            Ok(report) => {
                sender.record_partially_rejected_write(&report, std::iter::empty());
                build_write_response(&state.metrics, protocol, &report)
            }
            Err(error) => reject_remote_write_request(&sender, Some(protocol), error),
        },
    };
    // The protocol prescribes snappy. Senders learn here that they may use zstd (RFC 7694).
    let encodings = HeaderValue::from_static("snappy, zstd");
    (response.headers_mut()).insert(header::ACCEPT_ENCODING, encodings);
    response
}

/// Records a failed remote write request and builds its response. With a 4xx status nothing was
/// stored; with a 5xx status the outcome is unknown.
fn reject_remote_write_request(
    sender: &Sender<'_>,
    protocol: Option<WriteProtocol>,
    error: ApiError,
) -> Response {
    let status = error.http_status();
    let reason = error.reason_label();
    sender
        .state
        .metrics
        .write_failures
        .get_or_create(&ReasonLabel { reason })
        .inc();
    sender.record_failed_write_request(&error);
    let mut response = error.into_text_response();
    if protocol == Some(WriteProtocol::V2) && status.is_client_error() {
        set_written_headers(&mut response, Counts::default());
    }
    response
}

fn set_written_headers(response: &mut Response, written: Counts) {
    let Counts {
        samples,
        histograms,
        exemplars,
    } = written;
    for (name, count) in WRITTEN_HEADERS
        .into_iter()
        .zip([samples, histograms, exemplars])
    {
        response
            .headers_mut()
            .insert(HeaderName::from_static(name), HeaderValue::from(count));
    }
}

async fn decode_and_store_write(
    state: &ApiState,
    protocol: WriteProtocol,
    parts: &Parts,
    body: Body,
) -> Result<WriteReport, ApiError> {
    let settings = &state.settings;
    let tenant = resolve_request_tenant(parts, state)?;
    let extra_labels = ExtraLabels::of_request(parts)?;
    let mut reservation = state.reserve_write_memory(&tenant);
    let compressed = read_write_request(body, settings, &mut reservation).await?;

    let limits = settings.write_limits;
    let type_and_unit_labels = settings.type_and_unit_labels;
    let decode =
        move |body| decode_write_request(protocol, body, tenant, &limits, type_and_unit_labels);

    // The body decides, not `Content-Encoding`: after a change of its protocol, some versions of
    // vmagent send the blocks that they have queued on disk with the header of the new one.
    let (decoded, empty) = if zstd::is_zstd_frame(&compressed) {
        let body = decompress_zstd_body(state, compressed, &mut reservation).await?;
        run_decoder(state, body.len(), move || decode(body)).await?
    } else {
        let declared = snappy_decompressed_length(&compressed).unwrap_or(0);
        if declared > limits.max_bytes as u64 {
            return Err(ApiError::write_too_large(limits));
        }
        reservation.grow(declared)?;
        run_decoder(state, declared as usize, move || {
            let body = snappy::decompress_snappy_block(&compressed, limits.max_bytes);
            decode(body.map_err(|error| ApiError::from_decode_error(&error))?)
        })
        .await?
    };
    let DecodedRequest {
        mut batch,
        skipped,
        bytes,
    } = decoded;
    reservation.grow(bytes as u64)?;

    batch.is_remote_write = true;
    if !batch.series.is_empty() {
        claim_tenant_name(state, parts).await?;
    }
    let mut report = extra_labels.write(state, batch).await?;

    for (reason, count) in [
        (RejectReason::InvalidLabels, skipped.samples + empty.count),
        (RejectReason::ExemplarLabels, skipped.exemplars),
    ] {
        if count > 0 {
            *report.rejected.entry(reason).or_default() += count;
            if let Some(example) = skipped.messages.first().or(empty.first_error.as_ref()) {
                report
                    .examples
                    .entry(reason)
                    .or_insert_with(|| example.clone());
            }
        }
    }
    report.first_reasons.extend(skipped.messages);
    report.first_reasons.extend(empty.first_error);
    Ok(report)
}

/// Runs `decode`, which processes `bytes` bytes, on a blocking thread if they are many.
async fn run_decoder<T: Send + 'static>(
    state: &ApiState,
    bytes: usize,
    decode: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    if bytes > OFFLOAD_DECODE_BYTES {
        state.write_permits.decode_on_blocking_thread(decode).await
    } else {
        decode()
    }
}

/// Decompresses a zstd body within the size limit, and reserves the memory for it beforehand.
async fn decompress_zstd_body(
    state: &ApiState,
    compressed: Bytes,
    reservation: &mut Reservation,
) -> Result<Vec<u8>, ApiError> {
    let limits = state.settings.write_limits;
    let mut capacity = zstd::estimate_capacity(&compressed).min(limits.max_bytes);
    let mut reserved = 0;
    loop {
        reservation.grow((capacity - reserved) as u64)?;
        reserved = capacity;
        let body = compressed.clone();
        let work = capacity.max(body.len());
        match run_decoder(state, work, move || zstd::decompress(&body, capacity)).await? {
            Some(content) => return Ok(content),
            None if capacity == limits.max_bytes => return Err(ApiError::write_too_large(limits)),
            // Growing in steps keeps a small request from reserving the whole size limit.
            None => capacity = capacity.saturating_mul(4).min(limits.max_bytes),
        }
    }
}

/// The series without data in a remote write 2.0 request, which the protocol forbids. It also
/// forbids series with only exemplars, but Prometheus 3 sends every exemplar that way, so those are
/// accepted for existing series.
#[derive(Debug, Default)]
struct EmptySeries {
    count: u64,
    first_error: Option<String>,
}

/// Counts the series without samples, histograms and exemplars.
fn count_empty_series(batch: &WriteBatch) -> EmptySeries {
    let mut empty = EmptySeries::default();
    let mut builder = LabelsBuilder::new();
    for series in &batch.series {
        if [&series.samples, &series.histograms, &series.exemplars]
            .iter()
            .any(|range| !range.is_empty())
        {
            continue;
        }
        empty.count += 1;
        if empty.first_error.is_none() {
            let parsed = batch.series_labels(series, &mut builder);
            let name = parsed.map_or_else(
                |error| error.to_string(),
                |labels| labels.metric_name().to_owned(),
            );
            let shown = truncate_for_message(&name);
            let text = format!(
                "TimeSeries must contain at least one sample or histogram for series {shown}"
            );
            empty.first_error = Some(text);
        }
    }
    empty
}

/// Returns the decompressed length that a snappy block declares in its leading varint.
fn snappy_decompressed_length(block: &[u8]) -> Option<u64> {
    model::varint::read_varint(&block[..block.len().min(5)])
        .ok()
        .map(|(length, _)| length)
}

fn decode_write_request(
    protocol: WriteProtocol,
    body: Vec<u8>,
    tenant: TenantId,
    limits: &RequestLimits,
    type_and_unit_labels: bool,
) -> Result<(DecodedRequest, EmptySeries), ApiError> {
    let to_api_error = |error| ApiError::from_decode_error(&error);
    match protocol {
        WriteProtocol::V1 => {
            let decoded = remote_write::decode_remote_write_v1_with_limits(body, tenant, limits)
                .map_err(to_api_error)?;
            Ok((decoded, EmptySeries::default()))
        }
        WriteProtocol::V2 => {
            let decoded =
                remote_write::decode_remote_write_v2(&body, tenant, limits, type_and_unit_labels)
                    .map_err(to_api_error)?;
            let empty = count_empty_series(&decoded.batch);
            Ok((decoded, empty))
        }
    }
}

/// Checks that the content type, protobuf message and encoding are those of remote write, and
/// returns the protocol version.
fn validate_remote_write_headers(headers: &HeaderMap) -> Result<WriteProtocol, ApiError> {
    let text = |name: HeaderName| {
        let value = headers.get(&name).map(|v| v.to_str());
        value
            .unwrap_or(Ok(""))
            .map_err(|_| unsupported_media_error(format!("header {name} is not printable ASCII")))
    };
    let protocol = parse_write_protocol(text(header::CONTENT_TYPE)?)
        .map_err(|error| unsupported_media_error(error.to_string()))?;
    if headers.get_all(header::CONTENT_ENCODING).iter().count() > 1 {
        return Err(unsupported_media_error(
            "more than one Content-Encoding".into(),
        ));
    }
    let encoding = text(header::CONTENT_ENCODING)?.trim();
    let is_zstd = encoding.eq_ignore_ascii_case("zstd");
    if !encoding.is_empty() && !encoding.eq_ignore_ascii_case("snappy") && !is_zstd {
        let shown = truncate_for_message(encoding);
        return Err(unsupported_media_error(format!(
            "{shown} encoding (compression) is not accepted by this server; only snappy is acceptable"
        )));
    }
    Ok(protocol)
}

fn unsupported_media_error(message: String) -> ApiError {
    ApiError::new(ErrorKind::UnsupportedMedia, message)
}

/// Returns whether a rejection for `reason` causes a 400 response. As in Prometheus, rejected
/// exemplars do not in remote write 1.0: well-behaved senders repeat and reorder them, and would
/// consider the whole request lost.
fn is_rejection_reported_to_sender(protocol: WriteProtocol, reason: RejectReason) -> bool {
    protocol == WriteProtocol::V2 || !reason.is_exemplar_reason()
}

fn build_write_response(
    metrics: &ApiMetrics,
    protocol: WriteProtocol,
    report: &WriteReport,
) -> Response {
    metrics
        .write_samples
        .inc_by(report.written.samples + report.written.histograms);
    for (reason, count) in &report.rejected {
        metrics
            .write_rejected
            .get_or_create(&ReasonLabel {
                reason: reason.as_str(),
            })
            .inc_by(*count);
    }

    let reported = report
        .rejected
        .iter()
        .filter(|(reason, _)| is_rejection_reported_to_sender(protocol, **reason));
    let mut response = if reported.clone().next().is_none() {
        StatusCode::NO_CONTENT.into_response()
    } else {
        let counts: Vec<String> = reported
            .clone()
            .map(|(r, n)| format!("{n} {}", r.as_str()))
            .collect();
        let total: u64 = reported.map(|(_, n)| *n).sum();
        let written = report.written.samples + report.written.histograms;
        let mut message = format!(
            "{total} samples were not stored ({}), {written} were",
            counts.join(", ")
        );
        for reason in &report.first_reasons {
            message.push_str("; ");
            message.push_str(reason);
        }
        ApiError::bad_data(message).into_text_response()
    };

    if protocol == WriteProtocol::V2 {
        set_written_headers(&mut response, report.written);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_remote_write_in_snappy_or_zstd_is_accepted() {
        let assert_accepted = |content_type: &str, encoding: &str, is_accepted: bool| {
            let mut headers = HeaderMap::new();
            for (name, value) in [
                (header::CONTENT_TYPE, content_type),
                (header::CONTENT_ENCODING, encoding),
            ] {
                if !value.is_empty() {
                    headers.insert(name, HeaderValue::from_str(value).unwrap());
                }
            }
            let result = validate_remote_write_headers(&headers);
            assert_eq!(result.is_ok(), is_accepted, "{content_type} {encoding}");
            if let Err(error) = result {
                assert_eq!(error.http_status(), StatusCode::UNSUPPORTED_MEDIA_TYPE);
            }
        };

        assert_accepted("application/x-protobuf", "snappy", true);
        assert_accepted("", "", true);
        assert_accepted("application/x-protobuf", "zstd", true);
        assert_accepted(
            "application/x-protobuf; proto=prometheus.WriteRequest",
            "snappy",
            true,
        );
        assert_accepted(
            "application/x-protobuf; proto=io.prometheus.write.v2.Request",
            "snappy",
            true,
        );
        assert_accepted(
            "application/x-protobuf;proto=io.prometheus.write.v2.Request",
            "snappy",
            true,
        );
        assert_accepted(
            "application/x-protobuf;proto=io.prometheus.write.v3.Request",
            "snappy",
            false,
        );
        assert_accepted(
            "application/x-protobuf; proto=something.Else",
            "snappy",
            false,
        );
        assert_accepted("application/json", "snappy", false);
        assert_accepted("application/x-protobuf", "gzip", false);
        assert_accepted("application/x-protobuf", "snappy, gzip", false);
    }

    #[test]
    fn snappy_length_reads_the_leading_varint() {
        assert_eq!(snappy_decompressed_length(&[5, 1, 2]), Some(5));
        assert_eq!(
            snappy_decompressed_length(&[0xff, 0xff, 0xff, 0xff, 0x0f]),
            Some(u64::from(u32::MAX))
        );
        assert_eq!(snappy_decompressed_length(&[0xff; 10]), None);
        assert_eq!(snappy_decompressed_length(&[]), None);
    }
}
