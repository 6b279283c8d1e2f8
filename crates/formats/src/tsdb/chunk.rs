//! Decodes Prometheus TSDB chunks of any encoding. This file has the float encodings, and the start
//! timestamps that XOR2 and the two newer histogram encodings share.

use std::sync::Arc;

use model::seam::SeriesData;
use model::{Histogram, STALE_NAN_BITS};

use super::bits::{BitReader, XorColumn};
use super::{BlockError, Problem, corruption_error_at, histograms};

/// A `limit` for [`decode_tsdb_chunk`] that no chunk written by Prometheus reaches.
pub const MAX_DECODED_CHUNK: usize = 256 << 20;

/// Decodes a chunk and appends the samples whose timestamps `keep` accepts to `into`. `encoding` is
/// the encoding number used by segments and remote read. `limit` is the maximum decoded size of
/// histograms in bytes. Fails unless timestamps strictly increase, including relative to those
/// already in `into`.
pub fn decode_tsdb_chunk(
    encoding: u64,
    bytes: &[u8],
    limit: usize,
    keep: &dyn Fn(i64) -> bool,
    into: &mut SeriesData,
) -> Result<(), BlockError> {
    let mut bits = BitReader::new(bytes);
    let mut out = SampleSink { keep, into };
    match encoding {
        1 => decode_xor_chunk(&mut bits, &mut out),
        4 => decode_xor2_chunk(&mut bits, &mut out),
        2 | 3 | 5 | 6 => {
            let kind = histograms::HistogramEncoding {
                has_integer_counts: matches!(encoding, 2 | 5),
                has_starts: encoding > 4,
            };
            histograms::decode_histogram_chunk(&mut bits, kind, limit, &mut out)
        }
        number => {
            return Err(BlockError::Unsupported {
                what: "chunk encoding",
                number,
            });
        }
    }
    .map_err(corruption_error_at(0))
}

/// Filters decoded samples by timestamp and appends them to a series.
pub(super) struct SampleSink<'a> {
    pub(super) keep: &'a dyn Fn(i64) -> bool,
    into: &'a mut SeriesData,
}

impl SampleSink<'_> {
    #[inline]
    fn push_float_if_timestamp_selected(
        &mut self,
        timestamp: i64,
        bits: u64,
        start: i64,
    ) -> Result<(), Problem> {
        if (self.keep)(timestamp) {
            self.push_sample(timestamp, bits, start)
        } else {
            Ok(())
        }
    }

    /// Appends a histogram sample to the series. The caller must already have checked its timestamp
    /// with `keep`.
    pub(super) fn push_histogram(
        &mut self,
        timestamp: i64,
        histogram: Histogram,
        start: i64,
    ) -> Result<(), Problem> {
        self.push_sample(timestamp, 0, start)?;
        self.into
            .histograms
            .push((self.into.timestamps.len() as u32 - 1, Arc::new(histogram)));
        Ok(())
    }

    #[inline]
    fn push_sample(&mut self, timestamp: i64, bits: u64, start: i64) -> Result<(), Problem> {
        let data = &mut *self.into;
        if data
            .timestamps
            .last()
            .is_some_and(|last| *last >= timestamp)
        {
            return Err("the timestamps of a series do not ascend");
        }
        if start != 0 || !data.starts.is_empty() {
            data.starts.resize(data.timestamps.len(), 0);
            data.starts.push(start);
        }
        data.timestamps.push(timestamp);
        data.values.push(f64::from_bits(bits));
        Ok(())
    }
}

/// The delta-of-delta decoding state of an integer column.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DeltaColumn {
    pub(super) value: i64,
    delta: i64,
}

impl DeltaColumn {
    pub(super) fn new(value: i64) -> Self {
        Self { value, delta: 0 }
    }

    #[inline]
    pub(super) fn apply_delta_of_delta(&mut self, delta_of_delta: i64) {
        self.delta = self.delta.wrapping_add(delta_of_delta);
        self.value = self.value.wrapping_add(self.delta);
    }
}

/// Decodes the start timestamps of a chunk. They are stored per sample only from the first sample
/// at which they change.
#[derive(Debug, Default)]
pub(super) struct StartTimestampDecoder {
    is_first_known: bool,
    /// The index of the first sample at which the start timestamp changes, or 0 if it never does.
    first_change: u64,
    start: i64,
    /// The previous sample's timestamp minus the current start timestamp, in milliseconds.
    distance: i64,
    previous_timestamp: i64,
}

