//! The random decisions of a simulated run, and the hash of its trace.

use testkit::simulation::splitmix64_mix;

// Outside a run, this passes the call on with `libc::syscall`.
testkit::replace_getrandom!();

/// The splitmix64 generator for the simulation's own random decisions.
#[derive(Clone, Debug)]
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(splitmix64_mix(seed.wrapping_add(0x5851_f42d_4c95_7f2d)))
    }

    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        splitmix64_mix(self.0)
    }

    /// Returns a random number below `bound`, or 0 if `bound` is 0.
    pub(crate) fn random_below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound.max(1)
    }

    /// Returns a random number from `min` to `max`, inclusive.
    pub(crate) fn random_between(&mut self, min: u64, max: u64) -> u64 {
        min + self.random_below(max - min + 1)
    }

    /// Returns true with a probability of `percent` percent.
    pub(crate) fn percent_chance(&mut self, percent: u64) -> bool {
        self.random_below(100) < percent
    }

    /// Returns a random element of `choices`, or `None` if it is empty.
    pub(crate) fn choose_random<T: Copy>(&mut self, choices: &[T]) -> Option<T> {
        let index = self.random_below(choices.len() as u64) as usize;
        choices.get(index).copied()
    }
}

/// Mixes `bytes` into `hash` with FNV-1a.
pub(crate) fn fnv1a_update(hash: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(hash, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}
