//! Decodes a chunk of any encoding; here the floats, and the start timestamps that the three newer encodings share.

use std::sync::Arc;

use model::seam::SeriesData;
use model::{Histogram, STALE_NAN_BITS};

use super::bits::{BitReader, XorColumn};
use super::{BlockError, Problem, corrupt, histograms};

/// A `limit` for [`decode_chunk`] that no chunk of Prometheus reaches.
pub const MAX_DECODED_CHUNK: usize = 256 << 20;

/// Appends the samples of a chunk to `into`, those whose timestamps `keep` accepts. `encoding` is the number that segments and
/// remote read give it. Histograms may take `limit` bytes. Fails unless timestamps ascend, also after those in `into`.
pub fn decode_chunk(
    encoding: u64,
    bytes: &[u8],
    limit: usize,
    keep: &dyn Fn(i64) -> bool,
    into: &mut SeriesData,
) -> Result<(), BlockError> {
    let (mut bits, mut out) = (BitReader::new(bytes), Output { keep, into });
    match encoding {
        1 => xor(&mut bits, &mut out),
        4 => xor2(&mut bits, &mut out),
        2 | 3 | 5 | 6 => {
            let kind = histograms::Kind { integer: matches!(encoding, 2 | 5), has_starts: encoding > 4 };
            histograms::decode(&mut bits, kind, limit, &mut out)
        }
        number => return Err(BlockError::Unsupported { what: "chunk encoding", number }),
    }
    .map_err(corrupt(0))
}

/// Takes decoded samples.
pub(super) struct Output<'a> {
    pub(super) keep: &'a dyn Fn(i64) -> bool,
    into: &'a mut SeriesData,
}

impl Output<'_> {
    #[inline]
    fn float(&mut self, timestamp: i64, bits: u64, start: i64) -> Result<(), Problem> {
        if (self.keep)(timestamp) { self.push(timestamp, bits, start) } else { Ok(()) }
    }

    /// Appends a histogram that is to be kept.
    pub(super) fn histogram(
        &mut self,
        timestamp: i64,
        histogram: Histogram,
        start: i64,
    ) -> Result<(), Problem> {
        self.push(timestamp, 0, start)?;
        self.into.histograms.push((self.into.stamps.len() as u32 - 1, Arc::new(histogram)));
        Ok(())
    }

    #[inline]
    fn push(&mut self, timestamp: i64, bits: u64, start: i64) -> Result<(), Problem> {
        let data = &mut *self.into;
        if data.stamps.last().is_some_and(|last| *last >= timestamp) {
            return Err("the timestamps of a series do not ascend");
        }
        if start != 0 || !data.starts.is_empty() {
            data.starts.resize(data.stamps.len(), 0);
            data.starts.push(start);
        }
        data.stamps.push(timestamp);
        data.values.push(f64::from_bits(bits));
        Ok(())
    }
}

/// A column of integers, stored as changes of their differences.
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
    pub(super) fn advance(&mut self, change: i64) {
        self.delta = self.delta.wrapping_add(change);
        self.value = self.value.wrapping_add(self.delta);
    }
}

/// The start timestamps of a chunk. They are stored only from the first sample on at which they change.
#[derive(Debug, Default)]
pub(super) struct Starts {
    is_first_known: bool,
    /// 0 = never.
    first_change: u64,
    start: i64,
    /// From `start` to the timestamp of the sample before.
    distance: i64,
    previous_timestamp: i64,
}

impl Starts {
    pub(super) fn new(header: u64) -> Self {
        Self { is_first_known: header & 0x80 != 0, first_change: header & 0x7f, ..Self::default() }
    }

    /// The start timestamp of sample `number`, whose other fields were just read; 0 = unknown.
    #[inline]
    pub(super) fn next(
        &mut self,
        bits: &mut BitReader<'_>,
        number: u64,
        timestamp: i64,
    ) -> Result<i64, Problem> {
        if number == 0 && self.is_first_known {
            self.start = timestamp.wrapping_sub(bits.varint()?);
        } else if self.first_change != 0 && number >= self.first_change {
            self.distance = self.distance.wrapping_add(bits.varbit()?);
            self.start = self.previous_timestamp.wrapping_sub(self.distance);
        }
        self.previous_timestamp = timestamp;
        Ok(self.start)
    }
}

fn xor(bits: &mut BitReader<'_>, out: &mut Output<'_>) -> Result<(), Problem> {
    let (mut time, mut value) = (DeltaColumn::default(), XorColumn::default());
    for number in 0..bits.bits(16)? {
        if number == 0 {
            (time, value) = (DeltaColumn::new(bits.varint()?), XorColumn::new(bits.bits(64)?));
        } else {
            time.advance(if number == 1 {
                bits.uvarint()? as i64
            } else {
                let ones = bits.ones(4)?;
                bits.shifted([0, 14, 17, 20, 64][ones as usize])?
            });
            bits.xor(&mut value)?;
        }
        out.float(time.value, value.bits, 0)?;
    }
    Ok(())
}

/// Unlike in XOR, staleness markers have codes of their own, and differences refer to the last other value.
fn xor2(bits: &mut BitReader<'_>, out: &mut Output<'_>) -> Result<(), Problem> {
    let count = bits.bits(16)?;
    let mut starts = Starts::new(bits.bits(8)?);
    let (mut time, mut column) = (DeltaColumn::default(), XorColumn::default());
    for number in 0..count {
        let value = if number == 0 {
            time = DeltaColumn::new(bits.varint()?);
            let first = bits.bits(64)?;
            if first != STALE_NAN_BITS {
                column.bits = first;
            }
            first
        } else {
            let (change, value) = if number == 1 {
                (bits.uvarint()? as i64, xor2_value(bits, &mut column)?)
            } else {
                xor2_sample(bits, &mut column)?
            };
            time.advance(change);
            value
        };
        out.float(time.value, value, starts.next(bits, number, time.value)?)?;
    }
    Ok(())
}

/// The change of the interval and the value, which share one prefix from the third sample on.
#[inline]
fn xor2_sample(bits: &mut BitReader<'_>, column: &mut XorColumn) -> Result<(i64, u64), Problem> {
    Ok(match bits.ones(5)? {
        0 => (0, column.bits),
        1 => {
            let has_window = bits.bits(1)? == 1;
            bits.difference(column, has_window)?;
            (0, column.bits)
        }
        5 => (0, STALE_NAN_BITS),
        ones => (bits.signed([13, 20, 64][ones as usize - 2])?, xor2_value(bits, column)?),
    })
}

fn xor2_value(bits: &mut BitReader<'_>, column: &mut XorColumn) -> Result<u64, Problem> {
    match bits.ones(3)? {
        0 => {}
        3 => return Ok(STALE_NAN_BITS),
        ones => bits.difference(column, ones == 2)?,
    }
    Ok(column.bits)
}
