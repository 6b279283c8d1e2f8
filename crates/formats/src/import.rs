//! Data exchanged between `isobar tsdb import` and a server: requests with series, the [`Digest`]
//! of samples that both sides compute, and the [comparison](mod@compare) of a source's samples with
//! the stored ones.
//!
//! A request is the following protobuf message in a snappy block. Unlike remote write, it is
//! columnar and includes the time range that was read for each series.
//!
//! ```text
//! Request   { repeated Series series = 1; }
//! Series    { bytes labels = 1;                  // canonical, see model::Labels
//!             sint64 after = 2; sint64 until = 3;
//!             repeated sint64 timestamps = 4;    // differences; all samples, ascending
//!             repeated double values = 5;        // 0 for a histogram
//!             repeated sint64 starts = 6;        // differences; none, or one for each sample
//!             repeated prometheus.Histogram histograms = 7; }   // with the position of its sample as timestamp
//! ```

mod compare;
mod counters;
mod replicas;

use std::ops::{AddAssign, Range};
use std::sync::Arc;

use model::histogram::ResetHint;
use model::seam::{BatchSeries, SeriesData, WriteBatch};
use model::{Histogram, Labels, STALE_NAN_BITS, Sample, TimeRange};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub use compare::{
    Comparison, LOOKBACK_MS, compare_import_with_stored_samples,
    drop_already_stored_samples_from_import,
};
pub use counters::{CounterSample, find_counter_resets, non_stale_counter_samples};
pub use replicas::{
    fill_gaps_from_other_replica, fill_gaps_from_replica_without_counter_reset_check,
    merge_overlapping_series,
};

use crate::limits::DecodedSize;
use crate::remote_read::write_histogram_fields;
use crate::remote_write::histogram;
use crate::wire::{Kind, WireReader};
use crate::wire_write::{WireWriter, encode_zigzag};
use crate::{DecodeError, RequestLimits};

/// All samples that an import source has of one series in a time range.
#[derive(Clone, Debug)]
pub struct Series {
    /// The time range of the series that was read from the import source.
    pub range: TimeRange,
    /// The labels of the imported series, and its samples within `range`.
    pub data: SeriesData,
}

/// The memory size of a sample in bytes: timestamp, value and start timestamp.
const SAMPLE_BYTES: usize = 24;

/// Estimates the memory size of `data` in bytes. The encoded size is less than twice the estimate.
pub fn estimate_memory_bytes(data: &SeriesData) -> usize {
    let histograms: usize = data
        .histograms
        .iter()
        .map(|(_, histogram)| histogram.memory_bytes())
        .sum();
    size_of::<Series>()
        + data.labels.as_bytes().len()
        + SAMPLE_BYTES * data.timestamps.len()
        + histograms
}

/// Returns the samples of `data` at `positions`, which must be ascending.
pub fn copy_samples_at_positions(
    data: &SeriesData,
    positions: impl IntoIterator<Item = usize>,
) -> SeriesData {
    let mut out = SeriesData {
        labels: data.labels.clone(),
        ..SeriesData::default()
    };
    for position in positions {
        if let Some(histogram) = histogram_at_sample_position(data, position) {
            out.histograms
                .push((out.timestamps.len() as u32, Arc::clone(histogram)));
        }
        out.timestamps.push(data.timestamps[position]);
        out.values.push(data.values[position]);
        out.starts.extend(data.starts.get(position));
    }
    out
}

/// Returns the positions of the samples of `data` in `range`.
pub fn sample_positions_in_time_range(data: &SeriesData, range: TimeRange) -> Range<usize> {
    let first = data
        .timestamps
        .partition_point(|timestamp| *timestamp <= range.after);
    first
        ..data
            .timestamps
            .partition_point(|timestamp| *timestamp <= range.until)
            .max(first)
}

/// Returns whether the sample of `data` at index `position` is a staleness marker.
pub fn is_staleness_marker_at_position(data: &SeriesData, position: usize) -> bool {
    histogram_at_sample_position(data, position).map_or_else(
        || data.values[position].to_bits() == STALE_NAN_BITS,
        |histogram| histogram.is_stale(),
    )
}

