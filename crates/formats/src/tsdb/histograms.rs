//! Decodes the four encodings of native histograms: integer or float counts, with or without start
//! timestamps.

use model::histogram::{ResetHint, Span};
use model::{Histogram, STALE_NAN_BITS};

use super::Problem;
use super::bits::{BitReader, XorColumn};
use super::chunk::{DeltaColumn, SampleSink, StartTimestampDecoder};

/// The maximum number of buckets, spans or custom boundaries of a native histogram, the same as in
/// a write request.
const MAX_BUCKETS: u64 = 65_536;
/// The counter reset header of a chunk of gauge histograms.
const GAUGE_RESET_HEADER: u64 = 0b11;

#[derive(Clone, Copy, Debug)]
pub(super) struct HistogramEncoding {
    pub(super) has_integer_counts: bool,
    pub(super) has_starts: bool,
}

/// The columns of a histogram chunk: the count, the zero count, and then the positive and the
/// negative buckets.
enum Counts {
    /// The columns of an integer histogram. Each bucket is stored as the delta from the previous
    /// bucket on the same side of zero.
    Integers(Vec<DeltaColumn>),
    Floats(Vec<XorColumn>),
}

pub(super) fn decode_histogram_chunk(
    bits: &mut BitReader<'_>,
    encoding: HistogramEncoding,
    max_bytes: usize,
    out: &mut SampleSink<'_>,
) -> Result<(), Problem> {
    let count_field = bits.read_bits(16)?;
    let flags_byte = bits.read_bits(8)?;
    let (count, reset_header, mut starts) = if encoding.has_starts {
        (
            count_field & 0x3fff,
            count_field >> 14,
            StartTimestampDecoder::new(flags_byte),
        )
    } else {
        (
            count_field,
            flags_byte >> 6,
            StartTimestampDecoder::default(),
        )
    };
    if count == 0 {
        return Ok(());
    }

    let layout = Histogram {
        integer: encoding.has_integer_counts,
        ..read_bucket_layout(bits)?
    };
    let positive_count = count_buckets_in_histogram_spans(&layout.positive_spans)?;
    let negative_count = count_buckets_in_histogram_spans(&layout.negative_spans)?;
    let columns = 2 + positive_count + negative_count;
    if columns > bits.remaining_bits() {
        return Err("a chunk ends too early");
    }
    if (layout.memory_bytes() + 8 * columns).saturating_mul(count as usize) > max_bytes {
        return Err("a chunk of histograms is too large");
    }

    let mut counts = match encoding.has_integer_counts {
        true => Counts::Integers(vec![DeltaColumn::default(); columns]),
        false => Counts::Floats(vec![XorColumn::default(); columns]),
    };
    let mut time = DeltaColumn::default();
    let mut sum = XorColumn::default();
    for index in 0..count {
        if index == 0 {
            time = DeltaColumn::new(bits.read_varbit()?);
            counts.read_first_histogram_counts(bits, 0..2)?;
            sum = XorColumn::new(bits.read_bits(64)?);
            counts.read_first_histogram_counts(bits, 2..columns)?;
        } else {
            time.apply_delta_of_delta(bits.read_varbit()?);
            counts.read_next_histogram_counts(bits, 0..2)?;
            bits.read_xor_float(&mut sum)?;
            if sum.bits != STALE_NAN_BITS {
                counts.read_next_histogram_counts(bits, 2..columns)?;
            }
        }

        let start = starts.read_start_timestamp(bits, index, time.value)?;
        if !(out.keep)(time.value) {
            continue;
        }

        let histogram = if sum.bits == STALE_NAN_BITS {
            Histogram {
                integer: encoding.has_integer_counts,
                ..Histogram::stale_marker()
            }
        } else {
            Histogram {
                // Like Prometheus, ignore the header's reset hint for the first sample. It refers
                // to the previous chunk and may be wrong after a compaction.
                reset_hint: match (reset_header, index) {
                    (GAUGE_RESET_HEADER, _) => ResetHint::Gauge,
                    (_, 0) => ResetHint::Unknown,
                    _ => ResetHint::NotReset,
                },
                count: counts.histogram_count_at(0),
                zero_count: counts.histogram_count_at(1),
                sum: f64::from_bits(sum.bits),
                positive_buckets: counts.bucket_counts(2..2 + positive_count),
                negative_buckets: counts.bucket_counts(2 + positive_count..columns),
                ..layout.clone()
            }
        };
        out.push_histogram(time.value, histogram, start)?;
    }
    Ok(())
}

