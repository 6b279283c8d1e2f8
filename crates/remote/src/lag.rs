//! Measures how long the oldest sample that an endpoint has not acknowledged has been queued.
//!
//! Sample timestamps cannot tell this: they may be old on arrival, or in the future.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The times at which the queue of one endpoint was seen to have unacknowledged samples.
#[derive(Debug, Default)]
pub(crate) struct LagMeter {
    /// Times with the number of samples that had been enqueued by then, oldest first.
    observations: VecDeque<(Instant, u64)>,
}

impl LagMeter {
    /// Returns the lag, given the numbers of samples enqueued and acknowledged so far.
    pub(crate) fn measure(&mut self, enqueued: u64, acknowledged: u64, now: Instant) -> Duration {
        while self
            .observations
            .front()
            .is_some_and(|(_, samples)| *samples <= acknowledged)
        {
            self.observations.pop_front();
        }
        let lag = self
            .observations
            .front()
            .map_or(Duration::ZERO, |(time, _)| now - *time);

        // Observations become rarer as the lag grows, so that a long outage needs little memory.
        let is_due =
            |(time, samples): &(Instant, u64)| *samples < enqueued && now - *time >= lag / 100;
        if enqueued > acknowledged && self.observations.back().is_none_or(is_due) {
            self.observations.push_back((now, enqueued));
        }
        lag
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_grows_during_an_outage_and_shrinks_while_catching_up() {
        let start = Instant::now();
        let mut meter = LagMeter::default();
        let mut lag_at = |second: u64, acknowledged: u64| {
            let now = start + Duration::from_secs(second);
            meter.measure(second, acknowledged, now).as_secs()
        };

        assert!((1..100).all(|second| lag_at(second, second - 1) == 0));
        assert!((100..100_000).all(|second| lag_at(second, 99) == second - 100));
        assert!((49_000..=50_000).contains(&lag_at(100_000, 50_000)));
        assert_eq!(lag_at(100_001, 100_001), 0);
        assert!(meter.observations.capacity() < 2000);
    }
}
