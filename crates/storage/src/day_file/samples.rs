//! The records that hold samples. A *timeline* has the timestamps that series of a source share, in chunks. A series has
//! its values for each chunk of its timeline, so that a reader can skip chunks without decoding either.
//!
//! A chunk is *rising* if its values never decrease up to the first one of the next chunk. `rate` and `increase` need only
//! the number of such samples, unless a window begins or ends among them.

use std::ops::Range;

use chunk::{ChunkError, Encoder};
use model::TimeRange;
use model::seam::{SeriesData, Windows};

use crate::codec::{DecodeError, Reader, put_bytes, put_signed, put_varint};

/// Rows of a chunk; the last one may have fewer.
const ROWS: usize = 480;
/// The series lacks rows of the chunk.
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

fn put_part(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let mut part = Vec::new();
    write(&mut part);
    put_bytes(out, &part);
}

pub(super) fn encode_timeline(stamps: &[i64], encoder: &mut Encoder) -> Vec<u8> {
    let (mut out, mut last) = (Vec::new(), 0i64);
    put_varint(&mut out, stamps.len() as u64);
    for chunk in stamps.chunks(ROWS) {
        for stamp in [chunk[0], chunk[chunk.len() - 1]] {
            put_signed(&mut out, stamp.wrapping_sub(std::mem::replace(&mut last, stamp)));
        }
        put_part(&mut out, |part| encoder.stamps(chunk, part));
    }
    out
}

/// Appends the chunks of a series, all of whose timestamps are in `timeline`.
pub(super) fn encode_series(data: &SeriesData, timeline: &[i64], encoder: &mut Encoder, out: &mut Vec<u8>) {
    let (mut body, mut from) = (Vec::new(), 0);
    for (number, chunk) in timeline.chunks(ROWS).enumerate() {
        let rows = from..data.stamps.partition_point(|stamp| Some(stamp) <= chunk.last());
        from = rows.end;
        body.clear();
        let next = timeline.get((number + 1) * ROWS);
        let flags =
            if rows.is_empty() { 0 } else { encode_chunk(data, rows, (chunk, next), encoder, &mut body) };
        put_varint(out, (body.len() as u64) << FLAG_BITS | flags);
        out.extend_from_slice(&body);
    }
}

/// Returns the flags. `next` is the timestamp after `chunk` in the timeline.
fn encode_chunk(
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
        let position = |stamp: &i64| chunk.partition_point(|other| other < stamp) as i64;
        let positions: Vec<i64> = data.stamps[rows.clone()].iter().map(position).collect();
        put_varint(out, positions.len() as u64);
        put_part(out, |part| encoder.stamps(&positions, part));
    } else if data.histograms.is_empty()
        && rows.len() > 2
        && data.stamps.get(rows.end) == next
        && with_next.is_sorted()
    {
        flags |= RISING;
        if next.is_none() {
            let last = values.last().filter(|last| last.to_bits() != values[0].to_bits()).copied();
            put_part(out, |part| _ = encoder.values(last.as_slice(), part));
        }
    }
    let before = |row: usize| data.histograms.partition_point(|(at, _)| (*at as usize) < row);
    let histograms = &data.histograms[before(rows.start)..before(rows.end)];
    if !histograms.is_empty() {
        flags |= HISTOGRAMS;
        let (positions, histograms): (Vec<i64>, Vec<&model::Histogram>) = histograms
            .iter()
            .map(|(at, histogram)| (i64::from(*at) - rows.start as i64, &**histogram))
            .unzip();
        // The floats there mean nothing, and depend on how the replica's pages were cut.
        positions.iter().for_each(|at| values.to_mut()[*at as usize] = 0.0);
        put_varint(out, positions.len() as u64);
        put_part(out, |part| encoder.stamps(&positions, part));
        put_part(out, |part| encoder.histograms(&histograms, part));
    }
    if let Some(starts) = data.starts.get(rows).filter(|starts| starts.iter().any(|start| *start != 0)) {
        flags |= STARTS;
        put_part(out, |part| encoder.stamps(starts, part));
    }
    encoder.values(&values, out);
    flags
}

