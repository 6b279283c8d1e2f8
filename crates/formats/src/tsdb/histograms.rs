//! Decodes the four encodings of native histograms: integer or float counts, with or without start timestamps.

use model::histogram::{ResetHint, Span};
use model::{Histogram, STALE_NAN_BITS};

use super::Problem;
use super::bits::{BitReader, XorColumn};
use super::chunk::{DeltaColumn, Output, Starts};

/// More buckets, spans or boundaries than a write request may have.
const MAX_BUCKETS: u64 = 65_536;
/// The counter reset header of a chunk of gauge histograms.
const GAUGE: u64 = 0b11;

#[derive(Clone, Copy, Debug)]
pub(super) struct Kind {
    pub(super) integer: bool,
    pub(super) has_starts: bool,
}

/// The count, the zero count, and then the positive and the negative buckets.
enum Counts {
    /// A bucket is the difference to the one before it on its side.
    Integers(Vec<DeltaColumn>),
    Floats(Vec<XorColumn>),
}

pub(super) fn decode(
    bits: &mut BitReader<'_>,
    kind: Kind,
    limit: usize,
    out: &mut Output<'_>,
) -> Result<(), Problem> {
    let (first, second) = (bits.bits(16)?, bits.bits(8)?);
    let (count, reset_header, mut starts) = if kind.has_starts {
        (first & 0x3fff, first >> 14, Starts::new(second))
    } else {
        (first, second >> 6, Starts::default())
    };
    if count == 0 {
        return Ok(());
    }
    let layout = Histogram { integer: kind.integer, ..layout(bits)? };
    let (positive, negative) = (buckets(&layout.positive_spans)?, buckets(&layout.negative_spans)?);
    let columns = 2 + positive + negative;
    if columns > bits.left() {
        return Err("a chunk ends too early");
    }
    if (layout.memory() + 8 * columns).saturating_mul(count as usize) > limit {
        return Err("a chunk of histograms is too large");
    }
    let mut counts = match kind.integer {
        true => Counts::Integers(vec![DeltaColumn::default(); columns]),
        false => Counts::Floats(vec![XorColumn::default(); columns]),
    };
    let (mut time, mut sum) = (DeltaColumn::default(), XorColumn::default());
    for number in 0..count {
        if number == 0 {
            time = DeltaColumn::new(bits.varbit()?);
            counts.read_first(bits, 0..2)?;
            sum = XorColumn::new(bits.bits(64)?);
            counts.read_first(bits, 2..columns)?;
        } else {
            time.advance(bits.varbit()?);
            counts.read_next(bits, 0..2)?;
            bits.xor(&mut sum)?;
            if sum.bits != STALE_NAN_BITS {
                counts.read_next(bits, 2..columns)?;
            }
        }
        let start = starts.next(bits, number, time.value)?;
        if !(out.keep)(time.value) {
            continue;
        }
        let histogram = if sum.bits == STALE_NAN_BITS {
            Histogram { integer: kind.integer, ..Histogram::stale() }
        } else {
            Histogram {
                // What a header says about the chunk before may be untrue after a compaction, so Prometheus ignores it too.
                reset_hint: match (reset_header, number) {
                    (GAUGE, _) => ResetHint::Gauge,
                    (_, 0) => ResetHint::Unknown,
                    _ => ResetHint::NotReset,
                },
                count: counts.total(0),
                zero_count: counts.total(1),
                sum: f64::from_bits(sum.bits),
                positive_buckets: counts.side(2..2 + positive),
                negative_buckets: counts.side(2 + positive..columns),
                ..layout.clone()
            }
        };
        out.histogram(time.value, histogram, start)?;
    }
    Ok(())
}

impl Counts {
    fn read_first(
        &mut self,
        bits: &mut BitReader<'_>,
        columns: std::ops::Range<usize>,
    ) -> Result<(), Problem> {
        for at in columns {
            match self {
                Self::Integers(all) if at < 2 => all[at] = DeltaColumn::new(bits.varbit_unsigned()? as i64),
                Self::Integers(all) => all[at] = DeltaColumn::new(bits.varbit()?),
                Self::Floats(all) => all[at] = XorColumn::new(bits.bits(64)?),
            }
        }
        Ok(())
    }

    fn read_next(
        &mut self,
        bits: &mut BitReader<'_>,
        columns: std::ops::Range<usize>,
    ) -> Result<(), Problem> {
        for at in columns {
            match self {
                Self::Integers(all) => all[at].advance(bits.varbit()?),
                Self::Floats(all) => bits.xor(&mut all[at])?,
            }
        }
        Ok(())
    }

    fn total(&self, column: usize) -> f64 {
        match self {
            Self::Integers(all) => all[column].value as u64 as f64,
            Self::Floats(all) => f64::from_bits(all[column].bits),
        }
    }

    fn side(&self, columns: std::ops::Range<usize>) -> Vec<f64> {
        match self {
            Self::Integers(all) => {
                let mut count = 0i64;
                let absolute = |column: &DeltaColumn| {
                    count = count.wrapping_add(column.value);
                    count as f64
                };
                all[columns].iter().map(absolute).collect()
            }
            Self::Floats(all) => all[columns].iter().map(|column| f64::from_bits(column.bits)).collect(),
        }
    }
}

/// What all histograms of a chunk have in common.
fn layout(bits: &mut BitReader<'_>) -> Result<Histogram, Problem> {
    let zero_threshold = match bits.bits(8)? {
        0 => 0.0,
        255 => f64::from_bits(bits.bits(64)?),
        // 2^(byte − 244)
        byte => f64::from_bits((byte + 1023 - 244) << 52),
    };
    let schema = i8::try_from(bits.varbit()?).map_err(|_| "a histogram has an unknown schema")?;
    let (positive_spans, negative_spans) = (list(bits, span)?, list(bits, span)?);
    let mut layout =
        Histogram { zero_threshold, schema, positive_spans, negative_spans, ..Histogram::default() };
    if layout.has_custom_buckets() {
        layout.custom_values = Some(list(bits, boundary)?.into());
    }
    Ok(layout)
}

fn list<T>(
    bits: &mut BitReader<'_>,
    item: fn(&mut BitReader<'_>) -> Result<T, Problem>,
) -> Result<Vec<T>, Problem> {
    match bits.varbit_unsigned()? {
        count @ ..=MAX_BUCKETS => (0..count).map(|_| item(bits)).collect(),
        _ => Err("a histogram has too many buckets"),
    }
}

fn span(bits: &mut BitReader<'_>) -> Result<Span, Problem> {
    match (u32::try_from(bits.varbit_unsigned()?), i32::try_from(bits.varbit()?)) {
        (Ok(length), Ok(offset)) => Ok(Span { offset, length }),
        _ => Err("a histogram has an invalid span"),
    }
}

fn boundary(bits: &mut BitReader<'_>) -> Result<f64, Problem> {
    Ok(match bits.varbit_unsigned()? {
        0 => f64::from_bits(bits.bits(64)?),
        thousandths => (thousandths - 1) as f64 / 1000.0,
    })
}

fn buckets(spans: &[Span]) -> Result<usize, Problem> {
    match spans.iter().map(|span| u64::from(span.length)).sum() {
        count @ ..=MAX_BUCKETS => Ok(count as usize),
        _ => Err("a histogram has too many buckets"),
    }
}
