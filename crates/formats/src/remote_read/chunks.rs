//! Encodes samples as chunks in Prometheus's `XOR`, `HISTOGRAM` and `FLOAT_HISTOGRAM` encodings,
//! which Isobar uses as a wire format for remote read. A new chunk starts after 120 samples, and
//! wherever the encoding cannot continue: at a switch between floats and histograms, a change of
//! bucket layout, or a possible counter reset.

use std::sync::Arc;

use model::Histogram;
use model::histogram::{ResetHint, Span};
use model::seam::SeriesData;

use super::bits::{BitWriter, XorColumn, fits_in_bits};
use super::{bucket_deltas, is_integer_histogram};

/// The number of samples at which Prometheus cuts a chunk.
const SAMPLES_PER_CHUNK: usize = 120;

/// The encoding of a chunk. The discriminants are the values on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ChunkKind {
    /// Prometheus's `XOR` chunk encoding, for float samples.
    Xor = 1,
    /// Prometheus's `HISTOGRAM` chunk encoding, for native histograms with integer counts.
    Histogram = 2,
    /// Prometheus's `FLOAT_HISTOGRAM` chunk encoding, for native histograms with float counts.
    FloatHistogram = 3,
}

/// An encoded chunk of one series' samples.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The timestamp of the chunk's first sample, in milliseconds.
    pub min_time: i64,
    /// The timestamp of the chunk's last sample, in milliseconds.
    pub max_time: i64,
    /// The Prometheus chunk encoding that `bytes` is in.
    pub kind: ChunkKind,
    /// The encoded samples, including the header with the sample count.
    pub bytes: Vec<u8>,
}

/// Encodes the samples of `data` as chunks in time order. Floats are preserved bit for bit.
pub fn encode_samples_as_chunks(data: &SeriesData) -> Vec<Chunk> {
    let mut out = Vec::new();
    let mut histograms = data.histograms.as_slice();
    let mut start = 0;
    while start < data.timestamps.len() {
        let next_histogram = histograms
            .first()
            .map_or(data.timestamps.len(), |(position, _)| *position as usize);
        if start < next_histogram {
            let end = next_histogram.min(start + SAMPLES_PER_CHUNK);
            out.push(encode_xor_chunk(
                &data.timestamps[start..end],
                &data.values[start..end],
            ));
            start = end;
            continue;
        }

        // Count the consecutive histograms before the next float.
        let adjacent = histograms
            .iter()
            .enumerate()
            .take_while(|(n, (p, _))| *p as usize == start + n)
            .count();
        let count =
            count_histograms_fitting_one_chunk(&histograms[..adjacent.min(SAMPLES_PER_CHUNK)]);
        out.push(encode_histogram_chunk(
            &data.timestamps[start..start + count],
            &histograms[..count],
        ));
        histograms = &histograms[count..];
        start += count;
    }
    out
}

fn encode_xor_chunk(timestamps: &[i64], values: &[f64]) -> Chunk {
    let mut out = BitWriter::with_header(&(timestamps.len() as u16).to_be_bytes());
    let mut column = XorColumn::new(values[0]);
    let mut previous_delta = 0u64;
    for (index, (timestamp, value)) in timestamps.iter().zip(values).enumerate() {
        if index == 0 {
            out.write_uvarint(crate::wire_write::encode_zigzag(*timestamp));
            out.write_bits(value.to_bits(), 64);
            continue;
        }

        let delta = timestamp.wrapping_sub(timestamps[index - 1]) as u64;
        if index == 1 {
            out.write_uvarint(delta);
        } else {
            let delta_of_delta = delta.wrapping_sub(previous_delta) as i64;
            match delta_of_delta {
                0 => out.write_bits(0, 1),
                _ if fits_in_bits(delta_of_delta, 14) => {
                    out.write_bits(0b10, 2);
                    out.write_bits(delta_of_delta as u64, 14);
                }
                _ if fits_in_bits(delta_of_delta, 17) => {
                    out.write_bits(0b110, 3);
                    out.write_bits(delta_of_delta as u64, 17);
                }
                _ if fits_in_bits(delta_of_delta, 20) => {
                    out.write_bits(0b1110, 4);
                    out.write_bits(delta_of_delta as u64, 20);
                }
                _ => {
                    out.write_bits(0b1111, 4);
                    out.write_bits(delta_of_delta as u64, 64);
                }
            }
        }

        previous_delta = delta;
        out.write_xor_float(&mut column, *value);
    }
    build_chunk_from_encoded_bits(timestamps, ChunkKind::Xor, out)
}

