//! A token bucket, for rate limits on requests and log lines.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A bucket that fills with time.
#[derive(Debug)]
pub(crate) struct Bucket(Mutex<State>);

#[derive(Debug)]
struct State {
    interval: Duration,
    burst: f64,
    tokens: f64,
    filled: Instant,
    /// Refused since the last that was admitted.
    refused: u64,
}

impl Bucket {
    /// A full bucket that holds `burst` and takes one in each `interval`, which must not be zero.
    pub(crate) fn new(interval: Duration, burst: u64) -> Self {
        let tokens = burst as f64;
        Self(Mutex::new(State { interval, burst: tokens, tokens, filled: Instant::now(), refused: 0 }))
    }

    /// Takes one out, and says how many were refused since the last time; `None` when there is none.
    pub(crate) fn take(&self) -> Option<u64> {
        let mut state = self.0.lock();
        let now = Instant::now();
        let since = now.saturating_duration_since(state.filled);
        state.filled = now;
        state.tokens = (state.tokens + since.as_secs_f64() / state.interval.as_secs_f64()).min(state.burst);
        if state.tokens >= 1.0 {
            state.tokens -= 1.0;
            Some(std::mem::take(&mut state.refused))
        } else {
            state.refused += 1;
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_bucket_gives_its_burst_and_then_one_an_interval() {
        let bucket = Bucket::new(Duration::from_millis(100), 2);
        let mut taken = Vec::new();
        for pause in [0, 0, 0, 50, 50, 20, 9_880, 0, 0] {
            tokio::time::advance(Duration::from_millis(pause)).await;
            taken.push(bucket.take());
        }
        let expected = [Some(0), Some(0), None, None, Some(2), None, Some(1), Some(0), None];
        assert_eq!(taken, expected);
    }
}
