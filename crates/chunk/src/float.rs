//! Encodes float columns (the consecutive sample values of one series) and chooses their encoding.
//! Values that would defeat an encoding (NaN, infinities, −0, the staleness marker, occasional
//! values with too many digits) are stored separately as exceptions.
//!
//! ```text
//! constant      tag | the bits, big endian, without trailing zero bytes
//! decimal       packed integers (pack.rs); value = integer / 10^exponent
//! near decimal  the same, then packed integers: how many floats further the value is (sums of decimals drift so)
//! ordered bits  packed integers whose order is that of the floats
//! raw           tag | 8 bytes a value, little endian
//!
//! exceptions    number of runs varint, then for each run
//!               gap since the run before varint | kind:4, length - 1:4 | [length - 16 varint] [8 bytes]
//! ```

use std::ops::Range;

use crate::bytes::{Reader, push_varint, reject_trailing_bytes};
use crate::{ChunkError, Encoder, decimal, pack};

/// The encoding of a column, stored in the low four bits of its first byte. 4 is a reference to
/// another column (see the page format); 5 and 7 are reserved for families of histogram buckets and
/// for pco.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Tag {
    /// All rows of the column have the same bit pattern.
    Constant = 0,
    /// The values are short decimals, stored as integers scaled by a power of ten.
    Decimal = 1,
    /// The nearest decimals as scaled integers, plus each value's small distance from its decimal.
    NearDecimal = 2,
    /// The bits of the floats, mapped to integers that sort in the same order.
    OrderedBits = 3,
    /// The values are stored uncompressed, with eight bytes per row.
    Raw = 6,
    /// The values are plain integers, such as timestamps.
    Integers = 8,
}

/// A run of consecutive values in a float column that cannot be encoded as integers, such as NaN.
/// They decode to the float `bits` instead of the value derived from their integers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Exception {
    first_row: usize,
    len: usize,
    bits: u64,
}

/// The bits of common special floats, which are encoded by their index in this table. Index 0 means
/// that the bits follow.
const EXCEPTION_KINDS: [u64; 8] = [
    0,
    model::STALE_NAN_BITS,
    0x7ff8_0000_0000_0001, // Go's NaN
    0x7ff8_0000_0000_0000, // Rust's NaN
    0xfff8_0000_0000_0000, // the result of 0/0 on x86
    0x7ff0_0000_0000_0000, // +Inf
    0xfff0_0000_0000_0000, // -Inf
    0x8000_0000_0000_0000, // -0
];

pub(crate) fn encode_float_column(encoder: &mut Encoder, values: &[f64], out: &mut Vec<u8>) -> Tag {
    let Some(first) = values.first().map(|v| v.to_bits()) else {
        return Tag::Constant;
    };
    if values.iter().all(|v| v.to_bits() == first) {
        out.push(Tag::Constant as u8);
        let bytes = first.to_be_bytes();
        let trailing = first.trailing_zeros() as usize / 8;
        out.extend_from_slice(&bytes[..8 - trailing]);
        return Tag::Constant;
    }

    let start = out.len();
    let mut exception_rows = std::mem::take(&mut encoder.exception_rows);
    let mut tag = Tag::Raw;
    if let Some(exponent) =
        decimal::detect_decimal_exponent(values, &mut encoder.ints, &mut exception_rows)
    {
        tag = Tag::Decimal;
        encoder.write_packed_column(values, &exception_rows, tag, exponent, out);
    }

    if tag == Tag::Raw
        || out.len() - start > 5 * values.len()
        || exception_rows.len() > values.len() / 8
    {
        // The decimal encoding failed or is large, so try the other encodings.
        let mut candidate_bytes = std::mem::take(&mut encoder.candidate_bytes);
        let mut keep_smaller =
            |candidate: Tag, candidate_bytes: &mut Vec<u8>, out: &mut Vec<u8>| {
                if tag == Tag::Raw || candidate_bytes.len() < out.len() - start {
                    tag = candidate;
                    out.truncate(start);
                    out.extend_from_slice(candidate_bytes);
                }
                candidate_bytes.clear();
            };

        candidate_bytes.clear();
        let mut distances = std::mem::take(&mut encoder.distances);
        if let Some(exponent) = approximate_floats_as_decimals(
            values,
            &mut encoder.ints,
            &mut distances,
            &mut exception_rows,
        ) {
            encoder.write_packed_column(
                values,
                &exception_rows,
                Tag::NearDecimal,
                exponent,
                &mut candidate_bytes,
            );
            encoder.packer.encode(
                &distances,
                Tag::Integers as u8,
                0,
                &[],
                &mut candidate_bytes,
            );
            keep_smaller(Tag::NearDecimal, &mut candidate_bytes, out);
        }
        encoder.distances = distances;

        convert_floats_to_sortable_integers(values, &mut encoder.ints, &mut exception_rows);
        encoder.write_packed_column(
            values,
            &exception_rows,
            Tag::OrderedBits,
            0,
            &mut candidate_bytes,
        );
        keep_smaller(Tag::OrderedBits, &mut candidate_bytes, out);
        encoder.candidate_bytes = candidate_bytes;
    }
    encoder.exception_rows = exception_rows;

    if out.len() - start > 8 * values.len() + 1 {
        tag = Tag::Raw;
        out.truncate(start);
        out.push(tag as u8);
        out.extend(values.iter().flat_map(|v| v.to_bits().to_le_bytes()));
    }
    tag
}

