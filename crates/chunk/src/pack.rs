//! Packed integer columns: the cheapest kind of deltas, divided by their greatest common divisor,
//! in mini-blocks of 32 with patches for outliers.
//!
//! ```text
//! tag:4 | differences:2 | has divisor:1 | has exceptions:1     the first byte, tag in the low bits
//! exponent:4 | bytes of the base:4
//! base (zigzag, little endian, without leading zero bytes)
//! [divisor varint] [parameter zigzag varint] [exceptions, see float.rs]
//! [bitmap of the mini-blocks that are not zero]                 only if there are at least two
//! mini-blocks that are not zero: width byte | packed
//!                            or: 0x80 | width | patch byte | packed | positions | patches packed
//! ```
//! All arithmetic wraps, so any `i64` is encoded exactly.
#![allow(
    clippy::cast_possible_truncation,
    reason = "numbers of bits, and of values in a mini-block, are below 2^8"
)]

use std::ops::Range;

use crate::ChunkError;
use crate::bits::{self, BLOCK_LEN, Block};
use crate::bytes::{Reader, push_varint, push_zigzag_varint, unzigzag, zigzag};

/// The delta encoding that turns a column's integers, after division by their common divisor, into
/// residuals: the small numbers that are bit-packed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum DeltaKind {
    /// Each bit-packed number is a value minus the smallest value, which the column's header stores
    /// as `base`.
    FromMinimum = 0,
    /// Each bit-packed number is the zigzag-encoded difference to the previous value. The column's
    /// header stores the first value as `base`.
    Delta = 1,
    /// Each bit-packed number is the difference to the previous value, minus the smallest such
    /// difference. The column's header stores the first value as `base` and the smallest difference
    /// as `parameter`.
    DeltaAboveMinimum = 2,
    /// Each bit-packed number is the zigzag-encoded difference of consecutive deltas. The column's
    /// header stores the first value as `base` and the first delta as `parameter`.
    DeltaOfDelta = 3,
}

const DELTA_KINDS: [DeltaKind; 4] = [
    DeltaKind::FromMinimum,
    DeltaKind::Delta,
    DeltaKind::DeltaAboveMinimum,
    DeltaKind::DeltaOfDelta,
];

impl DeltaKind {
    /// Returns the number of leading values that this delta encoding does not bit-pack, because
    /// they follow from the column's header.
    fn implicit_value_count(self) -> usize {
        match self {
            Self::FromMinimum => 0,
            Self::Delta | Self::DeltaAboveMinimum => 1,
            Self::DeltaOfDelta => 2,
        }
    }
}

/// The possible widths in bits of a patch (the high bits of an outlier, stored separately), indexed
/// by their 5-bit code.
const PATCH_WIDTHS: [u8; 32] = [
    1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 28, 32,
    36, 40, 45, 50, 57, 64,
];
/// The maximum number of outliers in a block of 32 bit-packed integers. An outlier's high bits are
/// stored separately, as a patch.
const MAX_PATCHES: u32 = 16;
/// If a block of 32 bit-packed integers has at least this many outliers, their positions are stored
/// as a 32-bit mask instead of 5 bits each.
const MIN_PATCHES_FOR_MASK: u32 = 7;

/// Maps the number of an outlier's separately stored high bits to the index of the smallest entry
/// of `PATCH_WIDTHS` that holds them.
const PATCH_CODE: [u8; 65] = {
    let mut table = [0u8; 65];
    let mut width = 1;
    let mut code = 0u8;
    while width <= 64 {
        while (PATCH_WIDTHS[code as usize] as usize) < width {
            code += 1;
        }
        table[width] = code;
        width += 1;
    }
    table
};

/// How one block of up to 32 integers is bit-packed. A block of zeros takes no bytes; it is only
/// marked in the bitmap that precedes the blocks.
#[derive(Clone, Copy, Debug, Default)]
struct Plan {
    bytes: u16,
    width: u8,
    patches: u8,
    patch_code: u8,
}