fn build_chunk_from_encoded_bits(timestamps: &[i64], kind: ChunkKind, out: BitWriter) -> Chunk {
    let last = timestamps[timestamps.len() - 1];
    Chunk {
        min_time: timestamps[0],
        max_time: last,
        kind,
        bytes: out.into_bytes(),
    }
}

/// Returns how many of the leading `histograms` can share a chunk.
fn count_histograms_fitting_one_chunk(histograms: &[(u32, Arc<Histogram>)]) -> usize {
    let shares_chunk =
        |pair: &[(u32, Arc<Histogram>)]| can_histograms_share_chunk(&pair[0].1, &pair[1].1);
    1 + histograms
        .windows(2)
        .take_while(|pair| shares_chunk(pair))
        .count()
}

/// Returns whether `next` can follow `previous` in the same chunk. Readers assume that all
/// histograms of a chunk share the layout of the first, and that there is no counter reset between
/// them.
fn can_histograms_share_chunk(previous: &Histogram, next: &Histogram) -> bool {
    if previous.is_stale() || next.is_stale() {
        return previous.is_stale()
            && next.is_stale()
            && is_integer_histogram(previous) == is_integer_histogram(next);
    }

    let bounds = |h: &Histogram| {
        h.custom_values
            .as_deref()
            .unwrap_or(&[])
            .iter()
            .map(|b| b.to_bits())
            .collect::<Vec<_>>()
    };
    let same_layout = is_integer_histogram(previous) == is_integer_histogram(next)
        && previous.schema == next.schema
        && previous.zero_threshold.to_bits() == next.zero_threshold.to_bits()
        && previous.positive_spans == next.positive_spans
        && previous.negative_spans == next.negative_spans
        && bounds(previous) == bounds(next);
    if !same_layout {
        return false;
    }

    let is_gauge = |h: &Histogram| h.reset_hint == ResetHint::Gauge;
    if is_gauge(previous) || is_gauge(next) {
        return is_gauge(previous) && is_gauge(next);
    }

    let is_non_decreasing = |a: &[f64], b: &[f64]| a.iter().zip(b).all(|(a, b)| b >= a);
    next.reset_hint != ResetHint::Reset
        && next.count >= previous.count
        && next.zero_count >= previous.zero_count
        && is_non_decreasing(&previous.positive_buckets, &next.positive_buckets)
        && is_non_decreasing(&previous.negative_buckets, &next.negative_buckets)
}

fn encode_histogram_chunk(timestamps: &[i64], histograms: &[(u32, Arc<Histogram>)]) -> Chunk {
    let samples: Vec<&Histogram> = histograms
        .iter()
        .map(|(_, histogram)| histogram.as_ref())
        .collect();
    let hint = match samples[0].reset_hint {
        ResetHint::Unknown => 0b0000_0000,
        ResetHint::Reset => 0b1000_0000,
        ResetHint::NotReset => 0b0100_0000,
        ResetHint::Gauge => 0b1100_0000,
    };
    let [high, low] = (samples.len() as u16).to_be_bytes();
    let mut out = BitWriter::with_header(&[high, low, hint]);

    // A staleness marker is written without buckets, even if it has some.
    let marker = Histogram {
        sum: samples[0].sum,
        ..Histogram::default()
    };
    write_bucket_layout(
        &mut out,
        if samples[0].is_stale() {
            &marker
        } else {
            samples[0]
        },
    );

    let is_integer = is_integer_histogram(samples[0]);
    if is_integer {
        write_integer_histograms(&mut out, timestamps, &samples);
    } else {
        write_float_histograms(&mut out, timestamps, &samples);
    }
    build_chunk_from_encoded_bits(
        timestamps,
        if is_integer {
            ChunkKind::Histogram
        } else {
            ChunkKind::FloatHistogram
        },
        out,
    )
}

fn write_bucket_layout(out: &mut BitWriter, histogram: &Histogram) {
    write_zero_threshold(out, histogram.zero_threshold);
    out.write_varbit(i64::from(histogram.schema));
    for spans in [&histogram.positive_spans, &histogram.negative_spans] {
        out.write_varbit_unsigned(spans.len() as u64);
        for Span { offset, length } in spans {
            out.write_varbit_unsigned(u64::from(*length));
            out.write_varbit(i64::from(*offset));
        }
    }
    if histogram.has_custom_buckets() {
        let bounds = histogram.custom_values.as_deref().unwrap_or(&[]);
        out.write_varbit_unsigned(bounds.len() as u64);
        for bound in bounds {
            write_custom_bound(out, *bound);
        }
    }
}