/// A timeline whose chunks are decoded on demand. All reads with windows must use the same range and windows.
#[derive(Debug)]
pub(super) struct Timeline(Vec<TimeChunk>);

#[derive(Debug)]
struct TimeChunk {
    first: i64,
    last: i64,
    rows: usize,
    encoded: Vec<u8>,
    stamps: Vec<i64>,
    /// The rows within the windows, and their timestamps.
    in_windows: Option<(Vec<Range<usize>>, Vec<i64>)>,
}

/// Scratch memory for decoding.
#[derive(Debug, Default)]
pub(super) struct ChunkScratch {
    stamps: Vec<i64>,
    numbers: Vec<i64>,
}

impl Timeline {
    pub(super) fn decode(record: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(record);
        let (mut left, mut last, mut chunks) = (reader.varint()? as usize, 0i64, Vec::new());
        while left > 0 {
            let first = last.wrapping_add(reader.signed()?);
            last = first.wrapping_add(reader.signed()?);
            let (rows, encoded) = (left.min(ROWS), reader.bytes()?.to_vec());
            chunks.push(TimeChunk { first, last, rows, encoded, stamps: Vec::new(), in_windows: None });
            left -= rows;
        }
        Ok(Self(chunks))
    }

    /// Appends the samples in `range` of the series whose chunks are in `reader`: all, or at least those that `windows` need.
    pub(super) fn read(
        &mut self,
        mut reader: Reader<'_>,
        (range, windows): (TimeRange, Option<&Windows>),
        scratch: &mut ChunkScratch,
        out: &mut SeriesData,
    ) -> Result<(), SamplesError> {
        for at in 0..self.0.len() {
            let next = self.0.get(at + 1).map(|next| next.first);
            let chunk = &mut self.0[at];
            let flags = reader.varint()?;
            let mut body = Reader::new(reader.take((flags >> FLAG_BITS) as usize)?);
            let is_wanted = chunk.last > range.after
                && chunk.first <= range.until
                && windows.is_none_or(|windows| windows.touches(chunk.first, chunk.last));
            if body.is_empty() || !is_wanted {
                continue;
            }
            let last_value = (flags & RISING != 0 && next.is_none()).then(|| body.bytes()).transpose()?;
            let end = next.unwrap_or(chunk.last);
            let is_summary_enough = flags & RISING != 0
                && range.contains(chunk.first)
                && range.contains(end)
                && windows.is_some_and(|windows| windows.is_increase && !windows.cuts(chunk.first, end));
            if is_summary_enough {
                chunk.read_summary(flags, body, last_value, out)?;
            } else if let Some(windows) =
                windows.filter(|windows| flags & (SPARSE | HISTOGRAMS | STARTS) == 0 && windows.has_gaps())
            {
                chunk.read_windows(&body, range, windows, out)?;
            } else {
                chunk.read(flags, body, range, scratch, out)?;
            }
            if !out.starts.is_empty() {
                out.starts.resize(out.stamps.len(), 0);
            }
        }
        Ok(())
    }
}

impl TimeChunk {
    /// Appends the first sample of a rising chunk, and the last one if the day ends with it. The others are counted.
    fn read_summary(
        &self,
        flags: u64,
        mut body: Reader<'_>,
        last_value: Option<&[u8]>,
        out: &mut SeriesData,
    ) -> Result<(), SamplesError> {
        if flags & STARTS != 0 {
            body.bytes()?;
        }
        chunk::decode_rows(body.rest(), self.rows, 0..1, &mut out.values)?;
        out.stamps.push(self.first);
        match last_value {
            None => {}
            Some([]) => out.values.extend(out.values.last().copied()),
            Some(column) => chunk::decode_values(column, 1, &mut out.values)?,
        }
        out.stamps.extend(last_value.map(|_| self.last));
        out.omitted.push((self.first, self.rows.saturating_sub(1 + usize::from(last_value.is_some()))));
        Ok(())
    }

