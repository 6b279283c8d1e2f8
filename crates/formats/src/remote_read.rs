//! Remote read: the request and its two kinds of response (`prompb/remote.proto` and
//! `storage/remote/codec.go` of Prometheus). A response is either all samples in one snappy block,
//! or a stream of frames with chunks in Prometheus's encodings ([`mod@chunks`]).
//!
//! Series are encoded one at a time, so all samples and their encoding are never in memory
//! together. Series selection, series limits and HTTP are handled elsewhere.

mod bits;
mod chunks;
mod client;
mod request;
mod stream;
#[cfg(test)]
mod tests;

use model::histogram::Span;
use model::seam::SeriesData;
use model::{Histogram, Labels};

pub use chunks::{Chunk, ChunkKind, encode_samples_as_chunks};
pub use client::{
    decode_remote_read_response, encode_remote_read_request, encode_streamed_remote_read_request,
};
pub use request::{
    MAX_MATCHERS, MAX_QUERIES, ReadQuery, ReadRequest, ResponseKind, decode_remote_read_request,
};
pub use stream::{ChunkedSeries, decode_remote_read_frame};

use crate::wire_write::{WireWriter, encode_zigzag};

/// The `Content-Type` of a non-streamed remote read response with samples. Its `Content-Encoding`
/// is `snappy`.
pub const SAMPLES_CONTENT_TYPE: &str = "application/x-protobuf";

/// The `Content-Type` of a streamed remote read response with chunks.
pub const CHUNKS_CONTENT_TYPE: &str =
    "application/x-streamed-protobuf; proto=prometheus.ChunkedReadResponse";

/// Returns `labels` plus the `external` labels that the series does not already have, sorted by
/// name.
pub fn merge_external_labels<'l>(
    labels: &'l Labels,
    external: &'l Labels,
) -> Vec<(&'l str, &'l str)> {
    let mut merged: Vec<(&str, &str)> = labels.iter().collect();
    merged.extend(
        external
            .iter()
            .filter(|(name, _)| labels.get(name).is_none()),
    );
    merged.sort_unstable();
    merged
}

/// Encodes a `prometheus.TimeSeries` with the samples of `data` and its labels merged with
/// `external`.
pub fn encode_time_series(data: &SeriesData, external: &Labels) -> Vec<u8> {
    let mut writer = WireWriter::default();
    write_protobuf_labels(&mut writer, &merge_external_labels(&data.labels, external));
    let mut histograms = data.histograms.iter().peekable();
    for (index, (timestamp, value)) in data.timestamps.iter().zip(&data.values).enumerate() {
        if let Some((_, histogram)) =
            histograms.next_if(|(position, _)| *position as usize == index)
        {
            writer.write_message(4, |out| write_histogram_fields(out, *timestamp, histogram));
            continue;
        }
        writer.write_message(2, |out| {
            out.write_double(1, *value);
            out.write_uint(2, *timestamp as u64);
        });
    }
    writer.out
}

/// Encodes an uncompressed `prometheus.ReadResponse` from one list of encoded series per query.
pub fn encode_remote_read_response(results: &[Vec<Vec<u8>>]) -> Vec<u8> {
    let total: usize = results
        .iter()
        .flatten()
        .map(|series| series.len() + 6)
        .sum();
    let mut writer = WireWriter {
        out: Vec::with_capacity(total + 6 * results.len()),
    };
    for series in results {
        let length: usize = series
            .iter()
            .map(|encoded| 1 + varint_len(encoded.len()) + encoded.len())
            .sum();
        writer.write_varint(1 << 3 | 2);
        writer.write_varint(length as u64);
        for encoded in series {
            writer.write_bytes(1, encoded);
        }
    }
    writer.out
}