/// Writes a zero threshold: one byte for zero and for powers of two from 2^-243 to 2^10, otherwise
/// nine bytes.
fn write_zero_threshold(out: &mut BitWriter, threshold: f64) {
    let bits = threshold.to_bits();
    let exponent = (bits >> 52) as i64 - 1022;
    if threshold == 0.0 {
        out.write_byte(0);
    } else if bits << 12 == 0 && (-242..=11).contains(&exponent) {
        out.write_byte((exponent + 243) as u8);
    } else {
        out.write_byte(255);
        out.write_bits(bits, 64);
    }
}

/// Writes a custom bucket bound. A multiple of 0.001 up to 33,554.43 takes at most four bytes, and
/// any other value takes one bit plus eight bytes.
fn write_custom_bound(out: &mut BitWriter, bound: f64) {
    let thousandths = bound * 1000.0;
    if (0.0..=33_554_430.0).contains(&thousandths) && thousandths.round() / 1000.0 == bound {
        out.write_varbit_unsigned(thousandths.round() as u64 + 1);
    } else {
        out.write_bits(0, 1);
        out.write_bits(bound.to_bits(), 64);
    }
}

/// The delta-of-delta encoding state of an integer column.
#[derive(Clone, Copy, Debug, Default)]
struct IntegerColumn {
    value: i64,
    delta: i64,
}

impl IntegerColumn {
    fn write_delta_of_delta(&mut self, out: &mut BitWriter, value: i64) {
        let delta = value.wrapping_sub(self.value);
        out.write_varbit(delta.wrapping_sub(self.delta));
        *self = Self { value, delta };
    }
}

fn write_integer_histograms(out: &mut BitWriter, timestamps: &[i64], histograms: &[&Histogram]) {
    let buckets = |h: &Histogram| -> Vec<i64> {
        bucket_deltas(&h.positive_buckets)
            .chain(bucket_deltas(&h.negative_buckets))
            .collect()
    };
    let first = histograms[0];
    let is_stale = first.is_stale();
    let column = |value: i64| IntegerColumn { value, delta: 0 };
    let (count, zero) = if is_stale {
        (0, 0)
    } else {
        (first.count as i64, first.zero_count as i64)
    };
    let mut time = column(timestamps[0]);
    let mut count = column(count);
    let mut zero = column(zero);
    let mut sum = XorColumn::new(first.sum);

    out.write_varbit(time.value);
    out.write_varbit_unsigned(count.value as u64);
    out.write_varbit_unsigned(zero.value as u64);
    out.write_bits(first.sum.to_bits(), 64);
    let mut columns: Vec<IntegerColumn> = if is_stale {
        Vec::new()
    } else {
        buckets(first).into_iter().map(column).collect()
    };
    for bucket in &columns {
        out.write_varbit(bucket.value);
    }

    for (timestamp, histogram) in timestamps.iter().zip(histograms).skip(1) {
        time.write_delta_of_delta(out, *timestamp);
        if is_stale {
            out.write_varbit(0);
            out.write_varbit(0);
            out.write_xor_float(&mut sum, histogram.sum);
            continue;
        }
        count.write_delta_of_delta(out, histogram.count as i64);
        zero.write_delta_of_delta(out, histogram.zero_count as i64);
        out.write_xor_float(&mut sum, histogram.sum);
        for (bucket, value) in columns.iter_mut().zip(buckets(histogram)) {
            bucket.write_delta_of_delta(out, value);
        }
    }
}

fn write_float_histograms(out: &mut BitWriter, timestamps: &[i64], histograms: &[&Histogram]) {
    let values = |h: &Histogram| -> Vec<f64> {
        if h.is_stale() {
            return vec![0.0, 0.0, h.sum];
        }
        let head = [h.count, h.zero_count, h.sum];
        head.iter()
            .chain(&h.positive_buckets)
            .chain(&h.negative_buckets)
            .copied()
            .collect()
    };

    let mut time = IntegerColumn {
        value: timestamps[0],
        delta: 0,
    };
    out.write_varbit(time.value);
    let mut columns: Vec<XorColumn> = values(histograms[0])
        .into_iter()
        .map(|value| {
            out.write_bits(value.to_bits(), 64);
            XorColumn::new(value)
        })
        .collect();

    for (timestamp, histogram) in timestamps.iter().zip(histograms).skip(1) {
        time.write_delta_of_delta(out, *timestamp);
        for (column, value) in columns.iter_mut().zip(values(histogram)) {
            out.write_xor_float(column, value);
        }
    }
}
