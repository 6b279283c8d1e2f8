//! The records of a day file that hold samples. A *timeline* is the list of timestamps that series
//! of one source share, divided into chunks. A series stores its values per chunk of its timeline,
//! so that a reader can skip a chunk without decoding its timestamps or values.
//!
//! A chunk is *rising* if its values never decrease up to the first value of the next chunk. `rate`
//! and `increase` need only the number of such samples, and those at which a window begins or
//! ends.

use std::ops::Range;

use chunk::{ChunkError, Encoder};
use model::TimeRange;
use model::seam::{SeriesData, Windows};

use super::boundaries::{BoundaryRows, has_few_window_boundaries};
use crate::codec::{DecodeError, Reader, put_length_prefixed_bytes, put_signed_varint, put_varint};

/// The number of timestamps (rows) in a chunk of a day file. The last chunk may have fewer.
const CHUNK_ROWS: usize = 480;
/// Chunk flag: the series has no sample at some of the chunk's timestamps.
const SPARSE: u64 = 1;
const HISTOGRAMS: u64 = 2;
const STARTS: u64 = 4;
const RISING: u64 = 8;
const FLAG_BITS: u32 = 4;

#[derive(Debug, thiserror::Error)]
pub(super) enum SamplesError {
    #[error(transparent)]
    Record(#[from] DecodeError),
    #[error(transparent)]
    Column(#[from] ChunkError),
}

fn write_with_length_prefix(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let mut part = Vec::new();
    write(&mut part);
    put_length_prefixed_bytes(out, &part);
}

pub(super) fn encode_shared_timestamps(timestamps: &[i64], encoder: &mut Encoder) -> Vec<u8> {
    let mut out = Vec::new();
    let mut last = 0i64;
    put_varint(&mut out, timestamps.len() as u64);
    for chunk in timestamps.chunks(CHUNK_ROWS) {
        for timestamp in [chunk[0], chunk[chunk.len() - 1]] {
            put_signed_varint(
                &mut out,
                timestamp.wrapping_sub(std::mem::replace(&mut last, timestamp)),
            );
        }
        write_with_length_prefix(&mut out, |part| {
            encoder.encode_timestamp_column(chunk, part)
        });
    }
    out
}

/// Appends the encoded chunks of a series to `out`. Each timestamp of the series must occur in
/// `timeline`, the list of timestamps that it shares with other series of its target.
pub(super) fn encode_series_as_day_file_chunks(
    data: &SeriesData,
    timeline: &[i64],
    encoder: &mut Encoder,
    out: &mut Vec<u8>,
) {
    let mut body = Vec::new();
    let mut from = 0;
    for (number, chunk) in timeline.chunks(CHUNK_ROWS).enumerate() {
        let rows = from..data
            .timestamps
            .partition_point(|timestamp| Some(timestamp) <= chunk.last());
        from = rows.end;
        body.clear();
        let next_timestamp = timeline.get((number + 1) * CHUNK_ROWS);
        let flags = if rows.is_empty() {
            0
        } else {
            encode_day_file_chunk(data, rows, (chunk, next_timestamp), encoder, &mut body)
        };
        put_varint(out, (body.len() as u64) << FLAG_BITS | flags);
        out.extend_from_slice(&body);
    }
}

/// Encodes one chunk of a series and returns its flags. `next` is the timestamp that follows
/// `chunk` in the list of timestamps that the series shares with others.
fn encode_day_file_chunk(
    data: &SeriesData,
    rows: Range<usize>,
    (chunk, next): (&[i64], Option<&i64>),
    encoder: &mut Encoder,
    out: &mut Vec<u8>,
) -> u64 {
    let mut flags = 0;
    let mut values = std::borrow::Cow::Borrowed(&data.values[rows.clone()]);
    let with_next = &data.values[rows.start..data.values.len().min(rows.end + 1)];
    if rows.len() < chunk.len() {
        flags |= SPARSE;
        let position = |timestamp: &i64| chunk.partition_point(|other| other < timestamp) as i64;
        let positions: Vec<i64> = data.timestamps[rows.clone()].iter().map(position).collect();
        put_varint(out, positions.len() as u64);
        write_with_length_prefix(out, |part| {
            encoder.encode_timestamp_column(&positions, part)
        });
    } else if data.histograms.is_empty()
        && rows.len() > 2
        && data.timestamps.get(rows.end) == next
        && with_next.is_sorted()
    {
        flags |= RISING;
        if next.is_none() {
            let last = values
                .last()
                .filter(|last| last.to_bits() != values[0].to_bits())
                .copied();
            write_with_length_prefix(out, |part| {
                _ = encoder.encode_float_column(last.as_slice(), part)
            });
        }
    }

    let histograms_before = |row: usize| {
        data.histograms
            .partition_point(|(at, _)| (*at as usize) < row)
    };
    let histograms = &data.histograms[histograms_before(rows.start)..histograms_before(rows.end)];
    if !histograms.is_empty() {
        flags |= HISTOGRAMS;
        let (positions, histograms): (Vec<i64>, Vec<&model::Histogram>) = histograms
            .iter()
            .map(|(at, histogram)| (i64::from(*at) - rows.start as i64, &**histogram))
            .unzip();
        // Zero the placeholder floats at the positions of histogram samples. They are meaningless,
        // and depend on how a replica has split the samples into storage pages, so the replicas'
        // files would otherwise differ.
        positions
            .iter()
            .for_each(|at| values.to_mut()[*at as usize] = 0.0);
        put_varint(out, positions.len() as u64);
        write_with_length_prefix(out, |part| {
            encoder.encode_timestamp_column(&positions, part)
        });
        write_with_length_prefix(out, |part| {
            encoder.encode_histogram_column(&histograms, part)
        });
    }

    if let Some(starts) = data
        .starts
        .get(rows)
        .filter(|starts| starts.iter().any(|start| *start != 0))
    {
        flags |= STARTS;
        write_with_length_prefix(out, |part| encoder.encode_timestamp_column(starts, part));
    }

    encoder.encode_float_column(&values, out);
    flags
}

/// A list of timestamps that several series share, whose chunks are decoded on demand. It caches
/// which timestamps lie in a query's range-selector windows, so all reads that pass windows must
/// pass the same ones and the same time range.
#[derive(Debug)]
pub(super) struct Timeline(Vec<TimeChunk>);

#[derive(Debug)]
struct TimeChunk {
    first: i64,
    last: i64,
    rows: usize,
    encoded: Vec<u8>,
    timestamps: Vec<i64>,
    /// A cache of the chunk's timestamps that lie within the query's range-selector windows: their
    /// index ranges, and the timestamps themselves.
    in_windows: Option<(Vec<Range<usize>>, Vec<i64>)>,
    /// A cache of the rows that the query needs of a rising series.
    at_boundaries: Option<Box<BoundaryRows>>,
}

/// Reusable buffers for decoding the chunks of a day file.
#[derive(Debug, Default)]
pub(super) struct ChunkScratch {
    timestamps: Vec<i64>,
    numbers: Vec<i64>,
}

impl ChunkScratch {
    pub(super) fn memory_bytes(&self) -> usize {
        (self.timestamps.capacity() + self.numbers.capacity()) * size_of::<i64>()
    }
}

impl Timeline {
    pub(super) fn memory_bytes(&self) -> usize {
        let bytes_of_chunk = |chunk: &TimeChunk| {
            let in_windows = (chunk.in_windows.as_ref()).map_or(0, |(runs, timestamps)| {
                2 * runs.capacity() + timestamps.capacity()
            });
            let at_boundaries = (chunk.at_boundaries.as_ref()).map_or(0, |rows| {
                2 * (rows.runs.capacity() + rows.omitted.capacity()) + rows.timestamps.capacity()
            });
            let words = chunk.timestamps.capacity() + in_windows + at_boundaries;
            size_of::<TimeChunk>() + chunk.encoded.len() + words * size_of::<i64>()
        };
        self.0.iter().map(bytes_of_chunk).sum()
    }

    pub(super) fn decode(record: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(record);
        let mut remaining_rows = reader.read_varint()? as usize;
        let mut last = 0i64;
        let mut chunks = Vec::new();
        while remaining_rows > 0 {
            let first = last.wrapping_add(reader.read_signed_varint()?);
            last = first.wrapping_add(reader.read_signed_varint()?);
            let rows = remaining_rows.min(CHUNK_ROWS);
            let encoded = reader.read_bytes()?.to_vec();
            chunks.push(TimeChunk {
                first,
                last,
                rows,
                encoded,
                timestamps: Vec::new(),
                in_windows: None,
                at_boundaries: None,
            });
            remaining_rows -= rows;
        }
        Ok(Self(chunks))
    }

    /// Appends to `out` the samples in `range` of the series whose chunks are in `reader`. If the
    /// query's evaluation `windows` are given, samples that it does not need may be skipped.
    pub(super) fn read_samples(
        &mut self,
        mut reader: Reader<'_>,
        (range, windows): (TimeRange, Option<&Windows>),
        scratch: &mut ChunkScratch,
        out: &mut SeriesData,
    ) -> Result<(), SamplesError> {
        for chunk_index in 0..self.0.len() {
            let next_chunk_start = self
                .0
                .get(chunk_index + 1)
                .map(|next_chunk_start| next_chunk_start.first);
            let chunk = &mut self.0[chunk_index];
            let flags = reader.read_varint()?;
            let mut body = Reader::new(reader.take_bytes((flags >> FLAG_BITS) as usize)?);

            let is_wanted = chunk.last > range.after
                && chunk.first <= range.until
                && windows.is_none_or(|windows| windows.overlaps_range(chunk.first, chunk.last));
            if body.is_empty() || !is_wanted {
                continue;
            }

            let last_value = (flags & RISING != 0 && next_chunk_start.is_none())
                .then(|| body.read_bytes())
                .transpose()?;
            let end = next_chunk_start.unwrap_or(chunk.last);
            let can_use_summary = flags & RISING != 0
                && range.contains(chunk.first)
                && range.contains(end)
                && windows.is_some_and(|windows| {
                    windows.is_increase && !windows.has_window_boundary_between(chunk.first, end)
                });
            if can_use_summary {
                chunk.read_first_sample_and_count_rest(flags, body, last_value, out)?;
            } else if let Some(windows) = windows.filter(|windows| {
                flags & RISING != 0
                    && windows.is_increase
                    && !windows.has_gaps()
                    && has_few_window_boundaries(windows, (chunk.first, chunk.last), chunk.rows)
            }) {
                chunk.read_samples_at_window_boundaries(flags, body, (range, windows), out)?;
            } else if let Some(windows) = windows
                .filter(|windows| flags & (SPARSE | HISTOGRAMS | STARTS) == 0 && windows.has_gaps())
            {
                chunk.read_samples_in_windows(&body, range, windows, out)?;
            } else {
                chunk.read_samples_in_range(flags, body, range, scratch, out)?;
            }

            if !out.starts.is_empty() {
                out.starts.resize(out.timestamps.len(), 0);
            }
        }
        Ok(())
    }
}

impl TimeChunk {
    /// Appends the first sample of a chunk whose values never decrease, and also its last sample if
    /// it is the day's last chunk. The other samples are only counted, which is all that `rate` and
    /// `increase` need.
    fn read_first_sample_and_count_rest(
        &self,
        flags: u64,
        mut body: Reader<'_>,
        last_value: Option<&[u8]>,
        out: &mut SeriesData,
    ) -> Result<(), SamplesError> {
        if flags & STARTS != 0 {
            body.read_bytes()?;
        }
        chunk::decode_float_column_range(body.remaining_bytes(), self.rows, 0..1, &mut out.values)?;
        out.timestamps.push(self.first);
        match last_value {
            None => {}
            Some([]) => out.values.extend(out.values.last().copied()),
            Some(column) => chunk::decode_float_column(column, 1, &mut out.values)?,
        }
        out.timestamps.extend(last_value.map(|_| self.last));
        out.omitted.push((
            self.first,
            self.rows
                .saturating_sub(1 + usize::from(last_value.is_some())),
        ));
        Ok(())
    }

    /// Appends the samples of a rising chunk that are next to the start or end of one of the
    /// query's `windows`, and counts the other samples in `range`.
    fn read_samples_at_window_boundaries(
        &mut self,
        flags: u64,
        mut body: Reader<'_>,
        (range, windows): (TimeRange, &Windows),
        out: &mut SeriesData,
    ) -> Result<(), SamplesError> {
        let selected = match &mut self.at_boundaries {
            Some(cached) => cached,
            uncached => {
                // The end of `out` serves as a buffer, because it is already in the CPU cache.
                let old_len = out.timestamps.len();
                chunk::decode_timestamp_column(&self.encoded, self.rows, &mut out.timestamps)?;
                let timestamps = &out.timestamps[old_len..];
                let rows = index_range_in_time_range(timestamps, range);
                let selected = BoundaryRows::select(timestamps, rows, windows);
                out.timestamps.truncate(old_len);
                if !selected.timestamps.is_sorted_by(|a, b| a < b) {
                    return Err(body.invalid_field("order of timestamps").into());
                }
                uncached.insert(Box::new(selected))
            }
        };

        if flags & STARTS != 0 {
            body.read_bytes()?;
        }
        out.timestamps.extend_from_slice(&selected.timestamps);
        out.omitted.extend_from_slice(&selected.omitted);
        Ok(chunk::decode_float_column_ranges(
            body.remaining_bytes(),
            self.rows,
            &selected.runs,
            &mut out.values,
        )?)
    }

    /// Appends the samples of a chunk that lie within the query's range-selector `windows`. The
    /// chunk must have a float at each timestamp, and no histograms or start timestamps.
    fn read_samples_in_windows(
        &mut self,
        body: &Reader<'_>,
        range: TimeRange,
        windows: &Windows,
        out: &mut SeriesData,
    ) -> Result<(), SamplesError> {
        let (runs, timestamps) = match &mut self.in_windows {
            Some(cached) => cached,
            uncached => {
                // Decode the timestamps temporarily into the end of `out`: it is already in the CPU
                // cache, whereas a separate scratch buffer for each day file would not be.
                let old_len = out.timestamps.len();
                chunk::decode_timestamp_column(&self.encoded, self.rows, &mut out.timestamps)?;
                let selected = find_timestamp_ranges_in_query_windows(
                    &out.timestamps[old_len..],
                    range,
                    windows,
                );
                out.timestamps.truncate(old_len);
                if !selected.1.is_sorted_by(|a, b| a < b) {
                    return Err(body.invalid_field("order of timestamps").into());
                }
                uncached.insert(selected)
            }
        };
        out.timestamps.extend_from_slice(timestamps);
        Ok(chunk::decode_float_column_ranges(
            body.remaining_bytes(),
            self.rows,
            runs,
            &mut out.values,
        )?)
    }

    fn read_samples_in_range(
        &mut self,
        flags: u64,
        mut body: Reader<'_>,
        range: TimeRange,
        ChunkScratch {
            timestamps,
            numbers,
        }: &mut ChunkScratch,
        out: &mut SeriesData,
    ) -> Result<(), SamplesError> {
        if self.timestamps.is_empty() {
            let mut decoded = Vec::new();
            chunk::decode_timestamp_column(&self.encoded, self.rows, &mut decoded)?;
            if !decoded.is_sorted_by(|a, b| a < b) {
                return Err(body.invalid_field("order of timestamps").into());
            }
            self.timestamps = decoded;
        }

        let timestamps = if flags & SPARSE == 0 {
            &self.timestamps
        } else {
            decode_sample_indexes_in_chunk(&mut body, self.rows, timestamps)?;
            timestamps
                .iter_mut()
                .for_each(|position| *position = self.timestamps[*position as usize]);
            timestamps
        };
        let rows = index_range_in_time_range(timestamps, range);
        let old_len = out.timestamps.len();

        if flags & HISTOGRAMS != 0 {
            decode_sample_indexes_in_chunk(&mut body, timestamps.len(), numbers)?;
            let mut histograms = Vec::new();
            chunk::decode_histogram_column(body.read_bytes()?, numbers.len(), &mut histograms)?;
            let within = numbers
                .iter()
                .map(|at| *at as usize)
                .zip(histograms)
                .filter(|(at, _)| rows.contains(at));
            out.histograms.extend(
                within.map(|(at, histogram)| ((old_len + at - rows.start) as u32, histogram)),
            );
        }

        if flags & STARTS != 0 {
            numbers.clear();
            chunk::decode_timestamp_column(body.read_bytes()?, timestamps.len(), numbers)?;
            out.starts.resize(old_len, 0);
            out.starts.extend_from_slice(&numbers[rows.clone()]);
        }

        out.timestamps.extend_from_slice(&timestamps[rows.clone()]);
        Ok(chunk::decode_float_column_range(
            body.remaining_bytes(),
            timestamps.len(),
            rows,
            &mut out.values,
        )?)
    }
}

/// Reads a count followed by that many sample indexes within a chunk, and checks that they are
/// ascending and less than the chunk's length `rows`.
fn decode_sample_indexes_in_chunk(
    body: &mut Reader<'_>,
    rows: usize,
    positions: &mut Vec<i64>,
) -> Result<(), SamplesError> {
    let count = body.read_varint()? as usize;
    positions.clear();
    chunk::decode_timestamp_column(body.read_bytes()?, count, positions)?;
    if !positions.is_sorted_by(|a, b| a < b)
        || !positions.iter().all(|at| (0..rows as i64).contains(at))
    {
        return Err(body.invalid_field("positions").into());
    }
    Ok(())
}

fn index_range_in_time_range(timestamps: &[i64], range: TimeRange) -> Range<usize> {
    let start = timestamps.partition_point(|timestamp| *timestamp <= range.after);
    start
        ..timestamps
            .partition_point(|timestamp| *timestamp <= range.until)
            .max(start)
}

/// Returns the index ranges of the `timestamps` that lie in both `range` and one of the query's
/// range-selector `windows`, and those timestamps.
fn find_timestamp_ranges_in_query_windows(
    timestamps: &[i64],
    range: TimeRange,
    windows: &Windows,
) -> (Vec<Range<usize>>, Vec<i64>) {
    let mut rows = index_range_in_time_range(timestamps, range);
    let mut runs = Vec::with_capacity(16);
    while let Some(window) = timestamps[rows.clone()]
        .first()
        .and_then(|timestamp| windows.first_window_ending_at_or_after(*timestamp))
    {
        let start = rows.start
            + timestamps[rows.clone()].partition_point(|timestamp| *timestamp <= window.after);
        rows.start = start
            + timestamps[start..rows.end]
                .iter()
                .take_while(|timestamp| **timestamp <= window.until)
                .count();
        runs.push(start..rows.start);
    }

    let mut within = Vec::with_capacity(runs.iter().map(Range::len).sum());
    runs.iter()
        .for_each(|run| within.extend_from_slice(&timestamps[run.clone()]));
    (runs, within)
}