/// Appends the frames of one series to `out`. Each frame consists of a length, a checksum and a
/// `prometheus.ChunkedReadResponse` with at least one chunk and at most about `max_frame_bytes`.
pub fn write_chunked_frames(
    out: &mut Vec<u8>,
    labels: &[(&str, &str)],
    chunks: &[Chunk],
    query_index: usize,
    max_frame_bytes: usize,
) {
    let mut rest = chunks;
    while !rest.is_empty() {
        let mut bytes: usize = labels
            .iter()
            .map(|(name, value)| name.len() + value.len() + 6)
            .sum();
        let mut count = 0;
        while count < rest.len() && (count == 0 || bytes < max_frame_bytes) {
            bytes += rest[count].bytes.len() + 24;
            count += 1;
        }
        let (frame_chunks, remaining) = rest.split_at(count);
        rest = remaining;

        let mut writer = WireWriter {
            out: Vec::with_capacity(bytes),
        };
        writer.write_message(1, |series| {
            write_protobuf_labels(series, labels);
            for chunk in frame_chunks {
                series.write_message(2, |out| {
                    out.write_uint(1, chunk.min_time as u64);
                    out.write_uint(2, chunk.max_time as u64);
                    out.write_uint(3, chunk.kind as u64);
                    out.write_bytes(4, &chunk.bytes);
                });
            }
        });
        writer.write_uint(2, query_index as u64);

        let mut header = WireWriter::default();
        header.write_varint(writer.out.len() as u64);
        out.extend_from_slice(&header.out);
        out.extend_from_slice(&crc32c::crc32c(&writer.out).to_be_bytes());
        out.extend_from_slice(&writer.out);
    }
}

fn varint_len(value: usize) -> usize {
    (value.max(1).ilog2() / 7 + 1) as usize
}

fn write_protobuf_labels(writer: &mut WireWriter, labels: &[(&str, &str)]) {
    for (name, value) in labels {
        writer.write_message(1, |out| {
            out.write_bytes(1, name.as_bytes());
            out.write_bytes(2, value.as_bytes());
        });
    }
}

/// Returns whether the histogram can be encoded as an integer histogram: it is marked as one, and
/// all counts are exact integers.
fn is_integer_histogram(histogram: &Histogram) -> bool {
    let is_integer =
        |value: f64| (0.0..=9_007_199_254_740_992.0).contains(&value) && value.fract() == 0.0;
    histogram.integer
        && is_integer(histogram.count)
        && is_integer(histogram.zero_count)
        && histogram
            .positive_buckets
            .iter()
            .chain(&histogram.negative_buckets)
            .all(|count| is_integer(*count))
}

/// Returns each bucket count of an integer histogram as the delta from the previous bucket.
fn bucket_deltas(buckets: &[f64]) -> impl Iterator<Item = i64> + '_ {
    let mut previous = 0;
    buckets.iter().map(move |count| {
        let count = *count as i64;
        let delta = count - previous;
        previous = count;
        delta
    })
}

/// Writes the fields of a `prometheus.Histogram`.
pub(crate) fn write_histogram_fields(out: &mut WireWriter, timestamp: i64, histogram: &Histogram) {
    let is_integer = is_integer_histogram(histogram);
    if is_integer {
        out.write_uint_always(1, histogram.count as u64);
    } else {
        out.write_double_always(2, histogram.count);
    }
    out.write_double(3, histogram.sum);
    out.write_sint(4, i64::from(histogram.schema));
    out.write_double(5, histogram.zero_threshold);
    if is_integer {
        out.write_uint_always(6, histogram.zero_count as u64);
    } else {
        out.write_double_always(7, histogram.zero_count);
    }

    let write_spans = |out: &mut WireWriter, field: u32, spans: &[Span]| {
        for span in spans {
            out.write_message(field, |out| {
                out.write_sint(1, i64::from(span.offset));
                out.write_uint(2, u64::from(span.length));
            });
        }
    };
    write_spans(out, 8, &histogram.negative_spans);
    if is_integer {
        out.write_packed_varints(
            9,
            bucket_deltas(&histogram.negative_buckets).map(encode_zigzag),
        );
    } else {
        out.write_packed_doubles(10, &histogram.negative_buckets);
    }

    write_spans(out, 11, &histogram.positive_spans);
    if is_integer {
        out.write_packed_varints(
            12,
            bucket_deltas(&histogram.positive_buckets).map(encode_zigzag),
        );
    } else {
        out.write_packed_doubles(13, &histogram.positive_buckets);
    }

    out.write_uint(14, histogram.reset_hint as u64);
    out.write_uint(15, timestamp as u64);
    out.write_packed_doubles(16, histogram.custom_values.as_deref().unwrap_or(&[]));
}
