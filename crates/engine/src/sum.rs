//! Order-independent sums across series: one exact accumulator per step, rounded once at the end.
//!
//! An accumulator is two floats whose exact sum is the running total. Anything that does not fit
//! into them (bits more than about a hundred positions apart, overflow, infinities, NaN) goes to an
//! additional wide fixed-point number, which holds any sum of floats exactly. Not here: sums over
//! time (`kahan.rs`).

use model::Failure;

use crate::column::is_missing_value_marker;
use crate::encoding::{Reader, Writer};
use crate::step_span::Growth;

/// The number of 64-bit words (limbs) in the two's complement fixed-point number that holds an
/// exact sum. Bit 0 of the first limb has the weight 2^(−1074). 2098 bits hold every float, and 64
/// more take the carries of 2^63 additions.
const LIMBS: usize = 34;

/// A fixed-point number wide enough to hold any sum of floats exactly. It takes the values that do
/// not fit into an accumulator's two floats.
#[derive(Clone, Debug)]
struct WideSum {
    limbs: [u64; LIMBS],
    plus_inf: bool,
    minus_inf: bool,
    nan: bool,
}

impl WideSum {
    fn new() -> Self {
        Self {
            limbs: [0; LIMBS],
            plus_inf: false,
            minus_inf: false,
            nan: false,
        }
    }

    fn add(&mut self, value: f64) {
        if !value.is_finite() {
            self.nan |= value.is_nan();
            self.plus_inf |= value == f64::INFINITY;
            self.minus_inf |= value == f64::NEG_INFINITY;
            return;
        }

        let bits = value.to_bits();
        let exponent = ((bits >> 52) & 0x7ff) as usize;
        let fraction = bits & ((1 << 52) - 1);
        let (mantissa, shift) = if exponent == 0 {
            (fraction, 0)
        } else {
            (fraction | 1 << 52, exponent - 1)
        };

        let limb = shift / 64;
        let bit = shift % 64;
        let wide = u128::from(mantissa) << bit;
        let parts = [wide as u64, (wide >> 64) as u64];
        if bits >> 63 == 0 {
            self.add_words_with_carry(limb, parts)
        } else {
            self.subtract_words_with_borrow(limb, parts)
        }
    }

    fn merge(&mut self, other: &Self) {
        self.nan |= other.nan;
        self.plus_inf |= other.plus_inf;
        self.minus_inf |= other.minus_inf;
        let mut carry = false;
        for (limb, more) in self.limbs.iter_mut().zip(&other.limbs) {
            let (sum, c1) = limb.overflowing_add(*more);
            let (sum, c2) = sum.overflowing_add(u64::from(carry));
            (*limb, carry) = (sum, c1 | c2);
        }
    }

    /// Divides the fixed-point sum by 2^`bits`. Bits that are shifted below bit 0 are lost.
    fn shift_right(&mut self, bits: usize) {
        let sign = if self.limbs[LIMBS - 1] >> 63 == 1 {
            u64::MAX
        } else {
            0
        };
        let limb_shift = bits / 64;
        let bit_shift = bits % 64;
        let limb = |limbs: &[u64; LIMBS], index: usize| limbs.get(index).copied().unwrap_or(sign);
        for index in 0..LIMBS {
            let low = limb(&self.limbs, index + limb_shift) >> bit_shift;
            let high = if bit_shift == 0 {
                0
            } else {
                limb(&self.limbs, index + limb_shift + 1) << (64 - bit_shift)
            };
            self.limbs[index] = low | high;
        }
    }

    fn add_words_with_carry(&mut self, first: usize, parts: [u64; 2]) {
        let mut carry = false;
        for (i, limb) in self.limbs.iter_mut().enumerate().skip(first) {
            let part = parts.get(i - first).copied().unwrap_or(0);
            if i - first >= 2 && !carry {
                return;
            }
            let (sum, c1) = limb.overflowing_add(part);
            let (sum, c2) = sum.overflowing_add(u64::from(carry));
            (*limb, carry) = (sum, c1 | c2);
        }
    }

    fn subtract_words_with_borrow(&mut self, first: usize, parts: [u64; 2]) {
        let mut borrow = false;
        for (i, limb) in self.limbs.iter_mut().enumerate().skip(first) {
            let part = parts.get(i - first).copied().unwrap_or(0);
            if i - first >= 2 && !borrow {
                return;
            }
            let (difference, b1) = limb.overflowing_sub(part);
            let (difference, b2) = difference.overflowing_sub(u64::from(borrow));
            (*limb, borrow) = (difference, b1 | b2);
        }
    }