/// Like [`encode_float_column`], but several times faster for integers that rise, at the cost of a
/// byte or two.
pub(crate) fn encode_counts_quickly(
    encoder: &mut Encoder,
    values: &[f64],
    out: &mut Vec<u8>,
) -> Tag {
    let Encoder {
        packer,
        ints,
        exception_rows,
        ..
    } = encoder;
    if values.first() < values.last() {
        decimal::scale_floats_to_decimal_integers(values, 0, ints, exception_rows);
        if exception_rows.is_empty() && packer.try_encode_rising(ints, Tag::Decimal as u8, out) {
            return Tag::Decimal;
        }
    }
    encode_float_column(encoder, values, out)
}

impl Encoder {
    /// Appends `self.ints` as a packed column, with the values at `exception_rows` as exceptions.
    fn write_packed_column(
        &mut self,
        values: &[f64],
        exception_rows: &[u32],
        tag: Tag,
        exponent: u8,
        out: &mut Vec<u8>,
    ) {
        self.exceptions.clear();
        for &row in exception_rows {
            let (row, bits) = (row as usize, values[row as usize].to_bits());
            match self.exceptions.last_mut() {
                Some(last) if last.first_row + last.len == row && last.bits == bits => {
                    last.len += 1
                }
                _ => self.exceptions.push(Exception {
                    first_row: row,
                    len: 1,
                    bits,
                }),
            }
        }

        self.exception_bytes.clear();
        encode_special_float_value_runs(&self.exceptions, &mut self.exception_bytes);
        self.packer
            .encode(&self.ints, tag as u8, exponent, &self.exception_bytes, out);
    }
}

/// The maximum distance, in ULPs, between a value and its nearest decimal for the near-decimal
/// encoding to be tried.
const MAX_DECIMAL_ULPS: u64 = 1 << 10;

/// Finds a common exponent at which `values` are close to decimals. Fills `ints` with the nearest
/// decimals, `distances` with the errors in ULPs, and `exception_rows` with the values that have no
/// decimal. Returns `None` if the values are not near decimals.
#[allow(
    clippy::cast_possible_truncation,
    reason = "columns have at most 2^16 rows"
)]
fn approximate_floats_as_decimals(
    values: &[f64],
    ints: &mut Vec<i64>,
    distances: &mut Vec<i64>,
    exception_rows: &mut Vec<u32>,
) -> Option<u8> {
    let distance = |value: f64, decimal: f64| {
        float_bits_to_sortable_integer(value.to_bits())
            .wrapping_sub(float_bits_to_sortable_integer(decimal.to_bits()))
    };

    let mut exponent = 0;
    let mut failures = 0;
    for value in decimal::sample_eight(values) {
        let fits = |e: &u8| {
            decimal::round_to_scaled_decimal_integer(value, *e).is_some_and(|(_, decimal)| {
                distance(value, decimal).unsigned_abs() <= MAX_DECIMAL_ULPS
            })
        };
        if value.is_finite() && !fits(&exponent) {
            match (exponent..=decimal::MAX_EXPONENT).find(fits) {
                Some(found) => exponent = found,
                None => failures += 1,
            }
        }
    }
    if failures > 1 {
        return None;
    }

    ints.clear();
    distances.clear();
    exception_rows.clear();
    let mut last = values
        .iter()
        .find_map(|v| decimal::round_to_scaled_decimal_integer(*v, exponent))
        .map_or(0, |(int, _)| int);
    for (row, &value) in values.iter().enumerate() {
        if let Some((int, decimal)) = decimal::round_to_scaled_decimal_integer(value, exponent) {
            last = int;
            distances.push(distance(value, decimal));
        } else {
            exception_rows.push(row as u32);
            distances.push(0);
        }
        ints.push(last);
    }
    Some(exponent)
}

