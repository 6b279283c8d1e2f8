//! Columns of native histograms: the distinct layouts (schema, zero threshold, spans, boundaries),
//! followed by a float column for each field that varies, including one for each bucket of each
//! layout.
//!
//! ```text
//! kind 0, by columns:
//!   0 | number of layouts varint | layouts
//!   [parts of: layout numbers, when there are two layouts or more | reset hints]
//!   parts: zero counts | counts | sums
//!   for each layout, for each positive and then each negative bucket: part with that bucket's counts in the rows
//!   of that layout
//! kind 1, one by one:  1 | for each row: layout | hint | zero count, count, sum, buckets: 8 bytes each
//! layout: integer:1, has boundaries:1 | schema byte | zero threshold 8 bytes | spans, twice | number of positive
//!         buckets varint | of negative ones | [number of boundaries varint, 8 bytes each]
//! spans:  number varint | (offset zigzag, length varint) each
//! part:   length varint | column
//! ```

use std::borrow::Borrow;
use std::sync::Arc;

use model::Histogram;
use model::histogram::{ResetHint, Span};

use crate::bytes::{Reader, push_varint, push_zigzag_varint, reject_trailing_bytes};
use crate::{ChunkError, Encoder, Tag, decode_float_column, decode_timestamp_column};

/// The limit on the total spans and buckets of all rows in the columnar encoding. Beyond it,
/// histograms are encoded one by one, so that a small input cannot make the decoder allocate much
/// memory.
const MAX_CELLS: usize = 1 << 22;
const BY_COLUMNS: u8 = 0;
const ONE_BY_ONE: u8 = 1;

type FloatEncoder = fn(&mut Encoder, &[f64], &mut Vec<u8>) -> Tag;

pub(crate) fn encode_native_histograms<H: Borrow<Histogram>>(
    encoder: &mut Encoder,
    encode_floats: FloatEncoder,
    histograms: &[H],
    out: &mut Vec<u8>,
) {
    if histograms.is_empty() {
        return;
    }

    let borrowed: Vec<&Histogram> = histograms.iter().map(Borrow::borrow).collect();
    let mut layouts: Vec<&Histogram> = Vec::new();
    let mut layout_indices = Vec::with_capacity(borrowed.len());
    for histogram in &borrowed {
        // Search from the end, because a histogram nearly always has the bucket layout of the
        // previous one.
        let existing = layouts
            .iter()
            .rposition(|layout| have_same_bucket_layout(layout, histogram));
        layout_indices.push(existing.unwrap_or_else(|| {
            layouts.push(histogram);
            layouts.len() - 1
        }));
    }

    let cells: usize = borrowed
        .iter()
        .map(|h| span_count(h) + h.positive_buckets.len() + h.negative_buckets.len())
        .sum();
    if cells > MAX_CELLS || layouts.len() > 16 && layouts.len() > borrowed.len() / 2 {
        out.push(ONE_BY_ONE);
        for histogram in borrowed {
            write_histogram_bucket_layout(histogram, out);
            out.push(histogram.reset_hint as u8);
            for value in [histogram.zero_count, histogram.count, histogram.sum]
                .iter()
                .chain(&histogram.positive_buckets)
                .chain(&histogram.negative_buckets)
            {
                out.extend_from_slice(&value.to_bits().to_le_bytes());
            }
        }
        return;
    }

    out.push(BY_COLUMNS);
    push_varint(out, layouts.len() as u64);
    for layout in &layouts {
        write_histogram_bucket_layout(layout, out);
    }

    let mut writer = PartWriter {
        encoder,
        encode_floats,
        out,
    };
    if layouts.len() > 1 {
        writer.write_integer_column(
            layout_indices
                .iter()
                .map(|n| i64::try_from(*n).unwrap_or(i64::MAX)),
        );
    }
    writer.write_integer_column(borrowed.iter().map(|h| h.reset_hint as i64));
    writer.write_float_column(borrowed.iter().map(|h| h.zero_count));
    writer.write_float_column(borrowed.iter().map(|h| h.count));
    writer.write_float_column(borrowed.iter().map(|h| h.sum));

    for layout_index in 0..layouts.len() {
        let rows = borrowed.iter().zip(&layout_indices);
        let rows = rows.filter(|(_, n)| **n == layout_index);
        let (positive, negative): (Vec<_>, Vec<_>) = rows
            .map(|(h, _)| (&h.positive_buckets[..], &h.negative_buckets[..]))
            .unzip();
        for rows in [positive, negative] {
            for bucket in 0..rows[0].len() {
                writer.write_float_column(rows.iter().map(|buckets| buckets[bucket]));
            }
        }
    }
}