fn encoded_size_of_outlier_positions(patches: u32) -> usize {
    if patches >= MIN_PATCHES_FOR_MASK {
        4
    } else {
        (patches as usize * 5).div_ceil(8)
    }
}

/// For each byte, a word that is 1 in the byte whose index is that of its highest set bit.
const BIT_LENGTH_COUNTERS: [u64; 256] = {
    let mut table = [0; 256];
    let mut value = 1usize;
    while value < 256 {
        table[value] = 1 << (8 * value.ilog2());
        value += 1;
    }
    table
};

/// Returns how many of `values` have each bit length above 0, and a mask in which bit `l - 1` is set
/// if some value has the length `l`.
#[inline]
fn count_bit_lengths(values: &[u64], longest: u32) -> ([u8; 65], u64) {
    let (mut counts, mut lengths) = ([0u8; 65], 0u64);
    if longest <= 8 {
        // Most of these have the same length, and increments in memory would wait for each other.
        let counters = (values.iter()).map(|value| BIT_LENGTH_COUNTERS[usize::from(*value as u8)]);
        let counters = counters.sum::<u64>().to_le_bytes();
        counts[1..=8].copy_from_slice(&counters);
        lengths = (counters.iter()).rfold(0, |mask, count| mask << 1 | u64::from(*count != 0));
    } else {
        for &value in values {
            let top = 63 - (value | 1).leading_zeros();
            let is_nonzero = u64::from(value != 0);
            counts[top as usize + is_nonzero as usize] += 1;
            lengths |= is_nonzero << top;
        }
    }
    (counts, lengths)
}

/// Returns the bit width and outlier encoding that pack a block of at most 32 `values` into the
/// fewest bytes.
fn choose_smallest_bit_packing_for_block(values: &[u64]) -> Plan {
    let all_bits = values.iter().fold(0, |bits, v| bits | *v);
    if all_bits == 0 {
        return Plan::default();
    }

    let longest = 64 - all_bits.leading_zeros();
    let (counts, lengths) = count_bit_lengths(values, longest);
    let bytes_at = |width: u32| bits::packed_len(values.len(), width) + 1;
    let mut best = Plan {
        bytes: bytes_at(longest) as u16,
        width: longest as u8,
        patches: 0,
        patch_code: 0,
    };
    let mut width = longest;
    let mut patches = 0u32;
    while width > 0 {
        patches += u32::from(counts[width as usize]);
        if patches > MAX_PATCHES {
            break;
        }

        // Try packing the block at the next shorter bit length that occurs among its values, or 0.
        // Longer values become outliers.
        let shorter = lengths & ((1u64 << (width - 1)) - 1);
        width = 64 - shorter.leading_zeros();
        let patch_code = PATCH_CODE[(longest - width) as usize];
        let patch_width = u32::from(PATCH_WIDTHS[usize::from(patch_code)]);
        let bytes = bytes_at(width)
            + 1
            + encoded_size_of_outlier_positions(patches)
            + bits::packed_len(patches as usize, patch_width);
        if bytes < usize::from(best.bytes) {
            best = Plan {
                bytes: bytes as u16,
                width: width as u8,
                patches: patches as u8,
                patch_code,
            };
        }
    }
    best
}

fn write_bit_packed_block(values: &[u64], plan: Plan, scratch: &mut Block, out: &mut Vec<u8>) {
    let width = u32::from(plan.width);
    let patches = u32::from(plan.patches);
    if patches == 0 {
        out.push(plan.width);
        bits::pack_bits(values, width, out);
        return;
    }

    out.push(0x80 | plan.width | ((plan.patches - 1) >> 3) << 6);
    out.push(plan.patch_code | ((plan.patches - 1) & 7) << 5);
    let low_mask = (1u64 << width) - 1;
    let mut mask = 0u32;
    for (i, &value) in values.iter().enumerate() {
        scratch[i] = value & low_mask;
        mask |= u32::from(value > low_mask) << i;
    }
    if width > 0 {
        bits::pack_bits(&scratch[..values.len()], width, out);
    }

    if patches >= MIN_PATCHES_FOR_MASK {
        out.extend_from_slice(&mask.to_le_bytes());
    } else {
        for (position, i) in scratch.iter_mut().zip(positions_of_set_bits(mask)) {
            *position = u64::from(i);
        }
        bits::pack_bits(&scratch[..patches as usize], 5, out);
    }

    for (high, i) in scratch.iter_mut().zip(positions_of_set_bits(mask)) {
        *high = values[i as usize] >> width;
    }
    bits::pack_bits(
        &scratch[..patches as usize],
        u32::from(PATCH_WIDTHS[usize::from(plan.patch_code)]),
        out,
    );
}

