//! Exponential backoff. It only computes delays: callers differ in how they wait and give up.

use std::time::Duration;

/// A delay between attempts that grows with each failure, up to a maximum.
#[derive(Clone, Debug)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    growth_percent: u32,
    delay: Duration,
}

impl Backoff {
    /// Creates a backoff that starts at `initial` and doubles up to `max`.
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self {
            initial,
            max,
            growth_percent: 100,
            delay: initial,
        }
    }

    /// Makes each delay longer than the previous one by `percent`, instead of doubling it.
    #[must_use]
    pub const fn with_growth_percent(mut self, percent: u32) -> Self {
        self.growth_percent = percent;
        self
    }

    /// Returns the delay before the next attempt, without counting a failure.
    pub fn delay(&self) -> Duration {
        self.delay
    }

    /// Returns the delay before the next attempt, and lengthens the following one.
    pub fn advance(&mut self) -> Duration {
        let delay = self.delay;
        let growth = delay.saturating_mul(self.growth_percent) / 100;
        self.delay = delay.saturating_add(growth).min(self.max);
        delay
    }

    /// Makes the next delay at least `min`, even above the maximum, as a `Retry-After` requires.
    pub fn raise_to(&mut self, min: Duration) {
        self.delay = self.delay.max(min);
    }

    /// Starts again at the initial delay.
    pub fn reset(&mut self) {
        self.delay = self.initial;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next_delays_ms<const N: usize>(backoff: &mut Backoff) -> [u128; N] {
        std::array::from_fn(|_| backoff.advance().as_millis())
    }

    #[test]
    fn delays_grow_to_the_maximum_and_can_be_raised_and_reset() {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));
        assert_eq!(next_delays_ms(&mut backoff), [100, 200, 400, 500, 500]);

        backoff.raise_to(Duration::MAX);
        assert_eq!(backoff.advance(), Duration::MAX);
        assert_eq!(next_delays_ms(&mut backoff), [500]);

        backoff.reset();
        assert_eq!(
            next_delays_ms(&mut backoff.with_growth_percent(50)),
            [100, 150, 225]
        );
    }
}
