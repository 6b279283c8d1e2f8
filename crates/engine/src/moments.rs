//! `stddev` and `stdvar` across series. The variance is computed at the end from exact sums of the
//! values and of their squares, which merge in any order.
//!
//! Squares of large values would overflow, so those values are scaled down by a power of two and
//! their squares summed separately.

use model::Failure;

use crate::column::is_missing_value_marker;
use crate::encoding::{Reader, Writer};
use crate::step_span::Growth;
use crate::sum::{ExactSum, ExactSums, multiply_with_rounding_error, scale_by_power_of_two};

/// The squares of values of at least this magnitude (2^300) are summed separately.
const LARGE_THRESHOLD: f64 = f64::from_bits((1023 + 300) << 52);

/// Large values are divided by 2^600 before they are squared.
const LARGE_SCALE_BITS: i32 = 600;

/// The tag byte that precedes the encoded sum of the squares of large values. It differs from all
/// tag bytes that an encoded `ExactSum` can begin with.
const LARGE_SQUARES_TAG: u8 = 0x40;

/// The count, sum and sum of squares of a group, with one entry per step.
#[derive(Debug)]
pub(crate) struct Moments {
    sums: ExactSums,
    squares: ExactSums,
    large_squares: Option<ExactSums>,
    count: Vec<u32>,
}

impl Moments {
    /// Creates an empty variance accumulator for `steps` steps.
    pub(crate) fn new(steps: usize) -> Self {
        let zeros = || ExactSums::new(steps);
        Self {
            sums: zeros(),
            squares: zeros(),
            large_squares: None,
            count: vec![0; steps],
        }
    }

    /// The memory size of the entries of one step, in bytes.
    pub(crate) const BYTES_PER_STEP: u64 = 2 * ExactSums::BYTES_PER_STEP + 4;

    /// Adds steps without values at either end.
    pub(crate) fn grow(&mut self, growth: Growth) {
        self.sums.grow(growth);
        self.squares.grow(growth);
        if let Some(large) = &mut self.large_squares {
            large.grow(growth);
        }
        growth.apply(&mut self.count, 0);
    }

    /// Adds the values of one series, one per step from `first_step` on.
    pub(crate) fn add_series_values(&mut self, first_step: usize, floats: &[f64]) {
        self.sums.add_one_value_per_step(first_step, floats);
        for (step, value) in (first_step..)
            .zip(floats)
            .filter(|(_, v)| !is_missing_value_marker(**v))
        {
            self.count[step] += 1;
            // Infinities and NaN need no square: they are already in the sum of the values, which
            // makes the variance NaN.
            if value.abs() < LARGE_THRESHOLD {
                add_square_to_exact_sum(&mut self.squares, step, *value);
            } else if value.is_finite() {
                let large = self
                    .large_squares
                    .get_or_insert_with(|| ExactSums::new(self.count.len()));
                add_square_to_exact_sum(
                    large,
                    step,
                    scale_by_power_of_two(*value, -LARGE_SCALE_BITS),
                );
            }
        }
    }

    /// Merges in the counts, sums and sums of squares from another shard or node, whose steps begin
    /// at `first_step`.
    pub(crate) fn merge(&mut self, first_step: usize, other: &Self) {
        for from in (0..other.count.len()).filter(|from| other.count[*from] > 0) {
            let step = first_step + from;
            self.sums
                .add_exact_sum_at_step(step, &other.sums.exact_sum_at_step(from));
            self.squares
                .add_exact_sum_at_step(step, &other.squares.exact_sum_at_step(from));
            if let Some(more) = &other.large_squares {
                self.merge_squares_of_large_values(step, &more.exact_sum_at_step(from));
            }
            self.count[step] = self.count[step].saturating_add(other.count[from]);
        }
    }

    fn merge_squares_of_large_values(&mut self, step: usize, more: &ExactSum) {
        self.large_squares
            .get_or_insert_with(|| ExactSums::new(self.count.len()))
            .add_exact_sum_at_step(step, more);
    }

    /// Returns `(n·Σx² − (Σx)²) / n²`, or `None` if the step has no values. The numerator is
    /// rounded only once, so equal values yield exactly 0.
    pub(crate) fn variance(&self, step: usize) -> Option<f64> {
        let count = self.count[step];
        if count == 0 {
            return None;
        }

        let n = f64::from(count);
        let large = self
            .large_squares
            .as_ref()
            .map(|large| large.split_sum_into_floats(step, 0))
            .filter(|parts| parts[0] != 0.0);
        let scale_bits = if large.is_some() { LARGE_SCALE_BITS } else { 0 };
        let sum = self.sums.split_sum_into_floats(step, scale_bits);
        if !sum[0].is_finite() {
            return Some(f64::NAN);
        }

        let mut total = ExactSum::default();
        let mut add_product = |a: f64, b: f64| {
            let (product, error) = multiply_with_rounding_error(a, b);
            total.add(product);
            total.add(error);
        };

        let squares = self
            .squares
            .split_sum_into_floats(step, 0)
            .map(|part| scale_by_power_of_two(part, -2 * scale_bits));
        for part in squares
            .into_iter()
            .chain(large.into_iter().flatten())
            .filter(|part| *part != 0.0)
        {
            add_product(n, part);
        }
        for (index, part) in sum.iter().enumerate().filter(|(_, part)| **part != 0.0) {
            add_product(-part, *part);
            for other in sum[index + 1..].iter().filter(|other| **other != 0.0) {
                add_product(-2.0 * part, *other);
            }
        }

        Some(scale_by_power_of_two(
            (total.rounded_sum() / n / n).max(0.0),
            2 * scale_bits,
        ))
    }