/// Iterates over the positions of the set bits in ascending order.
fn positions_of_set_bits(mut mask: u32) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let position = (mask != 0).then(|| mask.trailing_zeros());
        mask &= mask.wrapping_sub(1);
        position
    })
}

/// One candidate delta encoding of a column of integers: the resulting small numbers (residuals),
/// and how each block of 32 of them is bit-packed.
#[derive(Debug, Default)]
struct Candidate {
    residuals: Vec<u64>,
    plans: Vec<Plan>,
    parameter: i64,
}

impl Candidate {
    /// Estimates the bit-packed size of the delta-encoded integers, in bits, assuming one bit width
    /// for each group of eight.
    fn estimate_packed_size_in_bits(&self) -> u32 {
        let length = |eight: &[u64]| 64 - eight.iter().fold(0, |bits, r| bits | *r).leading_zeros();
        let (eights, rest) = self.residuals.as_chunks::<8>();
        eights.iter().map(|eight| 8 * length(eight)).sum::<u32>() + length(rest) * rest.len() as u32
    }

    /// Chooses the encoding of every mini-block (up to 32 integers) and returns their total size in
    /// bytes, including the bitmap of blocks that are not all zeros.
    fn choose_bit_packing_for_each_block(&mut self) -> usize {
        self.plans.clear();
        let mut bytes = 0;
        for block in self.residuals.chunks(BLOCK_LEN) {
            let plan = choose_smallest_bit_packing_for_block(block);
            bytes += usize::from(plan.bytes);
            self.plans.push(plan);
        }
        bytes + nonzero_block_bitmap_size(self.plans.len())
    }
}

fn nonzero_block_bitmap_size(blocks: usize) -> usize {
    if blocks < 2 { 0 } else { blocks.div_ceil(8) }
}

/// Packs integer columns, and reuses its scratch buffers between calls.
#[derive(Debug, Default)]
pub(crate) struct Packer {
    scaled: Vec<i64>,
    candidates: [Candidate; 4],
}

impl Packer {
    /// Bit-packs the non-empty `values` and appends them to `out`, after a header. The header holds
    /// the caller's `tag` and `exponent` (four bits each), and is followed by `exceptions`: the
    /// already encoded floats that the integers do not represent.
    pub(crate) fn encode(
        &mut self,
        values: &[i64],
        tag: u8,
        exponent: u8,
        exceptions: &[u8],
        out: &mut Vec<u8>,
    ) {
        debug_assert!(
            tag < 16 && exponent < 16,
            "tag and exponent have four bits each"
        );
        let (first, min, divisor) = self.subtract_minimum_and_divide_by_gcd(values);
        self.compute_residuals_for_each_delta_encoding();

        // Compute the exact packed size only for the two delta encodings with the smallest
        // estimated sizes.
        let mut estimates = [(u32::MAX, 0); 4];
        for (index, candidate) in self.candidates.iter().enumerate() {
            if values.len() >= DELTA_KINDS[index].implicit_value_count() {
                estimates[index] = (candidate.estimate_packed_size_in_bits(), index);
            }
        }
        estimates.sort_unstable();

        let mut best = (0, usize::MAX);
        for (estimate, index) in estimates.into_iter().take(2) {
            if estimate == u32::MAX {
                continue;
            }
            let candidate = &mut self.candidates[index];
            let size = candidate.choose_bit_packing_for_each_block() + usize::from(index >= 2);
            if size < best.1 {
                best = (index, size);
            }
        }

        let kind = DELTA_KINDS[best.0];
        let base = if kind == DeltaKind::FromMinimum {
            min
        } else {
            first
        };
        self.write((kind, base, divisor), (tag, exponent), exceptions, out);
    }