    /// Returns the fixed-point sum divided by 2^`scale_bits`, rounded to the nearest float (ties to
    /// even). The scaling makes it possible to compute a mean from a sum that exceeds the largest
    /// float.
    fn scale_and_round_to_f64(&self, scale_bits: i32) -> f64 {
        if self.nan || (self.plus_inf && self.minus_inf) {
            return f64::NAN;
        }
        if self.plus_inf {
            return f64::INFINITY;
        }
        if self.minus_inf {
            return f64::NEG_INFINITY;
        }

        let negative = self.limbs[LIMBS - 1] >> 63 == 1;
        let mut limbs = self.limbs;
        if negative {
            let mut carry = true;
            for limb in &mut limbs {
                let (value, c) = (!*limb).overflowing_add(u64::from(carry));
                (*limb, carry) = (value, c);
            }
        }

        let Some(top) = limbs.iter().rposition(|l| *l != 0) else {
            return 0.0;
        };
        let high = top * 64 + 63 - limbs[top].leading_zeros() as usize;
        let magnitude = if high < 53 {
            scale_by_power_of_two(limbs[0] as f64, -1074 - scale_bits)
        } else {
            let low = high - 52;
            let mut mantissa = extract_64_bits(&limbs, low) & ((1 << 53) - 1);
            let round_bit = extract_64_bits(&limbs, low - 1) & 1 == 1;
            let sticky = has_set_bit_below_position(&limbs, low - 1);
            if round_bit && (sticky || mantissa & 1 == 1) {
                mantissa += 1;
            }
            scale_by_power_of_two(mantissa as f64, low as i32 - 1074 - scale_bits)
        };
        if negative { -magnitude } else { magnitude }
    }
}

/// Returns the 64 bits of the fixed-point number `limbs` that start at bit `position`.
fn extract_64_bits(limbs: &[u64; LIMBS], position: usize) -> u64 {
    let limb = position / 64;
    let bit = position % 64;
    let low = limbs[limb] >> bit;
    if bit == 0 || limb + 1 == LIMBS {
        low
    } else {
        low | limbs[limb + 1] << (64 - bit)
    }
}

/// Whether any bit below bit `position` is set.
fn has_set_bit_below_position(limbs: &[u64; LIMBS], position: usize) -> bool {
    limbs[..position / 64].iter().any(|l| *l != 0)
        || limbs[position / 64] & ((1u64 << (position % 64)) - 1) != 0
}

/// Returns `value · 2^exponent`, which is exact for integers below 2^53 unless the result
/// overflows.
pub(crate) fn scale_by_power_of_two(value: f64, exponent: i32) -> f64 {
    let mut exponent = exponent;
    let mut value = value;
    while exponent > 1000 {
        value *= f64::from_bits((1000 + 1023u64) << 52);
        exponent -= 1000;
    }
    while exponent < -1000 {
        value *= f64::from_bits((1023 - 1000u64) << 52);
        exponent += 1000;
    }
    value * f64::from_bits(((exponent + 1023) as u64) << 52)
}

/// Exact sums, one per step.
#[derive(Debug)]
pub(crate) struct ExactSums {
    high: Vec<f64>,
    low: Vec<f64>,
    wide: Vec<Option<Box<WideSum>>>,
}

impl ExactSums {
    /// Creates one exact sum for each of `steps` steps, all zero.
    pub(crate) fn new(steps: usize) -> Self {
        Self {
            high: vec![0.0; steps],
            low: vec![0.0; steps],
            wide: Vec::new(),
        }
    }

    /// The memory size of the sum of one step, in bytes.
    pub(crate) const BYTES_PER_STEP: u64 = 2 * size_of::<f64>() as u64;

    /// Adds sums of zero at either end.
    pub(crate) fn grow(&mut self, growth: Growth) {
        growth.apply(&mut self.high, 0.0);
        growth.apply(&mut self.low, 0.0);
        if !self.wide.is_empty() {
            growth.apply(&mut self.wide, None);
        }
    }

