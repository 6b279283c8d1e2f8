//! Decodes remote write 1.0 requests (`prometheus.WriteRequest`).
//!
//! The label fields of a series are usually contiguous, and its label region is then that slice of
//! the body. Otherwise they are copied to the end of the body, so that a region is always a single
//! slice.

use std::sync::Arc;

use model::seam::{BatchSeries, WriteBatch};
use model::{
    Exemplar, LabelError, Labels, LabelsBuilder, MetricKind, MetricMetadata, Sample, TenantId,
};

use super::{DecodedRequest, SkippedItems, histogram};
use crate::limits::DecodedSize;
use crate::wire::{Kind, WireReader, decode_short_varint};
use crate::{DecodeError, RequestLimits, fail_if_over_decode_limit};

/// The maximum size of an exemplar's labels in bytes. Longer label sets are not built. Upstream
/// drops exemplars with more than 128 characters.
pub(super) const MAX_EXEMPLAR_LABEL_BYTES: usize = 4096;

/// The error message for an exemplar that exceeds [`MAX_EXEMPLAR_LABEL_BYTES`].
pub(super) const EXEMPLAR_TOO_LONG: &str = "exemplar labels of more than 4096 bytes";
/// The error message for an exemplar with invalid labels, such as a duplicate name.
pub(super) const INVALID_EXEMPLAR_LABELS: &str = "exemplar labels that are not a valid label set";

pub(super) fn decode_remote_write_v1_request(
    mut body: Vec<u8>,
    tenant: TenantId,
    limits: &RequestLimits,
) -> Result<DecodedRequest, DecodeError> {
    // Limit the body to 2 GiB: label regions have 32-bit offsets, and copying non-contiguous labels
    // may double the buffer.
    fail_if_over_decode_limit("body in bytes", body.len(), i32::MAX as usize)?;

    let mut decoder = Decoder {
        size: DecodedSize::new(limits),
        spill: Vec::new(),
        spill_offset: body.len(),
        batch: empty_v1_write_batch(tenant),
        series: Vec::new(),
        skipped: SkippedItems::default(),
    };
    decoder.decode_write_request_body(&body)?;

    let Decoder {
        spill,
        mut batch,
        series,
        skipped,
        size,
        ..
    } = decoder;
    body.extend_from_slice(&spill);
    (batch.buffer, batch.series) = (body.into(), series.into());
    Ok(DecodedRequest {
        batch,
        skipped,
        bytes: size.bytes,
    })
}

fn empty_v1_write_batch(tenant: TenantId) -> WriteBatch {
    WriteBatch {
        decode_labels: decode_remote_write_v1_labels,
        ..WriteBatch::new(tenant)
    }
}

/// Decodes the label fields of a series (`labels = 1`, each with `name = 1` and `value = 2`).
pub fn decode_remote_write_v1_labels(
    region: &[u8],
    into: &mut LabelsBuilder,
) -> Result<(), LabelError> {
    into.clear();
    let mut wire = WireReader::new(region, "labels");
    let truncated = |wire: &WireReader<'_>| LabelError::Truncated(wire.position);
    while !wire.is_at_end() {
        let (field, kind) = wire.read_tag().map_err(|_| truncated(&wire))?;
        if (field, kind) != (1, Kind::Bytes) {
            return Err(truncated(&wire));
        }

        let mut label = wire.read_message("labels").map_err(|_| truncated(&wire))?;
        let mut name = "";
        let mut value = "";
        while !label.is_at_end() {
            let (field, kind) = label.read_tag().map_err(|_| truncated(&label))?;
            match (field, kind) {
                (1 | 2, Kind::Bytes) => {
                    let range = label.read_byte_range().map_err(|_| truncated(&label))?;
                    let start = range.start;
                    let text = std::str::from_utf8(&region[range])
                        .map_err(|_| LabelError::NotUtf8(start))?;
                    if field == 1 {
                        name = text;
                    } else {
                        value = text;
                    }
                }
                _ => label.skip_value(kind).map_err(|_| truncated(&label))?,
            }
        }
        into.push(name, value);
    }
    Ok(())
}

struct Decoder {
    size: DecodedSize,
    /// Contiguous copies of the label fields of series whose labels are scattered in the request
    /// body. They are later appended to the body, at offset `spill_offset`.
    spill: Vec<u8>,
    spill_offset: usize,
    batch: WriteBatch,
    series: Vec<BatchSeries>,
    skipped: SkippedItems,
}