struct PartWriter<'a> {
    encoder: &'a mut Encoder,
    encode_floats: FloatEncoder,
    out: &'a mut Vec<u8>,
}

impl PartWriter<'_> {
    fn write_integer_column(&mut self, values: impl Iterator<Item = i64>) {
        let values: Vec<i64> = values.collect();
        let mut part = std::mem::take(&mut self.encoder.part_bytes);
        part.clear();
        self.encoder.encode_timestamp_column(&values, &mut part);
        self.write_length_prefixed_column(part);
    }

    fn write_float_column(&mut self, values: impl Iterator<Item = f64>) {
        let mut field_values = std::mem::take(&mut self.encoder.field_values);
        let mut part = std::mem::take(&mut self.encoder.part_bytes);
        field_values.clear();
        field_values.extend(values);
        part.clear();
        (self.encode_floats)(self.encoder, &field_values, &mut part);
        self.encoder.field_values = field_values;
        self.write_length_prefixed_column(part);
    }

    fn write_length_prefixed_column(&mut self, part: Vec<u8>) {
        push_varint(self.out, part.len() as u64);
        self.out.extend_from_slice(&part);
        self.encoder.part_bytes = part;
    }
}

/// Appends the layout of `histogram` to `out`: its schema, zero threshold, spans, boundaries and
/// numbers of buckets, but not its hint, counts or sum.
pub fn encode_histogram_bucket_layout(histogram: &Histogram, out: &mut Vec<u8>) {
    write_histogram_bucket_layout(histogram, out);
}

/// Decodes the output of [`encode_histogram_bucket_layout`] at the start of `bytes`. Returns a
/// histogram of that layout with all buckets 0, and the number of bytes consumed. More than
/// `max_buckets` positive or negative buckets are rejected before they are allocated.
pub fn decode_histogram_bucket_layout(
    bytes: &[u8],
    max_buckets: usize,
) -> Result<(Histogram, usize), ChunkError> {
    let mut reader = Reader::new(bytes);
    let layout = read_histogram_bucket_layout(&mut reader, 0)?;
    if layout.positive > max_buckets || layout.negative > max_buckets {
        return Err(ChunkError::Invalid("number of buckets"));
    }
    let mut histogram = layout.template;
    histogram.positive_buckets = vec![0.0; layout.positive];
    histogram.negative_buckets = vec![0.0; layout.negative];
    Ok((histogram, bytes.len() - reader.remaining_bytes()))
}

/// Whether two histograms are equal in everything that [`encode_histogram_bucket_layout`] writes.
pub fn is_same_histogram_bucket_layout(a: &Histogram, b: &Histogram) -> bool {
    have_same_bucket_layout(a, b)
}

/// Returns the number of positive and negative spans.
fn span_count(histogram: &Histogram) -> usize {
    histogram.positive_spans.len() + histogram.negative_spans.len()
}

fn are_bitwise_equal(a: &[f64], b: &[f64]) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a.to_bits() == b.to_bits())
}

fn have_same_bucket_layout(a: &Histogram, b: &Histogram) -> bool {
    let same_boundaries = match (&a.custom_values, &b.custom_values) {
        (None, None) => true,
        (Some(a), Some(b)) => Arc::ptr_eq(a, b) || are_bitwise_equal(a, b),
        _ => false,
    };
    same_boundaries
        && (a.integer, a.schema, a.zero_threshold.to_bits())
            == (b.integer, b.schema, b.zero_threshold.to_bits())
        && (a.positive_buckets.len(), a.negative_buckets.len())
            == (b.positive_buckets.len(), b.negative_buckets.len())
        && a.positive_spans == b.positive_spans
        && a.negative_spans == b.negative_spans
}