/// Appends the samples of `data` in `range` to `batch`, if there are any.
pub fn append_samples_to_write_batch(batch: &mut WriteBatch, data: &SeriesData, range: TimeRange) {
    let positions = sample_positions_in_time_range(data, range);
    if positions.is_empty() {
        return;
    }

    let floats = positions
        .clone()
        .filter(|position| histogram_at_sample_position(data, *position).is_none());
    let histograms = positions
        .filter_map(|position| Some((position, histogram_at_sample_position(data, position)?)));

    let has_starts =
        !data.starts.is_empty() || !batch.starts.is_empty() || !batch.histogram_starts.is_empty();
    if has_starts {
        let start = |position: usize| data.starts.get(position).copied().unwrap_or(0);
        batch.starts.resize(batch.samples.len(), 0);
        batch.starts.extend(floats.clone().map(start));
        batch.histogram_starts.resize(batch.histograms.len(), 0);
        batch
            .histogram_starts
            .extend(histograms.clone().map(|(position, _)| start(position)));
    }

    batch.push(
        &data.labels,
        floats.map(|position| Sample {
            timestamp: data.timestamps[position],
            value: data.values[position],
        }),
        histograms.map(|(position, histogram)| (data.timestamps[position], Arc::clone(histogram))),
    );
}

/// Returns the samples in `range` of one series of `batch`, without its labels. Of several samples
/// with the same timestamp, the first is kept.
pub fn extract_series_samples_from_batch(
    batch: &WriteBatch,
    series: &BatchSeries,
    range: TimeRange,
) -> SeriesData {
    let to_usize_range = |range: &Range<u32>| range.start as usize..range.end as usize;
    let floats = batch.samples[to_usize_range(&series.samples)]
        .iter()
        .map(|sample| (sample.timestamp, sample.value, None));
    let histograms = batch.histograms[to_usize_range(&series.histograms)]
        .iter()
        .map(|(timestamp, histogram)| (*timestamp, 0.0, Some(histogram)));

    let mut samples: Vec<_> = floats
        .chain(histograms)
        .filter(|sample| range.contains(sample.0))
        .collect();
    samples.sort_by_key(|sample| sample.0);
    samples.dedup_by_key(|sample| sample.0);

    let mut data = SeriesData::default();
    for (timestamp, value, histogram) in samples {
        data.histograms.extend(
            histogram.map(|histogram| (data.timestamps.len() as u32, Arc::clone(histogram))),
        );
        data.timestamps.push(timestamp);
        data.values.push(value);
    }
    data
}

#[inline]
fn histogram_at_sample_position(data: &SeriesData, position: usize) -> Option<&Arc<Histogram>> {
    if data.histograms.is_empty() {
        return None;
    }
    let found = data
        .histograms
        .binary_search_by_key(&position, |(other, _)| *other as usize)
        .ok()?;
    Some(&data.histograms[found].1)
}

/// Returns a fingerprint of a sample's value that is the same before and after the import: the bits
/// of a float, or the hash of a histogram. It ignores counter reset hints, which storage derives,
/// and whether a staleness marker is a histogram.
#[inline]
fn sample_value_fingerprint(data: &SeriesData, position: usize) -> u64 {
    match histogram_at_sample_position(data, position) {
        None => data.values[position].to_bits(),
        Some(histogram) if histogram.is_stale() => STALE_NAN_BITS,
        Some(histogram) => {
            let is_gauge = histogram.reset_hint == ResetHint::Gauge;
            let reset_hint = if is_gauge {
                ResetHint::Gauge
            } else {
                ResetHint::Unknown
            };
            let mut writer = WireWriter::default();
            write_histogram_fields(
                &mut writer,
                0,
                &Histogram {
                    reset_hint,
                    ..Histogram::clone(histogram)
                },
            );
            xxh3_64(&writer.out)
        }
    }
}

#[inline]
fn start_timestamp_at_sample_position(data: &SeriesData, position: usize) -> i64 {
    data.starts.get(position).copied().unwrap_or(0)
}

/// A sample count and a checksum of the samples' labels, timestamps, values and start timestamps.
/// Digests are additive, so the digest of a day does not depend on how the day was split.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// The number of float and histogram samples that the digest covers.
    pub samples: u64,
    /// The wrapping sum of the hashes of all samples that the digest covers.
    pub checksum: u64,
}

impl Digest {
    /// Computes the digest of the samples of `data` in `range`.
    pub fn from_samples(data: &SeriesData, range: TimeRange) -> Self {
        let seed = xxh3_64(data.labels.as_bytes());
        let positions = sample_positions_in_time_range(data, range);
        let mut digest = Self {
            samples: positions.len() as u64,
            checksum: 0,
        };

        for position in positions {
            let words = [
                data.timestamps[position] as u64,
                sample_value_fingerprint(data, position),
                start_timestamp_at_sample_position(data, position) as u64,
            ];
            let hash = xxh3_64_with_seed(words.map(u64::to_le_bytes).as_flattened(), seed);
            digest.checksum = digest.checksum.wrapping_add(hash);
        }
        digest
    }
}