    /// Adds the values of `column`, one per step from `first_step` on, skipping absent ones.
    pub(crate) fn add_one_value_per_step(&mut self, first_step: usize, column: &[f64]) {
        const BLOCK: usize = 32;
        if let [value] = column {
            if !is_missing_value_marker(*value) {
                self.add(first_step, *value);
            }
            return;
        }

        for (block, values) in column.chunks(BLOCK).enumerate() {
            let start = first_step + block * BLOCK;
            let high = &mut self.high[start..start + values.len()];
            let low = &mut self.low[start..start + values.len()];
            let mut sums = [0.0; BLOCK];
            let mut lows = [0.0; BLOCK];
            let mut fits = true;
            for i in 0..values.len() {
                let value = if is_missing_value_marker(values[i]) {
                    0.0
                } else {
                    values[i]
                };
                let (sum, error) = add_with_rounding_error(high[i], value);
                let (new_low, spill) = add_with_rounding_error(low[i], error);
                (sums[i], lows[i]) = (sum, new_low);
                // An infinite value makes the rounding error NaN, so it too counts as not fitting
                // into the accumulator's two floats.
                fits &= spill == 0.0;
            }

            if fits {
                high.copy_from_slice(&sums[..values.len()]);
                low.copy_from_slice(&lows[..values.len()]);
            } else {
                for (i, value) in values.iter().enumerate() {
                    if !is_missing_value_marker(*value) {
                        self.add(start + i, *value);
                    }
                }
            }
        }
    }

    /// Adds `value` at `step`. It may be any float except the absence marker.
    #[inline]
    pub(crate) fn add(&mut self, step: usize, value: f64) {
        let (sum, error) = add_with_rounding_error(self.high[step], value);
        let (low, spill) = add_with_rounding_error(self.low[step], error);
        if spill == 0.0 && sum.is_finite() {
            (self.high[step], self.low[step]) = (sum, low);
        } else {
            self.add_to_wide_sum(step, value);
        }
    }

    #[cold]
    fn add_to_wide_sum(&mut self, step: usize, value: f64) {
        if self.wide.is_empty() {
            self.wide.resize_with(self.high.len(), || None);
        }
        let wide = self.wide[step].get_or_insert_with(|| Box::new(WideSum::new()));
        wide.add(self.high[step]);
        wide.add(self.low[step]);
        wide.add(value);
        (self.high[step], self.low[step]) = (0.0, 0.0);
    }

    /// Returns the sum at `step`, rounded once.
    pub(crate) fn rounded_sum(&self, step: usize) -> f64 {
        self.sum_divided_by_power_of_two(step, 0)
    }

    /// Returns the sum at `step` divided by `count`. The sum is rounded once, even if it exceeds
    /// the largest float.
    pub(crate) fn mean(&self, step: usize, count: f64) -> f64 {
        let sum = self.sum_divided_by_power_of_two(step, 0);
        if sum.is_finite() {
            return sum / count;
        }
        scale_by_power_of_two(self.sum_divided_by_power_of_two(step, 64) / count, 64)
    }

    fn sum_divided_by_power_of_two(&self, step: usize, scale_bits: i32) -> f64 {
        match self.wide.get(step).and_then(Option::as_ref) {
            None => scale_by_power_of_two(self.high[step] + self.low[step], -scale_bits),
            Some(wide) => {
                let mut total = wide.clone();
                total.add(self.high[step]);
                total.add(self.low[step]);
                total.scale_and_round_to_f64(scale_bits)
            }
        }
    }

    /// Returns a copy of the exact sum at `step`.
    pub(crate) fn exact_sum_at_step(&self, step: usize) -> ExactSum {
        let wide = self.wide.get(step).cloned().flatten();
        ExactSum {
            high: self.high[step],
            low: self.low[step],
            wide,
        }
    }

    /// Adds the exact sum `other` to the sum at `step`, without rounding.
    pub(crate) fn add_exact_sum_at_step(&mut self, step: usize, other: &ExactSum) {
        self.add(step, other.high);
        self.add(step, other.low);
        if let Some(more) = &other.wide {
            if self.wide.is_empty() {
                self.wide.resize_with(self.high.len(), || None);
            }
            self.wide[step]
                .get_or_insert_with(|| Box::new(WideSum::new()))
                .merge(more);
        }
    }