    /// Returns the number of values at each step.
    pub(crate) fn value_counts_per_step(&self) -> &[u32] {
        &self.count
    }

    /// Encodes the sums and the sums of squares. The counts are not encoded.
    pub(crate) fn encode_sums_and_squares(&self, writer: &mut Writer) {
        let steps = || (0..self.count.len()).filter(|step| self.count[*step] > 0);
        steps().for_each(|step| self.sums.exact_sum_at_step(step).write(writer));
        for step in steps() {
            if let Some(large) = self
                .large_squares
                .as_ref()
                .filter(|large| large.rounded_sum(step) != 0.0)
            {
                writer.write_u8(LARGE_SQUARES_TAG);
                large.exact_sum_at_step(step).write(writer);
            }
            self.squares.exact_sum_at_step(step).write(writer);
        }
    }

    /// Decodes the output of [`Moments::encode_sums_and_squares`]. `count` has the number of values
    /// at each step, which that output does not include.
    pub(crate) fn decode_sums_and_squares(
        count: Vec<u32>,
        reader: &mut Reader<'_>,
    ) -> Result<Self, Failure> {
        let mut moments = Self {
            count,
            ..Self::new(0)
        };
        moments.sums = ExactSums::new(moments.count.len());
        moments.squares = ExactSums::new(moments.count.len());

        let steps: Vec<usize> = (0..moments.count.len())
            .filter(|step| moments.count[*step] > 0)
            .collect();
        for step in &steps {
            moments
                .sums
                .add_exact_sum_at_step(*step, &ExactSum::read(reader)?);
        }
        for step in steps {
            if reader.skip_byte_if_equal(LARGE_SQUARES_TAG) {
                moments.merge_squares_of_large_values(step, &ExactSum::read(reader)?);
            }
            moments
                .squares
                .add_exact_sum_at_step(step, &ExactSum::read(reader)?);
        }
        Ok(moments)
    }
}

fn add_square_to_exact_sum(sums: &mut ExactSums, step: usize, value: f64) {
    let (square, error) = multiply_with_rounding_error(value, value);
    sums.add(step, square);
    sums.add(step, error);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn variance_of(values: &[f64]) -> f64 {
        let mut moments = Moments::new(1);
        values
            .iter()
            .for_each(|value| moments.add_series_values(0, &[*value]));
        moments.variance(0).unwrap()
    }

    proptest! {
        #[test]
        fn equal_values_have_no_variance(exponent in -150i32..308, digits in 1.0f64..9.9, count in 1usize..60) {
            let value = digits * 10f64.powi(exponent);
            prop_assert_eq!(variance_of(&vec![value; count]), 0.0);
            prop_assert_eq!(variance_of(&vec![-value; count]), 0.0);
        }

        #[test]
        fn variance_is_accurate_with_a_large_offset(values in prop::collection::vec(-1e3f64..1e3, 2..40), offset_exponent in 0i32..12) {
            // A large offset makes the deviations small relative to the values.
            let base = 10f64.powi(offset_exponent);
            let shifted: Vec<f64> = values.iter().map(|v| (v * 1024.0).round() / 1024.0 + base).collect();
            let count = shifted.len() as f64;
            let mean = shifted.iter().map(|v| v - base).sum::<f64>() / count;
            let expected = shifted.iter().map(|v| (v - base - mean).powi(2)).sum::<f64>() / count;
            prop_assert!((variance_of(&shifted) - expected).abs() <= 1e-9 * expected.max(1e-6), "{} {expected}", variance_of(&shifted));
        }

        #[test]
        fn variance_merged_from_partitions_is_bit_identical_to_unsplit_variance(
            values in prop::collection::vec(prop::sample::select(vec![1.0, -3.5, 1e80, 3e90, -7e120, 1e200, 1e308, 1e-200]), 1..12),
            cut in 0usize..12,
        ) {
            let mut merged = Moments::new(1);
            for part in [&values[..cut.min(values.len())], &values[cut.min(values.len())..]] {
                let mut moments = Moments::new(1);
                part.iter().for_each(|value| moments.add_series_values(0, &[*value]));
                let mut writer = Writer::default();
                moments.encode_sums_and_squares(&mut writer);
                let mut reader = Reader::new(&writer.bytes);
                merged.merge(0, &Moments::decode_sums_and_squares(moments.value_counts_per_step().to_vec(), &mut reader).unwrap());
                reader.ensure_no_trailing_bytes().unwrap();
            }
            prop_assert_eq!(merged.variance(0).unwrap().to_bits(), variance_of(&values).to_bits());
        }
    }

    /// Compares the variance of very large and non-finite values with the results of Prometheus.
    #[test]
    fn variance_of_large_and_infinite_values_matches_prometheus() {
        for (values, expected) in [
            (&[f64::MAX, f64::MAX, f64::MAX][..], 0.0),
            (&[1e200], 0.0),
            (&[9e153, -9e153], 9e153 * 9e153),
            (&[1e160, 2e160], f64::INFINITY),
            (&[f64::INFINITY], f64::NAN),
            (&[1.0, f64::NEG_INFINITY], f64::NAN),
            (&[f64::NAN, 1.0], f64::NAN),
        ] {
            let actual = variance_of(values);
            assert!(
                actual == expected || actual.is_nan() && expected.is_nan(),
                "{values:?}: {actual:e}"
            );
        }
    }
}
