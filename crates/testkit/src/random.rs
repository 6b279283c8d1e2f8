//! Seeded random numbers, the same on every platform and in every version.

use std::ops::Range;

/// Returns the value of `ISOBAR_SEED`, or 0. Every random test adds it to its usual seeds.
pub fn seed_offset() -> u64 {
    crate::simulation::read_env_number("ISOBAR_SEED").unwrap_or(0)
}

/// Returns the `usual` seeds of a test, moved by [`seed_offset`].
pub fn vary_seeds(usual: Range<u64>) -> Range<u64> {
    let offset = seed_offset();
    usual.start + offset..usual.end + offset
}

/// A generator whose sequence is determined by its seed.
///
/// New tests use [`Random::new`]. The other constructors exist because pinned seeds and published
/// benchmark results depend on their sequences.
#[derive(Clone, Debug)]
pub struct Random {
    state: u64,
    algorithm: Algorithm,
}

#[derive(Clone, Copy, Debug)]
enum Algorithm {
    Congruential,
    Xorshift,
    XorshiftStar,
}

impl Random {
    /// Creates a linear congruential generator with Knuth's constants.
    pub fn new(seed: u64) -> Self {
        Self {
            state: seed,
            algorithm: Algorithm::Congruential,
        }
    }

    /// Creates the generator of benchmark data. The lowest bit of `seed` is ignored.
    pub fn xorshift(seed: u64) -> Self {
        Self {
            state: seed | 1,
            algorithm: Algorithm::Xorshift,
        }
    }

    /// Creates the generator of fault scenarios and random queries.
    pub fn xorshift_star(seed: u64) -> Self {
        Self {
            state: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1,
            algorithm: Algorithm::XorshiftStar,
        }
    }

    /// Returns 64 bits. The lowest ones can have short periods, so take no remainder of them.
    pub fn next_u64(&mut self) -> u64 {
        match self.algorithm {
            Algorithm::Congruential => {
                self.state = self
                    .state
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1_442_695_040_888_963_407);
                self.state
            }
            Algorithm::Xorshift => self.shift(),
            Algorithm::XorshiftStar => self.shift().wrapping_mul(0x2545_f491_4f6c_dd1d),
        }
    }

    fn shift(&mut self) -> u64 {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        self.state
    }

    /// Returns 53 bits, as many as an `f64` holds exactly.
    pub fn next_u53(&mut self) -> u64 {
        self.next_u64() >> 11
    }

    /// Returns a number in `0.0..1.0`.
    pub fn fraction(&mut self) -> f64 {
        self.next_u53() as f64 / (1_u64 << 53) as f64
    }

    /// Returns a number in `0..limit`, or 0 if `limit` is 0. Those of [`Random::new`] have at most
    /// 31 bits.
    pub fn below_u64(&mut self, limit: u64) -> u64 {
        let discarded_bits = match self.algorithm {
            Algorithm::Congruential => 33,
            Algorithm::Xorshift => 0,
            Algorithm::XorshiftStar => 11,
        };
        (self.next_u64() >> discarded_bits) % limit.max(1)
    }

    /// Like [`Random::below_u64`], for an index or a count.
    pub fn below(&mut self, limit: usize) -> usize {
        self.below_u64(limit as u64) as usize
    }

    /// Returns a number in `range`.
    pub fn in_range(&mut self, range: Range<i64>) -> i64 {
        range.start + self.below_u64(range.end.abs_diff(range.start)) as i64
    }

    /// Returns true with a probability of 1 in `n`.
    pub fn chance_one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    /// Returns an element of `choices`.
    pub fn pick<'a, T: ?Sized>(&mut self, choices: &[&'a T]) -> &'a T {
        choices[self.below(choices.len())]
    }

    /// Returns hexadecimal digits that compress poorly. `length` is rounded up to a multiple of 16.
    pub fn hex_digits(&mut self, length: usize) -> String {
        (0..length.div_ceil(16))
            .map(|_| format!("{:016x}", self.next_u64()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequences_that_pinned_seeds_depend_on_do_not_change() {
        let first = |mut random: Random| [(); 3].map(|()| random.below(1000));
        assert_eq!(first(Random::new(7)), [278, 231, 753]);
        assert_eq!(first(Random::xorshift(7)), [327, 652, 743]);
        assert_eq!(first(Random::xorshift_star(7)), [757, 718, 486]);
    }
}
