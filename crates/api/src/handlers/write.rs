//! The remote write receiver: `/api/v1/write` and its aliases, for versions 1.0 and 2.0.
//!
//! A body becomes a batch for the sample sink. The response is 204 (all stored), 400 (do not retry), 413, 415, or 503 with
//! Retry-After (retry). For 2.0, headers also report how much of each kind was stored.
//!
//! Not here: protobuf and snappy (`formats`), limits on series and samples, routing (`model::seam::SampleSink`).

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use formats::negotiate::{WriteProtocol, write_protocol};
use formats::remote_write::{self, DecodedRequest};
use formats::{RequestLimits, snappy};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use model::seam::{Counts, RejectReason, WriteBatch, WriteReport};
use model::text::shortened;
use model::{LabelsBuilder, TenantId};

use super::rejections::{Protocol, Sender};
use crate::error::{ApiError, ErrorKind};
use crate::http::body::read_write_request;
use crate::metrics::{ApiMetrics, ReasonLabel};
use crate::params::tenant;
use crate::state::{ApiState, SharedState};

/// Above this many decompressed bytes a body is decoded on a thread of its own, so that it delays no other request. Not
/// Prometheus's usual 2,000 samples: their bytes would be read twice from memory, on two cores.
const DECODE_ASIDE_BYTES: usize = 1 << 20;

/// What is stored of a 2.0 request, in its answer's headers: samples, histograms, exemplars.
const WRITTEN: [&str; 3] = [
    "x-prometheus-remote-write-samples-written",
    "x-prometheus-remote-write-histograms-written",
    "x-prometheus-remote-write-exemplars-written",
];

pub(crate) async fn write(State(state): SharedState, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let sender = Sender { state: &state, request: &parts, protocol: Protocol::RemoteWrite };
    let protocol = match check_headers(&parts.headers) {
        Ok(protocol) => protocol,
        Err(refused) => return refuse(&sender, None, refused),
    };
    match accept(&state, protocol, &parts, body).await {
        Ok(report) => {
            sender.partly_rejected(&report, std::iter::empty());
            answer(&state.metrics, protocol, &report)
        }
        Err(refused) => refuse(&sender, Some(protocol), refused),
    }
}

/// The answer to a request of which nothing is stored, or (5xx) of which it is not known what is.
fn refuse(sender: &Sender<'_>, protocol: Option<WriteProtocol>, refused: ApiError) -> Response {
    let (status, reason) = (refused.status(), refused.reason());
    sender.state.metrics.write_failures.get_or_create(&ReasonLabel { reason }).inc();
    sender.failed(&refused);
    let mut response = refused.into_text();
    if protocol == Some(WriteProtocol::V2) && status.is_client_error() {
        set_written(&mut response, Counts::default());
    }
    response
}

fn set_written(response: &mut Response, written: Counts) {
    let Counts { samples, histograms, exemplars } = written;
    for (name, count) in WRITTEN.into_iter().zip([samples, histograms, exemplars]) {
        response.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from(count));
    }
}

async fn accept(
    state: &ApiState,
    protocol: WriteProtocol,
    parts: &Parts,
    body: Body,
) -> Result<WriteReport, ApiError> {
    let settings = &state.settings;
    let tenant = tenant(parts, state)?;
    let packed = read_write_request(body, settings).await?;

    let (limits, typed) = (settings.write_limits, settings.type_and_unit_labels);
    let declared = snappy_length(&packed).unwrap_or(0);
    if declared > limits.max_bytes as u64 {
        return Err(ApiError::write_too_large(limits));
    }
    let mut held = state.writes.take(declared, settings.max_writes_held_bytes, &state.metrics)?;
    let decode = move || decode(protocol, &packed, tenant, &limits, typed);
    let (DecodedRequest { mut batch, left_out, bytes }, empty) = if declared as usize > DECODE_ASIDE_BYTES {
        state.writes.decode_aside(decode).await?
    } else {
        decode()?
    };
    held.grow(bytes as u64)?;
    batch.is_remote_write = true;
    let is_empty = batch.series.is_empty() && batch.metadata.is_empty();
    let mut report = if is_empty { WriteReport::default() } else { state.sink.write(batch).await? };
    for (reason, count) in [
        (RejectReason::InvalidLabels, left_out.samples + empty.count),
        (RejectReason::ExemplarLabels, left_out.exemplars),
    ] {
        if count > 0 {
            *report.rejected.entry(reason).or_default() += count;
            if let Some(example) = left_out.first.first().or(empty.first.as_ref()) {
                report.examples.entry(reason).or_insert_with(|| example.clone());
            }
        }
    }
    report.first_reasons.extend(left_out.first);
    report.first_reasons.extend(empty.first);
    Ok(report)
}

/// Series of a 2.0 request that hold nothing, which 2.0 forbids. It forbids those with exemplars alone too, but that is
/// how Prometheus 3 sends every exemplar (prometheus/prometheus#17857), so they are taken for series that are there.
#[derive(Debug, Default)]
struct EmptySeries {
    count: u64,
    first: Option<String>,
}

/// Counts the series that hold nothing.
fn count_empty(batch: &WriteBatch) -> EmptySeries {
    let mut empty = EmptySeries::default();
    let mut builder = LabelsBuilder::new();
    for series in &batch.series {
        if [&series.samples, &series.histograms, &series.exemplars].iter().any(|held| !held.is_empty()) {
            continue;
        }
        empty.count += 1;
        if empty.first.is_none() {
            let named = batch.labels(series, &mut builder);
            let name = named.map_or_else(|error| error.to_string(), |labels| labels.metric_name().to_owned());
            let shown = shortened(&name);
            let text = format!("TimeSeries must contain at least one sample or histogram for series {shown}");
            empty.first = Some(text);
        }
    }
    empty
}