impl Decoder {
    fn decode_write_request_body(&mut self, body: &[u8]) -> Result<(), DecodeError> {
        let estimated_series = body.len() / 128 + 1;
        self.series.reserve(estimated_series);
        self.batch.samples.reserve(estimated_series);

        let mut wire = WireReader::new(body, "write request");
        while !wire.is_at_end() {
            match wire.read_tag()? {
                (1, Kind::Bytes) => {
                    let series = wire.read_message("timeseries")?;
                    if !series.is_at_end() {
                        self.decode_time_series_message(series)?;
                    }
                }
                (3, Kind::Bytes) => {
                    let entry = decode_metadata(wire.read_message("metadata")?)?;
                    self.size.count_metadata_bytes(&entry)?;
                    self.batch.metadata.push(entry);
                }
                (1 | 3, _) => return Err(wire.error_at_position("wrong wire type for the field")),
                // Protobuf fields 4 and 5 exist only in remote write 2.0. Reject them, so that a
                // 2.0 request is not mistaken for an empty 1.0 request.
                (4 | 5, Kind::Bytes) => {
                    return Err(wire.error_at_position("field of a 2.0 request"));
                }
                (_, kind) => wire.skip_value(kind)?,
            }
        }
        Ok(())
    }

    fn decode_time_series_message(&mut self, mut wire: WireReader<'_>) -> Result<(), DecodeError> {
        let batch = &mut self.batch;
        let first_sample = batch.samples.len();
        let first_histogram = batch.histograms.len();
        let first_exemplar = batch.exemplars.len();
        let mut labels = wire.position..wire.position;
        let mut is_scattered = false;

        while !wire.is_at_end() {
            if let Some((sample, next)) = decode_sample_fast(wire.buf, wire.position, wire.end) {
                self.size.count_decoded_bytes(DecodedSize::SAMPLE_BYTES)?;
                batch.samples.push(sample);
                wire.position = next;
                continue;
            }

            let start = wire.position;
            let (field, kind) = wire.read_tag()?;
            match (field, kind) {
                (1, Kind::Bytes) => {
                    wire.read_byte_range()?;
                    wire.position =
                        skip_label_fields_with_one_byte_length(wire.buf, wire.position, wire.end);
                    let fields = start..wire.position;
                    if labels.is_empty() {
                        labels = fields;
                    } else if !is_scattered && labels.end == fields.start {
                        labels.end = fields.end;
                    } else {
                        if !is_scattered {
                            let spill_start = self.spill.len();
                            self.spill.extend_from_slice(&wire.buf[labels]);
                            labels = spill_start..spill_start;
                            is_scattered = true;
                        }
                        self.spill.extend_from_slice(&wire.buf[fields]);
                        labels.end = self.spill.len();
                    }
                }
                (2, Kind::Bytes) => {
                    self.size.count_decoded_bytes(DecodedSize::SAMPLE_BYTES)?;
                    batch
                        .samples
                        .push(decode_sample(wire.read_message("timeseries.samples")?)?);
                }
                (3, Kind::Bytes) => {
                    match decode_exemplar(wire.read_message("timeseries.exemplars")?)? {
                        Ok(exemplar) => {
                            self.size.add_exemplar(&exemplar)?;
                            batch.exemplars.push(exemplar);
                        }
                        Err(problem) => {
                            self.skipped.exemplars += 1;
                            self.skipped.record_error(self.series.len(), problem);
                        }
                    }
                }
                (4, Kind::Bytes) => {
                    let (histogram, timestamp, _) = histogram::decode_native_histogram_protobuf(
                        wire.read_message("timeseries.histograms")?,
                    )?;
                    self.size.add_histogram(&histogram)?;
                    batch.histograms.push((timestamp, Arc::new(histogram)));
                }
                (1..=4, _) => return Err(wire.error_at_position("wrong wire type for the field")),
                _ => wire.skip_value(kind)?,
            }
        }

        self.size.count_decoded_bytes(DecodedSize::SERIES_BYTES)?;
        let base = if is_scattered { self.spill_offset } else { 0 };
        let range = |first: usize, end: usize| first as u32..end as u32;
        self.series.push(BatchSeries {
            labels: range(base + labels.start, base + labels.end),
            samples: range(first_sample, batch.samples.len()),
            histograms: range(first_histogram, batch.histograms.len()),
            exemplars: range(first_exemplar, batch.exemplars.len()),
            untracked: false,
        });
        Ok(())
    }
}