impl StartTimestampDecoder {
    pub(super) fn new(header: u64) -> Self {
        Self {
            is_first_known: header & 0x80 != 0,
            first_change: header & 0x7f,
            ..Self::default()
        }
    }

    /// Reads the start timestamp of sample `index`, whose other fields were just read. Returns 0 if
    /// it is unknown.
    #[inline]
    pub(super) fn read_start_timestamp(
        &mut self,
        bits: &mut BitReader<'_>,
        index: u64,
        timestamp: i64,
    ) -> Result<i64, Problem> {
        if index == 0 && self.is_first_known {
            self.start = timestamp.wrapping_sub(bits.read_varint()?);
        } else if self.first_change != 0 && index >= self.first_change {
            self.distance = self.distance.wrapping_add(bits.read_varbit()?);
            self.start = self.previous_timestamp.wrapping_sub(self.distance);
        }
        self.previous_timestamp = timestamp;
        Ok(self.start)
    }
}

fn decode_xor_chunk(bits: &mut BitReader<'_>, out: &mut SampleSink<'_>) -> Result<(), Problem> {
    let mut time = DeltaColumn::default();
    let mut value = XorColumn::default();
    for index in 0..bits.read_bits(16)? {
        if index == 0 {
            (time, value) = (
                DeltaColumn::new(bits.read_varint()?),
                XorColumn::new(bits.read_bits(64)?),
            );
        } else {
            time.apply_delta_of_delta(if index == 1 {
                bits.read_uvarint()? as i64
            } else {
                let ones = bits.read_unary_prefix(4)?;
                bits.read_signed_bits_with_shifted_range([0, 14, 17, 20, 64][ones as usize])?
            });
            bits.read_xor_float(&mut value)?;
        }
        out.push_float_if_timestamp_selected(time.value, value.bits, 0)?;
    }
    Ok(())
}

/// Decodes an XOR2 chunk. Unlike in XOR, staleness markers have dedicated codes, and values are
/// XORed with the last non-stale value.
fn decode_xor2_chunk(bits: &mut BitReader<'_>, out: &mut SampleSink<'_>) -> Result<(), Problem> {
    let count = bits.read_bits(16)?;
    let mut starts = StartTimestampDecoder::new(bits.read_bits(8)?);
    let mut time = DeltaColumn::default();
    let mut column = XorColumn::default();

    for index in 0..count {
        let value = if index == 0 {
            time = DeltaColumn::new(bits.read_varint()?);
            let first = bits.read_bits(64)?;
            if first != STALE_NAN_BITS {
                column.bits = first;
            }
            first
        } else {
            let (delta_of_delta, value) = if index == 1 {
                (
                    bits.read_uvarint()? as i64,
                    read_xor2_value(bits, &mut column)?,
                )
            } else {
                read_xor2_sample(bits, &mut column)?
            };
            time.apply_delta_of_delta(delta_of_delta);
            value
        };
        out.push_float_if_timestamp_selected(
            time.value,
            value,
            starts.read_start_timestamp(bits, index, time.value)?,
        )?;
    }
    Ok(())
}

/// Reads the timestamp's delta of delta and the value of an XOR2 sample. From the third sample on,
/// one prefix code selects the encoding of both.
#[inline]
fn read_xor2_sample(
    bits: &mut BitReader<'_>,
    column: &mut XorColumn,
) -> Result<(i64, u64), Problem> {
    Ok(match bits.read_unary_prefix(5)? {
        0 => (0, column.bits),
        1 => {
            let has_new_window = bits.read_bits(1)? == 1;
            bits.read_nonzero_xor(column, has_new_window)?;
            (0, column.bits)
        }
        5 => (0, STALE_NAN_BITS),
        ones => (
            bits.read_signed_bits([13, 20, 64][ones as usize - 2])?,
            read_xor2_value(bits, column)?,
        ),
    })
}

fn read_xor2_value(bits: &mut BitReader<'_>, column: &mut XorColumn) -> Result<u64, Problem> {
    match bits.read_unary_prefix(3)? {
        0 => {}
        3 => return Ok(STALE_NAN_BITS),
        ones => bits.read_nonzero_xor(column, ones == 2)?,
    }
    Ok(column.bits)
}