    /// Returns the sum at `step`, divided by 2^`scale_bits`, as an unevaluated sum of floats with
    /// the largest first. It is accurate to about 212 bits, except for terms that underflow.
    pub(crate) fn split_sum_into_floats(&self, step: usize, scale_bits: i32) -> [f64; 4] {
        let high = self.high[step];
        let low = self.low[step];
        let Some(wide) = self.wide.get(step).and_then(Option::as_ref) else {
            let (first, second) = add_with_rounding_error(high, low);
            return [
                scale_by_power_of_two(first, -scale_bits),
                scale_by_power_of_two(second, -scale_bits),
                0.0,
                0.0,
            ];
        };

        let mut rest = wide.clone();
        rest.add(high);
        rest.add(low);
        rest.shift_right(scale_bits as usize);

        let mut parts = [0.0; 4];
        for part in &mut parts {
            *part = rest.scale_and_round_to_f64(0);
            if !part.is_finite() {
                break;
            }
            rest.add(-*part);
        }
        parts
    }
}

/// A sum of floats that is kept without rounding, so that it does not depend on the order of the
/// additions.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExactSum {
    high: f64,
    low: f64,
    wide: Option<Box<WideSum>>,
}

/// The tag bytes that identify how an exact sum is encoded. The shortest encoding that can
/// represent a sum is used, so that equal sums have equal encodings.
mod form {
    pub(super) const ZERO: u8 = 0;
    pub(super) const ONE_FLOAT: u8 = 1;
    pub(super) const TWO_FLOATS: u8 = 2;
    pub(super) const WIDE: u8 = 3;
    pub(super) const PLUS_INF: u8 = 4;
    pub(super) const MINUS_INF: u8 = 5;
    pub(super) const NAN: u8 = 6;
    pub(super) const INTEGER: u8 = 7;
}

impl ExactSum {
    /// Creates an exact sum that contains only `value`.
    pub(crate) fn from_value(value: f64) -> Self {
        let mut exact = Self::default();
        exact.add(value);
        exact
    }

    /// Adds `value` without rounding.
    #[inline]
    pub(crate) fn add(&mut self, value: f64) {
        let (sum, error) = add_with_rounding_error(self.high, value);
        let (low, spill) = add_with_rounding_error(self.low, error);
        if spill == 0.0 && sum.is_finite() {
            (self.high, self.low) = (sum, low);
        } else {
            let mut wide = self.to_wide_sum();
            wide.add(value);
            *self = Self {
                high: 0.0,
                low: 0.0,
                wide: Some(Box::new(wide)),
            };
        }
    }

    /// Adds the sum `other` without rounding.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.add(other.high);
        self.add(other.low);
        if let Some(more) = &other.wide {
            self.wide
                .get_or_insert_with(|| Box::new(WideSum::new()))
                .merge(more);
        }
    }

    fn to_wide_sum(&self) -> WideSum {
        let mut total = self
            .wide
            .as_ref()
            .map_or_else(WideSum::new, |wide| (**wide).clone());
        total.add(self.high);
        total.add(self.low);
        total
    }

    fn sum_divided_by_power_of_two(&self, scale_bits: i32) -> f64 {
        match self.wide {
            None => scale_by_power_of_two(self.high + self.low, -scale_bits),
            Some(_) => self.to_wide_sum().scale_and_round_to_f64(scale_bits),
        }
    }

    /// Returns the exact sum rounded to the nearest float.
    pub(crate) fn rounded_sum(&self) -> f64 {
        self.sum_divided_by_power_of_two(0)
    }

    /// Returns the sum divided by `count`. The sum is rounded once, even if it exceeds the largest
    /// float.
    pub(crate) fn mean(&self, count: f64) -> f64 {
        let sum = self.rounded_sum();
        if sum.is_finite() {
            sum / count
        } else {
            scale_by_power_of_two(self.sum_divided_by_power_of_two(64) / count, 64)
        }
    }

    /// Encodes the sum. Equal sums have equal encodings.
    pub(crate) fn write(&self, writer: &mut Writer) {
        let (first, second) = match &self.wide {
            None => add_with_rounding_error(self.high, self.low),
            Some(_) => {
                let mut rest = self.to_wide_sum();
                let first = rest.scale_and_round_to_f64(0);
                let special = if first.is_nan() {
                    Some(form::NAN)
                } else if rest.plus_inf {
                    Some(form::PLUS_INF)
                } else if rest.minus_inf {
                    Some(form::MINUS_INF)
                } else {
                    None
                };
                if let Some(special) = special {
                    return writer.write_u8(special);
                }

                let mut second = 0.0;
                if first.is_finite() {
                    rest.add(-first);
                    second = rest.scale_and_round_to_f64(0);
                    rest.add(-second);
                }
                if !first.is_finite() || rest.limbs.iter().any(|l| *l != 0) {
                    return self.to_wide_sum().write(writer);
                }
                (first, second)
            }
        };

        if first == 0.0 {
            writer.write_u8(form::ZERO);
        } else if second != 0.0 {
            writer.write_u8(form::TWO_FLOATS);
            writer.write_float(first);
            writer.write_float(second);
        } else if first.abs() < 1e12 && first.fract() == 0.0 {
            writer.write_u8(form::INTEGER);
            writer.write_signed_varint(first as i64);
        } else {
            writer.write_u8(form::ONE_FLOAT);
            writer.write_float(first);
        }
    }

    /// Decodes the output of [`ExactSum::write`].
    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Failure> {
        Ok(match reader.read_u8()? {
            form::ZERO => Self::default(),
            form::ONE_FLOAT => Self::from_value(reader.read_float()?),
            form::TWO_FLOATS => {
                let mut exact = Self::from_value(reader.read_float()?);
                exact.add(reader.read_float()?);
                exact
            }
            form::WIDE => Self {
                wide: Some(Box::new(WideSum::read(reader)?)),
                ..Self::default()
            },
            form::PLUS_INF => Self::from_value(f64::INFINITY),
            form::MINUS_INF => Self::from_value(f64::NEG_INFINITY),
            form::NAN => Self::from_value(f64::NAN),
            form::INTEGER => Self::from_value(reader.read_signed_varint()? as f64),
            _ => return Err(reader.corruption_error("an exact sum of an unknown form")),
        })
    }
}