fn write_histogram_bucket_layout(histogram: &Histogram, out: &mut Vec<u8>) {
    out.push(u8::from(histogram.integer) | u8::from(histogram.custom_values.is_some()) << 1);
    out.extend_from_slice(&histogram.schema.to_le_bytes());
    out.extend_from_slice(&histogram.zero_threshold.to_bits().to_le_bytes());

    for spans in [&histogram.positive_spans, &histogram.negative_spans] {
        push_varint(out, spans.len() as u64);
        for span in spans {
            push_zigzag_varint(out, i64::from(span.offset));
            push_varint(out, u64::from(span.length));
        }
    }

    push_varint(out, histogram.positive_buckets.len() as u64);
    push_varint(out, histogram.negative_buckets.len() as u64);
    if let Some(boundaries) = &histogram.custom_values {
        push_varint(out, boundaries.len() as u64);
        out.extend(boundaries.iter().flat_map(|v| v.to_bits().to_le_bytes()));
    }
}

/// A decoded bucket layout: a histogram without counts, and its numbers of positive and negative
/// buckets.
struct Layout {
    template: Histogram,
    positive: usize,
    negative: usize,
}

/// Reads a histogram's bucket layout, and checks that the remaining input has at least
/// `bucket_bytes` per bucket. If `bucket_bytes` is 0, the caller must bound the number of buckets.
fn read_histogram_bucket_layout(
    reader: &mut Reader<'_>,
    bucket_bytes: usize,
) -> Result<Layout, ChunkError> {
    let flags = reader.read_u8()?;
    if flags > 3 {
        return Err(ChunkError::Invalid("flag of a histogram"));
    }

    let mut template = Histogram {
        integer: flags & 1 != 0,
        ..Histogram::default()
    };
    template.schema = reader.read_u8()?.cast_signed();
    template.zero_threshold = f64::from_bits(reader.read_u64_le()?);
    for spans in [&mut template.positive_spans, &mut template.negative_spans] {
        let len = reader.read_bounded_len(reader.remaining_bytes() / 2, "number of spans")?;
        spans.reserve_exact(len);
        for _ in 0..len {
            let offset =
                i32::try_from(reader.read_zigzag()?).map_err(|_| ChunkError::Invalid("span"))?;
            let length =
                u32::try_from(reader.read_varint()?).map_err(|_| ChunkError::Invalid("span"))?;
            spans.push(Span { offset, length });
        }
    }

    let max_buckets = |reader: &Reader<'_>| {
        reader
            .remaining_bytes()
            .checked_div(bucket_bytes)
            .unwrap_or(usize::MAX)
    };
    let positive = reader.read_bounded_len(max_buckets(reader), "number of buckets")?;
    let negative = reader.read_bounded_len(max_buckets(reader), "number of buckets")?;

    if flags & 2 != 0 {
        let len = reader.read_bounded_len(reader.remaining_bytes() / 8, "number of boundaries")?;
        let values = reader.read_bytes(8 * len)?.as_chunks().0;
        template.custom_values = Some(
            values
                .iter()
                .map(|v| f64::from_bits(u64::from_le_bytes(*v)))
                .collect(),
        );
    }
    Ok(Layout {
        template,
        positive,
        negative,
    })
}

fn decode_reset_hint(number: i64) -> Result<ResetHint, ChunkError> {
    match number {
        0 => Ok(ResetHint::Unknown),
        1 => Ok(ResetHint::Reset),
        2 => Ok(ResetHint::NotReset),
        3 => Ok(ResetHint::Gauge),
        _ => Err(ChunkError::Invalid("reset hint")),
    }
}

pub(crate) fn decode_native_histograms(
    bytes: &[u8],
    count: usize,
    out: &mut Vec<Arc<Histogram>>,
) -> Result<(), ChunkError> {
    if count == 0 {
        return reject_trailing_bytes(bytes);
    }
    let mut reader = Reader::new(bytes);
    match reader.read_u8()? {
        BY_COLUMNS => decode_columnar_histograms(&mut reader, count, out)?,
        ONE_BY_ONE => {
            for _ in 0..count {
                out.push(Arc::new(decode_single_histogram(&mut reader)?));
            }
        }
        kind => return Err(ChunkError::UnknownTag(kind)),
    }
    reader.ensure_no_trailing_bytes()
}

