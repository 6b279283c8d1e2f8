//! `stddev` and `stdvar` across series: exact sums of the values and of their squares, joined in any order, from which the
//! variance comes at the end.
//!
//! Squares of large values would overflow: those are summed apart, of values scaled down by a power of two.

use model::Failure;

use crate::column::is_absent;
use crate::encoding::{Reader, Writer};
use crate::sum::{ExactSum, ExactSums, scale, two_product};

/// Values from here on (2^300) have their squares summed apart.
const LARGE: f64 = f64::from_bits((1023 + 300) << 52);

/// They are divided by 2^600 before they are squared.
const DOWN: i32 = 600;

/// Stands before the sum of large squares where there is one; no form of an exact sum has this number.
const LARGE_FOLLOWS: u8 = 0x40;

/// What is known of a group, one entry a step.
#[derive(Debug)]
pub(crate) struct Moments {
    sums: ExactSums,
    squares: ExactSums,
    large: Option<ExactSums>,
    count: Vec<u32>,
}

impl Moments {
    /// Nothing yet, at `steps` steps.
    pub(crate) fn new(steps: usize) -> Self {
        let zeros = || ExactSums::new(steps);
        Self { sums: zeros(), squares: zeros(), large: None, count: vec![0; steps] }
    }

    /// Bytes of a new value.
    pub(crate) fn bytes(steps: usize) -> u64 {
        2 * ExactSums::bytes(steps) + 4 * steps as u64
    }

    /// Adds the values of a series, one a step.
    pub(crate) fn add_column(&mut self, floats: &[f64]) {
        self.sums.add_column(floats);
        for (step, value) in floats.iter().enumerate().filter(|(_, v)| !is_absent(**v)) {
            self.count[step] += 1;
            // Infinities and NaN are in the sum already, which decides.
            if value.abs() < LARGE {
                add_square(&mut self.squares, step, *value);
            } else if value.is_finite() {
                let large = self.large.get_or_insert_with(|| ExactSums::new(floats.len()));
                add_square(large, step, scale(*value, -DOWN));
            }
        }
    }

    /// Adds what another part of the data gave.
    pub(crate) fn absorb(&mut self, other: &Self) {
        for step in (0..self.count.len()).filter(|step| other.count[*step] > 0) {
            self.sums.absorb(step, &other.sums.at(step));
            self.squares.absorb(step, &other.squares.at(step));
            if let Some(more) = &other.large {
                self.absorb_large(step, &more.at(step));
            }
            self.count[step] = self.count[step].saturating_add(other.count[step]);
        }
    }

    fn absorb_large(&mut self, step: usize, more: &ExactSum) {
        self.large.get_or_insert_with(|| ExactSums::new(self.count.len())).absorb(step, more);
    }

    /// `(n·Σx² − (Σx)²) / n²`, rounded once before it is divided: equal values give exactly 0. `None` where there is no value.
    pub(crate) fn variance(&self, step: usize) -> Option<f64> {
        let count = self.count[step];
        if count == 0 {
            return None;
        }
        let n = f64::from(count);
        let large = self.large.as_ref().map(|large| large.parts(step, 0)).filter(|parts| parts[0] != 0.0);
        let down = if large.is_some() { DOWN } else { 0 };
        let sum = self.sums.parts(step, down);
        if !sum[0].is_finite() {
            return Some(f64::NAN);
        }
        let mut total = ExactSum::default();
        let mut add = |a: f64, b: f64| {
            let (product, error) = two_product(a, b);
            total.add(product);
            total.add(error);
        };
        let squares = self.squares.parts(step, 0).map(|part| scale(part, -2 * down));
        for part in squares.into_iter().chain(large.into_iter().flatten()).filter(|part| *part != 0.0) {
            add(n, part);
        }
        for (at, part) in sum.iter().enumerate().filter(|(_, part)| **part != 0.0) {
            add(-part, *part);
            for other in sum[at + 1..].iter().filter(|other| **other != 0.0) {
                add(-2.0 * part, *other);
            }
        }
        Some(scale((total.sum() / n / n).max(0.0), 2 * down))
    }

    /// How many values there are, by step.
    pub(crate) fn count(&self) -> &[u32] {
        &self.count
    }