impl AddAssign for Digest {
    fn add_assign(&mut self, other: Self) {
        self.samples += other.samples;
        self.checksum = self.checksum.wrapping_add(other.checksum);
    }
}

/// Encodes an import request, without compressing it.
pub fn encode_import_request(series: &[Series]) -> Vec<u8> {
    fn zigzag_deltas(column: &[i64]) -> impl Iterator<Item = u64> {
        let mut previous = 0;
        column.iter().map(move |value| {
            encode_zigzag(value.wrapping_sub(std::mem::replace(&mut previous, *value)))
        })
    }

    let mut writer = WireWriter::default();
    for Series { range, data } in series {
        writer.write_message(1, |out| {
            out.write_bytes(1, data.labels.as_bytes());
            out.write_sint(2, range.after);
            out.write_sint(3, range.until);
            out.write_packed_varints(4, zigzag_deltas(&data.timestamps));
            out.write_packed_doubles(5, &data.values);
            out.write_packed_varints(6, zigzag_deltas(&data.starts));
            for (position, histogram) in &data.histograms {
                out.write_message(7, |out| {
                    write_histogram_fields(out, i64::from(*position), histogram)
                });
            }
        });
    }
    writer.out
}

/// Decodes the series of a decompressed import request.
///
/// # Errors
/// Fails if the request is invalid or exceeds the limits.
pub fn decode_import_request(
    body: &[u8],
    limits: &RequestLimits,
) -> Result<Vec<Series>, DecodeError> {
    let mut wire = WireReader::new(body, "import request");
    let mut size = DecodedSize::new(limits);
    let mut series = Vec::new();
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, Kind::Bytes) => {
                size.count_decoded_bytes(size_of::<Series>())?;
                series.push(decode_imported_series(
                    wire.read_message("series")?,
                    &mut size,
                )?);
            }
            // Reject unknown fields, so that samples in a field added by a later version are not
            // silently lost.
            _ => return Err(wire.error_at_position("unknown field")),
        }
    }
    Ok(series)
}

fn decode_imported_series(
    mut wire: WireReader<'_>,
    size: &mut DecodedSize,
) -> Result<Series, DecodeError> {
    let mut range = TimeRange { after: 0, until: 0 };
    let mut data = SeriesData::default();
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, Kind::Bytes) => {
                let bytes = &wire.buf[wire.read_byte_range()?];
                size.count_decoded_bytes(bytes.len())?;
                data.labels = Labels::from_canonical_bytes(bytes)
                    .map_err(|_| wire.error_at_position("invalid labels"))?;
            }
            (2, Kind::Varint) => range.after = crate::wire::decode_zigzag(wire.read_varint()?),
            (3, Kind::Varint) => range.until = crate::wire::decode_zigzag(wire.read_varint()?),
            (field @ (4 | 6), kind) => {
                let column = if field == 4 {
                    &mut data.timestamps
                } else {
                    &mut data.starts
                };
                wire.try_read_varints(kind, |delta| {
                    let previous = column.last().copied().unwrap_or(0);
                    column.push(previous.wrapping_add(crate::wire::decode_zigzag(delta)));
                    size.count_decoded_bytes(8)
                })?;
            }
            (5, kind) => {
                let previous_len = data.values.len();
                wire.read_doubles(kind, &mut data.values, "values", 0)?;
                size.count_decoded_bytes(8 * (data.values.len() - previous_len))?;
            }
            (7, Kind::Bytes) => {
                let (histogram, position, _) = histogram::decode_native_histogram_protobuf(
                    wire.read_message("series.histograms")?,
                )?;
                size.add_histogram(&histogram)?;
                data.histograms.push((
                    u32::try_from(position).unwrap_or(u32::MAX),
                    Arc::new(histogram),
                ));
            }
            _ => return Err(wire.error_at_position("unknown field")),
        }
    }

    let count = data.timestamps.len();
    let is_consistent = data.values.len() == count
        && (data.starts.is_empty() || data.starts.len() == count)
        && data.timestamps.is_sorted_by(|a, b| a < b)
        && sample_positions_in_time_range(&data, range).len() == count
        && data.histograms.is_sorted_by(|a, b| a.0 < b.0)
        && data
            .histograms
            .last()
            .is_none_or(|(position, _)| (*position as usize) < count);
    if !is_consistent {
        return Err(wire.error_at_position(
            "columns that differ in length, do not ascend or leave the time range",
        ));
    }
    Ok(Series { range, data })
}
