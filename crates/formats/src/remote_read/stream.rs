//! Reads a streamed response of remote read: frames, and the series with chunks in each.

use model::seam::SeriesData;
use model::varint::{self, VarintError};
use model::{Labels, LabelsBuilder, TimeRange};

use crate::remote_write::decode_labels_v1;
use crate::tsdb::{BlockError, decode_tsdb_chunk};
use crate::wire::{Kind, WireReader};
use crate::{DecodeError, fail_if_over_decode_limit};

/// The maximum size in bytes of a frame in a streamed remote read response, slightly more than
/// Prometheus accepts by default.
const MAX_FRAME_BYTES: usize = 64 << 20;

/// The chunks of one series. A long series is split across consecutive frames.
#[derive(Clone, Debug)]
pub struct ChunkedSeries {
    /// The labels of the series that the chunks belong to.
    pub labels: Labels,
    /// The series' chunks, each as its Prometheus encoding number and its encoded bytes.
    pub chunks: Vec<(u64, Vec<u8>)>,
}

impl ChunkedSeries {
    /// Decodes the samples in `range`. `limit` is passed to [`decode_tsdb_chunk`]. Chunks may
    /// overlap.
    ///
    /// # Errors
    /// A chunk is corrupt or has an unknown encoding.
    pub fn decode_samples(&self, limit: usize, range: TimeRange) -> Result<SeriesData, BlockError> {
        let mut data = SeriesData {
            labels: self.labels.clone(),
            ..SeriesData::default()
        };
        for (encoding, bytes) in &self.chunks {
            let mut part = SeriesData::default();
            decode_tsdb_chunk(
                *encoding,
                bytes,
                limit,
                &|timestamp| range.contains(timestamp),
                &mut part,
            )?;
            merge_samples_into_series(&mut data, part);
        }
        Ok(data)
    }
}

fn merge_samples_into_series(data: &mut SeriesData, mut part: SeriesData) {
    let previous_len = data.timestamps.len();
    if data
        .timestamps
        .last()
        .zip(part.timestamps.first())
        .is_some_and(|(last, first)| last >= first)
    {
        return data.merge_samples(&part);
    }

    data.histograms.extend(
        part.histograms
            .into_iter()
            .map(|(at, histogram)| (at + previous_len as u32, histogram)),
    );
    data.timestamps.append(&mut part.timestamps);
    data.values.append(&mut part.values);
    if !data.starts.is_empty() || !part.starts.is_empty() {
        data.starts.resize(previous_len, 0);
        data.starts.append(&mut part.starts);
        data.starts.resize(data.timestamps.len(), 0);
    }
}

/// Decodes the frame at the start of `bytes`, and returns its series and its length. Returns `None`
/// if the frame is incomplete.
///
/// # Errors
/// The frame is corrupt or too long.
pub fn decode_remote_read_frame(
    bytes: &[u8],
) -> Result<Option<(Vec<ChunkedSeries>, usize)>, DecodeError> {
    let corrupt = |problem| DecodeError::Wire {
        place: "frame",
        offset: 0,
        problem,
    };
    let (length, header_len) = match varint::read_varint(bytes) {
        Ok((length, header_len)) => (usize::try_from(length).unwrap_or(usize::MAX), header_len),
        Err(VarintError::Truncated) => return Ok(None),
        Err(VarintError::Overflow) => return Err(corrupt("invalid length")),
    };
    fail_if_over_decode_limit("frame in bytes", length, MAX_FRAME_BYTES)?;

    let Some((checksum, body)) = bytes
        .get(header_len..header_len + 4 + length)
        .map(|frame| frame.split_at(4))
    else {
        return Ok(None);
    };
    if crc32c::crc32c(body).to_be_bytes() != checksum {
        return Err(corrupt("checksum mismatch"));
    }

    let mut wire = WireReader::new(body, "chunked read response");
    let mut series = Vec::new();
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, Kind::Bytes) => {
                series.push(decode_chunked_series(wire.read_message("chunked_series")?)?)
            }
            (_, kind) => wire.skip_value(kind)?,
        }
    }
    Ok(Some((series, header_len + 4 + length)))
}

fn decode_chunked_series(mut wire: WireReader<'_>) -> Result<ChunkedSeries, DecodeError> {
    let mut label_fields = Vec::new();
    let mut chunks = Vec::new();
    while !wire.is_at_end() {
        let start = wire.position;
        match wire.read_tag()? {
            (1, Kind::Bytes) => {
                wire.read_byte_range()?;
                label_fields.extend_from_slice(&wire.buf[start..wire.position]);
            }
            (2, Kind::Bytes) => chunks.push(decode_chunk_message(
                wire.read_message("chunked_series.chunks")?,
            )?),
            (_, kind) => wire.skip_value(kind)?,
        }
    }

    let mut builder = LabelsBuilder::new();
    let labels = decode_labels_v1(&label_fields, &mut builder).and_then(|()| builder.build());
    Ok(ChunkedSeries {
        labels: labels.map_err(|_| wire.error_at_position("invalid labels"))?,
        chunks,
    })
}

fn decode_chunk_message(mut wire: WireReader<'_>) -> Result<(u64, Vec<u8>), DecodeError> {
    let mut encoding = 0;
    let mut bytes = Vec::new();
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (3, Kind::Varint) => encoding = wire.read_varint()?,
            (4, Kind::Bytes) => bytes = wire.buf[wire.read_byte_range()?].to_vec(),
            (_, kind) => wire.skip_value(kind)?,
        }
    }
    Ok((encoding, bytes))
}