    /// Appends the samples within `windows` of a chunk that has a float in each row and nothing else.
    fn read_windows(
        &mut self,
        body: &Reader<'_>,
        range: TimeRange,
        windows: &Windows,
        out: &mut SeriesData,
    ) -> Result<(), SamplesError> {
        let (runs, stamps) = match &mut self.in_windows {
            Some(known) => known,
            unknown => {
                // The end of `out` is in the CPU's cache, unlike a buffer for each day.
                let before = out.stamps.len();
                chunk::decode_stamps(&self.encoded, self.rows, &mut out.stamps)?;
                let found = runs_in(&out.stamps[before..], range, windows);
                out.stamps.truncate(before);
                if !found.1.is_sorted_by(|a, b| a < b) {
                    return Err(body.invalid("order of timestamps").into());
                }
                unknown.insert(found)
            }
        };
        out.stamps.extend_from_slice(stamps);
        Ok(chunk::decode_runs(body.rest(), self.rows, runs, &mut out.values)?)
    }

    fn read(
        &mut self,
        flags: u64,
        mut body: Reader<'_>,
        range: TimeRange,
        ChunkScratch { stamps, numbers }: &mut ChunkScratch,
        out: &mut SeriesData,
    ) -> Result<(), SamplesError> {
        if self.stamps.is_empty() {
            let mut decoded = Vec::new();
            chunk::decode_stamps(&self.encoded, self.rows, &mut decoded)?;
            if !decoded.is_sorted_by(|a, b| a < b) {
                return Err(body.invalid("order of timestamps").into());
            }
            self.stamps = decoded;
        }
        let stamps = if flags & SPARSE == 0 {
            &self.stamps
        } else {
            read_positions(&mut body, self.rows, stamps)?;
            stamps.iter_mut().for_each(|position| *position = self.stamps[*position as usize]);
            stamps
        };
        let (rows, before) = (rows_in(stamps, range), out.stamps.len());
        if flags & HISTOGRAMS != 0 {
            read_positions(&mut body, stamps.len(), numbers)?;
            let mut histograms = Vec::new();
            chunk::decode_histograms(body.bytes()?, numbers.len(), &mut histograms)?;
            let within =
                numbers.iter().map(|at| *at as usize).zip(histograms).filter(|(at, _)| rows.contains(at));
            out.histograms
                .extend(within.map(|(at, histogram)| ((before + at - rows.start) as u32, histogram)));
        }
        if flags & STARTS != 0 {
            numbers.clear();
            chunk::decode_stamps(body.bytes()?, stamps.len(), numbers)?;
            out.starts.resize(before, 0);
            out.starts.extend_from_slice(&numbers[rows.clone()]);
        }
        out.stamps.extend_from_slice(&stamps[rows.clone()]);
        Ok(chunk::decode_rows(body.rest(), stamps.len(), rows, &mut out.values)?)
    }
}

/// Reads a count and that many ascending positions below `rows`.
fn read_positions(body: &mut Reader<'_>, rows: usize, positions: &mut Vec<i64>) -> Result<(), SamplesError> {
    let count = body.varint()? as usize;
    positions.clear();
    chunk::decode_stamps(body.bytes()?, count, positions)?;
    if !positions.is_sorted_by(|a, b| a < b) || !positions.iter().all(|at| (0..rows as i64).contains(at)) {
        return Err(body.invalid("positions").into());
    }
    Ok(())
}

fn rows_in(stamps: &[i64], range: TimeRange) -> Range<usize> {
    let start = stamps.partition_point(|stamp| *stamp <= range.after);
    start..stamps.partition_point(|stamp| *stamp <= range.until).max(start)
}

/// The runs of rows that lie in `range` and in windows, and their timestamps.
fn runs_in(stamps: &[i64], range: TimeRange, windows: &Windows) -> (Vec<Range<usize>>, Vec<i64>) {
    let (mut rows, mut runs) = (rows_in(stamps, range), Vec::with_capacity(16));
    while let Some(window) = stamps[rows.clone()].first().and_then(|stamp| windows.next_from(*stamp)) {
        let start = rows.start + stamps[rows.clone()].partition_point(|stamp| *stamp <= window.after);
        rows.start =
            start + stamps[start..rows.end].iter().take_while(|stamp| **stamp <= window.until).count();
        runs.push(start..rows.start);
    }
    let mut within = Vec::with_capacity(runs.iter().map(Range::len).sum());
    runs.iter().for_each(|run| within.extend_from_slice(&stamps[run.clone()]));
    (runs, within)
}
