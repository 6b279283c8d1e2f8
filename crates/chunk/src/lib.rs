//! Compression of sample columns, lossless for every bit pattern.
//!
//! A *column* is the data of one series (or the timestamps that many series share) in one page:
//! floats, timestamps (any `i64`) or native histograms. [`Encoder`] encodes slices into columns,
//! and the `decode_*` functions append to vectors that the caller reuses. A column is
//! self-describing except for its row count and byte length, which the enclosing page stores.
//!
//! | file | contents |
//! |---|---|
//! | `bits.rs` | 32 integers of equal width ⇄ bits |
//! | `pack.rs` | integers ⇄ deltas ⇄ mini-blocks with patches |
//! | `decimal.rs` | floats that are decimals ⇄ integers |
//! | `float.rs` | columns of floats: constant, decimal, near decimal, ordered bits, raw, and exceptions |
//! | `histogram.rs` | columns of native histograms |
//!
//! This crate has no notion of labels, indexes, files or clocks. The byte layout is specified in
//! `crates/storage/FORMAT.md`. The encodings were chosen by measurement: exact decimals, deltas,
//! and blocks of 32 with patches, as in PFOR and VictoriaMetrics' decimal detection.
#![warn(clippy::cast_possible_truncation, clippy::cast_sign_loss)]

mod bits;
mod bytes;
mod decimal;
mod float;
mod histogram;
mod pack;

pub use float::Tag;
pub use histogram::{
    decode_histogram_bucket_layout, encode_histogram_bucket_layout, is_same_histogram_bucket_layout,
};

use std::borrow::Borrow;
use std::ops::Range;
use std::sync::Arc;

use model::Histogram;

/// The maximum number of values (rows) in a compressed column of samples. Decoding rejects a larger
/// count before allocating anything.
pub const MAX_ROWS: usize = 1 << 16;

/// The reason why a compressed column (an array of floats, timestamps or histograms) cannot be
/// decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    /// The compressed column of samples is truncated at the given byte offset.
    #[error("column is truncated at byte {0}")]
    Truncated(usize),
    /// The given number of unexpected bytes remain after the end of a compressed column of samples.
    #[error("column has {0} trailing bytes")]
    Trailing(usize),
    /// The first byte of a compressed column of samples specifies an encoding that this version
    /// does not support.
    #[error("unknown column encoding {0}")]
    UnknownTag(u8),
    /// The named field of a compressed column of samples has a value that no encoder writes.
    #[error("column has an invalid {0}")]
    Invalid(&'static str),
    /// The compressed column of samples has more values than [`MAX_ROWS`].
    #[error("column of {0} rows is larger than the limit of {MAX_ROWS}")]
    TooManyRows(usize),
}

/// Compresses columns (arrays of floats, timestamps or histograms), and reuses its scratch buffers
/// between calls.
#[derive(Debug, Default)]
pub struct Encoder {
    packer: pack::Packer,
    ints: Vec<i64>,
    distances: Vec<i64>,
    exception_rows: Vec<u32>,
    exceptions: Vec<float::Exception>,
    exception_bytes: Vec<u8>,
    field_values: Vec<f64>,
    candidate_bytes: Vec<u8>,
    part_bytes: Vec<u8>,
}

impl Encoder {
    /// Creates an encoder with empty scratch buffers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends the encoded column of `values` to `out` and returns the chosen encoding. An empty
    /// column takes no bytes.
    pub fn encode_float_column(&mut self, values: &[f64], out: &mut Vec<u8>) -> Tag {
        float::encode_float_column(self, values, out)
    }

    /// Appends an encoded column of timestamps to `out`. They may be any integers in any order;
    /// regular intervals take no space per row. An empty column takes no bytes.
    pub fn encode_timestamp_column(&mut self, timestamps: &[i64], out: &mut Vec<u8>) {
        if !timestamps.is_empty() {
            self.packer
                .encode(timestamps, Tag::Integers as u8, 0, &[], out);
        }
    }

    /// Appends the encoded column of `histograms` to `out`. An empty column takes no bytes.
    pub fn encode_histogram_column<H: Borrow<Histogram>>(
        &mut self,
        histograms: &[H],
        out: &mut Vec<u8>,
    ) {
        histogram::encode_native_histograms(self, float::encode_float_column, histograms, out);
    }

    /// Like [`Self::encode_histogram_column`], but faster and slightly larger. For columns that are
    /// encoded again later.
    pub fn encode_histogram_column_quickly<H: Borrow<Histogram>>(
        &mut self,
        histograms: &[H],
        out: &mut Vec<u8>,
    ) {
        histogram::encode_native_histograms(self, float::encode_counts_quickly, histograms, out);
    }
}

/// Decodes a column of `count` floats and appends them to `out`. After an error, `out` may hold
/// some of them.
pub fn decode_float_column(
    bytes: &[u8],
    count: usize,
    out: &mut Vec<f64>,
) -> Result<(), ChunkError> {
    decode_float_column_range(bytes, count, 0..count, out)
}

/// Decodes the index range `rows` of a compressed column of `count` floats, like
/// [`decode_float_column`]. The range is clamped to `count`. Corruption in data that the range does
/// not depend on may go undetected.
pub fn decode_float_column_range(
    bytes: &[u8],
    count: usize,
    rows: Range<usize>,
    out: &mut Vec<f64>,
) -> Result<(), ChunkError> {
    let end = rows.end.min(count);
    decode_float_column_ranges(
        bytes,
        count,
        std::slice::from_ref(&(rows.start.min(end)..end)),
        out,
    )
}

/// Decodes several index ranges of a compressed column of floats, like
/// [`decode_float_column_range`]. The ranges must be ascending, must not overlap and must end
/// within `count`.
pub fn decode_float_column_ranges(
    bytes: &[u8],
    count: usize,
    runs: &[Range<usize>],
    out: &mut Vec<f64>,
) -> Result<(), ChunkError> {
    float::decode_float_column(bytes, ensure_row_count_within_limit(count)?, runs, out)
}

/// Decodes a column of `count` integers and appends them to `out`. After an error, `out` may hold
/// some of them.
pub fn decode_timestamp_column(
    bytes: &[u8],
    count: usize,
    out: &mut Vec<i64>,
) -> Result<(), ChunkError> {
    if ensure_row_count_within_limit(count)? == 0 {
        return bytes::reject_trailing_bytes(bytes);
    }

    let mut reader = bytes::Reader::new(bytes);
    let header = pack::Header::read(&mut reader)?;
    if header.tag != Tag::Integers as u8 {
        return Err(ChunkError::UnknownTag(header.tag));
    }
    if header.has_exceptions || header.exponent != 0 {
        return Err(ChunkError::Invalid("flag of a stamp column"));
    }

    out.reserve(count);
    pack::decode_bit_packed_integers(
        &header,
        &mut reader,
        (count, std::slice::from_ref(&(0..count))),
        |block| out.extend_from_slice(block),
    )?;
    reader.ensure_no_trailing_bytes()
}

/// Decodes a column of `count` histograms and appends them to `out`. After an error, `out` may hold
/// some of them.
pub fn decode_histogram_column(
    bytes: &[u8],
    count: usize,
    out: &mut Vec<Arc<Histogram>>,
) -> Result<(), ChunkError> {
    histogram::decode_native_histograms(bytes, ensure_row_count_within_limit(count)?, out)
}

fn ensure_row_count_within_limit(count: usize) -> Result<usize, ChunkError> {
    if count > MAX_ROWS {
        Err(ChunkError::TooManyRows(count))
    } else {
        Ok(count)
    }
}
