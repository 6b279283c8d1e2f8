//! Wire encoding of the series that a select returns. A response part holds several records, and a
//! long series spans several records.
//!
//! A record holds: flags, labels (only in the first record of a series), the number of samples,
//! delta-of-delta timestamps, floats relative to the previous float, then start timestamps and
//! histograms if there are any.

use model::seam::SeriesData;

use super::batch::decode_labels;
use super::encoding::{Malformed, WireDecoder, WireEncoder};

const FIRST_RECORD: u8 = 1;
const LAST_RECORD: u8 = 2;
const HAS_STARTS: u8 = 4;
const HAS_HISTOGRAMS: u8 = 8;

/// The maximum number of samples in one encoded series record. It bounds the size of a response
/// part regardless of the length of a series.
const MAX_RECORD_SAMPLES: usize = 8192;
/// The maximum number of histograms in one encoded series record.
const MAX_RECORD_HISTOGRAMS: usize = 256;

/// Encodes samples of the series `data`, starting at index `from`, as one size-limited record and
/// appends it to `out`. Returns the index at which the next record starts, or `None` at the end of
/// the series.
pub fn encode_series_record(data: &SeriesData, from: usize, out: &mut Vec<u8>) -> Option<usize> {
    let mut to = data.timestamps.len().min(from + MAX_RECORD_SAMPLES);
    let first = data
        .histograms
        .partition_point(|(index, _)| (*index as usize) < from);
    let mut histograms = &data.histograms[first..];
    if let Some((index, _)) = histograms.get(MAX_RECORD_HISTOGRAMS) {
        to = to.min(*index as usize);
    }
    histograms = &histograms[..histograms.partition_point(|(index, _)| (*index as usize) < to)];

    let is_last = to == data.timestamps.len();
    let flag = |set: bool, flag: u8| if set { flag } else { 0 };
    let mut encoder = WireEncoder(std::mem::take(out));
    encoder.write_byte(
        flag(from == 0, FIRST_RECORD)
            | flag(is_last, LAST_RECORD)
            | flag(!data.starts.is_empty(), HAS_STARTS)
            | flag(!histograms.is_empty(), HAS_HISTOGRAMS),
    );
    if from == 0 {
        encoder.write_bytes(data.labels.as_bytes());
    }

    encoder.write_varint((to - from) as u64);
    let mut timestamp = 0_i64;
    let mut previous_delta = 0_i64;
    for &next in &data.timestamps[from..to] {
        let delta = next.wrapping_sub(timestamp);
        encoder.write_zigzag(delta.wrapping_sub(previous_delta));
        (timestamp, previous_delta) = (next, delta);
    }

    let mut previous = 0;
    for index in from..to {
        // The float value of a histogram sample is meaningless and series sources may omit it, so
        // default to 0.
        let bits = data.values.get(index).map_or(0, |value| value.to_bits());
        encoder.write_xor_float(previous, bits);
        previous = bits;
    }

    if !data.starts.is_empty() {
        let mut previous = 0_i64;
        for index in from..to {
            let start = data.starts.get(index).copied().unwrap_or(0);
            encoder.write_zigzag(start.wrapping_sub(previous));
            previous = start;
        }
    }

    if !histograms.is_empty() {
        encoder.write_varint(histograms.len() as u64);
        for (index, histogram) in histograms {
            encoder.write_varint(u64::from(*index) - from as u64);
            encoder.write_histogram(histogram);
        }
    }

    *out = encoder.0;
    (!is_last).then_some(to)
}

/// Decodes the samples of one series from the front of `part`, one message of a streamed response,
/// into `data`. Returns `true` when the series is complete, or `false` when it continues in the
/// next message. `is_continuation` indicates that `data` already holds the start of the series.
pub fn decode_series_records(
    part: &mut &[u8],
    is_continuation: bool,
    data: &mut SeriesData,
) -> Result<bool, Malformed> {
    let mut bytes = WireDecoder(part);
    let mut is_continuation = is_continuation;
    while !bytes.is_empty() {
        let flags = bytes.read_byte()?;
        if flags & !(FIRST_RECORD | LAST_RECORD | HAS_STARTS | HAS_HISTOGRAMS) != 0
            || (flags & FIRST_RECORD != 0) == is_continuation
        {
            return Err(Malformed("a series record is out of order"));
        }
        if flags & FIRST_RECORD != 0 {
            data.clear();
            data.labels = decode_labels(bytes.read_bytes()?)?;
            is_continuation = true;
        }

        decode_series_record(&mut bytes, flags, data)?;
        *part = bytes.0;
        if flags & LAST_RECORD != 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

fn decode_series_record(
    bytes: &mut WireDecoder<'_>,
    flags: u8,
    data: &mut SeriesData,
) -> Result<(), Malformed> {
    let from = data.timestamps.len();
    let count = bytes.read_count(2)?;
    let mut timestamp = 0_i64;
    let mut delta = 0_i64;
    data.timestamps.reserve(count);
    for _ in 0..count {
        delta = delta.wrapping_add(bytes.read_zigzag()?);
        timestamp = timestamp.wrapping_add(delta);
        data.timestamps.push(timestamp);
    }

    let mut previous = 0;
    data.values.reserve(count);
    for _ in 0..count {
        previous = bytes.read_xor_float(previous)?;
        data.values.push(f64::from_bits(previous));
    }

    if flags & HAS_STARTS != 0 {
        if data.starts.len() != from {
            return Err(Malformed(
                "start timestamps are missing in part of a series",
            ));
        }
        let mut previous = 0_i64;
        for _ in 0..count {
            previous = previous.wrapping_add(bytes.read_zigzag()?);
            data.starts.push(previous);
        }
    } else if !data.starts.is_empty() {
        return Err(Malformed(
            "start timestamps are missing in part of a series",
        ));
    }

    if flags & HAS_HISTOGRAMS != 0 {
        let mut min_index = 0;
        for _ in 0..bytes.read_count(2)? {
            let index = bytes.read_varint()?;
            if index < min_index || index >= count as u64 {
                return Err(Malformed("a histogram has no matching sample"));
            }
            min_index = index + 1;
            let index = u32::try_from(from as u64 + index)
                .map_err(|_| Malformed("a series is too long"))?;
            data.histograms.push((index, bytes.read_histogram()?));
        }
    }
    Ok(())
}
