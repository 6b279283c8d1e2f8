//! What `isobar tsdb import` and a server exchange: requests with series, the [`Digest`] that both compute of samples, and
//! the [comparison](mod@compare) of a source's samples with the stored ones.
//!
//! A request is this protobuf message in a snappy block. Unlike remote write it has columns, and the time range that each
//! series was read for.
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

pub use compare::{Comparison, LOOKBACK_MS, compare, remove_stored};
pub use counters::{CounterSample, counter_resets, counter_samples};
pub use replicas::{fill_gaps, fill_gaps_unguarded, join_overlapping};

use crate::limits::DecodedSize;
use crate::remote_read::put_histogram;
use crate::remote_write::histogram;
use crate::wire::{Kind, Wire};
use crate::wire_write::{WireWriter, zigzag};
use crate::{DecodeError, RequestLimits};

/// All samples that a source has of one series in a time range.
#[derive(Clone, Debug)]
pub struct Series {
    /// The range.
    pub range: TimeRange,
    /// Labels and samples.
    pub data: SeriesData,
}

/// What a sample takes in memory: timestamp, value and start timestamp.
const SAMPLE_BYTES: usize = 24;

/// About how many bytes `data` takes in memory. Encoded, it takes less than twice that.
pub fn memory(data: &SeriesData) -> usize {
    let histograms: usize = data.histograms.iter().map(|(_, histogram)| histogram.memory()).sum();
    size_of::<Series>() + data.labels.as_bytes().len() + SAMPLE_BYTES * data.stamps.len() + histograms
}

/// The samples of `data` at the ascending `positions`.
pub fn pick(data: &SeriesData, positions: impl IntoIterator<Item = usize>) -> SeriesData {
    let mut out = SeriesData { labels: data.labels.clone(), ..SeriesData::default() };
    for at in positions {
        if let Some(histogram) = histogram_at(data, at) {
            out.histograms.push((out.stamps.len() as u32, Arc::clone(histogram)));
        }
        out.stamps.push(data.stamps[at]);
        out.values.push(data.values[at]);
        out.starts.extend(data.starts.get(at));
    }
    out
}

/// The positions of the samples of `data` in `range`.
pub fn positions(data: &SeriesData, range: TimeRange) -> Range<usize> {
    let first = data.stamps.partition_point(|timestamp| *timestamp <= range.after);
    first..data.stamps.partition_point(|timestamp| *timestamp <= range.until).max(first)
}

/// Whether the sample at a position is a staleness marker.
pub fn is_stale_at(data: &SeriesData, at: usize) -> bool {
    histogram_at(data, at)
        .map_or_else(|| data.values[at].to_bits() == STALE_NAN_BITS, |histogram| histogram.is_stale())
}

/// Appends the samples of `data` in `range` to `batch`, if there are any.
pub fn push_to_batch(batch: &mut WriteBatch, data: &SeriesData, range: TimeRange) {
    let positions = positions(data, range);
    if positions.is_empty() {
        return;
    }
    let floats = positions.clone().filter(|at| histogram_at(data, *at).is_none());
    let histograms = positions.filter_map(|at| Some((at, histogram_at(data, at)?)));
    let has_starts =
        !data.starts.is_empty() || !batch.starts.is_empty() || !batch.histogram_starts.is_empty();
    if has_starts {
        let start = |at: usize| data.starts.get(at).copied().unwrap_or(0);
        batch.starts.resize(batch.samples.len(), 0);
        batch.starts.extend(floats.clone().map(start));
        batch.histogram_starts.resize(batch.histograms.len(), 0);
        batch.histogram_starts.extend(histograms.clone().map(|(at, _)| start(at)));
    }
    batch.push(
        &data.labels,
        floats.map(|at| Sample { timestamp: data.stamps[at], value: data.values[at] }),
        histograms.map(|(at, histogram)| (data.stamps[at], Arc::clone(histogram))),
    );
}

/// The samples of `series` of `batch` in `range`, without its labels; of several at one timestamp, the first.
pub fn samples_of(batch: &WriteBatch, series: &BatchSeries, range: TimeRange) -> SeriesData {
    let within = |range: &Range<u32>| range.start as usize..range.end as usize;
    let floats =
        batch.samples[within(&series.samples)].iter().map(|sample| (sample.timestamp, sample.value, None));
    let histograms = batch.histograms[within(&series.histograms)]
        .iter()
        .map(|(at, histogram)| (*at, 0.0, Some(histogram)));
    let mut all: Vec<_> = floats.chain(histograms).filter(|sample| range.contains(sample.0)).collect();
    all.sort_by_key(|sample| sample.0);
    all.dedup_by_key(|sample| sample.0);
    let mut data = SeriesData::default();
    for (timestamp, value, histogram) in all {
        data.histograms.extend(histogram.map(|histogram| (data.stamps.len() as u32, Arc::clone(histogram))));
        data.stamps.push(timestamp);
        data.values.push(value);
    }
    data
}

#[inline]
fn histogram_at(data: &SeriesData, at: usize) -> Option<&Arc<Histogram>> {
    if data.histograms.is_empty() {
        return None;
    }
    let found = data.histograms.binary_search_by_key(&at, |(position, _)| *position as usize).ok()?;
    Some(&data.histograms[found].1)
}