/// Fills `ints` with integers that sort like the floats in `values`. Values that are not finite are
/// listed in `exception_rows` and repeat a neighbour's integer.
#[allow(
    clippy::cast_possible_truncation,
    reason = "columns have at most 2^16 rows"
)]
fn convert_floats_to_sortable_integers(
    values: &[f64],
    ints: &mut Vec<i64>,
    exception_rows: &mut Vec<u32>,
) {
    ints.clear();
    exception_rows.clear();
    let mut last = values
        .iter()
        .find(|v| v.is_finite())
        .map_or(0, |v| float_bits_to_sortable_integer(v.to_bits()));
    for (row, value) in values.iter().enumerate() {
        if value.is_finite() {
            last = float_bits_to_sortable_integer(value.to_bits());
        } else {
            exception_rows.push(row as u32);
        }
        ints.push(last);
    }
}

/// Maps the bits of a float to an integer that sorts like the float. The mapping is its own
/// inverse.
#[inline]
fn float_bits_to_sortable_integer(bits: u64) -> i64 {
    let sign = bits.cast_signed() >> 63;
    (bits ^ sign.cast_unsigned() >> 1).cast_signed()
}

fn encode_special_float_value_runs(exceptions: &[Exception], out: &mut Vec<u8>) {
    if exceptions.is_empty() {
        return;
    }

    push_varint(out, exceptions.len() as u64);
    let mut end = 0;
    for run in exceptions {
        push_varint(out, (run.first_row - end) as u64);
        end = run.first_row + run.len;
        let kind = (1u8..)
            .zip(&EXCEPTION_KINDS[1..])
            .find(|(_, bits)| **bits == run.bits)
            .map_or(0, |(kind, _)| kind);
        match u8::try_from(run.len - 1) {
            Ok(extra_rows) if extra_rows < 15 => out.push(kind | extra_rows << 4),
            _ => {
                out.push(kind | 0xf0);
                push_varint(out, (run.len - 16) as u64);
            }
        }
        if kind == 0 {
            out.extend_from_slice(&run.bits.to_le_bytes());
        }
    }
}

fn decode_special_float_value_runs(
    reader: &mut Reader<'_>,
    count: usize,
) -> Result<Vec<Exception>, ChunkError> {
    let runs =
        reader.read_bounded_len(count.min(reader.remaining_bytes()), "number of exceptions")?;
    let mut exceptions = Vec::with_capacity(runs);
    let mut end = 0usize;
    for _ in 0..runs {
        let first_row = end + reader.read_bounded_len(count - end, "exception position")?;
        let header = reader.read_u8()?;
        let mut len = usize::from(header >> 4) + 1;
        if len == 16 {
            len += reader.read_bounded_len(count, "length of an exception")?;
        }

        let bits = match header & 15 {
            0 => reader.read_u64_le()?,
            kind => *EXCEPTION_KINDS
                .get(usize::from(kind))
                .ok_or(ChunkError::Invalid("kind of exception"))?,
        };

        end = first_row + len;
        if end > count {
            return Err(ChunkError::Invalid("length of an exception"));
        }
        exceptions.push(Exception {
            first_row,
            len,
            bits,
        });
    }
    Ok(exceptions)
}