    /// Like [`Self::encode`], but tries only the encoding that suits counters. Returns false and
    /// appends nothing if the values decrease.
    pub(crate) fn try_encode_rising(&mut self, values: &[i64], tag: u8, out: &mut Vec<u8>) -> bool {
        let deltas = || values.windows(2).map(|pair| pair[1].wrapping_sub(pair[0]));
        let Some(smallest @ 0..) = deltas().min() else {
            return false;
        };
        let kind = DeltaKind::DeltaAboveMinimum;
        let candidate = &mut self.candidates[kind as usize];
        candidate.parameter = smallest;
        candidate.residuals.clear();
        (candidate.residuals).extend(deltas().map(|delta| (delta - smallest).cast_unsigned()));
        candidate.choose_bit_packing_for_each_block();
        self.write((kind, values[0], 1), (tag, 0), &[], out);
        true
    }

    /// Appends the header and the candidate of `kind`, whose blocks have been planned.
    fn write(
        &self,
        (kind, base, divisor): (DeltaKind, i64, u64),
        (tag, exponent): (u8, u8),
        exceptions: &[u8],
        out: &mut Vec<u8>,
    ) {
        let chosen = &self.candidates[kind as usize];
        let base = zigzag(base);
        let base_len = (64 - base.leading_zeros()).div_ceil(8) as u8;

        let flags = u8::from(divisor > 1) << 6 | u8::from(!exceptions.is_empty()) << 7;
        out.push(tag | (kind as u8) << 4 | flags);
        out.push(exponent | base_len << 4);
        out.extend_from_slice(&base.to_le_bytes()[..usize::from(base_len)]);
        if divisor > 1 {
            push_varint(out, divisor);
        }
        if matches!(kind, DeltaKind::DeltaAboveMinimum | DeltaKind::DeltaOfDelta) {
            push_zigzag_varint(out, chosen.parameter);
        }
        out.extend_from_slice(exceptions);

        if chosen.plans.len() >= 2 {
            let bitmap = out.len();
            out.resize(bitmap + nonzero_block_bitmap_size(chosen.plans.len()), 0);
            for (i, plan) in chosen.plans.iter().enumerate() {
                out[bitmap + i / 8] |= u8::from(plan.bytes > 0) << (i % 8);
            }
        }

        let mut scratch = [0; BLOCK_LEN];
        for (block, plan) in chosen.residuals.chunks(BLOCK_LEN).zip(&chosen.plans) {
            if plan.bytes > 0 {
                write_bit_packed_block(block, *plan, &mut scratch, out);
            } else if chosen.plans.len() == 1 {
                out.push(0);
            }
        }
    }

    /// Fills `scaled` with (value − minimum) / divisor, and returns (first value, minimum,
    /// divisor).
    fn subtract_minimum_and_divide_by_gcd(&mut self, values: &[i64]) -> (i64, i64, u64) {
        let first = values[0];
        let mut min = first;
        let mut max = first;
        for &value in values {
            min = min.min(value);
            max = max.max(value);
        }

        self.scaled.clear();
        self.scaled
            .extend(values.iter().map(|v| v.wrapping_sub(min)));
        // Divide the values by a common divisor only if they span less than 2^61. With a wider
        // range, deltas of deltas could overflow, and wrapped results decode correctly only if
        // nothing was divided.
        let is_narrow = max.wrapping_sub(min).cast_unsigned() < 1 << 61;
        let all_bits = self.scaled.iter().fold(0, |bits, v| bits | *v);
        if !is_narrow || all_bits == 0 {
            return (first, min, 1);
        }

        let shift = all_bits.trailing_zeros();
        let odd = self.greatest_odd_divisor(shift);
        if shift == 0 && odd == 1 {
            return (first, min, 1);
        }

        // Exact division by an odd number is multiplication with its inverse modulo 2^64 (Newton's
        // iteration).
        let mut inverse = odd;
        for _ in 0..5 {
            inverse = inverse.wrapping_mul(2u64.wrapping_sub(odd.wrapping_mul(inverse)));
        }
        for value in &mut self.scaled {
            *value = (*value >> shift).wrapping_mul(inverse.cast_signed());
        }
        (first, min, odd << shift)
    }