impl WideSum {
    /// Encodes the fixed-point sum as 64-bit words, omitting the low words that are zero and the
    /// high words that only repeat the sign.
    fn write(&self, writer: &mut Writer) {
        let sign = if self.limbs[LIMBS - 1] >> 63 == 1 {
            u64::MAX
        } else {
            0
        };
        let low = self.limbs.iter().position(|l| *l != 0).unwrap_or(0);
        let top = self
            .limbs
            .iter()
            .rposition(|l| *l != sign)
            .map_or(low, |index| index + 1)
            .max(low);
        writer.write_u8(form::WIDE);
        writer.write_u8((sign & 1) as u8);
        writer.write_u8(low as u8);
        writer.write_u8((top - low) as u8);
        self.limbs[low..top]
            .iter()
            .for_each(|limb| writer.bytes.extend_from_slice(&limb.to_le_bytes()));
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, Failure> {
        let sign = if reader.read_flag()? { u64::MAX } else { 0 };
        let low = usize::from(reader.read_u8()?);
        let len = usize::from(reader.read_u8()?);
        if low + len > LIMBS {
            return Err(reader.corruption_error("a wide sum of too many limbs"));
        }
        let mut wide = Self::new();
        for (index, limb) in wide.limbs.iter_mut().enumerate().skip(low) {
            *limb = if index < low + len {
                reader.read_float()?.to_bits()
            } else {
                sign
            };
        }
        Ok(wide)
    }
}

/// Returns the rounded `a + b` and its rounding error, which is exact unless the sum overflows.
#[inline(always)]
pub(crate) fn add_with_rounding_error(a: f64, b: f64) -> (f64, f64) {
    let sum = a + b;
    let bb = sum - a;
    (sum, (a - (sum - bb)) + (b - bb))
}

/// Returns the rounded `a · b` and its rounding error, which is exact unless the product underflows
/// or overflows.
#[inline]
pub(crate) fn multiply_with_rounding_error(a: f64, b: f64) -> (f64, f64) {
    let product = a * b;
    (product, a.mul_add(b, -product))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use testkit::Random;

    fn exact_sum(values: &[f64]) -> f64 {
        let mut sums = ExactSums::new(1);
        for value in values {
            sums.add(0, *value);
        }
        sums.rounded_sum(0)
    }

    #[test]
    fn exact_sum_handles_distant_magnitudes_overflow_and_infinities() {
        assert_eq!(exact_sum(&[1e100, 1.0, -1e100]), 1.0);
        assert_eq!(exact_sum(&[1e300, 1e-300, 1.0, -1e300, -1.0]), 1e-300);
        assert_eq!(exact_sum(&[f64::MAX, f64::MAX, -f64::MAX]), f64::MAX);
        assert_eq!(exact_sum(&[f64::MAX, f64::MAX]), f64::INFINITY);
        assert_eq!(
            exact_sum(&[f64::MIN_POSITIVE / 4.0, 5e-324]),
            f64::MIN_POSITIVE / 4.0 + 5e-324
        );
        assert_eq!(exact_sum(&[f64::INFINITY, 1.0]), f64::INFINITY);
        assert_eq!(exact_sum(&[f64::NEG_INFINITY, 1.0]), f64::NEG_INFINITY);
        assert!(exact_sum(&[f64::INFINITY, f64::NEG_INFINITY]).is_nan());
        assert!(exact_sum(&[f64::NAN, 1.0]).is_nan());

        let mut sums = ExactSums::new(1);
        sums.add(0, f64::MAX);
        sums.add(0, f64::MAX);
        assert_eq!(sums.mean(0, 2.0), f64::MAX);
    }

    fn any_float() -> impl Strategy<Value = f64> {
        prop_oneof![
            any::<f64>().prop_filter("absent", |v| v.to_bits() != model::STALE_NAN_BITS),
            (-1000i64..1000).prop_map(|v| v as f64 / 10.0),
            (any::<i32>(), -300i32..300).prop_map(|(m, e)| f64::from(m) * 10f64.powi(e)),
        ]
    }

    proptest! {
        #[test]
        fn sum_does_not_depend_on_order(mut values in prop::collection::vec(any_float(), 0..40), seed in any::<u64>()) {
            let first = exact_sum(&values);
            let mut random = Random::new(seed | 1);
            for at in (1..values.len()).rev() {
                values.swap(at, random.below(at + 1));
            }
            prop_assert!(first.to_bits() == exact_sum(&values).to_bits() || (first.is_nan() && exact_sum(&values).is_nan()));
        }

        #[test]
        fn exact_sums_are_equal_whether_steps_are_added_in_bulk_or_singly(columns in prop::collection::vec(prop::collection::vec(any_float(), 70), 1..6)) {
            let mut a = ExactSums::new(70);
            let mut b = ExactSums::new(70);
            for column in &columns {
                a.add_one_value_per_step(0, column);
                column.iter().enumerate().for_each(|(step, v)| b.add(step, *v));
            }
            for step in 0..70 {
                prop_assert!(a.rounded_sum(step).to_bits() == b.rounded_sum(step).to_bits() || a.rounded_sum(step).is_nan());
            }
        }

        #[test]
        fn merged_partial_sums_have_the_same_value_and_encoding(
            mut values in prop::collection::vec(any_float(), 0..30), cuts in prop::collection::vec(0usize..30, 0..4),
        ) {
            let sum_of = |values: &[f64]| {
                let mut sum = ExactSum::default();
                values.iter().for_each(|v| sum.add(*v));
                sum
            };
            let bytes_of = |sum: &ExactSum| {
                let mut writer = Writer::default();
                sum.write(&mut writer);
                writer.bytes
            };

            let expected = bytes_of(&sum_of(&values));
            let whole = exact_sum(&values);

            values.reverse();
            let mut merged = ExactSum::default();
            let mut column = ExactSums::new(1);
            let mut from = 0;
            let mut cuts: Vec<usize> = cuts.into_iter().map(|c| c.min(values.len())).chain([values.len()]).collect();
            cuts.sort_unstable();
            for cut in cuts {
                let bytes = bytes_of(&sum_of(&values[from..cut]));
                let part = ExactSum::read(&mut Reader::new(&bytes)).unwrap();
                merged.merge(&part);
                column.add_exact_sum_at_step(0, &part);
                from = cut;
            }

            prop_assert_eq!(bytes_of(&merged), expected.clone());
            prop_assert_eq!(bytes_of(&column.exact_sum_at_step(0)), expected);
            for sum in [merged.rounded_sum(), column.rounded_sum(0)] {
                prop_assert!(sum.to_bits() == whole.to_bits() || (sum.is_nan() && whole.is_nan()));
            }
        }

        #[test]
        fn sum_of_small_fixed_point_values_is_exact(values in prop::collection::vec(-1_000_000i64..1_000_000, 0..100)) {
            let floats: Vec<f64> = values.iter().map(|v| *v as f64 / 64.0).collect();
            prop_assert_eq!(exact_sum(&floats), values.iter().sum::<i64>() as f64 / 64.0);
        }
    }
}