/// Decodes the row ranges `runs` of a column of `count` floats and appends them to `out`.
pub(crate) fn decode_float_column(
    bytes: &[u8],
    count: usize,
    runs: &[Range<usize>],
    out: &mut Vec<f64>,
) -> Result<(), ChunkError> {
    if count == 0 {
        return reject_trailing_bytes(bytes);
    }

    let tag = *bytes.first().ok_or(ChunkError::Truncated(0))?;
    let mut reader = Reader::new(bytes);
    let rows = runs.iter().map(Range::len).sum::<usize>();
    match tag & 15 {
        tag if tag == Tag::Decimal as u8
            || tag == Tag::NearDecimal as u8
            || tag == Tag::OrderedBits as u8 => {}
        0 if tag == 0 => {
            let rest = &bytes[1..];
            let mut word = [0; 8];
            word.get_mut(..rest.len())
                .ok_or(ChunkError::Trailing(rest.len().saturating_sub(8)))?
                .copy_from_slice(rest);
            out.resize(out.len() + rows, f64::from_bits(u64::from_be_bytes(word)));
            return Ok(());
        }
        6 if tag == Tag::Raw as u8 => {
            reader.read_u8()?;
            let values = reader.read_bytes(8 * count)?;
            for run in runs {
                out.extend(
                    values.as_chunks().0[run.clone()]
                        .iter()
                        .map(|v| f64::from_bits(u64::from_le_bytes(*v))),
                );
            }
            return reader.ensure_no_trailing_bytes();
        }
        _ => return Err(ChunkError::UnknownTag(tag)),
    }

    let header = pack::Header::read(&mut reader)?;
    let exceptions = if header.has_exceptions {
        decode_special_float_value_runs(&mut reader, count)?
    } else {
        Vec::new()
    };
    let mut start = out.len();
    out.reserve(rows);

    // The near-decimal encoding stores all values rounded to decimals first, and then each value's
    // rounding error. An extra empty range at `count` moves the reader past the rounded values, to
    // the errors.
    let runs_to_end = (header.tag == Tag::NearDecimal as u8)
        .then(|| [runs, std::slice::from_ref(&(count..count))].concat());
    let runs = runs_to_end.as_deref().unwrap_or(runs);
    let power = *decimal::POWERS_OF_TEN
        .get(usize::from(header.exponent))
        .ok_or(ChunkError::Invalid("exponent"))?;

    if header.tag == Tag::OrderedBits as u8 {
        if header.exponent != 0 {
            return Err(ChunkError::Invalid("exponent"));
        }
        pack::decode_bit_packed_integers(&header, &mut reader, (count, runs), |block| {
            out.extend(block.iter().map(|int| {
                f64::from_bits(float_bits_to_sortable_integer(int.cast_unsigned()).cast_unsigned())
            }));
        })?;
    } else if header.exponent == 0 {
        pack::decode_bit_packed_integers(&header, &mut reader, (count, runs), |block| {
            out.extend(
                block
                    .iter()
                    .map(|int| decimal::scaled_integer_to_float(*int)),
            );
        })?;
    } else {
        pack::decode_bit_packed_integers(&header, &mut reader, (count, runs), |block| {
            out.extend(
                block
                    .iter()
                    .map(|int| decimal::scaled_integer_to_float(*int) / power),
            );
        })?;
    }

    if header.tag == Tag::NearDecimal as u8 {
        let header = pack::Header::read(&mut reader)?;
        if header.tag != Tag::Integers as u8 || header.has_exceptions || header.exponent != 0 {
            return Err(ChunkError::Invalid("distances"));
        }
        let mut values = out[start..].iter_mut();
        pack::decode_bit_packed_integers(&header, &mut reader, (count, runs), |block| {
            for (distance, value) in block.iter().zip(values.by_ref()) {
                let bits = float_bits_to_sortable_integer(value.to_bits()).wrapping_add(*distance);
                *value = f64::from_bits(
                    float_bits_to_sortable_integer(bits.cast_unsigned()).cast_unsigned(),
                );
            }
        })?;
    }

    for rows in runs {
        let output_index = |row: usize| start + row.clamp(rows.start, rows.end) - rows.start;
        for run in &exceptions {
            out[output_index(run.first_row)..output_index(run.first_row + run.len)]
                .fill(f64::from_bits(run.bits));
        }
        start += rows.len();
    }
    if rows == count {
        reader.ensure_no_trailing_bytes()
    } else {
        Ok(())
    }
}