/// Skips consecutive label fields from `offset` as long as they have a one-byte length, as nearly
/// all do. Returns the offset after them.
#[inline]
fn skip_label_fields_with_one_byte_length(buf: &[u8], mut offset: usize, end: usize) -> usize {
    while let Some(&[0x0a, length]) = buf.get(offset..offset + 2)
        && length < 0x80
        && offset + 2 + usize::from(length) <= end
    {
        offset += 2 + usize::from(length);
    }
    offset
}

/// The fast path for a sample field in the layout that all senders use: tag, length, value, and a
/// timestamp of at most 8 bytes. Returns the sample and the next offset, or `None` for any other
/// layout and near the end of the buffer.
#[inline]
pub(super) fn decode_sample_fast(buf: &[u8], offset: usize, end: usize) -> Option<(Sample, usize)> {
    let window: &[u8; 20] = buf.get(offset..offset + 20)?.try_into().ok()?;
    if window[0] != 0x12 || window[2] != 0x09 || window[11] != 0x10 {
        return None;
    }
    let value = f64::from_le_bytes(window[3..11].try_into().ok()?);
    let (timestamp, length) = decode_short_varint(window[12..20].try_into().ok()?)?;
    let next = offset + 12 + length;
    if usize::from(window[1]) != 10 + length || next > end {
        return None;
    }
    Some((
        Sample {
            timestamp: timestamp as i64,
            value,
        },
        next,
    ))
}

fn decode_sample(mut wire: WireReader<'_>) -> Result<Sample, DecodeError> {
    let mut sample = Sample {
        timestamp: 0,
        value: 0.0,
    };
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, Kind::Fixed64) => sample.value = wire.read_double()?,
            (2, Kind::Varint) => sample.timestamp = wire.read_varint()? as i64,
            (1 | 2, _) => return Err(wire.error_at_position("wrong wire type for the field")),
            (_, kind) => wire.skip_value(kind)?,
        }
    }
    Ok(sample)
}

/// Decodes a remote write 1.0 exemplar. The inner error means that its labels are invalid or too
/// long, so that only the exemplar is skipped.
fn decode_exemplar(
    mut wire: WireReader<'_>,
) -> Result<Result<Exemplar, &'static str>, DecodeError> {
    let mut label_fields = Vec::new();
    let mut too_long = false;
    let mut value = 0.0;
    let mut timestamp = 0;
    while !wire.is_at_end() {
        let start = wire.position;
        match wire.read_tag()? {
            (1, Kind::Bytes) => {
                wire.read_byte_range()?;
                too_long |= label_fields.len() + wire.position - start > MAX_EXEMPLAR_LABEL_BYTES;
                if !too_long {
                    label_fields.extend_from_slice(&wire.buf[start..wire.position]);
                }
            }
            (2, Kind::Fixed64) => value = wire.read_double()?,
            (3, Kind::Varint) => timestamp = wire.read_varint()? as i64,
            (1..=3, _) => return Err(wire.error_at_position("wrong wire type for the field")),
            (_, kind) => wire.skip_value(kind)?,
        }
    }

    if too_long {
        return Ok(Err(EXEMPLAR_TOO_LONG));
    }
    let mut builder = LabelsBuilder::new();
    let labels: Result<Labels, LabelError> =
        decode_remote_write_v1_labels(&label_fields, &mut builder).and_then(|()| builder.build());
    Ok(labels
        .map(|labels| Exemplar {
            labels,
            value,
            timestamp,
        })
        .map_err(|_| INVALID_EXEMPLAR_LABELS))
}

/// Decodes metric metadata. Invalid UTF-8 is replaced, so that it does not fail the request's
/// samples.
fn decode_metadata(mut wire: WireReader<'_>) -> Result<MetricMetadata, DecodeError> {
    let read_lossy_string = |wire: &mut WireReader<'_>| {
        Ok(String::from_utf8_lossy(&wire.buf[wire.read_byte_range()?]).into_owned())
    };
    let mut out = MetricMetadata::default();
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, Kind::Varint) => out.kind = MetricKind::from_number(wire.read_varint()?),
            (2, Kind::Bytes) => out.family = read_lossy_string(&mut wire)?,
            (4, Kind::Bytes) => out.help = read_lossy_string(&mut wire)?,
            (5, Kind::Bytes) => out.unit = read_lossy_string(&mut wire)?,
            (1 | 2 | 4 | 5, _) => {
                return Err(wire.error_at_position("wrong wire type for the field"));
            }
            (_, kind) => wire.skip_value(kind)?,
        }
    }
    Ok(out)
}