impl Counts {
    fn read_first_histogram_counts(
        &mut self,
        bits: &mut BitReader<'_>,
        columns: std::ops::Range<usize>,
    ) -> Result<(), Problem> {
        for column in columns {
            match self {
                Self::Integers(values) if column < 2 => {
                    values[column] = DeltaColumn::new(bits.read_varbit_unsigned()? as i64)
                }
                Self::Integers(values) => values[column] = DeltaColumn::new(bits.read_varbit()?),
                Self::Floats(values) => values[column] = XorColumn::new(bits.read_bits(64)?),
            }
        }
        Ok(())
    }

    fn read_next_histogram_counts(
        &mut self,
        bits: &mut BitReader<'_>,
        columns: std::ops::Range<usize>,
    ) -> Result<(), Problem> {
        for column in columns {
            match self {
                Self::Integers(values) => values[column].apply_delta_of_delta(bits.read_varbit()?),
                Self::Floats(values) => bits.read_xor_float(&mut values[column])?,
            }
        }
        Ok(())
    }

    fn histogram_count_at(&self, column: usize) -> f64 {
        match self {
            Self::Integers(values) => values[column].value as u64 as f64,
            Self::Floats(values) => f64::from_bits(values[column].bits),
        }
    }

    fn bucket_counts(&self, columns: std::ops::Range<usize>) -> Vec<f64> {
        match self {
            Self::Integers(values) => {
                let mut count = 0i64;
                let absolute = |column: &DeltaColumn| {
                    count = count.wrapping_add(column.value);
                    count as f64
                };
                values[columns].iter().map(absolute).collect()
            }
            Self::Floats(values) => values[columns]
                .iter()
                .map(|column| f64::from_bits(column.bits))
                .collect(),
        }
    }
}

/// Reads the bucket layout shared by all histograms of a chunk.
fn read_bucket_layout(bits: &mut BitReader<'_>) -> Result<Histogram, Problem> {
    let zero_threshold = match bits.read_bits(8)? {
        0 => 0.0,
        255 => f64::from_bits(bits.read_bits(64)?),
        // Any other byte encodes the zero threshold 2^(byte − 244).
        byte => f64::from_bits((byte + 1023 - 244) << 52),
    };
    let schema =
        i8::try_from(bits.read_varbit()?).map_err(|_| "a histogram has an unknown schema")?;
    let positive_spans = read_length_prefixed_list(bits, read_histogram_bucket_span)?;
    let negative_spans = read_length_prefixed_list(bits, read_histogram_bucket_span)?;

    let mut layout = Histogram {
        zero_threshold,
        schema,
        positive_spans,
        negative_spans,
        ..Histogram::default()
    };
    if layout.has_custom_buckets() {
        layout.custom_values =
            Some(read_length_prefixed_list(bits, read_custom_bucket_boundary)?.into());
    }
    Ok(layout)
}

fn read_length_prefixed_list<T>(
    bits: &mut BitReader<'_>,
    read_item: fn(&mut BitReader<'_>) -> Result<T, Problem>,
) -> Result<Vec<T>, Problem> {
    match bits.read_varbit_unsigned()? {
        count @ ..=MAX_BUCKETS => (0..count).map(|_| read_item(bits)).collect(),
        _ => Err("a histogram has too many buckets"),
    }
}

fn read_histogram_bucket_span(bits: &mut BitReader<'_>) -> Result<Span, Problem> {
    match (
        u32::try_from(bits.read_varbit_unsigned()?),
        i32::try_from(bits.read_varbit()?),
    ) {
        (Ok(length), Ok(offset)) => Ok(Span { offset, length }),
        _ => Err("a histogram has an invalid span"),
    }
}

fn read_custom_bucket_boundary(bits: &mut BitReader<'_>) -> Result<f64, Problem> {
    Ok(match bits.read_varbit_unsigned()? {
        0 => f64::from_bits(bits.read_bits(64)?),
        thousandths => (thousandths - 1) as f64 / 1000.0,
    })
}

fn count_buckets_in_histogram_spans(spans: &[Span]) -> Result<usize, Problem> {
    match spans.iter().map(|span| u64::from(span.length)).sum() {
        count @ ..=MAX_BUCKETS => Ok(count as usize),
        _ => Err("a histogram has too many buckets"),
    }
}
