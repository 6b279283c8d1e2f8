//! Reads a streamed response of remote read: frames, and the series with chunks in each.

use model::seam::SeriesData;
use model::varint::{self, VarintError};
use model::{Labels, LabelsBuilder, TimeRange};

use crate::remote_write::decode_labels_v1;
use crate::tsdb::{BlockError, decode_chunk};
use crate::wire::{Kind, Wire};
use crate::{DecodeError, check_limit};

/// The longest frame, a little more than Prometheus accepts by default.
const MAX_FRAME_BYTES: usize = 64 << 20;

/// Chunks of a series. A long series is in several consecutive frames.
#[derive(Clone, Debug)]
pub struct ChunkedSeries {
    /// Its labels.
    pub labels: Labels,
    /// Encoding and bytes of each chunk.
    pub chunks: Vec<(u64, Vec<u8>)>,
}

impl ChunkedSeries {
    /// The samples in `range`; `limit` is that of [`decode_chunk`]. Chunks may overlap.
    ///
    /// # Errors
    /// A chunk is corrupt or has an unknown encoding.
    pub fn decode(&self, limit: usize, range: TimeRange) -> Result<SeriesData, BlockError> {
        let mut data = SeriesData { labels: self.labels.clone(), ..SeriesData::default() };
        for (encoding, bytes) in &self.chunks {
            let mut part = SeriesData::default();
            decode_chunk(*encoding, bytes, limit, &|timestamp| range.contains(timestamp), &mut part)?;
            append(&mut data, part);
        }
        Ok(data)
    }
}

fn append(data: &mut SeriesData, mut part: SeriesData) {
    let before = data.stamps.len();
    if data.stamps.last().zip(part.stamps.first()).is_some_and(|(last, first)| last >= first) {
        return data.join(&part);
    }
    data.histograms
        .extend(part.histograms.into_iter().map(|(at, histogram)| (at + before as u32, histogram)));
    data.stamps.append(&mut part.stamps);
    data.values.append(&mut part.values);
    if !data.starts.is_empty() || !part.starts.is_empty() {
        data.starts.resize(before, 0);
        data.starts.append(&mut part.starts);
        data.starts.resize(data.stamps.len(), 0);
    }
}

/// The series of the frame at the start of `bytes`, and its length; `None` if the frame is incomplete.
///
/// # Errors
/// The frame is corrupt or too long.
pub fn read_frame(bytes: &[u8]) -> Result<Option<(Vec<ChunkedSeries>, usize)>, DecodeError> {
    let corrupt = |problem| DecodeError::Wire { place: "frame", offset: 0, problem };
    let (length, header) = match varint::read(bytes) {
        Ok((length, header)) => (usize::try_from(length).unwrap_or(usize::MAX), header),
        Err(VarintError::Cut) => return Ok(None),
        Err(VarintError::Long) => return Err(corrupt("invalid length")),
    };
    check_limit("frame in bytes", length, MAX_FRAME_BYTES)?;
    let Some((checksum, body)) = bytes.get(header..header + 4 + length).map(|frame| frame.split_at(4)) else {
        return Ok(None);
    };
    if crc32c::crc32c(body).to_be_bytes() != checksum {
        return Err(corrupt("checksum mismatch"));
    }
    let (mut wire, mut all) = (Wire::new(body, "chunked read response"), Vec::new());
    while !wire.is_done() {
        match wire.tag()? {
            (1, Kind::Bytes) => all.push(series(wire.message("chunked_series")?)?),
            (_, kind) => wire.skip(kind)?,
        }
    }
    Ok(Some((all, header + 4 + length)))
}

fn series(mut wire: Wire<'_>) -> Result<ChunkedSeries, DecodeError> {
    let (mut label_fields, mut chunks) = (Vec::new(), Vec::new());
    while !wire.is_done() {
        let start = wire.at;
        match wire.tag()? {
            (1, Kind::Bytes) => {
                wire.bytes()?;
                label_fields.extend_from_slice(&wire.buf[start..wire.at]);
            }
            (2, Kind::Bytes) => chunks.push(chunk(wire.message("chunked_series.chunks")?)?),
            (_, kind) => wire.skip(kind)?,
        }
    }
    let mut builder = LabelsBuilder::new();
    let labels = decode_labels_v1(&label_fields, &mut builder).and_then(|()| builder.build());
    Ok(ChunkedSeries { labels: labels.map_err(|_| wire.error("invalid labels"))?, chunks })
}

fn chunk(mut wire: Wire<'_>) -> Result<(u64, Vec<u8>), DecodeError> {
    let (mut encoding, mut bytes) = (0, Vec::new());
    while !wire.is_done() {
        match wire.tag()? {
            (3, Kind::Varint) => encoding = wire.varint()?,
            (4, Kind::Bytes) => bytes = wire.buf[wire.bytes()?].to_vec(),
            (_, kind) => wire.skip(kind)?,
        }
    }
    Ok((encoding, bytes))
}