    /// Returns the greatest odd number that divides every scaled value after a right shift by
    /// `shift`.
    fn greatest_odd_divisor(&self, shift: u32) -> u64 {
        let mut divisor = 0u64;
        for &value in &self.scaled {
            let value = (value >> shift).cast_unsigned();
            if value.is_power_of_two() {
                return 1;
            }
            if value == 0 || divisor != 0 && value.is_multiple_of(divisor) {
                continue;
            }
            divisor = gcd_of_odd_numbers(value >> value.trailing_zeros(), divisor);
            if divisor == 1 {
                break;
            }
        }
        divisor.max(1)
    }

    /// Computes the residuals (the integers that get bit-packed) of the values in `scaled`, once
    /// for each candidate delta encoding.
    fn compute_residuals_for_each_delta_encoding(&mut self) {
        let scaled = &self.scaled[..];
        let [from_minimum, deltas, above_minimum, delta_of_deltas] = &mut self.candidates;
        for candidate in [
            &mut *from_minimum,
            &mut *deltas,
            &mut *above_minimum,
            &mut *delta_of_deltas,
        ] {
            candidate.residuals.clear();
            candidate.parameter = 0;
        }

        from_minimum
            .residuals
            .extend(scaled.iter().map(|v| v.cast_unsigned()));
        let delta = |pair: &[i64]| pair[1].wrapping_sub(pair[0]);
        deltas
            .residuals
            .extend(scaled.windows(2).map(|pair| zigzag(delta(pair))));

        let smallest = scaled.windows(2).map(delta).min().unwrap_or(0);
        above_minimum.parameter = smallest;
        above_minimum.residuals.extend(
            scaled
                .windows(2)
                .map(|pair| delta(pair).wrapping_sub(smallest).cast_unsigned()),
        );

        if let [first, second, ..] = scaled {
            delta_of_deltas.parameter = second.wrapping_sub(*first);
            delta_of_deltas.residuals.extend(
                scaled
                    .windows(3)
                    .map(|three| zigzag(delta(&three[1..]).wrapping_sub(delta(&three[..2])))),
            );
        }
    }
}

/// Returns the greatest common divisor of `a` and `b`. `a` must be odd, and `b` odd or 0.
fn gcd_of_odd_numbers(mut a: u64, mut b: u64) -> u64 {
    while b != 0 {
        (a, b) = (b, a % b);
        b >>= b.trailing_zeros().min(63);
    }
    a
}

/// The header of a bit-packed column of integers, with the parameters needed to decode it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Header {
    pub(crate) tag: u8,
    pub(crate) exponent: u8,
    pub(crate) has_exceptions: bool,
    kind: DeltaKind,
    base: i64,
    divisor: i64,
    parameter: i64,
}

impl Header {
    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, ChunkError> {
        let first = reader.read_u8()?;
        let second = reader.read_u8()?;
        let kind = DELTA_KINDS[usize::from(first >> 4 & 3)];
        let base_len = usize::from(second >> 4);
        if base_len > 8 {
            return Err(ChunkError::Invalid("base"));
        }

        let base = unzigzag(reader.read_uint_le(base_len)?);
        let divisor = if first & 0x40 != 0 {
            reader.read_varint()?.cast_signed()
        } else {
            1
        };
        let parameter = match kind {
            DeltaKind::FromMinimum | DeltaKind::Delta => 0,
            DeltaKind::DeltaAboveMinimum | DeltaKind::DeltaOfDelta => reader.read_zigzag()?,
        };

        let has_exceptions = first & 0x80 != 0;
        Ok(Self {
            tag: first & 15,
            exponent: second & 15,
            has_exceptions,
            kind,
            base,
            divisor,
            parameter,
        })
    }
}