/// The value of a sample, as a number that is the same in a source and in storage: the bits of a float, or a hash.
/// Reset hints do not count, since storage derives them, nor whether a staleness marker is a histogram.
#[inline]
fn value_key(data: &SeriesData, at: usize) -> u64 {
    match histogram_at(data, at) {
        None => data.values[at].to_bits(),
        Some(histogram) if histogram.is_stale() => STALE_NAN_BITS,
        Some(histogram) => {
            let is_gauge = histogram.reset_hint == ResetHint::Gauge;
            let reset_hint = if is_gauge { ResetHint::Gauge } else { ResetHint::Unknown };
            let mut writer = WireWriter::default();
            put_histogram(&mut writer, 0, &Histogram { reset_hint, ..Histogram::clone(histogram) });
            xxh3_64(&writer.out)
        }
    }
}

#[inline]
fn start_at(data: &SeriesData, at: usize) -> i64 {
    data.starts.get(at).copied().unwrap_or(0)
}

/// The number of samples, and a checksum of their labels, timestamps, values and start timestamps. Digests add up, so that of
/// a day does not depend on how the day was divided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// Floats and histograms.
    pub samples: u64,
    /// The wrapping sum of their hashes.
    pub checksum: u64,
}

impl Digest {
    /// Of the samples of `data` in `range`.
    pub fn of(data: &SeriesData, range: TimeRange) -> Self {
        let (seed, positions) = (xxh3_64(data.labels.as_bytes()), positions(data, range));
        let mut digest = Self { samples: positions.len() as u64, checksum: 0 };
        for at in positions {
            let words = [data.stamps[at] as u64, value_key(data, at), start_at(data, at) as u64];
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

/// A request, before compression.
pub fn encode(all: &[Series]) -> Vec<u8> {
    fn differences(column: &[i64]) -> impl Iterator<Item = u64> {
        let mut before = 0;
        column.iter().map(move |now| zigzag(now.wrapping_sub(std::mem::replace(&mut before, *now))))
    }
    let mut writer = WireWriter::default();
    for Series { range, data } in all {
        writer.message(1, |out| {
            out.bytes(1, data.labels.as_bytes());
            out.signed(2, range.after);
            out.signed(3, range.until);
            out.packed(4, differences(&data.stamps));
            out.packed_doubles(5, &data.values);
            out.packed(6, differences(&data.starts));
            for (position, histogram) in &data.histograms {
                out.message(7, |out| put_histogram(out, i64::from(*position), histogram));
            }
        });
    }
    writer.out
}

/// The series of a decompressed request.
///
/// # Errors
/// It is invalid, or over the limits.
pub fn decode(body: &[u8], limits: &RequestLimits) -> Result<Vec<Series>, DecodeError> {
    let (mut wire, mut size, mut all) =
        (Wire::new(body, "import request"), DecodedSize::new(limits), Vec::new());
    while !wire.is_done() {
        match wire.tag()? {
            (1, Kind::Bytes) => {
                size.add(size_of::<Series>())?;
                all.push(decode_series(wire.message("series")?, &mut size)?);
            }
            // Samples in a field of a later version must not be lost unnoticed.
            _ => return Err(wire.error("unknown field")),
        }
    }
    Ok(all)
}

fn decode_series(mut wire: Wire<'_>, size: &mut DecodedSize) -> Result<Series, DecodeError> {
    let (mut range, mut data) = (TimeRange { after: 0, until: 0 }, SeriesData::default());
    while !wire.is_done() {
        match wire.tag()? {
            (1, Kind::Bytes) => {
                let bytes = &wire.buf[wire.bytes()?];
                size.add(bytes.len())?;
                data.labels = Labels::from_canonical(bytes).map_err(|_| wire.error("invalid labels"))?;
            }
            (2, Kind::Varint) => range.after = crate::wire::zigzag(wire.varint()?),
            (3, Kind::Varint) => range.until = crate::wire::zigzag(wire.varint()?),
            (field @ (4 | 6), kind) => {
                let column = if field == 4 { &mut data.stamps } else { &mut data.starts };
                wire.try_varints(kind, |difference| {
                    let before = column.last().copied().unwrap_or(0);
                    column.push(before.wrapping_add(crate::wire::zigzag(difference)));
                    size.add(8)
                })?;
            }
            (5, kind) => {
                let before = data.values.len();
                wire.doubles(kind, &mut data.values, "values", 0)?;
                size.add(8 * (data.values.len() - before))?;
            }
            (7, Kind::Bytes) => {
                let (histogram, position, _) = histogram::decode(wire.message("series.histograms")?)?;
                size.add_histogram(&histogram)?;
                data.histograms.push((u32::try_from(position).unwrap_or(u32::MAX), Arc::new(histogram)));
            }
            _ => return Err(wire.error("unknown field")),
        }
    }
    let count = data.stamps.len();
    let is_consistent = data.values.len() == count
        && (data.starts.is_empty() || data.starts.len() == count)
        && data.stamps.is_sorted_by(|a, b| a < b)
        && positions(&data, range).len() == count
        && data.histograms.is_sorted_by(|a, b| a.0 < b.0)
        && data.histograms.last().is_none_or(|(position, _)| (*position as usize) < count);
    if !is_consistent {
        return Err(wire.error("columns that differ in length, do not ascend or leave the time range"));
    }
    Ok(Series { range, data })
}