    /// Writes all but the counts.
    pub(crate) fn write(&self, to: &mut Writer) {
        let steps = || (0..self.count.len()).filter(|step| self.count[*step] > 0);
        steps().for_each(|step| self.sums.at(step).write(to));
        for step in steps() {
            if let Some(large) = self.large.as_ref().filter(|large| large.sum(step) != 0.0) {
                to.u8(LARGE_FOLLOWS);
                large.at(step).write(to);
            }
            self.squares.at(step).write(to);
        }
    }

    /// What [`Moments::write`] wrote for these counts.
    pub(crate) fn read(count: Vec<u32>, from: &mut Reader<'_>) -> Result<Self, Failure> {
        let mut all = Self { count, ..Self::new(0) };
        all.sums = ExactSums::new(all.count.len());
        all.squares = ExactSums::new(all.count.len());
        let steps: Vec<usize> = (0..all.count.len()).filter(|step| all.count[*step] > 0).collect();
        for step in &steps {
            all.sums.absorb(*step, &ExactSum::read(from)?);
        }
        for step in steps {
            if from.skip_if(LARGE_FOLLOWS) {
                all.absorb_large(step, &ExactSum::read(from)?);
            }
            all.squares.absorb(step, &ExactSum::read(from)?);
        }
        Ok(all)
    }
}

fn add_square(to: &mut ExactSums, step: usize, value: f64) {
    let (square, error) = two_product(value, value);
    to.add(step, square);
    to.add(step, error);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn of(values: &[f64]) -> f64 {
        let mut moments = Moments::new(1);
        values.iter().for_each(|value| moments.add_column(&[*value]));
        moments.variance(0).unwrap()
    }

    proptest! {
        #[test]
        fn equal_values_have_no_variance(exponent in -150i32..308, digits in 1.0f64..9.9, count in 1usize..60) {
            let value = digits * 10f64.powi(exponent);
            prop_assert_eq!(of(&vec![value; count]), 0.0);
            prop_assert_eq!(of(&vec![-value; count]), 0.0);
        }

        #[test]
        fn the_variance_is_that_of_distances(values in prop::collection::vec(-1e3f64..1e3, 2..40), far in 0i32..12) {
            // Moved far away, where distances are a small part of the values.
            let base = 10f64.powi(far);
            let moved: Vec<f64> = values.iter().map(|v| (v * 1024.0).round() / 1024.0 + base).collect();
            let count = moved.len() as f64;
            let mean = moved.iter().map(|v| v - base).sum::<f64>() / count;
            let expected = moved.iter().map(|v| (v - base - mean).powi(2)).sum::<f64>() / count;
            prop_assert!((of(&moved) - expected).abs() <= 1e-9 * expected.max(1e-6), "{} {expected}", of(&moved));
        }

        #[test]
        fn parts_join_to_the_same_bits(
            values in prop::collection::vec(prop::sample::select(vec![1.0, -3.5, 1e80, 3e90, -7e120, 1e200, 1e308, 1e-200]), 1..12),
            cut in 0usize..12,
        ) {
            let mut joined = Moments::new(1);
            for part in [&values[..cut.min(values.len())], &values[cut.min(values.len())..]] {
                let mut moments = Moments::new(1);
                part.iter().for_each(|value| moments.add_column(&[*value]));
                let mut writer = Writer::default();
                moments.write(&mut writer);
                let mut reader = Reader::new(&writer.bytes);
                joined.absorb(&Moments::read(moments.count().to_vec(), &mut reader).unwrap());
                reader.end().unwrap();
            }
            prop_assert_eq!(joined.variance(0).unwrap().to_bits(), of(&values).to_bits());
        }
    }

    /// What Prometheus gives.
    #[test]
    fn large_values_and_infinities() {
        for (values, expected) in [
            (&[f64::MAX, f64::MAX, f64::MAX][..], 0.0),
            (&[1e200], 0.0),
            (&[9e153, -9e153], 9e153 * 9e153),
            (&[1e160, 2e160], f64::INFINITY),
            (&[f64::INFINITY], f64::NAN),
            (&[1.0, f64::NEG_INFINITY], f64::NAN),
            (&[f64::NAN, 1.0], f64::NAN),
        ] {
            let found = of(values);
            assert!(found == expected || found.is_nan() && expected.is_nan(), "{values:?}: {found:e}");
        }
    }
}