/// A block of up to 32 bit-packed integers that is not unpacked yet: the low bits of all integers,
/// and the positions and high bits of its outliers.
struct PackedBlock<'a> {
    width: u32,
    bits: &'a [u8],
    patches: usize,
    positions: &'a [u8],
    patch_width: u32,
    patch_bits: &'a [u8],
}

impl<'a> PackedBlock<'a> {
    /// Reads a bit-packed block of `count` integers and splits it into its sections, without
    /// unpacking them.
    #[inline]
    fn read(reader: &mut Reader<'a>, count: usize) -> Result<Self, ChunkError> {
        let header = reader.read_u8()?;
        let (width, patches, patch_width) = match header {
            0..=64 => (u32::from(header), 0, 0),
            65..0x80 => return Err(ChunkError::Invalid("width")),
            _ => {
                let second = reader.read_u8()?;
                let patches = usize::from((header >> 6 & 1) << 3 | second >> 5) + 1;
                (
                    u32::from(header & 0x3f),
                    patches,
                    u32::from(PATCH_WIDTHS[usize::from(second & 31)]),
                )
            }
        };

        let bits = reader.read_bytes(bits::packed_len(count, width))?;
        let positions = reader.read_bytes(encoded_size_of_outlier_positions(patches as u32))?;
        let patch_bits = reader.read_bytes(bits::packed_len(patches, patch_width))?;
        Ok(Self {
            width,
            bits,
            patches,
            positions,
            patch_width,
            patch_bits,
        })
    }

    fn unpack_integers_with_outliers(
        &self,
        count: usize,
        out: &mut Block,
    ) -> Result<(), ChunkError> {
        match self.width {
            0 => out.fill(0),
            width => bits::unpack_bits(self.bits, count, width, out),
        }
        if self.patches == 0 {
            return Ok(());
        }

        let mut highs = [0u64; BLOCK_LEN];
        bits::unpack_bits(self.patch_bits, self.patches, self.patch_width, &mut highs);
        let positions = self
            .positions
            .iter()
            .rfold(0u32, |word, byte| word << 8 | u32::from(*byte));
        let patch = |(position, high): (u32, &u64)| {
            out[position as usize % BLOCK_LEN] |= high << self.width
        };
        if (self.patches as u32) < MIN_PATCHES_FOR_MASK {
            (0..self.patches)
                .map(|index| positions >> (5 * index))
                .zip(&highs)
                .for_each(patch);
        } else if positions.count_ones() as usize == self.patches {
            positions_of_set_bits(positions).zip(&highs).for_each(patch);
        } else {
            return Err(ChunkError::Invalid("patch mask"));
        }
        Ok(())
    }
}