/// The length that a snappy block declares: its first number.
fn snappy_length(block: &[u8]) -> Option<u64> {
    model::varint::read(&block[..block.len().min(5)]).ok().map(|(length, _)| length)
}

fn decode(
    protocol: WriteProtocol,
    packed: &[u8],
    tenant: TenantId,
    limits: &RequestLimits,
    typed: bool,
) -> Result<(DecodedRequest, EmptySeries), ApiError> {
    let refused = |error| ApiError::undecodable(&error);
    let body = snappy::decompress(packed, limits.max_bytes).map_err(refused)?;
    match protocol {
        WriteProtocol::V1 => {
            let decoded = remote_write::decode_v1_limited(body, tenant, limits).map_err(refused)?;
            Ok((decoded, EmptySeries::default()))
        }
        WriteProtocol::V2 => {
            let decoded = remote_write::decode_v2(&body, tenant, limits, typed).map_err(refused)?;
            let empty = count_empty(&decoded.batch);
            Ok((decoded, empty))
        }
    }
}

/// Media type, message and encoding must be those of remote write; gives its version.
fn check_headers(headers: &HeaderMap) -> Result<WriteProtocol, ApiError> {
    let text = |name: HeaderName| {
        let value = headers.get(&name).map(|v| v.to_str());
        value.unwrap_or(Ok("")).map_err(|_| unsupported(format!("header {name} is not printable ASCII")))
    };
    let protocol =
        write_protocol(text(header::CONTENT_TYPE)?).map_err(|error| unsupported(error.to_string()))?;
    if headers.get_all(header::CONTENT_ENCODING).iter().count() > 1 {
        return Err(unsupported("more than one Content-Encoding".into()));
    }
    let encoding = text(header::CONTENT_ENCODING)?.trim();
    if !encoding.is_empty() && !encoding.eq_ignore_ascii_case("snappy") {
        let shown = shortened(encoding);
        return Err(unsupported(format!(
            "{shown} encoding (compression) is not accepted by this server; only snappy is acceptable"
        )));
    }
    Ok(protocol)
}

fn unsupported(message: String) -> ApiError {
    ApiError::new(ErrorKind::UnsupportedMedia, message)
}

/// Whether a rejection makes the answer a 400. Exemplars are no reason in 1.0, as upstream has it: its senders repeat and
/// reorder them in good faith, and would take the whole request for lost.
fn is_told(protocol: WriteProtocol, reason: RejectReason) -> bool {
    protocol == WriteProtocol::V2 || !reason.is_of_exemplars()
}

fn answer(metrics: &ApiMetrics, protocol: WriteProtocol, report: &WriteReport) -> Response {
    metrics.write_samples.inc_by(report.written.samples + report.written.histograms);
    for (reason, count) in &report.rejected {
        metrics.write_rejected.get_or_create(&ReasonLabel { reason: reason.as_str() }).inc_by(*count);
    }
    let told = report.rejected.iter().filter(|(reason, _)| is_told(protocol, **reason));
    let mut response = if told.clone().next().is_none() {
        StatusCode::NO_CONTENT.into_response()
    } else {
        let counts: Vec<String> = told.clone().map(|(r, n)| format!("{n} {}", r.as_str())).collect();
        let total: u64 = told.map(|(_, n)| *n).sum();
        let written = report.written.samples + report.written.histograms;
        let mut message = format!("{total} samples were not stored ({}), {written} were", counts.join(", "));
        for reason in &report.first_reasons {
            message.push_str("; ");
            message.push_str(reason);
        }
        ApiError::bad_data(message).into_text()
    };
    if protocol == WriteProtocol::V2 {
        set_written(&mut response, report.written);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_remote_write_in_snappy_is_accepted() {
        let check = |content_type: &str, encoding: &str, ok: bool| {
            let mut headers = HeaderMap::new();
            for (name, value) in [(header::CONTENT_TYPE, content_type), (header::CONTENT_ENCODING, encoding)]
            {
                if !value.is_empty() {
                    headers.insert(name, HeaderValue::from_str(value).unwrap());
                }
            }
            let result = check_headers(&headers);
            assert_eq!(result.is_ok(), ok, "{content_type} {encoding}");
            if let Err(error) = result {
                assert_eq!(error.status(), StatusCode::UNSUPPORTED_MEDIA_TYPE);
            }
        };
        check("application/x-protobuf", "snappy", true);
        check("", "", true);
        check("application/x-protobuf; proto=prometheus.WriteRequest", "snappy", true);
        check("application/x-protobuf; proto=io.prometheus.write.v2.Request", "snappy", true);
        check("application/x-protobuf;proto=io.prometheus.write.v2.Request", "snappy", true);
        check("application/x-protobuf;proto=io.prometheus.write.v3.Request", "snappy", false);
        check("application/x-protobuf; proto=something.Else", "snappy", false);
        check("application/json", "snappy", false);
        check("application/x-protobuf", "gzip", false);
        check("application/x-protobuf", "snappy, gzip", false);
    }

    #[test]
    fn declared_lengths() {
        assert_eq!(snappy_length(&[5, 1, 2]), Some(5));
        assert_eq!(snappy_length(&[0xff, 0xff, 0xff, 0xff, 0x0f]), Some(u64::from(u32::MAX)));
        assert_eq!(snappy_length(&[0xff; 10]), None);
        assert_eq!(snappy_length(&[]), None);
    }
}