fn decode_single_histogram(reader: &mut Reader<'_>) -> Result<Histogram, ChunkError> {
    let layout = read_histogram_bucket_layout(reader, 8)?;
    let mut histogram = layout.template;
    histogram.reset_hint = decode_reset_hint(i64::from(reader.read_u8()?))?;
    histogram.zero_count = f64::from_bits(reader.read_u64_le()?);
    histogram.count = f64::from_bits(reader.read_u64_le()?);
    histogram.sum = f64::from_bits(reader.read_u64_le()?);

    for (buckets, len) in [
        (&mut histogram.positive_buckets, layout.positive),
        (&mut histogram.negative_buckets, layout.negative),
    ] {
        let values = reader.read_bytes(8 * len)?.as_chunks().0;
        buckets.extend(
            values
                .iter()
                .map(|v| f64::from_bits(u64::from_le_bytes(*v))),
        );
    }
    Ok(histogram)
}

fn decode_columnar_histograms(
    reader: &mut Reader<'_>,
    count: usize,
    out: &mut Vec<Arc<Histogram>>,
) -> Result<(), ChunkError> {
    let len = reader.read_bounded_len(count.min(reader.remaining_bytes()), "number of layouts")?;
    let mut layouts = Vec::with_capacity(len);
    for _ in 0..len {
        layouts.push(read_histogram_bucket_layout(reader, 2)?);
    }

    let mut layout_indices = Vec::new();
    if len > 1 {
        decode_timestamp_column(
            read_length_prefixed_column(reader)?,
            count,
            &mut layout_indices,
        )?;
    } else {
        layout_indices.resize(count, 0);
    }

    let mut hints = Vec::new();
    decode_timestamp_column(read_length_prefixed_column(reader)?, count, &mut hints)?;
    let [mut zero_counts, mut counts, mut sums] = [const { Vec::new() }; 3];
    for column in [&mut zero_counts, &mut counts, &mut sums] {
        decode_float_column(read_length_prefixed_column(reader)?, count, column)?;
    }

    // Group the histograms' rows by bucket layout, keeping their order.
    let mut rows: Vec<Vec<usize>> = vec![Vec::new(); layouts.len()];
    for (row, number) in layout_indices.iter().enumerate() {
        let number = usize::try_from(*number).ok().filter(|n| *n < layouts.len());
        rows[number.ok_or(ChunkError::Invalid("layout number"))?].push(row);
    }
    let cells = layouts
        .iter()
        .zip(&rows)
        .try_fold(0usize, |sum, (layout, rows)| {
            let cells_per_row = span_count(&layout.template) + layout.positive + layout.negative;
            sum.checked_add(cells_per_row.checked_mul(rows.len())?)
        });
    if cells.is_none_or(|cells| cells > MAX_CELLS) {
        return Err(ChunkError::Invalid("number of buckets"));
    }

    let mut histograms: Vec<Histogram> = vec![Histogram::default(); count];
    let mut bucket_counts = Vec::new();
    for (layout, rows) in layouts.iter().zip(&rows) {
        for &row in rows {
            histograms[row] = layout.template.clone();
            histograms[row]
                .positive_buckets
                .reserve_exact(layout.positive);
            histograms[row]
                .negative_buckets
                .reserve_exact(layout.negative);
        }
        for bucket in 0..layout.positive + layout.negative {
            bucket_counts.clear();
            decode_float_column(
                read_length_prefixed_column(reader)?,
                rows.len(),
                &mut bucket_counts,
            )?;
            for (&row, &value) in rows.iter().zip(&bucket_counts) {
                let histogram = &mut histograms[row];
                if bucket < layout.positive {
                    histogram.positive_buckets.push(value);
                } else {
                    histogram.negative_buckets.push(value);
                }
            }
        }
    }

    for (row, mut histogram) in histograms.into_iter().enumerate() {
        histogram.reset_hint = decode_reset_hint(hints[row])?;
        (histogram.zero_count, histogram.count, histogram.sum) =
            (zero_counts[row], counts[row], sums[row]);
        out.push(Arc::new(histogram));
    }
    Ok(())
}

fn read_length_prefixed_column<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], ChunkError> {
    let len = reader.read_bounded_len(reader.remaining_bytes(), "length of a part")?;
    reader.read_bytes(len)
}