/// Decodes a bit-packed column of `count` (at least 1) integers after its header. Passes the
/// integers in `runs`, which are ascending index ranges, to `sink`, at most 32 at a time.
///
/// Blocks outside these ranges are decoded only as far as the ranges depend on them. The reader
/// stops after the last range, which may be an empty one at `count`.
#[inline]
pub(crate) fn decode_bit_packed_integers(
    header: &Header,
    reader: &mut Reader<'_>,
    (count, mut runs): (usize, &[Range<usize>]),
    mut sink: impl FnMut(&[i64]),
) -> Result<(), ChunkError> {
    let implicit = header.kind.implicit_value_count();
    let packed = count
        .checked_sub(implicit)
        .ok_or(ChunkError::Invalid("number of rows"))?;
    let blocks = packed.div_ceil(BLOCK_LEN);
    let bitmap = reader.read_bytes(nonzero_block_bitmap_size(blocks))?;

    let mut sink = |runs: &[Range<usize>], first: usize, ints: &[i64]| {
        for run in runs.iter().take_while(|run| run.start < first + ints.len()) {
            sink(&ints[run.start.saturating_sub(first)..(run.end - first).min(ints.len())]);
        }
    };

    let mut value = header.base;
    let mut step = header.parameter.wrapping_mul(header.divisor);
    sink(runs, 0, &[value, value.wrapping_add(step)][..implicit]);
    if header.kind == DeltaKind::DeltaOfDelta {
        value = value.wrapping_add(step);
    }

    let divisor = header.divisor;
    let mut words = [0u64; BLOCK_LEN];
    let mut ints = [0i64; BLOCK_LEN];
    for block in 0..blocks {
        let first = implicit + block * BLOCK_LEN;
        let len = (packed - block * BLOCK_LEN).min(BLOCK_LEN);
        runs = &runs[runs.iter().take_while(|run| run.end <= first).count()..];
        let Some(run) = runs.first() else { break };

        let is_zero = blocks >= 2 && bitmap[block / 8] >> (block % 8) & 1 == 0;
        let packed = if is_zero {
            None
        } else {
            Some(PackedBlock::read(reader, len)?)
        };
        let is_before = first + len <= run.start;
        if run.start == count || is_before && header.kind == DeltaKind::FromMinimum {
            continue;
        }

        let Some(packed) = packed else {
            match header.kind {
                DeltaKind::FromMinimum | DeltaKind::Delta => ints.fill(value),
                DeltaKind::DeltaAboveMinimum | DeltaKind::DeltaOfDelta => {
                    for (i, int) in (1..).zip(&mut ints) {
                        *int = value.wrapping_add(step.wrapping_mul(i));
                    }
                    value = ints[len - 1];
                }
            }
            sink(runs, first, &ints[..len]);
            continue;
        };

        packed.unpack_integers_with_outliers(len, &mut words)?;
        let sum = |decode_word: fn(u64) -> i64| {
            words[..len]
                .iter()
                .fold(0i64, |sum, word| sum.wrapping_add(decode_word(*word)))
        };
        match header.kind {
            DeltaKind::Delta if is_before => {
                value = value.wrapping_add(sum(unzigzag).wrapping_mul(divisor))
            }
            DeltaKind::DeltaAboveMinimum if is_before => {
                let above = sum(u64::cast_signed).wrapping_mul(divisor);
                value = value
                    .wrapping_add(step.wrapping_mul(len as i64))
                    .wrapping_add(above);
            }
            DeltaKind::FromMinimum if divisor == 1 => {
                for (int, word) in ints.iter_mut().zip(&words) {
                    *int = value.wrapping_add(word.cast_signed());
                }
            }
            DeltaKind::FromMinimum => {
                for (int, word) in ints.iter_mut().zip(&words) {
                    *int = value.wrapping_add(word.cast_signed().wrapping_mul(divisor));
                }
            }
            DeltaKind::Delta => {
                for (int, word) in ints[..len].iter_mut().zip(&words) {
                    value = value.wrapping_add(unzigzag(*word).wrapping_mul(divisor));
                    *int = value;
                }
            }
            DeltaKind::DeltaAboveMinimum => {
                for (int, word) in ints[..len].iter_mut().zip(&words) {
                    let above = word.cast_signed().wrapping_mul(divisor);
                    value = value.wrapping_add(step.wrapping_add(above));
                    *int = value;
                }
            }
            DeltaKind::DeltaOfDelta => {
                for (int, word) in ints[..len].iter_mut().zip(&words) {
                    step = step.wrapping_add(unzigzag(*word).wrapping_mul(divisor));
                    value = value.wrapping_add(step);
                    *int = value;
                }
            }
        }
        sink(runs, first, &ints[..len]);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn assert_bit_packing_round_trips(values: &[i64]) -> usize {
        let mut bytes = Vec::new();
        Packer::default().encode(values, 3, 0, &[], &mut bytes);
        let count = values.len();
        for rows in [
            0..count,
            count / 2..count,
            count - 1..count,
            count / 3..count / 2,
            0..1,
        ] {
            let mut reader = Reader::new(&bytes);
            let header = Header::read(&mut reader).unwrap();
            let mut out = Vec::new();
            decode_bit_packed_integers(
                &header,
                &mut reader,
                (count, &[rows.clone(), count..count]),
                |block| out.extend_from_slice(block),
            )
            .unwrap();
            reader.ensure_no_trailing_bytes().unwrap();
            assert_eq!(out, values[rows]);
        }
        bytes.len()
    }

    #[test]
    fn regular_integer_sequences_are_bit_packed_compactly() {
        let ramp: Vec<i64> = (0..480).map(|i| 1_700_000_000_000 + 15_000 * i).collect();
        assert!(
            assert_bit_packing_round_trips(&ramp) <= 14,
            "regular timestamps: {}",
            assert_bit_packing_round_trips(&ramp)
        );
        let pages: Vec<i64> = (0..480).map(|i| 4096 * 77 * (i * i % 5)).collect();
        assert!(
            assert_bit_packing_round_trips(&pages) <= 250,
            "multiples of one number: {}",
            assert_bit_packing_round_trips(&pages)
        );
        let mut spike = vec![5; 480];
        spike[100] = 1 << 40;
        assert!(
            assert_bit_packing_round_trips(&spike) <= 32,
            "one outlier: {}",
            assert_bit_packing_round_trips(&spike)
        );
        assert_eq!(assert_bit_packing_round_trips(&[i64::MIN]), 11);
    }

    #[test]
    fn extreme_integers_round_trip_despite_wrapping_deltas() {
        assert_bit_packing_round_trips(&[i64::MIN, i64::MAX, 0, -1, i64::MAX, i64::MIN]);
        assert_bit_packing_round_trips(&[i64::MIN, i64::MIN + 6, i64::MAX - 1]);
        assert_bit_packing_round_trips(&[0, 1 << 60, 0, -(1 << 60), 0]);
        assert_bit_packing_round_trips(&[0, 6 << 58, 0, 0]);
    }

    proptest! {
        #[test]
        fn arbitrary_integers_round_trip_through_bit_packing(
            values in prop::collection::vec(any::<i64>(), 1..200),
            shift in 0u32..64,
            factor in 1i64..10_000,
        ) {
            let small: Vec<i64> = values.iter().map(|v| v >> shift).collect();
            assert_bit_packing_round_trips(&small);
            let multiples: Vec<i64> = small.iter().map(|v| (v >> 16).wrapping_mul(factor)).collect();
            assert_bit_packing_round_trips(&multiples);
            let sums: Vec<i64> = multiples.iter().scan(0i64, |sum, v| { *sum = sum.wrapping_add(*v); Some(*sum) }).collect();
            assert_bit_packing_round_trips(&sums);
            let rising = small.iter().scan(0i64, |sum, v| { *sum += 1000 + (v & 63) * factor; Some(*sum) });
            let rising: Vec<i64> = rising.collect();
            assert_bit_packing_round_trips(&rising);
            assert_bit_packing_round_trips(&rising.iter().scan(0i64, |sum, v| { *sum += v; Some(*sum) }).collect::<Vec<_>>());
        }

        #[test]
        fn integers_with_outliers_round_trip_through_bit_packing(
            mut values in prop::collection::vec(0i64..9, 1..200),
            outliers in prop::collection::vec((any::<prop::sample::Index>(), any::<i64>(), 0u32..60), 0..20),
        ) {
            for (position, value, shift) in outliers {
                let position = position.index(values.len());
                values[position] = value >> shift;
            }
            assert_bit_packing_round_trips(&values);
        }

        #[test]
        fn bit_packing_decoder_fails_or_returns_the_expected_count_on_random_bytes(bytes in prop::collection::vec(any::<u8>(), 0..300), count in 1usize..500) {
            let mut reader = Reader::new(&bytes);
            let mut rows = 0;
            if let Ok(head) = Header::read(&mut reader)
                && decode_bit_packed_integers(&head, &mut reader, (count, std::slice::from_ref(&(0..count))), |block| rows += block.len()).is_ok()
            {
                prop_assert_eq!(rows, count);
            }
        }
    }
}
